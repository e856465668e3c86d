//! The patches of a *chunk*: a string of up to 64 KiB, or such a part of a longer one.
//!
//! ```text
//!  0         4        6                                           the patch's end
//!  ├─────────┼────────┼─────────┬─────────┬ ┄ ┬─────────┬─────────┤
//!  │ state   │ ranges │ range 0 │ range 1 │   │ range n │ bytes   │
//!  └─────────┴────────┴─────────┴─────────┴ ┄ ┴─────────┴─────────┘
//!  range:    │ at 2 │ end 2 │
//! ```
//!
//! A range gives an offset in the chunk, and the end of its new bytes within `bytes`. Ranges are
//! sorted and disjoint. They may lie beyond the end of the base, and bytes that no level has are
//! zeros.

use std::ops::Range;

use super::{BYTES_PER_CHANGE_MIN, LevelOffsets, PatchSlot, PatchStack, edits::ByteEdit};
use crate::{
    shard::Shard,
    value::{
        large::{CHUNK_BYTES, ZEROS},
        packed::read_u16,
    },
};

const RANGE_COUNT_AT: usize = 4;
const RANGE_TABLE_AT: usize = 6;
const RANGE_BYTES: usize = 4;
/// The capacity that a merge allocates for the newer ranges.
const SPARE_BYTES: usize = 192;

/// An offset, and the bytes from there.
pub(crate) type ByteRange<'a> = (usize, &'a [u8]);

impl Shard {
    /// The level and the record value of the patch that adds sorted, disjoint changes to a chunk.
    /// `None` if the chunk must be written whole.
    pub(crate) fn build_range_patch(
        &self,
        levels: &LevelOffsets,
        changes: &[ByteRange<'_>],
    ) -> Option<(usize, Vec<u8>)> {
        let chunk = PatchedChunk(levels.read(&self.log, &[]));
        if chunk.0.has_edits() {
            let edits = changes.iter().copied().map(ByteEdit::overwrite);
            return self.build_edit_patch(levels, edits);
        }
        let len = chunk.len_with(changes);
        if !self.is_patchable(len) || !chunk.has_space_for(len, changes) {
            return None;
        }
        let slot = self.next_patch_slot(levels, &chunk.0, len)?;
        Some((slot.level, chunk.patch_with(slot, changes)))
    }
}

/// A view of a chunk with its patches applied.
#[derive(Clone, Copy)]
pub(crate) struct PatchedChunk<'a>(pub(crate) PatchStack<'a>);

