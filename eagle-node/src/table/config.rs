//! Command metadata of CONFIG.

use eagle_shard::spec::{Flags, Group, Run, Secrets, Spec};

pub(crate) const CONFIG: Spec = Spec {
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE),
    group: Group::Server,
    complexity: "O(1)",
    ..Spec::BLANK
};

pub(crate) const EACH_DIRECTIVE: &str =
    "O(N) when N is the number of configuration parameters provided";

/// Tips for a command that must run on every node of a cluster.
pub(crate) const EVERYWHERE: &[&str] =
    &["request_policy:all_nodes", "response_policy:all_succeeded"];

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "config",
    arity: -2,
    flags: Flags::empty(),
    since: "2.0.0",
    complexity: "Depends on subcommand.",
    summary: "A container for server configuration commands.",
    subcommands: SUBCOMMANDS,
    run: Run::Container,
    ..CONFIG
}];

pub(crate) const SUBCOMMANDS: &[Spec] = &[
    Spec {
        name: "config|get",
        syntax: "parameter...",
        arity: -3,
        since: "2.0.0",
        complexity: EACH_DIRECTIVE,
        summary: "Returns the effective values of configuration parameters.",
        history: &[("7.0.0", "Added the ability to pass multiple pattern parameters in one call")],
        ..CONFIG
    },
    Spec {
        name: "config|help",
        arity: 2,
        flags: Flags::LOADING.union(Flags::STALE),
        since: "5.0.0",
        summary: "Returns helpful text about the different subcommands.",
        ..CONFIG
    },
    Spec {
        name: "config|resetstat",
        arity: 2,
        tips: EVERYWHERE,
        since: "2.0.0",
        summary: "Resets the server's statistics.",
        ..CONFIG
    },
    Spec {
        name: "config|rewrite",
        arity: 2,
        tips: EVERYWHERE,
        since: "2.8.0",
        summary: "Persists the effective configuration to file.",
        ..CONFIG
    },
    Spec {
        name: "config|set",
        secrets: Secrets::Settings,
        syntax: "{data: parameter value}...",
        arity: -4,
        tips: EVERYWHERE,
        since: "2.0.0",
        complexity: EACH_DIRECTIVE,
        summary: "Sets configuration parameters in-flight.",
        history: &[("7.0.0", "Added the ability to set multiple parameters in one call.")],
        ..CONFIG
    },
];
