//! Reads for the scrub, the background check that compares a pool (a shard's log file) with memory.
//! They get the bytes on the device, not those in the page cache.
//!
//! ```text
//!   range ─▶ O_DIRECT read into the buffer ─────▶ fault in the range's memory ─▶ report, to compare
//!         └▶ without O_DIRECT: drop its unmapped pages from the cache, then read ─┘
//! ```
//!
//! Kernel threads fault the memory in, because an *extent* (the log's unit of allocation) that has
//! not been read since startup is only in the file. Otherwise the comparison would wait for the
//! disk, and kill the process if the extent is unreadable.
//!
//! Invariant: only the kernel uses the buffer while a read is in flight. The owner must not drop
//! this unless [`ScrubReader::is_idle`] ([`super::PoolIo::is_idle`]).

use std::{
    fs::File,
    os::fd::{AsRawFd, OwnedFd},
    slice,
};

use super::{
    READ_TAG,
    direct::{ALIGN, reopen_direct},
};
use crate::runtime::ring::{AnonMapping, Ring};

/// The state of the scrub's read, if there is one.
pub(super) struct ScrubReader {
    /// The file, opened with `O_DIRECT` if possible.
    file: Option<File>,
    is_direct: bool,
    /// Allocated when a read needs it.
    buffer: Option<AnonMapping>,
    /// The current read's start offset, and the memory that should match it.
    start: u64,
    memory: (*const u8, usize),
    /// Bytes in the buffer.
    bytes_read: usize,
    step: Option<ScrubStep>,
    outcome: Option<Result<(), i32>>,
}

/// The operation in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScrubStep {
    DropCache,
    Read,
    Populate,
}

impl ScrubReader {
    /// Creates a reader for this file.
    pub(super) fn new(file: &OwnedFd) -> Self {
        let direct = reopen_direct(file, File::options().read(true));
        let is_direct = direct.is_some();
        let file = direct.or_else(|| open_cached(file));
        let memory = (std::ptr::null(), 0);
        Self {
            file,
            is_direct,
            buffer: None,
            start: 0,
            memory,
            bytes_read: 0,
            step: None,
            outcome: None,
        }
    }

    /// Starts reading as many whole pages from `start` as `memory` has. No other read may be in
    /// flight.
    ///
    /// # Safety
    /// `memory` must stay mapped until the read has finished.
    pub(super) unsafe fn start_read(&mut self, start: u64, memory: &[u8], ring: &mut Ring) {
        assert!(
            self.is_idle() && memory.len().is_multiple_of(ALIGN),
            "whole pages, one read at a time"
        );
        (self.start, self.memory, self.bytes_read) = (start, (memory.as_ptr(), memory.len()), 0);
        if self.buffer.as_ref().is_none_or(|buffer| buffer.len < memory.len()) {
            self.buffer = AnonMapping::new(memory.len()).ok();
        }
        self.step(if self.is_direct { ScrubStep::Read } else { ScrubStep::DropCache }, ring);
    }

    /// Handles the completion of its operation.
    pub(super) fn on_completion(&mut self, result: Result<usize, i32>, ring: &mut Ring) {
        let step = self.step.take().expect("a completed operation was started");
        let next = match (step, result) {
            (_, Err(libc::EINTR | libc::EAGAIN)) => step,
            // This is only advice.
            (ScrubStep::DropCache, _) => ScrubStep::Read,
            // The file system accepts `O_DIRECT` on open, but rejects this read.
            (ScrubStep::Read, Err(libc::EINVAL)) if self.is_direct => {
                self.avoid_direct();
                ScrubStep::DropCache
            }
            // The file is shorter than the pool.
            (ScrubStep::Read, Ok(0)) => return self.outcome = Some(Err(libc::EIO)),
            (ScrubStep::Read, Ok(read)) => {
                // A direct read should start at a page boundary, also after a short read. If it
                // cannot and is rejected, the page cache takes over.
                let is_rounded = self.is_direct && read >= ALIGN;
                let end = self.bytes_read + read;
                self.bytes_read = if is_rounded { end / ALIGN * ALIGN } else { end };
                if self.bytes_read < self.memory.1 { ScrubStep::Read } else { ScrubStep::Populate }
            }
            // Out of memory: nothing is read, which is not corruption.
            (ScrubStep::Read, Err(libc::ENOMEM | libc::ECANCELED)) => {
                self.bytes_read = 0;
                return self.outcome = Some(Ok(()));
            }
            (ScrubStep::Read, Err(code)) => return self.outcome = Some(Err(code)),
            // Accessing unreadable memory would kill the process.
            (ScrubStep::Populate, Err(libc::EFAULT | libc::EHWPOISON)) => {
                return self.outcome = Some(Err(libc::EIO));
            }
            // If populating failed, the comparison may just have to wait.
            (ScrubStep::Populate, _) => return self.outcome = Some(Ok(())),
        };
        self.step(next, ring);
    }

    /// Reads through the page cache from now on.
    pub(super) fn avoid_direct(&mut self) {
        self.is_direct = false;
        self.file = self.file.take().and_then(|file| open_cached(&file));
    }

    /// Takes the result of the read.
    pub(super) fn take_result(&mut self) -> Option<Result<&[u8], i32>> {
        let outcome = self.outcome.take()?;
        // SAFETY: `bytes_read` bytes of the buffer were read. The kernel is not using it, as
        // nothing is in flight, and will not until `self` is borrowed again.
        let bytes = |buffer: &AnonMapping| unsafe {
            slice::from_raw_parts(buffer.start.as_ptr(), self.bytes_read)
        };
        Some(outcome.map(|()| self.buffer.as_ref().map_or(&[][..], bytes)))
    }

    /// Frees the buffer, unless a read needs it. Most pools are read only now and then.
    pub(super) fn release_buffer(&mut self) {
        if self.is_idle() && self.outcome.is_none() {
            self.buffer = None;
        }
    }

    /// Whether nothing is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.step.is_none()
    }

    fn step(&mut self, step: ScrubStep, ring: &mut Ring) {
        let (Some(file), Some(buffer)) = (&self.file, &self.buffer) else {
            // No descriptor or no memory: nothing is read, as above.
            self.step = Some(ScrubStep::Populate);
            return ring.nop(READ_TAG);
        };
        let (at, left) = (self.start + self.bytes_read as u64, self.memory.1 - self.bytes_read);
        self.step = Some(step);
        match step {
            ScrubStep::DropCache => {
                ring.drop_cache(READ_TAG, file.as_raw_fd(), &(at..at + left as u64));
            }
            // SAFETY: this is the rest of the buffer, which this struct owns and keeps until the
            // completion.
            ScrubStep::Read => unsafe {
                ring.read(
                    READ_TAG,
                    file.as_raw_fd(),
                    at,
                    (buffer.start.as_ptr().add(self.bytes_read), left as u32),
                );
            },
            // SAFETY: it stays mapped until the end, as the caller of `start_read` guarantees.
            ScrubStep::Populate => unsafe {
                ring.populate(READ_TAG, (self.memory.0, self.memory.1 as u32));
            },
        }
    }
}

/// Reopens an open file for buffered reads.
fn open_cached(file: &impl AsRawFd) -> Option<File> {
    File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
}
