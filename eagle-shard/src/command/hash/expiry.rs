//! Hash field expiry: `HEXPIRE`, `HTTL`, `HPERSIST`, `HGETEX`, `HSETEX` and `HGETDEL`.
//!
//! Based on `t_hash.c` of Redis 8.8.

use std::collections::HashSet;

use super::{
    HASH, find,
    options::{FieldCommand, FieldOptions, Lifetime, parse_time},
    there,
};
use crate::{
    call::{Call, Key, UnixMs},
    command::{
        args::{Clock, integer, is},
        first_key,
    },
    error::Error,
    keyspace::{Found, change::Event},
    shard::Shard,
    spec::{Effect, Flags, KeyFlags, KeySpec, Run, Spec},
    value,
};

const OF_FIELDS: &str = "O(N) where N is the number of specified fields";
const NO_FIELDS: Error =
    Error::Line("ERR Mandatory argument FIELDS is missing or not at the right position");
const WRONG_COUNT: Error =
    Error::Line("ERR The `numfields` parameter must match the number of arguments");
const NOT_POSITIVE: Error = Error::Line("ERR Number of fields must be a positive integer");

const EXPIRING: Spec = Spec {
    arity: -6,
    flags: Flags::WRITE_FAST,
    keys: &[KeySpec::one(1, KeyFlags::CHANGE)],
    since: "7.4.0",
    complexity: OF_FIELDS,
    ..HASH
};

const TELLING: Spec = Spec {
    syntax: "key FIELDS {fields: numfields:integer field...}",
    arity: -5,
    flags: Flags::READ_FAST,
    keys: &[KeySpec::one(1, KeyFlags::SHOW)],
    since: "7.4.0",
    complexity: OF_FIELDS,
    ..HASH
};

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "hexpire",
        effect: Effect::Fields { step: 1 },
        syntax: "key seconds [condition: NX | XX | GT | LT] FIELDS {fields: numfields:integer \
                 field...}",
        summary: "Set expiry for hash field using relative time to expire (seconds)",
        run: Run::Shard(hexpire),
        ..EXPIRING
    },
    Spec {
        name: "hexpireat",
        effect: Effect::Fields { step: 1 },
        syntax: "key unix-time-seconds [condition: NX | XX | GT | LT] FIELDS {fields: \
                 numfields:integer field...}",
        summary: "Set expiry for hash field using an absolute Unix timestamp (seconds)",
        run: Run::Shard(hexpireat),
        ..EXPIRING
    },
    Spec {
        name: "hexpiretime",
        summary: "Returns the expiration time of a hash field as a Unix timestamp, in seconds.",
        run: Run::Shard(hexpiretime),
        ..TELLING
    },
    Spec {
        name: "hgetdel",
        effect: Effect::Fields { step: 1 },
        syntax: "key FIELDS {fields: numfields:integer field...}",
        arity: -5,
        keys: &[KeySpec::one(1, KeyFlags::TAKE)],
        since: "8.0.0",
        summary: "Returns the value of a field and deletes it from the hash.",
        run: Run::Shard(hgetdel),
        ..EXPIRING
    },
    Spec {
        name: "hgetex",
        effect: Effect::Fields { step: 1 },
        syntax: "key [expiration: EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT \
                 unix-time-milliseconds | PERSIST] FIELDS {fields: numfields:integer field...}",
        arity: -5,
        keys: &[KeySpec::one(1, KeyFlags::CHANGE_SHOWN)
            .noted("RW and UPDATE because it changes the TTL")],
        since: "8.0.0",
        summary: "Get the value of one or more fields of a given hash key, and optionally set \
                  their expiration.",
        run: Run::Shard(hgetex),
        ..EXPIRING
    },
    Spec {
        name: "hpersist",
        effect: Effect::Fields { step: 1 },
        syntax: "key FIELDS {fields: numfields:integer field...}",
        arity: -5,
        summary: "Removes the expiration time for each specified field",
        run: Run::Shard(hpersist),
        ..EXPIRING
    },
    Spec {
        name: "hpexpire",
        effect: Effect::Fields { step: 1 },
        syntax: "key milliseconds [condition: NX | XX | GT | LT] FIELDS {fields: numfields:integer \
                 field...}",
        summary: "Set expiry for hash field using relative time to expire (milliseconds)",
        run: Run::Shard(hpexpire),
        ..EXPIRING
    },
    Spec {
        name: "hpexpireat",
        effect: Effect::Fields { step: 1 },
        syntax: "key unix-time-milliseconds [condition: NX | XX | GT | LT] FIELDS {fields: \
                 numfields:integer field...}",
        summary: "Set expiry for hash field using an absolute Unix timestamp (milliseconds)",
        run: Run::Shard(hpexpireat),
        ..EXPIRING
    },
    Spec {
        name: "hpexpiretime",
        summary: "Returns the expiration time of a hash field as a Unix timestamp, in msec.",
        run: Run::Shard(hpexpiretime),
        ..TELLING
    },
    Spec {
        name: "hpttl",
        tips: &["nondeterministic_output"],
        summary: "Returns the TTL in milliseconds of a hash field.",
        run: Run::Shard(hpttl),
        ..TELLING
    },
    Spec {
        name: "hsetex",
        effect: Effect::Fields { step: 2 },
        syntax: "key [condition: FNX | FXX] [expiration: EX seconds | PX milliseconds | EXAT \
                 unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL] FIELDS {fields: \
                 numfields:integer {data: field value}...}",
        flags: Flags::GROW_FAST,
        since: "8.0.0",
        complexity: "O(N) where N is the number of fields being set.",
        summary: "Set the value of one or more fields of a given hash key, and optionally set \
                  their expiration.",
        run: Run::Shard(hsetex),
        ..EXPIRING
    },
    Spec {
        name: "httl",
        tips: &["nondeterministic_output"],
        summary: "Returns the TTL in seconds of a hash field.",
        run: Run::Shard(httl),
        ..TELLING
    },
];

