//! The buffer in which `cjson.encode`, `cmsgpack.pack` and `struct.pack` build their result.
//!
//! A table may refer to the same string or table many times, so a result can be far larger than its
//! input. The buffer is outside Lua's heap, and therefore checks Lua's memory limit itself.

use std::ffi::c_int;

use super::{
    LuaStack,
    native::{NativeError, NativeResult},
    state::yield_if_due,
};

/// The number of writes between two clock checks.
const WRITES_PER_CHECK: u32 = 4096;

/// A result under construction. The engine owns its bytes, so it needs no drop.
pub(in crate::script) struct OutputBuffer<'e> {
    stack: LuaStack,
    bytes: &'e mut Vec<u8>,
    len_max: usize,
    writes: u32,
}

impl OutputBuffer<'_> {
    /// Pushes the string that `write` builds, as the one result of a native function. It may take
    /// half of the free memory, since Lua gets a copy.
    pub(in crate::script) fn build(
        stack: LuaStack,
        write: impl FnOnce(&mut OutputBuffer<'_>) -> NativeResult<()>,
    ) -> NativeResult<c_int> {
        let len_max = stack.engine().remaining_memory() / 2;
        with_buffer(stack, |bytes| {
            let mut out = OutputBuffer { stack, bytes, len_max, writes: 0 };
            write(&mut out)?;
            stack.push_text(out.bytes);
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

/// Lends the engine's empty buffer to an encoder or decoder, which must not nest this call.
pub(in crate::script) fn with_buffer<T>(
    stack: LuaStack,
    work: impl FnOnce(&mut Vec<u8>) -> T,
) -> T {
    // SAFETY: encoders and decoders call no other native function.
    let buffer = unsafe { stack.engine().buffer() };
    buffer.clear();
    let result = work(buffer);
    stack.engine().free_large_buffer();
    result
}
