//! `eagle-bench large`: how a server behaves while a hash with very many fields is renamed, copied,
//! expired and deleted.
//!
//! One hash is filled, and the round trip of each command on it is timed. A pinger runs during the
//! command, and afterwards until the server's memory has settled, since a server that replies at
//! once may still be busy freeing the hash. A second table has the commands on large values of all
//! classic types ([`stalls`]).

mod stalls;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use eagle_resp::encode_into;
use serde_json::{Value, json};

use crate::client::{BlockingClient, Reply};
use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::FILL_PIPELINE;
use crate::pinger::{LatencyProbe, PingLatencies};
use crate::report::{BenchReport, ReportTable};
use crate::requests::{RequestList, key};
use crate::server::{BenchServer, ServerProgram};
use crate::setup::SetupArgs;

/// Connections that write.
const CONNECTIONS: usize = 50;
/// The elements per request list, which bounds the generator's memory.
const ELEMENTS_PER_LIST: u32 = 250_000;
/// How often the hash is renamed. The slowest time is reported.
const RENAMES: usize = 21;
/// The interval between samples of the server's memory.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// Memory has settled when it has not shrunk by [`SHRINKS_BYTES`] for this long.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const SHRINKS_BYTES: u64 = 1 << 20;
/// How long the baseline of pings alone is measured.
const BASELINE_TIME: Duration = Duration::from_secs(2);

/// Arguments of `large`.
#[derive(clap::Args)]
pub(crate) struct LargeArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Elements of each value in the table of stalls; 0 omits it
    #[arg(long, default_value_t = 1_000_000)]
    elements: u32,
    /// Fields of the hash; 0 omits its table
    #[arg(long, default_value_t = 10_000_000)]
    fields: u32,
    /// Bytes of the values
    #[arg(long, default_value_t = 16)]
    value_bytes: usize,
}

