//! Matching and scoring. A matcher is a query compiled for one index, with terms and tags resolved
//! to IDs.
//!
//! ```text
//!  QueryClause ─▶ QueryMatcher ─┬▶ candidates   a bitmap that is a superset of the matches
//!                               ├▶ matches      tests one document at a time
//!                               └▶ score
//! ```
//!
//! The scorers are those of RediSearch: `BM25STD`, `TFIDF` and their variants.

use std::{collections::BTreeMap, sync::Arc};

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::{
    ast::{ClauseKind, FieldScope, QueryClause, TermPattern, TermProximity},
    request::SearchRequest,
    term_expansion::{ExpandedTerms, TermExpansion},
};
use crate::{
    geo::shape::distance_m,
    search::{
        index::{
            DocumentIndex,
            field_index::{FieldValues, IndexedText},
            geometry::{GeoShape, ShapeRelation},
        },
        schema::IndexDefinition,
        text::{
            phonetics::phonetic_code,
            tokenizer::{PHONETIC_PREFIX, STEM_PREFIX, SYNONYM_PREFIX, prefixed_term},
        },
        vector::distance::FloatVector,
    },
};

/// The maximum number of documents that a numeric range lists as candidates.
const RANGE_CANDIDATES_MAX: usize = 20_000;
/// If a query expands to more terms than this, all terms of a pattern get the same IDF. This bounds
/// the statistics that shards exchange.
pub(crate) const WEIGHTED_TERMS_MAX: u64 = 1000;
/// Up to this many terms, each is looked up in the document. With more, the document's terms are
/// looked up in the list.
const DIRECT_LOOKUP_TERMS: usize = 16;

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

const SCORERS: [(&str, ScorerKind); 9] = [
    ("BM25STD", ScorerKind::Bm25Std),
    ("BM25STD.TANH", ScorerKind::Bm25Tanh),
    ("BM25STD.NORM", ScorerKind::Bm25Norm),
    ("BM25", ScorerKind::Bm25),
    ("TFIDF", ScorerKind::TfIdf),
    ("TFIDF.DOCNORM", ScorerKind::TfIdfDocNorm),
    ("DISMAX", ScorerKind::DisMax),
    ("DOCSCORE", ScorerKind::DocScore),
    // It compares payloads, which no document has.
    ("HAMMING", ScorerKind::DocScore),
];

impl ScorerKind {
    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        let is_match = |(known, _): &&(&str, Self)| name.eq_ignore_ascii_case(known.as_bytes());
        SCORERS.iter().find(is_match).map(|(_, scorer)| *scorer)
    }

    /// The IDF of a term that occurs in `count` of `all` documents.
    fn idf(self, all: f64, count: f64) -> f64 {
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
}

/// Term statistics for scoring, of one shard or of all.
#[derive(Clone, Debug, Default)]
pub struct TermStats {
    pub(crate) documents: u64,
    pub(crate) total_tokens: u64,
    /// The document frequency of each term.
    pub(crate) doc_freqs: BTreeMap<Vec<u8>, u64>,
    /// The query expands to too many terms to weight each one, so all terms of a pattern get the
    /// same IDF.
    pub(crate) skips_term_weights: bool,
}

/// A disjunction of terms.
#[derive(Debug, Default)]
struct TermSet {
    /// Term IDs, each with its IDF.
    terms: Vec<(u32, f64)>,
    /// A superset of the documents that contain any of them, if it is precomputed.
    documents: Option<RoaringBitmap>,
}

impl TermSet {
    fn documents(&self, index: &DocumentIndex) -> RoaringBitmap {
        let union = || {
            let documents = self.terms.iter().map(|(term, _)| index.terms.postings(*term));
            documents.fold(RoaringBitmap::new(), |all, some| all | some)
        };
        self.documents.clone().unwrap_or_else(union)
    }

