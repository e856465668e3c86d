//! Sorted set range commands: return, count, store or remove the members between two bounds.
//!
//! All bounds are converted to ranks first, so every kind of range is an iteration from one rank
//! on.
//!
//! Replies and errors match those of Redis.
//!
//! A `RankBound` is a position between members: `Score` and `Item` are just before that score or
//! member, `AfterScore` and `AfterItem` just after it. A `ZsetSource` is a local sorted set, or one
//! that was fetched from another shard for `ZRANGESTORE` (`MultiKeyPlan::Fetch`).

use std::ops::{ControlFlow, Range};

use eagle_resp::{Protocol, Reply, number::parse_f64};

use super::{
    SORTED_SET_DEFAULTS, ScoredMembers, open_sorted_set,
    source::{self, ZsetSource},
};
use crate::{
    call::Call,
    command::{
        args::{self, OptionParser, is_keyword},
        effect::EffectBuffer,
        entries::OwnedItem,
        find_spec, first_key_at,
        internal::sources,
    },
    error::Error,
    keyspace::change::KeyEvent,
    offload::{EntryWriter, ReadPlan, RemovalPlan, ValueWork, estimate::INSERT_NS},
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, DeprecationInfo, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{self, CollectionView, RankBound},
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "zcount",
        work: WorkBound::Arguments,
        syntax: "key min:double max:double",
        arity: 4,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.0.0",
        complexity: "O(log(N)) for a sorted set of N members",
        summary: "Counts the members between two scores.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(zcount),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zlexcount",
        work: WorkBound::Arguments,
        syntax: "key min max",
        arity: 4,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.8.9",
        complexity: "O(log(N)) for a sorted set of N members",
        summary: "Counts the members between two strings, in a sorted set of equal scores.",
        value_reads: ValueReads::Planned(|value, call| plan_bounds(value, call, RangeKind::Lex)),
        run: CommandRunner::Shard(zlexcount),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrange",
        work: WorkBound::ReadCursor(|it, call| slice_range(it, call, RangeKind::Rank, false)),
        syntax: "key start:string stop [sortby@6.2.0: BYSCORE | BYLEX] [REV@6.2.0] [LIMIT@6.2.0 \
                 {limit: offset count}] [WITHSCORES]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "1.2.0",
        complexity: "O(log(N)+M) to return M of N members",
        summary: "Reads the members of a sorted set between two ranks, scores or strings.",
        history: &[("6.2.0", "New options: `REV`, `BYSCORE`, `BYLEX`, `LIMIT`.")],
        value_reads: ValueReads::Planned(|value, call| {
            plan_range(value, call, RangeKind::Rank, false)
        }),
        run: CommandRunner::Shard(zrange),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrangebylex",
        work: WorkBound::ReadCursor(|it, call| slice_range(it, call, RangeKind::Lex, false)),
        syntax: "key min max [LIMIT {limit: offset count}]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.8.9",
        complexity: "O(log(N)+M) to return M of N members",
        summary: "Reads the members between two strings, in a sorted set of equal scores.",
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`ZRANGE key min max BYLEX`",
        }),
        value_reads: ValueReads::Planned(|value, call| {
            plan_range(value, call, RangeKind::Lex, false)
        }),
        run: CommandRunner::Shard(zrangebylex),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrangebyscore",
        work: WorkBound::ReadCursor(|it, call| slice_range(it, call, RangeKind::Score, false)),
        syntax: "key min:double max:double [WITHSCORES@2.0.0] [LIMIT {limit: offset count}]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "1.0.5",
        complexity: "O(log(N)+M) to return M of N members",
        summary: "Reads the members between two scores, lowest first.",
        history: &[("2.0.0", "New option: `WITHSCORES`.")],
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`ZRANGE key min max BYSCORE`",
        }),
        value_reads: ValueReads::Planned(|value, call| {
            plan_range(value, call, RangeKind::Score, false)
        }),
        run: CommandRunner::Shard(zrangebyscore),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrangestore",
        work: WorkBound::Offload(estimate_store),
        // With unequal scores, such a range depends on the encoding of the set.
        repl_effect: ReplEffect::VerbatimUnless(&["BYLEX"]),
        syntax: "dst:key src:key min max [sortby: BYSCORE | BYLEX] [REV] [LIMIT {limit: offset \
                 count}]",
        arity: -5,
        flags: CommandFlags::WRITE_DENYOOM,
        keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE), KeySpec::one(2, KeyFlags::RO_ACCESS)],
        since: "6.2.0",
        complexity: "O(log(N)+M) to store M of N members",
        summary: "Like ZRANGE, but writes the result to a destination key.",
        route: CommandRoute::Keys(MultiKeyPlan::Fetch),
        value_reads: ValueReads::Planned(|value, call| {
            plan_range(value, call, RangeKind::Rank, false)
        }),
        run: CommandRunner::Shard(zrangestore),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zremrangebylex",
        work: WorkBound::RemovalCursor(|it, call| slice_removal(it, call, RangeKind::Lex)),
        repl_effect: ReplEffect::Recorded,
        syntax: "key min max",
        arity: 4,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "2.8.9",
        complexity: "O(log(N)+M) to delete M of N members",
        summary: "Deletes the members between two strings, in a sorted set of equal scores.",
        value_reads: ValueReads::Planned(|value, call| plan_bounds(value, call, RangeKind::Lex)),
        run: CommandRunner::Shard(zremrangebylex),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zremrangebyrank",
        work: WorkBound::RemovalCursor(|it, call| slice_removal(it, call, RangeKind::Rank)),
        syntax: "key start stop:integer",
        arity: 4,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "2.0.0",
        complexity: "O(log(N)+M) to delete M of N members",
        summary: "Deletes the members between two ranks.",
        value_reads: ValueReads::Planned(|value, call| plan_bounds(value, call, RangeKind::Rank)),
        run: CommandRunner::Shard(zremrangebyrank),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zremrangebyscore",
        work: WorkBound::RemovalCursor(|it, call| slice_removal(it, call, RangeKind::Score)),
        syntax: "key min:double max:double",
        arity: 4,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "1.2.0",
        complexity: "O(log(N)+M) to delete M of N members",
        summary: "Deletes the members between two scores.",
        value_reads: ValueReads::Planned(|value, call| plan_bounds(value, call, RangeKind::Score)),
        run: CommandRunner::Shard(zremrangebyscore),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrevrange",
        work: WorkBound::ReadCursor(|it, call| slice_range(it, call, RangeKind::Rank, true)),
        syntax: "key start stop:integer [WITHSCORES]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "1.2.0",
        complexity: "O(log(N)+M) to return M of N members",
        summary: "Reads the members between two ranks, counted from the highest score.",
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`ZRANGE key start stop REV`",
        }),
        value_reads: ValueReads::Planned(|value, call| {
            plan_range(value, call, RangeKind::Rank, true)
        }),
        run: CommandRunner::Shard(zrevrange),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrevrangebylex",
        work: WorkBound::ReadCursor(|it, call| slice_range(it, call, RangeKind::Lex, true)),
        syntax: "key max min [LIMIT {limit: offset count}]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.8.9",
        complexity: "O(log(N)+M) to return M of N members",
        summary: "Like ZRANGEBYLEX, but from the upper bound down.",
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`ZRANGE key max min BYLEX REV`",
        }),
        value_reads: ValueReads::Planned(|value, call| {
            plan_range(value, call, RangeKind::Lex, true)
        }),
        run: CommandRunner::Shard(zrevrangebylex),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrevrangebyscore",
        work: WorkBound::ReadCursor(|it, call| slice_range(it, call, RangeKind::Score, true)),
        syntax: "key max:double min:double [WITHSCORES] [LIMIT {limit: offset count}]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.2.0",
        complexity: "O(log(N)+M) to return M of N members",
        summary: "Reads the members between two scores, highest first.",
        history: &[("2.1.6", "A leading `(` excludes a bound.")],
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`ZRANGE key max min BYSCORE REV`",
        }),
        value_reads: ValueReads::Planned(|value, call| {
            plan_range(value, call, RangeKind::Score, true)
        }),
        run: CommandRunner::Shard(zrevrangebyscore),
        ..SORTED_SET_DEFAULTS
    },
];

