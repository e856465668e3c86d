//! The size limit of a reply. A reply that outgrows its client's output buffer limit is truncated
//! during encoding, and the client is disconnected.
//!
//! ```text
//!  client-output-buffer-limit normal ─┐
//!  maxmemory-clients                 ─┼─▶ the smallest that is set ─▶ Reply::with_limit ─▶ truncated? ─▶ disconnect
//!  half of the memory, 4 GiB         ─┘                               (any command, on any core)
//! ```
//!
//! The encoder enforces the limit, so no command can bypass it. Another core that encodes the reply
//! does not know the client's unread bytes, so [`crate::core::connection::cron`] checks the sum.
//! The directives mean the same as in Redis 7.2.

use crate::{
    config::Config,
    core::{
        connection::{CloseState, Session},
        metrics::stats::CoreStats,
    },
    engine::request::ReplyUse,
    shared::HostInfo,
};

/// The hard cap on a reply, regardless of configuration: the same as for a request.
const BYTES_MAX: u64 = u32::MAX as u64;

/// The maximum size of a reply, and the directive that sets it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReplyLimit {
    /// Indexed by [`ReplyUse`]. Each use is exempt from one more limit.
    bytes: [usize; 4],
    source: &'static str,
}

impl ReplyLimit {
    pub(crate) fn new(config: &Config, host: &HostInfo) -> Self {
        let limits = [
            (
                config.client_output_buffer_limit.normal.hard_bytes,
                "client-output-buffer-limit normal",
            ),
            (config.client_memory_limit(), "maxmemory-clients"),
            (host.usable_bytes / 2, "half of the memory"),
            (BYTES_MAX, "no reply has more"),
        ];
        let smallest = |exempt: usize| {
            let set = limits[exempt..].iter().filter(|(bytes, _)| *bytes > 0);
            *set.min_by_key(|(bytes, _)| *bytes).expect("one is always set")
        };
        let [client, script, writing] = [0, 1, 2].map(|exempt| smallest(exempt).0 as usize);
        Self { bytes: [client, script, writing, usize::MAX], source: smallest(0).1 }
    }

    /// The maximum size of a reply, in bytes.
    #[inline]
    pub(crate) fn bytes(&self, reply_use: ReplyUse) -> usize {
        self.bytes[reply_use as usize]
    }

    /// The maximum size of a session's next reply. Earlier shared bytes take no memory, so they
    /// count only for `client-output-buffer-limit`, at the end of the turn.
    #[inline]
    pub(crate) fn remaining_for(&self, session: &Session, reply_use: ReplyUse) -> usize {
        self.bytes(reply_use)
            .saturating_sub(session.unsent_bytes() - session.replies.shared_bytes())
    }

    /// Disconnects a client whose reply was truncated.
    #[cold]
    pub(crate) fn disconnect(self, session: &mut Session, stats: &mut CoreStats) {
        if session.close_state == CloseState::Closed {
            return;
        }
        session.close_state = CloseState::Immediate;
        session.client_replies().discard();
        stats.closed_by_output_limit += 1;
        tracing::warn!(
            "Client id={} name={} closed at its output limit: a reply takes more than {} bytes \
             ({}), alone or with other unsent replies",
            session.id,
            String::from_utf8_lossy(&session.identity.name),
            self.bytes[0],
            self.source
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_limit_bounds_a_reply() {
        // Half of the memory if no limit is set, else the smallest limit. Without either, only the
        // hard cap applies.
        let limit = |limits: &[(&[u8], &[u8])], usable_bytes| {
            let config = Config::default().with_changes(limits, true).unwrap();
            let limit = ReplyLimit::new(&config, &HostInfo { usable_bytes, ..HostInfo::default() });
            (limit.bytes[0], limit.source)
        };
        assert_eq!(limit(&[], 0), (u32::MAX as usize, "no reply has more"));
        assert_eq!(limit(&[], 4 << 30), (2 << 30, "half of the memory"));
        assert_eq!(
            limit(&[(b"maxmemory-clients", b"1gb")], 8 << 30),
            (1 << 30, "maxmemory-clients")
        );
        let normal: (&[u8], &[u8]) = (b"client-output-buffer-limit", b"normal 1mb 0 0");
        assert_eq!(limit(&[(b"maxmemory-clients", b"1gb"), normal], 8 << 30).0, 1 << 20);
    }
}
