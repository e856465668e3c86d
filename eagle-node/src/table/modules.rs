//! Command metadata of MODULE.

use eagle_shard::spec::{Flags, Group, Run, Spec};

pub(crate) const MODULE: Spec =
    Spec { arity: 2, group: Group::Server, since: "4.0.0", complexity: "O(1)", ..Spec::BLANK };

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "module",
    arity: -2,
    complexity: "Depends on subcommand.",
    summary: "A container for module commands.",
    subcommands: &[
        Spec {
            name: "module|help",
            flags: Flags::LOADING.union(Flags::STALE),
            since: "5.0.0",
            summary: "Returns helpful text about the different subcommands.",
            ..MODULE
        },
        Spec {
            name: "module|list",
            flags: Flags::ADMIN.union(Flags::NOSCRIPT),
            tips: &["nondeterministic_output_order"],
            complexity: "O(N) where N is the number of loaded modules.",
            summary: "Returns all loaded modules.",
            ..MODULE
        },
    ],
    run: Run::Container,
    ..MODULE
}];
