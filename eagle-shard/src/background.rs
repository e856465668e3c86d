//! Background work of a shard, done in short time slices when the core has time.
//!
//! The tasks share the budget of a slice round-robin: if one uses it up, the next slice begins with
//! the task after it. A slice of 100 records takes about 10 to 50 us. Nothing here waits for a
//! record that is only on disk ([`crate::tiering::walker`]).
//!
//! Each task costs in proportion to what has changed, or has a fixed rate. When it falls behind,
//! the commands that cause it pay: with a [`debt`], which slices pay beyond their budget, or, where
//! memory must be free before a write, in the write itself.
//!
//! | task | trigger | bound | who pays |
//! | --- | --- | --- | --- |
//! | expiry of keys | an expiry bound in the index has passed | reads only the buckets that are due | debt per expiry set |
//! | expiry of fields | a hash's first field is due; a flush | visits only those hashes | debt per expiry set |
//! | expiry of idempotent IDs | a stream's duration has passed since it got one, or since aging found it | visits only those streams | nobody: `XADD` prunes too |
//! | expiry of cold keys | a remembered key, or at least a quarter of an extent, has expired | one read of a remembered key; a few of an extent, within `tiering-mb-per-second` | debt per expiry set |
//! | freeing of cold records, postponed splits | a removal or a split needs cold records | reads only those, or their extent | debt per record |
//! | lazy free | a flush; a large value is removed | visits each record once | debt per record |
//! | checkpoint | `checkpoint-bytes` and the index's size were appended | writes less than the log | debt per byte |
//! | compaction | dead space or tombstones exceed their bounds | [`crate::persistence::compact`] | debt per byte |
//! | build of search and relation indexes | a new index; a start | one scan of the keys | debt per record |
//! | freeing of search indexes | an index is dropped; a flush | visits each document once | debt per record |
//! | save of search indexes | a quarter has changed, or 1 % and their size was appended | writes four times the change, or less than the log | debt per indexed key |
//! | linking of vectors | a vector is added; a tenth are deleted | one insertion per vector | debt per search, and per vector beyond a backlog; `VADD` and `VSIM` link at once |
//! | eviction, moving data to the disk | the headroom of `maxmemory` or of the pool is in use | restores the headroom | the write frees memory, or waits |
//! | release of memory | free or dead space exceeds its target | restores the target | debt per byte; writes wait at the physical budget |
//! | filter of dead keys | tombstones exceed a share of the log | one pass per share of the log that dies | nobody: it only saves copies |
//! | aging of access stamps | twice per [`AGING_PERIOD_SECONDS`] | one pass over the index | nobody: time causes it |
//! | scrub | its period has passed | its configured rate | nobody: time causes it |
//! | loading, verification, copying of mapped tables, search for orphans | a start; damage | one pass | nobody: it runs once |
//!
//! A shard's data are *records* in an append-only log, which is allocated in fixed-size *extents*.
//! A record is *dead* once it is replaced or deleted, and compaction reclaims its space. A
//! *checkpoint* saves the hash index, so that a restart need not read the whole log.

pub(crate) mod debt;

use self::debt::DebtLedger;
use crate::{
    call::{DbId, UnixMs},
    dash::{IndexEntry, SegmentId},
    keyspace::offset_of,
    memory::access_time::AGING_PERIOD_SECONDS,
    shard::Shard,
    value::{EXPIRING_HASH, STREAM},
};

/// How much work a slice may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkBudget {
    /// Approximate number of records (or dozens of index entries) to examine.
    pub records: usize,
    /// Whether the core is idle, in which case the bound on dead space is lower.
    pub is_idle: bool,
}

/// The result of a slice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WorkProgress {
    /// Records examined.
    pub records: usize,
    /// Whether more work is ready. If not, the next slice can wait for
    /// [`EXPIRY_ROUND_MS`](crate::EXPIRY_ROUND_MS).
    pub has_more_work: bool,
}

/// Index entries that cost as much of the budget as one record.
pub(crate) const ENTRIES_PER_RECORD: usize = 32;

/// Budget cost, in records, of releasing one slice of memory.
const RECORDS_PER_MEMORY_RELEASE: usize = 64;

