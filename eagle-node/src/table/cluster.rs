//! Command metadata of CLUSTER, CLUSTERSCAN, ASKING, READONLY and READWRITE.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` is a named group, `:type`
//! gives a type, and `@` the version that added an argument.

use eagle_shard::spec::{
    AclCategories, CommandFlags, CommandGroup, CommandRunner, CommandSpec, DeprecationInfo,
    KeyFlags, KeySpec,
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
    flags: CommandFlags::ADMIN.union(CommandFlags::STALE).union(CommandFlags::NO_ASYNC_LOADING),
    ..QUERY
};

/// Template of the admin queries.
const ADMIN_QUERY: CommandSpec = CommandSpec {
    arity: 3,
    syntax: "node-id",
    flags: CommandFlags::ADMIN.union(CommandFlags::STALE),
    tips: NONDETERMINISTIC,
    ..QUERY
};

const BY_SLOT: &str = "O(N) where N is the total number of hash slot arguments";
const BY_RANGE: &str =
    "O(N) where N is the total number of the slots between the start slot and end slot arguments.";
const BY_NODE: &str = "O(N) where N is the total number of Cluster nodes";

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "asking",
        flags: CommandFlags::FAST,
        summary: "Signals that a cluster client is following an -ASK redirect.",
        ..CONNECTION_MODE
    },
    CommandSpec {
        name: "cluster",
        arity: -2,
        flags: CommandFlags::empty(),
        complexity: "Depends on subcommand.",
        summary: "A container for Redis Cluster commands.",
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
        complexity: "O(1) for every call. O(N) for a complete iteration, including enough command \
                     calls for the cursor to return back to 0. N is the number of elements in the \
                     cluster.",
        summary: "Iterates over the key names in the cluster.",
        ..CommandSpec::BLANK
    },
    CommandSpec {
        name: "readonly",
        summary: "Enables read-only queries for a connection to a Redis Cluster replica node.",
        ..CONNECTION_MODE
    },
    CommandSpec {
        name: "readwrite",
        summary: "Enables read-write queries for a connection to a Redis Cluster replica node.",
        ..CONNECTION_MODE
    },
];

const SUBCOMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "cluster|addslots",
        syntax: "slot:integer...",
        arity: -3,
        complexity: BY_SLOT,
        summary: "Assigns new hash slots to a node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|addslotsrange",
        syntax: "{range: start-slot:integer end-slot:integer}...",
        arity: -4,
        since: "7.0.0",
        complexity: BY_RANGE,
        summary: "Assigns new hash slot ranges to a node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|bumpepoch",
        tips: NONDETERMINISTIC,
        summary: "Advances the cluster config epoch.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|cancelslotmigrations",
        since: "9.0.0",
        complexity: "O(N), where N is the number of slot migration operations being cancelled.",
        summary: "Cancel all ongoing slot migrations from this node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|count-failure-reports",
        complexity: "O(N) where N is the number of failure reports",
        summary: "Returns the number of active failure reports active for a node.",
        ..ADMIN_QUERY
    },
    CommandSpec {
        name: "cluster|countkeysinslot",
        syntax: "slot:integer",
        arity: 3,
        flags: CommandFlags::STALE,
        summary: "Returns the number of keys in a hash slot.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|delslots",
        syntax: "slot:integer...",
        arity: -3,
        complexity: BY_SLOT,
        summary: "Sets hash slots as unbound for a node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|delslotsrange",
        syntax: "{range: start-slot:integer end-slot:integer}...",
        arity: -4,
        since: "7.0.0",
        complexity: BY_RANGE,
        summary: "Sets hash slot ranges as unbound for a node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|failover",
        syntax: "[options: FORCE | TAKEOVER]",
        arity: -2,
        summary: "Forces a replica to perform a manual failover of its master.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|flushslots",
        summary: "Deletes all slots information from a node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|forget",
        syntax: "node-id",
        arity: 3,
        summary: "Removes a node from the nodes table.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|getkeysinslot",
        syntax: "slot:integer count",
        arity: 4,
        flags: CommandFlags::STALE,
        tips: NONDETERMINISTIC,
        complexity: "O(N) where N is the number of requested keys",
        summary: "Returns the key names in a hash slot.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|getslotmigrations",
        since: "9.0.0",
        complexity: "O(N), where N is the number of active slot import and export jobs.",
        summary: "Get the status of ongoing and recently finished slot import and export \
                  operations.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|help",
        since: "5.0.0",
        summary: "Returns helpful text about the different subcommands.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|info",
        tips: NONDETERMINISTIC,
        summary: "Returns information about the state of a node.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|keyslot",
        syntax: "key:string",
        arity: 3,
        flags: CommandFlags::STALE,
        complexity: "O(N) where N is the number of bytes in the key",
        summary: "Returns the hash slot for a key.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|links",
        flags: CommandFlags::STALE,
        tips: NONDETERMINISTIC,
        since: "7.0.0",
        complexity: BY_NODE,
        summary: "Returns a list of all TCP links to and from peer nodes.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|meet",
        syntax: "ip port:integer [cluster-bus-port:integer@4.0.0]",
        arity: -4,
        summary: "Forces a node to handshake with another node.",
        history: &[("4.0.0", "Added the optional `cluster_bus_port` argument.")],
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|migrateslots",
        syntax: "{migration-group: SLOTSRANGE:slotsrange-token \
            {range: start-slot:integer end-slot:integer}... NODE:node-token node-id}...",
        arity: -7,
        since: "9.0.0",
        complexity: BY_RANGE,
        summary: "Migrate the given slots from this node to the specified nodes.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|migration",
        syntax: "{subcommand: IMPORT {import: start-slot:integer end-slot:integer}... \
            | CANCEL {cancel: ID task-id | ALL} | STATUS {status: ID task-id | ALL}}",
        arity: -4,
        since: "8.4.0",
        complexity: BY_RANGE,
        summary: "Start, monitor and cancel slot migration.",
        ..CHANGE
    },
    CommandSpec { name: "cluster|myid", summary: "Returns the ID of a node.", ..QUERY },
    CommandSpec {
        name: "cluster|myshardid",
        tips: NONDETERMINISTIC,
        since: "7.2.0",
        summary: "Returns the shard ID of a node.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|nodes",
        tips: NONDETERMINISTIC,
        complexity: BY_NODE,
        summary: "Returns the cluster configuration for a node.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|replicas",
        since: "5.0.0",
        complexity: "O(N) where N is the number of replicas.",
        summary: "Lists the replica nodes of a master node.",
        ..ADMIN_QUERY
    },
    CommandSpec {
        name: "cluster|replicate",
        syntax: "node-id",
        arity: 3,
        summary: "Configure a node as replica of a master node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|reset",
        syntax: "[reset-type: HARD | SOFT]",
        arity: -2,
        flags: CommandFlags::ADMIN.union(CommandFlags::NOSCRIPT).union(CommandFlags::STALE),
        complexity: "O(N) where N is the number of known nodes. The command may execute a FLUSHALL \
                     as a side effect.",
        summary: "Resets a node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|saveconfig",
        summary: "Forces a node to save the cluster configuration to disk.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|set-config-epoch",
        syntax: "config-epoch:integer",
        arity: 3,
        summary: "Sets the configuration epoch for a new node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|setslot",
        syntax: "slot:integer \
            {subcommand: IMPORTING importing | MIGRATING migrating | NODE node | STABLE}",
        arity: -4,
        summary: "Binds a hash slot to a node.",
        ..CHANGE
    },
    CommandSpec {
        name: "cluster|shards",
        tips: NONDETERMINISTIC,
        since: "7.0.0",
        complexity: "O(N) where N is the total number of cluster nodes",
        summary: "Returns the mapping of cluster slots to shards.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|slaves",
        complexity: "O(N) where N is the number of replicas.",
        summary: "Lists the replica nodes of a master node.",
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
        complexity: "O(N) where N is the total number of slots based on arguments. O(N*log(N)) \
                     with ORDERBY subcommand.",
        summary: "Return an array of slot usage statistics for slots assigned to the current node.",
        ..QUERY
    },
    CommandSpec {
        name: "cluster|slots",
        tips: NONDETERMINISTIC,
        complexity: BY_NODE,
        summary: "Returns the mapping of cluster slots to nodes.",
        history: &[
            ("4.0.0", "Added node IDs."),
            ("7.0.0", "Added additional networking metadata field."),
        ],
        ..QUERY
    },
    CommandSpec {
        name: "cluster|syncslots",
        arity: -5,
        // Marked as `syscmd` in `COMMAND DOCS`.
        is_internal: true,
        since: "9.0.0",
        complexity: "Depends on subcommand.",
        summary: "What nodes tell each other while slots migrate.",
        ..CHANGE
    },
];
