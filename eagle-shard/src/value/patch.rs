//! Patches: small records with the changes to a value since it was written whole (its *base*). A
//! base is a string of up to 64 KiB, a chunk of a longer one, or a packed collection.
//!
//! ```text
//!  index entry ─▶ key's record: key, expiry, id      PatchTable: id ─▶ level n  newest changes
//!                                                                      ...
//!                                                                      level 1  oldest changes
//!                                                                      level 0  body
//!  0         4                                 the value's end
//!  ├─────────┼──────────────────────────┬┄┄┄┄┄┄┄┄┤
//!  │ state   │ ranges, edits or splices │ link 4 │    a patch; the link only above level 1
//!  └─────────┴──────────────────────────┴┄┄┄┄┄┄┄┄┘
//! ```
//!
//! The base is in the key's record, or in a *body* record of its own ([`split`]). A patch of a
//! string has byte [`ranges`] or [`edits`], and one of a collection has [`splices`] of items.
//!
//! **Levels.** Each patch applies to the result of the levels below it. A change writes one record.
//! It goes to a free level, or replaces a level and all above it, and then includes their changes.
//! So a read needs at most [`LEVELS`] records, and a change is copied a few times before it reaches
//! the base. The [`policy`] chooses the level, from the `state` that it keeps in each patch.
//!
//! **Recovery.** A record is dead if its own level or a lower one has a newer record. That holds in
//! any scan order and needs no tombstones, so compaction moves each record independently. Records
//! whose id no key has are dead. A key's base gets a new id whenever it is rewritten, and `link`
//! repeats `state` of the level below. So corruption can bring back a state that existed, or
//! lose the key, but cannot combine records of different states.
//!
//! Patches are not used in a memory-only log, where records are changed in place.
//!
//! Invariant: the table holds exactly the bodies and patches of keys in the index or the lazy-free
//! queue (removed data that is freed in the background).

mod builder;
pub(crate) mod edits;
mod policy;
pub(crate) mod ranges;
mod splices;
pub(crate) mod split;
mod table;

use eagle_pmem::{
    CollectionId, FORMAT_VERSION_BASE, Log, PoolOffset, Record, RecordKind, RecordParts,
    test_hooks::sizes,
};
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::{StringEncoding, ValueType, large::CHUNK_BYTES, packed::PackedView};
use crate::{error::Error, keyspace::FoundKey, shard::Shard};

pub(crate) use builder::PatchBuilder;
use policy::PatchSlot;
pub(crate) use splices::PatchedView;
pub(crate) use table::{PatchTable, PatchedValue};

/// The format version of the log's file that introduced bodies, patches above level 1, and the flag
/// of packed collections with long items.
pub(crate) const LEVELS_VERSION: u32 = 8;
/// The one that introduced patches above level 3, and those with edits.
const DEEP_LEVELS_VERSION: u32 = 9;

/// The number of levels. The base is level 0.
pub(crate) const LEVELS: usize = 20;

/// Patches may have one range or splice for so many bytes of the value, since each slows reads.
const BYTES_PER_CHANGE_MIN: usize = 64;

/// The size of `state`, and of a link.
const LINK_BYTES: usize = 4;

/// The raw offsets of the records of one base, by level; 0 where there is none.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LevelOffsets(pub(crate) [u64; LEVELS]);

impl LevelOffsets {
    #[inline]
    pub(crate) fn get(&self, level: usize) -> Option<PoolOffset> {
        (self.0[level] != 0).then(|| PoolOffset::from_raw(self.0[level]))
    }

    /// The records of a level and of those above it.
    pub(crate) fn iter_from(self, level: usize) -> impl Iterator<Item = PoolOffset> {
        (level..LEVELS).filter_map(move |level| self.get(level))
    }

    /// The levels after a record was written at this one.
    pub(crate) fn with_top(mut self, level: usize, offset: PoolOffset) -> Self {
        self.0[level..].fill(0);
        self.0[level] = offset.raw();
        self
    }

    /// Reads the records. `base` is used if level 0 has none.
    // Otherwise the large result is copied.
    #[inline(always)]
    pub(crate) fn read<'a>(&self, log: &'a Log, base: &'a [u8]) -> PatchStack<'a> {
        let mut stack = PatchStack::new(self.get(0).map_or(base, |body| log.read(body).value()));
        for (level, offset) in (1..LEVELS).map_while(|level| Some((level, self.get(level)?))) {
            stack.push(without_link(level, log.read(offset).value()));
        }
        stack
    }
}

