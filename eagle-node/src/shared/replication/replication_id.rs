//! Replication IDs, which name the history of a node's data so that replicas can resume (`PSYNC`).
//!
//! ```text
//!  primary: one ───────────▶ fails
//!  replica: one ───────────┐
//!                          └─ two ──▶ becomes the primary, and continues under a new ID
//! ```
//!
//! So a replica that knows the previous ID can still resume, unless its offset is beyond the
//! switch.
//!
//! Based on `master_replid2` and `second_repl_offset` of Redis 7.2 (`replication.c`).

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::shared::published::Published;

/// The current and the previous replication ID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// The current ID: 40 hexadecimal digits.
    pub id: Arc<str>,
    /// The previous ID, and the offset at which it ended.
    pub before: Option<(Arc<str>, u64)>,
}

impl History {
    /// Whether a replica with this ID and offset can resume.
    #[must_use]
    pub fn covers(&self, id: &str, place: u64) -> bool {
        let is_before = |(before, end): &(Arc<str>, u64)| **before == *id && place <= *end;
        *self.id == *id || self.before.as_ref().is_some_and(is_before)
    }
}

/// This node's replication ID, shared by all threads.
#[derive(Debug)]
pub struct PresentHistory {
    seed: u64,
    /// How many IDs were generated.
    count: AtomicU64,
    present: Published<History>,
}

impl PresentHistory {
    /// Starts with a fresh ID, generated from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let present = Published::new(History { id: name(seed), before: None });
        Self { seed, count: AtomicU64::new(0), present }
    }

    /// The current replication ID.
    #[must_use]
    pub fn get(&self) -> History {
        self.present.load().clone()
    }

    /// Adopts the replication ID of another server, or of an earlier run.
    pub fn set(&self, history: &History) {
        let Ok(()) = self.present.update(|_| Ok::<_, Infallible>(history.clone()));
    }

    /// Starts a new history with a fresh ID.
    pub fn begin(&self) {
        self.set(&History { id: self.next(), before: None });
    }

    /// Switches to a new ID at this offset, and remembers the previous one.
    pub fn go_on(&self, place: u64) {
        self.set(&History { id: self.next(), before: Some((self.get().id, place)) });
    }

    fn next(&self) -> Arc<str> {
        name(self.seed.wrapping_add(1 + self.count.fetch_add(1, Ordering::Relaxed)))
    }
}

fn name(seed: u64) -> Arc<str> {
    crate::shared::forty_digits(&mut fastrand::Rng::with_seed(seed)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_continue_by_either_name() {
        // With the previous ID, only up to the offset at which it ended.
        let history = PresentHistory::new(1);
        let first = history.get();
        history.go_on(100);
        let second = history.get();
        assert!(second.covers(&first.id, 100) && !second.covers(&first.id, 101));
        assert!(second.covers(&second.id, 101) && !first.covers(&second.id, 0));
        history.begin();
        assert!(!history.get().covers(&second.id, 0));
    }
}
