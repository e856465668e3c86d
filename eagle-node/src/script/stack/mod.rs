//! The Lua stack, as native functions and the engine use it.
//!
//! Through mlua, each value costs a reference, an allocation and a protected call, which was most
//! of a script's time. So all that a typical script uses works on the stack itself, and mlua is
//! left with errors, RESP3 replies and setup.
//!
//! Lua reports an error, such as an allocation failure, with `longjmp`. So while a function calls a
//! method that allocates, it holds no value that needs to be dropped.
//!
//! This folder has all unsafe code of scripts:
//!
//! | module | contents |
//! | --- | --- |
//! | `state`, `heap` | a Lua state, and its memory |
//! | `native`, `output` | the arguments, errors and results of library functions |
//! | `json_settings` | the settings of a `cjson` library |
//! | `calls` | `redis.call` and `redis.pcall` |
//! | `builtins` | replacements for Lua's own functions |

pub(super) mod builtins;
pub(super) mod calls;
mod heap;
pub(super) mod json_settings;
pub(super) mod native;
pub(super) mod output;
pub(super) mod state;

use std::{
    ffi::{CStr, c_int, c_void},
    ptr, slice,
};

use mlua::{ffi, lua_State};

use self::state::EngineState;

/// A position on the stack: from 1 at the bottom, or from -1 at the top.
pub(super) type StackIndex = c_int;

/// A value on the stack.
#[derive(Clone, Copy)]
pub(super) enum StackValue<'s> {
    Nil,
    Boolean(bool),
    Number(f64),
    /// Its bytes are valid while Lua can reach the string.
    Text(&'s [u8]),
    Table,
    /// `cjson.null`.
    Null,
    /// A function, a coroutine or another userdata.
    Other,
}

/// The stack of a running native function, or of an interpreter between scripts.
#[derive(Clone, Copy)]
pub(super) struct LuaStack(*mut lua_State);

/// Calls a function of Lua's API.
macro_rules! api {
    ($function:ident($stack:expr $(, $argument:expr)*)) => {{
        // SAFETY: the creator of the `LuaStack` has promised to follow the rules of Lua's API.
        unsafe { ffi::$function($stack.0 $(, $argument)*) }
    }};
}

impl LuaStack {
    /// The stack of a Lua thread.
    ///
    /// # Safety
    /// `state` belongs to a [`super::ScriptEngine`] that outlives all uses. Those follow the rules
    /// of Lua's API, which debug builds assert: indexes are valid, tables are tables, and there is
    /// room for each push. A native function starts with room for 20 values.
    unsafe fn new(state: *mut lua_State) -> Self {
        Self(state)
    }

    fn raw(self) -> *mut lua_State {
        self.0
    }

    /// The state that its interpreter shares with native functions.
    pub(super) fn engine(&self) -> &EngineState {
        let mut engine = ptr::null_mut();
        api!(lua_getallocf(self, &raw mut engine));
        // SAFETY: the engine has passed its state to the allocator, and frees it last.
        unsafe { &*engine.cast() }
    }

    /// The index of the top value.
    pub(super) fn top(self) -> StackIndex {
        api!(lua_gettop(self))
    }

    pub(super) fn set_top(self, top: StackIndex) {
        api!(lua_settop(self, top));
    }

    pub(super) fn pop(self) {
        self.set_top(-2);
    }

    /// Makes room for more values. Returns false at Lua's limit of 8,000 for a function. Allocates.
    pub(super) fn reserve(self, values: c_int) -> bool {
        api!(lua_checkstack(self, values)) != 0
    }

