//! The record cache: verified copies of records whose *extent* (the log's unit of allocation) is
//! not in memory.
//!
//! ```text
//!  entries   offset ─▶ the extent's sequence, pins, uses, and the address of the copy
//!  blocks    oldest ─▶ │ offset │ record │ offset │ record │ ... ─▶ newest
//! ```
//!
//! Copies are appended to blocks, so the cache's memory is known exactly and does not fragment.
//! When the oldest block is evicted, its copies that are pinned or were used again move to the
//! newest. A copy that was only used once, as by a scan, is dropped.

use crate::offset::PoolOffset;
use crate::record::Record;
use ahash::AHashMap;
use std::collections::VecDeque;
use std::ptr::NonNull;

/// The size of a block. Evicting one takes some tens of microseconds.
const BLOCK_BYTES: usize = 256 << 10;
/// A copy above this size gets a block of its own.
const SHARED_COPY_BYTES_MAX: usize = BLOCK_BYTES / 8;
/// The size of the offset before each copy.
const OFFSET_BYTES: usize = size_of::<u64>();
/// The entries are spread over this many tables, so that growing one takes little time.
const TABLES: usize = 64;
/// A table that is mostly empty shrinks, down to about this many entries.
const TABLE_CAPACITY_MIN: usize = 64;
/// The average memory of an entry, in a table that is between 44 and 88 % full.
const ENTRY_BYTES: u64 = (size_of::<(PoolOffset, CacheEntry)>() as u64 + 1) * 3 / 2;
/// The limit on an entry's count of uses. It survives one eviction less than that.
const USES_MAX: u8 = 4;

/// How far a record has been fetched.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EntryState {
    /// The entry only holds pins.
    Absent,
    /// A read is queued or in flight.
    Reading,
    /// The same, and only the record's prefix is needed.
    ReadingPrefix,
    /// The read has succeeded.
    Fetched,
    /// The same, and only the prefix was kept.
    FetchedPrefix,
    /// The read has failed, or the record is damaged.
    Failed,
}

/// What the cache knows of a record.
#[derive(Clone, Copy)]
pub(super) struct CacheEntry {
    /// `None` also for a fetched record whose extent was in memory by then. In any state but
    /// [`EntryState::Fetched`], it is a prefix.
    copy: Option<NonNull<u8>>,
    sequence: u64,
    pins: u32,
    pub(super) state: EntryState,
    uses: u8,
}

// SAFETY: the copy is in a block of the cache that owns the entry.
unsafe impl Send for CacheEntry {}

impl CacheEntry {
    const ABSENT: Self =
        Self { copy: None, sequence: 0, pins: 0, state: EntryState::Absent, uses: 0 };

    pub(super) fn is_fetched(&self) -> bool {
        self.state == EntryState::Fetched
    }

    fn is_reading(&self) -> bool {
        matches!(self.state, EntryState::Reading | EntryState::ReadingPrefix)
    }

    pub(super) fn is_pinned(&self) -> bool {
        self.pins > 0
    }

    /// The copy.
    ///
    /// # Safety
    /// No block may be evicted or cleared during `'a`.
    #[inline]
    pub(super) unsafe fn record<'a>(&self) -> Option<Record<'a>> {
        // SAFETY: a copy is a whole record, and neither moves nor changes while its block exists.
        self.copy.map(|copy| unsafe { Record::from_ptr_unchecked(copy.as_ptr(), usize::MAX) })
    }
}

/// A block of copies. Its buffer never grows beyond its capacity, so they do not move.
struct CacheBlock {
    number: u64,
    bytes: Vec<u8>,
}

/// The cached records of a log.
#[derive(Default)]
pub(super) struct RecordCache {
    /// Empty until the first entry.
    tables: Vec<AHashMap<PoolOffset, CacheEntry>>,
    entry_count: u64,
    /// The oldest first.
    blocks: VecDeque<CacheBlock>,
    /// The number of the block that takes further copies.
    open_block: Option<u64>,
    /// The buffer of an evicted block, for the next one. It is not counted.
    spare: Option<Vec<u8>>,
    blocks_created: u64,
    block_bytes: u64,
    /// How often a copy was used again.
    pub(super) hits: u64,
}

