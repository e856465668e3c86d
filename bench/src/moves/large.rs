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

use super::data::{tags, text};
use super::nodes::{Node, ask_until_ok};
use super::{MOVE_MAX, Moves};
use crate::client::{Client, Reply, info_field};
use crate::pinger::{Delays, Pinger};
use crate::report::Table;
use crate::server::Program;

/// Fields that one request sets or reads, and the bytes of each value.
const FIELDS: usize = 1000;
const FIELD_BYTES: usize = 16;
/// Bytes of a string that one request writes or reads.
const PIECE_BYTES: usize = 1_000_000;
/// Bytes of an object in the array of a document.
const OBJECT_BYTES: usize = 100;
/// Keys in the slots 3300 and 15495, which stay with source and target.
const OTHERS: [&str; 2] = ["b", "a"];
/// The interval for polling the nodes.
const LOOK: Duration = Duration::from_millis(20);
/// The clients' sleep between polls, since they may share a core with the target.
const NAP: Duration = Duration::from_micros(100);
/// Memory is stable when it has not shrunk by [`SHRINKS_BYTES`] for this long.
const REST: Duration = Duration::from_secs(2);
const SHRINKS_BYTES: u64 = 1 << 20;

/// The type of a large value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum LargeType {
    Hash,
    String,
    Json,
}

/// The large values to migrate, and their sizes.
#[derive(clap::Args)]
pub(super) struct LargeValues {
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
    of: LargeType,
    key: String,
    /// Fields or megabytes.
    size: usize,
}

