//! The `cmsgpack` library: MessagePack encoding and decoding, compatible with Redis scripts.
//!
//! The bytes are the same as in Redis 7.2. Integral numbers are encoded as integers, and others as
//! 4-byte floats if that is lossless. A table with the keys 1 to n is an array, and so is an empty
//! one.

use std::ffi::c_int;

use mlua::{Lua, Table};

use super::{
    stack::{
        LuaStack, StackIndex, StackValue,
        native::{self, LuaArgs, NativeError, NativeFunction, NativeResult, VALUES_MAX},
        output::OutputBuffer,
    },
    values::{exact_integer, truncate},
};

/// The maximum nesting when encoding. Deeper tables become nil.
const DEPTH_MAX: c_int = 16;
/// The maximum nesting when decoding.
const READ_DEPTH_MAX: usize = 100;

const FUNCTIONS: &[NativeFunction] = &[
    (c"pack", pack),
    (c"unpack", |args| MsgpackReader(args.text(1)?).push_values(args.stack, usize::MAX)),
    (c"unpack_one", |args| unpack_some(args, 1, 2)),
    (c"unpack_limit", |args| unpack_some(args, truncate(args.number(2)?), 3)),
];

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = native::library(lua, FUNCTIONS)?;
    library.set("_NAME", "cmsgpack")?;
    library.set("_VERSION", "lua-cmsgpack 0.4.0")?;
    library.set("_COPYRIGHT", "The EagleDB authors")?;
    library.set("_DESCRIPTION", "MessagePack for scripts, compatible with lua-cmsgpack")?;
    Ok(library)
}

fn pack(args: LuaArgs<'_>) -> NativeResult<c_int> {
    let stack = args.stack;
    if args.count == 0 {
        return Err(args.bad_argument(0, "MessagePack pack needs input."));
    }
    // Each level of a map takes a key and a value.
    if args.count > VALUES_MAX || !stack.reserve(2 * DEPTH_MAX + 2) {
        return Err(args.bad_argument(0, "Too many arguments for MessagePack pack."));
    }
    OutputBuffer::build(stack, |out| (1..=args.count).try_for_each(|at| write(stack, at, 0, out)))
}

/// Returns the offset to continue at, or -1 at the end, and then up to `limit` values. If both the
/// limit and the offset are 0, it is the same as `unpack`.
fn unpack_some(args: LuaArgs<'_>, limit: i64, offset_at: StackIndex) -> NativeResult<c_int> {
    let offset = if args.is_none(offset_at) { 0 } else { truncate(args.number(offset_at)?) };
    let bytes = args.text(1)?;
    // Redis' messages have the low 32 bits of the offset.
    let (len, shown) = (bytes.len(), offset as i32);
    let (Ok(offset), Ok(limit)) = (usize::try_from(offset), usize::try_from(limit)) else {
        // This one has the length in place of the limit.
        return Err(NativeError::new(format_args!(
            "Invalid request to unpack with offset of {shown} and limit of {len}."
        )));
    };
    let mut reader = MsgpackReader(bytes.get(offset..).ok_or_else(|| {
        NativeError::new(format_args!("Start offset {shown} greater than input length {len}."))
    })?);
    if (offset, limit) == (0, 0) {
        return reader.push_values(args.stack, usize::MAX);
    }
    let count = reader.push_values(args.stack, limit)?;
    let next = if reader.0.is_empty() { -1.0 } else { (len - reader.0.len()) as f64 };
    args.stack.push_number(next);
    args.stack.insert(args.count + 1);
    Ok(count + 1)
}

fn write(
    stack: &LuaStack,
    at: StackIndex,
    depth: c_int,
    out: &mut OutputBuffer<'_>,
) -> NativeResult<()> {
    match stack.get(at) {
        StackValue::Boolean(is_true) => out.put(&[if is_true { 0xc3 } else { 0xc2 }]),
        StackValue::Number(number) => match exact_integer(number) {
            Some(integer) => write_integer(integer, out),
            None if f64::from(number as f32) == number => {
                write_with_marker(0xca, &(number as f32).to_be_bytes(), out)
            }
            None => write_with_marker(0xcb, &number.to_be_bytes(), out),
        },
        StackValue::Text => stack.with_text(at, |text| {
            match text.len() {
                len @ 0..=31 => out.put(&[0xa0 | len as u8]),
                len @ 32..=0xff => out.put(&[0xd9, len as u8]),
                len => write_len(len, [0xda, 0xdb], out),
            }?;
            out.put(text)
        }),
        StackValue::Table if depth < DEPTH_MAX => write_table(stack, at, depth + 1, out),
        _ => out.put(&[0xc0]),
    }
}

