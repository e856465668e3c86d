//! Basic set commands: adding, removing and testing members.
//!
//! - [`walk`] scans a set and samples random members;
//! - [`algebra`] has intersection, union and difference;
//! - [`shift`] moves a member to another set;
//! - `distinct` collects distinct members.

use std::ops::ControlFlow;

use eagle_resp::Args;

use super::{entries, first_key};
use crate::{
    call::{Call, Key},
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{Categories, Flags, Group, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value::{self, Entries, Entry},
};

pub mod algebra;
mod distinct;
pub mod shift;
pub(super) mod source;
pub mod walk;

/// Spec defaults for set commands.
const SET: Spec = Spec {
    categories: Categories::SET,
    route: Route::Keys(Steps::Single),
    group: Group::Set,
    ..Spec::BLANK
};

pub(super) const ROWS: &[Spec] = &[
    Spec {
        name: "sadd",
        syntax: "key member...",
        arity: -3,
        flags: Flags::GROW_FAST,
        keys: &[KeySpec::one(1, KeyFlags::EXTEND)],
        since: "1.0.0",
        complexity: "O(1) for each element added, so O(N) to add N elements when the command is \
                     called with multiple arguments.",
        summary: "Adds one or more members to a set. Creates the key if it doesn't exist.",
        history: &[("2.4.0", "Accepts multiple `member` arguments.")],
        run: Run::Shard(sadd),
        ..SET
    },
    Spec {
        name: "srem",
        syntax: "key member...",
        arity: -3,
        flags: Flags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "1.0.0",
        complexity: "O(N) where N is the number of members to be removed.",
        summary: "Removes one or more members from a set. Deletes the set if the last member was \
                  removed.",
        history: &[("2.4.0", "Accepts multiple `member` arguments.")],
        run: Run::Shard(srem),
        ..SET
    },
    Spec {
        name: "sismember",
        syntax: "key member",
        arity: 3,
        flags: Flags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "1.0.0",
        complexity: "O(1)",
        summary: "Determines whether a member belongs to a set.",
        run: Run::Shard(sismember),
        ..SET
    },
    Spec {
        name: "smismember",
        syntax: "key member...",
        arity: -3,
        flags: Flags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "6.2.0",
        complexity: "O(N) where N is the number of elements being checked for membership",
        summary: "Determines whether multiple members belong to a set.",
        run: Run::Shard(smismember),
        ..SET
    },
    Spec {
        name: "scard",
        syntax: "key",
        arity: 2,
        flags: Flags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "1.0.0",
        complexity: "O(1)",
        summary: "Returns the number of members in a set.",
        run: Run::Shard(scard),
        ..SET
    },
    Spec {
        name: "smembers",
        syntax: "key",
        arity: 2,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        tips: &["nondeterministic_output_order"],
        since: "1.0.0",
        complexity: "O(N) where N is the set cardinality.",
        summary: "Returns all members of a set.",
        run: Run::Shard(smembers),
        ..SET
    },
];

/// Members have no values.
const fn entry(member: &[u8]) -> Entry<'_> {
    (member, &[])
}

/// The members, from argument 2 on.
fn members(args: Args<'_>) -> impl Iterator<Item = &[u8]> + Clone {
    (2..args.len()).filter_map(move |at| args.get(at))
}

/// Opens a set for reading, if the key exists.
fn read<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    key: Key<'_>,
) -> Result<Option<Entries<'s>>, Error> {
    entries::read(shard, call, key, &value::SET)
}

fn sadd(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let added = shard.put_entries(&value::SET, call.db, key, old, members(call.args).map(entry))?;
    if added > 0 {
        shard.changed(call.db, key, Event::SADD);
    }
    call.reply.integer(added as i64);
    Ok(())
}

fn srem(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let removed = match shard.find(call.db, key, call.now) {
        Some(found) => shard.take_entries(&value::SET, call.db, key, found, members(call.args))?,
        None => 0,
    };
    if removed > 0 {
        shard.changed_or_gone(call.db, key, Event::SREM);
    }
    call.reply.integer(removed as i64);
    Ok(())
}

fn sismember(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let is_member = match read(shard, call, key)? {
        Some(set) => set.has(call.arg(2)?),
        None => false,
    };
    call.reply.integer(i64::from(is_member));
    Ok(())
}

fn smismember(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let set = read(shard, call, key)?;
    let reply = &mut call.reply;
    reply.array(call.args.len() - 2);
    match set {
        Some(set) => set.get_each(members(call.args), |value| {
            reply.integer(i64::from(value.is_some()));
            reply.flow()
        }),
        None => members(call.args).for_each(|_| reply.integer(0)),
    }
    Ok(())
}

fn scard(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let len = read(shard, call, key)?.map_or(0, |set| set.len());
    call.reply.integer(len as i64);
    Ok(())
}

fn smembers(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key(shard, call, 1)?;
    let set = read(shard, call, key)?;
    let reply = &mut call.reply;
    reply.set(set.map_or(0, |set| set.len()));
    if let Some(set) = set {
        set.try_for_each(|(member, _)| -> ControlFlow<()> {
            reply.bulk(member);
            reply.flow()
        });
    }
    Ok(())
}
