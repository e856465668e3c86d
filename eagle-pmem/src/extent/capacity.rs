//! Capacity accounting: how many extents are occupied, and how many can still be opened.
//!
//! An *extent* is the log's unit of allocation. A free extent is a *hole* if its disk space was
//! returned to the file system, and *pending free* while it waits for a sync before reuse.

use super::{BackingStoreSpace, ExtentTable};
use crate::log::{HEADROOM_DIVISOR, RESERVE_EXTENTS};

impl BackingStoreSpace {
    /// Whether the backing store is assumed to have space that it has not allocated yet.
    pub(super) fn expects_growth_to_succeed(&self) -> bool {
        !self.is_full && !self.is_low_on_space
    }

    /// Whether a hole may be opened without being filled.
    pub(super) fn may_open_holes(&self) -> bool {
        self.expects_growth_to_succeed() && !self.is_dax
    }
}

impl ExtentTable {
    /// See [`crate::Log::set_allocation_bounds`].
    pub(crate) fn set_allocation_bounds(&mut self, free_min: usize, total_max: usize) {
        self.allocated_free_min = free_min.max(RESERVE_EXTENTS + 1);
        self.allocated_max = total_max;
    }

    /// The number of extents that are in use, or were and are not reusable yet.
    pub(crate) fn occupied_count(&self) -> usize {
        let growing = self.backing_store.as_ref().and_then(|store| store.growing.as_ref());
        let growing = growing.map_or(0, ExactSizeIterator::len);
        let free = self.allocated_free_count() + self.held_for_run.len() + self.hole_count();
        self.table.len().saturating_sub(free + growing)
    }

    /// Whether the backing store may be unable to grow.
    pub(crate) fn is_backing_store_low(&self) -> bool {
        self.backing_store.as_ref().is_some_and(|store| !store.expects_growth_to_succeed())
    }

    /// The number of free extents that the backing store has allocated.
    pub(crate) fn allocated_free_count(&self) -> usize {
        self.free_resident.len() + self.free_nonresident.len()
    }

    /// Whether to open `count` extents in assumed space, because the allocated free extents barely
    /// cover the reserve for deletes and compaction. The only extent of a new file is not saved.
    pub(super) fn should_save_allocated(&self, count: usize) -> bool {
        // The last part of the address space is such a reserve itself.
        let headroom = self.addressable_extents / (HEADROOM_DIVISOR + 1) + RESERVE_EXTENTS;
        self.growable_count() >= count + headroom
            && (self.table.len(), self.in_use) != (1, 0)
            && self.backing_store.is_some()
            && self.allocated_free_count() < RESERVE_EXTENTS + count
    }

    /// The number of single extents that can still be opened within the address space.
    pub(crate) fn openable_count(&self) -> usize {
        self.allocated_free_count() + self.openable_holes() + self.growable_count()
    }

    /// The same, with the held run, and with those that persistent memory allocates on demand.
    pub(crate) fn available_count(&self) -> usize {
        self.openable_count() + self.held_for_run.len() + self.on_demand_count()
    }

    fn on_demand_count(&self) -> usize {
        let grows = self.backing_store.as_ref().is_some_and(|store| store.is_dax)
            && !self.is_backing_store_low();
        if grows { self.addressable_extents - self.table.len() + self.hole_count() } else { 0 }
    }

    /// Whether `count` adjacent extents can be opened.
    pub(crate) fn has_run(&self, count: u32) -> bool {
        self.held_for_run.len().max(self.growable_count() + self.on_demand_count())
            >= count as usize
            || self.find_adjacent_free(count).is_some()
    }

    /// Whether a growth that has not failed yet would let more extents be opened.
    pub(crate) fn may_grow(&self) -> bool {
        let unallocated = self.addressable_extents - self.table.len() + self.hole_count();
        let assumed = self.openable_holes() + self.growable_count() + self.on_demand_count();
        self.backing_store.as_ref().is_some_and(|store| {
            !store.is_full && (store.growing.is_some() || unallocated > assumed)
        })
    }

    /// The number of extents that can be added at the end.
    pub(super) fn growable_count(&self) -> usize {
        let is_full = |growth: &BackingStoreSpace| {
            !growth.expects_growth_to_succeed() || growth.is_dax || growth.needs_allocated_space
        };
        let is_full = self.backing_store.as_ref().is_some_and(is_full);
        if is_full { 0 } else { self.addressable_extents - self.table.len() }
    }
}
