//! The scenarios of a failover group of three nodes. On a busy machine it may fail over at any
//! time, so they demand no roles.

use std::{fs, thread, time::Duration};

use eagle_node::release::FeatureVersion;

use super::fixture::{Trial, TrialNode, writes};
use crate::upgrade::fixture::previous_version;

struct TrialGroup<'a> {
    nodes: [TrialNode<'a>; 3],
    /// The contents that each node must have.
    wanted: String,
}

impl<'a> TrialGroup<'a> {
    /// Forms a group with data.
    fn start(trial: &'a Trial, version: FeatureVersion) -> Self {
        let seeds = [0, 1, 2].map(|number| format!("127.0.0.1:{}", trial.port + number)).join(" ");
        let options = format!(
            "--shards 1 --failover-group main --cluster-node-timeout 3000 --cluster-join {seeds}"
        );
        let mut nodes = [0, 1, 2].map(|number| trial.node(number, &options));
        for node in &mut nodes {
            fs::write(node.path("data/eagle.features"), version.to_string()).unwrap();
            node.try_restart();
        }
        let (mut group, mut wanted) = (Self { nodes, wanted: String::new() }, None);
        group.wait_until("the writes", |nodes| {
            wanted = nodes
                .iter()
                .find_map(|node| node.call(&writes("first")).and_then(|_| node.contents()).ok());
            wanted.is_some()
        });
        group.wanted = wanted.unwrap();
        group.await_agreement();
        group
    }

    #[track_caller]
    fn wait_until(&mut self, what: &str, mut condition: impl FnMut([&TrialNode<'_>; 3]) -> bool) {
        let [faulty, second, third] = &mut self.nodes;
        faulty.await_with_restarts(what, |faulty| {
            thread::sleep(Duration::from_millis(100));
            condition([faulty, second, third])
        });
    }

    /// Waits until the group accepts writes, and all nodes are in sync and have the data.
    #[track_caller]
    fn await_agreement(&mut self) {
        let wanted = Ok(self.wanted.clone());
        self.wait_until("the agreement", |nodes| {
            nodes.iter().any(|node| {
                node.reports("replication", "eagle_replicas_in_sync:2")
                    && node.call("SET probe 1; DEL probe").is_ok()
            }) && nodes.iter().all(|node| node.contents() == wanted)
        });
    }

    fn hand_over_to(&mut self, target: usize) {
        self.wait_until("the handover", |nodes| {
            let is_primary = |node: &TrialNode<'_>| node.reports("replication", "role:master");
            let is_done = is_primary(nodes[target]);
            for node in nodes.into_iter().filter(|node| !is_done && is_primary(node)) {
                // It is refused while the target is not in sync.
                drop(node.call(&format!("FAILOVER TO 127.0.0.1 {}", nodes[target].port)));
            }
            is_done
        });
    }
}

pub(super) fn form(trial: &Trial) {
    trial.plan.armed(|| TrialGroup::start(trial, FeatureVersion::NEWEST));
}

/// A node rejoins after a crash, with its own pools.
pub(super) fn rejoin(trial: &Trial) {
    let mut group = TrialGroup::start(trial, FeatureVersion::NEWEST);
    group.nodes[0].kill();
    trial.plan.armed(|| group.await_agreement());
    assert!(!group.nodes[0].log().contains("damaged-pools"));
}

/// The node with the fault hands over, and competes for the succession when the new primary dies.
pub(super) fn fail_over(trial: &Trial) {
    let mut group = TrialGroup::start(trial, FeatureVersion::NEWEST);
    group.hand_over_to(0);
    trial.plan.armed(|| {
        group.hand_over_to(1);
        group.await_agreement();
        group.nodes[1].restart();
        group.hand_over_to(0);
        group.await_agreement();
    });
}

pub(super) fn finalize(trial: &Trial) {
    let mut group = TrialGroup::start(trial, previous_version());
    let is_stored = |node: &TrialNode<'_>| {
        let text = fs::read_to_string(node.path("data/eagle.features")).unwrap();
        text.trim() == FeatureVersion::NEWEST.to_string()
    };
    trial.plan.armed(|| {
        group.wait_until("the reply", |nodes| nodes[0].call("UPGRADE FINALIZE").is_ok());
        group.wait_until("the new version", |nodes| nodes.into_iter().all(is_stored));
    });
    group.await_agreement();
}