#[inline]
fn table_of(offset: PoolOffset) -> usize {
    (offset.raw().wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as usize % TABLES
}

impl RecordCache {
    /// Its memory in bytes.
    #[inline]
    pub(super) fn bytes(&self) -> u64 {
        self.block_bytes + self.entry_count * ENTRY_BYTES
    }

    /// The size of all blocks but the oldest.
    pub(super) fn bytes_after_oldest_block(&self) -> u64 {
        self.block_bytes - self.blocks.front().map_or(0, |block| block.bytes.capacity() as u64)
    }

    /// The number of the newest block. Numbers start at 1.
    pub(super) fn newest_block(&self) -> u64 {
        self.blocks_created
    }

    /// The entry of a record whose extent has this sequence.
    #[inline]
    pub(super) fn get(&self, offset: PoolOffset, sequence: u64) -> Option<&CacheEntry> {
        self.tables.get(table_of(offset))?.get(&offset).filter(|entry| entry.sequence == sequence)
    }

    #[inline]
    fn get_mut(&mut self, offset: PoolOffset) -> Option<&mut CacheEntry> {
        self.tables.get_mut(table_of(offset))?.get_mut(&offset)
    }

    /// The same as [`Self::get`] for a command, whose use of the copy is counted.
    #[inline]
    pub(super) fn get_for_use(&mut self, offset: PoolOffset, sequence: u64) -> Option<CacheEntry> {
        let entry = self.get_mut(offset).filter(|entry| entry.sequence == sequence)?;
        // A command that has pinned it looks it up again after each read.
        let is_hit = entry.copy.is_some() && entry.uses > 0 && !entry.is_pinned();
        if is_hit || entry.copy.is_some() && entry.uses == 0 {
            entry.uses = (entry.uses + 1).min(USES_MAX);
        }
        let entry = *entry;
        self.hits += u64::from(is_hit);
        Some(entry)
    }

    fn get_or_insert(&mut self, offset: PoolOffset) -> &mut CacheEntry {
        self.tables.resize_with(TABLES, AHashMap::default);
        self.tables[table_of(offset)].entry(offset).or_insert_with(|| {
            self.entry_count += 1;
            CacheEntry::ABSENT
        })
    }

    /// Notes that a record is to be read, in one of the two states for that. Returns false if it is
    /// already.
    pub(super) fn start_read(
        &mut self,
        offset: PoolOffset,
        sequence: u64,
        state: EntryState,
    ) -> bool {
        let entry = self.get_or_insert(offset);
        if entry.sequence != sequence || entry.is_fetched() {
            *entry = CacheEntry { sequence, pins: entry.pins, ..CacheEntry::ABSENT };
        }
        let is_new = !entry.is_reading();
        if entry.state != EntryState::Reading {
            (entry.state, entry.uses) = (state, 0);
        }
        is_new
    }

    /// Ends a read in `state`, with the record's bytes if they are needed. Returns whether a
    /// command has pinned the record.
    pub(super) fn finish_read(
        &mut self,
        (offset, sequence): (PoolOffset, u64),
        state: EntryState,
        record: Option<&[u8]>,
    ) -> bool {
        let copy = record.map(|record| self.append(offset, record));
        let Some(entry) = self.get_mut(offset) else { return false };
        let is_pinned = entry.is_pinned();
        if entry.is_reading() && entry.sequence == sequence {
            (entry.state, entry.copy) = (state, copy);
            if state == EntryState::Absent {
                self.forget(offset);
            }
        }
        is_pinned
    }

    pub(super) fn pin(&mut self, offset: PoolOffset) {
        self.get_or_insert(offset).pins += 1;
    }

    /// Removes a pin. The last one takes a failure with it, so that the next command reads again.
    pub(super) fn unpin(&mut self, offset: PoolOffset) {
        let entry = self.get_mut(offset).expect("a pinned entry stays");
        entry.pins -= 1;
        if matches!(entry.state, EntryState::Absent | EntryState::Failed) {
            self.forget(offset);
        }
    }

    /// Removes an entry, unless it is pinned.
    pub(super) fn forget(&mut self, offset: PoolOffset) {
        if self.get_mut(offset).is_some_and(|entry| !entry.is_pinned()) {
            let table = &mut self.tables[table_of(offset)];
            table.remove(&offset);
            let len = table.len();
            if len < table.capacity() / 4 && table.capacity() > TABLE_CAPACITY_MIN {
                table.shrink_to(2 * len);
            }
            self.entry_count -= 1;
        }
    }

    /// Appends a copy, and returns its address.
    fn append(&mut self, offset: PoolOffset, record: &[u8]) -> NonNull<u8> {
        let len = OFFSET_BYTES + record.len();
        let is_shared = len <= SHARED_COPY_BYTES_MAX;
        let has_room = |block: &CacheBlock| block.bytes.capacity() - block.bytes.len() >= len;
        let open = self.open_block.filter(|_| is_shared).and_then(|number| self.position(number));
        let position = open.filter(|at| has_room(&self.blocks[*at])).unwrap_or_else(|| {
            let capacity = if is_shared { BLOCK_BYTES } else { len };
            let spare = self.spare.take_if(|_| is_shared);
            let bytes = spare.unwrap_or_else(|| Vec::with_capacity(capacity));
            self.blocks_created += 1;
            self.block_bytes += bytes.capacity() as u64;
            self.open_block = if is_shared { Some(self.blocks_created) } else { self.open_block };
            self.blocks.push_back(CacheBlock { number: self.blocks_created, bytes });
            self.blocks.len() - 1
        });
        let bytes = &mut self.blocks[position].bytes;
        bytes.extend_from_slice(&offset.raw().to_ne_bytes());
        let start = bytes.len();
        bytes.extend_from_slice(record);
        NonNull::new(bytes.as_mut_ptr().wrapping_add(start)).expect("an allocation has an address")
    }

    /// The position of a block that is still there. Blocks have consecutive numbers.
    fn position(&self, number: u64) -> Option<usize> {
        number.checked_sub(self.blocks.front()?.number).map(|position| position as usize)
    }

    /// Evicts at most `blocks_max` blocks up to the number `newest`, until one has held something
    /// that was not pinned. Returns whether one did.
    pub(super) fn evict_block(&mut self, newest: u64, blocks_max: usize) -> bool {
        let oldest = self.blocks.front().map_or(u64::MAX, |block| block.number);
        for _ in (oldest..=newest.min(self.blocks_created)).take(blocks_max) {
            if self.evict_oldest(true) {
                return true;
            }
        }
        false
    }

    /// Evicts the oldest block. Returns whether any of its copies was not pinned.
    fn evict_oldest(&mut self, keeps_used: bool) -> bool {
        let block = self.blocks.pop_front().expect("there is a block");
        self.block_bytes -= block.bytes.capacity() as u64;
        let (mut rest, mut has_unpinned) = (&block.bytes[..], false);
        while let Some((raw, copy)) = rest.split_first_chunk::<OFFSET_BYTES>() {
            let offset = PoolOffset::from_raw(u64::from_ne_bytes(*raw));
            // SAFETY: a whole record follows each offset.
            let record = unsafe { Record::from_ptr_unchecked(copy.as_ptr(), copy.len()) };
            rest = &copy[record.stored_bytes()..];
            let is_current =
                |entry: &&mut CacheEntry| entry.copy == Some(NonNull::from(copy).cast());
            let Some(entry) = self.get_mut(offset).filter(is_current) else {
                has_unpinned = true;
                continue;
            };
            if !entry.is_pinned() {
                has_unpinned = true;
                entry.uses = entry.uses.saturating_sub(1);
                if entry.uses == 0 || !keeps_used {
                    self.forget(offset);
                    continue;
                }
            }
            let moved = self.append(offset, record.as_bytes());
            self.get_mut(offset).expect("it was found above").copy = Some(moved);
        }
        self.recycle(block.bytes);
        has_unpinned
    }

    /// Keeps the buffer of an evicted block, or returns its pages to the system. The allocator
    /// would keep them, while extents take the cache's place in memory.
    fn recycle(&mut self, mut bytes: Vec<u8>) {
        bytes.clear();
        if self.spare.is_none() && bytes.capacity() == BLOCK_BYTES {
            self.spare = Some(bytes);
        } else {
            crate::mapping::discard_buffer(bytes);
        }
    }

    /// Drops all that is neither pinned nor being read.
    pub(super) fn clear_unpinned(&mut self) {
        self.open_block = None;
        for _ in 0..self.blocks.len() {
            self.evict_oldest(false);
        }
        for table in self.tables.iter_mut().filter(|table| !table.is_empty()) {
            table.retain(|_, entry| entry.is_pinned() || entry.is_reading());
        }
        self.entry_count = self.tables.iter().map(|table| table.len() as u64).sum();
        if self.entry_count == 0 {
            self.tables = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{RecordKind, RecordLayout, RecordParts};

    const SEQUENCE: u64 = 1;

    /// Fetches a record whose key is its offset.
    fn fetch(cache: &mut RecordCache, raw_offset: u64) -> PoolOffset {
        let (offset, key) = (PoolOffset::from_raw(raw_offset), raw_offset.to_le_bytes());
        let parts = RecordParts::new(RecordKind::Flush, &key, &[]);
        let layout = RecordLayout::of(&parts, 0, None);
        let mut bytes = vec![0; layout.len];
        layout.write(&parts, &mut bytes);
        assert!(cache.start_read(offset, SEQUENCE, EntryState::Reading));
        cache.finish_read((offset, SEQUENCE), EntryState::Fetched, Some(&bytes));
        offset
    }

    fn has_copy(cache: &RecordCache, offset: PoolOffset) -> bool {
        // SAFETY: the cache is borrowed while the record is used.
        let record = cache.get(offset, SEQUENCE).and_then(|entry| unsafe { entry.record() });
        record.is_some_and(|record| record.key() == offset.raw().to_le_bytes())
    }

    #[test]
    fn eviction_keeps_the_copies_that_are_pinned_or_used_again() {
        // A copy that was used twice survives one eviction, and a pinned copy all of them.
        let mut cache = RecordCache::default();
        let offsets @ [pinned, used_again, used_once] = [8, 16, 24].map(|at| fetch(&mut cache, at));
        cache.pin(pinned);
        for offset in [used_again, used_again, used_once] {
            cache.get_for_use(offset, SEQUENCE);
        }
        for expected in [[true, true, false], [true, false, false]] {
            assert!(cache.evict_block(cache.newest_block(), usize::MAX));
            assert_eq!(offsets.map(|offset| has_copy(&cache, offset)), expected);
        }
        cache.clear_unpinned();
        assert!(has_copy(&cache, pinned));
        cache.unpin(pinned);
        cache.clear_unpinned();
        assert_eq!(cache.bytes(), 0);
    }
}
