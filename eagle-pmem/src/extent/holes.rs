//! Hole punching: returns the disk space of surplus free extents to the file system.
//!
//! An *extent* is the log's unit of allocation. `PendingFree` is the state of a free extent that
//! may not be opened yet. The *backing store* is the log's file or persistent memory (DAX).
//!
//! ```text
//!  ready ──(surplus)──▶ being punched ──▶ hole ──(too few ready)──▶ being filled ──▶ ready
//!                                          └──(needed at once)──▶ open
//! ```
//!
//! A *ready* extent is free, not resident in memory, and has disk space. While there are fewer
//! ready extents than one growth step ([`ExtentTable::growth_step`]), more space is allocated;
//! holes are filled before the file is extended. When there are more than three steps, all but two
//! steps are punched, from the end. This hysteresis keeps smaller swings in usage away from the
//! file system. The log's owner bounds both ([`crate::Log::set_allocation_bounds`]).
//!
//! Invariants: only ready extents are punched, and their headers are durably invalid. The header's
//! page is not punched, because it records that the extent was used. A hole that is opened without
//! being filled is assumed to get space, like an extent beyond the end of the file; neither is
//! opened while growth fails. On persistent memory a hole is always filled first, because a store
//! into it would be fatal if the file system is full.

use super::{Extent, ExtentId, ExtentState, ExtentTable, GROWTH_BYTES_MAX, GROWTH_DIVISOR};
use crate::layout::PAGE_BYTES;
use std::collections::BTreeSet;
use std::ops::Range;

/// The maximum number of extents that are punched at once.
const PUNCH_BATCH_MAX: usize = 64;
/// On persistent memory, punching begins at a surplus of the extents in use divided by this. It
/// splits huge pages, so the usual swings of a large pool should not cause it.
const DAX_SURPLUS_DIVISOR: usize = 8;

/// The holes in a pool's file.
#[derive(Default)]
pub(super) struct HoleTracker {
    /// Free extents that are holes.
    free: BTreeSet<u32>,
    /// Extents that were opened as holes, and have space only as far as they were written.
    opened: BTreeSet<u32>,
    /// The extents and runs that were opened in assumed space, until they are allocated.
    assumed: Vec<Range<u32>>,
    /// Extents that are being punched. They count as pending free until then.
    punching: Option<Range<u32>>,
    /// More extents remain to be punched.
    has_more_to_punch: bool,
    /// The file system does not support holes.
    is_unsupported: bool,
}

impl ExtentTable {
    /// Sets the minimum growth step, in bytes.
    pub(crate) fn set_growth_min(&mut self, bytes: u64) {
        let min = bytes.div_ceil(self.extent_bytes()).max(1);
        if let Some(growth) = &mut self.backing_store {
            growth.growth_step_min = min;
        }
    }

    /// The growth step in extents, which is also the target number of ready extents.
    pub(super) fn growth_step(&self) -> usize {
        let allocated = self.table.len() - self.hole_count();
        let min = self.backing_store.as_ref().map_or(1, |growth| growth.growth_step_min);
        let max = GROWTH_BYTES_MAX / self.extent_bytes();
        (allocated as u64 / GROWTH_DIVISOR).clamp(min, max.max(min)) as usize
    }

    /// The number of free extents without disk space.
    pub(crate) fn hole_count(&self) -> usize {
        self.backing_store.as_ref().map_or(0, |growth| growth.holes.free.len())
    }

    /// Marks free extents as holes if they overlap these unallocated or unwritten ranges of the
    /// file. Call it before any extent is opened.
    pub(crate) fn register_holes(&mut self, ranges: &[Range<u64>]) {
        let mut found = Vec::new();
        for range in ranges {
            let first = self.index_of(range.start.max(self.start_offset(ExtentId::FIRST)));
            let end = self.table.len() as u32;
            let overlaps = |index: &u32| {
                self.punchable_range(*index).start < range.end
                    && range.start < self.punchable_range(*index).end
            };
            found.extend(
                (first..end)
                    .take_while(|index| self.start_offset(ExtentId(*index)) < range.end)
                    .filter(overlaps),
            );
        }
        let Some(growth) = self.backing_store.as_mut() else {
            return;
        };
        for index in found {
            if self.free_nonresident.remove(&index) {
                growth.holes.free.insert(index);
            }
        }
    }

