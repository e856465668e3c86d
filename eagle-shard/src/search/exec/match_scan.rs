//! Goes through the candidates of a search on one shard, counts the matches and keeps the best.
//!
//! | the candidates are exact, and the search wants | method |
//! | --- | --- |
//! | only the total | counts their bits |
//! | the best by score | skips by score bounds, or by length and age if no more counts |
//! | the first by a sortable field | compares the column with the worst result so far |
//!
//! Otherwise each candidate is tested. So is each one that has changed since the candidates were
//! computed, because a search runs in several *slices*, steps of bounded work between which other
//! commands run.
//!
//! The *candidates* are a set of doc IDs (document numbers) that contains all matches. They are
//! *exact* if all of them match. A *word* is a 64-bit mask of the doc IDs from `base` on. An
//! *attribute* is an indexed field, identified by its position in the schema. A *streaming* search
//! is an `FT.AGGREGATE` without `KNN`, which returns its matches as they are found.

use super::{
    shard_search::{DOC_READ_WORK, HitRank, RankOrder, work_per_slice},
    top_hits::{ScoredHits, SearchHit, TopHits},
};
use crate::{
    search::{
        aggregate::row_value::RowValue,
        index::{
            DocumentIndex,
            doc_set::{DocSet, DocSetBuilder, set_bits},
        },
        query::{
            matcher::{CandidateSet, QueryMatcher, ScorePlan, exact_distance},
            request::SearchRequest,
            term_expansion::TermExpansion,
        },
        vector::vector_index::{HnswOutcome, HnswSearch, HnswTarget, TargetCode, VectorIndex},
    },
    shard::Shard,
};

/// The cost of handling a candidate besides testing it, in work units (comparisons of numbers).
const CANDIDATE_WORK: usize = 20;
/// The position after the last candidate.
const END: u32 = u32::MAX;

/// Takes a batch of matches, and a list to which it adds those that are on the disk. Returns its
/// work in work units.
pub(super) type MatchCollector<'a> = &'a mut dyn FnMut(&[u32], &mut Vec<u32>) -> usize;

/// What a slice works on.
#[derive(Clone, Copy)]
pub(super) struct ScanContext<'a> {
    pub(super) request: &'a SearchRequest,
    pub(super) shard: &'a Shard,
    pub(super) index: &'a DocumentIndex,
}

/// The progress of a search through its candidates.
#[derive(Debug)]
pub(super) struct MatchScan {
    pub(super) matcher: QueryMatcher,
    candidates: CandidateSet,
    /// The candidates before this doc ID are done.
    next: u32,
    /// Documents that were taken from exact candidates because they have changed.
    changed: Vec<u32>,
    /// Matches that are counted, but wait for their documents to come from the disk.
    pub(super) cold: Vec<u32>,
    /// The document change count of the index when the scan began, and at its last slice.
    first_change_count: u64,
    change_count: u64,
    /// The HNSW search that narrows the candidates before they are tested.
    graph_search: Option<HnswSearch>,
    knn_code: TargetCode,
    /// It is chosen when exact candidates are first ranked.
    method: Option<RankMethod>,
    total: u64,
    pub(super) top: TopHits,
}

/// How exact candidates that cannot be among the best are skipped.
#[derive(Debug)]
enum RankMethod {
    Count,
    Score(ScorePlan),
    /// By the sort keys of this attribute.
    Column(usize),
    /// None is skipped.
    All,
}

impl SearchRequest {
    /// The attribute and target of the HNSW search: the nearest vectors, or those within a radius.
    fn graph_target(&self) -> Option<(usize, HnswTarget<'_>)> {
        let Some(knn) = &self.query.knn else {
            let (attribute, radius, vector) = self.query.vector_range()?;
            return Some((attribute, HnswTarget::within(vector, radius)));
        };
        let target = HnswTarget::nearest(&knn.vector, knn.count, knn.ef_runtime);
        (!knn.is_exact).then_some((knn.attribute, target))
    }
}

