//! Command metadata of MONITOR.

use eagle_shard::spec::{CommandFlags, CommandGroup, CommandSpec};

pub(crate) const SPECS: &[CommandSpec] = &[CommandSpec {
    name: "monitor",
    arity: 1,
    flags: CommandFlags::ADMIN
        .union(CommandFlags::NOSCRIPT)
        .union(CommandFlags::LOADING)
        .union(CommandFlags::STALE),
    group: CommandGroup::Server,
    since: "1.0.0",
    summary: "Listens for all requests received by the server in real-time.",
    ..CommandSpec::BLANK
}];
