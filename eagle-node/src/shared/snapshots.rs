//! The node's snapshot state: whether one is in progress, how far it is, and how earlier ones
//! ended.
//!
//! ```text
//!  begin ─▶ snapshot n is in progress ─▶ cores send their parts, a thread writes ─▶ end ─▶ n has ended
//! ```
//!
//! Only one snapshot is in progress at a time. [`SnapshotState::begin`] atomically decides who
//! starts it, so no core waits for another. The main thread begins the *final* snapshot of a
//! shutdown, and core 0 makes its cut.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The delay before a failed automatic snapshot is retried, in milliseconds.
pub const RETRY_MS: u64 = 5_000;

/// The snapshot state that the cores and the writer thread share.
#[derive(Debug, Default)]
pub struct SnapshotState {
    /// The numbers of the last snapshot that was started, and of the last that has ended. They
    /// differ while one is in progress.
    started: AtomicU64,
    ended: AtomicU64,
    has_failed: AtomicBool,
    /// A snapshot should start as soon as none is in progress.
    is_scheduled: AtomicBool,
    /// Only the final snapshot may begin.
    is_final_wanted: AtomicBool,
    /// It has begun, and core 0 has not taken it yet.
    awaits_final_cut: AtomicBool,
    /// The numbers of the last final snapshot that has begun, that has failed, and that was saved.
    final_begun: AtomicU64,
    final_failed: AtomicU64,
    final_saved: AtomicU64,
    /// The number of the snapshot that was aborted.
    aborted: AtomicU64,
    /// When the last snapshot started, in Unix milliseconds.
    start_ms: AtomicU64,
    /// When the last successful snapshot was on disk, in Unix milliseconds; 0 if there was none
    /// since startup.
    saved_ms: AtomicU64,
    /// The duration of the last snapshot in milliseconds, plus one; 0 if there was none.
    duration_ms: AtomicU64,
    saves: AtomicU64,
    /// The keys written and the total keys of the snapshot in progress.
    pub keys_done: AtomicU64,
    /// See [`Self::keys_done`].
    pub keys_total: AtomicU64,
    /// Bytes of the last successful snapshot's file.
    pub bytes: AtomicU64,
    /// The peak bytes of old records that shards *pinned* (kept from being freed) for the snapshot
    /// in progress, and for the previous one.
    pinned_peak: AtomicU64,
    last_pinned_peak: AtomicU64,
    /// How many writes clients have made.
    writes: AtomicU64,
    /// The same count when the last snapshot started.
    writes_at_start: AtomicU64,
    /// The same count when the last successful snapshot started.
    writes_saved: AtomicU64,
    pub(crate) aof: AofRewriteState,
}

/// How the final snapshot has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FinalOutcome {
    Saved,
    Failed,
    /// Its cut could not be made, for example because of a busy script.
    Postponed,
}

/// The state of `BGREWRITEAOF` for the append-only files of a Redis, which snapshots replace.
#[derive(Debug, Default)]
pub(crate) struct AofRewriteState {
    is_present: AtomicBool,
    /// The number of the first snapshot that can serve the last request, and of the last save.
    requested: AtomicU64,
    served: AtomicU64,
    has_failed: AtomicBool,
    count: AtomicU64,
}

impl AofRewriteState {
    /// Records whether the node's directory has such files.
    pub(crate) fn set_present(&self, is_present: bool) {
        self.is_present.store(is_present, Ordering::Relaxed);
    }

    pub(crate) fn is_pending(&self) -> bool {
        self.requested.load(Ordering::Acquire) > self.served.load(Ordering::Acquire)
    }

    pub(crate) fn set_failed(&self, has_failed: bool) {
        self.has_failed.store(has_failed, Ordering::Relaxed);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// How many rewrites were requested.
    pub(crate) fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }
}

impl SnapshotState {
    /// Starts a snapshot, unless one is in progress or the final one is wanted. Returns its number.
    pub fn begin(&self, now_ms: u64) -> Option<u64> {
        self.begin_for_full_sync().inspect(|_| self.reset_progress(now_ms))
    }

    fn reset_progress(&self, now_ms: u64) {
        self.is_scheduled.store(false, Ordering::Relaxed);
        self.start_ms.store(now_ms, Ordering::Relaxed);
        self.writes_at_start.store(self.writes.load(Ordering::Relaxed), Ordering::Relaxed);
        self.pinned_peak.store(0, Ordering::Relaxed);
        self.keys_done.store(0, Ordering::Relaxed);
        self.keys_total.store(0, Ordering::Relaxed);
    }

    /// The same for a full sync. It does not count as a save.
    pub fn begin_for_full_sync(&self) -> Option<u64> {
        if self.is_final_wanted.load(Ordering::Acquire) { None } else { self.take_number() }
    }

    fn take_number(&self) -> Option<u64> {
        let ended = self.ended.load(Ordering::Acquire);
        let started =
            self.started.compare_exchange(ended, ended + 1, Ordering::AcqRel, Ordering::Acquire);
        started.ok().map(|_| ended + 1)
    }

