//! Client pauses, which suspend commands for a while: `CLIENT PAUSE`, and `DEBUG SLEEP` for the
//! duration of the sleep.
//!
//! ```text
//!  CLIENT PAUSE ─▶ cores start no new commands ─▶ started ones finish on all shards ─▶ quiescent ─▶ OK
//! ```
//!
//! A paused core starts no command that the pause covers. Its connections stop before such a
//! command, their further input is buffered within the usual limits, and other replies are still
//! sent. The core acknowledges the pause once it is *quiescent*: all commands that its clients
//! started have finished, on other shards too. From then on no shard changes, except through
//! commands of clients that have disconnected. No command is suspended halfway, so reads continue.
//! Expired keys are hidden but not removed. A transaction that requests a pause while it holds
//! locks waits only for a limited time, and the writes that wait for its locks run after it.
//!
//! A pause ends at its timeout, by `CLIENT UNPAUSE`, or at shutdown. No command is lost, except
//! those of clients that have disconnected ([`crate::core::blocked::unblock`]). At shutdown,
//! clients stopped by `CLIENT PAUSE` are closed without a reply. A core is `draining` while the
//! node shuts down.
//!
//! As in Redis 7.2, a second pause with the same purpose can extend or widen the first, but never
//! shorten or narrow it. `ALL` stops everything, including `CLIENT UNPAUSE`.

use std::sync::atomic::Ordering;

use eagle_resp::Reply;
use eagle_shard::spec::CommandSpec;

use crate::{
    core::{
        Core,
        blocked::{
            pause_state::{PauseMode, PausePurpose},
            table::{ParkedEntry, WakeOn},
        },
        cluster::slot_migration::has_frozen_slots,
        connection::{CloseState, Session, StopReason},
        dispatch::context::DispatchFlow,
        event::{ShutdownOptions, ShutdownReply, ShutdownRequest},
        rpc::{link::ReportRequest, report::ReportPayload},
        transaction::fan_out::FanOutKind,
    },
    engine::request::RequestContext,
    origin::{ConnId, TurnTime},
    shared::heartbeat::ServiceFault,
};

/// How long replies may wait for replicas during shutdown, in microseconds.
const REPLICA_WAIT_US_MAX: u64 = 500_000;

impl Core {
    /// Pauses commands for `ms` milliseconds, unless an existing pause lasts longer.
    pub fn pause(&mut self, purpose: PausePurpose, mode: PauseMode, ms: u64, now: TurnTime) {
        let until_us = now.mono_us.saturating_add(ms.saturating_mul(1000));
        let wider = |&(_, before, until): &_| (mode.max(before), until_us.max(until));
        let before = self.ongoing.pause.pauses.iter().find(|pause| pause.0 == purpose);
        self.set_pause(purpose, before.map_or((mode, until_us), wider));
    }

    /// Applies the node's `CLIENT PAUSE` as it is now.
    pub(crate) fn refresh_client_pause(&mut self, now: TurnTime) {
        let Some((covers_all, until_us)) = self.shared.client_pause.get(now.mono_us) else {
            return self.unpause(PausePurpose::Client, now);
        };
        let mode = if covers_all { PauseMode::All } else { PauseMode::Writes };
        let is_narrower = Some(mode) < self.ongoing.pause.mode();
        self.set_pause(PausePurpose::Client, (mode, until_us));
        if is_narrower {
            self.resume_paused_clients();
        }
    }

    fn set_pause(&mut self, purpose: PausePurpose, pause: (PauseMode, u64)) {
        self.ongoing.pause.set(purpose, Some(pause));
        self.update_active_expiry();
        self.engine.shard.eviction_enabled = false;
    }

    /// Whether all writes that this core's clients started before the pause have finished. A
    /// command that is blocked on a key (`BLPOP`) does not count as started. A transaction that
    /// itself requested the pause continues afterwards.
    #[must_use]
    pub fn has_finished_writes(&self) -> bool {
        let has_paused = |session: &Session| {
            let is_own =
                |request: &ReportRequest| (request.from, request.conn) == (self.id, session.conn);
            self.ongoing.pause.quiescence_waiters.iter().any(|(request, _)| is_own(request))
        };
        let is_done = |session: &Session| {
            let waits = session.is_command_blocked
                && session.activity.last_command.is_some_and(CommandSpec::writes);
            !session.has_started_writing()
                && session.replies.pending_write_count() <= usize::from(waits)
        };
        !self.ongoing.offloads.has_writes()
            && self
                .sessions
                .all
                .connections()
                .all(|session| is_done(session) || has_paused(session))
    }

