//! Lazy freeing of *cold* records, which are only in the log's file.
//!
//! Only a record tells its length, so it must be read before the log can count it as dead. The
//! cold records of flushed databases and of removed large values are therefore sorted by *extent*,
//! the log's unit of allocation. An extent with many of them is loaded; from the others, the
//! records are read one by one. Compaction goes on meanwhile, but first finishes the list of the
//! extent that it is about to walk.
//!
//! A key's record may *own* dependent records: the elements or chunks of a large value, or the
//! *patch* (recent changes) of a small one. These stay live until their owner is read.
//!
//! Invariant: a listed record counts as live, so its extent is not freed.

use std::collections::BTreeMap;

use eagle_pmem::{ExtentId, Log, PoolOffset};
use smallvec::SmallVec;

use super::Availability;
use crate::{
    shard::Shard,
    value::{ValueType, patch::base_id},
};

/// The extents whose records a slice works on.
const EXTENTS_PER_SLICE: usize = 32;
/// The reads that are awaited for one extent.
const PENDING_READS_MAX: usize = 32;
/// The extents that are being loaded at a time.
const LOADS_MAX: usize = 2;
/// A read of one record costs as much as loading this many more bytes.
const READ_COST_BYTES: u64 = 16 << 10;
/// A checkpoint lists at most this many records as dead, and otherwise waits.
const CHECKPOINTED_RECORDS_MAX: usize = 1 << 16;

/// A listed record: its distance from the extent's first, and in the lowest bit whether it may own
/// dependent records. It is small, because a flush lists every key.
#[derive(Clone, Copy)]
struct ListedRecord(u32);

impl ListedRecord {
    fn new(first: PoolOffset, offset: PoolOffset, is_owner: bool) -> Self {
        let bits = (offset.raw() - first.raw()) << 1 | u64::from(is_owner);
        Self(u32::try_from(bits).expect("a run of extents is shorter than 16 GiB"))
    }

    fn offset(self, first: PoolOffset) -> PoolOffset {
        PoolOffset::from_raw(first.raw() + u64::from(self.0 >> 1))
    }

    fn is_owner(self) -> bool {
        self.0 & 1 == 1
    }
}

/// The listed records of one extent.
struct ExtentList {
    first: PoolOffset,
    mean_record_bytes: u64,
    records: Vec<ListedRecord>,
}

impl ExtentList {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.records.capacity() * size_of::<ListedRecord>()
    }
}

/// Removed records that still count as live, because they have not been read yet.
#[derive(Default)]
pub(crate) struct ColdDeadRecords {
    by_extent: BTreeMap<ExtentId, ExtentList>,
    /// The extent at which the next slice starts.
    cursor: Option<ExtentId>,
    /// The extents that were loaded for their lists.
    loaded: SmallVec<ExtentId, LOADS_MAX>,
    /// Records that cannot be read. They count as live until their extent is compacted.
    pub(crate) unreadable: Vec<PoolOffset>,
    count: usize,
    owner_count: usize,
    estimated_bytes: u64,
    memory_bytes: usize,
}

impl ColdDeadRecords {
    /// Lists a record.
    pub(crate) fn push(&mut self, log: &Log, offset: PoolOffset, is_owner: bool) {
        let id = log.extent_of(offset);
        let list = self.by_extent.entry(id).or_insert_with(|| {
            let extent = log.extent(id);
            let mean_record_bytes = extent.bytes_used() / extent.record_count().max(1);
            self.memory_bytes += size_of::<ExtentList>();
            ExtentList { first: log.first_record(id), mean_record_bytes, records: Vec::new() }
        });
        self.memory_bytes -= list.memory_bytes();
        list.records.push(ListedRecord::new(list.first, offset, is_owner));
        self.memory_bytes += list.memory_bytes();
        self.count += 1;
        self.owner_count += usize::from(is_owner);
        self.estimated_bytes += list.mean_record_bytes;
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn has_extent(&self, id: ExtentId) -> bool {
        self.by_extent.contains_key(&id)
    }

    /// The approximate size of the records.
    pub(crate) fn estimated_bytes(&self) -> u64 {
        self.estimated_bytes
    }

    /// The memory of the lists, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Whether a checkpoint may simply list the records as dead. Under a steady load of large
    /// values there are always some.
    pub(crate) fn fits_checkpoint(&self) -> bool {
        self.owner_count == 0 && self.count <= CHECKPOINTED_RECORDS_MAX
    }

    /// All the records.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = PoolOffset> {
        let lists = self.by_extent.values();
        let listed =
            lists.flat_map(|list| list.records.iter().map(|record| record.offset(list.first)));
        listed.chain(self.unreadable.iter().copied())
    }

    /// The extents for the next slice: those that were loaded, and those from the cursor on.
    fn next_extents(&mut self) -> SmallVec<ExtentId, { EXTENTS_PER_SLICE + LOADS_MAX }> {
        let later = self.cursor.into_iter().flat_map(|cursor| self.by_extent.range(cursor..));
        let earlier =
            self.by_extent.iter().take_while(|(id, _)| self.cursor.is_none_or(|at| **id < at));
        let window = later.chain(earlier).map(|(id, _)| *id).filter(|id| !self.loaded.contains(id));
        let ids: SmallVec<_, _> =
            self.loaded.iter().copied().chain(window.take(EXTENTS_PER_SLICE)).collect();
        self.cursor = ids.get(self.loaded.len()).copied();
        ids
    }
}

