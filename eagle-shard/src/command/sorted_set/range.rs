//! Sorted set range commands: return, count, store or remove the members between two bounds.
//!
//! All bounds are converted to ranks first, so every kind of range is an iteration from one rank
//! on.
//!
//! Based on `zrangeGenericCommand`, `genericZrangebyrankCommand` and related functions in
//! `t_zset.c` of Redis 7.2.

use std::ops::{ControlFlow, Range};

use eagle_resp::{Protocol, Reply, number::parse_f64};

use super::{
    SORTED_SET, Scored, read,
    source::{self, Source},
};
use crate::{
    call::Call,
    command::{
        args::{self, Options, is},
        first_key,
    },
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{Deprecated, Flags, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value::{self, Bound},
};

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "zcount",
        syntax: "key min:double max:double",
        arity: 4,
        flags: Flags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "2.0.0",
        complexity: "O(log(N)) with N being the number of elements in the sorted set.",
        summary: "Returns the count of members in a sorted set that have scores within a range.",
        run: Run::Shard(zcount),
        ..SORTED_SET
    },
    Spec {
        name: "zlexcount",
        syntax: "key min max",
        arity: 4,
        flags: Flags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "2.8.9",
        complexity: "O(log(N)) with N being the number of elements in the sorted set.",
        summary: "Returns the number of members in a sorted set within a lexicographical range.",
        run: Run::Shard(zlexcount),
        ..SORTED_SET
    },
    Spec {
        name: "zrange",
        syntax: "key start:string stop [sortby@6.2.0: BYSCORE | BYLEX] [REV@6.2.0] [LIMIT@6.2.0 \
                 {limit: offset count}] [WITHSCORES]",
        arity: -4,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "1.2.0",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements returned.",
        summary: "Returns members in a sorted set within a range of indexes.",
        history: &[("6.2.0", "Added the `REV`, `BYSCORE`, `BYLEX` and `LIMIT` options.")],
        run: Run::Shard(zrange),
        ..SORTED_SET
    },
    Spec {
        name: "zrangebylex",
        syntax: "key min max [LIMIT {limit: offset count}]",
        arity: -4,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "2.8.9",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements being returned. If M is constant (e.g. always asking for \
                     the first 10 elements with LIMIT), you can consider it O(log(N)).",
        summary: "Returns members in a sorted set within a lexicographical range.",
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`ZRANGE` with the `BYLEX` argument",
        }),
        run: Run::Shard(zrangebylex),
        ..SORTED_SET
    },
    Spec {
        name: "zrangebyscore",
        syntax: "key min:double max:double [WITHSCORES@2.0.0] [LIMIT {limit: offset count}]",
        arity: -4,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "1.0.5",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements being returned. If M is constant (e.g. always asking for \
                     the first 10 elements with LIMIT), you can consider it O(log(N)).",
        summary: "Returns members in a sorted set within a range of scores.",
        history: &[("2.0.0", "Added the `WITHSCORES` modifier.")],
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`ZRANGE` with the `BYSCORE` argument",
        }),
        run: Run::Shard(zrangebyscore),
        ..SORTED_SET
    },
    Spec {
        name: "zrangestore",
        syntax: "dst:key src:key min max [sortby: BYSCORE | BYLEX] [REV] [LIMIT {limit: offset \
                 count}]",
        arity: -5,
        flags: Flags::GROW,
        keys: &[KeySpec::one(1, KeyFlags::REPLACE), KeySpec::one(2, KeyFlags::SHOW)],
        since: "6.2.0",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements stored into the destination key.",
        summary: "Stores a range of members from sorted set in a key.",
        route: Route::Keys(Steps::Fetch),
        run: Run::Shard(zrangestore),
        ..SORTED_SET
    },
    Spec {
        name: "zremrangebylex",
        syntax: "key min max",
        arity: 4,
        flags: Flags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "2.8.9",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements removed by the operation.",
        summary: "Removes members in a sorted set within a lexicographical range. Deletes the \
                  sorted set if all members were removed.",
        run: Run::Shard(zremrangebylex),
        ..SORTED_SET
    },
    Spec {
        name: "zremrangebyrank",
        syntax: "key start stop:integer",
        arity: 4,
        flags: Flags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "2.0.0",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements removed by the operation.",
        summary: "Removes members in a sorted set within a range of indexes. Deletes the sorted \
                  set if all members were removed.",
        run: Run::Shard(zremrangebyrank),
        ..SORTED_SET
    },
    Spec {
        name: "zremrangebyscore",
        syntax: "key min:double max:double",
        arity: 4,
        flags: Flags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "1.2.0",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements removed by the operation.",
        summary: "Removes members in a sorted set within a range of scores. Deletes the sorted set \
                  if all members were removed.",
        run: Run::Shard(zremrangebyscore),
        ..SORTED_SET
    },
    Spec {
        name: "zrevrange",
        syntax: "key start stop:integer [WITHSCORES]",
        arity: -4,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "1.2.0",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements returned.",
        summary: "Returns members in a sorted set within a range of indexes in reverse order.",
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`ZRANGE` with the `REV` argument",
        }),
        run: Run::Shard(zrevrange),
        ..SORTED_SET
    },
    Spec {
        name: "zrevrangebylex",
        syntax: "key max min [LIMIT {limit: offset count}]",
        arity: -4,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "2.8.9",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements being returned. If M is constant (e.g. always asking for \
                     the first 10 elements with LIMIT), you can consider it O(log(N)).",
        summary: "Returns members in a sorted set within a lexicographical range in reverse order.",
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`ZRANGE` with the `REV` and `BYLEX` arguments",
        }),
        run: Run::Shard(zrevrangebylex),
        ..SORTED_SET
    },
    Spec {
        name: "zrevrangebyscore",
        syntax: "key max:double min:double [WITHSCORES] [LIMIT {limit: offset count}]",
        arity: -4,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        since: "2.2.0",
        complexity: "O(log(N)+M) with N being the number of elements in the sorted set and M the \
                     number of elements being returned. If M is constant (e.g. always asking for \
                     the first 10 elements with LIMIT), you can consider it O(log(N)).",
        summary: "Returns members in a sorted set within a range of scores in reverse order.",
        history: &[("2.1.6", "`min` and `max` can be exclusive.")],
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`ZRANGE` with the `REV` and `BYSCORE` arguments",
        }),
        run: Run::Shard(zrevrangebyscore),
        ..SORTED_SET
    },
];

