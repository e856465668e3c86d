//! Term expansion for prefix, suffix, wildcard and fuzzy patterns: `sea*`, `*gle`, `w'e?gle'`,
//! `%eagel%`.
//!
//! This runs in steps of bounded work ([`TermScan`]). Invariant: after
//! [`TermExpansion::catch_up`], all current matching terms are known, as far as the scan has come.
//!
//! Documents may change between two steps. The index's *change counts*, of terms and of documents,
//! tell what has changed since. Stems and other derived terms sort before `FIRST_PLAIN_TERM`, and
//! match no pattern.

use std::sync::Arc;

use ahash::AHashMap;

use super::{
    ast::{ClauseKind, SearchQuery, TermPattern},
    fuzzy::{FuzzyAutomaton, SharedAutomaton},
    matcher::ScopeMask,
    term_scan::{TERM_WORK, TermScan},
};
use crate::search::{
    index::{
        DocumentIndex,
        doc_set::{DocSet, DocSetBuilder},
        inverted_index::InvertedIndex,
        posting_block::ALL_FIELDS,
    },
    text::{
        tokenizer::{FIRST_PLAIN_TERM, edit_distance},
        wildcard::wildcard_matches,
    },
};

/// The terms that match a pattern.
#[derive(Debug, Default)]
pub(crate) struct ExpandedTerms {
    /// Sorted term IDs.
    pub(crate) ids: Vec<u32>,
    /// The union of their posting lists. It is exact for the documents that have not changed since
    /// the expansion began.
    pub(crate) documents: Arc<DocSet>,
    /// The change count of the inverted index at the last update.
    change_count: u64,
}

/// Selects the inverted index in which a pattern is expanded. A number is the position of a tag
/// field in the schema. `None` selects the index of all text fields.
pub(super) type TermSource = Option<usize>;

/// A pattern, and where it is searched.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PatternKey {
    source: TermSource,
    /// The mask of the fields whose postings count.
    fields: u8,
    pattern: TermPattern,
}

/// The patterns of a query with their matching terms.
#[derive(Debug, Default)]
pub(crate) struct TermExpansion {
    /// The patterns that were not begun.
    queue: Vec<PatternKey>,
    scan: Option<PatternScan>,
    expanded: AHashMap<PatternKey, ExpandedTerms>,
    /// The term change count of the index at the last update.
    change_count: u64,
    /// The document change count of the index at the start.
    doc_change_count: u64,
}

/// A pattern that is being expanded.
#[derive(Debug)]
struct PatternScan {
    key: PatternKey,
    terms: TermScan,
    ids: Vec<u32>,
    documents: DocSetBuilder,
}

impl TermPattern {
    /// Whether the pattern must be expanded by scanning terms.
    pub(super) fn needs_expansion(&self) -> bool {
        !matches!(self, Self::Term(_) | Self::Exact(_))
    }

    pub(crate) fn matches(&self, term: &[u8]) -> bool {
        match self {
            Self::Term(word) => term == word.as_bytes(),
            Self::Exact(text) => term == text,
            Self::Prefix(text) => term.starts_with(text),
            Self::Suffix(text) => term.ends_with(text),
            Self::Infix(text) => memchr::memmem::find(term, text).is_some(),
            Self::Glob(pattern) => wildcard_matches(pattern, term),
            Self::Fuzzy(word, edits_max) => std::str::from_utf8(term)
                .is_ok_and(|term| edit_distance(word, term, *edits_max).is_some()),
        }
    }
}

/// The inverted index of the text fields, or of a tag attribute.
pub(super) fn inverted_index(index: &DocumentIndex, source: TermSource) -> Option<&InvertedIndex> {
    source.map_or(Some(&index.terms), |attribute| index.tag_index(attribute))
}

impl PatternKey {
    fn matches(&self, term: &[u8]) -> bool {
        self.pattern.matches(term) && (self.source.is_some() || term >= FIRST_PLAIN_TERM)
    }
}

impl PatternScan {
    fn new(key: PatternKey, index: &DocumentIndex, shared: &SharedAutomaton) -> Self {
        let first = if key.source.is_some() { &b""[..] } else { FIRST_PLAIN_TERM };
        let automaton = match &key.pattern {
            // Tags need not be UTF-8.
            TermPattern::Fuzzy(word, edits_max) if key.source.is_none() => {
                FuzzyAutomaton::new(word, *edits_max, shared)
            }
            _ => None,
        };
        let dictionary = inverted_index(index, key.source).expect("only such patterns are queued");
        let terms = TermScan::new(&key.pattern, dictionary, first, automaton);
        let documents = DocSetBuilder::new(index.doc_ids_used());
        Self { key, terms, ids: Vec::new(), documents }
    }

    /// Tests some terms. Returns the work done, and whether more remain.
    fn advance(&mut self, inverted_index: &InvertedIndex, work: usize) -> (usize, bool) {
        self.terms.advance(&self.key.pattern, inverted_index, work, &mut |term_id| {
            let postings = inverted_index.postings(term_id);
            postings.add_to(&mut self.documents, self.key.fields);
            self.ids.push(term_id);
            postings.len() as usize / 2
        })
    }
}

impl TermExpansion {
    /// Prepares the expansion of all patterns of a query.
    pub(crate) fn new(query: &SearchQuery, index: &DocumentIndex) -> Self {
        let mut expansion = Self::queue_all(query, index);
        // All shards start with the same pattern.
        expansion.scan =
            expansion.queue.pop().map(|key| PatternScan::new(key, index, &query.automaton));
        expansion
    }

