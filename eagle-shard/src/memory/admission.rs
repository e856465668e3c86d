//! The decision on a write, whichever limit it comes from: it runs, waits or is refused.

use crate::{
    error::{OUT_OF_MEMORY, POOL_FULL},
    tiering::READ_FAILED,
};

/// Whether a command, or a shard's part of a transaction, runs now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// It may begin.
    Runs,
    /// It is retried when the shard's writers resume.
    Waits,
    /// Waiting would not help.
    Refused(WriteRefusal),
}

impl Admission {
    /// Why it was refused, if it was.
    #[must_use]
    pub fn refusal(self) -> Option<WriteRefusal> {
        if let Self::Refused(refusal) = self { Some(refusal) } else { None }
    }
}

/// Why a shard takes no writes. If several shards refuse, the last of these is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WriteRefusal {
    /// `maxmemory`.
    Memory,
    /// The memory limit of the cgroup.
    Cgroup,
    /// The previous release's pool format has no more collection ids.
    Ids,
    /// `pool-size-max`, or the disk.
    Space,
    /// The disk is so full that the shard only admits removals.
    SpaceForScripts,
    /// Not even the markers fit. Compaction frees space soon.
    SpaceForMarkers,
    /// The transaction names a damaged key.
    Damaged,
    /// A write has failed for lack of space.
    DiskFull,
    /// The disk has reported an error.
    DiskError,
    /// An earlier transaction has outgrown the disk, and the server is about to restart.
    Aborted,
    /// A pool was deleted or replaced, so the next start would not find the write.
    PoolUnlinked,
    /// The server has become a replica since it accepted the command.
    Replica,
}

impl WriteRefusal {
    /// All of them, by their numbers.
    pub const ALL: [Self; 12] = [
        Self::Memory,
        Self::Cgroup,
        Self::Ids,
        Self::Space,
        Self::SpaceForScripts,
        Self::SpaceForMarkers,
        Self::Damaged,
        Self::DiskFull,
        Self::DiskError,
        Self::Aborted,
        Self::PoolUnlinked,
        Self::Replica,
    ];

    /// The error line for clients.
    #[must_use]
    pub const fn line(self) -> &'static str {
        match self {
            Self::Memory => OUT_OF_MEMORY,
            Self::Cgroup => {
                "OOM command not allowed when the data fills the cgroup's memory limit. Raise that \
                 limit, or set 'maxmemory' to 80% of it and a 'maxmemory-policy'."
            }
            Self::Ids => {
                "OOM command not allowed when the pool has used up its IDs. Run 'eagle-node \
                 upgrade finalize'."
            }
            Self::Space => POOL_FULL,
            Self::SpaceForScripts => {
                "OOM command not allowed when the disk or 'pool-size-max' is full. Deletes work \
                 outside scripts."
            }
            Self::SpaceForMarkers => {
                "OOM command not allowed when the disk or 'pool-size-max' is full. Try again soon."
            }
            Self::Damaged => READ_FAILED,
            Self::DiskFull => {
                "MISCONF The disk is full. Writes, and reads of data that was not saved, are \
                 refused until there is space."
            }
            Self::DiskError => {
                "MISCONF The disk has reported an error. Writes, and reads of data that was not \
                 saved, are refused until the server is restarted. See its log."
            }
            Self::PoolUnlinked => {
                "MISCONF A pool was deleted or replaced while the server was running. Writes are \
                 refused. See its log."
            }
            Self::Replica => "READONLY You can't write against a read only replica.",
            Self::Aborted => {
                "MISCONF A transaction did not fit on the disk. The server restarts to drop it. \
                 Try again soon."
            }
        }
    }

    /// Whether it applies to the first write of a script, on whichever shard. Otherwise the script
    /// could change the other shards before this one refuses it.
    #[must_use]
    pub fn stops_script(self, grows_data: bool) -> bool {
        grows_data || !matches!(self, Self::Memory | Self::Cgroup | Self::Ids | Self::Space)
    }
}
