//! The builder of the next patch of a packed collection.
//!
//! Adding a change to a patch, and merging two levels, are the same operation: splices are applied
//! to the items as they are with a patch, and the result is encoded in as few splices as possible.

use std::ops::Range;

use super::{
    super::packed::{PackedItems, PackedView, read_u16, write_item},
    BYTES_PER_CHANGE_MIN, LEVELS, PATCH_SIZE_DIVISOR, PatchSlot, PatchStack, PatchedView,
    splices::{
        HEADER_BYTES, ITEMS_AT, LevelCursor, SPLICE_HEADER_BYTES, SPLICES_AT, SpliceHeader, splices,
    },
};

/// A patch under construction.
#[derive(Default)]
pub(crate) struct PatchBuilder {
    pub(super) bytes: Vec<u8>,
    slot: PatchSlot,
    /// Copies of the patches below it.
    lower: [Vec<u8>; LEVELS - 2],
    /// The number of items that it applies to.
    lower_len: usize,
    /// The size of the base, and its number of items.
    base_bytes: usize,
    base_len: usize,
    /// Scratch buffers: the patch before the last change, and the items of that change.
    before: Vec<u8>,
    items: Vec<u8>,
}

impl PatchBuilder {
    /// Begins with the changes of the levels that a patch in this slot replaces.
    pub(super) fn begin(&mut self, stack: &PatchStack<'_>, slot: PatchSlot) {
        let (lower, replaced) = stack.patches().split_at(slot.level - 1);
        for (copy, patch) in self.lower.iter_mut().zip(lower) {
            (*patch).clone_into(copy);
        }
        self.lower_len = PatchedView::new(PatchStack { top: lower.len(), ..*stack }).len();
        (self.slot, self.base_bytes) = (slot, stack.base().len());
        self.base_len = PackedView::new(stack.base()).len();
        self.bytes.clear();
        let Some((first, others)) = replaced.split_first() else {
            self.bytes.resize(HEADER_BYTES, 0);
            return write_u16(&mut self.bytes, ITEMS_AT, self.lower_len);
        };
        self.bytes.extend_from_slice(first);
        others.iter().for_each(|patch| self.apply(splices(patch)));
    }

    /// All patches, this one last.
    fn patches(&self) -> impl Iterator<Item = &[u8]> {
        self.lower[..self.slot.level - 1].iter().chain([&self.bytes]).map(Vec::as_slice)
    }

    /// The base with all patches applied.
    #[inline]
    pub(crate) fn patched<'p>(&'p self, base: PackedView<'p>) -> PatchedView<'p> {
        let mut stack = PatchStack::new(base.items().bytes());
        self.patches().for_each(|patch| stack.push(patch));
        PatchedView::new(stack)
    }

    /// Bytes of all patches.
    pub(crate) fn bytes_len(&self) -> usize {
        self.patches().map(<[u8]>::len).sum()
    }

    /// Whether the patches stay within their size limit with so many more bytes. Items that make
    /// the collection longer waste no memory, and may double it. Their size is an estimate.
    pub(crate) fn has_space_for(&self, bytes: usize) -> bool {
        let added =
            read_u16(&self.bytes, ITEMS_AT).saturating_sub(self.base_len).min(self.base_len);
        let excess =
            (self.bytes_len() + bytes).saturating_sub(self.base_bytes / PATCH_SIZE_DIVISOR);
        excess * self.base_len <= added * self.base_bytes
    }

    /// Whether the patches exceed their size limit.
    pub(crate) fn is_too_large(&self) -> bool {
        !self.has_space_for(0)
    }

    /// Replaces `removed` items of the patched base, starting at index `at`, with `items`.
    ///
    /// # Panics
    /// If the result has more items than a packed collection can have.
    pub(crate) fn splice(&mut self, at: usize, removed: usize, items: &[&[u8]]) {
        let mut encoded = std::mem::take(&mut self.items);
        encoded.clear();
        items.iter().for_each(|item| write_item(&mut encoded, item));
        let splice = SpliceHeader { at, removed, inserted: items.len() };
        self.apply(std::iter::once((splice, PackedItems::from(&encoded, 0))));
        self.items = encoded;
    }

