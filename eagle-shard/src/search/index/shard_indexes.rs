//! Keeps the search indexes of a shard in sync with its keys.
//!
//! ```text
//!  Shard::notify ─▶ DirtyKeys ─▶ index_dirty_keys ─▶ each index reads the current value
//!                                (before any search, and at the end of the turn)
//! ```
//!
//! An index reads the key, not the change. So the cause of a change does not matter: a command, a
//! transaction, expiry, eviction or another shard.
//!
//! Existing keys are indexed in small steps, whose budgets count *records*: the time to process one
//! log record. A search helps with that build, and waits until it is done.
//!
//! The *catalog* is the node's set of index definitions, aliases, dictionaries and settings. A
//! *turn* is one iteration of the event loop. A *task* is this shard's part of a running search. A
//! *temporary* index is one created with `TEMPORARY`.

mod expired;
mod list;

use std::{ops::Range, sync::Arc};

use eagle_pmem::PoolOffset;

use self::{expired::ExpiredDocuments, list::IndexList};
use super::{DocumentIndex, document_source::DocumentSource, inverted_index::ActiveSearches};
use crate::{
    call::{DbId, UnixMs},
    compact_sort::CompactSort,
    dash::DashCursor,
    keyspace::change::{EventClass, KeyEvent},
    search::{
        aggregate::cursor::AggregateCursor,
        cold::indexing::{ColdIndexing, UnreadDocuments},
        exec::{memory::SearchMemory, shard_search::SearchTask},
        persistence::{
            file::fingerprint,
            graphs::SavedGraphs,
            restore::{IndexRestore, LoaderHandle, SavedFile},
            save::IndexSave,
        },
        schema::{FieldSchema, IndexDefinition, catalog::IndexCatalog},
        vector::vector_index::VectorIndex,
    },
    shard::Shard,
    value::{DOCUMENT, HASH},
};

/// The database whose keys are indexed.
pub(crate) const INDEXED_DB: DbId = DbId(0);

/// The maximum budget of one step of HNSW graph insertion, in records: 20 to 50 us.
const GRAPH_STEP_RECORDS: usize = 100;
/// The budget cost of indexing a document, which takes longer than finding it.
pub(crate) const RECORDS_PER_DOCUMENT: usize = 4;
/// The budget for queued cold keys after writes, and for each request of a search.
pub(crate) const COLD_KEYS_STEP_RECORDS: usize = 400;
/// The number of documents that can be freed in the time of one record.
const DOCUMENTS_PER_RECORD: usize = 4;
/// How long a search task waits for its coordinator, in milliseconds.
const TASK_IDLE_MS_MAX: u64 = 30_000;
/// The work units (comparisons of numbers) that take as long as one record.
const WORK_PER_RECORD: usize = 256;

/// The keys that must be reindexed.
#[derive(Debug, Default)]
pub(crate) struct DirtyKeys {
    /// Keys with these prefixes are indexed. They are sorted, and none begins with another.
    prefixes: Vec<Box<[u8]>>,
    keys: Vec<Box<[u8]>>,
    /// The database was flushed.
    is_flushed: bool,
    /// The database was swapped with another.
    is_swapped: bool,
}

impl DirtyKeys {
    /// Records the key of a change, if it is indexed.
    pub(crate) fn record_change(&mut self, db: DbId, key: &[u8], event: KeyEvent) {
        // A key miss changes nothing. A `FIELD` event names an expired hash field, not a key.
        if db != INDEXED_DB || event.class.intersects(EventClass::MISS | EventClass::FIELD) {
            return;
        }
        match event {
            KeyEvent::FLUSHED => {
                self.keys.clear();
                self.is_flushed = true;
            }
            KeyEvent::SWAPPED => self.is_swapped = true,
            _ if self.keys.last().is_some_and(|last| **last == *key) => {}
            _ if self.is_covered(key) => self.keys.push(key.into()),
            _ => {}
        }
    }

    fn set_prefixes(&mut self, mut prefixes: Vec<Box<[u8]>>) {
        prefixes.compact_sort();
        prefixes.dedup_by(|next, shorter| next.starts_with(shorter));
        self.prefixes = prefixes;
    }

    /// Whether any index covers a key.
    pub(crate) fn is_covered(&self, key: &[u8]) -> bool {
        let before = &self.prefixes[..self.prefixes.partition_point(|prefix| **prefix <= *key)];
        before.last().is_some_and(|prefix| key.starts_with(prefix))
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.is_flushed && !self.is_swapped
    }
}

