//! The start of a log whose file is not in the page cache, or is larger than memory.
//!
//! ```text
//!  open ─▶ headers, tail ─▶ scan ─▶ recovery's writes ─▶ synced: extents become cold ─▶ loaded
//!          └── blocking reads, with read-ahead ──┘                   without tiering, one by one ┘
//! ```
//!
//! An *extent* is the log's unit of allocation. With tiering all extents begin cold and stay so.
//! Without, only those do that are not in the page cache, and the core loads them while it serves.
//! Their verification then copies all of them to anonymous memory, because the kernel may drop the
//! page cache at any time. Those copies are deferred while the data exceeds the memory budget.
//!
//! A replay reads the older records that it replaces, in random order. Without tiering it reads an
//! extent whole after a few such reads, so it never takes much longer than a sequential read.

use super::ExtentResidency;
use super::blocking::BlockingReads;
use crate::extent::{ExtentId, ExtentState};
use crate::layout::PAGE_BYTES;
use crate::log::{Log, pin::ON_DISK};
use crate::mapping::fault;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;

/// If no more than this is missing from the page cache, it is read at once. That takes about as
/// long as the syncs of a recovery.
const UNCACHED_BYTES_MAX: u64 = 32 << 20;
/// An extent is read whole after one random read for each so many of its bytes. Those reads add a
/// third to its time on a volume with 3,000 IOPS and 125 MB/s.
const BYTES_PER_RANDOM_READ: u64 = 128 << 10;
/// The number of extents that are loaded at a time. More would delay the reads of commands.
const LOADS_MAX: usize = 2;

/// What a log keeps from its start until all extents are where they belong.
#[derive(Default)]
pub(super) struct ColdStart {
    /// The extents that were not in the page cache, until the recovery has ended.
    uncached: Vec<ExtentId>,
    /// During a scan without tiering, by extent index: the random reads until it is read whole.
    random_reads_left: Vec<Cell<u64>>,
    /// The number of those that are not 0.
    unread_extents: Cell<u64>,
    /// Whether the cold extents are to be loaded, because the log is not tiered.
    pub(super) loads_all: bool,
    /// The index at which the search for an extent to load continues.
    next_load: usize,
    /// While copies to memory are deferred: the extents that were scanned without one.
    deferred_copies: Option<BTreeSet<ExtentId>>,
}

impl Log {
    /// Starts the reads of a file that was just mapped. Whether the log is tiered is not known yet.
    pub(in crate::log) fn begin_file_reads(&mut self) {
        self.set_blocking_reads(Some(BlockingReads::unmapping()));
        self.pins.set(&(0..self.extents.len() as u32), ON_DISK);
    }

    /// Decides how the scan reads: as from memory, or ahead and perhaps within a memory bound.
    /// It will read the `scanned` extents whole.
    pub(in crate::log) fn choose_scan_reads(&mut self, scanned: &[ExtentId]) {
        let has_file = self.reads_from_disk();
        if self.cold.is_tiered && !has_file {
            // A log on an image takes the same paths.
            self.set_blocking_reads(Some(BlockingReads::default()));
        } else if !self.cold.is_tiered && has_file {
            let (mut flags, mut uncached) = (Vec::new(), Vec::new());
            let ranges = self.extents.iter().map(|(id, _)| (id, self.indexes_of(id)));
            let mut bytes = 0;
            for (id, range) in ranges.map(|(id, indexes)| (id, self.byte_range(&indexes))) {
                if !self.mapping.is_cached(range.clone(), &mut flags) {
                    bytes += range.end - range.start;
                    uncached.push(id);
                }
            }
            if bytes <= UNCACHED_BYTES_MAX {
                for id in uncached {
                    self.read_bytes_ahead(self.byte_range(&self.indexes_of(id)));
                }
                return self.set_blocking_reads(None);
            }
            self.allow_random_reads(&uncached, scanned);
            self.cold.start.uncached = uncached;
            self.set_blocking_reads(Some(BlockingReads::default()));
        }
        if has_file {
            self.mapping.set_random_access(true);
        }
    }

    fn allow_random_reads(&mut self, uncached: &[ExtentId], scanned: &[ExtentId]) {
        let reads_left = vec![Cell::new(0); self.extents.len()];
        let reads = self.extents.extent_bytes().div_ceil(BYTES_PER_RANDOM_READ);
        for (ids, reads) in [(uncached, reads), (scanned, 0)] {
            let indexes = ids.iter().flat_map(|id| self.indexes_of(*id));
            indexes.for_each(|index| reads_left[index as usize].set(reads));
        }
        let unread = reads_left.iter().filter(|left| left.get() > 0).count();
        self.cold.start.unread_extents.set(unread as u64);
        self.cold.start.random_reads_left = reads_left;
    }

