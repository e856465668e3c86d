//! Term expansion for prefix, suffix, wildcard and fuzzy patterns: `sea*`, `*gle`, `w'e?gle'`,
//! `%eagel%`.
//!
//! The term dictionary is sorted, so a prefix is a range. For all other patterns every term is
//! tested, in steps of bounded work. Invariant: after [`TermExpansion::advance`], all current
//! matching terms are known, as far as the scan has come.

use ahash::AHashMap;
use roaring::RoaringBitmap;

use super::ast::{ClauseKind, SearchQuery, TermPattern};
use crate::{
    glob::{self, MatchCase},
    search::{
        index::{DocumentIndex, inverted_index::InvertedIndex},
        text::tokenizer::{FIRST_PLAIN_TERM, edit_distance},
    },
};

/// The cost of testing a term, in work units (comparisons of numbers).
const TERM_WORK: usize = 20;
/// The cost of a fuzzy comparison.
const FUZZY_WORK: usize = 100;

/// Matching terms, and the union of their posting lists at the time each was tested.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExpandedTerms {
    /// Sorted term IDs.
    pub(crate) ids: Vec<u32>,
    pub(crate) documents: RoaringBitmap,
    /// The change count of the inverted index at the last update.
    change_count: u64,
}

/// The inverted index that a pattern is expanded in: that of a tag attribute, or `None` for text.
type TermSource = Option<usize>;

/// The patterns of a query with their matching terms.
#[derive(Debug, Default)]
pub(crate) struct TermExpansion {
    /// Patterns that are still being expanded. The last one is next.
    queue: Vec<PendingPattern>,
    expanded: AHashMap<(TermSource, TermPattern), ExpandedTerms>,
    /// The term change count of the index at the last update.
    change_count: u64,
}

#[derive(Debug)]
struct PendingPattern {
    source: TermSource,
    pattern: TermPattern,
    /// The first term that was not tested yet.
    next: Vec<u8>,
    terms: ExpandedTerms,
}

impl TermPattern {
    /// Whether the pattern must be expanded by scanning terms.
    fn needs_expansion(&self) -> bool {
        !matches!(self, Self::Term(_) | Self::Exact(_))
    }

    /// The literal prefix of all matching terms.
    fn literal_prefix(&self) -> &[u8] {
        match self {
            Self::Prefix(text) => text,
            Self::Glob(text) => {
                let is_special = |byte: &u8| b"*?[\\".contains(byte);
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
            Self::Glob(pattern) => glob::matches(pattern, term, MatchCase::Sensitive),
            Self::Fuzzy(word, edits_max) => std::str::from_utf8(term)
                .is_ok_and(|term| edit_distance(word, term, *edits_max).is_some()),
        }
    }
}

/// The inverted index of the text fields, or of a tag attribute.
fn inverted_index(index: &DocumentIndex, source: TermSource) -> Option<&InvertedIndex> {
    source.map_or(Some(&index.terms), |attribute| index.tag_index(attribute))
}

impl ExpandedTerms {
    fn add(&mut self, term_id: u32, inverted_index: &InvertedIndex) {
        self.ids.push(term_id);
        self.documents |= inverted_index.postings(term_id);
    }

    /// Adds matching terms that are new since the last update.
    fn catch_up(
        &mut self,
        source: TermSource,
        pattern: &TermPattern,
        inverted_index: &InvertedIndex,
    ) {
        for (term, term_id) in inverted_index.added_since(self.change_count) {
            if pattern.matches(term) && (source.is_some() || term >= FIRST_PLAIN_TERM) {
                self.add(term_id, inverted_index);
            }
        }
        self.change_count = inverted_index.change_count();
    }