/// A base and its patches, without their links.
#[derive(Clone, Copy)]
pub(crate) struct PatchStack<'a> {
    levels: [&'a [u8]; LEVELS],
    /// The highest level in use.
    top: usize,
}

impl<'a> PatchStack<'a> {
    #[inline]
    pub(crate) const fn new(base: &'a [u8]) -> Self {
        Self { levels: [base; LEVELS], top: 0 }
    }

    #[inline]
    fn push(&mut self, patch: &'a [u8]) {
        self.top += 1;
        self.levels[self.top] = patch;
    }

    #[inline]
    pub(crate) const fn base(&self) -> &'a [u8] {
        self.levels[0]
    }

    #[inline]
    pub(crate) const fn is_patched(&self) -> bool {
        self.top > 0
    }

    /// The patches, oldest first.
    #[inline]
    fn patches(&self) -> &[&'a [u8]] {
        &self.levels[1..=self.top]
    }

    /// A hash of the base and the patches.
    pub(crate) fn content_hash(&self, seed: u64) -> u128 {
        let add = |hash: u128, level: &&[u8]| hash ^ xxh3_128_with_seed(level, hash as u64);
        self.levels[..=self.top].iter().fold(seed.into(), add)
    }

    /// The size of a level and of those above it, in bytes.
    pub(crate) fn bytes_from(&self, level: usize) -> usize {
        self.levels[..=self.top][level..].iter().map(|bytes| bytes.len()).sum()
    }

    /// The link to a level, which is its field `state`.
    #[inline]
    fn link_to(&self, level: usize) -> u32 {
        let field = self.levels[level].first_chunk().filter(|_| level > 0);
        field.map_or(0, |field| u32::from_le_bytes(*field))
    }
}

/// The key of a record of this level in the patch table.
const fn level_key(level: &u8) -> &[u8] {
    if *level == 1 { &[] } else { std::slice::from_ref(level) }
}

/// The format version that a record of the patch table or of a large string needs.
pub(crate) fn format_version(record: Record<'_>) -> u32 {
    let is_chunk = record.kind() == RecordKind::Chunk;
    let is_string = !is_chunk && record.tag() == StringEncoding::Raw as u8;
    match if is_chunk { record.tag().into() } else { level_of(record) } {
        1.. if is_string && edits::is_edit_patch(record.value()) => DEEP_LEVELS_VERSION,
        0 if is_chunk => FORMAT_VERSION_BASE,
        1 => FORMAT_VERSION_BASE,
        0 | 2 | 3 => LEVELS_VERSION,
        _ => DEEP_LEVELS_VERSION,
    }
}

/// The patch in the value of a record of this level.
#[inline]
pub(crate) fn without_link(level: usize, value: &[u8]) -> &[u8] {
    if level > 1 { &value[..value.len().saturating_sub(LINK_BYTES)] } else { value }
}

/// The level of a record in the patch table.
#[inline]
pub(crate) fn level_of(record: Record<'_>) -> usize {
    record.key().first().map_or(1, |level| usize::from(*level))
}

/// The id under which the patch table may have records for a key's record.
#[inline]
pub(crate) fn base_id(record: Record<'_>) -> Option<CollectionId> {
    record.id().filter(|_| matches!(record.kind(), RecordKind::String | RecordKind::Packed))
}

/// The same, if the next change of the key may be a patch.
#[inline]
fn patchable_id(record: Record<'_>) -> Option<CollectionId> {
    base_id(record).filter(|_| !split::is_renamed(record))
}

/// Whether an untrusted record is a valid body or patch. It has the tag of its key's record.
pub(crate) fn is_valid(record: Record<'_>) -> bool {
    let (level, is_string) = (level_of(record), record.tag() == StringEncoding::Raw as u8);
    let value = without_link(level, record.value());
    level < LEVELS
        && record.key() == level_key(&(level as u8))
        && match (level, ValueType::from_collection_tag(record.tag())) {
            (0, Some(value_type)) => PackedView::is_valid(value, value_type.items_per_entry()),
            (_, Some(_)) => splices::is_valid(value),
            (0, None) => is_string && value.len() <= CHUNK_BYTES,
            (_, None) => is_string && (ranges::is_valid(value) || edits::is_valid(value)),
        }
}

