//! Cleanup after replay: orphaned records, and keys with missing parts.
//!
//! A large value has a *head* record with its key, plus element or chunk records; a *patch* is a
//! delta to a *base* record. Elements and chunks without a head record, and patches without a base,
//! are dead; a crash can leave them. A head record without its parts means corruption: a collection
//! without elements, a large string without the chunks that its head was written with, or two heads
//! of one collection (the tombstone of the old name was lost; likewise for a patch base). Such keys
//! are removed from the index immediately, and get a tombstone as soon as the log accepts appends,
//! so that no older value comes back.
//!
//! Finding all of them takes the key records of all collections. A start with a checkpoint
//! examines only the values that have changed since the checkpoint ([`super::changes`]), and leaves
//! the rest to background work ([`super::orphan_search`]).

use std::collections::HashMap;

use eagle_pmem::{CollectionId, Log, PoolOffset, RecordKind};

use super::{LogReplay, OrphanSearch, ReplayError, ValueChanges, remove_if};
use crate::{
    dash::{HashedKey, IndexEntry},
    keyspace::{flush::LazyFreeItem, offset_of},
    persistence::file_order::{KEY_BYTES, VALUE_BYTES, in_read_order, read_ahead_unsorted},
    shard::Shard,
    value::{
        ValueType, is_collection_head,
        patch::{base_id, split::is_split},
    },
};

/// The number of patches that are read ahead together.
const READ_AHEAD_PATCHES: usize = 1024;

/// A key's database and index entry.
type KeyEntry = (usize, IndexEntry);

/// The keys of head records or patch bases, by id.
type HeadRecords = HashMap<CollectionId, KeyEntry>;

/// The keys whose values have further records.
#[derive(Default)]
struct FoundHeads {
    collections: HeadRecords,
    strings: HeadRecords,
    bases: HeadRecords,
    /// The keys that must be dropped.
    incomplete: Vec<KeyEntry>,
}

impl Shard {
    /// Drops records without a head, and heads with missing parts. The latter is an error unless
    /// damage is accepted. With `changes`, only the values that they concern are examined.
    pub(super) fn drop_orphans(
        &mut self,
        replay: &mut LogReplay,
        changes: Option<&ValueChanges>,
    ) -> Result<(), ReplayError> {
        let checks_all_strings = changes.is_none_or(ValueChanges::may_have_lost_string_records)
            && !self.large_strings.is_empty();
        let mut heads = self.find_heads(replay, changes, checks_all_strings);
        // A damaged head may own any string.
        let checks_all_strings = self.log.take_damaged_read().is_none() && checks_all_strings;
        self.take_incomplete_heads(&mut heads, changes);
        self.check_damaged_reads(replay)?;
        if let Some((_, entry)) = heads.incomplete.first()
            && !replay.accept_damage
        {
            return Err(ReplayError::Record {
                byte: entry.offset() * 8,
                reason: "not the parts that it was written with",
            });
        }
        for (db, entry) in heads.incomplete {
            self.drop_incomplete_key(db, entry);
        }
        let is_orphan = |heads: &HeadRecords, id| {
            changes.is_none_or(|changes| changes.has_no_checkpointed_head(id))
                && !heads.contains_key(&id)
        };
        let mut ids = changes.map_or_else(|| self.patch_ids(), ValueChanges::affected_base_ids);
        ids.retain(|id| is_orphan(&heads.bases, *id));
        self.drop_patches(&ids);
        // A damaged patch stays in its table, until the search for orphans drops it.
        self.log.take_damaged_read();
        for dead in self.collections.retain(|id| !is_orphan(&heads.collections, id)) {
            self.lazy_free.push(dead);
        }
        let keeps = |id| match checks_all_strings {
            true => heads.strings.contains_key(&id),
            false => !is_orphan(&heads.strings, id),
        };
        for chunks in self.large_strings.retain(keeps) {
            self.lazy_free.push(LazyFreeItem::RecordOffsets(chunks));
        }
        if let Some(changes) = changes.filter(|changes| changes.may_have_lost_heads())
            && self.collections.len() + self.patches.len() > 0
        {
            self.orphan_search = Some(Box::new(OrphanSearch::new(changes.checkpoint_id_max())));
        }
        Ok(())
    }

