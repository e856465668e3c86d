//! Durability: which replies may be sent (the commit gate), when the shard's log file (its *pool*)
//! is written and synced, and how a core recovers its data at startup.

pub(crate) mod checkpoint;
pub mod commit_gate;
pub(crate) mod driver;
mod index_saver;
mod position;
pub(crate) mod recovery;
pub(crate) mod scrub;
pub mod storage;
pub(crate) mod sync_round;

use eagle_shard::shard::Shard;

use self::{
    checkpoint::Checkpointer,
    commit_gate::{CommitGate, CommitMode, DurableWatermarks},
    index_saver::IndexSaver,
    position::PositionTracker,
    recovery::RecoveryPhase,
    scrub::Scrubber,
    storage::StorageOperations,
    sync_round::SyncRounds,
};
use crate::{
    config::{Config, SyncMode},
    core::metrics::CoreMetrics,
    origin::{CoreId, TurnTime},
    shared::{epochs::EpochTracker, loading::LoadingProgress},
};

/// The durability state of a core's writes, and the operations in progress on its pool file.
pub(crate) struct DurabilityState {
    /// Decides which replies may be sent.
    pub gate: CommitGate,
    /// The storage operations in progress.
    pub storage: StorageOperations,
    /// The waits for the syncs of other shards.
    pub rounds: SyncRounds,
    /// The checkpoint (a copy of the shard's index, which shortens recovery) in progress.
    pub checkpointer: Checkpointer,
    /// The save of the search indexes in progress.
    pub index_saver: IndexSaver,
    /// The scrubber, which detects corruption.
    pub scrubber: Scrubber,
    /// Whether acknowledged writes survive the process.
    pub is_durable: bool,
    /// When commits (batches of log records) are synced, as configured.
    pub sync_mode: SyncMode,
    /// The progress of recovery after startup.
    pub recovery: RecoveryPhase,
    /// Whether any core of the node is still loading.
    pub is_node_loading: bool,
    /// The position up to which responses and replies have passed the commit gate.
    pub flushed_watermarks: DurableWatermarks,
    /// Tracks up to where the pool is written and synced.
    pub tail_tracker: PositionTracker,
}

/// The parts of a core that the durability layer borrows for each call.
pub(crate) struct DurabilityContext<'a> {
    /// The core's ID.
    pub id: CoreId,
    /// The shard whose writes are made durable.
    pub shard: &'a mut Shard,
    /// The configuration.
    pub config: &'a Config,
    /// The loading progress of all cores.
    pub loading: &'a LoadingProgress,
    /// The epochs: rounds in which all cores sync their logs. They determine which transactions are
    /// stable: synced on all their shards, so that no crash rolls them back.
    pub epochs: &'a EpochTracker,
    /// Records latency events.
    pub metrics: &'a mut CoreMetrics,
    /// The core accepts no new work.
    pub draining: bool,
    /// Set if the shard has background work.
    pub background_due: &'a mut bool,
    /// The current time.
    pub now: TurnTime,
}

impl DurabilityState {
    /// The state for a shard whose current data is already durable.
    pub(crate) fn new(
        commit: CommitMode,
        shard: &Shard,
        sync_mode: SyncMode,
        is_node_loading: bool,
    ) -> Self {
        let position = shard.log_position();
        Self {
            gate: CommitGate::new(commit, position),
            storage: StorageOperations::new(position),
            rounds: SyncRounds::default(),
            checkpointer: Checkpointer::default(),
            index_saver: IndexSaver::default(),
            scrubber: Scrubber::default(),
            is_durable: commit == CommitMode::Reported || shard.pool_file().is_some(),
            sync_mode,
            recovery: if shard.load_progress().is_some() {
                RecoveryPhase::Loading
            } else {
                RecoveryPhase::Open
            },
            is_node_loading,
            flushed_watermarks: DurableWatermarks::all_at(position),
            tail_tracker: PositionTracker::default(),
        }
    }
}
