//! The native functions and values that `prelude.lua` builds the scripts' environment from.

use mlua::{Error, Lua, MultiValue, Table, Value};

use crate::script::{
    ACL_CHECK_COMMAND, REPORTED_VERSION, bits, errors, json, msgpack, random, sha1_hex,
    stack::{
        builtins,
        native::{self, LuaArgs, NativeFunction, NativeResult},
    },
    structs,
    values::truncate,
};

/// The maximum length of a `redis.log` message. The rest is dropped.
const LOG_BYTES_MAX: usize = 1 << 20;

/// The functions that use the engine's state.
const FUNCTIONS: &[NativeFunction] = &[
    (c"random", random::draw),
    (c"randomseed", random::seed),
    (c"select_resp3", |args| {
        args.stack.engine().is_resp3.set(args.stack.is_true(1));
        Ok(0)
    }),
    (c"clock", |args| number(args, args.stack.engine().age_ns() as f64 / 1e9)),
    (c"memory", |args| number(args, args.stack.engine().heap.used_bytes() as f64 / 1024.0)),
];

fn number(args: LuaArgs<'_>, number: f64) -> NativeResult<std::ffi::c_int> {
    args.stack.push_number(number);
    Ok(1)
}

/// Creates the table that `prelude.lua` gets.
pub(super) fn create(lua: &Lua) -> mlua::Result<Table> {
    let natives = native::library(lua, FUNCTIONS)?;
    // The name of the pseudo-command behind `redis.acl_check_cmd`.
    natives.set("check", lua.create_string(ACL_CHECK_COMMAND)?)?;
    natives.set("sha1hex", lua.create_function(sha1hex)?)?;
    natives.set("log", lua.create_function(log)?)?;
    natives.set("set_repl", lua.create_function(set_repl)?)?;
    natives.set(
        "locate",
        lua.create_function(|lua, error: Value| Ok(errors::to_located_table(lua, error)))?,
    )?;
    let version = REPORTED_VERSION.get().map_or(crate::REDIS_VERSION, String::as_str);
    natives.set("version", version)?;
    natives.set("version_number", version_number(version))?;
    natives.set("xpcall", lua.globals().get::<Value>("xpcall")?)?;
    natives.set("shared", builtins::install(lua)?)?;
    natives.set("cjson", json::library(lua)?)?;
    natives.set("cmsgpack", msgpack::library(lua)?)?;
    natives.set("bit", native::library(lua, bits::FUNCTIONS)?)?;
    natives.set("struct", native::library(lua, structs::FUNCTIONS)?)?;
    Ok(natives)
}

/// `redis.REDIS_VERSION_NUM`: one byte for each part of the version.
fn version_number(version: &str) -> u32 {
    let parts = version.split('.').map(|part| part.parse::<u8>().expect("a part of a version"));
    parts.fold(0, |number, part| number << 8 | u32::from(part))
}

/// An error with this message and no source location.
fn script_error(line: &str) -> Error {
    errors::error_line(format!("ERR {line}").into_bytes(), false)
}

/// `redis.sha1hex`: hashes a number as `tostring` formats it, and other types as an empty string.
fn sha1hex(lua: &Lua, mut values: MultiValue) -> mlua::Result<String> {
    let value = values.pop_front().filter(|_| values.is_empty());
    let text =
        lua.coerce_string(value.ok_or_else(|| script_error("wrong number of arguments"))?)?;
    Ok(text.map_or_else(|| sha1_hex(b""), |text| sha1_hex(&text.as_bytes())))
}

/// `redis.log`: takes a level, followed by strings or numbers.
fn log(lua: &Lua, values: MultiValue) -> mlua::Result<()> {
    if values.len() < 2 {
        return Err(script_error("redis.log() requires two arguments or more."));
    }
    let mut values = values.into_iter();
    let Some(level) = lua.coerce_number(values.next().unwrap_or(Value::Nil))? else {
        return Err(script_error("First argument must be a number (log level)."));
    };
    let mut text = Vec::new();
    for part in values.filter_map(|value| lua.coerce_string(value).ok().flatten()) {
        let remaining = LOG_BYTES_MAX - text.len();
        text.extend(b" ".iter().chain(part.as_bytes().iter()).take(remaining));
    }
    let text = String::from_utf8_lossy(text.get(1..).unwrap_or_default());
    match truncate(level) {
        0 | 1 => tracing::debug!("script: {text}"),
        2 => tracing::info!("script: {text}"),
        3 => tracing::warn!("script: {text}"),
        _ => return Err(script_error("Invalid log level.")),
    }
    Ok(())
}

/// `redis.set_repl`: validates its argument as Redis does, but effects are always replicated.
fn set_repl(lua: &Lua, values: MultiValue) -> mlua::Result<()> {
    const INVALID_FLAGS: &str =
        "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
    if values.len() != 1 {
        return Err(script_error("redis.set_repl() requires one argument."));
    }
    let flags = lua.coerce_number(values.into_iter().next().unwrap_or(Value::Nil))?;
    let is_known = (0..=3).contains(&truncate(flags.unwrap_or(0.0)));
    if is_known { Ok(()) } else { Err(script_error(INVALID_FLAGS)) }
}
