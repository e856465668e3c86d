//! Metrics of a core: counters, latencies, slow commands. These types only hold state, which
//! `dispatch::timing` and the other users of a core update.

pub(crate) mod call_times;
pub(crate) mod errors;
pub mod hot_keys;
pub(crate) mod prefixes;
pub mod slowlog;
pub mod stats;
pub mod timing;
pub mod traffic;

use self::{
    call_times::CallTimes, hot_keys::HotKeys, slowlog::CommandLog, stats::CoreStats,
    timing::TimingSamples, traffic::TrafficTable,
};
use crate::{origin::ConnId, shared::subscribers::SubscriberCores};

/// The metrics of a core.
pub(crate) struct CoreMetrics {
    /// Its counters.
    pub stats: CoreStats,
    /// Its timing samples, which find slow commands.
    pub timing: TimingSamples,
    /// Its command timers.
    pub call_times: CallTimes,
    /// Its `MONITOR` state.
    pub monitor: MonitorState,
    /// Its logs of slow or large commands, indexed by [`slowlog::CommandLogKind`].
    pub command_logs: [CommandLog; 3],
    /// The cost of commands per key, while hot key tracking is on.
    pub hot_keys: HotKeys,
    /// The work of its clients, by user, name and address.
    pub traffic: TrafficTable,
    /// Its sessions and their buffers, in bytes.
    pub session_bytes: u64,
}

impl CoreMetrics {
    /// Empty metrics.
    pub(crate) fn new(stats: CoreStats, timing: TimingSamples, call_times: CallTimes) -> Self {
        Self {
            stats,
            timing,
            call_times,
            monitor: MonitorState::default(),
            command_logs: Default::default(),
            hot_keys: HotKeys::default(),
            traffic: TrafficTable::default(),
            session_bytes: 0,
        }
    }
}

/// A core's `MONITOR` state.
#[derive(Debug, Default)]
pub(crate) struct MonitorState {
    /// Its connections that have sent `MONITOR`.
    pub clients: Vec<ConnId>,
    /// The cores with such connections.
    pub monitor_cores: SubscriberCores,
    /// Lines of this turn.
    pub lines: Vec<u8>,
}
