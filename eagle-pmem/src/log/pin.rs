//! Pinning of records, so that a snapshot can read old records on its own thread while the shard
//! continues.
//!
//! An *extent* is the log's unit of allocation. It gets a new *sequence* number each time it is
//! opened, and is *sealed* once it takes no more records.
//!
//! ```text
//!  Log::pin_records ─▶ a guard     freed extent older than a guard ─▶ waits ─▶ freed as usual
//!  Log::view ─▶ a read-only log                                         ▲
//!               that holds a guard                    the guard is dropped, on any thread
//! ```
//!
//! A guard pins all extents that were opened before it. While it lives, no byte that was appended
//! before it changes:
//! - An extent that was open or sealed at that time waits when it is freed. It keeps its header,
//!   and without tiering its memory.
//! - Records in such an extent are not changed in place.
//!
//! Extents that were opened later are reused as usual. So a guard costs at most the space that the
//! log was using when it was taken.
//!
//! The log never waits for a guard. If space runs low, [`Log::update_pins`] *recalls* all guards:
//! their holders must drop them soon ([`PinGuard::is_recalled`]). An owner whose writers can wait
//! may choose that time itself ([`Log::defer_recall`]).

use super::{Log, LogConfig};
use crate::domain::MapMode;
use crate::extent::{Extent, ExtentTable, GROWTH_BYTES_MIN};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The flags that a guard shares with its log.
#[derive(Debug, Default)]
struct GuardFlags {
    is_dropped: AtomicBool,
    is_recalled: AtomicBool,
}

/// A guard that keeps all records unchanged that were in the log when it was taken.
#[derive(Debug)]
pub struct PinGuard(Arc<GuardFlags>);

impl PinGuard {
    /// Whether the log needs the space, so that the guard must be dropped soon.
    pub fn is_recalled(&self) -> bool {
        self.0.is_recalled.load(Ordering::Relaxed)
    }

    /// A handle that observes the recall without pinning anything.
    pub fn recall_signal(&self) -> RecallSignal {
        RecallSignal(Arc::clone(&self.0))
    }
}

/// Observes whether a guard is recalled.
#[derive(Clone, Debug)]
pub struct RecallSignal(Arc<GuardFlags>);

impl RecallSignal {
    /// Whether the log needs the space.
    pub fn is_recalled(&self) -> bool {
        self.0.is_recalled.load(Ordering::Relaxed)
    }
}

impl Drop for PinGuard {
    fn drop(&mut self) {
        // Orders all reads of the holder before the log reuses the memory.
        self.0.is_dropped.store(true, Ordering::Release);
    }
}

/// A log's record of its guards.
#[derive(Debug, Default)]
pub(super) struct PinState {
    /// Extents with a sequence below this are pinned; 0 without a guard.
    pinned_below: u64,
    guards: Vec<(u64, Arc<GuardFlags>)>,
    /// Freed extents that wait for a guard, with their former accounting.
    freed_but_pinned: Vec<(Range<u32>, Extent)>,
    /// How many of them, from the first, have given up their memory with tiering.
    released_count: usize,
    /// If set, only [`Log::recall_guards`] recalls the guards.
    defers_recall: bool,
}

impl PinState {
    /// Whether an extent with this sequence is pinned.
    #[inline]
    pub(super) fn is_pinned(&self, sequence: u64) -> bool {
        sequence < self.pinned_below
    }

    /// Whether there is a guard.
    #[inline]
    pub(super) const fn has_guards(&self) -> bool {
        self.pinned_below > 0
    }

    /// Holds a freed extent until no guard pins it.
    pub(super) fn hold_freed(&mut self, freed: Range<u32>, extent: Extent) {
        self.freed_but_pinned.push((freed, extent));
    }

    /// The earliest `first_death_version` of the waiting extents: a lower bound on when a record
    /// died in them, which decides how long tombstones are needed.
    pub(super) fn first_death_version(&self) -> u64 {
        self.freed_but_pinned
            .iter()
            .map(|(_, extent)| extent.first_death_version)
            .min()
            .unwrap_or(u64::MAX)
    }

    fn freed_but_pinned_count(&self) -> usize {
        self.freed_but_pinned.iter().map(|(freed, _)| freed.len()).sum()
    }
}

impl Log {
    /// Pins all current records until the guard is dropped.
    ///
    /// # Panics
    /// Within an atomic group of records.
    pub fn pin_records(&mut self) -> PinGuard {
        // A checksum that is written later would change a record.
        self.checksum_all();
        let (pinned_below, flags) = (self.extents.next_sequence(), Arc::new(GuardFlags::default()));
        self.pins.guards.push((pinned_below, Arc::clone(&flags)));
        self.pins.pinned_below = pinned_below;
        PinGuard(flags)
    }

