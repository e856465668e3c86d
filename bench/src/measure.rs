//! One measurement: a server's requests per second, and its CPU time per request.

use std::time::Instant;

use anyhow::Result;

use crate::generator::{Generator, Goal, Tally};
use crate::process;
use crate::requests::Requests;
use crate::server::Server;

/// The keys per request list while a keyspace is filled, which bounds the generator's memory.
const KEYS_A_LIST: usize = 250_000;
/// The pipeline depth while a keyspace is filled.
pub(crate) const FILL_PIPELINE: usize = 64;

/// The throughput and CPU cost of one run.
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub(crate) struct Measure {
    /// Requests per second.
    pub(crate) rate: f64,
    /// Microseconds of server CPU time per request: all its threads, in user and system mode.
    pub(crate) cpu_us: f64,
    /// The CPU utilization (0 to 1) of the load generator. Near 1, the generator was the
    /// bottleneck.
    pub(crate) load_share: f64,
}

/// Runs a load, and reads the server's CPU time before and after.
pub(crate) fn measure(server: &Server, load: impl FnOnce() -> Result<Tally>) -> Result<Measure> {
    let (before, load_before) = (server.cpu_seconds()?, process::own_cpu_seconds()?);
    let started = Instant::now();
    let tally = load()?;
    let elapsed = started.elapsed().as_secs_f64();
    let (after, load_after) = (server.cpu_seconds()?, process::own_cpu_seconds()?);
    Ok(Measure {
        rate: tally.rate(),
        cpu_us: (after - before) * 1e6 / tally.requests as f64,
        load_share: (load_after - load_before) / elapsed,
    })
}

/// Sets each key once, in the given order, to a value of `size` bytes. The returned time excludes
/// encoding.
pub(crate) fn write_keys(
    generator: &mut Generator,
    order: &[u32],
    size: impl Fn(u32) -> usize,
    expiry_s: Option<u32>,
    pipeline: usize,
) -> Result<Tally> {
    let mut total = Tally::default();
    for keys in order.chunks(KEYS_A_LIST) {
        let requests = Requests::set(keys, &size, expiry_s);
        let tally = generator.run(&[&requests], pipeline, Goal::Once)?;
        total.requests += tally.requests;
        total.seconds += tally.seconds;
    }
    Ok(total)
}
