//! Converts Lua's numbers to integers, and the replies of commands to Lua.

use eagle_resp::RespValue as Resp;
use mlua::{IntoLua as _, Lua, Value};

/// Truncates a number to an integer. One that is out of range becomes the smallest integer, as in C
/// on x86-64.
pub(super) fn truncate(number: f64) -> i64 {
    let is_in_range = (-9_223_372_036_854_775_808.0..9_223_372_036_854_775_808.0).contains(&number);
    if is_in_range { number as i64 } else { i64::MIN }
}

/// The integer that has exactly a number's value. Zero loses its sign.
#[inline]
pub(super) fn exact_integer(number: f64) -> Option<i64> {
    let integer = number as i64;
    (integer as f64 == number && integer < i64::MAX).then_some(integer)
}

/// Converts a reply to a Lua value. `is_resp3`: the script has selected RESP3.
pub(super) fn read(lua: &Lua, reply: &Resp, is_resp3: bool) -> mlua::Result<Value> {
    let read = |lua: &Lua, reply: &Resp| read(lua, reply, is_resp3);
    let text = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    let wrap_in_table = |name: &str, value: Value| -> mlua::Result<Value> {
        let table = lua.create_table()?;
        table.raw_set(name, value)?;
        Ok(Value::Table(table))
    };
    let list = |items: &[Resp]| -> mlua::Result<Value> {
        let table = lua.create_table_with_capacity(items.len(), 0)?;
        for (at, item) in items.iter().enumerate() {
            table.raw_set(at + 1, read(lua, item)?)?;
        }
        Ok(Value::Table(table))
    };
    Ok(match reply {
        Resp::Simple(bytes) => wrap_in_table("ok", text(bytes)?)?,
        Resp::Error(bytes) => wrap_in_table("err", text(bytes)?)?,
        Resp::Integer(number) => Value::Number(*number as f64),
        Resp::Bulk(bytes) => text(bytes)?,
        Resp::Null if is_resp3 => Value::Nil,
        Resp::Null => Value::Boolean(false),
        Resp::Array(items) | Resp::Push(items) => list(items)?,
        Resp::Map(pairs) => {
            let map = lua.create_table()?;
            for (key, value) in pairs {
                map.raw_set(read(lua, key)?, read(lua, value)?)?;
            }
            wrap_in_table("map", Value::Table(map))?
        }
        Resp::Set(items) => {
            let set = lua.create_table()?;
            for item in items {
                set.raw_set(read(lua, item)?, true)?;
            }
            wrap_in_table("set", Value::Table(set))?
        }
        Resp::Double(number) => wrap_in_table("double", Value::Number(*number))?,
        Resp::Boolean(is_true) => Value::Boolean(*is_true),
        Resp::BigNumber(digits) => wrap_in_table("big_number", text(digits)?)?,
        Resp::Verbatim { format, text: bytes } => {
            let table = lua.create_table()?;
            table.raw_set("format", text(format)?)?;
            table.raw_set("string", text(bytes)?)?;
            wrap_in_table("verbatim_string", table.into_lua(lua)?)?
        }
        Resp::Attribute(_, value) => read(lua, value)?,
    })
}