/// An index of a shard.
#[derive(Debug)]
pub(crate) struct LocalIndex {
    pub(crate) index: DocumentIndex,
    /// The cursor of the keyspace scan, while existing keys are being indexed.
    pub(crate) build: Option<DashCursor>,
    /// The number of keys scanned since the build started.
    pub(crate) scanned_keys: u64,
    /// The records of keys in the buckets at the cursor that are done, while others are on disk.
    pub(crate) handled_keys: Vec<PoolOffset>,
    pub(crate) unread: UnreadDocuments,
    pub(crate) expired: ExpiredDocuments,
    /// When it was last read or got a document, by `Shard::idle_clock`.
    pub(crate) last_used: UnixMs,
    /// It has scanned the existing keys, unlike a new index with `SKIPINITIALSCAN`.
    pub(crate) has_scanned: bool,
    /// It comes from a file, and is not up to date yet. It then has a `build` too.
    pub(crate) restore: Option<Box<IndexRestore>>,
    /// About how many documents a restart would index again.
    pub(crate) unsaved_docs: u64,
}

impl LocalIndex {
    fn new(definition: Arc<IndexDefinition>, now: UnixMs) -> Self {
        Self {
            index: DocumentIndex::new(definition),
            build: None,
            scanned_keys: 0,
            handled_keys: Vec::new(),
            unread: UnreadDocuments::default(),
            expired: ExpiredDocuments::default(),
            last_used: now,
            has_scanned: false,
            restore: None,
            unsaved_docs: 0,
        }
    }

    fn bytes(&self) -> usize {
        self.index.bytes() + self.expired.bytes
    }

    /// Records that the index's copy in the file is of no use.
    pub(crate) fn mark_unsaved(&mut self) {
        self.unsaved_docs = u64::from(u32::MAX);
    }

    /// Whether it is empty until the thread that loads the saved indexes delivers it.
    fn is_loading(&self) -> bool {
        self.restore.as_ref().is_some_and(|restore| !restore.is_loaded)
    }

    /// Whether it is temporary, and has been unused for too long.
    fn is_idle(&self, now: UnixMs) -> bool {
        let idle_ms = now.0.saturating_sub(self.last_used.0);
        let max = self.index.definition.idle_seconds_max;
        self.build.is_none() && max.is_some_and(|max| idle_ms > max.saturating_mul(1000))
    }

    /// Starts indexing the existing keys.
    pub(crate) fn build(&mut self) {
        self.unread = UnreadDocuments::default();
        (self.build, self.scanned_keys) = (Some(DashCursor::START), 0);
        self.handled_keys.clear();
        self.restore.iter_mut().for_each(|restore| restore.needs_scan = true);
    }
}

/// All indexes of a shard, with their search tasks and cursors.
#[derive(Debug, Default)]
pub(crate) struct LocalIndexes {
    pub(crate) catalog: Arc<IndexCatalog>,
    pub(crate) indexes: IndexList,
    /// Dropped indexes whose memory is not freed yet.
    pub(crate) dropped: Vec<DocumentIndex>,
    /// A file with saved indexes, until the definitions are known and its loading can start.
    pub(crate) saved_file: Option<SavedFile>,
    /// The thread that loads that file.
    pub(crate) loader: Option<LoaderHandle>,
    pub(crate) saved_graphs: SavedGraphs,
    pub(crate) save: Option<Box<IndexSave>>,
    /// A file with indexes was loaded or written.
    pub(crate) has_file: bool,
    /// How often a key was indexed.
    pub(crate) indexed_keys: u64,
    /// A writer has found a graph in debt.
    has_new_link_debt: bool,
    pub(crate) cold: ColdIndexing,
    pub(crate) tasks: Vec<SearchTask>,
    pub(crate) cursors: Vec<AggregateCursor>,
    pub(crate) memory: SearchMemory,
    /// The last ID assigned to a task or cursor.
    pub(crate) last_id: u64,
    was_flushed: bool,
    /// Definitions survive a flush, because other nodes have keys too.
    pub(crate) keeps_definitions_on_flush: bool,
    /// Temporary indexes do not become idle: see [`Shard::suspend_idle_timers`].
    are_idle_timers_suspended: bool,
}

