//! The patches of a packed collection, and the view that applies them.
//!
//! ```text
//!  0         4       6         8                                     the patch's end
//!  ├─────────┼───────┼─────────┼──────────┬──────────┬ ┄ ┬──────────┤
//!  │ state   │ items │ splices │ splice 0 │ splice 1 │   │ splice n │
//!  └─────────┴───────┴─────────┴──────────┴──────────┴ ┄ ┴──────────┘
//!  splice:   │ at 2  │ removed 2 │ inserted 2 │ the new items, each as in a packed collection
//! ```
//!
//! A splice removes `removed` items of the level below, starting at index `at`, and inserts others.
//! Splices are sorted, with at least one kept item between them. So one format describes any change
//! of packed items, for every collection type. `items` is the item count with the patch applied.

use smallvec::SmallVec;

use super::{PatchStack, policy::DEPTH_MIN};
use crate::value::{
    integer::PackedInt,
    packed::{PackedItems, PackedView, items_end, read_u16},
};

pub(super) const ITEMS_AT: usize = 4;
pub(super) const SPLICES_AT: usize = 6;
pub(super) const HEADER_BYTES: usize = 8;

/// The size of a splice's header.
pub(super) const SPLICE_HEADER_BYTES: usize = 6;

/// The index of an entry's first item, and its second item if it has two.
pub(crate) type FoundEntry<'a> = (usize, Option<&'a [u8]>);

/// A view of a packed collection with its patches applied.
#[derive(Clone, Copy)]
pub(crate) struct PatchedView<'a>(pub(super) PatchStack<'a>);

impl<'a> PatchedView<'a> {
    #[inline]
    pub(crate) const fn new(stack: PatchStack<'a>) -> Self {
        Self(stack)
    }

    /// The collection without its patches.
    #[inline]
    pub(crate) fn base(&self) -> PackedView<'a> {
        PackedView::new(self.0.base())
    }

    /// The number of items.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.0.patches().last().map_or_else(|| self.base().len(), |top| read_u16(top, ITEMS_AT))
    }

    /// The size of the base and the patches, in bytes.
    pub(crate) fn bytes_len(&self) -> usize {
        self.0.bytes_from(0)
    }

    /// About the size of a new base, if the collection has grown, and otherwise that of its base.
    pub(super) fn estimated_bytes(&self) -> usize {
        let bytes = self.0.base().len();
        (bytes * self.len() / self.base().len().max(1)).clamp(bytes, self.bytes_len())
    }

    /// As [`PackedView::has_long_items`].
    #[inline]
    pub(crate) fn has_long_items(&self) -> bool {
        self.base().has_long_items()
    }

    /// Whether the items are integers.
    #[inline]
    pub(crate) fn has_integers(&self) -> bool {
        self.base().has_integers()
    }

    /// The items in their order.
    #[inline]
    pub(crate) fn items(&self) -> PatchedItems<'a> {
        let (base, top) = (self.base(), self.0.top);
        let mut cursors = SmallVec::with_capacity(top + 1);
        cursors.push(LevelCursor {
            items: base.items(),
            end: base.len(),
            ..LevelCursor::default()
        });
        cursors.extend(self.0.patches().iter().map(|patch| LevelCursor::of_patch(patch)));
        let (run, len) = (base.items(), self.len());
        PatchedItems { cursors, top, len, run, run_level: 0, run_end: 0, left: 0 }
    }

    /// The entry whose first item is `wanted`. Only for collections with unique entries, whose
    /// splices replace whole entries or second items.
    pub(crate) fn find(&self, wanted: &[u8], items_per_entry: usize) -> Option<FoundEntry<'a>> {
        let base = self.base();
        let mut found = base.find_with_index(wanted, items_per_entry).map(|(index, span)| {
            (index, (items_per_entry > 1).then(|| base.item(base.next_span(span))))
        });
        let integer = if base.has_integers() { Some(PackedInt::parse(wanted)?) } else { None };
        let wanted = integer.as_ref().map_or(wanted, PackedInt::item);
        for patch in self.0.patches() {
            found = found
                .and_then(|entry| find_kept(patch, entry))
                .or_else(|| find_inserted(patch, wanted, items_per_entry));
        }
        found
    }

    /// The item at an index, which must exist. `base_item` returns one of the base.
    #[inline]
    pub(crate) fn item(
        &self,
        mut index: usize,
        base_item: impl FnOnce(PackedView<'a>, usize) -> &'a [u8],
    ) -> &'a [u8] {
        for patch in self.0.patches().iter().rev() {
            let mut cursor = LevelCursor::of_patch(patch);
            match cursor.seek(index).0 {
                Some(lower_index) => index = lower_index,
                None => return cursor.items.next().expect("a splice has its items"),
            }
        }
        base_item(self.base(), index)
    }

    /// Appends it to `out` as a packed collection without patches.
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        if !self.0.is_patched() {
            return self.base().write(out);
        }
        out.reserve(self.bytes_len());
        out.extend_from_slice(&self.base().header_with_len(self.len()));
        self.for_each_run(|run| out.extend_from_slice(run));
    }

    /// The size that it has without patches. This scans the items.
    pub(super) fn merged_bytes(&self) -> usize {
        let mut bytes = self.base().items().at();
        self.for_each_run(|run| bytes += run.len());
        bytes
    }

    /// Visits the encoded items, as many at a time as are adjacent in a record.
    fn for_each_run(&self, mut emit: impl FnMut(&[u8])) {
        let (mut items, mut index) = (self.items(), 0);
        while index < items.len {
            let (level, len) = items.seek(index);
            emit(items.cursors[level].take_encoded(len));
            index += len;
        }
    }

    /// Whether each patch, which must be valid, matches the level below it.
    pub(super) fn fits(&self, items_per_entry: usize) -> bool {
        let mut len = self.base().len();
        self.0.patches().iter().all(|patch| {
            let lower_len = std::mem::replace(&mut len, read_u16(patch, ITEMS_AT));
            let (mut removed, mut inserted) = (0, 0);
            let ends_within = splices(patch).all(|(splice, _)| {
                (removed, inserted) = (removed + splice.removed, inserted + splice.inserted);
                splice.at + splice.removed <= lower_len
            });
            ends_within
                && lower_len + inserted == len + removed
                && len > 0
                && len.is_multiple_of(items_per_entry)
        })
    }
}

