//! The physical budget: how much memory the whole process may take, in any role. `maxmemory` only
//! counts the live data, and says when to evict.
//!
//! ```text
//!  0                                                                            limit
//!  ├─ live data ──────────────────┬─ overhead ─┬─ allowance for the surplus ─┬─ margin ─┤
//!                                                       compaction hurries ▲ ▲ writers wait
//! ```
//!
//! The shards count their live data and their *surplus* ([`MemoryFootprint`]). The *overhead* is
//! the rest of the process's anonymous memory: buffers, running commands, and what the allocator
//! retains. It is measured, so nothing is forgotten.
//!
//! There are two limits. At the *hard* one, that of the cgroup or the machine, the kernel kills the
//! process. The *soft* one is a quarter above `maxmemory`, and is what an operator plans with.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use eagle_shard::memory::footprint::MemoryFootprint;

/// The soft limit exceeds `maxmemory` by this fraction, and at least by these bytes.
const SLACK_DIVISOR: u64 = 4;
const SLACK_BYTES_MIN: u64 = 48 << 20;
const SLACK_BYTES_PER_SHARD: u64 = 12 << 20;
/// The margin is for the kernel, the program's code, and the writes between two checks: a fraction
/// of the limit, and twice that again up to these bytes.
const MARGIN_DIVISOR: u64 = 32;
const MARGIN_BYTES: u64 = 8 << 20;
/// The least allowance under each limit, as a fraction of the data. Compaction then copies about 8
/// or 16 bytes for each that it frees.
const SOFT_SURPLUS_DIVISOR: u64 = 16;
const HARD_SURPLUS_DIVISOR: u64 = 32;
/// The same in bytes, under the soft limit. Less would only cause more syncs.
const SOFT_SURPLUS_BYTES_MIN: u64 = 8 << 20;
/// The overhead displaces at most this fraction of a cache.
const DISPLACED_DIVISOR: u64 = 8;
/// The versions of moved records may exceed `maxmemory` by this fraction, which suffices for
/// records from 48 bytes. In a cgroup, they leave so many bytes for the overhead.
const VERSIONS_DIVISOR: u64 = 10;
const VERSIONS_OVERHEAD_BYTES: u64 = 32 << 20;
/// A buffer may take this fraction of what the data leaves of the budget, and at least these bytes.
const BUFFER_DIVISOR: u64 = 8;
const BUFFER_BYTES_MIN: u64 = 2 << 20;
/// Each kind of buffer that the cores keep for reuse takes at most this fraction of the budget.
const CORE_BUFFERS_DIVISOR: u64 = 64;

/// The inputs of the budget that several threads provide, in bytes.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct PhysicalMemory {
    live: AtomicU64,
    surplus: AtomicU64,
    /// The measured overhead.
    pub overhead: AtomicU64,
    /// The cgroup's limit; 0 for none.
    pub cgroup_limit: AtomicU64,
    /// The part of the replication stream that waits for the backup's spool or the backlog's spill.
    pub unwritten_stream: AtomicU64,
    shards: AtomicU64,
    /// The dead space that no shard can avoid, in its open extents.
    open_extents: AtomicU64,
}

impl PhysicalMemory {
    pub(crate) fn add_shard(&self, extent_bytes: usize) {
        self.shards.fetch_add(1, Relaxed);
        self.open_extents.fetch_add(2 * extent_bytes as u64, Relaxed);
    }

    /// Replaces a shard's previously published footprint.
    pub(crate) fn replace(&self, before: MemoryFootprint, now: MemoryFootprint) {
        self.live.fetch_add(now.live.wrapping_sub(before.live), Relaxed);
        self.surplus.fetch_add(now.surplus.wrapping_sub(before.surplus), Relaxed);
    }

    /// The footprint of all shards.
    pub fn footprint(&self) -> MemoryFootprint {
        MemoryFootprint { live: self.live.load(Relaxed), surplus: self.surplus.load(Relaxed) }
    }

    /// The DRAM for the index of pools on persistent memory. It does not depend on the measured
    /// overhead, which grows by what the allocator retains of evicted keys.
    pub(crate) fn index_limit(&self, machine: u64) -> Option<u64> {
        let limits = [self.cgroup_limit.load(Relaxed), machine];
        let limit = limits.into_iter().filter(|limit| *limit > 0).min()?;
        Some(limit - SLACK_BYTES_MIN.min(limit / 2))
    }

