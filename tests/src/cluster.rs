//! Test clusters of local server processes, managed with redis-cli, and a client that follows
//! redirections.
//!
//! Nodes start with a `cluster-node-timeout` that never expires, so a stall causes no failover and
//! ends no lease. A test of failure detection lowers it only for the duration of its fault, with
//! [`TestCluster::set_node_timeout`].

use std::{
    collections::BTreeMap,
    io::Write as _,
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
    sync::atomic::{AtomicU64, Ordering},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;
use serde_json::Value as Json;

use crate::{
    ports::free_port,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};

/// How long nodes may take to converge on a busy machine.
pub const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);
/// A `cluster-node-timeout` that never expires in a test.
pub const LONG_TIMEOUT_MS: u64 = 3_600_000;
/// The same as arguments, for servers that [`ClusterNode`] does not start.
pub const LONG_TIMEOUT: [&str; 2] = ["--cluster-node-timeout", "3600000"];
/// The pause between polls of [`raft_status`], each of which starts a process.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The seed of a sequence of faults: `EAGLE_SEED`, or else `usual`.
///
/// # Panics
/// If `EAGLE_SEED` is not a number.
#[must_use]
pub fn fault_seed(usual: u64) -> u64 {
    let seed = match std::env::var("EAGLE_SEED") {
        Ok(seed) => seed.parse().expect("EAGLE_SEED is a number"),
        Err(_) => usual,
    };
    println!("EAGLE_SEED={seed}");
    seed
}

/// A server process in cluster mode.
#[derive(Debug)]
pub struct ClusterNode {
    /// The server.
    pub process: ServerProcess,
    /// The cluster bus port.
    pub bus_port: u16,
    arguments: Vec<String>,
    /// The `cluster-node-timeout` of the next start, unless `arguments` has one.
    node_timeout_ms: AtomicU64,
}

impl ClusterNode {
    /// Starts a node that has not joined a cluster.
    #[must_use]
    pub fn start(arguments: &[&str]) -> Self {
        Self::start_with(arguments, ServerProcess::eagledb)
    }

    /// The same with another program. A restart uses the server under test.
    #[must_use]
    pub fn start_binary(binary: &Path, arguments: &[&str]) -> Self {
        Self::start_with(arguments, |args| ServerProcess::start(binary, args))
    }

    fn start_with(arguments: &[&str], start: impl FnOnce(&[&str]) -> ServerProcess) -> Self {
        let bus_port = free_port();
        let port = bus_port.to_string();
        let defaults = ["--cluster-enabled", "yes", "--cluster-port", &port, "--shards", "2"];
        let args = [&defaults, arguments].concat();
        let process = start(&[&LONG_TIMEOUT[..], &args].concat());
        let arguments = args.into_iter().map(str::to_owned).collect();
        Self { process, bus_port, arguments, node_timeout_ms: LONG_TIMEOUT_MS.into() }
    }

    /// Sets `cluster-node-timeout`, also for later starts.
    ///
    /// # Panics
    /// If the node does not run.
    pub fn set_node_timeout(&self, timeout_ms: u64) {
        self.node_timeout_ms.store(timeout_ms, Ordering::Relaxed);
        let args = ["CONFIG", "SET", "cluster-node-timeout", &timeout_ms.to_string()];
        assert_eq!(text(&self.connect().call(&args)), "OK");
    }

