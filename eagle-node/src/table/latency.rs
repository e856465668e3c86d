//! Command metadata of LATENCY.

use eagle_shard::spec::{AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec};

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
    complexity: "See each subcommand.",
    summary: "Reports latency spikes and the durations of commands.",
    subcommands: SUBCOMMANDS,
    run: CommandRunner::Container,
    ..LATENCY
}];

pub(crate) const SUBCOMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "latency|doctor",
        audit: AuditRule::Never,
        summary: "Summarizes the recorded spikes, and suggests remedies.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|graph",
        audit: AuditRule::Never,
        syntax: "event:string",
        arity: 3,
        summary: "Draws an event's spikes as a bar chart in text.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|help",
        flags: CommandFlags::LOADING.union(CommandFlags::STALE),
        tips: &[],
        summary: "Describes the subcommands.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|histogram",
        audit: AuditRule::Never,
        syntax: "[command:string...]",
        arity: -2,
        since: "7.0.0",
        complexity: "O(N) for N reported commands",
        summary: "Counts the calls of commands by duration, in cumulative buckets.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|history",
        audit: AuditRule::Never,
        syntax: "event:string",
        arity: 3,
        summary: "Lists the time and duration of an event's spikes.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|latest",
        audit: AuditRule::Never,
        summary: "Shows each event's newest and longest spike.",
        ..LATENCY
    },
    CommandSpec {
        name: "latency|reset",
        syntax: "[event:string...]",
        arity: -2,
        tips: &["request_policy:all_nodes", "response_policy:agg_sum"],
        summary: "Forgets the spikes of the given events, or of all.",
        ..LATENCY
    },
];
