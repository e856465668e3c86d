//! Test clusters of local server processes, managed with redis-cli, and a client that follows
//! redirections.

use std::{
    collections::BTreeMap,
    io::Write as _,
    net::SocketAddr,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_shard::slot::SlotId;

use crate::{
    ports::free_port,
    process::{Process, eagledb_path, run_eagledb},
    wire::Wire,
};

/// How long nodes may take to converge on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// A server process in cluster mode.
#[derive(Debug)]
pub struct Node {
    /// The server.
    pub process: Process,
    /// The cluster bus port.
    pub bus: u16,
    arguments: Vec<String>,
}

impl Node {
    /// Starts a node that has not joined a cluster.
    #[must_use]
    pub fn start(arguments: &[&str]) -> Self {
        let bus = free_port();
        let port = bus.to_string();
        let words = [&["--cluster-enabled", "yes", "--cluster-port", &port], arguments].concat();
        let process = Process::eagledb(&words);
        Self { process, bus, arguments: words.into_iter().map(str::to_owned).collect() }
    }

    /// Stops the node with a signal, and restarts it with the same ports and directory.
    ///
    /// # Panics
    /// If it does not stop or does not start.
    pub fn restart(&mut self, signal: &str) {
        self.process.signal(signal);
        assert!(self.process.wait(PATIENCE).is_some(), "{}", self.process.log());
        self.begin_again();
    }

    /// Starts a stopped node with the same ports and directory.
    ///
    /// # Panics
    /// If it does not start.
    pub fn begin_again(&mut self) {
        let (port, folder) = (self.process.port(), self.process.folder());
        let words: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        self.process = Process::start_at(&eagledb_path(), &folder, port, &[], &words)
            .unwrap_or_else(|| panic!("{}", self.process.log()));
    }

    /// The output of `eagle-node cluster status`.
    #[must_use]
    pub fn status(&self) -> String {
        let bus = self.bus.to_string();
        run_eagledb(&["cluster", "status", "--cluster-enabled", "yes", "--cluster-port", &bus]).1
    }

    /// Opens a connection to the node.
    #[must_use]
    pub fn wire(&self) -> Wire {
        Wire::connect(self.process.address())
    }

    /// A field of `CLUSTER INFO`, named without the `cluster_` prefix.
    #[must_use]
    pub fn info(&self, field: &str) -> String {
        let all = text(&self.wire().text(&["CLUSTER", "INFO"]));
        let line = all.lines().find_map(|line| line.strip_prefix(&format!("cluster_{field}:")));
        line.unwrap_or_default().to_owned()
    }
}

/// Nodes of one cluster.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes.
    pub nodes: Vec<Node>,
}

impl Cluster {
    /// Starts nodes that do not know each other yet.
    #[must_use]
    pub fn start(count: usize, arguments: &[&str]) -> Self {
        Self { nodes: (0..count).map(|_| Node::start(arguments)).collect() }
    }

    /// Creates a cluster from the first `count` nodes with redis-cli.
    ///
    /// # Panics
    /// If redis-cli fails.
    pub fn create(&self, count: usize) {
        let nodes = (0..count).map(|node| self.place(node));
        let nodes: Vec<String> = nodes.collect();
        let words: Vec<&str> = nodes.iter().map(String::as_str).collect();
        let said = self.manage("create", &words);
        assert!(said.contains("[OK] All 16384 slots covered."), "{said}");
    }

    /// Creates a cluster from all nodes with redis-cli, with `replicas` replicas per primary.
    ///
    /// # Panics
    /// If redis-cli fails.
    pub fn create_with_replicas(&self, replicas: usize) {
        let nodes: Vec<String> = (0..self.nodes.len()).map(|node| self.place(node)).collect();
        let count = replicas.to_string();
        let words = nodes.iter().map(String::as_str).chain(["--cluster-replicas", &count]);
        let said = self.manage("create", &words.collect::<Vec<_>>());
        let all = format!("{replicas} additional replica(s)");
        assert!(said.contains("[OK] All 16384 slots covered.") && said.contains(&all), "{said}");
    }

    /// Runs `redis-cli --cluster` and returns its output.
    ///
    /// # Panics
    /// If redis-cli fails.
    #[must_use]
    pub fn manage(&self, what: &str, words: &[&str]) -> String {
        let mut command = Command::new("timeout");
        command.args(["120", "redis-cli", "--cluster", what]).args(words).arg("--cluster-yes");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("redis-cli is installed");
        // It may still prompt. Otherwise it may already have exited.
        let _ = child.stdin.take().expect("a pipe").write_all(b"yes\n");
        let output = child.wait_with_output().expect("it ends");
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "redis-cli --cluster {what} {words:?}: {said}");
        said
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
    pub fn place(&self, node: usize) -> String {
        format!("{}@{}", self.address(node), self.nodes[node].bus)
    }

    /// Opens a connection to a node.
    #[must_use]
    pub fn wire(&self, node: usize) -> Wire {
        self.nodes[node].wire()
    }

    /// A field of a node's `INFO`.
    #[must_use]
    pub fn field(&self, node: usize, name: &str) -> String {
        let all = text(&self.wire(node).text(&["INFO", "everything"]));
        let line = all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.unwrap_or_default().to_owned()
    }

    /// Whether a node is a replica whose link to its primary is up.
    #[must_use]
    pub fn follows(&self, node: usize) -> bool {
        self.field(node, "master_link_status") == "up"
    }

    /// The node ID.
    #[must_use]
    pub fn id(&self, node: usize) -> String {
        text(&self.wire(node).text(&["CLUSTER", "MYID"]))
    }

