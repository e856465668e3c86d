//! Partitions, kills and suspends real nodes, each in its own network namespace. The others
//! continue within seconds, and the cluster recovers afterwards.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    hosts::VirtualHosts,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
};
use serde_json::Value;
use tempfile::TempDir;

/// How long the others may take to replace a lost leader, and one that shut down gracefully.
const FAILOVER_MAX: Duration = Duration::from_secs(5);
const HANDOVER_MAX: Duration = Duration::from_secs(1);
/// Each node has a host of its own, so they can have the same ports.
const PORT: u16 = 7000;
const SECRET: [&str; 2] = ["--cluster-secret", "a secret of this test"];

/// Three nodes, each with a third of the slots.
struct NamespacedCluster {
    hosts: VirtualHosts,
    dirs: [Arc<TempDir>; 3],
    nodes: [Option<ServerProcess>; 3],
}

impl NamespacedCluster {
    /// Fails if network namespaces are unavailable.
    fn start() -> io::Result<Self> {
        let hosts = VirtualHosts::new(3)?;
        let dirs = std::array::from_fn(|_| Arc::new(TempDir::new().expect("a directory")));
        let mut cluster = Self { hosts, dirs, nodes: [None, None, None] };
        (0..3).for_each(|node| cluster.start_node(node));
        cluster.await_leader(&[0, 1, 2], CLUSTER_TIMEOUT);
        for (node, range) in
            [["0", "5460"], ["5461", "10922"], ["10923", "16383"]].iter().enumerate()
        {
            assert_eq!(
                cluster.request(node, &["CLUSTER", "ADDSLOTSRANGE", range[0], range[1]]),
                "OK"
            );
        }
        Ok(cluster)
    }

    fn start_node(&mut self, node: usize) {
        let own = self.hosts.address(node);
        let first = format!("{}:{PORT}", self.hosts.address(0));
        let args = ["--shards", "1", "--cluster-enabled", "yes", "--cluster-join", &first];
        let settings = ["--cluster-node-timeout", "2000", "--bind", "127.0.0.1", &own];
        let args = [&args[..], &SECRET, &settings].concat();
        let start = || ServerProcess::start_at(&eagledb_path(), &self.dirs[node], PORT, &[], &args);
        self.nodes[node] = Some(self.hosts.run_on(node, start).expect("it starts"));
    }

    fn node(&mut self, node: usize) -> &mut ServerProcess {
        self.nodes[node].as_mut().expect("it runs")
    }

    /// Sends a command from the node's own host, which partitions do not affect.
    fn request(&self, node: usize, args: &[&str]) -> String {
        let address = ([127, 0, 0, 1], PORT).into();
        text(&self.hosts.run_on(node, || RawClient::connect(address)).call(args))
    }

    fn status(&self, node: usize) -> Value {
        let port = PORT.to_string();
        let args = [&["cluster", "status", "--json", "--port", &port][..], &SECRET].concat();
        let (_, output) = self.hosts.run_on(node, || run_eagledb(&args));
        serde_json::from_str(&output).unwrap_or(Value::Null)
    }

