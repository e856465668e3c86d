//! Command metadata of CLIENT.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` is a named group, `:type`
//! gives a type, and `@` the version that added an argument.

use eagle_shard::spec::{
    AclCategories, CommandFlags, CommandGroup, CommandRunner, CommandSpec, CommandTraits,
};

pub(crate) const CLIENT_FLAGS: CommandFlags =
    CommandFlags::NOSCRIPT.union(CommandFlags::LOADING).union(CommandFlags::STALE);

pub(crate) const ADMIN_FLAGS: CommandFlags = CommandFlags::ADMIN.union(CLIENT_FLAGS);

pub(crate) const CLIENT: CommandSpec = CommandSpec {
    flags: CLIENT_FLAGS,
    categories: AclCategories::CONNECTION,
    group: CommandGroup::Connection,
    complexity: "O(1)",
    // These commands do not reset the flag that `CLIENT CACHING` sets for the next command.
    traits: CommandTraits::KEEPS_CACHING,
    ..CommandSpec::BLANK
};

/// Tips for a command that must run on every node of a cluster.
pub(crate) const ALL_NODES: &[&str] =
    &["request_policy:all_nodes", "response_policy:all_succeeded"];

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "client",
    arity: -2,
    flags: CommandFlags::empty(),
    categories: AclCategories::empty(),
    since: "2.4.0",
    complexity: "Depends on subcommand.",
    summary: "A container for client connection commands.",
    subcommands: SUBCOMMANDS,
    run: CommandRunner::Container,
    ..CLIENT
}];

pub(crate) const SUBCOMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "client|caching",
        syntax: "{mode: YES | NO}",
        arity: 3,
        since: "6.0.0",
        summary: "Instructs the server whether to track the keys in the next request.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|capa",
        syntax: "capability...",
        arity: -3,
        since: "8.0.0",
        summary: "A client claims its capability.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|durability",
        syntax: "{mode: ALWAYS | EVERYSEC | NO | DEFAULT}",
        arity: 3,
        since: "7.2.0",
        summary: "Sets how durable replies to the connection promise their effects to be, in place \
                  of what is configured.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|getredir",
        arity: 2,
        since: "6.0.0",
        summary: "Returns the client ID to which the connection's tracking notifications are \
                  redirected.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|getname",
        arity: 2,
        since: "2.6.9",
        summary: "Returns the name of the connection.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|help",
        arity: 2,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE),
        since: "5.0.0",
        summary: "Returns helpful text about the different subcommands.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|id",
        arity: 2,
        since: "5.0.0",
        summary: "Returns the unique client ID of the connection.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|import-source",
        syntax: "{enabled: ON | OFF}",
        arity: 3,
        since: "8.2.0",
        summary: "Mark this client as an import source when server is in import mode.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|info",
        arity: 2,
        tips: &["nondeterministic_output"],
        since: "6.2.0",
        summary: "Returns information about the connection.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|kill",
        syntax: "{filter: old-format | {new-format: [ID@2.8.12 client-id:integer...] | [TYPE@2.8.12 \
                 {client-type: NORMAL | MASTER@3.2.0 | PRIMARY@8.0.0 | SLAVE | REPLICA@5.0.0 | \
                 PUBSUB}] | [USER username] | [ADDR addr] | [LADDR@6.2.0 laddr] | [SKIPME {skipme: \
                 YES | NO}] | [MAXAGE@8.0.0 maxage:integer]}...}",
        arity: -3,
        flags: ADMIN_FLAGS,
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
    CommandSpec {
        name: "client|list",
        syntax: "[TYPE@5.0.0 {client-type: NORMAL | MASTER | REPLICA | PUBSUB}] [ID@6.2.0 \
                 client-id:integer...] [USER@8.1.0 username] [ADDR@8.1.0 addr] [LADDR@8.1.0 \
                 laddr] [SKIPME@8.1.0 {skipme: YES | NO}] [MAXAGE@8.1.0 maxage:integer]",
        arity: -2,
        flags: ADMIN_FLAGS,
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
    CommandSpec {
        name: "client|no-evict",
        syntax: "{enabled: ON | OFF}",
        arity: 3,
        flags: ADMIN_FLAGS,
        since: "7.0.0",
        summary: "Sets the client eviction mode of the connection.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|no-touch",
        syntax: "{enabled: ON | OFF}",
        arity: 3,
        since: "7.2.0",
        summary: "Controls whether commands sent by the client affect the LRU/LFU of accessed \
                  keys.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|pause",
        syntax: "timeout:integer [mode@6.2.0: WRITE | ALL]",
        arity: -3,
        flags: ADMIN_FLAGS,
        since: "3.0.0",
        summary: "Suspends commands processing.",
        history: &[("6.2.0", "`CLIENT PAUSE WRITE` mode added along with the `mode` option.")],
        ..CLIENT
    },
    CommandSpec {
        name: "client|reply",
        syntax: "{action: ON | OFF | SKIP}",
        arity: 3,
        since: "3.2.0",
        summary: "Instructs the server whether to reply to commands.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|setinfo",
        syntax: "{attr: LIB-NAME libname | LIB-VER libver}",
        arity: 4,
        tips: ALL_NODES,
        since: "7.2.0",
        summary: "Sets information specific to the client or connection.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|setname",
        syntax: "connection-name",
        arity: 3,
        tips: ALL_NODES,
        since: "2.6.9",
        summary: "Sets the connection name.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|tracking",
        syntax: "{status: ON | OFF} [REDIRECT client-id:integer] [PREFIX prefix]... [BCAST] \
                 [OPTIN] [OPTOUT] [NOLOOP]",
        arity: -3,
        since: "6.0.0",
        complexity: "O(1). Some options may introduce additional complexity.",
        summary: "Controls server-assisted client-side caching for the connection.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|trackinginfo",
        arity: 2,
        since: "6.2.0",
        summary: "Returns information about server-assisted client-side caching for the \
                  connection.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|unblock",
        syntax: "client-id:integer [unblock-type: TIMEOUT | ERROR]",
        arity: -3,
        flags: ADMIN_FLAGS,
        since: "5.0.0",
        complexity: "O(log N) where N is the number of client connections",
        summary: "Unblocks a client blocked by a blocking command from a different connection.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|unpause",
        arity: 2,
        flags: ADMIN_FLAGS,
        since: "6.2.0",
        complexity: "O(N) Where N is the number of paused clients",
        summary: "Resumes processing commands from paused clients.",
        ..CLIENT
    },
];
