//! The memory mapping of a pool. Its whole address range is reserved up front, so that the pool
//! grows without moving.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation.
//!
//! The memory is anonymous: nothing is allocated until it is touched, and a released range reads as
//! zeros. Huge pages are disabled unless requested, because a single record would keep a whole
//! extent resident. A guard region of [`GUARD_BYTES`] follows the pool, so that a short record read
//! at a wrong offset still ends within the mapping. Core dumps include only the bytes that were
//! used, not the whole reservation.
//!
//! The contents of a pool's file at opening are mapped privately over the start of the range: they
//! are read in place from the page cache, and stores stay in this process. An extent gets anonymous
//! memory before it is reused (`log::cold::remap`), and only the runtime writes to the file.
//! On persistent memory (DAX), the existing bytes of the file
//! are mapped shared with `MAP_SYNC`, so a store goes to the backing store. The range begins at a
//! multiple of [`HUGE_PAGE_BYTES`], because a huge page needs an address that is aligned like its
//! offset in the file.
//!
//! The range gets the NUMA policy of the thread that reserves it, so its pages are on that thread's
//! node whichever thread writes them first.

pub(crate) mod fault;
mod limit;
mod page_cache;

use crate::error::PoolError;
use crate::layout::EXTENT_BYTES_MIN;
pub use limit::{MappingLimit, PROCESS_MAPPINGS};
use std::ops::Range;
use std::sync::atomic::AtomicU64;
pub(crate) use system::{page_bytes, probe_sync};

/// The readable bytes after the pool: more than the longest record with short lengths (one byte for
/// the key, two for the value).
pub(crate) const GUARD_BYTES: usize = 128 << 10;
const _: () =
    assert!(GUARD_BYTES >= crate::layout::record_bytes_max(u8::MAX as usize, u16::MAX as usize));

/// The size of a huge page of persistent memory.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// How a mapping of persistent memory is shared with its file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SharedMapMode {
    /// `MAP_SYNC`: the file system keeps its metadata durable, so a store is durable once it is
    /// written back.
    Sync,
    /// An ordinary shared mapping, for the emulation.
    Plain,
    /// Not any more: stores stay in this process.
    Detached,
}

/// The address range of a pool. It is readable and writable, and does not move until the mapping is
/// dropped.
pub(crate) struct PoolMapping {
    memory: Memory,
    base: BasePtr,
    len: usize,
    /// The length of the prefix that is, or was, mapped privately from a file.
    file_len: u64,
    /// The length of the prefix that is persistent memory.
    shared_len: u64,
    /// The length of the prefix that core dumps include.
    dumped_len: u64,
    huge_pages: bool,
}

/// The mapping's base address, cached here to save an indirection on each read.
#[derive(Clone, Copy)]
struct BasePtr(*mut u8);

// SAFETY: it points into memory that its mapping co-owns, which may be used on any thread.
unsafe impl Send for BasePtr {}
// SAFETY: as above. Stores need `&mut PoolMapping`.
unsafe impl Sync for BasePtr {}

impl PoolMapping {
    /// Reserves `len` bytes of anonymous memory, all zeros.
    pub(crate) fn anonymous(len: usize, huge_pages: bool) -> Result<Self, PoolError> {
        let bytes = extent_words_range(len).end;
        let mut memory = Memory::reserve(bytes, huge_pages)
            .map_err(|source| PoolError::Map { bytes: bytes as u64, source })?;
        if huge_pages {
            memory.replace(extent_words_range(len), false);
        }
        let base = BasePtr(memory.base());
        Ok(Self { memory, base, len, file_len: 0, shared_len: 0, dumped_len: 0, huge_pages })
    }

    /// Shares the memory with another reader, which keeps it mapped.
    ///
    /// # Safety
    /// That reader must not write, and may read only bytes that do not change while it lives.
    pub(crate) unsafe fn share(&self) -> Self {
        Self { memory: self.memory.clone(), ..*self }
    }

    /// A word for each extent, at first 0, which all sharers see (`log::pin`).
    #[inline]
    pub(crate) fn extent_words(&self) -> &[AtomicU64] {
        let Range { start, end } = extent_words_range(self.len);
        // SAFETY: that part of the reservation is aligned, and is only accessed through this.
        unsafe { std::slice::from_raw_parts(self.base().add(start).cast(), (end - start) / 8) }
    }