/// Each task returns the budget used. It is also called with none, to update its state. A new
/// task needs a row in the table above.
const TASKS: [fn(&mut Shard, WorkBudget) -> usize; 19] = [
    |shard, budget| shard.sweep_lazy_free(budget.records),
    |shard, budget| shard.field_expiries.free_flushed(budget.records),
    |shard, budget| shard.expire_keys_if_active(budget.records),
    |shard, budget| shard.expire_fields_if_active(budget.records),
    |shard, budget| shard.producer_expiries.free_flushed(budget.records),
    |shard, budget| shard.expire_producers(budget.records),
    |shard, budget| shard.continue_checkpoint(budget.records),
    |shard, budget| shard.free_memory_ahead(budget.records),
    |shard, budget| shard.reduce_surplus(budget.records),
    |shard, budget| if budget.records > 0 { shard.update_dead_key_filter() } else { 0 },
    Shard::compact_and_shrink,
    |shard, budget| shard.continue_index_save(budget.records),
    |shard, budget| shard.build_indexes(budget.records),
    |shard, budget| shard.build_relation_index(budget.records),
    |shard, budget| shard.insert_pending_vectors(budget.records),
    |shard, budget| shard.free_dropped_indexes(budget.records),
    |shard, budget| shard.age_access_stamps(budget.records),
    |shard, budget| shard.copy_mapped_tables(budget.records),
    |shard, budget| shard.search_orphans(budget.records),
];

/// What one slice leaves for the next.
#[derive(Default)]
pub(crate) struct TaskScheduler {
    /// The task that begins.
    first_task: usize,
    /// Whether work was left over. Otherwise the commands until the next slice are not charged.
    pub(crate) is_behind: bool,
    pub(crate) debts: DebtLedger,
    /// The number of expiries that were ever set.
    pub(crate) key_expiries: u64,
    pub(crate) field_expiries: u64,
}

/// Progress of the pass that ages access stamps.
#[derive(Default)]
pub(crate) struct AgingPass {
    db: u16,
    segment: SegmentId,
    /// When the next pass begins.
    next_pass: UnixMs,
    /// Whether this pass resets all stamps, because their meaning has changed.
    pub(crate) reset: bool,
}

impl AgingPass {
    /// A pass that starts immediately and resets all stamps.
    pub(crate) fn reset() -> Self {
        Self { reset: true, ..Self::default() }
    }
}

impl Shard {
    /// Does a slice of background work.
    pub fn run_background(&mut self, now: UnixMs, budget: WorkBudget) -> WorkProgress {
        self.set_time(now);
        // The last command may have come from the primary, and those do not expire keys.
        self.exec_options.is_replicated = false;
        // Frees the extents that were kept only for a reader on another thread.
        self.log.update_pins();
        self.begin_cold_slice();
        self.move_data_to_disk();
        self.log.load_cold_extents();
        self.log.poll_deferred_growth();
        let is_verifying = self.verify_and_repair(budget.records);
        self.pay_debts();
        // Work that may wait for the disk for minutes takes at most half of the budget.
        let cold_work = self.run_cold_work(now, budget.records.div_ceil(2));
        let records = budget.records - cold_work.min(budget.records / 2);
        // A task may wait for an earlier one, so only a slice in order shows that all are done.
        let is_rotated = self.scheduler.first_task > 0;
        let left = self.run_tasks(WorkBudget { records, ..budget });
        // Verifies some checksums. True if the scrub's next step is already due.
        let is_behind = self.scrub_slice(now);
        let has_more = self.release_free_memory(left);
        self.update_flush_state();
        self.update_free_space();
        let has_more_work = left == 0
            || is_rotated
            || cold_work > 0
            || has_more
            || is_behind
            || is_verifying
            || self.checkpoint_has_more()
            || self.index_save_has_more()
            || self.has_build_work() && self.replay.is_none()
            || self.has_graph_work()
            || !self.relations.is_complete() && self.replay.is_none()
            || self.has_dropped_indexes();
        self.scheduler.is_behind = has_more_work;
        WorkProgress { records: budget.records - left, has_more_work }
    }

    /// Copies the tables that are mapped from a checkpoint, whose pages the kernel may drop. Aging
    /// does that for those of the databases.
    fn copy_mapped_tables(&mut self, records: usize) -> usize {
        let mut done = 0;
        while done < records
            && let Some(entries) = self
                .patches
                .copy_mapped_segment()
                .or_else(|| self.collections.copy_mapped_segment())
        {
            done += 1 + entries / ENTRIES_PER_RECORD;
        }
        done.min(records)
    }

