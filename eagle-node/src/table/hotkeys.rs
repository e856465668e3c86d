//! Command metadata of HOTKEYS.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` and `[name: ...]` are named
//! groups, and `word:type` gives a type.

use eagle_shard::spec::{CommandFlags, CommandGroup, CommandRunner, CommandSpec};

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
    complexity: "Depends on subcommand.",
    summary: "A container for hotkeys tracking commands.",
    subcommands: &[
        CommandSpec {
            name: "hotkeys|get",
            complexity: "O(K) where K is the number of hotkeys returned.",
            summary: "Returns lists of top K hotkeys depending on metrics chosen in HOTKEYS START \
                      command.",
            ..HOTKEYS
        },
        CommandSpec {
            name: "hotkeys|help",
            flags: CommandFlags::LOADING.union(CommandFlags::STALE),
            summary: "Returns helpful text about the different subcommands.",
            ..HOTKEYS
        },
        CommandSpec {
            name: "hotkeys|reset",
            summary: "Release the resources used for hotkey tracking.",
            ..HOTKEYS
        },
        CommandSpec {
            name: "hotkeys|start",
            syntax: "{metrics: METRICS count:integer [CPU] [NET]} [COUNT k:integer] [DURATION \
                     seconds:integer] [SAMPLE ratio:integer] [{slots: SLOTS count:integer \
                     slot:integer...}]",
            arity: -4,
            summary: "Starts hotkeys tracking.",
            ..HOTKEYS
        },
        CommandSpec { name: "hotkeys|stop", summary: "Stops hotkeys tracking.", ..HOTKEYS },
    ],
    run: CommandRunner::Container,
    ..HOTKEYS
}];
