//! Cleanup after replay: orphaned records, and keys with missing parts.
//!
//! A large value has a *head* record with its key, plus element or chunk records; a *patch* is a
//! delta to a *base* record. Elements and chunks without a head record, and patches without a base,
//! are dead; a crash can leave them. A head record without its parts means corruption: a collection
//! without elements, a large string without the chunks that its head was written with, or two heads
//! of one collection (the tombstone of the old name was lost; likewise for a patch base). Such keys
//! are removed from the index immediately, and get a tombstone as soon as the log accepts appends,
//! so that no older value comes back.

use std::collections::HashMap;

use eagle_pmem::{CollectionId, PoolOffset, RecordKind};

use super::{LogReplay, ReplayError, remove_if};
use crate::{
    dash::{HashedKey, IndexEntry},
    keyspace::{flush::LazyFreeItem, offset_of},
    shard::Shard,
    value::{ValueType, is_collection_head},
};

/// The head records of collections or large strings, or patch bases, by id: the database and index
/// entry of each.
type HeadRecords = HashMap<CollectionId, (usize, IndexEntry)>;

impl Shard {
    /// Drops records without a head, and heads with missing parts. The latter is an error unless
    /// damage is accepted.
    pub(super) fn drop_orphans(&mut self, replay: &mut LogReplay) -> Result<(), ReplayError> {
        let (mut collections, mut strings, mut bases) =
            (HeadRecords::new(), HeadRecords::new(), HeadRecords::new());
        let mut incomplete = Vec::new();
        for (db, database) in self.databases.iter().enumerate() {
            for (_, entry) in database
                .key_index
                .iter()
                .filter(|(_, entry)| entry.tag() != ValueType::String.tag())
            {
                let head = self.log.read(offset_of(entry));
                let Some(id) = head.id() else { continue };
                let heads = match head.kind() {
                    RecordKind::Packed => &mut bases,
                    _ if is_collection_head(head) => &mut collections,
                    _ => &mut strings,
                };
                if let Some((db, older)) = heads.insert(id, (db, entry)) {
                    // A record's version is its number in the order of appends.
                    let mut version =
                        |entry| self.log.recovered_version(&mut replay.scan, offset_of(entry));
                    let is_newer = version(entry) > version(older);
                    incomplete.extend(if is_newer {
                        Some((db, older))
                    } else {
                        heads.insert(id, (db, older))
                    });
                }
            }
        }
        let tables = &self.collections;
        take_incomplete(&mut collections, &mut incomplete, |id, _| {
            tables.find(id).is_some_and(|elements| elements.len() > 0)
        });
        let (large, patches, log) = (&mut self.large_strings, &mut self.patches, &self.log);
        take_incomplete(&mut strings, &mut incomplete, |_, entry| {
            large.replay_head(log.read(offset_of(entry)))
        });
        take_incomplete(&mut bases, &mut incomplete, |_, entry| {
            patches.matches_base(
                log,
                log.read(offset_of(entry)),
                ValueType::from_entry(log, entry).items_per_entry(),
            )
        });
        let patches = patches.retain(log, |id| bases.contains_key(&id));
        if let Some((_, entry)) = incomplete.first()
            && !replay.accept_damage
        {
            return Err(ReplayError::Record {
                byte: entry.offset() * 8,
                reason: "not the parts that it was written with",
            });
        }
        for (db, entry) in incomplete {
            self.drop_incomplete_key(db, entry);
        }
        if !patches.is_empty() {
            self.lazy_free.push(LazyFreeItem::RecordOffsets(patches));
        }
        for dead in self.collections.retain(|id| collections.contains_key(&id)) {
            self.lazy_free.push(dead);
        }
        for chunks in self.large_strings.retain(|id| strings.contains_key(&id)) {
            self.lazy_free.push(LazyFreeItem::RecordOffsets(chunks));
        }
        Ok(())
    }

    /// Removes a key with missing parts from the index. Its tombstone is written later.
    fn drop_incomplete_key(&mut self, db: usize, entry: IndexEntry) {
        let hashed = HashedKey::of_key(self.config.seed, self.log.read(offset_of(entry)).key());
        remove_if(&mut self.databases[db].key_index, hashed, |other| {
            other.offset() == entry.offset()
        });
        self.databases[db].expiring_keys -= usize::from(entry.has_expiry());
        self.incomplete_key_records.push(offset_of(entry));
        self.keys_lost += 1;
    }

    /// Writes the tombstones of keys that were dropped as incomplete, now that the log accepts
    /// appends.
    pub(crate) fn delete_incomplete_keys(&mut self) {
        for head in std::mem::take(&mut self.incomplete_key_records) {
            // May use the log space that is kept back for deletes.
            match self.log.reserve_with_headroom(self.log.delete_bytes(head)) {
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
        self.keys_lost
    }

    /// Their head records, while these still count as live.
    pub(crate) fn incomplete_key_records(&self) -> impl Iterator<Item = PoolOffset> {
        self.incomplete_key_records.iter().copied()
    }
}

/// Moves incomplete heads to `incomplete`.
fn take_incomplete(
    heads: &mut HeadRecords,
    incomplete: &mut Vec<(usize, IndexEntry)>,
    mut is_complete: impl FnMut(CollectionId, IndexEntry) -> bool,
) {
    heads.retain(|id, (db, entry)| {
        let complete = is_complete(*id, *entry);
        if !complete {
            incomplete.push((*db, *entry));
        }
        complete
    });
}
