//! The element tables of large collections: hash tables over records that carry the collection's id
//! instead of its key.
//!
//! An *element* is the log record of one entry; its *field* is the entry's name, member or
//! position, and its *tag* is a byte that tells its encoding. `Dash` is the hash index. The
//! *ordered index* is a B+tree by *rank key*, 64 bits that sort as the entry does; an element's
//! *weight* there is its item count.
//!
//! ```text
//!  index entry ─▶ head record: key, id        CollectionTable: id ─▶ ElementTable: Dash ─┐
//!                                                                                 │ hash of id and field
//!                 element record: id, field, value ◀─────────────────────────────────────┘
//! ```
//!
//! The head record only links the key to the collection. A rename rewrites the head, and a delete
//! or expiry marks it dead, whatever the number of elements. Elements whose head is gone are dead,
//! and background work marks them so ([`crate::keyspace::flush`]). Elements carry no database, so a
//! flush or swap affects only heads. An id is never reused. A new collection's head is written
//! after its elements, so a crash leaves all or nothing; a change of several elements is an atomic
//! group.
//!
//! Items of lists have positions, and up to 64 may share a *node* record ([`sequence`]). A few
//! members of a set may share a record too ([`shared`]).
//!
//! Invariant: the table holds exactly the collections with a head in the index, and those being
//! imported (`Shard::pending_imports`).

use eagle_pmem::{
    CollectionId, Log, PoolOffset, Record, RecordEdit, RecordKind, RecordParts,
    layout::record_bytes_max,
};

use std::{
    cell::{Cell, OnceCell},
    cmp::Ordering,
    ops::ControlFlow,
};

mod background;
mod collection_table;
mod fetch;
mod graphs;
mod prefetch;
mod recovery;
pub(crate) mod sequence;
pub(crate) mod shared;

use self::shared::{MemberWriter, SHARED_RECORD_TAG, field_at, is_primary};
pub(crate) use self::{
    collection_table::CollectionTable,
    fetch::{ChangeFetcher, ElementFetcher, READ_AHEAD_MIN},
};
use super::{
    EntryRef, ValueType,
    document::outline::DocumentOutline,
    integer::INTEGER_LIST_VERSION,
    node,
    order::ElementOrder,
    stream::{ConsumerIndex, TrimHint},
    tree::{RankTree, TreeEntry, TreeProbe},
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    dash::{Dash, DashCursor, EntryPos, HashedKey, IndexEntry, KeyHash, LookupHint},
    keyspace::{FoundKey, NewValue, keys_equal, offset_of, prefetch::scan_prefetched},
    search::ElementGraph,
    shard::Shard,
};

/// Prefetch distance in records, and the number of fields that are looked up together.
pub(crate) const PREFETCH_DISTANCE: usize = 16;

/// The number of records sampled to estimate memory usage.
const MEMORY_SAMPLES: usize = 64;

/// The entry of a replayed record's key, before and after.
type EntryChange = (Option<IndexEntry>, IndexEntry);

/// What an entry of the table stands for: a record, or one member of a shared record.
#[derive(Clone, Copy)]
pub(crate) struct ElementRef<'a> {
    record: Record<'a>,
    entry: IndexEntry,
}

impl<'a> ElementRef<'a> {
    #[inline(always)]
    pub(crate) fn read(log: &'a Log, entry: IndexEntry) -> Self {
        Self { record: log.read(offset_of(entry)), entry }
    }

    /// The field or member.
    #[inline]
    pub(crate) fn key(self) -> &'a [u8] {
        field_at(self.record, self.entry.access_stamp())
    }

    /// The value. That of a member is empty.
    #[inline]
    pub(crate) fn value(self) -> &'a [u8] {
        if self.tag() == SHARED_RECORD_TAG { &[] } else { self.record.value() }
    }

    #[inline]
    pub(crate) fn tag(self) -> u8 {
        self.record.tag()
    }

    /// The whole record.
    #[inline]
    pub(crate) fn record(self) -> Record<'a> {
        self.record
    }
}

