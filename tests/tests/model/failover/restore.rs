//! Tests control planes that restart with an old Raft log, or with old pools (the shards' log
//! files), while other nodes are unreachable. A *generation* is a counter that grows with a node's
//! pools, and an *incarnation* identifies its data.

mod addresses;

use eagle_node::{
    cluster::{PersistedLog, PoolReport},
    core::jobs::ClusterChange,
    shared::cluster::PoolState,
    topology::{ReplicaGroup, TopologyEntry},
};
use eagle_tests::sim::cluster::{RaftBug, SimCluster};

/// `cluster-node-timeout`, and a wait that outlasts all timeouts, in ticks.
const TIMEOUT_TICKS: u64 = 10;
const LONG_TICKS: u64 = 300;
/// A node that is down for this long stays down.
const FOREVER_TICKS: u64 = 1_000_000;
/// The ticket of the requests whose result a test checks.
const TICKET: u64 = 77;

/// Control planes whose first node is the primary of the second.
struct RestoreSim {
    sim: SimCluster,
    generations: Vec<u64>,
}

impl RestoreSim {
    fn new(seed: u64, nodes: usize) -> Self {
        let mut sim = SimCluster::new(seed, nodes, RaftBug::Nothing);
        sim.checks_pools = true;
        let mut this = Self { sim, generations: vec![1; nodes] };
        for node in 1..nodes {
            this.run(1);
            this.sim.meet(node, 1, 0).expect("no violation");
            this.run(40);
        }
        let (node, primary) = (this.sim.id(1), this.sim.id(0));
        this.propose(0, TopologyEntry::Replicate { node, primary });
        this.add_replica_to_in_sync_set();
        this
    }

    fn add_replica_to_in_sync_set(&mut self) {
        let node = self.sim.id(1);
        let joined_version = self.group(0).replicas[&node];
        let (incarnation, primary_epoch, is_in_sync) = (1, 0, true);
        self.propose(
            0,
            TopologyEntry::InSync { node, joined_version, incarnation, primary_epoch, is_in_sync },
        );
    }

    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            for (node, generation) in self.generations.iter_mut().enumerate() {
                self.sim.set_generation(node, *generation);
                self.sim.broadcast_address(node);
                let Some(plane) = self.sim.control_plane_mut(node) else { continue };
                *generation += u64::from(plane.checked_incarnation().is_some());
                let (generation, are_empty) = (Some(*generation), node > 1);
                plane.report_pools(PoolReport { generation, are_empty, ..PoolReport::default() });
                let status = plane.own_status(0, false);
                plane.report_own_status(status, TIMEOUT_TICKS);
                status.into_iter().for_each(|status| self.sim.broadcast_status(node, status));
            }
            self.sim.step().expect("no violation");
        }
    }

    /// Submits an entry, which must be applied.
    fn propose(&mut self, node: usize, entry: TopologyEntry) {
        self.sim.results.clear();
        self.sim.propose(node, TICKET, ClusterChange::Propose(entry)).expect("no violation");
        self.run(30);
        assert_eq!(self.sim.results, [(TICKET, Ok(()))]);
    }

    /// Makes a node the primary, as `CLUSTER FAILOVER FORCE` or `TAKEOVER` does.
    fn elect(&mut self, node: usize, is_forced: bool) {
        let entry = TopologyEntry::ElectPrimary {
            node: self.sim.id(node),
            primary_epoch: self.group(node).primary_epoch,
            is_forced,
            have_leases_ended: false,
        };
        self.propose(node, entry);
    }

    fn group(&self, node: usize) -> ReplicaGroup {
        let topology = self.sim.topology(node).expect("it is up");
        topology.group_of(self.sim.id(0)).expect("a group").clone()
    }

    fn pool_state(&self, node: usize) -> PoolState {
        self.sim.control_plane(node).expect("it is up").view().raft.pool_state
    }

    /// Whether a node may take its role.
    fn has_leader(&self, node: usize) -> bool {
        self.sim.control_plane(node).expect("it is up").view().raft.leader.is_some()
    }

    fn back_up(&self, node: usize) -> (PersistedLog, u64) {
        (self.sim.back_up_log(node), self.generations[node])
    }

    /// Restarts a node from a snapshot of its volume.
    fn roll_back(&mut self, node: usize, (log, generation): (PersistedLog, u64)) {
        self.sim.stop(node, 1);
        self.sim.restore_log(node, log, false);
        self.generations[node] = generation;
    }

    /// Asserts that all nodes have the same topology, and a leader.
    fn assert_agreement(&self) {
        for node in 0..self.generations.len() {
            assert!(self.has_leader(node), "node {node}");
            assert_eq!(self.sim.topology(node), self.sim.topology(0), "node {node}");
        }
    }
}

