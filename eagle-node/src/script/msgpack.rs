//! The `cmsgpack` library: MessagePack encoding and decoding, compatible with Redis scripts.
//!
//! Follows `lua_cmsgpack.c` of Redis 7.2. Integral numbers are encoded as integers, and others as
//! 4-byte floats if that is lossless. A table with the keys 1 to n is an array, and so is an empty
//! one.

use mlua::{Error, Lua, MultiValue, Result, Table, Value};

use super::{arguments::RESULTS_MAX, engine::create_values, output::OutputBuffer};

/// The maximum nesting when encoding. Deeper tables become nil.
const DEPTH_MAX: usize = 16;
/// The maximum nesting when decoding.
const READ_DEPTH_MAX: usize = 100;

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    let pack = lua.create_function(|lua, values: MultiValue| {
        if values.is_empty() {
            return Err(Error::runtime(
                "bad argument #0 to 'pack' (MessagePack pack needs input.)",
            ));
        }
        let mut out = OutputBuffer::new(lua);
        values.iter().try_for_each(|value| write(value, 0, &mut out))?;
        out.finish()
    })?;
    let unpack = lua.create_function(|lua, bytes: mlua::LuaString| {
        let bytes = bytes.as_bytes();
        let (mut reader, mut values) = (MsgpackReader(&bytes), MultiValue::new());
        while !reader.0.is_empty() {
            push_result(&mut values, create_values(lua, bytes.len(), || reader.value(lua, 0))?)?;
        }
        Ok(values)
    })?;
    let unpack_some = |limit: Option<usize>| {
        lua.create_function(
            move |lua, (bytes, first, second): (mlua::LuaString, Option<usize>, Option<usize>)| {
                let (limit, offset) =
                    limit.map_or((first.unwrap_or(1), second), |limit| (limit, first));
                let bytes = bytes.as_bytes();
                let rest = bytes
                    .get(offset.unwrap_or(0)..)
                    .ok_or_else(|| Error::runtime("Start offset beyond input"))?;
                let (mut reader, mut values) = (MsgpackReader(rest), MultiValue::new());
                while !reader.0.is_empty() && values.len() < limit {
                    push_result(&mut values, reader.value(lua, 0)?)?;
                }
                // The offset to continue at, or -1 at the end.
                let next =
                    if reader.0.is_empty() { -1 } else { (bytes.len() - reader.0.len()) as i64 };
                values.push_front(Value::Number(next as f64));
                Ok(values)
            },
        )
    };
    library.set("pack", pack)?;
    library.set("unpack", unpack)?;
    library.set("unpack_one", unpack_some(Some(1))?)?;
    library.set("unpack_limit", unpack_some(None)?)?;
    library.set("_NAME", "cmsgpack")?;
    library.set("_VERSION", "lua-cmsgpack 0.4.0")?;
    library.set("_COPYRIGHT", "Copyright (C) 2012, Salvatore Sanfilippo")?;
    library.set("_DESCRIPTION", "MessagePack C implementation for Lua")?;
    Ok(library)
}

/// Adds a result of `unpack`.
fn push_result(values: &mut MultiValue, value: Value) -> Result<()> {
    if values.len() == RESULTS_MAX {
        return Err(Error::runtime(
            "stack overflow (too many return values at once; use unpack_one or unpack_limit \
             instead.)",
        ));
    }
    values.push_back(value);
    Ok(())
}

fn write(value: &Value, depth: usize, out: &mut OutputBuffer<'_>) -> Result<()> {
    match value {
        Value::Boolean(is_true) => out.put(&[if *is_true { 0xc3 } else { 0xc2 }]),
        Value::Integer(integer) => write_integer(*integer, out),
        Value::Number(number) if number.fract() == 0.0 && number.abs() < 9e18 => {
            write_integer(*number as i64, out)
        }
        Value::Number(number) if f64::from(*number as f32).to_bits() == number.to_bits() => {
            write_with_marker(0xca, &(*number as f32).to_be_bytes(), out)
        }
        Value::Number(number) => write_with_marker(0xcb, &number.to_be_bytes(), out),
        Value::String(text) => {
            let text = text.as_bytes();
            match text.len() {
                len @ 0..=31 => out.put(&[0xa0 | len as u8]),
                len @ 32..=0xff => out.put(&[0xd9, len as u8]),
                len => write_len(len, [0xda, 0xdb], out),
            }?;
            out.put(&text)
        }
        Value::Table(table) if depth < DEPTH_MAX => {
            let (pairs, len) = (table.pairs::<Value, Value>().count(), table.raw_len());
            let is_list = len == pairs;
            match pairs {
                count @ 0..=15 => out.put(&[if is_list { 0x90 } else { 0x80 } | count as u8]),
                count => write_len(count, if is_list { [0xdc, 0xdd] } else { [0xde, 0xdf] }, out),
            }?;
            if is_list {
                return (1..=len).try_for_each(|at| write(&table.raw_get(at)?, depth + 1, out));
            }
            table.pairs::<Value, Value>().try_for_each(|pair| {
                let (key, value) = pair?;
                write(&key, depth + 1, out)?;
                write(&value, depth + 1, out)
            })
        }
        _ => out.put(&[0xc0]),
    }
}

