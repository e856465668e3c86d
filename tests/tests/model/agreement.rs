//! Tests that the nodes of a simulated cluster reach consensus under random faults. `EAGLE_SEED=n`
//! reruns the seed that a failure printed.

use std::panic::catch_unwind;

use eagle_node::{
    cluster::Plane,
    core::jobs::ClusterChange,
    topology::{Entry, NodeId, SlotSet},
};
use eagle_shard::slot::SlotId;
use eagle_tests::{
    seeds,
    sim::nodes::{Planted, World},
};

/// Slots that each node brings into the cluster.
const SLOTS: u16 = 100;
/// Ticks with faults, and ticks afterwards within which the cluster must converge.
const ROUGH: u64 = 1200;
const CALM: u64 = 1500;

/// From this value on, a request's ticket is also the epoch that it sets.
const EPOCHS: u64 = 1_000_000;

fn slots(node: usize) -> SlotSet {
    let first = u16::try_from(node).expect("few nodes") * SLOTS;
    (first..first + SLOTS).filter_map(SlotId::new).collect()
}

fn name(world: &World, node: usize) -> Option<NodeId> {
    world.plane(node).map(|plane| plane.view().me)
}

/// Asks a random node to reassign a slot, based on that node's topology.
fn move_a_slot(world: &mut World, nodes: usize) -> Result<(), String> {
    let (node, slot) =
        (world.rng.usize(..nodes), SlotId::new(world.rng.u16(..SLOTS * 3)).expect("a slot"));
    let Some(topology) = world.topology(node) else { return Ok(()) };
    let names: Vec<NodeId> = topology.nodes().map(|node| node.id).collect();
    let (from, to) = (topology.owner(slot), names[world.now as usize % names.len()]);
    if from.is_some() {
        let entry = Entry::SlotAssign { slots: [slot].into_iter().collect(), from, to: Some(to) };
        world.wish(node, 1000 + world.now, ClusterChange::Change(entry))?;
    }
    Ok(())
}

/// Asks a random node to set a unique epoch.
fn choose_an_epoch(world: &mut World, nodes: usize) -> Result<(), String> {
    let node = world.rng.usize(..nodes);
    let Some(id) = name(world, node) else { return Ok(()) };
    let ticket = EPOCHS + world.now;
    world.wish(
        node,
        ticket,
        ClusterChange::Change(Entry::GroupEpoch { node: id, epoch: Some(ticket) }),
    )
}

/// Joins nodes that own slots into a cluster under faults. Returns the number of applied entries.
fn run(seed: u64, planted: Planted) -> Result<u64, String> {
    let nodes = 3 + usize::try_from(seed % 4).expect("small");
    let mut world = World::new(seed, nodes, planted);
    world.step()?;
    for node in 0..nodes {
        let entry = Entry::SlotAssign { slots: slots(node), from: None, to: name(&world, node) };
        world.wish(node, 0, ClusterChange::Change(entry))?;
    }
    if world.told.len() < nodes {
        return Err("a node that is alone decides at once".to_owned());
    }
    let mut granted = 0;
    for _ in 0..ROUGH + CALM {
        world.is_rough = world.now < ROUGH;
        world.step()?;
        if world.now.is_multiple_of(40) {
            // A node meets the first node, or the other way round.
            let node = world.rng.usize(1..nodes);
            let (host, other) = if world.rng.bool() { (0, node) } else { (node, 0) };
            world.meet(host, 1, other)?;
        }
        if world.is_rough && world.rng.u8(0..10) == 0 {
            move_a_slot(&mut world, nodes)?;
            choose_an_epoch(&mut world, nodes)?;
        }
        let told = std::mem::take(&mut world.told);
        let mut chosen = told.iter().filter(|(ticket, result)| *ticket >= EPOCHS && result.is_ok());
        if let Some((epoch, _)) =
            chosen.find(|(epoch, _)| !world.has_applied(&format!(":{epoch}}}")))
        {
            return Err(format!("a client was told that epoch {epoch} was chosen, and it was not"));
        }
        granted += told.iter().filter(|(ticket, result)| *ticket >= 1000 && result.is_ok()).count();
        if !world.is_rough && is_settled(&world, nodes) {
            break;
        }
    }
    if !is_settled(&world, nodes) {
        return Err(format!("the cluster does not settle:{}", seen(&world, nodes)));
    }
    let assigned = world.topology(0).map_or(0, |topology| topology.assigned());
    if assigned != nodes * usize::from(SLOTS) {
        return Err(format!("{assigned} slots have an owner"));
    }
    if granted == 0 && planted == Planted::Nothing && seed.is_multiple_of(4) {
        return Err("no client was told that a slot has moved".to_owned());
    }
    let cluster = world.plane(0).expect("all are up").cluster();
    Ok(world.applied(cluster))
}

