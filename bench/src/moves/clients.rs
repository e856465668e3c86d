//! Clients of two nodes that follow redirects and record the latency of each request.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use fastrand::Rng;
use hdrhistogram::Histogram;

use super::data::Data;
use crate::client::{Client, Reply};

/// One request in this many increments a counter, to detect lost or duplicated writes.
const COUNTED: u64 = 8;
/// How long a request may keep being redirected.
const PATIENCE: Duration = Duration::from_secs(60);

/// The latencies and redirects that clients observed.
pub(super) struct Noticed {
    /// Microseconds from when a request was due until its reply.
    pub(super) delays: Histogram<u64>,
    /// Requests that were redirected.
    pub(super) sent_on: u64,
}

impl Noticed {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { delays: Histogram::new(3)?, sent_on: 0 })
    }

    pub(super) fn add(&mut self, other: &Self) -> Result<()> {
        self.sent_on += other.sent_on;
        Ok(self.delays.add(&other.delays)?)
    }

    /// The latency at this quantile, in milliseconds.
    pub(super) fn ms(&self, share: f64) -> f64 {
        self.delays.value_at_quantile(share) as f64 / 1000.0
    }
}

/// A client that follows cluster redirects.
pub(super) struct Roamer {
    nodes: [SocketAddr; 2],
    clients: [Client; 2],
    /// The last known owner of the keys.
    at: usize,
    number: usize,
    counted: i64,
    rng: Rng,
}

impl Roamer {
    pub(super) fn connect(nodes: [SocketAddr; 2], number: usize) -> Result<Self> {
        let clients = [Client::connect(nodes[0])?, Client::connect(nodes[1])?];
        let rng = Rng::with_seed(number as u64);
        Ok(Self { nodes, clients, at: 0, number, counted: 0, rng })
    }

    /// Sends `rate` requests per second until stopped.
    fn roam(&mut self, data: &Data, rate: f64, is_over: &AtomicBool) -> Result<Noticed> {
        let (mut noticed, begun) = (Noticed::new()?, Instant::now());
        for turn in 0_u64.. {
            let due = begun + Duration::from_secs_f64(turn as f64 / rate);
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if is_over.load(Ordering::Acquire) {
                break;
            }
            if turn % COUNTED == 0 {
                let words = ["INCR".to_owned(), data.name("counter", self.number)];
                self.counted += 1;
                let reply = self.ask(&words, &mut noticed)?;
                ensure!(reply == Reply::Integer(self.counted), "{words:?}: {reply:?}");
            } else {
                let words = data.ask(self.rng.usize(..data.keys), &mut self.rng);
                let reply = self.ask(&words, &mut noticed)?;
                let is_missing = matches!(&reply, Reply::Bulk(None) | Reply::Error(_));
                ensure!(!is_missing, "{words:?}: {reply:?}");
            }
            noticed.delays.record(due.elapsed().as_micros() as u64)?;
        }
        Ok(noticed)
    }

    fn ask(&mut self, words: &[String], noticed: &mut Noticed) -> Result<Reply> {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let until = Instant::now() + PATIENCE;
        let (mut at, mut is_asking) = (self.at, false);
        while Instant::now() < until {
            if is_asking {
                self.clients[at].expect_ok(&["ASKING"])?;
            }
            let reply = self.clients[at].call(&words)?;
            let Reply::Error(line) = &reply else { return Ok(reply) };
            noticed.sent_on += 1;
            is_asking = line.starts_with("ASK ");
            if is_asking || line.starts_with("MOVED ") {
                let port = line.rsplit(':').next().and_then(|port| port.parse::<u16>().ok());
                let there = self.nodes.iter().position(|node| Some(node.port()) == port);
                at = there.unwrap_or(1 - at);
                self.at = if is_asking { self.at } else { at };
            } else if line.starts_with("TRYAGAIN") || line.starts_with("CLUSTERDOWN") {
                at = self.at;
                thread::sleep(Duration::from_millis(1));
            } else {
                return Ok(reply);
            }
        }
        bail!("{words:?} keeps being redirected")
    }
}

/// Runs client traffic during `work`. Returns the clients' statistics and the result of `work`.
pub(super) fn while_they_ask<T>(
    clients: &mut [Roamer],
    data: &Data,
    rate: f64,
    work: impl FnOnce() -> Result<T>,
) -> Result<(Noticed, T)> {
    let (is_over, each) = (&AtomicBool::new(false), rate / clients.len() as f64);
    thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .map(|client| scope.spawn(move || client.roam(data, each, is_over)))
            .collect();
        let done = work();
        is_over.store(true, Ordering::Release);
        let mut all = Noticed::new()?;
        for thread in threads {
            all.add(&thread.join().expect("a client does not panic")?)?;
        }
        Ok((all, done?))
    })
}
