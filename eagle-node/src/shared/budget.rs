//! The memory budget: lock-free accounting of all cores' usage against `maxmemory`.
//!
//! While there is a limit, each core adds the change in its usage at the end of an event loop turn,
//! once that has reached `publish_step`. So the total is nearly exact, and one turn late.
//! `eagle_shard::memory::limit` defines what counts.
//!
//! If the limit is exceeded because it was lowered, all cores *shrink* together: each retains the
//! same fraction of its usage. The next shrink round starts once every core has finished.

pub mod physical;

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use eagle_shard::EvictAbility;

/// The minimum interval between two requests to all cores to evict, in microseconds.
const RECLAIM_EVERY_US: u64 = 2_000;
/// The eviction levels that cores can report, from most to least. A core can evict now and should
/// do so for other cores (`Preferred`), can evict now (`Now`), or has keys
/// that it cannot evict yet (`Later`).
const EVICT_LEVELS: [EvictAbility; 3] =
    [EvictAbility::Preferred, EvictAbility::Now, EvictAbility::Later];

/// The denominator of [`ShrinkRound::retained`].
const FRACTION_ONE: u64 = 1 << 32;

/// By how many bytes a core's usage may differ from what it has published. All cores write the
/// same counters, which would be contended in each turn. Under a small limit it is exact.
pub(crate) fn publish_step(limit: u64, cores: u16) -> u64 {
    const ERROR_DIVISOR: u64 = 1024;
    const ERROR_BYTES: std::ops::Range<u64> = 32 << 10..4 << 20;
    let error = (limit / ERROR_DIVISOR).min(ERROR_BYTES.end);
    if error < ERROR_BYTES.start { 0 } else { error / u64::from(cores) }
}

/// The total memory usage of all cores.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct NodeMemoryBudget {
    /// The total, in bytes.
    used_bytes: AtomicU64,
    /// With tiering, bytes of the total that cannot move to the disk.
    index_bytes: AtomicU64,
    /// The number of cores that can free memory.
    freeing_cores: AtomicU32,
    /// The number of cores with at least each eviction level, in the order of [`EVICT_LEVELS`].
    evictors: [AtomicU32; 3],
    /// When all cores were last asked to evict, in monotonic microseconds.
    reclaimed_us: AtomicU64,
    /// The number of cores that are freeing the data of `FLUSHDB` or `FLUSHALL` in the background.
    cores_freeing_flushed: AtomicU32,
    /// When the limit was exceeded, in monotonic microseconds; 0 if it is not.
    exceeded_since_us: AtomicU64,
    /// The total time above the limit before that, in microseconds.
    exceeded_us: AtomicU64,
    /// The last shrink round, encoded by [`ShrinkRound::to_bits`].
    shrink_round: AtomicU64,
}

/// A round in which all cores shrink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShrinkRound {
    /// The round number, which wraps around.
    pub number: u16,
    /// The number of cores that have finished.
    done: u16,
    /// The fraction of its memory that each core retains, out of [`FRACTION_ONE`].
    retained: u32,
}

impl ShrinkRound {
    const fn to_bits(self) -> u64 {
        (self.number as u64) << 48 | (self.done as u64) << 32 | self.retained as u64
    }

    const fn from_bits(bits: u64) -> Self {
        Self { number: (bits >> 48) as u16, done: (bits >> 32) as u16, retained: bits as u32 }
    }

    /// Whether some of the `cores` cores have not finished yet.
    #[must_use]
    pub const fn is_in_progress(self, cores: u16) -> bool {
        self.number > 0 && self.done < cores
    }

    /// The target size of a core that uses `bytes`.
    #[must_use]
    pub fn target_for(self, bytes: u64) -> u64 {
        (u128::from(bytes) * u128::from(self.retained) / u128::from(FRACTION_ONE)) as u64
    }
}

/// A core's usage, as it last published it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreUsage {
    /// The bytes in use.
    pub bytes: u64,
    /// With tiering, the bytes that cannot move to the disk.
    pub index_bytes: u64,
    /// Whether it can free memory.
    pub can_free: bool,
    /// How much it can free by eviction or, with tiering, by moving data to the disk.
    pub evict_ability: EvictAbility,
    /// Whether some of it was flushed, and will be freed automatically.
    pub is_freeing_flushed: bool,
}

