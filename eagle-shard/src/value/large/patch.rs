//! Chunk patches: all changes to a *chunk* (64 KiB of a large string) since it was written whole,
//! in one small separate record.
//!
//! ```text
//!  0         4        6                                           the value's end
//!  ├─────────┼────────┼─────────┬─────────┬ ┄ ┬─────────┬─────────┤
//!  │ written │ ranges │ range 0 │ range 1 │   │ range n │ bytes   │
//!  └─────────┴────────┴─────────┴─────────┴ ┄ ┴─────────┴─────────┘
//!  range:    │ at 2 │ end 2 │
//! ```
//!
//! A range gives an offset in the chunk, and the end of its new bytes within `bytes`. Ranges are
//! sorted and disjoint.
//!
//! The rules are those for packed collections ([`super::super::patch`]). A change writes a patch
//! with everything that changed since the chunk was written, and the previous patch is dead. So a
//! read needs two records. The chunk is rewritten when the patches since (`written`, in record
//! bytes) would total more than its size. Random `SETBIT`s in a full chunk write about 800 bytes
//! each instead of 64 KiB.
//!
//! A patch applies to the last chunk written before it. A chunk that was never written is zeros,
//! and may have a patch too. Patches are not used in a memory-only log, where records are changed
//! in place.

use std::ops::Range;

use eagle_pmem::layout::record_bytes_max;

use super::{super::packed::read_u16, CHUNK_BYTES, CHUNK_KEY_BYTES};

const RANGE_COUNT_AT: usize = 4;
const RANGE_TABLE_AT: usize = 6;
const RANGE_BYTES: usize = 4;

/// A chunk up to this size is written whole, since a patch would cost as much.
const UNPATCHED_CHUNK_BYTES_MAX: usize = 1 << 10;

/// A patch may take at most its chunk's size divided by this.
const PATCH_SIZE_DIVISOR: usize = 4;

/// The value of a patch.
#[derive(Clone, Copy)]
pub(super) struct ChunkPatch<'a>(&'a [u8]);

impl ChunkPatch<'static> {
    /// The empty patch of an unchanged chunk.
    pub(super) const NONE: Self = Self(&[0; RANGE_TABLE_AT]);
}

impl<'a> ChunkPatch<'a> {
    /// Wraps a value that is known to be valid.
    #[inline]
    pub(super) const fn new(value: &'a [u8]) -> Self {
        Self(value)
    }

    /// The number of ranges.
    #[inline]
    fn len(self) -> usize {
        read_u16(self.0, RANGE_COUNT_AT)
    }

    /// A range's offset in the chunk, and its bytes.
    #[inline]
    pub(super) fn range(self, nth: usize) -> Option<(usize, &'a [u8])> {
        (nth < self.len()).then(|| {
            let (entry, bytes) =
                (RANGE_TABLE_AT + nth * RANGE_BYTES, RANGE_TABLE_AT + self.len() * RANGE_BYTES);
            let start = if nth == 0 { 0 } else { read_u16(self.0, entry - 2) };
            (read_u16(self.0, entry), &self.0[bytes + start..bytes + read_u16(self.0, entry + 2)])
        })
    }

    pub(super) fn ranges(self) -> impl Iterator<Item = (usize, &'a [u8])> + Clone {
        (0..self.len()).filter_map(move |nth| self.range(nth))
    }

