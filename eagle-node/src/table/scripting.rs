//! Command metadata of scripts and functions: EVAL, SCRIPT, FCALL, FUNCTION, ...

use eagle_shard::spec::{
    AclCategories, AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec, KeyFlags,
    KeySpec,
};

const SCRIPTING: CommandSpec = CommandSpec {
    categories: AclCategories::SCRIPTING,
    group: CommandGroup::Scripting,
    since: "2.6.0",
    flags: CommandFlags::NOSCRIPT,
    ..CommandSpec::BLANK
};

const EVAL: CommandSpec = CommandSpec {
    arity: -3,
    flags: CommandFlags::NOSCRIPT
        .union(CommandFlags::STALE)
        .union(CommandFlags::SKIP_MONITOR)
        .union(CommandFlags::NO_MANDATORY_KEYS)
        .union(CommandFlags::MOVABLEKEYS),
    // The keys start at index 3 with a step of 1, and the argument before them is their number.
    keys: &[KeySpec::counted(3, 1, KeyFlags::RW_ACCESS_UPDATE)],
    complexity: "That of the script",
    ..SCRIPTING
};

const EVAL_RO: CommandSpec = CommandSpec {
    flags: EVAL.flags.union(CommandFlags::READONLY),
    keys: &[KeySpec::counted(3, 1, KeyFlags::RO_ACCESS)],
    since: "7.0.0",
    ..EVAL
};

const FUNCTION: CommandSpec = CommandSpec { since: "7.0.0", ..SCRIPTING };

