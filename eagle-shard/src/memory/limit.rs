//! Enforcement of the node's memory limit (`maxmemory`) by one shard.
//!
//! The *lazy-free sweep* marks the records of flushed or deleted data dead in the background. The
//! *core* is the thread that serves the shard.
//!
//! Memory that counts as used, here and in `used_memory` of `INFO`:
//!
//! ```text
//!  log      live records, except tombstones and `SurplusTarget::version_bytes_max`
//!  index    of all databases, and of flushed ones that are not swept yet
//!  other    tables of large values and of collections
//!  clients  sessions (the core adds them); their buffers count in `used_memory` only
//! ```
//!
//! So a key stops counting when it is removed, and nothing here waits for compaction. Dead records,
//! tombstones and free extents (the log's units of allocation) count towards the physical budget
//! ([`super::footprint`]), as does the program. Any limit can be set. Below the memory of the
//! connections nothing fits: everything is then evicted, and writes that grow the data are refused.
//!
//! The core periodically reports the node's free memory ([`Shard::set_memory_budget`]); in between,
//! the log's growth is subtracted. Background work frees memory *ahead* of writers while less than
//! the headroom ([`MemoryBudget::headroom`]) is left. If that is not enough, a command that may
//! grow the data frees memory itself before it runs ([`Shard::admit_write`]): as much as it needs
//! once half the headroom is used, and until the node is within its limit once all of it is, but
//! only for a few hundred microseconds at a time. It is rejected only if no shard can free memory,
//! now or later ([`EvictAbility`]): locks and pauses merely delay evictions.
//!
//! A shard leaves eviction to those that have better victims (`evict::rating`). Its
//! writers wait if those cannot keep up ([`Shard::awaits_memory`]).
//!
//! If the node is far above a limit that was lowered, shards shrink in rounds, each by at most the
//! same fraction ([`MemoryBudget::shard_allowance`]). If each freed the whole excess, most keys
//! would be evicted.
//!
//! With tiering, all memory of the log and a checkpoint's copies of the index count, and other
//! rules apply (`tiered`).

use super::{footprint::SurplusTarget, free_space::RECORDS_PER_RECLAIM_CALL, tiered::TieredLimit};
use crate::{error::Error, persistence::compact::ReclaimUrgency, shard::Shard};

/// The limit may be exceeded by the limit divided by this while memory is being freed.
const EXCESS_DIVISOR: u64 = 128;
/// The same while another shard or the lazy-free sweep frees memory, which may lag. Only beyond it
/// are keys evicted that were written after a flush, or while better victims are locked.
const LAG_EXCESS_DIVISOR: u64 = 8;
/// The headroom kept free ahead of writers: a divisor of the limit, and a maximum in bytes. Data
/// of 99 % of the limit stays below it.
const HEADROOM_DIVISOR: u64 = 128;
pub(super) const HEADROOM_BYTES_MAX: u64 = 16 << 20;
/// An overhead of up to a limit divided by this is negligible: with it, data of 99 % of `maxmemory`
/// still leaves the headroom.
const NEGLIGIBLE_DIVISOR: u64 = 512;

/// Bytes that the log of an empty shard may keep permanently.
const EMPTY_LOG_BYTES_MAX: u64 = 64 << 10;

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
pub(super) const EVICTION_WORK: usize = 8;

