//! The progress of loading a node's data from its pools (the shards' log files). Each core writes
//! its own part, and clients, the log and the main thread read it. Another server's snapshot is
//! imported after the pools, or while the node runs.

use std::sync::{
    Mutex, MutexGuard, OnceLock,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

use eagle_pmem::{RecoveryVerdict, TransactionId, TransactionMark, TransactionStep};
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
    /// The cores that are still loading, and one more until the run is recorded.
    remaining_steps: AtomicUsize,
    awaits_record: AtomicBool,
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
    /// It is made once, because cores that decide on different input would truncate acknowledged
    /// writes.
    decision: OnceLock<RecoveryDecision>,
    /// The [`eagle_pmem::Superblock::set_version`] that the syncs of the recovery store.
    pub(crate) first_set_version: u64,
}

#[derive(Debug, Default)]
struct CoreProgress {
    done: AtomicU64,
    total: AtomicU64,
    is_finished: AtomicBool,
    /// Empty for a core that finishes without a recovery, and after the decision.
    transactions: Mutex<Option<FoundTransactions>>,
}

impl CoreProgress {
    fn transactions(&self) -> MutexGuard<'_, Option<FoundTransactions>> {
        self.transactions.lock().expect("a panic aborts")
    }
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

/// What recovery makes of the marks of all shards.
#[derive(Debug)]
pub(crate) struct RecoveryDecision {
    /// The highest epoch that any pool names.
    pub epoch_max: u64,
    /// The outcome for each shard.
    pub verdicts: Vec<RecoveryVerdict>,
    /// The transactions among the marks that are applied, some of them several times.
    applied: Vec<TransactionId>,
}

impl RecoveryDecision {
    pub(crate) fn new(stable_epoch: u64, marks: &[Vec<TransactionMark>]) -> Self {
        let verdicts = shard::persistence::recovery::decide_transactions(stable_epoch, marks);
        let applied = marks.iter().zip(&verdicts).flat_map(|(marks, verdict)| {
            (0..verdict.truncate_before_mark.unwrap_or(marks.len()))
                .filter(|at| verdict.discarded_marks.binary_search(at).is_err())
                .map(|at| &marks[at])
                .filter(|mark| mark.step.ends_piece() || mark.step == TransactionStep::Commit)
        });
        let epoch_of = |mark: &TransactionMark| match &mark.step {
            // Damage may have taken all batches of the newest epoch.
            TransactionStep::BatchStart(dependencies) => {
                dependencies.iter().map(|batch| batch.epoch).fold(mark.id.epoch, u64::max)
            }
            _ => mark.id.epoch,
        };
        let epoch_max = marks.iter().flatten().map(epoch_of).fold(stable_epoch, u64::max);
        Self { epoch_max, applied: applied.map(|mark| mark.id).collect(), verdicts }
    }

    /// Whether this transaction is among the marks, and is applied.
    pub(crate) fn has_applied(&self, id: TransactionId) -> bool {
        self.applied.contains(&id)
    }
}

impl LoadingProgress {
    /// Starts loading. `loads` has one entry per core, which is true if that core has a pool to
    /// load.
    #[must_use]
    pub fn begin(loads: &[bool], started_unix_ms: u64) -> Self {
        let remaining_cores = loads.iter().filter(|loads| **loads).count();
        let part = |loads: &bool| CoreProgress {
            is_finished: AtomicBool::new(!loads),
            transactions: Mutex::new((!loads).then(FoundTransactions::default)),
            ..CoreProgress::default()
        };
        let cores = loads.iter().map(part).collect();
        let started_unix_ms = AtomicU64::new(started_unix_ms);
        Self {
            cores,
            remaining_steps: AtomicUsize::new(remaining_cores),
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

    /// Adds a last step to the loading of the pools: [`Self::finish_record`].
    pub(crate) fn await_record(&mut self) {
        *self.awaits_record.get_mut() = true;
        *self.remaining_steps.get_mut() += 1;
    }

    /// Calls `record` once, when all cores have finished. Writes are only accepted after that, so
    /// the next start can recognize pools that lack them. Returns whether it was called.
    pub(crate) fn finish_record(&self, record: impl FnOnce()) -> bool {
        let is_due = self.remaining_steps.load(Ordering::Acquire) == 1
            && self.awaits_record.swap(false, Ordering::Relaxed);
        if is_due {
            record();
            self.remaining_steps.fetch_sub(1, Ordering::AcqRel);
        }
        is_due
    }

    /// Whether all cores have loaded their pools.
    #[must_use]
    pub fn are_pools_loaded(&self) -> bool {
        self.remaining_steps.load(Ordering::Acquire) == 0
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

    /// Submits the transactions that a core has found. Returns the decision once all have
    /// submitted.
    pub(crate) fn submit_transactions(
        &self,
        core: CoreId,
        found: impl FnOnce() -> FoundTransactions,
    ) -> Option<&RecoveryDecision> {
        self.cores.get(core.index())?.transactions().get_or_insert_with(found);
        let decide = || {
            let take = |core: &CoreProgress| core.transactions().replace(Default::default());
            let found: Vec<_> = self.cores.iter().filter_map(take).collect();
            let stable_epoch = found.iter().map(|it| it.stable_epoch).max().unwrap_or_default();
            RecoveryDecision::new(
                stable_epoch,
                &Vec::from_iter(found.into_iter().map(|it| it.marks)),
            )
        };
        let has_all = self.cores.iter().all(|core| core.transactions().is_some());
        has_all.then(|| self.decision.get_or_init(decide))
    }

    /// Records that a core has finished loading, with this many keys.
    pub(crate) fn finish_core(&self, core: CoreId, keys: u64, unix_ms: u64) {
        if let Some(core) = self.cores.get(core.index())
            && !core.is_finished.swap(true, Ordering::Relaxed)
        {
            core.transactions().get_or_insert_default();
            core.done.store(core.total.load(Ordering::Relaxed), Ordering::Relaxed);
            self.duration_ms
                .fetch_max(unix_ms.saturating_sub(self.started_unix_ms()), Ordering::Relaxed);
            self.keys.fetch_add(keys, Ordering::Relaxed);
            self.remaining_steps.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loading_ends_with_the_record_of_the_run() {
        // It is written once, after the last core has finished.
        let mut loading = LoadingProgress::begin(&[true, true], 0);
        loading.await_record();
        for core in [0, 1] {
            assert!(!loading.finish_record(|| unreachable!()));
            loading.finish_core(CoreId(core), 0, 0);
        }
        assert!(loading.finish_record(|| assert!(loading.is_loading())));
        assert!(!loading.is_loading() && !loading.finish_record(|| unreachable!()));
    }

    #[test]
    fn all_cores_decide_on_the_same_transactions() {
        // Core 2 has no pool, and core 3 finishes without a recovery.
        let loading = LoadingProgress::begin(&[true, true, false, true], 0);
        let submit = |core, stable_epoch| {
            let found = || FoundTransactions { stable_epoch, marks: Vec::new() };
            let decision = loading.submit_transactions(CoreId(core), found)?;
            Some((decision.epoch_max, decision.verdicts.len()))
        };
        assert_eq!((submit(0, 7), submit(1, 8)), (None, None));
        loading.finish_core(CoreId(3), 0, 0);
        assert_eq!(submit(1, 8), Some((8, 4)));
        loading.finish_core(CoreId(1), 0, 0);
        assert_eq!(submit(0, 7), Some((8, 4)));
    }
}
