//! The history of a node's data has a name, which replicas give to continue (`PSYNC`).
//!
//! ```text
//!  primary: one ───────────▶ fails
//!  replica: one ───────────┐
//!                          └─ two ──▶ becomes the primary: its history goes on by a new name
//! ```
//!
//! So a replica that knows the name before can still continue, unless it has more of that history.
//!
//! From: `master_replid2` and `second_repl_offset` of Redis 7.2 (`replication.c`).

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use crate::shared::published::Published;

/// A history by its names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// Its name: 40 hexadecimal digits.
    pub id: Arc<str>,
    /// The name before, and the place in the stream at which that ended.
    pub before: Option<(Arc<str>, u64)>,
}

impl History {
    /// Whether data at this place of a history can continue with this one.
    #[must_use]
    pub fn covers(&self, id: &str, place: u64) -> bool {
        let is_before = |(before, end): &(Arc<str>, u64)| **before == *id && place <= *end;
        *self.id == *id || self.before.as_ref().is_some_and(is_before)
    }
}

/// The history of this node's data, as all threads know it.
#[derive(Debug)]
pub struct PresentHistory {
    seed: u64,
    /// How many names were chosen.
    count: AtomicU64,
    present: Published<History>,
}

impl PresentHistory {
    /// One with a name that nobody has used. `seed` chooses it.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let present = Published::new(History { id: name(seed), before: None });
        Self { seed, count: AtomicU64::new(0), present }
    }

    /// The history.
    #[must_use]
    pub fn get(&self) -> History {
        self.present.load().clone()
    }

    /// The data has the history of another server, or of a server that has ended.
    pub fn set(&self, history: &History) {
        let Ok(()) = self.present.update(|_| Ok::<_, Infallible>(history.clone()));
    }

    /// Another history begins.
    pub fn begin(&self) {
        self.set(&History { id: self.next(), before: None });
    }

    /// The history goes on by a new name from this place of the stream on.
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
        // By the one before only up to the place at which it ended.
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
