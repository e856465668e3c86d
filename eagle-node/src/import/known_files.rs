//! The record of the snapshots and append-only files that a node has loaded or written, in
//! `DIR/eagle.DBFILENAME.known`. Any other file may hold data that exists nowhere else: a start
//! warns about it, and no snapshot overwrites it.
//!
//! ```text
//!   BYTES SECONDS CHECKSUM     such a file; only releases up to 0.4.0 compare its time
//!   BYTES - CHECKSUM           a file that the node has only seen, so it is no request to restore
//! ```
//!
//! If the record is lost, all files are unknown, which is safe.

use std::{
    collections::BTreeSet,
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

/// Stands for the time in the line of a file that was only seen.
const SEEN: &str = "-";

/// Identifies a file's data, in any copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileFingerprint {
    bytes: u64,
    pub(crate) tail_checksum: u32,
}

impl FileFingerprint {
    pub(crate) fn of(path: &Path) -> io::Result<Self> {
        file_ops::retry(|| {
            let file = File::open(path)?;
            let bytes = file.metadata()?.len();
            let mut tail = vec![0; bytes.min(TAIL_BYTES) as usize];
            file.read_exact_at(&mut tail, bytes.saturating_sub(TAIL_BYTES))?;
            Ok(Self { bytes, tail_checksum: crc32fast::hash(&tail) })
        })
    }

    /// `None` if the file is absent or empty. One that cannot be read has only its length.
    pub(crate) fn of_data(path: &Path) -> Option<Self> {
        let length =
            |_| fs::metadata(path).map(|file| Self { bytes: file.len(), tail_checksum: 0 });
        Self::of(path).or_else(length).ok().filter(|found| found.bytes > 0)
    }

    fn line(self, time: &str) -> String {
        format!("{} {time} {:08x}\n", self.bytes, self.tail_checksum)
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

    /// Each fingerprint, and the time in its line.
    fn entries(&self) -> impl Iterator<Item = (FileFingerprint, &str)> {
        self.text.iter().flat_map(|text| text.lines()).filter_map(|line| {
            let [bytes, time, checksum] = Vec::from_iter(line.split(' '))[..] else { return None };
            let tail_checksum = u32::from_str_radix(checksum, 16).ok()?;
            Some((FileFingerprint { bytes: bytes.parse().ok()?, tail_checksum }, time))
        })
    }

    /// Whether no file is known, or the record is lost.
    pub(crate) fn is_empty(&self) -> bool {
        self.entries().next().is_none()
    }

    /// Whether the node has loaded or written this file's data.
    pub(crate) fn contains(&self, file: &Path) -> bool {
        FileFingerprint::of(file)
            .is_ok_and(|found| self.entries().any(|(own, time)| own == found && time != SEEN))
    }

    /// Whether a file has data that the node has not even seen.
    pub(crate) fn is_new(&self, file: &Path) -> bool {
        FileFingerprint::of_data(file).is_some_and(|found| self.entries().all(|it| it.0 != found))
    }

    /// Whether none of these files has unknown data.
    pub(crate) fn covers(&self, files: &[PathBuf]) -> bool {
        files.iter().all(|file| is_empty_file(file) || self.contains(file))
    }

    /// Durably adds the `own` files, and forgets all others but the `present` ones. New ones among
    /// those count as seen if it `accepts_new`.
    pub(crate) fn update(
        &mut self,
        present: &[PathBuf],
        own: &[PathBuf],
        accepts_new: bool,
    ) -> io::Result<()> {
        let line = |file: &PathBuf| match FileFingerprint::of_data(file)? {
            found if own.contains(file) || self.contains(file) => {
                Some(found.line(&fs::metadata(file).map_or(0, |it| it.mtime()).to_string()))
            }
            found => (accepts_new || !self.is_new(file)).then(|| found.line(SEEN)),
        };
        let lines = BTreeSet::from_iter(present.iter().chain(own).filter_map(line));
        self.write(String::from_iter(lines))
    }

    /// Durably marks all files as only seen, because the node may lack their data.
    pub(crate) fn disown(&mut self) -> io::Result<()> {
        self.write(String::from_iter(self.entries().map(|(file, _)| file.line(SEEN))))
    }

    fn write(&mut self, text: String) -> io::Result<()> {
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
