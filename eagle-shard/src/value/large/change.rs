//! Writes to large strings, which are stored as a *head* record with the key and 64 KiB chunks. A
//! write replaces whole chunks or, if it is small, adds a *patch* record to a chunk.
//!
//! A *hole* is a chunk without a record, which reads as zeros. A *group* of records is atomic with
//! respect to a crash. Reserving log space may run compaction, which moves records, so a key is
//! looked up again afterwards.

use eagle_pmem::{
    CollectionId, PoolOffset, RecordEdit, RecordKind, RecordParts, layout::record_bytes_max,
};
use smallvec::SmallVec;

use super::{
    CHUNK_BYTES, CHUNK_KEY_BYTES, ChunkId, HEAD_VALUE_BYTES, HOLE, hash_chunk, id_of,
    large_string_bytes_max,
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::{FoundKey, NewValue, flush::LazyFreeItem},
    shard::Shard,
    value::{
        StringEncoding, ValueType,
        patch::{
            LEVELS, LevelOffsets,
            ranges::{PatchedChunk, apply},
        },
        string::splice_value,
    },
};

/// A removed string with more chunks and patches than this is freed in the background.
const INLINE_FREE_RECORDS_MAX: usize = 16;

/// The writes to one chunk.
struct ChunkWrite<'a> {
    /// The chunk's index.
    index: usize,
    /// Offsets in the chunk, and their new bytes.
    ranges: SmallVec<(usize, &'a [u8]), 2>,
    /// The level and the patch that hold the writes. `None` if the chunk is written whole.
    patch: Option<(usize, Vec<u8>)>,
}

impl ChunkWrite<'_> {
    /// Its maximum size in the log.
    fn bytes_max(&self) -> usize {
        record_bytes_max(
            CHUNK_KEY_BYTES,
            self.patch.as_ref().map_or(CHUNK_BYTES, |patch| patch.1.len()),
        )
    }
}

impl Shard {
    /// Whether any string is longer than one record.
    #[inline]
    #[must_use]
    pub fn has_large_strings(&self) -> bool {
        !self.large_strings.is_empty()
    }

    /// Stores a string that is too long for one record under a key.
    pub(crate) fn put_large_string(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        value: &[u8],
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        let count = value.len().div_ceil(CHUNK_BYTES);
        let bytes = large_string_bytes_max(key.bytes.len(), count);
        let may_have_moved = self.reserve_and_start_group(bytes, key.bytes.len())?;
        let old = if may_have_moved { old.map(|_| self.find_after_reserve(db, key)) } else { old };
        self.put_large_string_in_group(db, key, old, value, expiry);
        self.log.end_group();
        Ok(())
    }

    /// The same within a group whose space is reserved.
    pub(in crate::value) fn put_large_string_in_group(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        value: &[u8],
        expiry: Option<UnixMs>,
    ) {
        let id = self.add_large_string(value.len().div_ceil(CHUNK_BYTES));
        for (index, chunk) in value.chunks(CHUNK_BYTES).enumerate() {
            self.append_chunk(id, index, chunk);
        }
        self.put_string_head(db, key, old, id, value.len(), expiry);
    }

    /// Extends a string without a head by the chunks from `first` on. Zeros become holes.
    pub(crate) fn append_chunks(&mut self, id: CollectionId, first: usize, bytes: &[u8]) {
        self.large_strings.extend(id, first + bytes.len().div_ceil(CHUNK_BYTES));
        for (index, chunk) in (first..).zip(bytes.chunks(CHUNK_BYTES)) {
            if *chunk != super::ZEROS[..chunk.len()] {
                self.append_chunk(id, index, chunk);
            }
        }
    }

    /// Writes a chunk that does not exist yet.
    pub(in crate::value) fn append_chunk(&mut self, id: CollectionId, index: usize, chunk: &[u8]) {
        // In a memory-only log, the space of a dead chunk of the same length may have been kept.
        if let Some(offset) = self.reuse_chunk(id, index, chunk.len()) {
            let fill = |buffer: &mut [u8]| {
                buffer.copy_from_slice(chunk);
                chunk.len()
            };
            // SAFETY: a chunk is only reused if its extent has no reader.
            unsafe { self.log.fill_value(offset, fill) };
            return self.set_chunk(id, index, offset);
        }
        let key = (index as u32).to_le_bytes();
        let parts = RecordParts { id: Some(id), ..RecordParts::new(RecordKind::Chunk, &key, &[]) };
        let offset = if self.config.is_memory_only {
            let fill = |buffer: &mut [u8]| buffer.copy_from_slice(chunk);
            self.log.append_with_deferred_crc(&parts, chunk.len(), fill)
        } else {
            self.log.append(&RecordParts { value: &[chunk], ..parts })
        };
        self.set_chunk(id, index, offset);
    }