const NOT_FLOAT: Error = Error::Line("ERR min or max is not a float");
const NOT_STRING: Error = Error::Line("ERR min or max not valid string range item");
const LIMIT_OF_RANKS: Error = Error::Line(
    "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
);
const SCORES_OF_TEXTS: Error =
    Error::Line("ERR syntax error, WITHSCORES not supported in combination with BYLEX");

/// The kind of a range's bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Text,
}

/// The bounds of a range, the lower first.
#[derive(Clone, Copy, Debug)]
enum Between<'a> {
    /// Two ranks. Negative ones count from the end.
    Ranks(i64, i64),
    /// From the first bound up to, but excluding, the second.
    Bounds(Bound<'a>, Bound<'a>),
    /// An empty range.
    Nothing,
}

impl<'a> Between<'a> {
    fn parse(by: By, min: &'a [u8], max: &'a [u8]) -> Result<Self, Error> {
        Ok(match by {
            By::Rank => Self::Ranks(args::integer(min)?, args::integer(max)?),
            By::Score => {
                let ((min, is_min_out), (max, is_max_out)) = (score_bound(min)?, score_bound(max)?);
                if min > max || min == max && (is_min_out || is_max_out) {
                    return Ok(Self::Nothing);
                }
                let from = if is_min_out { Bound::BehindScore(min) } else { Bound::Score(min) };
                let to = if is_max_out { Bound::Score(max) } else { Bound::BehindScore(max) };
                Self::Bounds(from, to)
            }
            By::Text => match (text_bound(min)?, text_bound(max)?) {
                (TextBound::Highest, _) | (_, TextBound::Lowest) => Self::Nothing,
                (from, to) => {
                    let from = match from {
                        TextBound::At(text, true) => Bound::BehindItem(text),
                        TextBound::At(text, false) => Bound::Item(text),
                        _ => Bound::Score(f64::NEG_INFINITY),
                    };
                    let to = match to {
                        TextBound::At(text, true) => Bound::Item(text),
                        TextBound::At(text, false) => Bound::BehindItem(text),
                        _ => Bound::BehindScore(f64::INFINITY),
                    };
                    Self::Bounds(from, to)
                }
            },
        })
    }

