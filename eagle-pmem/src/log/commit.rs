//! The commit path: computes checksums, collects the ranges written since the last commit, and
//! reports the position that they reach.
//!
//! A *commit* closes the changes since the previous one as a batch, to be persisted. The log's
//! *position* is a byte counter that every change increases. The *pool* is the file or memory that
//! holds the log, and an *extent* is its unit of allocation.

use super::{AppendCursor, AppendTarget, Log, RecordLocation};
use crate::domain::STREAMED_BYTES_MIN;
use crate::layout::{SUPERBLOCKS_BYTES, record_header};
use crate::offset::{LogPosition, PoolOffset};
use std::ops::Range;

/// The maximum amount of memory that one commit releases to the system: 16 pages, or about 5 us.
pub(super) const RELEASE_BYTES_MAX: u64 = 64 << 10;

/// The ranges to make durable, and the position that is then durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogCommit<'a> {
    /// The position that is durable once the ranges are: [`Log::next_commit_position`].
    pub position: LogPosition,
    /// The byte ranges of the pool written since the previous commit, in write order. With a file,
    /// they are whole pages in offset order.
    pub ranges: &'a [Range<u64>],
}

/// A commit whose write to the file is deferred.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeferredCommit {
    /// As in [`LogCommit`].
    pub position: LogPosition,
    /// Whether it survives a process crash as well as the earlier commits do: it is in the stage (a
    /// shared-memory buffer), or there is nothing to write.
    pub is_written: bool,
}

impl Log {
    /// The log's current position, including uncommitted changes.
    #[inline]
    pub const fn position(&self) -> LogPosition {
        self.position
    }

    /// The position that the next commit reaches. This is [`Log::position`], unless the header of a
    /// *run* (adjacent extents that hold one oversized record or group) is not synced yet: then it
    /// is the position at which that run was opened.
    #[inline]
    pub fn next_commit_position(&self) -> LogPosition {
        self.durability
            .as_ref()
            .map_or(self.position, |sync| sync.next_commit_position(self.position))
    }

