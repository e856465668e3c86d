//! `eagle-bench search`: the recall and speed of vector search, the time to load and index the
//! vectors, and the latency of a GET client meanwhile.
//!
//! Like text embeddings, the vectors form clusters in a lower-dimensional subspace. The ground
//! truth comes from the same server, with a query that forces a brute-force search.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use eagle_resp::encode_into;
use serde_json::{Value, json};

use crate::client::{Client, Reply};
use crate::reader::Reader;
use crate::report::{Report, Table, quantile};
use crate::server::{Program, Server};
use crate::setup::Setup;

/// The dimension of the subspace that the vectors are close to.
const INNER: usize = 32;
/// The approximate number of vectors per cluster.
const CLUSTER: usize = 100;
/// The number of results per search.
const NEAREST: usize = 10;
/// The pipeline depth for loading vectors.
const PIPELINED: usize = 64;
/// The interval between polls of the index.
const LOOK: Duration = Duration::from_millis(50);

/// Arguments of `search`.
#[derive(clap::Args)]
pub(crate) struct Search {
    #[command(flatten)]
    setup: Setup,
    /// Number of vectors
    #[arg(long, default_value_t = 20_000)]
    vectors: usize,
    /// Dimensions of a vector
    #[arg(long, default_value_t = 768)]
    dimensions: usize,
    /// How many of them are written at a steady rate, after the others
    #[arg(long, default_value_t = 20_000)]
    arriving: usize,
    /// Vectors per second at that steady rate
    #[arg(long, default_value_t = 1_000)]
    rate: u32,
    /// Cores of the server, starting with its first. A load generator without its own core takes
    /// some of their time
    #[arg(long, default_value_t = 1)]
    shards: u16,
    /// Searches for each value of EF_RUNTIME
    #[arg(long, default_value_t = 500)]
    searches: usize,
    /// Values of EF_RUNTIME
    #[arg(long, value_delimiter = ',', default_values_t = [10, 50, 100])]
    effort: Vec<u32>,
}

