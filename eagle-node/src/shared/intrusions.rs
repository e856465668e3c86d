//! Rate-limits the log warning about cross-protocol scripting to once a minute across all cores.

use std::sync::atomic::{AtomicU64, Ordering};

/// The interval between two warnings, in microseconds.
const TOLD_EVERY_US: u64 = 60_000_000;

/// The earliest time of the next warning, on any core.
#[derive(Debug, Default)]
pub struct Intrusions {
    due_us: AtomicU64,
}

impl Intrusions {
    /// Whether this occurrence should be logged.
    pub(crate) fn are_told(&self, now_us: u64) -> bool {
        let (due_us, order) = (self.due_us.load(Ordering::Relaxed), Ordering::Relaxed);
        now_us >= due_us
            && self.due_us.compare_exchange(due_us, now_us + TOLD_EVERY_US, order, order).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_tells_once_a_minute() {
        // Regardless of how many occur, and on which core.
        let intrusions = Intrusions::default();
        let told = [0, 1, 59_999_999, 60_000_000, 60_000_001, 200_000_000]
            .map(|us| intrusions.are_told(us));
        assert_eq!(told, [true, false, false, true, false, true]);
    }
}
