//! Passes a command to the core's engine, and its results to clients.

use eagle_resp::{Reply, ReplyReferences};
use eagle_shard::{
    call::Call,
    memory::admission::Admission,
    shard::{ExecOptions, Shard},
};

use crate::{
    core::{
        Core,
        connection::{Session, replies::MuteMode},
    },
    engine::{
        execute::{ExecOutcome, NoReply},
        latency_events::LatencyEvent,
        request::{RequestContext, RequestId, RequestKind},
    },
    origin::ClientId,
};

impl Core {
    /// Executes a command on this core's shard for a session.
    #[inline]
    pub(crate) fn execute_for_session(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
    ) {
        let (mute, mut no_reply) = (session.replies.next_mute(), None);
        let client = Some((self.id, session.conn));
        session.replies.write_referring(|out, references| {
            let executed =
                self.admit_and_execute(client, context, out, Some(references), Shard::execute_with);
            executed.map_err(|reason| no_reply = Some(reason)).unwrap_or_default().durable_position
        });
        match no_reply {
            None => {}
            Some(NoReply::Truncated) => {
                self.handle_truncated_reply(session, mute != MuteMode::Unmuted);
            }
            Some(NoReply::Stalled) => {
                session.replies.restore_mute(mute);
                self.queue_locally(session, context);
            }
            Some(NoReply::NeedsOffload) => {
                session.replies.restore_mute(mute);
                match self.postpone_offload(context) {
                    Some(context) => self.queue_locally(session, &context),
                    None => self.offload_local(session, context),
                }
            }
        }
        if !context.meta.scope.is_locked() && self.can_serve_blocked() {
            self.serve_ready_keys(context.now);
        }
    }

    /// Queues a command for this core's shard as if its keys were locked.
    #[cold]
    fn queue_locally(&mut self, session: &mut Session, context: &RequestContext<'_>) {
        let request = session.reserve_reply_slot(context.meta.spec);
        let request_id = RequestId::Reply { conn: session.conn, request };
        self.wait_for_keys(
            self.id,
            request_id,
            session.conn,
            RequestKind::for_command(context),
            context,
        );
    }

    /// Executes a command on this core's shard, for a client or for the node itself.
    ///
    /// # Errors
    /// There is no reply, and `out` is unchanged.
    pub(crate) fn execute(
        &mut self,
        client: Option<ClientId>,
        context: &RequestContext<'_>,
        out: &mut Vec<u8>,
    ) -> Result<ExecOutcome, NoReply> {
        self.admit_and_execute(client, context, out, None, Shard::execute_with)
    }

    /// The same for a reply that may refer to stored values.
    pub(crate) fn execute_referring(
        &mut self,
        client: ClientId,
        context: &RequestContext<'_>,
        out: &mut Vec<u8>,
        references: &mut ReplyReferences,
    ) -> Result<ExecOutcome, NoReply> {
        self.admit_and_execute(Some(client), context, out, Some(references), Shard::execute_with)
    }

    /// The same with a function that performs the call on the shard.
    #[inline]
    pub(crate) fn admit_and_execute(
        &mut self,
        client: Option<ClientId>,
        context: &RequestContext<'_>,
        out: &mut Vec<u8>,
        references: Option<&mut ReplyReferences>,
        run: impl FnOnce(&mut Shard, &mut Call<'_>, ExecOptions) -> Option<u64>,
    ) -> Result<ExecOutcome, NoReply> {
        self.hold.load.commands += u64::from(context.meta.scope.may_wait());
        let admission = match self.config.latency_threshold_ms {
            0 => self.engine.admit(context),
            _ => self.admit_timed(context),
        };
        match admission {
            Admission::Runs => self.execute_admitted(client, context, out, references, run),
            Admission::Waits => Err(NoReply::Stalled),
            Admission::Refused(refusal) => {
                Reply::new(out, context.meta.protocol).error_line(refusal.line());
                Ok(ExecOutcome::default())
            }
        }
    }

    /// The same after admission.
    #[inline]
    pub(crate) fn execute_admitted(
        &mut self,
        client: Option<ClientId>,
        context: &RequestContext<'_>,
        out: &mut Vec<u8>,
        references: Option<&mut ReplyReferences>,
        run: impl FnOnce(&mut Shard, &mut Call<'_>, ExecOptions) -> Option<u64>,
    ) -> Result<ExecOutcome, NoReply> {
        self.ongoing.keyspace_events.current_client = client;
        let executed = self.engine.execute(client, context, out, references, run);
        if !self.engine.changes.is_empty() {
            self.notify_changes(client.map(|client| (client, &context.meta)));
        }
        if !self.engine.locks.is_empty() {
            self.invalidate_expired_keys(context);
        }
        if context.meta.tracks_reads {
            self.track_read_keys(context);
        }
        executed
    }

    /// Admits a command, and records a slow eviction for it as a latency event.
    fn admit_timed(&mut self, context: &RequestContext<'_>) -> Admission {
        if self.config.memory_limit() == 0 || !context.meta.spec.writes() {
            return self.engine.admit(context);
        }
        let (evicted, start_ns) = (self.engine.shard.stats.evicted, self.metrics.timing.now_ns());
        let admission = self.engine.admit(context);
        if self.engine.shard.stats.evicted > evicted {
            let (event, us) =
                (LatencyEvent::EvictionCycle, (self.metrics.timing.now_ns() - start_ns) / 1000);
            self.engine.record_latency(event, us, context.now);
        }
        admission
    }

    /// Disconnects the current command's client because its reply was truncated, unless the client
    /// has turned replies off.
    pub(crate) fn handle_truncated_reply(&mut self, session: &mut Session, is_muted: bool) {
        if !is_muted {
            self.sessions.output_limit.disconnect(session, &mut self.metrics.stats);
        }
    }
}
