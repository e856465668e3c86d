//! The Lua stack, as native functions and the engine use it.
//!
//! Through mlua, each value costs a reference, an allocation and a protected call, which was most
//! of a script's time. So all that a typical script uses works on the stack itself, and mlua is
//! left with errors, RESP3 replies and setup.
//!
//! Lua reports an error, such as an allocation failure, with `longjmp`. So while a function calls a
//! method that allocates, it holds no value that needs to be dropped.
//!
//! Lua's API checks none of its rules, so [`LuaStack`] asserts them, in release builds too.
//!
//! Apart from the engine, which owns an interpreter and its users, this folder has all unsafe code
//! of scripts:
//!
//! | module | contents |
//! | --- | --- |
//! | `state`, `heap` | a Lua state, and its memory |
//! | `fiber` | the coroutine on which scripts run |
//! | `native`, `output` | the arguments, errors and results of library functions |
//! | `json_settings` | the settings of a `cjson` library |
//! | `calls` | `redis.call` and `redis.pcall` |
//! | `builtins` | replacements for Lua's own functions |

pub(super) mod builtins;
pub(super) mod calls;
pub(super) mod fiber;
mod heap;
pub(super) mod json_settings;
pub(super) mod native;
pub(super) mod output;
pub(super) mod state;
#[cfg(test)]
mod tests;

use std::{
    cell::Cell,
    ffi::{CStr, c_int, c_void},
    ptr, slice,
};

use mlua::{ffi, lua_State};

use self::state::EngineState;

/// A position on the stack: from 1 at the bottom, or from -1 at the top.
pub(super) type StackIndex = c_int;

/// A value on the stack.
#[derive(Clone, Copy)]
pub(super) enum StackValue {
    Nil,
    Boolean(bool),
    Number(f64),
    /// See [`LuaStack::with_text`].
    Text,
    Table,
    /// `cjson.null`.
    Null,
    /// A function, a coroutine or another userdata.
    Other,
}

/// The stack of a running native function, or of an interpreter between scripts.
pub(super) struct LuaStack {
    state: *mut lua_State,
    /// The index of the top value, and the highest one for which Lua has room.
    top: Cell<StackIndex>,
    capacity: Cell<StackIndex>,
    /// The values up to this index are neither removed nor replaced, because Rust may refer to
    /// their bytes.
    borrowed: Cell<StackIndex>,
    /// Those that stay borrowed: the arguments of a library function.
    arguments: StackIndex,
}

/// Calls a function of Lua's API. `2 => 1` says that it pops two values and pushes one.
macro_rules! api {
    ($function:ident($stack:expr $(, $argument:expr)*)) => {{
        // SAFETY: the state is open, and the caller has checked the effect on the stack with
        // `top_after`, and each index with `readable`, `position` or `table`.
        unsafe { ffi::$function($stack.state $(, $argument)*) }
    }};
    ($function:ident($stack:expr $(, $argument:expr)*), $pops:expr => $pushes:expr) => {{
        let top = $stack.top_after($pops, $pushes);
        api!($function($stack $(, $argument)*));
        $stack.top.set(top);
        debug_assert_eq!(top, $stack.read_top());
    }};
}

impl LuaStack {
    /// The stack of the C function or hook that Lua has just called.
    ///
    /// # Safety
    /// `state` belongs to an [`state::Interpreter`]. The result is only used within that call, and
    /// nothing else changes the stack meanwhile.
    #[inline]
    unsafe fn new(state: *mut lua_State) -> Self {
        // SAFETY: the state is open.
        let top = unsafe { ffi::lua_gettop(state) };
        let capacity = Cell::new(top + ffi::LUA_MINSTACK);
        Self { state, top: Cell::new(top), capacity, borrowed: Cell::new(0), arguments: 0 }
    }

    fn read_top(&self) -> StackIndex {
        api!(lua_gettop(self))
    }

    /// Follows a call of Lua's API whose effect on the stack is not known in advance.
    fn refresh_top(&self) {
        self.top.set(self.read_top());
    }