/// The elements of one large collection.
pub(crate) struct ElementTable {
    id: CollectionId,
    /// The hash seed of its elements, derived from the shard's seed and its id.
    seed: u64,
    field_index: Dash,
    order: ElementOrder,
    /// The ordered index, if the elements have an order; for a hash, of those that expire. It may
    /// be absent during replay.
    ordered_index: Option<Box<RankTree>>,
    /// The number of *loose* records at each end: single items that are not packed into a node yet
    /// ([`super::node`]).
    loose_counts: [u32; 2],
    /// Whether replay has found a *watermark* record, which says up to which position loose records
    /// were packed, so that loose records may have been packed and be dead.
    has_new_watermark: bool,
    /// The index of a large JSON document's containers, once a command has needed it.
    outline: Option<Box<DocumentOutline>>,
    /// The graph of the elements' vectors. It must hear of each change of their records.
    pub(super) graph: Option<Box<ElementGraph>>,
    /// The pending entries of a stream by consumer, once a command has needed that.
    pub(super) consumer_index: OnceCell<Box<ConsumerIndex>>,
    /// What the approximate trimming of a stream has measured.
    pub(super) trim_hint: Cell<TrimHint>,
    /// [`CollectionTable::change`] clears it, and only a pop or a push of loose items sets it.
    pub(super) pop_cursor: Option<sequence::PopCursor>,
    /// The state of the generator for its random picks. It is not the shard's, so that commands on
    /// other keys do not change the picks of one that waits for the disk.
    pub(super) random_state: Cell<u64>,
    /// The record of a set that new members join.
    open_record: Option<PoolOffset>,
}

impl ElementTable {
    fn new(id: CollectionId, seed: u64, order: ElementOrder) -> Self {
        // An odd multiplier, so that consecutive ids give unrelated seeds.
        let seed = seed ^ id.raw().wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let ordered_index = (order != ElementOrder::None).then(|| Box::new(RankTree::new()));
        Self {
            id,
            seed,
            field_index: Dash::new(),
            order,
            ordered_index,
            loose_counts: [0; 2],
            has_new_watermark: false,
            outline: None,
            graph: None,
            consumer_index: OnceCell::new(),
            trim_hint: Cell::default(),
            pop_cursor: None,
            random_state: Cell::new(seed),
            open_record: None,
        }
    }