/// Parses the fields of a command without options: `key FIELDS count field...`.
fn fields<'a>(call: &Call<'a>) -> Result<Vec<&'a [u8]>, Error> {
    if !is(call.arg(2)?, "FIELDS") {
        return Err(NO_FIELDS);
    }
    let count = integer(call.arg(3)?).ok().and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0).ok_or(NOT_POSITIVE)?;
    let fields: Vec<&[u8]> = call.args.from(4).iter().collect();
    if count == fields.len() { Ok(fields) } else { Err(WRONG_COUNT) }
}

/// Looks up the command's key, and checks that it holds a hash.
fn hash<'a>(shard: &mut Shard, call: &Call<'a>) -> Result<(Key<'a>, Option<Found>), Error> {
    let key = first_key(shard, call, 1)?;
    let found = find(shard, call, key);
    found.map(|found| shard.entries(&value::HASH, found).map(drop)).transpose()?;
    Ok((key, found))
}

/// Sets or clears the expiry of fields. A time in the past deletes them at once.
fn set_times(
    shard: &mut Shard,
    call: &Call<'_>,
    key: Key<'_>,
    found: Found,
    fields: &[&[u8]],
    time: Option<UnixMs>,
) -> Result<(), Error> {
    if fields.is_empty() {
        return Ok(());
    }
    if time.is_some_and(|time| time <= shard.field_clock()) {
        let there = there(shard, Some(found), fields.iter().copied());
        shard.take_entries(&value::HASH, call.db, key, found, fields.iter().copied())?;
        shard.taken_from(call.db, key, Event::HDEL, there.into_iter());
        return Ok(());
    }
    let hash = shard.entries(&value::HASH, found)?;
    let values: Vec<(&[u8], Vec<u8>)> =
        fields.iter().filter_map(|field| Some((*field, hash.get(field)?.to_vec()))).collect();
    let changed: Vec<_> = values.iter().map(|(field, value)| (*field, &value[..], time)).collect();
    shard.put_timed(call.db, key, Some(found), &changed)?;
    let event = if time.is_some() { Event::HEXPIRE } else { Event::HPERSIST };
    shard.changed_in(call.db, key, event, fields.iter().copied());
    Ok(())
}

