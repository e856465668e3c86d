//! Capacity accounting: how many extents can still be opened by writers, and by deletes and
//! compaction.
//!
//! ```text
//!  table: in use or free │ growable, for writers │ growable, for deletes and compaction
//!  0                                        writer_limit                     addressable
//! ```
//!
//! If the medium cannot grow, writers instead leave some of its free extents unused.

use super::{Extents, Growth};
use crate::log::RESERVE_EXTENTS;

/// A small pool is low on space when it has fewer free extents than this.
const SHORT_EXTENTS: usize = 6;

impl Growth {
    /// Whether the medium is assumed to have space that it has not allocated yet.
    pub(super) fn is_believed(&self) -> bool {
        !self.is_full && (!self.is_tight || self.is_in_place)
    }
}

impl Extents {
    /// Sets the number of extents to which a medium may grow for writers.
    pub(crate) fn set_places(&mut self, places: usize) {
        self.places = places.min(self.addressable);
    }

    /// The number of free extents that the medium has allocated.
    pub(crate) fn seen(&self) -> usize {
        self.resident.len() + self.returned.len()
    }

    /// Whether to open `count` extents in assumed space, because the allocated free extents barely
    /// cover the reserve for deletes and compaction.
    pub(super) fn leaves_seen(&self, count: usize) -> bool {
        let (len, holes) = (self.table.len(), self.openable_holes());
        let is_growable = len + count <= self.places || holes > 0 && len <= self.places;
        self.growable() >= count
            && is_growable
            && self.growth.is_some()
            && self.seen() < RESERVE_EXTENTS + count
    }

    /// The number of single extents that can still be opened within the address space.
    pub(crate) fn openable(&self) -> usize {
        self.seen() + self.openable_holes() + self.growable()
    }

    /// The number of extents that writers may open. If a medium cannot grow for them, `kept` are
    /// withheld.
    pub(crate) fn openable_by_writers(&self, kept: usize) -> usize {
        let Some(growth) = &self.growth else {
            return self.openable();
        };
        let beyond = self.addressable - self.places.max(self.table.len());
        let is_at_end = !growth.is_believed() || self.table.len() >= self.places;
        self.openable().saturating_sub(beyond.min(self.growable())).saturating_sub(if is_at_end {
            kept
        } else {
            0
        })
    }

    /// The number of extents that compaction may open. Half of those beyond the writers' limit are
    /// left for tombstones, because the space that compaction frees is usable only after a sync.
    pub(crate) fn openable_by_moves(&self) -> usize {
        self.openable() - self.growable().min((self.addressable - self.places) / 2)
    }

    /// Whether less than a sixteenth of the pool can be opened, not counting pending-free extents.
    pub(crate) fn is_short(&self) -> bool {
        let growable = match &self.growth {
            Some(growth) if !growth.is_believed() => 0,
            Some(_) => self.places.saturating_sub(self.table.len()),
            None => self.growable(),
        };
        self.seen() + self.openable_holes() + growable < self.in_use / 16 + SHORT_EXTENTS
    }

    /// The number of extents that are not in use, or can be added for writers.
    pub(crate) fn free_or_dying(&self) -> usize {
        self.table.len() - self.in_use
            + self.growable().min(self.places.saturating_sub(self.table.len()))
    }

    /// The number of extents that can be added at the end.
    pub(super) fn growable(&self) -> usize {
        let is_full =
            |growth: &Growth| !growth.is_believed() || growth.is_in_place || growth.is_doubted;
        let is_full = self.growth.as_ref().is_some_and(is_full);
        if is_full { 0 } else { self.addressable - self.table.len() }
    }
}
