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
//! The bytes and the error messages match those of Redis 7.2.

use std::ffi::c_int;

use super::{
    stack::{
        native::{LuaArgs, NativeError, NativeFunction, NativeResult},
        output::OutputBuffer,
    },
    values::truncate,
};

pub(super) const FUNCTIONS: &[NativeFunction] = &[
    (c"pack", |args| OutputBuffer::build(args.stack, |out| pack(args, out))),
    (c"unpack", unpack),
    (c"size", size),
];

/// The maximum size of an integer. Only 8 of its bytes are significant.
const INTEGER_BYTES_MAX: usize = 32;

fn size(args: LuaArgs<'_>) -> NativeResult<c_int> {
    let end = lay_out(args, args.text(1)?, 0, |_, field| match field {
        StructField::Number(NumberField { len, .. }) | StructField::FixedText(len) => Ok(len),
        StructField::Filler => Ok(1),
        StructField::TerminatedText => Err(args.bad_argument(1, "option 's' has no fixed size")),
        StructField::CountedText => Err(args.bad_argument(1, "option 'c0' has no fixed size")),
    })?;
    args.stack.push_number(end as f64);
    Ok(1)
}

fn pack(args: LuaArgs<'_>, out: &mut OutputBuffer<'_>) -> NativeResult<()> {
    let mut at = 1;
    lay_out(args, args.text(1)?, 0, |offset, field| {
        out.put(&[0; INTEGER_BYTES_MAX][..offset - out.len()])?;
        at += c_int::from(!matches!(field, StructField::Filler));
        match field {
            StructField::Filler => out.put(&[0]),
            StructField::Number(_) if at > args.count => {
                Err(args.bad_argument(at, "number expected, got nil"))
            }
            _ if at > args.count => Err(args.bad_argument(at, "string expected, got nil")),
            StructField::Number(number) => number.encode(args.number(at)?, out),
            StructField::CountedText => out.put(args.text(at)?),
            StructField::TerminatedText => out.put(args.text(at)?).and_then(|()| out.put(&[0])),
            StructField::FixedText(len) => match args.text(at)?.get(..len) {
                Some(text) => out.put(text),
                // Redis' message names the next argument.
                None => Err(args.bad_argument(at + 1, "string too short")),
            },
        }?;
        Ok(out.len() - offset)
    })
    .map(drop)
}

fn unpack(args: LuaArgs<'_>) -> NativeResult<c_int> {
    let (stack, format, bytes) = (args.stack, args.text(1)?, args.text(2)?);
    let too_short = || args.bad_argument(2, "data string too short");
    let position = if args.is_none(3) { 1 } else { truncate(args.number(3)?) };
    let start = match position {
        0 => return Err(args.bad_argument(3, "offset must be 1 or greater")),
        1.. if position as usize - 1 <= bytes.len() => position as usize - 1,
        _ => return Err(too_short()),
    };
    let end = lay_out(args, format, start, |offset, field| {
        if !stack.reserve(2) {
            return Err(NativeError::new("stack overflow (too many results)"));
        }
        let rest = bytes.get(offset..).ok_or_else(too_short)?;
        let take = |len: usize| rest.get(..len).ok_or_else(too_short);
        let push_text = |len| take(len).inspect(|text| stack.push_text(text));
        let consumed = match field {
            StructField::Filler => take(1),
            StructField::Number(number) => {
                take(number.len).inspect(|bytes| stack.push_number(number.decode(bytes)))
            }
            StructField::FixedText(len) => push_text(len),
            StructField::CountedText => push_text(pop_len(args)?),
            StructField::TerminatedText => match rest.iter().position(|byte| *byte == 0) {
                Some(len) => push_text(len).map(|_| &rest[..=len]),
                None => Err(NativeError::new("unfinished string in data")),
            },
        };
        consumed.map(<[u8]>::len)
    })?;
    stack.push_number(end as f64 + 1.0);
    Ok(stack.top() - args.count)
}

/// Takes back the last result, as the length of a string.
fn pop_len(args: LuaArgs<'_>) -> NativeResult<usize> {
    match args.stack.to_number(-1) {
        Some(len) if args.stack.top() > args.count => {
            args.stack.pop();
            Ok(if len < 0.0 { usize::MAX } else { len as usize })
        }
        _ => Err(NativeError::new("format 'c0' needs a previous size")),
    }
}

