//! The start of a log whose file is not in the page cache, or is larger than memory.
//!
//! ```text
//!  open ─▶ headers, tail ─▶ scan ─▶ recovery's writes ─▶ synced: extents become cold ─▶ loaded
//!          └── blocking reads, with read-ahead ──┘                   without tiering, one by one ┘
//! ```
//!
//! An *extent* is the log's unit of allocation. With tiering all extents begin cold and stay so.
//! Without, only those do that are not in the page cache, and the core loads them while it serves.

use super::ExtentResidency;
use super::blocking::{BlockingReads, UnmappableExtents};
use crate::extent::ExtentId;
use crate::log::Log;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

/// If no more than this is missing from the page cache, it is read at once. That takes about as
/// long as the syncs of a recovery.
const UNCACHED_BYTES_MAX: u64 = 32 << 20;
/// The number of extents that are loaded at a time. More would delay the reads of commands.
const LOADS_MAX: usize = 2;

/// What a log keeps from its start until all extents are where they belong.
#[derive(Default)]
pub(super) struct ColdStart {
    /// The extents that were not in the page cache, until the recovery has ended.
    uncached: Vec<ExtentId>,
    /// Whether the cold extents are to be loaded, because the log is not tiered.
    pub(super) loads_all: bool,
    /// The index at which the search for an extent to load continues.
    next_load: usize,
}

impl Log {
    /// Starts the reads of a file that was just mapped. Whether the log is tiered is not known yet.
    pub(in crate::log) fn begin_file_reads(&mut self) {
        self.set_blocking_reads(Some(BlockingReads::unmapping(UnmappableExtents::All)));
    }

    /// Decides how the scan reads: as from memory, or ahead and perhaps within a memory bound.
    pub(in crate::log) fn choose_scan_reads(&mut self) {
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
            self.cold.start.uncached = uncached;
            self.set_blocking_reads(Some(BlockingReads::default()));
        }
        if has_file {
            self.mapping.set_random_access(true);
        }
    }

    /// Ends the scan's reads, before recovery writes to the mapping. Returns whether they unmapped
    /// their pages.
    pub(in crate::log) fn end_scan_reads(&mut self) -> bool {
        let was_unmapping = self.unmaps_read_pages();
        if self.reads_from_disk() {
            self.set_blocking_reads(Some(BlockingReads::default()));
            self.mapping.set_random_access(false);
        }
        was_unmapping
    }

    /// Lets reads unmap their pages again until the first sync, except those of the extents that
    /// recovery has changed. Resharding reads all values in this state.
    pub(in crate::log) fn unmap_unchanged_extents(&mut self) {
        let flags: Vec<AtomicBool> = (0..self.extents.len()).map(|_| false.into()).collect();
        let set = |indexes: Range<u32>, value| {
            let flags = flags.iter().take(indexes.end as usize).skip(indexes.start as usize);
            flags.for_each(|flag| flag.store(value, Ordering::Relaxed));
        };
        self.extents.iter().for_each(|(id, _)| set(self.indexes_of(id), true));
        let first_byte = self.extents.start_offset(ExtentId::FIRST);
        for dirty in self.dirty_ranges.iter().filter(|dirty| dirty.end > first_byte) {
            let first = self.extents.index_of(dirty.start.max(first_byte));
            set(first..self.extents.index_of(dirty.end - 1) + 1, false);
        }
        let reads = BlockingReads::unmapping(UnmappableExtents::Flagged(flags.into()));
        self.set_blocking_reads(Some(reads));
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
