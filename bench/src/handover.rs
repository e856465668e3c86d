//! Measures the write pause during a planned failover: by `CLUSTER FAILOVER`, or before the primary
//! shuts down. One client writes continuously. Like a client library, it follows redirects, and
//! tries another node when its connection closes.

use std::{
    net::SocketAddr,
    sync::{
        Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::client::{Client, Reply};
use crate::process::Core;
use crate::replicas::{FOLLOW_MAX, in_sync};
use crate::report::{Table, median};
use crate::server::{Program, Server};

/// How long a node may take to shut down.
const END_MAX: Duration = Duration::from_secs(20);
/// How long the client writes before and after.
const WRITES: Duration = Duration::from_millis(500);

/// The state that the writer thread shares with the main thread.
struct Writing {
    /// The addresses of the nodes.
    nodes: Mutex<Vec<SocketAddr>>,
    /// The longest time between two acknowledged writes.
    pause: Mutex<Duration>,
    is_over: AtomicBool,
}

fn lock<T>(of: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    of.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// Writes until it is told to stop.
fn write(writing: &Writing) {
    let (mut client, mut next, mut last) = (None, 0, Instant::now());
    while !writing.is_over.load(Ordering::Relaxed) {
        let Some(connected) = &mut client else {
            let nodes = lock(&writing.nodes).clone();
            client = Client::connect(nodes[next % nodes.len()]).ok();
            next += 1;
            continue;
        };
        match connected.call(&["SET", "key", "value"]) {
            Ok(Reply::Simple(_)) => {
                let mut pause = lock(&writing.pause);
                *pause = last.elapsed().max(*pause);
                last = Instant::now();
            }
            Ok(Reply::Error(line)) if line.starts_with("MOVED ") => {
                let place = line.rsplit(' ').next().and_then(|place| place.parse().ok());
                client = place.and_then(|place: SocketAddr| Client::connect(place).ok());
            }
            _ => client = None,
        }
    }
}

/// A node of the cluster, and how to start it.
pub(crate) struct Node {
    pub(crate) server: Server,
    pub(crate) program: Program,
}

fn primary(nodes: &[Node], count: usize) -> Result<usize> {
    let until = Instant::now() + FOLLOW_MAX;
    loop {
        for (at, node) in nodes.iter().enumerate() {
            if in_sync(&mut node.server.client()?)? == Some(count) {
                return Ok(at);
            }
        }
        ensure!(Instant::now() < until, "not all replicas are in sync");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Fails over `rounds` times in each way, and returns the write pauses in milliseconds.
pub(crate) fn measure(mut nodes: Vec<Node>, cores: &[Core], rounds: usize) -> Result<Table> {
    let mut table = Table::new(&["another node takes over", "ms without a write, p50", "most"]);
    let (count, places) = (nodes.len() - 1, nodes.iter().map(|node| node.server.address));
    let writing = Writing {
        nodes: Mutex::new(places.collect()),
        pause: Mutex::default(),
        is_over: AtomicBool::new(false),
    };
    thread::scope(|scope| {
        scope.spawn(|| write(&writing));
        let mut measure = || -> Result<()> {
            for (name, ends) in [("CLUSTER FAILOVER", false), ("the primary ends (SIGTERM)", true)]
            {
                let mut pauses = Vec::new();
                for _ in 0..rounds {
                    let old = primary(&nodes, count)?;
                    thread::sleep(WRITES);
                    *lock(&writing.pause) = Duration::ZERO;
                    if ends {
                        nodes[old].server.end(Signal::TERM, END_MAX)?;
                    } else {
                        let heir = &nodes[(old + 1) % nodes.len()].server;
                        heir.client()?.expect_ok(&["CLUSTER", "FAILOVER"])?;
                    }
                    thread::sleep(WRITES);
                    pauses.push(lock(&writing.pause).as_secs_f64() * 1000.0);
                    if ends {
                        let (folder, program) = (nodes[old].server.folder(), &nodes[old].program);
                        nodes[old].server = Server::start_in(program, cores, folder)?;
                        lock(&writing.nodes)[old] = nodes[old].server.address;
                    }
                }
                let most = pauses.iter().copied().fold(0.0, f64::max);
                let figures = [median(pauses), most].map(|pause| format!("{pause:.0}"));
                table.row([name.to_owned()].into_iter().chain(figures).collect());
            }
            Ok(())
        };
        let measured = measure();
        writing.is_over.store(true, Ordering::Relaxed);
        measured
    })
    .context("another node takes over")?;
    Ok(table)
}
