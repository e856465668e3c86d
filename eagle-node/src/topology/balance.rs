//! Plans an even distribution of a cluster's slots over its primaries, with as few migrations as
//! possible.
//!
//! A *group* is a primary with its replicas. The topology is the cluster's agreed state, and a
//! `TopologyEntry` is a change to it.

use std::{cmp::Reverse, collections::BTreeMap};

use eagle_shard::{compact_sort::CompactSort, slot::SlotId};

use super::{GroupId, MigrationId, NodeId, SlotMigration, Topology, TopologyEntry};

/// A group's current and target load.
struct GroupLoad {
    group: GroupId,
    /// The slots that it keeps, in ascending order.
    slots: Vec<SlotId>,
    total: u64,
    /// Its target weight.
    target: u64,
}

impl GroupLoad {
    fn surplus(&self) -> u64 {
        self.total.saturating_sub(self.target)
    }
}

impl Topology {
    /// Plans migrations that give all primaries about the same total `weight`. The `drained` group
    /// gives up all its slots and gets none. With `only`, just that group gets slots, and other
    /// groups without slots stay empty.
    #[must_use]
    pub fn plan_rebalance(
        &self,
        weight: impl Fn(SlotId) -> u64,
        drained: Option<GroupId>,
        only: Option<GroupId>,
    ) -> Vec<SlotMigration> {
        let load = |group: &super::ReplicaGroup| {
            let slots: Vec<SlotId> = self.slots_of(group.primary).iter().collect();
            let total = slots.iter().map(|slot| weight(*slot)).sum();
            GroupLoad { group: group.id, slots, total, target: 0 }
        };
        // A new node with `cluster-replica-async` is about to become a replica.
        let groups =
            self.groups().filter(|of| !(of.never_owned_slots && self.is_async(of.primary)));
        let mut loads: Vec<GroupLoad> = groups.map(load).collect();
        let all: u64 = loads.iter().map(|load| load.total).sum();
        let participates = |load: &GroupLoad| {
            let stays_empty = only.is_some_and(|only| only != load.group && load.total == 0);
            Some(load.group) != drained && !stays_empty
        };
        let participants = loads.iter().filter(|load| participates(load)).count() as u64;
        let Some(share) = all.checked_div(participants) else { return Vec::new() };
        loads.iter_mut().filter(|load| participates(load)).for_each(|load| load.target = share);
        let mut moved: BTreeMap<(GroupId, GroupId), Vec<SlotId>> = BTreeMap::new();
        let mut move_slot = |loads: &mut [GroupLoad], source: usize, target: usize| {
            let Some(slot) = loads[source].slots.pop() else { return };
            let weight = weight(slot);
            (loads[source].total, loads[target].total) =
                (loads[source].total - weight, loads[target].total + weight);
            moved.entry((loads[source].group, loads[target].group)).or_default().push(slot);
        };
        let is_receiver = |load: &GroupLoad| {
            Some(load.group) != drained && only.is_none_or(|only| only == load.group)
        };
        let mut order: Vec<usize> =
            (0..loads.len()).filter(|at| is_receiver(&loads[*at])).collect();
        order.compact_sort_by_key(|at| loads[*at].total);
        for &target in &order {
            while let Some(source) = (0..loads.len())
                .filter(|source| *source != target && !loads[*source].slots.is_empty())
                .max_by_key(|source| (loads[*source].surplus(), Reverse(*source)))
            {
                let next = loads[source].slots.last().map_or(0, |slot| weight(*slot));
                let deficit = loads[target].target.saturating_sub(loads[target].total);
                // Half a slot too much is as good as half a slot too little.
                if deficit == 0 || 2 * deficit < next || 2 * loads[source].surplus() < next {
                    break;
                }
                move_slot(&mut loads, source, target);
            }
        }
        // Distributes the remainder of the drained group.
        let rest = loads.iter().position(|load| Some(load.group) == drained);
        while let Some(source) = rest.filter(|source| !loads[*source].slots.is_empty()) {
            let Some(&target) = order.iter().min_by_key(|target| loads[**target].total) else {
                break;
            };
            move_slot(&mut loads, source, target);
        }
        let new = |((source, target), slots): ((GroupId, GroupId), Vec<SlotId>)| {
            let id = MigrationId::new(std::array::from_fn(|_| fastrand::u8(..)));
            SlotMigration { id, slots: slots.into_iter().collect(), source, target, attempt: None }
        };
        moved.into_iter().map(new).collect()
    }

    /// The change with which a new node joins in: it takes its share of the slots, or replicates a
    /// primary that has fewer replicas than others, in another zone and on another host if
    /// possible. `None` if the node is not new, or other changes are still in progress.
    #[must_use]
    pub fn plan_for_new_node(&self, node: NodeId) -> Option<TopologyEntry> {
        self.plan_role(node, None)
    }

    /// The same, but with `wanted` it replicates a primary that has fewer replicas than that.
    pub(crate) fn plan_role(&self, node: NodeId, wanted: Option<usize>) -> Option<TopologyEntry> {
        let own =
            self.group_of(node).filter(|group| group.never_owned_slots && group.primary == node)?;
        // A node with the address of a lost member replaces that one instead.
        if self.predecessor_of(self.node(node)?).is_some() {
            return None;
        }
        if !self.has_full_coverage()
            || self.migrations().next().is_some()
            || !self.key_migrations.is_empty()
        {
            return None;
        }
        // Synchronous and asynchronous replicas are counted separately.
        let is_async = self.is_async(node);
        let count = |group: &super::ReplicaGroup| {
            group.replicas.keys().filter(|other| self.is_async(**other) == is_async).count()
        };
        let most = self.groups_with_slots().map(count).max()?;
        // `count_colocated` counts the group's members in the node's zone and on its host.
        let fewest = self
            .groups_with_slots()
            .min_by_key(|group| (count(group), self.count_colocated(node, group)))?;
        if (is_async || count(fewest) < wanted.unwrap_or(most)) && own.replicas.is_empty() {
            return Some(TopologyEntry::Replicate { node, primary: fewest.primary });
        }
        let migrations = self.plan_rebalance(|_| 1, None, Some(own.id));
        (!migrations.is_empty()).then_some(TopologyEntry::MigrationStart { migrations })
    }

