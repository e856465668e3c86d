//! Commands that read or set whole strings.
//!
//! `GET` and plain `SET` are the most frequent commands. They take one lookup, and copy bytes
//! straight between the record and the request or reply.
//!
//! Replicas get the result: a `SET` with an absolute expiry (`ReplEffect::SetStrings`), or
//! `PEXPIREAT`, `PERSIST` or `DEL` (`ReplEffect::ExpiryOrDelete`). The trait
//! `STORES_LAST_ARG` lets a long value go straight from the socket to storage.

use super::{
    STRING_DEFAULTS, access,
    args::{
        ExpiryArg, ExpiryFormat, OptionParser, SetCondition, SetOptions, TtlOption,
        parse_getex_options,
    },
    discard_reply, first_key_at,
};
use crate::{
    call::{Call, KeyRef, KeySource, UnixMs},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    offload::ReadPlan,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, CommandTraits, DeprecationInfo, KeyFlags,
        KeySpec, ReplEffect, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::StringEncoding,
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "get",
        work: WorkBound::ReadCursor(|value, _| Ok(ReadPlan::bytes(0..value.string()?.len()))),
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Reads a string, or returns null if the key is missing.",
        run: CommandRunner::Shard(get),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "set",
        work: WorkBound::StringCursor(|args| {
            SetOptions::parse(OptionParser::new(args, 3))
                .is_ok_and(|it| it.get && !matches!(it.condition, SetCondition::If(_)))
        }),
        repl_effect: ReplEffect::SetStrings,
        variable_flags: Some(access::set_key_flags),
        syntax: "key value [condition@2.6.12: NX | XX | IFEQ@8.4.0 ifeq-value | IFNE@8.4.0 \
                 ifne-value | IFDEQ@8.4.0 ifdeq-digest | IFDNE@8.4.0 ifdne-digest] [GET@6.2.0] \
                 [expiration: EX@2.6.12 seconds | PX@2.6.12 milliseconds | EXAT@6.2.0 \
                 unix-time-seconds | PXAT@6.2.0 unix-time-milliseconds | KEEPTTL@6.0.0]",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE.union(KeyFlags::VARIABLE))
            .with_notes("With `GET`, the old value is read too")],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Stores a string in place of any value, with an optional TTL and condition.",
        history: &[
            ("2.6.12", "New options: `EX`, `PX`, `NX`, `XX`."),
            ("6.0.0", "New option: `KEEPTTL`."),
            ("6.2.0", "New options: `GET`, `EXAT`, `PXAT`."),
            ("7.0.0", "`GET` also works with `NX`."),
            ("8.4.0", "The write can depend on the old value or on its digest."),
        ],
        traits: CommandTraits::STORES_LAST_ARG.union(CommandTraits::REPLACES_BY_DEFAULT),
        value_reads: ValueReads::Planned(plan_set),
        run: CommandRunner::Shard(set),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "getset",
        work: WorkBound::StringCursor(|_| true),
        repl_effect: ReplEffect::SetStrings,
        syntax: "key value",
        arity: 3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Stores a string, and returns the one that it replaces.",
        deprecated: Some(DeprecationInfo { since: "6.2.0", replaced_by: "`SET key value GET`" }),
        run: CommandRunner::Shard(getset),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "setnx",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::SetStrings,
        syntax: "key value",
        arity: 3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::OW_INSERT)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Stores a string, unless the key exists.",
        deprecated: Some(DeprecationInfo { since: "2.6.12", replaced_by: "`SET key value NX`" }),
        traits: CommandTraits::STORES_LAST_ARG,
        run: CommandRunner::Shard(setnx),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "setex",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::SetStrings,
        syntax: "key seconds value",
        arity: 4,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE)],
        since: "2.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Stores a string with a TTL in seconds.",
        deprecated: Some(DeprecationInfo {
            since: "2.6.12",
            replaced_by: "`SET key value EX seconds`",
        }),
        traits: CommandTraits::STORES_LAST_ARG.union(CommandTraits::REPLACES_KEYS),
        run: CommandRunner::Shard(setex),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "psetex",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::SetStrings,
        syntax: "key milliseconds value",
        arity: 4,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE)],
        since: "2.6.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Stores a string with a TTL in milliseconds.",
        deprecated: Some(DeprecationInfo {
            since: "2.6.12",
            replaced_by: "`SET key value PX milliseconds`",
        }),
        traits: CommandTraits::STORES_LAST_ARG.union(CommandTraits::REPLACES_KEYS),
        run: CommandRunner::Shard(psetex),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "getdel",
        work: WorkBound::StringCursor(|_| true),
        repl_effect: ReplEffect::ExpiryOrDelete,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE)],
        since: "6.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Reads a string and deletes it in one step.",
        run: CommandRunner::Shard(getdel),
        ..STRING_DEFAULTS
    },
    CommandSpec {
        name: "getex",
        work: WorkBound::StringCursor(|_| true),
        repl_effect: ReplEffect::ExpiryOrDelete,
        syntax: "key [expiration: EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT \
                 unix-time-milliseconds | PERSIST]",
        arity: -2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)
            .with_notes("Setting or clearing a TTL counts as a write")],
        since: "6.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Reads a string, and can set or clear its TTL in the same step.",
        run: CommandRunner::Shard(getex),
        ..STRING_DEFAULTS
    },
];

