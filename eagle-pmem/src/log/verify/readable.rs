//! Unreadable pages of a pool. The first access to unverified bytes is a *probe*: a system call
//! that returns an error where a load would raise SIGBUS. A record in a page that fails it is
//! damaged, like one with a wrong checksum.
//!
//! Such a page is overwritten only when nothing needs its contents: its damage was accepted, or its
//! *extent* (the log's unit of allocation) is free. The device then replaces the bad block.

use crate::extent::ExtentId;
use crate::layout::PAGE_BYTES;
use crate::log::{DamagedRange, Log, pin::ExtentChange};
use crate::mapping::fault;
use crate::record::{Record, RecordError};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// What one probe covers if that costs no further read. The kernel maps as much at one fault.
const WINDOW_BYTES: u64 = 64 << 10;
/// The largest unit of the page cache. One bad sector makes all of it unreadable.
const FOLIO_BYTES_MAX: u64 = 2 << 20;

/// The results of one reader's probes.
pub(in crate::log) struct PageProbes {
    file: Arc<File>,
    is_dax: bool,
    /// A bit for each page.
    readable: RefCell<Vec<u64>>,
    /// They are not probed again, because a disk may take seconds to give up.
    unreadable: RefCell<BTreeSet<u64>>,
}

impl PageProbes {
    fn new(file: Arc<File>, is_dax: bool) -> Self {
        Self { file, is_dax, readable: RefCell::default(), unreadable: RefCell::default() }
    }

    /// The same file without results, for another thread.
    pub(super) fn for_view(&self) -> Self {
        Self::new(Arc::clone(&self.file), self.is_dax)
    }

    #[inline]
    fn has_passed(&self, page: u64) -> bool {
        let words = self.readable.borrow();
        words.get((page / 64) as usize).is_some_and(|word| word >> (page % 64) & 1 == 1)
    }

    fn set_passed(&self, pages: Range<u64>, has_passed: bool) {
        let words = &mut *self.readable.borrow_mut();
        words.resize(words.len().max(pages.end.div_ceil(64) as usize), 0);
        for page in pages.clone() {
            let word = &mut words[(page / 64) as usize];
            *word = *word & !(1 << (page % 64)) | u64::from(has_passed) << (page % 64);
        }
        self.unreadable.borrow_mut().retain(|page| !pages.contains(page));
    }

    /// Drops the folios of a range from the page cache, and reads it into single pages.
    fn reread_as_pages(&self, range: &Range<u64>) {
        let advise = |start: u64, len: u64, advice| {
            let (fd, start) = (self.file.as_raw_fd(), start as libc::off_t);
            // SAFETY: no memory is passed. The advice may be ignored.
            let _ = unsafe { libc::posix_fadvise(fd, start, len as libc::off_t, advice) };
        };
        let start = range.start / FOLIO_BYTES_MAX * FOLIO_BYTES_MAX;
        let end = range.end.next_multiple_of(FOLIO_BYTES_MAX);
        advise(start, end - start, libc::POSIX_FADV_DONTNEED);
        for window in (start..end).step_by(WINDOW_BYTES as usize) {
            advise(window, WINDOW_BYTES, libc::POSIX_FADV_WILLNEED);
        }
    }
}

impl Log {
    /// Starts probing the pages of the log's file.
    pub(in crate::log) fn begin_probes(&mut self) {
        self.verification.probes = self.file.as_ref().map(|pool| {
            let is_dax = self.domain.is_dax() || crate::filesystem::has_dax_attribute(pool.file());
            PageProbes::new(pool.shared_file(), is_dax)
        });
    }

    /// Whether the page of this byte has passed a probe.
    #[inline]
    pub(in crate::log) fn was_probed(&self, byte: u64) -> bool {
        self.verification.probes.as_ref().is_none_or(|it| it.has_passed(byte / PAGE_BYTES))
    }

    /// Has a range probed again at its next use.
    pub(in crate::log) fn forget_probes(&self, range: &Range<u64>) {
        self.verification.probes.iter().for_each(|it| it.set_passed(pages_of(range), false));
    }

    /// The bytes of a range, unless one of its pages is unreadable. This may wait for the disk.
    #[inline]
    pub(in crate::log) fn try_bytes(&self, range: Range<u64>) -> Option<&[u8]> {
        let is_readable = self.verification.probes.as_ref().is_none_or(|probes| {
            let first_new = pages_of(&range).find(|page| !probes.has_passed(*page));
            first_new.is_none_or(|first| self.probe(probes, first..pages_of(&range).end))
        });
        is_readable.then(|| self.mapping.bytes(range))
    }

    /// The bytes of a range up to its first unreadable page.
    pub(crate) fn readable_prefix(&self, range: Range<u64>) -> &[u8] {
        self.try_bytes(range.clone()).unwrap_or_else(|| {
            let end = self.unreadable_pages(&range).next().map_or(range.end, |page| page.start);
            self.mapping.bytes(range.start..end.max(range.start))
        })
    }

    fn unreadable_pages(&self, range: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let pages = pages_of(range).map(|page| bytes_of(page..page + 1));
        pages.filter(|page| self.try_bytes(page.clone()).is_none())
    }

