//! Quarantine files: copies of the bytes that a recovery removes from a pool, saved next to it.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation.
//!
//! Damaged bytes go to `shard-NN.quarantine-<unix seconds>`, and what looks like an unfinished
//! write to `shard-NN.dropped-<unix seconds>`. Any crash can cause the second kind, so its size and
//! number are limited. Both have JSON lines. The first identifies the pool, and each other is a
//! range of bytes:
//!
//! ```text
//! {"eagle_quarantine":1,"pool":"shard-00.pool","pool_id":7,"extent_bytes":8388608}
//! {"byte":16789504,"len":88,"extent":2,"what":"records","base64":"..."}
//! ```
//!
//! The file and its name are synced before the log changes anything. A line covers at most one
//! extent, so a longer range takes several lines.

use crate::layout::SUPERBLOCKS_BYTES;
use crate::log::{DamagedRange, Log};
use crate::pool::PoolFile;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The version of the format.
const VERSION: u32 = 1;
/// How many dropped bytes a file takes, and how many such files a pool keeps.
const DROPPED_BYTES_MAX: u64 = 4 << 20;
const DROPPED_FILES_MAX: usize = 3;
/// With less free space, such a file could take what deletes need.
const DROPPED_FREE_BYTES_MIN: u64 = 64 << 20;

#[derive(Serialize, Deserialize)]
struct QuarantineHeader {
    eagle_quarantine: u32,
    pool: String,
    pool_id: u64,
    extent_bytes: u64,
}

#[derive(Serialize, Deserialize)]
struct QuarantineLine {
    byte: u64,
    len: u64,
    extent: u32,
    what: String,
    base64: String,
}

/// A range of a pool's bytes, read from a quarantine file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QuarantinedRange {
    /// Their byte offset in the pool.
    pub byte: u64,
    /// The kind of data that was expected there.
    pub kind: String,
    /// The damaged bytes.
    pub bytes: Vec<u8>,
}

impl Log {
    /// Durably copies the damaged ranges to a file next to the pool. Returns its path and the
    /// number of bytes, or `None` if the log has no file or is read-only.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn write_quarantine(
        &self,
        damage: &[DamagedRange],
        unix_seconds: u64,
    ) -> io::Result<Option<(PathBuf, u64)>> {
        let Some(pool) = self.file().filter(|pool| pool.may_write()) else {
            return Ok(None);
        };
        let ranges = damage.iter().map(|it| (it.range(self.backing_bytes()), it.kind.name()));
        self.copy_ranges(pool, ("quarantine", unix_seconds), ranges).map(Some)
    }

    /// The same for the beginning of what a recovery drops at the end of the log. Removes the
    /// oldest files of that kind. Also `None` if nothing is dropped.
    ///
    /// # Errors
    /// On an I/O error, or if the disk is nearly full.
    pub fn set_dropped_aside(
        &self,
        dropped: &[Range<u64>],
        unix_seconds: u64,
    ) -> io::Result<Option<(PathBuf, u64)>> {
        let Some(pool) = self.file().filter(|pool| pool.may_write() && !dropped.is_empty()) else {
            return Ok(None);
        };
        if crate::free_bytes(pool.file())? < DROPPED_FREE_BYTES_MIN {
            return Err(io::Error::other("the disk is nearly full"));
        }
        let older = dropped_files(pool.path())?;
        for (_, path) in older.iter().rev().skip(DROPPED_FILES_MAX - 1) {
            fs::remove_file(path)?;
        }
        // The names stay in order even if the clock was set back.
        let seconds = older.last().map_or(0, |(last, _)| last.saturating_add(1)).max(unix_seconds);
        let mut left = DROPPED_BYTES_MAX;
        let ranges = dropped.iter().map(|range| {
            let len = left.min(range.end - range.start);
            left -= len;
            (range.start..range.start + len, "an unfinished write")
        });
        self.copy_ranges(pool, ("dropped", seconds), ranges).map(Some)
    }

    /// Durably copies described ranges to a new file of this kind and time, or leaves none.
    fn copy_ranges(
        &self,
        pool: &PoolFile,
        (kind, unix_seconds): (&str, u64),
        ranges: impl Iterator<Item = (Range<u64>, &'static str)>,
    ) -> io::Result<(PathBuf, u64)> {
        let (path, file) = create_beside(pool.path(), kind, unix_seconds)?;
        let copied = self.write_lines(pool, file, ranges);
        match copied.and_then(|bytes| crate::pool::sync_parent_dir(&path).map(|()| bytes)) {
            Ok(bytes) => Ok((path, bytes)),
            Err(error) => {
                let _unremoved = fs::remove_file(&path);
                Err(error)
            }
        }
    }

    fn write_lines(
        &self,
        pool: &PoolFile,
        file: File,
        ranges: impl Iterator<Item = (Range<u64>, &'static str)>,
    ) -> io::Result<u64> {
        let mut out = BufWriter::new(file);
        let name = pool.path().file_name().unwrap_or_default().to_string_lossy().into_owned();
        let superblock = pool.superblock();
        let extent_bytes = superblock.extent_bytes as u64;
        let head = QuarantineHeader {
            eagle_quarantine: VERSION,
            pool: name,
            pool_id: superblock.pool_id,
            extent_bytes,
        };
        writeln!(out, "{}", serde_json::to_string(&head)?)?;
        let mut total = 0;
        for (range, what) in ranges {
            for byte in range.clone().step_by(superblock.extent_bytes) {
                let bytes = self.readable_prefix(byte..range.end.min(byte + extent_bytes));
                let line = QuarantineLine {
                    byte,
                    len: bytes.len() as u64,
                    extent: ((range.start - SUPERBLOCKS_BYTES as u64) / extent_bytes) as u32,
                    what: what.to_owned(),
                    base64: STANDARD.encode(bytes),
                };
                writeln!(out, "{}", serde_json::to_string(&line)?)?;
                total += line.len;
            }
        }
        out.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
        Ok(total)
    }
}

/// The files with dropped bytes of a pool, and the seconds in their names, oldest first.
fn dropped_files(pool: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = Vec::new();
    let folder = pool.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let seconds = || path.extension()?.to_str()?.strip_prefix("dropped-")?.parse().ok();
        if let Some(seconds) = seconds().filter(|_| path.file_stem() == pool.file_stem()) {
            files.push((seconds, path));
        }
    }
    files.sort_unstable();
    Ok(files)
}

/// Creates a file named after this second, or after the next one whose name is free.
fn create_beside(pool: &Path, kind: &str, unix_seconds: u64) -> io::Result<(PathBuf, File)> {
    for seconds in unix_seconds..u64::MAX {
        let path = pool.with_extension(format!("{kind}-{seconds}"));
        match OpenOptions::new().write(true).create_new(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            opened => return opened.map(|file| (path, file)),
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}

/// Reads a quarantine file.
///
/// # Errors
/// If it cannot be read, or is not a quarantine file.
pub fn read_quarantine(path: &Path) -> io::Result<Vec<QuarantinedRange>> {
    let mut lines = BufReader::new(File::open(path)?).lines();
    let invalid = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let head: QuarantineHeader =
        serde_json::from_str(&lines.next().ok_or_else(|| invalid("an empty quarantine"))??)?;
    if head.eagle_quarantine != VERSION {
        return Err(invalid("another version of the format"));
    }
    lines
        .map(|line| {
            let line: QuarantineLine = serde_json::from_str(&line?)?;
            let bytes =
                STANDARD.decode(line.base64).map_err(|error| invalid(&error.to_string()))?;
            Ok(QuarantinedRange { byte: line.byte, kind: line.what, bytes })
        })
        .collect()
}
