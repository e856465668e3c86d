//! `eagle-bench quiet`: the latency of a client that pauses between requests, and the CPU time of
//! an idle server.
//!
//! Benchmarks that send the next request at once never let a server go to sleep, but most
//! applications do. So here one client pauses between requests, alternating PING and GET of a
//! random key. Each server is measured on an otherwise idle machine, and next to two busy
//! processes, one on each core. Servers are measured one after another, over several rounds. With
//! long pauses, each gets one request per pause.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use fastrand::Rng;
use serde_json::json;

use crate::client::{BlockingClient, Reply};
use crate::cpu_hogs::CpuHogs;
use crate::generator::LoadGenerator;
use crate::measure::{FILL_PIPELINE, write_keys};
use crate::process::{self, CpuId};
use crate::report::{BenchReport, ReportTable, quantile};
use crate::requests;
use crate::server::{BenchServer, ServerProgram};
use crate::setup::SetupArgs;

/// The number of keys that are read.
const KEYS: u32 = 1000;
/// Bytes of their values.
const VALUE_BYTES: usize = 64;
/// From this pause on, requests to the servers are interleaved, so one pauses while the others are
/// measured.
const LONG_PAUSE: Duration = Duration::from_secs(1);
/// The rounds per server, if requests are not interleaved.
const ROUNDS: u32 = 3;

/// Arguments of `quiet`.
#[derive(clap::Args)]
pub(crate) struct QuietArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Milliseconds between two requests
    #[arg(long, value_delimiter = ',', default_value = "1,50,5000")]
    pauses_ms: Vec<u64>,
    /// Seconds per server and pause length, with a minimum of four requests
    #[arg(long, default_value_t = 9.0)]
    seconds: f64,
    /// Measures on the idle machine only
    #[arg(long)]
    alone: bool,
    /// Seconds for measuring the CPU time of idle servers; 0 skips this test
    #[arg(long, default_value_t = 10.0)]
    idle_seconds: f64,
}

/// A server and its client.
struct QuietServer {
    name: String,
    server: BenchServer,
    client: BlockingClient,
}

/// Reply latencies in milliseconds.
#[derive(Default)]
struct ReplyLatencies {
    ping: Vec<f64>,
    get: Vec<f64>,
}

/// Measures all servers.
pub(crate) fn run(arguments: &QuietArgs) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = BenchReport::new("Clients that pause", setup.json.as_deref());
    setup.pin_generator()?;
    let mut programs = setup.programs()?;
    report.print_paragraph(&setup.describe(&programs));
    let alone = [setup.server_core];
    let mut subjects =
        vec![QuietServer::start(&setup.eagledb(2)?, " on 2 cores", &setup.both_cores())?];
    for program in programs.drain(..) {
        subjects.push(QuietServer::start(&program, "", &alone)?);
    }
    if arguments.idle_seconds > 0.0 {
        report.table(
            "idle",
            &measure_idle(&subjects, Duration::from_secs_f64(arguments.idle_seconds))?,
        );
    }
    let mut table = ReportTable::new(&[
        "pause",
        "beside",
        "server",
        "PING p50 ms",
        "p99",
        "longest",
        "GET p50 ms",
        "p99",
    ]);
    let mut raw = Vec::new();
    for busy in [false, true].into_iter().take(if arguments.alone { 1 } else { 2 }) {
        let hogs = busy.then(|| CpuHogs::start(&setup.both_cores())).transpose()?;
        let background = hogs.as_ref().map_or("nothing", |_| "2 busy processes");
        for pause_ms in arguments.pauses_ms.iter().copied() {
            let all = measure(&mut subjects, Duration::from_millis(pause_ms), arguments.seconds)?;
            for (subject, mut latencies) in subjects.iter().zip(all) {
                let mut cells =
                    vec![format!("{pause_ms} ms"), background.into(), subject.name.clone()];
                latencies.ping.sort_by(f64::total_cmp);
                latencies.get.sort_by(f64::total_cmp);
                let quantiles = [
                    (&latencies.ping, 0.5),
                    (&latencies.ping, 0.99),
                    (&latencies.ping, 1.0),
                    (&latencies.get, 0.5),
                ];
                for (sorted, fraction) in quantiles.into_iter().chain([(&latencies.get, 0.99)]) {
                    cells.push(format!("{:.3}", quantile(sorted, fraction)));
                }
                table.row(cells);
                raw.push(json!({
                    "pause_ms": pause_ms, "beside": background, "server": subject.name,
                    "ping_ms": latencies.ping, "get_ms": latencies.get,
                }));
            }
        }
    }
    report.table("delays", &table);
    report.add_json("measurements", raw.into());
    report.finish()
}