    /// The number of elements; for a list, of items.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        match &self.ordered_index {
            Some(tree) if self.order == ElementOrder::Position => tree.len(),
            _ => self.field_index.len(),
        }
    }

    /// Memory of the table in bytes.
    fn bytes(&self) -> usize {
        size_of::<Self>()
            + self.field_index.bytes()
            + self.ordered_index.as_ref().map_or(0, |tree| tree.bytes())
            + self.outline().map_or(0, DocumentOutline::bytes)
            + self.graph.as_deref().map_or(0, ElementGraph::bytes)
            + self.consumer_index.get().map_or(0, |index| index.counted_bytes())
    }

    pub(crate) fn outline(&self) -> Option<&DocumentOutline> {
        self.outline.as_deref()
    }

    /// Table and seed, for replay.
    pub(crate) fn table(&mut self) -> (&mut Dash, u64) {
        (&mut self.field_index, self.seed)
    }

    /// The hash table of its elements.
    pub(crate) fn field_index(&self) -> &Dash {
        &self.field_index
    }

    #[inline(always)]
    pub(crate) fn hash_field(&self, field: &[u8]) -> HashedKey {
        HashedKey::of_element(KeyHash::of(self.seed, field))
    }

    fn find(&self, log: &Log, hashed: HashedKey, field: &[u8]) -> Option<EntryPos> {
        self.field_index.find(hashed, |entry| match is_primary(entry) {
            true => keys_equal(log.read_prefix(offset_of(entry)).key(), field),
            false => keys_equal(ElementRef::read(log, entry).key(), field),
        })
    }

    /// The record of a field.
    #[inline]
    pub(crate) fn get<'l>(&self, log: &'l Log, field: &[u8]) -> Option<Record<'l>> {
        Some(log.read(self.offset(log, field)?))
    }

    #[inline]
    pub(super) fn offset(&self, log: &Log, field: &[u8]) -> Option<PoolOffset> {
        let pos = self.find(log, self.hash_field(field), field)?;
        Some(offset_of(self.field_index.entry(pos)))
    }

    /// The ordered index.
    ///
    /// # Panics
    /// If the elements have no order.
    #[inline]
    pub(crate) fn ordered_index(&self) -> &RankTree {
        self.ordered_index.as_ref().expect("a type with an order")
    }

    /// The ordered index, if there is one.
    #[inline]
    pub(crate) fn try_ordered_index(&self) -> Option<&RankTree> {
        self.ordered_index.as_deref()
    }

    /// How the elements are ordered.
    #[inline]
    pub(crate) fn order(&self) -> ElementOrder {
        self.order
    }

    /// Allows elements with an expiry from now on.
    pub(crate) fn enable_expiries(&mut self) {
        if self.order == ElementOrder::None {
            (self.order, self.ordered_index) =
                (ElementOrder::Expiry, Some(Box::new(RankTree::new())));
        }
    }

    /// Sets the order from the tag of an element that replay has found.
    pub(crate) fn infer_order(&mut self, element: Record<'_>) {
        if self.order == ElementOrder::None {
            self.order = ElementOrder::from_tag(element.tag()).unwrap_or(ElementOrder::None);
        }
    }

    /// Adds an element's record to the ordered index, and to the graph.
    #[inline]
    fn index_element(&mut self, log: &Log, offset: PoolOffset) {
        if self.ordered_index.is_some()
            && let record = log.read(offset)
            && self.order.is_in_ordered_index(record)
        {
            let key = self.order.rank_key(record.key(), record.value());
            let entry = TreeEntry::new(key, offset).with_weight(self.item_count(log, record));
            self.adjust_loose_count(record.tag(), 1);
            let tree = self.ordered_index.as_mut().expect("it is there");
            let probe = TreeProbe { key, compare: &compare(log, record.key()) };
            // A planner has fetched what a search from the root compares.
            let path = if log.has_cold_data() { tree.find(probe) } else { tree.find_gap(probe) };
            tree.insert(path, entry);
            self.graph.iter_mut().for_each(|graph| graph.add(offset, record));
        }
    }

    /// Removes an element's record from the ordered index. It must not have changed yet.
    #[inline]
    fn unindex_element(&mut self, log: &Log, offset: PoolOffset) {
        if let Some(tree) = &mut self.ordered_index
            && let record = log.read_prefix(offset)
            && self.order.is_in_ordered_index(record)
        {
            let key = self.order.rank_key(record.key(), record.value());
            // Fields expire from the front and often tie, and their neighbours may be on disk.
            let is_first = log.has_cold_data()
                && tree.iter_from(0).next().is_some_and(|first| first.offset() == offset);
            let (by_item, by_offset) =
                (compare(log, record.key()), |other| (other != offset).cmp(&false));
            let compare: &dyn Fn(_) -> _ = if is_first { &by_offset } else { &by_item };
            let path = tree.find_entry(TreeProbe { key, compare }, offset);
            // A replay may have compared it with a damaged record.
            debug_assert!(
                path.is_some() || log.has_damage(),
                "the element is in the ordered index"
            );
            path.into_iter().for_each(|path| tree.remove(path));
            self.adjust_loose_count(record.tag(), -1);
        }
    }

    /// The record of a replayed element, if it belongs in the ordered index.
    fn ranked_record(&self, log: &Log, hashed: HashedKey, field: &[u8]) -> Option<PoolOffset> {
        let offset = offset_of(self.field_index.entry(self.find(log, hashed, field)?));
        let record = log.read(offset);
        (record.kind() == RecordKind::Element && self.order.is_in_ordered_index(record))
            .then_some(offset)
    }

    /// Replays a record. An ordered index from a checkpoint is maintained; any other is built at
    /// the end.
    pub(crate) fn replay(
        &mut self,
        log: &mut Log,
        record: PoolOffset,
        insert_record: impl FnOnce(&mut Self, &mut Log, HashedKey) -> EntryChange,
    ) {
        let hashed = self.hash_field(log.read(record).key());
        self.has_new_watermark |=
            log.read(record).tag() == node::WATERMARK_TAG && self.order == ElementOrder::Position;
        if self.ordered_index.is_none() {
            let (old, new) = insert_record(self, log, hashed);
            if old != Some(new) {
                self.replay_secondary_entries(log, old.map(offset_of), offset_of(new));
            }
            return;
        }
        let before = self.ranked_record(log, hashed, log.read(record).key());
        insert_record(self, log, hashed);
        let after = self.ranked_record(log, hashed, log.read(record).key());
        if before != after {
            before.into_iter().for_each(|offset| self.unindex_element(log, offset));
            after.into_iter().for_each(|offset| self.index_element(log, offset));
        }
        self.update_node_item_count(log, record);
    }

    /// Builds the ordered index after a replay, unless the checkpoint had it. If replay found no
    /// element, the first one gives the order.
    fn build_ordered_index(&mut self, log: &Log) {
        if self.has_complete_ordered_index() {
            return self.count_loose(log);
        }
        let first = self.field_index.iter().next().map(|(_, entry)| log.read(offset_of(entry)));
        first.into_iter().for_each(|element| self.infer_order(element));
        if self.order == ElementOrder::None {
            return;
        }
        let mut entries: Vec<TreeEntry> = self
            .elements(log)
            .map(|element| (offset_of(element.entry), element.record))
            .filter(|(_, record)| self.order.is_in_ordered_index(*record))
            .map(|(offset, record)| {
                let ranked =
                    TreeEntry::new(self.order.rank_key(record.key(), record.value()), offset);
                if record.tag() == node::NODE_TAG {
                    ranked.with_weight(self.item_count(log, record))
                } else {
                    ranked
                }
            })
            .collect();
        let item = |entry: &TreeEntry| log.read(entry.offset()).key();
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key).then_with(|| item(a).cmp(item(b))));
        self.ordered_index = Some(Box::new(RankTree::from_sorted(&entries)));
        self.count_loose(log);
    }

    /// A random element, chosen about uniformly.
    ///
    /// # Panics
    /// If there is none.
    pub(crate) fn random<'l>(&self, log: &'l Log) -> ElementRef<'l> {
        let mut rng = fastrand::Rng::with_seed(self.random_state.get());
        let entry = self.random_entry(&mut rng);
        self.random_state.set(rng.get_seed());
        ElementRef::read(log, entry)
    }

    /// Visits the first `count` distinct picks of [`Self::random`], until `emit` breaks. There must
    /// be that many elements.
    pub(crate) fn sample<'l>(
        &self,
        log: &'l Log,
        count: usize,
        mut emit: impl FnMut(ElementRef<'l>) -> ControlFlow<()>,
    ) {
        let mut rng = fastrand::Rng::with_seed(self.random_state.get());
        let mut seen = ahash::AHashSet::with_capacity(count);
        let mut batch = smallvec::SmallVec::<IndexEntry, PREFETCH_DISTANCE>::new();
        while seen.len() < count {
            for _ in 0..PREFETCH_DISTANCE.min(count - seen.len()) {
                let entry = self.random_entry(&mut rng);
                log.prefetch(offset_of(entry));
                batch.push(entry);
            }
            self.random_state.set(rng.get_seed());
            for entry in &batch {
                // The stamp tells the members of a shared record apart.
                let id = entry.offset() | u64::from(entry.access_stamp()) << PoolOffset::BITS;
                if seen.insert(id) && emit(ElementRef::read(log, *entry)).is_break() {
                    return;
                }
            }
            batch.clear();
        }
    }

    fn random_entry(&self, rng: &mut fastrand::Rng) -> IndexEntry {
        let pos = self.field_index.random(rng).expect("a collection has elements");
        self.field_index.entry(pos)
    }

    /// Continues a scan: visits the elements of one bucket and returns the next cursor.
    pub(crate) fn scan<'l>(
        &self,
        log: &'l Log,
        cursor: DashCursor,
        mut emit: impl FnMut(ElementRef<'l>),
    ) -> DashCursor {
        scan_prefetched(log, &self.field_index, cursor, |entry| emit(ElementRef::read(log, entry)))
    }

    /// Scans buckets into `slice` until it has at least `elements` entries or `bytes` bytes.
    /// Returns the next cursor, and the maximum log size of a copy of the records.
    pub(crate) fn scan_entries(
        &self,
        log: &Log,
        mut cursor: DashCursor,
        (elements, bytes): (usize, usize),
        slice: &mut Vec<IndexEntry>,
    ) -> (DashCursor, usize) {
        let mut copy_bytes = shared::REWRITE_BYTES_MAX;
        while slice.len() < elements && copy_bytes < bytes {
            let first = slice.len();
            cursor = self.field_index.scan(cursor, |entry, _| {
                log.prefetch(offset_of(entry));
                slice.push(entry);
            });
            let records = slice[first..].iter().map(|entry| ElementRef::read(log, *entry));
            copy_bytes += records
                .map(|record| element_bytes_max(record.key(), record.value()))
                .sum::<usize>();
            if cursor == DashCursor::START {
                break;
            }
        }
        (cursor, copy_bytes)
    }

    /// Memory of table and records in bytes, estimated from those of a sample that are in memory.
    pub(crate) fn memory_usage(&self, log: &Log) -> usize {
        let (mut sampled, mut bytes) = (0, 0);
        let sample = self.field_index.iter().take(MEMORY_SAMPLES);
        for record in sample.filter_map(|(_, entry)| log.try_read(offset_of(entry))) {
            sampled += 1;
            bytes += record.stored_bytes() / shared::starts(record).count();
        }
        self.bytes() + bytes * self.field_index.len() / sampled.max(1)
    }

    /// Prepares a new table for about this many elements.
    pub(crate) fn reserve(&mut self, elements: usize) {
        self.field_index.reserve_elements(elements);
    }

    /// Sets a field to a value. Space for the record must be reserved. Returns whether the field is
    /// new.
    pub(crate) fn put(&mut self, log: &mut Log, field: &[u8], value: &[u8]) -> bool {
        self.put_tagged(log, field, self.order.tag_and_value(value))
    }

    /// The same for a record with this tag and value.
    pub(crate) fn put_tagged(
        &mut self,
        log: &mut Log,
        field: &[u8],
        (tag, value): (u8, &[u8]),
    ) -> bool {
        if node::has_integers(tag, value) {
            log.require_format_version(INTEGER_LIST_VERSION);
        }
        let hashed = self.hash_field(field);
        let Some(pos) = self.find(log, hashed, field) else {
            self.append(log, hashed, field, (tag, value));
            return true;
        };
        let value: &[&[u8]] = &[value];
        let parts = self.parts(tag, field, value);
        let entry = self.field_index.entry(pos);
        // Nodes, their bitmaps and loose items refer to each other, so they keep their order.
        let is_plain = tag == self.order.tag();
        let overwrite = |log: &mut Log| {
            log.overwrite(offset_of(entry), &parts)
                || is_plain && log.overwrite_in_group(offset_of(entry), &parts)
        };
        if self.order == ElementOrder::Position
            && tag != node::NODE_TAG
            && tag == log.read(offset_of(entry)).tag()
        {
            // Its place and weight in the ordered index stay the same.
            if !overwrite(log) {
                if tag == node::DELETION_BITMAP_TAG {
                    let offset = log.append_or_replace(offset_of(entry), &parts);
                    self.field_index.set(pos, entry.with_offset(offset.raw()));
                    return false;
                }
                let offset = log.append(&parts);
                self.on_moved(log, pos, offset);
                log.mark_dead(offset_of(entry));
            }
            return false;
        }
        if let Some(graph) = &mut self.graph {
            graph.before_change(log, offset_of(entry), value[0]);
        }
        self.unindex_element(log, offset_of(entry));
        let offset = if overwrite(log) {
            offset_of(entry)
        } else {
            let offset = log.append(&parts);
            log.mark_dead(offset_of(entry));
            self.field_index.set(pos, entry.with_offset(offset.raw()));
            self.graph.iter_mut().for_each(|graph| graph.on_moved(offset_of(entry), offset));
            offset
        };
        self.index_element(log, offset);
        false
    }

    /// Adds a member with the writer that a set has, or else sets a field.
    #[inline]
    pub(crate) fn put_with(
        &mut self,
        writer: Option<&mut MemberWriter>,
        log: &mut Log,
        (field, value): EntryRef<'_>,
    ) -> bool {
        match writer {
            Some(writer) => writer.add(self, log, field),
            None => self.put(log, field, value),
        }
    }

    #[inline]
    fn append(
        &mut self,
        log: &mut Log,
        hashed: HashedKey,
        field: &[u8],
        (tag, value): (u8, &[u8]),
    ) {
        let value: &[&[u8]] = &[value];
        let offset = log.append(&self.parts(tag, field, value));
        self.insert(log, hashed, offset);
        self.index_element(log, offset);
    }

    fn parts<'p>(&self, tag: u8, field: &'p [u8], value: &'p [&'p [u8]]) -> RecordParts<'p> {
        RecordParts {
            id: Some(self.id),
            tag,
            ..RecordParts::new(RecordKind::Element, field, value)
        }
    }

    /// Adds copies of another collection's elements, except fields that already exist. Space for
    /// them must be reserved.
    pub(crate) fn add_copies(&mut self, log: &mut Log, sources: &[IndexEntry]) {
        let mut writer = MemberWriter::default();
        for batch in sources.chunks(PREFETCH_DISTANCE) {
            for source in batch {
                self.field_index.locate(self.hash_field(ElementRef::read(log, *source).key()));
            }
            for source in batch {
                let element = ElementRef::read(log, *source);
                let field = element.key();
                if element.tag() == SHARED_RECORD_TAG {
                    let member = shared::Payload::from(field);
                    writer.add(self, log, &member);
                    continue;
                }
                let hashed = self.hash_field(field);
                if self.find(log, hashed, field).is_none() {
                    let offset = log.append_copy(
                        offset_of(*source),
                        &RecordEdit { id: Some(self.id), ..RecordEdit::default() },
                    );
                    self.insert(log, hashed, offset);
                    self.index_element(log, offset);
                    self.update_node_item_count(log, offset);
                }
            }
        }
        writer.flush(self, log);
    }

    fn insert(&mut self, log: &Log, hashed: HashedKey, offset: PoolOffset) {
        self.insert_entry(log, hashed, IndexEntry::new(offset.raw(), 0));
    }

    fn insert_entry(&mut self, log: &Log, hashed: HashedKey, entry: IndexEntry) {
        let seed = self.seed;
        self.field_index.insert(hashed, entry, |entry| {
            let record = log.try_read(offset_of(entry))?;
            Some(KeyHash::of(seed, ElementRef { record, entry }.key()))
        });
    }

    fn reload(&mut self, log: &Log) {
        let before = self.field_index.clear();
        for (_, entry) in before.iter() {
            let element = ElementRef::read(log, entry);
            assert_eq!(element.record.id(), Some(self.id), "an element belongs to its collection");
            self.insert_entry(log, self.hash_field(element.key()), entry);
        }
        self.ordered_index = None;
        self.build_ordered_index(log);
    }

    /// Removes an element from the table and returns its record, which the caller must mark dead.
    fn detach(&mut self, log: &Log, field: &[u8]) -> Option<PoolOffset> {
        let hashed = self.hash_field(field);
        let pos = self.find(log, hashed, field)?;
        let offset = offset_of(self.field_index.entry(pos));
        self.graph.iter_mut().for_each(|graph| graph.before_change(log, offset, &[]));
        self.unindex_element(log, offset);
        Some(offset_of(self.field_index.remove(pos, hashed)))
    }

    /// Removes a field, with a tombstone if the log is persistent; its space must be reserved.
    /// Returns whether it existed.
    pub(crate) fn remove(&mut self, log: &mut Log, field: &[u8]) -> bool {
        let removed = self.detach(log, field);
        removed.into_iter().for_each(|offset| log.delete(offset));
        removed.is_some()
    }

    /// The lookup hint for an element's record.
    #[inline]
    pub(crate) fn locate(&self, element: Record<'_>) -> LookupHint {
        self.field_index.locate(self.hash_field(element.key()))
    }

    /// Prefetches the index entries for a hint.
    pub(crate) fn prefetch_entries(&self, at: LookupHint) {
        self.field_index.prefetch_entries(at);
    }

    /// The entry that points at `offset`.
    pub(crate) fn find_offset(&self, at: LookupHint, offset: PoolOffset) -> Option<EntryPos> {
        self.field_index.find_at(at, |entry| entry.offset() == offset.raw())
    }

    /// Updates an element whose record was relocated.
    pub(crate) fn on_moved(&mut self, log: &Log, pos: EntryPos, offset: PoolOffset) {
        let entry = self.field_index.entry(pos);
        self.relocate_entries(log, pos, offset);
        if let Some(tree) = &mut self.ordered_index
            && let record = log.read(offset)
            && self.order.is_in_ordered_index(record)
        {
            let key = self.order.rank_key(record.key(), record.value());
            let probe = TreeProbe { key, compare: &compare(log, record.key()) };
            let path = tree.find_entry(probe, offset_of(entry));
            tree.on_moved(path.expect("the element is in the ordered index"), offset);
        }
    }
}

