//! The cluster under fault injection: an EagleDB or Valkey primary with two replicas. Each node,
//! and the clients, get their own network namespace in a long run.
//!
//! ```text
//!  clients ─┬─ node 0   primary ─┐
//!           ├─ node 1   replica ─┼─ links between nodes can be cut or degraded
//!           ├─ node 2   replica ─┤
//!           └─ 3, 4     Valkey only elects a replica if a majority of three primaries agrees
//! ```

use std::{
    net::SocketAddr,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    cluster::{CLUSTER_TIMEOUT, raft_status, text},
    hosts::VirtualHosts,
    oracles,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    volume::TestVolume,
};
use tempfile::TempDir;

use crate::faults::{
    FaultRun,
    network::{Connection, GroupNetwork},
};

/// `cluster-node-timeout` in milliseconds.
const TIMEOUT_MS: &str = "1500";
/// The `cluster-secret` of EagleDB's nodes.
const SECRET: &str = "a secret of this test";

/// The number of nodes in the group, which come first.
pub(super) const GROUP: usize = 3;

/// The server implementation under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServerKind {
    EagleDb,
    Valkey,
}

/// A cluster to inject faults into. See the [module](self).
pub(super) struct FaultCluster {
    server: ServerKind,
    pub(super) network: GroupNetwork,
    bus_ports: Vec<u16>,
    log_dirs: Vec<Arc<TempDir>>,
    /// Extra options for each node.
    options: Vec<Vec<String>>,
    nodes: Vec<ServerProcess>,
    pub(super) volumes: Vec<TestVolume>,
}

/// Sends requests on a new connection and returns the last reply, or `None` after a short timeout.
pub(super) fn request(node: SocketAddr, requests: &[&[&str]]) -> Option<RespValue> {
    Connection::open(node, Duration::from_secs(1))?.pipeline(requests)
}

impl FaultCluster {
    /// Starts a primary with two replicas.
    pub(super) fn one_group(run: &FaultRun) -> Self {
        let cluster = Self::eagledb(run, GROUP);
        cluster.form();
        cluster
    }

    /// The same with Valkey.
    pub(super) fn valkey() -> Self {
        let cluster = Self::launch(ServerKind::Valkey, vec![Vec::new(); GROUP + 2]);
        cluster.form();
        cluster.await_valkey_replicas();
        cluster
    }

    /// Starts two primaries with half of the slots each. The nodes 2 and 3 are their replicas.
    pub(super) fn two_groups(run: &FaultRun) -> Self {
        let cluster = Self::eagledb(run, 4);
        cluster.meet();
        for (node, [first, last]) in [["0", "8191"], ["8192", "16383"]].into_iter().enumerate() {
            cluster.retry_until_ok(node, &["CLUSTER", "ADDSLOTSRANGE", first, last]);
            let id = cluster.id(node);
            cluster.retry_until_ok(node + 2, &["CLUSTER", "REPLICATE", &id]);
        }
        cluster
    }

    fn eagledb(run: &FaultRun, count: usize) -> Self {
        let options = (0..count).map(|node| run.config.options(node)).collect();
        let cluster = Self::launch(ServerKind::EagleDb, options);
        run.watch_logs(&cluster.log_dirs);
        cluster
    }

    /// Starts nodes that have not met yet.
    fn launch(server: ServerKind, options: Vec<Vec<String>>) -> Self {
        let count = options.len();
        let mut network = GroupNetwork::new(count, VirtualHosts::in_long_run(count + 1));
        if server == ServerKind::EagleDb {
            network.clocks.resize_with(count, TestClock::running);
        }
        let bus = |_| if network.hosts.is_some() { 17_000 } else { free_port() };
        let bus_ports = (0..count).map(bus).collect();
        let log_dirs = (0..count).map(|_| Arc::new(TempDir::new().expect("a directory"))).collect();
        let (nodes, volumes) = (Vec::new(), (0..count).map(|_| TestVolume::default()).collect());
        let mut cluster = Self { server, network, bus_ports, log_dirs, options, nodes, volumes };
        for node in 0..count {
            let process = cluster.spawn_node(node);
            cluster.nodes.push(process);
        }
        cluster
    }

    /// Whether links can be cut.
    pub(super) fn can_partition(&self) -> bool {
        self.network.hosts.is_some()
    }

    pub(super) fn can_lose_power(&self) -> bool {
        self.volumes.iter().all(TestVolume::can_lose_power)
    }

    fn spawn_node(&self, node: usize) -> ServerProcess {
        let bus = self.bus_ports[node].to_string();
        let mut args = vec!["--cluster-enabled", "yes"];
        args.extend(["--cluster-port", &bus, "--cluster-node-timeout", TIMEOUT_MS]);
        let path = match self.server {
            ServerKind::EagleDb => {
                args.extend(["--cluster-secret", SECRET]);
                eagledb_path()
            }
            ServerKind::Valkey => {
                args.extend(["--save", "", "--appendonly", "no"]);
                args.extend(["--cluster-replica-validity-factor", "0"]);
                // Replicas stay in their group, and start a full sync immediately.
                args.extend(["--cluster-allow-replica-migration", "no"]);
                args.extend(["--repl-diskless-sync-delay", "0"]);
                oracles::valkey9()
            }
        };
        let args = args.into_iter().map(str::to_owned).chain(self.options[node].clone());
        let (dir, volume) = (&self.log_dirs[node], self.volumes.get(node));
        self.network.start(node, &path, dir, volume, &args.collect::<Vec<_>>()).expect("it starts")
    }