    /// The value at an index; nil above the top.
    #[inline]
    pub(super) fn get(&self, at: StackIndex) -> StackValue<'_> {
        match api!(lua_type(self, at)) {
            ffi::LUA_TNONE | ffi::LUA_TNIL => StackValue::Nil,
            ffi::LUA_TBOOLEAN => StackValue::Boolean(self.is_true(at)),
            ffi::LUA_TNUMBER => StackValue::Number(api!(lua_tonumber(self, at))),
            ffi::LUA_TSTRING => StackValue::Text(self.to_text(at).unwrap_or_default()),
            ffi::LUA_TTABLE => StackValue::Table,
            ffi::LUA_TLIGHTUSERDATA if self.userdata(at).is_null() => StackValue::Null,
            _ => StackValue::Other,
        }
    }

    pub(super) fn is_nil(self, at: StackIndex) -> bool {
        api!(lua_type(self, at)) <= ffi::LUA_TNIL
    }

    pub(super) fn is_true(self, at: StackIndex) -> bool {
        api!(lua_toboolean(self, at)) != 0
    }

    /// The name of a value's type, or `no value` above the top.
    pub(super) fn type_name(self, at: StackIndex) -> &'static str {
        // SAFETY: Lua returns a constant string for each type.
        let name = unsafe { CStr::from_ptr(ffi::luaL_typename(self.0, at)) };
        name.to_str().unwrap_or_default()
    }

    /// A string, or a number that it converts to one in place. That allocates.
    #[inline]
    #[expect(clippy::wrong_self_convention, reason = "the text borrows from the stack")]
    pub(super) fn to_text(&self, at: StackIndex) -> Option<&[u8]> {
        let mut len = 0;
        let start = api!(lua_tolstring(self, at, &raw mut len));
        // SAFETY: Lua has returned the bytes of a string, which never change.
        (!start.is_null()).then(|| unsafe { slice::from_raw_parts(start.cast(), len) })
    }

    /// A number, or a string that is one.
    #[inline]
    pub(super) fn to_number(self, at: StackIndex) -> Option<f64> {
        let number = api!(lua_tonumber(self, at));
        (number != 0.0 || api!(lua_isnumber(self, at)) != 0).then_some(number)
    }

    /// The address in a light userdata, or of a full one.
    pub(super) fn userdata(self, at: StackIndex) -> *mut c_void {
        api!(lua_touserdata(self, at))
    }

    /// The address that identifies a table.
    pub(super) fn address(self, table: StackIndex) -> *const c_void {
        api!(lua_topointer(self, table))
    }

    pub(super) fn push_nil(self) {
        api!(lua_pushnil(self));
    }

    pub(super) fn push_boolean(self, is_true: bool) {
        api!(lua_pushboolean(self, is_true.into()));
    }

    pub(super) fn push_number(self, number: f64) {
        api!(lua_pushnumber(self, number));
    }

    /// Pushes a light userdata.
    pub(super) fn push_address(self, address: *mut c_void) {
        api!(lua_pushlightuserdata(self, address));
    }

    /// Allocates.
    pub(super) fn push_text(self, text: &[u8]) {
        api!(lua_pushlstring_(self, text.as_ptr().cast(), text.len()));
    }

    /// Pushes a table with room for this many elements and other fields. Allocates.
    pub(super) fn push_table(self, elements: c_int, fields: c_int) {
        api!(lua_createtable(self, elements, fields));
    }

    /// Pushes the value at an index again.
    pub(super) fn push_copy(self, at: StackIndex) {
        api!(lua_pushvalue(self, at));
    }

    /// Pushes the value with this name in the registry.
    pub(super) fn push_registered(self, name: &CStr) {
        api!(lua_getfield_(self, ffi::LUA_REGISTRYINDEX, name.as_ptr()));
    }

    /// Pushes a table's element. Like all access to tables here, it ignores metatables.
    pub(super) fn push_element(self, table: StackIndex, index: c_int) {
        api!(lua_rawgeti_(self, table, index));
    }

    /// Replaces the key at the top by its value in a table.
    pub(super) fn look_up(self, table: StackIndex) {
        api!(lua_rawget_(self, table));
    }

    /// Pops a value into a table's element. Allocates.
    pub(super) fn set_element(self, table: StackIndex, index: c_int) {
        api!(lua_rawseti_(self, table, index));
    }

    /// Pops a value and the key below it into a table. Allocates, and fails for the key nil or NaN.
    pub(super) fn set_entry(self, table: StackIndex) {
        api!(lua_rawset(self, table));
    }

    /// Pops a value into a field of a table that has no metatable. Allocates.
    pub(super) fn set_field(self, table: StackIndex, name: &CStr) {
        api!(lua_setfield(self, table, name.as_ptr()));
    }

    /// Pops a key, and pushes the next key of a table with its value. Returns false at the end.
    pub(super) fn next_entry(self, table: StackIndex) -> bool {
        api!(lua_next(self, table)) != 0
    }

    /// The number of a table's keys. Needs room for two values.
    pub(super) fn count_entries(self, table: StackIndex) -> usize {
        let mut count = 0;
        self.push_nil();
        while self.next_entry(table) {
            self.pop();
            count += 1;
        }
        count
    }

    /// Pops a table, and makes it the metatable of another.
    pub(super) fn set_metatable(self, table: StackIndex) {
        api!(lua_setmetatable(self, table));
    }

    /// Whether a field of a table's metatable is true. Allocates, and needs room for two values.
    pub(super) fn has_meta_flag(self, table: StackIndex, name: &CStr) -> bool {
        let top = self.top();
        api!(luaL_getmetafield(self, table, name.as_ptr()));
        let is_set = self.top() > top && self.is_true(-1);
        self.set_top(top);
        is_set
    }

    /// The length of a table, as `#` gives it.
    pub(super) fn table_len(self, table: StackIndex) -> usize {
        api!(lua_objlen(self, table))
    }

    /// Moves the top value down to an index.
    pub(super) fn insert(self, at: StackIndex) {
        api!(lua_insert(self, at));
    }

    /// Pops the top value into an index.
    pub(super) fn replace(self, at: StackIndex) {
        api!(lua_replace(self, at));
    }

    /// Calls the function below its arguments, and leaves its results. If it fails, returns false
    /// and leaves the error, which has passed through `handler` unless that is 0.
    pub(super) fn protected_call(self, args: c_int, results: c_int, handler: StackIndex) -> bool {
        api!(lua_pcall(self, args, results, handler)) == 0
    }

    /// Raises the error at the top.
    pub(super) fn raise(self) -> ! {
        api!(lua_error(self))
    }

    /// Raises an error about an argument. It names the function as its caller did.
    fn raise_bad_argument(self, at: StackIndex, reason: &CStr) -> ! {
        api!(luaL_argerror(self, at, reason.as_ptr()));
        unreachable!("Lua has raised the error")
    }

    /// Raises a message, after the location of the native function's caller.
    pub(super) fn raise_located(self, message: &[u8]) -> ! {
        api!(luaL_where(self, 1));
        self.push_text(message);
        api!(lua_concat(self, 2));
        self.raise()
    }
}
