//! Applies the cluster's Raft entries about replication: which nodes are replicas, which are in
//! sync, and which is the primary.
//!
//! A *group* is a primary with its replicas. The *in-sync* members of a group are those that have
//! all acknowledged writes. A group's `primary_epoch` is the config epoch at which its primary was
//! elected, so it identifies that election.

use super::{KeyMigration, NodeId, Topology, TopologyError};

impl Topology {
    /// Makes a node without slots a replica. It is not in sync until it has caught up.
    pub(super) fn replicate(&mut self, node: NodeId, primary: NodeId) -> Result<(), TopologyError> {
        self.check_nodes(primary, node)?;
        let target =
            self.group_number_of(primary).filter(|number| self.groups[number].primary == primary);
        let target = target.ok_or(TopologyError::NotPrimary(primary))?;
        let own = self.group_number_of(node).ok_or(TopologyError::UnknownNode(node))?;
        if own == target {
            return Ok(());
        }
        if !self.slots_of(node).is_empty() {
            return Err(TopologyError::OwnsSlots(node));
        }
        self.leave_group(node)?;
        self.cancel_key_migrations(node);
        let joined_version = self.version + 1;
        if let Some(group) = self.groups.get_mut(&target) {
            group.replicas.insert(node, joined_version);
            self.group_index.invalidate();
        }
        Ok(())
    }

    /// Removes a node from its group, which must be able to continue without it.
    pub(super) fn leave_group(&mut self, node: NodeId) -> Result<(), TopologyError> {
        let Some(number) = self.group_number_of(node) else { return Ok(()) };
        self.group_index.invalidate();
        let group = &self.groups[&number];
        if group.primary == node {
            if !group.replicas.is_empty() {
                return Err(TopologyError::HasReplicas(node));
            }
            self.groups.remove(&number);
            return Ok(());
        }
        if group.in_sync.iter().all(|other| *other == node) {
            return Err(TopologyError::LastInSync(node));
        }
        if let Some(group) = self.groups.get_mut(&number) {
            group.replicas.remove(&node);
            group.in_sync.remove(&node);
        }
        Ok(())
    }

    /// Removes a node with a new incarnation (data ID) from the in-sync set, because it no longer
    /// has the acknowledged writes. The last in-sync node stays.
    pub(super) fn remove_from_in_sync(&mut self, node: NodeId) {
        let group = self.groups.values_mut().find(|group| group.contains(node));
        if let Some(group) = group
            && group.in_sync.iter().any(|other| *other != node)
        {
            group.in_sync.remove(&node);
        }
    }

    /// Adds a replica to the in-sync set or removes it, at the primary's request. The request is
    /// rejected as outdated if, since it was made, the replica has rejoined (`joined_version`), its
    /// data has changed (`incarnation`), or there was an election.
    pub(super) fn set_in_sync(
        &mut self,
        (node, joined_version): (NodeId, u64),
        (incarnation, primary_epoch): (u64, u64),
        is_in_sync: bool,
    ) -> Result<(), TopologyError> {
        let known = self.nodes.get(&node).map(|node| node.incarnation);
        let group = self.groups.values_mut().find(|group| group.contains(node));
        let group = group.ok_or(TopologyError::UnknownNode(node))?;
        let is_current = group.replicas.get(&node) == Some(&joined_version)
            && known == Some(incarnation)
            && group.primary_epoch == primary_epoch;
        if !is_current {
            return Err(TopologyError::Outdated);
        }
        if is_in_sync {
            group.in_sync.insert(node);
        } else if group.in_sync.iter().any(|other| *other != node) {
            group.in_sync.remove(&node);
        } else {
            return Err(TopologyError::LastInSync(node));
        }
        Ok(())
    }

