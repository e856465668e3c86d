//! The SCAN cursor: a point in the order of hash positions.
//!
//! The table is ordered by *position*: the index of one of 256 sub-tables (*roots*), followed by
//! the key's hash. A cursor is the first [`CURSOR_BITS`] bits of a position; everything before it
//! has been visited. A call visits the entries of one *home* (the bucket that their positions map
//! to), including those that overflowed into other buckets, and returns the start of the next home.
//! Splits, merges and resizes move entries between buckets but never change their position. So an
//! entry that exists during the whole scan is visited: at most twice, if a bucket's range grew
//! during the scan.
//!
//! No state is kept between calls, and a client may send any number.

use super::hash::{BUCKET_SELECT_BITS, HashPosition};
use super::{Dash, EntryPos, HashedKey, IndexEntry};

/// Width of a cursor. That leaves 11 of the 53 bits that Redis clients support for the shard
/// number.
pub const CURSOR_BITS: u32 = 42;

/// The depth (prefix length in bits) of a segment, a group of buckets, from which a cursor could no
/// longer represent the end of a home bucket.
pub(super) const DEPTH_MAX: u8 = (CURSOR_BITS - BUCKET_SELECT_BITS) as u8;

/// The position at which a scan resumes. A scan is complete when it returns the start cursor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DashCursor(u64);

impl DashCursor {
    /// The initial cursor, which a finished scan also returns.
    pub const START: DashCursor = DashCursor(0);

    /// Converts a raw number; `None` if it is out of range.
    pub const fn from_raw(number: u64) -> Option<DashCursor> {
        if number >> CURSOR_BITS == 0 { Some(DashCursor(number)) } else { None }
    }

    /// Its number, below 2^[`CURSOR_BITS`].
    pub const fn raw(self) -> u64 {
        self.0
    }

    pub(super) const fn at(number: u64) -> DashCursor {
        DashCursor(number)
    }

    /// Whether a scan that has reached this cursor has visited the place of a key.
    #[must_use]
    pub fn has_passed(self, key: HashedKey) -> bool {
        key.position() < self.position()
    }

    fn position(self) -> HashPosition {
        HashPosition(self.0 << (u64::BITS - CURSOR_BITS))
    }
}

impl Dash {
    /// Visits the entries of the home bucket at `cursor` (often a few dozen, perhaps none) and
    /// returns the next cursor.
    pub fn scan(&self, cursor: DashCursor, emit: impl FnMut(IndexEntry, EntryPos)) -> DashCursor {
        let Some(position) = self.directories.next_initialized(cursor.position()) else {
            return DashCursor::START;
        };
        self.scan_home_bucket(position, emit).unwrap_or(DashCursor::START)
    }

    /// The same within one root. Returns `None` at the end of that root.
    pub(super) fn scan_within_root(
        &self,
        cursor: DashCursor,
        root: usize,
        emit: impl FnMut(IndexEntry, EntryPos),
    ) -> Option<DashCursor> {
        let position = self
            .directories
            .next_initialized(cursor.position())
            .filter(|next| next.root_index() == root)?;
        self.scan_home_bucket(position, emit).filter(|next| next.position().root_index() == root)
    }

    /// Visits a home bucket. Returns `None` if it is the last.
    fn scan_home_bucket(
        &self,
        position: HashPosition,
        mut emit: impl FnMut(IndexEntry, EntryPos),
    ) -> Option<DashCursor> {
        let id =
            self.directories.get(position).expect("an initialized root covers all its positions");
        let segment = &self.segments[id as usize];
        let home = segment.home(position);
        segment.entries_of_home(home, |(bucket, entry_index), entry| {
            emit(
                entry,
                EntryPos { segment: id, bucket: bucket as u32, entry_index: entry_index as u32 },
            );
        });
        segment.end_of_home(home).map(|end| DashCursor(end.0 >> (u64::BITS - CURSOR_BITS)))
    }
}
