//! Merged groups: consecutive commands of one batch share an atomic group, so that a record which
//! each of them changes is written once.
//!
//! ```text
//!  a group each   │ header 1 │ page A ║ header 2 │ page B ║ header 3 │ page A' ║
//!  merged         │ header 3 │ page A' │ page B ║
//! ```
//!
//! Recovery applies all of those commands or none. None is acknowledged before the commit.
//!
//! Invariants: only records without a checksum change, so no commit or snapshot has seen them. A
//! group is not resumed after any other change of the log, or after [`Log::keep_last_record`].

use super::{AppendTarget, Log, OpenGroup};
use crate::{layout::record_header, offset::PoolOffset, record::RecordParts};

impl Log {
    /// As [`Log::begin_unbounded_group`], but it resumes the previous such group if it can. The
    /// caller appends at most `bytes`.
    pub fn begin_merged_group(&mut self, bytes: usize) {
        if self.open_group.is_some() || !self.is_recoverable {
            return self.begin_unbounded_group();
        }
        if let Some((group, end)) = self.resumable.take()
            && end == self.position
            // A commit may end where a run was opened. It would acknowledge the earlier commands
            // while their group is incomplete.
            && self.fits_open_extent(bytes)
            && let Some(last) = group.last_record.filter(|last| !self.is_checksummed(*last))
        {
            *self.flags_mut(last) |= record_header::MORE_IN_GROUP;
            self.open_group = Some(group);
        } else {
            let merged_from = Some(self.append_cursors[AppendTarget::Appended as usize].next);
            self.open_group = Some(OpenGroup { merged_from, ..OpenGroup::new(self.position) });
        }
    }

    /// Replaces a record of the open merged group in place, if it has no checksum yet and the new
    /// one has the same stored size. Otherwise changes nothing and returns false. The new record
    /// keeps the old version, so replay must not depend on its order among those of other keys.
    #[inline]
    pub fn overwrite_in_group(&mut self, offset: PoolOffset, parts: &RecordParts<'_>) -> bool {
        let Some(OpenGroup { merged_from: Some(from), .. }) = self.open_group else { return false };
        // If the group started in another extent, it has all records of the open one.
        let cursor = &self.append_cursors[AppendTarget::Appended as usize];
        let pending = cursor.checksummed_to..cursor.next;
        let start =
            if (pending.start..=pending.end).contains(&from) { from } else { pending.start };
        let is_replaced = (start..pending.end).contains(&offset.byte_offset())
            && self.overwrite_in_place(offset, parts);
        if is_replaced {
            *self.flags_mut(offset) |= record_header::MORE_IN_GROUP;
        }
        is_replaced
    }
}
