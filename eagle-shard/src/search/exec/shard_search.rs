//! A search task: the execution of a search on one shard. It runs in *slices*, steps with a bounded
//! amount of work, so that the shard can serve other clients in between.
//!
//! ```text
//!  index built? ─▶ expand terms ─▶ candidates ─▶ match, score, keep the top ─▶ load fields
//!                                      └▶ HNSW search narrows them ─▲
//!                  └── one slice at a time: the coordinator requests the next ──┘
//! ```
//!
//! If scoring needs them, the coordinator first sums the term statistics of all shards.
//!
//! Documents may change between slices, so each result is matched again when its fields are loaded.
//! A document that matches throughout is always found.

use std::cmp::Ordering;

use roaring::RoaringBitmap;

use super::{
    encoding::{WireReader, WireWriter},
    memory::SearchMemory,
    result_fields::ResultReader,
};
use crate::{
    call::UnixMs,
    memory::reservation::MemoryReservation,
    search::{
        aggregate::{pipeline::ResultRow, row_value::RowValue},
        index::{DocumentIndex, document_source::DocumentSource},
        query::{
            matcher::{QueryMatcher, TermStats, WEIGHTED_TERMS_MAX, distance},
            request::{AggregateOptions, RequestOutput, SearchRequest},
            term_expansion::TermExpansion,
        },
        schema::FieldType,
        text::highlight::HighlightTerms,
        vector::vector_index::{HnswOutcome, HnswSearch, HnswTarget},
    },
    shard::Shard,
};

/// The budget of a slice in work units (comparisons of numbers): under a millisecond. Tests need
/// many slices.
const WORK_PER_SLICE: usize = if cfg!(test) { 20_000 } else { 400_000 };
/// The cost of looking up a document by its key and reading it.
const DOC_READ_WORK: usize = 2000;
/// The number of candidates per batch.
const CANDIDATES_PER_BATCH: usize = 64;
/// The approximate maximum size of a shard's response, in bytes.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A search on one shard.
#[derive(Debug)]
pub(crate) struct SearchTask {
    pub(crate) id: u64,
    pub(crate) request: SearchRequest,
    /// The global term statistics. `None` means those of this shard alone.
    stats: Option<TermStats>,
    /// Whether the coordinator waits for the statistics of this shard.
    reports_stats: bool,
    expansion: TermExpansion,
    state: Option<MatchState>,
    /// When its last slice was requested.
    pub(crate) last_used: UnixMs,
    memory: MemoryReservation,
    /// Its memory limit in bytes.
    memory_limit: usize,
}

#[derive(Debug)]
struct MatchState {
    matcher: QueryMatcher,
    candidates: RoaringBitmap,
    /// The first candidate that was not tested. `None` if all were.
    next_candidate: Option<u32>,
    /// The HNSW search that narrows the candidates before they are tested.
    graph_search: Option<HnswSearch>,
    total: u64,
    hits: Vec<SearchHit>,
    /// The count and total bytes of the text sort keys so far.
    sort_key_totals: (usize, usize),
    /// The hits are pruned and sorted, with the best last.
    is_sorted: bool,
}

/// A matching document.
#[derive(Debug)]
struct SearchHit {
    document: u32,
    rank: HitRank,
}

/// The values that determine the order of a result.
#[derive(Clone, Debug, Default)]
pub(crate) struct HitRank {
    pub(crate) score: f64,
    pub(crate) distance: f64,
    pub(crate) sort_key: RowValue,
    /// When the document was first indexed, in Unix milliseconds. Ties are broken by this, oldest
    /// first, and then by key.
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
}

impl MatchState {
    /// Restricts the candidates to these documents.
    fn restrict_to(&mut self, documents: RoaringBitmap) {
        self.candidates &= documents;
        self.next_candidate = self.candidates.min();
    }
}