const NOT_FLOAT: Error = Error::Message("ERR min or max is not a float");
const NOT_STRING: Error = Error::Message("ERR min or max not valid string range item");
const LIMIT_WITH_RANKS: Error = Error::Message(
    "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
);
const SCORES_WITH_LEX: Error =
    Error::Message("ERR syntax error, WITHSCORES not supported in combination with BYLEX");

/// The kind of a range's bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RangeKind {
    Rank,
    Score,
    Lex,
}

impl RangeKind {
    fn removal_event(self) -> KeyEvent {
        match self {
            Self::Rank => KeyEvent::ZREMRANGEBYRANK,
            Self::Score => KeyEvent::ZREMRANGEBYSCORE,
            Self::Lex => KeyEvent::ZREMRANGEBYLEX,
        }
    }
}

/// The bounds of a range, the lower first.
#[derive(Clone, Copy, Debug)]
enum RangeSpec<'a> {
    /// Two ranks. Negative ones count from the end.
    Ranks(i64, i64),
    /// From the first bound up to, but excluding, the second.
    Bounds(RankBound<'a>, RankBound<'a>),
    /// An empty range.
    Empty,
}

impl<'a> RangeSpec<'a> {
    fn parse(by: RangeKind, min: &'a [u8], max: &'a [u8]) -> Result<Self, Error> {
        Ok(match by {
            RangeKind::Rank => Self::Ranks(args::integer(min)?, args::integer(max)?),
            RangeKind::Score => {
                let ((min, min_exclusive), (max, max_exclusive)) =
                    (score_bound(min)?, score_bound(max)?);
                if min > max || min == max && (min_exclusive || max_exclusive) {
                    return Ok(Self::Empty);
                }
                let from =
                    if min_exclusive { RankBound::AfterScore(min) } else { RankBound::Score(min) };
                let to =
                    if max_exclusive { RankBound::Score(max) } else { RankBound::AfterScore(max) };
                Self::Bounds(from, to)
            }
            RangeKind::Lex => match (lex_bound(min)?, lex_bound(max)?) {
                (LexBound::Highest, _) | (_, LexBound::Lowest) => Self::Empty,
                (from, to) => {
                    let from = match from {
                        LexBound::At(text, true) => RankBound::AfterItem(text),
                        LexBound::At(text, false) => RankBound::Item(text),
                        _ => RankBound::Score(f64::NEG_INFINITY),
                    };
                    let to = match to {
                        LexBound::At(text, true) => RankBound::Item(text),
                        LexBound::At(text, false) => RankBound::AfterItem(text),
                        _ => RankBound::AfterScore(f64::INFINITY),
                    };
                    Self::Bounds(from, to)
                }
            },
        })
    }