    /// Expands the patterns to the terms and tags of one document, which suffices for testing it.
    pub(crate) fn for_document(
        query: &SearchQuery,
        index: &DocumentIndex,
        doc_id: u32,
        work: &mut usize,
    ) -> Self {
        let mut expansion = Self::queue_all(query, index);
        expansion.queue.clear();
        for (key, ExpandedTerms { ids, .. }) in &mut expansion.expanded {
            let Some(dictionary) = inverted_index(index, key.source) else { continue };
            let words = index.texts(doc_id).flat_map(|(_, text)| text.terms());
            let own: Vec<u32> = match key.source {
                Some(at) => index.fields[at].tags(doc_id).collect(),
                None => words.map(|word| word.term_id).collect(),
            };
            *work += TERM_WORK * own.len();
            ids.extend(own.into_iter().filter(|term_id| key.matches(dictionary.text(*term_id))));
            ids.sort_unstable();
            ids.dedup();
        }
        expansion
    }

    fn queue_all(query: &SearchQuery, index: &DocumentIndex) -> Self {
        let mut expansion = Self {
            change_count: index.term_change_count(),
            doc_change_count: index.doc_change_count(),
            ..Self::default()
        };
        query.clause.visit_all(&mut |clause| match &clause.kind {
            ClauseKind::Term { pattern, scope } if pattern.needs_expansion() => {
                expansion.queue(None, ScopeMask::new(scope, index).bits, pattern, index);
            }
            ClauseKind::Tags { attribute, patterns } => {
                for pattern in patterns.iter().filter(|pattern| pattern.needs_expansion()) {
                    expansion.queue(Some(*attribute), ALL_FIELDS, pattern, index);
                }
            }
            _ => {}
        });
        expansion
    }

    fn queue(
        &mut self,
        source: TermSource,
        fields: u8,
        pattern: &TermPattern,
        index: &DocumentIndex,
    ) {
        let Some(dictionary) = inverted_index(index, source) else { return };
        let key = PatternKey { source, fields, pattern: pattern.clone() };
        let terms =
            ExpandedTerms { change_count: dictionary.change_count(), ..ExpandedTerms::default() };
        if self.expanded.insert(key.clone(), terms).is_none() {
            self.queue.push(key);
        }
    }

    /// Continues the expansion. Returns the work done, in work units.
    pub(crate) fn advance(&mut self, index: &DocumentIndex, work: usize) -> usize {
        let mut done = 0;
        while done < work {
            let Some(scan) = &mut self.scan else {
                let Some(key) = self.queue.pop() else { break };
                let scan =
                    self.scan.insert(PatternScan::new(key, index, &SharedAutomaton::default()));
                done +=
                    TERM_WORK + scan.terms.automaton.as_ref().map_or(0, FuzzyAutomaton::build_work);
                continue;
            };
            let dictionary = inverted_index(index, scan.key.source);
            let (used, has_more) =
                dictionary.map_or((0, false), |dictionary| scan.advance(dictionary, work - done));
            done += used;
            if !has_more {
                self.finish_scan();
            }
        }
        done
    }

    fn finish_scan(&mut self) {
        let Some(PatternScan { key, ids, documents, .. }) = self.scan.take() else { return };
        let terms = self.expanded.entry(key).or_default();
        terms.documents = Arc::new(documents.build());
        terms.ids.extend(ids);
        terms.ids.sort_unstable();
        terms.ids.dedup();
    }

    /// Whether all patterns are expanded.
    pub(crate) fn is_complete(&self) -> bool {
        self.queue.is_empty() && self.scan.is_none()
    }

    /// If the query has patterns: the document change count for which their documents are exact.
    pub(crate) fn doc_change_count(&self) -> Option<u64> {
        (!self.expanded.is_empty()).then_some(self.doc_change_count)
    }

    /// Whether any text pattern matches more than `count` terms.
    pub(crate) fn has_more_terms_than(&self, count: u64) -> bool {
        let mut words = self.expanded.iter().filter(|(key, _)| key.source.is_none());
        words.any(|(_, terms)| terms.ids.len() as u64 > count)
    }

    /// The approximate memory of the terms and their documents.
    pub(crate) fn bytes(&self) -> usize {
        let bytes = |terms: &ExpandedTerms| size_of_val(&terms.ids[..]) + terms.documents.bytes();
        self.expanded.values().map(bytes).sum()
    }

    /// Stops the expansion, omitting the terms that were not tested.
    pub(crate) fn stop_early(&mut self) {
        self.finish_scan();
        self.queue.clear();
    }

    /// Catches up with terms that were added to the index meanwhile. Returns whether its terms
    /// changed.
    pub(crate) fn catch_up(&mut self, index: &DocumentIndex) -> bool {
        let change_count = index.term_change_count();
        if std::mem::replace(&mut self.change_count, change_count) == change_count {
            return false;
        }
        for (key, terms) in &mut self.expanded {
            let Some(dictionary) = inverted_index(index, key.source) else { continue };
            let added =
                dictionary.added_since(terms.change_count).filter(|(term, _)| key.matches(term));
            terms.ids.extend(added.map(|(_, term_id)| term_id));
            terms.ids.sort();
            terms.ids.dedup();
            terms.change_count = dictionary.change_count();
        }
        true
    }

    /// The terms that match a pattern, with the documents that have them in these fields.
    pub(super) fn terms(
        &self,
        source: TermSource,
        fields: u8,
        pattern: &TermPattern,
    ) -> Option<&ExpandedTerms> {
        self.expanded.get(&PatternKey { source, fields, pattern: pattern.clone() })
    }
}
