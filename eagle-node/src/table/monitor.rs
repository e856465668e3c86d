//! Command metadata of MONITOR.

use eagle_shard::spec::{Flags, Group, Spec};

pub(crate) const ROWS: &[Spec] = &[Spec {
    name: "monitor",
    arity: 1,
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE),
    group: Group::Server,
    since: "1.0.0",
    summary: "Listens for all requests received by the server in real-time.",
    ..Spec::BLANK
}];