/// A comparator of another record's item with this one.
fn compare<'l>(log: &'l Log, item: &'l [u8]) -> impl Fn(PoolOffset) -> Ordering + 'l {
    move |other| compare_items(log.read_prefix(other).key(), item)
}

/// Compares bytes. Items that tie in their rank keys mostly share a long prefix, but are too short
/// for a call of `memcmp` to pay.
#[inline]
pub(super) fn compare_items(mut one: &[u8], mut other: &[u8]) -> Ordering {
    while let (Some((word, rest)), Some((other_word, other_rest))) =
        (one.split_first_chunk(), other.split_first_chunk())
    {
        if word != other_word {
            return u64::from_be_bytes(*word).cmp(&u64::from_be_bytes(*other_word));
        }
        (one, other) = (rest, other_rest);
    }
    one.iter().cmp(other)
}

impl Shard {
    /// Creates an empty collection without a head record.
    pub(crate) fn new_collection(&mut self, order: ElementOrder) -> CollectionId {
        let id = self.new_collection_id();
        self.collections.add(id, self.config.seed, order);
        id
    }

    /// Writes the head record of a collection whose elements are written, replacing `old`. Its
    /// space must be reserved.
    pub(crate) fn put_collection_head(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        value_type: ValueType,
        id: CollectionId,
        expiry: Option<UnixMs>,
    ) {
        let head = NewValue {
            value_type,
            kind: RecordKind::Head,
            tag: value_type.collection_tag(),
            expiry,
            id: Some(id),
            value: &[],
        };
        let offset = self.log.append(&self.record_parts(db, key, head));
        self.link_record(db, key, old, offset, value_type, expiry);
    }

    /// Queues a collection's elements for lazy freeing.
    pub(crate) fn drop_elements(&mut self, id: CollectionId) {
        self.collections.remove(id).for_each(|dead| self.lazy_free.push(dead));
    }
}

/// Maximum size of an element in the log, in bytes.
#[inline]
pub(crate) fn element_bytes_max(field: &[u8], value: &[u8]) -> usize {
    record_bytes_max(field.len(), value.len())
}