    /// Ends a batch: starts to persist the bytes written since the last commit, and returns their
    /// ranges and the position that they reach. Also releases some memory of freed extents.
    ///
    /// # Panics
    /// Within an atomic group of records, which must not be partly committed.
    pub fn commit(&mut self) -> LogCommit<'_> {
        let (position, _) = self.end_batch(false);
        self.release_memory();
        LogCommit { position, ranges: &self.dirty_ranges }
    }

    /// Ends a batch like [`Log::commit`], for a caller that writes several commits at once: their
    /// ranges are collected for [`Log::begin_write`]. With `use_stage` and a [`crate::Stage`] that
    /// has space, the commit already survives a process crash when this returns. The caller calls
    /// [`Log::release_memory`] after one or more of these.
    ///
    /// # Panics
    /// As [`Log::commit`].
    #[inline]
    pub fn commit_without_write(&mut self, use_stage: bool) -> DeferredCommit {
        let (position, is_staged) = self.end_batch(use_stage);
        self.committed_position = position;
        self.unwritten_ranges.extend_from_slice(&self.dirty_ranges);
        DeferredCommit { position, is_written: is_staged || self.dirty_ranges.is_empty() }
    }

    /// Ends a batch, and copies it to the stage if requested and there is space. Returns the
    /// position that it reaches, and whether it was copied.
    fn end_batch(&mut self, use_stage: bool) -> (LogPosition, bool) {
        assert!(self.open_group.is_none(), "cannot commit within a group");
        // Frees the extents that have lost their readers.
        self.update_pins();
        self.pins.has_freed_in_batch = false;
        self.invalidate_freed_headers();
        self.mark_batch();
        // Tells a later recovery how far the log is synced.
        self.append_sync_marker();
        self.checksum_all();
        if std::mem::replace(&mut self.are_dirty_ranges_taken, true) {
            self.dirty_ranges.clear();
        }
        let is_staged = use_stage && self.copy_to_stage();
        self.begin_commit();
        let position = self.next_commit_position();
        if self.domain.is_dax() {
            self.commit_dax();
        }
        self.note_batch_commit();
        (position, is_staged)
    }

    /// The bytes of a committed range, to be written out.
    ///
    /// # Panics
    /// If the range exceeds the pool.
    pub fn bytes(&self, range: Range<u64>) -> &[u8] {
        self.mapping.bytes(range)
    }

    /// Releases some memory of freed extents to the system, and returns whether there was any.
    /// [`Log::commit`] does this; an idle shard without commits should call it too.
    pub fn release_memory(&mut self) -> bool {
        if self.release_freed_memory() {
            return true;
        }
        match self.extents.next_to_release(RELEASE_BYTES_MAX) {
            Some(range) => {
                let offset = (range.start - SUPERBLOCKS_BYTES as u64) % self.extents.extent_bytes();
                self.release_slice(range.start - offset, range);
                true
            }
            None => false,
        }
    }

    /// Sets how many free extents stay resident for reuse, up to the usual limit.
    pub fn set_resident_limit(&mut self, extents: usize) {
        self.extents.set_resident_limit(extents);
    }

    /// Makes [`Log::release_memory`] release all free extents, including those that would stay
    /// resident for reuse. Releases the unused rest of the open extents at once.
    pub fn start_memory_purge(&mut self) {
        self.extents.start_purge();
        if self.domain.is_dax() || self.open_group.is_some() {
            return;
        }
        for target in 0..self.append_cursors.len() {
            let cursor = &mut self.append_cursors[target];
            if !std::mem::replace(&mut cursor.is_rest_released, true) {
                cursor.prefaulted_to = u64::MAX;
                let rest = cursor.next..cursor.end;
                self.release_pages(rest);
            }
        }
    }

    /// Computes all pending checksums.
    ///
    /// # Panics
    /// Within a group, because it is not yet known whether another record follows its last one.
    pub(super) fn checksum_all(&mut self) {
        assert!(self.open_group.is_none(), "cannot compute checksums within a group");
        self.checksum_pending(AppendTarget::Appended);
        self.checksum_pending(AppendTarget::Compacted);
    }

    /// Computes the pending checksums of an open extent. This is batched, because reading a record
    /// right after appending it would stall the CPU while it is still storing those bytes.
    ///
    /// Within a group, another record of that group must follow.
    pub(super) fn checksum_pending(&mut self, target: AppendTarget) {
        if target == AppendTarget::Appended {
            self.open_batch();
        }
        let AppendCursor { next, checksummed_to, seed, .. } = self.append_cursors[target as usize];
        let mut at = checksummed_to;
        while at < next {
            let offset = PoolOffset::from_byte_offset(at);
            // An open extent is always in memory.
            let record = self.read_in_place(offset);
            let len = record.stored_bytes();
            if !record.is_crc_deferred() {
                self.write_checksum(RecordLocation { offset, seed }, len);
            }
            at += len as u64;
        }
        self.mark_checksummed(target);
    }

    /// Records that all records of an open extent have their checksums.
    #[inline]
    pub(super) fn mark_checksummed(&mut self, target: AppendTarget) {
        let cursor = &mut self.append_cursors[target as usize];
        let range = cursor.checksummed_to..cursor.next;
        if !range.is_empty() {
            cursor.checksummed_to = cursor.next;
            cursor.extend_fast_path(0, &self.mapping);
            self.mark_dirty(range);
            self.last_record_position = self.position;
        }
    }

    /// Whether a record has its checksum yet. It gets one at the commit, or once many more records
    /// were appended.
    #[inline(always)]
    pub(super) fn is_checksummed(&self, offset: PoolOffset) -> bool {
        let byte = offset.byte_offset();
        self.append_cursors.iter().all(|cursor| byte < cursor.checksummed_to || byte >= cursor.next)
    }

    #[inline(always)]
    pub(super) fn write_checksum(&mut self, location: RecordLocation, len: usize) {
        let bytes = self.mapping.bytes_mut(location.range(len));
        let (covered, seed) =
            (&bytes[record_header::KIND..], location.seed.for_record_at(location.offset));
        let checksum = if len >= STREAMED_BYTES_MIN && self.pmem_writes.has_streamed_lines() {
            let start = location.offset.byte_offset() + record_header::KIND as u64;
            self.pmem_writes.checksum(start, covered) ^ seed
        } else {
            self.hasher.checksum(covered, seed)
        };
        bytes[record_header::CRC..record_header::KIND].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Adds a byte range to the next commit.
    pub(super) fn mark_dirty(&mut self, range: Range<u64>) {
        if std::mem::replace(&mut self.are_dirty_ranges_taken, false) {
            self.dirty_ranges.clear();
        }
        match self.dirty_ranges.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.dirty_ranges.push(range),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogConfig, RecordError, RecordKind, RecordParts};

    fn log() -> Log {
        Log::anonymous(LogConfig { extent_bytes: 64 << 10, ..LogConfig::new(1, 4 << 20) }).unwrap()
    }

    fn append(log: &mut Log, len: usize) -> PoolOffset {
        log.append_with(&RecordParts::new(RecordKind::String, b"key", &[]), len, |value| {
            value.fill(1);
        })
    }

    #[test]
    fn a_commit_returns_the_ranges_written_since_the_last() {
        // The commits contain the header and the first record, then only the second record, then
        // nothing.
        let mut log = log();
        let first = append(&mut log, 11);
        let range = first.byte_offset()..first.byte_offset() + 24;
        let start = range.start - crate::layout::extent_header::BYTES as u64;
        let second = range.end..range.end + 16;
        assert_eq!(log.commit().ranges, std::slice::from_ref(&(start..range.end)));
        append(&mut log, 3);
        assert_eq!(log.commit().ranges, std::slice::from_ref(&second));
        assert_eq!(log.commit().ranges, []);
    }

    #[test]
    fn positions_rise_with_every_change() {
        // Each append, overwrite, change and delete gets a new position, so that a reply can wait
        // for exactly that change.
        let mut log = log();
        let mut last = log.position();
        let mut assert_advances = |log: &mut Log| {
            let position = log.commit().position;
            assert!(position > last);
            last = position;
        };
        let offset = log.append(&RecordParts {
            expiry: Some(1),
            ..RecordParts::new(RecordKind::String, b"key", &[b"value"])
        });
        assert_advances(&mut log);
        assert!(log.overwrite_value(offset, &[b"other"]));
        assert_advances(&mut log);
        assert!(log.change_value(offset, |value| value[0] = b'a'));
        assert_advances(&mut log);
        assert!(log.set_expiry(offset, 2));
        assert_advances(&mut log);
        log.delete(offset);
        assert_advances(&mut log);
        let before = log.position();
        assert_eq!(log.commit().position, before);
    }

    #[test]
    fn checksums_are_there_by_the_commit() {
        // They are computed earlier if much was appended. Until then, a record passes verification.
        let mut log = log();
        let first = append(&mut log, 1000);
        assert!(!log.is_checksummed(first));
        log.verify(first).unwrap();
        for _ in 0..200 {
            append(&mut log, 1000);
        }
        assert!(log.is_checksummed(first));
        let last = append(&mut log, 1000);
        log.commit();
        assert!(log.is_checksummed(last));
        log.check(|_| true).unwrap();
    }

    #[test]
    fn damage_is_found_and_moving_does_not_hide_it() {
        // After a bit flips in memory, the record's checksum is wrong by the same bits wherever it
        // is moved.
        for is_recoverable in [false, true] {
            let mut log =
                Log::anonymous(LogConfig { is_recoverable, ..LogConfig::new(1, 4 << 20) }).unwrap();
            let offset = append(&mut log, 1000);
            log.commit();
            log.mapping.bytes_mut(offset.byte_offset() + 500..offset.byte_offset() + 501)[0] ^= 4;
            assert!(matches!(log.verify(offset), Err(RecordError::Checksum { .. })));
            let moved = log.relocate(offset, 1).unwrap();
            let moved = log.relocate(moved, 1).unwrap();
            assert!(matches!(log.verify(moved), Err(RecordError::Checksum { .. })));
        }
    }

    #[test]
    fn a_purge_releases_the_rest_of_a_reused_extent() {
        // Its records stay, also the one that shares a page with the rest.
        let mut log = log();
        append(&mut log, 60_000);
        log.clear();
        let start = append(&mut log, 5000).byte_offset();
        log.commit();
        let stale = |log: &Log| log.bytes(start + 30_000..start + 30_001)[0];
        assert_eq!(stale(&log), 1);
        log.start_memory_purge();
        assert_eq!(stale(&log), 0);
        log.check(|_| true).unwrap();
    }

    #[test]
    fn freed_memory_is_released_slice_by_slice() {
        // After a clear, one commit per slice releases all but four extents to the system.
        let mut log = log();
        let offset = append(&mut log, 1000);
        for _ in 0..2000 {
            append(&mut log, 1000);
        }
        let before = log.usage();
        log.clear();
        assert_eq!((log.usage().extents, log.usage().bytes_live), (0, 0));
        assert_eq!(log.usage().extents_free_resident, before.extents);
        for _ in 0..before.extents {
            log.commit();
        }
        assert_eq!(log.usage().extents_free_resident, 4);
        assert!(!log.release_memory());
        let byte = log.mapping.bytes(offset.byte_offset() + 5..offset.byte_offset() + 6);
        assert_eq!(byte, [0], "the first extent freed is the first released");
    }
}
