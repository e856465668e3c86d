//! How a core sends requests to other cores, and handles their responses.
//!
//! Requests and responses for another core collect in its [`outbox`](super::outbox) and are sent as
//! one message at the end of the *turn* (event loop iteration).
//!
//! **Credit.** A request of an ordinary command takes one of the sender's credits for that core,
//! and the response returns it. Without credit, only that connection stops before the command. A
//! transaction needs no credit, because the requests that used it up may be waiting for the
//! transaction's locks. So the requests in flight between two cores are bounded in number,
//! bytes and arguments, and no core ever blocks. If the *ring*, the queue to the other core, is
//! full, the message stays in the outbox until the next turn. A core's requests to itself are
//! bounded likewise, because they may wait for locks.

use std::sync::LazyLock;

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{ArgRange, Args};
use eagle_shard::spec::CommandSpec;

use crate::{
    core::{
        Core,
        connection::{Session, StopReason},
        event::CoreActions,
        order,
        rpc::{
            link::{MANY_ARGS, weighted_args},
            message::{PeerMessage, PeerResponse, RequestOutcome},
        },
    },
    engine::request::{RequestContext, RequestId, RequestKind, RequestMeta},
    origin::{ConnId, CoreId, TurnTime},
    table,
};

/// Stores a reply if the `next` response is another one for the same connection. Handling the last
/// of them resumes and flushes the session for all.
#[inline]
pub(super) fn fill_inner_reply(
    core: &mut Core,
    from: CoreId,
    (response, bytes): (&PeerResponse, &[u8]),
    next: Option<&PeerResponse>,
) -> bool {
    let slot = |response: &PeerResponse| match (response.request_id, &response.outcome) {
        (RequestId::Reply { conn, request }, RequestOutcome::Reply { .. }) => Some((conn, request)),
        _ => None,
    };
    if let Some((conn, request)) = slot(response)
        && next.and_then(slot).is_some_and(|(other, _)| other == conn)
        && let Some(session) = core.sessions.all.get_mut(conn)
        && session.order.reads.as_ref().is_none_or(|reads| !reads.has_discarded())
        && session.script.is_none()
    {
        core.peers.links[from.index()].return_credit(response);
        session.replies.supply_buffer(|| core.sessions.spare_buffers.pop().unwrap_or_default());
        session.replies.fill_slot(request, bytes, None);
        return true;
    }
    false
}

impl Core {
    /// Whether a session's ordinary command may send a request to `to`. If not, the session stops
    /// until credit returns.
    pub(crate) fn has_credit(&mut self, to: CoreId, session: &mut Session) -> bool {
        self.has_credit_for(to, session, 0)
    }

    /// The same for a request with so many arguments.
    #[inline]
    pub(crate) fn has_credit_for(
        &mut self,
        to: CoreId,
        session: &mut Session,
        args: usize,
    ) -> bool {
        if session.keys_are_locked() {
            // The requests that used up the credit may be waiting for its keys.
            return true;
        }
        let link = &mut self.peers.links[to.index()];
        // Unlock requests have no response, so the size of the outbox bounds them.
        let has_capacity =
            to == self.id || link.outbox.request_bytes() < sizes::IN_FLIGHT_BYTES_MAX.get();
        let is_allowed = has_capacity
            && link.has_credit(self.peers.credit)
            && (args <= MANY_ARGS || link.has_credit_for_args());
        if !is_allowed {
            link.credit_waiters.push_back(session.conn);
            session.stop_reason = StopReason::AwaitsCredit;
        }
        is_allowed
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
        if kind == RequestKind::RunLocked && context.meta.spec.writes() {
            // The shard joins the transaction's two-phase commit.
            self.enlist_shard(to, conn);
        }
        let link = &mut self.peers.links[to.index()];
        if kind.has_response() {
            link.expect_response(context.args.bytes_len());
            if weighted_args(context) > MANY_ARGS && kind == RequestKind::Run {
                link.outstanding_args.push((request_id, weighted_args(context)));
            }
        }
        link.outbox.add_request(request_id, conn, kind, context);
    }