    /// Checks that values may be popped, and makes room for those that replace them.
    #[inline(always)]
    fn top_after(&self, pops: c_int, pushes: c_int) -> StackIndex {
        let is_free = pops == 0 || (0..=self.top() - self.borrowed.get()).contains(&pops);
        assert!(is_free, "a popped Lua value exists and is not borrowed");
        if pushes > pops && pushes - pops > self.capacity.get() - self.top() {
            self.grow(pushes - pops);
        }
        self.top() - pops + pushes
    }

    /// Raises an error at Lua's limit.
    #[cold]
    fn grow(&self, values: c_int) {
        if !self.reserve(values) {
            api!(luaL_error(self, c"stack overflow".as_ptr()));
        }
    }

    /// Checks an index that is only read. It may be above the top, an upvalue or the registry.
    #[inline(always)]
    fn readable(&self, at: StackIndex) -> StackIndex {
        if at > 0 || at <= ffi::LUA_REGISTRYINDEX { at } else { self.position(at) }
    }

    /// The positive index of a value that is on the stack.
    #[inline(always)]
    fn position(&self, at: StackIndex) -> StackIndex {
        let position = if at < 0 { self.top() + 1 + at } else { at };
        assert!((1..=self.top()).contains(&position), "an index is within the Lua stack");
        position
    }

    /// Checks the index of a table.
    #[inline(always)]
    fn table(&self, at: StackIndex) -> StackIndex {
        assert!(api!(lua_type(self, self.readable(at))) == ffi::LUA_TTABLE, "it is a Lua table");
        at
    }

    /// The state that its interpreter shares with native functions.
    pub(super) fn engine(&self) -> &EngineState {
        let mut engine = ptr::null_mut();
        api!(lua_getallocf(self, &raw mut engine));
        // SAFETY: the engine has passed its state to the allocator, and frees it last.
        unsafe { &*engine.cast() }
    }

    /// The index of the top value.
    #[inline]
    pub(super) fn top(&self) -> StackIndex {
        self.top.get()
    }

    #[inline]
    pub(super) fn set_top(&self, top: StackIndex) {
        let kept = top.min(self.top());
        api!(lua_settop(self, top), self.top() - kept => top - kept);
    }

    #[inline]
    pub(super) fn pop(&self) {
        api!(lua_settop(self, -2), 1 => 0);
    }

    /// Makes room for more values. Returns false at Lua's limit of 8,000 for a function. Allocates.
    pub(super) fn reserve(&self, values: c_int) -> bool {
        let has_room = api!(lua_checkstack(self, values)) != 0;
        if has_room {
            self.capacity.set(self.capacity.get().max(self.top() + values));
        }
        has_room
    }

    /// The value at an index; nil above the top.
    #[inline]
    pub(super) fn get(&self, at: StackIndex) -> StackValue {
        match api!(lua_type(self, self.readable(at))) {
            ffi::LUA_TNONE | ffi::LUA_TNIL => StackValue::Nil,
            ffi::LUA_TBOOLEAN => StackValue::Boolean(self.is_true(at)),
            ffi::LUA_TNUMBER => StackValue::Number(api!(lua_tonumber(self, at))),
            ffi::LUA_TSTRING => StackValue::Text,
            ffi::LUA_TTABLE => StackValue::Table,
            ffi::LUA_TLIGHTUSERDATA if self.userdata(at).is_null() => StackValue::Null,
            _ => StackValue::Other,
        }
    }

    #[inline]
    pub(super) fn is_nil(&self, at: StackIndex) -> bool {
        api!(lua_type(self, self.readable(at))) <= ffi::LUA_TNIL
    }

    #[inline]
    pub(super) fn is_true(&self, at: StackIndex) -> bool {
        api!(lua_toboolean(self, self.readable(at))) != 0
    }

