//! Term expansion for prefix, suffix, wildcard and fuzzy patterns: `sea*`, `*gle`, `w'e?gle'`,
//! `%eagel%`.
//!
//! The term dictionary is sorted, so a prefix is a range, and a Levenshtein automaton skips most of
//! it. For all other patterns every term is tested. This runs in steps of bounded work. Invariant:
//! after [`TermExpansion::catch_up`], all current matching terms are known, as far as the scan has
//! come.
//!
//! Documents may change between two steps. The index's *change counts*, of terms and of documents,
//! tell what has changed since. Stems and other derived terms sort before `FIRST_PLAIN_TERM`, and
//! match no pattern.

use std::sync::Arc;

use ahash::AHashMap;

use super::{
    ast::{ClauseKind, SearchQuery, TermPattern},
    fuzzy::{FuzzyAutomaton, FuzzyStep, SharedAutomaton},
    matcher::ScopeMask,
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

/// The cost of testing a term, in work units (comparisons of numbers).
const TERM_WORK: usize = 20;
/// The cost of computing an edit distance without an automaton.
const FUZZY_WORK: usize = 100;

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
    automaton: Option<FuzzyAutomaton>,
    /// The first term that was not tested yet.
    next: Vec<u8>,
    ids: Vec<u32>,
    documents: DocSetBuilder,
}

impl TermPattern {
    /// Whether the pattern must be expanded by scanning terms.
    pub(super) fn needs_expansion(&self) -> bool {
        !matches!(self, Self::Term(_) | Self::Exact(_))
    }

    /// The literal prefix of all matching terms.
    fn literal_prefix(&self) -> &[u8] {
        match self {
            Self::Prefix(text) => text,
            Self::Glob(text) => {
                let is_special = |byte: &u8| b"*?\\".contains(byte);
                &text[..text.iter().position(is_special).unwrap_or(text.len())]
            }
            _ => b"",
        }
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
        let next = first.max(key.pattern.literal_prefix()).to_vec();
        let documents = DocSetBuilder::new(index.doc_ids_used());
        Self { key, automaton, next, ids: Vec::new(), documents }
    }

    /// Tests some terms. Returns the work done, and whether more remain.
    fn advance(&mut self, inverted_index: &InvertedIndex, work: usize) -> (usize, bool) {
        let (pattern, mut done) = (&self.key.pattern, 0);
        let is_slow = matches!(pattern, TermPattern::Fuzzy(..)) && self.automaton.is_none();
        let (prefix, mut terms) = (pattern.literal_prefix(), inverted_index.terms_from(&self.next));
        loop {
            // Most terms fail in their first bytes, which the dictionary has at hand.
            if done < work
                && let Some(automaton) = &mut self.automaton
                && let Some((start, len)) = terms.peek_start()
            {
                match automaton.step(&start[..len], &mut self.next) {
                    FuzzyStep::SkipAhead => {
                        terms.seek(&self.next);
                        done += TERM_WORK;
                        continue;
                    }
                    FuzzyStep::End => break,
                    FuzzyStep::Accepted | FuzzyStep::Rejected => {}
                }
            }
            let has_prefix =
                |(term, _): &(&[u8], u32)| prefix.is_empty() || term.starts_with(prefix);
            let Some((term, term_id)) = terms.next().filter(has_prefix) else { break };
            if done >= work {
                self.next = term.to_vec();
                return (done, true);
            }
            done += if is_slow { FUZZY_WORK } else { TERM_WORK };
            let step = match &mut self.automaton {
                Some(automaton) => automaton.step(term, &mut self.next),
                None if pattern.matches(term) => FuzzyStep::Accepted,
                None => FuzzyStep::Rejected,
            };
            match step {
                FuzzyStep::Accepted => {
                    let postings = inverted_index.postings(term_id);
                    postings.add_to(&mut self.documents, self.key.fields);
                    self.ids.push(term_id);
                    done += TERM_WORK + postings.len() as usize / 2;
                }
                FuzzyStep::Rejected => {}
                FuzzyStep::SkipAhead => terms.seek(&self.next),
                FuzzyStep::End => break,
            }
        }
        (done, false)
    }
}

impl TermExpansion {
    /// Prepares the expansion of all patterns of a query.
    pub(crate) fn new(query: &SearchQuery, index: &DocumentIndex) -> Self {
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
        // All shards start with the same pattern.
        expansion.scan =
            expansion.queue.pop().map(|key| PatternScan::new(key, index, &query.automaton));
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
                done += TERM_WORK + scan.automaton.as_ref().map_or(0, FuzzyAutomaton::build_work);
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
        for (PatternKey { source, pattern, .. }, terms) in &mut self.expanded {
            let Some(dictionary) = inverted_index(index, *source) else { continue };
            let is_match = |(term, _): &(&[u8], u32)| {
                pattern.matches(term) && (source.is_some() || *term >= FIRST_PLAIN_TERM)
            };
            let added = dictionary.added_since(terms.change_count).filter(is_match);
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
