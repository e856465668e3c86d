//! A core's memory accounting, and its part in enforcing the node's `maxmemory`.
//!
//! While there is a limit, a core publishes its usage to the node's budget at the end of each event
//! loop turn, and gives its shard the *headroom*: the memory that the node may still use. Because
//! the core may have slept, it rereads the budget before a turn's first allocating command, and
//! before background eviction.
//!
//! Unexecuted requests and unread replies do not count: they have a separate limit
//! ([`crate::core::connection::client_eviction`]), so no client can cause the eviction of other
//! clients' keys. The program's own memory counts only with tiering, up to 1% of the limit.
//!
//! Each core only evicts keys of its own shard, and only while it has the node's best victims.
//! Otherwise it wakes the other cores. If the limit was lowered, they shrink in rounds
//! ([`crate::shared::budget`]). After a FLUSHALL no core evicts newer keys, although the flushed
//! memory takes some time to be freed.
//!
//! With tiering, a core moves data to the disk instead of evicting it, at the end of each turn. A
//! replica does that even if it ignores `maxmemory` otherwise.
//!
//! [`crate::engine::admission`] decides whether a write runs, waits or is refused.

use eagle_shard::{EvictAbility, MemoryBudget};

use crate::{
    engine::{ShardEngine, tiering_reserve},
    origin::TurnTime,
    shared::budget::{CoreUsage, publish_step},
};

/// A core's memory accounting for `maxmemory`.
#[derive(Debug, Default)]
pub(crate) struct MemoryAccounting {
    /// The state of the sessions, without their buffers, in bytes.
    sessions_bytes: u64,
    /// The usage that this core last published to the node's budget.
    published: CoreUsage,
    /// The shard's count of evictions at the end of the last turn.
    evicted: u64,
    /// Whether the shard's headroom was refreshed in this turn.
    is_headroom_fresh: bool,
    /// The last shrink round (all cores evicting together after the limit was far exceeded) that
    /// this core has taken part in.
    shrink_round: u16,
    /// This core's memory target for that round.
    shrink_target_bytes: u64,
    /// This core has not reached its target yet.
    is_shrinking: bool,
    /// A writer in this turn needs other shards to evict.
    needs_remote_eviction: bool,
}

/// All cores shrink together when the excess is more than the limit divided by this.
const EXCESS_DIVISOR: u64 = 128;

impl ShardEngine {
    /// Publishes this core's usage to the budget, and gives the shard the node's headroom.
    pub(crate) fn update_memory_budget(&mut self) {
        let is_tiered = self.shard.is_tiered();
        let maxmemory = if is_tiered { self.config.maxmemory } else { self.config.memory_limit() };
        // Without locks, no key needs protection from eviction.
        if self.locks.is_empty() {
            self.shard.unprotect_keys();
        }
        self.shard.publish_pool_usage();
        if maxmemory == 0 {
            return self.shard.set_memory_budget(None);
        }
        let reads =
            if is_tiered { tiering_reserve::read_bytes(maxmemory, self.cores.into()) } else { 0 };
        let limit = self.data_limit(maxmemory) - reads;
        // These only displace data that can move to the disk. The index's limit stays the same.
        let transfers = if is_tiered { tiering_reserve::transfer_bytes(self, limit) } else { 0 };
        self.shard.rate_victims();
        let reclaimable = self.shard.evict_ability(limit);
        let overhead = if is_tiered { self.shard.tiering_overhead_bytes() } else { 0 };
        let data = self.shard.memory_bytes().saturating_sub(self.shard.transit_bytes());
        let usage = CoreUsage {
            bytes: data + overhead + self.memory.sessions_bytes,
            index_bytes: if is_tiered { self.shard.untierable_bytes() } else { 0 },
            can_free: self.shard.can_free_memory(),
            // During shutdown, a core does no background work.
            evict_ability: match self.draining {
                true => reclaimable.min(EvictAbility::Later),
                false => reclaimable,
            },
            is_freeing_flushed: self.shard.is_sweeping_flushed(),
        };
        let free_bytes = self.publish_usage(usage, limit - transfers);
        let budget = &self.shared.budget;
        let (others_can_free, is_sweeping) =
            (budget.can_free_elsewhere(usage), budget.is_any_freeing_flushed());
        let others_can_evict = budget.evict_ability_elsewhere(usage);
        let shard_allowance = self.join_shrink_round(usage, limit, free_bytes);
        self.shard.set_memory_budget(Some(MemoryBudget {
            limit,
            free_bytes,
            others_can_free,
            others_can_evict,
            is_sweeping,
            shard_allowance,
        }));
        if is_tiered {
            let applies_policy = self.config.memory_limit() > 0;
            self.shard.set_node_index_bytes(self.shared.budget.index_bytes(), applies_policy);
        }
    }