    /// The part of an extent that is punched: everything after its header's page.
    fn punchable_range(&self, index: u32) -> Range<u64> {
        let start = self.start_offset(ExtentId(index));
        start + PAGE_BYTES..start + self.extent_bytes()
    }

    pub(crate) fn punchable_ranges(&self, range: Range<u32>) -> Vec<Range<u64>> {
        range.map(|index| self.punchable_range(index)).collect()
    }

    /// The next ranges to punch, after which the caller calls [`ExtentTable::finish_punch`]. `None`
    /// if a punch is in progress or there is no surplus.
    pub(crate) fn next_punch(&mut self) -> Option<Vec<Range<u64>>> {
        let (ready_count, step) = (self.free_nonresident.len(), self.growth_step());
        let spare = self.allocated_free_count().saturating_sub(self.allocated_free_min);
        let excess = (self.table.len() - self.hole_count()).saturating_sub(self.allocated_max);
        let growth = self.backing_store.as_mut()?;
        let holes = &mut growth.holes;
        let is_idle = growth.growing.is_none() && holes.punching.is_none();
        if holes.is_unsupported || !is_idle {
            return None;
        }
        let surplus = ready_count.saturating_sub(2 * step).min(spare.saturating_sub(step));
        let least = if growth.is_dax { step.max(self.in_use / DAX_SURPLUS_DIVISOR) } else { step };
        holes.has_more_to_punch = surplus > if holes.has_more_to_punch { 0 } else { least };
        let surplus = if holes.has_more_to_punch { surplus } else { 0 };
        let count_max = surplus.max(excess.min(spare)).min(PUNCH_BATCH_MAX);
        if count_max == 0 {
            return None;
        }
        let last = *self.free_nonresident.last()?;
        let adjacent = (0..=last).rev().zip(self.free_nonresident.iter().rev()).take(count_max);
        let count = adjacent.take_while(|(expected, index)| expected == *index).count() as u32;
        let range = last + 1 - count..last + 1;
        holes.punching = Some(range.clone());
        for index in range.clone() {
            self.free_nonresident.remove(&index);
            self.table[index as usize].state = ExtentState::PendingFree;
        }
        Some(self.punchable_ranges(range))
    }

    /// Completes a punch. If the file system could not do it, it is not tried again.
    pub(crate) fn finish_punch(&mut self, succeeded: bool) {
        let growth = self.backing_store.as_mut().expect("a medium");
        let range = growth.holes.punching.take().expect("a punch is in progress");
        growth.holes.is_unsupported |= !succeeded;
        // A partly punched extent must also be filled again.
        self.mark_as_holes(range);
    }

    /// Takes up to `count` holes or new extents to allocate.
    pub(super) fn next_to_fill(&mut self, count: usize) -> Option<Range<u32>> {
        let holes = self.take_holes_to_fill(count);
        self.backing_store.as_mut()?.fills_holes = holes.is_some();
        let len = self.table.len();
        let end = (len + count).min(self.addressable_extents);
        holes.or_else(|| {
            self.table.resize(end, Extent { state: ExtentState::PendingFree, ..Extent::FREE });
            (end > len).then_some(len as u32..end as u32)
        })
    }

    /// Returns extents whose allocation failed to their previous free state.
    pub(super) fn cancel_fill(&mut self, range: Range<u32>) {
        let growth = self.backing_store.as_mut().expect("a medium");
        if !growth.fills_holes && range.end as usize == self.table.len() {
            return self.table.truncate(range.start as usize);
        }
        // Other extents were added after this range meanwhile.
        self.mark_as_holes(range);
    }

    /// Frees extents that were being punched or filled, as holes.
    pub(crate) fn mark_as_holes(&mut self, range: Range<u32>) {
        let growth = self.backing_store.as_mut().expect("a medium");
        for index in range {
            self.table[index as usize].state = ExtentState::Free;
            growth.holes.free.insert(index);
        }
    }

