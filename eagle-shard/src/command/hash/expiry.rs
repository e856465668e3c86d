//! Hash field expiry: `HEXPIRE`, `HTTL`, `HPERSIST`, `HGETEX`, `HSETEX` and `HGETDEL`.
//!
//! Replies and errors match those of Redis 8.8.
//!
//! `ReplEffect::HashFields` replicates the resulting state of the named fields (`HDEL`, `HSET`,
//! `HPEXPIREAT`); `step` is the number of arguments per field. `Shard::field_expiry` is `None` for
//! a missing field, and `Some(None)` for one without a TTL. `Shard::field_expiry_time` is the
//! current time, but 0 for a command from the primary, which alone decides when fields expire.

use std::ops::ControlFlow;

use ahash::AHashSet;

use super::{
    HASH_DEFAULTS, existing_fields, fetch_fields, find_for_write,
    options::{FarExpiry, FieldCommand, FieldOptions, FieldTtl, parse_time},
};
use crate::{
    call::{Call, KeyRef, UnixMs},
    command::{
        args::{ExpiryFormat, integer, is_keyword},
        first_key_at,
    },
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, ValueReads,
        WorkBound,
    },
    tiering::PlannedValue,
    value::{
        self,
        collection::{entries::FieldValue, fetch::FieldChange},
    },
};

const FIELDS_COMPLEXITY: &str = "O(N) for N named fields";
const NO_FIELDS: Error =
    Error::Message("ERR Mandatory argument FIELDS is missing or not at the right position");
const WRONG_COUNT: Error =
    Error::Message("ERR The `numfields` parameter must match the number of arguments");
const NOT_POSITIVE: Error = Error::Message("ERR Number of fields must be a positive integer");

const TTL_WRITE_DEFAULTS: CommandSpec = CommandSpec {
    arity: -6,
    flags: CommandFlags::WRITE_FAST,
    keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
    since: "7.4.0",
    complexity: FIELDS_COMPLEXITY,
    ..HASH_DEFAULTS
};

