//! Command metadata of WAIT and WAITAOF.

use eagle_shard::spec::{Categories, Flags, Group, Spec};

pub(crate) const WAITING: Spec = Spec {
    flags: Flags::BLOCKING,
    categories: Categories::CONNECTION,
    group: Group::Generic,
    complexity: "O(1)",
    tips: &["request_policy:all_shards", "response_policy:agg_min"],
    ..Spec::BLANK
};

pub(crate) const ROWS: &[Spec] = &[
    Spec {
        name: "wait",
        syntax: "numreplicas:integer timeout:integer",
        arity: 3,
        since: "3.0.0",
        summary: "Blocks until the asynchronous replication of all preceding write commands sent \
                  by the connection is completed.",
        ..WAITING
    },
    Spec {
        name: "waitaof",
        syntax: "numlocal:integer numreplicas:integer timeout:integer",
        arity: 4,
        since: "7.2.0",
        summary: "Blocks until all of the preceding write commands sent by the connection are \
                  written to the append-only file of the master and/or replicas.",
        ..WAITING
    },
];
