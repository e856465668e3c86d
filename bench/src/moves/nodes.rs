//! The cluster for migration benchmarks: two primaries.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::client::{BlockingClient, Reply};
use crate::process::CpuId;
use crate::server::{BenchServer, ServerProgram};

/// How long nodes may take to agree, and a migration to start.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);
/// The range for cluster bus ports. The default, 10000 above the client port, may exceed 65535.
const BUS_PORTS: std::ops::Range<u16> = 15_000..30_000;

/// A node of the cluster.
pub(super) struct BenchNode {
    pub(super) server: BenchServer,
    /// Its cluster bus port.
    bus: String,
    /// Its node ID.
    pub(super) id: String,
}

impl BenchNode {
    fn start(program: &ServerProgram, core: CpuId) -> Result<Self> {
        let (mut program, bus) = (program.clone(), fastrand::u16(BUS_PORTS).to_string());
        let args = ["--cluster-enabled", "yes", "--cluster-port", &bus];
        program.arguments.extend(args.map(str::to_owned));
        let server = BenchServer::start(&program, &[core])?;
        let id = server.client()?.call(&["CLUSTER", "MYID"])?.text()?;
        Ok(Self { server, bus, id })
    }

    /// Whether the node serves a key.
    pub(super) fn serves(&self, key: &str) -> Result<bool> {
        Ok(matches!(self.server.client()?.call(&["EXISTS", key])?, Reply::Integer(_)))
    }

    /// Whether the node supports migrating whole slots.
    pub(super) fn supports_slot_migration(&self) -> Result<bool> {
        let reply = self.server.client()?.call(&["CLUSTER", "GETSLOTMIGRATIONS"])?;
        Ok(!matches!(reply, Reply::Error(_)))
    }
}

/// Starts a node on each core, and forms a cluster in which each has half of the slots.
pub(super) fn start(program: &ServerProgram, cores: [CpuId; 2]) -> Result<Vec<BenchNode>> {
    let nodes = cores.into_iter().map(|core| BenchNode::start(program, core));
    let nodes: Vec<BenchNode> = nodes.collect::<Result<_>>()?;
    let first = nodes[0].server.address;
    let (host, port) = (first.ip().to_string(), first.port().to_string());
    for (node, [first, last]) in nodes.iter().zip([["0", "8191"], ["8192", "16383"]]) {
        node.server.client()?.expect_ok(&["CLUSTER", "ADDSLOTSRANGE", first, last])?;
    }
    let meet = ["CLUSTER", "MEET", &host, &port, &nodes[0].bus];
    retry_until_ok(&mut nodes[1].server.client()?, &meet)?;
    let (until, known) = (Instant::now() + CLUSTER_TIMEOUT, format!("known_nodes:{}", nodes.len()));
    for node in &nodes {
        let mut client = node.server.client()?;
        loop {
            let info = client.call(&["CLUSTER", "INFO"])?.text()?;
            if info.contains("cluster_state:ok") && info.contains(&known) {
                break;
            }
            ensure!(Instant::now() < until, "the nodes did not form a cluster:\n{info}");
            thread::sleep(Duration::from_millis(50));
        }
    }
    Ok(nodes)
}

/// Retries while the node returns an error: it may still be cleaning up after the last migration.
pub(super) fn retry_until_ok(client: &mut BlockingClient, args: &[&str]) -> Result<()> {
    let started = Instant::now();
    while let Reply::Error(line) = client.call(args)? {
        ensure!(started.elapsed() < CLUSTER_TIMEOUT, "{}: {line}", args.join(" "));
        thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
