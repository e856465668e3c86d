//! The file operations of a [`Ring`] (a core's queue of asynchronous I/O), for a shard's log file
//! and its checkpoints.
//!
//! Each operation ends with a [`super::RingCompletion::Storage`] that carries its number. The
//! caller must keep its memory in place until then. Only linked operations are ordered.

use std::{
    ffi::{CStr, c_char, c_int},
    ops::Range,
    os::fd::RawFd,
    time::Duration,
};

use super::Ring;

/// A file operation, as a backend receives it. The methods of [`Ring`] below describe each.
#[derive(Clone, Copy, Debug)]
pub(super) enum FileOp {
    Write { fd: RawFd, offset: u64, bytes: (*const u8, u32), is_linked: bool },
    WriteVectors { fd: RawFd, offset: u64, vectors: (*const libc::iovec, u32), mode: WriteMode },
    Read { fd: RawFd, offset: u64, bytes: (*mut u8, u32) },
    Sync { fd: RawFd },
    Fallocate { fd: RawFd, mode: c_int, offset: u64, len: u64 },
    Advise { fd: RawFd, advice: c_int, offset: u64, len: u64 },
    Open { path: *const c_char, flags: c_int, mode: libc::mode_t },
    Rename { from: *const c_char, to: *const c_char },
    Remove { path: *const c_char },
    Populate { bytes: (*const u8, u32) },
    Nop,
    Sleep(Duration),
}

/// How a direct write is performed.
#[derive(Clone, Copy, Debug)]
pub(in crate::runtime) struct WriteMode {
    /// It is durable on completion.
    pub(in crate::runtime) is_synced: bool,
    /// A kernel thread issues it. Otherwise the submission updates the file's time, and so waits
    /// for a file system whose journal waits for the device.
    pub(in crate::runtime) is_async: bool,
}

impl Ring {
    /// Writes to a file at `offset`. If `linked`, the next operation starts when this one has
    /// succeeded.
    ///
    /// # Safety
    /// The bytes must stay in place until the completion. If they change meanwhile, what is written
    /// is unspecified.
    pub(in crate::runtime) unsafe fn write(
        &mut self,
        operation: u32,
        fd: RawFd,
        offset: u64,
        bytes: (*const u8, u32),
        linked: bool,
    ) {
        self.queue_file_op(operation, FileOp::Write { fd, offset, bytes, is_linked: linked });
    }

    /// Writes the vectors to a file at `offset`.
    ///
    /// # Safety
    /// The vectors and their bytes must neither change nor move until the completion.
    pub(in crate::runtime) unsafe fn write_vectors(
        &mut self,
        operation: u32,
        fd: RawFd,
        offset: u64,
        vectors: &[libc::iovec],
        mode: WriteMode,
    ) {
        let vectors = (vectors.as_ptr(), vectors.len() as u32);
        self.queue_file_op(operation, FileOp::WriteVectors { fd, offset, vectors, mode });
    }

    /// Runs fdatasync on a file.
    pub(in crate::runtime) fn sync(&mut self, operation: u32, fd: RawFd) {
        self.queue_file_op(operation, FileOp::Sync { fd });
    }

    /// Allocates space in a file.
    pub(in crate::runtime) fn allocate(&mut self, operation: u32, fd: RawFd, range: &Range<u64>) {
        let (offset, len) = (range.start, range.end - range.start);
        self.queue_file_op(operation, FileOp::Fallocate { fd, mode: 0, offset, len });
    }

    /// Punches a hole in a file. The range reads as zeros, and the file's length is unchanged.
    pub(in crate::runtime) fn punch_hole(&mut self, operation: u32, fd: RawFd, range: &Range<u64>) {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let (offset, len) = (range.start, range.end - range.start);
        self.queue_file_op(operation, FileOp::Fallocate { fd, mode, offset, len });
    }

    /// Drops a file range's clean pages from the page cache.
    pub(in crate::runtime) fn drop_cache(&mut self, operation: u32, fd: RawFd, range: &Range<u64>) {
        self.advise(operation, fd, range, libc::POSIX_FADV_DONTNEED);
    }

    /// Starts reading exactly a file range into the page cache.
    pub(in crate::runtime) fn read_ahead(&mut self, operation: u32, fd: RawFd, range: &Range<u64>) {
        self.advise(operation, fd, range, libc::POSIX_FADV_WILLNEED);
    }

    fn advise(&mut self, operation: u32, fd: RawFd, range: &Range<u64>, advice: c_int) {
        let (offset, len) = (range.start, range.end - range.start);
        self.queue_file_op(operation, FileOp::Advise { fd, advice, offset, len });
    }

    /// Creates or truncates a file for writing. The result is its descriptor.
    ///
    /// # Safety
    /// The path must stay in place until the completion.
    pub(in crate::runtime) unsafe fn create(&mut self, operation: u32, path: &CStr) {
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC | libc::O_CLOEXEC;
        self.queue_file_op(operation, FileOp::Open { path: path.as_ptr(), flags, mode: 0o666 });
    }

    /// Renames a file, replacing any file with the new name.
    ///
    /// # Safety
    /// The paths must stay in place until the completion.
    pub(in crate::runtime) unsafe fn rename(&mut self, operation: u32, from: &CStr, to: &CStr) {
        self.queue_file_op(operation, FileOp::Rename { from: from.as_ptr(), to: to.as_ptr() });
    }

    /// Removes a file.
    ///
    /// # Safety
    /// The path must stay in place until the completion.
    pub(in crate::runtime) unsafe fn remove(&mut self, operation: u32, path: &CStr) {
        self.queue_file_op(operation, FileOp::Remove { path: path.as_ptr() });
    }

    /// Completes at once.
    pub(in crate::runtime) fn nop(&mut self, operation: u32) {
        self.queue_file_op(operation, FileOp::Nop);
    }

    /// Completes with `ETIME` after a delay. No other sleep with this number may be in flight.
    pub(in crate::runtime) fn sleep(&mut self, operation: u32, delay: Duration) {
        self.queue_file_op(operation, FileOp::Sleep(delay));
    }

    /// Reads from a file at `offset`.
    ///
    /// # Safety
    /// The memory must stay in place until the completion, and nothing else may use it until then.
    pub(in crate::runtime) unsafe fn read(
        &mut self,
        operation: u32,
        fd: RawFd,
        offset: u64,
        bytes: (*mut u8, u32),
    ) {
        self.queue_file_op(operation, FileOp::Read { fd, offset, bytes });
    }

    /// Faults in mapped memory, so that a later access does not wait for the disk. An unreadable
    /// page causes an error instead of killing the process.
    ///
    /// # Safety
    /// The memory must be mapped until the completion.
    pub(in crate::runtime) unsafe fn populate(&mut self, operation: u32, bytes: (*const u8, u32)) {
        // `madvise` starts at a page of the system, which may be larger than those of the log file.
        let lead = bytes.0.addr() % crate::os::host::page_bytes();
        let bytes = (bytes.0.wrapping_sub(lead), bytes.1 + lead as u32);
        self.queue_file_op(operation, FileOp::Populate { bytes });
    }
}
