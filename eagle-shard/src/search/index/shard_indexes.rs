//! Keeps the search indexes of a shard in sync with its keys.
//!
//! ```text
//!  Shard::changed ─▶ DirtyKeys ─▶ index_dirty_keys ─▶ each index reads the current value
//!                                 (before any search, and at the end of the turn)
//! ```
//!
//! An index reads the key, not the change. So the cause of a change does not matter: a command, a
//! transaction, expiry, eviction or another shard.
//!
//! Existing keys are indexed in slices. A search helps with that build, and waits until it is done.

use std::sync::Arc;

use super::{DocumentIndex, document_source::DocumentSource, inverted_index::Searches};
use crate::{
    call::{DbId, UnixMs},
    dash::Cursor,
    keyspace::change::{Class, Event},
    search::{
        aggregate::cursor::KeptRows,
        exec::{memory::SearchMemory, shard_search::SearchRun},
        schema::{Attribute, Definition, catalog::Catalog},
    },
    shard::Shard,
    value::{DOCUMENT, HASH},
};

/// The database whose keys are indexed.
const INDEXED: DbId = DbId(0);

/// The maximum budget of a slice of graph insertion, in records: 20 to 50 us.
const LINK_RECORDS: usize = 100;
/// The number of documents that can be freed in the time of one record.
const DOCUMENTS_A_RECORD: usize = 4;
/// How long a search task waits for its coordinator, in milliseconds.
const RUN_MS_MAX: u64 = 30_000;
/// The work units (comparisons of numbers) that take as long as one record.
const RECORD_WORK: usize = 256;

/// The keys that must be reindexed.
#[derive(Debug, Default)]
pub(crate) struct Touched {
    /// Keys with these prefixes are indexed.
    prefixes: Vec<Box<[u8]>>,
    keys: Vec<Box<[u8]>>,
    /// The database was flushed.
    is_flushed: bool,
    /// The database was swapped with another.
    is_swapped: bool,
}

impl Touched {
    /// Records the key of a change, if it is indexed.
    pub(crate) fn note(&mut self, db: DbId, key: &[u8], event: Event) {
        if db != INDEXED || event.class.intersects(Class::MISS | Class::FIELD) {
            return;
        }
        match event {
            Event::FLUSHED => {
                self.keys.clear();
                self.is_flushed = true;
            }
            Event::SWAPPED => self.is_swapped = true,
            _ => {
                let is_new = self.keys.last().is_none_or(|last| **last != *key);
                if is_new && self.prefixes.iter().any(|prefix| key.starts_with(prefix)) {
                    self.keys.push(key.into());
                }
            }
        }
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
    /// The scan cursor of a build in progress.
    pub(crate) build: Option<Cursor>,
    /// The number of keys scanned since the build started.
    pub(crate) looked_at: u64,
    /// When it was last searched or got a document.
    pub(crate) used: UnixMs,
}

impl LocalIndex {
    fn new(definition: Arc<Definition>, now: UnixMs) -> Self {
        Self { index: DocumentIndex::new(definition), build: None, looked_at: 0, used: now }
    }

    /// Whether it is temporary, and has been unused for too long.
    fn is_idle(&self, now: UnixMs) -> bool {
        let idle_ms = now.0.saturating_sub(self.used.0);
        let max = self.index.definition.idle_seconds_max;
        self.build.is_none() && max.is_some_and(|max| idle_ms > max.saturating_mul(1000))
    }

    /// Starts indexing the existing keys.
    fn build(&mut self) {
        (self.build, self.looked_at) = (Some(Cursor::START), 0);
    }
}

/// All indexes of a shard, with their search tasks and cursors.
#[derive(Debug, Default)]
pub(crate) struct LocalIndexes {
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) indexes: Vec<LocalIndex>,
    /// Dropped indexes whose memory is not freed yet.
    dropped: Vec<DocumentIndex>,
    pub(crate) runs: Vec<SearchRun>,
    pub(crate) kept: Vec<KeptRows>,
    pub(crate) memory: SearchMemory,
    /// The last ID assigned to a task or cursor.
    pub(crate) numbers: u64,
    was_flushed: bool,
    /// Definitions survive a flush, because other nodes have keys too.
    keeps_definitions: bool,
    /// Temporary indexes do not become idle: see [`Shard::suspend_idle_timers`].
    are_idle_timers_suspended: bool,
}