#[test]
fn a_sole_voter_that_was_rolled_back_waits_for_the_other_node() {
    // Its log lacks some elections, perhaps more than a log holds. The other node is down from the
    // start, or from its first response on.
    for (seed, elections) in [0, 0, 1, 2, 25, 0, 3].into_iter().enumerate() {
        let mut test = RestoreSim::new(seed as u64, 2);
        let backup = test.back_up(0);
        test.run(10);
        (0..elections).for_each(|round| test.elect(1 - round % 2, false));
        let before = test.group(1);
        test.roll_back(0, backup);
        if seed >= 5 {
            let leads = |sim: &SimCluster| {
                sim.control_plane(0).is_some_and(|plane| plane.raft_member().is_leader())
            };
            while !leads(&test.sim) {
                test.run(1);
            }
        }
        test.sim.stop(1, FOREVER_TICKS);
        test.run(LONG_TICKS);
        assert_eq!(test.pool_state(0), PoolState::Unconfirmed, "seed {seed}");
        assert!(!test.has_leader(0), "seed {seed}");

        test.sim.stop(1, 0);
        test.run(60);
        test.assert_agreement();
        let after = test.group(1);
        assert!(after.primary_epoch >= before.primary_epoch, "seed {seed}");
        assert_eq!((after.primary, after.in_sync), (test.sim.id(1), [test.sim.id(1)].into()));
    }
}

#[test]
fn one_takeover_makes_a_sole_voter_the_primary() {
    // As the primary or the replica, and also with pools that have lost writes. The other node has
    // a longer log, and follows the voter when it returns.
    for seed in 0..4 {
        let mut test = RestoreSim::new(seed, 2);
        if seed % 2 == 1 {
            test.elect(1, false);
        }
        let backup = test.back_up(0);
        (0..6).for_each(|round| test.elect(round % 2, false));
        test.sim.stop(1, FOREVER_TICKS);
        test.roll_back(0, backup);
        if seed >= 2 {
            test.sim.lose_data(0);
        }
        test.run(40);
        test.sim.allows_lost_entries = true;
        test.elect(0, true);
        let (group, me) = (test.group(0), test.sim.id(0));
        assert!(group.primary == me && group.in_sync.contains(&me), "seed {seed}");
        assert!(test.has_leader(0), "seed {seed}");
        test.sim.stop(1, 0);
        test.run(60);
        test.assert_agreement();
    }
}

#[test]
fn a_sole_voter_waits_only_while_it_has_a_replica() {
    // The operator removes the replica.
    let mut test = RestoreSim::new(0, 2);
    let node = test.sim.id(1);
    test.sim.stop(1, FOREVER_TICKS);
    test.sim.stop(0, 1);
    test.run(40);
    test.propose(0, TopologyEntry::NodeForget { node });
    assert!(test.has_leader(0));

    // The other node is a primary too.
    let mut sim = SimCluster::new(0, 2, RaftBug::Nothing);
    sim.checks_pools = true;
    let mut test = RestoreSim { sim, generations: vec![1; 2] };
    test.run(1);
    test.sim.meet(1, 1, 0).expect("no violation");
    test.run(40);
    test.sim.stop(1, FOREVER_TICKS);
    test.sim.stop(0, 1);
    test.run(15);
    assert!(test.has_leader(0));
}

#[test]
fn a_former_sole_voter_does_not_lead_a_cluster_that_has_grown() {
    // The other two have no leader at first. The simulator checks that the logs do not diverge.
    let mut sim = SimCluster::new(0, 3, RaftBug::Nothing);
    sim.checks_pools = true;
    let mut test = RestoreSim { sim, generations: vec![1; 3] };
    let mut backups = Vec::new();
    for node in 1..3 {
        test.run(1);
        test.sim.meet(node, 1, 0).expect("no violation");
        test.run(40);
        backups.push(test.back_up(0));
    }
    test.sim.stop(2, 100);
    test.roll_back(0, backups.swap_remove(0));
    test.run(90);
    assert!(!test.has_leader(0));
    test.run(100);
    test.assert_agreement();
}

