//! The engine of a shard: its data, and all that makes changes to it isolated, durable and
//! replicated. It knows no connections and sends no messages. Its core calls it, and distributes
//! what it returns.
//!
//! ```text
//!  a command      admit ─▶ execute ─▶ reply, durable position, `changes`
//!  a transaction  begin ─▶ execute ... ─▶ prepare ─▶ finish
//!  each turn      commit ─▶ file operations, a batch of the replication stream
//! ```

pub mod admission;
pub mod durability;
pub(crate) mod epoch;
pub(crate) mod execute;
pub mod histogram;
mod isolation;
pub mod latency_events;
pub(crate) mod lifecycle;
pub mod locks;
pub(crate) mod memory_limit;
mod memory_pressure;
pub(crate) mod publication_gates;
mod removals;
pub mod replication;
pub mod request;
pub(crate) mod tiering_reserve;
pub(crate) mod transactions;
pub(crate) mod watch;
pub(crate) mod write_stall;

use std::sync::Arc;

use eagle_shard::{
    keyspace::change::{ChangeList, EventClass},
    shard::Shard,
};

use crate::{
    config::{Config, SyncMode},
    engine::{
        durability::{
            checkpoint::Checkpointer,
            commit_gate::{CommitGate, CommitMode, DurabilityLevel, DurableWatermarks},
            index_saver::IndexSaver,
            position::PositionTracker,
            recovery::RecoveryPhase,
            scrub::Scrubber,
            storage::StorageOperations,
            sync_round::SyncRounds,
        },
        epoch::EpochState,
        latency_events::{LatencyEvent, LatencyEvents},
        locks::{BusyKeys, LockTable},
        memory_limit::MemoryAccounting,
        memory_pressure::MemoryPressure,
        replication::{ReplicationStream, journal::JournalRecorder, local_keys::ReplicaLocalKeys},
        transactions::TransactionTable,
        watch::WatchedKeys,
        write_stall::WriteStall,
    },
    origin::{CoreId, TurnTime},
    shared::SharedState,
    shared::replication::replicas::CopyState,
};

/// A shard with its locks, its durability and its replication stream.
pub struct ShardEngine {
    id: CoreId,
    cores: u16,
    shared: Arc<SharedState>,
    config: Arc<Config>,
    hash_seed: u64,
    pub(crate) shard: Shard,
    /// The changes that the core has yet to distribute to clients.
    pub(crate) changes: ChangeList,
    /// The classes of changes that clients need.
    pub(crate) client_events: EventClass,
    /// Decides which replies may be sent.
    pub(crate) gate: CommitGate,
    /// The storage operations in progress.
    pub(crate) storage: StorageOperations,
    /// The waits for the syncs of other shards.
    pub(crate) rounds: SyncRounds,
    /// The checkpoint (a copy of the shard's index, which shortens recovery) in progress.
    pub(crate) checkpointer: Checkpointer,
    /// The save of the search indexes in progress.
    pub(crate) index_saver: IndexSaver,
    /// The scrubber, which detects corruption.
    pub(crate) scrubber: Scrubber,
    integrity: durability::integrity::PublishedIntegrity,
    /// Whether acknowledged writes survive the process.
    pub(crate) is_durable: bool,
    /// When commits (batches of log records) are synced, as configured.
    pub(crate) sync_mode: SyncMode,
    /// What the replies that promise no sync wait for.
    durability_min: DurabilityLevel,
    single_copy: replication::single_copy::SingleCopyGate,
    /// How it treats writes as the primary of a failover group.
    pub(crate) copy_state: CopyState,
    /// The number of the refusal while that state is [`CopyState::Refusing`], and otherwise 0.
    pub(crate) refusal: u64,
    pub(crate) has_begun_refusing: bool,
    /// The progress of recovery after startup.
    pub(crate) recovery: RecoveryPhase,
    /// Whether any core of the node is still loading.
    pub(crate) is_node_loading: bool,
    /// The position up to which responses and replies have passed the commit gate.
    pub(crate) flushed_watermarks: DurableWatermarks,
    /// Tracks up to where the pool is written and synced.
    pub(crate) tail_tracker: PositionTracker,
    /// The lock table of this core's shard.
    pub(crate) locks: LockTable,
    /// The keys locked by scripts that have exceeded `busy-reply-threshold`.
    pub(crate) busy_script_keys: BusyKeys,
    /// The state of writers that wait for space in the log file, or for memory.
    write_stall: WriteStall,
    /// The keys of this core's shard that clients watch (`WATCH`).
    pub(crate) watched_keys: WatchedKeys,
    /// The replication stream of this core.
    pub(crate) replication: ReplicationStream,
    /// Records the keys that change on a primary.
    pub(crate) journal: JournalRecorder,
    /// Keys with an expiry that clients have written on a writable replica.
    pub(crate) replica_local_keys: ReplicaLocalKeys,
    /// Two-phase commit: the transactions in which this core takes part.
    transactions: TransactionTable,
    pub(crate) publication_gates: publication_gates::PublicationGates,
    /// This core's state in the current epoch, a round in which the cores agree on which
    /// transactions are synced everywhere.
    pub(crate) epoch: EpochState,
    memory: MemoryAccounting,
    pressure: MemoryPressure,
    pub(crate) latency_events: LatencyEvents,
    /// Only writes remove expired keys: clients are paused, or another server decides on expiry.
    pub(crate) keeps_expired_keys: bool,
    /// The node is shutting down: the core starts no new requests.
    pub(crate) draining: bool,
    /// The shard has background work.
    pub(crate) background_due: bool,
}