    /// The ranks between the bounds. With `is_reversed`, given ranks count from the highest member.
    fn ranks(self, set: &Source<'_>, is_reversed: bool) -> Range<usize> {
        match self {
            Self::Nothing => 0..0,
            Self::Bounds(from, to) => {
                let (from, to) = (set.count_before(from), set.count_before(to));
                from..to.max(from)
            }
            Self::Ranks(start, stop) => {
                let len = set.len() as i64;
                let from_end = |rank: i64| if rank < 0 { rank + len } else { rank };
                let (start, stop) = (from_end(start).max(0), from_end(stop).min(len - 1));
                if start > stop || start >= len {
                    return 0..0;
                }
                let (start, end) = (start as usize, stop as usize + 1);
                if is_reversed { set.len() - end..set.len() - start } else { start..end }
            }
        }
    }
}

/// Parses a score bound, and whether it is exclusive.
fn score_bound(text: &[u8]) -> Result<(f64, bool), Error> {
    let (text, is_out) = text.strip_prefix(b"(").map_or((text, false), |text| (text, true));
    // As in C, an empty string is 0.
    let score = if text.is_empty() { Some(0.0) } else { parse_f64(text) };
    let score = score.filter(|score| !score.is_nan()).ok_or(NOT_FLOAT)?;
    Ok((score, is_out))
}

enum TextBound<'a> {
    Lowest,
    Highest,
    /// A member, and whether the bound is exclusive.
    At(&'a [u8], bool),
}

fn text_bound(text: &[u8]) -> Result<TextBound<'_>, Error> {
    match text {
        b"-" => Ok(TextBound::Lowest),
        b"+" => Ok(TextBound::Highest),
        [b'(', text @ ..] => Ok(TextBound::At(text, true)),
        [b'[', text @ ..] => Ok(TextBound::At(text, false)),
        _ => Err(NOT_STRING),
    }
}

/// A parsed range request.
#[derive(Clone, Copy, Debug)]
struct Query<'a> {
    between: Between<'a>,
    is_reversed: bool,
    /// `LIMIT`: offset and count. A negative offset means no entries, and a negative count all.
    limit: (i64, i64),
    with_scores: bool,
}

impl<'a> Query<'a> {
    /// Parses the bounds at `first`, and the options after them. `by` and `is_reversed` are implied
    /// by the command's name. With `is_open`, options may override them.
    fn parse(
        call: &Call<'a>,
        first: usize,
        by: By,
        is_reversed: bool,
        is_open: bool,
    ) -> Result<Self, Error> {
        let is_store = call.spec.writes();
        let (mut by, mut is_reversed, mut limit, mut with_scores) = (by, is_reversed, None, false);
        let mut options = Options::new(call.args, first + 2);
        while let Some(word) = options.next() {
            match word {
                word if !is_store && is(word, "WITHSCORES") => with_scores = true,
                word if is(word, "LIMIT") => {
                    let (offset, count) = (options.value()?, options.value()?);
                    limit = Some((args::integer(offset)?, args::integer(count)?));
                }
                word if is_open && is(word, "REV") => is_reversed = true,
                word if is_open && is(word, "BYLEX") => by = By::Text,
                word if is_open && is(word, "BYSCORE") => by = By::Score,
                _ => return Err(Error::Syntax),
            }
        }
        // As in Redis, a `LIMIT` with a count of -1 is accepted and ignored.
        if by == By::Rank && limit.take().is_some_and(|(_, count)| count != -1) {
            return Err(LIMIT_OF_RANKS);
        }
        if with_scores && by == By::Text {
            return Err(SCORES_OF_TEXTS);
        }
        let (start, stop) = (call.arg(first)?, call.arg(first + 1)?);
        let (min, max) = if is_reversed && by != By::Rank { (stop, start) } else { (start, stop) };
        let between = Between::parse(by, min, max)?;
        Ok(Self { between, is_reversed, limit: limit.unwrap_or((0, -1)), with_scores })
    }

    /// The rank of the first entry, and the number of entries.
    fn find(self, set: &Source<'_>) -> (usize, usize) {
        let ranks = self.between.ranks(set, self.is_reversed);
        let (offset, count) = self.limit;
        let Some(offset) = usize::try_from(offset).ok().filter(|offset| *offset < ranks.len())
        else {
            return (0, 0);
        };
        let count =
            usize::try_from(count).map_or(ranks.len(), |count| count).min(ranks.len() - offset);
        (if self.is_reversed { ranks.end - 1 - offset } else { ranks.start + offset }, count)
    }
}

/// Writes a member, and its score if requested.
pub(super) fn write(member: &[u8], score: f64, with_scores: bool, reply: &mut Reply<'_>) {
    if with_scores && reply.protocol == Protocol::Resp3 {
        reply.array(2);
    }
    reply.bulk(member);
    if with_scores {
        reply.double(score);
    }
}

