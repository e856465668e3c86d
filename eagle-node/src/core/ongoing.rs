//! Work in progress on a core, and its tables: commands that take several cores or the process,
//! locks, blocked clients, notifications, and the replication stream.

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
    /// When commands that wait for memory try again, monotonic microseconds.
    pub memory_retry_us: Option<u64>,
    /// Offloaded commands that have not started.
    pub offloads: OffloadQueue,
    /// Memory that offloaded commands have left, to be freed by and by.
    pub remains: Vec<Vec<u8>>,
    /// Arguments of an offloaded command that lie in the input at hand.
    pub lent: Option<LentArgs>,
    /// Commands that are done: their replies go to sessions at the end of the turn.
    pub finished: Vec<Finished>,
    /// The lock table of this core's shard.
    pub locks: LockTable,
    /// The keys that busy scripts have locked.
    pub busy: BusyKeys,
    /// Commands of the present batch that will lock their keys together.
    pub per_shard: Option<PerShard>,
    /// Commands that wait for the end of a pause.
    pub pause: Pause,
    /// `CLIENT KILL`s that wait for the writes of their victims.
    pub kills: PendingKills,
    /// Whether commands that write wait for space in the pool.
    pub space: Space,
    /// Delayed replies.
    pub delayed: DelayedReplies,
    /// Clients that wait for replicas (`WAIT`, `WAITAOF`), on their way to the thread that serves
    /// replicas.
    pub acks: Vec<Arc<Acks>>,
    /// Clients that are blocked on keys of this core's shard.
    pub blocked: BlockedClients,
    /// The subscriptions of this core's clients.
    pub channels: Channels,
    /// Messages that clients have published in this turn, for other nodes.
    pub broadcast: Vec<u8>,
    /// The scripts that this core knows.
    pub scripts: Scripts,
    /// The keys of this core's shard that clients watch (`WATCH`).
    pub watched: WatchedKeys,
    /// Keyspace events of the shard, on their way to clients.
    pub keyspace_events: KeyspaceEvents,
    /// The replication stream of this core.
    pub stream: ReplicationStream,
    /// Keys that clients cache (`CLIENT TRACKING`).
    pub tracked: Tracked,
    /// Keys with an expiry that clients have written on a writable replica.
    pub own_keys: OwnKeys,
    /// Two-phase commit: the transactions in which this core takes part.
    pub transactions: Transactions,
    /// This core's part in the present epoch.
    pub epoch: Epoch,
    /// Background jobs for the process.
    pub jobs: Vec<BackgroundJob>,
    /// How many writes of the shard are in the node's count.
    pub writes_counted: u64,
}

impl Ongoing {
    /// No work. Scripts will pause by this clock, which reads nanoseconds.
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
