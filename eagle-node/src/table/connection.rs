//! Command metadata of the connection commands: AUTH, HELLO, PING, ...

use eagle_shard::spec::{Categories, Databases, Deprecated, Flags, Group, Secrets, Spec};

/// Flags of a command that any client may use at any time.
pub(crate) const ALWAYS: Flags = Flags::NOSCRIPT
    .union(Flags::LOADING)
    .union(Flags::STALE)
    .union(Flags::FAST)
    .union(Flags::NO_AUTH)
    .union(Flags::ALLOW_BUSY);

pub(crate) const CONNECTION: Spec = Spec {
    categories: Categories::CONNECTION,
    group: Group::Connection,
    complexity: "O(1)",
    ..Spec::BLANK
};

pub(crate) const ROWS: &[Spec] = &[
    Spec {
        name: "auth",
        secrets: Secrets::From(1),
        syntax: "[username@6.0.0] password",
        arity: -2,
        flags: ALWAYS,
        since: "1.0.0",
        complexity: "O(N) where N is the number of passwords defined for the user",
        summary: "Authenticates the connection.",
        history: &[("6.0.0", "Added ACL style (username and password).")],
        ..CONNECTION
    },
    Spec {
        name: "echo",
        syntax: "message",
        arity: 2,
        flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
        since: "1.0.0",
        summary: "Returns the given string.",
        ..CONNECTION
    },
    Spec {
        name: "hello",
        secrets: Secrets::Behind { first: 2, options: &[("AUTH", 2)] },
        syntax: "[arguments: protover:integer [AUTH {auth: username password}] [SETNAME \
                 clientname]]",
        arity: -1,
        flags: ALWAYS,
        since: "6.0.0",
        summary: "Handshakes with the server.",
        history: &[(
            "6.2.0",
            "`protover` made optional; when called without arguments the command reports the \
             current connection's context.",
        )],
        ..CONNECTION
    },
    Spec {
        name: "ping",
        is_for_listeners: true,
        syntax: "[message]",
        arity: -1,
        flags: Flags::FAST,
        tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
        since: "1.0.0",
        summary: "Returns the server's liveliness response.",
        ..CONNECTION
    },
    Spec {
        name: "quit",
        is_for_listeners: true,
        arity: -1,
        flags: ALWAYS,
        since: "1.0.0",
        summary: "Closes the connection.",
        deprecated: Some(Deprecated { since: "7.2.0", replaced_by: "just closing the connection" }),
        ..CONNECTION
    },
    Spec {
        name: "reset",
        is_for_listeners: true,
        arity: 1,
        flags: ALWAYS,
        since: "6.2.0",
        summary: "Resets the connection.",
        ..CONNECTION
    },
    Spec {
        name: "select",
        databases: Databases::Named(&[1]),
        in_cluster: Some(|args| {
            let index = eagle_resp::number::parse_i64(&args[1])?;
            (index != 0).then_some("ERR SELECT is not allowed in cluster mode")
        }),
        syntax: "index:integer",
        arity: 2,
        flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
        since: "1.0.0",
        summary: "Changes the selected database.",
        ..CONNECTION
    },
];