#[test]
fn a_voter_with_a_copied_log_abstains_while_another_voter_is_down() {
    // Only the third node knows of the last election. The other two would be a majority.
    let mut test = RestoreSim::new(0, 3);
    let backup = test.sim.back_up_log(1);
    test.sim.stop(0, FOREVER_TICKS);
    test.run(60);
    let elected = test.group(2);
    assert_eq!(elected.primary, test.sim.id(1));
    test.sim.stop(2, FOREVER_TICKS);
    test.sim.stop(1, 1);
    test.sim.restore_log(1, backup, true);
    test.sim.stop(0, 1);
    test.run(LONG_TICKS);
    assert!(!test.has_leader(0) && !test.has_leader(1));
    test.sim.stop(2, 0);
    test.run(100);
    test.assert_agreement();
    assert!(test.group(0).primary_epoch >= elected.primary_epoch);
}

#[test]
fn voters_that_all_have_copied_logs_elect_a_leader() {
    // None of them can wait for a leader that the others elect.
    let mut test = RestoreSim::new(0, 3);
    for node in 0..3 {
        let backup = test.sim.back_up_log(node);
        test.sim.stop(node, 1);
        test.sim.restore_log(node, backup, true);
    }
    test.run(LONG_TICKS);
    test.assert_agreement();
}

/// Three nodes, of which only the last two know that the second has replaced the first as the
/// primary. All are down, and `victim` is rolled back to a state from before that. The first node
/// has run for `seen_ticks` after the snapshot.
fn rolled_back_before_a_failover(victim: usize, seen_ticks: u64) -> RestoreSim {
    let mut test = RestoreSim::new(0, 3);
    let backup = test.back_up(victim);
    if victim == 2 && seen_ticks > 0 {
        // It has no keys, so only its log grows.
        test.elect(0, false);
    }
    test.run(seen_ticks);
    test.sim.stop(0, FOREVER_TICKS);
    test.run(60);
    assert_eq!(test.group(2).primary, test.sim.id(1));
    test.roll_back(victim, backup);
    (1..3).for_each(|node| test.sim.stop(node, FOREVER_TICKS));
    test
}

#[test]
fn a_voter_that_was_rolled_back_abstains_while_another_voter_is_down() {
    // With the first node it would be a majority that knows nothing of the failover. A restart
    // changes nothing. The simulator checks that no entry is lost.
    for victim in 1..3 {
        let mut test = rolled_back_before_a_failover(victim, 10);
        for _ in 0..2 {
            [0, victim].into_iter().for_each(|node| test.sim.stop(node, 1));
            test.run(LONG_TICKS);
            assert!(!test.has_leader(0) && !test.has_leader(victim), "node {victim}");
        }
        test.sim.stop(3 - victim, 0);
        test.run(100);
        test.assert_agreement();
    }
}

#[test]
fn a_restarted_voter_elects_no_log_older_than_one_that_it_can_reach() {
    // The first node has seen nothing after the snapshot, and campaigns first. The node that knows
    // of the failover responds late, or stops after its response.
    for (victim, is_late) in [(1, false), (1, true), (2, false), (2, true)] {
        let mut test = rolled_back_before_a_failover(victim, 0);
        test.sim.stop(0, 1);
        (1..3).for_each(|node| test.sim.stop(node, 7));
        if is_late {
            test.sim.pause(3 - victim, 14);
        } else {
            test.run(9);
            test.sim.stop(3 - victim, LONG_TICKS / 2);
        }
        test.run(LONG_TICKS);
        test.assert_agreement();
    }
}

#[test]
fn a_voter_that_was_rolled_back_votes_once_the_lost_node_is_forgotten() {
    // The operator accepts that the failover is lost with the third node.
    let mut test = rolled_back_before_a_failover(1, 10);
    (0..2).for_each(|node| test.sim.stop(node, 1));
    test.run(100);
    test.sim.allows_lost_entries = true;
    test.propose(1, TopologyEntry::NodeForget { node: test.sim.id(2) });
    assert!(test.has_leader(0));
}

#[test]
fn any_two_intact_voters_elect_a_leader_without_the_third() {
    // The first node has missed a failover.
    for lost in 0..3 {
        let mut test = RestoreSim::new(0, 3);
        test.sim.stop(0, FOREVER_TICKS);
        test.run(60);
        (0..3).for_each(|node| test.sim.stop(node, if node == lost { FOREVER_TICKS } else { 1 }));
        test.run(60);
        assert!((0..3).all(|node| node == lost || test.has_leader(node)), "without node {lost}");
    }
}
