//! Command metadata of HOTKEYS.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` and `[name: ...]` are named
//! groups, and `word:type` gives a type.

use eagle_shard::spec::{AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec};

pub(crate) const HOTKEYS: CommandSpec = CommandSpec {
    arity: 2,
    flags: CommandFlags::ADMIN.union(CommandFlags::NOSCRIPT),
    group: CommandGroup::Server,
    since: "8.6.0",
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "hotkeys",
    arity: -2,
    flags: CommandFlags::empty(),
    complexity: "See each subcommand.",
    summary: "Finds the keys that cost the most time or traffic.",
    subcommands: &[
        CommandSpec {
            name: "hotkeys|get",
            audit: AuditRule::Never,
            complexity: "O(N) for N reported keys",
            summary: "Reports the costliest keys since HOTKEYS START.",
            ..HOTKEYS
        },
        CommandSpec {
            name: "hotkeys|help",
            flags: CommandFlags::LOADING.union(CommandFlags::STALE),
            summary: "Describes the subcommands.",
            ..HOTKEYS
        },
        CommandSpec {
            name: "hotkeys|reset",
            summary: "Discards the results of a stopped measurement.",
            ..HOTKEYS
        },
        CommandSpec {
            name: "hotkeys|start",
            syntax: "{metrics: METRICS count:integer [CPU] [NET]} [COUNT k:integer] [DURATION \
                     seconds:integer] [SAMPLE ratio:integer] [{slots: SLOTS count:integer \
                     slot:integer...}]",
            arity: -4,
            summary: "Begins to measure the cost of commands by key.",
            ..HOTKEYS
        },
        CommandSpec {
            name: "hotkeys|stop",
            summary: "Ends the measurement and keeps its results.",
            ..HOTKEYS
        },
    ],
    run: CommandRunner::Container,
    ..HOTKEYS
}];
