//! Recovery from a permanent loss of the majority: turns a node into a single-node cluster. The
//! node keeps its ID, slots and keys. Nodes that were recovered separately can then meet again.
//!
//! The node must be stopped. If a majority of the old cluster were alive, two nodes could own the
//! same slots, so the caller checks the other voters first.

use std::sync::Arc;

use super::raft::{
    log::PersistedLog,
    member::{RaftMember, RaftTuning},
};
use crate::{
    cluster::{
        ClusterRecoveryError,
        bus::admission::KnownMembers,
        control_plane::StateWrite,
        messages::{NodeAddress, NodeIdentity},
    },
    topology::{NodeId, NodeKey, SlotSet, Topology, TopologyEntry, TopologyNode, TopologyProposal},
};

/// The cluster state stored by a stopped node.
#[derive(Debug)]
pub struct StoredClusterState {
    identity: NodeIdentity,
    member: RaftMember,
}

impl StoredClusterState {
    /// Loads the node's persistent state.
    ///
    /// # Errors
    /// The state is unusable.
    pub fn new(
        identity: NodeIdentity,
        mut persisted: PersistedLog,
        tuning: RaftTuning,
    ) -> Result<Self, ClusterRecoveryError> {
        // An entry that gives a slot away is written after the slot's last key has gone, so
        // uncommitted entries count too.
        persisted.hard_state.commit =
            persisted.entries.last().map_or(persisted.hard_state.commit, |entry| entry.index);
        // The 0 is the ID of this start, which only matters for messages.
        let mut member = RaftMember::new(identity.id.raft_id(), persisted, tuning, 0)?;
        // Nothing is written or sent. Applies the log, by reporting each pending write as
        // persisted.
        while member.next_ready().is_some() {
            member.on_persisted();
        }
        match member.stop_reason() {
            Some(reason) => Err(ClusterRecoveryError::Stopped(reason.to_owned())),
            None => Ok(Self { identity, member }),
        }
    }

    /// The cluster ID.
    #[must_use]
    pub fn cluster(&self) -> u64 {
        self.identity.cluster
    }

    /// What the node knows of the other members.
    pub(crate) fn known_members(&self, key: Arc<NodeKey>) -> KnownMembers {
        KnownMembers::new(&self.identity, key, &self.member)
    }

    /// Whether another node of its group had all acknowledged writes, as far as this one knew.
    pub(crate) fn has_in_sync_peer(&self) -> bool {
        let group = self.member.topology().group_of(self.identity.id);
        group.is_some_and(|group| group.in_sync.iter().any(|node| *node != self.identity.id))
    }

    /// The other voters and their cluster bus addresses.
    pub fn other_voters(&self) -> impl Iterator<Item = (NodeId, NodeAddress)> {
        let (me, voters) = (self.identity.id, &self.member.conf_state().voters);
        let nodes = self.member.topology().nodes();
        nodes.filter(move |node| node.id != me && voters.contains(&node.id.raft_id())).map(|node| {
            let addresses = &node.addresses;
            (node.id, NodeAddress { host: addresses.host.clone(), port: addresses.bus_port })
        })
    }

    /// Whether this node and `others` other voters form a majority.
    #[must_use]
    pub fn is_majority_with(&self, others: usize) -> bool {
        let voters = &self.member.conf_state().voters;
        let own = usize::from(voters.contains(&self.identity.id.raft_id()));
        own + others > voters.len() / 2
    }

    /// Returns the slots that the node keeps, and the write that replaces its stored cluster state.
    ///
    /// # Errors
    /// The cluster has forgotten the node.
    pub fn recover(
        &self,
        rng: &mut fastrand::Rng,
    ) -> Result<(SlotSet, StateWrite), ClusterRecoveryError> {
        self.recover_as(self.identity.id, rng)
    }

