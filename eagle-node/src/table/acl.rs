//! Command metadata of ACL.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` and `[name: ...]` are named
//! groups, and `word:type` gives a type. `secret_args` are redacted in logs.

use eagle_shard::spec::{
    AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec, CommandTraits, SecretArgs,
};

/// Template of the subcommands that any client may use.
pub(crate) const ACL: CommandSpec = CommandSpec {
    flags: CommandFlags::NOSCRIPT.union(CommandFlags::LOADING).union(CommandFlags::STALE),
    group: CommandGroup::Server,
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

/// Template of the admin subcommands.
pub(crate) const ADMIN: CommandSpec =
    CommandSpec { flags: ACL.flags.union(CommandFlags::ADMIN), ..ACL };

/// Tips for a command that must run on every node of a cluster.
pub(crate) const ALL_NODES: &[&str] =
    &["request_policy:all_nodes", "response_policy:all_succeeded"];

pub(crate) const EACH_USER: &str = "O(N) for N users";

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "acl",
    arity: -2,
    flags: CommandFlags::empty(),
    since: "6.0.0",
    complexity: "See each subcommand.",
    summary: "Manages users and their permissions.",
    subcommands: SUBCOMMANDS,
    run: CommandRunner::Container,
    ..ACL
}];

pub(crate) const SUBCOMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "acl|cat",
        syntax: "[category]",
        arity: -2,
        since: "6.0.0",
        complexity: "O(1)",
        summary: "Lists the commands of a category, or the categories themselves.",
        ..ACL
    },
    CommandSpec {
        name: "acl|deluser",
        audit: AuditRule::UserNames,
        traits: CommandTraits::CHANGES_USERS,
        secret_args: SecretArgs::From(2),
        syntax: "username...",
        arity: -3,
        tips: ALL_NODES,
        since: "6.0.0",
        complexity: "O(N) for N users and connections",
        summary: "Removes users. Clients logged in as one of them are disconnected.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|dryrun",
        audit: AuditRule::Never,
        syntax: "username command [arg...]",
        arity: -4,
        since: "7.0.0",
        complexity: "O(1).",
        summary: "Checks whether a user would be allowed to run a command.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|genpass",
        syntax: "[bits:integer]",
        arity: -2,
        since: "6.0.0",
        summary: "Returns random hexadecimal digits for use as a password.",
        ..ACL
    },
    CommandSpec {
        name: "acl|getuser",
        audit: AuditRule::Never,
        secret_args: SecretArgs::From(2),
        syntax: "username",
        arity: 3,
        since: "6.0.0",
        complexity: "O(N) for N passwords and rules of the user",
        summary: "Shows a user's flags, password hashes and permissions.",
        history: &[
            ("6.2.0", "Permissions cover channels."),
            ("7.0.0", "The reply has selectors, and shows key and channel patterns as rules."),
        ],
        ..ADMIN
    },
    CommandSpec {
        name: "acl|help",
        arity: 2,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE),
        since: "6.0.0",
        summary: "Describes the subcommands.",
        ..ACL
    },
    CommandSpec {
        name: "acl|list",
        audit: AuditRule::Never,
        arity: 2,
        since: "6.0.0",
        complexity: EACH_USER,
        summary: "Returns one line per user, with the rules that define it.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|load",
        traits: CommandTraits::CHANGES_USERS,
        arity: 2,
        since: "6.0.0",
        complexity: EACH_USER,
        summary: "Replaces all users with those in `aclfile`.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|log",
        audit: AuditRule::ForKeywords(&["RESET"]),
        syntax: "[operation: count:integer | RESET]",
        arity: -2,
        since: "6.0.0",
        complexity: "O(N) for N log entries",
        summary: "Shows or clears the log of denied commands and failed logins.",
        history: &[(
            "7.2.0",
            "An entry has an ID, and the times of its first and last occurrence.",
        )],
        ..ADMIN
    },
    CommandSpec {
        name: "acl|save",
        arity: 2,
        tips: ALL_NODES,
        since: "6.0.0",
        complexity: EACH_USER,
        summary: "Writes all users to `aclfile`.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|setuser",
        audit: AuditRule::UserRules,
        traits: CommandTraits::CHANGES_USERS,
        secret_args: SecretArgs::From(2),
        syntax: "username [rule...]",
        arity: -3,
        tips: ALL_NODES,
        since: "6.0.0",
        complexity: "O(N) for N users and given rules",
        summary: "Applies rules to a user, which is created if it is new.",
        history: &[
            ("6.2.0", "Permissions cover channels."),
            ("7.0.0", "Accepts selectors, and read-only or write-only key patterns."),
        ],
        ..ADMIN
    },
    CommandSpec {
        name: "acl|users",
        audit: AuditRule::Never,
        arity: 2,
        since: "6.0.0",
        complexity: EACH_USER,
        summary: "Returns the user names.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|whoami",
        arity: 2,
        since: "6.0.0",
        summary: "Tells which user this client is logged in as.",
        ..ACL
    },
];
