//! Handlers of the node-level commands (PING, CLIENT, CONFIG, ...), one file per command family.
//!
//! Command metadata is in [`crate::table`]. A core receives the handlers as a list indexed by table
//! row ([`runs`]), so lower layers do not depend on this module.

pub mod acl;
pub mod channels;
pub mod client;
pub mod clients;
pub mod cluster;
pub mod config;
pub mod connection;
pub mod debug;
pub mod functions;
pub mod himport;
pub mod hotkeys;
pub mod info;
mod info_sections;
pub mod introspection;
pub mod latency;
pub mod lolwut;
pub mod memory;
pub mod modules;
pub mod monitor;
pub mod pausing;
pub mod replicas;
pub mod replication;
pub mod saving;
pub mod scripting;
mod search;
pub mod server;
pub mod slowlog;
pub mod tracking;
mod transactions;
pub mod waiting;

#[cfg(test)]
mod blocking;
#[cfg(test)]
mod later;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod trial;

use crate::core::call::NodeRun;
use std::sync::LazyLock;

use eagle_shard::spec::Run;

use crate::table;

/// The handlers of the node-level commands, one slice per family.
const RUNS: [&[(&str, NodeRun)]; 24] = [
    acl::RUNS,
    connection::RUNS,
    client::RUNS,
    cluster::RUNS,
    introspection::RUNS,
    latency::RUNS,
    config::RUNS,
    debug::RUNS,
    himport::RUNS,
    hotkeys::RUNS,
    memory::RUNS,
    modules::RUNS,
    monitor::RUNS,
    saving::RUNS,
    server::RUNS,
    slowlog::RUNS,
    transactions::RUNS,
    channels::RUNS,
    replicas::RUNS,
    replication::RUNS,
    scripting::RUNS,
    search::RUNS,
    functions::RUNS,
    waiting::RUNS,
];

/// The handler of each command, by [`table::Row::index`]. `None` for commands that only shards
/// execute.
///
/// # Panics
/// If a node-level command has no handler.
#[must_use]
pub fn runs() -> &'static [Option<NodeRun>] {
    static ALL: LazyLock<Vec<Option<NodeRun>>> = LazyLock::new(|| {
        let run = |name: &str| {
            RUNS.into_iter().flatten().find(|(known, _)| *known == name).map(|(_, run)| *run)
        };
        let mut all = vec![None; table::row_count()];
        for row in table::all_rows() {
            let found = run(row.spec.name);
            assert_eq!(
                matches!(row.spec.run, Run::Node) || matches!(found, Some(NodeRun::Fields)),
                found.is_some(),
                "handler mismatch for {}",
                row.spec.name
            );
            all[usize::from(row.index)] = found;
        }
        all
    });
    &ALL
}
