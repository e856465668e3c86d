//! Tests that the nodes of a simulated cluster reach consensus under random faults. `EAGLE_SEED=n`
//! reruns the seed that a failure printed.

use std::panic::catch_unwind;

use eagle_node::{
    cluster::ControlPlane,
    core::jobs::ClusterChange,
    topology::{NodeId, SlotSet, TopologyEntry},
};
use eagle_shard::slot::SlotId;
use eagle_tests::{
    first_seeds,
    sim::cluster::{RaftBug, SimCluster},
};

/// Slots that each node brings into the cluster.
const SLOTS: u16 = 100;
/// Ticks with faults, and ticks afterwards within which the cluster must converge.
const FAULT_TICKS: u64 = 1200;
const RECOVERY_TICKS: u64 = 1500;

/// From this value on, a request's ticket is also the epoch that it sets.
const EPOCH_TICKETS: u64 = 1_000_000;

fn slots(node: usize) -> SlotSet {
    let first = u16::try_from(node).expect("few nodes") * SLOTS;
    (first..first + SLOTS).filter_map(SlotId::new).collect()
}

fn node_id(sim: &SimCluster, node: usize) -> Option<NodeId> {
    sim.control_plane(node).map(|control| control.view().me)
}

/// Asks a random node to reassign a slot, based on that node's topology.
fn move_a_slot(sim: &mut SimCluster, nodes: usize) -> Result<(), String> {
    let (node, slot) =
        (sim.rng.usize(..nodes), SlotId::new(sim.rng.u16(..SLOTS * 3)).expect("a slot"));
    let Some(topology) = sim.topology(node) else { return Ok(()) };
    let ids: Vec<NodeId> = topology.nodes().map(|node| node.id).collect();
    let (from, to) = (topology.owner(slot), ids[sim.now as usize % ids.len()]);
    if from.is_some() {
        let entry =
            TopologyEntry::SlotAssign { slots: [slot].into_iter().collect(), from, to: Some(to) };
        sim.propose(node, 1000 + sim.now, ClusterChange::Propose(entry))?;
    }
    Ok(())
}

/// Asks a random node to set a unique epoch.
fn choose_an_epoch(sim: &mut SimCluster, nodes: usize) -> Result<(), String> {
    let node = sim.rng.usize(..nodes);
    let Some(id) = node_id(sim, node) else { return Ok(()) };
    let ticket = EPOCH_TICKETS + sim.now;
    sim.propose(
        node,
        ticket,
        ClusterChange::Propose(TopologyEntry::GroupEpoch { node: id, epoch: Some(ticket) }),
    )
}

/// Joins nodes that own slots into a cluster under faults. Returns the number of applied entries.
fn run(seed: u64, bug: RaftBug) -> Result<u64, String> {
    // Each node beyond five is a learner, and so is the fourth of four.
    let nodes = [3, 4, 5, 6, 3, 7, 8, 9][usize::try_from(seed % 8).expect("small")];
    let mut sim = SimCluster::new(seed, nodes, bug);
    sim.step()?;
    for node in 0..nodes {
        let entry =
            TopologyEntry::SlotAssign { slots: slots(node), from: None, to: node_id(&sim, node) };
        sim.propose(node, 0, ClusterChange::Propose(entry))?;
    }
    if sim.results.len() < nodes {
        return Err("a node that is alone decides at once".to_owned());
    }
    let mut granted = 0;
    for _ in 0..FAULT_TICKS + RECOVERY_TICKS {
        sim.has_faults = sim.now < FAULT_TICKS;
        sim.step()?;
        if sim.now.is_multiple_of(if nodes < 7 { 40 } else { 10 }) {
            // A node meets the first node, or the other way round.
            let node = sim.rng.usize(1..nodes);
            let (host, other) = if sim.rng.bool() { (0, node) } else { (node, 0) };
            sim.meet(host, 1, other)?;
        }
        if sim.has_faults && sim.rng.u8(0..10) == 0 {
            move_a_slot(&mut sim, nodes)?;
            choose_an_epoch(&mut sim, nodes)?;
        }
        let results = std::mem::take(&mut sim.results);
        let mut chosen =
            results.iter().filter(|(ticket, result)| *ticket >= EPOCH_TICKETS && result.is_ok());
        if let Some((epoch, _)) = chosen.find(|(epoch, _)| !sim.has_applied(&format!(":{epoch}}}")))
        {
            return Err(format!("a client was told that epoch {epoch} was chosen, and it was not"));
        }
        granted +=
            results.iter().filter(|(ticket, result)| *ticket >= 1000 && result.is_ok()).count();
        if !sim.has_faults && has_converged(&sim, nodes) {
            break;
        }
    }
    if !has_converged(&sim, nodes) {
        return Err(format!("the cluster does not settle:{}", describe_cluster(&sim, nodes)));
    }
    let assigned = sim.topology(0).map_or(0, |topology| topology.assigned_slot_count());
    if assigned != nodes * usize::from(SLOTS) {
        return Err(format!("{assigned} slots have an owner"));
    }
    if granted == 0 && bug == RaftBug::Nothing && seed.is_multiple_of(4) {
        return Err("no client was told that a slot has moved".to_owned());
    }
    let cluster = sim.control_plane(0).expect("all are up").cluster_id();
    Ok(sim.applied(cluster))
}

