//! `CL.THROTTLE`: a rate limit in one command, for any number of clients.
//!
//! It uses GCRA, a leaky bucket whose state is one number: the time in nanoseconds at which the
//! bucket is empty again. The key holds that number as a string, and expires at that time.
//!
//! ```text
//!  now                      empty            now + tolerance
//!   │◀───────── used ─────────▶│◀───── remaining ────▶│
//! ```
//!
//! A request advances the time `empty` by `quantity` intervals, unless that exceeds the tolerance.
//! The arguments, the reply and the stored number match redis-cell and Dragonfly. All arithmetic is
//! exact.
//!
//! Source: ITU-T I.371, "Generic Cell Rate Algorithm", virtual scheduling.

use eagle_resp::Args;

use super::{STRING_DEFAULTS, args::integer, first_key_at};
use crate::{
    call::{Call, UnixMs},
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        WorkBound,
    },
    value::StringEncoding,
};

pub(super) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "cl.throttle",
    work: WorkBound::Arguments,
    // The result depends on the clock, so it is replicated as a `SET`.
    repl_effect: ReplEffect::SetStrings,
    syntax: "key max-burst:integer count period:integer [quantity:integer]",
    arity: -5,
    flags: CommandFlags::WRITE_DENYOOM_FAST,
    keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
    // The first Redis version that could load redis-cell.
    since: "4.0.0",
    complexity: "O(1)",
    time_class: TimeClass::Constant,
    summary: "Counts a request against a rate limit, and reports whether it is allowed.",
    run: CommandRunner::Shard(throttle),
    ..STRING_DEFAULTS
}];

const NS_PER_MS: i128 = 1_000_000;
const NS_PER_SECOND: i128 = 1_000_000_000;

/// The parameters of a rate limit. Times are in nanoseconds.
struct RateLimit {
    /// The burst size.
    limit: i64,
    /// The emission interval: the time after which one more request is allowed.
    interval: i128,
}

impl RateLimit {
    /// Parses the rate and the quantity.
    fn parse(args: Args<'_>) -> Result<(Self, i128), Error> {
        let number = |at: usize| -> Result<i64, Error> {
            let number = integer(args.get(at).ok_or(Error::Syntax)?)?;
            if number >= 0 { Ok(number) } else { Err(Error::NotInteger) }
        };
        let (burst, count, period) = (number(2)?, number(3)?, number(4)?);
        let quantity = if args.len() > 5 { number(5)? } else { 1 };
        let limit = burst.checked_add(1).ok_or(Error::NotInteger)?;
        if count == 0 {
            return Err(Error::NotInteger);
        }
        let interval = i128::from(period) * NS_PER_SECOND / i128::from(count);
        if interval == 0 {
            return Err(Error::Message("ERR zero rates are not supported"));
        }
        Ok((Self { limit, interval }, quantity.into()))
    }
}

fn throttle(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if call.args.len() > 6 {
        return Err(Error::Arity(call.spec.name));
    }
    let (rate, quantity) = RateLimit::parse(call.args)?;
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let now = i128::from(call.now.0) * NS_PER_MS;
    let before = match old {
        Some(found) => i128::from(shard.string(found)?.integer().ok_or(Error::NotInteger)?),
        None => now,
    };
    let before = before.max(now);
    let tolerance = rate.interval.checked_mul(rate.limit.into()).ok_or(Error::NotInteger)?;
    let cost = rate.interval.checked_mul(quantity).ok_or(Error::NotInteger)?;
    let wanted = before.checked_add(cost).ok_or(Error::NotInteger)?;
    let excess = wanted - now - tolerance;
    let is_limited = excess > 0;
    let empty_at = if is_limited { before } else { wanted };
    if !is_limited && quantity > 0 {
        let stored = i64::try_from(empty_at).map_err(|_| Error::NotInteger)?;
        let expires_at =
            UnixMs(((empty_at + NS_PER_MS - 1) / NS_PER_MS).try_into().unwrap_or(u64::MAX));
        let mut digits = itoa::Buffer::new();
        let digits = digits.format(stored).as_bytes();
        shard.put_string(call.db, key, old, digits, Some(expires_at), StringEncoding::Auto)?;
        shard.notify(call.db, key, KeyEvent::STORED);
        shard.notify(call.db, key, KeyEvent::EXPIRE);
    }
    // A request that can never succeed has no retry time.
    let retry = if is_limited && cost <= tolerance { ceil_seconds(excess) } else { -1 };
    let left = ((tolerance - (empty_at - now)) / rate.interval).max(0);
    let left = i64::try_from(left).unwrap_or(i64::MAX);
    call.reply.array(5);
    for number in [i64::from(is_limited), rate.limit, left, retry, ceil_seconds(empty_at - now)] {
        call.reply.integer(number);
    }
    Ok(())
}

/// Whole seconds, rounded up so that no client retries too early.
fn ceil_seconds(ns: i128) -> i64 {
    i64::try_from(ns / NS_PER_SECOND + i128::from(ns % NS_PER_SECOND > 0)).unwrap_or(i64::MAX)
}
