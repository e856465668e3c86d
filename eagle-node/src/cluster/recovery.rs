//! Recovery from a permanent loss of the majority: turns a node into a single-node cluster. The
//! node keeps its ID, slots and keys. Nodes that were recovered separately can then meet again.
//!
//! The node must be stopped. If a majority of the old cluster were alive, two nodes could own the
//! same slots, so the caller checks the other voters first.

use super::raft::{
    log::Kept,
    member::{Member, Tuning},
};
use crate::{
    cluster::{
        control_plane::Write,
        messages::{Identity, NodeAddress},
    },
    topology::{Entry, NodeId, Proposal, SlotSet, Topology},
};

/// The cluster state stored by a stopped node.
#[derive(Debug)]
pub struct Remains {
    identity: Identity,
    member: Member,
}

impl Remains {
    /// Loads the node's persistent state.
    ///
    /// # Errors
    /// The state is unusable.
    pub fn new(identity: Identity, mut kept: Kept, tuning: Tuning) -> Result<Self, String> {
        // An entry that gives a slot away is written after the slot's last key has gone, so
        // uncommitted entries count too.
        kept.hard.commit = kept.entries.last().map_or(kept.hard.commit, |entry| entry.index);
        let mut member = Member::new(identity.id.raft(), kept, tuning, 0)?;
        // Nothing is written or sent.
        while member.turn().is_some() {
            member.written();
        }
        match member.halted() {
            Some(why) => Err(why.to_owned()),
            None => Ok(Self { identity, member }),
        }
    }

    /// The cluster ID.
    #[must_use]
    pub fn cluster(&self) -> u64 {
        self.identity.cluster
    }

    /// The other voters and their cluster bus addresses.
    pub fn other_voters(&self) -> impl Iterator<Item = (NodeId, NodeAddress)> {
        let (me, voters) = (self.identity.id, &self.member.conf().voters);
        let nodes = self.member.topology().nodes();
        nodes.filter(move |node| node.id != me && voters.contains(&node.id.raft())).map(|node| {
            let addresses = &node.addresses;
            (node.id, NodeAddress { host: addresses.host.clone(), port: addresses.bus_port })
        })
    }

    /// Whether this node and `others` other voters form a majority.
    #[must_use]
    pub fn are_majority(&self, others: usize) -> bool {
        let voters = &self.member.conf().voters;
        let own = usize::from(voters.contains(&self.identity.id.raft()));
        own + others > voters.len() / 2
    }

    /// Returns the slots that the node keeps, and the write that replaces its stored cluster state.
    ///
    /// # Errors
    /// The cluster has forgotten the node.
    pub fn recover(&self, rng: &mut fastrand::Rng) -> Result<(SlotSet, Write), String> {
        let (id, known) = (self.identity.id, self.member.topology());
        let (Some(node), Some(group)) = (known.node(id), known.group_of(id)) else {
            return Err("the cluster has forgotten this node".to_owned());
        };
        // If the primary is lost, its slots go to the replica.
        let (mut topology, slots) = (Topology::default(), known.slots_of(group.primary));
        let entry = Entry::NodeJoin { node: node.clone(), group: group.id, slots: slots.clone() };
        let proposal = Proposal { request: rng.u128(..), entry };
        topology.apply(&proposal).expect("the first node joins");
        let (cluster, has_left) = (rng.u64(1..), self.identity.has_left);
        let identity = Identity { id, cluster, since: 1, joining: None, has_left };
        let begins = Some(Kept::founded(id.raft(), &topology));
        Ok((slots, Write { identity: Some(identity), begins, ..Write::default() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        cluster::{Home, found},
        topology::{GroupId, Node},
    };

    #[test]
    fn a_node_that_is_left_keeps_its_slots_and_nothing_of_the_others() {
        // One of three voters: it needs one more for a majority.
        let (mut rng, home) = (fastrand::Rng::with_seed(1), Home::default());
        let tuning = Tuning { election: 10..20, gone: 300, entries_max: 100 };
        let (identity, kept) = found(None, &home, &mut rng);
        let mut topology = Member::new(identity.id.raft(), kept, tuning.clone(), 1)
            .map(|member| Topology::clone(member.topology()))
            .expect("a new node");
        let slots = |from: u16| -> SlotSet {
            (from..from + 10).filter_map(eagle_shard::slot::SlotId::new).collect()
        };
        let mut apply = |entry| {
            let proposal = Proposal { request: rng.u128(..), entry };
            topology.apply(&proposal).expect("it is applied");
        };
        for number in [7, 8] {
            let node = Node {
                id: NodeId::new([number; 20]),
                incarnation: 1,
                addresses: home.addresses.clone(),
            };
            let group = GroupId::new([number; 20]);
            apply(Entry::NodeJoin { node, group, slots: slots(100 * u16::from(number)) });
        }
        let mut kept = Kept::founded(identity.id.raft(), &topology);
        let conf = kept.snapshot.mut_metadata().mut_conf_state();
        conf.voters.extend([7, 8].map(|number| NodeId::new([number; 20]).raft()));
        let entry = Entry::SlotAssign { slots: slots(0), from: None, to: Some(identity.id) };
        let data = serde_json::to_vec(&Proposal { request: 1, entry }).expect("plain data");
        let entry = raft::eraftpb::Entry {
            index: 2,
            term: 1,
            data: data.into(),
            ..raft::eraftpb::Entry::default()
        };
        kept.entries.push(entry);
        let remains = Remains::new(identity.clone(), kept, tuning.clone()).expect("it is whole");
        assert_eq!(remains.other_voters().count(), 2);
        assert!(!remains.are_majority(0) && remains.are_majority(1));
        let (kept_slots, write) = remains.recover(&mut rng).expect("it is known");
        assert_eq!(kept_slots, slots(0));
        let (alone, begins) = (write.identity.expect("one"), write.begins.expect("a log"));
        assert!(alone.id == identity.id && alone.cluster != identity.cluster);
        let member = Member::new(alone.id.raft(), begins, tuning, 1).expect("a node");
        assert_eq!((member.topology().nodes().count(), member.topology().assigned()), (1, 10));
        assert!(member.is_leader());
    }
}