    /// Ends the snapshot for a full sync.
    pub fn end_for_full_sync(&self) {
        self.ended.store(self.started.load(Ordering::Acquire), Ordering::Release);
    }

    /// Cancels the snapshot in progress before any shard has fixed its point in time (the *cut*).
    pub fn cancel_before_cut(&self) {
        self.end_for_full_sync();
    }

    /// The number of the snapshot in progress.
    #[must_use]
    pub fn in_progress(&self) -> Option<u64> {
        let started = self.started.load(Ordering::Acquire);
        (started != self.ended.load(Ordering::Acquire)).then_some(started)
    }

    /// Aborts the snapshot with this number, so that it ends without a file.
    pub fn abort(&self, number: u64) {
        self.aborted.fetch_max(number, Ordering::AcqRel);
    }

    /// Whether the snapshot with this number was aborted.
    #[must_use]
    pub fn is_aborted(&self, number: u64) -> bool {
        self.aborted.load(Ordering::Acquire) == number
    }

    /// Ends the snapshot in progress.
    pub fn end(&self, is_saved: bool, now_ms: u64) {
        let duration_ms = now_ms.saturating_sub(self.start_ms.load(Ordering::Relaxed));
        self.duration_ms.store(duration_ms + 1, Ordering::Relaxed);
        self.has_failed.store(!is_saved, Ordering::Relaxed);
        self.last_pinned_peak.store(self.pinned_peak.load(Ordering::Relaxed), Ordering::Relaxed);
        if is_saved {
            self.saved_ms.store(now_ms, Ordering::Relaxed);
            self.saves.fetch_add(1, Ordering::Relaxed);
            self.writes_saved
                .store(self.writes_at_start.load(Ordering::Relaxed), Ordering::Relaxed);
        }
        if self.is_writing_final() {
            let outcome = if is_saved { &self.final_saved } else { &self.final_failed };
            outcome.store(self.started.load(Ordering::Acquire), Ordering::Release);
        }
        if !is_saved && self.aof.is_pending() {
            self.aof.set_failed(true);
        }
        self.aof.served.store(self.started.load(Ordering::Acquire), Ordering::Release);
        self.ended.store(self.started.load(Ordering::Acquire), Ordering::Release);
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
        self.is_scheduled.store(true, Ordering::Release);
    }

