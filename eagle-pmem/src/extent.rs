//! The extent table of a pool: which extents are in use, how much is live in each, and which are
//! free.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation. It is free, open (records are appended to it) or sealed (full). A *run* is several
//! adjacent extents that hold one oversized record or atomic group of records. Its first extent is
//! the *head*, which has the accounting, and the others are its *body*. A freed extent stays
//! resident for a while, so that the next one opened already has its pages. Beyond
//! [`RESIDENT_FREE_MAX`] such extents, memory is released to the system in small steps, because
//! releasing 8 MiB at once would stall the event loop.
//!
//! If the pool has a *backing store* (a file or persistent memory), a freed extent is first
//! *pending free*: not reusable until the store has synced that it is free ([`crate::sync`]).
//! Extents can then be opened only in space that the store has allocated, or is assumed to be able
//! to allocate. The store is grown in steps ahead of demand, and unneeded space is returned to the
//! file system ([`holes`]).
//!
//! All of this state is volatile, and is rebuilt when a pool is opened.

mod allocate;
mod capacity;
mod defragment;
mod holes;
#[cfg(test)]
mod tests;

use crate::checksum::ExtentSeed;
use crate::layout::{
    EXTENT_OVERHEAD, ExtentHeader, ExtentKind, SEAL_BYTES, SUPERBLOCKS_BYTES, extent_header,
};
use crate::log::{FirstDeath, RESERVE_EXTENTS};
use crate::sync::SyncPoint;
use defragment::PlannedGap;
use holes::HoleTracker;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

/// The maximum number of free extents that stay resident.
pub(crate) const RESIDENT_FREE_MAX: usize = 4;
/// The same limit with a backing store, where a freed extent can be reused only after two syncs. It
/// is also capped at the number of extents in use, and by the owner at what it writes in that time.
const RESIDENT_FREE_MAX_PERSISTENT: usize = 32;

/// The index of an extent in its pool, from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ExtentId(u32);

impl ExtentId {
    pub(crate) const FIRST: Self = Self(0);

    /// The index as an integer.
    pub const fn raw(self) -> u32 {
        self.0
    }

    pub(crate) const fn from_index(index: u32) -> Self {
        Self(index)
    }

    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }
}

/// The state of an extent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExtentState {
    /// Holds nothing.
    Free,
    /// Records are being appended to it.
    Open,
    /// Full: its records can only die or be moved.
    Sealed,
    /// The second or a later extent of a run.
    RunBody,
    /// Freed, but not reusable until the backing store has recorded that.
    PendingFree,
}

/// The accounting of one extent or, at its head, of a run. The fields that are updated when a
/// record dies come first, in one cache line.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(64))]
pub struct Extent {
    pub(crate) live_bytes: u64,
    /// A lower bound on the log's version when the first record in this extent died. `u64::MAX` if
    /// none is dead, or the log is not recoverable.
    pub(crate) first_death_version: u64,
    /// The same for the records whose keys are not in the filter of `filter_generation`.
    pub(crate) first_unfiltered_death: u64,
    /// For its dead records and tombstones, the sum of size × the log's `bytes_died` at the time.
    pub(crate) death_time_sum: f64,
    pub(crate) sequence: u64,
    pub(crate) used_bytes: u64,
    pub(crate) record_count: u64,
    /// At the head, the number of extents in the run. In the body, the distance back to the head.
    pub(crate) run_len: u32,
    pub(crate) kind: ExtentKind,
    pub(crate) state: ExtentState,
    pub(crate) seed: ExtentSeed,
    /// The *version* (number in the order of appends) of its first record.
    pub(crate) version_base: u64,
    /// The filter of dead keys that it was last added to, or 0.
    pub(crate) filter_generation: u64,
    /// The generation of a filter, and the size of the tombstones here whose keys it has.
    pub(crate) needed_tombstones: (u64, u64),
    /// The bytes by which its live records have grown when they were first moved.
    pub(crate) version_bytes: u64,
    /// The size of its live tombstones, and the highest version that any of them had.
    pub(crate) tombstone_bytes: u64,
    pub(crate) tombstone_version_max: u64,
    /// When it was opened, all extents with a sequence below the first of these were durable,
    /// except the one with the second.
    pub(crate) durable_before_sequence: u64,
    pub(crate) durable_except_sequence: u64,
    /// The sequence and index of the extent that records were appended to before this one.
    pub(crate) previous_appended: (u64, u32),
    pub(crate) index_size_hint: u64,
    /// It was open when the process exited, and is less than half full.
    pub(crate) is_underfilled: bool,
}