const TTL_READ_DEFAULTS: CommandSpec = CommandSpec {
    syntax: "key FIELDS {fields: numfields:integer field...}",
    arity: -5,
    flags: CommandFlags::READ_FAST,
    keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
    since: "7.4.0",
    complexity: FIELDS_COMPLEXITY,
    ..HASH_DEFAULTS
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "hexpire",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::HashFields { step: 1, sets_values: false },
        syntax: "key seconds [condition: NX | XX | GT | LT] FIELDS {fields: numfields:integer \
                 field...}",
        summary: "Makes hash fields expire after a number of seconds.",
        value_reads: ValueReads::Planned(|value, call| plan_expire(value, call, ExpiryFormat::EX)),
        run: CommandRunner::Shard(hexpire),
        ..TTL_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "hexpireat",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::HashFields { step: 1, sets_values: false },
        syntax: "key unix-time-seconds [condition: NX | XX | GT | LT] FIELDS {fields: \
                 numfields:integer field...}",
        summary: "Makes hash fields expire at a Unix time in seconds.",
        value_reads: ValueReads::Planned(|value, call| {
            plan_expire(value, call, ExpiryFormat::EXAT)
        }),
        run: CommandRunner::Shard(hexpireat),
        ..TTL_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "hexpiretime",
        work: WorkBound::Arguments,
        summary: "Reports when hash fields expire, in Unix seconds.",
        value_reads: ValueReads::Planned(|value, call| plan_named(value, call, FieldChange::Read)),
        run: CommandRunner::Shard(hexpiretime),
        ..TTL_READ_DEFAULTS
    },
    CommandSpec {
        name: "hgetdel",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::HashFields { step: 1, sets_values: false },
        syntax: "key FIELDS {fields: numfields:integer field...}",
        arity: -5,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE)],
        since: "8.0.0",
        summary: "Reads hash fields and deletes them in one step.",
        value_reads: ValueReads::Planned(|value, call| {
            plan_named(value, call, FieldChange::Remove)
        }),
        run: CommandRunner::Shard(hgetdel),
        ..TTL_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "hgetex",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::HashFields { step: 1, sets_values: false },
        syntax: "key [expiration: EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT \
                 unix-time-milliseconds | PERSIST] FIELDS {fields: numfields:integer field...}",
        arity: -5,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)
            .with_notes("Setting or clearing a TTL counts as a write")],
        since: "8.0.0",
        summary: "Reads hash fields, and can set or clear their TTLs in the same step.",
        value_reads: ValueReads::Planned(|value, call| {
            plan_with_options(value, call, FieldCommand::Get)
        }),
        run: CommandRunner::Shard(hgetex),
        ..TTL_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "hpersist",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::HashFields { step: 1, sets_values: false },
        syntax: "key FIELDS {fields: numfields:integer field...}",
        arity: -5,
        summary: "Clears the TTLs of hash fields, so that they do not expire.",
        value_reads: ValueReads::Planned(plan_persist),
        run: CommandRunner::Shard(hpersist),
        ..TTL_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "hpexpire",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::HashFields { step: 1, sets_values: false },
        syntax: "key milliseconds [condition: NX | XX | GT | LT] FIELDS {fields: numfields:integer \
                 field...}",
        summary: "Makes hash fields expire after a number of milliseconds.",
        value_reads: ValueReads::Planned(|value, call| plan_expire(value, call, ExpiryFormat::PX)),
        run: CommandRunner::Shard(hpexpire),
        ..TTL_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "hpexpireat",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::HashFields { step: 1, sets_values: false },
        syntax: "key unix-time-milliseconds [condition: NX | XX | GT | LT] FIELDS {fields: \
                 numfields:integer field...}",
        summary: "Makes hash fields expire at a Unix time in milliseconds.",
        value_reads: ValueReads::Planned(|value, call| {
            plan_expire(value, call, ExpiryFormat::PXAT)
        }),
        run: CommandRunner::Shard(hpexpireat),
        ..TTL_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "hpexpiretime",
        work: WorkBound::Arguments,
        summary: "Reports when hash fields expire, in Unix milliseconds.",
        value_reads: ValueReads::Planned(|value, call| plan_named(value, call, FieldChange::Read)),
        run: CommandRunner::Shard(hpexpiretime),
        ..TTL_READ_DEFAULTS
    },
    CommandSpec {
        name: "hpttl",
        work: WorkBound::Arguments,
        tips: &["nondeterministic_output"],
        summary: "Returns the milliseconds left until hash fields expire.",
        value_reads: ValueReads::Planned(|value, call| plan_named(value, call, FieldChange::Read)),
        run: CommandRunner::Shard(hpttl),
        ..TTL_READ_DEFAULTS
    },
    CommandSpec {
        name: "hsetex",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::HashFields { step: 2, sets_values: true },
        syntax: "key [condition: FNX | FXX] [expiration: EX seconds | PX milliseconds | EXAT \
                 unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] FIELDS {fields: \
                 numfields:integer {data: field value}...}",
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        since: "8.0.0",
        complexity: "O(N) for N named fields",
        summary: "Writes hash fields, with an optional TTL and a condition on their existence.",
        value_reads: ValueReads::Planned(|value, call| {
            plan_with_options(value, call, FieldCommand::Set)
        }),
        run: CommandRunner::Shard(hsetex),
        ..TTL_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "httl",
        work: WorkBound::Arguments,
        tips: &["nondeterministic_output"],
        summary: "Returns the seconds left until hash fields expire.",
        value_reads: ValueReads::Planned(|value, call| plan_named(value, call, FieldChange::Read)),
        run: CommandRunner::Shard(httl),
        ..TTL_READ_DEFAULTS
    },
];

/// Parses the fields of a command without options: `key FIELDS count field...`.
fn fields<'a>(call: &Call<'a>) -> Result<Vec<&'a [u8]>, Error> {
    if !is_keyword(call.arg(2)?, "FIELDS") {
        return Err(NO_FIELDS);
    }
    let count = integer(call.arg(3)?).ok().and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0).ok_or(NOT_POSITIVE)?;
    let fields: Vec<&[u8]> = call.args.from(4).iter().collect();
    if count == fields.len() { Ok(fields) } else { Err(WRONG_COUNT) }
}

/// Looks up the command's key, and checks that it holds a hash.
fn find_hash<'a>(
    shard: &mut Shard,
    call: &Call<'a>,
) -> Result<(KeyRef<'a>, Option<FoundKey>), Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = find_for_write(shard, call, key)?;
    found.map(|found| shard.entries(&value::HASH, found).map(drop)).transpose()?;
    Ok((key, found))
}

