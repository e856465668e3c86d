//! The cluster under fault injection: an EagleDB or Valkey primary with two replicas. Each node,
//! and the clients, get their own network namespace if this machine allows it.
//!
//! ```text
//!  clients ─┬─ node 0   primary ─┐
//!           ├─ node 1   replica ─┼─ links between nodes can be cut, in both directions or in one
//!           ├─ node 2   replica ─┤
//!           └─ 3, 4     Valkey only elects a replica if a majority of three primaries agrees
//! ```

use std::{
    env, fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::Value;
use eagle_tests::{
    cluster::{PATIENCE, text},
    hosts::Hosts,
    ports::free_port,
    process::{Process, eagledb_path},
    wire::encode,
};
use tempfile::TempDir;

/// `cluster-node-timeout` in milliseconds.
const TIMEOUT_MS: &str = "1500";
/// The number of nodes in the group, which come first.
pub(super) const GROUP: usize = 3;

/// The server implementation under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    EagleDb,
    Valkey,
}

/// The nodes' addresses, and the network that clients reach them on.
#[derive(Clone, Debug)]
pub(super) struct Places {
    hosts: Option<Arc<Hosts>>,
    pub(super) nodes: Vec<SocketAddr>,
}

/// A cluster to inject faults into. See the [module](self).
pub(super) struct Ground {
    server: Server,
    pub(super) places: Places,
    buses: Vec<u16>,
    folders: Vec<Arc<TempDir>>,
    /// Earlier copies of the directories.
    backups: Vec<TempDir>,
    /// Extra options for each node.
    options: &'static [&'static str],
    nodes: Vec<Process>,
}

/// Sends requests on a new connection and returns the last reply, or `None` after a short timeout.
pub(super) fn ask(node: SocketAddr, requests: &[&[&str]]) -> Option<Value> {
    let mut stream = TcpStream::connect_timeout(&node, Duration::from_millis(300)).ok()?;
    stream.set_read_timeout(Some(Duration::from_millis(1000))).ok()?;
    for words in requests {
        let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
        stream.write_all(&encode(&words)).ok()?;
    }
    let (mut received, mut chunk, mut left) = (Vec::new(), [0; 64 << 10], requests.len());
    loop {
        match stream.read(&mut chunk) {
            Ok(read @ 1..) => received.extend_from_slice(&chunk[..read]),
            _ => return None,
        }
        while let Ok(Some((value, len))) = Value::parse(&received) {
            received.drain(..len);
            left -= 1;
            if left == 0 {
                return Some(value);
            }
        }
    }
}

/// Copies the contents of a directory. Pools stay sparse.
fn copy_files(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(status.expect("cp runs").success());
}

impl Places {
    /// Runs `task` in the clients' network namespace.
    pub(super) fn as_client<T: Send>(&self, task: impl FnOnce() -> T + Send) -> T {
        match &self.hosts {
            Some(hosts) => hosts.on(self.nodes.len(), task),
            None => task(),
        }
    }
}

impl Ground {
    /// Starts a cluster. Returns `None` if the server is not installed.
    pub(super) fn start(server: Server) -> Option<Self> {
        if server == Server::Valkey && env::var_os("EAGLE_VALKEY9_BIN").is_none() {
            return None;
        }
        let count = if server == Server::Valkey { GROUP + 2 } else { GROUP };
        let ground = Self::launch(server, count, &[]);
        ground.form();
        Some(ground)
    }

    /// Starts two primaries with half of the slots each. The nodes 2 and 3 are their replicas.
    pub(super) fn two_groups() -> Self {
        let options = &["--shards", "2", "--enable-debug-command", "yes"];
        let ground = Self::launch(Server::EagleDb, 4, options);
        ground.meet();
        for (node, [first, last]) in [["0", "8191"], ["8192", "16383"]].into_iter().enumerate() {
            ground.insist(node, &["CLUSTER", "ADDSLOTSRANGE", first, last]);
            let id = text(&ground.ask(node, &["CLUSTER", "MYID"]).expect("a name"));
            ground.insist(node + 2, &["CLUSTER", "REPLICATE", &id]);
        }
        ground
    }

