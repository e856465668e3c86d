//! The snapshot of a node that the admin port serves: the latest metrics of all cores.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{advice::Advice, history::History};
use crate::{config::Config, core::metrics::stats::Figures, origin::Now, shared::Shared};

/// A node's state, as last reported by its cores.
#[derive(Debug)]
pub struct View {
    /// State shared by all cores.
    pub shared: Arc<Shared>,
    /// The current configuration.
    pub config: Arc<Config>,
    /// One entry per core, by index.
    pub cores: Vec<CoreView>,
    /// A shutdown was requested.
    pub is_draining: bool,
    /// How often a stuck core was woken.
    pub rescues: u64,
    /// The current time.
    pub now: Now,
    /// The samples of the last ten minutes.
    pub history: History,
    /// Advice on the shard count.
    pub advice: Advice,
    /// How often the cores were polled.
    pub collected: u64,
    /// How long the last poll of the cores took.
    pub collecting: Duration,
}

/// The latest report of one core.
#[derive(Debug, Default)]
pub struct CoreView {
    /// Its latest metrics, or `None` if it has never reported.
    pub figures: Option<Figures>,
    /// When the metrics were taken, in monotonic microseconds.
    pub taken_us: u64,
    /// How long a poll of this core has been unanswered.
    pub silent: Duration,
}

impl View {
    /// Creates a view in which no core has reported yet.
    #[must_use]
    pub fn new(shared: Arc<Shared>, cores: u16) -> Self {
        let config = shared.config().1;
        let cores = (0..cores).map(|_| CoreView::default()).collect();
        let (now, collecting) = (Now::default(), Duration::ZERO);
        Self {
            shared,
            config,
            cores,
            is_draining: false,
            rescues: 0,
            now,
            history: History::default(),
            advice: Advice::default(),
            collected: 0,
            collecting,
        }
    }

    /// Takes a sample for the history and the shard count advice. Call it once per
    /// [`super::EVERY`].
    pub fn remember(&mut self) {
        let rss_bytes = self.shared.rss_bytes.load(Ordering::Relaxed);
        self.history.note(self.now, &self.cores, rss_bytes);
        if self.advice.note(self.now.mono_us, &self.cores)
            && let Some(text) = self.advice.text()
        {
            tracing::warn!("{text}");
        }
    }

    /// The sum of all cores' metrics, or `None` until every core has reported.
    #[must_use]
    pub fn whole(&self) -> Option<Figures> {
        let mut cores = self.cores.iter().map(|core| core.figures.as_ref());
        let mut whole = cores.next()??.clone();
        for figures in cores {
            whole.add(figures?);
        }
        Some(whole)
    }
}