    /// The terms that occur in a text.
    fn in_text<'a>(&'a self, text: &'a IndexedText) -> SmallVec<[(u32, f64); DIRECT_LOOKUP_TERMS]> {
        if self.terms.len() <= DIRECT_LOOKUP_TERMS.max(text.terms().len()) {
            let has = |(term, _): &&(u32, f64)| !text.positions(*term).is_empty();
            return self.terms.iter().filter(has).copied().collect();
        }
        let known = |term: u32| {
            let at = self.terms.binary_search_by_key(&term, |(known, _)| *known).ok()?;
            Some(self.terms[at])
        };
        text.terms().filter_map(known).collect()
    }

    fn is_in(&self, index: &DocumentIndex, doc_id: u32) -> bool {
        if self.terms.len() <= DIRECT_LOOKUP_TERMS {
            return self.terms.iter().any(|(term, _)| index.terms.postings(*term).contains(doc_id));
        }
        let mut texts = index.fields.iter().filter_map(|field| field.text(doc_id));
        texts.any(|text| !self.in_text(text).is_empty())
    }

    /// The terms that occur in any text of a document.
    fn in_document(
        &self,
        index: &DocumentIndex,
        doc_id: u32,
    ) -> SmallVec<[(u32, f64); DIRECT_LOOKUP_TERMS]> {
        let texts = index.fields.iter().filter_map(|field| field.text(doc_id));
        let mut found: SmallVec<_> = texts.flat_map(|text| self.in_text(text)).collect();
        found.sort_unstable_by_key(|(term, _)| *term);
        found.dedup_by_key(|(term, _)| *term);
        found
    }
}

/// A query compiled for one index.
#[derive(Debug)]
pub(crate) struct QueryMatcher {
    root: MatchNode,
    scorer: ScorerKind,
    /// The average number of tokens per document.
    avg_doc_len: f64,
}

#[derive(Debug)]
struct MatchNode {
    kind: MatchKind,
    weight: f64,
}

#[derive(Debug)]
enum MatchKind {
    All,
    Nothing,
    Terms(TermSet, FieldScope),
    /// One term of each list, close together.
    Proximity(Vec<TermSet>, FieldScope, TermProximity),
    Tags(usize, ExpandedTerms),
    Range(usize, [f64; 2], [bool; 2]),
    GeoRadius(usize, [f64; 2], f64),
    Shape(usize, ShapeRelation, Arc<GeoShape>),
    Missing(usize),
    VectorRange(usize, f64, FloatVector, Option<Vec<u8>>),
    And(Vec<MatchNode>),
    Or(Vec<MatchNode>),
    Not(Box<MatchNode>),
    Optional(Box<MatchNode>),
}

struct QueryCompiler<'i> {
    index: &'i DocumentIndex,
    /// The schema as the request sees it, which may have another language.
    definition: &'i IndexDefinition,
    stats: &'i TermStats,
    expansion: &'i TermExpansion,
    scorer: ScorerKind,
}

