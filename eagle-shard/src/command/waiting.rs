//! Blocking commands for lists and sorted sets (`BLPOP`, `BZPOPMIN` and others). Stream reads can
//! block too ([`super::stream::wait`]).
//!
//! A handler pops what is available. If nothing is, it writes the timeout reply and records the
//! client's timeout ([`Shard::execute_as`]). The node holds that reply back, and retries when a key
//! is written. In a script or a transaction, the reply is sent at once.
//!
//! Based on `blockingPopGenericCommand` and `blmoveGenericCommand` in `t_list.c` of Redis 7.2.

use eagle_resp::{Args, parse_f64};

use super::{list, sorted_set, stream};
use crate::{
    call::Call,
    error::Error,
    shard::Shard,
    spec::{
        Categories, Deprecated, Effect, Flags, Group, KeyFlags, KeySpec, Route, Run, Spec, Steps,
    },
};

/// Spec defaults for list commands.
const LIST: Spec = Spec {
    categories: Categories::LIST,
    route: Route::Keys(Steps::Await),
    group: Group::List,
    ..Spec::BLANK
};
/// Spec defaults for sorted set commands.
const SORTED_SET: Spec =
    Spec { categories: Categories::SORTEDSET, group: Group::SortedSet, ..LIST };

pub(super) const ROWS: &[Spec] = &[
    Spec {
        name: "blmove",
        effect: Effect::Renamed { name: "LMOVE", without: 5 },
        syntax: "source destination {wherefrom: LEFT | RIGHT} {whereto: LEFT | RIGHT} \
                 timeout:double",
        arity: 6,
        flags: Flags::GROW.union(Flags::BLOCKING),
        keys: &[KeySpec::one(1, KeyFlags::TAKE), KeySpec::one(2, KeyFlags::EXTEND)],
        since: "6.2.0",
        complexity: "O(1)",
        summary: "Pops an element from a list, pushes it to another list and returns it. Blocks \
                  until an element is available otherwise. Deletes the list if the last element \
                  was moved.",
        route: Route::Keys(Steps::AwaitPass),
        run: Run::Shard(blmove),
        ..LIST
    },
    Spec {
        name: "blmovem",
        effect: Effect::Passed,
        syntax: "source destination {wherefrom: LEFT | RIGHT} {whereto: LEFT | RIGHT} \
                 timeout:double [how-many: {selector: COUNT count | EXACTLY exactly:integer} \
                 {ordering: OBO | BULK}]",
        arity: -6,
        flags: Flags::GROW.union(Flags::BLOCKING),
        keys: &[KeySpec::one(1, KeyFlags::TAKE), KeySpec::one(2, KeyFlags::EXTEND)],
        since: "8.10.0",
        complexity: "O(N) where N is the number of elements moved.",
        summary: "Moves up to (or exactly) a number of elements from one list to another and \
                  returns them. Blocks until the elements are available otherwise. Deletes the \
                  source list if it becomes empty.",
        route: Route::Keys(Steps::AwaitPass),
        run: Run::Shard(blmove),
        ..LIST
    },
    Spec {
        name: "blmpop",
        effect: Effect::Renamed { name: "LMPOP", without: 1 },
        syntax: "timeout:double numkeys key... {where: LEFT | RIGHT} [COUNT count]",
        arity: -5,
        flags: Flags::BLOCKING.union(Flags::WRITE).union(Flags::MOVABLEKEYS),
        keys: &[KeySpec::counted(3, 1, KeyFlags::TAKE)],
        since: "7.0.0",
        complexity: "O(N+M) where N is the number of provided keys and M is the number of elements \
                     returned.",
        summary: "Pops the first element from one of multiple lists. Blocks until an element is \
                  available otherwise. Deletes the list if the last element was popped.",
        run: Run::Shard(blmpop),
        ..LIST
    },
    Spec {
        name: "blpop",
        effect: Effect::Taken("LPOP"),
        syntax: "key... timeout:double",
        arity: -3,
        flags: Flags::BLOCKING.union(Flags::WRITE),
        keys: &[KeySpec { last: -2, ..KeySpec::rest(1, 1, KeyFlags::TAKE) }],
        since: "2.0.0",
        complexity: "O(N) where N is the number of provided keys.",
        summary: "Removes and returns the first element in a list. Blocks until an element is \
                  available otherwise. Deletes the list if the last element was popped.",
        history: &[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")],
        run: Run::Shard(blpop),
        ..LIST
    },
    Spec {
        name: "brpop",
        effect: Effect::Taken("RPOP"),
        syntax: "key... timeout:double",
        arity: -3,
        flags: Flags::BLOCKING.union(Flags::WRITE),
        keys: &[KeySpec { last: -2, ..KeySpec::rest(1, 1, KeyFlags::TAKE) }],
        since: "2.0.0",
        complexity: "O(N) where N is the number of provided keys.",
        summary: "Removes and returns the last element in a list. Blocks until an element is \
                  available otherwise. Deletes the list if the last element was popped.",
        history: &[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")],
        run: Run::Shard(brpop),
        ..LIST
    },
    Spec {
        name: "brpoplpush",
        effect: Effect::Renamed { name: "RPOPLPUSH", without: 3 },
        syntax: "source destination timeout:double",
        arity: 4,
        flags: Flags::GROW.union(Flags::BLOCKING),
        keys: &[KeySpec::one(1, KeyFlags::TAKE), KeySpec::one(2, KeyFlags::EXTEND)],
        since: "2.2.0",
        complexity: "O(1)",
        summary: "Pops an element from a list, pushes it to another list and returns it. Block \
                  until an element is available otherwise. Deletes the list if the last element \
                  was popped.",
        history: &[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")],
        deprecated: Some(Deprecated {
            since: "6.2.0",
            replaced_by: "`BLMOVE` with the `RIGHT` and `LEFT` arguments",
        }),
        route: Route::Keys(Steps::AwaitPass),
        run: Run::Shard(brpoplpush),
        ..LIST
    },
    Spec {
        name: "bzmpop",
        effect: Effect::Renamed { name: "ZMPOP", without: 1 },
        syntax: "timeout:double numkeys key... {where: MIN | MAX} [COUNT count]",
        arity: -5,
        flags: Flags::BLOCKING.union(Flags::WRITE).union(Flags::MOVABLEKEYS),
        keys: &[KeySpec::counted(3, 1, KeyFlags::TAKE)],
        since: "7.0.0",
        complexity: "O(K) + O(M*log(N)) where K is the number of provided keys, N being the number \
                     of elements in the sorted set, and M being the number of elements popped.",
        summary: "Removes and returns a member by score from one or more sorted sets. Blocks until \
                  a member is available otherwise. Deletes the sorted set if the last element was \
                  popped.",
        run: Run::Shard(bzmpop),
        ..SORTED_SET
    },
    Spec {
        name: "bzpopmax",
        effect: Effect::Taken("ZPOPMAX"),
        syntax: "key... timeout:double",
        arity: -3,
        flags: Flags::WRITE_FAST.union(Flags::BLOCKING),
        keys: &[KeySpec { last: -2, ..KeySpec::rest(1, 1, KeyFlags::TAKE) }],
        since: "5.0.0",
        complexity: "O(log(N)) with N being the number of elements in the sorted set.",
        summary: "Removes and returns the member with the highest score from one or more sorted \
                  sets. Blocks until a member available otherwise.  Deletes the sorted set if the \
                  last element was popped.",
        history: &[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")],
        run: Run::Shard(bzpopmax),
        ..SORTED_SET
    },
    Spec {
        name: "bzpopmin",
        effect: Effect::Taken("ZPOPMIN"),
        syntax: "key... timeout:double",
        arity: -3,
        flags: Flags::WRITE_FAST.union(Flags::BLOCKING),
        keys: &[KeySpec { last: -2, ..KeySpec::rest(1, 1, KeyFlags::TAKE) }],
        since: "5.0.0",
        complexity: "O(log(N)) with N being the number of elements in the sorted set.",
        summary: "Removes and returns the member with the lowest score from one or more sorted \
                  sets. Blocks until a member is available otherwise. Deletes the sorted set if \
                  the last element was popped.",
        history: &[("6.0.0", "`timeout` is interpreted as a double instead of an integer.")],
        run: Run::Shard(bzpopmin),
        ..SORTED_SET
    },
];

const NOT_A_TIME: Error = Error::Line("ERR timeout is not a float or out of range");
const TOO_LONG: Error = Error::Line("ERR timeout is out of range");
const NEGATIVE: Error = Error::Line("ERR timeout is negative");

/// The timeout comes first in commands with `numkeys`, and last in the others.
fn is_time_first(spec: &Spec) -> bool {
    spec.keys.iter().any(|keys| keys.last == KeySpec::COUNTED)
}

/// The argument index of the timeout.
fn time_at(spec: &Spec, args: Args<'_>) -> usize {
    match spec.route {
        _ if is_time_first(spec) => 1,
        // Options may follow.
        Route::Keys(Steps::AwaitPass) => usize::from(spec.arity.unsigned_abs()) - 1,
        _ => args.len() - 1,
    }
}

/// The timeout of a command in milliseconds. 0 means forever.
///
/// # Errors
/// The timeout is invalid.
pub fn timeout(spec: &Spec, args: Args<'_>) -> Result<u64, Error> {
    if spec.route == Route::Keys(Steps::Streams) {
        return stream::wait::block_ms(args).ok_or(Error::Syntax);
    }
    let text = args.get(time_at(spec, args)).ok_or(Error::Syntax)?;
    let seconds = parse_f64(text).filter(|seconds| !seconds.is_nan()).ok_or(NOT_A_TIME)?;
    let ms = seconds * 1000.0;
    if ms > i64::MAX as f64 {
        return Err(TOO_LONG);
    }
    if ms < 0.0 {
        return Err(NEGATIVE);
    }
    Ok(ms.ceil() as u64)
}

/// Runs the non-blocking variant of a command. If that finds nothing, the client blocks.
fn run(
    shard: &mut Shard,
    call: &mut Call<'_>,
    command: impl FnOnce(&mut Shard, &mut Call<'_>) -> Result<bool, Error>,
) -> Result<(), Error> {
    if !is_time_first(call.spec) {
        timeout(call.spec, call.args)?;
    }
    let begin = call.reply.out.len();
    if !command(shard, call)? {
        call.reply.out.truncate(begin);
        call.reply.null_array();
        shard.waits = Some(timeout(call.spec, call.args)?);
    }
    Ok(())
}

fn blpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, |shard, call| list::pop::first_of(shard, call, true))
}

fn brpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, |shard, call| list::pop::first_of(shard, call, false))
}

fn blmove(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    // As in Redis, the list ends are validated before the timeout.
    list::pass::Pass::parse(call.spec, call.args)?;
    run(shard, call, list::pass::pass_on)
}

fn brpoplpush(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, list::pass::pass_on)
}

fn blmpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, |shard, call| list::pop::pop_many(shard, call, 2))
}

fn bzmpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, |shard, call| sorted_set::pop::pop_many(shard, call, 2))
}

fn bzpopmin(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, |shard, call| sorted_set::pop::first_of(shard, call, false))
}

fn bzpopmax(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run(shard, call, |shard, call| sorted_set::pop::first_of(shard, call, true))
}
