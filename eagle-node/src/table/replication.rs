//! Command metadata of REPLICAOF, FAILOVER, ROLE, MIGRATE and PSYNC, which involve other servers.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` is a named group, `:type`
//! gives a type, and `@` the version that added an argument.

use eagle_shard::spec::{
    AclCategories, AuditRule, CommandFlags, CommandGroup, CommandSpec, CommandTraits,
    DeprecationInfo, KeyFlags, KeySpec, SecretArgs,
};

use super::server::SERVER;

const REPLICAOF: CommandSpec = CommandSpec {
    audit: AuditRule::ALL_ARGS,
    cluster_check: Some(|_| Some("ERR REPLICAOF not allowed in cluster mode.")),
    syntax: "{args: {host-port: host port:integer} | {no-one: NO ONE}}",
    arity: 3,
    flags: CommandFlags::ADMIN
        .union(CommandFlags::NOSCRIPT)
        .union(CommandFlags::STALE)
        .union(CommandFlags::NO_ASYNC_LOADING),
    ..SERVER
};

/// Template of SYNC and PSYNC.
const SYNC: CommandSpec = CommandSpec {
    flags: CommandFlags::ADMIN
        .union(CommandFlags::NOSCRIPT)
        .union(CommandFlags::NO_ASYNC_LOADING)
        .union(CommandFlags::NO_MULTI),
    summary: "Sent by a replica to request the data and the stream of later writes.",
    complexity: "",
    ..SERVER
};

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "failover",
        audit: AuditRule::ALL_ARGS,
        cluster_check: Some(|_| Some("ERR FAILOVER not allowed in cluster mode.")),
        syntax: "[TO {target: host port:integer [FORCE]}] [ABORT] [TIMEOUT milliseconds:integer]",
        arity: -1,
        flags: CommandFlags::ADMIN.union(CommandFlags::NOSCRIPT).union(CommandFlags::STALE),
        since: "6.2.0",
        summary: "Swaps the roles of this primary and a replica that has caught up.",
        ..SERVER
    },
    CommandSpec {
        name: "migrate",
        // It runs here even if its slot is being migrated or imported.
        traits: CommandTraits::MOVES_KEYS,
        // Redacted in logs: options start at index 6, each with this many secret arguments.
        secret_args: SecretArgs::AfterOptions { first: 6, options: &[("AUTH", 1), ("AUTH2", 2)] },
        syntax: "host port:integer key destination-db timeout:integer [COPY@3.0.0] [REPLACE@3.0.0] \
                 [authentication: AUTH@4.0.7 auth:string | AUTH2@6.0.0 {auth2: username password}] \
                 [KEYS@3.0.6 key...]",
        arity: -6,
        flags: CommandFlags::WRITE.union(CommandFlags::MOVABLEKEYS),
        categories: AclCategories::KEYSPACE.union(AclCategories::DANGEROUS),
        group: CommandGroup::Generic,
        // The key at index 3 or, if that is empty, all arguments after `KEYS`.
        keys: &[KeySpec::migrate(3, KeyFlags::RW.union(KeyFlags::ACCESS).union(KeyFlags::DELETE))],
        tips: &["nondeterministic_output"],
        since: "2.6.0",
        complexity: "O(N) for N bytes in the transferred values",
        summary: "Moves or copies keys to another server.",
        history: &[
            ("3.0.0", "Accepts `COPY` and `REPLACE`."),
            ("3.0.6", "Several keys may follow `KEYS`."),
            ("4.0.7", "`AUTH` gives the target's password."),
            ("6.0.0", "`AUTH2` gives a user and password for the target."),
        ],
        ..CommandSpec::BLANK
    },
    CommandSpec {
        name: "psync",
        // With `FAILOVER`, it promotes a replica.
        audit: AuditRule::ALL_ARGS,
        syntax: "replicationid offset:integer",
        arity: -3,
        since: "2.8.0",
        ..SYNC
    },
    CommandSpec {
        name: "replconf",
        audit: AuditRule::Never,
        arity: -1,
        flags: CommandFlags::ADMIN
            .union(CommandFlags::NOSCRIPT)
            .union(CommandFlags::LOADING)
            .union(CommandFlags::STALE)
            .union(CommandFlags::ALLOW_BUSY),
        since: "3.0.0",
        summary: "Sent by a replica to report its address, capabilities and offset.",
        // Marked as `syscmd` in `COMMAND DOCS`.
        is_internal: true,
        ..SERVER
    },
    CommandSpec {
        name: "replicaof",
        since: "5.0.0",
        summary: "Starts replicating the given server, or stops with NO ONE.",
        ..REPLICAOF
    },
    CommandSpec {
        name: "role",
        arity: 1,
        flags: CommandFlags::NOSCRIPT
            .union(CommandFlags::LOADING)
            .union(CommandFlags::STALE)
            .union(CommandFlags::FAST),
        categories: AclCategories::ADMIN.union(AclCategories::DANGEROUS),
        since: "2.8.12",
        summary: "Tells whether this server is a primary or a replica, with offsets and peers.",
        ..SERVER
    },
    CommandSpec {
        name: "slaveof",
        since: "1.0.0",
        summary: "The former name of REPLICAOF.",
        deprecated: Some(DeprecationInfo { since: "5.0.0", replaced_by: "`REPLICAOF`" }),
        ..REPLICAOF
    },
    CommandSpec { name: "sync", arity: 1, since: "1.0.0", ..SYNC },
];
