//! An inverted index over text terms or tags: a sorted term dictionary, with a term ID and a
//! posting list for each term.
//!
//! A search holds term IDs and runs in several steps while documents change. So an ID is reused
//! only when no running search can hold it, and searches can find the terms added since they
//! started.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use roaring::RoaringBitmap;

/// The approximate overhead of a term: a map entry, and a bitmap with its first document. Measured
/// from the resident memory of an index of rare terms.
const TERM_OVERHEAD_BYTES: usize = 210;
/// The approximate memory of one posting.
const POSTING_BYTES: usize = 3;

/// Terms by text and by ID, with their posting lists.
#[derive(Debug, Default)]
pub(crate) struct InvertedIndex {
    ids: BTreeMap<Arc<[u8]>, u32>,
    terms: Vec<TermEntry>,
    free_ids: Vec<u32>,
    /// Changes made while searches were running, each with the ID of the newest search at the time.
    changes: VecDeque<(u64, TermChange)>,
    /// The number of changes that were dropped because no search needs them any more.
    dropped_changes: u64,
    searches: ActiveSearches,
    bytes: usize,
}

/// The IDs of the searches running on a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ActiveSearches {
    /// `None` if no search is running.
    pub(crate) oldest_id: Option<u64>,
    /// The last ID that was assigned.
    pub(crate) last_id: u64,
}

/// The addition or removal of a term.
#[derive(Clone, Copy, Debug)]
enum TermChange {
    Added(u32),
    Removed(u32),
}

#[derive(Debug)]
struct TermEntry {
    text: Arc<[u8]>,
    postings: RoaringBitmap,
}

impl InvertedIndex {
    /// Adds a document to the posting list of a term. Returns the term ID.
    pub(crate) fn add(&mut self, text: &[u8], doc_id: u32) -> u32 {
        let term_id = match self.ids.get(text) {
            Some(term_id) => *term_id,
            None => return self.add_term(text, doc_id),
        };
        if self.terms[term_id as usize].postings.insert(doc_id) {
            self.bytes += POSTING_BYTES;
        }
        term_id
    }

    fn add_term(&mut self, text: &[u8], doc_id: u32) -> u32 {
        let text: Arc<[u8]> = text.into();
        self.bytes += TERM_OVERHEAD_BYTES + text.len() + POSTING_BYTES;
        // Most terms stay in one document. A clone has no spare capacity, which saves 100 bytes.
        let postings = RoaringBitmap::from([doc_id]).clone();
        let term = TermEntry { text: Arc::clone(&text), postings };
        let term_id = match self.free_ids.pop() {
            Some(term_id) => {
                self.terms[term_id as usize] = term;
                term_id
            }
            None => {
                self.terms.push(term);
                (self.terms.len() - 1) as u32
            }
        };
        self.ids.insert(text, term_id);
        if self.searches.oldest_id.is_some() {
            self.changes.push_back((self.searches.last_id, TermChange::Added(term_id)));
        }
        term_id
    }

    /// Updates the set of running searches. Call it before documents change.
    pub(crate) fn set_active_searches(&mut self, searches: ActiveSearches) {
        self.searches = searches;
        let is_past = |search_id: u64| searches.oldest_id.is_none_or(|oldest| search_id < oldest);
        while let Some((search_id, change)) = self.changes.front().copied()
            && is_past(search_id)
        {
            self.changes.pop_front();
            self.dropped_changes += 1;
            if let TermChange::Removed(term_id) = change {
                self.free_ids.push(term_id);
            }
        }
    }

    /// The total number of term changes made while searches were running.
    pub(crate) fn change_count(&self) -> u64 {
        self.dropped_changes + self.changes.len() as u64
    }

