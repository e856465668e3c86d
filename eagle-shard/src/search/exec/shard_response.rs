//! The shard side of a search: runs a [`ShardRequest`], and encodes its response.
//!
//! A response starts with one byte: `!` before an error line, `.` if an index must catch up first,
//! `+` before a slice of a partial aggregation, `d` before fetched documents, or `=` before any
//! other result.
//!
//! The *coordinator* runs a search for a client. A *task* is a shard's part of it, and runs in
//! *slices*, steps of bounded work. In a *partial aggregation*, the shard runs the first stages of
//! an `FT.AGGREGATE` itself. Cursors are those of `FT.AGGREGATE`.

use std::sync::Arc;

use eagle_pmem::FetchOutcome;

use super::{
    encoding::{WireReader, WireWriter},
    shard_request::{ParsedSearch, ShardRequest},
    shard_search::{ResultSlice, SearchTask},
    spellcheck::similar_terms,
};
use crate::{
    call::Call,
    search::{
        aggregate::{
            cursor::{CURSORS_MAX, ReferenceSlot},
            input::{PartialAggregation, RowLoader},
        },
        error::{CatalogError, ExecutionError, SearchError},
        index::{
            DocumentIndex,
            failures::IndexingFailures,
            shard_indexes::{COLD_KEYS_STEP_RECORDS, LocalIndex},
        },
        query::matcher::{TermStats, WEIGHTED_TERMS_MAX},
    },
    shard::{ExecOptions, Shard},
};

/// The budget of one step of building an index for a search, in units of the time to process one
/// log record.
const BUILD_STEP_BUDGET: usize = 400;
/// The number of expired documents that are reindexed in one slice.
const EXPIRED_DOCS_PER_STEP: usize = 200;
/// The maximum number of tags per response.
const TAGS_PER_RESPONSE: usize = 4096;
/// Follows the failures in the statistics of an index. No text has this length, so earlier releases
/// stop reading at it.
const END_OF_FAILURES: u64 = u64::MAX;

