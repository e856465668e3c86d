//! The score of a matching document. The scorers are those of RediSearch: `BM25STD`, `TFIDF` and
//! their variants.
//!
//! A `MatchNode` is a compiled clause. A `TermSet` is the term IDs of which any may occur, each
//! with its IDF, and its `scope` is the fields that they are restricted to. A document's *own
//! score* comes from `SCORE_FIELD`.

use std::cell::Cell;

use smallvec::SmallVec;

use super::{MatchKind, MatchNode, QueryMatcher, TermSet};
use crate::search::index::DocumentIndex;

/// The parameter of BM25 that limits the effect of a term's frequency.
pub(super) const K1: f64 = 1.2;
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

    /// The IDF of a term that occurs in `count` of `all` documents.
    pub(super) fn idf(self, all: f64, count: f64) -> f64 {
        match self {
            Self::Bm25Std | Self::Bm25Tanh | Self::Bm25Norm => {
                (1.0 + (all - count + 0.5) / (count + 0.5)).ln()
            }
            Self::Bm25 | Self::TfIdf | Self::TfIdfDocNorm => {
                (1.0 + all / count.max(1.0)).log2().floor()
            }
            Self::DisMax | Self::DocScore => 1.0,
        }
    }

    /// Whether numeric, tag and other filter clauses add to the score.
    pub(super) fn counts_filters(self) -> bool {
        !matches!(self, Self::Bm25Std | Self::Bm25Tanh | Self::Bm25Norm | Self::Bm25)
    }
}

/// A document that is being scored.
pub(super) struct DocScorer<'m> {
    matcher: &'m QueryMatcher,
    index: &'m DocumentIndex,
    doc_id: u32,
    /// Term IDs whose frequencies in the document are known from their postings.
    known: &'m [(u32, u8)],
    /// Its length relative to the average.
    relative_len: f64,
    /// The score depended on more than `known`, the length and the document's own score.
    pub(super) has_read_document: Cell<bool>,
}

impl<'m> DocScorer<'m> {
    pub(super) fn new(
        matcher: &'m QueryMatcher,
        index: &'m DocumentIndex,
        doc_id: u32,
        known: &'m [(u32, u8)],
    ) -> Self {
        let len = f64::from(index.docs.token_count(doc_id));
        let relative_len = if matcher.avg_doc_len > 0.0 { len / matcher.avg_doc_len } else { 1.0 };
        Self { matcher, index, doc_id, known, relative_len, has_read_document: Cell::new(false) }
    }

    pub(super) fn score(&self) -> f64 {
        let Self { matcher, index, doc_id, .. } = *self;
        if matcher.scorer == ScorerKind::DocScore {
            return index.docs.score(doc_id);
        }
        let score = index.docs.score(doc_id) * self.node_score(&matcher.root);
        match matcher.scorer {
            ScorerKind::TfIdf => {
                self.has_read_document.set(true);
                let freqs = index.texts(doc_id).map(|(_, text)| text.max_term_freq);
                score / f64::from(freqs.fold(1, u32::max))
            }
            ScorerKind::TfIdfDocNorm => score / f64::from(index.docs.token_count(doc_id).max(1)),
            ScorerKind::Bm25Tanh => (score / 4.0).tanh(),
            _ => score,
        }
    }

    fn frequency(&self, term_id: u32) -> f64 {
        if let Some((_, freq)) = self.known.iter().find(|(known, _)| *known == term_id) {
            return f64::from(*freq);
        }
        self.has_read_document.set(true);
        self.index.term_frequency(term_id, self.doc_id)
    }

    fn term_score(&self, count: f64, idf: f64) -> f64 {
        match self.matcher.scorer {
            ScorerKind::Bm25Std | ScorerKind::Bm25Tanh | ScorerKind::Bm25Norm => {
                idf * count * (K1 + 1.0) / (count + K1 * (0.25 + 0.75 * self.relative_len))
            }
            ScorerKind::Bm25 => {
                // Redis has this constant as a 32-bit float, and client tests compare all digits.
                let k1 = f64::from(K1 as f32);
                idf * count / (count + k1 * (0.5 + 0.5 * self.matcher.avg_doc_len)).max(1.0)
            }
            _ => idf * count,
        }
    }

    fn is_looked_up_directly(&self, term_set: &TermSet) -> bool {
        term_set.terms.len() <= DIRECT_LOOKUP_TERMS.max(self.known.len())
    }

    /// The score of the terms that the document contains. The parts are sorted, so the sum does not
    /// depend on a shard's term IDs.
    fn terms_score(&self, term_set: &TermSet) -> f64 {
        let mut parts: SmallVec<[f64; 8]> = SmallVec::new();
        let mut add = |(term_id, idf): (u32, f64)| {
            let count = self.frequency(term_id);
            if count > 0.0 {
                parts.push(self.term_score(count, idf));
            }
        };
        if self.is_looked_up_directly(term_set) {
            term_set.terms.iter().copied().for_each(add);
        } else {
            self.has_read_document.set(true);
            let mut found: SmallVec<[(u32, f64); 8]> = SmallVec::new();
            for (_, text) in self.index.texts(self.doc_id) {
                term_set.for_each_in(&text, |term, idf| found.push((term.term_id, idf)));
            }
            found.sort_unstable_by_key(|(term_id, _)| *term_id);
            found.dedup_by_key(|(term_id, _)| *term_id);
            found.into_iter().for_each(&mut add);
        }
        parts.sort_unstable_by(f64::total_cmp);
        parts.iter().sum()
    }

    fn matches(&self, node: &MatchNode) -> bool {
        match &node.kind {
            MatchKind::Terms(set) if set.scope.is_none() && self.is_looked_up_directly(set) => {
                set.terms.iter().any(|(term_id, _)| self.frequency(*term_id) > 0.0)
            }
            _ => {
                self.has_read_document.set(true);
                node.matches(self.index, self.doc_id)
            }
        }
    }

    fn node_score(&self, node: &MatchNode) -> f64 {
        let score = match &node.kind {
            MatchKind::All => 1.0,
            MatchKind::Terms(terms) => self.terms_score(terms),
            MatchKind::Phrase(parts) => parts.iter().map(|terms| self.terms_score(terms)).sum(),
            MatchKind::And(nodes, _) => nodes.iter().map(|node| self.node_score(node)).sum(),
            // An indexed union selects its `possible` alternatives by the document's terms.
            MatchKind::Or(alternatives) => {
                self.has_read_document
                    .set(self.has_read_document.get() || alternatives.is_indexed());
                let possible = alternatives.possible(self.index, self.doc_id);
                let scores =
                    possible.filter(|node| self.matches(node)).map(|node| self.node_score(node));
                match self.matcher.scorer {
                    ScorerKind::DisMax => scores.fold(0.0, f64::max),
                    _ => scores.sum(),
                }
            }
            MatchKind::Optional(node) if self.matches(node) => self.node_score(node),
            MatchKind::Not(_) | MatchKind::Nothing | MatchKind::Optional(_) => 0.0,
            _ => f64::from(u8::from(self.matcher.scorer.counts_filters())),
        };
        node.weight * score
    }
}
