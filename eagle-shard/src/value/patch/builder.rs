//! The builder of the next patch of a packed collection.
//!
//! Adding a change to a patch, and merging two levels, are the same operation: splices are applied
//! to the items as they are with a patch, and the result is encoded in as few splices as possible.

use std::ops::Range;

use super::{
    super::packed::{PackedItems, is_same_item, read_u16, resize_range, write_item},
    BYTES_PER_CHANGE_MIN, PatchSlot, PatchedView,
    splices::{
        HEADER_BYTES, ITEMS_AT, LevelCursor, SPLICE_HEADER_BYTES, SPLICES_AT, SpliceHeader, splices,
    },
};

/// The size up to which patches may more than double a collection. It limits the memory that is
/// wasted if the added items are much shorter than estimated.
const GROWTH_BYTES_MAX: usize = 16 << 10;

/// A patch under construction.
#[derive(Default)]
pub(crate) struct PatchBuilder {
    pub(super) bytes: Vec<u8>,
    slot: PatchSlot,
    /// The size of the patches below it, and their number of splices.
    lower_bytes: usize,
    lower_splices: usize,
    /// The number of items that it applies to.
    lower_len: usize,
    /// The size of the base, and its number of items.
    base_bytes: usize,
    base_len: usize,
    /// The most splices that all patches may have.
    splices_max: usize,
    /// An item that the command has searched, and the result while it holds.
    pub(super) known_item: Vec<u8>,
    pub(super) known_index: Option<Option<usize>>,
    /// Scratch buffers: the patch before the last change, and the items of that change.
    before: Vec<u8>,
    items: Vec<u8>,
}

impl PatchBuilder {
    /// Begins with the changes of the levels that a patch in this slot replaces, and removes those
    /// from the view.
    #[inline]
    pub(super) fn begin(&mut self, view: &mut PatchedView<'_>, slot: PatchSlot) {
        self.splices_max = view.estimated_bytes() / BYTES_PER_CHANGE_MIN;
        let top = std::mem::replace(&mut view.0.top, slot.level - 1);
        (self.slot, self.lower_len, self.lower_bytes) = (slot, view.len(), view.0.bytes_from(1));
        self.lower_splices = view.0.patches().iter().map(|patch| read_u16(patch, SPLICES_AT)).sum();
        (self.base_bytes, self.base_len) = (view.0.base().len(), view.base().len());
        self.bytes.clear();
        if let Some((first, others)) = view.0.levels[..=top][slot.level..].split_first() {
            self.bytes.extend_from_slice(first);
            others.iter().for_each(|patch| self.apply(splices(patch)));
        } else {
            self.bytes.resize(HEADER_BYTES, 0);
            write_u16(&mut self.bytes, ITEMS_AT, self.lower_len);
        }
    }

    /// The index of the entry with this first item, with this patch applied.
    #[inline]
    pub(crate) fn find(
        &self,
        lower: &PatchedView<'_>,
        item: &[u8],
        items_per_entry: usize,
    ) -> Option<usize> {
        let search = || self.patched(lower).find(item, items_per_entry).map(|found| found.0);
        let known = self.known_index.filter(|_| is_same_item(&self.known_item, item));
        known.inspect(|known| debug_assert_eq!(*known, search())).unwrap_or_else(search)
    }

    /// Replaces the second item of the entry at an index.
    pub(crate) fn set_value(&mut self, index: usize, value: &[u8]) {
        let known = self.known_index;
        self.splice(index + 1, 1, &[value]);
        self.known_index = known;
    }

    /// The levels below this patch, with it applied.
    #[inline]
    pub(crate) fn patched<'p>(&'p self, lower: &PatchedView<'p>) -> PatchedView<'p> {
        let mut view = *lower;
        view.0.push(&self.bytes);
        view
    }

