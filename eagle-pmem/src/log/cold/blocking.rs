//! Blocking reads of cold records, for the readers that may wait for the disk: recovery,
//! resharding, and the thread of a snapshot.
//!
//! They read through the mapping, where a page fault costs a round trip to the disk. So they name
//! the records that come next, and the kernel reads those in parallel. With tiering they read more
//! than fits in memory, so [`Log::read`] notes what it has touched, and unmaps it soon after.
//!
//! An *extent* is the log's unit of allocation. `log::pin` decides which ones a reader may unmap.

use crate::extent::ExtentId;
use crate::log::{Log, pin::ON_DISK};
use crate::offset::PoolOffset;
use crate::record::Record;
use std::cell::RefCell;
use std::ops::Range;

/// The size of the *window* of cached pages that the kernel maps at one fault.
const WINDOW_BYTES: u64 = 64 << 10;
/// The number of windows that a reader keeps mapped: 2 MiB.
const MAPPED_WINDOWS_MAX: usize = 32;
/// Touched extents that are at most this far apart are unmapped by one system call.
const UNMAP_GAP_BYTES_MAX: u64 = 16 << 20;
/// The number of records for which reads are started together.
const READ_AHEAD_RECORDS: usize = 256;
/// Records that are at most this far apart share a read.
const MERGED_GAP_BYTES: u64 = 16 << 10;
/// How far a reader of whole extents reads ahead.
const READ_AHEAD_BYTES: u64 = 16 << 20;

/// The state of a log whose reads may wait for the disk.
#[derive(Default)]
pub(super) struct BlockingReads {
    /// Whether it unmaps the pages that it has read.
    unmaps: bool,
    /// The windows that it has touched since it last unmapped any.
    windows: RefCell<Vec<u64>>,
}

impl BlockingReads {
    /// A reader that unmaps the pages behind it.
    pub(super) fn unmapping() -> Self {
        Self { unmaps: true, ..Self::default() }
    }
}

impl Log {
    /// Whether this log's reader waits for the disk, and so should read in file order and ahead.
    #[inline]
    pub fn reads_from_disk(&self) -> bool {
        self.cold.blocking.is_some()
    }

    /// Whether its reader unmaps what it has read, to stay within a memory limit.
    #[inline]
    pub fn unmaps_read_pages(&self) -> bool {
        self.cold.blocking.as_ref().is_some_and(|reads| reads.unmaps)
    }

    pub(super) fn set_blocking_reads(&mut self, reads: Option<BlockingReads>) {
        self.unmap_read_pages();
        if self.unmaps_read_pages() && !self.is_view() {
            // Recovery may write to the mapping from now on.
            self.pins.clear(&(0..self.extents.len() as u32), ON_DISK);
        }
        self.cold.blocking = reads.map(Box::new);
        self.update_in_place_limit();
    }

    /// Runs `read` on a brief view as on a log that [reads from the disk](Log::reads_from_disk).
    pub(in crate::log) fn with_read_ahead<T>(&mut self, read: impl FnOnce(&Self) -> T) -> T {
        self.set_blocking_reads(Some(BlockingReads::default()));
        let result = read(self);
        self.set_blocking_reads(None);
        result
    }

    /// Starts reading the first `record_bytes` of these records, which should be sorted. Does
    /// nothing unless [`Log::reads_from_disk`].
    pub fn read_ahead(&self, offsets: impl IntoIterator<Item = PoolOffset>, record_bytes: u64) {
        if !self.reads_from_disk() {
            return;
        }
        let mut merged = 0..0;
        for start in offsets.into_iter().map(PoolOffset::byte_offset) {
            if !merged.is_empty() && (merged.start..=merged.end + MERGED_GAP_BYTES).contains(&start)
            {
                merged.end = merged.end.max(start + record_bytes);
            } else {
                self.start_random_read(std::mem::replace(&mut merged, start..start + record_bytes));
            }
        }
        self.start_random_read(merged);
    }