impl<'a> PatchedChunk<'a> {
    /// The patches, oldest first.
    #[inline]
    fn patches(&self) -> impl DoubleEndedIterator<Item = RangePatch<'a>> {
        self.0.patches().iter().map(|patch| RangePatch::new(patch))
    }

    /// The end of the last byte that any level has.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        if self.0.has_edits() {
            return self.0.edited_len();
        }
        self.patches().map(RangePatch::end).fold(self.0.base().len(), usize::max)
    }

    /// The same after these changes.
    #[inline]
    pub(crate) fn len_with(&self, changes: &[ByteRange<'_>]) -> usize {
        self.len().max(changes.last().copied().map_or(0, end_of))
    }

    /// The number of ranges of all patches.
    pub(crate) fn range_count(&self) -> usize {
        if self.0.has_edits() {
            return self.0.edit_count();
        }
        self.patches().map(|patch| patch.table.len()).sum()
    }

    /// Whether the patches stay within their limits with these changes, after which the chunk has
    /// `len` bytes. Appended bytes waste no memory.
    pub(crate) fn has_space_for(&self, len: usize, changes: &[ByteRange<'_>]) -> bool {
        let changed: usize = changes.iter().map(|(_, bytes)| RANGE_BYTES + bytes.len()).sum();
        let (state, bytes) = (self.0.state(self.0.top), self.0.bytes_from(1) + changed);
        changed <= len / 2
            && bytes < CHUNK_BYTES
            && self.0.base().len() + bytes <= len + state.overhead_bytes_max(len)
            && self.range_count() + changes.len() <= len / BYTES_PER_CHANGE_MIN
    }

    /// The finished patch for a slot: the levels that it replaces, and further changes.
    fn patch_with(&self, mut slot: PatchSlot, changes: &[ByteRange<'_>]) -> Vec<u8> {
        let mut replaced = self.0.patches()[slot.level - 1..].iter().rev();
        let top = replaced.next().map_or_else(RangePatch::default, |top| RangePatch::new(top));
        let mut patch = top.merge(changes.iter().copied());
        for lower in replaced {
            patch = RangePatch::new(lower).merge(RangePatch::new(&patch).ranges_from(0));
        }
        changes.iter().for_each(|(_, bytes)| slot.state.add_change(bytes.len()));
        slot.finish(&mut patch);
        patch
    }

    /// The longest run of one record, or of zeros, that begins at byte `at`.
    #[inline]
    pub(crate) fn run(&self, at: usize) -> &'a [u8] {
        if self.0.has_edits() {
            return self.0.edited_run(at);
        }
        let mut end = CHUNK_BYTES;
        for (start, bytes) in self.patches().rev().filter_map(|patch| patch.ranges_from(at).next())
        {
            if start <= at {
                return &bytes[at - start..bytes.len().min(end - start)];
            }
            end = end.min(start);
        }
        let base = self.0.base();
        if at < base.len() { &base[at..base.len().min(end)] } else { &ZEROS[..end - at] }
    }

    /// Appends the bytes in `from..to` to `out`.
    pub(crate) fn write(&self, from: usize, to: usize, out: &mut Vec<u8>) {
        let (base, start) = (self.0.base(), out.len());
        if self.0.has_edits() {
            self.0.write_edited(out);
            out.resize(start + to, 0);
            out.drain(start..start + from);
            return;
        }
        out.extend_from_slice(&base[from.min(base.len())..to.min(base.len())]);
        out.resize(start + to - from, 0);
        self.apply_patches(from, &mut out[start..]);
    }

    /// Fills a buffer of zeros with the bytes from `from` on.
    #[inline]
    pub(crate) fn copy_to(&self, from: usize, out: &mut [u8]) {
        if self.0.has_edits() {
            return self.0.copy_edited(from, out);
        }
        copy_available(self.0.base(), from, out);
        self.apply_patches(from, out);
    }

    /// Applies the patches to a copy of the base's bytes from `from` on.
    #[inline]
    fn apply_patches(&self, from: usize, out: &mut [u8]) {
        let to = from + out.len();
        for patch in self.patches() {
            for (at, bytes) in patch.ranges_from(from).take_while(|(at, _)| *at < to) {
                let (first, end) = (at.max(from), to.min(at + bytes.len()));
                out[first - from..end - from].copy_from_slice(&bytes[first - at..end - at]);
            }
        }
    }

    /// A copy of it with these changes.
    pub(crate) fn merged_with(&self, changes: &[ByteRange<'_>]) -> Vec<u8> {
        let len = self.len_with(changes);
        let mut bytes = Vec::with_capacity(len);
        self.write(0, len, &mut bytes);
        apply(changes, &mut bytes);
        bytes
    }
}

/// A valid patch.
#[derive(Clone, Copy, Default)]
pub(super) struct RangePatch<'a> {
    table: &'a [[u8; RANGE_BYTES]],
    bytes: &'a [u8],
}

impl<'a> RangePatch<'a> {
    #[inline]
    pub(super) fn new(patch: &'a [u8]) -> Self {
        let table_bytes = read_u16(patch, RANGE_COUNT_AT) * RANGE_BYTES;
        let (table, bytes) = patch[RANGE_TABLE_AT..].split_at(table_bytes);
        Self { table: table.as_chunks().0, bytes }
    }

    #[inline]
    fn range(self, nth: usize) -> ByteRange<'a> {
        (
            read_u16(&self.table[nth], 0),
            &self.bytes[self.bytes_before(nth)..read_u16(&self.table[nth], 2)],
        )
    }

    /// The total length of the ranges before this one.
    #[inline]
    fn bytes_before(self, nth: usize) -> usize {
        if nth == 0 { 0 } else { read_u16(&self.table[nth - 1], 2) }
    }

    /// The ranges that do not end before this byte of the chunk.
    #[inline]
    pub(super) fn ranges_from(self, byte: usize) -> impl Iterator<Item = ByteRange<'a>> {
        let after = self.table.partition_point(|range| read_u16(range, 0) <= byte);
        let first = after - usize::from(after > 0 && end_of(self.range(after - 1)) > byte);
        (first..self.table.len()).map(move |nth| self.range(nth))
    }

    /// Where the last range ends in the chunk.
    #[inline]
    fn end(self) -> usize {
        end_of(self.range(self.table.len() - 1))
    }

    /// This patch with newer, sorted and disjoint ranges.
    fn merge<'n>(self, newer: impl Iterator<Item = ByteRange<'n>>) -> Vec<u8> {
        let spare = self.bytes.len() + SPARE_BYTES;
        let mut table = Vec::with_capacity(size_of_val(self.table) + spare);
        table.extend_from_slice(&[0; RANGE_TABLE_AT]);
        let mut writer = RangeWriter { table, bytes: Vec::with_capacity(spare), end: 0 };
        let mut next = 0;
        // The empty range at the end copies the remaining older ones.
        for (at, bytes) in newer.chain([(CHUNK_BYTES, &[][..])]) {
            let earlier = self.table[next..].iter().take_while(|range| read_u16(*range, 0) < at);
            let end = next + earlier.count();
            while next < end {
                // Only those next to a newer range may be cut or joined.
                if next + 1 < end && read_u16(&self.table[next], 0) > writer.end {
                    writer.copy(self, next..end - 1);
                    next = end - 1;
                }
                let (start, old) = self.range(next);
                writer.push(start, &old[..old.len().min(at - start)]);
                if start + old.len() > at {
                    break;
                }
                next += 1;
            }
            writer.push(at, bytes);
        }
        let mut patch = writer.table;
        let count = u16::try_from((patch.len() - RANGE_TABLE_AT) / RANGE_BYTES);
        patch[RANGE_COUNT_AT..RANGE_TABLE_AT]
            .copy_from_slice(&count.expect("the ranges are limited").to_le_bytes());
        patch.extend_from_slice(&writer.bytes);
        patch
    }
}