impl LocalIndexes {
    /// The approximate memory of the indexes. Tasks and cursors count in [`SearchMemory`] instead.
    pub(crate) fn bytes(&self) -> usize {
        self.indexes.iter().map(|local| local.index.bytes()).sum()
    }

    /// The running searches.
    fn searches(&self) -> Searches {
        Searches { oldest: self.runs.iter().map(|run| run.number).min(), last: self.numbers }
    }

    /// Replaces every index with an empty one, after a flush or a swap.
    fn begin_anew(&mut self, builds: bool, now: UnixMs) {
        // Tasks hold doc IDs of the old indexes.
        self.runs.clear();
        for local in &mut self.indexes {
            let new = LocalIndex::new(Arc::clone(&local.index.definition), now);
            self.dropped.push(std::mem::replace(local, new).index);
            if builds {
                local.build();
            }
        }
    }

    /// The index with this definition ID.
    pub(crate) fn find(&mut self, definition: u64) -> Option<&mut LocalIndex> {
        self.indexes.iter_mut().find(|local| local.index.definition.number == definition)
    }

    fn follow(&mut self, catalog: &Arc<Catalog>, is_start: bool, now: UnixMs) {
        let mut old = std::mem::take(&mut self.indexes);
        for definition in catalog.definitions() {
            let is_it = |local: &LocalIndex| local.index.definition.number == definition.number;
            match old.iter().position(is_it) {
                Some(at) => {
                    let mut local = old.swap_remove(at);
                    let known = &local.index.definition;
                    if known.attributes.len() < definition.attributes.len()
                        || known.synonyms_for_all < definition.synonyms_for_all
                    {
                        local.build();
                    }
                    local.index.follow(Arc::clone(definition));
                    self.indexes.push(local);
                }
                None => {
                    let mut local = LocalIndex::new(Arc::clone(definition), now);
                    if !definition.has_option("SKIPINITIALSCAN") || is_start {
                        local.build();
                    }
                    self.indexes.push(local);
                }
            }
        }
        self.kept.retain(|kept| old.iter().all(|gone| gone.index.definition.number != kept.index));
        self.dropped.extend(old.into_iter().map(|local| local.index));
        self.catalog = Arc::clone(catalog);
    }

    /// Reindexes a key.
    fn look_at(&mut self, shard: &Shard, key: &[u8]) {
        let source = shard.source(key);
        let due = source.as_ref().and_then(|_| shard.document_due(key));
        let searches = self.searches();
        for LocalIndex { index, used, .. } in &mut self.indexes {
            if !index.definition.is_about(key) {
                continue;
            }
            *used = shard.now;
            index.heed(searches);
            match &source {
                Some(source) if source.is_json() == index.definition.is_json => {
                    let fields = |path: &[u8], by: Option<&Attribute>| source.indexed(path, by);
                    index.put(key, shard.now, due, &fields);
                }
                _ => index.remove(key),
            }
        }
    }
}

