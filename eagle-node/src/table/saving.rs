//! Command metadata of SAVE, BGSAVE, LASTSAVE and BGREWRITEAOF.

use eagle_shard::spec::{Categories, Flags, Spec};

use super::server::SERVER;

pub(crate) const ROWS: &[Spec] = &[
    Spec {
        name: "bgrewriteaof",
        arity: 1,
        flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::NO_ASYNC_LOADING),
        since: "1.0.0",
        summary: "Asynchronously rewrites the append-only file to disk.",
        ..SERVER
    },
    Spec {
        name: "bgsave",
        syntax: "[SCHEDULE@3.2.2]",
        arity: -1,
        flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::NO_ASYNC_LOADING),
        since: "1.0.0",
        summary: "Asynchronously saves the database(s) to disk.",
        history: &[("3.2.2", "Added the `SCHEDULE` option.")],
        ..SERVER
    },
    Spec {
        name: "lastsave",
        arity: 1,
        flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
        categories: Categories::ADMIN.union(Categories::DANGEROUS),
        tips: &["nondeterministic_output"],
        since: "1.0.0",
        summary: "Returns the Unix timestamp of the last successful save to disk.",
        ..SERVER
    },
    Spec {
        name: "save",
        arity: 1,
        flags: Flags::ADMIN
            .union(Flags::NOSCRIPT)
            .union(Flags::NO_ASYNC_LOADING)
            .union(Flags::NO_MULTI),
        since: "1.0.0",
        complexity: "O(N) where N is the total number of keys in all databases",
        summary: "Synchronously saves the database(s) to disk.",
        ..SERVER
    },
];
