//! Collects the best matches of a search on one shard.
//!
//! Hits are appended to a list, which is cut to the best whenever it has grown by half. The worst
//! one that remains is the threshold for all later documents.
//!
//! A document is identified by its *doc ID*. A *word* is a 64-bit mask of the doc IDs from `base`
//! on. Of two equal hits, the one that was indexed first wins, and then the lower key. A
//! descending sort reverses that.

use std::cmp::Ordering;

use super::shard_search::{HitRank, RankOrder};
use crate::search::{
    aggregate::row_value::RowValue,
    index::{DocumentIndex, doc_set::set_bits},
    query::matcher::ScoreCollector,
};

/// The cost of comparing two hits, in work units (comparisons of numbers).
const COMPARE_WORK: usize = 4;
/// Up to this limit, the list never has to grow.
const RESERVED_HITS_MAX: usize = 10;

/// A matching document.
#[derive(Clone, Debug)]
pub(super) struct SearchHit {
    pub(super) document: u32,
    pub(super) rank: HitRank,
    /// The length of the document when it was ranked.
    doc_len: u32,
}

/// The best hits so far.
#[derive(Debug)]
pub(super) struct TopHits {
    pub(super) hits: Vec<SearchHit>,
    limit: usize,
    order: RankOrder,
    /// At least `limit` hits are as good as this one.
    worst: Option<SearchHit>,
    /// The count and total bytes of the text sort keys so far.
    sort_key_totals: (usize, usize),
}

/// Offers scored documents of an index to [`TopHits`].
pub(super) struct ScoredHits<'a> {
    pub(super) top: &'a mut TopHits,
    pub(super) index: &'a DocumentIndex,
    /// Another shard has enough results with at least this score.
    pub(super) floor: f64,
}

impl SearchHit {
    pub(super) fn new(document: u32, rank: HitRank, index: &DocumentIndex) -> Self {
        Self { document, rank, doc_len: index.docs.doc_len(document) }
    }

    fn compare(&self, other: &Self, order: RankOrder, index: &DocumentIndex) -> Ordering {
        let by_key = || order.of_tie(index.key(self.document).cmp(&index.key(other.document)));
        self.rank.compare(&other.rank, order).then_with(by_key)
    }
}

/// The bits of a word of doc IDs for which `keeps` holds.
#[inline]
fn filter_word(base: u32, word: u64, keeps: impl Fn(u32) -> bool) -> u64 {
    set_bits(base, word).fold(0, |kept, doc_id| kept | u64::from(keeps(doc_id)) << (doc_id - base))
}

