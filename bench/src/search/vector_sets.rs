//! `eagle-bench vector-sets`: the CPU time, memory and recall of a vector set, beside Redis 8.
//!
//! The servers take turns with the same pipelined commands, so a busy machine slows them alike. A
//! phase lasts until they are idle, so background work counts. The ground truth is an exact search
//! of the unquantized vectors.

use std::{fs, path::PathBuf, thread, time::Duration};

use anyhow::{Result, ensure};
use eagle_resp::encode_into;

use super::{NEAREST, PIPELINED, VectorGenerator};
use crate::client::Reply;
use crate::peers::PeerServer;
use crate::process::exact_cpu_seconds;
use crate::report::{BenchReport, ReportTable};
use crate::server::{BenchServer, ServerProgram};
use crate::setup::SetupArgs;

/// The commands of a server's turn.
const TURN_REQUESTS: usize = 4 * PIPELINED;
/// One in so many vectors is removed at the end.
const REMOVAL_STEP: usize = 3;
/// Within this time, both servers return unused buffers to the system.
const MEMORY_DELAY: Duration = Duration::from_secs(12);
/// A server is idle if it uses less than a hundredth of this interval.
const IDLE_INTERVAL: Duration = Duration::from_millis(300);

/// Arguments of `vector-sets`.
#[derive(clap::Args)]
pub(crate) struct VectorSetArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Number of vectors
    #[arg(long, default_value_t = 20_000)]
    vectors: usize,
    /// Dimensions of a vector
    #[arg(long, default_value_t = 768)]
    dimensions: usize,
    /// A file of little-endian 32-bit floats, such as bench/embeddings.py writes: the vectors, and
    /// then those to search for [default: synthetic vectors]
    #[arg(long)]
    file: Option<PathBuf>,
    /// Options of VADD
    #[arg(long, value_delimiter = ',', default_value = "Q8,NOQUANT,BIN")]
    quantization: Vec<String>,
    /// Searches for each value of EF
    #[arg(long, default_value_t = 1000)]
    searches: usize,
    /// Values of EF
    #[arg(long, value_delimiter = ',', default_values_t = [20, 100])]
    effort: Vec<u32>,
}

