//! Large strings: a *head* record with the key, and a vector of chunk records. A change rewrites a
//! chunk instead of the string, and a small change only writes a *patch* of that chunk
//! ([`patch`]). The tag of a record is its level, which is 0 for a chunk.
//!
//! ```text
//!  index entry ─▶ head record: key, id, length, sum LargeStrings: id ─▶ [offset, offset, 0, offset, ...]
//!                                                                          │       │     hole: 64 KiB of zeros
//!                 chunk record: id, index, bytes ◀─────────────────────────┘       ▼
//!                 patch record: id, index, ranges of bytes ◀──────── [0, offset, ...] for each level
//! ```
//!
//! The head holds the length and a *checksum* over the hashes of all chunks and patches. So a
//! record lost to corruption is detected, and a string is never served with an older chunk or zeros
//! in its place. (With a non-persistent log the checksum is 0.)
//!
//! A chunk record holds at most [`CHUNK_BYTES`]; missing bytes and missing chunks read as zeros. So
//! a string that `SETRANGE` extends to 512 MB takes one record. The head is last in its atomic
//! group of records, and makes the chunks valid after a crash. An id is never reused: an
//! overwritten string gets a new one.
//!
//! Invariant: each string in the table has a head in the index or the lazy-free queue (removed data
//! that is freed in the background), or is still being received ([`super::incoming`]) or imported.

mod change;
mod pieces;

use std::{cell::RefCell, convert::Infallible};

use eagle_pmem::{
    CheckpointBlocks, CollectionId, Log, PoolOffset, Record, RecordKind, layout::record_bytes_max,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    by_id::IdMap,
    patch::{self, LEVELS, LevelOffsets},
    spare::SpareChunk,
    string::StringEncoding,
};
use crate::persistence::checkpoint::{BLOCKS_STRING, CheckpointCut, u64s_to_bytes};

pub(crate) use pieces::{ChunkedSlice, ZEROS, is_hole};

/// Bytes of a chunk.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

/// The length of a chunk record's key, which is its index.
pub(super) const CHUNK_KEY_BYTES: usize = 4;

/// No record: the chunk is all zeros, or it has no patch.
const HOLE: u64 = 0;

/// The hard limit on a string's length in bytes, whatever the configuration. It bounds the chunk
/// table.
pub(crate) const LARGE_STRING_BYTES_MAX: usize = 64 << 30;
const CHUNKS_MAX: usize = LARGE_STRING_BYTES_MAX / CHUNK_BYTES;

/// The length of a head's value: length and checksum.
pub(crate) const HEAD_VALUE_BYTES: usize = 16;

/// Identifies a chunk or chunk patch of a large string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkId {
    pub(crate) id: CollectionId,
    /// The index of the chunk.
    pub(crate) index: usize,
    /// 0 for the chunk itself, or the level of its patch.
    pub(crate) level: usize,
}

impl ChunkId {
    pub(crate) const fn chunk(id: CollectionId, index: usize) -> Self {
        Self { id, index, level: 0 }
    }

    /// The chunk id stored in a record.
    pub(crate) fn from_record(record: Record<'_>) -> Option<Self> {
        let index = u32::from_le_bytes(record.key().try_into().ok()?) as usize;
        Some(Self { id: record.id()?, index, level: record.tag().into() })
    }
}

/// The record offsets of a string's chunks, or of their patches of one level.
#[derive(Clone, Debug, Default)]
struct ChunkTable {
    /// By chunk index; [`HOLE`] where there is none.
    offsets: Vec<u64>,
    /// The hash of each one's content and index; 0 for holes, and with a non-persistent log.
    hashes: Vec<u64>,
}

impl ChunkTable {
    fn extend(&mut self, count: usize) {
        if self.offsets.is_empty() {
            // Zeros from the allocator take no memory until they are touched.
            (self.offsets, self.hashes) = (vec![HOLE; count], vec![0; count]);
        } else if count > self.offsets.len() {
            self.offsets.resize(count, HOLE);
            self.hashes.resize(count, 0);
        }
    }

