//! Elections among nodes that have lost their unsynced writes, as after a power failure.
//!
//! Each in-sync node has synced all that a reply has promised to be synced. After a power failure
//! it is therefore a *fallback candidate*: worse than an in-sync node that has lost nothing, and
//! better than any other node. It withholds its new incarnation (the ID of its data), so it stays
//! in the in-sync set without taking a role, and no ordinary election chooses it.
//!
//! | the other in-sync nodes | result |
//! | --- | --- |
//! | one has lost nothing | it stays or becomes the primary, and removes the candidate from the set |
//! | all are fallback candidates | the best candidate is elected |
//! | one is unreachable, and most voters have rebooted | the same, after `cluster-node-timeout` |
//! | one is unreachable otherwise | the group waits, because that node may have all writes |
//!
//! A candidate verifies its pools first, and reports itself as failing if they are damaged. It then
//! loses to all others, because its full sync would replace their sound keys.
//!
//! The Raft leader makes the best candidate the primary, and then removes the other nodes from the
//! set, one entry at a time. Any later leader can continue that. As the last in-sync node, the
//! winner announces its incarnation and serves. The shards of each node may have lost different
//! tails, so no offset describes their data exactly, and the other nodes get a full sync.

use super::{election::NodeStatus, health::ServiceHealth};
use crate::topology::{NodeId, ReplicaGroup, Topology, TopologyEntry};

/// How much of the cluster has failed together with a fallback candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutageScope {
    /// Nothing shows that unreachable nodes have lost writes too.
    Local = 1,
    /// A majority of the voters has rebooted.
    Majority = 2,
}

impl OutageScope {
    /// Decodes the byte in a heartbeat.
    pub(super) fn decode(byte: u8) -> Option<Self> {
        [Self::Local, Self::Majority].into_iter().find(|scope| *scope as u8 == byte)
    }
}

/// The next step of the election, for a group whose primaries have no lease. `candidates` are all
/// of its in-sync nodes that have not timed out.
pub(super) fn next_entry(
    topology: &Topology,
    group: &ReplicaGroup,
    candidates: &[(NodeId, NodeStatus)],
) -> Option<TopologyEntry> {
    let is_majority_outage =
        candidates.iter().any(|(_, status)| status.outage == Some(OutageScope::Majority));
    if candidates.len() < group.in_sync.len() && !is_majority_outage {
        return None;
    }
    // The primary has all that a single server would have, whatever the replicas' settings are.
    let (winner, _) = *candidates
        .iter()
        .filter(|(node, status)| *node == group.primary || !status.no_failover)
        .max_by_key(|(node, status)| {
            let is_sound = status.health != ServiceHealth::Failing;
            (is_sound, (*node == group.primary, status.replication_offset))
        })?;
    let primary_epoch = group.primary_epoch;
    let entry = if winner == group.primary {
        let node = *group.in_sync.iter().find(|node| **node != winner)?;
        let (joined_version, incarnation) =
            (*group.replicas.get(&node)?, topology.node(node)?.incarnation);
        tracing::warn!(
            "No reachable node has all unsynced writes: {node} gets the data of {winner}"
        );
        TopologyEntry::InSync {
            node,
            joined_version,
            incarnation,
            primary_epoch,
            is_in_sync: false,
        }
    } else {
        let (is_forced, have_leases_ended) = (false, true);
        TopologyEntry::ElectPrimary { node: winner, primary_epoch, is_forced, have_leases_ended }
    };
    Some(TopologyEntry::IfVersion { version: topology.version(), entry: Box::new(entry) })
}
