//! `eagle-bench regressions`: instructions, system calls, page faults, written bytes and memory
//! beside the previous release.
//!
//! It runs both tables of [`crate::workloads`], and the loads of [`crate::steady`]. A cost above
//! its [limit](limits) is measured again on new servers. It is a regression if it exceeds the limit
//! in each attempt.

pub(crate) mod counters;
mod limits;

use std::{collections::BTreeSet, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, Result, ensure};

use crate::{
    measure::OperationCost,
    report::{BenchReport, ReportTable},
    server::ServerProgram,
    setup::SetupArgs,
    steady,
    workloads::{
        rounds::{RowMeasurement, WorkloadServers},
        table::{self, DataSet, RequestTemplate},
    },
};
use counters::PerfEvent;
use limits::{CPU_FALLBACK_RATIO, CostComparison, CostKind, CostLimits};

/// The rounds of each attempt. Most rows need only the first, so it is short. The last decides, so
/// its median must lie beyond the growth of a new server's pool and buffers. That takes up to 100
/// rounds if a round has only one or two long requests.
const ATTEMPT_ROUNDS: [usize; 4] = [3, 7, 15, 400];
const COMMAND_SHARDS: usize = 4;
/// A server saves its indexes and graphs a moment after loading. On the one that is loaded last,
/// those writes would count for the first row, so the last attempt pauses for this long.
const PAUSE_AFTER_LOAD: Duration = Duration::from_secs(10);

/// Differences up to these are noise. Events and writes are those of a whole round, in which each
/// shard writes whole pages, and timing decides how often it sleeps. Resident memory grows by huge
/// pages.
const ROUND_NOISE: OperationCost = OperationCost {
    cpu_us: 0.0,
    written_bytes: 16e3,
    memory_bytes: 8.4e6,
    events: [100e3, 64.0, 16.0],
};
/// The same for loading a data set, which happens once and on a cold server.
const LOAD_NOISE: OperationCost = OperationCost {
    cpu_us: 20e3,
    written_bytes: 64e3,
    memory_bytes: 4e3,
    events: [10e6, 500.0, 512.0],
};
/// The same for one operation of a steady load: one system call or page fault in each pipeline.
const STEADY_NOISE: OperationCost =
    OperationCost { cpu_us: 0.0, written_bytes: 0.0, memory_bytes: 0.0, events: [0.0, 0.02, 0.02] };

/// Arguments of `regressions`.
#[derive(clap::Args)]
pub(crate) struct RegressionsArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// An optimized build of the previous release
    #[arg(long, value_name = "PATH", conflicts_with_all = ["peers", "peers_dir"])]
    previous: PathBuf,
    /// The tables to run
    #[arg(long, value_delimiter = ',', default_value = "commands,workloads,steady")]
    tables: Vec<TableChoice>,
    /// Only the rows whose names contain one of these
    #[arg(long, num_args = 1..)]
    rows: Vec<String>,
    /// At least this many rounds in each attempt, so that more rows include a compaction
    #[arg(long, value_name = "N", default_value_t = ATTEMPT_ROUNDS[0])]
    rounds: usize,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum TableChoice {
    /// Each command on a small, a medium and a large value
    Commands,
    /// The rows of `workloads`: many connections, scripts and transactions
    Workloads,
    /// The loads of `steady`
    Steady,
}

/// Compares the selected rows. If a data set or a load fails, the others still run.
pub(crate) fn run(arguments: &RegressionsArgs) -> Result<()> {
    let release = arguments.previous_version()?;
    let limits = CostLimits::parse(limits::ACCEPTED_TEXT, &release)?;
    arguments.setup.pin_generator()?;
    let events = countable_events();
    let mut outcomes = Vec::new();
    for choice in &arguments.tables {
        let text = match choice {
            TableChoice::Commands => &table::COMMANDS_TEXT,
            TableChoice::Workloads => table::TEXT,
            TableChoice::Steady => {
                outcomes.extend(steady::LOADS.iter().map(|load| {
                    confirm(&limits, |_, is_wanted| {
                        arguments.compare_load(load, &events, is_wanted)
                    })
                }));
                continue;
            }
        };
        for data in arguments.comparable_data_sets(text)? {
            outcomes.push(confirm(&limits, |rounds, is_wanted| {
                arguments.compare_data_set(&data, &events, rounds, is_wanted)
            }));
        }
    }
    let costs: Vec<&CostComparison> = outcomes.iter().flatten().flatten().collect();
    let report = BenchReport::new(&format!("Beside {release}"), arguments.setup.json.as_deref());
    print(report, &limits, &costs)?;
    let errors = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
    let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "these rows could not be measured:\n{}", errors.join("\n"));
    ensure!(!costs.is_empty(), "no row matches {}", arguments.rows.join(" or "));
    let regressions = costs.iter().filter(|cost| limits.is_exceeded_by(cost)).count();
    ensure!(regressions == 0, "{regressions} costs have regressed");
    Ok(())
}

