//! Basic list commands: pushing, reading and modifying items.
//!
//! - [`pop`] removes items from the ends, and [`lmove`] moves them between lists;
//! - [`search`] finds items by value.
//!
//! Replies and errors match those of Redis.
//!
//! `Shard::splice_list` replaces a range of indices with new items, and returns the new length.
//! `notify_removal` also emits `del` if the list became empty.

use std::ops::{ControlFlow, Range};

use smallvec::SmallVec;

use super::{
    args::{self, is_keyword},
    entries, first_key_at,
};
use crate::{
    call::{Call, KeyRef},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    offload::{ReadPlan, RemovalPlan},
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        KeyFlags, KeySpec, MultiKeyPlan, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{self, CollectionView, collection::list::list_item},
};

pub mod lmove;
pub mod pop;
pub mod search;

/// Spec defaults for list commands.
const LIST_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::LIST,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::List,
    ..CommandSpec::BLANK
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "lindex",
        work: WorkBound::Arguments,
        syntax: "key index:integer",
        arity: 3,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "1.0.0",
        complexity: "O(N) at most, for a list of N elements",
        summary: "Reads the list element at a position. Negative ones count from the tail.",
        value_reads: ValueReads::Planned(plan_index),
        run: CommandRunner::Shard(lindex),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "linsert",
        work: WorkBound::Unbounded,
        syntax: "key {where: BEFORE | AFTER} pivot element",
        arity: 5,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::RW_INSERT)],
        since: "2.2.0",
        complexity: "O(N) for N elements before the pivot",
        summary: "Adds an element next to the first occurrence of a pivot in a list.",
        value_reads: ValueReads::Planned(plan_insert),
        run: CommandRunner::Shard(linsert),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "llen",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Counts the elements of a list.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(llen),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "lpush",
        work: WorkBound::Arguments,
        syntax: "key element...",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_INSERT)],
        since: "1.0.0",
        complexity: "O(1) per element",
        time_class: TimeClass::NearlyConstant,
        summary: "Pushes elements onto the head of a list, and returns its new length.",
        history: &[("2.4.0", "One call can push several elements.")],
        value_reads: ValueReads::Planned(|value, call| plan_push(value, call, ListEnd::Left)),
        run: CommandRunner::Shard(lpush),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "lpushx",
        work: WorkBound::Arguments,
        syntax: "key element...",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_INSERT)],
        since: "2.2.0",
        complexity: "O(1) per element",
        time_class: TimeClass::NearlyConstant,
        summary: "Like LPUSH, but does not create a missing list.",
        history: &[("4.0.0", "One call can push several elements.")],
        value_reads: ValueReads::Planned(|value, call| plan_push(value, call, ListEnd::Left)),
        run: CommandRunner::Shard(lpushx),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "lrange",
        work: WorkBound::ReadCursor(slice_range),
        syntax: "key start stop:integer",
        arity: 4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "1.0.0",
        complexity: "O(N) for N returned elements, plus the time to find the first",
        summary: "Reads the list elements between two positions, both inclusive.",
        value_reads: ValueReads::Planned(plan_range),
        run: CommandRunner::Shard(lrange),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "lset",
        work: WorkBound::Arguments,
        syntax: "key index:integer element",
        arity: 4,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "1.0.0",
        complexity: "O(N) at most, for a list of N elements",
        summary: "Overwrites the list element at a position.",
        value_reads: ValueReads::Planned(plan_set),
        run: CommandRunner::Shard(lset),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "ltrim",
        work: WorkBound::RemovalCursor(slice_trim),
        syntax: "key start stop:integer",
        arity: 4,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "1.0.0",
        complexity: "O(N) for N dropped elements",
        summary: "Keeps a range of a list, and drops the other elements.",
        value_reads: ValueReads::Planned(plan_trim),
        run: CommandRunner::Shard(ltrim),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "rpush",
        work: WorkBound::Arguments,
        syntax: "key element...",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_INSERT)],
        since: "1.0.0",
        complexity: "O(1) per element",
        time_class: TimeClass::NearlyConstant,
        summary: "Pushes elements onto the tail of a list, and returns its new length.",
        history: &[("2.4.0", "One call can push several elements.")],
        value_reads: ValueReads::Planned(|value, call| plan_push(value, call, ListEnd::Right)),
        run: CommandRunner::Shard(rpush),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "rpushx",
        work: WorkBound::Arguments,
        syntax: "key element...",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_INSERT)],
        since: "2.2.0",
        complexity: "O(1) per element",
        time_class: TimeClass::NearlyConstant,
        summary: "Like RPUSH, but does not create a missing list.",
        history: &[("4.0.0", "One call can push several elements.")],
        value_reads: ValueReads::Planned(|value, call| plan_push(value, call, ListEnd::Right)),
        run: CommandRunner::Shard(rpushx),
        ..LIST_DEFAULTS
    },
];

const INDEX_RANGE: Error = Error::Message("ERR index out of range");

/// An end of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListEnd {
    Left,
    Right,
}

