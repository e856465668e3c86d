//! `eagle-bench shards`: scripts by the number of shards. It measures the CPU time of BullMQ, the
//! throughput of a heavy script, and the latency of other clients.
//!
//! Server and load share two cores. [`crate::cores`] measures larger hosts.

use std::env;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use eagle_resp::encode;
use fastrand::Rng;

use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::{FILL_PIPELINE, LoadMeasurement, measure, write_keys};
use crate::process;
use crate::reader::GetProbe;
use crate::replies::ExpectedReply;
use crate::report::{BenchReport, ReportTable, median, quantile};
use crate::requests::{RequestList, key, shuffled};
use crate::server::BenchServer;
use crate::setup::SetupArgs;

/// The number of keys.
const KEYS: u32 = 100_000;
/// Bytes of a value.
const VALUE_BYTES: usize = 64;
/// Computes for about 100 us.
const HEAVY_SCRIPT: &[u8] = b"local sum = 0 for i = 1, 10000 do sum = sum + i end \
                              redis.call('SET', KEYS[1], ARGV[1]) return ARGV[1]";
/// Computes a key, so that it needs all shards.
const ANY_KEY_SCRIPT: &[u8] = b"redis.call('SET', KEYS[1] .. ':copy', ARGV[1]) return ARGV[1]";
const PIPELINE: usize = 16;
/// A script that adds jobs to a BullMQ queue and processes them.
const BULLMQ: &str = include_str!("bullmq.js");

/// Arguments of `shards`.
#[derive(clap::Args)]
pub(crate) struct ShardsArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Numbers of shards
    #[arg(long, value_delimiter = ',', default_value = "1,2,8")]
    shards: Vec<usize>,
    /// Only the rows whose names contain one of these
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// Connections
    #[arg(long, default_value_t = 50)]
    connections: usize,
    /// Measurements of each kind; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per measurement
    #[arg(long, default_value_t = 0.5)]
    seconds: f64,
    /// BullMQ jobs to add and process. They need node, and `EAGLE_NODE_MODULES` from
    /// `deploy/peers.sh`
    #[arg(long, default_value_t = 2000)]
    jobs: u32,
}

/// One call of a script for each key. It replies with the value that it has written.
fn scripts(script: &[u8], keys: &[u32]) -> RequestList {
    let value = vec![b'x'; VALUE_BYTES];
    let eval = |number: &u32| encode(&[b"EVAL", script, b"1", &key("key", *number), &value]);
    RequestList::encoded(ExpectedReply::bulk(VALUE_BYTES), keys.iter().map(eval))
}

/// Measures EagleDB with each number of shards, and the peers. The servers take turns.
pub(crate) fn run(arguments: &ShardsArgs) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = BenchReport::new("Scripts and several shards", setup.json.as_deref());
    let mut programs: Vec<_> = setup.programs()?.into_iter().skip(1).collect();
    programs.extend(setup.eagledb_with_pools(&arguments.shards)?);
    process::pin_this_thread(&setup.both_cores())?;
    report.print_paragraph(&format!(
        "EagleDB with its pool; \
         server and load on cores {} and {}, {} connections, median of {} rounds of {} s.",
        setup.server_core,
        setup.generator_core,
        arguments.connections,
        arguments.rounds,
        arguments.seconds
    ));
    let start = |program| BenchServer::start(program, &setup.both_cores());
    let servers = programs.iter().map(start).collect::<Result<Vec<_>>>()?;
    let order = shuffled(0..KEYS, &mut Rng::with_seed(1));
    for server in &servers {
        let mut filler = LoadGenerator::connect(server.address, 1)?;
        write_keys(&mut filler, &order, |_| VALUE_BYTES, None, FILL_PIPELINE)?;
    }
    let headers = programs.iter().map(|program| program.name.as_str());
    let mut table = ReportTable::new(&["load"].into_iter().chain(headers).collect::<Vec<_>>());
    let mut add_row = |name: &str, sample: &dyn Fn(&BenchServer) -> Result<Option<f64>>| {
        if !arguments.rows.is_empty() && !arguments.rows.iter().any(|part| name.contains(part)) {
            return Ok(());
        }
        eprintln!("{name}");
        let mut samples = vec![Vec::new(); servers.len()];
        for _ in 0..arguments.rounds {
            for (server, samples) in servers.iter().zip(&mut samples) {
                samples.extend(sample(server)?);
            }
        }
        let cell = |samples: Vec<f64>| match samples.is_empty() {
            true => "-".to_owned(),
            false => format!("{:.1}", median(samples)),
        };
        table.row([name.to_owned()].into_iter().chain(samples.into_iter().map(cell)).collect());
        anyhow::Ok(())
    };
    add_row("a job of BullMQ, added and processed, CPU us", &|server| {
        bullmq(server, arguments.jobs)
    })?;
    let [heavy, any_key] = [HEAVY_SCRIPT, ANY_KEY_SCRIPT].map(|script| scripts(script, &order));
    add_row("a heavy script on one key, thousands per second", &|server| {
        Ok(Some(run_load(arguments, server, &heavy, 1)?.rate / 1e3))
    })?;
    add_row("p99 of a GET beside pipelines of scripts on any key, ms", &|server| {
        let reader = GetProbe::start(server.address)?;
        run_load(arguments, server, &any_key, PIPELINE)?;
        Ok(Some(quantile(&reader.stop()?, 0.99)))
    })?;
    report.table("medians", &table);
    report.finish()
}

/// Runs one round on new connections, so that moving them to other cores is part of the result.
fn run_load(
    arguments: &ShardsArgs,
    server: &BenchServer,
    requests: &RequestList,
    pipeline: usize,
) -> Result<LoadMeasurement> {
    let mut generator = LoadGenerator::connect(server.address, arguments.connections)?;
    let goal = StopCondition::For(Duration::from_secs_f64(arguments.seconds));
    measure(server, || generator.run(&[requests], pipeline, goal))
}

/// The CPU microseconds per job. `None` without BullMQ.
fn bullmq(server: &BenchServer, jobs: u32) -> Result<Option<f64>> {
    let Some(modules) = env::var_os("EAGLE_NODE_MODULES").filter(|_| jobs > 0) else {
        eprintln!("left out: BullMQ, as EAGLE_NODE_MODULES is not set");
        return Ok(None);
    };
    let before = server.run_seconds()?;
    let status = Command::new("node")
        .args(["-e", BULLMQ, &server.address.port().to_string(), &jobs.to_string(), "jobs"])
        .env("NODE_PATH", modules)
        .status()
        .context("cannot run node")?;
    ensure!(status.success(), "BullMQ failed: {status}");
    Ok(Some((server.run_seconds()? - before) * 1e6 / f64::from(jobs)))
}
