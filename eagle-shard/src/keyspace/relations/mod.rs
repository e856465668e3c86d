//! Relations between keys: *labels*, by which a query finds keys, and *links*, by which a command
//! uses keys that it does not name.
//!
//! Both are stored in the values (`TypeRelations`). A shard derives its label index and its part
//! of the node's link filter from them whenever a key gets a value, and by a scan after a start.
//! A key whose records are on the disk waits in a queue.

pub(crate) mod labels;
pub mod links;

use std::collections::VecDeque;

use eagle_pmem::{PoolOffset, Record};
use eagle_resp::Args;

use self::{
    labels::{LabelIndex, LabelQuery},
    links::{KeyPlacement, LinkedCommand},
};
use crate::{
    call::{DbId, KeyRef},
    dash::DashCursor,
    error::Error,
    keyspace::{FoundKey, offset_of},
    shard::Shard,
    slot::SlotId,
    spec::DataType,
    types::TYPES,
    value::{
        CollectionView, DOCUMENT, ValueType, defaults::ValueDefaults, fetch::ValueFetcher,
        large_collection_id,
    },
};

/// The buckets of the key index that the scan reads at once: about a hundred keys.
const SCAN_BUCKETS: usize = 8;
/// The queued keys that are fetched at once.
const FETCHED_KEYS_MAX: usize = 64;
/// The budget cost of indexing a key, in records.
const RECORDS_PER_KEY: usize = 4;