/// Describes the cluster as each running node sees it.
fn seen(world: &World, nodes: usize) -> String {
    let of = |plane: &Plane| {
        let (view, member) = (plane.view(), plane.member());
        let (known, version) = (view.topology.nodes().count(), view.topology.version());
        let (cluster, conf) = (plane.cluster(), member.conf());
        format!("\n{member:?} of cluster {cluster:x}: {known} nodes at version {version}, {conf:?}")
    };
    (0..nodes).filter_map(|node| world.plane(node)).map(of).collect()
}

/// Whether all nodes are in one cluster with the same topology and the right voters, and have
/// applied every entry.
fn is_settled(world: &World, nodes: usize) -> bool {
    let Some(first) = world.plane(0) else { return false };
    let (cluster, topology) = (first.cluster(), first.topology());
    let voters = if nodes < 5 { 3 } else { 5 };
    topology.nodes().count() == nodes
        && (0..nodes).all(|node| {
            world.plane(node).is_some_and(|plane| {
                let view = plane.view();
                plane.cluster() == cluster
                    && plane.topology() == topology
                    && view.raft.leader.is_some()
                    && view.raft.voters.len() == voters
                    && view.raft.applied >= world.applied(cluster)
            })
        })
}

#[test]
fn nodes_that_meet_in_a_storm_agree_when_it_is_over() {
    // Messages are lost, delayed and duplicated, links are cut, and nodes pause and crash. No entry
    // is lost, no term has two leaders, and each slot keeps an owner.
    let mut applied = 0;
    for seed in seeds(0..200) {
        applied +=
            run(seed, Planted::Nothing).unwrap_or_else(|why| panic!("EAGLE_SEED={seed}: {why}"));
    }
    assert!(applied > 0);
}

/// Runs until a condition holds.
fn wait(world: &mut World, what: &str, is_so: impl Fn(&World) -> bool) {
    for _ in 0..1000 {
        if is_so(world) {
            return;
        }
        world.step().expect("nothing goes wrong");
    }
    panic!("{what}:{}", seen(world, 3));
}

/// How many nodes a node knows, if it has a leader.
fn known(world: &World, node: usize) -> Option<usize> {
    let view = world.plane(node)?.view();
    view.raft.leader.map(|_| view.topology.nodes().count())
}

#[test]
fn a_forgotten_node_becomes_alone_and_can_come_back() {
    // Each node is forgotten in turn, including the leader. With even seeds it is down at the time.
    for seed in 0..12 {
        let mut world = World::new(seed, 3, Planted::Nothing);
        world.step().expect("all start");
        for node in [1, 2] {
            world.meet(node, 1, 0).expect("a proposal");
            wait(&mut world, "they meet", |world| known(world, node) == Some(node + 1));
        }
        wait(&mut world, "all vote", |world| {
            world.plane(0).is_some_and(|plane| plane.view().raft.voters.len() == 3)
        });
        let gone = usize::try_from(seed % 3).expect("small");
        let (first, second) = ((gone + 1) % 3, (gone + 2) % 3);
        let id = name(&world, gone).expect("it is up");
        if seed % 2 == 0 {
            world.stop(gone, 100);
        }
        wait(&mut world, "the others have a leader", |world| known(world, first) == Some(3));
        world
            .wish(first, 2, ClusterChange::Change(Entry::NodeForget { node: id }))
            .expect("a proposal");
        wait(&mut world, "it is forgotten", |world| {
            [first, second].iter().all(|node| known(world, *node) == Some(2))
        });
        wait(&mut world, "it is alone", |world| known(world, gone) == Some(1));
        assert_eq!(name(&world, gone), Some(id), "it keeps its ID");
        world.meet(first, 3, gone).expect("a proposal");
        wait(&mut world, "it is back", |world| (0..3).all(|node| known(world, node) == Some(3)));
        assert!(world.told.contains(&(3, Ok(()))), "seed {seed}: {:?}", world.told);
    }
}

/// A cluster in which all nodes have met and the right ones vote.
fn formed(seed: u64, nodes: usize) -> World {
    let mut world = World::new(seed, nodes, Planted::Nothing);
    world.step().expect("all start");
    for node in 1..nodes {
        world.meet(node, 1, 0).expect("a proposal");
        wait(&mut world, "they meet", |world| known(world, node) == Some(node + 1));
    }
    wait(&mut world, "all agree", |world| is_settled(world, nodes));
    world
}

fn leader(world: &World, node: usize) -> Option<NodeId> {
    world.plane(node)?.view().raft.leader
}

