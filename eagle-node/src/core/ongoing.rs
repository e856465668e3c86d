//! The tables of a core's work in progress: multi-core commands, background jobs, locks, blocked
//! clients, notifications and the replication stream.

use std::sync::Arc;

use slab::Slab;

use crate::{
    core::{
        blocked::{
            keys::BlockedClients, pause::Pause, space::Space, table::ParkedTable,
            timers::DelayedReplies,
        },
        connection::kill::PendingKills,
        jobs::BackgroundJob,
        locks::table::LockTable,
        notify::{
            keyspace_events::KeyspaceEvents, pubsub::Channels, tracking::Tracked,
            watch::WatchedKeys,
        },
        offload::{LentArgs, OffloadQueue},
        replication::{ReplicationStream, own_keys::OwnKeys},
        transaction::{
            busy_script::BusyKeys,
            commit::Transactions,
            epoch::Epoch,
            fan_out::{FanOut, Finished},
            per_shard::PerShard,
            script_cache::Scripts,
        },
    },
    shared::replication::acks::Acks,
};

/// The work in progress of a core.
#[derive(Debug, Default)]
pub(crate) struct Ongoing {
    /// Commands that wait for responses.
    pub fan_outs: Slab<FanOut>,
    /// Commands and clients that wait for an event of this core.
    pub parked: ParkedTable,
    /// When to retry the commands that wait for memory, in monotonic microseconds.
    pub memory_retry_us: Option<u64>,
    /// Offloaded commands that have not started.
    pub offloads: OffloadQueue,
    /// Buffers of finished offloaded commands, to be freed incrementally.
    pub remains: Vec<Vec<u8>>,
    /// Arguments of an offloaded command that are still in the current input buffer.
    pub lent: Option<LentArgs>,
    /// Finished commands, whose replies are passed to their sessions at the end of the turn.
    pub finished: Vec<Finished>,
    /// The lock table of this core's shard.
    pub locks: LockTable,
    /// The keys that busy scripts have locked.
    pub busy: BusyKeys,
    /// Commands of the current batch that will lock their keys together.
    pub per_shard: Option<PerShard>,
    /// The client pause state.
    pub pause: Pause,
    /// `CLIENT KILL`s that wait for the writes of their victims.
    pub kills: PendingKills,
    /// The state of writers that wait for pool space or memory.
    pub space: Space,
    /// Delayed replies.
    pub delayed: DelayedReplies,
    /// Clients that wait for replicas (`WAIT`, `WAITAOF`), to be passed to the replication thread.
    pub acks: Vec<Arc<Acks>>,
    /// Clients that are blocked on keys of this core's shard.
    pub blocked: BlockedClients,
    /// The subscriptions of this core's clients.
    pub channels: Channels,
    /// Messages that clients have published in this turn, for other nodes.
    pub broadcast: Vec<u8>,
    /// This core's script cache and script engine.
    pub scripts: Scripts,
    /// The keys of this core's shard that clients watch (`WATCH`).
    pub watched: WatchedKeys,
    /// The shard's keyspace events, to be delivered to clients.
    pub keyspace_events: KeyspaceEvents,
    /// The replication stream of this core.
    pub stream: ReplicationStream,
    /// Keys that clients cache (`CLIENT TRACKING`).
    pub tracked: Tracked,
    /// Keys with an expiry that clients have written on a writable replica.
    pub own_keys: OwnKeys,
    /// Two-phase commit: the transactions in which this core takes part.
    pub transactions: Transactions,
    /// This core's state in the current epoch.
    pub epoch: Epoch,
    /// Background jobs for the process.
    pub jobs: Vec<BackgroundJob>,
    /// How many of the shard's writes were already added to the node's counter.
    pub writes_counted: u64,
}

impl Ongoing {
    /// Empty tables. Scripts yield according to this nanosecond clock.
    pub(crate) fn new(script_clock: fn() -> u64) -> Self {
        Self { scripts: Scripts::new(script_clock), ..Self::default() }
    }

    /// Whether no work is in progress.
    pub(crate) fn are_quiet(&self) -> bool {
        self.fan_outs.is_empty()
            && self.finished.is_empty()
            && self.locks.is_empty()
            && self.transactions.is_empty()
            && self.delayed.is_empty()
            && !self.keyspace_events.are_waiting()
    }
}
