//! Per-core counts of the clients that subscribe to something that can happen on any core.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use super::published::Published;
use crate::origin::CoreId;

/// The number of subscribers on each core.
#[derive(Debug)]
pub struct Watchers {
    by_core: Published<Arc<Vec<u32>>>,
    version: AtomicU64,
}

impl Default for Watchers {
    fn default() -> Self {
        Self { by_core: Published::new(Arc::default()), version: AtomicU64::new(0) }
    }
}

impl Watchers {
    /// Updates the count of a core.
    pub(crate) fn change(&self, core: CoreId, change: impl Fn(u32) -> u32) {
        let changed: Result<(), std::convert::Infallible> = self.by_core.update(|present| {
            let mut counts = Vec::clone(present);
            counts.resize(counts.len().max(core.index() + 1), 0);
            counts[core.index()] = change(counts[core.index()]);
            Ok(Arc::new(counts))
        });
        match changed {
            Ok(()) => self.version.fetch_add(1, Ordering::AcqRel),
            Err(never) => match never {},
        };
    }

    /// Increases with each change.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The current version, and the cores with subscribers.
    pub(crate) fn cores(&self) -> (u64, Vec<CoreId>) {
        let version = self.version.load(Ordering::Acquire);
        let counts = self.by_core.load();
        let watched = counts.iter().enumerate().filter(|(_, count)| **count > 0);
        (version, watched.map(|(core, _)| CoreId(core as u16)).collect())
    }
}

/// One core's cached list of the cores with subscribers.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    cores: Vec<CoreId>,
    version: u64,
}

impl Seen {
    /// Refreshes the list. Returns whether it has changed.
    #[inline]
    pub(crate) fn look(&mut self, watchers: &Watchers) -> bool {
        let is_new = watchers.version() != self.version;
        if is_new {
            (self.version, self.cores) = watchers.cores();
        }
        is_new
    }

    /// The cores with subscribers.
    #[inline]
    pub(crate) fn cores(&self) -> &[CoreId] {
        &self.cores
    }
}
