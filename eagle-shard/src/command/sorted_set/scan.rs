//! `ZSCAN` and `ZRANDMEMBER`. The shared implementation is in `entries`.

use super::SORTED_SET_DEFAULTS;
use crate::{
    call::Call,
    command::entries,
    error::Error,
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, MultiKeyPlan,
        TimeClass, ValueReads, WorkBound,
    },
    value,
};

pub(in crate::command) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "zrandmember",
        work: WorkBound::Offload(entries::estimate_random),
        syntax: "key [options: count [WITHSCORES]]",
        arity: -2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "6.2.0",
        complexity: "O(N) for a sample of size N",
        summary: "Samples members of a sorted set at random, with their scores on request.",
        // A negative count can make the reply arbitrarily long, so the server may sample in
        // batches.
        route: CommandRoute::Keys(MultiKeyPlan::RandomFields),
        value_reads: ValueReads::Planned(entries::plan_random),
        run: CommandRunner::Shard(zrandmember),
        ..SORTED_SET_DEFAULTS
    },
    CommandSpec {
        name: "zscan",
        work: WorkBound::Arguments,
        syntax: "key cursor [MATCH pattern] [COUNT count]",
        arity: -3,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "2.8.0",
        complexity: "O(1) per batch of a fixed size, and O(N) to scan all N elements",
        time_class: TimeClass::NearlyConstant,
        summary: "Returns a batch of sorted set members, and the cursor for the next batch.",
        history: &[("8.0.0", "The reply can omit the scores.")],
        value_reads: ValueReads::Planned(entries::plan_scan),
        run: CommandRunner::Shard(zscan),
        ..SORTED_SET_DEFAULTS
    },
];

fn zscan(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    entries::scan(shard, call, &value::SORTED_SET)
}

fn zrandmember(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    entries::random(shard, call, &value::SORTED_SET)
}
