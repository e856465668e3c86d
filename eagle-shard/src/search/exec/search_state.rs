//! The coordinator's state of one `FT.SEARCH` or `FT.AGGREGATE`: merges the rankings of the shards,
//! cuts the page, has its documents fetched, and writes the reply.
//!
//! A *task* is a shard's part of the ranking, and each response has one *slice* of its results. A
//! *reference* is a result whose fields are not loaded yet.

use std::sync::Arc;

use ahash::AHashSet;
use eagle_resp::{Protocol, Reply};

use super::{
    encoding::{WireReader, WireWriter},
    fetch::{
        FetchedDocuments,
        page::PageFetch,
        rows::{RowFetch, write_reference},
    },
    participants::{SearchTargets, ShardAddress},
    profile::{ClauseCounts, write_profile},
    replies::{ReplyMeta, write_cursor, write_rows, write_search_results},
    result_fields::ResultLoader,
    shard_request::{ParsedSearch, SearchRound, ShardRequest},
    shard_search::{FoundDocument, ResultSlice},
};
use crate::{
    search::{
        aggregate::{
            cursor::{CursorContents, RowReferences},
            options::{AggregateOptions, SCORE_PROPERTY},
            pipeline::{AggregatePipeline, ResultRow},
            row_value::RowValue,
        },
        error::ExecutionError,
        query::{
            matcher::{ScorerKind, TermStats},
            request::{FieldLoading, RequestOutput, ResultOptions, SearchRequest},
        },
    },
    shard::Shard,
};

/// The size of results from which they are pruned to the best, however few they are.
const PRUNE_BYTES: usize = 1 << 20;
/// A repeated search ranks this many spare results for each one that was gone.
const SPARE_FACTOR: usize = 8;

/// Opens a cursor, with this count and idle time. Returns its ID.
type OpenCursor<'a> =
    &'a mut dyn FnMut(CursorContents, (usize, u64)) -> Result<u64, ExecutionError>;

/// The state of an `FT.SEARCH` or `FT.AGGREGATE` in progress.
#[derive(Debug)]
pub(super) struct SearchState {
    pub(super) search: Arc<ParsedSearch>,
    pub(super) request: Arc<SearchRequest>,
    clause_counts: ClauseCounts,
    /// The term statistics so far. `None` if they are not needed, or are complete.
    statistics: Option<TermStats>,
    /// The shard tasks that wait for the global statistics.
    pub(super) awaiting_stats: Vec<(ShardAddress, u64)>,
    pub(super) results: Vec<FoundDocument>,
    /// Memory of `results`, or of the references of an aggregation.
    results_bytes: usize,
    /// The number of matches, by shard.
    totals: Vec<(ShardAddress, u64)>,
    /// The shards that have finished their ranking, and need more slices to send it.
    ranked_shards: Vec<ShardAddress>,
    /// The total of the reply, once the ranking is complete.
    total: u64,
    pub(super) pipeline: AggregatePipeline,
    /// The references that have left the pipeline, and their number.
    references: (WireWriter, usize),
    phase: SearchPhase,
}

#[derive(Debug)]
enum SearchPhase {
    Ranking,
    Page(PageFetch),
    Rows(Box<RowFetch>),
    /// The pipeline has the rows of an aggregation, so there is nothing to fetch.
    Aggregated,
}

/// Chooses the results whose fields the shards load while they rank.
fn choose_loading(
    request: &SearchRequest,
    shard: &Shard,
    targets: &SearchTargets,
    spare: usize,
) -> FieldLoading {
    let deferred = FieldLoading::Deferred { spare };
    match &request.output {
        RequestOutput::Rows(options) => {
            let reads_documents = |at: usize| {
                let index = &shard.search.indexes[at].index;
                ResultLoader::new(request, (shard, index), 0).reads_documents
            };
            let defers = targets.all_can_fetch
                && options.gains_from_ranking()
                && shard.search.position(request.definition.id).is_some_and(reads_documents);
            if defers { deferred } else { FieldLoading::Eager }
        }
        _ if targets.is_multi_shard() || spare > 0 => deferred,
        RequestOutput::Documents(options) => {
            // Neighbors are counted and sorted again, and the best score normalizes the others.
            let needs_all = request.query.knn.is_some() || request.scorer == ScorerKind::Bm25Norm;
            let is_page = options.offset == 0 && options.count >= request.result_limit();
            if needs_all && !is_page { deferred } else { FieldLoading::PageOnly }
        }
    }
}

