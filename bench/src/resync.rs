//! `eagle-bench resync`: how long a node of a failover group needs after `kill -9` until it is in
//! sync again, as a replica and as a former primary.
//!
//! The group has two nodes with pools, each on its own core, and a witness. A client overwrites
//! random keys at a fixed rate all the time, and follows the primary.

use std::{
    net::{SocketAddr, TcpListener},
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use fastrand::Rng;
use rustix::process::Signal;

use crate::client::{BlockingClient, Reply, info_field};
use crate::generator::LoadGenerator;
use crate::handover::FailoverNode;
use crate::measure::write_keys;
use crate::report::{BenchReport, ReportTable, median};
use crate::requests::RequestList;
use crate::server::{BenchServer, create_server_dir};
use crate::setup::{SetupArgs, target_dir};

/// How long any step may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long the load runs before each kill.
const WARM_UP: Duration = Duration::from_secs(1);
/// The writes that the client sends at once.
const PIPELINE: u32 = 100;
/// The range of client ports. Each cluster bus is 10000 above.
const PORTS: std::ops::Range<u16> = 11_000..21_000;

/// Arguments of `resync`.
#[derive(clap::Args)]
pub(crate) struct ResyncArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Where the servers' directories are created [default: cargo's target directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Keys
    #[arg(long, default_value_t = 2_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Bytes of a value
    #[arg(long, default_value_t = 1000)]
    value_bytes: usize,
    /// Writes per second
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// Milliseconds for which the other node takes writes alone before the restart
    #[arg(long, default_value_t = 1000)]
    down_ms: u64,
    /// Kills in each role
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// The outcome of one kill. Times are in milliseconds from the start of the process.
#[derive(Clone, Copy, serde::Serialize)]
struct ResyncResult {
    loaded_ms: f64,
    in_sync_ms: f64,
    /// The stream from the kill until then.
    missed_mb: f64,
    full_syncs: u64,
}

/// Kills each role several times.
pub(crate) fn run(arguments: &ResyncArgs) -> Result<()> {
    let mut report = BenchReport::new("In sync after a crash", arguments.setup.json.as_deref());
    let mut nodes = start_group(arguments)?;
    report.print_paragraph(&format!(
        "{} The second node is on the core of the load. {} keys of {} B, {} writes/s.",
        arguments.setup.describe(&[nodes[0].program.clone()]),
        arguments.keys,
        arguments.value_bytes,
        arguments.rate
    ));
    let primary = wait_for_primary(&nodes, 1)?;
    let mut generator = LoadGenerator::connect(nodes[primary].server.address, 8)?;
    let order: Vec<u32> = (0..arguments.keys).collect();
    write_keys(&mut generator, &order, |_| arguments.value_bytes, None, 64)?;
    let (addresses, should_stop) =
        ([0, 1].map(|at| nodes[at].server.address), AtomicBool::new(false));
    let rejoins = thread::scope(|scope| {
        scope.spawn(|| write_until_stopped(arguments, addresses, &should_stop));
        let rejoins = [false, true].map(|kills_primary| {
            let rounds = 0..arguments.rounds;
            rounds.map(|_| kill(arguments, &mut nodes, kills_primary)).collect::<Result<Vec<_>>>()
        });
        should_stop.store(true, Ordering::Relaxed);
        rejoins
    });
    let headers = ["killed", "MB missed", "loaded ms", "in sync ms", "slowest", "full syncs"];
    let mut table = ReportTable::new(&headers);
    for (role, rejoins) in ["replica", "primary"].into_iter().zip(rejoins) {
        let rejoins = rejoins?;
        let median_of = |metric: fn(&ResyncResult) -> f64| median(rejoins.iter().map(metric));
        let cells = [
            median_of(|rejoin| rejoin.missed_mb),
            median_of(|rejoin| rejoin.loaded_ms),
            median_of(|rejoin| rejoin.in_sync_ms),
            rejoins.iter().map(|rejoin| rejoin.in_sync_ms).fold(0.0, f64::max),
            rejoins.iter().map(|rejoin| rejoin.full_syncs as f64).sum(),
        ];
        table.row(
            [role.to_owned()].into_iter().chain(cells.map(|cell| format!("{cell:.0}"))).collect(),
        );
        report.add_json(role, serde_json::to_value(rejoins)?);
    }
    report.table("medians", &table);
    compare_digests(&nodes)?;
    report.print_paragraph("Both nodes have the same data.");
    for node in &mut nodes {
        // An orderly shutdown would sync data that is about to be deleted.
        node.server.stop_with(Signal::KILL, STEP_TIMEOUT)?;
    }
    report.finish()
}

/// Starts the two nodes with data, and then the witness.
fn start_group(arguments: &ResyncArgs) -> Result<Vec<FailoverNode>> {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let first = std::iter::repeat_with(|| fastrand::u16(PORTS))
        .take(1000)
        .find(|first| (*first..first + 3).all(|port| is_free(port) && is_free(port + 10_000)))
        .context("no free ports")?;
    let parent = arguments.dir.clone().map_or_else(target_dir, Ok)?;
    let options = "--pool file --failover-group bench --cluster-secret bench \
                   --cluster-node-timeout 2000 --enable-debug-command yes --cluster-join";
    let start = |at: u16| {
        let mut program = arguments.setup.eagledb(1)?;
        program.arguments.extend(options.split(' ').map(str::to_owned));
        program.arguments.extend((first..first + 3).map(|port| format!("127.0.0.1:{port}")));
        if at == 2 {
            program.arguments.extend(["--cluster-witness", "yes"].map(str::to_owned));
        }
        let (core, dir) =
            (arguments.setup.both_cores()[usize::from(at % 2)], create_server_dir(Some(&parent))?);
        Ok(FailoverNode {
            server: BenchServer::launch_at(&program, &[core], dir, first + at)?,
            program,
        })
    };
    let nodes = (0..3).map(start).collect();
    arguments.setup.pin_generator()?;
    nodes
}

fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Option<T>) -> Result<T> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        if let Some(found) = attempt() {
            return Ok(found);
        }
        ensure!(Instant::now() < deadline, "waited in vain until {what}");
        thread::sleep(POLL_INTERVAL);
    }
}

