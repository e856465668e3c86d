//! A search task: the execution of a search on one shard. It runs in *slices*, steps with a bounded
//! amount of work, so that the shard can serve other clients in between.
//!
//! ```text
//!  index built? ─▶ expand terms ─▶ candidates ─▶ match, score, keep the top ─▶ send hits
//!                                      └▶ HNSW search narrows them ─▲
//!                  └── one slice at a time: the coordinator requests the next ──┘
//! ```
//!
//! If scoring needs them, the coordinator first sums the term statistics of all shards.
//!
//! A hit is sent with its fields, or as a reference for a later fetch ([`FieldLoading`]). A timeout
//! ends the scan, but all hits that are ranked by then are sent.
//!
//! Documents may change between slices, so each result is matched again when it is sent.
//! A document that matches throughout is always found. One that is on the disk is left for the next
//! slice, whose request waits for it.
//!
//! The *coordinator* runs the search for the client, and merges the shards' results. *Expansion*
//! finds the terms that match patterns such as `sea*`. The *scan* goes through the *candidates*, a
//! superset of the matches. A *hit* is a match whose fields are not loaded yet.

use std::{cmp::Ordering, sync::Arc};

use eagle_pmem::test_hooks::sizes;

use super::{
    encoding::{WireReader, WireWriter},
    match_scan::{MatchCollector, MatchScan, ScanContext},
    memory::SearchMemory,
    participants::ShardAddress,
    result_fields::ResultLoader,
    top_hits::SearchHit,
};
use crate::{
    call::UnixMs,
    memory::reservation::MemoryReservation,
    search::{
        aggregate::{options::SCORE_PROPERTY, pipeline::ResultRow, row_value::RowValue},
        index::DocumentIndex,
        query::{
            matcher::{ClauseCounter, QueryMatcher, TermStats},
            request::{FieldLoading, RequestOutput, SearchRequest},
            term_expansion::TermExpansion,
        },
    },
    shard::Shard,
};

/// The budget of a slice in work units. Unit tests need many slices.
#[inline(always)]
pub(super) fn work_per_slice() -> usize {
    if cfg!(test) { 20_000 } else { sizes::SEARCH_SLICE_WORK.get() }
}

/// The cost of looking up a document by its key and reading it.
pub(super) const DOC_READ_WORK: usize = 2000;
/// The cost of a result for which no document is read.
const KEY_WORK: usize = 100;
/// The first bytes of the optional parts at the end of a slice. Earlier releases ignore them.
const EXPLANATIONS: u8 = b'e';
const CLAUSE_COUNTS: u8 = b'c';
const REFERENCES: u8 = b'f';
const RANKED: u8 = b'r';
/// For a first page, a shard attaches fields to its best hits until its response has this size. So
/// a small search needs no fetch.
const ATTACHED_BYTES_MAX: usize = 8 << 10;

/// A search on one shard.
#[derive(Debug)]
pub(crate) struct SearchTask {
    pub(crate) id: u64,
    pub(crate) request: Arc<SearchRequest>,
    /// The global term statistics. `None` means those of this shard alone.
    stats: Option<TermStats>,
    /// Whether the coordinator waits for the statistics of this shard.
    reports_stats: bool,
    expansion: TermExpansion,
    /// Whether the coordinator waits for the matches of each clause, and their progress.
    reports_clause_counts: bool,
    clause_counter: Option<Box<ClauseCounter>>,
    scan: Option<MatchScan>,
    /// The hits are cut to the best and sorted, with the best last.
    is_sorted: bool,
    /// Its last slice has stopped at a hit whose document is on the disk.
    awaits_hits: bool,
    /// When its last slice was requested.
    pub(crate) last_used: UnixMs,
    memory: MemoryReservation,
    /// Its memory limit in bytes.
    memory_limit: usize,
}

/// The values that determine the order of a result.
#[derive(Clone, Debug, Default)]
pub(crate) struct HitRank {
    pub(crate) score: f64,
    pub(crate) distance: f64,
    pub(crate) sort_key: RowValue,
    /// When the document was first indexed, in Unix milliseconds. Ties are broken by this, and then
    /// by key.
    pub(crate) indexed_at_ms: u64,
}

/// The sort order of results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RankOrder {
    Distance,
    Score,
    Field { is_descending: bool },
}

