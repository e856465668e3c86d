//! Command metadata of SAVE, BGSAVE, LASTSAVE and BGREWRITEAOF.

use eagle_shard::spec::{AclCategories, CommandFlags, CommandSpec};

use super::server::SERVER;

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "bgrewriteaof",
        arity: 1,
        flags: CommandFlags::ADMIN
            .union(CommandFlags::NOSCRIPT)
            .union(CommandFlags::NO_ASYNC_LOADING),
        since: "1.0.0",
        summary: "Asynchronously rewrites the append-only file to disk.",
        ..SERVER
    },
    CommandSpec {
        name: "bgsave",
        syntax: "[SCHEDULE@3.2.2]",
        arity: -1,
        flags: CommandFlags::ADMIN
            .union(CommandFlags::NOSCRIPT)
            .union(CommandFlags::NO_ASYNC_LOADING),
        since: "1.0.0",
        summary: "Asynchronously saves the database(s) to disk.",
        history: &[("3.2.2", "Added the `SCHEDULE` option.")],
        ..SERVER
    },
    CommandSpec {
        name: "lastsave",
        arity: 1,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE).union(CommandFlags::FAST),
        categories: AclCategories::ADMIN.union(AclCategories::DANGEROUS),
        tips: &["nondeterministic_output"],
        since: "1.0.0",
        summary: "Returns the Unix timestamp of the last successful save to disk.",
        ..SERVER
    },
    CommandSpec {
        name: "save",
        arity: 1,
        flags: CommandFlags::ADMIN
            .union(CommandFlags::NOSCRIPT)
            .union(CommandFlags::NO_ASYNC_LOADING)
            .union(CommandFlags::NO_MULTI),
        since: "1.0.0",
        complexity: "O(N) where N is the total number of keys in all databases",
        summary: "Synchronously saves the database(s) to disk.",
        ..SERVER
    },
];