    fn meet(&self) {
        for node in 1..self.nodes.len() {
            let address = self.network.nodes[0];
            let (host, port) = (address.ip().to_string(), address.port().to_string());
            let bus = self.bus_ports[0].to_string();
            self.retry_until_ok(node, &["CLUSTER", "MEET", &host, &port, &bus]);
        }
        // Until then the first node is the only voter, or the only one that knows all others.
        let has_joined = |node: usize| match self.server {
            ServerKind::EagleDb => {
                let status = || raft_status(self.bus_ports[node], &["--cluster-secret", SECRET]);
                let status = self.network.on_host(node, status);
                status["voters"].as_array().is_some_and(|voters| voters.len() == GROUP)
            }
            ServerKind::Valkey => self
                .request(node, &["CLUSTER", "NODES"])
                .is_some_and(|nodes| text(&nodes).matches("master").count() == self.nodes.len()),
        };
        self.wait_until("not all nodes have joined", || (0..self.nodes.len()).all(has_joined));
    }

    fn id(&self, node: usize) -> String {
        let mut id = None;
        self.wait_until("CLUSTER MYID", || {
            id = self.request(node, &["CLUSTER", "MYID"]);
            id.is_some()
        });
        text(&id.expect("just received"))
    }

    /// The first node gets the slots, and the next two replicate it. The others get one slot each.
    fn form(&self) {
        self.meet();
        let last = 16_383 - (self.nodes.len() - GROUP);
        self.retry_until_ok(0, &["CLUSTER", "ADDSLOTSRANGE", "0", &last.to_string()]);
        for node in GROUP..self.nodes.len() {
            self.retry_until_ok(
                node,
                &["CLUSTER", "ADDSLOTS", &(last + 1 + node - GROUP).to_string()],
            );
        }
        let id = self.id(0);
        for node in 1..GROUP {
            // The ID is unknown until the nodes have met.
            self.retry_until_ok(node, &["CLUSTER", "REPLICATE", &id]);
        }
    }

    pub(super) fn request(&self, node: usize, args: &[&str]) -> Option<RespValue> {
        let address = self.network.nodes[node];
        self.network.as_client(|| request(address, &[args]))
    }

    fn retry_until_ok(&self, node: usize, args: &[&str]) {
        // A request that timed out may have assigned the slots.
        let is_done = |reply: String| reply == "OK" || reply.ends_with("is already busy");
        self.wait_until(&args.join(" "), || {
            self.request(node, args).is_some_and(|reply| is_done(text(&reply)))
        });
    }

    pub(super) fn wait_until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        while !condition() {
            assert!(Instant::now() <= deadline, "{what}");
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until a node of the group other than `old` serves writes, and returns it.
    pub(super) fn primary(&self, old: Option<usize>) -> usize {
        // The write needs large packets.
        let (value, mut found) = ("x".repeat(3000), None);
        self.wait_until("no node serves", || {
            found = (0..GROUP).filter(|node| Some(*node) != old).find(|node| {
                let reply =
                    self.request(*node, &["SET", "{b}probe", &value]).map(|reply| text(&reply));
                reply.is_some_and(|reply| reply == "OK" || reply.starts_with("OOM"))
            });
            found.is_some()
        });
        found.expect("just found")
    }

    pub(super) fn await_valkey_replicas(&self) {
        self.wait_until("not all replicas are online", || {
            let info = self.request(self.primary(None), &["INFO", "replication"]);
            info.is_some_and(|info| text(&info).matches("state=online").count() == 2)
        });
    }

    pub(super) fn signal(&mut self, node: usize, name: &str) {
        self.nodes[node].signal(name);
        if matches!(name, "KILL" | "TERM") {
            self.nodes[node].wait(CLUSTER_TIMEOUT).expect("it ends");
        }
    }

    /// Takes a snapshot of a running node's volume.
    pub(super) fn back_up(&mut self, node: usize) {
        self.signal(node, "STOP");
        self.volumes[node].take_snapshot();
        self.signal(node, "CONT");
    }

    /// All nodes lose power. Returns them in a random order.
    pub(super) fn cut_power(&mut self, rng: &mut fastrand::Rng) -> Vec<usize> {
        ServerProcess::kill_all(&mut self.nodes);
        self.volumes.iter_mut().for_each(TestVolume::cut_power);
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        rng.shuffle(&mut order);
        order
    }

    /// Gives two stopped nodes each other's address.
    pub(super) fn swap_addresses(&mut self, [first, second]: [usize; 2]) {
        self.volumes.swap(first, second);
        self.options.swap(first, second);
    }

    /// Starts a stopped node.
    pub(super) fn start_again(&mut self, node: usize) {
        self.nodes[node] = self.spawn_node(node);
    }
}