impl Shard {
    /// Marks a record without dependent records dead, or lists it if it is cold.
    #[inline]
    pub(crate) fn mark_dead_lazily(&mut self, offset: PoolOffset) {
        if self.log.try_read(offset).is_some() {
            self.log.mark_dead(offset);
        } else {
            self.lazy_free.cold.push(&self.log, offset, false);
        }
    }

    /// Lists a record that may own dependent records, unless freeing it reads nothing cold. Returns
    /// whether it did.
    pub(crate) fn defer_cold_owner(&mut self, offset: PoolOffset) -> bool {
        let is_deferred = self.log.has_cold_data()
            && self.log.try_read(offset).is_none_or(|record| base_id(record).is_some());
        if is_deferred {
            self.lazy_free.cold.push(&self.log, offset, true);
        }
        is_deferred
    }

    /// Marks up to about `records` listed records dead, and fetches the next ones. Returns how many
    /// it marked. `is_urgent` lifts the rate limit, and makes no extent cold, because a command
    /// may be running.
    pub(crate) fn free_cold_records(&mut self, records: usize, is_urgent: bool) -> usize {
        let mut done = 0;
        for id in self.lazy_free.cold.next_extents() {
            if done < records && self.prepare_list(id, is_urgent) {
                let was_loaded = self.lazy_free.cold.loaded.contains(&id);
                done += self.free_cold_records_of(id, records - done);
                if was_loaded && !is_urgent && !self.lazy_free.cold.has_extent(id) {
                    self.unload_extent(id);
                }
            }
        }
        done
    }

    /// Loads an extent if that is cheaper than reading its listed records. Returns whether its list
    /// can be worked on now.
    fn prepare_list(&mut self, id: ExtentId, is_urgent: bool) -> bool {
        let cold = &self.lazy_free.cold;
        if !cold.loaded.contains(&id) {
            let list = &cold.by_extent[&id];
            let cost = list.records.len() as u64 * (READ_COST_BYTES + list.mean_record_bytes);
            let is_dense = list.records.len() > 1 && cost >= self.log.extent(id).bytes_used();
            if !is_dense || !self.log.is_extent_cold(id) || self.log.is_extent_unreadable(id) {
                return true;
            }
            // While the lazy-free queue has items, the list may still grow.
            let is_due = self.lazy_free.is_empty()
                && if is_urgent { !self.awaits_memory_release() } else { self.may_load() };
            if !is_due || cold.loaded.len() == LOADS_MAX {
                return false;
            }
            if !is_urgent {
                self.charge_load(id);
            }
            self.lazy_free.cold.loaded.push(id);
        }
        self.load_extent(id) != Availability::Pending
    }

    /// The same as [`Shard::free_cold_records`] for one extent, without loading it.
    pub(super) fn free_cold_records_of(&mut self, id: ExtentId, records: usize) -> usize {
        let mut list = self.lazy_free.cold.by_extent.remove(&id).expect("it has a list");
        let (mut done, mut pending) = (0, 0);
        while done < records && pending < PENDING_READS_MAX.min(list.records.len()) {
            let at = list.records.len() - 1 - pending;
            let record = list.records[at];
            if !self.try_free_record(record.offset(list.first), record.is_owner()) {
                pending += 1;
                continue;
            }
            list.records.swap_remove(at);
            let cold = &mut self.lazy_free.cold;
            cold.count -= 1;
            cold.owner_count -= usize::from(record.is_owner());
            cold.estimated_bytes -= list.mean_record_bytes;
            done += 1;
        }
        let cold = &mut self.lazy_free.cold;
        if !list.records.is_empty() {
            cold.by_extent.insert(id, list);
            return done;
        }
        cold.memory_bytes -= list.memory_bytes();
        cold.loaded.retain(|loaded| *loaded != id);
        done
    }

    /// Marks a record dead, and frees its dependent records. Returns false if it has to wait.
    fn try_free_record(&mut self, offset: PoolOffset, is_owner: bool) -> bool {
        match Availability::fetch(&self.log, offset) {
            Availability::Ready => {}
            Availability::Pending => return false,
            Availability::Unreadable => {
                self.log.note_damaged_death(offset);
                if is_owner {
                    self.request_orphan_search();
                }
                self.lazy_free.cold.unreadable.push(offset);
                return true;
            }
        }
        if let Some(value_type) = ValueType::from_record(self.log.read(offset)).filter(|_| is_owner)
        {
            match Availability::fetch_with_patch(&self.log, &self.patches, offset) {
                Availability::Ready => self.drop_dependent_records(value_type, offset),
                Availability::Pending => return false,
                // The patch stays in its table, where nothing looks it up.
                Availability::Unreadable => self.request_orphan_search(),
            }
        }
        self.log.mark_dead(offset);
        true
    }
}
