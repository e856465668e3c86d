//! Command metadata of MODULE.

use eagle_shard::spec::{CommandFlags, CommandGroup, CommandRunner, CommandSpec};

pub(crate) const MODULE: CommandSpec = CommandSpec {
    arity: 2,
    group: CommandGroup::Server,
    since: "4.0.0",
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "module",
    arity: -2,
    complexity: "Depends on subcommand.",
    summary: "A container for module commands.",
    subcommands: &[
        CommandSpec {
            name: "module|help",
            flags: CommandFlags::LOADING.union(CommandFlags::STALE),
            since: "5.0.0",
            summary: "Returns helpful text about the different subcommands.",
            ..MODULE
        },
        CommandSpec {
            name: "module|list",
            flags: CommandFlags::ADMIN.union(CommandFlags::NOSCRIPT),
            tips: &["nondeterministic_output_order"],
            complexity: "O(N) where N is the number of loaded modules.",
            summary: "Returns all loaded modules.",
            ..MODULE
        },
    ],
    run: CommandRunner::Container,
    ..MODULE
}];
