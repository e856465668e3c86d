//! Pins, by which other threads read a log's records in place while its shard continues.
//!
//! An *extent* is the log's unit of allocation. Each has one atomic word, which counts its pins.
//! A reader owns an [`ExtentPin`] for each extent that it reads (`readers`). The records of a
//! pinned extent do not change (`rule`). If it is freed, it is *held* until its last pin is gone.
//!
//! The log never waits for a reader. If space runs low, it *recalls* them: they must end soon.

mod readers;
mod rule;
#[cfg(test)]
mod tests;

pub(super) use readers::PinGuard;
pub use readers::{LogView, PinnedBytes, RecallSignal};
pub(super) use rule::ExtentChange;

use super::Log;
use crate::extent::{Extent, ExtentId};
use crate::mapping::PoolMapping;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{cell::Cell, collections::VecDeque, ops::Range, sync::Arc};

/// An extent's word counts the pins of views in these units, and above them those of references.
const VIEW: u64 = 1;
const REFERENCE: u64 = 1 << 20;
const VIEWS: u64 = REFERENCE - VIEW;
const REFERENCES: u64 = HELD - REFERENCE;
/// It was freed, and waits for its pins.
const HELD: u64 = 1 << 60;
/// It was freed, and nothing may read it until it is opened again.
const POISONED: u64 = 1 << 61;
/// Its references are recalled.
const RECALLED: u64 = 1 << 62;
/// It maps the file, has no changes of this process, and does not count as memory.
pub(super) const ON_DISK: u64 = 1 << 63;

/// References may keep so many extents that should leave memory. A recall could take more memory
/// than it frees, because each reader of a value then copies it.
const REFERENCED_EXTENTS_MAX: usize = 4;

/// What a log shares with its pins. It keeps the pool mapped.
struct SharedPins {
    mapping: PoolMapping,
    /// A held extent has lost a pin.
    has_changed: AtomicBool,
}

/// A pin on one extent, which any thread may drop.
struct ExtentPin {
    shared: Arc<SharedPins>,
    index: u32,
    unit: u64,
}

impl ExtentPin {
    fn new(shared: &Arc<SharedPins>, index: u32, unit: u64) -> Self {
        let pin = Self { shared: Arc::clone(shared), index, unit };
        pin.word().fetch_add(unit, Ordering::Relaxed);
        pin
    }

    fn word(&self) -> &AtomicU64 {
        &self.shared.mapping.extent_words()[self.index as usize]
    }
}

impl Drop for ExtentPin {
    fn drop(&mut self) {
        // Orders all reads of the holder before the log changes the extent.
        if self.word().fetch_sub(self.unit, Ordering::Release) & HELD != 0 {
            self.shared.has_changed.store(true, Ordering::Release);
        }
    }
}

/// A view, as its log knows it.
struct KnownView {
    /// It has no other owner once the view is dropped.
    alive: Arc<()>,
    recall: RecallSignal,
    /// A brief view reads the extents below this sequence. The log pins them for it when they are
    /// freed, so that a command's cost does not grow with the log.
    brief_below: Option<u64>,
    freed: Vec<ExtentPin>,
}

/// A log's record of its readers.
pub(super) struct PinState {
    shared: Arc<SharedPins>,
    views: Vec<KnownView>,
    /// If not, nothing is pinned or held.
    pub(super) may_have_readers: Cell<bool>,
    /// The held runs that keep their memory, and those that map the file.
    held: [VecDeque<(Range<u32>, Extent)>; 2],
    /// How many extents they have.
    held_counts: [usize; 2],
    /// The owner may still read what has died in the current batch, until it opens an extent.
    pub(super) has_freed_in_batch: bool,
    /// If set, only [`Log::recall_readers`] recalls the views.
    defers_recall: bool,
}

