//! Responses and reports that are held back until the data that they expose is durable.
//!
//! A response to another core's request waits for the same *durable position* as a reply would: how
//! far the log must be written, synced or replicated. The commit gate's *watermarks* are how far it
//! is. A response that must wait is held here while others overtake it; the client's reply queue
//! restores the order. A *report* (a core's part of `WAITAOF`) on whether something is durable is
//! held likewise, but only until its client's timeout.
//!
//! A pipeline must not stop for each such response. One that waits for a sync has a notice ahead of
//! it. Otherwise the client's core takes over the wait for replicas, so that no reply is pending
//! when a transaction wants to start. It also does so within a transaction that may write, which
//! must not lose a response when its replicas are gone.

use std::ops::Range;

use eagle_resp::{ReplyPiece, pieces};

use crate::{
    core::{
        Core,
        connection::Session,
        rpc::{
            link::{DelayedReport, GatedResponse, ReportRequest, ResponseBytes},
            message::RequestOutcome,
            report::ReportPayload,
        },
    },
    engine::{
        durability::{
            commit_gate::{DurabilityLevel, DurablePosition},
            sync_round,
        },
        request::{PipelineRole, RequestId, WakeReason},
    },
    origin::{ConnId, CoreId, TurnTime},
};

/// Whether the client's core waits for replicas in place of the shard that has executed a request.
#[inline]
pub(crate) fn defers_replicas(role: PipelineRole, position: DurablePosition) -> bool {
    position.replica_batch > 0
        && role != PipelineRole::Single
        && position.level == DurabilityLevel::Written
}

#[inline]
fn is_awaited(core: &Core, position: DurablePosition) -> bool {
    core.engine.gate.may_hold_replies() && !core.engine.gate.watermarks().covers(position)
}

impl Core {
    /// Responds to a request of `request_bytes` bytes as soon as a position is durable. Replicas
    /// may lack the data that an *unreplicated* response exposes.
    pub(crate) fn respond_when_durable(
        &mut self,
        to: CoreId,
        request_id: RequestId,
        request_bytes: usize,
        position: Option<DurablePosition>,
        (bytes, is_unreplicated): (impl AsRef<[u8]> + Into<ResponseBytes>, bool),
    ) {
        let Some(durable_position) = position.filter(|it| is_awaited(self, *it)) else {
            let bytes = bytes.as_ref();
            self.peers.links[to.index()].outbox.response_bytes().extend_from_slice(bytes);
            self.count_response_memory(to, None, bytes.len());
            let outcome = RequestOutcome::reply(bytes.len(), is_unreplicated);
            return self.peers.respond(to, request_id, request_bytes, outcome);
        };
        self.peers.push_gated(GatedResponse {
            to,
            request_id,
            request_bytes: Some(request_bytes),
            durable_position,
            is_unreplicated,
            bytes: bytes.into(),
            pieces: Vec::new(),
            is_after_offload: false,
        });
    }

    /// The same for a response in pieces.
    #[cold]
    pub(crate) fn respond_in_pieces(
        &mut self,
        to: CoreId,
        request_id: RequestId,
        request_bytes: usize,
        position: Option<DurablePosition>,
        (pieces, is_unreplicated): (Vec<ReplyPiece>, bool),
    ) {
        self.peers.separate_bytes =
            self.peers.separate_bytes.wrapping_add(pieces::total_len(&pieces));
        let Some(durable_position) = position.filter(|it| is_awaited(self, *it)) else {
            self.count_response_memory(to, None, pieces::owned_len(&pieces));
            let outcome = RequestOutcome::pieces(pieces, is_unreplicated);
            return self.peers.respond(to, request_id, request_bytes, outcome);
        };
        self.peers.push_gated(GatedResponse {
            to,
            request_id,
            request_bytes: Some(request_bytes),
            durable_position,
            is_unreplicated,
            bytes: ResponseBytes::new(),
            pieces,
            is_after_offload: false,
        });
    }

    /// Moves responses that are durable now into their outboxes.
    pub(crate) fn send_gated_responses(&mut self, now: TurnTime) {
        let watermarks = self.engine.gate.watermarks();
        self.peers.report_applied(watermarks.written);
        for queue in 0..self.peers.gated_responses.len() {
            while self.peers.gated_responses[queue]
                .front()
                .is_some_and(|gated| watermarks.covers(gated.durable_position))
            {
                let gated =
                    self.peers.gated_responses[queue].pop_front().expect("the front was checked");
                self.peers.release_gated(&gated);
                // Without a size, it is the reply to a client that was blocked on a key.
                let Some(request_bytes) = gated.request_bytes else {
                    self.send_unblocked(
                        gated.to,
                        gated.request_id,
                        WakeReason::Reply,
                        &[&gated.bytes],
                    );
                    continue;
                };
                let GatedResponse { to, request_id: id, pieces, is_unreplicated, .. } = gated;
                if gated.is_after_offload {
                    self.respond_after_offload(to, id, RequestOutcome::pieces(pieces, false));
                } else if pieces.is_empty() {
                    let reply = (&gated.bytes[..], is_unreplicated);
                    self.respond_when_durable(to, id, request_bytes, None, reply);
                } else {
                    self.respond_in_pieces(to, id, request_bytes, None, (pieces, is_unreplicated));
                }
            }
        }
        if !self.peers.delayed_reports.is_empty() {
            self.send_due_reports(now);
        }
        self.drain_local_messages(now);
    }

