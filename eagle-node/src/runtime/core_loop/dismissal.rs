//! A dismissed connection has got its last reply, which says why, and its client may still send.
//! What it sends is thrown away.
//!
//! A socket that is closed with unread input resets the connection, and the client's system then
//! drops the reply that the client has not read yet. So the node says that no more comes, reads on,
//! and closes when the client does. A client that goes on is cut off after a time or an amount; and
//! so is the oldest one where too many are dismissed at once.

use super::{super::ring::Input, CoreLoop};
use crate::origin::{ConnId, Now};

/// How long a dismissed client may go on, in microseconds: as long as nginx lets it
/// (`lingering_time`).
const DISMISSED_US: u64 = 30_000_000;
/// Bytes that it may send: as many as a request may have by default (`client-query-buffer-limit`).
pub(crate) const DISMISSED_BYTES: u64 = 1 << 30;
/// Dismissed connections of a core. They have descriptors beside those of `maxclients` clients.
pub(crate) const DISMISSED_MAX: usize = 32;

impl CoreLoop {
    /// Tells a client that no more comes, and throws away what it sends from now on.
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

    /// Throws away what was received of a dismissed client.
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

    /// Closes dismissed connections whose time is over.
    pub(super) fn close_dismissed(&mut self, now: Now) {
        while let Some(&(conn, until_us)) = self.dismissed.front()
            && until_us <= now.mono_us
        {
            self.dismissed.pop_front();
            self.connections.close(conn);
        }
    }
}
