//! Keyspace iteration: `KEYS`, `SCAN` and `RANDOMKEY`.
//!
//! A shard's cursor has at most 42 bits ([`CURSOR_BITS`]), and 0 is both the start and the end. The
//! node adds the shard number to the cursor that a client sees.

use std::ops::{ControlFlow, RangeInclusive};

use eagle_resp::{Args, Reply};

use super::{
    GENERIC,
    args::{self, Options, is},
};
use crate::{
    call::{Call, DbId, UnixMs},
    dash::{CURSOR_BITS, Cursor},
    error::Error,
    glob::{self, Case},
    shard::Shard,
    slot::SlotId,
    spec::{Categories, Flags, Merge, Route, Run, Spec},
};

// With 11 bits for the shard number, cursors stay exact in clients that only have doubles.
const _: () = assert!(CURSOR_BITS + 11 <= 53);

/// The default of the COUNT option.
const COUNT: usize = 10;
/// The number of buckets that a call may visit, however few keys it asks for, so that a single call
/// returns all keys of a small shard. That takes about 50 us.
const BUCKETS: usize = 4096;

pub(super) const ROWS: &[Spec] = &[
    Spec {
        name: "keys",
        syntax: "pattern",
        arity: 2,
        flags: Flags::READONLY,
        tips: &["nondeterministic_output_order", "request_policy:all_shards"],
        categories: Categories::KEYSPACE.union(Categories::DANGEROUS),
        route: Route::Every(Merge::Concat),
        since: "1.0.0",
        complexity: "O(N) with N being the number of keys in the database, under the assumption \
                     that the key names in the database and the given pattern have limited length.",
        summary: "Returns all key names that match a pattern.",
        run: Run::Shard(keys),
        ..GENERIC
    },
    Spec {
        name: "scan",
        syntax: "cursor [MATCH pattern] [COUNT count] [TYPE@6.0.0 type]",
        arity: -2,
        flags: Flags::READONLY,
        tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
        route: Route::Cursor,
        since: "2.8.0",
        complexity: "O(1) for every call. O(N) for a complete iteration, including enough command \
                     calls for the cursor to return back to 0. N is the number of elements inside \
                     the collection.",
        summary: "Iterates over the key names in the database.",
        history: &[("6.0.0", "Added the `TYPE` subcommand.")],
        run: Run::Shard(scan),
        ..GENERIC
    },
    Spec {
        name: "randomkey",
        arity: 1,
        flags: Flags::READONLY,
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        route: Route::Random,
        since: "1.0.0",
        complexity: "O(1)",
        summary: "Returns a random key name from the database.",
        run: Run::Shard(randomkey),
        ..GENERIC
    },
];

fn keys(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let filter = Filter { pattern: pattern(call.arg(1)?), ..Filter::default() };
    let reply = &mut call.reply;
    let (header, mut count) = (reply.deferred(), 0);
    shard.for_each_key(call.db, call.now, |key, kind| {
        if filter.takes(key, kind) {
            reply.bulk(key);
            count += 1;
        }
        reply.flow()
    });
    reply.array_at(header, count);
    Ok(())
}

fn scan(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    go_on(shard, call, |_, _| {})
}

/// A shard's part of `SCAN`. Replies with the number of keys visited, then the reply of `SCAN`.
pub static SCAN: Spec = Spec {
    name: "#scan",
    arity: -2,
    flags: Flags::READONLY,
    route: Route::Cursor,
    run: Run::Shard(scan_part),
    ..GENERIC
};

fn scan_part(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    go_on(shard, call, |reply, looked_at| {
        reply.array(2);
        reply.integer(looked_at as i64);
    })
}

/// The minimum number of keys that a `SCAN` with these arguments should visit.
///
/// # Errors
/// The arguments are invalid.
pub fn keys_wanted(args: Args<'_>) -> Result<usize, Error> {
    Filter::parse(Options::new(args, 2), false).map(|(_, wanted)| wanted)
}

/// The slot of all keys that a `SCAN` with these arguments can return, if its pattern names one.
#[must_use]
pub fn slot_matched(args: Args<'_>) -> Option<SlotId> {
    let (filter, _) = Filter::parse(Options::new(args, 2), false).ok()?;
    SlotId::of_pattern(filter.pattern?)
}

