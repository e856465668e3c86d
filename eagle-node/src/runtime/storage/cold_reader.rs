//! The I/O for a pool's *cold* records, which are in the shard's log file and not in memory.
//!
//! Records are read with `O_DIRECT` if the file system allows it: the shard has its own cache, and
//! io_uring starts such a read during submission, without a kernel thread. The range is widened to
//! whole sectors for that.
//!
//! Invariant: only the kernel uses a buffer while its read is in flight. The owner must not drop
//! this unless [`ColdReader::is_idle`].

use std::{
    fs::File,
    ops::Range,
    os::fd::{AsRawFd, OwnedFd},
};

use eagle_pmem::DiskOp;
use rustix::fs::{Advice, fadvise};

use super::{
    COLD_TAG,
    direct::{ALIGN, align_of, reopen_direct},
};
use crate::runtime::ring::Ring;

/// The smallest sector, which is tried if the kernel does not report the size.
const SECTOR_BYTES_MIN: usize = 512;
/// A buffer up to this size is kept for the next read.
const RETAINED_BYTES_MAX: usize = 16 << 10;
/// How often an operation is repeated that was interrupted.
const ATTEMPTS_MAX: u32 = 100;

/// An operation in flight, or the last one with its number.
struct ColdOperation {
    op: DiskOp,
    /// The memory that a load faults in.
    memory: *const u8,
    buffer: Vec<u8>,
    /// The alignment of the read in flight; 1 if it is not direct.
    align: usize,
    /// The bytes that short reads have left in the buffer.
    bytes_read: usize,
    attempts: u32,
}

impl ColdOperation {
    /// Where the aligned read starts in the buffer.
    fn buffer_start(&self) -> usize {
        self.buffer.as_ptr().align_offset(ALIGN)
    }
}

/// The operations for a core's cold records.
pub(in crate::runtime) struct ColdReader {
    direct: Option<File>,
    /// The alignment of direct reads; 1 if they do not work.
    align: usize,
    buffered: Option<File>,
    /// By number.
    operations: Vec<Option<ColdOperation>>,
    in_flight: usize,
}

