//! `SSCAN`, `SRANDMEMBER` and `SPOP`: scanning and random sampling of a set.

use super::{SET_DEFAULTS, distinct::MemberSet, first_key_at};
use crate::{
    call::Call,
    command::{args, entries},
    error::Error,
    keyspace::change::KeyEvent,
    offload::RemovalPlan,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, MultiKeyPlan,
        ReplEffect, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value,
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "spop",
        work: WorkBound::RemovalCursor(|value, call| {
            Ok(RemovalPlan::for_pop(value, call, KeyEvent::SPOP))
        }),
        // Replicated as `SREM` of the popped members.
        repl_effect: ReplEffect::MembersRemoved,
        syntax: "key [count@3.2.0]",
        arity: -2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE)],
        tips: &["nondeterministic_output"],
        since: "1.0.0",
        complexity: "O(N) for N popped members",
        summary: "Pops randomly chosen members from a set.",
        history: &[("3.2.0", "With `count`, one call pops several elements.")],
        value_reads: ValueReads::Planned(plan_pop),
        run: CommandRunner::Shard(spop),
        ..SET_DEFAULTS
    },
    CommandSpec {
        name: "srandmember",
        work: WorkBound::Offload(entries::estimate_random),
        syntax: "key [count@2.6.0]",
        arity: -2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "1.0.0",
        complexity: "O(N) for a sample of size N",
        summary: "Samples members of a set at random, without removing them.",
        history: &[("2.6.0", "With `count`, one call samples several members.")],
        // A negative count can make the reply arbitrarily long, so the server may sample in
        // batches.
        route: CommandRoute::Keys(MultiKeyPlan::RandomFields),
        value_reads: ValueReads::Planned(entries::plan_random),
        run: CommandRunner::Shard(srandmember),
        ..SET_DEFAULTS
    },
    CommandSpec {
        name: "sscan",
        work: WorkBound::Arguments,
        syntax: "key cursor [MATCH pattern] [COUNT count]",
        arity: -3,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "2.8.0",
        complexity: "O(1) per batch of a fixed size, and O(N) to scan all N elements",
        time_class: TimeClass::NearlyConstant,
        summary: "Returns a batch of set members, and the cursor for the next batch.",
        value_reads: ValueReads::Planned(entries::plan_scan),
        run: CommandRunner::Shard(sscan),
        ..SET_DEFAULTS
    },
];

const NOT_POSITIVE: Error = Error::Message("ERR value is out of range, must be positive");

fn sscan(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    entries::scan(shard, call, &value::SET)
}

fn srandmember(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    entries::random(shard, call, &value::SET)
}

fn spop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let count = match call.args.get(2) {
        _ if call.args.len() > 3 => return Err(Error::Syntax),
        Some(text) => {
            let count =
                eagle_resp::number::parse_i64(text).and_then(|count| usize::try_from(count).ok());
            Some(count.ok_or(NOT_POSITIVE)?)
        }
        None => None,
    };
    let key = first_key_at(shard, call, 1)?;
    let Some(found) = shard.find(call.db, key, call.now) else {
        match count {
            Some(_) => call.reply.set(0),
            None => call.reply.null(),
        }
        return Ok(());
    };
    let mut rng = shard.rng.fork();
    let set = shard.entries(&value::SET, found)?;
    let mut popped = MemberSet::default();
    match count {
        None => set.random(&mut rng, |(member, _)| popped.push(member)),
        Some(count) => set.sample(count.min(set.len()), &mut rng, |(member, _)| {
            popped.push(member);
            std::ops::ControlFlow::Continue(())
        }),
    }
    if popped.len() == set.len() {
        shard.remove(call.db, key, found);
    } else if popped.len() > 0 {
        shard.remove_entries(&value::SET, call.db, key, found, popped.iter())?;
    }
    if popped.len() > 0 {
        shard.notify_removal(call.db, key, KeyEvent::SPOP);
    }
    if count.is_some() {
        call.reply.set(popped.len());
    }
    popped.iter().for_each(|member| call.reply.bulk(member));
    Ok(())
}

fn plan_pop(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let set = value.entries(&value::SET)?;
    let count = call.args.get(2).map_or(Ok(1), args::integer)?;
    let count = usize::try_from(count).map_err(|_| NOT_POSITIVE)?;
    set.fetch_random_removal(count, call.args.len() > 2);
    Ok(())
}
