//! The search coordinator. It runs on the client's core, sends requests to all shards, and merges
//! their responses.
//!
//! ```text
//!  FT.SEARCH ─▶ collect term statistics      ─▶ all shards    (only if scoring needs them)
//!            ─▶ fetch the top results        ─▶ all shards ─┬▶ merge, limit, reply
//!                    ▲                                      │
//!                    └──── shards that have more ◀──────────┘
//! ```
//!
//! On timeout, each shard returns its partial results or the search fails, depending on
//! `ON_TIMEOUT`. The default timeout does not run while an index is being built.
//!
//! The coordinator does no I/O: its owner delivers the requests and responses ([`SearchStep`]). For
//! a single shard, `search_single_shard` does that.
//!
//! A *core* is a thread that owns one shard. A *round* is one set of requests with their responses.
//! A *task* is a shard's part of a search, and each response has one *slice*, the result of a
//! bounded step of it.

use std::sync::Arc;

use ahash::AHashSet;
use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_u64};

use super::{
    encoding::WireReader,
    hybrid::HybridSearch,
    label_search::LabelSearch,
    participants::{ReceivedResponse, SearchTargets, ShardAddress},
    profile::{ClauseCounts, write_profile},
    replies::{ReplyMeta, write_cursor, write_rows, write_search_results},
    shard_request::{ParsedSearch, ShardRequest},
    shard_response::{IndexStats, ShardResponse},
    shard_search::{FoundDocument, ResultSlice},
    spellcheck::SpellCheck,
};
use crate::{
    call::{UnixMs, is_keyword},
    compact_sort::CompactSort,
    memory::reservation::MemoryCounter,
    search::{
        aggregate::{
            options::{AggregateOptions, SCORE_PROPERTY},
            pipeline::{ALLOCATION_OVERHEAD, AggregatePipeline, ResultRow},
            row_value::RowValue,
        },
        error::{ArgumentError, CatalogError, ExecutionError, OptionError, SearchError},
        query::{
            arguments::ArgReader,
            matcher::{ScorerKind, TermStats},
            request::{PROFILE_MARKER, RequestOutput, SearchRequest},
        },
    },
    shard::Shard,
    spec::SearchKind,
};

/// After this many rounds of requests to the shards, a search yields to other clients between
/// rounds.
const ROUNDS_BEFORE_YIELD: usize = 3;
/// The size of results from which they are pruned to the best, however few they are.
const PRUNE_BYTES: usize = 1 << 20;

/// Opens a cursor for rows, with this count and idle time. Returns its ID.
type OpenCursor<'a> =
    &'a mut dyn FnMut(Vec<ResultRow>, (usize, u64)) -> Result<u64, ExecutionError>;

/// The next action of a search.
#[derive(Debug)]
pub enum SearchStep {
    /// Send these requests to these shards. Without any, it only yields to other clients.
    Send(Vec<(ShardAddress, ShardRequest)>),
    /// Send this reply to the client.
    Reply(Vec<u8>),
}

/// Coordinates one search command across shards.
#[derive(Debug)]
pub struct SearchCoordinator {
    state: CommandState,
    protocol: Protocol,
    targets: SearchTargets,
    /// The requests of the last round, by shard.
    requests: Vec<(ShardAddress, ShardRequest)>,
    started: UnixMs,
    /// The time from which the timeout counts.
    timeout_start: UnixMs,
    /// The search timed out before it was complete.
    timed_out: bool,
    /// The final requests were sent.
    has_sent_last_round: bool,
    /// Its results are not wanted.
    is_abandoned: bool,
    rounds: usize,
    /// The `FT.HYBRID` search that the current search is part of.
    hybrid: Option<Box<HybridSearch>>,
    /// The memory of the tags so far, or of the finished queries of a hybrid search.
    retained_bytes: usize,
    /// The counter of the client's memory.
    client_memory: MemoryCounter,
}

#[derive(Debug)]
enum CommandState {
    Search(Box<SearchState>),
    Info(Vec<u8>, IndexStats),
    /// The index and field names of `FT.TAGVALS`, and the tags so far.
    Tags([Vec<u8>; 2], Vec<Vec<u8>>),
    Spelling(Box<SpellCheck>),
    Labels(Box<LabelSearch>),
    CursorRead(u64),
    CursorDelete,
}