    /// Writes ranges of the string under a key, which then has the length `len`. A missing or
    /// shorter string is converted to chunks.
    pub(crate) fn splice_large_string(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        len: usize,
        ranges: &[(usize, &[u8])],
    ) -> Result<(), Error> {
        let id = old.filter(|found| found.value_type() == ValueType::LargeString);
        let id = id.map(|found| id_of(self.record(found)));
        let is_short = id.is_none() && old.is_some();
        let mut changes = split_by_chunk(ranges);
        if is_short && changes[0].index > 0 {
            changes.insert(0, ChunkWrite { index: 0, ranges: SmallVec::new(), patch: None });
        }
        for change in &mut changes {
            // A shorter string becomes the first chunk.
            if !is_short || change.index > 0 {
                let levels = match id {
                    Some(id) => self.large_strings.levels(id, change.index),
                    None => LevelOffsets::default(),
                };
                change.patch = self.build_range_patch(&levels, &change.ranges);
            }
        }
        let bytes_max = changes.iter().map(ChunkWrite::bytes_max).sum::<usize>()
            + record_bytes_max(key.bytes.len(), HEAD_VALUE_BYTES);
        let may_have_moved = self.reserve_and_start_group(bytes_max, key.bytes.len())?;
        let old = if may_have_moved { old.map(|_| self.find_after_reserve(db, key)) } else { old };
        let expiry = old.and_then(|found| self.expiry(found));
        let id = id.unwrap_or_else(|| self.add_large_string(0));
        self.large_strings.extend(id, len.div_ceil(CHUNK_BYTES));
        for ChunkWrite { index, ranges, patch } in &changes {
            match (patch, old.filter(|_| is_short && *index == 0)) {
                (Some((level, patch)), _) => {
                    self.append_patch(ChunkId { id, index: *index, level: *level }, patch);
                }
                (None, Some(found)) => {
                    let chunk = PatchedChunk(self.patch_stack(found)).merged_with(ranges);
                    self.append_chunk(id, 0, &chunk);
                }
                (None, None) => self.write_chunk(id, *index, ranges),
            }
        }
        self.put_string_head(db, key, old, id, len, expiry);
        self.log.end_group();
        Ok(())
    }

    /// Writes a patch of a chunk, and discards those of its level and above.
    fn append_patch(&mut self, chunk_id: ChunkId, patch: &[u8]) {
        let ChunkId { id, index, level } = chunk_id;
        let (number, value) = ((index as u32).to_le_bytes(), [patch]);
        let parts = RecordParts::new(RecordKind::Chunk, &number, &value);
        let offset = self.log.append(&RecordParts { id: Some(id), tag: level as u8, ..parts });
        let mut levels = self.large_strings.levels(id, index);
        for raw in levels.0[level..].iter_mut().filter(|raw| **raw != HOLE) {
            self.log.mark_dead(PoolOffset::from_raw(std::mem::replace(raw, HOLE)));
        }
        levels.0[level] = offset.raw();
        self.large_strings.update(chunk_id, &levels, hash_chunk(chunk_id, patch));
        self.count_patch(offset);
    }

    /// Writes ranges into a chunk. Its patches are merged in.
    fn write_chunk(&mut self, id: CollectionId, index: usize, ranges: &[(usize, &[u8])]) {
        let old = self.large_strings.levels(id, index);
        let chunk = PatchedChunk(old.read(&self.log, &[]));
        let (len, old_len, is_patched) =
            (chunk.len_with(ranges), chunk.len(), chunk.0.is_patched());
        if let Some(current) = old.get(0).filter(|_| !is_patched) {
            if len == old_len && self.log.change_value(current, |value| apply(ranges, value)) {
                return self.large_strings.strings[&id].invalidate_bit_count(index);
            }
            let number = (index as u32).to_le_bytes();
            let parts =
                RecordParts { id: Some(id), ..RecordParts::new(RecordKind::Chunk, &number, &[]) };
            let offset = self.log.append_from(current, &parts, len, |old, value| {
                splice_value(old, value, ranges);
            });
            self.set_chunk(id, index, offset);
        } else {
            let merged = chunk.merged_with(ranges);
            self.append_chunk(id, index, &merged);
        }
        self.stats.merged_patches += u64::from(is_patched);
        old.iter_from(0).for_each(|dead| self.log.mark_dead(dead));
    }

    /// Records a chunk that was written. It has no patches.
    pub(in crate::value) fn set_chunk(
        &mut self,
        id: CollectionId,
        index: usize,
        offset: PoolOffset,
    ) {
        let chunk_id = ChunkId::chunk(id, index);
        let is_recoverable = self.log.is_recoverable();
        let hash =
            if is_recoverable { hash_chunk(chunk_id, self.log.read(offset).value()) } else { 0 };
        self.large_strings.update(chunk_id, &LevelOffsets::default().with_top(0, offset), hash);
    }