impl ListEnd {
    fn parse(arg: &[u8]) -> Result<Self, Error> {
        match arg {
            arg if is_keyword(arg, "LEFT") => Ok(Self::Left),
            arg if is_keyword(arg, "RIGHT") => Ok(Self::Right),
            _ => Err(Error::Syntax),
        }
    }

    /// The keyspace event for a push at this end.
    fn push_event(self) -> KeyEvent {
        if self == Self::Left { KeyEvent::LPUSH } else { KeyEvent::RPUSH }
    }

    /// The keyspace event for a pop from this end.
    fn pop_event(self) -> KeyEvent {
        if self == Self::Left { KeyEvent::LPOP } else { KeyEvent::RPOP }
    }

    /// The range of `count` items at this end of a list of `len` items.
    fn range(self, len: usize, count: usize) -> Range<usize> {
        match self {
            Self::Left => 0..count,
            Self::Right => len - count..len,
        }
    }
}

/// Copies of list items. A single short one needs no allocation.
type CopiedItems = SmallVec<SmallVec<u8, 64>, 1>;

/// Appends the items of a range of a list, which must not be empty.
fn copy_items(list: &CollectionView<'_>, range: &Range<usize>, items: &mut CopiedItems) {
    items.reserve_exact(range.len());
    // `false`: from head to tail.
    list.for_each_list_item(range.start, false, |item| {
        items.push(SmallVec::from(item));
        if items.len() == range.len() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
}

/// Opens a list for reading, if the key exists.
fn list_for_read<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
) -> Result<Option<CollectionView<'s>>, Error> {
    entries::open_for_read(shard, call, key, &value::LIST)
}

/// Looks up a list for a write, and returns it with its length.
fn list_for_write(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
) -> Result<Option<(FoundKey, usize)>, Error> {
    let found = shard.find(call.db, key, call.now);
    found
        .map(|found| shard.entries(&value::LIST, found).map(|list| (found, list.len())))
        .transpose()
}

/// Parses an index, which may be negative. `None` if it is out of range.
fn index(text: &[u8], len: usize) -> Result<Option<usize>, Error> {
    let index = args::integer(text)?;
    let index = if index < 0 { index.checked_add(len as i64) } else { Some(index) };
    Ok(index.and_then(|index| usize::try_from(index).ok()).filter(|index| *index < len))
}

/// Parses an inclusive range of indices.
fn parse_range(start: &[u8], stop: &[u8], len: usize) -> Result<Range<usize>, Error> {
    let (start, stop, len) = (args::integer(start)?, args::integer(stop)?, len as i64);
    let from_end = |index: i64| if index < 0 { (index + len).max(0) } else { index };
    let stop = if stop < 0 { stop + len } else { stop }.min(len - 1);
    let start = from_end(start);
    Ok(if start > stop || start >= len { 0..0 } else { start as usize..stop as usize + 1 })
}

fn lpush(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    push(shard, call, ListEnd::Left, false)
}

fn rpush(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    push(shard, call, ListEnd::Right, false)
}

fn lpushx(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    push(shard, call, ListEnd::Left, true)
}

fn rpushx(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    push(shard, call, ListEnd::Right, true)
}

fn push(
    shard: &mut Shard,
    call: &mut Call<'_>,
    end: ListEnd,
    only_if_exists: bool,
) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let list = list_for_write(shard, call, key)?;
    if list.is_none() && only_if_exists {
        call.reply.integer(0);
        return Ok(());
    }
    let len = list.map_or(0, |(_, len)| len);
    let mut items: SmallVec<&[u8], 4> = call.args.from(2).iter().collect();
    if end == ListEnd::Left {
        // Each item goes before the previous one.
        items.reverse();
    }
    let len = shard.splice_list_of_len(call.db, key, list, end.range(len, 0), &items)?;
    shard.notify(call.db, key, end.push_event());
    call.reply.integer(len as i64);
    Ok(())
}

fn llen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let len = list_for_read(shard, call, key)?.map_or(0, |list| list.len());
    call.reply.integer(len as i64);
    Ok(())
}

fn lrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (start, stop) = (call.arg(2)?, call.arg(3)?);
    parse_range(start, stop, 0)?;
    let key = first_key_at(shard, call, 1)?;
    let Some(list) = list_for_read(shard, call, key)? else {
        call.reply.array(0);
        return Ok(());
    };
    let range = parse_range(start, stop, list.len())?;
    let (reply, mut left) = (&mut call.reply, range.len());
    reply.array(range.len());
    if left > 0 {
        // `false`: from head to tail.
        let is_large = list.is_multi_record();
        list.for_each_from_rank_inlined(range.start, false, |entry| {
            let item = list_item(entry, is_large);
            reply.bulk(item);
            left -= 1;
            if left == 0 { ControlFlow::Break(()) } else { reply.break_if_truncated() }
        });
    }
    Ok(())
}