    /// Whether the process has neither exited nor been suspended.
    fn is_running(&self) -> bool {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.process.pid()));
        stat.unwrap_or_default()
            .rsplit_once(") ")
            .is_some_and(|(_, state)| !state.starts_with(['T', 'Z']))
    }

    /// Stops the node with a signal, and restarts it with the same ports and directory.
    ///
    /// # Panics
    /// If it does not stop or does not start.
    pub fn restart(&mut self, signal: &str) {
        self.process.signal(signal);
        assert!(self.process.wait(CLUSTER_TIMEOUT).is_some(), "{}", self.process.log());
        self.start_again();
    }

    /// Starts a stopped node with the same ports and directory.
    ///
    /// # Panics
    /// If it does not start.
    pub fn start_again(&mut self) {
        let (port, dir) = (self.process.port(), self.process.dir_handle());
        let timeout = self.node_timeout_ms.get_mut().to_string();
        let mut args = vec!["--cluster-node-timeout", &timeout];
        args.extend(self.arguments.iter().map(String::as_str));
        self.process = ServerProcess::start_at(&eagledb_path(), &dir, port, &[], &args)
            .unwrap_or_else(|| panic!("{}", self.process.log()));
    }

    /// The output of `eagle-node cluster status`.
    #[must_use]
    pub fn status(&self) -> String {
        let bus_port = self.bus_port.to_string();
        run_eagledb(&["cluster", "status", "--cluster-enabled", "yes", "--cluster-port", &bus_port])
            .1
    }

    /// The output of `eagle-node cluster status --json`. `Null` if the node does not respond.
    #[must_use]
    pub fn raft_status(&self) -> Json {
        let is_login = |pair: &&[String]| matches!(&*pair[0], "--cluster-secret" | "--requirepass");
        let logins = self.arguments.windows(2).filter(is_login).flatten().map(String::as_str);
        raft_status(self.bus_port, &Vec::from_iter(logins))
    }

    /// Opens a connection to the node.
    #[must_use]
    pub fn connect(&self) -> RawClient {
        RawClient::connect(self.process.address())
    }

    /// A field of `CLUSTER INFO`, named without the `cluster_` prefix.
    #[must_use]
    pub fn cluster_info(&self, name: &str) -> String {
        let all = text(&self.connect().call(&["CLUSTER", "INFO"]));
        let line = all.lines().find_map(|line| line.strip_prefix(&format!("cluster_{name}:")));
        line.unwrap_or_default().to_owned()
    }
}

/// The output of `eagle-node cluster status --json` for the node with this bus port. `Null` if it
/// does not respond.
#[must_use]
pub fn raft_status(bus_port: u16, options: &[&str]) -> Json {
    let command = ["cluster", "status", "--json", "--cluster-port", &bus_port.to_string()];
    let (_, output) = run_eagledb(&[&command, options].concat());
    serde_json::from_str(&output).unwrap_or(Json::Null)
}

/// Nodes of one cluster.
#[derive(Debug)]
pub struct TestCluster {
    /// The nodes.
    pub nodes: Vec<ClusterNode>,
}

impl TestCluster {
    /// Starts nodes that do not know each other yet.
    #[must_use]
    pub fn start(count: usize, arguments: &[&str]) -> Self {
        Self { nodes: (0..count).map(|_| ClusterNode::start(arguments)).collect() }
    }

    /// Creates a cluster from the first `count` nodes with redis-cli.
    ///
    /// # Panics
    /// If redis-cli fails.
    pub fn create(&self, count: usize) {
        let nodes = (0..count).map(|node| self.bus_address(node));
        let nodes: Vec<String> = nodes.collect();
        let args: Vec<&str> = nodes.iter().map(String::as_str).collect();
        let printed = self.run_cluster_cli("create", &args);
        assert!(printed.contains("[OK] All 16384 slots covered."), "{printed}");
    }

    /// Creates a cluster from all nodes with redis-cli, with `replicas` replicas per primary.
    ///
    /// # Panics
    /// If redis-cli fails.
    pub fn create_with_replicas(&self, replicas: usize) {
        let nodes: Vec<String> = (0..self.nodes.len()).map(|node| self.bus_address(node)).collect();
        let count = replicas.to_string();
        let args = nodes.iter().map(String::as_str).chain(["--cluster-replicas", &count]);
        let printed = self.run_cluster_cli("create", &args.collect::<Vec<_>>());
        let all = format!("{replicas} additional replica(s)");
        assert!(
            printed.contains("[OK] All 16384 slots covered.") && printed.contains(&all),
            "{printed}"
        );
    }

