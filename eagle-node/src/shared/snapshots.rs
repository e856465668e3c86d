//! The node's snapshot state: whether one is in progress, how far it is, and how earlier ones
//! ended.
//!
//! ```text
//!  begin ─▶ snapshot n is in progress ─▶ cores send their parts, a thread writes ─▶ end ─▶ n has ended
//! ```
//!
//! Only one snapshot is in progress at a time. [`Snapshots::begin`] atomically decides who starts
//! it, so no core waits for another.

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};

/// The delay before a failed automatic snapshot is retried, in milliseconds.
pub const AGAIN_MS: u64 = 5_000;

/// The snapshot state that the cores and the writer thread share.
#[derive(Debug, Default)]
pub struct Snapshots {
    /// The numbers of the last snapshot that was started, and of the last that has ended. They
    /// differ while one is in progress.
    begun: AtomicU64,
    ended: AtomicU64,
    has_failed: AtomicBool,
    /// A snapshot should start as soon as none is in progress.
    is_scheduled: AtomicBool,
    /// The scheduled snapshot is the final one: the node shuts down after it.
    is_last: AtomicBool,
    /// The final snapshot is scheduled or in progress.
    is_leaving: AtomicBool,
    /// The snapshot in progress is the final one.
    writes_last: AtomicBool,
    /// The ID for which cores must pause writes, because only the final snapshot will remain. 0 for
    /// none.
    holder: AtomicU64,
    /// How many cores have paused and are quiescent.
    still: AtomicU16,
    /// The number of the snapshot that was aborted.
    given_up: AtomicU64,
    /// When the last snapshot started, in Unix milliseconds.
    begun_ms: AtomicU64,
    /// When the last successful snapshot was on disk, in Unix milliseconds; 0 if there was none
    /// since startup.
    saved_ms: AtomicU64,
    /// The duration of the last snapshot in milliseconds, plus one; 0 if there was none.
    took_ms: AtomicU64,
    saves: AtomicU64,
    /// The keys written and the total keys of the snapshot in progress.
    pub keys_done: AtomicU64,
    /// See [`Self::keys_done`].
    pub keys_total: AtomicU64,
    /// Bytes of the last successful snapshot's file.
    pub bytes: AtomicU64,
    /// The peak bytes that shards pinned for the snapshot in progress, and for the previous one.
    kept_most: AtomicU64,
    kept_last: AtomicU64,
    /// How many writes clients have made.
    writes: AtomicU64,
    /// The same count when the last snapshot started.
    writes_cut: AtomicU64,
    /// The same count when the last successful snapshot started.
    writes_saved: AtomicU64,
}

impl Snapshots {
    /// The holder ID of the node itself.
    pub const NODE: u64 = u64::MAX;

    /// Starts a snapshot, unless one is in progress. Returns its number.
    pub fn begin(&self, now_ms: u64) -> Option<u64> {
        let number = self.begin_copy()?;
        // A snapshot that a client has requested does not replace a scheduled final one.
        self.is_scheduled.fetch_and(self.is_last.load(Ordering::Relaxed), Ordering::Relaxed);
        self.begun_ms.store(now_ms, Ordering::Relaxed);
        self.writes_cut.store(self.writes.load(Ordering::Relaxed), Ordering::Relaxed);
        self.kept_most.store(0, Ordering::Relaxed);
        self.keys_done.store(0, Ordering::Relaxed);
        self.keys_total.store(0, Ordering::Relaxed);
        Some(number)
    }

    /// Starts a snapshot for a full sync, unless one is in progress. It does not count as a save.
    pub fn begin_copy(&self) -> Option<u64> {
        let ended = self.ended.load(Ordering::Acquire);
        let begun =
            self.begun.compare_exchange(ended, ended + 1, Ordering::AcqRel, Ordering::Acquire);
        begun.ok().map(|_| ended + 1)
    }

    /// Ends the snapshot for a full sync.
    pub fn end_copy(&self) {
        self.ended.store(self.begun.load(Ordering::Acquire), Ordering::Release);
    }

    /// Cancels the snapshot in progress before any shard was cut.
    pub fn withdraw(&self) {
        self.is_leaving.store(self.is_last.load(Ordering::Relaxed), Ordering::Relaxed);
        self.writes_last.store(false, Ordering::Release);
        self.end_copy();
    }

    /// The number of the snapshot in progress.
    #[must_use]
    pub fn under_way(&self) -> Option<u64> {
        let begun = self.begun.load(Ordering::Acquire);
        (begun != self.ended.load(Ordering::Acquire)).then_some(begun)
    }

    /// Aborts the snapshot with this number, so that it ends without a file.
    pub fn give_up(&self, number: u64) {
        self.given_up.store(number, Ordering::Release);
    }

    /// Whether the snapshot with this number was aborted.
    #[must_use]
    pub fn is_given_up(&self, number: u64) -> bool {
        self.given_up.load(Ordering::Acquire) == number
    }