    /// Takes up to `count_max` adjacent holes to fill.
    pub(crate) fn take_holes_to_fill(&mut self, count_max: usize) -> Option<Range<u32>> {
        let free = &mut self.backing_store.as_mut()?.holes.free;
        let first = *free.first()?;
        let count = (first..)
            .zip(free.iter())
            .take(count_max)
            .take_while(|(expected, index)| expected == *index)
            .count();
        let range = first..first + count as u32;
        for index in range.clone() {
            free.remove(&index);
            self.table[index as usize] = Extent { state: ExtentState::PendingFree, ..Extent::FREE };
        }
        Some(range)
    }

    /// The byte ranges to allocate: the punched parts of holes, or new extents as a whole.
    pub(super) fn bytes_to_fill(&self, range: &Range<u32>) -> Vec<Range<u64>> {
        if self.backing_store.as_ref().is_some_and(|growth| growth.fills_holes) {
            self.punchable_ranges(range.clone())
        } else {
            std::iter::once(
                self.start_offset(ExtentId(range.start))..self.start_offset(ExtentId(range.end)),
            )
            .collect()
        }
    }

    /// The number of holes that can be opened without being filled.
    pub(super) fn openable_holes(&self) -> usize {
        self.backing_store
            .as_ref()
            .filter(|growth| growth.may_open_holes())
            .map_or(0, |growth| growth.holes.free.len())
    }

    /// Takes the first openable hole.
    pub(super) fn take_hole(&mut self) -> Option<u32> {
        let growth =
            self.backing_store.as_mut().filter(|growth| !growth.is_full && !growth.is_dax)?;
        let index = growth.holes.free.pop_first()?;
        growth.holes.opened.insert(index);
        Some(index)
    }

    /// Whether a free extent has, or is assumed to get, disk space.
    pub(super) fn may_open(&self, index: u32) -> bool {
        self.backing_store
            .as_ref()
            .is_none_or(|growth| growth.may_open_holes() || !growth.holes.free.contains(&index))
    }

    /// Marks the holes among these adjacent extents as opened.
    pub(super) fn open_holes_in(&mut self, extents: &Range<u32>) {
        if let Some(growth) = &mut self.backing_store {
            let opened: Vec<u32> = growth.holes.free.range(extents.clone()).copied().collect();
            for index in opened {
                growth.holes.free.remove(&index);
                growth.holes.opened.insert(index);
            }
        }
    }

    /// Notes extents that have just been opened, if they are new or holes.
    pub(super) fn note_assumed_space(&mut self, extents: Range<u32>, are_new: bool) {
        let Some(store) = &mut self.backing_store else { return };
        if are_new || store.holes.opened.range(extents.clone()).next().is_some() {
            match store.holes.assumed.last_mut() {
                Some(last) if last.end == extents.start => last.end = extents.end,
                _ => store.holes.assumed.push(extents),
            }
        }
    }

    /// The next byte range of such extents. It waits for a growth in progress, so that a burst of
    /// writes causes few calls.
    #[inline]
    pub(crate) fn next_allocation(&mut self) -> Option<Range<u64>> {
        let store = self.backing_store.as_mut().filter(|store| store.growing.is_none())?;
        let extents = store.holes.assumed.pop()?;
        Some(self.start_offset(ExtentId(extents.start))..self.start_offset(ExtentId(extents.end)))
    }

    /// Returns an extent to the free sets. One that was opened as a hole is still a hole.
    pub(super) fn return_to_free(&mut self, index: u32) {
        let holes = &mut self.backing_store.as_mut().expect("a medium").holes;
        let was_opened = holes.opened.remove(&index);
        if was_opened {
            holes.free.insert(index)
        } else {
            self.free_nonresident.insert(index)
        };
    }

    /// The free extent that would be opened last, or one of the last.
    pub(crate) fn last_free(&self) -> Option<ExtentId> {
        let hole = || self.backing_store.as_ref()?.holes.free.last().copied();
        self.free_nonresident.last().copied().or_else(hole).map(ExtentId)
    }

    /// Adds an extent as a hole: only its first page exists in the file.
    pub(crate) fn add_hole(&mut self) -> Option<ExtentId> {
        let index = self.grow(1)?;
        self.backing_store.as_mut()?.holes.free.insert(index);
        Some(ExtentId(index))
    }