/// A result that is sent to the coordinator.
#[derive(Clone, Debug)]
pub(crate) struct FoundDocument {
    pub(crate) key: Vec<u8>,
    pub(crate) rank: HitRank,
    pub(crate) payload: RowValue,
    pub(crate) fields: ResultRow,
    /// The output of `EXPLAINSCORE`.
    pub(crate) explanation: RowValue,
    /// The fingerprint of a document that is still to be fetched. Until then, `fields` has only
    /// the distances that the query yields.
    pub(crate) unloaded: Option<u64>,
    /// The shard that has ranked it. The coordinator sets that.
    pub(crate) shard: ShardAddress,
}

/// A slice of a shard's results.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResultSlice {
    /// The ID with which the coordinator requests the task's next slice, or 0 if it is finished.
    pub(crate) continuation_id: u64,
    /// The number of matching documents, as far as it is known.
    pub(crate) total: u64,
    pub(crate) results: Vec<FoundDocument>,
    /// The term statistics of this shard, if they were requested.
    pub(crate) term_stats: Option<TermStats>,
    /// The matches of each clause, in one slice of a profiled search.
    pub(crate) clause_counts: Option<Vec<u64>>,
    /// The ranking is complete, and the later slices only send its results.
    pub(crate) is_ranked: bool,
}

impl FoundDocument {
    fn new(key: Vec<u8>, rank: HitRank, (payload, fields): (RowValue, ResultRow)) -> Self {
        let (explanation, shard) = (RowValue::Null, ShardAddress::local(0));
        Self { key, rank, payload, fields, explanation, unloaded: None, shard }
    }

    /// The approximate memory of the result.
    pub(crate) fn memory_bytes(&self) -> usize {
        let extra =
            self.key.len() + self.rank.sort_key.memory_bytes() + self.payload.memory_bytes();
        size_of::<Self>() + extra + self.fields.memory_bytes() + self.explanation.memory_bytes()
    }

    pub(crate) fn compare(&self, other: &Self, order: RankOrder) -> Ordering {
        self.rank.compare(&other.rank, order).then_with(|| order.of_tie(self.key.cmp(&other.key)))
    }
}

impl RankOrder {
    /// The order of two equal results. As in Redis, a descending sort reverses it.
    #[inline]
    pub(super) fn of_tie(self, ascending: Ordering) -> Ordering {
        if self == (Self::Field { is_descending: true }) { ascending.reverse() } else { ascending }
    }
}

impl HitRank {
    #[inline]
    pub(super) fn compare(&self, other: &Self, order: RankOrder) -> Ordering {
        let first = match order {
            RankOrder::Distance => self.distance.total_cmp(&other.distance),
            RankOrder::Score => other.score.total_cmp(&self.score),
            RankOrder::Field { is_descending } => {
                self.sort_key.sort_order_directed(&other.sort_key, is_descending)
            }
        };
        first.then_with(|| order.of_tie(self.indexed_at_ms.cmp(&other.indexed_at_ms)))
    }
}

impl SearchRequest {
    /// The order by which shards select their top results.
    pub(crate) fn order_on_shards(&self) -> RankOrder {
        if self.query.knn.is_some() { RankOrder::Distance } else { self.order() }
    }

    /// The order in which the client gets the results.
    pub(crate) fn order(&self) -> RankOrder {
        match (&self.sort_by, &self.query.knn) {
            (Some((_, is_descending)), _) => RankOrder::Field { is_descending: *is_descending },
            (None, Some(_)) => RankOrder::Distance,
            (None, None) => RankOrder::Score,
        }
    }

    /// Whether results are returned as they are found, in no order.
    pub(crate) fn is_streaming(&self) -> bool {
        matches!(self.output, RequestOutput::Rows(_)) && self.query.knn.is_none()
    }
}