    /// Reads the heads: all, or those written since the checkpoint and perhaps those of strings.
    fn find_heads(
        &self,
        replay: &mut LogReplay,
        changes: Option<&ValueChanges>,
        checks_all_strings: bool,
    ) -> FoundHeads {
        let (mut heads, log) = (FoundHeads::default(), &self.log);
        let is_wanted = |entry: IndexEntry| match changes {
            None => entry.tag() != ValueType::String.tag(),
            Some(_) => entry.tag() == ValueType::LargeString.tag(),
        };
        let scans_index = changes.is_none() || checks_all_strings;
        for (db, database) in self.databases.iter().enumerate().filter(|_| scans_index) {
            let wanted = || database.key_index.iter().filter(|(_, entry)| is_wanted(*entry));
            for (_, entry) in in_read_order(log, (database.key_index.len(), KEY_BYTES), wanted) {
                // Bases share the tag of large strings. Those of the checkpoint are no orphans.
                let base = base_id(log.read(offset_of(entry))).zip(changes);
                if base.is_none_or(|(id, changes)| changes.has_no_checkpointed_head(id)) {
                    self.add_head(&mut heads, (db, entry), replay);
                }
            }
        }
        for offset in changes.into_iter().flat_map(ValueChanges::replayed_heads) {
            if let Some((db, entry)) = self.key_entry_at(offset)
                && !(scans_index && is_wanted(entry))
            {
                self.add_head(&mut heads, (db, entry), replay);
            }
        }
        heads
    }

    /// The key whose record is at this offset, unless the record is dead.
    pub(super) fn key_entry_at(&self, offset: PoolOffset) -> Option<KeyEntry> {
        let record = self.log.read(offset);
        let db = self.database_index(record.db())?;
        let (key_index, hashed) = (&self.databases[db].key_index, self.key(record.key()).hashed);
        let pos = key_index.find(hashed, |entry| entry.offset() == offset.raw())?;
        Some((db, key_index.entry(pos)))
    }

    fn add_head(&self, found: &mut FoundHeads, (db, entry): KeyEntry, replay: &mut LogReplay) {
        let head = self.log.read(offset_of(entry));
        let Some(id) = head.id() else { return };
        let heads = match head.kind() {
            // With tiering there may be no memory for all bases. Only damage duplicates one.
            RecordKind::Packed
                if self.log.is_tiered()
                    && !is_split(head)
                    && replay.scan.report().damage.is_empty()
                    && !self.patches.may_contain(id) =>
            {
                return;
            }
            RecordKind::Packed | RecordKind::String => &mut found.bases,
            _ if is_collection_head(head) => &mut found.collections,
            _ => &mut found.strings,
        };
        if let Some((db, older)) = heads.insert(id, (db, entry)) {
            // A record's version is its number in the order of appends.
            let mut version =
                |entry| self.log.recovered_version(&mut replay.scan, offset_of(entry));
            let is_newer = version(entry) > version(older);
            found.incomplete.extend(if is_newer {
                Some((db, older))
            } else {
                heads.insert(id, (db, older))
            });
        }
    }

    /// Moves the heads with missing parts to `heads.incomplete`.
    fn take_incomplete_heads(&mut self, heads: &mut FoundHeads, changes: Option<&ValueChanges>) {
        let (tables, incomplete) = (&self.collections, &mut heads.incomplete);
        heads.collections.retain(|id, key| {
            let is_complete = tables.find(*id).is_some_and(|elements| elements.len() > 0);
            incomplete.extend((!is_complete).then_some(*key));
            is_complete
        });
        let (large, patches, log) = (&mut self.large_strings, &self.patches, &self.log);
        take_incomplete(
            log,
            (&mut heads.strings, KEY_BYTES),
            incomplete,
            |_| true,
            |entry| large.replay_head(log.read(offset_of(entry))),
        );
        // A base with an older id was only moved, and its patch may be anywhere on the disk.
        let is_new = |id: CollectionId| changes.is_none_or(|changes| changes.is_new(id));
        take_incomplete(log, (&mut heads.bases, VALUE_BYTES), incomplete, is_new, |entry| {
            patches.matches_base(log, log.read(offset_of(entry)))
        });
    }

