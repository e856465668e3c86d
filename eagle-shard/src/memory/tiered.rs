//! Enforcement of `maxmemory` with tiering: data leaves memory, and stays in the log's file.
//!
//! While less than the headroom is free on the node, shards make their oldest *extents* (the log's
//! units of allocation) *cold*, and drop cached records. They do so between commands, never within
//! one. A shard with less than its share leaves that to those with more, so memory follows the
//! load. Only synced extents can become cold: if no others are left, writers wait for a sync.
//!
//! The *index* (all tables that find records) cannot leave memory, and `maxmemory-policy` applies
//! to it. Its memory only falls once many keys are gone, so eviction goes by the number of keys:
//!
//! ```text
//!  the node's index takes           with a policy                         with noeviction
//!  INDEX_PERCENT_MAX of the limit   a key is evicted for each new one     writes are rejected
//!  INDEX_PERCENT_SHRINK             keys are evicted until it takes less  the same
//! ```
//!
//! On persistent memory the index is all that takes DRAM, and a cache limits it in the same way.

use eagle_pmem::Stage;

use super::limit::{EvictAbility, HEADROOM_BYTES_MAX, MemoryBudget};
use crate::{error::Error, shard::Shard};

const INDEX_PERCENT_MAX: u64 = 80;
const INDEX_PERCENT_SHRINK: u64 = 85;
/// A shard that must shrink its index evicts one in this many keys before it checks again.
const SHRINK_DIVISOR: usize = 256;
/// Writers wait while one in this many keys, and at least the second number, wait for eviction.
const EVICTION_LAG_DIVISOR: usize = 64;
const EVICTION_LAG_KEYS_MIN: usize = 1024;
/// A writer's budget for evicting, in records.
const WRITER_WORK_MAX: usize = 256;

/// Beyond an excess of the limit divided by this, writers wait and all shards free memory.
const EXCESS_DIVISOR: u64 = 32;
/// A shard has a surplus if it uses this percentage of an equal share of the limit.
const SURPLUS_PERCENT: u64 = 75;
/// A sync is due when a shard's share divided by this is not synced.
const UNSYNCED_DIVISOR: u64 = 8;
/// The stage may take a shard's share divided by this.
const STAGE_DIVISOR: u64 = 16;
/// A shard keeps this many extents in memory, whatever the limit: two open ones, one for
/// compaction, and one for expiry or the cache.
const RESIDENT_EXTENTS_MIN: u64 = 4;
/// The bytes that one call frees at most, within the limit and above it. A megabyte takes about
/// 100 us.
const STEP_BYTES_MAX: [u64; 2] = [1 << 20, 16 << 20];
/// The limit on its steps, some of which free nothing.
const STEPS_MAX: usize = 256;

/// One command may fetch half of the memory beside the index, divided by the number of shards up to
/// this many, or [`FETCH_BYTES_MIN`].
const FETCHING_SHARDS_MAX: u16 = 4;
const FETCH_BYTES_MIN: u64 = 4 << 20;

/// A tiered shard's view of the memory limit.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TieredLimit {
    /// `None` without tiering or without a limit.
    pub(super) budget: Option<MemoryBudget>,
    /// The last attempt to free memory has failed.
    is_blocked: bool,
    /// The node's index has reached its limit.
    is_index_full: bool,
    /// Keys beyond this many are evicted.
    keys_max: Option<usize>,
}

impl Shard {
    /// The memory that tiering cannot free, in bytes.
    #[must_use]
    pub fn untierable_bytes(&self) -> u64 {
        (self.databases.index_bytes() + self.other_bytes()) as u64
    }

    /// The memory that counts with tiering in addition to [`Shard::memory_bytes`], because it is
    /// large beside a small limit: the schedule of cold expiries, and the *stage*, which holds
    /// commits until they are written.
    #[must_use]
    pub fn tiering_overhead_bytes(&self) -> u64 {
        (self.walker.expiries.bytes() + self.log.stage().map_or(0, Stage::memory_bytes)) as u64
    }

    /// Reports the [`Shard::untierable_bytes`] of the whole node, after each
    /// [`Shard::set_memory_budget`]. Without `applies_policy`, as on a replica, they are unlimited.
    pub fn set_node_index_bytes(&mut self, bytes: u64, applies_policy: bool) {
        let Some(budget) = self.memory_limit.tiered.budget else { return };
        let sharers = u64::from(self.config.shard_count.min(FETCHING_SHARDS_MAX));
        let fetch_bytes = budget.limit.saturating_sub(bytes) / 2 / sharers;
        self.log.set_fetch_bytes_max(fetch_bytes.max(FETCH_BYTES_MIN));
        self.limit_index(bytes, applies_policy.then_some(budget.limit));
    }

