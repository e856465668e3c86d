//! How a core serves the requests of other cores ([`send`] is the other side).
//!
//! A core's requests to itself (its own parts of a fan-out) take the same path, but are served in
//! the same turn. A response that must wait until its data is durable is held in
//! [`gated`](super::gated).
//!
//! A *turn* is one iteration of the event loop. A *fan-out* is the state of a command that awaits
//! other cores or a background job. An *offloaded* command runs on a thread pool, and a *stalled*
//! one waits for memory or log space. A *busy* script has exceeded `busy-reply-threshold`.

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{Args, Reply, ReplyReferences, pieces};
use eagle_shard::{
    call::{Call, RunningCommand},
    memory::admission::Admission,
    shard::Shard,
    tiering::READ_FAILED,
};

use crate::{
    core::{
        Core,
        blocked::table::WakeOn,
        call::{self, NodeHandler},
        locks::refusal_response,
        metrics::errors::ReplyOrigin,
        moves, order,
        rpc::{
            link::{DelayedReport, PeerLinks, ReportRequest, ResponseBytes, UnservedMessage},
            merge::encode_error,
            message::{
                DIRTY_WATCH_PREFIX, LARGE_BUFFER_BYTES, PeerMessage, PeerResponse, REDIRECT_PREFIX,
                RequestOutcome, WOULD_BLOCK,
            },
            outbox,
            report::{CoreReport, ReportPayload},
            send,
        },
        tiering::{self, parked},
        transaction::{
            commit::id_from_args, coordinator::linked, inspection, multi::stream_parts,
            shipping::proxy,
        },
    },
    engine::{
        durability::{commit_gate::DurablePosition, sync_round},
        execute::{ExecOutcome, NoReply},
        request::{PeerRequest, PipelineRole, RequestContext, RequestId, RequestKind},
    },
    origin::{ClientId, ConnId, CoreId, TurnTime},
    table,
};

/// Messages with up to this many requests are prefetched together.
const SHORT_MESSAGE_REQUESTS: usize = 4;
/// A longer request may have hundreds of elements, so a batch of them would take milliseconds.
const LONG_REQUEST_BYTES: usize = 1 << 10;

impl PeerLinks {
    /// Whether the large responses of this turn should be sent before more are produced.
    #[inline]
    fn is_response_quota_exhausted(&self) -> bool {
        self.large_bytes_in_turn >= sizes::QUOTA_REPLY_BYTES.get()
    }

    /// Responds to a request of `request_bytes` bytes.
    #[inline]
    pub(crate) fn respond(
        &mut self,
        to: CoreId,
        request_id: RequestId,
        request_bytes: usize,
        outcome: RequestOutcome,
    ) {
        self.links[to.index()].outbox.add_response(PeerResponse {
            request_id,
            request_bytes,
            is_after_offload: false,
            outcome,
        });
    }

    /// The same with these bytes.
    pub(crate) fn respond_with(
        &mut self,
        to: CoreId,
        id: RequestId,
        request_bytes: usize,
        reply: &[u8],
    ) {
        self.links[to.index()].outbox.response_bytes().extend_from_slice(reply);
        self.respond(to, id, request_bytes, RequestOutcome::Reply { len: reply.len() });
    }

    /// The response bytes produced for a core since the count was `before`.
    pub(crate) fn response_bytes_since(&mut self, from: CoreId, before: usize) -> usize {
        // The outbox may have started another message.
        let grown = self.response_bytes(from).wrapping_sub(before);
        usize::try_from(grown.cast_signed()).unwrap_or(0)
    }
}

/// Prefetches the first messages, up to one batch of requests, and returns how many they are. With
/// many cores, each has too few requests for their cache misses to overlap.
pub(crate) fn prefetch_messages(core: &Core, messages: &[(CoreId, Box<PeerMessage>)]) -> usize {
    let mut items = 0;
    let is_full = |(_, message): &(_, Box<PeerMessage>)| {
        message.prefetch();
        items += message.requests.len().max(1);
        items >= crate::core::BATCH_MAX
    };
    let count = messages.iter().position(is_full).map_or(messages.len(), |last| last + 1);
    let lists = messages[..count].iter().map(|(_, message)| &message.requests);
    let requests = lists.filter(|list| list.len() <= SHORT_MESSAGE_REQUESTS).flatten();
    let keys = requests.filter_map(|request| Some((request.meta.db, request.meta.first_key?)));
    core.prefetch(keys.take(crate::core::BATCH_MAX));
    count
}