const _: () = assert!(std::mem::offset_of!(Extent, state) < 64);

impl Extent {
    pub(crate) const FREE: Self = Self {
        sequence: 0,
        seed: ExtentSeed::NONE,
        version_base: 0,
        used_bytes: 0,
        live_bytes: 0,
        record_count: 0,
        tombstone_bytes: 0,
        tombstone_version_max: 0,
        first_death_version: u64::MAX,
        first_unfiltered_death: u64::MAX,
        death_time_sum: 0.0,
        filter_generation: 0,
        needed_tombstones: (0, 0),
        version_bytes: 0,
        run_len: 1,
        kind: ExtentKind::Appended,
        state: ExtentState::Free,
        durable_before_sequence: 0,
        durable_except_sequence: 0,
        previous_appended: (0, 0),
        index_size_hint: 0,
        is_underfilled: false,
    };

    pub(crate) const fn first_death(&self) -> FirstDeath {
        FirstDeath {
            any: self.first_death_version,
            unfiltered: self.first_unfiltered_death,
            filter_generation: self.filter_generation,
        }
    }

    /// Its current state.
    pub const fn state(&self) -> ExtentState {
        self.state
    }

    /// The kind of records that it holds.
    pub const fn kind(&self) -> ExtentKind {
        self.kind
    }

    /// The sequence number that it got when it was opened. Higher is newer.
    pub const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The size of its records, dead or live, excluding the header.
    pub const fn bytes_used(&self) -> u64 {
        self.used_bytes
    }

    /// The size of its live records.
    pub const fn bytes_live(&self) -> u64 {
        self.live_bytes
    }

    /// The number of its records, dead or live.
    pub const fn record_count(&self) -> u64 {
        self.record_count
    }

    /// The number of adjacent extents that it covers: 1, except for a run.
    pub const fn run_len(&self) -> u32 {
        self.run_len
    }
}

/// All extents of a pool.
pub(crate) struct ExtentTable {
    table: Vec<Extent>,
    /// Free extents that are still resident, most recently freed last. If there are too many, the
    /// first is being released.
    free_resident: VecDeque<u32>,
    /// Bytes of the first extent in `free_resident` that are already released.
    partly_released_bytes: u64,
    /// A configurable limit on resident free extents, in addition to the usual one.
    resident_limit: usize,
    /// Whether all free extents are being released, until that is done or an extent is needed
    /// again.
    is_purging: bool,
    /// Free extents that are not resident. With a backing store, they have disk space.
    free_nonresident: BTreeSet<u32>,
    /// A range of free extents, in neither set, that is held for the runs of the current
    /// reservation.
    held_for_run: Range<u32>,
    /// Adjacent extents that compaction is emptying to make space for a run.
    gap: PlannedGap,
    in_use: usize,
    next_sequence: u64,
    /// The number of extents for which address space is reserved.
    addressable_extents: usize,
    /// A backing store keeps this many free extents allocated.
    allocated_free_min: usize,
    /// It keeps more of them only while it has fewer allocated extents than this in all.
    allocated_max: usize,
    /// The growth state of the backing store, if there is one.
    backing_store: Option<BackingStoreSpace>,
    pool_id: u64,
    extent_shift: u32,
}