    /// Starts nodes that have not met yet.
    fn launch(server: Server, count: usize, options: &'static [&'static str]) -> Self {
        let hosts = Hosts::new(count + 1).map(Arc::new);
        if let Err(why) = &hosts {
            println!("no link is cut: {why}");
        }
        let hosts = hosts.ok();
        let place = |node: usize| match &hosts {
            Some(hosts) => format!("{}:7000", hosts.address(node)).parse().expect("an address"),
            None => SocketAddr::from(([127, 0, 0, 1], free_port())),
        };
        let nodes: Vec<SocketAddr> = (0..count).map(place).collect();
        let bus = |_| if hosts.is_some() { 17_000 } else { free_port() };
        let buses = (0..count).map(bus).collect();
        let folders = (0..count).map(|_| Arc::new(TempDir::new().expect("a directory"))).collect();
        let places = Places { hosts, nodes };
        let backups = (0..count).map(|_| TempDir::new().expect("a directory")).collect();
        let nodes = Vec::new();
        let mut ground = Self { server, places, buses, folders, backups, options, nodes };
        for node in 0..count {
            let process = ground.run(node);
            ground.nodes.push(process);
        }
        ground
    }

    /// Whether links can be cut.
    pub(super) fn has_links(&self) -> bool {
        self.places.hosts.is_some()
    }

    fn run(&self, node: usize) -> Process {
        let (place, bus) = (self.places.nodes[node], self.buses[node].to_string());
        let own = place.ip().to_string();
        let mut words = vec!["--cluster-enabled", "yes", "--protected-mode", "no"];
        words.extend(["--cluster-port", &bus, "--cluster-node-timeout", TIMEOUT_MS]);
        if self.has_links() {
            words.extend(["--bind", "127.0.0.1", &own]);
        }
        let path = match self.server {
            Server::EagleDb => {
                words.extend(["--shards", "1", "--cluster-secret", "a secret of this test"]);
                eagledb_path()
            }
            Server::Valkey => {
                words.extend(["--save", "", "--appendonly", "no"]);
                words.extend(["--cluster-replica-validity-factor", "0"]);
                // Replicas stay in their group, and start a full sync immediately.
                words.extend(["--cluster-allow-replica-migration", "no"]);
                words.extend(["--repl-diskless-sync-delay", "0"]);
                PathBuf::from(env::var_os("EAGLE_VALKEY9_BIN").expect("checked earlier"))
            }
        };
        words.extend(self.options);
        let folder = &self.folders[node];
        let start = || Process::start_at(&path, folder, place.port(), &[], &words);
        match &self.places.hosts {
            Some(hosts) => hosts.on(node, start),
            None => start(),
        }
        .expect("it starts")
    }

    fn meet(&self) {
        for node in 1..self.nodes.len() {
            let place = self.places.nodes[0];
            let (host, port) = (place.ip().to_string(), place.port().to_string());
            let bus = self.buses[0].to_string();
            self.insist(node, &["CLUSTER", "MEET", &host, &port, &bus]);
        }
    }

    /// The first node gets the slots, and the next two replicate it. The others get one slot each.
    fn form(&self) {
        self.meet();
        let last = 16_383 - (self.nodes.len() - GROUP);
        self.insist(0, &["CLUSTER", "ADDSLOTSRANGE", "0", &last.to_string()]);
        for node in GROUP..self.nodes.len() {
            self.insist(node, &["CLUSTER", "ADDSLOTS", &(last + 1 + node - GROUP).to_string()]);
        }
        let id = text(&self.ask(0, &["CLUSTER", "MYID"]).expect("a name"));
        for node in 1..GROUP {
            // The ID is unknown until the nodes have met.
            self.insist(node, &["CLUSTER", "REPLICATE", &id]);
        }
        self.wait_until("not all replicas are in sync", || self.is_whole(0));
    }

    pub(super) fn ask(&self, node: usize, words: &[&str]) -> Option<Value> {
        let place = self.places.nodes[node];
        self.places.as_client(|| ask(place, &[words]))
    }

    fn insist(&self, node: usize, words: &[&str]) {
        self.wait_until(&words.join(" "), || {
            self.ask(node, words) == Some(Value::Simple(b"OK".to_vec()))
        });
    }

    pub(super) fn wait_until(&self, what: &str, mut is_so: impl FnMut() -> bool) {
        let until = Instant::now() + PATIENCE;
        while !is_so() {
            assert!(Instant::now() <= until, "{what}: {}", self.logs());
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// The logs of all nodes.
    pub(super) fn logs(&self) -> String {
        self.nodes.iter().map(Process::log).collect::<Vec<_>>().join("\n-----\n")
    }

    /// Waits until a node of the group other than `old` accepts writes, and returns it.
    pub(super) fn primary(&self, old: Option<usize>) -> usize {
        let mut found = None;
        self.wait_until("no node serves", || {
            found = (0..GROUP).filter(|node| Some(*node) != old).find(|node| {
                self.ask(*node, &["SET", "{b}probe", "1"]) == Some(Value::Simple(b"OK".to_vec()))
            });
            found.is_some()
        });
        found.expect("just found")
    }

    /// Whether both replicas are in sync with this primary.
    pub(super) fn is_whole(&self, primary: usize) -> bool {
        let info = self.ask(primary, &["INFO", "replication"]).map(|reply| text(&reply));
        let info = info.unwrap_or_default();
        match self.server {
            Server::EagleDb => info.contains("eagle_replicas_in_sync:2"),
            Server::Valkey => info.matches("state=online").count() == 2,
        }
    }

    pub(super) fn signal(&mut self, node: usize, name: &str) {
        self.nodes[node].signal(name);
        if matches!(name, "KILL" | "TERM") {
            self.nodes[node].wait(PATIENCE).expect("it ends");
        }
    }

    /// Deletes the pools of a stopped node. It keeps its cluster membership.
    pub(super) fn empty(&self, node: usize) {
        for file in fs::read_dir(self.folders[node].path()).expect("a directory") {
            let path = file.expect("a file").path();
            if path.extension().is_some_and(|name| name == "pool") {
                fs::remove_file(path).expect("it is removed");
            }
        }
    }

    /// Copies the directory of a node, as a disk snapshot would.
    pub(super) fn back_up(&mut self, node: usize) {
        self.signal(node, "STOP");
        copy_files(self.folders[node].path(), self.backups[node].path());
        self.signal(node, "CONT");
    }

    /// Deletes all files of a stopped node, and optionally restores its backup.
    pub(super) fn replace_folder(&self, node: usize, restores: bool) {
        let folder = self.folders[node].path();
        fs::remove_dir_all(folder).and_then(|()| fs::create_dir(folder)).expect("it is emptied");
        if restores {
            copy_files(self.backups[node].path(), folder);
        }
    }

    /// Starts a stopped node.
    pub(super) fn begin_again(&mut self, node: usize) {
        self.nodes[node] = self.run(node);
    }

    /// Partitions a node from all others, or heals the partition, in one direction or both. Clients
    /// still reach it.
    pub(super) fn cut(&self, node: usize, [sends, hears]: [bool; 2], is_whole: bool) {
        let hosts = self.places.hosts.as_ref().expect("checked earlier");
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            if sends {
                hosts.way([node, other], is_whole);
            }
            if hears {
                hosts.way([other, node], is_whole);
            }
        }
    }
}
