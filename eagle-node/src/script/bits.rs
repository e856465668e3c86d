//! The `bit` library: 32-bit operations with signed results, as in Lua BitOp.

use mlua::{Lua, Result, Table, Variadic};

type BinaryBitOp = fn(i32, i32) -> i32;
type ShiftOp = fn(i32, u32) -> i32;
type UnaryBitOp = fn(i32) -> i32;

/// The low 32 bits of a number.
fn to_i32(number: f64) -> i32 {
    number.round_ties_even().rem_euclid(4_294_967_296.0) as u32 as i32
}

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    let folds: [(&str, BinaryBitOp); 3] =
        [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, fold) in folds {
        library.set(
            name,
            lua.create_function(move |_, (first, rest): (f64, Variadic<f64>)| {
                Ok(f64::from(rest.iter().fold(to_i32(first), |all, next| fold(all, to_i32(*next)))))
            })?,
        )?;
    }
    let shifts: [(&str, ShiftOp); 5] = [
        ("lshift", |n, by| ((n as u32) << by) as i32),
        ("rshift", |n, by| (n as u32 >> by) as i32),
        ("arshift", |n, by| n >> by),
        ("rol", |n, by| n.rotate_left(by)),
        ("ror", |n, by| n.rotate_right(by)),
    ];
    for (name, shift) in shifts {
        library.set(
            name,
            lua.create_function(move |_, (n, by): (f64, f64)| {
                Ok(f64::from(shift(to_i32(n), to_i32(by) as u32 & 31)))
            })?,
        )?;
    }
    let unary_ops: [(&str, UnaryBitOp); 3] =
        [("tobit", |n| n), ("bnot", |n| !n), ("bswap", i32::swap_bytes)];
    for (name, unary_op) in unary_ops {
        library
            .set(name, lua.create_function(move |_, n: f64| Ok(f64::from(unary_op(to_i32(n)))))?)?;
    }
    let tohex = lua.create_function(|_, (n, digits): (f64, Option<f64>)| {
        let digits = digits.map_or(8, to_i32);
        let text = format!("{:08x}", to_i32(n));
        let hex = text[8 - (digits.unsigned_abs() as usize).min(8)..].to_owned();
        Ok(if digits < 0 { hex.to_uppercase() } else { hex })
    })?;
    library.set("tohex", tohex)?;
    Ok(library)
}
