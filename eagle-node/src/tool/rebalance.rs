//! `eagle-node cluster rebalance | drain`: redistributes slots among a cluster's primaries, and
//! shows the progress.
//!
//! The nodes migrate the slots themselves ([`crate::cluster::migration`]), so nothing is lost if
//! this program exits early.

use std::{thread, time::Duration};

use eagle_shard::slot::SLOT_COUNT;

use super::{
    ToolError, ToolResult, cluster::NodeClient, print_diagnostic, slot_weights::SlotStatsClient,
};
use crate::{
    cluster::{ClusterRequest, ClusterResponse, NodeAddress},
    topology::{NodeId, Topology},
};

/// How often it polls the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The quantity to balance among the primaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum BalanceMetric {
    Slots,
    Keys,
    Memory,
}

impl NodeClient {
    /// Redistributes the slots, and waits until they have moved. The node `drained` gets none.
    pub(super) fn rebalance(
        &self,
        metric: BalanceMetric,
        drained: Option<NodeId>,
    ) -> Result<(), ToolError> {
        let mut last_line = String::new();
        let mut rounds = 0;
        loop {
            let status = self.status(&self.address)?;
            let topology = &status.topology;
            let left: usize = topology.migrations().map(|migration| migration.slots.len()).sum();
            if left > 0 {
                let line = format!("{left} slots are on their way");
                if line != last_line {
                    print_diagnostic(&line);
                    last_line = line;
                }
                thread::sleep(POLL_INTERVAL);
                continue;
            }
            let group = match drained.map(|node| (node, topology.group_of(node))) {
                None => None,
                Some((node, Some(group))) if group.primary == node => Some(group.id),
                Some((node, _)) => {
                    return Err(ToolError::refused(format!("{node} is the primary of no group.")));
                }
            };
            let weights = self.weights(topology, metric)?;
            // `group` (a primary with its replicas) gives up all slots. `None`: any other may get
            // some.
            let plan = topology.plan_rebalance(|slot| weights[slot.index()], group, None);
            if plan.is_empty() || rounds > 0 && metric != BalanceMetric::Slots {
                return Ok(());
            }
            if rounds == ROUNDS_MAX {
                let text = "Some slots do not move. CLUSTER GETSLOTMIGRATIONS says why.";
                return Err(ToolError::refused(text));
            }
            rounds += 1;
            match self.call(&self.address, ClusterRequest::MigrateSlots(plan))? {
                ClusterResponse::Done | ClusterResponse::Busy => {}
                ClusterResponse::Rejected(reason) => return Err(ToolError::refused(reason)),
                _ => return Err("The node does not say whether slots move".into()),
            }
        }
    }

    pub(super) fn slot_counts(&self) -> ToolResult {
        Ok((format_slot_counts(&self.status(&self.address)?.topology), 0))
    }

    /// The weight of each slot.
    fn weights(&self, topology: &Topology, metric: BalanceMetric) -> Result<Vec<u64>, ToolError> {
        let mut weights = vec![1; SLOT_COUNT];
        if metric == BalanceMetric::Slots {
            return Ok(weights);
        }
        for group in topology.groups() {
            let Some(node) = topology.node(group.primary) else { continue };
            let (port, uses_tls) = self.client_port(node);
            // A node that is alone does not know its address.
            let host = Some(&node.addresses.host).filter(|host| !host.is_empty());
            let address = NodeAddress { host: host.unwrap_or(&self.address.host).clone(), port };
            let weigh = |connection| match metric {
                BalanceMetric::Memory => SlotStatsClient { connection }.memory_usage(),
                _ => SlotStatsClient { connection }.key_counts(),
            };
            let slots = self.server.connect_to(&address, uses_tls).and_then(weigh);
            let slots = slots
                .map_err(|error| format!("{address} did not report its key counts: {error}"))?;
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
