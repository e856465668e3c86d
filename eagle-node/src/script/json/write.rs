//! The JSON encoder of `cjson.encode`.

use std::ffi::c_int;

use super::{ARRAY_FLAG, CjsonSettings, DEPTH_MAX, InvalidNumbers};
use crate::script::stack::{
    LuaStack, StackIndex, StackValue,
    native::{NativeError, NativeResult},
    output::OutputBuffer,
};

/// The most decimals of a number that is formatted with integer arithmetic.
const DECIMALS_MAX: usize = 4;
/// The longest text of a finite number with 14 digits.
const NUMBER_TEXT_MAX: usize = 24;

/// For each byte of a string, the character after its backslash, or 0 if it needs no escape.
const ESCAPES: [u8; 256] = {
    let mut escapes = [0; 256];
    let mut control = 0;
    while control < 32 {
        escapes[control] = b'u';
        control += 1;
    }
    (escapes[8], escapes[9], escapes[10]) = (b'b', b't', b'n');
    (escapes[12], escapes[13], escapes[127]) = (b'f', b'r', b'u');
    (escapes[0x22], escapes[0x2f], escapes[0x5c]) = (b'"', b'/', b'\\');
    escapes
};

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

/// The same without an allocation, if the number is exactly what a few decimals give.
fn short_number_text(number: f64, digits: i32, text: &mut [u8; NUMBER_TEXT_MAX]) -> Option<&[u8]> {
    let (decimals, mut scaled) = (0..=DECIMALS_MAX).find_map(|decimals| {
        let scale = f64::from(10_u32.pow(decimals as u32));
        let scaled = (number.abs() * scale + 0.5) as i64;
        (scaled as f64 / scale == number.abs()).then_some((decimals, scaled))
    })?;
    if scaled >= 10_i64.pow(digits as u32) {
        return None;
    }
    let mut start = text.len();
    let mut prepend = |byte| {
        start -= 1;
        text[start] = byte;
    };
    for written in 1.. {
        prepend(b'0' + (scaled % 10) as u8);
        scaled /= 10;
        if written == decimals {
            prepend(b'.');
        } else if written > decimals && scaled == 0 {
            break;
        }
    }
    if number.is_sign_negative() {
        prepend(b'-');
    }
    Some(&text[start..])
}

fn serialise_error(type_name: &str, reason: &str) -> NativeError {
    NativeError::new(format_args!("Cannot serialise {type_name}: {reason}"))
}

/// Encodes a value that is nested in `depth` tables. It is at the top of the stack.
pub(super) fn write(
    stack: &LuaStack,
    at: StackIndex,
    settings: &CjsonSettings,
    depth: i32,
    out: &mut OutputBuffer<'_>,
) -> NativeResult<()> {
    match stack.get(at) {
        StackValue::Nil | StackValue::Null => out.put(b"null"),
        StackValue::Boolean(true) => out.put(b"true"),
        StackValue::Boolean(false) => out.put(b"false"),
        StackValue::Number(number) => write_number(number, settings, out),
        StackValue::Text => stack.with_text(at, |text| write_text(text, out)),
        StackValue::Table => {
            let depth = depth + 1;
            if depth > settings.write_depth_max.min(DEPTH_MAX) || !stack.reserve(3) {
                let line = format!("Cannot serialise, excessive nesting ({depth})");
                return Err(NativeError::new(line));
            }
            write_table(stack, at, settings, depth, out)
        }
        StackValue::Other => Err(serialise_error(stack.type_name(at), "type not supported")),
    }
}

fn write_number(
    number: f64,
    settings: &CjsonSettings,
    out: &mut OutputBuffer<'_>,
) -> NativeResult<()> {
    let (digits, mut buffer) = (settings.number_precision, [0; NUMBER_TEXT_MAX]);
    out.put(match settings.encodes_invalid_numbers {
        _ if number.is_finite() => match short_number_text(number, digits, &mut buffer) {
            Some(text) => text,
            None => {
                // The string is dropped before the script can yield.
                let text = number_text(number, digits);
                buffer[..text.len()].copy_from_slice(text.as_bytes());
                &buffer[..text.len()]
            }
        },
        InvalidNumbers::Refused => return Err(serialise_error("number", "must not be NaN or Inf")),
        InvalidNumbers::Null => b"null",
        InvalidNumbers::Written if number.is_nan() => b"nan",
        InvalidNumbers::Written if number < 0.0 => b"-inf",
        InvalidNumbers::Written => b"inf",
    })
}

