//! The `cjson` library: JSON encoding and decoding, compatible with Redis scripts.
//!
//! Slashes are escaped, numbers have 14 digits, and an empty table is an object. A script can
//! change some of these settings until it ends. The result of `cjson.new` has its own
//! [`CjsonSettings`].
//!
//! Defaults and error messages match those of lua-cjson 2.1.

mod read;
mod write;

use std::ffi::{CStr, c_int};

use mlua::{Lua, Table};

use super::stack::{
    LuaStack, StackIndex, StackValue, json_settings,
    native::{self, LuaArgs, NativeFunction, NativeResult},
    output::OutputBuffer,
};

/// The hard cap on nesting, regardless of a script's settings, because each level uses stack.
const DEPTH_MAX: i32 = 4000;
/// The maximum bytes of an invalid option that its error quotes.
const QUOTED_BYTES_MAX: usize = 128;
/// The field of a metatable that makes a table an array, even if it is empty.
const ARRAY_FLAG: &CStr = c"__is_cjson_array";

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
    /// Decoded arrays get a metatable with [`ARRAY_FLAG`].
    marks_arrays: bool,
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
            marks_arrays: false,
        }
    }
}

/// The functions of a library.
const FUNCTIONS: &[NativeFunction] = &[
    (c"encode", |args| {
        let settings = single_argument_settings(args)?;
        OutputBuffer::build(args.stack, |out| write::write(args.stack, 1, &settings, 0, out))
    }),
    (c"decode", |args| {
        let settings = single_argument_settings(args)?;
        read::decode(args.stack, args.text(1)?, &settings).map(|()| 1)
    }),
    (c"encode_sparse_array", |args| {
        update(args, 3, |settings| {
            update_flag(&mut settings.converts_sparse, args)?;
            update_integer(&mut settings.sparse_ratio, args, 2, (0, i32::MAX))?;
            update_integer(&mut settings.sparse_safe_len, args, 3, (0, i32::MAX))
        })
    }),
    (c"encode_max_depth", |args| {
        update(args, 1, |settings| {
            update_integer(&mut settings.write_depth_max, args, 1, (1, i32::MAX))
        })
    }),
    (c"decode_max_depth", |args| {
        update(args, 1, |settings| {
            update_integer(&mut settings.read_depth_max, args, 1, (1, i32::MAX))
        })
    }),
    (c"encode_number_precision", |args| {
        update(args, 1, |settings| update_integer(&mut settings.number_precision, args, 1, (1, 14)))
    }),
    (c"encode_keep_buffer", |args| {
        update(args, 1, |settings| update_flag(&mut settings.keeps_buffer, args))
    }),
    (c"encode_invalid_numbers", |args| {
        update(args, 1, |settings| {
            update_invalid_numbers(&mut settings.encodes_invalid_numbers, args)
        })
    }),
    (c"decode_invalid_numbers", |args| {
        update(args, 1, |settings| update_flag(&mut settings.decodes_invalid_numbers, args))
    }),
    (c"decode_array_with_array_mt", |args| {
        update(args, 1, |settings| update_flag(&mut settings.marks_arrays, args))
    }),
    (c"new", new_library),
];

fn new_library(args: LuaArgs<'_>) -> NativeResult<c_int> {
    json_settings::push_library(args.stack, FUNCTIONS);
    add_constants(args.stack);
    Ok(1)
}

/// The settings for a function that takes exactly one argument.
fn single_argument_settings(args: LuaArgs<'_>) -> NativeResult<CjsonSettings> {
    if args.count != 1 {
        return Err(args.bad_argument(1, "expected 1 argument"));
    }
    Ok(json_settings::of(args).get())
}

/// Runs a function that updates `count` settings from its arguments, and pushes their new values.
fn update(
    args: LuaArgs<'_>,
    count: c_int,
    change: impl FnOnce(&mut CjsonSettings) -> NativeResult<()>,
) -> NativeResult<c_int> {
    if args.count > count {
        return Err(args.bad_argument(count + 1, "found too many arguments"));
    }
    let mut settings = json_settings::of(args).get();
    let changed = change(&mut settings);
    json_settings::of(args).set(settings);
    changed.map(|()| count)
}

/// Sets a boolean setting from the first argument, if present.
fn update_flag(setting: &mut bool, args: LuaArgs<'_>) -> NativeResult<()> {
    *setting = match args.stack.get(1) {
        StackValue::Nil => *setting,
        StackValue::Boolean(is_on) => is_on,
        _ => match args.text(1)? {
            b"on" => true,
            b"off" => false,
            other => {
                let other = String::from_utf8_lossy(&other[..other.len().min(QUOTED_BYTES_MAX)]);
                return Err(args.bad_argument(1, format_args!("invalid option '{other}'")));
            }
        },
    };
    args.stack.push_boolean(*setting);
    Ok(())
}

/// Sets an integer setting, which must be within these bounds.
fn update_integer(
    setting: &mut i32,
    args: LuaArgs<'_>,
    at: StackIndex,
    (min, max): (i32, i32),
) -> NativeResult<()> {
    if !args.is_none(at) {
        let number = args.integer(at)?;
        if !(min..=max).contains(&number) {
            // Redis always names the first argument.
            let reason = format!("expected integer between {min} and {max}");
            return Err(args.bad_argument(1, reason));
        }
        *setting = number;
    }
    args.stack.push_number(f64::from(*setting));
    Ok(())
}

fn update_invalid_numbers(setting: &mut InvalidNumbers, args: LuaArgs<'_>) -> NativeResult<()> {
    let is_null = match args.stack.get(1) {
        StackValue::Nil => *setting == InvalidNumbers::Null,
        StackValue::Text => args.text(1)? == b"null",
        _ => false,
    };
    if is_null {
        *setting = InvalidNumbers::Null;
        args.stack.push_text(b"null");
        return Ok(());
    }
    let mut is_written = *setting == InvalidNumbers::Written;
    update_flag(&mut is_written, args)?;
    *setting = if is_written { InvalidNumbers::Written } else { InvalidNumbers::Refused };
    Ok(())
}

/// Builds the library that has the engine's settings.
pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    native::create_table(lua, |stack| {
        native::push_library(stack, FUNCTIONS);
        add_constants(stack);
    })
}

/// Completes the library at the top of the stack.
fn add_constants(stack: &LuaStack) {
    stack.push_null();
    stack.set_field(-2, c"null");
    for (name, text) in [(c"_NAME", "cjson"), (c"_VERSION", "2.1.0")] {
        stack.push_text(text.as_bytes());
        stack.set_field(-2, name);
    }
}