/// Describes the cluster as each running node sees it.
fn describe_cluster(sim: &SimCluster, nodes: usize) -> String {
    let of = |control: &ControlPlane| {
        let (view, member) = (control.view(), control.raft_member());
        let (node_count, version) = (view.topology.nodes().count(), view.topology.version());
        let (cluster, conf) = (control.cluster_id(), member.conf_state());
        format!(
            "\n{member:?} of cluster {cluster:x}: {node_count} nodes at version {version}, {conf:?}"
        )
    };
    (0..nodes).filter_map(|node| sim.control_plane(node)).map(of).collect()
}

/// Whether all nodes are in one cluster with the same topology and the right voters, and have
/// applied every entry.
fn has_converged(sim: &SimCluster, nodes: usize) -> bool {
    let Some(first) = sim.control_plane(0) else { return false };
    let (cluster, topology) = (first.cluster_id(), first.topology());
    let voters = if nodes < 5 { 3 } else { 5 };
    topology.nodes().count() == nodes
        && (0..nodes).all(|node| {
            sim.control_plane(node).is_some_and(|control| {
                let view = control.view();
                control.cluster_id() == cluster
                    && control.topology() == topology
                    && view.raft.leader.is_some()
                    && view.raft.voters.len() == voters
                    && view.raft.applied >= sim.applied(cluster)
            })
        })
}

#[test]
fn nodes_that_meet_under_faults_converge_afterwards() {
    // Messages are lost, delayed and duplicated, links are cut, and nodes pause and crash. No entry
    // is lost, no term has two leaders, and each slot keeps an owner.
    let mut applied = 0;
    for seed in first_seeds(20, 0..200) {
        applied += run(seed, RaftBug::Nothing)
            .unwrap_or_else(|reason| panic!("EAGLE_SEED={seed}: {reason}"));
    }
    assert!(applied > 0);
}

/// Runs until a condition holds.
fn run_until(sim: &mut SimCluster, what: &str, condition: impl Fn(&SimCluster) -> bool) {
    for _ in 0..1000 {
        if condition(sim) {
            return;
        }
        sim.step().expect("nothing goes wrong");
    }
    panic!("{what}:{}", describe_cluster(sim, 3));
}

/// How many nodes a node knows, if it has a leader.
fn known_nodes(sim: &SimCluster, node: usize) -> Option<usize> {
    let view = sim.control_plane(node)?.view();
    view.raft.leader.map(|_| view.topology.nodes().count())
}

