//! Writes to a pool (a shard's log file) that bypass the page cache (`O_DIRECT`).
//!
//! The device reads the log's memory itself, at any time. Meanwhile the core may append records to
//! the last page of a range, but changes no other page. The block layer may read a page twice, for
//! a checksum or a mirror, and must find the same bytes, so the last page is written from a copy.
//!
//! ```text
//!   range of a commit   ├── page ──┼── page ──┼── page (records, free) ──┤
//!   what is written     └────── the log's ────┴── a copy of it ──────────┘   one write of two vectors
//! ```
//!
//! From: open(2), "O_DIRECT"; statx(2), `STATX_DIOALIGN`.

use std::{
    fs::{File, OpenOptions},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::OpenOptionsExt,
    },
    slice,
};

use super::super::ring::{AnonMapping, Ring, WriteMode};

/// The alignment of direct writes, in the file and in memory. The ranges of a commit (a batch of
/// log records) are whole pages of this size.
pub(super) const ALIGN: usize = 4096;
/// Maximum number of pieces (contiguous ranges of a write) in flight at once. The header of each
/// freed extent is one.
pub(super) const PIECES_MAX: usize = 64;

/// The file opened with `O_DIRECT`, and the buffers of its writes in flight.
pub(super) struct DirectIoWriter {
    /// A write failed with EINVAL, so this file is no longer used.
    pub(super) is_unsupported: bool,
    file: File,
    /// One page per piece.
    last_page_copies: AnonMapping,
    vectors: Box<[[libc::iovec; 2]; PIECES_MAX]>,
}

impl DirectIoWriter {
    /// Reopens the file. Returns `None` if its file system does not support page-sized direct I/O.
    pub(super) fn new(file: &OwnedFd) -> Option<Self> {
        let file = reopen_direct(file, File::options().write(true))?;
        let last_page_copies = AnonMapping::new(PIECES_MAX * ALIGN).ok()?;
        let none = libc::iovec { iov_base: std::ptr::null_mut(), iov_len: 0 };
        Some(Self {
            is_unsupported: false,
            file,
            last_page_copies,
            vectors: Box::new([[none; 2]; PIECES_MAX]),
        })
    }

    /// Starts writing whole pages, with a copy of the last one as it is now.
    ///
    /// # Safety
    /// The bytes must stay in place until the completion, and all but their last page must stay
    /// unchanged. The `nth` piece must not be in flight, and `self` must not be dropped while any
    /// piece is.
    pub(super) unsafe fn write(
        &mut self,
        operation: u32,
        nth: usize,
        offset: u64,
        (bytes, len): (*const u8, u32),
        mode: WriteMode,
        ring: &mut Ring,
    ) {
        let len = len as usize;
        assert!(
            nth < PIECES_MAX && len > 0 && len.is_multiple_of(ALIGN),
            "few pieces of whole pages"
        );
        // SAFETY: the page is within `last_page_copies`, as `nth` is below PIECES_MAX. The kernel
        // is not reading it, because that piece is not in flight.
        let tail = unsafe {
            slice::from_raw_parts_mut(self.last_page_copies.start.as_ptr().add(nth * ALIGN), ALIGN)
        };
        // SAFETY: this is the last page of the piece, which nothing changes while this function
        // runs.
        tail.copy_from_slice(unsafe { slice::from_raw_parts(bytes.add(len - ALIGN), ALIGN) });
        let vector =
            |start: *const u8, iov_len| libc::iovec { iov_base: start.cast_mut().cast(), iov_len };
        self.vectors[nth] = [vector(bytes, len - ALIGN), vector(tail.as_ptr(), ALIGN)];
        let vectors = if len > ALIGN { &self.vectors[nth][..] } else { &self.vectors[nth][1..] };
        // SAFETY: the vectors are boxed and, like the tails, kept until the completion. The caller
        // guarantees the same for the bytes.
        unsafe { ring.write_vectors(operation, self.file.as_raw_fd(), offset, vectors, mode) };
    }
}

/// Reopens an open file with `O_DIRECT`. Returns `None` if its file system does not support
/// page-sized direct I/O.
pub(super) fn reopen_direct(file: &OwnedFd, options: &mut OpenOptions) -> Option<File> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let file = options.custom_flags(libc::O_DIRECT).open(path).ok()?;
    let align = align_of(&file)?;
    (align.is_power_of_two() && align <= ALIGN).then_some(file)
}

/// The alignment that direct I/O on a file needs, in memory and in the file, as far as the kernel
/// reports it. `None` if it is unsupported.
pub(super) fn align_of(file: &File) -> Option<usize> {
    // SAFETY: the struct only has integers, for which zero is valid.
    let mut found: libc::statx = unsafe { std::mem::zeroed() };
    let (fd, flags) = (file.as_raw_fd(), libc::AT_EMPTY_PATH);
    // SAFETY: the descriptor is open, the path is an empty C string, and the output pointer is
    // valid.
    let result =
        unsafe { libc::statx(fd, c"".as_ptr(), flags, libc::STATX_DIOALIGN, &raw mut found) };
    if result != 0 || found.stx_mask & libc::STATX_DIOALIGN == 0 {
        // Not reported. A misaligned write then fails with EINVAL, and is retried through the page
        // cache.
        return Some(1);
    }
    let align = found.stx_dio_mem_align.max(found.stx_dio_offset_align) as usize;
    (align > 0).then_some(align)
}
