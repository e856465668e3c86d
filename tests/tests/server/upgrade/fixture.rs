//! A deployment whose nodes may run different programs.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use eagle_node::release::FeatureVersion;
use eagle_tests::{
    cluster::LONG_TIMEOUT,
    process::{ServerProcess, run_eagledb},
    wait::{wait_for, wait_until},
};
use serde_json::Value as Json;
use tempfile::TempDir;

use crate::{
    convergence::workload::WriteWorkload,
    group_network::{GroupNetwork, PATIENCE, info_field, words},
};

/// The feature version before the newest.
pub(crate) fn previous_version() -> FeatureVersion {
    (FeatureVersion::NEWEST.get() - 1).to_string().parse().expect("a version")
}

/// Random writes from the whole command table, except those that take other clients' keys away.
pub(super) fn random_writes() -> WriteWorkload {
    let excluded = ["flushall", "flushdb", "swapdb", "migrate"];
    let mut writes = WriteWorkload::new(1, 0, |spec| !excluded.contains(&spec.name));
    writes.keeps_indexes = true;
    writes
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeploymentKind {
    /// A server, its replica, and a replica of that one.
    Standalone,
    /// A failover group of three.
    Group,
    /// Two primaries, 0 and 1, with the replicas 2 and 3.
    Cluster,
}

pub(super) struct TestDeployment {
    pub(super) kind: DeploymentKind,
    pub(super) network: GroupNetwork,
    pub(super) dirs: Vec<Arc<TempDir>>,
    /// The `requirepass` of the nodes that start and of the subcommands. It may be empty.
    pub(super) password: &'static str,
    processes: Vec<Option<ServerProcess>>,
}

impl TestDeployment {
    /// Forms a deployment. With a `version`, its directories begin with that feature version.
    pub(super) fn form(
        kind: DeploymentKind,
        program: &Path,
        version: Option<FeatureVersion>,
    ) -> Self {
        Self::form_with_login(kind, program, version, None)
    }

    /// The same with the password of an `AUTH` command.
    pub(super) fn form_with_login(
        kind: DeploymentKind,
        program: &Path,
        version: Option<FeatureVersion>,
        login: Option<&'static str>,
    ) -> Self {
        let count = if kind == DeploymentKind::Cluster { 4 } else { 3 };
        let mut this = Self {
            kind,
            network: GroupNetwork { login, ..GroupNetwork::new(count, None) },
            password: login.map_or("", |login| &login["AUTH ".len()..]),
            dirs: (0..count).map(|_| new_dir(version)).collect(),
            processes: (0..count).map(|_| None).collect(),
        };
        this.nodes().for_each(|node| assert!(this.start(node, program)));
        if kind != DeploymentKind::Standalone {
            for node in this.nodes() {
                wait_until("the nodes have joined", || {
                    let status = this.tool(node, ["cluster", "status", "--json"]).1;
                    let status: Json = serde_json::from_str(&status).unwrap_or_default();
                    status["voters"].as_array().is_some_and(|voters| voters.len() >= 3)
                        && status["topology"]["nodes"].as_object().map(|all| all.len())
                            == Some(count)
                });
            }
        }
        if kind == DeploymentKind::Cluster {
            for (primary, slots) in [(0, "0 8191"), (1, "8192 16383")] {
                this.await_reply(primary, &format!("CLUSTER ADDSLOTSRANGE {slots}"), "OK");
                let id = this.call(primary, "CLUSTER MYID");
                this.await_reply(primary + 2, &format!("CLUSTER REPLICATE {id}"), "OK");
            }
        }
        this.await_replicas();
        this
    }

    pub(super) fn nodes(&self) -> std::ops::Range<usize> {
        0..self.dirs.len()
    }

    pub(super) fn port(&self, node: usize) -> String {
        self.network.nodes[node].port().to_string()
    }

    /// Returns false if the node exits.
    pub(super) fn start(&mut self, node: usize, program: &Path) -> bool {
        let seeds: String = self.network.nodes.iter().map(|at| format!(" {at}")).collect();
        let role = match self.kind {
            DeploymentKind::Standalone if node == 0 => String::new(),
            DeploymentKind::Standalone => format!(" --replicaof 127.0.0.1 {}", self.port(node - 1)),
            DeploymentKind::Group => format!(" --failover-group main --cluster-join{seeds}"),
            DeploymentKind::Cluster => format!(" --cluster-enabled yes --cluster-join{seeds}"),
        };
        let mut args =
            words(&format!("--shards {} {}{role}", 2 + node % 2, LONG_TIMEOUT.join(" ")));
        if !self.password.is_empty() {
            args.extend(["--requirepass", self.password].map(str::to_owned));
        }
        self.processes[node] = self.network.start(node, program, &self.dirs[node], None, &args);
        self.processes[node].is_some()
    }

    pub(super) fn stop(&mut self, node: usize, signal: &str) {
        let mut process = self.processes[node].take().expect("it runs");
        process.signal(signal);
        assert!(process.wait(PATIENCE).is_some(), "node {node} does not stop");
    }

    /// Restarts a node, and waits until all replicas are in sync again.
    pub(super) fn restart(&mut self, node: usize, signal: &str, program: &Path) {
        self.stop(node, signal);
        assert!(self.start(node, program), "{} refuses node {node}", program.display());
        self.await_replicas();
    }

    pub(super) fn call(&self, node: usize, command: &str) -> String {
        self.network.connect(node, PATIENCE).expect("the node listens").text(command)
    }

    #[track_caller]
    fn await_reply(&self, node: usize, command: &str, expected: &str) {
        wait_for(|| match self.call(node, command) {
            reply if reply.contains(expected) => Ok(()),
            reply => Err(format!("node {node}: {reply}")),
        });
    }

    pub(super) fn info(&self, node: usize, field: &str) -> String {
        info_field(&self.call(node, "INFO"), field).to_owned()
    }

    pub(super) fn is_primary(&self, node: usize) -> bool {
        self.info(node, "role") == "master"
    }

    /// Each kind has two replicas.
    #[track_caller]
    pub(super) fn await_replicas(&self) {
        wait_until("both replicas are in sync", || {
            let linked = self.nodes().filter(|node| self.info(*node, "master_link_status") == "up");
            let in_sync = self.nodes().filter(|node| self.is_primary(*node)).map(|node| {
                self.info(node, "eagle_replicas_in_sync").parse::<usize>().unwrap_or_default()
            });
            linked.count() == 2
                && (self.kind == DeploymentKind::Standalone || in_sync.sum::<usize>() == 2)
        });
    }

    #[track_caller]
    pub(super) fn await_feature_version(&self, version: FeatureVersion) {
        let line = format!("eagle_feature_version:{version}\r");
        self.nodes().for_each(|node| self.await_reply(node, "INFO server", &line));
    }

    /// Runs a subcommand of `eagle-node` for a node. Returns its exit code and its output.
    pub(super) fn tool<const N: usize>(&self, node: usize, words: [&str; N]) -> (i32, String) {
        let options = ["--port", &self.port(node), "--requirepass", self.password];
        run_eagledb(&[&words[..], &options].concat())
    }

    /// Runs `upgrade finalize` until it has this result, because a stall makes a node unreachable.
    #[track_caller]
    pub(super) fn finalize(&self, node: usize, code: i32, text: &str) {
        wait_for(|| {
            let result = self.tool(node, ["upgrade", "finalize"]);
            assert!(result.0 != 0 || code == 0, "it must refuse: {}", result.1);
            if result.0 == code && result.1.contains(text) { Ok(()) } else { Err(result.1) }
        });
    }

    pub(super) fn log(&self, node: usize) -> String {
        fs::read_to_string(self.dirs[node].path().join("log")).unwrap_or_default()
    }
}

pub(super) fn feature_file(dir: &TempDir) -> PathBuf {
    dir.path().join("eagle.features")
}

/// A directory without data.
pub(super) fn new_dir(version: Option<FeatureVersion>) -> Arc<TempDir> {
    let dir = TempDir::new().expect("a directory");
    if let Some(version) = version {
        fs::write(feature_file(&dir), version.to_string()).expect("a file");
    }
    Arc::new(dir)
}