/// An entry of the level below as it is with a patch; `None` if the patch removes it.
#[inline]
fn find_kept<'a>(patch: &'a [u8], (index, mut second): FoundEntry<'a>) -> Option<FoundEntry<'a>> {
    let mut moved = index;
    for (splice, mut inserted) in splices(patch) {
        if splice.at > index {
            if splice.at == index + 1 && splice.removed > 0 {
                second = second.and_then(|_| inserted.next());
            }
            break;
        }
        if index < splice.at + splice.removed {
            return None;
        }
        moved = moved + splice.inserted - splice.removed;
    }
    Some((moved, second))
}

/// Finds an entry among the items that a patch inserts.
fn find_inserted<'a>(
    patch: &'a [u8],
    wanted: &[u8],
    items_per_entry: usize,
) -> Option<FoundEntry<'a>> {
    let (mut kept, mut passed) = (0, 0);
    for (splice, mut inserted) in splices(patch) {
        let first = passed + splice.at - kept;
        (kept, passed) = (splice.at + splice.removed, first + splice.inserted);
        if items_per_entry == 1 {
            if let Some(nth) = inserted.seek_item(wanted) {
                return Some((first + nth, None));
            }
            continue;
        }
        // A splice may begin with a second item.
        inserted.advance(first % 2);
        if let Some(nth) = inserted.seek_field(wanted) {
            return Some((first + first % 2 + nth, inserted.nth(1)));
        }
    }
    None
}

/// The header of one splice.
#[derive(Clone, Copy, Default)]
pub(super) struct SpliceHeader {
    pub(super) at: usize,
    pub(super) removed: usize,
    pub(super) inserted: usize,
}

impl SpliceHeader {
    #[inline(always)]
    fn read(bytes: &[u8], at: usize) -> Self {
        let bytes = &bytes[at..][..SPLICE_HEADER_BYTES];
        Self { at: read_u16(bytes, 0), removed: read_u16(bytes, 2), inserted: read_u16(bytes, 4) }
    }
}

/// The splices of a valid patch, each with exactly the items that it inserts.
#[inline]
pub(super) fn splices(patch: &[u8]) -> impl Iterator<Item = (SpliceHeader, PackedItems<'_>)> {
    let mut next = HEADER_BYTES;
    (0..read_u16(patch, SPLICES_AT)).rev().map(move |remaining| {
        let splice = SpliceHeader::read(patch, next);
        let start = next + SPLICE_HEADER_BYTES;
        let items = match remaining {
            0 => &patch[start..],
            _ => PackedItems::from(patch, start).take_encoded(splice.inserted),
        };
        next = start + items.len();
        (splice, PackedItems::from(items, 0))
    })
}

