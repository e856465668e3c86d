//! Fetches what a change of a large list will read ([`crate::value::fetch`]).
//!
//! A *node* is a record with up to 64 items. Recently pushed items are *loose*, with a record each,
//! until they are packed into nodes. Each record has a *position*. Writing one looks up its
//! position in the hash table first, which reads the records whose hashes look alike.

use std::ops::Range;

use eagle_pmem::CollectionId;

use super::{NEIGHBOURS_MIN, POSITION_GAP, new_positions, next_position, push_gap, region};
use crate::{
    shard::Shard,
    value::{
        CollectionView,
        collection::list::ListSplice,
        elements::ElementFetcher,
        fetch::ValueFetcher,
        node::{self, SequenceEnd},
        tree::TreeEntry,
    },
};

impl CollectionView<'_> {
    /// Fetches what `list::push_pop_bytes_max` reads for these items.
    pub(crate) fn fetch_push_pop_size(&self, items: &[&[u8]]) {
        let Some(elements) = self.element_fetcher() else { return };
        for end in [SequenceEnd::First, SequenceEnd::Last] {
            if elements.table.should_pack(elements.fetcher.log(), end, items) {
                fetch_loose(elements, end);
            }
        }
    }
}

/// Fetches the loose items at an end, and the element next to them.
fn fetch_loose(elements: ElementFetcher<'_>, end: SequenceEnd) {
    let loose = elements.loose_ranks(end);
    elements.ranks(loose.start.saturating_sub(1)..loose.end + 1);
}

fn fetch_push(elements: ElementFetcher<'_>, end: SequenceEnd, items: &[&[u8]]) {
    let ElementFetcher { table, fetcher } = elements;
    if table.should_pack(fetcher.log(), end, items) {
        return fetch_packing(elements, end, items);
    }
    if table.loose_count(end) > 0 || fetcher.has_all(|| elements.watermark(end)) {
        let first = next_position(table, fetcher.log(), end);
        fetch_positions(elements, end, (first, push_gap(first)), items.len());
    }
}

/// Fetches for packing the loose items at an end, and further items, into nodes.
fn fetch_packing(elements: ElementFetcher<'_>, end: SequenceEnd, items: &[&[u8]]) {
    let ElementFetcher { table, fetcher } = elements;
    let has_all = fetcher.has_all(|| {
        fetch_loose(elements, end);
        elements.watermark(end);
    });
    if !has_all {
        return;
    }
    let (log, loose) = (fetcher.log(), elements.loose_ranks(end));
    let joined = table.joinable_node(log, end, loose.len() + items.len());
    let packed: Vec<TreeEntry> = joined.into_iter().chain(elements.entries_of(loose)).collect();
    let positions = packed.iter().map(|entry| entry.key);
    let innermost = if end == SequenceEnd::First { positions.max() } else { positions.min() };
    let old_values = packed.iter().map(|entry| log.read(entry.offset()).value());
    let bytes: usize = old_values.chain(items.iter().copied()).map(<[u8]>::len).sum();
    let count = items.len() + packed.iter().map(|entry| entry.weight()).sum::<usize>();
    // A node ends when it has half of the most items or is nearly full, or next to a long item.
    let nodes_max = 2 + count / (node::ITEMS_MAX / 2) + bytes / (node::ITEM_BYTES_MAX / 2);
    let first = innermost.unwrap_or_else(|| next_position(table, log, end));
    fetch_positions(elements, end, (first, POSITION_GAP), nodes_max.min(count));
}

/// Fetches for writing `count` elements from a position outwards.
fn fetch_positions(
    elements: ElementFetcher<'_>,
    end: SequenceEnd,
    (first, gap): (u64, u64),
    count: usize,
) {
    for step in (0..count as u64).map(|nth| nth * gap) {
        let position = if end == SequenceEnd::Last { first + step } else { first - step };
        elements.field_with_bitmap(&position.to_be_bytes());
    }
}

/// Fetches the elements of a range of items, and `around` more on each side.
fn fetch_around(elements: ElementFetcher<'_>, range: &Range<usize>, around: usize) -> bool {
    let tree = elements.table.ordered_index();
    let before = tree.rev_iter_from(range.start.saturating_sub(1)).take(around + 1);
    let after = tree.iter_from(range.end).take(around + 2);
    let all = before.chain(elements.entries_of(range.clone())).chain(after);
    elements.fetcher.fetch_each(all, |entry| _ = elements.element(entry))
}

impl Shard {
    /// Fetches for replacing a range of the items of a large list or JSON document.
    pub(crate) fn fetch_splice(
        &self,
        fetcher: &ValueFetcher<'_>,
        id: CollectionId,
        range: Range<usize>,
        items: &[&[u8]],
    ) {
        let elements = self.collections.get(id).with_fetcher(fetcher);
        if items.is_empty() {
            return elements.changes().remove_items(range);
        }
        if range.is_empty() && range.start == elements.table.len() {
            return fetch_push(elements, SequenceEnd::Last, items);
        }
        if range == (0..0) {
            return fetch_push(elements, SequenceEnd::First, items);
        }
        if range.len() == 1 && items.len() == 1 {
            let entry = elements.entries_of(range.clone()).next();
            match entry.and_then(|entry| elements.field(&entry.key.to_be_bytes())) {
                Some(record) if record.tag() == node::NODE_TAG => {}
                // It is missing, or is simply replaced.
                _ => return,
            }
        }
        self.fetch_region(elements, id, &ListSplice { range, items });
    }

    /// Fetches for [`Self::rewrite_region`].
    fn fetch_region(
        &self,
        elements: ElementFetcher<'_>,
        id: CollectionId,
        splice: &ListSplice<'_>,
    ) {
        let mut around = 0;
        while fetch_around(elements, &splice.range, around) {
            let region = region(elements.table, &self.log, &splice.range, around);
            if region.loose_end.is_some() {
                // After the loose items are packed, the region may be anywhere next to them.
                for end in [SequenceEnd::First, SequenceEnd::Last] {
                    let loose = elements.loose_ranks(end);
                    if !loose.is_empty() {
                        fetch_packing(elements, end, &[]);
                        fetch_around(elements, &loose, 2 * around.max(NEIGHBOURS_MIN));
                    }
                }
            }
            let nodes = self.spliced_nodes(id, splice, &region);
            if let Some(positions) = new_positions(&region, nodes.len(), around > 0) {
                let all = positions.iter().chain(&region.positions);
                return all
                    .for_each(|position| elements.field_with_bitmap(&position.to_be_bytes()));
            }
            around = (2 * around).max(NEIGHBOURS_MIN);
        }
    }
}
