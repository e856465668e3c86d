//! A large string: a vector of chunk records behind a head, so that a change rewrites a chunk and
//! not the string, and a small change only the patch of a chunk ([`patch`]).
//!
//! ```text
//!  index entry ─▶ head record: key, id, length, sum LargeStrings: id ─▶ [offset, offset, 0, offset, ...]
//!                                                                          │       │     hole: 64 KiB of zeros
//!                 chunk record: id, index, bytes ◀─────────────────────────┘       ▼
//!                 patch record: id, index, ranges of bytes ◀──────── [0, offset, ...]
//! ```
//!
//! The head tells length and *sum*: what the contents of chunks and patches hash to, all together.
//! So a record that was lost to damage is seen, and a string is never shown with an older chunk, or
//! zeros, in its place. (Where nothing is replayed the sum is 0.)
//!
//! A chunk's record holds at most [`CHUNK_BYTES`]; what it holds less, and what has no record, is
//! zeros. So a string that `SETRANGE` makes 512 MB long takes one record. The head comes last in
//! its group: it is what makes the chunks count after a crash. An id is never used again; a string
//! that is overwritten gets a new one.
//!
//! What always holds: a string in the table has a head that an index entry points at, or one that
//! was flushed and is not swept, or it is still arriving ([`super::arriving`]).

mod change;
mod patch;
mod pieces;

use std::convert::Infallible;

use eagle_pmem::{
    CheckpointBlocks, CollectionId, Kind, Log, PoolOffset, Record, layout::record_bytes_max,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{by_id::ById, spare::Spare, string::Encoding};
use crate::persistence::checkpoint::{Cut, STRING, STRING_PATCHES, words_to_bytes};

pub(crate) use pieces::{Pieces, ZEROS, is_hole};

/// Bytes of a chunk.
pub(crate) const CHUNK_BYTES: usize = 64 << 10;

/// Bytes of the key of a chunk's record: its number.
const CHUNK_KEY_BYTES: usize = 4;

/// The tag of a patch. That of a chunk is 0.
const PATCH: u8 = 1;

/// No record: all of the chunk is zeros, or it has no patch.
const HOLE: u64 = 0;

/// The longest string, whatever the configuration says, in bytes: what its table may come to.
pub(crate) const LARGE_BYTES_MAX: usize = 64 << 30;
const CHUNKS_MAX: usize = LARGE_BYTES_MAX / CHUNK_BYTES;

/// Bytes of a head's value: length and sum.
pub(crate) const HEAD_BYTES: usize = 16;

/// What a record of a large string is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ChunkPlace {
    pub(crate) id: CollectionId,
    /// The number of the chunk.
    pub(crate) index: usize,
    /// The record is not the chunk but its patch.
    pub(crate) is_patch: bool,
}

impl ChunkPlace {
    pub(crate) const fn chunk(id: CollectionId, index: usize) -> Self {
        Self { id, index, is_patch: false }
    }

    pub(crate) const fn patch(id: CollectionId, index: usize) -> Self {
        Self { id, index, is_patch: true }
    }

    /// The place that a record names.
    pub(crate) fn of(record: Record<'_>) -> Option<Self> {
        let index = u32::from_le_bytes(record.key().try_into().ok()?) as usize;
        Some(Self { id: record.id()?, index, is_patch: record.tag() == PATCH })
    }
}

/// Where the chunks of a string lie, or their patches.
#[derive(Debug, Default)]
struct Table {
    /// By the numbers of chunks; [`HOLE`] where there is none.
    offsets: Vec<u64>,
    /// What each one's content hashes to, with its place; 0 for holes, and all where nothing is
    /// replayed.
    stamps: Vec<u64>,
}

impl Table {
    fn extend(&mut self, count: usize) {
        if self.offsets.is_empty() {
            // Zeros from the allocator take no memory until they are touched.
            (self.offsets, self.stamps) = (vec![HOLE; count], vec![0; count]);
        } else if count > self.offsets.len() {
            self.offsets.resize(count, HOLE);
            self.stamps.resize(count, 0);
        }
    }

    fn get(&self, index: usize) -> Option<PoolOffset> {
        let raw = self.offsets.get(index).copied().filter(|raw| *raw != HOLE);
        raw.map(PoolOffset::from_raw)
    }

    fn sum(&self) -> u64 {
        self.stamps.iter().fold(0, |sum, stamp| sum ^ stamp)
    }
}

