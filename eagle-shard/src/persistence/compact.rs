//! Log compaction: moves the live records out of an *extent* (the log's unit of allocation) that is
//! mostly dead, so that it can be freed.
//!
//! A *walk* scans the records of one extent in batches. Their keys are hashed and their index
//! entries prefetched. A record that is still referenced (by an index entry, a collection, a large
//! string or the table of *patches*, which hold recent changes to small collections, or as the last
//! flush or swap) is relocated by the log, and the reference is updated. A walk can stop anywhere
//! and resume after any other work. The log frees the extent when its last record has moved or
//! died.
//!
//! While dead space is above its bound, compaction keeps pace with writers regardless of the budget
//! of the *slice*, one step of background work: for each byte appended since the last slice it
//! skips [`PACE_PERCENT`] of a dead byte, for up to [`Debt::payment_max`]. Turns that keep
//! appending more than that, as scripts can, pay for all of it. At the physical budget, writers
//! wait for compaction ([`crate::memory::footprint`]).
//!
//! Usually each extent is judged by its [`price`]. In these cases, the whole log also has a bound:
//!
//! ```text
//!  when                            dead space allowed           victim extent
//!  a quarter of the pool is free,  DEAD_PERCENT_MAX_EAGER       cost-benefit
//!    or idle without a pool
//!  nothing was appended lately     quiet_dead_percent_max       cost-benefit
//!  nor for seconds (`idle`)        the first, with open extents greedy
//!  near the physical budget        what is left of it           greedy (`memory::footprint`)
//!  a few extents are free          DEAD_PERCENT_MIN             greedy
//! ```
//!
//! Extents that are only on disk have other thresholds ([`crate::tiering::walker`]).

mod idle;
mod price;
mod relocate;
mod write_load;

use std::ops::ControlFlow;

use eagle_pmem::{
    CollectionId, CompactionPolicy, ExtentId, ExtentWalk, Log, PoolOffset, Record, RecordKind,
    TombstoneBounds, WalkedRecord as Scanned,
};

use self::{relocate::MoveBlocked, write_load::WriteLoad};
use crate::{
    background::debt::Debt,
    call::UnixMs,
    dash::{HashedKey, LookupHint},
    memory::evict::EvictThreshold,
    shard::Shard,
};
use smallvec::SmallVec;

/// Percentage of dead bytes in the used bytes above which compaction runs when the pool is low on
/// space, or the core is idle and nothing is written to disk.
pub(crate) const DEAD_PERCENT_MAX_EAGER: u64 = 18;
/// The same on an idle core without recent appends. Copying then delays no client and causes no
/// wear in memory. The last bytes reclaimed cost about fifty copied bytes each, once.
const DEAD_PERCENT_MAX_QUIET: u64 = 2;
/// The same when copies are written to disk.
const DEAD_PERCENT_MAX_QUIET_ON_DISK: u64 = 8;
/// Percentage of an extent that must be dead for such a bound to compact it during a snapshot.
const SNAPSHOT_DEAD_PERCENT: u8 = 50;
/// Time without appends after which the shard counts as quiet, in milliseconds.
const QUIET_MS: u64 = 200;
/// The same before the memory of free extents is released. The next burst would fault it in again.
const PURGE_AFTER_MS: u64 = 1000;
/// In a shorter pause, compaction writes no more to disk than clients did. At the quiet bound, a
/// load that comes in bursts would be copied six times.
const LONG_PAUSE_MS: u64 = 60_000;
/// The log is low on space when less than this percentage of its capacity is free.
const LOW_SPACE_PERCENT: u64 = 25;
/// Percentage of tombstones in all record bytes above which the extents with the oldest dead
/// records are compacted.
const TOMBSTONE_PERCENT: u64 = 5;
/// Extents in use below which dead space does not matter: one open, one being emptied, one to move
/// to.
const EXTENTS_MIN: u64 = 4;
/// An extent is only compacted when at least this percentage of it is dead. Below that, writes are
/// rejected rather than copying fifty bytes for each byte reclaimed.
pub(crate) const DEAD_PERCENT_MIN: u8 = 2;

/// Bytes that the log of an empty shard may keep.
const EMPTY_SHARD_BYTES: u64 = 4 << 10;
/// Percentage of an extent that must be dead for an empty shard to compact it.
const EMPTY_SHARD_DEAD_PERCENT: u8 = 50;

