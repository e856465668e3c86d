//! Counts the writes of transactions to data that searches read, for `core::search::isolation`.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use crate::origin::CoreId;

/// What a search reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SearchedData {
    /// The keys that an index covers.
    Documents,
    /// The keys that have labels.
    Series,
}

/// The counts of one shard by [`SearchedData`], in their own cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct ShardCounts([AtomicU64; 2]);

/// The counts of all shards.
#[derive(Debug, Default)]
pub(crate) struct SearchedWrites {
    shards: OnceLock<Box<[ShardCounts]>>,
    /// The last batch of the primary's stream has only separate writes, although a replica runs it
    /// as a transaction.
    replays_separate_writes: AtomicBool,
}

impl SearchedWrites {
    fn shards(&self, cores: u16) -> &[ShardCounts] {
        self.shards.get_or_init(|| (0..cores).map(|_| ShardCounts::default()).collect())
    }

    /// Counts a write on one of the node's `cores`, before its transaction ends.
    pub(crate) fn add(&self, (id, cores): (CoreId, u16), data: SearchedData) {
        self.shards(cores)[id.index()].0[data as usize].fetch_add(1, Ordering::SeqCst);
    }

    /// Records what the batch of the primary's stream that starts now consists of.
    pub(crate) fn begin_batch(&self, has_separate_writes: bool) {
        self.replays_separate_writes.store(has_separate_writes, Ordering::SeqCst);
    }

    /// Whether searches may see a part of the running batch.
    pub(crate) fn replays_separate_writes(&self) -> bool {
        self.replays_separate_writes.load(Ordering::SeqCst)
    }

    /// The sum of all shards.
    pub(crate) fn count(&self, cores: u16, data: SearchedData) -> u64 {
        self.shards(cores).iter().map(|it| it.0[data as usize].load(Ordering::SeqCst)).sum()
    }
}