    /// The ranks between the bounds. With `is_reversed`, given ranks count from the highest member.
    fn ranks(self, set: &ZsetSource<'_>, is_reversed: bool) -> Range<usize> {
        match self {
            Self::Empty => 0..0,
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
    let (text, is_exclusive) = text.strip_prefix(b"(").map_or((text, false), |text| (text, true));
    // As in C, an empty string is 0.
    let score = if text.is_empty() { Some(0.0) } else { parse_f64(text) };
    let score = score.filter(|score| !score.is_nan()).ok_or(NOT_FLOAT)?;
    Ok((score, is_exclusive))
}

enum LexBound<'a> {
    Lowest,
    Highest,
    /// A member, and whether the bound is exclusive.
    At(&'a [u8], bool),
}

fn lex_bound(text: &[u8]) -> Result<LexBound<'_>, Error> {
    match text {
        b"-" => Ok(LexBound::Lowest),
        b"+" => Ok(LexBound::Highest),
        [b'(', text @ ..] => Ok(LexBound::At(text, true)),
        [b'[', text @ ..] => Ok(LexBound::At(text, false)),
        _ => Err(NOT_STRING),
    }
}

/// A parsed range request.
#[derive(Clone, Copy, Debug)]
struct RangeQuery<'a> {
    range: RangeSpec<'a>,
    is_reversed: bool,
    /// `LIMIT`: offset and count. A negative offset means no entries, and a negative count all.
    limit: (i64, i64),
    with_scores: bool,
}

