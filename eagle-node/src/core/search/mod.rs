//! Searches across all shards. The client's core queries the shards and merges their responses
//! ([`eagle_shard::search::SearchCoordinator`]).
//!
//! ```text
//!  FT.SEARCH ─▶ request to each shard ──▶ all have responded ┬▶ reply
//!                  │ ▲   in a cluster also to each primary   │
//!                  │ └────────────── the next round ◀────────┘
//!                  ▼
//!   other nodes: a job ─▶ the cluster thread ─▶ #search there, as from a client ─▶ all its shards
//! ```
//!
//! A search locks nothing, but writes to its data wait for it ([`isolation`]). Each shard starts
//! once no transaction holds its keys. A long search runs in several rounds, and the cores serve
//! other clients in between. In a cluster, it is repeated if keys move meanwhile ([`consistency`]).
//!
//! A search in progress is a *fan-out*, a command that awaits other cores. `index` identifies that,
//! not a search index, and `parts` are the responses to it. The *catalog* holds the index
//! definitions. *Credit* limits the requests in flight to another core.

pub(super) mod consistency;
pub(super) mod drop_index;
mod isolation;
mod memory;
mod remote;
#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    call::DbId,
    command::SHARD_SEARCH,
    compact_sort::CompactSort,
    memory::reservation::MemoryCounter,
    search::{
        ReceivedResponse, SEARCH_OUT_OF_MEMORY, SearchCoordinator, SearchRound, SearchStep,
        SearchTargets, ShardAddress, ShardRequest,
    },
    spec::{CommandRoute, DatabaseAccess, SearchKind},
};

use self::{
    consistency::{ConsistencyCheck, SearchAttempts},
    isolation::SearchIsolation,
    memory::{SearchAdmission, SearchReservation},
    remote::{CoreSelector, decode_shard_responses, encode_shard_responses, node_states},
};
use super::cluster::slot_migration::is_flush;
use crate::{
    core::{
        Core,
        blocked::table::WakeOn,
        connection::Session,
        dispatch::context::DispatchFlow,
        jobs::{BackgroundJob, JobTask, NodeRequests},
        rpc::merge::{encode_error, reply_bulk},
        search::remote::NodeState,
        transaction::fan_out::{FanOut, FanOutFailure, FanOutKind},
    },
    engine::request::{
        PeerRequest, RequestContext, RequestId, RequestKind, RequestMeta, RequestScope, SearchPart,
    },
    origin::{CoreId, NO_CLIENT, TurnTime},
    table,
    topology::NodeId,
};

const USERS_UNCONFIRMED: &str = "CLUSTERDOWN This node has not caught up with the shared users";

/// The timeout for another node's response, in milliseconds.
const NODE_TIMEOUT_MS: u64 = 5_000;

/// How long the other shards' parts of a round may take together, in nanoseconds, if the client's
/// thread is to run them ([`crate::core::lending`]). Waking their threads would take as long.
const SHORT_PARTS_NS_MAX: u64 = 200_000;

const UNREADABLE_MATCH: &str = "NOPERM TSDB: current user doesn't have read permission to one or \
    more keys that match the specified filter";

/// The state of a search in progress.
#[derive(Debug, Default)]
pub(crate) struct SearchFanOut {
    /// `None` if another node coordinates the search, and gets the shards' responses unmerged.
    coordinator: Option<SearchCoordinator>,
    /// The shards that the last round's requests went to.
    targets: Vec<ShardAddress>,
    /// Their responses, until the next round begins.
    parts: Vec<Vec<u8>>,
    /// The cluster's other primaries, indexed by [`ShardAddress::node`], starting at 1.
    other_primaries: Vec<NodeId>,
    /// Their responses in the last round.
    responses: Arc<OnceLock<Vec<Vec<u8>>>>,
    /// It is nested in an `EXEC` or a script, which holds its locks.
    is_nested: bool,
    /// When it started, in monotonic microseconds.
    start_us: u64,
    /// The memory reserved for the search coordinator.
    memory: Option<SearchReservation>,
    /// The next requests, while it waits for memory or for writers.
    deferred: Option<SearchRound>,
    /// In a cluster, the check that this attempt is complete.
    check: Option<ConsistencyCheck>,
    /// What keeps writes from coming between its steps, if all its shards are on this node.
    isolation: Option<SearchIsolation>,
    /// While it waits for its next attempt: the attempts so far, and the client's memory counter.
    retry: Option<(SearchAttempts, MemoryCounter)>,
}

