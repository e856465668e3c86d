//! What may happen to an *extent* (the log's unit of allocation), given its readers. Each call that
//! drops or replaces pages of a log is made here, after [`Log::allows`].

use super::{HELD, ON_DISK, POISONED, RECALLED, REFERENCES, VIEWS};
use crate::layout::{PAGE_BYTES, SUPERBLOCKS_BYTES};
use crate::{ExtentId, ExtentState, Log, PoolOffset};
use std::{io, ops::Range};

/// A change to bytes of a pool that a reader could notice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::log) enum ExtentChange {
    /// They change in place.
    Overwrite,
    /// They are lost: reused, released to the system, or punched out of the file.
    Discard,
    /// The file replaces their memory, so that a read may wait for the disk.
    MapFile,
    /// Their pages are unmapped, and the next read finds the same bytes in the file.
    Unmap,
}

impl Log {
    /// Whether this log or view may make a change to these bytes.
    pub(in crate::log) fn allows(&self, change: ExtentChange, bytes: &Range<u64>) -> bool {
        self.indexes_in(bytes).all(|index| {
            let has = |bits| self.pins.has(&(index..index + 1), bits);
            if let Some(guard) = &self.view_guard {
                // Any other extent may be reused at any time.
                let is_own = guard.owns(index) == Some(true);
                return change == ExtentChange::Unmap && is_own && has(ON_DISK);
            }
            let is_unpinned = !has(VIEWS | REFERENCES | HELD);
            match (change, self.run_in_use_at(index)) {
                (ExtentChange::Unmap, _) => has(ON_DISK),
                // References are read by threads that must not wait.
                (ExtentChange::MapFile, _) => self.domain.is_dax() || !has(REFERENCES),
                (ExtentChange::Overwrite, Some(id)) => {
                    // A reference pins the head of its run.
                    let is_referenced = self.pins.has(&(id.raw()..id.raw() + 1), REFERENCES);
                    is_unpinned && !is_referenced && !self.has_brief_view(id)
                }
                (ExtentChange::Discard, Some(id)) => bytes.start >= self.extents.records_end(id),
                (_, None) => is_unpinned,
            }
        })
    }

    #[track_caller]
    pub(in crate::log) fn assert_allowed(&self, change: ExtentChange, bytes: &Range<u64>) {
        assert!(
            self.allows(change, bytes),
            "{change:?} of the bytes {bytes:?}, which have readers"
        );
    }

    /// Fails a read of an extent that is poisoned, or that this view does not pin.
    pub(in crate::log) fn assert_readable(&self, record: PoolOffset) {
        let index = self.extent_index(record);
        let is_in_use =
            || self.pins.has_freed_in_batch || !self.pins.has(&(index..index + 1), POISONED);
        let is_pinned = self.view_guard.as_ref().and_then(|guard| guard.owns(index));
        assert!(is_pinned.unwrap_or_else(is_in_use), "a late read of extent {index}");
    }

    /// Starts the use of a run that was just opened.
    pub(in crate::log) fn begin_use(&mut self, run: &Range<u32>) {
        // It may take the pages of an extent that was freed in this batch.
        self.pins.has_freed_in_batch = false;
        self.pins.clear(run, POISONED | RECALLED | ON_DISK);
        self.assert_allowed(ExtentChange::Overwrite, &self.byte_range(run));
    }

    /// Ends the use of freed extents.
    pub(in crate::log) fn end_use(&mut self, run: &Range<u32>) {
        self.pins.clear(run, HELD | ON_DISK);
        self.assert_allowed(ExtentChange::Discard, &self.byte_range(run));
        self.pins.set(run, POISONED);
        self.pins.has_freed_in_batch = true;
    }

    /// Releases the whole pages of unused bytes to the system.
    pub(in crate::log) fn release_pages(&mut self, bytes: Range<u64>) {
        self.release_slice(bytes.start, bytes);
    }

    /// The same for the next slice of a range that is unused from `free_start` on.
    pub(in crate::log) fn release_slice(&mut self, free_start: u64, slice: Range<u64>) {
        self.assert_allowed(ExtentChange::Discard, &(free_start..slice.end));
        // SAFETY: nothing reads them.
        unsafe { self.mapping.release_slice(free_start, slice) };
    }

    /// Moves the pages of a freed extent to an extent that is being opened. The header page stays.
    pub(in crate::log) fn move_pages(&mut self, freed: u32, opened: u32) -> bool {
        let ranges = [freed, opened].map(|index| self.byte_range(&(index..index + 1)));
        let ranges = ranges.map(|bytes| bytes.start + PAGE_BYTES..bytes.end);
        ranges.iter().for_each(|bytes| self.assert_allowed(ExtentChange::Discard, bytes));
        // SAFETY: nothing reads them.
        unsafe { self.mapping.move_pages(&ranges[0], &ranges[1]) }
    }

    /// Replaces whole pages by zeros in anonymous memory. Returns false if the system refuses.
    pub(in crate::log) fn remap_to_anonymous(&mut self, bytes: Range<u64>) -> bool {
        self.assert_allowed(ExtentChange::Overwrite, &bytes);
        // SAFETY: no other thread reads them.
        unsafe { self.mapping.remap_to_anonymous(bytes) }
    }

    /// The same for the page of the system around these bytes, which the disk cannot deliver.
    pub(in crate::log) fn replace_unreadable_page(&mut self, bytes: &Range<u64>) -> bool {
        let page = crate::mapping::page_bytes() as u64;
        let start = bytes.start / page * page;
        // SAFETY: no thread can read that page, even if it reaches into a pinned extent.
        unsafe { self.mapping.remap_to_anonymous(start..start + page) }
    }

    /// Replaces whole pages by those of the file, which must have the same records.
    pub(in crate::log) fn remap_to_file(&mut self, bytes: Range<u64>) -> io::Result<()> {
        self.assert_allowed(ExtentChange::MapFile, &bytes);
        let file = self.file.as_ref().ok_or(io::ErrorKind::NotFound)?.file();
        match self.domain.is_dax() {
            true => self.mapping.map_shared(file, bytes, self.dax_sharing),
            false => self.mapping.remap_to_file(file, bytes),
        }
    }

    /// Unmaps the pages of those of these extents that allow it.
    pub(in crate::log) fn unmap_extents(&self, indexes: Range<u32>) {
        let all = indexes.map(|index| self.byte_range(&(index..index + 1)));
        let allowed = Vec::from_iter(all.filter(|bytes| self.allows(ExtentChange::Unmap, bytes)));
        for run in allowed.chunk_by(|one, next| one.end == next.start) {
            // SAFETY: they map the file and are unchanged, and stay so during the call.
            unsafe { self.mapping.unmap_clean_pages(run[0].start..run[run.len() - 1].end) };
        }
    }

    /// The extents that overlap a range.
    pub(in crate::log) fn indexes_in(&self, bytes: &Range<u64>) -> Range<u32> {
        let start = bytes.start.max(SUPERBLOCKS_BYTES as u64);
        match start < bytes.end {
            true => self.extents.index_of(start)..self.extents.index_of(bytes.end - 1) + 1,
            false => 0..0,
        }
    }

    /// The open or sealed run that includes this extent.
    pub(super) fn run_in_use_at(&self, index: u32) -> Option<ExtentId> {
        let start = self.extents.start_offset(ExtentId::from_index(index));
        let id = (start < self.backing_bytes()).then(|| self.extents.id_of(start))?;
        matches!(self.extents.get(id).state, ExtentState::Open | ExtentState::Sealed).then_some(id)
    }
}
