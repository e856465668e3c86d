//! Memory per key, by data type.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::section::{ChartKind, ChartPanel, OverviewRow, PageSection, ValueUnit};
use super::{SummaryRun, page::ReportPage};
use crate::client::Reply;
use crate::generator::{LoadGenerator, StopCondition};
use crate::report::ReportTable;
use crate::requests::{DataType, KEY_BYTES, RequestList};
use crate::server::{BenchServer, ServerProgram};

const KEYS: u32 = 100_000;
/// Requests in flight on the single connection, since the entries of a stream must arrive in order.
const PIPELINE: usize = 256;
/// Elements of a collection, and the bytes of each.
const ELEMENTS: u32 = 10;
const ELEMENT_BYTES: usize = 16;
/// The index of the stream in the list of types.
const STREAM: usize = 5;
/// Requests per list, which bounds the load generator's memory.
const REQUESTS_PER_LIST: usize = 250_000;
/// How long servers stay idle before their memory is read. EagleDB compacts meanwhile.
const SETTLE: Duration = Duration::from_secs(3);

pub(super) fn measure_all(run: &SummaryRun<'_>, page: &mut ReportPage) -> Result<()> {
    let mut all = Vec::new();
    for program in run.programs {
        run.check_interrupted()?;
        eprintln!("  {}", program.name);
        all.push(measure(run, program)?);
        page.put(section(run, &all))?;
    }
    Ok(())
}

/// Bytes per key for each type. Each has its own server, and all settle at the same time.
fn measure(run: &SummaryRun<'_>, program: &ServerProgram) -> Result<Vec<f64>> {
    let mut filled = Vec::new();
    for kind in DataType::ALL {
        let server = run.setup.start(program)?;
        let mut generator = LoadGenerator::connect(server.address, 1)?;
        generator.run(&RequestList::ping(100_000), PIPELINE, StopCondition::Once)?;
        let empty = server.resident_bytes()?;
        fill(&mut generator, kind)?;
        filled.push((server, generator, empty));
    }
    std::thread::sleep(SETTLE);
    filled.iter().map(|(server, _, empty)| bytes_per_key(server, *empty)).collect()
}

fn fill(generator: &mut LoadGenerator, kind: DataType) -> Result<()> {
    let numbers: Vec<u32> = (0..KEYS * ELEMENTS).collect();
    for numbers in numbers.chunks(REQUESTS_PER_LIST) {
        let requests = RequestList::add(kind, numbers, ELEMENTS, ELEMENT_BYTES);
        generator.run(&requests, PIPELINE, StopCondition::Once)?;
    }
    Ok(())
}

fn bytes_per_key(server: &BenchServer, empty: u64) -> Result<f64> {
    let keys = server.client()?.call(&["DBSIZE"])?;
    ensure!(keys == Reply::Integer(KEYS.into()), "{} has {keys:?} keys of {KEYS}", server.name);
    Ok(server.resident_bytes()?.saturating_sub(empty) as f64 / f64::from(KEYS))
}

fn section(run: &SummaryRun<'_>, all: &[Vec<f64>]) -> PageSection {
    let value = |server: usize, kind: usize| all.get(server).map(|bytes| bytes[kind]);
    let servers = 0..run.programs.len();
    let mut headers = vec!["bytes a key".to_owned()];
    headers.extend(run.programs.iter().map(|program| program.name.clone()));
    let mut table = ReportTable::new(&headers);
    for (nth, kind) in DataType::ALL.iter().enumerate() {
        let mut row = vec![kind.name().to_owned()];
        row.extend(servers.clone().map(|server| ValueUnit::Bytes.cell(value(server, nth))));
        table.row(row);
    }
    let panel = |title: &str, kinds: Range<usize>| ChartPanel {
        title: title.into(),
        unit: ValueUnit::Bytes,
        shape: ChartKind::Bars,
        axis: "type",
        labels: DataType::ALL[kinds.clone()].iter().map(|kind| kind.name().to_owned()).collect(),
        values: servers
            .clone()
            .map(|server| kinds.clone().map(|kind| value(server, kind)).collect())
            .collect(),
        spans: Vec::new(),
    };
    let of_type = |nth: usize, with: String| OverviewRow {
        label: format!("memory of a {} {with}", DataType::ALL[nth].name()),
        unit: ValueUnit::Bytes,
        values: servers.clone().map(|server| value(server, nth)).collect(),
    };
    PageSection {
        title: "Memory",
        method: format!(
            "{} k keys of {KEY_BYTES} B, each with {ELEMENTS} elements of {ELEMENT_BYTES} B that \
             were added one by one; a string has {} B. Resident memory beyond the empty server, \
             {} s after the last write.",
            KEYS / 1000,
            ELEMENTS as usize * ELEMENT_BYTES,
            SETTLE.as_secs()
        ),
        // On some servers a stream takes so much that it would dwarf the other types in one chart.
        panels: vec![
            panel("memory of a key, by type", 0..STREAM),
            panel("memory of a stream", STREAM..DataType::ALL.len()),
        ],
        table,
        overview: vec![
            of_type(0, format!("of {} B", ELEMENTS as usize * ELEMENT_BYTES)),
            of_type(1, format!("with {ELEMENTS} fields")),
        ],
    }
}
