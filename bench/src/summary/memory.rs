//! Memory per key, by data type.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::figure::{Glance, Panel, Section, Shape, Unit};
use super::{Run, page::Page};
use crate::client::Reply;
use crate::generator::{Generator, Goal};
use crate::report::Table;
use crate::requests::{KEY_BYTES, Requests, Type};
use crate::server::{Program, Server};

const KEYS: u32 = 100_000;
/// Requests in flight on the single connection, since the entries of a stream must arrive in order.
const PIPELINE: usize = 256;
/// Elements of a collection, and the bytes of each.
const ELEMENTS: u32 = 10;
const ELEMENT_BYTES: usize = 16;
/// The index of the stream in the list of types.
const STREAM: usize = 5;
/// Requests per list, which bounds the load generator's memory.
const REQUESTS_A_LIST: usize = 250_000;
/// How long servers stay idle before their memory is read. EagleDB compacts meanwhile.
const SETTLE: Duration = Duration::from_secs(3);

pub(super) fn measure_all(run: &Run<'_>, page: &mut Page) -> Result<()> {
    let mut all = Vec::new();
    for program in run.programs {
        run.go_on()?;
        eprintln!("  {}", program.name);
        all.push(measure(run, program)?);
        page.put(section(run, &all))?;
    }
    Ok(())
}

/// Bytes per key for each type. Each has its own server, and all settle at the same time.
fn measure(run: &Run<'_>, program: &Program) -> Result<Vec<f64>> {
    let mut filled = Vec::new();
    for kind in Type::ALL {
        let server = run.setup.start(program)?;
        let mut generator = Generator::connect(server.address, 1)?;
        generator.run(&[&Requests::ping(100_000)], PIPELINE, Goal::Once)?;
        let empty = server.resident_bytes()?;
        fill(&mut generator, kind)?;
        filled.push((server, generator, empty));
    }
    std::thread::sleep(SETTLE);
    filled.iter().map(|(server, _, empty)| bytes_a_key(server, *empty)).collect()
}

fn fill(generator: &mut Generator, kind: Type) -> Result<()> {
    let numbers: Vec<u32> = (0..KEYS * ELEMENTS).collect();
    for numbers in numbers.chunks(REQUESTS_A_LIST) {
        let requests = Requests::add(kind, numbers, ELEMENTS, ELEMENT_BYTES);
        generator.run(&[&requests], PIPELINE, Goal::Once)?;
    }
    Ok(())
}

fn bytes_a_key(server: &Server, empty: u64) -> Result<f64> {
    let keys = server.client()?.call(&["DBSIZE"])?;
    ensure!(keys == Reply::Integer(KEYS.into()), "{} has {keys:?} keys of {KEYS}", server.name);
    Ok(server.resident_bytes()?.saturating_sub(empty) as f64 / f64::from(KEYS))
}

fn section(run: &Run<'_>, all: &[Vec<f64>]) -> Section {
    let value = |server: usize, kind: usize| all.get(server).map(|bytes| bytes[kind]);
    let servers = 0..run.programs.len();
    let mut heads = vec!["bytes a key".to_owned()];
    heads.extend(run.programs.iter().map(|program| program.name.clone()));
    let mut table = Table::new(&heads);
    for (nth, kind) in Type::ALL.iter().enumerate() {
        let mut row = vec![kind.name().to_owned()];
        row.extend(servers.clone().map(|server| Unit::Bytes.cell(value(server, nth))));
        table.row(row);
    }
    let panel = |title: &str, kinds: Range<usize>| Panel {
        title: title.into(),
        unit: Unit::Bytes,
        shape: Shape::Bars,
        axis: "type",
        places: Type::ALL[kinds.clone()].iter().map(|kind| kind.name().to_owned()).collect(),
        values: servers
            .clone()
            .map(|server| kinds.clone().map(|kind| value(server, kind)).collect())
            .collect(),
        spans: Vec::new(),
    };
    let of_type = |nth: usize, with: String| Glance {
        what: format!("memory of a {} {with}", Type::ALL[nth].name()),
        unit: Unit::Bytes,
        values: servers.clone().map(|server| value(server, nth)).collect(),
    };
    Section {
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
            panel("memory of a stream", STREAM..Type::ALL.len()),
        ],
        table,
        glance: vec![
            of_type(0, format!("of {} B", ELEMENTS as usize * ELEMENT_BYTES)),
            of_type(1, format!("with {ELEMENTS} fields")),
        ],
    }
}
