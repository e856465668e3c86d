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
//!
//! A reply that promises a sync must hold on whichever node is elected after a power failure. Its
//! batch carries a *sync request*, and it waits until all in-sync replicas have synced that batch.
//! Other replies do not wait for those syncs.

use std::collections::VecDeque;

use eagle_pmem::LogPosition;

use crate::{
    engine::{
        durability::commit_gate::{DurabilityLevel, DurablePosition, KeyFilter},
        replication::StreamBatchId,
    },
    origin::CoreId,
};

/// The keys whose changes the replicas may lack at one level of durability.
#[derive(Debug, Default)]
struct DirtyKeys {
    /// Bloom filters: `current` for the batches up to `current_until`, and `next` for later ones.
    current: KeyFilter,
    current_until: u64,
    next: KeyFilter,
    /// The sealed batch that covers all of `next`, if there is one.
    next_until: Option<u64>,
}

impl DirtyKeys {
    fn mark(&mut self, hash: Option<u64>) {
        self.next_until = None;
        match hash {
            Some(hash) => self.next.set(hash),
            None => self.next.set_all(),
        }
    }

    /// Records that this batch covers all changes so far.
    fn seal(&mut self, batch: u64) {
        self.next_until.get_or_insert(batch);
        self.rotate();
    }

    /// Forgets the keys of the batches up to this one.
    fn release(&mut self, batch: u64) {
        while self.current.has_keys() && batch >= self.current_until {
            self.current.clear();
            self.rotate();
        }
    }

    fn rotate(&mut self) {
        if let Some(until) = self.next_until.filter(|_| !self.current.has_keys()) {
            self.current_until = until;
            std::mem::swap(&mut self.current, &mut self.next);
        }
    }
}

/// A core's acknowledged replication batches, and the keys changed since. See the [module](self).
#[derive(Debug, Default)]
pub struct ReplicaGate {
    /// Identifies the period in which replies wait for replicas, as the replication thread counts
    /// it; 0 if they do not wait.
    generation: u64,
    sent_batch: u64,
    acked_batch: u64,
    /// A batch must be flushed, even if nothing has changed.
    is_batch_due: bool,
    /// That batch must carry a sync request.
    is_sync_due: bool,
    /// The batches whose sync requests are outstanding, and the last one that is synced.
    syncing_batches: VecDeque<u64>,
    synced_batch: u64,
    /// Indexed by [`DurabilityLevel`].
    dirty_keys: [DirtyKeys; 2],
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
            // The replication thread drops the batches of an earlier generation.
            self.is_sync_due |= !self.syncing_batches.is_empty();
            self.dirty_keys = Default::default();
            // It is unknown which earlier changes the replicas have synced.
            self.dirty_keys[DurabilityLevel::Synced as usize].mark(None);
        }
    }

    /// The last batch that all in-sync replicas have acknowledged.
    #[inline]
    #[must_use]
    pub fn acked_batch(&self) -> u64 {
        if self.is_on() { self.acked_batch } else { u64::MAX }
    }

    /// The last batch that is acknowledged, with no outstanding sync request up to it.
    #[inline]
    #[must_use]
    pub fn synced_batch(&self) -> u64 {
        if !self.is_on() {
            return u64::MAX;
        }
        let before_request = self.syncing_batches.front().map_or(u64::MAX, |first| first - 1);
        self.acked_batch.min(before_request).max(self.synced_batch)
    }

    /// Whether no reply waits for replicas.
    #[must_use]
    pub fn is_fully_acked(&self) -> bool {
        let released = self.acked_batch.min(self.synced_batch());
        !self.is_on() || !self.is_batch_due && released >= self.sent_batch
    }

    /// Records up to which batch all in-sync replicas have acknowledged, and have synced.
    pub fn set_acked(&mut self, acked: u64, synced: u64) {
        (self.acked_batch, self.synced_batch) = (acked, synced);
        while self.syncing_batches.front().is_some_and(|batch| *batch <= synced) {
            self.syncing_batches.pop_front();
        }
        self.dirty_keys[DurabilityLevel::Written as usize].release(acked);
        self.dirty_keys[DurabilityLevel::Synced as usize].release(synced);
    }

    /// The batch that a reply must wait for if it exposes all changes so far; 0 for none.
    #[inline]
    pub fn require_batch(&mut self, level: DurabilityLevel) -> u64 {
        if !self.is_on() {
            return 0;
        }
        self.is_batch_due = true;
        self.is_sync_due |= level == DurabilityLevel::Synced;
        self.sent_batch + 1
    }

    /// The same as the condition of a reply that needs nothing of this core's log.
    pub fn require_position(&mut self, level: DurabilityLevel) -> Option<DurablePosition> {
        let start = DurablePosition::new(LogPosition::from_raw(0), level);
        self.is_on().then(|| DurablePosition { replica_batch: self.require_batch(level), ..start })
    }

    /// Records that a reply waits for this position, whose batch may not be due yet.
    #[inline]
    pub fn request(&mut self, position: DurablePosition) {
        if position.replica_batch > self.sent_batch {
            self.require_batch(position.level);
        }
    }

    /// Records a write to a key, or with `None` to any key.
    pub fn mark_dirty(&mut self, hash: Option<u64>) {
        if self.is_on() {
            self.is_batch_due = true;
            self.dirty_keys.iter_mut().for_each(|keys| keys.mark(hash));
        }
    }

    /// The batch that a read of these keys must wait for, after [`Self::request`]; 0 for none. A
    /// keyless command reads all keys.
    #[must_use]
    pub fn batch_for_read(
        &self,
        mut hashes: impl Iterator<Item = u64>,
        reads_all: bool,
        level: DurabilityLevel,
    ) -> u64 {
        let keys = &self.dirty_keys[level as usize];
        let mut in_current = reads_all && keys.current.has_keys();
        let is_in_next = |hash| {
            in_current |= keys.current.may_contain(hash);
            keys.next.may_contain(hash)
        };
        if !self.is_on() {
            0
        } else if reads_all && keys.next.has_keys() || hashes.any(is_in_next) {
            keys.next_until.unwrap_or(self.sent_batch + 1)
        } else if in_current {
            keys.current_until
        } else {
            0
        }
    }

    /// Ends the turn of this core. Returns the batch to flush, if there is one.
    pub fn seal_batch(&mut self, core: CoreId, has_events: bool) -> Option<StreamBatchId> {
        if !self.is_on() || !(self.is_batch_due || has_events) {
            return None;
        }
        let (number, requests_sync) = (self.sent_batch + 1, std::mem::take(&mut self.is_sync_due));
        (self.sent_batch, self.is_batch_due) = (number, false);
        self.dirty_keys[DurabilityLevel::Written as usize].seal(number);
        if requests_sync {
            self.syncing_batches.push_back(number);
            self.dirty_keys[DurabilityLevel::Synced as usize].seal(number);
        }
        Some(StreamBatchId { core, number, generation: self.generation, requests_sync })
    }

    /// Forces a batch in this turn, as a heartbeat for the replication thread.
    pub fn request_heartbeat(&mut self) {
        self.is_batch_due |= self.is_on();
    }
}

