//! Finds the keys that were written after a shard's search indexes were saved.
//!
//! The *mark* is the point in the log at which the save began, and the *tail* is the records after
//! it. The tail is read at the end of the log's replay, before compaction can drop any record. Its
//! *extents* (the log's units of allocation) that are only on the disk are loaded one by one in the
//! background. If the log cannot tell all changed keys, the indexes compare all their documents.

use std::collections::HashSet;

use eagle_pmem::{CollectionId, ExtentWalk, Record, RecordKind};

use crate::{
    compact_sort::CompactSort,
    keyspace::offset_of,
    persistence::tombstones::SHARED_TAG,
    search::index::shard_indexes::INDEXED_DB,
    shard::Shard,
    value::{CollectionType, DOCUMENT, EXPIRING_HASH, HASH, order::ElementOrder},
};

/// The most records that are read. Beyond that, all documents are compared instead.
const TAIL_RECORDS_MAX: usize = 4 << 20;

/// The types that an index may cover.
static INDEXED_TYPES: [&CollectionType; 3] = [&HASH, &EXPIRING_HASH, &DOCUMENT];

/// The progress through the tail.
#[derive(Debug, Default)]
pub(super) struct TailScan {
    walks: Vec<ExtentWalk>,
    records: usize,
    /// The parts of large values do not have their key. These are the values with a changed part,
    /// and those whose key is known.
    changed_values: HashSet<CollectionId>,
    known_values: HashSet<CollectionId>,
}

impl Shard {
    /// Starts reading the tail, and finishes if all of it is in memory.
    pub(crate) fn read_tail_for_indexes(&mut self, is_just_recovered: bool) {
        let Some(loader) = &mut self.search.loader else { return };
        let Some(mark) = loader.mark.take() else { return };
        let found = self.log.walks_since(&mark, is_just_recovered);
        let usable = found.filter(|(_, is_complete)| *is_complete || !loader.needs_complete_tail);
        let Some((mut walks, _)) = usable else {
            return self.distrust_saved_indexes();
        };
        // Those in memory are taken first.
        walks.reverse();
        walks.compact_sort_by_key(|walk| !self.log.is_extent_cold(walk.extent()));
        loader.tail = Some(TailScan { walks, ..TailScan::default() });
        self.continue_tail_scan();
    }

    /// Reads on in the tail, up to an extent that must be loaded first.
    pub(crate) fn continue_tail_scan(&mut self) {
        let Some(mut tail) = self.search.loader.as_mut().and_then(|loader| loader.tail.take())
        else {
            return;
        };
        let checked = self.log.set_checks_reads(false);
        match self.walk_tail(&mut tail) {
            None => self.distrust_saved_indexes(),
            Some(()) if tail.walks.is_empty() => self.add_keys_of_changed_values(tail),
            Some(()) => self.search.loader.as_mut().expect("it had the scan").tail = Some(tail),
        }
        self.log.set_checks_reads(checked);
    }

    /// `None` if the log does not tell all changed keys.
    fn walk_tail(&mut self, tail: &mut TailScan) -> Option<()> {
        while let Some(walk) = tail.walks.pop() {
            let id = walk.extent();
            if self.log.extent(id).sequence() != walk.sequence()
                || self.log.is_extent_unreadable(id)
            {
                return None;
            }
            if self.log.is_extent_cold(id) && !self.search.cold.may_stall {
                self.log.fetch_extent(id);
                tail.walks.push(walk);
                break;
            }
            self.collect_keys(tail, walk)?;
        }
        Some(())
    }