impl SearchHit {
    fn compare(&self, other: &Self, order: RankOrder, index: &DocumentIndex) -> Ordering {
        let key = |hit: &Self| index.document(hit.document).map(|entry| &entry.key);
        self.rank.compare(&other.rank, order).then_with(|| key(self).cmp(&key(other)))
    }
}

impl FoundDocument {
    /// The approximate memory of the result.
    pub(crate) fn memory_bytes(&self) -> usize {
        let extra =
            self.key.len() + self.rank.sort_key.memory_bytes() + self.payload.memory_bytes();
        size_of::<Self>() + extra + self.fields.memory_bytes()
    }

    pub(crate) fn compare(&self, other: &Self, order: RankOrder) -> Ordering {
        self.rank.compare(&other.rank, order).then_with(|| self.key.cmp(&other.key))
    }
}

impl HitRank {
    fn compare(&self, other: &Self, order: RankOrder) -> Ordering {
        let first = match order {
            RankOrder::Distance => self.distance.total_cmp(&other.distance),
            RankOrder::Score => other.score.total_cmp(&self.score),
            RankOrder::Field { is_descending } => {
                self.sort_key.sort_order_directed(&other.sort_key, is_descending)
            }
        };
        first.then_with(|| self.indexed_at_ms.cmp(&other.indexed_at_ms))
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
    pub(crate) fn write(&self) -> Vec<u8> {
        let mut wire = WireWriter::default();
        wire.number(self.continuation_id).number(self.total).number(self.results.len() as u64);
        for FoundDocument { key, rank, payload, fields } in &self.results {
            wire.text(key).double(rank.score).double(rank.distance).value(&rank.sort_key);
            wire.number(rank.indexed_at_ms).value(payload);
            fields.write(&mut wire);
        }
        wire.byte(u8::from(self.term_stats.is_some()));
        if let Some(term_stats) = &self.term_stats {
            term_stats.write(&mut wire);
        }
        wire.0
    }

    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let mut wire = WireReader(bytes);
        let (continuation_id, total) = (wire.number()?, wire.number()?);
        let results = wire.list(|wire| {
            let key = wire.text()?.to_vec();
            let (score, distance, sort_key) = (wire.double()?, wire.double()?, wire.value()?);
            let rank = HitRank { score, distance, sort_key, indexed_at_ms: wire.number()? };
            Some(FoundDocument {
                key,
                rank,
                payload: wire.value()?,
                fields: ResultRow::read(wire)?,
            })
        })?;
        let term_stats = if wire.byte()? == 1 { Some(TermStats::read(&mut wire)?) } else { None };
        Some(Self { continuation_id, total, results, term_stats })
    }
}

