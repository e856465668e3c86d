//! The memory into which a *ring* (a core's queue of asynchronous I/O) receives input, and the
//! anonymous mappings that hold it.

use std::{
    io,
    ptr::{self, NonNull},
};

use super::{INPUT_BUFFER_BYTES, InputChunk};

/// The distance between buffers. The extra 64 bytes keep their starts from all mapping to the same
/// few CPU cache sets.
pub(super) const INPUT_BUFFER_STRIDE: usize = INPUT_BUFFER_BYTES + 64;

/// A ring's input buffers. Its backend tracks which of them are free.
pub(super) struct InputMemory(AnonMapping);

impl InputMemory {
    pub(super) fn new(count: u16) -> io::Result<Self> {
        AnonMapping::new(usize::from(count) * INPUT_BUFFER_STRIDE).map(Self)
    }

    pub(super) fn count(&self) -> u16 {
        (self.0.len / INPUT_BUFFER_STRIDE) as u16
    }

    /// The start of a buffer, which has [`INPUT_BUFFER_BYTES`] bytes.
    pub(super) fn start_of(&self, buffer: u16) -> *mut u8 {
        assert!(buffer < self.count(), "no such input buffer");
        // SAFETY: the assertion keeps this within the mapping.
        unsafe { self.0.start.add(usize::from(buffer) * INPUT_BUFFER_STRIDE).as_ptr() }
    }

    /// Returns the pages of the buffers from `first` on to the system, if `unused` has all of them.
    /// The kernel must not be able to receive into those.
    pub(super) fn release_if_unused(&mut self, first: u16, unused: &[u16]) {
        let count = unused.iter().filter(|buffer| **buffer >= first).count();
        let start = usize::from(first) * INPUT_BUFFER_STRIDE;
        let start = start.next_multiple_of(crate::os::host::page_bytes());
        if count == usize::from(self.count() - first) && start < self.0.len {
            // SAFETY: the range is the end of this mapping, and no reference into it exists.
            unsafe {
                let address = self.0.start.add(start).as_ptr().cast();
                libc::madvise(address, self.0.len - start, libc::MADV_DONTNEED);
            }
        }
    }

    pub(super) fn bytes(&mut self, input: &InputChunk) -> &mut [u8] {
        assert!(input.len <= INPUT_BUFFER_BYTES, "a chunk fits into its buffer");
        // SAFETY: the assertion keeps this within the buffer. Nothing is received into that as long
        // as the chunk exists.
        unsafe { std::slice::from_raw_parts_mut(self.start_of(input.buffer), input.len) }
    }
}

/// Anonymous memory, page-aligned and zeroed.
pub(in crate::runtime) struct AnonMapping {
    pub(crate) start: NonNull<u8>,
    pub(crate) len: usize,
}

impl AnonMapping {
    pub(crate) fn new(len: usize) -> io::Result<Self> {
        let (protection, flags) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: a new mapping at an address that the kernel chooses.
        let start = unsafe { libc::mmap(ptr::null_mut(), len, protection, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { start: NonNull::new(start.cast()).expect("not at zero"), len })
    }
}

impl Drop for AnonMapping {
    fn drop(&mut self) {
        // SAFETY: `new` mapped it with this length. Its owner is gone, and so are all borrows of
        // it.
        let result = unsafe { libc::munmap(self.start.as_ptr().cast(), self.len) };
        debug_assert_eq!(result, 0);
    }
}