/// Migrates each value on each server that supports it.
pub(super) fn measure(arguments: &Moves, programs: &[Program]) -> Result<Table> {
    let heads = ["server", "value", "move s", "node", "GETs", "p50 ms", "p99", "p99.9", "longest"];
    let (mut table, large) = (Table::new(&heads), &arguments.large);
    for program in programs {
        for of in large.types.iter().copied() {
            let size = match of {
                LargeType::Hash => large.fields,
                LargeType::String => large.string_megabytes,
                LargeType::Json => large.json_megabytes,
            };
            ensure!(size > 0, "a large value is not empty");
            let value = LargeValue { of, key: format!("{{{}}}:large", tags(1)[0]), size };
            let nodes = arguments.start_pair(program)?;
            let mut source = nodes[0].server.client()?;
            let knows_json = !matches!(source.call(&["JSON.GET", &value.key])?, Reply::Error(_));
            if !nodes[0].moves_whole()? || of == LargeType::Json && !knows_json {
                eprintln!("left out: {} cannot move the {}", program.name, value.name());
                continue;
            }
            value.write(&mut source)?;
            rest(&mut source)?;
            let (delays, took) = while_they_read(&nodes, || move_value(&nodes, &value.key))?;
            value.check(&mut nodes[1].server.client()?)?;
            for (node, delays) in ["source", "target"].into_iter().zip(delays) {
                let took = format!("{:.1}", took.as_secs_f64());
                let named = [&program.name, &value.name(), &took, node, &delays.len().to_string()];
                let ms = [0.5, 0.99, 0.999, 1.0].map(|share| format!("{:.2}", delays.ms(share)));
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
fn move_value(nodes: &[Node], key: &str) -> Result<Duration> {
    let (mut source, mut target) = (nodes[0].server.client()?, nodes[1].server.client()?);
    let words = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", "0", "NODE", &nodes[1].id];
    let begun = Instant::now();
    ask_until_ok(&mut source, &words)?;
    while target.call(&["EXISTS", key])? != Reply::Integer(1) {
        ensure!(begun.elapsed() < MOVE_MAX, "no move:\n{}", nodes[0].server.output());
        thread::sleep(LOOK);
    }
    let took = begun.elapsed();
    while source.call(&["DBSIZE"])? != Reply::Integer(1) {
        ensure!(begun.elapsed() < MOVE_MAX, "the source keeps its copy");
        thread::sleep(LOOK);
    }
    rest(&mut source)?;
    Ok(took)
}

/// Waits until a node's memory stops shrinking.
fn rest(client: &mut Client) -> Result<()> {
    let (mut least, mut shrunk) = (u64::MAX, Instant::now());
    while shrunk.elapsed() < REST {
        let info = client.call(&["INFO", "memory"])?.text()?;
        let bytes: u64 = info_field(&info, "used_memory").unwrap_or_default().parse()?;
        if bytes + SHRINKS_BYTES <= least {
            (least, shrunk) = (bytes, Instant::now());
        }
        thread::sleep(5 * LOOK);
    }
    Ok(())
}

/// A client of each node reads a key during `work`. Returns their latencies.
fn while_they_read<T>(
    nodes: &[Node],
    work: impl FnOnce() -> Result<T>,
) -> Result<(Vec<Delays>, T)> {
    let mut pingers = Vec::new();
    for (node, key) in nodes.iter().zip(OTHERS) {
        node.server.client()?.expect_ok(&["SET", key, "here"])?;
        pingers.push(Pinger::asking(node.server.address, &["GET", key], b"$4\r\nhere\r\n")?);
    }
    let is_over = &AtomicBool::new(false);
    let read = move || -> Result<Vec<Delays>> {
        while !is_over.load(Ordering::Acquire) {
            pingers.iter_mut().try_for_each(Pinger::poll)?;
            thread::sleep(NAP);
        }
        Ok(pingers.iter_mut().map(Pinger::take).collect())
    };
    thread::scope(|scope| {
        let reading = scope.spawn(read);
        let done = work();
        is_over.store(true, Ordering::Release);
        Ok((reading.join().expect("a client does not panic")?, done?))
    })
}

impl LargeValue {
    fn name(&self) -> String {
        match self.of {
            LargeType::Hash => format!("hash of {} fields", self.size),
            LargeType::String => format!("string of {} MB", self.size),
            LargeType::Json => format!("document of {} MB", self.size),
        }
    }

    fn pieces(&self) -> usize {
        match self.of {
            LargeType::Hash => self.size.div_ceil(FIELDS),
            LargeType::String => self.size,
            LargeType::Json => 1,
        }
    }

    /// The fields of a piece, and its values. Only a hash has fields.
    fn piece(&self, number: usize) -> (Vec<String>, Vec<String>) {
        let rng = &mut Rng::with_seed(number as u64);
        match self.of {
            LargeType::Hash => {
                let fields = number * FIELDS..self.size.min((number + 1) * FIELDS);
                fields.map(|field| (format!("field:{field}"), text(rng, FIELD_BYTES))).unzip()
            }
            LargeType::String => (Vec::new(), vec![text(rng, PIECE_BYTES)]),
            LargeType::Json => {
                let object = |id: usize| {
                    let head = format!("{{\"id\":{id},\"text\":\"");
                    format!("{head}{}\"}}", text(rng, OBJECT_BYTES - head.len() - 3))
                };
                let objects: Vec<String> =
                    (0..self.size * 1_000_000 / OBJECT_BYTES).map(object).collect();
                (Vec::new(), vec![format!("[{}]", objects.join(","))])
            }
        }
    }

    fn write(&self, client: &mut Client) -> Result<()> {
        for number in 0..self.pieces() {
            let ((fields, values), key) = (self.piece(number), self.key.as_str());
            let pairs = fields.iter().zip(&values).flat_map(|(field, value)| [&**field, value]);
            let words: Vec<&str> = match self.of {
                LargeType::Hash => ["HSET", key].into_iter().chain(pairs).collect(),
                LargeType::String => vec!["APPEND", key, &values[0]],
                LargeType::Json => vec!["JSON.SET", key, "$", &values[0]],
            };
            let mut request = Vec::new();
            encode_into(&mut request, words.iter().map(|word| word.as_bytes()));
            client.send(&request)?;
            let reply = client.reply()?;
            ensure!(!matches!(reply, Reply::Error(_)), "{} is refused: {reply:?}", words[0]);
        }
        Ok(())
    }

    /// Fails unless the node has exactly the expected value.
    fn check(&self, client: &mut Client) -> Result<()> {
        let key = self.key.as_str();
        let (command, len) = match self.of {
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
            let words: Vec<&str> = match self.of {
                LargeType::Hash => ["HMGET", key].into_iter().chain(fields).collect(),
                LargeType::String => vec!["GETRANGE", key, &ends[0], &ends[1]],
                LargeType::Json => vec!["JSON.GET", key],
            };
            let found = client.call(&words)?.texts()?;
            ensure!(found == values, "piece {number} of the {} differs", self.name());
        }
        Ok(())
    }
}
