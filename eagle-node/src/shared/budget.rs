//! The budget is what all cores take together of the memory that the node may take (`maxmemory`),
//! without a lock.
//!
//! Each core adds what it has come to take since it last did so, at the end of a turn in which that
//! changed and only while there is a limit; so the sum is as exact as the cores' own accounts are,
//! a turn late. What counts is said in `eagle_shard::memory::limit`.
//!
//! If more is used than may be, because the limit was lowered, all cores *shrink* together: each
//! keeps the same part of what it takes. The next shrinking begins when each core has done its
//! part.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use eagle_shard::Reclaimable;

/// Microseconds from one request to all cores to evict to the next, at least.
const RECLAIM_EVERY_US: u64 = 2_000;
/// What cores may report about their keys, from the most to the least.
const RECLAIMABLE: [Reclaimable; 3] = [Reclaimable::Surplus, Reclaimable::Now, Reclaimable::Later];

/// Parts of a whole in which [`Shrinking::kept`] counts.
const WHOLE: u64 = 1 << 32;

/// What all cores take together.
#[derive(Debug, Default)]
pub struct Budget {
    /// Bytes.
    used: AtomicU64,
    /// Bytes of them that will be free without anybody's doing: a medium is to be written or synced
    /// first.
    awaited: AtomicU64,
    /// Cores that can make room.
    relievers: AtomicU32,
    /// Cores that can free at least so much by eviction, in the order of [`RECLAIMABLE`].
    evictors: [AtomicU32; 3],
    /// When all cores were last asked to evict, monotonic microseconds.
    reclaimed_us: AtomicU64,
    /// Cores that sweep what was flushed.
    sweepers: AtomicU32,
    /// Keys evicted.
    evicted: AtomicU64,
    /// Since when more is used than may be, monotonic microseconds; 0: it is not.
    exceeded_since_us: AtomicU64,
    /// How long more was used before that, in microseconds.
    exceeded_us: AtomicU64,
    /// The last shrinking, as [`Shrinking::to_bits`] has it.
    shrinking: AtomicU64,
}

/// A time in which all cores shrink.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shrinking {
    /// Which it is; wraps around.
    pub number: u16,
    /// Cores that have done their part.
    done: u16,
    /// What each core keeps of the memory that it takes, in parts of [`WHOLE`].
    kept: u32,
}

impl Shrinking {
    const fn to_bits(self) -> u64 {
        (self.number as u64) << 48 | (self.done as u64) << 32 | self.kept as u64
    }

    const fn from_bits(bits: u64) -> Self {
        Self { number: (bits >> 48) as u16, done: (bits >> 32) as u16, kept: bits as u32 }
    }

    /// Whether some of so many cores still have a part to do.
    #[must_use]
    pub const fn goes_on(self, cores: u16) -> bool {
        self.number > 0 && self.done < cores
    }

    /// What a core keeps that takes so many bytes.
    #[must_use]
    pub fn kept_of(self, bytes: u64) -> u64 {
        (u128::from(bytes) * u128::from(self.kept) / u128::from(WHOLE)) as u64
    }
}

/// A core's part of it, as it last said.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryPart {
    /// Bytes that it takes.
    pub bytes: u64,
    /// Bytes of them that will be free when its medium is written and synced.
    pub awaited: u64,
    /// Whether it can make room.
    pub can_make_room: bool,
    /// What it can free by eviction.
    pub reclaimable: Reclaimable,
    /// Whether some of it was flushed and will be free without anybody's doing.
    pub is_sweeping: bool,
}

impl Budget {
    /// Replaces what a core said before.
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
        // Last, so that a core that sees new keys also sees that they can be evicted.
        if before.bytes != part.bytes {
            self.used.fetch_add(part.bytes.wrapping_sub(before.bytes), Ordering::Release);
        }
    }

    /// The most that eviction can free on a core other than the one that said `part`.
    pub fn reclaimable_beside(&self, part: MemoryPart) -> Reclaimable {
        let has_other = |(cores, least): &(&AtomicU32, Reclaimable)| {
            cores.load(Ordering::Relaxed) > u32::from(part.reclaimable >= *least)
        };
        let found = self.evictors.iter().zip(RECLAIMABLE).find(has_other);
        found.map_or(Reclaimable::Nothing, |(_, least)| least)
    }

    /// Whether the caller is to ask all cores to evict: no core has done so just now.
    pub fn begin_reclaim(&self, now_us: u64) -> bool {
        let (last_us, order) = (self.reclaimed_us.load(Ordering::Relaxed), Ordering::Relaxed);
        now_us >= last_us + RECLAIM_EVERY_US
            && self.reclaimed_us.compare_exchange(last_us, now_us, order, order).is_ok()
    }

    /// Adds keys that a core evicted; returns how many all have.
    pub fn add_evicted(&self, keys: u64) -> u64 {
        if keys == 0 {
            self.evicted.load(Ordering::Relaxed)
        } else {
            self.evicted.fetch_add(keys, Ordering::Relaxed) + keys
        }
    }

    /// Notes whether more is used than `limit` (0 for none) allows.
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

    /// For how long more has been used than may be: at present, and ever, in microseconds.
    pub fn exceeded_us(&self, now_us: u64) -> (u64, u64) {
        let since_us = self.exceeded_since_us.load(Ordering::Relaxed);
        let present = if since_us > 0 { now_us.saturating_sub(since_us) } else { 0 };
        (present, present + self.exceeded_us.load(Ordering::Relaxed))
    }

    /// The last shrinking, which may go on.
    pub fn shrinking(&self) -> Shrinking {
        Shrinking::from_bits(self.shrinking.load(Ordering::Relaxed))
    }

    /// A core has done its part of it.
    pub fn has_shrunk(&self) {
        self.shrinking
            .fetch_add(Shrinking { number: 0, done: 1, kept: 0 }.to_bits(), Ordering::Relaxed);
    }

    /// Lets `cores` cores shrink from `used` bytes to `limit`, unless some of them still have a
    /// part to do.
    pub fn shrink(&self, cores: u16, used: u64, limit: u64) {
        let last = self.shrinking();
        if last.goes_on(cores) {
            return;
        }
        let kept = (u128::from(limit) * u128::from(WHOLE) / u128::from(used.max(1))) as u64;
        let kept = u32::try_from(kept).unwrap_or(u32::MAX);
        let next = Shrinking { number: last.number.wrapping_add(1).max(1), done: 0, kept };
        let order = Ordering::Relaxed;
        // Another core may have begun it.
        let _ = self.shrinking.compare_exchange(last.to_bits(), next.to_bits(), order, order);
    }

    /// Bytes that all cores take.
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Acquire)
    }

    /// Bytes that will be free without the doing of any core, except what the core that said `part`
    /// awaits.
    pub fn awaited_beside(&self, part: MemoryPart) -> u64 {
        self.awaited.load(Ordering::Relaxed).saturating_sub(part.awaited)
    }

    /// Whether a core other than the one that said `part` can make room.
    pub fn relief_beside(&self, part: MemoryPart) -> bool {
        self.relievers.load(Ordering::Relaxed) > u32::from(part.can_make_room)
    }

    /// Whether a core sweeps what was flushed.
    pub fn is_swept(&self) -> bool {
        self.sweepers.load(Ordering::Relaxed) > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_beyond_the_limit_is_added_up() {
        // Begun, looked at while it lasts, ended, begun again; lifting the limit ends it too.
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
        // The second core comes late, and the third has begun nothing new meanwhile.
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
        // Two cores' parts, growing and shrinking, are always summed up as they are.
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