/// The records of one string.
#[derive(Debug, Default)]
struct LargeString {
    chunks: Table,
    /// It ends with the last chunk that ever had a patch.
    patches: Table,
    /// The last checkpoint that it was written into.
    imaged: u32,
}

impl LargeString {
    fn table(&mut self, is_patch: bool) -> &mut Table {
        if is_patch { &mut self.patches } else { &mut self.chunks }
    }

    fn sum(&self) -> u64 {
        self.chunks.sum() ^ self.patches.sum()
    }

    /// Chunks and patches that its tables have places for.
    fn places(&self) -> usize {
        self.chunks.offsets.len() + self.patches.offsets.len()
    }

    /// Where its records lie.
    fn records(&self) -> impl Iterator<Item = PoolOffset> {
        let all = self.chunks.offsets.iter().chain(&self.patches.offsets);
        all.filter(|raw| **raw != HOLE).map(|raw| PoolOffset::from_raw(*raw))
    }

    /// Writes the blocks of a checkpoint that it is in.
    fn write_blocks<E>(
        &self,
        id: CollectionId,
        mut write: impl FnMut(u8, &[&[u8]]) -> Result<(), E>,
    ) -> Result<(), E> {
        let id = id.raw().to_le_bytes();
        for (block, table) in [(STRING, &self.chunks), (STRING_PATCHES, &self.patches)] {
            if block == STRING || !table.offsets.is_empty() {
                let (offsets, stamps) = (&table.offsets, &table.stamps);
                write(block, &[&id, &words_to_bytes(offsets), &words_to_bytes(stamps)])?;
            }
        }
        Ok(())
    }
}

/// What the content of a chunk, or of its patch, hashes to at its place: never 0.
fn stamp_of(place: ChunkPlace, content: &[u8]) -> u64 {
    let seed = place.index as u64 | u64::from(place.is_patch) << u32::BITS;
    xxh3_64_with_seed(content, seed) | 1
}

/// The large strings of a shard by their ids.
#[derive(Debug, Default)]
pub(crate) struct LargeStrings {
    strings: ById<LargeString>,
    /// Those of all strings.
    places: usize,
    /// Strings that have no head yet: see [`super::arriving`].
    pub(super) arriving: usize,
    /// Dead chunks whose places are kept: see [`super::spare`].
    pub(super) spare: Vec<Spare>,
    /// The checkpoint under way, and what was written into it ahead of its turn.
    cut: Option<Cut>,
    blocks: CheckpointBlocks,
}

impl LargeStrings {
    /// Memory of the table in bytes.
    pub(crate) fn bytes(&self) -> usize {
        let entry = size_of::<(CollectionId, LargeString)>() + 1;
        self.strings.capacity() * entry + self.places * 2 * size_of::<u64>()
    }

    /// Whether there is none.
    pub(crate) fn is_empty(&self) -> bool {
        self.strings.is_empty()
    }

    /// A checkpoint begins: from now on each string that there is is written into it as it is now,
    /// when its turn comes ([`LargeStrings::image`]) or before it changes. Returns all of them.
    pub(crate) fn begin_image(&mut self, cut: Cut) -> Vec<CollectionId> {
        self.cut = Some(cut);
        self.strings.keys().copied().collect()
    }

    /// Writes a string, if it is still there and was not written; what was written ahead of its
    /// turn goes to `to`, too.
    pub(crate) fn image(&mut self, id: CollectionId, to: &mut CheckpointBlocks) {
        if self.strings.contains_key(&id) {
            self.before_change(id);
        }
        to.append(&mut self.blocks);
    }

    /// The checkpoint has all that it wants, or is given up.
    pub(crate) fn end_image(&mut self, to: &mut CheckpointBlocks) {
        self.cut = None;
        to.append(&mut self.blocks);
    }

    /// The string is about to change, or to go.
    #[inline]
    fn before_change(&mut self, id: CollectionId) {
        let Some(cut) = self.cut.filter(|cut| id.raw() <= cut.ids) else {
            return;
        };
        let string = self.strings.get_mut(&id).expect("a string that changes is there");
        if string.imaged != cut.number {
            string.imaged = cut.number;
            let blocks = &mut self.blocks;
            let Ok(()) = string.write_blocks(id, |kind, payload| {
                blocks.block(kind, payload);
                Ok::<_, Infallible>(())
            });
        }
    }

