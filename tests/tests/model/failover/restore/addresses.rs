//! Tests nodes that restart at each other's addresses, in clusters and in failover groups.

use eagle_node::topology::TopologyEntry;
use eagle_shard::slot::SlotId;
use eagle_tests::sim::cluster::{GroupNodeKind, RaftBug, SimCluster};

use super::{FOREVER_TICKS, RestoreSim};

/// The index of an empty node that has not started.
const SPARE: usize = 3;

/// A primary, a replica that is not in sync, and a node that only votes. Seeds from 2 on give a
/// failover group.
fn three_nodes_and_a_spare(seed: u64) -> RestoreSim {
    use GroupNodeKind::{Empty, WithData, Witness};
    let mut sim = SimCluster::new(seed, 4, RaftBug::Nothing);
    sim.checks_pools = true;
    sim.stop(SPARE, FOREVER_TICKS);
    let mut test = RestoreSim { sim, generations: vec![1; 4] };
    if seed >= 2 {
        for (node, kind) in [WithData, Empty, Witness, Empty].into_iter().enumerate() {
            test.sim.set_group_node(node, kind);
        }
        test.run(150);
        return test;
    }
    for node in 1..3 {
        test.run(1);
        test.sim.meet(node, 1, 0).expect("no violation");
        test.run(40);
    }
    let (slots, primary) = (SlotId::new(0).into_iter().collect(), test.sim.id(0));
    test.propose(0, TopologyEntry::SlotAssign { slots, from: None, to: Some(primary) });
    test.propose(0, TopologyEntry::Replicate { node: test.sim.id(1), primary });
    test
}

/// Runs some ticks, and checks that no node with keys may take a role outside its group, for which
/// it would delete them.
fn run_keeping_keys(test: &mut RestoreSim, ticks: u64) {
    for _ in 0..ticks {
        test.run(1);
        for view in (0..2).filter_map(|node| Some(test.sim.control_plane(node)?.view())) {
            let group = view.topology.group_of(view.me).filter(|_| view.raft.leader.is_some());
            assert!(group.is_none_or(|group| !group.never_owned_slots), "{view:?}");
        }
    }
}

/// Stops a node, and starts the empty one at its address.
fn start_spare_in_place_of(test: &mut RestoreSim, node: usize) {
    test.sim.stop(node, FOREVER_TICKS);
    test.sim.swap_addresses(node, SPARE);
    test.sim.stop(SPARE, 0);
    run_keeping_keys(test, 200);
}

#[test]
fn members_that_swap_or_rotate_their_addresses_all_stay() {
    // The last of them starts long after the others.
    let moves: [&[usize]; 5] = [&[2, 1], &[1, 2], &[1, 0], &[0, 1], &[0, 2, 1]];
    for (seed, nodes) in (0..4).flat_map(|seed| moves.map(|nodes| (seed, nodes))) {
        let mut test = three_nodes_and_a_spare(seed);
        nodes.iter().for_each(|node| test.sim.stop(*node, 1));
        nodes.windows(2).for_each(|pair| test.sim.swap_addresses(pair[0], pair[1]));
        test.sim.stop(nodes[nodes.len() - 1], 120);
        run_keeping_keys(&mut test, 200);
        assert!(!test.sim.has_applied("NodeForget"), "seed {seed}, {nodes:?}");
        test.generations.pop();
        test.assert_agreement();
    }
}

#[test]
fn a_replaced_node_returns_to_its_group_with_its_keys() {
    // The replica or the former primary. With odd seeds, the node that has the only other copy of
    // the keys is down by then, and the returning node restarts on its way.
    for (seed, lost) in (0..4).flat_map(|seed| [(seed, 0), (seed, 1)]) {
        let mut test = three_nodes_and_a_spare(seed);
        test.elect(1 - lost, true);
        start_spare_in_place_of(&mut test, lost);
        assert!(test.sim.has_applied("NodeForget"), "seed {seed}");
        test.sim.stop(lost, 0);
        if seed % 2 == 1 {
            test.sim.stop(1 - lost, FOREVER_TICKS);
            for _ in 0..300 {
                run_keeping_keys(&mut test, 1);
                if test.sim.topology(2).is_some_and(|of| of.node(test.sim.id(lost)).is_some()) {
                    break;
                }
            }
            test.sim.stop(lost, 1);
        }
        run_keeping_keys(&mut test, 150);
        assert!(test.has_leader(lost), "seed {seed}");
        assert_eq!(test.group(lost).members().count(), 3, "seed {seed}");
    }
}

#[test]
fn a_replacement_continues_after_a_restart() {
    // The new node restarts before, while or after it joins, and has a change to announce.
    for (seed, ticks) in (0..4).flat_map(|seed| (1..24).map(move |ticks| (seed, ticks))) {
        let mut test = three_nodes_and_a_spare(seed);
        test.elect(0, true);
        test.sim.stop(1, FOREVER_TICKS);
        test.sim.swap_addresses(1, SPARE);
        test.sim.stop(SPARE, 0);
        test.run(ticks);
        test.sim.stop(SPARE, 20);
        test.sim.set_timeout(SPARE, 1_234);
        run_keeping_keys(&mut test, 200);
        assert!(test.sim.has_applied("NodeForget"), "seed {seed}, {ticks} ticks");
    }
}

#[test]
fn a_node_in_sync_is_not_removed() {
    // No primary takes it out of the in-sync set here, so it may have the only copy.
    for seed in 0..4 {
        let mut test = three_nodes_and_a_spare(seed);
        test.add_replica_to_in_sync_set();
        start_spare_in_place_of(&mut test, 1);
        assert_eq!(test.group(0).members().count(), 3, "seed {seed}");
    }
}