impl QueryCompiler<'_> {
    fn compile(&self, clause: &QueryClause) -> MatchNode {
        let nodes =
            |clauses: &[QueryClause]| clauses.iter().map(|clause| self.compile(clause)).collect();
        let is_unindexed = |at: usize| !self.index.definition.attributes[at].is_indexed;
        let kind = match &clause.kind {
            ClauseKind::All => MatchKind::All,
            ClauseKind::Nothing => MatchKind::Nothing,
            // A `NOINDEX` field can only be sorted by.
            ClauseKind::Range { attribute, .. }
            | ClauseKind::GeoRadius { attribute, .. }
            | ClauseKind::Shape { attribute, .. }
                if is_unindexed(*attribute) =>
            {
                MatchKind::Nothing
            }
            ClauseKind::Term { pattern, scope } => MatchKind::Terms(
                self.expand_pattern(pattern, scope, clause.is_phonetic),
                scope.clone(),
            ),
            ClauseKind::Phrase { terms, scope } => {
                let exact = |term: &String| {
                    self.expand_pattern(
                        &TermPattern::Exact(term.clone().into_bytes()),
                        scope,
                        false,
                    )
                };
                let near = TermProximity { slop: Some(0), in_order: true };
                MatchKind::Proximity(terms.iter().map(exact).collect(), scope.clone(), near)
            }
            ClauseKind::Tags { attribute, patterns } => {
                MatchKind::Tags(*attribute, self.tags(*attribute, patterns))
            }
            ClauseKind::Range { attribute, bounds, exclusive } => {
                MatchKind::Range(*attribute, *bounds, *exclusive)
            }
            ClauseKind::GeoRadius { attribute, center, radius_m } => {
                MatchKind::GeoRadius(*attribute, *center, *radius_m)
            }
            ClauseKind::Shape { attribute, relation, shape } => {
                MatchKind::Shape(*attribute, *relation, Arc::clone(shape))
            }
            ClauseKind::Missing { attribute } => MatchKind::Missing(*attribute),
            ClauseKind::VectorRange { attribute, radius, vector, name } => {
                MatchKind::VectorRange(*attribute, *radius, vector.clone(), name.clone())
            }
            ClauseKind::And(clauses, proximity) => {
                let mut nodes: Vec<MatchNode> = nodes(clauses);
                if *proximity != TermProximity::default() {
                    nodes.extend(self.proximity_node(clauses, *proximity));
                }
                MatchKind::And(nodes)
            }
            ClauseKind::Or(clauses) => MatchKind::Or(nodes(clauses)),
            ClauseKind::Not(clause) => MatchKind::Not(Box::new(self.compile(clause))),
            ClauseKind::Optional(clause) => MatchKind::Optional(Box::new(self.compile(clause))),
        };
        MatchNode { kind, weight: clause.weight }
    }

    /// The proximity test for the terms of some clauses. It adds nothing to scores.
    fn proximity_node(
        &self,
        clauses: &[QueryClause],
        proximity: TermProximity,
    ) -> Option<MatchNode> {
        let term = |clause: &QueryClause| match &clause.kind {
            ClauseKind::Term { pattern, scope } => {
                Some((self.expand_pattern(pattern, scope, clause.is_phonetic), scope.clone()))
            }
            _ => None,
        };
        let terms: Option<Vec<_>> = clauses.iter().map(term).collect();
        let (terms, scope): (Vec<_>, Vec<FieldScope>) = terms?.into_iter().unzip();
        let scope = scope.into_iter().next()?;
        Some(MatchNode { kind: MatchKind::Proximity(terms, scope, proximity), weight: 0.0 })
    }

    /// The tags that match any of the patterns.
    fn tags(&self, attribute: usize, patterns: &[TermPattern]) -> ExpandedTerms {
        let mut found = ExpandedTerms::default();
        let Some(tags) = self.index.tag_index(attribute) else { return found };
        for pattern in patterns {
            if let TermPattern::Exact(text) = pattern {
                if let Some(term_id) = tags.term_id(text) {
                    found.ids.push(term_id);
                    found.documents |= tags.postings(term_id);
                }
            } else {
                let terms = self.expansion.terms(Some(attribute), pattern);
                found.ids.extend(terms.ids);
                found.documents |= terms.documents;
                found.documents |= self.index.changed_docs();
            }
        }
        found.ids.sort_unstable();
        found.ids.dedup();
        found
    }

    /// The terms that match a pattern within some attributes.
    fn expand_pattern(
        &self,
        pattern: &TermPattern,
        scope: &FieldScope,
        is_phonetic: bool,
    ) -> TermSet {
        let terms = &self.index.terms;
        let ids = match pattern {
            TermPattern::Term(term) => self.variants(term, scope, is_phonetic),
            TermPattern::Exact(text) => terms.term_id(text).into_iter().collect(),
            pattern => {
                let ExpandedTerms { ids, documents, .. } = self.expansion.terms(None, pattern);
                let idf = |term_id| match self.stats.skips_term_weights {
                    true => (term_id, self.scorer.idf(2.0, 1.0)),
                    false => self.with_idf(term_id),
                };
                return TermSet {
                    terms: ids.into_iter().map(idf).collect(),
                    documents: Some(documents | self.index.changed_docs()),
                };
            }
        };
        let terms = ids.into_iter().map(|term_id| self.with_idf(term_id)).collect();
        TermSet { terms, documents: None }
    }

    /// A term ID with its IDF.
    fn with_idf(&self, term_id: u32) -> (u32, f64) {
        let terms = &self.index.terms;
        let all = self.stats.documents.max(1) as f64;
        let known = self.stats.doc_freqs.get(terms.text(term_id)).copied();
        let count = known.unwrap_or_else(|| terms.postings(term_id).len());
        (term_id, self.scorer.idf(all, count as f64))
    }

    /// The IDs of a term and of its stem, phonetic and synonym variants in the index.
    fn variants(&self, term: &str, scope: &FieldScope, is_phonetic: bool) -> Vec<u32> {
        let mut variants = vec![term.as_bytes().to_vec()];
        if self.definition.has_stems(scope.as_deref()) {
            let stem = self.definition.language.stem(term);
            let stem = stem.as_deref().unwrap_or(term).as_bytes();
            variants.extend([prefixed_term(STEM_PREFIX, stem), stem.to_vec()]);
        }
        variants.extend(
            self.definition.synonym_groups(term).map(|group| prefixed_term(SYNONYM_PREFIX, group)),
        );
        if is_phonetic && self.definition.has_phonetics() {
            variants.extend(
                phonetic_code(term).map(|code| prefixed_term(PHONETIC_PREFIX, code.as_bytes())),
            );
        }
        let terms = &self.index.terms;
        let mut found: Vec<u32> =
            variants.iter().filter_map(|variant| terms.term_id(variant)).collect();
        found.sort_unstable();
        found.dedup();
        found
    }
}