impl QuietServer {
    fn start(program: &ServerProgram, note: &str, cores: &[CpuId]) -> Result<Self> {
        let server = BenchServer::start(program, cores)?;
        let order: Vec<u32> = (0..KEYS).collect();
        write_keys(
            &mut LoadGenerator::connect(server.address, 1)?,
            &order,
            |_| VALUE_BYTES,
            None,
            FILL_PIPELINE,
        )?;
        let client = server.client()?;
        Ok(Self { name: format!("{}{note}", program.name), server, client })
    }

    /// Sends requests for this long, and at least four.
    fn probe_for(
        &mut self,
        seconds: f64,
        pause: Duration,
        random: &mut Rng,
        latencies: &mut ReplyLatencies,
    ) -> Result<()> {
        let until = Instant::now() + Duration::from_secs_f64(seconds);
        let mut sent = 0;
        while sent < 4 || Instant::now() < until {
            thread::sleep(pause);
            self.probe_once(sent % 2 == 0, random, latencies)?;
            sent += 1;
        }
        Ok(())
    }

    fn probe_once(
        &mut self,
        pings: bool,
        random: &mut Rng,
        latencies: &mut ReplyLatencies,
    ) -> Result<()> {
        let key = String::from_utf8(requests::key("key", random.u32(0..KEYS)))?;
        let started = Instant::now();
        let reply =
            if pings { self.client.call(&["PING"])? } else { self.client.call(&["GET", &key])? };
        let took_ms = started.elapsed().as_secs_f64() * 1e3;
        match reply {
            Reply::Simple(_) => latencies.ping.push(took_ms),
            Reply::Bulk(Some(_)) => latencies.get.push(took_ms),
            other => anyhow::bail!("{} answered {other:?}", self.name),
        }
        Ok(())
    }
}

/// The latencies of all servers with this pause between requests.
fn measure(
    subjects: &mut [QuietServer],
    pause: Duration,
    seconds: f64,
) -> Result<Vec<ReplyLatencies>> {
    let mut random = Rng::with_seed(1);
    let mut all: Vec<ReplyLatencies> = subjects.iter().map(|_| ReplyLatencies::default()).collect();
    if pause < LONG_PAUSE {
        for _ in 0..ROUNDS {
            for (subject, latencies) in subjects.iter_mut().zip(&mut all) {
                subject.probe_for(seconds / f64::from(ROUNDS), pause, &mut random, latencies)?;
            }
        }
        return Ok(all);
    }
    let rounds = ((seconds / pause.as_secs_f64()) as usize).max(4);
    let part = pause / u32::try_from(subjects.len())?;
    for round in 0..rounds {
        for (subject, latencies) in subjects.iter_mut().zip(&mut all) {
            thread::sleep(part);
            subject.probe_once(round % 2 == 0, &mut random, latencies)?;
        }
    }
    Ok(all)
}

/// Measures the CPU time of all servers at once while they are idle.
fn measure_idle(subjects: &[QuietServer], time: Duration) -> Result<ReportTable> {
    let used = || {
        subjects.iter().map(|subject| subject.server.run_seconds()).collect::<Result<Vec<f64>>>()
    };
    let (before, waited, started) = (used()?, process::iowait_seconds()?, Instant::now());
    thread::sleep(time);
    let (after, seconds) = (used()?, started.elapsed().as_secs_f64());
    ensure!(after.len() == before.len(), "a server has ended");
    let mut table = ReportTable::new(&["idle server", "CPU %"]);
    for (subject, (before, after)) in subjects.iter().zip(before.iter().zip(&after)) {
        table.row(vec![subject.name.clone(), format!("{:.3}", 100.0 * (after - before) / seconds)]);
    }
    let waited = 100.0 * (process::iowait_seconds()? - waited) / seconds;
    table.row(vec!["the machine, waiting for disks (iowait)".into(), format!("{waited:.3}")]);
    Ok(table)
}
