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

use std::ffi::c_int;

use super::stack::{
    StackValue,
    native::{LuaArgs, NativeError, NativeFunction, NativeResult},
    output::OutputBuffer,
};

pub(super) const FUNCTIONS: &[NativeFunction] = &[
    (c"pack", |mut args| {
        // As in Redis, nil follows the last argument.
        if args.count > 0 {
            args.stack.push_nil();
            args.count += 1;
        }
        OutputBuffer::build(args.stack, |out| pack(args, out))
    }),
    (c"unpack", unpack),
    (c"size", |args| {
        args.stack.push_number(size(args)? as f64);
        Ok(1)
    }),
];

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
    fn size(&mut self, default: usize) -> NativeResult<usize> {
        let digits = self.spec[self.at..].iter().take_while(|byte| byte.is_ascii_digit());
        let digits = &self.spec[self.at..self.at + digits.count()];
        self.at += digits.len();
        if digits.is_empty() {
            return Ok(default);
        }
        let size = std::str::from_utf8(digits).ok().and_then(|text| text.parse::<i32>().ok());
        let size = size.ok_or_else(|| NativeError::new("integral size overflow"))?;
        Ok(size.unsigned_abs() as usize)
    }

    /// Parses the next item. Byte order and alignment options before it apply from then on.
    fn next(&mut self, args: LuaArgs) -> NativeResult<Option<FormatItem>> {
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
                        return Err(NativeError::new(line));
                    }
                    continue;
                }
                b'b' | b'B' => integer(1),
                b'h' | b'H' => integer(2),
                b'l' | b'L' | b'T' => integer(8),
                b'i' | b'I' => match self.size(4)? {
                    len @ ..=INTEGER_BYTES_MAX => integer(len),
                    len => {
                        return Err(NativeError::new(format!(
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
    fn put(&self, bytes: &mut [u8], out: &mut OutputBuffer<'_>) -> NativeResult<()> {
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

fn pack(args: LuaArgs, out: &mut OutputBuffer<'_>) -> NativeResult<()> {
    let spec = args.text(1)?;
    let (mut format, mut at) = (FormatParser::new(spec), 2);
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
                out.put(args.text(at)?)?;
                out.put(&[0])?;
            }
            FormatItem::Bytes(len) => {
                let text = args.text(at)?;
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

fn unpack(args: LuaArgs) -> NativeResult<c_int> {
    let (stack, spec, bytes) = (args.stack, args.text(1)?, args.text(2)?);
    let first = if args.is_none(3) { 1 } else { args.number(3)? as i64 };
    if first == 0 {
        return Err(args.bad_argument(3, "offset must be 1 or greater"));
    }
    let too_short = || args.bad_argument(2, "data string too short");
    let mut at = usize::try_from(first.saturating_sub(1)).map_err(|_| too_short())?;
    let mut format = FormatParser::new(spec);
    while let Some(item) = format.next(args)? {
        if !stack.reserve(2) {
            return Err(NativeError::new("stack overflow (too many results)"));
        }
        at += format.padding_before(at, item);
        let rest = bytes.get(at..).ok_or_else(too_short)?;
        let len = match item {
            FormatItem::Integer { len, .. } | FormatItem::Bytes(len @ 1..) => len,
            FormatItem::Float => 4,
            FormatItem::Double => 8,
            FormatItem::Padding => 1,
            FormatItem::CString => {
                let len = rest.iter().position(|byte| *byte == 0);
                1 + len.ok_or_else(|| NativeError::new("unfinished string in data"))?
            }
            FormatItem::Bytes(0) => match stack.get(-1) {
                StackValue::Number(len) if stack.top() > args.count => {
                    stack.pop();
                    if len < 0.0 { usize::MAX } else { len as usize }
                }
                _ => return Err(NativeError::new("format 'c0' needs a previous size")),
            },
        };
        let part = rest.get(..len).ok_or_else(too_short)?;
        match item {
            FormatItem::Integer { is_signed: true, .. } => {
                let unused_bits = 64 - 8 * len.clamp(1, 8) as u32;
                let number = (format.number(part) << unused_bits) as i64 >> unused_bits;
                stack.push_number(number as f64);
            }
            FormatItem::Integer { .. } => stack.push_number(format.number(part) as f64),
            FormatItem::Float => {
                stack.push_number(f32::from_bits(format.number(part) as u32).into());
            }
            FormatItem::Double => stack.push_number(f64::from_bits(format.number(part))),
            FormatItem::CString => stack.push_text(&part[..len - 1]),
            FormatItem::Bytes(_) => stack.push_text(part),
            FormatItem::Padding => {}
        }
        at += len;
    }
    stack.push_number(at as f64 + 1.0);
    Ok(stack.top() - args.count)
}

fn size(args: LuaArgs) -> NativeResult<usize> {
    let spec = args.text(1)?;
    let (mut format, mut size) = (FormatParser::new(spec), 0);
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
