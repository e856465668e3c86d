//! Matching and scoring. A matcher is a query compiled for one index, with terms and tags resolved
//! to IDs.
//!
//! ```text
//!  QueryClause ─▶ QueryMatcher ─┬▶ candidates   the matches as a set, or a superset of them
//!                               ├▶ matches      tests one document at a time
//!                               ├▶ score
//!                               └▶ ScorePruner  finds the matches that may be among the best
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `compiler` | from clauses to nodes |
//! | `candidates` | evaluates a query with set operations |
//! | `union` | finds the alternatives of a long union that a document may match |
//! | `proximity` | phrases, `SLOP` and `INORDER` |
//! | `scoring` | the scorers |
//! | `score_explanation` | `EXPLAINSCORE` |
//! | `clause_counter` | the matches of each clause, for `FT.PROFILE` |
//! | `pruning` | skips documents by upper bounds for their scores |
//!
//! `matches` and `score` define the results. `candidates` and `ScorePruner` only save calls of
//! them.
//!
//! A *pattern* is a prefix, suffix, infix, wildcard or fuzzy term, and its *expansion* finds the
//! terms that match it. A *scope* lists the text fields that a term is restricted to.

mod candidates;
mod clause_counter;
mod compiler;
mod proximity;
mod pruning;
mod score_explanation;
mod scoring;
mod union;
mod vector_distance;

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use ahash::AHashSet;

pub(crate) use self::{
    candidates::CandidateSet,
    clause_counter::ClauseCounter,
    pruning::{ScoreCollector, ScorePlan, SharedScoreFloor},
    scoring::ScorerKind,
    vector_distance::{ColdDocument, exact_distance},
};
use self::{
    compiler::QueryCompiler, proximity::ProximityTest, scoring::DocScorer, union::UnionNode,
    vector_distance::RangeClause,
};
use super::{
    ast::FieldScope,
    request::SearchRequest,
    term_expansion::{TermExpansion, TermSource, inverted_index},
};
use crate::{
    geo::shape::distance_m,
    search::index::{
        DocumentIndex,
        doc_set::DocSet,
        geometry::{GeoShape, ShapeRelation},
        posting_block::ALL_FIELDS,
        term_vector::{TermOccurrences, TermVector},
        text_indexing::SHARED_FIELD_BIT,
    },
    shard::Shard,
};

/// If a query expands to more terms than this, all terms of a pattern get the same IDF. This bounds
/// the statistics that shards exchange.
pub(crate) const WEIGHTED_TERMS_MAX: u64 = 1000;
/// Up to this many terms, a document is looked up in their posting lists.
const POSTING_LOOKUP_TERMS: usize = 4;
/// The first byte of a tag in [`TermStats`]. Stems and other derived terms have lower ones.
const TAG_PREFIX: u8 = 4;

/// A term or a tag: `None` for a text term or else the position of the tag field, and its ID.
type TermKey = (TermSource, u32);

/// Term statistics for scoring, of one shard or of all.
#[derive(Clone, Debug, Default)]
pub struct TermStats {
    pub(crate) documents: u64,
    pub(crate) total_len: u64,
    /// The document frequency of each term and tag.
    pub(crate) doc_freqs: BTreeMap<Vec<u8>, u64>,
    /// The query expands to too many terms to weight each one, so all terms of a pattern get the
    /// same IDF.
    pub(crate) skips_term_weights: bool,
}

/// A query compiled for one index.
#[derive(Debug)]
pub(crate) struct QueryMatcher {
    root: MatchNode,
    scorer: ScorerKind,
    /// The average length of the documents.
    avg_doc_len: f64,
    /// What `BM25STD.TANH` divides scores by.
    tanh_factor: f64,
    /// The index has no `NOFREQS`, with which each term of a document counts once.
    counts_frequencies: bool,
    /// The query selects the documents among which `KNN` searches.
    is_knn_filter: bool,
}

#[derive(Debug)]
struct MatchNode {
    kind: MatchKind,
    weight: f64,
    /// An upper bound for the number of matches when it was compiled.
    estimate: u64,
    /// The cost of testing a document, in work units (comparisons of numbers), without its shapes.
    cost: usize,
    has_shapes: bool,
    /// It has a vector range whose distances come from the documents.
    reads_documents: bool,
}

