//! Finds the matches that may be among the best, and scores only those: block-max MaxScore (Turtle
//! and Flood, 1995; Ding and Suel, 2011).
//!
//! A score is at most a constant plus a weighted sum over the query's terms and tags. Doc IDs are
//! processed in windows, in which the blocks of each term bound what it can add.
//!
//! ```text
//!  terms by falling bound:   essential            │  the others together stay below the threshold
//!                            read their postings  │  only add to the documents found so far
//! ```
//!
//! A heap of the terms' next documents gives those that occur in a window, so a long union takes
//! time in proportion to its postings. Bounds only decide what is skipped: all scores come from
//! [`DocScorer`].
//!
//! A *block* is up to 128 postings of a term, with an `ImpactBound`: their highest frequency and
//! their least document length per occurrence. `FREQ_SATURATED` stands for any frequency from 255
//! on. A document's *own score* comes from `SCORE_FIELD`, and multiplies the sum.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, binary_heap::PeekMut},
    ops::Range,
    sync::atomic::{AtomicU64, Ordering},
};

use smallvec::SmallVec;

use super::{
    MatchKind, MatchNode, QueryMatcher, ScorerKind, TermKey,
    scoring::{DocScorer, K1, K1_PLUS_1},
};
use crate::search::{
    index::{
        DocumentIndex,
        doc_set::DocSet,
        posting_block::{FREQ_SATURATED, ImpactBound, Posting},
        posting_list::PostingList,
    },
    query::term_expansion::{TermSource, inverted_index},
};

/// The first window is small, because nothing can be skipped until there are enough results.
const WINDOW_MIN: u32 = 128;
const WINDOW_MAX: u32 = if cfg!(test) { 512 } else { 4096 };
/// The first window is sized for about this many matches.
const FIRST_WINDOW_MATCHES: u64 = 32;
/// Up to this many matches are all handled in one window.
const FEW_MATCHES_MAX: usize = if cfg!(test) { 8 } else { 256 };
/// Within these bounds, a weight neither hides nor overflows a difference between two lengths.
const MODERATE_WEIGHTS: Range<f64> = 1e-30..1e30;
/// Bounds are computed in another order than scores. This is more than the rounding errors.
const RELATIVE_ERROR: f64 = 1e-9;
/// Up to this many terms, a document's frequencies are collected for the scorer.
const COLLECTED_TERMS_MAX: usize = 8;
/// Looking up a document in a posting list takes as long as reading this many postings.
const POSTINGS_PER_LOOKUP: usize = 12;
/// The cost of considering a term in a window, in work units (comparisons of numbers).
const TERM_WORK: usize = 60;

/// Keeps the best documents.
pub(crate) trait ScoreCollector {
    /// The score below which a document is not wanted.
    fn threshold(&self) -> f64;

    /// Offers a document. Returns the work done, in work units.
    fn collect(&mut self, doc_id: u32, score: f64) -> usize;
}

/// A score that enough results of a search reach on some shard of this node. Its other shards then
/// skip all lower scores. That saves work, and changes no result.
#[derive(Debug, Default)]
pub(crate) struct SharedScoreFloor(AtomicU64);

