//! A bitmap of dead records, so that a walk can skip them without reading them or querying the
//! index. In an extent that is worth compacting, four of five records are dead, and reading their
//! headers would evict live data from the CPU caches.
//!
//! An *extent* is the log's unit of allocation, and a *walk* is compaction's pass over its records.
//! An extent's `sequence` changes when it is freed or reused.
//!
//! ```text
//!  an extent   │ record of 32 bytes │ record of 24 │ record of 16 │ ...  one bit per 8 bytes
//!   its bits    │ 1   1   1   0      │ 0   0   0    │ 1   0        │      dead: all 1 but the last
//! ```
//!
//! Invariant: a marked record is dead, and its bits give its length. An unmarked record may also be
//! dead: one that died before the pool was opened, an element of a deleted collection, one that is
//! longer than its extent, or an internal record (the log's own metadata). The bitmap takes 1/64 of
//! each extent that has dead records, and is freed with it, or when the extent leaves memory. An
//! extent of long records has none.

use super::{ExtentWalk, Log, prefetch_line};
use crate::layout::{RECORD_ALIGN, record_header};
use crate::offset::PoolOffset;
use std::ops::Range;

/// The bytes that one bit represents.
const BYTES_PER_BIT: u64 = RECORD_ALIGN as u64;
/// From this mean size of an extent's records, their lookups cost too little to be worth a bitmap.
const LONG_RECORD_BYTES: u64 = 512;
/// Bits per word.
const WORD_BITS: usize = u64::BITS as usize;
/// Every record spans at least two bits: one that is set when it dies, and one that is not.
const _: () = assert!(record_header::BYTES > RECORD_ALIGN);

/// The dead-record bitmaps of all extents.
pub(super) struct DeadBitmaps {
    /// One bitmap per extent; `None` if nothing was marked.
    extents: Vec<Option<Box<[u64]>>>,
    bytes: u64,
    words_per_extent: usize,
}

impl DeadBitmaps {
    /// Creates empty bitmaps for a log with this extent size.
    pub(super) fn new(extent_bytes: usize) -> Self {
        let words_per_extent = extent_bytes.div_ceil(RECORD_ALIGN * WORD_BITS);
        Self { extents: Vec::new(), bytes: 0, words_per_extent }
    }

    /// The memory used by the bitmaps, in bytes.
    #[inline(always)]
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Drops the bitmaps of these extents, which are now empty.
    pub(super) fn clear_extents(&mut self, extents: Range<u32>) {
        for index in extents {
            if let Some(bitmap) = self.extents.get_mut(index as usize).and_then(Option::take) {
                self.bytes -= size_of_val(&*bitmap) as u64;
            }
        }
    }

    #[cold]
    fn allocate(&mut self, index: usize) -> &mut [u64] {
        self.extents.resize_with(self.extents.len().max(index + 1), || None);
        self.bytes += (self.words_per_extent * size_of::<u64>()) as u64;
        self.extents[index].insert(vec![0; self.words_per_extent].into_boxed_slice())
    }
}

/// Sets `count` bits, starting at `first`.
#[inline(always)]
fn set_bits(bitmap: &mut [u64], first: usize, count: usize) {
    let (word, shift) = (first / WORD_BITS, first % WORD_BITS);
    if shift + count <= WORD_BITS {
        bitmap[word] |= (u64::MAX >> (WORD_BITS - count)) << shift;
    } else {
        set_across(bitmap, first, count);
    }
}

#[inline(never)]
fn set_across(bitmap: &mut [u64], first: usize, count: usize) {
    let (word, last) = (first / WORD_BITS, (first + count - 1) / WORD_BITS);
    bitmap[word] |= u64::MAX << (first % WORD_BITS);
    bitmap[word + 1..last].fill(u64::MAX);
    bitmap[last] |= u64::MAX >> (WORD_BITS - 1 - (first + count - 1) % WORD_BITS);
}

/// Counts the consecutive set bits, starting at `first`.
#[inline(always)]
fn count_set(bitmap: &[u64], first: usize) -> usize {
    let shift = first % WORD_BITS;
    let Some(word) = bitmap.get(first / WORD_BITS) else { return 0 };
    let in_word = (word >> shift).trailing_ones() as usize;
    if in_word + shift < WORD_BITS {
        in_word
    } else {
        in_word + count_set_from_word(bitmap, first / WORD_BITS + 1)
    }
}

fn count_set_from_word(bitmap: &[u64], word: usize) -> usize {
    let full = bitmap[word..].iter().take_while(|word| **word == u64::MAX).count();
    full * WORD_BITS + bitmap.get(word + full).map_or(0, |word| word.trailing_ones() as usize)
}

