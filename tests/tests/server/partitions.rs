//! Partitions, kills and suspends real nodes, each in its own network namespace. The others
//! continue within seconds, and the cluster recovers afterwards.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{PATIENCE, text},
    hosts::Hosts,
    process::{Process, eagledb_path, run_eagledb},
    wire::Wire,
};
use serde_json::Value;
use tempfile::TempDir;

/// How long the others may take to replace a lost leader, and one that shut down gracefully.
const CUT_MAX: Duration = Duration::from_secs(5);
const END_MAX: Duration = Duration::from_secs(1);
/// Each node has a host of its own, so they can have the same ports.
const PORT: u16 = 7000;
const SECRET: [&str; 2] = ["--cluster-secret", "a secret of this test"];

/// Three nodes, each with a third of the slots.
struct Cluster {
    hosts: Hosts,
    folders: [Arc<TempDir>; 3],
    nodes: [Option<Process>; 3],
}

impl Cluster {
    /// Fails if network namespaces are unavailable.
    fn start() -> io::Result<Self> {
        let hosts = Hosts::new(3)?;
        let folders = std::array::from_fn(|_| Arc::new(TempDir::new().expect("a directory")));
        let mut cluster = Self { hosts, folders, nodes: [None, None, None] };
        (0..3).for_each(|node| cluster.begin(node));
        cluster.agree(&[0, 1, 2], PATIENCE);
        for (node, range) in
            [["0", "5460"], ["5461", "10922"], ["10923", "16383"]].iter().enumerate()
        {
            assert_eq!(cluster.ask(node, &["CLUSTER", "ADDSLOTSRANGE", range[0], range[1]]), "OK");
        }
        Ok(cluster)
    }

    fn begin(&mut self, node: usize) {
        let own = self.hosts.address(node);
        let first = format!("{}:{PORT}", self.hosts.address(0));
        let words = ["--shards", "1", "--cluster-enabled", "yes", "--cluster-join", &first];
        let settings = ["--cluster-node-timeout", "2000", "--bind", "127.0.0.1", &own];
        let words = [&words[..], &SECRET, &settings].concat();
        let start = || Process::start_at(&eagledb_path(), &self.folders[node], PORT, &[], &words);
        self.nodes[node] = Some(self.hosts.on(node, start).expect("it starts"));
    }

    fn node(&mut self, node: usize) -> &mut Process {
        self.nodes[node].as_mut().expect("it runs")
    }

    /// Sends a command from the node's own host, which partitions do not affect.
    fn ask(&self, node: usize, words: &[&str]) -> String {
        let address = ([127, 0, 0, 1], PORT).into();
        text(&self.hosts.on(node, || Wire::connect(address)).text(words))
    }

    fn status(&self, node: usize) -> Value {
        let port = PORT.to_string();
        let words = [&["cluster", "status", "--json", "--port", &port][..], &SECRET].concat();
        let (_, said) = self.hosts.on(node, || run_eagledb(&words));
        serde_json::from_str(&said).unwrap_or(Value::Null)
    }