/// Continues a scan. `begin` writes a prefix of the reply, given the number of keys visited.
fn go_on(
    shard: &mut Shard,
    call: &mut Call<'_>,
    begin: impl FnOnce(&mut Reply<'_>, usize),
) -> Result<(), Error> {
    let cursor = parse_cursor(call.arg(1)?).ok_or(Error::InvalidCursor)?;
    let (filter, wanted) = Filter::parse(Options::new(call.args, 2), false)?;
    let reply = &mut call.reply;
    let (header, mut shown, mut looked_at) = (reply.deferred(), 0, 0);
    let next = visit(cursor, wanted, |cursor, visited| {
        let next = shard.scan(call.db, cursor, call.now, |key, kind| {
            *visited += 1;
            if filter.takes(key, kind) {
                reply.bulk(key);
                shown += 1;
            }
        });
        looked_at = *visited;
        reply.flow().map_continue(|()| next)
    });
    reply.put_at(header, |reply| {
        begin(reply, looked_at);
        write_header(reply, next, shown);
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
    let (filter, wanted) = Filter::parse(Options::new(args, 2), false)?;
    let (mut keys, mut looked_at) = (Vec::new(), 0);
    let mut cursor = Cursor::from_raw(cursor).filter(|cursor| *cursor != Cursor::START);
    for _ in 0..BUCKETS {
        cursor = shard.scan_slot(db, slot, cursor, now, |key, kind| {
            looked_at += 1;
            if filter.takes(key, kind) {
                keys.push(key.to_vec());
            }
        });
        if cursor.is_none() || looked_at >= wanted {
            break;
        }
    }
    Ok((cursor.map_or(0, Cursor::raw), keys))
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
    let (filter, wanted) = Filter::parse(Options::new(args, 2), false)?;
    let mut keys = Vec::new();
    let next = visit(cursor, wanted, |cursor, visited| {
        ControlFlow::Continue(shard.scan(db, cursor, now, |key, kind| {
            *visited += 1;
            if slots.contains(&SlotId::of(key)) && filter.takes(key, kind) {
                keys.push(key.to_vec());
            }
        }))
    });
    Ok((next.raw(), keys))
}

/// Drives a scan. `step` visits one bucket, adds its entry count to its second argument, and
/// returns the next cursor. Stops once `wanted` entries were visited, at the end, or when `step`
/// breaks. Visits at most ten times `wanted` buckets, as in Redis, or [`BUCKETS`] if that is more.
/// An invalid cursor counts as the end, like a cursor beyond the table in Redis.
pub(super) fn visit(
    cursor: u64,
    wanted: usize,
    mut step: impl FnMut(Cursor, &mut usize) -> ControlFlow<(), Cursor>,
) -> Cursor {
    let (mut cursor, mut visited) = (Cursor::from_raw(cursor), 0);
    for _ in 0..wanted.saturating_mul(10).max(BUCKETS) {
        let Some(at) = cursor else {
            break;
        };
        let ControlFlow::Continue(next) = step(at, &mut visited) else {
            break;
        };
        cursor = Some(next).filter(|next| *next != Cursor::START);
        if visited >= wanted {
            break;
        }
    }
    cursor.unwrap_or(Cursor::START)
}

/// Writes the start of a scan reply: the next cursor and the number of elements.
pub(super) fn write_header(reply: &mut Reply<'_>, next: Cursor, count: usize) {
    reply.array(2);
    reply.bulk(itoa::Buffer::new().format(next.raw()).as_bytes());
    let header = reply.deferred();
    reply.array_at(header, count);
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

const NOT_A_HASH: Error = Error::Line("ERR NOVALUES option can only be used in HSCAN");

/// Selects the keys, fields or members that a scan returns.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Filter<'a> {
    pattern: Option<&'a [u8]>,
    /// `TYPE`: the name of a type.
    kind: Option<&'a [u8]>,
    /// `NOVALUES`: return fields without their values.
    pub(super) hides_values: bool,
}

impl<'a> Filter<'a> {
    /// Parses the filter and count of `HSCAN`, `SSCAN` or `ZSCAN`.
    pub(super) fn parse_elements(
        options: Options<'a>,
        is_hash: bool,
    ) -> Result<(Self, usize), Error> {
        let (filter, count) = Self::parse(options, is_hash)?;
        if filter.kind.is_some() { Err(Error::Syntax) } else { Ok((filter, count)) }
    }

    /// Parses the filter and count of `SCAN`.
    fn parse(mut options: Options<'a>, is_hash: bool) -> Result<(Self, usize), Error> {
        let (mut filter, mut count) = (Self::default(), COUNT);
        while let Some(word) = options.next() {
            match word {
                _ if is(word, "COUNT") => {
                    let wanted = args::integer(options.value()?)?;
                    count = usize::try_from(wanted)
                        .ok()
                        .filter(|count| *count > 0)
                        .ok_or(Error::Syntax)?;
                }
                _ if is(word, "MATCH") => filter.pattern = pattern(options.value()?),
                _ if is(word, "TYPE") => filter.kind = Some(options.value()?),
                _ if is(word, "NOVALUES") && is_hash => filter.hides_values = true,
                _ if is(word, "NOVALUES") => return Err(NOT_A_HASH),
                _ => return Err(Error::Syntax),
            }
        }
        Ok((filter, count))
    }

    fn takes(&self, key: &[u8], kind: &'static str) -> bool {
        let kind_fits = self.kind.is_none_or(|wanted| is(wanted, kind));
        kind_fits && self.takes_name(key)
    }

    pub(super) fn takes_name(&self, name: &[u8]) -> bool {
        self.pattern.is_none_or(|pattern| glob::matches(pattern, name, Case::Sensitive))
    }
}

/// The pattern, or `None` for `*`, which matches every key, even the empty one.
fn pattern(arg: &[u8]) -> Option<&[u8]> {
    (arg != b"*").then_some(arg)
}

/// A shard's part of `RANDOMKEY`. Replies with its key count and a random key.
pub static RANDOM: Spec = Spec {
    name: "#random",
    arity: 1,
    flags: Flags::READONLY,
    route: Route::Random,
    run: Run::Shard(random_part),
    ..GENERIC
};

fn random_part(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    call.reply.array(2);
    call.reply.integer(shard.len(call.db) as i64);
    randomkey(shard, call)
}

fn randomkey(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    match shard.random(call.db, call.now) {
        Some(key) => call.reply.bulk(key),
        None => call.reply.null(),
    }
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
