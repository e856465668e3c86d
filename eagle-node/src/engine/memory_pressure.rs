//! A core's part in the physical budget ([`crate::shared::budget::physical`]).
//!
//! It publishes its shard's footprint, and gives the shard a share of the node's allowance. Beyond
//! the allowance, the writers of all shards wait (`engine::write_stall`), also a primary's stream.
//! So they do while the replication stream is queued faster than its threads can take it.
//!
//! If a wait times out, the excess cannot be freed now. It is then *tolerated* until it falls, and
//! as much again, so that the node does not crawl from one timeout to the next.

use std::sync::atomic::Ordering::Relaxed;

use eagle_shard::memory::footprint::{MemoryFootprint, SurplusTarget};

use crate::{engine::ShardEngine, origin::TurnTime, shared::budget::publish_step};

/// Without pressure, a core checks after this many bytes of appends, or microseconds.
const CHECK_BYTES: u64 = 128 << 10;
const CHECK_US: u64 = 2_000;
/// Compaction hurries from this percentage of the allowance.
const URGENT_PERCENT: u64 = 80;
/// Queues are limited from this percentage of each limit.
const QUEUES_PERCENT: u64 = 70;
/// The least that writers may add after a timeout.
const TOLERATED_BYTES_MIN: u64 = 4 << 20;
/// How long writers wait at each limit, in microseconds.
const SOFT_WAIT_US_MAX: u64 = 1_000_000;
const HARD_WAIT_US_MAX: u64 = 5_000_000;

/// By how much the node exceeds one limit, in bytes.
#[derive(Debug, Default)]
struct LimitExcess {
    bytes: u64,
    tolerated: u64,
}

impl LimitExcess {
    fn set(&mut self, bytes: u64) {
        self.bytes = bytes;
        self.tolerated = self.tolerated.min(self.tolerable());
    }

    fn tolerable(&self) -> u64 {
        if self.bytes == 0 { 0 } else { 2 * self.bytes + TOLERATED_BYTES_MIN }
    }

    fn stalls_writers(&self) -> bool {
        self.bytes > self.tolerated
    }
}

/// What a core knows of the physical budget.
#[derive(Debug, Default)]
pub(super) struct MemoryPressure {
    published: MemoryFootprint,
    /// A smaller change is not published.
    step_bytes: u64,
    /// The log position and the time at which the next check is due.
    check_position: u64,
    check_us: u64,
    soft: LimitExcess,
    hard: LimitExcess,
    /// Without a pool, a snapshot has not freed the excess in time. Until that is gone, only the
    /// hard limit applies to the surplus.
    is_soft_limit_waived: bool,
    /// Writes of at least this size are refused.
    growth_bytes_max: Option<u64>,
    /// The part of `maxmemory` that a cache leaves to the overhead.
    pub(super) displaced_bytes: u64,
}

impl MemoryPressure {
    #[inline]
    pub(super) fn stalls_writers(&self) -> bool {
        self.soft.stalls_writers() || self.hard.stalls_writers()
    }
}

impl ShardEngine {
    /// Checks the budget if that is due. Returns whether other cores have to free memory.
    #[inline]
    pub(super) fn poll_memory_pressure(&mut self, now: TurnTime) -> bool {
        let (pressure, position) = (&mut self.pressure, self.shard.log_position().raw());
        let is_due = position >= pressure.check_position || now.mono_us >= pressure.check_us;
        if !is_due && !pressure.stalls_writers() && !self.shard.copies_index() {
            return false;
        }
        let is_urgent = self.update_memory_pressure();
        if is_due {
            self.pressure.check_position = position + CHECK_BYTES;
            self.pressure.check_us = now.mono_us + CHECK_US;
            self.background_due |=
                self.shard.exceeds_surplus_target() || self.shard.is_compaction_due();
        }
        is_urgent && is_due && !self.background_due || self.pressure.stalls_writers()
    }

