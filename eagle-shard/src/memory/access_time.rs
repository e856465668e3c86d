//! Access stamps: a key's LRU time or LFU count, in 10 bits of its index entry, so that it costs no
//! extra memory.
//!
//! ```text
//!  9     8 7 6             0
//!  ├───────┼────────────────┤
//!  │ 0     │ second mod 256 │   LRU, level 0: the time of the last access
//!  │ level+1 │ unit mod 128 │   LRU, levels 1 to 6: the same in units of 8 s to 36 hours
//!  │ epoch │ count          │   LFU: Redis' counter; epoch: when it last decayed, mod 4
//!  └───────┴────────────────┘
//! ```
//!
//! **LRU** stamps are kept under all policies except the two LFU ones. An access stores the current
//! second, and only if that changes the bits, so a hot key's entry is written once a second. Stamps
//! wrap around, so an aging pass must visit the whole index at least every [`AGING_PERIOD_SECONDS`]
//! ([`AccessMetric::age_stamp`]). It moves long-idle keys to the next level, whose unit is at most
//! a twelfth of the idle time, and clamps keys that are older than the last level can represent.
//!
//! **LFU** uses a logarithmic counter that behaves like Redis': an access increments it with a
//! probability that falls with the count and `lfu-log-factor`, and it is decremented every
//! `lfu-decay-time` minutes. Redis stores the minute of the last access in 16 bits next to the
//! count. Here two bits cover the last three decays, and the aging pass applies older ones.
//!
//! When the policy switches between LRU and LFU, all stamps are reset: to the current time, or to
//! Redis' initial count.
//!
//! Aging reads 8 bytes per key per minute, as background work. Redis has 24 bits in each object,
//! and shows them with `OBJECT IDLETIME` and `OBJECT FREQ`.

use crate::call::UnixMs;

/// A pass of aging must visit each entry at least once in this time.
pub(crate) const AGING_PERIOD_SECONDS: u64 = 128;

/// One level of LRU stamps.
#[derive(Clone, Copy)]
struct StampLevel {
    /// Its lowest stamp.
    first: u16,
    /// Selects the time in a stamp.
    mask: u64,
    /// Log2 of a unit's length in seconds.
    unit_bits: u32,
    /// The idle time at which a stamp moves to the next level, or is clamped.
    seconds_max: u64,
    /// Granularity of reported idle times in seconds: a round number that is at least a unit.
    reported_seconds: u64,
}

impl StampLevel {
    const fn new(level: u16, unit_bits: u32, units_max: u64, reported_seconds: u64) -> Self {
        let (first, mask) = match level {
            0 => (0, STAMP_MASK),
            _ => ((level + 1) << COARSE_BITS, (1 << COARSE_BITS) - 1),
        };
        // A stamp does not wrap before the next pass.
        assert!(((units_max + 1) << unit_bits) + AGING_PERIOD_SECONDS < (mask - 1) << unit_bits);
        Self { first, mask, unit_bits, seconds_max: units_max << unit_bits, reported_seconds }
    }

    #[inline]
    const fn of(stamp: u16) -> Self {
        LEVELS[(stamp as usize >> COARSE_BITS & 7).saturating_sub(1)]
    }
}

const LEVELS: [StampLevel; 7] = [
    StampLevel::new(0, 0, 120, 1),
    StampLevel::new(1, 3, 108, 10),
    StampLevel::new(2, 6, 120, 100),
    StampLevel::new(3, 9, 123, 600),
    StampLevel::new(4, 12, 123, 2 * 3600),
    StampLevel::new(5, 15, 123, 12 * 3600),
    StampLevel::new(6, 17, 123, 48 * 3600),
];
/// The longest idle time that can be represented: about 186 days.
pub const IDLE_SECONDS_MAX: u64 = LEVELS[6].seconds_max;

/// The bits of a count, or of the time on level 0.
const STAMP_BITS: u32 = 8;
const STAMP_MASK: u64 = (1 << STAMP_BITS) - 1;
/// The bits of the time on the other levels.
const COARSE_BITS: u32 = 7;