impl QueryMatcher {
    pub(crate) fn new(
        request: &SearchRequest,
        index: &DocumentIndex,
        stats: &TermStats,
        expansion: &TermExpansion,
    ) -> Self {
        let SearchRequest { scorer, definition, query, .. } = request;
        let compiler = QueryCompiler { index, definition, stats, expansion, scorer: *scorer };
        let avg_doc_len = stats.total_tokens as f64 / stats.documents.max(1) as f64;
        Self { root: compiler.compile(&query.clause), scorer: *scorer, avg_doc_len }
    }

    /// Whether the query has too many terms to weight each one.
    pub(crate) fn has_too_many_terms(&self) -> bool {
        let mut terms = RoaringBitmap::new();
        self.root.for_each_term_set(&mut |term_set| {
            for (term, _) in &term_set.terms {
                if terms.len() > WEIGHTED_TERMS_MAX {
                    break;
                }
                terms.insert(*term);
            }
        });
        terms.len() > WEIGHTED_TERMS_MAX
    }

    /// This shard's document frequencies of the scored terms. Omits those of patterns if there are
    /// too many.
    pub(crate) fn term_stats(&self, index: &DocumentIndex) -> TermStats {
        let (mut terms, skips_term_weights) = (BTreeMap::new(), self.has_too_many_terms());
        self.root.for_each_term_set(&mut |term_set| {
            if term_set.documents.is_some() && skips_term_weights {
                return;
            }
            for (term, _) in &term_set.terms {
                terms.insert(index.terms.text(*term).to_vec(), index.terms.postings(*term).len());
            }
        });
        TermStats {
            documents: index.len(),
            total_tokens: index.total_tokens,
            doc_freqs: terms,
            skips_term_weights,
        }
    }

    /// A superset of the matching documents. `None` means all documents.
    pub(crate) fn candidates(&self, index: &DocumentIndex) -> Option<RoaringBitmap> {
        self.root.candidates(index)
    }

    pub(crate) fn matches(&self, index: &DocumentIndex, doc_id: u32) -> bool {
        self.root.matches(index, doc_id)
    }

    /// The cost of testing a document, in work units (comparisons of numbers).
    pub(crate) fn cost(&self, index: &DocumentIndex, doc_id: u32) -> usize {
        self.root.cost(index, doc_id)
    }

    /// The vector distance that the query yields under this name.
    pub(crate) fn distance(&self, index: &DocumentIndex, name: &[u8], doc_id: u32) -> Option<f64> {
        self.root.distance(index, name, doc_id)
    }

    pub(crate) fn score(&self, index: &DocumentIndex, doc_id: u32) -> f64 {
        let Some(document) = index.document(doc_id) else { return 0.0 };
        if self.scorer == ScorerKind::DocScore {
            return document.score;
        }
        let len = f64::from(document.token_count);
        let relative_len = if self.avg_doc_len > 0.0 { len / self.avg_doc_len } else { 1.0 };
        let found = DocScorer { matcher: self, index, doc_id, relative_len };
        let score = document.score * found.score(&self.root);
        match self.scorer {
            ScorerKind::TfIdf => score / f64::from(document.max_term_freq.max(1)),
            ScorerKind::TfIdfDocNorm => score / len.max(1.0),
            ScorerKind::Bm25Tanh => (score / 4.0).tanh(),
            _ => score,
        }
    }
}

