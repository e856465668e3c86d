//! The append path: allocates space for a record and writes it there. Its checksum is added by the
//! commit.
//!
//! An *extent* is the log's unit of allocation; it is *sealed* once it takes no more records. A
//! *run* is several adjacent extents under one header. A *commit* closes the changes since the
//! previous one as a batch, to be persisted. A *recoverable* log is one that is replayed after a
//! restart, rather than purely in memory.

use super::{AppendCursor, AppendTarget, Log, RecordLocation};
use crate::domain::StreamedLines;
use crate::extent::{ExtentId, ExtentState};
use crate::layout::{ExtentKind, RECORD_ALIGN, SEAL_BYTES, record_header};
use crate::offset::{CollectionId, PoolOffset};
use crate::record::{Record, RecordKind, RecordLayout, RecordParts};

/// The unused end of a sealed extent stays resident up to this fraction of an extent. Less is not
/// worth a system call.
const UNUSED_END_DIVISOR: u64 = 16;

/// The fields to change in a copy of a record. `None` leaves a field unchanged.
#[derive(Clone, Copy, Debug, Default)]
pub struct RecordEdit<'a> {
    /// A new key.
    pub key: Option<&'a [u8]>,
    /// A new database.
    pub db: Option<u16>,
    /// A new expiry, or none.
    pub expiry: Option<Option<u64>>,
    /// A new collection.
    pub id: Option<CollectionId>,
}

impl Log {
    /// Appends a record and returns its offset.
    ///
    /// # Panics
    /// If no space was reserved, or a field exceeds its limit.
    #[inline]
    pub fn append(&mut self, parts: &RecordParts<'_>) -> PoolOffset {
        let layout = RecordLayout::of(parts, parts.value_len(), None);
        if self.domain.streams(layout.len) {
            return self.append_streamed(parts);
        }
        self.append_with_layout(parts, layout, |value| copy_pieces(parts.value, value))
    }

    /// The same with non-temporal stores for the long pieces of the value.
    #[inline(never)]
    fn append_streamed(&mut self, parts: &RecordParts<'_>) -> PoolOffset {
        let (layout, mut address) = (RecordLayout::of(parts, parts.value_len(), None), 0);
        let offset =
            self.append_with_layout(parts, layout, |value| address = value.as_ptr().addr());
        let mut at = (address - self.mapping.base().addr()) as u64;
        for piece in parts.value {
            let target = self.mapping.bytes_mut(at..at + piece.len() as u64);
            let lines = StreamedLines::copy(piece, target, self.domain.streams(piece.len()));
            self.add_streamed(lines);
            at += piece.len() as u64;
        }
        offset
    }

    /// Appends a record whose value of `value_len` bytes is written in place by `fill`, which
    /// starts from arbitrary bytes. `parts.value` must be empty.
    ///
    /// # Panics
    /// As [`Log::append`].
    #[inline]
    pub fn append_with(
        &mut self,
        parts: &RecordParts<'_>,
        value_len: usize,
        fill: impl FnOnce(&mut [u8]),
    ) -> PoolOffset {
        debug_assert!(parts.value.is_empty(), "the value is filled in, not given");
        self.append_with_layout(parts, RecordLayout::of(parts, value_len, None), fill)
    }

    /// The same for a long value. If the log is not recoverable, the checksum is deferred until the
    /// scrub (the background checksum verification) first reads the record. Most long values die
    /// before that, and the checksum would cost a tenth of the time to receive them.
    ///
    /// # Panics
    /// As [`Log::append`].
    pub fn append_with_deferred_crc(
        &mut self,
        parts: &RecordParts<'_>,
        value_len: usize,
        fill: impl FnOnce(&mut [u8]),
    ) -> PoolOffset {
        let offset = self.append_with(parts, value_len, fill);
        if !self.is_recoverable {
            *self.flags_mut(offset) |= record_header::DEFERRED_CRC;
        }
        offset
    }

