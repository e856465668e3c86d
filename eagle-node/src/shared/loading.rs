//! The progress of loading a node's data from its pools (the shards' log files). Each core writes
//! its own part, and clients, the log and the main thread read it. Another server's snapshot is
//! imported after the pools, or while the node runs.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use eagle_pmem::{TransactionId, TransactionMark};
use eagle_shard as shard;

use crate::origin::CoreId;

/// The bounds on the number of threads that read an RDB file, and the memory of each with its heap.
const READERS_MIN: usize = 2;
const READERS_MAX: usize = 8;
const READER_BYTES: u64 = 4 << 20;

/// The number of threads that read an RDB on a node with this many cores (shard threads), and this
/// much memory for their buffers.
pub(crate) fn reader_count(cores: usize, buffer_bytes: u64) -> usize {
    (cores + 1).min((buffer_bytes / READER_BYTES) as usize).clamp(READERS_MIN, READERS_MAX)
}

/// The loading progress of a node's cores. [`Default`]: there is nothing to load.
#[derive(Debug, Default)]
pub struct LoadingProgress {
    cores: Vec<CoreProgress>,
    remaining_cores: AtomicUsize,
    /// An import of another server's data is pending or in progress.
    is_importing: AtomicBool,
    /// The import reads files that were found at the start. It is not a full sync.
    is_importing_files: AtomicBool,
    import: CoreProgress,
    /// When loading started, in Unix milliseconds.
    started_unix_ms: AtomicU64,
    duration_ms: AtomicU64,
    keys: AtomicU64,
    /// The commands of an AOF were replayed. `keys` does not count the keys that they create.
    has_replayed: AtomicBool,
}

#[derive(Debug, Default)]
struct CoreProgress {
    done: AtomicU64,
    total: AtomicU64,
    is_finished: AtomicBool,
    /// Empty for a core that finishes without a recovery. Each core reads only this, because cores
    /// that decide on different input would truncate acknowledged writes.
    transactions: OnceLock<FoundTransactions>,
}

/// The cross-shard transactions that a core has found at the end of its pool. After a crash the
/// cores compare them, to decide which ones are complete.
#[derive(Clone, Debug, Default)]
pub(crate) struct FoundTransactions {
    /// According to the pool, the transactions of lower epochs (rounds in which all shards sync)
    /// are stable (durable on all shards).
    pub stable_epoch: u64,
    /// The log records that mark the steps of the other transactions.
    pub marks: Vec<TransactionMark>,
}

/// Whether recovery applies a transaction, given the marks of each shard.
pub(crate) fn is_applied(
    id: TransactionId,
    stable_epoch: u64,
    marks: &[Vec<TransactionMark>],
) -> bool {
    let verdicts = shard::persistence::recovery::decide_transactions(stable_epoch, marks);
    marks.iter().zip(verdicts).any(|(marks, verdict)| {
        (0..verdict.truncate_before_mark.unwrap_or(marks.len()))
            .any(|at| marks[at].id == id && !verdict.discarded_marks.contains(&at))
    })
}

impl LoadingProgress {
    /// Starts loading. `loads` has one entry per core, which is true if that core has a pool to
    /// load.
    #[must_use]
    pub fn begin(loads: &[bool], started_unix_ms: u64) -> Self {
        let remaining_cores = loads.iter().filter(|loads| **loads).count();
        let part = |loads: &bool| CoreProgress {
            is_finished: AtomicBool::new(!loads),
            transactions: if *loads {
                OnceLock::new()
            } else {
                FoundTransactions::default().into()
            },
            ..CoreProgress::default()
        };
        let cores = loads.iter().map(part).collect();
        let started_unix_ms = AtomicU64::new(started_unix_ms);
        Self {
            cores,
            remaining_cores: AtomicUsize::new(remaining_cores),
            started_unix_ms,
            ..Self::default()
        }
    }

    /// Starts importing `bytes` of another server's data, now or once the pools are loaded.
    pub(crate) fn begin_import(&self, bytes: u64, unix_ms: u64) {
        self.import.done.store(0, Ordering::Relaxed);
        self.import.total.store(bytes, Ordering::Relaxed);
        self.started_unix_ms.store(unix_ms, Ordering::Relaxed);
        self.is_importing.store(true, Ordering::Release);
    }

    /// Likewise, for the files found at the start.
    pub(crate) fn begin_file_import(&self, bytes: u64, unix_ms: u64) {
        self.is_importing_files.store(true, Ordering::Release);
        self.begin_import(bytes, unix_ms);
    }

    /// Whether the import of those files is pending or in progress.
    pub(crate) fn is_importing_files(&self) -> bool {
        self.is_importing_files.load(Ordering::Acquire)
    }

    /// Sets the number of imported bytes.
    pub(crate) fn set_imported_bytes(&self, bytes: u64) {
        self.import.done.store(bytes, Ordering::Relaxed);
    }