/// Adds the documents that have changed since the query's patterns, such as `sea*`, were expanded
/// to terms.
fn add_changed(candidates: &mut CandidateSet, change_count: u64, index: &DocumentIndex) {
    let Some(changed) = index.docs_changed_since(change_count) else {
        candidates.documents = DocSet::Dense(index.docs.live.clone());
        return;
    };
    let mut all = DocSetBuilder::new(index.doc_ids_used());
    all.insert_all(&candidates.documents);
    changed.for_each(|doc_id| all.insert(doc_id));
    candidates.documents = all.build();
}

impl MatchScan {
    pub(super) fn new(
        matcher: QueryMatcher,
        expansion: &TermExpansion,
        ScanContext { request, index, .. }: ScanContext<'_>,
    ) -> Self {
        let mut candidates = matcher.candidates(index);
        let change_count = expansion.doc_change_count().unwrap_or(index.doc_change_count());
        if change_count != index.doc_change_count() {
            add_changed(&mut candidates, change_count, index);
        }
        let documents = &mut candidates.documents;
        if let Some(keys) = &request.in_keys {
            documents.intersect(keys.iter().filter_map(|key| index.doc_id(key)).collect());
        }
        if let Some(knn) = &request.query.knn {
            documents.intersect_bitmap(&index.fields[knn.attribute].docs_with_field);
        }
        let graph_search = request.graph_target().and_then(|(attribute, target)| {
            index.fields[attribute].vectors()?.start_search(&target, &documents.to_roaring())
        });
        candidates.is_exact &= graph_search.is_none() && !matcher.reads_documents();
        Self {
            matcher,
            candidates,
            next: 0,
            changed: Vec::new(),
            cold: Vec::new(),
            first_change_count: index.doc_change_count(),
            change_count,
            graph_search,
            knn_code: TargetCode::new(),
            method: None,
            total: 0,
            top: TopHits::new(request.result_limit(), request.order_on_shards()),
        }
    }

    /// Replaces the matcher, after the terms of the index have changed.
    pub(super) fn set_matcher(&mut self, matcher: QueryMatcher) {
        (self.matcher, self.method) = (matcher, None);
    }

    /// The number of matches so far. It never falls, so it lacks those that are tested again.
    pub(super) fn total(&self) -> u64 {
        self.total - self.cold.len() as u64
    }

    /// Whether all candidates are done.
    pub(super) fn is_complete(&self) -> bool {
        !self.has_candidates() && self.cold.is_empty() && self.graph_search.is_none()
    }

    fn has_candidates(&self) -> bool {
        self.next != END || !self.changed.is_empty()
    }

    /// Takes the matches that waited for the disk, without those that no longer match.
    fn take_cold(&mut self, context: ScanContext<'_>, work: &mut usize) -> Vec<u32> {
        let mut cold = std::mem::take(&mut self.cold);
        if self.may_be_stale(context.index) || self.matcher.reads_documents() {
            let counted = cold.len();
            cold.retain(|doc_id| self.test(*doc_id, context, work));
            self.total -= (counted - cold.len()) as u64;
        }
        cold
    }

    /// Whether a document may have stopped matching since it was found.
    pub(super) fn may_be_stale(&self, index: &DocumentIndex) -> bool {
        self.first_change_count != index.doc_change_count()
    }

    /// Its approximate memory.
    pub(super) fn bytes(&self) -> usize {
        self.top.bytes() + self.candidates.documents.bytes() + size_of_val(&self.changed[..])
    }

    /// Sets aside the exact candidates that have changed since the last slice.
    fn catch_up(&mut self, ScanContext { shard, index, .. }: ScanContext<'_>) {
        let count = std::mem::replace(&mut self.change_count, index.doc_change_count());
        let CandidateSet { documents, is_exact } = &mut self.candidates;
        // Keys in foreign slots are stored here but belong to another shard, and must not match.
        *is_exact &= shard.foreign_slots.is_none();
        if !*is_exact || count == self.change_count {
            return;
        }
        let Some(changed) = index.docs_changed_since(count) else {
            *is_exact = false;
            return;
        };
        let is_pending = |doc_id: &u32| *doc_id >= self.next && documents.contains(*doc_id);
        let changed: DocSet = changed.filter(is_pending).collect();
        documents.subtract(&changed);
        self.changed.extend(changed.iter_from(0));
    }