    /// Acknowledges the pause once this core is quiescent. The pause fails if a busy script may
    /// still write.
    pub(crate) fn acknowledge_pause(&mut self, now: TurnTime) {
        let is_paused = self.ongoing.pause.mode().is_some();
        let waits = is_paused && !self.engine.draining && !self.has_finished_writes();
        if waits && !self.has_busy_writer() {
            let waiters = &mut self.ongoing.pause.quiescence_waiters;
            let overdue: Vec<_> = waiters.extract_if(.., |(_, us)| *us <= now.mono_us).collect();
            for (request, _) in overdue {
                self.send_report(request, ReportPayload::Done);
            }
            return;
        }
        self.ongoing.pause.is_quiescent = is_paused && !waits;
        for (request, _) in std::mem::take(&mut self.ongoing.pause.quiescence_waiters) {
            let payload = if waits { ReportPayload::ScriptBusy } else { ReportPayload::Done };
            self.send_report(request, payload);
        }
    }

    fn has_busy_writer(&self) -> bool {
        let is_shipped_busy = self.shared.busy_shipped_writers.load(Ordering::Relaxed) > 0;
        let is_busy = |session: &Session| {
            let script = session.script.as_ref();
            script.is_some_and(|script| script.busy_guard.is_some())
                && session.has_started_writing()
                || is_shipped_busy && session.replies.pending_write_count() > 0
        };
        self.has_busy_scripts() && self.sessions.all.connections().any(is_busy)
    }

    /// Ends a client pause on all cores, after it has failed on one of them. It runs
    /// `CLIENT UNPAUSE` as a *fan-out* (a command that awaits other cores) without a client.
    pub(crate) fn abort_pause(&mut self) {
        self.shared.client_pause.clear();
        let index = self.ongoing.fan_outs.add_internal("client|unpause", &[], FanOutKind::Reports);
        self.request_reports(index);
    }

    /// Whether writes are paused for this purpose and this core is quiescent. For a handover, all
    /// in-sync replicas then have its clients' writes, and the demotion drops no reply.
    pub fn is_quiescent_for(&mut self, purpose: PausePurpose) -> bool {
        let is_quiescent = self.ongoing.pause.is_for(purpose)
            && self.has_finished_writes()
            && (purpose != PausePurpose::Handover || !self.has_gated_replies());
        self.ongoing.pause.is_quiescent |= is_quiescent;
        is_quiescent
    }

    /// Checks whether this core is quiescent, and retries waiting commands, which may have timed
    /// out.
    pub(crate) fn poll_pause(&mut self, now: TurnTime) {
        if !self.ongoing.pause.quiescence_waiters.is_empty() {
            self.acknowledge_pause(now);
            self.drain_local_messages(now);
        }
        if self.engine.draining {
            self.drop_unreplicated_replies(now);
        }
        self.wake_parked(WakeOn::EndOfTurn, now);
    }

    /// During shutdown, drops the replies that replicas do not acknowledge in time. Their clients
    /// see the connection close.
    fn drop_unreplicated_replies(&mut self, now: TurnTime) {
        if !self.engine.gate.replicas.is_fully_acked() {
            let since_us = *self.ongoing.pause.replica_wait_since_us.get_or_insert(now.mono_us);
            if now.mono_us >= since_us + REPLICA_WAIT_US_MAX {
                self.drop_undurable_replies();
            }
        }
    }

    /// Ends the pause with this purpose.
    pub fn unpause(&mut self, purpose: PausePurpose, now: TurnTime) {
        self.ongoing.pause.set(purpose, None);
        if self.ongoing.pause.mode().is_none() {
            self.update_active_expiry();
            self.engine.shard.eviction_enabled = true;
            self.ongoing.pause.is_quiescent = false;
            self.serve_ready_keys(now);
        }
        self.resume_paused_clients();
    }

    /// Resumes the paused clients. Those that another pause covers stop again.
    pub(crate) fn resume_paused_clients(&mut self) {
        // They are only queued to run later, so the time does not matter.
        self.wake_parked(WakeOn::PauseEnds, TurnTime::default());
    }

    /// Enables or disables active expiry. Any pause suspends it regardless.
    pub fn set_active_expiry(&mut self, on: bool) {
        self.active_expiry = on;
        self.update_active_expiry();
    }

    /// Disables or enables periodic work. Without it, expired keys and idle clients are not
    /// removed.
    pub fn pause_cron(&mut self, is_cron_paused: bool) {
        self.is_cron_paused = is_cron_paused;
        self.update_active_expiry();
    }

    /// Recomputes whether active expiry runs. It never does on a replica, where the primary decides
    /// which keys have expired. Nor does it while slots are frozen: their new owner would expire
    /// the same keys, and publish their events again.
    pub(crate) fn update_active_expiry(&mut self) {
        self.engine.keeps_expired_keys =
            self.config.keeps_expired_keys() || self.ongoing.pause.mode().is_some();
        self.engine.shard.active_expire = self.active_expiry
            && !self.is_cron_paused
            && !self.engine.keeps_expired_keys
            && !has_frozen_slots(self);
    }