/// Whether untrusted bytes are a valid patch, for any base.
pub(super) fn is_valid(patch: &[u8]) -> bool {
    if patch.len() < HEADER_BYTES {
        return false;
    }
    let (mut next, mut free) = (HEADER_BYTES, 0);
    for _ in 0..read_u16(patch, SPLICES_AT) {
        if patch.len() - next < SPLICE_HEADER_BYTES {
            return false;
        }
        let splice = SpliceHeader::read(patch, next);
        let items = items_end(patch, next + SPLICE_HEADER_BYTES, splice.inserted);
        let Some(end) = items.filter(|_| splice.at >= free && splice.removed + splice.inserted > 0)
        else {
            return false;
        };
        (next, free) = (end, splice.at + splice.removed + 1);
    }
    next == patch.len()
}

/// A forward cursor over the items as they are at one level. A base is like one long splice.
#[derive(Clone, Default)]
pub(super) struct LevelCursor<'a> {
    /// The current splice, and the number of splices after it.
    splice: SpliceHeader,
    splices_left: usize,
    /// Its inserted items from the index `next` on. They end at the index `end`.
    items: PackedItems<'a>,
    next: usize,
    end: usize,
}

impl<'a> LevelCursor<'a> {
    #[inline]
    pub(super) fn of_patch(patch: &'a [u8]) -> Self {
        let items = PackedItems::from(patch, HEADER_BYTES);
        Self { splices_left: read_u16(patch, SPLICES_AT), items, ..Self::default() }
    }

    /// Advances to an item. Returns its index in the level below, or `None` if this level inserts
    /// it, and for how many consecutive items the same holds.
    #[inline]
    pub(super) fn seek(&mut self, index: usize) -> (Option<usize>, usize) {
        while index >= self.end {
            let kept_from = self.splice.at + self.splice.removed;
            if self.splices_left == 0 {
                return (Some(kept_from + index - self.end), usize::MAX);
            }
            self.items.advance(self.end - self.next);
            let (patch, at) = (self.items.bytes(), self.items.at());
            self.splice = SpliceHeader::read(patch, at);
            self.splices_left -= 1;
            self.items = PackedItems::from(patch, at + SPLICE_HEADER_BYTES);
            self.next = self.end + self.splice.at - kept_from;
            self.end = self.next + self.splice.inserted;
        }
        if index < self.next {
            return (Some(self.splice.at - (self.next - index)), self.next - index);
        }
        self.items.advance(index - self.next);
        self.next = index;
        (None, self.end - index)
    }

    /// Skips `count` inserted items, and returns their bytes with their lengths.
    #[inline]
    pub(super) fn take_encoded(&mut self, count: usize) -> &'a [u8] {
        self.next += count;
        if self.splices_left == 0 && self.next == self.end {
            return &self.items.bytes()[self.items.at()..];
        }
        self.items.take_encoded(count)
    }
}

/// Iterator over the items of a patched collection. It reads a *run* of adjacent items of one
/// record at a time.
#[derive(Clone)]
pub(crate) struct PatchedItems<'a> {
    cursors: SmallVec<LevelCursor<'a>, { DEPTH_MIN + 1 }>,
    top: usize,
    len: usize,
    /// The rest of the current run, its level, the index after it, and its number of items.
    run: PackedItems<'a>,
    run_level: usize,
    run_end: usize,
    left: usize,
}

impl<'a> PatchedItems<'a> {
    /// Advances the cursors to an item. Returns the level and the length of the run from there.
    #[inline]
    fn seek(&mut self, mut index: usize) -> (usize, usize) {
        let (mut level, mut len) = (self.top, self.len - index);
        let cursors = &mut self.cursors[..];
        loop {
            let (lower_index, len_max) = cursors[level].seek(index);
            len = len.min(len_max);
            let Some(lower_index) = lower_index else { return (level, len) };
            (level, index) = (level - 1, lower_index);
        }
    }

    /// Starts a run `count` items after the current one, and returns its first item.
    #[inline(never)]
    fn next_run(&mut self, count: usize) -> Option<&'a [u8]> {
        // The cursor need not skip the items again that were read.
        let cursor = &mut self.cursors[self.run_level];
        cursor.items = self.run.clone();
        cursor.next -= std::mem::take(&mut self.left);
        self.run_end = self.run_end.saturating_add(count);
        if self.run_end >= self.len {
            return None;
        }
        let (level, len) = self.seek(self.run_end);
        self.cursors[level].next += len;
        self.run = self.cursors[level].items.clone();
        (self.run_level, self.run_end, self.left) = (level, self.run_end + len, len - 1);
        self.run.next()
    }
}

impl<'a> Iterator for PatchedItems<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        if self.left == 0 {
            return self.next_run(0);
        }
        self.left -= 1;
        self.run.next()
    }

    /// Skips whole runs. It does not scan the base for an item of a patch.
    #[inline]
    fn nth(&mut self, count: usize) -> Option<&'a [u8]> {
        if count >= self.left {
            return self.next_run(count - self.left);
        }
        self.left -= count + 1;
        self.run.nth(count)
    }
}