    /// Adds a string of `count` chunks, all holes.
    pub(crate) fn add_large_string(&mut self, count: usize) -> CollectionId {
        let id = self.new_collection_id();
        self.large_strings.add(id, count);
        id
    }

    /// Writes the head record of a string whose chunks are written.
    pub(crate) fn put_string_head(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        id: CollectionId,
        len: usize,
        expiry: Option<UnixMs>,
    ) {
        let checksum = self.large_strings.checksum(id);
        let value: &[&[u8]] = &[&(len as u64).to_le_bytes(), &checksum.to_le_bytes()];
        let value_type = ValueType::LargeString;
        let new = NewValue {
            value_type,
            kind: RecordKind::Head,
            tag: StringEncoding::Raw as u8,
            expiry,
            id: Some(id),
            value,
        };
        let parts = self.record_parts(db, key, new);
        let is_same =
            |found: &FoundKey| found.value_type() == value_type && id_of(self.record(*found)) == id;
        if let Some(found) = old.filter(is_same) {
            if !self.log.overwrite(found.offset(), &parts) {
                let offset = self.log.append(&parts);
                self.log.mark_dead(found.offset());
                self.replace_offset(db, found, offset);
            }
            return;
        }
        let offset = self.log.append(&parts);
        self.link_record(db, key, old, offset, value_type, expiry);
    }

    /// Copies the chunks and patches of the string with this head under a new id. Their space must
    /// be reserved.
    pub(crate) fn copy_chunks(&mut self, head: PoolOffset) -> CollectionId {
        let source = id_of(self.log.read(head));
        let count = self.large_strings.chunks_of(source).len();
        let id = self.add_large_string(count);
        for index in 0..count {
            let mut copies = LevelOffsets::default();
            for chunk_id in (0..LEVELS).map(|level| ChunkId { id: source, index, level }) {
                let Some(offset) = self.large_strings.offset(chunk_id) else { continue };
                let copy = self
                    .log
                    .append_copy(offset, &RecordEdit { id: Some(id), ..RecordEdit::default() });
                copies = copies.with_top(chunk_id.level, copy);
                self.large_strings.update(
                    ChunkId { id, ..chunk_id },
                    &copies,
                    self.large_strings.chunk_hash(chunk_id),
                );
            }
        }
        id
    }

    /// The log space needed to copy the string with this head.
    pub(crate) fn large_string_copy_bytes(&self, head: PoolOffset, key_len: usize) -> usize {
        let records = self.large_strings.records_of(id_of(self.log.read(head)));
        let values = records.map(|offset| self.log.read(offset).value().len());
        values.map(|len| record_bytes_max(CHUNK_KEY_BYTES, len)).sum::<usize>()
            + record_bytes_max(key_len, HEAD_VALUE_BYTES)
    }

    /// Marks the records of a removed string as dead: immediately if they are few, otherwise in the
    /// background.
    #[cold]
    pub(crate) fn drop_large_string(&mut self, head: PoolOffset) {
        self.drop_chunks(id_of(self.log.read(head)));
    }

    /// The same for the string with this id.
    pub(crate) fn drop_chunks(&mut self, id: CollectionId) {
        let records = self.large_strings.remove(id);
        let is_cold =
            |raw: &u64| *raw != HOLE && self.log.try_read(PoolOffset::from_raw(*raw)).is_none();
        if records.len() > INLINE_FREE_RECORDS_MAX
            || self.log.has_cold_data() && records.iter().any(is_cold)
        {
            self.lazy_free.push(LazyFreeItem::RecordOffsets(records));
            return;
        }
        for raw in records.into_iter().filter(|raw| *raw != HOLE) {
            // Keeps its space for reuse, or marks it dead.
            self.recycle_chunk(PoolOffset::from_raw(raw));
        }
    }
}

/// Groups ascending ranges of a string by chunk.
fn split_by_chunk<'a>(ranges: &[(usize, &'a [u8])]) -> SmallVec<ChunkWrite<'a>, 2> {
    let mut changes: SmallVec<ChunkWrite<'a>, 2> = SmallVec::new();
    for &(mut at, mut rest) in ranges {
        while !rest.is_empty() {
            let (index, within) = (at / CHUNK_BYTES, at % CHUNK_BYTES);
            let (bytes, tail) = rest.split_at(rest.len().min(CHUNK_BYTES - within));
            match changes.last_mut().filter(|change| change.index == index) {
                Some(change) => change.ranges.push((within, bytes)),
                None => {
                    let ranges = SmallVec::from_iter([(within, bytes)]);
                    changes.push(ChunkWrite { index, ranges, patch: None });
                }
            }
            (at, rest) = (at + bytes.len(), tail);
        }
    }
    changes
}
