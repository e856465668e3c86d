//! `eagle-bench eviction`: how well a server respects `maxmemory`, and its hit ratio as a cache.
//!
//! *Bound*: writes ten times the limit in distinct keys, with value sizes within 25 % of a mean,
//! and compares the peak resident memory with the limit and with the empty server. *Hits*: reads
//! keys with a Zipf distribution and writes them on a miss, as a cache client does; hits count in
//! the second half. At the same limit, a server with less overhead per key holds more keys. A test
//! of `eagle_shard` compares the eviction policies alone
//! (`hit_ratios_are_those_of_redis_or_better`).

use anyhow::{Context, Result, bail};
use eagle_resp::encode_into;
use fastrand::Rng;
use serde_json::json;

use crate::client::{BlockingClient, Reply, info_field};
use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::{LoadMeasurement, measure, write_keys};
use crate::process::{self, CpuId};
use crate::report::{BenchReport, ReportTable};
use crate::requests::{RequestList, key, varied_size};
use crate::server::{BenchServer, ServerProgram};
use crate::setup::SetupArgs;

/// Connections that write.
const CONNECTIONS: usize = 50;
/// Requests in flight on each.
const PIPELINE: usize = 32;
/// Keys requested per batch in the cache workload.
const BATCH: usize = 64;

/// Arguments of `eviction`.
#[derive(clap::Args)]
pub(crate) struct EvictionArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Shards of EagleDB: with several, all servers run on both cores, which the load then shares
    #[arg(long, default_value_t = 1)]
    shards: usize,
    /// `maxmemory` in MiB
    #[arg(long, default_value_t = 1024)]
    limit_mib: u64,
    /// Policies
    #[arg(long, value_delimiter = ',', default_value = "allkeys-lru,allkeys-lfu,allkeys-random")]
    policies: Vec<String>,
    /// Mean bytes of a value
    #[arg(long, default_value_t = 512)]
    value_bytes: usize,
    /// How many times the limit is written; 0 skips this test
    #[arg(long, default_value_t = 10)]
    times: u64,
    /// `maxmemory` in MiB for the cache workload, 0 for none
    #[arg(long, default_value_t = 64)]
    cache_mib: u64,
    /// Keys of the cache workload
    #[arg(long, default_value_t = 1_000_000)]
    keys: u32,
    /// Requests of the cache workload
    #[arg(long, default_value_t = 4_000_000)]
    requests: u32,
    /// Exponent of the Zipf distribution
    #[arg(long, default_value_t = 0.99)]
    zipf: f64,
}

/// Measures all servers with all policies.
pub(crate) fn run(arguments: &EvictionArgs) -> Result<()> {
    let mut report = BenchReport::new("Eviction", arguments.setup.json.as_deref());
    process::pin_this_thread(&cores(arguments, arguments.setup.generator_core))?;
    let mut programs = arguments.setup.programs()?;
    programs[0] = arguments.setup.eagledb(arguments.shards)?;
    report.print_paragraph(&format!(
        "{} EagleDB has shards={}. Bound: maxmemory {} MiB, {} times as much written in values of \
         {} B within 25 %. Hits: maxmemory {} MiB, {} of {} keys asked for, zipf {}.",
        arguments.setup.describe(&programs),
        arguments.shards,
        arguments.limit_mib,
        arguments.times,
        arguments.value_bytes,
        arguments.cache_mib,
        arguments.requests,
        arguments.keys,
        arguments.zipf
    ));
    let headers = [
        "server",
        "policy",
        "K SET/s",
        "CPU us/SET",
        "most resident / limit",
        "less the empty server",
        "keys",
        "hits %",
    ];
    let mut table = ReportTable::new(&headers.map(String::from));
    let mut raw = Vec::new();
    for program in &programs {
        for policy in &arguments.policies {
            let (cells, metrics) = measure_policy(arguments, program, policy)?;
            eprintln!("{}", cells.join("  "));
            raw.push(metrics);
            table.row(cells);
        }
    }
    report.table("eviction", &table);
    report.add_json("measurements", raw.into());
    report.finish()
}

/// The memory usage of a server under its limit.
#[derive(Clone, Copy, serde::Serialize)]
struct MemoryBound {
    written: LoadMeasurement,
    most_resident: u64,
    empty: u64,
    keys: u64,
}

fn measure_policy(
    arguments: &EvictionArgs,
    program: &ServerProgram,
    policy: &str,
) -> Result<(Vec<String>, serde_json::Value)> {
    let limit = arguments.limit_mib << 20;
    let bound = match arguments.times {
        0 => None,
        times => Some(bound(
            arguments,
            &start(arguments, program, policy, arguments.limit_mib)?,
            limit * times,
        )?),
    };
    let hits = match arguments.cache_mib {
        0 => None,
        mib => Some(hit_ratio(arguments, &start(arguments, program, policy, mib)?)?),
    };
    let cell = |text: &dyn Fn(MemoryBound) -> String| bound.map_or("-".into(), text);
    let part = |bytes: u64| format!("{:.3}", bytes as f64 / limit as f64);
    let cells = vec![
        program.name.clone(),
        policy.to_owned(),
        cell(&|bound| format!("{:.0}", bound.written.rate / 1e3)),
        cell(&|bound| format!("{:.2}", bound.written.cpu_us)),
        cell(&|bound| part(bound.most_resident)),
        cell(&|bound| part(bound.most_resident - bound.empty)),
        cell(&|bound| bound.keys.to_string()),
        hits.map_or("-".into(), |hits| format!("{:.2}", hits * 100.0)),
    ];
    let metrics = json!({"server": program.name, "policy": policy, "limit": limit, "bound": bound,
        "hits": hits});
    Ok((cells, metrics))
}