impl ResultSlice {
    pub(crate) fn write(&self, wire: &mut WireWriter) {
        // Enough for most results without fields.
        wire.0.reserve(128 + 80 * self.results.len());
        wire.number(self.continuation_id).number(self.total).number(self.results.len() as u64);
        for FoundDocument { key, rank, payload, fields, .. } in &self.results {
            wire.text(key).double(rank.score).double(rank.distance).value(&rank.sort_key);
            wire.number(rank.indexed_at_ms).value(payload);
            fields.write(wire);
        }
        wire.byte(u8::from(self.term_stats.is_some()));
        if let Some(term_stats) = &self.term_stats {
            term_stats.write(wire);
        }
        if self.results.iter().any(|found| found.explanation != RowValue::Null) {
            self.results
                .iter()
                .fold(wire.byte(EXPLANATIONS), |wire, found| wire.value(&found.explanation));
        }
        if let Some(counts) = &self.clause_counts {
            let wire = wire.byte(CLAUSE_COUNTS).number(counts.len() as u64);
            counts.iter().copied().fold(wire, WireWriter::number);
        }
        // The results with fields come first.
        if let Some(first) = self.results.iter().position(|found| found.unloaded.is_some()) {
            let fingerprints = self.results[first..].iter().filter_map(|found| found.unloaded);
            fingerprints.fold(wire.byte(REFERENCES).number(first as u64), WireWriter::number);
        }
        if self.is_ranked {
            wire.byte(RANKED);
        }
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut wire = WireReader(bytes);
        let (continuation_id, total) = (wire.number()?, wire.number()?);
        let results = wire.list(|wire| {
            let key = wire.text()?.to_vec();
            let (score, distance, sort_key) = (wire.double()?, wire.double()?, wire.value()?);
            let rank = HitRank { score, distance, sort_key, indexed_at_ms: wire.number()? };
            Some(FoundDocument::new(key, rank, (wire.value()?, ResultRow::read(wire)?)))
        })?;
        let term_stats = if wire.byte()? == 1 { Some(TermStats::read(&mut wire)?) } else { None };
        let mut slice = Self { continuation_id, total, results, term_stats, ..Self::default() };
        loop {
            match wire.byte() {
                Some(EXPLANATIONS) => {
                    for found in &mut slice.results {
                        found.explanation = wire.value()?;
                    }
                }
                Some(CLAUSE_COUNTS) => slice.clause_counts = Some(wire.list(WireReader::number)?),
                Some(REFERENCES) => {
                    for found in slice.results.get_mut(wire.number()? as usize..)? {
                        found.unloaded = Some(wire.number()?);
                    }
                }
                Some(RANKED) => slice.is_ranked = true,
                _ => return Some(slice),
            }
        }
    }
}

impl SearchTask {
    /// Creates a task. With `reports_stats`, it first reports term statistics.
    pub(crate) fn new(
        id: u64,
        request: Arc<SearchRequest>,
        index: &DocumentIndex,
        reports_stats: bool,
        now: UnixMs,
        memory: &SearchMemory,
    ) -> Self {
        let expansion = TermExpansion::new(&request.query, index);
        Self {
            id,
            reports_clause_counts: request.is_profiled,
            clause_counter: None,
            request,
            stats: None,
            reports_stats,
            expansion,
            scan: None,
            is_sorted: false,
            awaits_hits: false,
            last_used: now,
            memory: memory.searches.reserve(0),
            memory_limit: memory.limit,
        }
    }

    /// Sets the global term statistics.
    pub(crate) fn set_stats(&mut self, stats: Option<TermStats>) {
        self.reports_stats = false;
        self.stats = stats;
    }

    /// Updates the memory reservation after a slice. Returns whether the task and the slice's
    /// results are within the limit.
    pub(crate) fn update_memory(&mut self, slice: &ResultSlice) -> bool {
        let bytes = self.expansion.bytes() + self.scan.as_ref().map_or(0, MatchScan::bytes);
        self.memory.resize(bytes);
        bytes + slice.results.iter().map(FoundDocument::memory_bytes).sum::<usize>()
            <= self.memory_limit
    }

    /// The documents on the disk that its next slice needs, the first needed first.
    pub(crate) fn awaited_documents(&self) -> impl Iterator<Item = u32> {
        let hit_count = if self.awaits_hits { work_per_slice() / DOC_READ_WORK } else { 0 };
        self.scan.iter().flat_map(move |scan| {
            // The hits of a streaming search are in their order, and others have the best last.
            let (hits, is_streaming) = (&scan.top.hits, self.request.is_streaming());
            let nth_hit = move |nth| &hits[if is_streaming { nth } else { hits.len() - 1 - nth }];
            let hits = (0..hit_count.min(hits.len())).map(move |nth| nth_hit(nth).document);
            scan.cold.iter().copied().chain(hits)
        })
    }

