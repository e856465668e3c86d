//! Functions that work directly on the Lua stack: `redis.call`, `redis.pcall`, and replacements for
//! some Lua built-ins.
//!
//! ```text
//!  arguments on the stack ─▶ bytes ─▶ the core ─▶ bytes of the reply ─▶ a value on the stack
//!                                                  └─ an error, or RESP3 ─▶ an mlua function
//! ```
//!
//! Through mlua, each argument and each reply element costs a reference, an allocation and a
//! protected call, which was a third of a script's time. Here a call allocates nothing itself,
//! because both buffers are reused.
//!
//! Lua reports an allocation failure with `longjmp`. So while Lua allocates, no function here holds
//! a value that needs to be dropped.

use std::{
    cell::{Cell, RefCell},
    ffi::c_int,
    ptr, slice,
};

use eagle_resp::{
    Args, OwnedArgs,
    number::{F64_TEXT_MAX, format_f64, parse_i64},
};
use mlua::{Function, Lua, Table, ffi, lua_State};

use super::ACL_CHECK_COMMAND;

/// The maximum total size of a call's arguments, because a request uses 32-bit offsets.
const CALL_BYTES_MAX: usize = 2 << 30;
/// The maximum capacity of a buffer that is retained for the next call.
const RETAINED_BYTES_MAX: usize = 64 << 10;

/// The arguments of a call, or the error line for the script.
pub type CallArgs = Result<OwnedArgs, &'static str>;

/// The buffers of an interpreter's calls.
#[derive(Default)]
pub(super) struct CallBuffers {
    args: Cell<OwnedArgs>,
    /// The reply to the last call.
    pub(super) reply: RefCell<Vec<u8>>,
}

impl CallBuffers {
    /// Retains a call's argument buffer for the next call.
    pub(super) fn recycle_args(&self, mut args: OwnedArgs) {
        if args.memory_bytes() <= RETAINED_BYTES_MAX {
            args.clear();
            self.args.set(args);
        }
    }

    /// An empty buffer for the next reply.
    pub(super) fn take_reply(&self) -> Vec<u8> {
        let mut reply = self.reply.take();
        reply.clear();
        if reply.capacity() <= RETAINED_BYTES_MAX { reply } else { Vec::new() }
    }
}

/// The context that an interpreter's call functions need.
pub(super) struct CallBridge<'a> {
    pub(super) buffers: &'a CallBuffers,
    /// Suspends the script until its reply is in the buffers. Returns whether the reply is in
    /// RESP2.
    pub(super) suspend_for_call: &'a dyn Fn(CallArgs) -> bool,
}

impl CallBridge<'_> {
    /// Passes `run` two functions that call commands. Each delegates errors and RESP3 replies to
    /// one of `fallbacks`, and tells it whether the call named a command.
    pub(super) fn with_call_functions<T>(
        &self,
        lua: &Lua,
        fallbacks: [Function; 2],
        run: impl FnOnce(&Function, &Function) -> mlua::Result<T>,
    ) -> mlua::Result<T> {
        // Scripts may retain the functions. They reach `self` through this table, which is cleared
        // when `self` goes away.
        let handle = lua.create_table_with_capacity(1, 0)?;
        handle.raw_set(1, mlua::LightUserData(ptr::from_ref(self).cast_mut().cast()))?;
        let [call_function, pcall_function] = fallbacks.map(|fallback| {
            // SAFETY: the two arguments are on the stack, and become the upvalues.
            unsafe {
                lua.exec_raw::<Function>((&handle, fallback), |state| {
                    ffi::lua_pushcclosure(state, call, 2);
                })
            }
        });
        let result = run(&call_function?, &pcall_function?);
        handle.raw_set(1, false).expect("the table has this slot");
        result
    }
}

