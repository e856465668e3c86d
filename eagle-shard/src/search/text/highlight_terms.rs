//! Decides which tokens of a result the query has matched, for `HIGHLIGHT` and `SUMMARIZE`.
//!
//! The tokens are tested against the query, so the index needs no offsets. As in Redis, a term is
//! marked in every text of the document, whichever field it was searched in.
//!
//! A *pattern* is a prefix, suffix, infix, wildcard or fuzzy term. Stems, phonetic codes and
//! synonym groups are index terms too, marked by a prefix byte. An *attribute* is an indexed field,
//! and a `scope` lists those that a term is restricted to.

use std::sync::Arc;

use ahash::AHashMap;

use super::{
    phonetics::phonetic_code,
    tokenizer::{PHONETIC_PREFIX, STEM_PREFIX, SYNONYM_PREFIX, TextLanguage, prefixed_term},
};
use crate::search::{
    query::ast::{ClauseKind, QueryClause, SearchQuery, TermPattern},
    schema::{FieldSchema, FieldType, IndexDefinition},
};

/// The maximum number of patterns in a query with `HIGHLIGHT` or `SUMMARIZE`. Each is tested
/// against every token.
pub(crate) const PATTERNS_MAX: usize = 256;

/// The terms and patterns of a query that a document can contain.
#[derive(Debug)]
pub(crate) struct HighlightTerms {
    definition: Arc<IndexDefinition>,
    /// The index terms that the query looks for, each with the number of its query term.
    variants: AHashMap<Vec<u8>, usize>,
    patterns: Vec<(TermPattern, usize)>,
}

impl HighlightTerms {
    pub(crate) fn new(query: &SearchQuery, definition: &Arc<IndexDefinition>) -> Self {
        let (variants, patterns) = (AHashMap::new(), Vec::new());
        let mut terms = Self { definition: Arc::clone(definition), variants, patterns };
        terms.add_clause(&query.clause, false);
        terms
    }

    pub(crate) fn pattern_count(&self) -> usize {
        self.patterns.len()
    }

    fn add_clause(&mut self, clause: &QueryClause, is_negated: bool) {
        let number = self.variants.len() + self.patterns.len();
        match &clause.kind {
            ClauseKind::And(clauses, _) | ClauseKind::Or(clauses) => {
                clauses.iter().for_each(|clause| self.add_clause(clause, is_negated));
            }
            ClauseKind::Optional(clause) => self.add_clause(clause, is_negated),
            ClauseKind::Not(clause) => self.add_clause(clause, !is_negated),
            _ if is_negated => {}
            ClauseKind::Phrase { terms, .. } => {
                for (number, term) in (number..).zip(terms) {
                    self.variants.entry(term.clone().into_bytes()).or_insert(number);
                }
            }
            ClauseKind::Term { pattern: TermPattern::Exact(term), .. } => {
                self.variants.entry(term.clone()).or_insert(number);
            }
            ClauseKind::Term { pattern: TermPattern::Term(term), scope } => {
                let definition = &self.definition;
                let stem = definition
                    .has_stems(scope.as_deref())
                    .then(|| definition.language.stem(term).unwrap_or_else(|| term.clone()));
                let is_phonetic = clause.is_phonetic && definition.has_phonetics();
                let prefixed = prefixed_terms(definition, term, stem.as_deref(), is_phonetic);
                let plain = stem.into_iter().chain([term.clone()]).map(String::into_bytes);
                for variant in prefixed.into_iter().chain(plain) {
                    self.variants.entry(variant).or_insert(number);
                }
            }
            ClauseKind::Term { pattern, .. } => self.patterns.push((pattern.clone(), number)),
            _ => {}
        }
    }

    pub(super) fn is_stop_word(&self, token: &str) -> bool {
        self.definition.is_stop_word(token)
    }

    /// The number of the query term that a token of this attribute matches.
    pub(super) fn matching_term(
        &self,
        token: &str,
        attribute: &FieldSchema,
        language: TextLanguage,
    ) -> Option<usize> {
        let FieldType::Text { stems, phonetic, .. } = &attribute.kind else { return None };
        if !attribute.is_indexed {
            return None;
        }
        let known = |variant: &[u8]| self.variants.get(variant).copied();
        let by_variant = || {
            let stem = stems.then(|| language.indexed_stem(token)).flatten();
            let prefixed =
                prefixed_terms(&self.definition, token, stem.as_deref(), phonetic.is_some());
            prefixed.iter().find_map(|variant| known(variant))
        };
        let by_pattern = || {
            let found = self.patterns.iter().find(|(pattern, _)| pattern.matches(token.as_bytes()));
            found.map(|(_, number)| *number)
        };
        known(token.as_bytes()).or_else(by_variant).or_else(by_pattern)
    }
}

/// The index terms for the stem, the phonetic code and the synonym groups of a word.
fn prefixed_terms(
    definition: &IndexDefinition,
    word: &str,
    stem: Option<&str>,
    is_phonetic: bool,
) -> Vec<Vec<u8>> {
    let stem = stem.map(|stem| prefixed_term(STEM_PREFIX, stem.as_bytes()));
    let code = is_phonetic.then(|| phonetic_code(word)).flatten();
    let code = code.map(|code| prefixed_term(PHONETIC_PREFIX, code.as_bytes()));
    let groups = definition.synonym_groups(word).map(|group| prefixed_term(SYNONYM_PREFIX, group));
    stem.into_iter().chain(code).chain(groups).collect()
}
