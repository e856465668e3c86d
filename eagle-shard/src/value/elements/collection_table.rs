//! The table of a shard's large collections, with their memory and their part of a checkpoint.
//!
//! A *large* collection has a *head* record with its key, and *element* records that carry its id.
//! It has a hash table of them, and may have an *ordered index* (a B+tree). A *checkpoint* is a
//! file with a saved copy of the index, which makes a start fast. A table's copy in it is its
//! *image*, which is written by *segments* (groups of buckets).

use std::collections::{BTreeSet, HashSet};

use eagle_pmem::{CheckpointBlocks, CollectionId, Log, PoolOffset, RecordKind};

use super::{ElementRef, ElementTable, graphs::GraphSchedule, shared};
use crate::{
    dash::{Dash, SegmentId},
    keyspace::{flush::LazyFreeItem, offset_of},
    persistence::{
        checkpoint::{BLOCK_LOOSE_COUNTS, CheckpointCut, FIRST_COLLECTION_TABLE_ID},
        file_order::{KEY_BYTES, read_ahead_unsorted},
    },
    search::ElementGraph,
    value::{
        by_id::IdMap,
        document::outline::DocumentOutline,
        node,
        order::ElementOrder,
        tree::{RankTree, TreeEntry},
    },
};

/// The number of collections whose ends are read ahead together after a replay.
const READ_AHEAD_COLLECTIONS: usize = 256;

/// The large collections of a shard, by id.
#[derive(Default)]
pub(crate) struct CollectionTable {
    by_id: IdMap<Box<ElementTable>>,
    /// Memory of their tables in bytes.
    elements_bytes: usize,
    /// The entries of those tables.
    element_count: usize,
    /// The checkpoint in progress.
    checkpoint: Option<CheckpointCut>,
    /// The collections whose tables may have postponed a split.
    postponed_splits: BTreeSet<CollectionId>,
    /// The members that a replay of a damaged log has left in several records.
    duplicate_members: Vec<(CollectionId, Vec<u8>)>,
    /// The tables that may still be mapped from a checkpoint, each from this segment on.
    mapped_tables: Vec<(CollectionId, SegmentId)>,
    pub(crate) graphs: GraphSchedule,
}

impl CollectionTable {
    /// Starts a checkpoint. Each existing collection is written in its current state, by
    /// [`CollectionTable::write_image_slice`] or just before it changes. Returns their ids.
    pub(crate) fn start_image(&mut self, checkpoint: CheckpointCut) -> Vec<CollectionId> {
        self.checkpoint = Some(checkpoint);
        self.by_id.keys().copied().collect()
    }

    /// Writes up to `segments` segments of a collection's table, like [`Dash::write_image_slice`].
    /// A deleted collection has nothing to write.
    pub(crate) fn write_image_slice(
        &mut self,
        id: CollectionId,
        segments: usize,
        to: &mut CheckpointBlocks,
    ) -> usize {
        self.by_id.get_mut(&id).map_or(0, |elements| {
            start_collection_image(self.checkpoint, elements);
            let done = elements.field_index.write_image_slice(segments, to);
            let order = elements.ordered_index.as_mut().filter(|_| done < segments);
            done + order.map_or(0, |tree| tree.write_image_slice(segments - done, to))
        })
    }

    /// Ends a completed checkpoint.
    pub(crate) fn end_image(&mut self) {
        self.checkpoint = None;
    }

    /// Aborts the checkpoint.
    pub(crate) fn abort_image(&mut self) {
        self.checkpoint = None;
        for elements in self.by_id.values_mut() {
            elements.field_index.abort_image();
            elements.ordered_index.iter_mut().for_each(|tree| tree.abort_image());
        }
    }

    /// The number of collections.
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The number of entries in all tables. O(1).
    pub(crate) fn element_count(&self) -> usize {
        self.element_count
    }

    /// Memory of all tables in bytes. O(1).
    pub(crate) fn bytes(&self) -> usize {
        self.elements_bytes
            + self.by_id.capacity() * (size_of::<(CollectionId, Box<ElementTable>)>() + 1)
    }

    /// The elements of a collection that must exist.
    #[inline]
    pub(crate) fn get(&self, id: CollectionId) -> &ElementTable {
        &self.by_id[&id]
    }

    /// The elements of a collection, if it exists.
    pub(crate) fn find(&self, id: CollectionId) -> Option<&ElementTable> {
        self.by_id.get(&id).map(|elements| &**elements)
    }

    /// Adds an empty collection under a new id.
    pub(crate) fn add(&mut self, id: CollectionId, seed: u64, order: ElementOrder) {
        let elements = ElementTable::new(id, seed, order);
        self.elements_bytes += elements.bytes();
        let before = self.by_id.insert(id, Box::new(elements));
        assert!(before.is_none(), "an id is used once");
    }

