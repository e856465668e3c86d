//! Blocking commands for lists and sorted sets (`BLPOP`, `BZPOPMIN` and others). Stream reads can
//! block too ([`super::stream::wait`]).
//!
//! A handler pops what is available. If nothing is, it writes the timeout reply and records the
//! client's timeout ([`Shard::execute_with`]). The node (the server layer above the shards) holds
//! that reply back, and retries when a key is written. In a script or a transaction, the reply is
//! sent at once.
//!
//! Replies and errors match those of Redis.
//!
//! Replicas get the non-blocking command: `ReplEffect::Renamed` drops the timeout at index
//! `without`, `Popped` names only the key that was popped, and `ItemsMoved` sends a push and a pop.

use eagle_resp::{Args, parse_f64};

use super::{list, sorted_set, stream};
use crate::{
    call::Call,
    error::Error,
    shard::Shard,
    spec::{
        AclCategories, CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec,
        DeprecationInfo, KeyFlags, KeySpec, MultiKeyPlan, ReplEffect, TimeClass, ValueReads,
        WorkBound,
    },
};

/// Spec defaults for list commands.
const LIST_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::LIST,
    route: CommandRoute::Keys(MultiKeyPlan::BlockingPop),
    group: CommandGroup::List,
    ..CommandSpec::BLANK
};
/// Spec defaults for sorted set commands.
const SORTED_SET_DEFAULTS: CommandSpec = CommandSpec {
    categories: AclCategories::SORTEDSET,
    group: CommandGroup::SortedSet,
    ..LIST_DEFAULTS
};

pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "blmove",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Renamed { name: "LMOVE", without: 5 },
        syntax: "source destination {wherefrom: LEFT | RIGHT} {whereto: LEFT | RIGHT} \
                 timeout:double",
        arity: 6,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::BLOCKING),
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE), KeySpec::one(2, KeyFlags::RW_INSERT)],
        since: "6.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Like LMOVE, but waits up to a timeout while the source is empty.",
        route: CommandRoute::Keys(MultiKeyPlan::BlockingMove),
        value_reads: ValueReads::Planned(list::lmove::plan_move),
        run: CommandRunner::Shard(blmove),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "blmovem",
        work: WorkBound::Unbounded,
        repl_effect: ReplEffect::ItemsMoved,
        syntax: "source destination {wherefrom: LEFT | RIGHT} {whereto: LEFT | RIGHT} \
                 timeout:double [how-many: {selector: COUNT count | EXACTLY exactly:integer} \
                 {ordering: OBO | BULK}]",
        arity: -6,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::BLOCKING),
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE), KeySpec::one(2, KeyFlags::RW_INSERT)],
        since: "8.10.0",
        complexity: "O(N) for N moved elements",
        summary: "Like LMOVEM, but waits up to a timeout while the source has too few elements.",
        route: CommandRoute::Keys(MultiKeyPlan::BlockingMove),
        value_reads: ValueReads::Planned(list::lmove::plan_move),
        run: CommandRunner::Shard(blmove),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "blmpop",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Renamed { name: "LMPOP", without: 1 },
        syntax: "timeout:double numkeys key... {where: LEFT | RIGHT} [COUNT count]",
        arity: -5,
        flags: CommandFlags::BLOCKING.union(CommandFlags::WRITE).union(CommandFlags::MOVABLEKEYS),
        keys: &[KeySpec::counted(3, 1, KeyFlags::RW_ACCESS_DELETE)],
        since: "7.0.0",
        complexity: "O(K+N) for K keys and N popped elements",
        summary: "Like LMPOP, but waits up to a timeout while all lists are empty.",
        value_reads: ValueReads::Planned(list::pop::plan_pop_many),
        run: CommandRunner::Shard(blmpop),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "blpop",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Popped("LPOP"),
        syntax: "key... timeout:double",
        arity: -3,
        flags: CommandFlags::BLOCKING.union(CommandFlags::WRITE),
        keys: &[KeySpec { last: -2, ..KeySpec::rest(1, 1, KeyFlags::RW_ACCESS_DELETE) }],
        since: "2.0.0",
        complexity: "O(N) for N keys",
        summary: "Pops the head of the first non-empty list, waiting up to a timeout for one.",
        history: &[("6.0.0", "`timeout` can have a fraction of a second.")],
        value_reads: ValueReads::Planned(|value, _| list::pop::plan_pop(value, None, true)),
        run: CommandRunner::Shard(blpop),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "brpop",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Popped("RPOP"),
        syntax: "key... timeout:double",
        arity: -3,
        flags: CommandFlags::BLOCKING.union(CommandFlags::WRITE),
        keys: &[KeySpec { last: -2, ..KeySpec::rest(1, 1, KeyFlags::RW_ACCESS_DELETE) }],
        since: "2.0.0",
        complexity: "O(N) for N keys",
        summary: "Pops the tail of the first non-empty list, waiting up to a timeout for one.",
        history: &[("6.0.0", "`timeout` can have a fraction of a second.")],
        value_reads: ValueReads::Planned(|value, _| list::pop::plan_pop(value, None, false)),
        run: CommandRunner::Shard(brpop),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "brpoplpush",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Renamed { name: "RPOPLPUSH", without: 3 },
        syntax: "source destination timeout:double",
        arity: 4,
        flags: CommandFlags::WRITE_DENYOOM.union(CommandFlags::BLOCKING),
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE), KeySpec::one(2, KeyFlags::RW_INSERT)],
        since: "2.2.0",
        complexity: "O(1)",
        time_class: TimeClass::Constant,
        summary: "Like RPOPLPUSH, but waits up to a timeout while the source is empty.",
        history: &[("6.0.0", "`timeout` can have a fraction of a second.")],
        deprecated: Some(DeprecationInfo {
            since: "6.2.0",
            replaced_by: "`BLMOVE source destination RIGHT LEFT timeout`",
        }),
        route: CommandRoute::Keys(MultiKeyPlan::BlockingMove),
        value_reads: ValueReads::Planned(list::lmove::plan_move),
        run: CommandRunner::Shard(brpoplpush),
        ..LIST_DEFAULTS
    },
    CommandSpec {
        name: "bzmpop",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Renamed { name: "ZMPOP", without: 1 },
        syntax: "timeout:double numkeys key... {where: MIN | MAX} [COUNT count]",
        arity: -5,
        flags: CommandFlags::BLOCKING.union(CommandFlags::WRITE).union(CommandFlags::MOVABLEKEYS),
        keys: &[KeySpec::counted(3, 1, KeyFlags::RW_ACCESS_DELETE)],
        since: "7.0.0",
        complexity: "O(K+M*log(N)) for K keys, to pop M of N members",
        summary: "Like ZMPOP, but waits up to a timeout while all sorted sets are empty.",
        value_reads: ValueReads::Planned(sorted_set::pop::plan_pop_many),
        run: CommandRunner::Shard(bzmpop),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "bzpopmax",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Popped("ZPOPMAX"),
        syntax: "key... timeout:double",
        arity: -3,
        flags: CommandFlags::WRITE_FAST.union(CommandFlags::BLOCKING),
        keys: &[KeySpec { last: -2, ..KeySpec::rest(1, 1, KeyFlags::RW_ACCESS_DELETE) }],
        since: "5.0.0",
        complexity: "O(log(N)) for a sorted set of N members",
        summary: "Runs ZPOPMAX on the first non-empty key, waiting up to a timeout for one.",
        history: &[("6.0.0", "`timeout` can have a fraction of a second.")],
        value_reads: ValueReads::Planned(|value, _| sorted_set::pop::plan_pop(value, None, true)),
        run: CommandRunner::Shard(bzpopmax),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "bzpopmin",
        work: WorkBound::Arguments,
        repl_effect: ReplEffect::Popped("ZPOPMIN"),
        syntax: "key... timeout:double",
        arity: -3,
        flags: CommandFlags::WRITE_FAST.union(CommandFlags::BLOCKING),
        keys: &[KeySpec { last: -2, ..KeySpec::rest(1, 1, KeyFlags::RW_ACCESS_DELETE) }],
        since: "5.0.0",
        complexity: "O(log(N)) for a sorted set of N members",
        summary: "Runs ZPOPMIN on the first non-empty key, waiting up to a timeout for one.",
        history: &[("6.0.0", "`timeout` can have a fraction of a second.")],
        value_reads: ValueReads::Planned(|value, _| sorted_set::pop::plan_pop(value, None, false)),
        run: CommandRunner::Shard(bzpopmin),
        ..SORTED_SET_DEFAULTS
    },
];

