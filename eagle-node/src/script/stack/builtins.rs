//! Replacements for some of Lua's built-in functions: those with known memory errors, and those
//! that need a guard. A guard in `prelude.lua` would change the text of their errors.
//! `next`, `pairs` and `unpack` make the same API calls as the originals of Lua 5.1 (MIT licence).
//!
//! Scripts see each shared table, such as `string`, through an empty read-only *proxy*. The
//! prelude's table `shared` leads from a proxy to its table.

use std::ffi::c_int;

use mlua::{Function, IntoLuaMulti, Lua, Table, Value, ffi, lua_State};

use super::{LuaStack, StackIndex, StackValue, state::yield_if_due};
use crate::script::errors::to_caught_value;

/// Lua's matcher recurses at each quantifier of a pattern, without a limit of its own.
const QUANTIFIERS_MAX: usize = 10_000;
/// How often `xpcall` calls a handler that keeps failing: Lua's limit of nested C calls.
const HANDLER_CALLS_MAX: usize = 200;

/// Replaces the functions in Lua's own libraries, and returns `shared`.
pub(in crate::script) fn install(lua: &Lua) -> mlua::Result<Table> {
    let (shared, base) = (lua.create_table()?, lua.globals());
    let (table, string, coroutine): (Table, Table, Table) =
        (base.get("table")?, base.get("string")?, base.get("coroutine")?);
    let replace = |library: &Table, name: &str, function: ffi::lua_CFunction, upvalue: &Value| {
        let upvalues = (upvalue, library.get::<Function>(name)?);
        // SAFETY: each function below gets its upvalue, and the function that it replaces.
        library.set(name, unsafe { closure(lua, function, upvalues) }?)
    };
    let proxies = Value::Table(shared.clone());
    replace(&base, "next", next, &proxies)?;
    replace(&base, "pairs", pairs, &base.get("next")?)?;
    replace(&base, "getmetatable", getmetatable, &proxies)?;
    replace(&base, "rawget", read_table, &proxies)?;
    replace(&table, "foreach", read_table, &proxies)?;
    replace(&base, "rawset", write_table, &proxies)?;
    replace(&base, "setmetatable", write_table, &proxies)?;
    replace(&table, "insert", write_table, &proxies)?;
    let convert = lua.create_function(|lua, error: Value| Ok(to_caught_value(lua, error)))?;
    let convert = Value::Function(convert);
    replace(&base, "pcall", pcall, &convert)?;
    replace(&base, "xpcall", xpcall, &convert)?;
    replace(&coroutine, "resume", resume, &convert)?;
    replace(&base, "unpack", unpack, &Value::Nil)?;
    for name in ["find", "match", "gmatch", "gfind", "gsub"] {
        replace(&string, name, search, &Value::Boolean(name == "find"))?;
    }
    Ok(shared)
}

/// A C function with these upvalues.
///
/// # Safety
/// They are those that the function expects.
pub(super) unsafe fn closure(
    lua: &Lua,
    function: ffi::lua_CFunction,
    upvalues: impl IntoLuaMulti,
) -> mlua::Result<Function> {
    // SAFETY: the stack holds the upvalues and nothing else.
    unsafe {
        lua.exec_raw(upvalues, |state| {
            ffi::lua_pushcclosure(state, function, ffi::lua_gettop(state));
        })
    }
}

/// If the first argument is a proxy, replaces it by its table. The first upvalue is `shared`.
fn resolve_proxy(stack: &LuaStack) -> bool {
    if !stack.has_metatable(1) {
        return false;
    }
    stack.push_copy(1);
    stack.look_up(ffi::lua_upvalueindex(1));
    let is_proxy = !stack.is_nil(-1);
    if is_proxy {
        stack.replace(1);
    } else {
        stack.pop();
    }
    is_proxy
}

/// Runs the built-in function in the second upvalue as if the script had called it, so that its
/// errors have the right name and location.
unsafe fn call_original(state: *mut lua_State) -> c_int {
    // SAFETY: `install` has stored a C function there that has no upvalues of its own.
    unsafe { ffi::lua_tocfunction(state, ffi::lua_upvalueindex(2)).expect("a C function")(state) }
}

unsafe extern "C-unwind" fn next(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, and the first argument is checked to be a table.
    let stack = &unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        LuaStack::new(state)
    };
    resolve_proxy(stack);
    stack.set_top(2);
    if stack.next_entry(1) {
        return 2;
    }
    stack.push_nil();
    1
}

unsafe extern "C-unwind" fn pairs(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with `next` as its upvalue.
    let stack = &unsafe {
        ffi::luaL_checktype(state, 1, ffi::LUA_TTABLE);
        LuaStack::new(state)
    };
    stack.push_copy(ffi::lua_upvalueindex(1));
    stack.push_copy(1);
    stack.push_nil();
    3
}