impl<'a> RangeQuery<'a> {
    /// Parses the bounds at `first`, and the options after them. `by` and `is_reversed` are implied
    /// by the command's name. With `is_generic`, options may override them.
    fn parse(
        call: &Call<'a>,
        first: usize,
        by: RangeKind,
        is_reversed: bool,
        is_generic: bool,
    ) -> Result<Self, Error> {
        let is_store = call.spec.writes();
        let (mut by, mut is_reversed, mut limit, mut with_scores) = (by, is_reversed, None, false);
        let mut options = OptionParser::new(call.args, first + 2);
        while let Some(option) = options.next() {
            match option {
                option if !is_store && is_keyword(option, "WITHSCORES") => with_scores = true,
                option if is_keyword(option, "LIMIT") => {
                    let (offset, count) = (options.value()?, options.value()?);
                    limit = Some((args::integer(offset)?, args::integer(count)?));
                }
                option if is_generic && is_keyword(option, "REV") => is_reversed = true,
                option if is_generic && is_keyword(option, "BYLEX") => by = RangeKind::Lex,
                option if is_generic && is_keyword(option, "BYSCORE") => by = RangeKind::Score,
                _ => return Err(Error::Syntax),
            }
        }
        // As in Redis, a `LIMIT` with a count of -1 is accepted and ignored.
        if by == RangeKind::Rank && limit.take().is_some_and(|(_, count)| count != -1) {
            return Err(LIMIT_WITH_RANKS);
        }
        if with_scores && by == RangeKind::Lex {
            return Err(SCORES_WITH_LEX);
        }
        let (start, stop) = (call.arg(first)?, call.arg(first + 1)?);
        let (min, max) =
            if is_reversed && by != RangeKind::Rank { (stop, start) } else { (start, stop) };
        let range = RangeSpec::parse(by, min, max)?;
        Ok(Self { range, is_reversed, limit: limit.unwrap_or((0, -1)), with_scores })
    }

    /// The rank of the first entry, and the number of entries.
    fn resolve(self, set: &ZsetSource<'_>) -> (usize, usize) {
        let ranks = self.range.ranks(set, self.is_reversed);
        let (offset, count) = self.limit;
        let Some(offset) = usize::try_from(offset).ok().filter(|offset| *offset < ranks.len())
        else {
            return (0, 0);
        };
        let count = usize::try_from(count).unwrap_or(ranks.len()).min(ranks.len() - offset);
        (if self.is_reversed { ranks.end - 1 - offset } else { ranks.start + offset }, count)
    }
}

/// Writes a member, and its score if requested.
pub(super) fn write_member(member: &[u8], score: f64, with_scores: bool, reply: &mut Reply<'_>) {
    if with_scores && reply.protocol == Protocol::Resp3 {
        reply.array(2);
    }
    reply.bulk(member);
    if with_scores {
        reply.double(score);
    }
}

fn reply_range(
    shard: &mut Shard,
    call: &mut Call<'_>,
    by: RangeKind,
    is_reversed: bool,
    is_generic: bool,
) -> Result<(), Error> {
    let query = RangeQuery::parse(call, 2, by, is_reversed, is_generic)?;
    let key = first_key_at(shard, call, 1)?;
    let Some(set) = open_sorted_set(shard, call, key)?.map(ZsetSource::Local) else {
        call.reply.array(0);
        return Ok(());
    };
    let (first, count) = query.resolve(&set);
    let reply = &mut call.reply;
    let is_flat = query.with_scores && reply.protocol == Protocol::Resp2;
    reply.array(if is_flat { 2 * count } else { count });
    let mut left = count;
    if count > 0 {
        set.for_each_from_rank(first, query.is_reversed, |member, score| {
            write_member(member, score, query.with_scores, reply);
            left -= 1;
            if left == 0 { ControlFlow::Break(()) } else { reply.break_if_truncated() }
        });
    }
    Ok(())
}