impl Clone for SharedScoreFloor {
    /// A copy of a request is another search.
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl SharedScoreFloor {
    pub(crate) fn get(&self) -> f64 {
        match self.0.load(Ordering::Relaxed) {
            0 => f64::NEG_INFINITY,
            bits => f64::from_bits(bits),
        }
    }

    pub(crate) fn raise(&self, score: f64) {
        // The bits of positive numbers have the same order.
        if score > 0.0 {
            self.0.fetch_max(score.to_bits(), Ordering::Relaxed);
        }
    }
}

/// How the best matches by score are found.
#[derive(Debug)]
pub(crate) enum ScorePlan {
    /// All matches have the same score.
    Constant,
    /// Shorter documents have higher scores, and those of equal length have equal ones.
    ByLength,
    Pruned(Box<ScorePruner>),
    /// There is no bound, for example because of a negative weight.
    Exhaustive,
}

/// The state of a search for the best matches.
#[derive(Debug)]
pub(crate) struct ScorePruner {
    /// Terms, each with its weight in the sum.
    terms: Vec<(TermKey, f64)>,
    /// The constant in the sum.
    base: f64,
    impact: ImpactFunction,
    doc_score_max: f64,
    /// The next doc ID of each term, with its position in `terms`.
    upcoming: BinaryHeap<Reverse<(u32, u32)>>,
    window_len: u32,
    active: Vec<ActiveTerm>,
    accumulators: ScoreAccumulators,
    /// The last score that depended on nothing else, since many documents may tie.
    last_score: Option<(ScoreInputs, f64)>,
}

/// The term frequencies of a document, its length, and the bits of its own score.
type ScoreInputs = ([u8; COLLECTED_TERMS_MAX], u32, u64);

/// Bounds what a term of weight 1 adds to a score.
#[derive(Clone, Copy, Debug)]
enum ImpactFunction {
    /// `freq / (freq + constant + per_token * len)`
    Saturating { constant: f64, per_token: f64 },
    /// `freq`
    Linear,
}

/// A term that occurs in the current window.
#[derive(Clone, Copy, Debug)]
struct ActiveTerm {
    /// Its position among the terms.
    at: usize,
    bound: f64,
    /// The base, plus the bounds of the terms after it.
    rest: f64,
}

/// The documents of a window that may still reach the threshold.
#[derive(Debug, Default)]
struct ScoreAccumulators {
    window_start: u32,
    list: Vec<ScoreAccumulator>,
    /// For each doc ID of the window: 1 + its position in the list, or 0. A window of few matches
    /// has none, and its list is sorted instead.
    slots: Vec<u16>,
}

/// The partial score of a document.
#[derive(Clone, Copy, Debug)]
struct ScoreAccumulator {
    doc_id: u32,
    /// The sum of the terms so far.
    sum: f64,
    freqs: [u8; COLLECTED_TERMS_MAX],
}

/// The sum that bounds the score of a query.
#[derive(Default)]
struct LinearBound {
    terms: Vec<(TermKey, f64)>,
    base: f64,
    /// Some matches get only a part of the base.
    has_variable_base: bool,
}

impl ImpactFunction {
    #[inline]
    fn of_posting(self, freq: u8, len: u32) -> f64 {
        let count = f64::from(freq);
        match self {
            _ if freq == FREQ_SATURATED => self.of_saturated(),
            Self::Saturating { constant, per_token } => {
                count / (count + constant + per_token * f64::from(len))
            }
            Self::Linear => count,
        }
    }

    #[inline]
    fn of_block(self, bound: ImpactBound) -> f64 {
        let count = f64::from(bound.freq_max);
        match self {
            _ if bound.freq_max == FREQ_SATURATED => self.of_saturated(),
            Self::Saturating { constant, per_token } => {
                count / (count + constant + per_token * f64::from(bound.len_per_freq_min) * count)
            }
            Self::Linear => count,
        }
    }

    fn of_saturated(self) -> f64 {
        if matches!(self, Self::Linear) { f64::INFINITY } else { 1.0 }
    }
}

fn postings(index: &DocumentIndex, (source, term_id): TermKey) -> &PostingList {
    inverted_index(index, source).expect("the ID is from this inverted index").postings(term_id)
}

fn is_usable(factor: f64) -> bool {
    factor.is_finite() && factor.is_sign_positive()
}

impl LinearBound {
    fn add_terms(&mut self, source: TermSource, terms: &[(u32, f64)], weight: f64) -> Option<()> {
        let weighted = terms.iter().map(|(term_id, idf)| ((source, *term_id), weight * idf));
        self.terms.extend(weighted.clone().filter(|(_, weight)| *weight > 0.0));
        weighted.map(|(_, weight)| weight).all(is_usable).then_some(())
    }