/// Sets or clears the expiry of fields. A time in the past deletes them at once.
fn set_field_expiries(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    found: FoundKey,
    fields: &[&[u8]],
    time: Option<UnixMs>,
) -> Result<(), Error> {
    if fields.is_empty() {
        return Ok(());
    }
    if time.is_some_and(|time| time <= shard.field_expiry_time()) {
        let existing = existing_fields(shard, Some(found), fields.iter().copied());
        shard.remove_entries(&value::HASH, call.db, key, found, fields.iter().copied())?;
        shard.notify_fields_removed(call.db, key, KeyEvent::HDEL, existing.into_iter());
        return Ok(());
    }
    let old = lookup(shard, Some(found), fields);
    let values = old.iter().flatten().map(|field| field.0).collect::<Vec<_>>().concat();
    let mut rest = &values[..];
    let existing = fields
        .iter()
        .zip(old)
        .filter_map(|(field, old)| Some((*field, rest.split_off(..old?.0.len())?, time)));
    let changed: Vec<_> = existing.collect();
    shard.put_fields_with_expiry(call.db, key, Some(found), &changed)?;
    let event = if time.is_some() { KeyEvent::HEXPIRE } else { KeyEvent::HPERSIST };
    shard.notify_fields(call.db, key, event, fields.iter().copied());
    Ok(())
}

fn hexpire_generic(
    shard: &mut Shard,
    call: &mut Call<'_>,
    format: ExpiryFormat,
) -> Result<(), Error> {
    let (key, found) = find_hash(shard, call)?;
    let far = FarExpiry::of(shard);
    let time = parse_time(call, format, call.arg(2)?, far)?;
    let Some(options) = FieldOptions::parse(call, FieldCommand::Expire, far)? else {
        return Ok(());
    };
    let (conditions, deletes) = (options.conditions(), time <= shard.field_expiry_time());
    let (mut replies, mut changed) = (Vec::with_capacity(options.field_args.len()), Vec::new());
    let mut seen = AHashSet::with_capacity(options.field_args.len());
    for (&field, old) in options.field_args.iter().zip(lookup(shard, found, &options.field_args)) {
        // A repeated field is already deleted, or already has its new expiry.
        let old = match seen.contains(field) {
            true => (!deletes).then_some(Some(time)),
            false => old.map(|old| old.1),
        };
        replies.push(match old {
            None => -2,
            Some(old) if !conditions.allow(old, time) => 0,
            Some(_) => {
                changed.extend(seen.insert(field).then_some(field));
                if deletes { 2 } else { 1 }
            }
        });
    }
    if let Some(found) = found {
        set_field_expiries(shard, call, key, found, &changed, Some(time))?;
    }
    call.reply.array(replies.len());
    replies.iter().for_each(|reply| call.reply.integer(*reply));
    Ok(())
}

fn hexpire(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    hexpire_generic(shard, call, ExpiryFormat::EX)
}

fn hpexpire(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    hexpire_generic(shard, call, ExpiryFormat::PX)
}

fn hexpireat(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    hexpire_generic(shard, call, ExpiryFormat::EXAT)
}

fn hpexpireat(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    hexpire_generic(shard, call, ExpiryFormat::PXAT)
}

/// Replies with `convert` applied to the expiry of each field: -2 for a missing field, -1 for one
/// without expiry.
fn reply_ttls(
    shard: &mut Shard,
    call: &mut Call<'_>,
    convert: fn(UnixMs, UnixMs) -> u64,
) -> Result<(), Error> {
    let (key, found) = find_hash(shard, call)?;
    match found {
        Some(_) => shard.record_hit(),
        None => shard.record_miss(call.db, key),
    }
    let fields = fields(call)?;
    call.reply.array(fields.len());
    for field in lookup(shard, found, &fields) {
        call.reply.integer(match field.map(|field| field.1) {
            None => -2,
            Some(None) => -1,
            Some(Some(time)) => convert(time, call.now) as i64,
        });
    }
    Ok(())
}

fn httl(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_ttls(shard, call, |time, now| (time.0 - now.0.min(time.0)).div_ceil(1000))
}

