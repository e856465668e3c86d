//! Reads the arguments of our native Lua functions as Lua's C functions do: numeric strings count
//! as numbers, and errors use Lua's wording.

use std::fmt;

use mlua::{Error, Lua, LuaString, MultiValue, Result, Value};

/// The maximum results of a native function. Lua's stack cannot hold more.
pub(super) const RESULTS_MAX: usize = 8000;

/// The arguments of a call, indexed from 1.
pub(super) struct LuaArgs<'l> {
    lua: &'l Lua,
    function: &'static str,
    values: MultiValue,
}

impl<'l> LuaArgs<'l> {
    /// The arguments of a call to `function`.
    pub(super) fn new(lua: &'l Lua, function: &'static str, values: MultiValue) -> Self {
        Self { lua, function, values }
    }

    pub(super) fn len(&self) -> usize {
        self.values.len()
    }

    /// Whether the argument is missing or nil.
    pub(super) fn is_none(&self, at: usize) -> bool {
        self.values.get(at - 1).is_none_or(Value::is_nil)
    }

    /// The argument, or nil if it is missing.
    pub(super) fn value(&self, at: usize) -> &Value {
        self.values.get(at - 1).unwrap_or(&Value::Nil)
    }

    /// A "bad argument" error.
    pub(super) fn bad_argument(&self, at: usize, reason: impl fmt::Display) -> Error {
        Error::runtime(format!("bad argument #{at} to '{}' ({reason})", self.function))
    }

    fn type_error(&self, at: usize, kind: &str) -> Error {
        let found = self.values.get(at - 1).map_or("no value", type_name);
        self.bad_argument(at, format_args!("{kind} expected, got {found}"))
    }

    pub(super) fn number(&self, at: usize) -> Result<f64> {
        match self.value(at) {
            Value::Number(number) => Ok(*number),
            other => {
                let number = self.lua.coerce_number(other.clone())?;
                number.ok_or_else(|| self.type_error(at, "number"))
            }
        }
    }

    /// Creates a Lua string.
    pub(super) fn create_string(&self, text: &str) -> Result<Value> {
        self.lua.create_string(text).map(Value::String)
    }

    pub(super) fn text(&self, at: usize) -> Result<LuaString> {
        let text = self.lua.coerce_string(self.value(at).clone())?;
        text.ok_or_else(|| self.type_error(at, "string"))
    }
}

/// The type name of a value, as scripts see it.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) | Value::Error(_) => "userdata",
        other => other.type_name(),
    }
}
