//! Patches that insert or remove bytes within a string of up to 64 KiB.
//!
//! ```text
//!  0       4     6     8       10                    the patch's end
//!  ├───────┼─────┼─────┼───────┼────────┬────────┬ ┄ ┬────────┤
//!  │ state │ 0   │ len │ count │ edit 0 │ edit 1 │   │ edit n │
//!  └───────┴─────┴─────┴───────┴────────┴────────┴ ┄ ┴────────┘
//!  edit:   │ at 2 │ removed 2 │ inserted 2 │ the new bytes
//! ```
//!
//! The zero distinguishes it from a patch of [`super::ranges`]. Each edit applies to the result of
//! the earlier ones, which is first padded with zeros if it is too short. So a range is an edit
//! that removes as much as it inserts, and patches are merged by concatenation. `len` is the
//! length of the result, and `count` the number of edits and ranges up to this level.
//!
//! Invariant: all patches above one with edits have edits too.

use smallvec::SmallVec;

use super::{
    BYTES_PER_CHANGE_MIN, LINK_BYTES, LevelOffsets, PatchStack,
    ranges::{ByteRange, PatchedChunk, RangePatch, copy_available},
};
use crate::{
    shard::Shard,
    value::{
        large::{CHUNK_BYTES, ZEROS},
        packed::read_u16,
    },
};

const LEN_AT: usize = LINK_BYTES + 2;
const COUNT_AT: usize = LEN_AT + 2;
const HEADER_BYTES: usize = COUNT_AT + 2;
const EDIT_HEADER_BYTES: usize = 6;

/// The most edits in a stack. A read moves a part of the string for each.
const EDITS_MAX: usize = 32;

/// Replaces `removed` bytes at an offset with others.
#[derive(Clone, Copy)]
pub(crate) struct ByteEdit<'a> {
    at: usize,
    removed: usize,
    bytes: &'a [u8],
}

impl<'a> ByteEdit<'a> {
    pub(super) const fn overwrite((at, bytes): ByteRange<'a>) -> Self {
        Self { at, removed: bytes.len(), bytes }
    }

    /// The length of a string after this edit.
    fn len_after(&self, len: usize) -> usize {
        len.max(self.at + self.removed) - self.removed + self.bytes.len()
    }

    /// Applies it to the string that begins at `start` in a buffer.
    fn apply(&self, out: &mut Vec<u8>, start: usize) {
        let (at, old_end) = (start + self.at, out.len());
        let end = start + self.len_after(old_end - start);
        out.resize(end.max(old_end), 0);
        out.copy_within(old_end.min(at + self.removed)..old_end, at + self.bytes.len());
        out[at..at + self.bytes.len()].copy_from_slice(self.bytes);
        out.truncate(end);
    }

    /// Appends its encoding; `None` if a number is too large for that.
    fn write(&self, out: &mut Vec<u8>) -> Option<()> {
        for number in [self.at, self.removed, self.bytes.len()] {
            out.extend_from_slice(&u16::try_from(number).ok()?.to_le_bytes());
        }
        out.extend_from_slice(self.bytes);
        Some(())
    }
}

/// The edits between successive states of a string. The default has given up on them.
#[derive(Default)]
pub(crate) struct StringDiff {
    last: Vec<u8>,
    encoded: Option<Vec<u8>>,
    count: usize,
}

impl StringDiff {
    /// Adds one edit, from the first to the last byte that differs from the previous state.
    pub(crate) fn record(&mut self, new: &[u8]) {
        const BLOCK: usize = 32;
        let Some(encoded) = &mut self.encoded else { return };
        let old = &self.last[..];
        let at = BLOCK * count_equal(old.as_chunks::<BLOCK>().0.iter().zip(new.as_chunks().0));
        let at = at + count_equal(old[at..].iter().zip(&new[at..]));
        let (old, new) = (&old[at..], &new[at..]);
        let blocks = [old, new].map(|rest| rest.as_rchunks::<BLOCK>().1);
        let kept = BLOCK * count_equal(blocks[0].iter().rev().zip(blocks[1].iter().rev()));
        let (old, new) = (&old[..old.len() - kept], &new[..new.len() - kept]);
        let kept = count_equal(old.iter().rev().zip(new.iter().rev()));
        let edit = ByteEdit { at, removed: old.len() - kept, bytes: &new[..new.len() - kept] };
        if edit.removed + edit.bytes.len() > 0 {
            edit.apply(&mut self.last, 0);
            self.count += 1;
            if self.count > EDITS_MAX / 4 || edit.write(encoded).is_none() {
                self.encoded = None;
            }
        }
    }

    /// The edits; `None` if the string should be written whole.
    pub(crate) fn edits(&self) -> Option<impl Iterator<Item = ByteEdit<'_>>> {
        self.encoded.as_deref().map(decode)
    }
}

fn count_equal<T: PartialEq>(pairs: impl Iterator<Item = (T, T)>) -> usize {
    pairs.take_while(|(old, new)| old == new).count()
}

impl Shard {
    /// Begins to record the changes of a string, if they can become a patch.
    pub(crate) fn begin_diff(&self, string: &[u8]) -> StringDiff {
        if !self.is_patchable(string.len()) {
            return StringDiff::default();
        }
        StringDiff { last: string.to_vec(), encoded: Some(Vec::new()), count: 0 }
    }

