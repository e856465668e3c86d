//! `XDEL`, `XDELEX` and `XACKDEL`: delete stream entries by ID, and handle their references in
//! consumer groups.
//!
//! A `StreamView` buffers a command's changes, and `apply_changes` writes them.
//! `KeyEvent::INTERNAL` marks the key as written, without a keyspace notification.
//! `ReplEffect::StreamDelete` replicates the result as `XDEL` and `XACK`; `options` is the index of
//! the first option.

use eagle_resp::{Args, parse_i64};

use super::{STREAM_DEFAULTS, apply_changes, ids, trim::RefPolicy};
use crate::{
    call::Call,
    command::{args::is_keyword, first_key_at},
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplEffect, TimeClass,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::stream::{StreamId, StreamView},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "xdel",
        work: WorkBound::Arguments,
        syntax: "key id...",
        arity: -3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "5.0.0",
        complexity: "O(1) per ID",
        time_class: TimeClass::NearlyConstant,
        summary: "Deletes stream entries by ID, and returns how many of them existed.",
        value_reads: ValueReads::Planned(plan_delete),
        run: CommandRunner::Shard(xdel),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xdelex",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::StreamDelete { options: 2 },
        syntax: "key [condition: KEEPREF | DELREF | ACKED] IDS {ids: numids:integer id...}",
        arity: -5,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "8.2.0",
        complexity: "O(1) per ID",
        time_class: TimeClass::NearlyConstant,
        summary: "Like XDEL, with a policy for entries that consumer groups still refer to.",
        value_reads: ValueReads::Planned(|value, call| plan_delete_all(value, call, None)),
        run: CommandRunner::Shard(xdelex),
        ..STREAM_DEFAULTS
    },
    CommandSpec {
        name: "xackdel",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::StreamDelete { options: 3 },
        syntax: "key group [condition: KEEPREF | DELREF | ACKED] IDS {ids: numids:integer id...}",
        arity: -6,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE.union(KeyFlags::DELETE))],
        since: "8.2.0",
        complexity: "O(1) per ID",
        time_class: TimeClass::NearlyConstant,
        summary: "Combines XACK and XDELEX for entries that are pending in a group.",
        value_reads: ValueReads::Planned(|value, call| {
            plan_delete_all(value, call, call.args.get(2))
        }),
        run: CommandRunner::Shard(xackdel),
        ..STREAM_DEFAULTS
    },
];

const BAD_COUNT: Error = Error::Message("ERR Number of IDs must be a positive integer");
const TOO_FEW_IDS: Error =
    Error::Message("ERR The `numids` parameter must match the number of arguments");

/// The entry does not exist, or is not pending.
const ABSENT: i64 = -1;
const DELETED: i64 = 1;
/// A consumer group still needs the entry.
const STILL_REFERENCED: i64 = 2;

/// Parses the reference policy and the IDs, in either order, from argument `first` on.
pub(super) fn parse(args: Args<'_>, first: usize) -> Result<(RefPolicy, Vec<StreamId>), Error> {
    let (policy, ids) = parse_options(args, first)?;
    Ok((policy, parse_ids(ids)?))
}

fn parse_ids(texts: Args<'_>) -> Result<Vec<StreamId>, Error> {
    texts.iter().map(|text| ids::parse(text, 0)).collect()
}

/// As [`parse`], without checking the IDs.
fn parse_options(args: Args<'_>, first: usize) -> Result<(RefPolicy, Args<'_>), Error> {
    let (mut at, mut policy, mut ids) = (first, None, None);
    while let Some(option) = args.get(at) {
        at += match (RefPolicy::parse(option), args.get(at + 1)) {
            (Some(found), _) if policy.is_none() => {
                policy = Some(found);
                1
            }
            (None, Some(count)) if ids.is_none() && is_keyword(option, "IDS") => {
                let count = parse_i64(count).and_then(|count| usize::try_from(count).ok());
                let count = count.filter(|count| *count > 0).ok_or(BAD_COUNT)?;
                if count > args.len() - at - 2 {
                    return Err(TOO_FEW_IDS);
                }
                ids = Some(args.from(at + 2).first(count));
                2 + count
            }
            _ => return Err(Error::Syntax),
        };
    }
    Ok((policy.unwrap_or_default(), ids.ok_or(Error::Syntax)?))
}

