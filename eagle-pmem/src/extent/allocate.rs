//! Finds the extents to open: in the free sets, in the range held for a run, or by growing the
//! table.
//!
//! An *extent* is the log's unit of allocation. A *run* is several adjacent extents under one
//! header. The *backing store* is the log's file or persistent memory. A free extent is *resident*
//! while it still has its memory pages.

use super::{BackingStoreSpace, Extent, ExtentState, ExtentTable};

impl ExtentTable {
    /// Takes a free extent that the backing store has allocated.
    pub(super) fn take_allocated(&mut self) -> Option<u32> {
        self.take_resident().or_else(|| self.free_nonresident.pop_first())
    }

    pub(super) fn take_resident(&mut self) -> Option<u32> {
        let index = self.free_resident.pop_back();
        if self.free_resident.is_empty() {
            self.partly_released_bytes = 0;
        }
        index
    }

    /// Adds extents that were never used. Space was available when it was reserved. If the backing
    /// store has run out since, writes to them wait until it has space again.
    pub(super) fn grow(&mut self, count: u32) -> Option<u32> {
        let len = self.table.len();
        let needs_allocation =
            |growth: &BackingStoreSpace| growth.is_dax || growth.needs_allocated_space;
        let growable = match &self.backing_store {
            Some(growth) if !needs_allocation(growth) => self.addressable_extents - len,
            _ => self.growable_count(),
        };
        if growable < count as usize {
            return None;
        }
        self.table.resize(len + count as usize, Extent::FREE);
        Some(len as u32)
    }

    pub(super) fn take_held_run(&mut self, count: u32) -> Option<u32> {
        if self.held_for_run.len() < count as usize {
            return None;
        }
        let first = self.held_for_run.start;
        self.held_for_run.start += count;
        Some(first)
    }

    /// Finds `count` adjacent free extents. This scans the whole table, so it is only for runs.
    pub(super) fn find_adjacent_free(&self, count: u32) -> Option<std::ops::Range<u32>> {
        let held = self.held_for_run.clone();
        let mut len = 0;
        let end = (0..self.table.len() as u32).find(|index| {
            let free = self.table[*index as usize].state == ExtentState::Free
                && !held.contains(index)
                && self.may_open(*index);
            len = if free { len + 1 } else { 0 };
            len == count
        })?;
        Some(end + 1 - count..end + 1)
    }

    /// Removes them from the free sets.
    pub(super) fn take_adjacent_free(&mut self, count: u32) -> Option<u32> {
        let adjacent = self.find_adjacent_free(count)?;
        if self.free_resident.front().is_some_and(|first| adjacent.contains(first)) {
            self.partly_released_bytes = 0;
        }
        self.free_resident.retain(|index| !adjacent.contains(index));
        self.free_nonresident.retain(|index| !adjacent.contains(index));
        // Some may be holes: extents whose disk space was returned to the file system.
        self.open_holes_in(&adjacent);
        Some(adjacent.start)
    }
}