#[test]
fn a_forgotten_node_leaves_and_can_rejoin() {
    // Each node is forgotten in turn, including the leader. With even seeds it is down at the time.
    for seed in 0..12 {
        let mut sim = SimCluster::new(seed, 3, RaftBug::Nothing);
        sim.step().expect("all start");
        for node in [1, 2] {
            sim.meet(node, 1, 0).expect("a proposal");
            run_until(&mut sim, "they meet", |sim| known_nodes(sim, node) == Some(node + 1));
        }
        run_until(&mut sim, "all vote", |sim| {
            sim.control_plane(0).is_some_and(|control| control.view().raft.voters.len() == 3)
        });
        let gone = usize::try_from(seed % 3).expect("small");
        let (first, second) = ((gone + 1) % 3, (gone + 2) % 3);
        let id = node_id(&sim, gone).expect("it is up");
        if seed % 2 == 0 {
            sim.stop(gone, 100);
        }
        run_until(&mut sim, "the others have a leader", |sim| known_nodes(sim, first) == Some(3));
        sim.propose(first, 2, ClusterChange::Propose(TopologyEntry::NodeForget { node: id }))
            .expect("a proposal");
        run_until(&mut sim, "it is forgotten", |sim| {
            [first, second].iter().all(|node| known_nodes(sim, *node) == Some(2))
        });
        run_until(&mut sim, "it is alone", |sim| known_nodes(sim, gone) == Some(1));
        assert_eq!(node_id(&sim, gone), Some(id), "it keeps its ID");
        sim.meet(first, 3, gone).expect("a proposal");
        run_until(&mut sim, "it is back", |sim| {
            (0..3).all(|node| known_nodes(sim, node) == Some(3))
        });
        assert!(sim.results.contains(&(3, Ok(()))), "seed {seed}: {:?}", sim.results);
    }
}

/// A cluster in which all nodes have met and the right ones vote.
fn formed_cluster(seed: u64, nodes: usize) -> SimCluster {
    let mut sim = SimCluster::new(seed, nodes, RaftBug::Nothing);
    sim.step().expect("all start");
    for node in 1..nodes {
        sim.meet(node, 1, 0).expect("a proposal");
        run_until(&mut sim, "they meet", |sim| known_nodes(sim, node) == Some(node + 1));
    }
    run_until(&mut sim, "all agree", |sim| has_converged(sim, nodes));
    sim
}

fn leader(sim: &SimCluster, node: usize) -> Option<NodeId> {
    sim.control_plane(node)?.view().raft.leader
}

#[test]
fn a_link_that_breaks_between_two_nodes_stops_neither() {
    // Cuts the leader's link to each other node, in either direction and in both. No node ever
    // loses its leader, and a change requested at the other node succeeds.
    for nodes in 3..6 {
        let mut sim = formed_cluster(nodes as u64, nodes);
        let first = leader(&sim, 0);
        let leader_index = (0..nodes).find(|node| node_id(&sim, *node) == first).expect("a leader");
        for other in (0..nodes).filter(|other| *other != leader_index) {
            let (to, from) = ((leader_index, other), (other, leader_index));
            for (ticket, broken) in (2..).zip([&[to][..], &[from], &[to, from]]) {
                sim.cut_links.extend(broken);
                for _ in 0..100 {
                    sim.step().expect("nothing goes wrong");
                    let leaders: Vec<_> = (0..nodes).map(|node| leader(&sim, node)).collect();
                    assert!(
                        leaders.iter().all(|leader| *leader == first),
                        "{broken:?} {leaders:?}"
                    );
                }
                let entry = TopologyEntry::GroupEpoch { node: first.expect("a name"), epoch: None };
                sim.results.clear();
                sim.propose(other, ticket, ClusterChange::Propose(entry)).expect("a proposal");
                run_until(&mut sim, "it is done", |sim| sim.results == [(ticket, Ok(()))]);
                run_until(&mut sim, "all know", |sim| has_converged(sim, nodes));
                sim.cut_links.clear();
            }
        }
    }
}