/// The state of growing a backing store.
#[derive(Default)]
struct BackingStoreSpace {
    /// Extents that are being allocated and zeroed. They count as pending free until then.
    growing: Option<Range<u32>>,
    /// Whether extents may be opened only in allocated space, and not in space that is assumed to
    /// be available.
    needs_allocated_space: bool,
    /// The last growth failed. Until one succeeds, extents are opened only in allocated space.
    is_full: bool,
    /// The backing store has so little free space that it may fill up before the next growth. The
    /// same restriction applies.
    is_low_on_space: bool,
    /// The growth in progress is a single extent for deletes and compaction, on a full backing
    /// store.
    is_growing_for_reserve: bool,
    /// Whether the backing store is persistent memory. Space is then never assumed, because nothing
    /// backs the addresses beyond its end.
    is_dax: bool,
    /// Whether the growth in progress fills holes, rather than extending the backing store.
    fills_holes: bool,
    /// The minimum growth step, in extents.
    growth_step_min: u64,
    holes: HoleTracker,
}

/// A backing store grows by this fraction (1/n) of the pool, within the byte bounds below.
const GROWTH_DIVISOR: u64 = 8;
/// The minimum growth step of a backing store, in bytes.
pub const GROWTH_BYTES_MIN: u64 = 4 << 20;
pub(crate) const GROWTH_BYTES_MAX: u64 = 64 << 20;

impl ExtentTable {
    pub(crate) fn new(pool_id: u64, extent_bytes: usize, addressable_extents: usize) -> Self {
        Self {
            table: Vec::new(),
            free_resident: VecDeque::new(),
            partly_released_bytes: 0,
            resident_limit: usize::MAX,
            is_purging: false,
            free_nonresident: BTreeSet::new(),
            held_for_run: 0..0,
            gap: PlannedGap::default(),
            in_use: 0,
            next_sequence: 1,
            addressable_extents,
            allocated_free_min: RESERVE_EXTENTS + 1,
            allocated_max: usize::MAX,
            backing_store: None,
            pool_id,
            extent_shift: extent_bytes.trailing_zeros(),
        }
    }

    /// Creates the table for a backing store with space for `extents` extents, all free and
    /// reusable. `is_dax` is whether it is persistent memory.
    pub(crate) fn with_backing_store(
        pool_id: u64,
        extent_bytes: usize,
        addressable: usize,
        extents: usize,
        is_dax: bool,
    ) -> Self {
        let mut table = Self::new(pool_id, extent_bytes, addressable);
        table.table = vec![Extent::FREE; extents];
        table.free_nonresident = (0..extents as u32).collect();
        table.backing_store = Some(BackingStoreSpace {
            is_dax,
            growth_step_min: GROWTH_BYTES_MIN.div_ceil(extent_bytes as u64),
            ..BackingStoreSpace::default()
        });
        table
    }

    /// Size of an extent in bytes.
    #[inline(always)]
    pub(crate) const fn extent_bytes(&self) -> u64 {
        1 << self.extent_shift
    }

    /// The bytes of an extent that are available for records.
    #[inline(always)]
    pub(crate) const fn payload_bytes(&self) -> u64 {
        self.extent_bytes() - EXTENT_OVERHEAD
    }

    /// The number of extents that are open, sealed or part of a run.
    #[inline(always)]
    pub(crate) const fn in_use(&self) -> usize {
        self.in_use
    }

    /// The number of free extents that were used before, and how many of them are resident.
    pub(crate) fn free_counts(&self) -> (usize, usize) {
        (self.table.len() - self.in_use, self.free_resident.len() + self.held_for_run.len())
    }

    pub(crate) const fn pool_id(&self) -> u64 {
        self.pool_id
    }

    pub(crate) const fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    #[inline]
    pub(crate) fn get(&self, id: ExtentId) -> &Extent {
        &self.table[id.index()]
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: ExtentId) -> &mut Extent {
        &mut self.table[id.index()]
    }

    /// The extent, or head of a run, that contains this byte offset.
    #[inline]
    pub(crate) fn id_of(&self, byte: u64) -> ExtentId {
        let index = (byte - SUPERBLOCKS_BYTES as u64) >> self.extent_shift;
        match self.table[index as usize] {
            Extent { state: ExtentState::RunBody, run_len, .. } => ExtentId(index as u32 - run_len),
            _ => ExtentId(index as u32),
        }
    }

