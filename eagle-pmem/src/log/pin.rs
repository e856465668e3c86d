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
//! - An extent that was open or sealed at that time waits when it is freed. It keeps its header.
//!   With tiering, or if memory is short, its addresses then map the file instead of memory.
//! - Records in such an extent are not changed in place.
//!
//! Extents that were opened later are reused as usual. So a guard costs at most the space that the
//! log was using when it was taken.
//!
//! The reader of a view may announce in which *step* of its work it last reads each extent
//! ([`ReadPlan`]). Its guard then pins only the extents that it has not passed.
//!
//! The views of commands are *brief* ([`Log::brief_view`]). They may overlap without end, so
//! compaction does not wait for them, and no guard holds an extent that was freed before it.
//!
//! The log never waits for a guard. If space runs low, [`Log::update_pins`] *recalls* all guards:
//! their holders must drop them soon ([`PinGuard::is_recalled`]). An owner whose writers can wait
//! may choose that time itself ([`Log::defer_recall`]).

use super::{Log, LogConfig};
use crate::domain::MapMode;
use crate::extent::{Extent, ExtentId, ExtentTable, GROWTH_BYTES_MIN};
use crate::offset::PoolOffset;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The flags that a guard shares with its log.
#[derive(Debug, Default)]
struct GuardFlags {
    is_dropped: AtomicBool,
    is_recalled: AtomicBool,
    plan: OnceLock<ReadPlan>,
    /// The holder has finished the steps below this.
    step: AtomicU64,
}

/// When the reader of a view last needs each extent. Its steps are any increasing numbers.
#[derive(Debug, Default)]
pub struct ReadPlan {
    /// By extent index: the first step that no longer reads a record which starts there.
    passed_at: Vec<u64>,
}

impl ReadPlan {
    /// Notes that a step reads a record of this view.
    #[inline]
    pub fn add(&mut self, view: &Log, record: PoolOffset, step: u64) {
        let index = view.extent_index(record) as usize;
        if index >= self.passed_at.len() {
            self.passed_at.resize(index + 1, 0);
        }
        self.passed_at[index] = self.passed_at[index].max(step + 1);
    }

    fn needs(&self, index: u32, step: u64) -> bool {
        self.passed_at.get(index as usize).is_some_and(|passed_at| step < *passed_at)
    }
}

/// A guard that keeps all records unchanged that were in the log when it was taken.
#[derive(Debug)]
pub struct PinGuard(Arc<GuardFlags>);

impl PinGuard {
    /// Whether the log needs the space, so that the guard must be dropped soon.
    pub fn is_recalled(&self) -> bool {
        self.0.is_recalled.load(Ordering::Relaxed)
    }

    /// Promises to read only what the plan names from now on.
    ///
    /// # Panics
    /// If it has a plan already.
    pub fn set_plan(&self, plan: ReadPlan) {
        assert!(self.0.plan.set(plan).is_ok(), "released extents cannot be read again");
    }

    /// Releases the extents that only the steps below this one read.
    pub fn advance_to(&self, step: u64) {
        // Orders those reads before the log reuses the memory.
        self.0.step.store(step, Ordering::Release);
    }

