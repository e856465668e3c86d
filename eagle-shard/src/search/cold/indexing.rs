//! Indexing of *cold* documents, which are on the disk and not in memory.
//!
//! ```text
//!  a changed key, or one of a build ─▶ in memory? ─ no ─▶ queue ─▶ fetch ─▶ index
//! ```
//!
//! No command waits for these reads, so the indexes hold the *pins* that keep the fetched records
//! in the cache. A search does not start while keys are queued, and so sees every acknowledged
//! write. A *build* is the scan that indexes existing keys. Budgets count *records*: the time to
//! process one log record.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
};

use eagle_pmem::{FetchOutcome, PoolOffset, RecordPins};

use crate::{
    call::UnixMs,
    dash::{DashCursor, IndexEntry},
    keyspace::offset_of,
    search::index::shard_indexes::{INDEXED_DB, LocalIndexes, RECORDS_PER_DOCUMENT},
    shard::Shard,
    value::{DOCUMENT, HASH, ValueType},
};

/// The queued keys that are fetched at once. A build pauses while as many are queued.
const FETCHED_KEYS_MAX: usize = 64;
/// The buckets of the key index that a build fetches at once: about a hundred keys.
const BUILD_BUCKETS: usize = 8;
/// The pins of a batch are released if its work has not continued for this many milliseconds.
const BATCH_IDLE_MS_MAX: u64 = 1000;

/// A key that must be indexed once its document is in memory.
#[derive(Debug)]
struct ColdKey {
    /// The ID of the index's definition.
    index_id: u64,
    key: Box<[u8]>,
    pins: Option<RecordPins>,
}

/// The pins for the next keys that an index is built from, or that are deleted with it.
#[derive(Debug)]
struct PinnedBatch {
    index_id: u64,
    last_used: UnixMs,
    pins: Vec<RecordPins>,
}

/// What an index lacks because reads have failed.
#[derive(Debug, Default)]
pub(crate) struct UnreadDocuments {
    keys: BTreeSet<Box<[u8]>>,
    /// The records that its build has skipped. Their keys are unknown.
    records: Vec<PoolOffset>,
}

impl UnreadDocuments {
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.records.is_empty()
    }
}

/// The indexing work of a shard that waits for the disk.
#[derive(Debug, Default)]
pub(crate) struct ColdIndexing {
    keys: VecDeque<ColdKey>,
    batches: Vec<PinnedBatch>,
    /// No build can continue until a read has ended.
    pub(crate) is_waiting: bool,
    /// The current command cannot wait, so cold documents are read in place.
    pub(crate) may_stall: bool,
}

impl ColdIndexing {
    /// Whether an index does not reflect some key yet.
    #[inline]
    pub(crate) fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Whether it has neither keys nor pins.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.keys.is_empty() && self.batches.is_empty()
    }

    /// Whether work that can pause should queue no more keys.
    pub(crate) fn is_full(&self) -> bool {
        self.keys.len() >= FETCHED_KEYS_MAX
    }

    fn push(&mut self, index_id: u64, key: &[u8]) {
        let mut newest = self.keys.iter().rev().take(FETCHED_KEYS_MAX);
        if !newest.any(|cold| cold.index_id == index_id && *cold.key == *key) {
            self.keys.push_back(ColdKey { index_id, key: key.into(), pins: None });
        }
    }

    /// Replaces the pins of an index's batch.
    fn pin_batch(&mut self, shard: &Shard, index_id: u64, pins: Vec<RecordPins>) {
        self.release_batches(shard, |batch| batch.index_id == index_id);
        if !pins.is_empty() {
            self.batches.push(PinnedBatch { index_id, last_used: shard.now, pins });
        }
    }

    fn release_batches(&mut self, shard: &Shard, selects: impl Fn(&PinnedBatch) -> bool) {
        let released = self.batches.extract_if(.., |batch| selects(batch));
        released.flat_map(|batch| batch.pins).for_each(|pins| shard.unpin_records(pins));
    }
}

impl LocalIndexes {
    /// Whether indexing must wait for the disk to get some documents.
    #[inline]
    pub(crate) fn must_fetch(&self, shard: &Shard) -> bool {
        shard.has_cold_data() && !self.cold.may_stall
    }

    /// Queues a key for the indexes at these positions, if its document is cold for one of them.
    /// Returns whether it did.
    pub(crate) fn queue_if_cold(
        &mut self,
        shard: &Shard,
        key: &[u8],
        positions: Range<usize>,
    ) -> bool {
        let definitions = (*self.indexes)[positions].iter().map(|local| &*local.index.definition);
        let covering = definitions.filter(|definition| definition.covers_key(key));
        let fetch = |definition| shard.fetch_indexed_fields(key, definition, usize::MAX);
        let is_cold = !shard.is_in_memory(|| covering.clone().for_each(fetch));
        if is_cold {
            covering.for_each(|definition| self.cold.push(definition.id, key));
        }
        is_cold
    }

    /// Fetches the first queued keys, and indexes those that are in memory, for about `records`
    /// records. Returns the budget used.
    pub(crate) fn index_cold_keys(&mut self, shard: &Shard, records: usize) -> usize {
        let is_idle = |batch: &PinnedBatch| batch.last_used.0 + BATCH_IDLE_MS_MAX < shard.now.0;
        self.cold.release_batches(shard, is_idle);
        let (mut done, mut waiting) = (0, Vec::new());
        while done < records
            && waiting.len() < FETCHED_KEYS_MAX
            && let Some(cold) = self.cold.keys.pop_front()
        {
            match self.index_if_fetched(shard, cold) {
                Some(cold) => waiting.push(cold),
                None => done += RECORDS_PER_DOCUMENT,
            }
        }
        waiting.into_iter().rev().for_each(|cold| self.cold.keys.push_front(cold));
        done
    }

