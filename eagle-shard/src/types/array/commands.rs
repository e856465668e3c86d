//! The rows of the array commands (`AR*`).
//!
//! A read is a function that replies, and a write is one that returns its change. Neither modifies
//! the array, so the same function is the command's planner for tiering.

use eagle_resp::{Reply, number::parse_i64};

use super::{
    COLLECTION, EVENTS, GROUP, aggregate,
    change::ArrayChange,
    grep, read,
    view::{ArrayView, INDEX_MAX},
    work, write,
};
use crate::{
    call::Call,
    command::{args::integer, first_key_at},
    error::Error,
    keyspace::{
        FoundKey,
        change::{EventClass, KeyEvent},
    },
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, MultiKeyPlan,
        TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
};

/// Spec defaults with the handler and the planner of a function.
macro_rules! spec {
    (query $function:expr) => {
        CommandSpec {
            keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
            run: CommandRunner::Shard(|shard, call| $function(ArraySource::Shard(shard), call)),
            value_reads: ValueReads::Planned(|it, call| $function(ArraySource::Planner(it), call)),
            ..DEFAULTS
        }
    };
    (update $function:expr) => {
        CommandSpec {
            keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
            run: CommandRunner::Shard(|shard, call| run_update(shard, call, $function)),
            value_reads: ValueReads::Planned(|value, call| plan_update(value, call, $function)),
            ..DEFAULTS
        }
    };
}

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "arset",
        work: WorkBound::Arguments,
        syntax: "key index:integer value...",
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        complexity: "O(log(N)+M) for M values",
        summary: "Writes values at consecutive indexes of an array.",
        ..spec!(update write::set)
    },
    CommandSpec {
        name: "armset",
        work: WorkBound::Arguments,
        syntax: "key {data: index:integer value}...",
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        complexity: "O(M*log(N)) for M values",
        summary: "Writes each value at its own index of an array.",
        ..spec!(update write::set_many)
    },
    CommandSpec {
        name: "arinsert",
        work: WorkBound::Arguments,
        syntax: "key value...",
        arity: -3,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        complexity: "O(log(N)+M) for M values",
        summary: "Writes values from an array's insert position on, and advances it.",
        ..spec!(update write::insert)
    },
    CommandSpec {
        name: "arring",
        work: WorkBound::Unbounded,
        syntax: "key size:integer value...",
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM,
        complexity: "O(log(N)+M) for M values, plus O(N) if the size has changed",
        summary: "Like ARINSERT, but continues at index 0 after the given size.",
        ..spec!(update write::insert_in_ring)
    },
    CommandSpec {
        name: "arseek",
        work: WorkBound::Arguments,
        syntax: "key index:integer",
        arity: 3,
        flags: CommandFlags::WRITE_FAST,
        complexity: "O(log(N))",
        summary: "Moves the insert position of an array.",
        ..spec!(update write::seek)
    },
    CommandSpec {
        name: "ardel",
        work: WorkBound::Arguments,
        syntax: "key index:integer...",
        arity: -3,
        flags: CommandFlags::WRITE_FAST,
        keys: DELETING_KEYS,
        complexity: "O(M*log(N)) for M indexes",
        summary: "Empties indexes of an array. The other elements keep theirs.",
        ..spec!(update write::delete)
    },
    CommandSpec {
        name: "ardelrange",
        work: WorkBound::RemovalCursor(work::slice_removal),
        syntax: "key {range: start end}...",
        arity: -4,
        flags: CommandFlags::WRITE,
        keys: DELETING_KEYS,
        complexity: "O(M*log(N)) for M ranges and removed elements",
        summary: "Empties all indexes of an array between pairs of bounds.",
        ..spec!(update write::delete_ranges)
    },
    CommandSpec {
        name: "arget",
        work: WorkBound::Arguments,
        syntax: "key index:integer",
        arity: 3,
        flags: CommandFlags::READ_FAST,
        complexity: "O(log(N))",
        summary: "Reads one element of an array.",
        ..spec!(query read::get)
    },
    CommandSpec {
        name: "armget",
        work: WorkBound::Arguments,
        syntax: "key index:integer...",
        arity: -3,
        flags: CommandFlags::READ_FAST,
        complexity: "O(M*log(N)) for M indexes",
        summary: "Reads several elements of an array.",
        // Indexes may repeat, and the reply of a planner has no limit.
        value_reads: ValueReads::Planned(|value, call| {
            call.reply.set_truncated();
            read::get_many(ArraySource::Planner(value), call)
        }),
        ..spec!(query read::get_many)
    },
    CommandSpec {
        name: "argetrange",
        work: WorkBound::Offload(work::estimate_range),
        syntax: "key start end",
        arity: 4,
        flags: CommandFlags::READONLY,
        complexity: "O(log(N)+M) for M indexes",
        summary: "Reads each index of an array between two bounds, with null for unused ones.",
        ..spec!(query read::get_range)
    },
    CommandSpec {
        name: "arlastitems",
        work: WorkBound::Offload(work::estimate_last),
        syntax: "key count [REV]",
        arity: -3,
        flags: CommandFlags::READONLY,
        complexity: "O(log(N)+M) for a count of M",
        summary: "Reads the indexes that precede an array's insert position.",
        ..spec!(query read::last_items)
    },
    CommandSpec {
        name: "arscan",
        work: WorkBound::Offload(work::estimate_range),
        syntax: "key start end [LIMIT limit]",
        arity: -4,
        flags: CommandFlags::READONLY,
        complexity: "O(log(N)+M) for M elements in the range",
        summary: "Lists the used indexes of an array between two bounds, with their values.",
        ..spec!(query read::scan)
    },
    CommandSpec {
        name: "argrep",
        work: WorkBound::Offload(work::estimate_range),
        syntax: "key start:string end:string {predicate: {exact: {EXACT} string} | {match: \
                 {MATCH} string} | {glob: {GLOB} pattern:string} | {re: {RE} \
                 pattern:string}}... [options: AND | OR | LIMIT limit | WITHVALUES | NOCASE]...",
        arity: -6,
        flags: CommandFlags::READONLY,
        complexity: "O(log(N)+B*P) for B bytes in the range and P predicates",
        summary: "Finds the indexes of an array whose values match strings or patterns.",
        ..spec!(query grep::grep)
    },
    CommandSpec {
        name: "arop",
        work: WorkBound::Offload(work::estimate_range),
        syntax: "key start end {operation: SUM | MIN | MAX | AND | OR | XOR | {match: {MATCH} \
                 value} | USED}",
        arity: -5,
        flags: CommandFlags::READONLY,
        complexity: "O(log(N)+M) for M elements in the range",
        summary: "Reduces a part of an array to one number.",
        ..spec!(query aggregate::aggregate)
    },
    CommandSpec {
        name: "arlen",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        complexity: "O(log(N))",
        summary: "Reports the index after the last element of an array.",
        ..spec!(query read::len)
    },
    CommandSpec {
        name: "arcount",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        time_class: TimeClass::Constant,
        complexity: "O(1)",
        summary: "Reports how many indexes of an array are in use.",
        ..spec!(query read::count)
    },
    CommandSpec {
        name: "arnext",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        time_class: TimeClass::Constant,
        complexity: "O(1)",
        summary: "Reports the insert position of an array.",
        ..spec!(query read::next)
    },
    CommandSpec {
        name: "arinfo",
        work: WorkBound::Offload(work::estimate_info),
        syntax: "key [FULL]",
        arity: -2,
        flags: CommandFlags::READONLY,
        value_reads: ValueReads::All,
        complexity: "O(S*log(N)) for S slices, plus O(N) with FULL",
        summary: "Reports an array's size, and how its elements are distributed.",
        ..spec!(query read::info)
    },
];

