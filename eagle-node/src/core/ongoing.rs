//! The tables of a core's work in progress: multi-core commands, background jobs, locks, blocked
//! clients, notifications and the replication stream.

use std::sync::Arc;

use crate::{
    core::{
        blocked::{
            keys::BlockedClients, pause::PauseState, space::WriteStall, table::ParkedTable,
            timers::DelayedReplies,
        },
        connection::kill::PendingKills,
        jobs::BackgroundJob,
        locks::table::LockTable,
        notify::{
            keyspace_events::KeyspaceEvents, pubsub::ChannelTable, tracking::TrackingTable,
            watch::WatchedKeys,
        },
        offload::{OffloadArgsInInput, OffloadQueue},
        replication::{ReplicationStream, journal::JournalRecorder, local_keys::ReplicaLocalKeys},
        tiering::DiskWaits,
        transaction::{
            busy_script::BusyKeys,
            commit::TransactionTable,
            epoch::EpochState,
            fan_out::{FanOutTable, FinishedFanOut},
            per_shard::ShardedBatch,
            script_cache::ScriptCache,
            shipping::proxy::ProxyTable,
        },
    },
    shared::replication::acks::AckCounter,
};

/// The work in progress of a core.
#[derive(Debug, Default)]
pub(crate) struct OngoingWork {
    /// An unused `TEMPORARY` search index is being dropped, under a lock on all keys of this core.
    pub(crate) is_dropping_idle_index: bool,
    /// Fan-outs: commands that wait for responses from other cores or for a job.
    pub fan_outs: FanOutTable,
    /// Commands and clients that wait for an event of this core.
    pub parked: ParkedTable,
    /// When to retry the commands that wait for memory, in monotonic microseconds.
    pub memory_retry_us: Option<u64>,
    /// Offloaded commands (slow ones that run on a thread pool) that have not started.
    pub offloads: OffloadQueue,
    /// Buffers of finished offloaded commands, to be freed incrementally.
    pub offload_garbage: Vec<Vec<u8>>,
    /// Arguments of an offloaded command that are still in the current input buffer.
    pub offload_args_in_input: Option<OffloadArgsInInput>,
    /// Finished commands, whose replies are passed to their sessions at the end of the event loop
    /// turn.
    pub finished_fan_outs: Vec<FinishedFanOut>,
    /// The lock table of this core's shard.
    pub locks: LockTable,
    /// The requests that wait for records from the disk.
    pub disk_waits: DiskWaits,
    /// The keys locked by scripts that have exceeded `busy-reply-threshold`.
    pub busy_script_keys: BusyKeys,
    /// Commands of the current batch that will lock their keys together.
    pub sharded_batch: Option<ShardedBatch>,
    /// The client pause state.
    pub pause: PauseState,
    /// `CLIENT KILL`s that wait for the writes of their victims.
    pub pending_kills: PendingKills,
    /// The state of writers that wait for space in the log file, or for memory.
    pub write_stall: WriteStall,
    /// Delayed replies.
    pub delayed_replies: DelayedReplies,
    /// Clients that wait for replicas (`WAIT`, `WAITAOF`), to be passed to the replication thread.
    pub ack_waits: Vec<Arc<AckCounter>>,
    /// Clients that are blocked on keys of this core's shard.
    pub blocked_clients: BlockedClients,
    /// The subscriptions of this core's clients.
    pub channels: ChannelTable,
    /// Messages that clients have published in this turn, for other nodes.
    pub cluster_broadcast: Vec<u8>,
    /// This core's script cache and script engine.
    pub scripts: ScriptCache,
    /// The transactions that other cores have shipped to this one.
    pub proxies: ProxyTable,
    /// The keys of this core's shard that clients watch (`WATCH`).
    pub watched_keys: WatchedKeys,
    /// The shard's keyspace events, to be delivered to clients.
    pub keyspace_events: KeyspaceEvents,
    /// The replication stream of this core.
    pub replication: ReplicationStream,
    /// Records the keys that change on a primary.
    pub journal: JournalRecorder,
    /// Keys that clients cache (`CLIENT TRACKING`).
    pub tracking: TrackingTable,
    /// Keys with an expiry that clients have written on a writable replica.
    pub replica_local_keys: ReplicaLocalKeys,
    /// Two-phase commit: the transactions in which this core takes part.
    pub transactions: TransactionTable,
    /// This core's state in the current epoch, a round in which the cores agree on which
    /// transactions are synced everywhere.
    pub epoch: EpochState,
    /// Background jobs for the process.
    pub jobs: Vec<BackgroundJob>,
    /// How many of the shard's writes were already added to the node's counter.
    pub writes_counted: u64,
}

impl OngoingWork {
    /// Empty tables. Scripts yield according to this nanosecond clock.
    pub(crate) fn new(script_clock: fn() -> u64) -> Self {
        Self { scripts: ScriptCache::new(script_clock), ..Self::default() }
    }

    /// Whether no work is in progress.
    pub(crate) fn is_idle(&self) -> bool {
        self.fan_outs.is_empty()
            && self.finished_fan_outs.is_empty()
            && self.locks.is_empty()
            && self.disk_waits.is_empty()
            && !self.proxies.has_work()
            && self.transactions.is_empty()
            && self.delayed_replies.is_empty()
            && !self.keyspace_events.has_pending()
    }
}
