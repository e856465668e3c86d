//! Lingering close: a connection has been sent its last reply, and its client may still be sending.
//! That input is discarded.
//!
//! Closing a socket with unread input resets the connection, and the client's kernel then drops any
//! unread reply. So the node shuts down its write side, keeps reading, and closes when the client
//! does. A client that continues is cut off after a time or a byte limit, as is the oldest one when
//! too many linger at once.
//!
//! A demotion closes all clients at once. Those still count towards `maxclients`, so their number
//! needs no limit, but they only linger briefly once their replies have arrived.

use super::{super::ring::InputChunk, CoreLoop};
use crate::origin::{ConnId, TurnTime};

/// How long a connection may linger, in microseconds: the same as in nginx (`lingering_time`).
const LINGER_TIMEOUT_US: u64 = 30_000_000;
/// How long one that counts as a client lingers at least, and may delay a shutdown.
const CLIENT_LINGER_US: u64 = 2_000_000;
/// Bytes that it may still send: the default limit of a request (`client-query-buffer-limit`).
pub(crate) const LINGER_BYTES_MAX: u64 = 1 << 30;
/// Maximum number of lingering connections per core. Their descriptors are in addition to those of
/// `maxclients`.
pub(crate) const LINGERING_MAX: usize = 32;

impl CoreLoop {
    /// Starts a lingering close, and discards the client's input from now on.
    pub(super) fn start_lingering(&mut self, conn: ConnId, now: TurnTime) {
        self.connections.start_lingering(conn);
        self.arm_receive(conn);
        if self.core.counts_as_client(conn) {
            return self.lingering_clients.push((conn, now.mono_us));
        }
        self.lingering.push_back((conn, now.mono_us + LINGER_TIMEOUT_US));
        if self.lingering.len() > LINGERING_MAX {
            let (connections, lingering) = (&mut self.connections, &mut self.lingering);
            lingering.retain(|(conn, _)| {
                connections.get(*conn).is_some_and(|connection| !connection.closing)
            });
            if lingering.len() > LINGERING_MAX
                && let Some((oldest, _)) = lingering.pop_front()
            {
                connections.close(oldest);
            }
        }
    }

    /// Discards input received from a lingering connection. `more`: the receive stays armed.
    /// `ENOBUFS` means that the core had no free input buffer.
    pub(super) fn discard_input(
        &mut self,
        conn: ConnId,
        result: Result<usize, i32>,
        input: Option<InputChunk>,
        more: bool,
    ) {
        if let Some(input) = input {
            self.ring.return_buffer(input);
        }
        if !self.connections.get(conn).is_some_and(|connection| connection.keeps_lingering(result))
        {
            self.connections.close(conn);
        } else if result == Err(libc::ENOBUFS) {
            return self.awaiting_buffer.push_back(conn);
        }
        if !more {
            self.arm_receive(conn);
            self.connections.release_if_finished(conn);
        }
    }

    /// Closes lingering connections that have timed out.
    pub(super) fn close_expired_lingering(&mut self, now: TurnTime) {
        while let Some(&(conn, until_us)) = self.lingering.front()
            && until_us <= now.mono_us
        {
            self.lingering.pop_front();
            self.connections.close(conn);
        }
        let connections = &mut self.connections;
        self.lingering_clients.retain(|&(conn, since_us)| {
            let stays = match now.mono_us.saturating_sub(since_us) {
                ..CLIENT_LINGER_US => true,
                LINGER_TIMEOUT_US.. => false,
                _ => connections.get(conn).is_some_and(|it| it.has_undelivered_replies()),
            };
            if !stays {
                connections.close(conn);
            }
            stays
        });
    }

    /// Whether the exit of the process could lose the last replies of a client.
    pub(super) fn awaits_lingering(&mut self, now: TurnTime) -> bool {
        self.lingering_clients.iter().any(|&(conn, since_us)| {
            now.mono_us < since_us + CLIENT_LINGER_US
                && self.connections.get(conn).is_some_and(|it| it.has_undelivered_replies())
        })
    }
}