/// Template of the subcommands that change the libraries.
const CHANGE: CommandSpec = CommandSpec {
    flags: CommandFlags::WRITE.union(CommandFlags::NOSCRIPT),
    tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
    ..FUNCTION
};

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "eval",
        syntax: "script numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::RW_ACCESS_UPDATE)
            .with_notes("The script may read and write any of its keys")],
        summary: "Runs Lua source code atomically.",
        ..EVAL
    },
    CommandSpec {
        name: "eval_ro",
        syntax: "script numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::RO_ACCESS)
            .with_notes("The script may read any of its keys")],
        summary: "Runs Lua source code, and refuses its writes.",
        ..EVAL_RO
    },
    CommandSpec {
        name: "evalsha",
        syntax: "sha1 numkeys [key]... [arg]...",
        summary: "Runs the cached script with the given SHA-1.",
        ..EVAL
    },
    CommandSpec {
        name: "evalsha_ro",
        syntax: "sha1 numkeys [key]... [arg]...",
        summary: "Runs the cached script with the given SHA-1, and refuses its writes.",
        ..EVAL_RO
    },
    CommandSpec {
        name: "fcall",
        syntax: "function numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::RW_ACCESS_UPDATE)
            .with_notes("The script may read and write any of its keys")],
        since: "7.0.0",
        complexity: "That of the function",
        summary: "Runs a function of a loaded library atomically.",
        ..EVAL
    },
    CommandSpec {
        name: "fcall_ro",
        syntax: "function numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::RO_ACCESS)
            .with_notes("The script may read any of its keys")],
        complexity: "That of the function",
        summary: "Runs a library function that has the `no-writes` flag.",
        ..EVAL_RO
    },
    CommandSpec {
        name: "function",
        arity: -2,
        flags: CommandFlags::empty(),
        categories: AclCategories::empty(),
        complexity: "See each subcommand.",
        summary: "Manages libraries of Lua functions.",
        run: CommandRunner::Container,
        subcommands: &[
            CommandSpec {
                name: "function|delete",
                audit: AuditRule::ALL_ARGS,
                syntax: "library-name",
                arity: 3,
                complexity: "O(1)",
                summary: "Unloads one library.",
                ..CHANGE
            },
            CommandSpec {
                name: "function|dump",
                arity: 2,
                complexity: "O(N) for N functions",
                summary: "Exports the libraries for FUNCTION RESTORE.",
                ..FUNCTION
            },
            CommandSpec {
                name: "function|flush",
                audit: AuditRule::ALL_ARGS,
                syntax: "[flush-type: ASYNC | SYNC]",
                arity: -2,
                complexity: "O(N) for N functions",
                summary: "Unloads every library.",
                ..CHANGE
            },
            CommandSpec {
                name: "function|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                complexity: "O(1)",
                summary: "Describes the subcommands.",
                ..FUNCTION
            },
            CommandSpec {
                name: "function|kill",
                audit: AuditRule::NO_ARGS,
                arity: 2,
                flags: CommandFlags::NOSCRIPT.union(CommandFlags::ALLOW_BUSY),
                tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
                complexity: "O(1)",
                summary: "Stops busy functions that have not written yet.",
                ..FUNCTION
            },
            CommandSpec {
                name: "function|list",
                syntax: "[LIBRARYNAME library-name-pattern] [WITHCODE]",
                arity: -2,
                tips: &["nondeterministic_output_order"],
                complexity: "O(N) for N functions",
                summary: "Describes the libraries and their functions.",
                ..FUNCTION
            },
            CommandSpec {
                name: "function|load",
                audit: AuditRule::Library,
                syntax: "[REPLACE] function-code",
                arity: -3,
                flags: CHANGE.flags.union(CommandFlags::DENYOOM),
                complexity: "O(N) for N bytes of source code",
                summary: "Runs a library's source code, and keeps the functions that it registers.",
                ..CHANGE
            },
            CommandSpec {
                name: "function|restore",
                audit: AuditRule::NO_ARGS,
                syntax: "serialized-value [policy: FLUSH | APPEND | REPLACE]",
                arity: -3,
                flags: CHANGE.flags.union(CommandFlags::DENYOOM),
                complexity: "O(N) for N imported functions",
                summary: "Imports the libraries that FUNCTION DUMP has exported.",
                ..CHANGE
            },
            CommandSpec {
                name: "function|stats",
                arity: 2,
                flags: CommandFlags::NOSCRIPT.union(CommandFlags::ALLOW_BUSY),
                tips: &[
                    "nondeterministic_output",
                    "request_policy:all_shards",
                    "response_policy:special",
                ],
                complexity: "O(1)",
                summary: "Shows the longest-running function, and counts libraries and functions.",
                ..FUNCTION
            },
        ],
        ..FUNCTION
    },
    CommandSpec {
        name: "script",
        arity: -2,
        flags: CommandFlags::empty(),
        categories: AclCategories::empty(),
        complexity: "See each subcommand.",
        summary: "Manages cached and running scripts.",
        subcommands: &[
            CommandSpec {
                name: "script|exists",
                syntax: "sha1...",
                arity: -3,
                tips: &["request_policy:all_shards", "response_policy:agg_logical_and"],
                complexity: "O(N) for N digests",
                summary: "Tells for each SHA-1 whether its script is cached.",
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|flush",
                audit: AuditRule::ALL_ARGS,
                syntax: "[flush-type@6.2.0: ASYNC | SYNC]",
                arity: -2,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) for N cached scripts",
                summary: "Forgets all cached scripts.",
                history: &[("6.2.0", "Accepts `ASYNC` or `SYNC`.")],
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                since: "5.0.0",
                complexity: "O(1)",
                summary: "Describes the subcommands.",
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|kill",
                audit: AuditRule::NO_ARGS,
                arity: 2,
                flags: CommandFlags::NOSCRIPT.union(CommandFlags::ALLOW_BUSY),
                tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
                complexity: "O(1)",
                summary: "Stops busy scripts that have not written yet.",
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|load",
                syntax: "script",
                arity: 3,
                flags: CommandFlags::NOSCRIPT.union(CommandFlags::STALE),
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) for N bytes of source code",
                summary: "Caches a script for EVALSHA, and returns its SHA-1.",
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|show",
                syntax: "sha1",
                arity: 3,
                since: "8.0.0",
                complexity: "O(1).",
                summary: "Returns the source code of a cached script.",
                ..SCRIPTING
            },
        ],
        run: CommandRunner::Container,
        ..SCRIPTING
    },
];
