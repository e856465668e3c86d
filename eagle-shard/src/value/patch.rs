//! Patches: all changes to a packed (single-record) collection since it was written whole (its
//! *base*), in one small separate record.
//!
//! ```text
//!  index entry ─▶ base: key, id, items          Patches: id ─▶ offset
//!                            ▲                                   │
//!                            │ same id                           ▼
//!                 patch: id, splices of the base's items ◀───────┘
//!
//!  0         4       6         8                                     the value's end
//!  ├─────────┼───────┼─────────┼──────────┬──────────┬ ┄ ┬──────────┤
//!  │ written │ items │ splices │ splice 0 │ splice 1 │   │ splice n │
//!  └─────────┴───────┴─────────┴──────────┴──────────┴ ┄ ┴──────────┘
//!  splice:   │ at 2  │ removed 2 │ inserted 2 │ the new items, each as in a packed collection
//! ```
//!
//! A splice removes `removed` items of the base, starting at index `at`, and inserts others.
//! Splices are sorted, with at least one base item between them. So one format describes any change
//! of packed items, for every collection type. `items` is the item count with the patch applied.
//!
//! **One patch, not a chain.** A change writes a patch with everything that changed since the base,
//! and the previous patch is dead. So a read always needs two records; the newest patch of an id is
//! correct wherever it is in the log, and in any scan order; and any state that corruption may
//! bring back really existed. Consecutive changes in one commit leave only their last patch.
//!
//! **Merging.** Each base record has a new id, so a patch can only apply to its own base. When the
//! patches written since (`written`, in record bytes) would total more than the base, the whole is
//! rewritten under a new id. So patches cost at most as much as the base, which is the best that a
//! bound on their sum can do. With changes of `e` bytes to different parts of a base of `b` bytes,
//! about √(2b/e) patches are written per base, and 2·√(be/2) bytes per change instead of `b`. For
//! 100 fields of 4 + 16 bytes that is 340 instead of 2150, and 100 if one field changes repeatedly.
//! A patch larger than the base divided by [`PATCH_SIZE_DIVISOR`] is merged instead of written,
//! because a read scans both and each change rewrites the patch. Below [`BASE_BYTES_MIN`],
//! rewriting the whole is as cheap as a patch and its lookup.
//!
//! The first change above that size writes the whole under an id; a collection that never changes
//! has none. Any other rewrite of the base (a new key or expiry) merges the patch too: if
//! corruption then loses the new record and the old one comes back, it comes with its patches and
//! shows the key's earlier state. Compaction moves base and patch independently. A base without a
//! patch is complete; a patch without a base is dead. Patches are not used when records are changed
//! in place.
//!
//! Invariant: the table holds exactly the patches of bases in the index or the lazy-free queue
//! (removed data that is freed in the background).

mod builder;
mod table;

use eagle_pmem::{CollectionId, PoolOffset, RecordKind, RecordParts};

use super::{
    integer::PackedInt,
    packed::{self, PackedItems, PackedView, items_end, read_u16},
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::{FoundKey, NewValue},
    shard::Shard,
};

pub(crate) use builder::PatchBuilder;
pub(crate) use table::PatchTable;

/// Packed bytes above which changes are written as patches.
pub(crate) const BASE_BYTES_MIN: usize = 1 << 10;

/// A patch may take at most the base's size divided by this.
const PATCH_SIZE_DIVISOR: usize = 4;

/// Higher ids are reserved for large collections and strings. Bases use one id per merge, and
/// without one they are written whole.
const BASE_ID_MAX: u64 = 3 << (CollectionId::BITS - 2);

const ITEMS_AT: usize = 4;
const SPLICES_AT: usize = 6;
const HEADER_BYTES: usize = 8;

/// The size of a splice's header.
const SPLICE_HEADER_BYTES: usize = 6;

/// A view of a packed collection with its patch applied.
#[derive(Clone, Copy)]
pub(crate) struct PatchedView<'a> {
    base: PackedView<'a>,
    patch: &'a [u8],
}

impl<'a> PatchedView<'a> {
    pub(crate) const fn new(base: PackedView<'a>, patch: &'a [u8]) -> Self {
        Self { base, patch }
    }

    /// The number of items.
    #[inline]
    pub(crate) fn len(self) -> usize {
        read_u16(self.patch, ITEMS_AT)
    }

    /// The size of the base and the patch, in bytes.
    pub(crate) fn bytes_len(self) -> usize {
        self.base.bytes_len() + self.patch.len()
    }

