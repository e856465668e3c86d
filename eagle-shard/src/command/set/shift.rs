//! `SMOVE`: moves a member from one set to another.

use super::{SET, entry};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{Flags, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value,
};

pub(in crate::command) const ROWS: &[Spec] = &[Spec {
    name: "smove",
    syntax: "source destination member",
    arity: 4,
    flags: Flags::WRITE_FAST,
    keys: &[KeySpec::one(1, KeyFlags::TAKE), KeySpec::one(2, KeyFlags::EXTEND)],
    since: "1.0.0",
    complexity: "O(1)",
    summary: "Moves a member from one set to another.",
    route: Route::Keys(Steps::Shift),
    run: Run::Shard(smove),
    ..SET
}];

fn smove(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (from, to, member) = (shard.key(call.arg(1)?), shard.key(call.arg(2)?), call.arg(3)?);
    let Some(source) = shard.find(call.db, from, call.now) else {
        call.reply.integer(0);
        return Ok(());
    };
    let is_member = shard.entries(&value::SET, source)?.has(member);
    let destination = shard.find(call.db, to, call.now);
    let old = destination.map(|found| shard.entries(&value::SET, found)).transpose()?;
    let is_new = old.is_none_or(|set| !set.has(member));
    if is_member && from.bytes != to.bytes {
        let bytes = shard.change_bytes_max(&value::SET, from, Some(source), member)
            + shard.change_bytes_max(&value::SET, to, destination, member);
        shard.make_room(bytes)?;
        let (db, member) = (call.db, std::iter::once(member));
        let begin = shard.changes_len();
        shard.at_once(bytes, |shard| -> Result<(), Error> {
            let destination = destination.map(|_| shard.find_again(db, to));
            shard.put_entries(&value::SET, db, to, destination, member.clone().map(entry))?;
            let source = shard.find_again(db, from);
            shard.take_entries(&value::SET, db, from, source, member)?;
            Ok(())
        })?;
        let end = shard.changes_len();
        shard.changed_or_gone(db, from, Event::SREM);
        shard.tell_last(begin..end);
        if is_new {
            shard.changed(db, to, Event::SADD);
        }
    }
    call.reply.integer(i64::from(is_member));
    Ok(())
}
