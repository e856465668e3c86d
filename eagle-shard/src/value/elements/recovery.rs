//! What recovery and snapshots ask a large collection, so that they read few of its records, and
//! those ahead.
//!
//! An *element* is the log record of one entry, and its *field* is the entry's name or position.
//! The *ordered index* is a B+tree of the elements. A list or stream has *loose* elements at its
//! ends: single items that are not packed into a *node* record yet. A *deletion bitmap* marks the
//! deleted items of a node. A *checkpoint* is a saved copy of the index.

use eagle_pmem::{Log, PoolOffset};

use super::{ElementRef, ElementTable, shared::is_primary};
use crate::{
    dash::DashCursor,
    keyspace::{offset_of, prefetch::PrefetchIter},
    persistence::{
        checkpoint::u64s_to_bytes,
        file_order::{ELEMENT_BYTES, collect_candidates, in_read_order, read_ahead_unsorted},
    },
    value::{node, order::ElementOrder, tree::TreeEntry},
};

impl ElementTable {
    /// The offsets of all records, in arbitrary order.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = PoolOffset> {
        let entries = self.field_index.iter().map(|(_, entry)| entry);
        entries.filter(|entry| is_primary(*entry)).map(offset_of)
    }

    /// All elements: in file order if the log reads from the disk.
    pub(crate) fn elements<'s>(&'s self, log: &'s Log) -> impl Iterator<Item = ElementRef<'s>> {
        let in_memory = (!log.reads_from_disk()).then(|| {
            PrefetchIter::new(log, self.field_index.iter().map(|(_, entry)| entry), offset_of)
        });
        let on_disk = log.reads_from_disk().then(|| {
            let sizes = (self.field_index.len(), ELEMENT_BYTES);
            Box::new(in_read_order(log, sizes, || self.field_index.iter()).map(|(_, entry)| entry))
        });
        let entries = in_memory.into_iter().flatten().chain(on_disk.into_iter().flatten());
        entries.map(|entry| ElementRef::read(log, entry))
    }

    /// Starts reading about `count` elements of a scan, if the log reads from the disk.
    pub(crate) fn read_scan_ahead(&self, log: &Log, mut cursor: DashCursor, count: usize) {
        let mut offsets = Vec::new();
        while log.reads_from_disk() && offsets.len() < count {
            cursor = self.field_index.scan(cursor, |entry, _| offsets.push(offset_of(entry)));
            if cursor == DashCursor::START {
                break;
            }
        }
        read_ahead_unsorted(log, &mut offsets, ELEMENT_BYTES);
    }

    /// Adds the records that replaying an element with this field may read.
    pub(crate) fn collect_candidates(&self, field: &[u8], offsets: &mut Vec<PoolOffset>) {
        let node = node::node_key(field).filter(|_| self.order == ElementOrder::Position);
        for field in std::iter::once(field).chain(node) {
            collect_candidates(&self.field_index, self.hash_field(field), offsets);
        }
    }

    /// Whether it has an ordered index with all elements that belong there.
    pub(super) fn has_complete_ordered_index(&self) -> bool {
        self.try_ordered_index().is_some_and(|tree| match self.order {
            // Some elements of these are not in the ordered index.
            ElementOrder::Position | ElementOrder::Expiry => true,
            _ => tree.len() == self.field_index.len(),
        })
    }

    /// Whether the ordered index has the item count of each node. That need not hold for a deleted
    /// collection in a checkpoint, whose deletion bitmaps may be freed before their nodes.
    pub(crate) fn has_exact_weights(&self, log: &Log) -> bool {
        let mut entries = self.try_ordered_index().into_iter().flat_map(|tree| tree.iter_from(0));
        entries.all(|entry| entry.weight() == self.item_count(log, log.read(entry.offset())))
    }

    /// The offsets of the loose elements at both ends, and of `more` elements next to them.
    pub(crate) fn end_offsets(&self, more: usize) -> impl Iterator<Item = PoolOffset> {
        let [first, last] = self.loose_counts.map(|count| count as usize + more);
        let is_sequence = self.order == ElementOrder::Position;
        let tree = self.try_ordered_index().filter(|tree| is_sequence && tree.len() > 0);
        let ends = tree.into_iter().flat_map(move |tree| {
            tree.iter_from(0).take(first).chain(tree.rev_iter_from(tree.len() - 1).take(last))
        });
        ends.map(TreeEntry::offset)
    }

    /// The checkpoint block with the numbers of its loose elements, if it is a list or stream.
    pub(super) fn loose_counts_block(&self) -> Option<Vec<u8>> {
        let [first, last] = self.loose_counts.map(u64::from);
        (self.order == ElementOrder::Position).then(|| u64s_to_bytes(&[self.id.raw(), first, last]))
    }
}