/// The state of an `FT.SEARCH` or `FT.AGGREGATE` in progress.
#[derive(Debug)]
struct SearchState {
    request: Arc<SearchRequest>,
    clause_counts: ClauseCounts,
    /// The term statistics so far. `None` if they are not needed, or are complete.
    statistics: Option<TermStats>,
    /// The shard tasks that wait for the global statistics.
    awaiting_stats: Vec<(ShardAddress, u64)>,
    results: Vec<FoundDocument>,
    /// Memory of `results`.
    results_bytes: usize,
    /// The number of matches, by shard.
    totals: Vec<(ShardAddress, u64)>,
    pipeline: AggregatePipeline,
}

/// The name and the arguments of the command within `FT.PROFILE`.
fn profiled_command(args: Args<'_>) -> Result<(&'static [u8], OwnedArgs), SearchError> {
    let arg = |at: usize| args.get(at).ok_or(ArgumentError::Syntax);
    let is_aggregation = is_keyword(arg(2)?, "AGGREGATE");
    if !is_aggregation && !is_keyword(arg(2)?, "SEARCH") {
        return Err(ArgumentError::MissingKeyword { keyword: "SEARCH or AGGREGATE" }.into());
    }
    let name = if is_aggregation { &b"ft.aggregate"[..] } else { b"ft.search" };
    let first = if is_keyword(arg(3)?, "LIMITED") { 5 } else { 4 };
    if !is_keyword(arg(first - 1)?, "QUERY") {
        return Err(OptionError::MissingProfileQuery.into());
    }
    let head = [arg(1)?, arg(first)?].into_iter().chain(PROFILE_MARKER);
    let parts: OwnedArgs = head.chain(args.iter().skip(first + 1)).collect();
    Ok((name, parts))
}

fn tag_memory(tag: &impl AsRef<[u8]>) -> usize {
    size_of::<Vec<u8>>() + ALLOCATION_OVERHEAD + tag.as_ref().len()
}

impl SearchCoordinator {
    /// Starts coordinating a request across these shards.
    pub fn start(
        shard: &Shard,
        kind: SearchKind,
        args: Args<'_>,
        protocol: Protocol,
        targets: SearchTargets,
        now: UnixMs,
    ) -> (Self, SearchStep) {
        let mut coordinator = Self {
            state: CommandState::CursorDelete,
            protocol,
            targets,
            requests: Vec::new(),
            started: now,
            timeout_start: now,
            timed_out: false,
            has_sent_last_round: false,
            is_abandoned: false,
            rounds: 0,
            hybrid: None,
            retained_bytes: 0,
            client_memory: MemoryCounter::default(),
        };
        let step = match coordinator.first_requests(shard, kind, args) {
            Ok(requests) => coordinator.send_round(requests),
            Err(error) => coordinator.reply_error(error),
        };
        (coordinator, step)
    }

    /// Parses the command, and returns the first shard requests.
    fn first_requests(
        &mut self,
        shard: &Shard,
        kind: SearchKind,
        args: Args<'_>,
    ) -> Result<Vec<(ShardAddress, ShardRequest)>, SearchError> {
        let arg = |at: usize| args.get(at).ok_or(ArgumentError::Syntax);
        match kind {
            SearchKind::Documents => self.start_search(shard, b"ft.search", args.from(1)),
            SearchKind::Rows => self.start_search(shard, b"ft.aggregate", args.from(1)),
            SearchKind::Hybrid => {
                self.hybrid = Some(Box::new(HybridSearch::parse(args, shard.catalog())?));
                self.next_hybrid_query(shard).unwrap_or_else(|| Ok(Vec::new()))
            }
            SearchKind::Profile => {
                let (name, parts) = profiled_command(args)?;
                self.start_search(shard, name, parts.as_args())
            }
            SearchKind::Info => {
                self.state = CommandState::Info(arg(1)?.to_vec(), IndexStats::default());
                Ok(self.broadcast(&ShardRequest::IndexStats(arg(1)?.to_vec())))
            }
            SearchKind::Tags => {
                let (index, field) = (arg(1)?.to_vec(), arg(2)?.to_vec());
                // Other nodes may know the index earlier, but permissions are checked here.
                shard.catalog().find(&index).ok_or(CatalogError::UnknownIndex)?;
                self.state = CommandState::Tags([index.clone(), field.clone()], Vec::new());
                Ok(self.broadcast(&ShardRequest::Tags { index, field, from: Vec::new() }))
            }
            SearchKind::Spelling => {
                let spelling = SpellCheck::parse(args, shard.catalog())?;
                let request = spelling.shard_request(b"");
                self.state = CommandState::Spelling(Box::new(spelling));
                Ok(self.broadcast(&request))
            }
            SearchKind::Labels(name) => {
                let mut search = Box::new(LabelSearch::new(name, args, &self.targets)?);
                let requests = search.next_round(self.targets.cores);
                self.state = CommandState::Labels(search);
                Ok(requests)
            }
            SearchKind::NextRows | SearchKind::DeleteCursor => {
                let id = parse_u64(arg(3)?).ok_or(OptionError::InvalidCursorId)?;
                let cores = u64::from(self.targets.cores);
                // A client's cursor ID is the ID on its shard times `cores`, plus that shard's
                // core.
                let to = ShardAddress::local((id % cores) as u16);
                let (index, cursor) = (arg(2)?.to_vec(), id / cores);
                let mut options = ArgReader::new(args, 4);
                let count = options.accept("COUNT").then(|| options.number("COUNT")).transpose()?;
                if let Some(argument) = options.next() {
                    return Err(ArgumentError::Unknown { argument: argument.to_vec() }.into());
                }
                if kind == SearchKind::NextRows {
                    self.state = CommandState::CursorRead(id);
                    Ok(vec![(to, ShardRequest::ReadCursor { index, cursor, count })])
                } else {
                    self.state = CommandState::CursorDelete;
                    Ok(vec![(to, ShardRequest::DeleteCursor { index, cursor })])
                }
            }
        }
    }

