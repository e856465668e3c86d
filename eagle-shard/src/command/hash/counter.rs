//! Hash field counters: `HINCRBY` and `HINCRBYFLOAT`.
//!
//! As for string counters ([`crate::command::counter`]), integers have 64 bits, floats are x87
//! 80-bit, and a missing field counts as 0. Only the error messages differ.
//!
//! `ReplEffect::HashFields` replicates the field's resulting value and TTL, not the increment.
//! `step` is the number of arguments per field.

use eagle_resp::number::{self, LongDouble};

use super::{super::args, HASH_DEFAULTS, first_key_at};
use crate::{
    call::{Call, KeyRef},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{self, collection::fetch::FieldChange},
};

const NOT_INTEGER: Error = Error::Message("ERR hash value is not an integer");
const NOT_FLOAT: Error = Error::Message("ERR hash value is not a float");
const NAN_OR_INFINITY: Error = Error::Message("ERR value is NaN or Infinity");

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "hincrby",
        work: WorkBound::Arguments,
        syntax: "key field increment",
        arity: 4,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "2.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Adds an integer to a hash field and returns the result.",
        value_reads: ValueReads::Planned(plan_increment),
        run: CommandRunner::Shard(hincrby),
        ..HASH_DEFAULTS
    },
    CommandSpec {
        name: "hincrbyfloat",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::HashFields { step: 1, sets_values: true },
        syntax: "key field increment:double",
        arity: 4,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "2.6.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Adds a floating-point number to a hash field and returns the result.",
        value_reads: ValueReads::Planned(plan_increment),
        run: CommandRunner::Shard(hincrbyfloat),
        ..HASH_DEFAULTS
    },
];

fn hincrby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, field) = (first_key_at(shard, call, 1)?, call.arg(2)?);
    let by = args::integer(call.arg(3)?)?;
    let (old, value) = find_field(shard, call, key, field)?;
    let value = value.map_or(Ok(0), |text| number::parse_i64(text).ok_or(NOT_INTEGER))?;
    let sum = value.checked_add(by).ok_or(Error::Overflow)?;
    let mut digits = itoa::Buffer::new();
    let digits = digits.format(sum).as_bytes();
    shard.set_field_keep_ttl(call.db, key, old, field, digits)?;
    shard.notify_fields(call.db, key, KeyEvent::HINCRBY, std::iter::once(field));
    call.reply.integer(sum);
    Ok(())
}

fn hincrbyfloat(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, field) = (first_key_at(shard, call, 1)?, call.arg(2)?);
    let by = LongDouble::parse(call.arg(3)?).ok_or(Error::NotFloat)?;
    if !by.is_finite() {
        return Err(NAN_OR_INFINITY);
    }
    let (old, value) = find_field(shard, call, key, field)?;
    let sum = match value {
        Some(text) => {
            LongDouble::parse(text).ok_or(NOT_FLOAT)?.checked_add(by).ok_or(Error::NanOrInfinity)?
        }
        None => by,
    };
    let mut digits = Vec::new();
    sum.write(&mut digits);
    shard.set_field_keep_ttl(call.db, key, old, field, &digits)?;
    shard.notify_fields(call.db, key, KeyEvent::HINCRBYFLOAT, std::iter::once(field));
    call.reply.bulk(&digits);
    Ok(())
}

/// Looks up a hash for a write, and the current value of a field.
fn find_field<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    field: &[u8],
) -> Result<(Option<FoundKey>, Option<&'s [u8]>), Error> {
    let old = super::find_for_write(shard, call, key)?;
    let value = match old {
        Some(found) => shard.entries(&value::HASH, found)?.get(field),
        None => None,
    };
    Ok((old, value))
}

fn plan_increment(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    super::fetch_fields(value, call, call.args.get(2).into_iter(), FieldChange::KeepExpiry)
}