    /// On persistent memory, reports the DRAM that the node's index takes, and that it may take.
    /// Returns whether eviction enforces that limit.
    pub fn set_dram_limit(&mut self, bytes: u64, limit: Option<u64>) -> bool {
        // A flushed index is about to be freed.
        let limit = limit.filter(|_| self.can_evict_later() && !self.is_sweeping_flushed());
        self.limit_index(bytes, limit);
        limit.is_some()
    }

    fn limit_index(&mut self, bytes: u64, limit: Option<u64>) {
        let reaches = |percent: u64| limit.is_some_and(|limit| bytes >= limit / 100 * percent);
        // A shard with few keys may grow at the cost of the others.
        let evicts = reaches(INDEX_PERCENT_MAX)
            && self.untierable_bytes() * 2 >= bytes / u64::from(self.config.shard_count);
        let keys_max = evicts.then(|| {
            let keys = self.key_count();
            let keys_max = self.memory_limit.tiered.keys_max.unwrap_or(keys);
            let shrinks = reaches(INDEX_PERCENT_SHRINK) && keys <= keys_max;
            if shrinks { keys - keys.div_ceil(SHRINK_DIVISOR) } else { keys_max }
        });
        let tiered = &mut self.memory_limit.tiered;
        (tiered.is_index_full, tiered.keys_max) = (reaches(INDEX_PERCENT_MAX), keys_max);
    }

    /// Sets the budget that tiering enforces, if any.
    pub(super) fn set_tiered_budget(&mut self, budget: Option<MemoryBudget>) {
        if let Some(budget) = budget {
            self.log.limit_stage((self.share_of(budget.limit) / STAGE_DIVISOR) as usize);
        } else if self.memory_limit.tiered.budget.is_some() {
            self.memory_limit.tiered = TieredLimit::default();
            self.log.set_fetch_bytes_max(u64::MAX);
            self.log.limit_stage(usize::MAX);
        }
        self.memory_limit.tiered.budget = budget;
    }

    fn key_count(&self) -> usize {
        self.databases.iter().map(|database| database.key_index.len()).sum()
    }

    /// The node's free bytes as far as this shard knows; negative above the limit.
    fn tiered_free_bytes(&self, budget: MemoryBudget) -> i64 {
        budget.free_bytes + self.memory_limit.log_bytes as i64 - self.log.memory_bytes() as i64
    }

    fn is_far_over(&self, budget: MemoryBudget) -> bool {
        self.tiered_free_bytes(budget) < -((budget.limit / EXCESS_DIVISOR) as i64)
    }

    fn share_of(&self, limit: u64) -> u64 {
        limit / u64::from(self.config.shard_count)
    }

    fn has_tierable_data(&self) -> bool {
        self.log.memory_bytes() > RESIDENT_EXTENTS_MIN * self.config.extent_size as u64
    }

    /// What this shard can free by moving data to the disk, given the node's `limit` in bytes.
    pub(super) fn tiering_ability(&self, limit: u64) -> EvictAbility {
        if !self.has_tierable_data() {
            EvictAbility::Nothing
        } else if self.memory_limit.tiered.is_blocked {
            if self.awaits_durable_extents() { EvictAbility::Later } else { EvictAbility::Nothing }
        } else if self.memory_bytes() >= self.share_of(limit) / 100 * SURPLUS_PERCENT {
            EvictAbility::Preferred
        } else {
            EvictAbility::Now
        }
    }

    /// Whether memory is short, and this shard has to free some.
    fn must_move_data(&self, budget: MemoryBudget) -> bool {
        let defers = || {
            budget.others_can_evict == EvictAbility::Preferred
                && self.memory_bytes() < self.share_of(budget.limit) / 100 * SURPLUS_PERCENT
                && !self.is_far_over(budget)
        };
        self.tiered_free_bytes(budget) < headroom(budget) && self.has_tierable_data() && !defers()
    }

    /// With tiering, frees memory while the node is short of it. No command may be between
    /// fetching its records and running. Returns whether it tried.
    pub fn move_data_to_disk(&mut self) -> bool {
        self.memory_limit.tiered.is_blocked = false;
        let budget = self.memory_limit.tiered.budget.filter(|_| self.replay.is_none());
        let Some(budget) = budget.filter(|budget| self.must_move_data(*budget)) else {
            return false;
        };
        let bytes_max = STEP_BYTES_MAX[usize::from(self.tiered_free_bytes(budget) < 0)];
        let target = self.log.memory_bytes().saturating_sub(bytes_max);
        for _ in 0..STEPS_MAX {
            if !self.must_move_data(budget) || self.log.memory_bytes() <= target {
                break;
            }
            if !self.log.release_memory() && !self.log.reduce_memory() {
                self.memory_limit.tiered.is_blocked = true;
                break;
            }
        }
        true
    }