pub(crate) fn run(arguments: &VectorSetArgs) -> Result<()> {
    let mut report = BenchReport::new("Vector sets", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let mut programs = arguments.setup.programs_with_default_peers(&[PeerServer::Redis8])?;
    programs[0].arguments.splice(..0, ["--pool", "auto"].map(String::from));
    report.print_paragraph(&format!(
        "{} EagleDB has one shard with a pool. {} vectors of {} dimensions, M 16, EF 200. Times \
         are CPU us per command; VSIM has NOTHREAD. Recall is that of the {NEAREST} nearest.",
        arguments.setup.describe(&programs),
        arguments.vectors,
        arguments.dimensions,
    ));
    let all = arguments.read_vectors()?;
    let (vectors, queries) = all.split_at(arguments.vectors);
    let truth = {
        let server = [arguments.setup.start(&programs[0])?];
        measure(&server, additions(vectors, "NOQUANT M 4 EF 4"))?;
        measure(&server, searches(queries, "TRUTH"))?.remove(0).1
    };
    let efforts: Vec<_> =
        arguments.effort.iter().map(|ef| format!("VSIM EF {ef} (recall)")).collect();
    let mut columns = vec!["quantization", "server", "bytes a vector", "VADD"];
    columns.extend(efforts.iter().map(String::as_str).chain(["VREM"]));
    let mut table = ReportTable::new(&columns);
    for quantization in &arguments.quantization {
        for row in arguments.rows(&programs, quantization, &all, &truth)? {
            table.row(row);
        }
    }
    report.table("vector sets", &table);
    report.finish()
}

impl VectorSetArgs {
    /// The vectors of the set, and then those of the searches.
    fn read_vectors(&self) -> Result<Vec<Vec<u8>>> {
        let count = self.vectors + self.searches;
        let Some(path) = &self.file else {
            let mut generator = VectorGenerator::new(self.vectors, self.dimensions);
            return Ok((0..count).map(|_| generator.vector()).collect());
        };
        let (bytes, each) = (fs::read(path)?, self.dimensions * size_of::<f32>());
        ensure!(bytes.len() >= count * each, "{} has fewer than {count} vectors", path.display());
        Ok(bytes.chunks(each).take(count).map(<[u8]>::to_vec).collect())
    }

    fn rows(
        &self,
        programs: &[ServerProgram],
        quantization: &str,
        all: &[Vec<u8>],
        truth: &[Reply],
    ) -> Result<Vec<Vec<String>>> {
        let servers: Vec<_> =
            programs.iter().map(|it| self.setup.start(it)).collect::<Result<_>>()?;
        let resident =
            || servers.iter().map(BenchServer::resident_bytes).collect::<Result<Vec<_>>>();
        let (vectors, queries) = all.split_at(self.vectors);
        thread::sleep(IDLE_INTERVAL);
        let empty = resident()?;
        let added = measure(&servers, additions(vectors, quantization))?;
        let search = |ef| measure(&servers, searches(queries, &format!("EF {ef} NOTHREAD")));
        let found: Vec<_> = self.effort.iter().map(search).collect::<Result<_>>()?;
        thread::sleep(MEMORY_DELAY);
        let full = resident()?;
        let names = (0..self.vectors).step_by(REMOVAL_STEP);
        let removed = measure(&servers, names.map(|nth| request(&format!("VREM set {nth}"), &[])))?;
        let row = |at: usize| {
            let bytes = full[at].saturating_sub(empty[at]) / self.vectors as u64;
            let mut cells = vec![quantization.into(), servers[at].name.clone(), bytes.to_string()];
            cells.push(format!("{:.0}", added[at].0));
            for (us, replies) in found.iter().map(|each| &each[at]) {
                cells.push(format!("{us:.0} ({:.3})", recall(replies, truth)));
            }
            cells.push(format!("{:.0}", removed[at].0));
            cells
        };
        Ok((0..servers.len()).map(row).collect())
    }
}

fn recall(replies: &[Reply], truth: &[Reply]) -> f64 {
    let correct = |pair: (&Reply, &Reply)| match pair {
        (Reply::Array(Some(found)), Reply::Array(Some(exact))) => {
            found.iter().filter(|name| exact.contains(name)).count()
        }
        _ => 0,
    };
    replies.iter().zip(truth).map(correct).sum::<usize>() as f64 / (NEAREST * truth.len()) as f64
}

/// `?` stands for the vector.
fn request(line: &str, vector: &[u8]) -> Vec<u8> {
    let args: Vec<_> =
        line.split(' ').map(|word| if word == "?" { vector } else { word.as_bytes() }).collect();
    let mut request = Vec::new();
    encode_into(&mut request, args);
    request
}

fn additions(vectors: &[Vec<u8>], options: &str) -> impl Iterator<Item = Vec<u8>> {
    (0..vectors.len())
        .map(move |nth| request(&format!("VADD set FP32 ? {nth} {options}"), &vectors[nth]))
}

fn searches(queries: &[Vec<u8>], options: &str) -> impl Iterator<Item = Vec<u8>> {
    queries
        .iter()
        .map(move |query| request(&format!("VSIM set FP32 ? COUNT {NEAREST} {options}"), query))
}

/// Returns each server's CPU microseconds per request, and its replies.
fn measure(
    servers: &[BenchServer],
    requests: impl Iterator<Item = Vec<u8>>,
) -> Result<Vec<(f64, Vec<Reply>)>> {
    let (requests, mut runs) = (requests.collect::<Vec<_>>(), Vec::new());
    for server in servers {
        runs.push((server, server.client()?, exact_cpu_seconds(server.pid())?, Vec::new()));
    }
    for turn in requests.chunks(TURN_REQUESTS) {
        for (server, client, _, replies) in &mut runs {
            for batch in turn.chunks(PIPELINED) {
                client.send(&batch.concat())?;
                for _ in batch {
                    let reply = client.reply()?;
                    ensure!(
                        !matches!(reply, Reply::Error(_)),
                        "{} answered {reply:?}",
                        server.name
                    );
                    replies.push(reply);
                }
            }
        }
    }
    let results = runs.into_iter().map(|(server, _, before, replies)| {
        Ok(((cpu_seconds_when_idle(server)? - before) * 1e6 / requests.len() as f64, replies))
    });
    results.collect()
}

fn cpu_seconds_when_idle(server: &BenchServer) -> Result<f64> {
    loop {
        let before = exact_cpu_seconds(server.pid())?;
        thread::sleep(IDLE_INTERVAL);
        let after = exact_cpu_seconds(server.pid())?;
        if after - before < IDLE_INTERVAL.as_secs_f64() / 100.0 {
            return Ok(after);
        }
    }
}