    /// Runs each task once. Returns the budget that is left.
    fn run_tasks(&mut self, mut budget: WorkBudget) -> usize {
        let first = std::mem::take(&mut self.scheduler.first_task);
        for nth in (first..TASKS.len()).chain(0..first) {
            let used = TASKS[nth](self, budget);
            if (1..=used).contains(&budget.records) {
                self.scheduler.first_task = (nth + 1) % TASKS.len();
            }
            budget.records = budget.records.saturating_sub(used);
        }
        budget.records
    }

    fn expire_keys_if_active(&mut self, records: usize) -> usize {
        if self.active_expire { self.sweep_expired(self.now, records) } else { 0 }
    }

    fn expire_fields_if_active(&mut self, records: usize) -> usize {
        if self.active_expire { self.expire_fields(self.now, records) } else { 0 }
    }

    /// Compacts. In a pause of the writes, also frees the space that was kept for the next ones.
    fn compact_and_shrink(&mut self, budget: WorkBudget) -> usize {
        let mut used = self.compact(budget.records, budget.is_idle);
        if budget.is_idle && self.is_quiet() && used < budget.records {
            self.drop_spare_chunks();
            self.shrink_empty_shard();
            used += self.compact_idle_log(budget.records - used);
            if self.is_purge_due() {
                self.log.start_memory_purge();
            }
        }
        used
    }

    /// Whether a key or a hash field in memory may expire by this time.
    #[must_use]
    pub fn has_expiry_by(&self, time: UnixMs) -> bool {
        let mut expiring = self.databases.iter().filter(|database| database.expiring_keys > 0);
        self.field_expiries.has_due(time)
            || expiring.any(|db| db.key_index.next_due_segment(SegmentId::FIRST, time.0).is_some())
    }

    /// Returns memory of free extents to the OS: one slice, or more if the budget allows. Returns
    /// whether any is left.
    fn release_free_memory(&mut self, records: usize) -> bool {
        let slices = 1 + records / RECORDS_PER_MEMORY_RELEASE;
        (0..slices).all(|_| self.log.release_memory())
    }

    /// Ages access stamps, one index segment at a time, until the pass ends or the budget is spent.
    /// Returns the budget used. A *segment* is a group of buckets of the hash index. The same pass
    /// finds hashes with expiring fields, and streams.
    pub(crate) fn age_access_stamps(&mut self, records: usize) -> usize {
        let (clock, stamp_time) = (self.idle_clock, self.access_clock());
        if clock < self.access_aging.next_pass {
            return 0;
        }
        let (mut done, mut expiring_hashes, mut streams) = (0, Vec::new(), Vec::new());
        while done < records {
            let aging = &mut self.access_aging;
            let Some(database) = self.databases.get_mut(usize::from(aging.db)) else {
                let next_pass = UnixMs(clock.0 + AGING_PERIOD_SECONDS * 1000 / 2);
                *aging = AgingPass { next_pass, ..AgingPass::default() };
                break;
            };
            let metric = self.evictor.metric();
            let reset_stamp = aging.reset.then(|| metric.initial_stamp(stamp_time));
            let aged_stamp = |aged_stamp: u16| {
                reset_stamp.unwrap_or_else(|| metric.age_stamp(aged_stamp, stamp_time))
            };
            let db = DbId(aging.db);
            let change = |entry: IndexEntry| {
                if entry.tag() == EXPIRING_HASH.value_type.tag() {
                    expiring_hashes.push(offset_of(entry));
                } else if entry.tag() == STREAM.value_type.tag() {
                    streams.push(offset_of(entry));
                }
                entry.with_access_stamp(aged_stamp(entry.access_stamp()))
            };
            match database.key_index.update_entries(aging.segment, change) {
                Some(entries) => {
                    aging.segment = aging.segment.next();
                    done +=
                        1 + entries / ENTRIES_PER_RECORD + expiring_hashes.len() + streams.len();
                    self.schedule_expiring_hashes(db, expiring_hashes.drain(..), self.now);
                    streams.drain(..).for_each(|offset| self.note_stream(db, offset));
                }
                None => {
                    *aging = AgingPass { db: aging.db + 1, segment: SegmentId::FIRST, ..*aging }
                }
            }
        }
        done
    }
}