    /// Returns a read-only log of the current records, usable on any thread. It pins them while it
    /// lives. It has no extents, so any attempt to change it panics.
    ///
    /// # Panics
    /// Within a group.
    pub fn read_only_view(&mut self) -> Self {
        let config = LogConfig {
            pool_id: self.extents.pool_id(),
            extent_bytes: self.extents.extent_bytes() as usize,
            capacity_bytes: 0,
            is_recoverable: self.is_recoverable,
            huge_pages: false,
            map_mode: MapMode::Auto,
            growth_bytes_min: GROWTH_BYTES_MIN,
        };
        let extents = ExtentTable::new(config.pool_id, config.extent_bytes, 0);
        // SAFETY: without extents the view cannot append, its pins forbid changes in place, and its
        // guard keeps the current records unchanged.
        let mut view = Self::from_parts(config, unsafe { self.mapping.share() }, extents);
        view.pins.pinned_below = u64::MAX;
        view.position = self.position;
        self.prepare_view(&mut view);
        self.share_verification(&mut view);
        view.view_guard = Some(self.pin_records());
        view
    }

    /// Whether any guard pins records.
    pub fn has_guards(&self) -> bool {
        self.pins.has_guards()
    }

    /// The guard of a view.
    pub fn view_guard(&self) -> Option<&PinGuard> {
        self.view_guard.as_ref()
    }

    /// Frees the extents that are no longer pinned, and recalls all guards if space is low. Each
    /// commit (the end of a batch of appends) does this; an idle shard without commits should call
    /// it too.
    #[inline]
    pub fn update_pins(&mut self) {
        if self.pins.has_guards() {
            self.update_guards();
        }
    }

    #[cold]
    fn update_guards(&mut self) {
        let is_held = |flags: &GuardFlags| !flags.is_dropped.load(Ordering::Acquire);
        let before = self.pins.guards.len();
        self.pins.guards.retain(|(_, flags)| is_held(flags));
        if self.pins.guards.len() < before {
            self.pins.pinned_below =
                self.pins.guards.iter().map(|(pinned_below, _)| *pinned_below).max().unwrap_or(0);
            let pinned_below = self.pins.pinned_below;
            let (waiting, free) = std::mem::take(&mut self.pins.freed_but_pinned)
                .into_iter()
                .partition(|(_, extent): &(_, Extent)| extent.sequence < pinned_below);
            (self.pins.freed_but_pinned, self.pins.released_count) = (waiting, 0);
            for (freed, extent) in free {
                self.load_unpinned_headers(freed.clone());
                if self.durability.is_none() {
                    freed.clone().for_each(|index| self.extents.make_reusable_resident(index));
                }
                self.queue_freed(freed, &extent);
            }
        }
        while let Some((freed, extent)) = self.pins.freed_but_pinned.get(self.pins.released_count)
            && let (freed, sequence) = (freed.clone(), extent.sequence)
            && self.release_pinned_memory(&freed, sequence)
        {
            self.pins.released_count += 1;
        }
        let pins = &self.pins;
        if !pins.defers_recall && !pins.freed_but_pinned.is_empty() && self.is_nearly_full() {
            self.recall_guards();
        }
    }

    /// Stops the log from recalling guards automatically.
    pub fn defer_recall(&mut self) {
        self.pins.defers_recall = true;
    }

