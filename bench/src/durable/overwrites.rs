//! A long run of random overwrites with `maxmemory` filled to 80 %, to check that latency, memory
//! and dead space stay bounded. Each time slice uses one list of keys, in random order and with new
//! sizes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use hdrhistogram::Histogram;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use super::{DurabilityMode, DurableArgs, DurableServer};
use crate::client::info_field;
use crate::generator::{LoadGenerator, RunTotals, StopCondition, latency_histogram};
use crate::measure::write_keys;
use crate::report::{BenchReport, ReportTable};
use crate::requests::{RequestList, shuffled, varied_size};
use crate::server::BenchServer;

/// The mean size of a value in bytes.
const VALUE_BYTES: usize = 100;
/// Connections, and requests in flight on each: enough to be busy, but not so many that queueing
/// dominates latency.
const CONNECTIONS: usize = 50;
const PIPELINE: usize = 4;
/// Seconds between memory samples.
const SLICE_S: u64 = 5;
/// Keys written at a time while memory fills.
const FILL_KEYS: u32 = 50_000;
/// Keys in the list of a slice, and in that of a burst.
const LIST_KEYS: usize = 400_000;
const BURST_KEYS: usize = 20_000;
/// The length of a burst, if the load pauses between bursts.
const BURST: Duration = Duration::from_millis(50);

/// The results of one half of the run.
struct HalfResult {
    delays: Histogram<u64>,
    requests: u64,
    seconds: f64,
    used_max: u64,
    resident_max: u64,
    /// The largest share of the log that was dead.
    dead_max: f64,
}

/// A sample of a server's memory, in bytes.
struct MemorySample {
    used: u64,
    resident: u64,
    log: u64,
    dead: u64,
}

/// Runs the test on EagleDB.
pub(super) fn run(arguments: &DurableArgs, minutes: f64) -> Result<()> {
    let mut report =
        BenchReport::new("Overwrites at random, for long", arguments.setup.json.as_deref());
    let limit = arguments.limit_mib << 20;
    let mut program = arguments.setup.eagledb(1)?;
    program.arguments.extend(["--maxmemory".into(), limit.to_string()]);
    let DurableServer { server, .. } =
        DurableServer::start(arguments, &program, DurabilityMode::EverySec, &arguments.parent()?)?;
    let mut generator = LoadGenerator::connect(server.address, CONNECTIONS)?;
    let keys = fill(&server, &mut generator, limit * 4 / 5)?;
    report.print_paragraph(&format!(
        "{} sync everysec, maxmemory {} MiB, {keys} keys, values of {VALUE_BYTES} B within 25 %, \
         {CONNECTIONS} connections at pipeline {PIPELINE}, {minutes} minutes, writing in {} % of \
         the time.",
        arguments.setup.describe(&[program]),
        arguments.limit_mib,
        arguments.duty,
    ));
    let half = Duration::from_secs_f64(minutes * 30.0);
    let halves =
        [1, 2].map(|number| overwrite(&server, &mut generator, keys, half, arguments.duty, number));
    let [first, second] = halves;
    let halves = [first?, second?];
    let mut table = ReportTable::new(&[
        "half",
        "K SET/s",
        "p50 us",
        "p99 us",
        "p99.9 us",
        "longest ms",
        "used MiB",
        "resident MiB",
        "dead % of log",
    ]);
    for (name, half) in ["first", "second"].iter().zip(&halves) {
        let us = |quantile| format!("{:.0}", half.delays.value_at_quantile(quantile) as f64 / 1e3);
        table.row(vec![
            (*name).into(),
            format!("{:.1}", half.requests as f64 / half.seconds / 1e3),
            us(0.5),
            us(0.99),
            us(0.999),
            format!("{:.1}", half.delays.max() as f64 / 1e6),
            (half.used_max >> 20).to_string(),
            (half.resident_max >> 20).to_string(),
            format!("{:.1}", half.dead_max * 100.0),
        ]);
    }
    report.table("halves", &table);
    let p99 = |half: &HalfResult| half.delays.value_at_quantile(0.99) as f64;
    let ratio = p99(&halves[1]) / p99(&halves[0]);
    report.print_paragraph(&format!(
        "p99 of the second half is {ratio:.2} times that of the first (goal: at most 1.5)."
    ));
    report.add_json("ratio", json!(ratio));
    report.finish()
}

