//! Keyspace iteration: `KEYS`, `SCAN` and `RANDOMKEY`.
//!
//! A shard's cursor has at most 42 bits ([`CURSOR_BITS`]), and 0 is both the start and the end. It
//! is a `DashCursor`, a position among the buckets of the shard's hash table. The node (the server
//! layer above the shards) adds the shard number to the cursor that a client sees. It sends the
//! shards the internal commands whose names begin with `#`.

use std::ops::{ControlFlow, RangeInclusive};

use eagle_resp::{Args, Reply};

use super::{
    GENERIC_DEFAULTS,
    args::{self, OptionParser, is_keyword},
};
use crate::{
    call::{Call, DbId, UnixMs},
    dash::{CURSOR_BITS, DashCursor},
    error::Error,
    glob::{self, MatchCase},
    keyspace::scan::UNKNOWN_TYPE,
    shard::Shard,
    slot::SlotId,
    spec::{
        AclCategories, CommandFlags, CommandRoute, CommandRunner, CommandSpec, ReplyMerge,
        TimeClass, WorkBound,
    },
};

// With 11 bits for the shard number, cursors stay exact in clients that only have doubles.
const _: () = assert!(CURSOR_BITS + 11 <= 53);

/// The default of the COUNT option.
const DEFAULT_COUNT: usize = 10;
/// The number of buckets that a call may visit, however few keys it asks for, so that a single call
/// returns all keys of a small shard. That takes about 50 us.
const BUCKET_BUDGET_MIN: usize = 4096;

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "keys",
        work: WorkBound::Unbounded,
        syntax: "pattern",
        arity: 2,
        flags: CommandFlags::READONLY,
        tips: &["nondeterministic_output_order", "request_policy:all_shards"],
        categories: AclCategories::KEYSPACE.union(AclCategories::DANGEROUS),
        route: CommandRoute::Broadcast(ReplyMerge::Concat),
        since: "1.0.0",
        complexity: "O(N) for a database of N keys",
        summary: "Searches the whole database for keys by a glob pattern.",
        keyspace_planner: Some(plan_keys),
        run: CommandRunner::Shard(keys),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "scan",
        work: WorkBound::Arguments,
        syntax: "cursor [MATCH pattern] [COUNT count] [TYPE@6.0.0 type]",
        arity: -2,
        flags: CommandFlags::READONLY,
        tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
        route: CommandRoute::Cursor,
        since: "2.8.0",
        complexity: "O(1) per batch of a fixed size, and O(N) to scan all N elements",
        time_class: TimeClass::NearlyConstant,
        summary: "Returns a batch of keys, and the cursor for the next batch.",
        history: &[("6.0.0", "New option: `TYPE`.")],
        keyspace_planner: Some(plan_scan),
        run: CommandRunner::Shard(scan),
        ..GENERIC_DEFAULTS
    },
    CommandSpec {
        name: "randomkey",
        work: WorkBound::Arguments,
        arity: 1,
        flags: CommandFlags::READONLY,
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        route: CommandRoute::Random,
        since: "1.0.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Picks one key of the selected database at random.",
        keyspace_planner: Some(plan_random_key),
        run: CommandRunner::Shard(randomkey),
        ..GENERIC_DEFAULTS
    },
];

fn keys(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    if let Some(keys) = shard.take_matching_keys(call.db, call.arg(1)?, call.now)? {
        call.reply.array(keys.len());
        keys.iter().for_each(|key| call.reply.bulk(key));
        return Ok(());
    }
    let filter = ScanFilter { pattern: pattern(call.arg(1)?), ..ScanFilter::default() };
    let reply = &mut call.reply;
    let (header, mut count) = (reply.defer_header(), 0);
    let prefix = filter.pattern.map_or(&[][..], glob::literal_prefix);
    shard.for_each_key((call.db, prefix), call.now, |key| {
        if filter.matches_name(key) {
            reply.bulk(key);
            count += 1;
        }
        reply.break_if_truncated()
    });
    reply.set_deferred_array(header, count);
    Ok(())
}

fn scan(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    continue_scan(shard, call, |_, _| {})
}

/// A shard's part of `SCAN`. Replies with the number of keys visited, then the reply of `SCAN`.
pub static SHARD_SCAN: CommandSpec = CommandSpec {
    name: "#scan",
    arity: -2,
    flags: CommandFlags::READONLY,
    route: CommandRoute::Cursor,
    keyspace_planner: Some(plan_scan),
    run: CommandRunner::Shard(scan_part),
    ..GENERIC_DEFAULTS
};

