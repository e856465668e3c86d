//! Simulated clusters with more nodes than voters, in three zones: leases, the leader's work, slow
//! disks, asynchronous nodes, and the loss of a zone.

mod placement;

use eagle_node::{cluster::RaftMember, core::jobs::ClusterChange, topology::TopologyEntry};
use eagle_tests::{
    first_seeds,
    sim::{
        cluster::{LinkFault, RaftBug, SimCluster},
        group::{SimGroup, clients::GroupClients},
    },
};

/// A formed cluster, in which node 0 leads, and a lease lasts 25 ticks.
struct ZonedCluster {
    sim: SimCluster,
    nodes: usize,
    seed: u64,
}

impl ZonedCluster {
    fn new(seed: u64, nodes: usize) -> Self {
        let mut sim = SimCluster::new(seed, nodes, RaftBug::Nothing);
        (0..nodes).for_each(|node| sim.set_timeout(node, 5_000));
        sim.form_in_zones();
        let mut cluster = Self { sim, nodes, seed };
        cluster.run(20);
        assert_eq!(cluster.sim.leader(), Some(0));
        cluster
    }

    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks {
            self.sim.report_statuses(0..self.nodes);
            self.sim.step().unwrap_or_else(|reason| panic!("EAGLE_SEED={}: {reason}", self.seed));
        }
    }

    fn member(&self, node: usize) -> &RaftMember {
        self.sim.control_plane(node).expect("it is up").raft_member()
    }

    /// Makes a node propose an entry.
    fn propose(&mut self, node: usize) {
        let entry = TopologyEntry::GroupEpoch { node: self.sim.id(node), epoch: None };
        self.sim.propose(node, 1, ClusterChange::Propose(entry)).expect("no violation");
    }

    /// The ticks since a node sent its last request that was granted.
    fn lease_age(&mut self, node: usize) -> u64 {
        let granted = self.sim.control_plane_mut(node).expect("it is up").last_lease_tick();
        self.member(node).now_tick() - granted.expect("a lease")
    }

    fn voters(&self) -> Vec<usize> {
        let voters = &self.member(self.sim.leader().expect("a leader")).conf_state().voters;
        (0..self.nodes).filter(|node| voters.contains(&self.sim.id(*node).raft_id())).collect()
    }
}

#[test]
fn idle_raft_messages_are_linear_in_the_nodes() {
    // Each tick has a heartbeat and a response for each node. Every sixth tick, each primary's
    // lease takes a request, a grant, and a round trip to four voters.
    for nodes in [12, 30] {
        let mut cluster = ZonedCluster::new(0, nodes);
        let before = cluster.sim.raft_messages_sent;
        cluster.run(12);
        let sent = (cluster.sim.raft_messages_sent - before) as usize;
        assert!(sent <= 12 * 2 * nodes + 2 * (nodes / 2) * 10, "{sent} for {nodes} nodes");
        assert!((0..nodes).step_by(2).all(|primary| cluster.lease_age(primary) < 6));
    }
}

#[test]
fn a_replaced_leader_grants_no_lease_with_most_nodes_on_its_side() {
    // It keeps one voter and all learners. It pauses meanwhile, so it has not noticed anything.
    let mut cluster = ZonedCluster::new(0, 12);
    for (inside, outside) in (1..4).flat_map(|at| (4..12).chain([0]).map(move |to| (at, to))) {
        cluster.sim.cut_links.extend([(inside, outside), (outside, inside)]);
    }
    cluster.sim.pause(0, 30);
    cluster.run(38);
    assert!(cluster.member(0).is_leader() && cluster.sim.leader() != Some(0));
    assert!([4, 6, 8, 10].into_iter().all(|primary| cluster.lease_age(primary) >= 38));
}

#[test]
fn a_late_confirmation_grants_no_later_request() {
    // The voters' responses take four ticks, and further requests arrive meanwhile.
    let mut cluster = ZonedCluster::new(0, 8);
    for voter in 1..5 {
        cluster.sim.link_faults.extend((0..8).map(|to| ((voter, to), LinkFault::Late(4))));
    }
    cluster.run(10);
    for _ in 0..20 {
        cluster.run(1);
        assert!((4..12).contains(&cluster.lease_age(6)));
    }
}

