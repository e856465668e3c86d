//! Command metadata of scripts and functions: EVAL, SCRIPT, FCALL, FUNCTION, ...

use eagle_shard::spec::{Categories, Flags, Group, KeyFlags, KeySpec, Run, Spec};

const SCRIPTING: Spec = Spec {
    categories: Categories::SCRIPTING,
    group: Group::Scripting,
    since: "2.6.0",
    flags: Flags::NOSCRIPT,
    ..Spec::BLANK
};

const EVAL: Spec = Spec {
    arity: -3,
    flags: Flags::NOSCRIPT
        .union(Flags::STALE)
        .union(Flags::SKIP_MONITOR)
        .union(Flags::NO_MANDATORY_KEYS)
        .union(Flags::MOVABLEKEYS),
    keys: &[KeySpec::counted(3, 1, KeyFlags::CHANGE_SHOWN)],
    complexity: "Depends on the script that is executed.",
    ..SCRIPTING
};

const EVAL_RO: Spec = Spec {
    flags: EVAL.flags.union(Flags::READONLY),
    keys: &[KeySpec::counted(3, 1, KeyFlags::SHOW)],
    since: "7.0.0",
    ..EVAL
};

const FUNCTION: Spec = Spec { since: "7.0.0", ..SCRIPTING };

/// Template of the subcommands that change the libraries.
const CHANGE: Spec = Spec {
    flags: Flags::WRITE.union(Flags::NOSCRIPT),
    tips: &["request_policy:all_shards", "response_policy:all_succeeded"],
    ..FUNCTION
};