    fn get(&self, index: usize) -> Option<PoolOffset> {
        let raw = self.offsets.get(index).copied().filter(|raw| *raw != HOLE);
        raw.map(PoolOffset::from_raw)
    }

    fn checksum(&self) -> u64 {
        self.hashes.iter().fold(0, |checksum, hash| checksum ^ hash)
    }
}

/// The records of one string.
#[derive(Debug, Default)]
struct LargeString {
    /// By level. That of a patch level ends with the last chunk that ever had such a patch.
    tables: Vec<ChunkTable>,
    /// The XOR of all hashes.
    checksum: u64,
    /// The last checkpoint that it was written into.
    last_checkpoint: u32,
    /// The set bits of each chunk that a bitmap command has read whole since its last change.
    bit_counts: RefCell<Vec<Option<u32>>>,
}

impl LargeString {
    /// The records of a chunk.
    #[inline]
    fn levels(&self, index: usize) -> LevelOffsets {
        let mut levels = LevelOffsets::default();
        for (offset, table) in levels.0.iter_mut().zip(&self.tables) {
            *offset = table.offsets.get(index).copied().unwrap_or(HOLE);
        }
        levels
    }

    /// The table of a level, which is added if needed.
    fn table_mut(&mut self, level: usize) -> &mut ChunkTable {
        self.tables.resize_with(self.tables.len().max(level + 1), ChunkTable::default);
        &mut self.tables[level]
    }

    fn set(&mut self, (index, level): (usize, usize), raw_offset: u64, hash: u64) {
        self.invalidate_bit_count(index);
        let table = self.table_mut(level);
        table.extend(index + 1);
        table.offsets[index] = raw_offset;
        self.checksum ^= hash ^ std::mem::replace(&mut table.hashes[index], hash);
    }

    fn invalidate_bit_count(&self, index: usize) {
        if let Some(count) = self.bit_counts.borrow_mut().get_mut(index) {
            *count = None;
        }
    }

    /// The number of slots in its tables. Their headers count as slots of the same size.
    fn slots(&self) -> usize {
        self.tables
            .iter()
            .map(|table| table.offsets.len() + size_of::<ChunkTable>() / size_of::<[u64; 2]>())
            .sum()
    }

    /// The offsets of its records.
    fn records(&self) -> impl Iterator<Item = PoolOffset> {
        let all = self.tables.iter().flat_map(|table| &table.offsets);
        all.filter(|raw| **raw != HOLE).map(|raw| PoolOffset::from_raw(*raw))
    }

    /// Writes its checkpoint blocks.
    fn write_blocks<E>(
        &self,
        id: CollectionId,
        mut write: impl FnMut(u8, &[&[u8]]) -> Result<(), E>,
    ) -> Result<(), E> {
        let id = id.raw().to_le_bytes();
        for (block, table) in BLOCKS_STRING.into_iter().zip(&self.tables) {
            if block == BLOCKS_STRING[0] || !table.offsets.is_empty() {
                let (offsets, hashes) = (&table.offsets, &table.hashes);
                write(block, &[&id, &u64s_to_bytes(offsets), &u64s_to_bytes(hashes)])?;
            }
        }
        Ok(())
    }
}

/// The hash of a chunk's or patch's content and index; never 0.
fn hash_chunk(chunk_id: ChunkId, content: &[u8]) -> u64 {
    let seed = chunk_id.index as u64 | (chunk_id.level as u64) << u32::BITS;
    xxh3_64_with_seed(content, seed) | 1
}

/// The large strings of a shard, by id.
#[derive(Debug, Default)]
pub(crate) struct LargeStrings {
    strings: IdMap<LargeString>,
    /// The number of table slots of all strings.
    slots: usize,
    /// The most slots that one string has had since there were none.
    slots_max: usize,
    /// The number of strings without a head record yet: see [`super::incoming`].
    pub(crate) incoming_count: usize,
    /// Dead chunks whose space is kept for reuse: see [`super::spare`].
    pub(super) spare_chunks: Vec<SpareChunk>,
    /// The *checkpoint* (saved copy of the index) in progress, and the blocks written early for it.
    /// A string's part of it is its *image*.
    checkpoint: Option<CheckpointCut>,
    blocks: CheckpointBlocks,
}

