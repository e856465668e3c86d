//! `SMOVE`: moves a member from one set to another.
//!
//! The handler runs if both sets are on one shard. Otherwise the server adds and removes the member
//! with separate commands (`MultiKeyPlan::MoveMember`).

use super::{SET_DEFAULTS, entry};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, MultiKeyPlan,
        TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value,
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[CommandSpec {
    name: "smove",
    work: WorkBound::Arguments,
    syntax: "source destination member",
    arity: 4,
    flags: CommandFlags::WRITE_FAST,
    keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE), KeySpec::one(2, KeyFlags::RW_INSERT)],
    since: "1.0.0",
    complexity: "O(1)",
    time_class: TimeClass::Constant,
    summary: "Removes a member from a set and adds it to another, atomically.",
    route: CommandRoute::Keys(MultiKeyPlan::MoveMember),
    value_reads: ValueReads::Planned(plan_move),
    run: CommandRunner::Shard(smove),
    ..SET_DEFAULTS
}];

fn smove(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (from, to, member) = (shard.key(call.arg(1)?), shard.key(call.arg(2)?), call.arg(3)?);
    let Some(source) = shard.find(call.db, from, call.now) else {
        call.reply.integer(0);
        return Ok(());
    };
    let is_member = shard.entries(&value::SET, source)?.contains(member);
    let destination = shard.find(call.db, to, call.now);
    let old = destination.map(|found| shard.entries(&value::SET, found)).transpose()?;
    let is_new = old.is_none_or(|set| !set.contains(member));
    if is_member && from.bytes != to.bytes {
        let bytes = shard.change_bytes_max(&value::SET, from, Some(source), member)
            + shard.change_bytes_max(&value::SET, to, destination, member);
        // Reserving log space may compact the log, so the keys are looked up again. Both changes
        // survive a crash together or not at all.
        shard.reserve_space(bytes)?;
        let (db, member) = (call.db, std::iter::once(member));
        let begin = shard.changes_len();
        shard.atomically(bytes, |shard| -> Result<(), Error> {
            let destination = destination.map(|_| shard.find_after_reserve(db, to));
            shard.put_entries(&value::SET, db, to, destination, member.clone().map(entry))?;
            let source = shard.find_after_reserve(db, from);
            shard.remove_entries(&value::SET, db, from, source, member)?;
            Ok(())
        })?;
        // `changes` are the pending keyspace events. As in Redis, `srem` must precede the events
        // that the writes recorded, such as `new`.
        let end = shard.changes_len();
        shard.notify_removal(db, from, KeyEvent::SREM);
        shard.move_changes_to_end(begin..end);
        if is_new {
            shard.notify(db, to, KeyEvent::SADD);
        }
    }
    call.reply.integer(i64::from(is_member));
    Ok(())
}

fn plan_move(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    value.entries(&value::SET)?.fetch_items(call.args.get(3).into_iter());
    Ok(())
}