    fn sort(&mut self) {
        self.ids.sort_unstable();
        self.ids.dedup();
    }
}

impl PendingPattern {
    /// Tests some terms. Returns the work done, and whether more remain.
    fn advance(&mut self, inverted_index: &InvertedIndex, work: usize) -> (usize, bool) {
        let term_cost =
            if matches!(self.pattern, TermPattern::Fuzzy(..)) { FUZZY_WORK } else { TERM_WORK };
        let (mut done, mut next) = (0, None);
        for (term, term_id) in inverted_index.terms_from(&self.next) {
            if !term.starts_with(self.pattern.literal_prefix()) {
                break;
            }
            if done >= work {
                next = Some(term.to_vec());
                break;
            }
            done += term_cost;
            if self.pattern.matches(term) {
                self.terms.add(term_id, inverted_index);
                done += TERM_WORK + inverted_index.postings(term_id).len() as usize / 8;
            }
        }
        let has_more = next.is_some();
        self.next = next.unwrap_or_default();
        (done, has_more)
    }
}

impl TermExpansion {
    /// Prepares the expansion of all patterns of a query.
    pub(crate) fn new(query: &SearchQuery, index: &DocumentIndex) -> Self {
        let mut expansion = Self { change_count: index.term_change_count(), ..Self::default() };
        query.clause.visit_all(&mut |clause| match &clause.kind {
            ClauseKind::Term { pattern, .. } => expansion.queue(None, pattern, index),
            ClauseKind::Tags { attribute, patterns } => {
                let source = Some(*attribute);
                patterns.iter().for_each(|pattern| expansion.queue(source, pattern, index));
            }
            _ => {}
        });
        expansion
    }

    fn queue(&mut self, source: TermSource, pattern: &TermPattern, index: &DocumentIndex) {
        let Some(dictionary) = inverted_index(index, source).filter(|_| pattern.needs_expansion())
        else {
            return;
        };
        let first = if source.is_some() { &b""[..] } else { FIRST_PLAIN_TERM };
        let next = first.max(pattern.literal_prefix()).to_vec();
        let terms =
            ExpandedTerms { change_count: dictionary.change_count(), ..ExpandedTerms::default() };
        self.queue.push(PendingPattern { source, pattern: pattern.clone(), next, terms });
    }

    /// Continues the expansion. Returns the work done, in work units.
    pub(crate) fn advance(&mut self, index: &DocumentIndex, work: usize) -> usize {
        let mut done = 0;
        while done < work
            && let Some(mut pending) = self.queue.pop()
        {
            let Some(dictionary) = inverted_index(index, pending.source) else { continue };
            let (used, has_more) = pending.advance(dictionary, work - done);
            done += used;
            if has_more {
                self.queue.push(pending);
            } else {
                self.finish_pattern(pending);
            }
        }
        done
    }

    fn finish_pattern(&mut self, mut pending: PendingPattern) {
        pending.terms.sort();
        self.expanded.insert((pending.source, pending.pattern), pending.terms);
    }

    /// Whether all patterns are expanded.
    pub(crate) fn is_complete(&self) -> bool {
        self.queue.is_empty()
    }

    /// Whether any text pattern matches more than `count` terms.
    pub(crate) fn has_more_terms_than(&self, count: u64) -> bool {
        let words = self.expanded.iter().filter(|((source, _), _)| source.is_none());
        words.into_iter().any(|(_, terms)| terms.ids.len() as u64 > count)
    }

    /// Stops the expansion, omitting the terms that were not tested.
    pub(crate) fn stop_early(&mut self) {
        while let Some(pending) = self.queue.pop() {
            self.finish_pattern(pending);
        }
    }

    /// Catches up with terms that were added to the index meanwhile. Returns whether its terms
    /// changed.
    pub(crate) fn catch_up(&mut self, index: &DocumentIndex) -> bool {
        let change_count = index.term_change_count();
        if std::mem::replace(&mut self.change_count, change_count) == change_count {
            return false;
        }
        for ((source, pattern), terms) in &mut self.expanded {
            if let Some(dictionary) = inverted_index(index, *source) {
                terms.catch_up(*source, pattern, dictionary);
                terms.sort();
            }
        }
        for PendingPattern { source, pattern, terms, .. } in &mut self.queue {
            if let Some(dictionary) = inverted_index(index, *source) {
                terms.catch_up(*source, pattern, dictionary);
            }
        }
        true
    }

    /// The terms that match a pattern.
    pub(crate) fn terms(&self, source: TermSource, pattern: &TermPattern) -> ExpandedTerms {
        self.expanded.get(&(source, pattern.clone())).cloned().unwrap_or_default()
    }
}