    /// Appends a record that is derived from an existing one, which is unchanged. `fill` gets the
    /// source and the buffer for the new value of `value_len` bytes. `parts.value` must be empty.
    ///
    /// # Panics
    /// As [`Log::append`].
    pub fn append_from(
        &mut self,
        source: PoolOffset,
        parts: &RecordParts<'_>,
        value_len: usize,
        fill: impl FnOnce(Record<'_>, &mut [u8]),
    ) -> PoolOffset {
        debug_assert!(parts.value.is_empty(), "the value is filled in, not given");
        let layout = RecordLayout::of(parts, value_len, None);
        let location = self.allocate_record(AppendTarget::Appended, layout.len);
        let (source, bytes) = self.record_and_buffer(source, location.offset, layout.len);
        fill(source, layout.write(parts, bytes));
        self.finish_append(location.offset)
    }

    /// Appends a copy of a record with some fields changed. The source is unchanged.
    ///
    /// # Panics
    /// As [`Log::append`]. Reserving [`crate::layout::record_bytes_max`] of the key and value is
    /// enough.
    pub fn append_copy(&mut self, source: PoolOffset, edit: &RecordEdit<'_>) -> PoolOffset {
        let record = self.read(source);
        let layout = RecordLayout::of(&edit.apply(record.parts()), record.value().len(), None);
        let streams = self.domain.streams(record.value().len());
        let location = self.allocate_record(AppendTarget::Appended, layout.len);
        let (record, bytes) = self.record_and_buffer(source, location.offset, layout.len);
        let value = layout.write(&edit.apply(record.parts()), bytes);
        let lines = StreamedLines::copy(record.value(), value, streams);
        self.add_streamed(lines);
        self.finish_append(location.offset)
    }

    /// Marks a record dead that was deleted, expired or evicted without a replacement. A
    /// recoverable log first gets a tombstone.
    ///
    /// # Panics
    /// If the log is recoverable and [`Log::delete_bytes`] were not reserved.
    pub fn delete(&mut self, offset: PoolOffset) {
        if self.is_recoverable {
            self.append_tombstone(offset);
        } else {
            self.position.advance(RECORD_ALIGN as u64);
        }
        self.mark_dead(offset);
    }

    /// Appends a tombstone that the caller built, for records of its choice. Those must be marked
    /// dead before the next commit.
    ///
    /// # Panics
    /// As [`Log::append`], or if it is not a tombstone.
    pub fn append_custom_tombstone(&mut self, parts: &RecordParts<'_>) -> PoolOffset {
        assert_eq!(parts.kind, RecordKind::Tombstone);
        let offset = self.append(parts);
        self.count_tombstone(&self.location_of(offset), parts.bytes(), None);
        offset
    }

    /// Appends the tombstone of a record. It stays live until it is known to be unneeded.
    fn append_tombstone(&mut self, offset: PoolOffset) {
        if let Some(prefix) = self.cached_prefix(offset).map(|copy| copy.as_bytes().to_vec()) {
            let prefix = Record::parse_unverified(&prefix).expect("a prefix is a record");
            self.append_custom_tombstone(&tombstone_of(prefix));
            return;
        }
        let layout = RecordLayout::of(&tombstone_of(self.read(offset)), 0, None);
        let location = self.allocate_record(AppendTarget::Appended, layout.len);
        let (record, bytes) = self.record_and_buffer(offset, location.offset, layout.len);
        layout.write(&tombstone_of(record), bytes);
        self.count_tombstone(&location, layout.len, None);
        self.finish_append(location.offset);
    }

    #[inline(always)]
    fn append_with_layout(
        &mut self,
        parts: &RecordParts<'_>,
        layout: RecordLayout,
        fill: impl FnOnce(&mut [u8]),
    ) -> PoolOffset {
        let location = self.allocate_record(AppendTarget::Appended, layout.len);
        fill(layout.write(parts, self.mapping.bytes_mut(location.range(layout.len))));
        self.finish_append(location.offset)
    }

    /// Borrows the record at `source`, together with `len` writable bytes elsewhere.
    pub(super) fn record_and_buffer(
        &mut self,
        source: PoolOffset,
        to: PoolOffset,
        len: usize,
    ) -> (Record<'_>, &mut [u8]) {
        let to = to.byte_offset()..to.byte_offset() + len as u64;
        if let Some(copy) = self.cached_copy(source).map(|copy| copy.as_bytes().as_ptr()) {
            // SAFETY: the copy is a complete record outside the mapping, and stays in the cache
            // while `self` is borrowed.
            let record = unsafe { Record::from_ptr_unchecked(copy, usize::MAX) };
            return (record, self.mapping.bytes_mut(to));
        }
        let source_len = self.read(source).stored_bytes() as u64;
        let (bytes, to) = self
            .mapping
            .source_and_target(source.byte_offset()..source.byte_offset() + source_len, to);
        // SAFETY: `bytes` is a complete record, and stays borrowed.
        (unsafe { Record::from_ptr_unchecked(bytes.as_ptr(), bytes.len()) }, to)
    }

    /// Allocates the next `len` bytes of the open extent of `target` (new records, or those that
    /// compaction moves), and counts it as live.
    #[inline(always)]
    pub(super) fn allocate_record(&mut self, target: AppendTarget, len: usize) -> RecordLocation {
        if len as u64 > self.append_cursors[target as usize].fast_bytes() {
            self.allocate_slow(target, len as u64);
        }
        let len = len as u64;
        let cursor = &mut self.append_cursors[target as usize];
        let location =
            RecordLocation { offset: PoolOffset::from_byte_offset(cursor.next), seed: cursor.seed };
        cursor.next += len;
        let extent = self.extents.get_mut(cursor.extent);
        extent.used_bytes += len;
        extent.live_bytes += len;
        extent.record_count += 1;
        self.bytes_used += len;
        self.bytes_live += len;
        self.position.advance(len);
        location
    }

    /// The slow path of an allocation: computes the pending checksums, or opens a new extent or
    /// run.
    #[cold]
    #[inline(never)]
    fn allocate_slow(&mut self, target: AppendTarget, len: u64) {
        if len <= self.append_cursors[target as usize].remaining() {
            self.checksum_pending(target);
            self.append_cursors[target as usize].extend_fast_path(len, &self.mapping);
            return;
        }
        let is_bounded = self.open_group.is_some_and(|group| group.is_bounded)
            && target == AppendTarget::Appended;
        assert!(!is_bounded, "a group exceeds its declared size");
        self.open_next_extent(target, len);
    }

    /// Seals the open extent and opens the next one, or a run of adjacent extents if one cannot
    /// hold `len` bytes of records.
    pub(super) fn open_next_extent(&mut self, target: AppendTarget, len: u64) {
        self.seal_extent(target);
        let room = if target == AppendTarget::Appended { self.batch_mark_room } else { 0 };
        let count = self.extents.run_len_for(len + room);
        let kind = match target {
            AppendTarget::Compacted => ExtentKind::Compacted,
            AppendTarget::Appended if count > 1 => ExtentKind::Oversized,
            AppendTarget::Appended => ExtentKind::Appended,
        };
        // The header records how far the log is synced and safe from transaction rollback.
        let synced = self.synced_and_stable();
        let resident_before = self.extents.bytes_free_resident();
        let opened = self.extents.open(count, kind, self.next_version, &synced);
        let id = opened.expect("space is reserved before it is used");
        // Clears the dead-record bitmaps left by a run's later extents that were freed before its
        // first.
        self.dead_bitmaps.clear_extents(id.raw()..id.raw() + count);
        self.extents.get_mut(id).index_size_hint = self.index_size_hint;
        self.begin_use(&(id.raw()..id.raw() + count));
        self.map_extents_for_appends(&(id.raw()..id.raw() + count));
        self.mapping.include_in_dumps(
            self.extents.start_offset(id) + u64::from(count) * self.extents.extent_bytes(),
        );
        if target == AppendTarget::Appended {
            if !self.domain.is_dax() {
                self.extents.get_mut(id).previous_appended = self.last_appended;
            }
            self.last_appended = (self.extents.get(id).sequence, id.raw());
            self.forget_listed_dependencies();
        }
        self.write_header(id);
        self.defer_run_body_write(id);
        self.queue_for_eviction(id);
        let next = self.extents.records_start(id);
        // A small log stays small in memory.
        let prefaults = self.extents.in_use() > self.append_cursors.len()
            && self.extents.bytes_free_resident() == resident_before
            && !self.domain.is_dax()
            && !self.file_mapped.contains(id.raw());
        let has_pages = prefaults && count == 1 && self.reuse_freed_pages(id.raw());
        let cursor = &mut self.append_cursors[target as usize];
        *cursor = AppendCursor {
            next,
            fast_path_end: next,
            end: self.extents.records_limit(id) - room,
            checksummed_to: next,
            prefaulted_to: if prefaults && !has_pages { next } else { u64::MAX },
            is_rest_released: false,
            seed: self.extents.get(id).seed,
            extent: id,
        };
        cursor.extend_fast_path(len, &self.mapping);
    }

    pub(super) fn write_header(&mut self, id: ExtentId) {
        let header = self.extents.header(id).to_bytes();
        let start = self.extents.start_offset(id);
        if self.domain.is_dax() {
            return self.write_header_dax(start, &header);
        }
        let range = start..start + header.len() as u64;
        self.mapping.bytes_mut(range.clone()).copy_from_slice(&header);
        self.mark_dirty(range);
    }

    /// Seals the open extent, if there is one, and frees it if it has no live records.
    pub(super) fn seal_extent(&mut self, target: AppendTarget) {
        if target == AppendTarget::Appended {
            self.mark_batch();
        }
        self.checksum_pending(target);
        self.write_seal(target);
        let cursor =
            std::mem::replace(&mut self.append_cursors[target as usize], AppendCursor::CLOSED);
        if cursor.is_closed() {
            return;
        }
        // Makes a commit and a sync due, without which the extent could not be compacted.
        self.position.advance(RECORD_ALIGN as u64);
        let extent = self.extents.get_mut(cursor.extent);
        extent.state = ExtentState::Sealed;
        if target == AppendTarget::Appended {
            self.next_version = extent.version_base + extent.record_count;
        }
        if extent.live_bytes == 0 {
            self.free_extent(cursor.extent);
        } else {
            self.release_unused_end(cursor.extent);
        }
    }

    /// Releases the memory after an extent's seal, which [`Log::memory_bytes`] does not count. With
    /// long records, that is up to half of the extent.
    fn release_unused_end(&mut self, id: ExtentId) {
        let [start, end] = [self.extents.records_end(id), self.extents.records_limit(id)]
            .map(|offset| offset + SEAL_BYTES as u64);
        if end - start > self.extents.extent_bytes() / UNUSED_END_DIVISOR && !self.domain.is_dax() {
            self.release_pages(start..end);
        }
    }

    #[inline(always)]
    fn finish_append(&mut self, offset: PoolOffset) -> PoolOffset {
        if self.open_group.is_some() {
            self.add_to_group(offset);
        }
        offset
    }
}

impl RecordEdit<'_> {
    fn apply<'r>(&'r self, parts: RecordParts<'r>) -> RecordParts<'r> {
        RecordParts {
            key: self.key.unwrap_or(parts.key),
            db: self.db.unwrap_or(parts.db),
            expiry: self.expiry.unwrap_or(parts.expiry),
            id: self.id.or(parts.id),
            ..parts
        }
    }
}

/// The tombstone that keeps a record dead.
fn tombstone_of(record: Record<'_>) -> RecordParts<'_> {
    RecordParts {
        db: record.db(),
        id: record.id(),
        tag: record.kind() as u8,
        ..RecordParts::new(RecordKind::Tombstone, record.key(), &[])
    }
}

/// Concatenates the slices into `buffer`, which must have exactly their total length.
#[inline(always)]
pub(super) fn copy_pieces(pieces: &[&[u8]], buffer: &mut [u8]) {
    let mut at = 0;
    for piece in pieces {
        buffer[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    }
}
