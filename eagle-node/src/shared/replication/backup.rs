//! The status of the backup to `backup-url`. The threads of [`crate::backup`] publish it, and
//! `INFO`, the metrics and the status page read it.

use std::sync::atomic::{AtomicU64, Ordering};

/// A point in the backup of one replication group, by that group's clocks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BackupPoint {
    /// When its timeline began, or 0 if that is unknown.
    pub(crate) timeline_ms: u64,
    pub(crate) unix_ms: u64,
}

impl BackupPoint {
    pub(crate) fn at(unix_ms: u64) -> Self {
        Self { timeline_ms: 0, unix_ms }
    }
}

/// How far this node's backup has got.
#[derive(Debug, Default)]
pub(crate) struct BackupClock {
    /// When the current timeline began, or 0.
    pub(crate) timeline_ms: AtomicU64,
    /// The time that writes get at least, even if the clock is set back.
    pub(crate) unix_ms: AtomicU64,
    /// The latest time in a receipt. Even an idle backup advances beyond it soon.
    pub(crate) wanted_ms: AtomicU64,
    /// How many snapshots it has begun.
    pub(crate) snapshots: AtomicU64,
}

impl BackupClock {
    /// The point of a write at this time, for a receipt.
    pub(crate) fn request_point(&self, now_ms: u64) -> BackupPoint {
        let unix_ms = self.unix_ms.load(Ordering::Relaxed).max(now_ms);
        self.wanted_ms.store(unix_ms, Ordering::Relaxed);
        BackupPoint { timeline_ms: self.timeline_ms.load(Ordering::Relaxed), unix_ms }
    }
}

/// What the backup is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BackupState {
    /// There is no `backup-url`.
    #[default]
    Off,
    /// The current timeline cannot be restored yet.
    Starting,
    /// It can be restored, and uploads succeed.
    Ok,
    /// The last snapshot, upload or write to the spool has failed, or no write can be committed.
    Failing,
    /// This node is not a primary. Its primary makes the backup.
    Standby,
    /// The store has the backup of another server, so nothing is written or deleted there.
    Foreign,
}

impl BackupState {
    /// Its name in `INFO` and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Starting => "starting",
            Self::Ok => "ok",
            Self::Failing => "failing",
            Self::Standby => "standby",
            Self::Foreign => "foreign",
        }
    }
}

/// The status of the backup. Times are Unix milliseconds, and 0 if they are unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupStatus {
    /// What the backup is doing.
    pub state: BackupState,
    /// The earliest time that can be restored, as of the last listing of the store.
    pub from_ms: u64,
    /// The latest time that can be restored from this node's uploads.
    pub until_ms: u64,
    /// The longest planned time between two advances of `until_ms`, in milliseconds.
    pub period_ms: u64,
    /// The time of this node's last snapshot in the store.
    pub snapshot_ms: u64,
    /// The bytes on the local disk that wait for their upload.
    pub spool_bytes: u64,
    /// Why the state is `failing` or `foreign`, or retention has failed: a line without secrets.
    pub error: String,
}