    /// Sends `CLUSTER MEET` to `node`. Repeats it, because a stall makes the handshake time out.
    #[track_caller]
    pub fn meet(&self, node: usize, other: usize) {
        let (port, bus) = (self.port(other).to_string(), self.nodes[other].bus_port.to_string());
        wait_for(|| {
            let args = ["CLUSTER", "MEET", "127.0.0.1", &port, &bus];
            let reply = text(&self.connect(node).call(&args));
            if reply == "OK" { Ok(()) } else { Err(reply) }
        });
    }

    /// Waits until each running node has a leader, and the same topology as the nodes that it
    /// knows. A node replies to a change before the others have applied it.
    #[track_caller]
    pub fn await_agreement(&self) {
        self.await_status("the nodes agree", |_| true);
    }

    /// Sets `cluster-node-timeout` on all nodes. Waits until it is in the topology, because a
    /// failover waits for the lease that is announced there.
    #[track_caller]
    pub fn set_node_timeout(&self, timeout_ms: u64) {
        self.nodes.iter().for_each(|node| node.set_node_timeout(timeout_ms));
        self.await_status("all nodes know the timeout", |status| {
            let own = &status["topology"]["nodes"][status["node"].as_str().unwrap_or_default()];
            own["addresses"]["node_timeout_ms"] == timeout_ms
        });
    }

    /// Waits until the running nodes agree, and the status of each meets a condition.
    #[track_caller]
    fn await_status(&self, what: &str, condition: impl Fn(&Json) -> bool) {
        wait_for(|| {
            let running = self.nodes.iter().filter(|node| node.is_running());
            let all: Vec<Json> = running.map(ClusterNode::raft_status).collect();
            let agrees = |own: &Json| {
                let is_known = |other: &&Json| {
                    other["node"].as_str().is_some_and(|id| !own["topology"]["nodes"][id].is_null())
                };
                !own["leader"].is_null()
                    && all.iter().filter(is_known).all(|other| other["topology"] == own["topology"])
            };
            if !all.is_empty() && all.iter().all(|own| agrees(own) && condition(own)) {
                return Ok(());
            }
            thread::sleep(STATUS_POLL_INTERVAL);
            Err(format!("{what}: {}", Json::from(all)))
        });
    }

    /// Waits until this many nodes vote. Until then, the cluster depends on its first node alone.
    #[track_caller]
    pub fn await_voters(&self, count: usize) {
        self.await_status("all nodes know the voters", |status| {
            status["voters"].as_array().is_some_and(|voters| voters.len() == count)
        });
        // The change of voters is complete once a later entry has committed.
        let commits = |node: &ClusterNode| {
            text(&node.connect().call(&["CLUSTER", "SETSLOT", "0", "STABLE"])) == "OK"
        };
        wait_until("the voters commit a change", || self.nodes.iter().any(commits));
        self.await_agreement();
    }

    /// Waits for a primary whose replicas, this many, are in sync and connected, and returns it. A
    /// restarted replica still counts as in sync for a moment, before it has connected.
    #[track_caller]
    pub fn await_primary(&self, replicas: usize) -> usize {
        let nodes = || 0..self.nodes.len();
        let is_complete = |primary: &usize| {
            let is_connected = |node: &usize| {
                self.info_field(*node, "master_port") == self.port(*primary).to_string()
                    && self.is_link_up(*node)
            };
            nodes().filter(is_connected).count() == replicas
                && self.info_field(*primary, "eagle_replicas_in_sync") == replicas.to_string()
        };
        wait_for(|| {
            nodes().find(is_complete).ok_or_else(|| format!("{replicas} replicas are in sync"))
        })
    }

    /// Makes a replica the primary with `CLUSTER FAILOVER`. Repeats it as an operator would,
    /// because a stall can take the replica out of sync, or cause a Raft election.
    #[track_caller]
    pub fn fail_over(&self, replica: usize) {
        wait_for(|| {
            let reply = text(&self.connect(replica).call(&["CLUSTER", "FAILOVER"]));
            if self.info_field(replica, "role") == "master" { Ok(()) } else { Err(reply) }
        });
    }

