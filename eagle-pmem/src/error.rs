//! Errors of a pool that are caused by the environment, with their details as fields.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation.

use crate::superblock::SuperblockError;
use std::fmt;
use std::io;
use std::path::PathBuf;

/// Why a pool cannot be created or opened.
#[derive(Debug)]
#[non_exhaustive]
pub enum PoolError {
    /// The extent size is not a power of two between 64 KiB and 1 GiB.
    ExtentSize {
        /// The requested size.
        bytes: usize,
    },
    /// The capacity is too small for a log's minimum number of extents, or too large for a pool
    /// offset.
    Capacity {
        /// The requested capacity.
        bytes: u64,
        /// The minimum for this extent size.
        bytes_min: u64,
        /// The maximum that an offset can address.
        bytes_max: u64,
    },
    /// A pool file cannot be created, read or written.
    File {
        /// The file's path.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The file is not a pool that this program can open. It is left unchanged.
    Superblock {
        /// The file's path.
        path: PathBuf,
        /// The problem with its superblock.
        source: SuperblockError,
    },
    /// A file must be mapped as persistent memory, but cannot be.
    NotDax {
        /// The file's path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The address range cannot be reserved.
    Map {
        /// The requested size.
        bytes: u64,
        /// The OS error.
        source: io::Error,
    },
}

impl fmt::Display for PoolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ExtentSize { bytes } => {
                write!(
                    f,
                    "extent size of {bytes} bytes is no power of two between 64 KiB and 1 GiB"
                )
            }
            Self::Capacity { bytes, bytes_min, bytes_max } => {
                write!(
                    f,
                    "pool capacity of {bytes} bytes is not between {bytes_min} and {bytes_max} \
                     bytes"
                )
            }
            Self::File { path, operation, source } => {
                write!(f, "cannot {operation} the pool {}: {source}", path.display())
            }
            Self::Superblock { path, source } => {
                write!(f, "cannot open the pool {}: {source}", path.display())
            }
            Self::NotDax { path, source } => write!(
                f,
                "the pool {} cannot be mapped as persistent memory (MAP_SYNC): {source}; its file \
                 system must be mounted with DAX",
                path.display()
            ),
            Self::Map { bytes, source } => write!(
                f,
                "cannot reserve {bytes} bytes of address space for a pool: {source} (see ulimit -v \
                 and vm.overcommit_memory)"
            ),
        }
    }
}

impl std::error::Error for PoolError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Map { source, .. } | Self::File { source, .. } | Self::NotDax { source, .. } => {
                Some(source)
            }
            Self::Superblock { source, .. } => Some(source),
            Self::ExtentSize { .. } | Self::Capacity { .. } => None,
        }
    }
}

/// The log has no space for a write. Nothing was changed; compaction or eviction may free space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogFull {
    /// The requested size in bytes.
    pub bytes_wanted: u64,
    /// The total size of the extents that can still be opened.
    pub bytes_free: u64,
}

impl fmt::Display for LogFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "log is full: {} bytes wanted, {} bytes free", self.bytes_wanted, self.bytes_free)
    }
}

impl std::error::Error for LogFull {}
