//! `eagle-bench tiering`: data that is larger than memory, compared with Kvrocks.
//!
//! The servers run one after another, because the compaction of one would take disk time from the
//! other. Each gets the same memory limit, which includes its page cache, and the same keys. It is
//! filled once for each ratio of data to memory, and then runs the selected rows in order.
//!
//! ```text
//! cgroup    the memory limit
//! session   one server with its data: fills it, and measures a row
//! loads     the requests: uniform or Zipf keys, and values that do not compress
//! disk      the disk's own rate of direct reads, and the page cache
//! ```

mod cgroup;
mod disk;
mod loads;
mod ping_thread;
mod session;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};

use self::cgroup::MemoryCgroup;
use self::session::{RowMeasurement, ServerResults, TieringSession};
use crate::peers::PeerServer;
use crate::report::{BenchReport, ReportTable, median};
use crate::requests::KEY_BYTES;
use crate::server::{FlagDialect, ServerProgram};
use crate::setup::{SetupArgs, target_dir};

/// Arguments of `tiering`.
#[derive(clap::Args)]
pub(crate) struct TieringArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Where the servers' directories are created [default: cargo's target directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The memory limit of a server in MiB, including its page cache
    #[arg(long, default_value_t = 192, value_parser = clap::value_parser!(u64).range(32..1 << 20))]
    memory_mib: u64,
    /// Sizes of the data, as multiples of the memory limit
    #[arg(long, value_delimiter = ',', default_value = "3,10")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100))]
    ratios: Vec<u64>,
    /// The rows to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    rows: Vec<TieringRow>,
    /// Bytes of a value
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=16384))]
    value_bytes: u32,
    /// Connections, each with one request in flight
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..))]
    connections: u16,
    /// Seconds of a measurement. SET takes three times as long
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// EagleDB's `maxmemory`, in percent of the memory limit
    #[arg(long, default_value_t = 75, value_parser = clap::value_parser!(u64).range(1..=100))]
    maxmemory_percent: u64,
    /// EagleDB's `pool-size-max`, in percent of the data
    #[arg(long, default_value_t = 150, value_parser = clap::value_parser!(u64).range(110..=1000))]
    pool_percent: u64,
    /// The keys that are overwritten before SET is measured, in percent, so that compaction runs
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(0..=1000))]
    overwrite_percent: u64,
    /// Runs only the peer
    #[arg(long)]
    no_eagledb: bool,
    /// An extra argument for Kvrocks; can be repeated
    #[arg(long = "kvrocks-arg", value_name = "ARG", allow_hyphen_values = true)]
    kvrocks_args: Vec<String>,
    /// The directory of the cgroup in which to create the servers' cgroups [default: the cgroup of
    /// this process]. With cgroup v2, it must enable the memory controller for its children
    #[arg(long, value_name = "DIR")]
    parent_cgroup: Option<PathBuf>,
}

/// A measurement. They run in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
enum TieringRow {
    /// GET and PING before the server is filled, while all data is in memory
    Memory,
    /// GET of uniformly random keys, and PING beside it
    Get,
    /// GET of keys with a Zipf distribution of exponent 0.99
    Zipf,
    /// GET of a few keys that fit in memory, and PING beside it
    Hot,
    /// SET of uniformly random existing keys, including compaction
    Set,
    /// The first reply to a GET after `kill -9`, with an empty page cache
    Crash,
    /// Direct reads of a file, without a server
    Disk,
}

impl TieringRow {
    fn name(self) -> &'static str {
        match self {
            TieringRow::Memory => "GET, all in memory",
            TieringRow::Get => "uniform GET",
            TieringRow::Zipf => "Zipf GET",
            TieringRow::Hot => "GET of hot keys",
            TieringRow::Set => "uniform SET",
            TieringRow::Crash => "crash",
            TieringRow::Disk => "disk",
        }
    }
}

impl TieringArgs {
    fn has_row(&self, row: TieringRow) -> bool {
        self.rows.is_empty() || self.rows.contains(&row)
    }

    fn memory_bytes(&self) -> u64 {
        self.memory_mib << 20
    }

    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    fn parent_dir(&self) -> Result<PathBuf> {
        self.dir.clone().map_or_else(target_dir, Ok)
    }

    /// The number of keys that take this many bytes, with their values.
    fn keys_in(&self, bytes: u64) -> Result<u32> {
        let keys = bytes / (KEY_BYTES as u64 + u64::from(self.value_bytes));
        u32::try_from(keys).context("too many keys: use larger values or less data")
    }

    fn create_cgroup(&self) -> Result<MemoryCgroup> {
        MemoryCgroup::create(self.parent_cgroup.as_deref(), self.memory_bytes())
    }

    /// The program with the options for this memory limit, and for `ratio` times as much data.
    fn configure(&self, program: &ServerProgram, ratio: u64) -> ServerProgram {
        let (options, extra) = match program.dialect {
            FlagDialect::Kvrocks => (self.kvrocks_options(), &self.kvrocks_args),
            _ => (self.eagledb_options(ratio), &program.arguments),
        };
        let options = options.split_ascii_whitespace().map(String::from);
        ServerProgram { arguments: options.chain(extra.clone()).collect(), ..program.clone() }
    }

    fn eagledb_options(&self, ratio: u64) -> String {
        let pool_bytes = self.memory_bytes() * ratio * self.pool_percent / 100;
        let maxmemory = self.memory_bytes() * self.maxmemory_percent / 100;
        format!("--pool file --pool-size-max {pool_bytes} --tiering yes --maxmemory {maxmemory}")
    }