impl Core {
    /// Queues a request until its keys are unlocked.
    pub(crate) fn wait_for_keys(
        &mut self,
        from: CoreId,
        request_id: RequestId,
        conn: ConnId,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) {
        if from == self.id && kind.has_response() {
            // It gets a response like any other request, in a message from this core to itself.
            self.peers.links[from.index()].expect_response(context.args.bytes_len());
        }
        let request = PeerRequest::new(request_id, conn, kind, context);
        self.engine.wait_for_locks(from, &request, context);
    }

    /// Handles a received message: processes its responses and serves its requests.
    pub(crate) fn on_message(
        &mut self,
        from: CoreId,
        mut message: Box<PeerMessage>,
        now: TurnTime,
    ) {
        if self.slot_view.is_some() {
            self.update_cluster_view(now);
        }
        moves::adopt_arrivals(self);
        if message.posted_us > 0 {
            self.metrics
                .stats
                .message_waits
                .record_us(now.mono_us.saturating_sub(message.posted_us));
        }
        message.slowlog_parts.iter().for_each(|part| self.on_slowlog_part(part, now));
        for &(conn, ns) in &message.client_times {
            if let Some(session) = self.sessions.get_mut(conn) {
                session.activity.call_ns += ns;
            }
        }
        for &(fan_out, ns) in &message.part_times {
            self.ongoing.fan_outs.add_part_time(fan_out, ns);
        }
        if !message.events.is_empty() {
            let events = std::mem::take(&mut message.events);
            self.handle_peer_events(from, &events);
        }
        if let Some(position) = message.sync_request {
            sync_round::on_request(&mut self.engine, from, position);
        }
        message.reservations.clear();
        for &(request_id, notice) in &message.order_notices {
            order::on_notice(self, request_id, notice);
        }
        let mut start = 0;
        let mut responses = message.responses.drain(..);
        while let Some(response) = responses.next() {
            let len = response.outcome.reply_len().unwrap_or_default();
            let bytes = &message.response_bytes[start..start + len];
            start += len;
            if !send::fill_inner_reply(self, from, (&response, bytes), responses.as_slice().first())
            {
                self.on_response(from, response, bytes, now);
            }
        }
        drop(responses);
        if start >= LARGE_BUFFER_BYTES && !message.requests.is_empty() {
            // The message lives until its requests are served, which may take many turns.
            message.response_bytes = Vec::new();
        }
        let mut unserved = UnservedMessage { from, message, next: 0 };
        if from != self.id {
            if unserved.is_served() {
                // In the queue, it would retain its responses, which no limit counts any more.
                outbox::recycle(unserved.message);
            } else {
                self.peers.unserved_messages.push_back(unserved);
            }
            return self.serve_requests(now);
        }
        // This core's requests to itself are served within the turn.
        while !unserved.is_served() {
            self.serve_next_batch(&mut unserved, now);
        }
        outbox::recycle(unserved.message);
    }

    /// Serves requests in arrival order: one batch, and more until the turn has run too long. None
    /// are served while earlier responses use too much memory.
    pub(crate) fn serve_requests(&mut self, now: TurnTime) {
        while !self.peers.unserved_messages.is_empty()
            && !self.is_message_memory_full()
            && let Some(mut unserved) = self.peers.unserved_messages.pop_front()
        {
            self.serve_next_batch(&mut unserved, now);
            if unserved.is_served() {
                outbox::recycle(unserved.message);
            } else {
                self.peers.unserved_messages.push_front(unserved);
            }
            if !self.peers.unserved_messages.is_empty()
                && (self.peers.is_response_quota_exhausted() || self.is_turn_over_budget())
            {
                return;
            }
        }
    }

