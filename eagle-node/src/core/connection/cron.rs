//! The clients cron: per-session housekeeping that sends replies, enforces limits and closes
//! connections.
//!
//! Sessions that had activity in a *turn* (one iteration of the event loop) are flushed once at its
//! end. Idle time is checked incrementally: each *tick* (ten a second) scans a tenth of the table,
//! so every client is checked about once a second.

use std::collections::VecDeque;

use eagle_pmem::test_hooks::sizes;

use super::{CloseState, InputBuffer, Session, StopReason, client_limit, state::TurnUsage};
use crate::{
    config::Config,
    core::{
        Core,
        blocked::table::WakeOn,
        cluster::failover_group::{has_lost_forwarder, predates_demotion},
        connection::{
            fairness::PENDING_INPUT_CROWDED,
            table::{BufferSizes, SessionTable},
        },
        event::CoreActions,
        metrics::stats::CoreStats,
    },
    engine::{
        durability::commit_gate::{CommitGate, DurableWatermarks},
        replication::StreamEvent,
    },
    origin::{ConnId, TurnTime},
};

/// How long replies are held back to be sent together with later ones, in microseconds: longer than
/// a busy core takes to respond. The client is unlikely to proceed with a part of its replies.
const LINGER_US: u64 = 1000;
/// The same for pipelining clients on a crowded core (one that also serves many interactive
/// clients): about forty turns, because the other clients wait during each send.
const LINGER_CROWDED_US: u64 = 400;
/// While an ordered pipeline or an `EXEC` runs and its client is silent, it is renewed up to this
/// long after its last I/O. Otherwise busy cores would send at each change of shard.
const LINGER_BATCH_US_MAX: u64 = 50_000;
/// Replies larger than this are sent immediately.
const LINGER_BYTES_MAX: usize = 16 << 10;
/// The hard cap on a connection's unexecuted input, regardless of configuration. The decoder uses
/// 32-bit offsets, and the buffer also holds executed bytes and those that a turn adds.
const QUERY_BYTES_MAX: u64 = u32::MAX as u64 - (256 << 20);
/// Maximum unread reply bytes for a client that has never logged in: more than one turn's error
/// replies.
const UNAUTHENTICATED_OUTPUT_MAX: u64 = 128 << 10;
/// How long a client whose connection is cut off may take to read its last replies.
const LAST_REPLIES_US: u64 = 5_000_000;
/// Every session is scanned within this many microseconds, even if ticks are late.
const SWEEP_US_MAX: u64 = 5_000_000;
/// The number of ticks for one scan of the whole session table.
const SWEEP_TICKS: usize = 10;

impl SessionTable {
    /// The largest connection buffers that the clients cron saw in the last two seconds.
    pub(crate) fn largest_buffers(&self) -> BufferSizes {
        let [this, last] = self.largest_buffers;
        BufferSizes { query: this.query.max(last.query), unsent: this.unsent.max(last.unsent) }
    }
}

