//! Failover tests on simulated nodes: no acknowledged write is lost, and reads never go back in
//! time. Nodes are killed, lose power or their disk, pause, are partitioned, and fail over
//! manually. `EAGLE_SEED=n` reruns the seed that a failure printed.

mod power_loss;
mod restore;

use eagle_node::{
    config::Config, core::jobs::ClusterChange, origin::PeerAddr, topology::TopologyEntry,
};
use eagle_resp::RespValue;
use eagle_tests::{
    first_seeds,
    raw_client::encode,
    seeds,
    sim::{
        SimNode, SimParams,
        cluster::{LinkFault, RaftBug, SimCluster},
        group::{SimGroup, clients::GroupClients},
    },
};

/// Fault rounds per seed.
const ROUNDS: usize = 12;

/// Returns the number of acknowledged writes and of successful reads.
fn run(seed: u64) -> Result<(u64, u64), String> {
    run_group(seed, SimGroup::new(seed))
}

fn run_group(seed: u64, mut group: SimGroup) -> Result<(u64, u64), String> {
    let mut clients = GroupClients::new(seed, &group);
    group.bootstrap(&mut clients)?;
    for _ in 0..ROUNDS {
        group.run_fault_round(&mut clients)?;
    }
    group.wait_until_healthy(&mut clients)?;
    clients.verify_data(&mut group)?;
    Ok((clients.acknowledged, clients.read))
}

#[test]
fn no_acknowledged_write_dies_with_a_simulated_node() {
    // A seed in which few requests succeed would prove nothing.
    for seed in first_seeds(10, 0..200) {
        let (writes, reads) =
            run(seed).unwrap_or_else(|reason| panic!("EAGLE_SEED={seed}: {reason}"));
        assert!(writes > 20 && reads > 20, "EAGLE_SEED={seed}: {writes} writes, {reads} reads");
    }
}

#[test]
fn no_acknowledged_write_dies_with_a_node_of_a_failover_group() {
    // The same faults, with transactions over two shards, and readers of replicas.
    for seed in seeds(0..3) {
        let (writes, reads) = run_group(seed, SimGroup::failover_group(seed))
            .unwrap_or_else(|reason| panic!("EAGLE_SEED={seed}: {reason}"));
        assert!(writes > 20 && reads > 20, "EAGLE_SEED={seed}: {writes} writes, {reads} reads");
    }
}

/// Bootstraps a group, runs `rounds` on it, and checks its data.
fn run_rounds(
    seed: u64,
    mut group: SimGroup,
    rounds: impl Fn(&mut SimGroup, &mut GroupClients) -> Result<(), String>,
) {
    let mut clients = GroupClients::new(seed, &group);
    group
        .bootstrap(&mut clients)
        .and_then(|()| rounds(&mut group, &mut clients))
        .and_then(|()| clients.verify_data(&mut group))
        .unwrap_or_else(|reason| panic!("EAGLE_SEED={seed}: {reason}"));
    let (writes, reads) = (clients.acknowledged, clients.read);
    assert!(writes > 20 && reads > 20, "EAGLE_SEED={seed}: {writes} writes, {reads} reads");
}

#[test]
fn a_handover_without_faults_loses_nothing_and_needs_no_full_sync() {
    // In clusters and failover groups, and also if replies do not wait for replicas.
    for seed in seeds(0..4) {
        let group = if seed % 4 < 2 { SimGroup::new(seed) } else { SimGroup::failover_group(seed) };
        let group = if seed % 2 == 0 { group } else { group.without_waiting_for_replicas() };
        run_rounds(seed, group, |group, clients| {
            (0..6).try_for_each(|_| group.run_handover_round(clients))
        });
    }
}

#[test]
fn no_fault_during_a_handover_loses_a_write() {
    // Nor does one allow a stale read, or leave writes paused.
    for seed in seeds(0..3) {
        let group =
            if seed % 2 == 0 { SimGroup::new(seed) } else { SimGroup::failover_group(seed) };
        run_rounds(seed, group, SimGroup::run_handover_faults);
    }
}

#[test]
fn a_primary_with_a_long_timeout_stops_serving_when_a_short_lease_ends() {
    for seed in seeds(0..2) {
        // These groups mix timeouts, and their first primary has the long one.
        run_rounds(seed, SimGroup::new(3 * seed + 1), SimGroup::run_short_lease_round);
    }
}

#[test]
fn no_acknowledged_write_dies_with_a_node_whose_records_are_cold() {
    // The same faults while clients and replication links wait for the disk.
    for seed in seeds(0..3) {
        let group = if seed % 3 == 0 { SimGroup::failover_group } else { SimGroup::new };
        let (writes, reads) = eagle_tests::sim::with_cold_records(|| run_group(seed, group(seed)))
            .unwrap_or_else(|reason| panic!("EAGLE_SEED={seed}: {reason}"));
        assert!(writes > 20 && reads > 20, "EAGLE_SEED={seed}: {writes} writes, {reads} reads");
    }
}

#[test]
#[ignore = "slow"]
fn group_runs_with_one_seed_are_deterministic() {
    // Otherwise failures could not be reproduced.
    assert_eq!(run(1), run(1));
}

