//! `eagle-bench text`: the CPU time of full-text queries and the size of the index, with one and
//! two shards, beside tantivy and any other server with `FT.SEARCH`.
//!
//! The texts are synthetic: 10 to 50 words each, whose frequencies follow Zipf's law. All engines
//! get the same queries, and must agree on the number of matches.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use eagle_resp::encode_into;
use serde_json::json;

use crate::client::{BlockingClient, Reply};
use crate::process::{self, CpuId};
use crate::report::{BenchReport, ReportTable, median};
use crate::server::{BenchServer, FlagDialect, ServerProgram};
use crate::setup::SetupArgs;

/// The number of different queries of each kind.
const QUERIES: usize = 200;
/// The pipeline depth for loading documents.
const PIPELINED: usize = 100;
/// The number of different values of the sortable number.
const GROUPS: u32 = 100;

/// Arguments of `text`.
#[derive(clap::Args)]
pub(crate) struct TextArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Number of documents
    #[arg(long, default_value_t = 50_000)]
    documents: usize,
    /// Number of different words
    #[arg(long, default_value_t = 50_000, value_parser = clap::value_parser!(u32).range(10_000..))]
    words: u32,
    /// Rounds, of which the median is reported
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds for each kind of query, engine and round
    #[arg(long, default_value_t = 0.2)]
    seconds: f64,
    /// Queries that are sent together
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pipeline: u16,
    /// The program that bench/tantivy builds
    #[arg(long, value_name = "PATH")]
    tantivy: Option<PathBuf>,
    /// Another server: an eagle-node, or a redis-server with the search module
    #[arg(long, value_name = "PATH")]
    other: Option<PathBuf>,
    /// An argument for the other server; can be repeated
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    other_arg: Vec<String>,
}

/// Words and texts.
struct TextCorpus {
    /// By falling frequency.
    words: Vec<String>,
    texts: Vec<String>,
}

/// A row of the table.
struct QueryKind {
    name: &'static str,
    commands: Vec<Vec<String>>,
    /// The same queries in tantivy's syntax, if it has them.
    tantivy_queries: Vec<String>,
}

/// A server that has indexed the corpus.
struct IndexedServer {
    name: String,
    server: BenchServer,
    client: BlockingClient,
    /// The growth of its resident memory and its CPU time, while it built the index.
    index_bytes: u64,
    build_seconds: f64,
}

/// The process that runs queries on tantivy.
struct TantivyProcess {
    child: Child,
    output: BufReader<ChildStdout>,
    index_bytes: u64,
    _dir: tempfile::TempDir,
}

impl TextCorpus {
    fn new(arguments: &TextArgs) -> Self {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut known = std::collections::HashSet::new();
        // No stemmer changes a word that ends with one of these letters, and none is a stop word.
        let word = || {
            let start: String = (0..rng.usize(3..9)).map(|_| rng.lowercase()).collect();
            format!("{start}{}", ['k', 'x', 'z', 'v', 'w'][rng.usize(..5)])
        };
        let words = std::iter::repeat_with(word).filter(|word| known.insert(word.clone()));
        let words: Vec<String> = words.take(arguments.words as usize).collect();
        let text = |_| {
            let len = rng.usize(10..=50);
            let word = |_| &*words[(words.len() as f64).powf(rng.f64()) as usize - 1];
            (0..len).map(word).collect::<Vec<_>>().join(" ")
        };
        Self { texts: (0..arguments.documents).map(text).collect(), words }
    }

    /// Writes a hash for each text.
    fn write(&self, client: &mut BlockingClient) -> Result<()> {
        let mut rng = fastrand::Rng::with_seed(3);
        for (first, texts) in (0..).step_by(PIPELINED).zip(self.texts.chunks(PIPELINED)) {
            let mut request = Vec::new();
            for (number, text) in (first..).zip(texts) {
                let (key, group) = (format!("doc:{number}"), rng.u32(..GROUPS).to_string());
                let args = ["HSET", &key, "body", text, "n", &group];
                encode_into(&mut request, args.map(str::as_bytes));
            }
            client.send(&request)?;
            texts.iter().try_for_each(|_| client.reply()?.integer().map(drop))?;
        }
        Ok(())
    }

