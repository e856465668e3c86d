//! A failover group of real processes.

use std::{
    net::SocketAddr,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

pub(super) use eagle_tests::cluster::LONG_TIMEOUT;
use eagle_tests::{
    hosts::VirtualHosts,
    process::{ServerProcess, eagledb_path, run_eagledb},
    volume::TestVolume,
};
use tempfile::TempDir;

pub(super) use crate::group_network::{Connection, GroupNetwork, PATIENCE, show, words};

/// The shortest `cluster-node-timeout`. On a busy machine it causes failovers at any time.
pub(super) const SHORT_TIMEOUT: [&str; 2] = ["--cluster-node-timeout", "1000"];

/// Three nodes with the same `cluster-join`.
pub(super) struct TestGroup {
    pub(super) network: GroupNetwork,
    pub(super) dirs: Vec<Arc<TempDir>>,
    /// The `cluster-secret` of the nodes that start. Without one, `network.login` is that of the
    /// subcommands too.
    pub(super) secret: &'static str,
    /// The further options of each node.
    pub(super) options: Vec<Vec<String>>,
    processes: Vec<Option<ServerProcess>>,
    /// If a test adds these, they have the data, and `dirs` only the logs.
    pub(super) volumes: Vec<TestVolume>,
}

impl TestGroup {
    /// A group whose nodes have not started. They have 2, 3 and 2 shards.
    pub(super) fn new(options: &[&str], hosts: Option<VirtualHosts>) -> Self {
        let with_shards = |shards| {
            ["--shards", shards].iter().chain(options).map(|&arg| arg.to_owned()).collect()
        };
        Self {
            network: GroupNetwork::new(3, hosts),
            dirs: (0..3).map(|_| new_dir()).collect(),
            secret: "secret",
            options: ["2", "3", "2"].map(with_shards).into(),
            processes: (0..3).map(|_| None).collect(),
            volumes: Vec::new(),
        }
    }

    /// A group whose replicas are in sync.
    pub(super) fn formed(options: &[&str]) -> Self {
        let mut group = Self::new(options, None);
        (0..3).for_each(|node| group.start(node));
        group.wait_for_replicas(2);
        group.wait_for_voters();
        group
    }

    pub(super) fn start(&mut self, node: usize) {
        assert!(self.try_start(node, &self.arguments(node)), "node {node} does not start");
        if self.network.login.is_some() {
            // Without a login, `NOAUTH` hides that the node is still loading.
            let has_loaded = || (!self.call(node, "PING").starts_with("LOADING")).then_some(());
            self.wait_for("the end of loading", has_loaded);
        }
    }

    /// Starts nodes that wait for each other before they listen.
    pub(super) fn start_all(&mut self) {
        let (network, dirs) = (&self.network, &self.dirs);
        self.processes = thread::scope(|scope| {
            let starts = [0, 1, 2].map(|node| {
                let (args, volume) = (self.arguments(node), self.volumes.get(node));
                scope
                    .spawn(move || network.start(node, &eagledb_path(), &dirs[node], volume, &args))
            });
            starts.map(|start| start.join().expect("it starts")).into()
        });
    }

    fn arguments(&self, node: usize) -> Vec<String> {
        let mut args = words(&format!("--failover-group main --cluster-secret {}", self.secret));
        args.push("--cluster-join".to_owned());
        args.extend(self.network.nodes.iter().map(SocketAddr::to_string));
        args.extend(self.options[node].clone());
        args
    }

    /// Starts a node with only these options. Returns false if it exits.
    pub(super) fn try_start(&mut self, node: usize, args: &[String]) -> bool {
        let (dir, volume) = (&self.dirs[node], self.volumes.get(node));
        self.processes[node] = self.network.start(node, &eagledb_path(), dir, volume, args);
        self.processes[node].is_some()
    }

    /// Ends a node with `KILL` or `TERM`, and waits for that.
    pub(super) fn stop(&mut self, node: usize, signal: &str) {
        self.signal(node, signal);
        let mut process = self.processes[node].take().expect("it runs");
        assert!(process.wait(PATIENCE).is_some(), "node {node} does not stop\n{}", self.logs());
    }

    /// Kills all nodes at once.
    pub(super) fn kill_all(&mut self) {
        ServerProcess::kill_all(self.processes.iter_mut().flatten());
        self.processes.fill_with(|| None);
    }

    pub(super) fn signal(&self, node: usize, signal: &str) {
        self.processes[node].as_ref().expect("it runs").signal(signal);
    }

    pub(super) fn pid(&self, node: usize) -> u32 {
        self.processes[node].as_ref().expect("it runs").pid()
    }

    /// Gives a stopped node an empty directory.
    pub(super) fn lose_disk(&mut self, node: usize) {
        self.dirs[node] = new_dir();
    }

    pub(super) fn connect(&self, node: usize) -> Connection {
        self.network.connect(node, PATIENCE).expect("the node listens")
    }

    /// A node's reply to a command, as text.
    pub(super) fn call(&self, node: usize, command: &str) -> String {
        self.connect(node).text(command)
    }

    /// Waits until a node's reply to a command contains this text.
    pub(super) fn wait_for_reply(&self, node: usize, command: &str, expected: &str) {
        self.wait_for(&format!("'{expected}' for {command} at node {node}"), || {
            self.call(node, command).contains(expected).then_some(())
        });
    }

    /// The output of `eagle-node cluster status` for a node.
    pub(super) fn status(&self, node: usize) -> String {
        let port = self.network.nodes[node].port().to_string();
        let mut args = vec!["cluster", "status", "--port", &port, "--cluster-secret", self.secret];
        if let Some(login) = self.network.login.filter(|_| self.secret.is_empty()) {
            let [_, user, password] = login.split(' ').collect::<Vec<_>>()[..] else { panic!() };
            args.extend(["--user", user, "-a", password]);
        }
        let tls = self.options[node].windows(2).filter(|pair| pair[0].starts_with("--tls-"));
        args.extend(tls.flatten().map(String::as_str));
        self.network.on_host(node, || run_eagledb(&args).1)
    }

    /// Waits until each node knows that the group has three nodes, which all vote.
    pub(super) fn wait_for_voters(&self) {
        for node in 0..3 {
            self.wait_for("three voters", || {
                let status = self.status(node);
                let has_three = status.matches(" votes ").count() == 3;
                (has_three && !status.contains(" learns ")).then_some(())
            });
        }
        // The change of voters has two steps. A later entry commits only after both.
        let script = format!("SCRIPT LOAD return({})", fastrand::u32(2..));
        self.wait_for("a later entry", || (self.call(0, &script).len() == 40).then_some(()));
    }

    /// Waits for a primary with this many replicas in sync, and returns it.
    pub(super) fn wait_for_replicas(&self, count: usize) -> usize {
        self.wait_for(&format!("a primary with {count} replicas in sync"), || {
            let (node, mut primary) = self.network.connect_to_primary(Duration::from_secs(2))?;
            let info = primary.text("INFO replication");
            let fields = ["eagle_replicas_in_sync", "connected_slaves"];
            let has_all = fields.iter().all(|name| info.contains(&format!("{name}:{count}\r")));
            // A replica that awaits a full sync is about to leave the in-sync set.
            (has_all && info.matches("state=online").count() == count).then_some(node)
        })
    }

    /// Sends `FAILOVER` until the target has taken over. `login` is sent first on each connection.
    pub(super) fn fail_over(&self, [from, to]: [usize; 2], login: &str) {
        let failover = format!("FAILOVER TO 127.0.0.1 {}", self.network.nodes[to].port());
        let call = |node, command| self.connect(node).pipeline(&[words(login), words(command)]);
        self.wait_for("the handover", || {
            call(from, &failover);
            call(to, "ROLE").filter(|role| show(role).starts_with("master"))
        });
    }

    /// Runs a command on the primary, and repeats it if the primary changes meanwhile. Returns the
    /// primary and its reply.
    pub(super) fn on_primary(&self, command: &str) -> (usize, String) {
        self.wait_for(&format!("a reply to {command}"), || {
            let (node, mut primary) = self.network.connect_to_primary(Duration::from_secs(2))?;
            let reply = primary.text(command);
            let is_refused = ["(closed)", "READONLY", "MASTERDOWN", "LOADING"];
            (!is_refused.iter().any(|start| reply.starts_with(start))).then_some((node, reply))
        })
    }

    pub(super) fn wait_for<T>(&self, what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(result) = attempt() {
                return result;
            }
            assert!(Instant::now() < deadline, "waited in vain for {what}\n{}", self.logs());
            thread::sleep(Duration::from_millis(50));
        }
    }

    pub(super) fn log(&self, node: usize) -> String {
        std::fs::read_to_string(self.dirs[node].path().join("log")).unwrap_or_default()
    }

    /// The end of each node's log.
    pub(super) fn logs(&self) -> String {
        let tail = |node| {
            let log = self.log(node);
            let lines: Vec<&str> = log.lines().collect();
            format!("node {node}:\n{}\n", lines[lines.len().saturating_sub(40)..].join("\n"))
        };
        (0..3).map(tail).collect()
    }
}

fn new_dir() -> Arc<TempDir> {
    Arc::new(TempDir::new().expect("a directory"))
}