fn hpttl(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_ttls(shard, call, |time, now| time.0 - now.0.min(time.0))
}

fn hexpiretime(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_ttls(shard, call, |time, _| time.0.div_ceil(1000))
}

fn hpexpiretime(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_ttls(shard, call, |time, _| time.0)
}

fn hpersist(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, found) = find_hash(shard, call)?;
    let fields = fields(call)?;
    let mut seen = AHashSet::new();
    // A repeated field has already lost its expiry.
    let times = fields.iter().zip(lookup(shard, found, &fields));
    let times: Vec<_> =
        times.map(|(field, old)| Some(old?.1.filter(|_| seen.insert(*field)))).collect();
    let timed = fields.iter().zip(&times).filter(|(_, time)| matches!(time, Some(Some(_))));
    let timed: Vec<&[u8]> = timed.map(|(field, _)| *field).collect();
    if let Some(found) = found {
        set_field_expiries(shard, call, key, found, &timed, None)?;
    }
    call.reply.array(times.len());
    for time in times {
        call.reply.integer(match time {
            None => -2,
            Some(None) => -1,
            Some(Some(_)) => 1,
        });
    }
    Ok(())
}

/// The values of fields.
fn values(shard: &Shard, found: Option<FoundKey>, fields: &[&[u8]]) -> Vec<Option<Vec<u8>>> {
    lookup(shard, found, fields).into_iter().map(|field| Some(field?.0.to_vec())).collect()
}

/// The value and the expiry of each field.
fn lookup<'s>(
    shard: &'s Shard,
    found: Option<FoundKey>,
    fields: &[&[u8]],
) -> Vec<Option<FieldValue<'s>>> {
    let mut values = Vec::with_capacity(fields.len());
    if let Some(hash) = found.and_then(|found| shard.entries(&value::HASH, found).ok()) {
        hash.get_each_with_expiry(fields.iter().copied(), |field| {
            values.push(field);
            ControlFlow::Continue(())
        });
    }
    values.resize(fields.len(), None);
    values
}

/// For commands that delete their fields: a repeated field is null the second time.
fn null_repeated(fields: &[&[u8]], values: &mut [Option<Vec<u8>>]) {
    let mut seen = AHashSet::new();
    for (field, value) in fields.iter().zip(values) {
        if !seen.insert(*field) {
            *value = None;
        }
    }
}

fn reply_values(call: &mut Call<'_>, values: &[Option<Vec<u8>>]) {
    call.reply.array(values.len());
    for value in values {
        match value {
            Some(value) => call.reply.bulk(value),
            None => call.reply.null(),
        }
    }
}

fn hgetdel(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, found) = find_hash(shard, call)?;
    let fields = fields(call)?;
    let mut values = values(shard, found, &fields);
    null_repeated(&fields, &mut values);
    if let Some(found) = found
        && values.iter().any(Option::is_some)
    {
        let existing = existing_fields(shard, Some(found), fields.iter().copied());
        shard.remove_entries(&value::HASH, call.db, key, found, fields.iter().copied())?;
        shard.notify_fields_removed(call.db, key, KeyEvent::HDEL, existing.into_iter());
    }
    reply_values(call, &values);
    Ok(())
}

fn hgetex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, found) = find_hash(shard, call)?;
    let Some(options) = FieldOptions::parse(call, FieldCommand::Get, FarExpiry::of(shard))? else {
        return Ok(());
    };
    let (fields, ttl) = (options.field_args, options.ttl);
    let mut values = values(shard, found, &fields);
    if matches!(ttl, FieldTtl::ExpireAt(time) if time <= shard.field_expiry_time()) {
        null_repeated(&fields, &mut values);
    }
    let existing = fields.iter().zip(&values).filter(|(_, value)| value.is_some());
    let existing: Vec<&[u8]> = existing.map(|(field, _)| *field).collect();
    match (found, ttl) {
        (Some(found), FieldTtl::ExpireAt(time)) => {
            set_field_expiries(shard, call, key, found, &existing, Some(time))?;
        }
        (Some(found), FieldTtl::Persist) if Shard::is_expiring_hash(found) => {
            let is_timed = |field: &&[u8]| shard.field_expiry(found, field).flatten().is_some();
            let timed: Vec<&[u8]> = existing.into_iter().filter(is_timed).collect();
            set_field_expiries(shard, call, key, found, &timed, None)?;
        }
        _ => {}
    }
    reply_values(call, &values);
    Ok(())
}