    /// Serves the next batch of a message's requests.
    fn serve_next_batch(&mut self, unserved: &mut UnservedMessage, now: TurnTime) {
        let requests = &unserved.message.requests[unserved.next..];
        let requests = &requests[..requests.len().min(crate::core::BATCH_MAX)];
        if requests.len() > SHORT_MESSAGE_REQUESTS {
            self.prefetch(requests.iter().filter_map(|it| Some((it.meta.db, it.meta.first_key?))));
        }
        if !requests.is_empty() {
            unserved.next += self.serve_batch(unserved.from, requests, &unserved.message, now);
        }
    }

    /// Serves at least one request, and returns how many.
    fn serve_batch(
        &mut self,
        from: CoreId,
        mut requests: &[PeerRequest],
        message: &PeerMessage,
        now: TurnTime,
    ) -> usize {
        let (mut sampled, is_clustered) = (0, self.config.cluster.is_enabled);
        // A pipeline is sampled as on one shard, however few of its requests a message has.
        let is_pipelined = requests[0].meta.role != PipelineRole::Single;
        self.metrics.timing.start_batch(if is_pipelined { usize::MAX } else { requests.len() });
        let are_long = message.request_bytes() > message.requests.len() * LONG_REQUEST_BYTES;
        for (index, request) in requests.iter().enumerate() {
            let args = message.args(request);
            let before = self.peers.response_bytes(from);
            let is_done = tiering::is_active(self)
                && parked::park_request(self, from, request, args, now)
                || is_clustered && self.redirect_peer_request(from, request, args);
            if !is_done {
                self.serve_fetched_request(from, request, args, now);
            }
            let bytes = self.peers.response_bytes_since(from, before);
            if self.metrics.timing.should_end_peer_sample(request, args, bytes) {
                self.end_peer_sample(from, request, args, [message.request_bytes(), bytes]);
                sampled = index + 1;
            }
            if self.peers.is_response_quota_exhausted()
                || (are_long || request.meta.spec.work.may_be_slow()) && self.is_turn_over_budget()
            {
                requests = &requests[..=index];
                break;
            }
        }
        let request_size = |request: &&PeerRequest| message.args(request).bytes_len();
        if let Some(request) = requests[sampled..].iter().max_by_key(request_size)
            && let Some(ns) = self.metrics.timing.take_sample(0)
        {
            self.report_costly_part(from, request, message.args(request), (ns, 0));
        }
        requests.len()
    }

    /// Serves one request, or parks it until its records have come from the disk.
    #[inline]
    pub(crate) fn serve_request(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        now: TurnTime,
    ) {
        if !(tiering::is_active(self) && parked::park_request(self, from, request, args, now)) {
            self.serve_fetched_request(from, request, args, now);
        }
    }

    /// Serves one request whose records are in memory.
    pub(crate) fn serve_fetched_request(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        now: TurnTime,
    ) {
        let reply_bytes_max = self.response_bytes_max(request);
        let (meta, client, id) = (request.meta, (from, request.conn), request.request_id);
        let context = RequestContext { meta, args, reply_bytes_max, now: meta.effective_time(now) };
        match request.kind {
            RequestKind::ScriptBusy(_) => self.on_busy_notice(from, request, &context),
            RequestKind::Unlock(_) => {
                self.engine.unlock(client, request.kind, &context);
                if !meta.locks_again {
                    self.ongoing.blocked_clients.end_wakeup(client);
                }
                self.peers.links[from.index()].unlocks_served.count(request.conn);
                self.serve_after_unlock(now);
            }
            RequestKind::BeginTransaction => {
                self.engine.adopt_part(client, id_from_args(from, args), None);
            }
            RequestKind::Inspect => {
                let findings = inspection::respond(&self.engine.shard, meta.db, args);
                self.peers.respond_with(from, id, args.bytes_len(), &findings);
            }
            RequestKind::Prepare => self.respond_prepared(from, request, args),
            // Another shard has failed in a common transaction, so this one stops writing too.
            RequestKind::Abort => self.on_commit_failed(),
            RequestKind::EndWakeup => self.serve_end_of_wakeup(client, now),
            RequestKind::StopWaiting => self.handle_stop_waiting(from, request.conn, now),
            // `false`: it may be evicted, like any script from `EVAL`.
            RequestKind::CacheScript => {
                self.ongoing.scripts.insert(&args[0], false);
                moves::count_cached_script(self, from);
            }
            // The budget is checked at the end of each turn anyway.
            RequestKind::ReclaimMemory => {}
            RequestKind::SearchEnded => self.wake_parked(WakeOn::SearchEnds, now),
            RequestKind::ResumeMoved => moves::resume(self, request.conn),
            RequestKind::LogDenial => _ = self.denial_reply(request.conn, &meta, args, now),
            RequestKind::Unwatch => self.serve_unwatch(from, request.conn),
            RequestKind::BlockOnKeys(deadline_us) => {
                let waiter_id = self.block_client(from, request, &context, deadline_us, None);
                // The keys may have been created since the command was tried.
                self.ongoing.blocked_clients.signal_keys_of(waiter_id);
                self.serve_ready_keys(now);
            }
            RequestKind::BlockingEnded(reason) => self.on_blocking_ended(id, reason, args, now),
            RequestKind::NodeCommand => self.serve_node_command(from, request, args, now),
            RequestKind::Lock(_)
            | RequestKind::TryLock(_)
            | RequestKind::TryLockAndRun(_)
            | RequestKind::Run
            | RequestKind::RunOnAnyKey
            | RequestKind::RunBlocking => {
                if self.must_request_wait(from, request, &context) {
                    self.queue_for_locks(from, request, &context);
                } else {
                    self.serve_now(from, request, &context);
                }
            }
            RequestKind::RunLocked => self.serve_now(from, request, &context),
            RequestKind::RunStreamPart => stream_parts::serve(self, from, request, &context),
        }
    }

