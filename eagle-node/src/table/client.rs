//! Command metadata of CLIENT.

use eagle_shard::spec::{Categories, Flags, Group, Run, Spec, Traits};

pub(crate) const OWN: Flags = Flags::NOSCRIPT.union(Flags::LOADING).union(Flags::STALE);

pub(crate) const OTHERS: Flags = Flags::ADMIN.union(OWN);

pub(crate) const CLIENT: Spec = Spec {
    flags: OWN,
    categories: Categories::CONNECTION,
    group: Group::Connection,
    complexity: "O(1)",
    traits: Traits::KEEPS_CACHING,
    ..Spec::BLANK
};

/// Tips for a command that must run on every node of a cluster.
pub(crate) const EVERYWHERE: &[&str] =
    &["request_policy:all_nodes", "response_policy:all_succeeded"];

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "client",
    arity: -2,
    flags: Flags::empty(),
    categories: Categories::empty(),
    since: "2.4.0",
    complexity: "Depends on subcommand.",
    summary: "A container for client connection commands.",
    subcommands: SUBCOMMANDS,
    run: Run::Container,
    ..CLIENT
}];

pub(crate) const SUBCOMMANDS: &[Spec] = &[
    Spec {
        name: "client|caching",
        syntax: "{mode: YES | NO}",
        arity: 3,
        since: "6.0.0",
        summary: "Instructs the server whether to track the keys in the next request.",
        ..CLIENT
    },
    Spec {
        name: "client|capa",
        syntax: "capability...",
        arity: -3,
        since: "8.0.0",
        summary: "A client claims its capability.",
        ..CLIENT
    },
    Spec {
        name: "client|durability",
        syntax: "{mode: ALWAYS | EVERYSEC | NO | DEFAULT}",
        arity: 3,
        since: "7.2.0",
        summary: "Sets how durable replies to the connection promise their effects to be, in place \
                  of what is configured.",
        ..CLIENT
    },
    Spec {
        name: "client|getredir",
        arity: 2,
        since: "6.0.0",
        summary: "Returns the client ID to which the connection's tracking notifications are \
                  redirected.",
        ..CLIENT
    },
    Spec {
        name: "client|getname",
        arity: 2,
        since: "2.6.9",
        summary: "Returns the name of the connection.",
        ..CLIENT
    },
    Spec {
        name: "client|help",
        arity: 2,
        flags: Flags::LOADING.union(Flags::STALE),
        since: "5.0.0",
        summary: "Returns helpful text about the different subcommands.",
        ..CLIENT
    },
    Spec {
        name: "client|id",
        arity: 2,
        since: "5.0.0",
        summary: "Returns the unique client ID of the connection.",
        ..CLIENT
    },
    Spec {
        name: "client|import-source",
        syntax: "{enabled: ON | OFF}",
        arity: 3,
        since: "8.2.0",
        summary: "Mark this client as an import source when server is in import mode.",
        ..CLIENT
    },
    Spec {
        name: "client|info",
        arity: 2,
        tips: &["nondeterministic_output"],
        since: "6.2.0",
        summary: "Returns information about the connection.",
        ..CLIENT
    },
    Spec {
        name: "client|kill",
        syntax: "{filter: old-format | {new-format: [ID@2.8.12 client-id:integer...] | [TYPE@2.8.12 \
                 {client-type: NORMAL | MASTER@3.2.0 | PRIMARY@8.0.0 | SLAVE | REPLICA@5.0.0 | \
                 PUBSUB}] | [USER username] | [ADDR addr] | [LADDR@6.2.0 laddr] | [SKIPME {skipme: \
                 YES | NO}] | [MAXAGE@8.0.0 maxage:integer]}...}",
        arity: -3,
        flags: OTHERS,
        since: "2.4.0",
        complexity: "O(N) where N is the number of client connections",
        summary: "Terminates open connections.",
        history: &[
            ("2.8.12", "Added new filter format."),
            ("2.8.12", "`ID` option."),
            ("3.2.0", "Added `master` type in for `TYPE` option."),
            (
                "5.0.0",
                "Replaced `slave` `TYPE` with `replica`. `slave` still supported for backward \
                 compatibility.",
            ),
            ("6.2.0", "`LADDR` option."),
            ("8.0.0", "`MAXAGE` option."),
            (
                "8.0.0",
                "Replaced `master` `TYPE` with `primary`. `master` still supported for backward \
                 compatibility.",
            ),
            ("8.1.0", "`ID` option accepts multiple IDs."),
        ],
        ..CLIENT
    },
    Spec {
        name: "client|list",
        syntax: "[TYPE@5.0.0 {client-type: NORMAL | MASTER | REPLICA | PUBSUB}] [ID@6.2.0 \
                 client-id:integer...] [USER@8.1.0 username] [ADDR@8.1.0 addr] [LADDR@8.1.0 \
                 laddr] [SKIPME@8.1.0 {skipme: YES | NO}] [MAXAGE@8.1.0 maxage:integer]",
        arity: -2,
        flags: OTHERS,
        tips: &["nondeterministic_output"],
        since: "2.4.0",
        complexity: "O(N) where N is the number of client connections",
        summary: "Lists open connections.",
        history: &[
            ("2.8.12", "Added unique client `id` field."),
            ("5.0.0", "Added optional `TYPE` filter."),
            ("6.0.0", "Added `user` field."),
            (
                "6.2.0",
                "Added `argv-mem`, `tot-mem`, `laddr` and `redir` fields and the optional `ID` \
                 filter.",
            ),
            ("7.0.0", "Added `resp`, `multi-mem`, `rbs` and `rbp` fields."),
            ("7.0.3", "Added `ssub` field."),
            (
                "8.0.0",
                "Replaced `master` `TYPE` with `primary`. `master` still supported for backward \
                 compatibility.",
            ),
            ("8.1.0", "Added filters USER, ADDR, LADDR, SKIPME, and MAXAGE"),
        ],
        ..CLIENT
    },
    Spec {
        name: "client|no-evict",
        syntax: "{enabled: ON | OFF}",
        arity: 3,
        flags: OTHERS,
        since: "7.0.0",
        summary: "Sets the client eviction mode of the connection.",
        ..CLIENT
    },
    Spec {
        name: "client|no-touch",
        syntax: "{enabled: ON | OFF}",
        arity: 3,
        since: "7.2.0",
        summary: "Controls whether commands sent by the client affect the LRU/LFU of accessed \
                  keys.",
        ..CLIENT
    },
    Spec {
        name: "client|pause",
        syntax: "timeout:integer [mode@6.2.0: WRITE | ALL]",
        arity: -3,
        flags: OTHERS,
        since: "3.0.0",
        summary: "Suspends commands processing.",
        history: &[("6.2.0", "`CLIENT PAUSE WRITE` mode added along with the `mode` option.")],
        ..CLIENT
    },
    Spec {
        name: "client|reply",
        syntax: "{action: ON | OFF | SKIP}",
        arity: 3,
        since: "3.2.0",
        summary: "Instructs the server whether to reply to commands.",
        ..CLIENT
    },
    Spec {
        name: "client|setinfo",
        syntax: "{attr: LIB-NAME libname | LIB-VER libver}",
        arity: 4,
        tips: EVERYWHERE,
        since: "7.2.0",
        summary: "Sets information specific to the client or connection.",
        ..CLIENT
    },
    Spec {
        name: "client|setname",
        syntax: "connection-name",
        arity: 3,
        tips: EVERYWHERE,
        since: "2.6.9",
        summary: "Sets the connection name.",
        ..CLIENT
    },
    Spec {
        name: "client|tracking",
        syntax: "{status: ON | OFF} [REDIRECT client-id:integer] [PREFIX prefix]... [BCAST] \
                 [OPTIN] [OPTOUT] [NOLOOP]",
        arity: -3,
        since: "6.0.0",
        complexity: "O(1). Some options may introduce additional complexity.",
        summary: "Controls server-assisted client-side caching for the connection.",
        ..CLIENT
    },
    Spec {
        name: "client|trackinginfo",
        arity: 2,
        since: "6.2.0",
        summary: "Returns information about server-assisted client-side caching for the \
                  connection.",
        ..CLIENT
    },
    Spec {
        name: "client|unblock",
        syntax: "client-id:integer [unblock-type: TIMEOUT | ERROR]",
        arity: -3,
        flags: OTHERS,
        since: "5.0.0",
        complexity: "O(log N) where N is the number of client connections",
        summary: "Unblocks a client blocked by a blocking command from a different connection.",
        ..CLIENT
    },
    Spec {
        name: "client|unpause",
        arity: 2,
        flags: OTHERS,
        since: "6.2.0",
        complexity: "O(N) Where N is the number of paused clients",
        summary: "Resumes processing commands from paused clients.",
        ..CLIENT
    },
];
