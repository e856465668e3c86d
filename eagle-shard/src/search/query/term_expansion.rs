//! Term expansion for prefix, suffix, wildcard and fuzzy patterns: `sea*`, `*gle`, `w'e?gle'`,
//! `%eagel%`.
//!
//! The term dictionary is sorted, so a prefix is a range. For all other patterns every term is
//! tested, in slices. Invariant: after [`Expansion::go_on`], all current matching terms are known,
//! as far as the scan has come.

use ahash::AHashMap;
use roaring::RoaringBitmap;

use super::ast::{Criterion, Pattern, Question};
use crate::{
    glob::{self, Case},
    search::{
        index::{DocumentIndex, inverted_index::Dictionary},
        text::tokenizer::{FIRST_WORD, distance},
    },
};

/// The cost of testing a term, in work units (comparisons of numbers).
const TERM_WORK: usize = 20;
/// The cost of a fuzzy comparison.
const FUZZY_WORK: usize = 100;

/// Matching terms, and the union of their posting lists at the time each was tested.
#[derive(Clone, Debug, Default)]
pub(crate) struct Terms {
    /// Sorted term IDs.
    pub(crate) numbers: Vec<u32>,
    pub(crate) documents: RoaringBitmap,
    /// The change count of the inverted index at the last update.
    changed: u64,
}

/// The inverted index that a pattern is expanded in: that of a tag attribute, or `None` for text.
type TermSource = Option<usize>;

/// The patterns of a query with their matching terms.
#[derive(Debug, Default)]
pub(crate) struct Expansion {
    /// Patterns that are still being expanded. The last one is next.
    open: Vec<OpenPattern>,
    known: AHashMap<(TermSource, Pattern), Terms>,
    /// The term change count of the index at the last update.
    changed: u64,
}

#[derive(Debug)]
struct OpenPattern {
    source: TermSource,
    pattern: Pattern,
    /// The first term that was not tested yet.
    next: Vec<u8>,
    terms: Terms,
}

impl Pattern {
    /// Whether the pattern must be expanded by scanning terms.
    fn is_open(&self) -> bool {
        !matches!(self, Self::Word(_) | Self::Exact(_))
    }

    /// The literal prefix of all matching terms.
    fn beginning(&self) -> &[u8] {
        match self {
            Self::Prefix(text) => text,
            Self::Glob(text) => {
                let is_special = |byte: &u8| b"*?[\\".contains(byte);
                &text[..text.iter().position(is_special).unwrap_or(text.len())]
            }
            _ => b"",
        }
    }

    fn means(&self, term: &[u8]) -> bool {
        match self {
            Self::Word(word) => term == word.as_bytes(),
            Self::Exact(text) => term == text,
            Self::Prefix(text) => term.starts_with(text),
            Self::Suffix(text) => term.ends_with(text),
            Self::Infix(text) => memchr::memmem::find(term, text).is_some(),
            Self::Glob(pattern) => glob::matches(pattern, term, Case::Sensitive),
            Self::Fuzzy(word, far) => {
                std::str::from_utf8(term).is_ok_and(|term| distance(word, term, *far).is_some())
            }
        }
    }
}

/// The inverted index of the text fields, or of a tag attribute.
fn dictionary(index: &DocumentIndex, source: TermSource) -> Option<&Dictionary> {
    source.map_or(Some(&index.words), |attribute| index.tags(attribute))
}

impl Terms {
    fn add(&mut self, number: u32, dictionary: &Dictionary) {
        self.numbers.push(number);
        self.documents |= dictionary.documents(number);
    }

    /// Adds matching terms that are new since the last update.
    fn follow(&mut self, source: TermSource, pattern: &Pattern, dictionary: &Dictionary) {
        for (term, number) in dictionary.added_since(self.changed) {
            if pattern.means(term) && (source.is_some() || term >= FIRST_WORD) {
                self.add(number, dictionary);
            }
        }
        self.changed = dictionary.changed();
    }

    fn sort(&mut self) {
        self.numbers.sort_unstable();
        self.numbers.dedup();
    }
}

