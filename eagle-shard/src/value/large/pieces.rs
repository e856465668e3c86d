//! Reads of a string that has several records: chunks of 64 KiB, and their patches.

use std::ops::Range;

use eagle_pmem::{CollectionId, Log};

use super::{CHUNK_BYTES, LargeString};
use crate::value::{
    fetch::ValueFetcher,
    patch::{LevelOffsets, PatchTable, ranges::PatchedChunk},
};

/// Copying so many bytes takes about as long as visiting one range of a patch in place.
const RANGE_COST_BYTES: usize = 2 << 10;

/// The contents of a *hole*: a chunk that was never written.
pub(crate) static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

/// Whether a piece comes from a hole: zeros without a record.
#[inline]
pub(crate) fn is_hole(piece: &[u8]) -> bool {
    std::ptr::eq(piece.as_ptr(), ZEROS.as_ptr())
}

/// A range of a large or patched string, to be read piece by piece.
#[derive(Clone, Copy)]
pub struct ChunkedSlice<'a> {
    log: &'a Log,
    records: ChunkRecords<'a>,
    start: usize,
    end: usize,
}

/// The records of a string's chunks.
#[derive(Clone, Copy)]
enum ChunkRecords<'a> {
    /// A split string is one chunk.
    Split(&'a PatchTable, CollectionId),
    Large(&'a LargeString),
}

impl<'a> ChunkedSlice<'a> {
    pub(super) const fn of_large(log: &'a Log, string: &'a LargeString, len: usize) -> Self {
        Self { log, records: ChunkRecords::Large(string), start: 0, end: len }
    }

    pub(crate) const fn of_split(
        log: &'a Log,
        table: &'a PatchTable,
        id: CollectionId,
        len: usize,
    ) -> Self {
        Self { log, records: ChunkRecords::Split(table, id), start: 0, end: len }
    }

    pub(crate) fn len(&self) -> usize {
        self.end - self.start
    }

    pub(crate) fn slice(&self, start: usize, end: usize) -> Self {
        assert!(start <= end && end <= self.len(), "a slice lies within its string");
        Self { start: self.start + start, end: self.start + end, ..*self }
    }

    /// Visits the bytes, one run of a record or of zeros at a time ([`is_hole`]). A chunk with many
    /// runs is assembled first.
    pub(crate) fn for_each(&self, mut emit: impl FnMut(&[u8])) {
        let mut buffer = Vec::new();
        for (index, range) in self.ranges() {
            let chunk = self.chunk(index);
            if is_fragmented(&chunk, &range) {
                buffer.clear();
                chunk.write(range.start, range.end, &mut buffer);
                emit(&buffer);
            } else {
                runs(chunk, range).for_each(&mut emit);
            }
        }
    }

    /// Iterates over the runs.
    pub(crate) fn iter(self) -> impl Iterator<Item = &'a [u8]> + Clone {
        self.ranges().flat_map(move |(index, range)| runs(self.chunk(index), range))
    }

    /// Whether [`Self::write`] is faster than [`Self::iter`].
    pub(crate) fn is_fragmented(&self) -> bool {
        let ranges: usize = self.ranges().map(|(index, _)| self.chunk(index).range_count()).sum();
        ranges * RANGE_COST_BYTES > self.len()
    }

    /// Appends the bytes to `out`.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        self.ranges()
            .for_each(|(index, range)| self.chunk(index).write(range.start, range.end, out));
    }

    /// Copies the bytes to the start of a buffer of zeros.
    pub(crate) fn copy_to(&self, mut out: &mut [u8]) {
        for (index, range) in self.ranges() {
            let part = out.split_off_mut(..range.len()).expect("the slice fits");
            self.chunk(index).copy_to(range.start, part);
        }
    }

    /// The number from [`Self::cache_bit_count`], unless the bytes have changed since.
    pub(crate) fn cached_bit_count(&self) -> Option<u32> {
        let (string, index) = self.whole_chunk()?;
        *string.bit_counts.borrow().get(index)?
    }

    /// Keeps the number of its set bits, if it is a whole chunk of a large string and no hole.
    pub(crate) fn cache_bit_count(&self, count: u32) {
        if let Some((string, index)) = self.whole_chunk()
            && string.levels(index) != LevelOffsets::default()
        {
            let mut counts = string.bit_counts.borrow_mut();
            if counts.len() <= index {
                counts.resize(index + 1, None);
            }
            counts[index] = Some(count);
        }
    }

    fn whole_chunk(&self) -> Option<(&'a LargeString, usize)> {
        let ChunkRecords::Large(string) = self.records else { return None };
        (self.start.is_multiple_of(CHUNK_BYTES) && self.len() == CHUNK_BYTES)
            .then_some((string, self.start / CHUNK_BYTES))
    }

    /// Fetches the records of the bytes of a range that are in the slice.
    pub(crate) fn fetch(&self, fetcher: &ValueFetcher<'_>, range: Range<usize>) {
        // A write beyond the end may change the last chunk.
        let end = range.end.min(self.end.next_multiple_of(CHUNK_BYTES) - self.start);
        if range.start < end {
            let indices =
                (self.start + range.start) / CHUNK_BYTES..(self.start + end).div_ceil(CHUNK_BYTES);
            fetcher.records(indices.flat_map(|index| self.levels(index).iter_from(0)));
        }
    }

    #[inline]
    fn levels(&self, index: usize) -> LevelOffsets {
        match self.records {
            ChunkRecords::Split(table, id) => table.levels(self.log, id),
            ChunkRecords::Large(string) => string.levels(index),
        }
    }

    #[inline(always)]
    fn chunk(&self, index: usize) -> PatchedChunk<'a> {
        PatchedChunk(match self.records {
            ChunkRecords::Split(table, id) => table.cached_levels(self.log, id).read(self.log, &[]),
            ChunkRecords::Large(string) => string.levels(index).read(self.log, &[]),
        })
    }

    /// The index of each chunk, with its bytes that are in the slice. A chunk's view is too large
    /// to pass through an iterator.
    #[inline]
    fn ranges(self) -> impl Iterator<Item = (usize, Range<usize>)> + Clone {
        let mut at = self.start;
        std::iter::from_fn(move || {
            let (index, within) = (at / CHUNK_BYTES, at % CHUNK_BYTES);
            let len = (self.end - at).min(CHUNK_BYTES - within);
            at += len;
            (len > 0).then_some((index, within..within + len))
        })
    }
}

/// Whether assembling a range of a chunk is faster than visiting its runs.
#[inline]
fn is_fragmented(chunk: &PatchedChunk<'_>, range: &Range<usize>) -> bool {
    (range.len() >= RANGE_COST_BYTES || chunk.0.has_edits())
        && chunk.range_count() * RANGE_COST_BYTES > range.len()
}

#[inline]
fn runs(chunk: PatchedChunk<'_>, mut range: Range<usize>) -> impl Iterator<Item = &[u8]> + Clone {
    std::iter::from_fn(move || {
        let run = (!range.is_empty()).then(|| chunk.run(range.start))?;
        let piece = &run[..run.len().min(range.len())];
        range.start += piece.len();
        Some(piece)
    })
}
