//! How a core responds when the HTTP thread requests its statistics.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use tokio::sync::mpsc::UnboundedSender;

use crate::{
    core::{Core, metrics::stats::Figures},
    origin::{CoreId, Now},
};

/// A core's end of stats collection. The core polls it on each tick.
#[derive(Debug)]
pub(crate) struct Inquiry {
    pub(crate) asked: Arc<AtomicU64>,
    pub(crate) answered: u64,
    pub(crate) answers: UnboundedSender<Report>,
}

/// A core's stats for one round.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) core: CoreId,
    pub(crate) round: u64,
    pub(crate) taken_us: u64,
    pub(crate) figures: Box<Figures>,
}

impl Inquiry {
    /// Sends the core's stats, if they were requested since it last did.
    pub(crate) fn answer(&mut self, core: &Core, now: Now) {
        let round = self.asked.load(Ordering::Acquire);
        if round != self.answered {
            self.answered = round;
            let figures = Box::new(core.figures(now));
            // The receiver is only gone when the process is exiting.
            let _ = self.answers.send(Report {
                core: core.id(),
                round,
                taken_us: now.mono_us,
                figures,
            });
        }
    }
}
