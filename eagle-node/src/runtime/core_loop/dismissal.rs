//! Lingering close: a connection has been sent its final error reply, and its client may still be
//! sending. That input is discarded.
//!
//! Closing a socket with unread input resets the connection, and the client's kernel then drops any
//! unread reply. So the node shuts down its write side, keeps reading, and closes when the client
//! does. A client that continues is cut off after a time or a byte limit, as is the oldest one when
//! too many linger at once.

use super::{super::ring::Input, CoreLoop};
use crate::origin::{ConnId, Now};

/// How long a connection may linger, in microseconds: the same as in nginx (`lingering_time`).
const DISMISSED_US: u64 = 30_000_000;
/// Bytes that it may still send: the default limit of a request (`client-query-buffer-limit`).
pub(crate) const DISMISSED_BYTES: u64 = 1 << 30;
/// Maximum number of lingering connections per core. Their descriptors are in addition to those of
/// `maxclients`.
pub(crate) const DISMISSED_MAX: usize = 32;

impl CoreLoop {
    /// Starts a lingering close, and discards the client's input from now on.
    pub(super) fn dismiss(&mut self, conn: ConnId, now: Now) {
        self.connections.dismiss(conn);
        self.receive(conn);
        self.dismissed.push_back((conn, now.mono_us + DISMISSED_US));
        if self.dismissed.len() > DISMISSED_MAX {
            let (connections, dismissed) = (&mut self.connections, &mut self.dismissed);
            dismissed.retain(|(conn, _)| {
                connections.get(*conn).is_some_and(|connection| !connection.closing)
            });
            if dismissed.len() > DISMISSED_MAX
                && let Some((oldest, _)) = dismissed.pop_front()
            {
                connections.close(oldest);
            }
        }
    }

    /// Discards input received from a lingering connection.
    pub(super) fn throw_away(
        &mut self,
        conn: ConnId,
        result: Result<usize, i32>,
        input: Option<Input>,
        more: bool,
    ) {
        if let Some(input) = input {
            self.ring.give_back(input);
        }
        if !self.connections.get(conn).is_some_and(|connection| connection.goes_on(result)) {
            self.connections.close(conn);
        } else if result == Err(libc::ENOBUFS) {
            return self.starved.push_back(conn);
        }
        if !more {
            self.receive(conn);
            self.connections.settle(conn);
        }
    }

    /// Closes lingering connections that have timed out.
    pub(super) fn close_dismissed(&mut self, now: Now) {
        while let Some(&(conn, until_us)) = self.dismissed.front()
            && until_us <= now.mono_us
        {
            self.dismissed.pop_front();
            self.connections.close(conn);
        }
    }
}
