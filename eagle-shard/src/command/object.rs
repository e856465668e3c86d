//! `OBJECT`: reports on a key as Redis would.
//!
//! Encodings are those that Redis would choose, although all strings have the same layout here.
//! Reference counts also mimic Redis: small integers are shared, and everything else has one.

use super::{GENERIC_DEFAULTS, first_key_at};
use crate::{
    call::Call,
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec,
        TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::LIST,
};

/// Integers below this are shared in Redis.
const SHARED_INTEGERS: i64 = 10_000;

/// The reference count that Redis reports for a shared integer.
const SHARED_REFERENCES: i64 = i32::MAX as i64;

const NO_LRU: Error = Error::Message(
    "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when \
     switching between policies at runtime LRU and LFU data will take some time to adjust.",
);

const NO_LFU: Error = Error::Message(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that \
     when switching between policies at runtime LRU and LFU data will take some time to adjust.",
);

const HELP: [&str; 11] = [
    "OBJECT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "ENCODING <key>",
    "    Name the encoding that Redis would use for the value.",
    "FREQ <key>",
    "    Read the counter by which LFU eviction ranks the key. Needs an LFU policy.",
    "IDLETIME <key>",
    "    Report for how many seconds the key has not been used. Fails with an LFU policy.",
    "REFCOUNT <key>",
    "    Return the reference count that Redis would report: 1, except for small integers.",
    "HELP",
    "    List these subcommands.",
];

pub(super) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "object",
    arity: -2,
    flags: CommandFlags::empty(),
    categories: AclCategories::empty(),
    route: CommandRoute::Local,
    since: "2.2.3",
    complexity: "See each subcommand.",
    summary: "Reports the encoding and the usage of a key.",
    subcommands: &[
        CommandSpec {
            name: "object|refcount",
            work: WorkBound::Arguments,
            syntax: "key",
            arity: 3,
            flags: CommandFlags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO)],
            tips: &["nondeterministic_output"],
            since: "2.2.3",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Returns the reference count that Redis would report for a value.",
            value_reads: ValueReads::Planned(plan_encoding),
            run: CommandRunner::Shard(refcount),
            ..GENERIC_DEFAULTS
        },
        CommandSpec {
            name: "object|encoding",
            work: WorkBound::Arguments,
            syntax: "key",
            arity: 3,
            flags: CommandFlags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO)],
            tips: &["nondeterministic_output"],
            since: "2.2.3",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Names the encoding that Redis would use for a value.",
            value_reads: ValueReads::Planned(plan_encoding),
            run: CommandRunner::Shard(encoding),
            ..GENERIC_DEFAULTS
        },
        CommandSpec {
            name: "object|idletime",
            work: WorkBound::Arguments,
            syntax: "key",
            arity: 3,
            flags: CommandFlags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO)],
            tips: &["nondeterministic_output"],
            since: "2.2.3",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Reports for how many seconds a key has not been used.",
            value_reads: ValueReads::Head,
            run: CommandRunner::Shard(idletime),
            ..GENERIC_DEFAULTS
        },
        CommandSpec {
            name: "object|freq",
            work: WorkBound::Arguments,
            syntax: "key",
            arity: 3,
            flags: CommandFlags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO)],
            tips: &["nondeterministic_output"],
            since: "4.0.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Reads the counter by which LFU eviction ranks a key.",
            value_reads: ValueReads::Head,
            run: CommandRunner::Shard(freq),
            ..GENERIC_DEFAULTS
        },
        CommandSpec {
            name: "object|help",
            work: WorkBound::Arguments,
            arity: 2,
            flags: CommandFlags::LOADING.union(CommandFlags::STALE),
            route: CommandRoute::Local,
            since: "6.2.0",
            complexity: "O(1)",
            time_class: TimeClass::Constant,
            summary: "Lists the subcommands of OBJECT.",
            run: CommandRunner::Shard(help),
            ..GENERIC_DEFAULTS
        },
    ],
    run: CommandRunner::Container,
    ..GENERIC_DEFAULTS
}];

fn refcount(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let Some(found) = find_object(shard, call)? else {
        return Ok(());
    };
    let is_shared = |n: i64| (0..SHARED_INTEGERS).contains(&n);
    let is_integer = shard.encoding_name(found) == "int";
    let shared = is_integer && shard.string(found)?.integer().is_some_and(is_shared);
    call.reply.integer(if shared { SHARED_REFERENCES } else { 1 });
    Ok(())
}

fn encoding(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if let Some(found) = find_object(shard, call)? {
        call.reply.bulk(shard.encoding_name(found).as_bytes());
    }
    Ok(())
}

fn idletime(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if let Some(found) = find_object(shard, call)? {
        let idle_ms = shard.idle_ms(found).ok_or(NO_LRU)?;
        call.reply.integer((idle_ms / 1000) as i64);
    }
    Ok(())
}

fn freq(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if let Some(found) = find_object(shard, call)? {
        let count = shard.frequency(found).ok_or(NO_LFU)?;
        call.reply.integer(i64::from(count));
    }
    Ok(())
}

fn help(_: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    call.reply.array(HELP.len());
    HELP.iter().for_each(|line| call.reply.simple(line));
    Ok(())
}

/// Looks up the subcommand's key. Replies with null if it is missing.
fn find_object(shard: &mut Shard, call: &mut Call<'_>) -> Result<Option<FoundKey>, Error> {
    let key = first_key_at(shard, call, 2)?;
    // A miss is counted, but emits no keyspace event.
    let found = shard.peek(call.db, key, call.now);
    match found {
        Some(_) => shard.record_hit(),
        None => {
            shard.stats.misses += 1;
            call.reply.null();
        }
    }
    Ok(found)
}

/// Only the encoding of a list depends on its items.
fn plan_encoding(value: &PlannedValue<'_>, _: &mut Call<'_>) -> Result<(), Error> {
    value.shard.is_quicklist(value.entries(&LIST)?);
    Ok(())
}
