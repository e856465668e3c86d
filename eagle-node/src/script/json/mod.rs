//! The `cjson` library: JSON encoding and decoding, compatible with Redis scripts.
//!
//! Slashes are escaped, numbers have 14 digits, and an empty table is an object. A script can
//! change some of these settings until it ends. The result of `cjson.new` has its own
//! [`CjsonSettings`].
//!
//! Follows the defaults and error messages of lua-cjson 2.1.

mod read;
mod write;

use std::{cell::Cell, rc::Rc};

use mlua::{Lua, MultiValue, Result, Table, Value};

use super::{arguments::LuaArgs, engine::create_values, output::OutputBuffer};

/// The hard cap on nesting, regardless of a script's settings, because each level uses stack.
const DEPTH_MAX: i32 = 4000;
/// The maximum bytes of an invalid option that its error quotes.
const QUOTED_BYTES_MAX: usize = 128;

/// The settings that a script can change.
#[derive(Clone, Copy, Debug)]
pub(super) struct CjsonSettings {
    /// Sparse arrays are encoded as objects instead of raising an error.
    converts_sparse: bool,
    /// An array is sparse if its length exceeds its value count times this. 0 disables the check.
    sparse_ratio: i32,
    /// An array up to this length is never sparse.
    sparse_safe_len: i32,
    write_depth_max: i32,
    read_depth_max: i32,
    number_precision: i32,
    keeps_buffer: bool,
    encodes_invalid_numbers: InvalidNumbers,
    decodes_invalid_numbers: bool,
}

/// How to encode numbers that JSON cannot represent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InvalidNumbers {
    Refused,
    Written,
    Null,
}

impl Default for CjsonSettings {
    fn default() -> Self {
        Self {
            converts_sparse: false,
            sparse_ratio: 2,
            sparse_safe_len: 10,
            write_depth_max: 1000,
            read_depth_max: 1000,
            number_precision: 14,
            keeps_buffer: true,
            encodes_invalid_numbers: InvalidNumbers::Refused,
            decodes_invalid_numbers: true,
        }
    }
}

/// Updates settings from the arguments, and returns their new values.
type SettingFn = fn(&mut CjsonSettings, &LuaArgs<'_>) -> Result<MultiValue>;

const SETTING_FUNCTIONS: [(&str, usize, SettingFn); 7] = [
    ("encode_sparse_array", 3, |settings, args| {
        let all = [
            update_flag(&mut settings.converts_sparse, args)?,
            update_integer(&mut settings.sparse_ratio, args, 2, (0, i32::MAX))?,
            update_integer(&mut settings.sparse_safe_len, args, 3, (0, i32::MAX))?,
        ];
        Ok(all.into_iter().collect())
    }),
    ("encode_max_depth", 1, |settings, args| {
        single_result(update_integer(&mut settings.write_depth_max, args, 1, (1, i32::MAX)))
    }),
    ("decode_max_depth", 1, |settings, args| {
        single_result(update_integer(&mut settings.read_depth_max, args, 1, (1, i32::MAX)))
    }),
    ("encode_number_precision", 1, |settings, args| {
        single_result(update_integer(&mut settings.number_precision, args, 1, (1, 14)))
    }),
    ("encode_keep_buffer", 1, |settings, args| {
        single_result(update_flag(&mut settings.keeps_buffer, args))
    }),
    ("encode_invalid_numbers", 1, |settings, args| {
        let is_null = matches!(args.value(1), Value::String(text) if &*text.as_bytes() == b"null");
        let mut is_written = settings.encodes_invalid_numbers == InvalidNumbers::Written;
        if is_null {
            settings.encodes_invalid_numbers = InvalidNumbers::Null;
        } else if !args.is_none(1) {
            update_flag(&mut is_written, args)?;
            settings.encodes_invalid_numbers =
                if is_written { InvalidNumbers::Written } else { InvalidNumbers::Refused };
        }
        single_result(match settings.encodes_invalid_numbers {
            InvalidNumbers::Null => args.create_string("null"),
            other => Ok(Value::Boolean(other == InvalidNumbers::Written)),
        })
    }),
    ("decode_invalid_numbers", 1, |settings, args| {
        single_result(update_flag(&mut settings.decodes_invalid_numbers, args))
    }),
];

fn single_result(value: Result<Value>) -> Result<MultiValue> {
    Ok(MultiValue::from_iter([value?]))
}

/// Sets a boolean setting from the first argument, if present.
fn update_flag(setting: &mut bool, args: &LuaArgs<'_>) -> Result<Value> {
    match args.value(1) {
        Value::Nil => {}
        Value::Boolean(is_on) => *setting = *is_on,
        _ => {
            let text = args.text(1)?;
            *setting = match &*text.as_bytes() {
                b"on" => true,
                b"off" => false,
                other => {
                    let other =
                        String::from_utf8_lossy(&other[..other.len().min(QUOTED_BYTES_MAX)]);
                    return Err(args.bad_argument(1, format_args!("invalid option '{other}'")));
                }
            };
        }
    }
    Ok(Value::Boolean(*setting))
}

/// Sets an integer setting, which must be within these bounds.
fn update_integer(
    setting: &mut i32,
    args: &LuaArgs<'_>,
    at: usize,
    (min, max): (i32, i32),
) -> Result<Value> {
    if !args.is_none(at) {
        let number = args.number(at)?.trunc();
        if !(f64::from(min)..=f64::from(max)).contains(&number) {
            // Redis always names the first argument.
            let reason = format!("expected integer between {min} and {max}");
            return Err(args.bad_argument(1, reason));
        }
        *setting = number as i32;
    }
    Ok(Value::Number(f64::from(*setting)))
}

/// Builds the library with these settings.
pub(super) fn library(lua: &Lua, settings: &Rc<Cell<CjsonSettings>>) -> Result<Table> {
    let cjson = lua.create_table()?;
    let used = settings.clone();
    let encode = lua.create_function(move |lua, values: MultiValue| {
        let args = LuaArgs::new(lua, "encode", values);
        if args.len() != 1 {
            return Err(args.bad_argument(1, "expected 1 argument"));
        }
        let mut out = OutputBuffer::new(lua);
        write::write(args.value(1), &used.get(), 0, &mut out)?;
        out.finish()
    })?;
    let used = settings.clone();
    let decode = lua.create_function(move |lua, values: MultiValue| {
        let args = LuaArgs::new(lua, "decode", values);
        if args.len() != 1 {
            return Err(args.bad_argument(1, "expected 1 argument"));
        }
        let text = args.text(1)?;
        let text = text.as_bytes();
        // Small values bypass Lua's memory limit, which is faster.
        create_values(lua, text.len(), || read::decode(lua, &text, &used.get()))
    })?;
    cjson.set("encode", encode)?;
    cjson.set("decode", decode)?;
    for (name, args_max, change) in SETTING_FUNCTIONS {
        let settings = settings.clone();
        let changes = move |lua: &Lua, values| {
            let args = LuaArgs::new(lua, name, values);
            if args.len() > args_max {
                return Err(args.bad_argument(args_max + 1, "found too many arguments"));
            }
            let mut changed = settings.get();
            let all = change(&mut changed, &args);
            settings.set(changed);
            all
        };
        cjson.set(name, lua.create_function(changes)?)?;
    }
    let new = |lua: &Lua, _: MultiValue| library(lua, &Rc::default());
    cjson.set("new", lua.create_function(new)?)?;
    cjson.set("null", Value::NULL)?;
    cjson.set("_NAME", "cjson")?;
    cjson.set("_VERSION", "2.1.0")?;
    Ok(cjson)
}