const BAD_TIMEOUT: Error = Error::Message("ERR timeout is not a float or out of range");
const TOO_LONG: Error = Error::Message("ERR timeout is out of range");
const NEGATIVE: Error = Error::Message("ERR timeout is negative");

/// The timeout comes first in commands with `numkeys`, and last in the others.
fn is_timeout_first(spec: &CommandSpec) -> bool {
    spec.keys.iter().any(|keys| keys.last == KeySpec::AFTER_NUMKEYS)
}

/// The argument index of the timeout.
fn timeout_index(spec: &CommandSpec, args: Args<'_>) -> usize {
    match spec.route {
        _ if is_timeout_first(spec) => 1,
        // Options may follow.
        CommandRoute::Keys(MultiKeyPlan::BlockingMove) => {
            usize::from(spec.arity.unsigned_abs()) - 1
        }
        _ => args.len() - 1,
    }
}

/// The timeout of a command in milliseconds. 0 means forever.
///
/// # Errors
/// The timeout is invalid.
pub fn timeout(spec: &CommandSpec, args: Args<'_>) -> Result<u64, Error> {
    if spec.route == CommandRoute::Keys(MultiKeyPlan::Streams) {
        return stream::wait::block_ms(args).ok_or(Error::Syntax);
    }
    let text = args.get(timeout_index(spec, args)).ok_or(Error::Syntax)?;
    let seconds = parse_f64(text).filter(|seconds| !seconds.is_nan()).ok_or(BAD_TIMEOUT)?;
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
fn run_or_block(
    shard: &mut Shard,
    call: &mut Call<'_>,
    command: impl FnOnce(&mut Shard, &mut Call<'_>) -> Result<bool, Error>,
) -> Result<(), Error> {
    if !is_timeout_first(call.spec) {
        timeout(call.spec, call.args)?;
    }
    let reply_start = call.reply.out.len();
    if !command(shard, call)? {
        call.reply.out.truncate(reply_start);
        call.reply.null_array();
        shard.block_timeout = Some(timeout(call.spec, call.args)?);
    }
    Ok(())
}

fn blpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    // The flag is `is_left`.
    run_or_block(shard, call, |shard, call| list::pop::pop_first_nonempty(shard, call, true))
}

fn brpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_or_block(shard, call, |shard, call| list::pop::pop_first_nonempty(shard, call, false))
}

fn blmove(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    // As in Redis, the list ends are validated before the timeout.
    list::lmove::ListMove::parse(call.spec, call.args)?;
    run_or_block(shard, call, list::lmove::move_between_lists)
}

fn brpoplpush(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_or_block(shard, call, list::lmove::move_between_lists)
}

fn blmpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    // `numkeys` is argument 2, after the timeout.
    run_or_block(shard, call, |shard, call| list::pop::pop_many(shard, call, 2))
}

fn bzmpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_or_block(shard, call, |shard, call| sorted_set::pop::pop_many(shard, call, 2))
}

fn bzpopmin(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    // The flag is `is_max`.
    run_or_block(shard, call, |shard, call| sorted_set::pop::pop_first_nonempty(shard, call, false))
}

fn bzpopmax(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    run_or_block(shard, call, |shard, call| sorted_set::pop::pop_first_nonempty(shard, call, true))
}
