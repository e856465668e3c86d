//! Script errors: converts Lua errors to the error line for the client, with their source location.
//!
//! Error lines, and the error tables that scripts see, match those of Redis 7.2.
//!
//! `prelude.lua` is our own Lua code, which builds the scripts' environment. An error is *counted*
//! once it is in the error statistics of `INFO`.

use mlua::{Error, Lua, Table, Value};

use super::ScriptStep;

/// The field of an error table that marks the error as already counted in the stats. As in Redis,
/// scripts can read and set it.
pub(super) const IS_COUNTED_FIELD: &str = "ignore_error_stats_update";

/// An error line, such as the reply to a command that a script has called.
#[derive(Debug, thiserror::Error)]
#[error("{}", String::from_utf8_lossy(.line))]
struct ErrorLine {
    line: Vec<u8>,
    is_counted: bool,
}

/// A Lua error with this line. `is_counted`: the core has already counted it.
pub(super) fn error_line(line: Vec<u8>, is_counted: bool) -> Error {
    Error::external(ErrorLine { line, is_counted })
}

/// A script failure without a source location.
pub(super) fn unlocated_failure(line: &str) -> ScriptStep {
    ScriptStep::Failed { line: line.as_bytes().to_vec(), line_number: 1, is_counted: false }
}

/// Whether a Lua source location is in the user's code.
fn is_user_location(location: &str) -> bool {
    location.starts_with("user_script:") || location.starts_with("user_function:")
}

/// Formats an error as Lua's C functions do: prefixed with the caller's location.
fn error_text(error: &Error) -> String {
    let (cause, caller) = match error {
        Error::CallbackError { traceback, cause } => {
            let caller =
                traceback.lines().skip(1).map(str::trim).find(|line| !line.starts_with("[C]"));
            (&**cause, caller.filter(|location| is_user_location(location)))
        }
        error => (error, None),
    };
    let text = cause.to_string();
    let text = text.trim_start_matches("runtime error: ").lines().next().unwrap_or_default();
    let location = caller.and_then(|location| Some(location.split_once(": ")?.0));
    location.map_or_else(|| text.to_owned(), |location| format!("{location}: {text}"))
}

/// Converts an error to the value that a script sees when it catches it.
pub(super) fn to_caught_value(lua: &Lua, error: Value) -> Value {
    let text = match &error {
        Value::Error(error) => match error.downcast_ref::<ErrorLine>() {
            Some(_) => return to_error_table(lua, Value::Error(error.clone()), None),
            None => error_text(error),
        },
        Value::String(text) if text.as_bytes().starts_with(b"prelude:") => {
            strip_location(&text.to_string_lossy())
        }
        _ => return error,
    };
    lua.create_string(text).map_or(error, Value::String)
}

/// Strips the location in `prelude.lua`, which means nothing to users.
fn strip_location(text: &str) -> String {
    text.splitn(3, ':').nth(2).unwrap_or(text).trim_start().to_owned()
}

/// Converts an uncaught error to a table with its location. Called before the stack unwinds.
pub(super) fn to_located_table(lua: &Lua, error: Value) -> Value {
    let locations = (1..).map_while(|level| {
        lua.inspect_stack(level, |frame| {
            let source = frame.source().short_src.unwrap_or_default().into_owned();
            Some((frame.current_line()?, source))
                .filter(|(_, source)| is_user_location(&format!("{source}:")))
        })
    });
    let Some((line, source)) = locations.flatten().next() else {
        return to_error_table(lua, error, None);
    };
    // An error raised in `prelude.lua` is attributed to the user's calling line.
    let message = match &error {
        Value::String(text) if text.as_bytes().starts_with(b"prelude:") => {
            let text = strip_location(&text.to_string_lossy());
            lua.create_string(format!("{source}:{line}: {text}")).ok()
        }
        _ => None,
    };
    to_error_table(lua, message.map_or(error, Value::String), Some(line))
}

/// Converts an error to a table with its message in `err` and the user's line number in `line`.
pub(super) fn to_error_table(lua: &Lua, error: Value, line_number: Option<usize>) -> Value {
    // A number is formatted as Lua does it.
    let error = lua.coerce_string(error.clone()).ok().flatten().map_or(error, Value::String);
    let text: Vec<u8> = match &error {
        Value::Table(table) => {
            let message =
                table.raw_get::<mlua::LuaString>("err").map(|text| text.as_bytes().to_vec());
            message.unwrap_or_else(|_| b"ERR unknown error".to_vec())
        }
        Value::String(text) if text.as_bytes().starts_with(b"prelude:") => {
            format!("ERR {}", strip_location(&text.to_string_lossy())).into_bytes()
        }
        Value::String(text) => [b"ERR ", &text.as_bytes()[..]].concat(),
        Value::Error(error) => match error.downcast_ref::<ErrorLine>() {
            Some(error_line_value) => error_line_value.line.clone(),
            None => format!("ERR {}", error_text(error)).into_bytes(),
        },
        other => format!("ERR {}", other.to_string().unwrap_or_default()).into_bytes(),
    };
    let is_counted = match &error {
        Value::Table(table) => is_counted(table),
        Value::Error(error) => error
            .downcast_ref::<ErrorLine>()
            .is_some_and(|error_line_value| error_line_value.is_counted),
        _ => false,
    };
    let make = || -> mlua::Result<Table> {
        let table = lua.create_table()?;
        table.raw_set("err", lua.create_string(text)?)?;
        if is_counted {
            table.raw_set(IS_COUNTED_FIELD, true)?;
        }
        table.raw_set("line", line_number)?;
        Ok(table)
    };
    make().map_or(error, Value::Table)
}

/// Whether an error table is marked as already counted in the stats.
pub(super) fn is_counted(table: &Table) -> bool {
    table.raw_get::<bool>(IS_COUNTED_FIELD).unwrap_or(false)
}

/// Converts a Lua error table to a failure.
pub(super) fn to_failure(error: &Value) -> ScriptStep {
    let Value::Table(table) = error else {
        return unlocated_failure("ERR not enough memory");
    };
    let line = table.raw_get::<mlua::LuaString>("err").map(|text| text.as_bytes().to_vec());
    ScriptStep::Failed {
        line: line.unwrap_or_else(|_| b"ERR unknown error".to_vec()),
        line_number: table.raw_get("line").unwrap_or(1),
        is_counted: is_counted(table),
    }
}
