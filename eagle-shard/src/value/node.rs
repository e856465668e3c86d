//! Nodes: records that hold many items of a large list, or entries of a large stream.
//!
//! A large collection is stored as *elements*: log records with a key and a value, and a one-byte
//! *tag* that says what the value is. A node is one such element. A *plain* element is a single
//! item among the nodes. The *ordered index* is a B+tree of the elements by position.
//!
//! ```text
//!  0       1
//!  ├───────┼─────┬────────┬─────┬────────┬ ┄ ┬─────┬────────┐    of a list; len as in `packed`
//!  │ count │ len │ item 0 │ len │ item 1 │   │ len │ item n │    of a stream: see `entries`
//!  └───────┴─────┴────────┴─────┴────────┴ ┄ ┴─────┴────────┘
//!  count: bit 7 is set if the items of a list are integers (`integer`)
//! ```
//!
//! The record's key is a sort key ([`super::order`]) that the items of a list node share, or the ID
//! of a stream node's first entry. A node is immutable. A separate *deletion bitmap* record, with
//! one bit per item, says which items are deleted. So popping an item writes about 32 bytes, as a
//! tombstone would.
//!
//! New items are written as *loose* records of their own. They accumulate at an end until they fill
//! a node, or a part of one in a short list, and are then packed into it. They die without
//! tombstones: a *watermark* record says up to which position loose records are dead.
//!
//! The idea of packing items in groups is that of Redis' quicklist. The format differs.

mod entries;

use std::ops::{ControlFlow, Range};

use eagle_pmem::{Log, Record, RecordSizes};
use smallvec::SmallVec;

use super::{
    collection::EntryRef,
    elements::element_bytes_max,
    integer::{self, PackedInt},
    order::ElementOrder,
    packed::{PackedItems, items_end, write_item},
    stream::StreamId,
};
use entries::NodeEntries;

/// Maximum items per node: the number of bits in a deletion bitmap.
pub(crate) const ITEMS_MAX: usize = u64::BITS as usize;
/// A node is closed when its items reach this size.
const BYTES_MAX: usize = 4 << 10;
/// The longest item that is put into a node. For longer ones a record's overhead is small.
pub(crate) const ITEM_BYTES_MAX: usize = 1 << 10;
/// The longest item that becomes loose. A longer one would be written twice to save less than a
/// tenth of its memory, so it is written in its final form.
const LOOSE_ITEM_BYTES_MAX: usize = 512;
/// Bytes before the items.
const HEADER_BYTES: usize = 1;
/// The flag in `count` that means that the items are integers.
const INTEGERS_FLAG: u8 = 1 << 7;

/// The length of a position, which is the key of a list item.
pub(crate) const POSITION_BYTES: usize = 8;
/// The length of an ID, which is the key of a stream entry.
const ID_BYTES: usize = 16;

/// The key of an element that may be a node.
pub(crate) type ElementKey = SmallVec<u8, ID_BYTES>;

/// The tag of a node.
pub(crate) const NODE_TAG: u8 = 4;
/// The tag of a deletion bitmap. Its key is the node's key followed by [`DELETION_BITMAP_SUFFIX`].
pub(crate) const DELETION_BITMAP_TAG: u8 = 5;
/// The tags of loose records, by end.
pub(crate) const LOOSE_TAGS: [u8; 2] = [6, 7];
/// The tag of a watermark record. Its key is the tag of the loose records that it applies to.
pub(crate) const WATERMARK_TAG: u8 = 8;

const DELETION_BITMAP_SUFFIX: u8 = 0xFF;

/// An end of a list or stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SequenceEnd {
    First = 0,
    Last = 1,
}

impl SequenceEnd {
    /// The end at which a record with this tag is loose.
    #[inline]
    pub(crate) const fn from_loose_tag(tag: u8) -> Option<Self> {
        match tag {
            tag if tag == LOOSE_TAGS[0] => Some(Self::First),
            tag if tag == LOOSE_TAGS[1] => Some(Self::Last),
            _ => None,
        }
    }