    fn query_kinds(&self) -> Vec<QueryKind> {
        let mut rng = fastrand::Rng::with_seed(2);
        let mut words = |ranks: std::ops::Range<usize>, count: usize| -> Vec<Vec<&str>> {
            let query = |_| {
                let chosen = rng.choose_multiple(&self.words[ranks.clone()], count);
                chosen.into_iter().map(String::as_str).collect()
            };
            (0..QUERIES).map(query).collect()
        };
        let command = |line: String| line.split('\t').map(str::to_owned).collect();
        let search =
            |query: String| command(format!("FT.SEARCH\ti\t{query}\tNOCONTENT\tDIALECT\t2"));
        let of_words = |name, queries: Vec<Vec<&str>>, [ours, theirs]: [&str; 2]| QueryKind {
            name,
            commands: queries.iter().map(|words| search(words.join(ours))).collect(),
            tantivy_queries: queries.iter().map(|words| words.join(theirs)).collect(),
        };
        let ours = |name, commands| QueryKind { name, commands, tantivy_queries: Vec::new() };
        let fixed = |name, line: &str| ours(name, vec![command(line.replace(' ', "\t"))]);
        let fuzzy = |words: &Vec<&str>| search(format!("%{}%", words[0]));
        vec![
            fixed("`PING`", "PING"),
            of_words("rare word", words(2000..10_000, 1), ["", ""]),
            of_words("common word, best 10", words(0..20, 1), ["", ""]),
            of_words("three words, OR", words(0..200, 3), ["|", " OR "]),
            of_words("two words, AND", words(0..200, 2), [" ", " AND "]),
            ours("fuzzy, distance 1", words(200..10_000, 1).iter().map(fuzzy).collect()),
            fixed("`*`, best 10", "FT.SEARCH i * NOCONTENT"),
            fixed("count of `*`", "FT.SEARCH i * LIMIT 0 0"),
            fixed("GROUPBY a sortable number", "FT.AGGREGATE i * GROUPBY 1 @n REDUCE COUNT 0"),
        ]
    }
}

impl IndexedServer {
    /// Writes the documents, and then creates the index.
    fn start(program: &ServerProgram, cores: &[CpuId], corpus: &TextCorpus) -> Result<Self> {
        let server = BenchServer::start(program, cores)?;
        let mut client = server.client()?;
        corpus.write(&mut client)?;
        let (bytes, seconds) = (server.resident_bytes()?, server.run_seconds()?);
        create_index(&mut client)?;
        let index_bytes = server.resident_bytes()?.saturating_sub(bytes);
        let build_seconds = server.run_seconds()? - seconds;
        Ok(Self { name: program.name.clone(), server, client, index_bytes, build_seconds })
    }

    /// The CPU microseconds per query.
    fn measure(&mut self, kind: &QueryKind, arguments: &TextArgs) -> Result<f64> {
        let (started, before) = (Instant::now(), self.server.run_seconds()?);
        let (mut commands, mut count) = (kind.commands.iter().cycle(), 0);
        while count == 0 || started.elapsed().as_secs_f64() < arguments.seconds {
            self.run(commands.by_ref().take(arguments.pipeline.into()))?;
            count += u32::from(arguments.pipeline);
        }
        // The kernel adds up the time of a thread when it sleeps.
        std::thread::sleep(std::time::Duration::from_millis(5));
        Ok((self.server.run_seconds()? - before) * 1e6 / f64::from(count))
    }