impl ColdReader {
    /// Creates a reader for this file.
    pub(super) fn new(file: &OwnedFd) -> Self {
        let direct = reopen_direct(file, File::options().read(true));
        let align = direct.as_ref().and_then(align_of).map_or(1, |to| to.max(SECTOR_BYTES_MIN));
        // Without `/proc`, the file's own descriptor does it too.
        let buffered = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))
            .inspect(|own| {
                // This is only advice.
                let _ = fadvise(own, 0, None, Advice::Random);
            })
            .or_else(|_| file.try_clone().map(File::from));
        Self { direct, align, buffered: buffered.ok(), operations: Vec::new(), in_flight: 0 }
    }

    /// Starts an operation. `memory` returns the address of a range of the pool.
    ///
    /// # Safety
    /// That memory must stay mapped until the operation has ended.
    pub(in crate::runtime) unsafe fn start(
        &mut self,
        (number, op): (u32, DiskOp),
        memory: impl FnOnce(Range<u64>) -> *const u8,
        ring: &mut Ring,
    ) {
        let index = number as usize;
        self.operations.resize_with(self.operations.len().max(index + 1), || None);
        let memory =
            if let DiskOp::Load(range) = &op { memory(range.clone()) } else { [].as_ptr() };
        let buffer = self.operations[index].take().map(|last| last.buffer).unwrap_or_default();
        self.operations[index] =
            Some(ColdOperation { op, memory, buffer, align: 1, bytes_read: 0, attempts: 0 });
        self.in_flight += 1;
        self.submit(number, ring);
    }

    fn submit(&mut self, number: u32, ring: &mut Ring) {
        let operation = self.operations[number as usize].as_mut().expect("it was started");
        if std::mem::replace(&mut operation.align, self.align) != self.align {
            operation.bytes_read = 0;
        }
        // A short read may have ended within a sector.
        let is_direct = self.align > 1 && operation.bytes_read.is_multiple_of(self.align);
        let file = self.direct.as_ref().filter(|_| is_direct).or(self.buffered.as_ref());
        // Without a descriptor the operation fails with `EBADF`.
        let (tag, fd) = (COLD_TAG | number, file.map_or(-1, File::as_raw_fd));
        operation.attempts += 1;
        match &operation.op {
            DiskOp::Read(range) => {
                let align = self.align as u64;
                let start = range.start / align * align;
                let len = (range.end.next_multiple_of(align) - start) as usize;
                // This only allocates before the first read.
                operation.buffer.reserve(len + ALIGN);
                let done = operation.bytes_read;
                let at = operation.buffer_start() + done;
                let target = (operation.buffer.as_mut_ptr().wrapping_add(at), (len - done) as u32);
                // SAFETY: the buffer has room for `len` bytes from its aligned start, and is not
                // touched until the completion.
                unsafe { ring.read(tag, fd, start + done as u64, target) };
            }
            // Page faults alone would read around the range too: twice as much for a megabyte.
            DiskOp::Load(range) if operation.attempts == 1 => {
                ring.read_ahead(tag, self.buffered.as_ref().map_or(-1, File::as_raw_fd), range);
            }
            DiskOp::Load(range) => {
                let len = (range.end - range.start) as u32;
                // SAFETY: it stays mapped, as the caller of `start` guarantees.
                unsafe { ring.populate(tag, (operation.memory, len)) };
            }
            DiskOp::DropCache(range) => ring.drop_cache(tag, fd, range),
        }
    }

    /// Handles a completion. Unless the operation is repeated, passes its number and result to
    /// `report`.
    pub(in crate::runtime) fn on_completion(
        &mut self,
        tag: u32,
        result: Result<usize, i32>,
        ring: &mut Ring,
        report: impl FnOnce(u32, Result<&[u8], i32>),
    ) {
        let number = tag & !COLD_TAG;
        let operation = self.operations[number as usize].as_mut().expect("it was started");
        let may_repeat = operation.attempts < ATTEMPTS_MAX;
        let result = match (&operation.op, result) {
            (_, Err(libc::EINTR | libc::EAGAIN | libc::ECANCELED)) if may_repeat => {
                return self.submit(number, ring);
            }
            // That was only the advice to read ahead.
            (DiskOp::Load(_), _) if operation.attempts == 1 => return self.submit(number, ring),
            // The sectors are larger, or the file system rejects direct reads after all.
            (DiskOp::Read(_), Err(libc::EINVAL)) if operation.align > 1 => {
                if operation.align == self.align {
                    self.align = if self.align < ALIGN { ALIGN } else { 1 };
                }
                return self.submit(number, ring);
            }
            // The file is shorter than the pool.
            (DiskOp::Read(_), Ok(0)) => Err(libc::EIO),
            (DiskOp::Read(range), Ok(read)) => {
                let lead = (range.start % operation.align as u64) as usize;
                (operation.bytes_read, operation.attempts) = (operation.bytes_read + read, 0);
                if operation.bytes_read < lead + (range.end - range.start) as usize {
                    return self.submit(number, ring);
                }
                let start = operation.buffer.as_ptr().wrapping_add(operation.buffer_start());
                // SAFETY: the kernel has written that many bytes there, and has finished.
                Ok(&unsafe { std::slice::from_raw_parts(start, operation.bytes_read) }[lead..])
            }
            (DiskOp::Read(_), Err(code)) => Err(code),
            (DiskOp::Load(_), Err(libc::EFAULT | libc::EHWPOISON | libc::EIO)) => Err(libc::EIO),
            // An old kernel cannot populate. The first access then has to wait.
            (DiskOp::Load(_) | DiskOp::DropCache(_), _) => Ok(&[][..]),
        };
        self.in_flight -= 1;
        report(number, result);
        if operation.buffer.capacity() > RETAINED_BYTES_MAX {
            operation.buffer = Vec::new();
        }
    }

    /// Whether nothing is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }
}
