//! Judges how the last run has left a data folder. A start does that once, and all that depends on
//! it takes the verdict: the import, the saved backlog, a replica's position, the key journal and a
//! member's incarnation.
//!
//! A run records what it knows ([`crate::datadir`]), but no record can tell its folder from a copy.
//! That takes the inodes and times of files, which only this module compares.

use std::{
    fs::Metadata,
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    time::{SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

use crate::file_ops;

/// The verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastRun {
    pub(crate) end: RunEnd,
    pub(crate) pools: PoolOrigin,
    pub(crate) snapshot: SnapshotOrigin,
}

/// How the last run has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunEnd {
    /// There was none, or it has kept no record.
    Unknown,
    /// It has synced all data.
    Stopped,
    /// The kernel still has its unsynced writes.
    Crashed,
    /// The machine may have rebooted since its crash.
    PowerLost,
}

/// How the pools relate to those of the last run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PoolOrigin {
    /// There are none, and none are recorded.
    New,
    /// The recorded ones are gone.
    Missing,
    /// They are others than the recorded ones.
    Foreign,
    /// They are older than the recorded ones.
    Replaced,
    /// They are a copy, together with the record.
    Copied,
    /// They may have been overwritten in place. A change of their owner looks the same.
    Touched,
    Same,
}

impl PoolOrigin {
    pub(crate) fn contradicts_record(self) -> bool {
        matches!(self, Self::Foreign | Self::Replaced)
    }
}

/// How `dump.rdb` has come into the folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotOrigin {
    /// There is none, or the last run has written or seen it.
    Known,
    /// Somebody may have put it there. `chmod`, or a restore of the folder, would look the same.
    Doubtful,
    /// Somebody has put it there.
    Placed,
}

/// What a start finds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunEvidence {
    pub(crate) has_pools: bool,
    pub(crate) has_record: bool,
    /// The pools have another seed than the record, or an older version.
    pub(crate) contradicts_record: bool,
    pub(crate) has_other_seed: bool,
    /// `None` if the last run has kept no record.
    pub(crate) was_stopped: Option<bool>,
    pub(crate) has_rebooted: bool,
    pub(crate) pools: FileChange,
    /// That of the lock file, which shows what was done to the whole folder.
    pub(crate) folder: FileChange,
    /// That of `dump.rdb` since a clean stop.
    pub(crate) snapshot: FileChange,
    /// The last run has neither written nor seen the contents of `dump.rdb`.
    pub(crate) is_snapshot_new: bool,
    /// It may have, and the record of such files is lost.
    pub(crate) may_be_unrecorded: bool,
}

impl RunEvidence {
    pub(crate) fn judge(self) -> LastRun {
        let end = match self.was_stopped {
            None => RunEnd::Unknown,
            Some(true) => RunEnd::Stopped,
            Some(false) if self.has_rebooted => RunEnd::PowerLost,
            Some(false) => RunEnd::Crashed,
        };
        let pools = match self.pools {
            _ if !self.has_pools && self.has_record => PoolOrigin::Missing,
            _ if !self.has_pools => PoolOrigin::New,
            _ if self.has_other_seed => PoolOrigin::Foreign,
            _ if self.contradicts_record => PoolOrigin::Replaced,
            FileChange::OtherFile => PoolOrigin::Copied,
            FileChange::Attributes | FileChange::Contents => PoolOrigin::Touched,
            FileChange::None => PoolOrigin::Same,
        };
        let is_same_folder = self.folder <= FileChange::Attributes;
        let snapshot = match (self.is_snapshot_new, self.snapshot) {
            (_, FileChange::Contents | FileChange::OtherFile) if is_same_folder => {
                SnapshotOrigin::Placed
            }
            (true, _) if is_same_folder && !self.may_be_unrecorded => SnapshotOrigin::Placed,
            (true, _) => SnapshotOrigin::Doubtful,
            // `cp -p` onto an identical file changes only its attributes.
            (_, FileChange::Attributes) if self.folder == FileChange::None => {
                SnapshotOrigin::Doubtful
            }
            _ => SnapshotOrigin::Known,
        };
        LastRun { end, pools, snapshot }
    }
}

/// What has happened to a file, from least to most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileChange {
    #[default]
    None,
    /// As by `chown`, `chmod`, a new link, or a copy that keeps the modification time.
    Attributes,
    Contents,
    OtherFile,
}

/// A time of a file, in seconds and nanoseconds.
pub(crate) type FileTime = (i64, i64);

/// Distinguishes a file from a copy of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileId {
    pub(crate) inode: u64,
    /// File systems reuse the inode numbers of deleted files. Not all have this time.
    created: Option<SystemTime>,
}

/// The identity and the times of a file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileStamp {
    pub(crate) id: FileId,
    pub(crate) mtime: FileTime,
    /// No copy can keep it.
    pub(crate) ctime: FileTime,
}

impl FileStamp {
    pub(crate) fn of(file: &Metadata) -> Self {
        Self {
            id: FileId { inode: file.ino(), created: file.created().ok() },
            mtime: (file.mtime(), file.mtime_nsec()),
            ctime: (file.ctime(), file.ctime_nsec()),
        }
    }

    /// `None` if the file does not exist.
    pub(crate) fn read(path: &Path) -> io::Result<Option<Self>> {
        Ok(file_ops::retry(|| file_ops::metadata(path))?.as_ref().map(Self::of))
    }

