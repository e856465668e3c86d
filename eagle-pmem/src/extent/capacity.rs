//! Capacity accounting: how many extents can still be opened by ordinary writes ("writers"), and by
//! deletes and compaction, which get extra headroom because they free space.
//!
//! An *extent* is the log's unit of allocation. A free extent is a *hole* if its disk space was
//! returned to the file system, and *pending free* while it waits for a sync before reuse.
//!
//! ```text
//!  table: in use or free │ growable, for writers │ growable, for deletes and compaction
//!  0                                    ordinary_extents_max             addressable_extents
//! ```
//!
//! If the backing store (the pool's file or persistent memory) cannot grow, writers instead leave
//! some of its free extents unused.

use super::{BackingStoreSpace, ExtentTable};
use crate::log::RESERVE_EXTENTS;

/// A small pool is low on space when it has fewer free extents than this.
const LOW_SPACE_EXTENTS: usize = 6;

impl BackingStoreSpace {
    /// Whether the backing store is assumed to have space that it has not allocated yet.
    pub(super) fn expects_growth_to_succeed(&self) -> bool {
        !self.is_full && (!self.is_low_on_space || self.is_dax)
    }
}

impl ExtentTable {
    /// Sets the number of extents to which a backing store may grow for writers.
    pub(crate) fn set_ordinary_extents_max(&mut self, limit: usize) {
        self.ordinary_extents_max = limit.min(self.addressable_extents);
    }

    /// Lets the table grow to at least `limit` extents, which must be mapped.
    pub(crate) fn raise_addressable_extents(&mut self, limit: usize) {
        self.addressable_extents = self.addressable_extents.max(limit);
    }

    /// The number of extents that are in use, or were and are not reusable yet.
    pub(crate) fn occupied_count(&self) -> usize {
        let growing = self.backing_store.as_ref().and_then(|store| store.growing.as_ref());
        let growing = growing.map_or(0, ExactSizeIterator::len);
        self.table.len().saturating_sub(self.allocated_free_count() + self.hole_count() + growing)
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
        let (len, holes) = (self.table.len(), self.openable_holes());
        let is_growable = len + count <= self.ordinary_extents_max
            || holes > 0 && len <= self.ordinary_extents_max;
        self.growable_count() >= count
            && is_growable
            && (len, self.in_use) != (1, 0)
            && self.backing_store.is_some()
            && self.allocated_free_count() < RESERVE_EXTENTS + count
    }

    /// The number of single extents that can still be opened within the address space.
    pub(crate) fn openable_count(&self) -> usize {
        self.allocated_free_count() + self.openable_holes() + self.growable_count()
    }

    /// The number of extents that writers may open. If a backing store cannot grow for them,
    /// `reserve` are withheld.
    pub(crate) fn openable_by_writers(&self, reserve: usize) -> usize {
        let Some(growth) = &self.backing_store else {
            return self.openable_count();
        };
        let beyond = self.addressable_extents - self.ordinary_extents_max.max(self.table.len());
        let is_at_end =
            !growth.expects_growth_to_succeed() || self.table.len() >= self.ordinary_extents_max;
        self.openable_count()
            .saturating_sub(beyond.min(self.growable_count()))
            .saturating_sub(if is_at_end { reserve } else { 0 })
    }

    /// The number of extents that compaction may open. Half of those beyond the writers' limit are
    /// left for tombstones, because the space that compaction frees is usable only after a sync.
    pub(crate) fn openable_by_compaction(&self) -> usize {
        self.openable_count()
            - self.growable_count().min((self.addressable_extents - self.ordinary_extents_max) / 2)
    }

    /// Whether less than a sixteenth of the pool can be opened, not counting pending-free extents.
    pub(crate) fn is_nearly_full(&self) -> bool {
        let growable_count = match &self.backing_store {
            Some(growth) if !growth.expects_growth_to_succeed() => 0,
            Some(_) => self.ordinary_extents_max.saturating_sub(self.table.len()),
            None => self.growable_count(),
        };
        self.allocated_free_count() + self.openable_holes() + growable_count
            < self.in_use / 16 + LOW_SPACE_EXTENTS
    }

    /// The number of extents that are not in use, or can be added for writers.
    pub(crate) fn free_or_pending_count(&self) -> usize {
        self.table.len() - self.in_use
            + self.growable_count().min(self.ordinary_extents_max.saturating_sub(self.table.len()))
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