impl Core {
    /// Sends replies, pauses reading and closes connections for the sessions marked in this turn.
    pub(crate) fn flush_marked_sessions(&mut self, now: TurnTime, actions: &mut CoreActions) {
        let watermarks = self.engine.gate.watermarks();
        self.mark_due_sessions(watermarks, now);
        unblock_after_eof(self);
        let mut marked = std::mem::take(&mut self.sessions.to_flush);
        let is_crowded = self.sessions.scheduler.is_crowded(now);
        let input_max =
            if is_crowded { PENDING_INPUT_CROWDED } else { sizes::PENDING_INPUT_MAX.get() };
        for conn in marked.drain(..) {
            let Some(session) = self.sessions.all.get_mut(conn) else {
                continue;
            };
            session.lists.is_touched = false;
            let total = session.memory();
            // Bytes in the log are accounted for by the shard.
            let memory = total - session.bytes_streamed_to_log();
            let before = std::mem::replace(&mut session.accounting.accounted_memory, memory);
            self.metrics.session_bytes = self.metrics.session_bytes + memory as u64 - before as u64;
            self.sessions.client_memory.account_bytes(session, total, &self.shared.client_memory);
            self.sessions.scheduler.classify_session(session);
            session.turn = TurnUsage::default();
            if session.shared_reply_bytes() > 0 {
                self.sessions.referring.conns.insert(conn);
            }
            if session.close_state == CloseState::Closed {
                continue;
            }
            let exceeded = exceeded_limit(session, &self.config, now)
                .inspect(|exceeded| exceeded.report(session, &mut self.metrics.stats));
            if session.script.is_some() && is_ready_to_close(session) {
                // It does not wait for the script, which has set the earlier replies aside.
                session.close_after_sendable(watermarks);
            }
            if exceeded.is_some() {
                close(session, false, actions);
                continue;
            } else if session.close_state == CloseState::Immediate {
                send_last_replies(session, watermarks, now, actions);
                continue;
            }
            apply_backpressure(session, input_max, actions);
            if session.is_command_blocked {
                session.replies.release_pushes();
            }
            session.replies.open_gates(watermarks);
            if session.replies.is_sendable(watermarks) {
                if !should_linger(session, &mut self.sessions.lingering, is_crowded, now) {
                    actions.send.push(conn);
                }
            } else {
                if let Some(buffer) = session.replies.reclaim_buffer() {
                    super::table::recycle_buffer(&mut self.sessions.spare_buffers, buffer);
                }
                if self.engine.gate.may_hold_replies()
                    && session.replies.awaits_durability(watermarks)
                {
                    self.sessions.awaiting_durability.push(conn);
                }
            }
            if is_ready_to_close(session) {
                self.close_finished_session(conn, actions);
            }
        }
        // The loop executes no commands, so it cannot have marked further sessions.
        self.sessions.to_flush = marked;
        drop_ended_lingers(&mut self.sessions);
        self.sessions.scheduler.end_turn(self.sessions.backlog.len(), now);
    }

    /// Closes a connection whose replies have all been sent.
    fn close_finished_session(&mut self, conn: ConnId, actions: &mut CoreActions) {
        let session = self.sessions.all.get_mut(conn).expect("it is being flushed");
        if session.socket.is_eof && session.is_subscriber() {
            // It has only closed its own direction, and gets the messages up to now.
            if !std::mem::replace(&mut session.order.has_awaited_publications, true) {
                session.order.publications_end =
                    self.shared.publication_numbers(self.cores).count(self.id);
            }
            if self.ongoing.keyspace_events.add_waiter(session.order.publications_end, conn) {
                session.stop_reason = StopReason::AwaitsPublications;
                return;
            }
        }
        let is_error = session.close_state == CloseState::AfterError;
        if is_error && !session.socket.is_eof {
            // It does not count as a client while it reads its last reply.
            client_limit::release(session, &mut self.sessions.open_count, &self.shared);
        }
        // The client of `SHUTDOWN` waits for the exit, which a lingering close would not.
        let is_demoted = predates_demotion(session, self.slot_view.as_deref())
            && !self.ongoing.pause.shutdown_requesters.contains(&conn);
        close(session, is_error || is_demoted, actions);
    }

    /// Marks the sessions whose replies can now be sent: those that waited until the log was
    /// durable up to `watermarks`, and those that were held back long enough.
    fn mark_due_sessions(&mut self, watermarks: DurableWatermarks, now: TurnTime) {
        let waits =
            self.engine.gate.may_hold_replies() || !self.sessions.awaiting_durability.is_empty();
        if waits && self.engine.flushed_watermarks != watermarks {
            self.engine.flushed_watermarks = watermarks;
            for conn in std::mem::take(&mut self.sessions.awaiting_durability) {
                self.sessions.mark_for_flush(conn);
            }
        }
        while self.sessions.lingering.front().is_some_and(|(_, until_us)| *until_us <= now.mono_us)
        {
            if let Some((conn, _)) = self.sessions.lingering.pop_front() {
                self.sessions.mark_for_flush(conn);
            }
        }
    }

