//! The patch table: maps the id of a packed collection's *base* record to its newest *patch*, the
//! record with all changes since.
//!
//! It is a hash index (`Dash`) of entries that point at records, which carry their own lookup key.
//! A read consults this one table for the whole shard, which has no more entries than there are
//! recently changed bases.

use std::cell::Cell;

use eagle_pmem::{
    CheckpointBlocks, CollectionId, Log, PoolOffset, Record, RecordKind, RecordParts,
};

use super::{
    super::packed::{PackedItems, PackedView},
    PatchedView,
};
use crate::{
    dash::{Dash, EntryPos, HashedKey, IndexEntry, KeyHash, LookupHint},
    keyspace::offset_of,
    persistence::{
        checkpoint::{CheckpointCut, PATCH_TABLE_ID},
        file_order::collect_candidates,
    },
    tiering::walker::Availability,
};

/// The number of cached lookups.
const RECENT_COUNT: usize = 16;

/// An id, and the entry of its patch if it has one.
type PatchLookup = (CollectionId, Option<EntryPos>);

/// A cursor is at a multiple of this index, so that it also serves a few pops from the tail.
const CURSOR_STRIDE: usize = 8;

/// An item of a base, which never changes. Packed items can only be skipped forwards.
#[derive(Clone, Copy)]
struct BaseCursor {
    id: CollectionId,
    index: usize,
    /// Its offset in the base's value.
    at: usize,
}

/// The newest patch of each base, by the base's id.
pub(crate) struct PatchTable {
    seed: u64,
    table: Dash,
    /// Where recent lookups have found their entries, by id. One command looks its patch up several
    /// times. Cleared whenever entries may move.
    recent: [Cell<Option<PatchLookup>>; RECENT_COUNT],
    /// Where recent calls of [`Self::base_item`] have read, by id.
    cursors: [Cell<Option<BaseCursor>>; RECENT_COUNT],
}