    /// Returns whether the node is short of memory.
    pub(super) fn update_memory_pressure(&mut self) -> bool {
        let (shared, pressure, own) = (&self.shared, &mut self.pressure, self.shard.footprint());
        let before = pressure.published;
        if own.live.abs_diff(before.live) + own.surplus.abs_diff(before.surplus)
            > pressure.step_bytes
        {
            shared.physical_memory.replace(before, own);
            pressure.published = own;
        }
        let budget = shared.physical_budget(&self.config);
        let (all, soft, hard) =
            (budget.footprint, budget.soft_allowance(), budget.hard_allowance());
        // Nothing is compacted during recovery.
        let surplus = if shared.loading.are_pools_loaded() { all.surplus } else { 0 };
        let queued = match budget.reaches(QUEUES_PERCENT) {
            true => {
                shared.replicas.queued_bytes()
                    + shared.physical_memory.unwritten_stream.load(Relaxed)
            }
            false => 0,
        };
        let queued = queued.saturating_sub(budget.buffer_bytes_max());
        pressure.is_soft_limit_waived &= surplus > soft;
        let excess = if pressure.is_soft_limit_waived { 0 } else { surplus.saturating_sub(soft) };
        pressure.soft.set(excess + queued);
        // The short waits of the soft limit would let a stalled queue reach the hard one.
        let queued = if budget.reaches_hard(QUEUES_PERCENT) { queued } else { 0 };
        pressure.hard.set(surplus.saturating_sub(hard) + queued);
        let evicts_for_dram = self.shard.persistence_domain().is_dax() && {
            let applies =
                shared.loading.are_pools_loaded() && !self.config.leaves_eviction_to_primary();
            let limit = shared.physical_memory.index_limit(shared.host.memory_bytes);
            self.shard.set_dram_limit(all.live, limit.filter(|_| applies))
        };
        let may_refuse =
            self.config.cgroup_oom_guard && self.config.replica.is_primary() && !evicts_for_dram;
        pressure.growth_bytes_max = budget.growth_bytes_max().filter(|_| may_refuse);
        pressure.displaced_bytes = budget.displaced_bytes(shared.client_memory.bytes());
        pressure.step_bytes = publish_step(budget.limit().unwrap_or(u64::MAX), self.cores);

        // Shares follow the data, which gives all shards the same percentage of dead space. A small
        // shard needs some too.
        let (target, cores) = (soft.min(hard) / 100 * URGENT_PERCENT, u64::from(self.cores));
        let base = 1 + target / cores;
        let share = (own.live + base) as f64 / (all.live + base * cores) as f64;
        let (bytes, is_urgent) = ((target as f64 * share) as u64, surplus > target);
        // A cache would fill that memory with more keys, and have less for dead space.
        let versions = if self.shard.evicts_all_keys() { 0 } else { budget.version_bytes_max() };
        let version_bytes_max = (versions as f64 * share) as u64;
        self.shard.set_surplus_target(SurplusTarget { bytes, is_urgent, version_bytes_max });
        // After a start with lower limits, the kernel must be able to drop the pool's pages.
        let is_exceeded = budget.is_exceeded(self.config.memory_limit());
        self.background_due |= self.shard.defer_copies_to_memory(is_exceeded);
        is_urgent
    }

    /// Whether writers that have waited for `waited_us` continue to wait for the budget.
    pub(super) fn awaits_physical_memory(&mut self, waited_us: u64) -> bool {
        let MemoryPressure { soft, hard, is_soft_limit_waived, .. } = &mut self.pressure;
        if soft.stalls_writers() && waited_us >= SOFT_WAIT_US_MAX {
            soft.tolerated = soft.tolerable();
            *is_soft_limit_waived = !self.is_durable;
        }
        if hard.stalls_writers() && waited_us >= HARD_WAIT_US_MAX {
            hard.tolerated = hard.tolerable();
            self.shard.abort_snapshot_for_memory();
        }
        self.pressure.stalls_writers()
    }

    /// Whether the last check has left no room in the cgroup for a write of this size. A flush is
    /// about to free some.
    #[inline]
    pub(crate) fn fills_cgroup(&self, bytes: usize) -> bool {
        self.pressure.growth_bytes_max.is_some_and(|bytes_max| bytes as u64 >= bytes_max)
            && !self.shard.is_sweeping_flushed()
    }
}