/// Measures EagleDB.
pub(crate) fn run(arguments: &Search) -> Result<()> {
    let mut report = Report::new("Nearest vectors", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let program = arguments.setup.eagledb(usize::from(arguments.shards))?;
    report.say(&format!(
        "{} The server has {} shards. {} vectors of {} numbers (FLOAT32, cosine, M 16, \
         EF_CONSTRUCTION 200) are written: the last {} at {} a second. Another client sends a GET \
         every 0.5 ms. Recall is that of the {NEAREST} nearest.",
        arguments.setup.describe(std::slice::from_ref(&program)),
        arguments.shards,
        arguments.vectors,
        arguments.dimensions,
        arguments.arriving(),
        arguments.rate
    ));
    let mut bench = Bench::start(arguments, &program)?;
    let mut times = Table::new(&["phase", "seconds", "GETs", "GET p50 ms", "p99 ms", "longest ms"]);
    let mut raw = Vec::new();
    for (name, phase) in [
        ("at rest", Bench::rest as fn(&mut Bench, &Search) -> Result<()>),
        ("vectors are loaded", Bench::load),
        ("all are linked", Bench::link),
        ("more arrive", Bench::fill),
        ("the last are linked", Bench::link),
    ] {
        let (reader, begun) = (Reader::start(bench.server.address)?, Instant::now());
        phase(&mut bench, arguments)?;
        let (seconds, delays) = (begun.elapsed().as_secs_f64(), reader.stop()?);
        let at = |part| if delays.is_empty() { f64::NAN } else { quantile(&delays, part) };
        let [middle, most, longest] = [at(0.5), at(0.99), at(1.0)];
        let mut cells = vec![name.to_owned(), format!("{seconds:.1}"), delays.len().to_string()];
        cells.extend([middle, most, longest].map(|ms| format!("{ms:.3}")));
        times.row(cells);
        raw.push(json!({"phase": name, "seconds": seconds, "gets": delays.len(),
            "p50_ms": middle, "p99_ms": most, "longest_ms": longest}));
    }
    report.table("writing", &times);
    report.figures("writing", raw.into());
    let questions = bench.questions(arguments)?;
    let mut found = Table::new(&["EF_RUNTIME", "recall", "searches a second", "p99 ms"]);
    let rows: Vec<Value> = arguments
        .effort
        .iter()
        .map(|effort| bench.search(&questions, *effort, &mut found))
        .collect::<Result<_>>()?;
    report.table("searching", &found);
    report.figures("searching", rows.into());
    report.finish()
}

impl Search {
    /// The number of vectors that are written at a steady rate.
    fn arriving(&self) -> usize {
        self.arriving.min(self.vectors)
    }
}

/// A query vector, and the keys of its true nearest neighbors.
type Question = (Vec<u8>, Vec<Vec<u8>>);

/// Generates clustered vectors.
struct Maker {
    rng: fastrand::Rng,
    basis: Vec<Vec<f32>>,
    middles: Vec<Vec<f32>>,
}

impl Maker {
    fn new(arguments: &Search) -> Self {
        let mut maker =
            Self { rng: fastrand::Rng::with_seed(1), basis: Vec::new(), middles: Vec::new() };
        maker.basis = (0..INNER).map(|_| maker.numbers(arguments.dimensions)).collect();
        let clusters = arguments.vectors.div_ceil(CLUSTER);
        maker.middles = (0..clusters).map(|_| maker.numbers(INNER)).collect();
        maker
    }

    /// Numbers with an approximately normal distribution around 0.
    fn numbers(&mut self, count: usize) -> Vec<f32> {
        (0..count).map(|_| (0..6).map(|_| self.rng.f32()).sum::<f32>() - 3.0).collect()
    }

    fn vector(&mut self) -> Vec<u8> {
        let dimensions = self.basis[0].len();
        let (own, mut vector) = (self.numbers(INNER), self.numbers(dimensions));
        let middle = &self.middles[self.rng.usize(..self.middles.len())];
        vector.iter_mut().for_each(|number| *number *= 0.3);
        for ((middle, own), direction) in middle.iter().zip(own).zip(&self.basis) {
            let far = middle + 0.6 * own;
            vector.iter_mut().zip(direction).for_each(|(number, part)| *number += far * part);
        }
        vector.into_iter().flat_map(f32::to_le_bytes).collect()
    }
}

struct Bench {
    server: Server,
    client: Client,
    maker: Maker,
}

impl Bench {
    fn start(arguments: &Search, program: &Program) -> Result<Self> {
        let first = arguments.setup.server_core;
        let cores: Vec<_> = (first..).take(usize::from(arguments.shards)).collect();
        let server = Server::start(program, &cores)?;
        let mut client = server.client()?;
        client.expect_ok(&["SET", "key", "value"])?;
        let dimensions = arguments.dimensions.to_string();
        client.expect_ok(&[
            "FT.CREATE",
            "i",
            "PREFIX",
            "1",
            "doc:",
            "SCHEMA",
            "v",
            "VECTOR",
            "HNSW",
            "6",
            "TYPE",
            "FLOAT32",
            "DIM",
            &dimensions,
            "DISTANCE_METRIC",
            "COSINE",
        ])?;
        Ok(Self { server, client, maker: Maker::new(arguments) })
    }

    fn ask(&mut self, words: &[&[u8]]) -> Result<Reply> {
        let mut request = Vec::new();
        encode_into(&mut request, words.iter().copied());
        self.client.send(&request)?;
        self.client.reply()
    }

    fn rest(&mut self, _: &Search) -> Result<()> {
        std::thread::sleep(Duration::from_secs(2));
        Ok(())
    }

    /// Writes the first vectors as fast as the server accepts them.
    fn load(&mut self, arguments: &Search) -> Result<()> {
        let (count, mut request) = (arguments.vectors - arguments.arriving(), Vec::new());
        for first in (0..count).step_by(PIPELINED) {
            let numbers = first..count.min(first + PIPELINED);
            request.clear();
            for number in numbers.clone() {
                let (key, vector) = (format!("doc:{number}"), self.maker.vector());
                encode_into(&mut request, [b"HSET", key.as_bytes(), b"v", &vector]);
            }
            self.client.send(&request)?;
            for _ in numbers {
                let reply = self.client.reply()?;
                ensure!(reply == Reply::Integer(1), "HSET answered {reply:?}");
            }
        }
        Ok(())
    }

    /// Writes the last vectors, each when it is due.
    fn fill(&mut self, arguments: &Search) -> Result<()> {
        let begun = Instant::now();
        for number in 0..arguments.arriving() {
            let vector = self.maker.vector();
            let due = Duration::from_secs_f64(number as f64 / f64::from(arguments.rate.max(1)));
            std::thread::sleep(due.saturating_sub(begun.elapsed()));
            let key = format!("doc:{}", arguments.vectors - arguments.arriving() + number);
            let reply = self.ask(&[b"HSET", key.as_bytes(), b"v", &vector])?;
            ensure!(reply == Reply::Integer(1), "HSET answered {reply:?}");
        }
        Ok(())
    }

    /// Waits until all vectors are in the graph.
    fn link(&mut self, _: &Search) -> Result<()> {
        loop {
            let Reply::Array(Some(facts)) = self.client.call(&["FT.INFO", "i"])? else {
                bail!("FT.INFO answers with an array");
            };
            let name = Reply::Bulk(Some(b"vectors_to_link".to_vec()));
            let place = facts.iter().position(|fact| *fact == name);
            match place.and_then(|place| facts.get(place + 1)) {
                Some(Reply::Integer(0)) => return Ok(()),
                Some(Reply::Integer(_)) => std::thread::sleep(LOOK),
                other => bail!("vectors_to_link is {other:?}"),
            }
        }
    }

    /// The keys of the nearest vectors.
    fn nearest(&mut self, vector: &[u8], options: &str) -> Result<Vec<Vec<u8>>> {
        let query = format!("*=>[KNN {NEAREST} @v $v {options}]");
        let query = query.as_bytes();
        let options: [&[u8]; 7] = [b"NOCONTENT", b"TIMEOUT", b"0", b"PARAMS", b"2", b"v", vector];
        let words = [&[&b"FT.SEARCH"[..], b"i", query][..], &options].concat();
        let reply = self.ask(&words)?;
        let Reply::Array(Some(found)) = reply else { bail!("FT.SEARCH answered {reply:?}") };
        let key = |reply| if let Reply::Bulk(Some(key)) = reply { Some(key) } else { None };
        Ok(found.into_iter().filter_map(key).collect())
    }

    /// Generates query vectors with their ground truth.
    fn questions(&mut self, arguments: &Search) -> Result<Vec<Question>> {
        let question = |_| {
            let vector = self.maker.vector();
            let exact = self.nearest(&vector, "HYBRID_POLICY ADHOC_BF")?;
            Ok((vector, exact))
        };
        (0..arguments.searches).map(question).collect()
    }

    fn search(&mut self, questions: &[Question], effort: u32, table: &mut Table) -> Result<Value> {
        let options = format!("EF_RUNTIME {effort}");
        let (mut delays, mut right, mut all) = (Vec::new(), 0, 0);
        for (vector, exact) in questions {
            let begun = Instant::now();
            let found = self.nearest(vector, &options)?;
            delays.push(begun.elapsed().as_secs_f64() * 1e3);
            right += exact.iter().filter(|key| found.contains(key)).count();
            all += exact.len();
        }
        let seconds = delays.iter().sum::<f64>() / 1e3;
        delays.sort_by(f64::total_cmp);
        let (recall, rate) = (right as f64 / all.max(1) as f64, delays.len() as f64 / seconds);
        let p99 = if delays.is_empty() { f64::NAN } else { quantile(&delays, 0.99) };
        table.row(vec![
            effort.to_string(),
            format!("{recall:.4}"),
            format!("{rate:.0}"),
            format!("{p99:.2}"),
        ]);
        Ok(json!({"effort": effort, "recall": recall, "searches_s": rate, "p99_ms": p99}))
    }
}