impl PinState {
    pub(super) fn new(mapping: &PoolMapping) -> Self {
        // SAFETY: only pinned bytes are read through it.
        let mapping = unsafe { mapping.share() };
        Self {
            shared: Arc::new(SharedPins { mapping, has_changed: false.into() }),
            views: Vec::new(),
            may_have_readers: false.into(),
            held: Default::default(),
            held_counts: [0; 2],
            has_freed_in_batch: false,
            defers_recall: false,
        }
    }

    fn words(&self, indexes: &Range<u32>) -> &[AtomicU64] {
        &self.shared.mapping.extent_words()[indexes.start as usize..indexes.end as usize]
    }

    /// Whether one of these extents has any of these bits.
    fn has(&self, indexes: &Range<u32>, bits: u64) -> bool {
        self.words(indexes).iter().any(|word| word.load(Ordering::Acquire) & bits != 0)
    }

    pub(super) fn set(&self, indexes: &Range<u32>, flags: u64) {
        self.words(indexes).iter().for_each(|word| _ = word.fetch_or(flags, Ordering::Release));
    }

    pub(super) fn clear(&self, indexes: &Range<u32>, flags: u64) {
        self.words(indexes).iter().for_each(|word| _ = word.fetch_and(!flags, Ordering::Release));
    }

    /// Whether references keep a run from leaving memory. Recalls them if too many were `skipped`.
    pub(super) fn skip_referenced(&self, run: &Range<u32>, skipped: &mut usize) -> bool {
        let is_referenced = self.has(run, REFERENCES);
        *skipped += if is_referenced { run.len() } else { 0 };
        if is_referenced && *skipped > REFERENCED_EXTENTS_MAX {
            self.set(run, RECALLED);
        }
        is_referenced
    }

    /// The first deaths of the held extents, which decide how long tombstones are needed.
    pub(super) fn first_deaths(&self) -> impl Iterator<Item = super::FirstDeath> {
        self.held.iter().flatten().map(|(_, extent)| extent.first_death())
    }
}

impl Log {
    /// Whether a view reads an extent that is in use.
    pub(super) fn is_viewed(&self, id: ExtentId) -> bool {
        self.pins.has(&self.indexes_of(id), VIEWS) || self.has_brief_view(id)
    }

    fn has_brief_view(&self, id: ExtentId) -> bool {
        let sequence = Some(self.extents.get(id).sequence);
        self.pins.views.iter().any(|view| sequence < view.brief_below)
    }

    /// Holds a run that was just freed, or queues it for reuse if it has no reader.
    pub(super) fn hold_or_queue(&mut self, run: Range<u32>, extent: &Extent) {
        let pins = &mut self.pins;
        for view in pins.views.iter_mut().filter(|it| Some(extent.sequence) < it.brief_below) {
            view.freed.push(ExtentPin::new(&pins.shared, run.start, VIEW));
        }
        // First, so that a pin that is dropped after the check reports it.
        pins.set(&run, HELD);
        if !pins.has(&run, VIEWS | REFERENCES) {
            return self.queue_freed(run, extent);
        }
        self.extents.defer_reuse(run.clone());
        pins.held_counts[0] += run.len();
        pins.held[0].push_back((run, *extent));
    }

    /// Frees the extents that are no longer pinned, and recalls the readers if space is low. Each
    /// commit (the end of a batch of appends) does this; an idle shard should call it too.
    #[inline]
    pub fn update_pins(&mut self) {
        if self.pins.may_have_readers.get() {
            self.update_readers();
        }
    }

    #[cold]
    fn update_readers(&mut self) {
        self.pins.views.retain_mut(|view| Arc::get_mut(&mut view.alive).is_none());
        let has_pins = Arc::get_mut(&mut self.pins.shared).is_none();
        self.pins.may_have_readers.set(has_pins || self.has_views());
        if self.pins.shared.has_changed.swap(false, Ordering::Acquire) {
            for list in [1, 0] {
                let mut held = std::mem::take(&mut self.pins.held[list]);
                held.retain(|(run, extent)| !self.queue_if_unpinned(run, extent));
                self.pins.held_counts[list] = held.iter().map(|(run, _)| run.len()).sum();
                self.pins.held[list] = held;
            }
        }
        while self.is_tiered() && self.move_pinned_to_disk() {}
        if self.bytes_pinned() > 0 && self.is_nearly_full() {
            if self.pins.defers_recall { self.recall_references() } else { self.recall_readers() }
        }
    }