fn get(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    match shard.find_for_read(call.db, key, call.now) {
        Some(found) => shard.string(found)?.write_stored(shard, &mut call.reply),
        None => call.reply.null(),
    }
    Ok(())
}

fn set(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let value = call.arg(2)?;
    if call.args.len() > 3 {
        return set_with_options(shard, call, key, value);
    }
    let old = shard.find(call.db, key, call.now);
    shard.put_string(call.db, key, old, value, None, StringEncoding::Auto)?;
    shard.notify_overwrite(call.db, key, old);
    shard.notify(call.db, key, KeyEvent::STORED);
    call.reply.ok();
    Ok(())
}

fn set_with_options(
    shard: &mut Shard,
    call: &mut Call<'_>,
    key: KeyRef<'_>,
    value: &[u8],
) -> Result<(), Error> {
    let options = SetOptions::parse(OptionParser::new(call.args, 3))?;
    let expires_at = match options.ttl {
        TtlOption::Expire(expiry) => Some(expiry.resolve(call.now, call.spec)?),
        _ => None,
    };
    let reply_start = call.reply.out.len();
    let old = if options.get {
        reply_old_value(shard, call, key)?
    } else {
        shard.find(call.db, key, call.now)
    };
    let sets = match options.condition {
        SetCondition::Always => true,
        SetCondition::IfAbsent => old.is_none(),
        SetCondition::IfPresent => old.is_some(),
        SetCondition::If(comparison) => {
            let string = old.map(|found| shard.string(found)).transpose()?;
            comparison.matches(string).map_err(|error| discard_reply(call, reply_start, error))?
        }
    };
    if !sets {
        if !options.get {
            call.reply.null();
        }
        return Ok(());
    }
    let expires_at = match options.ttl {
        TtlOption::Keep => old.and_then(|found| shard.expiry(found)),
        _ => expires_at,
    };
    let expires = matches!(options.ttl, TtlOption::Expire(_));
    store_string(shard, call, key, old, value, (expires_at, expires))
        .map_err(|error| discard_reply(call, reply_start, error))?;
    if !options.get {
        call.reply.ok();
    }
    Ok(())
}

fn getset(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let value = call.arg(2)?;
    let reply_start = call.reply.out.len();
    let old = reply_old_value(shard, call, key)?;
    store_string(shard, call, key, old, value, (None, false))
        .map_err(|error| discard_reply(call, reply_start, error))
}

fn setnx(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let value = call.arg(2)?;
    let absent = shard.find(call.db, key, call.now).is_none();
    if absent {
        store_string(shard, call, key, None, value, (None, false))?;
    }
    call.reply.integer(i64::from(absent));
    Ok(())
}