/// Measures all servers.
pub(crate) fn run(arguments: &LargeArgs) -> Result<()> {
    let mut report = BenchReport::new("Very large values", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let programs = arguments.setup.programs()?;
    report.print_paragraph(&arguments.setup.describe(&programs));
    if arguments.fields > 0 {
        run_on_hash(arguments, &programs, &mut report)?;
    }
    if arguments.elements > 0 {
        stalls::run(&arguments.setup, &programs, arguments.elements, &mut report)?;
    }
    report.finish()
}

fn run_on_hash(
    arguments: &LargeArgs,
    programs: &[ServerProgram],
    report: &mut BenchReport,
) -> Result<()> {
    report.print_paragraph(&format!(
        "A hash of {} fields, values of {} B. Round trips of single commands on it; PINGs, one \
         every 0.2 ms, from when the command is sent until the server's memory is at rest.",
        arguments.fields, arguments.value_bytes
    ));
    let headers = [
        "server",
        "command",
        "round trip ms",
        "PINGs",
        "p99 ms",
        "longest ms",
        "MB before",
        "MB at rest",
        "after s",
    ];
    let mut table = ReportTable::new(&headers);
    let mut raw = Vec::new();
    for program in programs {
        for row in measure(arguments, program)? {
            raw.push(row.json(&program.name));
            table.row(row.cells(&program.name));
        }
    }
    report.table("commands", &table);
    report.add_json("measurements", raw.into());
    Ok(())
}

/// The measurements of one command.
struct CommandTiming {
    command: &'static str,
    round_trip_ms: Option<f64>,
    pings: PingLatencies,
    before: u64,
    at_rest: u64,
    rest_s: f64,
}

impl CommandTiming {
    fn cells(&self, server: &str) -> Vec<String> {
        vec![
            server.to_owned(),
            self.command.to_owned(),
            self.round_trip_ms.map_or("-".into(), |ms| format!("{ms:.2}")),
            self.pings.len().to_string(),
            format!("{:.3}", self.pings.p99_ms()),
            format!("{:.2}", self.pings.longest_ms()),
            (self.before >> 20).to_string(),
            (self.at_rest >> 20).to_string(),
            format!("{:.1}", self.rest_s),
        ]
    }

    fn json(&self, server: &str) -> Value {
        json!({"server": server, "command": self.command, "round_trip_ms": self.round_trip_ms,
            "pings": self.pings.len(),
            "p99_ms": self.pings.p99_ms(), "longest_ms": self.pings.longest_ms(),
            "bytes_before": self.before,
            "bytes_at_rest": self.at_rest, "rest_s": self.rest_s})
    }
}

/// A server with a client and a pinger.
struct LargeHashBench {
    server: BenchServer,
    client: BlockingClient,
    pinger: LatencyProbe,
}

fn measure(arguments: &LargeArgs, program: &ServerProgram) -> Result<Vec<CommandTiming>> {
    let server = arguments.setup.start(program)?;
    fill(&server, arguments)?;
    let mut bench = LargeHashBench {
        client: server.client()?,
        pinger: LatencyProbe::connect(server.address)?,
        server,
    };
    let (name, other) = (String::from_utf8_lossy(&key("hsh", 0)).into_owned(), "renamed");
    let fields = Reply::Integer(arguments.fields.into());
    bench.wait_until_settled()?;
    bench.pinger.take_latencies();

    let mut rows = vec![bench.baseline()?];
    rows.push(bench.measure_command("RENAME", |bench| {
        let (mut slowest, mut names) = (0.0_f64, [name.as_str(), other]);
        for _ in 0..RENAMES {
            slowest = slowest.max(
                bench.time_command(&["RENAME", names[0], names[1]], &Reply::Simple("OK".into()))?,
            );
            names.reverse();
        }
        Ok(slowest)
    })?);
    ensure!(bench.client.call(&["HLEN", other])? == fields, "the renamed hash is whole");
    rows.push(bench.measure_command("COPY", |bench| {
        bench.time_command(&["COPY", other, "copy"], &Reply::Integer(1))
    })?);
    ensure!(bench.client.call(&["HLEN", "copy"])? == fields, "the copy is whole");
    rows.push(bench.measure_command("PEXPIRE", |bench| {
        bench.time_command(&["PEXPIRE", "copy", "600000"], &Reply::Integer(1))
    })?);
    bench.time_command(&["PEXPIRE", "copy", "1"], &Reply::Integer(1))?;
    std::thread::sleep(Duration::from_millis(2));
    rows.push(bench.measure_command("EXISTS, expired", |bench| {
        bench.time_command(&["EXISTS", "copy"], &Reply::Integer(0))
    })?);
    rows.push(
        bench.measure_command("DEL", |bench| {
            bench.time_command(&["DEL", other], &Reply::Integer(1))
        })?,
    );
    Ok(rows)
}

fn fill(server: &BenchServer, arguments: &LargeArgs) -> Result<()> {
    let mut generator = LoadGenerator::connect(server.address, CONNECTIONS)?;
    for first in (0..arguments.fields).step_by(ELEMENTS_PER_LIST as usize) {
        let numbers: Vec<u32> = (first..arguments.fields.min(first + ELEMENTS_PER_LIST)).collect();
        let requests = RequestList::hset(&numbers, arguments.fields, arguments.value_bytes);
        generator.run(&[&requests], FILL_PIPELINE, StopCondition::Once)?;
    }
    Ok(())
}

impl LargeHashBench {
    /// Times a command, and pings until memory has settled.
    fn measure_command(
        &mut self,
        command: &'static str,
        time: impl FnOnce(&mut Self) -> Result<f64>,
    ) -> Result<CommandTiming> {
        let before = self.server.resident_bytes_roughly()?;
        let round_trip_ms = Some(time(self)?);
        let (at_rest, rest_s) = self.wait_until_settled()?;
        let row = CommandTiming {
            command,
            round_trip_ms,
            pings: self.pinger.take_latencies(),
            before,
            at_rest,
            rest_s,
        };
        eprintln!("{}", row.cells(&self.server.name).join("  "));
        Ok(row)
    }

    /// Measures pings on an idle server.
    fn baseline(&mut self) -> Result<CommandTiming> {
        let before = self.server.resident_bytes_roughly()?;
        let started = Instant::now();
        while started.elapsed() < BASELINE_TIME {
            self.pinger.poll()?;
        }
        let pings = self.pinger.take_latencies();
        Ok(CommandTiming {
            command: "none",
            round_trip_ms: None,
            pings,
            before,
            at_rest: before,
            rest_s: 0.0,
        })
    }

    /// The round trip of a command in milliseconds.
    fn time_command(&mut self, arguments: &[&str], expected: &Reply) -> Result<f64> {
        let mut request = Vec::new();
        encode_into(&mut request, arguments.iter().map(|argument| argument.as_bytes()));
        let sent = Instant::now();
        self.client.send(&request)?;
        while !self.client.has_reply()? {
            self.pinger.poll()?;
        }
        let round_trip = sent.elapsed();
        let reply = self.client.reply()?;
        ensure!(reply == *expected, "{} answered {reply:?}", arguments.join(" "));
        Ok(round_trip.as_secs_f64() * 1e3)
    }

    /// Pings until memory has settled. Returns its size then, and the seconds that it took.
    fn wait_until_settled(&mut self) -> Result<(u64, f64)> {
        let started = Instant::now();
        let (mut least, mut shrunk, mut sampled) =
            (self.server.resident_bytes_roughly()?, started, started);
        while shrunk.elapsed() < SETTLE_TIME {
            self.pinger.poll()?;
            if sampled.elapsed() < SAMPLE_INTERVAL {
                continue;
            }
            sampled = Instant::now();
            let bytes = self.server.resident_bytes_roughly()?;
            if bytes + SHRINKS_BYTES <= least {
                (least, shrunk) = (bytes, sampled);
            }
        }
        Ok((least, (shrunk - started).as_secs_f64()))
    }
}