    /// Waits until these nodes know all three and agree on a leader. Returns the leader.
    fn await_leader(&self, nodes: &[usize], timeout: Duration) -> usize {
        let deadline = Instant::now() + timeout;
        loop {
            let all: Vec<Value> = nodes.iter().map(|node| self.status(*node)).collect();
            let leader = &all[0]["leader"];
            let is_complete = |status: &Value| {
                status["leader"] == *leader
                    && status["topology"]["nodes"].as_object().is_some_and(|nodes| nodes.len() == 3)
                    && status["voters"].as_array().is_some_and(|voters| voters.len() == 3)
            };
            let index =
                all.iter().position(|status| !leader.is_null() && status["node"] == *leader);
            match index {
                Some(index) if all.iter().all(is_complete) => return nodes[index],
                _ => assert!(Instant::now() < deadline, "{all:#?}"),
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Commits a topology change through a node, which needs a majority. Returns how long it took.
    fn commit_change(&self, node: usize, what: &str, timeout: Duration) -> Duration {
        let started = Instant::now();
        assert_eq!(self.request(node, &["CLUSTER", "SETSLOT", "1", "STABLE"]), "OK", "{what}");
        let took = started.elapsed();
        assert!(took < timeout, "{what}: {took:?}");
        took
    }

    /// Waits until a node gives the expected reply.
    fn wait_for(&self, node: usize, args: &[&str], wanted: &str) {
        let deadline = Instant::now() + FAILOVER_MAX;
        loop {
            let reply = self.request(node, args);
            if reply == wanted {
                return;
            }
            assert!(Instant::now() < deadline, "{args:?} of node {node}: {reply}");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

/// A key of each node.
const KEYS: [&str; 3] = ["b", "c", "a"];

#[test]
fn nodes_continue_without_a_partitioned_node() {
    // First a Raft follower, whose return must cause no election, then the leader.
    let cluster = match NamespacedCluster::start() {
        Ok(cluster) => cluster,
        Err(reason) => return println!("skipped: {reason}"),
    };
    for (node, key) in KEYS.iter().enumerate() {
        cluster.wait_for(node, &["SET", key, "1"], "OK");
    }
    for what in ["a follower is cut off", "the leader is cut off"] {
        let leader = cluster.await_leader(&[0, 1, 2], CLUSTER_TIMEOUT);
        let is_leader = what.contains("leader");
        let gone = if is_leader { leader } else { (leader + 1) % 3 };
        let (other, third, key) = ((gone + 1) % 3, (gone + 2) % 3, KEYS[gone]);
        let term = cluster.status(leader)["term"].clone();
        cluster.hosts.set_connected(gone, false);
        println!("{what}: a change after {:?}", cluster.commit_change(other, what, FAILOVER_MAX));
        // It may have lost its slots by now, so it serves them only if stale reads are allowed.
        let down = "CLUSTERDOWN The cluster is down";
        cluster.wait_for(gone, &["GET", key], down);
        let setting = |name: &str, value: &str| {
            assert_eq!(cluster.request(gone, &["CONFIG", "SET", name, value]), "OK");
        };
        setting("cluster-require-full-coverage", "no");
        assert_eq!(cluster.request(gone, &["GET", key]), down);
        setting("cluster-allow-reads-when-down", "yes");
        cluster.wait_for(gone, &["GET", key], "1");
        assert_eq!(
            cluster.request(gone, &["SET", key, "2"]),
            "CLUSTERDOWN The cluster is down and only accepts read commands"
        );
        setting("cluster-allow-reads-when-down", "no");
        assert_eq!(cluster.request(other, &["SET", KEYS[other], "1"]), "OK", "the others serve");
        // It knows the changes that it missed by the time it serves again.
        assert_eq!(
            cluster.request(third, &["CLUSTER", "BUMPEPOCH"]).split(' ').next(),
            Some("BUMPED")
        );
        cluster.hosts.set_connected(gone, true);
        cluster.wait_for(gone, &["SET", key, "1"], "OK");
        let epoch = |node| {
            let info = cluster.request(node, &["CLUSTER", "INFO"]);
            let line = info.lines().find(|line| line.starts_with("cluster_current_epoch"));
            line.map(str::to_owned)
        };
        assert_eq!(epoch(gone), epoch(third));
        let leader = cluster.await_leader(&[0, 1, 2], FAILOVER_MAX);
        assert!(is_leader || cluster.status(leader)["term"] == term, "its return chose a leader");
    }
}

#[test]
fn nodes_continue_when_the_link_between_two_breaks() {
    // The link between the leader and another node fails. The third relays their messages, so all
    // know the leader, serve their keys and can change the cluster.
    let cluster = match NamespacedCluster::start() {
        Ok(cluster) => cluster,
        Err(reason) => return println!("skipped: {reason}"),
    };
    let leader = cluster.await_leader(&[0, 1, 2], CLUSTER_TIMEOUT);
    let term = cluster.status(leader)["term"].clone();
    let other = (leader + 1) % 3;
    cluster.hosts.set_link([leader, other], false);
    // Wait until `cluster-node-timeout` has passed and open connections are dropped.
    thread::sleep(FAILOVER_MAX);
    for (node, key) in KEYS.iter().enumerate() {
        assert_eq!(cluster.request(node, &["SET", key, "1"]), "OK", "node {node}");
    }
    cluster.commit_change(other, "a link is broken", FAILOVER_MAX);
    assert_eq!(cluster.await_leader(&[0, 1, 2], FAILOVER_MAX), leader);
    assert_eq!(cluster.status(other)["term"], term);
    cluster.hosts.set_link([leader, other], true);
    cluster.commit_change(other, "the link is whole", FAILOVER_MAX);
}

#[test]
fn nodes_continue_when_their_leader_dies_stops_or_exits() {
    // A killed or suspended leader is replaced within 5 s, and one that shuts down within 1 s. Each
    // comes back with its keys.
    let mut cluster = match NamespacedCluster::start() {
        Ok(cluster) => cluster,
        Err(reason) => return println!("skipped: {reason}"),
    };
    for (node, key) in KEYS.iter().enumerate() {
        cluster.wait_for(node, &["SET", key, "1"], "OK");
    }
    for (signal, timeout) in
        [("KILL", FAILOVER_MAX), ("STOP", FAILOVER_MAX), ("TERM", HANDOVER_MAX)]
    {
        let gone = cluster.await_leader(&[0, 1, 2], CLUSTER_TIMEOUT);
        cluster.node(gone).signal(signal);
        println!(
            "{signal}: a change after {:?}",
            cluster.commit_change((gone + 1) % 3, signal, timeout)
        );
        if signal == "STOP" {
            cluster.node(gone).signal("CONT");
        } else {
            assert!(cluster.node(gone).wait(CLUSTER_TIMEOUT).is_some());
            cluster.start_node(gone);
        }
        cluster.wait_for(gone, &["GET", KEYS[gone]], "1");
    }
}
