//! Finds the terms of an inverted index that match one pattern, in steps of bounded work.
//!
//! | pattern | terms that are tested |
//! | --- | --- |
//! | prefix | a range of the sorted dictionary |
//! | fuzzy | those that a Levenshtein automaton does not skip |
//! | suffix, infix, wildcard | with `WITHSUFFIXTRIE`, those that share a trigram with it; else all |

use super::{
    ast::TermPattern,
    fuzzy::{FuzzyAutomaton, FuzzyStep},
};
use crate::search::index::inverted_index::InvertedIndex;

/// The cost of testing a term, in work units (comparisons of numbers).
pub(super) const TERM_WORK: usize = 20;
/// The cost of computing an edit distance without an automaton.
const FUZZY_WORK: usize = 100;
/// From this length on, the literal prefix of a wildcard selects terms as well as a trigram does.
const SELECTIVE_PREFIX_BYTES: usize = 3;

/// Takes the ID of a matching term, perhaps more than once. Returns its work in work units.
type TermCollector<'a> = &'a mut dyn FnMut(u32) -> usize;

/// The progress of a search for terms.
#[derive(Debug)]
pub(crate) struct TermScan {
    pub(super) automaton: Option<FuzzyAutomaton>,
    /// The first term of the dictionary that was not tested yet.
    pub(crate) next: Vec<u8>,
    /// The remaining trigrams whose terms are tested instead, and the next term ID of the last one.
    trigrams: Option<(Vec<Vec<u8>>, u32)>,
}

/// Whether a byte has a meaning in a wildcard.
fn is_special(byte: &u8) -> bool {
    b"*?\\".contains(byte)
}

impl TermPattern {
    /// The literal prefix of all matching terms.
    fn literal_prefix(&self) -> &[u8] {
        match self {
            Self::Prefix(text) => text,
            Self::Glob(text) => &text[..text.iter().position(is_special).unwrap_or(text.len())],
            _ => b"",
        }
    }

    /// Trigrams of which each matching term has one.
    fn covering_trigrams(&self, terms: &InvertedIndex) -> Option<Vec<Vec<u8>>> {
        let trigrams = terms.trigrams()?;
        match self {
            Self::Suffix(text) => trigrams.covering(&[], text),
            Self::Infix(text) => trigrams.covering(&[text], b""),
            Self::Glob(text) if self.literal_prefix().len() < SELECTIVE_PREFIX_BYTES => {
                let literals: Vec<&[u8]> = text.split(is_special).collect();
                let (suffix, infixes) = literals.split_last()?;
                trigrams.covering(infixes, suffix)
            }
            _ => None,
        }
    }
}

impl TermScan {
    /// Starts at the term `first`. A fuzzy pattern without an automaton is compared with all terms.
    pub(crate) fn new(
        pattern: &TermPattern,
        terms: &InvertedIndex,
        first: &[u8],
        automaton: Option<FuzzyAutomaton>,
    ) -> Self {
        let trigrams = pattern.covering_trigrams(terms).map(|trigrams| (trigrams, 0));
        Self { automaton, next: first.max(pattern.literal_prefix()).to_vec(), trigrams }
    }

    /// Tests some terms. Returns the work done, and whether more remain.
    pub(crate) fn advance(
        &mut self,
        pattern: &TermPattern,
        terms: &InvertedIndex,
        work: usize,
        collect: TermCollector<'_>,
    ) -> (usize, bool) {
        let (Some((trigrams, next_id)), Some(index)) = (&mut self.trigrams, terms.trigrams())
        else {
            return self.advance_in_order(pattern, terms, work, collect);
        };
        let mut done = 0;
        while let Some(trigram) = trigrams.last() {
            let list = index.terms_with(trigram);
            while let Some(term_id) = list.and_then(|list| list.next_from(*next_id)) {
                if done >= work {
                    return (done, true);
                }
                (*next_id, done) = (term_id + 1, done + 2 * TERM_WORK);
                if pattern.matches(terms.text(term_id)) {
                    done += TERM_WORK + collect(term_id);
                }
            }
            trigrams.pop();
            (*next_id, done) = (0, done + TERM_WORK);
        }
        (done, false)
    }

    fn advance_in_order(
        &mut self,
        pattern: &TermPattern,
        inverted_index: &InvertedIndex,
        work: usize,
        collect: TermCollector<'_>,
    ) -> (usize, bool) {
        let mut done = 0;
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
                FuzzyStep::Accepted => done += TERM_WORK + collect(term_id),
                FuzzyStep::Rejected => {}
                FuzzyStep::SkipAhead => terms.seek(&self.next),
                FuzzyStep::End => break,
            }
        }
        (done, false)
    }
}
