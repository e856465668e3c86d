//! A sorted dictionary from terms to term IDs: a B-tree of two levels.
//!
//! A leaf has the IDs of up to 256 terms, with the first 8 bytes of each as a number. So a lookup
//! seldom reads the text of a term. The texts are in a column by ID.

use std::cmp::Ordering;

use super::byte_column::ByteColumn;

const LEAF_TERMS_MAX: usize = 256;
/// The approximate memory of a term in a leaf, which is rarely full.
const ENTRY_BYTES: usize = 14;

/// Terms in sorted order and by ID.
#[derive(Debug, Default)]
pub(crate) struct TermDictionary {
    /// None is empty.
    leaves: Vec<DictionaryLeaf>,
    texts: ByteColumn,
    len: usize,
}

#[derive(Debug)]
struct DictionaryLeaf {
    /// A copy of the last entry, for the search among the leaves.
    last: TermKey,
    keys: Vec<TermKey>,
}

/// A term ID with the start of its text.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
struct TermKey {
    prefix: u64,
    term_id: u32,
}

/// An iterator over terms and their IDs in sorted order, which can skip ahead.
#[derive(Debug)]
pub(crate) struct TermCursor<'d> {
    dictionary: &'d TermDictionary,
    leaf: usize,
    at: usize,
}

/// The first 8 bytes of a text, as a number that sorts like them.
#[inline]
fn prefix_of(text: &[u8]) -> u64 {
    match text.first_chunk() {
        Some(bytes) => u64::from_be_bytes(*bytes),
        None => (0..).zip(text).fold(0, |all, (at, byte)| all | u64::from(*byte) << (56 - 8 * at)),
    }
}

impl DictionaryLeaf {
    fn new(keys: Vec<TermKey>) -> Self {
        Self { last: keys[keys.len() - 1], keys }
    }
}

impl TermDictionary {
    #[inline]
    fn compare(&self, key: TermKey, prefix: u64, text: &[u8]) -> Ordering {
        { key.prefix }.cmp(&prefix).then_with(|| self.text(key.term_id).cmp(text))
    }

    /// The leaf and the position in it of the first term that is not less than `text`.
    #[inline]
    fn lower_bound(&self, text: &[u8]) -> (usize, usize) {
        let prefix = prefix_of(text);
        let is_less = |key: &TermKey| self.compare(*key, prefix, text).is_lt();
        let leaf = self.leaves.partition_point(|leaf| is_less(&leaf.last));
        (leaf, self.leaves.get(leaf).map_or(0, |leaf| leaf.keys.partition_point(is_less)))
    }

    #[inline]
    pub(crate) fn term_id(&self, text: &[u8]) -> Option<u32> {
        self.terms_from(text).next().filter(|(found, _)| *found == text).map(|(_, id)| id)
    }

    #[inline]
    pub(crate) fn text(&self, term_id: u32) -> &[u8] {
        self.texts.get(term_id)
    }

