//! Applies entries about replication: which nodes are replicas, which are in sync, and which is the
//! primary.

use super::{Moving, NodeId, Refusal, Topology};

impl Topology {
    /// Makes a node without slots a replica. It is not in sync until it has caught up.
    pub(super) fn replicate(&mut self, node: NodeId, of: NodeId) -> Result<(), Refusal> {
        self.check_nodes(of, node)?;
        let target = self.number_of(of).filter(|number| self.groups[number].primary == of);
        let target = target.ok_or(Refusal::NotPrimary(of))?;
        let own = self.number_of(node).ok_or(Refusal::UnknownNode(node))?;
        if own == target {
            return Ok(());
        }
        if !self.slots_of(node).is_empty() {
            return Err(Refusal::OwnsSlots(node));
        }
        self.leave_group(node)?;
        self.stop_moves_of(node);
        let member = self.version + 1;
        if let Some(group) = self.groups.get_mut(&target) {
            group.replicas.insert(node, member);
        }
        Ok(())
    }

    /// Removes a node from its group, which must be able to continue without it.
    pub(super) fn leave_group(&mut self, node: NodeId) -> Result<(), Refusal> {
        let Some(number) = self.number_of(node) else { return Ok(()) };
        let group = &self.groups[&number];
        if group.primary == node {
            if !group.replicas.is_empty() {
                return Err(Refusal::HasReplicas(node));
            }
            self.groups.remove(&number);
            return Ok(());
        }
        if group.in_sync.iter().all(|other| *other == node) {
            return Err(Refusal::LastInSync(node));
        }
        if let Some(group) = self.groups.get_mut(&number) {
            group.replicas.remove(&node);
            group.in_sync.remove(&node);
        }
        Ok(())
    }

    /// Removes a node with a new incarnation from the in-sync set, because it no longer has the
    /// acknowledged writes. The last in-sync node stays.
    pub(super) fn forget_data(&mut self, node: NodeId) {
        let group = self.groups.values_mut().find(|group| group.has(node));
        if let Some(group) = group
            && group.in_sync.iter().any(|other| *other != node)
        {
            group.in_sync.remove(&node);
        }
    }

    /// Adds a replica to the in-sync set or removes it, at the primary's request.
    pub(super) fn set_in_sync(
        &mut self,
        (node, member): (NodeId, u64),
        (incarnation, since): (u64, u64),
        is_in: bool,
    ) -> Result<(), Refusal> {
        let known = self.nodes.get(&node).map(|node| node.incarnation);
        let group = self.groups.values_mut().find(|group| group.has(node));
        let group = group.ok_or(Refusal::UnknownNode(node))?;
        let is_present = group.replicas.get(&node) == Some(&member)
            && known == Some(incarnation)
            && group.since == since;
        if !is_present {
            return Err(Refusal::Outdated);
        }
        if is_in {
            group.in_sync.insert(node);
        } else if group.in_sync.iter().any(|other| *other != node) {
            group.in_sync.remove(&node);
        } else {
            return Err(Refusal::LastInSync(node));
        }
        Ok(())
    }

    /// Makes a member the primary of its group, or re-elects the primary at a new epoch. With
    /// `is_forced` it may lack acknowledged writes.
    pub(super) fn lead(
        &mut self,
        node: NodeId,
        since: u64,
        (is_forced, has_ended): (bool, bool),
    ) -> Result<(), Refusal> {
        let (epoch, member) = (self.epoch.saturating_add(1), self.version + 1);
        let group = self.groups.values_mut().find(|group| group.has(node));
        let group = group.ok_or(Refusal::UnknownNode(node))?;
        if group.since != since {
            return Err(Refusal::Outdated);
        }
        if !group.in_sync.contains(&node) {
            if !is_forced {
                return Err(Refusal::NotInSync(node));
            }
            group.in_sync = [node].into();
        }
        let old = std::mem::replace(&mut group.primary, node);
        if old != node {
            group.replicas.remove(&node);
            group.replicas.insert(old, member);
        }
        group.before = (!has_ended).then_some(old);
        (group.epoch, group.since, self.epoch) = (epoch, epoch, epoch);
        let heir = |other: NodeId| if other == old { node } else { other };
        for Moving { to, into } in self.moving.values_mut() {
            *to = to.map(heir);
            *into = into.map(|(into, from)| (heir(into), heir(from)));
        }
        Ok(())
    }

