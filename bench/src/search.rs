//! `eagle-bench search`: the recall and speed of vector search, the time to load and index the
//! vectors, and the latency of a GET client meanwhile.
//!
//! Like text embeddings, the vectors form clusters in a lower-dimensional subspace. The ground
//! truth comes from the same server, with a query that forces a brute-force search.

pub(crate) mod text;
pub(crate) mod vector_sets;

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use eagle_resp::encode_into;
use serde_json::{Value, json};

use crate::client::{BlockingClient, Reply};
use crate::reader::GetProbe;
use crate::report::{BenchReport, ReportTable, quantile};
use crate::server::{BenchServer, ServerProgram};
use crate::setup::SetupArgs;

/// The dimension of the subspace that the vectors are close to.
const SUBSPACE_DIMENSIONS: usize = 32;
/// The approximate number of vectors per cluster.
const CLUSTER_SIZE: usize = 100;
/// The number of results per search.
const NEAREST: usize = 10;
/// The pipeline depth for loading vectors.
const PIPELINED: usize = 64;
/// The interval between polls of the index.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Arguments of `search`.
#[derive(clap::Args)]
pub(crate) struct SearchArgs {
    #[command(flatten)]
    setup: SetupArgs,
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
pub(crate) fn run(arguments: &SearchArgs) -> Result<()> {
    let mut report = BenchReport::new("Nearest vectors", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let program = arguments.setup.eagledb(usize::from(arguments.shards))?;
    report.print_paragraph(&format!(
        "{} The server has shards={}. {} vectors of {} numbers (FLOAT32, cosine, M 16, \
         EF_CONSTRUCTION 200) are written: the last {} at {} a second. Another client sends a GET \
         every 0.5 ms. Recall is that of the {NEAREST} nearest.",
        arguments.setup.describe(std::slice::from_ref(&program)),
        arguments.shards,
        arguments.vectors,
        arguments.dimensions,
        arguments.arriving(),
        arguments.rate
    ));
    let mut bench = VectorBench::start(arguments, &program)?;
    let empty_bytes = bench.server.resident_bytes()?;
    let mut times =
        ReportTable::new(&["phase", "seconds", "GETs", "GET p50 ms", "p99 ms", "longest ms"]);
    let mut raw = Vec::new();
    for (name, phase) in [
        ("at rest", VectorBench::stay_idle as fn(&mut VectorBench, &SearchArgs) -> Result<()>),
        ("vectors are loaded", VectorBench::load),
        ("all are linked", VectorBench::wait_until_linked),
        ("more arrive", VectorBench::write_at_rate),
        ("the last are linked", VectorBench::wait_until_linked),
    ] {
        let (reader, started) = (GetProbe::start(bench.server.address)?, Instant::now());
        phase(&mut bench, arguments)?;
        let (seconds, delays) = (started.elapsed().as_secs_f64(), reader.stop()?);
        let at = |part| if delays.is_empty() { f64::NAN } else { quantile(&delays, part) };
        let [p50, p99, longest] = [at(0.5), at(0.99), at(1.0)];
        let mut cells = vec![name.to_owned(), format!("{seconds:.1}"), delays.len().to_string()];
        cells.extend([p50, p99, longest].map(|ms| format!("{ms:.3}")));
        times.row(cells);
        raw.push(json!({"phase": name, "seconds": seconds, "gets": delays.len(),
            "p50_ms": p50, "p99_ms": p99, "longest_ms": longest}));
    }
    report.table("writing", &times);
    report.add_json("writing", raw.into());
    let bytes = bench.server.resident_bytes()?.saturating_sub(empty_bytes)
        / arguments.vectors.max(1) as u64;
    report.print_paragraph(&format!("A vector takes {bytes} resident bytes, with its hash."));
    let queries = bench.ground_truth(arguments)?;
    let mut found = ReportTable::new(&["EF_RUNTIME", "recall", "searches a second", "p99 ms"]);
    let rows: Vec<Value> = arguments
        .effort
        .iter()
        .map(|effort| bench.search(&queries, *effort, &mut found))
        .collect::<Result<_>>()?;
    report.table("searching", &found);
    report.add_json("searching", rows.into());
    report.finish()
}

impl SearchArgs {
    /// The number of vectors that are written at a steady rate.
    fn arriving(&self) -> usize {
        self.arriving.min(self.vectors)
    }
}

/// A query vector, and the keys of its true nearest neighbors.
type GroundTruth = (Vec<u8>, Vec<Vec<u8>>);

/// Generates clustered vectors.
struct VectorGenerator {
    rng: fastrand::Rng,
    basis: Vec<Vec<f32>>,
    centers: Vec<Vec<f32>>,
}

impl VectorGenerator {
    fn new(vectors: usize, dimensions: usize) -> Self {
        let mut generator =
            Self { rng: fastrand::Rng::with_seed(1), basis: Vec::new(), centers: Vec::new() };
        generator.basis =
            (0..SUBSPACE_DIMENSIONS).map(|_| generator.gaussians(dimensions)).collect();
        let clusters = vectors.div_ceil(CLUSTER_SIZE);
        generator.centers =
            (0..clusters).map(|_| generator.gaussians(SUBSPACE_DIMENSIONS)).collect();
        generator
    }

    /// Numbers with an approximately normal distribution around 0.
    fn gaussians(&mut self, count: usize) -> Vec<f32> {
        (0..count).map(|_| (0..6).map(|_| self.rng.f32()).sum::<f32>() - 3.0).collect()
    }

    fn vector(&mut self) -> Vec<u8> {
        let dimensions = self.basis[0].len();
        let (own, mut vector) = (self.gaussians(SUBSPACE_DIMENSIONS), self.gaussians(dimensions));
        let center = &self.centers[self.rng.usize(..self.centers.len())];
        vector.iter_mut().for_each(|number| *number *= 0.3);
        for ((center, own), direction) in center.iter().zip(own).zip(&self.basis) {
            let coordinate = center + 0.6 * own;
            vector
                .iter_mut()
                .zip(direction)
                .for_each(|(number, part)| *number += coordinate * part);
        }
        vector.into_iter().flat_map(f32::to_le_bytes).collect()
    }
}

struct VectorBench {
    server: BenchServer,
    client: BlockingClient,
    generator: VectorGenerator,
}

impl VectorBench {
    fn start(arguments: &SearchArgs, program: &ServerProgram) -> Result<Self> {
        let first = arguments.setup.server_core;
        let cores: Vec<_> = (first..).take(usize::from(arguments.shards)).collect();
        let server = BenchServer::start(program, &cores)?;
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
        Ok(Self {
            server,
            client,
            generator: VectorGenerator::new(arguments.vectors, arguments.dimensions),
        })
    }

    fn call(&mut self, args: &[&[u8]]) -> Result<Reply> {
        let mut request = Vec::new();
        encode_into(&mut request, args.iter().copied());
        self.client.send(&request)?;
        self.client.reply()
    }

    fn stay_idle(&mut self, _: &SearchArgs) -> Result<()> {
        std::thread::sleep(Duration::from_secs(2));
        Ok(())
    }

    /// Writes the first vectors as fast as the server accepts them.
    fn load(&mut self, arguments: &SearchArgs) -> Result<()> {
        let (count, mut request) = (arguments.vectors - arguments.arriving(), Vec::new());
        for first in (0..count).step_by(PIPELINED) {
            let numbers = first..count.min(first + PIPELINED);
            request.clear();
            for number in numbers.clone() {
                let (key, vector) = (format!("doc:{number}"), self.generator.vector());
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
    fn write_at_rate(&mut self, arguments: &SearchArgs) -> Result<()> {
        let started = Instant::now();
        for number in 0..arguments.arriving() {
            let vector = self.generator.vector();
            let due = Duration::from_secs_f64(number as f64 / f64::from(arguments.rate.max(1)));
            std::thread::sleep(due.saturating_sub(started.elapsed()));
            let key = format!("doc:{}", arguments.vectors - arguments.arriving() + number);
            let reply = self.call(&[b"HSET", key.as_bytes(), b"v", &vector])?;
            ensure!(reply == Reply::Integer(1), "HSET answered {reply:?}");
        }
        Ok(())
    }

    /// Waits until all vectors are in the graph.
    fn wait_until_linked(&mut self, _: &SearchArgs) -> Result<()> {
        loop {
            let Reply::Array(Some(fields)) = self.client.call(&["FT.INFO", "i"])? else {
                bail!("FT.INFO answers with an array");
            };
            let name = Reply::Bulk(Some(b"vectors_to_link".to_vec()));
            let position = fields.iter().position(|field| *field == name);
            match position.and_then(|position| fields.get(position + 1)) {
                Some(Reply::Integer(0)) => return Ok(()),
                Some(Reply::Integer(_)) => std::thread::sleep(POLL_INTERVAL),
                other => bail!("vectors_to_link is {other:?}"),
            }
        }
    }

    /// The keys of the nearest vectors.
    fn nearest(&mut self, vector: &[u8], options: &str) -> Result<Vec<Vec<u8>>> {
        let query = format!("*=>[KNN {NEAREST} @v $v {options}]");
        let query = query.as_bytes();
        let options: [&[u8]; 7] = [b"NOCONTENT", b"TIMEOUT", b"0", b"PARAMS", b"2", b"v", vector];
        let args = [&[&b"FT.SEARCH"[..], b"i", query][..], &options].concat();
        let reply = self.call(&args)?;
        let Reply::Array(Some(found)) = reply else { bail!("FT.SEARCH answered {reply:?}") };
        let key = |reply| if let Reply::Bulk(Some(key)) = reply { Some(key) } else { None };
        Ok(found.into_iter().filter_map(key).collect())
    }

    /// Generates query vectors with their ground truth.
    fn ground_truth(&mut self, arguments: &SearchArgs) -> Result<Vec<GroundTruth>> {
        let query = |_| {
            let vector = self.generator.vector();
            let exact = self.nearest(&vector, "HYBRID_POLICY ADHOC_BF")?;
            Ok((vector, exact))
        };
        (0..arguments.searches).map(query).collect()
    }

    fn search(
        &mut self,
        queries: &[GroundTruth],
        effort: u32,
        table: &mut ReportTable,
    ) -> Result<Value> {
        let options = format!("EF_RUNTIME {effort}");
        let (mut delays, mut correct, mut all) = (Vec::new(), 0, 0);
        for (vector, exact) in queries {
            let started = Instant::now();
            let found = self.nearest(vector, &options)?;
            delays.push(started.elapsed().as_secs_f64() * 1e3);
            correct += exact.iter().filter(|key| found.contains(key)).count();
            all += exact.len();
        }
        let seconds = delays.iter().sum::<f64>() / 1e3;
        delays.sort_by(f64::total_cmp);
        let (recall, rate) = (correct as f64 / all.max(1) as f64, delays.len() as f64 / seconds);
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