    /// Ends the snapshot in progress.
    pub fn end(&self, is_saved: bool, now_ms: u64) {
        let took_ms = now_ms.saturating_sub(self.begun_ms.load(Ordering::Relaxed));
        self.took_ms.store(took_ms + 1, Ordering::Relaxed);
        self.has_failed.store(!is_saved, Ordering::Relaxed);
        self.kept_last.store(self.kept_most.load(Ordering::Relaxed), Ordering::Relaxed);
        if is_saved {
            self.saved_ms.store(now_ms, Ordering::Relaxed);
            self.saves.fetch_add(1, Ordering::Relaxed);
            self.writes_saved.store(self.writes_cut.load(Ordering::Relaxed), Ordering::Relaxed);
        } else if !self.is_last.load(Ordering::Relaxed) {
            // If this was the final snapshot, the node keeps running.
            self.is_leaving.store(false, Ordering::Relaxed);
        }
        self.writes_last.store(false, Ordering::Release);
        self.ended.store(self.begun.load(Ordering::Acquire), Ordering::Release);
    }

    /// Whether the snapshot with this number has ended, and if so, whether it is on disk.
    #[must_use]
    pub fn has_ended(&self, number: u64) -> Option<bool> {
        (self.ended.load(Ordering::Acquire) >= number).then(|| !self.has_failed())
    }

    /// Whether the last snapshot failed.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Schedules a snapshot for when none is in progress.
    pub fn schedule(&self) {
        self.is_scheduled.store(true, Ordering::Relaxed);
    }

    /// Schedules the final snapshot, after which the node shuts down.
    pub fn schedule_last(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.is_last.store(true, Ordering::Relaxed);
        self.schedule();
    }

    /// Whether the node shuts down after a snapshot that is scheduled or in progress.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    /// Marks the snapshot that has just started as the final one.
    pub fn begin_last(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.writes_last.store(true, Ordering::Release);
    }

    /// Whether the snapshot in progress is the final one.
    #[must_use]
    pub fn writes_last(&self) -> bool {
        self.writes_last.load(Ordering::Acquire)
    }

    /// Whether the shutdown waits for a final snapshot that is not written yet.
    #[must_use]
    pub fn awaits_last(&self) -> bool {
        let is_wanted = self.holder().is_some_and(|holder| holder != Self::NODE);
        is_wanted || self.writes_last() || self.is_last.load(Ordering::Relaxed)
    }

    /// Cancels the shutdown.
    pub fn stay(&self) {
        self.is_leaving.store(false, Ordering::Relaxed);
        self.hold_writes(0);
    }

    /// Makes the cores pause writes for the final snapshot that `holder` wants. Replaces any other
    /// holder.
    pub fn hold_writes(&self, holder: u64) {
        self.holder.store(holder, Ordering::Release);
    }

    /// Lets the cores resume writes, unless there is another holder now.
    pub fn release_writes(&self, holder: u64) {
        // Another holder releases the pause itself.
        let _ = self.holder.compare_exchange(holder, 0, Ordering::AcqRel, Ordering::Acquire);
    }

    /// The holder for which cores must pause writes, if any.
    #[must_use]
    pub fn holder(&self) -> Option<u64> {
        Some(self.holder.load(Ordering::Acquire)).filter(|holder| *holder > 0)
    }

