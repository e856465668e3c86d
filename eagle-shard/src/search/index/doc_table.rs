//! The documents of an index: their IDs, keys and metadata, in columns by doc ID.
//!
//! Doc IDs are reused, so the columns stay as long as the highest number of documents so far.

use std::collections::{BTreeMap, BTreeSet};

use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64;

use super::{byte_column::ByteColumn, doc_set::DocBitmap};
use crate::{
    call::UnixMs,
    search::persistence::codec::{ChunkDecoder, ChunkEncoder},
};

/// The approximate memory of a document, besides its key: the columns and the hash table.
const DOCUMENT_BYTES: usize = 22;
/// The approximate memory of an expiry time in both trees.
const EXPIRY_BYTES: usize = 50;

/// The documents of an index.
#[derive(Debug)]
pub(crate) struct DocTable {
    pub(crate) live: DocBitmap,
    keys: ByteColumn,
    /// The doc IDs, hashed by their keys.
    ids: HashTable<u32>,
    free_ids: Vec<u32>,
    /// When each was first indexed, in Unix milliseconds. Ties between search results are broken in
    /// favor of older ones.
    indexed_at: Vec<u64>,
    /// A lower bound for `indexed_at` of each 64 documents.
    oldest: Vec<u64>,
    /// The number of tokens of each, counted by the weights of their fields.
    doc_lens: Vec<u32>,
    /// A lower bound for each length. Posting lists compute their upper bounds for scores from
    /// it, so they stay valid while a document's length changes a little.
    pub(super) len_bounds: Vec<u16>,
    /// The sum of the lengths.
    total_len: u64,
    default_score: f64,
    /// Each document's own score, from `SCORE_FIELD`. It ends with the last document that ever had
    /// another score than the default.
    scores: Vec<f64>,
    /// The lowest and the highest score that any document ever had, or the default.
    score_range: [f64; 2],
    /// When a document or one of its fields expires.
    expiries: BTreeMap<u32, UnixMs>,
    expiry_order: BTreeSet<(UnixMs, u32)>,
}

impl DocTable {
    pub(super) fn new(default_score: f64) -> Self {
        Self {
            live: DocBitmap::default(),
            keys: ByteColumn::default(),
            ids: HashTable::new(),
            free_ids: Vec::new(),
            indexed_at: Vec::new(),
            oldest: Vec::new(),
            doc_lens: Vec::new(),
            len_bounds: Vec::new(),
            total_len: 0,
            default_score,
            scores: Vec::new(),
            score_range: [default_score; 2],
            expiries: BTreeMap::new(),
            expiry_order: BTreeSet::new(),
        }
    }

    pub(super) fn doc_id(&self, key: &[u8]) -> Option<u32> {
        self.ids.find(xxh3_64(key), |doc_id| self.keys.get(*doc_id) == key).copied()
    }

