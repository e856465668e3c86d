//! The errors of an import. Each message names the file, and says what to do where that is known.
//!
//! The *marker* is the file that says that an import is incomplete. The *pipeline* is the internal
//! connection over which the imported data is sent to this node's shards.

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

use eagle_shard::rdb::snapshot::{RdbError, RdbErrorKind};

use super::refused::RefusedData;
use crate::client::{pipeline::PipelineError, request_parser::InvalidRequest};

/// Why an import has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImportError {
    /// The file that `load-snapshot` names does not exist.
    #[error("'{path}' is not there: 'load-snapshot' names it")]
    MissingSnapshot { path: PathBuf },
    /// The directory has both an AOF and a snapshot, and the configuration selects neither.
    #[error(
        "A Redis has left a log ('{aof}') and a snapshot ('{snapshot}') here, and EagleDB begins \
         with one of them: start it once with '--appendonly yes' if that Redis had 'appendonly \
         yes', else with '--load-snapshot {snapshot}'."
    )]
    AmbiguousSource { aof: PathBuf, snapshot: PathBuf },
    /// The `dump.rdb` or the AOF of somebody else is older than the node's own snapshot.
    #[error(
        "'{placed}' was put here, but '{own}' is newer, and EagleDB begins with one of them: move \
         the other away."
    )]
    AmbiguousSnapshot { placed: PathBuf, own: PathBuf },
    #[error("'{path}' cannot be read: {error}")]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("'{path}' cannot be read: '{line}'")]
    InvalidManifest { path: PathBuf, line: String },
    /// The directory of an AOF has files, but not this manifest.
    #[error(
        "'{path}' is missing, but its folder has other files: put it back, correct \
         'appendfilename', or move the folder away"
    )]
    MissingManifest { path: PathBuf },
    #[error("'{path}' cannot be read: it names no file")]
    EmptyManifest { path: PathBuf },
    /// A `.dfs` file, which has the keys of one of Dragonfly's threads at most.
    #[error(
        "'{path}' is not loaded: it is in Dragonfly's own format. Send 'SAVE RDB' to Dragonfly, \
         and name that file in 'load-snapshot'"
    )]
    DragonflySnapshot { path: PathBuf },
    /// An AOF has something other than a command at this offset.
    #[error("'{path}': {InvalidRequest} (at byte {offset})")]
    InvalidAof { path: PathBuf, offset: u64 },
    /// The same in the last file.
    #[error(
        "{0}. 'aof-load-corrupt-tail-max-size {bytes}' loads the commands before it, and drops \
         any after it",
        bytes = .0.bytes
    )]
    CorruptAofTail(CorruptTail),
    #[error("{0}: 'aof-load-truncated yes' loads the last file up to there")]
    TruncatedAof(AofTruncation),
    #[error("'{path}': {error}")]
    Snapshot { path: PathBuf, error: SnapshotLoadError },
    #[error("'{path}' cannot be written: {error}")]
    MarkerNotWritten { path: PathBuf, error: io::Error },
    #[error("'{path}' cannot be removed: {error}")]
    MarkerNotRemoved { path: PathBuf, error: io::Error },
    #[error("{0}")]
    Pipeline(#[from] PipelineError),
    #[error("the node ends")]
    ShuttingDown,
}

impl ImportError {
    pub(super) fn unreadable(path: &Path, error: io::Error) -> Self {
        Self::Unreadable { path: path.to_path_buf(), error }
    }

    /// Whether a system call has failed, so that the file itself may be sound.
    pub(crate) fn may_be_transient(&self) -> bool {
        match self {
            Self::Snapshot { error: SnapshotLoadError::Invalid(error), .. } => {
                matches!(error.reason, RdbErrorKind::Unreadable(_))
            }
            Self::Unreadable { .. } | Self::MarkerNotRemoved { .. } => true,
            _ => false,
        }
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

/// The end of an AOF, from its first invalid command on.
#[derive(Debug)]
pub(crate) struct CorruptTail {
    pub(super) path: PathBuf,
    pub(super) offset: u64,
    pub(super) bytes: u64,
    /// The zeros at its end, which a power failure may leave. They hold no commands.
    pub(super) zeros: u64,
}

impl fmt::Display for CorruptTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, offset, bytes, zeros } = self;
        write!(f, "'{}': {InvalidRequest} (at byte {offset}). ", path.display())?;
        write!(f, "The rest of the file has {bytes} bytes")?;
        if *zeros > 0 { write!(f, ", and ends in {zeros} zeros") } else { Ok(()) }
    }
}

/// Why a snapshot was not loaded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotLoadError {
    #[error("{0}")]
    Invalid(#[from] RdbError),
    #[error("{0}")]
    Refused(RefusedData),
    #[error("{0}")]
    Pipeline(#[from] PipelineError),
}
