//! `math.random` and `math.randomseed`. Lua's own share one generator among all threads.
//!
//! Here each run of a script has a generator. It is `lrand48` of POSIX, so a seed gives the same
//! numbers as in Redis. A script that sets no seed gets a random one.

use std::ffi::c_int;

use super::stack::native::{LuaArgs, NativeError, NativeResult};

/// The parameters of the linear congruential generator, which has 48 bits of state.
const MULTIPLIER: u64 = 0x5_deec_e66d;
const INCREMENT: u64 = 11;
const STATE_MASK: u64 = (1 << 48) - 1;
/// The 16 bits of the state below the seed.
const SEED_SUFFIX: u64 = 0x330e;

pub(super) fn seed(args: LuaArgs<'_>) -> NativeResult<c_int> {
    let seed = u64::from(args.integer(1)? as u32);
    args.stack.engine().random_state.set(Some(seed << 16 | SEED_SUFFIX));
    Ok(0)
}

/// Returns a fraction below 1, or an integer within inclusive bounds.
pub(super) fn draw(args: LuaArgs<'_>) -> NativeResult<c_int> {
    let state = &args.stack.engine().random_state;
    let previous = state.get().unwrap_or_else(|| fastrand::u64(..));
    let next = previous.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT) & STATE_MASK;
    state.set(Some(next));
    let fraction = f64::from((next >> 17) as i32 % i32::MAX) / f64::from(i32::MAX);
    let scale = |min: c_int, max: c_int| match f64::from(max) - f64::from(min) + 1.0 {
        len @ 1.0.. => Ok((fraction * len).floor() + f64::from(min)),
        _ => Err(args.bad_argument(args.count, "interval is empty")),
    };
    args.stack.push_number(match args.count {
        0 => fraction,
        1 => scale(1, args.integer(1)?)?,
        2 => scale(args.integer(1)?, args.integer(2)?)?,
        _ => return Err(NativeError::new("wrong number of arguments")),
    });
    Ok(1)
}
