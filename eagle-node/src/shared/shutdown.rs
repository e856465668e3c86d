//! The state by which the cores pause writes and drain together: for a shutdown, a handover or
//! `FAILOVER`.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
};

/// Cores are to hold writes back for a while.
#[derive(Debug, Default)]
pub(crate) struct Hold {
    is_on: AtomicBool,
    /// Cores that do, and have done what their clients had begun before.
    still: AtomicUsize,
}

impl Hold {
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// The cores see it when they are woken.
    pub(crate) fn turn(&self, is_on: bool) {
        self.is_on.store(is_on, Ordering::Release);
    }

    /// A core is still, or is so no longer. What it wrote before is on its way to replicas.
    pub(crate) fn count(&self, is_still: bool) {
        if is_still {
            self.still.fetch_add(1, Ordering::AcqRel);
        } else {
            self.still.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// Whether all cores are still.
    pub(crate) fn are_still(&self, cores: usize) -> bool {
        self.still.load(Ordering::Acquire) >= cores
    }
}

/// How the cores of a node end together.
#[derive(Debug, Default)]
pub(crate) struct Ending {
    /// Until replicas have all, before the end.
    pub(crate) for_end: Hold,
    /// Until a replica of the group has taken over.
    pub(crate) for_heir: Hold,
    /// During `FAILOVER`.
    pub(crate) for_failover: Hold,
    /// Cores are to serve what has arrived and take nothing new.
    pub(crate) draining: AtomicBool,
    /// How many cores have nothing in flight any more.
    pub(crate) drained: AtomicUsize,
    /// How many cores have ended with all of their data synced.
    pub(crate) kept: Arc<AtomicUsize>,
    /// Times that a core was stuck and was woken (`server::watchdog`).
    pub(crate) rescues: AtomicU64,
}
