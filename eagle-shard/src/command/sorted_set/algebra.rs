//! Sorted set intersection, union and difference, with the result returned, counted or stored.
//!
//! Replies and errors match those of Redis. Scores are summed from the smallest set to the largest,
//! so that they are rounded alike.
//!
//! The sets may be on several shards (`internal::sources`).

use std::ops::ControlFlow;

use eagle_resp::{Protocol, number::parse_f64};

use super::{
    SORTED_SET_DEFAULTS,
    range::{store_members, write_member},
    source::{ScoreLookup, ZsetSource, open_sorted_sets},
};
use crate::{
    call::Call,
    command::args::{self, OptionParser, is_keyword},
    command::entries::{
        estimate_difference, estimate_intersection, estimate_union, plan_difference,
        plan_intersection,
    },
    command::set::distinct::{ItemList, MemberSet},
    compact_sort::CompactSort,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, CommandTraits, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, ValueReads, WorkBound,
    },
};

/// Spec defaults for commands that read several sorted sets.
const MULTI_KEY_DEFAULTS: CommandSpec =
    CommandSpec { route: CommandRoute::Keys(MultiKeyPlan::Fetch), ..SORTED_SET_DEFAULTS };

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "zdiff",
        work: WorkBound::Offload(estimate_difference),
        syntax: "numkeys key... [WITHSCORES]",
        arity: -3,
        flags: CommandFlags::MOVABLEKEYS.union(CommandFlags::READONLY),
        keys: &[KeySpec::counted(2, 1, KeyFlags::RO_ACCESS)],
        since: "6.2.0",
        complexity: "O(K*N+M*log(M)) for K keys, N members in the first and M in the result",
        summary: "Lists the members of the first sorted set that are in none of the others.",
        value_reads: ValueReads::Planned(plan_difference),
        run: CommandRunner::Shard(zdiff),
        ..MULTI_KEY_DEFAULTS
    },
    CommandSpec {
        name: "zdiffstore",
        work: WorkBound::Offload(estimate_difference),
        syntax: "destination numkeys key...",
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::MOVABLEKEYS),
        keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE), KeySpec::counted(3, 1, KeyFlags::RO_ACCESS)],
        since: "6.2.0",
        complexity: "O(K*N+M*log(M)) for K keys, N members in the first and M in the result",
        summary: "Like ZDIFF, but writes the result to a destination key.",
        value_reads: ValueReads::Planned(plan_difference),
        run: CommandRunner::Shard(zdiffstore),
        ..MULTI_KEY_DEFAULTS
    },
    CommandSpec {
        name: "zinter",
        work: WorkBound::Offload(estimate_intersection),
        syntax: "numkeys key... [WEIGHTS weight:integer...] [AGGREGATE {aggregate: SUM | MIN | \
                 MAX | COUNT@8.8.0}] [WITHSCORES]",
        arity: -3,
        flags: CommandFlags::MOVABLEKEYS.union(CommandFlags::READONLY),
        keys: &[KeySpec::counted(2, 1, KeyFlags::RO_ACCESS)],
        since: "6.2.0",
        complexity: "O(K*N+M*log(M)) for K keys, N members in the smallest and M in the result",
        summary: "Lists the members that are in all of the sorted sets, by combined score.",
        history: &[("8.8.0", "Scores can be aggregated by `COUNT`.")],
        value_reads: ValueReads::Planned(plan_intersection),
        run: CommandRunner::Shard(zinter),
        ..MULTI_KEY_DEFAULTS
    },
    CommandSpec {
        name: "zintercard",
        work: WorkBound::Offload(estimate_intersection),
        syntax: "numkeys key... [LIMIT limit]",
        arity: -3,
        flags: CommandFlags::MOVABLEKEYS.union(CommandFlags::READONLY),
        keys: &[KeySpec::counted(2, 1, KeyFlags::RO_ACCESS)],
        since: "7.0.0",
        complexity: "O(K*N) for K keys, of which the smallest has N members",
        summary: "Counts the members that are in all of the given sorted sets.",
        value_reads: ValueReads::Planned(plan_intersection),
        run: CommandRunner::Shard(zintercard),
        ..MULTI_KEY_DEFAULTS
    },
    CommandSpec {
        name: "zinterstore",
        work: WorkBound::Offload(estimate_intersection),
        repl_effect: ReplEffect::VerbatimUnless(&["COUNT"]),
        syntax: "destination numkeys key... [WEIGHTS weight:integer...] [AGGREGATE {aggregate: SUM \
                 | MIN | MAX | COUNT@8.8.0}]",
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::MOVABLEKEYS),
        keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE), KeySpec::counted(3, 1, KeyFlags::RO_ACCESS)],
        since: "2.0.0",
        complexity: "O(K*N+M*log(M)) for K keys, N members in the smallest and M in the result",
        summary: "Like ZINTER, but writes the result to a destination key.",
        history: &[("8.8.0", "Scores can be aggregated by `COUNT`.")],
        value_reads: ValueReads::Planned(plan_intersection),
        run: CommandRunner::Shard(zinterstore),
        ..MULTI_KEY_DEFAULTS
    },
    CommandSpec {
        name: "zunion",
        work: WorkBound::Offload(estimate_union),
        syntax: "numkeys key... [WEIGHTS weight:integer...] [AGGREGATE {aggregate: SUM | MIN | \
                 MAX | COUNT@8.8.0}] [WITHSCORES]",
        arity: -3,
        flags: CommandFlags::MOVABLEKEYS.union(CommandFlags::READONLY),
        keys: &[KeySpec::counted(2, 1, KeyFlags::RO_ACCESS)],
        since: "6.2.0",
        complexity: "O(N+M*log(M)) for N members in all inputs and M in the result",
        summary: "Lists the members that are in any of the sorted sets, by combined score.",
        history: &[("8.8.0", "Scores can be aggregated by `COUNT`.")],
        run: CommandRunner::Shard(zunion),
        ..MULTI_KEY_DEFAULTS
    },
    CommandSpec {
        name: "zunionstore",
        traits: CommandTraits::STORES_WHOLE_SOURCES,
        work: WorkBound::Offload(estimate_union),
        repl_effect: ReplEffect::VerbatimUnless(&["COUNT"]),
        syntax: "destination numkeys key... [WEIGHTS weight:integer...] [AGGREGATE {aggregate: SUM \
                 | MIN | MAX | COUNT@8.8.0}]",
        arity: -4,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::MOVABLEKEYS),
        keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE), KeySpec::counted(3, 1, KeyFlags::RO_ACCESS)],
        since: "2.0.0",
        complexity: "O(N+M*log(M)) for N members in all inputs and M in the result",
        summary: "Like ZUNION, but writes the result to a destination key.",
        history: &[("8.8.0", "Scores can be aggregated by `COUNT`.")],
        run: CommandRunner::Shard(zunionstore),
        ..MULTI_KEY_DEFAULTS
    },
];