/// Counts the consecutive clear bits, starting at `first`.
fn count_clear(bitmap: &[u64], first: usize) -> usize {
    let (word, shift) = (first / WORD_BITS, first % WORD_BITS);
    let in_word = (bitmap[word] >> shift).trailing_zeros() as usize;
    if in_word + shift < WORD_BITS {
        return in_word;
    }
    let empty = bitmap[word + 1..].iter().take_while(|word| **word == 0).count();
    let last = bitmap.get(word + 1 + empty).map_or(0, |word| word.trailing_zeros() as usize);
    WORD_BITS - shift + empty * WORD_BITS + last
}

impl Log {
    /// Sets a dead record's bits in the bitmap.
    #[inline]
    pub(super) fn set_dead_bits(&mut self, offset: PoolOffset, len: u64) {
        let is_internal = self.read_prefix(offset).is_internal();
        let (extent, first) = self.bitmap_position_of(offset.byte_offset());
        // A filler for several damaged records, or a record that extends into the next extent, is
        // not marked, so every walk visits it.
        if is_internal || first as u64 * BYTES_PER_BIT + len > self.extents.extent_bytes() {
            return;
        }
        let counts = self.extents.get(crate::ExtentId::from_index(extent as u32));
        let bitmap = match self.dead_bitmaps.extents.get_mut(extent) {
            Some(Some(bitmap)) => bitmap,
            _ if counts.used_bytes / LONG_RECORD_BYTES > counts.record_count => return,
            _ if self.cold.is_on_disk(extent as u32) => return,
            _ => self.dead_bitmaps.allocate(extent),
        };
        set_bits(bitmap, first, (len / BYTES_PER_BIT) as usize - 1);
    }

    /// Whether a record is marked dead.
    pub(super) fn is_marked_dead(&self, offset: PoolOffset) -> bool {
        let (bitmap, bit) = self.bitmap_at(offset.byte_offset());
        bitmap.get(bit / WORD_BITS).is_some_and(|word| word >> (bit % WORD_BITS) & 1 == 1)
    }

    /// Advances a walk past up to `records_max` records that are marked dead. Returns their count
    /// and size.
    pub fn skip_dead(&self, walk: &mut ExtentWalk, records_max: usize) -> (usize, usize) {
        let (mut records, start) = (0, walk.next_offset);
        // A gap counts its records itself, dead or not.
        if self.extents.get(walk.extent).sequence != walk.sequence
            || self.is_extent_damaged(walk.extent)
        {
            return (0, 0);
        }
        let end = self.extents.records_end(walk.extent);
        while records < records_max && walk.next_offset < end {
            let (bitmap, bit) = self.bitmap_at(walk.next_offset);
            let bits = count_set(bitmap, bit);
            if bits == 0 {
                break;
            }
            walk.next_offset += (bits as u64 + 1) * BYTES_PER_BIT;
            walk.ordinal += 1;
            records += 1;
        }
        (records, (walk.next_offset - start) as usize)
    }

    /// Prefetches what a walk will read within its next `records` records: the first record of each
    /// unmarked stretch. This uses only the bitmap.
    pub fn prefetch_unmarked(&self, walk: &ExtentWalk, records: usize) {
        let (bitmap, mut bit) = self.bitmap_at(walk.next_offset);
        let start = walk.next_offset - bit as u64 * BYTES_PER_BIT;
        let mut passed = 0;
        while passed < records && bit < bitmap.len() * WORD_BITS {
            let dead = count_set(bitmap, bit);
            if dead > 0 {
                bit += dead + 1;
            } else {
                prefetch_line(
                    self.mapping.base().wrapping_add((start + bit as u64 * BYTES_PER_BIT) as usize),
                );
                bit += count_clear(bitmap, bit);
            }
            passed += 1;
        }
    }

    /// Prefetches the bitmap word that [`Log::mark_dead`] of a record will update.
    #[inline(always)]
    pub fn prefetch_dead_bitmap(&self, offset: PoolOffset) {
        let (extent, bit) = self.bitmap_position_of(offset.byte_offset());
        if let Some(Some(bitmap)) = self.dead_bitmaps.extents.get(extent) {
            prefetch_line(bitmap.as_ptr().wrapping_add(bit / WORD_BITS).cast());
        }
    }

    /// The bitmap of the extent that contains a byte (empty if nothing is marked), and the byte's
    /// bit index.
    #[inline(always)]
    fn bitmap_at(&self, byte: u64) -> (&[u64], usize) {
        let (extent, bit) = self.bitmap_position_of(byte);
        let bitmap = self.dead_bitmaps.extents.get(extent).and_then(Option::as_deref);
        (bitmap.unwrap_or_default(), bit)
    }