/// Dead bytes to skip per byte appended, in percent. Above 100, so that dead space shrinks.
const PACE_PERCENT: u64 = 125;

/// Records examined between two checks of whether to stop.
const RECORDS_PER_RECLAIM_CALL: usize = 64;
/// Moved bytes that count as one record, so that a slice over long records takes no longer than one
/// over short records.
const BYTES_PER_RECORD: usize = 1 << 10;

/// Records whose index entries are prefetched together.
const RECORDS_PER_PREFETCH_BATCH: usize = 16;

/// How urgently free space is needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReclaimUrgency {
    /// A delete is waiting: reclaim at any cost.
    ForDelete,
    /// A writer is waiting.
    ForWrite,
    /// Keys would be evicted for disk space: open extents may be *sealed* (closed for appends) and
    /// compacted.
    BeforeEviction,
    /// To keep dead space within its bound.
    Background,
    /// Keys may be evicted.
    Evicting,
}

/// The compactor's state.
#[derive(Default)]
pub(crate) struct LogCompactor {
    walk: Option<ExtentWalk>,
    /// The last record that the walk has processed.
    last_processed: Option<PoolOffset>,
    /// Which tombstones the walk may drop.
    tombstone_bounds: TombstoneBounds,
    /// The walk goes on although the log is within its bounds, because an extent is overdue.
    is_overdue: bool,
    /// [`Log::victim_stamp`] when no extent was overdue, on a busy and on an idle core.
    failed_searches: [Option<u64>; 2],
    /// Selects the keys to evict while the walk frees space.
    evict_threshold: Option<EvictThreshold>,
    /// [`Debt::Compaction`] at the start of the last write command.
    pub(crate) debt_before: u64,
    /// When a slice last saw an append.
    appended_at: UnixMs,
    /// How long ago that was at the last slice.
    pause_ms: u64,
    write_load: WriteLoad,
    /// The compaction of an idle log waits for a sync.
    pub(crate) awaits_idle_sync: bool,
    /// The number of write commands, and the size of the tombstones, at the last slice.
    last_writes: u64,
    last_tombstone_bytes: u64,
    /// Dead space, in extents, when the search for a victim last failed during a snapshot.
    dead_extents_at_last_search: Option<u64>,
}

/// A record found by a walk, with its prefetch state.
#[derive(Clone, Copy)]
struct MoveCandidate {
    offset: PoolOffset,
    version: u64,
    bytes: usize,
    kind: RecordKind,
    stored_db: u16,
    /// The collection that it belongs to.
    element_of: Option<CollectionId>,
    lookup_hint: Option<LookupHint>,
    /// The walk's position before this record, and the dead bytes skipped just before it.
    before: ExtentWalk,
    dead_before: usize,
}

/// A batch of records read by a walk.
#[derive(Default)]
struct WalkBatch {
    /// Records that may be live.
    candidates: SmallVec<MoveCandidate, RECORDS_PER_PREFETCH_BATCH>,
    /// Records examined.
    records: usize,
    /// Dead bytes after the last candidate.
    dead_after: usize,
    /// Whether the walk is at its end.
    is_last: bool,
}

/// The result of compacting a batch.
struct BatchResult {
    /// Records examined.
    records: usize,
    /// Dead bytes among them.
    dead: usize,
    /// Whether the walk is at its end.
    is_last: bool,
}

impl LogCompactor {
    /// Bytes that the walk has processed. They become free when it ends.
    #[inline]
    pub(crate) fn bytes_walked(&self, log: &Log) -> u64 {
        self.walk.as_ref().map_or(0, |walk| log.bytes_walked(walk))
    }

    /// Whether a walk is in progress.
    pub(crate) fn is_compacting(&self) -> bool {
        self.walk.is_some()
    }

    /// The extent of that walk.
    pub(crate) fn extent(&self) -> Option<ExtentId> {
        self.walk.map(|walk| walk.extent())
    }

    /// Gives up the walk. A later one over its extent begins anew.
    pub(crate) fn abandon_walk(&mut self, log: &mut Log) {
        if let Some((extent, _)) = self.last_processed(log) {
            log.restore_tombstones(extent, &self.tombstone_bounds);
        }
        (self.walk, self.last_processed) = (None, None);
    }