/// Calls the command whose arguments are on the stack, and returns its reply.
unsafe extern "C-unwind" fn call(state: *mut lua_State) -> c_int {
    // SAFETY: only `CallBridge::with_call_functions` creates this function, with these upvalues.
    // The pointer is only in the table while its target is alive. Lua gives each C function 20 free
    // stack slots. Nothing changes the reply before the next call, and no script runs while its
    // bytes are read.
    unsafe {
        ffi::lua_rawgeti(state, ffi::lua_upvalueindex(1), 1);
        let Some(bridge) = ffi::lua_touserdata(state, -1).cast::<CallBridge<'_>>().as_ref() else {
            return 0;
        };
        ffi::lua_pop(state, 1);
        let args = collect_args(state, bridge.buffers.args.take());
        // `redis.acl_check_cmd` calls a pseudo-command, which does not count as a command.
        let names_command =
            |args: &OwnedArgs| args.as_args().get(0).is_some_and(|name| name != ACL_CHECK_COMMAND);
        let is_command = args.as_ref().is_ok_and(names_command);
        let is_resp2 = (bridge.suspend_for_call)(args);
        ffi::lua_settop(state, 0);
        let reply: *const [u8] = bridge.buffers.reply.borrow().as_slice();
        if !is_resp2 || push_reply(state, &*reply).is_none() {
            ffi::lua_settop(state, 0);
            ffi::lua_pushvalue(state, ffi::lua_upvalueindex(2));
            ffi::lua_pushboolean(state, is_command.into());
            ffi::lua_call(state, 1, 1);
        }
        1
    }
}

/// Appends all values on the stack to `args`. Lua allocates nothing meanwhile.
unsafe fn collect_args(state: *mut lua_State, mut args: OwnedArgs) -> CallArgs {
    let mut bytes = 0;
    // SAFETY: the indexes are on the stack, which keeps their strings alive.
    unsafe {
        for at in 1..=ffi::lua_gettop(state) {
            match ffi::lua_type(state, at) {
                ffi::LUA_TSTRING => {
                    let mut len = 0;
                    let start = ffi::lua_tolstring(state, at, &raw mut len);
                    bytes += len;
                    if bytes > CALL_BYTES_MAX {
                        return Err("ERR The arguments of this redis lib call exceed 2 GiB");
                    }
                    args.push(slice::from_raw_parts(start.cast(), len));
                }
                ffi::LUA_TNUMBER => push_number(&mut args, ffi::lua_tonumber(state, at)),
                _ => {
                    return Err("ERR Lua redis lib command arguments must be strings or integers");
                }
            }
        }
    }
    Ok(args)
}

fn push_number(args: &mut OwnedArgs, number: f64) {
    let integer = number as i64;
    if (integer as f64).to_bits() == number.to_bits() && integer < i64::MAX {
        args.push(itoa::Buffer::new().format(integer).as_bytes());
    } else {
        args.push(format_f64(number, &mut [0; F64_TEXT_MAX]).as_bytes());
    }
}

/// Pushes the RESP2 reply at the start of `bytes`, and returns the remaining bytes. `None` if it
/// contains an error, in which case extra values may be left on the stack.
unsafe fn push_reply(state: *mut lua_State, bytes: &[u8]) -> Option<&[u8]> {
    let end = memchr::memchr(b'\r', bytes)?;
    let (line, mut rest) = (bytes.get(1..end)?, bytes.get(end + 2..)?);
    // SAFETY: the stack has space for the two values that a reply needs besides its elements.
    unsafe {
        match bytes[0] {
            b':' => ffi::lua_pushnumber(state, parse_i64(line)? as f64),
            b'$' | b'*' if line == b"-1" => ffi::lua_pushboolean(state, 0),
            b'$' => {
                let len = usize::try_from(parse_i64(line)?).ok()?;
                push_text(state, rest.get(..len)?);
                rest = rest.get(len + 2..)?;
            }
            b'+' => {
                ffi::lua_createtable(state, 0, 1);
                push_text(state, line);
                ffi::lua_setfield(state, -2, c"ok".as_ptr());
            }
            b'*' if ffi::lua_checkstack(state, 3) != 0 => {
                let count = c_int::try_from(parse_i64(line)?).ok()?;
                ffi::lua_createtable(state, count, 0);
                for at in 1..=count {
                    rest = push_reply(state, rest)?;
                    ffi::lua_rawseti(state, -2, at.into());
                }
            }
            _ => return None,
        }
    }
    Some(rest)
}

