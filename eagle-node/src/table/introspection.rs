//! Command metadata of COMMAND.

use eagle_shard::spec::{AclCategories, CommandFlags, CommandGroup, CommandSpec};

pub(crate) const COMMAND: CommandSpec = CommandSpec {
    flags: CommandFlags::LOADING.union(CommandFlags::STALE),
    categories: AclCategories::CONNECTION,
    group: CommandGroup::Server,
    ..CommandSpec::BLANK
};

pub(crate) const ANY_ORDER: &[&str] = &["nondeterministic_output_order"];

pub(crate) const EACH_NAMED: &str = "O(N) where N is the number of commands to look up";

pub(crate) const EACH_ARGUMENT: &str = "O(N) where N is the number of arguments to the command";

pub(crate) const EACH_COMMAND: &str = "O(N) where N is the total number of commands";

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "command",
    arity: -1,
    tips: ANY_ORDER,
    since: "2.8.13",
    complexity: EACH_COMMAND,
    summary: "Returns detailed information about all commands.",
    subcommands: SUBCOMMANDS,
    ..COMMAND
}];

pub(crate) const SUBCOMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "command|count",
        arity: 2,
        since: "2.8.13",
        complexity: "O(1)",
        summary: "Returns a count of commands.",
        ..COMMAND
    },
    CommandSpec {
        name: "command|docs",
        syntax: "[command-name...]",
        arity: -2,
        tips: ANY_ORDER,
        since: "7.0.0",
        complexity: EACH_NAMED,
        summary: "Returns documentary information about one, multiple or all commands.",
        ..COMMAND
    },
    CommandSpec {
        name: "command|getkeys",
        syntax: "command [arg...]",
        arity: -3,
        since: "2.8.13",
        complexity: EACH_ARGUMENT,
        summary: "Extracts the key names from an arbitrary command.",
        ..COMMAND
    },
    CommandSpec {
        name: "command|getkeysandflags",
        syntax: "command [arg...]",
        arity: -3,
        since: "7.0.0",
        complexity: EACH_ARGUMENT,
        summary: "Extracts the key names and access flags for an arbitrary command.",
        ..COMMAND
    },
    CommandSpec {
        name: "command|help",
        arity: 2,
        since: "5.0.0",
        complexity: "O(1)",
        summary: "Returns helpful text about the different subcommands.",
        ..COMMAND
    },
    CommandSpec {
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
    CommandSpec {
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