    fn queue_if_unpinned(&mut self, run: &Range<u32>, extent: &Extent) -> bool {
        if self.pins.has(run, VIEWS | REFERENCES) {
            return false;
        }
        if self.pins.has(run, ON_DISK) {
            self.load_unpinned_headers(run.clone());
        } else if self.durability.is_none() {
            run.clone().for_each(|index| self.extents.make_reusable_resident(index));
        }
        self.queue_freed(run.clone(), extent);
        true
    }

    /// Releases the memory of one held extent, so that views read it from the file. Returns false
    /// if there is none, or the file does not have it yet.
    pub fn move_pinned_to_disk(&mut self) -> bool {
        let (pins, mut skipped) = (&self.pins, 0);
        let first = pins.held[0].iter().position(|it| !pins.skip_referenced(&it.0, &mut skipped));
        let (Some(at), Some(sync)) = (first, &self.durability) else { return false };
        let (run, extent) = pins.held[0][at].clone();
        if self.file.is_none() || self.domain.is_dax() || !sync.synced.covers(extent.sequence) {
            return false;
        }
        self.map_extents_to_file(&run);
        let PinState { held: [in_memory, on_disk], held_counts: counts, .. } = &mut self.pins;
        on_disk.extend(in_memory.remove(at));
        *counts = [counts[0] - run.len(), counts[1] + run.len()];
        true
    }

    /// Whether it has a view.
    pub fn has_views(&self) -> bool {
        !self.pins.views.is_empty()
    }

    /// Stops the log from recalling views automatically, for an owner whose writers can wait.
    pub fn defer_recall(&mut self) {
        self.pins.defers_recall = true;
    }

    /// Recalls all views, and the references to held extents.
    pub fn recall_readers(&self) {
        self.pins.views.iter().for_each(|view| view.recall.0.store(true, Ordering::Relaxed));
        self.recall_references();
    }

    /// Recalls the references to held extents.
    pub fn recall_references(&self) {
        self.referenced_runs().for_each(|run| self.pins.set(run, RECALLED));
    }

    fn referenced_runs(&self) -> impl Iterator<Item = &Range<u32>> {
        self.pins.held[0].iter().map(|(run, _)| run).filter(|run| self.pins.has(run, REFERENCES))
    }

    /// Whether a view stays until it is explicitly recalled, even if space is low.
    pub fn has_view_with_deferred_recall(&self) -> bool {
        let stays = |view: &KnownView| view.brief_below.is_none() && !view.recall.is_recalled();
        self.pins.defers_recall && self.pins.views.iter().any(stays)
    }

    /// Whether compaction skips the extents of views. It does not when space is low: the first
    /// extent that it frees then triggers the recall, before writes are rejected.
    pub fn compaction_skips_pinned(&self) -> bool {
        self.pins.views.iter().any(|view| view.brief_below.is_none())
            && (self.has_view_with_deferred_recall() || !self.is_nearly_full())
    }

    /// The size of the held extents.
    pub fn bytes_pinned(&self) -> u64 {
        self.pins.held_counts.iter().sum::<usize>() as u64 * self.extents.extent_bytes()
    }

    /// The part of them that takes memory. [`Log::memory_bytes`] does not include it.
    pub fn bytes_pinned_in_memory(&self) -> u64 {
        self.pins.held_counts[0] as u64 * self.extents.extent_bytes()
    }

    /// The part of that which has references.
    pub fn bytes_referenced(&self) -> u64 {
        self.referenced_runs().map(|run| run.len() as u64 * self.extents.extent_bytes()).sum()
    }
}
