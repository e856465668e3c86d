//! Direct socket I/O in the middle of an event loop turn, for long strings.
//!
//! All other bytes enter a core through events and leave through actions, and are copied on the
//! way. A long string is received directly into the shard's log (`dispatch::streamed_value`)
//! and sent from there. The send must happen during the command, because the next command may
//! change the string.
//!
//! ```text
//!  socket ──▶ SocketIo::receive ──▶ log ──▶ Reply::bulk_pieces ──▶ DirectSender ──▶ SocketIo::send ──▶ socket
//!                                                                     └─ bytes that do not fit ──▶ ReplyQueue
//! ```
//!
//! Nothing here blocks. Bytes that the socket does not accept immediately are sent like any other
//! reply. The session's next request waits briefly until they are sent, since otherwise a whole
//! pipeline of long strings would be copied. A client that does not read is still served.

use eagle_resp::ReplySink;
use eagle_shard::spec::CommandTraits;

use crate::{
    core::{
        Core,
        connection::{Session, StopReason, table::SessionTable},
        event::SocketIo,
    },
    engine::request::RequestContext,
    origin::{ConnId, TurnTime},
};

/// A session waits for its socket once it has this many unsent bytes.
const UNSENT_BYTES_MAX: usize = 64 << 10;
/// The periodic timer ends that wait after this many microseconds.
const WAIT_US_MAX: u64 = 100_000;

/// Sends directly to the socket of the current command's client.
pub(crate) struct DirectSender<'a> {
    socket_io: &'a dyn SocketIo,
    conn: ConnId,
    /// The number of bytes sent, and the bytes that were not.
    progress: Option<(usize, Vec<u8>)>,
}

impl std::fmt::Debug for DirectSender<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DirectSender").field("conn", &self.conn).finish_non_exhaustive()
    }
}

impl ReplySink for DirectSender<'_> {
    fn send(&mut self, parts: &[&[u8]]) -> usize {
        let sent = self.socket_io.send(self.conn, parts);
        if sent > 0 {
            self.progress = Some((sent, Vec::new()));
        }
        sent
    }

    fn queue_unsent(&mut self, rest: Vec<u8>) {
        if let Some((_, unsent)) = &mut self.progress {
            *unsent = rest;
        }
    }
}

impl SessionTable {
    /// Resumes a session that was waiting for its socket.
    pub(crate) fn end_socket_wait(&mut self, conn: ConnId) {
        self.socket_waits.remove(&conn);
        self.resume_session(conn, StopReason::SocketFull);
    }

    /// Resumes the sessions whose socket wait has timed out. Their replies are copied from now on,
    /// until the client has read them all.
    pub(crate) fn expire_socket_waits(&mut self, now: TurnTime) {
        let waiting = self.socket_waits.iter();
        let late = waiting.filter(|(_, since)| now.mono_us.saturating_sub(**since) >= WAIT_US_MAX);
        let late: Vec<ConnId> = late.map(|(conn, _)| *conn).collect();
        late.into_iter().for_each(|conn| self.end_socket_wait(conn));
    }
}

impl Core {
    /// Enables or disables direct socket I/O.
    pub fn set_socket_io(&mut self, socket_io: Option<Box<dyn SocketIo>>) {
        self.socket_io = socket_io;
    }

    /// Whether this command's reply may be sent during execution: it may contain a long string, all
    /// earlier replies can be sent too, and it need not wait for the log to become durable.
    #[inline]
    pub(crate) fn can_send_directly(
        &self,
        session: &Session,
        context: &RequestContext<'_>,
    ) -> bool {
        context.meta.spec.traits.contains(CommandTraits::REPLY_IS_STORED_STRING)
            && self.engine.shard.has_large_strings()
            && self.socket_io.is_some()
            && !session.keys_are_locked()
            // The keyspace events of other cores that this thread holds must precede replies.
            && !self.hold.is_holding()
            && session.replies.can_send_directly()
            && self.engine.may_send_output()
            // The replication stream must be flushed before replies.
            && self.engine.replication.is_flushed()
            && self.engine.read_durable_position(context).is_none()
    }

    /// Executes a command whose reply may be sent directly.
    #[cold]
    pub(crate) fn execute_with_direct_send(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
    ) {
        let socket_io =
            self.socket_io.take().expect("the caller checked that direct I/O is enabled");
        let mut sender =
            DirectSender { socket_io: &*socket_io, conn: session.conn, progress: None };
        self.execute_with_sink(session, context, Some(&mut sender));
        if let Some((sent, rest)) = sender.progress {
            session.replies.finish_direct_send(rest);
            session.turn.reply_bytes += sent;
            session.activity.bytes_out += sent as u64;
            self.metrics.stats.bytes_out += sent as u64;
            self.metrics.stats.writes += 1;
        }
        self.socket_io = Some(socket_io);
        if session.replies.unsent_bytes() >= UNSENT_BYTES_MAX
            && session.is_runnable()
            && !session.socket.is_read_paused
        {
            session.stop_reason = StopReason::SocketFull;
            self.sessions.socket_waits.insert(session.conn, context.now.mono_us);
        }
    }
}