/// Places the fields of a format, from `offset` on, and returns where they end. `visit` gets each
/// field with its offset, and returns its length, which may depend on the data.
fn lay_out(
    args: LuaArgs<'_>,
    mut format: &[u8],
    mut offset: usize,
    mut visit: impl FnMut(usize, StructField) -> NativeResult<usize>,
) -> NativeResult<usize> {
    let (mut is_big_endian, mut alignment_max) = (false, 1);
    while let Some((code, count)) = split_option(&mut format)? {
        match (code, count.unwrap_or(align_of::<u64>())) {
            (b' ', _) => {}
            (b'<' | b'>', _) => is_big_endian = code == b'>',
            (b'!', bytes) if bytes.is_power_of_two() => alignment_max = bytes,
            (b'!', bytes) => {
                return Err(NativeError::new(format!("alignment {bytes} is not a power of 2")));
            }
            _ => {
                let field = StructField::new(args, code, count, is_big_endian)?;
                if let StructField::Number(NumberField { len: len @ 1.., .. }) = field {
                    // Not `next_multiple_of`: widths such as 3 have other padding in stored data.
                    let mask = len.min(alignment_max) - 1;
                    offset += (offset | !mask).wrapping_neg() & mask;
                }
                offset += visit(offset, field)?;
            }
        }
    }
    Ok(offset)
}

/// Removes the first option from a format. Returns its letter, and its number if it has one.
#[inline]
fn split_option(format: &mut &[u8]) -> NativeResult<Option<(u8, Option<usize>)>> {
    let Some(code @ 1..) = format.split_off_first().copied() else { return Ok(None) };
    let mut count = None;
    while let (b'!' | b'c' | b'i' | b'I', [digit @ b'0'..=b'9', rest @ ..]) = (code, *format) {
        count = Some(count.unwrap_or(0) * 10 + usize::from(digit - b'0'));
        if count > Some(i32::MAX as usize) {
            return Err(NativeError::new("integral size overflow"));
        }
        *format = rest;
    }
    Ok(Some((code, count)))
}

#[derive(Clone, Copy)]
enum StructField {
    Number(NumberField),
    FixedText(usize),
    /// A string whose length is the number before it.
    CountedText,
    /// A string that ends with a zero byte.
    TerminatedText,
    /// A zero byte that stands for no value.
    Filler,
}

impl StructField {
    #[inline(always)]
    fn new(
        args: LuaArgs<'_>,
        code: u8,
        count: Option<usize>,
        is_big_endian: bool,
    ) -> NativeResult<Self> {
        let number = |len| Ok(Self::Number(NumberField { code, len, is_big_endian }));
        match (code, count) {
            (b'x', _) => Ok(Self::Filler),
            (b's', _) => Ok(Self::TerminatedText),
            (b'c', Some(0)) => Ok(Self::CountedText),
            (b'c', len) => Ok(Self::FixedText(len.unwrap_or(1))),
            (b'b' | b'B', _) => number(1),
            (b'h' | b'H', _) => number(2),
            (b'f' | b'i' | b'I', None) => number(4),
            (b'd' | b'l' | b'L' | b'T', _) => number(8),
            (_, Some(len @ ..=INTEGER_BYTES_MAX)) => number(len),
            (_, Some(len)) => Err(NativeError::new(format!(
                "integral size {len} is larger than limit of {INTEGER_BYTES_MAX}"
            ))),
            _ => Err(args.bad_argument(1, format!("invalid format option '{}'", char::from(code)))),
        }
    }
}

/// An integer or a float. Either is converted by way of its 64 low bits.
#[derive(Clone, Copy)]
struct NumberField {
    /// Its letter in the format.
    code: u8,
    len: usize,
    is_big_endian: bool,
}

impl NumberField {
    fn encode(self, value: f64, out: &mut OutputBuffer<'_>) -> NativeResult<()> {
        let bits = match self.code {
            b'f' => (value as f32).to_bits().into(),
            b'd' => value.to_bits(),
            // Out of range, these are the results of C on x86-64.
            _ if value >= u64::MAX as f64 => 0,
            _ if value >= 0.0 => value as u64,
            _ => truncate(value) as u64,
        };
        let mut wide = [0; INTEGER_BYTES_MAX];
        if self.is_big_endian {
            wide[INTEGER_BYTES_MAX - 8..].copy_from_slice(&bits.to_be_bytes());
            out.put(&wide[INTEGER_BYTES_MAX - self.len..])
        } else {
            wide[..8].copy_from_slice(&bits.to_le_bytes());
            out.put(&wide[..self.len])
        }
    }

    fn decode(self, bytes: &[u8]) -> f64 {
        let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
        let bytes = bytes.iter();
        let bits = if self.is_big_endian { bytes.fold(0, append) } else { bytes.rfold(0, append) };
        let unused_bits = 64 - 8 * self.len.clamp(1, 8);
        match self.code {
            b'f' => f32::from_bits(bits as u32).into(),
            b'd' => f64::from_bits(bits),
            b'A'..=b'Z' => bits as f64,
            _ => ((bits << unused_bits) as i64 >> unused_bits) as f64,
        }
    }
}