fn scan_part(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    continue_scan(shard, call, |reply, examined| {
        reply.array(2);
        reply.integer(examined as i64);
    })
}

/// The minimum number of keys that a `SCAN` with these arguments should visit.
///
/// # Errors
/// The arguments are invalid.
pub fn parse_count(args: Args<'_>) -> Result<usize, Error> {
    ScanFilter::parse(OptionParser::new(args, 2), false).map(|(_, wanted)| wanted)
}

/// The slot of all keys that a `SCAN` with these arguments can return, if its pattern names one.
#[must_use]
pub fn pattern_slot(args: Args<'_>) -> Option<SlotId> {
    let (filter, _) = ScanFilter::parse(OptionParser::new(args, 2), false).ok()?;
    SlotId::of_pattern(filter.pattern?)
}

/// Continues a scan. `write_prefix` writes a prefix of the reply, given the number of keys visited.
fn continue_scan(
    shard: &mut Shard,
    call: &mut Call<'_>,
    write_prefix: impl FnOnce(&mut Reply<'_>, usize),
) -> Result<(), Error> {
    let cursor = parse_cursor(call.arg(1)?).ok_or(Error::InvalidCursor)?;
    let (filter, wanted) = ScanFilter::parse(OptionParser::new(call.args, 2), false)?;
    let reply = &mut call.reply;
    let (header, mut written, mut examined) = (reply.defer_header(), 0, 0);
    let is_in_memory = |next| shard.is_bucket_in_memory(call.db, next);
    let next = visit_buckets(cursor, wanted, is_in_memory, |cursor, visited| {
        let next = shard.scan(call.db, cursor, call.now, |key, kind| {
            *visited += 1;
            if filter.matches_key(key, kind) {
                reply.bulk(key);
                written += 1;
            }
        });
        examined = *visited;
        reply.break_if_truncated().map_continue(|()| next)
    });
    reply.insert_at(header, |reply| {
        write_prefix(reply, examined);
        write_header(reply, next, written);
    });
    Ok(())
}

/// Continues the scan of a slot, for `CLUSTERSCAN`. `args` are those of a `SCAN`. Returns the next
/// cursor, which is 0 at the end, and the keys.
///
/// # Errors
/// The arguments are invalid.
pub fn scan_slot(
    shard: &Shard,
    (db, slot): (DbId, SlotId),
    args: Args<'_>,
    now: UnixMs,
) -> Result<(u64, Vec<Vec<u8>>), Error> {
    let cursor = args.get(1).and_then(parse_cursor).ok_or(Error::InvalidCursor)?;
    let (filter, wanted) = ScanFilter::parse(OptionParser::new(args, 2), false)?;
    let (mut keys, mut examined) = (Vec::new(), 0);
    let mut cursor = DashCursor::from_raw(cursor).filter(|cursor| *cursor != DashCursor::START);
    for _ in 0..BUCKET_BUDGET_MIN {
        cursor = shard.scan_slot(db, slot, cursor, now, |key, kind| {
            examined += 1;
            if filter.matches_key(key, kind) {
                keys.push(key.to_vec());
            }
        });
        if examined >= wanted || cursor.is_none_or(|next| !shard.is_bucket_in_memory(db, next)) {
            break;
        }
    }
    Ok((cursor.map_or(0, DashCursor::raw), keys))
}

/// Like [`scan_slot`] for a range of slots: scans all keys once, and skips those of other slots.
///
/// # Errors
/// The arguments are invalid.
pub fn scan_slots(
    shard: &Shard,
    (db, slots): (DbId, RangeInclusive<SlotId>),
    args: Args<'_>,
    now: UnixMs,
) -> Result<(u64, Vec<Vec<u8>>), Error> {
    let cursor = args.get(1).and_then(parse_cursor).ok_or(Error::InvalidCursor)?;
    let (filter, wanted) = ScanFilter::parse(OptionParser::new(args, 2), false)?;
    let mut keys = Vec::new();
    let is_in_memory = |next| shard.is_bucket_in_memory(db, next);
    let next = visit_buckets(cursor, wanted, is_in_memory, |cursor, visited| {
        ControlFlow::Continue(shard.scan(db, cursor, now, |key, kind| {
            *visited += 1;
            if slots.contains(&SlotId::of(key)) && filter.matches_key(key, kind) {
                keys.push(key.to_vec());
            }
        }))
    });
    Ok((next.raw(), keys))
}

/// Drives a scan. `step` visits one bucket, adds its entry count to its second argument, and
/// returns the next cursor. Stops once `wanted` entries were visited, at the end, or when `step`
/// breaks. Visits at most ten times `wanted` buckets, as in Redis, or [`BUCKET_BUDGET_MIN`] if that
/// is more. An invalid cursor counts as the end, like a cursor beyond the table in Redis.
/// Each bucket but the first is only visited if `may_visit` holds for it.
pub(super) fn visit_buckets(
    cursor: u64,
    wanted: usize,
    may_visit: impl Fn(DashCursor) -> bool,
    mut step: impl FnMut(DashCursor, &mut usize) -> ControlFlow<(), DashCursor>,
) -> DashCursor {
    let (mut cursor, mut visited) = (DashCursor::from_raw(cursor), 0);
    for _ in 0..wanted.saturating_mul(10).max(BUCKET_BUDGET_MIN) {
        let Some(at) = cursor else {
            break;
        };
        let ControlFlow::Continue(next) = step(at, &mut visited) else {
            break;
        };
        cursor = Some(next).filter(|next| *next != DashCursor::START);
        if visited >= wanted || !cursor.is_some_and(&may_visit) {
            break;
        }
    }
    cursor.unwrap_or(DashCursor::START)
}

/// Writes the start of a scan reply: the next cursor and the number of elements.
pub(super) fn write_header(reply: &mut Reply<'_>, next: DashCursor, count: usize) {
    reply.array(2);
    reply.bulk(itoa::Buffer::new().format(next.raw()).as_bytes());
    let header = reply.defer_header();
    reply.set_deferred_array(header, count);
}

/// Parses a cursor like C's `strtoul`: digits with an optional sign. A negative cursor wraps
/// around, and an empty one is 0. `None` if it is invalid.
#[must_use]
pub fn parse_cursor(arg: &[u8]) -> Option<u64> {
    let (negative, digits) = match arg {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    if digits.is_empty() && !arg.is_empty() {
        return None;
    }
    let next = |cursor: u64, byte: &u8| {
        let digit = char::from(*byte).to_digit(10)?;
        cursor.checked_mul(10)?.checked_add(u64::from(digit))
    };
    let cursor = digits.iter().try_fold(0, next)?;
    Some(if negative { cursor.wrapping_neg() } else { cursor })
}

const NOT_A_HASH: Error = Error::Message("ERR NOVALUES option can only be used in HSCAN");

/// Selects the keys, fields or members that a scan returns.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ScanFilter<'a> {
    pattern: Option<&'a [u8]>,
    /// `TYPE`: the name of a type.
    kind: Option<&'a [u8]>,
    /// `NOVALUES`: return fields without their values.
    pub(super) no_values: bool,
}

impl<'a> ScanFilter<'a> {
    /// Parses the filter and count of `HSCAN`, `SSCAN` or `ZSCAN`.
    pub(super) fn parse_elements(
        options: OptionParser<'a>,
        is_hash: bool,
    ) -> Result<(Self, usize), Error> {
        let (filter, count) = Self::parse(options, is_hash)?;
        if filter.kind.is_some() { Err(Error::Syntax) } else { Ok((filter, count)) }
    }

    /// Parses the filter and count of `SCAN`.
    fn parse(mut options: OptionParser<'a>, is_hash: bool) -> Result<(Self, usize), Error> {
        let (mut filter, mut count) = (Self::default(), DEFAULT_COUNT);
        while let Some(option) = options.next() {
            match option {
                _ if is_keyword(option, "COUNT") => {
                    let wanted = args::integer(options.value()?)?;
                    count = usize::try_from(wanted)
                        .ok()
                        .filter(|count| *count > 0)
                        .ok_or(Error::Syntax)?;
                }
                _ if is_keyword(option, "MATCH") => filter.pattern = pattern(options.value()?),
                _ if is_keyword(option, "TYPE") => filter.kind = Some(options.value()?),
                _ if is_keyword(option, "NOVALUES") && is_hash => filter.no_values = true,
                _ if is_keyword(option, "NOVALUES") => return Err(NOT_A_HASH),
                _ => return Err(Error::Syntax),
            }
        }
        Ok((filter, count))
    }

    fn matches_key(&self, key: &[u8], kind: &'static str) -> bool {
        let type_matches =
            self.kind.is_none_or(|wanted| kind == UNKNOWN_TYPE || is_keyword(wanted, kind));
        type_matches && self.matches_name(key)
    }

    pub(super) fn matches_name(&self, name: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob::matches(pattern, name, MatchCase::Sensitive))
    }
}

