//! Clients of two nodes that follow redirects and record the latency of each request.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use fastrand::Rng;
use hdrhistogram::Histogram;

use super::data::MigrationDataset;
use crate::client::{BlockingClient, Reply};

/// One request in this many increments a counter, to detect lost or duplicated writes.
const INCR_ONE_IN: u64 = 8;
/// How long a request may keep being redirected.
const REDIRECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The latencies and redirects that clients observed.
pub(super) struct TrafficStats {
    /// Microseconds from when a request was due until its reply.
    pub(super) delays: Histogram<u64>,
    /// Requests that were redirected.
    pub(super) redirects: u64,
}

impl TrafficStats {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { delays: Histogram::new(3)?, redirects: 0 })
    }

    pub(super) fn add(&mut self, other: &Self) -> Result<()> {
        self.redirects += other.redirects;
        Ok(self.delays.add(&other.delays)?)
    }

    /// The latency at this quantile, in milliseconds.
    pub(super) fn ms(&self, quantile: f64) -> f64 {
        self.delays.value_at_quantile(quantile) as f64 / 1000.0
    }
}

/// A client that follows cluster redirects.
pub(super) struct RedirectingClient {
    nodes: [SocketAddr; 2],
    clients: [BlockingClient; 2],
    /// The last known owner of the keys.
    owner: usize,
    number: usize,
    counted: i64,
    rng: Rng,
}

impl RedirectingClient {
    pub(super) fn connect(nodes: [SocketAddr; 2], number: usize) -> Result<Self> {
        let clients = [BlockingClient::connect(nodes[0])?, BlockingClient::connect(nodes[1])?];
        let rng = Rng::with_seed(number as u64);
        Ok(Self { nodes, clients, owner: 0, number, counted: 0, rng })
    }

    /// Sends `rate` requests per second until stopped.
    fn run_traffic(
        &mut self,
        data: &MigrationDataset,
        rate: f64,
        should_stop: &AtomicBool,
    ) -> Result<TrafficStats> {
        let (mut stats, started) = (TrafficStats::new()?, Instant::now());
        for turn in 0_u64.. {
            let due = started + Duration::from_secs_f64(turn as f64 / rate);
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if should_stop.load(Ordering::Acquire) {
                break;
            }
            if turn % INCR_ONE_IN == 0 {
                let args = ["INCR".to_owned(), data.key_name("counter", self.number)];
                self.counted += 1;
                let reply = self.send_request(&args, &mut stats)?;
                ensure!(reply == Reply::Integer(self.counted), "{args:?}: {reply:?}");
            } else {
                let args = data.random_request(self.rng.usize(..data.keys), &mut self.rng);
                let reply = self.send_request(&args, &mut stats)?;
                let is_missing = matches!(&reply, Reply::Bulk(None) | Reply::Error(_));
                ensure!(!is_missing, "{args:?}: {reply:?}");
            }
            stats.delays.record(due.elapsed().as_micros() as u64)?;
        }
        Ok(stats)
    }

    fn send_request(&mut self, args: &[String], stats: &mut TrafficStats) -> Result<Reply> {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let until = Instant::now() + REDIRECT_TIMEOUT;
        let (mut at, mut is_asking) = (self.owner, false);
        while Instant::now() < until {
            if is_asking {
                self.clients[at].expect_ok(&["ASKING"])?;
            }
            let reply = self.clients[at].call(&args)?;
            let Reply::Error(line) = &reply else { return Ok(reply) };
            stats.redirects += 1;
            is_asking = line.starts_with("ASK ");
            if is_asking || line.starts_with("MOVED ") {
                let port = line.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
                let redirect_target = self.nodes.iter().position(|node| Some(node.port()) == port);
                at = redirect_target.unwrap_or(1 - at);
                self.owner = if is_asking { self.owner } else { at };
            } else if line.starts_with("TRYAGAIN") || line.starts_with("CLUSTERDOWN") {
                at = self.owner;
                thread::sleep(Duration::from_millis(1));
            } else {
                return Ok(reply);
            }
        }
        bail!("{args:?} keeps being redirected")
    }
}

/// Runs client traffic during `work`. Returns the clients' statistics and the result of `work`.
pub(super) fn with_traffic<T>(
    clients: &mut [RedirectingClient],
    data: &MigrationDataset,
    rate: f64,
    work: impl FnOnce() -> Result<T>,
) -> Result<(TrafficStats, T)> {
    let (should_stop, per_client) = (&AtomicBool::new(false), rate / clients.len() as f64);
    thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .map(|client| scope.spawn(move || client.run_traffic(data, per_client, should_stop)))
            .collect();
        let done = work();
        should_stop.store(true, Ordering::Release);
        let mut all = TrafficStats::new()?;
        for thread in threads {
            all.add(&thread.join().expect("a client does not panic")?)?;
        }
        Ok((all, done?))
    })
}
