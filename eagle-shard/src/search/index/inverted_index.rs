//! A dictionary has the words of texts, or the values of tags, in order. Each has a number, and the
//! documents in which it occurs.
//!
//! A search knows terms by their numbers, and goes on in slices while documents change. So a number
//! is given to another term only when no search can know it, and searches learn which terms are new
//! since they began.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use roaring::RoaringBitmap;

/// Memory of a term beside its text, about: an entry of the map, and a bitmap with its first
/// document. The number comes from the resident memory of an index over rare words.
const TERM_BYTES: usize = 210;
/// Memory of a document in a bitmap, about.
const POSTING_BYTES: usize = 3;

/// Terms by text and by number.
#[derive(Debug, Default)]
pub(crate) struct Dictionary {
    numbers: BTreeMap<Arc<[u8]>, u32>,
    terms: Vec<Term>,
    free: Vec<u32>,
    /// What has changed while searches were under way, each with the last search that had begun.
    changes: VecDeque<(u64, TermChange)>,
    /// Changes that no search needs any more.
    forgotten: u64,
    searches: Searches,
    bytes: usize,
}

/// The searches under way on a shard, by their numbers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Searches {
    /// `None`: there are none.
    pub(crate) oldest: Option<u64>,
    /// The last number that was given to one.
    pub(crate) last: u64,
}

/// A term has come or gone.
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
    /// Notes that a document has a term. Returns the term's number.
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
        // Most terms stay in one document. A clone has no spare room, which saves 100 bytes.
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

    /// Learns which searches are under way, before documents change.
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

    /// How many changes there were while searches were under way.
    pub(crate) fn changed(&self) -> u64 {
        self.forgotten + self.changes.len() as u64
    }

    /// The terms that were added since there were so many changes.
    pub(crate) fn added_since(&self, changed: u64) -> impl Iterator<Item = (&[u8], u32)> {
        let seen = changed.saturating_sub(self.forgotten) as usize;
        self.changes.iter().skip(seen).filter_map(|(_, change)| match change {
            TermChange::Added(number) => Some((self.text(*number), *number)),
            TermChange::Gone(_) => None,
        })
    }

    /// A document has a term no more.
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

    /// Gives back the memory of some terms. Returns whether there are more.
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

    /// All terms from a text on, in order.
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
        // With the last document a term goes, its number is free, and its memory too.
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
        // While one is under way, no other term gets the number of one that is gone, and it learns
        // which terms are new.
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