    /// Makes a member the primary of its group, or re-elects the primary at a new epoch. With
    /// `is_forced` it may lack acknowledged writes. `have_leases_ended`: no earlier primary can
    /// still be serving.
    pub(super) fn elect_primary(
        &mut self,
        node: NodeId,
        primary_epoch: u64,
        (is_forced, have_leases_ended): (bool, bool),
    ) -> Result<(), TopologyError> {
        let (epoch, joined_version) = (self.epoch.saturating_add(1), self.version + 1);
        let group = self.groups.values_mut().find(|group| group.contains(node));
        let group = group.ok_or(TopologyError::UnknownNode(node))?;
        if group.primary_epoch != primary_epoch {
            return Err(TopologyError::Outdated);
        }
        if !group.in_sync.contains(&node) {
            if !is_forced {
                return Err(TopologyError::NotInSync(node));
            }
            group.in_sync = [node].into();
        }
        let old = std::mem::replace(&mut group.primary, node);
        if old != node {
            group.replicas.remove(&node);
            group.replicas.insert(old, joined_version);
        }
        group.previous_primary = (!have_leases_ended).then_some(old);
        (group.epoch, group.primary_epoch, self.epoch) = (epoch, epoch, epoch);
        let remap = |other: NodeId| if other == old { node } else { other };
        for KeyMigration { migrating_to, importing } in self.key_migrations.values_mut() {
            *migrating_to = migrating_to.map(remap);
            *importing = importing.map(|(importing, from)| (remap(importing), remap(from)));
        }
        Ok(())
    }