/// A compiled clause. A leading `usize` is the position of a field in the schema.
#[derive(Debug)]
enum MatchKind {
    All,
    Nothing,
    Terms(TermSet),
    /// Consecutive terms.
    Phrase(Vec<TermSet>),
    Tags(usize, TagSet),
    /// Both bounds are inclusive.
    Range(usize, [f64; 2]),
    GeoRadius(usize, [f64; 2], f64),
    Shape(usize, ShapeRelation, Arc<GeoShape>),
    Missing(usize),
    VectorRange(usize, Box<RangeClause>),
    And(Vec<MatchNode>, Option<ProximityTest>),
    Or(UnionNode),
    Not(Box<MatchNode>),
    Optional(Box<MatchNode>),
}

/// A disjunction of terms within some text fields.
#[derive(Debug)]
struct TermSet {
    /// Sorted term IDs, each with its IDF.
    terms: Vec<(u32, f64)>,
    scope: FieldScope,
    mask: ScopeMask,
    /// For a pattern, the documents that its expansion has collected.
    documents: Option<Arc<DocSet>>,
    posting_count: u64,
}

/// A disjunction of tags.
#[derive(Debug, Default)]
struct TagSet {
    /// All tag IDs, sorted.
    ids: Vec<u32>,
    /// Those that the query names literally.
    literal_ids: Vec<u32>,
    /// The documents that the expansions of its patterns have collected.
    expanded: Vec<Arc<DocSet>>,
    posting_count: u64,
    /// If tags count for the score: the literal ones and all others, sorted, each with its IDF.
    weighted_literals: Vec<(u32, f64)>,
    weighted_expansions: Vec<(u32, f64)>,
}

/// Selects the postings of some text fields. A posting has a bit for each field with the term.
#[derive(Clone, Copy, Debug)]
pub(super) struct ScopeMask {
    pub(super) bits: u8,
    /// It selects no others, although the later fields of a schema share a bit.
    is_exact: bool,
}

/// The name of a term or tag in [`TermStats`], and the number of this shard's documents with it.
fn name_and_doc_freq(index: &DocumentIndex, (source, term_id): TermKey) -> (Cow<'_, [u8]>, u64) {
    let terms = inverted_index(index, source).expect("the ID is from this inverted index");
    let name = match source {
        Some(at) => {
            [&[TAG_PREFIX][..], &(at as u16).to_le_bytes(), terms.text(term_id)].concat().into()
        }
        None => terms.text(term_id).into(),
    };
    (name, terms.postings(term_id).len())
}

impl ScopeMask {
    pub(super) fn new(scope: &FieldScope, index: &DocumentIndex) -> Self {
        let Some(scope) = scope else { return Self { bits: ALL_FIELDS, is_exact: true } };
        let (mut inside, mut outside) = (0, 0);
        for field in &index.text_fields {
            *(if scope.contains(&field.at) { &mut inside } else { &mut outside }) |= field.bit;
        }
        Self { bits: inside, is_exact: inside & outside & SHARED_FIELD_BIT == 0 }
    }
}

impl TermSet {
    fn covers(&self, attribute: usize) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.contains(&attribute))
    }

    /// Visits the terms that occur in a text, each with its IDF.
    #[inline]
    fn for_each_in<'t>(
        &self,
        text: &TermVector<'t>,
        mut visit: impl FnMut(TermOccurrences<'t>, f64),
    ) {
        if self.terms.len() <= 1 + text.token_count as usize / 32 {
            for (term_id, idf) in &self.terms {
                text.find(*term_id).inspect(|found| visit(*found, *idf));
            }
            return;
        }
        for found in text.terms() {
            if let Ok(at) = self.terms.binary_search_by_key(&found.term_id, |(known, _)| *known) {
                visit(found, self.terms[at].1);
            }
        }
    }

    fn matches(&self, index: &DocumentIndex, doc_id: u32) -> bool {
        if self.terms.len() <= POSTING_LOOKUP_TERMS && self.mask.is_exact {
            let posting = |(term_id, _): &(u32, f64)| index.terms.postings(*term_id).get(doc_id);
            let mut postings = self.terms.iter().filter_map(posting);
            return postings.any(|posting| posting.fields & self.mask.bits != 0);
        }
        index.texts(doc_id).filter(|(field, _)| self.covers(field.at)).any(|(_, text)| {
            let mut is_found = false;
            self.for_each_in(&text, |_, _| is_found = true);
            is_found
        })
    }
}

