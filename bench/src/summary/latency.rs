//! Latency at fixed request rates, with half SET and half GET.

use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;
use hdrhistogram::Histogram;

use super::section::{ChartKind, ChartPanel, OverviewRow, PageSection, ValueUnit};
use super::{SummaryRun, page::ReportPage};
use crate::generator::{LoadGenerator, StopCondition, latency_histogram};
use crate::measure::FILL_PIPELINE;
use crate::paced::{self, RequestSchedule};
use crate::report::ReportTable;
use crate::requests::{RequestList, WorkloadKind};
use crate::server::BenchServer;

/// Requests a second.
const RATES: [u32; 6] = [1_000, 10_000, 20_000, 40_000, 60_000, 80_000];
const PERCENTILES: [(f64, &str); 4] =
    [(0.5, "p50"), (0.99, "p99"), (0.999, "p99.9"), (1.0, "longest")];
/// The rate shown in the overview.
const OVERVIEW_RATE: u32 = 40_000;
const KEYS: u32 = 200_000;
const VALUE_BYTES: usize = 100;

/// A server's latencies at each rate, as far as measured.
type LatencyByRate = Vec<Option<Histogram<u64>>>;

pub(super) fn measure_all(run: &SummaryRun<'_>, page: &mut ReportPage) -> Result<()> {
    let mut rng = Rng::with_seed(1);
    let lists = [WorkloadKind::Set, WorkloadKind::Get]
        .map(|workload| workload.requests(KEYS, VALUE_BYTES, &mut rng));
    let servers =
        run.programs.iter().map(|program| run.setup.start(program)).collect::<Result<Vec<_>>>()?;
    for server in &servers {
        LoadGenerator::connect(server.address, 4)?.run(
            &lists[0],
            FILL_PIPELINE,
            StopCondition::Once,
        )?;
    }
    let mut all: Vec<LatencyByRate> = servers.iter().map(|_| vec![None; RATES.len()]).collect();
    for (nth, rate) in RATES.into_iter().enumerate() {
        eprintln!("  {rate} requests a second");
        for (server, delays) in servers.iter().zip(&mut all) {
            run.check_interrupted()?;
            // Warm up for a tenth of the time.
            measure(server, run.connections, &lists, rate, run.time / 10)?;
            delays[nth] = Some(measure(server, run.connections, &lists, rate, 2 * run.time)?);
        }
        page.put(section(run, &all))?;
    }
    Ok(())
}

fn measure(
    server: &BenchServer,
    connections: usize,
    lists: &[RequestList; 2],
    rate: u32,
    time: Duration,
) -> Result<Histogram<u64>> {
    let mut delays = latency_histogram();
    let pace = RequestSchedule { rate: rate.into(), time };
    paced::run(server.address, connections, &lists.each_ref(), pace, |_, delay| {
        delays.saturating_record(delay.as_nanos() as u64);
    })?;
    Ok(delays)
}

fn section(run: &SummaryRun<'_>, all: &[LatencyByRate]) -> PageSection {
    let at = |delays: &Option<Histogram<u64>>, quantile: f64| {
        delays.as_ref().map(|delays| delays.value_at_quantile(quantile) as f64 / 1e3)
    };
    let panel = |(quantile, name): (f64, &str)| ChartPanel {
        title: format!("{name} latency"),
        unit: ValueUnit::Time,
        shape: ChartKind::Lines,
        axis: "requests a second",
        labels: RATES.iter().map(|rate| format!("{} k", rate / 1000)).collect(),
        values: all
            .iter()
            .map(|rates| rates.iter().map(|delays| at(delays, quantile)).collect())
            .collect(),
        spans: Vec::new(),
    };
    let mut headers: Vec<String> = ["requests a second", ""].map(String::from).into();
    headers.extend(run.programs.iter().map(|program| program.name.clone()));
    let mut table = ReportTable::new(&headers);
    for (nth, rate) in RATES.iter().enumerate() {
        for (quantile, name) in PERCENTILES {
            let mut row = vec![rate.to_string(), name.to_owned()];
            row.extend(all.iter().map(|rates| ValueUnit::Time.cell(at(&rates[nth], quantile))));
            table.row(row);
        }
    }
    let nth = RATES.iter().position(|rate| *rate == OVERVIEW_RATE).expect("a rate of the list");
    PageSection {
        title: "Latency",
        method: format!(
            "{} connections without pipelining, half SET and half GET of {VALUE_BYTES} \
             B, {} k keys, {:.1} s at each rate. Requests are due at fixed times, and a late one \
             counts from when it was due. The axis of time is logarithmic.",
            run.connections,
            KEYS / 1000,
            2.0 * run.time.as_secs_f64()
        ),
        panels: PERCENTILES.into_iter().map(panel).collect(),
        table,
        overview: vec![OverviewRow {
            label: format!("p99 at {} k requests a second", OVERVIEW_RATE / 1000),
            unit: ValueUnit::Time,
            values: all.iter().map(|rates| at(&rates[nth], 0.99)).collect(),
        }],
    }
}