impl Shard {
    /// The hash or JSON document under a key, as clients see it now.
    pub(crate) fn source(&self, key: &[u8]) -> Option<DocumentSource<'_>> {
        let found = self.shown(INDEXED, self.key(key), self.now)?;
        match self.visible_hash(found) {
            Ok(fields) => Some(DocumentSource::Hash(fields)).filter(|_| fields.len() > 0),
            Err(_) if self.has_long_document(found) => Some(DocumentSource::Long(self, found)),
            Err(_) => self.document(found).ok().map(DocumentSource::Json),
        }
    }

    /// When a document or one of its fields next expires.
    fn document_due(&self, key: &[u8]) -> Option<UnixMs> {
        let found = self.shown(INDEXED, self.key(key), self.now)?;
        let mut due = self.expiry(found);
        if Self::is_timed(found)
            && let Ok(fields) = self.visible_hash(found)
        {
            fields.for_each_timed(|_, time| {
                due = due.into_iter().chain(time).min();
            });
        }
        due
    }

    /// The current index definitions.
    #[must_use]
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.search.catalog
    }

    /// Makes definitions survive a flush from now on, as in a cluster.
    pub fn keep_definitions(&mut self) {
        self.search.keeps_definitions = true;
    }

    /// Switches to new definitions. When a node starts, all keys are indexed, even with
    /// `SKIPINITIALSCAN`.
    pub fn follow_catalog(&mut self, catalog: &Arc<Catalog>, is_start: bool) {
        self.follow_touched();
        self.search.follow(catalog, is_start, self.now);
        let touched = &mut self.changes.touched;
        touched.prefixes.clear();
        for definition in catalog.definitions() {
            if definition.prefixes.is_empty() {
                touched.prefixes.push(Box::default());
            }
            touched.prefixes.extend(definition.prefixes.iter().map(|prefix| prefix[..].into()));
        }
        self.changes.index(!catalog.is_empty());
    }

    /// Indexes all changed keys at the end of a turn. Returns whether a flush has dropped the
    /// indexes since the last call.
    #[inline]
    pub fn end_indexing(&mut self) -> bool {
        self.follow_touched();
        std::mem::take(&mut self.search.was_flushed)
    }

    /// Indexes all changed keys.
    #[inline]
    pub(crate) fn follow_touched(&mut self) {
        if !self.changes.touched.is_empty() {
            self.read_touched();
        }
    }

    #[cold]
    fn read_touched(&mut self) {
        let mut search = std::mem::take(&mut self.search);
        let touched = &mut self.changes.touched;
        let keys = std::mem::take(&mut touched.keys);
        if std::mem::take(&mut touched.is_swapped) {
            search.begin_anew(true, self.now);
        }
        if search.keeps_definitions && std::mem::take(&mut touched.is_flushed) {
            search.begin_anew(false, self.now);
        }
        if std::mem::take(&mut touched.is_flushed) {
            // As in Redis, a flush also drops indexes and dictionaries.
            search.was_flushed = !search.catalog.is_empty();
            let catalog = Arc::new(search.catalog.flushed());
            search.follow(&catalog, false, self.now);
            touched.prefixes.clear();
        }
        keys.iter().for_each(|key| search.look_at(self, key));
        self.search = search;
    }

    /// Reindexes up to `count` documents that have expired or have an expired field. Returns
    /// whether there may be more.
    pub(crate) fn follow_expired(&mut self, count: usize) -> bool {
        let now = self.now;
        let mut search = std::mem::take(&mut self.search);
        let mut due = Vec::new();
        for local in &mut search.indexes {
            due.extend(local.index.take_due(now, count.saturating_sub(due.len())));
        }
        due.iter().for_each(|key| search.look_at(self, key));
        self.search = search;
        due.len() >= count
    }

    /// Drops the search tasks and cursors that their clients have abandoned.
    pub(crate) fn forget_runs(&mut self) {
        let now = self.now;
        self.search.runs.retain(|run| now.0.saturating_sub(run.used.0) < RUN_MS_MAX);
        self.search.kept.retain(|kept| !kept.is_forgotten(now));
    }

    /// Whether any dropped index still holds memory.
    pub(crate) fn has_dropped_indexes(&self) -> bool {
        !self.search.dropped.is_empty()
    }

    /// Frees dropped indexes within a budget of about `records` records. Returns the budget used.
    pub(crate) fn forget_dropped_indexes(&mut self, records: usize) -> usize {
        self.forget_runs();
        let Some(last) = self.search.dropped.last_mut() else { return 0 };
        let records = records.min(LINK_RECORDS);
        if !last.shorten(records * DOCUMENTS_A_RECORD) {
            self.search.dropped.pop();
        }
        records
    }

    /// Whether an index is still being built.
    pub(crate) fn builds_indexes(&self) -> bool {
        self.search.indexes.iter().any(|local| local.build.is_some())
    }

    /// Continues building indexes for about `records` records. Returns the budget used.
    pub(crate) fn build_indexes(&mut self, records: usize) -> usize {
        if !self.builds_indexes() || self.replay.is_some() {
            return 0;
        }
        let mut search = std::mem::take(&mut self.search);
        let (mut done, mut keys) = (0, Vec::new());
        for at in 0..search.indexes.len() {
            if search.indexes[at].build.is_some() {
                search.indexes[at].used = self.now;
            }
            while done < records
                && let LocalIndex { index, build: Some(cursor), looked_at, .. } =
                    &mut search.indexes[at]
            {
                let definition = &index.definition;
                let next = self.scan(INDEXED, *cursor, self.now, |key, kind| {
                    *looked_at += 1;
                    done += 1;
                    let wanted = if definition.is_json { DOCUMENT.name } else { HASH.name };
                    if kind == wanted && definition.is_about(key) {
                        keys.push(Box::<[u8]>::from(key));
                    }
                });
                // Tokenizing a document takes longer than finding it.
                done += 1 + 4 * keys.len();
                search.indexes[at].build = Some(next).filter(|next| *next != Cursor::START);
                keys.drain(..).for_each(|key| search.look_at(self, &key));
            }
        }
        self.search = search;
        done
    }

    /// Whether any HNSW graph has pending work.
    pub(crate) fn links_vectors(&self) -> bool {
        self.search.indexes.iter().any(|local| local.index.links_vectors())
    }

    /// Inserts vectors into their graphs within a budget of about `records` records. Returns the
    /// budget used.
    pub(crate) fn link_vectors(&mut self, records: usize) -> usize {
        let (wanted, mut done) = (records.min(LINK_RECORDS) * RECORD_WORK, 0);
        for LocalIndex { index, .. } in &mut self.search.indexes {
            if done < wanted && index.links_vectors() {
                done += index.link_vectors(wanted - done);
            }
        }
        done / RECORD_WORK
    }

    /// Restarts the idle time of temporary indexes at the next [`Shard::idle_index`]. A replica
    /// does not see the searches on its primary.
    pub fn suspend_idle_timers(&mut self) {
        self.search.are_idle_timers_suspended = true;
    }

    /// A temporary index whose idle time has run out on this shard.
    #[must_use]
    pub fn idle_index(&mut self, now: UnixMs) -> Option<Vec<u8>> {
        if std::mem::take(&mut self.search.are_idle_timers_suspended) {
            self.search.indexes.iter_mut().for_each(|local| local.used = now);
        }
        let idle = self.search.indexes.iter().find(|local| local.is_idle(now));
        idle.map(|local| local.index.definition.name.clone())
    }

    /// When this shard last used an index.
    #[must_use]
    pub fn index_used(&self, name: &[u8]) -> UnixMs {
        let is_it = |local: &&LocalIndex| local.index.definition.name == name;
        self.search.indexes.iter().find(is_it).map_or(UnixMs(0), |local| local.used)
    }

    /// Whether a temporary index is still idle, given the time at which another shard last used it.
    #[must_use]
    pub fn is_index_idle(&mut self, name: &[u8], used: u64, now: UnixMs) -> bool {
        let is_it = |local: &&mut LocalIndex| local.index.definition.name == name;
        let Some(local) = self.search.indexes.iter_mut().find(is_it) else { return false };
        local.used = local.used.max(UnixMs(used));
        local.is_idle(now)
    }

    /// Up to `count` document keys of an index, to be deleted with it, and whether there may be
    /// more.
    #[must_use]
    pub fn documents_of(&mut self, name: &[u8], count: usize) -> (Vec<Box<[u8]>>, bool) {
        self.follow_touched();
        if self.build_indexes(count.saturating_mul(2)) > 0 || self.follow_expired(count) {
            return (Vec::new(), true);
        }
        let Some(number) = self.search.catalog.find(name).map(|definition| definition.number)
        else {
            return (Vec::new(), false);
        };
        let Some(LocalIndex { index, .. }) = self.search.find(number) else {
            return (Vec::new(), false);
        };
        let living = index.living.iter().filter_map(|number| index.document(number));
        let keys: Vec<Box<[u8]>> =
            living.take(count).map(|document| document.key.clone()).collect();
        let has_more = index.len() > keys.len() as u64;
        (keys, has_more)
    }
}
