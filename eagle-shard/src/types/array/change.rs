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
        let mut change = Self::new(array)?;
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
            let old = page.unwrap_or(ArrayPage { first_index: 0, bytes: &[] });
            let (edited, added) = old.edited(new.iter().map(|it| ([it.0; 2], Some(it.1))));
            change.header.count += added.unsigned_abs();
            if edited.1.len() <= PAGE_BYTES_MAX {
                change.replace_page(page, [edited]);
                continue;
            }
            let last = old.elements().last();
            let is_append =
                last.is_none_or(|last| last.0 + 1 == first || end.is_none() && last.0 < first);
            let merged =
                Vec::from_iter(ArrayPage { first_index: edited.0, bytes: &edited.1 }.elements());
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
        let (mut change, mut visited) = (Self::new(array)?, 0);
        let ranks = ranges.iter().flat_map(|range| {
            let ranks = array.ranks_of(*range);
            ranks.start.max(std::mem::replace(&mut visited, ranks.end))..ranks.end
        });
        for page in array.pages(ranks) {
            let later = &ranges[ranges.partition_point(|range| range[1] < page.first_index)..];
            if let (kept, added @ ..0) = page.edited(later.iter().map(|range| (*range, None))) {
                change.header.count -= added.unsigned_abs();
                change.replace_page(Some(page), Some(kept).filter(|kept| !kept.1.is_empty()));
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

    fn replace_page(
        &mut self,
        old: Option<ArrayPage<'_>>,
        new: impl IntoIterator<Item = (u64, Vec<u8>)>,
    ) {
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
