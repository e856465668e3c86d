//! Tests of the topology: its invariants hold for any sequence of entries.

use eagle_shard::slot::SlotId;

use super::*;

pub(super) fn id(number: u8) -> NodeId {
    NodeId::new([number; 20])
}

pub(super) fn slots(numbers: impl IntoIterator<Item = u16>) -> SlotSet {
    numbers.into_iter().filter_map(SlotId::new).collect()
}

pub(super) fn joins(number: u8, brings: SlotSet) -> TopologyEntry {
    let addresses =
        NodeEndpoints { host: format!("10.0.0.{number}"), port: 6379, ..NodeEndpoints::default() };
    let node = TopologyNode { id: id(number), incarnation: 1, addresses };
    TopologyEntry::node_join(node, GroupId::new([number + 100; 20]), brings)
}

/// Applies entries in order, each as its own request.
pub(super) fn apply(
    topology: &mut Topology,
    entries: impl IntoIterator<Item = TopologyEntry>,
) -> Vec<Result<(), TopologyError>> {
    let apply = |entry| {
        let request_id = 1000 + topology.recent_results.len() as u128;
        topology.apply(&TopologyProposal { request_id, entry })
    };
    entries.into_iter().map(apply).collect()
}

#[test]
fn an_older_node_joins_only_until_the_upgrade_is_finalized() {
    // Raft orders joins and the finalization, so no older node slips in between.
    let feature_version = FeatureVersion::NEWEST;
    let older_joins = |number| {
        // 0.1.0 does not send this field.
        let mut entry = serde_json::to_value(joins(number, slots([]))).expect("plain data");
        entry["NodeJoin"].as_object_mut().expect("fields").remove("feature_version_max");
        serde_json::from_value(entry).expect("an entry")
    };
    let finalize = |last| TopologyEntry::FinalizeUpgrade {
        feature_version,
        nodes: (1..=last).map(id).collect(),
    };
    let mut topology = Topology::default();
    // Node 2 has joined after the releases were checked.
    let results = apply(&mut topology, [older_joins(1), older_joins(2), finalize(1)]);
    assert_eq!(results, [Ok(()), Ok(()), Err(TopologyError::Outdated)]);
    assert_eq!(topology.feature_version(), FeatureVersion::FIRST);
    let results = apply(&mut topology, [finalize(2), older_joins(3), joins(3, slots([]))]);
    assert_eq!(results, [Ok(()), Err(TopologyError::OlderRelease(feature_version)), Ok(())]);
}

#[test]
fn a_join_is_rejected_only_if_the_user_that_admitted_it_has_changed() {
    // The proposal may have waited on a partitioned node while the password was revoked.
    let join = |node, user: &str, version| {
        let mut entry = joins(node, slots([]));
        let TopologyEntry::NodeJoin { admitted_by, .. } = &mut entry else { unreachable!() };
        *admitted_by = Some((user.to_owned(), version));
        entry
    };
    let change = |base_version, user: &str| {
        let users = vec![(user.to_owned(), Some(format!("user {user} on >new")))];
        TopologyEntry::SetUsers { base_version, users, is_configured: false }
    };
    let before = [joins(1, slots([])), change(0, "default"), change(1, "app")];
    let entries = [join(2, "default", 0), join(2, "default", 1), join(3, "unshared", 0)];
    let results =
        apply(&mut Topology::new(FeatureVersion::NEWEST), before.into_iter().chain(entries));
    assert_eq!(results[3..], [Err(TopologyError::Outdated), Ok(()), Ok(())]);
}

#[test]
fn a_slot_has_at_most_one_owner() {
    // A node that brings another node's slots is rejected. Slots only move from their owner.
    let mut topology = Topology::default();
    let joined = apply(
        &mut topology,
        [joins(1, slots(0..100)), joins(2, slots(50..200)), joins(2, slots(100..200))],
    );
    assert_eq!(joined, [Ok(()), Err(TopologyError::SlotBusy(50)), Ok(())]);
    assert_eq!(topology.slots_of(id(1)).to_string(), "0-99");
    assert_eq!(topology.slots_of(id(2)).to_string(), "100-199");
    let moves = |from, to| TopologyEntry::SlotAssign { slots: slots([7, 8]), from, to };
    let results = apply(
        &mut topology,
        [
            moves(None, Some(id(2))),
            moves(Some(id(2)), Some(id(1))),
            moves(Some(id(1)), Some(id(2))),
            moves(Some(id(1)), Some(id(2))),
            moves(Some(id(2)), None),
            moves(Some(id(2)), Some(id(1))),
            moves(None, Some(id(3))),
        ],
    );
    let errors: Vec<_> = results.into_iter().map(Result::err).collect();
    let (busy, moved, free) =
        (TopologyError::SlotBusy(7), TopologyError::NotOwner(7), TopologyError::SlotUnassigned(7));
    let unknown = TopologyError::UnknownNode(id(3));
    assert_eq!(
        errors,
        [Some(busy), Some(moved.clone()), None, Some(moved), None, Some(free), Some(unknown)]
    );
    assert_eq!(topology.slots_of(id(1)).to_string(), "0-6 9-99");
    assert_eq!((topology.assigned_slot_count(), topology.has_full_coverage()), (198, false));
}

