//! Restart time, as `eagle-bench restart` measures it, with a million keys.

use anyhow::Result;

use super::section::{ChartKind, ChartPanel, OverviewRow, PageSection, ValueUnit};
use super::{SummaryRun, page::ReportPage};
use crate::report::{ReportTable, median};
use crate::restart::{RestartArgs, measure, variants};

const KEYS: u32 = 1_000_000;
const VALUE_BYTES: usize = 64;
const SHUTDOWNS: [&str; 2] = ["after SIGTERM", "after kill -9"];

/// A persistence mode of a server, and its startup time in microseconds after each kind of
/// shutdown.
struct RestartResult {
    server: usize,
    name: String,
    starts: [f64; 2],
}

pub(super) fn measure_all(run: &SummaryRun<'_>, page: &mut ReportPage) -> Result<()> {
    let arguments = RestartArgs {
        setup: run.setup.clone(),
        dir: None,
        keys: vec![KEYS],
        value_bytes: VALUE_BYTES,
        overwrite_percent: 0,
        cold: false,
        rounds: 1,
    };
    let mut results = Vec::new();
    for (server, program) in run.programs.iter().enumerate() {
        for variant in variants(program) {
            run.check_interrupted()?;
            let (clean, killed) = measure(&arguments, &variant, KEYS)?;
            let starts =
                [clean, killed].map(|times| 1e6 * median(times.iter().map(|times| times.loaded)));
            results.push(RestartResult { server, name: variant.name, starts });
            page.put(section(run, &results))?;
        }
    }
    Ok(())
}

fn section(run: &SummaryRun<'_>, results: &[RestartResult]) -> PageSection {
    // The fastest of a server's modes is drawn.
    let fastest = |server: usize, shutdown: usize| {
        let of_server = results.iter().filter(|result| result.server == server);
        of_server.map(|result| result.starts[shutdown]).reduce(f64::min)
    };
    let servers = 0..run.programs.len();
    let mut table = ReportTable::new(&["server", SHUTDOWNS[0], SHUTDOWNS[1]]);
    for result in results {
        let [clean, killed] = result.starts.map(|us| ValueUnit::Time.text(us));
        table.row(vec![result.name.clone(), clean, killed]);
    }
    PageSection {
        title: "Restart",
        method: format!(
            "{} M keys with values of {VALUE_BYTES} B. From the start of the process until all \
             keys can be read; one start each. Of the peers, the faster of snapshot (RDB) and \
             append-only file (AOF) is drawn.",
            KEYS / 1_000_000
        ),
        panels: vec![ChartPanel {
            title: "time until all keys are there".into(),
            unit: ValueUnit::Time,
            shape: ChartKind::Bars,
            axis: "how the server had ended",
            labels: SHUTDOWNS.map(str::to_owned).into(),
            values: servers
                .clone()
                .map(|server| {
                    (0..SHUTDOWNS.len()).map(|shutdown| fastest(server, shutdown)).collect()
                })
                .collect(),
            spans: Vec::new(),
        }],
        table,
        overview: vec![OverviewRow {
            label: "restart after kill -9, 1 M keys".into(),
            unit: ValueUnit::Time,
            values: servers.map(|server| fastest(server, 1)).collect(),
        }],
    }
}
