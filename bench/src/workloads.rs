//! `eagle-bench workloads`: CPU time and written bytes of many commands and sizes, by the number of
//! shards and compared with the peers. The workloads are in `workloads/table.txt`.

mod results;
pub(crate) mod rounds;
pub(crate) mod table;

use std::path::PathBuf;

use anyhow::{Result, ensure};

use crate::{peers::PeerServer, report::BenchReport, server::ServerProgram, setup::SetupArgs};
use results::WorkloadResult;
use rounds::{RowMeasurement, WorkloadServers};

/// By how much the servers' replies may differ in their number of values. Cursors, and the order
/// in which connections are served, cause small differences.
const REPLY_DIFFERENCE_MAX: f64 = 0.1;

/// Arguments of `workloads`.
#[derive(clap::Args)]
pub(crate) struct WorkloadsArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Numbers of shards. Written bytes are reported for the first
    #[arg(long, value_delimiter = ',', default_value = "1,4")]
    shards: Vec<usize>,
    /// Further builds of EagleDB, which get their own columns
    #[arg(long = "baseline", value_name = "PATHS", value_delimiter = ',')]
    baselines: Vec<PathBuf>,
    /// Measures each data command on small, medium and large values, in place of the usual rows
    #[arg(long)]
    each_command: bool,
    /// Only the rows whose family or name contains one of these
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// Rounds of each row, after one that warms up; the median CPU time is reported
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
}

/// Measures the selected rows.
pub(crate) fn run(arguments: &WorkloadsArgs) -> Result<()> {
    let (setup, programs) = (&arguments.setup, programs(arguments)?);
    setup.pin_generator()?;
    let eagledb_count = arguments.shards.len() * (1 + arguments.baselines.len());
    let (mut results, mut without_peers) = (Vec::new(), Vec::new());
    let text = if arguments.each_command { &table::COMMANDS_TEXT } else { table::TEXT };
    for mut data in table::parse(text)? {
        data.workloads.retain(|workload| {
            let name = format!("{}: {}", data.family, workload.name);
            arguments.rows.is_empty() || arguments.rows.iter().any(|part| name.contains(part))
        });
        if data.workloads.is_empty() {
            continue;
        }
        let has_peer = programs.len() > eagledb_count;
        ensure!(has_peer || !data.has_peers, "this benchmark needs a peer");
        let programs = if data.has_peers { &programs } else { &programs[..eagledb_count] };
        let servers = WorkloadServers::start(setup, programs, &[])?;
        servers.load(&data)?;
        for workload in data.workloads {
            eprintln!("{}: {}", data.family, workload.name);
            let RowMeasurement { costs, reply_values, .. } =
                servers.measure(&workload, arguments.rounds.into())?;
            ensure!(are_similar(&reply_values), "the servers replied with {reply_values:?} values");
            if data.has_peers {
                results.push(WorkloadResult::new(data.family, workload, costs, eagledb_count));
            } else {
                without_peers.push((workload, costs));
            }
        }
    }
    ensure!(
        results.len() + without_peers.len() > 0,
        "no row matches {}",
        arguments.rows.join(" or ")
    );
    let mut report = BenchReport::new("Results", setup.json.as_deref());
    let names: Vec<&str> = programs.iter().map(|program| program.name.as_str()).collect();
    let (eagledbs, others) = names.split_at(eagledb_count);
    if !results.is_empty() {
        results::print(&mut report, (eagledbs, others), &results);
    }
    if !without_peers.is_empty() {
        results::print_without_peers(&mut report, eagledbs, &without_peers);
    }
    report.finish()
}

/// EagleDB with each number of shards, the peers, and the first peer with its AOF.
fn programs(arguments: &WorkloadsArgs) -> Result<Vec<ServerProgram>> {
    let setup = &arguments.setup;
    let default_peers = [PeerServer::Redis8, PeerServer::Valkey];
    let peers = setup.programs_with_default_peers(&default_peers)?.split_off(1);
    let mut eagledbs = setup.eagledb_with_pools(&arguments.shards)?;
    for (number, path) in (1..).zip(&arguments.baselines) {
        for program in setup.eagledb_with_pools(&arguments.shards)? {
            let name = format!("{} of baseline {number}", program.name);
            eagledbs.push(ServerProgram { name, path: path.clone(), ..program });
        }
    }
    let Some(mut with_aof) = peers.first().cloned() else { return Ok(eagledbs) };
    with_aof.name += " with AOF";
    // A child process would rewrite it, whose costs are not counted.
    let options = ["--appendonly", "yes", "--auto-aof-rewrite-percentage", "0"];
    with_aof.arguments.extend(options.map(String::from));
    Ok([eagledbs, peers, vec![with_aof]].concat())
}

fn are_similar(counts: &[usize]) -> bool {
    let difference_max = counts[0] as f64 * REPLY_DIFFERENCE_MAX;
    counts.iter().all(|count| count.abs_diff(counts[0]) as f64 <= difference_max)
}