    /// Whether a scan should name the older records that it will read ([`Log::read_ahead`]).
    #[inline]
    pub fn has_random_reads(&self) -> bool {
        let start = &self.cold.start;
        self.reads_from_disk()
            && (start.random_reads_left.is_empty() || start.unread_extents.get() > 0)
    }

    /// Whether the scan has all of the extent with this index in the page cache, or on its way.
    pub(in crate::log) fn is_read_whole(&self, index: u32) -> bool {
        self.cold.start.random_reads_left.get(index as usize).is_some_and(|left| left.get() == 0)
    }

    /// Starts one random read, or reads its extents whole if they have had enough of those.
    pub(super) fn start_random_read(&self, range: Range<u64>) {
        let ColdStart { random_reads_left, unread_extents, .. } = &self.cold.start;
        if random_reads_left.is_empty() || range.is_empty() {
            return self.read_bytes_ahead(range);
        }
        let count_reads = |index: u32, reads: u64| {
            let left = random_reads_left.get(index as usize).filter(|left| left.get() > 0)?;
            left.set(left.get().saturating_sub(reads));
            if left.get() == 0 {
                unread_extents.set(unread_extents.get() - 1);
                self.read_bytes_ahead(self.byte_range(&(index..index + 1)));
            }
            Some(())
        };
        let is_cached = range.clone().step_by(PAGE_BYTES as usize).all(|at| self.was_probed(at));
        let indexes = self.extents.index_of(range.start)..=self.extents.index_of(range.end - 1);
        if is_cached || indexes.filter_map(|index| count_reads(index, 1)).count() == 0 {
            return;
        }
        self.read_bytes_ahead(range);
        if unread_extents.get() * self.extents.extent_bytes() <= UNCACHED_BYTES_MAX {
            (0..random_reads_left.len() as u32).for_each(|index| _ = count_reads(index, u64::MAX));
        }
    }

    /// Ends the scan's reads, before recovery writes to the mapping. Returns whether they unmapped
    /// their pages.
    pub(in crate::log) fn end_scan_reads(&mut self) -> bool {
        let was_unmapping = self.unmaps_read_pages();
        self.cold.start.random_reads_left = Vec::new();
        if self.reads_from_disk() {
            self.set_blocking_reads(Some(BlockingReads::default()));
            self.mapping.set_random_access(false);
        }
        was_unmapping
    }

    /// Lets reads unmap their pages again until the first sync, except those of the extents that
    /// recovery has changed. Resharding reads all values in this state.
    pub(in crate::log) fn unmap_unchanged_extents(&mut self) {
        self.set_blocking_reads(Some(BlockingReads::unmapping()));
        self.extents.iter().for_each(|(id, _)| self.pins.set(&self.indexes_of(id), ON_DISK));
        self.dirty_ranges.iter().for_each(|it| self.pins.clear(&self.indexes_in(it), ON_DISK));
    }

    /// Ends the blocking reads, because the log changes further extents after a sync.
    pub(in crate::log) fn end_file_reads(&mut self) {
        if self.reads_from_disk() {
            self.set_blocking_reads(None);
        }
    }

    /// Makes extents cold once the recovery is durable.
    pub(in crate::log) fn begin_serving_cold(&mut self) {
        let uncached = std::mem::take(&mut self.cold.start.uncached);
        self.queue_copies_to_memory();
        if uncached.is_empty() && !self.cold.is_tiered {
            return;
        }
        self.cold.start.loads_all = !self.cold.is_tiered;
        let ids: Vec<ExtentId> = self.extents.iter().map(|(id, _)| id).collect();
        let mut flags = Vec::new();
        for id in ids {
            let records = self.extents.start_offset(id)..self.extents.records_end(id);
            // The scan may have read it meanwhile.
            let is_cold = self.cold.is_tiered
                || uncached.binary_search(&id).is_ok()
                    && !self.mapping.is_cached(records, &mut flags);
            if is_cold {
                // This fails if it has a transaction that may still be rolled back.
                self.make_cold(id);
            }
        }
    }

