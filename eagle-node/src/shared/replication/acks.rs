//! Counts the replicas that have acknowledged all of a client's writes, for `WAIT` and `WAITAOF`.
//!
//! ```text
//!  core: counter ─▶ queued after the writes ─▶ the replication thread: REPLCONF GETACK *
//!    └──── reads the count ◀── wakeup ◀── enough ◀── REPLCONF ACK ◀──────────┘
//! ```
//!
//! A client that stops waiting drops its reference, and the thread then drops its own.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The acknowledgement count for one client.
#[derive(Debug)]
pub struct AckCounter {
    /// The required number of replicas.
    required_replicas: usize,
    /// Only replicas that have synced the writes to their logs count (`WAITAOF`).
    requires_sync: bool,
    count: AtomicUsize,
}

impl AckCounter {
    /// A counter without any acknowledgements yet.
    #[must_use]
    pub fn new(required_replicas: usize, requires_sync: bool) -> Arc<Self> {
        Arc::new(Self { required_replicas, requires_sync, count: AtomicUsize::new(0) })
    }

    /// Whether only replicas that have synced the writes to their logs count.
    #[must_use]
    pub fn requires_sync(&self) -> bool {
        self.requires_sync
    }

    /// The number of replicas at the thread's last count.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Whether enough replicas have acknowledged.
    #[must_use]
    pub fn is_satisfied(&self) -> bool {
        self.count() >= self.required_replicas
    }

    /// Updates the number of replicas.
    pub fn set_count(&self, count: usize) {
        self.count.store(count, Ordering::Release);
    }
}
