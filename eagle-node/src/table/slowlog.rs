//! Command metadata of SLOWLOG and COMMANDLOG.

use eagle_shard::spec::{AuditRule, CommandFlags, CommandGroup, CommandRunner, CommandSpec};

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
        complexity: "See each subcommand.",
        summary: "Inspects the logs of slow commands, large requests and large replies.",
        subcommands: &[
            CommandSpec {
                name: "commandlog|get",
                audit: AuditRule::Never,
                syntax: "count:integer {type: SLOW | LARGE-REQUEST | LARGE-REPLY}",
                arity: 4,
                tips: &["request_policy:all_nodes", "nondeterministic_output"],
                complexity: "O(N) for N returned entries",
                summary: "Shows the newest entries of one log.",
                ..COMMANDLOG
            },
            CommandSpec {
                name: "commandlog|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                summary: "Describes the subcommands.",
                ..COMMANDLOG
            },
            CommandSpec {
                name: "commandlog|len",
                audit: AuditRule::Never,
                syntax: LOG_TYPE,
                arity: 3,
                tips: &[
                    "request_policy:all_nodes",
                    "response_policy:agg_sum",
                    "nondeterministic_output",
                ],
                summary: "Counts the entries of one log.",
                ..COMMANDLOG
            },
            CommandSpec {
                name: "commandlog|reset",
                syntax: LOG_TYPE,
                arity: 3,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) for N entries",
                summary: "Empties one log.",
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
        complexity: "See each subcommand.",
        summary: "Inspects the log of slow commands.",
        subcommands: &[
            CommandSpec {
                name: "slowlog|get",
                audit: AuditRule::Never,
                syntax: "[count:integer]",
                arity: -2,
                tips: &["request_policy:all_nodes", "nondeterministic_output"],
                complexity: "O(N) for N returned entries",
                summary: "Shows the most recent slow commands.",
                history: &[("4.0.0", "An entry has the client's address and name.")],
                ..SLOWLOG
            },
            CommandSpec {
                name: "slowlog|help",
                arity: 2,
                flags: CommandFlags::LOADING.union(CommandFlags::STALE),
                since: "6.2.0",
                summary: "Describes the subcommands.",
                ..SLOWLOG
            },
            CommandSpec {
                name: "slowlog|len",
                audit: AuditRule::Never,
                arity: 2,
                tips: &[
                    "request_policy:all_nodes",
                    "response_policy:agg_sum",
                    "nondeterministic_output",
                ],
                summary: "Counts the logged slow commands.",
                ..SLOWLOG
            },
            CommandSpec {
                name: "slowlog|reset",
                arity: 2,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) for N entries",
                summary: "Forgets the logged slow commands.",
                ..SLOWLOG
            },
        ],
        run: CommandRunner::Container,
        ..SLOWLOG
    },
];
