//! Metrics of a core: counters, latencies, slow commands.

pub(crate) mod call_times;
pub mod histogram;
pub mod hot_keys;
pub mod latency_events;
pub mod monitor;
pub mod slowlog;
pub mod stats;
pub(crate) mod stats_snapshot;
pub mod timing;

use self::{
    call_times::CallTimes,
    hot_keys::HotKeys,
    latency_events::{LatencyEvent, LatencyEvents},
    monitor::MonitorState,
    slowlog::CommandLog,
    stats::CoreStats,
    timing::TimingSamples,
};
use crate::{acl, config::Config, core::memory_limit::MemoryAccounting, origin::TurnTime};

/// The metrics of a core.
pub(crate) struct CoreMetrics {
    /// Its counters.
    pub stats: CoreStats,
    /// Its ACL log.
    pub acl_log: acl::log::AclLog,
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
    /// Its latency events.
    pub latency_events: LatencyEvents,
    /// Its memory accounting.
    pub memory: MemoryAccounting,
}

impl CoreMetrics {
    /// Empty metrics.
    pub(crate) fn new(stats: CoreStats, timing: TimingSamples, call_times: CallTimes) -> Self {
        Self {
            stats,
            acl_log: acl::log::AclLog::default(),
            timing,
            call_times,
            monitor: MonitorState::default(),
            command_logs: Default::default(),
            hot_keys: HotKeys::default(),
            latency_events: LatencyEvents::default(),
            memory: MemoryAccounting::default(),
        }
    }

    /// Records a latency event if it reaches `latency-monitor-threshold`.
    pub(crate) fn record_latency_event(
        &mut self,
        config: &Config,
        event: LatencyEvent,
        us: u64,
        now: TurnTime,
    ) {
        let (threshold_ms, ms) = (config.latency_threshold_ms, us / 1000);
        if threshold_ms > 0 && ms >= threshold_ms {
            self.latency_events.record(event, now.unix.0 / 1000, ms);
        }
    }
}
