//! Where a `cjson` library keeps its settings: the global one in the engine, which resets them for
//! each script, and a result of `cjson.new` in a Lua userdata.

use std::cell::Cell;

use mlua::ffi;

use super::{
    LuaStack,
    native::{LIBRARY_VALUE, LuaArgs, NativeFunction, replace_by_library},
};
use crate::script::json::CjsonSettings;

/// Pushes a table of functions that have their own settings. Allocates.
pub(in crate::script) fn push_library(stack: &LuaStack, functions: &'static [NativeFunction]) {
    let top = stack.top_after(0, 1);
    // SAFETY: there is room, and Lua allocates a block of this size, aligned for any number.
    unsafe {
        let settings = ffi::lua_newuserdata(stack.state, size_of::<CjsonSettings>());
        settings.cast::<CjsonSettings>().write(CjsonSettings::default());
    }
    stack.top.set(top);
    replace_by_library(stack, functions);
}

/// The settings of the running `cjson` function.
pub(in crate::script) fn of(args: LuaArgs<'_>) -> &Cell<CjsonSettings> {
    // SAFETY: the value of a library is nil, unless the function above has created it.
    let own = unsafe { args.stack.userdata(LIBRARY_VALUE).cast::<Cell<CjsonSettings>>().as_ref() };
    own.unwrap_or_else(|| &args.stack.engine().json)
}
