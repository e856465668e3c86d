//! Measures the write pause during a planned failover: by `CLUSTER FAILOVER`, or before the primary
//! shuts down. One client writes continuously. Like a client library, it follows redirects, and
//! tries another node when its connection closes. [`group`] does the same for a failover group.

pub(crate) mod group;

use std::{
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::client::{BlockingClient, Reply};
use crate::process::CpuId;
use crate::replicas::{SYNC_TIMEOUT, in_sync_replicas};
use crate::report::{ReportTable, median};
use crate::server::{BenchServer, ServerProgram};

/// How long a node may take to shut down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the client writes before and after.
const WRITE_PERIOD: Duration = Duration::from_millis(500);
/// The client's delay before it tries another node, once it has tried each.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// The state that the writer thread shares with the main thread.
struct WriterState {
    /// The addresses of the nodes.
    nodes: Mutex<Vec<SocketAddr>>,
    /// The longest time between two acknowledged writes.
    pause: Mutex<Duration>,
    /// The number of acknowledged writes.
    writes: AtomicU64,
    should_stop: AtomicBool,
}

impl WriterState {
    fn new(nodes: &[FailoverNode]) -> Self {
        Self {
            nodes: Mutex::new(nodes.iter().map(|node| node.server.address).collect()),
            pause: Mutex::default(),
            writes: AtomicU64::new(0),
            should_stop: AtomicBool::new(false),
        }
    }
}

fn lock<T>(of: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    of.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Writes until it is told to stop.
fn write_until_stopped(state: &WriterState) {
    let (mut client, mut next, mut failures, mut last) = (None, 0, 0, Instant::now());
    while !state.should_stop.load(Ordering::Relaxed) {
        let Some(connected) = &mut client else {
            let nodes = lock(&state.nodes).clone();
            failures += 1;
            if failures > nodes.len() {
                thread::sleep(RETRY_DELAY);
            }
            client = BlockingClient::connect(nodes[next % nodes.len()]).ok();
            next += 1;
            continue;
        };
        match connected.call(&["SET", "key", "value"]) {
            Ok(Reply::Simple(_)) => {
                let mut pause = lock(&state.pause);
                *pause = last.elapsed().max(*pause);
                (failures, last) = (0, Instant::now());
                state.writes.fetch_add(1, Ordering::Release);
            }
            Ok(Reply::Error(line)) if line.starts_with("MOVED ") => {
                let address = line.rsplit(' ').next().and_then(|address| address.parse().ok());
                client =
                    address.and_then(|address: SocketAddr| BlockingClient::connect(address).ok());
            }
            _ => client = None,
        }
    }
}

/// A node of the cluster, and how to start it.
pub(crate) struct FailoverNode {
    pub(crate) server: BenchServer,
    pub(crate) program: ServerProgram,
}

fn wait_for_primary(nodes: &[FailoverNode], count: usize) -> Result<usize> {
    let until = Instant::now() + SYNC_TIMEOUT;
    loop {
        for (at, node) in nodes.iter().enumerate() {
            // A former primary of a failover group closes its clients' connections.
            let in_sync = in_sync_replicas(&mut node.server.client()?);
            if in_sync.is_ok_and(|in_sync| in_sync == Some(count)) {
                return Ok(at);
            }
        }
        ensure!(Instant::now() < until, "not all replicas are in sync");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Fails over `rounds` times in each way, and returns the write pauses in milliseconds.
pub(crate) fn measure(
    mut nodes: Vec<FailoverNode>,
    cores: &[CpuId],
    rounds: usize,
) -> Result<ReportTable> {
    let mut table =
        ReportTable::new(&["another node takes over", "ms without a write, p50", "most"]);
    let (count, state) = (nodes.len() - 1, WriterState::new(&nodes));
    thread::scope(|scope| {
        scope.spawn(|| write_until_stopped(&state));
        let mut measure = || -> Result<()> {
            for (name, shuts_down) in
                [("CLUSTER FAILOVER", false), ("the primary ends (SIGTERM)", true)]
            {
                let mut pauses = Vec::new();
                for _ in 0..rounds {
                    let old = wait_for_primary(&nodes, count)?;
                    thread::sleep(WRITE_PERIOD);
                    *lock(&state.pause) = Duration::ZERO;
                    if shuts_down {
                        nodes[old].server.stop_with(Signal::TERM, SHUTDOWN_TIMEOUT)?;
                    } else {
                        let candidate = &nodes[(old + 1) % nodes.len()].server;
                        candidate.client()?.expect_ok(&["CLUSTER", "FAILOVER"])?;
                    }
                    thread::sleep(WRITE_PERIOD);
                    pauses.push(lock(&state.pause).as_secs_f64() * 1000.0);
                    if shuts_down {
                        let (dir, program) = (nodes[old].server.data_dir(), &nodes[old].program);
                        nodes[old].server = BenchServer::start_in(program, cores, dir)?;
                        lock(&state.nodes)[old] = nodes[old].server.address;
                    }
                }
                let longest = pauses.iter().copied().fold(0.0, f64::max);
                let cells = [median(pauses), longest].map(|pause| format!("{pause:.0}"));
                table.row([name.to_owned()].into_iter().chain(cells).collect());
            }
            Ok(())
        };
        let measured = measure();
        state.should_stop.store(true, Ordering::Relaxed);
        measured
    })
    .context("another node takes over")?;
    Ok(table)
}
