//! Advice to the kernel about a pool's mapping, and queries of the page cache behind it.

use super::{PoolMapping, system::page_bytes};
use std::ops::Range;

/// The size of one request for read-ahead. The kernel shortens a request to the device's read-ahead
/// window, which is this large by default.
const READ_AHEAD_STEP_BYTES: usize = 128 << 10;

impl PoolMapping {
    /// Starts reading a range into the page cache, and does not wait for it.
    pub(crate) fn read_ahead(&self, range: Range<u64>) {
        let pages = self.covering_file_pages(range);
        for start in pages.clone().step_by(READ_AHEAD_STEP_BYTES) {
            self.advise(start..pages.end.min(start + READ_AHEAD_STEP_BYTES), libc::MADV_WILLNEED);
        }
    }

    /// Faults in a range that is about to be written. One call costs less than a fault for each
    /// page. Kernels before 5.14 ignore it.
    pub(crate) fn prefault(&self, range: Range<u64>) {
        self.advise(self.whole_pages(&range), libc::MADV_POPULATE_WRITE);
    }

    /// Sets whether a page fault reads only its own page, without the surrounding ones.
    pub(crate) fn set_random_access(&self, is_random: bool) {
        let advice = if is_random { libc::MADV_RANDOM } else { libc::MADV_NORMAL };
        self.advise(self.covering_file_pages(0..self.file_len), advice);
    }

    /// Whether all of a range is in the page cache. True if that is unknown. `flags` is scratch
    /// space.
    pub(crate) fn is_cached(&self, range: Range<u64>, flags: &mut Vec<u8>) -> bool {
        let pages = self.covering_file_pages(range);
        flags.resize(pages.len() / page_bytes(), 0);
        // SAFETY: the pages are within the mapping, and `flags` has a byte for each.
        let failed = pages.is_empty()
            || unsafe {
                libc::mincore(self.base().add(pages.start).cast(), pages.len(), flags.as_mut_ptr())
            } != 0;
        failed || flags.iter().fold(1, |all, flag| all & flag) == 1
    }

    /// Unmaps the whole pages within a range. They stay in the page cache.
    ///
    /// # Safety
    /// They must map the file, and have no changes of this process. A later read then finds the
    /// same bytes, so references into them stay valid.
    pub(crate) unsafe fn unmap_clean_pages(&self, range: Range<u64>) {
        let pages = self.whole_pages(&(range.start..range.end.min(self.len as u64)));
        self.advise(pages, libc::MADV_DONTNEED);
    }

    /// Lets advice reach up to `end`, for a sharer whose owner maps more of the file later.
    pub(crate) fn extend_file_len(&mut self, end: u64) {
        self.file_len = self.file_len.max(end.min(self.len as u64));
    }

    /// The pages that overlap a range, without those that never showed the file.
    fn covering_file_pages(&self, range: Range<u64>) -> Range<usize> {
        let end = range.end.min(self.file_len) as usize;
        let start = range.start as usize / page_bytes() * page_bytes();
        start..end.next_multiple_of(page_bytes()).max(start)
    }

    fn advise(&self, pages: Range<usize>, advice: i32) {
        if !pages.is_empty() {
            // SAFETY: the pages are within the mapping or its guard. Only `MADV_DONTNEED` can
            // change their contents, and its caller rules that out. The advice is optional.
            let _ =
                unsafe { libc::madvise(self.base().add(pages.start).cast(), pages.len(), advice) };
        }
    }
}
