//! One measurement: a server's requests per second, and its CPU time per request.

use std::time::Instant;

use anyhow::Result;

use crate::generator::{LoadGenerator, RunTotals, StopCondition};
use crate::process;
use crate::regressions::counters::EventCounts;
use crate::requests::RequestList;
use crate::server::BenchServer;

/// The keys per request list while a keyspace is filled, which bounds the generator's memory.
const KEYS_PER_LIST: usize = 250_000;
/// The pipeline depth while a keyspace is filled.
pub(crate) const FILL_PIPELINE: usize = 64;

/// The throughput and CPU cost of one run.
#[derive(Clone, Copy, Debug, serde::Serialize)]
pub(crate) struct LoadMeasurement {
    /// Requests per second.
    pub(crate) rate: f64,
    /// Microseconds of server CPU time per request: all its threads, in user and system mode.
    pub(crate) cpu_us: f64,
    /// The CPU utilization (0 to 1) of the load generator. Near 1, the generator was the
    /// bottleneck.
    pub(crate) load_share: f64,
}

/// What a load costs a server: CPU time, events and writes for one operation, and memory for all.
#[derive(Clone, Copy, Default, serde::Serialize)]
pub(crate) struct OperationCost {
    pub(crate) cpu_us: f64,
    pub(crate) written_bytes: f64,
    pub(crate) memory_bytes: f64,
    #[serde(skip)]
    pub(crate) events: EventCounts,
}

/// Runs a load, and reads the server's CPU time before and after.
pub(crate) fn measure(
    server: &BenchServer,
    load: impl FnOnce() -> Result<RunTotals>,
) -> Result<LoadMeasurement> {
    let (before, load_before) = (server.cpu_seconds()?, process::own_cpu_seconds()?);
    let started = Instant::now();
    let totals = load()?;
    let elapsed = started.elapsed().as_secs_f64();
    let (after, load_after) = (server.cpu_seconds()?, process::own_cpu_seconds()?);
    Ok(LoadMeasurement {
        rate: totals.rate(),
        cpu_us: (after - before) * 1e6 / totals.requests as f64,
        load_share: (load_after - load_before) / elapsed,
    })
}

/// Sets each key once, in the given order, to a value of `size` bytes. The returned time excludes
/// encoding.
pub(crate) fn write_keys(
    generator: &mut LoadGenerator,
    order: &[u32],
    size: impl Fn(u32) -> usize,
    expiry_s: Option<u32>,
    pipeline: usize,
) -> Result<RunTotals> {
    let mut total = RunTotals::default();
    for keys in order.chunks(KEYS_PER_LIST) {
        let requests = RequestList::set(keys, &size, expiry_s);
        let totals = generator.run(&requests, pipeline, StopCondition::Once)?;
        total.requests += totals.requests;
        total.seconds += totals.seconds;
    }
    Ok(total)
}