fn zrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_range(shard, call, RangeKind::Rank, false, true)
}

fn zrevrange(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_range(shard, call, RangeKind::Rank, true, false)
}

fn zrangebyscore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_range(shard, call, RangeKind::Score, false, false)
}

fn zrevrangebyscore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_range(shard, call, RangeKind::Score, true, false)
}

fn zrangebylex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_range(shard, call, RangeKind::Lex, false, false)
}

fn zrevrangebylex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    reply_range(shard, call, RangeKind::Lex, true, false)
}

fn zrangestore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let query = RangeQuery::parse(call, 3, RangeKind::Rank, false, true)?;
    let mut members: Vec<(OwnedItem, f64)> = Vec::new();
    // `false`: a plain set is a type error.
    if let Some(set) = source::open_sorted_sets(shard, call, 2..3, false)?.pop().flatten() {
        let (first, count) = query.resolve(&set);
        if count > 0 {
            set.for_each_from_rank(first, query.is_reversed, |member, score| {
                members.push((OwnedItem::from(member), score));
                if members.len() == count {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
        }
    }
    let members = members.iter().map(|(member, score)| (&**member, *score));
    store_members(shard, call, 1, members, KeyEvent::ZRANGESTORE)
}

/// As [`sources::store_entries`], for members with their scores.
pub(in crate::command) fn store_members<'m>(
    shard: &mut Shard,
    call: &mut Call<'_>,
    destination: usize,
    members: impl Iterator<Item = (&'m [u8], f64)>,
    event: KeyEvent,
) -> Result<(), Error> {
    let mut scored = ScoredMembers::default();
    members.for_each(|(member, score)| scored.push(member, score));
    sources::store_entries(shard, call, destination, (event, &value::SORTED_SET), scored.entries())
}

fn zcount(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    count(shard, call, RangeKind::Score)
}

fn zlexcount(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    count(shard, call, RangeKind::Lex)
}

fn count(shard: &mut Shard, call: &mut Call<'_>, by: RangeKind) -> Result<(), Error> {
    let range = RangeSpec::parse(by, call.arg(2)?, call.arg(3)?)?;
    let key = first_key_at(shard, call, 1)?;
    let set = open_sorted_set(shard, call, key)?.map(ZsetSource::Local);
    call.reply.integer(set.map_or(0, |set| range.ranks(&set, false).len()) as i64);
    Ok(())
}

fn zremrangebyrank(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    remove_range(shard, call, RangeKind::Rank)
}

fn zremrangebyscore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    remove_range(shard, call, RangeKind::Score)
}

fn zremrangebylex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    remove_range(shard, call, RangeKind::Lex)
}

fn remove_range(shard: &mut Shard, call: &mut Call<'_>, by: RangeKind) -> Result<(), Error> {
    let range = RangeSpec::parse(by, call.arg(2)?, call.arg(3)?)?;
    let key = first_key_at(shard, call, 1)?;
    let Some(found) = shard.find(call.db, key, call.now) else {
        call.reply.integer(0);
        return Ok(());
    };
    let set = shard.entries(&value::SORTED_SET, found)?;
    let ranks = range.ranks(&ZsetSource::Local(set), false);
    let count = ranks.len();
    if count > 0 {
        let effect = (by == RangeKind::Lex && shard.wants_effects())
            .then(|| lex_removal_effect(call, set, &ranks));
        super::pop::discard_ranks(shard, call, (key, found), ranks)?;
        if let Some(effect) = effect {
            shard.record_effect(effect);
        }
        shard.notify_removal(call.db, key, by.removal_event());
    }
    call.reply.integer(count as i64);
    Ok(())
}