    /// Serves the clients that have waited behind a woken one.
    fn serve_end_of_wakeup(&mut self, client: ClientId, now: TurnTime) {
        if self.ongoing.blocked_clients.end_wakeup(client) {
            self.serve_unlocked_ready_keys(now);
        }
    }

    /// Queues a request in the lock table, unless it only tries, or would wait for a busy script.
    fn queue_for_locks(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        if matches!(request.kind, RequestKind::TryLock(_) | RequestKind::TryLockAndRun(_)) {
            let bytes = context.args.bytes_len();
            return self.peers.respond_with(from, request.request_id, bytes, WOULD_BLOCK);
        }
        if self.is_blocked_by_busy_script(request.kind, context) {
            return self.respond_busy(from, request, context.args);
        }
        self.engine.wait_for_locks(from, request, context);
        if request.meta.holds_locks || request.meta.scope.is_locked() {
            self.report_contention();
        }
    }

    /// Serves what has waited for keys that were just unlocked.
    pub(crate) fn serve_after_unlock(&mut self, now: TurnTime) {
        self.remove_hidden_keys();
        self.serve_unlocked_ready_keys(now);
        self.serve_lock_waiters(now);
    }

    /// Starts or ends a stall of this shard's writers. At its end they are served.
    pub(crate) fn update_write_stall(&mut self, now: TurnTime) {
        let pause = &self.ongoing.pause;
        if self.engine.update_write_stall(pause.mode().is_some(), pause.is_quiescent(), now) {
            self.ongoing.parked.move_entries(WakeOn::Space, WakeOn::NextTurn);
            self.serve_after_unlock(now);
        }
    }

    /// Runs this core's part of a command that no shard executes, such as `INFO`. The report is
    /// sent immediately, or once its condition is met.
    fn serve_node_command(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        now: TurnTime,
    ) {
        let _running = RunningCommand::enter(request.meta.spec);
        let run = self.handler_of(table::row(request.meta.spec));
        let Some(
            NodeHandler::AllCores { per_core, .. } | NodeHandler::AllCoresPlanned { per_core, .. },
        ) = run
        else {
            unreachable!("only a command of all cores asks for reports: {}", request.meta.spec.name)
        };
        let (conn, db) = (request.conn, request.meta.db);
        let (request_id, request_bytes) = (request.request_id, args.bytes_len());
        let timer = self.metrics.call_times.start_request_timer(request, args);
        let report = match (run, self.ongoing.disk_waits.take_failure()) {
            (Some(NodeHandler::AllCoresPlanned { .. }), Some(line)) => {
                CoreReport { core: self.id, payload: ReportPayload::FetchFailed(line) }
            }
            _ => per_core(self, &call::CoreCall { args, now, from, conn, db }),
        };
        let waiter = ReportRequest { from, conn, request_id, request_bytes };
        match report.payload {
            ReportPayload::WhenPublished(kind) => {
                self.publish_in_order(kind, (args, request.published.clone()), waiter);
            }
            ReportPayload::WhenQuiescent => {
                self.ongoing.pause.add_quiescence_waiter(waiter, request.meta.holds_locks, now);
                self.acknowledge_pause(now);
            }
            ReportPayload::WhenKilled { count, victims } => {
                let killed = (count, victims, request.meta.scope.is_locked());
                self.report_when_killed(waiter, killed, now);
            }
            ReportPayload::WhenSynced { durable_position, report_window_us } => {
                let delayed = DelayedReport { request: waiter, durable_position, report_window_us };
                self.peers.delayed_reports.push(delayed);
            }
            payload => self.send_report(waiter, payload),
        }
        self.end_request_timer(from, request, args, timer);
    }