#[test]
fn a_retry_is_applied_once() {
    // A retry gets the result of the first attempt.
    let mut topology = Topology::default();
    apply(&mut topology, [joins(1, slots(0..10)), joins(2, slots([]))]);
    let entry = TopologyEntry::SlotAssign { slots: slots([3]), from: Some(id(1)), to: Some(id(2)) };
    let proposal = TopologyProposal { request_id: 7, entry };
    assert_eq!(topology.apply(&proposal), Ok(()));
    let after = topology.clone();
    assert_eq!((topology.apply(&proposal), &topology), (Ok(()), &after));
    let late = TopologyProposal { request_id: 8, ..proposal };
    assert_eq!(topology.apply(&late), Err(TopologyError::NotOwner(3)));
    assert_eq!(topology.apply(&late), Err(TopologyError::NotOwner(3)));
    assert_eq!(topology.version(), after.version());
}

#[test]
fn a_migrating_slot_ends_up_with_its_new_owner() {
    // MIGRATING and IMPORTING are kept until the slot has moved, or each side cancels.
    let mut topology = Topology::default();
    apply(&mut topology, [joins(1, slots(0..10)), joins(2, slots([]))]);
    let slot = SlotNumber(SlotId::new(5).expect("a slot"));
    let begin = [
        TopologyEntry::SlotImporting { slot, importer: id(2), from: id(1) },
        TopologyEntry::SlotMigrating { slot, from: id(1), to: id(2) },
    ];
    assert_eq!(apply(&mut topology, begin.clone()), [Ok(()), Ok(())]);
    let moving = KeyMigration { migrating_to: Some(id(2)), importing: Some((id(2), id(1))) };
    assert_eq!(topology.key_migration(slot.0), Some(moving));
    apply(&mut topology, [TopologyEntry::SlotStable { slot, node: id(1) }]);
    assert_eq!(topology.key_migration(slot.0), Some(KeyMigration { migrating_to: None, ..moving }));
    apply(&mut topology, [TopologyEntry::SlotStable { slot, node: id(2) }]);
    assert_eq!(topology.key_migration(slot.0), None);
    apply(&mut topology, begin);
    let epoch = topology.epoch();
    apply(
        &mut topology,
        [TopologyEntry::SlotAssign { slots: slots([5]), from: Some(id(1)), to: Some(id(2)) }],
    );
    assert_eq!((topology.key_migration(slot.0), topology.owner(slot.0)), (None, Some(id(2))));
    assert!(topology.group_of(id(2)).is_some_and(|group| group.epoch > epoch));
}

#[test]
fn a_node_leaves_without_a_trace() {
    // It must own no slots, and must not be the last node.
    let mut topology = Topology::default();
    apply(&mut topology, [joins(1, slots(0..10)), joins(2, slots([11]))]);
    let forget = |number| TopologyEntry::NodeForget { node: id(number) };
    assert_eq!(apply(&mut topology, [forget(2)]), [Err(TopologyError::OwnsSlots(id(2)))]);
    apply(
        &mut topology,
        [TopologyEntry::SlotAssign { slots: slots([11]), from: Some(id(2)), to: None }],
    );
    assert_eq!(
        apply(&mut topology, [forget(2), forget(2)]),
        [Ok(()), Err(TopologyError::UnknownNode(id(2)))]
    );
    apply(
        &mut topology,
        [TopologyEntry::SlotAssign { slots: slots(0..10), from: Some(id(1)), to: None }],
    );
    assert_eq!(apply(&mut topology, [forget(1)]), [Err(TopologyError::LastNode)]);
    assert_eq!(topology.nodes().count(), 1);
}

#[test]
fn a_stored_topology_comes_back_equal() {
    // As JSON, the format of the log's snapshots.
    let mut topology = Topology::default();
    apply(&mut topology, [joins(1, slots(0..8000)), joins(2, slots(8000..16384))]);
    let slot = SlotNumber(SlotId::new(5).expect("a slot"));
    apply(&mut topology, [TopologyEntry::SlotMigrating { slot, from: id(1), to: id(2) }]);
    let text = serde_json::to_string(&topology).expect("JSON");
    assert!(text.len() < 2000, "{text}");
    assert_eq!(serde_json::from_str::<Topology>(&text).expect("a topology"), topology);
}

#[test]
fn group_numbers_wrap_around_those_in_use() {
    // The topology is stored and loaded after each join, as for a restart.
    let mut topology = Topology::default();
    apply(&mut topology, [joins(1, slots([1]))]);
    topology.next_group_number = u16::MAX - 2;
    for node in 2..8 {
        assert_eq!(apply(&mut topology, [joins(node, slots([node.into()]))]), [Ok(())]);
        let stored = serde_json::to_vec(&topology).expect("plain data");
        topology = serde_json::from_slice(&stored).expect("a topology");
    }
    (1..8).for_each(|node| assert_eq!(topology.slots_of(id(node)), slots([node.into()])));
}