    /// Makes a snapshot due that begins after this call, if there are append-only files.
    pub(crate) fn request_aof_rewrite(&self) {
        if self.aof.is_present.load(Ordering::Relaxed) {
            let next = self.started.load(Ordering::Acquire) + 1;
            self.aof.requested.fetch_max(next, Ordering::AcqRel);
            self.aof.count.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Lets no snapshot begin before the final one.
    pub(crate) fn want_final(&self) {
        self.is_final_wanted.store(true, Ordering::Release);
    }

    /// Starts the final snapshot. Returns false if another is in progress.
    pub(crate) fn begin_final(&self, now_ms: u64) -> bool {
        let Some(number) = self.take_number() else { return false };
        self.reset_progress(now_ms);
        self.final_begun.store(number, Ordering::Release);
        self.is_final_wanted.store(false, Ordering::Release);
        self.awaits_final_cut.store(true, Ordering::Release);
        true
    }

    /// The number of the final snapshot, if its cut is due. It is returned only once.
    #[inline]
    pub(crate) fn take_final(&self) -> Option<u64> {
        let awaits = &self.awaits_final_cut;
        (awaits.load(Ordering::Relaxed) && awaits.swap(false, Ordering::AcqRel))
            .then(|| self.final_begun.load(Ordering::Acquire))
    }

    /// Gives up the final snapshot, if there is one.
    pub(crate) fn cancel_final(&self) {
        self.is_final_wanted.store(false, Ordering::Release);
        match self.take_final() {
            Some(_) => self.cancel_before_cut(),
            None => self.abort(self.final_begun.load(Ordering::Acquire)),
        }
    }

    /// How the final snapshot that has begun last has ended.
    pub(crate) fn final_outcome(&self) -> Option<FinalOutcome> {
        let number = self.final_begun.load(Ordering::Acquire);
        self.has_ended(number).map(|_| {
            if self.final_saved.load(Ordering::Acquire) == number {
                FinalOutcome::Saved
            } else if self.final_failed.load(Ordering::Acquire) == number {
                FinalOutcome::Failed
            } else {
                FinalOutcome::Postponed
            }
        })
    }

    /// Whether the snapshot in progress is the final one.
    #[must_use]
    pub fn is_writing_final(&self) -> bool {
        self.in_progress() == Some(self.final_begun.load(Ordering::Acquire))
    }

    /// Whether a shutdown waits for a final snapshot that is not written yet.
    #[must_use]
    pub fn awaits_final(&self) -> bool {
        self.is_final_wanted.load(Ordering::Acquire) || self.is_writing_final()
    }

    /// When the last successful snapshot was on disk, Unix milliseconds.
    #[must_use]
    pub fn saved_ms(&self) -> Option<u64> {
        Some(self.saved_ms.load(Ordering::Relaxed)).filter(|ms| *ms > 0)
    }

    /// How long the last snapshot took, in milliseconds.
    #[must_use]
    pub fn duration_ms(&self) -> Option<u64> {
        self.duration_ms.load(Ordering::Relaxed).checked_sub(1)
    }

    /// When the last snapshot started, in Unix milliseconds.
    #[must_use]
    pub fn start_ms(&self) -> u64 {
        self.start_ms.load(Ordering::Relaxed)
    }

    /// Records the bytes of old records that all shards pin for the snapshot in progress. Returns
    /// the peak.
    pub fn record_pinned_bytes(&self, bytes: u64) -> u64 {
        self.pinned_peak.fetch_max(bytes, Ordering::Relaxed).max(bytes)
    }

    /// The peak bytes pinned for the last snapshot.
    #[must_use]
    pub fn last_pinned_peak(&self) -> u64 {
        self.last_pinned_peak.load(Ordering::Relaxed)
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
    pub fn unsaved_changes(&self) -> u64 {
        self.writes
            .load(Ordering::Relaxed)
            .saturating_sub(self.writes_saved.load(Ordering::Relaxed))
    }

    /// Whether a snapshot is due: it was scheduled, `interval_s` seconds have passed since the last
    /// one started, or one of the save `points` (pairs of seconds and changes) is reached. After a
    /// failure there is a delay first.
    #[must_use]
    pub fn is_due(&self, interval_s: u64, points: &str, started_ms: u64, now_ms: u64) -> bool {
        if self.in_progress().is_some() {
            return false;
        }
        if self.is_scheduled.load(Ordering::Acquire) || self.aof.is_pending() {
            return true;
        }
        let since = |ms: u64| now_ms.saturating_sub(ms);
        if self.has_failed() && since(self.start_ms()) < RETRY_MS {
            return false;
        }
        let is_interval_over =
            interval_s > 0 && since(self.start_ms().max(started_ms)) >= interval_s * 1000;
        let saved_s = since(self.saved_ms().unwrap_or(started_ms)) / 1000;
        is_interval_over || self.save_point_s(points).is_some_and(|seconds| saved_s >= seconds)
    }

    /// The shortest time of the save points whose number of changes is reached.
    pub(crate) fn save_point_s(&self, points: &str) -> Option<u64> {
        let mut numbers =
            points.split_ascii_whitespace().filter_map(|token| token.parse::<u64>().ok());
        let points = std::iter::from_fn(|| Some((numbers.next()?, numbers.next()?)));
        let changes = self.unsaved_changes();
        points.filter(|(_, count)| changes >= (*count).max(1)).map(|(seconds, _)| seconds).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_snapshot_runs_at_a_time() {
        // The second is refused until the first has ended. Their results are distinguished by
        // number.
        let snapshots = SnapshotState::default();
        assert_eq!((snapshots.begin(1000), snapshots.begin(1000)), (Some(1), None));
        assert_eq!((snapshots.in_progress(), snapshots.has_ended(1)), (Some(1), None));
        snapshots.end(true, 3000);
        assert_eq!(
            (snapshots.has_ended(1), snapshots.saved_ms(), snapshots.duration_ms()),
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
    fn snapshots_are_due_as_configured() {
        // Never by default. They are due by interval, by save point or when scheduled, but not
        // immediately after a failure.
        let snapshots = SnapshotState::default();
        let is_due = |interval_s, points, now_ms| snapshots.is_due(interval_s, points, 0, now_ms);
        snapshots.count_writes(10);
        assert!(!is_due(0, "", u64::MAX));
        assert!(is_due(60, "", 60_000) && !is_due(60, "", 59_999));
        assert!(is_due(0, "900 100 60 10", 60_000) && !is_due(0, "900 100 60 11", 899_000));
        snapshots.begin(60_000).unwrap();
        snapshots.count_writes(5);
        assert!(!is_due(1, "1 1", 100_000), "one is in progress");
        snapshots.end(true, 61_000);
        assert_eq!(snapshots.unsaved_changes(), 5);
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
    fn the_final_snapshot_is_next_and_keeps_its_own_outcome() {
        // Those of clients before and after it do not count.
        let snapshots = SnapshotState::default();
        snapshots.begin(1000).unwrap();
        snapshots.want_final();
        assert!(!snapshots.begin_final(1000));
        snapshots.end(true, 2000);
        assert!(snapshots.begin(2000).is_none() && snapshots.begin_final(2000));
        assert_eq!((snapshots.take_final(), snapshots.take_final()), (Some(2), None));
        assert_eq!(snapshots.final_outcome(), None);
        snapshots.end(false, 3000);
        snapshots.begin(3000).unwrap();
        snapshots.end(true, 4000);
        assert_eq!(snapshots.final_outcome(), Some(FinalOutcome::Failed));
        assert!(snapshots.begin_final(4000));
        snapshots.cancel_final();
        assert_eq!((snapshots.take_final(), snapshots.in_progress()), (None, None));
    }
}
