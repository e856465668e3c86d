//! Set intersection, union and difference, with the result returned, counted or stored.
//!
//! | operation    | iterates over                               | looks up each member in      |
//! | ------------ | ------------------------------------------- | ---------------------------- |
//! | intersection | the smallest set                            | the other sets               |
//! | union        | all sets                                    | the result so far            |
//! | difference   | the first set, or all, whichever is cheaper | the other sets, or the first |
//!
//! The sets may be on several shards (`source`). A stored result replaces its key atomically, also
//! across a crash.

use std::ops::{ControlFlow, Range};

use super::{
    SET,
    distinct::Distinct,
    entry,
    source::{Searched, Source, sets},
};
use crate::{
    call::Call,
    command::{
        args::{Options, is},
        hyperloglog::Estimate,
    },
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{Flags, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value,
};

/// Spec defaults for commands that read several sets.
const READ: Spec = Spec {
    syntax: "key...",
    arity: -2,
    flags: Flags::READONLY,
    keys: &[KeySpec::rest(1, 1, KeyFlags::SHOW)],
    tips: &["nondeterministic_output_order"],
    since: "1.0.0",
    route: Route::Keys(Steps::Fetch),
    ..SET
};

/// Spec defaults for commands that store a set.
const STORE: Spec = Spec {
    syntax: "destination key...",
    arity: -3,
    flags: Flags::GROW,
    keys: &[KeySpec::one(1, KeyFlags::REPLACE), KeySpec::rest(2, 1, KeyFlags::SHOW)],
    tips: &[],
    ..READ
};

/// Spec defaults for commands that count members.
const COUNT: Spec = Spec {
    syntax: "numkeys key... [LIMIT limit]",
    arity: -3,
    flags: Flags::READONLY.union(Flags::MOVABLEKEYS),
    keys: &[KeySpec::counted(2, 1, KeyFlags::SHOW)],
    tips: &[],
    ..READ
};

const OF_SMALLEST: &str =
    "O(N*M) worst case where N is the cardinality of the smallest set and M is the number of sets.";
const OF_ALL: &str = "O(N) where N is the total number of elements in all given sets.";

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "sinter",
        complexity: OF_SMALLEST,
        summary: "Returns the intersect of multiple sets.",
        run: Run::Shard(|shard, call| show(shard, call, SetOperation::Inter)),
        ..READ
    },
    Spec {
        name: "sintercard",
        since: "7.0.0",
        complexity: OF_SMALLEST,
        summary: "Returns the number of members of the intersect of multiple sets.",
        run: Run::Shard(|shard, call| count(shard, call, SetOperation::Inter)),
        ..COUNT
    },
    Spec {
        name: "sunioncard",
        syntax: "numkeys key... [APPROX] [LIMIT limit]",
        since: "8.10.0",
        complexity: OF_ALL,
        summary: "Returns the number of members of the union of multiple sets.",
        run: Run::Shard(|shard, call| count(shard, call, SetOperation::Union)),
        ..COUNT
    },
    Spec {
        name: "sdiffcard",
        since: "8.10.0",
        complexity: OF_ALL,
        summary: "Returns the number of members of the difference of multiple sets.",
        run: Run::Shard(|shard, call| count(shard, call, SetOperation::Diff)),
        ..COUNT
    },
    Spec {
        name: "sinterstore",
        complexity: OF_SMALLEST,
        summary: "Stores the intersect of multiple sets in a key.",
        run: Run::Shard(|shard, call| store(shard, call, SetOperation::Inter)),
        ..STORE
    },
    Spec {
        name: "sunion",
        complexity: OF_ALL,
        summary: "Returns the union of multiple sets.",
        run: Run::Shard(|shard, call| show(shard, call, SetOperation::Union)),
        ..READ
    },
    Spec {
        name: "sunionstore",
        complexity: OF_ALL,
        summary: "Stores the union of multiple sets in a key.",
        run: Run::Shard(|shard, call| store(shard, call, SetOperation::Union)),
        ..STORE
    },
    Spec {
        name: "sdiff",
        complexity: OF_ALL,
        summary: "Returns the difference of multiple sets.",
        run: Run::Shard(|shard, call| show(shard, call, SetOperation::Diff)),
        ..READ
    },
    Spec {
        name: "sdiffstore",
        complexity: OF_ALL,
        summary: "Stores the difference of multiple sets in a key.",
        run: Run::Shard(|shard, call| store(shard, call, SetOperation::Diff)),
        ..STORE
    },
];

const NO_KEYS: Error = Error::Line("ERR numkeys should be greater than 0");
const FEW_KEYS: Error = Error::Line("ERR Number of keys can't be greater than number of args");
const NEGATIVE_LIMIT: Error = Error::Line("ERR LIMIT can't be negative");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SetOperation {
    Inter,
    Union,
    Diff,
}

fn show(shard: &mut Shard, call: &mut Call<'_>, operation: SetOperation) -> Result<(), Error> {
    let result = compute(shard, call, 1..call.args.len(), operation, usize::MAX)?;
    let reply = &mut call.reply;
    reply.set(result.len());
    // The sender of the reply detects that it was truncated.
    let _ = result.iter().try_for_each(|member| {
        reply.bulk(member);
        reply.flow()
    });
    Ok(())
}