    /// Sends commands together. Returns the sum of their totals.
    fn run<'c>(&mut self, commands: impl Iterator<Item = &'c Vec<String>>) -> Result<u64> {
        let mut request = Vec::new();
        let encode =
            |args: &Vec<String>| encode_into(&mut request, args.iter().map(String::as_bytes));
        let count = commands.map(encode).fold(0, |count, ()| count + 1);
        self.client.send(&request)?;
        (0..count).map(|_| total_of(&self.client.reply()?)).sum()
    }
}

/// Creates the index `i`, and waits until it is built.
fn create_index(client: &mut BlockingClient) -> Result<()> {
    let create = "FT.CREATE i SCHEMA body TEXT n NUMERIC SORTABLE";
    client.expect_ok(&create.split(' ').collect::<Vec<_>>())?;
    while is_indexing(client)? {
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    Ok(())
}

fn is_indexing(client: &mut BlockingClient) -> Result<bool> {
    let Reply::Array(Some(fields)) = client.call(&["FT.INFO", "i"])? else {
        bail!("FT.INFO answers with an array");
    };
    let name = Reply::Bulk(Some(b"indexing".to_vec()));
    let value = fields.iter().skip_while(|field| **field != name).nth(1);
    // Versions of Redis differ in the type of the value.
    let done = [Reply::Integer(0), Reply::Bulk(Some(b"0".to_vec()))];
    Ok(!done.contains(value.context("FT.INFO has the field `indexing`")?))
}

fn total_of(reply: &Reply) -> Result<u64> {
    if let Reply::Array(Some(parts)) = reply
        && let Some(Reply::Integer(total)) = parts.first()
    {
        return Ok(u64::try_from(*total)?);
    }
    ensure!(*reply == Reply::Simple("PONG".to_owned()), "a search answered {reply:?}");
    Ok(0)
}

impl TantivyProcess {
    fn start(program: &Path, corpus: &TextCorpus) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let (texts, index) = (dir.path().join("texts"), dir.path().join("index"));
        std::fs::write(&texts, corpus.texts.join("\n"))?;
        std::fs::create_dir(&index)?;
        let mut command = Command::new(program);
        command.args([texts, index]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child =
            command.spawn().with_context(|| format!("cannot start {}", program.display()))?;
        let output = BufReader::new(child.stdout.take().context("it has an output")?);
        let mut process = Self { child, output, index_bytes: 0, _dir: dir };
        process.index_bytes = process.read_line()?.parse()?;
        Ok(process)
    }

    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(self.output.read_line(&mut line)? > 0, "tantivy has exited");
        Ok(line.trim_end().to_owned())
    }

    /// The CPU microseconds per query, and the sum of their totals. `mode` is `top` or `count`.
    fn measure(&mut self, mode: &str, queries: &[String]) -> Result<(f64, u64)> {
        let input = self.child.stdin.as_mut().context("it has an input")?;
        input.write_all(format!("{mode}\t{}\n", queries.join("\t")).as_bytes())?;
        let line = self.read_line()?;
        let (ns, total) = line.split_once(' ').context("tantivy replies with two numbers")?;
        Ok((ns.parse::<f64>()? / 1e3 / queries.len() as f64, total.parse()?))
    }
}

impl Drop for TantivyProcess {
    fn drop(&mut self) {
        // It exits at the end of its input, which `wait` closes.
        let _ = self.child.wait();
    }
}

fn start_servers(arguments: &TextArgs, corpus: &TextCorpus) -> Result<Vec<IndexedServer>> {
    let (setup, mut servers) = (&arguments.setup, Vec::new());
    for (shards, name) in [(1, "1 shard"), (2, "2 shards")] {
        let program = ServerProgram { name: name.into(), ..setup.eagledb(shards)? };
        servers.push(IndexedServer::start(&program, &setup.both_cores()[..shards], corpus)?);
    }
    if let Some(path) = &arguments.other {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_eagle = name.starts_with("eagle");
        let dialect = if is_eagle { FlagDialect::Eagle { shards: 1 } } else { FlagDialect::Redis };
        let (path, arguments) = (path.clone(), arguments.other_arg.clone());
        let program = ServerProgram { name, path, dialect, arguments, ..setup.eagledb(1)? };
        servers.push(IndexedServer::start(&program, &[setup.server_core], corpus)?);
    }
    Ok(servers)
}

