//! An inverted index over text terms or tags: a sorted term dictionary, with a term ID and a
//! posting list for each term.
//!
//! A search holds term IDs and runs in several steps while documents change. So an ID is reused
//! only when no running search can hold it, and searches can find the terms added since they
//! started.
//!
//! A *posting* records that a term occurs in a document, and how often. The index is saved in
//! *chunks*, pieces of bounded size between which documents may change.

mod trigrams;

use std::collections::VecDeque;

use self::trigrams::TrigramIndex;
use super::{
    doc_set::DocBitmap,
    posting_block::Posting,
    posting_list::PostingList,
    term_dictionary::{TermCursor, TermDictionary},
};
use crate::search::persistence::codec::{ChunkDecoder, ChunkEncoder};

/// The maximum number of term IDs per saved chunk, which bounds the time spent on free ones.
const TERM_IDS_PER_CHUNK: usize = 4096;

/// Terms by text and by ID, with their posting lists.
#[derive(Debug, Default)]
pub(crate) struct InvertedIndex {
    dictionary: TermDictionary,
    /// By term ID.
    postings: Vec<PostingList>,
    free_ids: Vec<u32>,
    /// Changes made while searches were running, each with the ID of the newest search at the time.
    changes: VecDeque<(u64, TermChange)>,
    /// The number of changes that were dropped because no search needs them any more.
    dropped_changes: u64,
    searches: ActiveSearches,
    /// The memory that the posting lists have allocated.
    posting_bytes: usize,
    /// The length of all posting lists.
    posting_count: u64,
    trigrams: Option<Box<TrigramIndex>>,
}

/// The IDs of the searches running on a shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ActiveSearches {
    /// `None` if no search is running.
    pub(crate) oldest_id: Option<u64>,
    /// The last ID that was assigned.
    pub(crate) last_id: u64,
}

/// The next posting to save.
#[derive(Debug, Default)]
pub(crate) struct PostingCursor {
    term_id: u32,
    doc_id: u32,
}

/// The addition or removal of a term.
#[derive(Clone, Copy, Debug)]
enum TermChange {
    Added(u32),
    Removed(u32),
}

impl InvertedIndex {
    /// The ID of a term, which is added if it is new. The caller must then give it a posting.
    pub(super) fn intern(&mut self, text: &[u8]) -> u32 {
        if let Some(term_id) = self.dictionary.term_id(text) {
            return term_id;
        }
        let term_id = self.free_ids.pop().unwrap_or_else(|| {
            self.postings.push(PostingList::default());
            (self.postings.len() - 1) as u32
        });
        self.dictionary.insert(text, term_id);
        if let Some(trigrams) = &mut self.trigrams {
            trigrams.update(text, term_id, true);
        }
        if self.searches.oldest_id.is_some() {
            self.changes.push_back((self.searches.last_id, TermChange::Added(term_id)));
        }
        term_id
    }

    /// Adds or replaces a posting. `lens` has a lower bound for the length of each document, by doc
    /// ID. The list computes upper bounds for scores from it.
    pub(super) fn set_posting(&mut self, term_id: u32, posting: Posting, lens: &[u16]) {
        self.update(term_id, posting.doc_id, Some(posting), lens);
    }

    /// Removes a document from the posting list of a term. The last one removes the term.
    pub(super) fn remove_posting(&mut self, term_id: u32, doc_id: u32, lens: &[u16]) {
        let old_len = self.postings(term_id).len();
        self.update(term_id, doc_id, None, lens);
        if (old_len, self.postings(term_id).len()) != (1, 0) {
            return;
        }
        self.dictionary.remove(term_id);
        if let Some(trigrams) = &mut self.trigrams {
            trigrams.update(self.dictionary.text(term_id), term_id, false);
        }
        if self.searches.oldest_id.is_some() {
            self.changes.push_back((self.searches.last_id, TermChange::Removed(term_id)));
        } else {
            self.release(term_id);
        }
    }

    fn update(&mut self, term_id: u32, doc_id: u32, posting: Option<Posting>, lens: &[u16]) {
        let list = &mut self.postings[term_id as usize];
        self.posting_bytes -= list.heap_bytes();
        self.posting_count -= list.len();
        list.update(doc_id, posting, lens);
        self.posting_bytes += list.heap_bytes();
        self.posting_count += list.len();
    }

    fn release(&mut self, term_id: u32) {
        self.dictionary.release(term_id);
        self.free_ids.push(term_id);
    }

    /// Indexes the trigrams of the terms that sort from `first_term` on. Existing terms wait for
    /// [`Self::add_pending_trigrams`].
    pub(super) fn enable_trigrams(&mut self, first_term: &'static [u8]) {
        let existing = 0..self.postings.len() as u32;
        self.trigrams.get_or_insert_with(|| Box::new(TrigramIndex::new(first_term, existing)));
    }

    /// Indexes the trigrams of so many existing terms that `steps` calls cover all.
    pub(super) fn add_pending_trigrams(&mut self, steps: usize) {
        let Some(trigrams) = &mut self.trigrams else { return };
        for _ in 0..(trigrams.pending.end as usize).div_ceil(steps.max(1)) {
            let Some(term_id) = trigrams.pending.next() else { break };
            if self.postings[term_id as usize].len() > 0 {
                trigrams.update(self.dictionary.text(term_id), term_id, true);
            }
        }
    }

