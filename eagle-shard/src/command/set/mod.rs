//! Basic set commands: adding, removing and testing members.
//!
//! - [`scan`] scans a set and samples random members;
//! - [`algebra`] has intersection, union and difference;
//! - [`smove`] moves a member to another set;
//! - `distinct` collects distinct members, and `source` opens sets that may be on other shards.

use std::ops::ControlFlow;

use eagle_resp::Args;

use super::{entries, first_key_at};
use crate::{
    call::{Call, KeyRef},
    error::Error,
    keyspace::change::KeyEvent,
    offload::ReadPlan,
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        KeyFlags, KeySpec, MultiKeyPlan, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{self, CollectionView, EntryRef},
};

pub mod algebra;
pub(super) mod distinct;
pub mod scan;
pub mod smove;
pub(super) mod source;

/// Spec defaults for set commands.
const SET_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::SET,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::Set,
    ..CommandSpec::BLANK
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "sadd",
        work: WorkBound::Arguments,
        syntax: "key member...",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_INSERT)],
        since: "1.0.0",
        complexity: "O(1) per element",
        time_class: TimeClass::NearlyConstant,
        summary: "Inserts members into a set, and returns how many of them are new.",
        history: &[("2.4.0", "One call can name several members.")],
        value_reads: ValueReads::Planned(entries::plan_lookups),
        run: CommandRunner::Shard(sadd),
        ..SET_DEFAULTS
    },
    CommandSpec {
        name: "srem",
        work: WorkBound::Arguments,
        syntax: "key member...",
        arity: -3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "1.0.0",
        complexity: "O(N) for N named members",
        summary: "Deletes members of a set, and returns how many of them existed.",
        history: &[("2.4.0", "One call can name several members.")],
        value_reads: ValueReads::Planned(entries::plan_lookups),
        run: CommandRunner::Shard(srem),
        ..SET_DEFAULTS
    },
    CommandSpec {
        name: "sismember",
        work: WorkBound::Arguments,
        syntax: "key member",
        arity: 3,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Returns 1 if a set has the member, and 0 if not.",
        value_reads: ValueReads::Planned(entries::plan_lookups),
        run: CommandRunner::Shard(sismember),
        ..SET_DEFAULTS
    },
    CommandSpec {
        name: "smismember",
        work: WorkBound::Arguments,
        syntax: "key member...",
        arity: -3,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "6.2.0",
        complexity: "O(N) for N named members",
        summary: "Like SISMEMBER, with one result for each of several members.",
        value_reads: ValueReads::Planned(entries::plan_lookups),
        run: CommandRunner::Shard(smismember),
        ..SET_DEFAULTS
    },
    CommandSpec {
        name: "scard",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Counts the members of a set.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(scard),
        ..SET_DEFAULTS
    },
    CommandSpec {
        name: "smembers",
        work: WorkBound::ReadCursor(slice_members),
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output_order"],
        since: "1.0.0",
        complexity: "O(N) for a set of N members",
        summary: "Reads a whole set, in no particular order.",
        run: CommandRunner::Shard(smembers),
        ..SET_DEFAULTS
    },
];

/// Members have no values.
const fn entry(member: &[u8]) -> EntryRef<'_> {
    (member, &[])
}

/// The members, from argument 2 on.
fn members(args: Args<'_>) -> impl Iterator<Item = &[u8]> + Clone {
    (2..args.len()).filter_map(move |at| args.get(at))
}

/// Opens a set for reading, if the key exists.
fn open_set<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
) -> Result<Option<CollectionView<'s>>, Error> {
    entries::open_for_read(shard, call, key, &value::SET)
}

fn sadd(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let added = shard.put_entries(&value::SET, call.db, key, old, members(call.args).map(entry))?;
    if added > 0 {
        shard.notify(call.db, key, KeyEvent::SADD);
    }
    call.reply.integer(added as i64);
    Ok(())
}

fn srem(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let removed = match shard.find(call.db, key, call.now) {
        Some(found) => {
            shard.remove_entries(&value::SET, call.db, key, found, members(call.args))?
        }
        None => 0,
    };
    if removed > 0 {
        // Also emits `del` if the set became empty.
        shard.notify_removal(call.db, key, KeyEvent::SREM);
    }
    call.reply.integer(removed as i64);
    Ok(())
}

fn sismember(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let is_member = match open_set(shard, call, key)? {
        Some(set) => set.contains(call.arg(2)?),
        None => false,
    };
    call.reply.integer(i64::from(is_member));
    Ok(())
}

fn smismember(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let set = open_set(shard, call, key)?;
    let reply = &mut call.reply;
    reply.array(call.args.len() - 2);
    match set {
        Some(set) => set.get_each(members(call.args), |value| {
            reply.integer(i64::from(value.is_some()));
            reply.break_if_truncated()
        }),
        None => members(call.args).for_each(|_| reply.integer(0)),
    }
    Ok(())
}

fn scard(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let len = open_set(shard, call, key)?.map_or(0, |set| set.len());
    call.reply.integer(len as i64);
    Ok(())
}

fn smembers(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let set = open_set(shard, call, key)?;
    let reply = &mut call.reply;
    reply.set(set.map_or(0, |set| set.len()));
    if let Some(set) = set {
        set.try_for_each_inlined(|(member, _)| -> ControlFlow<()> {
            reply.bulk(member);
            reply.break_if_truncated()
        });
    }
    Ok(())
}

fn slice_members(value: &PlannedValue<'_>, _: &Call<'_>) -> Result<ReadPlan, Error> {
    let plan = ReadPlan::all(value.entries(&value::SET)?, |(member, _), reply| reply.bulk(member));
    Ok(plan.with_header(|reply, count| reply.set(count)))
}
