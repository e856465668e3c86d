//! Which values a replay has changed since the checkpoint, so that its end need not read the rest.
//!
//! A *checkpoint* is a saved index. A value with an *id* has a *head* record with its key, and may
//! have *dependent records* with that id: elements, chunks, or a patch, whose head is its *base*.
//! Without a head they are *orphans*. A list or stream has *loose* records at its ends: single
//! items that are not packed yet.
//!
//! In a checkpoint each id has one head. So a value is an orphan if replay leaves it no new head,
//! and its id is newer than the checkpoint or its old head was superseded. Only if the old head is
//! *stale*, in an extent that was freed since, is its id unknown.

use std::collections::HashSet;

use eagle_pmem::{CollectionId, Log, PoolOffset, RecordKind};

use super::{LogReplay, RecordOwner, ReplayedRecord};
use crate::{
    dash::{IndexEntry, SavedStamps},
    shard::Shard,
    value::{ValueType, by_id::IdMap},
};

/// The changes to values with ids since a checkpoint.
#[derive(Default)]
pub(crate) struct ValueChanges {
    checkpoint_id_max: u64,
    /// Some value may have lost its head, and it is not known which.
    may_have_lost_heads: bool,
    /// That may be a large string, or one has stale chunks.
    may_have_lost_string_records: bool,
    /// The heads that were replayed, live or dead.
    replayed_heads: Vec<PoolOffset>,
    /// The older ids whose head was superseded, or is not in the checkpoint.
    headless_ids: HashSet<CollectionId>,
    /// The ids newer than the checkpoint for which a patch was replayed.
    new_patch_ids: HashSet<CollectionId>,
    /// For each list or stream that replay has changed, its loose records in the checkpoint.
    checkpointed_loose: IdMap<Vec<PoolOffset>>,
    /// The lists and streams whose numbers of loose records are not exact: `true` if those are
    /// upper bounds, and `false` if the checkpoint has none.
    inexact_loose_counts: IdMap<bool>,
    /// By database, the access stamps of the stale keys of a cache.
    pub(crate) stale_stamps: Vec<SavedStamps>,
}

impl ValueChanges {
    /// No changes since a checkpoint with this highest id, which may itself have orphans.
    pub(crate) fn new(checkpoint_id_max: u64, may_have_orphans: bool) -> Self {
        Self {
            checkpoint_id_max,
            may_have_lost_heads: may_have_orphans,
            may_have_lost_string_records: may_have_orphans,
            ..Self::default()
        }
    }

    /// Notes that a key's record is stale.
    pub(crate) fn on_stale_key(&mut self, entry: IndexEntry) {
        self.may_have_lost_heads |= entry.tag() != ValueType::String.tag();
        self.may_have_lost_string_records |= entry.tag() == ValueType::LargeString.tag();
    }

    /// Notes that a chunk is stale.
    pub(crate) fn on_stale_chunk(&mut self) {
        self.may_have_lost_string_records = true;
    }

    /// Notes a list or stream of the checkpoint.
    pub(crate) fn on_restored_sequence(
        &mut self,
        id: CollectionId,
        has_loose_counts: bool,
        has_stale_records: bool,
    ) {
        if !has_loose_counts || has_stale_records {
            self.inexact_loose_counts.insert(id, has_loose_counts);
        }
    }

    pub(super) const fn checkpoint_id_max(&self) -> u64 {
        self.checkpoint_id_max
    }

    pub(super) const fn may_have_lost_heads(&self) -> bool {
        self.may_have_lost_heads
    }

    pub(super) const fn may_have_lost_string_records(&self) -> bool {
        self.may_have_lost_string_records
    }

    pub(super) fn replayed_heads(&self) -> impl Iterator<Item = PoolOffset> {
        self.replayed_heads.iter().copied()
    }

    /// Whether an id is newer than the checkpoint.
    pub(super) fn is_new(&self, id: CollectionId) -> bool {
        id.raw() > self.checkpoint_id_max
    }

    /// Whether it is certain that only a replayed head can own this id.
    pub(super) fn has_no_checkpointed_head(&self, id: CollectionId) -> bool {
        self.is_new(id) || self.headless_ids.contains(&id)
    }

    /// The ids for which that holds and that may have a patch, sorted.
    pub(super) fn affected_base_ids(&self) -> Vec<CollectionId> {
        let mut ids: Vec<_> = self.headless_ids.union(&self.new_patch_ids).copied().collect();
        ids.sort_unstable_by_key(|id| id.raw());
        ids
    }

    /// Whether a record that the checkpoint covers may be a loose one of this collection.
    pub(super) fn may_be_loose(&self, id: CollectionId, offset: PoolOffset) -> bool {
        self.inexact_loose_counts.get(&id) == Some(&false)
            || self.checkpointed_loose.get(&id).is_none_or(|loose| loose.contains(&offset))
    }

    /// Whether the loose records of a collection must be counted again.
    pub(super) fn needs_loose_count(&self, id: CollectionId) -> bool {
        self.inexact_loose_counts.contains_key(&id)
    }
}

impl LogReplay {
    /// Marks a record as dead that was live so far.
    pub(crate) fn supersede(&mut self, log: &mut Log, offset: PoolOffset) {
        if let Some(changes) = &mut self.changes
            && log.is_checkpointed(&self.scan, offset)
        {
            changes.headless_ids.extend(head_id(log, offset));
        }
        log.mark_recovered_superseded(offset);
    }
}

impl Shard {
    /// Notes a record that is about to be applied.
    #[inline]
    pub(super) fn note_change(&self, replayed: &ReplayedRecord, replay: &mut LogReplay) {
        let Some(changes) = &mut replay.changes else {
            return;
        };
        match replayed.owner {
            RecordOwner::Database(_) if head_id(&self.log, replayed.offset).is_some() => {
                changes.replayed_heads.push(replayed.offset);
            }
            RecordOwner::Patches(id) if changes.is_new(id) => {
                changes.new_patch_ids.insert(id);
            }
            RecordOwner::Collection(id) if !changes.is_new(id) => {
                if let Some(elements) = self.collections.find(id) {
                    let loose = || elements.end_offsets(0).collect();
                    changes.checkpointed_loose.entry(id).or_insert_with(loose);
                } else {
                    // Compaction has moved a tombstone of a collection that was deleted earlier.
                    changes.headless_ids.insert(id);
                }
            }
            _ => {}
        }
    }
}

/// The id of a head or base; `None` for any other record.
pub(super) fn head_id(log: &Log, offset: PoolOffset) -> Option<CollectionId> {
    let record = log.read(offset);
    record.id().filter(|_| {
        matches!(record.kind(), RecordKind::Head | RecordKind::Packed | RecordKind::String)
    })
}
