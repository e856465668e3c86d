//! The replica gate tracks which of a core's changes all in-sync replicas have acknowledged. In a
//! cluster, replies wait for that.
//!
//! ```text
//!  replication batches     acked     current_until      sent      next
//!  ──────────────────────────┼──────────────┼─────────────┼─────────▶
//!  keys changed              │   current    │          next          │   one filter of key hashes each
//! ```
//!
//! At the end of a turn, the core flushes its replication stream as a numbered batch. The
//! replication thread reports up to which batch all replicas have acknowledged
//! ([`crate::replication::primary`]). The reply to a write waits for the next batch. A read waits
//! if it exposes a key with an unacknowledged change.

use crate::core::durability::commit_gate::Filter;

/// A core's acknowledged replication batches, and the keys changed since. See the [module](self).
#[derive(Debug)]
pub struct CopyGate {
    /// The replication thread's generation in which replies started to wait; 0 if they do not wait.
    generation: u64,
    sent: u64,
    kept: u64,
    /// A batch must be flushed, even if nothing has changed.
    is_due: bool,
    next: Filter,
    current: Filter,
    until: u64,
}

impl Default for CopyGate {
    fn default() -> Self {
        let (next, current) = (Filter::new(), Filter::new());
        Self { generation: 0, sent: 0, kept: 0, is_due: false, next, current, until: 0 }
    }
}

impl CopyGate {
    /// Whether replies wait for replicas.
    #[inline]
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.generation > 0
    }

    /// Enables the gate for this generation, or disables it with 0.
    pub fn turn(&mut self, generation: u64) {
        if self.generation != generation {
            self.generation = generation;
            self.is_due = generation > 0;
            self.next.clear();
            self.current.clear();
        }
    }

    /// The last batch that all in-sync replicas have acknowledged.
    #[inline]
    #[must_use]
    pub fn kept(&self) -> u64 {
        if self.is_on() { self.kept } else { u64::MAX }
    }

    /// Whether no reply waits for replicas.
    #[must_use]
    pub fn has_all(&self) -> bool {
        !self.is_on() || !self.is_due && self.kept >= self.sent
    }

    /// Records that all in-sync replicas have acknowledged the batches up to this number.
    pub fn keep(&mut self, kept: u64) {
        self.kept = kept;
        if self.current.any() && kept >= self.until {
            self.current.clear();
            self.until = self.last();
            std::mem::swap(&mut self.current, &mut self.next);
        }
    }

    /// The batch that includes all changes so far.
    fn last(&self) -> u64 {
        self.sent + u64::from(self.is_due)
    }

    /// The batch that a reply must wait for if it exposes all changes so far; 0 for none.
    pub fn promise(&mut self) -> u64 {
        self.is_due |= self.is_on();
        if self.is_on() { self.last() } else { 0 }
    }

    /// Records a write to a key, or with `None` to any key.
    pub fn wrote(&mut self, hash: Option<u64>) {
        if self.is_on() {
            self.is_due = true;
            match hash {
                Some(hash) => self.next.set(hash),
                None => self.next.set_all(),
            }
        }
    }

    /// The batch that a read of these keys must wait for; 0 for none. A keyless command reads all
    /// keys.
    #[must_use]
    pub fn shows(&self, mut hashes: impl Iterator<Item = u64>, reads_all: bool) -> u64 {
        let (mut in_current, next) = (reads_all && self.current.any(), &self.next);
        let is_in_next = |hash| {
            in_current |= self.current.has(hash);
            next.has(hash)
        };
        if !self.is_on() {
            0
        } else if reads_all && next.any() || hashes.any(is_in_next) {
            self.last()
        } else if in_current {
            self.until
        } else {
            0
        }
    }

    /// Ends the turn. Returns the number of the batch to flush, if there is one, and the gate's
    /// generation.
    pub fn hand_out(&mut self, has_events: bool) -> Option<(u64, u64)> {
        if !self.is_on() || !(self.is_due || has_events) {
            return None;
        }
        (self.sent, self.is_due) = (self.sent + 1, false);
        if !self.current.any() {
            self.until = self.sent;
            std::mem::swap(&mut self.current, &mut self.next);
        }
        Some((self.sent, self.generation))
    }

    /// Forces a batch in this turn, as a heartbeat for the replication thread.
    pub fn beat(&mut self) {
        self.is_due |= self.is_on();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_shown_when_all_replicas_have_it() {
        // Covers the changes of two turns, including one that starts before the first is
        // acknowledged.
        let mut gate = CopyGate::default();
        let shows = |gate: &CopyGate, hash| gate.shows([hash].into_iter(), false);
        gate.wrote(Some(1));
        assert_eq!((gate.promise(), shows(&gate, 1), gate.kept()), (0, 0, u64::MAX));
        gate.turn(1);
        gate.wrote(Some(1));
        assert_eq!((gate.promise(), shows(&gate, 1), shows(&gate, 2)), (1, 1, 0));
        assert_eq!((gate.hand_out(true), gate.hand_out(false)), (Some((1, 1)), None));
        assert!(!gate.has_all(), "the batch is in flight");
        gate.wrote(Some(2));
        assert_eq!([1, 2].map(|hash| shows(&gate, hash)), [1, 2]);
        assert_eq!(gate.shows([].into_iter(), true), 2);
        gate.keep(1);
        assert_eq!([1, 2].map(|hash| shows(&gate, hash)), [0, 2]);
        assert_eq!(gate.hand_out(true), Some((2, 1)));
        gate.wrote(None);
        assert_eq!((shows(&gate, 7), gate.kept()), (3, 1));
        gate.hand_out(true);
        gate.keep(3);
        gate.keep(3);
        assert!(gate.has_all());
        assert_eq!((shows(&gate, 2), shows(&gate, 7), gate.promise()), (0, 0, 4));
    }
}