fn xdel(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let mut stream = shard.stream(old)?;
    if old.is_none() {
        call.reply.integer(0);
        return Ok(());
    }
    let ids = parse_ids(call.args.from(2))?;
    let (mut meta, mut deleted) = (stream.metadata(), 0);
    for id in ids {
        if stream.remove(id) {
            meta.max_deleted = meta.max_deleted.max(id);
            deleted += 1;
        }
    }
    if deleted > 0 {
        stream.set_metadata(meta);
    }
    let changes = stream.into_changes();
    apply_changes(shard, call, key, old, &changes)?;
    if deleted > 0 {
        shard.notify(call.db, key, KeyEvent::XDEL);
    }
    call.reply.integer(deleted);
    Ok(())
}

/// Deletes an entry, unless the policy is `ACKED` and a group still needs it.
fn delete_entry(
    stream: &mut StreamView<'_>,
    id: StreamId,
    policy: RefPolicy,
    groups: &[(Vec<u8>, crate::value::stream::ConsumerGroup)],
) -> i64 {
    if policy == RefPolicy::DelRef {
        // This also applies if the entry was deleted earlier.
        groups.iter().for_each(|(_, group)| _ = stream.remove_pending(*group, id));
    }
    if policy == RefPolicy::Acked && stream.is_needed_by_group(id, groups) {
        return STILL_REFERENCED;
    }
    if stream.remove(id) { DELETED } else { ABSENT }
}

fn xdelex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    delete_all(shard, call, None)
}

fn xackdel(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    delete_all(shard, call, Some(call.arg(2)?))
}

/// Deletes entries. With a group, acknowledges them first, and skips those that are not pending in
/// it.
fn delete_all(shard: &mut Shard, call: &mut Call<'_>, group: Option<&[u8]>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    // As `XACK` does, `XACKDEL` counts a hit or a miss.
    let find = if group.is_some() { Shard::find_for_read } else { Shard::find };
    let old = find(shard, call.db, key, call.now);
    let mut stream = shard.stream(old)?;
    let (policy, ids) = parse_options(call.args, 2 + usize::from(group.is_some()))?;
    let acked = group.and_then(|name| stream.group(name));
    // As in Redis, the IDs are only checked if the stream and the group exist.
    if old.is_none() || group.is_some() && acked.is_none() {
        call.reply.array(ids.len());
        ids.iter().for_each(|_| call.reply.integer(ABSENT));
        return Ok(());
    }
    let ids = parse_ids(ids)?;
    let (groups, mut meta) = (stream.all_groups(), stream.metadata());
    let (mut replies, mut last_deleted) = (Vec::with_capacity(ids.len()), StreamId::ZERO);
    for id in &ids {
        let existed = stream.contains(*id);
        let reply = match acked {
            None => delete_entry(&mut stream, *id, policy, &groups),
            Some(group) if stream.pending(group, *id).is_some() => {
                stream.remove_pending(group, *id);
                // It may have been deleted before.
                delete_entry(&mut stream, *id, policy, &groups).max(DELETED)
            }
            Some(_) => ABSENT,
        };
        if reply == DELETED && existed {
            last_deleted = last_deleted.max(*id);
        }
        replies.push(reply);
    }
    if last_deleted > meta.max_deleted {
        meta.max_deleted = last_deleted;
        stream.set_metadata(meta);
    }
    let changes = stream.into_changes();
    apply_changes(shard, call, key, old, &changes)?;
    if last_deleted > StreamId::ZERO {
        shard.notify(call.db, key, KeyEvent::XDEL);
    } else if !changes.is_empty() {
        shard.notify(call.db, key, KeyEvent::INTERNAL);
    }
    call.reply.array(replies.len());
    replies.iter().for_each(|reply| call.reply.integer(*reply));
    Ok(())
}

fn plan_delete(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let mut stream = value.stream()?;
    for text in call.args.from(2).iter() {
        stream.remove(ids::parse(text, 0)?);
    }
    stream.set_metadata(stream.metadata());
    stream.fetch_changes(None);
    Ok(())
}

/// Plans as if each entry were pending in the group.
fn plan_delete_all(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
    group: Option<&[u8]>,
) -> Result<(), Error> {
    let (policy, ids) = parse_options(call.args, 2 + usize::from(group.is_some()))?;
    let mut stream = value.stream()?;
    let (groups, acked) = (stream.all_groups(), group.and_then(|name| stream.group(name)));
    for id in parse_ids(ids)? {
        _ = stream.contains(id);
        acked.into_iter().for_each(|group| _ = stream.remove_pending(group, id));
        delete_entry(&mut stream, id, policy, &groups);
    }
    stream.set_metadata(stream.metadata());
    stream.fetch_changes((policy == RefPolicy::DelRef).then_some(&[]));
    Ok(())
}