/// A shard's view of the memory limit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryLimit {
    /// As configured, even if it is not enforced; 0 for none.
    maxmemory: u64,
    /// `None` with tiering.
    budget: Option<MemoryBudget>,
    /// The node's limit divided by its shards, with tiering too.
    pub(super) share: Option<u64>,
    pub(super) tiered: TieredLimit,
    pub(super) surplus: SurplusTarget,
    /// The log's size, and [`Shard::transit_bytes`], when the budget was reported.
    pub(super) log_bytes: u64,
    transit_bytes: u64,
    /// Bytes that writers have used and not yet freed.
    debt: u64,
    /// A flushed database is being swept. Deleted large values do not count, since there may always
    /// be some.
    is_sweeping_flushed: bool,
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
        let is_tiered = self.log.is_tiered();
        self.set_tiered_budget(budget.filter(|_| is_tiered));
        self.memory_limit = MemoryLimit {
            budget: budget.filter(|_| !is_tiered),
            share: budget.map(|budget| budget.limit / u64::from(self.config.shard_count)),
            log_bytes: self.log_bytes(),
            transit_bytes: self.transit_bytes(),
            ..self.memory_limit
        };
        self.limit_resident_free();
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

    /// Sets the node's `maxmemory`, or 0 for none. Unlike the budget, a replica has it too.
    pub fn set_maxmemory(&mut self, bytes: u64) {
        self.memory_limit.maxmemory = bytes;
    }

    /// Whether each shard can spend so many bytes on forms that are cheaper to change, without
    /// deciding whether the data fits. Free memory is no criterion, because later writes need it.
    pub(crate) fn is_negligible_overhead(&self, bytes: usize) -> bool {
        let limit_min = bytes as u64 * u64::from(self.config.shard_count) * NEGLIGIBLE_DIVISOR;
        let limits = [self.memory_limit.maxmemory, self.space.limit.bytes_max];
        limits.into_iter().all(|limit| limit == 0 || limit >= limit_min)
    }

    /// Adjusts a reported number of free bytes for the log's changes since the report.
    #[inline]
    fn adjust_free_bytes(&self, bytes: i64) -> i64 {
        let MemoryLimit { log_bytes, transit_bytes, .. } = self.memory_limit;
        bytes + (log_bytes + self.transit_bytes()) as i64
            - (self.log_bytes() + transit_bytes) as i64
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
            self.admit_with_full_index()?;
        }
        if self.has_memory() { Ok(()) } else { self.free_memory_for_write(bytes) }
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

    /// Whether the shard can free memory on request.
    #[must_use]
    pub fn can_free_memory(&self) -> bool {
        !self.log.is_tiered() && (!self.lazy_free.is_empty() || self.can_evict_now())
    }

    /// Whether memory should and can be freed ahead of writers.
    #[must_use]
    pub fn should_free_memory(&self) -> bool {
        // The end of a read makes background work due.
        self.has_tiering_work()
            || self.has_ended_transits()
            || !self.walker.awaits_disk && self.should_evict_or_sweep()
    }

    fn should_evict_or_sweep(&self) -> bool {
        let is_short = self
            .memory_limit
            .budget
            .is_some_and(|budget| self.free_memory_bytes() < budget.headroom())
            && !self.has_shrunk_enough();
        self.must_evict_for_pool()
            || is_short && (!self.lazy_free.is_empty() || self.may_evict() && self.can_evict_now())
    }

    /// Records that a database was flushed and its memory will be freed.
    pub(crate) fn record_flush(&mut self) {
        self.memory_limit.is_sweeping_flushed = true;
    }

    /// Checks whether the flushed data is swept.
    pub(crate) fn update_flush_state(&mut self) {
        self.memory_limit.is_sweeping_flushed &= !self.lazy_free.is_empty();
    }

    /// Whether flushed data is being swept.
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
        self.space.is_low && self.log.bytes_reclaim_pending() > 0
            || self.needs_sync_for_tiering()
            || self.memory_limit.surplus.needs(self.log.bytes_reclaim_pending())
            || self.has_much_pending_dead_space() && self.is_log_space_low()
    }

    /// Whether much memory or space, or any that is needed, waits for transactions to be stable.
    pub(crate) fn awaits_stable_transactions(&self) -> bool {
        let unstable = self.log.bytes_dead_unstable();
        unstable > 0
            && (self.has_writers_awaiting_space()
                || self.memory_limit.surplus.needs(unstable)
                || self.has_much_pending_dead_space() && self.is_log_space_low())
            || self.is_worth_an_epoch(unstable + self.log.bytes_freed_unstable())
            || self.awaits_durable_extents() && self.log.has_unstable_transactions()
    }

    /// Frees memory ahead of writers, with a budget of about `records` records. Returns the budget
    /// used.
    pub(crate) fn free_memory_ahead(&mut self, records: usize) -> usize {
        let mut done = if self.must_evict_for_pool() { self.free_pool_space(records) } else { 0 };
        if self.space.transit.bytes > 0 {
            done += self.end_transits(records);
        }
        done += self.evict_for_index(records.saturating_sub(done));
        let Some(budget) = self.memory_limit.budget else { return done };
        if self.free_memory_bytes() < budget.headroom() {
            // Free a little extra, so that it lasts for more than a slice or two.
            while done < records
                && self.free_memory_bytes() < budget.headroom() * 5 / 4
                && !self.has_shrunk_enough()
            {
                match self.free_memory_step() {
                    Some(work) => done += work,
                    None => break,
                }
            }
        }
        done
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
            let free_before = self.free_memory_bytes();
            if free_before >= wanted {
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
            let Some(done) = self.free_memory_step() else {
                self.memory_limit.debt = 0;
                return if self.free_memory_bytes() >= 0 || self.will_free_memory() {
                    Ok(())
                } else {
                    Err(Error::OutOfMemory)
                };
            };
            let freed = (self.free_memory_bytes() - free_before).max(0) as u64;
            self.memory_limit.debt = self.memory_limit.debt.saturating_sub(freed);
            work += done;
        }
        Ok(())
    }

    /// Whether memory will be freed although this shard cannot free any now.
    fn will_free_memory(&self) -> bool {
        let Some(budget) = self.memory_limit.budget else { return true };
        self.has_shrunk_enough()
            || budget.others_can_evict.max(self.evict_ability(budget.limit)) > EvictAbility::Nothing
            || budget.others_can_free && self.exceeds_by_less_than(LAG_EXCESS_DIVISOR)
    }

    /// Frees deleted data, or else expired data, or else evicts. Returns the budget used; `None` if
    /// nothing can be done.
    fn free_memory_step(&mut self) -> Option<usize> {
        if !self.lazy_free.is_empty() {
            return Some(self.sweep_lazy_free(RECORDS_PER_RECLAIM_CALL).max(1));
        }
        // A search that finds nothing must not let the node grow far beyond its limit.
        if let Some((work, has_removed)) = self.expire_for_space(RECORDS_PER_RECLAIM_CALL)
            && (has_removed || self.exceeds_by_less_than(EXCESS_DIVISOR))
        {
            return Some(work);
        }
        self.rate_victims();
        if self.may_evict() { self.evict_step() } else { None }
    }

    /// Evicts some keys. Returns the same.
    pub(super) fn evict_step(&mut self) -> Option<usize> {
        if self.evicts_during_compaction() {
            let reclaimed = self.reclaim(RECORDS_PER_RECLAIM_CALL, ReclaimUrgency::Evicting);
            if reclaimed.is_some() || self.walker.awaits_disk {
                return reclaimed.map(|_| RECORDS_PER_RECLAIM_CALL);
            }
        }
        let is_evicted = self.evict_one();
        if !is_evicted && self.can_evict_now() && !self.walker.awaits_disk {
            self.withdraw_rating();
        }
        self.flush_tombstones();
        is_evicted.then_some(EVICTION_WORK)
    }

    /// Whether the node exceeds its limit by less than the limit divided by `divisor`.
    #[inline]
    fn exceeds_by_less_than(&self, divisor: u64) -> bool {
        self.memory_limit
            .budget
            .is_none_or(|budget| self.free_memory_bytes() > -((budget.limit / divisor) as i64))
    }

    /// The part of the log that counts.
    #[inline]
    fn log_bytes(&self) -> u64 {
        if self.log.is_tiered() {
            return self.log.memory_bytes();
        }
        let versions = self.log.usage().bytes_versions;
        self.data_record_bytes()
            .saturating_sub(versions.min(self.memory_limit.surplus.version_bytes_max))
    }
}

impl MemoryBudget {
    /// The bytes kept free ahead of writers.
    #[inline]
    fn headroom(self) -> i64 {
        (self.limit / HEADROOM_DIVISOR).min(HEADROOM_BYTES_MAX) as i64
    }
}

#[cfg(test)]
mod tests;