    /// The trigrams, if those of all terms are indexed.
    pub(crate) fn trigrams(&self) -> Option<&TrigramIndex> {
        self.trigrams.as_deref().filter(|trigrams| trigrams.pending.is_empty())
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
                self.release(term_id);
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

    /// Writes the next terms with their postings. Returns whether more follow.
    pub(super) fn save_chunk(&self, cursor: &mut PostingCursor, out: &mut ChunkEncoder) -> bool {
        for list in self.postings.iter().skip(cursor.term_id as usize).take(TERM_IDS_PER_CHUNK) {
            if list.len() > 0 {
                out.put(cursor.term_id);
                out.bytes(self.text(cursor.term_id));
                if let Some(next) = list.save(cursor.doc_id, out) {
                    cursor.doc_id = next;
                    break;
                }
            }
            *cursor = PostingCursor { term_id: cursor.term_id + 1, doc_id: 0 };
            if out.is_full() {
                break;
            }
        }
        (cursor.term_id as usize) < self.postings.len()
    }

    /// Reads a chunk. With `live`, it drops the postings of all other documents.
    pub(super) fn load_chunk(
        &mut self,
        input: &mut ChunkDecoder<'_>,
        live: Option<&DocBitmap>,
        lens: &[u16],
    ) -> Option<()> {
        while !input.is_empty() {
            let (term_id, text) = (input.get::<u32>()?, input.bytes()?);
            let len = self.postings.len().max(term_id as usize + 1);
            self.postings.resize_with(len, PostingList::default);
            let list = &mut self.postings[term_id as usize];
            list.load(input, live, lens)?;
            if list.len() > 0 {
                self.dictionary.set_text(term_id, text);
            }
        }
        Some(())
    }

    pub(super) fn finish_load(&mut self) {
        let (all, postings) = (0..self.postings.len() as u32, &self.postings);
        let is_free = |term_id: &u32| postings[*term_id as usize].len() == 0;
        self.free_ids = all.clone().rev().filter(is_free).collect();
        self.dictionary.sort(all.filter(|term_id| !is_free(term_id)));
        self.posting_bytes = postings.iter().map(PostingList::heap_bytes).sum();
        self.posting_count = postings.iter().map(PostingList::len).sum();
        if let Some(trigrams) = &mut self.trigrams {
            trigrams.pending = 0..postings.len() as u32;
        }
        self.add_pending_trigrams(1);
    }

    /// Frees up to `count` terms or blocks. Returns whether more remain.
    pub(crate) fn free_batch(&mut self, count: usize) -> bool {
        let mut left = count;
        while left > 0
            && let Some(list) = self.postings.last_mut()
        {
            left -= list.free_blocks(left);
            if left > 0 {
                self.postings.pop();
                left -= 1;
            }
        }
        !self.postings.is_empty()
            || self.dictionary.free_batch(count)
            || self.trigrams.as_mut().is_some_and(|trigrams| trigrams.lists.free_batch(count))
    }

    pub(crate) fn term_id(&self, text: &[u8]) -> Option<u32> {
        self.dictionary.term_id(text)
    }

    pub(crate) fn text(&self, term_id: u32) -> &[u8] {
        self.dictionary.text(term_id)
    }

    #[inline]
    pub(crate) fn postings(&self, term_id: u32) -> &PostingList {
        &self.postings[term_id as usize]
    }

    /// All terms from this text on, in sorted order.
    pub(crate) fn terms_from(&self, text: &[u8]) -> TermCursor<'_> {
        self.dictionary.terms_from(text)
    }

    pub(crate) fn len(&self) -> usize {
        self.dictionary.len()
    }

    pub(super) fn posting_count(&self) -> u64 {
        self.posting_count
    }

    /// The approximate memory of its terms and their trigrams.
    pub(super) fn dictionary_bytes(&self) -> usize {
        self.dictionary.bytes()
            + self.trigrams.as_ref().map_or(0, |trigrams| trigrams.lists.bytes())
    }

    /// Its approximate memory.
    pub(crate) fn bytes(&self) -> usize {
        self.dictionary_bytes() + self.len() * size_of::<PostingList>() + self.posting_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl InvertedIndex {
        fn add(&mut self, text: &[u8], doc_id: u32) -> u32 {
            let term_id = self.intern(text);
            self.set_posting(term_id, Posting { doc_id, freq: 1, fields: 1 }, &[]);
            term_id
        }
    }

    #[test]
    fn terms_live_as_long_as_documents_have_them() {
        // Removing the last document removes the term, and frees its ID and memory.
        let mut index = InvertedIndex::default();
        let [ab, b] = [(&b"ab"[..], 1), (b"b", 1)].map(|(text, at)| index.add(text, at));
        index.add(b"ab", 2);
        assert_eq!(index.terms_from(b"").collect::<Vec<_>>(), [(&b"ab"[..], ab), (b"b", b)]);
        assert_eq!(index.postings(ab).len(), 2);
        index.remove_posting(ab, 1, &[]);
        index.remove_posting(ab, 1, &[]);
        assert_eq!(index.term_id(b"ab"), Some(ab));
        index.remove_posting(ab, 2, &[]);
        index.remove_posting(b, 1, &[]);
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
        index.remove_posting(a, 1, &[]);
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
