//! Persistence of a shard: writing its log, checkpoints, recovery after a restart, compaction,
//! scrubbing, damage and snapshots.

pub(crate) mod checkpoint;
pub(crate) mod compact;
pub(crate) mod damage;
pub(crate) mod file_order;
pub(crate) mod format_limit;
pub mod recovery;
mod reload;
pub(crate) mod replay;
pub mod replica_mark;
pub(crate) mod scrub;
pub(crate) mod snapshot;
mod storage;
pub(crate) mod tombstones;