    #[inline(never)]
    fn probe(&self, probes: &PageProbes, pages: Range<u64>) -> bool {
        if probes.unreadable.borrow().range(pages.clone()).next().is_some() {
            return false;
        }
        let passes = |pages: Range<u64>| {
            let bytes = self.mapping.bytes(bytes_of(pages.clone()));
            let has_passed = match probes.is_dax {
                true => fault::try_read(&probes.file, pages.start * PAGE_BYTES, bytes.len()),
                false => fault::try_fault_in(bytes),
            };
            probes.set_passed(pages, has_passed);
            has_passed
        };
        if passes(pages.clone()) {
            return true;
        }
        probes.reread_as_pages(&bytes_of(pages.clone()));
        let failed = pages.into_iter().find(|page| !passes(*page..*page + 1));
        probes.unreadable.borrow_mut().extend(failed);
        failed.is_none()
    }

    /// Parses the record at the start of a range, without verifying its checksum.
    #[inline]
    pub(in crate::log) fn parse_readable(
        &self,
        range: Range<u64>,
    ) -> Result<Record<'_>, RecordError> {
        let (start, end) = (range.start, range.end.max(range.start));
        if !self.was_probed(start) && self.are_neighbours_in_memory(start) {
            self.probe_window(start..end);
        }
        // Only the record tells which pages it needs.
        let mut needed = start + 1;
        loop {
            let limit = needed.next_multiple_of(PAGE_BYTES).min(end);
            let bytes = self.try_bytes(start..limit).ok_or(RecordError::Unreadable)?;
            match Record::parse_unverified(bytes) {
                Err(RecordError::Short { wanted, .. }) if start + wanted <= end => {
                    needed = start + wanted;
                }
                Err(RecordError::Short { wanted, .. }) => {
                    return Err(RecordError::Short { wanted, found: end - start });
                }
                parsed => return parsed,
            }
        }
    }

    /// The same for a reader that goes on with the following records.
    #[inline]
    pub(in crate::log) fn parse_next_readable(
        &self,
        range: Range<u64>,
    ) -> Result<Record<'_>, RecordError> {
        if !self.was_probed(range.start) {
            self.probe_window(range.clone());
        }
        self.parse_readable(range)
    }

    /// Whether probing the pages around a byte reads nothing more from the device.
    fn are_neighbours_in_memory(&self, byte: u64) -> bool {
        let index = self.extents.index_of(byte);
        self.verification.probes.as_ref().is_some_and(|probes| !probes.is_dax)
            && !self.cold.is_on_disk(index)
            && (!self.reads_from_disk() || self.is_read_whole(index))
    }

    /// Probes the window around the start of a range, within its extent.
    fn probe_window(&self, range: Range<u64>) {
        let id = ExtentId::from_index(self.extents.index_of(range.start));
        let start = range.start - (range.start - self.extents.start_offset(id)) % WINDOW_BYTES;
        self.try_bytes(start..range.end.clamp(start, start + WINDOW_BYTES));
    }

    /// Overwrites the unreadable pages of damage that was accepted.
    ///
    /// # Errors
    /// If one cannot be written either.
    pub fn clear_unreadable_damage(&mut self, damage: &[DamagedRange]) -> io::Result<()> {
        let end = self.backing_bytes();
        damage.iter().try_for_each(|damage| self.clear_unreadable(damage.range(end)).map(drop))
    }

    /// Prepares stores to pages whose contents are not needed, because a store reads its page
    /// first. Returns whether one was unreadable.
    pub(in crate::log) fn prepare_overwrite(&mut self, range: Range<u64>) -> bool {
        // If the device refuses the write too, the commit fails, or on persistent memory the store.
        self.clear_unreadable(range).unwrap_or(true)
    }

    /// Replaces the unreadable pages of a range by zeros. Returns whether there were any.
    fn clear_unreadable(&mut self, range: Range<u64>) -> io::Result<bool> {
        if !self.domain.is_dax() {
            // They may have left the page cache.
            self.forget_probes(&range);
        }
        let (None, Some(pool)) = (self.try_bytes(range.clone()), &self.file) else {
            return Ok(false);
        };
        let (file, may_write) = (pool.shared_file(), pool.may_write());
        for page in self.unreadable_pages(&range).collect::<Vec<_>>() {
            self.assert_allowed(ExtentChange::Overwrite, &page);
            if self.domain.is_dax() {
                overwrite_bad_block(&file, page.start)?;
                self.remap_to_file(page.clone())?;
            } else {
                if !self.replace_unreadable_page(&page) {
                    return Err(io::ErrorKind::OutOfMemory.into());
                }
                if may_write {
                    overwrite_bad_block(&file, page.start)?;
                }
            }
            self.verification.probes.iter().for_each(|it| it.set_passed(pages_of(&page), true));
        }
        Ok(true)
    }
}

fn overwrite_bad_block(file: &File, start: u64) -> io::Result<()> {
    let write = || file.write_all_at(&[0; PAGE_BYTES as usize], start);
    write().or_else(|_| {
        // Kernels before 5.19 clear an error of persistent memory only in a new block.
        let (fd, mode) = (file.as_raw_fd(), libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE);
        // SAFETY: the descriptor is open. If this fails, so does the write.
        unsafe { libc::fallocate(fd, mode, start as libc::off_t, PAGE_BYTES as libc::off_t) };
        write()
    })
}

/// The numbers of the pages that overlap a range.
#[inline]
fn pages_of(bytes: &Range<u64>) -> Range<u64> {
    if bytes.is_empty() { 0..0 } else { bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES) }
}

const fn bytes_of(pages: Range<u64>) -> Range<u64> {
    pages.start * PAGE_BYTES..pages.end * PAGE_BYTES
}