    /// The items in their order.
    #[inline]
    pub(crate) fn items(self) -> PatchedItems<'a> {
        let mut items = PatchedItems {
            base: self.base.items(),
            base_len: self.base.len(),
            until: 0,
            passed: 0,
            splice: SpliceHeader::default(),
            splices: read_u16(self.patch, SPLICES_AT),
            inserted: PackedItems::from(self.patch, HEADER_BYTES),
            left: 0,
        };
        items.read_next_splice();
        items
    }

    /// The index of the item equal to `wanted`, comparing only the first item of each entry, and
    /// the next item if it belongs to the same entry. Only for collections with unique entries,
    /// whose splices keep entries whole.
    #[inline]
    pub(crate) fn find(
        self,
        wanted: &[u8],
        items_per_entry: usize,
    ) -> Option<(usize, Option<&'a [u8]>)> {
        self.find_in_base(wanted, items_per_entry)
            .or_else(|| self.find_inserted(wanted, items_per_entry))
    }

    /// The same among the remaining base items: searches the base directly, then applies the
    /// splices to the index.
    fn find_in_base(
        self,
        wanted: &[u8],
        items_per_entry: usize,
    ) -> Option<(usize, Option<&'a [u8]>)> {
        let (number, span) = self.base.find_with_index(wanted, items_per_entry)?;
        let (mut moved, mut following) = (number, None);
        for (splice, mut inserted) in splices(self.patch) {
            if splice.at > number {
                following = (items_per_entry > 1 && splice.at == number + 1 && splice.removed > 0)
                    .then(|| inserted.next())
                    .flatten();
                break;
            }
            if number < splice.at + splice.removed {
                return None;
            }
            moved = moved + splice.inserted - splice.removed;
        }
        let following = following
            .or_else(|| (items_per_entry > 1).then(|| self.base.item(self.base.next_span(span))));
        Some((moved, following))
    }

    /// The same among the items that splices insert.
    fn find_inserted(
        self,
        wanted: &[u8],
        items_per_entry: usize,
    ) -> Option<(usize, Option<&'a [u8]>)> {
        let integer = if self.base.has_integers() { Some(PackedInt::parse(wanted)?) } else { None };
        let wanted = integer.as_ref().map_or(wanted, PackedInt::item);
        let (mut kept, mut passed) = (0, 0);
        for (splice, mut inserted) in splices(self.patch) {
            passed += splice.at - kept;
            kept = splice.at + splice.removed;
            let first = passed;
            passed += splice.inserted;
            for number in first..passed {
                let item = inserted.next()?;
                if item == wanted && number.is_multiple_of(items_per_entry) {
                    let following = if number + 1 < passed { inserted.next() } else { None };
                    return Some((number, following));
                }
            }
        }
        None
    }

    /// Whether the items are integers.
    #[inline]
    pub(crate) fn has_integers(self) -> bool {
        self.base.has_integers()
    }

    /// The item at an index, which must exist. `base_item` returns one of the base.
    #[inline]
    pub(crate) fn item(
        self,
        mut index: usize,
        base_item: impl FnOnce(PackedView<'a>, usize) -> &'a [u8],
    ) -> &'a [u8] {
        let mut kept = 0;
        for (splice, mut inserted) in splices(self.patch) {
            let Some(within) = index.checked_sub(splice.at - kept) else { break };
            if within < splice.inserted {
                return inserted.nth(within).expect("a splice has its items");
            }
            (index, kept) = (within - splice.inserted, splice.at + splice.removed);
        }
        base_item(self.base, kept + index)
    }

    /// Appends it to `out` as a packed collection without a patch.
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&packed::header(self.len(), self.base.has_integers()));
        let (mut base, mut passed) = (self.base.items(), 0);
        for (splice, inserted) in splices(self.patch) {
            let start = base.at();
            if splice.at == self.base.len() {
                base = PackedItems::from(base.bytes(), base.bytes().len());
            }
            base.advance(splice.at - passed);
            out.extend_from_slice(&base.bytes()[start..base.at()]);
            out.extend_from_slice(inserted.bytes());
            base.advance(splice.removed);
            passed = splice.at + splice.removed;
        }
        out.extend_from_slice(&base.bytes()[base.at()..]);
    }

    /// Whether the patch, which must be valid, matches this base.
    fn fits(self, items_per_entry: usize) -> bool {
        let (mut removed, mut inserted) = (0, 0);
        let ends_within = splices(self.patch).all(|(splice, _)| {
            (removed, inserted) = (removed + splice.removed, inserted + splice.inserted);
            splice.at + splice.removed <= self.base.len()
        });
        ends_within
            && self.base.len() + inserted == self.len() + removed
            && self.len() > 0
            && self.len().is_multiple_of(items_per_entry)
    }
}

