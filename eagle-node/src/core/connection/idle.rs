//! Closes idle clients after `timeout` seconds. The log names the client and the directive, because
//! some client libraries exit the process when a connection closes.

use super::{Halt, Session};
use crate::{
    config::Config,
    origin::{self, Now},
};

/// Maximum log lines per minute, since a whole connection pool can become idle at once.
const LINES_MAX: u64 = 10;
const MINUTE_US: u64 = 60_000_000;

/// Counts the idle clients that a core has closed in the current minute, to rate-limit the log.
#[derive(Debug, Default)]
pub(crate) struct Idlers {
    minute: u64,
    closed: u64,
}

impl Idlers {
    /// Whether a client should be closed as idle. If so, logs it.
    ///
    /// Clients that wait for a reply, replicas, subscribers and `MONITOR` clients are never idle.
    /// As in Redis, a client that does not read its replies is idle.
    pub(crate) fn note(&mut self, session: &Session, config: &Config, now: Now) -> bool {
        let idle_s = now.mono_us.saturating_sub(session.active_us) / 1_000_000;
        let waits = session.replies.awaits() || session.halt != Halt::None;
        let is_idle = config.timeout > 0
            && idle_s > u64::from(config.timeout)
            && !waits
            && !session.watches()
            && !session.listens()
            && !session.is_replica()
            && !session.is_of_node();
        if is_idle {
            self.log(session, config.timeout, now);
        }
        is_idle
    }

    #[cold]
    fn log(&mut self, session: &Session, timeout_s: u32, now: Now) {
        let minute = now.mono_us / MINUTE_US;
        if minute != self.minute {
            let left_out = self.closed.saturating_sub(LINES_MAX);
            if left_out > 0 {
                tracing::info!("{left_out} more idle clients were closed");
            }
            *self = Self { minute, closed: 0 };
        }
        self.closed += 1;
        if self.closed <= LINES_MAX {
            tracing::info!(
                "Closed idle client id={} addr={} name={} user={}: it sent nothing for {timeout_s} \
                 s (directive 'timeout'; 0 keeps idle clients)",
                session.id,
                origin::remote(&session.peer),
                String::from_utf8_lossy(&session.name),
                String::from_utf8_lossy(session.user.name()),
            );
        }
    }
}
