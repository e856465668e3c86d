//! Basic sorted set commands: adding, updating and looking up members.
//!
//! - [`range`] returns, stores and removes ranges;
//! - [`pop`] removes the lowest or highest members;
//! - [`algebra`] has intersection, union and difference;
//! - [`scan`] scans a sorted set and samples random members.
//!
//! Replies and errors match those of Redis.

use std::collections::HashMap;

use ahash::RandomState;
use eagle_resp::{Args, number::parse_f64};

use super::{args::is_keyword, entries, first_key_at};
use crate::{
    call::{Call, KeyRef},
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        KeyFlags, KeySpec, MultiKeyPlan, TimeClass, ValueReads, WorkBound,
    },
    tiering::PlannedValue,
    value::{self, CollectionView, EntryRef, ScoreBytes, decode_score},
};

pub mod algebra;
pub mod pop;
pub mod range;
pub mod scan;
pub(super) mod source;

/// Spec defaults for sorted set commands.
const SORTED_SET_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::SORTEDSET,
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::SortedSet,
    ..CommandSpec::BLANK
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "zadd",
        work: WorkBound::Arguments,
        syntax: "key [condition@3.0.2: NX | XX] [comparison@6.2.0: GT | LT] [CH:change@3.0.2] \
                 [INCR:increment@3.0.2] {data: score:double member}...",
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
        since: "1.2.0",
        complexity: "O(M*log(N)) to add M members to a sorted set of N",
        summary: "Assigns scores to new or existing members of a sorted set.",
        history: &[
            ("2.4.0", "One call can name several members."),
            ("3.0.2", "New options: `XX`, `NX`, `CH`, `INCR`."),
            ("6.2.0", "New options: `GT`, `LT`."),
        ],
        value_reads: ValueReads::Planned(plan_add),
        run: CommandRunner::Shard(zadd),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zcard",
        work: WorkBound::Arguments,
        syntax: "key",
        arity: 2,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO)],
        since: "1.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Counts the members of a sorted set.",
        value_reads: ValueReads::Head,
        run: CommandRunner::Shard(zcard),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zincrby",
        work: WorkBound::Arguments,
        syntax: "key increment member",
        arity: 4,
        flags: CommandFlags::WRITE_DENYOOM_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        since: "1.2.0",
        complexity: "O(log(N)) for a sorted set of N members",
        summary: "Adds an amount to a member's score, and returns the result.",
        value_reads: ValueReads::Planned(plan_increment),
        run: CommandRunner::Shard(zincrby),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zmscore",
        work: WorkBound::Arguments,
        syntax: "key member...",
        arity: -3,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "6.2.0",
        complexity: "O(N) for N named members",
        summary: "Looks up the scores of several members, with null for each missing one.",
        value_reads: ValueReads::Planned(entries::plan_lookups),
        run: CommandRunner::Shard(zmscore),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrank",
        work: WorkBound::Arguments,
        syntax: "key member [WITHSCORE]",
        arity: -3,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.0.0",
        complexity: "O(log(N))",
        summary: "Finds a member's position in a sorted set, where the lowest score is at 0.",
        history: &[("7.2.0", "New option: `WITHSCORE`.")],
        value_reads: ValueReads::Planned(plan_rank),
        run: CommandRunner::Shard(zrank),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrem",
        work: WorkBound::Arguments,
        syntax: "key member...",
        arity: -3,
        flags: CommandFlags::WRITE_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RW.union(KeyFlags::DELETE))],
        since: "1.2.0",
        complexity: "O(M*log(N)) to delete M of N members",
        summary: "Deletes members of a sorted set, and returns how many of them existed.",
        history: &[("2.4.0", "One call can name several members.")],
        value_reads: ValueReads::Planned(entries::plan_removal),
        run: CommandRunner::Shard(zrem),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zrevrank",
        work: WorkBound::Arguments,
        syntax: "key member [WITHSCORE]",
        arity: -3,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "2.0.0",
        complexity: "O(log(N))",
        summary: "Finds a member's position in a sorted set, where the highest score is at 0.",
        history: &[("7.2.0", "New option: `WITHSCORE`.")],
        value_reads: ValueReads::Planned(plan_rank),
        run: CommandRunner::Shard(zrevrank),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zscore",
        work: WorkBound::Arguments,
        syntax: "key member",
        arity: 3,
        flags: CommandFlags::READ_FAST,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        since: "1.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Looks up the score of one member.",
        value_reads: ValueReads::Planned(entries::plan_lookups),
        run: CommandRunner::Shard(zscore),
        ..SORTED_SET_DEFAULTS
    },
];

const NOT_A_NUMBER: Error = Error::Message("ERR resulting score is not a number (NaN)");
/// The number of pairs in a command from which a hash table is used to find repeated members.
const TABLE_PAIRS_MIN: usize = 16;

/// Opens a sorted set for reading, if the key exists.
fn open_sorted_set<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
) -> Result<Option<CollectionView<'s>>, Error> {
    entries::open_for_read(shard, call, key, &value::SORTED_SET)
}

