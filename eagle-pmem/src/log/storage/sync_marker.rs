//! Sync markers: records that say how far the log was synced. A recovery takes invalid data before
//! that point for damage, and after it for an unfinished write.
//!
//! A marker can only follow its sync. It is part of the next commit, or in a pause of the writes it
//! gets a commit of its own ([`Log::record_sync`]). The sync of a marker alone needs no other.

use crate::layout::meta;
use crate::log::{AppendTarget, Log};
use crate::record::{RecordKind, RecordParts};
use crate::sync::SYNC_POINT_BYTES;

fn marker_parts<'a>(value: &'a [&'a [u8]]) -> RecordParts<'a> {
    RecordParts { tag: meta::SYNC_MARKER, ..RecordParts::new(RecordKind::Meta, &[], value) }
}

fn marker_bytes() -> usize {
    marker_parts(&[&[0; SYNC_POINT_BYTES]]).bytes()
}

impl Log {
    /// Whether records may be synced although no synced marker says so.
    pub fn has_unrecorded_sync(&self) -> bool {
        self.lacks_sync_marker() || self.has_unsynced_marker()
    }

    /// Whether that marker exists, and is the only record that a sync would make durable.
    pub fn wants_sync_for_marker(&self) -> bool {
        self.has_unsynced_marker() && self.last_record_position <= self.synced_position()
    }

    fn has_unsynced_marker(&self) -> bool {
        self.durability.as_ref().is_some_and(|sync| sync.marker_end > sync.synced_to)
    }

    fn lacks_sync_marker(&self) -> bool {
        self.durability
            .as_ref()
            .is_some_and(|sync| sync.recorded_to < sync.synced_to.min(self.last_record_position))
    }

    /// Appends a marker if synced records lack one, which makes a commit due. Returns whether it
    /// has: it may need a new extent, and leaves the space for deletes alone.
    pub fn record_sync(&mut self) -> bool {
        let may_append = self.lacks_sync_marker()
            && self.is_recovered()
            && self.open_group.is_none()
            && (self.fits_open_extent(marker_bytes())
                || !self.is_nearly_full() && self.reserve(marker_bytes()).is_ok());
        if may_append {
            self.write_sync_marker();
        }
        may_append
    }

    /// Appends a marker if the sync progress has changed, and the open extent has space.
    pub(in crate::log) fn append_sync_marker(&mut self) {
        if self.durability.as_ref().is_some_and(|sync| !sync.is_sync_marker_current)
            && self.append_cursors[AppendTarget::Appended as usize].remaining()
                >= marker_bytes() as u64
        {
            self.write_sync_marker();
        }
    }

    fn write_sync_marker(&mut self) {
        let Some(bytes) = self.durability.as_ref().map(|sync| sync.synced.to_bytes()) else {
            return;
        };
        // The marker must not count as the last record.
        self.checksum_pending(AppendTarget::Appended);
        let last_record_position = self.last_record_position;
        self.append_internal(&marker_parts(&[&bytes]));
        self.checksum_pending(AppendTarget::Appended);
        self.last_record_position = last_record_position;
        let is_needed = self.lacks_sync_marker();
        if let Some(sync) = &mut self.durability {
            (sync.is_sync_marker_current, sync.recorded_to) = (true, sync.synced_to);
            if is_needed {
                sync.marker_end = self.position;
            }
        }
    }
}