    /// Adds to the number of imported bytes.
    pub(crate) fn add_imported_bytes(&self, bytes: u64) {
        self.import.done.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Finishes the import, which loaded this many keys.
    pub(crate) fn end_import(&self, keys: u64, unix_ms: u64) {
        self.duration_ms.store(unix_ms.saturating_sub(self.started_unix_ms()), Ordering::Relaxed);
        self.keys.store(keys, Ordering::Relaxed);
        self.import.done.store(0, Ordering::Relaxed);
        self.import.total.store(0, Ordering::Relaxed);
        self.is_importing_files.store(false, Ordering::Release);
        self.is_importing.store(false, Ordering::Release);
    }

    /// Whether all cores have loaded their pools.
    #[must_use]
    pub fn are_pools_loaded(&self) -> bool {
        self.remaining_cores.load(Ordering::Acquire) == 0
    }

    /// Whether the node is still loading.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        !self.are_pools_loaded() || self.is_importing.load(Ordering::Acquire)
    }

    /// When loading started, in Unix milliseconds; 0 if there was nothing to load.
    #[must_use]
    pub fn started_unix_ms(&self) -> u64 {
        self.started_unix_ms.load(Ordering::Relaxed)
    }

    /// How long loading took on the cores that have finished, in milliseconds.
    #[must_use]
    pub fn duration_ms(&self) -> u64 {
        self.duration_ms.load(Ordering::Relaxed)
    }

    /// How many keys the cores that have finished have loaded.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }

    /// Records that an AOF has commands after its snapshot.
    pub(crate) fn mark_replayed(&self) {
        self.has_replayed.store(true, Ordering::Relaxed);
    }

    /// Whether any keys may have been loaded.
    pub(crate) fn may_have_keys(&self) -> bool {
        self.keys() > 0 || self.has_replayed.load(Ordering::Relaxed)
    }

    /// The processed and total bytes of all cores.
    #[must_use]
    pub fn bytes(&self) -> shard::LoadProgress {
        let parts = || self.cores.iter().chain([&self.import]);
        let sum = |counter: fn(&CoreProgress) -> &AtomicU64| {
            parts().map(|part| counter(part).load(Ordering::Relaxed)).sum()
        };
        shard::LoadProgress {
            bytes_done: sum(|core| &core.done),
            bytes_total: sum(|core| &core.total),
        }
    }

    /// Records a core's progress.
    pub(crate) fn record_progress(&self, core: CoreId, progress: shard::LoadProgress) {
        if let Some(core) = self.cores.get(core.index()) {
            core.done.store(progress.bytes_done, Ordering::Relaxed);
            core.total.store(progress.bytes_total, Ordering::Relaxed);
        }
    }

    /// Whether it is known which cores are loading.
    pub(crate) fn has_core_list(&self) -> bool {
        !self.cores.is_empty()
    }

    /// Submits the transactions that a core has found. Returns those of all cores, in core order,
    /// once all have submitted.
    pub(crate) fn submit_transactions(
        &self,
        core: CoreId,
        found: impl FnOnce() -> FoundTransactions,
    ) -> Option<Vec<FoundTransactions>> {
        self.cores.get(core.index())?.transactions.get_or_init(found);
        self.cores.iter().map(|part| part.transactions.get().cloned()).collect()
    }

    /// Whether the loaded pools have ended with this transaction, and recovery has applied it.
    pub(crate) fn has_applied(&self, id: TransactionId) -> bool {
        let found = self.cores.iter().filter_map(|core| core.transactions.get());
        let stable_epoch = found.clone().map(|it| it.stable_epoch).max().unwrap_or_default();
        let marks: Vec<_> = found.map(|it| it.marks.clone()).collect();
        is_applied(id, stable_epoch, &marks)
    }

    /// Records that a core has finished loading, with this many keys.
    pub(crate) fn finish_core(&self, core: CoreId, keys: u64, unix_ms: u64) {
        if let Some(core) = self.cores.get(core.index())
            && !core.is_finished.swap(true, Ordering::Relaxed)
        {
            core.transactions.get_or_init(FoundTransactions::default);
            core.done.store(core.total.load(Ordering::Relaxed), Ordering::Relaxed);
            self.duration_ms
                .fetch_max(unix_ms.saturating_sub(self.started_unix_ms()), Ordering::Relaxed);
            self.keys.fetch_add(keys, Ordering::Relaxed);
            self.remaining_cores.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_cores_decide_on_the_same_transactions() {
        // Core 2 has no pool, and core 3 finishes without a recovery.
        let loading = LoadingProgress::begin(&[true, true, false, true], 0);
        let submit = |core, stable_epoch| {
            let found = || FoundTransactions { stable_epoch, marks: Vec::new() };
            let all = loading.submit_transactions(CoreId(core), found)?;
            Some(all.iter().map(|found| found.stable_epoch).collect::<Vec<_>>())
        };
        assert_eq!((submit(0, 7), submit(1, 8)), (None, None));
        loading.finish_core(CoreId(3), 0, 0);
        assert_eq!(submit(1, 8), Some(vec![7, 8, 0, 0]));
        loading.finish_core(CoreId(1), 0, 0);
        assert_eq!(submit(0, 7), Some(vec![7, 8, 0, 0]));
    }
}