    /// Starts the next query (text or vector) of a hybrid search.
    fn next_hybrid_query(
        &mut self,
        shard: &Shard,
    ) -> Option<Result<Vec<(ShardAddress, ShardRequest)>, SearchError>> {
        let query_args = self.hybrid.as_mut()?.queries.pop()?;
        Some(self.start_search(shard, b"ft.search", query_args.as_args()))
    }

    fn start_search(
        &mut self,
        shard: &Shard,
        name: &[u8],
        rest: Args<'_>,
    ) -> Result<Vec<(ShardAddress, ShardRequest)>, SearchError> {
        let args: OwnedArgs = std::iter::once(name).chain(rest.iter()).collect();
        let shared = Arc::new(ParsedSearch::parse(args, shard.catalog())?);
        let parsed = Arc::clone(&shared.request);
        let needs_stats = self.targets.is_multi_shard() && parsed.needs_statistics();
        let stages = match &parsed.output {
            RequestOutput::Rows(rows) => &rows.stages[..],
            RequestOutput::Documents(_) => &[],
        };
        let search = SearchState {
            pipeline: AggregatePipeline::with_seed(
                stages,
                shard.search.memory.limit,
                self.started.0,
            ),
            request: parsed,
            clause_counts: ClauseCounts::default(),
            statistics: needs_stats.then(TermStats::default),
            awaiting_stats: Vec::new(),
            results: Vec::new(),
            results_bytes: 0,
            totals: Vec::new(),
        };
        let request = if needs_stats {
            ShardRequest::CountTerms(shared)
        } else {
            ShardRequest::Search(shared)
        };
        self.state = CommandState::Search(Box::new(search));
        self.has_sent_last_round = false;
        Ok(self.broadcast(&request))
    }

    /// Addresses the same request to all shards.
    fn broadcast(&self, request: &ShardRequest) -> Vec<(ShardAddress, ShardRequest)> {
        self.targets.shards.iter().map(|address| (*address, request.clone())).collect()
    }

    fn send_round(&mut self, requests: Vec<(ShardAddress, ShardRequest)>) -> SearchStep {
        self.rounds += 1;
        self.requests.clone_from(&requests);
        SearchStep::Send(requests)
    }

    /// Whether the search should yield to other clients before its next round.
    #[must_use]
    pub fn should_yield(&self) -> bool {
        self.rounds > ROUNDS_BEFORE_YIELD
    }

    /// Sets the client's memory counter, which a cursor is charged to.
    pub fn set_client_memory(&mut self, counter: &MemoryCounter) {
        self.client_memory.clone_from(counter);
    }

    /// The client's memory counter.
    #[must_use]
    pub fn client_memory(&self) -> &MemoryCounter {
        &self.client_memory
    }

