//! The `struct` library: packs numbers and strings into the bytes of a C struct, as described by a
//! format string.
//!
//! | format                     | meaning                                                         |
//! | -------------------------- | --------------------------------------------------------------- |
//! | `<` `>`                    | little-endian or big-endian                                     |
//! | `!` and a size             | numbers are aligned to their size, up to this maximum           |
//! | `b` `h` `l` `i` and a size | integers of 1, 2, 8 and 4 bytes; capitals are unsigned          |
//! | `T` `f` `d`                | a size (8 bytes), floating point numbers of 4 and 8 bytes       |
//! | `s` `c` and a length       | a NUL-terminated or fixed-length string; `c0`: the last number is the length |
//! | `x`                        | a zero byte                                                     |
//!
//! Follows `lua_struct.c` of Redis 7.2.

use mlua::{Error, Lua, MultiValue, Result, Table, Value};

use super::{
    arguments::{LuaArgs, RESULTS_MAX},
    output::OutputBuffer,
};

/// The maximum size of an integer. Only 8 of its bytes are significant.
const INTEGER_BYTES_MAX: usize = 32;
/// The largest alignment that a C struct needs on this platform.
const ALIGN_MAX: usize = 8;

#[derive(Clone, Copy)]
enum FormatItem {
    Integer {
        len: usize,
        is_signed: bool,
    },
    Float,
    Double,
    /// A NUL-terminated string.
    CString,
    Bytes(usize),
    Padding,
}

/// A parser for a format string.
struct FormatParser<'f> {
    spec: &'f [u8],
    at: usize,
    is_little: bool,
    align: usize,
}

impl<'f> FormatParser<'f> {
    fn new(spec: &'f [u8]) -> Self {
        Self { spec, at: 0, is_little: true, align: 1 }
    }

    /// Parses the size at the current position.
    fn size(&mut self, default: usize) -> Result<usize> {
        let digits = self.spec[self.at..].iter().take_while(|byte| byte.is_ascii_digit());
        let digits = &self.spec[self.at..self.at + digits.count()];
        self.at += digits.len();
        if digits.is_empty() {
            return Ok(default);
        }
        let size = std::str::from_utf8(digits).ok().and_then(|text| text.parse::<i32>().ok());
        let size = size.ok_or_else(|| Error::runtime("integral size overflow"))?;
        Ok(size.unsigned_abs() as usize)
    }

    /// Parses the next item. Byte order and alignment options before it apply from then on.
    fn next(&mut self, args: &LuaArgs<'_>) -> Result<Option<FormatItem>> {
        while let Some(code) = self.spec.get(self.at).copied() {
            self.at += 1;
            let integer = |len| FormatItem::Integer { len, is_signed: code.is_ascii_lowercase() };
            let item = match code {
                b' ' => continue,
                b'<' | b'>' => {
                    self.is_little = code == b'<';
                    continue;
                }
                b'!' => {
                    self.align = self.size(ALIGN_MAX)?;
                    if !self.align.is_power_of_two() {
                        let line = format!("alignment {} is not a power of 2", self.align);
                        return Err(Error::runtime(line));
                    }
                    continue;
                }
                b'b' | b'B' => integer(1),
                b'h' | b'H' => integer(2),
                b'l' | b'L' | b'T' => integer(8),
                b'i' | b'I' => match self.size(4)? {
                    len @ ..=INTEGER_BYTES_MAX => integer(len),
                    len => {
                        return Err(Error::runtime(format!(
                            "integral size {len} is larger than limit of {INTEGER_BYTES_MAX}"
                        )));
                    }
                },
                b'f' => FormatItem::Float,
                b'd' => FormatItem::Double,
                b's' => FormatItem::CString,
                b'c' => FormatItem::Bytes(self.size(1)?),
                b'x' => FormatItem::Padding,
                other => {
                    let reason = format!("invalid format option '{}'", char::from(other));
                    return Err(args.bad_argument(1, reason));
                }
            };
            return Ok(Some(item));
        }
        Ok(None)
    }

    /// The padding needed between `before` bytes and an item.
    fn padding_before(&self, before: usize, item: FormatItem) -> usize {
        let size = match item {
            FormatItem::Integer { len, .. } => len,
            FormatItem::Float => 4,
            FormatItem::Double => 8,
            FormatItem::Padding => 1,
            FormatItem::CString | FormatItem::Bytes(_) => 0,
        };
        match size.min(self.align) {
            0 => 0,
            size => (size - (before & (size - 1))) & (size - 1),
        }
    }

    /// Writes little-endian bytes in the format's byte order.
    fn put(&self, bytes: &mut [u8], out: &mut OutputBuffer<'_>) -> Result<()> {
        if !self.is_little {
            bytes.reverse();
        }
        out.put(bytes)
    }

    /// Decodes the low 8 bytes of a number.
    fn number(&self, bytes: &[u8]) -> u64 {
        let add = |sum: u64, byte: &u8| sum << 8 | u64::from(*byte);
        if self.is_little { bytes.iter().rev().fold(0, add) } else { bytes.iter().fold(0, add) }
    }
}

