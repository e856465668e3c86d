//! The baseline ("floor"): the time that the file system itself takes to persist one record at a
//! time.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use anyhow::Result;

use super::DurableArgs;
use crate::generator::latency_histogram;
use crate::process;
use crate::requests::KEY_BYTES;

/// The size of the file, which is overwritten cyclically.
const FILE_BYTES: usize = 64 << 20;
/// The overhead of a record besides key and value.
const HEADER_BYTES: usize = 10;

/// One measurement.
#[derive(Clone, Copy, serde::Serialize)]
pub(super) struct FloorResult {
    /// Records a second.
    pub(super) rate: f64,
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
    pub(super) p999_us: f64,
}

/// Appends records for the duration of a measurement on the servers' core, syncing each before the
/// next.
pub(super) fn measure(arguments: &DurableArgs, parent: &Path) -> Result<FloorResult> {
    let file = tempfile::tempfile_in(parent)?;
    file.write_all_at(&vec![0; FILE_BYTES], 0)?;
    file.sync_all()?;
    let core = arguments.setup.server_core;
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            process::pin_this_thread(&[core])?;
            append(arguments, &file)
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn append(arguments: &DurableArgs, file: &File) -> Result<FloorResult> {
    let record = vec![b'x'; (HEADER_BYTES + KEY_BYTES + arguments.value_bytes).next_multiple_of(8)];
    let mut delays = latency_histogram();
    let (started, mut at) = (Instant::now(), 0);
    while started.elapsed() < arguments.duration() {
        let write_start = Instant::now();
        file.write_all_at(&record, at)?;
        file.sync_data()?;
        delays.saturating_record(write_start.elapsed().as_nanos() as u64);
        at = (at + record.len() as u64) % (FILE_BYTES - record.len()) as u64;
    }
    let us = |quantile| delays.value_at_quantile(quantile) as f64 / 1e3;
    let rate = delays.len() as f64 / started.elapsed().as_secs_f64();
    Ok(FloorResult { rate, p50_us: us(0.5), p99_us: us(0.99), p999_us: us(0.999) })
}
