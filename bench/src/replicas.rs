//! `eagle-bench replicas`: the cost of replication for writers. An EagleDB primary in a cluster
//! replies once all replicas have the write. Valkey replies at once, or after WAIT.
//!
//! The primary runs on the server core. By default, its replicas share the load generator's core.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use fastrand::Rng;

use crate::client::{BlockingClient, info_field};
use crate::generator::{LoadGenerator, StopCondition};
use crate::handover::{self, FailoverNode};
use crate::measure::measure;
use crate::process::CpuId;
use crate::report::{BenchReport, ReportTable, median};
use crate::requests::{RequestList, WorkloadKind};
use crate::server::{BenchServer, FlagDialect, ServerProgram};
use crate::setup::SetupArgs;

/// How long replicas may take to get in sync.
pub(crate) const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
/// The range of cluster bus ports. The default, 10000 above the client port, may exceed the valid
/// range.
const BUS_PORTS: std::ops::Range<u16> = 15_000..30_000;

/// Arguments of `replicas`.
#[derive(clap::Args)]
pub(crate) struct ReplicasArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Numbers of replicas
    #[arg(long, value_delimiter = ',', default_value = "0,1,2")]
    replicas: Vec<usize>,
    /// Requests in flight on each connection
    #[arg(long, value_delimiter = ',', default_value = "1,16")]
    pipelines: Vec<usize>,
    /// Connections that write; latency is measured with one
    #[arg(long, default_value_t = 50)]
    connections: usize,
    /// The core that replicas run on [default: the core of the load]
    #[arg(long)]
    replica_core: Option<CpuId>,
    /// Let all servers persist their data: EagleDB in its pool, a peer in its AOF
    #[arg(long)]
    persistent: bool,
    /// Also measure EagleDB with a continuous backup to a temporary folder
    #[arg(long)]
    backup: bool,
    /// Seconds per round
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// Rounds per measurement
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Planned EagleDB failovers of each kind; 0 skips this test
    #[arg(long, default_value_t = 10)]
    handovers: usize,
}

/// A primary and its replicas.
struct ReplicaSet {
    primary: FailoverNode,
    /// The replicas run until this is dropped.
    replicas: Vec<FailoverNode>,
}

/// Measures all servers with each number of replicas.
pub(crate) fn run(arguments: &ReplicasArgs) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = BenchReport::new("Replicas", setup.json.as_deref());
    setup.pin_generator()?;
    let programs = setup.programs()?;
    report.print_paragraph(&setup.describe(&programs));
    let mut headers = vec!["server".to_owned(), "replicas".to_owned()];
    headers.extend(["SET us, p50", "p99"].map(str::to_owned));
    headers
        .extend(arguments.pipelines.iter().map(|pipeline| format!("K SET/s, pipeline {pipeline}")));
    headers.extend(["last pipeline, CPU us: primary", "a replica", "all"].map(str::to_owned));
    let mut table = ReportTable::new(&headers.iter().map(String::as_str).collect::<Vec<_>>());
    for program in &programs {
        for count in arguments.replicas.iter().copied() {
            let replica_set = start(arguments, program, count)?;
            let waits = match program.dialect {
                FlagDialect::Eagle { .. } => vec![false],
                _ if count == 0 => vec![false],
                _ => vec![false, true],
            };
            for waits in waits {
                let name = if waits { " with WAIT" } else { "" };
                let cells = measure_writes(arguments, &replica_set, waits.then_some(count))?;
                let named = [format!("{}{name}", program.name), count.to_string()];
                table.row(named.into_iter().chain(cells).collect());
            }
        }
    }
    let eagle =
        programs.iter().find(|program| matches!(program.dialect, FlagDialect::Eagle { .. }));
    if let Some(program) = eagle.filter(|_| arguments.backup) {
        let named = [format!("{} with a backup", program.name), "0".to_owned()];
        table.row(named.into_iter().chain(measure_backup(arguments, program)?).collect());
    }
    report.table("replicas", &table);
    if let Some(program) = eagle.filter(|_| arguments.handovers > 0) {
        let ReplicaSet { primary, replicas } = start(arguments, program, 2)?;
        let nodes = [primary].into_iter().chain(replicas).collect();
        let cores = [arguments.setup.server_core];
        report.table("handovers", &handover::measure(nodes, &cores, arguments.handovers)?);
    }
    report.finish()
}

/// Measures a primary without replicas, whose CPU time includes the backup's threads.
fn measure_backup(arguments: &ReplicasArgs, program: &ServerProgram) -> Result<Vec<String>> {
    let (store, mut program) = (tempfile::tempdir()?, program.clone());
    program.arguments.extend(["--backup-url".to_owned(), store.path().display().to_string()]);
    let set = start(arguments, &program, 0)?;
    let (mut client, until) = (set.primary.server.client()?, Instant::now() + SYNC_TIMEOUT);
    while !client.call(&["INFO", "persistence"])?.text()?.contains("eagle_backup_state:ok") {
        ensure!(Instant::now() < until, "the backup did not start");
        std::thread::sleep(Duration::from_millis(50));
    }
    let cells = measure_writes(arguments, &set, None)?;
    ensure!(
        !set.primary.server.output().contains("of the backup ends"),
        "the backup has missed writes"
    );
    Ok(cells)
}

