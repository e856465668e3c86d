//! `ZPOPMIN`, `ZPOPMAX` and `ZMPOP`: remove the lowest or highest members of a sorted set.
//!
//! Replies and errors match those of Redis.
//!
//! If the keys of `ZMPOP` are on several shards, the server finds the first non-empty one
//! (`MultiKeyPlan::PopFirst`). `notify_removal` also emits `del` if the sorted set became empty.

use std::ops::{ControlFlow, Range};

use eagle_resp::{Protocol, number::parse_i64};

use super::SORTED_SET_DEFAULTS;
use eagle_pmem::{RecordSizes, layout::record_bytes_max};

use crate::{
    call::{Call, KeyRef},
    command::{
        args::{OptionParser, is_keyword},
        blocking::timeout,
        entries::OwnedItem,
        first_key_at,
    },
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    offload::RemovalPlan,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, MultiKeyPlan,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{self, decode_score},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "zmpop",
        work: WorkBound::Arguments,
        syntax: "numkeys key... {where: MIN | MAX} [COUNT count]",
        arity: -4,
        flags: CommandFlags::MOVABLEKEYS.union(CommandFlags::WRITE),
        keys: &[KeySpec::counted(2, 1, KeyFlags::RW_ACCESS_DELETE)],
        since: "7.0.0",
        complexity: "O(K+M*log(N)) for K keys, to pop M of N members",
        summary: "Pops the lowest or highest members of the first non-empty sorted set.",
        route: CommandRoute::Keys(MultiKeyPlan::PopFirst),
        value_reads: ValueReads::Planned(plan_pop_many),
        run: CommandRunner::Shard(zmpop),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zpopmax",
        work: WorkBound::RemovalCursor(|value, call| {
            Ok(RemovalPlan::for_pop(value, call, KeyEvent::ZPOPMAX))
        }),
        syntax: "key [count]",
        arity: -2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE)],
        since: "5.0.0",
        complexity: "O(M*log(N)) to pop M of N members",
        summary: "Pops members from a sorted set, highest score first.",
        value_reads: ValueReads::Planned(|value, call| plan_pop(value, call.args.get(2), true)),
        run: CommandRunner::Shard(zpopmax),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zpopmin",
        work: WorkBound::RemovalCursor(|value, call| {
            Ok(RemovalPlan::for_pop(value, call, KeyEvent::ZPOPMIN))
        }),
        syntax: "key [count]",
        arity: -2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE)],
        since: "5.0.0",
        complexity: "O(M*log(N)) to pop M of N members",
        summary: "Pops members from a sorted set, lowest score first.",
        value_reads: ValueReads::Planned(|value, call| plan_pop(value, call.args.get(2), false)),
        run: CommandRunner::Shard(zpopmin),
        ..SORTED_SET_DEFAULTS
    },
];

const NO_KEYS: Error = Error::Message("ERR numkeys should be greater than 0");
const NO_COUNT: Error = Error::Message("ERR count should be greater than 0");
const NEGATIVE: Error = Error::Message("ERR value is out of range, must be positive");

/// Members with their scores.
type PoppedMembers = Vec<(OwnedItem, f64)>;

