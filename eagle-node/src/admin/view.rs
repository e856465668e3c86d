//! The snapshot of a node that the admin port serves: the latest metrics of all cores.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{
    AdminAccess,
    advice::ShardCountAdvisor,
    conditions::{self, ConditionHistory},
    history::MetricsHistory,
};
use crate::{
    config::Config, core::metrics::stats::StatsSnapshot, origin::TurnTime, shared::SharedState,
};

/// A node's state, as last reported by its cores.
#[derive(Debug)]
pub struct AdminView {
    /// State shared by all cores.
    pub shared: Arc<SharedState>,
    /// The current configuration.
    pub config: Arc<Config>,
    /// One entry per core, by index.
    pub cores: Vec<CoreView>,
    /// A shutdown was requested.
    pub is_draining: bool,
    /// How often the watchdog woke a stuck core.
    pub stuck_core_wakeups: u64,
    /// The current time.
    pub now: TurnTime,
    /// The samples of the last ten minutes.
    pub history: MetricsHistory,
    /// Advice on the shard count.
    pub advice: ShardCountAdvisor,
    /// What earlier samples have found.
    pub conditions: ConditionHistory,
    /// How often the cores were polled.
    pub poll_count: u64,
    /// How long the last poll of the cores took.
    pub poll_duration: Duration,
}

/// The latest report of one core.
#[derive(Debug, Default)]
pub struct CoreView {
    /// Its latest metrics, or `None` if it has never reported.
    pub metrics: Option<StatsSnapshot>,
    /// When the metrics were taken, in monotonic microseconds.
    pub sampled_at_us: u64,
    /// How long a poll of this core has been unanswered.
    pub unresponsive_for: Duration,
}

impl AdminView {
    /// Creates a view in which no core has reported yet.
    #[must_use]
    pub fn new(shared: Arc<SharedState>, cores: u16) -> Self {
        let config = shared.config().1;
        let cores = (0..cores).map(|_| CoreView::default()).collect();
        let (now, poll_duration) = (TurnTime::default(), Duration::ZERO);
        Self {
            shared,
            config,
            cores,
            is_draining: false,
            stuck_core_wakeups: 0,
            now,
            history: MetricsHistory::default(),
            advice: ShardCountAdvisor::default(),
            conditions: ConditionHistory::default(),
            poll_count: 0,
            poll_duration,
        }
    }

    /// Takes a sample for the history, the conditions and the shard count advice. Call it once per
    /// [`super::SAMPLE_INTERVAL`].
    pub fn record_sample(&mut self) {
        conditions::record_sample(self);
        let rss_bytes = self.shared.rss_bytes.load(Ordering::Relaxed);
        self.history.record_sample(self.now, &self.cores, rss_bytes);
        if self.advice.record_sample(self.now.mono_us, &self.cores)
            && let Some(text) = self.advice.text()
        {
            tracing::warn!("{text}");
        }
    }

    /// The sum of all cores' metrics, without the names that `access` does not show. `None` until
    /// every core has reported.
    pub(super) fn total_metrics(&self, access: AdminAccess) -> Option<StatsSnapshot> {
        let mut cores = self.cores.iter().map(|core| core.metrics.as_ref());
        let mut total = cores.next()??.clone();
        for metrics in cores {
            total.add(metrics?);
        }
        access.redact(&mut total);
        Some(total)
    }
}