    /// The number of leading ranges for which `before` is true.
    fn partition(self, before: impl Fn(Range<usize>) -> bool) -> usize {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            let (at, bytes) = self.range(middle).expect("it is below their number");
            if before(at..at + bytes.len()) { low = middle + 1 } else { high = middle }
        }
        low
    }

    /// The index of the first range that does not end before this byte of the chunk.
    #[inline]
    pub(super) fn first_from(self, byte: usize) -> usize {
        if self.len() == 0 { 0 } else { self.partition(|range| range.end <= byte) }
    }

    /// Where the last range ends in the chunk.
    pub(super) fn end(self) -> usize {
        self.len().checked_sub(1).and_then(|last| self.range(last)).map_or(0, end_of)
    }

    /// Total record bytes of the patches since the chunk was written.
    fn total_patch_bytes(self) -> usize {
        u32::from_le_bytes(*self.0.first_chunk().expect("a patch has a head")) as usize
    }

    /// This patch with further sorted, disjoint changes. `None` if the chunk must be written whole.
    pub(super) fn with_changes(self, chunk: &[u8], changes: &[(usize, &[u8])]) -> Option<Vec<u8>> {
        let len = chunk.len().max(self.end()).max(changes.last().copied().map_or(0, end_of));
        let bytes_max = len / PATCH_SIZE_DIVISOR;
        let changed: usize = changes.iter().map(|(_, bytes)| bytes.len()).sum();
        if len <= UNPATCHED_CHUNK_BYTES_MAX || changed > bytes_max {
            return None;
        }
        let mut patch = self.0.to_vec();
        for (at, bytes) in changes {
            patch = ChunkPatch(&patch).splice(chunk, *at, bytes);
        }
        let written = self.total_patch_bytes() + record_bytes_max(CHUNK_KEY_BYTES, patch.len());
        if patch.len() > bytes_max || written > record_bytes_max(CHUNK_KEY_BYTES, len) {
            return None;
        }
        patch[..RANGE_COUNT_AT].copy_from_slice(&(written as u32).to_le_bytes());
        Some(patch)
    }

    /// This patch with one more change, without a size limit.
    fn splice(self, chunk: &[u8], at: usize, bytes: &[u8]) -> Vec<u8> {
        let end = at + bytes.len();
        // Ranges this close take no less space than one that includes the gap.
        let first = self.partition(|range| range.end + RANGE_BYTES < at);
        let next_index = self.partition(|range| range.start <= end + RANGE_BYTES).max(first);
        let joined = (first..next_index).filter_map(|nth| self.range(nth));
        let from = joined.clone().next().map_or(at, |(start, _)| start.min(at));
        let to = joined.clone().next_back().map_or(end, |last| end_of(last).max(end));

        let mut range = vec![0; to - from];
        let kept = chunk.get(from..chunk.len().min(to)).unwrap_or_default();
        range[..kept.len()].copy_from_slice(kept);
        apply(joined.chain([(at, bytes)]), from, &mut range);

        let (before, after) = (0..first, next_index..self.len());
        let count = before.len() + 1 + after.len();
        let ranges = before
            .filter_map(|nth| self.range(nth))
            .chain([(from, &range[..])])
            .chain(after.filter_map(|nth| self.range(nth)));
        let mut patch = Vec::with_capacity(self.0.len() + RANGE_BYTES + range.len());
        patch.extend_from_slice(&self.0[..RANGE_COUNT_AT]);
        patch.extend_from_slice(&(count as u16).to_le_bytes());
        let mut end = 0;
        for (at, bytes) in ranges.clone() {
            end += bytes.len();
            patch.extend_from_slice(&(at as u16).to_le_bytes());
            patch.extend_from_slice(&(end as u16).to_le_bytes());
        }
        ranges.for_each(|(_, bytes)| patch.extend_from_slice(bytes));
        patch
    }
}

/// Applies ranges to the part of a chunk that starts at byte `from`.
pub(super) fn apply<'a>(
    ranges: impl IntoIterator<Item = (usize, &'a [u8])>,
    from: usize,
    to: &mut [u8],
) {
    for (at, bytes) in ranges {
        to[at - from..at - from + bytes.len()].copy_from_slice(bytes);
    }
}

fn end_of((at, bytes): (usize, &[u8])) -> usize {
    at + bytes.len()
}