    /// The tag of loose records at this end.
    #[inline]
    pub(crate) const fn loose_tag(self) -> u8 {
        LOOSE_TAGS[self as usize]
    }
}

/// Whether an element's tag is one of this module's.
pub(crate) const fn is_tag(tag: u8) -> bool {
    matches!(tag, NODE_TAG..=WATERMARK_TAG)
}

/// Whether an element with this tag belongs in the ordered index.
#[inline]
pub(crate) const fn has_position(tag: u8) -> bool {
    tag == NODE_TAG || SequenceEnd::from_loose_tag(tag).is_some()
}

/// Whether an item is too long for a node.
#[inline]
const fn is_too_long_for_node(item: &[u8]) -> bool {
    item.len() > ITEM_BYTES_MAX
}

/// Whether a new item of this length is short enough to be loose. With tiering, each element's
/// place in the index is all its memory, so whatever fits into a node is packed.
#[inline]
pub(crate) fn may_be_loose(log: &Log, item_bytes: usize) -> bool {
    item_bytes <= if log.is_tiered() { ITEM_BYTES_MAX } else { LOOSE_ITEM_BYTES_MAX }
}

/// Whether a node is full with `count` items of this length. That leaves room for their lengths
/// and IDs, and for some of them to be longer.
#[inline]
pub(crate) const fn is_full(count: usize, item_bytes: usize) -> bool {
    count >= ITEMS_MAX || (count + 2) * item_bytes > BYTES_MAX
}

/// Whether an element with this tag and value is a node of integers.
#[inline]
pub(crate) fn has_integers(tag: u8, value: &[u8]) -> bool {
    tag == NODE_TAG && value.first().is_some_and(|count| count & INTEGERS_FLAG != 0)
}

/// The number of items in a node's value.
#[inline]
fn count_of(value: &[u8]) -> usize {
    usize::from(value[0] & !INTEGERS_FLAG)
}

/// Whether an untrusted record is a valid positioned element, deletion bitmap or watermark.
pub(crate) fn is_valid(element: Record<'_>) -> bool {
    let (key, value) = (element.key(), element.value());
    match element.tag() {
        NODE_TAG => {
            let Some(items) = value.get(HEADER_BYTES..) else { return false };
            let count = count_of(value);
            let are_valid = match key.len() {
                POSITION_BYTES => items_end(items, 0, count) == Some(items.len()),
                _ if has_integers(NODE_TAG, value) => false,
                _ => is_stream_entry_key(key) && NodeEntries::are_valid(key, items, count),
            };
            (1..=ITEMS_MAX).contains(&count) && are_valid
        }
        DELETION_BITMAP_TAG => node_key(key).is_some() && value.len() == size_of::<u64>(),
        WATERMARK_TAG => {
            key.len() == 1
                && SequenceEnd::from_loose_tag(key[0]).is_some()
                && value.len() >= POSITION_BYTES
        }
        _ => key.len() >= POSITION_BYTES,
    }
}

/// Whether a key is that of a stream entry.
#[inline]
pub(crate) fn is_stream_entry_key(key: &[u8]) -> bool {
    key.len() == ID_BYTES && key != [0; ID_BYTES]
}

/// The key of a node's deletion bitmap.
#[inline]
pub(crate) fn deletion_bitmap_key(node: &[u8]) -> SmallVec<u8, 24> {
    let mut key = [DELETION_BITMAP_SUFFIX; 24];
    if node.len() >= key.len() {
        return [node, &key[..1]].concat().into();
    }
    key[..node.len()].copy_from_slice(node);
    SmallVec::inline_with_length(key, node.len() + 1)
}

/// The node key for the key of a deletion bitmap. `None` for any other key.
#[inline]
pub(crate) fn node_key(bitmap_key: &[u8]) -> Option<&[u8]> {
    bitmap_key
        .strip_suffix(&[DELETION_BITMAP_SUFFIX])
        .filter(|node| node.len() == POSITION_BYTES || is_stream_entry_key(node))
}

