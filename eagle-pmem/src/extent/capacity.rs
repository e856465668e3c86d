//! Capacity accounting: how many extents can still be opened by ordinary writes ("writers"), and by
//! deletes and compaction, which get extra headroom because they free space.
//!
//! ```text
//!  table: in use or free │ growable, for writers │ growable, for deletes and compaction
//!  0                                    ordinary_extents_max             addressable_extents
//! ```
//!
//! If the backing store (the pool's file or persistent memory) cannot grow, writers instead leave
//! some of its free extents unused.

use super::{ExtentTable, GrowthState};
use crate::log::RESERVE_EXTENTS;

/// A small pool is low on space when it has fewer free extents than this.
const LOW_SPACE_EXTENTS: usize = 6;

impl GrowthState {
    /// Whether the backing store is assumed to have space that it has not allocated yet.
    pub(super) fn assumes_space(&self) -> bool {
        !self.is_full && (!self.is_low_on_space || self.is_dax)
    }
}

impl ExtentTable {
    /// Sets the number of extents to which a backing store may grow for writers.
    pub(crate) fn set_writer_limit(&mut self, limit: usize) {
        self.writer_limit = limit.min(self.addressable);
    }

    /// The number of free extents that the backing store has allocated.
    pub(crate) fn allocated_free(&self) -> usize {
        self.resident.len() + self.released.len()
    }

    /// Whether to open `count` extents in assumed space, because the allocated free extents barely
    /// cover the reserve for deletes and compaction.
    pub(super) fn should_spare_allocated(&self, count: usize) -> bool {
        let (len, holes) = (self.table.len(), self.openable_holes());
        let is_growable = len + count <= self.writer_limit || holes > 0 && len <= self.writer_limit;
        self.growable() >= count
            && is_growable
            && self.growth.is_some()
            && self.allocated_free() < RESERVE_EXTENTS + count
    }

    /// The number of single extents that can still be opened within the address space.
    pub(crate) fn openable(&self) -> usize {
        self.allocated_free() + self.openable_holes() + self.growable()
    }

    /// The number of extents that writers may open. If a backing store cannot grow for them,
    /// `reserve` are withheld.
    pub(crate) fn openable_by_writers(&self, reserve: usize) -> usize {
        let Some(growth) = &self.growth else {
            return self.openable();
        };
        let beyond = self.addressable - self.writer_limit.max(self.table.len());
        let is_at_end = !growth.assumes_space() || self.table.len() >= self.writer_limit;
        self.openable().saturating_sub(beyond.min(self.growable())).saturating_sub(if is_at_end {
            reserve
        } else {
            0
        })
    }

    /// The number of extents that compaction may open. Half of those beyond the writers' limit are
    /// left for tombstones, because the space that compaction frees is usable only after a sync.
    pub(crate) fn openable_by_compaction(&self) -> usize {
        self.openable() - self.growable().min((self.addressable - self.writer_limit) / 2)
    }

    /// Whether less than a sixteenth of the pool can be opened, not counting pending-free extents.
    pub(crate) fn is_nearly_full(&self) -> bool {
        let growable = match &self.growth {
            Some(growth) if !growth.assumes_space() => 0,
            Some(_) => self.writer_limit.saturating_sub(self.table.len()),
            None => self.growable(),
        };
        self.allocated_free() + self.openable_holes() + growable
            < self.in_use / 16 + LOW_SPACE_EXTENTS
    }

    /// The number of extents that are not in use, or can be added for writers.
    pub(crate) fn free_or_pending(&self) -> usize {
        self.table.len() - self.in_use
            + self.growable().min(self.writer_limit.saturating_sub(self.table.len()))
    }

    /// The number of extents that can be added at the end.
    pub(super) fn growable(&self) -> usize {
        let is_full = |growth: &GrowthState| {
            !growth.assumes_space() || growth.is_dax || growth.needs_allocated_space
        };
        let is_full = self.growth.as_ref().is_some_and(is_full);
        if is_full { 0 } else { self.addressable - self.table.len() }
    }
}
