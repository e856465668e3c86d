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
pub(super) const LIBRARY_VALUE: StackIndex = ffi::lua_upvalueindex(2);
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
pub(in crate::script) type NativeFunction = (&'static CStr, fn(LuaArgs<'_>) -> NativeResult<c_int>);

/// The arguments of a call, indexed from 1.
#[derive(Clone, Copy)]
pub(in crate::script) struct LuaArgs<'s> {
    pub(in crate::script) stack: &'s LuaStack,
    pub(in crate::script) count: c_int,
}

impl<'s> LuaArgs<'s> {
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
    pub(in crate::script) fn text(self, at: StackIndex) -> NativeResult<&'s [u8]> {
        let is_argument = (1..=self.stack.arguments).contains(&at);
        // SAFETY: the arguments stay on the stack while it is borrowed.
        let text = if is_argument { unsafe { self.stack.text(at) } } else { None };
        text.ok_or_else(|| self.type_error(at, "string"))
    }
}

/// Creates a table of functions.
pub(in crate::script) fn library(
    lua: &Lua,
    functions: &'static [NativeFunction],
) -> mlua::Result<Table> {
    create_table(lua, |stack| push_library(stack, functions))
}

/// Pushes a table of functions.
pub(in crate::script) fn push_library(stack: &LuaStack, functions: &'static [NativeFunction]) {
    stack.push_nil();
    replace_by_library(stack, functions);
}

/// The table that `push` pushes.
pub(in crate::script) fn create_table(
    lua: &Lua,
    push: impl FnOnce(&LuaStack),
) -> mlua::Result<Table> {
    // SAFETY: the closure runs as a C function, and only interpreters create Lua states.
    unsafe { lua.exec_raw((), |state| push(&LuaStack::new(state))) }
}

/// Replaces the top value by a table of functions that have it at [`LIBRARY_VALUE`].
pub(super) fn replace_by_library(stack: &LuaStack, functions: &'static [NativeFunction]) {
    stack.push_table(0, 0);
    for function in functions {
        stack.push_address(ptr::from_ref(function).cast_mut().cast());
        stack.push_copy(-3);
        // SAFETY: the two upvalues are on the stack.
        unsafe { ffi::lua_pushcclosure(stack.state, call_native, 2) };
        stack.refresh_top();
        stack.set_field(-2, function.0);
    }
    stack.replace(-2);
}

unsafe extern "C-unwind" fn call_native(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with the upvalue that `replace_by_library` has given it.
    let ((_, body), mut stack) = unsafe {
        let stack = LuaStack::new(state);
        (*stack.userdata(ffi::lua_upvalueindex(1)).cast::<NativeFunction>(), stack)
    };
    stack.arguments = stack.top();
    stack.borrowed.set(stack.arguments);
    match body(LuaArgs { stack: &stack, count: stack.arguments }) {
        Ok(results) => {
            assert!((0..=stack.top()).contains(&results), "the results are on the Lua stack");
            results
        }
        Err(error) => raise(&mut stack, error),
    }
}

/// Raises a native function's error.
#[cold]
fn raise(stack: &mut LuaStack, error: NativeError) -> ! {
    // The engine takes the message, because this function cannot drop it.
    let (message, argument) = match error {
        NativeError::Message(message) => (message, None),
        NativeError::BadArgument(at, reason) => (reason + "\0", Some(at)),
        NativeError::Raised => stack.raise(),
    };
    (stack.arguments, *stack.borrowed.get_mut()) = (0, 0);
    stack.set_top(0);
    stack.engine().scratch.set(message.into_bytes());
    // SAFETY: Lua copies the message before it calls any function.
    let message = unsafe { stack.engine().scratch.bytes() };
    match argument {
        Some(at) => {
            stack.raise_bad_argument(at, CStr::from_bytes_until_nul(message).unwrap_or_default())
        }
        None => stack.raise_located(message),
    }
}
