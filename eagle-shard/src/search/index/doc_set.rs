//! Sets of doc IDs (the numbers of documents within one index). Doc IDs are dense, so a large set
//! is a plain bitmap, and a small one a sorted list. Queries combine and count them 64 documents at
//! a time.

use std::ops::Range;

use roaring::RoaringBitmap;

/// A set becomes a bitmap once it has more than one in this many doc IDs. From there on, clearing
/// and scanning the bitmap is cheaper than sorting the list.
const SPARSE_RATIO: usize = 256;

/// A bit for each doc ID.
#[derive(Clone, Debug, Default)]
pub(crate) struct DocBitmap {
    words: Vec<u64>,
}

/// A set of doc IDs.
#[derive(Clone, Debug)]
pub(crate) enum DocSet {
    /// Sorted, without duplicates.
    Sparse(Vec<u32>),
    Dense(DocBitmap),
}

/// Collects doc IDs in any order, in time proportional to their number.
#[derive(Clone, Debug, Default)]
pub(crate) struct DocSetBuilder {
    /// The number of doc IDs in use.
    doc_ids: usize,
    list: Vec<u32>,
    /// Replaces the list once that is too long.
    bitmap: Option<DocBitmap>,
}

/// The doc IDs of the set bits of a word whose lowest bit stands for `base`.
#[inline]
pub(crate) fn set_bits(base: u32, mut word: u64) -> impl Iterator<Item = u32> + Clone {
    std::iter::from_fn(move || {
        (word != 0).then(|| {
            let bit = word.trailing_zeros();
            word &= word - 1;
            base + bit
        })
    })
}

impl DocBitmap {
    pub(crate) fn from_words(words: Vec<u64>) -> Self {
        Self { words }
    }

    #[inline]
    pub(crate) fn contains(&self, doc_id: u32) -> bool {
        self.words.get(doc_id as usize / 64).is_some_and(|word| word >> (doc_id % 64) & 1 == 1)
    }

    /// The words that hold the bits of these doc IDs.
    #[inline]
    pub(crate) fn words_mut(&mut self, first: u32, last: u32) -> &mut [u64] {
        let end = last as usize / 64 + 1;
        if end > self.words.len() {
            self.words.resize(end, 0);
        }
        &mut self.words[first as usize / 64..end]
    }

    #[inline]
    pub(crate) fn insert(&mut self, doc_id: u32) {
        self.words_mut(doc_id, doc_id)[0] |= 1 << (doc_id % 64);
    }

