//! Command metadata of HOTKEYS.

use eagle_shard::spec::{Flags, Group, Run, Spec};

pub(crate) const HOTKEYS: Spec = Spec {
    arity: 2,
    flags: Flags::ADMIN.union(Flags::NOSCRIPT),
    group: Group::Server,
    since: "8.6.0",
    complexity: "O(1)",
    ..Spec::BLANK
};

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "hotkeys",
    arity: -2,
    flags: Flags::empty(),
    complexity: "Depends on subcommand.",
    summary: "A container for hotkeys tracking commands.",
    subcommands: &[
        Spec {
            name: "hotkeys|get",
            complexity: "O(K) where K is the number of hotkeys returned.",
            summary: "Returns lists of top K hotkeys depending on metrics chosen in HOTKEYS START \
                      command.",
            ..HOTKEYS
        },
        Spec {
            name: "hotkeys|help",
            flags: Flags::LOADING.union(Flags::STALE),
            summary: "Returns helpful text about the different subcommands.",
            ..HOTKEYS
        },
        Spec {
            name: "hotkeys|reset",
            summary: "Release the resources used for hotkey tracking.",
            ..HOTKEYS
        },
        Spec {
            name: "hotkeys|start",
            syntax: "{metrics: METRICS count:integer [CPU] [NET]} [COUNT k:integer] [DURATION \
                     seconds:integer] [SAMPLE ratio:integer] [{slots: SLOTS count:integer \
                     slot:integer...}]",
            arity: -4,
            summary: "Starts hotkeys tracking.",
            ..HOTKEYS
        },
        Spec { name: "hotkeys|stop", summary: "Stops hotkeys tracking.", ..HOTKEYS },
    ],
    run: Run::Container,
    ..HOTKEYS
}];