fn expire(shard: &mut Shard, call: &mut Call<'_>, clock: Clock) -> Result<(), Error> {
    let (key, found) = hash(shard, call)?;
    let time = parse_time(call, clock, call.arg(2)?)?;
    let Some(options) = FieldOptions::parse(call, FieldCommand::Expire)? else { return Ok(()) };
    let (conditions, deletes) = (options.conditions(), time <= shard.field_clock());
    let (mut replies, mut changed) = (Vec::with_capacity(options.words.len()), Vec::new());
    let mut seen = HashSet::new();
    for field in options.words {
        // A repeated field is already deleted, or already has its new expiry.
        let old = match seen.contains(field) {
            true => (!deletes).then_some(Some(time)),
            false => found.and_then(|found| shard.field_time(found, field)),
        };
        replies.push(match old {
            None => -2,
            Some(old) if !conditions.hold(old, time) => 0,
            Some(_) => {
                changed.extend(seen.insert(field).then_some(field));
                if deletes { 2 } else { 1 }
            }
        });
    }
    if let Some(found) = found {
        set_times(shard, call, key, found, &changed, Some(time))?;
    }
    call.reply.array(replies.len());
    replies.iter().for_each(|reply| call.reply.integer(*reply));
    Ok(())
}

fn hexpire(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    expire(shard, call, Clock::EX)
}

fn hpexpire(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    expire(shard, call, Clock::PX)
}

fn hexpireat(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    expire(shard, call, Clock::EXAT)
}

fn hpexpireat(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    expire(shard, call, Clock::PXAT)
}

/// Replies with `convert` applied to the expiry of each field: -2 for a missing field, -1 for one
/// without expiry.
fn tell(
    shard: &mut Shard,
    call: &mut Call<'_>,
    tell: fn(UnixMs, UnixMs) -> u64,
) -> Result<(), Error> {
    let (key, found) = hash(shard, call)?;
    match found {
        Some(_) => shard.stats.hits += 1,
        None => shard.missed(call.db, key),
    }
    let fields = fields(call)?;
    call.reply.array(fields.len());
    for field in fields {
        call.reply.integer(match found.and_then(|found| shard.field_time(found, field)) {
            None => -2,
            Some(None) => -1,
            Some(Some(time)) => tell(time, call.now) as i64,
        });
    }
    Ok(())
}

fn httl(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    tell(shard, call, |time, now| (time.0 - now.0.min(time.0)).div_ceil(1000))
}

fn hpttl(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    tell(shard, call, |time, now| time.0 - now.0.min(time.0))
}

fn hexpiretime(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    tell(shard, call, |time, _| time.0.div_ceil(1000))
}

fn hpexpiretime(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    tell(shard, call, |time, _| time.0)
}

fn hpersist<'a>(shard: &mut Shard, call: &mut Call<'a>) -> Result<(), Error> {
    let (key, found) = hash(shard, call)?;
    let fields = fields(call)?;
    let mut seen = HashSet::new();
    // A repeated field has already lost its expiry.
    let time_of = |field: &&'a [u8]| {
        let time = shard.field_time(found?, field)?;
        Some(time.filter(|_| seen.insert(*field)))
    };
    let times: Vec<_> = fields.iter().map(time_of).collect();
    let timed = fields.iter().zip(&times).filter(|(_, time)| matches!(time, Some(Some(_))));
    let timed: Vec<&[u8]> = timed.map(|(field, _)| *field).collect();
    if let Some(found) = found {
        set_times(shard, call, key, found, &timed, None)?;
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
fn values(shard: &Shard, found: Option<Found>, fields: &[&[u8]]) -> Vec<Option<Vec<u8>>> {
    let hash = found.and_then(|found| shard.entries(&value::HASH, found).ok());
    fields.iter().map(|field| hash.and_then(|hash| hash.get(field)).map(<[u8]>::to_vec)).collect()
}

/// For commands that delete their fields: a repeated field is null the second time.
fn hide_repeated(fields: &[&[u8]], values: &mut [Option<Vec<u8>>]) {
    let mut seen = HashSet::new();
    for (field, value) in fields.iter().zip(values) {
        if !seen.insert(*field) {
            *value = None;
        }
    }
}

fn show(call: &mut Call<'_>, values: &[Option<Vec<u8>>]) {
    call.reply.array(values.len());
    for value in values {
        match value {
            Some(value) => call.reply.bulk(value),
            None => call.reply.null(),
        }
    }
}

fn hgetdel(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, found) = hash(shard, call)?;
    let fields = fields(call)?;
    let mut values = values(shard, found, &fields);
    hide_repeated(&fields, &mut values);
    if let Some(found) = found
        && values.iter().any(Option::is_some)
    {
        let there = there(shard, Some(found), fields.iter().copied());
        shard.take_entries(&value::HASH, call.db, key, found, fields.iter().copied())?;
        shard.taken_from(call.db, key, Event::HDEL, there.into_iter());
    }
    show(call, &values);
    Ok(())
}

