//! Enforcement of the node's memory limit (`maxmemory`) by one shard.
//!
//! The *pool* is the file that holds the log, and an *extent* is the log's unit of allocation. The
//! *lazy-free sweep* marks the records of flushed or deleted data dead in the background. The
//! *core* is the thread that serves the shard.
//!
//! Memory that counts as used, here and in `used_memory` of `INFO`:
//!
//! ```text
//!  log      live and dead records, extent headers, and free extents not yet returned to the OS; but not
//!           the part of an extent that compaction has processed, which is freed when it is done
//!  index    of all databases, and of flushed ones that are not swept yet. With tiering, also the
//!           copies that a checkpoint makes of it
//!  other    tables of large values and of collections
//!  clients  sessions (the core adds them); their buffers count in `used_memory` only
//! ```
//!
//! The unwritten part of a shard's two open extents is not counted. Nor are the program, stacks and
//! socket rings, about 20 MB with two shards; Redis does not count its own either. Any limit can be
//! set. The open extents are at least 64 KiB if the limit is set at startup, and up to 1 MiB if it
//! is set later. Below about 1 MiB per shard little more than these fits, and below the memory of
//! the connections nothing does: everything is then evicted, and writes that grow the data are
//! rejected.
//!
//! The core periodically reports the node's free memory ([`Shard::set_memory_budget`]); in between,
//! the log's growth is subtracted. Background work frees memory *ahead* of writers while less than
//! the headroom ([`MemoryBudget::headroom`]) is left. If that is not enough, a command that may
//! grow the data frees memory itself before it runs ([`Shard::admit_write`]): as much as it needs
//! once half the headroom is used, and until the node is within its limit once all of it is, but
//! only for a few hundred microseconds at a time. It is rejected only if no shard can free memory,
//! now or later ([`EvictAbility`]): locks, pauses and syncs merely delay evictions.
//!
//! A shard leaves eviction to those that have better victims (`evict::rating`). Its
//! writers wait if those cannot keep up ([`Shard::awaits_memory`]).
//!
//! With a disk, dead records can be reclaimed only after a sync, and after the transactions before
//! them are *stable* (durable on all shards). Until then they count as free (otherwise keys would
//! be evicted needlessly), and both steps are expedited once they exceed the headroom.
//!
//! If the node is far above a limit that was lowered, shards shrink in rounds, each by at most the
//! same fraction ([`MemoryBudget::shard_allowance`]). If each freed the whole excess, most keys
//! would be evicted.
//!
//! Memory is freed by compacting dead records. While few are dead, keys are evicted if the policy
//! allows it, and the next compaction reclaims them. So no key is evicted while
//! [`DEAD_PERCENT_TOLERATED`] or more of the log can be reclaimed without eviction.
//!
//! With tiering, other rules apply to memory (`tiered`), and these only to the pool.

use super::{footprint::SurplusTarget, tiered::TieredLimit};
use crate::{call::UnixMs, error::Error, persistence::compact::ReclaimUrgency, shard::Shard};

/// Records that the compactor examines between two checks of free memory.
const RECORDS_PER_RECLAIM_CALL: usize = 64;

/// One free extent keeps its memory for reuse per this many extents of the shard's share of the
/// limit.
const EXTENTS_PER_FREE_EXTENT: u64 = 64;

/// After compaction failed, it is retried when dead bytes have grown by an extent divided by this.
const DEAD_RETRY_DIVISOR: u64 = 256;

/// The limit may be exceeded by the limit divided by this while memory is being freed.
const EXCESS_DIVISOR: u64 = 128;
/// The same while another shard or the lazy-free sweep frees memory, which may lag. Only beyond it
/// are keys evicted that were written after a flush, or while better victims are locked.
const LAG_EXCESS_DIVISOR: u64 = 8;
/// The headroom kept free ahead of writers: a divisor of the limit, and a maximum in bytes.
const HEADROOM_DIVISOR: u64 = 64;
const HEADROOM_BYTES_MAX: u64 = 16 << 20;

