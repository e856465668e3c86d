//! Finds the terms or tags that may contain a text, for the fields with `WITHSUFFIXTRIE`.
//!
//! A *trigram* is three consecutive bytes of a term, which is padded at its end. This is an
//! inverted index whose terms are trigrams, and whose documents are term IDs. A pattern is only
//! tested against the terms that have its rarest trigram. It is not saved, but built when the terms
//! are loaded.

use std::ops::Range;

use super::{InvertedIndex, Posting, PostingList};

const TRIGRAM_BYTES: usize = 3;
/// What follows a term, so that a trigram starts at each of its bytes.
const END_PADDING: &[u8] = b"\xff\xff";
/// Longer terms are listed under [`LONG_TERMS`] alone, and tested against each pattern.
const TERM_BYTES_MAX: usize = 256;
const LONG_TERMS: &[u8] = b"";

/// The term IDs of an inverted index by trigram.
#[derive(Debug)]
pub(crate) struct TrigramIndex {
    pub(super) lists: InvertedIndex,
    /// Terms that sort before this one match no pattern, and are left out.
    first_term: &'static [u8],
    /// The IDs of older terms that are still to be added.
    pub(super) pending: Range<u32>,
}

impl TrigramIndex {
    pub(super) fn new(first_term: &'static [u8], pending: Range<u32>) -> Self {
        Self { lists: InvertedIndex::default(), first_term, pending }
    }

    /// Adds a term, or removes it.
    pub(super) fn update(&mut self, term: &[u8], term_id: u32, is_present: bool) {
        if term < self.first_term {
            return;
        }
        let mut update = |trigram: &[u8]| {
            if is_present {
                let list = self.lists.intern(trigram);
                self.lists.set_posting(list, Posting { doc_id: term_id, freq: 1, fields: 1 }, &[]);
            } else if let Some(list) = self.lists.term_id(trigram) {
                self.lists.remove_posting(list, term_id, &[]);
            }
        };
        match term.len() > TERM_BYTES_MAX {
            true => update(LONG_TERMS),
            false => [term, END_PADDING].concat().windows(TRIGRAM_BYTES).for_each(update),
        }
    }

    /// The IDs of the terms with a trigram.
    pub(crate) fn terms_with(&self, trigram: &[u8]) -> Option<&PostingList> {
        Some(self.lists.postings(self.lists.term_id(trigram)?))
    }

    /// Trigrams whose lists together have each term that contains all `infixes` and ends with
    /// `suffix`. `None` if these are too short to narrow the search.
    pub(crate) fn covering(&self, infixes: &[&[u8]], suffix: &[u8]) -> Option<Vec<Vec<u8>>> {
        let suffix = [suffix, END_PADDING].concat();
        let parts = infixes.iter().copied().chain([&suffix[..]]);
        let trigrams = parts.flat_map(|part| part.windows(TRIGRAM_BYTES)).take(TERM_BYTES_MAX);
        let mut covering = vec![LONG_TERMS.to_vec()];
        match trigrams.min_by_key(|trigram| self.terms_with(trigram).map(PostingList::len)) {
            Some(rarest) => covering.push(rarest.to_vec()),
            None => {
                let pair = infixes.iter().find(|infix| infix.len() == TRIGRAM_BYTES - 1)?;
                let following = self.lists.terms_from(pair).map(|(trigram, _)| trigram.to_vec());
                covering.extend(following.take_while(|trigram| trigram.starts_with(pair)));
            }
        }
        Some(covering)
    }
}