/// Measures the write latency of one client, and the throughput and CPU time of many.
fn measure_writes(
    arguments: &ReplicasArgs,
    set: &ReplicaSet,
    waits: Option<usize>,
) -> Result<Vec<String>> {
    let server = &set.primary.server;
    let replica_seconds =
        || set.replicas.iter().map(|node| node.server.cpu_seconds()).sum::<Result<f64>>();
    let mut rng = Rng::with_seed(7);
    let requests = match waits {
        Some(replicas) => RequestList::set_and_wait(100_000, replicas),
        None => WorkloadKind::Set.requests(100_000, 64, &mut rng),
    };
    let goal = StopCondition::For(Duration::from_secs_f64(arguments.seconds));
    let mut one = LoadGenerator::connect(server.address, 1)?;
    let (mut p50, mut p99) = (Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        one.run(&requests, 1, goal)?;
        let delays = one.take_latencies();
        p50.push(delays.value_at_quantile(0.5) as f64 / 1000.0);
        p99.push(delays.value_at_quantile(0.99) as f64 / 1000.0);
    }
    let mut cells = vec![format!("{:.0}", median(p50)), format!("{:.0}", median(p99))];
    let mut many = LoadGenerator::connect(server.address, arguments.connections)?;
    let mut cpu_us = Vec::new();
    for pipeline in arguments.pipelines.iter().copied() {
        let mut rates = Vec::new();
        cpu_us.clear();
        for _ in 0..arguments.rounds {
            let (before, mut count) = (replica_seconds()?, 0);
            let load = || many.run(&requests, pipeline, goal).inspect(|run| count = run.requests);
            let measured = measure(server, load)?;
            // Replicas that no reply has waited for may lag.
            let mut client = server.client()?;
            client.expect_ok(&["SET", "last", "1"])?;
            client.call(&["WAIT", &set.replicas.len().to_string(), "0"])?;
            rates.push(measured.rate / 1000.0);
            cpu_us.push((measured.cpu_us, (replica_seconds()? - before) * 1e6 / count as f64));
        }
        cells.push(format!("{:.0}", median(rates)));
    }
    let (primary_us, replicas_us): (Vec<f64>, Vec<f64>) = cpu_us.into_iter().unzip();
    let (primary_us, replicas_us) = (median(primary_us), median(replicas_us));
    let each_us = replicas_us / set.replicas.len().max(1) as f64;
    cells.extend([primary_us, each_us, primary_us + replicas_us].map(|us| format!("{us:.2}")));
    Ok(cells)
}

/// Starts a primary with replicas, and waits until they are in sync.
fn start(arguments: &ReplicasArgs, program: &ServerProgram, count: usize) -> Result<ReplicaSet> {
    let cores = [arguments.replica_core.unwrap_or(arguments.setup.generator_core)];
    let is_cluster = matches!(program.dialect, FlagDialect::Eagle { .. });
    let launch = |cores: &[CpuId]| -> Result<(FailoverNode, String)> {
        let mut program = program.clone();
        let bus = fastrand::u16(BUS_PORTS).to_string();
        if arguments.persistent {
            let options = if is_cluster { ["--pool", "file"] } else { ["--appendonly", "yes"] };
            program.arguments.extend(options.map(str::to_owned));
        }
        if is_cluster {
            program
                .arguments
                .extend(["--cluster-enabled", "yes", "--cluster-port"].map(str::to_owned));
            program.arguments.push(bus.clone());
        }
        Ok((FailoverNode { server: BenchServer::start(&program, cores)?, program }, bus))
    };
    let (primary, bus) = launch(&[arguments.setup.server_core])?;
    let mut client = primary.server.client()?;
    if is_cluster {
        client.expect_ok(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"])?;
    }
    let address = primary.server.address;
    let (host, port) = (address.ip().to_string(), address.port().to_string());
    let mut replicas = Vec::new();
    for _ in 0..count {
        let (replica, _) = launch(&cores)?;
        let mut replica_client = replica.server.client()?;
        if is_cluster {
            replica_client.expect_ok(&["CLUSTER", "MEET", &host, &port, &bus])?;
            let id = client.call(&["CLUSTER", "MYID"])?.text()?;
            replica_client.expect_ok(&["CLUSTER", "REPLICATE", &id])?;
        } else {
            replica_client.expect_ok(&["REPLICAOF", &host, &port])?;
        }
        replicas.push(replica);
    }
    let until = Instant::now() + SYNC_TIMEOUT;
    loop {
        let synced = if is_cluster {
            in_sync_replicas(&mut client)?
        } else {
            let info = client.call(&["INFO", "replication"])?.text()?;
            Some(info.matches("state=online").count())
        };
        if synced.unwrap_or(0) >= count {
            break;
        }
        ensure!(Instant::now() < until, "the replicas did not get in sync");
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(ReplicaSet { primary, replicas })
}

/// The number of in-sync replicas, if the server is the primary of a group.
pub(crate) fn in_sync_replicas(client: &mut BlockingClient) -> Result<Option<usize>> {
    let info = client.call(&["INFO", "replication"])?.text()?;
    Ok(info_field(&info, "eagle_replicas_in_sync").and_then(|count| count.parse().ok()))
}