    /// The budget now. A size is 0 if there is no such limit.
    pub(crate) fn budget(&self, maxmemory: u64, machine: u64, evicts: bool) -> PhysicalBudget {
        let (footprint, cgroup) = (self.footprint(), self.cgroup_limit.load(Relaxed));
        // A replica may have more data than its `maxmemory`.
        let planned = if is_far_above(footprint, maxmemory) { footprint.live } else { maxmemory };
        let slack_min = SLACK_BYTES_MIN.max(SLACK_BYTES_PER_SHARD * self.shards.load(Relaxed));
        PhysicalBudget {
            footprint,
            overhead: self.overhead.load(Relaxed),
            open_extents: self.open_extents.load(Relaxed),
            maxmemory,
            evicts,
            cgroup,
            soft: (maxmemory > 0).then(|| planned + slack_min.max(planned / SLACK_DIVISOR)),
            // A process whose data exceeds a limit evidently has swap.
            hard: [cgroup, machine].into_iter().filter(|limit| *limit > footprint.live).min(),
        }
    }
}

/// Whether the data exceeds `maxmemory` by more than the versions that do not count towards it.
fn is_far_above(footprint: MemoryFootprint, maxmemory: u64) -> bool {
    footprint.live > maxmemory.saturating_add(maxmemory / VERSIONS_DIVISOR)
}

/// The budget at one moment, in bytes. See the [module](self).
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PhysicalBudget {
    pub(crate) footprint: MemoryFootprint,
    overhead: u64,
    open_extents: u64,
    maxmemory: u64,
    evicts: bool,
    cgroup: u64,
    soft: Option<u64>,
    hard: Option<u64>,
}

impl PhysicalBudget {
    /// The lower limit.
    pub(crate) fn limit(&self) -> Option<u64> {
        self.soft.into_iter().chain(self.hard).min()
    }

    pub(crate) fn used(&self) -> u64 {
        self.footprint.live + self.footprint.surplus + self.overhead
    }

    /// Whether this percentage of the lower limit is used.
    pub(crate) fn reaches(&self, percent: u64) -> bool {
        self.limit().is_some_and(|limit| self.used() >= limit / 100 * percent)
    }

    /// The same for the hard limit.
    pub(crate) fn reaches_hard(&self, percent: u64) -> bool {
        Self { soft: None, ..*self }.reaches(percent)
    }

    /// Whether the footprint exceeds a limit as it was configured. [`Self::limit`] does not show
    /// that, because it yields to the data. `maxmemory` is 0 if the node does not enforce it.
    pub(crate) fn is_exceeded(&self, maxmemory: u64) -> bool {
        self.reaches(100)
            || (1..self.used()).contains(&self.cgroup)
            || maxmemory > 0 && is_far_above(self.footprint, maxmemory)
    }

    /// What a limit leaves for the surplus.
    fn left_of(&self, limit: u64) -> u64 {
        without_margin(limit).saturating_sub(self.footprint.live + self.overhead)
    }

    /// The allowance under the soft limit. However large the clients' buffers are, the shards may
    /// use `maxmemory`.
    pub(crate) fn soft_allowance(&self) -> u64 {
        let (live, planned) = (self.footprint.live, self.maxmemory.max(self.footprint.live));
        let beyond = SOFT_SURPLUS_BYTES_MIN.max(planned / SOFT_SURPLUS_DIVISOR) + self.open_extents;
        self.soft.map_or(u64::MAX, |limit| self.left_of(limit).max(planned - live + beyond))
    }

    /// The allowance under the hard limit.
    pub(crate) fn hard_allowance(&self) -> u64 {
        let least = self.footprint.live / HARD_SURPLUS_DIVISOR + self.open_extents;
        self.hard.map_or(u64::MAX, |limit| self.left_of(limit).max(least))
    }

    /// The part of `maxmemory` that a cache leaves unused, because the server's own overhead takes
    /// most of the fifth that a small cgroup has for it. A cache is always full, so it would have
    /// no margin, and compaction would copy most of the data again and again.
    pub(crate) fn displaced_bytes(&self, clients_bytes: u64) -> u64 {
        if !self.fits_cgroup() {
            return 0;
        }
        // No client may cause the eviction of other clients' keys.
        let overhead = self.overhead.saturating_sub(clients_bytes);
        let needed = self.maxmemory + self.maxmemory / SOFT_SURPLUS_DIVISOR + overhead;
        needed.saturating_sub(without_margin(self.cgroup)).min(self.maxmemory / DISPLACED_DIVISOR)
    }

    /// How many bytes of versions, which compaction adds to records, fit beside `maxmemory`. The
    /// measured overhead has no part in this, because `used_memory` would vary with it.
    pub(crate) fn version_bytes_max(&self) -> u64 {
        let needed = self.maxmemory / SOFT_SURPLUS_DIVISOR + VERSIONS_OVERHEAD_BYTES;
        let limit = self.hard.map_or(u64::MAX, without_margin);
        let left = limit.saturating_sub(self.maxmemory).saturating_sub(needed + self.open_extents);
        left.min(self.maxmemory / VERSIONS_DIVISOR)
    }

