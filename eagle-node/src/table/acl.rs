//! Command metadata of ACL.
//!
//! `syntax` is the argument grammar for `COMMAND DOCS`: `{name: ...}` and `[name: ...]` are named
//! groups, and `word:type` gives a type. `secret_args` are redacted in logs.

use eagle_shard::spec::{CommandFlags, CommandGroup, CommandRunner, CommandSpec, SecretArgs};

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

pub(crate) const EACH_USER: &str = "O(N). Where N is the number of configured users.";

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "acl",
    arity: -2,
    flags: CommandFlags::empty(),
    since: "6.0.0",
    complexity: "Depends on subcommand.",
    summary: "A container for Access List Control commands.",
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
        complexity: "O(1) since the categories and commands are a fixed set.",
        summary: "Lists the ACL categories, or the commands inside a category.",
        ..ACL
    },
    CommandSpec {
        name: "acl|deluser",
        secret_args: SecretArgs::From(2),
        syntax: "username...",
        arity: -3,
        tips: ALL_NODES,
        since: "6.0.0",
        complexity: "O(1) amortized time considering the typical user.",
        summary: "Deletes ACL users, and terminates their connections.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|dryrun",
        syntax: "username command [arg...]",
        arity: -4,
        since: "7.0.0",
        complexity: "O(1).",
        summary: "Simulates the execution of a command by a user, without executing the command.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|genpass",
        syntax: "[bits:integer]",
        arity: -2,
        since: "6.0.0",
        summary: "Generates a pseudorandom, secure password that can be used to identify ACL \
                  users.",
        ..ACL
    },
    CommandSpec {
        name: "acl|getuser",
        secret_args: SecretArgs::From(2),
        syntax: "username",
        arity: 3,
        since: "6.0.0",
        complexity: "O(N). Where N is the number of password, command and pattern rules that the \
                     user has.",
        summary: "Lists the ACL rules of a user.",
        history: &[
            ("6.2.0", "Added Pub/Sub channel patterns."),
            (
                "7.0.0",
                "Added selectors and changed the format of key and channel patterns from a list to \
                 their rule representation.",
            ),
        ],
        ..ADMIN
    },
    CommandSpec {
        name: "acl|help",
        arity: 2,
        flags: CommandFlags::LOADING.union(CommandFlags::STALE),
        since: "6.0.0",
        summary: "Returns helpful text about the different subcommands.",
        ..ACL
    },
    CommandSpec {
        name: "acl|list",
        arity: 2,
        since: "6.0.0",
        complexity: EACH_USER,
        summary: "Dumps the effective rules in ACL file format.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|load",
        arity: 2,
        since: "6.0.0",
        complexity: EACH_USER,
        summary: "Reloads the rules from the configured ACL file.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|log",
        syntax: "[operation: count:integer | RESET]",
        arity: -2,
        since: "6.0.0",
        complexity: "O(N) with N being the number of entries shown.",
        summary: "Lists recent security events generated due to ACL rules.",
        history: &[("7.2.0", "Added entry ID, timestamp created, and timestamp last updated.")],
        ..ADMIN
    },
    CommandSpec {
        name: "acl|save",
        arity: 2,
        tips: ALL_NODES,
        since: "6.0.0",
        complexity: EACH_USER,
        summary: "Saves the effective ACL rules in the configured ACL file.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|setuser",
        secret_args: SecretArgs::From(2),
        syntax: "username [rule...]",
        arity: -3,
        tips: ALL_NODES,
        since: "6.0.0",
        complexity: "O(N). Where N is the number of rules provided.",
        summary: "Creates and modifies an ACL user and its rules.",
        history: &[
            ("6.2.0", "Added Pub/Sub channel patterns."),
            ("7.0.0", "Added selectors and key based permissions."),
        ],
        ..ADMIN
    },
    CommandSpec {
        name: "acl|users",
        arity: 2,
        since: "6.0.0",
        complexity: EACH_USER,
        summary: "Lists all ACL users.",
        ..ADMIN
    },
    CommandSpec {
        name: "acl|whoami",
        arity: 2,
        since: "6.0.0",
        summary: "Returns the authenticated username of the current connection.",
        ..ACL
    },
];
