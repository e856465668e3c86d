//! Zero-copy reads of a large string, as byte slices of its 64 KiB chunks and of their patches
//! (records of recent changes).

use std::ops::Range;

use eagle_pmem::{Log, PoolOffset};

use super::{CHUNK_BYTES, HOLE, patch::ChunkPatch};
use crate::value::fetch::ValueFetcher;

/// The contents of a *hole*: a chunk that was never written.
pub(crate) static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];

/// Whether a piece comes from a hole: zeros without a record.
#[inline]
pub(crate) fn is_hole(piece: &[u8]) -> bool {
    std::ptr::eq(piece.as_ptr(), ZEROS.as_ptr())
}

/// A range of a large string, to be read piece by piece.
#[derive(Clone, Copy)]
pub struct ChunkedSlice<'a> {
    pub(super) log: &'a Log,
    /// The offsets of the chunks, and of their patches, which may be fewer.
    pub(super) chunks: &'a [u64],
    pub(super) patches: &'a [u64],
    pub(super) start: usize,
    pub(super) end: usize,
}

impl<'a> ChunkedSlice<'a> {
    pub(crate) fn len(&self) -> usize {
        self.end - self.start
    }

    pub(crate) fn slice(&self, start: usize, end: usize) -> Self {
        assert!(start <= end && end <= self.len(), "a slice lies within its string");
        Self { start: self.start + start, end: self.start + end, ..*self }
    }

    /// Visits the bytes, one run of a record or of zeros at a time ([`is_hole`]).
    pub(crate) fn for_each(&self, emit: impl FnMut(&'a [u8])) {
        self.iter().for_each(emit);
    }

    /// Iterates over the same runs.
    pub(crate) fn iter(self) -> impl Iterator<Item = &'a [u8]> + Clone {
        let (mut at, mut chunk) = (self.start, None::<PatchedChunk<'a>>);
        std::iter::from_fn(move || {
            if at == self.end {
                return None;
            }
            let within = at % CHUNK_BYTES;
            let chunk = match &mut chunk {
                Some(chunk) if within > 0 => chunk,
                chunk => chunk.insert(self.chunk(at / CHUNK_BYTES, within)),
            };
            let run = chunk.run(within);
            let piece = &run[..run.len().min(self.end - at)];
            at += piece.len();
            Some(piece)
        })
    }

    /// Fetches the records of the bytes of a range that are in the slice.
    pub(crate) fn fetch(&self, fetcher: &ValueFetcher<'_>, range: Range<usize>) {
        // A write beyond the end may change the last chunk.
        let end = range.end.min(self.end.next_multiple_of(CHUNK_BYTES) - self.start);
        if range.start < end {
            let indices =
                (self.start + range.start) / CHUNK_BYTES..(self.start + end).div_ceil(CHUNK_BYTES);
            let raw = indices.flat_map(|index| [self.chunks.get(index), self.patches.get(index)]);
            fetcher.records(
                raw.flatten().filter(|raw| **raw != HOLE).map(|raw| PoolOffset::from_raw(*raw)),
            );
        }
    }

    /// A reader for a chunk, starting at byte `from`.
    fn chunk(&self, index: usize, from: usize) -> PatchedChunk<'a> {
        let value = |table: &[u64]| {
            let raw = table.get(index).copied().filter(|raw| *raw != HOLE)?;
            Some(self.log.read(PoolOffset::from_raw(raw)).value())
        };
        let patch = value(self.patches).map_or(ChunkPatch::NONE, ChunkPatch::new);
        let bytes = value(self.chunks).unwrap_or_default();
        PatchedChunk { bytes, patch, next: patch.first_from(from) }
    }
}

/// A reader for a chunk with its patch.
#[derive(Clone, Copy)]
struct PatchedChunk<'a> {
    bytes: &'a [u8],
    patch: ChunkPatch<'a>,
    /// The next range of the patch.
    next: usize,
}

impl<'a> PatchedChunk<'a> {
    /// The longest run that begins at byte `at`, where the last one ended.
    #[inline]
    fn run(&mut self, at: usize) -> &'a [u8] {
        let end = match self.patch.range(self.next) {
            Some((start, bytes)) if start <= at => {
                self.next += 1;
                return &bytes[at - start..];
            }
            Some((start, _)) => start,
            None => CHUNK_BYTES,
        };
        match self.bytes.get(at..self.bytes.len().min(end)) {
            Some(bytes) if !bytes.is_empty() => bytes,
            _ => &ZEROS[..end - at],
        }
    }
}
