//! The `bit` library: 32-bit operations with signed results, as in Lua BitOp.

use std::{ffi::c_int, io::Write as _};

use super::stack::native::{LuaArgs, NativeFunction, NativeResult};

pub(super) const FUNCTIONS: &[NativeFunction] = &[
    (c"band", |args| fold(args, |a, b| a & b)),
    (c"bor", |args| fold(args, |a, b| a | b)),
    (c"bxor", |args| fold(args, |a, b| a ^ b)),
    (c"lshift", |args| shift(args, |n, by| n << by)),
    (c"rshift", |args| shift(args, |n, by| (n as u32 >> by) as i32)),
    (c"arshift", |args| shift(args, |n, by| n >> by)),
    (c"rol", |args| shift(args, i32::rotate_left)),
    (c"ror", |args| shift(args, i32::rotate_right)),
    (c"tobit", |args| result(args, bits(args, 1)?)),
    (c"bnot", |args| result(args, !bits(args, 1)?)),
    (c"bswap", |args| result(args, bits(args, 1)?.swap_bytes())),
    (c"tohex", to_hex),
];

/// The low 32 bits of an argument. Adding 2^52 + 2^51 rounds it, and moves these bits to the end of
/// the mantissa. Beyond 2^51 they are other bits, on which the hash functions of scripts depend.
fn bits(args: LuaArgs<'_>, at: c_int) -> NativeResult<i32> {
    Ok((args.number(at)? + (3_u64 << 51) as f64).to_bits() as i32)
}

fn result(args: LuaArgs<'_>, bits: i32) -> NativeResult<c_int> {
    args.stack.push_number(bits.into());
    Ok(1)
}

fn fold(args: LuaArgs<'_>, combine: impl Fn(i32, i32) -> i32) -> NativeResult<c_int> {
    let mut all = bits(args, 1)?;
    for at in (2..=args.count).rev() {
        all = combine(all, bits(args, at)?);
    }
    result(args, all)
}

fn shift(args: LuaArgs<'_>, shift: impl Fn(i32, u32) -> i32) -> NativeResult<c_int> {
    result(args, shift(bits(args, 1)?, bits(args, 2)? as u32 & 31))
}

fn to_hex(args: LuaArgs<'_>) -> NativeResult<c_int> {
    let (number, mut text) = (bits(args, 1)?, [0; 8]);
    let digits = if args.count < 2 { 8 } else { bits(args, 2)? };
    write!(&mut text[..], "{number:08x}").expect("32 bits have 8 digits");
    if digits < 0 {
        text.make_ascii_uppercase();
    }
    args.stack.push_text(&text[8 - (digits.unsigned_abs() as usize).min(8)..]);
    Ok(1)
}
