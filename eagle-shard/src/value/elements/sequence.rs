//! Elements ordered by position: the items of a list or the entries of a stream. Up to 64 adjacent
//! ones share a *node* record ([`crate::value::node`]). Recently pushed ones are *loose*: they have
//! a record each, until they are packed into a node. A *watermark* record at each end says up to
//! which position that has happened.
//!
//! An *element* is a log record of a large collection; its *tag* is a byte that tells its kind. An
//! item's *rank* is its index. The *ordered index* is a B+tree of the elements by position, in
//! which an element's *weight* is its number of live items.
//!
//! ```text
//!  LPUSH ─▶ loose … loose │ node │ node │ item │ node │ loose … loose ◀─ RPUSH
//!                           │
//!                           deletion bitmap: which of its items are deleted
//! ```
//!
//! Invariants: loose records are contiguous at their end, beyond the watermark; each node has at
//! least one item that is not deleted.

use std::{
    borrow::Cow,
    cmp::Ordering,
    num::NonZeroU64,
    ops::{ControlFlow, Range},
};

use eagle_pmem::{Log, PoolOffset, Record, RecordKind, layout::record_bytes_max};
use smallvec::SmallVec;

use super::{ElementTable, PREFETCH_DISTANCE, compare, element_bytes_max};
use crate::{
    keyspace::offset_of,
    persistence::file_order::KEY_BYTES,
    value::{
        collection::EntryRef,
        node::{
            self, DELETION_BITMAP_TAG, ElementKey, ItemOffset, NODE_TAG, NodeView, SequenceEnd,
            WATERMARK_TAG,
        },
        order::ElementOrder,
        packed::is_same_item,
        tree::{TreeEntry, TreeProbe},
    },
};

/// Maximum bytes that [`ElementTable::apply_removal`] appends for an element: two tombstones, or a
/// deletion bitmap.
pub(crate) const REMOVAL_BYTES_MAX: usize = 2 * record_bytes_max(24, 0);

/// The key of the lowest ID that a stream entry can have.
pub(crate) const FIRST_ENTRY: [u8; 16] = 1_u128.to_be_bytes();
/// A list with fewer items is short. A loose item takes about 70 bytes more than one in a node, so
/// 64 of them add about a byte per item to a list of this length.
const SHORT_LIST_ITEMS: usize = 4096;
/// The number of loose items at which a short list packs them. Each is then written 1.5 more times
/// on average.
const EARLY_PACK_ITEMS: usize = 16;
/// The longest item that is packed early. Longer ones cost more to rewrite, and gain less.
const EARLY_PACK_ITEM_BYTES_MAX: usize = 48;
/// Maximum size of a node that loose items may join.
const JOINABLE_NODE_BYTES_MAX: usize = 2560;

/// A planned removal of items from one element.
#[derive(Clone, Debug)]
pub(crate) struct PlannedRemoval {
    /// Its key.
    field: ElementKey,
    /// For a node, the new bitmap of deleted items; `None` if the whole element is removed.
    deleted: Option<u64>,
    /// The number of items removed.
    count: usize,
    has_deletion_bitmap: bool,
}

impl PlannedRemoval {
    /// Whether it appends one record, which is atomic without a group.
    pub(crate) fn is_single_record(&self) -> bool {
        self.deleted.is_some() || !self.has_deletion_bitmap
    }
}

/// What the last pop from a list has left of its node. It saves the next pop a lookup of the
/// deletion bitmap and a scan of the node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PopCursor {
    position: u64,
    deleted_bits: NonZeroU64,
    item: ItemOffset,
}

/// An entry of a stream: its key and its fields.
type OwnedEntry = (ElementKey, Vec<u8>);

impl ElementTable {
    /// The number of items in a positioned record.
    #[inline]
    pub(super) fn item_count(&self, log: &Log, record: Record<'_>) -> usize {
        match record.tag() {
            // During replay, a deletion bitmap may be seen before its node.
            NODE_TAG => NodeView::stored_count(record)
                .saturating_sub(self.deleted_bits(log, record).count_ones() as usize)
                .max(1),
            _ => 1,
        }
    }

