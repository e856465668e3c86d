//! `eagle-bench moves --large`: migrates one large value, while a client of each node reads a key
//! in another slot.
//!
//! The clients read from the start of the migration until the source has freed its copy. Then the
//! program reads the whole value from the target, and fails if it differs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;

use super::data::{random_text, tags};
use super::nodes::{BenchNode, retry_until_ok};
use super::{MIGRATION_TIMEOUT, MovesArgs};
use crate::client::{BlockingClient, Reply, info_field};
use crate::pinger::{LatencyProbe, PingLatencies};
use crate::report::ReportTable;
use crate::server::ServerProgram;

/// Fields that one request sets or reads, and the bytes of each value.
const FIELDS: usize = 1000;
const FIELD_BYTES: usize = 16;
/// Bytes of a string that one request writes or reads.
const PIECE_BYTES: usize = 1_000_000;
/// Bytes of an object in the array of a document.
const OBJECT_BYTES: usize = 100;
/// Keys in the slots 3300 and 15495, which stay with source and target.
const PROBE_KEYS: [&str; 2] = ["b", "a"];
/// The interval for polling the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The clients' sleep between polls, since they may share a core with the target.
const CLIENT_SLEEP: Duration = Duration::from_micros(100);
/// Memory is stable when it has not shrunk by [`SHRINK_BYTES_MIN`] for this long.
const STABLE_TIME: Duration = Duration::from_secs(2);
const SHRINK_BYTES_MIN: u64 = 1 << 20;

/// The type of a large value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum LargeType {
    Hash,
    String,
    Json,
}

/// The large values to migrate, and their sizes.
#[derive(clap::Args)]
pub(super) struct LargeValueArgs {
    /// Migrates one large value of each of these types, and shows the effect on clients of other
    /// slots
    #[arg(long = "large", value_name = "TYPES", value_delimiter = ',')]
    pub(super) types: Vec<LargeType>,
    /// Fields of the large hash
    #[arg(long, default_value_t = 10_000_000)]
    fields: usize,
    /// Megabytes of the large string
    #[arg(long, default_value_t = 500)]
    string_megabytes: usize,
    /// Megabytes of the large document
    #[arg(long, default_value_t = 50)]
    json_megabytes: usize,
}

/// A large value in slot 0. It is written and read in pieces.
struct LargeValue {
    value_type: LargeType,
    key: String,
    /// Fields or megabytes.
    size: usize,
}

/// Migrates each value on each server that supports it.
pub(super) fn measure(arguments: &MovesArgs, programs: &[ServerProgram]) -> Result<ReportTable> {
    let headers =
        ["server", "value", "move s", "node", "GETs", "p50 ms", "p99", "p99.9", "longest"];
    let (mut table, large) = (ReportTable::new(&headers), &arguments.large);
    for program in programs {
        for value_type in large.types.iter().copied() {
            let size = match value_type {
                LargeType::Hash => large.fields,
                LargeType::String => large.string_megabytes,
                LargeType::Json => large.json_megabytes,
            };
            ensure!(size > 0, "a large value is not empty");
            let value = LargeValue { value_type, key: format!("{{{}}}:large", tags(1)[0]), size };
            let nodes = arguments.start_pair(program)?;
            let mut source = nodes[0].server.client()?;
            let knows_json = !matches!(source.call(&["JSON.GET", &value.key])?, Reply::Error(_));
            if !nodes[0].supports_slot_migration()? || value_type == LargeType::Json && !knows_json
            {
                eprintln!("left out: {} cannot move the {}", program.name, value.name());
                continue;
            }
            value.write(&mut source)?;
            wait_for_stable_memory(&mut source)?;
            let (delays, took) = with_readers(&nodes, || migrate_value(&nodes, &value.key))?;
            value.check(&mut nodes[1].server.client()?)?;
            for (node, delays) in ["source", "target"].into_iter().zip(delays) {
                let took = format!("{:.1}", took.as_secs_f64());
                let named = [&program.name, &value.name(), &took, node, &delays.len().to_string()];
                let ms = [0.5, 0.99, 0.999, 1.0]
                    .map(|quantile| format!("{:.2}", delays.quantile_ms(quantile)));
                let row: Vec<String> = named.map(str::to_owned).into_iter().chain(ms).collect();
                eprintln!("{}", row.join("  "));
                table.row(row);
            }
        }
    }
    Ok(table)
}

/// Migrates slot 0, and waits until the source has freed its copy. Returns the time until the
/// target served the key.
fn migrate_value(nodes: &[BenchNode], key: &str) -> Result<Duration> {
    let (mut source, mut target) = (nodes[0].server.client()?, nodes[1].server.client()?);
    let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "0", "NODE", &nodes[1].id];
    let started = Instant::now();
    retry_until_ok(&mut source, &args)?;
    while target.call(&["EXISTS", key])? != Reply::Integer(1) {
        ensure!(started.elapsed() < MIGRATION_TIMEOUT, "no move:\n{}", nodes[0].server.output());
        thread::sleep(POLL_INTERVAL);
    }
    let took = started.elapsed();
    while source.call(&["DBSIZE"])? != Reply::Integer(1) {
        ensure!(started.elapsed() < MIGRATION_TIMEOUT, "the source keeps its copy");
        thread::sleep(POLL_INTERVAL);
    }
    wait_for_stable_memory(&mut source)?;
    Ok(took)
}

