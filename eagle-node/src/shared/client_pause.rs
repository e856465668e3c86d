//! The node's `CLIENT PAUSE`. If each core measured it from its own start, a pause that has ended
//! on one core could be merged into the next on another.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Its end in monotonic microseconds, and in the lowest bit whether it covers all commands.
#[derive(Debug, Default)]
pub struct ClientPause(AtomicU64);

impl ClientPause {
    /// Starts a pause, or extends and widens the one that has not ended.
    pub(crate) fn extend(&self, covers_all: bool, until_us: u64, now_us: u64) {
        _ = self.0.fetch_update(SeqCst, SeqCst, |bits| {
            let bits = if bits >> 1 > now_us { bits } else { 0 };
            Some(until_us.clamp(bits >> 1, u64::MAX >> 1) << 1 | bits & 1 | u64::from(covers_all))
        });
    }

    /// Ends it.
    pub(crate) fn clear(&self) {
        self.0.store(0, SeqCst);
    }

    /// Whether it covers all commands, and its end. `None` if it has ended.
    pub(crate) fn get(&self, now_us: u64) -> Option<(bool, u64)> {
        let bits = self.0.load(SeqCst);
        (bits >> 1 > now_us).then_some((bits & 1 == 1, bits >> 1))
    }
}
