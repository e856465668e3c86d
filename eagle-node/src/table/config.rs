//! Command metadata of CONFIG.

use eagle_shard::spec::{
    AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec, SecretArgs,
};

pub(crate) const CONFIG: CommandSpec = CommandSpec {
    flags: CommandFlags::ADMIN
        .union(CommandFlags::NOSCRIPT)
        .union(CommandFlags::LOADING)
        .union(CommandFlags::STALE),
    group: CommandGroup::Server,
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

pub(crate) const EACH_DIRECTIVE: &str = "O(N) for N arguments";

/// Tips for a command that must run on every node of a cluster.
pub(crate) const ALL_NODES: &[&str] =
    &["request_policy:all_nodes", "response_policy:all_succeeded"];

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "config",
    arity: -2,
    flags: CommandFlags::empty(),
    since: "2.0.0",
    complexity: "See each subcommand.",
    summary: "Reads, changes and saves the directives.",
    subcommands: SUBCOMMANDS,
    run: CommandRunner::Container,
    ..CONFIG
}];

pub(crate) const SUBCOMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "config|get",
        audit: AuditRule::Never,
        syntax: "parameter...",
        arity: -3,
        since: "2.0.0",
        complexity: EACH_DIRECTIVE,
        summary: "Returns the directives that match glob patterns, with their values.",
        history: &[("7.0.0", "Accepts several patterns.")],
        ..CONFIG
    },
    CommandSpec {
        name: "config|help",
        arity: 2,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE),
        since: "5.0.0",
        summary: "Describes the subcommands.",
        ..CONFIG
    },
    CommandSpec {
        name: "config|resetstat",
        arity: 2,
        tips: ALL_NODES,
        since: "2.0.0",
        summary: "Sets the counters of INFO back to zero.",
        ..CONFIG
    },
    CommandSpec {
        name: "config|rewrite",
        arity: 2,
        tips: ALL_NODES,
        since: "2.8.0",
        summary: "Updates the configuration file to match the running server.",
        ..CONFIG
    },
    CommandSpec {
        name: "config|set",
        audit: AuditRule::Settings,
        // The values of directives that hold passwords are redacted in logs.
        secret_args: SecretArgs::Settings,
        syntax: "{data: parameter value}...",
        arity: -4,
        tips: ALL_NODES,
        since: "2.0.0",
        complexity: EACH_DIRECTIVE,
        summary: "Changes directives without a restart: all that are given, or none.",
        history: &[("7.0.0", "Accepts several directives.")],
        ..CONFIG
    },
];
