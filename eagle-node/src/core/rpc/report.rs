//! A *report* is a core's response to a node command that runs on several cores.

use std::ops::Range;

use eagle_shard::{DataDigest, call::DbId, error::Error};

use crate::{
    core::{
        metrics::{
            hot_keys, slowlog,
            stats::{MemoryStats, StatsSnapshot},
        },
        transaction::script_cache::{KillResult, RunningScript},
    },
    engine::{durability::commit_gate::DurablePosition, latency_events::LatencyEvents},
    origin::{ConnId, CoreId},
};

/// One core's result for a node command.
#[derive(Debug)]
pub struct CoreReport {
    /// The core that reports.
    pub core: CoreId,
    /// Its report.
    pub payload: ReportPayload,
}

/// The payload of a core's report.
#[derive(Debug)]
pub enum ReportPayload {
    /// Done, with no payload.
    Done,
    /// Its stats, for `INFO`.
    Stats(Box<StatsSnapshot>),
    /// Its clients, each with its ID and line: for `CLIENT LIST`.
    Clients(Vec<(u64, String)>),
    /// Digests of its part of each database that has keys: for `DEBUG DIGEST`.
    Digests(Vec<(DbId, DataDigest)>),
    /// Descriptions of its keys, with their argument indexes: for `DEBUG OBJECT`.
    KeyDescriptions(Vec<(usize, String)>),
    /// Its memory stats: for `MEMORY`.
    Memory(Box<MemoryStats>),
    /// How many of its clients were closed: for `CLIENT KILL`.
    Killed(u64),
    /// Whether it had the blocked client, and has unblocked it: for `CLIENT UNBLOCK`.
    Unblocked(bool),
    /// Counts, in the order of the arguments: for `PUBLISH` and `PUBSUB`.
    Counts(Vec<u64>),
    /// Names of channels or patterns: for `PUBSUB`.
    Names(Vec<Vec<u8>>),
    /// Its slow or large commands: for `SLOWLOG` and `COMMANDLOG`.
    CommandLog(Vec<slowlog::CommandLogEntry>),
    /// Its part of `HOTKEYS`, if requested.
    HotKeys(Option<Box<hot_keys::HotKeyReport>>),
    /// Whether the slots may have more keys (non-zero if so), and a batch of them: for
    /// `CLUSTER SYNCSLOTS`.
    SlotKeys(Result<(u64, Vec<Vec<u8>>), Error>),
    /// Its latency events: for `LATENCY`.
    LatencyEvents(Box<LatencyEvents>),
    /// The result of killing its busy scripts: for `SCRIPT KILL` and `FUNCTION KILL`.
    ScriptKilled(Option<KillResult>),
    /// The script or function that has run longest: for `FUNCTION STATS`.
    LongestScript(Option<RunningScript>),
    /// Whether all its writes before the request are synced: for `WAITAOF`.
    Synced(bool),
    /// A busy script prevents the pause: for `CLIENT PAUSE`.
    ScriptBusy,
    /// [`Self::Killed`] follows when no write of the victims is in progress.
    WhenKilled {
        /// The number of connections that were closed.
        count: u64,
        /// The clients among them.
        victims: Vec<ConnId>,
    },
    /// The core's records could not be fetched. This error line is the reply.
    FetchFailed(&'static str),
    /// The report follows when all writes that the core has started have finished: for `CLIENT
    /// PAUSE`.
    WhenQuiescent,
    /// [`Self::Counts`] follows when the message of a `PUBLISH` has been delivered.
    WhenPublished(SubscriptionKind),
    /// [`Self::Synced`] follows: for `WAITAOF`.
    WhenSynced {
        /// When the shard's log is durable up to this position.
        durable_position: DurablePosition,
        /// The earliest and latest time to report, in monotonic microseconds.
        report_window_us: Range<u64>,
    },
}

/// The kinds of subscriptions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SubscriptionKind {
    /// A channel, by exact name.
    Channel,
    /// All channels that match a pattern.
    Pattern,
    /// A shard channel in a cluster (`SSUBSCRIBE`).
    Shard,
}

impl SubscriptionKind {
    /// All kinds.
    pub(crate) const ALL: [Self; 3] = [Self::Channel, Self::Pattern, Self::Shard];
}