unsafe fn push_text(state: *mut lua_State, text: &[u8]) {
    // SAFETY: the caller ensures space on the stack. Lua copies the bytes.
    unsafe { ffi::lua_pushlstring(state, text.as_ptr().cast(), text.len()) };
}

/// Adds `unpack`, `pcall` and `xpcall` to a table.
pub(super) fn add_base_functions(lua: &Lua, table: &Table) -> mlua::Result<()> {
    let functions: [(&str, ffi::lua_CFunction); 3] =
        [("unpack", unpack), ("pcall", pcall), ("xpcall", xpcall)];
    for (name, function) in functions {
        // SAFETY: each follows Lua's protocol for C functions.
        table.set(name, unsafe { lua.create_c_function(function) }?)?;
    }
    Ok(())
}

/// Lua's own `pcall` pushes its status after the results, when the stack may be full. A build with
/// Lua's assertions aborts there.
unsafe extern "C-unwind" fn pcall(state: *mut lua_State) -> c_int {
    // SAFETY: a C function starts with 20 free stack slots. A failed call leaves one value.
    unsafe {
        ffi::luaL_checkany(state, 1);
        ffi::lua_pushboolean(state, 1);
        ffi::lua_insert(state, 1);
        if ffi::lua_pcall(state, ffi::lua_gettop(state) - 2, ffi::LUA_MULTRET, 0) != 0 {
            ffi::lua_pushboolean(state, 0);
            ffi::lua_replace(state, 1);
        }
        ffi::lua_gettop(state)
    }
}

/// The same for `xpcall`. It runs whole scripts, so it returns only the first result.
unsafe extern "C-unwind" fn xpcall(state: *mut lua_State) -> c_int {
    // SAFETY: the stack holds the handler and the function, and never more than three values.
    unsafe {
        ffi::lua_settop(state, 2);
        ffi::lua_insert(state, 1);
        let is_ok = ffi::lua_pcall(state, 0, 1, 1) == 0;
        ffi::lua_pushboolean(state, is_ok.into());
        ffi::lua_replace(state, 1);
        2
    }
}

/// Lua's own `unpack` counts its results in an `int`, and tests for the overflow in a way that
/// compilers remove (CVE-2025-46817).
unsafe extern "C-unwind" fn unpack(state: *mut lua_State) -> c_int {
    // SAFETY: the first argument is a table, and the stack has space for all results. Nothing here
    // needs to be dropped when Lua raises an error.
    unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        // Indexes are truncated to 32 bits, as in Redis.
        let first = ffi::luaL_optinteger(state, 2, 1) as c_int;
        let last = match ffi::lua_isnoneornil(state, 3) {
            0 => ffi::luaL_checkinteger(state, 3) as c_int,
            _ => ffi::lua_rawlen(state, 1) as c_int,
        };
        if first > last {
            return 0;
        }
        let count = last.saturating_sub(first).saturating_add(1);
        if ffi::lua_checkstack(state, count) == 0 {
            return ffi::luaL_error(state, c"too many results to unpack".as_ptr());
        }
        for at in first..=last {
            ffi::lua_rawgeti_(state, 1, at);
        }
        count
    }
}

/// Builds `KEYS` from the first `keys` arguments, and `ARGV` from the rest.
pub(super) fn keys_and_argv(
    lua: &Lua,
    args: Args<'_>,
    keys: usize,
) -> mlua::Result<(Table, Table)> {
    // SAFETY: the call is protected, and has space for three values. Both tables stay on the stack.
    unsafe {
        lua.exec_raw((), |state| {
            for range in [0..keys, keys..args.len()] {
                ffi::lua_createtable(state, c_int::try_from(range.len()).unwrap_or(0), 0);
                for (at, index) in (1..).zip(range) {
                    push_text(state, &args[index]);
                    ffi::lua_rawseti(state, -2, at);
                }
            }
        })
    }
}
