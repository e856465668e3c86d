//! Command metadata of INFO, SHUTDOWN and other server commands.

use eagle_shard::spec::{Categories, Flags, Group, Spec};

pub(crate) const SERVER: Spec = Spec { group: Group::Server, complexity: "O(1)", ..Spec::BLANK };

pub(crate) const ROWS: &[Spec] = &[
    Spec {
        name: "info",
        syntax: "[section...]",
        arity: -1,
        flags: Flags::LOADING.union(Flags::STALE),
        categories: Categories::DANGEROUS,
        tips: &["nondeterministic_output", "request_policy:all_shards", "response_policy:special"],
        since: "1.0.0",
        summary: "Returns information and statistics about the server.",
        history: &[("7.0.0", "Added support for taking multiple section arguments.")],
        ..SERVER
    },
    LOLWUT,
    Spec {
        name: "shutdown",
        syntax: "[abort-selector: {save-selector-block: [save-selector: NOSAVE | SAVE] [NOW@7.0.0] \
                 [FORCE@7.0.0]} | ABORT@7.0.0]",
        arity: -1,
        flags: Flags::ADMIN
            .union(Flags::NOSCRIPT)
            .union(Flags::LOADING)
            .union(Flags::STALE)
            .union(Flags::NO_MULTI)
            .union(Flags::ALLOW_BUSY),
        since: "1.0.0",
        complexity: "O(N) when saving, where N is the total number of keys in all databases when \
                     saving data, otherwise O(1)",
        summary: "Synchronously saves the database(s) to disk and shuts down the server.",
        history: &[("7.0.0", "Added the `NOW`, `FORCE` and `ABORT` modifiers.")],
        ..SERVER
    },
    Spec {
        name: "time",
        arity: 1,
        flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
        tips: &["nondeterministic_output"],
        since: "2.6.0",
        summary: "Returns the server time.",
        ..SERVER
    },
];

const LOLWUT: Spec = Spec {
    name: "lolwut",
    syntax: "[VERSION version:integer]",
    arity: -1,
    flags: Flags::READ_FAST,
    group: Group::Server,
    since: "5.0.0",
    complexity: "",
    summary: "Displays computer art and the Redis version",
    ..Spec::BLANK
};
