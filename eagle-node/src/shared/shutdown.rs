//! The state by which the cores pause writes and drain together: for a shutdown, a *handover*
//! (`CLUSTER FAILOVER`, or a primary's shutdown in a cluster), `FAILOVER` or `CLIENT PAUSE`.

use std::{
    os::fd::OwnedFd,
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use serde::{Deserialize, Serialize};

/// Why the server restarts itself (`server::restart`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RestartReason {
    /// A transaction has outgrown the disk, and recovery drops it.
    Transaction,
    /// It would found an empty failover group, and `restore-if-empty` must ask the store first.
    Restore,
    /// Its start has failed with this message, and another node may have a sound copy.
    Damage(String),
    /// A write or sync of a pool has failed, and the disk works again.
    Storage,
}

/// A request that all cores pause writes.
///
/// The upper half counts starts and ends, so it is odd during a pause. The lower half is the number
/// of cores that are *quiescent* in that pause: they have finished the writes that were in
/// progress. In one word, a core that has resumed cannot count for the next pause.
#[derive(Debug, Default)]
pub(crate) struct CorePause(AtomicU64);

/// One period for which a [`CorePause`] is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PauseId(u64);

impl CorePause {
    /// The pause that is on.
    #[inline]
    pub(crate) fn id(&self) -> Option<PauseId> {
        let changes = self.0.load(Ordering::Acquire) >> 32;
        (changes & 1 == 1).then_some(PauseId(changes))
    }

    pub(crate) fn is_on(&self) -> bool {
        self.id().is_some()
    }

    /// Starts or ends the pause. The cores see it when they are woken.
    pub(crate) fn set(&self, is_on: bool) {
        _ = self.0.try_update(Ordering::AcqRel, Ordering::Acquire, |bits| {
            (bits >> 32 & 1 != u64::from(is_on)).then_some(((bits >> 32) + 1) << 32)
        });
    }

    /// Counts a core as quiescent. Its earlier writes have been sent to the replication thread.
    pub(crate) fn count_quiescent(&self, id: PauseId) {
        let count = |bits: u64| (bits >> 32 == id.0).then_some(bits + 1);
        _ = self.0.try_update(Ordering::AcqRel, Ordering::Acquire, count);
    }

    /// Whether all cores are quiescent.
    pub(crate) fn are_all_quiescent(&self, cores: usize) -> bool {
        self.0.load(Ordering::Acquire) as u32 as usize >= cores
    }
}

/// The shared state that coordinates the cores' shutdown and write pauses.
#[derive(Debug, Default)]
pub(crate) struct ShutdownState {
    /// From before a final snapshot that must have all writes, or before the wait for replicas.
    pub(crate) for_shutdown: CorePause,
    /// Until one of this cluster node's replicas has taken over.
    pub(crate) for_handover: CorePause,
    /// During `FAILOVER`.
    pub(crate) for_failover: CorePause,
    /// Cores should serve the requests already received, and accept no new ones.
    pub(crate) draining: AtomicBool,
    /// The number of cores with nothing in flight any more.
    pub(crate) drained_cores: AtomicUsize,
    /// The number of cores that have exited with all their data synced.
    pub(crate) persisted_cores: AtomicUsize,
    /// One of them has keys.
    pub(crate) has_persisted_keys: AtomicBool,
    /// Times that a core was stuck and was woken (`server::watchdog`).
    pub(crate) stuck_core_wakeups: AtomicU64,
    /// The sockets of the clients that have sent `SHUTDOWN`, until it has ended or failed.
    pub(crate) requesters: std::sync::Mutex<Vec<OwnedFd>>,
}

/// The node's `CLIENT PAUSE`: its end in monotonic microseconds, and in the lowest bit whether it
/// covers all commands. If each core measured it from its own start, a pause that has ended on one
/// core could be merged into the next on another.
#[derive(Debug, Default)]
pub struct ClientPause(AtomicU64);

impl ClientPause {
    /// Starts a pause, or extends and widens the one that has not ended.
    pub(crate) fn extend(&self, covers_all: bool, until_us: u64, now_us: u64) {
        _ = self.0.try_update(Ordering::SeqCst, Ordering::SeqCst, |bits| {
            let bits = if bits >> 1 > now_us { bits } else { 0 };
            Some(until_us.clamp(bits >> 1, u64::MAX >> 1) << 1 | bits & 1 | u64::from(covers_all))
        });
    }

    /// Ends it.
    pub(crate) fn clear(&self) {
        self.0.store(0, Ordering::SeqCst);
    }

    /// Whether it covers all commands, and its end. `None` if it has ended.
    pub(crate) fn get(&self, now_us: u64) -> Option<(bool, u64)> {
        let bits = self.0.load(Ordering::SeqCst);
        (bits >> 1 > now_us).then_some((bits & 1 == 1, bits >> 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_core_only_counts_for_the_pause_that_it_has_seen() {
        // It may have resumed writes between two pauses.
        let pause = CorePause::default();
        pause.set(true);
        let first = pause.id().unwrap();
        pause.count_quiescent(first);
        pause.set(true);
        assert!(pause.are_all_quiescent(1));
        [false, true].into_iter().for_each(|is_on| pause.set(is_on));
        pause.count_quiescent(first);
        assert!(!pause.are_all_quiescent(1));
    }
}