fn hgetex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (key, found) = hash(shard, call)?;
    let Some(options) = FieldOptions::parse(call, FieldCommand::Get)? else { return Ok(()) };
    let (fields, lifetime) = (options.words, options.lifetime);
    let mut values = values(shard, found, &fields);
    if matches!(lifetime, Lifetime::Until(time) if time <= shard.field_clock()) {
        hide_repeated(&fields, &mut values);
    }
    let there = fields.iter().zip(&values).filter(|(_, value)| value.is_some());
    let there: Vec<&[u8]> = there.map(|(field, _)| *field).collect();
    match (found, lifetime) {
        (Some(found), Lifetime::Until(time)) => {
            set_times(shard, call, key, found, &there, Some(time))?;
        }
        (Some(found), Lifetime::Persist) if Shard::is_timed(found) => {
            let is_timed = |field: &&[u8]| shard.field_time(found, field).flatten().is_some();
            let timed: Vec<&[u8]> = there.into_iter().filter(is_timed).collect();
            set_times(shard, call, key, found, &timed, None)?;
        }
        _ => {}
    }
    show(call, &values);
    Ok(())
}

fn hsetex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let Some(options) = FieldOptions::parse(call, FieldCommand::Set)? else { return Ok(()) };
    let FieldOptions { words, lifetime, must_exist, .. } = options;
    let (key, found) = hash(shard, call)?;
    let has = |field: &[u8]| found.is_some_and(|found| shard.field_time(found, field).is_some());
    if must_exist.is_some_and(|wanted| words.iter().step_by(2).any(|field| has(field) != wanted)) {
        call.reply.integer(0);
        return Ok(());
    }
    let time = |field: &[u8]| match lifetime {
        Lifetime::Until(time) => Some(time),
        Lifetime::Keep => found.and_then(|found| shard.field_time(found, field)).flatten(),
        Lifetime::Unsaid | Lifetime::Persist => None,
    };
    let changed: Vec<_> = words.chunks(2).map(|pair| (pair[0], pair[1], time(pair[0]))).collect();
    let names = words.iter().step_by(2).copied();
    match lifetime {
        Lifetime::Until(time) if time <= shard.field_clock() => {
            if let Some(found) = found {
                let fields = changed.iter().map(|(field, ..)| *field);
                shard.take_entries(&value::HASH, call.db, key, found, fields)?;
            }
            shard.changed_in(call.db, key, Event::HSET, names.clone());
            shard.taken_from(call.db, key, Event::HDEL, names);
        }
        _ if changed.iter().all(|(.., time)| time.is_none()) => {
            let plain = changed.iter().map(|(field, value, _)| (*field, *value));
            shard.put_entries(&value::HASH, call.db, key, found, plain)?;
            shard.changed_in(call.db, key, Event::HSET, names);
        }
        _ => {
            shard.put_timed(call.db, key, found, &changed)?;
            shard.changed_in(call.db, key, Event::HSET, names.clone());
            if matches!(lifetime, Lifetime::Until(_)) {
                shard.changed_in(call.db, key, Event::HEXPIRE, names);
            }
        }
    }
    call.reply.integer(1);
    Ok(())
}