impl SearchState {
    /// Starts a search that ranks `spare` results beyond its page. Returns the first requests too.
    /// The seed is for `RANDOM_SAMPLE`.
    pub(super) fn start(
        mut search: ParsedSearch,
        spare: usize,
        shard: &Shard,
        targets: &SearchTargets,
        seed: u64,
    ) -> (Box<Self>, SearchRound) {
        search.set_loading(choose_loading(&search.request, shard, targets, spare));
        let (request, search) = (Arc::clone(&search.request), Arc::new(search));
        let needs_stats = targets.is_multi_shard() && request.needs_statistics();
        let first = if needs_stats { ShardRequest::CountTerms } else { ShardRequest::Search };
        let requests = targets.broadcast(&first(Arc::clone(&search)));
        let stages = request.aggregation().map_or(&[][..], AggregateOptions::match_stages);
        let state = Self {
            pipeline: AggregatePipeline::with_seed(stages, shard.search.memory.limit, seed),
            search,
            request,
            clause_counts: ClauseCounts::default(),
            statistics: needs_stats.then(TermStats::default),
            awaiting_stats: Vec::new(),
            results: Vec::new(),
            results_bytes: 0,
            totals: Vec::new(),
            ranked_shards: Vec::new(),
            total: 0,
            references: Default::default(),
            phase: SearchPhase::Ranking,
        };
        (Box::new(state), requests)
    }

    /// The approximate memory of the results so far.
    pub(super) fn memory_bytes(&self) -> usize {
        let fetched =
            if let SearchPhase::Rows(rows) = &self.phase { rows.memory_bytes() } else { 0 };
        self.results_bytes + self.pipeline.memory_bytes() + fetched
    }

    /// Whether any of these requests continues a ranking.
    pub(super) fn is_ranking(&self, next: &[(ShardAddress, ShardRequest)]) -> bool {
        matches!(self.phase, SearchPhase::Ranking)
            && next.iter().any(|(shard, _)| !self.ranked_shards.contains(shard))
    }

    /// Merges a shard's response. Returns the ID of its task if that has more.
    pub(super) fn merge_response(
        &mut self,
        from: ShardAddress,
        wire: &mut WireReader<'_>,
    ) -> Option<u64> {
        let ResultSlice {
            continuation_id: task_id,
            total,
            mut results,
            term_stats,
            clause_counts,
            is_ranked,
        } = ResultSlice::read(wire.0).unwrap_or_default();
        if let Some(statistics) = &mut self.statistics {
            let Some(term_stats) = term_stats else { return Some(task_id) };
            statistics.add(term_stats);
            self.awaiting_stats.push((from, task_id));
            return None;
        }
        self.set_total(from, total);
        if is_ranked && task_id > 0 && !self.ranked_shards.contains(&from) {
            self.ranked_shards.push(from);
        }
        clause_counts.inspect(|counts| self.clause_counts.add(counts));
        // A normalized score is only known at the end.
        let is_normalized = self.request.with_scores && self.request.scorer == ScorerKind::Bm25Norm;
        if self.request.is_streaming() && !is_normalized {
            results.into_iter().for_each(|document| self.pipeline.push(document.fields));
            self.collect_references();
        } else {
            self.results_bytes += results.iter().map(FoundDocument::memory_bytes).sum::<usize>();
            results.iter_mut().for_each(|found| found.shard = from);
            self.results.extend(results);
            let wanted = self.request.result_limit();
            let is_large = self.results.len() > 1000 || self.results_bytes > PRUNE_BYTES;
            if is_large && self.results.len() / 2 > wanted {
                self.keep_top();
            }
        }
        (task_id > 0).then_some(task_id)
    }

    /// Merges a slice of a partial aggregation, for which the shard has run the first stages.
    /// Returns the request for the next one.
    pub(super) fn merge_partial(
        &mut self,
        from: ShardAddress,
        wire: &mut WireReader<'_>,
    ) -> Option<(ShardAddress, ShardRequest)> {
        let [task_id, total] = [(); 2].map(|()| wire.number().unwrap_or(0));
        self.set_total(from, total);
        self.pipeline.merge_partial(wire);
        self.collect_references();
        (task_id > 0).then_some((from, ShardRequest::NextSlice(task_id)))
    }

    /// Encodes the rows that the ranking of an aggregation has yielded, which saves memory.
    fn collect_references(&mut self) {
        if let Some(options) = self.request.aggregation()
            && self.request.loading != FieldLoading::Eager
        {
            let (wire, count) = &mut self.references;
            let start = wire.0.len();
            for row in self.pipeline.take_rows().into_iter().take(options.rows_max - *count) {
                write_reference(row, wire);
                *count += 1;
            }
            self.results_bytes += wire.0.len() - start;
        }
    }