    /// Sends a request that runs no command and has no response.
    pub(crate) fn send_notice(&mut self, to: CoreId, conn: ConnId, kind: RequestKind, arg: &[u8]) {
        static PING: LazyLock<&CommandSpec> = LazyLock::new(|| table::spec_by_name("ping"));
        let all = [ArgRange { start: 0, end: arg.len() as u32 }];
        let context =
            RequestMeta::internal(*PING).with_args(Args::new(arg, &all), TurnTime::default());
        self.send_request(to, RequestId::Reply { conn, request: 0 }, conn, kind, &context);
    }

    /// Handles one response.
    pub(super) fn on_response(
        &mut self,
        from: CoreId,
        response: PeerResponse,
        bytes: &[u8],
        now: TurnTime,
    ) {
        let link = &mut self.peers.links[from.index()];
        link.return_credit(&response);
        if link.has_credit(self.peers.credit) {
            while let Some(conn) = self.peers.links[from.index()].credit_waiters.pop_front() {
                self.sessions.resume_session(conn, StopReason::AwaitsCredit);
            }
        }
        if matches!(response.outcome, RequestOutcome::Offloaded) {
            return;
        }
        if matches!(response.outcome, RequestOutcome::Failed) {
            self.enlist_failed_shard(from, response.request_id);
        }
        match response.request_id {
            RequestId::FanOut { fan_out, part } => {
                self.on_fan_out_response(fan_out, part, response.outcome, bytes, now);
            }
            RequestId::Reply { conn, request } => {
                self.on_reply_response((conn, request), response.outcome, bytes, now);
                order::advance(self, conn);
            }
        }
    }

    /// Puts a response into the reply slot that a session reserved for it.
    #[inline]
    fn on_reply_response(
        &mut self,
        (conn, request): (ConnId, u32),
        outcome: RequestOutcome,
        bytes: &[u8],
        now: TurnTime,
    ) {
        // If the reply exposes data that replicas may lack, it waits for them. The other core
        // flushed its changes before this response, so this core's next replication batch comes
        // after them.
        let is_unreplicated = outcome.is_unreplicated();
        let is_demoted = is_unreplicated && self.is_demoted();
        if is_unreplicated && !self.engine.gate.replicas.is_on() {
            self.refresh_replica_gate();
        }
        let Some(session) = self.sessions.all.get_mut(conn) else {
            return;
        };
        if session.order.reads.as_mut().is_some_and(|reads| reads.drops_response(request)) {
            return;
        }
        if is_demoted && !session.is_internal() || matches!(outcome, RequestOutcome::Failed) {
            session.close_after_sendable(self.engine.gate.watermarks());
        }
        let level = self.engine.durability_level(session.options.durability);
        let replicas = &mut self.engine.gate.replicas;
        let gate = if is_unreplicated { replicas.require_position(level) } else { None };
        // A transaction must not wait for a reply that will never come.
        let (is_in_transaction, is_reply) = (session.is_in_transaction(), outcome.is_reply());
        if is_in_transaction && !is_reply {
            session.replies.fill_slot(request, &[], None);
        }
        match outcome {
            RequestOutcome::Reply { .. }
            | RequestOutcome::Unreplicated { .. }
            | RequestOutcome::Pieces { .. } => {
                let spare = &mut self.sessions.spare_buffers;
                session.replies.supply_buffer(|| spare.pop().unwrap_or_default());
                if let RequestOutcome::Pieces { pieces, .. } = outcome {
                    session.replies.fill_pieces(request, pieces.into(), gate);
                } else {
                    session.replies.fill_slot(request, bytes, gate);
                }
                session.replies.count_errors(&mut self.metrics.stats);
                let unsent = session.unsent_bytes();
                if session.replies.has_free_slots() {
                    self.sessions.resume_session(conn, StopReason::AwaitsReplies);
                }
                self.sessions.mark_for_flush(conn);
                self.enforce_client_memory_limit(conn, unsent);
            }
            // Its data cannot be made durable.
            RequestOutcome::Failed => self.kill_client(conn, false),
            RequestOutcome::Truncated => {
                self.sessions.output_limit.disconnect(session, &mut self.metrics.stats);
                self.sessions.mark_for_flush(conn);
            }
            RequestOutcome::Report(_) | RequestOutcome::Offloaded => {
                unreachable!("a command has a reply")
            }
        }
        if is_in_transaction {
            if !is_reply {
                self.sessions.resume_session(conn, StopReason::AwaitsReplies);
            }
            self.resume_transaction(conn, now);
        }
    }

