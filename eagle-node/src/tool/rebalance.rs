//! `eagle-node cluster rebalance | drain`: redistributes slots among a cluster's primaries, and
//! shows the progress.
//!
//! The nodes migrate the slots themselves ([`crate::cluster::migration`]), so nothing is lost if
//! this program exits early.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    thread,
    time::Duration,
};

use eagle_shard::slot::SLOT_COUNT;

use super::{
    cluster::{ClusterToolError, NodeClient},
    slot_weights::SlotStatsClient,
};
use crate::{
    cluster::{ClusterRequest, ClusterResponse},
    topology::{MigrationId, NodeId, Topology},
};

/// How often it polls the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The quantity to balance among the primaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BalanceMetric {
    Slots,
    Keys,
    Memory,
}

/// Removes `--by` and its value from the arguments. Returns `None` for an unknown value.
pub(super) fn take_metric(args: &mut Vec<String>) -> Option<BalanceMetric> {
    let Some(at) = args.iter().position(|arg| arg == "--by") else {
        return Some(BalanceMetric::Slots);
    };
    let metric = match args.get(at + 1).map(String::as_str) {
        Some("keys") => BalanceMetric::Keys,
        Some("memory") => BalanceMetric::Memory,
        _ => return None,
    };
    args.drain(at..at + 2);
    Some(metric)
}

impl NodeClient {
    /// Redistributes the slots, and waits until they have moved. The node `drained` gets none.
    pub(super) fn rebalance(
        &self,
        metric: BalanceMetric,
        drained: Option<NodeId>,
    ) -> Result<(String, u8), ClusterToolError> {
        let (mut last_line, mut seen) = (String::new(), BTreeSet::<MigrationId>::new());
        let mut rounds = 0;
        loop {
            let status = self.status(&self.address)?;
            let topology = &status.topology;
            let left: usize = topology.migrations().map(|migration| migration.slots.len()).sum();
            if left > 0 {
                let line = format!("{left} slots are on their way");
                if line != last_line {
                    // If nobody reads the progress, that is not an error.
                    let _ = writeln!(io::stderr(), "{line}");
                    last_line = line;
                }
                seen.extend(topology.migrations().map(|migration| migration.id));
                thread::sleep(POLL_INTERVAL);
                continue;
            }
            let group = match drained.map(|node| (node, topology.group_of(node))) {
                None => None,
                Some((node, Some(group))) if group.primary == node => Some(group.id),
                Some((node, _)) => return Ok((format!("{node} is the primary of no group.\n"), 1)),
            };
            let weights = self.weights(topology, metric)?;
            // `group` (a primary with its replicas) gives up all slots. `None`: any other may get
            // some.
            let plan = topology.plan_rebalance(|slot| weights[slot.index()], group, None);
            if plan.is_empty() || rounds > 0 && metric != BalanceMetric::Slots {
                return Ok((format_slot_counts(topology), 0));
            }
            if rounds == ROUNDS_MAX {
                let text = "Some slots do not move. CLUSTER GETSLOTMIGRATIONS says why.\n";
                return Ok((text.to_owned(), 1));
            }
            rounds += 1;
            match self.call(&self.address, ClusterRequest::MigrateSlots(plan))? {
                ClusterResponse::Done | ClusterResponse::Busy => {}
                ClusterResponse::Rejected(reason) => {
                    return Ok((format!("{}\n", reason.trim_start_matches("ERR ")), 1));
                }
                _ => return Err(ClusterToolError::UnexpectedMoveResponse),
            }
        }
    }

    /// The weight of each slot.
    fn weights(
        &self,
        topology: &Topology,
        metric: BalanceMetric,
    ) -> Result<Vec<u64>, ClusterToolError> {
        let mut weights = vec![1; SLOT_COUNT];
        if metric == BalanceMetric::Slots {
            return Ok(weights);
        }
        for group in topology.groups() {
            let Some(node) = topology.node(group.primary) else { continue };
            let address = format!("{}:{}", node.addresses.host, node.addresses.port);
            let weigh = |mut client: SlotStatsClient| match metric {
                BalanceMetric::Memory => client.memory_usage(),
                _ => client.key_counts(),
            };
            let slots = SlotStatsClient::connect(&address, &self.credentials).and_then(weigh);
            let slots = slots.map_err(|error| ClusterToolError::NoSlotStats { address, error })?;
            slots.into_iter().for_each(|(slot, weight)| weights[slot.index()] += weight);
        }
        Ok(weights)
    }
}

/// Maximum number of rounds to redistribute what was left over.
const ROUNDS_MAX: u32 = 5;

/// Lists each primary's number of slots.
fn format_slot_counts(topology: &Topology) -> String {
    let format_group = |group: &crate::topology::ReplicaGroup| {
        format!("{} {} slots\n", group.primary, topology.slots_of(group.primary).len())
    };
    topology.groups().map(format_group).collect()
}