    /// Gives a view the current indexes of a collection. `random` seeds its random picks.
    pub(crate) fn share_with(&mut self, view: &mut Self, id: CollectionId, random: u64) {
        let own = self.by_id.get_mut(&id).expect("every head record has its collection");
        let mut shared = ElementTable::new(id, random, own.order);
        (shared.seed, shared.loose_counts) = (own.seed, own.loose_counts);
        shared.field_index = own.field_index.share();
        shared.ordered_index = own.ordered_index.as_mut().map(|tree| Box::new(tree.share()));
        shared.outline = own.outline().and_then(DocumentOutline::share).map(Box::new);
        shared.graph = own.graph.as_mut().map(|graph| Box::new(graph.share()));
        view.by_id.insert(id, Box::new(shared));
    }

    /// Applies `change` to an existing collection.
    #[inline]
    pub(crate) fn change<T>(
        &mut self,
        id: CollectionId,
        change: impl FnOnce(&mut ElementTable) -> T,
    ) -> T {
        let elements = self.by_id.get_mut(&id).expect("every head record has its collection");
        start_collection_image(self.checkpoint, elements);
        elements.pop_cursor = None;
        let before = elements.bytes();
        self.element_count -= elements.field_index.len();
        let result = change(elements);
        self.element_count += elements.field_index.len();
        self.elements_bytes = self.elements_bytes + elements.bytes() - before;
        if elements.field_index.has_postponed_splits() {
            self.postponed_splits.insert(id);
        }
        self.graphs.on_change(elements);
        result
    }

    /// The graph of a collection, if both exist.
    pub(crate) fn graph(&self, id: CollectionId) -> Option<&ElementGraph> {
        self.find(id)?.graph.as_deref()
    }

    /// Applies `change` to the graph of an existing collection. It is not part of a checkpoint.
    pub(crate) fn change_graph<T>(
        &mut self,
        id: CollectionId,
        change: impl FnOnce(&mut Option<Box<ElementGraph>>, &Dash) -> T,
    ) -> T {
        let elements = self.by_id.get_mut(&id).expect("every head record has its collection");
        let before = elements.bytes();
        let result = change(&mut elements.graph, &elements.field_index);
        self.elements_bytes = self.elements_bytes + elements.bytes() - before;
        result
    }

    /// A collection whose table has postponed a split ([`Dash::has_postponed_splits`]).
    pub(crate) fn with_postponed_splits(&mut self) -> Option<CollectionId> {
        loop {
            let id = *self.postponed_splits.first()?;
            if self.find(id).is_some_and(|elements| elements.field_index.has_postponed_splits()) {
                return Some(id);
            }
            self.postponed_splits.pop_first();
        }
    }

    /// Swaps the *outline* of a JSON document, the index of its large containers. It is not part of
    /// a checkpoint.
    pub(crate) fn replace_outline(
        &mut self,
        id: CollectionId,
        outline: Option<Box<DocumentOutline>>,
    ) -> Option<Box<DocumentOutline>> {
        let elements = self.by_id.get_mut(&id).expect("every head record has its collection");
        let before = elements.bytes();
        let replaced = std::mem::replace(&mut elements.outline, outline);
        self.elements_bytes = self.elements_bytes + elements.bytes() - before;
        replaced
    }

    /// Applies `change` to a collection, which is created empty if needed.
    pub(crate) fn change_or_add(
        &mut self,
        id: CollectionId,
        seed: u64,
        change: impl FnOnce(&mut ElementTable),
    ) {
        if self.find(id).is_none() {
            self.add(id, seed, ElementOrder::None);
        }
        self.change(id, change);
    }

    /// Drops the *loose* records (single list items or stream entries) that replay has found to be
    /// packed into a shared record. Only those for which `may_be_loose` holds are read.
    pub(crate) fn drop_packed_loose_records(
        &mut self,
        log: &mut Log,
        may_be_loose: impl Fn(&Log, CollectionId, PoolOffset) -> bool,
    ) {
        for elements in self.by_id.values_mut().filter(|elements| elements.has_new_watermark) {
            let (before, id) = (elements.bytes(), elements.id);
            let mut candidates: Vec<PoolOffset> =
                elements.offsets().filter(|offset| may_be_loose(log, id, *offset)).collect();
            candidates.sort_unstable();
            self.element_count -= elements.field_index.len();
            elements.drop_packed_loose_records(log, &candidates);
            self.element_count += elements.field_index.len();
            self.elements_bytes = self.elements_bytes + elements.bytes() - before;
        }
    }

