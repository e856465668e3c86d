//! The quarantine file: a copy of a pool's damaged bytes, saved next to it before the pool is
//! repaired by dropping them.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation.
//!
//! The file is `shard-NN.quarantine-<unix seconds>`, in JSON lines. The first line identifies the
//! pool, and each other is a range of bytes:
//!
//! ```text
//! {"eagle_quarantine":1,"pool":"shard-00.pool","pool_id":7,"extent_bytes":8388608}
//! {"byte":16789504,"len":88,"extent":2,"what":"records","base64":"..."}
//! ```
//!
//! The file and its name are synced before the log changes anything. A line covers at most one
//! extent, so a longer range takes several lines.

use crate::log::{DamagedRange, Log};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

/// The version of the format.
const VERSION: u32 = 1;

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
        let (path, file) = create_beside(pool.path(), unix_seconds)?;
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
        for damage in damage {
            let range = damage.range(self.backing_bytes());
            for byte in range.clone().step_by(superblock.extent_bytes) {
                let piece = byte..range.end.min(byte + extent_bytes);
                let len = piece.end - piece.start;
                let base64 = STANDARD.encode(self.bytes(piece));
                let line = QuarantineLine {
                    byte,
                    len,
                    extent: damage.extent,
                    what: damage.kind.name().to_owned(),
                    base64,
                };
                writeln!(out, "{}", serde_json::to_string(&line)?)?;
                total += len;
            }
        }
        out.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;
        crate::pool::sync_parent_dir(&path)?;
        Ok(Some((path, total)))
    }
}

/// Creates a file named after this second, or after the next one whose name is free.
fn create_beside(pool: &Path, unix_seconds: u64) -> io::Result<(PathBuf, File)> {
    let mut seconds = unix_seconds;
    loop {
        let path = pool.with_extension(format!("quarantine-{seconds}"));
        match OpenOptions::new().write(true).create_new(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => seconds += 1,
            Err(error) => return Err(error),
            Ok(file) => return Ok((path, file)),
        }
    }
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
