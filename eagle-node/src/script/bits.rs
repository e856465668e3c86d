//! The `bit` library: 32-bit operations with signed results, as in Lua BitOp.

use mlua::{Lua, Result, Table, Variadic};

type Fold = fn(i32, i32) -> i32;
type Shift = fn(i32, u32) -> i32;
type Change = fn(i32) -> i32;

/// The low 32 bits of a number.
fn bits(number: f64) -> i32 {
    number.round_ties_even().rem_euclid(4_294_967_296.0) as u32 as i32
}

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let library = lua.create_table()?;
    let folds: [(&str, Fold); 3] =
        [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, fold) in folds {
        library.set(
            name,
            lua.create_function(move |_, (first, rest): (f64, Variadic<f64>)| {
                Ok(f64::from(rest.iter().fold(bits(first), |all, next| fold(all, bits(*next)))))
            })?,
        )?;
    }
    let shifts: [(&str, Shift); 5] = [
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
                Ok(f64::from(shift(bits(n), bits(by) as u32 & 31)))
            })?,
        )?;
    }
    let changes: [(&str, Change); 3] =
        [("tobit", |n| n), ("bnot", |n| !n), ("bswap", i32::swap_bytes)];
    for (name, change) in changes {
        library.set(name, lua.create_function(move |_, n: f64| Ok(f64::from(change(bits(n)))))?)?;
    }
    let tohex = lua.create_function(|_, (n, digits): (f64, Option<f64>)| {
        let digits = digits.map_or(8, bits);
        let text = format!("{:08x}", bits(n));
        let shown = text[8 - (digits.unsigned_abs() as usize).min(8)..].to_owned();
        Ok(if digits < 0 { shown.to_uppercase() } else { shown })
    })?;
    library.set("tohex", tohex)?;
    Ok(library)
}