#[test]
fn leases_are_current_under_random_faults() {
    // The simulator checks each lease. Leaders also pause, and disks become slow.
    for seed in first_seeds(10, 0..60) {
        let mut cluster = ZonedCluster::new(seed, 8);
        cluster.sim.has_faults = true;
        for round in 0..12 {
            let (node, leader) = (cluster.sim.rng.usize(..8), cluster.sim.leader().unwrap_or(0));
            match cluster.sim.rng.u8(..3) {
                0 => cluster.sim.pause(leader, 20 + 2 * round),
                1 => cluster.sim.set_write_ms(leader, 300),
                _ => cluster.sim.set_write_ms(node, 0),
            }
            cluster.propose(node);
            cluster.run(40);
        }
        cluster.sim.has_faults = false;
        (0..8).for_each(|node| cluster.sim.set_write_ms(node, 0));
        cluster.run(200);
        for pair in (0..8).step_by(2) {
            assert!(
                cluster.lease_age(pair).min(cluster.lease_age(pair + 1)) < 6,
                "EAGLE_SEED={seed}"
            );
        }
    }
}

#[test]
fn the_leadership_moves_only_to_a_fast_disk() {
    // With one fast voter there is one election, and with none there is none.
    for fast in [None, Some(1), Some(2), Some(3), Some(4)] {
        let mut cluster = ZonedCluster::new(0, 8);
        let term = cluster.member(0).term();
        (0..5)
            .filter(|node| Some(*node) != fast)
            .for_each(|node| cluster.sim.set_write_ms(node, 300));
        for _ in 0..if fast.is_some() { 8 } else { 50 } {
            cluster.propose(6);
            cluster.run(20);
        }
        assert_eq!(cluster.sim.leader(), fast.or(Some(0)));
        assert_eq!(cluster.member(0).term(), term + u64::from(fast.is_some()));
        assert!(
            cluster.sim.results.len() >= 7
                && cluster.sim.results.iter().all(|(_, result)| result.is_ok())
        );
    }
}

#[test]
fn a_retried_proposal_is_appended_once() {
    // The voters' responses take longer than the proposer waits.
    let mut cluster = ZonedCluster::new(0, 8);
    let before = cluster.member(0).committed();
    (1..5).for_each(|voter| cluster.sim.pause(voter, 8));
    cluster.propose(6);
    cluster.run(20);
    assert_eq!(cluster.member(0).committed(), before + 1);
}

#[test]
fn an_asynchronous_node_votes_only_if_no_other_can() {
    // The leader is the first to become one.
    let mut cluster = ZonedCluster::new(0, 6);
    for (node, voter_count) in [5, 3, 3, 1, 1].into_iter().enumerate() {
        cluster.sim.set_async(node);
        cluster.run(20);
        let voters = cluster.voters();
        assert!(voters.len() == voter_count && voters[0] > node, "{node}: {voters:?}");
    }
    cluster.sim.set_async(5);
    cluster.run(20);
    assert_eq!(cluster.voters(), [5]);
}

fn lose_leader_zone(seed: u64, nodes: usize) {
    let mut group = SimGroup::in_zones(seed, nodes);
    let mut clients = GroupClients::new(seed, &group);
    group
        .wait_until_healthy(&mut clients)
        .and_then(|()| group.lose_leader_zone(&mut clients))
        .and_then(|()| clients.verify_data(&mut group))
        .unwrap_or_else(|reason| panic!("EAGLE_SEED={seed}: {reason}"));
}

#[test]
fn the_loss_of_the_leaders_zone_loses_no_write() {
    first_seeds(3, 0..12).for_each(|seed| lose_leader_zone(seed, 18));
}

#[test]
#[ignore = "long: simulates 500 nodes"]
fn five_hundred_nodes_survive_the_loss_of_a_zone() {
    lose_leader_zone(0, 500);
}