impl PatchTable {
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, table: Dash::new(), recent: Default::default(), cursors: Default::default() }
    }

    /// The number of patches.
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Memory of the table in bytes. O(1).
    pub(crate) fn bytes(&self) -> usize {
        self.table.bytes()
    }

    /// The patch of a base, if it has one.
    #[inline]
    pub(crate) fn get<'l>(&self, log: &'l Log, base: Record<'_>) -> Option<Record<'l>> {
        debug_assert_eq!(base.kind(), RecordKind::Packed);
        self.offset(log, base.id()?).map(|offset| log.read(offset))
    }

    /// The offset of the patch for an id.
    pub(crate) fn offset(&self, log: &Log, id: CollectionId) -> Option<PoolOffset> {
        self.find(log, id).map(|pos| offset_of(self.table.entry(pos)))
    }

    #[inline]
    fn find(&self, log: &Log, id: CollectionId) -> Option<EntryPos> {
        let recent = &self.recent[id.raw() as usize % RECENT_COUNT];
        if let Some((_, pos)) = recent.get().filter(|(known, _)| *known == id) {
            return pos;
        }
        let is_match = |entry| log.read(offset_of(entry)).id() == Some(id);
        let pos = self.table.find(hashed(self.seed, id), is_match);
        recent.set(Some((id, pos)));
        pos
    }

    /// Passes the records that looking up the patch of a key's record reads to `fetch`. Returns
    /// whether they are all in memory.
    pub(crate) fn fetch_for<'l>(
        &self,
        base: Record<'_>,
        fetch: impl Fn(PoolOffset) -> Option<Record<'l>>,
    ) -> bool {
        let Some(id) = base.id().filter(|_| base.kind() == RecordKind::Packed) else { return true };
        let mut is_complete = true;
        self.table.find(hashed(self.seed, id), |entry| {
            let record = fetch(offset_of(entry));
            is_complete &= record.is_some();
            record.is_some_and(|record| record.id() == Some(id))
        });
        is_complete
    }

    /// Sets the newest patch for an id. Returns the offset of the previous one.
    pub(crate) fn set(
        &mut self,
        log: &Log,
        id: CollectionId,
        offset: PoolOffset,
    ) -> Option<PoolOffset> {
        let Some(pos) = self.find(log, id) else {
            let seed = self.seed;
            let rehash = |entry| Some(hashed(seed, id_of(log.try_read(offset_of(entry))?)).hash);
            self.table.insert(hashed(seed, id), IndexEntry::new(offset.raw(), 0), rehash);
            self.recent = Default::default();
            return None;
        };
        let entry = self.table.entry(pos);
        self.table.set(pos, entry.with_offset(offset.raw()));
        Some(offset_of(entry))
    }

    /// For background work: fetches all records that looking up the patch for an id may read.
    pub(crate) fn fetch_ahead(&self, log: &Log, id: CollectionId) -> Availability {
        let mut availability = Availability::Ready;
        self.table.find(hashed(self.seed, id), |entry| {
            availability = availability.max(Availability::fetch(log, offset_of(entry)));
            false
        });
        availability
    }

    /// Writes the newest patch for an id, and discards the previous one. Space must be reserved.
    pub(crate) fn append(&mut self, log: &mut Log, id: CollectionId, patch: &RecordParts<'_>) {
        let Some(pos) = self.find(log, id) else {
            let offset = log.append(patch);
            self.set(log, id, offset);
            return;
        };
        let before = offset_of(self.table.entry(pos));
        let offset = log.append_or_replace(before, patch);
        if offset != before {
            self.on_moved(pos, offset);
        }
    }

    /// The item at an index of the base with this id. Fast if it is near the last one read there.
    pub(crate) fn base_item<'b>(
        &self,
        id: CollectionId,
        base: PackedView<'b>,
        index: usize,
    ) -> &'b [u8] {
        let (slot, mut items) = (&self.cursors[id.raw() as usize % RECENT_COUNT], base.items());
        let (mut passed, within) = (0, index % CURSOR_STRIDE);
        if let Some(cursor) = slot.get().filter(|cursor| cursor.id == id && cursor.index <= index) {
            (items, passed) = (PackedItems::from(items.bytes(), cursor.at), cursor.index);
        }
        items.advance(index - within - passed);
        slot.set(Some(BaseCursor { id, index: index - within, at: items.at() }));
        items.nth(within).expect("the index is within the base")
    }

    /// Removes the patch for an id. The caller must mark the returned record as dead.
    pub(crate) fn remove(&mut self, log: &Log, id: CollectionId) -> Option<PoolOffset> {
        let pos = self.find(log, id)?;
        self.recent = Default::default();
        Some(offset_of(self.table.remove(pos, hashed(self.seed, id))))
    }

    /// Whether an id may have a patch. This reads no record.
    pub(crate) fn may_contain(&self, id: CollectionId) -> bool {
        self.table.find(hashed(self.seed, id), |_| true).is_some()
    }

    /// Adds the records that looking up the patch for an id may read.
    pub(crate) fn collect_candidates(&self, id: CollectionId, offsets: &mut Vec<PoolOffset>) {
        collect_candidates(&self.table, hashed(self.seed, id), offsets);
    }

    /// The offsets of all patches.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = PoolOffset> {
        self.table.iter().map(|(_, entry)| offset_of(entry))
    }

    /// The table, for a checkpoint.
    pub(crate) const fn table(&self) -> &Dash {
        &self.table
    }

    /// The table, for a split.
    pub(crate) fn table_mut(&mut self) -> &mut Dash {
        self.recent = Default::default();
        &mut self.table
    }

    /// The hash by which the table finds a patch.
    pub(crate) fn hash_of(&self, patch: Record<'_>) -> KeyHash {
        hashed(self.seed, id_of(patch)).hash
    }

    /// Starts an *image*: a copy of the table for a *checkpoint*, the file that makes a start fast.
    /// As [`Dash::start_image`].
    pub(crate) fn start_image(&mut self, cut: CheckpointCut) {
        self.table.start_image(cut.number, PATCH_TABLE_ID);
    }

    /// As [`Dash::write_image_slice`].
    pub(crate) fn write_image_slice(
        &mut self,
        segments: usize,
        to: &mut CheckpointBlocks,
    ) -> usize {
        self.table.write_image_slice(segments, to)
    }

    /// As [`Dash::is_writing_image`].
    pub(crate) fn is_writing_image(&self) -> bool {
        self.table.is_writing_image()
    }

    /// As [`Dash::abort_image`].
    pub(crate) fn abort_image(&mut self) {
        self.table.abort_image();
    }

    /// Restores the table from a checkpoint.
    pub(crate) fn restore(&mut self, table: Dash) {
        *self = Self { table, ..Self::new(self.seed) };
    }

    /// Rebuilds the table from the records that it points at.
    pub(crate) fn reload(&mut self, log: &Log) {
        self.recent = Default::default();
        for (_, entry) in self.table.clear().iter() {
            let before = self.set(log, id_of(log.read(offset_of(entry))), offset_of(entry));
            assert_eq!(before, None, "a base has one patch");
        }
    }

    /// Where the table expects a patch record, for prefetching.
    pub(crate) fn locate(&self, patch: Record<'_>) -> LookupHint {
        self.table.locate(hashed(self.seed, id_of(patch)))
    }

    /// Prefetches the index entries for a hint.
    pub(crate) fn prefetch_entries(&self, at: LookupHint) {
        self.table.prefetch_entries(at);
    }

    /// The entry that points at `offset`.
    pub(crate) fn find_offset(&self, at: LookupHint, offset: PoolOffset) -> Option<EntryPos> {
        self.table.find_at(at, |entry| entry.offset() == offset.raw())
    }

    /// Updates a patch whose record was relocated.
    pub(crate) fn on_moved(&mut self, pos: EntryPos, offset: PoolOffset) {
        let entry = self.table.entry(pos);
        self.table.set(pos, entry.with_offset(offset.raw()));
    }

    /// Whether a base's patch, if any, matches it.
    pub(crate) fn matches_base(&self, log: &Log, base: Record<'_>, items_per_entry: usize) -> bool {
        let patch = self.get(log, base);
        patch.is_none_or(|patch| {
            PatchedView::new(PackedView::new(base.value()), patch.value()).fits(items_per_entry)
        })
    }
}

#[inline]
fn hashed(seed: u64, id: CollectionId) -> HashedKey {
    HashedKey::of_element(KeyHash::of(seed, &id.raw().to_le_bytes()))
}

fn id_of(patch: Record<'_>) -> CollectionId {
    patch.id().expect("a patch carries the id of its base")
}
