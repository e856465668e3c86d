//! What searches and migrations know of each other on a node (`core::search::consistency`).
//!
//! A search over several nodes is repeated if keys have moved while it ran. So that it can finish,
//! it then pauses `MIGRATE` for a moment. Each pause is followed by an equally long time without
//! one, so a migration keeps at least half of its speed.

use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum length of a pause, in microseconds.
const PAUSE_US_MAX: u64 = 1_000_000;

/// The key moves of a node, and their pause.
#[derive(Debug, Default)]
pub struct KeyMoves {
    count: AtomicU64,
    /// The start and end of the last pause, in monotonic microseconds. A race between two cores
    /// only changes its length.
    pause_start_us: AtomicU64,
    pause_end_us: AtomicU64,
}

impl KeyMoves {
    /// Records that keys enter or leave this node. Call it before a search can see the change.
    pub fn record(&self) {
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    /// Increases with each move.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    /// Starts or extends a pause, unless the last one has ended too recently.
    pub fn pause(&self, now_us: u64, length_us: u64) {
        let mut start_us = self.pause_start_us.load(Ordering::Relaxed);
        let end_us = self.pause_end_us.load(Ordering::Relaxed);
        if length_us == 0 || (end_us..end_us + end_us.saturating_sub(start_us)).contains(&now_us) {
            return;
        }
        if now_us >= end_us {
            start_us = now_us;
            self.pause_start_us.store(start_us, Ordering::Relaxed);
        }
        let end_us = now_us.saturating_add(length_us).min(start_us + PAUSE_US_MAX);
        self.pause_end_us.fetch_max(end_us, Ordering::Relaxed);
    }

    /// Whether a `MIGRATE` must wait before it starts.
    #[must_use]
    pub fn is_paused(&self, now_us: u64) -> bool {
        now_us < self.pause_end_us.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searches_pause_a_migration_half_of_the_time_at_most() {
        // Each millisecond, another search asks for a pause.
        for length_us in [1500, 20_000, u64::MAX] {
            let moves = KeyMoves::default();
            let is_paused = |ms: &u64| {
                moves.pause(ms * 1000, length_us);
                moves.is_paused(ms * 1000)
            };
            assert_eq!((1..=10_000).filter(is_paused).count(), 5000, "{length_us}");
        }
    }
}