    /// The bitmap of a node's deleted items.
    fn deleted_bits(&self, log: &Log, node: Record<'_>) -> u64 {
        let bitmap_record = self.get(log, &node::deletion_bitmap_key(node.key()));
        let bits = bitmap_record
            .filter(|bitmap_record| bitmap_record.kind() == RecordKind::Element)
            .and_then(|bitmap_record| bitmap_record.value().first_chunk().copied());
        bits.map_or(0, u64::from_le_bytes)
    }

    /// The node of an entry in the ordered index, if it is one.
    #[inline(always)]
    pub(super) fn node<'l>(&self, log: &'l Log, entry: TreeEntry) -> Option<NodeView<'l>> {
        self.node_in(log, entry, log.read(entry.offset()))
    }

    /// The same, given its record. A prefix is enough to count the items.
    #[inline(always)]
    fn node_in<'l>(&self, log: &Log, entry: TreeEntry, record: Record<'l>) -> Option<NodeView<'l>> {
        (record.tag() == NODE_TAG).then(|| {
            let is_intact = NodeView::stored_count(record) == entry.weight();
            NodeView::new(record, if is_intact { 0 } else { self.deleted_bits(log, record) })
        })
    }

    /// If a record is a deletion bitmap, updates its node's item count in the ordered index.
    pub(super) fn update_node_item_count(&mut self, log: &Log, bitmap_record: PoolOffset) {
        if self.order == ElementOrder::Position
            && let Some(field) = node::node_key(log.read(bitmap_record).key())
            && let Some(offset) = self.ranked_record(log, self.hash_field(field), field)
        {
            let weight = self.item_count(log, log.read(offset));
            self.set_item_count(log, field, weight);
        }
    }

    /// Sets the weight of the node with the key `field`.
    fn set_item_count(&mut self, log: &Log, field: &[u8], weight: usize) {
        let probe = TreeProbe {
            key: ElementOrder::Position.rank_key(field, &[]),
            compare: &compare(log, field),
        };
        self.ordered_index.as_mut().expect("it has an order").set_weight(probe, weight);
    }

    /// Stores an element, deletion bitmap or watermark that is imported from another shard.
    pub(crate) fn put_imported(&mut self, log: &mut Log, field: &[u8], stored: (u8, &[u8])) {
        self.put_tagged(log, field, stored);
        if let Some(bitmap_record) = self.find(log, self.hash_field(field), field) {
            self.update_node_item_count(log, offset_of(self.field_index.entry(bitmap_record)));
        }
    }

    /// Visits the items from a rank, forwards or backwards, until `emit` breaks.
    pub(crate) fn for_each_from_rank(
        &self,
        log: &Log,
        rank: usize,
        is_reverse: bool,
        mut emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let single = |entry: TreeEntry| {
            let record = log.read(entry.offset());
            (record.key(), record.value())
        };
        if is_reverse {
            let (mut within, mut entries) = self.ordered_index().rev_iter_from_item(rank);
            return entries.try_for_each(|entry| match self.node(log, entry) {
                Some(node) => {
                    node.visit_backward(std::mem::replace(&mut within, usize::MAX), &mut emit)
                }
                None => {
                    within = usize::MAX;
                    emit(single(entry))
                }
            });
        }
        let (mut within, mut entries) = self.ordered_index().iter_from_item(rank);
        entries.try_for_each(|entry| match self.node(log, entry) {
            Some(node) => node.visit_forward(std::mem::take(&mut within), &mut emit),
            None => emit(single(entry)),
        })
    }

    /// Searches the first `limit` items from one end of a list, a node at a time. `emit` gets the
    /// distance of each match from that end.
    pub(crate) fn for_each_match(
        &self,
        log: &Log,
        wanted: &[u8],
        (is_reverse, limit): (bool, usize),
        mut emit: impl FnMut(usize) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let mut visited = 0;
        let search = |entry: TreeEntry| {
            let record = log.read(entry.offset());
            let mut matches = match self.node_in(log, entry, record) {
                Some(node) => node.matches(wanted),
                None => is_same_item(record.value(), wanted).into(),
            };
            if is_reverse {
                matches = matches.reverse_bits() >> (node::ITEMS_MAX - entry.weight());
            }
            while matches != 0 && (matches.trailing_zeros() as usize) < limit - visited {
                emit(visited + matches.trailing_zeros() as usize)?;
                matches &= matches - 1;
            }
            visited += entry.weight();
            if visited < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        if is_reverse {
            self.ordered_index().rev_iter_from_item(self.len() - 1).1.try_for_each(search)
        } else {
            self.ordered_index().iter_from_item(0).1.try_for_each(search)
        }
    }

    /// Plans the removal of these ascending ranges of items, per element.
    pub(crate) fn plan_removal(
        &self,
        log: &Log,
        ranges: &[Range<usize>],
    ) -> SmallVec<PlannedRemoval, 2> {
        let mut plan: SmallVec<PlannedRemoval, 2> = SmallVec::new();
        for range in ranges {
            let (within, entries) = self.ordered_index().iter_from_item(range.start);
            let (mut first, mut left) = (within, range.len());
            for entry in entries {
                let count = (entry.weight() - first).min(left);
                self.plan_element(log, entry, first..first + count, &mut plan);
                (first, left) = (0, left - count);
                if left == 0 {
                    break;
                }
            }
        }
        plan
    }

    /// The item of a list at a rank, the plan for its removal, and the cursor after that.
    pub(crate) fn plan_item_removal<'l>(
        &self,
        log: &'l Log,
        rank: usize,
        digits: &'l mut itoa::Buffer,
    ) -> (&'l [u8], PlannedRemoval, Option<PopCursor>) {
        let (within, mut entries) = self.ordered_index().iter_from_item(rank);
        let entry = entries.next().expect("an item of the list");
        let record = log.read(entry.offset());
        let field = ElementKey::from(record.key());
        let whole = PlannedRemoval { field, deleted: None, count: 1, has_deletion_bitmap: false };
        let cursor = self.pop_cursor.filter(|cursor| cursor.position == entry.key);
        let node = cursor.map(|cursor| NodeView::new(record, cursor.deleted_bits.get()));
        let Some(node) = node.or_else(|| self.node(log, entry)) else {
            return (record.value(), whole, None);
        };
        debug_assert_eq!(node.len(), entry.weight(), "the cursor is current");
        let bit = node.bits(&(within..within + 1));
        let deleted = (entry.weight() > 1).then_some(node.deleted_bits | bit);
        let has_deletion_bitmap = node.deleted_bits > 0;
        let (bytes, item) = node.item_of_bit(bit, cursor.map(|cursor| cursor.item), digits);
        let next = |deleted_bits| PopCursor { position: entry.key, deleted_bits, item };
        let next = deleted.and_then(NonZeroU64::new).map(next);
        (bytes, PlannedRemoval { deleted, has_deletion_bitmap, ..whole }, next)
    }

    /// Adds a range of one element's items to a plan.
    fn plan_element(
        &self,
        log: &Log,
        entry: TreeEntry,
        range: Range<usize>,
        plan: &mut SmallVec<PlannedRemoval, 2>,
    ) {
        let record = log.read_prefix(entry.offset());
        let mut removal = PlannedRemoval {
            field: ElementKey::from(record.key()),
            deleted: None,
            count: range.len(),
            has_deletion_bitmap: false,
        };
        let is_same = plan.last().is_some_and(|last| last.field == removal.field);
        let before = if is_same { plan.pop() } else { None };
        if let Some(node) = self.node_in(log, entry, record) {
            removal.has_deletion_bitmap = node.deleted_bits > 0;
            removal.count += before.as_ref().map_or(0, |before| before.count);
            if removal.count < entry.weight() {
                removal.deleted = Some(
                    before.and_then(|before| before.deleted).unwrap_or(node.deleted_bits)
                        | node.bits(&range),
                );
            }
        }
        plan.push(removal);
    }

    /// Plans the removal of these ascending stream entries, per element.
    pub(crate) fn plan_entry_removal<'f>(
        &self,
        log: &Log,
        keys: impl Iterator<Item = &'f [u8]>,
    ) -> SmallVec<PlannedRemoval, 2> {
        let mut plan = SmallVec::new();
        for key in keys {
            if let Some((entry, number)) = self.find_entry(log, key).1 {
                self.plan_element(log, entry, number..number + 1, &mut plan);
            }
        }
        plan
    }

    /// The number of items with the rank key 0, and the element with the last of them.
    pub(crate) fn last_with_key_zero(&self) -> Option<(usize, TreeEntry)> {
        let tree = self.ordered_index();
        let count = tree.rank(TreeProbe { key: 0, compare: &|_| Ordering::Less });
        Some((count, tree.rev_iter_from(count.checked_sub(1)?).next()?))
    }

    /// The number of items before a key.
    pub(crate) fn rank_of_key(&self, log: &Log, key: &[u8]) -> usize {
        // All items before the entries are ties of the first ID. Usually no entry is, and then one
        // record tells the rank.
        if key == FIRST_ENTRY
            && let Some((rank, last)) = self.last_with_key_zero()
            && log.read_prefix(last.offset()).key() < key
        {
            return rank;
        }
        // Only an entry that may follow another can be inside a node.
        if node::is_stream_entry_key(key) && key != FIRST_ENTRY {
            return self.find_entry(log, key).0;
        }
        let rank_key = ElementOrder::Position.rank_key(key, &[]);
        self.ordered_index().rank(TreeProbe { key: rank_key, compare: &compare(log, key) })
    }

    /// The number of items before a key, and the element that holds it, with the item's index in a
    /// node.
    pub(crate) fn find_entry(&self, log: &Log, key: &[u8]) -> (usize, Option<(TreeEntry, usize)>) {
        let probe = TreeProbe {
            key: ElementOrder::Position.rank_key(key, &[]),
            compare: &compare(log, key),
        };
        let rank = self.ordered_index().rank(probe);
        let single = self
            .ordered_index()
            .iter_from(rank)
            .next()
            .filter(|entry| log.read(entry.offset()).key() == key);
        if let Some(entry) = single {
            return match self.node(log, entry) {
                None => (rank, Some((entry, 0))),
                Some(node) if node.deleted_bits & 1 == 0 => (rank, Some((entry, 0))),
                Some(_) => (rank, None),
            };
        }
        // It may be in the previous node.
        let Some(before) = rank.checked_sub(1).filter(|_| node::is_stream_entry_key(key)) else {
            return (rank, None);
        };
        let entry =
            self.ordered_index().rev_iter_from(before).next().expect("an item stands before");
        let Some(node) = self.node(log, entry) else { return (rank, None) };
        let (within, exists) = node.rank(key);
        (rank - node.len() + within, exists.then_some((entry, within)))
    }

    /// Whether a new stream entry with this key sorts after all others, and so may be loose.
    pub(crate) fn is_after_all(&self, log: &Log, key: &[u8]) -> bool {
        let tree = self.ordered_index();
        let Some(last) = tree.len().checked_sub(1).and_then(|last| tree.rev_iter_from(last).next())
        else {
            return true;
        };
        let last = log.read(last.offset());
        let is_loose = last.tag() == SequenceEnd::Last.loose_tag();
        last.key() < key
            && (is_loose
                || self.watermark(log, SequenceEnd::Last).is_none_or(|watermark| watermark < key))
    }

    /// The key and entries of the node that would hold a stream entry with this key.
    pub(crate) fn node_containing(
        &self,
        log: &Log,
        key: &[u8],
    ) -> Option<(ElementKey, Vec<OwnedEntry>)> {
        let probe = TreeProbe {
            key: ElementOrder::Position.rank_key(key, &[]),
            compare: &compare(log, key),
        };
        let exact = self.get(log, key).filter(|record| record.tag() == NODE_TAG);
        let rank = self.ordered_index().rank(probe);
        let entry = match exact {
            Some(_) => self.ordered_index().iter_from(rank).next(),
            None => self.ordered_index().rev_iter_from(rank.checked_sub(1)?).next(),
        }?;
        let node = self.node(log, entry)?;
        let mut entries = Vec::with_capacity(node.len());
        let _ = node.visit_forward(0, |(key, fields)| {
            entries.push((ElementKey::from(key), fields.to_vec()));
            ControlFlow::Continue(())
        });
        let is_within = exact.is_some() || entries.last().is_some_and(|(last, _)| &last[..] >= key);
        is_within.then(|| (ElementKey::from(log.read(entry.offset()).key()), entries))
    }

    /// The fields of a stream entry, encoded as in a standalone record.
    pub(crate) fn stream_entry<'l>(&self, log: &'l Log, key: &[u8]) -> Option<Cow<'l, [u8]>> {
        let record = self.get(log, key);
        if let Some(record) = record.filter(|record| record.tag() != NODE_TAG) {
            return Some(Cow::Borrowed(record.value()));
        }
        let (rank, found) = self.find_entry(log, key);
        found?;
        let mut fields = Vec::new();
        let _ = self.for_each_from_rank(log, rank, false, |(_, value)| {
            fields.extend_from_slice(value);
            ControlFlow::Break(())
        });
        Some(Cow::Owned(fields))
    }

    /// Applies a planned removal. [`REMOVAL_BYTES_MAX`] per element must be reserved.
    pub(crate) fn apply_removal(&mut self, log: &mut Log, removal: &PlannedRemoval) {
        let PlannedRemoval { ref field, deleted, count, has_deletion_bitmap } = *removal;
        match deleted {
            None => {
                self.remove(log, field);
                if has_deletion_bitmap {
                    self.remove(log, &node::deletion_bitmap_key(field));
                }
            }
            Some(deleted) => {
                self.put_tagged(
                    log,
                    &node::deletion_bitmap_key(field),
                    (DELETION_BITMAP_TAG, &deleted.to_le_bytes()),
                );
                let probe = TreeProbe {
                    key: ElementOrder::Position.rank_key(field, &[]),
                    compare: &compare(log, field),
                };
                self.ordered_index.as_mut().expect("it has an order").reduce_weight(probe, count);
            }
        }
    }

    /// Removes the elements of these ranks, none of which is a node or loose. Space for their
    /// tombstones must be reserved.
    pub(crate) fn remove_ranks(&mut self, log: &mut Log, ranks: Range<usize>) {
        self.detach_ranks(log, ranks, Log::delete);
    }

    /// Removes the elements of these ranks, none of which is a node, from both indexes, and passes
    /// their records to `discard`.
    fn detach_ranks(
        &mut self,
        log: &mut Log,
        ranks: Range<usize>,
        discard: impl Fn(&mut Log, PoolOffset),
    ) {
        let tree = self.ordered_index.as_mut().expect("it has an order");
        let offsets: Vec<PoolOffset> =
            tree.iter_from(ranks.start).take(ranks.len()).map(TreeEntry::offset).collect();
        tree.remove_ranks(ranks);
        // In stages, so that the cache misses of a batch overlap.
        for batch in offsets.chunks(PREFETCH_DISTANCE) {
            batch.iter().for_each(|offset| log.prefetch(*offset));
            let hashes: SmallVec<_, PREFETCH_DISTANCE> = batch
                .iter()
                .map(|offset| self.hash_field(log.read_prefix(*offset).key()))
                .collect();
            let located: SmallVec<_, PREFETCH_DISTANCE> =
                hashes.iter().map(|hashed| self.field_index.locate(*hashed)).collect();
            located.iter().for_each(|at| self.field_index.prefetch_entries(*at));
            for (offset, hashed) in batch.iter().zip(hashes) {
                // A removal may have changed the table's shape.
                let position = self.find_offset(self.field_index.locate(hashed), *offset);
                self.field_index.remove(position.expect("it is in the table"), hashed);
                discard(log, *offset);
            }
        }
    }

    /// Adds a loose record, whose key must be beyond all others and the watermark at that end.
    /// Space for it must be reserved.
    pub(crate) fn push_loose(&mut self, log: &mut Log, end: SequenceEnd, key: &[u8], item: &[u8]) {
        debug_assert!(self.get(log, key).is_none(), "a pushed key is new");
        self.append(log, self.hash_field(key), key, (end.loose_tag(), item));
    }

    /// The number of loose records at an end.
    #[inline]
    pub(crate) fn loose_count(&self, end: SequenceEnd) -> usize {
        self.loose_counts[end as usize] as usize
    }

    #[inline]
    pub(super) fn adjust_loose_count(&mut self, tag: u8, change: i32) {
        if let Some(end) = SequenceEnd::from_loose_tag(tag) {
            let count = &mut self.loose_counts[end as usize];
            // A replay may start from counts that are too low, and corrects them at its end.
            *count = count.saturating_add_signed(change);
        }
    }

    /// Counts the loose records after a replay.
    pub(super) fn count_loose(&mut self, log: &Log) {
        if self.order == ElementOrder::Position {
            self.loose_counts = [SequenceEnd::First, SequenceEnd::Last]
                .map(|end| self.loose_records(log, end).count() as u32);
        }
    }

    /// The loose records at an end, the outermost first.
    pub(crate) fn loose_records<'s>(
        &'s self,
        log: &'s Log,
        end: SequenceEnd,
    ) -> impl Iterator<Item = Record<'s>> {
        let (tree, is_first) = (self.ordered_index(), end == SequenceEnd::First);
        let up = is_first.then(|| tree.iter_from(0)).into_iter().flatten();
        let down = (!is_first && tree.len() > 0)
            .then(|| tree.rev_iter_from(tree.len() - 1))
            .into_iter()
            .flatten();
        up.chain(down)
            .map(|entry| log.read(entry.offset()))
            .take_while(move |record| record.tag() == end.loose_tag())
    }

    /// Whether a list is so short that its loose items would take much of its memory. It then packs
    /// them early, together with the adjacent node.
    pub(crate) fn is_short_list(&self) -> bool {
        self.len() < SHORT_LIST_ITEMS
    }

    /// Whether `count` loose items are due to become a node, if the newest has this length.
    ///
    /// Loose records should die soon after they are written. Otherwise compaction copies them
    /// first, or finds their extent sparse only after many more were filled. In a short queue, the
    /// node would die about as soon, so its items wait for the most that a node can have.
    #[inline]
    pub(crate) fn fills_node(&self, count: usize, item_bytes: usize) -> bool {
        node::is_full(count, if self.len() < 2 * node::ITEMS_MAX { 0 } else { item_bytes })
    }

    /// Whether the loose items at an end of a list become a node when these items are pushed there.
    pub(crate) fn should_pack(&self, log: &Log, end: SequenceEnd, items: &[&[u8]]) -> bool {
        let count = self.loose_count(end) + items.len();
        let longest = items.iter().map(|item| item.len()).max().unwrap_or(0);
        let is_early = count >= EARLY_PACK_ITEMS
            && self.is_short_list()
            && longest <= EARLY_PACK_ITEM_BYTES_MAX;
        is_early || self.fills_node(count, longest) || !node::may_be_loose(log, longest)
    }

    /// The node next to the loose items at an end of a short list, if it can take `more` items.
    pub(crate) fn joinable_node(
        &self,
        log: &Log,
        end: SequenceEnd,
        more: usize,
    ) -> Option<TreeEntry> {
        let (loose, tree) = (self.loose_count(end), self.ordered_index());
        let inner = match end {
            SequenceEnd::First => tree.iter_from(loose).next(),
            SequenceEnd::Last => tree.rev_iter_from(tree.len().checked_sub(loose + 1)?).next(),
        };
        inner
            .filter(|inner| self.is_short_list() && inner.weight() + more <= node::ITEMS_MAX)
            .filter(|inner| {
                let record = log.read(inner.offset());
                record.tag() == NODE_TAG && record.value().len() <= JOINABLE_NODE_BYTES_MAX
            })
    }

    /// Bytes of existing items that a push may rewrite when loose ones become a node.
    pub(crate) fn repack_bytes_max(&self, log: &Log, items: &[&[u8]]) -> usize {
        let ends = [SequenceEnd::First, SequenceEnd::Last]
            .into_iter()
            .filter(|end| self.should_pack(log, *end, items));
        let packed = |end| {
            let loose = self.loose_records(log, end);
            let joined = if self.is_short_list() { 2 * JOINABLE_NODE_BYTES_MAX } else { 0 };
            loose.map(|record| element_bytes_max(record.key(), record.value())).sum::<usize>()
                + joined
        };
        ends.map(packed).sum::<usize>() + REMOVAL_BYTES_MAX
    }

    /// Whether the loose records are at the ends, and match their counts.
    pub(super) fn are_loose_at_ends(&self, log: &Log) -> bool {
        [SequenceEnd::First, SequenceEnd::Last].into_iter().all(|end| {
            let all = self
                .elements(log)
                .filter(|record| {
                    self.order == ElementOrder::Position && record.tag() == end.loose_tag()
                })
                .count();
            let watermark = self.watermark(log, end);
            let are_live = self.order != ElementOrder::Position
                || self.loose_records(log, end).all(|record| {
                    watermark.is_none_or(|watermark| !is_dead(end, record.key(), watermark))
                });
            all == self.loose_count(end)
                && (all == 0 || all == self.loose_records(log, end).count())
                && are_live
        })
    }

    /// The watermark at an end: the position up to which loose records there are dead.
    pub(crate) fn watermark<'l>(&self, log: &'l Log, end: SequenceEnd) -> Option<&'l [u8]> {
        let watermark = self.get(log, &[end.loose_tag()])?;
        (watermark.kind() == RecordKind::Element && watermark.tag() == WATERMARK_TAG)
            .then(|| watermark.value())
    }

    /// Drops the loose records at an end, which were packed. `watermark` is the position of the
    /// last of them. Space for the watermark record must be reserved.
    pub(crate) fn drop_loose(&mut self, log: &mut Log, end: SequenceEnd, watermark: &[u8]) {
        let (count, len) = (self.loose_count(end), self.len());
        let ranks = if end == SequenceEnd::First { 0..count } else { len - count..len };
        self.detach_ranks(log, ranks, Log::mark_dead);
        self.loose_counts[end as usize] = 0;
        self.put_tagged(log, &[end.loose_tag()], (WATERMARK_TAG, watermark));
    }

    /// The same after a replay, for those of the `candidates` that are loose.
    pub(super) fn drop_packed_loose_records(&mut self, log: &mut Log, candidates: &[PoolOffset]) {
        self.has_new_watermark = false;
        let watermarks = [SequenceEnd::First, SequenceEnd::Last]
            .map(|end| self.watermark(log, end).map(<[u8]>::to_vec));
        let is_dead = |record: Record<'_>| {
            let end = SequenceEnd::from_loose_tag(record.tag());
            end.is_some_and(|end| {
                watermarks[end as usize]
                    .as_ref()
                    .is_some_and(|watermark| is_dead(end, record.key(), watermark))
            })
        };
        for (at, &offset) in candidates.iter().enumerate() {
            log.read_ahead_at((candidates, at), |offset| *offset, KEY_BYTES);
            if !is_dead(log.read(offset)) {
                continue;
            }
            let field = log.read(offset).key().to_vec();
            self.detach(log, &field);
            log.mark_recovered_superseded(offset);
        }
    }
}

/// Whether a loose record at this position is dead.
fn is_dead(end: SequenceEnd, position: &[u8], watermark: &[u8]) -> bool {
    match end {
        SequenceEnd::First => position >= watermark,
        SequenceEnd::Last => position <= watermark,
    }
}