/// The header of one splice.
#[derive(Clone, Copy, Default)]
struct SpliceHeader {
    at: usize,
    removed: usize,
    inserted: usize,
}

impl SpliceHeader {
    #[inline]
    fn read(bytes: &[u8], at: usize) -> Self {
        Self {
            at: read_u16(bytes, at),
            removed: read_u16(bytes, at + 2),
            inserted: read_u16(bytes, at + 4),
        }
    }
}

/// The splices of a valid patch, each with exactly the items that it inserts.
fn splices(patch: &[u8]) -> impl Iterator<Item = (SpliceHeader, PackedItems<'_>)> {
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

/// Whether a record's value is a valid patch, for any base.
pub(crate) fn is_valid(patch: &[u8]) -> bool {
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

/// Iterator over the items of a patched collection.
#[derive(Clone)]
pub(crate) struct PatchedItems<'a> {
    base: PackedItems<'a>,
    base_len: usize,
    /// Base items left before the next splice; unlimited after the last.
    until: usize,
    /// The base index just after the items that the next splice removes.
    passed: usize,
    /// The next splice.
    splice: SpliceHeader,
    /// The number of splices after it.
    splices: usize,
    /// The inserted items, and how many of the current splice are left.
    inserted: PackedItems<'a>,
    left: usize,
}

impl<'a> PatchedItems<'a> {
    /// The next item at a splice, which may insert nothing.
    #[inline(never)]
    fn next_at_splice(&mut self) -> Option<&'a [u8]> {
        while self.until == 0 {
            if self.left > 0 {
                self.left -= 1;
                let item = self.inserted.next();
                if self.left == 0 {
                    self.read_next_splice();
                }
                return item;
            }
            self.base.advance(self.splice.removed);
            self.left = self.splice.inserted;
            if self.left == 0 {
                self.read_next_splice();
            }
        }
        self.next()
    }

    /// Reads the next splice.
    #[inline]
    fn read_next_splice(&mut self) {
        if self.splices == 0 {
            self.until = usize::MAX;
            return;
        }
        self.splices -= 1;
        self.splice = self.inserted.splice();
        self.until = self.splice.at - self.passed;
        self.passed = self.splice.at + self.splice.removed;
    }
}

impl<'a> PackedItems<'a> {
    /// Reads the splice header here, and advances to its items.
    #[inline]
    fn splice(&mut self) -> SpliceHeader {
        let splice = SpliceHeader::read(self.bytes(), self.at());
        *self = PackedItems::from(self.bytes(), self.at() + SPLICE_HEADER_BYTES);
        splice
    }
}

impl<'a> Iterator for PatchedItems<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        if self.until > 0 {
            self.until -= 1;
            return self.base.next();
        }
        self.next_at_splice()
    }

    /// Skips whole runs. It does not scan the base for an item that follows all of it.
    fn nth(&mut self, mut count: usize) -> Option<&'a [u8]> {
        let mut base_skipped = 0;
        while self.until <= count {
            count -= self.until;
            base_skipped += std::mem::take(&mut self.until);
            if self.left == 0 {
                base_skipped += self.splice.removed;
                self.left = self.splice.inserted;
            }
            let skipped = count.min(self.left);
            self.inserted.advance(skipped);
            (count, self.left) = (count - skipped, self.left - skipped);
            if self.passed == self.base_len {
                let bytes = self.base.bytes();
                self.base = PackedItems::from(bytes, bytes.len());
            }
            if self.left > 0 {
                self.base.advance(base_skipped);
                return self.next_at_splice();
            }
            self.read_next_splice();
        }
        self.until -= count + 1;
        self.base.nth(base_skipped + count)
    }
}

impl Shard {
    /// A new base id for a changed packed collection of this size; `None` if the next change should
    /// rewrite it too.
    pub(crate) fn new_base_id(&mut self, bytes: usize) -> Option<CollectionId> {
        let is_base = !self.config.is_memory_only
            && bytes > BASE_BYTES_MIN
            && self.collection_id_max < BASE_ID_MAX;
        is_base.then(|| self.new_collection_id())
    }

