//! The checks and plans of placement, on topologies alone.

use eagle_node::topology::{
    GroupId, NodeEndpoints, NodeId, PlacementStep, Topology, TopologyEntry, TopologyNode,
    TopologyProposal,
};
use eagle_shard::slot::SlotId;

fn id(number: u8) -> NodeId {
    NodeId::new([number; 20])
}

fn apply(topology: &mut Topology, entry: TopologyEntry) {
    let request_id = topology.version().into();
    topology.apply(&TopologyProposal { request_id, entry }).expect("it fits");
}

fn finish_sync(topology: &mut Topology, node: NodeId) {
    let group = topology.group_of(node).expect("a group");
    let (joined_version, primary_epoch) = (group.replicas[&node], group.primary_epoch);
    let is_in_sync = !topology.is_async(node);
    apply(
        topology,
        TopologyEntry::InSync { node, joined_version, incarnation: 1, primary_epoch, is_in_sync },
    );
}

/// Each word is a group, and each letter the zone of a member. A capital is an asynchronous one.
fn build(layout: &str) -> Topology {
    let (mut topology, mut number) = (Topology::default(), 0);
    for group in layout.split(' ') {
        let primary = id(number);
        for zone in group.chars() {
            let (host, is_async) = (format!("10.0.0.{number}"), zone.is_uppercase());
            let addresses =
                NodeEndpoints { zone: zone.into(), host, is_async, ..NodeEndpoints::default() };
            let node = TopologyNode { id: id(number), incarnation: 1, addresses };
            let slots =
                SlotId::new(number.into()).into_iter().filter(|_| node.id == primary).collect();
            apply(&mut topology, TopologyEntry::node_join(node, GroupId::new([number; 20]), slots));
            if id(number) != primary {
                apply(&mut topology, TopologyEntry::Replicate { node: id(number), primary });
                finish_sync(&mut topology, id(number));
            }
            number += 1;
        }
    }
    topology
}

#[test]
fn only_reachable_in_sync_members_and_voters_count() {
    // The first three nodes vote.
    for (layout, down, concentrations, is_tolerant) in [
        ("ab ca bc", None, 0, true),
        ("ab ca bc", Some(5), 0, false),
        ("abc ab", Some(2), 0, false),
        ("ab ac bc", None, 0, false),
        ("ab cc aa", None, 2, false),
        ("ab ccD", None, 1, false),
        ("ab c", None, 0, false),
    ] {
        let topology = build(layout);
        assert_eq!(topology.group_concentrations().len(), concentrations, "{layout}");
        let is_up = |node| Some(node) != down.map(id);
        assert_eq!(topology.is_fault_tolerant(&[0, 1, 2].map(id), &is_up), is_tolerant, "{layout}");
    }
}

#[test]
fn any_placement_in_equal_zones_is_repaired() {
    // The leader, with `cluster-replicas`, must neither undo a move nor make another one.
    for seed in 0..24 {
        let (groups, size) = (3 + 3 * (seed % 3), 2 + seed % 2);
        let mut zones: Vec<char> = "abc".chars().cycle().take(groups * size).collect();
        fastrand::Rng::with_seed(seed as u64).shuffle(&mut zones);
        let layout: Vec<String> =
            zones.chunks(size).map(|group| group.iter().chain(&['D']).collect()).collect();
        let (mut topology, mut steps) = (build(&layout.join(" ")), 0);
        let of_leader =
            |topology: &Topology| topology.plan_replica_change(size - 1, &|_| false, &|_| false);
        while let Some(step) = topology.plan_placement(&|_| false) {
            match step {
                PlacementStep::Move { node, primary } => {
                    let entry = TopologyEntry::Replicate { node, primary };
                    assert!(of_leader(&topology).is_none_or(|it| it == entry), "{layout:?}");
                    apply(&mut topology, entry);
                    assert_eq!(of_leader(&topology), None, "{layout:?}");
                    assert!(
                        topology.groups().filter(|group| group.in_sync.len() < size).count() <= 1
                    );
                    finish_sync(&mut topology, node);
                }
                PlacementStep::Promote(node) => {
                    let primary_epoch = topology.group_of(node).expect("a group").primary_epoch;
                    apply(
                        &mut topology,
                        TopologyEntry::ElectPrimary {
                            node,
                            primary_epoch,
                            is_forced: false,
                            have_leases_ended: false,
                        },
                    );
                }
            }
            steps += 1;
            assert!(steps <= 2 * zones.len(), "{layout:?}");
        }
        for group in topology.groups() {
            assert_eq!((group.in_sync.len(), group.replicas.len()), (size, size), "{layout:?}");
            assert!(
                group.members().all(|it| topology.count_colocated(it, group) == [0; 2]),
                "{layout:?}"
            );
        }
        for zone in ["a", "b", "c"] {
            let primaries = topology.groups().filter_map(|group| topology.node(group.primary));
            let count = primaries.filter(|node| node.addresses.zone == zone).count();
            assert!(count.abs_diff(groups / 3) <= 1, "{layout:?}");
        }
    }
}

#[test]
fn an_automatic_exchange_leaves_enough_replicas_in_sync() {
    // The numbers are `cluster-replicas` and `min-replicas-to-write`.
    let starts = |layout, wanted, min| {
        build(layout).plan_automatic_exchange(wanted, min, &|_| false).is_some()
    };
    assert!(starts("aab bcc", 2, 1));
    assert!(!starts("aab bcc", 2, 2) && !starts("aa bb", 1, 0) && !starts("aaD bbD", 2, 0));
}

#[test]
fn a_replica_without_failover_keeps_its_role() {
    // The first layout calls for an exchange, and the second for a promotion.
    for topology in ["aa bb", "ab ab"].map(build) {
        assert!(topology.plan_placement(&|_| false).is_some());
        assert_eq!(topology.plan_placement(&|_| true), None);
    }
}