    pub(super) fn group_number_of(&self, node: NodeId) -> Option<u16> {
        self.group_index.get(&self.groups, node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{
        NodeEndpoints, SlotSet, TopologyEntry, TopologyNode, TopologyProposal,
        tests::{apply, id, joins, slots},
    };

    fn in_sync(topology: &Topology, number: u8, is_in_sync: bool) -> TopologyEntry {
        let group = topology.group_of(id(number)).expect("a group");
        let joined_version = group.replicas.get(&id(number)).copied().unwrap_or_default();
        let (node, primary_epoch) = (id(number), group.primary_epoch);
        TopologyEntry::InSync { node, joined_version, incarnation: 1, primary_epoch, is_in_sync }
    }

    /// Two groups with slots, and a third node that replicates the first.
    fn three_nodes() -> Topology {
        let mut topology = Topology::default();
        let entries = [
            joins(1, slots(0..100)),
            joins(2, slots(100..200)),
            joins(3, SlotSet::default()),
            TopologyEntry::Replicate { node: id(3), primary: id(1) },
        ];
        assert!(apply(&mut topology, entries).iter().all(Result::is_ok));
        topology
    }

    #[test]
    fn a_replica_joins_a_group_and_leaves_it() {
        // Only a node without slots and replicas can become a replica, and only of a primary. A
        // primary with replicas cannot be forgotten.
        let mut topology = three_nodes();
        let group = topology.group_of(id(3)).expect("a group").clone();
        assert_eq!((group.primary, group.in_sync.len()), (id(1), 1));
        assert_eq!(topology.slots_of(id(3)).len(), 0);
        apply(&mut topology, [joins(4, SlotSet::default())]);
        let replicate =
            |node, primary| TopologyEntry::Replicate { node: id(node), primary: id(primary) };
        let refused = [
            replicate(4, 3),
            replicate(4, 4),
            replicate(4, 9),
            replicate(2, 1),
            TopologyEntry::NodeForget { node: id(1) },
        ];
        let errors: Vec<_> = apply(&mut topology, refused).into_iter().map(Result::err).collect();
        let expected = [
            TopologyError::NotPrimary(id(3)),
            TopologyError::SameNode,
            TopologyError::UnknownNode(id(9)),
            TopologyError::OwnsSlots(id(2)),
            TopologyError::OwnsSlots(id(1)),
        ];
        assert_eq!(errors, expected.map(Some));
        let moves = [replicate(4, 1), replicate(3, 2), TopologyEntry::NodeForget { node: id(4) }];
        assert!(apply(&mut topology, moves).iter().all(Result::is_ok));
        assert_eq!(topology.group_of(id(1)).map(|group| group.replicas.len()), Some(0));
        assert_eq!(topology.group_of(id(3)), topology.group_of(id(2)));
    }

    #[test]
    fn only_a_node_in_sync_becomes_the_primary() {
        // It keeps the slots and the group, and the old primary replicates it. Proposals from
        // before the election are rejected.
        let mut topology = three_nodes();
        let lead = |primary_epoch, is_forced| TopologyEntry::ElectPrimary {
            node: id(3),
            primary_epoch,
            is_forced,
            have_leases_ended: true,
        };
        assert_eq!(apply(&mut topology, [lead(0, false)]), [Err(TopologyError::NotInSync(id(3)))]);
        let (joins, leaves) = (in_sync(&topology, 3, true), in_sync(&topology, 3, false));
        assert_eq!(apply(&mut topology, [joins.clone(), lead(0, false)]), [Ok(()), Ok(())]);
        let group = topology.group_of(id(1)).expect("a group").clone();
        assert_eq!(
            (group.primary, group.in_sync.len(), group.primary_epoch),
            (id(3), 2, topology.epoch())
        );
        assert_eq!(topology.slots_of(id(3)), slots(0..100));
        let late = [joins, leaves, lead(0, false)];
        assert!(
            apply(&mut topology, late).iter().all(|result| *result == Err(TopologyError::Outdated))
        );
        let out = in_sync(&topology, 1, false);
        assert_eq!(apply(&mut topology, [out]), [Ok(())]);
        let back = TopologyEntry::ElectPrimary {
            node: id(1),
            primary_epoch: group.primary_epoch,
            is_forced: true,
            have_leases_ended: false,
        };
        assert_eq!(apply(&mut topology, [back]), [Ok(())]);
        let group = topology.group_of(id(1)).expect("a group");
        assert_eq!((group.primary, group.in_sync.len()), (id(1), 1));
    }

    #[test]
    fn a_node_with_new_data_is_out_of_sync() {
        // Unless it is the last one in sync. A replica that left and came back is a new member.
        let mut topology = three_nodes();
        let joins = in_sync(&topology, 3, true);
        let reincarnate = |number, incarnation| {
            let node =
                TopologyNode { id: id(number), incarnation, addresses: NodeEndpoints::default() };
            TopologyEntry::NodeAddress { node }
        };
        apply(&mut topology, [joins.clone(), reincarnate(1, 2)]);
        let group = topology.group_of(id(1)).expect("a group").clone();
        assert_eq!(group.in_sync, [id(3)].into());
        apply(&mut topology, [reincarnate(3, 2)]);
        assert_eq!(topology.group_of(id(1)).map(|group| &group.in_sync), Some(&group.in_sync));
        assert_eq!(
            apply(&mut topology, [TopologyEntry::Replicate { node: id(3), primary: id(2) }]),
            [Err(TopologyError::LastInSync(id(3)))]
        );
        let mut topology = three_nodes();
        let move_to = |primary| TopologyEntry::Replicate { node: id(3), primary: id(primary) };
        let results = apply(&mut topology, [joins.clone(), move_to(2), move_to(1), joins]);
        assert_eq!(results, [Ok(()), Ok(()), Ok(()), Err(TopologyError::Outdated)]);
    }

    #[test]
    fn older_releases_read_groups_without_replicas_and_no_others() {
        // Their stored data can be read. A group that has had replicas has no `primary` field.
        let mut topology = Topology::default();
        apply(&mut topology, [joins(1, slots(0..10)), joins(2, SlotSet::default())]);
        let text = serde_json::to_string(&topology).expect("JSON");
        let group =
            format!("{{\"id\":\"{}\",\"primary\":\"{}\",\"epoch\":1}}", "65".repeat(20), id(1));
        assert!(text.contains(&group), "{text}");
        assert_eq!(serde_json::from_str::<Topology>(&text).expect("a topology"), topology);
        let proposal = TopologyProposal {
            request_id: 9,
            entry: TopologyEntry::Replicate { node: id(2), primary: id(1) },
        };
        topology.apply(&proposal).expect("it has no slots");
        let text = serde_json::to_string(&topology).expect("JSON");
        assert!(!text.contains("\"primary\""), "{text}");
        assert_eq!(serde_json::from_str::<Topology>(&text).expect("a topology"), topology);
    }
}