impl LargeStrings {
    /// Memory of the table in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let entry = size_of::<(CollectionId, LargeString)>() + 1;
        self.strings.capacity() * entry + self.slots * 2 * size_of::<u64>()
    }

    /// An upper bound on the length of each string.
    pub(crate) fn len_max(&self) -> usize {
        self.slots_max.min(self.slots) * CHUNK_BYTES
    }

    /// Whether there are no large strings.
    pub(crate) fn is_empty(&self) -> bool {
        self.strings.is_empty()
    }

    /// Starts a checkpoint. Each existing string is written in its current state, by
    /// [`LargeStrings::write_image`] or just before it changes. Returns their ids.
    pub(crate) fn start_image(&mut self, checkpoint: CheckpointCut) -> Vec<CollectionId> {
        self.checkpoint = Some(checkpoint);
        self.strings.keys().copied().collect()
    }

    /// Writes a string if it still exists and was not written yet. Also moves the blocks written
    /// early to `to`.
    pub(crate) fn write_image(&mut self, id: CollectionId, to: &mut CheckpointBlocks) {
        if self.strings.contains_key(&id) {
            self.save_image_before_change(id);
        }
        to.append(&mut self.blocks);
    }

    /// Ends a completed or aborted checkpoint.
    pub(crate) fn end_image(&mut self, to: &mut CheckpointBlocks) {
        self.checkpoint = None;
        to.append(&mut self.blocks);
    }

    /// Must be called before a string is changed or removed.
    #[inline]
    fn save_image_before_change(&mut self, id: CollectionId) {
        let Some(checkpoint) =
            self.checkpoint.filter(|checkpoint| id.raw() <= checkpoint.collection_id_max)
        else {
            return;
        };
        let string = self.strings.get_mut(&id).expect("a string that changes is there");
        if string.last_checkpoint != checkpoint.number {
            string.last_checkpoint = checkpoint.number;
            let blocks = &mut self.blocks;
            let Ok(()) = string.write_blocks(id, |kind, payload| {
                blocks.add_block(kind, payload);
                Ok::<_, Infallible>(())
            });
        }
    }

    /// Applies `change` to a string.
    fn change<T>(&mut self, id: CollectionId, change: impl FnOnce(&mut LargeString) -> T) -> T {
        self.save_image_before_change(id);
        let string = self.strings.get_mut(&id).expect("a live record has a string");
        let before = string.slots();
        let changed = change(string);
        self.slots_max = string.slots().max(if self.slots == 0 { 0 } else { self.slots_max });
        self.slots = self.slots + string.slots() - before;
        changed
    }

    /// All records of chunks and patches, spare ones too.
    pub(crate) fn records(&self) -> impl Iterator<Item = PoolOffset> {
        let owned = self.strings.values().flat_map(LargeString::records);
        owned.chain(self.spare_chunks.iter().map(|spare| spare.offset))
    }

    /// Gives a view the current offsets of the string with this head.
    pub(crate) fn share_with(&self, view: &mut Self, head: Record<'_>) {
        let tables = self.strings[&id_of(head)].tables.clone();
        view.strings.insert(id_of(head), LargeString { tables, ..LargeString::default() });
    }

    /// How many strings should have a head.
    pub(crate) fn head_count(&self) -> usize {
        self.strings.len() - self.incoming_count
    }

    /// Whether a record is the head of an existing string.
    pub(crate) fn has_head(&self, record: Record<'_>) -> bool {
        record.kind() == RecordKind::Head
            && super::large_collection_id(record).is_none()
            && record.id().is_some_and(|id| self.strings.contains_key(&id))
    }

    /// Whether any string is being received.
    pub(crate) fn has_partly_received(&self) -> bool {
        self.incoming_count > 0
    }

    /// The offsets of a string's chunks. They have no patches while it is being received.
    pub(super) fn chunks_of(&self, id: CollectionId) -> &[u64] {
        &self.strings[&id].tables[0].offsets
    }

    /// The string with this head.
    pub(crate) fn chunked_slice<'a>(&'a self, log: &'a Log, head: Record<'a>) -> ChunkedSlice<'a> {
        ChunkedSlice::of_large(log, &self.strings[&id_of(head)], len_of(head))
    }

    /// Bytes of the records of the string with this head, and of their tables.
    pub(crate) fn memory_usage(&self, log: &Log, head: Record<'_>) -> usize {
        let string = &self.strings[&id_of(head)];
        let bytes_of = |table: &ChunkTable, unknown: usize| -> usize {
            let records = (0..table.offsets.len()).filter_map(|index| table.get(index));
            records
                .map(|offset| log.try_read(offset).map_or(unknown, |record| record.stored_bytes()))
                .sum()
        };
        // A chunk that is only on disk counts as full, and such a patch as empty.
        let patches: usize = string.tables[1..].iter().map(|table| bytes_of(table, 0)).sum();
        let bytes = bytes_of(&string.tables[0], CHUNK_BYTES) + patches;
        bytes + string.slots() * 2 * size_of::<u64>()
    }

    /// Whether this record is the current one for its chunk or patch.
    pub(crate) fn owns(&self, record: Record<'_>, offset: PoolOffset) -> bool {
        ChunkId::from_record(record).is_some_and(|chunk_id| self.offset(chunk_id) == Some(offset))
    }

    /// Updates a chunk or patch whose record was relocated.
    pub(crate) fn on_moved(&mut self, chunk_id: ChunkId, offset: PoolOffset) {
        self.change(chunk_id.id, |string| {
            string.tables[chunk_id.level].offsets[chunk_id.index] = offset.raw();
        });
    }

    /// Replaces the records of a chunk. Only that of `chunk_id` is new, and has this hash.
    fn update(&mut self, chunk_id: ChunkId, new: &LevelOffsets, hash: u64) {
        let ChunkId { id, index, level } = chunk_id;
        self.change(id, |string| {
            string.set((index, level), new.0[level], hash);
            for above in level + 1..string.tables.len() {
                if string.tables[above].get(index) != new.get(above) {
                    string.set((index, above), HOLE, 0);
                }
            }
        });
    }

    /// Adds a string of `count` chunks, all holes.
    fn add(&mut self, id: CollectionId, count: usize) {
        self.strings.insert(id, LargeString::default());
        self.extend(id, count);
    }

    /// Removes a string. Returns the offsets of its chunks and patches; 0 means none.
    fn remove(&mut self, id: CollectionId) -> Vec<u64> {
        self.save_image_before_change(id);
        let string = self.strings.remove(&id).expect("a head has its string");
        self.slots -= string.slots();
        let mut levels = string.tables.into_iter().map(|table| table.offsets);
        let mut records = levels.next().unwrap_or_default();
        records.extend(levels.flatten().filter(|raw| *raw != HOLE));
        records
    }

    /// The records of a chunk; none if the string does not exist.
    pub(crate) fn levels(&self, id: CollectionId, index: usize) -> LevelOffsets {
        self.strings.get(&id).map_or_else(LevelOffsets::default, |string| string.levels(index))
    }

    /// Sets the records of a chunk after replay has found a newer one, which has this content.
    pub(crate) fn replay_record(&mut self, chunk_id: ChunkId, new: LevelOffsets, content: &[u8]) {
        self.ensure_string(chunk_id.id, chunk_id.index + 1);
        self.update(chunk_id, &new, hash_chunk(chunk_id, content));
    }

    /// Replays a head record, which sets the string's length. Returns whether the chunks match its
    /// checksum.
    pub(crate) fn replay_head(&mut self, head: Record<'_>) -> bool {
        self.ensure_string(id_of(head), len_of(head).div_ceil(CHUNK_BYTES));
        self.is_intact(head)
    }

    /// Whether the chunks of the string with this head match its checksum.
    pub(crate) fn is_intact(&self, head: Record<'_>) -> bool {
        self.checksum(id_of(head)) == stored_checksum(head)
    }

    fn ensure_string(&mut self, id: CollectionId, chunks: usize) {
        if !self.strings.contains_key(&id) {
            self.add(id, 0);
        }
        self.extend(id, chunks);
    }

    /// Writes the blocks of a checkpoint for all strings.
    pub(crate) fn write_blocks<E>(
        &self,
        mut write: impl FnMut(u8, &[&[u8]]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.strings.iter().try_for_each(|(id, string)| string.write_blocks(*id, &mut write))
    }

    /// Restores the offsets and hashes of a string's chunks or patches from a checkpoint block.
    pub(crate) fn restore(
        &mut self,
        id: CollectionId,
        level: usize,
        offsets: Vec<u64>,
        hashes: Vec<u64>,
    ) {
        self.ensure_string(id, 0);
        self.change(id, |string| {
            let old = std::mem::replace(string.table_mut(level), ChunkTable { offsets, hashes });
            string.checksum ^= old.checksum() ^ string.tables[level].checksum();
        });
    }

    /// Removes the strings that `keep` rejects, and returns their records.
    pub(crate) fn retain(&mut self, keep: impl Fn(CollectionId) -> bool) -> Vec<Vec<u64>> {
        let dropped: Vec<CollectionId> =
            self.strings.keys().copied().filter(|id| !keep(*id)).collect();
        dropped.into_iter().map(|id| self.remove(id)).collect()
    }

    /// Drops all strings.
    pub(crate) fn clear(&mut self) {
        self.strings = IdMap::default();
        self.spare_chunks = Vec::new();
        self.slots = 0;
    }

    fn extend(&mut self, id: CollectionId, count: usize) {
        self.change(id, |string| string.table_mut(0).extend(count));
    }

    /// The record offset of a chunk or patch, if it has one.
    pub(crate) fn offset(&self, chunk_id: ChunkId) -> Option<PoolOffset> {
        self.table(chunk_id)?.get(chunk_id.index)
    }

    /// The hash of a chunk or patch.
    fn chunk_hash(&self, chunk_id: ChunkId) -> u64 {
        self.table(chunk_id).map_or(0, |table| table.hashes[chunk_id.index])
    }

    fn table(&self, chunk_id: ChunkId) -> Option<&ChunkTable> {
        self.strings.get(&chunk_id.id)?.tables.get(chunk_id.level)
    }

    /// The checksum of a string.
    fn checksum(&self, id: CollectionId) -> u64 {
        self.strings[&id].checksum
    }

    /// The offsets of a string's records.
    pub(crate) fn records_of(&self, id: CollectionId) -> impl Iterator<Item = PoolOffset> {
        self.strings[&id].records()
    }
}