fn pack(args: &LuaArgs<'_>, out: &mut OutputBuffer<'_>) -> Result<()> {
    let spec = args.text(1)?;
    let spec = spec.as_bytes();
    let (mut format, mut at) = (FormatParser::new(&spec), 2);
    while let Some(item) = format.next(args)? {
        out.put(&[0; INTEGER_BYTES_MAX][..format.padding_before(out.len(), item)])?;
        match item {
            FormatItem::Integer { len, .. } => {
                let number = args.number(at)?;
                let raw = if number < 0.0 { number as i64 as u64 } else { number as u64 };
                let mut bytes = [0; INTEGER_BYTES_MAX];
                bytes[..8].copy_from_slice(&raw.to_le_bytes());
                format.put(&mut bytes[..len], out)?;
            }
            FormatItem::Float => format.put(&mut (args.number(at)? as f32).to_le_bytes(), out)?,
            FormatItem::Double => format.put(&mut args.number(at)?.to_le_bytes(), out)?,
            FormatItem::CString => {
                out.put(&args.text(at)?.as_bytes())?;
                out.put(&[0])?;
            }
            FormatItem::Bytes(len) => {
                let text = args.text(at)?;
                let text = text.as_bytes();
                let len = if len == 0 { text.len() } else { len };
                // The argument number matches Redis.
                let part =
                    text.get(..len).ok_or_else(|| args.bad_argument(at + 1, "string too short"))?;
                out.put(part)?;
            }
            FormatItem::Padding => {
                out.put(&[0])?;
                continue;
            }
        }
        at += 1;
    }
    Ok(())
}

fn unpack(lua: &Lua, args: &LuaArgs<'_>) -> Result<MultiValue> {
    let (spec, bytes) = (args.text(1)?, args.text(2)?);
    let (spec, bytes) = (spec.as_bytes(), bytes.as_bytes());
    let first = if args.is_none(3) { 1 } else { args.number(3)? as i64 };
    if first == 0 {
        return Err(args.bad_argument(3, "offset must be 1 or greater"));
    }
    let too_short = || args.bad_argument(2, "data string too short");
    let mut at = usize::try_from(first.saturating_sub(1)).map_err(|_| too_short())?;
    let (mut format, mut values) = (FormatParser::new(&spec), Vec::new());
    while let Some(item) = format.next(args)? {
        at += format.padding_before(at, item);
        let rest = bytes.get(at..).ok_or_else(too_short)?;
        let take = |len: usize| rest.get(..len).ok_or_else(too_short);
        let (value, len) = match item {
            FormatItem::Integer { len, is_signed } => {
                let (raw, unused_bits) =
                    (format.number(take(len)?), 64 - 8 * len.clamp(1, 8) as u32);
                let number = if is_signed {
                    ((raw << unused_bits) as i64 >> unused_bits) as f64
                } else {
                    raw as f64
                };
                (Value::Number(number), len)
            }
            FormatItem::Float => {
                let number = f32::from_bits(format.number(take(4)?) as u32);
                (Value::Number(f64::from(number)), 4)
            }
            FormatItem::Double => (Value::Number(f64::from_bits(format.number(take(8)?))), 8),
            FormatItem::CString => {
                let len = rest.iter().position(|byte| *byte == 0);
                let len = len.ok_or_else(|| Error::runtime("unfinished string in data"))?;
                (Value::String(lua.create_string(&rest[..len])?), len + 1)
            }
            FormatItem::Bytes(0) => {
                let len = values.pop().and_then(|value: Value| super::values::number(&value));
                let len = len.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))?;
                let part = if len < 0.0 { return Err(too_short()) } else { take(len as usize)? };
                (Value::String(lua.create_string(part)?), part.len())
            }
            FormatItem::Bytes(len) => (Value::String(lua.create_string(take(len)?)?), len),
            FormatItem::Padding => {
                take(1)?;
                at += 1;
                continue;
            }
        };
        if values.len() == RESULTS_MAX {
            return Err(Error::runtime("stack overflow (too many results)"));
        }
        values.push(value);
        at += len;
    }
    values.push(Value::Number(at as f64 + 1.0));
    Ok(MultiValue::from_vec(values))
}

fn size(args: &LuaArgs<'_>) -> Result<usize> {
    let spec = args.text(1)?;
    let spec = spec.as_bytes();
    let (mut format, mut size) = (FormatParser::new(&spec), 0);
    while let Some(item) = format.next(args)? {
        size += format.padding_before(size, item);
        size += match item {
            FormatItem::Integer { len, .. } => len,
            FormatItem::Float => 4,
            FormatItem::Double => 8,
            FormatItem::Padding => 1,
            FormatItem::CString => return Err(args.bad_argument(1, "option 's' has no fixed size")),
            FormatItem::Bytes(0) => {
                return Err(args.bad_argument(1, "option 'c0' has no fixed size"));
            }
            FormatItem::Bytes(len) => len,
        };
    }
    Ok(size)
}

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    let packs = |lua: &Lua, mut values: MultiValue| {
        // As in Redis, nil follows the last argument.
        if !values.is_empty() {
            values.push_back(Value::Nil);
        }
        let mut out = OutputBuffer::new(lua);
        pack(&LuaArgs::new(lua, "pack", values), &mut out)?;
        out.finish()
    };
    library.set("pack", lua.create_function(packs)?)?;
    let unpacks = |lua: &Lua, values| unpack(lua, &LuaArgs::new(lua, "unpack", values));
    library.set("unpack", lua.create_function(unpacks)?)?;
    let sizes = |lua: &Lua, values| size(&LuaArgs::new(lua, "size", values));
    library.set("size", lua.create_function(sizes)?)?;
    Ok(library)
}