    /// Whether the pause covers this command. If so, stops the session, or closes it if the client
    /// has closed its side.
    pub(crate) fn waits_for_pause(
        &mut self,
        session: &mut Session,
        spec: &'static CommandSpec,
    ) -> bool {
        let stops = self.ongoing.pause.covers(spec);
        let has_left = session.socket.is_eof && session.close_state == CloseState::Open;
        if stops && has_left && self.ongoing.pause.drops_input_on_disconnect() {
            session.close_after_replies();
        } else if stops {
            self.pause_session(session, spec);
        }
        stops
    }

    /// Stops a session before a command, until [`Self::resume_paused_clients`].
    pub(crate) fn pause_session(&mut self, session: &mut Session, spec: &'static CommandSpec) {
        self.pause_session_until(WakeOn::PauseEnds, session, spec);
    }

    /// Stops a session before a command, until an event.
    pub(crate) fn pause_session_until(
        &mut self,
        event: WakeOn,
        session: &mut Session,
        spec: &'static CommandSpec,
    ) {
        session.activity.last_command = Some(spec);
        self.sessions.blocked_count += 1;
        self.ongoing.parked.add_client(event, session, StopReason::Paused);
    }

    /// At shutdown, drops the paused commands and refuses further writes, because another server
    /// may have taken over.
    pub(crate) fn drop_paused_commands(&mut self) {
        if !self.ongoing.pause.drops_input_on_disconnect() {
            return;
        }
        self.ongoing.pause.is_shutting_down = true;
        for parked in self.ongoing.parked.take(WakeOn::PauseEnds) {
            if let ParkedEntry::Client(conn, _) = parked {
                // `true`: its earlier replies are sent first.
                self.kill_client(conn, true);
            }
        }
    }

    /// Passes a client's `SHUTDOWN` to the main thread. The client waits for the outcome.
    pub(crate) fn request_shutdown(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        options: Option<ShutdownOptions>,
    ) -> DispatchFlow {
        let reply = ShutdownReply::default();
        let kind = FanOutKind::AwaitShutdown(reply.clone());
        let fan_out = self.begin_fan_out(session, context, kind, 0, true);
        self.ongoing.parked.add_command(WakeOn::Shutdown, fan_out);
        self.ongoing.pause.shutdown_requesters.extend(options.map(|_| session.conn));
        self.shutdown.push(ShutdownRequest { options, reply });
        DispatchFlow::Stop
    }

    /// Whether a client must see its connection close only when the data folder is final, because a
    /// script may copy it next.
    pub(crate) fn is_closed_at_exit(&self, conn: ConnId) -> bool {
        self.ongoing.pause.shutdown_requesters.contains(&conn)
    }

    /// Ends `SHUTDOWN` once it has a reply. Success is signaled by closing the connection.
    pub(crate) fn finish_shutdown_request(&mut self, index: u32, result: Option<Result<(), &str>>) {
        if result.is_none() && !self.engine.draining {
            return self.ongoing.parked.add_command(WakeOn::Shutdown, index);
        }
        let fan_out = self.ongoing.fan_outs.remove(index as usize);
        let mut reply = Vec::new();
        if let Some(result) = result {
            self.ongoing.pause.shutdown_requesters.retain(|conn| *conn != fan_out.conn);
            let mut writer = Reply::new(&mut reply, fan_out.meta.protocol);
            match result {
                Ok(()) => writer.ok(),
                Err(line) => writer.error_line(line),
            }
        } else {
            // `true`: its earlier replies are sent first.
            self.kill_client(fan_out.conn, true);
        }
        self.end_fan_out(&fan_out, reply);
    }

    /// Ends the pauses that have timed out, or all of them if `all`.
    pub(crate) fn expire_pauses(&mut self, all: bool, now: TurnTime) {
        let has_ended = |(.., until_us): &&(_, _, u64)| all || *until_us <= now.mono_us;
        while let Some(&(purpose, ..)) = self.ongoing.pause.pauses.iter().find(has_ended) {
            self.unpause(purpose, now);
        }
    }

    /// The fault that prevents this core from serving, if any.
    #[must_use]
    pub fn service_fault(&self, now: TurnTime) -> Option<ServiceFault> {
        let is_hung = self.ongoing.pause.is_for(PausePurpose::Sleep);
        let damage = self.engine.shard.has_damaged_keys().then_some(ServiceFault::Damaged);
        is_hung.then_some(ServiceFault::CoreHung).max(self.engine.storage_fault(now)).max(damage)
    }
}
