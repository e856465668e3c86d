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
//! A search locks nothing, so writers never wait for it. Each shard starts once no transaction
//! holds its keys. A long search runs in several rounds, and the cores serve other clients in
//! between.

pub(super) mod drop_index;
mod memory;

use std::sync::{Arc, OnceLock};

use eagle_resp::{Args, OwnedArgs, Protocol, Reply, number::parse_u64};
use eagle_shard::{
    call::DbId,
    command::SHARD_SEARCH,
    search::{
        ReceivedResponse, SEARCH_OUT_OF_MEMORY, SearchCoordinator, SearchStep, SearchTargets,
        ShardAddress, ShardRequest,
    },
    spec::{DatabaseAccess, SearchKind},
};

use self::memory::{SearchAdmission, SearchReservation};
use super::cluster::slot_migration::is_flush;
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::{DispatchFlow, RequestContext, RequestMeta},
        jobs::{BackgroundJob, JobTask, NodeRequests},
        rpc::message::{PeerRequest, RequestId, RequestKind},
        transaction::{
            fan_out::{
                FanOut, FanOutFailure, FanOutKind, internal_request_context, reply_bulk,
                reply_elements, reply_integer,
            },
            snapshot::NO_CLIENT,
        },
    },
    origin::{CoreId, TurnTime},
    table,
    topology::NodeId,
};

/// The timeout for another node's response, in milliseconds.
const NODE_TIMEOUT_MS: u64 = 5_000;

/// The state of a search in progress.
#[derive(Debug)]
pub(crate) struct SearchFanOut {
    /// `None` if another node coordinates the search, and gets the shards' responses unmerged.
    coordinator: Option<SearchCoordinator>,
    /// The shards that the last round's requests went to.
    targets: Vec<ShardAddress>,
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
    /// The next requests, while it waits for memory.
    deferred: Option<Vec<(ShardAddress, ShardRequest)>>,
}