/// A number of `INFO`. `None` if the server does not reply, or lacks it.
fn info_number(server: &BenchServer, section: &str, name: &str) -> Option<u64> {
    let info = server.client().ok()?.call(&["INFO", section]).ok()?.text().ok()?;
    info_field(&info, name)?.parse().ok()
}

/// Waits for a primary with this many replicas in sync.
fn wait_for_primary(nodes: &[FailoverNode], in_sync: u64) -> Result<usize> {
    let has_them = |at: &usize| {
        info_number(&nodes[*at].server, "replication", "eagle_replicas_in_sync") == Some(in_sync)
    };
    wait_for(&format!("a primary has {in_sync} replicas in sync"), || (0..2).find(has_them))
}

fn kill(
    arguments: &ResyncArgs,
    nodes: &mut [FailoverNode],
    kills_primary: bool,
) -> Result<ResyncResult> {
    wait_for_primary(nodes, 1)?;
    thread::sleep(WARM_UP);
    let victim = wait_for_primary(nodes, 1)? ^ usize::from(!kills_primary);
    let number = |nodes: &[FailoverNode], at: usize, section, name| {
        info_number(&nodes[at].server, section, name).with_context(|| format!("no {name} in INFO"))
    };
    let offset = number(nodes, 1 - victim, "replication", "master_repl_offset")?;
    nodes[victim].server.stop_with(Signal::KILL, STEP_TIMEOUT)?;
    wait_for_primary(nodes, 0)?;
    thread::sleep(Duration::from_millis(arguments.down_ms));
    let (FailoverNode { server, program }, started) = (&mut nodes[victim], Instant::now());
    server.relaunch(program, &[arguments.setup.both_cores()[victim]])?;
    wait_for("it has loaded", || {
        info_number(server, "persistence", "loading").filter(|is| *is == 0)
    })?;
    let loaded_ms = started.elapsed().as_secs_f64() * 1e3;
    wait_for_primary(nodes, 1)?;
    let in_sync_ms = started.elapsed().as_secs_f64() * 1e3;
    let missed =
        number(nodes, 1 - victim, "replication", "master_repl_offset")?.saturating_sub(offset);
    let full_syncs = number(nodes, victim, "replication", "eagle_link_copies")?;
    let rejoin = ResyncResult { loaded_ms, in_sync_ms, missed_mb: missed as f64 / 1e6, full_syncs };
    eprintln!("{}", serde_json::to_string(&rejoin)?);
    Ok(rejoin)
}

/// Overwrites random keys with values of varying length. After an error it tries the other node.
fn write_until_stopped(arguments: &ResyncArgs, nodes: [SocketAddr; 2], should_stop: &AtomicBool) {
    let interval = Duration::from_secs(PIPELINE.into()) / arguments.rate;
    let (mut rng, mut node, mut client) = (Rng::with_seed(7), 0, None);
    while !should_stop.load(Ordering::Relaxed) {
        let started = Instant::now();
        let keys: Vec<u32> = (0..PIPELINE).map(|_| rng.u32(..arguments.keys)).collect();
        let extra_bytes = rng.usize(1..16);
        let requests = RequestList::set(&keys, |_| arguments.value_bytes + extra_bytes, None);
        let write = |mut client: BlockingClient| {
            client.send(requests.bytes()).ok()?;
            keys.iter().all(|_| matches!(client.reply(), Ok(Reply::Simple(_)))).then_some(client)
        };
        client = client.or_else(|| BlockingClient::connect(nodes[node]).ok()).and_then(write);
        node ^= usize::from(client.is_none());
        thread::sleep(interval.saturating_sub(started.elapsed()));
    }
}

fn compare_digests(nodes: &[FailoverNode]) -> Result<()> {
    wait_for_primary(nodes, 1)?;
    let mut clients = [nodes[0].server.client()?, nodes[1].server.client()?];
    clients.iter_mut().try_for_each(|client| client.send(b"DEBUG DIGEST\r\n"))?;
    let digests = [clients[0].reply()?.text()?, clients[1].reply()?.text()?];
    ensure!(digests[0] == digests[1], "the nodes have different data: {digests:?}");
    Ok(())
}
