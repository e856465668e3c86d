//! Errors of a pool that are caused by the environment, with their details as fields.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation.

use crate::superblock::SuperblockError;
use std::io;
use std::path::PathBuf;

/// Why a pool cannot be created or opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PoolError {
    /// The extent size is not a power of two between 64 KiB and 1 GiB.
    #[error("extent size of {bytes} bytes is no power of two between 64 KiB and 1 GiB")]
    ExtentSize {
        /// The requested size.
        bytes: usize,
    },
    /// The capacity is too small for a log's minimum number of extents, or too large for a pool
    /// offset.
    #[error("pool capacity of {bytes} bytes is not between {bytes_min} and {bytes_max} bytes")]
    Capacity {
        /// The requested capacity.
        bytes: u64,
        /// The minimum for this extent size.
        bytes_min: u64,
        /// The maximum that an offset can address.
        bytes_max: u64,
    },
    /// A pool file cannot be created, read or written.
    #[error("cannot {operation} the pool {path}: {source}")]
    File {
        /// The file's path.
        path: PathBuf,
        /// The operation that failed.
        operation: &'static str,
        /// The OS error.
        source: io::Error,
    },
    /// The newest commits are in, or belong into, a page that the device cannot read.
    #[error("the device cannot read a page of {path}; 'accept-damage yes' starts without its data")]
    Unreadable {
        /// The path of the pool or of its stage.
        path: PathBuf,
    },
    /// The file is not a pool that this program can open. It is left unchanged.
    #[error("cannot open the pool {path}: {source}")]
    Superblock {
        /// The file's path.
        path: PathBuf,
        /// The problem with its superblock.
        source: SuperblockError,
    },
    /// A file must be mapped as persistent memory, but cannot be.
    #[error(
        "the pool {path} cannot be mapped as persistent memory (MAP_SYNC): {source}; its file \
         system must be mounted with DAX"
    )]
    NotDax {
        /// The file's path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The address range cannot be reserved.
    #[error(
        "cannot reserve {bytes} bytes of address space for a pool: {source} (see ulimit -v and \
         vm.overcommit_memory)"
    )]
    Map {
        /// The requested size.
        bytes: u64,
        /// The OS error.
        source: io::Error,
    },
}

/// The log has no space for a write. Nothing was changed; compaction or eviction may free space.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("log is full: {bytes_wanted} bytes wanted, {bytes_free} bytes free")]
pub struct LogFull {
    /// The requested size in bytes.
    pub bytes_wanted: u64,
    /// The total size of the extents that can still be opened.
    pub bytes_free: u64,
}
