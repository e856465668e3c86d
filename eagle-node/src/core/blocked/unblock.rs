//! Unblocks clients early. A client is blocked by a pause ([`crate::core::blocked::pause`]) or by a
//! blocking command (WAIT, WAITAOF, BLPOP).
//!
//! Invariant: as in Redis, once a blocked client has disconnected, its requests have no effect. Its
//! core drops its input and cancels its waits on the other cores ([`RequestKind::StopWaiting`]). A
//! command that has started writing is still completed.
//!
//! `CLIENT UNBLOCK` only affects blocking commands, never a pause (Redis 7.2, `src/networking.c`).

use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{call::DbId, spec::Flags};

use crate::{
    core::{
        Core,
        blocked::serving::WaitEnd,
        connection::{Ending, Halt, Session, input::Input},
        rpc::message::{Outcome, RequestId, RequestKind},
        transaction::fan_out::node_context,
    },
    origin::{ConnId, CoreId, Now},
    table,
};

/// How a client is unblocked before its timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unblocked {
    /// As if it had timed out.
    Timeout,
    /// With an error.
    Error,
    /// Without a reply, because the client has disconnected.
    Gone,
    /// With an error, and the connection is closed: the server has become a replica.
    Demoted,
}

impl Unblocked {
    /// The error that the client receives.
    fn line(self) -> Option<&'static str> {
        match self {
            Self::Timeout | Self::Gone => None,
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
        self.halt == Halt::Paused || self.is_waiting
    }

    /// Whether it is in a blocking command, which may or may not have blocked yet.
    pub(crate) fn may_time_out(&self) -> bool {
        self.halt == Halt::Barrier
            && self.last.is_some_and(|spec| spec.flags.contains(Flags::BLOCKING))
    }
}

impl Core {
    /// How many clients are blocked.
    #[must_use]
    pub fn blocked_clients(&self) -> u64 {
        self.sessions.blocked as u64
    }

    /// Marks a client as blocked.
    pub(crate) fn begins_to_wait(&mut self, conn: ConnId) {
        if let Some(session) = self.sessions.get_mut(conn)
            && !std::mem::replace(&mut session.is_waiting, true)
        {
            self.sessions.blocked += 1;
        }
    }

    /// Marks a client as unblocked, before its command is retried.
    pub(crate) fn waits_no_longer(&mut self, conn: ConnId) {
        if let Some(session) = self.sessions.get_mut(conn)
            && std::mem::take(&mut session.is_waiting)
        {
            self.sessions.blocked -= 1;
        }
    }

    /// Unblocks the client with this ID, if it is on this core and in a blocking command.
    pub fn unblock(&mut self, id: u64, how: Unblocked) -> bool {
        let found = self.sessions().find(|session| session.id == id && session.may_time_out());
        let Some(conn) = found.map(|session| session.conn) else {
            return false;
        };
        self.end_wait(conn, how);
        true
    }

    /// Unblocks clients after the server has become a replica: they may no longer consume its keys,
    /// and their writes are not replicated. In a cluster, the slot check redirects clients blocked
    /// on keys to the new primary.
    pub(crate) fn end_all_waits(&mut self) {
        // The topology that names the new primary was published before the new role.
        self.refresh_cluster();
        let is_clustered = self.slots.is_some();
        let is_redirected = |session: &Session| {
            is_clustered && session.last.is_some_and(|spec| !spec.keys.is_empty())
        };
        let waiting =
            self.sessions().filter(|session| session.may_time_out() && !is_redirected(session));
        for conn in waiting.map(|session| session.conn).collect::<Vec<_>>() {
            self.end_wait(conn, Unblocked::Demoted);
        }
        if !is_clustered {
            self.demote_waiters();
        }
    }

    /// Handles end of input from a client. If it is blocked, its input is dropped. `DEBUG SLEEP` is
    /// the exception: a sleeping Redis finds the requests in the socket when it wakes.
    pub(crate) fn sends_no_more(&mut self, conn: ConnId) {
        let is_paused = self.ongoing.pause.is_of_clients();
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        let waits = session.may_time_out();
        if waits || is_paused && session.halt == Halt::Paused {
            session.input = Input::default();
            session.close_after_replies();
        }
        if waits {
            self.end_wait(conn, Unblocked::Gone);
        }
    }

    /// Cleans up the blocking state of a client that has disconnected.
    pub(crate) fn has_left(&mut self, session: &Session) {
        self.sessions.blocked -= usize::from(session.is_blocked());
        self.ongoing.delayed.forget(session.conn);
        if !session.watched.is_empty() {
            self.tell_unwatched(session.conn);
        }
        if session.may_time_out() {
            self.tell_to_leave(session.conn);
        }
    }

    pub(crate) fn end_wait(&mut self, conn: ConnId, how: Unblocked) {
        let Some(session) = self.sessions.get_mut(conn) else {
            return;
        };
        let mut instead = (how != Unblocked::Timeout).then(Vec::new);
        if let (Some(reply), Some(line)) = (&mut instead, how.line()) {
            Reply::new(reply, session.protocol).error_line(line);
            let row = session.last.map(table::row);
            row.into_iter().for_each(|row| self.metrics.stats.failed_call(row));
            self.metrics.stats.error(row, line);
        }
        if how == Unblocked::Demoted {
            session.close_after_replies();
        }
        if let Some((delay, mut finished)) = self.ongoing.delayed.take(conn) {
            match instead {
                Some(instead) => finished.reply = instead,
                None => delay.end(&mut finished.reply),
            }
            return self.ongoing.finished.push(finished);
        }
        if let Some((_, fan_out)) = self
            .ongoing
            .fan_outs
            .iter_mut()
            .find(|(_, fan_out)| fan_out.conn == conn && fan_out.barrier)
        {
            (fan_out.instead, fan_out.is_unblocked) = (instead, true);
        }
        self.tell_to_leave(conn);
    }

    /// Cancels a connection's waits on all cores.
    pub(crate) fn tell_to_leave(&mut self, conn: ConnId) {
        let none = OwnedArgs::default();
        let context =
            node_context(table::named("client|unblock"), none.as_args(), DbId(0), Protocol::Resp2);
        for core in 0..self.cores {
            self.send_request(
                CoreId(core),
                RequestId::Reply { conn, request: 0 },
                conn,
                RequestKind::StopWaiting,
                &context,
            );
        }
    }

    /// Cancels the waits of a connection on core `from`, and makes its delayed reports due.
    pub(crate) fn let_leave(&mut self, from: CoreId, conn: ConnId, now: Now) {
        for delayed in self
            .peers
            .delayed_reports
            .iter_mut()
            .filter(|delayed| delayed.to == from && delayed.conn == conn)
        {
            delayed.due_us = 0..0;
        }
        self.unblock_client(from, conn);
        for waiting in self.ongoing.locks.forget_waits(from, conn) {
            let (request_id, request_bytes) =
                (waiting.request.request_id, waiting.args.as_args().bytes_len());
            self.respond(from, request_id, request_bytes, Outcome::Reply { len: 0 });
            self.send_unblocked(from, request_id, WaitEnd::Nothing, &[]);
        }
        self.serve_waiting(now);
    }

    /// Whether a session should close instead of pausing, because its client has closed its side.
    pub(crate) fn ends_at_pause(&self, session: &Session) -> bool {
        session.ended && session.ending == Ending::Open && self.ongoing.pause.is_of_clients()
    }
}
