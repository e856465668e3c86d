//! Throughput and CPU time per request, by pipeline depth and value size.
//!
//! The servers take turns within each case, so that other activity on the machine affects all
//! alike.

use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;

use super::figure::{Glance, Panel, Section, Shape, Unit};
use super::{Run, page::Page};
use crate::generator::{Generator, Goal};
use crate::measure::{Measure, measure};
use crate::report::{Table, median};
use crate::requests::{Requests, Workload};
use crate::server::Server;

const WORKLOADS: [Workload; 2] = [Workload::Set, Workload::Get];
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
type Figure = fn(&Measure) -> f64;

/// A workload with a value size and pipeline depth, and each server's result.
struct Case {
    workload: Workload,
    size: usize,
    pipeline: usize,
    /// By server.
    medians: Vec<Measure>,
}

pub(super) fn measure_all(run: &Run<'_>, page: &mut Page) -> Result<()> {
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
        let fill = Workload::Set.requests(keys, bytes, &mut rng);
        for server in &servers {
            let pipeline = 64.min(IN_FLIGHT_MAX / bytes / 4);
            Generator::connect(server.address, 4)?.run(&[&fill], pipeline, Goal::Once)?;
        }
        drop(fill);
        for workload in WORKLOADS {
            let requests = workload.requests(keys, bytes, &mut rng);
            for pipeline in PIPELINES {
                run.go_on()?;
                let medians = take_turns(run, &servers, &requests, pipeline, bytes)?;
                cases.push(Case { workload, size: bytes, pipeline, medians });
            }
        }
        page.put(section(run, &cases))?;
    }
    Ok(())
}

fn take_turns(
    run: &Run<'_>,
    servers: &[Server],
    requests: &Requests,
    pipeline: usize,
    bytes: usize,
) -> Result<Vec<Measure>> {
    let connections = (IN_FLIGHT_MAX / bytes / pipeline).clamp(1, CONNECTIONS);
    let time = run.time / ROUNDS;
    let mut rounds = vec![Vec::new(); servers.len()];
    for _ in 0..ROUNDS {
        for (server, rounds) in servers.iter().zip(&mut rounds) {
            let mut generator = Generator::connect(server.address, connections)?;
            let mut load = |time: Duration| generator.run(&[requests], pipeline, Goal::For(time));
            load(time / 5)?;
            rounds.push(measure(server, || load(time))?);
        }
    }
    let middle = |rounds: &Vec<Measure>| {
        let of = |figure: fn(&Measure) -> f64| median(rounds.iter().map(figure));
        let cpu_us = rounds.iter().map(|round| round.cpu_us).sum::<f64>();
        Measure {
            rate: of(|round| round.rate),
            // The kernel counts in steps of 10 ms, which the mean evens out.
            cpu_us: cpu_us / f64::from(ROUNDS),
            load_share: of(|round| round.load_share),
        }
    };
    Ok(rounds.iter().map(middle).collect())
}

fn section(run: &Run<'_>, cases: &[Case]) -> Section {
    let mut panels = Vec::new();
    let figures: [(&str, Unit, Figure); 2] = [
        ("throughput", Unit::Rate, |measure| measure.rate),
        ("CPU time of a request", Unit::Time, |measure| measure.cpu_us),
    ];
    for workload in WORKLOADS {
        for (what, unit, figure) in figures {
            for (bytes, size) in SIZES {
                let of_panel = |case: &&Case| case.workload == workload && case.size == bytes;
                let cases: Vec<&Case> = cases.iter().filter(of_panel).collect();
                if cases.is_empty() {
                    continue;
                }
                let values = |server: usize| {
                    cases.iter().map(|case| Some(figure(&case.medians[server]))).collect()
                };
                panels.push(Panel {
                    title: format!("{} {size}, {what}", workload.name()),
                    unit,
                    shape: Shape::Bars,
                    axis: "pipeline",
                    places: cases.iter().map(|case| case.pipeline.to_string()).collect(),
                    values: (0..run.programs.len()).map(values).collect(),
                    spans: Vec::new(),
                });
            }
        }
    }
    let glance = cases.iter().filter(|case| case.size == 1 << 10 && case.pipeline != 64);
    Section {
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
        glance: glance
            .map(|case| Glance {
                what: format!("{} of 1 KiB, pipeline {}", case.workload.name(), case.pipeline),
                unit: Unit::Rate,
                values: case.medians.iter().map(|measure| Some(measure.rate)).collect(),
            })
            .collect(),
    }
}

fn table(run: &Run<'_>, cases: &[Case]) -> Table {
    let mut heads: Vec<String> = ["command", "value", "pipeline"].map(String::from).into();
    for program in run.programs {
        heads.extend([program.name.clone(), format!("{}, CPU", program.name)]);
    }
    let mut table = Table::new(&heads);
    for case in cases {
        let size = SIZES.iter().find(|(bytes, _)| *bytes == case.size).map_or("", |(_, name)| name);
        let mut row = vec![case.workload.name().into(), size.into(), case.pipeline.to_string()];
        for measure in &case.medians {
            let limit = if measure.load_share >= LOAD_MAX { " *" } else { "" };
            row.push(format!("{}{limit}", Unit::Rate.text(measure.rate)));
            row.push(Unit::Time.text(measure.cpu_us));
        }
        table.row(row);
    }
    table
}