    #[inline]
    pub(super) fn key(&self, doc_id: u32) -> Option<&[u8]> {
        self.live.contains(doc_id).then(|| self.keys.get(doc_id))
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    /// The number of doc IDs that were ever allocated.
    pub(super) fn ids_used(&self) -> usize {
        self.indexed_at.len()
    }

    #[inline]
    pub(crate) fn indexed_at_ms(&self, doc_id: u32) -> u64 {
        self.indexed_at[doc_id as usize]
    }

    /// A time before which none of the 64 documents around this one was indexed.
    #[inline]
    pub(crate) fn oldest_ms_around(&self, doc_id: u32) -> u64 {
        self.oldest[doc_id as usize / 64]
    }

    #[inline]
    pub(crate) fn doc_len(&self, doc_id: u32) -> u32 {
        self.doc_lens[doc_id as usize]
    }

    /// The least length among the 64 documents from `base` on, or 0 if one of their IDs is free.
    #[inline]
    pub(crate) fn shortest_len_from(&self, base: u32) -> u32 {
        self.doc_lens[base as usize..].iter().take(64).copied().min().unwrap_or(0)
    }

    pub(crate) fn total_len(&self) -> u64 {
        self.total_len
    }

    #[inline]
    pub(crate) fn score(&self, doc_id: u32) -> f64 {
        self.scores.get(doc_id as usize).copied().unwrap_or(self.default_score)
    }

    /// Bounds for the scores of all documents.
    pub(crate) fn score_range(&self) -> [f64; 2] {
        self.score_range
    }

    /// Adds a document whose key is new.
    pub(super) fn add(&mut self, key: &[u8], now: UnixMs) -> u32 {
        let doc_id = self.free_ids.pop().unwrap_or(self.ids_used() as u32);
        self.put(doc_id, key, now);
        let start = doc_id as usize & !63;
        let times = self.indexed_at[start..].iter().take(64);
        self.oldest[start / 64] = times.copied().min().unwrap_or(now.0);
        doc_id
    }

    fn put(&mut self, doc_id: u32, key: &[u8], indexed_at: UnixMs) {
        let at = doc_id as usize;
        if at >= self.ids_used() {
            self.indexed_at.resize(at + 1, u64::MAX);
            self.oldest.resize(at / 64 + 1, u64::MAX);
            self.doc_lens.resize(at + 1, 0);
            self.len_bounds.resize(at + 1, 0);
        }
        self.indexed_at[at] = indexed_at.0;
        self.oldest[at / 64] = self.oldest[at / 64].min(indexed_at.0);
        self.live.insert(doc_id);
        self.keys.set(doc_id, key);
        self.ids.insert_unique(xxh3_64(key), doc_id, |doc_id| xxh3_64(self.keys.get(*doc_id)));
    }

    pub(super) fn remove(&mut self, doc_id: u32) {
        let hash = xxh3_64(self.keys.get(doc_id));
        if let Ok(entry) = self.ids.find_entry(hash, |known| *known == doc_id) {
            entry.remove();
        }
        self.set_expiry(doc_id, None);
        self.keys.set(doc_id, &[]);
        self.indexed_at[doc_id as usize] = u64::MAX;
        self.live.remove(doc_id);
        self.free_ids.push(doc_id);
    }

    pub(super) fn set_doc_len(&mut self, doc_id: u32, count: u32) {
        let old = std::mem::replace(&mut self.doc_lens[doc_id as usize], count);
        self.total_len = self.total_len + u64::from(count) - u64::from(old);
    }

    pub(super) fn set_score(&mut self, doc_id: u32, score: f64) {
        if self.score(doc_id).to_bits() == score.to_bits() {
            return;
        }
        self.scores.resize(self.scores.len().max(doc_id as usize + 1), self.default_score);
        self.scores[doc_id as usize] = score;
        let [low, high] = self.score_range;
        self.score_range = [
            std::cmp::min_by(low, score, f64::total_cmp),
            std::cmp::max_by(high, score, f64::total_cmp),
        ];
    }

    pub(super) fn set_expiry(&mut self, doc_id: u32, expires_at: Option<UnixMs>) {
        let old = match expires_at {
            Some(time) => self.expiries.insert(doc_id, time),
            None => self.expiries.remove(&doc_id),
        };
        if old != expires_at {
            old.inspect(|time| _ = self.expiry_order.remove(&(*time, doc_id)));
            self.expiry_order.extend(expires_at.map(|time| (time, doc_id)));
        }
    }

    /// Whether any document has expired or has an expired field.
    pub(super) fn has_expired(&self, now: UnixMs) -> bool {
        self.expiry_order.first().is_some_and(|(time, _)| *time <= now)
    }

    /// Takes a document that has expired or has an expired field.
    pub(super) fn take_expired(&mut self, now: UnixMs) -> Option<&[u8]> {
        let (_, doc_id) = *self.expiry_order.first().filter(|(time, _)| *time <= now)?;
        self.set_expiry(doc_id, None);
        Some(self.keys.get(doc_id))
    }

    /// Writes a live document.
    pub(super) fn save(&self, doc_id: u32, out: &mut ChunkEncoder) {
        out.bytes(self.keys.get(doc_id));
        out.put(self.indexed_at_ms(doc_id));
        out.put(self.doc_len(doc_id));
        out.put(self.len_bounds[doc_id as usize]);
        out.put(self.score(doc_id));
        out.put(self.expiries.get(&doc_id).map_or(u64::MAX, |time| time.0));
    }

    /// Makes room for this many documents in all.
    pub(super) fn reserve(&mut self, count: usize) {
        let hash = |doc_id: &u32| xxh3_64(self.keys.get(*doc_id));
        // Without the room, the table grows as usual.
        let _ = self.ids.try_reserve(count.saturating_sub(self.ids.len()), hash);
    }

    /// Reads a document whose ID is higher than all so far.
    pub(super) fn load(&mut self, doc_id: u32, input: &mut ChunkDecoder<'_>) -> Option<()> {
        if (doc_id as usize) < self.ids_used() {
            return None;
        }
        self.put(doc_id, input.bytes()?, UnixMs(input.get()?));
        self.set_doc_len(doc_id, input.get()?);
        self.len_bounds[doc_id as usize] = input.get()?;
        self.set_score(doc_id, input.get()?);
        self.set_expiry(doc_id, Some(UnixMs(input.get()?)).filter(|time| time.0 != u64::MAX));
        Some(())
    }

    pub(super) fn finish_load(&mut self) {
        let all = (0..self.ids_used() as u32).rev();
        self.free_ids = all.filter(|doc_id| !self.live.contains(*doc_id)).collect();
    }

    /// The approximate memory of the keys.
    pub(super) fn key_bytes(&self) -> usize {
        self.keys.bytes()
    }

    /// Its approximate memory.
    pub(super) fn bytes(&self) -> usize {
        let score_bytes = if self.scores.is_empty() { 0 } else { size_of::<f64>() };
        self.len() * (DOCUMENT_BYTES + score_bytes)
            + self.keys.bytes()
            + self.expiries.len() * EXPIRY_BYTES
    }

    /// Frees the memory of about `count` documents. Returns whether more remains.
    pub(super) fn free_batch(&mut self, count: usize) -> bool {
        let mut pop = || self.expiries.pop_first().zip(self.expiry_order.pop_first());
        (0..count).map_while(|_| pop()).for_each(drop);
        self.keys.free_batch(count) || !self.expiries.is_empty()
    }
}