    /// Loads the current patch of a packed collection into the builder. Returns the base, or `None`
    /// if it does not use patches.
    pub(crate) fn load_patch(
        &self,
        found: FoundKey,
        builder: &mut PatchBuilder,
    ) -> Option<PackedView<'_>> {
        let record = self.record(found);
        record.id()?;
        let base = PackedView::new(record.value());
        builder.begin(base, self.patches.get(&self.log, record).map(|patch| patch.value()));
        Some(base)
    }

    /// Writes a patch, replacing the previous one. Returns false, with nothing changed, if it must
    /// be merged by a full rewrite. `reserve` reserves log space, and returns whether compaction
    /// may have moved records.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub(crate) fn put_patch(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
        builder: &mut PatchBuilder,
        reserve: impl FnOnce(&mut Self, usize) -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        let (base, value_type) = (self.record(found), found.value_type());
        let id = base.id().expect("a base has an id");
        let parts = RecordParts {
            id: Some(id),
            tag: value_type.collection_tag(),
            ..RecordParts::new(RecordKind::Patch, &[], &[])
        };
        let value: &[&[u8]] = &[&builder.bytes];
        let before = self.patches.offset(&self.log, id);
        // A patch that this one replaces in the log is never written out.
        let replaced = before.filter(|before| self.log.can_replace(*before));
        let replaced_bytes = replaced.map_or(0, |patch| self.log.read(patch).stored_bytes());
        let written = builder.total_patch_bytes().saturating_sub(replaced_bytes)
            + RecordParts { value, ..parts }.bytes();
        if written > base.stored_bytes() || builder.is_too_large(PackedView::new(base.value())) {
            return Ok(false);
        }
        builder.set_total_patch_bytes(written);
        let value: &[&[u8]] = &[&builder.bytes];
        let parts = RecordParts { value, ..parts };
        let may_have_moved = reserve(self, parts.bytes())?;
        let found = if may_have_moved { self.find_after_reserve(db, key) } else { found };
        self.patches.append(&mut self.log, id, &parts);
        self.stats.patches += 1;
        self.record_access(db, found);
        Ok(true)
    }

    /// Marks the patch of this base as dead, if it has one.
    pub(crate) fn drop_patch(&mut self, base: PoolOffset) {
        if let Some(id) = self.log.read(base).id()
            && let Some(patch) = self.patches.remove(&self.log, id)
        {
            self.log.mark_dead(patch);
        }
    }

    /// Whether a key holds a packed collection that is changed by patches.
    #[inline]
    pub(crate) fn uses_patches(&self, found: FoundKey) -> bool {
        let record = self.record(found);
        record.kind() == RecordKind::Packed && record.id().is_some()
    }

    /// Merges a patched collection and stores it under a key, replacing `old`.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub(crate) fn put_with_patch_merged(
        &mut self,
        found: FoundKey,
        to: (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        let mut editor = std::mem::take(&mut self.packed_editor);
        self.load_packed(&mut editor, Some(found));
        let done = self.put_packed(to.0, to.1, old, found.value_type(), &mut editor, expiry);
        self.packed_editor = editor;
        done
    }

    /// Merges a patched collection, appends it under another key, and drops its patch. The space
    /// must be reserved.
    pub(crate) fn append_with_patch_merged(
        &mut self,
        found: FoundKey,
        to: (DbId, KeyRef<'_>),
        expiry: Option<UnixMs>,
    ) -> PoolOffset {
        let mut editor = std::mem::take(&mut self.packed_editor);
        self.load_packed(&mut editor, Some(found));
        let (value_type, id, value) =
            (found.value_type(), self.new_base_id(editor.value().len()), editor.value());
        let new = NewValue {
            value_type,
            kind: RecordKind::Packed,
            tag: value_type.collection_tag(),
            expiry,
            id,
            value: &[value],
        };
        let parts = self.record_parts(to.0, to.1, new);
        let offset = self.log.append(&parts);
        self.packed_editor = editor;
        self.drop_patch(found.offset());
        offset
    }

    /// The record size of a key's patch, or 0 if it has none.
    pub(crate) fn patch_bytes(&self, found: FoundKey) -> usize {
        let base = self.record(found);
        let patch = if base.kind() == RecordKind::Packed {
            self.patches.get(&self.log, base)
        } else {
            None
        };
        patch.map_or(0, |patch| patch.stored_bytes())
    }
}

#[cfg(test)]
mod tests;