/// The events that this machine can count. For each other, it prints a line that
/// `deploy/qualify.sh` copies to its summary.
fn countable_events() -> Vec<PerfEvent> {
    let mut events = Vec::new();
    for event in PerfEvent::ALL {
        let name = CostKind::Event(event).name();
        match event.probe() {
            Ok(()) => events.push(event),
            Err(error) if event == PerfEvent::Instructions => println!(
                "not measured: {name} ({error:#}); a row fails at {CPU_FALLBACK_RATIO} times the \
                 CPU time instead"
            ),
            Err(error) => println!("skipped: {name} cannot be counted ({error:#})"),
        }
    }
    events
}

/// Selects rows by their names.
type RowFilter<'a> = &'a dyn Fn(&str) -> bool;

/// Measures all rows, and then again those with a cost above its limit. Returns each cost as in the
/// first attempt that kept the limit, or else in the last.
fn confirm(
    limits: &CostLimits,
    mut attempt: impl FnMut(usize, RowFilter<'_>) -> Result<Vec<CostComparison>>,
) -> Result<Vec<CostComparison>> {
    let mut costs = attempt(ATTEMPT_ROUNDS[0], &|_| true)?;
    for rounds in &ATTEMPT_ROUNDS[1..] {
        let suspects = Vec::from_iter(costs.iter_mut().filter(|cost| limits.is_exceeded_by(cost)));
        if suspects.is_empty() {
            break;
        }
        for cost in &suspects {
            eprintln!("  repeating {}: {} {:.2}", cost.row, cost.kind.name(), cost.ratio());
        }
        let again = attempt(*rounds, &|row| suspects.iter().any(|cost| cost.row == row))?;
        for suspect in suspects {
            let same = again.iter().find(|it| it.row == suspect.row && it.kind == suspect.kind);
            *suspect = same.context("a row was not repeated")?.clone();
        }
    }
    Ok(costs)
}

impl RegressionsArgs {
    fn is_selected(&self, row: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|part| row.contains(part))
    }

    fn previous_version(&self) -> Result<String> {
        let output = Command::new(&self.previous).arg("--version").output();
        let output = output.with_context(|| format!("cannot run {}", self.previous.display()))?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = text.split_whitespace().find_map(|word| word.strip_prefix("v="));
        Ok(version.with_context(|| format!("--version prints {text:?}"))?.to_owned())
    }

    /// The previous release and the current build, with their pools.
    fn programs(&self, shards: usize) -> Result<[ServerProgram; 2]> {
        let mut current = self.setup.eagledb_with_pools(&[shards])?.remove(0);
        // Polling would count the client's pauses as the server's CPU time.
        current.arguments.splice(..0, ["--spin-us", "0"].map(String::from));
        let (name, path) = ("the previous release".to_owned(), self.previous.clone());
        Ok([ServerProgram { name, path, ..current.clone() }, current])
    }

    /// The data sets of a table, without what needs a command that only the current build has.
    fn comparable_data_sets(&self, text: &'static str) -> Result<Vec<DataSet>> {
        let [previous, current] = self.programs(1)?.map(|program| {
            let server = self.setup.start(&program)?;
            let names = server.client()?.call(&["COMMAND", "LIST"])?.texts()?;
            anyhow::Ok(BTreeSet::from_iter(names))
        });
        let new_commands = &current? - &previous?;
        if !new_commands.is_empty() {
            eprintln!("the previous release lacks {new_commands:?}");
        }
        let is_old = |it: &RequestTemplate| !new_commands.iter().any(|name| it.has_command(name));
        let mut data_sets = table::parse(text)?;
        data_sets.retain_mut(|data| {
            data.workloads.retain(|workload| workload.templates.iter().all(is_old));
            data.loads.iter().all(|(_, template)| is_old(template))
        });
        Ok(data_sets)
    }

    fn compare_data_set(
        &self,
        data: &DataSet,
        events: &[PerfEvent],
        rounds: usize,
        is_wanted: RowFilter<'_>,
    ) -> Result<Vec<CostComparison>> {
        let is_wanted = |row: &str| self.is_selected(row) && is_wanted(row);
        let is_last_attempt = ATTEMPT_ROUNDS.last() == Some(&rounds);
        let rounds = rounds.max(self.rounds);
        let load_row = format!("{}: loading", data.family);
        let rows = data.workloads.iter().map(|workload| (data.row_name(workload), workload));
        let rows = Vec::from_iter(rows.filter(|(row, _)| is_wanted(row)));
        if rows.is_empty() && !is_wanted(&load_row) {
            return Ok(Vec::new());
        }
        eprintln!("{}: {} rows, {rounds} rounds", data.family, rows.len());
        let servers = WorkloadServers::start(&self.setup, &self.programs(COMMAND_SHARDS)?, events)?;
        let loaded = servers.load(data).with_context(|| load_row.clone())?;
        ensure!(
            data.loads.is_empty() || loaded.costs[0].written_bytes > 0.0,
            "the kernel counts no written bytes: set TMPDIR to a folder on a disk"
        );
        let mut comparisons = Vec::new();
        if is_wanted(&load_row) {
            comparisons.extend(CostComparison::of_row(&load_row, &loaded.costs, LOAD_NOISE));
        }
        if is_last_attempt {
            std::thread::sleep(PAUSE_AFTER_LOAD);
        }
        for (row, workload) in rows {
            let RowMeasurement { requests, costs, .. } =
                servers.measure(workload, rounds).with_context(|| row.clone())?;
            let written_bytes = ROUND_NOISE.written_bytes / requests as f64;
            let events = ROUND_NOISE.events.map(|count| count / requests as f64);
            let noise = OperationCost { written_bytes, events, ..ROUND_NOISE };
            comparisons.extend(CostComparison::of_row(&row, &costs, noise));
        }
        Ok(comparisons)
    }

    fn compare_load(
        &self,
        load: &steady::SteadyLoad,
        events: &[PerfEvent],
        is_wanted: RowFilter<'_>,
    ) -> Result<Vec<CostComparison>> {
        let (mut rows, mut programs) = (Vec::new(), Vec::new());
        for shards in steady::SHARDS {
            let pair = self.programs(shards)?;
            let row = format!("steady state: {}, {}", load.name, pair[1].name);
            if self.is_selected(&row) && is_wanted(&row) {
                eprintln!("{row}");
                rows.push(row);
                programs.extend(pair);
            }
        }
        if rows.is_empty() {
            return Ok(Vec::new());
        }
        let costs = steady::measure(&self.setup, &programs, load, 1, events).context(load.name)?;
        let pairs = rows.iter().zip(costs.chunks(2));
        Ok(pairs.flat_map(|(row, pair)| CostComparison::of_row(row, pair, STEADY_NOISE)).collect())
    }
}

