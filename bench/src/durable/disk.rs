//! Write amplification: the bytes that the device under the directory wrote, divided by the
//! commands that the server answered meanwhile.
//!
//! Everything counts: growth (a pool's new extents are zeroed first), compaction, the file system's
//! journal, and concurrent writes by other processes, which is why the lowest round is shown next
//! to the median. Each measurement ends with a sync of the file system, to include what a server
//! left in the page cache.

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result};
use fastrand::Rng;

use super::{DurabilityMode, DurableArgs, DurableServer};
use crate::generator::{LoadGenerator, StopCondition};
use crate::process;
use crate::report::{BenchReport, ReportTable, median};
use crate::requests::{RequestList, shuffled};

/// Bytes of a value here.
const VALUE_BYTES: usize = 100;
/// Bytes of the value of a field: small enough for a packed hash.
const FIELD_VALUE_BYTES: usize = 16;
/// Fields of a hash, and counters.
const FIELDS: u32 = 100;
const COUNTERS: u32 = 100;

/// Measures all servers that persist data.
pub(super) fn measure_all(
    arguments: &DurableArgs,
    report: &mut BenchReport,
    subjects: &[DurableServer],
) -> Result<()> {
    let mut rng = Rng::with_seed(2);
    let order = shuffled(0..arguments.keys, &mut rng);
    let counters: Vec<u32> = (0..50_000).map(|_| rng.u32(0..COUNTERS)).collect();
    let loads: [(String, RequestList); 3] = [
        (format!("SET of {VALUE_BYTES} B"), RequestList::set(&order, |_| VALUE_BYTES, None)),
        (
            format!("HSET into hashes of {FIELDS} fields"),
            RequestList::hset(&order, FIELDS, FIELD_VALUE_BYTES),
        ),
        (format!("INCR of {COUNTERS} keys"), RequestList::incr(&counters)),
    ];
    let parent = arguments.parent()?;
    let headers = ["command", "server", "bytes a command, 50 x 1", "lowest", "50 x 32", "lowest"];
    let mut table = ReportTable::new(&headers);
    for (name, requests) in &loads {
        eprintln!("bytes of {name}");
        let mut bytes = vec![[Vec::new(), Vec::new()]; subjects.len()];
        for round in 0..arguments.rounds {
            for (subject, bytes) in subjects
                .iter()
                .zip(&mut bytes)
                .filter(|(subject, _)| subject.mode != DurabilityMode::None)
            {
                let mut generator = LoadGenerator::connect(subject.server.address, 50)?;
                if round == 0 {
                    // Create the fields first, so that all measured writes are overwrites.
                    generator.run(&[requests], 32, StopCondition::Once)?;
                }
                for (pipeline, bytes) in [1, 32].into_iter().zip(bytes) {
                    let before = synced_bytes(&parent)?;
                    let tally = generator.run(
                        &[requests],
                        pipeline,
                        StopCondition::For(arguments.duration()),
                    )?;
                    bytes.push((synced_bytes(&parent)? - before) as f64 / tally.requests as f64);
                }
            }
        }
        for (subject, bytes) in
            subjects.iter().zip(bytes).filter(|(subject, _)| subject.mode != DurabilityMode::None)
        {
            let lowest = |bytes: &[f64]| bytes.iter().copied().fold(f64::MAX, f64::min);
            let mut row = vec![name.clone(), subject.server.name.clone()];
            row.extend(
                bytes
                    .iter()
                    .flat_map(|bytes| [median(bytes.iter().copied()), lowest(bytes)])
                    .map(|bytes| format!("{bytes:.0}")),
            );
            table.row(row);
        }
    }
    report.table("bytes", &table);
    Ok(())
}

/// The bytes that the device has written, after a sync of the file system.
fn synced_bytes(dir: &Path) -> Result<u64> {
    rustix::fs::syncfs(File::open(dir)?)?;
    process::device_written_bytes(dir)?
        .context("the directory is not on a block device: name another with --dir")
}