    /// The number of items with this patch applied.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        read_u16(&self.bytes, ITEMS_AT)
    }

    /// The size of this patch.
    pub(crate) const fn bytes_len(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the patches stay within their size limit with so many more bytes. Items that make
    /// the collection longer waste no memory. Their size is an estimate. Short ones may only double
    /// it, because a base is faster to search.
    pub(crate) fn has_space_for(&self, bytes: usize) -> bool {
        let (state, added) = (self.slot.state, self.len().saturating_sub(self.base_len));
        let bytes = self.lower_bytes + self.bytes.len() + bytes;
        let (added, overhead_of) = match state.is_deep() && bytes <= GROWTH_BYTES_MAX {
            true => (added, self.base_len + added),
            false => (added.min(self.base_len), self.base_len),
        };
        bytes * self.base_len
            <= added * self.base_bytes + state.overhead_bytes_max(overhead_of * self.base_bytes)
    }

    /// Whether the patched collection is known to have at most so many bytes. Long items are few
    /// enough to be measured. Otherwise each change close to that limit would rewrite the base.
    pub(crate) fn is_within(&self, lower: &PatchedView<'_>, bytes_max: usize) -> bool {
        self.base_bytes + self.lower_bytes + self.bytes.len() <= bytes_max
            || self.slot.state.is_deep() && self.patched(lower).merged_bytes() <= bytes_max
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
        self.known_index = None;
        let mut encoded = std::mem::take(&mut self.items);
        encoded.clear();
        for item in items {
            write_item(&mut encoded, item);
            self.slot.state.add_change(item.len());
        }
        let splice = SpliceHeader { at, removed, inserted: items.len() };
        if !self.splice_in_place(splice, &encoded) {
            self.apply(std::iter::once((splice, PackedItems::from(&encoded, 0))));
        }
        self.items = encoded;
    }

    /// Adds a change that only inserts or replaces among the new items of one splice, as pushes
    /// and counters do, or that touches no splice. The other splices then stay as they are. Returns
    /// false for any other.
    fn splice_in_place(&mut self, change: SpliceHeader, encoded: &[u8]) -> bool {
        if change.inserted == 0 {
            return false;
        }
        let (mut header_at, mut kept, mut end) = (HEADER_BYTES, 0, 0);
        let mut touched = None;
        for (splice, items) in splices(&self.bytes) {
            let first = end + splice.at - kept;
            if change.at + change.removed < first {
                break;
            }
            (kept, end) = (splice.at + splice.removed, first + splice.inserted);
            if change.at <= end {
                touched = Some((splice, items, first));
                break;
            }
            header_at += SPLICE_HEADER_BYTES + items.bytes().len();
        }
        let Some((old, mut items, first)) = touched else {
            assert!(change.at + change.removed <= self.len(), "a change is within bounds");
            let splice = SpliceHeader { at: kept + change.at - end, ..change };
            self.insert_splice(header_at, splice, encoded);
            return true;
        };
        if change.at < first || change.at + change.removed > end {
            return false;
        }
        let skipped =
            if change.at == end { items.bytes() } else { items.take_encoded(change.at - first) };
        let start = header_at + SPLICE_HEADER_BYTES + skipped.len();
        let replaced = start..start + items.take_encoded(change.removed).len();
        resize_range(&mut self.bytes, replaced, encoded.len());
        self.bytes[start..start + encoded.len()].copy_from_slice(encoded);
        for (at, len) in [(header_at + 4, old.inserted), (ITEMS_AT, self.len())] {
            write_u16(&mut self.bytes, at, len + change.inserted - change.removed);
        }
        true
    }

    /// Inserts a splice of the level below at an offset of the patch.
    fn insert_splice(&mut self, offset: usize, splice: SpliceHeader, encoded: &[u8]) {
        resize_range(&mut self.bytes, offset..offset, SPLICE_HEADER_BYTES + encoded.len());
        self.bytes[offset + SPLICE_HEADER_BYTES..][..encoded.len()].copy_from_slice(encoded);
        for (at, number) in [
            (offset, splice.at),
            (offset + 2, splice.removed),
            (offset + 4, splice.inserted),
            (ITEMS_AT, self.len() + splice.inserted - splice.removed),
            (SPLICES_AT, read_u16(&self.bytes, SPLICES_AT) + 1),
        ] {
            write_u16(&mut self.bytes, at, number);
        }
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
        let splices = self.lower_splices + read_u16(&self.bytes, SPLICES_AT);
        if self.is_too_large() || splices > self.splices_max {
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

#[inline]
fn write_u16(bytes: &mut [u8], at: usize, number: usize) {
    let number = u16::try_from(number).expect("items are counted in 2 bytes");
    bytes[at..at + 2].copy_from_slice(&number.to_le_bytes());
}
