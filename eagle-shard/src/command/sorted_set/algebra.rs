//! Sorted set intersection, union and difference, with the result returned, counted or stored.
//!
//! Based on `zunionInterDiffGenericCommand` in `t_zset.c` of Redis 7.2, including the order in
//! which scores are summed and errors are detected.

use std::{collections::HashMap, ops::ControlFlow};

use ahash::RandomState;
use eagle_resp::{Protocol, number::parse_f64};

use super::{
    SORTED_SET,
    range::{replace, write},
    source::{Scores, Source, sorted_sets},
};
use crate::{
    call::Call,
    command::args::{self, Options, is},
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{Flags, KeyFlags, KeySpec, Route, Run, Spec, Steps},
};

/// Spec defaults for commands that read several sorted sets.
const FETCHING: Spec = Spec { route: Route::Keys(Steps::Fetch), ..SORTED_SET };

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "zdiff",
        syntax: "numkeys key... [WITHSCORES]",
        arity: -3,
        flags: Flags::MOVABLEKEYS.union(Flags::READONLY),
        keys: &[KeySpec::counted(2, 1, KeyFlags::SHOW)],
        since: "6.2.0",
        complexity: "O(L + (N-K)log(N)) worst case where L is the total number of elements in all \
                     the sets, N is the size of the first set, and K is the size of the result \
                     set.",
        summary: "Returns the difference between multiple sorted sets.",
        run: Run::Shard(zdiff),
        ..FETCHING
    },
    Spec {
        name: "zdiffstore",
        syntax: "destination numkeys key...",
        arity: -4,
        flags: Flags::GROW.union(Flags::MOVABLEKEYS),
        keys: &[KeySpec::one(1, KeyFlags::REPLACE), KeySpec::counted(3, 1, KeyFlags::SHOW)],
        since: "6.2.0",
        complexity: "O(L + (N-K)log(N)) worst case where L is the total number of elements in all \
                     the sets, N is the size of the first set, and K is the size of the result \
                     set.",
        summary: "Stores the difference of multiple sorted sets in a key.",
        run: Run::Shard(zdiffstore),
        ..FETCHING
    },
    Spec {
        name: "zinter",
        syntax: "numkeys key... [WEIGHTS weight:integer...] [AGGREGATE {aggregate: SUM | MIN | \
                 MAX | COUNT@8.8.0}] [WITHSCORES]",
        arity: -3,
        flags: Flags::MOVABLEKEYS.union(Flags::READONLY),
        keys: &[KeySpec::counted(2, 1, KeyFlags::SHOW)],
        since: "6.2.0",
        complexity: "O(N*K)+O(M*log(M)) worst case with N being the smallest input sorted set, K \
                     being the number of input sorted sets and M being the number of elements in \
                     the resulting sorted set.",
        summary: "Returns the intersect of multiple sorted sets.",
        history: &[("8.8.0", "Added `COUNT` aggregate option.")],
        run: Run::Shard(zinter),
        ..FETCHING
    },
    Spec {
        name: "zintercard",
        syntax: "numkeys key... [LIMIT limit]",
        arity: -3,
        flags: Flags::MOVABLEKEYS.union(Flags::READONLY),
        keys: &[KeySpec::counted(2, 1, KeyFlags::SHOW)],
        since: "7.0.0",
        complexity: "O(N*K) worst case with N being the smallest input sorted set, K being the \
                     number of input sorted sets.",
        summary: "Returns the number of members of the intersect of multiple sorted sets.",
        run: Run::Shard(zintercard),
        ..FETCHING
    },
    Spec {
        name: "zinterstore",
        syntax: "destination numkeys key... [WEIGHTS weight:integer...] [AGGREGATE {aggregate: SUM \
                 | MIN | MAX | COUNT@8.8.0}]",
        arity: -4,
        flags: Flags::GROW.union(Flags::MOVABLEKEYS),
        keys: &[KeySpec::one(1, KeyFlags::REPLACE), KeySpec::counted(3, 1, KeyFlags::SHOW)],
        since: "2.0.0",
        complexity: "O(N*K)+O(M*log(M)) worst case with N being the smallest input sorted set, K \
                     being the number of input sorted sets and M being the number of elements in \
                     the resulting sorted set.",
        summary: "Stores the intersect of multiple sorted sets in a key.",
        history: &[("8.8.0", "Added `COUNT` aggregate option.")],
        run: Run::Shard(zinterstore),
        ..FETCHING
    },
    Spec {
        name: "zunion",
        syntax: "numkeys key... [WEIGHTS weight:integer...] [AGGREGATE {aggregate: SUM | MIN | \
                 MAX | COUNT@8.8.0}] [WITHSCORES]",
        arity: -3,
        flags: Flags::MOVABLEKEYS.union(Flags::READONLY),
        keys: &[KeySpec::counted(2, 1, KeyFlags::SHOW)],
        since: "6.2.0",
        complexity: "O(N)+O(M*log(M)) with N being the sum of the sizes of the input sorted sets, \
                     and M being the number of elements in the resulting sorted set.",
        summary: "Returns the union of multiple sorted sets.",
        history: &[("8.8.0", "Added `COUNT` aggregate option.")],
        run: Run::Shard(zunion),
        ..FETCHING
    },
    Spec {
        name: "zunionstore",
        syntax: "destination numkeys key... [WEIGHTS weight:integer...] [AGGREGATE {aggregate: SUM \
                 | MIN | MAX | COUNT@8.8.0}]",
        arity: -4,
        flags: Flags::GROW.union(Flags::MOVABLEKEYS),
        keys: &[KeySpec::one(1, KeyFlags::REPLACE), KeySpec::counted(3, 1, KeyFlags::SHOW)],
        since: "2.0.0",
        complexity: "O(N)+O(M log(M)) with N being the sum of the sizes of the input sorted sets, \
                     and M being the number of elements in the resulting sorted set.",
        summary: "Stores the union of multiple sorted sets in a key.",
        history: &[("8.8.0", "Added `COUNT` aggregate option.")],
        run: Run::Shard(zunionstore),
        ..FETCHING
    },
];

