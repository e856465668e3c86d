//! Computes the entries that a write changes, so that they can be stored in one atomic step.
//!
//! A page is split when it overflows, and removed with its last element. Pages are not merged, so
//! the same elements may be divided differently on a replica.

use std::collections::BTreeMap;

use super::{
    page::{ArrayElement, ArrayPage, PAGE_BYTES_MAX, PageBuilder},
    view::{ArrayHeader, ArrayView, HEADER_KEY},
};
use crate::{error::Error, value::EntryRef};

/// One change of an array.
pub(super) struct ArrayChange {
    pub(super) header: ArrayHeader,
    /// The header of the array that it starts from.
    base: ArrayHeader,
    /// An empty value removes its entry.
    entries: BTreeMap<[u8; 8], Vec<u8>>,
}

impl ArrayChange {
    /// Changes no element.
    pub(super) fn new(array: ArrayView<'_>) -> Result<Self, Error> {
        let header = array.header()?;
        Ok(Self { header, base: header, entries: BTreeMap::new() })
    }

    /// Sets elements. The last one for an index wins.
    pub(super) fn set<'a>(
        array: ArrayView<'a>,
        mut elements: Vec<ArrayElement<'a>>,
    ) -> Result<Self, Error> {
        let (mut change, mut merged) = (Self::new(array)?, Vec::with_capacity(64));
        sort_unique(&mut elements);
        let mut rest = &elements[..];
        while let Some(&(first, _)) = rest.first() {
            let rank = array.rank_of(first);
            let end = array.first_index(rank + 1);
            let new;
            (new, rest) =
                rest.split_at(rest.partition_point(|it| end.is_none_or(|end| it.0 < end)));
            // A long string has a page to itself, which later elements need not copy.
            let page = array
                .page(rank)
                .filter(|page| page.bytes.len() <= PAGE_BYTES_MAX || page.first_index >= first);
            merged.clear();
            merged.extend(page.into_iter().flat_map(ArrayPage::elements));
            let old_count = merged.len();
            let is_append = merged
                .last()
                .is_none_or(|last| last.0 + 1 == first || end.is_none() && last.0 < first);
            merged.extend(new);
            sort_unique(&mut merged);
            change.header.count += (merged.len() - old_count) as u64;
            let mut pages = PageBuilder::build(&merged, PAGE_BYTES_MAX);
            // Appends leave full pages behind. After other writes, both halves need room.
            if let ([(_, left), (_, right)], false) = (&pages[..], is_append) {
                pages = PageBuilder::build(&merged, left.len().midpoint(right.len()));
            }
            change.replace_page(page, pages);
        }
        Ok(change)
    }

    /// Removes the elements in ascending ranges, which may overlap.
    pub(super) fn remove(array: ArrayView<'_>, mut ranges: Vec<[u64; 2]>) -> Result<Self, Error> {
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let overlaps = next[0] <= kept[1];
            if overlaps {
                kept[1] = kept[1].max(next[1]);
            }
            overlaps
        });
        let is_removed = |index: u64| {
            ranges.get(ranges.partition_point(|it| it[1] < index)).is_some_and(|it| it[0] <= index)
        };
        let (mut change, mut visited) = (Self::new(array)?, 0);
        let ranks = ranges.iter().flat_map(|range| {
            let ranks = array.ranks_of(*range);
            ranks.start.max(std::mem::replace(&mut visited, ranks.end))..ranks.end
        });
        for page in array.pages(ranks) {
            let removed = page.elements().filter(|it| is_removed(it.0)).count();
            if removed > 0 {
                let mut kept = PageBuilder::new(PAGE_BYTES_MAX);
                page.elements().filter(|it| !is_removed(it.0)).for_each(|it| kept.push(it));
                change.header.count -= removed as u64;
                change.replace_page(Some(page), kept.pages);
            }
        }
        Ok(change)
    }

    /// How many elements it adds or removes.
    pub(super) fn count_difference(&self) -> u64 {
        self.header.count.abs_diff(self.base.count)
    }

    /// Whether it starts from an empty array, and so replaces all entries.
    pub(super) fn is_whole(&self) -> bool {
        self.base.count == 0
    }

    /// The entries to store, with the header if that has changed.
    pub(super) fn entries(&mut self) -> impl ExactSizeIterator<Item = EntryRef<'_>> + Clone {
        if self.header != self.base {
            self.entries.insert(HEADER_KEY, self.header.encode());
        }
        self.entries.iter().map(|(key, value)| (&key[..], &value[..]))
    }

    fn replace_page(&mut self, old: Option<ArrayPage<'_>>, new: Vec<(u64, Vec<u8>)>) {
        self.entries.extend(old.map(|old| (old.first_index.to_be_bytes(), Vec::new())));
        for (index, bytes) in new {
            match old.is_some_and(|old| old.first_index == index && old.bytes == bytes) {
                true => self.entries.remove(&index.to_be_bytes()),
                false => self.entries.insert(index.to_be_bytes(), bytes),
            };
        }
    }
}

/// Sorts elements by index, and keeps the last one of each.
pub(super) fn sort_unique(elements: &mut Vec<ArrayElement<'_>>) {
    elements.sort_by_key(|(index, _)| *index);
    elements.dedup_by(|later, kept| {
        if later.0 == kept.0 {
            kept.1 = later.1;
        }
        later.0 == kept.0
    });
}