impl CoreUsage {
    /// Whether only their sizes differ, by at most `step` bytes.
    pub(crate) fn is_close_to(self, other: Self, step: u64) -> bool {
        let Self { bytes, index_bytes, .. } = other;
        self.bytes.abs_diff(bytes) <= step
            && self.index_bytes.abs_diff(index_bytes) <= step
            && Self { bytes, index_bytes, ..self } == other
    }
}

impl NodeMemoryBudget {
    /// Replaces a core's previously published usage.
    pub fn replace(&self, before: CoreUsage, usage: CoreUsage) {
        let count = |cores: &AtomicU32, before: bool, now: bool| {
            if before != now {
                cores.fetch_add(if now { 1 } else { u32::MAX }, Ordering::Relaxed);
            }
        };
        count(&self.freeing_cores, before.can_free, usage.can_free);
        count(&self.cores_freeing_flushed, before.is_freeing_flushed, usage.is_freeing_flushed);
        for (cores, level) in self.evictors.iter().zip(EVICT_LEVELS) {
            count(cores, before.evict_ability >= level, usage.evict_ability >= level);
        }
        if before.index_bytes != usage.index_bytes {
            let change = usage.index_bytes.wrapping_sub(before.index_bytes);
            self.index_bytes.fetch_add(change, Ordering::Relaxed);
        }
        // Update this last, so that a core that sees new keys also sees that they can be evicted.
        if before.bytes != usage.bytes {
            self.used_bytes.fetch_add(usage.bytes.wrapping_sub(before.bytes), Ordering::Release);
        }
    }

    /// The highest eviction level of any core other than the one that published `usage`.
    pub fn evict_ability_elsewhere(&self, usage: CoreUsage) -> EvictAbility {
        let has_other = |(cores, level): &(&AtomicU32, EvictAbility)| {
            cores.load(Ordering::Relaxed) > u32::from(usage.evict_ability >= *level)
        };
        let found = self.evictors.iter().zip(EVICT_LEVELS).find(has_other);
        found.map_or(EvictAbility::Nothing, |(_, level)| level)
    }

    /// Whether the caller should ask all cores to evict, because no core has just done so.
    pub fn begin_reclaim(&self, now_us: u64) -> bool {
        let (last_us, order) = (self.reclaimed_us.load(Ordering::Relaxed), Ordering::Relaxed);
        now_us >= last_us + RECLAIM_EVERY_US
            && self.reclaimed_us.compare_exchange(last_us, now_us, order, order).is_ok()
    }

    /// Records whether usage exceeds `limit` (0 for none).
    pub fn record_excess(&self, limit: u64, now_us: u64) {
        let exceeds = limit > 0 && self.used_bytes() > limit;
        let since_us = self.exceeded_since_us.load(Ordering::Relaxed);
        if exceeds == (since_us > 0) {
            return;
        }
        let (next, order) = (if exceeds { now_us } else { 0 }, Ordering::Relaxed);
        let has_won = self.exceeded_since_us.compare_exchange(since_us, next, order, order).is_ok();
        if has_won && !exceeds {
            self.exceeded_us.fetch_add(now_us.saturating_sub(since_us), Ordering::Relaxed);
        }
    }

    /// The time above the limit in microseconds: currently, and in total.
    pub fn exceeded_us(&self, now_us: u64) -> (u64, u64) {
        let since_us = self.exceeded_since_us.load(Ordering::Relaxed);
        let current = if since_us > 0 { now_us.saturating_sub(since_us) } else { 0 };
        (current, current + self.exceeded_us.load(Ordering::Relaxed))
    }

    /// The last shrink round, which may still be in progress.
    pub fn shrink_round(&self) -> ShrinkRound {
        ShrinkRound::from_bits(self.shrink_round.load(Ordering::Relaxed))
    }

    /// Records that a core has finished the round.
    pub fn finish_shrinking(&self) {
        self.shrink_round.fetch_add(
            ShrinkRound { number: 0, done: 1, retained: 0 }.to_bits(),
            Ordering::Relaxed,
        );
    }

