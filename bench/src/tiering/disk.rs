//! The disk under the servers: its own rate of direct reads, which bounds the rate of cold GETs,
//! and the files of a server in the page cache.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use fastrand::Rng;
use rustix::fs::{Advice, Mode, OFlags};

use super::TieringArgs;
use crate::report::ReportTable;
use crate::server::create_server_dir;

/// The size and the alignment of a read. Every device accepts it for direct I/O.
const BLOCK_BYTES: usize = 4096;
const FILE_MIB: usize = 512;

/// Measures random direct reads of a new file: one at a time, and one for each connection.
pub(super) fn measure(arguments: &TieringArgs) -> Result<ReportTable> {
    let dir = create_server_dir(Some(&arguments.parent_dir()?))?;
    let path = dir.path().join("blocks");
    write_random_file(&path)?;
    let file = rustix::fs::open(&path, OFlags::RDONLY | OFlags::DIRECT, Mode::empty())
        .context("the file system has no direct I/O: name another with --dir")?;
    let file = File::from(file);
    let mut table = ReportTable::new(&["direct reads of 4 KiB in flight", "K/s"]);
    for readers in [1, arguments.connections] {
        let duration = arguments.duration() / 2;
        let reads = std::thread::scope(|scope| {
            let spawn = |_| scope.spawn(|| read_for(&file, duration));
            let threads: Vec<_> = (0..readers).map(spawn).collect();
            let counts = threads.into_iter().map(|thread| thread.join().expect("no reader panics"));
            counts.sum::<Result<u64>>()
        })?;
        let rate = reads as f64 / duration.as_secs_f64();
        table.row(vec![readers.to_string(), format!("{:.1}", rate / 1e3)]);
    }
    Ok(table)
}

fn write_random_file(path: &Path) -> Result<()> {
    let mut file = File::create(path)?;
    let mut bytes = vec![0; 1 << 20];
    Rng::with_seed(1).fill(&mut bytes);
    (0..FILE_MIB).try_for_each(|_| file.write_all(&bytes))?;
    drop_from_page_cache(path)
}

/// Reads random blocks, and returns their number.
fn read_for(file: &File, duration: Duration) -> Result<u64> {
    let mut buffer = vec![0_u8; 2 * BLOCK_BYTES];
    let start = buffer.as_ptr().align_offset(BLOCK_BYTES);
    let block = &mut buffer[start..start + BLOCK_BYTES];
    let (started, mut reads) = (Instant::now(), 0);
    while started.elapsed() < duration {
        let offset = fastrand::usize(..(FILE_MIB << 20) / BLOCK_BYTES) * BLOCK_BYTES;
        file.read_exact_at(block, offset as u64)?;
        reads += 1;
    }
    Ok(reads)
}

/// Syncs a file, or all files under a directory, and drops them from the page cache. No process may
/// have them mapped.
pub(super) fn drop_from_page_cache(path: &Path) -> Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| drop_from_page_cache(&entry?.path()));
    }
    if path.is_file() {
        let file = File::open(path)?;
        file.sync_data()?;
        rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}

/// The disk space of a file, or of all files under a directory. A file that the server removes
/// meanwhile counts as empty.
pub(super) fn allocated_bytes(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| allocated_bytes(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |metadata| metadata.blocks() * 512),
    }
}
