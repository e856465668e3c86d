//! The memory budget: lock-free accounting of all cores' usage against `maxmemory`.
//!
//! While there is a limit, each core adds the change in its usage at the end of a turn. So the
//! total is as exact as the cores' own accounting, one turn late. `eagle_shard::memory::limit`
//! defines what counts.
//!
//! If the limit is exceeded because it was lowered, all cores *shrink* together: each retains the
//! same fraction of its usage. The next shrink round starts once every core has finished.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use eagle_shard::Reclaimable;

/// The minimum interval between two requests to all cores to evict, in microseconds.
const RECLAIM_EVERY_US: u64 = 2_000;
/// The eviction levels that cores can report, from most to least.
const RECLAIMABLE: [Reclaimable; 3] = [Reclaimable::Surplus, Reclaimable::Now, Reclaimable::Later];

/// The denominator of [`Shrinking::kept`].
const WHOLE: u64 = 1 << 32;

/// The total memory usage of all cores.
#[derive(Debug, Default)]
pub struct Budget {
    /// The total, in bytes.
    used: AtomicU64,
    /// Bytes of the total that will be freed automatically, once storage is written or synced.
    awaited: AtomicU64,
    /// The number of cores that can free memory.
    relievers: AtomicU32,
    /// The number of cores with at least each eviction level, in the order of [`RECLAIMABLE`].
    evictors: [AtomicU32; 3],
    /// When all cores were last asked to evict, in monotonic microseconds.
    reclaimed_us: AtomicU64,
    /// The number of cores that are freeing flushed data.
    sweepers: AtomicU32,
    /// Keys evicted.
    evicted: AtomicU64,
    /// When the limit was exceeded, in monotonic microseconds; 0 if it is not.
    exceeded_since_us: AtomicU64,
    /// The total time above the limit before that, in microseconds.
    exceeded_us: AtomicU64,
    /// The last shrink round, encoded by [`Shrinking::to_bits`].
    shrinking: AtomicU64,
}

/// A round in which all cores shrink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shrinking {
    /// The round number, which wraps around.
    pub number: u16,
    /// The number of cores that have finished.
    done: u16,
    /// The fraction of its memory that each core retains, out of [`WHOLE`].
    kept: u32,
}

impl Shrinking {
    const fn to_bits(self) -> u64 {
        (self.number as u64) << 48 | (self.done as u64) << 32 | self.kept as u64
    }

    const fn from_bits(bits: u64) -> Self {
        Self { number: (bits >> 48) as u16, done: (bits >> 32) as u16, kept: bits as u32 }
    }

    /// Whether some of the `cores` cores have not finished yet.
    #[must_use]
    pub const fn goes_on(self, cores: u16) -> bool {
        self.number > 0 && self.done < cores
    }

    /// The target size of a core that uses `bytes`.
    #[must_use]
    pub fn kept_of(self, bytes: u64) -> u64 {
        (u128::from(bytes) * u128::from(self.kept) / u128::from(WHOLE)) as u64
    }
}

/// A core's usage, as it last published it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryPart {
    /// The bytes in use.
    pub bytes: u64,
    /// Bytes that will be freed once its storage is written and synced.
    pub awaited: u64,
    /// Whether it can free memory.
    pub can_make_room: bool,
    /// How much it can free by eviction.
    pub reclaimable: Reclaimable,
    /// Whether some of it was flushed, and will be freed automatically.
    pub is_sweeping: bool,
}

impl Budget {
    /// Replaces a core's previously published usage.
    pub fn replace(&self, before: MemoryPart, part: MemoryPart) {
        let count = |cores: &AtomicU32, before: bool, now: bool| {
            if before != now {
                cores.fetch_add(if now { 1 } else { u32::MAX }, Ordering::Relaxed);
            }
        };
        count(&self.relievers, before.can_make_room, part.can_make_room);
        count(&self.sweepers, before.is_sweeping, part.is_sweeping);
        for (cores, least) in self.evictors.iter().zip(RECLAIMABLE) {
            count(cores, before.reclaimable >= least, part.reclaimable >= least);
        }
        if before.awaited != part.awaited {
            self.awaited.fetch_add(part.awaited.wrapping_sub(before.awaited), Ordering::Relaxed);
        }
        // Update this last, so that a core that sees new keys also sees that they can be evicted.
        if before.bytes != part.bytes {
            self.used.fetch_add(part.bytes.wrapping_sub(before.bytes), Ordering::Release);
        }
    }

    /// The highest eviction level of any core other than the one that published `part`.
    pub fn reclaimable_beside(&self, part: MemoryPart) -> Reclaimable {
        let has_other = |(cores, least): &(&AtomicU32, Reclaimable)| {
            cores.load(Ordering::Relaxed) > u32::from(part.reclaimable >= *least)
        };
        let found = self.evictors.iter().zip(RECLAIMABLE).find(has_other);
        found.map_or(Reclaimable::Nothing, |(_, least)| least)
    }

    /// Whether the caller should ask all cores to evict, because no core has just done so.
    pub fn begin_reclaim(&self, now_us: u64) -> bool {
        let (last_us, order) = (self.reclaimed_us.load(Ordering::Relaxed), Ordering::Relaxed);
        now_us >= last_us + RECLAIM_EVERY_US
            && self.reclaimed_us.compare_exchange(last_us, now_us, order, order).is_ok()
    }

    /// Adds a core's evicted keys, and returns the total.
    pub fn add_evicted(&self, keys: u64) -> u64 {
        if keys == 0 {
            self.evicted.load(Ordering::Relaxed)
        } else {
            self.evicted.fetch_add(keys, Ordering::Relaxed) + keys
        }
    }