    /// Responds with this core's part of a node command.
    pub(crate) fn send_report(&mut self, request: ReportRequest, payload: ReportPayload) {
        let outcome = RequestOutcome::Report(Box::new(CoreReport { core: self.id, payload }));
        self.peers.respond(request.from, request.request_id, request.request_bytes, outcome);
    }

    /// Locks keys, and responds with the reason if the command still must not run. A transaction
    /// may run despite a refusal or a `fetch_error`, so these replace no other check.
    fn serve_lock_request(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
        fetch_error: Option<&str>,
    ) {
        let (meta, client) = (&request.meta, (from, request.conn));
        let outcome = match meta.spec.writes() {
            true => self.engine.begin(client, meta.write_estimate, meta.source, context.now),
            false => Admission::Runs,
        };
        if outcome == Admission::Waits {
            return self.queue_for_locks(from, request, context);
        }
        self.engine.grant_locks((from, request.conn), request.kind, context);
        if meta.source.is_replayed() {
            self.shared.shards_in_memory.set(self.id, !tiering::is_active(self));
        }
        let is_watch_dirty = !self.engine.watched_keys.is_empty()
            && self.engine.watched_keys.has_dirty_watch(
                &self.engine.shard,
                (from, request.conn),
                context.now,
            );
        // A redirect may have to look at a record that has failed.
        let first_key = meta.first_key.filter(|_| fetch_error != Some(READ_FAILED));
        let redirect = first_key.and_then(|key| {
            self.redirect_for_slot(
                request.meta.spec,
                key.slot,
                context.args.iter(),
                request.meta.slot_check,
            )
        });
        if let Some(line) = redirect.map(|reason| reason.to_string()) {
            return self.refuse_request(
                from,
                request,
                context.args,
                (Some(REDIRECT_PREFIX), &line),
                None,
            );
        }
        let mut reply = Vec::from_iter(is_watch_dirty.then_some(DIRTY_WATCH_PREFIX));
        let refusal = outcome.refusal().map(refusal_response);
        reply.extend(refusal.or_else(|| fetch_error.map(encode_error)).unwrap_or_default());
        self.peers.respond_with(from, request.request_id, context.args.bytes_len(), &reply);
    }

