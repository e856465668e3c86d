//! Compiles a query for one index: resolves its terms and tags to IDs, and estimates the cost and
//! the number of matches of each clause.
//!
//! A *pattern* is a prefix, suffix, infix, wildcard or fuzzy term. `expansion` has the terms that
//! match each one. An *attribute* is an indexed field, identified by its position in the schema. A
//! *scope* lists those that a term is restricted to, and its *mask* selects their postings.

use std::sync::Arc;

use super::{
    MatchKind, MatchNode, RangeClause, ScopeMask, ScorerKind, TagSet, TermKey, TermSet, TermStats,
    WEIGHTED_TERMS_MAX, name_and_doc_freq, proximity::ProximityTest, union::UnionNode,
};
use crate::search::{
    index::{DocumentIndex, posting_block::ALL_FIELDS},
    query::{
        ast::{ClauseKind, FieldScope, QueryClause, TermPattern},
        term_expansion::TermExpansion,
    },
    schema::IndexDefinition,
    text::{
        phonetics::phonetic_code,
        tokenizer::{PHONETIC_PREFIX, STEM_PREFIX, SYNONYM_PREFIX, prefixed_term},
    },
};

pub(super) struct QueryCompiler<'i> {
    pub(super) index: &'i DocumentIndex,
    /// The schema as the request sees it, which may have another language.
    pub(super) definition: &'i IndexDefinition,
    pub(super) stats: &'i TermStats,
    /// All terms of a pattern get the same IDF.
    pub(super) skips_term_weights: bool,
    /// Tags count for the score.
    pub(super) scores_tags: bool,
    pub(super) expansion: &'i TermExpansion,
    pub(super) scorer: ScorerKind,
}

/// A range with inclusive bounds that has the same numbers.
fn inclusive([low, high]: [f64; 2], exclusive: [bool; 2]) -> [f64; 2] {
    if exclusive[0] && low == f64::INFINITY || exclusive[1] && high == f64::NEG_INFINITY {
        return [f64::INFINITY, f64::NEG_INFINITY];
    }
    [
        if exclusive[0] { low.next_up() } else { low },
        if exclusive[1] { high.next_down() } else { high },
    ]
}