impl SearchFanOut {
    /// The state for a search that only forwards requests to this node's shards.
    fn without_coordinator(is_nested: bool, now: TurnTime) -> Self {
        Self {
            coordinator: None,
            targets: Vec::new(),
            other_primaries: Vec::new(),
            responses: Arc::default(),
            is_nested,
            start_us: now.mono_us,
            memory: None,
            deferred: None,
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
        let row = table::row(context.meta.spec);
        let (targets, other_primaries) = self.search_targets();
        let is_nested = session.keys_are_locked();
        if is_nested && !other_primaries.is_empty() {
            const NOT_IN_TRANSACTION: &[u8] =
                b"ERR A search over several nodes cannot be part of a transaction \
                                   or script";
            self.metrics.stats.count_rejected(row);
            return self.reply_with_error_line(session, Some(row), NOT_IN_TRANSACTION);
        }
        let local: Vec<CoreId> = (0..self.cores).map(CoreId).collect();
        if !self.has_credit_for_all(session, &local) {
            return DispatchFlow::Wait;
        }
        let (mut coordinator, step) = SearchCoordinator::start(
            &self.shard,
            kind,
            context.args,
            context.meta.protocol,
            SearchTargets { shards: targets, cores: self.cores, own_core: self.id.0 },
            context.now.unix,
        );
        let requests = match step {
            SearchStep::Send(requests) => requests,
            SearchStep::Reply(reply) => {
                self.count_refused_search(context.meta.spec, &reply);
                session.replies.write_ready(|out| {
                    out.extend_from_slice(&reply);
                    None
                });
                return DispatchFlow::Next;
            }
        };
        let client = session.search_memory.get_or_insert_default();
        coordinator.set_client_memory(client);
        let memory =
            SearchReservation::new(&self.shared.command_memory, client, !is_nested, context.now);
        let plan = SearchFanOut {
            coordinator: Some(coordinator),
            other_primaries,
            memory: Some(memory),
            ..SearchFanOut::without_coordinator(is_nested, context.now)
        };
        let plan = FanOutKind::Search(Box::new(plan));
        let fan_out = self.begin_fan_out(session, &context, plan, requests.len(), true);
        self.send_search_requests(fan_out, requests, context.now);
        DispatchFlow::Stop
    }

    /// Serves another node's search request: `#search core request ...`, or `*` for all cores.
    pub(crate) fn serve_remote_search(
        &mut self,
        session: &mut Session,
        args: Args<'_>,
        now: TurnTime,
    ) -> DispatchFlow {
        let cores: Vec<CoreId> = match args.get(1).and_then(parse_u64) {
            Some(core) => {
                (0..self.cores).map(CoreId).filter(|id| u64::from(id.0) == core).collect()
            }
            None => (0..self.cores).map(CoreId).collect(),
        };
        if cores.is_empty() || args.len() < 3 {
            return self.reply_with_error_line(session, None, b"ERR No such core");
        }
        if !self.has_credit_for_all(session, &cores) {
            return DispatchFlow::Wait;
        }
        let request: OwnedArgs = args.iter().take(1).chain(args.iter().skip(2)).collect();
        let request = match ShardRequest::decode(request.as_args(), self.shard.catalog()) {
            Ok(request) => request,
            Err(response) => {
                session.replies.write_ready(|out| {
                    let mut reply = Reply::new(out, Protocol::Resp2);
                    reply.array(2);
                    reply.integer(i64::from(cores[0].0));
                    reply.bulk(&response);
                    None
                });
                return DispatchFlow::Next;
            }
        };
        let target = |core: &CoreId| (ShardAddress::local(core.0), request.clone());
        let requests: Vec<(ShardAddress, ShardRequest)> = cores.iter().map(target).collect();
        let kind = FanOutKind::Search(Box::new(SearchFanOut::without_coordinator(false, now)));
        let meta = RequestMeta::plain(&SHARD_SEARCH, DbId(0), Protocol::Resp2);
        let context = RequestContext { meta, args, reply_bytes_max: usize::MAX, now };
        let fan_out = self.begin_fan_out(session, &context, kind, requests.len(), true);
        self.send_search_requests(fan_out, requests, now);
        DispatchFlow::Stop
    }

    /// The shards that a search covers: this node's if it is a primary, and those of all other
    /// primaries.
    fn search_targets(&self) -> (Vec<ShardAddress>, Vec<NodeId>) {
        let local = (0..self.cores).map(ShardAddress::local);
        let Some((view, _)) = self.cluster() else { return (local.collect(), Vec::new()) };
        let (me, topology) = (view.me, &view.topology);
        let is_primary = topology.group_of(me).is_none_or(|group| group.primary == me);
        let primaries = topology.groups().map(|group| group.primary);
        let other_primaries: Vec<NodeId> =
            primaries.filter(|id| *id != me && !topology.slots_of(*id).is_empty()).collect();
        let remote = (1..).take(other_primaries.len()).map(ShardAddress::all_of_node);
        (local.filter(|_| is_primary).chain(remote).collect(), other_primaries)
    }

    /// Sends a round of requests: as values to this node's shards, and as commands to other nodes.
    fn send_search_requests(
        &mut self,
        index: u32,
        requests: Vec<(ShardAddress, ShardRequest)>,
        now: TurnTime,
    ) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::Search(search) = &mut fan_out.kind else { unreachable!("it is a search") };
        search.targets = requests.iter().map(|(target, _)| *target).collect();
        search.responses = Arc::default();
        let remote: Vec<(NodeId, OwnedArgs)> = requests
            .iter()
            .filter(|(target, _)| !target.is_local())
            .map(|(target, request)| {
                let args = request.encode();
                let args = args.as_args();
                let core = target.core_name();
                let node_args =
                    args.iter().take(1).chain([core.as_bytes()]).chain(args.iter().skip(1));
                (search.other_primaries[usize::from(target.node) - 1], node_args.collect())
            })
            .collect();
        let (responses, is_nested) = (Arc::clone(&search.responses), search.is_nested);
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
            self.ongoing.jobs.push(BackgroundJob { fan_out: index, task });
        }
        // A transaction that has locked all keys must not wait for them.
        let kind = if is_nested { RequestKind::RunLockedStep } else { RequestKind::RunOnAnyKey };
        let meta = RequestMeta { spec: &SHARD_SEARCH, first_key: None, ..meta };
        for (part, (to, search)) in (0..).zip(requests).filter(|(_, (to, _))| to.is_local()) {
            let request_id = RequestId::FanOut { fan_out: index, part };
            let search = Some(Arc::new(search));
            let request =
                PeerRequest { request_id, conn, kind, meta, first_arg: 0, argc: 0, search };
            let link = &mut self.peers.links[usize::from(to.core)];
            link.expect_response(0);
            if to.core == self.id.0 && !is_nested {
                // As in `request_part`, this core runs its own part at once.
                self.serve_request(self.id, &request, Args::EMPTY, now);
                self.end_fan_out_sample(index, meta.spec, Args::EMPTY);
            } else {
                link.outbox.add_typed_request(request);
            }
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
        let error = result.err().map(|line| {
            let mut reply = Vec::new();
            Reply::new(&mut reply, Protocol::Resp2).error_line(&line);
            reply
        });
        for (target, part) in search.targets.iter().zip(&mut fan_out.responses) {
            if !target.is_local() {
                *part = error.clone().or_else(|| responses.next()).unwrap_or_default();
            }
        }
        fan_out.pending_responses -= 1;
        if fan_out.pending_responses == 0 {
            self.complete_fan_out(index, now);
        }
    }