const DEFAULTS: CommandSpec = CommandSpec {
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: GROUP,
    since: "8.8.0",
    ..CommandSpec::BLANK
};
const DELETING_KEYS: &[KeySpec] = &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))];
const INVALID_INDEX: Error = Error::Message("ERR invalid array index");

/// An array, or the error for another type. Errors in the arguments mostly come before that one.
pub(super) type ArrayLookup<'a> = Result<ArrayView<'a>, Error>;
/// The reply of a write, and its change.
pub(super) type UpdateResult = Result<(u64, Option<ArrayChange>), Error>;
type ArrayUpdate = fn(ArrayLookup<'_>, &Call<'_>) -> UpdateResult;

/// Where a read finds its array.
pub(super) enum ArraySource<'a> {
    Shard(&'a mut Shard),
    Planner(&'a PlannedValue<'a>),
}

impl<'a> ArraySource<'a> {
    /// Looks up the key, which counts as a hit or a miss.
    pub(super) fn open(self, call: &Call<'_>) -> ArrayLookup<'a> {
        match self {
            Self::Shard(shard) => {
                let found = shard.find_for_read(call.db, first_key_at(shard, call, 1)?, call.now);
                open_found(shard, found)
            }
            Self::Planner(value) => Ok(ArrayView(Some(value.entries(&COLLECTION)?))),
        }
    }

    pub(super) fn shard(&self) -> &Shard {
        match self {
            Self::Shard(shard) => shard,
            Self::Planner(value) => value.shard,
        }
    }
}

fn open_found(shard: &Shard, found: Option<FoundKey>) -> ArrayLookup<'_> {
    found.map(|found| shard.entries(&COLLECTION, found)).transpose().map(ArrayView)
}