fn write_text(mut text: &[u8], out: &mut OutputBuffer<'_>) -> NativeResult<()> {
    let digit = |half: u8| b"0123456789abcdef"[usize::from(half)];
    out.put(b"\"")?;
    while let Some(at) = text.iter().position(|byte| ESCAPES[usize::from(*byte)] != 0) {
        out.put(&text[..at])?;
        let byte = text[at];
        match ESCAPES[usize::from(byte)] {
            b'u' => out.put(&[b'\\', b'u', b'0', b'0', digit(byte >> 4), digit(byte & 15)]),
            escape => out.put(&[b'\\', escape]),
        }?;
        text = &text[at + 1..];
    }
    out.put(text)?;
    out.put(b"\"")
}

/// The length of the table at the top as an array. `None` if it is an object: it has other keys, is
/// empty, or is sparse, and is not marked as an array.
fn array_len(
    stack: &LuaStack,
    table: StackIndex,
    settings: &CjsonSettings,
) -> NativeResult<Option<usize>> {
    if stack.has_meta_flag(table, ARRAY_FLAG) {
        return Ok(Some(stack.len_of(table)));
    }
    let (mut len, mut count) = (0, 0_usize);
    stack.push_nil();
    while stack.next_entry(table) {
        stack.pop();
        match stack.get(-1) {
            StackValue::Number(at)
                if at >= 1.0 && (at as i64 as f64 == at || at.fract() == 0.0) =>
            {
                len = len.max(at as usize);
            }
            _ => {
                stack.pop();
                return Ok(None);
            }
        }
        count += 1;
    }
    let number = |setting: i32| usize::try_from(setting).unwrap_or(0);
    let is_sparse = settings.sparse_ratio > 0
        && len > count.saturating_mul(number(settings.sparse_ratio))
        && len > number(settings.sparse_safe_len);
    if is_sparse && !settings.converts_sparse {
        return Err(serialise_error("table", "excessively sparse array"));
    }
    Ok((len > 0 && !is_sparse).then_some(len))
}

fn write_table(
    stack: &LuaStack,
    table: StackIndex,
    settings: &CjsonSettings,
    depth: i32,
    out: &mut OutputBuffer<'_>,
) -> NativeResult<()> {
    if let Some(len) = array_len(stack, table, settings)? {
        // The memory limit ends an array long before its index overflows.
        for index in 1..=c_int::try_from(len).unwrap_or(c_int::MAX) {
            out.put(&[if index == 1 { b'[' } else { b',' }])?;
            stack.push_element(table, index);
            write(stack, table + 1, settings, depth, out)?;
            stack.pop();
        }
        return out.put(if len == 0 { b"[]" } else { b"]" });
    }
    out.put(b"{")?;
    stack.push_nil();
    let mut is_first = true;
    while stack.next_entry(table) {
        if !std::mem::take(&mut is_first) {
            out.put(b",")?;
        }
        match stack.get(table + 1) {
            StackValue::Text => stack.with_text(table + 1, |text| write_text(text, out))?,
            StackValue::Number(number) => {
                out.put(b"\"")?;
                write_number(number, settings, out)?;
                out.put(b"\"")?;
            }
            _ => {
                let type_name = stack.type_name(table + 1);
                return Err(serialise_error(type_name, "table key must be a number or string"));
            }
        }
        out.put(b":")?;
        write(stack, table + 2, settings, depth, out)?;
        stack.pop();
    }
    out.put(b"}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formatters_of_numbers_agree() {
        // Integers and decimals of all magnitudes, with every precision.
        let (mut rng, mut short_count) = (fastrand::Rng::with_seed(1), 0);
        for _ in 0..30_000 {
            let number = (rng.i64(..) >> rng.u32(..64)) as f64 / 10_f64.powi(rng.i32(0..7));
            let (number, digits) = (if rng.bool() { number } else { -number }, rng.i32(1..=14));
            let expected = number_text(number, digits);
            assert!(expected.len() <= NUMBER_TEXT_MAX);
            if let Some(text) = short_number_text(number, digits, &mut [0; NUMBER_TEXT_MAX]) {
                assert_eq!(String::from_utf8_lossy(text), expected, "{number} with {digits}");
                short_count += 1;
            }
        }
        assert!(short_count > 5000, "{short_count}");
    }
}