/// The id that a head carries.
pub(crate) fn id_of(head: Record<'_>) -> CollectionId {
    head.id().expect("a head carries an id")
}

/// The length stored in a head.
fn len_of(head: Record<'_>) -> usize {
    usize::try_from(number_of(head, 0)).expect("a length fits the address space")
}

/// The checksum stored in a head.
fn stored_checksum(head: Record<'_>) -> u64 {
    number_of(head, 1)
}

fn number_of(head: Record<'_>, nth: usize) -> u64 {
    u64::from_le_bytes(head.value().as_chunks().0[nth])
}

/// Whether a record is a valid head.
pub(crate) fn is_head(record: Record<'_>) -> bool {
    record.id().is_some()
        && record.value().len() == HEAD_VALUE_BYTES
        && number_of(record, 0) <= LARGE_STRING_BYTES_MAX as u64
        && StringEncoding::from_byte(record.tag()).is_some()
}

/// Whether a record is a valid chunk or patch.
pub(crate) fn is_chunk(record: Record<'_>) -> bool {
    ChunkId::from_record(record).is_some_and(|chunk_id| chunk_id.index < CHUNKS_MAX)
        && match usize::from(record.tag()) {
            0 => record.value().len() <= CHUNK_BYTES,
            level @ 1..LEVELS => {
                patch::ranges::is_valid(patch::without_link(level, record.value()))
            }
            _ => false,
        }
}

/// Maximum log size of a string with this many chunks, including its head.
pub(crate) fn large_string_bytes_max(key_len: usize, chunks: usize) -> usize {
    chunks * record_bytes_max(CHUNK_KEY_BYTES, CHUNK_BYTES)
        + record_bytes_max(key_len, HEAD_VALUE_BYTES)
}

#[cfg(test)]
mod tests;