    /// Handles candidates until the slice's budget is used up, of which `work` is spent.
    pub(super) fn advance(&mut self, context: ScanContext<'_>, mut work: usize) {
        self.catch_up(context);
        work += self.advance_graph_search(context);
        for doc_id in self.take_cold(context, &mut work) {
            work += self.rank(doc_id, context);
        }
        let is_streaming = context.request.is_streaming();
        while work < work_per_slice() && self.graph_search.is_none() && self.has_candidates() {
            if is_streaming && self.top.hits.len() * DOC_READ_WORK > work_per_slice() {
                break;
            }
            let budget = work_per_slice() - work;
            work += match self.changed.pop() {
                Some(doc_id) => self.test_and_rank(doc_id, context),
                None if self.candidates.is_exact => self.rank_matches(context, budget),
                None => self.test_candidates(context, budget),
            };
        }
    }

    /// Hands the matches to `collect` in batches, until the slice's budget is used up.
    pub(super) fn stream(
        &mut self,
        context: ScanContext<'_>,
        mut work: usize,
        batch_max: usize,
        collect: MatchCollector<'_>,
    ) {
        self.catch_up(context);
        work += self.advance_graph_search(context);
        let mut batch = self.take_cold(context, &mut work);
        if !batch.is_empty() {
            work += self.collect_batch(&batch, context, collect);
        }
        while work < work_per_slice() && self.graph_search.is_none() && self.has_candidates() {
            batch.clear();
            if let Some(doc_id) = self.changed.pop() {
                batch.extend(self.test(doc_id, context, &mut work).then_some(doc_id));
            }
            while batch.len() < batch_max && work < work_per_slice() && self.changed.is_empty() {
                let Some((base, word)) = self.take_word() else { break };
                for doc_id in set_bits(base, word) {
                    if batch.len() == batch_max || work >= work_per_slice() {
                        self.next = doc_id;
                        break;
                    }
                    if self.candidates.is_exact || self.test(doc_id, context, &mut work) {
                        batch.push(doc_id);
                    }
                }
            }
            if !batch.is_empty() {
                batch.sort_unstable();
                self.total += batch.len() as u64;
                work += batch.len() + self.collect_batch(&batch, context, collect);
            }
        }
    }

    /// Hands over a batch, up to the first document that a vector range could not test yet.
    fn collect_batch(
        &mut self,
        batch: &[u32],
        ScanContext { shard, index, .. }: ScanContext<'_>,
        collect: MatchCollector<'_>,
    ) -> usize {
        if !self.matcher.reads_documents() {
            return collect(batch, &mut self.cold);
        }
        let has_distances = |doc_id| {
            !shard.is_document_cold(index, doc_id)
                || self.matcher.load_distances((shard, index), doc_id, true).is_ok()
        };
        let is_tested = |doc_id: &&u32| self.cold.is_empty() && has_distances(**doc_id);
        let (tested, rest) = batch.split_at(batch.iter().take_while(is_tested).count());
        let work = if tested.is_empty() { 0 } else { collect(tested, &mut self.cold) };
        self.cold.extend(rest);
        work
    }

    /// Ends the scan after a timeout.
    pub(super) fn stop_early(&mut self, context: ScanContext<'_>) {
        if let Some(graph_search) = self.graph_search.take()
            && let Some((attribute, _)) = context.request.graph_target()
            && let Some(vectors) = context.index.fields[attribute].vectors()
        {
            // The nearest so far, which need not be the true nearest.
            self.candidates.documents.intersect(vectors.results(graph_search).iter().collect());
            self.advance(context, 0);
        }
        self.next = END;
        self.changed.clear();
        self.cold.clear();
    }

    /// Continues the HNSW search. When it ends, only its results remain candidates. Returns the
    /// work done.
    fn advance_graph_search(&mut self, context: ScanContext<'_>) -> usize {
        let Some(mut graph_search) = self.graph_search.take() else { return 0 };
        let Some((attribute, target)) = context.request.graph_target() else { return 0 };
        let Some(vectors) = context.index.fields[attribute].vectors() else { return 0 };
        let accepts = |doc_id| {
            let mut work = 0;
            let is_wanted =
                self.candidates.documents.contains(doc_id) && self.test(doc_id, context, &mut work);
            (work, is_wanted)
        };
        let (work, outcome) =
            vectors.continue_search(&mut graph_search, &target, accepts, work_per_slice());
        match outcome {
            HnswOutcome::InProgress => self.graph_search = Some(graph_search),
            HnswOutcome::UseBruteForce => {}
            HnswOutcome::Complete => {
                self.candidates.documents.intersect(vectors.results(graph_search).iter().collect());
            }
        }
        work
    }

