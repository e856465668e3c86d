//! The pools whose write or sync has failed. Their cores report them to `server::pool_repair`.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::origin::CoreId;

/// What a pool's file may lack.
#[derive(Clone, Debug)]
pub(crate) struct UnsyncedData {
    /// The byte ranges that were written since the last sync.
    pub(crate) ranges: Vec<Range<u64>>,
    /// The offset and the sound bytes of a range that the scrub was repairing.
    pub(crate) repair: Option<(u64, Vec<u8>)>,
}

/// That of each such pool. `None` while its core has operations in flight.
#[derive(Debug, Default)]
pub(crate) struct FailedPools(Mutex<BTreeMap<CoreId, Option<UnsyncedData>>>);

impl FailedPools {
    pub(crate) fn add(&self, core: CoreId) {
        self.lock().entry(core).or_default();
    }

    /// Has no effect unless some pool has failed. A shard that has stopped with it never syncs
    /// again, so it would not notice an error of its own.
    pub(crate) fn set_unsynced(&self, core: CoreId, data: impl FnOnce() -> UnsyncedData) {
        let mut pools = self.lock();
        if !pools.is_empty() {
            pools.entry(core).or_default().get_or_insert_with(data);
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.lock().len()
    }

    /// Those whose ranges are known.
    pub(crate) fn unsynced(&self) -> Vec<(CoreId, UnsyncedData)> {
        self.lock().iter().filter_map(|(core, ranges)| Some((*core, ranges.clone()?))).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<CoreId, Option<UnsyncedData>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
