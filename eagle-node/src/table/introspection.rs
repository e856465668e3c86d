//! Command metadata of COMMAND.

use eagle_shard::spec::{Categories, Flags, Group, Spec};

pub(crate) const COMMAND: Spec = Spec {
    flags: Flags::LOADING.union(Flags::STALE),
    categories: Categories::CONNECTION,
    group: Group::Server,
    ..Spec::BLANK
};

pub(crate) const ANY_ORDER: &[&str] = &["nondeterministic_output_order"];

pub(crate) const EACH_NAMED: &str = "O(N) where N is the number of commands to look up";

pub(crate) const EACH_ARGUMENT: &str = "O(N) where N is the number of arguments to the command";

pub(crate) const EACH_COMMAND: &str = "O(N) where N is the total number of commands";

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "command",
    arity: -1,
    tips: ANY_ORDER,
    since: "2.8.13",
    complexity: EACH_COMMAND,
    summary: "Returns detailed information about all commands.",
    subcommands: SUBCOMMANDS,
    ..COMMAND
}];

pub(crate) const SUBCOMMANDS: &[Spec] = &[
    Spec {
        name: "command|count",
        arity: 2,
        since: "2.8.13",
        complexity: "O(1)",
        summary: "Returns a count of commands.",
        ..COMMAND
    },
    Spec {
        name: "command|docs",
        syntax: "[command-name...]",
        arity: -2,
        tips: ANY_ORDER,
        since: "7.0.0",
        complexity: EACH_NAMED,
        summary: "Returns documentary information about one, multiple or all commands.",
        ..COMMAND
    },
    Spec {
        name: "command|getkeys",
        syntax: "command [arg...]",
        arity: -3,
        since: "2.8.13",
        complexity: EACH_ARGUMENT,
        summary: "Extracts the key names from an arbitrary command.",
        ..COMMAND
    },
    Spec {
        name: "command|getkeysandflags",
        syntax: "command [arg...]",
        arity: -3,
        since: "7.0.0",
        complexity: EACH_ARGUMENT,
        summary: "Extracts the key names and access flags for an arbitrary command.",
        ..COMMAND
    },
    Spec {
        name: "command|help",
        arity: 2,
        since: "5.0.0",
        complexity: "O(1)",
        summary: "Returns helpful text about the different subcommands.",
        ..COMMAND
    },
    Spec {
        name: "command|info",
        syntax: "[command-name...]",
        arity: -2,
        tips: ANY_ORDER,
        since: "2.8.13",
        complexity: EACH_NAMED,
        summary: "Returns information about one, multiple or all commands.",
        history: &[("7.0.0", "Allowed to be called with no argument to get info on all commands.")],
        ..COMMAND
    },
    Spec {
        name: "command|list",
        syntax: "[FILTERBY {filterby: MODULE module-name | ACLCAT category | PATTERN pattern}]",
        arity: -2,
        tips: ANY_ORDER,
        since: "7.0.0",
        complexity: EACH_COMMAND,
        summary: "Returns a list of command names.",
        ..COMMAND
    },
];