    /// Looks for duplicates in all sets, after the replay of a damaged log.
    pub(crate) fn find_duplicate_members(&mut self, log: &Log) {
        for (id, elements) in &self.by_id {
            let members = elements.duplicate_members(log).into_iter();
            self.duplicate_members.extend(members.map(|member| (*id, member)));
        }
    }

    /// Removes them as far as there is space, now that the log accepts appends.
    pub(crate) fn remove_duplicate_members(&mut self, log: &mut Log) {
        while let Some((id, member)) = self
            .duplicate_members
            .pop_if(|_| log.reserve_for_removal(shared::REWRITE_BYTES_MAX).is_ok())
        {
            if self.find(id).is_some() {
                self.change(id, |set| set.remove_duplicate(log, &member));
            }
        }
    }

    /// Builds the missing ordered indexes after a replay, and counts the loose records of the
    /// collections for which `needs_count` holds.
    pub(crate) fn build_ordered_indexes(
        &mut self,
        log: &Log,
        needs_count: impl Fn(CollectionId) -> bool,
    ) {
        // Replay or the checkpoint has told the order of each collection that has one.
        let ordered = self.by_id.values_mut().filter(|table| table.order != ElementOrder::None);
        let mut unfinished: Vec<_> = ordered
            .filter(|table| !table.has_complete_ordered_index() || needs_count(table.id))
            .collect();
        for batch in unfinished.chunks_mut(READ_AHEAD_COLLECTIONS) {
            if log.reads_from_disk() {
                let mut ends: Vec<_> =
                    batch.iter().flat_map(|table| table.end_offsets(1)).collect();
                read_ahead_unsorted(log, &mut ends, KEY_BYTES);
            }
            for elements in batch {
                let before = elements.bytes();
                elements.build_ordered_index(log);
                self.elements_bytes = self.elements_bytes + elements.bytes() - before;
            }
        }
    }

    /// Builds the ordered index of one collection for a snapshot reader, which then calls
    /// [`CollectionTable::drop_ordered_index`].
    pub(crate) fn build_ordered_index(&mut self, log: &Log, id: CollectionId) {
        if let Some(elements) = self.by_id.get_mut(&id) {
            elements.build_ordered_index(log);
        }
    }

    /// Frees a collection's ordered index, and the index that was derived from it.
    pub(crate) fn drop_ordered_index(&mut self, id: CollectionId) {
        if let Some(elements) = self.by_id.get_mut(&id) {
            elements.ordered_index = None;
            elements.consumer_index.take();
        }
    }

