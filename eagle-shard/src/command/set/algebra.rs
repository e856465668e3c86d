//! Set intersection, union and difference, with the result returned, counted or stored.
//!
//! | operation    | iterates over                               | looks up each member in      |
//! | ------------ | ------------------------------------------- | ---------------------------- |
//! | intersection | the smallest set                            | the other sets               |
//! | union        | all sets                                    | the result so far            |
//! | difference   | the first set, or all, whichever is cheaper | the other sets, or the first |
//!
//! The sets may be on several shards (`internal::sources`). A stored result replaces its key
//! atomically, also across a crash.

use std::ops::{ControlFlow, Range};

use super::{
    SET_DEFAULTS,
    distinct::MemberSet,
    entry,
    source::{SetLookup, SetSource, intersect_integers, open_sets},
};
use crate::{
    call::Call,
    command::{
        args::{OptionParser, is_keyword},
        entries::{
            estimate_difference, estimate_intersection, estimate_union, plan_difference,
            plan_intersection,
        },
        hyperloglog::CardinalityEstimator,
        internal::sources,
    },
    compact_sort::CompactSort,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, CommandTraits, KeyFlags, KeySpec,
        MultiKeyPlan, ValueReads, WorkBound,
    },
    value,
};

/// Spec defaults for commands that read several sets.
const READ_DEFAULTS: CommandSpec = CommandSpec {
    syntax: "key...",
    arity: -2,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::rest(1, 1, KeyFlags::RO_ACCESS)],
    tips: &["nondeterministic_output_order"],
    since: "1.0.0",
    route: CommandRoute::Keys(MultiKeyPlan::Fetch),
    ..SET_DEFAULTS
};

/// Spec defaults for commands that store a set.
const STORE_DEFAULTS: CommandSpec = CommandSpec {
    syntax: "destination key...",
    arity: -3,
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::one(1, KeyFlags::OW_UPDATE), KeySpec::rest(2, 1, KeyFlags::RO_ACCESS)],
    tips: &[],
    ..READ_DEFAULTS
};

/// Spec defaults for commands that count members.
const COUNT_DEFAULTS: CommandSpec = CommandSpec {
    syntax: "numkeys key... [LIMIT limit]",
    arity: -3,
    flags: CommandFlags::READONLY.union(CommandFlags::MOVABLEKEYS),
    keys: &[KeySpec::counted(2, 1, KeyFlags::RO_ACCESS)],
    tips: &[],
    ..READ_DEFAULTS
};

const INTER_COMPLEXITY: &str = "O(K*N) for K keys, of which the smallest has N members";
const LINEAR_COMPLEXITY: &str = "O(N) for N members in all sets together";

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "sinter",
        work: WorkBound::Offload(estimate_intersection),
        complexity: INTER_COMPLEXITY,
        summary: "Lists the members that are in all of the given sets.",
        value_reads: ValueReads::Planned(plan_intersection),
        run: CommandRunner::Shard(|shard, call| reply_members(shard, call, SetOperation::Inter)),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "sintercard",
        work: WorkBound::Offload(estimate_intersection),
        since: "7.0.0",
        complexity: INTER_COMPLEXITY,
        summary: "Counts the members that are in all of the given sets.",
        value_reads: ValueReads::Planned(plan_intersection),
        run: CommandRunner::Shard(|shard, call| count(shard, call, SetOperation::Inter)),
        ..COUNT_DEFAULTS
    },
    CommandSpec {
        name: "sunioncard",
        work: WorkBound::Offload(estimate_union),
        syntax: "numkeys key... [APPROX] [LIMIT limit]",
        since: "8.10.0",
        complexity: LINEAR_COMPLEXITY,
        summary: "Counts the members that are in any of the given sets.",
        run: CommandRunner::Shard(|shard, call| count(shard, call, SetOperation::Union)),
        ..COUNT_DEFAULTS
    },
    CommandSpec {
        name: "sdiffcard",
        work: WorkBound::Offload(estimate_difference),
        since: "8.10.0",
        complexity: LINEAR_COMPLEXITY,
        summary: "Counts the members of the first set that are in none of the others.",
        value_reads: ValueReads::Planned(plan_difference),
        run: CommandRunner::Shard(|shard, call| count(shard, call, SetOperation::Diff)),
        ..COUNT_DEFAULTS
    },
    CommandSpec {
        name: "sinterstore",
        work: WorkBound::Offload(estimate_intersection),
        complexity: INTER_COMPLEXITY,
        summary: "Like SINTER, but writes the result to a destination key.",
        value_reads: ValueReads::Planned(plan_intersection),
        run: CommandRunner::Shard(|shard, call| store_result(shard, call, SetOperation::Inter)),
        ..STORE_DEFAULTS
    },
    CommandSpec {
        name: "sunion",
        work: WorkBound::Offload(estimate_union),
        complexity: LINEAR_COMPLEXITY,
        summary: "Lists the members that are in any of the given sets.",
        run: CommandRunner::Shard(|shard, call| reply_members(shard, call, SetOperation::Union)),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "sunionstore",
        traits: CommandTraits::STORES_WHOLE_SOURCES,
        work: WorkBound::Offload(estimate_union),
        complexity: LINEAR_COMPLEXITY,
        summary: "Like SUNION, but writes the result to a destination key.",
        run: CommandRunner::Shard(|shard, call| store_result(shard, call, SetOperation::Union)),
        ..STORE_DEFAULTS
    },
    CommandSpec {
        name: "sdiff",
        work: WorkBound::Offload(estimate_difference),
        complexity: LINEAR_COMPLEXITY,
        summary: "Lists the members of the first set that are in none of the others.",
        value_reads: ValueReads::Planned(plan_difference),
        run: CommandRunner::Shard(|shard, call| reply_members(shard, call, SetOperation::Diff)),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "sdiffstore",
        work: WorkBound::Offload(estimate_difference),
        complexity: LINEAR_COMPLEXITY,
        summary: "Like SDIFF, but writes the result to a destination key.",
        value_reads: ValueReads::Planned(plan_difference),
        run: CommandRunner::Shard(|shard, call| store_result(shard, call, SetOperation::Diff)),
        ..STORE_DEFAULTS
    },
];