impl SearchFanOut {
    /// Starts an attempt of a search. Returns its first requests, or the reply.
    fn start(
        core: &Core,
        (kind, context): (SearchKind, &RequestContext<'_>),
        (client, is_nested): (&MemoryCounter, bool),
        attempts: Option<SearchAttempts>,
    ) -> Result<(Box<Self>, SearchRound), Vec<u8>> {
        let ((shards, other_primaries), now) = (core.search_targets(), context.now);
        let includes_own = shards.iter().any(|shard| shard.is_local());
        let all_can_fetch =
            core.cluster().is_none() || core.shared.features.version().allows_document_fetch();
        let (cores, own_core, db) = (core.cores, core.id.0, context.meta.db);
        let targets = SearchTargets { shards, cores, own_core, db, all_can_fetch };
        let protocol = context.meta.protocol;
        let (mut coordinator, step) = SearchCoordinator::start(
            &core.engine.shard,
            kind,
            context.args,
            protocol,
            targets,
            now.unix,
        );
        let requests = match step {
            SearchStep::Send(requests) => requests,
            SearchStep::Reply(reply) => return Err(reply),
        };
        coordinator.set_client_memory(client);
        let attempts = attempts.unwrap_or(SearchAttempts::new(coordinator.own_timeout_ms(), now));
        let is_checked =
            (coordinator.reads_documents() || kind == SearchKind::NextRows) && !is_nested;
        let is_isolated = !is_nested && other_primaries.is_empty();
        let search = Self {
            isolation: is_isolated
                .then(|| SearchIsolation::start(core, kind, context.args))
                .flatten(),
            check: is_checked
                .then(|| ConsistencyCheck::start(core, includes_own, attempts, now))
                .flatten(),
            coordinator: Some(coordinator),
            other_primaries,
            memory: Some(SearchReservation::new(
                &core.shared.command_memory,
                client,
                !is_nested,
                now,
            )),
            is_nested,
            start_us: now.mono_us,
            ..Self::default()
        };
        Ok((Box::new(search), requests))
    }

    /// Passes the responses of a round to the coordinator, if this node has it.
    fn handle_round(&mut self, core: &mut Core, index: u32, now: TurnTime) -> SearchStep {
        let parts = &self.parts;
        let Some(coordinator) = &mut self.coordinator else {
            core.update_cluster_view(now);
            let state = NodeState::of(core);
            return SearchStep::Reply(encode_shard_responses(&self.targets, parts, state));
        };
        let has_read = !self.targets.is_empty() && coordinator.reads_documents();
        if let Some(check) = self.check.as_mut().filter(|_| has_read) {
            check.check_round(core, node_states(&self.targets, parts, &self.other_primaries), now);
            if check.conflict.is_some() {
                coordinator.abandon();
            }
        }
        if let Some(isolation) = self.isolation.as_mut().filter(|_| has_read) {
            let args = core.ongoing.fan_outs[index as usize].args.as_args();
            isolation.check_round(core, args, self.targets.len());
            if isolation.has_conflict {
                coordinator.abandon_once_built();
            }
        }
        let responses = decode_shard_responses(&self.targets, parts);
        coordinator.set_duration(now.mono_us.saturating_sub(self.start_us));
        let step = coordinator.handle_responses(&mut core.engine.shard, &responses, now.unix);
        let is_indexing = coordinator.is_building();
        if self.isolation.as_mut().is_some_and(|it| it.has_waited_too_long(is_indexing, now)) {
            self.admit_writers(core, now);
        }
        step
    }

    /// Lets the writes run that wait for it.
    fn admit_writers(&mut self, core: &mut Core, now: TurnTime) {
        self.isolation.iter_mut().for_each(|isolation| isolation.give_way(core, now));
    }

    /// Ends an attempt with its reply, unless it had a conflict and is repeated.
    fn end_attempt(mut self, core: &mut Core, index: u32, reply: Vec<u8>, now: TurnTime) {
        let abandoned = self.coordinator.as_ref().filter(|coordinator| coordinator.is_abandoned());
        if let Some(coordinator) = abandoned
            && let Some(isolation) = self.isolation.take_if(|isolation| isolation.has_conflict)
        {
            core.metrics.stats.search_repeats += 1;
            // If it lost its overdraft, it would have to admit writers again.
            let (client, memory) = (coordinator.client_memory().clone(), self.memory.take());
            core.cancel_shard_searches(self, now);
            let earlier = Self { memory, isolation: Some(isolation), ..Self::default() };
            return earlier.repeat(core, index, (None, client), now);
        }
        self.admit_writers(core, now);
        let FanOut { conn, meta, ref args, .. } = core.ongoing.fan_outs[index as usize];
        let session = core.sessions.get(conn);
        if let (Some(session), Some(coordinator)) = (session, &self.coordinator)
            && session.access.is_restricted
            && let keys @ [_, ..] = &coordinator.exposed_keys()[..]
            && !session.user.may_read_matches(table::row(meta.spec), args.as_args(), meta.db, keys)
        {
            return core.end_search(index, self, encode_error(UNREADABLE_MATCH), now);
        }

        let (Some(check), Some(coordinator)) = (&self.check, &self.coordinator) else {
            return core.end_search(index, self, reply, now);
        };
        match check.conflict.map(|conflict| (conflict, check.retry(core, now))) {
            None => core.end_search(index, self, reply, now),
            Some((conflict, None)) => core.end_search(index, self, conflict.reply(), now),
            Some((_, Some(attempts))) => {
                let retry = Some((attempts, coordinator.client_memory().clone()));
                core.cancel_shard_searches(self, now);
                let waiting = Self { retry, ..Self::default() };
                core.ongoing.fan_outs[index as usize].kind = FanOutKind::Search(Box::new(waiting));
                // Commands that wait for memory are retried by a short timer.
                core.retry_command_soon(index, now);
            }
        }
    }

    /// Starts the next attempt of a search, which inherits the memory and isolation of this one.
    fn repeat(
        mut self,
        core: &mut Core,
        index: u32,
        (attempts, client): (Option<SearchAttempts>, MemoryCounter),
        now: TurnTime,
    ) {
        core.update_cluster_view(now);
        let FanOut { meta, args, .. } = &core.ongoing.fan_outs[index as usize];
        let CommandRoute::Search(kind) = meta.spec.route else { unreachable!("it is a search") };
        let (meta, args) = (*meta, args.as_args());
        let context = meta.with_args(args, now);
        match Self::start(core, (kind, &context), (&client, false), attempts) {
            Ok((mut search, requests)) => {
                search.memory = self.memory.take().or(search.memory);
                match (&mut search.isolation, self.isolation) {
                    (Some(isolation), Some(earlier)) => isolation.follow(&earlier),
                    (None, Some(mut earlier)) => earlier.give_way(core, now),
                    (_, None) => {}
                }
                core.send_isolated_round(index, search, requests, now);
            }
            Err(reply) => core.end_search(index, self, reply, now),
        }
    }

    /// Whether other clients are served before it continues.
    pub(crate) fn is_long(&self) -> bool {
        self.coordinator.as_ref().is_some_and(SearchCoordinator::should_yield)
    }
}

impl Core {
    /// Starts a search.
    pub(crate) fn begin_search(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        kind: SearchKind,
    ) -> DispatchFlow {
        let is_nested = session.keys_are_locked();
        if is_nested && !self.search_targets().1.is_empty() {
            const NOT_IN_TRANSACTION: &[u8] =
                b"ERR A search over several nodes cannot be part of a transaction \
                                   or script";
            return session.reply_error(NOT_IN_TRANSACTION);
        }
        if self.may_search_later_writes(session, context.now) {
            return session.reply_error(USERS_UNCONFIRMED);
        }
        let local: Vec<CoreId> = (0..self.cores).map(CoreId).collect();
        if !self.has_credit_for_all(session, &local) {
            return DispatchFlow::Wait;
        }
        let client = session.search_memory.get_or_insert_default();
        let started = SearchFanOut::start(self, (kind, &context), (client, is_nested), None);
        let (search, requests) = match started {
            Ok(started) => started,
            Err(reply) => return session.reply(|out| out.out.extend_from_slice(&reply)),
        };
        // `true`: the session runs nothing else until the reply.
        let fan_out = self.begin_fan_out(session, &context, FanOutKind::Search(search), 0, true);
        let search = self.take_search(fan_out);
        self.send_isolated_round(fan_out, search, requests, context.now);
        DispatchFlow::Stop
    }

