//! Command metadata of INFO, SHUTDOWN and other server commands.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` is a named group, `:type`
//! gives a type, and `@` the version that added an argument.

use eagle_shard::spec::{AclCategories, CommandFlags, CommandGroup, CommandSpec};

pub(crate) const SERVER: CommandSpec =
    CommandSpec { group: CommandGroup::Server, complexity: "O(1)", ..CommandSpec::BLANK };

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "info",
        syntax: "[section...]",
        arity: -1,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE),
        categories: AclCategories::DANGEROUS,
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        since: "1.0.0",
        summary: "Returns information and statistics about the server.",
        history: &[("7.0.0", "Added support for taking multiple section arguments.")],
        ..SERVER
    },
    LOLWUT,
    CommandSpec {
        name: "shutdown",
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
        complexity: "O(N) when saving, where N is the total number of keys in all databases when \
                     saving data, otherwise O(1)",
        summary: "Synchronously saves the database(s) to disk and shuts down the server.",
        history: &[("7.0.0", "Added the `NOW`, `FORCE` and `ABORT` modifiers.")],
        ..SERVER
    },
    CommandSpec {
        name: "time",
        arity: 1,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE).union(CommandFlags::FAST),
        tips: &["nondeterministic_output"],
        since: "2.6.0",
        summary: "Returns the server time.",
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
    summary: "Displays computer art and the Redis version",
    ..CommandSpec::BLANK
};