    /// Adds a clause. `None` if there is no such bound.
    fn add(&mut self, node: &MatchNode, weight: f64, matcher: &QueryMatcher) -> Option<()> {
        let weight = Some(weight * node.weight).filter(|weight| is_usable(*weight))?;
        match &node.kind {
            MatchKind::Terms(set) => self.add_terms(None, &set.terms, weight)?,
            MatchKind::Phrase(parts) => {
                parts.iter().try_for_each(|set| self.add_terms(None, &set.terms, weight))?;
            }
            MatchKind::Tags(at, tags) => {
                self.add_terms(Some(*at), &tags.weighted_literals, weight)?;
                self.add_terms(Some(*at), &tags.weighted_expansions, weight)?;
            }
            MatchKind::Not(_) | MatchKind::Nothing => {}
            MatchKind::And(..) | MatchKind::Or(_) | MatchKind::Optional(_) => {
                let base = self.base;
                node.kind.children().iter().try_for_each(|node| self.add(node, weight, matcher))?;
                self.has_variable_base |=
                    self.base > base && !matches!(node.kind, MatchKind::And(..));
            }
            MatchKind::All => {
                // An empty document has the highest score.
                self.base += weight * matcher.term_score(1.0, 1.0, 0);
                self.has_variable_base |= weight > 0.0 && matcher.normalizes_by_length();
            }
            _ => self.base += weight * matcher.filter_score(),
        }
        Some(())
    }
}

/// The sum of the weighted IDFs in a clause, if all its matches have each of its terms once. That
/// holds for `*` and for single tags.
fn common_weight(node: &MatchNode) -> Option<f64> {
    let children = || node.kind.children().iter().map(common_weight).sum::<Option<f64>>();
    let weight = match &node.kind {
        MatchKind::All => 1.0,
        MatchKind::Terms(_) | MatchKind::Phrase(_) => return None,
        MatchKind::Tags(_, tags) => {
            let weighted = tags.weighted_literals.iter().chain(&tags.weighted_expansions);
            let sum: f64 = weighted.map(|(_, idf)| idf).sum();
            Some(sum).filter(|sum| *sum == 0.0 || tags.ids.len() == 1)?
        }
        MatchKind::And(..) => children()?,
        MatchKind::Or(_) | MatchKind::Optional(_) => children().filter(|sum| *sum == 0.0)?,
        _ => 0.0,
    };
    Some(node.weight * weight).filter(|weight| *weight == 0.0 || MODERATE_WEIGHTS.contains(weight))
}

impl QueryMatcher {
    /// Plans the search for the best matches from doc ID `from` on.
    pub(crate) fn score_plan(&self, index: &DocumentIndex, from: u32) -> ScorePlan {
        let [doc_score_min, doc_score_max] = match self.scorer {
            ScorerKind::DisMax => [1.0; 2],
            _ => index.docs.score_range(),
        };
        let has_equal_doc_scores = doc_score_min.to_bits() == doc_score_max.to_bits();
        let mut bound = LinearBound::default();
        if self.scorer == ScorerKind::DocScore {
            return if has_equal_doc_scores { ScorePlan::Constant } else { ScorePlan::Exhaustive };
        }
        // `tanh` may round the scores of different lengths to the same number.
        if self.normalizes_by_length()
            && self.scorer != ScorerKind::Bm25Tanh
            && has_equal_doc_scores
            && MODERATE_WEIGHTS.contains(&doc_score_max)
            && common_weight(&self.root).is_some_and(|weight| weight > 0.0)
        {
            return ScorePlan::ByLength;
        }
        if bound.add(&self.root, 1.0, self).is_none() {
            return ScorePlan::Exhaustive;
        }
        let LinearBound { mut terms, base, has_variable_base } = bound;
        let is_normalized = self.scorer.is_tf_idf();
        let has_positive_doc_scores = doc_score_min.is_sign_positive() && doc_score_max.is_normal();
        if terms.is_empty() || !has_positive_doc_scores {
            let is_constant = match base == 0.0 {
                true => has_equal_doc_scores || has_positive_doc_scores,
                false => has_equal_doc_scores && !has_variable_base && !is_normalized,
            };
            let is_constant = is_constant && terms.is_empty();
            return if is_constant { ScorePlan::Constant } else { ScorePlan::Exhaustive };
        }
        let (scale, impact) = self.impact_function();
        terms.sort_by_key(|(key, _)| *key);
        let runs = terms.chunk_by(|one, next| one.0 == next.0);
        let sum = |run: &[(TermKey, f64)]| run.iter().map(|(_, weight)| weight).sum::<f64>();
        let terms: Vec<(TermKey, f64)> = runs.map(|run| (run[0].0, scale * sum(run))).collect();
        let upcoming = (0..).zip(&terms).filter_map(|(at, (key, _))| {
            Some(Reverse((postings(index, *key).next_from(from)?, at)))
        });
        let window_len =
            FIRST_WINDOW_MATCHES * index.doc_ids_used() as u64 / self.root.estimate.max(1);
        ScorePlan::Pruned(Box::new(ScorePruner {
            upcoming: upcoming.collect(),
            terms,
            base,
            impact,
            doc_score_max,
            window_len: window_len.clamp(WINDOW_MIN.into(), WINDOW_MAX.into()) as u32,
            active: Vec::new(),
            accumulators: ScoreAccumulators::default(),
            last_score: None,
        }))
    }

