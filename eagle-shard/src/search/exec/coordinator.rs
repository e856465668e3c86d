//! The search coordinator. It runs on the client's core, sends requests to all shards, and merges
//! their responses.
//!
//! ```text
//!  FT.SEARCH ─▶ collect term statistics      ─▶ all shards    (only if scoring needs them)
//!            ─▶ rank the matches             ─▶ all shards ─┬▶ merge, cut the page
//!                    ▲                                      │
//!                    └──── shards that have more ◀──────────┘
//!            ─▶ fetch the page's documents   ─▶ their shards ─▶ reply
//! ```
//!
//! A timeout ends the ranking with partial results or fails the search, depending on
//! `ON_TIMEOUT`. The default timeout does not run while an index is being built.
//!
//! The coordinator does no I/O: its owner delivers the requests and responses ([`SearchStep`]). For
//! a single shard, `search_single_shard` does that.
//!
//! A *core* is a thread that owns one shard. A *round* is one set of requests with their responses.
//! A *task* is a shard's part of a search, and each response has one *slice*, the result of a
//! bounded step of it.

use std::sync::Arc;

use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_u64};

use super::{
    encoding::WireReader,
    fetch::{FetchedDocuments, rows::RowFetch},
    hybrid::HybridSearch,
    label_search::LabelSearch,
    participants::{ReceivedResponse, SearchTargets, ShardAddress},
    replies::{ReplyMeta, write_cursor},
    search_state::SearchState,
    shard_request::{ParsedSearch, SearchRound, ShardRequest},
    shard_response::{IndexStats, ShardResponse},
    spellcheck::SpellCheck,
};
use crate::{
    call::{UnixMs, is_keyword},
    compact_sort::CompactSort,
    memory::reservation::MemoryCounter,
    search::{
        aggregate::{
            cursor::{CursorContents, ReferenceSlot},
            pipeline::{ALLOCATION_OVERHEAD, ResultRow},
        },
        error::{ArgumentError, CatalogError, ExecutionError, OptionError, SearchError},
        query::{
            arguments::ArgReader,
            request::{PROFILE_MARKER, SearchRequest},
        },
    },
    shard::Shard,
    spec::SearchKind,
};

/// After this many rounds of requests to the shards, a search yields to other clients between
/// rounds.
const ROUNDS_BEFORE_YIELD: usize = 3;
/// How often a search is repeated because documents of its page were gone by the fetch.
const REPEATS_MAX: usize = 3;