    /// Runs `redis-cli --cluster` and returns its output. The nodes agree before, because it
    /// refuses to work otherwise, and they agree afterwards.
    ///
    /// # Panics
    /// If redis-cli fails.
    #[must_use]
    pub fn run_cluster_cli(&self, subcommand: &str, args: &[&str]) -> String {
        self.await_agreement();
        let mut command = Command::new("timeout");
        command.args(["120", "redis-cli", "--cluster", subcommand]).args(args).arg("--cluster-yes");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("redis-cli is installed");
        // It may still prompt. Otherwise it may already have exited.
        let _ = child.stdin.take().expect("a pipe").write_all(b"yes\n");
        let output = child.wait_with_output().expect("it ends");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "redis-cli --cluster {subcommand} {args:?}: {printed}");
        self.await_agreement();
        printed
    }

    /// The client port of a node.
    #[must_use]
    pub fn port(&self, node: usize) -> u16 {
        self.nodes[node].process.port()
    }

    /// The client address of a node.
    #[must_use]
    pub fn address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.port(node))
    }

    /// The address with the bus port, in the format of redis-cli.
    #[must_use]
    pub fn bus_address(&self, node: usize) -> String {
        format!("{}@{}", self.address(node), self.nodes[node].bus_port)
    }

    /// Opens a connection to a node.
    #[must_use]
    pub fn connect(&self, node: usize) -> RawClient {
        self.nodes[node].connect()
    }

    /// A field of a node's `INFO`.
    #[must_use]
    pub fn info_field(&self, node: usize, name: &str) -> String {
        let all = text(&self.connect(node).call(&["INFO", "everything"]));
        let line = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.unwrap_or_default().to_owned()
    }

    /// Whether a node is a replica whose link to its primary is up.
    #[must_use]
    pub fn is_link_up(&self, node: usize) -> bool {
        self.info_field(node, "master_link_status") == "up"
    }

    /// The node ID.
    #[must_use]
    pub fn id(&self, node: usize) -> String {
        text(&self.connect(node).call(&["CLUSTER", "MYID"]))
    }

    /// How many keys each node has, once it has finished loading.
    ///
    /// # Panics
    /// If `DBSIZE` fails on a node.
    #[must_use]
    pub fn key_counts(&self) -> Vec<i64> {
        let size = |node| match self.connect(node).call_when_ready(&["DBSIZE"]) {
            RespValue::Integer(size) => size,
            other => panic!("DBSIZE: {}", text(&other)),
        };
        (0..self.nodes.len()).map(size).collect()
    }

    /// Migrates a slot as redis-cli does, to the node `distance` indexes after its owner. Returns
    /// the old and the new owner, or `None` if the nodes do not agree on the owner yet.
    ///
    /// # Panics
    /// If a node returns an error.
    #[must_use]
    pub fn move_slot(
        &self,
        ids: &[String],
        slot: SlotId,
        distance: usize,
    ) -> Option<(usize, usize)> {
        let (number, count) = (slot.get().to_string(), ids.len());
        let set = |node: usize, args: &[&str]| {
            text(&self.connect(node).call(&[&["CLUSTER", "SETSLOT", &number], args].concat()))
        };
        let is_owner =
            |node: &usize| set(*node, &["MIGRATING", &ids[(node + distance) % count]]) == "OK";
        let from = (0..count).find(is_owner)?;
        let to = (from + distance) % count;
        let ok = |reply: String| assert_eq!(reply, "OK", "slot {number} from {from} to {to}");
        ok(set(to, &["IMPORTING", &ids[from]]));
        let mut source = self.connect(from);
        loop {
            let RespValue::Array(keys) = source.call(&["CLUSTER", "GETKEYSINSLOT", &number, "5"])
            else {
                panic!("a list of keys")
            };
            if keys.is_empty() {
                break;
            }
            let keys: Vec<String> = keys.iter().map(text).collect();
            let port = self.port(to).to_string();
            let args = ["MIGRATE", "127.0.0.1", &port, "", "0", "50000", "KEYS"];
            let args: Vec<&str> = args.into_iter().chain(keys.iter().map(String::as_str)).collect();
            let reply = text(&source.call_when_ready(&args));
            assert!(reply == "OK" || reply == "NOKEY", "{reply}");
        }
        ok(set(to, &["NODE", &ids[to]]));
        ok(set(from, &["NODE", &ids[to]]));
        Some((from, to))
    }
}

