//! Command metadata of CLIENT.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` is a named group, `:type`
//! gives a type, and `@` the version that added an argument.

use eagle_shard::spec::{
    AclCategories, AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec, CommandTraits,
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
    complexity: "See each subcommand.",
    summary: "Inspects and controls connections.",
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
        summary: "Opts the next command into or out of key tracking.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|capa",
        syntax: "capability...",
        arity: -3,
        since: "8.0.0",
        summary: "Announces features that this client supports.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|durability",
        syntax: "{mode: ALWAYS | EVERYSEC | NO | DEFAULT}",
        arity: 3,
        since: "7.2.0",
        summary: "Overrides the `sync` directive for this client's writes.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|getredir",
        arity: 2,
        since: "6.0.0",
        summary: "Tells which client receives this client's invalidations.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|getname",
        arity: 2,
        since: "2.6.9",
        summary: "Returns the name that CLIENT SETNAME has set.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|help",
        arity: 2,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE),
        since: "5.0.0",
        summary: "Describes the subcommands.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|id",
        arity: 2,
        since: "5.0.0",
        summary: "Returns the number that identifies this client.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|import-source",
        syntax: "{enabled: ON | OFF}",
        arity: 3,
        since: "8.2.0",
        summary: "Lets a client that copies data in see expired keys. Needs `import-mode`.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|info",
        arity: 2,
        tips: &["nondeterministic_output"],
        since: "6.2.0",
        summary: "Returns this client's line of CLIENT LIST.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|kill",
        audit: AuditRule::ALL_ARGS,
        syntax: "{filter: old-format | {new-format: [ID@2.8.12 client-id:integer...] | [TYPE@2.8.12 \
                 {client-type: NORMAL | MASTER@3.2.0 | PRIMARY@8.0.0 | SLAVE | REPLICA@5.0.0 | \
                 PUBSUB}] | [USER username] | [ADDR addr] | [LADDR@6.2.0 laddr] | [SKIPME {skipme: \
                 YES | NO}] | [MAXAGE@8.0.0 maxage:integer]}...}",
        arity: -3,
        flags: ADMIN_FLAGS,
        since: "2.4.0",
        complexity: "O(N) for N connections",
        summary: "Disconnects the clients that match all filters.",
        history: &[
            ("2.8.12", "Accepts filters as name-value pairs."),
            ("2.8.12", "Filters by `ID`."),
            ("3.2.0", "`TYPE` may be `master`."),
            ("5.0.0", "`TYPE` may be `replica`, a synonym of `slave`."),
            ("6.2.0", "Filters by `LADDR`."),
            ("8.0.0", "Filters by `MAXAGE`."),
            ("8.0.0", "`TYPE` may be `primary`, a synonym of `master`."),
            ("8.1.0", "Several IDs may follow `ID`."),
        ],
        ..CLIENT
    },
    CommandSpec {
        name: "client|list",
        audit: AuditRule::Never,
        syntax: "[TYPE@5.0.0 {client-type: NORMAL | MASTER | REPLICA | PUBSUB}] [ID@6.2.0 \
                 client-id:integer...] [USER@8.1.0 username] [ADDR@8.1.0 addr] [LADDR@8.1.0 \
                 laddr] [SKIPME@8.1.0 {skipme: YES | NO}] [MAXAGE@8.1.0 maxage:integer]",
        arity: -2,
        flags: ADMIN_FLAGS,
        tips: &["nondeterministic_output"],
        since: "2.4.0",
        complexity: "O(N) for N connections",
        summary: "Describes the connected clients, one per line.",
        history: &[
            ("2.8.12", "Shows `id`."),
            ("5.0.0", "Filters by `TYPE`."),
            ("6.0.0", "Shows `user`."),
            ("6.2.0", "Filters by `ID`. Shows `laddr`, `redir`, `argv-mem` and `tot-mem`."),
            ("7.0.0", "Shows `multi-mem`, `rbp`, `rbs` and `resp`."),
            ("7.0.3", "Shows `ssub`."),
            ("8.0.0", "`TYPE` may be `primary`, a synonym of `master`."),
            ("8.1.0", "Accepts all filters of CLIENT KILL."),
        ],
        ..CLIENT
    },
    CommandSpec {
        name: "client|no-evict",
        audit: AuditRule::Never,
        syntax: "{enabled: ON | OFF}",
        arity: 3,
        flags: ADMIN_FLAGS,
        since: "7.0.0",
        summary: "Sets whether this client is exempt from `maxmemory-clients`.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|no-touch",
        syntax: "{enabled: ON | OFF}",
        arity: 3,
        since: "7.2.0",
        summary: "Sets whether eviction ignores this client's accesses to keys.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|pause",
        audit: AuditRule::ALL_ARGS,
        syntax: "timeout:integer [mode@6.2.0: WRITE | ALL]",
        arity: -3,
        flags: ADMIN_FLAGS,
        since: "3.0.0",
        summary: "Makes all commands, or only writes, wait for some time.",
        history: &[("6.2.0", "Can pause writes alone.")],
        ..CLIENT
    },
    CommandSpec {
        name: "client|reply",
        syntax: "{action: ON | OFF | SKIP}",
        arity: 3,
        since: "3.2.0",
        summary: "Turns this client's replies on or off, or skips the next one.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|setinfo",
        syntax: "{attr: LIB-NAME libname | LIB-VER libver}",
        arity: 4,
        tips: ALL_NODES,
        since: "7.2.0",
        summary: "Records the name or version of the client's library.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|setname",
        syntax: "connection-name",
        arity: 3,
        tips: ALL_NODES,
        since: "2.6.9",
        summary: "Gives this client a name, which CLIENT LIST shows.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|tracking",
        syntax: "{status: ON | OFF} [REDIRECT client-id:integer] [PREFIX prefix]... [BCAST] \
                 [OPTIN] [OPTOUT] [NOLOOP]",
        arity: -3,
        since: "6.0.0",
        complexity: "O(1) without prefixes or a redirect",
        summary: "Turns invalidation messages for a client's cache on or off.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|trackinginfo",
        arity: 2,
        since: "6.2.0",
        summary: "Shows this client's tracking mode, redirect and prefixes.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|unblock",
        audit: AuditRule::ALL_ARGS,
        syntax: "client-id:integer [unblock-type: TIMEOUT | ERROR]",
        arity: -3,
        flags: ADMIN_FLAGS,
        since: "5.0.0",
        complexity: "O(N) for N connections",
        summary: "Ends another client's blocking command with a timeout or an error.",
        ..CLIENT
    },
    CommandSpec {
        name: "client|unpause",
        arity: 2,
        flags: ADMIN_FLAGS,
        since: "6.2.0",
        complexity: "O(N) for N waiting clients",
        summary: "Ends CLIENT PAUSE early.",
        ..CLIENT
    },
];
