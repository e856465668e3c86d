//! How a core sends requests to other cores, and serves their requests.
//!
//! Requests and responses for another core collect in its outbox ([`crate::core::rpc::outbox`]) and
//! are sent as one message at the end of the turn. A core's requests to itself (its own parts of a
//! fan-out) take the same path, but are served in the same turn.
//!
//! **Credit.** A request of an ordinary command takes one of the sender's credits for that core,
//! and the response returns it. Without credit, only that connection stops before the command. A
//! transaction needs no credit, because the requests that used it up may be waiting for the
//! transaction's locks. So the requests in flight between two cores are bounded in number and
//! bytes, and no core ever blocks. If a ring is full, the message stays in the outbox until the
//! next turn. A core's requests to itself are bounded likewise, because they may wait for locks.
//!
//! A response that must wait for a commit is held in [`gated`](super::gated).

use eagle_resp::{Args, Reply};

use crate::{
    core::{
        Core,
        blocked::pause::PauseRequest,
        call::{self, NodeRun, Report},
        connection::{
            Ending, Halt, Session, command_memory::LARGE_BYTES, fairness::SHARE_REPLY_BYTES,
            table::session_in,
        },
        dispatch::{
            context::RequestContext,
            execute::{Caller, Executed, NoReply},
        },
        durability::commit_gate::DurablePosition,
        event::Actions,
        locks::table::{Hashes, Waiting},
        rpc::{
            link::{DelayedReport, REQUEST_BYTES_MAX, Unserved},
            message::{
                Message, Outcome, PeerRequest, PeerResponse, REDIRECT, REFUSED, RequestId,
                RequestKind,
            },
        },
    },
    origin::{ConnId, CoreId, Now},
    table,
};

impl Core {
    /// Whether a session's ordinary command may send a request to `to`. If not, the session is
    /// resumed when credit returns.
    pub(crate) fn has_credit(&mut self, to: CoreId, session: &Session) -> bool {
        if session.keys_are_locked() {
            // The requests that used up the credit may be waiting for its keys.
            return true;
        }
        let link = &mut self.peers.links[to.index()];
        // Unlock requests have no response, so the size of the outbox bounds them.
        let has_room = to == self.id || link.outbox.request_bytes() < REQUEST_BYTES_MAX;
        let may = has_room && link.has_credit(self.peers.credit);
        if !may {
            link.waiters.push_back(session.conn);
        }
        may
    }

