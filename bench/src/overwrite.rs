//! `eagle-bench overwrite`: SET throughput while the whole keyspace is overwritten repeatedly.
//!
//! Each pass sets every key once, with its own order and value sizes (within 25 % of the mean), so
//! that a log-structured server has to compact. *Fill* writes to the empty server, *1* to *n* are
//! overwrites, and *after* is the pass after the n-th. Either the fill or the first overwrite can
//! serve as the baseline, so both ratios are reported.

use anyhow::Result;
use fastrand::Rng;
use serde_json::json;

use crate::generator::LoadGenerator;
use crate::measure::{LoadMeasurement, measure, write_keys};
use crate::report::{BenchReport, ReportTable, median};
use crate::requests::{shuffled, varied_size};
use crate::server::ServerProgram;
use crate::setup::SetupArgs;

/// Arguments of `overwrite`.
#[derive(clap::Args)]
pub(crate) struct OverwriteArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// How often the keyspace is overwritten before the last pass
    #[arg(long, default_value_t = 10)]
    overwrites: u32,
    /// Keys of the keyspace
    #[arg(long, default_value_t = 1_000_000)]
    keys: u32,
    /// Mean bytes of a value
    #[arg(long, default_value_t = 64)]
    value_bytes: usize,
    /// Requests in flight on each connection
    #[arg(long, default_value_t = 32)]
    pipeline: usize,
    /// Connections
    #[arg(long, default_value_t = 50)]
    connections: usize,
    /// Rounds, each on a fresh server; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// Measures all servers.
pub(crate) fn run(arguments: &OverwriteArgs) -> Result<()> {
    let mut report =
        BenchReport::new("Throughput under overwrites", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let programs = arguments.setup.programs()?;
    report.print_paragraph(&format!(
        "{} {} connections, pipeline {}, {} keys, values of {} B within 25 %, median of {} rounds, \
         servers taking turns.",
        arguments.setup.describe(&programs),
        arguments.connections,
        arguments.pipeline,
        arguments.keys,
        arguments.value_bytes,
        arguments.rounds
    ));
    let mut rounds: Vec<Vec<Vec<LoadMeasurement>>> = vec![Vec::new(); programs.len()];
    for round in 1..=arguments.rounds {
        for (program, measures) in programs.iter().zip(&mut rounds) {
            eprintln!("{}, round {round}", program.name);
            measures.push(measure_passes(arguments, program)?);
        }
    }

    let mut headers: Vec<String> = ["server", "", "fill"].map(String::from).into();
    headers.extend((1..=arguments.overwrites).map(|pass| pass.to_string()));
    headers.extend(["after", "after / fill", "after / 1"].map(String::from));
    let mut table = ReportTable::new(&headers);
    for (program, rounds) in programs.iter().zip(&rounds) {
        table.row(row(&program.name, "K SET/s", 0, rounds, |measure| measure.rate / 1e3));
        table.row(row(&program.name, "CPU us/SET", 2, rounds, |measure| measure.cpu_us));
        report.add_json(&program.name, json!(rounds));
    }
    report.table("medians", &table);
    report.finish()
}

/// Measures the fill, the overwrites and the final pass on a fresh server.
fn measure_passes(
    arguments: &OverwriteArgs,
    program: &ServerProgram,
) -> Result<Vec<LoadMeasurement>> {
    let server = arguments.setup.start(program)?;
    let mut generator = LoadGenerator::connect(server.address, arguments.connections)?;
    let mut rng = Rng::with_seed(1);
    let mut pass = |generation| {
        let order = shuffled(0..arguments.keys, &mut rng);
        let size = |number| varied_size(arguments.value_bytes, number, generation);
        measure(&server, || write_keys(&mut generator, &order, size, None, arguments.pipeline))
    };
    (0..=arguments.overwrites + 1).map(&mut pass).collect()
}

/// The medians of each pass over the rounds, and the last one's ratio to the fill and to the first
/// overwrite.
fn row(
    server: &str,
    label: &str,
    digits: usize,
    rounds: &[Vec<LoadMeasurement>],
    metric: impl Fn(&LoadMeasurement) -> f64,
) -> Vec<String> {
    let passes = rounds[0].len();
    let medians: Vec<f64> =
        (0..passes).map(|pass| median(rounds.iter().map(|round| metric(&round[pass])))).collect();
    let last = medians[passes - 1];
    let mut cells = vec![server.to_owned(), label.to_owned()];
    cells.extend(medians.iter().map(|median| format!("{median:.digits$}")));
    cells.extend([medians[0], medians[1]].map(|fresh| format!("{:.2}", last / fresh)));
    cells
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_pass_is_compared_with_the_fill_and_the_first_overwrite() {
        // The ratios of a row are to the two earlier passes.
        let round = |rates: [f64; 3]| {
            rates.map(|rate| LoadMeasurement { rate, cpu_us: 1.0, load_share: 0.5 }).to_vec()
        };
        let rounds = [
            round([100.0, 200.0, 100.0]),
            round([100.0, 200.0, 180.0]),
            round([90.0, 210.0, 150.0]),
        ];
        let cells = row("S", "K/s", 0, &rounds, |measure| measure.rate);
        assert_eq!(cells, ["S", "K/s", "100", "200", "150", "1.50", "0.75"]);
    }
}