    /// The ids of all patches.
    fn patch_ids(&self) -> Vec<CollectionId> {
        let table = self.patches.table();
        let entries = in_read_order(&self.log, (table.len(), KEY_BYTES), || table.iter());
        entries.filter_map(|(_, entry)| self.log.read(offset_of(entry)).id()).collect()
    }

    /// Drops the patches of those of these bases that have one.
    fn drop_patches(&mut self, ids: &[CollectionId]) {
        let (mut dead, mut candidates) = (Vec::new(), Vec::new());
        for batch in ids.chunks(READ_AHEAD_PATCHES) {
            candidates.clear();
            batch.iter().for_each(|id| self.patches.collect_candidates(*id, &mut candidates));
            read_ahead_unsorted(&self.log, &mut candidates, KEY_BYTES);
            let removed =
                batch.iter().flat_map(|id| self.patches.remove(&self.log, *id).iter_from(0));
            dead.extend(removed.map(PoolOffset::raw));
        }
        if !dead.is_empty() {
            self.lazy_free.push(LazyFreeItem::RecordOffsets(dead));
        }
    }

    /// Removes a key with missing parts from the index. Its tombstone is written later.
    fn drop_incomplete_key(&mut self, db: usize, entry: IndexEntry) {
        let hashed = HashedKey::of_key(self.config.seed, self.log.read(offset_of(entry)).key());
        remove_if(&mut self.databases[db].key_index, hashed, |other| {
            other.offset() == entry.offset()
        });
        self.databases[db].expiring_keys -= usize::from(entry.has_expiry());
        self.incomplete_key_records.push(offset_of(entry));
        self.damage.keys_lost += 1;
    }

    /// Writes the tombstones of keys that were dropped as incomplete, now that the log accepts
    /// appends.
    pub(crate) fn delete_incomplete_keys(&mut self) {
        for head in std::mem::take(&mut self.incomplete_key_records) {
            // May use the log space that is kept back for deletes.
            match self.log.reserve_for_removal(self.log.delete_bytes(head)) {
                Ok(()) => self.log.delete(head),
                // Without space for a tombstone, an older value may come back at the next recovery,
                // as it can after any corruption.
                Err(_) => self.log.mark_dead(head),
            }
        }
    }

    /// Keys that the last recovery dropped because parts of them were lost.
    #[must_use]
    pub fn keys_lost(&self) -> u64 {
        self.damage.keys_lost
    }

    /// Their head records, while these still count as live.
    pub(crate) fn incomplete_key_records(&self) -> impl Iterator<Item = PoolOffset> {
        self.incomplete_key_records.iter().copied()
    }
}

/// Moves the heads that need a check and fail it to `incomplete`. The check reads `record_bytes` of
/// a head's record.
fn take_incomplete(
    log: &Log,
    (heads, record_bytes): (&mut HeadRecords, u64),
    incomplete: &mut Vec<KeyEntry>,
    needs_check: impl Fn(CollectionId) -> bool,
    mut is_complete: impl FnMut(IndexEntry) -> bool,
) {
    let checked = heads.iter().filter(|(id, _)| needs_check(**id));
    let mut checked: Vec<_> = checked.map(|(id, (_, entry))| (*id, *entry)).collect();
    checked.sort_unstable_by_key(|(_, entry)| entry.offset());
    for (at, (id, entry)) in checked.iter().enumerate() {
        log.read_ahead_at((&checked, at), |(_, entry)| offset_of(*entry), record_bytes);
        if !is_complete(*entry) {
            incomplete.extend(heads.remove(id));
        }
    }
}