/// Writes keys until this many bytes are used. Returns the number of keys.
fn fill(server: &BenchServer, generator: &mut LoadGenerator, bytes: u64) -> Result<u32> {
    let bar = ProgressBar::new(bytes)
        .with_style(ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes}")?);
    let mut keys = 0;
    loop {
        let used = memory(server)?.used;
        bar.set_position(used.min(bytes));
        if used >= bytes {
            bar.finish_and_clear();
            return Ok(keys);
        }
        let order: Vec<u32> = (keys..keys + FILL_KEYS).collect();
        write_keys(generator, &order, |key| varied_size(VALUE_BYTES, key, 0), None, PIPELINE)?;
        keys += FILL_KEYS;
    }
}

fn overwrite(
    server: &BenchServer,
    generator: &mut LoadGenerator,
    keys: u32,
    time: Duration,
    duty: u32,
    seed: u64,
) -> Result<HalfResult> {
    let mut rng = Rng::with_seed(seed);
    let mut half = HalfResult {
        delays: latency_histogram(),
        requests: 0,
        seconds: 0.0,
        used_max: 0,
        resident_max: 0,
        dead_max: 0.0,
    };
    let style = ProgressStyle::with_template("{msg} {wide_bar} {elapsed}/{duration}")?;
    let bar = ProgressBar::new(time.as_secs()).with_style(style);
    let started = Instant::now();
    generator.take_latencies();
    while started.elapsed() < time {
        let left = time.saturating_sub(started.elapsed()).min(Duration::from_secs(SLICE_S));
        let tally = if duty == 100 {
            let mut order = shuffled(0..keys, &mut rng);
            order.truncate(LIST_KEYS);
            let generation = rng.u32(..);
            let requests =
                RequestList::set(&order, |key| varied_size(VALUE_BYTES, key, generation), None);
            generator.run(&[&requests], PIPELINE, StopCondition::For(left))?
        } else {
            bursts(generator, keys, left, duty, &mut rng)?
        };
        half.requests += tally.requests;
        half.seconds += tally.seconds;
        let memory = memory(server)?;
        half.used_max = half.used_max.max(memory.used);
        half.resident_max = half.resident_max.max(memory.resident);
        half.dead_max = half.dead_max.max(memory.dead as f64 / memory.log.max(1) as f64);
        bar.set_position(started.elapsed().as_secs());
        bar.set_message(format!("{:.0} K/s, {} MiB used", tally.rate() / 1e3, memory.used >> 20));
    }
    bar.finish_and_clear();
    half.delays = generator.take_latencies();
    ensure!(half.requests > 0, "half the time is too short");
    Ok(half)
}

/// Writes random keys in bursts for `time`, with pauses between. The result counts only the time of
/// the bursts.
fn bursts(
    generator: &mut LoadGenerator,
    keys: u32,
    time: Duration,
    duty: u32,
    rng: &mut Rng,
) -> Result<RunTotals> {
    let (started, mut all) = (Instant::now(), RunTotals::default());
    while started.elapsed() < time {
        let order: Vec<u32> = (0..BURST_KEYS).map(|_| rng.u32(0..keys)).collect();
        let generation = rng.u32(..);
        let requests =
            RequestList::set(&order, |key| varied_size(VALUE_BYTES, key, generation), None);
        let burst_start = Instant::now();
        let tally = generator.run(&[&requests], PIPELINE, StopCondition::For(BURST))?;
        all.requests += tally.requests;
        all.seconds += tally.seconds;
        std::thread::sleep(burst_start.elapsed() * (100 - duty) / duty);
    }
    Ok(all)
}

fn memory(server: &BenchServer) -> Result<MemorySample> {
    let mut client = server.client()?;
    let info = client.call(&["INFO", "memory"])?.text()?;
    let used = info_field(&info, "used_memory").context("INFO has used_memory")?.parse()?;
    let stats = client.call(&["MEMORY", "MALLOC-STATS"])?.text()?;
    let (log, dead) = log_bytes(&stats)
        .with_context(|| format!("no log line in MEMORY MALLOC-STATS: {stats}"))?;
    Ok(MemorySample { used, resident: server.resident_bytes_roughly()?, log, dead })
}

/// Parses the log's used and dead bytes from `log: in_use=8388608 free_resident=0 live=0 dead=0`.
fn log_bytes(stats: &str) -> Option<(u64, u64)> {
    let line = stats.lines().find_map(|line| line.strip_prefix("log: "))?;
    let field = |name: &str| line.split(' ').find_map(|word| word.strip_prefix(name))?.parse().ok();
    Some((field("in_use=")?, field("dead=")?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dead_bytes_are_read_from_the_line_of_the_log() {
        let stats = "Records lie in logs.\nlog: in_use=4096 free_resident=0 live=1000 dead=24\n\
                     heap: index=7 values=0\n";
        assert_eq!(log_bytes(stats), Some((4096, 24)));
        assert_eq!(log_bytes("heap: index=7"), None);
    }
}
