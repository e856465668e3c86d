//! Command metadata of SLOWLOG and COMMANDLOG.

use eagle_shard::spec::{Flags, Group, Run, Spec};

pub(crate) const SLOWLOG: Spec = Spec {
    flags: Flags::ADMIN.union(Flags::LOADING).union(Flags::STALE),
    group: Group::Server,
    since: "2.2.12",
    complexity: "O(1)",
    ..Spec::BLANK
};

const COMMANDLOG: Spec = Spec { since: "8.1.0", ..SLOWLOG };

/// The syntax of the log type argument.
const KIND: &str = "{type: SLOW | LARGE-REQUEST | LARGE-REPLY}";

pub(crate) const ROWS: &[Spec] = &[
    Spec {
        name: "commandlog",
        arity: -2,
        flags: Flags::empty(),
        complexity: "Depends on subcommand.",
        summary: "A container for command log commands.",
        subcommands: &[
            Spec {
                name: "commandlog|get",
                syntax: "count:integer {type: SLOW | LARGE-REQUEST | LARGE-REPLY}",
                arity: 4,
                tips: &["request_policy:all_nodes", "nondeterministic_output"],
                complexity: "O(N) where N is the number of entries returned",
                summary: "Returns the specified command log's entries.",
                ..COMMANDLOG
            },
            Spec {
                name: "commandlog|help",
                arity: 2,
                flags: Flags::LOADING.union(Flags::STALE),
                summary: "Show helpful text about the different subcommands",
                ..COMMANDLOG
            },
            Spec {
                name: "commandlog|len",
                syntax: KIND,
                arity: 3,
                tips: &[
                    "request_policy:all_nodes",
                    "response_policy:agg_sum",
                    "nondeterministic_output",
                ],
                summary: "Returns the number of entries in the specified type of command log.",
                ..COMMANDLOG
            },
            Spec {
                name: "commandlog|reset",
                syntax: KIND,
                arity: 3,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) where N is the number of entries in the commandlog",
                summary: "Clears all entries from the specified type of command log.",
                ..COMMANDLOG
            },
        ],
        run: Run::Container,
        ..COMMANDLOG
    },
    Spec {
        name: "slowlog",
        arity: -2,
        flags: Flags::empty(),
        complexity: "Depends on subcommand.",
        summary: "A container for slow log commands.",
        subcommands: &[
            Spec {
                name: "slowlog|get",
                syntax: "[count:integer]",
                arity: -2,
                tips: &["request_policy:all_nodes", "nondeterministic_output"],
                complexity: "O(N) where N is the number of entries returned",
                summary: "Returns the slow log's entries.",
                history: &[("4.0.0", "Added client IP address, port and name to the reply.")],
                ..SLOWLOG
            },
            Spec {
                name: "slowlog|help",
                arity: 2,
                flags: Flags::LOADING.union(Flags::STALE),
                since: "6.2.0",
                summary: "Show helpful text about the different subcommands",
                ..SLOWLOG
            },
            Spec {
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
            Spec {
                name: "slowlog|reset",
                arity: 2,
                tips: &["request_policy:all_nodes", "response_policy:all_succeeded"],
                complexity: "O(N) where N is the number of entries in the slowlog",
                summary: "Clears all entries from the slow log.",
                ..SLOWLOG
            },
        ],
        run: Run::Container,
        ..SLOWLOG
    },
];