    /// Starts the next round or replies, once all shards have responded.
    pub(crate) fn advance_search(&mut self, index: u32, now: TurnTime) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let parts = std::mem::take(&mut fan_out.responses);
        let FanOutKind::Search(mut search) =
            std::mem::replace(&mut fan_out.kind, FanOutKind::Reports)
        else {
            unreachable!("the fan-out is a search")
        };
        fan_out.release_responses();
        let is_truncated =
            fan_out.failure.take_if(|failure| *failure == FanOutFailure::ReplyTooLong).is_some();
        let (conn, has_failed) = (fan_out.conn, fan_out.failure.is_some());
        let error = parts.iter().find(|part| part.first() == Some(&b'-')).cloned();
        let error = error.or_else(|| is_truncated.then(out_of_memory));
        let reply = if has_failed || !self.sessions.is_open(conn) && !search.is_nested {
            Vec::new()
        } else if let Some(error) = error {
            error
        } else if !search.is_nested
            && !self.is_still_allowed(conn, index)
            && let Some(rejection) = self.recheck_command(index, now)
        {
            // It counts as rejected, not as failed.
            let fan_out = self.ongoing.fan_outs.remove(index as usize);
            self.cancel_shard_searches(*search, &parts, now);
            return self.end_fan_out(&fan_out, rejection);
        } else if let Some(requests) = search.deferred.take() {
            return self.begin_round(index, search, requests, now);
        } else if let Some(coordinator) = &mut search.coordinator {
            let responses = decode_shard_responses(&search.targets, &parts);
            coordinator.set_duration(now.mono_us.saturating_sub(search.start_us));
            match coordinator.handle_responses(&mut self.shard, &responses, now.unix) {
                SearchStep::Reply(reply) => reply,
                SearchStep::Send(requests) => {
                    return self.begin_round(index, search, requests, now);
                }
            }
        } else {
            encode_shard_responses(&search.targets, &parts)
        };
        self.end_search(index, *search, &parts, reply, now);
    }

    /// Sends the next requests of a search, if there is memory for their results.
    fn begin_round(
        &mut self,
        index: u32,
        mut search: Box<SearchFanOut>,
        requests: Vec<(ShardAddress, ShardRequest)>,
        now: TurnTime,
    ) {
        let (Some(coordinator), Some(memory)) = (&mut search.coordinator, &mut search.memory)
        else {
            unreachable!("only a coordinated search has several rounds")
        };
        let all = (&self.shared.command_memory, self.client_memory_limit());
        match memory.admit(all, (coordinator.memory_bytes(), coordinator.should_yield()), now) {
            SearchAdmission::Proceed { waited_ms } => {
                coordinator.extend_timeout(waited_ms);
                self.expect_responses(index, requests.len());
                self.ongoing.fan_outs[index as usize].kind = FanOutKind::Search(search);
                self.send_search_requests(index, requests, now);
            }
            SearchAdmission::Wait => {
                search.deferred = Some(requests);
                self.ongoing.fan_outs[index as usize].kind = FanOutKind::Search(search);
                self.wait_for_memory(index, now);
            }
            SearchAdmission::Refuse => self.end_search(index, *search, &[], out_of_memory(), now),
        }
    }

    /// Makes this node's shards drop their state for a search that is ending. `parts` are their
    /// last responses.
    fn cancel_shard_searches(
        &mut self,
        mut search: SearchFanOut,
        parts: &[Vec<u8>],
        now: TurnTime,
    ) {
        let (Some(coordinator), Some(memory)) = (search.coordinator, &mut search.memory) else {
            return;
        };
        memory.stop_waiting(&self.shared.command_memory);
        let local = search
            .targets
            .iter()
            .zip(parts)
            .enumerate()
            .filter(|(_, (target, _))| target.is_local());
        let responses: Vec<ReceivedResponse<'_>> = local
            .filter_map(|(request_index, (target, part))| {
                Some(ReceivedResponse {
                    request: request_index,
                    shard: *target,
                    response: reply_bulk(part)?,
                })
            })
            .collect();
        let requests = coordinator.cancel(&responses);
        if requests.is_empty() {
            return;
        }
        // These requests read no keys, so they need not wait for locks.
        let kind = FanOutKind::Search(Box::new(SearchFanOut::without_coordinator(true, now)));
        let meta = RequestMeta::plain(&SHARD_SEARCH, DbId(0), Protocol::Resp2);
        let fan_out = FanOut::new(NO_CLIENT, meta, OwnedArgs::default(), kind);
        let index = self.ongoing.fan_outs.insert(fan_out) as u32;
        self.expect_responses(index, requests.len());
        self.send_search_requests(index, requests, now);
    }

    /// Ends a search with its reply.
    fn end_search(
        &mut self,
        index: u32,
        search: SearchFanOut,
        parts: &[Vec<u8>],
        reply: Vec<u8>,
        now: TurnTime,
    ) {
        let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
        if search.coordinator.is_some() {
            self.cancel_shard_searches(search, parts, now);
            if reply.len() > self.sessions.output_limit.bytes() {
                fan_out.failure = fan_out.failure.or(Some(FanOutFailure::ReplyTooLong));
            }
            self.count_refused_search(fan_out.meta.spec, &reply);
            self.log_costly_fan_out(&fan_out, reply.len(), now);
        }
        self.end_fan_out(&fan_out, reply);
    }

    fn count_refused_search(
        &mut self,
        spec: &'static eagle_shard::spec::CommandSpec,
        reply: &[u8],
    ) {
        if let Some((b'-', line)) = reply.split_first() {
            self.count_failure(spec, line);
        }
    }

    /// Loads the currently published index definitions.
    pub(crate) fn refresh_index_definitions(&mut self, is_start: bool) {
        let catalog =
            self.shared.index_definitions.load().with_overrides(&self.config.search_settings);
        self.shard.set_catalog(&catalog, is_start);
    }

    /// Loads the index definitions that the cluster has agreed on, if they have changed.
    pub(crate) fn adopt_cluster_index_definitions(&mut self, is_start: bool) {
        let Some((view, _)) = self.cluster() else { return };
        let agreed = view.topology.definitions().fingerprint();
        if agreed.is_some_and(|agreed| agreed != self.shard.catalog().cluster_fingerprint()) {
            self.shared.adopt_index_definitions();
            self.refresh_index_definitions(is_start);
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
            && !self.shard.catalog().is_empty()
            && self.shared.index_definitions_file.is_some()
            && self.cluster().is_none()
    }

    /// Publishes and persists the removal of the definitions after a flush of all keys. Only the
    /// first core to notice does so.
    pub(crate) fn publish_flushed_definitions(&mut self) {
        let flushed = Arc::clone(self.shard.catalog());
        let mut is_first = false;
        let published = self.shared.index_definitions.update(|current| {
            is_first = current.version() < flushed.version();
            Ok::<_, std::convert::Infallible>(Arc::clone(if is_first { &flushed } else { current }))
        });
        published.unwrap_or_else(|never| match never {});
        if !is_first || self.shared.index_definitions_file.is_none() {
            return;
        }
        let spec = table::spec_by_name("ft.dropindex");
        let args = OwnedArgs::default();
        let context = internal_request_context(
            spec,
            args.as_args(),
            eagle_shard::call::DbId(0),
            eagle_resp::Protocol::Resp2,
        );
        let kind = FanOutKind::BackgroundJob(|_, _| {});
        let fan_out = FanOut::new(NO_CLIENT, context.meta, OwnedArgs::default(), kind);
        let fan_out = self.ongoing.fan_outs.insert(fan_out) as u32;
        self.ongoing.jobs.push(BackgroundJob { fan_out, task: JobTask::StoreIndexDefinitions });
    }
}

