//! Command metadata of SLOWLOG and COMMANDLOG.

use eagle_shard::spec::{CommandFlags, CommandGroup, CommandRunner, CommandSpec};

pub(crate) const SLOWLOG: CommandSpec = CommandSpec {
    flags: CommandFlags::ADMIN.union(CommandFlags::LOADING).union(CommandFlags::STALE),
    group: CommandGroup::Server,
    since: "2.2.12",
    complexity: "O(1)",
    ..CommandSpec::BLANK
};

const COMMANDLOG: CommandSpec = CommandSpec { since: "8.1.0", ..SLOWLOG };

/// The syntax of the log type argument.
const LOG_TYPE: &str = "{type: SLOW | LARGE-REQUEST | LARGE-REPLY}";

pub(crate) const SPECS: &[CommandSpec] = &[
    CommandSpec {
        name: "commandlog",
        arity: -2,
        flags: CommandFlags::empty(),
        complexity: "Depends on subcommand.",
        summary: "A container for command log commands.",
        subcommands: &[
            CommandSpec {
                name: "commandlog|get",
                syntax: "count:integer {type: SLOW | LARGE-REQUEST | LARGE-REPLY}",
                arity: 4,
                tips: &["request_policy:all_nodes", "nondeterministic_output"],
                complexity: "O(N) where N is the number of entries returned",
                summary: "Returns the specified command log's entries.",
                ..COMMANDLOG
            },
            CommandSpec {
                name: "commandlog|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                summary: "Show helpful text about the different subcommands",
                ..COMMANDLOG
            },
            CommandSpec {
                name: "commandlog|len",
                syntax: LOG_TYPE,
                arity: 3,
                tips: &[
                    "request_policy:all_nodes",
                    "response_policy:agg_sum",
                    "nondeterministic_output",
                ],
                summary: "Returns the number of entries in the specified type of command log.",
                ..COMMANDLOG
            },
            CommandSpec {
                name: "commandlog|reset",
                syntax: LOG_TYPE,
                arity: 3,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) where N is the number of entries in the commandlog",
                summary: "Clears all entries from the specified type of command log.",
                ..COMMANDLOG
            },
        ],
        run: CommandRunner::Container,
        ..COMMANDLOG
    },
    CommandSpec {
        name: "slowlog",
        arity: -2,
        flags: CommandFlags::empty(),
        complexity: "Depends on subcommand.",
        summary: "A container for slow log commands.",
        subcommands: &[
            CommandSpec {
                name: "slowlog|get",
                syntax: "[count:integer]",
                arity: -2,
                tips: &["request_policy:all_nodes", "nondeterministic_output"],
                complexity: "O(N) where N is the number of entries returned",
                summary: "Returns the slow log's entries.",
                history: &[("4.0.0", "Added client IP address, port and name to the reply.")],
                ..SLOWLOG
            },
            CommandSpec {
                name: "slowlog|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                since: "6.2.0",
                summary: "Show helpful text about the different subcommands",
                ..SLOWLOG
            },
            CommandSpec {
                name: "slowlog|len",
                arity: 2,
                tips: &[
                    "request_policy:all_nodes",
                    "response_policy:agg_sum",
                    "nondeterministic_output",
                ],
                summary: "Returns the number of entries in the slow log.",
                ..SLOWLOG
            },
            CommandSpec {
                name: "slowlog|reset",
                arity: 2,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) where N is the number of entries in the slowlog",
                summary: "Clears all entries from the slow log.",
                ..SLOWLOG
            },
        ],
        run: CommandRunner::Container,
        ..SLOWLOG
    },
];