    /// Records how many matches a shard has found so far.
    fn set_total(&mut self, from: ShardAddress, total: u64) {
        match self.totals.iter_mut().find(|(shard, _)| *shard == from) {
            Some((_, known)) => *known = total.max(*known),
            None => self.totals.push((from, total)),
        }
    }

    /// The requests that end all tasks early, in place of those in `next`.
    pub(super) fn last_requests(&mut self, next: &[(ShardAddress, ShardRequest)]) -> SearchRound {
        self.statistics = None;
        let running =
            next.iter().filter_map(|(to, request)| Some((*to, request.continued_task()?)));
        let tasks = running.chain(self.awaiting_stats.drain(..));
        tasks.map(|(to, task_id)| (to, ShardRequest::FinishEarly(task_id))).collect()
    }

    /// Ends the collection of term statistics, if there is one. Returns the requests that resume
    /// the tasks with their sum.
    pub(super) fn resume_requests(&mut self) -> Option<SearchRound> {
        let stats = Arc::new(self.statistics.take()?);
        let resume =
            |task_id| ShardRequest::Resume { task: task_id, stats: Some(Arc::clone(&stats)) };
        Some(self.awaiting_stats.drain(..).map(|(to, task_id)| (to, resume(task_id))).collect())
    }

    /// While a slot migrates to another node, its documents may be found on both.
    fn drop_duplicates(&mut self) {
        let mut seen = AHashSet::new();
        self.results.retain(|document| seen.insert(document.key.clone()));
    }

    /// Keeps the best results of all shards.
    fn keep_top(&mut self) {
        let order = self.request.order_on_shards();
        self.results.sort_by(|one, other| one.compare(other, order));
        let dropped = self.results.drain(self.request.result_limit().min(self.results.len())..);
        self.results_bytes -= dropped.map(|document| document.memory_bytes()).sum::<usize>();
    }

    /// Continues after all shards have responded. Returns the next requests of the fetch, or none
    /// if the results are complete. `FT.HYBRID` takes all neighbors, and scores as they are.
    pub(super) fn fetch(
        &mut self,
        fetched: FetchedDocuments,
        (shard, targets): (&Shard, &SearchTargets),
        is_hybrid: bool,
    ) -> Result<SearchRound, ExecutionError> {
        if matches!(self.phase, SearchPhase::Ranking) {
            self.finish_ranking(targets, is_hybrid);
            self.phase = match &Arc::clone(&self.request).output {
                RequestOutput::Documents(options) => self.cut_page(options, is_hybrid),
                RequestOutput::Rows(options) => self.finish_pipeline(options, shard)?,
            };
        }
        match &mut self.phase {
            SearchPhase::Page(page) => {
                self.results_bytes += fetched.bytes;
                Ok(page.advance(&self.search, &mut self.results, fetched))
            }
            SearchPhase::Rows(rows) => rows.advance(fetched, targets),
            SearchPhase::Ranking | SearchPhase::Aggregated => Ok(Vec::new()),
        }
    }

    fn match_count(&self) -> u64 {
        self.totals.iter().map(|(_, total)| total).sum()
    }

    fn finish_ranking(&mut self, targets: &SearchTargets, is_hybrid: bool) {
        if targets.has_remote_nodes() {
            self.drop_duplicates();
        }
        self.keep_top();
        let is_knn = self.request.query.knn.is_some();
        self.total = if is_knn { self.results.len() as u64 } else { self.match_count() };
        if self.request.scorer == ScorerKind::Bm25Norm && !is_hybrid {
            let scores = self.results.iter().map(|found| found.rank.score);
            let best = scores.fold(f64::MIN_POSITIVE, f64::max);
            self.results.iter_mut().for_each(|found| found.rank.score /= best);
        }
    }

    /// Puts the results into the order of the reply, and drops those before the offset.
    fn cut_page(&mut self, options: &ResultOptions, is_hybrid: bool) -> SearchPhase {
        let order = self.request.order();
        if order != self.request.order_on_shards() {
            self.results.sort_by(|one, other| one.compare(other, order));
        }
        if self.request.loading != FieldLoading::PageOnly {
            self.results.drain(..options.offset.min(self.results.len()));
        }
        SearchPhase::Page(PageFetch::new(match &self.request.query.knn {
            Some(knn) if is_hybrid => knn.count,
            Some(knn) => options.count.min(knn.count.saturating_sub(options.offset)),
            None => options.count,
        }))
    }

