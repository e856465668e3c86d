//! Unblocks clients early. A client is blocked by a pause ([`crate::core::blocked::pause`]) or by a
//! blocking command (WAIT, WAITAOF, BLPOP).
//!
//! Invariant: as in Redis, once a blocked client has disconnected, its requests have no effect. Its
//! core drops its input and cancels its waits on the other cores ([`RequestKind::StopWaiting`]). A
//! command that has started writing is still completed.
//!
//! `CLIENT UNBLOCK` only affects blocking commands, never a pause, as in Redis 7.2.

use eagle_shard::spec::CommandFlags;

use crate::{
    core::{
        Core,
        connection::{Session, StopReason, input::InputBuffer, table::SessionTable},
        rpc::{merge::encode_error, message::RequestOutcome},
    },
    engine::request::{RequestKind, WakeReason},
    origin::{ConnId, CoreId, TurnTime},
};

/// How a client is unblocked before its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnblockMode {
    /// As if it had timed out.
    Timeout,
    /// With an error.
    Error,
    /// Without a reply, because the client has disconnected.
    Disconnected,
    /// With an error, and the connection is closed: the server has become a replica.
    Demoted,
}

impl UnblockMode {
    /// The error that the client receives.
    fn error_line(self) -> Option<&'static str> {
        match self {
            Self::Timeout | Self::Disconnected => None,
            Self::Error => Some("UNBLOCKED client unblocked via CLIENT UNBLOCK"),
            Self::Demoted => Some(
                "UNBLOCKED force unblock from blocking operation, instance state changed (master \
                 -> replica?)",
            ),
        }
    }
}

impl Session {
    /// Whether the client is blocked.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        self.stop_reason == StopReason::Paused || self.is_command_blocked
    }

    /// Whether it is blocked on keys. Its disconnect must then be noticed at once, or it would take
    /// an item that nobody receives.
    pub(crate) fn is_blocked_on_keys(&self) -> bool {
        self.is_command_blocked
            && self.activity.last_command.is_some_and(|spec| !spec.keys.is_empty())
    }

    /// Whether it is in a blocking command, which may or may not have blocked yet.
    pub(crate) fn is_in_blocking_command(&self) -> bool {
        // At a barrier, a session waits for its current command to finish.
        self.stop_reason == StopReason::Barrier
            && self
                .activity
                .last_command
                .is_some_and(|spec| spec.flags.contains(CommandFlags::BLOCKING))
    }
}

impl SessionTable {
    /// Marks a client as blocked, or as unblocked before its command is retried.
    pub(crate) fn set_blocked(&mut self, conn: ConnId, is_blocked: bool) {
        let Some(session) = self.get_mut(conn) else { return };
        let before = std::mem::replace(&mut session.is_command_blocked, is_blocked);
        // Push messages may wait behind its command, and its input may have ended.
        let needs_flush = session.replies.unsent_bytes() > 0
            || session.socket.is_eof
            || session.socket.is_read_paused;
        self.blocked_count = self.blocked_count + usize::from(is_blocked) - usize::from(before);
        if is_blocked && needs_flush {
            self.mark_for_flush(conn);
        }
    }
}

impl Core {
    /// How many clients are blocked.
    #[must_use]
    pub fn blocked_clients(&self) -> u64 {
        self.sessions.blocked_count as u64
    }

    /// Unblocks the client with this ID, if it is on this core and in a blocking command.
    pub fn unblock_by_id(&mut self, id: u64, mode: UnblockMode) -> bool {
        let found =
            self.sessions().find(|session| session.id == id && session.is_in_blocking_command());
        let Some(conn) = found.map(|session| session.conn) else {
            return false;
        };
        self.unblock_session(conn, mode);
        true
    }

