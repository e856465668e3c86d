//! Command metadata of LATENCY.

use eagle_shard::spec::{Flags, Group, Run, Spec};

pub(crate) const LATENCY: Spec = Spec {
    arity: 2,
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE),
    tips: &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"],
    group: Group::Server,
    since: "2.8.13",
    complexity: "O(1)",
    ..Spec::BLANK
};

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "latency",
    arity: -2,
    flags: Flags::empty(),
    tips: &[],
    complexity: "Depends on subcommand.",
    summary: "A container for latency diagnostics commands.",
    subcommands: SUBCOMMANDS,
    run: Run::Container,
    ..LATENCY
}];

pub(crate) const SUBCOMMANDS: &[Spec] = &[
    Spec {
        name: "latency|doctor",
        summary: "Returns a human-readable latency analysis report.",
        ..LATENCY
    },
    Spec {
        name: "latency|graph",
        syntax: "event:string",
        arity: 3,
        summary: "Returns a latency graph for an event.",
        ..LATENCY
    },
    Spec {
        name: "latency|help",
        flags: Flags::LOADING.union(Flags::STALE),
        tips: &[],
        summary: "Returns helpful text about the different subcommands.",
        ..LATENCY
    },
    Spec {
        name: "latency|histogram",
        syntax: "[command:string...]",
        arity: -2,
        since: "7.0.0",
        complexity: "O(N) where N is the number of commands with latency information being \
                     retrieved.",
        summary: "Returns the cumulative distribution of latencies of a subset or all commands.",
        ..LATENCY
    },
    Spec {
        name: "latency|history",
        syntax: "event:string",
        arity: 3,
        summary: "Returns timestamp-latency samples for an event.",
        ..LATENCY
    },
    Spec {
        name: "latency|latest",
        summary: "Returns the latest latency samples for all events.",
        ..LATENCY
    },
    Spec {
        name: "latency|reset",
        syntax: "[event:string...]",
        arity: -2,
        tips: &["request_policy:all_nodes", "response_policy:agg_sum"],
        summary: "Resets the latency data for one or more events.",
        ..LATENCY
    },
];
