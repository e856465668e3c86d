//! The part of `maxmemory` that tiering leaves to buffers. With tiering, data fills whatever memory
//! it is given, so it has to yield to them, or the process would exceed its limit.

use crate::{engine::ShardEngine, shared::loading::reader_count};

/// The buffers of a snapshot that is being written.
const SNAPSHOT_BYTES: u64 = 6 << 20;
/// The buffers of a link between a primary and a replica, besides the backlog, and the heaps of
/// its threads.
const LINK_BYTES: u64 = 6 << 20;
/// The buffers of each thread that reads an RDB file.
const RDB_READER_BYTES: u64 = 3 << 20;

/// The bytes for disk reads in flight, and for the heaps that retain their buffers afterwards. A
/// small limit has nothing to spare.
pub(crate) fn read_bytes(maxmemory: u64, cores: u64) -> u64 {
    const BYTES_PER_CORE: u64 = 3 << 20;
    const SMALL_LIMIT_BYTES: u64 = 16 << 20;
    (BYTES_PER_CORE * cores).min(maxmemory.saturating_sub(SMALL_LIMIT_BYTES) / 4)
}

/// The bytes that snapshots and replication need now. Data keeps a third of the `limit`, because
/// the backlog of a slow replica may grow beyond any limit.
pub(crate) fn transfer_bytes(engine: &ShardEngine, limit: u64) -> u64 {
    let shared = &engine.shared;
    let mut bytes = shared.replicas.stream_memory_bytes();
    if shared.snapshots.in_progress().is_some() {
        bytes += SNAPSHOT_BYTES;
    }
    if shared.replicas.is_streaming() || !engine.config.replica.primary.is_empty() {
        bytes += LINK_BYTES;
    }
    if shared.loading.are_pools_loaded() && shared.loading.is_loading() {
        bytes += RDB_READER_BYTES * reader_count(engine.cores.into(), u64::MAX) as u64;
    }
    bytes.min(limit / 3 * 2)
}