impl SearchTask {
    /// Creates a task. With `reports_stats`, it first reports term statistics.
    pub(crate) fn new(
        id: u64,
        request: SearchRequest,
        index: &DocumentIndex,
        reports_stats: bool,
        now: UnixMs,
        memory: &SearchMemory,
    ) -> Self {
        let expansion = TermExpansion::new(&request.query, index);
        Self {
            id,
            request,
            stats: None,
            reports_stats,
            expansion,
            state: None,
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
        let bytes = self.state.as_ref().map_or(0, |state| {
            let MatchState { hits, candidates, sort_key_totals: (count, bytes), .. } = state;
            let sort_key_bytes = hits.len() * (bytes / (*count).max(1));
            hits.capacity() * size_of::<SearchHit>() + sort_key_bytes + candidates.serialized_size()
        });
        self.memory.resize(bytes);
        bytes + slice.results.iter().map(FoundDocument::memory_bytes).sum::<usize>()
            <= self.memory_limit
    }

    /// Runs one slice.
    pub(crate) fn run_slice(&mut self, shard: &Shard, index: &DocumentIndex) -> ResultSlice {
        let has_changed = self.expansion.catch_up(index);
        let work = self.expansion.advance(index, WORK_PER_SLICE);
        let in_progress = ResultSlice { continuation_id: self.id, ..ResultSlice::default() };
        if !self.expansion.is_complete() {
            return in_progress;
        }
        if self.reports_stats {
            let term_stats = Some(self.build_matcher(index).term_stats(index));
            return ResultSlice { term_stats, ..in_progress };
        }
        let mut state = match self.state.take() {
            Some(state) => state,
            None => self.start_matching(index),
        };
        if has_changed {
            state.matcher = self.build_matcher(index);
        }
        self.match_candidates(shard, index, &mut state, work);
        let slice = self.build_slice(shard, index, &mut state);
        if slice.continuation_id > 0 {
            self.state = Some(state);
        }
        slice
    }

    /// Runs the last slice after a timeout, and returns the partial results.
    pub(crate) fn finish_early(&mut self, shard: &Shard, index: &DocumentIndex) -> ResultSlice {
        self.expansion.stop_early();
        self.reports_stats = false;
        let has_changed = self.expansion.catch_up(index);
        let mut state = match self.state.take() {
            Some(state) => state,
            None => self.start_matching(index),
        };
        if has_changed {
            state.matcher = self.build_matcher(index);
        }
        self.match_candidates(shard, index, &mut state, 0);
        if let Some(graph_search) = state.graph_search.take()
            && let Some((attribute, _)) = self.graph_target()
            && let Some(vectors) = index.fields[attribute].vectors()
        {
            // The nearest so far, which need not be the true nearest.
            let found = vectors.results(graph_search);
            state.restrict_to(found);
            self.match_candidates(shard, index, &mut state, 0);
        }
        state.next_candidate = None;
        ResultSlice { continuation_id: 0, ..self.build_slice(shard, index, &mut state) }
    }

    /// Tests candidates until the slice's budget is used up.
    fn match_candidates(
        &self,
        shard: &Shard,
        index: &DocumentIndex,
        state: &mut MatchState,
        mut work: usize,
    ) {
        work += self.advance_graph_search(shard, index, state);
        while work < WORK_PER_SLICE
            && state.graph_search.is_none()
            && let Some(next) = state.next_candidate
        {
            if self.request.is_streaming() && state.hits.len() * DOC_READ_WORK > WORK_PER_SLICE {
                break;
            }
            let mut rest = state.candidates.iter();
            rest.advance_to(next);
            let batch: Vec<u32> = rest.by_ref().take(CANDIDATES_PER_BATCH).collect();
            state.next_candidate = rest.next();
            let mut batch = batch.into_iter();
            while work < WORK_PER_SLICE
                && let Some(document) = batch.next()
            {
                work += self.collect_candidate(document, shard, index, state);
            }
            state.next_candidate = batch.next().or(state.next_candidate);
        }
    }

    /// Builds the response for this slice. It has the task's ID, unless all results were sent.
    fn build_slice(
        &self,
        shard: &Shard,
        index: &DocumentIndex,
        state: &mut MatchState,
    ) -> ResultSlice {
        let order = self.request.order_on_shards();
        let is_matched = state.next_candidate.is_none() && state.graph_search.is_none();
        if is_matched && !self.request.is_streaming() && !state.is_sorted {
            // The best goes last, so it is popped first.
            prune(&mut state.hits, self.request.result_limit(), order, index);
            state.hits.sort_by(|one, other| other.compare(one, order, index));
            state.is_sorted = true;
        } else if self.request.is_streaming() {
            state.hits.reverse();
        }
        let mut slice = ResultSlice { total: state.total, ..ResultSlice::default() };
        if is_matched || self.request.is_streaming() {
            self.read_fields(shard, index, state, &mut slice);
        }
        if !(is_matched && state.hits.is_empty()) {
            slice.continuation_id = self.id;
        }
        slice
    }

    fn build_matcher(&self, index: &DocumentIndex) -> QueryMatcher {
        let local_stats = || TermStats {
            documents: index.len(),
            total_tokens: index.total_tokens,
            ..TermStats::default()
        };
        let mut stats = self.stats.clone().unwrap_or_else(local_stats);
        stats.skips_term_weights |= self.expansion.has_more_terms_than(WEIGHTED_TERMS_MAX);
        let compile =
            |stats: &TermStats| QueryMatcher::new(&self.request, index, stats, &self.expansion);
        let matcher = compile(&stats);
        if stats.skips_term_weights || !matcher.has_too_many_terms() {
            return matcher;
        }
        compile(&TermStats { skips_term_weights: true, ..stats })
    }

    fn start_matching(&self, index: &DocumentIndex) -> MatchState {
        let matcher = self.build_matcher(index);
        let mut candidates = matcher.candidates(index).unwrap_or_else(|| index.live_docs.clone());
        if let Some(keys) = &self.request.in_keys {
            let named = keys.iter().filter_map(|key| index.doc_id(key));
            candidates &= named.collect::<RoaringBitmap>();
        }
        if let Some(knn) = &self.request.query.knn {
            candidates &= &index.fields[knn.attribute].docs_with_field;
        }
        let graph_search = self.graph_target().and_then(|(attribute, target)| {
            index.fields[attribute].vectors()?.start_search(&target, &candidates)
        });
        MatchState {
            matcher,
            next_candidate: candidates.min(),
            candidates,
            graph_search,
            total: 0,
            hits: Vec::new(),
            sort_key_totals: (0, 0),
            is_sorted: false,
        }
    }

    /// The attribute and target of the HNSW search: the nearest vectors, or those within a radius.
    fn graph_target(&self) -> Option<(usize, HnswTarget<'_>)> {
        let query = &self.request.query;
        let Some(knn) = &query.knn else {
            let (attribute, radius, vector) = query.vector_range()?;
            return Some((attribute, HnswTarget::within(vector, radius)));
        };
        let target = HnswTarget::nearest(&knn.vector, knn.count, knn.ef_runtime);
        (!knn.is_exact).then_some((knn.attribute, target))
    }

    /// Continues the HNSW search. When it ends, only its results remain candidates. Returns the
    /// work done.
    fn advance_graph_search(
        &self,
        shard: &Shard,
        index: &DocumentIndex,
        state: &mut MatchState,
    ) -> usize {
        let Some(mut graph_search) = state.graph_search.take() else { return 0 };
        let Some((attribute, target)) = self.graph_target() else { return 0 };
        let Some(vectors) = index.fields[attribute].vectors() else { return 0 };
        let MatchState { matcher, candidates, .. } = state;
        let accepts = |document| {
            if !candidates.contains(document) {
                return (0, false);
            }
            let is_wanted =
                matcher.matches(index, document) && !shard.is_in_foreign_slot(index, document);
            (matcher.cost(index, document), is_wanted)
        };
        let (work, outcome) =
            vectors.continue_search(&mut graph_search, &target, accepts, WORK_PER_SLICE);
        match outcome {
            HnswOutcome::InProgress => state.graph_search = Some(graph_search),
            HnswOutcome::UseBruteForce => {}
            HnswOutcome::Complete => state.restrict_to(vectors.results(graph_search)),
        }
        work
    }

    /// Tests a candidate, and collects it if it matches. Returns the work done.
    fn collect_candidate(
        &self,
        document: u32,
        shard: &Shard,
        index: &DocumentIndex,
        state: &mut MatchState,
    ) -> usize {
        let MatchState { matcher, total, hits, sort_key_totals, .. } = state;
        let cost = matcher.cost(index, document);
        let mut work = 20 + cost;
        let Some(entry) = index.document(document) else { return work };
        if !matcher.matches(index, document) || shard.is_in_foreign_slot(index, document) {
            return work;
        }
        *total += 1;
        let mut rank = HitRank { indexed_at_ms: entry.indexed_at.0, ..HitRank::default() };
        let is_by_score = self.request.order() == RankOrder::Score && !self.request.is_streaming();
        if self.request.with_scores || is_by_score {
            rank.score = matcher.score(index, document);
            work += 4 * cost;
        }
        if let Some(knn) = &self.request.query.knn {
            let distance = distance(index, knn.attribute, &knn.vector, document);
            let Some(distance) = distance else { return work };
            rank.distance = distance;
            work += knn.vector.bytes() / 16;
        }
        if let Some((name, _)) = &self.request.sort_by {
            (rank.sort_key, work) =
                self.sort_key(name, document, (shard, index), matcher, &rank, work);
            if let RowValue::Text(text) = &rank.sort_key {
                *sort_key_totals = (sort_key_totals.0 + 1, sort_key_totals.1 + text.len());
                // So a slice copies about as many bytes as a response holds.
                work += text.len() / 4;
            }
        }
        let limit = self.request.result_limit();
        if limit > 0 {
            hits.push(SearchHit { document, rank });
        }
        if hits.len() > 1000 && hits.len() / 2 > limit {
            work += 10 * hits.len();
            prune(hits, limit, self.request.order_on_shards(), index);
        }
        work
    }

    /// The sort key of a document, and the updated work count.
    fn sort_key(
        &self,
        name: &[u8],
        document: u32,
        (shard, index): (&Shard, &DocumentIndex),
        matcher: &QueryMatcher,
        rank: &HitRank,
        work: usize,
    ) -> (RowValue, usize) {
        let knn = self.request.query.knn.as_ref();
        if knn.is_some_and(|knn| knn.distance_name == name) {
            return (RowValue::Number(rank.distance), work);
        }
        if let Some(distance) = matcher.distance(index, name, document) {
            return (RowValue::Number(distance), work);
        }
        let attribute = index.definition.attribute_index(name);
        if let Some(sorted) = attribute.and_then(|at| index.sort_value(at, document)) {
            return (sorted, work);
        }
        let source = index.document(document).and_then(|entry| shard.document_source(&entry.key));
        let field =
            source.as_ref().and_then(|source| source.field(index.definition.field_path(name)));
        (
            field.map_or(RowValue::Null, |value| RowValue::Text(value.into_owned())),
            work + DOC_READ_WORK,
        )
    }

    /// Loads the fields of hits until the slice's budget is used up.
    fn read_fields(
        &self,
        shard: &Shard,
        index: &DocumentIndex,
        state: &mut MatchState,
        slice: &mut ResultSlice,
    ) {
        let highlight_terms = match &self.request.output {
            RequestOutput::Documents(options) if !options.snippets.is_plain() => {
                Some(HighlightTerms::new(&self.request.query, &self.request.definition))
            }
            _ => None,
        };
        let (mut work, mut bytes) = (0, 0);
        while work < WORK_PER_SLICE
            && bytes < RESPONSE_BYTES_MAX
            && let Some(SearchHit { document, rank }) = state.hits.pop()
        {
            work += DOC_READ_WORK;
            let entry = index.document(document);
            // The doc ID may have been reused meanwhile, for a document that was indexed later.
            let Some(entry) = entry.filter(|entry| entry.indexed_at.0 == rank.indexed_at_ms) else {
                continue;
            };
            work += state.matcher.cost(index, document);
            if !state.matcher.matches(index, document) {
                continue;
            }
            let distances = self.distances(&state.matcher, index, document, &rank);
            let Some((payload, fields)) =
                self.load_fields(shard, &entry.key, distances, &rank, highlight_terms.as_ref())
            else {
                continue;
            };
            bytes += fields.content_bytes() + payload.memory_bytes() + rank.sort_key.memory_bytes();
            slice.results.push(FoundDocument { key: entry.key.to_vec(), rank, payload, fields });
        }
    }

    /// The named distances that the query yields.
    fn distances(
        &self,
        matcher: &QueryMatcher,
        index: &DocumentIndex,
        document: u32,
        rank: &HitRank,
    ) -> ResultRow {
        let query = &self.request.query;
        let mut distances = ResultRow::default();
        for name in query.distance_names() {
            let is_nearest = query.knn.as_ref().is_some_and(|knn| knn.distance_name == name);
            let distance = match is_nearest {
                true => Some(rank.distance),
                false => matcher.distance(index, &name, document),
            };
            if let Some(distance) = distance {
                distances.set(&name, RowValue::Number(distance));
            }
        }
        distances
    }

    /// Loads the payload and fields of a document as the request specifies.
    fn load_fields(
        &self,
        shard: &Shard,
        key: &[u8],
        distances: ResultRow,
        rank: &HitRank,
        highlight_terms: Option<&HighlightTerms>,
    ) -> Option<(RowValue, ResultRow)> {
        let document = shard.document_source(key)?;
        let payload = self.request.definition.payload_field.as_ref();
        let payload = payload.and_then(|field| document.field(field));
        let payload = payload.map_or(RowValue::Null, |value| RowValue::Text(value.into_owned()));
        let mut fields = match &self.request.output {
            RequestOutput::Documents(options) => {
                let reader = ResultReader {
                    request: &self.request,
                    key,
                    document: &document,
                    terms: highlight_terms,
                    bytes_max: self.memory_limit,
                };
                reader.fields(options, distances)
            }
            RequestOutput::Rows(rows) => self.aggregate_row(rows, &document, distances),
        };
        match &self.request.output {
            RequestOutput::Documents(_) => {}
            RequestOutput::Rows(rows) => {
                let named = |field: &&[Vec<u8>; 2]| field[0] == b"__key";
                for [_, name] in rows.load_fields.iter().filter(named) {
                    fields.set(name, RowValue::Text(key.to_vec()));
                }
                if self.request.with_scores {
                    fields.set(b"__score", RowValue::Number(rank.score));
                }
            }
        }
        Some((payload, fields))
    }

    /// The input row of `FT.AGGREGATE`. Numeric fields become numbers.
    fn aggregate_row(
        &self,
        rows: &AggregateOptions,
        document: &DocumentSource<'_>,
        distances: ResultRow,
    ) -> ResultRow {
        let definition = &self.request.definition;
        let typed = |field: &[u8], value: &[u8]| {
            let attribute = definition.attributes.iter().find(|existing| existing.path == field);
            let is_number =
                attribute.is_some_and(|existing| matches!(existing.kind, FieldType::Numeric));
            let number = eagle_resp::parse_f64(value).filter(|_| is_number);
            number.map_or_else(|| RowValue::Text(value.to_vec()), RowValue::Number)
        };
        let mut row = distances;
        if rows.loads_all {
            document.for_each_field(|field, value| row.set(field, typed(field, value)));
        }
        let mut bytes = 0;
        for [field, name] in &rows.load_fields {
            let path = definition.field_path(field);
            let value = match row.get(field) {
                RowValue::Null => document.field(path).map(|value| typed(path, &value)),
                existing => Some(existing),
            };
            if let Some(value) = value {
                bytes += value.memory_bytes();
                row.set(name, value);
            }
            if bytes > self.memory_limit {
                // The task fails, unless the values have replaced each other.
                bytes = row.content_bytes();
                if bytes > self.memory_limit {
                    break;
                }
            }
        }
        row
    }
}

impl Shard {
    /// Whether another shard owns the slot of a document, and so returns it.
    fn is_in_foreign_slot(&self, index: &DocumentIndex, document: u32) -> bool {
        self.foreign_slots.is_some()
            && index.document(document).is_some_and(|entry| self.is_foreign_key(&entry.key))
    }
}

/// Keeps the best hits only.
fn prune(hits: &mut Vec<SearchHit>, limit: usize, order: RankOrder, index: &DocumentIndex) {
    if hits.len() > limit {
        if limit > 0 {
            hits.select_nth_unstable_by(limit - 1, |one, other| one.compare(other, order, index));
        }
        hits.truncate(limit);
    }
}