    /// Runs the rest of an aggregation, or of its ranking.
    fn finish_pipeline(
        &mut self,
        options: &AggregateOptions,
        shard: &Shard,
    ) -> Result<SearchPhase, ExecutionError> {
        for mut found in std::mem::take(&mut self.results) {
            self.results_bytes -= found.memory_bytes();
            if self.request.with_scores {
                found.fields.set(SCORE_PROPERTY, RowValue::Number(found.rank.score));
            }
            self.pipeline.push(found.fields);
        }
        self.pipeline.finish();
        self.pipeline.error.take().map_or(Ok(()), Err)?;
        if self.request.loading == FieldLoading::Eager {
            return Ok(SearchPhase::Aggregated);
        }
        self.collect_references();
        let WireWriter(mut encoded) = std::mem::take(&mut self.references.0);
        encoded.shrink_to_fit();
        let mut search = self.search.without_alias();
        Arc::make_mut(&mut search).set_loading(FieldLoading::Eager);
        let command = search.command.clone();
        let references = Arc::new(RowReferences { command, encoded, position: 0.into() });
        let count = options.cursor.map_or(usize::MAX, |(count, _)| count);
        let rows = RowFetch::new(search, references, count, shard.search.memory.limit);
        Ok(SearchPhase::Rows(Box::new(rows)))
    }

    /// If documents of the page were gone or have left it, and other matches could replace them:
    /// the number of spare results for another attempt. Clients take a short page for the last.
    pub(super) fn spare_for_repeat(&self) -> Option<usize> {
        let missing = match &self.phase {
            SearchPhase::Page(page) if self.match_count() > self.request.result_limit() as u64 => {
                page.count - self.results.len()
            }
            SearchPhase::Rows(rows) if self.request.aggregation()?.cursor.is_none() => rows.dropped,
            _ => 0,
        };
        let spare = self.request.loading.spare();
        match &self.phase {
            _ if missing > 0 => Some(SPARE_FACTOR * (spare + missing)),
            SearchPhase::Page(page) if page.displaced > 0 => Some(spare),
            _ => None,
        }
    }

    /// Takes the rows of the reply, and what is left for a cursor.
    fn take_rows(&mut self, options: &AggregateOptions) -> (Vec<ResultRow>, CursorContents) {
        if let SearchPhase::Rows(rows) = &mut self.phase {
            return (rows.take_rows(), CursorContents::References(Arc::clone(&rows.references)));
        }
        let mut rows = self.pipeline.take_rows();
        rows.truncate(options.rows_max);
        rows.iter_mut().for_each(|row| options.arrange(row));
        let count = options.cursor.map_or(usize::MAX, |(count, _)| count);
        let rest = rows.split_off(count.min(rows.len()));
        (rows, CursorContents::of_rows(rest))
    }

    /// Writes the reply, or returns the error that replaces it.
    pub(super) fn write(
        mut self,
        open_cursor: OpenCursor<'_>,
        took_ms: u64,
        timed_out: bool,
        reply: &mut Reply<'_>,
    ) -> Result<(), ExecutionError> {
        let (request, is_map) = (Arc::clone(&self.request), reply.protocol == Protocol::Resp3);
        // With a cursor, a RESP3 reply has no room for the profile.
        let has_cursor = request.aggregation().is_some_and(|options| options.cursor.is_some());
        let is_profiled = request.is_profiled && !(is_map && has_cursor);
        if is_profiled && is_map {
            reply.map(2);
            reply.bulk(b"Results");
        } else if is_profiled {
            reply.array(2);
        }
        let meta = ReplyMeta { total: self.total, timed_out };
        match &request.output {
            RequestOutput::Documents(options) => {
                write_search_results(&self.results, meta, &request, options, reply);
            }
            RequestOutput::Rows(options) => {
                // Where the reply has no room for a warning, a wrong count would look right.
                if timed_out && !is_map && !is_profiled && options.summarizes_matches() {
                    return Err(ExecutionError::TimedOut);
                }
                let (rows, rest) = self.take_rows(options);
                let meta = ReplyMeta { total: self.pipeline.total, timed_out };
                match options.cursor {
                    None => write_rows(&rows, meta, reply),
                    Some(_) if rest.is_empty() => write_cursor(&rows, meta, 0, reply),
                    Some(cursor) => write_cursor(&rows, meta, open_cursor(rest, cursor)?, reply),
                }
            }
        }
        if is_profiled {
            if is_map {
                reply.bulk(b"Profile");
            }
            let counts = self.clause_counts.complete(self.totals.len());
            write_profile(&request, meta, counts, took_ms, reply);
        }
        Ok(())
    }
}