/// A document that is being scored.
struct DocScorer<'m> {
    matcher: &'m QueryMatcher,
    index: &'m DocumentIndex,
    doc_id: u32,
    /// Its length relative to the average.
    relative_len: f64,
}

impl DocScorer<'_> {
    fn term_score(&self, (term, idf): (u32, f64)) -> f64 {
        const K1: f64 = 1.2;
        let count = self.index.term_frequency(term, self.doc_id);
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

    /// The score of the terms that the document contains. The parts are sorted, so the sum does not
    /// depend on a shard's term IDs.
    fn terms_score(&self, term_set: &TermSet) -> f64 {
        let found = term_set.in_document(self.index, self.doc_id);
        let mut parts: SmallVec<[f64; DIRECT_LOOKUP_TERMS]> =
            found.into_iter().map(|term| self.term_score(term)).collect();
        parts.sort_unstable_by(f64::total_cmp);
        parts.iter().sum()
    }

    fn score(&self, node: &MatchNode) -> f64 {
        let counts_filters = !matches!(
            self.matcher.scorer,
            ScorerKind::Bm25Std | ScorerKind::Bm25Tanh | ScorerKind::Bm25Norm | ScorerKind::Bm25
        );
        let score = match &node.kind {
            MatchKind::All => 1.0,
            MatchKind::Terms(terms, _) => self.terms_score(terms),
            MatchKind::Proximity(parts, ..) => {
                parts.iter().map(|terms| self.terms_score(terms)).sum()
            }
            MatchKind::And(nodes) => nodes.iter().map(|node| self.score(node)).sum(),
            MatchKind::Or(nodes) => {
                let matching = nodes.iter().filter(|node| node.matches(self.index, self.doc_id));
                let scores = matching.map(|node| self.score(node));
                match self.matcher.scorer {
                    ScorerKind::DisMax => scores.fold(0.0, f64::max),
                    _ => scores.sum(),
                }
            }
            MatchKind::Optional(node) if node.matches(self.index, self.doc_id) => self.score(node),
            MatchKind::Not(_) | MatchKind::Nothing | MatchKind::Optional(_) => 0.0,
            // Numeric and tag clauses only add to the score with non-BM25 scorers.
            _ => f64::from(u8::from(counts_filters)),
        };
        node.weight * score
    }
}

impl MatchNode {
    fn for_each_term_set<'t>(&'t self, visit: &mut impl FnMut(&'t TermSet)) {
        match &self.kind {
            MatchKind::Terms(terms, _) => visit(terms),
            MatchKind::Proximity(parts, ..) => parts.iter().for_each(visit),
            MatchKind::And(nodes) | MatchKind::Or(nodes) => {
                nodes.iter().for_each(|node| node.for_each_term_set(visit));
            }
            MatchKind::Not(node) | MatchKind::Optional(node) => node.for_each_term_set(visit),
            _ => {}
        }
    }

    fn cost(&self, index: &DocumentIndex, doc_id: u32) -> usize {
        match &self.kind {
            // Beyond this many, the document's own terms are looked up.
            MatchKind::Terms(terms, _) => 4 + terms.terms.len().min(20 * DIRECT_LOOKUP_TERMS),
            MatchKind::Proximity(parts, ..) => 16 * parts.len(),
            MatchKind::VectorRange(_, _, vector, _) => 40 + vector.bytes() / 16,
            MatchKind::Shape(at, _, shape) => {
                let own = index.fields[*at].shape(doc_id).map_or(0, GeoShape::vertex_count);
                // Each edge of one shape is compared with all edges of the other.
                100 + 40 * (own + shape.vertex_count()) + 4 * own * shape.vertex_count()
            }
            MatchKind::GeoRadius(..) => 16,
            MatchKind::And(nodes) | MatchKind::Or(nodes) => {
                nodes.iter().map(|node| node.cost(index, doc_id)).sum()
            }
            MatchKind::Not(node) | MatchKind::Optional(node) => node.cost(index, doc_id),
            MatchKind::Tags(_, tags) => 2 + tags.ids.len().min(DIRECT_LOOKUP_TERMS),
            _ => 2,
        }
    }