/// Whether a record's value is a valid patch, for any chunk.
pub(super) fn is_valid(value: &[u8]) -> bool {
    let Some(rest) = value.get(RANGE_TABLE_AT..) else { return false };
    let Some((table, bytes)) = rest.split_at_checked(read_u16(value, RANGE_COUNT_AT) * RANGE_BYTES)
    else {
        return false;
    };
    let (mut free, mut start) = (0, 0);
    let are_disjoint = table.chunks(RANGE_BYTES).all(|range| {
        let (at, end) = (read_u16(range, 0), read_u16(range, 2));
        let is_after = at >= free && end > start;
        (free, start) = (at + end.saturating_sub(start), end);
        is_after
    });
    are_disjoint && start > 0 && start == bytes.len() && free <= CHUNK_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The contents of a chunk with its patch applied.
    fn patched_bytes(chunk: &[u8], patch: ChunkPatch<'_>) -> Vec<u8> {
        let mut bytes = chunk.to_vec();
        bytes.resize(chunk.len().max(patch.end()), 0);
        apply(patch.ranges(), 0, &mut bytes);
        bytes
    }

    #[test]
    fn a_patched_chunk_is_a_vector() {
        // For chunks of any length, or none, every byte is correct after any near or distant
        // changes. A patch stays within its limit, and its records total no more than the chunk.
        let (mut rng, mut patches, mut folds) = (fastrand::Rng::with_seed(3), 0, 0);
        for round in 0..300 {
            let mut chunk: Vec<u8> = match round % 3 {
                0 => Vec::new(),
                _ => (0..rng.usize(1..CHUNK_BYTES)).map(|at| at as u8 | 1).collect(),
            };
            let (mut model, mut patch, mut written) = (chunk.clone(), None::<Vec<u8>>, 0);
            for _ in 0..rng.usize(0..60) {
                let mut changes = Vec::new();
                let (mut at, long) = (0, if rng.u8(0..9) == 0 { 9000 } else { 12 });
                for _ in 0..rng.usize(1..4) {
                    let far = if rng.bool() { 20 } else { 15_000 };
                    at += rng.usize(0..far);
                    let bytes = vec![rng.u8(..); rng.usize(1..long)];
                    if at + bytes.len() <= CHUNK_BYTES {
                        changes.push((at, bytes.clone()));
                    }
                    at += bytes.len();
                }
                let changes: Vec<_> = changes.iter().map(|(at, bytes)| (*at, &bytes[..])).collect();
                if changes.is_empty() {
                    continue;
                }
                model.resize(model.len().max(changes.last().copied().map_or(0, end_of)), 0);
                apply(changes.iter().copied(), 0, &mut model);
                let before = patch.as_deref().map_or(ChunkPatch::NONE, ChunkPatch::new);
                patch = before.with_changes(&chunk, &changes);
                if let Some(patch) = &patch {
                    assert!(is_valid(patch) && patched_bytes(&chunk, ChunkPatch(patch)) == model);
                    written += patch.len();
                    assert!(patch.len() <= model.len() / 4 && written <= model.len() + 100);
                    let byte = rng.usize(0..model.len());
                    let found = ChunkPatch(patch).range(ChunkPatch(patch).first_from(byte));
                    let patched =
                        found.filter(|(at, _)| *at <= byte).map(|(at, bytes)| bytes[byte - at]);
                    let whole = chunk.get(byte).copied().unwrap_or(0);
                    assert_eq!(patched.unwrap_or(whole), model[byte]);
                    patches += 1;
                } else {
                    (chunk, written) = (model.clone(), 0);
                    folds += 1;
                }
            }
        }
        assert!(patches > 1000 && folds > 500, "{patches} patches, {folds} folds");
    }

    #[test]
    fn invalid_patches_are_rejected() {
        // Truncated, with unsorted ranges, with ranges past the end of a chunk, or with no ranges.
        let far = [(3, &b"ab"[..]), (100, b"c"), (65_533, b"def")];
        let patch = ChunkPatch::NONE.with_changes(&[1; CHUNK_BYTES], &far).unwrap();
        assert!(is_valid(&patch) && patch.len() == RANGE_TABLE_AT + 3 * RANGE_BYTES + 6);
        assert!((0..patch.len()).all(|len| !is_valid(&patch[..len])));
        assert!(!is_valid(&[0; RANGE_TABLE_AT]) && !is_valid(&[&patch[..], b"+"].concat()));
        for (at, byte) in [
            (RANGE_TABLE_AT, 200),
            (RANGE_TABLE_AT + 2, 0),
            (RANGE_TABLE_AT + 6, 2),
            (RANGE_TABLE_AT + 8, 254),
        ] {
            let mut other = patch.clone();
            other[at] = byte;
            assert!(!is_valid(&other), "byte {at}");
        }
    }
}
