//! `eagle-bench compare --readme`: the throughput table and the plot of the top README.
//!
//! EagleDB and Valkey alternate, and each run starts a new server. So the spread includes what
//! differs between two processes, and no server's background work falls into the other's run.

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::{CompareArgs, measure_once, plot, prepare, start};
use crate::client::info_field;
use crate::handover::group::wait_until;
use crate::peers::{PeerServer, fetch_peer};
use crate::process::{self, CpuId};
use crate::report::{BenchReport, ReportTable, SampleSpread};
use crate::requests::WorkloadKind;
use crate::server::ServerProgram;
use crate::setup::peers_dir;

const WORKLOADS: [WorkloadKind; 2] = [WorkloadKind::Set, WorkloadKind::Get];
/// The pipeline depths, with their names in the header.
const PIPELINES: [(usize, &str); 2] = [(16, "pipeline 16"), (1, "no pipeline")];

/// The name of each row, with the options of EagleDB and of Valkey. Equal durability comes first.
const SETUPS: [(&str, [&str; 2]); 4] = [
    ("both sync each second", ["--pool auto", "--appendonly yes"]),
    (
        "both sync each write",
        ["--pool auto --sync always", "--appendonly yes --appendfsync always"],
    ),
    ("neither persists", ["", ""]),
    ("only EagleDB persists", ["--pool auto", ""]),
];

/// Fetches Valkey if it is missing, measures all setups, and prints the table.
pub(super) fn run(arguments: &CompareArgs) -> Result<()> {
    ensure!(!cfg!(debug_assertions), "--readme needs a release build: cargo build --release");
    let setup = &arguments.setup;
    let dir = peers_dir(setup.peers_dir())?;
    fetch_peer(PeerServer::Valkey, &dir)?;
    let programs = [setup.eagledb(1)?, PeerServer::Valkey.program(&dir)?];
    // Both servers have background work, which a single core would charge to their requests.
    let cores = setup.both_cores();
    process::pin_this_thread(&cores)?;

    let title = format!(
        "Throughput relative to {}: median and range of {} alternating runs",
        programs[1].name, arguments.rounds
    );
    let mut report = BenchReport::new(&title, setup.json.as_deref());
    let mut headers = vec!["setup".to_owned()];
    for workload in WORKLOADS {
        headers.extend(PIPELINES.map(|(_, name)| format!("{}, {name}", workload.name())));
    }
    let (mut table, mut rows) = (ReportTable::new(&headers), Vec::new());
    for (name, options) in SETUPS {
        let mut runs = Vec::new();
        for run in 1..=arguments.rounds {
            eprintln!("{name}: run {run}");
            let measure = |at: usize| measure_rates(&programs[at], options[at], &cores, arguments);
            runs.push([measure(0)?, measure(1)?]);
        }
        let cells = ratios(&runs);
        table.row([name.to_owned()].into_iter().chain(cells.iter().map(|it| it.text(2))).collect());
        report.add_json(name, json!(runs));
        rows.push((name, cells));
    }
    report.table("ratios", &table);
    if let Some(path) = &arguments.plot {
        std::fs::write(path, plot::draw(&title, &headers[1..], &rows))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    report.finish()
}

/// Starts a server, and returns its requests per second in each column.
fn measure_rates(
    program: &ServerProgram,
    options: &str,
    cores: &[CpuId],
    arguments: &CompareArgs,
) -> Result<Vec<f64>> {
    let mut program = program.clone();
    program.arguments.splice(..0, options.split_whitespace().map(String::from));
    let (mut subject, mut rates) = (start(&program, cores, arguments)?, Vec::new());
    let mut client = subject.server.client()?;
    for workload in WORKLOADS {
        let requests = prepare(std::slice::from_mut(&mut subject), workload, arguments)?;
        for (pipeline, _) in PIPELINES {
            // A column must not pay for the writes before it.
            wait_until("the AOF is rewritten", || {
                let info = client.call(&["INFO", "persistence"])?.text()?;
                Ok(info_field(&info, "aof_rewrite_in_progress") != Some("1"))
            })?;
            rates.push(measure_once(&mut subject, workload, &requests, pipeline, arguments)?.rate);
        }
    }
    Ok(rates)
}

/// For each column, the ratios of EagleDB's runs to the runs of Valkey that followed them.
fn ratios(runs: &[[Vec<f64>; 2]]) -> Vec<SampleSpread> {
    let column = |at: usize| SampleSpread::of(runs.iter().map(|[ours, peer]| ours[at] / peer[at]));
    (0..runs[0][0].len()).map(column).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_run_is_compared_with_its_neighbor() {
        // The machine's speed changes between the pairs. The ratio of the medians would be 0.9.
        let runs = [[3.0, 2.0], [9.0, 10.0], [24.0, 20.0]].map(|pair| pair.map(|rate| vec![rate]));
        assert_eq!(ratios(&runs)[0].text(2), "1.20 (0.90–1.50)");
    }
}