    /// The groups that own slots.
    pub(crate) fn groups_with_slots(&self) -> impl Iterator<Item = &super::ReplicaGroup> {
        self.groups
            .iter()
            .filter(|(number, _)| self.slots.has_any(**number))
            .map(|(_, group)| group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::{
        SlotSet, TopologyEntry,
        tests::{apply, id, joins, slots},
    };

    fn group(number: u8) -> GroupId {
        GroupId::new([number + 100; 20])
    }

    /// Completes migrations at once. Returns each node's number of slots.
    fn run_migrations(topology: &mut Topology, moves: &[SlotMigration]) -> Vec<usize> {
        for migration in moves {
            let source_primary = topology.primary_of(migration.source).expect("a primary");
            let entries = [
                TopologyEntry::MigrationStart { migrations: vec![migration.clone()] },
                TopologyEntry::MigrationNewAttempt { id: migration.id, attempt: 1, source_primary },
                TopologyEntry::MigrationCommit { id: migration.id, attempt: 1 },
            ];
            assert!(apply(topology, entries).iter().all(Result::is_ok), "{migration:?}");
        }
        let nodes: Vec<_> = topology.nodes().map(|node| node.id).collect();
        nodes.into_iter().map(|node| topology.slots_of(node).len()).collect()
    }

    #[test]
    fn slots_are_spread_evenly_with_few_migrations() {
        // To a new node, away from a drained one, and by weight. Afterwards nothing is left to do.
        let mut topology = Topology::default();
        apply(&mut topology, [joins(1, slots(0..16384)), joins(2, SlotSet::default())]);
        let plan = topology.plan_rebalance(|_| 1, None, None);
        assert_eq!((plan.len(), plan[0].slots.to_string()), (1, "8192-16383".to_owned()));
        assert_eq!(run_migrations(&mut topology, &plan), [8192, 8192]);
        apply(&mut topology, [joins(3, SlotSet::default()), joins(4, SlotSet::default())]);
        let plan = topology.plan_rebalance(|_| 1, None, Some(group(4)));
        assert_eq!(run_migrations(&mut topology, &plan), [5461, 5462, 0, 5461]);
        let plan = topology.plan_rebalance(|_| 1, None, None);
        assert_eq!(run_migrations(&mut topology, &plan), [4096; 4]);
        assert_eq!(topology.plan_rebalance(|_| 1, None, None), []);
        let plan = topology.plan_rebalance(|_| 1, Some(group(2)), None);
        assert_eq!(plan.len(), 3, "{plan:?}");
        let mut sizes = run_migrations(&mut topology, &plan);
        sizes.sort_unstable();
        assert_eq!(sizes, [0, 5461, 5461, 5462]);
        assert_eq!(topology.plan_rebalance(|_| 1, Some(group(2)), None), []);
        // One slot weighs as much as all others together.
        let mut topology = Topology::default();
        apply(&mut topology, [joins(1, slots(0..101)), joins(2, SlotSet::default())]);
        let plan =
            topology.plan_rebalance(|slot| if slot.get() == 0 { 100 } else { 1 }, None, None);
        assert_eq!(run_migrations(&mut topology, &plan), [1, 100]);
    }

    #[test]
    fn a_new_node_takes_its_share_or_replicates_a_primary() {
        // Two nodes that join at once act one after the other. A drained node stays empty.
        let mut topology = Topology::default();
        let all = [joins(1, slots(0..16384)), joins(2, SlotSet::default())];
        apply(&mut topology, all);
        apply(&mut topology, [TopologyEntry::Replicate { node: id(2), primary: id(1) }]);
        assert_eq!(topology.plan_for_new_node(id(1)), None);
        apply(&mut topology, [joins(3, SlotSet::default()), joins(4, SlotSet::default())]);
        let [three, four] = [3, 4].map(|number| topology.plan_for_new_node(id(number)));
        let (three, four) = (three.expect("a part"), four.expect("a part"));
        let version = topology.version();
        let if_same = |entry: &TopologyEntry| TopologyEntry::IfVersion {
            version,
            entry: Box::new(entry.clone()),
        };
        let results = apply(&mut topology, [if_same(&three), if_same(&four)]);
        assert_eq!(results, [Ok(()), Err(crate::topology::TopologyError::Outdated)]);
        assert_eq!(topology.plan_for_new_node(id(4)), None, "slots move");
        let TopologyEntry::MigrationStart { migrations } = three else { panic!("{three:?}") };
        apply(
            &mut topology,
            migrations.iter().map(|migration| TopologyEntry::MigrationCancel { id: migration.id }),
        );
        assert_eq!(run_migrations(&mut topology, &migrations), [8192, 0, 8192, 0]);
        let replicates = TopologyEntry::Replicate { node: id(4), primary: id(3) };
        assert_eq!(topology.plan_for_new_node(id(4)), Some(replicates.clone()));
        apply(&mut topology, [replicates, joins(5, SlotSet::default())]);
        let plan = topology.plan_rebalance(|_| 1, Some(group(3)), None);
        assert_eq!(run_migrations(&mut topology, &plan)[2], 0);
        assert_eq!(topology.plan_for_new_node(id(3)), None, "it was emptied");
    }
}