    /// Maps the first `bytes` of a file over the start of the range.
    pub(crate) fn map_file(&mut self, file: &std::fs::File, bytes: u64) -> Result<(), PoolError> {
        self.checked_len(&(0..bytes));
        self.memory
            .map_file(file, 0..bytes as usize)
            .map_err(|source| PoolError::Map { bytes, source })?;
        self.file_len = bytes;
        Ok(())
    }

    /// Replaces the whole pages within `range` by a private mapping of the file, which must have
    /// the same bytes. They then use no memory until they are read. Fails, with nothing changed, if
    /// the system allows no further mapping.
    pub(crate) fn remap_to_file(
        &mut self,
        file: &std::fs::File,
        range: Range<u64>,
    ) -> std::io::Result<()> {
        let pages = self.whole_pages(&range);
        if !pages.is_empty() {
            self.memory.map_file(file, pages)?;
        }
        self.file_len = self.file_len.max(range.end);
        Ok(())
    }

    /// Replaces the whole pages within `range` by zeros in anonymous memory. Returns false, with
    /// nothing changed, if the system allows no further mapping.
    ///
    /// # Safety
    /// No sharer may read them.
    pub(crate) unsafe fn remap_to_anonymous(&mut self, range: Range<u64>) -> bool {
        let pages = self.whole_pages(&range);
        pages.is_empty() || self.memory.replace(pages, self.huge_pages)
    }

    /// Moves the whole pages of `source`, which then reads as zeros, to the range of the same size
    /// and alignment at `target`. Both must be anonymous memory. Returns false, with nothing
    /// changed, if the system cannot.
    ///
    /// # Safety
    /// No sharer may read either range.
    pub(crate) unsafe fn move_pages(&mut self, source: &Range<u64>, target: &Range<u64>) -> bool {
        let (source, target) = (self.whole_pages(source), self.whole_pages(target));
        assert_eq!(source.len(), target.len());
        // It would split huge pages.
        !self.huge_pages && !source.is_empty() && self.memory.move_pages(source.start, target)
    }

    fn whole_pages(&self, range: &Range<u64>) -> Range<usize> {
        self.checked_len(range);
        let pages = releasable_pages(range.start, range.clone(), page_bytes() as u64);
        pages.start as usize..pages.end as usize
    }

    /// Maps `range` of a file as shared, so that stores reach the file. It must be whole pages that
    /// the file has.
    pub(crate) fn map_shared(
        &mut self,
        file: &std::fs::File,
        range: Range<u64>,
        sharing: SharedMapMode,
    ) -> std::io::Result<()> {
        self.checked_len(&range);
        self.memory.map_shared(file, range.start as usize..range.end as usize, sharing)?;
        self.shared_len = self.shared_len.max(range.end);
        Ok(())
    }

    /// The end of what [`Self::map_shared`] has mapped.
    pub(crate) const fn shared_len(&self) -> u64 {
        self.shared_len
    }

    /// Includes the bytes up to `end`, which are about to be used, in core dumps.
    pub(crate) fn include_in_dumps(&mut self, end: u64) {
        /// The step by which the dumped range grows. Untouched pages cost a dump nothing.
        const STEP_BYTES: u64 = 16 << 20;
        if end > self.dumped_len {
            let next = end.next_multiple_of(STEP_BYTES).min(self.len as u64);
            self.memory.include_in_core_dumps(self.dumped_len as usize..next as usize);
            self.dumped_len = next;
        }
    }

    /// The size to which the pool may grow, excluding the guard region.
    #[inline(always)]
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The base address, aligned to a page.
    #[inline(always)]
    pub(crate) fn base(&self) -> *mut u8 {
        self.base.0
    }

    /// The bytes of `range`.
    ///
    /// # Panics
    /// If the range exceeds the mapping.
    #[inline]
    pub(crate) fn bytes(&self, range: Range<u64>) -> &[u8] {
        let len = self.checked_len(&range);
        // SAFETY: within the mapping, whose memory is initialised; it changes only through `&mut
        // self`.
        unsafe { std::slice::from_raw_parts(self.base().add(range.start as usize), len) }
    }

