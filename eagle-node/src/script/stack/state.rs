//! A Lua state on its own [heap](super::heap), and the data that its native functions share with
//! the engine. They find that data through the allocator's argument.

use std::{
    cell::{Cell, UnsafeCell},
    ffi::{CStr, c_int, c_void},
    rc::Rc,
};

use mlua::{Lua, ffi, lua_State};

use super::{
    LuaStack,
    calls::{CallBuffers, RETAINED_BYTES_MAX},
    heap::LuaHeap,
    native::{self, NativeError, NativeResult},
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
    buffer: UnsafeCell<Vec<u8>>,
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

    /// A buffer for the running native function, which may own nothing that needs a drop. It is not
    /// in a `RefCell`, because a Lua error would not release the borrow.
    ///
    /// # Safety
    /// The reference is not used after the next call of this method, or of one that frees buffers.
    #[expect(clippy::mut_from_ref, reason = "the caller guarantees exclusive access")]
    pub(super) unsafe fn buffer(&self) -> &mut Vec<u8> {
        // SAFETY: the caller uses no earlier reference any more.
        unsafe { &mut *self.buffer.get() }
    }

    /// Frees that buffer if it is large, because the memory limit does not count it any more.
    pub(in crate::script) fn free_large_buffer(&self) {
        // SAFETY: the reference ends here.
        let buffer = unsafe { self.buffer() };
        if buffer.capacity() > RETAINED_BYTES_MAX {
            *buffer = Vec::new();
        }
    }

    /// The same for all buffers, at the end of a script.
    pub(in crate::script) fn free_large_buffers(&self) {
        self.free_large_buffer();
        self.buffers.reply.replace(self.buffers.take_reply());
    }
}

/// The owner of a Lua state. No mlua value or clone of [`Self::lua`] may outlive it.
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
            buffer: UnsafeCell::default(),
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

    /// mlua's view of the state. Not for use while a script is suspended.
    pub(in crate::script) fn lua(&self) -> &Lua {
        // SAFETY: the state is open while `self` is borrowed.
        unsafe { Lua::get_or_init_from_ptr(self.main) }
    }

    /// The stack of the main thread.
    pub(in crate::script) fn stack(&self) -> LuaStack {
        // SAFETY: the engine reserves room on it, and drops all its users before `self`.
        unsafe { LuaStack::new(self.main) }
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
    if let Err(error) = yield_if_due(stack) {
        native::raise(stack, error);
    }
}

/// Lets the core do other work if the running script has used up its time slice. Needs room for a
/// value.
///
/// # Errors
/// The script was killed meanwhile, or is at Lua's limit of nested C calls.
pub(in crate::script) fn yield_if_due(stack: LuaStack) -> NativeResult<()> {
    let state = stack.engine();
    if (state.clock)() < state.yield_at_ns.get() {
        return Ok(());
    }
    stack.push_registered(c"pause");
    if stack.protected_call(0, 0, 0) { Ok(()) } else { Err(NativeError::Raised) }
}
