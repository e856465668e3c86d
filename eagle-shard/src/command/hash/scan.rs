//! `HSCAN` and `HRANDFIELD`. The shared implementation is in `entries`.

use super::{super::entries, HASH_DEFAULTS};
use crate::{
    call::Call,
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
        name: "hrandfield",
        work: WorkBound::Offload(entries::estimate_random),
        syntax: "key [options: count [WITHVALUES]]",
        arity: -2,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "6.2.0",
        complexity: "O(N) for a sample of size N",
        summary: "Samples hash fields at random, with their values on request.",
        // A negative count can make the reply arbitrarily long, so the server may sample in
        // batches.
        route: CommandRoute::Keys(MultiKeyPlan::RandomFields),
        value_reads: ValueReads::Planned(entries::plan_random),
        run: CommandRunner::Shard(hrandfield),
        ..HASH_DEFAULTS
    },
    CommandSpec {
        name: "hscan",
        work: WorkBound::Arguments,
        syntax: "key cursor [MATCH pattern] [COUNT count] [NOVALUES@7.4.0]",
        arity: -3,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        tips: &["nondeterministic_output"],
        since: "2.8.0",
        complexity: "O(1) per batch of a fixed size, and O(N) to scan all N elements",
        time_class: TimeClass::NearlyConstant,
        summary: "Returns a batch of hash fields, and the cursor for the next batch.",
        value_reads: ValueReads::Planned(entries::plan_scan),
        run: CommandRunner::Shard(hscan),
        ..HASH_DEFAULTS
    },
];

fn hscan(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    entries::scan(shard, call, &value::HASH)
}

fn hrandfield(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    entries::random(shard, call, &value::HASH)
}