/// Encodes ascending ranges, and joins adjacent ones.
struct RangeWriter {
    /// The patch up to the end of its table.
    table: Vec<u8>,
    bytes: Vec<u8>,
    /// Where the last range ends in the chunk.
    end: usize,
}

impl RangeWriter {
    /// Adds ranges of a patch, which lie after the earlier ones.
    fn copy(&mut self, patch: RangePatch<'_>, ranges: Range<usize>) {
        let bytes = patch.bytes_before(ranges.start)..patch.bytes_before(ranges.end);
        let (shift, first) = (self.bytes.len().wrapping_sub(bytes.start), self.table.len());
        self.end = end_of(patch.range(ranges.end - 1));
        self.bytes.extend_from_slice(&patch.bytes[bytes]);
        self.table.extend_from_slice(patch.table[ranges].as_flattened());
        for range in self.table[first..].as_chunks_mut::<RANGE_BYTES>().0 {
            let end = read_u16(range, 2).wrapping_add(shift) as u16;
            range[2..].copy_from_slice(&end.to_le_bytes());
        }
    }

    /// Adds the part of a range that lies after the earlier ones.
    #[inline]
    fn push(&mut self, at: usize, bytes: &[u8]) {
        let start = at.max(self.end);
        let Some(bytes @ [_, ..]) = bytes.get(start - at..) else { return };
        self.bytes.extend_from_slice(bytes);
        let [at, end] = [start, self.bytes.len()]
            .map(|number| u16::try_from(number).expect("it is within a chunk").to_le_bytes());
        match self.table[RANGE_TABLE_AT..].last_chunk_mut::<RANGE_BYTES>() {
            Some(last) if start == self.end => last[2..].copy_from_slice(&end),
            _ => self.table.extend_from_slice(&[at[0], at[1], end[0], end[1]]),
        }
        self.end = start + bytes.len();
    }
}