    /// Takes the next candidates that share a word of 64 bits.
    #[inline]
    fn take_word(&mut self) -> Option<(u32, u64)> {
        let word = self.candidates.documents.next_word(self.next);
        self.next = word.map_or(END, |(base, _)| base.saturating_add(64));
        word
    }

    /// Whether a document exists, matches, and is in a slot that this shard owns. If a vector range
    /// needs it from the disk, it matches until it is tested again.
    fn test(&self, doc_id: u32, context: ScanContext<'_>, work: &mut usize) -> bool {
        let ScanContext { shard, index, .. } = context;
        *work += self.matcher.cost(index, doc_id);
        let is_foreign = |key| shard.is_foreign_key(key);
        if !index.docs.live.contains(doc_id) {
            return false;
        }
        let reads = self.matcher.load_distances((shard, index), doc_id, false).ok();
        *work += reads.unwrap_or(1) * DOC_READ_WORK;
        (reads.is_none() || self.matcher.matches(index, doc_id))
            && !(shard.foreign_slots.is_some() && index.key(doc_id).is_some_and(is_foreign))
    }

    /// Tests a candidate, and ranks it if it matches. Returns the work done.
    fn test_and_rank(&mut self, doc_id: u32, context: ScanContext<'_>) -> usize {
        let mut work = CANDIDATE_WORK;
        if self.test(doc_id, context, &mut work) {
            self.total += 1;
            work += self.rank(doc_id, context);
        }
        work
    }

    /// Tests the next word of candidates. Returns the work done.
    fn test_candidates(&mut self, context: ScanContext<'_>, budget: usize) -> usize {
        let (base, word) = self.take_word().unwrap_or_default();
        let mut work = 1;
        for doc_id in set_bits(base, word) {
            if work > budget {
                self.next = doc_id;
                break;
            }
            work += self.test_and_rank(doc_id, context);
        }
        work
    }

    fn choose_method(&self, ScanContext { request, index, .. }: ScanContext<'_>) -> RankMethod {
        match (request.order_on_shards(), &request.sort_by) {
            _ if self.top.limit() == 0 => RankMethod::Count,
            _ if request.is_streaming() => RankMethod::All,
            (RankOrder::Score, _) => RankMethod::Score(self.matcher.score_plan(index, self.next)),
            (RankOrder::Field { .. }, Some((name, _)))
                if !request.query.distance_names().contains(name) =>
            {
                index.definition.attribute_index(name).map_or(RankMethod::All, RankMethod::Column)
            }
            _ => RankMethod::All,
        }
    }

    /// Counts and ranks some exact candidates. Returns the work done.
    fn rank_matches(&mut self, context: ScanContext<'_>, budget: usize) -> usize {
        let (mut method, from) = (self.method.take(), self.next);
        let (index, mut work) = (context.index, 1);
        match method.get_or_insert_with(|| self.choose_method(context)) {
            RankMethod::Count => self.next = END,
            RankMethod::Score(ScorePlan::Pruned(pruner)) => {
                let (matches, hits) = (&self.candidates.documents, &mut self.top);
                let collector =
                    &mut ScoredHits { top: hits, index, floor: context.request.score_floor.get() };
                (self.next, work) =
                    pruner.advance((&self.matcher, index), matches, from, budget, collector);
            }
            method => work = self.rank_words(method, context, budget),
        }
        self.method = method;
        self.total += self.candidates.documents.count_in(from..self.next);
        work
    }