    /// Counts a core that has become quiescent, or has resumed.
    pub fn count_still(&self, is_still: bool) {
        if is_still {
            self.still.fetch_add(1, Ordering::AcqRel);
        } else {
            self.still.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// Whether a snapshot that starts now can be the final one: writes need not be paused, or all
    /// cores are quiescent.
    #[must_use]
    pub fn may_be_last(&self, cores: u16) -> bool {
        self.holder().is_none() || self.still.load(Ordering::Acquire) >= cores
    }

    /// Whether the snapshot that starts now is the scheduled final one. Returns true only once.
    pub fn take_last(&self) -> bool {
        let is_last = self.is_last.swap(false, Ordering::Relaxed);
        if is_last {
            self.is_scheduled.store(false, Ordering::Relaxed);
        }
        is_last
    }

    /// When the last successful snapshot was on disk, Unix milliseconds.
    #[must_use]
    pub fn saved_ms(&self) -> Option<u64> {
        Some(self.saved_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0)
    }

    /// How long the last snapshot took, in milliseconds.
    #[must_use]
    pub fn took_ms(&self) -> Option<u64> {
        self.took_ms.load(Ordering::Relaxed).checked_sub(1)
    }

    /// When the last snapshot started, in Unix milliseconds.
    #[must_use]
    pub fn begun_ms(&self) -> u64 {
        self.begun_ms.load(Ordering::Relaxed)
    }

    /// Records the bytes of old records that all shards pin for the snapshot in progress. Returns
    /// the peak.
    pub fn note_kept(&self, bytes: u64) -> u64 {
        self.kept_most.fetch_max(bytes, Ordering::Relaxed).max(bytes)
    }

    /// The peak bytes pinned for the last snapshot.
    #[must_use]
    pub fn kept_last(&self) -> u64 {
        self.kept_last.load(Ordering::Relaxed)
    }

    /// How many snapshots were saved since startup.
    #[must_use]
    pub fn saves(&self) -> u64 {
        self.saves.load(Ordering::Relaxed)
    }

    /// Adds a core's new writes.
    pub fn count_writes(&self, writes: u64) {
        if writes > 0 {
            self.writes.fetch_add(writes, Ordering::Relaxed);
        }
    }

    /// The number of writes since the last successful snapshot.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.writes
            .load(Ordering::Relaxed)
            .saturating_sub(self.writes_saved.load(Ordering::Relaxed))
    }

    /// Whether a snapshot is due: it was scheduled, `interval_s` seconds have passed since the last
    /// one started, or one of the save `points` (pairs of seconds and changes) is reached. After a
    /// failure there is a delay first.
    #[must_use]
    pub fn is_due(&self, interval_s: u64, points: &str, started_ms: u64, now_ms: u64) -> bool {
        if self.under_way().is_some() {
            return false;
        }
        if self.is_scheduled.load(Ordering::Relaxed) {
            return true;
        }
        let since = |ms: u64| now_ms.saturating_sub(ms);
        if self.has_failed() && since(self.begun_ms()) < AGAIN_MS {
            return false;
        }
        let is_late = interval_s > 0 && since(self.begun_ms().max(started_ms)) >= interval_s * 1000;
        let saved_s = since(self.saved_ms().unwrap_or(started_ms)) / 1000;
        let mut numbers =
            points.split_ascii_whitespace().filter_map(|word| word.parse::<u64>().ok());
        let points = std::iter::from_fn(|| Some((numbers.next()?, numbers.next()?)));
        let changes = self.changes();
        is_late
            || points
                .into_iter()
                .any(|(seconds, count)| saved_s >= seconds && changes >= count.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_snapshot_is_under_way_at_a_time() {
        // The second is refused until the first has ended. Their results are distinguished by
        // number.
        let snapshots = Snapshots::default();
        assert_eq!((snapshots.begin(1000), snapshots.begin(1000)), (Some(1), None));
        assert_eq!((snapshots.under_way(), snapshots.has_ended(1)), (Some(1), None));
        snapshots.end(true, 3000);
        assert_eq!(
            (snapshots.has_ended(1), snapshots.saved_ms(), snapshots.took_ms()),
            (Some(true), Some(3000), Some(2000))
        );
        assert_eq!(snapshots.begin(4000), Some(2));
        snapshots.end(false, 5000);
        assert_eq!(
            (snapshots.has_ended(2), snapshots.saved_ms(), snapshots.saves()),
            (Some(false), Some(3000), 1)
        );
    }

    #[test]
    fn snapshots_are_due_as_asked_for() {
        // Never by default. They are due by interval, by save point or when scheduled, but not
        // immediately after a failure.
        let snapshots = Snapshots::default();
        let is_due = |interval_s, points, now_ms| snapshots.is_due(interval_s, points, 0, now_ms);
        snapshots.count_writes(10);
        assert!(!is_due(0, "", u64::MAX));
        assert!(is_due(60, "", 60_000) && !is_due(60, "", 59_999));
        assert!(is_due(0, "900 100 60 10", 60_000) && !is_due(0, "900 100 60 11", 899_000));
        snapshots.begin(60_000).unwrap();
        snapshots.count_writes(5);
        assert!(!is_due(1, "1 1", 100_000), "one is in progress");
        snapshots.end(true, 61_000);
        assert_eq!(snapshots.changes(), 5);
        assert!(
            !is_due(60, "10 6", 119_000) && is_due(60, "", 120_000) && is_due(0, "10 5", 71_000)
        );
        snapshots.begin(200_000).unwrap();
        snapshots.end(false, 200_001);
        assert!(!is_due(0, "1 1", 204_999) && is_due(0, "1 1", 205_000));
        snapshots.schedule();
        assert!(is_due(0, "", 200_002));
    }

    #[test]
    fn the_last_snapshot_comes_whatever_else_is_saved() {
        // A client's snapshot runs first and fails. The final one is still due. When that fails
        // too, the node keeps running.
        let snapshots = Snapshots::default();
        snapshots.schedule_last();
        snapshots.begin(1000).unwrap();
        snapshots.end(false, 2000);
        assert!(snapshots.is_due(0, "", 0, 3000) && snapshots.is_leaving());
        snapshots.begin(3000).unwrap();
        assert!(snapshots.take_last() && !snapshots.take_last());
        snapshots.end(false, 4000);
        assert!(!snapshots.is_due(0, "", 0, 60_000) && !snapshots.is_leaving());
    }
}