fn write_with_marker(marker: u8, bytes: &[u8], out: &mut OutputBuffer<'_>) -> Result<()> {
    out.put(&[marker])?;
    out.put(bytes)
}

/// Writes a type marker followed by a 2- or 4-byte length.
fn write_len(len: usize, markers: [u8; 2], out: &mut OutputBuffer<'_>) -> Result<()> {
    match u16::try_from(len) {
        Ok(len) => write_with_marker(markers[0], &len.to_be_bytes(), out),
        Err(_) => write_with_marker(markers[1], &(len as u32).to_be_bytes(), out),
    }
}

fn write_integer(number: i64, out: &mut OutputBuffer<'_>) -> Result<()> {
    let (marker, len) = match number {
        -32..=127 => return out.put(&[number as u8]),
        128..=0xff => (0xcc, 1),
        0x100..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -128..=-33 => (0xd0, 1),
        -0x8000..=-129 => (0xd1, 2),
        -0x8000_0000..=-0x8001 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    write_with_marker(marker, &number.to_be_bytes()[8 - len..], out)
}

struct MsgpackReader<'b>(&'b [u8]);

impl MsgpackReader<'_> {
    fn take(&mut self, len: usize) -> Result<&[u8]> {
        let (taken, rest) = self
            .0
            .split_at_checked(len)
            .ok_or_else(|| Error::runtime("Missing bytes in input."))?;
        self.0 = rest;
        Ok(taken)
    }

    fn unsigned(&mut self, len: usize) -> Result<u64> {
        Ok(self.take(len)?.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
    }

    fn signed(&mut self, len: usize) -> Result<i64> {
        let unused_bits = 64 - 8 * len as u32;
        Ok((self.unsigned(len)? << unused_bits) as i64 >> unused_bits)
    }

    fn value(&mut self, lua: &Lua, depth: usize) -> Result<Value> {
        if depth > READ_DEPTH_MAX {
            return Err(Error::runtime("too deep"));
        }
        let first = self.unsigned(1)? as u8;
        let number = |number: f64| Ok(Value::Number(number));
        match first {
            0..=0x7f => number(f64::from(first)),
            0xe0..=0xff => number(f64::from(first as i8)),
            0xc0 => Ok(Value::Nil),
            0xc2 | 0xc3 => Ok(Value::Boolean(first == 0xc3)),
            0xca => number(f64::from(f32::from_bits(self.unsigned(4)? as u32))),
            0xcb => number(f64::from_bits(self.unsigned(8)?)),
            0xcc..=0xcf => number(self.unsigned(1 << (first - 0xcc))? as f64),
            0xd0..=0xd3 => number(self.signed(1 << (first - 0xd0))? as f64),
            0xa0..=0xbf => self.text(lua, usize::from(first & 31)),
            0xc4 | 0xd9 => self.sized_text(lua, 1),
            0xc5 | 0xda => self.sized_text(lua, 2),
            0xc6 | 0xdb => self.sized_text(lua, 4),
            0x90..=0x9f => self.list(lua, usize::from(first & 15), depth),
            0x80..=0x8f => self.map(lua, usize::from(first & 15), depth),
            0xdc | 0xdd => {
                let len = self.unsigned(if first == 0xdc { 2 } else { 4 })? as usize;
                self.list(lua, len, depth)
            }
            0xde | 0xdf => {
                let len = self.unsigned(if first == 0xde { 2 } else { 4 })? as usize;
                self.map(lua, len, depth)
            }
            _ => Err(Error::runtime("Bad data format in input.")),
        }
    }

    fn sized_text(&mut self, lua: &Lua, bytes: usize) -> Result<Value> {
        let len = self.unsigned(bytes)? as usize;
        self.text(lua, len)
    }

    fn text(&mut self, lua: &Lua, len: usize) -> Result<Value> {
        lua.create_string(self.take(len)?).map(Value::String)
    }

    fn list(&mut self, lua: &Lua, len: usize, depth: usize) -> Result<Value> {
        let table = lua.create_table()?;
        for at in 1..=len {
            table.raw_set(at, self.value(lua, depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn map(&mut self, lua: &Lua, len: usize, depth: usize) -> Result<Value> {
        let table = lua.create_table()?;
        for _ in 0..len {
            table.raw_set(self.value(lua, depth + 1)?, self.value(lua, depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }
}