    /// How many keys each node has.
    ///
    /// # Panics
    /// If `DBSIZE` fails on a node.
    #[must_use]
    pub fn sizes(&self) -> Vec<i64> {
        let size = |node| match self.wire(node).text(&["DBSIZE"]) {
            Value::Integer(size) => size,
            other => panic!("DBSIZE: {other:?}"),
        };
        (0..self.nodes.len()).map(size).collect()
    }

    /// Migrates a slot as redis-cli does, to the node `by` indexes after its owner. Returns the old
    /// and the new owner, or `None` if the nodes do not agree on the owner yet.
    ///
    /// # Panics
    /// If a node returns an error.
    #[must_use]
    pub fn move_slot(&self, ids: &[String], slot: SlotId, by: usize) -> Option<(usize, usize)> {
        let (number, count) = (slot.get().to_string(), ids.len());
        let set = |node: usize, words: &[&str]| {
            text(&self.wire(node).text(&[&["CLUSTER", "SETSLOT", &number], words].concat()))
        };
        let is_owner = |node: &usize| set(*node, &["MIGRATING", &ids[(node + by) % count]]) == "OK";
        let from = (0..count).find(is_owner)?;
        let to = (from + by) % count;
        let ok = |reply: String| assert_eq!(reply, "OK", "slot {number} from {from} to {to}");
        ok(set(to, &["IMPORTING", &ids[from]]));
        let mut source = self.wire(from);
        loop {
            let Value::Array(keys) = source.text(&["CLUSTER", "GETKEYSINSLOT", &number, "5"])
            else {
                panic!("a list of keys")
            };
            if keys.is_empty() {
                break;
            }
            let keys: Vec<String> = keys.iter().map(text).collect();
            let port = self.port(to).to_string();
            let words = ["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "KEYS"];
            let words: Vec<&str> =
                words.into_iter().chain(keys.iter().map(String::as_str)).collect();
            let reply = text(&source.text(&words));
            assert!(reply == "OK" || reply == "NOKEY", "{reply}");
        }
        ok(set(to, &["NODE", &ids[to]]));
        ok(set(from, &["NODE", &ids[to]]));
        Some((from, to))
    }
}

/// A reply as text.
#[must_use]
pub fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) | Value::Simple(bytes) | Value::Error(bytes) => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        other => format!("{other:?}"),
    }
}

/// A cluster client that follows redirections.
#[derive(Debug)]
pub struct ClusterClient {
    seed: u16,
    wires: BTreeMap<u16, Wire>,
    owners: BTreeMap<u16, u16>,
    /// Counts of `MOVED`, `ASK` and `TRYAGAIN` replies.
    pub sent_on: [u32; 3],
}

impl ClusterClient {
    /// Creates a client from the port of one seed node.
    #[must_use]
    pub fn new(seed: u16) -> Self {
        Self { seed, wires: BTreeMap::new(), owners: BTreeMap::new(), sent_on: [0; 3] }
    }

    fn wire(&mut self, port: u16) -> &mut Wire {
        let connect = || Wire::connect(SocketAddr::from(([127, 0, 0, 1], port)));
        self.wires.entry(port).or_insert_with(connect)
    }

    /// Runs `work` on a connection to the owner of `key`, and retries if it returns a redirection.
    ///
    /// # Panics
    /// If redirections continue until the timeout, or on any other error.
    pub fn at_owner<T>(
        &mut self,
        key: &str,
        mut work: impl FnMut(&mut Wire) -> Result<T, Value>,
    ) -> T {
        let slot = SlotId::of(key.as_bytes()).get();
        let until = Instant::now() + PATIENCE;
        while Instant::now() < until {
            let port = *self.owners.get(&slot).unwrap_or(&self.seed);
            let line = match work(self.wire(port)) {
                Ok(done) => return done,
                Err(reply) => text(&reply),
            };
            match line.split([' ', ':']).next() {
                Some("MOVED") => {
                    let there = line.rsplit(':').next().and_then(|port| port.parse().ok());
                    self.owners.insert(slot, there.expect("MOVED names a port"));
                    self.sent_on[0] += 1;
                }
                Some("TRYAGAIN" | "CLUSTERDOWN") => {
                    self.sent_on[2] += 1;
                    thread::sleep(Duration::from_millis(1));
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
    pub fn ask(&mut self, words: &[&str]) -> Value {
        let slot = SlotId::of(words[1].as_bytes()).get();
        let until = Instant::now() + PATIENCE;
        let mut port = *self.owners.get(&slot).unwrap_or(&self.seed);
        let mut is_asking = false;
        while Instant::now() < until {
            let wire = self.wire(port);
            if is_asking {
                assert_eq!(text(&wire.text(&["ASKING"])), "OK");
            }
            let reply = wire.text(words);
            let Value::Error(line) = &reply else { return reply };
            let line = String::from_utf8_lossy(line).into_owned();
            let mut parts = line.split([' ', ':']);
            let (code, place) = (parts.next().unwrap_or_default(), parts.next_back());
            let place = place.and_then(|port| port.parse().ok());
            is_asking = code == "ASK";
            match (code, place) {
                ("MOVED", Some(there)) => {
                    self.owners.insert(slot, there);
                    port = there;
                    self.sent_on[0] += 1;
                }
                ("ASK", Some(there)) => {
                    port = there;
                    self.sent_on[1] += 1;
                }
                ("TRYAGAIN" | "CLUSTERDOWN", _) => {
                    port = *self.owners.get(&slot).unwrap_or(&self.seed);
                    self.sent_on[2] += 1;
                    thread::sleep(Duration::from_millis(1));
                }
                _ => return reply,
            }
        }
        panic!("{words:?} is redirected endlessly");
    }
}