/// The pattern, or `None` for `*`, which matches every key, even the empty one.
fn pattern(arg: &[u8]) -> Option<&[u8]> {
    (arg != b"*").then_some(arg)
}

/// A shard's part of `RANDOMKEY`. Replies with its key count and a random key.
pub static SHARD_RANDOMKEY: CommandSpec = CommandSpec {
    name: "#random",
    arity: 1,
    flags: CommandFlags::READONLY,
    route: CommandRoute::Random,
    keyspace_planner: Some(plan_random_key),
    run: CommandRunner::Shard(random_part),
    ..GENERIC_DEFAULTS
};

fn random_part(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    call.reply.array(2);
    call.reply.integer(shard.len(call.db) as i64);
    randomkey(shard, call)
}

fn randomkey(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    match shard.random_key(call.db, call.now) {
        Some(key) => call.reply.bulk(key),
        None => call.reply.null(),
    }
    Ok(())
}

fn plan_keys(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    // Only with tiering does the node hold the lock on all keys, which reading in rounds needs.
    if shard.is_tiered() {
        let filter = ScanFilter { pattern: pattern(call.arg(1)?), ..ScanFilter::default() };
        shard.fetch_matching_keys(call.db, call.arg(1)?, |key| filter.matches_name(key));
    } else {
        shard.fetch_all_keys(call.db);
    }
    Ok(())
}

