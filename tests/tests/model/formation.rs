//! How simulated nodes form a failover group, for random mixes of empty nodes, nodes with data and
//! witnesses that start in any order.

use eagle_node::topology::NodeId;
use eagle_tests::{
    seeds,
    sim::cluster::{GroupNodeKind, RaftBug, SimCluster},
};

/// Starts three to five nodes within five seconds. Up to two have data, and one may be a witness.
fn start_nodes(seed: u64) -> (SimCluster, Vec<GroupNodeKind>) {
    use GroupNodeKind::{Empty, WithData, Witness};
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut kinds = vec![Empty; rng.usize(3..=5)];
    kinds[..rng.usize(..=2)].fill(WithData);
    kinds[2] = if rng.bool() { Witness } else { Empty };
    rng.shuffle(&mut kinds);
    let mut sim = SimCluster::new(seed, kinds.len(), RaftBug::Nothing);
    for (node, kind) in kinds.iter().enumerate() {
        sim.set_group_node(node, *kind);
        sim.stop(node, rng.u64(..50));
    }
    (sim, kinds)
}

/// Runs some ticks, and checks that no node with data, and no witness, becomes a replica.
fn run(sim: &mut SimCluster, kinds: &[GroupNodeKind], ticks: u64, seed: u64) {
    for _ in 0..ticks {
        sim.step().unwrap_or_else(|reason| panic!("EAGLE_SEED={seed}: {reason}"));
        for node in (0..kinds.len()).filter(|node| kinds[*node] != GroupNodeKind::Empty) {
            let group = sim.topology(node).and_then(|topology| topology.group_of(sim.id(node)));
            assert!(group.is_none_or(|of| of.primary == sim.id(node)), "EAGLE_SEED={seed}");
        }
    }
}

/// The primary that a node knows, unless the node refuses to serve.
fn primary_at(sim: &SimCluster, node: usize) -> Option<NodeId> {
    let view = sim.control_plane(node)?.view();
    let group = view.topology.failover_group().filter(|_| view.raft.group_conflict.is_none())?;
    Some(group.primary)
}

#[test]
fn the_node_with_data_or_else_the_first_becomes_the_primary() {
    // Of two nodes with data, at least one refuses.
    for seed in seeds(0..40) {
        let (mut sim, kinds) = start_nodes(seed);
        run(&mut sim, &kinds, 500, seed);
        let of_kind =
            |kind| (0..kinds.len()).filter(|node| kinds[*node] == kind).collect::<Vec<_>>();
        let (with_data, empty) = (of_kind(GroupNodeKind::WithData), of_kind(GroupNodeKind::Empty));
        let what = format!("EAGLE_SEED={seed}: {kinds:?}");
        if let [first, second] = with_data[..] {
            assert!(primary_at(&sim, first).and(primary_at(&sim, second)).is_none(), "{what}");
            continue;
        }
        let founder = *with_data.first().or(empty.first()).expect("a node may hold data");
        let primary = Some(sim.id(founder));
        assert!((0..kinds.len()).all(|node| primary_at(&sim, node) == primary), "{what}");
        let group = sim.topology(founder).and_then(|topology| topology.failover_group());
        let members = group.map(|group| group.members().count());
        assert_eq!(members, Some(with_data.len() + empty.len()), "{what}");
    }
}

#[test]
fn empty_nodes_wait_for_a_silent_node_that_may_have_the_data() {
    // They are a majority, and it starts a minute later.
    for late in 0..3 {
        let (seed, mut kinds) = (late as u64, [GroupNodeKind::Empty; 3]);
        kinds[late] = GroupNodeKind::WithData;
        let mut sim = SimCluster::new(seed, 3, RaftBug::Nothing);
        (0..3).for_each(|node| sim.set_group_node(node, kinds[node]));
        sim.stop(late, 600);
        run(&mut sim, &kinds, 599, seed);
        assert!((0..3).all(|node| primary_at(&sim, node).is_none()));
        run(&mut sim, &kinds, 150, seed);
        assert!((0..3).all(|node| primary_at(&sim, node) == Some(sim.id(late))));
    }
}

#[test]
fn no_fault_makes_a_node_give_up_its_data() {
    // Nodes crash and pause, and messages get lost, while the group forms.
    for seed in seeds(0..40) {
        let (mut sim, kinds) = start_nodes(seed);
        sim.has_faults = true;
        run(&mut sim, &kinds, 600, seed);
    }
}