#[test]
fn relayed_duplicates_do_not_multiply_messages() {
    // One node's messages do not reach the leader, so both also send via a relay. With a change in
    // every tick, the message count stays near that of a healthy cluster.
    let count = |is_broken: bool| {
        let mut sim = formed_cluster(3, 3);
        let first = leader(&sim, 0);
        let leader_index = (0..3).find(|node| node_id(&sim, *node) == first).expect("a leader");
        sim.cut_links.extend(is_broken.then_some(((leader_index + 1) % 3, leader_index)));
        let sent = sim.raft_messages_sent;
        for ticket in 2..202 {
            let entry = TopologyEntry::GroupEpoch { node: first.expect("a name"), epoch: None };
            sim.propose(leader_index, ticket, ClusterChange::Propose(entry)).expect("a proposal");
            sim.step().expect("nothing goes wrong");
        }
        sim.raft_messages_sent - sent
    };
    let (healthy, broken) = (count(false), count(true));
    println!("{healthy} messages, {broken} with a broken link");
    assert!(broken < 2 * healthy, "{broken} messages, and {healthy} with all links up");
}

#[test]
fn an_isolated_node_has_no_leader() {
    // Only a majority makes progress, and no node can relay to the isolated one.
    let mut sim = formed_cluster(1, 3);
    sim.cut_links.extend([(0, 1), (1, 0), (0, 2), (2, 0)]);
    run_until(&mut sim, "the others keep a leader", |sim| {
        leader(sim, 0).is_none() && leader(sim, 1).is_some() && leader(sim, 2).is_some()
    });
    sim.cut_links.extend([(1, 2), (2, 1)]);
    run_until(&mut sim, "all stop", |sim| (0..3).all(|node| leader(sim, node).is_none()));
}

#[test]
fn a_node_that_is_forgotten_in_a_partition_leaves_whether_it_votes_or_not() {
    // The leader sends nothing more to it, so it has to ask.
    for is_voter in [true, false] {
        let mut sim = formed_cluster(0, 7);
        let voters = sim.control_plane(0).expect("it is up").view().raft.voters;
        let gone = (1..7).find(|node| voters.contains(&sim.id(*node)) == is_voter).expect("a node");
        sim.cut_links.extend((0..7).flat_map(|other| [(gone, other), (other, gone)]));
        run_until(&mut sim, "it stops serving", |sim| leader(sim, gone).is_none());
        let entry = TopologyEntry::NodeForget { node: sim.id(gone) };
        sim.propose(0, 2, ClusterChange::Propose(entry)).expect("a proposal");
        (0..20).for_each(|_| sim.step().expect("nothing goes wrong"));
        assert_eq!(known_nodes(&sim, 0), Some(6));
        sim.cut_links.clear();
        run_until(&mut sim, "it is alone", |sim| {
            assert_ne!(known_nodes(sim, gone), Some(7), "it serves by its old topology");
            known_nodes(sim, gone) == Some(1)
        });
    }
}

#[test]
fn a_node_that_moves_is_found_again() {
    // Each of three nodes changes its address, including the leader. It does so while down or, if
    // its address is configured, also while running. It and the others must find each other again.
    for seed in 0..4 {
        let mut sim = formed_cluster(seed, 3);
        for node in 0..3 {
            let at = |sim: &SimCluster, node: usize| {
                sim.control_plane(node).map(ControlPlane::bus_address)
            };
            let moves_while_up = seed % 2 == 0 && seed > 0;
            let before = at(&sim, node);
            if !moves_while_up {
                sim.stop(node, 40);
            }
            sim.change_address(node);
            run_until(&mut sim, "it is found", |sim| {
                let (me, here) = (node_id(sim, node), at(sim, node));
                here != before
                    && has_converged(sim, 3)
                    && sim.topology(0).is_some_and(|topology| {
                        let entry = me.and_then(|me| topology.node(me));
                        let host = entry.map(|entry| entry.addresses.host.clone());
                        host == here.map(|here| here.host)
                    })
            });
        }
    }
}

#[test]
fn runs_with_one_seed_are_deterministic() {
    // Two runs of a seed must end alike, or failures could not be reproduced.
    for seed in 0..5 {
        assert_eq!(run(seed, RaftBug::Nothing), run(seed, RaftBug::Nothing), "{seed}");
    }
}

#[test]
fn injected_raft_bugs_are_detected() {
    // A disk that loses votes or entries breaks Raft's guarantees. Some seed must detect that.
    for bug in [RaftBug::ForgetsVotes, RaftBug::ForgetsEntries] {
        let finds = |seed: u64| !matches!(catch_unwind(|| run(seed, bug)), Ok(Ok(_)));
        assert!((0..100).any(finds), "{bug:?}");
    }
}