#[test]
fn a_primary_that_is_replaced_during_a_transaction_can_still_write() {
    // The keys' shard is waiting for its disk when the node becomes a replica. That must not count
    // as a disk error, because the replica has to apply the new primary's writes.
    let mut config = Config::default();
    config.cluster.is_enabled = true;
    let params =
        SimParams { seed: 1, cores: 2, credit: 8, ring: 16, is_durable: true, delay_max: 3 };
    let mut sim = SimNode::with_config(params, config);
    let shared = sim.cores[0].shared().clone();
    shared.replicas.set_generation(1);
    let at = sim.connect_as(0, PeerAddr::INTERNAL);
    sim.run_until(500, |_| false);
    sim.stalled[1] = true;
    for args in [&[&b"MULTI"[..]][..], &[b"INCR", b"{a}1"], &[b"INCR", b"{a}2"], &[b"EXEC"]] {
        sim.send(at, &encode(args));
    }
    sim.run_until(500, |_| false);
    let make_replica = |config: &Config| {
        let mut config = config.clone();
        config.replica.primary = "10.0.0.2 6379".to_owned();
        Ok::<_, ()>(config)
    };
    shared.change_config(make_replica).expect("nothing refuses it");
    sim.run_until(500, |_| false);
    sim.stalled[1] = false;
    let at = sim.connect_as(0, PeerAddr::INTERNAL);
    assert_eq!(sim.request(at, &["INCR", "{a}1"]), RespValue::Integer(2));
}

#[test]
fn a_node_with_new_data_takes_no_role_before_its_group_knows() {
    // Until then it counts as in sync, and as an elected primary it would send its replicas an
    // empty full sync. A node takes a role only once its view has a leader.
    let run_ticks =
        |sim: &mut SimCluster, ticks| (0..ticks).for_each(|_| sim.step().expect("no violation"));
    let mut sim = SimCluster::new(0, 2, RaftBug::Nothing);
    run_ticks(&mut sim, 1);
    sim.meet(1, 1, 0).expect("no violation");
    run_ticks(&mut sim, 30);
    let (node, primary) = (sim.id(1), sim.id(0));
    sim.propose(0, 2, ClusterChange::Propose(TopologyEntry::Replicate { node, primary }))
        .expect("no violation");
    run_ticks(&mut sim, 10);
    sim.link_faults.insert((1, 0), LinkFault::Lossy);
    let mut ticks_with_leader = 0;
    for _ in 0..20 {
        sim.stop(1, 1);
        let incarnation = sim.lose_data(1);
        for _ in 0..30 {
            run_ticks(&mut sim, 1);
            let view = sim.control_plane(1).expect("it has started").view();
            let known = view.topology.node(node).map(|node| node.incarnation);
            assert!(view.raft.leader.is_none() || known == Some(incarnation));
            ticks_with_leader += usize::from(view.raft.leader.is_some());
        }
    }
    assert!(ticks_with_leader > 0);
}

/// Runs one tick. Each node has its own `cluster-node-timeout`, in ticks.
fn tick(sim: &mut SimCluster, timeouts: &[u64]) {
    for (node, timeout) in timeouts.iter().enumerate() {
        let Some(control) = sim.control_plane_mut(node) else { continue };
        let status = control.own_status(0, false);
        control.report_own_status(status, *timeout);
        status.into_iter().for_each(|status| sim.broadcast_status(node, status));
    }
    sim.step().expect("no violation");
}

#[test]
fn a_new_leader_outlasts_the_lease_that_the_old_one_has_granted() {
    // The primary and the leader have a long timeout, and both are partitioned. The other three
    // nodes have a short one, and grant a short lease while one of them leads.
    let timeouts = [200, 10, 200, 10, 10];
    let run_ticks = |sim: &mut SimCluster, ticks| (0..ticks).for_each(|_| tick(sim, &timeouts));
    let mut sim = SimCluster::new(0, timeouts.len(), RaftBug::Nothing);
    (0..timeouts.len()).for_each(|node| sim.set_timeout(node, 100 * timeouts[node]));
    for node in 1..timeouts.len() {
        run_ticks(&mut sim, 1);
        sim.meet(node, 1, 0).expect("no violation");
        run_ticks(&mut sim, 40);
    }
    let (node, primary) = (sim.id(1), sim.id(0));
    sim.propose(0, 2, ClusterChange::Propose(TopologyEntry::Replicate { node, primary }))
        .expect("no violation");
    run_ticks(&mut sim, 10);
    let group =
        |sim: &SimCluster| sim.topology(1).and_then(|known| known.group_of(primary)).cloned();
    let joined_version = group(&sim).expect("a group").replicas[&node];
    let entry = TopologyEntry::InSync {
        node,
        joined_version,
        incarnation: 1,
        primary_epoch: 0,
        is_in_sync: true,
    };
    sim.propose(0, 3, ClusterChange::Propose(entry)).expect("no violation");
    run_ticks(&mut sim, 150);
    for (leader, lease_ms) in [(3, 500), (2, 10_000)] {
        let id = sim.id(leader);
        for node in 0..timeouts.len() {
            sim.control_plane_mut(node).expect("it is up").transfer_leadership(Some(id));
        }
        run_ticks(&mut sim, 30);
        assert_eq!(
            sim.control_plane(0).expect("it is up").view().raft.lease_duration_ms,
            Some(lease_ms)
        );
    }
    for (inside, outside) in [0, 2].into_iter().flat_map(|at| [1, 3, 4].map(|other| (at, other))) {
        sim.cut_links.extend([(inside, outside), (outside, inside)]);
    }
    run_ticks(&mut sim, 100);
    assert_eq!(group(&sim).map(|group| group.primary), Some(primary));
    run_ticks(&mut sim, 100);
    assert_eq!(group(&sim).map(|group| group.primary), Some(node));
}