impl LocalIndexes {
    /// The approximate memory of the indexes. Tasks and cursors count in [`SearchMemory`] instead.
    pub(crate) fn bytes(&self) -> usize {
        self.indexes.bytes()
    }

    /// The running searches.
    fn active_searches(&self) -> ActiveSearches {
        let save = self.save.as_ref().filter(|save| save.is_incomplete());
        ActiveSearches {
            oldest_id: self
                .tasks
                .iter()
                .map(|task| task.id)
                .chain(save.map(|save| save.search_id))
                .min(),
            last_id: self.last_id,
        }
    }

    /// Replaces every index with an empty one, after a flush or a swap. With `rebuild`, it then
    /// indexes the existing keys.
    fn reset_indexes(&mut self, rebuild: bool, now: UnixMs) {
        // Tasks hold doc IDs of the old indexes.
        self.tasks.clear();
        self.save = None;
        for local in self.indexes.iter_mut() {
            let new = LocalIndex::new(Arc::clone(&local.index.definition), now);
            self.dropped.push(std::mem::replace(local, new).index);
            local.has_scanned = !rebuild;
            if rebuild {
                local.build();
            }
        }
    }

    /// The index with this definition ID.
    pub(crate) fn find(&mut self, index_id: u64) -> Option<&mut LocalIndex> {
        self.position(index_id).map(|at| &mut self.indexes[at])
    }

    /// The position of that index.
    pub(crate) fn position(&self, index_id: u64) -> Option<usize> {
        self.indexes.iter().position(|local| local.index.definition.id == index_id)
    }

    fn apply_catalog(&mut self, catalog: &Arc<IndexCatalog>, scans_all: bool, now: UnixMs) {
        let (mut old, mut new) = (std::mem::take(&mut self.indexes).into_vec(), Vec::new());
        self.save = None;
        for definition in catalog.definitions() {
            let is_match = |local: &LocalIndex| local.index.definition.id == definition.id;
            match old.iter().position(is_match) {
                Some(at) => {
                    let mut local = old.swap_remove(at);
                    let known = Arc::clone(&local.index.definition);
                    if !Arc::ptr_eq(&known, definition)
                        && fingerprint(&known) != fingerprint(definition)
                    {
                        local.mark_unsaved();
                        local.has_scanned = false;
                    }
                    // `FT.ALTER` or `FT.SYNUPDATE` without `SKIPINITIALSCAN` needs a new scan.
                    if known.scanned_attributes < definition.scanned_attributes
                        || scans_all && known.attributes.len() < definition.attributes.len()
                        || known.synonyms_version < definition.synonyms_version
                    {
                        local.build();
                    }
                    local.index.update_definition(Arc::clone(definition));
                    new.push(local);
                }
                None => {
                    let mut local = LocalIndex::new(Arc::clone(definition), now);
                    if !definition.has_option("SKIPINITIALSCAN") || scans_all {
                        local.build();
                    }
                    new.push(local);
                }
            }
        }
        self.indexes = IndexList::new(new);
        self.cursors.retain(|cursor| {
            old.iter().all(|dropped| dropped.index.definition.id != cursor.index_id)
        });
        self.dropped.extend(old.into_iter().map(|local| local.index));
        self.catalog = Arc::clone(catalog);
    }

    /// Reindexes a key in the indexes at these positions: now, or once it has come from the disk.
    pub(crate) fn reindex_key(&mut self, shard: &Shard, key: &[u8], positions: Range<usize>) {
        if self.must_fetch(shard) {
            let is_covered = |local: &LocalIndex| local.index.definition.covers_key(key);
            if !(*self.indexes)[positions.clone()].iter().any(is_covered)
                || self.queue_if_cold(shard, key, positions.clone())
            {
                return;
            }
        }
        self.index_source(shard, (key, shard.document_source(key)), positions);
    }

