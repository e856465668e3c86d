//! `eagle-bench text --restart`: the CPU time that a text index adds to a start, after `SIGTERM`
//! and after `SIGKILL`, as a share of the time to build it.
//!
//! Two servers hold the same keys, and only one has the index. They start in turns.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustix::process::Signal;
use serde_json::json;

use super::text::{TextCorpus, create_index};
use crate::client::Reply;
use crate::process;
use crate::report::{BenchReport, ReportTable, median};
use crate::server::{BenchServer, ServerProgram};
use crate::setup::SetupArgs;

const TIMEOUT: Duration = Duration::from_secs(300);
/// What the server logs once a crash would not lose its index.
const SAVED_LINE: &str = "saved its search indexes";

/// A server that is restarted, with a request whose reply shows that it is ready.
struct RestartedServer<'a> {
    server: BenchServer,
    request: Vec<&'a str>,
    expected: Reply,
}

impl<'a> RestartedServer<'a> {
    fn new(server: BenchServer, request: Vec<&'a str>) -> Result<Self> {
        let expected = server.client()?.call(&request)?;
        Ok(Self { server, request, expected })
    }

    /// The CPU milliseconds of the new process until it gives the expected reply.
    fn restart(
        &mut self,
        signal: Signal,
        program: &ServerProgram,
        setup: &SetupArgs,
    ) -> Result<f64> {
        self.server.stop_with(signal, TIMEOUT)?;
        let (dir, cores) = (self.server.data_dir(), [setup.server_core]);
        self.server = BenchServer::start_in(program, &cores, dir)?;
        let reply = self.server.client()?.call(&self.request)?;
        ensure!(reply == self.expected, "a restart changed {:?} to {reply:?}", self.expected);
        Ok(process::exact_cpu_seconds(self.server.pid())? * 1e3)
    }
}

/// Builds the index, and waits until it is saved. Returns the CPU milliseconds of the build alone.
fn build(server: &BenchServer) -> Result<f64> {
    let mut client = server.client()?;
    client.expect_ok(&["CONFIG", "SET", "checkpoint-bytes", "0"])?;
    let before = process::exact_cpu_seconds(server.pid())?;
    create_index(&mut client)?;
    let (seconds, started) = (process::exact_cpu_seconds(server.pid())? - before, Instant::now());
    client.call(&["BGREWRITEAOF"])?;
    while !server.output().contains(SAVED_LINE) {
        ensure!(started.elapsed() < TIMEOUT, "the index was not saved: {}", server.output());
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(seconds * 1e3)
}

/// Measures one shard, and adds a table to the report.
pub(super) fn measure(
    setup: &SetupArgs,
    corpus: &TextCorpus,
    rounds: usize,
    report: &mut BenchReport,
) -> Result<()> {
    let mut program = setup.eagledb(1)?;
    program.arguments.extend(["--pool", "file"].map(String::from));
    setup.pin_generator()?;
    let start = || -> Result<RestartedServer<'_>> {
        let server = setup.start(&program)?;
        corpus.write(&mut server.client()?)?;
        let mut server = RestartedServer::new(server, vec!["DBSIZE"])?;
        // So both have a checkpoint of their keys.
        server.restart(Signal::TERM, &program, setup)?;
        Ok(server)
    };
    let (mut plain, indexed) = (start()?, start()?.server);
    let build_ms = build(&indexed)?;
    let search = vec!["FT.SEARCH", "i", &corpus.words[100], "WITHSCORES"];
    let mut indexed = RestartedServer::new(indexed, search)?;
    report.print_paragraph(&format!(
        "{} CPU milliseconds of a start until the first search has its reply, as medians of {rounds} \
         rounds. Building the index took {build_ms:.0}.",
        setup.describe(std::slice::from_ref(&program))
    ));
    let headers = ["after", "without the index", "with it", "difference", "% of the build"];
    let (mut table, mut rows) = (ReportTable::new(&headers), Vec::new());
    // SIGKILL comes first, because SIGTERM replaces the file of the background save.
    for (name, signal) in [("SIGKILL", Signal::KILL), ("SIGTERM", Signal::TERM)] {
        let round = |_| {
            Ok([plain.restart(signal, &program, setup)?, indexed.restart(signal, &program, setup)?])
        };
        let times: Vec<[f64; 2]> = (0..rounds.max(1)).map(round).collect::<Result<_>>()?;
        let [without, with] = [0, 1].map(|at| median(times.iter().map(|round| round[at])));
        let values = [without, with, with - without, 100.0 * (with - without) / build_ms];
        let cells = values.iter().map(|value| format!("{value:.1}"));
        table.row(std::iter::once(name.to_owned()).chain(cells).collect::<Vec<_>>());
        rows.push((name, values));
    }
    report.table("restarts", &table);
    report
        .add_json("restarts", json!({"build_ms": build_ms, "columns": headers[1..], "rows": rows}));
    Ok(())
}