    /// All terms from this text on.
    #[inline]
    pub(crate) fn terms_from(&self, text: &[u8]) -> TermCursor<'_> {
        let (leaf, at) = self.lower_bound(text);
        TermCursor { dictionary: self, leaf, at }
    }

    /// Adds a term that is not in the dictionary.
    pub(super) fn insert(&mut self, text: &[u8], term_id: u32) {
        let key = TermKey { prefix: prefix_of(text), term_id };
        let (mut leaf, mut at) = self.lower_bound(text);
        self.texts.set(term_id, text);
        self.len += 1;
        if leaf == self.leaves.len() {
            let Some(last) = self.leaves.last_mut() else {
                return self.leaves.push(DictionaryLeaf::new(vec![key]));
            };
            last.last = key;
            (leaf, at) = (leaf - 1, last.keys.len());
        }
        let keys = &mut self.leaves[leaf].keys;
        if keys.len() == keys.capacity() {
            keys.reserve_exact(4 + keys.len() / 4);
        }
        keys.insert(at, key);
        if keys.len() > LEAF_TERMS_MAX {
            let halves = keys.split_at(LEAF_TERMS_MAX / 2);
            let halves = [halves.0, halves.1].map(|half| DictionaryLeaf::new(half.to_vec()));
            self.leaves.splice(leaf..=leaf, halves);
        }
    }

    /// Removes a term from the order. Its text stays until [`Self::release`].
    pub(super) fn remove(&mut self, term_id: u32) {
        let (at_leaf, at) = self.lower_bound(self.text(term_id));
        let leaf = &mut self.leaves[at_leaf];
        debug_assert_eq!({ leaf.keys[at].term_id }, term_id);
        leaf.keys.remove(at);
        self.len -= 1;
        if leaf.keys.capacity() > 2 * leaf.keys.len() {
            leaf.keys.shrink_to_fit();
        }
        match leaf.keys.last() {
            Some(last) => leaf.last = *last,
            None => _ = self.leaves.remove(at_leaf),
        }
    }

    /// Stores the text of a term that [`Self::sort`] will add to the order.
    pub(super) fn set_text(&mut self, term_id: u32, text: &[u8]) {
        self.texts.set(term_id, text);
    }

    /// Builds the order from terms whose texts are stored.
    pub(super) fn sort(&mut self, term_ids: impl Iterator<Item = u32>) {
        let key = |term_id| TermKey { prefix: prefix_of(self.text(term_id)), term_id };
        let mut keys: Vec<TermKey> = term_ids.map(key).collect();
        keys.sort_unstable_by_key(|key| key.prefix);
        for run in keys.chunk_by_mut(|one, next| one.prefix == next.prefix) {
            run.sort_unstable_by_key(|key| self.text(key.term_id));
        }
        let leaves = keys.chunks(LEAF_TERMS_MAX * 3 / 4);
        self.leaves = leaves.map(|keys| DictionaryLeaf::new(keys.to_vec())).collect();
        self.len = keys.len();
    }

    /// Frees the text of a removed term.
    pub(super) fn release(&mut self, term_id: u32) {
        self.texts.set(term_id, &[]);
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Its approximate memory.
    pub(super) fn bytes(&self) -> usize {
        self.len * ENTRY_BYTES + self.texts.bytes()
    }

    /// Frees up to `count` leaves and pages. Returns whether more remain.
    pub(super) fn free_batch(&mut self, count: usize) -> bool {
        self.leaves.truncate(self.leaves.len().saturating_sub(count));
        self.texts.free_batch(count) || !self.leaves.is_empty()
    }
}

impl TermCursor<'_> {
    /// The first bytes of the next term and their number, without reading its text.
    #[inline]
    pub(crate) fn peek_start(&self) -> Option<([u8; 8], usize)> {
        let prefix = self.dictionary.leaves.get(self.leaf)?.keys[self.at].prefix;
        Some((prefix.to_be_bytes(), 8 - prefix.trailing_zeros() as usize / 8))
    }

    /// Skips the terms that are less than `text`.
    #[inline]
    pub(crate) fn seek(&mut self, text: &[u8]) {
        let (dictionary, prefix) = (self.dictionary, prefix_of(text));
        let is_less = |key: &TermKey| dictionary.compare(*key, prefix, text).is_lt();
        let Some(leaf) = dictionary.leaves.get(self.leaf) else { return };
        if is_less(&leaf.last) {
            (self.leaf, self.at) = dictionary.lower_bound(text);
            return;
        }
        // The term is usually near, so the search gallops.
        let (rest, mut end) = (&leaf.keys[self.at..], 1);
        while end < rest.len() && is_less(&rest[end - 1]) {
            end *= 4;
        }
        self.at += end / 4 + rest[end / 4..end.min(rest.len())].partition_point(is_less);
    }
}

impl<'d> Iterator for TermCursor<'d> {
    type Item = (&'d [u8], u32);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        let keys = &self.dictionary.leaves.get(self.leaf)?.keys;
        let term_id = keys[self.at].term_id;
        self.at += 1;
        if self.at == keys.len() {
            (self.leaf, self.at) = (self.leaf + 1, 0);
        }
        Some((self.dictionary.text(term_id), term_id))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_dictionary_agrees_with_a_model() {
        // Terms share long prefixes and contain zero bytes, which the numbers cannot tell apart.
        let mut rng = fastrand::Rng::with_seed(1);
        let mut text = || -> Vec<u8> { (0..rng.usize(..12)).map(|_| rng.u8(..2)).collect() };
        let (mut dictionary, mut model) = (TermDictionary::default(), BTreeMap::new());
        for term_id in 0..6000 {
            let term = text();
            assert_eq!(dictionary.term_id(&term), model.get(&term).copied());
            if let Some(old) = model.remove(&term) {
                dictionary.remove(old);
                dictionary.release(old);
            } else {
                dictionary.insert(&term, term_id);
                model.insert(term, term_id);
            }
            let (one, other) = (text(), text());
            let mut cursor = dictionary.terms_from(&one);
            cursor.seek(&other);
            let expected = model.range(one.max(other)..).map(|(text, id)| (&text[..], *id));
            assert!(cursor.take(3).eq(expected.take(3)));
        }
        assert!(dictionary.leaves.len() > 3);
        model.into_values().for_each(|term_id| dictionary.remove(term_id));
        assert_eq!((dictionary.len(), dictionary.leaves.len()), (0, 0));
    }
}