    /// The same with another node ID, for a copy whose original keeps running.
    pub(crate) fn recover_as(
        &self,
        id: NodeId,
        rng: &mut fastrand::Rng,
    ) -> Result<(SlotSet, StateWrite), ClusterRecoveryError> {
        let (old_id, known) = (self.identity.id, self.member.topology());
        let (Some(node), Some(group)) = (known.node(old_id), known.group_of(old_id)) else {
            return Err(ClusterRecoveryError::Forgotten);
        };
        // A group is a primary with its replicas. If the primary is lost, its slots go to the
        // replica.
        let slots = known.slots_of(group.primary);
        let mut topology = Topology::new(known.feature_version());
        let node = TopologyNode { id, ..node.clone() };
        let entry = TopologyEntry::node_join(node, group.id, slots.clone());
        let proposal = TopologyProposal { request_id: rng.u128(..), entry };
        topology.apply(&proposal).expect("the first node joins");
        topology.copy_shared_state(known);
        // A detached copy has nothing to do with them.
        for other in known.nodes().filter(|other| id == old_id && other.id != id) {
            topology.remember_former_member(other);
        }
        let (cluster, has_left_cluster) = (rng.u64(1..), self.identity.has_left_cluster);
        let identity = NodeIdentity { has_left_cluster, ..NodeIdentity::of_founder(id, cluster) };
        let new_log = Some(PersistedLog::bootstrapped(id.raft_id(), &topology));
        Ok((slots, StateWrite { identity: Some(identity), new_log, ..StateWrite::default() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::{LocalNode, bootstrap},
        topology::GroupId,
    };

    #[test]
    fn a_recovered_node_keeps_only_its_own_slots() {
        // One of three voters: it needs one more for a majority.
        let (mut rng, local) = (fastrand::Rng::with_seed(1), LocalNode::default());
        let tuning =
            RaftTuning { election_ticks: 10..20, voter_timeout_ticks: 300, entries_max: 100 };
        let (identity, persisted) = bootstrap(None, &local, &mut rng);
        let mut topology = RaftMember::new(identity.id.raft_id(), persisted, tuning.clone(), 1)
            .map(|member| Topology::clone(member.topology()))
            .expect("a new node");
        let slots = |from: u16| -> SlotSet {
            (from..from + 10).filter_map(eagle_shard::slot::SlotId::new).collect()
        };
        let mut apply = |entry| {
            let proposal = TopologyProposal { request_id: rng.u128(..), entry };
            topology.apply(&proposal).expect("it is applied");
        };
        for number in [7, 8] {
            let node = TopologyNode {
                id: NodeId::new([number; 20]),
                incarnation: 1,
                addresses: local.addresses.clone(),
            };
            let group = GroupId::new([number; 20]);
            apply(TopologyEntry::node_join(node, group, slots(100 * u16::from(number))));
        }
        let mut persisted = PersistedLog::bootstrapped(identity.id.raft_id(), &topology);
        let conf = persisted.snapshot.mut_metadata().mut_conf_state();
        conf.voters.extend([7, 8].map(|number| NodeId::new([number; 20]).raft_id()));
        let entry =
            TopologyEntry::SlotAssign { slots: slots(0), from: None, to: Some(identity.id) };
        let data =
            serde_json::to_vec(&TopologyProposal { request_id: 1, entry }).expect("plain data");
        let entry = raft::eraftpb::Entry {
            index: 2,
            term: 1,
            data: data.into(),
            ..raft::eraftpb::Entry::default()
        };
        persisted.entries.push(entry);
        let stored = StoredClusterState::new(identity.clone(), persisted, tuning.clone())
            .expect("it is whole");
        assert_eq!(stored.other_voters().count(), 2);
        assert!(!stored.is_majority_with(0) && stored.is_majority_with(1));
        let (kept_slots, write) = stored.recover(&mut rng).expect("it is known");
        assert_eq!(kept_slots, slots(0));
        let (alone, new_log) = (write.identity.expect("one"), write.new_log.expect("a log"));
        assert!(alone.id == identity.id && alone.cluster != identity.cluster);
        let member = RaftMember::new(alone.id.raft_id(), new_log, tuning, 1).expect("a node");
        assert_eq!(
            (member.topology().nodes().count(), member.topology().assigned_slot_count()),
            (1, 10)
        );
        assert!(member.is_leader());
    }
}
