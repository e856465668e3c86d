//! The numbers of a field: a column by doc ID, and a tree in the order of their values.

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use super::doc_set::{DocBitmap, DocSet};
use crate::search::persistence::codec::{ChunkDecoder, ChunkEncoder};

/// The approximate memory of a value in the tree, whose nodes are rarely full.
const ORDERED_BYTES: usize = 22;
/// The approximate overhead of a document with several values.
const MULTI_VALUE_BYTES: usize = 48;

/// Numbers by doc ID.
#[derive(Debug, Default)]
pub(crate) struct NumberColumn {
    /// The first value of each document, or NaN.
    first: Vec<f64>,
    /// The other values of multi-valued documents.
    rest: BTreeMap<u32, Box<[f64]>>,
    value_count: usize,
}

/// Numeric values, both sorted and by doc ID.
#[derive(Debug, Default)]
pub(crate) struct NumericIndex {
    ordered: BTreeSet<OrderedValue>,
    pub(crate) column: NumberColumn,
}

/// A value and its document, in 12 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(C, packed(4))]
pub(super) struct OrderedValue {
    /// An integer with the same ordering as the value.
    bits: u64,
    pub(super) doc_id: u32,
}

impl OrderedValue {
    pub(super) fn new(number: f64, doc_id: u32) -> Self {
        let bits = (number + 0.0).to_bits();
        Self { bits: if bits >> 63 == 1 { !bits } else { bits | 1 << 63 }, doc_id }
    }
}

impl NumberColumn {
    pub(super) fn set(&mut self, doc_id: u32, numbers: &[f64]) {
        self.value_count = self.value_count + numbers.len() - self.values_of(doc_id).count();
        self.first.resize(self.first.len().max(doc_id as usize + 1), f64::NAN);
        self.first[doc_id as usize] = numbers.first().copied().unwrap_or(f64::NAN);
        match numbers {
            [_, more @ ..] if !more.is_empty() => self.rest.insert(doc_id, more.into()),
            _ => self.rest.remove(&doc_id),
        };
    }

    /// The first value of each document, or NaN. It may end before the highest doc ID.
    pub(crate) fn first_values(&self) -> &[f64] {
        &self.first
    }

    #[inline]
    pub(crate) fn first_value(&self, doc_id: u32) -> Option<f64> {
        self.first.get(doc_id as usize).copied().filter(|number| !number.is_nan())
    }

    /// All values of a document.
    #[inline]
    pub(crate) fn values_of(&self, doc_id: u32) -> impl Iterator<Item = f64> {
        let more = self.rest.get(&doc_id).map_or(&[][..], |more| more);
        self.first_value(doc_id).into_iter().chain(more.iter().copied())
    }

    /// Whether a document has a value in an inclusive range.
    #[inline]
    pub(crate) fn has_value_in(&self, doc_id: u32, [low, high]: [f64; 2]) -> bool {
        let is_within = |number: &f64| (low..=high).contains(number);
        self.first.get(doc_id as usize).is_some_and(is_within)
            || self.rest.get(&doc_id).is_some_and(|more| more.iter().any(is_within))
    }

    /// The cost of [`Self::scan`], in work units (comparisons of numbers).
    pub(crate) fn scan_work(&self) -> usize {
        self.first.len() / 4 + self.value_count.saturating_sub(self.first.len()) + self.rest.len()
    }

    /// The documents with a value in an inclusive range, found by testing all.
    pub(crate) fn scan(&self, [low, high]: [f64; 2]) -> DocSet {
        let is_within = |number: &f64| (*number >= low) & (*number <= high);
        let word = |numbers: &[f64]| {
            numbers.iter().rfold(0, |word, number| word << 1 | u64::from(is_within(number)))
        };
        let mut found = DocBitmap::from_words(self.first.chunks(64).map(word).collect());
        for (doc_id, _) in self.rest.iter().filter(|(_, more)| more.iter().any(is_within)) {
            found.insert(*doc_id);
        }
        DocSet::Dense(found)
    }

