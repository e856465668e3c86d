//! The tail of a log, in a form that stays meaningful across restarts. A caller that remembers a
//! durable tail can detect after a recovery that the pool is an older copy. One that remembers a
//! [`LogMark`] can find the records that were written after it.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation, and its *sequence* is the number that it gets each time it is opened. A record's
//! *version* is its number in the order of appends. An *appended* extent holds new records, as
//! opposed to those that compaction moved.

use super::{AppendTarget, ExtentWalk, Log};
use crate::extent::{Extent, ExtentId, ExtentState};
use crate::layout::ExtentKind;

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
        self.keep_last_record();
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

/// A point in a log, which stays meaningful across restarts. Its numbers are opaque.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogMark(pub [u64; 12]);

/// The number of bytes before a mark that identify the log's history.
const ANCHOR_BYTES: u64 = 4096;

impl Log {
    /// Marks the end of the log. `None` within a group.
    pub fn mark(&self) -> Option<LogMark> {
        if self.open_group.is_some() {
            return None;
        }
        self.keep_last_record();
        // Each place is an extent, its sequence and an offset. No extent has the sequence 0.
        let place = |id: ExtentId, at| [u64::from(id.raw()), self.extents.get(id).sequence, at];
        let [appended, compacted] = self
            .append_cursors
            .map(|open| if open.is_closed() { [0; 3] } else { place(open.extent, open.next) });
        let open = &self.append_cursors[AppendTarget::Appended as usize];
        let anchor = if open.is_closed() {
            let sealed =
                self.extents.iter().filter(|(_, found)| found.state == ExtentState::Sealed);
            let newest = sealed.max_by_key(|(_, extent)| extent.sequence);
            newest.map_or([0; 3], |(id, _)| place(id, self.extents.records_end(id)))
        } else {
            place(open.extent, open.checksummed_to)
        };
        let count = self.extents.iter().count() as u64;
        let totals =
            [self.extents.next_sequence(), count, self.anchor_checksum(anchor).unwrap_or(0)];
        [totals, anchor, appended, compacted].as_flattened().try_into().ok().map(LogMark)
    }

    /// A walk from a place of a mark. `None` if its extent was freed, or ends before it.
    fn walk_from(&self, [index, sequence, offset]: [u64; 3]) -> Option<ExtentWalk> {
        let is_same = |(id, extent): &(ExtentId, &Extent)| {
            (u64::from(id.raw()), extent.sequence) == (index, sequence)
        };
        let (id, _) = self.extents.iter().find(is_same)?;
        let records = self.extents.records_start(id)..=self.extents.records_end(id);
        records.contains(&offset).then(|| ExtentWalk { next_offset: offset, ..self.start_walk(id) })
    }

    fn anchor_checksum(&self, anchor: [u64; 3]) -> Option<u64> {
        let ExtentWalk { extent, next_offset: end, .. } = self.walk_from(anchor)?;
        let start = self.extents.records_start(extent).max(end.saturating_sub(ANCHOR_BYTES));
        Some(u64::from(crc32fast::hash(self.try_bytes(start..end)?)))
    }

    /// Walks that show every key or element that was written or deleted after a durable mark, and
    /// perhaps others. The versions that they report are meaningless. `is_just_recovered` means
    /// that no extent was opened since the recovery.
    ///
    /// The flag tells whether the log still has all records after the mark. If not, the walks may
    /// omit a key or element that was both created and deleted since.
    ///
    /// `None` if the log has another history, or if compaction may have dropped a tombstone.
    pub fn walks_since(
        &self,
        mark: &LogMark,
        is_just_recovered: bool,
    ) -> Option<(Vec<ExtentWalk>, bool)> {
        let (&[[next_sequence, count, checksum], anchor, appended, compacted], []) =
            mark.0.as_chunks()
        else {
            return None;
        };
        if self.anchor_checksum(anchor) != Some(checksum) {
            return None;
        }
        let newer = || self.extents.iter().filter(|(_, extent)| extent.sequence >= next_sequence);
        let opened = (self.recovered_tail.sequence_max + 1).saturating_sub(next_sequence);
        let has_all_newer = is_just_recovered && newer().count() as u64 == opened;
        // Otherwise the tombstones of older records are still needed, and compaction has kept them.
        let has_all_older = (self.extents.iter().count() - newer().count()) as u64 == count;
        if !has_all_newer && !has_all_older {
            return None;
        }
        let is_wanted = |kind| kind != ExtentKind::Compacted || !has_all_newer;
        let wanted = newer().filter(|(_, extent)| is_wanted(extent.kind));
        let mut walks: Vec<ExtentWalk> = wanted.map(|(id, _)| self.start_walk(id)).collect();
        for (place, kind) in [(appended, ExtentKind::Appended), (compacted, ExtentKind::Compacted)]
        {
            if place != [0; 3] && is_wanted(kind) {
                walks.push(self.walk_from(place)?);
            }
        }
        let has_no_gap = next_sequence + newer().count() as u64 == self.extents.next_sequence();
        Some((walks, has_all_newer || has_no_gap))
    }
}