fn write_table(
    stack: &LuaStack,
    table: StackIndex,
    depth: c_int,
    out: &mut OutputBuffer<'_>,
) -> NativeResult<()> {
    let (count, first_free) = (stack.count_entries(table), stack.top() + 1);
    // The length of the table would not tell, because it may lie beyond a gap.
    let is_list = (1..=count as c_int).all(|index| {
        stack.push_element(table, index);
        let is_present = !stack.is_nil(-1);
        stack.pop();
        is_present
    });
    match count {
        0..=15 => out.put(&[if is_list { 0x90 } else { 0x80 } | count as u8]),
        _ => write_len(count, if is_list { [0xdc, 0xdd] } else { [0xde, 0xdf] }, out),
    }?;
    if is_list {
        for index in 1..=count as c_int {
            stack.push_element(table, index);
            write(stack, first_free, depth, out)?;
            stack.pop();
        }
        return Ok(());
    }
    stack.push_nil();
    while stack.next_entry(table) {
        write(stack, first_free, depth, out)?;
        write(stack, first_free + 1, depth, out)?;
        stack.pop();
    }
    Ok(())
}

fn write_with_marker(marker: u8, bytes: &[u8], out: &mut OutputBuffer<'_>) -> NativeResult<()> {
    out.put(&[marker])?;
    out.put(bytes)
}

/// Writes a type marker followed by a 2- or 4-byte length.
fn write_len(len: usize, markers: [u8; 2], out: &mut OutputBuffer<'_>) -> NativeResult<()> {
    match u16::try_from(len) {
        Ok(len) => write_with_marker(markers[0], &len.to_be_bytes(), out),
        Err(_) => write_with_marker(markers[1], &(len as u32).to_be_bytes(), out),
    }
}

fn write_integer(number: i64, out: &mut OutputBuffer<'_>) -> NativeResult<()> {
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
    fn take(&mut self, len: usize) -> NativeResult<&[u8]> {
        let (taken, rest) = self
            .0
            .split_at_checked(len)
            .ok_or_else(|| NativeError::new("Missing bytes in input."))?;
        self.0 = rest;
        Ok(taken)
    }

    fn unsigned(&mut self, len: usize) -> NativeResult<u64> {
        Ok(self.take(len)?.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
    }

    fn signed(&mut self, len: usize) -> NativeResult<i64> {
        let unused_bits = 64 - 8 * len as u32;
        Ok((self.unsigned(len)? << unused_bits) as i64 >> unused_bits)
    }

    /// Pushes up to `limit` values, and returns their number.
    fn push_values(&mut self, stack: &LuaStack, limit: usize) -> NativeResult<c_int> {
        let mut count = 0;
        while !self.0.is_empty() && (count as usize) < limit {
            reserve(stack)?;
            self.push_value(stack, 0)?;
            count += 1;
        }
        Ok(count)
    }

    fn push_value(&mut self, stack: &LuaStack, depth: usize) -> NativeResult<()> {
        if depth > READ_DEPTH_MAX {
            return Err(NativeError::new("too deep"));
        }
        let first = self.unsigned(1)? as u8;
        match first {
            0..=0x7f => stack.push_number(first.into()),
            0xe0..=0xff => stack.push_number((first as i8).into()),
            0xc0 => stack.push_nil(),
            0xc2 | 0xc3 => stack.push_boolean(first == 0xc3),
            0xca => stack.push_number(f32::from_bits(self.unsigned(4)? as u32).into()),
            0xcb => stack.push_number(f64::from_bits(self.unsigned(8)?)),
            0xcc..=0xcf => stack.push_number(self.unsigned(1 << (first - 0xcc))? as f64),
            0xd0..=0xd3 => stack.push_number(self.signed(1 << (first - 0xd0))? as f64),
            0xa0..=0xbf => self.push_text(stack, u64::from(first & 31))?,
            0xc4..=0xc6 | 0xd9..=0xdb => {
                let len = self.unsigned(1 << (first - if first < 0xd9 { 0xc4 } else { 0xd9 }))?;
                self.push_text(stack, len)?;
            }
            0x80..=0x9f => self.push_table(stack, u64::from(first & 15), first >= 0x90, depth)?,
            0xdc..=0xdf => {
                let len = self.unsigned(2 << (first & 1))?;
                self.push_table(stack, len, first < 0xde, depth)?;
            }
            _ => return Err(NativeError::new("Bad data format in input.")),
        }
        Ok(())
    }

    fn push_text(&mut self, stack: &LuaStack, len: u64) -> NativeResult<()> {
        stack.push_text(self.take(len as usize)?);
        Ok(())
    }

    /// The table grows as in Redis, since the order of `pairs` and the result of `#` depend on it.
    fn push_table(
        &mut self,
        stack: &LuaStack,
        len: u64,
        is_list: bool,
        depth: usize,
    ) -> NativeResult<()> {
        reserve(stack)?;
        stack.push_table(0, 0);
        for index in 1..=len {
            self.push_value(stack, depth + 1)?;
            if is_list {
                // The memory limit ends a list long before its index overflows.
                stack.set_element(-2, index as c_int);
            } else {
                self.push_value(stack, depth + 1)?;
                stack.set_entry(-3);
            }
        }
        Ok(())
    }
}

/// Makes room for a table, a key and a value.
fn reserve(stack: &LuaStack) -> NativeResult<()> {
    const TOO_MANY: &str = "stack overflow (too many return values at once; use unpack_one or \
                            unpack_limit instead.)";
    if stack.reserve(3) { Ok(()) } else { Err(NativeError::new(TOO_MANY)) }
}
