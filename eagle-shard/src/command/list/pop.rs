//! `LPOP`, `RPOP` and `LMPOP`: remove items from the ends of lists.
//!
//! `Shard::splice_list` replaces a range of indices with new items, here with none.
//! `notify_removal` also emits `del` if the list became empty. If the keys of `LMPOP` are on
//! several shards, the server finds the first non-empty one (`MultiKeyPlan::PopFirst`).

use eagle_resp::parse_i64;

use super::{CopiedItems, LIST_DEFAULTS, ListEnd, copy_items};
use crate::{
    call::{Call, KeyRef},
    command::{
        args::{OptionParser, is_keyword},
        blocking::timeout,
        first_key_at,
    },
    error::Error,
    keyspace::change::KeyEvent,
    offload::RemovalPlan,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, MultiKeyPlan,
        ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value,
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "lmpop",
        work: WorkBound::Arguments,
        syntax: "numkeys key... {where: LEFT | RIGHT} [COUNT count]",
        arity: -4,
        flags: CommandFlags::MOVABLEKEYS.union(CommandFlags::WRITE),
        keys: &[KeySpec::counted(2, 1, KeyFlags::RW_ACCESS_DELETE)],
        since: "7.0.0",
        complexity: "O(K+N) for K keys and N popped elements",
        summary: "Pops elements from the head or tail of the first non-empty list.",
        route: CommandRoute::Keys(MultiKeyPlan::PopFirst),
        value_reads: ValueReads::Planned(plan_pop_many),
        run: CommandRunner::Shard(lmpop),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "lpop",
        work: WorkBound::RemovalCursor(|value, call| {
            Ok(RemovalPlan::for_pop(value, call, KeyEvent::LPOP))
        }),
        syntax: "key [count@6.2.0]",
        arity: -2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE)],
        since: "1.0.0",
        complexity: "O(N) for N popped elements",
        summary: "Pops elements from the head of a list.",
        history: &[("6.2.0", "With `count`, one call pops several elements.")],
        value_reads: ValueReads::Planned(|value, call| plan_pop(value, call.args.get(2), true)),
        run: CommandRunner::Shard(lpop),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "rpop",
        work: WorkBound::RemovalCursor(|value, call| {
            Ok(RemovalPlan::for_pop(value, call, KeyEvent::RPOP))
        }),
        syntax: "key [count@6.2.0]",
        arity: -2,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE)],
        since: "1.0.0",
        complexity: "O(N) for N popped elements",
        summary: "Pops elements from the tail of a list.",
        history: &[("6.2.0", "With `count`, one call pops several elements.")],
        value_reads: ValueReads::Planned(|value, call| plan_pop(value, call.args.get(2), false)),
        run: CommandRunner::Shard(rpop),
        ..LIST_DEFAULTS
    },
];

const NEGATIVE: Error = Error::Message("ERR value is out of range, must be positive");
const NO_KEYS: Error = Error::Message("ERR numkeys should be greater than 0");
const NO_COUNT: Error = Error::Message("ERR count should be greater than 0");

/// Pops up to `count` items from an end, outermost first. `None` if the list does not exist.
fn pop_items(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    end: ListEnd,
    count: usize,
) -> Result<Option<CopiedItems>, Error> {
    let Some(found) = shard.find(call.db, key, call.now) else { return Ok(None) };
    if count == 1 {
        let pop = shard.plan_pop(key, found, end == ListEnd::Left)?;
        shard.apply_pop(call.db, key, found, &pop)?;
        shard.notify_removal(call.db, key, end.pop_event());
        return Ok(Some(CopiedItems::inline([pop.item])));
    }
    let (list, mut popped) = (shard.entries(&value::LIST, found)?, CopiedItems::new());
    let range = end.range(list.len(), count.min(list.len()));
    if range.is_empty() {
        return Ok(Some(popped));
    }
    copy_items(&list, &range, &mut popped);
    if end == ListEnd::Right {
        popped.reverse();
    }
    shard.splice_list(call.db, key, Some(found), range, &[])?;
    shard.notify_removal(call.db, key, end.pop_event());
    Ok(Some(popped))
}

fn lpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    pop(shard, call, ListEnd::Left)
}

fn rpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    pop(shard, call, ListEnd::Right)
}

fn pop(shard: &mut Shard, call: &mut Call<'_>, end: ListEnd) -> Result<(), Error> {
    if call.args.len() > 3 {
        return Err(Error::Arity(call.spec.name));
    }
    let count = match call.args.get(2) {
        Some(text) => {
            Some(parse_i64(text).and_then(|count| usize::try_from(count).ok()).ok_or(NEGATIVE)?)
        }
        None => None,
    };
    let key = first_key_at(shard, call, 1)?;
    let popped = pop_items(shard, call, key, end, count.unwrap_or(1))?;
    let reply = &mut call.reply;
    match (popped, count) {
        (None, Some(_)) => reply.null_array(),
        (None, None) => reply.null(),
        (Some(items), Some(_)) => {
            reply.array(items.len());
            items.iter().for_each(|item| reply.bulk(item));
        }
        (Some(items), None) => reply.bulk(&items[0]),
    }
    Ok(())
}

/// Pops an item from the first non-empty list, for a blocking command. Returns whether there was
/// one.
pub(in crate::command) fn pop_first_nonempty(
    shard: &mut Shard,
    call: &mut Call<'_>,
    is_left: bool,
) -> Result<bool, Error> {
    let end = if is_left { ListEnd::Left } else { ListEnd::Right };
    for at in 1..call.args.len() - 1 {
        let name = call.arg(at)?;
        let key = shard.key(name);
        if let Some(items) = pop_items(shard, call, key, end, 1)? {
            call.reply.array(2);
            call.reply.bulk(name);
            call.reply.bulk(&items[0]);
            return Ok(true);
        }
    }
    call.reply.null_array();
    Ok(false)
}

fn lmpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    pop_many(shard, call, 1).map(drop)
}

/// Pops items from the first non-empty list, and returns whether there was one. `count_at` is the
/// index of `numkeys`.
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
    let end = ListEnd::parse(&call.args[where_at])?;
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
        let Some(items) = pop_items(shard, call, key, end, count.unwrap_or(1))? else { continue };
        let reply = &mut call.reply;
        reply.array(2);
        reply.bulk(name);
        reply.array(items.len());
        items.iter().for_each(|item| reply.bulk(item));
        return Ok(true);
    }
    call.reply.null_array();
    Ok(false)
}

/// The planner of a pop with an optional count.
pub(in crate::command) fn plan_pop(
    value: &PlannedValue<'_>,
    count: Option<&[u8]>,
    is_left: bool,
) -> Result<(), Error> {
    let count = count.map_or(Some(1), parse_i64).and_then(|count| usize::try_from(count).ok());
    let (end, len) =
        (if is_left { ListEnd::Left } else { ListEnd::Right }, value.entries(&value::LIST)?.len());
    value.fetch_splice(end.range(len, count.ok_or(NEGATIVE)?.min(len)), &[]);
    Ok(())
}

/// The planner of [`pop_many`].
pub(in crate::command) fn plan_pop_many(
    value: &PlannedValue<'_>,
    call: &mut Call<'_>,
) -> Result<(), Error> {
    let where_at = call.spec.key_indices(call.args).last().ok_or(NO_KEYS)? + 1;
    plan_pop(value, call.args.get(where_at + 2), is_keyword(call.arg(where_at)?, "LEFT"))
}
