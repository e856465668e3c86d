//! Command metadata of MEMORY.

use eagle_shard::{
    command::memory::{plan_usage, usage},
    spec::{
        CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec,
        MultiKeyPlan, ValueReads, WorkBound,
    },
};

pub(crate) const MEMORY: CommandSpec =
    CommandSpec { group: CommandGroup::Server, arity: 2, since: "4.0.0", ..CommandSpec::BLANK };

pub(crate) const COULD_BE_SLOW: &str = "Grows with the memory in use";

pub(crate) const PER_SHARD_TIPS: &[&str] =
    &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"];

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "memory",
    arity: -2,
    complexity: "See each subcommand.",
    summary: "Reports and reclaims memory.",
    subcommands: &[
        CommandSpec {
            name: "memory|doctor",
            tips: PER_SHARD_TIPS,
            complexity: "O(1)",
            summary: "Looks for wasted memory, and suggests remedies.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|help",
            flags: CommandFlags::LOADING.union(CommandFlags::STALE),
            complexity: "O(1)",
            summary: "Describes the subcommands.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|malloc-stats",
            tips: PER_SHARD_TIPS,
            complexity: COULD_BE_SLOW,
            summary: "Describes the allocated memory as text.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|purge",
            tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
            complexity: COULD_BE_SLOW,
            summary: "Returns free memory to the operating system.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|stats",
            tips: PER_SHARD_TIPS,
            complexity: "O(1)",
            summary: "Breaks down the server's memory by purpose.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|usage",
            work: WorkBound::Unbounded,
            syntax: "key [SAMPLES count]",
            arity: -3,
            flags: CommandFlags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO)],
            // Unlike the others, it runs on the shard that owns its one key.
            route: CommandRoute::Keys(MultiKeyPlan::Single),
            complexity: "O(N) for N sampled elements",
            summary: "Tells about how many bytes a key and its value take.",
            value_reads: ValueReads::Planned(plan_usage),
            run: CommandRunner::Shard(usage),
            ..MEMORY
        },
    ],
    run: CommandRunner::Container,
    ..MEMORY
}];
