//! Where a `cjson` library keeps its settings: the global one in the engine, which resets them for
//! each script, and a result of `cjson.new` in a Lua userdata.

use std::cell::Cell;

use mlua::ffi;

use super::{
    LuaStack,
    native::{LIBRARY_VALUE, LuaArgs},
};
use crate::script::json::CjsonSettings;

/// Pushes the value that the functions of the global library share.
pub(in crate::script) fn push_global(stack: LuaStack) {
    stack.push_address(stack.engine().json.as_ptr().cast());
}

/// The same for a new library. Allocates.
pub(in crate::script) fn push_default(stack: LuaStack) {
    // SAFETY: Lua allocates a block of this size, aligned for any number.
    unsafe {
        let settings = ffi::lua_newuserdata(stack.raw(), size_of::<CjsonSettings>());
        settings.cast::<CjsonSettings>().write(CjsonSettings::default());
    }
}

/// The settings of the running `cjson` function.
pub(in crate::script) fn of(args: &LuaArgs) -> &Cell<CjsonSettings> {
    // SAFETY: one of the functions above has pushed the value of each `cjson` library.
    unsafe { &*args.stack.userdata(LIBRARY_VALUE).cast() }
}