    /// Adds ascending splices of the patched base.
    fn apply<'s>(&mut self, splices: impl Iterator<Item = (SpliceHeader, PackedItems<'s>)>) {
        std::mem::swap(&mut self.bytes, &mut self.before);
        let mut writer = SpliceWriter::new(&mut self.bytes);
        let (mut cursor, mut done) = (LevelCursor::of_patch(&self.before), 0);
        for (splice, inserted) in splices {
            writer.copy(&mut cursor, done..splice.at);
            writer.insert(inserted.bytes(), splice.inserted);
            done = splice.at + splice.removed;
        }
        let len = read_u16(&self.before, ITEMS_AT);
        assert!(done <= len, "a change is within bounds");
        writer.copy(&mut cursor, done..len);
        writer.end(self.lower_len);
    }

    /// The level and the value of the patch's record; `None` if the patches exceed a limit.
    pub(super) fn finish(&mut self) -> Option<(usize, &[u8])> {
        let splices: usize = self.patches().map(|patch| read_u16(patch, SPLICES_AT)).sum();
        if self.is_too_large() || splices > self.base_bytes / BYTES_PER_CHANGE_MIN {
            return None;
        }
        self.slot.finish(&mut self.bytes);
        Some((self.slot.level, &self.bytes))
    }
}

/// Encodes a patch from the items that it keeps and inserts, in their order.
struct SpliceWriter<'a> {
    out: &'a mut Vec<u8>,
    /// The end of the last kept items, as an index in the level below.
    kept_end: usize,
    /// The offset of the open splice in `out`, and how many items it has inserted.
    open: Option<(usize, usize)>,
    splices: usize,
    items: usize,
}

impl<'a> SpliceWriter<'a> {
    fn new(out: &'a mut Vec<u8>) -> Self {
        out.clear();
        out.extend_from_slice(&[0; HEADER_BYTES]);
        Self { out, kept_end: 0, open: None, splices: 0, items: 0 }
    }

    /// Adds a range of the items as they are with another patch of the same level.
    fn copy(&mut self, cursor: &mut LevelCursor<'_>, mut range: Range<usize>) {
        while !range.is_empty() {
            let (lower_index, len) = cursor.seek(range.start);
            let len = len.min(range.len());
            if let Some(index) = lower_index {
                self.end_splice(index);
                (self.items, self.kept_end) = (self.items + len, index + len);
            } else {
                self.insert(cursor.take_encoded(len), len);
            }
            range.start += len;
        }
    }

    /// Inserts `count` items that are encoded already.
    fn insert(&mut self, items: &[u8], count: usize) {
        if count > 0 {
            *self.open_splice() += count;
            self.items += count;
            self.out.extend_from_slice(items);
        }
    }

    /// Opens a splice, unless one is open. Returns its number of inserted items.
    fn open_splice(&mut self) -> &mut usize {
        let open = self.open.get_or_insert_with(|| {
            self.out.extend_from_slice(&[0; SPLICE_HEADER_BYTES]);
            (self.out.len() - SPLICE_HEADER_BYTES, 0)
        });
        &mut open.1
    }

    /// Removes the items up to this index of the level below, and ends the open splice.
    fn end_splice(&mut self, index: usize) {
        if index > self.kept_end {
            self.open_splice();
        }
        if let Some((at, inserted)) = self.open.take() {
            write_u16(self.out, at, self.kept_end);
            write_u16(self.out, at + 2, index - self.kept_end);
            write_u16(self.out, at + 4, inserted);
            self.splices += 1;
        }
    }

    fn end(mut self, lower_len: usize) {
        self.end_splice(lower_len);
        write_u16(self.out, ITEMS_AT, self.items);
        write_u16(self.out, SPLICES_AT, self.splices);
    }
}

fn write_u16(bytes: &mut [u8], at: usize, number: usize) {
    let number = u16::try_from(number).expect("items are counted in 2 bytes");
    bytes[at..at + 2].copy_from_slice(&number.to_le_bytes());
}