    fn send_due_reports(&mut self, now: TurnTime) {
        let (watermarks, draining) = (self.engine.gate.watermarks(), self.engine.draining);
        let is_due = |gated: &mut DelayedReport| {
            let is_satisfied = gated.report_window_us.start <= now.mono_us
                && watermarks.covers(gated.durable_position);
            is_satisfied || gated.report_window_us.end <= now.mono_us || draining
        };
        let due: Vec<DelayedReport> = self.peers.delayed_reports.extract_if(.., is_due).collect();
        for gated in due {
            let payload = ReportPayload::Synced(watermarks.covers(gated.durable_position));
            self.send_report(gated.request, payload);
        }
    }

    /// A report on whether all of this core's writes so far are synced, here and on the in-sync
    /// replicas. It is sent once they are, or at the end of `window_us` (monotonic microseconds),
    /// but not before its start. A sync is started immediately.
    pub fn report_synced_in_window(&mut self, window_us: Range<u64>) -> ReportPayload {
        let end = self.engine.position_before_idle_markers();
        let (replicas, level) = (&mut self.engine.gate.replicas, DurabilityLevel::Synced);
        let durable_position = DurablePosition {
            replica_batch: replicas.batch_for_read(std::iter::empty(), true, level),
            ..DurablePosition::new(end, level)
        };
        replicas.request(durable_position);
        if self.engine.gate.commits_need_file_io() {
            self.engine.storage.request_durability(durable_position, self.engine.gate.watermarks());
        }
        ReportPayload::WhenSynced { durable_position, report_window_us: window_us }
    }

    /// Handles a failed write or sync of the log. The replies and responses that wait for it must
    /// never be sent.
    pub(crate) fn on_commit_failed(&mut self) {
        self.engine.stop_committing();
        self.drop_undurable_replies();
    }

    /// Whether a reply or a response waits for the replicas, or for a disk that has not failed.
    pub(crate) fn has_gated_replies(&self) -> bool {
        let watermarks = self.engine.gate.watermarks();
        let is_gated = |session: &Session| {
            let outer = session.script.as_ref().map(|script| &*script.client_replies);
            outer.unwrap_or(&session.replies).awaits_durability(watermarks)
        };
        !self.engine.gate.replicas.is_fully_acked()
            || !self.engine.gate.has_failed()
                && (self.peers.gated_responses.iter().any(|queue| !queue.is_empty())
                    || self.sessions().any(is_gated))
    }

    /// Closes the connections with gated replies, whose positions will never be reached.
    pub(crate) fn drop_undurable_replies(&mut self) {
        self.engine.lose_publication_gates();
        let (watermarks, replicas) = (self.engine.gate.watermarks(), &self.engine.gate.replicas);
        // After a demotion nothing gates the further reads of a running script.
        let has_lost_keys = self.is_demoted()
            && replicas.batch_for_read(std::iter::empty(), true, DurabilityLevel::Written) > 0;
        let is_undurable = |session: &Session| {
            // While a script runs, its client's earlier replies are stored there.
            let outer = session.script.as_ref().map(|script| &*script.client_replies);
            // Its own reply only gets its gate when it ends.
            let own = session.script.as_ref().and_then(|script| script.durable_position);
            session.replies.awaits_durability(watermarks)
                || own.is_some_and(|position| !watermarks.covers(position))
                || outer.is_some_and(|all| has_lost_keys || all.awaits_durability(watermarks))
        };
        self.ongoing.proxies.drop_replies(&self.sessions, &is_undurable);
        let gated = self.sessions.all.connections().filter(|session| is_undurable(session));
        for conn in gated.map(|session| session.conn).collect::<Vec<ConnId>>() {
            self.sessions.get_mut(conn).expect("it was found").close_after_sendable(watermarks);
            self.kill_client(conn, false);
        }
        // A response that only waits for a healthy disk is still sent. Otherwise a transaction's
        // coordinator would take the failure for a disk error, and the shard would stop writing.
        let (for_storage, for_replicas) = self.peers.gated_responses.split_at_mut(2);
        let has_failed = self.engine.has_storage_failed();
        let lost = for_storage.iter_mut().filter(|_| has_failed).chain(for_replicas);
        for gated in lost.flat_map(std::mem::take).collect::<Vec<_>>() {
            self.peers.release_gated(&gated);
            match gated.request_bytes {
                Some(_) if gated.is_after_offload => {
                    self.respond_after_offload(gated.to, gated.request_id, RequestOutcome::Failed);
                }
                Some(request_bytes) => {
                    self.peers.respond(
                        gated.to,
                        gated.request_id,
                        request_bytes,
                        RequestOutcome::Failed,
                    );
                }
                None => self.send_unblocked(gated.to, gated.request_id, WakeReason::Failed, &[]),
            }
        }
        for gated in std::mem::take(&mut self.peers.delayed_reports) {
            let ReportRequest { from, request_id, request_bytes, .. } = gated.request;
            self.peers.respond(from, request_id, request_bytes, RequestOutcome::Failed);
        }
    }

    /// Advances the engine's sync rounds, and sends their messages.
    pub(crate) fn advance_sync_rounds(&mut self) {
        if sync_round::end_turn(&mut self.engine) {
            self.drop_undurable_replies();
        }
        while let Some((to, position)) = self.engine.rounds.messages.pop() {
            match (&mut self.peers.links[to.index()].outbox, position) {
                (outbox, Some(position)) => outbox.growing().sync_request = Some(position),
                (outbox, None) => outbox.growing().reports_sync = true,
            }
        }
    }
}