/// A decoded response of a shard.
#[derive(Debug)]
pub(super) enum ShardResponse<'a> {
    Error(SearchError),
    /// Retry the request, because an index is being built.
    Retry,
    Data(WireReader<'a>),
    /// The ID of the task if it has more, its matches so far, and the result of a partial pipeline.
    Partial(WireReader<'a>),
    Documents(WireReader<'a>),
}

impl<'a> ShardResponse<'a> {
    pub(super) fn read(bytes: &'a [u8]) -> Self {
        match bytes.split_first() {
            Some((b'!', line)) => {
                Self::Error(SearchError::FromShard(String::from_utf8_lossy(line).into_owned()))
            }
            Some((b'.', _)) | None => Self::Retry,
            Some((b'+', rest)) => Self::Partial(WireReader(rest)),
            Some((b'd', rest)) => Self::Documents(WireReader(rest)),
            Some((_, rest)) => Self::Data(WireReader(rest)),
        }
    }
}

/// The response for a request that has failed.
pub(super) fn encode_error(error: &SearchError) -> Vec<u8> {
    format!("!{error}").into_bytes()
}

/// The statistics of an index.
#[derive(Clone, Debug, Default)]
pub(super) struct IndexStats {
    pub(super) documents: u64,
    /// The number of doc IDs that were ever allocated.
    pub(super) doc_ids: u64,
    pub(super) terms: u64,
    /// `num_records` of `FT.INFO`: the distinct terms, tags and numbers of all documents.
    pub(super) records: u64,
    pub(super) bytes: u64,
    pub(super) failures: u64,
    pub(super) vector_bytes: u64,
    /// Vectors that are not in a graph yet.
    pub(super) pending_vectors: u64,
    /// The number of shards that are still building the index.
    pub(super) shards_building: u64,
    /// The number of keys scanned, and of all keys.
    pub(super) progress: [u64; 2],
    /// See [`DocumentIndex::part_bytes`].
    pub(super) part_bytes: [u64; 4],
    /// The last failure in it is that of some shard.
    pub(super) failure_details: IndexingFailures,
    /// See [`DocumentIndex::lookup_bytes`].
    pub(super) lookup_bytes: [u64; 3],
    /// The open cursors of this index, those of all indexes, and their limit.
    pub(super) cursors: [u64; 3],
    pub(super) documents_loaded: u64,
}

impl IndexStats {
    fn counters(&mut self) -> [&mut u64; 11] {
        let [done, keys] = &mut self.progress;
        [
            &mut self.documents,
            &mut self.doc_ids,
            &mut self.terms,
            &mut self.records,
            &mut self.bytes,
            &mut self.failures,
            &mut self.vector_bytes,
            &mut self.pending_vectors,
            &mut self.shards_building,
            done,
            keys,
        ]
    }

    /// Adds the statistics of another shard.
    pub(super) fn add(&mut self, wire: &mut WireReader<'_>) {
        for counter in self.counters() {
            *counter += wire.number().unwrap_or(0);
        }
        // Older releases end their response here.
        for bytes in &mut self.part_bytes {
            *bytes += wire.number().unwrap_or(0);
        }
        self.failure_details.merge(wire);
        let later = self.lookup_bytes.iter_mut().chain(&mut self.cursors);
        for counter in later.chain([&mut self.documents_loaded]) {
            *counter += wire.number().unwrap_or(0);
        }
    }
}

impl TermStats {
    pub(super) fn write(&self, wire: &mut WireWriter) {
        wire.byte(u8::from(self.skips_term_weights));
        wire.number(self.documents).number(self.total_len).number(self.doc_freqs.len() as u64);
        for (term, count) in &self.doc_freqs {
            wire.text(term).number(*count);
        }
    }

    pub(super) fn read(wire: &mut WireReader<'_>) -> Option<Self> {
        let skips_term_weights = wire.byte()? == 1;
        let (documents, total_len) = (wire.number()?, wire.number()?);
        let terms = wire.list(|wire| Some((wire.text()?.to_vec(), wire.number()?)))?;
        Some(Self {
            documents,
            total_len,
            doc_freqs: terms.into_iter().collect(),
            skips_term_weights,
        })
    }

    /// Adds the statistics of another shard.
    pub(super) fn add(&mut self, other: Self) {
        self.documents += other.documents;
        self.total_len += other.total_len;
        for (term, count) in other.doc_freqs {
            *self.doc_freqs.entry(term).or_insert(0) += count;
        }
        self.skips_term_weights |=
            other.skips_term_weights || self.doc_freqs.len() as u64 > WEIGHTED_TERMS_MAX;
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let mut wire = WireWriter::default();
        self.write(&mut wire);
        wire.0
    }
}

impl Shard {
    /// Executes a request of a search coordinator. The reply is the encoded response.
    pub fn execute_search(
        &mut self,
        request: &ShardRequest,
        call: &mut Call<'_>,
        exec_options: ExecOptions,
    ) {
        self.set_time(call.now);
        self.stats.commands += 1;
        self.exec_options = ExecOptions { removes_expired: false, ..exec_options };
        self.log.set_checks_reads(true);
        call.reply.bulk(&self.handle_search_request(request));
        self.log.set_checks_reads(false);
    }

    /// Handles a request of the coordinator, and returns the encoded response.
    pub(crate) fn handle_search_request(&mut self, request: &ShardRequest) -> Vec<u8> {
        self.index_dirty_keys();
        self.drop_abandoned_searches();
        let is_cancel = matches!(request, ShardRequest::Cancel(_));
        self.index_cold_keys(COLD_KEYS_STEP_RECORDS);
        if !is_cancel && self.reindex_expired(EXPIRED_DOCS_PER_STEP) {
            return vec![b'.'];
        }
        if request.needs_built_indexes()
            && self.is_building_indexes()
            && !matches!(request, ShardRequest::Fetch(fetch) if fetch.is_index_built(self))
        {
            // `true`: it may wait briefly for the thread that loads saved indexes.
            self.search.receive_loaded_indexes(true);
            self.build_indexes(BUILD_STEP_BUDGET);
            return vec![b'.'];
        }
        // `FT.INFO` does not wait for a build, but its counts include all earlier writes.
        let is_info = matches!(request, ShardRequest::IndexStats(_));
        if self.search.cold.has_keys()
            && (request.needs_built_indexes() || is_info && !self.is_building_indexes())
        {
            return vec![b'.'];
        }
        let response = match request {
            ShardRequest::Search(search) => self.start_search_task(search, false),
            ShardRequest::CountTerms(search) => self.start_search_task(search, true),
            ShardRequest::Resume { task, stats } => {
                self.resume_with_stats(*task, stats.as_deref().cloned())
            }
            ShardRequest::NextSlice(task) => {
                self.take_search_task(*task).and_then(|task| self.run_search_slice(task, false))
            }
            ShardRequest::FinishEarly(task) => {
                self.take_search_task(*task).and_then(|task| self.run_search_slice(task, true))
            }
            ShardRequest::Cancel(task) => {
                drop(self.take_search_task(*task));
                Ok(WireWriter::with_tag(b'='))
            }
            ShardRequest::Fetch(request) => request.respond(self),
            ShardRequest::Labels(request) => request.respond(self),
            ShardRequest::IndexStats(index) => self.index_stats(index),
            ShardRequest::Tags { index, field, from } => self.tag_batch(index, field, from),
            ShardRequest::SimilarTerms { index, distance_max, from, terms } => {
                let local = self.local_index(index);
                local.map(|local| similar_terms(&local.index, *distance_max, from, terms.as_args()))
            }
            ShardRequest::ReadCursor { index, cursor, count, slot } => {
                self.read_cursor(index, *cursor, *count, slot)
            }
            ShardRequest::DeleteCursor { index, cursor } => self.delete_cursor(index, *cursor),
        };
        response.map_or_else(|error| encode_error(&error), |wire| wire.0)
    }

    /// The same without a runtime: performs the reads of cold documents itself.
    pub(super) fn fetch_and_handle_search_request(&mut self, request: &ShardRequest) -> Vec<u8> {
        let mut pins = None;
        loop {
            self.complete_reads();
            match self.plan_fetch(pins.take(), |shard| shard.fetch_for_search(request)) {
                FetchOutcome::Ready => return self.handle_search_request(request),
                FetchOutcome::Waiting(pinned) => pins = Some(pinned),
                FetchOutcome::Deferred | FetchOutcome::Failed | FetchOutcome::TooLarge => {
                    return b"!IOERR A document cannot be read from the disk".to_vec();
                }
            }
        }
    }

    /// The index that a request names. That counts as a use, which keeps a temporary index.
    fn local_index(&mut self, name: &[u8]) -> Result<&mut LocalIndex, SearchError> {
        let id = self.search.catalog.find(name).map(|definition| definition.id);
        let local = id.and_then(|id| self.search.find(id)).ok_or(CatalogError::UnknownIndex)?;
        local.last_used = local.last_used.max(self.idle_clock);
        Ok(local)
    }

    /// Starts a search task. With `reports_stats`, the coordinator wants its term statistics first.
    fn start_search_task(
        &mut self,
        search: &ParsedSearch,
        reports_stats: bool,
    ) -> Result<WireWriter, SearchError> {
        let request = search.request_for(&self.search.catalog)?;
        let now = self.idle_clock;
        self.search.last_id += 1;
        let (id, memory) = (self.search.last_id, self.search.memory.clone());
        let local = self.local_index(&request.definition.name)?;
        let task = SearchTask::new(id, request, &local.index, reports_stats, now, &memory);
        self.run_search_slice(task, false)
    }

    /// Resumes a task with the term statistics of all shards.
    fn resume_with_stats(
        &mut self,
        id: u64,
        stats: Option<TermStats>,
    ) -> Result<WireWriter, SearchError> {
        let mut task = self.take_search_task(id)?;
        task.set_stats(stats);
        self.run_search_slice(task, false)
    }

    fn take_search_task(&mut self, id: u64) -> Result<SearchTask, SearchError> {
        let at = self.search.tasks.iter().position(|task| task.id == id);
        let at = at.ok_or(ExecutionError::UnknownTask)?;
        Ok(self.search.tasks.swap_remove(at))
    }

    /// Runs a slice, and keeps the task if it has more. `is_last` ends its scan, after a timeout.
    fn run_search_slice(
        &mut self,
        mut task: SearchTask,
        is_last: bool,
    ) -> Result<WireWriter, SearchError> {
        task.last_used = self.idle_clock;
        let index_id = task.request.definition.id;
        let local = self.search.indexes.iter().find(|local| local.index.definition.id == index_id);
        let index = &local.ok_or(ExecutionError::IndexDropped)?.index;
        let (wire, has_more) =
            self.encode_slice(&mut task, index, is_last, self.search.memory.limit)?;
        if has_more {
            self.search.tasks.push(task);
        }
        Ok(wire)
    }

    /// Runs a slice of a task. Returns the response, and whether the task has more.
    fn encode_slice(
        &self,
        task: &mut SearchTask,
        index: &DocumentIndex,
        is_last: bool,
        bytes_max: usize,
    ) -> Result<(WireWriter, bool), ExecutionError> {
        let request = Arc::clone(&task.request);
        let mut partial = request.partial_aggregation().map(|options| {
            let loader = RowLoader::new(&request, options, (self, index), bytes_max);
            let seed = self.rng.get_seed() ^ self.stats.commands.rotate_left(32);
            PartialAggregation::new(loader, options, seed)
        });
        let slice = match (&mut partial, is_last) {
            (None, true) => task.finish_early(self, index),
            (None, false) => task.run_slice(self, index),
            (Some(_), true) => ResultSlice::default(),
            (Some(partial), false) => {
                task.scan_matches(self, index, partial.batch_len(), &mut |batch, cold| {
                    partial.add(batch, cold)
                })
            }
        };
        if !task.update_memory(&slice) {
            return Err(ExecutionError::OutOfMemory);
        }
        // The counts of a profile come before any row, in a slice of their own.
        let partial = partial.filter(|_| slice.clause_counts.is_none());
        let mut wire = WireWriter::with_tag(if partial.is_some() { b'+' } else { b'=' });
        match partial {
            Some(partial) => {
                partial.write(wire.number(slice.continuation_id).number(slice.total))?;
            }
            None => slice.write(&mut wire),
        }
        Ok((wire, slice.continuation_id > 0))
    }

    fn index_stats(&mut self, name: &[u8]) -> Result<WireWriter, SearchError> {
        let keys = self.len(crate::call::DbId(0)) as u64;
        let LocalIndex { index, build, scanned_keys, .. } = self.local_index(name)?;

        let mut stats = IndexStats {
            documents: index.len(),
            doc_ids: index.doc_ids_used() as u64,
            terms: index.terms.len() as u64,
            records: index.record_count(),
            bytes: index.bytes() as u64,
            failures: index.failures.count(),
            vector_bytes: index.graph_bytes() as u64,
            pending_vectors: index.pending_vector_count(),

            shards_building: u64::from(build.is_some()),
            progress: if build.is_some() {
                [(*scanned_keys).min(keys), keys]
            } else {
                [keys, keys]
            },
            ..IndexStats::default()
        };
        let mut wire = WireWriter::with_tag(b'=');
        for counter in stats.counters() {
            wire.number(*counter);
        }
        for bytes in index.part_bytes() {
            wire.number(bytes);
        }
        index.failures.write(&mut wire);
        index.lookup_bytes().into_iter().fold(wire.number(END_OF_FAILURES), WireWriter::number);
        let (index_id, documents_loaded) = (index.definition.id, index.documents_loaded.get());
        let own = self.search.cursors.iter().filter(|cursor| cursor.index_id == index_id);
        for count in [own.count(), self.search.cursors.len(), CURSORS_MAX] {
            wire.number(count as u64);
        }
        wire.number(documents_loaded);
        Ok(wire)
    }

    /// Responds with the first tag of the next batch, then a batch of tags starting at `from`.
    fn tag_batch(
        &mut self,
        name: &[u8],
        field: &[u8],
        from: &[u8],
    ) -> Result<WireWriter, SearchError> {
        let LocalIndex { index, .. } = self.local_index(name)?;
        let attribute =
            index.definition.attribute_index(field).ok_or(ExecutionError::UnknownField)?;
        let tags = index.tag_index(attribute).ok_or(ExecutionError::NotATagField)?;
        let batch: Vec<(&[u8], u32)> = tags.terms_from(from).take(TAGS_PER_RESPONSE + 1).collect();
        let next = batch.get(TAGS_PER_RESPONSE).map_or(&b""[..], |(tag, _)| tag);
        let mut wire = WireWriter::with_tag(b'=');
        wire.text(next).number(batch.len().min(TAGS_PER_RESPONSE) as u64);
        for (tag, _) in batch.iter().take(TAGS_PER_RESPONSE) {
            wire.text(tag);
        }
        Ok(wire)
    }

    /// The position of a cursor of this index in the list.
    fn cursor_position(&self, name: &[u8], id: u64) -> Option<usize> {
        let index = self.search.catalog.find(name)?.id;
        self.search.cursors.iter().position(|cursor| (cursor.index_id, cursor.id) == (index, id))
    }

    /// The next rows of a cursor, and whether there are more.
    fn read_cursor(
        &mut self,
        name: &[u8],
        id: u64,
        count: Option<u64>,
        slot: &ReferenceSlot,
    ) -> Result<WireWriter, SearchError> {
        let at = self.cursor_position(name, id).ok_or(ExecutionError::NoCursorToRead)?;
        // The read is a use of the index.
        self.local_index(name)?;
        let (count, now) = (count.map(|count| count as usize), self.idle_clock);
        let mut wire = WireWriter::with_tag(b'=');
        self.search.cursors[at].read_rows(count, now, slot, &mut wire);
        self.search.cursors.retain(|cursor| !cursor.has_ended(now));
        Ok(wire)
    }

    fn delete_cursor(&mut self, name: &[u8], id: u64) -> Result<WireWriter, SearchError> {
        let at = self.cursor_position(name, id).ok_or(ExecutionError::NoCursorToDelete)?;
        self.search.cursors.swap_remove(at);
        Ok(WireWriter::with_tag(b'='))
    }
}
