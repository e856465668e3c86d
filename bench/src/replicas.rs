//! `eagle-bench replicas`: the cost of replication for writers. An EagleDB primary in a cluster
//! replies once all replicas have the write. Valkey replies at once, or after WAIT.
//!
//! The primary runs on the server core. By default, its replicas share the load generator's core.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use fastrand::Rng;

use crate::client::{Client, info_field};
use crate::generator::{Generator, Goal};
use crate::handover::{self, Node};
use crate::measure::measure;
use crate::process::Core;
use crate::report::{Report, Table, median};
use crate::requests::{Requests, Workload};
use crate::server::{Dialect, Program, Server};
use crate::setup::Setup;

/// How long replicas may take to get in sync.
pub(crate) const FOLLOW_MAX: Duration = Duration::from_secs(60);
/// The range of cluster bus ports. The default, 10000 above the client port, may exceed the valid
/// range.
const BUS_PORTS: std::ops::Range<u16> = 15_000..30_000;

/// Arguments of `replicas`.
#[derive(clap::Args)]
pub(crate) struct Replicas {
    #[command(flatten)]
    setup: Setup,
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
    replica_core: Option<Core>,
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
struct Followed {
    primary: Node,
    /// The replicas run until this is dropped.
    replicas: Vec<Node>,
}

/// Measures all servers with each number of replicas.
pub(crate) fn run(arguments: &Replicas) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = Report::new("Replicas", setup.json.as_deref());
    setup.pin_generator()?;
    let programs = setup.programs()?;
    report.say(&setup.describe(&programs));
    let mut heads = vec!["server".to_owned(), "replicas".to_owned()];
    heads.extend(["SET us, p50", "p99"].map(str::to_owned));
    heads
        .extend(arguments.pipelines.iter().map(|pipeline| format!("K SET/s, pipeline {pipeline}")));
    let mut table = Table::new(&heads.iter().map(String::as_str).collect::<Vec<_>>());
    for program in &programs {
        for count in arguments.replicas.iter().copied() {
            let followed = start(arguments, program, count)?;
            let waits = match program.dialect {
                Dialect::Eagle { .. } => vec![false],
                _ if count == 0 => vec![false],
                _ => vec![false, true],
            };
            for waits in waits {
                let name = if waits { " with WAIT" } else { "" };
                let figures = write(arguments, &followed.primary.server, waits.then_some(count))?;
                let named = [format!("{}{name}", program.name), count.to_string()];
                table.row(named.into_iter().chain(figures).collect());
            }
        }
    }
    report.table("replicas", &table);
    let eagle = programs.iter().find(|program| matches!(program.dialect, Dialect::Eagle { .. }));
    if let Some(program) = eagle.filter(|_| arguments.handovers > 0) {
        let Followed { primary, replicas } = start(arguments, program, 2)?;
        let nodes = [primary].into_iter().chain(replicas).collect();
        let cores = [arguments.setup.server_core];
        report.table("handovers", &handover::measure(nodes, &cores, arguments.handovers)?);
    }
    report.finish()
}

/// Measures the write latency of one client, and the throughput of many.
fn write(arguments: &Replicas, server: &Server, waits: Option<usize>) -> Result<Vec<String>> {
    let mut rng = Rng::with_seed(7);
    let requests = match waits {
        Some(replicas) => Requests::set_and_wait(100_000, replicas),
        None => Workload::Set.requests(100_000, 64, &mut rng),
    };
    let goal = Goal::For(Duration::from_secs_f64(arguments.seconds));
    let mut one = Generator::connect(server.address, 1)?;
    let (mut middle, mut late) = (Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        one.run(&[&requests], 1, goal)?;
        let delays = one.take_delays();
        middle.push(delays.value_at_quantile(0.5) as f64 / 1000.0);
        late.push(delays.value_at_quantile(0.99) as f64 / 1000.0);
    }
    let mut figures = vec![format!("{:.0}", median(middle)), format!("{:.0}", median(late))];
    let mut many = Generator::connect(server.address, arguments.connections)?;
    for pipeline in arguments.pipelines.iter().copied() {
        let mut rates = Vec::new();
        for _ in 0..arguments.rounds {
            rates.push(measure(server, || many.run(&[&requests], pipeline, goal))?.rate / 1000.0);
        }
        figures.push(format!("{:.0}", median(rates)));
    }
    Ok(figures)
}

/// Starts a primary with replicas, and waits until they are in sync.
fn start(arguments: &Replicas, program: &Program, count: usize) -> Result<Followed> {
    let cores = [arguments.replica_core.unwrap_or(arguments.setup.generator_core)];
    let is_cluster = matches!(program.dialect, Dialect::Eagle { .. });
    let launch = |cores: &[Core]| -> Result<(Node, String)> {
        let mut program = program.clone();
        let bus = fastrand::u16(BUS_PORTS).to_string();
        if is_cluster {
            program
                .arguments
                .extend(["--cluster-enabled", "yes", "--cluster-port"].map(str::to_owned));
            program.arguments.push(bus.clone());
        }
        Ok((Node { server: Server::start(&program, cores)?, program }, bus))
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
        let mut follower = replica.server.client()?;
        if is_cluster {
            follower.expect_ok(&["CLUSTER", "MEET", &host, &port, &bus])?;
            let id = client.call(&["CLUSTER", "MYID"])?.text()?;
            follower.expect_ok(&["CLUSTER", "REPLICATE", &id])?;
        } else {
            follower.expect_ok(&["REPLICAOF", &host, &port])?;
        }
        replicas.push(replica);
    }
    let until = Instant::now() + FOLLOW_MAX;
    loop {
        let followers = if is_cluster {
            in_sync(&mut client)?
        } else {
            let info = client.call(&["INFO", "replication"])?.text()?;
            Some(info.matches("state=online").count())
        };
        if followers.unwrap_or(0) >= count {
            break;
        }
        ensure!(Instant::now() < until, "the replicas did not get in sync");
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(Followed { primary, replicas })
}

/// The number of in-sync replicas, if the server is the primary of a group.
pub(crate) fn in_sync(client: &mut Client) -> Result<Option<usize>> {
    let info = client.call(&["INFO", "replication"])?.text()?;
    Ok(info_field(&info, "eagle_replicas_in_sync").and_then(|count| count.parse().ok()))
}
