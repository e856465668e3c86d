//! Connection lifecycle events on a core: accept, send completion, end of input and disconnect.

use eagle_resp::{Protocol, Reply};

use super::{Halt, Session};
use crate::{
    core::{Core, dispatch},
    origin::{ConnId, Now, Peer},
};

impl Core {
    pub(crate) fn sent(&mut self, conn: ConnId, bytes: usize, now: Now) {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.outlet().sent(bytes);
            session.active_us = now.mono_us;
            if session.halt == Halt::Socket && session.replies.is_quiet() {
                self.end_socket_wait(conn);
            }
            self.sessions.list(conn);
        }
    }

    pub(crate) fn accepted(&mut self, conn: ConnId, peer: Peer, fd: i32, now: Now) {
        let index = conn.index as usize;
        if self.sessions.all.len() <= index {
            self.sessions.all.resize_with(index + 1, || None);
        }
        assert!(self.sessions.all[index].is_none(), "a new connection gets a free index");
        let id = self.shared.next_client_id();
        let mut session = Box::new(Session::new(conn, id, peer, fd, &self.config.acl, now));
        session.core = self.id;
        if tracing::enabled!(tracing::Level::DEBUG) {
            let _connection = dispatch::log_connection(&session);
            tracing::debug!(core = self.id.0, "Accepted");
        }
        if session.is_of_node() {
            self.sessions.all[index] = Some(session);
            return self.sessions.list(conn);
        }
        if self.slots.is_some() {
            let port = match &session.peer {
                Peer::Tcp { local, .. } => local.port(),
                _ => 0,
            };
            let first = self.config.cluster.shard_ports;
            let is_of_shard = first > 0 && port == first + self.id.0;
            session.route(port > 0 && port == self.config.tls.port, is_of_shard);
        }
        self.sessions.open += 1;
        self.metrics.stats.connections += 1;
        let refusal = if self.shared.client_came() > self.config.maxclients as usize {
            self.metrics.stats.rejected += 1;
            Some("ERR max number of clients reached")
        } else {
            dispatch::protection(&self.config, &session.peer)
        };
        if let Some(line) = refusal {
            session.replies.now(|out| {
                Reply::new(out, Protocol::Resp2).error_line(line);
                None
            });
            session.refuse();
        }
        self.sessions.all[index] = Some(session);
        self.sessions.list(conn);
    }

    pub(crate) fn end_of_stream(&mut self, conn: ConnId) {
        if let Some(session) = self.sessions.get_mut(conn) {
            // Complete requests are still executed, and their replies are sent.
            session.ended = true;
            self.sessions.list(conn);
            self.sends_no_more(conn);
        }
    }

    pub(crate) fn gone(&mut self, conn: ConnId) {
        if let Some(mut session) = self.sessions.take(conn) {
            self.metrics.memory.forget(&session);
            self.abandon_transaction(&mut session);
            self.drop_value(&mut session);
            self.forget_subscriptions(&mut session);
            self.untrack(&mut session);
            self.has_left(&session);
            if session.is_replica() {
                self.lose_replica(session.id);
            }
            self.sessions.client_memory.forget(&mut session, &self.shared.client_memory);
            if tracing::enabled!(tracing::Level::DEBUG) {
                let _connection = dispatch::log_connection(&session);
                tracing::debug!(commands = session.commands, "Client closed connection");
            }
            if session.watches {
                self.forget_watcher(conn);
            }
            if session.counts {
                self.sessions.open -= 1;
                self.shared.client_left();
            }
        }
    }
}