    /// Whether the limit is exceeded while freed extents wait for a write before their memory is
    /// released. Loading and freeing further ones would only add to that.
    pub(crate) fn awaits_memory_release(&self) -> bool {
        self.memory_limit.tiered.budget.is_some_and(|budget| self.tiered_free_bytes(budget) < 0)
            && self.log.bytes_reclaim_pending() > self.log.bytes_dead_pending()
    }

    /// Whether background work can do something for the limit now.
    pub(super) fn has_tiering_work(&self) -> bool {
        let tiered = &self.memory_limit.tiered;
        tiered.budget.is_some_and(|budget| !tiered.is_blocked && self.must_move_data(budget))
            || !self.walker.awaits_disk && self.keys_to_evict() > 0
    }

    /// Whether the node is short of memory, and other shards can free it.
    pub(super) fn needs_others_to_move_data(&self) -> bool {
        self.memory_limit.tiered.budget.is_some_and(|budget| {
            budget.others_can_evict >= EvictAbility::Now
                && self.tiered_free_bytes(budget) < headroom(budget) / 2
                && (self.memory_limit.tiered.is_blocked || !self.must_move_data(budget))
        })
    }

    /// Whether memory is short, and only extents are left that are not synced, or that a crash may
    /// still roll back.
    pub(super) fn awaits_durable_extents(&self) -> bool {
        self.memory_limit.tiered.is_blocked && self.log.has_unsynced_sealed_extents()
    }

    /// Whether a sync should start, so that extents can leave memory when they have to.
    pub(super) fn needs_sync_for_tiering(&self) -> bool {
        self.memory_limit.tiered.budget.is_some_and(|budget| {
            let unsynced = self.log.bytes_opened_since_sync();
            unsynced > self.share_of(budget.limit) / UNSYNCED_DIVISOR
                || unsynced > 0 && self.memory_limit.tiered.is_blocked
        })
    }

    /// Whether writers should wait, because the limit is far exceeded and memory will be freed.
    pub(super) fn awaits_tiering(&self) -> bool {
        let tiered = &self.memory_limit.tiered;
        let lag_max = |keys: usize| (keys / EVICTION_LAG_DIVISOR).max(EVICTION_LAG_KEYS_MIN);
        tiered.budget.is_some_and(|budget| {
            self.is_far_over(budget)
                && self.tiering_ability(budget.limit).max(budget.others_can_evict)
                    > EvictAbility::Nothing
        }) || tiered.keys_max.is_some_and(|keys| self.keys_to_evict() > lag_max(keys))
    }

    /// Whether all writes should wait, also those of a primary: this shard cannot keep up by
    /// itself.
    #[inline]
    #[must_use]
    pub fn has_tiering_backlog(&self) -> bool {
        self.log.is_tiered()
            && (self.memory_limit.tiered.is_blocked && self.awaits_tiering()
                || self.is_cold_compaction_behind())
    }

    /// Whether the node's index has reached its limit.
    #[inline]
    #[must_use]
    pub fn is_index_full(&self) -> bool {
        self.memory_limit.tiered.is_index_full
    }

    /// Whether that makes writes fail.
    #[must_use]
    pub fn rejects_writes_for_index(&self) -> bool {
        self.is_index_full() && !self.can_evict_later()
    }

    /// The keys that must and can be evicted for the index.
    fn keys_to_evict(&self) -> usize {
        let keys_max = self.memory_limit.tiered.keys_max;
        let keys_max = keys_max.filter(|_| self.can_evict_now() && self.can_evict_eventually());
        keys_max.map_or(0, |keys_max| self.key_count().saturating_sub(keys_max))
    }

    /// Evicts those keys, with a budget of about `records` records. Returns the budget used.
    pub(super) fn evict_for_index(&mut self, records: usize) -> usize {
        let mut done = 0;
        while done < records && self.keys_to_evict() > 0 {
            // An evicted collection keeps its index until it is swept.
            if !self.log.is_tiered() && !self.lazy_free.is_empty() {
                done += self.sweep_lazy_free(records - done).max(1);
                continue;
            }
            let Some(work) = self.evict_step() else { break };
            done += work;
        }
        done
    }

    /// Admits a command that may grow the data while the index is full.
    #[cold]
    pub(super) fn admit_with_full_index(&mut self) -> Result<(), Error> {
        self.evict_for_index(WRITER_WORK_MAX);
        if self.can_evict_later() { Ok(()) } else { Err(Error::OutOfMemory) }
    }
}

/// The bytes kept free ahead of writers and reads.
fn headroom(budget: MemoryBudget) -> i64 {
    const HEADROOM_DIVISOR: u64 = 64;
    (budget.limit / HEADROOM_DIVISOR).min(HEADROOM_BYTES_MAX) as i64
}
