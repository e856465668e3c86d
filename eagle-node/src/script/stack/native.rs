//! Native Lua functions: how they are registered, read their arguments and fail. As in Lua's C
//! functions, numeric strings count as numbers, and errors use Lua's wording.
//!
//! They work on the [stack](super), and follow its rule about values that need a drop.

use std::{
    ffi::{CStr, c_int},
    fmt, ptr,
};

use mlua::{Lua, Table, ffi, lua_State};

use super::{LuaStack, StackIndex};
use crate::script::values::truncate;

/// The index of the value that all functions of a library share.
pub(in crate::script) const LIBRARY_VALUE: StackIndex = ffi::lua_upvalueindex(2);
/// The maximum arguments or results of a native function. Lua's stack cannot hold more.
pub(in crate::script) const VALUES_MAX: c_int = 8000;

/// Why a native function has failed.
pub(in crate::script) enum NativeError {
    /// This message is raised, with the caller's location.
    Message(String),
    /// The argument at this position is wrong, for this reason.
    BadArgument(StackIndex, String),
    /// The value at the top of the stack is raised.
    Raised,
}

impl NativeError {
    #[cold]
    pub(in crate::script) fn new(message: impl fmt::Display) -> Self {
        Self::Message(message.to_string())
    }
}

pub(in crate::script) type NativeResult<T> = Result<T, NativeError>;

/// A function's name and its body, which pushes its results and returns their number.
pub(in crate::script) type NativeFunction = (&'static CStr, fn(LuaArgs) -> NativeResult<c_int>);

/// The arguments of a call, indexed from 1.
#[derive(Clone, Copy)]
pub(in crate::script) struct LuaArgs {
    pub(in crate::script) stack: LuaStack,
    pub(in crate::script) count: c_int,
}

impl LuaArgs {
    /// Whether the argument is missing or nil.
    pub(in crate::script) fn is_none(self, at: StackIndex) -> bool {
        at > self.count || self.stack.is_nil(at)
    }

    /// A "bad argument" error.
    #[cold]
    pub(in crate::script) fn bad_argument(
        self,
        at: StackIndex,
        reason: impl fmt::Display,
    ) -> NativeError {
        NativeError::BadArgument(at, reason.to_string())
    }

    #[cold]
    fn type_error(self, at: StackIndex, kind: &str) -> NativeError {
        let found = if at > self.count { "no value" } else { self.stack.type_name(at) };
        self.bad_argument(at, format_args!("{kind} expected, got {found}"))
    }

    #[inline]
    pub(in crate::script) fn number(self, at: StackIndex) -> NativeResult<f64> {
        let number = if at > self.count { None } else { self.stack.to_number(at) };
        number.ok_or_else(|| self.type_error(at, "number"))
    }

    /// A number, truncated to 32 bits as by Lua's own functions.
    pub(in crate::script) fn integer(self, at: StackIndex) -> NativeResult<c_int> {
        Ok(truncate(self.number(at)?) as c_int)
    }

    #[inline]
    pub(in crate::script) fn text(&self, at: StackIndex) -> NativeResult<&[u8]> {
        let text = if at > self.count { None } else { self.stack.to_text(at) };
        text.ok_or_else(|| self.type_error(at, "string"))
    }
}

/// Creates a table of functions.
pub(in crate::script) fn library(
    lua: &Lua,
    functions: &'static [NativeFunction],
) -> mlua::Result<Table> {
    create_table(lua, |stack| {
        stack.push_nil();
        replace_by_library(stack, functions);
    })
}

/// The table that `push` pushes.
pub(in crate::script) fn create_table(
    lua: &Lua,
    push: impl FnOnce(LuaStack),
) -> mlua::Result<Table> {
    // SAFETY: the call is protected, and has room for 20 values.
    unsafe { lua.exec_raw((), |state| push(LuaStack::new(state))) }
}

/// Replaces the top value by a table of functions that have it at [`LIBRARY_VALUE`].
pub(in crate::script) fn replace_by_library(stack: LuaStack, functions: &'static [NativeFunction]) {
    stack.push_table(0, 0);
    for function in functions {
        stack.push_address(ptr::from_ref(function).cast_mut().cast());
        stack.push_copy(-3);
        // SAFETY: the two upvalues are on the stack.
        unsafe { ffi::lua_pushcclosure(stack.raw(), call_native, 2) };
        stack.set_field(-2, function.0);
    }
    stack.replace(-2);
}

unsafe extern "C-unwind" fn call_native(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with the upvalue that `replace_by_library` has given it.
    let (stack, (_, body)) = unsafe {
        let stack = LuaStack::new(state);
        (stack, *stack.userdata(ffi::lua_upvalueindex(1)).cast::<NativeFunction>())
    };
    match body(LuaArgs { stack, count: stack.top() }) {
        Ok(results) => results,
        Err(error) => raise(stack, error),
    }
}

/// Raises a native function's error.
#[cold]
pub(in crate::script) fn raise(stack: LuaStack, error: NativeError) -> ! {
    // The engine takes the message, because this function cannot drop it. That also frees any large
    // result under construction.
    // SAFETY: the function that has used the buffer has returned.
    let buffer = unsafe { stack.engine().buffer() };
    match error {
        NativeError::Message(message) => *buffer = message.into_bytes(),
        NativeError::BadArgument(at, reason) => {
            *buffer = reason.into_bytes();
            buffer.push(0);
            stack.set_top(0);
            stack.raise_bad_argument(at, CStr::from_bytes_until_nul(buffer).unwrap_or_default())
        }
        NativeError::Raised => {
            *buffer = Vec::new();
            stack.raise()
        }
    }
    stack.set_top(0);
    stack.raise_located(buffer)
}
