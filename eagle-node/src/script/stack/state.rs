//! A Lua state on its own [heap](super::heap), and the data that its native functions share with
//! the engine. They find that data through the allocator's argument.

use std::{
    cell::Cell,
    ffi::{CStr, c_int, c_void},
    rc::Rc,
};

use mlua::{Lua, ffi, lua_State};

use super::{
    LuaStack,
    calls::CallBuffers,
    heap::LuaHeap,
    native::{NativeError, NativeResult},
    output::ScratchBuffer,
};
use crate::script::{engine::MEMORY_BYTES_MAX, json::CjsonSettings};

/// The GC pause: the heap size that triggers a collection, in percent of the live data. A longer
/// one saves instructions, but its garbage displaces everything else from the CPU caches.
const GC_PAUSE_PERCENT: c_int = 200;
/// The number of instructions between two clock checks.
const HOOK_INSTRUCTIONS: c_int = 10_000;

/// The data that an engine shares with its native functions.
pub(in crate::script) struct EngineState {
    pub(in crate::script) heap: LuaHeap,
    pub(in crate::script) buffers: CallBuffers,
    pub(super) scratch: ScratchBuffer,
    /// The script wants RESP3 replies.
    pub(in crate::script) is_resp3: Cell<bool>,
    /// The script must stop.
    pub(in crate::script) is_stopped: Cell<bool>,
    /// A nanosecond clock, and its time when the interpreter was created.
    pub(in crate::script) clock: fn() -> u64,
    created_ns: u64,
    /// When the script must yield.
    pub(in crate::script) yield_at_ns: Cell<u64>,
    /// The script's `cjson` settings.
    pub(in crate::script) json: Cell<CjsonSettings>,
    /// The state of `math.random`, once the script has used it.
    pub(in crate::script) random_state: Cell<Option<u64>>,
}

impl EngineState {
    /// Bytes that a script may still allocate.
    pub(in crate::script) fn remaining_memory(&self) -> usize {
        MEMORY_BYTES_MAX.saturating_sub(self.heap.used_bytes())
    }

    pub(in crate::script) fn age_ns(&self) -> u64 {
        (self.clock)() - self.created_ns
    }

    /// Frees the large buffers at the end of a script.
    pub(in crate::script) fn free_large_buffers(&self) {
        self.scratch.free_if_large();
        self.buffers.reply.replace(self.buffers.take_reply());
    }
}

/// The owner of a Lua state.
pub(in crate::script) struct Interpreter {
    main: *mut lua_State,
    state: Rc<EngineState>,
}

impl Interpreter {
    /// A Lua state with the libraries that scripts may use, and no memory limit.
    pub(in crate::script) fn new(clock: fn() -> u64) -> Self {
        let state = Rc::new(EngineState {
            heap: LuaHeap::new(),
            buffers: CallBuffers::default(),
            scratch: ScratchBuffer::default(),
            is_resp3: Cell::new(false),
            is_stopped: Cell::new(false),
            clock,
            created_ns: clock(),
            yield_at_ns: Cell::new(u64::MAX),
            json: Cell::default(),
            random_state: Cell::new(None),
        });
        let libraries: [(&CStr, ffi::lua_CFunction); 4] = [
            (c"", ffi::luaopen_base),
            (c"table", ffi::luaopen_table),
            (c"string", ffi::luaopen_string),
            (c"math", ffi::luaopen_math),
        ];
        // SAFETY: `state` outlives the Lua state. Without a limit, no allocation raises an error.
        unsafe {
            let main = ffi::lua_newstate(allocate, Rc::as_ptr(&state).cast_mut().cast());
            for (name, open) in libraries {
                ffi::lua_pushcfunction(main, open);
                ffi::lua_pushstring_(main, name.as_ptr());
                ffi::lua_call(main, 1, 0);
            }
            ffi::lua_gc(main, ffi::LUA_GCSETPAUSE, GC_PAUSE_PERCENT);
            ffi::lua_sethook(main, Some(count_hook), ffi::LUA_MASKCOUNT, HOOK_INSTRUCTIONS);
            Self { main, state }
        }
    }

    pub(in crate::script) fn state(&self) -> &EngineState {
        &self.state
    }

    /// mlua's view of the state.
    ///
    /// # Safety
    /// No value or clone of it outlives `self`, and none is used while a script is suspended.
    pub(in crate::script) unsafe fn lua(&self) -> &Lua {
        // SAFETY: the state is open while `self` is borrowed.
        unsafe { Lua::get_or_init_from_ptr(self.main) }
    }

    pub(in crate::script) fn main_thread(&self) -> MainLuaThread {
        MainLuaThread(self.main)
    }
}

/// The Lua thread on which scripts start.
#[derive(Clone, Copy)]
pub(in crate::script) struct MainLuaThread(*mut lua_State);

impl MainLuaThread {
    /// Its stack outside of any function, so without upvalues.
    ///
    /// # Safety
    /// While the result is used, the interpreter exists, no script is suspended, and nothing else
    /// leaves the stack changed.
    #[inline]
    pub(in crate::script) unsafe fn stack(self) -> LuaStack {
        // SAFETY: as the caller guarantees. The room of a new state counts from its bottom.
        LuaStack { capacity: Cell::new(ffi::LUA_MINSTACK), ..unsafe { LuaStack::new(self.0) } }
    }
}

impl Drop for Interpreter {
    fn drop(&mut self) {
        // SAFETY: nothing refers to the state any more, and its heap is still there.
        unsafe { ffi::lua_close(self.main) };
    }
}

unsafe extern "C" fn allocate(
    state: *mut c_void,
    block: *mut c_void,
    old_size: usize,
    size: usize,
) -> *mut c_void {
    // SAFETY: Lua passes the argument of `lua_newstate`, and a block with its size, or null and 0.
    unsafe { (*state.cast::<EngineState>()).heap.resize(block.cast(), old_size, size).cast() }
}

/// Runs every [`HOOK_INSTRUCTIONS`], also in a script's coroutines.
unsafe extern "C-unwind" fn count_hook(thread: *mut lua_State, _: *mut ffi::lua_Debug) {
    // SAFETY: Lua gives a hook as much room as a C function.
    let stack = unsafe { LuaStack::new(thread) };
    if yield_if_due(&stack).is_err() {
        stack.raise();
    }
}

/// Lets the core do other work if the running script has used up its time slice. Needs room for a
/// value.
///
/// # Errors
/// The script was killed meanwhile, or is at Lua's limit of nested C calls. The error is at the
/// top of the stack.
pub(in crate::script) fn yield_if_due(stack: &LuaStack) -> NativeResult<()> {
    let state = stack.engine();
    if (state.clock)() < state.yield_at_ns.get() {
        return Ok(());
    }
    stack.push_registered(c"pause");
    if stack.protected_call(0, 0, 0) { Ok(()) } else { Err(NativeError::Raised) }
}
