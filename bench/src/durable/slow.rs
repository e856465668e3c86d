//! Simulates a disk with slow syncs, to show which clients wait for them.
//!
//! Under `sync always`, several connections write keys continuously, while one reads other keys
//! that were committed long ago, and one sends PINGs. This is measured normally and with every sync
//! delayed by some milliseconds (`DEBUG STORAGE DELAY-SYNC`). The writers must then wait that long,
//! and the other two must be unaffected.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use fastrand::Rng;
use serde_json::json;

use super::{DurabilityMode, DurableArgs, DurableServer, WARM_UP};
use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::FILL_PIPELINE;
use crate::report::{BenchReport, ReportTable};
use crate::requests::{RequestList, shuffled};

/// Connections that write, each with one request in flight.
const WRITERS: usize = 16;
/// PINGs per request list.
const PINGS: usize = 1000;

/// The throughput and latency of one load.
#[derive(serde::Serialize)]
struct LoadResult {
    rate: f64,
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
}

/// Runs the test on EagleDB.
pub(super) fn run(arguments: &DurableArgs, late_ms: u32) -> Result<()> {
    let mut report =
        BenchReport::new("A disk whose syncs are late", arguments.setup.json.as_deref());
    let mut program = arguments.setup.eagledb(1)?;
    program.arguments.extend(["--enable-debug-command", "yes"].map(String::from));
    let DurableServer { server, .. } =
        DurableServer::start(arguments, &program, DurabilityMode::Always, &arguments.parent()?)?;
    let mut rng = Rng::with_seed(3);
    let (committed, written) =
        (shuffled(0..arguments.keys, &mut rng), arguments.keys..2 * arguments.keys);
    let size = |_| arguments.value_bytes;
    let write = RequestList::set(&shuffled(written, &mut rng), size, None);
    let loads = [
        ("SET", WRITERS, write),
        ("GET of committed keys", 1, RequestList::get(&committed, arguments.value_bytes)),
        ("PING", 1, RequestList::ping(PINGS)),
    ];
    LoadGenerator::connect(server.address, WRITERS)?.run(
        &[&RequestList::set(&committed, size, None)],
        FILL_PIPELINE,
        StopCondition::Once,
    )?;
    report.print_paragraph(&format!(
        "{} sync always, {WRITERS} connections that write, one that reads {} committed keys, one \
         that sends PINGs, {} s each.",
        arguments.setup.describe(&[program]),
        arguments.keys,
        arguments.seconds,
    ));
    let mut table =
        ReportTable::new(&["syncs", "request", "a second", "p50 us", "p99 us", "p99.9 us"]);
    let mut raw = Vec::new();
    for late_ms in [0, late_ms] {
        let fault = if late_ms == 0 {
            vec!["OFF".into()]
        } else {
            vec!["DELAY-SYNC".into(), late_ms.to_string()]
        };
        let mut request = vec!["DEBUG", "STORAGE"];
        request.extend(fault.iter().map(String::as_str));
        server.client()?.expect_ok(&request)?;
        let syncs =
            if late_ms == 0 { "as they are".to_string() } else { format!("{late_ms} ms late") };
        for ((name, ..), result) in loads.iter().zip(measure(arguments, server.address, &loads)?) {
            let mut row = vec![syncs.clone(), (*name).into(), format!("{:.0}", result.rate)];
            row.extend([result.p50_us, result.p99_us, result.p999_us].map(|us| format!("{us:.0}")));
            table.row(row);
            raw.push(json!({"late_ms": late_ms, "request": name, "seen": result}));
        }
    }
    report.table("delays", &table);
    report.add_json("measurements", raw.into());
    report.finish()
}

/// Runs all loads concurrently, each on its own thread, for the duration of a measurement.
fn measure(
    arguments: &DurableArgs,
    address: SocketAddr,
    loads: &[(&str, usize, RequestList)],
) -> Result<Vec<LoadResult>> {
    let should_stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let begin =
            |(_, connections, requests): &'_ (&str, usize, RequestList)| -> Result<LoadResult> {
                let mut generator = LoadGenerator::connect(address, *connections)?;
                generator.run(&[requests], 1, StopCondition::For(WARM_UP))?;
                generator.take_latencies();
                let tally =
                    generator.run(&[requests], 1, StopCondition::For(arguments.duration()))?;
                let delays = generator.take_latencies();
                // A load that finishes first keeps running, so that the others are still measured
                // under it.
                while !should_stop.load(Ordering::Relaxed) {
                    generator.run(&[requests], 1, StopCondition::For(WARM_UP))?;
                }
                let us = |quantile| delays.value_at_quantile(quantile) as f64 / 1e3;
                Ok(LoadResult {
                    rate: tally.rate(),
                    p50_us: us(0.5),
                    p99_us: us(0.99),
                    p999_us: us(0.999),
                })
            };
        let threads: Vec<_> = loads.iter().map(|load| scope.spawn(move || begin(load))).collect();
        std::thread::sleep(WARM_UP + arguments.duration());
        should_stop.store(true, Ordering::Relaxed);
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}