    /// Whether the score of a term falls with the length of its document.
    fn normalizes_by_length(&self) -> bool {
        self.scorer.is_standard_bm25() && self.avg_doc_len > 0.0
    }

    /// A factor and a function whose product with the IDF bounds the score of a term.
    fn impact_function(&self) -> (f64, ImpactFunction) {
        let saturating = |constant, per_token| ImpactFunction::Saturating { constant, per_token };
        match self.scorer {
            ScorerKind::Bm25Std | ScorerKind::Bm25Tanh | ScorerKind::Bm25Norm => {
                match self.avg_doc_len > 0.0 {
                    true => (K1_PLUS_1, saturating(0.25 * K1, 0.75 * K1 / self.avg_doc_len)),
                    false => (K1_PLUS_1, saturating(K1, 0.0)),
                }
            }
            ScorerKind::Bm25 => (1.0, saturating(K1 * (0.5 + 0.5 * self.avg_doc_len), 0.0)),
            _ => (1.0, ImpactFunction::Linear),
        }
    }
}

impl ScoreAccumulators {
    fn reset(&mut self, window: &Range<u32>) {
        self.retain(|_| false);
        self.window_start = window.start;
        let has_slots = window.len() <= WINDOW_MAX as usize;
        self.slots.resize(if has_slots { self.slots.len().max(window.len()) } else { 0 }, 0);
    }

    #[inline]
    fn get_mut(&mut self, doc_id: u32) -> Option<&mut ScoreAccumulator> {
        let at = match self.slots.get((doc_id - self.window_start) as usize) {
            Some(slot) => usize::from(*slot).wrapping_sub(1),
            None => self.list.binary_search_by_key(&doc_id, |document| document.doc_id).ok()?,
        };
        self.list.get_mut(at)
    }

    #[inline]
    fn set_slot(&mut self, doc_id: u32, value: usize) {
        if let Some(slot) = self.slots.get_mut((doc_id - self.window_start) as usize) {
            *slot = value as u16;
        }
    }

    #[inline]
    fn push(&mut self, document: ScoreAccumulator) {
        self.list.push(document);
        self.set_slot(document.doc_id, self.list.len());
    }

    fn retain(&mut self, keeps: impl Fn(&ScoreAccumulator) -> bool) {
        let mut len = 0;
        // Without branches, since the test is unpredictable.
        for at in 0..self.list.len() {
            let document = self.list[at];
            let is_kept = usize::from(keeps(&document));
            self.list[len] = document;
            len += is_kept;
            self.set_slot(document.doc_id, len * is_kept);
        }
        self.list.truncate(len);
    }
}

impl ScoreAccumulator {
    fn new(doc_id: u32) -> Self {
        Self { doc_id, sum: 0.0, freqs: [0; COLLECTED_TERMS_MAX] }
    }

