//! Search over *cold* documents, which are on the disk and not in memory ([`crate::tiering`]).
//! Indexes are always in memory, so only loading fields and indexing a document need the disk.
//!
//! A search runs in *slices*, steps of bounded work. A slice sets aside the documents that are
//! cold, and the request for the next slice waits for them like any command. Its *planner* is here.
//!
//! | module | contents |
//! | --- | --- |
//! | `indexing` | the keys that wait to be indexed, and the scan that builds an index |

pub(super) mod indexing;

use eagle_pmem::test_hooks::sizes;

use super::{
    exec::shard_request::ShardRequest,
    index::{DocumentIndex, shard_indexes::INDEXED_DB},
    schema::IndexDefinition,
};
use crate::{
    keyspace::FoundKey,
    shard::Shard,
    tiering::FetchRequest,
    value::{DOCUMENT, HASH, fetch::ValueFetcher, large_collection_id},
};

/// A write waits for a whole document only if that has at most this many records.
const WRITE_FETCH_RECORDS_MAX: usize = 128;

impl Shard {
    /// The planner for a request of a search: fetches the documents that it names, or that its
    /// last slice has set aside.
    pub fn fetch_for_search(&self, request: &ShardRequest) {
        if let ShardRequest::Labels(request) = request {
            let fetcher = ValueFetcher::for_command(&self.log);
            return match self.relations.is_complete() {
                true => drop(request.run(self, &fetcher, true)),
                false => self.fetch_queued_relations(&fetcher),
            };
        }
        if let ShardRequest::Fetch(request) = request {
            return self.fetch_documents(&mut request.awaited_keys(self));
        }
        let search = &self.search;
        let Some(task) = search.tasks.iter().find(|task| Some(task.id) == request.continued_task())
        else {
            return;
        };
        let Some(at) = search.position(task.request.definition.id) else { return };
        let index = &search.indexes[at].index;
        self.fetch_documents(&mut task.awaited_documents().filter_map(|doc_id| index.key(doc_id)));
    }

    /// Fetches the first of these documents, as many as a slice may wait for.
    fn fetch_documents(&self, keys: &mut dyn Iterator<Item = &[u8]>) {
        keys.take_while(|_| {
            self.log.fetched_bytes() < sizes::SEARCH_SLICE_FETCH_BYTES.get() as u64
        })
        .for_each(|key| self.fetch_document(key));
    }

    /// The planner for a key that a command writes: fetches what indexing it will read. So writers
    /// cannot get ahead of the indexes, which would make searches wait indefinitely.
    #[inline]
    pub(crate) fn fetch_for_reindexing(&self, request: &FetchRequest<'_>, key: &[u8]) {
        if self.search.indexes.is_empty()
            || request.db != INDEXED_DB
            || !request.spec.writes()
            || matches!(request.spec.name, "del" | "unlink")
        {
            return;
        }
        let definitions = self.search.indexes.iter().map(|local| &*local.index.definition);
        for definition in definitions.filter(|definition| definition.covers_key(key)) {
            self.fetch_indexed_fields(key, definition, WRITE_FETCH_RECORDS_MAX);
        }
    }

    /// Whether loading the fields of a document needs the disk.
    #[inline]
    pub(super) fn is_document_cold(&self, index: &DocumentIndex, doc_id: u32) -> bool {
        !self
            .is_in_memory(|| index.key(doc_id).into_iter().for_each(|key| self.fetch_document(key)))
    }

    /// Whether the records that `plan` fetches are in memory. It starts no read.
    #[inline]
    fn is_in_memory(&self, plan: impl FnOnce()) -> bool {
        if !self.has_cold_data() {
            return true;
        }
        self.log.begin_fetch();
        plan();
        !self.log.has_missing_records()
    }

    fn fetch_document(&self, key: &[u8]) {
        if let Some(id) =
            self.fetch_document_key(key).and_then(|found| large_collection_id(self.record(found)))
        {
            self.collections.get(id).with_fetcher(&ValueFetcher::for_command(&self.log)).all();
        }
    }

    /// Fetches what indexing a key reads. A JSON document, or a hash with expiring fields, is
    /// fetched whole, unless it has more than `records_max` records.
    fn fetch_indexed_fields(&self, key: &[u8], definition: &IndexDefinition, records_max: usize) {
        let Some(found) = self.fetch_document_key(key) else { return };
        let Some(id) = large_collection_id(self.record(found)) else { return };
        let (table, fetcher) = (self.collections.get(id), ValueFetcher::for_command(&self.log));
        if found.value_type() == HASH.value_type {
            for path in indexed_paths(definition) {
                table.with_fetcher(&fetcher).field(path);
            }
        } else if table.len() <= records_max {
            table.with_fetcher(&fetcher).all();
        }
    }

    /// Fetches a key. Returns it if it is in memory, has not expired, and is a hash or a JSON
    /// document.
    fn fetch_document_key(&self, key: &[u8]) -> Option<FoundKey> {
        let found = self.fetch_key(INDEXED_DB, self.key(key))?;
        let is_document = [HASH.name, DOCUMENT.name].contains(&found.value_type().type_name());
        (is_document && !self.has_expired(found, self.now)).then_some(found)
    }
}

/// The fields that indexing a document may read.
fn indexed_paths(definition: &IndexDefinition) -> impl Iterator<Item = &[u8]> {
    let mut filtered = Vec::new();
    if let Some((_, filter)) = &definition.filter {
        filter.collect_properties(&mut filtered);
    }
    let attributes = definition.attributes.iter().map(|attribute| &attribute.path[..]);
    let special = [&definition.language_field, &definition.score_field];
    attributes
        .chain(special.into_iter().filter_map(|field| field.as_deref()))
        .chain(filtered.into_iter().map(|name| definition.field_path(name)))
}