// The two epoch bits do not wrap before the next pass, with at most one decay a minute.
const _: () = assert!(AGING_PERIOD_SECONDS < 3 * 60);

/// The count of a new key (`LFU_INIT_VAL`).
const INITIAL_COUNT: u8 = 5;

/// The meaning of access stamps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum AccessMetric {
    /// Time of the last access.
    #[default]
    Lru,
    /// Access frequency.
    Lfu {
        /// The larger it is, the more accesses a count represents (`lfu-log-factor`).
        log_factor: u32,
        /// Minutes after which a count is decremented (`lfu-decay-time`), 0 for never.
        decay_minutes: u32,
    },
}

/// A key's LRU or LFU information, as servers exchange it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessInfo {
    /// Idle time in seconds.
    IdleSeconds(u64),
    /// The count on Redis' logarithmic scale.
    LfuCount(u8),
}

impl AccessMetric {
    /// Converts another server's access information to a stamp. `None` if it is for the other
    /// metric.
    pub(crate) fn import_stamp(self, info: AccessInfo, now: UnixMs) -> Option<u16> {
        match (self, info) {
            (Self::Lru, AccessInfo::IdleSeconds(seconds)) => Some(stamp_for_idle(now, seconds)),
            (Self::Lfu { decay_minutes, .. }, AccessInfo::LfuCount(count)) => {
                Some(lfu_stamp(epoch(now, decay_minutes), count))
            }
            _ => None,
        }
    }

    /// The inverse of that.
    pub(crate) fn export_stamp(self, stamp: u16, now: UnixMs) -> AccessInfo {
        match self {
            Self::Lru => AccessInfo::IdleSeconds(idle_seconds(stamp, now)),
            Self::Lfu { decay_minutes, .. } => {
                AccessInfo::LfuCount(decayed_count(stamp, now, decay_minutes))
            }
        }
    }

    /// Stamps get colder only at multiples of this time, in milliseconds.
    pub(crate) fn tick_ms(self) -> u64 {
        match self {
            Self::Lru => 1000,
            Self::Lfu { decay_minutes, .. } => u64::from(decay_minutes.max(1)) * 60_000,
        }
    }

    /// The stamp of a new key.
    #[inline]
    pub(crate) fn initial_stamp(self, now: UnixMs) -> u16 {
        match self {
            Self::Lru => second_stamp(now),
            Self::Lfu { decay_minutes, .. } => lfu_stamp(epoch(now, decay_minutes), INITIAL_COUNT),
        }
    }

    /// The new stamp of a key that is accessed now.
    #[inline]
    pub(crate) fn on_access(self, stamp: u16, now: UnixMs, rng: &mut fastrand::Rng) -> u16 {
        match self {
            Self::Lru => second_stamp(now),
            Self::Lfu { log_factor, decay_minutes } => {
                let count = decayed_count(stamp, now, decay_minutes);
                lfu_stamp(epoch(now, decay_minutes), incremented(count, log_factor, rng))
            }
        }
    }

    /// Re-encodes a stamp so that it stays valid until the next pass.
    #[inline]
    pub(crate) fn age_stamp(self, stamp: u16, now: UnixMs) -> u16 {
        match self {
            Self::Lru => {
                let idle = idle_seconds(stamp, now);
                if idle < StampLevel::of(stamp).seconds_max {
                    stamp
                } else {
                    stamp_for_idle(now, idle)
                }
            }
            Self::Lfu { decay_minutes, .. } => {
                lfu_stamp(epoch(now, decay_minutes), decayed_count(stamp, now, decay_minutes))
            }
        }
    }

    /// The eviction score: the higher, the better the victim.
    #[inline]
    pub(crate) fn coldness(self, stamp: u16, now: UnixMs) -> u64 {
        match self {
            Self::Lru => idle_seconds(stamp, now),
            Self::Lfu { decay_minutes, .. } => {
                u64::from(u8::MAX - decayed_count(stamp, now, decay_minutes))
            }
        }
    }
}