    /// Returns the key if it must wait.
    fn index_if_fetched(&mut self, shard: &Shard, mut cold: ColdKey) -> Option<ColdKey> {
        let at = self.position(cold.index_id);
        let outcome = shard.plan_fetch(cold.pins.take(), |shard| {
            if let Some(at) = at.filter(|_| !self.cold.may_stall) {
                let definition = &self.indexes[at].index.definition;
                shard.fetch_indexed_fields(&cold.key, definition, usize::MAX);
            }
        });
        let at = at?;
        match outcome {
            FetchOutcome::Waiting(pins) => return Some(ColdKey { pins: Some(pins), ..cold }),
            FetchOutcome::Deferred => return Some(cold),
            FetchOutcome::Failed => self.remove_unreadable(shard, &cold.key, at),
            // A document that exceeds the cache is read in place.
            FetchOutcome::Ready | FetchOutcome::TooLarge => {
                let source = shard.document_source(&cold.key);
                self.index_source(shard, (&cold.key, source), at..at + 1);
            }
        }
        None
    }

    /// Removes a document that the disk cannot deliver from an index, until it can.
    fn remove_unreadable(&mut self, shard: &Shard, key: &[u8], at: usize) {
        self.index_source(shard, (key, None), at..at + 1);
        self.indexes[at].has_scanned = false;
        self.indexes[at].unread.keys.insert(key.into());
    }

    /// Continues the build of the index at a position from `cursor`, by one batch of buckets.
    /// Returns the next cursor and the budget used, or `None` if it must wait for the disk.
    pub(crate) fn build_from_cold_keys(
        &mut self,
        shard: &Shard,
        at: usize,
        mut cursor: DashCursor,
    ) -> Option<(DashCursor, usize)> {
        let definition = &self.indexes[at].index.definition;
        let (index_id, is_json) = (definition.id, definition.is_json);
        let key_index = &shard.databases[usize::from(INDEXED_DB.0)].key_index;
        let mut entries = Vec::new();
        for _ in 0..BUILD_BUCKETS {
            cursor = key_index.scan(cursor, |entry, _| entries.push(entry));
            if cursor == DashCursor::START {
                break;
            }
        }
        let (key_count, mut pins, mut is_complete) = (entries.len(), Vec::new(), true);
        entries.retain(|entry| entry.tag() != ValueType::String.tag());
        // Each key is handled when it arrives, because only a missing record stays pinned.
        let mut handled: Vec<PoolOffset> = std::mem::take(&mut self.indexes[at].handled_keys);
        entries.retain(|entry| !handled.contains(&offset_of(*entry)));
        for entry in entries {
            let offset = offset_of(entry);
            match shard.plan_fetch(None, |shard| _ = shard.log.fetch(offset)) {
                FetchOutcome::Waiting(pinned) => pins.push(pinned),
                FetchOutcome::Deferred => is_complete = false,
                FetchOutcome::Failed => {
                    handled.push(offset);
                    self.indexes[at].unread.records.push(offset);
                }
                FetchOutcome::Ready | FetchOutcome::TooLarge => {
                    handled.push(offset);
                    if let Some(key) = shard.document_key(entry, is_json) {
                        self.reindex_key(shard, key, at..at + 1);
                    }
                }
            }
        }
        is_complete &= pins.is_empty();
        self.cold.pin_batch(shard, index_id, pins);
        if !is_complete {
            self.indexes[at].handled_keys = handled;
            return None;
        }
        self.indexes[at].scanned_keys += key_count as u64;
        Some((cursor, 1 + key_count + RECORDS_PER_DOCUMENT * handled.len()))
    }

    /// Keeps those of an index's keys that can be deleted now, and fetches the others.
    pub(crate) fn retain_fetched_keys(
        &mut self,
        shard: &Shard,
        at: usize,
        keys: &mut Vec<Box<[u8]>>,
    ) {
        let mut pins = Vec::new();
        keys.retain(|key| {
            match shard.plan_fetch(None, |shard| _ = shard.fetch_key(INDEXED_DB, shard.key(key))) {
                FetchOutcome::Ready | FetchOutcome::TooLarge => return true,
                FetchOutcome::Waiting(pinned) => pins.push(pinned),
                FetchOutcome::Deferred => {}
                FetchOutcome::Failed => self.remove_unreadable(shard, key, at),
            }
            false
        });
        self.cold.pin_batch(shard, self.indexes[at].index.definition.id, pins);
    }
}

impl Shard {
    /// Indexes the documents that have become readable. Call it when the damage has changed.
    pub(crate) fn retry_unread_documents(&mut self) {
        let mut search = std::mem::take(&mut self.search);
        for local in search.indexes.iter_mut() {
            if local.unread.records.iter().any(|offset| !self.log.is_damaged(*offset)) {
                local.build();
            }
            local.unread.keys.retain(|key| {
                let is_damaged = self.is_key_damaged(INDEXED_DB, key);
                if !is_damaged {
                    search.cold.push(local.index.definition.id, key);
                }
                is_damaged
            });
        }
        self.search = search;
    }

    /// The key of an entry whose record is in memory, if it is a document of this kind. As in
    /// [`Shard::scan_for_index`], its slot may be foreign.
    fn document_key(&self, entry: IndexEntry, is_json: bool) -> Option<&[u8]> {
        let wanted = if is_json { DOCUMENT.name } else { HASH.name };
        let key = self.log.read(offset_of(entry)).key();
        let is_wanted = ValueType::from_entry(&self.log, entry).type_name() == wanted;
        is_wanted.then_some(key)
    }
}
