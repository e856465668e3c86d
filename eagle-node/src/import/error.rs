//! The errors of an import. Each message names the file, and says what to do where that is known.
//!
//! The *marker* is the file that says that an import is incomplete. The *pipeline* is the internal
//! connection over which the imported data is sent to this node's shards.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use eagle_shard::rdb::snapshot::RdbError;

use super::refused::RefusedData;
use crate::client::{pipeline::PipelineError, request_parser::InvalidRequest};

/// Why an import has failed.
#[derive(Debug)]
pub(crate) enum ImportError {
    /// The file that `load-snapshot` names does not exist.
    MissingSnapshot {
        path: PathBuf,
    },
    /// The directory has both an AOF and a snapshot, and the configuration selects neither.
    AmbiguousSource {
        aof: PathBuf,
        snapshot: PathBuf,
    },
    Unreadable {
        path: PathBuf,
        error: io::Error,
    },
    InvalidManifest {
        path: PathBuf,
        line: String,
    },
    /// The directory of an AOF has files, but not this manifest.
    MissingManifest {
        path: PathBuf,
    },
    EmptyManifest {
        path: PathBuf,
    },
    /// An AOF has something other than a command at this offset.
    InvalidAof {
        path: PathBuf,
        offset: u64,
    },
    TruncatedAof(AofTruncation),
    Snapshot {
        path: PathBuf,
        error: SnapshotLoadError,
    },
    MarkerNotWritten {
        path: PathBuf,
        error: io::Error,
    },
    MarkerNotRemoved {
        path: PathBuf,
        error: io::Error,
    },
    Pipeline(PipelineError),
    ShuttingDown,
}

impl fmt::Display for ImportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingSnapshot { path } => {
                write!(f, "'{}' is not there: 'load-snapshot' names it", path.display())
            }
            Self::AmbiguousSource { aof, snapshot } => write!(
                f,
                "A Redis has left a log ('{}') and a snapshot ('{}') here, and EagleDB begins \
                 with one of them: start it once with '--appendonly yes' if that Redis had \
                 'appendonly yes', else with '--load-snapshot {}'.",
                aof.display(),
                snapshot.display(),
                snapshot.display()
            ),
            Self::Unreadable { path, error } => {
                write!(f, "'{}' cannot be read: {error}", path.display())
            }
            Self::InvalidManifest { path, line } => {
                write!(f, "'{}' cannot be read: '{line}'", path.display())
            }
            Self::MissingManifest { path } => write!(
                f,
                "'{}' is missing, but its folder has other files: put it back, correct \
                 'appendfilename', or move the folder away",
                path.display()
            ),
            Self::EmptyManifest { path } => {
                write!(f, "'{}' cannot be read: it names no file", path.display())
            }
            Self::InvalidAof { path, offset } => {
                write!(f, "'{}': {InvalidRequest} (at byte {offset})", path.display())
            }
            Self::TruncatedAof(truncation) => {
                write!(f, "{truncation}: 'aof-load-truncated yes' loads the last file up to there")
            }
            Self::Snapshot { path, error } => write!(f, "'{}': {error}", path.display()),
            Self::MarkerNotWritten { path, error } => {
                write!(f, "'{}' cannot be written: {error}", path.display())
            }
            Self::MarkerNotRemoved { path, error } => {
                write!(f, "'{}' cannot be removed: {error}", path.display())
            }
            Self::Pipeline(error) => error.fmt(f),
            Self::ShuttingDown => f.write_str("the node ends"),
        }
    }
}

impl std::error::Error for ImportError {}

impl From<PipelineError> for ImportError {
    fn from(error: PipelineError) -> Self {
        Self::Pipeline(error)
    }
}

impl ImportError {
    pub(super) fn unreadable(path: &Path, error: io::Error) -> Self {
        Self::Unreadable { path: path.to_path_buf(), error }
    }
}

/// An AOF ends within the command or transaction that starts at this offset.
#[derive(Debug)]
pub(crate) struct AofTruncation {
    pub(super) path: PathBuf,
    pub(super) offset: u64,
}

impl fmt::Display for AofTruncation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, offset) = (self.path.display(), self.offset);
        write!(f, "'{path}' ends in the midst of a command, or of a transaction, at byte {offset}")
    }
}

/// Why a snapshot was not loaded.
#[derive(Debug)]
pub(crate) enum SnapshotLoadError {
    Invalid(RdbError),
    Refused(RefusedData),
    Pipeline(PipelineError),
}

impl fmt::Display for SnapshotLoadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(error) => error.fmt(f),
            Self::Refused(data) => data.fmt(f),
            Self::Pipeline(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for SnapshotLoadError {}

impl From<RdbError> for SnapshotLoadError {
    fn from(error: RdbError) -> Self {
        Self::Invalid(error)
    }
}

impl From<PipelineError> for SnapshotLoadError {
    fn from(error: PipelineError) -> Self {
        Self::Pipeline(error)
    }
}