    /// Runs about ten times a second: reloads the configuration, closes idle clients and schedules
    /// background work.
    pub(crate) fn tick(&mut self, now: TurnTime, actions: &mut CoreActions) {
        self.update_cluster_view(now);
        if self.shared.config_version() != self.config_version {
            self.reload_config();
        }
        self.engine.background_due = true;
        crate::core::tiering::tick(self);
        crate::core::notify::tracking::sweep_closed_clients(self);
        self.detect_busy_scripts(now);
        self.drop_served_waiters();
        super::recall::copy_recalled(self, now);
        self.metrics.stats.tick(now.mono_us);
        self.metrics.traffic.tick(now.mono_us);
        self.poll_hot_keys(now);
        self.engine.publish_scrub_progress();
        self.engine.publish_pool_sizes();
        self.engine.advance_set_version(now);
        self.engine.start_batch_order();
        self.engine.record_last_sync(now);
        self.engine.limit_sync_lag(now);
        self.publish_write_count();
        self.engine.refresh_replication_stream();
        self.engine.gate.replicas.request_heartbeat();
        self.expire_replica_local_keys(now);
        self.begin_due_snapshot(now);
        // Drops a `TEMPORARY` search index that is no longer used.
        self.drop_idle_index(now);
        self.wake_parked(WakeOn::NextTick, now);
        client_limit::refuse_overdue(self, now);
        let slots = self.sessions.all.connection_slots().len();
        let ticks = if self.idle.skips_ticks() { 1 } else { SWEEP_TICKS };
        let sessions_to_scan = if self.is_cron_paused { 0 } else { slots.div_ceil(ticks) };
        let watermarks = self.engine.gate.watermarks();
        for _ in 0..sessions_to_scan {
            self.sessions.sweep_cursor = (self.sessions.sweep_cursor + 1) % slots;
            if self.sessions.sweep_cursor == 0 {
                self.sessions.largest_buffers =
                    [BufferSizes::default(), self.sessions.largest_buffers[0]];
            }
            let slot = &mut self.sessions.all.connection_slots()[self.sessions.sweep_cursor];
            let Some(session) = slot.as_deref_mut() else { continue };
            if session.close_state == CloseState::Closed {
                continue;
            }
            self.sessions.largest_buffers[0].record_max(session);
            session.count_traffic(&mut self.metrics.traffic);
            if session.is_replica()
                && now.mono_us.saturating_sub(session.activity.active_us) < SWEEP_US_MAX
            {
                self.engine.replication.add(StreamEvent::ReplicaAlive(session.id));
            }
            if self.sessions.idle_tracker.check_idle(session, &self.config, watermarks, now)
                || exceeded_limit(session, &self.config, now).is_some()
                || client_limit::is_login_overdue(session, now)
                || are_replies_overdue(session, &self.engine.gate, now)
                || has_lost_forwarder(session, self.slot_view.as_deref(), &self.config, now)
            {
                session.close_state = CloseState::Closed;
                actions.close.push(session.conn);
            } else if session.socket.is_eof
                && session.is_command_blocked
                && session.close_state == CloseState::Open
            {
                // Its input ended while `WAIT` or `WAITAOF` still waited for its turn.
                let conn = session.conn;
                self.unblock_on_eof(conn);
            }
        }
    }
}

/// Unblocks the marked clients that have blocked on keys after the end of their input.
fn unblock_after_eof(core: &mut Core) {
    if core.sessions.blocked_count == 0 {
        return;
    }
    let has_left = |conn: &ConnId| {
        core.sessions.get(*conn).is_some_and(|session| {
            session.socket.is_eof
                && session.close_state == CloseState::Open
                && session.is_blocked_on_keys()
        })
    };
    let conns: Vec<ConnId> = core.sessions.to_flush.iter().copied().filter(has_left).collect();
    for conn in conns {
        core.unblock_on_eof(conn);
    }
}