fn plan_scan(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    fetch_scan(shard, (call.db, None), call.args, call.now)
}

/// Fetches what a `SCAN` or [`scan_slots`] will read, or with a slot [`scan_slot`].
///
/// # Errors
/// The arguments are invalid.
pub fn fetch_scan(
    shard: &Shard,
    (db, slot): (DbId, Option<SlotId>),
    args: Args<'_>,
    now: UnixMs,
) -> Result<(), Error> {
    let cursor = args.get(1).and_then(parse_cursor).ok_or(Error::InvalidCursor)?;
    // The scan of a slot begins again if its cursor is invalid.
    let cursor = if slot.is_some() && DashCursor::from_raw(cursor).is_none() { 0 } else { cursor };
    fetch_buckets(shard, cursor, parse_count(args)?, |cursor, visited| {
        let count = |is_visible| *visited += usize::from(is_visible != Some(false));
        shard.fetch_bucket((db, slot), cursor, now, count)
    });
    Ok(())
}

/// Drives the planner of a scan. `COUNT` is only a hint, so it fetches no more than fits in memory,
/// and the handler stops at the first bucket that is missing.
pub(super) fn fetch_buckets(
    shard: &Shard,
    cursor: u64,
    wanted: usize,
    mut fetch: impl FnMut(DashCursor, &mut usize) -> DashCursor,
) {
    const BYTES_MAX: u64 = 4 << 20;
    // The other half is for the last bucket, which cannot be divided.
    let bytes_max = BYTES_MAX.min(shard.log.fetch_bytes_max() / 2);
    shard.log.allow_fetch_excess();
    let has_room = |_| shard.log.fetched_bytes() < bytes_max;
    visit_buckets(cursor, wanted, has_room, |at, visited| {
        ControlFlow::Continue(fetch(at, visited))
    });
}

fn plan_random_key(shard: &Shard, call: &mut Call<'_>) -> Result<(), Error> {
    shard.fetch_random_key(call.db, call.now);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_are_read_as_strtoul_reads_them() {
        // Checked against SCAN of Redis 7.0.15.
        for (text, expected) in [
            ("0", Some(0)),
            ("42", Some(42)),
            ("", Some(0)),
            ("+7", Some(7)),
            ("-0", Some(0)),
            ("-1", Some(u64::MAX)),
            ("18446744073709551615", Some(u64::MAX)),
            ("18446744073709551616", None),
            ("5abc", None),
            (" 1", None),
            ("-", None),
        ] {
            assert_eq!(parse_cursor(text.as_bytes()), expected, "{text:?}");
        }
    }
}
