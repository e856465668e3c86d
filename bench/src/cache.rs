//! `eagle-bench cache`: key counts, rejected writes and latency of a server under constant key
//! churn at `maxmemory`.
//!
//! A load runs in rounds, and no key is reused by a later round. So a server that leaks nothing
//! holds as many keys after the last round as after the first, and an empty database uses almost no
//! memory. Redis and Valkey run the same loads at the same limit.
//!
//! ```text
//! loads    ─▶ writers      a round's requests, batched over many connections; rejections are counted
//! ping_thread              concurrent PINGs, from their own thread
//! ```

mod loads;
pub(crate) mod ping_thread;
mod writers;

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;

use self::loads::{ChurnLoad, ChurnRound, RoundRunner};
use self::ping_thread::PingThread;
use crate::client::{Reply, info_field};
use crate::process::{self, CpuId};
use crate::report::{BenchReport, ReportTable};
use crate::server::{BenchServer, FlagDialect, ServerProgram};
use crate::setup::SetupArgs;

/// How long an emptied database may take to release its memory.
const SETTLE_MAX: Duration = Duration::from_secs(3);

/// Arguments of `cache`.
#[derive(clap::Args)]
pub(crate) struct CacheArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Shards of EagleDB: with several, all servers run on both cores, which the load then shares
    #[arg(long, default_value_t = 1)]
    shards: usize,
    /// Loads to run [default: all]
    #[arg(long, value_delimiter = ',')]
    loads: Option<Vec<ChurnLoad>>,
    /// `maxmemory`
    #[arg(long, value_delimiter = ',', default_value = "64mb")]
    limits: Vec<String>,
    /// Rounds of each load
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Requests of a round [default: 1,000,000; sessions 300,000; random 2,000,000]
    #[arg(long)]
    keys: Option<u32>,
    /// `maxmemory-policy` [default: allkeys-lru; sessions and filldelete noeviction]
    #[arg(long)]
    policy: Option<String>,
    /// Bytes of a value; `mix` has its own sizes
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
    /// Requests in flight on each of the connections
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    pipeline: u32,
    /// Connections
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    connections: u32,
    /// Random seed for `mix` and `random`
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Seconds after which a round ends, done or not
    #[arg(long, default_value_t = 20.0)]
    seconds: f64,
    /// EagleDB's pool type: `file`, as in production, or `none`
    #[arg(long, default_value = "file")]
    pool: String,
}

/// Runs the loads on all servers.
pub(crate) fn run(arguments: &CacheArgs) -> Result<()> {
    let mut report = BenchReport::new("Keys that come and go", arguments.setup.json.as_deref());
    process::pin_this_thread(&cores(arguments, arguments.setup.generator_core))?;
    let mut programs = arguments.setup.programs()?;
    programs[0] = arguments.setup.eagledb(arguments.shards)?;
    report.print_paragraph(&format!(
        "{} EagleDB has shards={} and its pool is `{}`. {} rounds, values of {} B, {} connections \
         with {} requests in flight, seed {}. `+` marks a round that had not ended after {} s.",
        arguments.setup.describe(&programs),
        arguments.shards,
        arguments.pool,
        arguments.rounds,
        arguments.value_bytes,
        arguments.connections,
        arguments.pipeline,
        arguments.seed,
        arguments.seconds
    ));
    let headers = [
        "load",
        "limit",
        "server",
        "keys held after each round",
        "refused",
        "K req/s",
        "PING p99 ms",
        "longest ms",
        "most resident MB",
        "used when empty MB",
    ];
    let mut table = ReportTable::new(&headers);
    let mut raw = Vec::new();
    for load in arguments.loads.as_deref().unwrap_or(&ChurnLoad::ALL) {
        for limit in &arguments.limits {
            for program in &programs {
                let outcome = measure(arguments, *load, limit, program);
                // A server failure is a result too, even if it ends the load.
                let (cells, results) = match &outcome {
                    Ok(outcome) => (outcome.cells(), outcome.json()),
                    Err(error) => (failure_cells(error), json!({"error": format!("{error:#}")})),
                };
                let row: Vec<String> = [load.name().into(), limit.clone(), program.name.clone()]
                    .into_iter()
                    .chain(cells)
                    .collect();
                eprintln!("{}", row.join("  "));
                raw.push(json!({"load": load.name(), "limit": limit, "server": program.name,
                    "figures": results}));
                table.row(row);
            }
        }
    }
    report.table("cache", &table);
    report.add_json("measurements", raw.into());
    report.finish()
}