    /// Whether `maxmemory` is set, to at most four fifths of the cgroup's limit.
    fn fits_cgroup(&self) -> bool {
        (1..=self.cgroup - self.cgroup / 5).contains(&self.maxmemory)
    }

    /// The size of a buffer that could also be on disk, or wait: the backlog of slow replicas, the
    /// queues of the replication stream, an upload.
    pub(crate) fn buffer_bytes_max(&self) -> u64 {
        self.limit().map_or(u64::MAX, |limit| {
            let planned = if self.maxmemory < limit { self.maxmemory } else { 0 };
            BUFFER_BYTES_MIN.max((limit - planned.max(self.footprint.live)) / BUFFER_DIVISOR)
        })
    }

    /// What each of the `cores` may keep of input buffers, and again of empty messages.
    pub(crate) fn core_buffer_bytes(&self, cores: u16) -> u64 {
        self.limit().unwrap_or(u64::MAX) / CORE_BUFFERS_DIVISOR / u64::from(cores)
    }

    /// By how much the live data may grow within the cgroup. `None` if it has no limit, or if
    /// `maxmemory` decides: one of up to four fifths of it, or any below it in a cache, which would
    /// otherwise refuse writes for good before it evicts.
    pub(crate) fn growth_bytes_max(&self) -> Option<u64> {
        let live = self.footprint.live;
        let is_planned =
            self.fits_cgroup() || self.evicts && (1..self.cgroup).contains(&self.maxmemory);
        (self.cgroup > 0 && !is_planned).then(|| {
            // Twice the least allowance, so that a replica with more overhead has room too.
            let surplus = 2 * live / HARD_SURPLUS_DIVISOR + self.open_extents;
            // Buffers alone refuse nothing.
            let certain = (self.cgroup / 2).saturating_sub(live);
            self.left_of(self.cgroup).saturating_sub(surplus).max(certain)
        })
    }
}

fn without_margin(limit: u64) -> u64 {
    limit - limit / MARGIN_DIVISOR - MARGIN_BYTES.min(limit / MARGIN_DIVISOR * 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All sizes are in MiB.
    fn budget(maxmemory: u64, cgroup: u64, live: u64, overhead: u64) -> PhysicalBudget {
        let memory = PhysicalMemory::default();
        memory.add_shard(512 << 10);
        memory
            .replace(MemoryFootprint::default(), MemoryFootprint { live: live << 20, surplus: 0 });
        memory.overhead.store(overhead << 20, Relaxed);
        memory.cgroup_limit.store(cgroup << 20, Relaxed);
        memory.budget(maxmemory << 20, 4096 << 20, false)
    }

    #[test]
    fn the_lowest_limit_applies() {
        // The machine, the cgroup, `maxmemory` large and small, a replica beyond it, and swap.
        let cases = [(0, 0, 0), (0, 128, 0), (400, 1024, 0), (8, 0, 0), (8, 0, 800), (0, 128, 200)];
        let limits = cases.map(|(max, cgroup, live)| budget(max, cgroup, live, 0).limit());
        assert_eq!(limits, [4096, 128, 500, 56, 1000, 4096].map(|mib| Some(mib << 20)));
    }

    #[test]
    fn overhead_displaces_the_surplus_down_to_a_minimum() {
        // Only the hard limit takes away a part of `maxmemory`.
        let budgets = [10, 40, 500].map(|overhead| budget(204, 256, 160, overhead));
        assert_eq!(budgets.map(|it| it.hard_allowance() >> 20), [70, 40, 6]);
        assert_eq!(budgets.map(|it| it.soft_allowance() >> 20), [69, 57, 57]);
    }

    #[test]
    fn only_data_that_fills_a_cgroup_is_refused() {
        // Neither the machine's memory nor buffers do that, and a suitable `maxmemory` comes first.
        let is_refused = |budget: PhysicalBudget| budget.growth_bytes_max() == Some(0);
        assert!(is_refused(budget(0, 256, 220, 10)) && is_refused(budget(250, 256, 220, 10)));
        assert!(!is_refused(budget(0, 256, 205, 10)) && !is_refused(budget(0, 256, 100, 150)));
        let cache = |maxmemory| PhysicalBudget { evicts: true, ..budget(maxmemory, 256, 220, 10) };
        assert_eq!([0, 230, 300].map(cache).map(is_refused), [true, false, true]);
        assert!(!is_refused(budget(204, 256, 204, 50)) && !is_refused(budget(0, 0, 4090, 10)));
    }
}
