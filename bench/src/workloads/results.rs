//! The report of `eagle-bench workloads`: a summary, a table of families, and one of all rows.

use serde_json::json;

use super::table::Workload;
use crate::measure::OperationCost;
use crate::report::{BenchReport, ReportTable};

/// A measured row.
pub(super) struct WorkloadResult {
    family: &'static str,
    workload: Workload,
    /// By server: EagleDB with each number of shards, the peers, and a peer with its AOF.
    costs: Vec<OperationCost>,
    /// The CPU time of the best peer without persistence.
    peer_us: f64,
}

impl WorkloadResult {
    pub(super) fn new(
        family: &'static str,
        workload: Workload,
        costs: Vec<OperationCost>,
        first_peer: usize,
    ) -> Self {
        let peers = costs[first_peer..costs.len() - 1].iter();
        let peer_us = peers.map(|cost| cost.cpu_us).fold(f64::INFINITY, f64::min);
        Self { family, workload, costs, peer_us }
    }

    fn ratio(&self, server: usize) -> f64 {
        self.costs[server].cpu_us / self.peer_us
    }
}

/// Prints the report. The names of the servers are in the order of the costs.
pub(super) fn print(
    report: &mut BenchReport,
    (eagledbs, others): (&[&str], &[&str]),
    results: &[WorkloadResult],
) {
    let (with_aof, peers) = others.split_last().expect("a peer runs with its AOF");
    let aof_column = eagledbs.len() + peers.len();
    let columns = || (0..eagledbs.len()).chain([aof_column]);
    report.print_paragraph(&format!(
        "CPU time of {} workloads, relative to the best of {}:",
        results.len(),
        peers.join(" and ")
    ));
    let line = |(server, name)| format!("- With {name}, {}.", summary(results, server));
    report.print_paragraph(&eagledbs.iter().enumerate().map(line).collect::<Vec<_>>().join("\n"));

    let mut table = ReportTable::new(&[&["family", "rows"], eagledbs, &[with_aof]].concat());
    for (name, rows) in families(results).chain([("all", results)]) {
        let means = columns().map(|server| format!("{:.2}", geometric_mean(rows, server)));
        table.row([name.to_owned(), rows.len().to_string()].into_iter().chain(means).collect());
    }
    report.table("families", &table);

    let first = ["request", "connections x pipeline", "best peer, us"];
    let last = ["AOF", "bytes written", "bytes to AOF"];
    let mut table = ReportTable::new(&[&first, eagledbs, &last].concat());
    for row in results {
        let Workload { name, connections, pipeline, .. } = row.workload;
        let mut cells = vec![
            format!("{}: {name}", row.family),
            format!("{connections} x {pipeline}"),
            format!("{:.1}", row.peer_us),
        ];
        report.add_json(&cells[..2].join(", "), json!(row.costs));
        cells.extend(columns().map(|server| format!("{:.2}", row.ratio(server))));
        cells.extend([0, aof_column].map(|at| format!("{:.0}", row.costs[at].written_bytes)));
        table.row(cells);
    }
    report.table("rows", &table);
}

/// Prints the absolute costs of the rows that no peer can run.
pub(super) fn print_without_peers(
    report: &mut BenchReport,
    eagledbs: &[&str],
    rows: &[(Workload, Vec<OperationCost>)],
) {
    report.print_paragraph("CPU time in microseconds of the workloads without peers:");
    let mut table = ReportTable::new(
        &[&["request", "connections x pipeline"], eagledbs, &["bytes written"]].concat(),
    );
    for (Workload { name, connections, pipeline, .. }, costs) in rows {
        let mut cells = vec![(*name).to_owned(), format!("{connections} x {pipeline}")];
        cells.extend(costs.iter().map(|cost| format!("{:.2}", cost.cpu_us)));
        cells.push(format!("{:.0}", costs[0].written_bytes));
        table.row(cells);
    }
    report.table("without peers", &table);
}

fn families(results: &[WorkloadResult]) -> impl Iterator<Item = (&str, &[WorkloadResult])> {
    results.chunk_by(|a, b| a.family == b.family).map(|rows| (rows[0].family, rows))
}

fn geometric_mean(rows: &[WorkloadResult], server: usize) -> f64 {
    (rows.iter().map(|row| row.ratio(server).ln()).sum::<f64>() / rows.len() as f64).exp()
}

fn summary(results: &[WorkloadResult], server: usize) -> String {
    let means = families(results).map(|(name, rows)| (name, geometric_mean(rows, server)));
    let (name, worst) = means.max_by(|a, b| a.1.total_cmp(&b.1)).expect("there are results");
    let mean = geometric_mean(results, server);
    format!("the geometric mean is {mean:.2}, and the worst family is {name} at {worst:.2}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_row_is_compared_with_its_best_peer() {
        // The ratios are 0.25, 8 and 4. The last server has an AOF, and is never the reference.
        let row = |family, times: [f64; 4]| {
            let workload = Workload {
                name: "",
                connections: 1,
                pipeline: 1,
                requests: None,
                templates: vec![],
            };
            let costs = times.map(|cpu_us| OperationCost { cpu_us, ..OperationCost::default() });
            WorkloadResult::new(family, workload, costs.to_vec(), 1)
        };
        let rows = [
            row("lists", [1.0, 4.0, 5.0, 0.1]),
            row("lists", [8.0, 2.0, 1.0, 0.1]),
            row("sets", [4.0, 1.0, 1.0, 0.1]),
        ];
        let expected = "the geometric mean is 2.00, and the worst family is sets at 4.00";
        assert_eq!(summary(&rows, 0), expected);
    }
}
