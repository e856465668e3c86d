//! Automatic replacement: a node that starts with an empty data directory replaces its
//! *predecessor*, the lost cluster member that had the same address.
//!
//! ```text
//!  a heartbeat for the predecessor ─▶ ask for the topology ─▶ join ─▶ Replicate ─▶ NodeForget
//! ```
//!
//! The node keeps its new ID, because the old node's votes and log are lost. It only replaces a
//! node whose keys other nodes have. Otherwise it waits, because the volume may just not be
//! mounted.
//!
//! `Replicate` and `NodeForget` are entries that change the topology (the cluster's nodes, slots
//! and roles, replicated by Raft). A *group* is a primary with its replicas. The *in-sync* members
//! of a group are those that have all acknowledged writes. A *tick* is 100 ms.

use super::{
    control_plane::{ControlPlane, ProposalWaiter},
    membership::{JoinState, RequestPurpose},
    messages::{ClusterRequest, ClusterStatus, NodeAddress},
};
use crate::topology::{NodeId, Topology, TopologyEntry};

/// Ticks between topology requests, and between proposals.
const RETRY_TICKS: u64 = 5;
/// Ticks for which the predecessor must be silent. A live node sends a heartbeat every second.
const SILENT_TICKS: u64 = 25;

/// The progress of a replacement.
#[derive(Debug, Default)]
pub(super) struct ReplacementState {
    /// The earliest tick for the next request or proposal.
    retry_at: u64,
    /// The predecessor in this node's cluster, and since when it has been silent.
    silent_predecessor: Option<(NodeId, u64)>,
    has_warned: bool,
}

/// Whether a node can be forgotten without a loss of keys or slots.
fn is_replaceable(topology: &Topology, node: NodeId) -> bool {
    topology.group_of(node).is_some_and(|group| match group.primary == node {
        true => {
            group.replicas.is_empty()
                && topology.slots_of(node).is_empty()
                && !topology.is_migration_target(node)
        }
        false => group.in_sync.iter().any(|other| *other != node),
    })
}

impl ControlPlane {
    /// Whether the node has never had keys, slots, replicas or another cluster.
    fn is_unused(&self) -> bool {
        let group = self.topology().group_of(self.identity.id);
        self.has_no_keys()
            && !self.identity.has_left_cluster
            && !self.topology().is_migration_target(self.identity.id)
            && group.is_some_and(|group| group.never_owned_slots && group.replicas.is_empty())
    }

    /// Handles a heartbeat. One from another cluster is meant for an earlier node at this address.
    pub(super) fn check_for_predecessor(&mut self, cluster: u64, node: NodeId, from: &NodeAddress) {
        if cluster == self.identity.cluster {
            self.replacement.silent_predecessor.take_if(|(predecessor, _)| *predecessor == node);
        } else if self.is_failover_group() {
            self.learn_seed(from);
        } else if self.now_tick >= self.replacement.retry_at
            && self.is_single_node()
            && self.is_unused()
        {
            self.replacement.retry_at = self.now_tick + RETRY_TICKS;
            self.send_request(
                from.clone(),
                ClusterRequest::Status,
                RequestPurpose::FindPredecessor(from.clone()),
            );
        }
    }

    /// Joins the cluster of a node that has sent its status, if this node can replace a member.
    pub(super) fn join_for_predecessor(&mut self, at: NodeAddress, status: &ClusterStatus) {
        let predecessor = status.topology.predecessor_of(&self.own_node());
        let Some(lost) = predecessor.filter(|_| status.leader.is_some() && self.is_unused()) else {
            return;
        };
        if is_replaceable(&status.topology, lost) {
            self.start_join(ProposalWaiter::Nobody, at);
        } else if !std::mem::replace(&mut self.replacement.has_warned, true) {
            tracing::warn!(
                "This node is empty, and has the address of node {lost} of a cluster. It takes \
                 that node's place when a replica has taken over. If no replica is in sync, start \
                 this node with its old directory, or accept the loss: send CLUSTER FAILOVER \
                 TAKEOVER to a replica"
            );
        }
    }

    /// Joins the predecessor's group, then removes the predecessor from the cluster.
    pub(super) fn replace_predecessor(&mut self) {
        let (me, topology) = (self.identity.id, self.topology());
        let lost = topology.node(me).and_then(|node| topology.predecessor_of(node));
        let Some(lost) = lost.filter(|_| self.raft_member.is_caught_up()) else {
            self.replacement.silent_predecessor = None;
            return;
        };
        self.replacement.silent_predecessor.take_if(|(known, _)| *known != lost);
        let (_, since) = *self.replacement.silent_predecessor.get_or_insert((lost, self.now_tick));
        let topology = self.topology();
        let is_due = self.now_tick >= self.replacement.retry_at.max(since + SILENT_TICKS)
            && matches!(self.join_state, JoinState::Settled)
            && is_replaceable(topology, lost);
        let Some(group) = topology.group_of(lost).filter(|_| is_due) else { return };
        let entry = if group.contains(me)
            || self.is_unused() && group.primary == lost
            // There a node takes its role by itself, and a witness may replace a replica.
            || self.is_failover_group()
        {
            tracing::info!("This node takes the place of node {lost}, which had its address");
            TopologyEntry::NodeForget { node: lost }
        } else if self.is_unused() {
            TopologyEntry::Replicate { node: me, primary: group.primary }
        } else {
            return;
        };
        let entry =
            TopologyEntry::IfVersion { version: topology.version(), entry: Box::new(entry) };
        self.replacement.retry_at = self.now_tick + RETRY_TICKS;
        let proposal = self.new_proposal(entry);
        self.submit_proposal(ProposalWaiter::Nobody, proposal);
    }
}
