//! `eagle-bench documents`: the cost of reading and setting a JSON field and of appending to an
//! array, the memory per document, and the latency of other clients during commands on a very large
//! document.
//!
//! The peer is a Redis with RedisJSON, if `--json-module` names that module.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;
use serde_json::json;

use crate::client::Reply;
use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::{LoadMeasurement, measure};
use crate::peers::redis_with_json;
use crate::pinger::{LatencyProbe, PingLatencies};
use crate::replies::ExpectedReply;
use crate::report::{BenchReport, ReportTable};
use crate::requests::{RequestList, shuffled};
use crate::server::ServerProgram;
use crate::setup::SetupArgs;

/// Bytes of a member of a document, and of its value.
const MEMBER_BYTES: usize = 50;
const VALUE_BYTES: usize = 40;
/// How long other clients are observed after a command's reply, since it may leave background work,
/// as a snapshot does.
const OBSERVE_AFTER: Duration = Duration::from_millis(500);
/// The document bytes per request list, which bounds the generator's memory.
const BYTES_PER_LIST: usize = 32 << 20;

/// Arguments of `documents`.
#[derive(clap::Args)]
pub(crate) struct DocumentsArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// A RedisJSON module to compare with, which the Redis from the PATH loads
    #[arg(long, value_name = "FILE")]
    json_module: Option<PathBuf>,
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

/// Measures all sizes on each server.
pub(crate) fn run(arguments: &DocumentsArgs) -> Result<()> {
    let mut report = BenchReport::new("JSON documents", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let mut programs = vec![arguments.setup.eagledb(1)?];
    if let Some(module) = &arguments.json_module {
        programs.push(redis_with_json(module)?);
    }
    report.print_paragraph(&format!(
        "{} {} MB of documents of each size. {} connections, pipeline {}.",
        arguments.setup.describe(&programs),
        arguments.megabytes,
        arguments.connections,
        arguments.pipeline
    ));
    report_costs(arguments, &programs, &mut report)?;
    report_latencies(arguments, &programs, &mut report)?;
    report.finish()
}

/// Reports the cost of the commands for each document size.
fn report_costs(
    arguments: &DocumentsArgs,
    programs: &[ServerProgram],
    report: &mut BenchReport,
) -> Result<()> {
    let headers = ["server", "document B", "command", "requests/s", "CPU us", "B of memory"];
    let (mut table, mut raw) = (ReportTable::new(&headers), Vec::new());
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
    report.add_json("measurements", raw.into());
    Ok(())
}

/// Reports the latency of another client during commands on a very large document.
fn report_latencies(
    arguments: &DocumentsArgs,
    programs: &[ServerProgram],
    report: &mut BenchReport,
) -> Result<()> {
    let headers = ["server", "command", "round trip ms", "PINGs", "p99 ms", "longest ms"];
    let (mut table, mut raw) = (ReportTable::new(&headers), Vec::new());
    for program in programs {
        for (command, ms, pings) in measure_long(arguments, program)? {
            table.row(vec![
                program.name.clone(),
                command.to_owned(),
                format!("{ms:.1}"),
                pings.len().to_string(),
                format!("{:.3}", pings.p99_ms()),
                format!("{:.2}", pings.longest_ms()),
            ]);
            raw.push(json!({"server": program.name, "command": command, "round_trip_ms": ms,
                "p99_ms": pings.p99_ms(), "longest_ms": pings.longest_ms()}));
        }
    }
    report.print_paragraph(&format!(
        "PINGs of another client beside a document of {} B.",
        arguments.long
    ));
    report.table("beside", &table);
    report.add_json("delays", raw.into());
    Ok(())
}

/// The memory per document in bytes, and the cost of each command.
fn measure_size(
    arguments: &DocumentsArgs,
    program: &ServerProgram,
    bytes: usize,
) -> Result<(f64, Vec<(&'static str, LoadMeasurement)>)> {
    let server = arguments.setup.start(program)?;
    let mut generator = LoadGenerator::connect(server.address, arguments.connections)?;
    generator.run(&RequestList::ping(100_000), 64, StopCondition::Once)?;
    let empty = server.resident_bytes()?;
    let count = (arguments.megabytes * 1_000_000 / bytes).max(1) as u32;
    fill(&mut generator, count, bytes)?;
    let memory = server.resident_bytes()?.saturating_sub(empty) as f64 / f64::from(count);
    let order = shuffled(0..count, &mut Rng::with_seed(1));
    let loads = [
        ("JSON.GET key .name", ExpectedReply::bulk(VALUE_BYTES + 2), &["JSON.GET", ".name"][..]),
        (
            "JSON.SET key .count 1234567",
            ExpectedReply::simple("OK"),
            &["JSON.SET", ".count", "1234567"],
        ),
        ("JSON.ARRAPPEND key .list 7", ExpectedReply::Integer, &["JSON.ARRAPPEND", ".list", "7"]),
    ];
    let goal = StopCondition::For(Duration::from_secs_f64(arguments.seconds));
    let mut measures = Vec::new();
    for (name, expect, command_args) in loads {
        let requests = RequestList::on_documents(expect, &order, command_args);
        let load = || generator.run(&requests, arguments.pipeline, goal);
        measures.push((name, measure(&server, load)?));
    }
    Ok((memory, measures))
}

/// Sets all documents.
fn fill(generator: &mut LoadGenerator, count: u32, bytes: usize) -> Result<()> {
    let text = document(bytes);
    let numbers: Vec<u32> = (0..count).collect();
    for numbers in numbers.chunks((BYTES_PER_LIST / bytes).max(1)) {
        let command_args = ["JSON.SET", ".", &text];
        generator.run(
            &RequestList::on_documents(ExpectedReply::simple("OK"), numbers, &command_args),
            1,
            StopCondition::Once,
        )?;
    }
    Ok(())
}

/// The round trip of each command on one large document, and the PING latencies meanwhile.
fn measure_long(
    arguments: &DocumentsArgs,
    program: &ServerProgram,
) -> Result<Vec<(&'static str, f64, PingLatencies)>> {
    let server = arguments.setup.start(program)?;
    let (mut client, mut pinger) = (server.client()?, LatencyProbe::connect(server.address)?);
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
    for (name, command_args) in commands {
        let mut request = Vec::new();
        encode_into(&mut request, command_args.iter().map(|word| word.as_bytes()));
        pinger.take_latencies();
        let sent = Instant::now();
        client.send(&request)?;
        while !client.has_reply()? {
            pinger.poll()?;
        }
        let (ms, replied) = (sent.elapsed().as_secs_f64() * 1e3, Instant::now());
        while replied.elapsed() < OBSERVE_AFTER {
            pinger.poll()?;
        }
        let pings = pinger.take_latencies();
        let reply = client.reply()?;
        ensure!(!matches!(reply, Reply::Error(_)), "{name}: {reply:?}");
        rows.push((name, ms, pings));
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
