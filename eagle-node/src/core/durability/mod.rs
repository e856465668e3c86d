//! Durability: which replies may leave (the commit gate), when the pool file is written and synced,
//! and how a core recovers its data after a start.

pub(crate) mod checkpoint;
pub mod commit_gate;
pub(crate) mod driver;
mod position;
pub(crate) mod recovery;
pub(crate) mod scrub;
pub mod storage;

use eagle_shard::shard::Shard;

use self::{
    checkpoint::Checkpointing,
    commit_gate::{CommitGate, CommitMode, Reached},
    position::PositionTracker,
    recovery::Recovery,
    scrub::Scrubbing,
    storage::StorageOperations,
};
use crate::{
    config::{Config, SyncMode},
    core::metrics::CoreMetrics,
    origin::{CoreId, Now},
    shared::{epochs::Epochs, loading::Loading},
};

/// How durable the writes of a core are, and the work under way on its pool file.
pub(crate) struct Durability {
    /// Which replies may leave.
    pub gate: CommitGate,
    /// The storage operations under way.
    pub storage: StorageOperations,
    /// The checkpoint under way.
    pub checkpointing: Checkpointing,
    /// The scrub, which looks for damage.
    pub scrubbing: Scrubbing,
    /// Whether acknowledged writes survive the process.
    pub is_durable: bool,
    /// When commits are synced, as configured.
    pub sync: SyncMode,
    /// How far the recovery is after a start.
    pub recovery: Recovery,
    /// Whether some core of the node still loads.
    pub node_loads: bool,
    /// Up to where responses and replies have passed the commit gate.
    pub passed: Reached,
    /// The position of the pool, for the next start.
    pub position: PositionTracker,
}

/// The parts of a core that each call gets.
pub(crate) struct DurabilityContext<'a> {
    /// The core's number.
    pub id: CoreId,
    /// The shard whose writes are made durable.
    pub shard: &'a mut Shard,
    /// The configuration.
    pub config: &'a Config,
    /// How far all cores are with loading.
    pub loading: &'a Loading,
    /// The epochs, which tell which transactions are stable.
    pub epochs: &'a Epochs,
    /// Records latency events.
    pub metrics: &'a mut CoreMetrics,
    /// The core accepts no new work.
    pub draining: bool,
    /// Set if the shard has background work.
    pub background_due: &'a mut bool,
    /// The time.
    pub now: Now,
}

impl Durability {
    /// For a shard whose present data is durable already.
    pub(crate) fn new(commit: CommitMode, shard: &Shard, sync: SyncMode, node_loads: bool) -> Self {
        let position = shard.position();
        Self {
            gate: CommitGate::new(commit, position),
            storage: StorageOperations::new(position),
            checkpointing: Checkpointing::default(),
            scrubbing: Scrubbing::default(),
            is_durable: commit == CommitMode::Reported || shard.pool_file().is_some(),
            sync,
            recovery: if shard.loading().is_some() { Recovery::Loading } else { Recovery::Open },
            node_loads,
            passed: Reached::all(position),
            position: PositionTracker::default(),
        }
    }
}