impl QueryMatcher {
    /// Compiles a query. Without `stats`, it scores with those of this index alone.
    pub(crate) fn new(
        request: &SearchRequest,
        index: &DocumentIndex,
        stats: Option<&TermStats>,
        expansion: &TermExpansion,
    ) -> Self {
        let (documents, total_len) = (index.len(), index.docs.total_len());
        let local_stats = TermStats { documents, total_len, ..TermStats::default() };
        let stats = stats.unwrap_or(&local_stats);
        let SearchRequest { scorer, definition, query, .. } = request;
        let scorer = *scorer;
        let scores_tags = request.scores_tags();
        let compile = |skips_term_weights| {
            let compiler = QueryCompiler {
                index,
                definition,
                stats,
                skips_term_weights,
                scores_tags,
                expansion,
                scorer,
            };
            let (mut root, is_knn_filter) = (compiler.compile(&query.clause), query.knn.is_some());
            if is_knn_filter && matches!(root.kind, MatchKind::All) {
                root.weight = 0.0;
            }
            Self {
                root,
                scorer,
                avg_doc_len: stats.total_len as f64 / stats.documents.max(1) as f64,
                tanh_factor: request.tanh_factor.into(),
                counts_frequencies: !definition.has_option("NOFREQS"),
                is_knn_filter,
            }
        };
        let skips = stats.skips_term_weights || expansion.has_more_terms_than(WEIGHTED_TERMS_MAX);
        let matcher = compile(skips);
        let has_patterns = expansion.doc_change_count().is_some();
        if !skips && has_patterns && matcher.has_too_many_terms() { compile(true) } else { matcher }
    }

    /// Whether the query has too many terms to weight each one.
    fn has_too_many_terms(&self) -> bool {
        let (mut count, max) = (0, WEIGHTED_TERMS_MAX as usize);
        self.root.for_each_weighted(&mut |_, terms, _| count += terms.len());
        if count <= max {
            return false;
        }
        let mut distinct = AHashSet::new();
        self.root.for_each_weighted(&mut |source, terms, _| {
            if distinct.len() <= max {
                distinct.extend(terms.iter().take(max + 1).map(|(term_id, _)| (source, *term_id)));
            }
        });
        distinct.len() > max
    }

    /// This shard's document frequencies of the scored terms. Omits those of patterns if there are
    /// too many.
    pub(crate) fn term_stats(&self, index: &DocumentIndex) -> TermStats {
        let (mut terms, skips_term_weights) = (BTreeMap::new(), self.has_too_many_terms());
        self.root.for_each_weighted(&mut |source, weighted, is_pattern| {
            if is_pattern && skips_term_weights {
                return;
            }
            for (term_id, _) in weighted {
                let (name, doc_freq) = name_and_doc_freq(index, (source, *term_id));
                terms.insert(name.into_owned(), doc_freq);
            }
        });
        TermStats {
            documents: index.len(),
            total_len: index.docs.total_len(),
            doc_freqs: terms,
            skips_term_weights,
        }
    }

    /// Whether [`Self::load_distances`] has anything to do.
    pub(crate) fn reads_documents(&self) -> bool {
        self.root.reads_documents
    }

    /// Reads what the vector ranges need of a document, before it is matched or scored. The
    /// distances that the query yields need `is_result`. Returns how often it has read it.
    #[inline]
    pub(crate) fn load_distances(
        &self,
        source: (&Shard, &DocumentIndex),
        doc_id: u32,
        is_result: bool,
    ) -> Result<usize, ColdDocument> {
        if self.reads_documents() {
            self.root.load_distances(source, doc_id, is_result)
        } else {
            Ok(0)
        }
    }

    /// Whether a live document matches.
    pub(crate) fn matches(&self, index: &DocumentIndex, doc_id: u32) -> bool {
        self.root.matches(index, doc_id)
    }

    /// The cost of testing a document, in work units (comparisons of numbers).
    pub(crate) fn cost(&self, index: &DocumentIndex, doc_id: u32) -> usize {
        self.root.cost + self.root.shape_cost(index, doc_id)
    }

    /// The cost of scoring a document, in work units.
    pub(crate) fn score_cost(&self, index: &DocumentIndex, doc_id: u32) -> usize {
        let norm_work = match self.scorer {
            ScorerKind::TfIdf => index.max_term_frequency_work(doc_id),
            _ => 0,
        };
        4 * self.cost(index, doc_id) + norm_work
    }

    /// The vector distance that the query yields under this name.
    pub(crate) fn distance(&self, index: &DocumentIndex, name: &[u8], doc_id: u32) -> Option<f64> {
        self.root.distance(index, name, doc_id)
    }

    /// The score of a matching document.
    pub(crate) fn score(&self, index: &DocumentIndex, doc_id: u32) -> f64 {
        DocScorer::new(self, index, doc_id, &[]).score()
    }
}

