//! Failover tests on simulated nodes: no acknowledged write is lost, and reads never go back in
//! time. Nodes are killed, lose power or their disk, pause, are partitioned, and fail over
//! manually. `EAGLE_SEED=n` reruns the seed that a failure printed.

use eagle_node::{config::Config, core::jobs::ClusterChange, origin::Peer, topology::Entry};
use eagle_resp::Value;
use eagle_tests::{
    seeds,
    sim::{
        Plan, Sim,
        group::{Group, clients::Clients},
        nodes::{Planted, Trouble, World},
    },
    wire::encode,
};

/// Fault rounds per seed.
const ROUNDS: usize = 12;

/// Returns the number of acknowledged writes and of successful reads.
fn run(seed: u64) -> Result<(u64, u64), String> {
    let mut group = Group::new(seed);
    let mut clients = Clients::new(seed, &group);
    group.form(&mut clients)?;
    for _ in 0..ROUNDS {
        group.suffer(&mut clients)?;
    }
    group.settle(&mut clients)?;
    clients.compare(&mut group)?;
    Ok((clients.acknowledged, clients.read))
}

#[test]
fn no_acknowledged_write_dies_with_a_simulated_node() {
    // The first 20 seeds run however long they take. A seed in which few requests succeed would
    // prove nothing.
    for seed in seeds(0..200) {
        let (writes, reads) = run(seed).unwrap_or_else(|why| panic!("EAGLE_SEED={seed}: {why}"));
        assert!(writes > 20 && reads > 20, "EAGLE_SEED={seed}: {writes} writes, {reads} reads");
    }
}

#[test]
fn a_seed_decides_what_happens_to_a_group() {
    // Otherwise failures could not be reproduced.
    assert_eq!(run(1), run(1));
}

#[test]
fn a_primary_that_is_replaced_during_a_transaction_can_still_write() {
    // The keys' shard is waiting for its disk when the node becomes a replica. That must not count
    // as a disk error, because the replica has to apply the new primary's writes.
    let mut config = Config::default();
    config.cluster.is_enabled = true;
    let plan = Plan { seed: 1, cores: 2, credit: 8, ring: 16, commits: true, delay_max: 3 };
    let mut sim = Sim::with_config(plan, config);
    let shared = sim.cores[0].shared().clone();
    shared.replicas.announce(1);
    let at = sim.connect_as(0, Peer::Node { holds: false });
    sim.run_until(500, |_| false);
    sim.stalled[1] = true;
    for words in [&[&b"MULTI"[..]][..], &[b"INCR", b"{a}1"], &[b"INCR", b"{a}2"], &[b"EXEC"]] {
        sim.send(at, &encode(words));
    }
    sim.run_until(500, |_| false);
    let follow = |config: &Config| {
        let mut config = config.clone();
        config.replica.of = "10.0.0.2 6379".to_owned();
        Ok::<_, ()>(config)
    };
    shared.change_config(follow).expect("nothing refuses it");
    sim.run_until(500, |_| false);
    sim.stalled[1] = false;
    let at = sim.connect_as(0, Peer::Node { holds: false });
    assert_eq!(sim.ask(at, &["INCR", "{a}1"]), Value::Integer(2));
}

#[test]
fn a_node_with_new_data_takes_no_role_before_its_group_knows() {
    // Until then it counts as in sync, and as an elected primary it would send its replicas an
    // empty full sync. A node takes a role only once its view has a leader.
    let pass =
        |world: &mut World, ticks| (0..ticks).for_each(|_| world.step().expect("no violation"));
    let mut world = World::new(0, 2, Planted::Nothing);
    pass(&mut world, 1);
    world.meet(1, 1, 0).expect("no violation");
    pass(&mut world, 30);
    let (node, of) = (world.id(1), world.id(0));
    world.wish(0, 2, ClusterChange::Change(Entry::Replicate { node, of })).expect("no violation");
    pass(&mut world, 10);
    world.troubles.insert((1, 0), Trouble::Lossy);
    let mut led = 0;
    for _ in 0..20 {
        world.stop(1, 1);
        let incarnation = world.lose_data(1);
        for _ in 0..30 {
            pass(&mut world, 1);
            let view = world.plane(1).expect("it has started").view();
            let known = view.topology.node(node).map(|node| node.incarnation);
            assert!(view.raft.leader.is_none() || known == Some(incarnation));
            led += usize::from(view.raft.leader.is_some());
        }
    }
    assert!(led > 0);
}

/// Runs one tick. Each node has its own `cluster-node-timeout`, in ticks.
fn tick(world: &mut World, timeouts: &[u64]) {
    for (node, timeout) in timeouts.iter().enumerate() {
        let Some(plane) = world.plane_mut(node) else { continue };
        let standing = plane.standing(0, false);
        plane.stand(standing, *timeout);
        standing.into_iter().for_each(|standing| world.tell_standing(node, standing));
    }
    world.step().expect("no violation");
}

#[test]
fn a_new_leader_outlasts_the_lease_that_the_old_one_has_granted() {
    // The primary and the leader have a long timeout, and both are partitioned. The other three
    // nodes have a short one, and grant a short lease while one of them leads.
    let timeouts = [200, 10, 200, 10, 10];
    let pass = |world: &mut World, ticks| (0..ticks).for_each(|_| tick(world, &timeouts));
    let mut world = World::new(0, timeouts.len(), Planted::Nothing);
    (0..timeouts.len()).for_each(|node| world.set_timeout(node, 100 * timeouts[node]));
    for node in 1..timeouts.len() {
        pass(&mut world, 1);
        world.meet(node, 1, 0).expect("no violation");
        pass(&mut world, 40);
    }
    let (node, of) = (world.id(1), world.id(0));
    world.wish(0, 2, ClusterChange::Change(Entry::Replicate { node, of })).expect("no violation");
    pass(&mut world, 10);
    let group = |world: &World| world.topology(1).and_then(|known| known.group_of(of)).cloned();
    let member = group(&world).expect("a group").replicas[&node];
    let entry = Entry::InSync { node, member, incarnation: 1, since: 0, is_in: true };
    world.wish(0, 3, ClusterChange::Change(entry)).expect("no violation");
    pass(&mut world, 150);
    for (leader, lease_ms) in [(3, 500), (2, 10_000)] {
        let id = world.id(leader);
        for node in 0..timeouts.len() {
            world.plane_mut(node).expect("it is up").hand_over(Some(id));
        }
        pass(&mut world, 30);
        assert_eq!(world.plane(0).expect("it is up").view().raft.lease_ms, Some(lease_ms));
    }
    for (inside, outside) in [0, 2].into_iter().flat_map(|at| [1, 3, 4].map(|other| (at, other))) {
        world.broken.extend([(inside, outside), (outside, inside)]);
    }
    pass(&mut world, 100);
    assert_eq!(group(&world).map(|group| group.primary), Some(of));
    pass(&mut world, 100);
    assert_eq!(group(&world).map(|group| group.primary), Some(node));
}
