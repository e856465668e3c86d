//! Fetches the rows of an `FT.AGGREGATE`, or of one read of its cursor, and runs `APPLY` and
//! `FILTER` on them. All shards get all references, because keys may move while a cursor is open.

use std::sync::{Arc, atomic::Ordering};

use eagle_pmem::test_hooks::sizes;

use super::{DocumentReference, DocumentRequest, FetchedDocuments};
use crate::search::{
    aggregate::{
        cursor::RowReferences,
        pipeline::{AggregatePipeline, ResultRow},
        ranking::take_reference,
    },
    error::ExecutionError,
    exec::{
        encoding::{WireReader, WireWriter},
        participants::SearchTargets,
        shard_request::{ParsedSearch, SearchRound, ShardRequest},
    },
};

/// The progress of one reply through the references.
#[derive(Debug)]
pub(crate) struct RowFetch {
    search: Arc<ParsedSearch>,
    pub(crate) references: Arc<RowReferences>,
    /// The number of rows of a full reply.
    count: usize,
    /// Byte offsets in the references: where the reply starts, up to which they are done, and up
    /// to which they are requested.
    start: usize,
    done: usize,
    requested: usize,
    /// The number of references that have given no row.
    pub(crate) dropped: usize,
    pipeline: AggregatePipeline,
}

/// Appends the reference in a row of the ranking.
pub(crate) fn write_reference(mut row: ResultRow, wire: &mut WireWriter) {
    if let Some((key, fingerprint)) = take_reference(&mut row) {
        DocumentReference { key: &key, fingerprint, computed: row }.write(wire);
    }
}

impl RowFetch {
    /// Prepares to fetch the next `count` rows, which may take `bytes_max` bytes of memory.
    pub(crate) fn new(
        search: Arc<ParsedSearch>,
        references: Arc<RowReferences>,
        count: usize,
        bytes_max: usize,
    ) -> Self {
        let stages = search.request.aggregation().into_iter().flat_map(|options| &options.stages);
        let stages: Vec<_> = stages.filter(|stage| !stage.arranges()).cloned().collect();
        let pipeline = AggregatePipeline::new(&stages, bytes_max);
        let start = references.position.load(Ordering::Relaxed);
        Self {
            search,
            references,
            count,
            start,
            done: start,
            requested: start,
            dropped: 0,
            pipeline,
        }
    }

    /// Takes the documents of the last requests, and returns the next requests. If there are none,
    /// the rows are complete, and the cursor has moved past them.
    pub(in crate::search::exec) fn advance(
        &mut self,
        mut fetched: FetchedDocuments,
        targets: &SearchTargets,
    ) -> Result<SearchRound, ExecutionError> {
        let RowReferences { encoded, position, .. } = &*self.references;
        let mut batch = WireReader(&encoded[self.done..self.requested]);
        while self.pipeline.rows.len() < self.count
            && let Some(reference) = DocumentReference::read(&mut batch)
        {
            let len = self.pipeline.rows.len();
            if let Some((_, row)) = fetched.by_key.remove(reference.key) {
                self.pipeline.push(row);
            }
            self.dropped += usize::from(self.pipeline.rows.len() == len);
        }
        self.pipeline.error.take().map_or(Ok(()), Err)?;
        self.done = self.requested - batch.0.len();
        while self.pipeline.rows.len() == self.count || !self.has_more() {
            let order = Ordering::Relaxed;
            let Err(moved) = position.compare_exchange(self.start, self.done, order, order) else {
                return Ok(Vec::new());
            };
            // Another client has read these rows meanwhile.
            (self.start, self.done) = (moved, moved);
            self.pipeline.take_rows();
        }
        // Batches grow within a run of deleted documents, so that it takes few rounds.
        let wanted = (self.count - self.pipeline.rows.len()).max(self.dropped / 2);
        let mut rest = WireReader(&encoded[self.done..]);
        let references = std::iter::from_fn(|| DocumentReference::read(&mut rest));
        references.take(wanted.min(sizes::SEARCH_BATCH_REFERENCES_MAX.get())).for_each(drop);
        self.requested = encoded.len() - rest.0.len();
        let request = DocumentRequest::new(&self.search, &encoded[self.done..self.requested]);
        Ok(targets.broadcast(&ShardRequest::Fetch(request)))
    }

    /// Whether references are left for a later reply.
    pub(crate) fn has_more(&self) -> bool {
        self.done < self.references.encoded.len()
    }

    /// Takes the rows of the reply.
    pub(crate) fn take_rows(&mut self) -> Vec<ResultRow> {
        let mut rows = self.pipeline.take_rows();
        if let Some(options) = self.search.request.aggregation() {
            options.restore_order(&mut rows);
            rows.iter_mut().for_each(|row| options.arrange(row));
        }
        rows
    }

    /// The approximate memory of the rows so far.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.pipeline.memory_bytes()
    }
}