    /// The same for a loop over many items, which calls this with each index before it reads that
    /// item's record.
    #[inline]
    pub fn read_ahead_at<T>(
        &self,
        (items, at): (&[T], usize),
        offset_of: impl Fn(&T) -> PoolOffset,
        record_bytes: u64,
    ) {
        if at.is_multiple_of(READ_AHEAD_RECORDS) {
            let first = if at == 0 { 0 } else { at + READ_AHEAD_RECORDS };
            let next = items.iter().take(at + 2 * READ_AHEAD_RECORDS).skip(first);
            self.read_ahead(next.map(offset_of), record_bytes);
        }
    }

    /// The same for a loop over whole extents.
    pub(in crate::log) fn read_extents_ahead<T>(
        &self,
        (items, at): (&[T], usize),
        id_of: impl Fn(&T) -> ExtentId,
    ) {
        let count = (READ_AHEAD_BYTES / self.extents.extent_bytes()).max(2) as usize;
        let first = if at == 0 { 0 } else { at + count - 1 };
        for id in items.iter().take(at + count).skip(first).map(id_of) {
            self.read_bytes_ahead(self.byte_range(&self.indexes_of(id)));
        }
    }

    /// The same for a range of the file.
    pub(in crate::log) fn read_bytes_ahead(&self, range: Range<u64>) {
        if self.reads_from_disk() && !range.is_empty() {
            self.mapping.read_ahead(range);
        }
    }

    /// [`Log::read`] for a reader that unmaps what it has read.
    pub(super) fn read_blocking(&self, offset: PoolOffset) -> Option<Record<'_>> {
        let record = self.read_verified(offset)?;
        self.track_read(offset.byte_offset()..offset.byte_offset() + record.stored_bytes() as u64);
        Some(record)
    }

    /// Notes that a range was read, and unmaps the earlier ones if there are too many.
    pub(in crate::log) fn track_read(&self, range: Range<u64>) {
        let Some(reads) = self.cold.blocking.as_ref().filter(|_| self.unmaps_read_pages()) else {
            return;
        };
        for window in range.start / WINDOW_BYTES..range.end.div_ceil(WINDOW_BYTES) {
            if reads.windows.borrow().iter().rev().any(|touched| *touched == window) {
                continue;
            }
            if reads.windows.borrow().len() == MAPPED_WINDOWS_MAX {
                self.unmap_read_pages();
            }
            reads.windows.borrow_mut().push(window);
        }
    }

    /// Unmaps the extents around the touched windows.
    fn unmap_read_pages(&self) {
        let Some(reads) = &self.cold.blocking else { return };
        let mut windows = reads.windows.borrow_mut();
        windows.sort_unstable();
        let gap_max = UNMAP_GAP_BYTES_MAX / WINDOW_BYTES;
        for near in windows.chunk_by(|one, next| next - one <= gap_max) {
            // The kernel aligns its windows by address, so they may reach into the neighbours.
            let start = near[0].saturating_sub(1) * WINDOW_BYTES;
            let end = ((near[near.len() - 1] + 2) * WINDOW_BYTES).min(self.mapping.len() as u64);
            self.unmap_extents(self.indexes_in(&(start..end)));
        }
        windows.clear();
    }

    /// Prepares a new view for reading cold records.
    pub(in crate::log) fn prepare_view(&mut self, view: &mut Self) {
        if self.cold.cold_extents == 0 && !self.cold.is_tiered {
            return;
        }
        let mut reads = BlockingReads::default();
        if self.cold.is_tiered && self.file.is_some() && self.is_recovered() {
            // Extents may become cold later, up to the end of the file.
            view.mapping.extend_file_len(self.backing_bytes());
            reads.unmaps = true;
        }
        view.set_blocking_reads(Some(reads));
    }

    /// Loads the headers of extents that are no longer pinned, which are about to be invalidated.
    pub(in crate::log) fn load_unpinned_headers(&mut self, indexes: Range<u32>) {
        self.cold.was_ever_cold = true;
        indexes.for_each(|index| self.queue_header_load(ExtentId::from_index(index)));
    }
}