fn show(
    shard: &mut Shard,
    call: &mut Call<'_>,
    by: By,
    is_reversed: bool,
    is_open: bool,
) -> Result<(), Error> {
    let query = Query::parse(call, 2, by, is_reversed, is_open)?;
    let key = first_key(shard, call, 1)?;
    let Some(set) = read(shard, call, key)?.map(Source::Here) else {
        call.reply.array(0);
        return Ok(());
    };
    let (first, count) = query.find(&set);
    let reply = &mut call.reply;
    let is_flat = query.with_scores && reply.protocol == Protocol::Resp2;
    reply.array(if is_flat { 2 * count } else { count });
    let mut left = count;
    if count > 0 {
        set.walk(first, query.is_reversed, |member, score| {
            write(member, score, query.with_scores, reply);
            left -= 1;
            if left == 0 { ControlFlow::Break(()) } else { reply.flow() }
        });
    }
    Ok(())
}

fn zrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    show(shard, call, By::Rank, false, true)
}

fn zrevrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    show(shard, call, By::Rank, true, false)
}

fn zrangebyscore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    show(shard, call, By::Score, false, false)
}

fn zrevrangebyscore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    show(shard, call, By::Score, true, false)
}

fn zrangebylex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    show(shard, call, By::Text, false, false)
}

fn zrevrangebylex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    show(shard, call, By::Text, true, false)
}

fn zrangestore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let query = Query::parse(call, 3, By::Rank, false, true)?;
    let mut members: Vec<(Vec<u8>, f64)> = Vec::new();
    if let Some(set) = source::sorted_sets(shard, call, 2..3, false)?.pop().flatten() {
        let (first, count) = query.find(&set);
        if count > 0 {
            set.walk(first, query.is_reversed, |member, score| {
                members.push((member.to_vec(), score));
                if members.len() == count {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
        }
    }
    let members = members.iter().map(|(member, score)| (&**member, *score));
    let count = replace(shard, call, 1, members, Event::ZRANGESTORE)?;
    call.reply.integer(count as i64);
    Ok(())
}

/// Stores a sorted set under the key at an argument index, replacing any value. Without members,
/// deletes the key.
pub(in crate::command) fn replace<'m>(
    shard: &mut Shard,
    call: &Call<'_>,
    destination: usize,
    members: impl Iterator<Item = (&'m [u8], f64)>,
    event: Event,
) -> Result<usize, Error> {
    let mut scored = Scored::default();
    members.for_each(|(member, score)| scored.push(member, score));
    let key = shard.key(call.arg(destination)?);
    let old = shard.find(call.db, key, call.now);
    let count = scored.entries().count();
    if count > 0 {
        shard.replace_entries(&value::SORTED_SET, call.db, key, old, scored.entries())?;
        shard.overwrote(call.db, key, old);
        shard.changed(call.db, key, event);
    } else if let Some(found) = old {
        shard.remove(call.db, key, found);
        shard.changed(call.db, key, Event::DEL);
    }
    Ok(count)
}

fn zcount(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    count(shard, call, By::Score)
}

fn zlexcount(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    count(shard, call, By::Text)
}

fn count(shard: &mut Shard, call: &mut Call<'_>, by: By) -> Result<(), Error> {
    let between = Between::parse(by, call.arg(2)?, call.arg(3)?)?;
    let key = first_key(shard, call, 1)?;
    let set = read(shard, call, key)?.map(Source::Here);
    call.reply.integer(set.map_or(0, |set| between.ranks(&set, false).len()) as i64);
    Ok(())
}

fn zremrangebyrank(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    remove(shard, call, By::Rank)
}

fn zremrangebyscore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    remove(shard, call, By::Score)
}

fn zremrangebylex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    remove(shard, call, By::Text)
}

fn remove(shard: &mut Shard, call: &mut Call<'_>, by: By) -> Result<(), Error> {
    let between = Between::parse(by, call.arg(2)?, call.arg(3)?)?;
    let key = first_key(shard, call, 1)?;
    let Some(found) = shard.find(call.db, key, call.now) else {
        call.reply.integer(0);
        return Ok(());
    };
    let set = Source::Here(shard.entries(&value::SORTED_SET, found)?);
    let ranks = between.ranks(&set, false);
    let event = match by {
        By::Rank => Event::ZREMRANGEBYRANK,
        By::Score => Event::ZREMRANGEBYSCORE,
        By::Text => Event::ZREMRANGEBYLEX,
    };
    let removed = super::pop::take(shard, call, key, ranks.start, ranks.len(), false, event)?;
    call.reply.integer(removed.len() as i64);
    Ok(())
}
