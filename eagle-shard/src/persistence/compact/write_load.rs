//! The recent writes of a shard, which decide how much copying compaction can afford.

use crate::call::UnixMs;

/// The bytes a second that a core and a disk write with ease.
pub(super) const MODERATE_WRITE_RATE: u64 = 16 << 20;
const PERIOD_MS: u64 = 1000;
/// The time for which appends count as recent: that of a few syncs.
const RECENT_MS: u64 = 250;
/// A slice may overdraw the credit. Copies beyond this had other reasons, and are not paid back.
const OVERDRAFT_BYTES_MAX: i64 = 4 << 20;

/// What was appended to a log, and what compaction has copied for it.
#[derive(Default)]
pub(super) struct WriteLoad {
    /// The log's position and the total of copied bytes at the last update.
    totals: (u64, u64),
    period: u64,
    /// The bytes appended in the previous period, and in this one.
    appended: [u64; 2],
    /// By how many bytes the appends exceed the copies.
    copy_credit: i64,
}

impl WriteLoad {
    /// Takes the log's position, which includes copies, and the total of those. Returns the bytes
    /// that were appended since the last update, without copies.
    pub(super) fn update(&mut self, now: UnixMs, totals: (u64, u64), credit_max: u64) -> u64 {
        let before = std::mem::replace(&mut self.totals, totals);
        // `CONFIG RESETSTAT` resets the second.
        let copied = totals.1.saturating_sub(before.1);
        let appended = totals.0.saturating_sub(before.0 + copied);
        let credit = self.copy_credit + appended as i64 - copied as i64;
        self.copy_credit = credit.clamp(-OVERDRAFT_BYTES_MAX, credit_max as i64);
        let period = now.0 / PERIOD_MS;
        if period != self.period {
            self.appended = [if period == self.period + 1 { self.appended[1] } else { 0 }, 0];
            self.period = period;
        }
        self.appended[1] += appended;
        appended
    }

    /// The log's position at the last update.
    pub(super) fn position(&self) -> u64 {
        self.totals.0
    }

    /// The recent rate of appends without copies, in bytes a second.
    pub(super) fn rate(&self) -> u64 {
        self.appended[0].max(self.appended[1]) * 1000 / PERIOD_MS
    }

    /// The size of the recent appends. Memory that is kept to save CPU time follows it, so that the
    /// node's sum depends on its load and not on its number of shards.
    pub(super) fn recent_bytes(&self) -> u64 {
        self.rate() * RECENT_MS / 1000
    }

    /// Whether compaction has copied less than was appended.
    pub(super) fn has_copy_credit(&self) -> bool {
        self.copy_credit > 0
    }
}