/// The reply to a search for which there is no memory.
fn out_of_memory() -> Vec<u8> {
    format!("-{SEARCH_OUT_OF_MEMORY}\r\n").into_bytes()
}

/// Decodes the response of each shard.
fn decode_shard_responses<'p>(
    targets: &[ShardAddress],
    parts: &'p [Vec<u8>],
) -> Vec<ReceivedResponse<'p>> {
    let mut responses = Vec::new();
    for (request_index, (target, part)) in targets.iter().zip(parts).enumerate() {
        if target.is_local() {
            let response = reply_bulk(part).unwrap_or_default();
            responses.push(ReceivedResponse { request: request_index, shard: *target, response });
            continue;
        }
        let mut cores = reply_elements(part);
        while let (Some(core), Some(response)) = (cores.next(), cores.next()) {
            let target = ShardAddress { node: target.node, core: reply_integer(core) as u16 };
            responses.push(ReceivedResponse {
                request: request_index,
                shard: target,
                response: reply_bulk(response).unwrap_or_default(),
            });
        }
    }
    responses
}

/// Encodes this node's shard responses for another node, each preceded by its core's index.
fn encode_shard_responses(targets: &[ShardAddress], parts: &[Vec<u8>]) -> Vec<u8> {
    let mut out = Vec::new();
    Reply::new(&mut out, Protocol::Resp2).array(2 * parts.len());
    for (target, part) in targets.iter().zip(parts) {
        Reply::new(&mut out, Protocol::Resp2).integer(i64::from(target.core));
        out.extend_from_slice(part);
    }
    out
}