fn hsetex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let Some(options) = FieldOptions::parse(call, FieldCommand::Set, FarExpiry::of(shard))? else {
        return Ok(());
    };
    let FieldOptions { field_args, ttl, must_exist, .. } = options;
    let (key, found) = find_hash(shard, call)?;
    let has_field =
        |field: &[u8]| found.is_some_and(|found| shard.field_expiry(found, field).is_some());
    if must_exist
        .is_some_and(|wanted| field_args.iter().step_by(2).any(|field| has_field(field) != wanted))
    {
        call.reply.integer(0);
        return Ok(());
    }
    let time = |field: &[u8]| match ttl {
        FieldTtl::ExpireAt(time) => Some(time),
        FieldTtl::Keep => found.and_then(|found| shard.field_expiry(found, field)).flatten(),
        FieldTtl::Unspecified | FieldTtl::Persist => None,
    };
    let changed: Vec<_> =
        field_args.chunks(2).map(|pair| (pair[0], pair[1], time(pair[0]))).collect();
    let names = field_args.iter().step_by(2).copied();
    match ttl {
        FieldTtl::ExpireAt(time) if time <= shard.field_expiry_time() => {
            if let Some(found) = found {
                let fields = changed.iter().map(|(field, ..)| *field);
                shard.remove_entries(&value::HASH, call.db, key, found, fields)?;
            } else {
                // Redis creates the key, and deletes it again.
                shard.notify(call.db, key, KeyEvent::NEW);
            }
            shard.notify_fields(call.db, key, KeyEvent::HSET, names.clone());
            shard.notify_fields_removed(call.db, key, KeyEvent::HDEL, names);
        }
        _ if changed.iter().all(|(.., time)| time.is_none()) => {
            let plain = changed.iter().map(|(field, value, _)| (*field, *value));
            shard.put_entries(&value::HASH, call.db, key, found, plain)?;
            shard.notify_fields(call.db, key, KeyEvent::HSET, names);
        }
        _ => {
            shard.put_fields_with_expiry(call.db, key, found, &changed)?;
            shard.notify_fields(call.db, key, KeyEvent::HSET, names.clone());
            if matches!(ttl, FieldTtl::ExpireAt(_)) {
                shard.notify_fields(call.db, key, KeyEvent::HEXPIRE, names);
            }
        }
    }
    call.reply.integer(1);
    Ok(())
}

/// The planner of a command without options. Expired fields are removed even if the arguments are
/// invalid, here and in the other planners.
fn plan_named(value: &PlannedValue<'_>, call: &Call<'_>, change: FieldChange) -> Result<(), Error> {
    fetch_fields(value, call, fields(call).unwrap_or_default().into_iter(), change)
}

fn plan_persist(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    plan_named(value, call, FieldChange::SetExpiry(None))
}

fn plan_expire(
    value: &PlannedValue<'_>,
    call: &mut Call<'_>,
    format: ExpiryFormat,
) -> Result<(), Error> {
    let time = parse_time(call, format, call.arg(2)?, FarExpiry::Clamp).ok();
    let options = FieldOptions::parse(call, FieldCommand::Expire, FarExpiry::Clamp)
        .ok()
        .flatten()
        .unwrap_or_default();
    fetch_fields(value, call, options.field_args.into_iter(), FieldChange::SetExpiry(time))
}

fn plan_with_options(
    value: &PlannedValue<'_>,
    call: &mut Call<'_>,
    command: FieldCommand,
) -> Result<(), Error> {
    let options =
        FieldOptions::parse(call, command, FarExpiry::Clamp).ok().flatten().unwrap_or_default();
    let change = match options.ttl {
        FieldTtl::ExpireAt(time) => FieldChange::SetExpiry(Some(time)),
        FieldTtl::Keep => FieldChange::KeepExpiry,
        FieldTtl::Unspecified if command == FieldCommand::Get => FieldChange::Read,
        FieldTtl::Unspecified | FieldTtl::Persist => FieldChange::SetExpiry(None),
    };
    let step = if command == FieldCommand::Set { 2 } else { 1 };
    fetch_fields(value, call, options.field_args.into_iter().step_by(step), change)
}