const NOT_WEIGHT: Error = Error::Message("ERR weight value is not a float");
const NEGATIVE_LIMIT: Error = Error::Message("ERR LIMIT can't be negative");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SortedSetOperation {
    Inter,
    Union,
    Diff,
}

/// What the command does with its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OutputMode {
    Reply,
    Count,
    Store,
}

/// How the scores of a member are combined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ScoreAggregate {
    #[default]
    Sum,
    Min,
    Max,
    /// The sum of the weights of the sets that contain the member.
    Count,
}

impl ScoreAggregate {
    fn combine(self, one: f64, other: f64) -> f64 {
        match self {
            // Opposite infinities sum to 0.
            Self::Sum | Self::Count if (one + other).is_nan() => 0.0,
            Self::Sum | Self::Count => one + other,
            Self::Min => one.min(other),
            Self::Max => one.max(other),
        }
    }
}

/// The options after the keys.
#[derive(Default)]
struct ZsetOpOptions {
    weights: Vec<f64>,
    aggregate: ScoreAggregate,
    with_scores: bool,
    limit: usize,
}

impl ZsetOpOptions {
    fn parse(
        mut options: OptionParser<'_>,
        keys: usize,
        operation: SortedSetOperation,
        output: OutputMode,
    ) -> Result<Self, Error> {
        let mut parsed = Self::default();
        let is_weighted = operation != SortedSetOperation::Diff && output != OutputMode::Count;
        while let Some(option) = options.next() {
            match option {
                option if is_weighted && is_keyword(option, "WEIGHTS") => {
                    let texts =
                        (0..keys).map(|_| options.value()).collect::<Result<Vec<_>, _>>()?;
                    let weight = |text: &&[u8]| {
                        parse_f64(text).filter(|weight| !weight.is_nan()).ok_or(NOT_WEIGHT)
                    };
                    parsed.weights = texts.iter().map(weight).collect::<Result<_, _>>()?;
                }
                option if is_weighted && is_keyword(option, "AGGREGATE") => {
                    parsed.aggregate = match options.value()? {
                        option if is_keyword(option, "SUM") => ScoreAggregate::Sum,
                        option if is_keyword(option, "MIN") => ScoreAggregate::Min,
                        option if is_keyword(option, "MAX") => ScoreAggregate::Max,
                        option if is_keyword(option, "COUNT") => ScoreAggregate::Count,
                        _ => return Err(Error::Syntax),
                    };
                }
                option if output == OutputMode::Reply && is_keyword(option, "WITHSCORES") => {
                    parsed.with_scores = true;
                }
                option if output == OutputMode::Count && is_keyword(option, "LIMIT") => {
                    let limit = eagle_resp::parse_i64(options.value()?);
                    let limit = limit.and_then(|limit| usize::try_from(limit).ok());
                    parsed.limit = limit.ok_or(NEGATIVE_LIMIT)?;
                }
                _ => return Err(Error::Syntax),
            }
        }
        Ok(parsed)
    }