    /// Lets a string change.
    fn change<T>(&mut self, id: CollectionId, change: impl FnOnce(&mut LargeString) -> T) -> T {
        self.before_change(id);
        let string = self.strings.get_mut(&id).expect("a record that lives has a string");
        let before = string.places();
        let changed = change(string);
        self.places = self.places + string.places() - before;
        changed
    }

    /// All records of chunks and patches, spare ones too.
    pub(crate) fn records(&self) -> impl Iterator<Item = PoolOffset> {
        let owned = self.strings.values().flat_map(LargeString::records);
        owned.chain(self.spare.iter().map(|spare| spare.offset))
    }

    /// How many strings should have a head.
    pub(crate) fn heads(&self) -> usize {
        self.strings.len() - self.arriving
    }

    /// Whether a record is the head of a string that is there.
    pub(crate) fn has_head(&self, record: Record<'_>) -> bool {
        record.kind() == Kind::Head
            && super::collection_of(record).is_none()
            && record.id().is_some_and(|id| self.strings.contains_key(&id))
    }

    /// Whether strings arrive.
    pub(crate) fn are_arriving(&self) -> bool {
        self.arriving > 0
    }

    /// Where the chunks of a string lie. They have no patches while it arrives.
    pub(super) fn chunks_of(&self, id: CollectionId) -> &[u64] {
        &self.strings[&id].chunks.offsets
    }

    /// The string with this head.
    pub(crate) fn pieces<'a>(&'a self, log: &'a Log, head: Record<'a>) -> Pieces<'a> {
        let LargeString { chunks, patches, .. } = &self.strings[&id_of(head)];
        let (chunks, patches) = (&chunks.offsets, &patches.offsets);
        Pieces { log, chunks, patches, start: 0, end: len_of(head) }
    }

    /// Bytes of the records of the string with this head, and of their tables.
    pub(crate) fn memory_usage(&self, log: &Log, head: Record<'_>) -> usize {
        let string = &self.strings[&id_of(head)];
        let bytes: usize = string.records().map(|offset| log.read(offset).bytes_on_medium()).sum();
        bytes + string.places() * 2 * size_of::<u64>()
    }

    /// Whether the record of a chunk or patch is what its string has at its place.
    pub(crate) fn owns(&self, record: Record<'_>, offset: PoolOffset) -> bool {
        ChunkPlace::of(record).is_some_and(|place| self.offset(place) == Some(offset))
    }

    /// The record of this place lies elsewhere now.
    pub(crate) fn moved(&mut self, place: ChunkPlace, offset: PoolOffset) {
        self.change(place.id, |string| {
            string.table(place.is_patch).offsets[place.index] = offset.raw();
        });
    }

    /// A record was written for this place. Returns where the one before lies.
    fn set(&mut self, place: ChunkPlace, offset: PoolOffset, stamp: u64) -> Option<PoolOffset> {
        self.change(place.id, |string| {
            let table = string.table(place.is_patch);
            table.extend(place.index + 1);
            let before = table.get(place.index);
            (table.offsets[place.index], table.stamps[place.index]) = (offset.raw(), stamp);
            before
        })
    }

    /// Forgets the patch of a chunk. What is returned is to be counted as dead.
    pub(crate) fn take_patch(&mut self, id: CollectionId, index: usize) -> Option<PoolOffset> {
        let patch = self.offset(ChunkPlace::patch(id, index))?;
        self.change(id, |string| {
            (string.patches.offsets[index], string.patches.stamps[index]) = (HOLE, 0);
        });
        Some(patch)
    }

    /// A new string of so many chunks, holes all of them.
    fn add(&mut self, id: CollectionId, count: usize) {
        self.strings.insert(id, LargeString::default());
        self.extend(id, count);
    }

    /// Forgets a string. Returns the offsets of its chunks and patches; 0 is none.
    fn remove(&mut self, id: CollectionId) -> Vec<u64> {
        self.before_change(id);
        let string = self.strings.remove(&id).expect("a head has its string");
        self.places -= string.places();
        let mut records = string.chunks.offsets;
        records.extend(string.patches.offsets);
        records
    }

    /// The chunk that a string has at a place so far, and its patch, for replay.
    pub(crate) fn replayed(&mut self, place: ChunkPlace) -> [Option<PoolOffset>; 2] {
        let ChunkPlace { id, index, .. } = place;
        self.replayed_string(id, index + 1);
        [ChunkPlace::chunk(id, index), ChunkPlace::patch(id, index)].map(|place| self.offset(place))
    }

    /// The newest record of a place so far was found.
    pub(crate) fn replayed_record(
        &mut self,
        place: ChunkPlace,
        offset: PoolOffset,
        content: &[u8],
    ) {
        self.set(place, offset, stamp_of(place, content));
    }

    /// A head was found: its string is as long as it tells. Returns whether the chunks are those
    /// that it was written with.
    pub(crate) fn replayed_head(&mut self, head: Record<'_>) -> bool {
        self.replayed_string(id_of(head), len_of(head).div_ceil(CHUNK_BYTES));
        self.is_whole(head)
    }

    /// Whether the chunks of the string with this head are those that it was written with.
    pub(crate) fn is_whole(&self, head: Record<'_>) -> bool {
        self.sum(id_of(head)) == sum_of(head)
    }

    fn replayed_string(&mut self, id: CollectionId, chunks: usize) {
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

    /// Takes over what a block of a checkpoint has: of this string the offsets of chunks, or of
    /// patches, and what these hash to.
    pub(crate) fn restore(
        &mut self,
        id: CollectionId,
        is_patch: bool,
        offsets: Vec<u64>,
        stamps: Vec<u64>,
    ) {
        self.replayed_string(id, 0);
        self.change(id, |string| *string.table(is_patch) = Table { offsets, stamps });
    }

    /// Forgets the strings that are not to be kept; what is returned are their records.
    pub(crate) fn retain(&mut self, keep: impl Fn(CollectionId) -> bool) -> Vec<Vec<u64>> {
        let gone: Vec<CollectionId> =
            self.strings.keys().copied().filter(|id| !keep(*id)).collect();
        gone.into_iter().map(|id| self.remove(id)).collect()
    }

    /// Forgets all strings.
    pub(crate) fn clear(&mut self) {
        self.strings = ById::default();
        self.spare = Vec::new();
        self.places = 0;
    }

    fn extend(&mut self, id: CollectionId, count: usize) {
        self.change(id, |string| string.chunks.extend(count));
    }

    /// Where the record of a place lies, if it has one.
    pub(super) fn offset(&self, place: ChunkPlace) -> Option<PoolOffset> {
        self.table(place)?.get(place.index)
    }

    /// What the record of a place hashes to.
    fn stamp(&self, place: ChunkPlace) -> u64 {
        self.table(place).map_or(0, |table| table.stamps[place.index])
    }

    fn table(&self, place: ChunkPlace) -> Option<&Table> {
        let string = self.strings.get(&place.id)?;
        Some(if place.is_patch { &string.patches } else { &string.chunks })
    }

    /// What the contents of a string hash to, all together.
    fn sum(&self, id: CollectionId) -> u64 {
        self.strings[&id].sum()
    }

    /// Where the records of a string lie.
    fn records_of(&self, id: CollectionId) -> impl Iterator<Item = PoolOffset> {
        self.strings[&id].records()
    }
}