fn lindex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let text = call.arg(2)?;
    let Some(list) = list_for_read(shard, call, key)? else {
        call.reply.null();
        return Ok(());
    };
    match index(text, list.len())? {
        Some(index) => list.for_each_list_item(index, false, |item| {
            call.reply.bulk(item);
            ControlFlow::Break(())
        }),
        None => call.reply.null(),
    }
    Ok(())
}

fn lset(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let (found, len) = list_for_write(shard, call, key)?.ok_or(Error::NoSuchKey)?;
    let at = index(call.arg(2)?, len)?.ok_or(INDEX_RANGE)?;
    shard.splice_list(call.db, key, Some(found), at..at + 1, &[call.arg(3)?])?;
    shard.notify(call.db, key, KeyEvent::LSET);
    call.reply.ok();
    Ok(())
}

fn linsert(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let offset = match call.arg(2)? {
        arg if is_keyword(arg, "BEFORE") => 0,
        arg if is_keyword(arg, "AFTER") => 1,
        _ => return Err(Error::Syntax),
    };
    let key = first_key_at(shard, call, 1)?;
    let Some((found, _)) = list_for_write(shard, call, key)? else {
        call.reply.integer(0);
        return Ok(());
    };
    let (pivot, item) = (call.arg(3)?, call.arg(4)?);
    let pivot = search::find_item(shard.entries(&value::LIST, found)?, pivot);
    let len = match pivot {
        Some(at) => {
            let at = at + offset;
            let len = shard.splice_list(call.db, key, Some(found), at..at, &[item])?;
            shard.notify(call.db, key, KeyEvent::LINSERT);
            len as i64
        }
        None => -1,
    };
    call.reply.integer(len);
    Ok(())
}

fn ltrim(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (start, stop) = (call.arg(2)?, call.arg(3)?);
    parse_range(start, stop, 0)?;
    let key = first_key_at(shard, call, 1)?;
    if let Some((found, len)) = list_for_write(shard, call, key)? {
        let kept = parse_range(start, stop, len)?;
        if kept.is_empty() {
            shard.remove(call.db, key, found);
        } else {
            let ends = [0..kept.start, kept.end..len];
            let ends: SmallVec<_, 2> = ends.into_iter().filter(|end| !end.is_empty()).collect();
            shard.remove_list_ranges(call.db, key, found, &ends)?;
        }
        shard.notify_removal(call.db, key, KeyEvent::LTRIM);
    }
    call.reply.ok();
    Ok(())
}

fn plan_push(value: &PlannedValue<'_>, call: &Call<'_>, end: ListEnd) -> Result<(), Error> {
    let items: SmallVec<&[u8], 4> = call.args.from(2).iter().collect();
    value.fetch_splice(end.range(value.entries(&value::LIST)?.len(), 0), &items);
    Ok(())
}

fn plan_range(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let list = value.entries(&value::LIST)?;
    list.fetch_ranks(parse_range(call.arg(2)?, call.arg(3)?, list.len())?);
    Ok(())
}

fn plan_index(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let list = value.entries(&value::LIST)?;
    let at = index(call.arg(2)?, list.len())?.ok_or(INDEX_RANGE)?;
    list.fetch_ranks(at..at + 1);
    Ok(())
}

fn plan_set(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let at = index(call.arg(2)?, value.entries(&value::LIST)?.len())?.ok_or(INDEX_RANGE)?;
    value.fetch_splice(at..at + 1, &[call.arg(3)?]);
    Ok(())
}

fn plan_insert(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    if let Some(pivot) = search::find_item(value.entries(&value::LIST)?, call.arg(3)?) {
        let at = pivot + usize::from(is_keyword(call.arg(2)?, "AFTER"));
        value.fetch_splice(at..at, &[call.arg(4)?]);
    }
    Ok(())
}

fn plan_trim(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let len = value.entries(&value::LIST)?.len();
    let kept = parse_range(call.arg(2)?, call.arg(3)?, len)?;
    // Otherwise the key is deleted.
    if !kept.is_empty() {
        value.fetch_splice(0..kept.start, &[]);
        value.fetch_splice(kept.end..len, &[]);
    }
    Ok(())
}

fn slice_range(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<ReadPlan, Error> {
    let range = parse_range(call.arg(2)?, call.arg(3)?, value.entries(&value::LIST)?.len())?;
    Ok(ReadPlan::ranks(range, false, |entry, reply| reply.bulk(list_item(entry, true))))
}

fn slice_trim(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<Option<RemovalPlan>, Error> {
    let len = value.entries(&value::LIST)?.len();
    let kept = parse_range(call.arg(2)?, call.arg(3)?, len)?;
    let count = len - kept.len();
    Ok((!kept.is_empty() && value.is_long_removal(count)).then(|| {
        let head = value.slices(kept.start).map(|slice| format!("{} -1", slice.len()));
        let tail = value.slices(len - kept.end).map(|slice| format!("0 -{}", slice.len() + 1));
        RemovalPlan::new(value, count, (call.spec, KeyEvent::LTRIM), head.chain(tail))
            .with_ranks(value, 0..kept.start)
            .with_ranks(value, kept.end..len)
    }))
}