/// Writes this many bytes in distinct keys, and reports the peak resident memory.
fn bound(arguments: &EvictionArgs, server: &BenchServer, bytes: u64) -> Result<MemoryBound> {
    let mut generator = LoadGenerator::connect(server.address, CONNECTIONS)?;
    generator.run(&RequestList::ping(100_000), PIPELINE, StopCondition::Once)?;
    let empty = server.resident_bytes()?;
    let keys =
        u32::try_from(bytes / arguments.value_bytes as u64).context("fewer keys than 2^32")?;
    let order: Vec<u32> = (0..keys).collect();
    let size = |number| varied_size(arguments.value_bytes, number, 0);
    let written = measure(server, || write_keys(&mut generator, &order, size, None, PIPELINE))?;
    let kept = field(server, "keyspace", "db0")?;
    let kept = kept
        .split(',')
        .find_map(|part| part.strip_prefix("keys="))
        .context("keys of db0")?
        .parse()?;
    Ok(MemoryBound { written, most_resident: server.peak_resident_bytes()?, empty, keys: kept })
}

/// The cores for one side: its own core with one shard, or all cores with several.
fn cores(arguments: &EvictionArgs, own: CpuId) -> Vec<CpuId> {
    if arguments.shards > 1 { arguments.setup.both_cores().to_vec() } else { vec![own] }
}

fn start(
    arguments: &EvictionArgs,
    program: &ServerProgram,
    policy: &str,
    mib: u64,
) -> Result<BenchServer> {
    let mut program = program.clone();
    let limit = format!("{mib}mb");
    program
        .arguments
        .extend(["--maxmemory", &limit, "--maxmemory-policy", policy].map(String::from));
    BenchServer::start(&program, &cores(arguments, arguments.setup.server_core))
}

/// A field of a section of INFO.
fn field(server: &BenchServer, section: &str, name: &str) -> Result<String> {
    let info = server.client()?.call(&["INFO", section])?.text()?;
    Ok(info_field(&info, name).with_context(|| format!("{name} of INFO {section}"))?.to_owned())
}

/// The hit ratio over the second half of the cache workload.
fn hit_ratio(arguments: &EvictionArgs, server: &BenchServer) -> Result<f64> {
    let mut client = server.client()?;
    let mut zipf = ZipfSampler::new(arguments.keys, arguments.zipf);
    let (mut hits, mut counted) = (0_u64, 0_u64);
    let batches = arguments.requests / BATCH as u32;
    for batch in 0..batches {
        let numbers: Vec<u32> = (0..BATCH).map(|_| zipf.next()).collect();
        let missing = missing(&mut client, &numbers)?;
        if batch >= batches / 2 {
            counted += BATCH as u64;
            hits += (BATCH - missing.len()) as u64;
        }
        store(&mut client, &missing, arguments.value_bytes)?;
    }
    Ok(hits as f64 / counted as f64)
}

/// The keys that are missing.
fn missing(client: &mut BlockingClient, numbers: &[u32]) -> Result<Vec<u32>> {
    let mut bytes = Vec::new();
    for number in numbers {
        encode_into(&mut bytes, [&b"GET"[..], &key("key", *number)]);
    }
    client.send(&bytes)?;
    let mut missing = Vec::new();
    for number in numbers {
        match client.reply()? {
            Reply::Bulk(None) => missing.push(*number),
            Reply::Bulk(Some(_)) => {}
            other => bail!("GET answered {other:?}"),
        }
    }
    Ok(missing)
}

fn store(client: &mut BlockingClient, numbers: &[u32], value_bytes: usize) -> Result<()> {
    let mut bytes = Vec::new();
    for number in numbers {
        let value = vec![b'v'; varied_size(value_bytes, *number, 0)];
        encode_into(&mut bytes, [&b"SET"[..], &key("key", *number), &value]);
    }
    client.send(&bytes)?;
    for _ in numbers {
        match client.reply()? {
            Reply::Simple(text) if text == "OK" => {}
            other => bail!("SET answered {other:?}"),
        }
    }
    Ok(())
}

/// A generator of Zipf-distributed numbers.
pub(crate) struct ZipfSampler {
    sums: Vec<f64>,
    rng: Rng,
}

impl ZipfSampler {
    pub(crate) fn new(keys: u32, exponent: f64) -> Self {
        let mut sum = 0.0;
        let add = |rank: u32| {
            sum += 1.0 / f64::from(rank + 1).powf(exponent);
            sum
        };
        Self { sums: (0..keys).map(add).collect(), rng: Rng::with_seed(1) }
    }

    pub(crate) fn next(&mut self) -> u32 {
        let at = self.rng.f64() * self.sums[self.sums.len() - 1];
        self.sums.partition_point(|sum| *sum <= at) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zipf_frequencies_match_the_distribution() {
        // With exponent 1, the first of a thousand occurs once in 7.485, and the second half as
        // often.
        let mut zipf = ZipfSampler::new(1_000, 1.0);
        let mut counts = [0; 1_000];
        (0..100_000).for_each(|_| counts[zipf.next() as usize] += 1);
        assert!((12_900..13_800).contains(&counts[0]), "{}", counts[0]);
        assert!((6_300..7_100).contains(&counts[1]), "{}", counts[1]);
    }
}