impl MatchKind {
    fn children(&self) -> &[MatchNode] {
        match self {
            Self::And(nodes, _) => nodes,
            Self::Or(alternatives) => &alternatives.nodes,
            Self::Not(node) | Self::Optional(node) => std::slice::from_ref(node),
            _ => &[],
        }
    }

    fn has_shapes(&self) -> bool {
        matches!(self, Self::Shape(..)) || self.children().iter().any(|node| node.has_shapes)
    }
}

impl MatchNode {
    fn for_each_term_set<'t>(&'t self, visit: &mut impl FnMut(&'t TermSet)) {
        match &self.kind {
            MatchKind::Terms(terms) => visit(terms),
            MatchKind::Phrase(parts) => parts.iter().for_each(visit),
            kind => kind.children().iter().for_each(|node| node.for_each_term_set(visit)),
        }
    }

    /// Visits the terms and tags that have an IDF, and tells whether they come from a pattern.
    fn for_each_weighted(&self, visit: &mut impl FnMut(TermSource, &[(u32, f64)], bool)) {
        match &self.kind {
            MatchKind::Terms(set) => visit(None, &set.terms, set.documents.is_some()),
            MatchKind::Phrase(parts) => parts.iter().for_each(|set| visit(None, &set.terms, false)),
            MatchKind::Tags(at, tags) => {
                visit(Some(*at), &tags.weighted_literals, false);
                visit(Some(*at), &tags.weighted_expansions, true);
            }
            kind => kind.children().iter().for_each(|node| node.for_each_weighted(visit)),
        }
    }

    fn shape_cost(&self, index: &DocumentIndex, doc_id: u32) -> usize {
        match &self.kind {
            _ if !self.has_shapes => 0,
            MatchKind::Shape(at, _, shape) => {
                let near = index.fields[*at]
                    .shape(doc_id)
                    .filter(|own| own.bounds.overlaps(&shape.bounds));
                let Some(own) = near.map(GeoShape::vertex_count) else { return 10 };
                // Each edge of one shape is compared with all edges of the other.
                100 + 40 * (own + shape.vertex_count()) + 4 * own * shape.vertex_count()
            }
            kind => kind.children().iter().map(|node| node.shape_cost(index, doc_id)).sum(),
        }
    }

    fn matches(&self, index: &DocumentIndex, doc_id: u32) -> bool {
        match &self.kind {
            MatchKind::All | MatchKind::Optional(_) => true,
            MatchKind::Nothing => false,
            MatchKind::Terms(terms) => terms.matches(index, doc_id),
            MatchKind::Phrase(parts) => proximity::has_phrase(parts, index, doc_id),
            MatchKind::Tags(at, tags) => {
                index.fields[*at].tags(doc_id).any(|tag| tags.ids.binary_search(&tag).is_ok())
            }
            MatchKind::Range(at, range) => {
                let numbers = index.fields[*at].numbers();
                numbers.is_some_and(|numbers| numbers.column.has_value_in(doc_id, *range))
            }
            MatchKind::GeoRadius(at, center, radius_m) => index.fields[*at]
                .points(doc_id)
                .any(|point| distance_m(*center, point) <= *radius_m),
            MatchKind::Shape(at, relation, shape) => {
                let own = index.fields[*at].shape(doc_id);
                own.is_some_and(|own| relation.holds(own, shape))
            }
            MatchKind::Missing(at) => !index.fields[*at].docs_with_field.contains(doc_id),
            MatchKind::VectorRange(at, range) => {
                range.distance(index, *at, doc_id).is_some_and(|distance| distance <= range.radius)
            }
            MatchKind::And(nodes, proximity) => {
                nodes.iter().all(|node| node.matches(index, doc_id))
                    && proximity.as_ref().is_none_or(|test| test.holds(nodes, index, doc_id))
            }
            MatchKind::Or(alternatives) => {
                alternatives.possible(index, doc_id).any(|node| node.matches(index, doc_id))
            }
            MatchKind::Not(node) => !node.matches(index, doc_id),
        }
    }

    fn distance(&self, index: &DocumentIndex, name: &[u8], doc_id: u32) -> Option<f64> {
        match &self.kind {
            MatchKind::VectorRange(at, range) if range.name.as_deref() == Some(name) => {
                range.distance(index, *at, doc_id)
            }
            kind => kind.children().iter().find_map(|node| node.distance(index, name, doc_id)),
        }
    }
}