    /// Records whether usage exceeds `limit` (0 for none).
    pub fn note_excess(&self, limit: u64, now_us: u64) {
        let exceeds = limit > 0 && self.used() > limit;
        let since_us = self.exceeded_since_us.load(Ordering::Relaxed);
        if exceeds == (since_us > 0) {
            return;
        }
        let (next, order) = (if exceeds { now_us } else { 0 }, Ordering::Relaxed);
        let is_ours = self.exceeded_since_us.compare_exchange(since_us, next, order, order).is_ok();
        if is_ours && !exceeds {
            self.exceeded_us.fetch_add(now_us.saturating_sub(since_us), Ordering::Relaxed);
        }
    }

    /// The time above the limit in microseconds: currently, and in total.
    pub fn exceeded_us(&self, now_us: u64) -> (u64, u64) {
        let since_us = self.exceeded_since_us.load(Ordering::Relaxed);
        let present = if since_us > 0 { now_us.saturating_sub(since_us) } else { 0 };
        (present, present + self.exceeded_us.load(Ordering::Relaxed))
    }

    /// The last shrink round, which may still be in progress.
    pub fn shrinking(&self) -> Shrinking {
        Shrinking::from_bits(self.shrinking.load(Ordering::Relaxed))
    }

    /// Records that a core has finished the round.
    pub fn has_shrunk(&self) {
        self.shrinking
            .fetch_add(Shrinking { number: 0, done: 1, kept: 0 }.to_bits(), Ordering::Relaxed);
    }

    /// Starts a round in which `cores` cores shrink from `used` bytes to `limit`, unless one is in
    /// progress.
    pub fn shrink(&self, cores: u16, used: u64, limit: u64) {
        let last = self.shrinking();
        if last.goes_on(cores) {
            return;
        }
        let kept = (u128::from(limit) * u128::from(WHOLE) / u128::from(used.max(1))) as u64;
        let kept = u32::try_from(kept).unwrap_or(u32::MAX);
        let next = Shrinking { number: last.number.wrapping_add(1).max(1), done: 0, kept };
        let order = Ordering::Relaxed;
        // Another core may have started it.
        let _ = self.shrinking.compare_exchange(last.to_bits(), next.to_bits(), order, order);
    }

    /// The bytes that all cores use.
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Acquire)
    }

    /// The bytes that will be freed automatically on cores other than the one that published
    /// `part`.
    pub fn awaited_beside(&self, part: MemoryPart) -> u64 {
        self.awaited.load(Ordering::Relaxed).saturating_sub(part.awaited)
    }

    /// Whether a core other than the one that published `part` can free memory.
    pub fn relief_beside(&self, part: MemoryPart) -> bool {
        self.relievers.load(Ordering::Relaxed) > u32::from(part.can_make_room)
    }

    /// Whether any core is freeing flushed data.
    pub fn is_swept(&self) -> bool {
        self.sweepers.load(Ordering::Relaxed) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_beyond_the_limit_is_added_up() {
        // The excess starts, is read while it lasts, ends, and starts again. Removing the limit
        // also ends it.
        let budget = Budget::default();
        budget.replace(MemoryPart::default(), MemoryPart { bytes: 100, ..MemoryPart::default() });
        budget.note_excess(100, 1_000);
        assert_eq!(budget.exceeded_us(2_000), (0, 0));
        budget.note_excess(99, 3_000);
        budget.note_excess(99, 4_000);
        assert_eq!(budget.exceeded_us(5_000), (2_000, 2_000));
        budget.note_excess(100, 6_000);
        assert_eq!(budget.exceeded_us(7_000), (0, 3_000));
        budget.note_excess(50, 8_000);
        budget.note_excess(0, 9_000);
        assert_eq!(budget.exceeded_us(9_000), (0, 4_000));
    }

    #[test]
    fn all_cores_shrink_by_the_same_part() {
        // The second core is late, and no new round starts meanwhile.
        let budget = Budget::default();
        budget.shrink(2, 100, 60);
        let first = budget.shrinking();
        assert!((29..=30).contains(&first.kept_of(50)));
        budget.has_shrunk();
        budget.shrink(2, 80, 60);
        assert_eq!(budget.shrinking().number, first.number);
        budget.has_shrunk();
        budget.shrink(2, 80, 60);
        assert_eq!(budget.shrinking().number, first.number + 1);
        assert!((59..=60).contains(&budget.shrinking().kept_of(80)));
    }

    #[test]
    fn parts_replace_what_was_there_before() {
        // The total always matches the usage of two cores as they grow and shrink.
        let budget = Budget::default();
        let mut parts = [MemoryPart::default(); 2];
        for (core, bytes, can_make_room) in
            [(0, 100, true), (1, 50, false), (0, 10, true), (1, 0, true), (0, 7, false)]
        {
            let reclaimable = if can_make_room { Reclaimable::Now } else { Reclaimable::Later };
            let (awaited, is_sweeping) = (bytes / 3, bytes == 0);
            let part = MemoryPart { bytes, awaited, can_make_room, reclaimable, is_sweeping };
            budget.replace(std::mem::replace(&mut parts[core], part), part);
            assert_eq!(budget.used(), parts[0].bytes + parts[1].bytes);
            assert_eq!(budget.awaited_beside(parts[0]), parts[1].awaited);
            assert_eq!(budget.relief_beside(parts[0]), parts[1].can_make_room);
            assert_eq!(budget.relief_beside(parts[1]), parts[0].can_make_room);
            assert_eq!(budget.reclaimable_beside(parts[0]), parts[1].reclaimable);
            assert_eq!(budget.is_swept(), parts.iter().any(|part| part.is_sweeping));
        }
    }
}