    /// The block cache and the write buffers take a quarter of the limit each, and the page cache
    /// the rest. Small blocks suit point reads, the values do not compress, and the archive of old
    /// write-ahead logs only serves replicas. Writes reach the kernel before their reply, as in
    /// EagleDB.
    fn kvrocks_options(&self) -> String {
        format!(
            "--rocksdb.block_cache_size {} --rocksdb.write_buffer_size {} \
             --rocksdb.max_write_buffer_number 2 --rocksdb.block_size 4096 \
             --rocksdb.compression no --rocksdb.wal_ttl_seconds 0 --rocksdb.wal_size_limit_mb 0",
            self.memory_mib / 4,
            self.memory_mib / 8
        )
    }

    fn programs(&self) -> Result<Vec<ServerProgram>> {
        let mut programs = self.setup.programs_with_default_peers(&[PeerServer::Kvrocks])?;
        ensure!(
            programs.iter().all(|program| program.dialect != FlagDialect::Redis),
            "only EagleDB and Kvrocks hold more data than memory: use --peer kvrocks or --peer none"
        );
        programs.retain(|program| !self.no_eagledb || program.dialect == FlagDialect::Kvrocks);
        Ok(programs)
    }
}

/// Measures all servers at all ratios.
pub(crate) fn run(arguments: &TieringArgs) -> Result<()> {
    let mut report = BenchReport::new("Data larger than memory", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let programs = arguments.programs()?;
    // A signal ends the run with an error, so that the data and the cgroup are removed.
    let is_interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&is_interrupted))?;
    }
    let limit_error = arguments.create_cgroup().err();
    report.print_paragraph(&format!(
        "{} Values of {} B, {} connections. {}",
        arguments.setup.describe(&programs),
        arguments.value_bytes,
        arguments.connections,
        describe_limit(arguments, limit_error.as_ref())
    ));
    report.add_json("page cache is limited", limit_error.is_none().into());
    let mut results = Vec::new();
    let needs_servers = arguments.rows != [TieringRow::Disk];
    for ratio in arguments.ratios.iter().copied().filter(|_| needs_servers) {
        for program in &programs {
            let cgroup = limit_error.is_none().then(|| arguments.create_cgroup()).transpose()?;
            let program = arguments.configure(program, ratio);
            eprintln!("{}, {ratio} x memory: {}", program.name, program.arguments.join(" "));
            let session = TieringSession::start(arguments, program, cgroup, &is_interrupted)?;
            results.push(session.measure_rows(ratio)?);
        }
    }
    if needs_servers {
        report.table("loads", &load_table(&results));
        report.table("servers", &server_table(&results));
        report.add_json("measurements", json!(results));
    }
    if arguments.has_row(TieringRow::Disk) {
        report.table("disk", &disk::measure(arguments)?);
    }
    report.finish()
}

fn describe_limit(arguments: &TieringArgs, error: Option<&anyhow::Error>) -> String {
    let mib = arguments.memory_mib;
    match error {
        None => format!("A cgroup limits each server to {mib} MiB, including its page cache."),
        Some(error) => format!(
            "**The page cache is NOT limited, so these results do not compare the servers.** They \
             are configured for {mib} MiB, but one that reads through the page cache can keep all \
             data in memory. There is no memory cgroup ({error:#}): run as root, or use \
             --parent-cgroup."
        ),
    }
}

/// A row for each load and server, with the servers of one load next to each other.
fn load_table(results: &[ServerResults]) -> ReportTable {
    let mut table = ReportTable::new(&[
        "data / memory",
        "load",
        "server",
        "K/s",
        "CPU us",
        "KB read",
        "KB written",
        "PING p50 ms",
        "PING p99 ms",
    ]);
    let mut rows: Vec<(&ServerResults, &RowMeasurement)> =
        results.iter().flat_map(|result| result.loads.iter().map(move |m| (result, m))).collect();
    rows.sort_by_key(|(result, measurement)| (result.ratio, measurement.row as u8));
    for (result, measurement) in rows {
        let milliseconds = |ms: Option<f64>| ms.map(|ms| format!("{ms:.2}")).unwrap_or_default();
        table.row(vec![
            result.ratio.to_string(),
            measurement.row.name().into(),
            result.server.clone(),
            format!("{:.1}", measurement.rate / 1e3),
            format!("{:.1}", measurement.cpu_us),
            format!("{:.1}", measurement.read_bytes / 1e3),
            format!("{:.1}", measurement.written_bytes / 1e3),
            milliseconds(measurement.ping_p50_ms),
            milliseconds(measurement.ping_p99_ms),
        ]);
    }
    table
}

fn server_table(results: &[ServerResults]) -> ReportTable {
    let mut table = ReportTable::new(&[
        "data / memory",
        "server",
        "fill K/s",
        "files MiB",
        "peak resident MiB",
        "stalls",
        "first GET after a crash, s",
    ]);
    for result in results {
        let crashes = &result.crash_seconds;
        let crash = (!crashes.is_empty()).then(|| median(crashes.iter().copied()));
        table.row(vec![
            result.ratio.to_string(),
            result.server.clone(),
            format!("{:.1}", result.fill_rate / 1e3),
            (result.file_bytes >> 20).to_string(),
            (result.peak_resident_bytes >> 20).to_string(),
            result.stalls.map(|stalls| stalls.to_string()).unwrap_or_default(),
            crash.map(|seconds| format!("{seconds:.2}")).unwrap_or_default(),
        ]);
    }
    table
}