/// Copies the bytes from `from` on to the start of `out`, as far as both go.
#[inline]
pub(crate) fn copy_available(bytes: &[u8], from: usize, out: &mut [u8]) {
    let available = &bytes[from.min(bytes.len())..bytes.len().min(from + out.len())];
    out[..available.len()].copy_from_slice(available);
}

/// Writes ranges into a chunk.
pub(crate) fn apply(ranges: &[ByteRange<'_>], chunk: &mut [u8]) {
    for (at, bytes) in ranges {
        chunk[*at..at + bytes.len()].copy_from_slice(bytes);
    }
}

fn end_of((at, bytes): ByteRange<'_>) -> usize {
    at + bytes.len()
}

/// Whether untrusted bytes are a valid patch, for any chunk.
pub(crate) fn is_valid(value: &[u8]) -> bool {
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
    use super::{
        super::{LEVELS, without_link},
        *,
    };

    fn view<'a>(base: &'a [u8], patches: &'a [Vec<u8>]) -> PatchedChunk<'a> {
        let mut stack = PatchStack::new(base);
        patches.iter().for_each(|patch| stack.push(patch));
        PatchedChunk(stack)
    }

    #[test]
    #[ignore = "slow"]
    fn a_patched_chunk_is_a_vector() {
        // For chunks of any length, or none, every byte is correct after any near or distant
        // changes. The patches go to all levels, and stay within their limit.
        let (mut rng, mut writes) = (fastrand::Rng::with_seed(3), [0; LEVELS]);
        for round in 0..300 {
            let mut chunk: Vec<u8> = match round % 3 {
                0 => Vec::new(),
                _ => (0..rng.usize(1..CHUNK_BYTES)).map(|at| at as u8 | 1).collect(),
            };
            let (mut model, mut patches) = (chunk.clone(), Vec::new());
            for _ in 0..rng.usize(0..200) {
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
                apply(&changes, &mut model);
                let before = view(&chunk, &patches);
                let slot = before.0.next_slot(model.len(), LEVELS - 1, false);
                let slot = slot.filter(|_| before.has_space_for(model.len(), &changes));
                writes[slot.map_or(0, |slot| slot.level)] += 1;
                if let Some(slot) = slot {
                    let patch =
                        without_link(slot.level, &before.patch_with(slot, &changes)).to_vec();
                    assert!(is_valid(&patch));
                    patches.truncate(slot.level - 1);
                    patches.push(patch);
                } else {
                    (chunk, patches) = (before.merged_with(&changes), Vec::new());
                }
                let after = view(&chunk, &patches);
                assert!(after.merged_with(&[]) == model);
                assert!(after.0.bytes_from(0) <= model.len() * 3 / 2 + RANGE_TABLE_AT);
                for byte in [rng.usize(..model.len()), rng.usize(..model.len().min(40))] {
                    assert!(after.run(byte).iter().zip(&model[byte..]).all(|(a, b)| a == b));
                }
            }
        }
        assert!(writes.iter().all(|count| *count > 200), "{writes:?}");
    }

    #[test]
    fn invalid_patches_are_rejected() {
        // Truncated, with unsorted ranges, with ranges past the end of a chunk, or with no ranges.
        let far = [(3, &b"ab"[..]), (100, b"c"), (65_533, b"def")];
        let patch = RangePatch::default().merge(far.into_iter());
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