    /// The walk's extent and the last record processed in it.
    pub(crate) fn last_processed(&self, log: &Log) -> Option<(ExtentId, PoolOffset)> {
        let walk = self.walk?;
        let is_current = log.extent(walk.extent()).sequence() == walk.sequence();
        is_current.then_some((walk.extent(), self.last_processed?))
    }
}

impl Shard {
    /// Whether background work has to compact.
    fn wants_compaction(&mut self, is_idle: bool) -> bool {
        self.has_overdue_walk(is_idle) || self.exceeds_dead_bound(is_idle)
    }

    /// Whether dead space is above its bound.
    fn exceeds_dead_bound(&self, is_idle: bool) -> bool {
        let usage = self.log.usage();
        let is_short = self.is_log_space_low();
        let tiered_percent = self.tiered_dead_percent_max();
        let percent = match tiered_percent {
            // The threshold below which writes are rejected.
            _ if self.space.needs_compaction() => DEAD_PERCENT_MIN.into(),
            Some(percent) => percent,
            None if is_idle && self.affords_quiet_bound() => self.quiet_dead_percent_max(),
            None if is_short || is_idle && self.config.is_memory_only => DEAD_PERCENT_MAX_EAGER,
            // With a low bound on tombstones, a queue would be copied often while it is emptied.
            None if self.is_quiet() && self.has_many_tombstones() => return true,
            None => return self.exceeds_tombstone_target(),
        };
        let bytes = usage.bytes - usage.bytes_tombstones;
        let has_dead =
            usage.extents as u64 > EXTENTS_MIN && usage.bytes_dead * 100 > bytes * percent;
        has_dead
            || self.space.awaited.is_some()
            // Otherwise its extent would be loaded twice.
            || tiered_percent.is_some() && self.compactor.is_compacting()
            || self.has_many_tombstones()
            || self.space.is_low && self.log.has_underfilled_extents()
    }

    /// Whether the log is low on capacity. A pool also reserves space for a snapshot, during which
    /// all live data may be rewritten.
    pub(crate) fn is_log_space_low(&self) -> bool {
        let usage = self.log.usage();
        let for_snapshot = if self.config.is_memory_only { 0 } else { usage.bytes_live };
        let bytes_max = self.log_bytes_max();
        let left = bytes_max.saturating_sub(usage.bytes + self.log.bytes_pinned());
        left.saturating_sub(for_snapshot) * 100 < bytes_max * LOW_SPACE_PERCENT
    }

    /// Whether tombstones exceed their share. Extents are then compacted to remove the records that
    /// they delete.
    pub(crate) fn has_many_tombstones(&self) -> bool {
        let usage = self.log.usage();
        // With tiering they take only disk, and have the bound of dead records while there is room.
        let bound = match self.tiered_dead_percent_max() {
            Some(percent) if !self.space.needs_compaction() => usage.bytes_live * percent,
            _ => usage.bytes_used * TOMBSTONE_PERCENT,
        };
        usage.extents as u64 > EXTENTS_MIN
            && (usage.bytes_tombstones * 100 > bound || self.exceeds_tombstone_target())
    }

    /// Whether urgent compaction has an extent to free, now or after a sync.
    pub(crate) fn expects_victim(&mut self) -> bool {
        let extent = self.config.extent_size as u64;
        if let Some(victim) =
            self.compactor.extent().filter(|victim| self.log.is_compactable(*victim))
        {
            return self.log.can_walk(victim);
        }
        // Tombstones in the two open extents cannot be dropped.
        self.log.bytes_dead_pending_sealed() * 100 >= extent * u64::from(DEAD_PERCENT_MIN)
            || self.log.pick_victim(CompactionPolicy::GreedyUnpinned, DEAD_PERCENT_MIN).is_some()
            || self.has_many_tombstones()
                && self.log.usage().bytes_tombstones > 2 * extent
                && self.log.unblock_tombstones()
    }