    /// Sends a round of a search that this core coordinates, and keeps writers away if it reads.
    fn send_isolated_round(
        &mut self,
        index: u32,
        mut search: Box<SearchFanOut>,
        mut requests: SearchRound,
        now: TurnTime,
    ) {
        let reads = search.coordinator.as_ref().is_some_and(SearchCoordinator::reads_documents);
        let mut due_us = None;
        if requests.is_empty() {
            // It only writes its reply from now on.
            search.admit_writers(self, now);
        } else if let Some(isolation) = search.isolation.as_mut().filter(|_| reads) {
            due_us = isolation.before_round(self, requests.len(), now);
        }
        search.deferred = due_us.map(|_| std::mem::take(&mut requests));
        self.ongoing.fan_outs[index as usize].kind = FanOutKind::Search(search);
        match due_us {
            Some(due_us) => self.retry_command_at(index, due_us),
            None => self.send_search_requests(index, requests, now),
        }
    }

    /// Takes a search out of its fan-out, and leaves a placeholder.
    fn take_search(&mut self, index: u32) -> Box<SearchFanOut> {
        let kind = &mut self.ongoing.fan_outs[index as usize].kind;
        match std::mem::replace(kind, FanOutKind::Reports) {
            FanOutKind::Search(search) => search,
            other => unreachable!("it is a search: {other:?}"),
        }
    }

