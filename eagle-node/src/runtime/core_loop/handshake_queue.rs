//! The order in which a core advances TLS handshakes, so that an overload ends by itself.
//!
//! Clients give up after a timeout and connect again. In arrival order, the end of each handshake
//! would wait for the signatures of all others, and none would finish in time. So begun handshakes
//! go first. While the others wait for long, the newest goes first: its client has most time left.

use std::collections::VecDeque;

use crate::origin::ConnId;

/// The core is overloaded once a new handshake has waited for this long, in microseconds.
const OVERLOAD_WAIT_US: u64 = 100_000;

/// The connections with queued handshake input.
#[derive(Debug, Default)]
pub(super) struct HandshakeQueue {
    begun: VecDeque<ConnId>,
    /// With their arrival times.
    new: VecDeque<(ConnId, u64)>,
}

impl HandshakeQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.begun.is_empty() && self.new.is_empty()
    }

    pub(super) fn push(&mut self, conn: ConnId, has_begun: bool, now_us: u64) {
        if has_begun {
            self.begun.push_back(conn);
        } else {
            self.new.push_back((conn, now_us));
        }
    }

    /// Takes the next connection, which may be closed by now.
    pub(super) fn pop(
        &mut self,
        now_us: u64,
        is_open: impl FnOnce(ConnId) -> bool,
    ) -> Option<ConnId> {
        if let Some(conn) = self.begun.pop_front() {
            return Some(conn);
        }
        let &(oldest, since_us) = self.new.front()?;
        // Closed ones must leave the front, or a lasting overload would pile them up.
        let is_overloaded = now_us >= since_us + OVERLOAD_WAIT_US && is_open(oldest);
        let next = if is_overloaded { self.new.pop_back() } else { self.new.pop_front() };
        next.map(|(conn, _)| conn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn begun_handshakes_go_first_and_under_overload_the_newest() {
        // Connection 0 is closed, and connection 3 has begun.
        for (now_us, order) in [(0, [3, 0, 1, 2, 4]), (OVERLOAD_WAIT_US, [3, 0, 4, 2, 1])] {
            let mut queue = HandshakeQueue::default();
            (0..5).for_each(|index| queue.push(ConnId { index, generation: 0 }, index == 3, 0));
            let popped = std::iter::from_fn(|| queue.pop(now_us, |conn| conn.index != 0));
            assert_eq!(Vec::from_iter(popped.map(|conn| conn.index)), order);
        }
    }
}