    fn candidates(&self, index: &DocumentIndex) -> Option<RoaringBitmap> {
        match &self.kind {
            MatchKind::All | MatchKind::Not(_) | MatchKind::Optional(_) => None,
            MatchKind::Nothing => Some(RoaringBitmap::new()),
            MatchKind::Terms(terms, _) => Some(terms.documents(index)),
            MatchKind::Proximity(parts, ..) => {
                parts.iter().map(|terms| terms.documents(index)).reduce(|all, some| all & some)
            }
            MatchKind::Tags(_, tags) => Some(tags.documents.clone()),
            MatchKind::Range(at, [low, high], _) => match &index.fields[*at].values {
                FieldValues::Numeric(numbers) => {
                    numbers.docs_in_range(*low, *high, RANGE_CANDIDATES_MAX)
                }
                _ => None,
            },
            MatchKind::GeoRadius(at, [_, latitude], radius_m) => match &index.fields[*at].values {
                FieldValues::Geo(latitudes, _) => {
                    // A degree of latitude is 111 km.
                    let degrees = radius_m / 110_000.0;
                    latitudes.docs_in_range(
                        latitude - degrees,
                        latitude + degrees,
                        RANGE_CANDIDATES_MAX,
                    )
                }
                _ => None,
            },
            MatchKind::Missing(at) => Some(&index.live_docs - &index.fields[*at].docs_with_field),
            MatchKind::VectorRange(at, ..) | MatchKind::Shape(at, ..) => {
                Some(index.fields[*at].docs_with_field.clone())
            }
            MatchKind::And(nodes) => {
                let found = nodes.iter().filter_map(|node| node.candidates(index));
                found.reduce(|all, some| all & some)
            }
            MatchKind::Or(nodes) => {
                let add = |all, node: &Self| Some(all | node.candidates(index)?);
                nodes.iter().try_fold(RoaringBitmap::new(), add)
            }
        }
    }

    fn matches(&self, index: &DocumentIndex, doc_id: u32) -> bool {
        match &self.kind {
            MatchKind::All | MatchKind::Optional(_) => true,
            MatchKind::Nothing => false,
            MatchKind::Terms(terms, None) => terms.is_in(index, doc_id),
            MatchKind::Terms(terms, Some(scope)) => {
                let mut texts = scope.iter().filter_map(|at| index.fields[*at].text(doc_id));
                texts.any(|text| !terms.in_text(text).is_empty())
            }
            MatchKind::Proximity(parts, scope, proximity) => {
                let is_within_slop =
                    |texts: &[&IndexedText]| is_within_slop(texts, parts, *proximity);
                match scope {
                    Some(scope) => {
                        let mut texts =
                            scope.iter().filter_map(|at| index.fields[*at].text(doc_id));
                        texts.any(|text| is_within_slop(&[text]))
                    }
                    None => {
                        let texts = index.fields.iter().filter_map(|field| field.text(doc_id));
                        is_within_slop(&texts.collect::<Vec<_>>())
                    }
                }
            }
            MatchKind::Tags(at, tags) => {
                let own = index.fields[*at].tags(doc_id);
                own.iter().any(|tag| tags.ids.binary_search(tag).is_ok())
            }
            MatchKind::Range(at, [low, high], exclusive) => {
                let FieldValues::Numeric(numbers) = &index.fields[*at].values else {
                    return false;
                };
                numbers.values_of(doc_id).any(|known| {
                    (known > *low || known == *low && !exclusive[0])
                        && (known < *high || known == *high && !exclusive[1])
                })
            }
            MatchKind::GeoRadius(at, center, radius_m) => {
                let point = index.fields[*at].point(doc_id);
                point.is_some_and(|point| distance_m(*center, point) <= *radius_m)
            }
            MatchKind::Shape(at, relation, shape) => {
                let own = index.fields[*at].shape(doc_id);
                own.is_some_and(|own| relation.holds(own, shape))
            }
            MatchKind::Missing(at) => !index.fields[*at].docs_with_field.contains(doc_id),
            MatchKind::VectorRange(at, radius, vector, _) => {
                distance(index, *at, vector, doc_id).is_some_and(|distance| distance <= *radius)
            }
            MatchKind::And(nodes) => nodes.iter().all(|node| node.matches(index, doc_id)),
            MatchKind::Or(nodes) => nodes.iter().any(|node| node.matches(index, doc_id)),
            MatchKind::Not(node) => !node.matches(index, doc_id),
        }
    }