    /// Waits until these nodes know all three and agree on a leader. Returns the leader.
    fn agree(&self, nodes: &[usize], most: Duration) -> usize {
        let until = Instant::now() + most;
        loop {
            let all: Vec<Value> = nodes.iter().map(|node| self.status(*node)).collect();
            let leader = &all[0]["leader"];
            let is_whole = |status: &Value| {
                status["leader"] == *leader
                    && status["topology"]["nodes"].as_object().is_some_and(|nodes| nodes.len() == 3)
                    && status["voters"].as_array().is_some_and(|voters| voters.len() == 3)
            };
            let place =
                all.iter().position(|status| !leader.is_null() && status["node"] == *leader);
            match place {
                Some(place) if all.iter().all(is_whole) => return nodes[place],
                _ => assert!(Instant::now() < until, "{all:#?}"),
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Commits a topology change through a node, which needs a majority. Returns how long it took.
    fn change(&self, node: usize, what: &str, most: Duration) -> Duration {
        let begun = Instant::now();
        assert_eq!(self.ask(node, &["CLUSTER", "SETSLOT", "1", "STABLE"]), "OK", "{what}");
        let took = begun.elapsed();
        assert!(took < most, "{what}: {took:?}");
        took
    }

    /// Waits until a node gives the expected reply.
    fn wait_for(&self, node: usize, words: &[&str], wanted: &str) {
        let until = Instant::now() + CUT_MAX;
        loop {
            let reply = self.ask(node, words);
            if reply == wanted {
                return;
            }
            assert!(Instant::now() < until, "{words:?} of node {node}: {reply}");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

/// A key of each node.
const KEYS: [&str; 3] = ["b", "c", "a"];

#[test]
fn nodes_go_on_without_those_that_are_cut_off() {
    // First a Raft follower, whose return must cause no election, then the leader.
    let cluster = match Cluster::start() {
        Ok(cluster) => cluster,
        Err(why) => return println!("skipped: {why}"),
    };
    for (node, key) in KEYS.iter().enumerate() {
        cluster.wait_for(node, &["SET", key, "1"], "OK");
    }
    for what in ["a follower is cut off", "the leader is cut off"] {
        let leader = cluster.agree(&[0, 1, 2], PATIENCE);
        let is_leader = what.contains("leader");
        let gone = if is_leader { leader } else { (leader + 1) % 3 };
        let (other, third, key) = ((gone + 1) % 3, (gone + 2) % 3, KEYS[gone]);
        let term = cluster.status(leader)["term"].clone();
        cluster.hosts.plug(gone, false);
        println!("{what}: a change after {:?}", cluster.change(other, what, CUT_MAX));
        // It may have lost its slots by now, so it serves them only if stale reads are allowed.
        let down = "CLUSTERDOWN The cluster is down";
        cluster.wait_for(gone, &["GET", key], down);
        let setting = |name: &str, value: &str| {
            assert_eq!(cluster.ask(gone, &["CONFIG", "SET", name, value]), "OK");
        };
        setting("cluster-require-full-coverage", "no");
        assert_eq!(cluster.ask(gone, &["GET", key]), down);
        setting("cluster-allow-reads-when-down", "yes");
        cluster.wait_for(gone, &["GET", key], "1");
        assert_eq!(
            cluster.ask(gone, &["SET", key, "2"]),
            "CLUSTERDOWN The cluster is down and only accepts read commands"
        );
        setting("cluster-allow-reads-when-down", "no");
        assert_eq!(cluster.ask(other, &["SET", KEYS[other], "1"]), "OK", "the others serve");
        // It knows the changes that it missed by the time it serves again.
        assert_eq!(cluster.ask(third, &["CLUSTER", "BUMPEPOCH"]).split(' ').next(), Some("BUMPED"));
        cluster.hosts.plug(gone, true);
        cluster.wait_for(gone, &["SET", key, "1"], "OK");
        let epoch = |node| {
            let info = cluster.ask(node, &["CLUSTER", "INFO"]);
            let line = info.lines().find(|line| line.starts_with("cluster_current_epoch"));
            line.map(str::to_owned)
        };
        assert_eq!(epoch(gone), epoch(third));
        let leader = cluster.agree(&[0, 1, 2], CUT_MAX);
        assert!(is_leader || cluster.status(leader)["term"] == term, "its return chose a leader");
    }
}

#[test]
fn nodes_go_on_when_the_link_between_two_breaks() {
    // The link between the leader and another node fails. The third relays their messages, so all
    // know the leader, serve their keys and can change the cluster.
    let cluster = match Cluster::start() {
        Ok(cluster) => cluster,
        Err(why) => return println!("skipped: {why}"),
    };
    let leader = cluster.agree(&[0, 1, 2], PATIENCE);
    let term = cluster.status(leader)["term"].clone();
    let other = (leader + 1) % 3;
    cluster.hosts.link([leader, other], false);
    // Wait until `cluster-node-timeout` has passed and open connections are dropped.
    thread::sleep(CUT_MAX);
    for (node, key) in KEYS.iter().enumerate() {
        assert_eq!(cluster.ask(node, &["SET", key, "1"]), "OK", "node {node}");
    }
    cluster.change(other, "a link is broken", CUT_MAX);
    assert_eq!(cluster.agree(&[0, 1, 2], CUT_MAX), leader);
    assert_eq!(cluster.status(other)["term"], term);
    cluster.hosts.link([leader, other], true);
    cluster.change(other, "the link is whole", CUT_MAX);
}

#[test]
fn nodes_go_on_when_their_leader_dies_stops_or_ends() {
    // A killed or suspended leader is replaced within 5 s, and one that shuts down within 1 s. Each
    // comes back with its keys.
    let mut cluster = match Cluster::start() {
        Ok(cluster) => cluster,
        Err(why) => return println!("skipped: {why}"),
    };
    for (node, key) in KEYS.iter().enumerate() {
        cluster.wait_for(node, &["SET", key, "1"], "OK");
    }
    for (signal, most) in [("KILL", CUT_MAX), ("STOP", CUT_MAX), ("TERM", END_MAX)] {
        let gone = cluster.agree(&[0, 1, 2], PATIENCE);
        cluster.node(gone).signal(signal);
        println!("{signal}: a change after {:?}", cluster.change((gone + 1) % 3, signal, most));
        if signal == "STOP" {
            cluster.node(gone).signal("CONT");
        } else {
            assert!(cluster.node(gone).wait(PATIENCE).is_some());
            cluster.begin(gone);
        }
        cluster.wait_for(gone, &["GET", KEYS[gone]], "1");
    }
}
