//! The tables of a core's work in progress: multi-core commands, background jobs, blocked
//! clients and notifications.

use std::sync::Arc;

use crate::{
    core::{
        blocked::{
            keys::BlockedClients, pause_state::PauseState, table::ParkedTable,
            timers::DelayedReplies,
        },
        dispatch::recheck::NewestUsers,
        jobs::BackgroundJob,
        notify::tables::{ChannelTable, KeyspaceEvents, TrackingTable},
        offload::{OffloadArgsInInput, OffloadQueue},
        replication::SyncRequest,
        rpc::outbox::MovedInput,
        tiering::DiskWaits,
        transaction::{
            fan_out::{FanOutTable, FinishedFanOut},
            per_shard::ShardedBatch,
            script_cache::ScriptCache,
            shipping::proxy::ProxyTable,
        },
    },
    origin::ConnId,
    shared::cluster::broadcast::BroadcastBatch,
    shared::replication::acks::AckCounter,
};

/// The work in progress of a core.
#[derive(Debug, Default)]
pub(crate) struct OngoingWork {
    /// An unused `TEMPORARY` search index is being dropped, under a lock on all keys of this core.
    pub(crate) is_dropping_idle_index: bool,
    /// The client whose running `EXEC` or script has flushed the definitions of search indexes.
    pub(crate) flushing_client: Option<ConnId>,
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
    /// That buffer, if a request for another shard may take it.
    pub moved_input: Option<MovedInput>,
    /// Finished commands, whose replies are passed to their sessions at the end of the event loop
    /// turn.
    pub finished_fan_outs: Vec<FinishedFanOut>,
    /// Such replies, or the core's messages to itself, were handled after the turn's commit. What
    /// they have resumed may have written, or wait for a write, so another turn must follow.
    pub has_run_since_commit: bool,
    /// The requests that wait for records from the disk.
    pub disk_waits: DiskWaits,
    /// Commands of the current batch that will lock their keys together.
    pub sharded_batch: Option<ShardedBatch>,
    /// The users for commands that are checked again.
    pub newest_users: NewestUsers,
    /// The client pause state.
    pub pause: PauseState,
    /// Delayed replies.
    pub delayed_replies: DelayedReplies,
    /// Clients that wait for replicas (`WAIT`, `WAITAOF`), to be passed to the replication thread.
    pub ack_waits: Vec<Arc<AckCounter>>,
    /// Clients that are blocked on keys of this core's shard.
    pub blocked_clients: BlockedClients,
    /// The subscriptions of this core's clients.
    pub channels: ChannelTable,
    /// Messages that clients have published in this turn, for other nodes.
    pub cluster_broadcast: BroadcastBatch,
    /// This core's script cache and script engine.
    pub scripts: ScriptCache,
    /// The transactions that other cores have shipped to this one.
    pub proxies: ProxyTable,
    /// The shard's keyspace events, to be delivered to clients.
    pub keyspace_events: KeyspaceEvents,
    /// Keys that clients cache (`CLIENT TRACKING`).
    pub tracking: TrackingTable,
    /// Replicas' sync requests, for the replication thread.
    pub sync_requests: Vec<SyncRequest>,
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
            && self.disk_waits.is_empty()
            && self.proxies.is_idle()
            && self.delayed_replies.is_empty()
            && !self.keyspace_events.has_pending()
    }
}
