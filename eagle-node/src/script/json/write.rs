//! The JSON encoder of `cjson.encode`.

use mlua::{Error, Result, Table, Value};

use super::{CjsonSettings, DEPTH_MAX, InvalidNumbers};
use crate::script::{arguments::type_name, output::OutputBuffer};

/// Formats a number like C's `%.*g`.
fn number_text(number: f64, digits: i32) -> String {
    let precision = |count: i32| usize::try_from(count).unwrap_or(0);
    let scientific = format!("{number:.*e}", precision(digits - 1));
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let trim = |text: &str| match text.contains('.') {
        true => text.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => text.to_owned(),
    };
    if (-4..digits).contains(&exponent) {
        return trim(&format!("{number:.*}", precision(digits - 1 - exponent)));
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", trim(mantissa), exponent.abs())
}

fn serialise_error(value: &Value, reason: &str) -> Error {
    Error::runtime(format!("Cannot serialise {}: {reason}", type_name(value)))
}

/// Encodes a value that is nested in `depth` tables.
pub(super) fn write(
    value: &Value,
    settings: &CjsonSettings,
    depth: i32,
    out: &mut OutputBuffer<'_>,
) -> Result<()> {
    match value {
        Value::Nil => out.put(b"null"),
        value if *value == Value::NULL => out.put(b"null"),
        Value::Boolean(is_true) => out.put(if *is_true { b"true" } else { b"false" }),
        // Such an integer is printed in full, without an exponent.
        Value::Integer(integer)
            if integer.unsigned_abs() < 10_u64.pow(settings.number_precision as u32) =>
        {
            out.put(itoa::Buffer::new().format(*integer).as_bytes())
        }
        Value::Integer(integer) => {
            out.put(number_text(*integer as f64, settings.number_precision).as_bytes())
        }
        Value::Number(number) if number.is_finite() => {
            out.put(number_text(*number, settings.number_precision).as_bytes())
        }
        Value::Number(number) => match settings.encodes_invalid_numbers {
            InvalidNumbers::Refused => Err(serialise_error(value, "must not be NaN or Inf")),
            InvalidNumbers::Null => out.put(b"null"),
            InvalidNumbers::Written if number.is_nan() => out.put(b"nan"),
            InvalidNumbers::Written if *number < 0.0 => out.put(b"-inf"),
            InvalidNumbers::Written => out.put(b"inf"),
        },
        Value::String(text) => write_text(&text.as_bytes(), out),
        Value::Table(table) => {
            let depth = depth + 1;
            if depth > settings.write_depth_max.min(DEPTH_MAX) {
                let line = format!("Cannot serialise, excessive nesting ({depth})");
                return Err(Error::runtime(line));
            }
            write_table(table, settings, depth, out)
        }
        other => Err(serialise_error(other, "type not supported")),
    }
}

fn write_text(mut text: &[u8], out: &mut OutputBuffer<'_>) -> Result<()> {
    let needs_escape = |byte: &u8| matches!(byte, b'"' | b'\\' | b'/' | 0..32 | 127);
    out.put(b"\"")?;
    while let Some(at) = text.iter().position(needs_escape) {
        out.put(&text[..at])?;
        match text[at] {
            byte @ (b'"' | b'\\' | b'/') => out.put(&[b'\\', byte]),
            8 => out.put(b"\\b"),
            9 => out.put(b"\\t"),
            10 => out.put(b"\\n"),
            12 => out.put(b"\\f"),
            13 => out.put(b"\\r"),
            byte => out.put(format!("\\u{byte:04x}").as_bytes()),
        }?;
        text = &text[at + 1..];
    }
    out.put(text)?;
    out.put(b"\"")
}

/// The length of a table as an array. `None` if it is an object: it has other keys, is empty, or is
/// sparse.
fn array_len(table: &Table, settings: &CjsonSettings) -> Result<Option<usize>> {
    let index = |key: Value| match key {
        Value::Integer(at) => usize::try_from(at).ok(),
        Value::Number(at) if at.fract() == 0.0 && at > 0.0 => Some(at as usize),
        _ => None,
    };
    let (mut len, mut count) = (0, 0_usize);
    for pair in table.pairs::<Value, Value>() {
        let Some(at) = index(pair?.0).filter(|at| *at > 0) else { return Ok(None) };
        len = len.max(at);
        count += 1;
    }
    let number = |setting: i32| usize::try_from(setting).unwrap_or(0);
    let is_sparse = settings.sparse_ratio > 0
        && len > count.saturating_mul(number(settings.sparse_ratio))
        && len > number(settings.sparse_safe_len);
    if is_sparse && !settings.converts_sparse {
        return Err(Error::runtime("Cannot serialise table: excessively sparse array"));
    }
    Ok((len > 0 && !is_sparse).then_some(len))
}

fn write_table(
    table: &Table,
    settings: &CjsonSettings,
    depth: i32,
    out: &mut OutputBuffer<'_>,
) -> Result<()> {
    if let Some(len) = array_len(table, settings)? {
        out.put(b"[")?;
        for at in 1..=len {
            if at > 1 {
                out.put(b",")?;
            }
            write(&table.raw_get(at)?, settings, depth, out)?;
        }
        return out.put(b"]");
    }
    out.put(b"{")?;
    for (at, pair) in table.pairs::<Value, Value>().enumerate() {
        let (key, value) = pair?;
        if at > 0 {
            out.put(b",")?;
        }
        match &key {
            Value::String(text) => write_text(&text.as_bytes(), out)?,
            Value::Integer(_) | Value::Number(_) => {
                out.put(b"\"")?;
                write(&key, settings, depth, out)?;
                out.put(b"\"")?;
            }
            _ => return Err(serialise_error(&key, "table key must be a number or string")),
        }
        out.put(b":")?;
        write(&value, settings, depth, out)?;
    }
    out.put(b"}")
}