    /// Asks the holders of all guards to drop them.
    pub fn recall_guards(&self) {
        for (_, flags) in &self.pins.guards {
            flags.is_recalled.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a guard stays until it is explicitly recalled, even if space is low.
    pub fn has_guard_with_deferred_recall(&self) -> bool {
        let stays =
            |(_, flags): &(u64, Arc<GuardFlags>)| !flags.is_recalled.load(Ordering::Relaxed);
        self.pins.defers_recall && self.pins.guards.iter().any(stays)
    }

    /// Whether compaction skips pinned extents. It does not when space is low: the first extent
    /// that it frees then triggers the recall, before writes are rejected.
    pub fn compaction_skips_pinned(&self) -> bool {
        self.pins.has_guards() && (self.has_guard_with_deferred_recall() || !self.is_nearly_full())
    }

    /// The size of the freed extents that are still pinned.
    pub fn bytes_pinned(&self) -> u64 {
        self.pins.freed_but_pinned_count() as u64 * self.extents.extent_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CompactionPolicy, PoolOffset, RecordKind, RecordParts};

    const EXTENT: usize = 64 << 10;

    fn put(log: &mut Log, number: u32) -> PoolOffset {
        let (key, value) = (number.to_le_bytes(), [number as u8; 1000]);
        let pieces = [&value[..]];
        let parts = RecordParts::new(RecordKind::String, &key, &pieces);
        log.reserve(parts.bytes()).unwrap();
        log.append(&parts)
    }

    fn log(extents: usize) -> Log {
        Log::anonymous(LogConfig {
            extent_bytes: EXTENT,
            ..LogConfig::new(1, (extents * EXTENT) as u64)
        })
        .unwrap()
    }

    #[test]
    fn a_view_reads_on_its_thread_what_the_log_has_dropped() {
        // Every record is replaced many times, in place where the log allows it, while another
        // thread reads the old ones.
        let mut log = log(64);
        let mut offsets: Vec<PoolOffset> = (0..500).map(|number| put(&mut log, number)).collect();
        let (view, old) = (log.read_only_view(), offsets.clone());
        let reader = std::thread::spawn(move || {
            for _ in 0..20 {
                for (number, offset) in (0_u32..).zip(&old) {
                    let record = view.read(*offset);
                    assert_eq!(
                        (record.key(), record.value()),
                        (&number.to_le_bytes()[..], &[number as u8; 1000][..])
                    );
                }
            }
            drop(view);
        });
        for round in 1..20_u8 {
            for (number, offset) in (0..).zip(&mut offsets) {
                if !log.overwrite_value(*offset, &[&[round; 1000]]) {
                    let new = put(&mut log, number);
                    log.mark_dead(std::mem::replace(offset, new));
                }
            }
            log.commit();
        }
        reader.join().unwrap();
        log.commit();
        assert_eq!(log.bytes_pinned(), 0);
        assert!(log.overwrite_value(offsets[0], &[&[0; 1000]]), "nothing is pinned any more");
        log.check(|offset| offsets.contains(&offset)).unwrap();
    }

    #[test]
    fn extents_wait_for_every_guard_that_pins_them() {
        // With two guards, extents from between them wait only for the second, and later ones for
        // neither.
        let mut log = log(64);
        let fill = |log: &mut Log| -> Vec<PoolOffset> {
            (0..200).map(|number| put(log, number)).collect()
        };
        let first = fill(&mut log);
        let guard = log.pin_records();
        let second = fill(&mut log);
        let later_guard = log.pin_records();
        let third = fill(&mut log);
        [first, second, third].iter().flatten().for_each(|offset| log.mark_dead(*offset));
        log.commit();
        let both = log.bytes_pinned();
        assert!(both >= 6 * EXTENT as u64, "{both}");
        drop(guard);
        log.commit();
        assert_eq!(log.bytes_pinned(), both, "the later guard keeps what was there before it");
        drop(later_guard);
        log.commit();
        assert_eq!(log.bytes_pinned(), 0);
    }

    #[test]
    fn unpinned_extents_count_as_free_until_they_are_released() {
        // Otherwise the end of a snapshot would make other shards evict keys.
        let mut log = log(64);
        log.set_resident_limit(0);
        let offsets: Vec<PoolOffset> = (0..2000).map(|number| put(&mut log, number)).collect();
        let guard = log.pin_records();
        offsets.iter().for_each(|offset| log.mark_dead(*offset));
        log.commit();
        let needed = log.memory_bytes();
        drop(guard);
        log.commit();
        assert!(log.bytes_release_due() > 20 * EXTENT as u64);
        while log.release_memory() {
            assert_eq!(log.memory_bytes() - log.bytes_release_due(), needed);
        }
        assert_eq!(log.memory_bytes(), needed);
    }

    #[test]
    fn pinned_extents_are_compacted_only_when_space_is_low() {
        // Half of each extent is dead, so none is freed without compaction, and no guard is
        // recalled.
        let mut log = log(32);
        let offsets: Vec<PoolOffset> = (0..1000).map(|number| put(&mut log, number)).collect();
        let _guard = log.pin_records();
        offsets.iter().step_by(2).for_each(|offset| log.mark_dead(*offset));
        while !log.is_nearly_full() {
            log.commit();
            assert_eq!(log.pick_victim(CompactionPolicy::CostBenefit, 20), None);
            put(&mut log, 0);
        }
        assert!(log.pick_victim(CompactionPolicy::CostBenefit, 20).is_some());
        assert!(log.extents_left() > crate::RESERVE_EXTENTS, "writers still have space");
    }

    #[test]
    fn guards_are_recalled_before_writes_are_rejected() {
        // Each record is replaced repeatedly, and each round takes a new guard. All guards are
        // dropped when recalled, so no writer ever finds the log full.
        let mut log = log(32);
        let mut offsets: Vec<PoolOffset> = (0..1000).map(|number| put(&mut log, number)).collect();
        let (mut guards, mut recalled) = (Vec::new(), 0);
        for round in 0..20 {
            guards.push(log.pin_records());
            for (number, offset) in (0..).zip(&mut offsets) {
                let new = put(&mut log, number + round);
                log.mark_dead(std::mem::replace(offset, new));
                log.commit();
                if guards.iter().any(PinGuard::is_recalled) {
                    recalled += 1;
                    guards.clear();
                }
            }
        }
        assert!(recalled > 2, "{recalled}");
    }
}