impl QueryCompiler<'_> {
    pub(super) fn compile(&self, clause: &QueryClause) -> MatchNode {
        let nodes = |clauses: &[QueryClause]| -> Vec<MatchNode> {
            clauses.iter().map(|clause| self.compile(clause)).collect()
        };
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
            ClauseKind::Term { pattern: TermPattern::Term(term), scope } => {
                let variants = self.variants(term, scope, clause.is_phonetic);
                MatchKind::Terms(self.term_set(&variants, scope))
            }
            ClauseKind::Term { pattern: TermPattern::Exact(text), scope } => {
                MatchKind::Terms(self.exact_term(text, scope))
            }
            ClauseKind::Term { pattern, scope } => MatchKind::Terms(self.expanded(pattern, scope)),
            ClauseKind::Phrase { terms, scope } => {
                let exact = |term: &String| self.exact_term(term.as_bytes(), scope);
                MatchKind::Phrase(terms.iter().map(exact).collect())
            }
            ClauseKind::Tags { attribute, patterns } => {
                MatchKind::Tags(*attribute, self.tags(*attribute, patterns))
            }
            ClauseKind::Range { attribute, bounds, exclusive } => {
                MatchKind::Range(*attribute, inclusive(*bounds, *exclusive))
            }
            ClauseKind::GeoRadius { attribute, center, radius_m } => {
                MatchKind::GeoRadius(*attribute, *center, *radius_m)
            }
            ClauseKind::Shape { attribute, relation, shape } => {
                MatchKind::Shape(*attribute, *relation, Arc::clone(shape))
            }
            ClauseKind::Missing { attribute } => MatchKind::Missing(*attribute),
            ClauseKind::VectorRange { attribute, radius, vector, name } => {
                let (radius, vector, name) = (*radius, vector.clone(), name.clone());
                let range = RangeClause { radius, vector, name, ..RangeClause::default() };
                MatchKind::VectorRange(*attribute, Box::new(range))
            }
            ClauseKind::And(clauses, proximity) => {
                let mut nodes = nodes(clauses);
                // As in Redis, `*` adds nothing to an intersection.
                let wildcards = nodes.iter_mut().filter(|node| matches!(node.kind, MatchKind::All));
                wildcards.for_each(|node| node.weight = 0.0);
                let test = ProximityTest::new(&nodes, *proximity);
                MatchKind::And(nodes, test)
            }
            ClauseKind::Or(clauses) => MatchKind::Or(UnionNode::new(nodes(clauses))),
            ClauseKind::Not(clause) => MatchKind::Not(Box::new(self.compile(clause))),
            ClauseKind::Optional(clause) => MatchKind::Optional(Box::new(self.compile(clause))),
        };
        let (cost, has_shapes) = (cost(&kind), kind.has_shapes());
        let (estimate, reads_documents) = (self.estimate(&kind), kind.reads_documents(self.index));
        MatchNode { estimate, cost, has_shapes, reads_documents, kind, weight: clause.weight }
    }

    /// An upper bound for the number of matches.
    fn estimate(&self, kind: &MatchKind) -> u64 {
        let estimate = match kind {
            MatchKind::Nothing => Some(0),
            MatchKind::Terms(terms) => Some(terms.posting_count),
            MatchKind::Phrase(parts) => parts.iter().map(|terms| terms.posting_count).min(),
            MatchKind::Tags(_, tags) => Some(tags.posting_count),
            MatchKind::And(nodes, _) => nodes.iter().map(|node| node.estimate).min(),
            MatchKind::Or(alternatives) => {
                Some(alternatives.nodes.iter().map(|node| node.estimate).sum())
            }
            _ => None,
        };
        estimate.unwrap_or(u64::MAX).min(self.index.len())
    }

    /// The tags that match any of the patterns.
    fn tags(&self, attribute: usize, patterns: &[TermPattern]) -> TagSet {
        let mut found = TagSet::default();
        let Some(tags) = self.index.tag_index(attribute) else { return found };
        for pattern in patterns {
            if let TermPattern::Exact(text) = pattern {
                found.literal_ids.extend(tags.term_id(text));
            } else if let Some(terms) = self.expansion.terms(Some(attribute), ALL_FIELDS, pattern) {
                found.ids.extend(&terms.ids);
                found.expanded.push(Arc::clone(&terms.documents));
            }
        }
        found.literal_ids.sort_unstable();
        found.literal_ids.dedup();
        found.ids.extend(&found.literal_ids);
        found.ids.sort_unstable();
        found.ids.dedup();
        found.posting_count = found.ids.iter().map(|tag| tags.postings(*tag).len()).sum();
        if self.scores_tags {
            self.weigh_tags(attribute, &mut found);
        }
        found
    }

    fn weigh_tags(&self, attribute: usize, tags: &mut TagSet) {
        // Without any text the average length is 0, and Redis' score is not a number.
        let is_undefined = self.scorer.is_standard_bm25() && self.stats.total_len == 0;
        let shares_idf = self.skips_term_weights || tags.ids.len() as u64 > WEIGHTED_TERMS_MAX;
        for tag in tags.ids.iter().copied() {
            let is_literal = tags.literal_ids.binary_search(&tag).is_ok();
            let idf = match shares_idf && !is_literal {
                _ if is_undefined => 0.0,
                true => self.shared_idf(),
                false => self.idf((Some(attribute), tag)),
            };
            match is_literal {
                true => tags.weighted_literals.push((tag, idf)),
                false => tags.weighted_expansions.push((tag, idf)),
            }
        }
    }

    /// The IDF of all terms of a pattern if there are too many: that of a term that is in one of
    /// two documents.
    fn shared_idf(&self) -> f64 {
        self.scorer.idf(2, 1)
    }

    fn exact_term(&self, text: &[u8], scope: &FieldScope) -> TermSet {
        self.term_set(self.index.terms.term_id(text).as_slice(), scope)
    }

    /// The terms that match a pattern.
    fn expanded(&self, pattern: &TermPattern, scope: &FieldScope) -> TermSet {
        let mut set = self.term_set(&[], scope);
        // `None` selects text terms, not the tags of an attribute.
        let Some(terms) = self.expansion.terms(None, set.mask.bits, pattern) else { return set };
        let common_idf = self.skips_term_weights.then(|| self.shared_idf());
        let with_idf = |id: &u32| (*id, common_idf.unwrap_or_else(|| self.idf((None, *id))));
        set.terms = terms.ids.iter().map(with_idf).collect();
        set.posting_count = terms.documents.len();
        set.documents = Some(Arc::clone(&terms.documents));
        set
    }

    fn term_set(&self, term_ids: &[u32], scope: &FieldScope) -> TermSet {
        TermSet {
            terms: term_ids.iter().map(|id| (*id, self.idf((None, *id)))).collect(),
            scope: scope.clone(),
            mask: ScopeMask::new(scope, self.index),
            documents: None,
            posting_count: term_ids.iter().map(|id| self.index.terms.postings(*id).len()).sum(),
        }
    }

    fn idf(&self, key: TermKey) -> f64 {
        let (name, own_count) = name_and_doc_freq(self.index, key);
        let count = self.stats.doc_freqs.get(&*name).copied().unwrap_or(own_count);
        self.scorer.idf(self.stats.documents.max(1), count)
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

/// The cost of testing a document, in work units (comparisons of numbers), without its shapes.
fn cost(kind: &MatchKind) -> usize {
    let sum = |nodes: &[MatchNode]| nodes.iter().map(|node| node.cost).sum::<usize>();
    match kind {
        // Beyond this many, the document's own terms are looked up.
        MatchKind::Terms(terms) => 10 * terms.terms.len().clamp(1, 32),
        MatchKind::Phrase(parts) => 32 * parts.len(),
        MatchKind::VectorRange(_, range) => 40 + range.vector.bytes() / 16,
        MatchKind::GeoRadius(..) => 16,
        MatchKind::And(nodes, None) => sum(nodes),
        MatchKind::And(nodes, Some(_)) => 4 * sum(nodes),
        MatchKind::Or(alternatives) => alternatives.cost(),
        MatchKind::Not(node) | MatchKind::Optional(node) => node.cost,
        MatchKind::Tags(..) => 8,
        _ => 2,
    }
}