    pub(crate) fn remove(&mut self, doc_id: u32) {
        if let Some(word) = self.words.get_mut(doc_id as usize / 64) {
            *word &= !(1 << (doc_id % 64));
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = u32> {
        (0_u32..).zip(&self.words).flat_map(|(at, word)| set_bits(at * 64, *word))
    }

    fn count_in(&self, range: Range<u32>) -> u64 {
        let (start, end) = (range.start as usize, (range.end as usize).min(self.words.len() * 64));
        if start >= end {
            return 0;
        }
        let words = &self.words[start / 64..end.div_ceil(64)];
        let all: u64 = words.iter().map(|word| u64::from(word.count_ones())).sum();
        let before = words[0] & !(u64::MAX << (start % 64));
        let after = words[words.len() - 1] >> ((end - 1) % 64) >> 1;
        all - u64::from(before.count_ones() + after.count_ones())
    }
}

impl Default for DocSet {
    fn default() -> Self {
        Self::Sparse(Vec::new())
    }
}

impl FromIterator<u32> for DocSet {
    fn from_iter<I: IntoIterator<Item = u32>>(doc_ids: I) -> Self {
        DocSetBuilder { list: doc_ids.into_iter().collect(), ..DocSetBuilder::default() }.build()
    }
}

impl DocSet {
    #[inline]
    pub(crate) fn contains(&self, doc_id: u32) -> bool {
        match self {
            Self::Sparse(list) => list.binary_search(&doc_id).is_ok(),
            Self::Dense(bitmap) => bitmap.contains(doc_id),
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.count_in(0..u32::MAX)
    }

    /// The number of doc IDs in a range.
    pub(crate) fn count_in(&self, range: Range<u32>) -> u64 {
        match self {
            Self::Sparse(list) => {
                let rank = |bound: u32| list.partition_point(|doc_id| *doc_id < bound);
                rank(range.end).saturating_sub(rank(range.start)) as u64
            }
            Self::Dense(bitmap) => bitmap.count_in(range),
        }
    }

    /// The first doc IDs from `from` on that share a word: its first doc ID, and its bits.
    #[inline]
    pub(crate) fn next_word(&self, from: u32) -> Option<(u32, u64)> {
        match self {
            Self::Sparse(list) => {
                let rest = &list[list.partition_point(|doc_id| *doc_id < from)..];
                let base = rest.first()? & !63;
                let in_word = rest.iter().take_while(|doc_id| **doc_id - base < 64);
                Some((base, in_word.fold(0, |word, doc_id| word | 1 << (doc_id - base))))
            }
            Self::Dense(bitmap) => {
                let mut at = from as usize / 64;
                let mut word = bitmap.words.get(at)? & u64::MAX << (from % 64);
                while word == 0 {
                    at += 1;
                    word = *bitmap.words.get(at)?;
                }
                Some((at as u32 * 64, word))
            }
        }
    }

    /// The first doc ID from `from` on.
    pub(crate) fn next_from(&self, from: u32) -> Option<u32> {
        self.next_word(from).map(|(base, word)| base + word.trailing_zeros())
    }

    /// The doc IDs from `from` on, in order.
    #[inline]
    pub(crate) fn iter_from(&self, from: u32) -> impl Iterator<Item = u32> {
        let next = |(base, _): &(u32, u64)| self.next_word(base.checked_add(64)?);
        let words = std::iter::successors(self.next_word(from), next);
        words.flat_map(|(base, word)| set_bits(base, word))
    }

    pub(crate) fn retain(&mut self, mut keeps: impl FnMut(u32) -> bool) {
        match self {
            Self::Sparse(list) => list.retain(|doc_id| keeps(*doc_id)),
            Self::Dense(bitmap) => {
                for (at, word) in (0_u32..).zip(&mut bitmap.words) {
                    let bit = |doc_id| u64::from(keeps(doc_id)) << (doc_id % 64);
                    *word = set_bits(at * 64, *word).map(bit).fold(0, |all, bit| all | bit);
                }
            }
        }
    }

    pub(crate) fn intersect(&mut self, mut other: Self) {
        match (&mut *self, &other) {
            (Self::Dense(_), Self::Dense(bitmap)) => self.intersect_bitmap(bitmap),
            (Self::Sparse(_), _) => self.retain(|doc_id| other.contains(doc_id)),
            (Self::Dense(bitmap), Self::Sparse(_)) => {
                other.intersect_bitmap(bitmap);
                *self = other;
            }
        }
    }

    pub(crate) fn intersect_bitmap(&mut self, other: &DocBitmap) {
        let Self::Dense(bitmap) = self else { return self.retain(|doc_id| other.contains(doc_id)) };
        bitmap.words.truncate(other.words.len());
        bitmap.words.iter_mut().zip(&other.words).for_each(|(word, other)| *word &= other);
    }

    pub(crate) fn subtract(&mut self, other: &Self) {
        match (&mut *self, other) {
            (_, Self::Dense(other)) => self.subtract_bitmap(other),
            (Self::Dense(bitmap), Self::Sparse(list)) => {
                list.iter().for_each(|doc_id| bitmap.remove(*doc_id));
            }
            (Self::Sparse(_), _) => self.retain(|doc_id| !other.contains(doc_id)),
        }
    }

    pub(crate) fn subtract_bitmap(&mut self, other: &DocBitmap) {
        let Self::Dense(bitmap) = self else {
            return self.retain(|doc_id| !other.contains(doc_id));
        };
        bitmap.words.iter_mut().zip(&other.words).for_each(|(word, other)| *word &= !other);
    }

    pub(crate) fn to_roaring(&self) -> RoaringBitmap {
        match self {
            Self::Sparse(list) => list.iter().collect(),
            Self::Dense(bitmap) => {
                let bytes: Vec<u8> =
                    bitmap.words.iter().flat_map(|word| word.to_le_bytes()).collect();
                RoaringBitmap::from_lsb0_bytes(0, &bytes)
            }
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Sparse(list) => size_of_val(&list[..]),
            Self::Dense(bitmap) => size_of_val(&bitmap.words[..]),
        }
    }
}

impl DocSetBuilder {
    /// A builder for an index that uses this many doc IDs.
    pub(crate) fn new(doc_ids: usize) -> Self {
        Self { doc_ids, ..Self::default() }
    }

    /// Prepares for `count` more doc IDs. Returns the bitmap if the set is one now.
    #[inline]
    pub(crate) fn reserve(&mut self, count: usize) -> Option<&mut DocBitmap> {
        if self.bitmap.is_none() && self.list.len() + count > 8 + self.doc_ids / SPARSE_RATIO {
            let mut bitmap = DocBitmap { words: vec![0; self.doc_ids.div_ceil(64)] };
            std::mem::take(&mut self.list).into_iter().for_each(|doc_id| bitmap.insert(doc_id));
            self.bitmap = Some(bitmap);
        }
        self.bitmap.as_mut()
    }

    #[inline]
    pub(crate) fn insert(&mut self, doc_id: u32) {
        match self.reserve(1) {
            Some(bitmap) => bitmap.insert(doc_id),
            None => self.list.push(doc_id),
        }
    }

    pub(crate) fn insert_all(&mut self, set: &DocSet) {
        match set {
            DocSet::Sparse(list) => list.iter().for_each(|doc_id| self.insert(*doc_id)),
            DocSet::Dense(other) => {
                let Some(bitmap) = self.reserve(usize::MAX / 2) else { return };
                bitmap.words.resize(bitmap.words.len().max(other.words.len()), 0);
                bitmap.words.iter_mut().zip(&other.words).for_each(|(word, other)| *word |= other);
            }
        }
    }

    pub(crate) fn build(mut self) -> DocSet {
        if let Some(bitmap) = self.bitmap {
            return DocSet::Dense(bitmap);
        }
        self.list.sort_unstable();
        self.list.dedup();
        DocSet::Sparse(self.list)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn sets_agree_with_a_model() {
        // All operations, on each combination of lists and bitmaps of different lengths.
        let mut rng = fastrand::Rng::with_seed(1);
        let random = |rng: &mut fastrand::Rng| {
            let (mut builder, mut model) = (DocSetBuilder::new(rng.usize(..300)), BTreeSet::new());
            let (count, end) = (if rng.bool() { rng.usize(..8) } else { 200 }, rng.u32(1..400));
            for doc_id in std::iter::repeat_with(|| rng.u32(..end)).take(count) {
                builder.insert(doc_id);
                model.insert(doc_id);
            }
            (builder.build(), model)
        };
        for round in 0..600 {
            let ((mut set, model), (other, other_model)) = (random(&mut rng), random(&mut rng));
            let expected = match round % 3 {
                0 => {
                    set.intersect(other);
                    &model & &other_model
                }
                1 => {
                    set.subtract(&other);
                    &model - &other_model
                }
                _ => {
                    let mut builder = DocSetBuilder::new(100);
                    [set, other].iter().for_each(|part| builder.insert_all(part));
                    set = builder.build();
                    &model | &other_model
                }
            };
            let (start, len) = (rng.u32(..450), rng.u32(..200));
            let count = expected.range(start..start + len).count() as u64;
            assert_eq!(set.count_in(start..start + len), count);
            assert!(set.iter_from(start).eq(expected.range(start..).copied()));
            assert!(set.to_roaring().iter().eq(expected.iter().copied()));
        }
    }
}