unsafe extern "C-unwind" fn getmetatable(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with the upvalues from `install`.
    unsafe {
        let stack = &LuaStack::new(state);
        if resolve_proxy(stack) {
            stack.push_nil();
            return 1;
        }
        call_original(state)
    }
}

/// A function that reads its first argument without metamethods, and does not return it.
unsafe extern "C-unwind" fn read_table(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with the upvalues from `install`.
    unsafe {
        resolve_proxy(&LuaStack::new(state));
        call_original(state)
    }
}

/// A function that changes its first argument without metamethods.
unsafe extern "C-unwind" fn write_table(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with the upvalues from `install`.
    unsafe {
        let stack = &LuaStack::new(state);
        if resolve_proxy(stack) {
            stack.push_text(b"Attempt to modify a readonly table");
            stack.raise();
        }
        call_original(state)
    }
}

/// A function whose second argument is a pattern. The first upvalue says whether it is `find`.
unsafe extern "C-unwind" fn search(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with the upvalues from `install`. The pattern stays on the stack.
    unsafe {
        let stack = &LuaStack::new(state);
        if let Some(pattern) = stack.text(2)
            && pattern.len() > QUANTIFIERS_MAX
            && !(stack.is_true(ffi::lua_upvalueindex(1)) && stack.is_true(4))
            && pattern.iter().filter(|byte| b"?*+-".contains(byte)).nth(QUANTIFIERS_MAX).is_some()
        {
            stack.raise_located(b"pattern too complex");
        }
        call_original(state)
    }
}

/// Converts the error at the top with the first upvalue, to the value that scripts see. A script
/// that was stopped catches nothing.
fn catch(stack: &LuaStack) {
    // The hook cannot yield at Lua's limit of nested C calls, and raises an error instead. A script
    // that keeps catching that error yields here.
    if yield_if_due(stack).is_err() {
        stack.raise();
    }
    stack.push_copy(ffi::lua_upvalueindex(1));
    stack.insert(-2);
    if stack.engine().is_stopped.get() || !stack.protected_call(1, 1, 0) {
        stack.raise();
    }
}

/// Calls the function at an index, and leaves a status there, before its results or its error.
/// Lua's own `pcall` pushes the status last, when the stack may be full. A build with Lua's
/// assertions aborts there.
fn call_and_catch(stack: &LuaStack, at: StackIndex) -> bool {
    stack.push_boolean(true);
    stack.insert(at);
    let is_ok = stack.protected_call(stack.top() - at - 1, ffi::LUA_MULTRET, 0);
    if !is_ok {
        stack.push_boolean(false);
        stack.replace(at);
        catch(stack);
    }
    is_ok
}

/// As in Redis, it returns the line of an error reply, and not its table.
unsafe extern "C-unwind" fn pcall(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with the upvalues from `install`.
    let stack = &unsafe {
        ffi::luaL_checkany(state, 1);
        LuaStack::new(state)
    };
    if !call_and_catch(stack, 1) && matches!(stack.get(2), StackValue::Table) {
        stack.push_text(b"err");
        stack.look_up(2);
        match stack.get(3) {
            StackValue::Text | StackValue::Number(_) => stack.replace(2),
            _ => stack.pop(),
        }
    }
    stack.top()
}

/// The handler runs after the stack has unwound, because Lua's own would run it within the hook,
/// where nothing can stop it. A handler that fails is called again with its own error.
unsafe extern "C-unwind" fn xpcall(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with the upvalues from `install`.
    let stack = &unsafe {
        ffi::luaL_checkany(state, 2);
        LuaStack::new(state)
    };
    stack.set_top(2);
    stack.insert(1);
    if call_and_catch(stack, 2) {
        return stack.top() - 1;
    }
    // The stack has the handler, `false` and the error.
    let calls_max = if stack.type_name(1) == "function" { HANDLER_CALLS_MAX } else { 0 };
    for _ in 0..calls_max {
        stack.push_copy(1);
        stack.insert(-2);
        if stack.protected_call(1, 1, 0) {
            return 2;
        }
        catch(stack);
    }
    stack.pop();
    stack.push_text(b"error in error handling");
    2
}

unsafe extern "C-unwind" fn resume(state: *mut lua_State) -> c_int {
    // SAFETY: Lua calls it, with the upvalues from `install`.
    let (stack, results) = unsafe { (LuaStack::new(state), call_original(state)) };
    stack.refresh_top();
    if !stack.is_true(-results) {
        catch(&stack);
    }
    results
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