    /// The bytes of `range`, mutably.
    ///
    /// # Panics
    /// If the range exceeds the mapping.
    #[inline]
    pub(crate) fn bytes_mut(&mut self, range: Range<u64>) -> &mut [u8] {
        let len = self.checked_len(&range);
        // SAFETY: as in `bytes`, and borrowed from `&mut self`.
        unsafe { std::slice::from_raw_parts_mut(self.base().add(range.start as usize), len) }
    }

    /// Borrows `source` for reading and the disjoint `range` for writing.
    ///
    /// # Panics
    /// If a range exceeds the mapping, or the ranges overlap.
    #[inline]
    pub(crate) fn source_and_target(
        &mut self,
        source: Range<u64>,
        range: Range<u64>,
    ) -> (&[u8], &mut [u8]) {
        assert!(
            source.end <= range.start || range.end <= source.start,
            "a record is not copied onto itself"
        );
        let (source_len, len) = (self.checked_len(&source), self.checked_len(&range));
        // SAFETY: both within the mapping, disjoint, and borrowed from `&mut self`.
        unsafe {
            let source =
                std::slice::from_raw_parts(self.base().add(source.start as usize), source_len);
            (source, std::slice::from_raw_parts_mut(self.base().add(range.start as usize), len))
        }
    }

    #[inline(always)]
    fn checked_len(&self, range: &Range<u64>) -> usize {
        assert!(range.start <= range.end && range.end <= self.len as u64, "range exceeds the pool");
        (range.end - range.start) as usize
    }

    /// Releases one slice of a free range that starts at `free_start`, and whose earlier slices
    /// have been released. With pages of 16 or 64 KiB a page straddles two slices, and is released
    /// with the second. The pages then read as zeros, or as the file where that is mapped.
    ///
    /// # Safety
    /// No sharer may read them.
    pub(crate) unsafe fn release_slice(&mut self, free_start: u64, slice: Range<u64>) {
        self.checked_len(&slice);
        assert!(free_start >= self.shared_len, "persistent memory is never released");
        let range = releasable_pages(free_start, slice, page_bytes() as u64);
        if !range.is_empty() {
            self.memory.discard_pages(range.start as usize..range.end as usize);
        }
    }
}

/// Where the words of the extents are: after the pool and its guard region.
#[inline]
const fn extent_words_range(len: usize) -> Range<usize> {
    let start = (len / GUARD_BYTES + 2) * GUARD_BYTES;
    start..start + start / EXTENT_BYTES_MIN * size_of::<u64>()
}

/// Drops a buffer, and returns its whole pages to the system.
pub fn discard_buffer(mut buffer: Vec<u8>) {
    let start = buffer.as_mut_ptr();
    let bytes = start.addr() as u64..(start.addr() + buffer.capacity()) as u64;
    let pages = releasable_pages(bytes.start, bytes, page_bytes() as u64);
    if !pages.is_empty() {
        let (first, len) = (start.with_addr(pages.start as usize), pages.end - pages.start);
        // SAFETY: the pages are within the buffer, whose contents are not read again.
        unsafe { libc::madvise(first.cast(), len as usize, libc::MADV_DONTNEED) };
    }
}

/// The pages that end within `slice` and have no byte before `free_start`.
fn releasable_pages(free_start: u64, slice: Range<u64>, page: u64) -> Range<u64> {
    (slice.start / page * page).max(free_start.next_multiple_of(page))..slice.end / page * page
}