    /// The index of the extent that contains this byte offset, even in a run's body.
    pub(crate) const fn index_of(&self, byte: u64) -> u32 {
        ((byte - SUPERBLOCKS_BYTES as u64) >> self.extent_shift) as u32
    }

    /// The byte offset at which the extent starts.
    #[inline]
    pub(crate) const fn start_offset(&self, id: ExtentId) -> u64 {
        SUPERBLOCKS_BYTES as u64 + ((id.0 as u64) << self.extent_shift)
    }

    /// The offset of its first record.
    pub(crate) const fn records_start(&self, id: ExtentId) -> u64 {
        self.start_offset(id) + extent_header::BYTES as u64
    }

    /// The offset after its last record.
    pub(crate) fn records_end(&self, id: ExtentId) -> u64 {
        self.records_start(id) + self.get(id).used_bytes
    }

    /// The end of its space for records. The seal comes after that.
    pub(crate) fn records_limit(&self, id: ExtentId) -> u64 {
        self.start_offset(id) + u64::from(self.get(id).run_len) * self.extent_bytes()
            - SEAL_BYTES as u64
    }

    /// Every open or sealed extent. A run appears once.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (ExtentId, &Extent)> {
        let is_head =
            |extent: &Extent| matches!(extent.state, ExtentState::Open | ExtentState::Sealed);
        self.table
            .iter()
            .enumerate()
            .filter(move |(_, extent)| is_head(extent))
            .map(|(i, extent)| (ExtentId(i as u32), extent))
    }

    /// The number of adjacent extents needed for `len` bytes of records.
    pub(crate) const fn run_len_for(&self, len: u64) -> u32 {
        (len + EXTENT_OVERHEAD).div_ceil(self.extent_bytes()) as u32
    }

    /// Opens a free extent, preferably a resident one, or a run of `count`. While the backing store
    /// is assumed to have more space, its last allocated extents are saved for deletes and
    /// compaction.
    pub(crate) fn open(
        &mut self,
        count: u32,
        kind: ExtentKind,
        version_base: u64,
        synced: &SyncPoint,
    ) -> Option<ExtentId> {
        // Otherwise a writer that frees extents steadily would keep the purge going forever, and
        // every page that it writes would be a fresh one.
        self.is_purging = false;
        let (spares_allocated, len) = (self.should_save_allocated(count as usize), self.len());
        let index = if count == 1 && spares_allocated {
            self.take_outside_gap(|all| {
                all.take_hole().or_else(|| all.grow(1)).or_else(|| all.take_allocated())
            })?
        } else if count == 1 {
            self.take_outside_gap(|all| {
                all.take_allocated().or_else(|| all.take_hole()).or_else(|| all.grow(1))
            })
            // Within another group, the records for which a run is held take single extents.
            .or_else(|| self.take_held_run(1))?
        } else if self.backing_store.is_some() && !spares_allocated {
            // Prefers space that the backing store has over space that it would have to allocate.
            self.take_held_run(count)
                .or_else(|| self.take_adjacent_free(count))
                .or_else(|| self.grow(count))?
        } else {
            self.take_held_run(count)
                .or_else(|| self.grow(count))
                .or_else(|| self.take_adjacent_free(count))?
        };
        self.note_assumed_space(index..index + count, self.len() > len);
        Some(self.start_run(index, count, kind, version_base, synced))
    }

    /// Holds `count` adjacent extents, so that opening runs of that total length cannot fail.
    /// Releases the previous hold.
    pub(crate) fn hold_run(&mut self, count: u32) -> bool {
        let held = std::mem::replace(&mut self.held_for_run, 0..0);
        self.put_back(held);
        if self.growable_count() >= count as usize {
            return true;
        }
        match self.take_adjacent_free(count) {
            Some(first) => {
                self.held_for_run = first..first + count;
                true
            }
            None => false,
        }
    }

    /// The header of an extent that is open or sealed.
    pub(crate) fn header(&self, id: ExtentId) -> ExtentHeader {
        let extent = self.get(id);
        ExtentHeader {
            pool_id: self.pool_id,
            sequence: extent.sequence,
            version_base: extent.version_base,
            kind: extent.kind,
            run_len: extent.run_len,
            durable_before_sequence: extent.durable_before_sequence,
            durable_except_sequence: extent.durable_except_sequence,
            previous_appended: extent.previous_appended,
            index_size_hint: extent.index_size_hint,
        }
    }

    /// A header for an extent without one of its own, such as a run's body. The caller sets the
    /// sequence.
    pub(crate) const fn placeholder_header(&self) -> ExtentHeader {
        ExtentHeader {
            pool_id: self.pool_id,
            sequence: 0,
            version_base: 0,
            kind: ExtentKind::Oversized,
            run_len: 1,
            durable_before_sequence: 0,
            durable_except_sequence: 0,
            previous_appended: (0, 0),
            index_size_hint: 0,
        }
    }

    /// Frees an extent or a whole run. With a backing store the extents are pending free, and are
    /// returned for a later [`ExtentTable::make_reusable`].
    pub(crate) fn free(&mut self, id: ExtentId) -> Range<u32> {
        debug_assert!(matches!(self.get(id).state, ExtentState::Open | ExtentState::Sealed));
        self.free_range(id.0..id.0 + self.get(id).run_len)
    }

    /// Truncates a run to its first `count` extents and frees the others, as [`ExtentTable::free`]
    /// does.
    pub(crate) fn shorten_run(&mut self, id: ExtentId, count: u32) -> Range<u32> {
        let run = self.get(id).run_len;
        debug_assert!(count >= 1 && count <= run);
        self.get_mut(id).run_len = count;
        self.free_range(id.0 + count..id.0 + run)
    }

    /// Makes just-freed extents pending free, until [`ExtentTable::make_reusable_resident`]. With a
    /// backing store they already are.
    pub(crate) fn defer_reuse(&mut self, freed: Range<u32>) {
        if self.backing_store.is_none() {
            self.free_resident.truncate(self.free_resident.len() - freed.len());
            for index in freed {
                self.table[index as usize].state = ExtentState::PendingFree;
            }
        }
    }

    /// Makes a pending-free extent, whose memory was released, reusable.
    pub(crate) fn make_reusable(&mut self, index: u32) {
        debug_assert_eq!(self.table[index as usize].state, ExtentState::PendingFree);
        self.table[index as usize].state = ExtentState::Free;
        self.return_to_free(index);
    }

    /// Makes a pending-free extent that is still resident reusable.
    pub(crate) fn make_reusable_resident(&mut self, index: u32) {
        debug_assert_eq!(self.table[index as usize].state, ExtentState::PendingFree);
        self.table[index as usize].state = ExtentState::Free;
        self.free_resident.push_back(index);
    }

    /// Whether one more free extent may stay resident, besides `pending_resident` that are still
    /// pending free.
    pub(crate) fn may_stay_resident(&self, pending_resident: usize) -> bool {
        !self.is_purging && self.free_resident.len() + pending_resident < self.resident_max()
    }

    /// The number of free extents that may stay resident.
    fn resident_max(&self) -> usize {
        let usual = match self.backing_store {
            Some(_) => self.in_use.clamp(RESIDENT_FREE_MAX, RESIDENT_FREE_MAX_PERSISTENT),
            None => RESIDENT_FREE_MAX,
        };
        self.resident_limit.min(usual)
    }

    /// Starts the next growth or hole fill, and returns its byte ranges. `None` if one is in
    /// progress or enough free extents have disk space.
    pub(crate) fn next_growth(&mut self) -> Option<Vec<Range<u64>>> {
        let growth = self.backing_store.as_ref()?;
        if growth.growing.is_some() {
            return None;
        }
        let missing = self.allocated_free_min.saturating_sub(self.allocated_free_count());
        let allowed = self.allocated_max.saturating_sub(self.table.len() - self.hole_count());
        let step = self.growth_step();
        if !growth.is_full && missing == 0 && (allowed == 0 || self.free_nonresident.len() >= step)
        {
            return None;
        }
        let ahead = allowed.max(missing).clamp(1, step);
        let is_for_reserve = !growth.expects_growth_to_succeed() && self.lacks_delete_reserve();
        let range = self.next_to_fill(if is_for_reserve { 1 } else { ahead });
        let growth = self.backing_store.as_mut()?;
        (growth.growing, growth.is_growing_for_reserve) = (range.clone(), is_for_reserve);
        // If nothing is left to allocate, nothing can fail.
        growth.is_full &= range.is_some();
        Some(self.bytes_to_fill(&range?))
    }

    /// Sets whether extents may be opened beyond the backing store's allocated space, on the
    /// assumption that it can grow.
    pub(crate) fn set_assume_space(&mut self, may_assume: bool) {
        self.backing_store.as_mut().expect("a medium").needs_allocated_space = !may_assume;
    }

    /// The first extent of the growth in progress.
    pub(crate) fn first_growing_extent(&self) -> Option<u32> {
        self.backing_store.as_ref()?.growing.as_ref().map(|range| range.start)
    }

    /// The byte range of the growth in progress.
    pub(crate) fn growth_range(&self) -> Option<Range<u64>> {
        let range = self.backing_store.as_ref()?.growing.clone()?;
        Some(self.start_offset(ExtentId(range.start))..self.start_offset(ExtentId(range.end)))
    }

    /// The byte range of `count` more extents by which the backing store could grow.
    pub(crate) fn urgent_growth(&self, count: usize) -> Option<Range<u64>> {
        let (store, len) = (self.backing_store.as_ref()?, self.table.len());
        let can_grow = store.is_dax || !store.needs_allocated_space;
        (can_grow && len + count <= self.addressable_extents).then(|| {
            self.start_offset(ExtentId(len as u32))
                ..self.start_offset(ExtentId((len + count) as u32))
        })
    }

    /// Records that the backing store has grown by `count` extents at its end.
    pub(crate) fn finish_urgent_growth(&mut self, count: usize) {
        let len = self.table.len();
        self.table.resize(len + count, Extent::FREE);
        self.free_nonresident.extend(len as u32..(len + count) as u32);
    }

    /// Completes the growth in progress: its extents are allocated and zeroed.
    pub(crate) fn finish_growth(&mut self) {
        let growth = self.backing_store.as_mut().expect("a medium");
        let range = growth.growing.take().expect("a growth is in progress");
        growth.is_full &= growth.is_growing_for_reserve;
        range.for_each(|index| self.make_reusable(index));
    }

    /// Records that the growth failed because the backing store is full. Returns whether the next
    /// attempt is smaller: a single extent, while too few are left for deletes and compaction.
    pub(crate) fn on_growth_failed(&mut self) -> bool {
        let growth = self.backing_store.as_mut().expect("a medium");
        let range = growth.growing.take().expect("a growth is in progress");
        growth.is_full = true;
        let is_single = range.len() == 1;
        self.cancel_fill(range);
        !is_single && self.allocated_free_count() < RESERVE_EXTENTS
    }

    /// Whether fewer allocated extents are free than the reserve for deletes and compaction.
    pub(crate) fn lacks_delete_reserve(&self) -> bool {
        self.backing_store.is_some() && self.allocated_free_count() < RESERVE_EXTENTS
    }

    /// Whether the backing store is low on space, and is about to grow by the reserve for deletes.
    pub(crate) fn awaits_delete_reserve(&self) -> bool {
        self.lacks_delete_reserve() && self.is_backing_store_low() && self.may_grow()
    }

    /// Sets whether the backing store is low on space.
    pub(crate) fn set_low_on_space(&mut self, is_low_on_space: bool) {
        if let Some(growth) = &mut self.backing_store {
            growth.is_low_on_space = is_low_on_space;
        }
    }

    /// Ensures that no extent is opened with a sequence below `next`.
    pub(crate) fn skip_sequences(&mut self, next: u64) {
        self.next_sequence = self.next_sequence.max(next);
    }

    /// The number of extents in the pool, in any state.
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Registers an extent that recovery found. It was free until now.
    pub(crate) fn add_recovered(&mut self, id: ExtentId, header: &ExtentHeader) {
        for distance_to_head in 0..header.run_len {
            let index = id.0 + distance_to_head;
            let is_first = self.free_nonresident.remove(&index) || self.recover_hole(index);
            assert!(is_first, "an extent is found once");
            self.table[index as usize] =
                Extent { state: ExtentState::RunBody, run_len: distance_to_head, ..Extent::FREE };
        }
        self.in_use += header.run_len as usize;
        self.next_sequence = self.next_sequence.max(header.sequence + 1);
        self.table[id.index()] = Extent {
            sequence: header.sequence,
            seed: ExtentSeed::new(self.pool_id, header.sequence),
            version_base: header.version_base,
            run_len: header.run_len,
            kind: header.kind,
            state: ExtentState::Sealed,
            durable_before_sequence: header.durable_before_sequence,
            durable_except_sequence: header.durable_except_sequence,
            previous_appended: header.previous_appended,
            index_size_hint: header.index_size_hint,
            ..Extent::FREE
        };
    }

    /// The resident size of free extents, in bytes.
    #[inline]
    pub(crate) fn bytes_free_resident(&self) -> u64 {
        ((self.free_resident.len() + self.held_for_run.len()) as u64) * self.extent_bytes()
            - self.partly_released_bytes
    }

    /// Sets how many free extents may stay resident.
    pub(crate) fn set_resident_limit(&mut self, extents: usize) {
        self.resident_limit = extents;
    }

    /// Allows the memory of all currently free extents to be released.
    pub(crate) fn start_purge(&mut self) {
        self.is_purging = true;
    }

    /// The next range of memory to release, at most `bytes_max` long. `None` once few enough free
    /// extents are resident.
    pub(crate) fn next_to_release(&mut self, bytes_max: u64) -> Option<Range<u64>> {
        if self.free_resident.len() <= if self.is_purging { 0 } else { self.resident_max() } {
            self.is_purging = false;
            return None;
        }
        let start = self.start_offset(ExtentId(self.free_resident[0])) + self.partly_released_bytes;
        let len = bytes_max.min(self.extent_bytes() - self.partly_released_bytes);
        self.partly_released_bytes += len;
        if self.partly_released_bytes == self.extent_bytes() {
            self.partly_released_bytes = 0;
            self.free_nonresident.extend(self.free_resident.pop_front());
        }
        Some(start..start + len)
    }

    fn start_run(
        &mut self,
        index: u32,
        count: u32,
        kind: ExtentKind,
        version_base: u64,
        synced: &SyncPoint,
    ) -> ExtentId {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.in_use += count as usize;
        for distance_to_head in 1..count {
            self.table[(index + distance_to_head) as usize] =
                Extent { state: ExtentState::RunBody, run_len: distance_to_head, ..Extent::FREE };
        }
        self.table[index as usize] = Extent {
            sequence,
            seed: ExtentSeed::new(self.pool_id, sequence),
            version_base,
            run_len: count,
            kind,
            state: ExtentState::Open,
            durable_before_sequence: synced.durable_before(),
            durable_except_sequence: synced.durable_except(),
            ..Extent::FREE
        };
        ExtentId(index)
    }

    fn free_range(&mut self, range: Range<u32>) -> Range<u32> {
        self.in_use -= range.len();
        for index in range.clone() {
            if self.backing_store.is_some() {
                self.table[index as usize] =
                    Extent { state: ExtentState::PendingFree, ..Extent::FREE };
            } else {
                self.table[index as usize] = Extent::FREE;
                self.free_resident.push_back(index);
            }
        }
        range
    }

    /// Returns extents to the free sets that were taken from them and not opened.
    fn put_back(&mut self, indexes: impl IntoIterator<Item = u32>) {
        if self.backing_store.is_some() {
            indexes.into_iter().for_each(|index| self.return_to_free(index));
        } else {
            self.free_resident.extend(indexes);
        }
    }
}