    #[inline]
    fn add(&mut self, at: usize, freq: u8, score: f64) {
        self.sum += score;
        self.freqs[at % COLLECTED_TERMS_MAX] = freq;
    }
}

impl ScorePruner {
    /// Offers the matches of one window from doc ID `from` on, as far as `budget` suffices. Returns
    /// the first doc ID that remains, and the work done.
    pub(crate) fn advance(
        &mut self,
        (matcher, index): (&QueryMatcher, &DocumentIndex),
        matches: &DocSet,
        from: u32,
        budget: usize,
        collector: &mut impl ScoreCollector,
    ) -> (u32, usize) {
        let mut floor = self.floor(matcher, collector);
        let next_posting = self.upcoming.peek().map_or(u32::MAX, |Reverse((doc_id, _))| *doc_id);
        let from = if self.base >= floor { from } else { from.max(next_posting) };
        let Some(start) = matches.next_from(from) else { return (u32::MAX, 1) };
        let is_last = matches!(matches, DocSet::Sparse(list) if list.len() <= FEW_MATCHES_MAX);
        let mut window =
            start..if is_last { u32::MAX } else { start.saturating_add(self.window_len) };
        self.window_len = WINDOW_MAX.min(2 * self.window_len);
        self.activate_terms(index, &window);
        let mut work = TERM_WORK * (1 + self.active.len());
        work += self.accumulate(index, matches, &window, floor);
        let mut accumulators = std::mem::take(&mut self.accumulators.list);
        // The best first, so that the threshold rises at once. But only in the order of doc IDs can
        // the window end early.
        let is_affordable = accumulators.len() * 4 * matcher.root.cost <= budget
            && !matcher.root.has_shapes
            && matcher.scorer != ScorerKind::TfIdf;
        accumulators.sort_unstable_by_key(|document| {
            // Sums are not negative, so their bits have the same order.
            (Reverse(if is_affordable { document.sum.to_bits() } else { 0 }), document.doc_id)
        });
        let mut scoring_work = 0;
        for document in &accumulators {
            if document.sum + self.base < floor {
                continue;
            }
            if scoring_work > budget && !is_affordable {
                window.end = document.doc_id;
                break;
            }
            let (score, used) = self.score(document, matcher, index);
            scoring_work += used + collector.collect(document.doc_id, score);
            floor = self.floor(matcher, collector);
        }
        self.accumulators.list = accumulators;
        for ActiveTerm { at, .. } in self.active.drain(..) {
            let next = (window.end < u32::MAX)
                .then(|| postings(index, self.terms[at].0).next_from(window.end))
                .flatten();
            self.upcoming.extend(next.map(|doc_id| Reverse((doc_id, at as u32))));
        }
        (window.end, work + scoring_work)
    }

    /// The sum below which a document does not reach the collector's threshold.
    fn floor(&self, matcher: &QueryMatcher, collector: &impl ScoreCollector) -> f64 {
        let threshold = match matcher.scorer {
            ScorerKind::Bm25Tanh => {
                matcher.tanh_factor * (collector.threshold() - RELATIVE_ERROR).max(0.0).atanh()
            }
            _ => collector.threshold(),
        };
        // Relative errors are not bounded near 0 and infinity.
        let floor = threshold / self.doc_score_max * (1.0 - RELATIVE_ERROR);
        if threshold.is_normal() && floor.is_normal() { floor } else { 0.0 }
    }

    /// Takes the terms that occur in a window from the heap, and sorts them by falling bound.
    fn activate_terms(&mut self, index: &DocumentIndex, window: &Range<u32>) {
        while let Some(top) = self.upcoming.peek_mut()
            && top.0.0 < window.end
        {
            let at = PeekMut::pop(top).0.1 as usize;
            let (key, weight) = self.terms[at];
            let score = |bound| weight * self.impact.of_block(bound);
            let bound = postings(index, key).score_bound(window, score);
            self.active.push(ActiveTerm { at, bound, rest: 0.0 });
        }
        self.active.sort_unstable_by(|one, other| other.bound.total_cmp(&one.bound));
        let mut rest = self.base;
        for term in self.active.iter_mut().rev() {
            term.rest = rest;
            rest += term.bound;
        }
    }

