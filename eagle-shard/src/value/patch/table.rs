//! The patch table: maps the id in a key's record to the body and the patches of its value.
//!
//! It is a hash index (`Dash`) of entries that point at records, which carry their own id and
//! level. The records of one *group* of levels have the same hash, so one lookup finds them all.
//! Most stacks end within the first group. There is one table for the whole shard.

use std::cell::{Cell, Ref, RefCell};

use eagle_pmem::{CheckpointBlocks, CollectionId, Log, PoolOffset, Record, RecordParts};
use smallvec::SmallVec;

use super::{
    super::packed::{PackedItems, PackedView, read_u16},
    LEVELS, LevelOffsets, PatchedView, base_id, level_of,
    splices::{FoundEntry, ITEMS_AT},
    split,
};
use crate::{
    dash::{Dash, EntryPos, HashedKey, IndexEntry, KeyHash, LookupHint, SegmentId},
    keyspace::offset_of,
    persistence::{
        checkpoint::{CheckpointCut, PATCH_TABLE_ID},
        file_order::collect_candidates,
    },
    tiering::walker::Availability,
    value::ValueType,
};

/// The levels of a group. Many more entries with one hash would overflow their bucket.
const GROUP_LEVELS: usize = 5;

const _: () = assert!(LEVELS.is_multiple_of(GROUP_LEVELS));

/// The number of cached lookups.
const RECENT_COUNT: usize = 16;

/// A cursor is at a multiple of this index, so that it also serves a few pops from the tail.
const CURSOR_STRIDE: usize = 8;

/// The search for a longer item is not kept.
const SEARCHED_BYTES_MAX: usize = 128;

/// An item of a base, which never changes. Packed items can only be skipped forwards.
#[derive(Clone, Copy)]
struct BaseCursor {
    id: CollectionId,
    index: usize,
    /// Its offset in the base's value.
    at: usize,
}

/// The last search in a patched collection. Most writes read an entry before they change it.
#[derive(Default)]
struct EntrySearch {
    /// `None` once any records have changed.
    id: Option<CollectionId>,
    item: Vec<u8>,
    index: Option<usize>,
}

/// A value with an id in the table. Unlike a stack, this is cheap to copy.
#[derive(Clone, Copy)]
pub(crate) struct PatchedValue<'a> {
    table: &'a PatchTable,
    log: &'a Log,
    id: CollectionId,
    base: &'a [u8],
    /// The newest patch, or nothing.
    top: &'a [u8],
}

impl<'a> PatchedValue<'a> {
    pub(crate) const fn is_patched(&self) -> bool {
        !self.top.is_empty()
    }

    pub(crate) const fn base(&self) -> &'a [u8] {
        self.base
    }

    /// As [`PatchedView::len`], for a collection that has a patch.
    #[inline]
    pub(crate) fn item_count(&self) -> usize {
        read_u16(self.top, ITEMS_AT)
    }

    /// As [`PackedView::has_integers`].
    #[inline]
    pub(crate) fn has_integers(&self) -> bool {
        PackedView::new(self.base).has_integers()
    }

    /// As [`PatchedView::find`]. It keeps the result for [`PatchTable::last_search`].
    pub(crate) fn find(&self, item: &[u8], items_per_entry: usize) -> Option<FoundEntry<'a>> {
        let found = self.view().find(item, items_per_entry);
        if item.len() <= SEARCHED_BYTES_MAX {
            let mut last = self.table.last_search.borrow_mut();
            (last.id, last.index) = (Some(self.id), found.map(|found| found.0));
            item.clone_into(&mut last.item);
        }
        found
    }

    /// Reads the records of a collection.
    #[inline(always)]
    pub(crate) fn view(&self) -> PatchedView<'a> {
        PatchedView::new(self.table.cached_levels(self.log, self.id).read(self.log, self.base))
    }
}

/// The body and the patches of each base, by the base's id.
pub(crate) struct PatchTable {
    seed: u64,
    table: Dash,
    /// The first segment that may still be mapped from a checkpoint.
    mapped_from: Option<SegmentId>,
    /// The results of recent lookups, by id. One command looks its value up several times.
    recent: [RefCell<(Option<CollectionId>, LevelOffsets)>; RECENT_COUNT],
    last_search: RefCell<EntrySearch>,
    /// Where recent calls of [`Self::base_item`] have read, by id.
    cursors: [Cell<Option<BaseCursor>>; RECENT_COUNT],
}