/// Parses a query by labels. The first argument is the command's name in lower case.
pub(crate) type QueryParser = fn(Args<'_>) -> Result<Box<dyn LabelQuery>, Error>;

/// The labels and links of a type's values. These are never packed, and are ordered by position.
/// The functions that read one return `None` if a record is not in memory.
#[derive(Debug)]
pub(crate) struct TypeRelations {
    /// The position of each value's last element. A start needs no scan unless a value has it.
    pub(crate) last_position: u64,
    /// Names and values, as packed items.
    pub(crate) labels: fn(CollectionView<'_>) -> Option<&[u8]>,
    pub(crate) links: fn(CollectionView<'_>) -> Option<Vec<Vec<u8>>>,
    /// What a command on another shard needs to know about a value.
    pub(crate) summary: fn(CollectionView<'_>) -> Option<Vec<u8>>,
    /// Whether a command that creates a key may link it to others.
    pub(crate) links_new_keys: fn(&ValueDefaults) -> bool,
    /// Applies `#update key change`. The change begins with the type's index.
    pub(crate) update: LinkedCommand,
    /// Repairs the links of a value after `RENAME key newkey`, or has a dry run before it. It
    /// ignores other types, and does not reply.
    pub(crate) relink: LinkedCommand,
    pub(crate) parse_query: QueryParser,
}

impl TypeRelations {
    /// Those of all types that have some.
    pub(crate) fn all() -> impl Iterator<Item = &'static Self> {
        TYPES.iter().filter_map(|data_type| data_type.relations)
    }

    #[inline]
    pub(crate) fn of(value_type: ValueType) -> Option<&'static Self> {
        DataType::of_value(value_type)?.relations
    }
}

/// What a shard has derived. Databases have their stored numbers, which `SWAPDB` does not change.
#[derive(Default)]
pub(crate) struct RelationIndex {
    pub(crate) labels: LabelIndex,
    /// `None` outside a node.
    placement: Option<KeyPlacement>,
    /// Outside a node: whether the values are copies from one whose links hold within a slot.
    pub(crate) is_copy_by_slot: bool,
    /// Whether the last command used a key that it does not name.
    pub(crate) has_followed_link: bool,
    /// The slots that migrate key by key.
    open_slots: Vec<SlotId>,
    /// Whether values are serialized without their links.
    pub(crate) omits_links: bool,
    /// The database and the cursor of the scan.
    scan: Option<(u16, DashCursor)>,
    /// The records at the cursor that are done, while others are on the disk.
    scanned: Vec<PoolOffset>,
    queue: VecDeque<(u16, Box<[u8]>)>,
    /// Whether this shard makes the link filter report all keys.
    has_unknown_links: bool,
}

impl RelationIndex {
    /// Whether it reflects all keys.
    pub(crate) fn is_complete(&self) -> bool {
        self.scan.is_none() && self.queue.is_empty()
    }
}

impl Shard {
    /// Starts indexing the existing keys, unless none can have relations.
    pub(crate) fn start_relation_scan(&mut self) {
        let trees = self.collections.ordered_indexes().map(|(.., tree)| tree);
        let is_needed = trees
            .filter_map(|tree| tree.rev_iter_from(tree.len().checked_sub(1)?).next())
            .any(|last| TypeRelations::all().any(|it| it.last_position == last.key));
        self.relations.scan = is_needed.then_some((0, DashCursor::START));
        self.report_unknown_links();
    }

    /// Indexes a key whose labels or links are new.
    #[cold]
    pub(crate) fn index_relations(&mut self, db: DbId, key: KeyRef<'_>) {
        if !self.try_index_relations(db, key) {
            let stored_db = self.databases.stored_db(db.0.into());
            self.relations.queue.push_back((stored_db, key.bytes.into()));
            self.report_unknown_links();
        }
    }

    /// Call it before a key loses its value.
    #[inline]
    pub(crate) fn unindex_relations(&mut self, found: FoundKey) {
        if TypeRelations::of(found.value_type()).is_some() {
            let record = self.log.read_prefix(found.offset());
            self.relations.labels.remove(record.db(), record.key());
        }
    }

    /// Returns false if it has to wait for the disk.
    fn try_index_relations(&mut self, db: DbId, key: KeyRef<'_>) -> bool {
        let fetcher = ValueFetcher::for_background(&self.log);
        let Some((labels, links)) = self.read_relations(db, key, &fetcher) else {
            return fetcher.is_complete() || fetcher.has_failed();
        };
        self.relations.labels.insert(
            self.databases.stored_db(db.0.into()),
            key.bytes,
            labels.into(),
        );
        if let Some(placement) = &self.relations.placement {
            links.iter().for_each(|linked| placement.add_link(key, linked));
        }
        true
    }

    /// The labels and the links of a key.
    fn read_relations(
        &self,
        db: DbId,
        key: KeyRef<'_>,
        fetcher: &ValueFetcher<'_>,
    ) -> Option<(Vec<u8>, Vec<Vec<u8>>)> {
        let found = self.fetch_key_by(db, key, |offset| fetcher.record(offset))?;
        let (relations, view) = self.related_value(self.record(found))?;
        let view = view.with_fetcher(fetcher);
        (relations.labels)(view).map(<[u8]>::to_vec).zip((relations.links)(view))
    }

    /// The planner of a query that waits for the index. A key needs several rounds of reads, and a
    /// busy cache may drop those of background work before the last one.
    pub(crate) fn fetch_queued_relations(&self, fetcher: &ValueFetcher<'_>) {
        for (stored_db, key) in self.relations.queue.iter().take(FETCHED_KEYS_MAX) {
            if let Some(db) = self.database_index(*stored_db) {
                self.read_relations(DbId(db as u16), self.key(key), fetcher);
            }
        }
    }

    /// The value with this head record, if its type has relations.
    fn related_value(&self, head: Record<'_>) -> Option<(&TypeRelations, CollectionView<'_>)> {
        let data_type = DataType::of_value(ValueType::from_record(head)?)?;
        let elements = self.collections.find(large_collection_id(head)?)?;
        let view = CollectionView::large(data_type.collection, elements, &self.log);
        Some((data_type.relations?, view))
    }

    /// Continues with the queue and the scan for about `records` records. Returns the budget used.
    pub(crate) fn build_relation_index(&mut self, records: usize) -> usize {
        let mut done = self.relations.labels.free_flushed(records);
        while done < records && !self.relations.is_complete() && self.replay.is_none() {
            let before = done;
            if self.relations.queue.len() < FETCHED_KEYS_MAX {
                done += self.scan_for_relations();
            }
            // Backwards, so that the keys that wait stay in front.
            for at in (0..self.relations.queue.len().min(FETCHED_KEYS_MAX)).rev() {
                let (stored_db, key) = self.relations.queue[at].clone();
                let db = self.database_index(stored_db).map(|db| DbId(db as u16));
                if db.is_none_or(|db| self.try_index_relations(db, self.key(&key))) {
                    self.relations.queue.remove(at);
                    done += RECORDS_PER_KEY;
                }
            }
            self.report_unknown_links();
            if done == before {
                break;
            }
        }
        done
    }

    /// Queues the keys of the next buckets. Returns the budget used, or 0 while it waits.
    fn scan_for_relations(&mut self) -> usize {
        let Some((stored_db, mut cursor)) = self.relations.scan else { return 0 };
        let Some(db) = self.database_index(stored_db).filter(|db| *db < self.databases.len())
        else {
            self.relations.scan = None;
            return 1;
        };
        let mut offsets = Vec::new();
        for _ in 0..SCAN_BUCKETS {
            cursor = self.databases[db].key_index.scan(cursor, |entry, _| {
                // All registered types have the same tag.
                offsets
                    .extend((entry.tag() == DOCUMENT.value_type.tag()).then(|| offset_of(entry)));
            });
            if cursor == DashCursor::START {
                break;
            }
        }
        offsets.retain(|offset| !self.relations.scanned.contains(offset));
        let cost = SCAN_BUCKETS + offsets.len();
        offsets.retain(|&offset| {
            let fetcher = ValueFetcher::for_background(&self.log);
            let Some(record) = fetcher.record(offset) else { return !fetcher.has_failed() };
            self.relations.scanned.push(offset);
            if ValueType::from_record(record).and_then(TypeRelations::of).is_some() {
                self.relations.queue.push_back((stored_db, record.key().into()));
            }
            false
        });
        if !offsets.is_empty() {
            return 0;
        }
        self.relations.scanned.clear();
        self.relations.scan = Some((stored_db + u16::from(cursor == DashCursor::START), cursor));
        cost
    }
}
