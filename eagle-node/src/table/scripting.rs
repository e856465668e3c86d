//! Command metadata of scripts and functions: EVAL, SCRIPT, FCALL, FUNCTION, ...

use eagle_shard::spec::{
    AclCategories, CommandFlags, CommandGroup, CommandRunner, CommandSpec, KeyFlags, KeySpec,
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
    complexity: "Depends on the script that is executed.",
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
        keys: &[KeySpec::counted(3, 1, KeyFlags::RW_ACCESS_UPDATE).with_notes(
            "We cannot tell how the keys will be used so we assume the worst, RW and UPDATE",
        )],
        summary: "Executes a server-side Lua script.",
        ..EVAL
    },
    CommandSpec {
        name: "eval_ro",
        syntax: "script numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::RO_ACCESS).with_notes(
            "We cannot tell how the keys will be used so we assume the worst, RO and ACCESS",
        )],
        summary: "Executes a read-only server-side Lua script.",
        ..EVAL_RO
    },
    CommandSpec {
        name: "evalsha",
        syntax: "sha1 numkeys [key]... [arg]...",
        summary: "Executes a server-side Lua script by SHA1 digest.",
        ..EVAL
    },
    CommandSpec {
        name: "evalsha_ro",
        syntax: "sha1 numkeys [key]... [arg]...",
        summary: "Executes a read-only server-side Lua script by SHA1 digest.",
        ..EVAL_RO
    },
    CommandSpec {
        name: "fcall",
        syntax: "function numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::RW_ACCESS_UPDATE).with_notes(
            "We cannot tell how the keys will be used so we assume the worst, RW and UPDATE",
        )],
        since: "7.0.0",
        complexity: "Depends on the function that is executed.",
        summary: "Invokes a function.",
        ..EVAL
    },
    CommandSpec {
        name: "fcall_ro",
        syntax: "function numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::RO_ACCESS).with_notes(
            "We cannot tell how the keys will be used so we assume the worst, RO and ACCESS",
        )],
        complexity: "Depends on the function that is executed.",
        summary: "Invokes a read-only function.",
        ..EVAL_RO
    },
    CommandSpec {
        name: "function",
        arity: -2,
        flags: CommandFlags::empty(),
        categories: AclCategories::empty(),
        complexity: "Depends on subcommand.",
        summary: "A container for function commands.",
        run: CommandRunner::Container,
        subcommands: &[
            CommandSpec {
                name: "function|delete",
                syntax: "library-name",
                arity: 3,
                complexity: "O(1)",
                summary: "Deletes a library and its functions.",
                ..CHANGE
            },
            CommandSpec {
                name: "function|dump",
                arity: 2,
                complexity: "O(N) where N is the number of functions",
                summary: "Dumps all libraries into a serialized binary payload.",
                ..FUNCTION
            },
            CommandSpec {
                name: "function|flush",
                syntax: "[flush-type: ASYNC | SYNC]",
                arity: -2,
                complexity: "O(N) where N is the number of functions deleted",
                summary: "Deletes all libraries and functions.",
                ..CHANGE
            },
            CommandSpec {
                name: "function|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                complexity: "O(1)",
                summary: "Returns helpful text about the different subcommands.",
                ..FUNCTION
            },
            CommandSpec {
                name: "function|kill",
                arity: 2,
                flags: CommandFlags::NOSCRIPT.union(CommandFlags::ALLOW_BUSY),
                tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
                complexity: "O(1)",
                summary: "Terminates a function during execution.",
                ..FUNCTION
            },
            CommandSpec {
                name: "function|list",
                syntax: "[LIBRARYNAME library-name-pattern] [WITHCODE]",
                arity: -2,
                tips: &["nondeterministic_output_order"],
                complexity: "O(N) where N is the number of functions",
                summary: "Returns information about all libraries.",
                ..FUNCTION
            },
            CommandSpec {
                name: "function|load",
                syntax: "[REPLACE] function-code",
                arity: -3,
                flags: CHANGE.flags.union(CommandFlags::DENYOOM),
                complexity: "O(1) (considering compilation time is redundant)",
                summary: "Creates a library.",
                ..CHANGE
            },
            CommandSpec {
                name: "function|restore",
                syntax: "serialized-value [policy: FLUSH | APPEND | REPLACE]",
                arity: -3,
                flags: CHANGE.flags.union(CommandFlags::DENYOOM),
                complexity: "O(N) where N is the number of functions on the payload",
                summary: "Restores all libraries from a payload.",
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
                summary: "Returns information about a function during execution.",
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
        complexity: "Depends on subcommand.",
        summary: "A container for Lua scripts management commands.",
        subcommands: &[
            CommandSpec {
                name: "script|exists",
                syntax: "sha1...",
                arity: -3,
                tips: &["request_policy:all_shards", "response_policy:agg_logical_and"],
                complexity: "O(N) with N being the number of scripts to check (so checking a \
                             single script is an O(1) operation).",
                summary: "Determines whether server-side Lua scripts exist in the script cache.",
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|flush",
                syntax: "[flush-type@6.2.0: ASYNC | SYNC]",
                arity: -2,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) with N being the number of scripts in cache",
                summary: "Removes all server-side Lua scripts from the script cache.",
                history: &[("6.2.0", "Added the `ASYNC` and `SYNC` flushing mode modifiers.")],
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                since: "5.0.0",
                complexity: "O(1)",
                summary: "Returns helpful text about the different subcommands.",
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|kill",
                arity: 2,
                flags: CommandFlags::NOSCRIPT.union(CommandFlags::ALLOW_BUSY),
                tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
                complexity: "O(1)",
                summary: "Terminates a server-side Lua script during execution.",
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|load",
                syntax: "script",
                arity: 3,
                flags: CommandFlags::NOSCRIPT.union(CommandFlags::STALE),
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) with N being the length in bytes of the script body.",
                summary: "Loads a server-side Lua script to the script cache.",
                ..SCRIPTING
            },
            CommandSpec {
                name: "script|show",
                syntax: "sha1",
                arity: 3,
                since: "8.0.0",
                complexity: "O(1).",
                summary: "Show server-side Lua script in the script cache.",
                ..SCRIPTING
            },
        ],
        run: CommandRunner::Container,
        ..SCRIPTING
    },
];
