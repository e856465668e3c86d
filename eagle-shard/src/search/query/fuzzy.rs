//! Finds the terms within an edit distance of a word, by running a Levenshtein automaton over the
//! sorted dictionary (Schulz and Mihov, 2002). When the automaton rejects a prefix, the search
//! skips to the next prefix that it may accept.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use levenshtein_automata::{DFA, Distance, LevenshteinAutomatonBuilder, SINK_STATE};

/// The maximum length in characters of a word that gets an automaton, by edit distance. Building a
/// larger automaton would delay other clients, so then all terms are compared.
const WORD_CHARS_MAX: [usize; 3] = [0, 64, 24];

/// The automaton of a query's fuzzy term, which the first shard to need it builds for all others.
#[derive(Clone, Default)]
pub(crate) struct SharedAutomaton(OnceLock<Arc<DFA>>);

/// An automaton that accepts the terms near a word.
pub(crate) struct FuzzyAutomaton {
    dfa: Arc<DFA>,
    /// The distinct bytes of the word, sorted.
    word_bytes: Vec<u8>,
    /// The state before each byte of the current term.
    path: Vec<u32>,
}

/// The result of testing a term.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FuzzyStep {
    Accepted,
    /// It is too far from the word, but the next term may not be.
    Rejected,
    /// It does not match, nor does any later term before the text that `step` has put in `next`.
    SkipAhead,
    /// No later term matches.
    End,
}

impl fmt::Debug for FuzzyAutomaton {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "FuzzyAutomaton({} states)", self.dfa.num_states())
    }
}

impl fmt::Debug for SharedAutomaton {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SharedAutomaton")
    }
}

impl FuzzyAutomaton {
    /// `None` if the automaton would be too large. `shared` must be for the same word and distance.
    pub(crate) fn new(word: &str, edits_max: usize, shared: &SharedAutomaton) -> Option<Self> {
        static BUILDERS: [OnceLock<LevenshteinAutomatonBuilder>; WORD_CHARS_MAX.len()] =
            [const { OnceLock::new() }; WORD_CHARS_MAX.len()];
        if word.chars().count() > *WORD_CHARS_MAX.get(edits_max)? {
            return None;
        }
        // `false`: a transposition counts as two edits.
        let new = || LevenshteinAutomatonBuilder::new(edits_max as u8, false);
        let build = || Arc::new(BUILDERS[edits_max].get_or_init(new).build_dfa(word));
        // Unlike `get_or_init`, this does not wait while another shard builds it.
        let dfa = shared.0.get().map_or_else(build, Arc::clone);
        let _ = shared.0.set(Arc::clone(&dfa));
        let mut word_bytes = word.as_bytes().to_vec();
        word_bytes.sort_unstable();
        word_bytes.dedup();
        Some(Self { dfa, word_bytes, path: Vec::with_capacity(word.len() + 8) })
    }

    /// The cost of having built it, in work units (comparisons of numbers).
    pub(crate) fn build_work(&self) -> usize {
        100 * self.dfa.num_states()
    }

    /// Tests a term. For [`FuzzyStep::SkipAhead`], `next` receives the text to skip to.
    pub(crate) fn step(&mut self, term: &[u8], next: &mut Vec<u8>) -> FuzzyStep {
        self.path.clear();
        let mut state = self.dfa.initial_state();
        for byte in term {
            self.path.push(state);
            state = self.dfa.transition(state, *byte);
            if state == SINK_STATE {
                return self.skip_ahead(term, next);
            }
        }
        match self.dfa.distance(state) {
            Distance::Exact(_) => FuzzyStep::Accepted,
            Distance::AtLeast(_) => FuzzyStep::Rejected,
        }
    }

    fn skip_ahead(&self, term: &[u8], next: &mut Vec<u8>) -> FuzzyStep {
        for at in (0..self.path.len()).rev() {
            if let Some(byte) = self.live_byte_after(self.path[at], term[at]) {
                next.clear();
                next.extend_from_slice(&term[..at]);
                next.push(byte);
                return FuzzyStep::SkipAhead;
            }
        }
        FuzzyStep::End
    }

    /// The next higher byte that a state may accept. A state that accepts any character that is not
    /// in the word accepts all.
    fn live_byte_after(&self, state: u32, byte: u8) -> Option<u8> {
        let higher = &self.word_bytes[self.word_bytes.partition_point(|own| *own <= byte)..];
        let mut bytes = byte.checked_add(1).into_iter().chain(higher.iter().copied());
        bytes.find(|byte| self.dfa.transition(state, *byte) != SINK_STATE)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::search::text::tokenizer::edit_distance;

    #[test]
    fn skipping_finds_all_terms_within_the_distance() {
        // The letters take 1 to 4 bytes, and some share their first bytes.
        let mut rng = fastrand::Rng::with_seed(1);
        let letters = ['a', 'b', 'z', 'ä', 'ö', 'я', '鷲', '鷹', '🦅'];
        let mut word = || -> String {
            (0..rng.usize(1..6)).map(|_| letters[rng.usize(..letters.len())]).collect()
        };
        let terms: BTreeSet<Vec<u8>> = (0..1500).map(|_| word().into_bytes()).collect();
        for edits_max in [1, 2].repeat(12) {
            let word = word();
            let mut automaton = FuzzyAutomaton::new(&word, edits_max, &SharedAutomaton::default())
                .expect("the word is short");
            let (mut found, mut next, mut rest) =
                (Vec::new(), Vec::new(), terms.range(Vec::new()..));
            while let Some(term) = rest.next() {
                match automaton.step(term, &mut next) {
                    FuzzyStep::Accepted => found.push(term),
                    FuzzyStep::Rejected => {}
                    FuzzyStep::SkipAhead => rest = terms.range(next.clone()..),
                    FuzzyStep::End => break,
                }
            }
            let is_near = |term: &&Vec<u8>| {
                edit_distance(&word, &String::from_utf8_lossy(term), edits_max).is_some()
            };
            assert_eq!(found, terms.iter().filter(is_near).collect::<Vec<_>>(), "{word}");
        }
    }
}
