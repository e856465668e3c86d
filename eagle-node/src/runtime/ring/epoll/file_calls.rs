//! The blocking system calls behind the file operations of the epoll backend. Each has the result
//! that io_uring would report.
//!
//! They go through `libc`, because the core may append to a page while it is written, so no slice
//! of that memory may exist.

use std::{
    io::{self, Read},
    os::fd::{AsRawFd, RawFd},
};

use libc::off_t;

use super::check_errno;
use crate::runtime::ring::file::FileOp;

/// The smallest page size of Linux.
const PAGE_BYTES_MIN: usize = 4096;
/// Pages touched per system call: within `IOV_MAX`, and within the capacity of any pipe.
const PAGES_PER_CALL: usize = 512;

/// Performs an operation, and waits for it.
///
/// # Safety
/// Its memory must be valid, as the method of `Ring` that made it requires.
pub(super) unsafe fn perform(op: FileOp) -> Result<usize, i32> {
    let check = |result: libc::c_int| check_errno(result as isize);
    // SAFETY: guaranteed by the caller.
    unsafe {
        match op {
            FileOp::Write { fd, offset, bytes, .. } => {
                check_errno(libc::pwrite(fd, bytes.0.cast(), bytes.1 as usize, offset as off_t))
            }
            FileOp::WriteVectors { fd, offset, vectors, mode } => {
                write_vectors(fd, offset as off_t, vectors, mode.is_synced)
            }
            FileOp::Read { fd, offset, bytes } => {
                check_errno(libc::pread(fd, bytes.0.cast(), bytes.1 as usize, offset as off_t))
            }
            FileOp::Sync { fd } => check(libc::fdatasync(fd)),
            FileOp::Fallocate { fd, mode, offset, len } => {
                let result = check(libc::fallocate(fd, mode, offset as off_t, len as off_t));
                // Some sandboxes lack the call itself.
                result.map_err(|errno| if errno == libc::ENOSYS { libc::EOPNOTSUPP } else { errno })
            }
            FileOp::Advise { fd, advice, offset, len } => {
                match libc::posix_fadvise(fd, offset as off_t, len as off_t, advice) {
                    0 => Ok(0),
                    errno => Err(errno),
                }
            }
            FileOp::Open { path, flags, mode } => check(libc::open(path, flags, mode)),
            FileOp::Rename { from, to } => check(libc::rename(from, to)),
            FileOp::Remove { path } => check(libc::unlink(path)),
            FileOp::Populate { bytes: (start, len) } => {
                let (address, len) = (start.cast_mut().cast(), len as usize);
                match check(libc::madvise(address, len, libc::MADV_POPULATE_READ)) {
                    Err(libc::EINVAL) => populate_by_copying(start, len),
                    result => result,
                }
            }
            FileOp::Nop | FileOp::Sleep(_) => unreachable!("the core's thread handles these"),
        }
    }
}

/// Writes vectors, and makes them durable if `is_synced`.
///
/// # Safety
/// The vectors and their bytes must be valid.
unsafe fn write_vectors(
    fd: RawFd,
    offset: off_t,
    (vectors, count): (*const libc::iovec, u32),
    is_synced: bool,
) -> Result<usize, i32> {
    let count = count as libc::c_int;
    if is_synced {
        // SAFETY: guaranteed by the caller.
        match check_errno(unsafe { libc::pwritev2(fd, vectors, count, offset, libc::RWF_DSYNC) }) {
            // A sandbox without the call or the flag. Nothing was written.
            Err(libc::ENOSYS | libc::EOPNOTSUPP | libc::EPERM) => {}
            result => return result,
        }
    }
    // SAFETY: guaranteed by the caller.
    let written = check_errno(unsafe { libc::pwritev(fd, vectors, count, offset) })?;
    if is_synced {
        // SAFETY: only an integer is passed.
        check_errno(unsafe { libc::fdatasync(fd) } as isize)?;
    }
    Ok(written)
}

/// Faults in memory without `MADV_POPULATE_READ`, which needs Linux 5.14. The kernel copies a byte
/// of each page into a pipe, and so reports an unreadable page as `EFAULT` instead of a signal.
pub(in crate::runtime::ring) fn populate_by_copying(
    start: *const u8,
    len: usize,
) -> Result<usize, i32> {
    let errno = |error: io::Error| error.raw_os_error().unwrap_or(libc::EIO);
    let (mut reader, writer) = io::pipe().map_err(errno)?;
    let first_byte =
        |at| libc::iovec { iov_base: start.wrapping_add(at).cast_mut().cast(), iov_len: 1 };
    let pages: Vec<libc::iovec> = (0..len).step_by(PAGE_BYTES_MIN).map(first_byte).collect();
    for pages in pages.chunks(PAGES_PER_CALL) {
        // SAFETY: the vectors are valid, and the kernel checks the addresses in them.
        let copied = unsafe { libc::writev(writer.as_raw_fd(), pages.as_ptr(), pages.len() as _) };
        if check_errno(copied)? < pages.len() {
            return Err(libc::EFAULT);
        }
        reader.read_exact(&mut [0; PAGES_PER_CALL][..pages.len()]).map_err(errno)?;
    }
    Ok(0)
}
