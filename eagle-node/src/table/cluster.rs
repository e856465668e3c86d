//! Command metadata of CLUSTER, CLUSTERSCAN, ASKING, READONLY and READWRITE.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` is a named group, `:type`
//! gives a type, and `@` the version that added an argument.

use eagle_shard::spec::{
    AclCategories, AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec,
    DeprecationInfo, KeyFlags, KeySpec,
};

const CONNECTION_MODE: CommandSpec = CommandSpec {
    arity: 1,
    flags: CommandFlags::LOADING.union(CommandFlags::STALE).union(CommandFlags::FAST),
    categories: AclCategories::CONNECTION,
    group: CommandGroup::Cluster,
    since: "3.0.0",
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

/// Template of the queries that any client may use.
const QUERY: CommandSpec = CommandSpec {
    arity: 2,
    flags: CommandFlags::LOADING.union(CommandFlags::STALE),
    group: CommandGroup::Cluster,
    since: "3.0.0",
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

const NONDETERMINISTIC: &[&str] = &["nondeterministic_output"];

/// Template of the subcommands that change the cluster.
const CHANGE: CommandSpec = CommandSpec {
    audit: AuditRule::ALL_ARGS,
    flags: CommandFlags::ADMIN.union(CommandFlags::STALE).union(CommandFlags::NO_ASYNC_LOADING),
    ..QUERY
};

/// Template of the admin queries.
const ADMIN_QUERY: CommandSpec = CommandSpec {
    audit: AuditRule::Never,
    arity: 3,
    syntax: "node-id",
    flags: CommandFlags::ADMIN.union(CommandFlags::STALE),
    tips: NONDETERMINISTIC,
    ..QUERY
};

const BY_SLOT: &str = "O(N) for N slots";
const BY_RANGE: &str = "O(N) for N slots in the ranges";
const BY_NODE: &str = "O(N) for N nodes";

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "asking",
        flags: CommandFlags::FAST,
        summary: "Lets the next command use a slot that this node is still importing.",
        ..CONNECTION_MODE
    },
    CommandSpec {
        name: "cluster",
        arity: -2,
        flags: CommandFlags::empty(),
        complexity: "See each subcommand.",
        summary: "Inspects and changes the cluster's nodes and slots.",
        subcommands: SUBCOMMANDS,
        run: CommandRunner::Container,
        ..QUERY
    },
    CommandSpec {
        name: "clusterscan",
        syntax: "cursor [MATCH pattern] [COUNT count:integer] [TYPE type] [SLOT slot:integer]",
        arity: -2,
        flags: CommandFlags::READONLY,
        // The cursor has a hash tag, so it maps to a slot as a shard channel does.
        shard_channels: &[KeySpec::one(1, KeyFlags::NOT_KEY)],
        group: CommandGroup::Cluster,
        tips: &["nondeterministic_output", "request_policy:special", "response_policy:special"],
        since: "9.1.0",
        complexity: "O(1) per call, O(N) for a full scan of N keys",
        summary: "Scans the keys of all nodes with one cursor.",
        ..CommandSpec::BLANK
    },
    CommandSpec {
        name: "readonly",
        summary: "Lets a cluster replica serve this client's reads.",
        ..CONNECTION_MODE
    },
    CommandSpec {
        name: "readwrite",
        summary: "Undoes READONLY, so that a replica redirects reads to its primary.",
        ..CONNECTION_MODE
    },
];

const SUBCOMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "cluster|addslots",
        syntax: "slot:integer...",
        arity: -3,
        complexity: BY_SLOT,
        summary: "Makes this node the owner of unassigned slots.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|addslotsrange",
        syntax: "{range: start-slot:integer end-slot:integer}...",
        arity: -4,
        since: "7.0.0",
        complexity: BY_RANGE,
        summary: "Makes this node the owner of ranges of unassigned slots.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|bumpepoch",
        tips: NONDETERMINISTIC,
        summary: "Gives this node the highest config epoch, unless it has it.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|cancelslotmigrations",
        since: "9.0.0",
        complexity: "O(N) for N migrations",
        summary: "Stops moving slots away from this node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|count-failure-reports",
        complexity: "O(N) for N reports",
        summary: "Counts the reports that a node is unreachable.",
        ..ADMIN_QUERY
    },
    CommandSpec {
        name: "cluster|countkeysinslot",
        syntax: "slot:integer",
        arity: 3,
        flags: CommandFlags::STALE,
        summary: "Counts this node's keys in a slot.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|delslots",
        syntax: "slot:integer...",
        arity: -3,
        complexity: BY_SLOT,
        summary: "Leaves slots without an owner.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|delslotsrange",
        syntax: "{range: start-slot:integer end-slot:integer}...",
        arity: -4,
        since: "7.0.0",
        complexity: BY_RANGE,
        summary: "Leaves ranges of slots without an owner.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|failover",
        syntax: "[options: FORCE | TAKEOVER]",
        arity: -2,
        summary: "Makes this replica the primary of its group.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|flushslots",
        summary: "Gives up all slots of this node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|forget",
        syntax: "node-id",
        arity: 3,
        summary: "Ends a node's membership in the cluster.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|getkeysinslot",
        syntax: "slot:integer count",
        arity: 4,
        flags: CommandFlags::STALE,
        tips: NONDETERMINISTIC,
        complexity: "O(N) for N returned keys",
        summary: "Lists keys that this node stores in a slot.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|getslotmigrations",
        audit: AuditRule::Never,
        since: "9.0.0",
        complexity: "O(N) for N migrations",
        summary: "Lists this node's running and recent slot migrations.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|help",
        since: "5.0.0",
        summary: "Describes the subcommands.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|info",
        tips: NONDETERMINISTIC,
        summary: "Reports the cluster's health and size, as this node sees them.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|keyslot",
        syntax: "key:string",
        arity: 3,
        flags: CommandFlags::STALE,
        complexity: "O(N) for a key of N bytes",
        summary: "Computes which slot a key belongs to.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|links",
        flags: CommandFlags::STALE,
        tips: NONDETERMINISTIC,
        since: "7.0.0",
        complexity: BY_NODE,
        summary: "Describes this node's cluster bus connections.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|meet",
        syntax: "ip port:integer [cluster-bus-port:integer@4.0.0]",
        arity: -4,
        summary: "Joins this node and the one at an address into one cluster.",
        history: &[("4.0.0", "The bus port may be given.")],
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|migrateslots",
        syntax: "{migration-group: SLOTSRANGE:slotsrange-token \
            {range: start-slot:integer end-slot:integer}... NODE:node-token node-id}...",
        arity: -7,
        since: "9.0.0",
        complexity: BY_RANGE,
        summary: "Moves slots with their keys to other nodes.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|migration",
        audit: AuditRule::ForKeywords(&["IMPORT", "CANCEL"]),
        syntax: "{subcommand: IMPORT {import: start-slot:integer end-slot:integer}... \
            | CANCEL {cancel: ID task-id | ALL} | STATUS {status: ID task-id | ALL}}",
        arity: -4,
        since: "8.4.0",
        complexity: BY_RANGE,
        summary: "Moves slots to this node, or shows or cancels such migrations.",
        ..CHANGE
    },
    CommandSpec { name: "cluster|myid", summary: "Returns this node's ID.", ..QUERY },
    CommandSpec {
        name: "cluster|myshardid",
        tips: NONDETERMINISTIC,
        since: "7.2.0",
        summary: "Returns the ID that a primary shares with its replicas.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|nodes",
        tips: NONDETERMINISTIC,
        complexity: BY_NODE,
        summary: "Describes each node's address, role and slots, one per line.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|replicas",
        since: "5.0.0",
        complexity: "O(N) for N replicas",
        summary: "Returns the CLUSTER NODES lines of a primary's replicas.",
        ..ADMIN_QUERY
    },
    CommandSpec {
        name: "cluster|replicate",
        syntax: "node-id",
        arity: 3,
        summary: "Makes this node replicate the given primary.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|reset",
        syntax: "[reset-type: HARD | SOFT]",
        arity: -2,
        flags: CommandFlags::ADMIN.union(CommandFlags::NOSCRIPT).union(CommandFlags::STALE),
        complexity: "O(N) for N nodes, plus the removal of a replica's keys",
        summary: "Makes this node leave its cluster and give up its slots.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|saveconfig",
        summary: "Has no effect: each change to the cluster is already on disk.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|set-config-epoch",
        syntax: "config-epoch:integer",
        arity: 3,
        summary: "Accepts an initial config epoch, before this node joins a cluster.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|setslot",
        syntax: "slot:integer \
            {subcommand: IMPORTING importing | MIGRATING migrating | NODE node | STABLE}",
        arity: -4,
        summary: "Starts, completes or cancels the key-by-key migration of a slot.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|shards",
        tips: NONDETERMINISTIC,
        since: "7.0.0",
        complexity: "O(N) for N nodes",
        summary: "Lists each primary with its replicas and slot ranges.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|slaves",
        complexity: "O(N) for N replicas",
        summary: "Returns the CLUSTER NODES lines of a primary's replicas.",
        deprecated: Some(DeprecationInfo { since: "5.0.0", replaced_by: "`CLUSTER REPLICAS`" }),
        ..ADMIN_QUERY
    },
    CommandSpec {
        name: "cluster|slot-stats",
        syntax: "{filter: SLOTSRANGE {slotsrange: start-slot:integer end-slot:integer} \
            | ORDERBY {orderby: metric [LIMIT limit] [order: ASC | DESC]}}",
        arity: -4,
        tips: &["nondeterministic_output", "request_policy:all_shards"],
        since: "8.0.0",
        complexity: "O(N) for N slots, or O(N*log(N)) to sort them",
        summary: "Reports per-slot statistics of this node.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|slots",
        tips: NONDETERMINISTIC,
        complexity: BY_NODE,
        summary: "Lists the slot ranges, each with the nodes that serve it.",
        history: &[
            ("4.0.0", "Each node comes with its ID."),
            ("7.0.0", "Each node comes with a map of its other addresses."),
        ],
        ..QUERY
    },
    CommandSpec {
        name: "cluster|syncslots",
        audit: AuditRule::ForKeywords(&["TAKE", "FEED"]),
        arity: -3,
        // Marked as `syscmd` in `COMMAND DOCS`.
        is_internal: true,
        since: "9.0.0",
        complexity: "See each subcommand.",
        summary: "Internal: coordinates a slot migration between two nodes.",
        ..CHANGE
    },
];