fn store(shard: &mut Shard, call: &mut Call<'_>, operation: SetOperation) -> Result<(), Error> {
    let result = compute(shard, call, 2..call.args.len(), operation, usize::MAX)?;
    let key = shard.key(call.arg(1)?);
    let old = shard.find(call.db, key, call.now);
    if result.len() > 0 {
        shard.replace_entries(&value::SET, call.db, key, old, result.iter().map(entry))?;
        shard.overwrote(call.db, key, old);
        let event = match operation {
            SetOperation::Inter => Event::SINTERSTORE,
            SetOperation::Union => Event::SUNIONSTORE,
            SetOperation::Diff => Event::SDIFFSTORE,
        };
        shard.changed(call.db, key, event);
    } else if let Some(found) = old {
        shard.remove(call.db, key, found);
        shard.changed(call.db, key, Event::DEL);
    }
    call.reply.integer(result.len() as i64);
    Ok(())
}

/// Counts members, up to the limit if there is one.
fn count(shard: &mut Shard, call: &mut Call<'_>, operation: SetOperation) -> Result<(), Error> {
    let number = |text: &[u8]| {
        eagle_resp::number::parse_i64(text).and_then(|number| usize::try_from(number).ok())
    };
    let keys = number(call.arg(1)?).filter(|keys| *keys > 0).ok_or(NO_KEYS)?;
    if keys > call.args.len() - 2 {
        return Err(FEW_KEYS);
    }
    let mut options = Options::new(call.args, 2 + keys);
    let (mut most, mut is_rough) = (usize::MAX, false);
    while let Some(word) = options.next() {
        if operation == SetOperation::Union && is(word, "APPROX") {
            is_rough = true;
        } else if is(word, "LIMIT") {
            let limit = number(options.value()?).ok_or(NEGATIVE_LIMIT)?;
            most = if limit == 0 { usize::MAX } else { limit };
        } else {
            return Err(Error::Syntax);
        }
    }
    let (keys, seed, mut count) = (2..2 + keys, shard.config().seed, 0);
    if is_rough {
        let mut estimate = Estimate::default();
        for set in sets(shard, call, keys)?.iter().flatten() {
            set.try_for_each(|member| {
                estimate.add(member);
                ControlFlow::Continue(())
            });
        }
        count = estimate.count();
    } else if operation == SetOperation::Inter {
        intersect(sets(shard, call, keys)?, seed, |_| {
            count += 1;
            if count < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
    } else {
        count = compute(shard, call, keys, operation, most)?.len();
    }
    call.reply.integer(count.min(most) as i64);
    Ok(())
}

/// Computes the operation on the keys at these indices. May stop once it has `most` members.
fn compute(
    shard: &mut Shard,
    call: &Call<'_>,
    keys: Range<usize>,
    operation: SetOperation,
    most: usize,
) -> Result<Distinct, Error> {
    let seed = shard.config().seed;
    let sets = sets(shard, call, keys)?;
    let mut result = Distinct::new(seed);
    let go_on = |result: &Distinct| {
        if result.len() < most { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    match operation {
        SetOperation::Inter => intersect(sets, seed, |member| {
            result.push(member);
            go_on(&result)
        }),
        SetOperation::Union => {
            for set in sets.iter().flatten() {
                if go_on(&result).is_break() {
                    break;
                }
                set.try_for_each(|member| {
                    result.insert(member);
                    go_on(&result)
                });
            }
        }
        SetOperation::Diff => subtract(sets, seed, &mut result, go_on),
    }
    Ok(result)
}

/// Visits the members that are in all sets, until `emit` breaks.
fn intersect(
    sets: Vec<Option<Source<'_>>>,
    seed: u64,
    mut emit: impl FnMut(&[u8]) -> ControlFlow<()>,
) {
    // If any set is missing, the intersection is empty.
    let Some(mut sets) = sets.into_iter().collect::<Option<Vec<_>>>() else {
        return;
    };
    sets.sort_by_key(Source::len);
    let Some((smallest, others)) = sets.split_first() else {
        return;
    };
    let others: Vec<Searched<'_>> =
        others.iter().map(|set| Searched::new(set, smallest.len(), seed)).collect();
    smallest.try_for_each(|member| {
        if others.iter().all(|set| set.has(member)) {
            emit(member)
        } else {
            ControlFlow::Continue(())
        }
    });
}

/// Collects the members of the first set that are in no other. May collect more than `go_on` asks
/// for, if that is cheaper.
fn subtract(
    mut sets: Vec<Option<Source<'_>>>,
    seed: u64,
    result: &mut Distinct,
    go_on: impl Fn(&Distinct) -> ControlFlow<()>,
) {
    let Some(first) = sets.first_mut().and_then(Option::take) else {
        return;
    };
    let mut others: Vec<Source<'_>> = sets.into_iter().flatten().collect();
    let all: usize = others.iter().map(Source::len).sum::<usize>() + first.len();
    // As in Redis, either look up each member of the first set in the others, or the reverse.
    if first.len() * (others.len() + 1) / 2 <= all {
        others.sort_by_key(|set| std::cmp::Reverse(set.len()));
        let others: Vec<Searched<'_>> =
            others.iter().map(|set| Searched::new(set, first.len(), seed)).collect();
        first.try_for_each(|member| {
            if !others.iter().any(|set| set.has(member)) {
                result.push(member);
            }
            go_on(result)
        });
        return;
    }
    first.try_for_each(|member| {
        result.insert(member);
        ControlFlow::Continue(())
    });
    for set in others {
        set.try_for_each(|member| {
            result.remove(member);
            ControlFlow::Continue(())
        });
    }
}
