//! Per-slot key counts, and iteration over the entries of one cluster slot.
//!
//! The table has 256 sub-tables, its *roots*. The entries of 64 slots share one root, in hash
//! order, so finding a slot's entries scans one root. Counting is lazy: the first query for a slot
//! counts its root, and from then on `insert` and `remove` maintain the counts. If the keys are
//! on disk, a root is counted bucket by bucket, and they maintain the part that is counted.

use super::{
    CURSOR_BITS, Dash, DashCursor, EntryPos, HashedKey, IndexEntry,
    hash::{ROOT_BITS, root_index_of},
};
use crate::slot::{SLOT_COUNT, SlotId};

/// Entries by slot, for the roots that were counted.
#[derive(Default)]
pub(super) struct SlotCounts {
    /// Empty until the first query. Meaningless for roots that were not counted.
    counts: Vec<u32>,
    /// A bit for each root that was counted.
    counted: [u64; (1 << ROOT_BITS) / 64],
    /// The roots that are counted up to a cursor.
    partial: Vec<(usize, DashCursor)>,
}

impl SlotCounts {
    /// The counts for the empty index that replaces this one.
    pub(super) fn for_empty_index(&self) -> Self {
        Self { counts: vec![0; self.counts.len()], counted: [u64::MAX; 4], partial: Vec::new() }
    }

    pub(super) fn bytes(&self) -> usize {
        self.counts.capacity() * size_of::<u32>()
    }

    /// Counts a key that was inserted or removed.
    #[inline]
    pub(super) fn add(&mut self, key: HashedKey, change: i32) {
        if let Some(count) = self.counts.get_mut(key.slot.index()) {
            let is_ahead = |(root, cursor): &(usize, DashCursor)| {
                *root == root_index_of(key.slot) && !cursor.has_passed(key)
            };
            if !self.partial.iter().any(is_ahead) {
                *count = count.wrapping_add_signed(change);
            }
        }
    }

    /// Sets the counts of a root to 0.
    fn reset_root(&mut self, root: usize) {
        if self.counts.is_empty() {
            *self = Self { counts: vec![0; SLOT_COUNT], ..Self::default() };
        }
        let all = (0..SLOT_COUNT as u16).filter_map(SlotId::new);
        all.filter(|slot| root_index_of(*slot) == root)
            .for_each(|slot| self.counts[slot.index()] = 0);
    }

    /// Notes up to where a root is counted. `None`: to its end.
    fn set_progress(&mut self, root: usize, cursor: Option<DashCursor>) {
        self.partial.retain(|(other, _)| *other != root);
        match cursor {
            Some(cursor) => self.partial.push((root, cursor)),
            None => self.counted[root / 64] |= 1 << (root % 64),
        }
    }

    fn progress(&self, root: usize) -> Option<DashCursor> {
        self.partial.iter().find(|(other, _)| *other == root).map(|(_, cursor)| *cursor)
    }

    fn has_counted(&self, root: usize) -> bool {
        !self.counts.is_empty() && self.counted[root / 64] >> (root % 64) & 1 == 1
    }
}

impl DashCursor {
    /// The cursor at the start of a root.
    const fn at_root(root: usize) -> Self {
        Self::at((root as u64) << (CURSOR_BITS - ROOT_BITS))
    }
}

impl Dash {
    /// Whether the entries of a slot are counted. If not, the next query for it scans its whole
    /// root.
    pub fn is_slot_counted(&self, slot: SlotId) -> bool {
        self.slot_counts.borrow().has_counted(root_index_of(slot))
    }

    /// The number of entries in a slot, or 0 if it has not been counted.
    pub fn counted_in_slot(&self, slot: SlotId) -> usize {
        if self.is_slot_counted(slot) {
            self.slot_counts.borrow().counts[slot.index()] as usize
        } else {
            0
        }
    }

    /// The number of entries in a slot. The first query calls `slot_of` for each entry of the
    /// slot's root.
    pub fn len_in_slot(
        &mut self,
        slot: SlotId,
        mut slot_of: impl FnMut(IndexEntry) -> SlotId,
    ) -> usize {
        if !self.is_slot_counted(slot) {
            let mut slots = self.slot_counts.take();
            slots.reset_root(root_index_of(slot));
            self.scan_root(slot, None, |entry, _| {
                slots.counts[slot_of(entry).index()] += 1;
                true
            });
            slots.set_progress(root_index_of(slot), None);
            self.slot_counts.replace(slots);
        }
        self.counted_in_slot(slot)
    }

    /// Where [`Dash::count_bucket`] continues for a slot's root. `None` if that is counted.
    #[must_use]
    pub fn uncounted_from(&self, slot: SlotId) -> Option<DashCursor> {
        let progress = self.slot_counts.borrow().progress(root_index_of(slot));
        (!self.is_slot_counted(slot)).then(|| progress.unwrap_or(DashCursor::START))
    }

    /// Counts the next bucket of a slot's root, given its keys' slots and the cursor after it.
    pub fn count_bucket(
        &self,
        slot: SlotId,
        slots: impl Iterator<Item = SlotId>,
        next: Option<DashCursor>,
    ) {
        let (root, counts) = (root_index_of(slot), &mut *self.slot_counts.borrow_mut());
        if counts.progress(root).is_none() {
            counts.reset_root(root);
        }
        slots.for_each(|slot| counts.counts[slot.index()] += 1);
        counts.set_progress(root, next);
    }

    /// Whether two slots are in one root.
    #[must_use]
    pub const fn share_root(one: SlotId, other: SlotId) -> bool {
        root_index_of(one) == root_index_of(other)
    }

    /// Visits the entries that hash to one bucket (their *home*) of a slot's root; the first one if
    /// there is no cursor. Returns the next cursor, or `None` at the end.
    pub fn scan_slot(
        &self,
        slot: SlotId,
        cursor: Option<DashCursor>,
        emit: impl FnMut(IndexEntry, EntryPos),
    ) -> Option<DashCursor> {
        let root = root_index_of(slot);
        self.scan_within_root(cursor.unwrap_or(DashCursor::at_root(root)), root, emit)
    }

    /// Scans a slot's root, from a cursor or from its start, until `emit` returns false. Returns
    /// the cursor of that home bucket, or `None` at the end.
    pub fn scan_root(
        &self,
        slot: SlotId,
        from: Option<DashCursor>,
        mut emit: impl FnMut(IndexEntry, EntryPos) -> bool,
    ) -> Option<DashCursor> {
        let root = root_index_of(slot);
        let mut cursor = from.unwrap_or(DashCursor::at_root(root));
        loop {
            let mut should_continue = true;
            // An empty root leads to the next.
            let next = self.scan_within_root(cursor, root, |entry, pos| {
                should_continue = should_continue && emit(entry, pos);
            });
            if !should_continue {
                return Some(cursor);
            }
            cursor = next?;
        }
    }
}
