//! Command metadata of MEMORY.

use eagle_shard::{
    command::memory::{plan_usage, usage},
    spec::{
        CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec,
        MultiKeyPlan, ValueReads,
    },
};

pub(crate) const MEMORY: CommandSpec =
    CommandSpec { group: CommandGroup::Server, arity: 2, since: "4.0.0", ..CommandSpec::BLANK };

pub(crate) const COULD_BE_SLOW: &str = "Depends on how much memory is allocated, could be slow";

pub(crate) const PER_SHARD_TIPS: &[&str] =
    &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"];

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "memory",
    arity: -2,
    complexity: "Depends on subcommand.",
    summary: "A container for memory diagnostics commands.",
    subcommands: &[
        CommandSpec {
            name: "memory|doctor",
            tips: PER_SHARD_TIPS,
            complexity: "O(1)",
            summary: "Outputs a memory problems report.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|help",
            flags: CommandFlags::LOADING.union(CommandFlags::STALE),
            complexity: "O(1)",
            summary: "Returns helpful text about the different subcommands.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|malloc-stats",
            tips: PER_SHARD_TIPS,
            complexity: COULD_BE_SLOW,
            summary: "Returns the allocator statistics.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|purge",
            tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
            complexity: COULD_BE_SLOW,
            summary: "Asks the allocator to release memory.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|stats",
            tips: PER_SHARD_TIPS,
            complexity: "O(1)",
            summary: "Returns details about memory usage.",
            ..MEMORY
        },
        CommandSpec {
            name: "memory|usage",
            syntax: "key [SAMPLES count]",
            arity: -3,
            flags: CommandFlags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO)],
            // Unlike the others, it runs on the shard that owns its one key.
            route: CommandRoute::Keys(MultiKeyPlan::Single),
            complexity: "O(N) where N is the number of samples.",
            summary: "Estimates the memory usage of a key.",
            value_reads: ValueReads::Planned(plan_usage),
            run: CommandRunner::Shard(usage),
            ..MEMORY
        },
    ],
    run: CommandRunner::Container,
    ..MEMORY
}];