fn run_update(shard: &mut Shard, call: &mut Call<'_>, update: ArrayUpdate) -> Result<(), Error> {
    let (db, key) = (call.db, first_key_at(shard, call, 1)?);
    let found = shard.find(db, key, call.now);
    let (reply, change) = update(open_found(shard, found), call)?;
    if let Some(mut change) = change {
        let (is_empty, is_whole) = (change.header.count == 0, change.is_whole());
        let entries = change.entries();
        match found.filter(|_| !is_whole) {
            None => shard.overwrite_entries(&COLLECTION, (db, key), found, entries)?,
            Some(found) if is_empty => shard.remove(db, key, found),
            Some(_) if entries.len() == 0 => {}
            Some(_) => shard.update_entries(&COLLECTION, (db, key), found, entries)?,
        }
        let class = EVENTS | EventClass::CHANGE;
        shard.notify(db, key, KeyEvent { name: call.spec.name, class });
        if is_empty {
            shard.notify(db, key, KeyEvent::DEL);
        }
    }
    reply_unsigned(reply, &mut call.reply);
    Ok(())
}

fn plan_update(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
    update: ArrayUpdate,
) -> Result<(), Error> {
    let stored = value.entries(&COLLECTION)?;
    if let (_, Some(mut change)) = update(Ok(ArrayView(Some(stored))), call)?
        && stored.is_fetched()
        && !change.is_whole()
    {
        // Positions are unique, so the ordered index compares no other records.
        stored.fetch_items(change.entries().map(|(key, _)| key));
    }
    Ok(())
}

/// Parses an insert position. Redis accepts and replicates what C's `strtoull` does, except for a
/// negative integer in its usual form. So `+1` and `01` are valid, and `-02` wraps around.
pub(super) fn parse_position(text: &[u8]) -> Result<u64, Error> {
    if let Some(integer) = parse_i64(text) {
        return integer.try_into().or(Err(INVALID_INDEX));
    }
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    let is_space = |letter| matches!(letter, ' ' | '\t'..='\r');
    let text = str::from_utf8(text).unwrap_or_default().trim_start_matches(is_space);
    let number: Option<i128> = text.parse().ok();
    let number = number.filter(|number| u64::try_from(number.unsigned_abs()).is_ok());
    number.map(|number| number.cast_unsigned() as u64).ok_or(INVALID_INDEX)
}

pub(super) fn parse_index(text: &[u8]) -> Result<u64, Error> {
    Some(parse_position(text)?).filter(|index| *index <= INDEX_MAX).ok_or(INVALID_INDEX)
}

/// Parses the two indexes from this argument on.
pub(super) fn parse_range(call: &Call<'_>, at: usize) -> Result<[u64; 2], Error> {
    Ok([parse_index(call.arg(at)?)?, parse_index(call.arg(at + 1)?)?])
}

pub(super) fn parse_limit(text: &[u8]) -> Result<usize, Error> {
    let limit = usize::try_from(integer(text)?).ok().filter(|limit| *limit > 0);
    limit.ok_or(Error::Message("ERR LIMIT must be positive"))
}

/// The integers of RESP are signed, so one above their range is a big number.
pub(super) fn reply_unsigned(number: u64, reply: &mut Reply<'_>) {
    match i64::try_from(number) {
        Ok(number) => reply.integer(number),
        Err(_) => reply.big_number(itoa::Buffer::new().format(number)),
    }
}