impl Shard {
    /// Whether changes to a value of this size are written as patches.
    #[inline]
    pub(crate) fn is_patchable(&self, bytes: usize) -> bool {
        bytes > sizes::PATCH_BASE_BYTES_MIN.get()
            && !self.config.is_memory_only
            && (!self.is_tiered() || bytes > sizes::TIERED_PATCH_BASE_BYTES_MIN.get())
    }

    /// Whether a value of this size can get an id in the patch table.
    #[inline]
    pub(crate) fn can_be_base(&self, bytes: usize) -> bool {
        self.is_patchable(bytes) && self.has_base_ids()
    }

    /// The base and the patches of a key that is not a large string or a large collection.
    #[inline]
    pub(crate) fn patch_stack(&self, found: FoundKey) -> PatchStack<'_> {
        let record = self.record(found);
        match base_id(record) {
            Some(id) => self.patches.cached_levels(&self.log, id).read(&self.log, record.value()),
            None => PatchStack::new(record.value()),
        }
    }

    /// As [`PatchStack::next_slot`], for the stack that was read from `levels`.
    fn next_patch_slot(
        &self,
        levels: &LevelOffsets,
        stack: &PatchStack<'_>,
        len: usize,
    ) -> Option<PatchSlot> {
        let depth_max = if self.is_tiered() { 1 } else { LEVELS - 1 };
        let can_replace = levels.get(stack.top).is_some_and(|top| self.log.can_replace(top));
        stack.next_slot(len, depth_max, can_replace)
    }

    /// The records below the next patch of a key; `None` if it cannot have patches.
    pub(crate) fn levels_to_patch(&self, found: FoundKey) -> Option<LevelOffsets> {
        Some(self.patches.levels(&self.log, patchable_id(self.record(found))?))
    }

    /// Begins the next patch of a packed collection. Returns the levels below it, or `None` if a
    /// change must rewrite the base.
    pub(crate) fn load_patch(
        &self,
        found: FoundKey,
        builder: &mut PatchBuilder,
    ) -> Option<PatchedView<'_>> {
        let record = self.record(found);
        let id = patchable_id(record)?;
        let levels = self.patches.cached_levels(&self.log, id);
        let mut view = PatchedView::new(levels.read(&self.log, record.value()));
        let slot = self.next_patch_slot(&levels, &view.0, view.estimated_bytes())?;
        builder.begin(&mut view, slot);
        builder.known_index = self.patches.last_search(id, &mut builder.known_item);
        Some(view)
    }

    /// Writes the patch of a packed collection. Returns false, with nothing changed, if it must be
    /// merged by a full rewrite.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub(crate) fn put_patch(
        &mut self,
        found: FoundKey,
        builder: &mut PatchBuilder,
    ) -> Result<bool, Error> {
        let Some(patch) = builder.finish() else { return Ok(false) };
        self.put_patch_record(found, patch).map(|()| true)
    }

    /// Writes a finished patch of a key at its level.
    pub(crate) fn put_patch_record(
        &mut self,
        found: FoundKey,
        (level, patch): (usize, &[u8]),
    ) -> Result<(), Error> {
        let (record, number, value) = (self.record(found), level as u8, [patch]);
        let parts = RecordParts {
            id: record.id(),
            tag: record.tag(),
            ..RecordParts::new(RecordKind::Patch, level_key(&number), &value)
        };
        self.reserve_space(parts.bytes())?;
        let offset = self.patches.append(&mut self.log, level, &parts);
        self.count_patch(offset);
        Ok(())
    }

    /// Accounts for a patch that was written.
    pub(crate) fn count_patch(&mut self, patch: PoolOffset) {
        self.stats.patches += 1;
        self.log.require_format_version(format_version(self.log.read(patch)));
    }

    /// Marks the body and the patches of a key's record as dead.
    pub(crate) fn drop_levels(&mut self, record: PoolOffset) {
        if let Some(id) = base_id(self.log.read_prefix(record)) {
            let levels = self.patches.remove(&self.log, id);
            levels.iter_from(0).for_each(|offset| self.log.mark_dead(offset));
        }
    }

    /// The record size of a key's body and patches.
    pub(crate) fn level_bytes(&self, found: FoundKey) -> usize {
        let levels = self.patches.levels_of(&self.log, self.record(found));
        levels.iter_from(0).map(|offset| self.log.read(offset).stored_bytes()).sum()
    }
}

#[cfg(test)]
mod tests;