pub(crate) const ROWS: &[Spec] = &[
    Spec {
        name: "eval",
        syntax: "script numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::CHANGE_SHOWN).noted(
            "We cannot tell how the keys will be used so we assume the worst, RW and UPDATE",
        )],
        summary: "Executes a server-side Lua script.",
        ..EVAL
    },
    Spec {
        name: "eval_ro",
        syntax: "script numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::SHOW).noted(
            "We cannot tell how the keys will be used so we assume the worst, RO and ACCESS",
        )],
        summary: "Executes a read-only server-side Lua script.",
        ..EVAL_RO
    },
    Spec {
        name: "evalsha",
        syntax: "sha1 numkeys [key]... [arg]...",
        summary: "Executes a server-side Lua script by SHA1 digest.",
        ..EVAL
    },
    Spec {
        name: "evalsha_ro",
        syntax: "sha1 numkeys [key]... [arg]...",
        summary: "Executes a read-only server-side Lua script by SHA1 digest.",
        ..EVAL_RO
    },
    Spec {
        name: "fcall",
        syntax: "function numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::CHANGE_SHOWN).noted(
            "We cannot tell how the keys will be used so we assume the worst, RW and UPDATE",
        )],
        since: "7.0.0",
        complexity: "Depends on the function that is executed.",
        summary: "Invokes a function.",
        ..EVAL
    },
    Spec {
        name: "fcall_ro",
        syntax: "function numkeys [key]... [arg]...",
        keys: &[KeySpec::counted(3, 1, KeyFlags::SHOW).noted(
            "We cannot tell how the keys will be used so we assume the worst, RO and ACCESS",
        )],
        complexity: "Depends on the function that is executed.",
        summary: "Invokes a read-only function.",
        ..EVAL_RO
    },
    Spec {
        name: "function",
        arity: -2,
        flags: Flags::empty(),
        categories: Categories::empty(),
        complexity: "Depends on subcommand.",
        summary: "A container for function commands.",
        run: Run::Container,
        subcommands: &[
            Spec {
                name: "function|delete",
                syntax: "library-name",
                arity: 3,
                complexity: "O(1)",
                summary: "Deletes a library and its functions.",
                ..CHANGE
            },
            Spec {
                name: "function|dump",
                arity: 2,
                complexity: "O(N) where N is the number of functions",
                summary: "Dumps all libraries into a serialized binary payload.",
                ..FUNCTION
            },
            Spec {
                name: "function|flush",
                syntax: "[flush-type: ASYNC | SYNC]",
                arity: -2,
                complexity: "O(N) where N is the number of functions deleted",
                summary: "Deletes all libraries and functions.",
                ..CHANGE
            },
            Spec {
                name: "function|help",
                arity: 2,
                flags: Flags::LOADING.union(Flags::STALE),
                complexity: "O(1)",
                summary: "Returns helpful text about the different subcommands.",
                ..FUNCTION
            },
            Spec {
                name: "function|kill",
                arity: 2,
                flags: Flags::NOSCRIPT.union(Flags::ALLOW_BUSY),
                tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
                complexity: "O(1)",
                summary: "Terminates a function during execution.",
                ..FUNCTION
            },
            Spec {
                name: "function|list",
                syntax: "[LIBRARYNAME library-name-pattern] [WITHCODE]",
                arity: -2,
                tips: &["nondeterministic_output_order"],
                complexity: "O(N) where N is the number of functions",
                summary: "Returns information about all libraries.",
                ..FUNCTION
            },
            Spec {
                name: "function|load",
                syntax: "[REPLACE] function-code",
                arity: -3,
                flags: CHANGE.flags.union(Flags::DENYOOM),
                complexity: "O(1) (considering compilation time is redundant)",
                summary: "Creates a library.",
                ..CHANGE
            },
            Spec {
                name: "function|restore",
                syntax: "serialized-value [policy: FLUSH | APPEND | REPLACE]",
                arity: -3,
                flags: CHANGE.flags.union(Flags::DENYOOM),
                complexity: "O(N) where N is the number of functions on the payload",
                summary: "Restores all libraries from a payload.",
                ..CHANGE
            },
            Spec {
                name: "function|stats",
                arity: 2,
                flags: Flags::NOSCRIPT.union(Flags::ALLOW_BUSY),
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
    Spec {
        name: "script",
        arity: -2,
        flags: Flags::empty(),
        categories: Categories::empty(),
        complexity: "Depends on subcommand.",
        summary: "A container for Lua scripts management commands.",
        subcommands: &[
            Spec {
                name: "script|exists",
                syntax: "sha1...",
                arity: -3,
                tips: &["request_policy:all_shards", "response_policy:agg_logical_and"],
                complexity: "O(N) with N being the number of scripts to check (so checking a \
                             single script is an O(1) operation).",
                summary: "Determines whether server-side Lua scripts exist in the script cache.",
                ..SCRIPTING
            },
            Spec {
                name: "script|flush",
                syntax: "[flush-type@6.2.0: ASYNC | SYNC]",
                arity: -2,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) with N being the number of scripts in cache",
                summary: "Removes all server-side Lua scripts from the script cache.",
                history: &[("6.2.0", "Added the `ASYNC` and `SYNC` flushing mode modifiers.")],
                ..SCRIPTING
            },
            Spec {
                name: "script|help",
                arity: 2,
                flags: Flags::LOADING.union(Flags::STALE),
                since: "5.0.0",
                complexity: "O(1)",
                summary: "Returns helpful text about the different subcommands.",
                ..SCRIPTING
            },
            Spec {
                name: "script|kill",
                arity: 2,
                flags: Flags::NOSCRIPT.union(Flags::ALLOW_BUSY),
                tips: &["request_policy:all_shards", "response_policy:one_succeeded"],
                complexity: "O(1)",
                summary: "Terminates a server-side Lua script during execution.",
                ..SCRIPTING
            },
            Spec {
                name: "script|load",
                syntax: "script",
                arity: 3,
                flags: Flags::NOSCRIPT.union(Flags::STALE),
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) with N being the length in bytes of the script body.",
                summary: "Loads a server-side Lua script to the script cache.",
                ..SCRIPTING
            },
            Spec {
                name: "script|show",
                syntax: "sha1",
                arity: 3,
                since: "8.0.0",
                complexity: "O(1).",
                summary: "Show server-side Lua script in the script cache.",
                ..SCRIPTING
            },
        ],
        run: Run::Container,
        ..SCRIPTING
    },
];