impl PatchTable {
    pub(crate) fn new(seed: u64) -> Self {
        let (recent, last_search, cursors) = Default::default();
        Self { seed, table: Dash::new(), mapped_from: None, recent, last_search, cursors }
    }

    /// The number of records.
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Memory of the table in bytes. O(1).
    pub(crate) fn bytes(&self) -> usize {
        self.table.bytes()
    }

    /// The records that belong to a key's record.
    #[inline]
    pub(crate) fn levels_of(&self, log: &Log, key: Record<'_>) -> LevelOffsets {
        base_id(key).map_or_else(LevelOffsets::default, |id| self.levels(log, id))
    }

    /// The value with an id. `base` is used if it has no body.
    pub(crate) fn value<'a>(
        &'a self,
        log: &'a Log,
        id: CollectionId,
        base: &'a [u8],
    ) -> PatchedValue<'a> {
        let levels = self.cached_levels(log, id);
        let read = |offset| log.read(offset).value();
        let top = (1..LEVELS).map_while(|level| levels.get(level)).last().map_or(&[][..], read);
        PatchedValue { table: self, log, id, base: levels.get(0).map_or(base, read), top }
    }

    /// The records of an id.
    #[inline]
    pub(crate) fn levels(&self, log: &Log, id: CollectionId) -> LevelOffsets {
        *self.cached_levels(log, id)
    }

    /// The same without a copy. The result must be dropped before the next lookup.
    #[inline]
    pub(crate) fn cached_levels(&self, log: &Log, id: CollectionId) -> Ref<'_, LevelOffsets> {
        let recent = &self.recent[id.raw() as usize % RECENT_COUNT];
        if recent.borrow().0 != Some(id) {
            let (known, levels) = &mut *recent.borrow_mut();
            *known = None;
            self.find_levels(log, id, levels);
            *known = Some(id);
        }
        Ref::map(recent.borrow(), |recent| &recent.1)
    }

    #[inline(never)]
    fn find_levels(&self, log: &Log, id: CollectionId, levels: &mut LevelOffsets) {
        *levels = LevelOffsets::default();
        for (group, hashed) in (1..).zip(self.groups(id)) {
            self.find_group(log, (id, hashed), |at| Some(log.read_prefix(at)), levels);
            if levels.get(group * GROUP_LEVELS - 1).is_none() {
                break;
            }
        }
    }

    /// The same with the records above a missing level, which only recovery can encounter.
    pub(crate) fn all_levels(&self, log: &Log, id: CollectionId) -> LevelOffsets {
        let mut levels = LevelOffsets::default();
        // A removal leaves a damaged patch to the search for orphans.
        let read = |offset| log.read_candidate(offset);
        self.groups(id).for_each(|hashed| self.find_group(log, (id, hashed), read, &mut levels));
        levels
    }

    /// Prefetches the first group of each id, so that the cache misses overlap.
    pub(crate) fn prefetch(&self, log: &Log, ids: impl Iterator<Item = CollectionId>) {
        let mut hints = SmallVec::<_, 32>::new();
        ids.for_each(|id| hints.push(self.table.locate(hashed(self.seed, id, 0))));
        hints.iter().for_each(|at| self.table.prefetch_entries(*at));
        for at in &hints {
            self.table.find_at(*at, |entry| {
                log.prefetch(offset_of(entry));
                false
            });
        }
    }

    /// The result of the last search, if it was in the current state of this collection. Copies the
    /// item that was wanted.
    #[inline]
    pub(super) fn last_search(
        &self,
        id: CollectionId,
        item: &mut Vec<u8>,
    ) -> Option<Option<usize>> {
        let last = self.last_search.borrow();
        (last.id == Some(id)).then(|| {
            item.clone_from(&last.item);
            last.index
        })
    }

    fn clear_caches(&mut self) {
        self.recent.iter_mut().for_each(|recent| recent.get_mut().0 = None);
        self.last_search.get_mut().id = None;
    }

    /// The hash of each group of an id.
    #[inline]
    fn groups(&self, id: CollectionId) -> impl Iterator<Item = HashedKey> {
        (0..LEVELS).step_by(GROUP_LEVELS).map(move |level| hashed(self.seed, id, level))
    }

    /// Visits the records that looking up an id may read.
    fn for_each_candidate(&self, id: CollectionId, mut visit: impl FnMut(PoolOffset)) {
        for hashed in self.groups(id) {
            self.table.find(hashed, |entry| {
                visit(offset_of(entry));
                false
            });
        }
    }

    /// Adds the records of one group to `levels`.
    fn find_group<'l>(
        &self,
        log: &Log,
        (id, hashed): (CollectionId, HashedKey),
        read: impl Fn(PoolOffset) -> Option<Record<'l>>,
        levels: &mut LevelOffsets,
    ) {
        self.table.find(hashed, |entry| {
            log.prefetch(offset_of(entry));
            false
        });
        self.table.find(hashed, |entry| {
            if let Some(record) = read(offset_of(entry))
                && record.id() == Some(id)
            {
                levels.0[level_of(record)] = entry.offset();
            }
            false
        });
    }

    /// Passes the records that [`Self::levels_of`] a key's record reads to `fetch`. Returns
    /// whether they are all in memory.
    pub(crate) fn fetch_for<'l>(
        &self,
        base: Record<'_>,
        mut fetch: impl FnMut(PoolOffset) -> Option<Record<'l>>,
    ) -> bool {
        let Some(id) = base_id(base) else { return true };
        let mut is_complete = true;
        self.for_each_candidate(id, |offset| is_complete &= fetch(offset).is_some());
        is_complete
    }

    /// Replaces the records of an id, which are `old`.
    pub(crate) fn update(
        &mut self,
        log: &Log,
        id: CollectionId,
        old: &LevelOffsets,
        new: &LevelOffsets,
    ) {
        for level in (0..LEVELS).filter(|level| old.0[*level] != new.0[*level]) {
            self.update_level(log, (id, level), old.0[level], new.0[level]);
        }
        *self.recent[id.raw() as usize % RECENT_COUNT].get_mut() = (Some(id), *new);
    }

    /// The same for one level, with raw offsets. The caller updates `recent`.
    fn update_level(&mut self, log: &Log, (id, level): (CollectionId, usize), old: u64, new: u64) {
        self.last_search.get_mut().id = None;
        let (seed, key) = (self.seed, hashed(self.seed, id, level));
        if old == 0 {
            let rehash = |entry| Some(hashed_record(seed, log.try_read(offset_of(entry))?).hash);
            self.table.insert(key, IndexEntry::new(new, 0), rehash);
        } else if old != new {
            let pos = self.table.find(key, |entry| entry.offset() == old);
            let pos = pos.expect("the old records are in the table");
            if new == 0 {
                self.table.remove(pos, key);
            } else {
                self.table.set(pos, IndexEntry::new(new, 0));
            }
        }
    }

    /// For background work: fetches all records that looking up an id may read.
    pub(crate) fn fetch_ahead(&self, log: &Log, id: CollectionId) -> Availability {
        let mut availability = Availability::Ready;
        self.for_each_candidate(id, |offset| {
            availability = availability.max(Availability::fetch(log, offset));
        });
        availability
    }

    /// Writes a patch, and discards those of its level and above. Space must be reserved.
    pub(super) fn append(
        &mut self,
        log: &mut Log,
        level: usize,
        patch: &RecordParts<'_>,
    ) -> PoolOffset {
        let id = patch.id.expect("a patch carries the id of its base");
        let offset = match self.cached_levels(log, id).get(level) {
            Some(before) => log.append_or_replace(before, patch),
            None => log.append(patch),
        };
        let slot = id.raw() as usize % RECENT_COUNT;
        let old = std::mem::replace(&mut self.recent[slot].get_mut().1.0[level], offset.raw());
        self.update_level(log, (id, level), old, offset.raw());
        for above in level + 1..LEVELS {
            if let Some(old) = self.recent[slot].get_mut().1.get(above) {
                self.recent[slot].get_mut().1.0[above] = 0;
                self.update_level(log, (id, above), old.raw(), 0);
                log.mark_dead(old);
            }
        }
        offset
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

    /// Removes the records of an id. The caller must mark them as dead.
    pub(crate) fn remove(&mut self, log: &Log, id: CollectionId) -> LevelOffsets {
        let old = self.all_levels(log, id);
        self.update(log, id, &old, &LevelOffsets::default());
        old
    }

    /// Removes the selected records without reading them, and returns their offsets.
    pub(crate) fn remove_unread(&mut self, selects: impl Fn(PoolOffset) -> bool) -> Vec<u64> {
        self.clear_caches();
        // Only the counts of cluster slots depend on the hash, and this table has none.
        let (any_hash, mut removed) = (HashedKey::of_element(KeyHash::from_raw(0)), Vec::new());
        loop {
            let found = self.table.iter().find(|(_, entry)| selects(offset_of(*entry)));
            let Some((pos, _)) = found else { return removed };
            removed.push(self.table.remove(pos, any_hash).offset());
        }
    }

    /// Whether an id may have records. This reads no record.
    pub(crate) fn may_contain(&self, id: CollectionId) -> bool {
        self.groups(id).any(|hashed| self.table.find(hashed, |_| true).is_some())
    }

    /// Adds the records that looking up an id may read.
    pub(crate) fn collect_candidates(&self, id: CollectionId, offsets: &mut Vec<PoolOffset>) {
        self.groups(id).for_each(|hashed| collect_candidates(&self.table, hashed, offsets));
    }

    /// The offsets of all records.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = PoolOffset> {
        self.table.iter().map(|(_, entry)| offset_of(entry))
    }

    /// The table, for a checkpoint.
    pub(crate) const fn table(&self) -> &Dash {
        &self.table
    }

    /// The table, for a split.
    pub(crate) fn table_mut(&mut self) -> &mut Dash {
        &mut self.table
    }

    /// The hash by which the table finds a patch.
    pub(crate) fn hash_of(&self, patch: Record<'_>) -> KeyHash {
        hashed_record(self.seed, patch).hash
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
        *self = Self { table, mapped_from: Some(SegmentId::FIRST), ..Self::new(self.seed) };
    }

    /// Copies a segment of a restored table to memory. Returns the number of its entries, or `None`
    /// if none is left.
    pub(crate) fn copy_mapped_segment(&mut self) -> Option<usize> {
        let segment = self.mapped_from.take()?;
        let entries = self.table.update_entries(segment, std::convert::identity)?;
        self.mapped_from = Some(segment.next());
        Some(entries)
    }

    /// Rebuilds the table from the records that it points at.
    pub(crate) fn reload(&mut self, log: &Log) {
        self.clear_caches();
        for (_, entry) in self.table.clear().iter() {
            let record = log.read(offset_of(entry));
            let old = self.all_levels(log, id_of(record));
            let mut new = old;
            let before = std::mem::replace(&mut new.0[level_of(record)], entry.offset());
            assert_eq!(before, 0, "a level has one record");
            self.update(log, id_of(record), &old, &new);
        }
    }

    /// Where the table expects a patch record, for prefetching.
    pub(crate) fn locate(&self, patch: Record<'_>) -> LookupHint {
        self.table.locate(hashed_record(self.seed, patch))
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
        self.clear_caches();
        let entry = self.table.entry(pos);
        self.table.set(pos, entry.with_offset(offset.raw()));
    }

    /// Whether a key's record and the records with its id are one state of a value.
    pub(crate) fn matches_base(&self, log: &Log, key: Record<'_>) -> bool {
        let levels = base_id(key).map(|id| self.all_levels(log, id)).unwrap_or_default();
        let stack = levels.read(log, key.value());
        let links_to = |record: Record<'_>, level| {
            record.value().ends_with(&stack.link_to(level).to_le_bytes())
        };
        let are_linked = (0..LEVELS).all(|level| {
            levels.get(level).map(|offset| log.read(offset)).is_none_or(|record| {
                level <= stack.top
                    && record.tag() == key.tag()
                    && (level <= 1 || links_to(record, level - 1))
            })
        });
        are_linked
            && levels.get(0).is_some() == split::is_split(key)
            && (!split::is_renamed(key) || links_to(key, stack.top))
            && ValueType::from_collection_tag(key.tag()).map_or_else(
                || stack.has_consistent_edits(),
                |value_type| PatchedView::new(stack).fits(value_type.items_per_entry()),
            )
    }
}

#[inline]
fn hashed(seed: u64, id: CollectionId, level: usize) -> HashedKey {
    // Checkpoints depend on these hashes, so the group stays right above a narrow id.
    let above = u64::from(id.high_bits()) << u8::BITS | (level / GROUP_LEVELS) as u64;
    let key = (id.raw() % (1 << CollectionId::NARROW_BITS)) | above << CollectionId::NARROW_BITS;
    HashedKey::of_element(KeyHash::of(seed, &key.to_le_bytes()))
}

fn hashed_record(seed: u64, patch: Record<'_>) -> HashedKey {
    hashed(seed, id_of(patch), level_of(patch))
}

fn id_of(patch: Record<'_>) -> CollectionId {
    patch.id().expect("a patch carries the id of its base")
}