    fn number_of(&self, node: NodeId) -> Option<u16> {
        self.groups.iter().find(|(_, group)| group.has(node)).map(|(number, _)| *number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{
        Addresses, Entry, Node, Proposal, SlotSet,
        tests::{apply, id, joins, slots},
    };

    fn in_sync(topology: &Topology, number: u8, is_in: bool) -> Entry {
        let group = topology.group_of(id(number)).expect("a group");
        let member = group.replicas.get(&id(number)).copied().unwrap_or_default();
        let (node, since) = (id(number), group.since);
        Entry::InSync { node, member, incarnation: 1, since, is_in }
    }

    /// Two groups with slots, and a third node that replicates the first.
    fn three() -> Topology {
        let mut topology = Topology::default();
        let entries = [
            joins(1, slots(0..100)),
            joins(2, slots(100..200)),
            joins(3, SlotSet::default()),
            Entry::Replicate { node: id(3), of: id(1) },
        ];
        assert!(apply(&mut topology, entries).iter().all(Result::is_ok));
        topology
    }

    #[test]
    fn a_replica_joins_a_group_and_leaves_it() {
        // Only a node without slots and replicas can become a replica, and only of a primary. A
        // primary with replicas cannot be forgotten.
        let mut topology = three();
        let group = topology.group_of(id(3)).expect("a group").clone();
        assert_eq!((group.primary, group.in_sync.len()), (id(1), 1));
        assert_eq!(topology.slots_of(id(3)).len(), 0);
        apply(&mut topology, [joins(4, SlotSet::default())]);
        let replicate = |node, of| Entry::Replicate { node: id(node), of: id(of) };
        let refused = [
            replicate(4, 3),
            replicate(4, 4),
            replicate(4, 9),
            replicate(2, 1),
            Entry::NodeForget { node: id(1) },
        ];
        let refusals: Vec<_> = apply(&mut topology, refused).into_iter().map(Result::err).collect();
        let expected = [
            Refusal::NotPrimary(id(3)),
            Refusal::SameNode,
            Refusal::UnknownNode(id(9)),
            Refusal::OwnsSlots(id(2)),
            Refusal::OwnsSlots(id(1)),
        ];
        assert_eq!(refusals, expected.map(Some));
        let moves = [replicate(4, 1), replicate(3, 2), Entry::NodeForget { node: id(4) }];
        assert!(apply(&mut topology, moves).iter().all(Result::is_ok));
        assert_eq!(topology.group_of(id(1)).map(|group| group.replicas.len()), Some(0));
        assert_eq!(topology.group_of(id(3)), topology.group_of(id(2)));
    }

    #[test]
    fn only_a_node_in_sync_becomes_the_primary() {
        // It keeps the slots and the group, and the old primary replicates it. Proposals from
        // before the election are rejected.
        let mut topology = three();
        let lead =
            |since, is_forced| Entry::Lead { node: id(3), since, is_forced, has_ended: true };
        assert_eq!(apply(&mut topology, [lead(0, false)]), [Err(Refusal::NotInSync(id(3)))]);
        let (joins, leaves) = (in_sync(&topology, 3, true), in_sync(&topology, 3, false));
        assert_eq!(apply(&mut topology, [joins.clone(), lead(0, false)]), [Ok(()), Ok(())]);
        let group = topology.group_of(id(1)).expect("a group").clone();
        assert_eq!((group.primary, group.in_sync.len(), group.since), (id(3), 2, topology.epoch()));
        assert_eq!(topology.slots_of(id(3)), slots(0..100));
        let late = [joins, leaves, lead(0, false)];
        assert!(apply(&mut topology, late).iter().all(|result| *result == Err(Refusal::Outdated)));
        let out = in_sync(&topology, 1, false);
        assert_eq!(apply(&mut topology, [out]), [Ok(())]);
        let back =
            Entry::Lead { node: id(1), since: group.since, is_forced: true, has_ended: false };
        assert_eq!(apply(&mut topology, [back]), [Ok(())]);
        let group = topology.group_of(id(1)).expect("a group");
        assert_eq!((group.primary, group.in_sync.len()), (id(1), 1));
    }

    #[test]
    fn a_node_with_new_data_is_out_of_sync() {
        // Unless it is the last one in sync. A replica that left and came back is a new member.
        let mut topology = three();
        let joins = in_sync(&topology, 3, true);
        let anew = |number, incarnation| {
            let node = Node { id: id(number), incarnation, addresses: Addresses::default() };
            Entry::NodeAddress { node }
        };
        apply(&mut topology, [joins.clone(), anew(1, 2)]);
        let group = topology.group_of(id(1)).expect("a group").clone();
        assert_eq!(group.in_sync, [id(3)].into());
        apply(&mut topology, [anew(3, 2)]);
        assert_eq!(topology.group_of(id(1)).map(|group| &group.in_sync), Some(&group.in_sync));
        assert_eq!(
            apply(&mut topology, [Entry::Replicate { node: id(3), of: id(2) }]),
            [Err(Refusal::LastInSync(id(3)))]
        );
        let mut topology = three();
        let move_to = |of| Entry::Replicate { node: id(3), of: id(of) };
        let results = apply(&mut topology, [joins.clone(), move_to(2), move_to(1), joins]);
        assert_eq!(results, [Ok(()), Ok(()), Ok(()), Err(Refusal::Outdated)]);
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
        let proposal = Proposal { request: 9, entry: Entry::Replicate { node: id(2), of: id(1) } };
        topology.apply(&proposal).expect("it has no slots");
        let text = serde_json::to_string(&topology).expect("JSON");
        assert!(!text.contains("\"primary\""), "{text}");
        assert_eq!(serde_json::from_str::<Topology>(&text).expect("a topology"), topology);
    }
}
