//! Lookups in a stored array. Its entries are its pages by first index, and then a header.
//!
//! ```text
//!  key, big-endian   0      57     9000   2^64 - 1
//!  value             page   page   page   element count 8 │ insert position 8
//! ```
//!
//! An array has at least one element. In a planner's view, cold pages are requested and left out.

use std::ops::{ControlFlow, Range};

use super::page::{ArrayElement, ArrayPage, ArrayValue};
use crate::{
    error::Error,
    value::{CollectionView, elements::READ_AHEAD_MIN},
};

pub(super) const INDEX_MAX: u64 = u64::MAX - 1;
pub(super) const HEADER_KEY: [u8; 8] = u64::MAX.to_be_bytes();

/// It ends a planner's round, so no client sees it.
const NOT_FETCHED: Error = Error::Message("ERR the array is not in memory");

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ArrayHeader {
    pub(super) count: u64,
    /// Where `ARINSERT` writes next. It is above [`INDEX_MAX`] after a write to that index.
    pub(super) insert_index: u64,
}

impl ArrayHeader {
    pub(super) fn encode(self) -> Vec<u8> {
        [self.count, self.insert_index].map(u64::to_le_bytes).concat()
    }
}

/// The array under a key. A missing key is an empty array.
#[derive(Clone, Copy)]
pub(super) struct ArrayView<'a>(pub(super) Option<CollectionView<'a>>);

impl<'a> ArrayView<'a> {
    pub(super) fn header(self) -> Result<ArrayHeader, Error> {
        let Some(entries) = self.0 else { return Ok(ArrayHeader::default()) };
        let words = entries.get(&HEADER_KEY).and_then(|bytes| bytes.as_chunks().0.first_chunk());
        let [count, insert_index] = words.ok_or(NOT_FETCHED)?.map(u64::from_le_bytes);
        Ok(ArrayHeader { count, insert_index })
    }

    /// The highest index plus 1.
    pub(super) fn len(self) -> Result<u64, Error> {
        let Some(rank) = self.page_count().checked_sub(1) else { return Ok(0) };
        let last = self.page(rank).and_then(|page| page.elements().last());
        Ok(last.ok_or(NOT_FETCHED)?.0 + 1)
    }

    pub(super) fn get(self, index: u64) -> Option<ArrayValue<'a>> {
        let mut elements = self.page(self.rank_of(index))?.elements();
        elements.find(|(at, _)| *at >= index).filter(|(at, _)| *at == index).map(|(_, value)| value)
    }

    /// Visits the elements from one index to another, in that direction, until `visit` breaks.
    pub(super) fn scan(
        self,
        [start, end]: [u64; 2],
        mut visit: impl FnMut(ArrayElement<'a>) -> ControlFlow<()>,
    ) {
        let (low, high) = (start.min(end), start.max(end));
        let within = |page: ArrayPage<'a>| {
            page.elements().skip_while(|(at, _)| *at < low).take_while(|(at, _)| *at <= high)
        };
        let (ranks, mut buffer) = (self.ranks_of([low, high]), Vec::new());
        // The caller knows whether it broke off.
        let _ = match start <= end {
            true => self.pages(ranks).flat_map(within).try_for_each(visit),
            false => self.pages(ranks.rev()).try_for_each(|page| {
                buffer.extend(within(page));
                buffer.drain(..).rev().try_for_each(&mut visit)
            }),
        };
    }

    /// Visits all of these elements.
    pub(super) fn for_each(self, range: [u64; 2], mut visit: impl FnMut(ArrayElement<'a>)) {
        self.scan(range, |element| {
            visit(element);
            ControlFlow::Continue(())
        });
    }

    /// The pages of these ranks. They end at a cold one, after which as many are requested as came
    /// before it, so that a planner needs few rounds.
    pub(super) fn pages(
        self,
        ranks: impl Iterator<Item = usize>,
    ) -> impl Iterator<Item = ArrayPage<'a>> {
        let mut ranks = ranks.enumerate();
        std::iter::from_fn(move || {
            let (visited, rank) = ranks.next()?;
            let page = self.page(rank);
            if page.is_none() {
                ranks.by_ref().take(visited + READ_AHEAD_MIN).for_each(|at| _ = self.page(at.1));
            }
            page
        })
    }

    pub(super) fn page(self, rank: usize) -> Option<ArrayPage<'a>> {
        Some(ArrayPage { first_index: self.first_index(rank)?, bytes: self.0?.value_at(rank)? })
    }

    /// The first index of a page, even if that is cold.
    pub(super) fn first_index(self, rank: usize) -> Option<u64> {
        self.0?.position_at(rank).filter(|index| *index <= INDEX_MAX)
    }

    /// The rank of the page to which an index belongs.
    pub(super) fn rank_of(self, index: u64) -> usize {
        self.0.map_or(0, |entries| entries.count_up_to(index).saturating_sub(1))
    }

    /// The ranks of the pages that may have elements in a range.
    pub(super) fn ranks_of(self, [low, high]: [u64; 2]) -> Range<usize> {
        self.rank_of(low)..self.0.map_or(0, |entries| entries.count_up_to(high))
    }

    fn page_count(self) -> usize {
        self.0.map_or(0, |entries| entries.len() - 1)
    }
}

/// The ranges of the `count` indexes that lead up to `last` in a ring of `len`, from the last one
/// backwards. `count` is from 1 to `len`.
pub(super) fn ring_ranges(
    last: u64,
    count: u64,
    len: u64,
) -> impl DoubleEndedIterator<Item = [u64; 2]> {
    let wrapped = count.saturating_sub(last + 1);
    let older = (wrapped > 0).then(|| [len - 1, len - wrapped]);
    std::iter::once([last, last.saturating_sub(count - 1)]).chain(older)
}
