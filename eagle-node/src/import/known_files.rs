//! The record of the snapshots and append-only files that a node has loaded or written, in
//! `DIR/eagle.DBFILENAME.known`. Any other file may hold data that exists nowhere else: a start
//! warns about it, and no snapshot overwrites it.
//!
//! The record has one fingerprint per line. If it is lost, all files are unknown, which is safe.

use std::{
    fmt,
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

use eagle_shard::rdb::snapshot::{RdbError, RdbErrorKind, RdbItem, RdbParser};
use rustix::fs::{Access, access};
use serde::{Deserialize, Serialize};

use crate::{config::Config, file_ops};

/// The bytes at the end of a file that identify it. A snapshot has its checksums there.
const TAIL_BYTES: u64 = 4096;

/// Identifies a file, also in a copy of its directory that preserves modification times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileFingerprint {
    bytes: u64,
    /// In Unix seconds, because archives keep no fractions.
    modified_s: i64,
    pub(crate) tail_checksum: u32,
}

impl FileFingerprint {
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        file_ops::retry(|| Self::read(path))
    }

    fn read(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let metadata = file.metadata()?;
        let bytes = metadata.len();
        let mut tail = vec![0; bytes.min(TAIL_BYTES) as usize];
        file.read_exact_at(&mut tail, bytes.saturating_sub(TAIL_BYTES))?;
        Ok(Self { bytes, modified_s: metadata.mtime(), tail_checksum: crc32fast::hash(&tail) })
    }
}

impl fmt::Display for FileFingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {:08x}", self.bytes, self.modified_s, self.tail_checksum)
    }
}

/// Identifies a file's data in any copy: its length, and the checksum of its tail if it can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileContents(u64, Option<u32>);

impl FileContents {
    /// `None` if the file is absent or empty.
    pub(crate) fn of(path: &Path) -> Option<Self> {
        let found = match FileFingerprint::of(path) {
            Ok(file) => Self(file.bytes, Some(file.tail_checksum)),
            Err(_) => Self(fs::metadata(path).ok()?.len(), None),
        };
        (found.0 > 0).then_some(found)
    }
}

/// The fingerprints of the files that a node has loaded or written.
#[derive(Debug)]
pub(crate) struct KnownFiles {
    path: PathBuf,
    /// `None` if the record cannot be read.
    text: Option<String>,
}

impl KnownFiles {
    pub(crate) fn read(config: &Config) -> Self {
        let (dir, suffix) = (config.working_dir(), super::source::own_file_suffix(config));
        let name = format!("eagle.{}.known{suffix}", config.dbfilename);
        let mut path = dir.join(&name);
        // A server without pools may be able to write only its snapshots.
        if access(dir, Access::WRITE_OK).is_err_and(|error| file_ops::is_read_only(&error.into()))
            && matches!(file_ops::exists(&path), Ok(false))
        {
            path = dir.join(&config.snapshot_dir).join(name);
        }
        let text = file_ops::retry(|| file_ops::read_text(&path));
        Self { text: text.ok().map(Option::unwrap_or_default), path }
    }

    pub(crate) fn contains(&self, file: &Path) -> bool {
        let mut lines = self.text.as_deref().unwrap_or_default().lines();
        FileFingerprint::of(file).is_ok_and(|found| lines.any(|line| line == found.to_string()))
    }

    /// Whether a known file has had this data, whatever its modification time was.
    pub(crate) fn has_contents(&self, FileContents(bytes, checksum): FileContents) -> bool {
        let Some((text, checksum)) = self.text.as_ref().zip(checksum) else { return false };
        let (start, end) = (format!("{bytes} "), format!(" {checksum:08x}"));
        text.lines().any(|line| line.starts_with(&start) && line.ends_with(&end))
    }

    /// Whether none of these files has unknown data.
    pub(crate) fn covers(&self, files: &[PathBuf]) -> bool {
        files.iter().all(|file| is_empty_file(file) || self.contains(file))
    }

    /// Durably makes these files the only known ones.
    pub(crate) fn replace(&mut self, files: &[PathBuf]) -> io::Result<()> {
        let found = files.iter().filter_map(|file| FileFingerprint::of(file).ok());
        let mut lines: Vec<String> = found.map(|found| format!("{found}\n")).collect();
        lines.dedup();
        let text = lines.concat();
        if Some(&text) != self.text.as_ref() {
            file_ops::retry(|| file_ops::replace_even_if_full(&self.path, text.as_bytes()))?;
            self.text = Some(text);
        }
        Ok(())
    }
}

/// Whether a file has data and is no snapshot of EagleDB. Its server may be unable to read the
/// snapshot that replaces it, so it is never deleted. A file that cannot be read counts too.
pub(crate) fn is_foreign(path: &Path) -> bool {
    try_is_foreign(path).unwrap_or_else(|_| !is_empty_file(path))
}

/// The same, but a failed read is an error.
pub(super) fn try_is_foreign(path: &Path) -> io::Result<bool> {
    let is_own = RdbParser::new(File::open(path)?).and_then(|mut parser| {
        while let RdbItem::Aux { name, .. } = parser.next()? {
            if name[..] == *b"eagle-ver" {
                return Ok(true);
            }
        }
        Ok(false)
    });
    match is_own {
        Ok(true) => Ok(false),
        Err(RdbError { reason: RdbErrorKind::Unreadable(text), .. }) => Err(io::Error::other(text)),
        _ => Ok(fs::metadata(path)?.len() > 0),
    }
}

pub(super) fn is_empty_file(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.len() == 0)
}