    /// Whether other nodes may have writes from after a revocation that this node does not know.
    fn may_search_later_writes(&self, session: &Session, now: TurnTime) -> bool {
        self.may_have_revoked(session, now.mono_us)
            && !self.has_user_lease(now)
            && !self.search_targets().1.is_empty()
    }

    /// Serves another node's search request: `#search cores request ...`.
    pub(crate) fn serve_remote_search(
        &mut self,
        session: &mut Session,
        args: Args<'_>,
        now: TurnTime,
    ) -> DispatchFlow {
        self.update_cluster_view(now);
        let selector = CoreSelector::parse(args.get(1).unwrap_or_default());
        let cores: Vec<CoreId> =
            (0..self.cores).filter(|core| selector.includes(*core)).map(CoreId).collect();
        if cores.is_empty() || args.len() < 3 {
            return session.reply_error(b"ERR No such core");
        }
        if !self.has_credit_for_all(session, &cores) {
            return DispatchFlow::Wait;
        }
        let request: OwnedArgs = args.iter().take(1).chain(args.iter().skip(2)).collect();
        let key_moves = &self.shared.cluster.migrations.key_moves;
        key_moves.pause(now.mono_us, selector.pause_ms().saturating_mul(1000));
        let request = match ShardRequest::decode(request.as_args(), self.engine.shard.catalog()) {
            Ok(request) if selector.takes_partial_results() => request,
            Ok(request) => request.without_partial_results(),
            Err(response) => {
                return session.reply(|reply| {
                    reply.array(2);
                    reply.integer(i64::from(cores[0].0));
                    reply.bulk(&response);
                });
            }
        };
        let target = |core: &CoreId| (ShardAddress::local(core.0), request.clone());
        let requests: Vec<(ShardAddress, ShardRequest)> = cores.iter().map(target).collect();
        let kind = FanOutKind::Search(Box::default());
        let context = RequestMeta::internal(&SHARD_SEARCH).with_args(args, now);
        let fan_out = self.begin_fan_out(session, &context, kind, 0, true);
        self.send_search_requests(fan_out, requests, now);
        DispatchFlow::Stop
    }