/// The id that a head carries.
pub(crate) fn id_of(head: Record<'_>) -> CollectionId {
    head.id().expect("a head carries an id")
}

/// The length that a head tells.
fn len_of(head: Record<'_>) -> usize {
    usize::try_from(number_of(head, 0)).expect("a length fits the address space")
}

/// The sum that a head tells.
fn sum_of(head: Record<'_>) -> u64 {
    number_of(head, 1)
}

fn number_of(head: Record<'_>, nth: usize) -> u64 {
    u64::from_le_bytes(head.value().as_chunks().0[nth])
}

/// Whether a record can be a head.
pub(crate) fn is_head(record: Record<'_>) -> bool {
    record.id().is_some()
        && record.value().len() == HEAD_BYTES
        && number_of(record, 0) <= LARGE_BYTES_MAX as u64
        && Encoding::from_byte(record.tag()).is_some()
}

/// Whether a record can be a chunk or a patch.
pub(crate) fn is_chunk(record: Record<'_>) -> bool {
    ChunkPlace::of(record).is_some_and(|place| place.index < CHUNKS_MAX)
        && match record.tag() {
            PATCH => patch::is_sound(record.value()),
            tag => tag == 0 && record.value().len() <= CHUNK_BYTES,
        }
}

/// What a string of this length takes in the log at most, in chunks and head.
pub(crate) fn large_bytes_max(key_len: usize, chunks: usize) -> usize {
    chunks * record_bytes_max(CHUNK_KEY_BYTES, CHUNK_BYTES) + record_bytes_max(key_len, HEAD_BYTES)
}

#[cfg(test)]
mod tests;