    fn collect_keys(&mut self, tail: &mut TailScan, mut walk: ExtentWalk) -> Option<()> {
        let (search, database) = (&mut self.search, &self.databases[usize::from(INDEXED_DB.0)]);
        loop {
            self.log.is_walk_intact(&walk).then_some(())?;
            let Some(found) = self.log.walk_next(&mut walk) else { break };
            let (record, is_tombstone) =
                (found.record, found.record.kind() == RecordKind::Tombstone);
            tail.records = Some(tail.records + 1).filter(|records| *records <= TAIL_RECORDS_MAX)?;
            let is_indexed = record.db() == database.stored_db;
            // A shared tombstone removes several keys without naming them. The tag of any other
            // tombstone is the kind of the record that it deletes.
            if is_tombstone && record.tag() == SHARED_TAG {
                let restores = search.restores().filter(|_| is_indexed);
                restores.for_each(|(_, restore)| restore.next_lookup = Some(0));
                continue;
            }
            match if is_tombstone { RecordKind::from_byte(record.tag())? } else { record.kind() } {
                // These have a key: a string, a small collection, or a large value's *head*.
                RecordKind::String | RecordKind::Packed | RecordKind::Head if is_indexed => {
                    search.add_restored_key(record.key());
                    tail.known_values.extend(record.id().filter(|_| !is_tombstone));
                }
                // These are parts of a value or changes to it, matched here by the value's ID.
                RecordKind::Element | RecordKind::Patch if may_be_indexed(record) => {
                    tail.changed_values.insert(record.id()?);
                }
                RecordKind::Flush if is_indexed => return None,
                // Without a value, it only carries a replica's position.
                RecordKind::Swap if !record.value().is_empty() => return None,
                _ => {}
            }
        }
        Some(())
    }

    fn add_keys_of_changed_values(&mut self, tail: TailScan) {
        let TailScan { mut changed_values, known_values, .. } = tail;
        changed_values.retain(|id| !known_values.contains(id));
        if changed_values.is_empty() {
            return;
        }
        let key_index = &self.databases[usize::from(INDEXED_DB.0)].key_index;
        let entries = key_index.iter().map(|(_, entry)| entry);
        let tags = INDEXED_TYPES.map(|indexed| indexed.value_type.tag());
        for entry in entries.filter(|entry| tags.contains(&entry.tag())) {
            let head = (!self.log.reads_from_disk()).then(|| self.log.try_read(offset_of(entry)));
            let Some(head) = head.flatten() else {
                // The keys must come from the disk, for which the scan of a build can wait.
                return self.search.restores().for_each(|(_, restore)| restore.needs_scan = true);
            };
            if head.id().is_some_and(|id| changed_values.contains(&id)) {
                self.search.add_restored_key(head.key());
            }
        }
    }
}

/// Whether a patch, an element or its tombstone may belong to a value of an indexed type.
fn may_be_indexed(record: Record<'_>) -> bool {
    match record.kind() {
        RecordKind::Patch => {
            INDEXED_TYPES.iter().any(|indexed| indexed.value_type.collection_tag() == record.tag())
        }
        RecordKind::Element => {
            ![ElementOrder::Score.tag(), ElementOrder::Name.tag()].contains(&record.tag())
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{search::tests::SearchFixture, shard::ShardConfig};

    #[test]
    fn only_changes_to_indexed_types_need_a_search_for_their_keys() {
        // Each value gets patches, which do not have its key.
        for (write, len, is_searched) in [
            ("APPEND k", 3000, false),
            ("APPEND k", 70_000, false),
            ("RPUSH k", 3000, false),
            ("HSET k f#", 3000, true),
        ] {
            let mut fixture = SearchFixture::new(&[]);
            let config = ShardConfig { is_memory_only: false, ..ShardConfig::default() };
            fixture.shard = Shard::new(config).expect("a shard");
            for len in [len, 1, 2, 3] {
                fixture.run(&format!(
                    "{} {}",
                    write.replace('#', &len.to_string()),
                    "v".repeat(len)
                ));
            }
            let (shard, mut tail) = (&mut fixture.shard, TailScan::default());
            let found = shard.find_after_reserve(INDEXED_DB, shard.key(b"k"));
            let walk = shard.log.start_walk(shard.log.extent_of(found.offset()));
            shard.collect_keys(&mut tail, walk).expect("the log tells all changes");
            assert!(shard.stats.patches > 0, "{write}");
            assert_eq!(!tail.changed_values.is_empty(), is_searched, "{write}");
        }
    }
}