mod system {
    use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};
    use std::fs::File;
    use std::io;
    use std::ops::Range;
    use std::os::fd::AsRawFd;
    use std::sync::Arc;

    use super::SharedMapMode;
    use crate::numa::MemoryPolicy;

    /// Memory from `mmap`, and its NUMA policy. It is unmapped when the last clone is dropped.
    #[derive(Clone)]
    pub(super) struct Memory(Arc<MmapRaw>, Option<Arc<MemoryPolicy>>);

    impl Memory {
        pub(super) fn reserve(bytes: usize, huge_pages: bool) -> io::Result<Self> {
            let bytes = bytes + super::HUGE_PAGE_BYTES;
            let raw = MmapRaw::from(MmapOptions::new().len(bytes).no_reserve_swap().map_anon()?);
            // A dump of 256 GiB of zeros fills disks if it goes through a pipe. The memory works
            // without this advice too.
            let _unadvised = raw.advise(Advice::DontDump);
            let policy = MemoryPolicy::of_this_thread().map(Arc::new);
            if let Some(policy) = &policy {
                policy.apply(raw.as_mut_ptr(), bytes);
            }
            match raw.advise(if huge_pages { Advice::HugePage } else { Advice::NoHugePage }) {
                // A kernel without transparent huge pages returns EINVAL; then there is nothing to
                // disable.
                Err(error) if error.raw_os_error() != Some(libc::EINVAL) => Err(error),
                _ => Ok(Self(Arc::new(raw), policy)),
            }
        }

        #[inline(always)]
        pub(super) fn base(&self) -> *mut u8 {
            self.0.as_mut_ptr().wrapping_add(self.raw_offset(0))
        }

        /// Converts an offset in the pool to one in the reservation, which may not be aligned.
        fn raw_offset(&self, offset: usize) -> usize {
            let start = self.0.as_ptr().addr();
            start.next_multiple_of(super::HUGE_PAGE_BYTES) - start + offset
        }

        /// Includes these bytes in core dumps.
        pub(super) fn include_in_core_dumps(&mut self, range: Range<usize>) {
            // If this fails, only core dumps are incomplete.
            let _unadvised =
                self.0.advise_range(Advice::DoDump, self.raw_offset(range.start), range.len());
        }

        /// Maps a range of a file privately.
        pub(super) fn map_file(&mut self, file: &File, range: Range<usize>) -> io::Result<()> {
            self.map(range, libc::MAP_PRIVATE, file.as_raw_fd())
        }

        /// Maps a range of a file as shared.
        pub(super) fn map_shared(
            &mut self,
            file: &File,
            range: Range<usize>,
            sharing: SharedMapMode,
        ) -> io::Result<()> {
            // With large pages the range may start within a page that is shared already.
            let start = range.start / page_bytes() * page_bytes();
            self.map(start..range.end, sharing.flags(), file.as_raw_fd())
        }

        /// Replaces the whole pages at `range` with fresh anonymous memory. Returns false, with
        /// nothing changed, if the system allows no further mapping.
        pub(super) fn replace(&mut self, range: Range<usize>, huge_pages: bool) -> bool {
            if self.map(range.clone(), libc::MAP_PRIVATE | libc::MAP_ANONYMOUS, -1).is_err() {
                return false;
            }
            let advice = if huge_pages { Advice::HugePage } else { Advice::NoHugePage };
            // The advice is optional, and a kernel without huge pages rejects it.
            let _unadvised = self.0.advise_range(advice, self.raw_offset(range.start), range.len());
            true
        }

        fn map(&mut self, range: Range<usize>, flags: i32, fd: i32) -> io::Result<()> {
            let access = libc::PROT_READ | libc::PROT_WRITE;
            let flags = flags | libc::MAP_FIXED | libc::MAP_NORESERVE;
            // SAFETY: the range is within our own mapping, and no reference into it exists, as
            // `self` is borrowed mutably. The replacement is also readable and writable.
            let mapped = unsafe {
                let start = self.base().add(range.start);
                libc::mmap(start.cast(), range.len(), access, flags, fd, range.start as libc::off_t)
            };
            if mapped == libc::MAP_FAILED {
                return Err(io::Error::last_os_error());
            }
            // A new mapping does not inherit the policy of the one that it replaces.
            if let Some(policy) = &self.1 {
                policy.apply(mapped.cast(), range.len());
            }
            Ok(())
        }

        /// A move to a fixed address first unmaps its target, and may then refuse the source. So
        /// the pages first move to an address that the system chooses. Linux 5.7 can do that.
        pub(super) fn move_pages(&mut self, source: usize, target: Range<usize>) -> bool {
            let [from, to] = [source, target.start].map(|at| self.base().wrapping_add(at));
            let (len, anywhere) = (target.len(), std::ptr::null_mut::<u8>());
            let [keep, fixed] =
                [libc::MREMAP_DONTUNMAP, libc::MREMAP_FIXED].map(|it| it | libc::MREMAP_MAYMOVE);
            // SAFETY: both ranges are within our own mapping, and stay mapped. No reference into
            // them exists. Only this function knows the temporary address.
            unsafe {
                let pages = libc::mremap(from.cast(), len, len, keep, anywhere);
                if pages != libc::MAP_FAILED
                    && libc::mremap(pages, len, len, fixed, to) == libc::MAP_FAILED
                {
                    libc::munmap(pages, len);
                    // This fails if the kernel has run out of memory after it unmapped the target.
                    assert!(libc::msync(to.cast(), len, libc::MS_ASYNC) == 0, "the pool has a gap");
                }
                pages != libc::MAP_FAILED
            }
        }

        pub(super) fn discard_pages(&mut self, range: Range<usize>) {
            // SAFETY: the range is within the mapping, and no reference into it exists, as `self`
            // is borrowed mutably.
            let given = unsafe {
                self.0.unchecked_advise_range(
                    UncheckedAdvice::DontNeed,
                    self.raw_offset(range.start),
                    range.len(),
                )
            };
            // This fails only for unmapped or locked (mlockall) ranges. The memory then stays,
            // which is still correct.
            debug_assert!(
                given.is_ok()
                    || given.is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL))
            );
        }
    }

    impl SharedMapMode {
        const fn flags(self) -> i32 {
            match self {
                Self::Sync => libc::MAP_SHARED_VALIDATE | libc::MAP_SYNC,
                Self::Plain => libc::MAP_SHARED,
                Self::Detached => libc::MAP_PRIVATE,
            }
        }
    }

    /// Checks whether the file can be mapped with `MAP_SYNC`. It probes at a separate address,
    /// because a failed fixed mapping may leave a hole.
    pub(crate) fn probe_sync(file: &File) -> io::Result<()> {
        let (len, access) = (page_bytes(), libc::PROT_READ | libc::PROT_WRITE);
        // SAFETY: a new mapping at an address that the system chooses, which is never accessed.
        let probed = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                len,
                access,
                SharedMapMode::Sync.flags(),
                file.as_raw_fd(),
                0,
            )
        };
        if probed == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the mapping just made, to which nothing refers.
        let unmapped = unsafe { libc::munmap(probed, len) };
        if unmapped == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    pub(crate) fn page_bytes() -> usize {
        // SAFETY: only queries a system constant.
        let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
        usize::try_from(bytes).expect("the system has a page size")
    }
}

