//! Restart time, as `eagle-bench restart` measures it, with a million keys.

use anyhow::Result;

use super::figure::{Glance, Panel, Section, Shape, Unit};
use super::{Run, page::Page};
use crate::report::{Table, median};
use crate::restart::{Restart, measure, variants};

const KEYS: u32 = 1_000_000;
const VALUE_BYTES: usize = 64;
const ENDS: [&str; 2] = ["after SIGTERM", "after kill -9"];

/// A persistence mode of a server, and its startup time in microseconds after each kind of
/// shutdown.
struct Way {
    server: usize,
    name: String,
    starts: [f64; 2],
}

pub(super) fn measure_all(run: &Run<'_>, page: &mut Page) -> Result<()> {
    let arguments = Restart {
        setup: run.setup.clone(),
        dir: None,
        keys: vec![KEYS],
        value_bytes: VALUE_BYTES,
        rounds: 1,
    };
    let mut ways = Vec::new();
    for (server, program) in run.programs.iter().enumerate() {
        for variant in variants(program) {
            run.go_on()?;
            let (orderly, killed) = measure(&arguments, &variant, KEYS)?;
            let starts =
                [orderly, killed].map(|times| 1e6 * median(times.iter().map(|times| times.loaded)));
            ways.push(Way { server, name: variant.name, starts });
            page.put(section(run, &ways))?;
        }
    }
    Ok(())
}

fn section(run: &Run<'_>, ways: &[Way]) -> Section {
    // The fastest of a server's modes is drawn.
    let fastest = |server: usize, end: usize| {
        let of_server = ways.iter().filter(|way| way.server == server);
        of_server.map(|way| way.starts[end]).reduce(f64::min)
    };
    let servers = 0..run.programs.len();
    let mut table = Table::new(&["server", ENDS[0], ENDS[1]]);
    for way in ways {
        let [orderly, killed] = way.starts.map(|us| Unit::Time.text(us));
        table.row(vec![way.name.clone(), orderly, killed]);
    }
    Section {
        title: "Restart",
        method: format!(
            "{} M keys with values of {VALUE_BYTES} B. From the start of the process until all \
             keys can be read; one start each. Of the peers, the faster of snapshot (RDB) and \
             append-only file (AOF) is drawn.",
            KEYS / 1_000_000
        ),
        panels: vec![Panel {
            title: "time until all keys are there".into(),
            unit: Unit::Time,
            shape: Shape::Bars,
            axis: "how the server had ended",
            places: ENDS.map(str::to_owned).into(),
            values: servers
                .clone()
                .map(|server| (0..ENDS.len()).map(|end| fastest(server, end)).collect())
                .collect(),
            spans: Vec::new(),
        }],
        table,
        glance: vec![Glance {
            what: "restart after kill -9, 1 M keys".into(),
            unit: Unit::Time,
            values: servers.map(|server| fastest(server, 1)).collect(),
        }],
    }
}
