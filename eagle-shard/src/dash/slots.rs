//! Per-slot key counts, and iteration over the entries of one cluster slot.
//!
//! The table has 256 sub-tables, its *roots*. The entries of 64 slots share one root, in hash
//! order, so finding a slot's entries scans one root. Counting is lazy: the first query for a slot
//! counts its root, and from then on `insert` and `remove` maintain the counts.

use super::{
    CURSOR_BITS, Dash, DashCursor, EntryPos, IndexEntry,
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
}

impl SlotCounts {
    /// The counts for the empty index that replaces this one.
    pub(super) fn for_empty_index(&self) -> Self {
        Self { counts: vec![0; self.counts.len()], counted: [u64::MAX; 4] }
    }

    pub(super) fn bytes(&self) -> usize {
        self.counts.capacity() * size_of::<u32>()
    }

    #[inline]
    pub(super) fn add(&mut self, slot: SlotId) {
        if let Some(count) = self.counts.get_mut(slot.index()) {
            *count = count.wrapping_add(1);
        }
    }

    #[inline]
    pub(super) fn subtract(&mut self, slot: SlotId) {
        if let Some(count) = self.counts.get_mut(slot.index()) {
            *count = count.wrapping_sub(1);
        }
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
        self.slot_counts.has_counted(root_index_of(slot))
    }

    /// The number of entries in a slot, or 0 if it has not been counted.
    pub fn counted_in_slot(&self, slot: SlotId) -> usize {
        if self.is_slot_counted(slot) { self.slot_counts.counts[slot.index()] as usize } else { 0 }
    }

    /// The number of entries in a slot. The first query calls `slot_of` for each entry of the
    /// slot's root.
    pub fn len_in_slot(
        &mut self,
        slot: SlotId,
        mut slot_of: impl FnMut(IndexEntry) -> SlotId,
    ) -> usize {
        let root = root_index_of(slot);
        if !self.slot_counts.has_counted(root) {
            let mut slots = std::mem::take(&mut self.slot_counts);
            if slots.counts.is_empty() {
                slots = SlotCounts { counts: vec![0; SLOT_COUNT], counted: [0; 4] };
            }
            let all = (0..SLOT_COUNT as u16).filter_map(SlotId::new);
            all.filter(|other| root_index_of(*other) == root)
                .for_each(|other| slots.counts[other.index()] = 0);
            self.scan_root(slot, None, |entry, _| {
                slots.add(slot_of(entry));
                true
            });
            slots.counted[root / 64] |= 1 << (root % 64);
            self.slot_counts = slots;
        }
        self.slot_counts.counts[slot.index()] as usize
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