#[test]
fn a_link_that_breaks_between_two_nodes_stops_neither() {
    // Cuts the leader's link to each other node, in either direction and in both. No node ever
    // loses its leader, and a change requested at the other node succeeds.
    for nodes in 3..6 {
        let mut world = formed(nodes as u64, nodes);
        let first = leader(&world, 0);
        let leads = (0..nodes).find(|node| name(&world, *node) == first).expect("a leader");
        for other in (0..nodes).filter(|other| *other != leads) {
            let (to, from) = ((leads, other), (other, leads));
            for (ticket, broken) in (2..).zip([&[to][..], &[from], &[to, from]]) {
                world.broken.extend(broken);
                for _ in 0..100 {
                    world.step().expect("nothing goes wrong");
                    let leaders: Vec<_> = (0..nodes).map(|node| leader(&world, node)).collect();
                    assert!(
                        leaders.iter().all(|leader| *leader == first),
                        "{broken:?} {leaders:?}"
                    );
                }
                let entry = Entry::GroupEpoch { node: first.expect("a name"), epoch: None };
                world.told.clear();
                world.wish(other, ticket, ClusterChange::Change(entry)).expect("a proposal");
                wait(&mut world, "it is done", |world| world.told == [(ticket, Ok(()))]);
                wait(&mut world, "all know", |world| is_settled(world, nodes));
                world.broken.clear();
            }
        }
    }
}

#[test]
fn letters_that_take_two_ways_are_answered_once() {
    // One node's messages do not reach the leader, so both also send via a relay. With a change in
    // every tick, the message count stays near that of a healthy cluster.
    let count = |is_broken: bool| {
        let mut world = formed(3, 3);
        let first = leader(&world, 0);
        let leads = (0..3).find(|node| name(&world, *node) == first).expect("a leader");
        world.broken.extend(is_broken.then_some(((leads + 1) % 3, leads)));
        let sent = world.letters;
        for ticket in 2..202 {
            let entry = Entry::GroupEpoch { node: first.expect("a name"), epoch: None };
            world.wish(leads, ticket, ClusterChange::Change(entry)).expect("a proposal");
            world.step().expect("nothing goes wrong");
        }
        world.letters - sent
    };
    let (whole, broken) = (count(false), count(true));
    println!("{whole} messages, {broken} with a broken link");
    assert!(broken < 2 * whole, "{broken} messages, and {whole} with all links up");
}

#[test]
fn a_node_that_reaches_nobody_has_no_leader() {
    // Only a majority makes progress, and no node can relay to the isolated one.
    let mut world = formed(1, 3);
    world.broken.extend([(0, 1), (1, 0), (0, 2), (2, 0)]);
    wait(&mut world, "the others keep a leader", |world| {
        leader(world, 0).is_none() && leader(world, 1).is_some() && leader(world, 2).is_some()
    });
    world.broken.extend([(1, 2), (2, 1)]);
    wait(&mut world, "all stop", |world| (0..3).all(|node| leader(world, node).is_none()));
}

#[test]
fn a_node_that_moves_is_found_again() {
    // Each of three nodes changes its address, including the leader. It does so while down or, if
    // its address is configured, also while running. It and the others must find each other again.
    for seed in 0..4 {
        let mut world = formed(seed, 3);
        for node in 0..3 {
            let at = |world: &World, node: usize| world.plane(node).map(Plane::here);
            let moves_while_up = seed % 2 == 0 && seed > 0;
            let before = at(&world, node);
            if !moves_while_up {
                world.stop(node, 40);
            }
            world.move_away(node);
            wait(&mut world, "it is found", |world| {
                let (me, here) = (name(world, node), at(world, node));
                here != before
                    && is_settled(world, 3)
                    && world.topology(0).is_some_and(|topology| {
                        let known = me.and_then(|me| topology.node(me));
                        let host = known.map(|known| known.addresses.host.clone());
                        host == here.map(|here| here.host)
                    })
            });
        }
    }
}

#[test]
fn a_seed_decides_everything() {
    // Two runs of a seed must end alike, or failures could not be reproduced.
    for seed in 0..5 {
        assert_eq!(run(seed, Planted::Nothing), run(seed, Planted::Nothing), "{seed}");
    }
}

#[test]
fn planted_errors_are_found() {
    // A disk that loses votes or entries breaks Raft's guarantees. Some seed must detect that.
    for planted in [Planted::ForgetsVotes, Planted::ForgetsEntries] {
        let finds = |seed: u64| !matches!(catch_unwind(|| run(seed, planted)), Ok(Ok(_)));
        assert!((0..100).any(finds), "{planted:?}");
    }
}