    /// The name of a value's type, or `no value` above the top.
    pub(super) fn type_name(&self, at: StackIndex) -> &'static str {
        // SAFETY: Lua returns a constant string for each type.
        let name = unsafe { CStr::from_ptr(ffi::luaL_typename(self.state, self.readable(at))) };
        name.to_str().unwrap_or_default()
    }

    /// Lends the bytes of a string. It stays on the stack meanwhile, with all values below it.
    #[inline]
    pub(super) fn with_text<T>(&self, at: StackIndex, read: impl FnOnce(&[u8]) -> T) -> T {
        let at = self.position(at);
        let before = self.borrowed.replace(self.borrowed.get().max(at));
        // SAFETY: the value is borrowed until `read` returns.
        let result = read(unsafe { self.text(at) }.unwrap_or_default());
        self.borrowed.set(before);
        result
    }

    /// A string, or a number that it converts to one in place. That allocates.
    ///
    /// # Safety
    /// The value is on the stack while the result is used.
    #[inline]
    unsafe fn text(&self, at: StackIndex) -> Option<&[u8]> {
        let mut len = 0;
        let start = api!(lua_tolstring(self, at, &raw mut len));
        // SAFETY: Lua has returned the bytes of a string, which never change.
        (!start.is_null()).then(|| unsafe { slice::from_raw_parts(start.cast(), len) })
    }

    /// A number, or a string that is one.
    #[inline]
    pub(super) fn to_number(&self, at: StackIndex) -> Option<f64> {
        let number = api!(lua_tonumber(self, self.readable(at)));
        (number != 0.0 || api!(lua_isnumber(self, at)) != 0).then_some(number)
    }

    /// The address in a light userdata, or of a full one.
    fn userdata(&self, at: StackIndex) -> *mut c_void {
        api!(lua_touserdata(self, self.readable(at)))
    }

    /// The address that identifies a table.
    pub(super) fn address(&self, table: StackIndex) -> *const c_void {
        api!(lua_topointer(self, self.readable(table)))
    }

    #[inline]
    pub(super) fn push_nil(&self) {
        api!(lua_pushnil(self), 0 => 1);
    }

    #[inline]
    pub(super) fn push_boolean(&self, is_true: bool) {
        api!(lua_pushboolean(self, is_true.into()), 0 => 1);
    }

    #[inline]
    pub(super) fn push_number(&self, number: f64) {
        api!(lua_pushnumber(self, number), 0 => 1);
    }

    /// Pushes `cjson.null`.
    #[inline]
    pub(super) fn push_null(&self) {
        self.push_address(ptr::null_mut());
    }

    /// Pushes a light userdata.
    fn push_address(&self, address: *mut c_void) {
        api!(lua_pushlightuserdata(self, address), 0 => 1);
    }

    /// Allocates.
    #[inline]
    pub(super) fn push_text(&self, text: &[u8]) {
        api!(lua_pushlstring_(self, text.as_ptr().cast(), text.len()), 0 => 1);
    }

    /// Pushes a table with room for this many elements and other fields. Allocates.
    #[inline]
    pub(super) fn push_table(&self, elements: c_int, fields: c_int) {
        api!(lua_createtable(self, elements, fields), 0 => 1);
    }

    /// Pushes the value at an index again.
    #[inline]
    pub(super) fn push_copy(&self, at: StackIndex) {
        api!(lua_pushvalue(self, self.readable(at)), 0 => 1);
    }

    /// Pushes the value with this name in the registry.
    #[inline]
    pub(super) fn push_registered(&self, name: &CStr) {
        api!(lua_getfield_(self, ffi::LUA_REGISTRYINDEX, name.as_ptr()), 0 => 1);
    }

    /// Pushes a table's element. Like all access to tables here, it ignores metatables.
    #[inline]
    pub(super) fn push_element(&self, table: StackIndex, index: c_int) {
        api!(lua_rawgeti_(self, self.table(table), index), 0 => 1);
    }

    /// Replaces the key at the top by its value in a table.
    #[inline]
    pub(super) fn look_up(&self, table: StackIndex) {
        api!(lua_rawget_(self, self.table(table)), 1 => 1);
    }

    /// Pops a value into a table's element. Allocates.
    #[inline]
    pub(super) fn set_element(&self, table: StackIndex, index: c_int) {
        api!(lua_rawseti_(self, self.table(table), index), 1 => 0);
    }

    /// Pops a value and the key below it into a table. Allocates, and fails for the key nil or NaN.
    #[inline]
    pub(super) fn set_entry(&self, table: StackIndex) {
        api!(lua_rawset(self, self.table(table)), 2 => 0);
    }

    /// Pops a value into a field of a table that has no metatable. Allocates.
    pub(super) fn set_field(&self, table: StackIndex, name: &CStr) {
        api!(lua_setfield(self, self.table(table), name.as_ptr()), 1 => 0);
    }

    /// Pops a key, and pushes the next key of a table with its value. Returns false at the end.
    #[inline]
    pub(super) fn next_entry(&self, table: StackIndex) -> bool {
        let top = self.top_after(1, 2);
        let has_next = api!(lua_next(self, self.table(table))) != 0;
        self.top.set(if has_next { top } else { top - 2 });
        has_next
    }

    /// The number of a table's keys. Needs room for two values.
    pub(super) fn count_entries(&self, table: StackIndex) -> usize {
        let mut count = 0;
        self.push_nil();
        while self.next_entry(table) {
            self.pop();
            count += 1;
        }
        count
    }

    /// Pops a table, and makes it the metatable of another.
    pub(super) fn set_metatable(&self, table: StackIndex) {
        self.table(-1);
        api!(lua_setmetatable(self, self.table(table)), 1 => 0);
    }

    /// Whether a value has a metatable.
    fn has_metatable(&self, at: StackIndex) -> bool {
        self.top_after(0, 1);
        let has_one = api!(lua_getmetatable(self, self.readable(at))) != 0;
        if has_one {
            api!(lua_settop(self, -2));
        }
        has_one
    }

    /// Whether a field of a table's metatable is true. Allocates, and needs room for two values.
    pub(super) fn has_meta_flag(&self, table: StackIndex, name: &CStr) -> bool {
        let top = self.top();
        self.top_after(0, 2);
        api!(luaL_getmetafield(self, self.position(table), name.as_ptr()));
        self.refresh_top();
        let is_set = self.top() > top && self.is_true(-1);
        self.set_top(top);
        is_set
    }

    /// The length of a table or a string, as `#` gives it.
    pub(super) fn len_of(&self, at: StackIndex) -> usize {
        api!(lua_objlen(self, self.readable(at)))
    }

    /// Moves the top value down to an index.
    pub(super) fn insert(&self, at: StackIndex) {
        let moved = self.top() + 1 - self.position(at);
        api!(lua_insert(self, at), moved => moved);
    }

    /// Pops the top value into an index.
    pub(super) fn replace(&self, at: StackIndex) {
        let changed = self.top() + 1 - self.position(at);
        api!(lua_replace(self, at), changed => changed - 1);
    }

    /// Calls the function below its arguments, and leaves its results. If it fails, returns false
    /// and leaves the error, which has passed through `handler` unless that is 0.
    pub(super) fn protected_call(&self, args: c_int, results: c_int, handler: StackIndex) -> bool {
        assert!(args >= 0 && results >= ffi::LUA_MULTRET && (0..=self.top()).contains(&handler));
        self.top_after(args + 1, results);
        let is_ok = api!(lua_pcall(self, args, results, handler)) == 0;
        self.refresh_top();
        is_ok
    }

    /// Raises the error at the top.
    pub(super) fn raise(&self) -> ! {
        self.position(-1);
        api!(lua_error(self))
    }

    /// Raises an error about an argument. It names the function as its caller did.
    fn raise_bad_argument(&self, at: StackIndex, reason: &CStr) -> ! {
        api!(luaL_argerror(self, at, reason.as_ptr()));
        unreachable!("Lua has raised the error")
    }

    /// Raises a message, after the location of the native function's caller.
    pub(super) fn raise_located(&self, message: &[u8]) -> ! {
        api!(luaL_where(self, 1), 0 => 1);
        self.push_text(message);
        api!(lua_concat(self, 2), 2 => 1);
        self.raise()
    }
}