    /// Indexes a key's document, or removes the key if it has none.
    pub(crate) fn index_source(
        &mut self,
        shard: &Shard,
        (key, source): (&[u8], Option<DocumentSource<'_>>),
        positions: Range<usize>,
    ) {
        let expires_at = source.as_ref().and_then(|_| shard.document_expiry(key));
        let active_searches = self.active_searches();
        for at in positions {
            if !self.indexes[at].index.definition.covers_key(key) {
                continue;
            }
            let LocalIndex { index, last_used, restore, unsaved_docs, expired, .. } =
                &mut self.indexes[at];
            *last_used = shard.idle_clock.max(*last_used);
            if let Some(restore) = restore.as_mut().filter(|restore| !restore.is_loaded) {
                restore.add_key(key);
                continue;
            }
            let mut save = self.save.as_mut().filter(|save| save.is_writing(at));
            save.iter_mut().for_each(|save| save.record_change(index.doc_id(key)));
            expired.update(shard, key, source.as_ref());
            let len = index.len();
            index.set_active_searches(active_searches);
            match &source {
                Some(source) if source.is_json() == index.definition.is_json => {
                    let fields = |path: &[u8], attribute: Option<&FieldSchema>| {
                        source.indexed_value(path, attribute)
                    };
                    index.set_tiering(shard.is_tiered());
                    index.index_document(key, shard.now, expires_at, &fields);
                    self.has_new_link_debt |= index.vector_indexes_mut().any(|it| it.has_debt());
                }
                _ => index.remove(key),
            }
            save.iter_mut().for_each(|save| save.record_change(index.doc_id(key)));
            // A key of another type changes nothing, unless it replaces a document.
            if source.is_some() || index.len() != len {
                (*unsaved_docs, self.indexed_keys) = (*unsaved_docs + 1, self.indexed_keys + 1);
            }
        }
    }
}

impl Shard {
    /// The hash or JSON document under a key, as clients see it now.
    pub(crate) fn document_source(&self, key: &[u8]) -> Option<DocumentSource<'_>> {
        let found = self.find_visible(INDEXED_DB, self.key(key), self.now)?;
        match self.visible_hash(found) {
            Ok(fields) => (fields.len() > 0).then_some(DocumentSource::Hash(fields)),
            Err(_) if self.has_expensive_document(found) => {
                Some(DocumentSource::LargeJson(self, found))
            }
            Err(_) => self.document(found).ok().map(DocumentSource::Json),
        }
    }

