//! `redis.call` and `redis.pcall`, which work directly on the [stack](super).
//!
//! ```text
//!  arguments on the stack ─▶ bytes ─▶ the core ─▶ bytes of the reply ─▶ a value on the stack
//!                                                  └─ an error, or RESP3 ─▶ an mlua function
//! ```
//!
//! A call allocates nothing itself, because both buffers are reused.

use std::{
    cell::{Cell, RefCell},
    ffi::c_int,
    ptr,
};

use eagle_resp::{
    OwnedArgs,
    number::{F64_TEXT_MAX, format_f64, parse_i64},
};
use mlua::{Function, Lua, ffi, lua_State};

use super::{LuaStack, StackValue, builtins::closure};
use crate::script::{ACL_CHECK_COMMAND, values::exact_integer};

/// The maximum total size of a call's arguments, because a request uses 32-bit offsets.
const CALL_BYTES_MAX: usize = 2 << 30;
/// The maximum capacity of a buffer that is retained for the next call.
pub(in crate::script) const RETAINED_BYTES_MAX: usize = 64 << 10;

/// The arguments of a call, or the error line for the script.
pub type CallArgs = Result<OwnedArgs, &'static str>;

/// The buffers of an interpreter's calls.
#[derive(Default)]
pub(in crate::script) struct CallBuffers {
    args: Cell<OwnedArgs>,
    /// The reply to the last call.
    pub(in crate::script) reply: RefCell<Vec<u8>>,
}

impl CallBuffers {
    /// Retains a call's argument buffer for the next call.
    pub(in crate::script) fn recycle_args(&self, mut args: OwnedArgs) {
        if args.memory_bytes() <= RETAINED_BYTES_MAX {
            args.clear();
            self.args.set(args);
        }
    }

    /// An empty buffer for the next reply.
    pub(in crate::script) fn take_reply(&self) -> Vec<u8> {
        let mut reply = self.reply.take();
        reply.clear();
        if reply.capacity() <= RETAINED_BYTES_MAX { reply } else { Vec::new() }
    }
}

/// The context that an interpreter's call functions need.
pub(in crate::script) struct CallBridge<'a> {
    pub(in crate::script) buffers: &'a CallBuffers,
    /// Suspends the script until its reply is in the buffers. Returns whether the reply is in
    /// RESP2.
    pub(in crate::script) suspend_for_call: &'a dyn Fn(CallArgs) -> bool,
}

impl CallBridge<'_> {
    /// Passes `run` two functions that call commands. Each delegates errors and RESP3 replies to
    /// one of `fallbacks`, and tells it whether the call named a command.
    pub(in crate::script) fn with_call_functions<T>(
        &self,
        lua: &Lua,
        fallbacks: [Function; 2],
        run: impl FnOnce(&Function, &Function) -> mlua::Result<T>,
    ) -> mlua::Result<T> {
        // Scripts may retain the functions. They reach `self` through this table, which is cleared
        // when `self` goes away.
        let handle = lua.create_table_with_capacity(1, 0)?;
        handle.raw_set(1, mlua::LightUserData(ptr::from_ref(self).cast_mut().cast()))?;
        // SAFETY: these are the upvalues of `call`.
        let create = |fallback| unsafe { closure(lua, call, (&handle, fallback)) };
        let [call_function, pcall_function] = fallbacks.map(create);
        let result = run(&call_function?, &pcall_function?);
        handle.raw_set(1, false).expect("the table has this slot");
        result
    }
}

/// Calls the command whose arguments are on the stack, and returns its reply.
unsafe extern "C-unwind" fn call(state: *mut lua_State) -> c_int {
    // SAFETY: only `CallBridge::with_call_functions` creates this function, with these upvalues.
    // The pointer is only in the table while its target is alive. Nothing changes the reply before
    // the next call, and no script runs while its bytes are read.
    unsafe {
        let stack = &LuaStack::new(state);
        stack.push_element(ffi::lua_upvalueindex(1), 1);
        let Some(bridge) = stack.userdata(-1).cast::<CallBridge<'_>>().as_ref() else {
            return 0;
        };
        let args = collect_args(stack, stack.top() - 1, bridge.buffers.args.take());
        // `redis.acl_check_cmd` calls a pseudo-command, which does not count as a command.
        let names_command =
            |args: &OwnedArgs| args.as_args().get(0).is_some_and(|name| name != ACL_CHECK_COMMAND);
        let is_command = args.as_ref().is_ok_and(names_command);
        let is_resp2 = (bridge.suspend_for_call)(args);
        stack.set_top(0);
        let reply: *const [u8] = bridge.buffers.reply.borrow().as_slice();
        if !is_resp2 || push_reply(stack, &*reply).is_none() {
            stack.set_top(0);
            stack.push_copy(ffi::lua_upvalueindex(2));
            stack.push_boolean(is_command);
            ffi::lua_call(state, 1, 1);
        }
        1
    }
}

/// Appends the first `count` values on the stack to `args`. Lua allocates nothing meanwhile.
fn collect_args(stack: &LuaStack, count: c_int, mut args: OwnedArgs) -> CallArgs {
    let mut bytes = 0;
    for at in 1..=count {
        match stack.get(at) {
            StackValue::Text => stack.with_text(at, |text| {
                bytes += text.len();
                if bytes > CALL_BYTES_MAX {
                    return Err("ERR The arguments of this redis lib call exceed 2 GiB");
                }
                args.push(text);
                Ok(())
            })?,
            StackValue::Number(number) => match exact_integer(number) {
                // Redis formats larger integers as floats.
                Some(integer) if integer.unsigned_abs() <= 1 << 62 => {
                    args.push(itoa::Buffer::new().format(integer).as_bytes());
                }
                _ => args.push(format_f64(number, &mut [0; F64_TEXT_MAX]).as_bytes()),
            },
            _ => return Err("ERR Lua redis lib command arguments must be strings or integers"),
        }
    }
    Ok(args)
}

/// Pushes the RESP2 reply at the start of `bytes`, and returns the remaining bytes. `None` if it
/// contains an error, in which case extra values may be left on the stack. Needs room for two
/// values.
fn push_reply<'b>(stack: &LuaStack, bytes: &'b [u8]) -> Option<&'b [u8]> {
    // Lines are a few bytes long, too short for `memchr`.
    let end = bytes.iter().position(|byte| *byte == b'\r')?;
    let (line, mut rest) = (bytes.get(1..end)?, bytes.get(end + 2..)?);
    match bytes[0] {
        b':' => stack.push_number(parse_i64(line)? as f64),
        b'$' | b'*' if line == b"-1" => stack.push_boolean(false),
        b'$' => {
            let len = usize::try_from(parse_i64(line)?).ok()?;
            stack.push_text(rest.get(..len)?);
            rest = rest.get(len + 2..)?;
        }
        b'+' => {
            stack.push_table(0, 1);
            stack.push_text(line);
            stack.set_field(-2, c"ok");
        }
        b'*' if stack.reserve(3) => {
            let count = c_int::try_from(parse_i64(line)?).ok()?;
            stack.push_table(count, 0);
            for at in 1..=count {
                rest = push_reply(stack, rest)?;
                stack.set_element(-2, at);
            }
        }
        _ => return None,
    }
    Some(rest)
}
