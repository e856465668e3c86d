//! How a core responds when the HTTP thread requests its statistics.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use tokio::sync::mpsc::UnboundedSender;

use crate::{
    core::{Core, metrics::stats::StatsSnapshot},
    origin::{CoreId, TurnTime},
};

/// A core's end of stats collection. The core polls it ten times a second. Each request starts a
/// new *round*.
#[derive(Debug)]
pub(crate) struct StatsReporter {
    pub(crate) requested_round: Arc<AtomicU64>,
    pub(crate) reported_round: u64,
    pub(crate) report_sender: UnboundedSender<StatsReport>,
}

/// A core's stats for one round.
#[derive(Debug)]
pub(crate) struct StatsReport {
    pub(crate) core: CoreId,
    pub(crate) round: u64,
    pub(crate) taken_us: u64,
    pub(crate) stats: Box<StatsSnapshot>,
}

impl StatsReporter {
    /// Sends the core's stats, if they were requested since it last did.
    pub(crate) fn report_if_requested(&mut self, core: &Core, now: TurnTime) {
        let round = self.requested_round.load(Ordering::Acquire);
        if round != self.reported_round {
            self.reported_round = round;
            let stats = Box::new(core.stats_snapshot(now));
            // The receiver is only gone when the process is exiting.
            let _ = self.report_sender.send(StatsReport {
                core: core.id(),
                round,
                taken_us: now.mono_us,
                stats,
            });
        }
    }
}
