//! Writes to large strings, which are stored as a *head* record with the key and 64 KiB chunks. A
//! write replaces whole chunks or, if it is small, only a chunk's *patch* record of recent changes.
//!
//! A *hole* is a chunk without a record, which reads as zeros. A *group* of records is atomic with
//! respect to a crash. Reserving log space may run compaction, which moves records, so a key is
//! looked up again afterwards.

use eagle_pmem::{
    CollectionId, PoolOffset, RecordEdit, RecordKind, RecordParts, layout::record_bytes_max,
};
use smallvec::SmallVec;

use super::{
    CHUNK_BYTES, CHUNK_KEY_BYTES, ChunkId, HEAD_VALUE_BYTES, HOLE, PATCH_TAG, hash_chunk, id_of,
    large_string_bytes_max,
    patch::{ChunkPatch, apply},
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::{FoundKey, NewValue, flush::LazyFreeItem},
    shard::Shard,
    value::{StringEncoding, ValueType, string::splice_value},
};

/// A removed string with more chunks and patches than this is freed in the background.
const INLINE_FREE_RECORDS_MAX: usize = 16;

/// The writes to one chunk.
struct ChunkWrite<'a> {
    /// The chunk's index.
    index: usize,
    /// Offsets in the chunk, and their new bytes.
    ranges: SmallVec<[(usize, &'a [u8]); 2]>,
    /// The new patch that holds the writes. `None` if the chunk is written whole.
    patch: Option<Vec<u8>>,
}

impl ChunkWrite<'_> {
    /// Its maximum size in the log.
    fn bytes_max(&self) -> usize {
        record_bytes_max(CHUNK_KEY_BYTES, self.patch.as_ref().map_or(CHUNK_BYTES, Vec::len))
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
        let may_have_moved = self.reserve_and_start_group(bytes)?;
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

    /// Writes a chunk that does not exist yet.
    pub(in crate::value) fn append_chunk(&mut self, id: CollectionId, index: usize, chunk: &[u8]) {
        // In a memory-only log, the space of a dead chunk of the same length may have been kept.
        if let Some(offset) = self.reuse_chunk(id, index, chunk.len()) {
            self.log.fill_value(offset, |buffer| {
                buffer.copy_from_slice(chunk);
                chunk.len()
            });
            return self.set_chunk(id, index, offset);
        }
        let key = (index as u32).to_le_bytes();
        let parts = RecordParts { id: Some(id), ..RecordParts::new(RecordKind::Chunk, &key, &[]) };
        let offset = self
            .log
            .append_with_deferred_crc(&parts, chunk.len(), |buffer| buffer.copy_from_slice(chunk));
        self.set_chunk(id, index, offset);
    }

    /// Writes ranges of the string under a key, which then has the length `len`. A missing or
    /// single-record string is converted to chunks.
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
        let is_single_record = id.is_none() && old.is_some();
        let mut changes = split_by_chunk(ranges);
        if is_single_record && changes[0].index > 0 {
            changes.insert(0, ChunkWrite { index: 0, ranges: SmallVec::new(), patch: None });
        }
        for change in &mut changes {
            // The string's single record becomes its first chunk.
            let is_converted = is_single_record && change.index == 0;
            change.patch = if is_converted { None } else { self.build_patch(id, change) };
        }
        let bytes_max = changes.iter().map(ChunkWrite::bytes_max).sum::<usize>()
            + record_bytes_max(key.bytes.len(), HEAD_VALUE_BYTES);
        let may_have_moved = self.reserve_and_start_group(bytes_max)?;
        let old = if may_have_moved { old.map(|_| self.find_after_reserve(db, key)) } else { old };
        let expiry = old.and_then(|found| self.expiry(found));
        let id = id.unwrap_or_else(|| self.add_large_string(0));
        self.large_strings.extend(id, len.div_ceil(CHUNK_BYTES));
        let single_record = old.filter(|_| is_single_record).map(FoundKey::offset);
        for change in &changes {
            match &change.patch {
                Some(patch) => self.append_patch(id, change.index, patch),
                None => {
                    let source = single_record.filter(|_| change.index == 0);
                    self.write_chunk(id, change.index, source, &change.ranges);
                }
            }
        }
        self.put_string_head(db, key, old, id, len, expiry);
        self.log.end_group();
        Ok(())
    }

    /// The patch that applies a change to a chunk of an existing or new string. `None` if the chunk
    /// must be written whole.
    fn build_patch(&self, id: Option<CollectionId>, change: &ChunkWrite<'_>) -> Option<Vec<u8>> {
        if self.config.is_memory_only {
            return None;
        }
        let value = |chunk_id| Some(self.log.read(self.large_strings.offset(chunk_id)?).value());
        let chunk = id.and_then(|id| value(ChunkId::chunk(id, change.index)));
        let patch = id.and_then(|id| value(ChunkId::patch(id, change.index)));
        patch
            .map_or(ChunkPatch::NONE, ChunkPatch::new)
            .with_changes(chunk.unwrap_or_default(), &change.ranges)
    }

    /// Writes the patch of a chunk, replacing the previous one.
    fn append_patch(&mut self, id: CollectionId, index: usize, patch: &[u8]) {
        let (chunk_id, number) = (ChunkId::patch(id, index), (index as u32).to_le_bytes());
        let (id, value): (_, &[&[u8]]) = (Some(id), &[patch]);
        let parts = RecordParts {
            id,
            tag: PATCH_TAG,
            ..RecordParts::new(RecordKind::Chunk, &number, value)
        };
        let offset = self.log.append(&parts);
        if let Some(before) = self.large_strings.set(chunk_id, offset, hash_chunk(chunk_id, patch))
        {
            self.log.mark_dead(before);
        }
        self.stats.patches += 1;
    }

    /// Writes ranges into a chunk, based on `source` if given and otherwise on its current
    /// contents. Its patch is merged in.
    fn write_chunk(
        &mut self,
        id: CollectionId,
        index: usize,
        source: Option<PoolOffset>,
        ranges: &[(usize, &[u8])],
    ) {
        let current = self.large_strings.offset(ChunkId::chunk(id, index));
        let end = ranges.last().map_or(0, |(at, bytes)| at + bytes.len());
        let ranges = || ranges.iter().copied();
        if let Some(offset) = current
            && self.log.read(offset).value().len() >= end
            && self.log.change_value(offset, |value| apply(ranges(), 0, value))
        {
            return;
        }
        let patch = self.large_strings.take_patch(id, index);
        let merged = patch.map(|patch| self.log.read(patch).value().to_vec());
        let merged = merged.as_deref().map_or(ChunkPatch::NONE, ChunkPatch::new);
        let number = (index as u32).to_le_bytes();
        let parts =
            RecordParts { id: Some(id), ..RecordParts::new(RecordKind::Chunk, &number, &[]) };
        let source = source.or(current);
        let source_len = source.map_or(0, |source| self.log.read(source).value().len());
        let len = end.max(merged.end()).max(source_len);
        let change = |value: &mut [u8]| apply(merged.ranges().chain(ranges()), 0, value);
        let offset = match source {
            Some(source) => self.log.append_from(source, &parts, len, |old, value| {
                splice_value(old, value, &[]);
                change(value);
            }),
            None => self.log.append_with(&parts, len, |value| {
                value.fill(0);
                change(value);
            }),
        };
        self.set_chunk(id, index, offset);
        self.stats.merged_patches += u64::from(patch.is_some());
        current.into_iter().chain(patch).for_each(|dead| self.log.mark_dead(dead));
    }

    /// Records a chunk that was written.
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
        self.large_strings.set(chunk_id, offset, hash);
    }

    /// Adds a string of `count` chunks, all holes.
    pub(in crate::value) fn add_large_string(&mut self, count: usize) -> CollectionId {
        let id = self.new_collection_id();
        self.large_strings.add(id, count);
        id
    }

    /// Writes the head record of a string whose chunks are written.
    pub(in crate::value) fn put_string_head(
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
            for chunk_id in [ChunkId::chunk(source, index), ChunkId::patch(source, index)] {
                let Some(offset) = self.large_strings.offset(chunk_id) else { continue };
                let copy = self
                    .log
                    .append_copy(offset, &RecordEdit { id: Some(id), ..RecordEdit::default() });
                self.large_strings.set(
                    ChunkId { id, ..chunk_id },
                    copy,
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
    pub(in crate::value) fn drop_chunks(&mut self, id: CollectionId) {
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
fn split_by_chunk<'a>(ranges: &[(usize, &'a [u8])]) -> SmallVec<[ChunkWrite<'a>; 2]> {
    let mut changes: SmallVec<[ChunkWrite<'a>; 2]> = SmallVec::new();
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
