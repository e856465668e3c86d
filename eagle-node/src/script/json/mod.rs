//! `cjson`: JSON as scripts of Redis write and read it.
//!
//! A slash is escaped, numbers have 14 digits, and an empty table is an object. A script may change
//! some of that, until it ends. What `cjson.new` returns has [`Settings`] of its own.
//!
//! From: lua-cjson 2.1, with its defaults and its errors.

mod read;
mod write;

use std::{cell::Cell, rc::Rc};

use mlua::{Lua, MultiValue, Result, Table, Value};

use super::{arguments::Arguments, engine::handing_over, output::Output};

/// Tables within tables, whatever a script has set: each level takes some of the stack.
const DEPTH_MAX: i32 = 4000;
/// Bytes of a wrong option that its error quotes.
const QUOTED_BYTES_MAX: usize = 128;

/// What a script may change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Settings {
    /// Lists with large gaps are objects, not errors.
    converts_sparse: bool,
    /// A list has large gaps if it is longer than its values times this. 0: no list has.
    sparse_ratio: i32,
    /// But a list up to this length never has.
    sparse_safe: i32,
    write_depth_max: i32,
    read_depth_max: i32,
    digits: i32,
    keeps_buffer: bool,
    writes_invalid: Invalid,
    reads_invalid: bool,
}

/// What becomes of numbers that JSON has not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Invalid {
    Refused,
    Written,
    Null,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            converts_sparse: false,
            sparse_ratio: 2,
            sparse_safe: 10,
            write_depth_max: 1000,
            read_depth_max: 1000,
            digits: 14,
            keeps_buffer: true,
            writes_invalid: Invalid::Refused,
            reads_invalid: true,
        }
    }
}

/// Changes settings by arguments, and returns them.
type Change = fn(&mut Settings, &Arguments<'_>) -> Result<MultiValue>;

const CHANGES: [(&str, usize, Change); 7] = [
    ("encode_sparse_array", 3, |settings, args| {
        let all = [
            flag(&mut settings.converts_sparse, args)?,
            integer(&mut settings.sparse_ratio, args, 2, (0, i32::MAX))?,
            integer(&mut settings.sparse_safe, args, 3, (0, i32::MAX))?,
        ];
        Ok(all.into_iter().collect())
    }),
    ("encode_max_depth", 1, |settings, args| {
        one(integer(&mut settings.write_depth_max, args, 1, (1, i32::MAX)))
    }),
    ("decode_max_depth", 1, |settings, args| {
        one(integer(&mut settings.read_depth_max, args, 1, (1, i32::MAX)))
    }),
    ("encode_number_precision", 1, |settings, args| {
        one(integer(&mut settings.digits, args, 1, (1, 14)))
    }),
    ("encode_keep_buffer", 1, |settings, args| one(flag(&mut settings.keeps_buffer, args))),
    ("encode_invalid_numbers", 1, |settings, args| {
        let is_null = matches!(args.value(1), Value::String(text) if &*text.as_bytes() == b"null");
        let mut is_written = settings.writes_invalid == Invalid::Written;
        if is_null {
            settings.writes_invalid = Invalid::Null;
        } else if !args.is_none(1) {
            flag(&mut is_written, args)?;
            settings.writes_invalid = if is_written { Invalid::Written } else { Invalid::Refused };
        }
        one(match settings.writes_invalid {
            Invalid::Null => args.text_of("null"),
            other => Ok(Value::Boolean(other == Invalid::Written)),
        })
    }),
    ("decode_invalid_numbers", 1, |settings, args| one(flag(&mut settings.reads_invalid, args))),
];

fn one(value: Result<Value>) -> Result<MultiValue> {
    Ok(MultiValue::from_iter([value?]))
}

/// Changes a setting by the first argument, if there is any.
fn flag(setting: &mut bool, args: &Arguments<'_>) -> Result<Value> {
    match args.value(1) {
        Value::Nil => {}
        Value::Boolean(is) => *setting = *is,
        _ => {
            let text = args.text(1)?;
            *setting = match &*text.as_bytes() {
                b"on" => true,
                b"off" => false,
                other => {
                    let other =
                        String::from_utf8_lossy(&other[..other.len().min(QUOTED_BYTES_MAX)]);
                    return Err(args.bad(1, format_args!("invalid option '{other}'")));
                }
            };
        }
    }
    Ok(Value::Boolean(*setting))
}

/// The same for a number within these bounds.
fn integer(
    setting: &mut i32,
    args: &Arguments<'_>,
    at: usize,
    (min, max): (i32, i32),
) -> Result<Value> {
    if !args.is_none(at) {
        let number = args.number(at)?.trunc();
        if !(f64::from(min)..=f64::from(max)).contains(&number) {
            // Redis always names the first argument.
            let why = format!("expected integer between {min} and {max}");
            return Err(args.bad(1, why));
        }
        *setting = number as i32;
    }
    Ok(Value::Number(f64::from(*setting)))
}

/// The library, with these settings.
pub(super) fn library(lua: &Lua, settings: &Rc<Cell<Settings>>) -> Result<Table> {
    let cjson = lua.create_table()?;
    let used = settings.clone();
    let encode = lua.create_function(move |lua, values: MultiValue| {
        let args = Arguments::new(lua, "encode", values);
        if args.len() != 1 {
            return Err(args.bad(1, "expected 1 argument"));
        }
        let mut out = Output::new(lua);
        write::write(args.value(1), &used.get(), 0, &mut out)?;
        out.finish()
    })?;
    let used = settings.clone();
    let decode = lua.create_function(move |lua, values: MultiValue| {
        let args = Arguments::new(lua, "decode", values);
        if args.len() != 1 {
            return Err(args.bad(1, "expected 1 argument"));
        }
        let text = args.text(1)?;
        let text = text.as_bytes();
        handing_over(lua, text.len(), || read::value_of(lua, &text, &used.get()))
    })?;
    cjson.set("encode", encode)?;
    cjson.set("decode", decode)?;
    for (name, most, change) in CHANGES {
        let settings = settings.clone();
        let changes = move |lua: &Lua, values| {
            let args = Arguments::new(lua, name, values);
            if args.len() > most {
                return Err(args.bad(most + 1, "found too many arguments"));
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
