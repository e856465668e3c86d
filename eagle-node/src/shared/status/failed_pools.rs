//! The pools whose write or sync has failed. Their cores report them to `server::pool_repair`.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Mutex, MutexGuard, PoisonError},
};

use crate::origin::CoreId;

/// Byte ranges of a pool file.
pub(crate) type FileRanges = Vec<Range<u64>>;

/// The unsynced ranges of each such pool. `None` while its core has operations in flight.
#[derive(Debug, Default)]
pub(crate) struct FailedPools(Mutex<BTreeMap<CoreId, Option<FileRanges>>>);

impl FailedPools {
    pub(crate) fn add(&self, core: CoreId) {
        self.lock().entry(core).or_default();
    }

    /// Has no effect unless some pool has failed. A shard that has stopped with it never syncs
    /// again, so it would not notice an error of its own.
    pub(crate) fn set_unsynced(&self, core: CoreId, ranges: impl FnOnce() -> FileRanges) {
        let mut pools = self.lock();
        if !pools.is_empty() {
            pools.entry(core).or_default().get_or_insert_with(ranges);
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.lock().len()
    }

    /// Those whose ranges are known.
    pub(crate) fn unsynced(&self) -> Vec<(CoreId, FileRanges)> {
        self.lock().iter().filter_map(|(core, ranges)| Some((*core, ranges.clone()?))).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<CoreId, Option<FileRanges>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