    /// Puts a request into the outbox.
    pub(crate) fn send_request(
        &mut self,
        to: CoreId,
        request_id: RequestId,
        conn: ConnId,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) {
        if matches!(kind, RequestKind::RunPart | RequestKind::RunLocked)
            && context.terms.spec.writes()
        {
            self.join_transaction(to, conn);
        }
        let link = &mut self.peers.links[to.index()];
        if kind.has_response() {
            link.expect_response(context.args.bytes_len());
        }
        link.outbox.add_request(request_id, conn, kind, context);
    }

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
        let request = PeerRequest {
            request_id,
            conn,
            kind,
            terms: context.terms,
            first_arg: 0,
            argc: context.args.len() as u32,
        };
        let keys = self.hashes_of(kind, context);
        self.ongoing.locks.wait(Waiting { from, request, args: context.args.into(), keys });
    }

    /// Handles a received message: processes its responses and serves its requests.
    pub(crate) fn message(&mut self, from: CoreId, mut message: Box<Message>, now: Now) {
        if self.slots.is_some() {
            self.follow_cluster(now);
        }
        if message.posted_us > 0 {
            self.metrics.stats.waits.count_us(now.mono_us.saturating_sub(message.posted_us));
        }
        for part in message.slow.drain(..) {
            self.slow_part(&part, now);
        }
        for (fan_out, ns) in message.part_times.drain(..) {
            self.add_part_time(fan_out, ns);
        }
        if !message.lines.is_empty() {
            let lines = std::mem::take(&mut message.lines);
            self.take_lines(&lines);
        }
        if !message.events.is_empty() {
            let events = std::mem::take(&mut message.events);
            self.take_events(from, &events);
        }
        message.reservations.clear();
        let mut start = 0;
        for response in message.responses.drain(..) {
            let len = response.outcome.reply_len().unwrap_or_default();
            let bytes = &message.response_bytes[start..start + len];
            start += len;
            self.take_response(from, response, bytes, now);
        }
        if start >= LARGE_BYTES && !message.requests.is_empty() {
            // The message lives until its requests are served, which may take many turns.
            message.response_bytes = Vec::new();
        }
        let mut unserved = Unserved { from, message, next: 0 };
        if from != self.id {
            self.peers.unserved.push_back(unserved);
            return self.serve_requests(now);
        }
        // This core's requests to itself are served within the turn.
        while !unserved.is_served() {
            self.serve_some(&mut unserved, now);
        }
        self.peers.links[from.index()].outbox.recycle(unserved.message);
    }

    /// Serves requests in arrival order: one batch, and more until the turn has run too long. None
    /// are served while earlier responses use too much memory.
    pub(crate) fn serve_requests(&mut self, now: Now) {
        while !self.peers.unserved.is_empty()
            && !self.has_too_much_in_messages()
            && let Some(mut unserved) = self.peers.unserved.pop_front()
        {
            self.serve_some(&mut unserved, now);
            if unserved.is_served() {
                self.peers.links[unserved.from.index()].outbox.recycle(unserved.message);
            } else {
                self.peers.unserved.push_front(unserved);
            }
            if !self.peers.unserved.is_empty() && (self.has_responded_much() || self.is_turn_long())
            {
                return;
            }
        }
    }

    /// Whether the large responses of this turn should be sent before more are produced.
    #[inline]
    fn has_responded_much(&self) -> bool {
        self.peers.large_bytes_in_turn >= SHARE_REPLY_BYTES
    }

    /// Serves the next batch of a message's requests.
    fn serve_some(&mut self, unserved: &mut Unserved, now: Now) {
        let requests = &unserved.message.requests[unserved.next..];
        let requests = &requests[..requests.len().min(crate::core::BATCH)];
        if requests.len() > 1 {
            self.prefetch(
                requests.iter().filter_map(|request| Some((request.terms.db, request.terms.key?))),
            );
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
        message: &Message,
        now: Now,
    ) -> usize {
        let (mut sampled, is_clustered) = (0, self.slots.is_some());
        self.metrics.samples.begin(requests.len());
        for (index, request) in requests.iter().enumerate() {
            let args = message.args(request);
            let before = self.peers.response_bytes(from);
            if !is_clustered || !self.redirects(from, request, args) {
                self.serve(from, request, args, now);
            }
            let bytes = self.grown_since(from, before);
            if self.sample_ends_with(request, args, bytes) {
                self.end_sample_of(from, request, args, [message.bytes.len(), bytes]);
                sampled = index + 1;
            }
            if self.has_responded_much() {
                requests = &requests[..=index];
                break;
            }
        }
        let most = |request: &&PeerRequest| message.args(request).bytes_len();
        if let Some(ns) = self.metrics.samples.sample_if(sampled < requests.len())
            && let Some(request) = requests[sampled..].iter().max_by_key(most)
        {
            self.note_part(from, request, message.args(request), (ns, 0));
        }
        requests.len()
    }

    /// Serves one request.
    pub(crate) fn serve(&mut self, from: CoreId, request: &PeerRequest, args: Args<'_>, now: Now) {
        let room = self.room_for(request);
        let context =
            RequestContext { terms: request.terms, args, room, now: request.terms.time(now) };
        match request.kind {
            RequestKind::Busy | RequestKind::BusyAll => self.hear_of_busy(from, request, &context),
            RequestKind::Unlock | RequestKind::UnlockAll => {
                self.serve_unlock(from, request, &context, now);
            }
            RequestKind::Begin => self.begin_part(from, request.conn, args),
            RequestKind::Prepare => self.respond_prepared(from, request, args),
            RequestKind::Abort => self.commit_failed(),
            RequestKind::StopWaiting => self.let_leave(from, request.conn, now),
            RequestKind::CacheScript => self.ongoing.scripts.learn(&args[0], false),
            // The budget is checked at the end of each turn anyway.
            RequestKind::Reclaim => {}
            RequestKind::Unwatch => self.forget_watches((from, request.conn)),
            RequestKind::AwaitKeys => self.block_on_keys(from, request, &context),
            RequestKind::Unblocked => self.unblocked(request.request_id, args, now),
            RequestKind::Node => self.serve_node_command(from, request, args, now),
            RequestKind::Lock
            | RequestKind::LockAll
            | RequestKind::Run
            | RequestKind::RunAll
            | RequestKind::Await => {
                if self.must_wait(from, request, &context) {
                    if self.is_stopped_by_busy(request.kind, &context) {
                        return self.respond_busy(from, request, args);
                    }
                    self.wait_for_locks(from, request, &context);
                } else {
                    self.serve_now(from, request, &context);
                }
            }
            RequestKind::TryLock
            | RequestKind::TryLockAll
            | RequestKind::Read
            | RequestKind::ReadAll => {
                if self.must_wait(from, request, &context) {
                    self.peers.links[from.index()]
                        .outbox
                        .response_bytes()
                        .extend_from_slice(REFUSED);
                    self.respond(
                        from,
                        request.request_id,
                        args.bytes_len(),
                        Outcome::Reply { len: REFUSED.len() },
                    );
                } else {
                    self.serve_now(from, request, &context);
                }
            }
            RequestKind::RunPart | RequestKind::RunLocked => {
                self.serve_now(from, request, &context);
            }
        }
    }

    /// Queues another core's request until its keys are unlocked.
    fn wait_for_locks(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        let keys = self.hashes_of(request.kind, context);
        let request = PeerRequest { first_arg: 0, ..*request };
        self.ongoing.locks.wait(Waiting { from, request, args: context.args.into(), keys });
    }

    /// Unlocks some or all keys, and serves the requests that waited for them.
    fn serve_unlock(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
        now: Now,
    ) {
        let (keys, is_everything) =
            (self.hashes_of(request.kind, context), request.kind == RequestKind::UnlockAll);
        self.ongoing.busy.forget((from, request.conn));
        self.commit_part((from, request.conn), &keys, is_everything);
        if request.terms.spec.writes() {
            // The end of the transaction is in the replication stream by now.
            let copies = &mut self.durability.gate.copies;
            keys.iter().for_each(|hash| copies.wrote(Some(*hash)));
            if is_everything {
                copies.wrote(None);
            }
        }
        self.free_marks(from, request);
        if is_everything {
            self.ongoing.locks.unlock_everything(request.terms.spec.writes());
        } else {
            self.ongoing.locks.unlock(&keys);
        }
        self.propagate_late();
        self.serve_unlocked(now);
        self.serve_waiting(now);
    }

    /// Runs this core's part of a node command. The report is sent immediately, or once its
    /// condition is met.
    fn serve_node_command(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        now: Now,
    ) {
        let run = self.run_of(table::row(request.terms.spec));
        let Some(NodeRun::Every { each, .. } | NodeRun::EveryLater { each, .. }) = run else {
            unreachable!(
                "only a command of all cores asks for reports: {}",
                request.terms.spec.name
            )
        };
        let (conn, db) = (request.conn, request.terms.db);
        let (request_id, request_bytes) = (request.request_id, args.bytes_len());
        let timer = self.start_request_timer(request, args);
        let report = each(self, &call::CoreCall { args, now, from, conn, db });
        self.end_request_timer(from, request, args, timer);
        match report.part {
            Report::WhenStill => {
                let request = PauseRequest { from, conn, request_id, request_bytes };
                self.ongoing.pause.requests.push(request);
                self.tell_of_pause();
            }
            Report::WhenKilled { count, victims } => {
                let killed = (count, victims, request.terms.in_transaction);
                let request = PauseRequest { from, conn, request_id, request_bytes };
                self.report_when_killed(request, killed, now);
            }
            Report::WhenSynced { durable_position, due_us } => {
                self.peers.delayed_reports.push(DelayedReport {
                    to: from,
                    conn,
                    request_id,
                    request_bytes,
                    durable_position,
                    due_us,
                });
            }
            _ => self.respond(from, request_id, request_bytes, Outcome::Report(Box::new(report))),
        }
    }

    /// The key hashes of a request: all arguments of a lock request, or else the command's keys.
    pub(crate) fn hashes_of(&self, kind: RequestKind, context: &RequestContext<'_>) -> Hashes {
        match kind {
            RequestKind::Lock | RequestKind::TryLock | RequestKind::Busy | RequestKind::Unlock => {
                return context.args.iter().map(|key| self.key(key).hashed.hash.raw()).collect();
            }
            // Their arguments are keys for the slot check, not keys to lock individually.
            RequestKind::LockAll
            | RequestKind::TryLockAll
            | RequestKind::BusyAll
            | RequestKind::UnlockAll => {
                return Hashes::new();
            }
            _ => {}
        }
        context.hashes(self.hash_seed).collect()
    }

    /// Responds that the keys are locked, with the reason if the command still must not run.
    fn respond_locked(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        let writes = request.terms.spec.writes();
        let said = ((from, request.conn), request.terms.part);
        let obstacle = if writes { self.why_no_transaction(Some(said)) } else { None };
        let is_late =
            !self.ongoing.watched.is_empty() && self.has_changed((from, request.conn), context.now);
        let redirect = request.terms.key.and_then(|key| {
            self.why_not_served(
                request.terms.spec,
                key.slot,
                context.args.iter(),
                request.terms.slot_check,
            )
        });
        let bytes = self.peers.links[from.index()].outbox.response_bytes();
        let start = bytes.len();
        if let Some(why) = redirect {
            bytes.push(REDIRECT);
            Reply::new(bytes, context.terms.protocol).error_line(&why.to_string());
        } else if let Some(why) = obstacle {
            Reply::new(bytes, context.terms.protocol).error_line(why);
        } else if is_late {
            // A single byte signals that a watched key has changed.
            bytes.push(b'1');
        }
        let len = bytes.len() - start;
        self.respond(from, request.request_id, context.args.bytes_len(), Outcome::Reply { len });
    }

    pub(crate) fn serve_now(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        if request.kind.locks() {
            self.lock_for(request, context);
        }
        if matches!(
            request.kind,
            RequestKind::Lock
                | RequestKind::LockAll
                | RequestKind::TryLock
                | RequestKind::TryLockAll
        ) {
            return self.respond_locked(from, request, context);
        }
        let is_of_transaction =
            matches!(request.kind, RequestKind::RunPart | RequestKind::RunLocked);
        let caller = Caller::of((from, request.conn), is_of_transaction);
        let mut bytes = std::mem::take(self.peers.links[from.index()].outbox.response_bytes());
        let start = bytes.len();
        let is_refusable = request.kind.runs() || request.kind == RequestKind::Await;
        let timer = self.start_request_timer(request, context.args);
        let executed = self.execute(caller, context, is_refusable, &mut bytes);
        if !matches!(executed, Err(NoReply::Waits | NoReply::Offloads)) {
            self.end_request_timer(from, request, context.args, timer);
        }
        self.metrics.stats.served += 1;
        let (request_id, request_bytes) = (request.request_id, context.args.bytes_len());
        if let Ok(Executed { waits_ms: Some(wait_ms), .. }) = executed
            && request.kind == RequestKind::Await
        {
            bytes.truncate(start);
            *self.peers.links[from.index()].outbox.response_bytes() = bytes;
            self.block_client(from, request, context, wait_ms);
            return self.respond(from, request_id, request_bytes, Outcome::Reply { len: 0 });
        }
        self.respond_executed(from, request, context, executed, (bytes, start));
        if !is_of_transaction && self.may_serve() {
            self.serve_ready(context.now);
        }
    }

    /// Responds with a command's result: immediately, once it is durable, or after a stalled or
    /// offloaded command has run. The response is `bytes` from `start` on.
    fn respond_executed(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
        executed: Result<Executed, NoReply>,
        (mut bytes, start): (Vec<u8>, usize),
    ) {
        let (request_id, request_bytes) = (request.request_id, context.args.bytes_len());
        let is_of_transaction =
            matches!(request.kind, RequestKind::RunPart | RequestKind::RunLocked);
        // Replicas only get a transaction when it has ended, and its reply then waits for them. If
        // this response waited instead, the keys would stay locked while a replica hangs.
        let (writes, reached) = (context.terms.spec.writes(), self.durability.gate.reached());
        let is_reply = matches!(request_id, RequestId::Reply { .. });
        let (is_early, mut is_uncopied) = (is_of_transaction && (writes || is_reply), false);
        let waits_for = |position: DurablePosition| {
            is_uncopied = is_early && !writes && position.copied > reached.copied;
            if is_early { DurablePosition { copied: 0, ..position } } else { position }
        };
        match executed.map(|executed| executed.durable_position.map(waits_for)) {
            Err(NoReply::Cut) => {
                *self.peers.links[from.index()].outbox.response_bytes() = bytes;
                self.respond(from, request_id, request_bytes, Outcome::Cut);
            }
            Err(NoReply::Waits) => {
                *self.peers.links[from.index()].outbox.response_bytes() = bytes;
                self.wait_for_locks(from, request, context);
            }
            Err(NoReply::Offloads) => {
                *self.peers.links[from.index()].outbox.response_bytes() = bytes;
                self.respond(from, request_id, request_bytes, Outcome::Offloaded);
                self.offload(from, *request, context, context.args.into());
            }
            Ok(Some(durable_position)) if !reached.covers(durable_position) => {
                let gated = (bytes.split_off(start), is_uncopied);
                *self.peers.links[from.index()].outbox.response_bytes() = bytes;
                self.respond_later(from, request_id, request_bytes, durable_position, gated);
            }
            _ => {
                let len = bytes.len() - start;
                *self.peers.links[from.index()].outbox.response_bytes() = bytes;
                self.count_response_memory(from, Some(context.terms.spec), len);
                self.respond(from, request_id, request_bytes, Outcome::reply(len, is_uncopied));
            }
        }
    }

    /// Serves the requests that can proceed after an unlock.
    pub(crate) fn serve_waiting(&mut self, now: Now) {
        while let Some(waiting) = self.ongoing.locks.next_free() {
            let context = RequestContext {
                terms: waiting.request.terms,
                args: waiting.args.as_args(),
                room: self.room_for(&waiting.request),
                now,
            };
            if self.slots.is_some() && self.redirects(waiting.from, &waiting.request, context.args)
            {
                continue;
            }
            let part = waiting.request.terms.part;
            if part.bytes > 0 && self.waits_for_admission(part, now) {
                self.ongoing.locks.wait(waiting);
                continue;
            }
            self.metrics.samples.begin(1);
            let before = self.peers.response_bytes(waiting.from);
            self.serve_now(waiting.from, &waiting.request, &context);
            let bytes = [context.args.bytes_len(), self.grown_since(waiting.from, before)];
            self.end_sample_of(waiting.from, &waiting.request, context.args, bytes);
        }
    }

    /// The response bytes produced for a core since the count was `before`.
    fn grown_since(&mut self, from: CoreId, before: usize) -> usize {
        // The outbox may have started another message.
        let grown = self.peers.response_bytes(from).wrapping_sub(before);
        usize::try_from(grown.cast_signed()).unwrap_or(0)
    }

    /// Responds to a request of `request_bytes` bytes.
    pub(crate) fn respond(
        &mut self,
        to: CoreId,
        request_id: RequestId,
        request_bytes: usize,
        outcome: Outcome,
    ) {
        self.peers.links[to.index()].outbox.add_response(PeerResponse {
            request_id,
            request_bytes,
            is_late: false,
            outcome,
        });
    }

    /// Responds to a request that was offloaded.
    pub(crate) fn respond_late(&mut self, to: CoreId, request_id: RequestId, outcome: Outcome) {
        if let Outcome::Pieces(pieces) = &outcome {
            self.count_response_memory(to, None, pieces.iter().map(Vec::len).sum());
        }
        let response = PeerResponse { request_id, request_bytes: 0, is_late: true, outcome };
        self.peers.links[to.index()].outbox.add_response(response);
    }

    /// Handles one response.
    fn take_response(&mut self, from: CoreId, response: PeerResponse, bytes: &[u8], now: Now) {
        let link = &mut self.peers.links[from.index()];
        link.outstanding -= u32::from(!response.is_late);
        link.outstanding_bytes -= response.request_bytes;
        if link.has_credit(self.peers.credit) {
            while let Some(conn) = self.peers.links[from.index()].waiters.pop_front() {
                self.resume(conn, Halt::Credit);
            }
        }
        if matches!(response.outcome, Outcome::Offloaded) {
            return;
        }
        match response.request_id {
            RequestId::FanOut { fan_out, part } => {
                self.take_part(fan_out, part, response.outcome, bytes, now);
            }
            RequestId::Reply { conn, request } => {
                // The other core flushed its changes before this response, so this core's next
                // replication batch comes after them.
                let is_uncopied = matches!(response.outcome, Outcome::Uncopied { .. });
                let copied = if is_uncopied { self.durability.gate.copies.promise() } else { 0 };
                let gate = (copied > 0).then(|| DurablePosition::copied(copied));
                let is_void = is_uncopied && self.is_demoted();
                let Some(session) = session_in(&mut self.sessions.all, conn) else {
                    return;
                };
                // A transaction must not wait for a reply that will never come.
                let is_in_transaction = session.is_in_transaction();
                let is_reply = response.outcome.reply_len().is_some()
                    || matches!(response.outcome, Outcome::Pieces(_));
                if is_in_transaction && !is_reply {
                    session.replies.fill(request, &[], None);
                }
                match response.outcome {
                    Outcome::Reply { .. } | Outcome::Uncopied { .. } | Outcome::Pieces(_) => {
                        let spare = &mut self.sessions.spare;
                        session.replies.lend(|| spare.pop().unwrap_or_default());
                        match response.outcome {
                            Outcome::Pieces(pieces) => session.replies.fill_pieces(request, pieces),
                            _ => session.replies.fill(request, bytes, gate),
                        }
                        if is_void && session.ending != Ending::Closed && !session.is_of_node() {
                            session.ending = Ending::Now;
                        }
                        let unsent = session.unsent_bytes();
                        if session.replies.has_places() {
                            self.resume(conn, Halt::Replies);
                        }
                        self.sessions.list(conn);
                        self.note_client_growth(conn, unsent);
                    }
                    Outcome::Failed => self.kill(conn, false),
                    Outcome::Cut => {
                        self.sessions.output_limit.disconnect(session, &mut self.metrics.stats);
                        self.sessions.list(conn);
                    }
                    Outcome::Report(_) | Outcome::Offloaded => {
                        unreachable!("a command has a reply")
                    }
                }
                if is_in_transaction {
                    self.may_end_transaction(conn, now);
                }
            }
        }
    }

    /// Serves this core's requests to itself, and passes the replies of finished fan-outs to their
    /// sessions, until nothing is left. A borrower leaves that to the core's own thread.
    pub(crate) fn settle(&mut self, now: Now) {
        while !self.is_lent {
            if let Some(own) = self.peers.links[self.id.index()].outbox.take() {
                self.message(self.id, own, now);
            } else if let Some(finished) = self.ongoing.finished.pop() {
                self.finish(&finished, now);
            } else {
                return;
            }
        }
    }

    /// Posts one message to each core for which there is anything to send.
    pub(crate) fn flush_links(&mut self, now: Now, actions: &mut Actions) {
        self.peers.large_bytes_in_turn = 0;
        let first = actions.post.len();
        for index in 0..self.peers.links.len() {
            let link = &mut self.peers.links[index];
            if index == self.id.index() {
                continue;
            }
            let Some(mut message) = link.outbox.take() else { continue };
            // A message that a full ring rejected retains its original timestamp.
            message.posted_us = if message.posted_us > 0 { message.posted_us } else { now.mono_us };
            actions.post.push((CoreId(index as u16), message));
            if link.outstanding == 0 {
                // The outbox was full of unlock requests. They have no response that would resume
                // the connections waiting for credit.
                for conn in std::mem::take(&mut link.waiters) {
                    self.resume(conn, Halt::Credit);
                }
            }
        }
        // Invalidations are posted before the response to the write that caused them.
        actions.post[first..]
            .sort_by_key(|(_, message)| (message.events.is_empty(), !message.responses.is_empty()));
    }

    /// Requests to other cores that have no response yet.
    #[must_use]
    pub fn requests_in_flight(&self) -> u64 {
        let others =
            self.peers.links.iter().enumerate().filter(|(index, _)| *index != self.id.index());
        others.map(|(_, link)| u64::from(link.outstanding)).sum()
    }

    /// Takes back a message that a full ring rejected. It is sent in the next turn.
    pub fn refused(&mut self, to: CoreId, message: Box<Message>) {
        self.peers.links[to.index()].outbox.put_back(message);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        config::Config,
        core::{CoreConfig, PENDING_MAX, event::Event},
        origin::Peer,
        shared::Shared,
    };

    #[test]
    fn who_sends_ahead_of_a_core_that_does_not_answer_is_read_no_further() {
        // The other core never responds: first while a FLUSHALL that waits for it has locked all
        // keys, then without that. Of 50,000 requests, some would wait here and some there. Only a
        // few are in flight, the rest stay in the input, and reading is paused.
        const CREDIT: u32 = 100;
        const REQUESTS: usize = 50_000;
        for is_held in [true, false] {
            let shared = Arc::new(Shared::new(Config::default(), 2, 0, 0));
            let small = CoreConfig::small(0, 2);
            let config = CoreConfig { credit: CREDIT, message_bytes_max: 1 << 20, ..small };
            let mut core = Core::new(&config, shared).expect("memory for a shard");
            let (now, mut actions) = (Now { mono_us: 1, ..Now::default() }, Actions::default());
            let [flusher, writer] = [0, 1].map(|index| ConnId { index, generation: 0 });
            for conn in [flusher, writer] {
                let peer = Peer::Unix { path: String::new() };
                core.step(Event::Accepted { conn, peer, fd: 0 }, now, &mut actions);
            }
            if is_held {
                core.step(
                    Event::Received { conn: flusher, bytes: &mut b"FLUSHALL\r\n".to_vec() },
                    now,
                    &mut actions,
                );
                core.end_turn(now, &mut actions);
            }
            let value = "v".repeat(100);
            let requests = (0..REQUESTS).map(|number| format!("SET key:{number} {value}\r\n"));
            let mut bytes = requests.collect::<String>().into_bytes();
            core.step(Event::Received { conn: writer, bytes: &mut bytes }, now, &mut actions);
            for _ in 0..REQUESTS {
                core.end_turn(now, &mut actions);
            }
            let session = core.sessions().find(|session| session.conn == writer).expect("open");
            assert!(
                session.commands < 5 * u64::from(CREDIT),
                "{} commands were started",
                session.commands
            );
            assert!(
                session.query_bytes() > PENDING_MAX && actions.pause == [writer],
                "reading is paused"
            );
            let under_way: u32 = core.peers.links.iter().map(|link| link.outstanding).sum();
            assert!(under_way <= 2 * CREDIT + 2, "{under_way} requests are in flight");
        }
    }
}