    /// Applies the weight of input set `number` to a score.
    fn apply_weight(&self, number: usize, score: f64) -> f64 {
        let score = if self.aggregate == ScoreAggregate::Count { 1.0 } else { score };
        let weighted = self.weights.get(number).copied().unwrap_or(1.0) * score;
        if weighted.is_nan() { 0.0 } else { weighted }
    }
}

/// The result of an operation, in any order.
#[derive(Default)]
struct MemberScores {
    members: ItemList,
    scores: Vec<f64>,
}

impl MemberScores {
    fn len(&self) -> usize {
        self.scores.len()
    }

    fn push(&mut self, member: &[u8], score: f64) {
        self.members.push(member);
        self.scores.push(score);
    }

    /// In the order of the scores, and then of the members. Integers sort without branches.
    fn sorted(&self) -> impl Iterator<Item = (&[u8], f64)> {
        let key = |score: &f64| {
            // This turns -0 into 0, which it equals.
            let score = score + 0.0;
            if score.is_sign_negative() { !score.to_bits() } else { score.to_bits() | 1 << 63 }
        };
        let mut order: Vec<(u64, usize)> = self.scores.iter().map(key).zip(0..).collect();
        order.sort_unstable_by_key(|(key, _)| *key);
        for ties in order.chunk_by_mut(|a, b| a.0 == b.0) {
            ties.sort_unstable_by_key(|(_, at)| self.members.get(*at));
        }
        order.into_iter().map(|(_, at)| (self.members.get(at), self.scores[at]))
    }
}

fn run_operation(
    shard: &mut Shard,
    call: &mut Call<'_>,
    operation: SortedSetOperation,
    output: OutputMode,
) -> Result<(), Error> {
    let count_at = if output == OutputMode::Store { 2 } else { 1 };
    let keys = args::integer(call.arg(count_at)?)?;
    if keys < 1 {
        return Err(Error::NoInputKey(call.spec.name));
    }
    let first = count_at + 1;
    let keys = usize::try_from(keys)
        .ok()
        .filter(|keys| *keys <= call.args.len() - first)
        .ok_or(Error::Syntax)?;
    let seed = shard.config().seed;
    // `true`: plain sets are accepted too, with scores of 1.
    let sets = open_sorted_sets(shard, call, first..first + keys, true)?;
    let parsed =
        ZsetOpOptions::parse(OptionParser::new(call.args, first + keys), keys, operation, output)?;
    let members = match operation {
        SortedSetOperation::Union => union_of(&sets, &parsed, seed),
        SortedSetOperation::Inter => intersect(sets, &parsed, seed),
        SortedSetOperation::Diff => subtract(&sets, seed),
    };
    match output {
        OutputMode::Count => call.reply.integer(members.len() as i64),
        OutputMode::Store => {
            let event = match operation {
                SortedSetOperation::Inter => KeyEvent::ZINTERSTORE,
                SortedSetOperation::Union => KeyEvent::ZUNIONSTORE,
                SortedSetOperation::Diff => KeyEvent::ZDIFFSTORE,
            };
            // The destination is argument 1.
            store_members(shard, call, 1, members.sorted(), event)?;
        }
        OutputMode::Reply => {
            let reply = &mut call.reply;
            let is_flat = parsed.with_scores && reply.protocol == Protocol::Resp2;
            reply.array(if is_flat { 2 * members.len() } else { members.len() });
            // Stops at the client's output limit. The sender of the reply detects that it was
            // truncated.
            let _ = members.sorted().try_for_each(|(member, score)| {
                write_member(member, score, parsed.with_scores, reply);
                reply.break_if_truncated()
            });
        }
    }
    Ok(())
}