use system::Memory;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slices_release_each_whole_page_of_a_free_range_once() {
        // Extents start 8 KiB into the pool, so they are not aligned to large pages.
        let (free, slice) = ((12 << 10)..(1032 << 10), 64 << 10);
        for page in [4 << 10, 16 << 10, 64 << 10] {
            let slices = (8 << 10..free.end).step_by(slice as usize).map(|at| at..at + slice);
            let released: Vec<u64> = slices
                .flat_map(|slice| releasable_pages(free.start, slice, page).step_by(page as usize))
                .collect();
            let whole = (0..free.end).step_by(page as usize);
            let whole: Vec<u64> =
                whole.filter(|&at| at >= free.start && at + page <= free.end).collect();
            assert_eq!(released, whole, "pages of {page} bytes");
        }
    }

    #[test]
    fn released_memory_reads_as_zeros() {
        // A released range loses its contents, and its neighbours keep theirs.
        let mut mapping = PoolMapping::anonymous(1 << 20, false).unwrap();
        mapping.bytes_mut(0..1 << 20).fill(7);
        // SAFETY: it is not shared.
        unsafe { mapping.release_slice(8192, 8192..65536) };
        assert!(mapping.bytes(8192..65536).iter().all(|&byte| byte == 0));
        assert!(mapping.bytes(0..8192).iter().all(|&byte| byte == 7));
        assert!(mapping.bytes(65536..1 << 20).iter().all(|&byte| byte == 7));
    }

    #[test]
    fn half_a_tebibyte_is_reserved_and_not_taken() {
        // The largest pool costs address space only, and its last byte can be used.
        let len = crate::layout::POOL_BYTES_MAX as usize;
        let mut mapping = PoolMapping::anonymous(len, false).unwrap();
        mapping.bytes_mut(len as u64 - 1..len as u64)[0] = 1;
        assert_eq!(mapping.bytes(len as u64 - 1..len as u64), [1]);
    }
}
