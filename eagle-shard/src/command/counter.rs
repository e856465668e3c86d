//! String counters: `INCR`, `DECR` and their variants.
//!
//! As in Redis, integers have 64 bits and floats are x87 80-bit. A missing key counts as 0, and the
//! expiry is preserved.

use eagle_resp::number::LongDouble;

use super::{STRING_DEFAULTS, args, first_key_at};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        WorkBound,
    },
    value::{StringEncoding, StringRef},
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "incr",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Adds 1 to a counter and returns the result. A missing key counts as 0.",
        run: CommandRunner::Shard(incr),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "decr",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Subtracts 1 from a counter and returns the result. A missing key counts as 0.",
        run: CommandRunner::Shard(decr),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "incrby",
        work: WorkBound::Arguments,
        syntax: "key increment",
        arity: 3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Adds an integer to a counter and returns the result.",
        run: CommandRunner::Shard(incrby),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "decrby",
        work: WorkBound::Arguments,
        syntax: "key decrement",
        arity: 3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Subtracts an integer from a counter and returns the result.",
        run: CommandRunner::Shard(decrby),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "incrbyfloat",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::SetStrings,
        syntax: "key increment:double",
        arity: 3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "2.6.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Adds a floating-point number to a counter and returns the result.",
        run: CommandRunner::Shard(incrbyfloat),
        ..STRING_DEFAULTS
    },
];

fn incr(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    increment_by(shard, call, 1)
}

fn decr(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    increment_by(shard, call, -1)
}

fn incrby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let by = args::integer(call.arg(2)?)?;
    increment_by(shard, call, by)
}

fn decrby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let by = args::integer(call.arg(2)?)?;
    increment_by(shard, call, by.checked_neg().ok_or(Error::DecrementOverflow)?)
}

fn increment_by(shard: &mut Shard, call: &mut Call<'_>, by: i64) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let (value, expires_at) = match old {
        Some(found) => {
            let value = shard.string(found)?.integer().ok_or(Error::NotInteger)?;
            (value, shard.expiry(found))
        }
        None => (0, None),
    };
    let sum = value.checked_add(by).ok_or(Error::Overflow)?;
    let mut digits = itoa::Buffer::new();
    let digits = digits.format(sum).as_bytes();
    shard.put_string(call.db, key, old, digits, expires_at, StringEncoding::Auto)?;
    shard.notify(call.db, key, KeyEvent::INCRBY);
    call.reply.integer(sum);
    Ok(())
}

fn incrbyfloat(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let (value, expires_at) = match old {
        Some(found) => (Some(parse_float(shard.string(found)?)?), shard.expiry(found)),
        None => (None, None),
    };
    let by = LongDouble::parse(call.arg(2)?).ok_or(Error::NotFloat)?;
    let sum = match value {
        Some(value) => value.checked_add(by),
        None => by.is_finite().then_some(by),
    };
    let sum = sum.ok_or(Error::NanOrInfinity)?;
    let mut digits = Vec::new();
    sum.write(&mut digits);
    // `Text`: as in Redis, `OBJECT ENCODING` never reports the result as `int`.
    shard.put_string(call.db, key, old, &digits, expires_at, StringEncoding::Text)?;
    shard.notify(call.db, key, KeyEvent::INCRBYFLOAT);
    call.reply.bulk(&digits);
    Ok(())
}

pub(super) fn parse_float(string: StringRef<'_>) -> Result<LongDouble, Error> {
    string.to_short().and_then(|text| LongDouble::parse(&text)).ok_or(Error::NotFloat)
}
