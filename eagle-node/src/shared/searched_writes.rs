//! Counts the writes of transactions to data that searches read, for `core::search::isolation`.

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering},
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
    /// A running batch of the primary's stream has a clone if it consists of separate writes.
    separate_writes: Arc<()>,
}

impl SearchedWrites {
    fn shards(&self, cores: u16) -> &[ShardCounts] {
        self.shards.get_or_init(|| (0..cores).map(|_| ShardCounts::default()).collect())
    }

    /// Counts a write on one of the node's `cores`, before its transaction ends.
    pub(crate) fn add(&self, (id, cores): (CoreId, u16), data: SearchedData) {
        self.shards(cores)[id.index()].0[data as usize].fetch_add(1, Ordering::SeqCst);
    }

    /// Lets searches see a part of a replayed batch, until the result is dropped.
    pub(crate) fn begin_separate_writes(&self) -> Arc<()> {
        Arc::clone(&self.separate_writes)
    }

    /// Whether such a batch is running.
    pub(crate) fn replays_separate_writes(&self) -> bool {
        Arc::strong_count(&self.separate_writes) > 1
    }

    /// The sum of all shards.
    pub(crate) fn count(&self, cores: u16, data: SearchedData) -> u64 {
        self.shards(cores).iter().map(|it| it.0[data as usize].load(Ordering::SeqCst)).sum()
    }
}
