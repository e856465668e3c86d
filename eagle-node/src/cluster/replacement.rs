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
//! An address is no identity, so the predecessor may merely have moved:
//!
//! - Only a node that *joins* at a member's address replaces it, not a member that moves there.
//! - The predecessor is removed only after a running primary has taken it out of the in-sync set.
//! - If it returns after that, it joins its group again, and keeps its keys and its log.
//!
//! `Replicate` and `NodeForget` are entries that change the topology (the cluster's nodes, slots
//! and roles, replicated by Raft). A *group* is a primary with its replicas. The *in-sync* members
//! of a group are those that have all acknowledged writes. A *tick* is 100 ms.

use std::sync::Arc;

use super::{
    control_plane::{ControlPlane, ProposalWaiter},
    membership::{JoinState, RequestPurpose},
    messages::{ClusterRequest, ClusterStatus, NodeAddress},
};
use crate::topology::{GroupId, NodeId, SlotSet, Topology, TopologyEntry, TopologyNode};

/// Ticks between topology requests, and between proposals.
const RETRY_TICKS: u64 = 5;
/// Ticks for which the predecessor must be silent. A live node is heard every two seconds.
const SILENT_TICKS: u64 = 25;

/// The progress of a replacement.
#[derive(Debug, Default)]
pub(super) struct ReplacementState {
    /// The earliest tick for the next request or proposal.
    retry_at: u64,
    /// The predecessor in this node's cluster, and since when it has been silent.
    silent_predecessor: Option<(NodeId, u64)>,
    /// This node's record and group, when its topology last had them.
    last_membership: Option<(TopologyNode, GroupId)>,
    /// `cluster-join` names this node.
    pub(super) is_seed: bool,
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
            // An IP address may have belonged to any deployment, so other seeds take precedence.
            && (self.seed_nodes.len() <= usize::from(self.replacement.is_seed)
                || !self.local_node.addresses.hostname.is_empty())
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
        if !self.identity.is_replacement || !self.is_current_member() {
            self.replacement.silent_predecessor = None;
            return;
        }
        let (me, topology) = (self.identity.id, self.topology());
        let Some(lost) = topology.node(me).and_then(|node| topology.predecessor_of(node)) else {
            self.identity.is_replacement = false;
            return self.persist_identity();
        };
        self.replacement.silent_predecessor.take_if(|(known, _)| *known != lost);
        let (_, since) = *self.replacement.silent_predecessor.get_or_insert((lost, self.now_tick));
        let topology = self.topology();
        let is_due = self.now_tick >= self.replacement.retry_at.max(since + SILENT_TICKS)
            && self.identity.former_group.is_none()
            && is_replaceable(topology, lost);
        let Some(group) = topology.group_of(lost).filter(|_| is_due) else { return };
        let entry = if group.contains(me)
            || self.is_unused() && group.primary == lost
            // There a node takes its role by itself, and a witness may replace a replica.
            || self.is_failover_group()
        {
            // The other in-sync nodes may be lost too.
            if group.primary != lost && group.in_sync.contains(&lost) {
                return;
            }
            tracing::info!("This node takes the place of node {lost}, which had its address");
            TopologyEntry::NodeForget { node: lost }
        } else if self.is_unused() {
            TopologyEntry::Replicate { node: me, primary: group.primary }
        } else {
            return;
        };
        self.propose_if_unchanged(entry);
    }

    /// Whether the node is a member, and has caught up with the leader since it became one.
    fn is_current_member(&self) -> bool {
        matches!(self.join_state, JoinState::Settled)
            && self.raft_member.is_caught_up()
            && self.raft_member.applied_index() >= self.identity.member_at_index
            && self.topology().node(self.identity.id).is_some()
    }

    /// Whether the node is at the address in its log. If not, it may be a clone of a live node.
    pub(super) fn is_at_known_address(&self) -> bool {
        self.topology().node(self.identity.id).is_some_and(|known| self.has_address_of(known))
    }

    fn has_address_of(&self, node: &TopologyNode) -> bool {
        let (own, known) = (self.own_node().addresses, &node.addresses);
        known.bus_port == own.bus_port
            && (known.host == own.host
                || !own.hostname.is_empty() && known.hostname == own.hostname)
    }

    /// Handles the status of the node at an address, whose cluster has removed this node in its
    /// absence. A replica that leaves deletes its keys, so it does that only if its group serves.
    pub(super) fn on_removal(&mut self, at: NodeAddress, status: &ClusterStatus) {
        let topology = &status.topology;
        if topology.node(self.identity.id).is_some()
            || !matches!(self.join_state, JoinState::Settled)
        {
            return;
        }
        self.start_return_if_replaced(topology);
        if self.identity.former_group.is_some() {
            let group = GroupId::new(std::array::from_fn(|_| self.rng.u8(..)));
            let (node, slots) = (self.own_node(), SlotSet::default());
            let proposal = self.new_proposal(TopologyEntry::node_join(node, group, slots));
            return self.send_request(at, ClusterRequest::Join(proposal), RequestPurpose::Rejoin);
        }
        let group = self.topology().group_of(self.identity.id);
        let primary = group.and_then(|group| topology.primary_of(group.id));
        if primary.is_none_or(|of| status.leader.is_some() && !status.unreachable.contains_key(&of))
        {
            self.bootstrap_new_cluster();
        } else if !std::mem::replace(&mut self.replacement.has_warned, true) {
            tracing::warn!(
                "The cluster has removed this node. It keeps its keys while its group is down"
            );
        }
    }

    /// Starts the return to the node's group, if another node has its address in this topology.
    fn start_return_if_replaced(&mut self, topology: &Topology) {
        if self.identity.former_group.is_none()
            && let Some((known, group)) = &self.replacement.last_membership
            && let Some(other) = topology.predecessor_of(known)
        {
            tracing::warn!("Node {other} has replaced this node, which joins again with its keys");
            // At the same address, the other node was this one without its volume.
            self.identity.is_replacement = self.has_address_of(known);
            self.identity.former_group = Some(*group);
            self.persist_identity();
        }
    }

    /// Performs the next step of a replaced node's return.
    pub(super) fn return_to_former_group(&mut self) {
        let (me, topology) = (self.identity.id, Arc::clone(self.topology()));
        let own_group = topology.group_of(me).map(|group| group.id);
        let last = self.replacement.last_membership.as_ref();
        if own_group.is_some() {
            self.replacement.last_membership = topology.node(me).cloned().zip(own_group);
        } else if last.is_some_and(|(known, _)| !self.has_address_of(known)) {
            // Its removal was decided just before it could announce its new address.
            self.start_return_if_replaced(&topology);
        }
        let is_due = self.now_tick.is_multiple_of(RETRY_TICKS);
        let Some(former) = self.identity.former_group.filter(|_| is_due) else { return };
        if !self.is_current_member() {
            self.check_membership();
        } else if own_group != Some(former)
            && let Some(primary) = topology.primary_of(former)
        {
            self.propose_if_unchanged(TopologyEntry::Replicate { node: me, primary });
        } else {
            self.identity.former_group = None;
            self.persist_identity();
        }
    }

    pub(super) fn propose_if_unchanged(&mut self, entry: TopologyEntry) {
        let entry =
            TopologyEntry::IfVersion { version: self.topology().version(), entry: Box::new(entry) };
        self.replacement.retry_at = self.now_tick + RETRY_TICKS;
        let proposal = self.new_proposal(entry);
        self.submit_proposal(ProposalWaiter::Nobody, proposal);
    }
}
