//! The tail of a log, in a form that stays meaningful across restarts. A caller that remembers a
//! durable tail can detect after a recovery that the pool is an older copy.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation, and its *sequence* is the number that it gets each time it is opened. A record's
//! *version* is its number in the order of appends. An *appended* extent holds new records, as
//! opposed to those that compaction moved.

use super::{AppendTarget, Log};

/// Identifies the record that was appended last.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogTail {
    /// The sequence of its extent.
    pub sequence: u64,
    /// Its version.
    pub version: u64,
}

/// The end of the log that a recovery found.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecoveredTail {
    /// The highest sequence in any header, including those of free extents.
    pub(super) sequence_max: u64,
    /// The highest sequence of an appended extent that was in use.
    pub(super) sequence_appended: u64,
    pub(super) version: u64,
}

impl RecoveredTail {
    /// Whether the pool ends before a tail that it previously had.
    pub const fn is_before(self, tail: LogTail) -> bool {
        // An extent's versions are lost when it is freed, but its sequence is not.
        let was_freed =
            self.sequence_max >= tail.sequence && self.sequence_appended < tail.sequence;
        self.version < tail.version && !was_freed
    }
}

impl Log {
    /// The tail, which is durable once [`Log::position`] is. `None` if no extent is open for
    /// appending.
    #[inline]
    pub fn tail(&self) -> Option<LogTail> {
        let open = &self.append_cursors[AppendTarget::Appended as usize];
        if open.is_closed() {
            return None;
        }
        let extent = self.extents.get(open.extent);
        let version = extent.version_base + extent.record_count - 1;
        Some(LogTail { sequence: extent.sequence, version })
    }

    /// The end of the log that the recovery found.
    pub const fn recovered_tail(&self) -> RecoveredTail {
        self.recovered_tail
    }
}
