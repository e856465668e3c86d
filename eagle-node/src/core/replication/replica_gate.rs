//! The copy gate of a core knows which of its changes all replicas in sync have. In a cluster, no
//! reply leaves before.
//!
//! ```text
//!  parts of the stream     kept          until          sent      next
//!  ──────────────────────────┼──────────────┼─────────────┼─────────▶
//!  keys changed              │   current    │          next          │   a filter of key hashes each
//! ```
//!
//! The core hands out its part of the replication stream at the end of a turn, with a number. The
//! thread that serves replicas says up to which number all have it
//! ([`crate::replication::primary`]). A reply to a write waits for the next number. A read waits if
//! it shows a key that was changed and not kept.

use crate::core::durability::commit_gate::Filter;

/// See the [module](self).
#[derive(Debug)]
pub struct CopyGate {
    /// Replies wait since this announcement of the thread; 0: they do not.
    generation: u64,
    sent: u64,
    kept: u64,
    /// A part is to be handed out, even if nothing was changed.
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

    /// Replies wait for replicas from now on, or with 0 no longer.
    pub fn turn(&mut self, generation: u64) {
        if self.generation != generation {
            self.generation = generation;
            self.is_due = generation > 0;
            self.next.clear();
            self.current.clear();
        }
    }

    /// The number of the last part that all replicas in sync have.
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

    /// All replicas in sync have the parts up to this number.
    pub fn keep(&mut self, kept: u64) {
        self.kept = kept;
        if self.current.any() && kept >= self.until {
            self.current.clear();
            self.until = self.last();
            std::mem::swap(&mut self.current, &mut self.next);
        }
    }

    /// The number of the part that has all changes so far.
    fn last(&self) -> u64 {
        self.sent + u64::from(self.is_due)
    }

    /// The part for which a reply waits that shows all that has happened so far; 0: none.
    pub fn promise(&mut self) -> u64 {
        self.is_due |= self.is_on();
        if self.is_on() { self.last() } else { 0 }
    }

    /// A key was written, or all may have been.
    pub fn wrote(&mut self, hash: Option<u64>) {
        if self.is_on() {
            self.is_due = true;
            match hash {
                Some(hash) => self.next.set(hash),
                None => self.next.set_all(),
            }
        }
    }

    /// The part for which a reader of these keys waits; 0: none. Without keys it reads all.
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

    /// The turn ends. Returns the number of the part that is handed out, if there is one, and the
    /// announcement since which replies wait.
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

    /// A part is handed out with this turn, so that the thread knows that the core lives.
    pub fn beat(&mut self) {
        self.is_due |= self.is_on();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_shown_when_all_replicas_have_it() {
        // The changes of two turns, and of one in which nothing is known yet of the first.
        let mut gate = CopyGate::default();
        let shows = |gate: &CopyGate, hash| gate.shows([hash].into_iter(), false);
        gate.wrote(Some(1));
        assert_eq!((gate.promise(), shows(&gate, 1), gate.kept()), (0, 0, u64::MAX));
        gate.turn(1);
        gate.wrote(Some(1));
        assert_eq!((gate.promise(), shows(&gate, 1), shows(&gate, 2)), (1, 1, 0));
        assert_eq!((gate.hand_out(true), gate.hand_out(false)), (Some((1, 1)), None));
        assert!(!gate.has_all(), "the part is on its way");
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
