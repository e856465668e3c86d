//! `eagle-bench documents`: the cost of reading and setting a JSON field and of appending to an
//! array, the memory per document, and the latency of other clients during commands on a very large
//! document.
//!
//! The peer is a Redis with RedisJSON.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;
use serde_json::json;

use crate::client::Reply;
use crate::generator::{Generator, Goal};
use crate::measure::{Measure, measure};
use crate::peers::Peer;
use crate::pinger::{Delays, Pinger};
use crate::replies::Expect;
use crate::report::{Report, Table};
use crate::requests::{Requests, shuffled};
use crate::server::Program;
use crate::setup::{self, Setup};

/// Bytes of a member of a document, and of its value.
const MEMBER_BYTES: usize = 50;
const VALUE_BYTES: usize = 40;
/// How long other clients are observed after a command's reply, since it may leave background work,
/// as a snapshot does.
const BEHIND: Duration = Duration::from_millis(500);
/// The document bytes per request list, which bounds the generator's memory.
const BYTES_A_LIST: usize = 32 << 20;

/// Arguments of `documents`.
#[derive(clap::Args)]
pub(crate) struct Documents {
    #[command(flatten)]
    setup: Setup,
    /// Bytes of a document
    #[arg(long, value_delimiter = ',', default_value = "200,2000,200000")]
    bytes: Vec<usize>,
    /// Megabytes of documents of each size
    #[arg(long, default_value_t = 100)]
    megabytes: usize,
    /// Bytes of the large document for the latency test
    #[arg(long, default_value_t = 50_000_000)]
    long: usize,
    /// Connections
    #[arg(long, default_value_t = 50)]
    connections: usize,
    /// Requests that a connection sends at once
    #[arg(long, default_value_t = 1)]
    pipeline: usize,
    /// Seconds per measurement
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
}