    fn distance(&self, index: &DocumentIndex, name: &[u8], doc_id: u32) -> Option<f64> {
        match &self.kind {
            MatchKind::VectorRange(at, _, vector, Some(known)) if known == name => {
                distance(index, *at, vector, doc_id)
            }
            MatchKind::And(nodes) | MatchKind::Or(nodes) => {
                nodes.iter().find_map(|node| node.distance(index, name, doc_id))
            }
            MatchKind::Not(node) | MatchKind::Optional(node) => node.distance(index, name, doc_id),
            _ => None,
        }
    }
}

/// The distance between a document's vector and another.
pub(crate) fn distance(
    index: &DocumentIndex,
    at: usize,
    vector: &FloatVector,
    doc_id: u32,
) -> Option<f64> {
    index.fields[at].vectors()?.distance(doc_id, vector)
}

/// Whether the texts contain one term of each part, close enough together. The texts are treated as
/// concatenated.
fn is_within_slop(texts: &[&IndexedText], parts: &[TermSet], proximity: TermProximity) -> bool {
    let positions = |part: &TermSet| {
        let (mut positions, mut begin): (Vec<u32>, u32) = (Vec::new(), 0);
        for text in texts {
            for (term, _) in part.in_text(text) {
                positions.extend(text.positions(term).iter().map(|position| begin + position));
            }
            begin += text.token_count;
        }
        positions.sort_unstable();
        positions.dedup();
        positions
    };
    let positions: Vec<Vec<u32>> = parts.iter().map(positions).collect();
    if positions.iter().any(Vec::is_empty) {
        return false;
    }
    let window = (positions.len() as u32).saturating_add(proximity.slop.unwrap_or(u32::MAX));
    if proximity.in_order {
        return positions[0].iter().any(|first| {
            let mut last = *first;
            positions[1..].iter().all(|positions| {
                let next = positions.iter().find(|position| **position > last);
                last = next.copied().unwrap_or(last);
                next.is_some() && last - first < window
            }) && last - first < window
        });
    }
    // Slide a window over all lists: advance its first position until it is small enough.
    let mut at = vec![0; positions.len()];
    loop {
        let current = positions.iter().zip(&at).map(|(positions, at)| positions[*at]);
        let (first, last) =
            (current.clone().min().unwrap_or_default(), current.clone().max().unwrap_or_default());
        if last - first < window {
            return true;
        }
        let next = current.clone().position(|position| position == first).unwrap_or_default();
        at[next] += 1;
        if at[next] == positions[next].len() {
            return false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proximity_respects_slop_and_order() {
        // Positions: 1 sea, 2 eagle, 3 of, 4 sea. Covers ordered and unordered matches, with and
        // without slop.
        let text = IndexedText::new(vec![(0, 1), (1, 2), (2, 3), (0, 4)], 4);
        let near = |terms: &[u32], slop: Option<u32>, in_order: bool| {
            let term_set = |term: &u32| TermSet { terms: vec![(*term, 1.0)], documents: None };
            let parts: Vec<TermSet> = terms.iter().map(term_set).collect();
            is_within_slop(&[&text], &parts, TermProximity { slop, in_order })
        };
        assert!(near(&[0, 1], Some(0), true) && near(&[1, 0], Some(1), true));
        assert!(!near(&[1, 0], Some(0), true) && near(&[1, 0], Some(0), false));
        assert!(!near(&[2, 1], None, true) && near(&[2, 1], None, false));
        assert!(near(&[0, 2], Some(0), false) && !near(&[0, 7], None, false));
    }
}