/// The buffer limit that a session has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExceededLimit {
    Output,
    Input,
}

impl ExceededLimit {
    /// Counts and logs which client is closed, and why.
    #[cold]
    fn report(self, session: &Session, stats: &mut CoreStats) {
        stats.closed_by_output_limit += u64::from(self == Self::Output);
        stats.closed_by_input_limit += u64::from(self == Self::Input);
        let (id, name) = (session.id, String::from_utf8_lossy(&session.identity.name));
        match self {
            Self::Output => tracing::warn!(
                "Client id={id} name={name} closed at client-output-buffer-limit: {} bytes are \
                 unread",
                session.replies.unsent_bytes()
            ),
            Self::Input => tracing::warn!(
                "Client id={id} name={name} closed at client-query-buffer-limit: {} bytes wait",
                session.query_bytes()
            ),
        }
    }
}

/// Whether a session exceeds its limits on unread replies or unexecuted requests.
fn exceeded_limit(session: &mut Session, config: &Config, now: TurnTime) -> Option<ExceededLimit> {
    if session.options.source.is_replayed() {
        return None;
    }
    let limits = &config.client_output_buffer_limit;
    let limit = if session.is_monitor() || session.is_subscriber() {
        &limits.pubsub
    } else {
        &limits.normal
    };
    let unsent = session.replies.unsent_bytes() as u64;
    let never_authenticated = !session.access.was_authenticated && !session.is_authenticated();
    if limit.hard_bytes > 0 && unsent > limit.hard_bytes
        || never_authenticated && unsent > UNAUTHENTICATED_OUTPUT_MAX
    {
        return Some(ExceededLimit::Output);
    }
    if limit.soft_bytes > 0 && unsent > limit.soft_bytes {
        let since = *session.output_timers.above_soft_since_us.get_or_insert(now.mono_us);
        if now.mono_us.saturating_sub(since) > u64::from(limit.soft_seconds) * 1_000_000 {
            return Some(ExceededLimit::Output);
        }
    } else {
        session.output_timers.above_soft_since_us = None;
    }
    let limit = config.client_query_buffer_limit.min(QUERY_BYTES_MAX);
    (session.query_bytes() as u64 > limit).then_some(ExceededLimit::Input)
}

/// Decides whether to hold a session's replies back for later ones: once while replies are pending
/// from other cores, and repeatedly while requests remain on a crowded core or wait for their
/// order.
fn should_linger(
    session: &mut Session,
    lingering: &mut VecDeque<(ConnId, u64)>,
    is_crowded: bool,
    now: TurnTime,
) -> bool {
    let is_pipelining = is_crowded && session.lists.is_backlogged;
    let is_between_waits = session.lists.is_backlogged && session.input.decoded.is_some();
    // Nobody needs `+QUEUED` before the reply to an `EXEC` that has arrived.
    let is_in_exec = session.is_in_transaction()
        || session.transaction.is_some()
            && matches!(session.stop_reason, StopReason::Barrier | StopReason::AwaitsCores);
    let awaits_order =
        session.stop_reason == StopReason::AwaitsOrder || is_between_waits || is_in_exec;
    let until_us = &mut session.output_timers.linger_until_us;
    if (awaits_order || session.order.reads.is_some())
        && *until_us <= now.mono_us
        && (LINGER_US..LINGER_BATCH_US_MAX)
            .contains(&now.mono_us.saturating_sub(session.activity.active_us))
    {
        *until_us = 0;
    }
    if session.is_command_blocked
        || !(session.replies.has_pending() || is_pipelining || awaits_order)
    {
        *until_us = 0;
    } else if *until_us == 0 && session.replies.unsent_bytes() < LINGER_BYTES_MAX {
        *until_us = now.mono_us + if is_pipelining { LINGER_CROWDED_US } else { LINGER_US };
        let earlier = lingering.partition_point(|(_, other_us)| *other_us <= *until_us);
        lingering.insert(earlier, (session.conn, *until_us));
    } else if (is_pipelining || awaits_order) && *until_us <= now.mono_us {
        *until_us = 0;
    }
    *until_us > now.mono_us
}