impl TopHits {
    pub(super) fn new(limit: usize, order: RankOrder) -> Self {
        Self {
            hits: Vec::with_capacity(limit.min(RESERVED_HITS_MAX) * 3 / 2),
            limit,
            order,
            worst: None,
            sort_key_totals: (0, 0),
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// In a search by distance, a document beyond this one is not among the best.
    pub(super) fn distance_max(&self) -> f64 {
        self.worst.as_ref().map_or(f64::INFINITY, |worst| worst.rank.distance)
    }

    /// Keeps a hit if it may be among the best. Returns the work done.
    pub(super) fn offer(&mut self, hit: SearchHit, index: &DocumentIndex) -> usize {
        let is_worse = |worst: &SearchHit| hit.compare(worst, self.order, index).is_gt();
        if self.limit == 0 || self.worst.as_ref().is_some_and(is_worse) {
            return COMPARE_WORK;
        }
        if let RowValue::Text(text) = &hit.rank.sort_key {
            let (count, bytes) = self.sort_key_totals;
            self.sort_key_totals = (count + 1, bytes + text.len());
        }
        self.hits.push(hit);
        let (len, slack) = (self.hits.len(), if self.worst.is_some() { self.limit / 2 } else { 0 });
        if len < self.limit.saturating_add(slack) {
            return COMPARE_WORK;
        }
        let compare = |one: &SearchHit, other: &SearchHit| one.compare(other, self.order, index);
        self.worst = Some(self.hits.select_nth_unstable_by(self.limit - 1, compare).1.clone());
        self.hits.truncate(self.limit);
        3 * COMPARE_WORK * len
    }

    /// Keeps the best hits only, and sorts them with the best last.
    pub(super) fn finish(&mut self, index: &DocumentIndex) {
        self.hits.sort_unstable_by(|one, other| other.compare(one, self.order, index));
        self.hits.drain(..self.hits.len().saturating_sub(self.limit));
    }

    /// The documents of a word that may be among the best, if all have the same score.
    #[inline]
    pub(super) fn filter_by_age(&self, base: u32, word: u64, index: &DocumentIndex) -> u64 {
        let Some(worst) = &self.worst else { return word };
        let (docs, newest) = (&index.docs, worst.rank.indexed_at_ms);
        if docs.oldest_ms_around(base) > newest {
            return 0;
        }
        let worst_key = index.key(worst.document);
        filter_word(base, word, |doc_id| match docs.indexed_at_ms(doc_id).cmp(&newest) {
            Ordering::Equal => index.key(doc_id) <= worst_key,
            order => order.is_lt(),
        })
    }

    /// The documents of a word that may be among the best, if the shorter have higher scores.
    #[inline]
    pub(super) fn filter_by_length(&self, base: u32, word: u64, index: &DocumentIndex) -> u64 {
        let Some(worst) = &self.worst else { return word };
        let doc_len = |doc_id| index.docs.doc_len(doc_id);
        let shortest = index.docs.shortest_len_from(base);
        if shortest > worst.doc_len {
            return 0;
        }
        let shorter = match shortest < worst.doc_len {
            true => filter_word(base, word, |doc_id| doc_len(doc_id) < worst.doc_len),
            false => 0,
        };
        let older = self.filter_by_age(base, word, index);
        shorter | filter_word(base, older, |doc_id| doc_len(doc_id) == worst.doc_len)
    }

    /// The documents of a word that may be among the best by the sort key of the field at position
    /// `at` in the schema.
    #[inline]
    pub(super) fn filter_by_column(
        &self,
        (base, word): (u32, u64),
        at: usize,
        index: &DocumentIndex,
    ) -> u64 {
        let (Some(worst), RankOrder::Field { is_descending }) = (&self.worst, self.order) else {
            return word;
        };
        let keeps = |order: Option<Ordering>, doc_id: u32| match order {
            Some(Ordering::Equal) => self
                .order
                .of_tie(index.docs.indexed_at_ms(doc_id).cmp(&worst.rank.indexed_at_ms))
                .is_le(),
            Some(order) => order.is_gt() == is_descending,
            // Documents without a value come last.
            None => false,
        };
        match (&worst.rank.sort_key, index.number_column(at)) {
            (RowValue::Number(bound), Some(column)) => filter_word(base, word, |doc_id| {
                keeps(column.get(doc_id as usize).and_then(|own| own.partial_cmp(bound)), doc_id)
            }),
            (RowValue::Text(bound), None) if index.has_sort_texts(at) => {
                filter_word(base, word, |doc_id| {
                    keeps(index.sort_text(at, doc_id).map(|own| own.cmp(bound)), doc_id)
                })
            }
            _ => word,
        }
    }

    /// Its approximate memory.
    pub(super) fn bytes(&self) -> usize {
        let (count, bytes) = self.sort_key_totals;
        self.hits.capacity() * size_of::<SearchHit>() + self.hits.len() * (bytes / count.max(1))
    }
}

impl ScoreCollector for ScoredHits<'_> {
    #[inline]
    fn threshold(&self) -> f64 {
        self.top.worst.as_ref().map_or(self.floor, |worst| worst.rank.score)
    }

    #[inline]
    fn collect(&mut self, document: u32, score: f64) -> usize {
        if score < self.floor {
            return 1;
        }
        let indexed_at_ms = self.index.docs.indexed_at_ms(document);
        let rank = HitRank { score, indexed_at_ms, ..HitRank::default() };
        self.top.offer(SearchHit::new(document, rank, self.index), self.index)
    }
}
