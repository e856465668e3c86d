//! Throughput and CPU time per request, by pipeline depth and value size.
//!
//! The servers take turns within each case, so that other activity on the machine affects all
//! alike.

use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;

use super::section::{ChartKind, ChartPanel, OverviewRow, PageSection, ValueUnit};
use super::{SummaryRun, page::ReportPage};
use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::{LoadMeasurement, measure};
use crate::report::{ReportTable, median};
use crate::requests::{RequestList, WorkloadKind};
use crate::server::BenchServer;

const WORKLOADS: [WorkloadKind; 2] = [WorkloadKind::Set, WorkloadKind::Get];
const PIPELINES: [usize; 3] = [1, 16, 64];
const SIZES: [(usize, &str); 4] =
    [(16, "16 B"), (1 << 10, "1 KiB"), (16 << 10, "16 KiB"), (1 << 20, "1 MiB")];
const CONNECTIONS: usize = 50;
/// Maximum bytes of values in flight. Larger values use fewer connections.
const IN_FLIGHT_MAX: usize = 32 << 20;
/// The total size of all values, unless that would exceed the maximum number of keys.
const DATA_BYTES: usize = 64 << 20;
const KEYS_MAX: usize = 1_000_000;
/// The maximum CPU utilization of the load generator. Above it, the generator was the bottleneck.
const LOAD_MAX: f64 = 0.95;
/// Rounds per server; the median is reported.
const ROUNDS: u32 = 3;

/// Selects the metric that a chart shows.
type MetricFn = fn(&LoadMeasurement) -> f64;

/// A workload with a value size and pipeline depth, and each server's result.
struct ThroughputCase {
    workload: WorkloadKind,
    size: usize,
    pipeline: usize,
    /// By server.
    medians: Vec<LoadMeasurement>,
}

pub(super) fn measure_all(run: &SummaryRun<'_>, page: &mut ReportPage) -> Result<()> {
    let mut cases = Vec::new();
    for (bytes, name) in SIZES {
        eprintln!("  values of {name}");
        let keys = (DATA_BYTES / bytes).min(KEYS_MAX) as u32;
        let mut rng = Rng::with_seed(1);
        // New servers for each size, so that no size is affected by the previous one's data.
        let servers = run
            .programs
            .iter()
            .map(|program| run.setup.start(program))
            .collect::<Result<Vec<_>>>()?;
        let fill = WorkloadKind::Set.requests(keys, bytes, &mut rng);
        for server in &servers {
            let pipeline = 64.min(IN_FLIGHT_MAX / bytes / 4);
            LoadGenerator::connect(server.address, 4)?.run(&fill, pipeline, StopCondition::Once)?;
        }
        drop(fill);
        for workload in WORKLOADS {
            let requests = workload.requests(keys, bytes, &mut rng);
            for pipeline in PIPELINES {
                run.check_interrupted()?;
                let medians = measure_in_turn(run, &servers, &requests, pipeline, bytes)?;
                cases.push(ThroughputCase { workload, size: bytes, pipeline, medians });
            }
        }
        page.put(section(run, &cases))?;
    }
    Ok(())
}

fn measure_in_turn(
    run: &SummaryRun<'_>,
    servers: &[BenchServer],
    requests: &RequestList,
    pipeline: usize,
    bytes: usize,
) -> Result<Vec<LoadMeasurement>> {
    let connections = (IN_FLIGHT_MAX / bytes / pipeline).clamp(1, CONNECTIONS);
    let time = run.time / ROUNDS;
    let mut rounds = vec![Vec::new(); servers.len()];
    for _ in 0..ROUNDS {
        for (server, rounds) in servers.iter().zip(&mut rounds) {
            let mut generator = LoadGenerator::connect(server.address, connections)?;
            let mut load =
                |time: Duration| generator.run(requests, pipeline, StopCondition::For(time));
            load(time / 5)?;
            rounds.push(measure(server, || load(time))?);
        }
    }
    let middle = |rounds: &Vec<LoadMeasurement>| {
        let of = |metric: fn(&LoadMeasurement) -> f64| median(rounds.iter().map(metric));
        let cpu_us = rounds.iter().map(|round| round.cpu_us).sum::<f64>();
        LoadMeasurement {
            rate: of(|round| round.rate),
            // The kernel counts in steps of 10 ms, which the mean evens out.
            cpu_us: cpu_us / f64::from(ROUNDS),
            load_share: of(|round| round.load_share),
        }
    };
    Ok(rounds.iter().map(middle).collect())
}

fn section(run: &SummaryRun<'_>, cases: &[ThroughputCase]) -> PageSection {
    let mut panels = Vec::new();
    let metrics: [(&str, ValueUnit, MetricFn); 2] = [
        ("throughput", ValueUnit::Rate, |measure| measure.rate),
        ("CPU time of a request", ValueUnit::Time, |measure| measure.cpu_us),
    ];
    for workload in WORKLOADS {
        for (metric_name, unit, metric) in metrics {
            for (bytes, size) in SIZES {
                let of_panel =
                    |case: &&ThroughputCase| case.workload == workload && case.size == bytes;
                let cases: Vec<&ThroughputCase> = cases.iter().filter(of_panel).collect();
                if cases.is_empty() {
                    continue;
                }
                let values = |server: usize| {
                    cases.iter().map(|case| Some(metric(&case.medians[server]))).collect()
                };
                panels.push(ChartPanel {
                    title: format!("{} {size}, {metric_name}", workload.name()),
                    unit,
                    shape: ChartKind::Bars,
                    axis: "pipeline",
                    labels: cases.iter().map(|case| case.pipeline.to_string()).collect(),
                    values: (0..run.programs.len()).map(values).collect(),
                    spans: Vec::new(),
                });
            }
        }
    }
    let overview = cases.iter().filter(|case| case.size == 1 << 10 && case.pipeline != 64);
    PageSection {
        title: "Throughput and CPU time",
        method: format!(
            "{CONNECTIONS} connections, fewer where more than {} MiB of values would be in flight. \
             {} MiB of data, at most {} M keys, used at random. Medians of {ROUNDS} turns of {:.2} \
             s. CPU time is the mean of the server's user and system time. * The load's core was \
             busy all the time, so the server may do more.",
            IN_FLIGHT_MAX >> 20,
            DATA_BYTES >> 20,
            KEYS_MAX / 1_000_000,
            (run.time / ROUNDS).as_secs_f64()
        ),
        panels,
        table: table(run, cases),
        overview: overview
            .map(|case| OverviewRow {
                label: format!("{} of 1 KiB, pipeline {}", case.workload.name(), case.pipeline),
                unit: ValueUnit::Rate,
                values: case.medians.iter().map(|measure| Some(measure.rate)).collect(),
            })
            .collect(),
    }
}

fn table(run: &SummaryRun<'_>, cases: &[ThroughputCase]) -> ReportTable {
    let mut headers: Vec<String> = ["command", "value", "pipeline"].map(String::from).into();
    for program in run.programs {
        headers.extend([program.name.clone(), format!("{}, CPU", program.name)]);
    }
    let mut table = ReportTable::new(&headers);
    for case in cases {
        let size = SIZES.iter().find(|(bytes, _)| *bytes == case.size).map_or("", |(_, name)| name);
        let mut row = vec![case.workload.name().into(), size.into(), case.pipeline.to_string()];
        for measure in &case.medians {
            let limit = if measure.load_share >= LOAD_MAX { " *" } else { "" };
            row.push(format!("{}{limit}", ValueUnit::Rate.text(measure.rate)));
            row.push(ValueUnit::Time.text(measure.cpu_us));
        }
        table.row(row);
    }
    table
}