    pub(crate) fn change_since(self, before: Option<Self>) -> FileChange {
        match before {
            // FUSE and FAT may give an untouched file another inode number.
            Some(before) if before.ctime == self.ctime => FileChange::None,
            Some(before) if self.is(before.id) && before.mtime == self.mtime => {
                FileChange::Attributes
            }
            Some(before) if self.is(before.id) => FileChange::Contents,
            _ => FileChange::OtherFile,
        }
    }

    /// Whether the file was in its place, as it is, before the other was written.
    pub(crate) fn is_older_than(self, other: Self) -> bool {
        self.ctime < other.mtime
    }

    /// The change of a file that the last run kept writing to. `ctimes` are the recorded and the
    /// present ctime of another file, which that run has written when it opened or closed this one.
    pub(crate) fn change_since_use(
        self,
        before: FileId,
        ctimes: (FileTime, FileTime),
    ) -> FileChange {
        match self.is(before) {
            true if ctimes.0 != ctimes.1 || self.ctime > self.mtime.max(ctimes.0) => {
                FileChange::Attributes
            }
            true => FileChange::None,
            false => FileChange::OtherFile,
        }
    }

    /// Whether the file may be a copy with an older modification time, or overwritten by one.
    pub(crate) fn may_be_restored(self) -> bool {
        self.id.created.is_none() || self.is_created_after(self.mtime)
    }

    /// Whether an older copy has replaced this file since the other, an original, was written.
    pub(crate) fn is_restored_since(self, other: Self) -> bool {
        !other.may_be_restored() && self.is_created_after(other.mtime) && self.mtime < other.mtime
    }

    pub(crate) fn is_created_after(self, time: FileTime) -> bool {
        let created = self.id.created.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        created.is_some_and(|at| (at.as_secs().cast_signed(), i64::from(at.subsec_nanos())) > time)
    }

    fn is(self, other: FileId) -> bool {
        self.id.inode == other.inode
            && self.id.created.zip(other.created).is_none_or(|(own, other)| own == other)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        FileChange::{Attributes, Contents, OtherFile},
        PoolOrigin::{Copied, Foreign, Missing, New, Replaced, Same, Touched},
        RunEnd::{Crashed, PowerLost, Stopped, Unknown},
        SnapshotOrigin::{Doubtful, Known, Placed},
        *,
    };

    type Row = (&'static str, fn(&mut RunEvidence), RunEnd, PoolOrigin, SnapshotOrigin);

    fn change_all(it: &mut RunEvidence, change: FileChange) {
        (it.pools, it.folder, it.snapshot) = (change, change, change);
    }

    #[rustfmt::skip]
    const ROWS: &[Row] = &[
        ("nothing", |_| {}, Stopped, Same, Known),
        ("a reboot", |it| it.has_rebooted = true, Stopped, Same, Known),
        ("a crash", |it| it.was_stopped = Some(false), Crashed, Same, Known),
        ("both", |it| (it.was_stopped, it.has_rebooted) = (Some(false), true),
            PowerLost, Same, Known),
        ("an older release", |it| it.was_stopped = None, Unknown, Same, Known),
        ("an empty folder", |it| *it = RunEvidence::default(), Unknown, New, Known),
        ("an unmounted volume", |it| it.has_pools = false, Stopped, Missing, Known),
        ("older pools", |it| (it.contradicts_record, it.pools) = (true, OtherFile),
            Stopped, Replaced, Known),
        ("another server's pools", |it| (it.contradicts_record, it.has_other_seed) = (true, true),
            Stopped, Foreign, Known),
        ("a copy of the folder", |it| change_all(it, OtherFile), Stopped, Copied, Known),
        ("cp -r onto the folder", |it| change_all(it, Contents), Stopped, Touched, Known),
        ("chown -R", |it| change_all(it, Attributes), Stopped, Touched, Known),
        ("mv onto dump.rdb", |it| it.snapshot = OtherFile, Stopped, Same, Placed),
        ("cp onto it", |it| it.snapshot = Contents, Stopped, Same, Placed),
        ("cp -p of the same file", |it| it.snapshot = Attributes, Stopped, Same, Doubtful),
        ("cp, and chown -R", |it| { change_all(it, Attributes); it.snapshot = Contents },
            Stopped, Touched, Placed),
        ("another dump.rdb, and a crash",
            |it| (it.is_snapshot_new, it.was_stopped) = (true, Some(false)),
            Crashed, Same, Placed),
        ("a lost record of files", |it| (it.is_snapshot_new, it.may_be_unrecorded) = (true, true),
            Stopped, Same, Doubtful),
        ("an archive beside a later dump.rdb",
            |it| { change_all(it, OtherFile); it.is_snapshot_new = true },
            Stopped, Copied, Doubtful),
    ];

    #[test]
    fn each_history_of_a_folder_gets_its_verdict() {
        // Each row says what has happened besides a clean stop.
        for &(name, change, end, pools, snapshot) in ROWS {
            let (has_pools, has_record, was_stopped) = (true, true, Some(true));
            let mut evidence =
                RunEvidence { has_pools, has_record, was_stopped, ..RunEvidence::default() };
            change(&mut evidence);
            assert_eq!(evidence.judge(), LastRun { end, pools, snapshot }, "{name}");
        }
    }
}
