//! Connection lifecycle events on a core: accept, send completion, end of input and disconnect.
//!
//! An *internal* session belongs to one of the node's own threads, and does not count as a client.
//! A session that is *marked for flush* has its replies sent and its limits checked at the end of
//! the event loop iteration.

use super::{Session, client_limit, state::AuthState};
use crate::{
    core::{
        Core,
        blocked::unblock::UnblockMode,
        connection::{CloseState, connection_span, table::SessionTable},
        dispatch,
        metrics::traffic::TrafficTable,
        moves,
        notify::subscription_changes::ChangePlace,
    },
    engine::replication::StreamEvent,
    origin::{ConnId, PeerAddr, TurnTime},
};

impl Session {
    /// Adds what it has done since the last call to a table.
    pub(super) fn count_traffic(&mut self, table: &mut TrafficTable) {
        let (errors, own) = (self.client_replies().error_count, &mut self.activity);
        let totals = [1, own.commands, own.call_ns / 1000, own.bytes_in, own.bytes_out, errors];
        // A new connection may not have logged in yet.
        if totals == own.counted || own.commands + errors == 0 {
            return;
        }
        let before = std::mem::replace(&mut own.counted, totals);
        let address = match &self.peer {
            PeerAddr::Tcp { remote, .. } => remote.ip().to_canonical().to_string(),
            PeerAddr::Unix { .. } => "unix".to_owned(),
            PeerAddr::Internal { .. } => return,
        };
        let names = [self.user.name(), &self.identity.name, address.as_bytes()];
        table.add_client(names, std::array::from_fn(|nth| totals[nth] - before[nth]));
    }
}

impl SessionTable {
    pub(crate) fn on_sent(&mut self, conn: ConnId, bytes: usize, now: TurnTime) {
        if let Some(session) = self.get_mut(conn) {
            session.client_replies().mark_sent(bytes);
            session.activity.active_us = now.mono_us;
            self.mark_for_flush(conn);
        }
    }
}

impl Core {
    pub(crate) fn on_accepted(&mut self, conn: ConnId, peer: PeerAddr, fd: i32, now: TurnTime) {
        self.refresh_shared_users(now);
        let id = self.shared.next_client_id();
        let mut session = Box::new(Session::new(conn, id, peer, fd, &self.config.acl, now));
        session.core = self.id;
        if tracing::enabled!(tracing::Level::DEBUG) {
            let _connection = connection_span(&session);
            tracing::debug!(core = self.id.0, "Accepted");
        }
        if session.is_internal() {
            return self.sessions.put_back(session);
        }
        // In cluster mode, each shard may have a port of its own.
        if self.slot_view.is_some() {
            let port = match &session.peer {
                PeerAddr::Tcp { local, .. } => local.port(),
                _ => 0,
            };
            let first = self.config.cluster.first_shard_port;
            let is_shard_port = first > 0 && port == first + self.id.0;
            session.enable_slot_checks(port > 0 && port == self.config.tls.port, is_shard_port);
        }
        self.metrics.stats.connections += 1;
        let has_members =
            || self.shared.cluster.view().is_some_and(|it| it.topology.nodes().count() > 1);
        let refusal = dispatch::protected_mode_error(&self.config, &session.peer);
        // A member logs in with its key, whatever the default user is.
        if refusal.is_some() && has_members() {
            (session.access.auth_state, session.access.was_authenticated) =
                (AuthState::Protected, false);
        }
        client_limit::admit(self, &mut session, now);
        if let Some(line) = refusal.filter(|_| !session.is_protected()) {
            client_limit::refuse(&mut session, line);
        }
        self.sessions.put_back(session);
    }

    pub(crate) fn on_end_of_stream(&mut self, conn: ConnId) {
        if let Some(session) = self.sessions.get_mut(conn) {
            // Complete requests are still executed, and their replies are sent.
            session.socket.is_eof = true;
            self.sessions.mark_for_flush(conn);
            self.unblock_on_eof(conn);
        }
    }

    pub(crate) fn on_disconnected(&mut self, conn: ConnId) {
        if let Some(mut session) = self.sessions.take(conn) {
            self.metrics.session_bytes -= session.accounting.accounted_memory as u64;
            session.count_traffic(&mut self.metrics.traffic);
            self.abandon_transaction(&mut session);
            // A long string of an incomplete request may already be in the log.
            self.drop_streamed_value(&mut session);
            self.end_subscription_changes(&mut session);
            self.unsubscribe_all(&mut session, ChangePlace::Now);
            self.disable_tracking(&mut session);
            self.unblock_on_disconnect(&session);
            moves::on_disconnected(self, &session);
            if session.is_replica() {
                self.engine.replication.add(StreamEvent::ReplicaDisconnected(session.id));
            }
            self.sessions.client_memory.remove(&mut session, &self.shared.client_memory);
            if tracing::enabled!(tracing::Level::DEBUG) {
                let _connection = connection_span(&session);
                tracing::debug!(commands = session.activity.commands, "Client closed connection");
            }
            self.remove_monitor(&mut session);
            client_limit::release(&mut session, &mut self.sessions.open_count, &self.shared);
        }
    }

    /// Whether a connection counts towards `maxclients`.
    pub(crate) fn counts_as_client(&self, conn: ConnId) -> bool {
        self.sessions.get(conn).is_some_and(|session| session.socket.permit.is_some())
    }

    /// Closes a connection, either after its replies are sent or immediately, dropping unsent
    /// replies.
    pub fn kill_client(&mut self, conn: ConnId, after_replies: bool) {
        if let Some(session) = self.sessions.get_mut(conn) {
            match session.close_state {
                CloseState::Closed => return,
                _ if !after_replies => session.close_state = CloseState::Immediate,
                _ => session.close_after_replies(),
            }
            let waits = session.is_in_blocking_command();
            self.sessions.mark_for_flush(conn);
            if waits {
                // Unblock the client.
                self.unblock_session(conn, UnblockMode::Disconnected);
            }
        }
    }
}