    /// Whether an extent was opened as a hole, and so may have no space beyond what was written.
    pub(crate) fn was_opened_as_hole(&self, index: u32) -> bool {
        self.backing_store.as_ref().is_some_and(|growth| growth.holes.opened.contains(&index))
    }

    /// If a recovered extent is a hole, marks it as opened. Returns whether it was one.
    pub(super) fn recover_hole(&mut self, index: u32) -> bool {
        let Some(growth) = &mut self.backing_store else { return false };
        let was_opened_as_hole = growth.holes.free.remove(&index);
        if was_opened_as_hole {
            growth.holes.opened.insert(index);
        }
        was_opened_as_hole
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{BYTES, open};
    use super::*;
    use crate::log::RESERVE_EXTENTS;
    use crate::sync::SyncPoint;

    /// A table with `count` clean extents and a growth step of 64.
    fn ready_count(count: usize) -> ExtentTable {
        ExtentTable::with_backing_store(1, BYTES, 2000, count, false)
    }

    fn punch_all(extents: &mut ExtentTable) -> usize {
        let mut count = 0;
        while let Some(ranges) = extents.next_punch() {
            count += ranges.len();
            extents.finish_punch(true);
        }
        count
    }

    #[test]
    fn surplus_extents_are_punched_and_filled_again() {
        // Punching starts above three growth steps and goes down to two, from the end, sparing
        // header pages. Holes are filled lowest first, and only then is the medium extended.
        let mut extents = ready_count(192);
        assert_eq!(extents.next_punch(), None);
        let mut extents = ready_count(193);
        let first = extents.next_punch().unwrap();
        assert_eq!(extents.next_punch(), None, "one at a time");
        assert_eq!(first.len(), PUNCH_BATCH_MAX);
        assert!(first.iter().all(|range| range.end - range.start == BYTES as u64 - PAGE_BYTES));
        assert_eq!(first[63].end, extents.start_offset(ExtentId(193)));
        extents.finish_punch(true);
        assert_eq!(punch_all(&mut extents), 1);
        assert_eq!((extents.hole_count(), extents.next_growth()), (65, None));
        for _ in 0..65 {
            open(&mut extents, 1).unwrap();
        }
        let filled = extents.next_growth().unwrap();
        assert_eq!(
            (filled.len(), filled[0].start),
            (64, extents.start_offset(ExtentId(128)) + PAGE_BYTES)
        );
        extents.finish_growth();
        assert_eq!((extents.hole_count(), extents.next_growth()), (1, None));
        assert!((0..64).all(|_| open(&mut extents, 1).is_some()));
        assert_eq!(extents.next_growth().unwrap().len(), 1, "the last hole");
        extents.finish_growth();
        assert_eq!(extents.next_growth(), None);
        open(&mut extents, 2).unwrap();
        let grown = extents.next_growth().unwrap();
        assert_eq!(
            (grown.len(), grown[0].start, grown[0].end),
            (1, extents.start_offset(ExtentId(193)), extents.start_offset(ExtentId(257)))
        );
        assert!(!extents.on_growth_failed(), "the reserve is intact");
        assert_eq!(extents.next_growth().unwrap(), grown, "the same again");
    }

    /// A table with `count` extents of 1 MiB and a growth step of four.
    fn large(count: usize) -> ExtentTable {
        ExtentTable::with_backing_store(1, 1 << 20, 100, count, false)
    }

    #[test]
    fn the_last_extents_that_a_medium_has_are_not_for_writers() {
        // Writers open assumed space. When that runs out, two extents remain for deletes and
        // compaction.
        for run in [1, 2] {
            let mut extents = large(4);
            while extents.next_growth().is_none() {
                open(&mut extents, run).unwrap();
            }
            assert!((0..5).all(|_| open(&mut extents, run).is_some()));
            extents.on_growth_failed();
            let kept = extents.openable_count();
            assert!(kept >= RESERVE_EXTENTS, "{kept} in runs of {run}");
        }
    }

    #[test]
    fn a_full_medium_grows_by_single_extents_for_the_reserve() {
        // There is no space for four extents, and all existing ones are in use. Writers get none of
        // the new ones.
        let mut extents = large(2);
        extents.set_low_on_space(true);
        assert!((0..2).all(|_| open(&mut extents, 1).is_some()));
        assert_eq!(extents.openable_count(), 0);
        extents.set_low_on_space(false);
        extents.next_growth().unwrap();
        assert!(extents.on_growth_failed());
        for _ in 0..RESERVE_EXTENTS {
            let single = extents.next_growth().unwrap();
            assert_eq!(single[0].end - single[0].start, 1 << 20);
            extents.finish_growth();
        }
        assert_eq!(extents.openable_count(), RESERVE_EXTENTS);
        let whole = extents.next_growth().unwrap();
        assert_eq!(whole[0].end - whole[0].start, 4 << 20);
        extents.finish_growth();
        assert!(extents.openable_count() >= RESERVE_EXTENTS + 4);
    }

    #[test]
    fn holes_are_opened_on_demand_unless_the_medium_is_full() {
        // Once the address space is exhausted, single extents and runs are opened in holes. Such an
        // extent is a hole again when freed. No hole is opened while filling fails.
        let mut extents = ExtentTable::with_backing_store(1, BYTES, 200, 200, false);
        assert_eq!(punch_all(&mut extents), 72);
        let ids: Vec<ExtentId> = (0..128).map(|_| open(&mut extents, 1).unwrap()).collect();
        assert_eq!(extents.openable_count(), 72);
        let run = open(&mut extents, 3).unwrap();
        assert_eq!((run, extents.openable_count()), (ExtentId(128), 69));
        extents.shorten_run(run, 1).for_each(|index| extents.make_reusable(index));
        assert_eq!((extents.hole_count(), extents.openable_count()), (71, 71));
        assert_eq!(open(&mut extents, 1).unwrap(), ExtentId(129));
        assert!(extents.next_growth().is_some());
        extents.on_growth_failed();
        assert_eq!(
            (extents.openable_count(), open(&mut extents, 1), open(&mut extents, 2)),
            (0, None, None)
        );
        extents.free(ids[5]).for_each(|index| extents.make_reusable(index));
        assert_eq!(open(&mut extents, 1), Some(ids[5]));
        while extents.next_growth().is_some() {
            extents.finish_growth();
        }
        assert!(open(&mut extents, 2).is_some());
    }

    #[test]
    fn holes_of_an_existing_file_are_registered() {
        // An extent is a hole if part of it is unallocated, unless that is only its header's page.
        // One with a valid header is not a hole until it is freed.
        let mut extents = ready_count(10);
        let at = |index: u32| SUPERBLOCKS + u64::from(index) * BYTES as u64;
        extents.register_holes(&[
            0..at(1),
            at(2) + PAGE_BYTES..at(4),
            at(5)..at(5) + PAGE_BYTES,
            at(9) - 1..at(9) + 1,
        ]);
        assert_eq!(
            extents.backing_store.as_ref().unwrap().holes.free,
            BTreeSet::from([0, 2, 3, 8])
        );
        assert_eq!(extents.openable_count(), 2000);
        let header = extents.placeholder_header();
        extents.add_recovered(ExtentId(3), &header);
        assert_eq!(extents.hole_count(), 3);
        extents.free(ExtentId(3)).for_each(|index| extents.make_reusable(index));
        assert_eq!(extents.hole_count(), 4);
        assert_eq!(
            (extents.last_free(), extents.add_hole(), extents.hole_count()),
            (Some(ExtentId(9)), Some(ExtentId(10)), 5)
        );
        let mut in_place = ExtentTable::with_backing_store(1, BYTES, 1000, 1000, true);
        in_place.register_holes(&[0..at(3), at(4)..at(1000)]);
        assert_eq!((in_place.openable_count(), in_place.available_count()), (1, 1000));
        assert_eq!([2, 1, 1].map(|run| open(&mut in_place, run)), [None, Some(ExtentId(3)), None]);
        let mut unsupported = ready_count(500);
        unsupported.next_punch().unwrap();
        unsupported.finish_punch(false);
        assert_eq!(unsupported.next_punch(), None);
        unsupported.open(1, crate::ExtentKind::Appended, 1, &SyncPoint::default()).unwrap();
    }

    const SUPERBLOCKS: u64 = crate::layout::SUPERBLOCKS_BYTES as u64;
}