/// Parses a score argument.
pub(crate) fn score(text: &[u8]) -> Result<f64, Error> {
    parse_f64(text).filter(|score| !score.is_nan()).ok_or(Error::NotFloat)
}

/// Members with their encoded scores.
#[derive(Default)]
pub(in crate::command) struct ScoredMembers<'a>(Vec<(&'a [u8], ScoreBytes)>);

impl<'a> ScoredMembers<'a> {
    pub(in crate::command) fn push(&mut self, member: &'a [u8], score: f64) {
        self.0.push((member, ScoreBytes::encode(score)));
    }

    pub(in crate::command) fn entries(&self) -> impl Iterator<Item = EntryRef<'_>> + Clone {
        self.0.iter().map(|(member, score)| (*member, score.as_slice()))
    }
}

/// The options of `ZADD`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ZaddOptions {
    /// `NX`: existing members are not updated.
    pub(super) only_new: bool,
    /// `XX`: new members are not added.
    pub(super) only_old: bool,
    /// `GT`: update only if the score increases.
    greater: bool,
    /// `LT`: update only if the score decreases.
    less: bool,
    /// `CH`: changed scores are counted too.
    pub(super) counts_changes: bool,
    /// `INCR`: the score is added to the old one.
    increments: bool,
}

impl ZaddOptions {
    /// Parses the options of `ZADD`, and returns them with the index of the first score.
    fn parse(args: Args<'_>) -> Result<(Self, usize), Error> {
        let mut options = Self::default();
        let mut at = 2;
        while let Some(option) = args.get(at) {
            let flag = match option {
                option if is_keyword(option, "NX") => &mut options.only_new,
                option if is_keyword(option, "XX") => &mut options.only_old,
                option if is_keyword(option, "GT") => &mut options.greater,
                option if is_keyword(option, "LT") => &mut options.less,
                option if is_keyword(option, "CH") => &mut options.counts_changes,
                option if is_keyword(option, "INCR") => &mut options.increments,
                _ => break,
            };
            *flag = true;
            at += 1;
        }
        let rest = args.len() - at;
        if rest == 0 || !rest.is_multiple_of(2) {
            return Err(Error::Syntax);
        }
        if options.only_new && options.only_old {
            return Err(Error::Message(
                "ERR XX and NX options at the same time are not compatible",
            ));
        }
        let bounds = usize::from(options.greater)
            + usize::from(options.less)
            + usize::from(options.only_new);
        if bounds > 1 {
            return Err(Error::Message(
                "ERR GT, LT, and/or NX options at the same time are not compatible",
            ));
        }
        if options.increments && rest > 2 {
            return Err(Error::Message("ERR INCR option supports a single increment-element pair"));
        }
        Ok((options, at))
    }

    /// The new score of a member. `None` if the options forbid adding or updating it.
    fn apply(self, before: Option<f64>, score: f64) -> Result<Option<f64>, Error> {
        let Some(before) = before else {
            return Ok((!self.only_old).then_some(score));
        };
        if self.only_new {
            return Ok(None);
        }
        let score = if self.increments { before + score } else { score };
        if score.is_nan() {
            return Err(NOT_A_NUMBER);
        }
        let is_refused = self.greater && score <= before || self.less && score >= before;
        Ok((!is_refused).then_some(score))
    }
}

/// The result of adding members.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ZaddResult {
    new: usize,
    changed: usize,
    /// The score of the last member, unless the options forbade the update.
    last: Option<f64>,
}

impl ZaddResult {
    /// The count that the command replies with.
    pub(crate) fn count(self, options: ZaddOptions) -> usize {
        self.new + if options.counts_changes { self.changed } else { 0 }
    }
}

/// Parses score-member pairs.
fn parse_pairs(args: Args<'_>) -> Result<Vec<(&[u8], f64)>, Error> {
    let members = args.iter().skip(1).step_by(2);
    members.zip(args.iter().step_by(2)).map(|(member, text)| Ok((member, score(text)?))).collect()
}

/// Adds members with their scores.
pub(super) fn add_members(
    shard: &mut Shard,
    call: &Call<'_>,
    options: ZaddOptions,
    members: &[(&[u8], f64)],
) -> Result<ZaddResult, Error> {
    let key = first_key_at(shard, call, 1)?;
    let old = shard.find(call.db, key, call.now);
    let set = old.map(|found| shard.entries(&value::SORTED_SET, found)).transpose()?;
    let (mut added, mut scored) = (ZaddResult::default(), ScoredMembers::default());
    // The scores that this command has assigned so far, since a member may be repeated.
    let mut assigned: HashMap<&[u8], f64, RandomState> =
        HashMap::with_hasher(RandomState::with_seeds(7, 1, 4, 9));
    for (member, score) in members.iter().copied() {
        let earlier = if members.len() < TABLE_PAIRS_MIN {
            let same = scored.0.iter().rev().find(|(other, _)| *other == member);
            same.map(|(_, score)| decode_score(score.as_slice()))
        } else {
            assigned.get(member).copied()
        };
        let before = earlier.or_else(|| set.and_then(|set| set.get(member)).map(decode_score));
        added.last = options.apply(before, score)?;
        let Some(after) = added.last else { continue };
        if before == Some(after) {
            continue;
        }
        added.new += usize::from(before.is_none());
        added.changed += usize::from(before.is_some());
        scored.push(member, after);
        if members.len() >= TABLE_PAIRS_MIN {
            assigned.insert(member, after);
        }
    }
    if !scored.0.is_empty() {
        shard.put_entries(&value::SORTED_SET, call.db, key, old, scored.entries())?;
        shard.notify(
            call.db,
            key,
            if options.increments { KeyEvent::ZINCR } else { KeyEvent::ZADD },
        );
    }
    Ok(added)
}