    /// Runs one slice.
    pub(crate) fn run_slice(&mut self, shard: &Shard, index: &DocumentIndex) -> ResultSlice {
        let (mut scan, work) = match self.resume(shard, index) {
            Ok(resumed) => resumed,
            Err(slice) => return slice,
        };
        scan.advance(ScanContext { request: &self.request, shard, index }, work);
        let slice = self.build_slice(shard, index, &mut scan);
        self.scan = (slice.continuation_id > 0).then_some(scan);
        slice
    }

    /// Runs one slice that neither ranks nor loads documents. It hands the doc IDs of the matches
    /// to `collect`, in ascending batches of at most `batch_max`.
    pub(crate) fn scan_matches(
        &mut self,
        shard: &Shard,
        index: &DocumentIndex,
        batch_max: usize,
        collect: MatchCollector<'_>,
    ) -> ResultSlice {
        let (mut scan, work) = match self.resume(shard, index) {
            Ok(resumed) => resumed,
            Err(slice) => return slice,
        };
        scan.stream(ScanContext { request: &self.request, shard, index }, work, batch_max, collect);
        let continuation_id = if scan.is_complete() { 0 } else { self.id };
        let slice = ResultSlice { continuation_id, total: scan.total(), ..ResultSlice::default() };
        self.scan = (continuation_id > 0).then_some(scan);
        slice
    }

    /// Ends the scan after a timeout, and returns the first slice of its results.
    pub(crate) fn finish_early(&mut self, shard: &Shard, index: &DocumentIndex) -> ResultSlice {
        self.expansion.stop_early();
        (self.reports_stats, self.reports_clause_counts) = (false, false);
        let Ok((mut scan, _)) = self.resume(shard, index) else { return ResultSlice::default() };
        let context = ScanContext { request: &self.request, shard, index };
        scan.advance(context, 0);
        scan.stop_early(context);
        let slice = self.build_slice(shard, index, &mut scan);
        self.scan = (slice.continuation_id > 0).then_some(scan);
        slice
    }

    /// Continues the expansion. Returns the scan and the work done, or else the response of a slice
    /// that ends before the scan.
    fn resume(
        &mut self,
        shard: &Shard,
        index: &DocumentIndex,
    ) -> Result<(MatchScan, usize), ResultSlice> {
        let has_changed = self.expansion.catch_up(index);
        let work = self.expansion.advance(index, work_per_slice());
        let in_progress = ResultSlice { continuation_id: self.id, ..ResultSlice::default() };
        if !self.expansion.is_complete() {
            return Err(in_progress);
        }
        let request = &*self.request;
        let compile = || QueryMatcher::new(request, index, self.stats.as_ref(), &self.expansion);
        if self.reports_stats {
            return Err(ResultSlice {
                term_stats: Some(compile().term_stats(index)),
                ..in_progress
            });
        }
        if self.reports_clause_counts {
            let counter =
                self.clause_counter.get_or_insert_with(|| Box::new(ClauseCounter::new(compile())));
            let clause_counts = counter.advance(shard, index, work_per_slice());
            if clause_counts.is_some() {
                (self.reports_clause_counts, self.clause_counter) = (false, None);
            }
            return Err(ResultSlice { clause_counts, ..in_progress });
        }
        let Some(mut scan) = self.scan.take() else {
            let context = ScanContext { request, shard, index };
            return Ok((MatchScan::new(compile(), &self.expansion, context), work));
        };
        if has_changed {
            scan.set_matcher(compile());
        }
        Ok((scan, work))
    }

    /// Builds the response for this slice. It has the task's ID, unless all results were sent.
    fn build_slice(
        &mut self,
        shard: &Shard,
        index: &DocumentIndex,
        scan: &mut MatchScan,
    ) -> ResultSlice {
        let mut attached_max = 0;
        if self.request.is_streaming() {
            scan.top.hits.reverse();
        } else if scan.is_complete() && !self.is_sorted {
            scan.top.finish(index);
            self.is_sorted = true;
            if let RequestOutput::Documents(options) = &self.request.output {
                if options.offset == 0 {
                    attached_max = options.count;
                } else if self.request.loading == FieldLoading::PageOnly {
                    scan.top.hits.truncate(scan.top.hits.len().saturating_sub(options.offset));
                }
            }
        }
        let (total, is_ranked) = (scan.total(), self.is_sorted);
        let mut slice = ResultSlice { total, is_ranked, ..ResultSlice::default() };
        if scan.is_complete() || self.request.is_streaming() {
            self.awaits_hits = !self.send_hits((shard, index), scan, attached_max, &mut slice);
        }
        if self.request.is_streaming() {
            scan.top.hits.reverse();
        }
        if !(scan.is_complete() && scan.top.hits.is_empty()) {
            slice.continuation_id = self.id;
        }
        // Only the results that are sent count, and only scores that all shards compute alike.
        if self.stats.is_some()
            && self.request.order_on_shards() == RankOrder::Score
            && slice.results.len() == self.request.result_limit()
            && let Some(last) = slice.results.last()
        {
            self.request.score_floor.raise(last.rank.score);
        }
        slice
    }

