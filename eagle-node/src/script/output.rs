//! The buffer in which `cjson.encode`, `cmsgpack.pack` and `struct.pack` build their result.
//!
//! A table may refer to the same string or table many times, so a result can be far larger than its
//! input. The buffer is outside Lua's heap, and therefore checks Lua's memory limit itself.

use mlua::{Error, Lua, LuaString, Result};

use super::engine::{create_values, remaining_memory, yield_if_due};

/// The number of writes between two clock checks.
const WRITES_PER_CHECK: u32 = 4096;

/// A result under construction.
pub(super) struct OutputBuffer<'l> {
    lua: &'l Lua,
    bytes: Vec<u8>,
    len_max: usize,
    writes: u32,
}

impl<'l> OutputBuffer<'l> {
    /// An empty buffer. It may take half of the free memory, since Lua gets a copy at the end.
    pub(super) fn new(lua: &'l Lua) -> Self {
        Self { lua, bytes: Vec::with_capacity(256), len_max: remaining_memory(lua) / 2, writes: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// Appends bytes. The script may yield here, and be killed.
    pub(super) fn put(&mut self, bytes: &[u8]) -> Result<()> {
        if bytes.len() > self.len_max - self.bytes.len() {
            return Err(Error::runtime("not enough memory"));
        }
        self.bytes.extend_from_slice(bytes);
        self.writes = self.writes.wrapping_add(1);
        if self.writes.is_multiple_of(WRITES_PER_CHECK) { yield_if_due(self.lua) } else { Ok(()) }
    }

    /// The result as a Lua string.
    pub(super) fn finish(self) -> Result<LuaString> {
        create_values(self.lua, self.bytes.len(), || self.lua.create_string(&self.bytes))
    }
}
