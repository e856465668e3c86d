//! Command metadata of LATENCY.

use eagle_shard::spec::{CommandFlags, CommandGroup, CommandRunner, CommandSpec};

pub(crate) const LATENCY: CommandSpec = CommandSpec {
    arity: 2,
    flags: CommandFlags::ADMIN
        .union(CommandFlags::NOSCRIPT)
        .union(CommandFlags::LOADING)
        .union(CommandFlags::STALE),
    tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
    group: CommandGroup::Server,
    since: "2.8.13",
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "latency",
    arity: -2,
    flags: CommandFlags::empty(),
    tips: &[],
    complexity: "Depends on subcommand.",
    summary: "A container for latency diagnostics commands.",
    subcommands: SUBCOMMANDS,
    run: CommandRunner::Container,
    ..LATENCY
}];

pub(crate) const SUBCOMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "latency|doctor",
        summary: "Returns a human-readable latency analysis report.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|graph",
        syntax: "event:string",
        arity: 3,
        summary: "Returns a latency graph for an event.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|help",
        flags: CommandFlags::LOADING.union(CommandFlags::STALE),
        tips: &[],
        summary: "Returns helpful text about the different subcommands.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|histogram",
        syntax: "[command:string...]",
        arity: -2,
        since: "7.0.0",
        complexity: "O(N) where N is the number of commands with latency information being \
                     retrieved.",
        summary: "Returns the cumulative distribution of latencies of a subset or all commands.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|history",
        syntax: "event:string",
        arity: 3,
        summary: "Returns timestamp-latency samples for an event.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|latest",
        summary: "Returns the latest latency samples for all events.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|reset",
        syntax: "[event:string...]",
        arity: -2,
        tips: &["request_policy:all_nodes", "response_policy:agg_sum"],
        summary: "Resets the latency data for one or more events.",
        ..LATENCY
    },
];