    /// Whether the records of an extent should be in anonymous memory, and may be page cache.
    fn needs_copy(&self, id: ExtentId) -> bool {
        !self.cold.is_tiered
            && self.file.as_ref().is_some_and(crate::PoolFile::may_write)
            && self.extents.get(id).state == ExtentState::Sealed
            && self.file_mapped.contains(id.raw())
            && !self.is_extent_cold(id)
            && self.is_recovered()
    }

    /// Has those extents scanned, even if recovery has verified them: the kernel may have read
    /// them again.
    pub(super) fn queue_copies_to_memory(&mut self) {
        let ids = self.extents.iter().map(|(id, _)| id).filter(|id| self.needs_copy(*id));
        for id in ids.collect::<Vec<_>>() {
            self.set_unverified(id, true);
        }
    }

    /// Sets whether verified extents stay in the page cache. Afterwards those that are still in use
    /// are scanned again, and copied. Returns whether that work has just become due.
    pub fn defer_copies_to_memory(&mut self, defers: bool) -> bool {
        if defers {
            self.cold.start.deferred_copies.get_or_insert_default();
            return false;
        }
        let Some(mut ids) = self.cold.start.deferred_copies.take() else { return false };
        ids.retain(|id| id.index() < self.extents.len() && self.needs_copy(*id));
        ids.iter().for_each(|id| self.set_unverified(*id, true));
        !ids.is_empty()
    }

    /// Copies a part of an extent that its scan has reached, if that is needed.
    pub(in crate::log) fn copy_to_memory(&mut self, id: ExtentId, range: Range<u64>) {
        if !self.needs_copy(id) {
            return;
        }
        if let Some(deferred) = &mut self.cold.start.deferred_copies {
            deferred.insert(id);
            return;
        }
        fault::copy_on_write(self.mapping.bytes(range.clone()));
        if range.end >= self.extents.records_end(id) {
            // The kernel would first drop older pages, which are not copied yet. The header stays
            // for the next start.
            let Range { start, end } = self.byte_range(&self.indexes_of(id));
            self.cold.reads.get_mut().drop_from_page_cache(start + PAGE_BYTES..end);
            self.cold.was_ever_cold = true;
        }
    }

    /// Without tiering, keeps loading cold extents until there are none. Call it again when a load
    /// has ended.
    #[inline]
    pub fn load_cold_extents(&mut self) {
        if self.cold.start.loads_all {
            self.start_next_loads();
        }
    }

    #[cold]
    fn start_next_loads(&mut self) {
        while self.cold.reads.get_mut().loads < LOADS_MAX {
            let (residency, from) = (&self.cold.residency, self.cold.start.next_load);
            let mut indexes = (from..residency.len()).chain(0..from);
            let Some(index) = indexes.find(|index| residency[*index] == ExtentResidency::Cold)
            else {
                self.cold.start.loads_all = false;
                return;
            };
            self.cold.start.next_load = index;
            let start = self.extents.start_offset(ExtentId::from_index(index as u32));
            self.fetch_extent(self.extents.id_of(start));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogConfig, PoolFile, PoolOffset, RecordKind, RecordParts, Superblock};

    #[test]
    fn a_replay_reads_an_extent_whole_after_a_few_random_reads() {
        // Each of 40 extents has one record. The last 32 MiB are read without being asked for.
        let dir = tempfile::tempdir().unwrap();
        let superblock = Superblock { extent_bytes: 1 << 20, ..Superblock::sample() };
        let file = PoolFile::create(&dir.path().join("pool"), &superblock).unwrap();
        let (mut log, mut scan) = Log::from_file(file, LogConfig::new(5, 64 << 20), None).unwrap();
        assert!(log.scan_next(&mut scan).is_none());
        log.end_scan(scan);
        let append = |_| {
            log.reserve(700_000).unwrap();
            log.append_with(&RecordParts::new(RecordKind::String, b"key", &[]), 600_000, |_| {})
        };
        let records: Vec<PoolOffset> = (0..40).map(append).collect();
        let ids: Vec<ExtentId> = records.iter().map(|record| log.extent_of(*record)).collect();
        log.forget_probes(&(0..log.backing_bytes()));
        log.set_blocking_reads(Some(BlockingReads::default()));
        log.allow_random_reads(&ids, &ids[39..]);
        for (record, id) in records.iter().zip(&ids).take(7) {
            for _ in 0..8 {
                assert!(log.has_random_reads() && !log.is_read_whole(id.raw()));
                log.read_ahead([*record], 256);
            }
            assert!(log.is_read_whole(id.raw()));
        }
        assert!(!log.has_random_reads() && ids.iter().all(|id| log.is_read_whole(id.raw())));
    }
}