fn union_of(sets: &[Option<ZsetSource<'_>>], parsed: &ZsetOpOptions, seed: u64) -> MemberScores {
    let mut sets: Vec<(usize, &ZsetSource<'_>)> = existing_sets(sets).collect();
    sets.compact_sort_by_key(|(_, set)| set.len());
    let capacity = sets.iter().rev().take(2).map(|(_, set)| set.len()).sum();
    let (mut all, mut scores) = (MemberSet::new(seed), Vec::with_capacity(capacity));
    all.reserve(capacity);
    for (number, set) in sets {
        set.for_each(|member, score| {
            let score = parsed.apply_weight(number, score);
            match scores.get_mut(all.insert(member)) {
                Some(sum) => *sum = parsed.aggregate.combine(*sum, score),
                None => scores.push(score),
            }
        });
    }
    MemberScores { members: all.into_list(), scores }
}

fn intersect(sets: Vec<Option<ZsetSource<'_>>>, parsed: &ZsetOpOptions, seed: u64) -> MemberScores {
    // If any set is missing, the intersection is empty.
    let Some(sets) = sets.into_iter().collect::<Option<Vec<_>>>() else {
        return MemberScores::default();
    };
    let mut sets: Vec<(usize, ZsetSource<'_>)> = sets.into_iter().enumerate().collect();
    sets.compact_sort_by_key(|(_, set)| set.len());
    let Some(((smallest_number, smallest), others)) = sets.split_first() else {
        return MemberScores::default();
    };
    let others: Vec<(usize, ScoreLookup<'_>)> =
        others.iter().map(|(number, set)| (*number, set.score_lookup(seed))).collect();
    let mut common = MemberScores::default();
    smallest.try_for_each(|member, score| {
        let first = Some(parsed.apply_weight(*smallest_number, score));
        let sum = others.iter().fold(first, |sum, (number, scores)| {
            Some(parsed.aggregate.combine(sum?, parsed.apply_weight(*number, scores.get(member)?)))
        });
        if let Some(sum) = sum {
            common.push(member, sum);
        }
        let is_enough = parsed.limit > 0 && common.len() == parsed.limit;
        if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    common
}

/// The members of the first set that are in no other.
fn subtract(sets: &[Option<ZsetSource<'_>>], seed: u64) -> MemberScores {
    let Some((Some(first), others)) = sets.split_first() else {
        return MemberScores::default();
    };
    let others: Vec<ScoreLookup<'_>> =
        others.iter().flatten().map(|set| set.score_lookup(seed)).collect();
    let mut left = MemberScores::default();
    first.for_each(|member, score| {
        if others.iter().all(|scores| scores.get(member).is_none()) {
            left.push(member, score);
        }
    });
    left
}

/// The sets that exist, with their positions among the keys.
fn existing_sets<'s, 'v>(
    sets: &'v [Option<ZsetSource<'s>>],
) -> impl Iterator<Item = (usize, &'v ZsetSource<'s>)> {
    sets.iter().enumerate().filter_map(|(number, set)| Some((number, set.as_ref()?)))
}

fn zdiff(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_operation(shard, call, SortedSetOperation::Diff, OutputMode::Reply)
}

fn zdiffstore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_operation(shard, call, SortedSetOperation::Diff, OutputMode::Store)
}

fn zinter(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_operation(shard, call, SortedSetOperation::Inter, OutputMode::Reply)
}

fn zintercard(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_operation(shard, call, SortedSetOperation::Inter, OutputMode::Count)
}

fn zinterstore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_operation(shard, call, SortedSetOperation::Inter, OutputMode::Store)
}

fn zunion(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_operation(shard, call, SortedSetOperation::Union, OutputMode::Reply)
}

fn zunionstore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_operation(shard, call, SortedSetOperation::Union, OutputMode::Store)
}