impl OpenPattern {
    /// Tests some terms. Returns the work done, and whether more remain.
    fn go_on(&mut self, dictionary: &Dictionary, work: usize) -> (usize, bool) {
        let each = if matches!(self.pattern, Pattern::Fuzzy(..)) { FUZZY_WORK } else { TERM_WORK };
        let (mut done, mut next) = (0, None);
        for (term, number) in dictionary.from(&self.next) {
            if !term.starts_with(self.pattern.beginning()) {
                break;
            }
            if done >= work {
                next = Some(term.to_vec());
                break;
            }
            done += each;
            if self.pattern.means(term) {
                self.terms.add(number, dictionary);
                done += TERM_WORK + dictionary.documents(number).len() as usize / 8;
            }
        }
        let has_more = next.is_some();
        self.next = next.unwrap_or_default();
        (done, has_more)
    }
}

impl Expansion {
    /// Prepares the expansion of all patterns of a query.
    pub(crate) fn new(question: &Question, index: &DocumentIndex) -> Self {
        let mut expansion = Self { changed: index.terms_changed(), ..Self::default() };
        question.clause.each(&mut |clause| match &clause.criterion {
            Criterion::Word { pattern, .. } => expansion.open(None, pattern, index),
            Criterion::Tags { attribute, patterns } => {
                let source = Some(*attribute);
                patterns.iter().for_each(|pattern| expansion.open(source, pattern, index));
            }
            _ => {}
        });
        expansion
    }

    fn open(&mut self, source: TermSource, pattern: &Pattern, index: &DocumentIndex) {
        let Some(dictionary) = dictionary(index, source).filter(|_| pattern.is_open()) else {
            return;
        };
        let first = if source.is_some() { &b""[..] } else { FIRST_WORD };
        let next = first.max(pattern.beginning()).to_vec();
        let terms = Terms { changed: dictionary.changed(), ..Terms::default() };
        self.open.push(OpenPattern { source, pattern: pattern.clone(), next, terms });
    }

    /// Continues the expansion. Returns the work done, in work units.
    pub(crate) fn go_on(&mut self, index: &DocumentIndex, work: usize) -> usize {
        let mut done = 0;
        while done < work
            && let Some(mut open) = self.open.pop()
        {
            let Some(dictionary) = dictionary(index, open.source) else { continue };
            let (used, has_more) = open.go_on(dictionary, work - done);
            done += used;
            if has_more {
                self.open.push(open);
            } else {
                self.close(open);
            }
        }
        done
    }

    fn close(&mut self, mut open: OpenPattern) {
        open.terms.sort();
        self.known.insert((open.source, open.pattern), open.terms);
    }

    /// Whether all patterns are expanded.
    pub(crate) fn is_whole(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether any text pattern matches more than `count` terms.
    pub(crate) fn has_more_words_than(&self, count: u64) -> bool {
        let words = self.known.iter().filter(|((source, _), _)| source.is_none());
        words.into_iter().any(|(_, terms)| terms.numbers.len() as u64 > count)
    }

    /// Stops the expansion, omitting the terms that were not tested.
    pub(crate) fn give_up(&mut self) {
        while let Some(open) = self.open.pop() {
            self.close(open);
        }
    }

    /// Catches up with terms that were added to the index meanwhile. Returns whether its terms
    /// changed.
    pub(crate) fn follow(&mut self, index: &DocumentIndex) -> bool {
        let changed = index.terms_changed();
        if std::mem::replace(&mut self.changed, changed) == changed {
            return false;
        }
        for ((source, pattern), terms) in &mut self.known {
            if let Some(dictionary) = dictionary(index, *source) {
                terms.follow(*source, pattern, dictionary);
                terms.sort();
            }
        }
        for OpenPattern { source, pattern, terms, .. } in &mut self.open {
            if let Some(dictionary) = dictionary(index, *source) {
                terms.follow(*source, pattern, dictionary);
            }
        }
        true
    }

    /// The terms that match a pattern.
    pub(crate) fn terms(&self, source: TermSource, pattern: &Pattern) -> Terms {
        self.known.get(&(source, pattern.clone())).cloned().unwrap_or_default()
    }
}