const NO_KEYS: Error = Error::Message("ERR numkeys should be greater than 0");
const TOO_FEW_KEYS: Error =
    Error::Message("ERR Number of keys can't be greater than number of args");
const NEGATIVE_LIMIT: Error = Error::Message("ERR LIMIT can't be negative");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SetOperation {
    Inter,
    Union,
    Diff,
}

fn reply_members(
    shard: &mut Shard,
    call: &mut Call<'_>,
    operation: SetOperation,
) -> Result<(), Error> {
    let result = compute(shard, call, 1..call.args.len(), operation, usize::MAX)?;
    let reply = &mut call.reply;
    reply.set(result.len());
    // Stops at the client's output limit. The sender of the reply detects that it was truncated.
    let _ = result.iter().try_for_each(|member| {
        reply.bulk(member);
        reply.break_if_truncated()
    });
    Ok(())
}

fn store_result(
    shard: &mut Shard,
    call: &mut Call<'_>,
    operation: SetOperation,
) -> Result<(), Error> {
    let result = compute(shard, call, 2..call.args.len(), operation, usize::MAX)?;
    let event = match operation {
        SetOperation::Inter => KeyEvent::SINTERSTORE,
        SetOperation::Union => KeyEvent::SUNIONSTORE,
        SetOperation::Diff => KeyEvent::SDIFFSTORE,
    };
    sources::store_entries(shard, call, 1, (event, &value::SET), result.iter().map(entry))
}