#[test]
fn a_learner_leaves_although_it_misses_its_own_removal() {
    // Its proposal reaches the leader, and no message comes back until it has been removed.
    let run_ticks =
        |sim: &mut SimCluster, ticks| (0..ticks).for_each(|_| sim.step().expect("no violation"));
    let mut sim = SimCluster::new(0, 2, RaftBug::Nothing);
    run_ticks(&mut sim, 1);
    sim.meet(1, 1, 0).expect("no violation");
    run_ticks(&mut sim, 30);
    sim.results.clear();
    sim.cut_links.insert((0, 1));
    sim.propose(1, 2, ClusterChange::Reset { is_hard: false }).expect("no violation");
    run_ticks(&mut sim, 20);
    sim.cut_links.clear();
    run_ticks(&mut sim, 20);
    assert_eq!(sim.results, [(2, Ok(()))]);
    assert_eq!(sim.topology(1).map(|topology| topology.nodes().count()), Some(1));
}

#[test]
fn a_split_vote_is_resolved_without_another_timeout() {
    // Both survivors campaign in the same tick, 10 ticks after the last heartbeat.
    let run_ticks =
        |sim: &mut SimCluster, ticks| (0..ticks).for_each(|_| sim.step().expect("no violation"));
    let mut sim = SimCluster::new(0, 3, RaftBug::Nothing);
    sim.has_equal_timeouts = true;
    for node in 1..3 {
        run_ticks(&mut sim, 1);
        sim.meet(node, 1, 0).expect("no violation");
        run_ticks(&mut sim, 40);
    }
    let term = sim.control_plane(0).expect("it is up").raft_member().term();
    sim.stop(0, 1_000);
    run_ticks(&mut sim, 12);
    let members = (1..3).map(|node| sim.control_plane(node).expect("it is up").raft_member());
    let leader = members.filter(|member| member.is_leader()).map(|member| member.term());
    assert_eq!(leader.collect::<Vec<_>>(), [term + 2]);
}

/// Removes a random node in one of four ways under faults, until it has joined again.
fn remove_and_rejoin(sim: &mut SimCluster, nodes: usize, way: u64) -> Result<(), String> {
    let node = sim.rng.usize(..nodes);
    let (other, id) = ((node + sim.rng.usize(1..nodes)) % nodes, sim.id(node));
    let cluster = sim.control_plane(other).map(ControlPlane::cluster_id);
    sim.has_faults = true;
    match way {
        0 | 1 => sim.propose(node, 2, ClusterChange::Reset { is_hard: way == 1 })?,
        2 => {
            sim.propose(other, 2, ClusterChange::Propose(TopologyEntry::NodeForget { node: id }))?;
        }
        // For so long that it loses its vote.
        _ => sim.stop(node, 250),
    }
    for tick in 0..RECOVERY_TICKS {
        sim.has_faults = tick < 100;
        sim.step()?;
        if sim.has_faults && sim.rng.u8(..10) == 0 {
            choose_an_epoch(sim, nodes)?;
        }
        if tick >= 200 && tick.is_multiple_of(40) {
            if has_converged(sim, nodes)
                && sim.control_plane(0).map(ControlPlane::cluster_id) == cluster
            {
                return Ok(());
            }
            sim.meet(node, 1, other)?;
        }
    }
    Err(format!("node {node} does not return:{}", describe_cluster(sim, nodes)))
}

#[test]
fn nodes_leave_and_return_under_faults() {
    // Any node is reset, forgotten, or down for long. No entry is lost, no term has two leaders,
    // and the cluster ends with each node once, and with all its voters.
    for seed in first_seeds(8, 0..40) {
        let nodes = [4, 3, 6, 5][seed as usize % 4];
        let mut sim = formed_cluster(seed, nodes);
        for way in 0..4 {
            remove_and_rejoin(&mut sim, nodes, way)
                .unwrap_or_else(|reason| panic!("EAGLE_SEED={seed}, way {way}: {reason}"));
        }
    }
}