/// Where an item of a list begins in its node's value. Deleted items count for the index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ItemOffset {
    index: u8,
    offset: u32,
}

/// A view of a node's items.
#[derive(Clone, Copy)]
pub(crate) struct NodeView<'a> {
    key: &'a [u8],
    value: &'a [u8],
    /// The bitmap of deleted items.
    pub(crate) deleted_bits: u64,
}

impl<'a> NodeView<'a> {
    /// A view of a node record with this bitmap of deleted items.
    #[inline]
    pub(crate) fn new(record: Record<'a>, deleted_bits: u64) -> Self {
        Self { key: record.key(), value: record.value(), deleted_bits }
    }

    /// The number of items written, including deleted ones.
    #[inline]
    pub(crate) fn stored_count(record: Record<'_>) -> usize {
        count_of(record.value())
    }

    /// The number of live items.
    #[inline]
    pub(crate) fn len(self) -> usize {
        count_of(self.value) - self.deleted_bits.count_ones() as usize
    }

    /// Visits the live items from an index on, until `emit` breaks.
    #[inline]
    pub(crate) fn visit_forward(
        self,
        from: usize,
        mut emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        if self.key.len() == POSITION_BYTES {
            let (mut items, mut live) =
                (PackedItems::from(self.value, HEADER_BYTES), self.live_from(from));
            let (has_integers, mut digits) = (self.has_integers(), itoa::Buffer::new());
            while live != 0 {
                let deleted = live.trailing_zeros();
                if deleted > 0 {
                    items.advance(deleted as usize);
                }
                let Some(item) = items.next() else { break };
                emit((self.key, integer::text(item, has_integers, &mut digits)))?;
                live = live >> deleted >> 1;
            }
            return ControlFlow::Continue(());
        }
        let mut fields = Vec::new();
        self.live_items(self.entries()).skip(from).try_for_each(|entry| {
            fields.clear();
            entry.write(&mut fields);
            emit((&entry.id.to_bytes(), &fields))
        })
    }

    /// The same, backwards to the first.
    pub(crate) fn visit_backward(
        self,
        from: usize,
        mut emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        // Most callers want one item, which needs no list of the others.
        let (count, mut flow) = (from.min(self.len().saturating_sub(1)), ControlFlow::Continue(()));
        let _ = self.visit_forward(count, |entry| {
            flow = emit(entry);
            ControlFlow::Break(())
        });
        flow?;
        if self.key.len() == POSITION_BYTES {
            let items: SmallVec<&[u8], ITEMS_MAX> =
                self.live_items(PackedItems::from(self.value, HEADER_BYTES)).take(count).collect();
            let (has_integers, mut digits) = (self.has_integers(), itoa::Buffer::new());
            return items.into_iter().rev().try_for_each(|item| {
                emit((self.key, integer::text(item, has_integers, &mut digits)))
            });
        }
        let (entries, mut fields) =
            (self.live_items(self.entries()).take(count).collect::<Vec<_>>(), Vec::new());
        entries.into_iter().rev().try_for_each(|entry| {
            fields.clear();
            entry.write(&mut fields);
            emit((&entry.id.to_bytes(), &fields))
        })
    }

    /// A bit for each live item of a list, which is set if the item equals `wanted`.
    pub(crate) fn matches(self, wanted: &[u8]) -> u64 {
        if self.has_integers() {
            PackedInt::parse(wanted).map_or(0, |wanted| self.matches_stored(wanted.item()))
        } else {
            self.matches_stored(wanted)
        }
    }

    fn matches_stored(self, wanted: &[u8]) -> u64 {
        let mut items = PackedItems::from(self.value, HEADER_BYTES);
        let (mut index, mut matches) = (0, 0);
        while let Some(skipped) = items.seek_item(wanted) {
            let bit = 1 << (index + skipped);
            matches |= (bit & !self.deleted_bits) >> (self.deleted_bits & (bit - 1)).count_ones();
            items.advance(1);
            index += skipped + 1;
        }
        matches
    }