    /// The tables of all collections.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (CollectionId, &Dash)> {
        self.by_id.iter().map(|(id, elements)| (*id, &elements.field_index))
    }

    /// The ordered indexes of all collections that have one.
    pub(crate) fn ordered_indexes(
        &self,
    ) -> impl Iterator<Item = (CollectionId, ElementOrder, &RankTree)> {
        self.by_id
            .iter()
            .filter_map(|(id, elements)| Some((*id, elements.order, elements.try_ordered_index()?)))
    }

    /// The checkpoint blocks with the numbers of loose records.
    pub(crate) fn loose_counts_blocks(&self) -> impl Iterator<Item = Vec<u8>> {
        self.by_id.values().filter_map(|elements| elements.loose_counts_block())
    }

    /// Restores a collection's ordered index from a checkpoint. Replay then maintains it.
    pub(crate) fn restore_ordered_index(
        &mut self,
        id: CollectionId,
        order: ElementOrder,
        entries: &[TreeEntry],
        loose_counts: [u32; 2],
    ) {
        if self.by_id.contains_key(&id) {
            self.change(id, |elements| {
                elements.loose_counts = loose_counts;
                (elements.order, elements.ordered_index) =
                    (order, Some(Box::new(RankTree::from_sorted(entries))));
            });
        }
    }

    /// Adds a collection with a table from a checkpoint.
    pub(crate) fn restore(&mut self, id: CollectionId, seed: u64, field_index: Dash) {
        self.change_or_add(id, seed, |elements| elements.field_index = field_index);
        self.mapped_tables.push((id, SegmentId::FIRST));
    }

    /// Copies a segment of a restored table to memory. Returns the number of its entries, or `None`
    /// if none is left.
    pub(crate) fn copy_mapped_segment(&mut self) -> Option<usize> {
        let (id, segment) = self.mapped_tables.pop()?;
        let table = self.by_id.get_mut(&id).map(|elements| &mut elements.field_index);
        let entries = table.and_then(|table| table.update_entries(segment, std::convert::identity));
        self.mapped_tables.extend(entries.map(|_| (id, segment.next())));
        if self.mapped_tables.is_empty() {
            self.mapped_tables = Vec::new();
        }
        entries.or(Some(0))
    }

    /// Removes the collections that `keep` rejects, and returns their elements.
    pub(crate) fn retain(&mut self, keep: impl Fn(CollectionId) -> bool) -> Vec<LazyFreeItem> {
        let dropped: Vec<CollectionId> =
            self.by_id.keys().copied().filter(|id| !keep(*id)).collect();
        dropped.into_iter().flat_map(|id| self.remove(id)).collect()
    }

    /// Removes a collection, and returns its elements for the lazy-free queue.
    pub(crate) fn remove(
        &mut self,
        id: CollectionId,
    ) -> impl Iterator<Item = LazyFreeItem> + use<> {
        let mut elements = self.by_id.remove(&id).expect("every head record has its collection");
        start_collection_image(self.checkpoint, &mut elements);
        self.elements_bytes -= elements.bytes();
        self.element_count -= elements.field_index.len();
        let tree = elements.ordered_index.take().map(LazyFreeItem::OrderedIndex);
        let table = elements.field_index.detach(shared::is_primary);
        self.graphs.remove(id);
        let graph = elements.graph.take().map(LazyFreeItem::Graph);
        graph.into_iter().chain(tree).chain([LazyFreeItem::Table(table)])
    }

    /// Rebuilds each table from the records that it points at.
    pub(crate) fn reload(&mut self, log: &Log) {
        let ids: Vec<CollectionId> = self.by_id.keys().copied().collect();
        for id in ids {
            self.change(id, |elements| elements.reload(log));
        }
    }

    /// Drops all collections. None of their records may be live.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// The records of all elements, each verified to be found by its field. For tests and the
    /// scrubber.
    pub(crate) fn offsets(&self, log: &Log) -> Vec<PoolOffset> {
        let mut offsets = Vec::new();
        let mut bytes = 0;
        for (id, elements) in &self.by_id {
            bytes += elements.bytes();
            let (mut ranked, mut fields) = (0, 0);
            for (pos, entry) in elements.field_index.iter() {
                let record = log.read(offset_of(entry));
                assert_eq!((record.kind(), record.id()), (RecordKind::Element, Some(*id)));
                let is_unranked =
                    matches!(record.tag(), node::DELETION_BITMAP_TAG | node::WATERMARK_TAG)
                        || ElementOrder::from_tag(record.tag()) == Some(ElementOrder::None);
                assert!(
                    elements.order.is_in_ordered_index(record) || is_unranked,
                    "a tag of another order"
                );
                ranked += usize::from(elements.order.is_in_ordered_index(record));
                let field = ElementRef { record, entry }.key();
                assert_eq!(elements.find(log, elements.hash_field(field), field), Some(pos));
                if shared::is_primary(entry) {
                    offsets.push(offset_of(entry));
                    fields += shared::starts(record).count();
                } else {
                    let key = elements.find_offset(elements.locate(record), offset_of(entry));
                    assert!(key.is_some(), "the record of a secondary entry is live");
                }
            }
            assert_eq!(fields, elements.field_index.len(), "each field has one entry");
            if let Some(tree) = &elements.ordered_index {
                let sort_key = |ranked: TreeEntry| (ranked.key, log.read(ranked.offset()).key());
                assert!(tree.iter_from(0).map(sort_key).is_sorted(), "elements are in order");
                assert!(tree.iter_from(0).count() == ranked && elements.are_loose_at_ends(log));
                assert!(
                    ranked == elements.len()
                        || matches!(elements.order, ElementOrder::Expiry | ElementOrder::Position)
                );
                let in_table: HashSet<u64> =
                    elements.field_index.iter().map(|(_, entry)| entry.offset()).collect();
                assert!(tree.iter_from(0).all(|ranked| in_table.contains(&ranked.offset().raw())));
            }
        }
        assert_eq!(bytes, self.elements_bytes, "memory of collections is counted");
        let count: usize = self.by_id.values().map(|elements| elements.field_index.len()).sum();
        assert_eq!(count, self.element_count, "elements of collections are counted");
        offsets
    }
}

/// Starts writing a collection to the checkpoint in progress, unless that has started or the
/// collection is newer than the checkpoint.
#[inline]
fn start_collection_image(checkpoint: Option<CheckpointCut>, elements: &mut ElementTable) {
    if let Some(checkpoint) = checkpoint
        && elements.id.raw() <= checkpoint.collection_id_max
        && elements.field_index.last_checkpoint() != checkpoint.number
    {
        elements
            .field_index
            .start_image(checkpoint.number, FIRST_COLLECTION_TABLE_ID + elements.id.raw());
        let loose_counts = elements.loose_counts_block();
        if let Some(tree) = &mut elements.ordered_index {
            tree.start_image(checkpoint.number, elements.id, elements.order);
            loose_counts.iter().for_each(|block| tree.add_to_image(BLOCK_LOOSE_COUNTS, block));
        }
    }
}