/// The next action of a search.
#[derive(Debug)]
pub enum SearchStep {
    /// Send these requests to these shards. Without any, it only yields to other clients.
    Send(SearchRound),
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
    requests: SearchRound,
    started: UnixMs,
    /// The time from which the timeout counts.
    timeout_start: UnixMs,
    /// The search timed out before it was complete.
    timed_out: bool,
    /// The requests that end the ranking early were sent.
    has_sent_last_round: bool,
    /// Its results are not wanted.
    is_abandoned: bool,
    /// The same, but it still waits for its index to be built.
    is_outdated: bool,
    /// In the last round, a shard has worked on its indexes instead of the search.
    is_building: bool,
    rounds: usize,
    /// How often the search was repeated to fill its page.
    repeats: usize,
    fetched: FetchedDocuments,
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
    Info(Vec<u8>, Box<IndexStats>),
    /// The index and field names of `FT.TAGVALS`, and the tags so far.
    Tags([Vec<u8>; 2], Vec<Vec<u8>>),
    Spelling(Box<SpellCheck>),
    Labels(Box<LabelSearch>),
    /// The ID of the cursor, while its shard is asked for it.
    CursorRead(u64, ReferenceSlot),
    /// The same, while its rows are fetched.
    CursorFetch(u64, Box<RowFetch>),
    CursorDelete,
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
            is_outdated: false,
            is_building: false,
            rounds: 0,
            repeats: 0,
            fetched: FetchedDocuments::default(),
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
    ) -> Result<SearchRound, SearchError> {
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
                self.state = CommandState::Info(arg(1)?.to_vec(), Box::default());
                Ok(self.targets.broadcast(&ShardRequest::IndexStats(arg(1)?.to_vec())))
            }
            SearchKind::Tags => {
                let (index, field) = (arg(1)?.to_vec(), arg(2)?.to_vec());
                // Other nodes may know the index earlier, but permissions are checked here.
                shard.catalog().find(&index).ok_or(CatalogError::UnknownIndex)?;
                self.state = CommandState::Tags([index.clone(), field.clone()], Vec::new());
                Ok(self.targets.broadcast(&ShardRequest::Tags { index, field, from: Vec::new() }))
            }
            SearchKind::Spelling => {
                let spelling = SpellCheck::parse(args, shard.catalog())?;
                let request = spelling.shard_request(b"");
                self.state = CommandState::Spelling(Box::new(spelling));
                Ok(self.targets.broadcast(&request))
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
                    let slot = ReferenceSlot::default();
                    self.state = CommandState::CursorRead(id, Arc::clone(&slot));
                    Ok(vec![(to, ShardRequest::ReadCursor { index, cursor, count, slot })])
                } else {
                    self.state = CommandState::CursorDelete;
                    Ok(vec![(to, ShardRequest::DeleteCursor { index, cursor })])
                }
            }
        }
    }

    /// Starts the next query (text or vector) of a hybrid search.
    fn next_hybrid_query(&mut self, shard: &Shard) -> Option<Result<SearchRound, SearchError>> {
        let query_args = self.hybrid.as_mut()?.queries.pop()?;
        Some(self.start_search(shard, b"ft.search", query_args.as_args()))
    }

    fn start_search(
        &mut self,
        shard: &Shard,
        name: &[u8],
        rest: Args<'_>,
    ) -> Result<SearchRound, SearchError> {
        self.start_ranking(shard, std::iter::once(name).chain(rest.iter()).collect(), 0)
    }

    /// Starts an attempt of a search, which ranks `spare` results beyond its page.
    fn start_ranking(
        &mut self,
        shard: &Shard,
        command: OwnedArgs,
        spare: usize,
    ) -> Result<SearchRound, SearchError> {
        let search = ParsedSearch::parse(command, shard.catalog())?;
        let (search, requests) =
            SearchState::start(search, spare, shard, &self.targets, self.started.0);
        self.state = CommandState::Search(search);
        self.has_sent_last_round = false;
        Ok(requests)
    }

    fn send_round(&mut self, requests: SearchRound) -> SearchStep {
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

    /// Whether its last round depends on the documents of all shards, and is wrong without some.
    #[must_use]
    pub fn reads_documents(&self) -> bool {
        use CommandState::{CursorFetch, Labels, Search, Spelling, Tags};
        matches!(self.state, Search(_) | Tags(..) | Spelling(_) | Labels(_) | CursorFetch(..))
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

    /// The same as soon as its index is built, so that a repeat need not wait for that. If it times
    /// out first, it replies as usual.
    pub fn abandon_once_built(&mut self) {
        self.is_outdated = true;
    }

    /// Whether it has been given up.
    #[must_use]
    pub fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    /// Whether a shard has worked on its indexes instead of the search in the last round.
    #[must_use]
    pub fn is_building(&self) -> bool {
        self.is_building
    }

    /// The approximate memory of the results so far, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.retained_bytes
            + self.fetched.bytes
            + match &self.state {
                CommandState::Search(search) => search.memory_bytes(),
                CommandState::CursorFetch(_, rows) => rows.memory_bytes(),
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
    pub fn cancel(self, responses: &[ReceivedResponse<'_>]) -> SearchRound {
        let CommandState::Search(search) = self.state else { return Vec::new() };
        let responded = responses.iter().filter_map(|responded| {
            match ShardResponse::read(responded.response) {
                ShardResponse::Data(mut wire) | ShardResponse::Partial(mut wire) => {
                    Some((responded.shard, wire.number()?))
                }
                ShardResponse::Error(_) | ShardResponse::Retry | ShardResponse::Documents(_) => {
                    None
                }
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
        self.is_building = false;
        for ReceivedResponse { request: at, shard: from, response } in responses.iter().copied() {
            match ShardResponse::read(response) {
                ShardResponse::Error(error) if requests[at].1.is_unknown_to_peer(&error) => {}
                // The write that has outdated it may have dropped its task.
                ShardResponse::Error(_) if self.is_outdated => self.is_abandoned = true,
                ShardResponse::Error(error) => return self.reply_error(error),
                ShardResponse::Retry => {
                    self.is_building = true;
                    next.push((from, requests[at].1.clone()));
                }
                ShardResponse::Partial(mut wire) => {
                    if let CommandState::Search(search) = &mut self.state {
                        next.extend(search.merge_partial(from, &mut wire));
                    }
                }
                ShardResponse::Documents(wire) => {
                    if let ShardRequest::Fetch(request) = &requests[at].1 {
                        let rest = self.fetched.merge_response(request, wire);
                        next.extend(rest.map(|rest| (from, ShardRequest::Fetch(rest))));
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
                    CommandState::CursorRead(cursor, slot) => {
                        let (cursor, slot) = (*cursor, Arc::clone(slot));
                        return self.read_cursor(shard, (cursor, &slot), wire, now);
                    }
                    CommandState::CursorFetch(..) => {}
                    CommandState::CursorDelete => return self.reply(|reply| reply.ok()),
                },
            }
        }
        self.next_step(shard, next, now)
    }

    /// Handles the response of a cursor's shard: replies with its rows, or starts to fetch them.
    fn read_cursor(
        &mut self,
        shard: &mut Shard,
        (cursor, slot): (u64, &ReferenceSlot),
        mut wire: WireReader<'_>,
        now: UnixMs,
    ) -> SearchStep {
        let (has_more, rows) = (wire.byte() == Some(1), wire.list(ResultRow::read));
        self.timed_out = wire.byte() == Some(1);
        let Some((references, count)) = slot.get().cloned() else {
            return self.reply_rows(&rows.unwrap_or_default(), has_more.then_some(cursor));
        };
        let search = match ParsedSearch::parse(references.command.clone(), shard.catalog()) {
            Ok(search) => Arc::new(search),
            Err(error) => return self.reply_error(error),
        };
        let rows = RowFetch::new(search, references, count, shard.search.memory.limit);
        self.state = CommandState::CursorFetch(cursor, Box::new(rows));
        self.next_step(shard, Vec::new(), now)
    }

    /// The reply of `FT.CURSOR READ`, with the cursor if that has more rows.
    fn reply_rows(&self, rows: &[ResultRow], cursor: Option<u64>) -> SearchStep {
        let meta = ReplyMeta { total: rows.len() as u64, timed_out: self.timed_out };
        self.reply(|reply| write_cursor(rows, meta, cursor.unwrap_or(0), reply))
    }

    /// Decides what follows a round. `next` continues the shards that are not finished.
    fn next_step(&mut self, shard: &mut Shard, mut next: SearchRound, now: UnixMs) -> SearchStep {
        self.is_abandoned |= self.is_outdated && !self.is_building && !self.timed_out;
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
        if let Some(step) = self.check_timeout(&mut next, now) {
            return step;
        }
        if !next.is_empty() {
            return self.send_round(next);
        }
        match self.next_phase(shard, now) {
            Ok(requests) if requests.is_empty() => self.finish(shard, now),
            Ok(requests) => self.send_round(requests),
            Err(error) => self.reply_error(error),
        }
    }

    /// The requests that follow once no shard has more. Without any, the results are complete.
    fn next_phase(&mut self, shard: &Shard, now: UnixMs) -> Result<SearchRound, SearchError> {
        let fetched = std::mem::take(&mut self.fetched);
        let search = match &mut self.state {
            CommandState::Search(search) => search,
            CommandState::CursorFetch(_, rows) => return Ok(rows.advance(fetched, &self.targets)?),
            CommandState::Labels(search) => return Ok(search.next_round(self.targets.cores)),
            CommandState::Spelling(spelling) => {
                let request = spelling.next_group();
                return Ok(request.map_or_else(Vec::new, |it| self.targets.broadcast(&it)));
            }
            _ => return Ok(Vec::new()),
        };
        if let Some(requests) = search.resume_requests() {
            return Ok(requests);
        }
        let requests = search.fetch(fetched, (shard, &self.targets), self.hybrid.is_some())?;
        if requests.is_empty()
            && !self.timed_out
            && self.repeats < REPEATS_MAX
            && let Some(spare) = search.spare_for_repeat()
        {
            let command = search.search.command.clone();
            (self.repeats, self.timeout_start) = (self.repeats + 1, now);
            return self.start_ranking(shard, command, spare);
        }
        Ok(requests)
    }

    /// On timeout, requests the final results of the unfinished shards, or fails the search.
    fn check_timeout(&mut self, next: &mut SearchRound, now: UnixMs) -> Option<SearchStep> {
        let CommandState::Search(search) = &mut self.state else { return None };
        let SearchRequest { timeout_ms, has_timeout, fails_on_timeout, .. } = *search.request;
        if self.is_building && !has_timeout {
            self.timeout_start = now;
        }
        let is_expired = timeout_ms > 0 && now.0.saturating_sub(self.timeout_start.0) > timeout_ms;
        if self.has_sent_last_round || !is_expired || !search.is_ranking(next) {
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
            self.retained_bytes += search.memory_bytes();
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
                let index = search.request.definition.id;
                let mut open_cursor = |rows: CursorContents, cursor: (usize, u64)| {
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
            CommandState::CursorFetch(cursor, mut rows) => {
                self.reply_rows(&rows.take_rows(), rows.has_more().then_some(cursor))
            }
            CommandState::CursorRead(..) | CommandState::CursorDelete => {
                self.reply(|reply| reply.ok())
            }
        }
    }
}
