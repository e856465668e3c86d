//! Durability: which replies may be sent (the commit gate), when the shard's log file (its *pool*)
//! is written and synced, and how a core recovers its data at startup.

mod batch_order;
pub(crate) mod checkpoint;
pub mod commit_gate;
pub(crate) mod index_saver;
pub(crate) mod integrity;
pub(crate) mod position;
pub(crate) mod recovery;
pub(crate) mod scrub;
mod stall_reserve;
pub mod stats;
pub mod storage;
mod sync_lag;
mod sync_marker;
pub(crate) mod sync_round;
mod unsynced;

use std::ops::Range;

/// An asynchronous operation on a core's pool file. At most one of each kind is in flight, and it
/// completes with the event `StorageDone`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StorageOp {
    /// Write these ranges of the pool's memory to the same offsets in its file. The memory stays
    /// valid until completion.
    Write {
        /// The ranges, in any order.
        ranges: Vec<Range<u64>>,
        /// Then sync everything written so far. The sync's completion is reported after the
        /// write's, unless the write failed.
        sync: bool,
        /// Whether it is on the usual path of replies, so that its latency matters.
        is_urgent: bool,
    },
    /// Sync all completed writes.
    Sync,
    /// Allocate these ranges of the storage, in order. They then read as zeros. None is in use.
    Grow(Vec<Range<u64>>),
    /// Allocate this range, whose contents stay. No completion is reported.
    Allocate(Range<u64>),
    /// Punch holes for these ranges. None is in use.
    Punch(Vec<Range<u64>>),
    /// Allocate this range at the end of the stage's file.
    GrowStage(Range<u64>),
}

/// An operation on a checkpoint file: a copy of the shard's index, which shortens recovery. At most
/// one is in flight, and it completes with the event `CheckpointDone`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckpointOp {
    /// Create the file, under a temporary name.
    Begin,
    /// The same for the file of the search indexes, if the disk has room for about this many bytes.
    BeginIndexes {
        /// Its expected size.
        bytes: u64,
    },
    /// Remove the file of the search indexes.
    RemoveIndexes,
    /// Append these bytes.
    Write(Vec<u8>),
    /// Sync the file, and then durably replace the previous checkpoint with it.
    Finish,
    /// Remove an unfinished file, if there is one.
    Drop,
}

/// The kind of [`StorageOp`] operation that has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StorageOpKind {
    /// A write.
    Write,
    /// A sync, standalone or linked to a write.
    Sync,
    /// A file growth.
    Grow,
    /// A hole punch.
    Punch,
    /// A growth of the stage.
    GrowStage,
}

/// The file operations that an engine requests.
#[derive(Debug, Default)]
pub struct StorageActions {
    /// Operations on the pool.
    pub pool: Vec<StorageOp>,
    /// Operations on the checkpoint file.
    pub checkpoint: Vec<CheckpointOp>,
    /// Whole pages of the pool to read with direct I/O, to check them for corruption. At most one
    /// read is in flight, and it completes with the event `ScrubReadDone`.
    pub scrub_reads: Vec<Range<u64>>,
    /// The pool cannot be loaded: the node must exit immediately.
    pub fatal_error: Option<String>,
}