/// Measures all sizes on both servers.
pub(crate) fn run(arguments: &Documents) -> Result<()> {
    let mut report = Report::new("JSON documents", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let mut programs = vec![arguments.setup.eagledb(1)?];
    match Peer::RedisJson.program(&setup::peers_dir(arguments.setup.peers_dir())?) {
        Ok(program) => programs.push(program),
        Err(error) => eprintln!("left out: {error}"),
    }
    report.say(&format!(
        "{} {} MB of documents of each size. {} connections, pipeline {}.",
        arguments.setup.describe(&programs),
        arguments.megabytes,
        arguments.connections,
        arguments.pipeline
    ));
    tell_costs(arguments, &programs, &mut report)?;
    tell_delays(arguments, &programs, &mut report)?;
    report.finish()
}

/// Reports the cost of the commands for each document size.
fn tell_costs(arguments: &Documents, programs: &[Program], report: &mut Report) -> Result<()> {
    let heads = ["server", "document B", "command", "requests/s", "CPU us", "B of memory"];
    let (mut table, mut raw) = (Table::new(&heads), Vec::new());
    for program in programs {
        for bytes in arguments.bytes.iter().copied() {
            let (memory, measures) = measure_size(arguments, program, bytes)?;
            for (command, measure) in measures {
                table.row(vec![
                    program.name.clone(),
                    bytes.to_string(),
                    command.to_owned(),
                    format!("{:.0}", measure.rate),
                    format!("{:.2}", measure.cpu_us),
                    format!("{memory:.0}"),
                ]);
                raw.push(json!({"server": program.name, "document_bytes": bytes,
                    "command": command, "measure": measure, "memory_bytes": memory}));
            }
        }
    }
    report.table("documents", &table);
    report.figures("measurements", raw.into());
    Ok(())
}

/// Reports the latency of another client during commands on a very large document.
fn tell_delays(arguments: &Documents, programs: &[Program], report: &mut Report) -> Result<()> {
    let heads = ["server", "command", "round trip ms", "PINGs", "p99 ms", "longest ms"];
    let (mut table, mut raw) = (Table::new(&heads), Vec::new());
    for program in programs {
        for (command, ms, beside) in measure_long(arguments, program)? {
            table.row(vec![
                program.name.clone(),
                command.to_owned(),
                format!("{ms:.1}"),
                beside.len().to_string(),
                format!("{:.3}", beside.p99_ms()),
                format!("{:.2}", beside.longest_ms()),
            ]);
            raw.push(json!({"server": program.name, "command": command, "round_trip_ms": ms,
                "p99_ms": beside.p99_ms(), "longest_ms": beside.longest_ms()}));
        }
    }
    report.say(&format!("PINGs of another client beside a document of {} B.", arguments.long));
    report.table("beside", &table);
    report.figures("delays", raw.into());
    Ok(())
}

/// The memory per document in bytes, and the cost of each command.
fn measure_size(
    arguments: &Documents,
    program: &Program,
    bytes: usize,
) -> Result<(f64, Vec<(&'static str, Measure)>)> {
    let server = arguments.setup.start(program)?;
    let mut generator = Generator::connect(server.address, arguments.connections)?;
    generator.run(&[&Requests::ping(100_000)], 64, Goal::Once)?;
    let empty = server.resident_bytes()?;
    let count = (arguments.megabytes * 1_000_000 / bytes).max(1) as u32;
    fill(&mut generator, count, bytes)?;
    let memory = server.resident_bytes()?.saturating_sub(empty) as f64 / f64::from(count);
    let order = shuffled(0..count, &mut Rng::with_seed(1));
    let loads = [
        ("JSON.GET key .name", Expect::bulk(VALUE_BYTES + 2), &["JSON.GET", ".name"][..]),
        ("JSON.SET key .count 1234567", Expect::simple("OK"), &["JSON.SET", ".count", "1234567"]),
        ("JSON.ARRAPPEND key .list 7", Expect::Integer, &["JSON.ARRAPPEND", ".list", "7"]),
    ];
    let goal = Goal::For(Duration::from_secs_f64(arguments.seconds));
    let mut measures = Vec::new();
    for (name, expect, words) in loads {
        let requests = Requests::on_documents(expect, &order, words);
        let load = || generator.run(&[&requests], arguments.pipeline, goal);
        measures.push((name, measure(&server, load)?));
    }
    Ok((memory, measures))
}

/// Sets all documents.
fn fill(generator: &mut Generator, count: u32, bytes: usize) -> Result<()> {
    let text = document(bytes);
    let numbers: Vec<u32> = (0..count).collect();
    for numbers in numbers.chunks((BYTES_A_LIST / bytes).max(1)) {
        let words = ["JSON.SET", ".", &text];
        generator.run(
            &[&Requests::on_documents(Expect::simple("OK"), numbers, &words)],
            1,
            Goal::Once,
        )?;
    }
    Ok(())
}

/// The round trip of each command on one large document, and the PING latencies meanwhile.
fn measure_long(
    arguments: &Documents,
    program: &Program,
) -> Result<Vec<(&'static str, f64, Delays)>> {
    let server = arguments.setup.start(program)?;
    let (mut client, mut pinger) = (server.client()?, Pinger::connect(server.address)?);
    let text = document(arguments.long);
    // The last text, which comes after all others.
    let last = text.rsplit('"').nth(3).unwrap_or("a");
    let last = format!("$.texts[\"{last}\"]");
    let commands: [(&str, &[&str]); 17] = [
        ("JSON.SET key . document", &["JSON.SET", "long", ".", &text]),
        ("JSON.GET key .name", &["JSON.GET", "long", ".name"]),
        ("JSON.GET key, last text", &["JSON.GET", "long", &last]),
        ("JSON.SET key .count 7", &["JSON.SET", "long", ".count", "7"]),
        ("JSON.SET key, last text", &["JSON.SET", "long", &last, "\"new\""]),
        ("JSON.NUMINCRBY key .count 7", &["JSON.NUMINCRBY", "long", ".count", "7"]),
        ("JSON.ARRAPPEND key .list 7", &["JSON.ARRAPPEND", "long", ".list", "7"]),
        ("JSON.DEL key .name", &["JSON.DEL", "long", ".name"]),
        ("JSON.GET key $..a", &["JSON.GET", "long", "$..a"]),
        ("JSON.GET key", &["JSON.GET", "long"]),
        ("DUMP key", &["DUMP", "long"]),
        ("COPY key other", &["COPY", "long", "other"]),
        ("JSON.SET key . document, again", &["JSON.SET", "long", ".", &text]),
        ("JSON.DEL key .texts", &["JSON.DEL", "long", "$.texts"]),
        ("BGSAVE", &["BGSAVE"]),
        ("DEL key", &["DEL", "other"]),
        ("FLUSHALL", &["FLUSHALL"]),
    ];
    let mut rows = Vec::new();
    for (name, words) in commands {
        let mut request = Vec::new();
        encode_into(&mut request, words.iter().map(|word| word.as_bytes()));
        pinger.take();
        let sent = Instant::now();
        client.send(&request)?;
        while !client.has_reply()? {
            pinger.poll()?;
        }
        let (ms, replied) = (sent.elapsed().as_secs_f64() * 1e3, Instant::now());
        while replied.elapsed() < BEHIND {
            pinger.poll()?;
        }
        let beside = pinger.take();
        let reply = client.reply()?;
        ensure!(!matches!(reply, Reply::Error(_)), "{name}: {reply:?}");
        rows.push((name, ms, beside));
    }
    Ok(rows)
}

/// A document of about this size: a name, a number, an array, and as many texts as fit.
fn document(bytes: usize) -> String {
    let value = "x".repeat(VALUE_BYTES);
    let mut text =
        format!("{{\"name\":\"{value}\",\"count\":1,\"list\":[1,2,3],\"texts\":{{\"a\":0");
    for member in 0..(bytes.saturating_sub(text.len()) / MEMBER_BYTES) {
        text += &format!(",\"{member:04}\":\"{value}\"");
    }
    text + "}}"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_has_the_size_that_was_asked_for() {
        // The size is exact to within one member, and the text is valid JSON.
        for bytes in [200, 2000, 200_000] {
            let text = document(bytes);
            assert!(text.len().abs_diff(bytes) <= MEMBER_BYTES, "{} for {bytes}", text.len());
            assert!(serde_json::from_str::<serde_json::Value>(&text).is_ok(), "{text}");
        }
    }
}
