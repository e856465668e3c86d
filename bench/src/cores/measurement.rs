//! One measurement of a running load, which is the same in real and in virtual time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::loads::{LoadSpec, ServerTopology};
use super::servers::ServerSet;
use crate::client::{BlockingClient, info_field};
use crate::server::BenchServer;

/// Pipelines tend to complete together, so a measurement is extended until it covers this many
/// per connection, or has taken [`PERIODS_MAX`] times its duration.
const ROUND_TRIPS_MIN: usize = 3;
const PERIODS_MAX: usize = 4;
const INFO_POLL_INTERVAL: Duration = Duration::from_micros(100);
const INFO_SECONDS_MAX: f64 = 5.0;

static IS_INTERRUPTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// A running load, and the clock by which it is measured. Only differences of its counters matter.
pub(super) trait LoadDriver {
    /// Lets the load run for at least this time.
    fn run_for(&mut self, time: Duration) -> Result<()>;
    /// The current time.
    fn seconds(&self) -> f64;
    /// The number of completed requests.
    fn completed(&self) -> u64;
    /// The CPU time of all threads of a server.
    fn server_cpu_seconds(&self, server: &BenchServer) -> Result<f64>;
    /// The mean CPU time of the client threads.
    fn client_cpu_seconds(&self) -> Result<f64>;
}

/// The result of a measurement.
#[derive(Clone, Copy, serde::Serialize, serde::Deserialize)]
pub(super) struct LoadSample {
    /// Requests per second.
    pub(super) rate: f64,
    /// CPU seconds per second, of a replica if there is one.
    pub(super) busy_cpus: f64,
    /// The CPU utilization (0 to 1) of the client threads.
    pub(super) client_load: f64,
}

/// Runs the load for `warm_up`, and then measures it for at least `measured`.
pub(super) fn measure(
    driver: &mut dyn LoadDriver,
    servers: &ServerSet,
    load: &LoadSpec,
    cpus: usize,
    [warm_up, measured]: [Duration; 2],
) -> Result<LoadSample> {
    let requests_min = (ROUND_TRIPS_MIN * load.connections(cpus) * load.pipeline) as u64;
    let mut clients = [servers.primary().client()?, servers.last().client()?];
    driver.run_for(warm_up)?;
    if load.topology == ServerTopology::Standalone {
        return sample(driver, servers.last(), measured, requests_min);
    }
    let before = read_offsets(driver, &mut clients)?;
    let mut sample = sample(driver, servers.last(), measured, requests_min)?;
    let after = read_offsets(driver, &mut clients)?;
    // A group replies only to the writes that its replicas have.
    if load.topology == ServerTopology::Replica {
        let [written, applied] = [0, 1].map(|server| after[server].rate_since(before[server]));
        sample.rate *= (applied / written).min(1.0);
    }
    Ok(sample)
}

fn sample(
    driver: &mut dyn LoadDriver,
    server: &BenchServer,
    time: Duration,
    requests_min: u64,
) -> Result<LoadSample> {
    let (server_cpu, client_cpu) =
        (driver.server_cpu_seconds(server)?, driver.client_cpu_seconds()?);
    let (started, completed) = (driver.seconds(), driver.completed());
    for _ in 0..PERIODS_MAX {
        driver.run_for(time)?;
        if driver.completed() - completed >= requests_min {
            break;
        }
    }
    let (seconds, requests) = (driver.seconds() - started, driver.completed() - completed);
    ensure!(requests > 0, "no request completed in {seconds:.2} s: raise --time-factor");
    Ok(LoadSample {
        rate: requests as f64 / seconds,
        busy_cpus: (driver.server_cpu_seconds(server)? - server_cpu) / seconds,
        client_load: (driver.client_cpu_seconds()? - client_cpu) / seconds,
    })
}

/// A replication offset, and when the server reported it.
#[derive(Clone, Copy)]
struct TimedOffset {
    bytes: f64,
    seconds: f64,
}

impl TimedOffset {
    fn rate_since(self, earlier: Self) -> f64 {
        (self.bytes - earlier.bytes) / (self.seconds - earlier.seconds)
    }
}

/// Reads the offsets of the primary and a replica. It polls, because a server in virtual time
/// replies only while the driver runs.
fn read_offsets(
    driver: &mut dyn LoadDriver,
    clients: &mut [BlockingClient; 2],
) -> Result<[TimedOffset; 2]> {
    clients.iter_mut().try_for_each(|client| client.send(b"INFO replication\r\n"))?;
    let (mut offsets, deadline) = ([None; 2], driver.seconds() + INFO_SECONDS_MAX);
    loop {
        driver.run_for(INFO_POLL_INTERVAL)?;
        for (server, field) in ["master_repl_offset", "slave_repl_offset"].iter().enumerate() {
            if clients[server].has_reply()? {
                let info = clients[server].reply()?.text()?;
                let link = info_field(&info, "master_link_status");
                ensure!(link != Some("down"), "the replica was disconnected");
                let bytes = info_field(&info, field).context("INFO has no offset")?.parse()?;
                offsets[server] = Some(TimedOffset { bytes, seconds: driver.seconds() });
            }
        }
        if let [Some(primary), Some(replica)] = offsets {
            return Ok([primary, replica]);
        }
        ensure!(driver.seconds() < deadline, "no reply to INFO in {INFO_SECONDS_MAX} s");
    }
}

/// Turns signals into errors of [`check_interrupt`], so that the servers are killed. In virtual
/// time, they would otherwise wait for their clock forever.
pub(super) fn catch_interrupts() -> Result<()> {
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&IS_INTERRUPTED))?;
    }
    Ok(())
}

/// Fails if a signal has asked the program to end.
pub(super) fn check_interrupt() -> Result<()> {
    ensure!(!IS_INTERRUPTED.load(Ordering::Relaxed), "interrupted");
    Ok(())
}
