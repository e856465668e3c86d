//! How far each shard's log must be synced for transactions to be safe from a power loss, and how
//! far it is. The cores compare the two in their sync rounds (`engine::durability::sync_round`).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use eagle_pmem::{LogPosition, ShardSet, WrittenBatches};

use crate::origin::CoreId;

/// The positions of all shards.
#[derive(Debug, Default)]
pub struct SyncPositions {
    shards: Vec<ShardPositions>,
    has_any_failed: AtomicBool,
    /// What the next batch of each shard depends on.
    pub(crate) written_batches: WrittenBatches,
}

/// Only the thread that runs a core writes its positions.
#[derive(Debug, Default)]
struct ShardPositions {
    /// It changes with each commit, so it has its own cache lines.
    required: PaddedPosition,
    synced: AtomicU64,
    has_failed: AtomicBool,
    is_on_pmem: AtomicBool,
}

#[derive(Debug, Default)]
#[repr(align(128))]
struct PaddedPosition(AtomicU64);

impl SyncPositions {
    /// The state for a node with this many cores.
    #[must_use]
    pub fn new(cores: u16) -> Self {
        let shards = (0..cores).map(|_| ShardPositions::default()).collect();
        Self { shards, written_batches: WrittenBatches::new(cores), ..Self::default() }
    }

    /// Records whether a shard's pool is on persistent memory, before the node serves.
    pub(crate) fn set_on_pmem(&self, core: CoreId, is_on_pmem: bool) {
        if let Some(shard) = self.shards.get(core.index()) {
            shard.is_on_pmem.store(is_on_pmem, Ordering::Release);
        }
    }

    /// Whether any shard is on persistent memory.
    pub(crate) fn is_any_on_pmem(&self) -> bool {
        self.shards.iter().any(|shard| shard.is_on_pmem.load(Ordering::Acquire))
    }

    /// Whether some of these shards are on persistent memory, and others are not.
    pub(crate) fn has_mixed_media(&self, shards: &ShardSet) -> bool {
        let known = shards.iter().filter_map(|shard| self.shards.get(usize::from(shard)));
        let mut media = known.map(|shard| shard.is_on_pmem.load(Ordering::Acquire));
        let first = media.next();
        media.any(|other| Some(other) != first)
    }

    /// Makes all sync rounds that begin from now on wait for a shard's log up to `position`.
    #[inline]
    pub(crate) fn require(&self, core: CoreId, position: LogPosition) {
        if let Some(ShardPositions { required, .. }) = self.shards.get(core.index())
            && required.0.load(Ordering::Relaxed) < position.raw()
        {
            required.0.store(position.raw(), Ordering::Release);
        }
    }

    /// The position that sync rounds wait for in a shard's log.
    pub(crate) fn required(&self, core: CoreId) -> LogPosition {
        LogPosition::from_raw(self.shards[core.index()].required.0.load(Ordering::Acquire))
    }

    /// The shards that have not synced what is required, each with that position.
    pub(crate) fn unsynced(&self) -> impl Iterator<Item = (CoreId, LogPosition)> {
        let required = |shard: &ShardPositions| shard.required.0.load(Ordering::Acquire);
        let positions = self.shards.iter().map(required).map(LogPosition::from_raw);
        (0..).map(CoreId).zip(positions).filter(|(core, to)| !self.is_synced(*core, *to))
    }

    /// Publishes how far a shard's log is synced.
    pub(crate) fn set_synced(&self, core: CoreId, position: LogPosition) {
        if let Some(shard) = self.shards.get(core.index()) {
            shard.synced.store(position.raw(), Ordering::Release);
        }
    }

    /// Whether a shard's log is synced up to `position`.
    pub(crate) fn is_synced(&self, core: CoreId, position: LogPosition) -> bool {
        self.shards[core.index()].synced.load(Ordering::Acquire) >= position.raw()
    }

    /// Records that a shard's log will never be synced further.
    pub(crate) fn set_failed(&self, core: CoreId) {
        if let Some(shard) = self.shards.get(core.index()) {
            shard.has_failed.store(true, Ordering::Release);
            self.has_any_failed.store(true, Ordering::Release);
        }
    }

    /// Whether a shard's log will never be synced further.
    pub(crate) fn has_failed(&self, core: CoreId) -> bool {
        self.shards[core.index()].has_failed.load(Ordering::Acquire)
    }

    /// Whether that is so for any shard.
    #[inline]
    pub(crate) fn has_any_failed(&self) -> bool {
        self.has_any_failed.load(Ordering::Acquire)
    }
}
