//! The other nodes as receivers of messages: their addresses, and which need frequent heartbeats.
//!
//! No message causes work for each node. What derives from the topology is rebuilt when it changes.

use std::{collections::BTreeSet, sync::Arc};

use super::{ControlPlane, bus_address_of};
use crate::{
    cluster::{NodeAddress, RaftMessage},
    topology::{NodeId, ReplicaGroup},
};

impl ControlPlane {
    /// The nodes that act on this node's status, and so get each of its heartbeats: its group, and
    /// the voters, one of which elects primaries. In a failover group these are all nodes.
    #[must_use]
    pub fn status_receivers(&self) -> BTreeSet<NodeId> {
        let (topology, member) = (self.topology(), &self.raft_member);
        if self.is_failover_group() {
            return topology.nodes().map(|node| node.id).collect();
        }
        // An old log may not show that the leader votes.
        let voters = member.voters().chain(member.leader());
        let voters = voters.filter_map(|id| Some(topology.node_by_raft_id(id)?.id));
        voters
            .chain(topology.group_of(self.id()).into_iter().flat_map(ReplicaGroup::members))
            .collect()
    }

    /// Whether this node is among the [`Self::status_receivers`] of another.
    pub(in crate::cluster) fn receives_status_of(&self, node: NodeId) -> bool {
        self.is_failover_group()
            || self.raft_member.is_voter()
            || self.topology().group_of(self.id()).is_some_and(|group| group.contains(node))
    }

    /// Updates the addresses of members that have changed in the topology.
    pub(super) fn refresh_addresses(&mut self) {
        if self.addressed_topology.as_ptr() == Arc::as_ptr(self.topology()) {
            return;
        }
        let (topology, me) = (Arc::clone(self.topology()), self.raft_member.id());
        self.addressed_topology = Arc::downgrade(&topology);
        self.other_members =
            topology.nodes().map(|node| node.id.raft_id()).filter(|id| *id != me).collect();
        for node in topology.nodes() {
            let (member, address) = (node.id.raft_id(), bus_address_of(node));
            if self.topology_addresses.get(&member) != Some(&address) {
                self.topology_addresses.insert(member, address.clone());
                self.addresses.insert(member, address);
            }
        }
    }

    /// The last known address of each other node, which may be newer than the topology's.
    pub(in crate::cluster) fn addresses_of_other_nodes(&mut self) -> Vec<(NodeId, NodeAddress)> {
        self.refresh_addresses();
        let others = self.topology().nodes().filter(|node| node.id != self.identity.id);
        others.map(|node| (node.id, self.addresses[&node.id.raft_id()].clone())).collect()
    }

    /// Routes messages. Messages to members with an unknown address are dropped.
    pub(super) fn route_messages(
        &mut self,
        messages: Vec<RaftMessage>,
    ) -> Vec<(NodeAddress, Vec<u8>)> {
        if messages.is_empty() {
            return Vec::new();
        }
        self.refresh_addresses();
        let others = &self.other_members;
        let mut addressed = Vec::new();
        for RaftMessage { to, bytes, is_response } in messages {
            let choice = self.routes.choose(to, is_response, others, self.now_tick, &mut self.rng);
            let hops = choice.is_direct.then_some(to).into_iter().chain(choice.via);
            let addresses = hops.filter_map(|hop| self.addresses.get(&hop));
            addressed.extend(addresses.map(|address| (address.clone(), bytes.clone())));
        }
        addressed
    }
}