    /// The item of a list that has this bit in a bitmap, and where it begins. The search starts at
    /// `known` unless that is a later item.
    #[inline]
    pub(crate) fn item_of_bit(
        self,
        bit: u64,
        known: Option<ItemOffset>,
        digits: &'a mut itoa::Buffer,
    ) -> (&'a [u8], ItemOffset) {
        let index = bit.trailing_zeros() as u8;
        let from = known.filter(|known| known.index <= index);
        let from = from.unwrap_or(ItemOffset { index: 0, offset: HEADER_BYTES as u32 });
        let mut items = PackedItems::from(self.value, from.offset as usize);
        items.advance(usize::from(index - from.index));
        let found = ItemOffset { index, offset: items.at() as u32 };
        let item = items.next().expect("the bit is that of an item");
        (integer::text(item, self.has_integers(), digits), found)
    }

    #[inline]
    fn has_integers(self) -> bool {
        has_integers(NODE_TAG, self.value)
    }

    fn entries(self) -> NodeEntries<'a> {
        NodeEntries::new(self.key, &self.value[HEADER_BYTES..])
    }

    fn live_items<T>(self, items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
        let mut deleted = self.deleted_bits;
        items.filter(move |_| {
            let is_live = deleted & 1 == 0;
            deleted >>= 1;
            is_live
        })
    }

    /// The number of entries in a stream node with lower IDs than this key, and whether one has it.
    pub(crate) fn rank(self, key: &[u8]) -> (usize, bool) {
        let id = StreamId::from_bytes(key);
        let mut entries = self.live_items(self.entries());
        let mut rank = 0;
        let found = entries.find(|entry| {
            rank += usize::from(entry.id < id);
            entry.id >= id
        });
        (rank, found.is_some_and(|entry| entry.id == id))
    }

    /// The bitmap of a range of the live items.
    pub(crate) fn bits(self, range: &Range<usize>) -> u64 {
        self.live_from(range.start) & !self.live_from(range.end)
    }

    /// The bitmap of the live items from an index on.
    #[inline]
    fn live_from(self, index: usize) -> u64 {
        let live = !self.deleted_bits & u64::MAX >> (ITEMS_MAX - count_of(self.value));
        let first = live.isolate_lowest_one();
        if live & live.wrapping_add(first) != 0 {
            return (0..index).fold(live, |bits, _| bits & bits.wrapping_sub(1));
        }
        // Pops and trims leave the live items contiguous.
        let shifted = u32::try_from(index).ok().and_then(|index| live.checked_shl(index));
        live & shifted.unwrap_or(0)
    }
}

/// Packs items into nodes of about equal size, in order.
pub(crate) struct NodeWriter {
    bytes: Vec<u8>,
    records: SmallVec<NodeRecord, 4>,
    /// Items per node.
    items_per_node: usize,
    /// The item count of the open node, which is not in `records` yet, and its first and last ID.
    count: usize,
    ids: (StreamId, StreamId),
    /// The field names of the open node's first stream entry, which later entries may share.
    names: Vec<u8>,
    packs_integers: bool,
}

/// The records produced by packing items.
pub(crate) struct NodeRecords {
    bytes: Vec<u8>,
    records: SmallVec<NodeRecord, 4>,
}

/// One of those records.
struct NodeRecord {
    end: usize,
    tag: u8,
    id: StreamId,
}

impl NodeWriter {
    /// A writer for this many items.
    pub(crate) fn new(items: usize) -> Self {
        let items_per_node = items.div_ceil(items.div_ceil(ITEMS_MAX).max(1));
        let ids = (StreamId::ZERO, StreamId::ZERO);
        Self {
            // Enough for most nodes, which would otherwise grow in many steps.
            bytes: Vec::with_capacity(BYTES_MAX),
            records: SmallVec::new(),
            items_per_node,
            count: 0,
            ids,
            names: Vec::new(),
            packs_integers: false,
        }
    }