/// The CPU microseconds per query of each server, and then of tantivy with and without a count.
fn measure_kind(
    kind: &QueryKind,
    servers: &mut [IndexedServer],
    tantivy: Option<&mut TantivyProcess>,
    arguments: &TextArgs,
) -> Result<Vec<f64>> {
    let mut tantivy = tantivy.filter(|_| !kind.tantivy_queries.is_empty());
    let checked = || kind.commands.iter().take(20);
    let totals = servers.iter_mut().map(|server| server.run(checked()));
    let mut totals = totals.collect::<Result<Vec<u64>>>()?;
    if let Some(tantivy) = &mut tantivy {
        totals.push(tantivy.measure("count", &kind.tantivy_queries[..checked().len()])?.1);
    }
    ensure!(totals.iter().all(|total| *total == totals[0]), "{}: totals {totals:?}", kind.name);
    let mut rounds = Vec::new();
    for _ in 0..arguments.rounds.max(1) {
        let round = servers.iter_mut().map(|server| server.measure(kind, arguments));
        let mut round = round.collect::<Result<Vec<f64>>>()?;
        if let Some(tantivy) = &mut tantivy {
            for mode in ["count", "top"] {
                round.push(tantivy.measure(mode, &kind.tantivy_queries)?.0);
            }
        }
        rounds.push(round);
    }
    Ok((0..rounds[0].len()).map(|at| median(rounds.iter().map(|round| round[at]))).collect())
}

/// Measures all engines.
pub(crate) fn run(arguments: &TextArgs) -> Result<()> {
    let mut report = BenchReport::new("Full-text search", arguments.setup.json.as_deref());
    let corpus = TextCorpus::new(arguments);
    // tantivy inherits the servers' core.
    process::pin_this_thread(&[arguments.setup.server_core])?;
    let start = |program| TantivyProcess::start(program, &corpus);
    let mut tantivy = arguments.tantivy.as_deref().map(start).transpose()?;
    arguments.setup.pin_generator()?;
    let mut servers = start_servers(arguments, &corpus)?;
    report.print_paragraph(&format!(
        "{} CPU microseconds per query over {} texts, with one connection and pipeline {}: medians \
         of {} rounds. The times of servers include the network; those of tantivy are calls.",
        arguments.setup.describe(&[arguments.setup.eagledb(1)?]),
        arguments.documents,
        arguments.pipeline,
        arguments.rounds
    ));
    let mut headers = vec!["query".to_owned()];
    headers.extend(servers.iter().map(|server| server.name.clone()));
    headers.extend(tantivy.iter().flat_map(|_| ["tantivy", "tantivy, no total"].map(String::from)));
    let mut rows = Vec::new();
    for kind in corpus.query_kinds() {
        rows.push((kind.name, measure_kind(&kind, &mut servers, tantivy.as_mut(), arguments)?));
    }
    let sizes = servers.iter().map(|server| server.index_bytes);
    let sizes = sizes.chain(tantivy.iter().map(|tantivy| tantivy.index_bytes));
    rows.push(("index, MB", sizes.map(|bytes| bytes as f64 / 1e6).collect()));
    let builds = servers.iter().map(|server| server.build_seconds * 1e6);
    let builds = builds.map(|us| us / arguments.documents as f64);
    rows.push(("indexing a document", builds.collect()));
    let mut table = ReportTable::new(&headers);
    for (name, values) in &rows {
        let mut cells = vec![(*name).to_owned()];
        cells.extend(values.iter().map(|value| format!("{value:.1}")));
        cells.resize(headers.len(), String::new());
        table.row(cells);
    }
    report.table("queries", &table);
    report.add_json("queries", json!({"columns": headers[1..], "rows": rows}));
    report.finish()
}