    /// Posts one message to each core for which there is anything to send.
    pub(crate) fn flush_links(&mut self, now: TurnTime, actions: &mut CoreActions) {
        self.engine.commit_before_output();
        self.peers.large_bytes_in_turn = 0;
        if self.peers.links.active().next().is_none() {
            return;
        }
        let first = actions.messages.len();
        self.peers.links.flush(|to, link| {
            if to == self.id {
                return;
            }
            let Some(mut message) = link.outbox.take() else { return };
            // A message that a full ring rejected retains its original timestamp.
            message.posted_us = if message.posted_us > 0 { message.posted_us } else { now.mono_us };
            actions.messages.push((to, message));
            if link.outstanding == 0 {
                // The outbox was full of unlock requests. They have no response that would resume
                // the connections waiting for credit.
                for conn in std::mem::take(&mut link.credit_waiters) {
                    self.sessions.resume_session(conn, StopReason::AwaitsCredit);
                }
            }
        });
        // Invalidations are posted before the response to the write that caused them.
        actions.messages[first..].sort_unstable_by_key(|(to, message)| {
            let responds = !message.responses.is_empty() || !message.order_notices.is_empty();
            (message.events.is_empty(), responds, to.0)
        });
    }

    /// Requests to other cores that have no response yet.
    #[must_use]
    pub fn requests_in_flight(&self) -> u64 {
        let others =
            self.peers.links.iter().enumerate().filter(|(index, _)| *index != self.id.index());
        others.map(|(_, link)| u64::from(link.outstanding)).sum()
    }

    /// Takes back a message that a full ring rejected. It is sent in the next turn.
    pub fn requeue_message(&mut self, to: CoreId, message: Box<PeerMessage>) {
        self.peers.links[to.index()].outbox.put_back(message);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        config::Config,
        core::{CoreConfig, event::CoreEvent},
        origin::PeerAddr,
        shared::SharedState,
    };

    #[test]
    fn pipeline_to_an_unresponsive_core_gets_backpressure() {
        // The other core never responds: first while a FLUSHALL that waits for it has locked all
        // keys, then without that. Of 50,000 requests, some would wait here and some there. Only a
        // few are in flight, the rest stay in the input, and reading is paused.
        const CREDIT: u32 = 100;
        const REQUESTS: usize = 50_000;
        for is_locked in [true, false] {
            let shared = Arc::new(SharedState::new(Config::default(), 2, 0, 0));
            let small = CoreConfig::small(0, 2);
            let config = CoreConfig { peer_credit: CREDIT, message_bytes_max: 1 << 20, ..small };
            let mut core = Core::new(&config, shared).expect("memory for a shard");
            let (now, mut actions) =
                (TurnTime { mono_us: 1, ..TurnTime::default() }, CoreActions::default());
            let [flusher, writer] = [0, 1].map(|index| ConnId { index, generation: 0 });
            for conn in [flusher, writer] {
                let peer = PeerAddr::Unix { path: String::new() };
                core.step(CoreEvent::Accepted { conn, peer, fd: 0 }, now, &mut actions);
            }
            if is_locked {
                core.step(
                    CoreEvent::Received { conn: flusher, bytes: &mut b"FLUSHALL\r\n".to_vec() },
                    now,
                    &mut actions,
                );
                core.end_turn(now, &mut actions);
            }
            let value = "v".repeat(100);
            let requests = (0..REQUESTS).map(|number| format!("SET key:{number} {value}\r\n"));
            let mut bytes = requests.collect::<String>().into_bytes();
            core.step(CoreEvent::Received { conn: writer, bytes: &mut bytes }, now, &mut actions);
            for _ in 0..REQUESTS {
                core.end_turn(now, &mut actions);
            }
            let session = core.sessions().find(|session| session.conn == writer).expect("open");
            assert!(
                session.activity.commands < 5 * u64::from(CREDIT),
                "{} commands were started",
                session.activity.commands
            );
            assert!(
                session.query_bytes() > sizes::PENDING_INPUT_MAX.get()
                    && actions.pause_reading == [writer],
                "reading is paused"
            );
            let in_flight: u32 = core.peers.links.iter().map(|link| link.outstanding).sum();
            assert!(in_flight <= 2 * CREDIT + 2, "{in_flight} requests are in flight");
        }
    }
}