const NOT_WEIGHT: Error = Error::Line("ERR weight value is not a float");
const NEGATIVE_LIMIT: Error = Error::Line("ERR LIMIT can't be negative");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SortedSetOperation {
    Inter,
    Union,
    Diff,
}

/// What the command does with its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    Show,
    Count,
    Store,
}

/// How the scores of a member are combined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Aggregate {
    #[default]
    Sum,
    Min,
    Max,
    /// The sum of the weights of the sets that contain the member.
    Count,
}

impl Aggregate {
    fn of(self, one: f64, other: f64) -> f64 {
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
struct Wanted {
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
    limit: usize,
}

impl Wanted {
    fn parse(
        mut options: Options<'_>,
        keys: usize,
        operation: SortedSetOperation,
        used: Use,
    ) -> Result<Self, Error> {
        let mut wanted = Self::default();
        let is_weighed = operation != SortedSetOperation::Diff && used != Use::Count;
        while let Some(word) = options.next() {
            match word {
                word if is_weighed && is(word, "WEIGHTS") => {
                    let texts =
                        (0..keys).map(|_| options.value()).collect::<Result<Vec<_>, _>>()?;
                    let weight = |text: &&[u8]| {
                        parse_f64(text).filter(|weight| !weight.is_nan()).ok_or(NOT_WEIGHT)
                    };
                    wanted.weights = texts.iter().map(weight).collect::<Result<_, _>>()?;
                }
                word if is_weighed && is(word, "AGGREGATE") => {
                    wanted.aggregate = match options.value()? {
                        word if is(word, "SUM") => Aggregate::Sum,
                        word if is(word, "MIN") => Aggregate::Min,
                        word if is(word, "MAX") => Aggregate::Max,
                        word if is(word, "COUNT") => Aggregate::Count,
                        _ => return Err(Error::Syntax),
                    };
                }
                word if used == Use::Show && is(word, "WITHSCORES") => wanted.with_scores = true,
                word if used == Use::Count && is(word, "LIMIT") => {
                    let limit = eagle_resp::parse_i64(options.value()?);
                    let limit = limit.and_then(|limit| usize::try_from(limit).ok());
                    wanted.limit = limit.ok_or(NEGATIVE_LIMIT)?;
                }
                _ => return Err(Error::Syntax),
            }
        }
        Ok(wanted)
    }

    /// Applies the weight of input set `number` to a score.
    fn weigh(&self, number: usize, score: f64) -> f64 {
        let score = if self.aggregate == Aggregate::Count { 1.0 } else { score };
        let weighed = self.weights.get(number).copied().unwrap_or(1.0) * score;
        if weighed.is_nan() { 0.0 } else { weighed }
    }
}

type Members = Vec<(Vec<u8>, f64)>;

fn run(
    shard: &mut Shard,
    call: &mut Call<'_>,
    operation: SortedSetOperation,
    used: Use,
) -> Result<(), Error> {
    let count_at = if used == Use::Store { 2 } else { 1 };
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
    let sets = sorted_sets(shard, call, first..first + keys, true)?;
    let wanted = Wanted::parse(Options::new(call.args, first + keys), keys, operation, used)?;
    let mut members = match operation {
        SortedSetOperation::Union => unite(&sets, &wanted, seed),
        SortedSetOperation::Inter => intersect(sets, &wanted, seed),
        SortedSetOperation::Diff => subtract(&sets, seed),
    };
    arrange(&mut members, used);
    match used {
        Use::Count => call.reply.integer(members.len() as i64),
        Use::Store => {
            let event = match operation {
                SortedSetOperation::Inter => Event::ZINTERSTORE,
                SortedSetOperation::Union => Event::ZUNIONSTORE,
                SortedSetOperation::Diff => Event::ZDIFFSTORE,
            };
            let members = members.iter().map(|(member, score)| (&**member, *score));
            let count = replace(shard, call, 1, members, event)?;
            call.reply.integer(count as i64);
        }
        Use::Show => {
            let reply = &mut call.reply;
            let is_flat = wanted.with_scores && reply.protocol == Protocol::Resp2;
            reply.array(if is_flat { 2 * members.len() } else { members.len() });
            // The sender of the reply detects that it was truncated.
            let _ = members.iter().try_for_each(|(member, score)| {
                write(member, *score, wanted.with_scores, reply);
                reply.flow()
            });
        }
    }
    Ok(())
}

/// Sorts members by score, unless they are only counted.
fn arrange(members: &mut Members, used: Use) {
    if used != Use::Count {
        members.sort_unstable_by(|(a, a_score), (b, b_score)| {
            a_score.total_cmp(b_score).then_with(|| a.cmp(b))
        });
    }
}

fn unite(sets: &[Option<Source<'_>>], wanted: &Wanted, seed: u64) -> Members {
    let mut sets: Vec<(usize, &Source<'_>)> = numbered(sets).collect();
    sets.sort_by_key(|(_, set)| set.len());
    let mut all: HashMap<Vec<u8>, f64, RandomState> =
        HashMap::with_hasher(RandomState::with_seeds(seed, !seed, 1, 2));
    for (number, set) in sets {
        set.for_each(|member, score| {
            let score = wanted.weigh(number, score);
            match all.get_mut(member) {
                Some(sum) => *sum = wanted.aggregate.of(*sum, score),
                None => drop(all.insert(member.to_vec(), score)),
            }
        });
    }
    all.into_iter().collect()
}

fn intersect(sets: Vec<Option<Source<'_>>>, wanted: &Wanted, seed: u64) -> Members {
    // If any set is missing, the intersection is empty.
    let Some(sets) = sets.into_iter().collect::<Option<Vec<_>>>() else {
        return Vec::new();
    };
    let mut sets: Vec<(usize, Source<'_>)> = sets.into_iter().enumerate().collect();
    sets.sort_by_key(|(_, set)| set.len());
    let Some(((smallest_number, smallest), others)) = sets.split_first() else {
        return Vec::new();
    };
    let others: Vec<(usize, Scores<'_>)> =
        others.iter().map(|(number, set)| (*number, set.scores(seed))).collect();
    let mut common = Vec::new();
    smallest.try_for_each(|member, score| {
        let first = Some(wanted.weigh(*smallest_number, score));
        let sum = others.iter().fold(first, |sum, (number, scores)| {
            Some(wanted.aggregate.of(sum?, wanted.weigh(*number, scores.get(member)?)))
        });
        common.extend(sum.map(|sum| (member.to_vec(), sum)));
        let is_enough = wanted.limit > 0 && common.len() == wanted.limit;
        if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    common
}

/// The members of the first set that are in no other.
fn subtract(sets: &[Option<Source<'_>>], seed: u64) -> Members {
    let Some((Some(first), others)) = sets.split_first() else {
        return Vec::new();
    };
    let others: Vec<Scores<'_>> = others.iter().flatten().map(|set| set.scores(seed)).collect();
    let mut left = Vec::new();
    first.for_each(|member, score| {
        if others.iter().all(|scores| scores.get(member).is_none()) {
            left.push((member.to_vec(), score));
        }
    });
    left
}

/// The sets that exist, with their positions among the keys.
fn numbered<'s, 'v>(
    sets: &'v [Option<Source<'s>>],
) -> impl Iterator<Item = (usize, &'v Source<'s>)> {
    sets.iter().enumerate().filter_map(|(number, set)| Some((number, set.as_ref()?)))
}

fn zdiff(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, SortedSetOperation::Diff, Use::Show)
}

fn zdiffstore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, SortedSetOperation::Diff, Use::Store)
}

fn zinter(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, SortedSetOperation::Inter, Use::Show)
}

fn zintercard(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, SortedSetOperation::Inter, Use::Count)
}

fn zinterstore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, SortedSetOperation::Inter, Use::Store)
}

fn zunion(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, SortedSetOperation::Union, Use::Show)
}

fn zunionstore(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, SortedSetOperation::Union, Use::Store)
}