/// Dead records that cannot be compacted yet may exceed the limit by [`LAG_EXCESS_DIVISOR`], or by
/// this many bytes if that is more. Then writers wait.
const PENDING_DEAD_BYTES_MIN: u64 = 16 << 20;

/// Bytes that the log of an empty shard may keep permanently.
const EMPTY_LOG_BYTES_MAX: u64 = 64 << 10;

/// How long after a sweep memory returned to the OS is attributed to the flush, in milliseconds.
const RELEASE_MS_MAX: u64 = 1_000;

/// Percentage of dead bytes in the log below which keys are evicted instead of compacting.
pub(crate) const DEAD_PERCENT_TOLERATED: u64 = 12;

/// Bytes that a writer frees per byte it uses, in percent, while less than half the headroom is
/// left.
const RECLAIM_PERCENT: u64 = 150;

/// A writer's budget for freeing memory: a base per command, plus one per this many bytes written.
const WORK_MAX: usize = 256;
const BYTES_PER_WORK_UNIT: usize = 256;
/// Multiplier of that budget when the limit is exceeded by more than [`EXCESS_DIVISOR`].
const WORK_EXCESS_FACTOR: usize = 4;
/// Maximum extra budget when it is exceeded by more than [`LAG_EXCESS_DIVISOR`].
const WORK_EXTRA_MAX: usize = 1 << 16;
/// Budget cost of evicting one key, in records examined by the compactor.
const EVICTION_WORK: usize = 8;

/// A shard's view of the memory limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryLimit {
    /// `None` with tiering.
    budget: Option<MemoryBudget>,
    pub(super) tiered: TieredLimit,
    pub(super) surplus: SurplusTarget,
    /// The log's size when the budget was reported.
    pub(super) log_bytes: u64,
    /// Dead bytes when compaction last failed to reclaim any.
    unreclaimable_dead_bytes: u64,
    /// Bytes that writers have used and not yet freed.
    debt: u64,
    /// A flushed database is being swept, or its memory returned to the OS. Deleted large values do
    /// not count, since there may always be some.
    is_sweeping_flushed: bool,
    /// When the lazy-free queue was last non-empty.
    swept_at: UnixMs,
}

/// What eviction can free on a shard. Later variants promise more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum EvictAbility {
    /// No key may be evicted.
    #[default]
    Nothing,
    /// Its keys are locked or paused, or evicted keys still take memory.
    Later,
    /// It can evict keys now.
    Now,
    /// It can, and should do so for the others: it has the best victims or, with tiering, much of
    /// the memory.
    Preferred,
}

/// The node's free memory, as reported to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The node's memory limit in bytes.
    pub limit: u64,
    /// Free bytes on the whole node; negative above the limit.
    pub free_bytes: i64,
    /// Whether other shards can free memory.
    pub others_can_free: bool,
    /// The most that eviction can free on any other shard.
    pub others_can_evict: EvictAbility,
    /// Whether a shard is sweeping flushed data, which frees memory without eviction.
    pub is_sweeping: bool,
    /// While all shards shrink together: the bytes that this one may still use. If negative, it
    /// must shrink. The others free the rest.
    pub shard_allowance: Option<i64>,
}