    /// Whether its holder may still read the records that start in an extent.
    pub(super) fn may_read(&self, index: u32) -> bool {
        self.0.plan.get().is_none_or(|plan| plan.needs(index, self.0.step.load(Ordering::Relaxed)))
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

/// A guard as its log last saw it. So what is pinned does not change within a command.
#[derive(Debug)]
struct KnownGuard {
    /// How many guards were taken before it.
    number: u64,
    is_brief: bool,
    pinned_below: u64,
    step: u64,
    flags: Arc<GuardFlags>,
    /// By extent index: whether its view may unmap the pages. Only set for extents that it pins.
    unmappable: Option<Arc<[AtomicBool]>>,
}

/// In place of the number of guards at the time when an extent was freed, if it is still in use.
pub(super) const NOT_FREED: u64 = u64::MAX;

impl KnownGuard {
    /// Whether it pins an extent that was freed once so many guards had been `taken`.
    fn pins(&self, indexes: &Range<u32>, sequence: u64, taken: u64) -> bool {
        let plan = self.flags.plan.get().filter(|_| self.step > 0);
        self.number < taken
            && sequence < self.pinned_below
            && plan.is_none_or(|plan| indexes.clone().any(|index| plan.needs(index, self.step)))
    }

    fn unmappable_flags(&self, indexes: &Range<u32>) -> impl Iterator<Item = &AtomicBool> {
        let flags = self.unmappable.as_deref().unwrap_or_default();
        flags.iter().take(indexes.end as usize).skip(indexes.start as usize)
    }
}

/// Freed extents, their former accounting, and how many guards had been taken by then.
type HeldRun = (Range<u32>, Extent, u64);

/// Freed extents that wait for a guard.
#[derive(Debug, Default)]
struct HeldExtents {
    runs: VecDeque<HeldRun>,
    count: usize,
}

impl HeldExtents {
    fn push(&mut self, run: HeldRun) {
        self.count += run.0.len();
        self.runs.push_back(run);
    }

    fn pop(&mut self) -> Option<HeldRun> {
        self.runs.pop_front().inspect(|run| self.count -= run.0.len())
    }

    fn take_unpinned(&mut self, guards: &[KnownGuard]) -> Vec<(Range<u32>, Extent)> {
        let mut unpinned = Vec::new();
        self.runs.retain(|(freed, extent, taken)| {
            let is_pinned = guards.iter().any(|guard| guard.pins(freed, extent.sequence, *taken));
            if !is_pinned {
                self.count -= freed.len();
                unpinned.push((freed.clone(), *extent));
            }
            is_pinned
        });
        unpinned
    }
}

/// A log's record of its guards.
#[derive(Debug, Default)]
pub(super) struct PinState {
    guards: Vec<KnownGuard>,
    guards_taken: u64,
    /// The freed extents that keep their memory, and those that map the file.
    in_memory: HeldExtents,
    on_disk: HeldExtents,
    /// If set, only [`Log::recall_guards`] recalls the guards.
    defers_recall: bool,
}

impl PinState {
    /// Whether there is a guard.
    #[inline]
    pub(super) const fn has_guards(&self) -> bool {
        !self.guards.is_empty()
    }

    /// Holds a freed extent until no guard pins it.
    pub(super) fn hold_freed(&mut self, freed: Range<u32>, extent: Extent) {
        self.in_memory.push((freed, extent, self.guards_taken));
    }

    /// The first deaths of the waiting extents, which decide how long tombstones are needed.
    pub(super) fn first_deaths(&self) -> impl Iterator<Item = super::FirstDeath> {
        let held = self.in_memory.runs.iter().chain(&self.on_disk.runs);
        held.map(|(_, extent, _)| extent.first_death())
    }

    /// Registers the flags by which the view of the newest guard unmaps pages.
    pub(super) fn share_unmappable(&mut self, flags: Arc<[AtomicBool]>) {
        self.guards.last_mut().expect("the view has a guard").unmappable = Some(flags);
    }

    /// Tells the views that pin an extent whether they may unmap its pages. They may once it maps
    /// the file, and should not while the log counts it as in memory.
    pub(super) fn set_unmappable(
        &self,
        indexes: &Range<u32>,
        sequence: u64,
        taken: u64,
        may: bool,
    ) {
        for guard in self.guards.iter().filter(|guard| guard.pins(indexes, sequence, taken)) {
            guard.unmappable_flags(indexes).for_each(|flag| flag.store(may, Ordering::Release));
        }
    }

    /// Whether a view may unmap pages of these extents, which would discard stores to them.
    pub(super) fn is_unmappable(&self, indexes: &Range<u32>) -> bool {
        let mut flags = self.guards.iter().flat_map(|guard| guard.unmappable_flags(indexes));
        flags.any(|flag| flag.load(Ordering::Relaxed))
    }

    /// Pins all extents below a sequence.
    fn add_guard(&mut self, pinned_below: u64) -> Arc<GuardFlags> {
        let flags = Arc::new(GuardFlags::default());
        self.guards.push(KnownGuard {
            number: self.guards_taken,
            is_brief: false,
            pinned_below,
            step: 0,
            flags: Arc::clone(&flags),
            unmappable: None,
        });
        self.guards_taken += 1;
        flags
    }
}

impl Log {
    /// Whether a guard pins an extent that is in use.
    #[inline]
    pub(super) fn is_extent_pinned(&self, id: ExtentId) -> bool {
        self.pins.guards.iter().any(|guard| {
            let extent = self.extents.get(id);
            guard.pins(&(id.raw()..id.raw() + extent.run_len), extent.sequence, NOT_FREED)
        })
    }

    /// The index of the extent in which a record starts. It also works in a view.
    #[inline]
    pub fn extent_index(&self, record: PoolOffset) -> u32 {
        self.extents.index_of(record.byte_offset())
    }

    /// Pins all current records until the guard is dropped.
    ///
    /// # Panics
    /// Within an atomic group of records.
    pub fn pin_records(&mut self) -> PinGuard {
        // A checksum that is written later would change a record.
        self.checksum_all();
        PinGuard(self.pins.add_guard(self.extents.next_sequence()))
    }

    /// Returns a read-only log of the current records, usable on any thread. It pins them while it
    /// lives. It has no extents, so any attempt to change it panics.
    ///
    /// # Panics
    /// Within a group.
    pub fn read_only_view(&mut self) -> Self {
        let mut view = self.pinned_view();
        self.prepare_view(&mut view);
        self.share_verification(&mut view);
        view
    }

    /// The same for one command, which ignores a recall. It reads in place, without checks, so its
    /// records must first pass [`Log::verify_records`].
    ///
    /// # Panics
    /// Within a group.
    pub fn brief_view(&mut self) -> Self {
        let mut view = self.pinned_view();
        self.pins.guards.last_mut().expect("the view has a guard").is_brief = true;
        if self.has_cold_data() {
            self.share_verification(&mut view);
            self.share_suspect_extents(&mut view);
        }
        view
    }

    fn pinned_view(&mut self) -> Self {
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
        view.pins.add_guard(u64::MAX);
        view.position = self.position;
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
        let mut has_changed = false;
        self.pins.guards.retain_mut(|guard| {
            let is_dropped = guard.flags.is_dropped.load(Ordering::Acquire);
            let step = guard.flags.step.load(Ordering::Acquire);
            has_changed |= std::mem::replace(&mut guard.step, step) != step || is_dropped;
            !is_dropped
        });
        if has_changed {
            for (freed, extent) in self.pins.on_disk.take_unpinned(&self.pins.guards) {
                self.load_unpinned_headers(freed.clone());
                self.queue_freed(freed, &extent);
            }
            for (freed, extent) in self.pins.in_memory.take_unpinned(&self.pins.guards) {
                if self.durability.is_none() {
                    freed.clone().for_each(|index| self.extents.make_reusable_resident(index));
                }
                self.queue_freed(freed, &extent);
            }
        }
        while self.is_tiered() && self.move_pinned_to_disk() {}
        if !self.pins.defers_recall && self.bytes_pinned() > 0 && self.is_nearly_full() {
            self.recall_guards();
        }
    }

    /// Releases the memory of one freed extent that is pinned, so that views read it from the file.
    /// Returns false if there is none, or the file does not have it yet.
    pub fn move_pinned_to_disk(&mut self) -> bool {
        let Some((freed, extent, taken)) = self.pins.in_memory.runs.front().cloned() else {
            return false;
        };
        let is_released = self.release_pinned_memory(&freed, extent.sequence, taken);
        if is_released && let Some(run) = self.pins.in_memory.pop() {
            self.pins.on_disk.push(run);
        }
        is_released
    }

    /// Stops the log from recalling guards automatically.
    pub fn defer_recall(&mut self) {
        self.pins.defers_recall = true;
    }

    /// Asks the holders of all guards to drop them.
    pub fn recall_guards(&self) {
        for guard in &self.pins.guards {
            guard.flags.is_recalled.store(true, Ordering::Relaxed);
        }
    }

    /// Whether a guard stays until it is explicitly recalled, even if space is low.
    pub fn has_guard_with_deferred_recall(&self) -> bool {
        let stays = |guard: &KnownGuard| {
            !guard.is_brief && !guard.flags.is_recalled.load(Ordering::Relaxed)
        };
        self.pins.defers_recall && self.pins.guards.iter().any(stays)
    }

    /// Whether compaction skips pinned extents. It does not when space is low: the first extent
    /// that it frees then triggers the recall, before writes are rejected.
    pub fn compaction_skips_pinned(&self) -> bool {
        self.pins.guards.iter().any(|guard| !guard.is_brief)
            && (self.has_guard_with_deferred_recall() || !self.is_nearly_full())
    }

    /// The size of the freed extents that are still pinned.
    pub fn bytes_pinned(&self) -> u64 {
        (self.pins.in_memory.count + self.pins.on_disk.count) as u64 * self.extents.extent_bytes()
    }

    /// The part of them that takes memory. [`Log::memory_bytes`] does not include it.
    pub fn bytes_pinned_in_memory(&self) -> u64 {
        self.pins.in_memory.count as u64 * self.extents.extent_bytes()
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
    fn overlapping_brief_views_hold_no_extent_for_long() {
        // There is always a view, and the log is written several times over.
        let mut log = log(64);
        let mut views = VecDeque::from([log.brief_view()]);
        for _ in 0..60 {
            let offsets: Vec<PoolOffset> = (0..200).map(|number| put(&mut log, number)).collect();
            views.push_back(log.brief_view());
            offsets.iter().for_each(|offset| log.mark_dead(*offset));
            views.pop_front();
            log.commit();
            assert_eq!(views[0].read(offsets[7]).value(), [7; 1000]);
            assert!(log.bytes_pinned() <= 5 * EXTENT as u64 && !log.compaction_skips_pinned());
        }
    }

    #[test]
    fn the_memory_of_unpinned_extents_is_released() {
        // It counts from the end of the snapshot until then.
        let mut log = log(64);
        log.set_resident_limit(0);
        let offsets: Vec<PoolOffset> = (0..2000).map(|number| put(&mut log, number)).collect();
        let guard = log.pin_records();
        offsets.iter().for_each(|offset| log.mark_dead(*offset));
        log.commit();
        let needed = log.memory_bytes();
        drop(guard);
        log.commit();
        assert!(log.memory_bytes() > needed + 20 * EXTENT as u64);
        while log.release_memory() {}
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