/// Removes `count` members, going up or down from a rank. Returns them with their scores, in that
/// order.
fn remove_by_rank(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    rank: usize,
    count: usize,
    is_reverse: bool,
    event: KeyEvent,
) -> Result<PoppedMembers, Error> {
    let found = shard.find_after_reserve(call.db, key);
    let set = shard.entries(&value::SORTED_SET, found)?;
    let mut removed = Vec::with_capacity(count.min(set.len()));
    if count > 0 {
        set.for_each_from_rank(rank, is_reverse, |(member, score)| {
            removed.push((OwnedItem::from(member), decode_score(score)));
            if removed.len() == count { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
    }
    if removed.len() == set.len() {
        shard.remove(call.db, key, found);
    } else if !removed.is_empty() {
        let members = removed.iter().map(|(member, _)| &**member);
        // Deletions append log records (tombstones). The space reserved before the command only
        // covers members named in its arguments. Reserving more may compact the log, so the key is
        // looked up again.
        shard.reserve_tombstones(
            members.clone().map(|member| record_bytes_max(member.len(), 0)).collect(),
        )?;
        let found = shard.find_after_reserve(call.db, key);
        shard.remove_entries(&value::SORTED_SET, call.db, key, found, members)?;
    }
    if !removed.is_empty() {
        shard.notify_removal(call.db, key, event);
    }
    Ok(removed)
}

/// Removes the members of a range that is not empty.
pub(super) fn discard_ranks(
    shard: &mut Shard,
    call: &Call<'_>,
    (key, found): (KeyRef<'_>, FoundKey),
    ranks: Range<usize>,
) -> Result<(), Error> {
    /// Bounds the list of their records.
    const BATCH_MEMBERS: usize = 4096;
    let set = shard.entries(&value::SORTED_SET, found)?;
    if ranks.len() == set.len() {
        shard.remove(call.db, key, found);
        return Ok(());
    }
    let id = value::large_collection_id(shard.record(found));
    let (mut sizes, mut packed, mut left) = (RecordSizes::default(), Vec::new(), ranks.len());
    set.for_each_from_rank(ranks.start, false, |(member, _)| {
        sizes = sizes.with(record_bytes_max(member.len(), 0));
        packed.extend(id.is_none().then(|| OwnedItem::from(member)));
        left -= 1;
        if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    shard.reserve_tombstones(sizes)?;
    let found = shard.find_after_reserve(call.db, key);
    let Some(id) = id else {
        let members = packed.iter().map(|member| &**member);
        return shard.remove_entries(&value::SORTED_SET, call.db, key, found, members).map(drop);
    };
    shard.log.begin_unbounded_group();
    for start in ranks.clone().step_by(BATCH_MEMBERS) {
        let batch = ranks.start..ranks.start + BATCH_MEMBERS.min(ranks.end - start);
        shard.collections.change(id, |set| set.remove_ranks(&mut shard.log, batch));
    }
    shard.log.end_group();
    Ok(())
}

/// Pops the `count` lowest or highest members. `None` if the key does not exist.
fn pop(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    count: usize,
    is_max: bool,
) -> Result<Option<PoppedMembers>, Error> {
    let Some(found) = shard.find(call.db, key, call.now) else {
        return Ok(None);
    };
    let len = shard.entries(&value::SORTED_SET, found)?.len();
    let event = if is_max { KeyEvent::ZPOPMAX } else { KeyEvent::ZPOPMIN };
    remove_by_rank(shard, call, key, if is_max { len - 1 } else { 0 }, count, is_max, event)
        .map(Some)
}

fn zpopmin(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    pop_one_key(shard, call, false)
}

fn zpopmax(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    pop_one_key(shard, call, true)
}

fn pop_one_key(shard: &mut Shard, call: &mut Call<'_>, is_max: bool) -> Result<(), Error> {
    if call.args.len() > 3 {
        return Err(Error::Syntax);
    }
    let count = match call.args.get(2) {
        Some(text) => {
            Some(parse_i64(text).and_then(|count| usize::try_from(count).ok()).ok_or(NEGATIVE)?)
        }
        None => None,
    };
    let key = first_key_at(shard, call, 1)?;
    let popped = pop(shard, call, key, count.unwrap_or(1), is_max)?.unwrap_or_default();
    let reply = &mut call.reply;
    // With a count, RESP3 nests each pair. Without one, the single pair is the reply.
    let is_nested = count.is_some() && reply.protocol == Protocol::Resp3;
    reply.array(if is_nested { popped.len() } else { 2 * popped.len() });
    for (member, score) in &popped {
        if is_nested {
            reply.array(2);
        }
        reply.bulk(member);
        reply.double(*score);
    }
    Ok(())
}

/// Pops a member from the first non-empty sorted set, for a blocking command. Returns whether there
/// was one.
pub(in crate::command) fn pop_first_nonempty(
    shard: &mut Shard,
    call: &mut Call<'_>,
    is_max: bool,
) -> Result<bool, Error> {
    for at in 1..call.args.len() - 1 {
        let name = call.arg(at)?;
        let key = shard.key(name);
        if let Some(popped) = pop(shard, call, key, 1, is_max)? {
            let (member, score) = &popped[0];
            call.reply.array(3);
            call.reply.bulk(name);
            call.reply.bulk(member);
            call.reply.double(*score);
            return Ok(true);
        }
    }
    call.reply.null_array();
    Ok(false)
}

fn zmpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    pop_many(shard, call, 1).map(drop)
}

/// Pops members from the first non-empty sorted set, and returns whether there was one. `count_at`
/// is the index of `numkeys`.
pub(in crate::command) fn pop_many(
    shard: &mut Shard,
    call: &mut Call<'_>,
    count_at: usize,
) -> Result<bool, Error> {
    let number = |text: &[u8]| {
        parse_i64(text).and_then(|number| usize::try_from(number).ok()).filter(|n| *n > 0)
    };
    let keys = number(call.arg(count_at)?).ok_or(NO_KEYS)?;
    let where_at =
        keys.checked_add(count_at + 1).filter(|at| *at < call.args.len()).ok_or(Error::Syntax)?;
    let is_max = match &call.args[where_at] {
        option if is_keyword(option, "MIN") => false,
        option if is_keyword(option, "MAX") => true,
        _ => return Err(Error::Syntax),
    };
    let mut count = None;
    let mut options = OptionParser::new(call.args, where_at + 1);
    while let Some(option) = options.next() {
        if count.is_some() || !is_keyword(option, "COUNT") {
            return Err(Error::Syntax);
        }
        count = Some(number(options.value()?).ok_or(NO_COUNT)?);
    }
    if count_at > 1 {
        // For the blocking variant, the timeout is validated last.
        timeout(call.spec, call.args)?;
    }
    for at in count_at + 1..where_at {
        let name = call.arg(at)?;
        let key = shard.key(name);
        let Some(popped) = pop(shard, call, key, count.unwrap_or(1), is_max)? else { continue };
        let reply = &mut call.reply;
        reply.array(2);
        reply.bulk(name);
        reply.array(popped.len());
        for (member, score) in &popped {
            reply.array(2);
            reply.bulk(member);
            reply.double(*score);
        }
        return Ok(true);
    }
    call.reply.null_array();
    Ok(false)
}

/// The planner of a pop with an optional count.
pub(in crate::command) fn plan_pop(
    value: &PlannedValue<'_>,
    count: Option<&[u8]>,
    is_max: bool,
) -> Result<(), Error> {
    let count = count.map_or(Some(1), parse_i64).and_then(|count| usize::try_from(count).ok());
    let set = value.entries(&value::SORTED_SET)?;
    let (count, len) = (count.ok_or(NEGATIVE)?.min(set.len()), set.len());
    set.fetch_removed_ranks(if is_max { len - count..len } else { 0..count });
    Ok(())
}

/// The planner of [`pop_many`].
pub(in crate::command) fn plan_pop_many(
    value: &PlannedValue<'_>,
    call: &mut Call<'_>,
) -> Result<(), Error> {
    let where_at = call.spec.key_indices(call.args).last().ok_or(NO_KEYS)? + 1;
    plan_pop(value, call.args.get(where_at + 2), is_keyword(call.arg(where_at)?, "MAX"))
}