    /// The shards that a search covers: this node's if it is a primary, and those of all other
    /// primaries.
    fn search_targets(&self) -> (Vec<ShardAddress>, Vec<NodeId>) {
        let local = (0..self.cores).map(ShardAddress::local);
        let (Some((view, _)), Some(slots)) = (self.cluster(), &self.slot_view) else {
            return (local.collect(), Vec::new());
        };
        let primaries = slots.migrations.placement.primaries.iter().copied();
        let other_primaries: Vec<NodeId> = primaries.filter(|id| *id != view.me).collect();
        let is_primary = other_primaries.is_empty()
            || view.topology.group_of(view.me).is_none_or(|group| group.primary == view.me);
        let remote = (1..).take(other_primaries.len()).map(ShardAddress::all_of_node);
        (local.filter(|_| is_primary).chain(remote).collect(), other_primaries)
    }

    /// Sends a round of requests: as values to this node's shards, and as commands to other nodes.
    fn send_search_requests(&mut self, index: u32, requests: SearchRound, now: TurnTime) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::Search(search) = &mut fan_out.kind else { unreachable!("it is a search") };
        search.targets = requests.iter().map(|(target, _)| *target).collect();
        (search.responses, fan_out.responses) = (Arc::default(), vec![Vec::new(); requests.len()]);
        if requests.is_empty() {
            return self.ongoing.parked.add_command(WakeOn::NextTurn, index);
        }
        let pause_ms = search.check.as_ref().map_or(0, |check| check.attempts.pause_ms);
        let remote: Vec<(NodeId, OwnedArgs)> = requests
            .iter()
            .filter(|(target, _)| !target.is_local())
            .map(|(target, request)| {
                let args = request.encode();
                let args = args.as_args();
                let core = CoreSelector::new(*target, pause_ms).to_string();
                let node_args =
                    args.iter().take(1).chain([core.as_bytes()]).chain(args.iter().skip(1));
                (search.other_primaries[usize::from(target.node) - 1], node_args.collect())
            })
            .collect();
        let responses = Arc::clone(&search.responses);
        let is_locked = search.is_nested;
        let first_reads = search.isolation.as_ref().map(|it| Arc::clone(&it.first_reads));
        let (conn, meta) = (fan_out.conn, fan_out.meta);
        // The responses of all other nodes arrive together.
        fan_out.pending_responses =
            (requests.len() - remote.len() + usize::from(!remote.is_empty())) as u32;
        if !remote.is_empty() {
            let topology_version = self.cluster().map_or(0, |(view, _)| view.topology.version());
            let node_requests = NodeRequests {
                requests: remote,
                topology_version,
                timeout_ms: NODE_TIMEOUT_MS,
                replies: responses,
            };
            let task = JobTask::QueryNodes(node_requests);
            self.ongoing.jobs.push(BackgroundJob { fan_out: index, task, author: None });
        }
        // A transaction that has locked all keys must not wait for them.
        let kind = if is_locked { RequestKind::RunLocked } else { RequestKind::RunOnAnyKey };
        let scope = if is_locked { RequestScope::Transaction } else { RequestScope::Internal };
        let meta = RequestMeta { spec: &SHARD_SEARCH, first_key: None, scope, ..meta };
        let mut local: Vec<_> = (0..).zip(requests).filter(|(_, (to, _))| to.is_local()).collect();
        // As in `request_part`, this core runs its own part at once.
        local.compact_sort_by_key(|(_, (to, _))| to.core != self.id.0);
        let (others, mut is_short) = (local.len().saturating_sub(1) as u64, false);
        for (part, (to, request)) in local {
            let request_id = RequestId::FanOut { fan_out: index, part };
            let first_reads = first_reads.clone();
            let search = Some(Arc::new(SearchPart { request, is_short, first_reads }));
            let context = meta.with_args(Args::EMPTY, now);
            let request =
                PeerRequest { search, ..PeerRequest::new(request_id, conn, kind, &context) };
            let link = &mut self.peers.links[usize::from(to.core)];
            link.expect_response(0);
            if to.core != self.id.0 || is_locked {
                link.outbox.growing().requests.push(request);
                continue;
            }
            let start_ns = (others > 0).then(|| self.metrics.timing.now_ns());
            self.serve_request(self.id, &request, Args::EMPTY, now);
            is_short = self.engine.locks.is_empty()
                && start_ns.is_some_and(|start_ns| {
                    (self.metrics.timing.now_ns() - start_ns) * others <= SHORT_PARTS_NS_MAX
                });
            self.end_fan_out_sample(index, &meta, Args::EMPTY);
        }
    }

