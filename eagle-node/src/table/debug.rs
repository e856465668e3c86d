//! Command metadata of DEBUG.

use eagle_shard::spec::{AuditRule, CommandFlags, CommandGroup, CommandSpec};

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "debug",
    audit: AuditRule::FirstArgs(1),
    arity: -2,
    flags: CommandFlags::ADMIN
        .union(CommandFlags::NOSCRIPT)
        .union(CommandFlags::LOADING)
        .union(CommandFlags::STALE),
    group: CommandGroup::Server,
    since: "1.0.0",
    complexity: "See each subcommand.",
    summary: "Inspects internals and injects faults, for tests.",
    // Marked as `syscmd` in `COMMAND DOCS`.
    is_internal: true,
    ..CommandSpec::BLANK
}];
