//! Writes to large strings: whole chunks, or only patches for small changes.

use eagle_pmem::{CollectionId, Edit, Kind, PoolOffset, RecordParts, layout::record_bytes_max};
use smallvec::SmallVec;

use super::{
    CHUNK_BYTES, CHUNK_KEY_BYTES, ChunkPlace, HEAD_BYTES, HOLE, PATCH, id_of, large_bytes_max,
    patch::{Patch, apply},
    stamp_of,
};
use crate::{
    call::{DbId, Key, UnixMs},
    error::Error,
    keyspace::{Found, NewValue, flush::Dead},
    shard::Shard,
    value::{Encoding, Form, string::splice_value},
};

/// A removed string with more chunks and patches than this is freed in the background.
const DROPPED_AT_ONCE_MAX: usize = 16;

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
        !self.large.is_empty()
    }

    /// Stores a string that is too long for one record under a key.
    pub(crate) fn put_large(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        value: &[u8],
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        let count = value.len().div_ceil(CHUNK_BYTES);
        let bytes = large_bytes_max(key.bytes.len(), count);
        let moved = self.begin_group_with_room(bytes)?;
        let old = if moved { old.map(|_| self.find_again(db, key)) } else { old };
        self.put_large_of_group(db, key, old, value, expiry);
        self.log.end_group();
        Ok(())
    }

    /// The same within a group whose space is reserved.
    pub(in crate::value) fn put_large_of_group(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        value: &[u8],
        expiry: Option<UnixMs>,
    ) {
        let id = self.add_large(value.len().div_ceil(CHUNK_BYTES));
        for (index, chunk) in value.chunks(CHUNK_BYTES).enumerate() {
            self.append_chunk(id, index, chunk);
        }
        self.put_head(db, key, old, id, value.len(), expiry);
    }

    /// Writes a chunk that does not exist yet.
    pub(in crate::value) fn append_chunk(&mut self, id: CollectionId, index: usize, chunk: &[u8]) {
        if let Some(offset) = self.reuse_chunk(id, index, chunk.len()) {
            self.log.fill_value(offset, |place| {
                place.copy_from_slice(chunk);
                chunk.len()
            });
            return self.set_chunk(id, index, offset);
        }
        let key = (index as u32).to_le_bytes();
        let parts = RecordParts { id: Some(id), ..RecordParts::new(Kind::Chunk, &key, &[]) };
        let offset =
            self.log.append_long(&parts, chunk.len(), |place| place.copy_from_slice(chunk));
        self.set_chunk(id, index, offset);
    }

    /// Writes ranges of the string under a key, which then has the length `len`. A missing or
    /// single-record string is converted to chunks.
    pub(crate) fn splice_large(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        len: usize,
        ranges: &[(usize, &[u8])],
    ) -> Result<(), Error> {
        let id = old.filter(|found| found.form() == Form::LargeString);
        let id = id.map(|found| id_of(self.record(found)));
        let is_small = id.is_none() && old.is_some();
        let mut changes = by_chunks(ranges);
        if is_small && changes[0].index > 0 {
            changes.insert(0, ChunkWrite { index: 0, ranges: SmallVec::new(), patch: None });
        }
        for change in &mut changes {
            // The string's single record becomes its first chunk.
            let is_made = is_small && change.index == 0;
            change.patch = if is_made { None } else { self.patch_with(id, change) };
        }
        let room = changes.iter().map(ChunkWrite::bytes_max).sum::<usize>()
            + record_bytes_max(key.bytes.len(), HEAD_BYTES);
        let moved = self.begin_group_with_room(room)?;
        let old = if moved { old.map(|_| self.find_again(db, key)) } else { old };
        let expiry = old.and_then(|found| self.expiry(found));
        let id = id.unwrap_or_else(|| self.add_large(0));
        self.large.extend(id, len.div_ceil(CHUNK_BYTES));
        let small = old.filter(|_| is_small).map(Found::offset);
        for change in &changes {
            match &change.patch {
                Some(patch) => self.append_patch(id, change.index, patch),
                None => {
                    let source = small.filter(|_| change.index == 0);
                    self.write_chunk(id, change.index, source, &change.ranges);
                }
            }
        }
        self.put_head(db, key, old, id, len, expiry);
        self.log.end_group();
        Ok(())
    }

    /// The patch that applies a change to a chunk of an existing or new string. `None` if the chunk
    /// must be written whole.
    fn patch_with(&self, id: Option<CollectionId>, change: &ChunkWrite<'_>) -> Option<Vec<u8>> {
        if self.config.in_place {
            return None;
        }
        let value = |place| Some(self.log.read(self.large.offset(place)?).value());
        let chunk = id.and_then(|id| value(ChunkPlace::chunk(id, change.index)));
        let patch = id.and_then(|id| value(ChunkPlace::patch(id, change.index)));
        patch.map_or(Patch::NONE, Patch::new).with(chunk.unwrap_or_default(), &change.ranges)
    }

    /// Writes the patch of a chunk, replacing the previous one.
    fn append_patch(&mut self, id: CollectionId, index: usize, patch: &[u8]) {
        let (place, number) = (ChunkPlace::patch(id, index), (index as u32).to_le_bytes());
        let (id, value): (_, &[&[u8]]) = (Some(id), &[patch]);
        let parts = RecordParts { id, tag: PATCH, ..RecordParts::new(Kind::Chunk, &number, value) };
        let offset = self.log.append(&parts);
        if let Some(before) = self.large.set(place, offset, stamp_of(place, patch)) {
            self.log.kill(before);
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
        let current = self.large.offset(ChunkPlace::chunk(id, index));
        let end = ranges.last().map_or(0, |(at, bytes)| at + bytes.len());
        let ranges = || ranges.iter().copied();
        if let Some(offset) = current
            && self.log.read(offset).value().len() >= end
            && self.log.change_value(offset, |value| apply(ranges(), 0, value))
        {
            return;
        }
        let patch = self.large.take_patch(id, index);
        let folded = patch.map(|patch| self.log.read(patch).value().to_vec());
        let folded = folded.as_deref().map_or(Patch::NONE, Patch::new);
        let number = (index as u32).to_le_bytes();
        let parts = RecordParts { id: Some(id), ..RecordParts::new(Kind::Chunk, &number, &[]) };
        let source = source.or(current);
        let source_len = source.map_or(0, |source| self.log.read(source).value().len());
        let len = end.max(folded.end()).max(source_len);
        let change = |value: &mut [u8]| apply(folded.ranges().chain(ranges()), 0, value);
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
        self.stats.folded += u64::from(patch.is_some());
        current.into_iter().chain(patch).for_each(|dead| self.log.kill(dead));
    }

    /// Records a chunk that was written.
    pub(in crate::value) fn set_chunk(
        &mut self,
        id: CollectionId,
        index: usize,
        offset: PoolOffset,
    ) {
        let place = ChunkPlace::chunk(id, index);
        let is_replayed = self.log.is_replayed();
        let stamp = if is_replayed { stamp_of(place, self.log.read(offset).value()) } else { 0 };
        self.large.set(place, offset, stamp);
    }

    /// Adds a string of `count` chunks, all holes.
    pub(in crate::value) fn add_large(&mut self, count: usize) -> CollectionId {
        let id = self.new_id();
        self.large.add(id, count);
        id
    }

    /// Writes the head record of a string whose chunks are written.
    pub(in crate::value) fn put_head(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        id: CollectionId,
        len: usize,
        expiry: Option<UnixMs>,
    ) {
        let sum = self.large.sum(id);
        let value: &[&[u8]] = &[&(len as u64).to_le_bytes(), &sum.to_le_bytes()];
        let form = Form::LargeString;
        let new = NewValue {
            form,
            kind: Kind::Head,
            tag: Encoding::Raw as u8,
            expiry,
            id: Some(id),
            value,
        };
        let parts = self.parts(db, key, new);
        let is_same = |found: &Found| found.form() == form && id_of(self.record(*found)) == id;
        if let Some(found) = old.filter(is_same) {
            if !self.log.overwrite(found.offset(), &parts) {
                let offset = self.log.append(&parts);
                self.log.kill(found.offset());
                self.replace_offset(db, found, offset);
            }
            return;
        }
        let offset = self.log.append(&parts);
        self.point(db, key, old, offset, form, expiry);
    }

    /// Copies the chunks and patches of the string with this head under a new id. Their space must
    /// be reserved.
    pub(crate) fn copy_chunks(&mut self, head: PoolOffset) -> CollectionId {
        let source = id_of(self.log.read(head));
        let count = self.large.chunks_of(source).len();
        let id = self.add_large(count);
        for index in 0..count {
            for place in [ChunkPlace::chunk(source, index), ChunkPlace::patch(source, index)] {
                let Some(offset) = self.large.offset(place) else { continue };
                let copy = self.log.append_copy(offset, &Edit { id: Some(id), ..Edit::default() });
                self.large.set(ChunkPlace { id, ..place }, copy, self.large.stamp(place));
            }
        }
        id
    }

    /// The log space needed to copy the string with this head.
    pub(crate) fn copy_bytes(&self, head: PoolOffset, key_len: usize) -> usize {
        let records = self.large.records_of(id_of(self.log.read(head)));
        let values = records.map(|offset| self.log.read(offset).value().len());
        values.map(|len| record_bytes_max(CHUNK_KEY_BYTES, len)).sum::<usize>()
            + record_bytes_max(key_len, HEAD_BYTES)
    }

    /// Marks the records of a removed string as dead: immediately if they are few, otherwise in the
    /// background.
    #[cold]
    pub(crate) fn drop_large(&mut self, head: PoolOffset) {
        self.drop_chunks(id_of(self.log.read(head)));
    }

    /// The same for the string with this id.
    pub(in crate::value) fn drop_chunks(&mut self, id: CollectionId) {
        let records = self.large.remove(id);
        if records.len() > DROPPED_AT_ONCE_MAX {
            self.flushed.push(Dead::Chunks(records));
            return;
        }
        for raw in records.into_iter().filter(|raw| *raw != HOLE) {
            self.spare_chunk(PoolOffset::from_raw(raw));
        }
    }
}

/// Groups ascending ranges of a string by chunk.
fn by_chunks<'a>(ranges: &[(usize, &'a [u8])]) -> SmallVec<[ChunkWrite<'a>; 2]> {
    let mut changes: SmallVec<[ChunkWrite<'a>; 2]> = SmallVec::new();
    for &(mut at, mut rest) in ranges {
        while !rest.is_empty() {
            let (index, within) = (at / CHUNK_BYTES, at % CHUNK_BYTES);
            let (bytes, behind) = rest.split_at(rest.len().min(CHUNK_BYTES - within));
            match changes.last_mut().filter(|change| change.index == index) {
                Some(change) => change.ranges.push((within, bytes)),
                None => {
                    let ranges = SmallVec::from_iter([(within, bytes)]);
                    changes.push(ChunkWrite { index, ranges, patch: None });
                }
            }
            (at, rest) = (at + bytes.len(), behind);
        }
    }
    changes
}
