//! Command metadata of DEBUG.

use eagle_shard::spec::{Flags, Group, Spec};

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "debug",
    arity: -2,
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE),
    group: Group::Server,
    since: "1.0.0",
    complexity: "Depends on subcommand.",
    summary: "A container for debugging commands.",
    is_internal: true,
    ..Spec::BLANK
}];
