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
    dash::{HashedKey, IndexWord},
    keyspace::{flush::LazyFreeItem, offset_of},
    shard::Shard,
    value::{ValueForm, is_collection_head},
};

/// The head records of collections or large strings, or patch bases, by id: the database and index
/// entry of each.
type HeadRecords = HashMap<CollectionId, (usize, IndexWord)>;

impl Shard {
    /// Drops records without a head, and heads with missing parts. The latter is an error unless
    /// damage is accepted.
    pub(super) fn drop_orphans(&mut self, replay: &mut LogReplay) -> Result<(), ReplayError> {
        let (mut collections, mut strings, mut bases) =
            (HeadRecords::new(), HeadRecords::new(), HeadRecords::new());
        let mut lost = Vec::new();
        for (db, database) in self.databases.iter().enumerate() {
            for (_, word) in
                database.dash.iter().filter(|(_, word)| word.tag() != ValueForm::String.tag())
            {
                let head = self.log.read(offset_of(word));
                let Some(id) = head.id() else { continue };
                let heads = match head.kind() {
                    RecordKind::Packed => &mut bases,
                    _ if is_collection_head(head) => &mut collections,
                    _ => &mut strings,
                };
                if let Some((db, older)) = heads.insert(id, (db, word)) {
                    let mut version =
                        |word| self.log.recovered_version(&mut replay.scan, offset_of(word));
                    let is_newer = version(word) > version(older);
                    lost.extend(if is_newer {
                        Some((db, older))
                    } else {
                        heads.insert(id, (db, older))
                    });
                }
            }
        }
        let tables = &self.collections;
        take_lost(&mut collections, &mut lost, |id, _| {
            tables.find(id).is_some_and(|elements| elements.len() > 0)
        });
        let (large, patches, log) = (&mut self.large, &mut self.patches, &self.log);
        take_lost(&mut strings, &mut lost, |_, word| large.replay_head(log.read(offset_of(word))));
        take_lost(&mut bases, &mut lost, |_, word| {
            patches.matches_base(
                log,
                log.read(offset_of(word)),
                ValueForm::from_entry(log, word).items_per_entry(),
            )
        });
        let patches = patches.retain(log, |id| bases.contains_key(&id));
        if let Some((_, word)) = lost.first()
            && !replay.accept_damage
        {
            return Err(ReplayError::Record {
                byte: word.offset() * 8,
                reason: "not the parts that it was written with",
            });
        }
        for (db, word) in lost {
            let hashed = HashedKey::of_key(self.config.seed, self.log.read(offset_of(word)).key());
            remove_if(&mut self.databases[db].dash, hashed, |other| {
                other.offset() == word.offset()
            });
            self.databases[db].expires -= usize::from(word.has_expiry());
            self.lost_heads.push(offset_of(word));
            self.keys_lost += 1;
        }
        if !patches.is_empty() {
            self.lazy_free.push(LazyFreeItem::Chunks(patches));
        }
        for dead in self.collections.retain(|id| collections.contains_key(&id)) {
            self.lazy_free.push(dead);
        }
        for chunks in self.large.retain(|id| strings.contains_key(&id)) {
            self.lazy_free.push(LazyFreeItem::Chunks(chunks));
        }
        Ok(())
    }

    /// Writes the tombstones of keys that were dropped as incomplete, now that the log accepts
    /// appends.
    pub(crate) fn delete_lost_heads(&mut self) {
        for head in std::mem::take(&mut self.lost_heads) {
            match self.log.reserve_privileged(self.log.delete_bytes(head)) {
                Ok(()) => self.log.delete(head),
                // Without space for a tombstone, an older value may come back at the next recovery,
                // as it can after any corruption.
                Err(_) => self.log.kill(head),
            }
        }
    }

    /// Keys that the last recovery dropped because parts of them were lost.
    #[must_use]
    pub fn keys_lost(&self) -> u64 {
        self.keys_lost
    }

    /// Their head records, while these still count as live.
    pub(crate) fn lost_heads(&self) -> impl Iterator<Item = PoolOffset> {
        self.lost_heads.iter().copied()
    }
}

/// Moves incomplete heads to `incomplete`.
fn take_lost(
    heads: &mut HeadRecords,
    lost: &mut Vec<(usize, IndexWord)>,
    mut is_complete: impl FnMut(CollectionId, IndexWord) -> bool,
) {
    heads.retain(|id, (db, word)| {
        let complete = is_complete(*id, *word);
        if !complete {
            lost.push((*db, *word));
        }
        complete
    });
}