#[cfg(test)]
mod tests {
    use super::{
        DurabilityLevel::{Synced, Written},
        *,
    };

    fn seal(gate: &mut ReplicaGate, has_events: bool) -> Option<(u64, u64)> {
        gate.seal_batch(CoreId(0), has_events).map(|batch| (batch.number, batch.generation))
    }

    #[test]
    fn key_is_dirty_until_all_replicas_acknowledge() {
        // Covers the changes of two turns, including one that starts before the first is
        // acknowledged.
        let mut gate = ReplicaGate::default();
        let batch_of =
            |gate: &ReplicaGate, hash| gate.batch_for_read([hash].into_iter(), false, Written);
        gate.mark_dirty(Some(1));
        assert_eq!(
            (gate.require_batch(Written), batch_of(&gate, 1), gate.acked_batch()),
            (0, 0, u64::MAX)
        );
        gate.set_generation(1);
        gate.mark_dirty(Some(1));
        assert_eq!(
            (gate.require_batch(Written), batch_of(&gate, 1), batch_of(&gate, 2)),
            (1, 1, 0)
        );
        assert_eq!((seal(&mut gate, true), seal(&mut gate, false)), (Some((1, 1)), None));
        assert!(!gate.is_fully_acked(), "the batch is in flight");
        gate.mark_dirty(Some(2));
        assert_eq!([1, 2].map(|hash| batch_of(&gate, hash)), [1, 2]);
        assert_eq!(gate.batch_for_read([].into_iter(), true, Written), 2);
        gate.set_acked(1, 0);
        assert_eq!([1, 2].map(|hash| batch_of(&gate, hash)), [0, 2]);
        assert_eq!(seal(&mut gate, true), Some((2, 1)));
        gate.mark_dirty(None);
        assert_eq!((batch_of(&gate, 7), gate.acked_batch()), (3, 1));
        seal(&mut gate, true);
        gate.set_acked(3, 0);
        gate.set_acked(3, 0);
        assert!(gate.is_fully_acked());
        assert_eq!(
            (batch_of(&gate, 2), batch_of(&gate, 7), gate.require_batch(Written)),
            (0, 0, 4)
        );
    }

    #[test]
    fn only_a_reply_that_promises_a_sync_waits_for_the_syncs_of_replicas() {
        // It reads a key whose writer has asked for no sync.
        let mut gate = ReplicaGate::default();
        let batch_of = |gate: &ReplicaGate, at| gate.batch_for_read([1].into_iter(), false, at);
        gate.set_generation(1);
        gate.mark_dirty(Some(1));
        seal(&mut gate, true);
        gate.set_acked(1, 0);
        assert_eq!((batch_of(&gate, Written), batch_of(&gate, Synced)), (0, 2));
        gate.request(DurablePosition { level: Synced, ..DurablePosition::replica_batch(2) });
        assert!(gate.seal_batch(CoreId(0), false).is_some_and(|batch| batch.requests_sync));
        gate.set_acked(2, 0);
        assert_eq!((gate.acked_batch(), gate.synced_batch(), gate.is_fully_acked()), (2, 1, false));
        gate.set_acked(2, 2);
        assert_eq!((gate.synced_batch(), batch_of(&gate, Synced)), (2, 0));
    }
}