    /// Publishes this core's usage once if there is no limit, which would keep it current.
    pub(crate) fn publish_unlimited_usage(&mut self) {
        if self.config.maxmemory == 0 {
            let usage = CoreUsage { bytes: self.shard.memory_bytes(), ..self.memory.published };
            self.shared.budget.replace(std::mem::replace(&mut self.memory.published, usage), usage);
        }
    }

    /// The part of `maxmemory` for data. With tiering, no physical budget covers the program.
    fn data_limit(&self, maxmemory: u64) -> u64 {
        if self.shard.is_tiered() {
            self.shared.data_memory_limit(maxmemory)
        } else if self.shard.evicts_all_keys() {
            maxmemory.saturating_sub(self.pressure.displaced_bytes)
        } else {
            maxmemory
        }
    }

    /// Publishes this core's usage if that is due. Returns the node's free bytes.
    fn publish_usage(&mut self, usage: CoreUsage, limit: u64) -> i64 {
        let (budget, published) = (&self.shared.budget, &mut self.memory.published);
        let others = budget.used_bytes() as i64 - published.bytes as i64;
        let free_bytes = limit as i64 - others - usage.bytes as i64;
        // At the limit, all cores must agree on whether writes are refused.
        let is_at_limit = free_bytes < publish_step(limit, 1) as i64;
        let step = if is_at_limit { 0 } else { publish_step(limit, self.cores) };
        if !usage.is_close_to(*published, step) {
            budget.replace(std::mem::replace(published, usage), usage);
        }
        free_bytes
    }

    /// Takes part in a shrink round if `headroom` shows that `limit` is exceeded. Returns how many
    /// more bytes this core may use meanwhile.
    fn join_shrink_round(&mut self, usage: CoreUsage, limit: u64, headroom: i64) -> Option<i64> {
        let (budget, memory) = (&self.shared.budget, &mut self.memory);
        let is_far_over = headroom < -((limit / EXCESS_DIVISOR) as i64);
        if is_far_over && usage.can_free && !memory.is_shrinking && self.cores > 1 {
            budget.start_shrink_round(self.cores, limit.saturating_add_signed(-headroom), limit);
        }
        let round = budget.shrink_round();
        if round.number != memory.shrink_round {
            (memory.shrink_round, memory.is_shrinking) = (round.number, true);
            memory.shrink_target_bytes = round.target_for(usage.bytes);
        }
        if memory.is_shrinking {
            let is_done = headroom >= 0 || usage.bytes <= memory.shrink_target_bytes;
            if is_done || !usage.can_free || self.shard.defers_eviction() {
                memory.is_shrinking = false;
                budget.finish_shrinking();
            }
        }
        let spare = memory.shrink_target_bytes as i64 - usage.bytes as i64;
        (headroom < 0 && round.is_in_progress(self.cores)).then_some(spare)
    }

    /// Updates the memory accounting at the end of a turn. Returns whether other cores must evict.
    pub(crate) fn end_turn_memory_accounting(
        &mut self,
        sessions_bytes: u64,
        now: TurnTime,
    ) -> bool {
        self.memory.sessions_bytes = sessions_bytes;
        let needs_other_cores = self.poll_memory_pressure(now);
        self.memory.needs_remote_eviction |= needs_other_cores;
        self.stall_for_physical_memory(now);
        self.update_memory_budget();
        // Reads fill the cache even while no background work may run.
        if self.shard.is_tiered() {
            if self.shard.move_data_to_disk() {
                self.update_memory_budget();
            }
            self.request_remote_eviction();
        }
        let evicted = self.shard.stats.evicted;
        if std::mem::replace(&mut self.memory.evicted, evicted) != evicted {
            // `CONFIG RESETSTAT` also changes the count.
            if evicted > 0
                && !self.config.replica.primary.is_empty()
                && self.config.memory_limit() > 0
            {
                self.shared.primary_link.set_evicted_keys(true);
            }
            // The best victims may now be those of a sleeping core.
            self.request_remote_eviction();
        }
        self.memory.is_headroom_fresh = false;
        self.shared.budget.record_excess(self.data_limit(self.config.memory_limit()), now.mono_us);
        self.background_due |= self.shard.should_free_memory();
        std::mem::take(&mut self.memory.needs_remote_eviction)
            && !self.draining
            && self.shared.budget.begin_reclaim(now.mono_us)
    }

    /// Records whether other shards have to evict for this shard's writers.
    pub(crate) fn request_remote_eviction(&mut self) {
        self.memory.needs_remote_eviction |= self.shard.needs_other_shards();
    }

    /// Rereads the budget once per turn before memory is needed: other cores may have allocated or
    /// freed a lot while this one slept.
    pub(crate) fn refresh_headroom(&mut self) {
        if self.config.memory_limit() > 0
            && !std::mem::replace(&mut self.memory.is_headroom_fresh, true)
        {
            self.update_memory_budget();
        }
    }
}