/// A reply as text.
#[must_use]
pub fn text(value: &RespValue) -> String {
    match value {
        RespValue::Bulk(bytes) | RespValue::Simple(bytes) | RespValue::Error(bytes) => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        other => format!("{other:?}"),
    }
}

/// A cluster client that follows redirections.
#[derive(Debug)]
pub struct ClusterClient {
    seed: u16,
    conns: BTreeMap<u16, RawClient>,
    owners: BTreeMap<u16, u16>,
    /// Counts of `MOVED`, `ASK` and `TRYAGAIN` replies.
    pub redirects: [u32; 3],
}

impl ClusterClient {
    /// Creates a client from the port of one seed node.
    #[must_use]
    pub fn new(seed: u16) -> Self {
        Self { seed, conns: BTreeMap::new(), owners: BTreeMap::new(), redirects: [0; 3] }
    }

    fn connection(&mut self, port: u16) -> &mut RawClient {
        let connect = || RawClient::connect(SocketAddr::from(([127, 0, 0, 1], port)));
        self.conns.entry(port).or_insert_with(connect)
    }

    /// Runs `work` on a connection to the owner of `key`, and retries if it returns a redirection.
    ///
    /// # Panics
    /// If redirections continue until the timeout, or on any other error.
    pub fn with_owner<T>(
        &mut self,
        key: &str,
        mut work: impl FnMut(&mut RawClient) -> Result<T, RespValue>,
    ) -> T {
        let slot = SlotId::of(key.as_bytes()).get();
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        while Instant::now() < deadline {
            let port = *self.owners.get(&slot).unwrap_or(&self.seed);
            let line = match work(self.connection(port)) {
                Ok(done) => return done,
                Err(reply) => text(&reply),
            };
            match line.split([' ', ':']).next() {
                Some("MOVED") => {
                    let new_port = line.rsplit(':').next().and_then(|port| port.parse().ok());
                    self.owners.insert(slot, new_port.expect("MOVED names a port"));
                    self.redirects[0] += 1;
                }
                Some("TRYAGAIN" | "CLUSTERDOWN" | "LOADING") => {
                    self.redirects[2] += 1;
                    thread::sleep(Duration::from_millis(5));
                }
                _ => panic!("{key}: {line}"),
            }
        }
        panic!("{key} is redirected endlessly")
    }

    /// Sends a command to the owner of its key, which is the first argument.
    ///
    /// # Panics
    /// If redirections continue until the timeout.
    pub fn request(&mut self, args: &[&str]) -> RespValue {
        let slot = SlotId::of(args[1].as_bytes()).get();
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        let mut port = *self.owners.get(&slot).unwrap_or(&self.seed);
        let mut is_asking = false;
        while Instant::now() < deadline {
            let conn = self.connection(port);
            if is_asking {
                assert_eq!(text(&conn.call(&["ASKING"])), "OK");
            }
            let reply = conn.call(args);
            let RespValue::Error(line) = &reply else { return reply };
            let line = String::from_utf8_lossy(line).into_owned();
            let mut parts = line.split([' ', ':']);
            let (code, target_port) = (parts.next().unwrap_or_default(), parts.next_back());
            let target_port = target_port.and_then(|port| port.parse().ok());
            is_asking = code == "ASK";
            match (code, target_port) {
                ("MOVED", Some(new_port)) => {
                    self.owners.insert(slot, new_port);
                    port = new_port;
                    self.redirects[0] += 1;
                }
                ("ASK", Some(new_port)) => {
                    port = new_port;
                    self.redirects[1] += 1;
                }
                ("TRYAGAIN" | "CLUSTERDOWN" | "LOADING", _) => {
                    port = *self.owners.get(&slot).unwrap_or(&self.seed);
                    self.redirects[2] += 1;
                    thread::sleep(Duration::from_millis(5));
                }
                _ => return reply,
            }
        }
        panic!("{args:?} is redirected endlessly");
    }
}