/// The effect of a `ZREMRANGEBYLEX` that is about to remove these ranks. With unequal scores, they
/// depend on the encoding of the set, which may differ on a replica.
fn lex_removal_effect(
    call: &Call<'_>,
    set: CollectionView<'_>,
    ranks: &Range<usize>,
) -> EffectBuffer {
    let mut effect = EffectBuffer::default();
    if set.has_equal_scores() {
        effect.add_verbatim(call.spec, call.args);
    } else {
        let (first, last) = (ranks.start.to_string(), (ranks.end - 1).to_string());
        effect.add(&[b"ZREMRANGEBYRANK", &call.args[1], first.as_bytes(), last.as_bytes()]);
    }
    effect
}

/// The planner of a command that returns or stores a range.
fn plan_range(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
    by: RangeKind,
    is_reversed: bool,
) -> Result<(), Error> {
    let query = RangeQuery::parse(call, value.key_index + 1, by, is_reversed, true)?;
    let set = value.entries(&value::SORTED_SET)?;
    let (first, count) = query.resolve(&ZsetSource::Local(set));
    let start = if query.is_reversed { first + 1 - count } else { first };
    set.fetch_ranks(start..start + count);
    Ok(())
}

/// The planner of a command that counts or removes a range.
fn plan_bounds(value: &PlannedValue<'_>, call: &Call<'_>, by: RangeKind) -> Result<(), Error> {
    let range = RangeSpec::parse(by, call.arg(2)?, call.arg(3)?)?;
    let set = value.entries(&value::SORTED_SET)?;
    let ranks = range.ranks(&ZsetSource::Local(set), false);
    // Deleting the key reads no member.
    if call.spec.writes() && ranks.len() < set.len() {
        set.fetch_removed_ranks(ranks);
    }
    Ok(())
}

fn slice_range(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
    by: RangeKind,
    is_reversed: bool,
) -> Result<ReadPlan, Error> {
    let is_generic = by == RangeKind::Rank && !is_reversed;
    let query = RangeQuery::parse(call, 2, by, is_reversed, is_generic)?;
    let (first, count) = query.resolve(&ZsetSource::Local(value.entries(&value::SORTED_SET)?));
    let start = if query.is_reversed { first + 1 - count } else { first };
    let write: EntryWriter = match query.with_scores {
        true => {
            |(member, score), reply| write_member(member, value::decode_score(score), true, reply)
        }
        false => |(member, _), reply| reply.bulk(member),
    };
    let plan = ReadPlan::ranks(start..start + count, query.is_reversed, write);
    let is_flat = query.with_scores && call.reply.protocol == Protocol::Resp2;
    Ok(if is_flat { plan.with_header(|reply, count| reply.array(2 * count)) } else { plan })
}

fn slice_removal(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
    by: RangeKind,
) -> Result<Option<RemovalPlan>, Error> {
    let set = value.entries(&value::SORTED_SET)?;
    if !value.is_long_removal(set.len()) {
        return Ok(None);
    }
    let range = RangeSpec::parse(by, call.arg(2)?, call.arg(3)?)?;
    let ranks = range.ranks(&ZsetSource::Local(set), false);
    let (first, count) = (ranks.start, ranks.len());
    Ok((count < set.len() && value.is_long_removal(count)).then(|| {
        let slices = value.slices(count).map(move |it| format!("{first} {}", first + it.len() - 1));
        let spec = find_spec(COMMANDS, "zremrangebyrank");
        RemovalPlan::new(value, count, (spec, by.removal_event()), slices).with_ranks(value, ranks)
    }))
}

fn estimate_store(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<ValueWork, Error> {
    let query = RangeQuery::parse(call, 3, RangeKind::Rank, false, true)?;
    let (_, count) = query.resolve(&ZsetSource::Local(value.entries(&value::SORTED_SET)?));
    Ok(ValueWork::Adds(value.time_for(count, INSERT_NS)))
}