/// Waits until a node's memory stops shrinking.
fn wait_for_stable_memory(client: &mut BlockingClient) -> Result<()> {
    let (mut lowest, mut shrunk) = (u64::MAX, Instant::now());
    while shrunk.elapsed() < STABLE_TIME {
        let info = client.call(&["INFO", "memory"])?.text()?;
        let bytes: u64 = info_field(&info, "used_memory").unwrap_or_default().parse()?;
        if bytes + SHRINK_BYTES_MIN <= lowest {
            (lowest, shrunk) = (bytes, Instant::now());
        }
        thread::sleep(5 * POLL_INTERVAL);
    }
    Ok(())
}

/// A client of each node reads a key during `work`. Returns their latencies.
fn with_readers<T>(
    nodes: &[BenchNode],
    work: impl FnOnce() -> Result<T>,
) -> Result<(Vec<PingLatencies>, T)> {
    let mut pingers = Vec::new();
    for (node, key) in nodes.iter().zip(PROBE_KEYS) {
        node.server.client()?.expect_ok(&["SET", key, "here"])?;
        pingers.push(LatencyProbe::with_request(
            node.server.address,
            &["GET", key],
            b"$4\r\nhere\r\n",
        )?);
    }
    let should_stop = &AtomicBool::new(false);
    let read = move || -> Result<Vec<PingLatencies>> {
        while !should_stop.load(Ordering::Acquire) {
            pingers.iter_mut().try_for_each(LatencyProbe::poll)?;
            thread::sleep(CLIENT_SLEEP);
        }
        Ok(pingers.iter_mut().map(LatencyProbe::take_latencies).collect())
    };
    thread::scope(|scope| {
        let reading = scope.spawn(read);
        let done = work();
        should_stop.store(true, Ordering::Release);
        Ok((reading.join().expect("a client does not panic")?, done?))
    })
}

impl LargeValue {
    fn name(&self) -> String {
        match self.value_type {
            LargeType::Hash => format!("hash of {} fields", self.size),
            LargeType::String => format!("string of {} MB", self.size),
            LargeType::Json => format!("document of {} MB", self.size),
        }
    }

    fn pieces(&self) -> usize {
        match self.value_type {
            LargeType::Hash => self.size.div_ceil(FIELDS),
            LargeType::String => self.size,
            LargeType::Json => 1,
        }
    }

    /// The fields of a piece, and its values. Only a hash has fields.
    fn piece(&self, number: usize) -> (Vec<String>, Vec<String>) {
        let rng = &mut Rng::with_seed(number as u64);
        match self.value_type {
            LargeType::Hash => {
                let fields = number * FIELDS..self.size.min((number + 1) * FIELDS);
                fields
                    .map(|field| (format!("field:{field}"), random_text(rng, FIELD_BYTES)))
                    .unzip()
            }
            LargeType::String => (Vec::new(), vec![random_text(rng, PIECE_BYTES)]),
            LargeType::Json => {
                let object = |id: usize| {
                    let head = format!("{{\"id\":{id},\"text\":\"");
                    format!("{head}{}\"}}", random_text(rng, OBJECT_BYTES - head.len() - 3))
                };
                let objects: Vec<String> =
                    (0..self.size * 1_000_000 / OBJECT_BYTES).map(object).collect();
                (Vec::new(), vec![format!("[{}]", objects.join(","))])
            }
        }
    }

    fn write(&self, client: &mut BlockingClient) -> Result<()> {
        for number in 0..self.pieces() {
            let ((fields, values), key) = (self.piece(number), self.key.as_str());
            let pairs = fields.iter().zip(&values).flat_map(|(field, value)| [&**field, value]);
            let args: Vec<&str> = match self.value_type {
                LargeType::Hash => ["HSET", key].into_iter().chain(pairs).collect(),
                LargeType::String => vec!["APPEND", key, &values[0]],
                LargeType::Json => vec!["JSON.SET", key, "$", &values[0]],
            };
            let mut request = Vec::new();
            encode_into(&mut request, args.iter().map(|word| word.as_bytes()));
            client.send(&request)?;
            let reply = client.reply()?;
            ensure!(!matches!(reply, Reply::Error(_)), "{} is refused: {reply:?}", args[0]);
        }
        Ok(())
    }

    /// Fails unless the node has exactly the expected value.
    fn check(&self, client: &mut BlockingClient) -> Result<()> {
        let key = self.key.as_str();
        let (command, len) = match self.value_type {
            LargeType::Hash => ("HLEN", self.size),
            LargeType::String => ("STRLEN", self.size * PIECE_BYTES),
            LargeType::Json => ("JSON.ARRLEN", self.size * 1_000_000 / OBJECT_BYTES),
        };
        let found = client.call(&[command, key])?;
        ensure!(found == Reply::Integer(len as i64), "{command} of the {}: {found:?}", self.name());
        for number in 0..self.pieces() {
            let (fields, values) = self.piece(number);
            let ends = [number * PIECE_BYTES, (number + 1) * PIECE_BYTES - 1];
            let ends = ends.map(|at| at.to_string());
            let fields = fields.iter().map(String::as_str);
            let args: Vec<&str> = match self.value_type {
                LargeType::Hash => ["HMGET", key].into_iter().chain(fields).collect(),
                LargeType::String => vec!["GETRANGE", key, &ends[0], &ends[1]],
                LargeType::Json => vec!["JSON.GET", key],
            };
            let found = client.call(&args)?.texts()?;
            ensure!(found == values, "piece {number} of the {} differs", self.name());
        }
        Ok(())
    }
}
