//! The sliced writes that hold locks on a shard. A command on all keys may wait seconds for one of
//! them, so it avoids making other commands wait meanwhile (`core::locks`, `engine::locks`).
//!
//! The counts are only hints: they choose among orders of locking that are all correct.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// A command on all keys does that for at most this many sliced writes, or they could starve it.
pub(crate) const YIELDS_MAX: u8 = 4;

/// The counts of one shard.
#[derive(Debug, Default)]
pub(crate) struct SlicedWrites {
    started: AtomicU64,
    running: AtomicU64,
}

/// Counts a write as running until it is dropped.
#[derive(Debug)]
pub(crate) struct SlicedWriteGuard(Arc<SlicedWrites>);

impl SlicedWrites {
    pub(crate) fn start(self: &Arc<Self>) -> SlicedWriteGuard {
        self.started.fetch_add(1, Relaxed);
        self.running.fetch_add(1, Relaxed);
        SlicedWriteGuard(Arc::clone(self))
    }

    /// How many have ever started.
    pub(crate) fn started(&self) -> u64 {
        self.started.load(Relaxed)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.load(Relaxed) > 0
    }
}

impl Drop for SlicedWriteGuard {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Relaxed);
    }
}
