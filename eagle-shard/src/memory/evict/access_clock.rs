//! The clock of access stamps (LRU times and LFU counts), and how it survives a restart.
//!
//! A stamp has only the low bits of a time, so it means nothing without its clock. A *checkpoint*,
//! the saved index, therefore records the clock and the metric. The next process continues that
//! clock when it has loaded its data. Downtime does not count as idle time, and no stamp wraps.
//!
//! The clock differs from `idle_clock` by whole periods of LFU decay. Otherwise the counts of one
//! shard would fall before those of the others, and it would evict for all of them meanwhile.

use super::EvictionOrder;
use crate::{
    background::AgingPass,
    call::UnixMs,
    dash::{Dash, IndexEntry, SegmentId},
    memory::access_time::{AccessInfo, AccessMetric, from_four_levels},
    shard::Shard,
};

/// What is needed to read the access stamps of a saved index.
///
/// ```text
///  word 0   bit 63: 1 │ 35: seven levels │ 34: is_resetting │ 33: is_used │ 32: LFU
///           31..0: lfu-decay-time
///  word 1   the upper 32 bits of the time
///  word 2   the lower 32 bits
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SavedAccessClock {
    time: UnixMs,
    metric: AccessMetric,
    /// The policy evicts by the stamps.
    pub(crate) is_used: bool,
    /// Some stamps are still of the other metric.
    is_resetting: bool,
    /// The stamps are the LRU stamps of 0.4.0.
    has_four_levels: bool,
}

const MARKER: u64 = 1 << 63;
/// Valid LRU stamps in the current encoding. [`IS_RESETTING`] is set with it, so that a release
/// that does not know this bit discards the stamps.
const HAS_SEVEN_LEVELS: u64 = 1 << 35;
const IS_RESETTING: u64 = 1 << 34;
const IS_USED: u64 = 1 << 33;
const IS_LFU: u64 = 1 << 32;

const _: () = assert!(MARKER >> eagle_pmem::CollectionId::BITS != 0);

impl SavedAccessClock {
    pub(crate) fn to_words(self) -> [u64; 3] {
        let metric = match self.metric {
            AccessMetric::Lru if self.is_resetting || self.has_four_levels => 0,
            AccessMetric::Lru => HAS_SEVEN_LEVELS | IS_RESETTING,
            AccessMetric::Lfu { decay_minutes, .. } => IS_LFU | u64::from(decay_minutes),
        };
        let flags = IS_USED * u64::from(self.is_used) + IS_RESETTING * u64::from(self.is_resetting);
        [MARKER | flags | metric, self.time.0 >> u32::BITS, u64::from(self.time.0 as u32)]
    }

    /// `None` if the first word is the id of a collection.
    pub(crate) fn from_words([flags, upper, lower]: [u64; 3]) -> Option<Self> {
        let lfu = AccessMetric::Lfu { log_factor: 0, decay_minutes: flags as u32 };
        (flags & MARKER != 0).then_some(Self {
            time: UnixMs(upper << u32::BITS | lower),
            metric: if flags & IS_LFU == 0 { AccessMetric::Lru } else { lfu },
            is_used: flags & IS_USED != 0,
            is_resetting: flags & (IS_RESETTING | HAS_SEVEN_LEVELS) == IS_RESETTING,
            has_four_levels: flags & (IS_LFU | HAS_SEVEN_LEVELS) == 0,
        })
    }

    /// Converts the stamps of a saved index to the current encoding.
    pub(crate) fn convert_stamps(self, index: &mut Dash) {
        let convert = |entry: IndexEntry| {
            entry.with_access_stamp(from_four_levels(entry.access_stamp(), self.time))
        };
        let mut segment = SegmentId::FIRST;
        while self.has_four_levels && index.update_entries(segment, convert).is_some() {
            segment = segment.next();
        }
    }
}

impl Shard {
    /// The time for access stamps.
    #[inline]
    pub(crate) fn access_clock(&self) -> UnixMs {
        UnixMs(self.idle_clock.0.wrapping_add(self.evictor.clock_offset_ms))
    }

    /// Sets the clock, to within a tick of the metric.
    pub(super) fn set_access_clock(&mut self, time: UnixMs) {
        let tick_ms = self.evictor.metric.tick_ms();
        let floor = |time: UnixMs| time.0 - time.0 % tick_ms;
        self.evictor.clock_offset_ms = floor(time).wrapping_sub(floor(self.idle_clock));
    }

    /// The clock for a saved index. It must be read after the last stamp was copied, because a
    /// later stamp would appear very old.
    pub(crate) fn save_access_clock(&self) -> SavedAccessClock {
        let order = self.evictor.config.policy.map(|policy| policy.order);
        SavedAccessClock {
            time: self.access_clock(),
            metric: self.evictor.metric,
            is_used: matches!(order, Some(EvictionOrder::Lru | EvictionOrder::Lfu)),
            is_resetting: self.access_aging.reset,
            has_four_levels: false,
        }
    }

    /// Adopts the clock and the metric of a restored index. [`Shard::set_eviction`] then resets the
    /// stamps if the policy needs the other metric.
    pub(crate) fn restore_access_clock(&mut self, saved: Option<SavedAccessClock>) {
        let Some(saved) = saved else { return };
        (self.evictor.metric, self.evictor.restored_clock) = (saved.metric, Some(saved));
        self.evictor.clock_offset_ms = saved.time.0.wrapping_sub(self.idle_clock.0);
        if saved.is_resetting {
            self.access_aging = AgingPass::reset();
        }
    }

    /// Sets the clock of access stamps back to that of the checkpoint. It is called until all
    /// shards have loaded their pools, because no stamp is aged before then.
    pub fn hold_access_clock(&mut self, now: UnixMs) {
        if let Some(saved) = self.evictor.restored_clock {
            self.set_time(now);
            self.set_access_clock(saved.time);
        }
    }

    /// What a snapshot says about a stamp of its restored index. As in Redis, it says nothing
    /// unless the policy is LRU or LFU.
    pub(crate) fn saved_access_info(&self, stamp: u16) -> Option<AccessInfo> {
        let saved = self.evictor.restored_clock.filter(|it| it.is_used && !it.is_resetting)?;
        Some(saved.metric.export_stamp(stamp, saved.time))
    }
}

#[cfg(test)]
mod tests;