impl Shard {
    /// The shard's memory usage in bytes; see the module documentation for what counts.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        // With tiering the index may be most of the memory, and making room evicts no key.
        let copies = if self.log.is_tiered() { self.index_copy_bytes() } else { 0 };
        self.log_bytes() + (self.index_bytes() + self.other_bytes() + copies) as u64
    }

    /// Reports the node's free memory to the shard; `None` if there is no limit.
    pub fn set_memory_budget(&mut self, budget: Option<MemoryBudget>) {
        let part =
            budget.map_or(u64::MAX, |budget| budget.limit / u64::from(self.config.shard_count));
        let resident = (part / EXTENTS_PER_FREE_EXTENT).min(self.memory_limit.surplus.part_bytes());
        self.log.set_resident_limit((resident >> self.config.extent_size.ilog2()) as usize);
        let unreclaimable_dead_bytes =
            self.memory_limit.unreclaimable_dead_bytes.min(self.dead_bytes());
        let is_tiered = self.log.is_tiered();
        self.set_tiered_budget(budget.filter(|_| is_tiered));
        self.memory_limit = MemoryLimit {
            budget: budget.filter(|_| !is_tiered),
            log_bytes: self.log_bytes(),
            unreclaimable_dead_bytes,
            ..self.memory_limit
        };
    }

    /// [`Shard::memory_pending_free`] as other shards count it. With tiering it counts as used.
    #[must_use]
    pub fn bytes_counted_as_free(&self) -> u64 {
        if self.log.is_tiered() { 0 } else { self.memory_pending_free() + self.space.transit.bytes }
    }

    /// The node's free bytes as far as this shard knows; negative above the limit.
    #[inline]
    #[must_use]
    pub fn free_memory_bytes(&self) -> i64 {
        self.memory_limit
            .budget
            .map_or(i64::MAX, |budget| self.adjust_free_bytes(budget.free_bytes))
    }

    /// The node's memory limit in bytes, if all data must fit in it.
    pub(crate) fn data_bytes_max(&self) -> Option<u64> {
        self.memory_limit.budget.map(|budget| budget.limit)
    }

    /// Adjusts a reported number of free bytes for the log's changes since the report.
    #[inline]
    fn adjust_free_bytes(&self, bytes: i64) -> i64 {
        let grown = self.log_bytes() as i64 - self.memory_limit.log_bytes as i64;
        bytes - grown + (self.log.bytes_reclaim_pending() + self.space.transit.bytes) as i64
    }

    /// Whether this shard has shrunk enough, so that the others must free the rest.
    fn has_shrunk_enough(&self) -> bool {
        let allowance = self.memory_limit.budget.and_then(|budget| budget.shard_allowance);
        allowance.is_some_and(|allowance| self.adjust_free_bytes(allowance) >= 0)
    }

    /// Whether a command that may grow the data can run without freeing memory first.
    #[inline]
    #[must_use]
    pub fn can_admit_now(&self) -> bool {
        !self.must_evict_for_pool() && self.has_memory() && !self.is_index_full()
    }

    #[inline]
    fn has_memory(&self) -> bool {
        self.free_memory_bytes()
            >= self.memory_limit.budget.map_or(i64::MIN, |budget| budget.headroom() / 2)
    }

    /// Admits a command that may grow the data by about `bytes`, freeing memory if needed.
    ///
    /// # Errors
    /// Out of memory: the node is above its limit, and no memory can be freed.
    #[inline]
    pub fn admit_write(&mut self, bytes: usize) -> Result<(), Error> {
        if self.must_evict_for_pool() {
            self.free_pool_space(WORK_MAX);
        }
        if self.is_index_full() {
            return self.admit_with_full_index();
        }
        if self.has_memory() { Ok(()) } else { self.free_memory_for_write(bytes) }
    }

    /// Whether keys must be evicted because the disk or `pool-size-max` is nearly full.
    #[inline]
    #[must_use]
    pub fn must_evict_for_pool(&self) -> bool {
        (self.space.limit.wants_eviction()
            || self.space.wants_eviction
                && !self.has_much_pending_dead_space()
                && !self.is_compaction_paused())
            && self.can_evict_now()
    }

    /// What eviction can free on this shard, given the node's `limit` in bytes.
    #[must_use]
    pub fn evict_ability(&self, limit: u64) -> EvictAbility {
        if self.log.is_tiered() {
            self.tiering_ability(limit)
        } else if !self.can_evict_eventually() {
            // Keys in foreign slots, which another shard owns, are never evicted.
            let has_leftovers =
                self.foreign_slots.is_none() && self.log_bytes() > EMPTY_LOG_BYTES_MAX;
            let is_freeing = self.evicts_all_keys() && has_leftovers;
            if is_freeing { EvictAbility::Later } else { EvictAbility::Nothing }
        } else if !self.can_evict_now() {
            EvictAbility::Later
        } else if self.has_best_victims() {
            EvictAbility::Preferred
        } else {
            EvictAbility::Now
        }
    }

    /// Whether the shard keeps its keys, because another has better victims.
    #[must_use]
    pub fn defers_eviction(&self) -> bool {
        !self.has_best_victims()
            && (self.is_best_shard_evicting() || self.exceeds_by_less_than(LAG_EXCESS_DIVISOR))
    }

    fn is_best_shard_evicting(&self) -> bool {
        self.memory_limit.budget.is_some_and(|it| it.others_can_evict == EvictAbility::Preferred)
    }

    /// Whether memory is short, and other shards have to evict for this one.
    #[must_use]
    pub fn needs_other_shards(&self) -> bool {
        let is_short = |budget: MemoryBudget| {
            self.free_memory_bytes() < budget.headroom()
                && budget.others_can_evict >= EvictAbility::Now
        };
        self.memory_limit.budget.is_some_and(is_short)
            && (self.defers_eviction() || !self.can_evict_now() || !self.can_evict_eventually())
            || self.needs_others_to_move_data()
            || self.awaits_pool_limit()
    }

    /// Whether writers should wait, because a limit is exceeded and other shards are evicting.
    #[inline]
    #[must_use]
    pub fn awaits_memory(&self) -> bool {
        if self.awaits_pool_limit() {
            return true;
        }
        if self.log.is_tiered() {
            return self.awaits_tiering();
        }
        !self.exceeds_by_less_than(EXCESS_DIVISOR)
            && self.needs_other_shards()
            // The waiting transaction itself may have locked the best victims.
            && (self.is_best_shard_evicting() || !self.exceeds_by_less_than(LAG_EXCESS_DIVISOR))
            && !self.has_shrunk_enough()
            && !self.awaits_sweep()
    }

    /// Whether writers should wait, because dead records that cannot be compacted yet exceed the
    /// limit by far, or because tiering lags.
    #[inline]
    #[must_use]
    pub fn has_compaction_backlog(&self) -> bool {
        if self.log.is_tiered() {
            return self.has_tiering_backlog();
        }
        self.memory_limit.budget.is_some_and(|budget| {
            let backlog_max =
                (budget.limit / LAG_EXCESS_DIVISOR).max(PENDING_DEAD_BYTES_MIN) as i64;
            self.log.bytes_dead_pending() as i64 > backlog_max
                && self.log.bytes_dead_pending_sealed() as i64 - self.free_memory_bytes().max(0)
                    > backlog_max
        })
    }

    /// Whether the shard can free memory on request.
    #[must_use]
    pub fn can_free_memory(&self) -> bool {
        !self.log.is_tiered()
            && (!self.lazy_free.is_empty() || self.can_evict_now() || self.has_dead_space_grown())
    }

    /// Whether memory should and can be freed ahead of writers.
    #[must_use]
    pub fn should_free_memory(&self) -> bool {
        // The end of a read makes background work due.
        self.has_tiering_work() || !self.walker.awaits_disk && self.should_evict_or_compact()
    }

    fn should_evict_or_compact(&self) -> bool {
        let is_short = self
            .memory_limit
            .budget
            .is_some_and(|budget| self.free_memory_bytes() < budget.headroom())
            && !self.has_shrunk_enough();
        self.must_evict_for_pool()
            || is_short
                && (!self.lazy_free.is_empty()
                    || self.may_evict() && self.can_evict_now()
                    || self.has_much_dead_space()
                    || self.free_memory_bytes() < 0 && self.has_dead_space_grown())
    }

    /// Records that a database was flushed and its memory will be freed.
    pub(crate) fn record_flush(&mut self) {
        (self.memory_limit.is_sweeping_flushed, self.memory_limit.swept_at) =
            (true, self.idle_clock);
    }

    /// Checks whether the flushed memory is free. `is_releasing` is true if memory still waits to
    /// be returned to the OS, which by now may be unrelated to the flush.
    pub(crate) fn update_flush_state(&mut self, is_releasing: bool) {
        if self.memory_limit.is_sweeping_flushed && !self.lazy_free.is_empty() {
            self.memory_limit.swept_at = self.idle_clock;
        }
        let since_ms = self.idle_clock.0.saturating_sub(self.memory_limit.swept_at.0);
        self.memory_limit.is_sweeping_flushed &=
            !self.lazy_free.is_empty() || is_releasing && since_ms < RELEASE_MS_MAX;
    }

    /// Whether flushed data is being swept, or its memory returned to the OS.
    #[must_use]
    pub fn is_sweeping_flushed(&self) -> bool {
        self.memory_limit.is_sweeping_flushed
    }

    /// Whether this shard may evict keys to free memory.
    fn may_evict(&self) -> bool {
        !self.awaits_sweep() && !self.defers_eviction()
    }

    /// Whether a sweep of flushed data is freeing memory, while the node stays near its limit.
    fn awaits_sweep(&self) -> bool {
        self.memory_limit.budget.is_some_and(|budget| budget.is_sweeping)
            && self.exceeds_by_less_than(LAG_EXCESS_DIVISOR)
    }

    /// Whether so much dead space waits for a sync that one should start.
    pub(crate) fn needs_sync_for_space(&self) -> bool {
        let is_significant =
            |budget: MemoryBudget| self.log.bytes_reclaim_pending() as i64 > budget.headroom();
        self.space.is_low && self.log.bytes_reclaim_pending() > 0
            || self.memory_limit.budget.is_some_and(is_significant)
            || self.needs_sync_for_tiering()
            || self.memory_limit.surplus.needs(self.log.bytes_reclaim_pending())
            || self.has_much_pending_dead_space() && self.is_log_space_low()
    }

    /// Whether memory or the pool is short, and much of it waits for transactions to be stable.
    pub(crate) fn awaits_stable_transactions(&self) -> bool {
        let unstable = self.log.bytes_dead_unstable();
        let is_significant = |budget: MemoryBudget| unstable as i64 > budget.headroom();
        unstable > 0
            && (self.has_writers_awaiting_space()
                || self.memory_limit.surplus.needs(unstable)
                || self.is_memory_short() && self.memory_limit.budget.is_some_and(is_significant)
                || self.has_much_pending_dead_space() && self.is_log_space_low())
            || self.awaits_durable_extents() && self.log.has_unstable_transactions()
    }

    /// Whether a quarter of the limit or less is left.
    pub(crate) fn is_memory_short(&self) -> bool {
        self.memory_limit
            .budget
            .is_some_and(|budget| self.free_memory_bytes() < (budget.limit / 4) as i64)
    }

    /// Frees memory ahead of writers, with a budget of about `records` records. Returns the budget
    /// used.
    pub(crate) fn free_memory_ahead(&mut self, records: usize) -> usize {
        let mut done = if self.must_evict_for_pool() { self.free_pool_space(records) } else { 0 };
        if self.space.transit.bytes > 0 {
            done += self.end_transits(records);
        }
        let Some(budget) = self.memory_limit.budget else {
            return done + self.evict_for_index(records.saturating_sub(done));
        };
        if self.free_memory_bytes() < budget.headroom() {
            // Free a little extra, so that it lasts for more than a slice or two.
            while done < records
                && self.free_memory_bytes() < budget.headroom() * 5 / 4
                && !self.has_shrunk_enough()
            {
                match self.free_memory_step() {
                    Some((_, work)) => done += work,
                    None => break,
                }
            }
        }
        done
    }

    /// Frees space in a nearly full pool, evicting if needed, with a budget of about `records`
    /// records. Returns the budget used.
    #[cold]
    fn free_pool_space(&mut self, records: usize) -> usize {
        // Much may have been freed since the last commit.
        self.update_free_space();
        let mut done = 0;
        while done < records && self.must_evict_for_pool() {
            let Some(work) = self.free_pool_space_step() else { break };
            done += work;
            self.update_free_space();
        }
        done
    }

    /// One step of freeing pool space. `None` if nothing can be done now.
    fn free_pool_space_step(&mut self) -> Option<usize> {
        // Compaction does not reduce what `pool-size-max` counts.
        if !self.lazy_free.is_empty()
            || !self.space.limit.wants_eviction() && self.has_much_dead_space()
        {
            let freed = self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::ForWrite);
            if freed
                .or_else(|| self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::MemoryLimit))
                .is_some()
            {
                return Some(RECORDS_PER_RECLAIM_CALL);
            }
            // Compaction itself is out of space or waits, so more dead records would not help.
            if self.walker.awaits_disk || self.log.has_pending_free() || self.log.bytes_pinned() > 0
            {
                return None;
            }
        }
        match self.defragment() {
            Some(has_worked) => has_worked.then_some(RECORDS_PER_RECLAIM_CALL),
            None => self.evict_step().map(|(_, work)| work),
        }
    }

    #[cold]
    fn free_memory_for_write(&mut self, bytes: usize) -> Result<(), Error> {
        self.memory_limit.debt += bytes as u64 * RECLAIM_PERCENT / 100;
        let work_max = WORK_MAX + bytes / BYTES_PER_WORK_UNIT;
        let wanted = self.memory_limit.budget.map_or(0, MemoryBudget::headroom) + bytes as i64;
        let mut work = 0;
        while self.memory_limit.debt > 0
            || self.free_memory_bytes() < 0 && !self.has_shrunk_enough()
        {
            // An eviction reduces the debt only once its record is compacted, but may count as free
            // memory.
            if self.free_memory_bytes() >= wanted {
                self.memory_limit.debt = 0;
                break;
            }
            let is_enough = if self.exceeds_by_less_than(EXCESS_DIVISOR) {
                work >= work_max
            } else {
                work >= work_max * WORK_EXCESS_FACTOR
                    && self.exceeds_by_less_than(LAG_EXCESS_DIVISOR)
            };
            // As in Redis, no write is rejected while keys can still be evicted.
            if is_enough || work >= work_max + WORK_EXTRA_MAX {
                break;
            }
            let Some((bytes, done)) = self.free_memory_step() else {
                self.memory_limit.debt = 0;
                return if self.free_memory_bytes() >= 0 || self.will_free_memory() {
                    Ok(())
                } else {
                    Err(Error::OutOfMemory)
                };
            };
            self.memory_limit.debt = self.memory_limit.debt.saturating_sub(bytes);
            work += done;
        }
        Ok(())
    }

    /// Whether memory will be freed although this shard cannot free any now.
    fn will_free_memory(&self) -> bool {
        let Some(budget) = self.memory_limit.budget else { return true };
        self.has_shrunk_enough()
            || self.walker.awaits_disk && self.exceeds_by_less_than(LAG_EXCESS_DIVISOR)
            || budget.others_can_evict.max(self.evict_ability(budget.limit)) > EvictAbility::Nothing
            || budget.others_can_free && self.exceeds_by_less_than(LAG_EXCESS_DIVISOR)
    }

    /// Frees some memory, or creates dead records to compact. Returns the bytes freed and the
    /// records examined; `None` if nothing can be done.
    fn free_memory_step(&mut self) -> Option<(u64, usize)> {
        let before = self.log.memory_bytes();
        if self.log.release_memory() {
            return Some((before - self.log.memory_bytes(), RECORDS_PER_RECLAIM_CALL));
        }
        if self.lazy_free.is_empty() && !self.has_much_dead_space() {
            if let Some(freed) = self.evict_if_allowed() {
                return Some(freed);
            }
            if self.free_memory_bytes() >= 0 || !self.has_dead_space_grown() {
                return None;
            }
        }
        match self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::MemoryLimit) {
            Some(bytes) => Some((bytes as u64, RECORDS_PER_RECLAIM_CALL)),
            None if self.walker.awaits_disk => None,
            None => self.evict_if_allowed().or_else(|| {
                self.memory_limit.unreclaimable_dead_bytes = self.dead_bytes();
                None
            }),
        }
    }

    /// Evicts keys if that is allowed. Returns the same as [`Shard::free_memory_step`].
    fn evict_if_allowed(&mut self) -> Option<(u64, usize)> {
        self.rate_victims();
        if self.may_evict() { self.evict_step() } else { None }
    }

    pub(super) fn evict_step(&mut self) -> Option<(u64, usize)> {
        if self.evicts_during_compaction() {
            let reclaimed = self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::Evicting);
            if reclaimed.is_some() || self.walker.awaits_disk {
                return reclaimed.map(|bytes| (bytes as u64, RECORDS_PER_RECLAIM_CALL));
            }
        }
        let is_evicted = self.evict_one();
        if !is_evicted && self.can_evict_now() && !self.walker.awaits_disk {
            self.withdraw_rating();
        }
        self.flush_tombstones();
        is_evicted.then_some((0, EVICTION_WORK))
    }

    /// Dead bytes that the compactor has not processed yet and can reclaim.
    fn dead_bytes(&self) -> u64 {
        // The compactor also processes live records: those of transactions that are not stable yet.
        let dead = self.log.usage().bytes_dead + self.lazy_free.cold.estimated_bytes();
        dead.saturating_sub(self.compactor.bytes_walked(&self.log))
            .saturating_sub(self.log.bytes_dead_pending())
    }

    /// Whether there is enough dead space that no eviction is needed.
    pub(super) fn has_much_dead_space(&self) -> bool {
        self.has_dead_space_grown()
            && self.dead_bytes() * 100 > self.stored_bytes() * DEAD_PERCENT_TOLERATED
    }

    /// The same, for dead records that can be compacted after the next sync, or once transactions
    /// are stable.
    pub(super) fn has_much_pending_dead_space(&self) -> bool {
        let threshold = (self.stored_bytes() * DEAD_PERCENT_TOLERATED / 100)
            .max(self.config.extent_size as u64);
        self.log.bytes_dead_pending() > threshold
            && self.log.bytes_dead_pending_sealed() > threshold
    }

    /// Whether dead space has grown since compaction last failed.
    fn has_dead_space_grown(&self) -> bool {
        self.dead_bytes()
            > self.memory_limit.unreclaimable_dead_bytes
                + self.config.extent_size as u64 / DEAD_RETRY_DIVISOR
            || self.has_many_tombstones()
    }

    /// Whether the node exceeds its limit by less than the limit divided by `divisor`.
    #[inline]
    fn exceeds_by_less_than(&self, divisor: u64) -> bool {
        self.memory_limit
            .budget
            .is_none_or(|budget| self.free_memory_bytes() > -((budget.limit / divisor) as i64))
    }

    /// The log's memory. With tiering, the extent of a walk may be on disk, and counts while not.
    #[inline]
    fn log_bytes(&self) -> u64 {
        let walked = if self.log.is_tiered() { 0 } else { self.compactor.bytes_walked(&self.log) };
        self.log.memory_bytes() - walked
    }

    /// The size of the log, including what is only on disk.
    fn stored_bytes(&self) -> u64 {
        if self.log.is_tiered() { self.log.usage().bytes_used } else { self.log_bytes() }
    }
}

impl MemoryBudget {
    /// The bytes kept free ahead of writers.
    #[inline]
    pub(super) fn headroom(self) -> i64 {
        (self.limit / HEADROOM_DIVISOR).min(HEADROOM_BYTES_MAX) as i64
    }
}

#[cfg(test)]
mod tests;