    /// Whether its reply depends on the documents of all shards, and is wrong without some.
    #[must_use]
    pub fn reads_documents(&self) -> bool {
        use CommandState::{Labels, Search, Spelling, Tags};
        matches!(self.state, Search(_) | Tags(..) | Spelling(_) | Labels(_))
    }

    /// The keys that it has found by labels, if the client needs read access to them.
    pub fn exposed_keys(&self) -> Vec<&[u8]> {
        let CommandState::Labels(search) = &self.state else { return Vec::new() };
        search.exposed_keys().collect()
    }

    /// The `TIMEOUT` of the request, if it has one other than 0.
    #[must_use]
    pub fn own_timeout_ms(&self) -> Option<u64> {
        let CommandState::Search(search) = &self.state else { return None };
        Some(search.request.timeout_ms).filter(|ms| search.request.has_timeout && *ms > 0)
    }

    /// Gives the search up. It only ends the shards' tasks, and its reply is empty or an error.
    pub fn abandon(&mut self) {
        self.is_abandoned = true;
    }

    /// The approximate memory of the results so far, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.retained_bytes
            + match &self.state {
                CommandState::Search(search) => {
                    search.results_bytes + search.pipeline.memory_bytes()
                }
                CommandState::Labels(search) => search.memory_bytes,
                _ => 0,
            }
    }

    /// The error, if the pipeline has failed or the results exceed the memory limit.
    fn check_failure(&self, shard: &Shard) -> Option<ExecutionError> {
        match &self.state {
            CommandState::Search(search) if search.pipeline.error.is_some() => {
                search.pipeline.error.clone()
            }
            _ => (self.memory_bytes() > shard.search.memory.limit)
                .then_some(ExecutionError::OutOfMemory),
        }
    }

    /// Extends the timeout by the milliseconds that the search has waited for memory.
    pub fn extend_timeout(&mut self, ms: u64) {
        self.timeout_start.0 += ms;
    }

    /// Ends the search. Returns the requests that cancel its remaining tasks on this node's shards.
    /// `responses` are those of the last round.
    #[must_use]
    pub fn cancel(self, responses: &[ReceivedResponse<'_>]) -> Vec<(ShardAddress, ShardRequest)> {
        let CommandState::Search(search) = self.state else { return Vec::new() };
        let responded = responses.iter().filter_map(|responded| {
            match ShardResponse::read(responded.response) {
                ShardResponse::Data(mut wire) | ShardResponse::Partial(mut wire) => {
                    Some((responded.shard, wire.number()?))
                }
                ShardResponse::Error(_) | ShardResponse::Retry => None,
            }
        });
        let requests =
            self.requests.iter().filter_map(|(to, request)| Some((*to, request.continued_task()?)));
        let mut tasks: Vec<_> = responded.chain(requests).chain(search.awaiting_stats).collect();
        tasks.retain(|(address, task_id)| address.is_local() && *task_id > 0);
        tasks.compact_sort_by_key(|(address, task_id)| (address.core, *task_id));
        tasks.dedup();
        tasks
            .into_iter()
            .map(|(address, task_id)| (address, ShardRequest::Cancel(task_id)))
            .collect()
    }

    /// Records the microseconds that the search has taken so far, which `FT.HYBRID` reports.
    pub fn set_duration(&mut self, us: u64) {
        if let Some(hybrid) = &mut self.hybrid {
            hybrid.took_us = us;
        }
    }

    fn reply(&self, write: impl FnOnce(&mut Reply<'_>)) -> SearchStep {
        let mut out = Vec::new();
        write(&mut Reply::new(&mut out, self.protocol));
        SearchStep::Reply(out)
    }

    fn reply_error(&self, error: impl Into<SearchError>) -> SearchStep {
        self.reply(|reply| error.into().write(reply))
    }

    /// Handles the responses of the last round. `shard` belongs to the client's core.
    pub fn handle_responses(
        &mut self,
        shard: &mut Shard,
        responses: &[ReceivedResponse<'_>],
        now: UnixMs,
    ) -> SearchStep {
        let (mut next, requests) = (Vec::new(), std::mem::take(&mut self.requests));
        let mut is_building = false;
        for ReceivedResponse { request: at, shard: from, response } in responses.iter().copied() {
            match ShardResponse::read(response) {
                ShardResponse::Error(error) if requests[at].1.is_unknown_to_peer(&error) => {}
                ShardResponse::Error(error) => return self.reply_error(error),
                ShardResponse::Retry => {
                    is_building = true;
                    next.push((from, requests[at].1.clone()));
                }
                ShardResponse::Partial(mut wire) => {
                    if let CommandState::Search(search) = &mut self.state {
                        next.extend(search.merge_partial(from, &mut wire));
                    }
                }
                ShardResponse::Data(mut wire) => match &mut self.state {
                    CommandState::Search(search) => {
                        if let Some(task_id) = search.merge_response(from, &mut wire) {
                            next.push((from, ShardRequest::NextSlice(task_id)));
                        }
                    }
                    CommandState::Info(_, stats) => stats.add(&mut wire),
                    CommandState::Tags([index, field], tags) => {
                        let rest = wire.text().unwrap_or_default();
                        let list = wire.list(|wire| wire.text().map(<[u8]>::to_vec));
                        self.retained_bytes += list.iter().flatten().map(tag_memory).sum::<usize>();
                        tags.extend(list.unwrap_or_default());
                        if !rest.is_empty() {
                            let (index, field) = (index.clone(), field.clone());
                            let request = ShardRequest::Tags { index, field, from: rest.to_vec() };
                            next.push((from, request));
                        }
                    }
                    CommandState::Spelling(spelling) => {
                        if let Some(rest) = spelling.merge_response(&mut wire) {
                            next.push((from, spelling.shard_request(rest)));
                        }
                    }
                    CommandState::Labels(search) => search.merge_response(from, &mut wire),
                    CommandState::CursorRead(cursor) => {
                        let cursor = *cursor;
                        return self.reply(|reply| write_cursor_rows(cursor, wire, reply));
                    }
                    CommandState::CursorDelete => return self.reply(|reply| reply.ok()),
                },
            }
        }
        self.next_step(shard, next, is_building, now)
    }

    /// Decides what follows a round. `next` continues the shards that are not finished.
    fn next_step(
        &mut self,
        shard: &mut Shard,
        mut next: Vec<(ShardAddress, ShardRequest)>,
        is_building: bool,
        now: UnixMs,
    ) -> SearchStep {
        if self.is_abandoned {
            let last = match &mut self.state {
                CommandState::Search(search) => search.last_requests(&next),
                _ => Vec::new(),
            };
            return if last.is_empty() {
                SearchStep::Reply(Vec::new())
            } else {
                self.send_round(last)
            };
        }
        if let Some(error) = self.check_failure(shard) {
            return self.reply_error(error);
        }
        if let Some(step) = self.check_timeout(&mut next, is_building, now) {
            return step;
        }
        if !next.is_empty() {
            return self.send_round(next);
        }
        if let CommandState::Search(search) = &mut self.state
            && let Some(requests) = search.resume_requests()
        {
            return self.send_round(requests);
        }
        if let CommandState::Labels(search) = &mut self.state {
            next = search.next_round(self.targets.cores);
        }
        if !next.is_empty() {
            return self.send_round(next);
        }
        self.finish(shard, now)
    }

    /// On timeout, requests the final results of the unfinished shards, or fails the search.
    fn check_timeout(
        &mut self,
        next: &mut Vec<(ShardAddress, ShardRequest)>,
        is_building: bool,
        now: UnixMs,
    ) -> Option<SearchStep> {
        let CommandState::Search(search) = &mut self.state else { return None };
        let SearchRequest { timeout_ms, has_timeout, fails_on_timeout, .. } = *search.request;
        if is_building && !has_timeout {
            self.timeout_start = now;
        }
        let is_expired = timeout_ms > 0 && now.0.saturating_sub(self.timeout_start.0) > timeout_ms;
        if next.is_empty() || self.has_sent_last_round || !is_expired {
            return None;
        }
        if fails_on_timeout {
            return Some(self.reply_error(ExecutionError::TimedOut));
        }
        (self.timed_out, self.has_sent_last_round) = (true, true);
        *next = search.last_requests(next);
        None
    }

    /// Finishes the search after all shards have sent their last response.
    fn finish(&mut self, shard: &mut Shard, now: UnixMs) -> SearchStep {
        if let (Some(hybrid), CommandState::Search(search)) = (&mut self.hybrid, &mut self.state) {
            search.drop_duplicates();
            search.keep_top();
            self.retained_bytes += std::mem::take(&mut search.results_bytes);
            hybrid.results.push(std::mem::take(&mut search.results));
            hybrid.timed_out.push(std::mem::take(&mut self.timed_out));
            match self.next_hybrid_query(shard) {
                Some(Ok(requests)) => return self.send_round(requests),
                Some(Err(error)) => return self.reply_error(error),
                None => {}
            }
        }
        if let Some(hybrid) = self.hybrid.take() {
            return self.reply(|reply| hybrid.write(shard.search.memory.limit, reply));
        }
        let SearchTargets { own_core, cores, .. } = self.targets;
        let state = std::mem::replace(&mut self.state, CommandState::CursorDelete);
        match state {
            CommandState::Search(search) => {
                let took_ms = now.0.saturating_sub(self.started.0);
                let mut search = search;
                if self.targets.has_remote_nodes() {
                    search.drop_duplicates();
                }
                let index = search.request.definition.id;
                let mut open_cursor = |rows: Vec<ResultRow>, cursor: (usize, u64)| {
                    let client = &self.client_memory;
                    let number = shard.open_cursor(index, rows, cursor, self.timed_out, client)?;
                    Ok(number * u64::from(cores) + u64::from(own_core))
                };
                let mut out = Vec::new();
                let reply = &mut Reply::new(&mut out, self.protocol);
                match search.write(&mut open_cursor, took_ms, self.timed_out, reply) {
                    Ok(()) => SearchStep::Reply(out),
                    Err(error) => self.reply_error(error),
                }
            }
            CommandState::Info(name, stats) => match shard.catalog().find(&name) {
                Some(definition) => {
                    self.reply(|reply| super::info::write_info(definition, &stats, reply))
                }
                None => self.reply_error(CatalogError::UnknownIndex),
            },
            CommandState::Tags(_, mut tags) => {
                tags.sort_unstable();
                tags.dedup();
                self.reply(|reply| {
                    reply.set(tags.len());
                    tags.iter().for_each(|tag| reply.bulk(tag));
                })
            }
            CommandState::Spelling(spelling) => {
                self.reply(|reply| spelling.write(shard.catalog(), reply))
            }
            CommandState::Labels(mut search) => {
                let reply = search.write_slice(self.protocol);
                self.state = CommandState::Labels(search);
                reply.map_or_else(|| self.send_round(Vec::new()), SearchStep::Reply)
            }
            CommandState::CursorRead(_) | CommandState::CursorDelete => {
                self.reply(|reply| reply.ok())
            }
        }
    }
}

impl SearchState {
    /// Merges a shard's response. Returns the ID of its task if that has more.
    fn merge_response(&mut self, from: ShardAddress, wire: &mut WireReader<'_>) -> Option<u64> {
        let ResultSlice { continuation_id: task_id, total, results, term_stats, clause_counts } =
            ResultSlice::read(wire.0).unwrap_or_default();
        if let Some(statistics) = &mut self.statistics {
            let Some(term_stats) = term_stats else { return Some(task_id) };
            statistics.add(term_stats);
            self.awaiting_stats.push((from, task_id));
            return None;
        }
        self.set_total(from, total);
        clause_counts.inspect(|counts| self.clause_counts.add(counts));
        // A normalized score is only known at the end.
        let is_normalized = self.request.with_scores && self.request.scorer == ScorerKind::Bm25Norm;
        if self.request.is_streaming() && !is_normalized {
            results.into_iter().for_each(|document| self.pipeline.push(document.fields));
        } else {
            self.results_bytes += results.iter().map(FoundDocument::memory_bytes).sum::<usize>();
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
    fn merge_partial(
        &mut self,
        from: ShardAddress,
        wire: &mut WireReader<'_>,
    ) -> Option<(ShardAddress, ShardRequest)> {
        let [task_id, total] = [(); 2].map(|()| wire.number().unwrap_or(0));
        self.set_total(from, total);
        self.pipeline.merge_partial(wire);
        (task_id > 0).then_some((from, ShardRequest::NextSlice(task_id)))
    }

    /// Records how many matches a shard has found so far.
    fn set_total(&mut self, from: ShardAddress, total: u64) {
        match self.totals.iter_mut().find(|(shard, _)| *shard == from) {
            Some((_, known)) => *known = total.max(*known),
            None => self.totals.push((from, total)),
        }
    }

    /// The requests that end all tasks early, in place of those in `next`.
    fn last_requests(
        &mut self,
        next: &[(ShardAddress, ShardRequest)],
    ) -> Vec<(ShardAddress, ShardRequest)> {
        self.statistics = None;
        let running =
            next.iter().filter_map(|(to, request)| Some((*to, request.continued_task()?)));
        let tasks = running.chain(self.awaiting_stats.drain(..));
        tasks.map(|(to, task_id)| (to, ShardRequest::FinishEarly(task_id))).collect()
    }

    /// Runs the rest of an aggregation, and returns its rows.
    fn finish_rows(
        &mut self,
        options: &AggregateOptions,
    ) -> Result<Vec<ResultRow>, ExecutionError> {
        for FoundDocument { mut fields, rank, .. } in std::mem::take(&mut self.results) {
            if self.request.with_scores {
                fields.set(SCORE_PROPERTY, RowValue::Number(rank.score));
            }
            self.pipeline.push(fields);
        }
        self.pipeline.finish();
        self.pipeline.error.take().map_or(Ok(()), Err)?;
        let mut rows = std::mem::take(&mut self.pipeline.rows);
        rows.truncate(options.rows_max);
        rows.iter_mut().for_each(|row| options.arrange(row));
        Ok(rows)
    }

    /// Ends the collection of term statistics, if there is one. Returns the requests that resume
    /// the tasks with their sum.
    fn resume_requests(&mut self) -> Option<Vec<(ShardAddress, ShardRequest)>> {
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

    /// Writes the reply, or returns the error that replaces it.
    fn write(
        mut self,
        open_cursor: OpenCursor<'_>,
        took_ms: u64,
        timed_out: bool,
        reply: &mut Reply<'_>,
    ) -> Result<(), ExecutionError> {
        self.keep_top();
        let is_map = reply.protocol == Protocol::Resp3;
        if self.request.is_profiled && !is_map {
            reply.array(2);
        }
        let mut total = self.totals.iter().map(|(_, total)| total).sum();
        if self.request.query.knn.is_some() {
            total = self.results.len() as u64;
        }
        if self.request.scorer == ScorerKind::Bm25Norm {
            let best = self.results.iter().map(|found| found.rank.score).fold(0.0, f64::max);
            self.results
                .iter_mut()
                .for_each(|found| found.rank.score /= best.max(f64::MIN_POSITIVE));
        }
        let mut meta = ReplyMeta { total, timed_out, is_profiled: self.request.is_profiled };
        match &Arc::clone(&self.request).output {
            RequestOutput::Documents(options) => {
                let order = self.request.order();
                self.results.sort_by(|one, other| one.compare(other, order));
                let start = options.offset.min(self.results.len());
                let end = (start + options.count).min(self.results.len());
                let found = &self.results[start..end];
                write_search_results(found, meta, &self.request, options, reply);
            }
            RequestOutput::Rows(aggregation) => {
                // Where the reply has no room for a warning, a wrong count would look right.
                if timed_out && !is_map && !meta.is_profiled && aggregation.summarizes_matches() {
                    return Err(ExecutionError::TimedOut);
                }
                let mut rows = self.finish_rows(aggregation)?;
                meta.total = self.pipeline.total;
                match aggregation.cursor {
                    None => write_rows(&rows, meta, reply),
                    Some((count, idle_ms)) => {
                        // With a cursor, a RESP3 reply has no room for the profile.
                        meta.is_profiled &= !is_map;
                        let rest = rows.split_off(count.min(rows.len()));
                        let cursor =
                            if rest.is_empty() { 0 } else { open_cursor(rest, (count, idle_ms))? };
                        write_cursor(&rows, meta, cursor, reply);
                    }
                }
            }
        }
        if meta.is_profiled {
            if is_map {
                reply.bulk(b"profile");
            }
            let counts = self.clause_counts.complete(self.totals.len());
            write_profile(&self.request, ReplyMeta { total, ..meta }, counts, took_ms, reply);
        }
        Ok(())
    }
}

/// Writes the reply of `FT.CURSOR READ` from the response of the cursor's shard.
fn write_cursor_rows(cursor: u64, mut wire: WireReader<'_>, reply: &mut Reply<'_>) {
    let cursor = if wire.byte() == Some(1) { cursor } else { 0 };
    let rows = wire.list(ResultRow::read).unwrap_or_default();
    let (total, timed_out) = (rows.len() as u64, wire.byte() == Some(1));
    write_cursor(&rows, ReplyMeta { total, timed_out, ..ReplyMeta::default() }, cursor, reply);
}
