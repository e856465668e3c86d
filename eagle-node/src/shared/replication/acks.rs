//! Acks count the replicas that have acknowledged everything that a client has written: for `WAIT`
//! and `WAITAOF`.
//!
//! ```text
//!  core: Acks ─▶ behind the effects of the writes ─▶ the thread that serves replicas: REPLCONF GETACK *
//!    └──── reads the count ◀── bell ◀── enough ◀── REPLCONF ACK ◀───────────────────────────┘
//! ```
//!
//! A client that waits no longer drops its part, and the thread forgets the other.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The count for a client.
#[derive(Debug)]
pub struct Acks {
    /// So many replicas are enough.
    wanted: usize,
    /// Only replicas count that have synced it to their logs (`WAITAOF`).
    in_logs: bool,
    count: AtomicUsize,
}

impl Acks {
    /// No replica has acknowledged anything yet.
    #[must_use]
    pub fn new(wanted: usize, in_logs: bool) -> Arc<Self> {
        Arc::new(Self { wanted, in_logs, count: AtomicUsize::new(0) })
    }

    /// Whether only replicas count that have synced it to their logs.
    #[must_use]
    pub fn in_logs(&self) -> bool {
        self.in_logs
    }

    /// How many replicas there were when the thread last counted.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Whether the client need not wait any longer.
    #[must_use]
    pub fn are_enough(&self) -> bool {
        self.count() >= self.wanted
    }

    /// Notes how many replicas there are now.
    pub fn note(&self, count: usize) {
        self.count.store(count, Ordering::Release);
    }
}