    /// Moves hits into the slice until its budget is used up. If the others are references, up to
    /// `attached_max` get their fields. Returns false if it stops at a document on the disk.
    fn send_hits(
        &self,
        (shard, index): (&Shard, &DocumentIndex),
        scan: &mut MatchScan,
        attached_max: usize,
        slice: &mut ResultSlice,
    ) -> bool {
        let loader = ResultLoader::new(&self.request, (shard, index), self.memory_limit);
        let (has_fields, may_defer, explains_scores) = match &self.request.output {
            RequestOutput::Documents(options) => {
                let defers = matches!(self.request.loading, FieldLoading::Deferred { .. });
                (loader.reads_documents, defers && loader.reads_documents, options.explains_scores)
            }
            RequestOutput::Rows(_) => (true, false, false),
        };
        let (mut work, mut bytes, mut defers) = (0, 0, false);
        while work < work_per_slice()
            && bytes < sizes::SEARCH_RESPONSE_BYTES_MAX.get()
            && let Some(hit) = scan.top.hits.pop()
        {
            defers |=
                may_defer && (slice.results.len() >= attached_max || bytes >= ATTACHED_BYTES_MAX);
            let is_cold =
                loader.reads_documents && !defers && shard.is_document_cold(index, hit.document);
            defers |= may_defer && is_cold;
            let distances = scan.matcher.load_distances((shard, index), hit.document, true);
            let (Ok(reads), false) = (distances, is_cold && !defers) else {
                scan.top.hits.push(hit);
                return false;
            };
            let SearchHit { document, mut rank, .. } = hit;
            work += if has_fields && !defers || reads > 0 { DOC_READ_WORK } else { KEY_WORK };
            // The doc ID may have been reused meanwhile, for a document that was indexed later.
            let is_same = index.docs.indexed_at_ms(document) == rank.indexed_at_ms;
            let Some(key) = index.key(document).filter(|_| is_same) else { continue };
            if scan.may_be_stale(index) {
                work += scan.matcher.cost(index, document);
                if !scan.matcher.matches(index, document) {
                    continue;
                }
                let context = ScanContext { request: &self.request, shard, index };
                rank.sort_key =
                    context.current_sort_key(document, &mut work).unwrap_or(rank.sort_key);
            }
            let computed = || self.computed_values(&scan.matcher, index, document, &rank);
            let loaded = match (has_fields, defers) {
                (false, _) => Some(Default::default()),
                (true, true) => Some((RowValue::Null, computed())),
                (true, false) => loader.load(document, computed()),
            };
            let Some(loaded) = loaded else { continue };
            let mut found = FoundDocument::new(key.to_vec(), rank, loaded);
            found.unloaded = defers.then(|| index.doc_fingerprint(document));
            if explains_scores {
                found.explanation = scan.matcher.explain_score(index, document);
                work += found.explanation.memory_bytes();
            }
            bytes += key.len() + found.fields.content_bytes();
            bytes += found.payload.memory_bytes() + found.rank.sort_key.memory_bytes();
            slice.results.push(found);
        }
        true
    }

    /// The named distances that the query yields, and the score for `ADDSCORES`.
    fn computed_values(
        &self,
        matcher: &QueryMatcher,
        index: &DocumentIndex,
        document: u32,
        rank: &HitRank,
    ) -> ResultRow {
        let query = &self.request.query;
        let mut values = ResultRow::default();
        for name in query.distance_names() {
            let is_nearest = query.knn.as_ref().is_some_and(|knn| knn.distance_name == name);
            let distance = match is_nearest {
                true => Some(rank.distance),
                false => matcher.distance(index, &name, document),
            };
            if let Some(distance) = distance {
                values.set(&name, RowValue::Number(distance));
            }
        }
        if self.request.with_scores && self.request.aggregation().is_some() {
            values.set(SCORE_PROPERTY, RowValue::Number(rank.score));
        }
        values
    }
}
