//! An inverted index over text terms or tags: a sorted term dictionary, with a term ID and a
//! posting list for each term.
//!
//! A search holds term IDs and runs in slices while documents change. So an ID is reused only when
//! no running search can hold it, and searches can find the terms added since they started.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use roaring::RoaringBitmap;

/// The approximate overhead of a term: a map entry, and a bitmap with its first document. Measured
/// from the resident memory of an index of rare terms.
const TERM_BYTES: usize = 210;
/// The approximate memory of one posting.
const POSTING_BYTES: usize = 3;

/// Terms by text and by ID, with their posting lists.
#[derive(Debug, Default)]
pub(crate) struct Dictionary {
    numbers: BTreeMap<Arc<[u8]>, u32>,
    terms: Vec<Term>,
    free: Vec<u32>,
    /// Changes made while searches were running, each with the ID of the newest search at the time.
    changes: VecDeque<(u64, TermChange)>,
    /// The number of changes that were dropped because no search needs them any more.
    forgotten: u64,
    searches: Searches,
    bytes: usize,
}

/// The IDs of the searches running on a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Searches {
    /// `None` if no search is running.
    pub(crate) oldest: Option<u64>,
    /// The last ID that was assigned.
    pub(crate) last: u64,
}

/// The addition or removal of a term.
#[derive(Clone, Copy, Debug)]
enum TermChange {
    Added(u32),
    Gone(u32),
}

#[derive(Debug)]
struct Term {
    text: Arc<[u8]>,
    documents: RoaringBitmap,
}

impl Dictionary {
    /// Adds a document to the posting list of a term. Returns the term ID.
    pub(crate) fn add(&mut self, text: &[u8], document: u32) -> u32 {
        let number = match self.numbers.get(text) {
            Some(number) => *number,
            None => return self.add_term(text, document),
        };
        if self.terms[number as usize].documents.insert(document) {
            self.bytes += POSTING_BYTES;
        }
        number
    }

    fn add_term(&mut self, text: &[u8], document: u32) -> u32 {
        let text: Arc<[u8]> = text.into();
        self.bytes += TERM_BYTES + text.len() + POSTING_BYTES;
        // Most terms stay in one document. A clone has no spare capacity, which saves 100 bytes.
        let documents = RoaringBitmap::from([document]).clone();
        let term = Term { text: Arc::clone(&text), documents };
        let number = match self.free.pop() {
            Some(number) => {
                self.terms[number as usize] = term;
                number
            }
            None => {
                self.terms.push(term);
                (self.terms.len() - 1) as u32
            }
        };
        self.numbers.insert(text, number);
        if self.searches.oldest.is_some() {
            self.changes.push_back((self.searches.last, TermChange::Added(number)));
        }
        number
    }

    /// Updates the set of running searches. Call it before documents change.
    pub(crate) fn heed(&mut self, searches: Searches) {
        self.searches = searches;
        let is_past = |began: u64| searches.oldest.is_none_or(|oldest| began < oldest);
        while let Some((began, change)) = self.changes.front().copied()
            && is_past(began)
        {
            self.changes.pop_front();
            self.forgotten += 1;
            if let TermChange::Gone(number) = change {
                self.free.push(number);
            }
        }
    }

    /// The total number of term changes made while searches were running.
    pub(crate) fn changed(&self) -> u64 {
        self.forgotten + self.changes.len() as u64
    }

    /// The terms added since the change count was `changed`.
    pub(crate) fn added_since(&self, changed: u64) -> impl Iterator<Item = (&[u8], u32)> {
        let seen = changed.saturating_sub(self.forgotten) as usize;
        self.changes.iter().skip(seen).filter_map(|(_, change)| match change {
            TermChange::Added(number) => Some((self.text(*number), *number)),
            TermChange::Gone(_) => None,
        })
    }

    /// Removes a document from the posting list of a term.
    pub(crate) fn remove(&mut self, number: u32, document: u32) {
        let term = &mut self.terms[number as usize];
        if !term.documents.remove(document) {
            return;
        }
        self.bytes -= POSTING_BYTES;
        if term.documents.is_empty() {
            self.bytes -= TERM_BYTES + term.text.len();
            self.numbers.remove(&term.text);
            if self.searches.oldest.is_some() {
                self.changes.push_back((self.searches.last, TermChange::Gone(number)));
            } else {
                self.free.push(number);
            }
        }
    }

    /// Frees up to `count` terms. Returns whether more remain.
    pub(crate) fn shorten(&mut self, count: usize) -> bool {
        for _ in 0..count {
            self.numbers.pop_first();
        }
        self.terms.truncate(self.terms.len().saturating_sub(count));
        !(self.numbers.is_empty() && self.terms.is_empty())
    }

    pub(crate) fn number(&self, text: &[u8]) -> Option<u32> {
        self.numbers.get(text).copied()
    }

    pub(crate) fn text(&self, number: u32) -> &[u8] {
        &self.terms[number as usize].text
    }

    pub(crate) fn documents(&self, number: u32) -> &RoaringBitmap {
        &self.terms[number as usize].documents
    }

    /// All terms from this text on, in sorted order.
    pub(crate) fn from<'d>(&'d self, text: &'d [u8]) -> impl Iterator<Item = (&'d [u8], u32)> {
        let range = (Bound::Included(text), Bound::Unbounded);
        self.numbers.range::<[u8], _>(range).map(|(text, number)| (&**text, *number))
    }

    pub(crate) fn len(&self) -> usize {
        self.numbers.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_live_as_long_as_documents_have_them() {
        // Removing the last document removes the term, and frees its ID and memory.
        let mut dictionary = Dictionary::default();
        let [ab, b] = [(&b"ab"[..], 1), (b"b", 1)].map(|(text, at)| dictionary.add(text, at));
        dictionary.add(b"ab", 2);
        assert_eq!(dictionary.from(b"").collect::<Vec<_>>(), [(&b"ab"[..], ab), (b"b", b)]);
        assert_eq!(dictionary.documents(ab).iter().collect::<Vec<_>>(), [1, 2]);
        dictionary.remove(ab, 1);
        dictionary.remove(ab, 1);
        assert_eq!(dictionary.number(b"ab"), Some(ab));
        dictionary.remove(ab, 2);
        dictionary.remove(b, 1);
        assert_eq!((dictionary.number(b"ab"), dictionary.bytes()), (None, 0));
        assert_eq!(dictionary.add(b"c", 1), b);
    }

    #[test]
    fn searches_know_terms_by_their_numbers() {
        // While a search runs, IDs of removed terms are not reused, and it can list the new terms.
        let mut dictionary = Dictionary::default();
        let a = dictionary.add(b"a", 1);
        dictionary.heed(Searches { oldest: Some(5), last: 5 });
        let begun = dictionary.changed();
        dictionary.remove(a, 1);
        let b = dictionary.add(b"b", 1);
        assert_ne!(a, b);
        assert_eq!(dictionary.added_since(begun).collect::<Vec<_>>(), [(&b"b"[..], b)]);
        dictionary.heed(Searches { oldest: Some(6), last: 7 });
        assert_eq!(dictionary.add(b"c", 1), a);
        assert_eq!(dictionary.added_since(begun + 2).collect::<Vec<_>>(), [(&b"c"[..], a)]);
        dictionary.heed(Searches::default());
        assert_eq!((dictionary.changed(), dictionary.changes.len()), (begun + 3, 0));
    }
}
