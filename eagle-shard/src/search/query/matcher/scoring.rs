//! The score of a matching document. The formulas are those of RediSearch's `BM25STD`, `TFIDF` and
//! their variants.
//!
//! | clause | what it adds to the score |
//! | --- | --- |
//! | a word | the sum over its variants, such as its stem |
//! | a tag | as much as a word that occurs once |
//! | a pattern, such as `sea*` | as much as the best of its terms |
//! | `*` | as much as a word with an IDF of 1 that occurs once |
//! | any other filter | a constant, which is 0 for `BM25STD` |
//!
//! A `MatchNode` is a compiled clause. A `TermSet` is the term IDs of which any may occur, each
//! with its IDF, and its `scope` is the fields that they are restricted to. A document's *own
//! score* comes from `SCORE_FIELD`. Its *length* counts each token by the weight of its field.

use std::cell::Cell;

use smallvec::SmallVec;

use super::{MatchKind, MatchNode, QueryMatcher, TagSet, TermKey, TermSet, proximity};
use crate::search::index::DocumentIndex;

/// The parameter of BM25 that limits the effect of a term's frequency. Redis computes with 32-bit
/// constants, and clients' tests compare all digits.
pub(super) const K1: f64 = 1.2_f32 as f64;
pub(super) const K1_PLUS_1: f64 = (1.2_f32 + 1.0) as f64;
/// The maximum number of terms of a set that are looked up one by one.
const DIRECT_LOOKUP_TERMS: usize = 4;

/// The scoring function.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ScorerKind {
    #[default]
    Bm25Std,
    /// Scaled to between 0 and 1.
    Bm25Tanh,
    /// Normalized so that the best result has 1.
    Bm25Norm,
    Bm25,
    TfIdf,
    TfIdfDocNorm,
    DisMax,
    DocScore,
}

const SCORERS: [(&str, ScorerKind); 8] = [
    ("BM25STD", ScorerKind::Bm25Std),
    ("BM25STD.TANH", ScorerKind::Bm25Tanh),
    ("BM25STD.NORM", ScorerKind::Bm25Norm),
    ("BM25", ScorerKind::Bm25),
    ("TFIDF", ScorerKind::TfIdf),
    ("TFIDF.DOCNORM", ScorerKind::TfIdfDocNorm),
    ("DISMAX", ScorerKind::DisMax),
    ("DOCSCORE", ScorerKind::DocScore),
];

impl ScorerKind {
    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        let is_match = |(known, _): &&(&str, Self)| name.eq_ignore_ascii_case(known.as_bytes());
        SCORERS.iter().find(is_match).map(|(_, scorer)| *scorer)
    }

    /// Whether it is `BM25STD` or one of its variants.
    pub(crate) fn is_standard_bm25(self) -> bool {
        matches!(self, Self::Bm25Std | Self::Bm25Tanh | Self::Bm25Norm)
    }

    /// Whether it is `TFIDF` or its variant.
    pub(crate) fn is_tf_idf(self) -> bool {
        matches!(self, Self::TfIdf | Self::TfIdfDocNorm)
    }

    /// The IDF of a term that occurs in `count` of `all` documents.
    pub(super) fn idf(self, all: u64, count: u64) -> f64 {
        match self {
            Self::Bm25Std | Self::Bm25Tanh | Self::Bm25Norm => {
                let others = all.saturating_sub(count);
                f64::from(1.0 + (others as f32 + 0.5) / (count as f32 + 0.5)).ln()
            }
            Self::Bm25 | Self::TfIdf | Self::TfIdfDocNorm => {
                f64::from((1 + (all + 1) / count.max(1)).ilog2())
            }
            Self::DisMax | Self::DocScore => 1.0,
        }
    }

    /// The score of a union from those of its matching alternatives.
    pub(super) fn union_score(self, scores: impl Iterator<Item = f64>) -> f64 {
        scores
            .fold(0.0, |all, score| if self == Self::DisMax { score.max(all) } else { all + score })
    }
}

impl QueryMatcher {
    /// The score of a term with this IDF and frequency in a document of this length.
    #[inline]
    pub(super) fn term_score(&self, idf: f64, freq: f64, doc_len: u32) -> f64 {
        let average = self.avg_doc_len;
        match self.scorer {
            ScorerKind::Bm25Std | ScorerKind::Bm25Tanh | ScorerKind::Bm25Norm => {
                let length = if average > 0.0 { 0.75 * f64::from(doc_len) / average } else { 0.75 };
                idf * freq * K1_PLUS_1 / (freq + K1 * (0.25 + length))
            }
            ScorerKind::Bm25 => idf * freq / (freq + K1 * (0.5 + 0.5 * average)),
            _ => idf * freq,
        }
    }

