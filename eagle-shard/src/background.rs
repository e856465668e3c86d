//! Background work of a shard, done in short time slices when the core has time.
//!
//! In this order, until the budget is spent: count flushed records as dead; remove expired keys;
//! continue a checkpoint; near the memory limit, free space ahead of writers; compact dead space
//! down to its bound (and, beyond the budget, in step with appends); save and build search
//! indexes, link vectors and free dropped indexes; age the keys' LRU/LFU access stamps; return the
//! memory of free extents to the OS (all of it when the shard is idle). A slice of 100 records
//! takes about 10 to 50 us. Nothing here waits for a record that is only on disk
//! ([`crate::tiering::walker`]).
//!
//! A shard's data are *records* in an append-only log, which is allocated in fixed-size *extents*.
//! A record is *dead* once it is replaced or deleted, and compaction reclaims its space. A
//! *checkpoint* saves the hash index, so that a restart need not read the whole log.

use crate::{
    call::{DbId, UnixMs},
    dash::{IndexEntry, SegmentId},
    keyspace::offset_of,
    memory::access_time::AGING_PERIOD_SECONDS,
    shard::Shard,
    value::EXPIRING_HASH,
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

/// Progress of the pass that ages access stamps.
#[derive(Default)]
pub(crate) struct AgingPass {
    db: u16,
    segment: SegmentId,
    /// When the next pass begins.
    next_pass: UnixMs,
    /// Whether this pass resets all stamps, because their meaning has changed.
    reset: bool,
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
        let mut left = budget.records;
        if !self.lazy_free.is_empty() {
            left = left.saturating_sub(self.sweep_lazy_free(left));
        }
        left -= self.field_expiries.free_flushed(left);
        // Work that may wait for the disk for minutes takes at most half of what is left.
        let cold_work = self.run_cold_work(now, left.div_ceil(2));
        left = left.saturating_sub(cold_work);
        if self.active_expire {
            left = left.saturating_sub(self.sweep_expired(now, left));
            left = left.saturating_sub(self.expire_fields(now, left));
        }
        left = left.saturating_sub(self.continue_checkpoint(left));
        left = left.saturating_sub(self.free_memory_ahead(left));
        left = left.saturating_sub(self.reduce_surplus(left));
        left = left.saturating_sub(self.compact(left, budget.is_idle));
        if budget.is_idle && self.is_quiet() && left > 0 {
            // Gives up the space that was kept for the next large string.
            self.drop_spare_chunks();
            self.shrink_empty_shard();
            left -= self.compact_idle_log(left);
            if self.is_purge_due() {
                self.log.start_memory_purge();
            }
        }
        left = left.saturating_sub(self.continue_index_save(left));
        left = left.saturating_sub(self.build_indexes(left));
        left = left.saturating_sub(self.build_relation_index(left));
        left = left.saturating_sub(self.insert_pending_vectors(left));
        left = left.saturating_sub(self.free_dropped_indexes(left));
        left = left.saturating_sub(self.age_access_stamps(left));
        left = left.saturating_sub(self.search_orphans(left));
        // Verifies some checksums. True if the scrub's next step is already due.
        let is_behind = self.scrub_slice(now);
        let has_more = self.release_free_memory(left);
        self.update_flush_state();
        self.update_free_space();
        let has_more_work = left == 0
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
        WorkProgress { records: budget.records - left, has_more_work }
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
    /// finds hashes with expiring fields.
    pub(crate) fn age_access_stamps(&mut self, records: usize) -> usize {
        let clock = self.idle_clock;
        if clock < self.access_aging.next_pass {
            return 0;
        }
        let (mut done, mut expiring_hashes) = (0, Vec::new());
        while done < records {
            let aging = &mut self.access_aging;
            let Some(database) = self.databases.get_mut(usize::from(aging.db)) else {
                let next_pass = UnixMs(clock.0 + AGING_PERIOD_SECONDS * 1000 / 2);
                *aging = AgingPass { next_pass, ..AgingPass::default() };
                break;
            };
            let metric = self.evictor.metric();
            let reset_stamp = aging.reset.then(|| metric.initial_stamp(clock));
            let aged_stamp = |aged_stamp: u16| {
                reset_stamp.unwrap_or_else(|| metric.age_stamp(aged_stamp, clock))
            };
            let db = DbId(aging.db);
            let change = |entry: IndexEntry| {
                if entry.tag() == EXPIRING_HASH.value_type.tag() {
                    expiring_hashes.push(offset_of(entry));
                }
                entry.with_access_stamp(aged_stamp(entry.access_stamp()))
            };
            match database.key_index.update_entries(aging.segment, change) {
                Some(entries) => {
                    aging.segment = aging.segment.next();
                    done += 1 + entries / ENTRIES_PER_RECORD + expiring_hashes.len();
                    self.schedule_expiring_hashes(db, expiring_hashes.drain(..), self.now);
                }
                None => {
                    *aging = AgingPass { db: aging.db + 1, segment: SegmentId::FIRST, ..*aging }
                }
            }
        }
        done
    }
}