/// Removes the first entries of the lingering queue whose replies have been sent, so that their
/// deadlines do not wake the core.
fn drop_ended_lingers(sessions: &mut SessionTable) {
    while let Some(&(conn, until_us)) = sessions.lingering.front()
        && sessions
            .all
            .get_mut(conn)
            .is_none_or(|session| session.output_timers.linger_until_us != until_us)
    {
        sessions.lingering.pop_front();
    }
}

/// Pauses or resumes reading, depending on the pending input. A single incomplete request does not
/// count, because the rest of it must be read. A session that moves to another core reads nothing.
fn apply_backpressure(session: &mut Session, pending_max: usize, actions: &mut CoreActions) {
    let pending = session.query_bytes();
    // A disconnect is only seen after all input, which `client-query-buffer-limit` bounds.
    let stuck = (session.lists.is_backlogged || session.stop_reason != StopReason::None)
        && !session.is_blocked_on_keys();
    if session.stop_reason == StopReason::Leaving {
        if !std::mem::replace(&mut session.socket.is_read_paused, true) {
            actions.pause_reading.push(session.conn);
        }
    } else if !session.socket.is_read_paused && stuck && pending > pending_max {
        session.socket.is_read_paused = true;
        actions.pause_reading.push(session.conn);
    } else if session.socket.is_read_paused && (!stuck || pending < pending_max / 2) {
        session.socket.is_read_paused = false;
        actions.resume_reading.push(session.conn);
    }
}

/// Sends what precedes the cutoff of a connection, if it has one, and then closes it.
fn send_last_replies(
    session: &mut Session,
    watermarks: DurableWatermarks,
    now: TurnTime,
    actions: &mut CoreActions,
) {
    // A pause would wait for a write that gets no reply, for as long as its session stays.
    let is_writing = session.replies.pending_write_count() > 0 || session.has_started_writing();
    if !session.client_replies().has_last_replies() {
        let lingers = session.client_replies().is_cut_off() && !is_writing;
        return close(session, lingers, actions);
    }
    let deadline_us = now.mono_us + if is_writing { 0 } else { LAST_REPLIES_US };
    session.output_timers.cutoff_deadline_us.get_or_insert(deadline_us);
    if session.client_replies().is_sendable(watermarks) {
        actions.send.push(session.conn);
    }
}

/// Whether a client has not read its last replies in time, or waits for a disk that has failed. A
/// script that was running at the failure gets its gate only afterwards.
fn are_replies_overdue(session: &Session, gate: &CommitGate, now: TurnTime) -> bool {
    match session.output_timers.cutoff_deadline_us {
        Some(deadline_us) => deadline_us <= now.mono_us,
        None => gate.has_failed() && session.replies.awaits_durability(gate.watermarks()),
    }
}

/// Asks the runtime to close a connection. If it `lingers`, a client that continues to send can
/// still read its replies.
fn close(session: &mut Session, lingers: bool, actions: &mut CoreActions) {
    if lingers && !session.socket.is_eof {
        if !session.is_in_transaction() {
            session.input = InputBuffer::default();
        }
        actions.lingering_close.push(session.conn);
    } else {
        actions.close.push(session.conn);
    }
    session.close_state = CloseState::Closed;
}

/// Whether a closing session has nothing left to do.
fn is_ready_to_close(session: &Session) -> bool {
    let ends = matches!(session.close_state, CloseState::AfterReplies | CloseState::AfterError)
        || (session.socket.is_eof
            && !session.lists.is_backlogged
            && !session.is_in_transaction()
            && session.stop_reason == StopReason::None);
    ends && session.replies.is_idle()
}