    /// The score of a matching clause that is neither a term, a tag nor `*`.
    pub(super) fn filter_score(&self) -> f64 {
        if self.scorer.is_standard_bm25() { 0.0 } else { self.term_score(1.0, 1.0, 0) }
    }
}

/// A term or a tag of the query that a document has.
#[derive(Clone, Copy, Debug)]
pub(super) struct TermMatch {
    pub(super) key: TermKey,
    pub(super) idf: f64,
    pub(super) freq: f64,
    pub(super) score: f64,
}

/// Matches by rising score. So their sum does not depend on a shard's term IDs.
pub(super) type TermMatches = SmallVec<TermMatch, 4>;

/// Sorts matches. Of those of a pattern, it keeps the best.
fn sort_matches(found: &mut TermMatches, is_pattern: bool) {
    if found.len() > 1 {
        found.sort_unstable_by(|one, other| one.score.total_cmp(&other.score));
        found.drain(..if is_pattern { found.len() - 1 } else { 0 });
    }
}

/// A document that is being scored.
pub(super) struct DocScorer<'m> {
    pub(super) matcher: &'m QueryMatcher,
    pub(super) index: &'m DocumentIndex,
    pub(super) doc_id: u32,
    pub(super) doc_len: u32,
    /// Terms whose frequencies in the document are known from their postings.
    known: &'m [(TermKey, u8)],
    /// The score depended on more than `known`, the length and the document's own score.
    pub(super) has_read_document: Cell<bool>,
}

impl<'m> DocScorer<'m> {
    pub(super) fn new(
        matcher: &'m QueryMatcher,
        index: &'m DocumentIndex,
        doc_id: u32,
        known: &'m [(TermKey, u8)],
    ) -> Self {
        let doc_len = index.docs.doc_len(doc_id);
        Self { matcher, index, doc_id, doc_len, known, has_read_document: Cell::new(false) }
    }

    pub(super) fn score(&self) -> f64 {
        let (own, root) = (self.index.docs.score(self.doc_id), &self.matcher.root);
        match self.matcher.scorer {
            ScorerKind::DocScore => own,
            ScorerKind::DisMax => self.node_score(root),
            ScorerKind::Bm25Std | ScorerKind::Bm25Norm => own * self.node_score(root),
            ScorerKind::Bm25Tanh => (own * self.node_score(root) / self.matcher.tanh_factor).tanh(),
            ScorerKind::Bm25 => own * self.node_score(root) / self.slop(),
            ScorerKind::TfIdf | ScorerKind::TfIdfDocNorm => match self.norm() {
                0.0 => 0.0,
                norm => own * self.node_score(root) / norm / self.slop(),
            },
        }
    }

    /// What `TFIDF` divides by: the highest frequency of any term, or else the length.
    pub(super) fn norm(&self) -> f64 {
        if self.matcher.scorer == ScorerKind::TfIdfDocNorm {
            return f64::from(self.doc_len);
        }
        self.has_read_document.set(true);
        self.index.max_term_frequency(self.doc_id)
    }

    /// The penalty of `TFIDF` and `BM25` for the distances between the query's top-level clauses.
    pub(super) fn slop(&self) -> f64 {
        let Self { matcher, index, doc_id, .. } = *self;
        let slop = match &matcher.root.kind {
            _ if matcher.is_knn_filter => 1,
            MatchKind::Tags(at, tags) => self.tag_matches(*at, tags).len().saturating_sub(1),
            kind @ (MatchKind::And(..) | MatchKind::Or(_) | MatchKind::Phrase(_)) => {
                self.has_read_document.set(true);
                proximity::slop_penalty(kind, index, doc_id)
            }
            _ => 1,
        };
        slop.max(1) as f64
    }

    fn frequency(&self, key @ (source, term_id): TermKey) -> f64 {
        if let Some((_, freq)) = self.known.iter().find(|(known, _)| *known == key) {
            return f64::from(*freq);
        }
        self.has_read_document.set(true);
        match source {
            Some(at) => self.index.fields[at].tags(self.doc_id).any(|tag| tag == term_id).into(),
            None => self.index.term_frequency(term_id, self.doc_id),
        }
    }