    /// Ranks exact candidates, 64 at a time. Returns the work done.
    fn rank_words(
        &mut self,
        method: &RankMethod,
        context: ScanContext<'_>,
        budget: usize,
    ) -> usize {
        let (index, mut work) = (context.index, 0);
        let word_count = if matches!(method, RankMethod::All) { 1 } else { usize::MAX };
        for _ in 0..word_count {
            let Some((base, word)) = self.take_word() else { break };
            let wanted = match method {
                RankMethod::Score(ScorePlan::Constant) => self.top.filter_by_age(base, word, index),
                RankMethod::Score(ScorePlan::ByLength) => {
                    self.top.filter_by_length(base, word, index)
                }
                RankMethod::Column(at) => self.top.filter_by_column((base, word), *at, index),
                _ => word,
            };
            work += 1 + word.count_ones() as usize / 2;
            for doc_id in set_bits(base, wanted) {
                work += CANDIDATE_WORK + self.rank(doc_id, context);
                if work > budget {
                    self.next = doc_id + 1;
                    break;
                }
            }
            if work > budget {
                break;
            }
        }
        work
    }

    /// Offers a match to the best hits. Returns the work done.
    fn rank(&mut self, document: u32, context: ScanContext<'_>) -> usize {
        let ScanContext { request, shard, index } = context;
        let Ok(reads) = self.matcher.load_distances((shard, index), document, true) else {
            self.cold.push(document);
            return 0;
        };
        let mut work = reads * DOC_READ_WORK;
        if self.top.limit() == 0 {
            return work;
        }
        let indexed_at_ms = index.docs.indexed_at_ms(document);
        let mut rank = HitRank { indexed_at_ms, ..HitRank::default() };
        if request.with_scores || request.order() == RankOrder::Score && !request.is_streaming() {
            rank.score = self.matcher.score(index, document);
            work += self.matcher.score_cost(index, document);
        }
        if let Some(knn) = &request.query.knn {
            work += knn.vector.bytes() / 16;
            let (target, limit) = ((&knn.vector, &self.knn_code), self.top.distance_max());
            let distance = exact_distance((shard, index), knn.attribute, document, target, limit);
            let vectors = index.fields[knn.attribute].vectors();
            if !matches!(distance, Ok(None)) && vectors.is_some_and(VectorIndex::reads_documents) {
                work += DOC_READ_WORK;
            }
            let Ok(Some(distance)) = distance else {
                self.cold.extend(distance.is_err().then_some(document));
                return work;
            };
            rank.distance = distance;
        }
        if let Some((name, _)) = &request.sort_by {
            let Some(key) = self.sort_key(name, document, rank.distance, context, &mut work) else {
                self.cold.push(document);
                return work;
            };
            rank.sort_key = key;
            if let RowValue::Text(text) = &rank.sort_key {
                // So a slice copies about as many bytes as a response holds.
                work += text.len() / 4;
            }
        }
        work + self.top.offer(SearchHit::new(document, rank, index), index)
    }

    /// `None` if it is in a document that is on the disk.
    fn sort_key(
        &self,
        name: &[u8],
        document: u32,
        knn_distance: f64,
        context @ ScanContext { request, index, .. }: ScanContext<'_>,
        work: &mut usize,
    ) -> Option<RowValue> {
        if request.query.knn.as_ref().is_some_and(|knn| knn.distance_name == name) {
            return Some(RowValue::Number(knn_distance));
        }
        if let Some(distance) = self.matcher.distance(index, name, document) {
            return Some(RowValue::Number(distance));
        }
        context.field_sort_key(name, document, work)
    }
}

impl ScanContext<'_> {
    /// The sort key that a ranked document has now, if `SORTBY` names a field that is in memory.
    pub(super) fn current_sort_key(self, document: u32, work: &mut usize) -> Option<RowValue> {
        let (name, _) = self.request.sort_by.as_ref()?;
        let is_field = !self.request.query.distance_names().contains(name);
        is_field.then(|| self.field_sort_key(name, document, work))?
    }

    #[inline]
    fn field_sort_key(self, name: &[u8], document: u32, work: &mut usize) -> Option<RowValue> {
        let Self { shard, index, .. } = self;
        let attribute = index.definition.attribute_index(name);
        if let Some(sorted) = attribute.and_then(|at| index.sort_value(at, document)) {
            return Some(sorted);
        }
        *work += DOC_READ_WORK;
        if shard.is_document_cold(index, document) {
            return None;
        }
        let source = shard.load_document(index, document);
        let path = index.definition.field_path(name);
        let field = source.as_ref().and_then(|source| source.field(path));
        Some(field.map_or(RowValue::Null, |value| RowValue::Text(value.into_owned())))
    }
}
