//! The io_uring file operations for a shard's log file and its checkpoints.
//!
//! Each operation ends with a [`super::RingCompletion::Storage`] that carries its number. The
//! caller must keep its memory in place until then.

use std::{ffi::CStr, ops::Range, os::fd::RawFd};

use io_uring::{opcode, squeue, types};

use super::{KIND_SHIFT, Ring, STORAGE};

/// The user data that identifies the operation in its completion.
fn user_data(operation: u32) -> u64 {
    STORAGE << KIND_SHIFT | u64::from(operation)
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
        let entry = opcode::Write::new(types::Fd(fd), bytes.0, bytes.1).offset(offset).build();
        let entry = if linked { entry.flags(squeue::Flags::IO_LINK) } else { entry };
        self.has_chain |= linked;
        self.push(entry.user_data(user_data(operation)));
    }

    /// Writes the vectors to a file at `offset`. If `synced`, these bytes are durable on
    /// completion.
    ///
    /// # Safety
    /// The vectors and their bytes must neither change nor move until the completion.
    pub(in crate::runtime) unsafe fn write_vectors(
        &mut self,
        operation: u32,
        fd: RawFd,
        offset: u64,
        vectors: &[libc::iovec],
        synced: bool,
    ) {
        let flags = if synced { libc::RWF_DSYNC } else { 0 };
        let entry = opcode::Writev::new(types::Fd(fd), vectors.as_ptr(), vectors.len() as u32)
            .offset(offset);
        let entry = entry.rw_flags(flags as _).build();
        self.push(entry.user_data(user_data(operation)));
    }

    /// Runs fdatasync on a file.
    pub(in crate::runtime) fn sync(&mut self, operation: u32, fd: RawFd) {
        let entry = opcode::Fsync::new(types::Fd(fd)).flags(types::FsyncFlags::DATASYNC).build();
        self.push(entry.user_data(user_data(operation)));
    }

    /// Allocates space in a file.
    pub(in crate::runtime) fn allocate(&mut self, operation: u32, fd: RawFd, range: &Range<u64>) {
        let entry = opcode::Fallocate::new(types::Fd(fd), range.end - range.start)
            .offset(range.start)
            .build();
        self.push(entry.user_data(user_data(operation)));
    }

    /// Punches a hole in a file. The range reads as zeros, and the file's length is unchanged.
    pub(in crate::runtime) fn punch_hole(&mut self, operation: u32, fd: RawFd, range: &Range<u64>) {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let entry = opcode::Fallocate::new(types::Fd(fd), range.end - range.start)
            .offset(range.start)
            .mode(mode)
            .build();
        self.push(entry.user_data(user_data(operation)));
    }

    /// Drops a file range's clean pages from the page cache.
    pub(in crate::runtime) fn drop_cache(&mut self, operation: u32, fd: RawFd, range: &Range<u64>) {
        let len = (range.end - range.start) as libc::off_t;
        let entry = opcode::Fadvise::new(types::Fd(fd), len, libc::POSIX_FADV_DONTNEED)
            .offset(range.start)
            .build();
        self.push(entry.user_data(user_data(operation)));
    }

    /// Creates or truncates a file for writing. The result is its descriptor.
    ///
    /// # Safety
    /// The path must stay in place until the completion.
    pub(in crate::runtime) unsafe fn create(&mut self, operation: u32, path: &CStr) {
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_TRUNC | libc::O_CLOEXEC;
        let entry = opcode::OpenAt::new(types::Fd(libc::AT_FDCWD), path.as_ptr())
            .flags(flags)
            .mode(0o666)
            .build();
        self.push(entry.user_data(user_data(operation)));
    }

    /// Renames a file, replacing any file with the new name.
    ///
    /// # Safety
    /// The paths must stay in place until the completion.
    pub(in crate::runtime) unsafe fn rename(&mut self, operation: u32, from: &CStr, to: &CStr) {
        let cwd = types::Fd(libc::AT_FDCWD);
        let entry = opcode::RenameAt::new(cwd, from.as_ptr(), cwd, to.as_ptr()).build();
        self.push(entry.user_data(user_data(operation)));
    }

    /// Removes a file.
    ///
    /// # Safety
    /// The path must stay in place until the completion.
    pub(in crate::runtime) unsafe fn remove(&mut self, operation: u32, path: &CStr) {
        let entry = opcode::UnlinkAt::new(types::Fd(libc::AT_FDCWD), path.as_ptr()).build();
        self.push(entry.user_data(user_data(operation)));
    }

    /// Completes at once.
    pub(in crate::runtime) fn nop(&mut self, operation: u32) {
        self.push(opcode::Nop::new().build().user_data(user_data(operation)));
    }

    /// Completes with `ETIME` after a delay.
    ///
    /// # Safety
    /// The timespec must stay in place until the completion.
    pub(in crate::runtime) unsafe fn sleep(
        &mut self,
        operation: u32,
        time: *const types::Timespec,
    ) {
        let entry = opcode::Timeout::new(time).build();
        self.push(entry.user_data(user_data(operation)));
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
        let entry = opcode::Read::new(types::Fd(fd), bytes.0, bytes.1).offset(offset).build();
        self.push(entry.user_data(user_data(operation)));
    }

    /// Faults in mapped memory, so that a later access does not wait for the disk. An unreadable
    /// page causes an error instead of killing the process.
    ///
    /// # Safety
    /// The memory must be mapped until the completion.
    pub(in crate::runtime) unsafe fn populate(&mut self, operation: u32, bytes: (*const u8, u32)) {
        let entry =
            opcode::Madvise::new(bytes.0.cast(), bytes.1.into(), libc::MADV_POPULATE_READ).build();
        self.push(entry.user_data(user_data(operation)));
    }
}
