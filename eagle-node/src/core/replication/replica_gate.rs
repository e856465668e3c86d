//! The replica gate tracks which of a core's changes all in-sync replicas have acknowledged. In a
//! cluster, replies wait for that.
//!
//! ```text
//!  replication batches     acked     current_until      sent      next
//!  ──────────────────────────┼──────────────┼─────────────┼─────────▶
//!  keys changed              │   current    │          next          │   one filter of key hashes each
//! ```
//!
//! At the end of an event loop turn, the core flushes its replication stream as a numbered batch.
//! The replication thread reports up to which batch all replicas have acknowledged
//! ([`crate::replication::primary`]). The reply to a write waits for the next batch. A read waits
//! if it exposes a key with an unacknowledged change.

use crate::core::durability::commit_gate::KeyFilter;

/// A core's acknowledged replication batches, and the keys changed since. See the [module](self).
#[derive(Debug)]
pub struct ReplicaGate {
    /// Identifies the period in which replies wait for replicas, as the replication thread counts
    /// it; 0 if they do not wait.
    generation: u64,
    sent_batch: u64,
    acked_batch: u64,
    /// A batch must be flushed, even if nothing has changed.
    is_batch_due: bool,
    /// Bloom filters of changed keys: `current` for the batches up to `current_until`, and `next`
    /// for later ones.
    next: KeyFilter,
    current: KeyFilter,
    current_until: u64,
}

impl Default for ReplicaGate {
    fn default() -> Self {
        let (next, current) = (KeyFilter::new(), KeyFilter::new());
        Self {
            generation: 0,
            sent_batch: 0,
            acked_batch: 0,
            is_batch_due: false,
            next,
            current,
            current_until: 0,
        }
    }
}

impl ReplicaGate {
    /// Whether replies wait for replicas.
    #[inline]
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.generation > 0
    }

    /// Enables the gate for this generation, or disables it with 0.
    pub fn set_generation(&mut self, generation: u64) {
        if self.generation != generation {
            self.generation = generation;
            self.is_batch_due = generation > 0;
            self.next.clear();
            self.current.clear();
        }
    }

    /// The last batch that all in-sync replicas have acknowledged.
    #[inline]
    #[must_use]
    pub fn acked_batch(&self) -> u64 {
        if self.is_on() { self.acked_batch } else { u64::MAX }
    }

    /// Whether no reply waits for replicas.
    #[must_use]
    pub fn is_fully_acked(&self) -> bool {
        !self.is_on() || !self.is_batch_due && self.acked_batch >= self.sent_batch
    }

    /// Records that all in-sync replicas have acknowledged the batches up to this number.
    pub fn set_acked(&mut self, acked: u64) {
        self.acked_batch = acked;
        if self.current.has_keys() && acked >= self.current_until {
            self.current.clear();
            self.current_until = self.latest_batch();
            std::mem::swap(&mut self.current, &mut self.next);
        }
    }

    /// The batch that includes all changes so far.
    fn latest_batch(&self) -> u64 {
        self.sent_batch + u64::from(self.is_batch_due)
    }

    /// The batch that a reply must wait for if it exposes all changes so far; 0 for none.
    pub fn require_batch(&mut self) -> u64 {
        self.is_batch_due |= self.is_on();
        if self.is_on() { self.latest_batch() } else { 0 }
    }

    /// Records a write to a key, or with `None` to any key.
    pub fn mark_dirty(&mut self, hash: Option<u64>) {
        if self.is_on() {
            self.is_batch_due = true;
            match hash {
                Some(hash) => self.next.set(hash),
                None => self.next.set_all(),
            }
        }
    }

    /// The batch that a read of these keys must wait for; 0 for none. A keyless command reads all
    /// keys.
    #[must_use]
    pub fn batch_for_read(&self, mut hashes: impl Iterator<Item = u64>, reads_all: bool) -> u64 {
        let (mut in_current, next) = (reads_all && self.current.has_keys(), &self.next);
        let is_in_next = |hash| {
            in_current |= self.current.may_contain(hash);
            next.may_contain(hash)
        };
        if !self.is_on() {
            0
        } else if reads_all && next.has_keys() || hashes.any(is_in_next) {
            self.latest_batch()
        } else if in_current {
            self.current_until
        } else {
            0
        }
    }

    /// Ends the turn. Returns the number of the batch to flush, if there is one, and the gate's
    /// generation.
    pub fn seal_batch(&mut self, has_events: bool) -> Option<(u64, u64)> {
        if !self.is_on() || !(self.is_batch_due || has_events) {
            return None;
        }
        (self.sent_batch, self.is_batch_due) = (self.sent_batch + 1, false);
        if !self.current.has_keys() {
            self.current_until = self.sent_batch;
            std::mem::swap(&mut self.current, &mut self.next);
        }
        Some((self.sent_batch, self.generation))
    }

    /// Forces a batch in this turn, as a heartbeat for the replication thread.
    pub fn request_heartbeat(&mut self) {
        self.is_batch_due |= self.is_on();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_dirty_until_all_replicas_acknowledge() {
        // Covers the changes of two turns, including one that starts before the first is
        // acknowledged.
        let mut gate = ReplicaGate::default();
        let batch_of = |gate: &ReplicaGate, hash| gate.batch_for_read([hash].into_iter(), false);
        gate.mark_dirty(Some(1));
        assert_eq!(
            (gate.require_batch(), batch_of(&gate, 1), gate.acked_batch()),
            (0, 0, u64::MAX)
        );
        gate.set_generation(1);
        gate.mark_dirty(Some(1));
        assert_eq!((gate.require_batch(), batch_of(&gate, 1), batch_of(&gate, 2)), (1, 1, 0));
        assert_eq!((gate.seal_batch(true), gate.seal_batch(false)), (Some((1, 1)), None));
        assert!(!gate.is_fully_acked(), "the batch is in flight");
        gate.mark_dirty(Some(2));
        assert_eq!([1, 2].map(|hash| batch_of(&gate, hash)), [1, 2]);
        assert_eq!(gate.batch_for_read([].into_iter(), true), 2);
        gate.set_acked(1);
        assert_eq!([1, 2].map(|hash| batch_of(&gate, hash)), [0, 2]);
        assert_eq!(gate.seal_batch(true), Some((2, 1)));
        gate.mark_dirty(None);
        assert_eq!((batch_of(&gate, 7), gate.acked_batch()), (3, 1));
        gate.seal_batch(true);
        gate.set_acked(3);
        gate.set_acked(3);
        assert!(gate.is_fully_acked());
        assert_eq!((batch_of(&gate, 2), batch_of(&gate, 7), gate.require_batch()), (0, 0, 4));
    }
}