    /// Does a slice of compaction while dead space is above its bound: `records` records, or more
    /// to keep pace with writers. Returns the number of records examined.
    pub(crate) fn compact(&mut self, records: usize, is_idle: bool) -> usize {
        // A client may never read its reply. The freed extent that it pins takes space, and keeps
        // all later tombstones needed.
        if self.log.bytes_pinned() > 0
            && (self.space.needs_compaction() || self.has_many_tombstones())
        {
            self.log.recall_references();
        }
        let payment = self.take_compaction_payment();
        if self.has_many_tombstones() {
            self.log.free_obsolete_tombstones();
        }
        let (mut to_pay, mut done) = (payment * PACE_PERCENT / 100, 0);
        // Copies take most of the time. Fuller extents fall behind until two thirds are dead.
        let usual = Debt::Compaction.payment_max() * PACE_PERCENT / 100;
        let moved_max = self.stats.moved_bytes + to_pay.max(usual) / 2;
        let keeps_pace = |shard: &Self, to_pay| to_pay > 0 && shard.stats.moved_bytes < moved_max;
        while (done < records || keeps_pace(self, to_pay))
            && self.lazy_free.is_empty()
            && !self.is_compaction_paused()
            && self.wants_compaction(is_idle)
        {
            let Some(reclaimed) =
                self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::Background)
            else {
                break;
            };
            done += RECORDS_PER_RECLAIM_CALL;
            to_pay = to_pay.saturating_sub(reclaimed as u64);
        }
        if self.compactor.is_overdue && self.compactor.is_compacting()
            || self.exceeds_dead_bound(is_idle)
        {
            self.scheduler.debts.add(Debt::Compaction, to_pay * 100 / PACE_PERCENT);
        } else {
            self.scheduler.debts.cancel(Debt::Compaction);
        }
        done
    }

    /// The appended bytes that this slice has to compact for.
    fn take_compaction_payment(&mut self) -> u64 {
        let appended = self.update_write_load();
        // A script or a transaction cannot be interrupted, so no fixed payment is enough for all
        // turns. This one takes time in proportion to the last turn, and catches up.
        let is_outrun =
            self.scheduler.is_behind && self.scheduler.debts.is_far_behind(Debt::Compaction);
        let payment = self.scheduler.debts.take_payment(Debt::Compaction);
        if is_outrun { payment.max(2 * appended) } else { payment }
    }

    /// Whether an extent was filled since the last slice, so that the next should not wait for a
    /// timer.
    #[must_use]
    pub fn is_compaction_due(&self) -> bool {
        self.log.position().raw()
            >= self.compactor.write_load.position() + self.config.extent_size as u64
    }

    /// Shrinks an empty shard to almost nothing by also compacting the last extents, which is
    /// otherwise not worthwhile.
    pub(crate) fn shrink_empty_shard(&mut self) {
        let usage = self.log.usage();
        if self.config.is_memory_only
            || !self.is_empty()
            || usage.bytes_used <= EMPTY_SHARD_BYTES
            || !self.lazy_free.is_empty()
        {
            return;
        }
        self.log.seal_tombstone_only();
        self.log.free_obsolete_tombstones();
        // Only a flush or swap record or two are live.
        if self.compactor.is_compacting()
            || self.log.pick_victim(CompactionPolicy::Greedy, EMPTY_SHARD_DEAD_PERCENT).is_some()
        {
            self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::ForWrite);
        }
    }

    /// Returns the bytes that clients have appended since the last slice.
    fn update_write_load(&mut self) -> u64 {
        let (now, compactor) = (self.now, &mut self.compactor);
        let (writes, tombstones) = (self.stats.writes, self.log.usage().bytes_tombstones);
        // Deletes add no debt.
        let has_deleted =
            writes != compactor.last_writes && tombstones > compactor.last_tombstone_bytes;
        (compactor.last_writes, compactor.last_tombstone_bytes) = (writes, tombstones);
        if self.scheduler.debts.owed(Debt::Compaction) > 0
            || has_deleted
            || compactor.appended_at > now
        {
            compactor.appended_at = now;
        }
        compactor.pause_ms = now.0 - compactor.appended_at.0;
        let totals = (self.log.position().raw(), self.stats.moved_bytes);
        let appended = compactor.write_load.update(now, totals, self.log.usage().bytes_used);
        self.limit_resident_free();
        appended
    }

    /// Sets how many free extents keep their memory for reuse.
    pub(crate) fn limit_resident_free(&mut self) {
        let (load, extent) = (&self.compactor.write_load, self.config.extent_size as u64);
        let needed = match self.config.is_memory_only {
            true => u64::MAX,
            // The extents of a second are freed together, after its sync. The limit is rounded
            // down, so that the node's sum depends on its load and not on its number of shards.
            false => load.rate().min(EXTENTS_MIN * extent).max(load.recent_bytes()),
        };
        let resident = needed.min(self.resident_free_bytes_max());
        self.log.set_resident_limit((resident >> extent.ilog2()) as usize);
    }

    /// Whether the shard is quiet, and the copies for its lowest bound are worth their writes.
    fn affords_quiet_bound(&self) -> bool {
        let is_cheap = self.config.is_memory_only || self.compactor.write_load.has_copy_credit();
        self.compactor.pause_ms >= if is_cheap { QUIET_MS } else { LONG_PAUSE_MS }
    }

    fn quiet_dead_percent_max(&self) -> u64 {
        if self.config.is_memory_only {
            DEAD_PERCENT_MAX_QUIET
        } else {
            DEAD_PERCENT_MAX_QUIET_ON_DISK
        }
    }

    /// Whether the last slice found no recent appends.
    pub(crate) fn is_quiet(&self) -> bool {
        self.compactor.pause_ms >= QUIET_MS
    }

    /// Whether the pause is so long that free extents should not stay resident.
    pub(crate) fn is_purge_due(&self) -> bool {
        self.compactor.pause_ms >= PURGE_AFTER_MS
    }

    /// Processes about `records` records that are or may be dead. Returns the progress in
    /// reclaimable bytes, or `None` if nothing can be done, or not before a read has ended
    /// (`ColdWalker::awaits_disk`).
    pub(crate) fn reclaim(&mut self, records: usize, urgency: ReclaimUrgency) -> Option<usize> {
        self.walker.awaits_disk = false;
        // A handler may be running, but this reads only what is really in memory.
        let checked = self.log.set_checks_reads(false);
        let reclaimed = self.reclaim_step(records, urgency);
        self.log.set_checks_reads(checked);
        self.walker.awaits_disk |= reclaimed.is_none()
            && urgency != ReclaimUrgency::Evicting
            && !self.lazy_free.cold.is_empty();
        reclaimed
    }

    fn reclaim_step(&mut self, records: usize, urgency: ReclaimUrgency) -> Option<usize> {
        let live = self.log.usage().bytes_live;
        let has_worked = if self.lazy_free.is_empty() {
            urgency != ReclaimUrgency::Background
                && !self.lazy_free.cold.is_empty()
                && self.free_cold_records(records, true) > 0
        } else {
            self.sweep_lazy_free(records);
            true
        };
        if has_worked {
            return Some((live - self.log.usage().bytes_live) as usize);
        }
        if urgency != ReclaimUrgency::Background {
            // Dead chunks of large strings, whose space was kept for reuse.
            let spare = self.drop_spare_chunks();
            if spare > 0 {
                return Some(spare);
            }
        }
        if urgency == ReclaimUrgency::Evicting {
            let reclaimed = self.reclaim_evicting(records);
            self.compactor.evict_threshold = None;
            self.flush_tombstones();
            return reclaimed;
        }
        self.continue_walk(records, urgency)
    }

    /// The same, but also evicts cold keys. `None` if no key can be evicted or no extent can be
    /// walked.
    fn reclaim_evicting(&mut self, records: usize) -> Option<usize> {
        let threshold = self.begin_eviction_step()?;
        if self.compactor.walk.is_none() {
            let ControlFlow::Break(victim) = self.search_victim_extent(threshold, records) else {
                return Some(0);
            };
            self.start_walk(victim?);
        }
        self.compactor.evict_threshold = Some(threshold);
        self.continue_walk(records, ReclaimUrgency::Evicting)
    }

    fn continue_walk(&mut self, records: usize, urgency: ReclaimUrgency) -> Option<usize> {
        let mut walk = match self.compactor.walk {
            Some(walk) => walk,
            None => self.pick_and_start_walk(urgency)?,
        };
        if let ControlFlow::Break(reclaimed) = self.prepare_walk(&walk) {
            return reclaimed;
        }
        let (mut reclaimed, mut done) = (0, 0);
        while done < records {
            let moved = self.stats.moved_bytes;
            let Some(batch) = self.compact_batch(&mut walk) else {
                // An oversized record that has no adjacent extents must not hold up other victims.
                let is_stuck =
                    self.compactor.last_processed.is_none() && !self.log.can_walk(walk.extent());
                self.compactor.walk = (!is_stuck).then_some(walk);
                return if done > 0 { Some(reclaimed) } else { None };
            };
            reclaimed += batch.dead;
            done += batch.records + (self.stats.moved_bytes - moved) as usize / BYTES_PER_RECORD;
            if batch.is_last {
                if !self.free_if_damaged(&walk) {
                    break;
                }
                self.end_walk(walk);
                return Some(reclaimed);
            }
        }
        self.compactor.walk = Some(walk);
        Some(reclaimed)
    }

    /// Finishes the current walk, as far as free space allows.
    pub(crate) fn finish_compaction(&mut self) {
        while self.compactor.is_compacting()
            && (self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::ForDelete).is_some()
                || self.walker.awaits_disk && self.finish_walk_reads())
        {}
    }

    /// Picks a victim during a snapshot. Dead space that it *pins* (still reads) cannot be
    /// reclaimed, so each newer extent is judged on its own.
    fn victim_during_snapshot(&mut self) -> Option<ExtentId> {
        // A search visits all extents. After a failed one, wait until there is more dead space.
        let dead = self.log.usage().bytes_dead / self.config.extent_size as u64;
        if self.compactor.dead_extents_at_last_search.replace(dead) == Some(dead) {
            return None;
        }
        let percent = if self.is_log_space_low() {
            DEAD_PERCENT_MAX_EAGER as u8
        } else {
            SNAPSHOT_DEAD_PERCENT
        };
        let victim = self.log.pick_victim(CompactionPolicy::CostBenefit, percent)?;
        self.compactor.dead_extents_at_last_search = None;
        Some(victim)
    }

    fn pick_and_start_walk(&mut self, urgency: ReclaimUrgency) -> Option<ExtentWalk> {
        let victim = match urgency {
            ReclaimUrgency::ForDelete => self.log.pick_victim(CompactionPolicy::GreedyUnpinned, 0),
            ReclaimUrgency::ForWrite => {
                self.log.pick_victim(CompactionPolicy::GreedyUnpinned, DEAD_PERCENT_MIN)
            }
            ReclaimUrgency::BeforeEviction => {
                self.log.pick_victim(CompactionPolicy::Greedy, DEAD_PERCENT_MIN).or_else(|| {
                    self.log.seal_if_mostly_dead(DEAD_PERCENT_MIN);
                    self.log.pick_victim(CompactionPolicy::Greedy, DEAD_PERCENT_MIN)
                })
            }
            ReclaimUrgency::Background if !self.may_start_background_walk() => return None,
            ReclaimUrgency::Background
                if self.log.compaction_skips_pinned() && !self.space.needs_compaction() =>
            {
                Some(self.victim_during_snapshot()?)
            }
            ReclaimUrgency::Background => {
                let percent = if self.is_quiet() && self.tiered_dead_percent_max().is_none() {
                    self.quiet_dead_percent_max()
                } else {
                    DEAD_PERCENT_MAX_EAGER
                };
                let victim = self.log.pick_victim(CompactionPolicy::CostBenefit, percent as u8 / 2);
                let is_needed = self.space.needs_compaction();
                victim.or_else(|| {
                    self.log
                        .pick_victim(CompactionPolicy::GreedyUnpinned, DEAD_PERCENT_MIN)
                        .filter(|_| is_needed)
                })
            }
            // An evicting walk picks its own victim.
            ReclaimUrgency::Evicting => return None,
        };
        let extent = victim.or_else(|| {
            let is_due = urgency == ReclaimUrgency::ForDelete || self.has_many_tombstones();
            self.log.extent_blocking_tombstones().filter(|_| is_due)
        })?;
        if urgency == ReclaimUrgency::Background && self.is_compaction_throttled() {
            self.charge_load(extent);
        }
        Some(self.start_walk(extent))
    }

    pub(crate) fn start_walk(&mut self, extent: ExtentId) -> ExtentWalk {
        eagle_pmem::reached!("compaction_started");
        eagle_pmem::reached!("compaction_while_pinned", self.log.bytes_pinned() > 0);
        self.compactor.last_processed = None;
        self.compactor.is_overdue = false;
        self.compactor.tombstone_bounds = self.log.tombstone_bounds(extent);
        *self.compactor.walk.insert(self.log.start_walk(extent))
    }

    fn end_walk(&mut self, mut walk: ExtentWalk) {
        debug_assert!(self.log.walk_next(&mut walk).is_none());
        self.compactor.walk = None;
        self.compactor.last_processed = None;
    }

    /// Compacts the next batch of a walk; `None` if its first record cannot be moved yet.
    fn compact_batch(&mut self, walk: &mut ExtentWalk) -> Option<BatchResult> {
        let batch = self.next_batch(walk);
        for candidate in &batch.candidates {
            self.prefetch_candidate(candidate);
        }
        let (mut dead, mut moved) = (0, false);
        for candidate in &batch.candidates {
            dead += candidate.dead_before;
            match self.move_if_alive(candidate) {
                Ok(true) => {
                    moved = true;
                    self.stats.moved_records += 1;
                    self.stats.moved_bytes += candidate.bytes as u64;
                }
                Ok(false) => dead += candidate.bytes,
                Err(MoveBlocked) => {
                    *walk = candidate.before;
                    return (moved || dead > 0).then_some(BatchResult {
                        records: batch.records,
                        dead,
                        is_last: false,
                    });
                }
            }
            self.compactor.last_processed = Some(candidate.offset);
        }
        Some(BatchResult {
            records: batch.records,
            dead: dead + batch.dead_after,
            is_last: batch.is_last,
        })
    }

    /// Reads the next batch of a walk. Skips records known to be dead, and prefetches the index
    /// entries of the others.
    fn next_batch(&self, walk: &mut ExtentWalk) -> WalkBatch {
        let mut batch = WalkBatch::default();
        self.log.prefetch_unmarked(walk, RECORDS_PER_RECLAIM_CALL);
        while batch.candidates.len() < RECORDS_PER_PREFETCH_BATCH
            && batch.records < RECORDS_PER_RECLAIM_CALL
        {
            let (skipped, dead_before) =
                self.log.skip_dead(walk, RECORDS_PER_RECLAIM_CALL - batch.records);
            batch.records += skipped;
            let before = *walk;
            if batch.records == RECORDS_PER_RECLAIM_CALL {
                batch.dead_after = dead_before;
                break;
            }
            let Some(Scanned { offset, version, record }) = self.log.walk_next(walk) else {
                (batch.dead_after, batch.is_last) = (dead_before, true);
                break;
            };
            let (kind, stored_db) = (record.kind(), record.db());
            let element_of = if kind == RecordKind::Element { record.id() } else { None };
            let lookup_hint = match kind {
                RecordKind::String | RecordKind::Packed | RecordKind::Head => {
                    let hashed = HashedKey::of_key(self.config.seed, record.key());
                    self.database_index(stored_db)
                        .map(|db| self.databases[db].key_index.locate(hashed))
                }
                RecordKind::Element => {
                    let elements = element_of.and_then(|id| self.collections.find(id));
                    elements.map(|elements| elements.locate(record))
                }
                RecordKind::Patch => Some(self.patches.locate(record)),
                _ => None,
            };
            let bytes = record.stored_bytes();
            let candidate = MoveCandidate {
                offset,
                version,
                bytes,
                kind,
                stored_db,
                element_of,
                lookup_hint,
                before,
                dead_before,
            };
            batch.candidates.push(candidate);
            batch.records += 1;
        }
        batch
    }

    /// Prefetches a candidate's index entries.
    fn prefetch_candidate(&self, candidate: &MoveCandidate) {
        let Some(at) = candidate.lookup_hint else {
            return;
        };
        match candidate.element_of {
            Some(id) => self.collections.get(id).prefetch_entries(at),
            None if candidate.kind == RecordKind::Patch => self.patches.prefetch_entries(at),
            None => {
                let db = self.database_index(candidate.stored_db).expect("it was located there");
                self.databases[db].key_index.prefetch_entries(at);
            }
        }
    }

    /// The live tombstones: all except those that the walk has processed.
    pub(crate) fn tombstones(&self) -> impl Iterator<Item = PoolOffset> {
        let processed = self.compactor.last_processed(&self.log);
        let is_processed = move |extent: ExtentId, offset: PoolOffset| {
            processed.is_some_and(|(at, last)| at == extent && offset <= last)
        };
        let records = |(extent, _)| self.log.records(extent).map(move |found| (extent, found));
        let is_tombstone = |record: &Record<'_>| record.kind() == RecordKind::Tombstone;
        let found = self.log.extents().flat_map(records);
        found
            .filter(move |(extent, (offset, record))| {
                is_tombstone(record) && !is_processed(*extent, *offset)
            })
            .map(|found| found.1.0)
    }
}

#[cfg(test)]
mod tests;
