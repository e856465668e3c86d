//! The buffer in which `cjson.encode`, `cmsgpack.pack` and `struct.pack` build their result.
//!
//! A table may refer to the same string or table many times, so a result can be far larger than its
//! input. The buffer is outside Lua's heap, and therefore checks Lua's memory limit itself.

use std::{cell::UnsafeCell, ffi::c_int};

use super::{
    LuaStack,
    calls::RETAINED_BYTES_MAX,
    native::{NativeError, NativeResult},
    state::yield_if_due,
};

/// The number of writes between two clock checks.
const WRITES_PER_CHECK: u32 = 4096;

/// A result under construction. The engine owns its bytes, so it needs no drop.
pub(in crate::script) struct OutputBuffer<'e> {
    stack: &'e LuaStack,
    bytes: &'e ScratchBuffer,
    len_max: usize,
    writes: u32,
}

impl OutputBuffer<'_> {
    /// Pushes the string that `write` builds, as the one result of a native function. It may take
    /// half of the free memory, since Lua gets a copy.
    pub(in crate::script) fn build(
        stack: &LuaStack,
        write: impl FnOnce(&mut OutputBuffer<'_>) -> NativeResult<()>,
    ) -> NativeResult<c_int> {
        let len_max = stack.engine().remaining_memory() / 2;
        with_buffer(stack, |bytes| {
            let mut out = OutputBuffer { stack, bytes, len_max, writes: 0 };
            write(&mut out)?;
            bytes.push_onto(stack);
            Ok(1)
        })
    }

    pub(in crate::script) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends bytes. The script may yield here, and be killed. Needs room for a value.
    #[inline(always)]
    pub(in crate::script) fn put(&mut self, bytes: &[u8]) -> NativeResult<()> {
        if bytes.len() > self.len_max - self.bytes.len() {
            return Err(NativeError::new("not enough memory"));
        }
        self.bytes.extend_from_slice(bytes);
        self.writes = self.writes.wrapping_add(1);
        if self.writes.is_multiple_of(WRITES_PER_CHECK) { yield_if_due(self.stack) } else { Ok(()) }
    }
}

/// Lends the engine's empty buffer to an encoder or decoder.
pub(in crate::script) fn with_buffer<T>(
    stack: &LuaStack,
    work: impl FnOnce(&ScratchBuffer) -> T,
) -> T {
    let buffer = &stack.engine().scratch;
    buffer.clear();
    let result = work(buffer);
    buffer.free_if_large();
    result
}

/// The bytes of the running native function, which may own nothing that needs a drop. Like a `Cell`
/// it lends no reference to them: a Lua error would not release the borrow of a `RefCell`.
#[derive(Default)]
pub(in crate::script) struct ScratchBuffer(UnsafeCell<Vec<u8>>);

impl ScratchBuffer {
    /// # Safety
    /// The buffer is not changed while the result is used.
    #[inline]
    pub(super) unsafe fn bytes(&self) -> &Vec<u8> {
        // SAFETY: as the caller guarantees.
        unsafe { &*self.0.get() }
    }

    #[inline]
    pub(in crate::script) fn len(&self) -> usize {
        // SAFETY: the reference ends here.
        unsafe { self.bytes().len() }
    }

    #[inline]
    pub(in crate::script) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(in crate::script) fn extend_from_slice(&self, bytes: &[u8]) {
        // SAFETY: there is no other reference to the vector or its bytes.
        unsafe { (*self.0.get()).extend_from_slice(bytes) };
    }

    #[inline]
    pub(in crate::script) fn clear(&self) {
        // SAFETY: as above.
        unsafe { (*self.0.get()).clear() };
    }

    pub(super) fn set(&self, bytes: Vec<u8>) {
        // SAFETY: as above.
        unsafe { *self.0.get() = bytes };
    }

    /// Pushes a copy as a string. Allocates.
    pub(in crate::script) fn push_onto(&self, stack: &LuaStack) {
        // SAFETY: the collector calls no native function, because scripts can set no finalizer.
        stack.push_text(unsafe { self.bytes() });
    }

    /// The memory limit does not count a buffer that is no longer in use.
    pub(super) fn free_if_large(&self) {
        // SAFETY: the reference ends here.
        if unsafe { self.bytes().capacity() } > RETAINED_BYTES_MAX {
            self.set(Vec::new());
        }
    }
}
