//! Command metadata of MEMORY.

use eagle_shard::{
    command::memory::usage,
    spec::{Flags, Group, KeyFlags, KeySpec, Route, Run, Spec, Steps},
};

pub(crate) const MEMORY: Spec =
    Spec { group: Group::Server, arity: 2, since: "4.0.0", ..Spec::BLANK };

pub(crate) const COULD_BE_SLOW: &str = "Depends on how much memory is allocated, could be slow";

pub(crate) const OWN: &[&str] =
    &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"];

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "memory",
    arity: -2,
    complexity: "Depends on subcommand.",
    summary: "A container for memory diagnostics commands.",
    subcommands: &[
        Spec {
            name: "memory|doctor",
            tips: OWN,
            complexity: "O(1)",
            summary: "Outputs a memory problems report.",
            ..MEMORY
        },
        Spec {
            name: "memory|help",
            flags: Flags::LOADING.union(Flags::STALE),
            complexity: "O(1)",
            summary: "Returns helpful text about the different subcommands.",
            ..MEMORY
        },
        Spec {
            name: "memory|malloc-stats",
            tips: OWN,
            complexity: COULD_BE_SLOW,
            summary: "Returns the allocator statistics.",
            ..MEMORY
        },
        Spec {
            name: "memory|purge",
            tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
            complexity: COULD_BE_SLOW,
            summary: "Asks the allocator to release memory.",
            ..MEMORY
        },
        Spec {
            name: "memory|stats",
            tips: OWN,
            complexity: "O(1)",
            summary: "Returns details about memory usage.",
            ..MEMORY
        },
        Spec {
            name: "memory|usage",
            syntax: "key [SAMPLES count]",
            arity: -3,
            flags: Flags::READONLY,
            keys: &[KeySpec::one(2, KeyFlags::RO)],
            route: Route::Keys(Steps::Single),
            complexity: "O(N) where N is the number of samples.",
            summary: "Estimates the memory usage of a key.",
            run: Run::Shard(usage),
            ..MEMORY
        },
    ],
    run: Run::Container,
    ..MEMORY
}];