    /// The level and the record value of the patch that adds edits to a split string. `None` if
    /// the string must be written whole.
    pub(crate) fn build_edit_patch<'a>(
        &self,
        levels: &LevelOffsets,
        changes: impl Iterator<Item = ByteEdit<'a>>,
    ) -> Option<(usize, Vec<u8>)> {
        let stack = levels.read(&self.log, &[]);
        let (mut len, mut count) = (PatchedChunk(stack).len(), PatchedChunk(stack).range_count());
        let slot = self.next_patch_slot(levels, &stack, len)?;
        let mut patch = vec![0; HEADER_BYTES];
        stack.edits_from(slot.level).iter().try_for_each(|edit| edit.write(&mut patch))?;
        for edit in changes {
            edit.write(&mut patch)?;
            (len, count) = (edit.len_after(len), count + 1);
        }
        for (at, number) in [(LEN_AT, len), (COUNT_AT, count)] {
            patch[at..at + 2].copy_from_slice(&u16::try_from(number).ok()?.to_le_bytes());
        }
        let bytes = stack.bytes_from(1) - stack.bytes_from(slot.level) + patch.len();
        slot.finish(&mut patch);
        let fits = count <= EDITS_MAX.min(len / BYTES_PER_CHANGE_MIN)
            && bytes <= slot.state.overhead_bytes_max(len);
        fits.then_some((slot.level, patch))
    }
}

impl<'a> PatchStack<'a> {
    /// Whether the patches of a string have edits.
    #[inline]
    pub(crate) fn has_edits(&self) -> bool {
        self.patches().last().is_some_and(|top| is_edit_patch(top))
    }

    /// The changes of a level and of those above it, oldest first.
    fn edits_from(&self, level: usize) -> SmallVec<ByteEdit<'a>, EDITS_MAX> {
        let mut edits = SmallVec::new();
        for patch in &self.patches()[level - 1..] {
            if is_edit_patch(patch) {
                edits.extend(decode(&patch[HEADER_BYTES..]));
            } else {
                edits.extend(RangePatch::new(patch).ranges_from(0).map(ByteEdit::overwrite));
            }
        }
        edits
    }

    /// Whether the valid patches of a string can be applied together.
    pub(super) fn has_consistent_edits(&self) -> bool {
        let len =
            || self.edits_from(1).iter().fold(self.base().len(), |len, edit| edit.len_after(len));
        self.patches().is_sorted_by_key(|patch| is_edit_patch(patch))
            && (!self.has_edits() || self.edited_len() == len())
    }

    pub(super) fn edited_len(&self) -> usize {
        read_u16(self.levels[self.top], LEN_AT)
    }

    pub(super) fn edit_count(&self) -> usize {
        read_u16(self.levels[self.top], COUNT_AT)
    }

    /// As [`PatchedChunk::copy_to`].
    pub(super) fn copy_edited(&self, from: usize, out: &mut [u8]) {
        let (edits, mut done) = (self.edits_from(1), 0);
        while done < out.len() {
            let run = self.run_with(&edits, from + done);
            copy_available(run, 0, &mut out[done..]);
            done += run.len();
        }
    }

    /// As [`PatchedChunk::run`].
    pub(super) fn edited_run(&self, at: usize) -> &'a [u8] {
        self.run_with(&self.edits_from(1), at)
    }

    /// Follows an offset back through all edits, to the record that has its byte.
    fn run_with(&self, edits: &[ByteEdit<'a>], mut at: usize) -> &'a [u8] {
        let (mut run, mut len) = (self.base(), CHUNK_BYTES - at);
        for edit in edits.iter().rev() {
            if at < edit.at {
                len = len.min(edit.at - at);
            } else if at < edit.at + edit.bytes.len() {
                (run, at) = (edit.bytes, at - edit.at);
                break;
            } else {
                at = at - edit.bytes.len() + edit.removed;
            }
        }
        if at < run.len() { &run[at..run.len().min(at + len)] } else { &ZEROS[..len] }
    }

    /// Appends the whole string to `out`.
    pub(super) fn write_edited(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(self.base());
        self.edits_from(1).iter().for_each(|edit| edit.apply(out, start));
    }
}

/// Whether a patch of a string has edits, and not ranges.
#[inline]
pub(super) fn is_edit_patch(patch: &[u8]) -> bool {
    matches!(patch.get(LINK_BYTES..LEN_AT), Some([0, 0]))
}

/// Whether untrusted bytes are a valid patch, for any string.
pub(super) fn is_valid(patch: &[u8]) -> bool {
    let size = |edit: ByteEdit<'_>| EDIT_HEADER_BYTES + edit.bytes.len();
    is_edit_patch(patch)
        && patch.len() >= HEADER_BYTES
        && HEADER_BYTES + decode(&patch[HEADER_BYTES..]).map(size).sum::<usize>() == patch.len()
}

/// The complete edits at the start of some bytes.
#[inline]
fn decode(mut rest: &[u8]) -> impl Iterator<Item = ByteEdit<'_>> {
    std::iter::from_fn(move || {
        let header = rest.split_off(..EDIT_HEADER_BYTES)?;
        let bytes = rest.split_off(..read_u16(header, 4))?;
        Some(ByteEdit { at: read_u16(header, 0), removed: read_u16(header, 2), bytes })
    })
}