    /// The same for a list. `packs_integers`: a node with only integers has them in binary form.
    pub(crate) fn for_list(items: usize, packs_integers: bool) -> Self {
        Self { packs_integers, ..Self::new(items) }
    }

    /// Adds the next item of a list.
    pub(crate) fn push(&mut self, item: &[u8]) {
        self.begin(item);
        write_item(&mut self.bytes, item);
        self.end(item);
    }

    /// Adds the next entry of a stream, by its key.
    pub(crate) fn push_entry(&mut self, key: &[u8], fields: &[u8]) {
        self.begin(fields);
        let id = StreamId::from_bytes(key);
        let last = if self.count == 0 { id } else { self.ids.1 };
        entries::write(&mut self.bytes, &mut self.names, last, id, fields, self.count == 0);
        self.ids = (if self.count == 0 { id } else { self.ids.0 }, id);
        self.end(fields);
    }

    fn begin(&mut self, item: &[u8]) {
        let bytes = self.bytes.len() - self.records.last().map_or(0, |record| record.end);
        if self.count == self.items_per_node
            || is_too_long_for_node(item)
            || bytes + item.len() > BYTES_MAX
        {
            self.close();
        }
        if self.count == 0 {
            self.bytes.push(0);
        }
    }

    fn end(&mut self, item: &[u8]) {
        self.count += 1;
        if is_too_long_for_node(item) {
            self.close();
        }
    }

    fn close(&mut self) {
        let begin = self.records.last().map_or(0, |record| record.end);
        let tag = match self.count {
            0 => return,
            1 => {
                // A single item is stored as a plain element.
                let value = &self.bytes[begin + HEADER_BYTES..];
                let mut item = Vec::with_capacity(value.len());
                if self.ids.0 == StreamId::ZERO {
                    item.extend(PackedItems::from(value, 0).flatten());
                } else {
                    NodeEntries::new(&self.ids.0.to_bytes(), value)
                        .for_each(|entry| entry.write(&mut item));
                }
                self.bytes.truncate(begin);
                self.bytes.extend_from_slice(&item);
                ElementOrder::Position.tag()
            }
            count => {
                self.bytes[begin] = count as u8;
                if self.packs_integers {
                    self.pack_integers(begin);
                }
                NODE_TAG
            }
        };
        self.records.push(NodeRecord { end: self.bytes.len(), tag, id: self.ids.0 });
        self.count = 0;
    }

    /// Converts the open node, which starts at `begin`, if all its items are integers.
    fn pack_integers(&mut self, begin: usize) {
        let items = PackedItems::from(&self.bytes, begin + HEADER_BYTES);
        let integers: SmallVec<_, ITEMS_MAX> = items.map_while(PackedInt::parse).collect();
        if integers.len() == self.count {
            self.bytes[begin] |= INTEGERS_FLAG;
            self.bytes.truncate(begin + HEADER_BYTES);
            integers.iter().for_each(|integer| write_item(&mut self.bytes, integer.item()));
        }
    }

    /// Closes the last node and returns the records.
    pub(crate) fn finish(mut self) -> NodeRecords {
        self.close();
        NodeRecords { bytes: self.bytes, records: self.records }
    }
}

impl NodeRecords {
    /// The number of records.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Their maximum sizes in the log, assuming stream keys.
    pub(crate) fn sizes(&self) -> RecordSizes {
        self.records().map(|(_, value)| element_bytes_max(&[0; ID_BYTES], value)).collect()
    }

    /// The tag and the value of each.
    pub(crate) fn records(&self) -> impl Iterator<Item = (u8, &[u8])> {
        let mut begin = 0;
        self.records.iter().map(move |record| {
            let value = &self.bytes[std::mem::replace(&mut begin, record.end)..record.end];
            (record.tag, value)
        })
    }

    /// The key of each, for a stream.
    pub(crate) fn keys(&self) -> impl Iterator<Item = [u8; ID_BYTES]> {
        self.records.iter().map(|record| record.id.to_bytes())
    }
}

#[cfg(test)]
mod tests;
