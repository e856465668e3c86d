//! The node-wide state of the policy that decides between holding cores and locking keys
//! ([`crate::scheduling`]).

pub(crate) mod pin_count;
pub(crate) mod sliced_writes;
pub(crate) mod waiters;

use std::sync::atomic::{AtomicU64, Ordering};

use crate::{origin::CoreId, scheduling::path};

/// A set of the first [`CoreSet::CORES_MAX`] cores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CoreSet(u128);

impl CoreSet {
    /// The maximum number of cores.
    pub const CORES_MAX: u16 = 128;

    /// The cores with IDs below `count`.
    #[must_use]
    pub fn first(count: u16) -> Self {
        Self(Self::bit(CoreId(count)).wrapping_sub(1))
    }

    fn bit(id: CoreId) -> u128 {
        1_u128.checked_shl(id.0.into()).unwrap_or(0)
    }

    /// Adds a core.
    #[inline]
    pub fn insert(&mut self, id: CoreId) {
        self.0 |= Self::bit(id);
    }

    /// Whether a core is in the set.
    #[inline]
    #[must_use]
    pub fn contains(self, id: CoreId) -> bool {
        self.0 & Self::bit(id) != 0
    }

    /// Whether it has no core.
    #[inline]
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The number of cores.
    #[must_use]
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// The set without this core.
    #[must_use]
    pub fn without(self, id: CoreId) -> Self {
        Self(self.0 & !Self::bit(id))
    }

    /// The cores of either set.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The cores that the other set lacks.
    #[must_use]
    pub fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// The cores in ascending order.
    pub fn iter(self) -> impl Iterator<Item = CoreId> {
        let mut bits = self.0;
        std::iter::from_fn(move || {
            let id = (bits != 0).then(|| CoreId(bits.trailing_zeros() as u16));
            bits &= bits.wrapping_sub(1);
            id
        })
    }
}

impl FromIterator<CoreId> for CoreSet {
    fn from_iter<I: IntoIterator<Item = CoreId>>(ids: I) -> Self {
        Self(ids.into_iter().fold(0, |bits, id| bits | Self::bit(id)))
    }
}

/// A [`CoreSet`] in which each core adds and removes itself.
#[derive(Debug, Default)]
pub(crate) struct AtomicCoreSet([AtomicU64; 2]);

impl AtomicCoreSet {
    pub(crate) fn set(&self, id: CoreId, is_member: bool) {
        let Some(word) = self.0.get(id.index() / 64) else { return };
        let bit = 1 << (id.0 % 64);
        if is_member {
            word.fetch_or(bit, Ordering::AcqRel);
        } else {
            word.fetch_and(!bit, Ordering::AcqRel);
        }
    }

    #[inline]
    pub(crate) fn load(&self) -> CoreSet {
        let [low, high] = self.0.each_ref().map(|word| u128::from(word.load(Ordering::Acquire)));
        CoreSet(high << 64 | low)
    }
}

/// What the cores know about each other's load. It is read often and written seldom, so it has its
/// own cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct SharedHoldPolicy {
    busy_cores: AtomicCoreSet,
    queue_until_us: AtomicU64,
    /// Until when even a saturated node holds cores, because locks have had too many conflicts.
    pub(crate) hold_until_us: AtomicU64,
}

impl SharedHoldPolicy {
    /// Records whether a core is busy with commands on single keys.
    pub(crate) fn set_busy(&self, id: CoreId, is_busy: bool) {
        self.busy_cores.set(id, is_busy);
    }

    /// Whether one of these cores is.
    pub(crate) fn has_busy(&self, cores: CoreSet) -> bool {
        self.busy_cores.load().0 & cores.0 != 0
    }

    /// When a transaction that has found locks since `since_us` retries. `None` if it queues.
    pub(crate) fn retry_time(&self, since_us: u64, now_us: u64) -> Option<u64> {
        if now_us < self.queue_until_us.load(Ordering::Relaxed) {
            return None;
        }
        // When the node returns to holds, all its clients may be queued for one key.
        let patience = if now_us < self.hold_until_us.load(Ordering::Relaxed) { 16 } else { 1 };
        let delay_us = path::conflict_retry_us(now_us.saturating_sub(since_us) / patience);
        if delay_us.is_none() {
            self.queue_until_us.store(now_us + path::QUEUEING_US, Ordering::Relaxed);
        }
        Some(now_us + delay_us?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_cores_queue_for_a_while_after_one_has_retried_in_vain() {
        // The retries become rarer. Afterwards even a new conflict queues, until the period ends.
        let shared = SharedHoldPolicy::default();
        assert_eq!(shared.retry_time(1000, 1000), Some(1050));
        assert_eq!(shared.retry_time(1000, 9000), Some(11_000));
        assert_eq!(shared.retry_time(1000, 21_000), None);
        assert_eq!(shared.retry_time(30_000, 30_000), None);
        assert!(shared.retry_time(300_000, 300_000).is_some());
    }

    #[test]
    fn a_set_ignores_cores_beyond_its_capacity() {
        let set: CoreSet = [127, 128, 2, 1000].map(CoreId).into_iter().collect();
        assert_eq!(set.iter().collect::<Vec<_>>(), [CoreId(2), CoreId(127)]);
        assert!(!set.contains(CoreId(130)) && set.difference(CoreSet::first(200)).is_empty());
        assert_eq!(set.without(CoreId(2)).union(CoreSet::first(2)).len(), 3);
    }
}