    fn match_with(&self, key: TermKey, idf: f64, freq: f64) -> TermMatch {
        let freq = if self.matcher.counts_frequencies { freq } else { 1.0 };
        TermMatch { key, idf, freq, score: self.matcher.term_score(idf, freq, self.doc_len) }
    }

    fn look_up(&self, key: TermKey, idf: f64, found: &mut TermMatches) {
        let freq = self.frequency(key);
        if freq > 0.0 {
            found.push(self.match_with(key, idf, freq));
        }
    }

    fn is_looked_up_directly(&self, terms: &[(u32, f64)]) -> bool {
        terms.len() <= DIRECT_LOOKUP_TERMS.max(self.known.len())
    }

    /// The terms of a set that count for the score.
    pub(super) fn term_matches(&self, term_set: &TermSet) -> TermMatches {
        let mut found = TermMatches::new();
        let mut look_up = |(term_id, idf)| self.look_up((None, term_id), idf, &mut found);
        if self.is_looked_up_directly(&term_set.terms) {
            term_set.terms.iter().copied().for_each(look_up);
        } else {
            self.has_read_document.set(true);
            let mut present: SmallVec<(u32, f64), 8> = SmallVec::new();
            for (_, text) in self.index.texts(self.doc_id) {
                term_set.for_each_in(&text, |term, idf| present.push((term.term_id, idf)));
            }
            present.sort_unstable_by_key(|(term_id, _)| *term_id);
            present.dedup_by_key(|(term_id, _)| *term_id);
            present.into_iter().for_each(&mut look_up);
        }
        sort_matches(&mut found, term_set.documents.is_some());
        found
    }

    /// The tags of a set that count for the score.
    pub(super) fn tag_matches(&self, at: usize, tags: &TagSet) -> TermMatches {
        let mut found = TermMatches::new();
        for (terms, is_pattern) in
            [(&tags.weighted_expansions, true), (&tags.weighted_literals, false)]
        {
            if self.is_looked_up_directly(terms) {
                terms
                    .iter()
                    .for_each(|(tag, idf)| self.look_up((Some(at), *tag), *idf, &mut found));
            } else {
                self.has_read_document.set(true);
                found.extend(self.index.fields[at].tags(self.doc_id).filter_map(|tag| {
                    let position = terms.binary_search_by_key(&tag, |(known, _)| *known).ok()?;
                    Some(self.match_with((Some(at), tag), terms[position].1, 1.0))
                }));
            }
            sort_matches(&mut found, is_pattern);
        }
        found
    }

    fn sum(&self, found: &TermMatches) -> f64 {
        self.matcher.scorer.union_score(found.iter().map(|term| term.score))
    }

    pub(super) fn matches(&self, node: &MatchNode) -> bool {
        match &node.kind {
            MatchKind::Terms(set)
                if set.scope.is_none() && self.is_looked_up_directly(&set.terms) =>
            {
                set.terms.iter().any(|(term_id, _)| self.frequency((None, *term_id)) > 0.0)
            }
            _ => {
                self.has_read_document.set(true);
                node.matches(self.index, self.doc_id)
            }
        }
    }

    fn node_score(&self, node: &MatchNode) -> f64 {
        let terms_score = |terms| self.sum(&self.term_matches(terms));
        let score = match &node.kind {
            MatchKind::All => self.matcher.term_score(1.0, 1.0, self.doc_len),
            MatchKind::Terms(terms) => terms_score(terms),
            MatchKind::Phrase(parts) => parts.iter().map(terms_score).sum(),
            MatchKind::Tags(at, tags) => self.sum(&self.tag_matches(*at, tags)),
            MatchKind::And(nodes, _) => nodes.iter().map(|node| self.node_score(node)).sum(),
            // An indexed union selects its `possible` alternatives by the document's terms.
            MatchKind::Or(union) => {
                self.has_read_document.set(self.has_read_document.get() || union.is_indexed());
                let possible = union.possible(self.index, self.doc_id);
                let matching = possible.filter(|node| self.matches(node));
                self.matcher.scorer.union_score(matching.map(|node| self.node_score(node)))
            }
            MatchKind::Optional(node) if self.matches(node) => self.node_score(node),
            MatchKind::Not(_) | MatchKind::Nothing | MatchKind::Optional(_) => 0.0,
            _ => self.matcher.filter_score(),
        };
        node.weight * score
    }
}
