//! Command metadata of INFO, SHUTDOWN and other server commands.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` is a named group, `:type`
//! gives a type, and `@` the version that added an argument.

use eagle_shard::spec::{
    AclCategories, AuditRule, CommandFlags, CommandGroup, CommandSpec, TimeClass,
};

pub(crate) const SERVER: CommandSpec =
    CommandSpec { group: CommandGroup::Server, complexity: "O(1)", ..CommandSpec::BLANK };

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "info",
        syntax: "[section...]",
        time_class: TimeClass::Constant,
        arity: -1,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE),
        categories: AclCategories::DANGEROUS,
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        since: "1.0.0",
        summary: "Reports the server's state and counters, by section.",
        history: &[("7.0.0", "Accepts several sections.")],
        ..SERVER
    },
    LOLWUT,
    CommandSpec {
        name: "shutdown",
        audit: AuditRule::Shutdown,
        syntax: "[abort-selector: {save-selector-block: [save-selector: NOSAVE | SAVE] [NOW@7.0.0] \
                 [FORCE@7.0.0]} | ABORT@7.0.0]",
        arity: -1,
        flags: CommandFlags::ADMIN
            .union(CommandFlags::NOSCRIPT)
            .union(CommandFlags::LOADING)
            .union(CommandFlags::STALE)
            .union(CommandFlags::NO_MULTI)
            .union(CommandFlags::ALLOW_BUSY),
        since: "1.0.0",
        complexity: "O(1), or O(N) with a final snapshot of N keys",
        summary: "Stops the server, after a final snapshot if one is configured or requested.",
        history: &[("7.0.0", "Accepts `ABORT`, `FORCE` and `NOW`.")],
        ..SERVER
    },
    CommandSpec {
        name: "time",
        arity: 1,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE).union(CommandFlags::FAST),
        tips: &["nondeterministic_output"],
        since: "2.6.0",
        summary: "Reads the server's clock, as Unix seconds and microseconds.",
        ..SERVER
    },
];

const LOLWUT: CommandSpec = CommandSpec {
    name: "lolwut",
    syntax: "[VERSION version:integer]",
    arity: -1,
    flags: CommandFlags::READ_FAST,
    group: CommandGroup::Server,
    since: "5.0.0",
    complexity: "",
    summary: "Draws a picture, followed by the server's version.",
    ..CommandSpec::BLANK
};