fn zadd(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (options, first) = ZaddOptions::parse(call.args)?;
    let added = add_members(shard, call, options, &parse_pairs(call.args.from(first))?)?;
    match (options.increments, added.last) {
        (true, Some(score)) => call.reply.double(score),
        (true, None) => call.reply.null(),
        (false, _) => call.reply.integer(added.count(options) as i64),
    }
    Ok(())
}

fn zincrby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let options = ZaddOptions { increments: true, ..ZaddOptions::default() };
    let added = add_members(shard, call, options, &parse_pairs(call.args.from(2))?)?;
    call.reply.double(added.last.unwrap_or_default());
    Ok(())
}

fn zrem(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let removed = match shard.find(call.db, key, call.now) {
        Some(found) => shard.remove_entries(
            &value::SORTED_SET,
            call.db,
            key,
            found,
            (2..call.args.len()).map(|at| &call.args[at]),
        )?,
        None => 0,
    };
    if removed > 0 {
        // Also emits `del` if the sorted set became empty.
        shard.notify_removal(call.db, key, KeyEvent::ZREM);
    }
    call.reply.integer(removed as i64);
    Ok(())
}

fn zcard(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let len = open_sorted_set(shard, call, key)?.map_or(0, |set| set.len());
    call.reply.integer(len as i64);
    Ok(())
}

fn zscore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let member = call.arg(2)?;
    match open_sorted_set(shard, call, key)?.and_then(|set| set.get(member)) {
        Some(score) => call.reply.double(decode_score(score)),
        None => call.reply.null(),
    }
    Ok(())
}

fn zmscore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let key = first_key_at(shard, call, 1)?;
    let set = open_sorted_set(shard, call, key)?;
    let reply = &mut call.reply;
    reply.array(call.args.len() - 2);
    let members = call.args.from(2).iter();
    match set {
        Some(set) => set.get_each(members, |score| {
            match score {
                Some(score) => reply.double(decode_score(score)),
                None => reply.null(),
            }
            reply.break_if_truncated()
        }),
        None => members.for_each(|_| reply.null()),
    }
    Ok(())
}

fn zrank(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    rank(shard, call, false)
}

fn zrevrank(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    rank(shard, call, true)
}

fn rank(shard: &mut Shard, call: &mut Call<'_>, is_reversed: bool) -> Result<(), Error> {
    let with_score = match call.args.get(3) {
        None => false,
        Some(_) if call.args.len() > 4 => return Err(Error::Arity(call.spec.name)),
        Some(option) if is_keyword(option, "WITHSCORE") => true,
        Some(_) => return Err(Error::Syntax),
    };
    let key = first_key_at(shard, call, 1)?;
    let member = call.arg(2)?;
    let set = open_sorted_set(shard, call, key)?;
    let ranked = set.and_then(|set| {
        set.rank(member).map(|(rank, score)| (rank, decode_score(score), set.len()))
    });
    let reply = &mut call.reply;
    match ranked {
        None if with_score => reply.null_array(),
        None => reply.null(),
        Some((rank, score, len)) => {
            if with_score {
                reply.array(2);
            }
            reply.integer(if is_reversed { len - 1 - rank } else { rank } as i64);
            if with_score {
                reply.double(score);
            }
        }
    }
    Ok(())
}

/// Fetches what [`add_members`] will read.
pub(super) fn fetch_members(
    value: &PlannedValue<'_>,
    options: ZaddOptions,
    members: &[(&[u8], f64)],
) -> Result<(), Error> {
    let new_score = |before, score| options.apply(before, score).ok().flatten();
    value.entries(&value::SORTED_SET)?.fetch_scores(members.iter().copied(), new_score);
    Ok(())
}

fn plan_add(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let (options, first) = ZaddOptions::parse(call.args)?;
    fetch_members(value, options, &parse_pairs(call.args.from(first))?)
}

fn plan_increment(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    let options = ZaddOptions { increments: true, ..ZaddOptions::default() };
    fetch_members(value, options, &parse_pairs(call.args.from(2))?)
}

fn plan_rank(value: &PlannedValue<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    value.entries(&value::SORTED_SET)?.fetch_rank(call.arg(2)?);
    Ok(())
}