/// The result of one load on one server.
struct CacheResult {
    rounds: Vec<ChurnRound>,
    ping_p99_ms: f64,
    ping_longest_ms: f64,
    peak_resident: u64,
    /// `used_memory` after the last key was removed, minus its value on the fresh server.
    used_when_empty: i64,
}

impl CacheResult {
    fn cells(&self) -> Vec<String> {
        let held = self
            .rounds
            .iter()
            .map(|round| format!("{}{}", round.held, if round.is_whole { "" } else { "+" }));
        let (requests, seconds) = self
            .rounds
            .iter()
            .fold((0, 0.0), |sum, round| (sum.0 + round.requests, sum.1 + round.seconds));
        vec![
            held.collect::<Vec<_>>().join(" "),
            self.rounds.iter().map(|round| round.refused).sum::<u64>().to_string(),
            format!("{:.0}", requests as f64 / seconds / 1e3),
            format!("{:.2}", self.ping_p99_ms),
            format!("{:.1}", self.ping_longest_ms),
            format!("{:.0}", self.peak_resident as f64 / 1e6),
            format!("{:.2}", self.used_when_empty as f64 / 1e6),
        ]
    }

    fn json(&self) -> serde_json::Value {
        json!({
            "rounds": self.rounds,
            "ping_p99_ms": self.ping_p99_ms,
            "ping_longest_ms": self.ping_longest_ms,
            "most_resident": self.peak_resident,
            "used_when_empty": self.used_when_empty,
        })
    }
}

/// The table cells for a load that a server did not complete.
fn failure_cells(error: &anyhow::Error) -> Vec<String> {
    let none = || "-".to_owned();
    vec![format!("{error:#}"), none(), none(), none(), none(), none(), none()]
}

fn measure(
    arguments: &CacheArgs,
    load: ChurnLoad,
    limit: &str,
    program: &ServerProgram,
) -> Result<CacheResult> {
    let mut program = program.clone();
    let policy = arguments.policy.as_deref().unwrap_or(load.policy());
    program
        .arguments
        .extend(["--maxmemory", limit, "--maxmemory-policy", policy].map(String::from));
    if matches!(program.dialect, FlagDialect::Eagle { .. }) {
        program.arguments.extend(["--pool".into(), arguments.pool.clone()]);
    }
    let server = BenchServer::start(&program, &cores(arguments, arguments.setup.server_core))?;
    let fresh = used_memory(&server)?;
    let pinger = PingThread::start(server.address)?;
    let rounds = RoundRunner::connect(arguments, load, &server)?.run();
    let delays = pinger.stop();
    // A server that exited during a load has logged why.
    let rounds = rounds
        .with_context(|| format!("the load ended early; the server wrote: {}", server.output()))?;
    let (delays, peak_resident) = (delays?, server.peak_resident_bytes()?);
    let used_when_empty = used_when_empty(&server, load, fresh)?;
    Ok(CacheResult {
        rounds,
        ping_p99_ms: delays.p99_ms(),
        ping_longest_ms: delays.longest_ms(),
        peak_resident,
        used_when_empty,
    })
}

/// The memory that the empty database uses. Flushes it first if the load leaves keys.
fn used_when_empty(server: &BenchServer, load: ChurnLoad, fresh: i64) -> Result<i64> {
    if !load.ends_empty() {
        server.client()?.expect_ok(&["FLUSHALL"])?;
    }
    let deadline = Instant::now() + SETTLE_MAX;
    let mut lowest = i64::MAX;
    while Instant::now() < deadline {
        lowest = lowest.min(used_memory(server)? - fresh);
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(lowest)
}

fn used_memory(server: &BenchServer) -> Result<i64> {
    let info = server.client()?.call(&["INFO", "memory"])?.text()?;
    Ok(info_field(&info, "used_memory").context("used_memory of INFO")?.parse()?)
}

/// The number of keys.
fn key_count(server: &BenchServer) -> Result<u64> {
    match server.client()?.call(&["DBSIZE"])? {
        Reply::Integer(count) => Ok(count.try_into()?),
        other => anyhow::bail!("DBSIZE answered {other:?}"),
    }
}

/// The cores for one side: its own core with one shard, and all cores with several.
fn cores(arguments: &CacheArgs, own: CpuId) -> Vec<CpuId> {
    if arguments.shards > 1 { arguments.setup.both_cores().to_vec() } else { vec![own] }
}
