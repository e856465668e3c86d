//! The epoch protocol determines which transactions are *stable*: durable on every shard, so that
//! no crash can roll them back. An *epoch* is a numbered round in which all shards sync their logs.
//!
//! ```text
//!  a new epoch ─▶ all cores have seen it ─▶ all shards then sync ─▶ all cores know ─▶ the next may start
//! ```
//!
//! Each core writes its own progress here and reads that of the others. No core waits for another:
//! it checks again in its next event loop turn.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use crate::origin::CoreId;

/// The progress of all cores in the current epoch.
#[derive(Debug, Default)]
pub struct EpochTracker {
    /// The epoch of new transactions.
    epoch: AtomicU64,
    cores: Vec<CoreEpoch>,
    /// Whether an epoch is requested, and how urgently.
    wanted: AtomicU8,
    has_failed: AtomicBool,
}

const WANTED: u8 = 1;
const URGENT: u8 = 2;

/// One core's progress.
#[derive(Debug, Default)]
struct CoreEpoch {
    /// Its new transactions use this epoch.
    seen: AtomicU64,
    /// The lowest epoch of its transactions that were unfinished at that time.
    oldest: AtomicU64,
    /// Everything that it had written when all cores had seen this epoch is durable.
    synced: AtomicU64,
    /// It knows which transactions this epoch has made stable.
    ended: AtomicU64,
    /// The durable [`eagle_pmem::Superblock::set_version`] of its pool.
    set_version: AtomicU64,
}

impl EpochTracker {
    /// The state for a node with this many cores.
    #[must_use]
    pub fn new(cores: usize) -> Self {
        let cores = (0..cores).map(|_| CoreEpoch::default()).collect();
        Self { epoch: AtomicU64::new(1), cores, ..Self::default() }
    }

    /// The epoch of new transactions.
    #[inline]
    pub(crate) fn current(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Raises the epoch of new transactions to at least this.
    pub fn raise_epoch(&self, epoch: u64) {
        self.epoch.fetch_max(epoch, Ordering::AcqRel);
    }

    /// Records that a core uses this epoch for new transactions. `oldest` is the epoch of its
    /// oldest unfinished transaction.
    pub(crate) fn mark_seen(&self, core: CoreId, epoch: u64, oldest: u64) {
        if let Some(progress) = self.cores.get(core.index()) {
            progress.oldest.store(oldest, Ordering::Release);
            progress.seen.store(epoch, Ordering::Release);
        }
    }

    /// Records that everything that a core had written when all had seen this epoch is durable.
    pub(crate) fn mark_synced(&self, core: CoreId, epoch: u64) {
        if let Some(progress) = self.cores.get(core.index()) {
            progress.synced.store(epoch, Ordering::Release);
        }
    }

    /// Records that a core knows which transactions this epoch has made stable.
    pub(crate) fn mark_ended(&self, core: CoreId, epoch: u64) {
        if let Some(progress) = self.cores.get(core.index()) {
            progress.ended.store(epoch, Ordering::Release);
        }
    }

    /// Whether all cores know which transactions this epoch has made stable.
    pub(crate) fn is_finished(&self, epoch: u64) -> bool {
        self.cores.iter().all(|progress| progress.ended.load(Ordering::Acquire) >= epoch)
    }

    /// Records that a core has exited, with all its transactions stable.
    pub(crate) fn mark_exited(&self, core: CoreId) {
        self.mark_seen(core, u64::MAX, u64::MAX);
        self.mark_synced(core, u64::MAX);
        self.mark_ended(core, u64::MAX);
    }

    /// Whether all cores have seen an epoch.
    pub(crate) fn is_seen(&self, epoch: u64) -> bool {
        self.cores.iter().all(|progress| progress.seen.load(Ordering::Acquire) >= epoch)
    }

    /// Once all shards have synced: the epoch below which all transactions are stable.
    pub(crate) fn stable_below_epoch(&self, epoch: u64) -> Option<u64> {
        let is_synced =
            self.cores.iter().all(|progress| progress.synced.load(Ordering::Acquire) >= epoch);
        let oldest =
            self.cores.iter().map(|progress| progress.oldest.load(Ordering::Acquire)).min();
        is_synced.then(|| oldest.unwrap_or(epoch).min(epoch))
    }

    /// Records the set version that a core's pool has durably.
    pub(crate) fn mark_set_version(&self, core: CoreId, set_version: u64) {
        if let Some(progress) = self.cores.get(core.index()) {
            progress.set_version.store(set_version, Ordering::Release);
        }
    }

    /// The set version that all pools have durably.
    pub(crate) fn common_set_version(&self) -> u64 {
        let versions = self.cores.iter().map(|core| core.set_version.load(Ordering::Acquire));
        versions.min().unwrap_or(0)
    }

    /// Requests an epoch as soon as the last one ends, because something waits for it. Returns
    /// whether the request is new.
    pub(crate) fn request_urgent(&self) -> bool {
        !self.is_urgent() && self.wanted.swap(URGENT, Ordering::Relaxed) != URGENT
    }

    /// Whether there is such a request.
    pub(crate) fn is_urgent(&self) -> bool {
        self.wanted.load(Ordering::Relaxed) == URGENT
    }

    /// Requests an epoch.
    pub(crate) fn request(&self) {
        if self.wanted.load(Ordering::Relaxed) == 0 {
            self.wanted.fetch_max(WANTED, Ordering::Relaxed);
        }
    }

    /// Whether an epoch should start now. If so, clears the request. `is_due`: the interval since
    /// the last one has passed.
    pub(crate) fn take_request(&self, is_due: bool) -> bool {
        let is_granted =
            self.wanted.load(Ordering::Relaxed) >= if is_due { WANTED } else { URGENT };
        if is_granted {
            self.wanted.store(0, Ordering::Relaxed);
        }
        is_granted
    }

    /// Records that a shard can no longer write, so no epoch can end.
    pub(crate) fn fail(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }

    /// Whether no epoch can end any more.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_are_stable_when_all_cores_have_synced_after_all_have_seen_the_epoch() {
        // A transaction that is still in progress holds back its epoch and all later ones.
        let epochs = EpochTracker::new(2);
        epochs.raise_epoch(5);
        let [one, other] = [CoreId(0), CoreId(1)];
        epochs.mark_seen(one, 5, 5);
        assert!(!epochs.is_seen(5));
        epochs.mark_seen(other, 5, 3);
        assert!(epochs.is_seen(5) && epochs.stable_below_epoch(5).is_none());
        epochs.mark_synced(one, 5);
        assert_eq!(epochs.stable_below_epoch(5), None);
        epochs.mark_synced(other, 5);
        assert_eq!(epochs.stable_below_epoch(5), Some(3));
        epochs.mark_ended(one, 5);
        assert!(!epochs.is_finished(5));
        epochs.mark_exited(other);
        assert!(epochs.stable_below_epoch(5) == Some(5) && epochs.is_finished(5));
    }
}