/// Prints the costs that are a quarter worse. The JSON has all.
fn print(mut report: BenchReport, limits: &CostLimits, costs: &[&CostComparison]) -> Result<()> {
    let times = costs.iter().filter(|cost| cost.kind == CostKind::Cpu);
    let logarithms: Vec<f64> = times.map(|cost| cost.ratio().ln()).collect();
    if logarithms.is_empty() {
        return Ok(());
    }
    report.print_paragraph(&format!(
        "{} rows take {:.2} times the CPU time (geometric mean). These costs are a quarter worse:",
        logarithms.len(),
        (logarithms.iter().sum::<f64>() / logarithms.len() as f64).exp()
    ));
    let mut table = ReportTable::new(&["row", "cost", "before", "now", "ratio", "reason"]);
    for cost in costs.iter().filter(|cost| cost.is_worse()) {
        let verdict = if limits.is_exceeded_by(cost) { "REGRESSION" } else { "only reported" };
        table.row(vec![
            cost.row.replace('|', "\\|"),
            cost.kind.name().to_owned(),
            cost.kind.unit().text(cost.previous),
            cost.kind.unit().text(cost.current),
            format!("{:.2}", cost.ratio()),
            limits.reason_for(cost).unwrap_or(verdict).to_owned(),
        ]);
    }
    report.table("worse", &table);
    report.add_json("costs", serde_json::to_value(costs)?);
    report.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cost_that_is_worse_in_each_attempt_is_a_regression() {
        // Each row has its writes by attempt, against 1 before, and must use up all of them.
        let mut rows = [
            ("equal", [1.0].iter()),
            ("noisy", [2.0, 2.0, 2.0, 1.2].iter()),
            ("worse", [1.3, 1.6, 1.4, 1.5].iter()),
        ];
        let limits = CostLimits::parse("", "0.1.0").unwrap();
        let cost = |written_bytes| OperationCost { written_bytes, ..OperationCost::default() };
        let costs = confirm(&limits, |_, is_wanted| {
            let wanted = rows.iter_mut().filter(|(row, _)| is_wanted(row));
            Ok(Vec::from_iter(wanted.flat_map(|(row, bytes)| {
                CostComparison::of_row(row, &[cost(1.0), cost(*bytes.next().unwrap())], cost(0.0))
            })))
        });
        let failed = costs.unwrap().into_iter().filter(|cost| limits.is_exceeded_by(cost));
        assert_eq!(Vec::from_iter(failed.map(|it| (it.row, it.current))), [("worse".into(), 1.5)]);
        assert!(rows.iter().all(|(_, bytes)| bytes.len() == 0));
    }
}