/// The LRU stamp of a key that is accessed now.
#[inline]
fn second_stamp(now: UnixMs) -> u16 {
    ((now.0 / 1000) & STAMP_MASK) as u16
}

/// The LRU stamp of a key that was last accessed `idle_seconds` ago.
pub(crate) fn stamp_for_idle(now: UnixMs, idle_seconds: u64) -> u16 {
    let second = now.0 / 1000;
    let idle = idle_seconds.min(IDLE_SECONDS_MAX).min(second);
    let level = LEVELS.iter().find(|level| idle < level.seconds_max).unwrap_or(&LEVELS[6]);
    level.first | (((second - idle) >> level.unit_bits) & level.mask) as u16
}

/// The idle time of an LRU stamp in seconds, counted from the end of its unit.
#[inline]
pub(crate) fn idle_seconds(stamp: u16, now: UnixMs) -> u64 {
    let StampLevel { unit_bits, mask, .. } = StampLevel::of(stamp);
    seconds_since(stamp, (unit_bits, mask), now)
}

#[inline]
fn seconds_since(stamp: u16, (unit_bits, mask): (u32, u64), now: UnixMs) -> u64 {
    let second = now.0 / 1000;
    let units = (second >> unit_bits).wrapping_sub(u64::from(stamp)) & mask;
    let within = second & ((1 << unit_bits) - 1);
    // An access within the current unit counts as now.
    if units == 0 { 0 } else { ((units - 1) << unit_bits) + within + 1 }
}

/// Converts an LRU stamp of EagleDB 0.4.0, which had four levels of 256 stamps each.
pub(crate) fn from_four_levels(stamp: u16, now: UnixMs) -> u16 {
    let unit_bits = [0, 3, 6, 10][usize::from(stamp >> STAMP_BITS & 3)];
    stamp_for_idle(now, seconds_since(stamp, (unit_bits, STAMP_MASK), now))
}

/// The idle time reported to clients, rounded to the stamp's precision.
pub(crate) fn reported_idle_seconds(stamp: u16, now: UnixMs) -> u64 {
    let StampLevel { unit_bits, reported_seconds: step, .. } = StampLevel::of(stamp);
    (idle_seconds(stamp, now) + (1 << unit_bits) / 2 + step / 2) / step * step
}

/// The count of an LFU stamp, after decay up to now.
#[inline]
pub(crate) fn decayed_count(stamp: u16, now: UnixMs, decay_minutes: u32) -> u8 {
    let decays = if decay_minutes == 0 {
        0
    } else {
        epoch(now, decay_minutes).wrapping_sub(stamp >> STAMP_BITS) & 3
    };
    (stamp as u8).saturating_sub(decays as u8)
}

/// How often counts have decayed up to now, mod 4.
#[inline]
fn epoch(now: UnixMs, decay_minutes: u32) -> u16 {
    if decay_minutes == 0 { 0 } else { ((now.0 / (u64::from(decay_minutes) * 60_000)) & 3) as u16 }
}

#[inline]
const fn lfu_stamp(epoch: u16, count: u8) -> u16 {
    (epoch << STAMP_BITS) | count as u16
}