/// Counts members, up to the limit if there is one.
fn count(shard: &mut Shard, call: &mut Call<'_>, operation: SetOperation) -> Result<(), Error> {
    let number = |text: &[u8]| {
        eagle_resp::number::parse_i64(text).and_then(|number| usize::try_from(number).ok())
    };
    let keys = number(call.arg(1)?).filter(|keys| *keys > 0).ok_or(NO_KEYS)?;
    if keys > call.args.len() - 2 {
        return Err(TOO_FEW_KEYS);
    }
    let mut options = OptionParser::new(call.args, 2 + keys);
    let (mut members_max, mut is_approx) = (usize::MAX, false);
    while let Some(option) = options.next() {
        if operation == SetOperation::Union && is_keyword(option, "APPROX") {
            is_approx = true;
        } else if is_keyword(option, "LIMIT") {
            let limit = number(options.value()?).ok_or(NEGATIVE_LIMIT)?;
            members_max = if limit == 0 { usize::MAX } else { limit };
        } else {
            return Err(Error::Syntax);
        }
    }
    let (keys, seed, mut count) = (2..2 + keys, shard.config().seed, 0);
    if is_approx {
        let mut estimate = CardinalityEstimator::default();
        for set in open_sets(shard, call, keys)?.iter().flatten() {
            set.try_for_each(|member| {
                estimate.add(member);
                ControlFlow::Continue(())
            });
        }
        count = estimate.count();
    } else if operation == SetOperation::Inter {
        intersect(open_sets(shard, call, keys)?, seed, |_| {
            count += 1;
            if count < members_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
    } else {
        count = compute(shard, call, keys, operation, members_max)?.len();
    }
    call.reply.integer(count.min(members_max) as i64);
    Ok(())
}

/// Computes the operation on the keys at these indices. `MemberSet::push` adds a member that is
/// known to be new, and `insert` checks first. May stop once it has `members_max` members.
fn compute(
    shard: &mut Shard,
    call: &Call<'_>,
    keys: Range<usize>,
    operation: SetOperation,
    members_max: usize,
) -> Result<MemberSet, Error> {
    let seed = shard.config().seed;
    let sets = open_sets(shard, call, keys)?;
    let mut result = MemberSet::new(seed);
    let check_limit = |result: &MemberSet| {
        if result.len() < members_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    match operation {
        SetOperation::Inter => intersect(sets, seed, |member| {
            result.push(member);
            check_limit(&result)
        }),
        SetOperation::Union => {
            let largest = sets.iter().flatten().map(SetSource::len).max();
            let total: usize = sets.iter().flatten().map(SetSource::len).sum();
            // Growing the table would hash each member again.
            result.reserve(total.min(2 * largest.unwrap_or(0)).min(members_max));
            for set in sets.iter().flatten() {
                if check_limit(&result).is_break() {
                    break;
                }
                set.try_for_each(|member| {
                    result.insert(member);
                    check_limit(&result)
                });
            }
        }
        SetOperation::Diff => subtract(sets, seed, members_max, &mut result, check_limit),
    }
    Ok(result)
}

/// Visits the members that are in all sets, until `emit` breaks.
fn intersect(
    sets: Vec<Option<SetSource<'_>>>,
    seed: u64,
    mut emit: impl FnMut(&[u8]) -> ControlFlow<()>,
) {
    // If any set is missing, the intersection is empty.
    let Some(mut sets) = sets.into_iter().collect::<Option<Vec<_>>>() else {
        return;
    };
    sets.compact_sort_by_key(SetSource::len);
    let Some((smallest, others)) = sets.split_first() else {
        return;
    };
    if let Some(common) = intersect_integers(smallest, others) {
        let mut digits = itoa::Buffer::new();
        let _ = common.into_iter().try_for_each(|member| emit(digits.format(member).as_bytes()));
        return;
    }
    let others: Vec<SetLookup<'_>> =
        others.iter().map(|set| SetLookup::new(set, smallest.len(), seed)).collect();
    smallest.try_for_each(|member| {
        if others.iter().all(|set| set.has(member)) {
            emit(member)
        } else {
            ControlFlow::Continue(())
        }
    });
}

/// Collects the members of the first set that are in no other, until `check_limit` breaks.
fn subtract(
    mut sets: Vec<Option<SetSource<'_>>>,
    seed: u64,
    members_max: usize,
    result: &mut MemberSet,
    check_limit: impl Fn(&MemberSet) -> ControlFlow<()>,
) {
    let Some(first) = sets.first_mut().and_then(Option::take) else {
        return;
    };
    // Several small sets share one table, so that a member costs one lookup for all of them.
    // Copying a member costs several lookups, and a limit may end the lookups early.
    let small_len_max = (first.len() / 8).min(members_max.max(128));
    let (mut small, mut separate): (Vec<_>, Vec<_>) =
        sets.into_iter().flatten().partition(|set| set.len() < small_len_max);
    if small.len() == 1 {
        separate.append(&mut small);
    }
    // The largest set is the most likely to have a member.
    separate.compact_sort_by_key(|set| std::cmp::Reverse(set.len()));
    let shared = (!small.is_empty()).then(|| SetLookup::union(&small, seed));
    let separate = separate.iter().map(|set| SetLookup::new(set, first.len(), seed));
    let excluded: Vec<_> = separate.chain(shared).collect();
    first.try_for_each(|member| {
        if !excluded.iter().any(|set| set.has(member)) {
            result.push(member);
        }
        check_limit(result)
    });
}