    /// Starts a round in which `cores` cores shrink from `used` bytes to `limit`, unless one is in
    /// progress.
    pub fn start_shrink_round(&self, cores: u16, used: u64, limit: u64) {
        let last = self.shrink_round();
        if last.is_in_progress(cores) {
            return;
        }
        let retained =
            (u128::from(limit) * u128::from(FRACTION_ONE) / u128::from(used.max(1))) as u64;
        let retained = u32::try_from(retained).unwrap_or(u32::MAX);
        let next = ShrinkRound { number: last.number.wrapping_add(1).max(1), done: 0, retained };
        let order = Ordering::Relaxed;
        // Another core may have started it.
        let _ = self.shrink_round.compare_exchange(last.to_bits(), next.to_bits(), order, order);
    }

    /// The bytes that all cores use.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Acquire)
    }

    /// With tiering, the bytes of all cores that cannot move to the disk.
    pub fn index_bytes(&self) -> u64 {
        self.index_bytes.load(Ordering::Relaxed)
    }

    /// Whether a core other than the one that published `usage` can free memory.
    pub fn can_free_elsewhere(&self, usage: CoreUsage) -> bool {
        self.freeing_cores.load(Ordering::Relaxed) > u32::from(usage.can_free)
    }

    /// Whether any core is freeing flushed data.
    pub fn is_any_freeing_flushed(&self) -> bool {
        self.cores_freeing_flushed.load(Ordering::Relaxed) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_beyond_the_limit_is_added_up() {
        // The excess starts, is read while it lasts, ends, and starts again. Removing the limit
        // also ends it.
        let budget = NodeMemoryBudget::default();
        budget.replace(CoreUsage::default(), CoreUsage { bytes: 100, ..CoreUsage::default() });
        budget.record_excess(100, 1_000);
        assert_eq!(budget.exceeded_us(2_000), (0, 0));
        budget.record_excess(99, 3_000);
        budget.record_excess(99, 4_000);
        assert_eq!(budget.exceeded_us(5_000), (2_000, 2_000));
        budget.record_excess(100, 6_000);
        assert_eq!(budget.exceeded_us(7_000), (0, 3_000));
        budget.record_excess(50, 8_000);
        budget.record_excess(0, 9_000);
        assert_eq!(budget.exceeded_us(9_000), (0, 4_000));
    }

    #[test]
    fn all_cores_shrink_by_the_same_fraction() {
        // The second core is late, and no new round starts meanwhile.
        let budget = NodeMemoryBudget::default();
        budget.start_shrink_round(2, 100, 60);
        let first = budget.shrink_round();
        assert!((29..=30).contains(&first.target_for(50)));
        budget.finish_shrinking();
        budget.start_shrink_round(2, 80, 60);
        assert_eq!(budget.shrink_round().number, first.number);
        budget.finish_shrinking();
        budget.start_shrink_round(2, 80, 60);
        assert_eq!(budget.shrink_round().number, first.number + 1);
        assert!((59..=60).contains(&budget.shrink_round().target_for(80)));
    }

    #[test]
    fn published_usage_replaces_the_previous_one() {
        // The total always matches the usage of two cores as they grow and shrink.
        let budget = NodeMemoryBudget::default();
        let mut usages = [CoreUsage::default(); 2];
        for (core, bytes, can_free) in
            [(0, 100, true), (1, 50, false), (0, 10, true), (1, 0, true), (0, 7, false)]
        {
            let evict_ability = if can_free { EvictAbility::Now } else { EvictAbility::Later };
            let is_freeing_flushed = bytes == 0;
            let usage = CoreUsage {
                bytes,
                index_bytes: bytes / 2,
                can_free,
                evict_ability,
                is_freeing_flushed,
            };
            budget.replace(std::mem::replace(&mut usages[core], usage), usage);
            assert_eq!(budget.used_bytes(), usages[0].bytes + usages[1].bytes);
            assert_eq!(budget.index_bytes(), usages[0].index_bytes + usages[1].index_bytes);
            assert_eq!(budget.can_free_elsewhere(usages[0]), usages[1].can_free);
            assert_eq!(budget.can_free_elsewhere(usages[1]), usages[0].can_free);
            assert_eq!(budget.evict_ability_elsewhere(usages[0]), usages[1].evict_ability);
            assert_eq!(
                budget.is_any_freeing_flushed(),
                usages.iter().any(|usage| usage.is_freeing_flushed)
            );
        }
    }
}