/// Counts an access: always for a low count, and with falling probability for higher ones.
#[inline]
fn incremented(count: u8, log_factor: u32, rng: &mut fastrand::Rng) -> u8 {
    let above = u64::from(count.saturating_sub(INITIAL_COUNT));
    let is_counted = rng.u64(..) <= u64::MAX / (above * u64::from(log_factor) + 1);
    count.saturating_add(u8::from(is_counted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_is_exact_for_minutes_and_to_a_tenth_for_months() {
        // With an aging pass at least every AGING_PERIOD_SECONDS, the error stays within these
        // bounds.
        let start = 1_700_000_123_456;
        for phase in [0, 1, 255, 511, 777] {
            let begin = UnixMs(start + phase * 1000);
            let mut stamp = AccessMetric::Lru.initial_stamp(begin);
            let passes =
                (1024..IDLE_SECONDS_MAX + 1_000_000).step_by(AGING_PERIOD_SECONDS as usize);
            for second in (0..1024).chain(passes) {
                let now = UnixMs(begin.0 + second * 1000);
                if second % AGING_PERIOD_SECONDS == 0 {
                    stamp = AccessMetric::Lru.age_stamp(stamp, now);
                }
                let idle = idle_seconds(stamp, now);
                if second < LEVELS[0].seconds_max {
                    assert_eq!(idle, second);
                } else if second < IDLE_SECONDS_MAX {
                    assert!(
                        idle.abs_diff(second) <= second / 10,
                        "{idle} s shown after {second} s"
                    );
                } else {
                    assert!(
                        idle >= IDLE_SECONDS_MAX - (2 << LEVELS[6].unit_bits),
                        "{idle} s shown after {second} s"
                    );
                }
            }
        }
    }

    #[test]
    fn idle_time_given_is_idle_time_shown() {
        // RESTORE with IDLETIME, and keys moved between shards, keep their age to within a sixth.
        let now = UnixMs(1_700_000_000_000);
        for idle in [0, 1, 100, 255, 256, 1000, 86_400, IDLE_SECONDS_MAX, 1 << 40] {
            let shown = idle_seconds(stamp_for_idle(now, idle), now);
            let idle = idle.min(IDLE_SECONDS_MAX);
            assert!(shown.abs_diff(idle) <= idle / 6, "{idle} shown as {shown}");
        }
        // A round number is reported unchanged, whenever it is set.
        for second in 0..3000 {
            let now = UnixMs(1_700_000_000_000 + 1000 * second);
            for idle in [0, 1, 119, 120, 500, 1000, 1800, 15_000, 86_400, 30 * 86_400, 180 * 86_400]
            {
                assert_eq!(reported_idle_seconds(stamp_for_idle(now, idle), now), idle);
            }
        }
    }

    #[test]
    fn counts_grow_as_redis_documents() {
        // The table in redis.conf: counts after a number of hits, by factor. Randomness causes
        // small deviations.
        let mut rng = fastrand::Rng::with_seed(5);
        for (log_factor, hits, count) in [
            (0, 100, 104),
            (0, 1000, 255),
            (1, 100, 18),
            (1, 1000, 49),
            (10, 100, 10),
            (10, 1000, 18),
            (100, 1000, 11),
        ] {
            let metric = AccessMetric::Lfu { log_factor, decay_minutes: 0 };
            let rounds = 50;
            let total: u32 = (0..rounds)
                .map(|_| {
                    let mut stamp = metric.initial_stamp(UnixMs(0));
                    (0..hits).for_each(|_| stamp = metric.on_access(stamp, UnixMs(0), &mut rng));
                    u32::from(decayed_count(stamp, UnixMs(0), 0))
                })
                .sum();
            let mean = total / rounds;
            assert!(
                mean.abs_diff(count) <= 2,
                "factor {log_factor}, {hits} hits: {mean}, not {count}"
            );
        }
    }

    #[test]
    fn counts_decay_once_a_period() {
        // It makes no difference whether an entry is updated by an access, by aging, or not at all
        // for three periods.
        let (minute, start) = (60_000, 1_700_000_040_000);
        for decay_minutes in [1, 2, 5] {
            let metric = AccessMetric::Lfu { log_factor: 10, decay_minutes };
            let period = minute * u64::from(decay_minutes);
            let begin = start / period * period;
            let mut stamp = lfu_stamp(epoch(UnixMs(begin), decay_minutes), 200);
            for ms in (0..300 * period).step_by(10_000) {
                let now = UnixMs(begin + ms);
                if ms % (AGING_PERIOD_SECONDS / 2 * 1000) < 10_000 {
                    stamp = metric.age_stamp(stamp, now);
                }
                let count = u64::from(decayed_count(stamp, now, decay_minutes));
                assert_eq!(
                    count,
                    200_u64.saturating_sub(ms / period),
                    "after {ms} ms of periods of {period}"
                );
            }
        }
    }
}