    /// Reads a document for a result or a sort key, and counts that.
    pub(crate) fn load_document(
        &self,
        index: &DocumentIndex,
        doc_id: u32,
    ) -> Option<DocumentSource<'_>> {
        index.documents_loaded.update(|count| count + 1);
        self.document_source(index.key(doc_id)?)
    }

    /// When a document or one of its fields next expires.
    fn document_expiry(&self, key: &[u8]) -> Option<UnixMs> {
        let found = self.find_visible(INDEXED_DB, self.key(key), self.now)?;
        let fields = Self::is_expiring_hash(found).then(|| self.visible_hash(found).ok()).flatten();
        self.expiry(found).into_iter().chain(fields.and_then(|fields| fields.next_expiry())).min()
    }

    /// The current index definitions.
    #[must_use]
    pub fn catalog(&self) -> &Arc<IndexCatalog> {
        &self.search.catalog
    }

    /// Makes definitions survive a flush from now on, as in a cluster.
    pub fn keep_definitions_on_flush(&mut self) {
        self.search.keeps_definitions_on_flush = true;
    }

    /// Switches to new definitions. With `scans_all`, as at a start, all keys are indexed, even
    /// with `SKIPINITIALSCAN`.
    pub fn set_catalog(&mut self, catalog: &Arc<IndexCatalog>, scans_all: bool) {
        self.index_dirty_keys();
        self.search.apply_catalog(catalog, scans_all, self.idle_clock);
        let mut prefixes = Vec::new();
        for definition in catalog.definitions() {
            if definition.prefixes.is_empty() {
                prefixes.push(Box::default());
            }
            prefixes.extend(definition.prefixes.iter().map(|prefix| prefix[..].into()));
        }
        self.changes.dirty_keys.set_prefixes(prefixes);
        self.changes.set_indexed(!catalog.is_empty());
        self.attach_saved_indexes();
    }

    /// Indexes all changed keys at the end of an event loop iteration. Returns whether a flush has
    /// dropped the indexes since the last call.
    #[inline]
    pub fn index_at_turn_end(&mut self) -> bool {
        self.index_dirty_keys();
        std::mem::take(&mut self.search.was_flushed)
    }

    /// Indexes all changed keys.
    #[inline]
    pub(crate) fn index_dirty_keys(&mut self) {
        if !self.changes.dirty_keys.is_empty() {
            self.drain_dirty_keys();
        }
    }

    #[cold]
    fn drain_dirty_keys(&mut self) {
        let mut search = std::mem::take(&mut self.search);
        let dirty = &mut self.changes.dirty_keys;
        let keys = std::mem::take(&mut dirty.keys);
        if std::mem::take(&mut dirty.is_swapped) {
            search.reset_indexes(true, self.idle_clock);
        }
        if search.keeps_definitions_on_flush && std::mem::take(&mut dirty.is_flushed) {
            search.reset_indexes(false, self.idle_clock);
        }
        if std::mem::take(&mut dirty.is_flushed) {
            // As in Redis, a flush also drops indexes and dictionaries.
            search.was_flushed = !search.catalog.is_empty();
            let catalog = Arc::new(search.catalog.after_flush());
            search.apply_catalog(&catalog, false, self.idle_clock);
            dirty.prefixes.clear();
        }
        keys.iter().for_each(|key| search.reindex_key(self, key, 0..search.indexes.len()));
        self.search = search;
        self.index_cold_keys(COLD_KEYS_STEP_RECORDS);
    }

    /// Continues with the keys whose documents were on the disk, for about `records` records.
    /// Returns the budget used.
    #[inline]
    pub(crate) fn index_cold_keys(&mut self, records: usize) -> usize {
        if self.search.cold.is_idle() {
            return 0;
        }
        let mut search = std::mem::take(&mut self.search);
        let done = search.index_cold_keys(self, records);
        self.search = search;
        done
    }

    /// Reindexes up to `count` documents that have expired or have an expired field, or had before
    /// the clock was set back. Returns whether there may be more.
    pub(crate) fn reindex_expired(&mut self, count: usize) -> bool {
        let now = self.now;
        let is_due = |it: &LocalIndex| it.index.docs.has_expired(now) || it.expired.has_due(self);
        if count > 0 && !self.search.indexes.iter().any(is_due) {
            return false;
        }
        if self.search.cold.is_full() {
            return true;
        }
        let mut search = std::mem::take(&mut self.search);
        let mut done = 0;
        for at in 0..search.indexes.len() {
            let mut keys = search.indexes[at].index.take_expired(now, count - done);
            keys.extend(search.indexes[at].expired.take_due(self, count - done - keys.len()));
            keys.iter().for_each(|key| search.reindex_key(self, key, at..at + 1));
            done += keys.len();
            if let Some(save) = search.save.as_mut().filter(|save| save.is_writing(at))
                && keys.iter().any(|key| search.indexes[at].index.doc_id(key).is_some())
            {
                save.record_unlogged_change();
            }
        }
        self.search = search;
        done >= count
    }

    /// Drops the search tasks that their clients have abandoned, and the cursors that have ended.
    pub(crate) fn drop_abandoned_searches(&mut self) {
        let now = self.idle_clock;
        self.search.tasks.retain(|task| now.0.saturating_sub(task.last_used.0) < TASK_IDLE_MS_MAX);
        self.search.cursors.retain(|cursor| !cursor.has_ended(now));
    }

    /// Whether any dropped index still holds memory.
    pub(crate) fn has_dropped_indexes(&self) -> bool {
        !self.search.dropped.is_empty()
    }

    /// Frees dropped indexes within a budget of about `records` records. Returns the budget used.
    pub(crate) fn free_dropped_indexes(&mut self, records: usize) -> usize {
        self.drop_abandoned_searches();
        let Some(last) = self.search.dropped.last_mut() else { return 0 };
        let records = records.min(GRAPH_STEP_RECORDS);
        if !last.free_batch(records * DOCUMENTS_PER_RECORD) {
            self.search.dropped.pop();
        }
        records
    }

    /// Whether an index is still being built.
    pub(crate) fn is_building_indexes(&self) -> bool {
        self.search.indexes.iter().any(|local| local.build.is_some())
    }

    /// Whether background work can continue a build.
    pub(crate) fn has_build_work(&self) -> bool {
        let is_building = |local: &LocalIndex| local.build.is_some() && !local.is_loading();
        !self.search.cold.is_waiting && self.search.indexes.iter().any(is_building)
    }

    /// Continues building indexes for about `records` records, unless the shard is still replaying
    /// its log. Returns the budget used.
    pub(crate) fn build_indexes(&mut self, records: usize) -> usize {
        if self.replay.is_some() {
            return 0;
        }
        self.continue_tail_scan();
        self.search.receive_loaded_indexes(false);
        let (mut done, mut keys) = (self.index_cold_keys(records), Vec::new());
        if !self.is_building_indexes() {
            return done;
        }
        let mut search = std::mem::take(&mut self.search);
        let mut is_waiting = false;
        for at in 0..search.indexes.len() {
            if search.indexes[at].build.is_some() {
                search.indexes[at].last_used = self.idle_clock;
            }
            done += self.catch_up_index(&mut search, at, records.saturating_sub(done));
            while done < records
                && !search.cold.is_full()
                && let LocalIndex { build: Some(cursor), restore: None, .. } = search.indexes[at]
            {
                let step = match search.must_fetch(self) {
                    true => search.build_from_cold_keys(self, at, cursor),
                    false => Some(self.scan_bucket(&mut search.indexes[at], cursor, &mut keys)),
                };
                is_waiting |= step.is_none();
                let Some((next, used)) = step else { break };
                done += used;
                search.indexes[at].has_scanned |= next == DashCursor::START;
                search.indexes[at].build = Some(next).filter(|next| *next != DashCursor::START);
                keys.drain(..).for_each(|key| search.reindex_key(self, &key, at..at + 1));
            }
        }
        search.cold.is_waiting = is_waiting || search.cold.is_full();
        self.search = search;
        // Starts the reads for the keys that were just queued.
        done + self.index_cold_keys(records.saturating_sub(done))
    }

    /// Collects the keys of one bucket that an index covers. Returns the next cursor, and the
    /// budget used once they are indexed.
    fn scan_bucket(
        &self,
        local: &mut LocalIndex,
        cursor: DashCursor,
        keys: &mut Vec<Box<[u8]>>,
    ) -> (DashCursor, usize) {
        let (definition, mut scanned) = (&local.index.definition, 0);
        let wanted = if definition.is_json { DOCUMENT.name } else { HASH.name };
        let next = self.scan_for_index(INDEXED_DB, cursor, |key, kind| {
            scanned += 1;
            if kind == wanted && definition.covers_key(key) {
                keys.push(key.into());
            }
        });
        local.scanned_keys += scanned as u64;
        local.handled_keys.clear();
        (next, 1 + scanned + RECORDS_PER_DOCUMENT * keys.len())
    }

    /// Whether any HNSW graph has pending work.
    pub(crate) fn has_graph_work(&self) -> bool {
        (0..self.search.indexes.len()).any(|at| self.can_maintain_graph(at))
            || self.collections.graphs.has_work()
    }

    /// Whether the index at a position has graph work. Its links must not change during a save.
    fn can_maintain_graph(&self, at: usize) -> bool {
        self.search.indexes[at].index.has_graph_work()
            && !self.search.save.as_ref().is_some_and(|save| save.is_writing(at))
    }

    /// Inserts vectors into their graphs within a budget of about `records` records. Returns the
    /// budget used.
    pub(crate) fn insert_pending_vectors(&mut self, records: usize) -> usize {
        let work = records.min(GRAPH_STEP_RECORDS) * WORK_PER_RECORD;
        (self.maintain_graphs(work, |_| true) + self.maintain_element_graphs(work))
            / WORK_PER_RECORD
    }

    /// The same for a debt, which goes only to the graphs that can have one.
    pub(crate) fn link_searched_vectors(&mut self, records: usize) -> usize {
        self.maintain_graphs(records * WORK_PER_RECORD, VectorIndex::is_searched) / WORK_PER_RECORD
    }

    fn maintain_graphs(&mut self, work: usize, is_wanted: fn(&VectorIndex) -> bool) -> usize {
        let mut done = 0;
        for at in 0..self.search.indexes.len() {
            if done < work && self.can_maintain_graph(at) {
                let graphs = self.search.indexes[at].index.vector_indexes_mut();
                for graph in graphs.filter(|graph| is_wanted(graph)) {
                    done += graph.maintain_graph(work.saturating_sub(done));
                }
            }
        }
        done
    }

    /// Whether a write since the last call has found a graph in debt. Background work should then
    /// not wait for the next tick.
    #[inline]
    pub fn take_link_request(&mut self) -> bool {
        std::mem::take(&mut self.search.has_new_link_debt)
    }

    /// Takes the debts of all graphs, in records.
    pub(crate) fn take_link_debt(&mut self) -> u64 {
        let (indexes, mut debt) = (&mut self.search.indexes, 0);
        for at in 0..indexes.len() {
            if indexes[at].index.definition.has_graph() {
                let graphs = indexes[at].index.vector_indexes_mut();
                debt += graphs.map(VectorIndex::take_debt).sum::<usize>();
            }
        }
        (debt / WORK_PER_RECORD) as u64
    }

    /// Restarts the idle time of temporary indexes at the next [`Shard::find_idle_index`]. A
    /// replica does not see the searches on its primary.
    pub fn suspend_idle_timers(&mut self) {
        self.search.are_idle_timers_suspended = true;
    }

    /// A temporary index whose idle time has run out on this shard. `now` is monotonic, as in
    /// [`Shard::set_monotonic_time`]: a step of the wall clock must not delete its documents.
    #[must_use]
    pub fn find_idle_index(&mut self, now: UnixMs) -> Option<Vec<u8>> {
        if std::mem::take(&mut self.search.are_idle_timers_suspended) {
            self.search.indexes.iter_mut().for_each(|local| local.last_used = now);
        }
        let idle = self.search.indexes.iter().find(|local| local.is_idle(now));
        idle.map(|local| local.index.definition.name.clone())
    }

    /// When this shard last used an index.
    #[must_use]
    pub fn index_last_used(&self, name: &[u8]) -> UnixMs {
        let is_match = |local: &&LocalIndex| local.index.definition.name == name;
        self.search.indexes.iter().find(is_match).map_or(UnixMs(0), |local| local.last_used)
    }

    /// Whether a temporary index is still idle, given the time at which another shard last used it.
    #[must_use]
    pub fn is_index_idle(&mut self, name: &[u8], used: u64, now: UnixMs) -> bool {
        let is_match = |local: &&mut LocalIndex| local.index.definition.name == name;
        let Some(local) = self.search.indexes.iter_mut().find(is_match) else { return false };
        local.last_used = local.last_used.max(UnixMs(used));
        local.is_idle(now)
    }

    /// Up to `count` document keys of an index, to be deleted with it, and whether there may be
    /// more. Keys on the disk are fetched for a later call, unless `count` is `usize::MAX`: that
    /// caller needs all at once, and cannot wait.
    #[must_use]
    pub fn indexed_keys(&mut self, name: &[u8], count: usize) -> (Vec<Box<[u8]>>, bool) {
        self.search.cold.may_stall = count == usize::MAX && self.log.has_cold_extents();
        let keys = self.next_indexed_keys(name, count);
        self.search.cold.may_stall = false;
        keys
    }

    fn next_indexed_keys(&mut self, name: &[u8], count: usize) -> (Vec<Box<[u8]>>, bool) {
        self.index_dirty_keys();
        self.search.receive_loaded_indexes(true);
        let has_built = self.build_indexes(count.saturating_mul(2)) > 0;
        if has_built
            || self.is_building_indexes() && self.replay.is_none()
            || self.reindex_expired(count)
            || self.search.cold.has_keys() && self.replay.is_none()
        {
            return (Vec::new(), true);
        }
        let Some(id) = self.search.catalog.find(name).map(|definition| definition.id) else {
            return (Vec::new(), false);
        };
        let Some(at) = self.search.position(id) else { return (Vec::new(), false) };
        let mut search = std::mem::take(&mut self.search);
        let index = &search.indexes[at].index;
        let live = index.docs.live.iter().filter_map(|id| index.key(id));
        let mut keys: Vec<Box<[u8]>> = live.take(count).map(Box::from).collect();
        if search.must_fetch(self) {
            search.retain_fetched_keys(self, at, &mut keys);
        }
        let has_more = search.indexes[at].index.len() > keys.len() as u64;
        self.search = search;
        (keys, has_more)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_covered_by_any_of_nested_prefixes() {
        // Short words of two letters nest and repeat often.
        let mut rng = fastrand::Rng::with_seed(1);
        let mut word = || Box::from_iter((0..rng.usize(..5)).map(|_| rng.u8(b'a'..=b'b')));
        for count in (0..6).cycle().take(600) {
            let (prefixes, key) = (Vec::from_iter((0..count).map(|_| word())), word());
            let mut dirty = DirtyKeys::default();
            dirty.set_prefixes(prefixes.clone());
            assert_eq!(dirty.is_covered(&key), prefixes.iter().any(|it| key.starts_with(it)));
        }
    }
}
