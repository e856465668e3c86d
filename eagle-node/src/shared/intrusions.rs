//! Rate-limits the log warning about cross-protocol scripting to once a minute across all cores.

use std::sync::atomic::{AtomicU64, Ordering};

/// The interval between two warnings, in microseconds.
const LOG_INTERVAL_US: u64 = 60_000_000;

/// The earliest time of the next warning, on any core.
#[derive(Debug, Default)]
pub struct IntrusionLogLimiter {
    due_us: AtomicU64,
}

impl IntrusionLogLimiter {
    /// Whether this occurrence should be logged.
    pub(crate) fn should_log(&self, now_us: u64) -> bool {
        let (due_us, order) = (self.due_us.load(Ordering::Relaxed), Ordering::Relaxed);
        now_us >= due_us
            && self.due_us.compare_exchange(due_us, now_us + LOG_INTERVAL_US, order, order).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_is_logged_once_a_minute() {
        // Regardless of how many occur, and on which core.
        let intrusions = IntrusionLogLimiter::default();
        let logged = [0, 1, 59_999_999, 60_000_000, 60_000_001, 200_000_000]
            .map(|us| intrusions.should_log(us));
        assert_eq!(logged, [true, false, false, true, false, true]);
    }
}
