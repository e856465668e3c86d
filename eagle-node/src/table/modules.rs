//! Command metadata of MODULE.

use eagle_shard::spec::{AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec};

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
    complexity: "See each subcommand.",
    summary: "Describes the built-in modules.",
    subcommands: &[
        CommandSpec {
            name: "module|help",
            flags: CommandFlags::LOADING.union(CommandFlags::STALE),
            since: "5.0.0",
            summary: "Describes the subcommands.",
            ..MODULE
        },
        CommandSpec {
            name: "module|list",
            audit: AuditRule::Never,
            flags: CommandFlags::ADMIN.union(CommandFlags::NOSCRIPT),
            tips: &["nondeterministic_output_order"],
            complexity: "O(N) for N modules",
            summary: "Names the built-in modules and their versions.",
            ..MODULE
        },
    ],
    run: CommandRunner::Container,
    ..MODULE
}];