    /// The extent in which a record starts, and its bit index there.
    #[inline(always)]
    fn bitmap_position_of(&self, byte: u64) -> (usize, usize) {
        let extent = self.extents.index_of(byte);
        let start = self.extents.start_offset(crate::extent::ExtentId::from_index(extent));
        (extent as usize, ((byte - start) / BYTES_PER_BIT) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LogConfig, RecordKind, RecordParts};
    use std::collections::BTreeSet;

    /// Whether a walk skips the record at this offset.
    fn is_skipped(log: &Log, offset: PoolOffset) -> bool {
        let mut walk = ExtentWalk {
            next_offset: offset.byte_offset(),
            ..log.start_walk(log.extent_of(offset))
        };
        log.skip_dead(&mut walk, 1).0 == 1
    }

    #[test]
    fn exactly_the_dead_records_are_marked() {
        // A third of many records of various lengths die. A reused extent has no marks.
        let config = LogConfig {
            extent_bytes: 64 << 10,
            is_recoverable: true,
            ..LogConfig::new(1, 16 << 20)
        };
        let mut log = Log::anonymous(config).unwrap();
        let value = [7; 3000];
        let append = |log: &mut Log, number: usize| {
            let len = if number.is_multiple_of(50) { number % value.len() } else { number % 100 };
            log.append(&RecordParts::new(RecordKind::String, b"k", &[&value[..len]]))
        };
        let all: Vec<_> = (0..20_000).map(|number| append(&mut log, number)).collect();
        for offset in all.iter().step_by(3) {
            log.mark_dead(*offset);
        }
        for (number, offset) in all.iter().enumerate() {
            assert_eq!(is_skipped(&log, *offset), number % 3 == 0, "record {number}");
        }
        assert!(log.dead_bitmaps.bytes() > 0);
        for (_, offset) in all.iter().enumerate().filter(|(number, _)| number % 3 != 0) {
            log.mark_dead(*offset);
        }
        let again: Vec<_> = (0..20_000).map(|number| append(&mut log, number)).collect();
        assert!(again.iter().any(|offset| all.contains(offset)));
        assert!(again.iter().all(|offset| !is_skipped(&log, *offset)));
    }

    #[test]
    fn a_walk_counts_the_dead_records_that_it_skips() {
        // It skips no more than the limit, and live records keep their versions wherever the dead
        // ones are.
        let config = LogConfig {
            extent_bytes: 64 << 10,
            is_recoverable: true,
            ..LogConfig::new(1, 4 << 20)
        };
        let mut log = Log::anonymous(config).unwrap();
        let mut rng = fastrand::Rng::with_seed(7);
        let all: Vec<_> = (0..20_000)
            .map(|_| {
                log.append(&RecordParts::new(
                    RecordKind::String,
                    b"k",
                    &[&[1; 80][..rng.usize(..80)]],
                ))
            })
            .collect();
        let dead: BTreeSet<_> = all.iter().copied().filter(|_| rng.u8(..5) > 0).collect();
        dead.iter().for_each(|offset| log.mark_dead(*offset));
        let extent = log.extent_of(all[0]);
        let (mut walk, mut plain) = (log.start_walk(extent), log.start_walk(extent));
        let visited: Vec<_> = std::iter::from_fn(|| log.walk_next(&mut plain))
            .map(|found| (found.offset, found.version))
            .collect();
        let mut live = Vec::new();
        loop {
            log.prefetch_unmarked(&walk, 16);
            let (passed, bytes) = log.skip_dead(&mut walk, 3);
            assert!(passed <= 3 && (passed == 0) == (bytes == 0));
            if passed < 3 {
                let Some(found) = log.walk_next(&mut walk) else { break };
                live.push((found.offset, found.version));
            }
        }
        assert_eq!(
            live,
            visited.into_iter().filter(|(offset, _)| !dead.contains(offset)).collect::<Vec<_>>()
        );
    }

    #[test]
    fn bits_are_counted_across_words() {
        // Covers runs of every length from every start, including the last word.
        for (first, count) in
            (0..130).flat_map(|first| (1..=192 - first).map(move |count| (first, count)))
        {
            let mut bitmap = [0; 3];
            set_bits(&mut bitmap, first, count);
            assert_eq!(bitmap.iter().map(|word| word.count_ones() as usize).sum::<usize>(), count);
            assert_eq!(
                (count_set(&bitmap, first), count_set(&bitmap, first + count)),
                (count, 0),
                "{first} {count}"
            );
            assert_eq!(count_clear(&bitmap, 0), first, "{first} {count}");
        }
    }
}