    pub(super) fn save(&self, doc_id: u32, out: &mut ChunkEncoder) {
        out.slice(&self.values_of(doc_id).collect::<SmallVec<f64, 4>>());
    }

    pub(super) fn load(&mut self, doc_id: u32, input: &mut ChunkDecoder<'_>) -> Option<()> {
        let mut numbers = input.slice()?;
        if numbers.len() == 1 && self.first.len() == doc_id as usize {
            self.first.push(numbers.next()?);
            self.value_count += 1;
        } else {
            self.set(doc_id, &numbers.collect::<SmallVec<f64, 4>>());
        }
        Some(())
    }

    /// Its approximate memory.
    pub(super) fn bytes(&self) -> usize {
        self.value_count * size_of::<f64>() + self.rest.len() * MULTI_VALUE_BYTES
    }

    pub(super) fn free_batch(&mut self, count: usize) -> bool {
        (0..count).map_while(|_| self.rest.pop_first()).for_each(drop);
        !self.rest.is_empty()
    }
}

impl NumericIndex {
    pub(super) fn set(&mut self, doc_id: u32, numbers: &[f64]) {
        for old in self.column.values_of(doc_id) {
            self.ordered.remove(&OrderedValue::new(old, doc_id));
        }
        self.ordered.extend(numbers.iter().map(|number| OrderedValue::new(*number, doc_id)));
        self.column.set(doc_id, numbers);
    }

    /// Builds the tree from the column, after that was loaded.
    pub(super) fn sort(&mut self) {
        let of_document = |doc_id| {
            self.column.values_of(doc_id).map(move |number| OrderedValue::new(number, doc_id))
        };
        let mut values = Vec::with_capacity(self.column.value_count);
        (0..self.column.first.len() as u32)
            .flat_map(of_document)
            .for_each(|value| values.push(value));
        // Faster than the stable sort of `collect`, which then finds them in order.
        values
            .sort_unstable_by_key(|value| u128::from(value.bits) << 32 | u128::from(value.doc_id));
        self.ordered = values.into_iter().collect();
    }

    /// The number of values of all documents.
    pub(super) fn len(&self) -> usize {
        self.column.value_count
    }

    /// The documents with a value in an inclusive range, once for each such value.
    pub(crate) fn docs_in_range(&self, [low, high]: [f64; 2]) -> impl Iterator<Item = u32> {
        let range = || OrderedValue::new(low, 0)..=OrderedValue::new(high, u32::MAX);
        let values = (low <= high).then(|| self.ordered.range(range()));
        values.into_iter().flatten().map(|value| value.doc_id)
    }

    /// Its approximate memory.
    pub(super) fn bytes(&self) -> usize {
        self.ordered.len() * ORDERED_BYTES + self.column.bytes()
    }

    pub(super) fn free_batch(&mut self, count: usize) -> bool {
        (0..count).map_while(|_| self.ordered.pop_first()).for_each(drop);
        self.column.free_batch(count) || !self.ordered.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_ranges_find_their_documents() {
        // Includes negative numbers and a second value. The tree and the scan agree.
        let mut numbers = NumericIndex::default();
        for (doc_id, values) in
            [(1, &[-5.0][..]), (2, &[0.0]), (3, &[-9.0, 7.5]), (70, &[f64::INFINITY])]
        {
            numbers.set(doc_id, values);
        }
        for (range, expected) in
            [([-5.0, -0.0], &[1, 2][..]), ([1.0, f64::INFINITY], &[3, 70]), ([2.0, 1.0], &[])]
        {
            assert_eq!(numbers.docs_in_range(range).collect::<Vec<_>>(), expected);
            assert_eq!(numbers.column.scan(range).iter_from(0).collect::<Vec<_>>(), expected);
        }
    }
}