    /// The terms added since the change count was `change_count`.
    pub(crate) fn added_since(&self, change_count: u64) -> impl Iterator<Item = (&[u8], u32)> {
        let seen = change_count.saturating_sub(self.dropped_changes) as usize;
        self.changes.iter().skip(seen).filter_map(|(_, change)| match change {
            TermChange::Added(term_id) => Some((self.text(*term_id), *term_id)),
            TermChange::Removed(_) => None,
        })
    }

    /// Removes a document from the posting list of a term.
    pub(crate) fn remove(&mut self, term_id: u32, doc_id: u32) {
        let term = &mut self.terms[term_id as usize];
        if !term.postings.remove(doc_id) {
            return;
        }
        self.bytes -= POSTING_BYTES;
        if term.postings.is_empty() {
            self.bytes -= TERM_OVERHEAD_BYTES + term.text.len();
            self.ids.remove(&term.text);
            if self.searches.oldest_id.is_some() {
                self.changes.push_back((self.searches.last_id, TermChange::Removed(term_id)));
            } else {
                self.free_ids.push(term_id);
            }
        }
    }

    /// Frees up to `count` terms. Returns whether more remain.
    pub(crate) fn free_batch(&mut self, count: usize) -> bool {
        for _ in 0..count {
            self.ids.pop_first();
        }
        self.terms.truncate(self.terms.len().saturating_sub(count));
        !(self.ids.is_empty() && self.terms.is_empty())
    }

    pub(crate) fn term_id(&self, text: &[u8]) -> Option<u32> {
        self.ids.get(text).copied()
    }

    pub(crate) fn text(&self, term_id: u32) -> &[u8] {
        &self.terms[term_id as usize].text
    }

    pub(crate) fn postings(&self, term_id: u32) -> &RoaringBitmap {
        &self.terms[term_id as usize].postings
    }

    /// All terms from this text on, in sorted order.
    pub(crate) fn terms_from<'d>(
        &'d self,
        text: &'d [u8],
    ) -> impl Iterator<Item = (&'d [u8], u32)> {
        let range = (Bound::Included(text), Bound::Unbounded);
        self.ids.range::<[u8], _>(range).map(|(text, term_id)| (&**text, *term_id))
    }

    pub(crate) fn len(&self) -> usize {
        self.ids.len()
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
        let mut index = InvertedIndex::default();
        let [ab, b] = [(&b"ab"[..], 1), (b"b", 1)].map(|(text, at)| index.add(text, at));
        index.add(b"ab", 2);
        assert_eq!(index.terms_from(b"").collect::<Vec<_>>(), [(&b"ab"[..], ab), (b"b", b)]);
        assert_eq!(index.postings(ab).iter().collect::<Vec<_>>(), [1, 2]);
        index.remove(ab, 1);
        index.remove(ab, 1);
        assert_eq!(index.term_id(b"ab"), Some(ab));
        index.remove(ab, 2);
        index.remove(b, 1);
        assert_eq!((index.term_id(b"ab"), index.bytes()), (None, 0));
        assert_eq!(index.add(b"c", 1), b);
    }

    #[test]
    fn term_ids_are_not_reused_during_a_search() {
        // While a search runs, IDs of removed terms are not reused, and it can list the new terms.
        let mut index = InvertedIndex::default();
        let a = index.add(b"a", 1);
        index.set_active_searches(ActiveSearches { oldest_id: Some(5), last_id: 5 });
        let start_count = index.change_count();
        index.remove(a, 1);
        let b = index.add(b"b", 1);
        assert_ne!(a, b);
        assert_eq!(index.added_since(start_count).collect::<Vec<_>>(), [(&b"b"[..], b)]);
        index.set_active_searches(ActiveSearches { oldest_id: Some(6), last_id: 7 });
        assert_eq!(index.add(b"c", 1), a);
        assert_eq!(index.added_since(start_count + 2).collect::<Vec<_>>(), [(&b"c"[..], a)]);
        index.set_active_searches(ActiveSearches::default());
        assert_eq!((index.change_count(), index.changes.len()), (start_count + 3, 0));
    }
}