impl ShardEngine {
    /// The engine for a shard whose current data is already durable. [`Self::configure`] follows.
    pub(crate) fn new(
        (id, cores): (CoreId, u16),
        commit: CommitMode,
        shared: Arc<SharedState>,
        mut shard: Shard,
    ) -> Self {
        if let Some(progress) = shared.scrub_progress.get(id.index()) {
            shard.resume_scrub(*progress.lock().expect("a panic aborts"));
        }
        shard.set_format_limit(shared.features.pool_format.clone());
        shared.physical_memory.add_shard(shard.config().extent_size);
        shared.sync_positions.set_on_pmem(id, commit == CommitMode::Immediate);
        let (position, config) = (shard.log_position(), shared.config().1);
        Self {
            id,
            cores,
            hash_seed: shard.config().seed,
            changes: ChangeList::default(),
            client_events: config.notify_flags().classes(),
            gate: CommitGate::new(commit, position),
            storage: StorageOperations::new(position),
            is_durable: commit != CommitMode::Volatile,
            sync_mode: config.sync(),
            durability_min: DurabilityLevel::Written,
            single_copy: <_>::default(),
            copy_state: CopyState::Normal,
            refusal: 0,
            has_begun_refusing: false,
            recovery: shard.load_progress().map_or(RecoveryPhase::Open, |_| RecoveryPhase::Loading),
            is_node_loading: shared.loading.is_loading(),
            flushed_watermarks: DurableWatermarks::all_at(position),
            rounds: SyncRounds::default(),
            checkpointer: Checkpointer::default(),
            index_saver: IndexSaver::default(),
            scrubber: Scrubber::default(),
            integrity: durability::integrity::PublishedIntegrity::default(),
            tail_tracker: PositionTracker::default(),
            locks: LockTable::new(Arc::clone(&shared.sliced_writes(cores)[id.index()])),
            busy_script_keys: BusyKeys::default(),
            write_stall: WriteStall::default(),
            watched_keys: WatchedKeys::default(),
            replication: ReplicationStream::default(),
            journal: JournalRecorder::default(),
            replica_local_keys: ReplicaLocalKeys::default(),
            transactions: TransactionTable::default(),
            publication_gates: publication_gates::PublicationGates::default(),
            epoch: EpochState::default(),
            memory: MemoryAccounting::default(),
            pressure: MemoryPressure::default(),
            latency_events: LatencyEvents::default(),
            keeps_expired_keys: false,
            draining: false,
            background_due: false,
            shard,
            shared,
            config,
        }
    }

    /// Applies the configuration, at startup and after each change.
    pub(crate) fn configure(&mut self, config: &Arc<Config>) {
        // A replica that stops evicting still lacks the keys that it has evicted.
        let stays_replica =
            !self.config.replica.primary.is_empty() && !config.replica.primary.is_empty();
        if stays_replica && self.config.memory_limit() > 0 && config.memory_limit() == 0 {
            self.shared.primary_link.set_local_writes(true);
        }
        (self.config, self.sync_mode) = (Arc::clone(config), config.sync());
        self.durability_min = match self.shared.pool_positions.requires_syncs() {
            true => DurabilityLevel::Synced,
            false => DurabilityLevel::Written,
        };
        let shard = &mut self.shard;
        shard.set_eviction(config.eviction());
        shard.set_node_victims(&self.shared.victims);
        shard.set_scrub_rate(u64::from(config.scrub_mb_per_second) << 20);
        shard.set_scrub_period(u64::from(config.scrub_period_s) * 1000);
        shard.set_replica(!config.replica.primary.is_empty());
        shard.set_maxmemory(config.maxmemory);
        shard.set_pool_limit(config.pool_size_max, &self.shared.pool_usage);
        shard.set_tiering(config.tiering);
        shard.set_tiering_rate(u64::from(config.tiering_mb_per_second) << 20);
        shard.set_value_defaults(config.value_defaults());
        // The catalog holds the definitions of the search indexes.
        let catalog = shard.catalog().with_overrides(&config.search_settings);
        if !Arc::ptr_eq(&catalog, shard.catalog()) {
            // `false`: this is not the startup, which would index all keys.
            shard.set_catalog(&catalog, false);
        }
        self.update_memory_pressure();
    }

    /// Records a latency event if it reaches `latency-monitor-threshold`.
    pub(crate) fn record_latency(&mut self, event: LatencyEvent, us: u64, now: TurnTime) {
        let (threshold_ms, ms) = (self.config.latency_threshold_ms, us / 1000);
        if threshold_ms > 0 && ms >= threshold_ms {
            self.latency_events.record(event, now.unix.0 / 1000, ms);
        }
    }
}