    pub(crate) fn serve_now(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        if let Some(line) = self.ongoing.disk_waits.take_failure() {
            if request.kind.only_locks() {
                return self.serve_lock_request(from, request, context, Some(line));
            }
            return parked::respond_with_failure(self, from, request, context, line);
        }
        if self.is_check_outdated(&context.meta) && self.refuse_if_denied(from, request, context) {
            return;
        }
        if request.kind == RequestKind::Run && linked::may_reach_locked_key(self, context) {
            let request = PeerRequest { kind: RequestKind::RunOnAnyKey, ..request.clone() };
            return self.queue_for_locks(from, &request, context);
        }
        if let Some(shipped) = &request.shipped {
            return proxy::serve(self, from, request, shipped, context);
        }
        if request.is_offloaded_step() {
            return self.offload_for_peer(from, request, context);
        }
        if request.kind.only_locks() {
            return self.serve_lock_request(from, request, context, None);
        }
        if request.kind.takes_locks() {
            self.engine.grant_locks((from, request.conn), request.kind, context);
        }
        let (client, in_transaction) = ((from, request.conn), context.meta.scope.is_locked());
        debug_assert_eq!(in_transaction, request.kind == RequestKind::RunLocked);
        let mut bytes = std::mem::take(self.peers.links[from.index()].outbox.response_bytes());
        let (start, mut references) = (bytes.len(), ReplyReferences::default());
        let timer = self.metrics.call_times.start_request_timer(request, context.args);
        let executed = match &request.search {
            None => self.execute_referring(client, context, &mut bytes, &mut references),
            Some(part) => {
                part.first_reads.iter().for_each(|reads| reads.record(&self.shared, self.id));
                let search = |shard: &mut Shard, call: &mut Call<'_>, options| {
                    shard.execute_search(&part.request, call, options);
                    None
                };
                self.admit_and_execute(Some(client), context, &mut bytes, None, search)
            }
        };
        if let Some(views) = request.views.as_ref().filter(|_| bytes.get(start) == Some(&b'+')) {
            let keys = &mut context.args.iter().skip(1);
            views.push(self.engine.shard.view_keys(context.meta.db, keys));
        }
        *self.peers.links[from.index()].outbox.response_bytes() = bytes;
        if !matches!(executed, Err(NoReply::Stalled)) {
            self.end_request_timer(from, request, context.args, timer);
        }
        self.metrics.stats.peer_requests_served += 1;
        let (request_id, request_bytes) = (request.request_id, context.args.bytes_len());
        if let Ok(ExecOutcome { block_ms: Some(wait_ms), .. }) = executed
            && request.kind == RequestKind::RunBlocking
        {
            self.peers.links[from.index()].outbox.response_bytes().truncate(start);
            self.block_client(from, request, context, context.now.deadline_us(wait_ms), None);
            return self.peers.respond_with(from, request_id, request_bytes, &[]);
        }
        order::reads::check(self, from, request_id, context);
        self.respond_executed(from, request, context, executed, (start, references));
        if !in_transaction && self.can_serve_blocked() {
            self.serve_ready_keys(context.now);
        }
    }

    /// Responds with a command's result: immediately, once it is durable, or after a stalled or
    /// offloaded command has run. The response is in the outbox from `start` on.
    pub(crate) fn respond_executed(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
        executed: Result<ExecOutcome, NoReply>,
        (start, references): (usize, ReplyReferences),
    ) {
        let (request_id, request_bytes) = (request.request_id, context.args.bytes_len());
        let (writes, watermarks) = (context.meta.spec.writes(), self.engine.gate.watermarks());
        let is_reply = matches!(request_id, RequestId::Reply { .. });
        // Replicas only get a transaction when it has ended, and its reply then waits for them. If
        // this response waited instead, the keys would stay locked while a replica hangs, and a
        // demotion or a shutdown would drop one command between the others.
        let skips_replicas =
            context.meta.is_among_writes() || context.meta.scope.is_locked() && is_reply;
        let mut is_unreplicated = false;
        let waits_for = |position: DurablePosition| {
            let is_deferred =
                is_reply && super::gated::defers_replicas(context.meta.role, position);
            is_unreplicated =
                (skips_replicas && !writes || is_deferred) && !watermarks.is_replicated(position);
            if skips_replicas || is_deferred {
                DurablePosition { replica_batch: 0, ..position }
            } else {
                position
            }
        };
        let bytes = self.peers.links[from.index()].outbox.response_bytes();
        if self.engine.has_refused_read_of_transaction(context) {
            bytes.truncate(start);
            return self.peers.respond(from, request_id, request_bytes, RequestOutcome::Failed);
        }
        match executed.map(|executed| executed.durable_position.map(waits_for)) {
            Err(NoReply::Truncated) => {
                self.peers.respond(from, request_id, request_bytes, RequestOutcome::Truncated);
            }
            Err(NoReply::Stalled) => {
                self.engine.wait_for_locks(from, request, context);
            }
            Err(NoReply::NeedsOffload) => self.offload_for_peer(from, request, context),
            Ok(position) if !references.is_empty() => {
                let reply = (references.into_pieces(bytes, start), is_unreplicated);
                bytes.truncate(start);
                if let Some(position) = position.filter(|it| !watermarks.covers(*it)) {
                    self.peers.report_when_applied(from, request_id, context.meta.role, position);
                }
                self.respond_in_pieces(from, request_id, request_bytes, position, reply);
            }
            Ok(Some(position)) if !watermarks.covers(position) => {
                let reply = (ResponseBytes::from(&bytes[start..]), is_unreplicated);
                bytes.truncate(start);
                self.peers.report_when_applied(from, request_id, context.meta.role, position);
                self.respond_when_durable(from, request_id, request_bytes, Some(position), reply);
            }
            _ => {
                let len = bytes.len() - start;
                self.count_response_memory(from, Some(context.meta.spec), len);
                let outcome = RequestOutcome::reply(len, is_unreplicated);
                self.peers.respond(from, request_id, request_bytes, outcome);
            }
        }
    }

    /// Serves the requests that can proceed after an unlock.
    pub(crate) fn serve_lock_waiters(&mut self, now: TurnTime) {
        loop {
            let (disk_waits, shard) = (&mut self.ongoing.disk_waits, &self.engine.shard);
            // The failure of an earlier waiter must not reach a later one.
            disk_waits.take_failure();
            let is_fetched = |waiter: &_| disk_waits.admits_lock_waiter(shard, waiter, now);
            let Some(waiter) = self.engine.locks.pop_runnable_if(is_fetched) else { return };
            let context = RequestContext {
                meta: waiter.request.meta,
                args: waiter.args.as_args(),
                reply_bytes_max: self.response_bytes_max(&waiter.request),
                now,
            };
            if self.slot_view.is_some()
                && (self.redirect_peer_request(waiter.from, &waiter.request, context.args)
                    || self.refuse_without_lease(waiter.from, &waiter.request, &context))
            {
                continue;
            }
            self.metrics.timing.start_batch(1);
            let before = self.peers.response_bytes(waiter.from);
            self.serve_now(waiter.from, &waiter.request, &context);
            let bytes =
                [context.args.bytes_len(), self.peers.response_bytes_since(waiter.from, before)];
            self.end_peer_sample(waiter.from, &waiter.request, context.args, bytes);
        }
    }

    /// Responds to a request that was offloaded.
    pub(crate) fn respond_after_offload(
        &mut self,
        to: CoreId,
        request_id: RequestId,
        outcome: RequestOutcome,
    ) {
        if let RequestOutcome::Pieces { pieces, .. } = &outcome {
            self.count_response_memory(to, None, pieces::owned_len(pieces));
        }
        let response =
            PeerResponse { request_id, request_bytes: 0, is_after_offload: true, outcome };
        self.peers.links[to.index()].outbox.add_response(response);
    }

    /// Serves this core's requests to itself, and passes the replies of finished multi-core
    /// commands to their sessions, until nothing is left. A thread that has borrowed the core
    /// leaves that to the core's own thread.
    #[inline]
    pub(crate) fn drain_local_messages(&mut self, now: TurnTime) {
        if self.has_local_messages() {
            self.serve_local_messages(now);
        }
    }

    /// Whether [`Self::drain_local_messages`] has work.
    #[inline]
    pub(crate) fn has_local_messages(&self) -> bool {
        !self.ongoing.finished_fan_outs.is_empty()
            || !self.peers.links[self.id.index()].outbox.is_empty()
    }

    fn serve_local_messages(&mut self, now: TurnTime) {
        while !self.is_on_borrower_thread {
            if let Some(own) = self.peers.links[self.id.index()].outbox.take() {
                self.on_message(self.id, own, now);
            } else if let Some(finished) = self.ongoing.finished_fan_outs.pop() {
                self.deliver_fan_out_reply(finished, now);
            } else {
                return;
            }
            self.ongoing.has_run_since_commit = true;
        }
    }

    /// Responds to a request with an error after a `prefix`, once `position` is durable.
    #[cold]
    pub(crate) fn refuse_request(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        (prefix, line): (Option<u8>, &str),
        position: Option<DurablePosition>,
    ) {
        if let Some(shipped) = &request.shipped {
            self.metrics.stats.count_error(ReplyOrigin::Started(shipped.row), line.as_bytes());
        }
        let (id, mut reply) = (request.request_id, Vec::from_iter(prefix));
        Reply::new(&mut reply, request.meta.protocol).error_line(line);
        self.respond_when_durable(from, id, args.bytes_len(), position, (reply, false));
    }
}