fn setex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    set_with_expiry(shard, call, ExpiryFormat::EX)
}

fn psetex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    set_with_expiry(shard, call, ExpiryFormat::PX)
}

fn set_with_expiry(
    shard: &mut Shard,
    call: &mut Call<'_>,
    format: ExpiryFormat,
) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let (amount, value) = (call.arg(2)?, call.arg(3)?);
    let expires_at = ExpiryArg { format, amount }.resolve(call.now, call.spec)?;
    let old = shard.find(call.db, key, call.now);
    store_string(shard, call, key, old, value, (Some(expires_at), true))?;
    call.reply.ok();
    Ok(())
}

fn getdel(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    if let Some(found) = reply_old_value(shard, call, key)? {
        shard.remove(call.db, key, found);
        shard.notify(call.db, key, KeyEvent::DEL);
    }
    Ok(())
}

fn getex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let ttl = parse_getex_options(OptionParser::new(call.args, 2))?;
    let reply_start = call.reply.out.len();
    // A missing key or a wrong type is reported first. The expiry is validated later.
    let Some(found) = reply_old_value(shard, call, key)? else {
        return Ok(());
    };
    let expires_at = match ttl {
        TtlOption::Unspecified | TtlOption::Keep => return Ok(()),
        TtlOption::Persist => None,
        TtlOption::Expire(expiry) => match expiry.resolve(call.now, call.spec) {
            Ok(expires_at) => Some(expires_at),
            Err(error) => return Err(discard_reply(call, reply_start, error)),
        },
    };
    if expires_at.is_some_and(|expires_at| expires_at <= call.now)
        && !shard.exec_options.is_replicated
    {
        shard.remove(call.db, key, found);
        shard.notify(call.db, key, KeyEvent::DEL);
        return Ok(());
    }
    let had_expiry = shard.expiry(found).is_some();
    shard
        .set_expiry(call.db, key, found, expires_at)
        .map_err(|error| discard_reply(call, reply_start, error))?;
    match expires_at {
        Some(_) => shard.notify(call.db, key, KeyEvent::EXPIRE),
        None if had_expiry => shard.notify(call.db, key, KeyEvent::PERSIST),
        None => {}
    }
    Ok(())
}

/// Replies with the string under a key, or with null, for a command that changes it afterwards.
fn reply_old_value(
    shard: &mut Shard,
    call: &mut Call<'_>,
    key: KeyRef<'_>,
) -> Result<Option<FoundKey>, Error> {
    let found = shard.find_for_read(call.db, key, call.now);
    match found {
        // A sliced command has already copied it, and replaces this.
        Some(_) if matches!(call.sources, [_, KeySource::Fetched(_), ..]) => call.reply.bulk(b""),
        Some(found) => shard.string(found)?.write_bulk(&mut call.reply),
        None => call.reply.null(),
    }
    Ok(found)
}

/// Stores a client's value. `expires` is set if the command gives an expiry. If that has passed,
/// the key is deleted.
fn store_string(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    old: Option<FoundKey>,
    value: &[u8],
    (expires_at, expires): (Option<UnixMs>, bool),
) -> Result<(), Error> {
    let has_passed = expires_at.is_some_and(|expires_at| expires_at <= call.now)
        && !shard.exec_options.is_replicated;
    if has_passed {
        if let Some(found) = old {
            shard.remove(call.db, key, found);
            shard.notify(call.db, key, KeyEvent::DEL);
        }
        return Ok(());
    }
    shard.put_string(call.db, key, old, value, expires_at, StringEncoding::Auto)?;
    shard.notify_overwrite(call.db, key, old);
    shard.notify(call.db, key, KeyEvent::STORED);
    if expires {
        shard.notify(call.db, key, KeyEvent::EXPIRE);
    }
    Ok(())
}

fn plan_set(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let options = SetOptions::parse(OptionParser::new(call.args, 3))?;
    if options.get || matches!(options.condition, SetCondition::If(_)) {
        value.fetch_bytes(0..usize::MAX)?;
    }
    Ok(())
}