    /// Sums the terms of the matches in a window, and keeps those that reach `floor`. Returns the
    /// work done.
    fn accumulate(
        &mut self,
        index: &DocumentIndex,
        matches: &DocSet,
        window: &Range<u32>,
        floor: f64,
    ) -> usize {
        let Self { terms, active, accumulators, impact, base, .. } = self;
        accumulators.reset(window);
        let postings = |term: &ActiveTerm| postings(index, terms[term.at].0);
        let expected = |list: &PostingList| {
            let doc_count = index.doc_ids_used().max(window.len()) as u64;
            1 + (list.len() * window.len() as u64 / doc_count) as usize
        };
        let has_few_matches = |first: &ActiveTerm| {
            let count = expected(postings(first));
            count > POSTINGS_PER_LOOKUP
                && matches.count_in(window.clone()) as usize * POSTINGS_PER_LOOKUP < count
        };
        let starts_with_matches = *base >= floor
            || accumulators.slots.is_empty()
            || active.first().is_some_and(has_few_matches);
        if starts_with_matches {
            let within = matches.iter_from(window.start).take_while(|doc_id| *doc_id < window.end);
            within.for_each(|doc_id| accumulators.push(ScoreAccumulator::new(doc_id)));
        }
        let (mut work, mut bounds_so_far) = (accumulators.list.len(), 0.0);
        for term in active.iter() {
            let (list, weight) = (postings(term), terms[term.at].1);
            let (count, before) = (expected(list), bounds_so_far);
            bounds_so_far += term.bound;
            let is_essential = !starts_with_matches && term.bound + term.rest >= floor;
            if !is_essential && accumulators.list.len() <= 4 * count {
                accumulators.retain(|document| document.sum + term.bound + term.rest >= floor);
            }
            let score = |posting: Posting| {
                weight * impact.of_posting(posting.freq, index.docs.doc_len(posting.doc_id))
            };
            let lookup_work = accumulators.list.len() * POSTINGS_PER_LOOKUP;
            if !is_essential && lookup_work < count + POSTINGS_PER_LOOKUP {
                work += lookup_work;
                for document in &mut accumulators.list {
                    let posting = list.get(document.doc_id);
                    posting.inspect(|found| document.add(term.at, found.freq, score(*found)));
                }
                continue;
            }
            work += count;
            let wanted = |bound| before + weight * impact.of_block(bound) + term.rest >= floor;
            list.for_each(
                window,
                wanted,
                #[inline(always)]
                |posting| match accumulators.get_mut(posting.doc_id) {
                    Some(document) => document.add(term.at, posting.freq, score(posting)),
                    None if is_essential => {
                        let score = score(posting);
                        if score + term.rest >= floor && matches.contains(posting.doc_id) {
                            let mut document = ScoreAccumulator::new(posting.doc_id);
                            document.add(term.at, posting.freq, score);
                            accumulators.push(document);
                        }
                    }
                    None => {}
                },
            );
        }
        accumulators.retain(|document| document.sum + *base >= floor);
        work
    }

    /// The score of a document, and the work done.
    fn score(
        &mut self,
        document: &ScoreAccumulator,
        matcher: &QueryMatcher,
        index: &DocumentIndex,
    ) -> (f64, usize) {
        let ScoreAccumulator { doc_id, freqs, .. } = *document;
        let inputs = (freqs, index.docs.doc_len(doc_id), index.docs.score(doc_id).to_bits());
        if let Some((_, score)) = self.last_score.filter(|(known, _)| *known == inputs) {
            return (score, 2);
        }
        let mut known: SmallVec<(TermKey, u8), COLLECTED_TERMS_MAX> = SmallVec::new();
        if self.terms.len() <= COLLECTED_TERMS_MAX {
            let pairs = self.terms.iter().map(|(key, _)| *key).zip(freqs);
            known.extend(pairs.filter(|(_, freq)| *freq != FREQ_SATURATED));
        }
        let scorer = DocScorer::new(matcher, index, doc_id, &known);
        let score = scorer.score();
        if scorer.has_read_document.get() {
            return (score, matcher.score_cost(index, doc_id));
        }
        self.last_score = Some((inputs, score));
        (score, matcher.root.cost)
    }
}