    /// Handles the responses of the other nodes, or the failure of one of them.
    pub(crate) fn on_node_responses(
        &mut self,
        index: u32,
        result: Result<i64, String>,
        now: TurnTime,
    ) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::Search(search) = &fan_out.kind else { unreachable!("it is a search") };
        let responses = search.responses.get().cloned().unwrap_or_default();
        let mut responses = responses.into_iter();
        let error = result.err().map(encode_error);
        for (target, part) in search.targets.iter().zip(&mut fan_out.responses) {
            if !target.is_local() {
                *part = error.clone().or_else(|| responses.next()).unwrap_or_default();
            }
        }
        self.count_response(index, now);
    }

    /// Starts the next round or replies, once all shards have responded.
    pub(crate) fn advance_search(&mut self, index: u32, now: TurnTime) {
        let mut search = self.take_search(index);
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        search.parts = std::mem::take(&mut fan_out.responses);
        fan_out.release_responses();
        let is_truncated =
            fan_out.failure.take_if(|failure| *failure == FanOutFailure::ReplyTooLong).is_some();
        let (conn, has_failed) = (fan_out.conn, fan_out.failure.is_some());
        let error = search.parts.iter().find(|part| part.first() == Some(&b'-')).cloned();
        let error = error.or_else(|| is_truncated.then(|| encode_error(SEARCH_OUT_OF_MEMORY)));
        let reply = if has_failed || !self.sessions.is_open(conn) && !search.is_nested {
            Vec::new()
        } else if let Some(error) = error {
            error
        } else if self.sessions.get(conn).is_some_and(|it| self.may_search_later_writes(it, now)) {
            encode_error(USERS_UNCONFIRMED)
        } else if !search.is_nested
            // The name of the index may refer to other keys by now.
            && let Some(rejection) = self.fan_out_denial_reply(conn, index, now)
        {
            rejection
        } else if let Some(requests) = search.deferred.take() {
            return self.begin_round(index, search, requests, now);
        } else if let Some((attempts, client)) = search.retry.take() {
            return search.repeat(self, index, (Some(attempts), client), now);
        } else {
            return match search.handle_round(self, index, now) {
                SearchStep::Reply(reply) => search.end_attempt(self, index, reply, now),
                SearchStep::Send(requests) => self.begin_round(index, search, requests, now),
            };
        };
        self.end_search(index, *search, reply, now);
    }

    /// Sends the next requests of a search, if there is memory for their results.
    fn begin_round(
        &mut self,
        index: u32,
        mut search: Box<SearchFanOut>,
        requests: SearchRound,
        now: TurnTime,
    ) {
        let (Some(coordinator), Some(memory)) = (&mut search.coordinator, &mut search.memory)
        else {
            unreachable!("only a coordinated search has several rounds")
        };
        search.parts.clear();
        let all = (&self.shared.command_memory, self.client_memory_limit());
        match memory.admit(all, (coordinator.memory_bytes(), coordinator.should_yield()), now) {
            SearchAdmission::Proceed { waited_ms } => {
                coordinator.extend_timeout(waited_ms);
                self.send_isolated_round(index, search, requests, now);
            }
            SearchAdmission::Wait => {
                search.admit_writers(self, now);
                search.deferred = Some(requests);
                self.ongoing.fan_outs[index as usize].kind = FanOutKind::Search(search);
                self.retry_command_soon(index, now);
            }
            SearchAdmission::Refuse => {
                self.end_search(index, *search, encode_error(SEARCH_OUT_OF_MEMORY), now);
            }
        }
    }

    /// Makes this node's shards drop their state for a search that is ending.
    fn cancel_shard_searches(&mut self, mut search: SearchFanOut, now: TurnTime) {
        let Some(coordinator) = search.coordinator else { return };
        if let Some(memory) = &mut search.memory {
            memory.stop_waiting(&self.shared.command_memory);
        }
        let local = search.targets.iter().zip(&search.parts).enumerate();
        let responses =
            local.filter(|(_, (to, _))| to.is_local()).filter_map(|(request, (to, part))| {
                Some(ReceivedResponse { request, shard: *to, response: reply_bulk(part)? })
            });
        let requests = coordinator.cancel(&responses.collect::<Vec<_>>());
        if requests.is_empty() {
            return;
        }
        // These requests read no keys, so they need not wait for locks.
        let search = Box::new(SearchFanOut { is_nested: true, ..SearchFanOut::default() });
        let index = self.ongoing.fan_outs.add(NO_CLIENT, RequestMeta::internal(&SHARD_SEARCH));
        self.ongoing.fan_outs[index as usize].kind = FanOutKind::Search(search);
        self.send_search_requests(index, requests, now);
    }

    /// Ends a search with its reply.
    fn end_search(&mut self, index: u32, mut search: SearchFanOut, reply: Vec<u8>, now: TurnTime) {
        search.admit_writers(self, now);
        let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
        if search.coordinator.is_some() {
            self.cancel_shard_searches(search, now);
            if reply.len() > self.sessions.output_limit.bytes(fan_out.meta.reply_use) {
                fan_out.failure = fan_out.failure.or(Some(FanOutFailure::ReplyTooLong));
            }
            self.log_costly_fan_out(&fan_out, reply.len(), now);
        }
        self.end_fan_out(&fan_out, reply);
    }

    /// Loads the currently published index definitions. With `scans_all`, all keys are
    /// indexed even with `SKIPINITIALSCAN`.
    pub(crate) fn refresh_index_definitions(&mut self, scans_all: bool) {
        let catalog =
            self.shared.index_definitions.load().with_overrides(&self.config.search_settings);
        self.engine.shard.set_catalog(&catalog, scans_all);
    }

    /// Loads the index definitions that the cluster has agreed on, if they have changed.
    pub(crate) fn adopt_cluster_index_definitions(&mut self, scans_all: bool) {
        let Some((view, _)) = self.cluster() else { return };
        let agreed = view.topology.definitions().fingerprint();
        if agreed.is_some_and(|agreed| agreed != self.engine.shard.catalog().cluster_fingerprint())
        {
            self.shared.adopt_index_definitions();
            self.refresh_index_definitions(scans_all);
        }
    }

    /// Whether a command is a flush that removes index definitions from their file. Its reply waits
    /// for that, or a crash would bring them back.
    #[inline]
    pub(crate) fn flushes_stored_definitions(&self, meta: &RequestMeta) -> bool {
        is_flush(meta.spec)
            && match meta.spec.databases {
                DatabaseAccess::All => true,
                DatabaseAccess::Own => meta.db == DbId(0),
                DatabaseAccess::Named(_) | DatabaseAccess::Option(_) => false,
            }
            && !self.engine.shard.catalog().is_empty()
            && self.shared.index_definitions_file.is_some()
            && self.cluster().is_none()
    }

    /// Publishes and persists the removal of the definitions after a flush of all keys. Only the
    /// first core to notice does so.
    pub(crate) fn publish_flushed_definitions(&mut self) {
        let flushed = Arc::clone(self.engine.shard.catalog());
        let mut is_first = false;
        let published = self.shared.index_definitions.update(|current| {
            is_first = current.version() < flushed.version();
            Ok::<_, std::convert::Infallible>(Arc::clone(if is_first { &flushed } else { current }))
        });
        published.unwrap_or_else(|never| match never {});
        if is_first && self.shared.index_definitions_file.is_some() {
            self.start_drop_job(&[], JobTask::StoreIndexDefinitions(None));
        }
    }
}