    /// Unblocks clients after the server has become a replica: they may no longer consume its keys,
    /// and their writes are not replicated. In a cluster, the slot check redirects clients blocked
    /// on keys to the new primary.
    pub(crate) fn unblock_all_on_demotion(&mut self) {
        // The topology that names the new primary was published before the new role.
        self.refresh_cluster_view();
        let is_clustered = self.config.cluster.is_enabled;
        let is_redirected = |session: &Session| {
            is_clustered && session.activity.last_command.is_some_and(|spec| !spec.keys.is_empty())
        };
        let waiting = self
            .sessions()
            .filter(|session| session.is_in_blocking_command() && !is_redirected(session));
        for conn in waiting.map(|session| session.conn).collect::<Vec<_>>() {
            self.unblock_session(conn, UnblockMode::Demoted);
        }
        if !is_clustered {
            self.unblock_key_waiters_on_demotion();
        }
    }

    /// Handles end of input from a client. If it is blocked, its input is dropped. `DEBUG SLEEP` is
    /// the exception: a sleeping Redis finds the requests in the socket when it wakes.
    pub(crate) fn unblock_on_eof(&mut self, conn: ConnId) {
        let is_paused = self.ongoing.pause.drops_input_on_disconnect();
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        let waits = session.is_in_blocking_command();
        // A command that has not blocked yet may find data, and then its pipeline continues.
        if session.is_command_blocked || is_paused && session.stop_reason == StopReason::Paused {
            session.input = InputBuffer::default();
            session.close_after_replies();
        }
        if waits {
            self.unblock_session(conn, UnblockMode::Disconnected);
        }
    }

    /// Cleans up the blocking state of a client that has disconnected.
    pub(crate) fn unblock_on_disconnect(&mut self, session: &Session) {
        self.sessions.blocked_count -= usize::from(session.is_blocked());
        self.ongoing.delayed_replies.remove_client(session.conn);
        if !session.watched_keys.is_empty() {
            self.send_unwatch(session);
        }
        if session.is_in_blocking_command() {
            self.broadcast_stop_waiting(session.conn);
        }
    }

    pub(crate) fn unblock_session(&mut self, conn: ConnId, mode: UnblockMode) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        // A failover group only closes the connection. Celery's workers exit after the error.
        let is_silent = mode == UnblockMode::Demoted && self.config.cluster.is_failover_group();
        let error = mode.error_line().filter(|_| !is_silent).map(encode_error);
        let reply_override = (mode != UnblockMode::Timeout).then(|| error.unwrap_or_default());
        if mode == UnblockMode::Demoted {
            session.close_after_replies();
        }
        if let Some((delay, mut finished)) = self.ongoing.delayed_replies.take(conn) {
            match reply_override {
                Some(reply_override) => finished.reply = reply_override,
                None => delay.complete_reply(&mut finished.reply),
            }
            return self.ongoing.finished_fan_outs.push(finished);
        }
        // Otherwise the command still awaits other cores, and replies once they have responded.
        if let Some((_, fan_out)) = self
            .ongoing
            .fan_outs
            .iter_mut()
            .find(|(_, fan_out)| fan_out.conn == conn && fan_out.is_barrier)
        {
            (fan_out.reply_override, fan_out.is_unblocked) = (reply_override, true);
        }
        self.broadcast_stop_waiting(conn);
    }

    /// Cancels a connection's waits on all cores.
    pub(crate) fn broadcast_stop_waiting(&mut self, conn: ConnId) {
        for core in (0..self.cores).map(CoreId) {
            self.send_notice(core, conn, RequestKind::StopWaiting, &[]);
        }
    }

    /// Cancels the waits of a connection on core `from`, and makes its delayed reports (responses
    /// to `WAITAOF` that wait for a sync) due.
    pub(crate) fn handle_stop_waiting(&mut self, from: CoreId, conn: ConnId, now: TurnTime) {
        for delayed in self
            .peers
            .delayed_reports
            .iter_mut()
            .filter(|delayed| delayed.request.from == from && delayed.request.conn == conn)
        {
            delayed.report_window_us = 0..0;
        }
        self.unblock_client(from, conn);
        for waiting in self.engine.locks.cancel_blocking_waiters(from, conn) {
            let (request_id, request_bytes) =
                (waiting.request.request_id, waiting.args.as_args().bytes_len());
            self.peers.respond(from, request_id, request_bytes, RequestOutcome::Reply { len: 0 });
            self.send_unblocked(from, request_id, WakeReason::NoData, &[]);
        }
        self.serve_lock_waiters(now);
    }
}
