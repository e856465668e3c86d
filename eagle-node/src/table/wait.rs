//! Command metadata of WAIT and WAITAOF.

use eagle_shard::spec::{AclCategories, CommandFlags, CommandGroup, CommandSpec};

pub(crate) const WAIT: CommandSpec = CommandSpec {
    flags: CommandFlags::BLOCKING,
    categories: AclCategories::CONNECTION,
    group: CommandGroup::Generic,
    complexity: "O(1)",
    tips: &["request_policy:all_shards", "response_policy:agg_min"],
    ..CommandSpec::BLANK
};

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "wait",
        syntax: "numreplicas:integer timeout:integer",
        arity: 3,
        since: "3.0.0",
        summary: "Blocks until the asynchronous replication of all preceding write commands sent \
                  by the connection is completed.",
        ..WAIT
    },
    CommandSpec {
        name: "waitaof",
        syntax: "numlocal:integer numreplicas:integer timeout:integer",
        arity: 4,
        since: "7.2.0",
        summary: "Blocks until all of the preceding write commands sent by the connection are \
                  written to the append-only file of the master and/or replicas.",
        ..WAIT
    },
];
