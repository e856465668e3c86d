//! The runtime's side of a client connection: a socket with at most one receive and one send in
//! flight.
//!
//! ```text
//!   receiving:   Off ──arm──▶ On ──pause or close──▶ Stopping ──last completion──▶ Off
//!                             └──────last completion (no buffers, end of stream, error, one piece only)──▶ Off
//!   sending:     idle ──next_output──▶ send buffer in flight ──completions──▶ idle
//!   lingering:   set once; nothing more is sent, and input counts down to the close
//!   closing:     set once; shuts the socket down, so that both operations end; then the slot is free
//! ```
//!
//! Invariants: `send_buffer` neither changes nor moves while a send is in flight, nor does
//! `receive_buffer` during a receive. The descriptor is closed and the slot reused only after the
//! last completion, and with a new generation. A *lingering* connection has had its last reply, and
//! discards input so that the client can still read it. A *multishot* receive stays armed, and
//! completes for each chunk of input.

use std::{
    io,
    net::Shutdown,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use socket2::SockRef;

use super::{
    core_loop::LINGER_BYTES_MAX,
    ring::{ConnTag, INPUT_BUFFER_BYTES},
};
use crate::{
    origin::{ConnId, PeerAddr},
    os::tls::TlsSession,
    runtime::socket_io::DirectSockets,
};

/// Maximum bytes passed to the kernel in one send, so that a reply of hundreds of megabytes does
/// not delay others.
pub(super) const SEND_BYTES_MAX: usize = 256 << 10;

/// The state of a connection's receive operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReceiveState {
    /// No receive is in flight.
    Off,
    /// A multishot receive is in flight.
    On,
    /// It was cancelled, and its last completion is outstanding.
    Stopping,
}

/// One client connection.
#[derive(Debug)]
pub(super) struct ClientSocket {
    socket: OwnedFd,
    /// The state of its receive operation.
    pub(super) receive_state: ReceiveState,
    /// The core wants no input for now.
    pub(super) paused: bool,
    /// The client sends faster than its requests are executed, so it gets one input buffer per turn
    /// (event loop iteration) until it has caught up. A multishot receive would drain megabytes
    /// from the socket, and take every buffer from other connections.
    pub(super) is_throttled: bool,
    /// The core's buffer, while the kernel receives the rest of a large request into it.
    pub(super) receive_buffer: Option<Vec<u8>>,
    /// The client has closed its side.
    pub(super) has_eof: bool,
    /// The core is done with it, but the client may still read its last reply. Holds the bytes that
    /// it may still send before it is closed.
    pub(super) linger_bytes_left: Option<u64>,
    /// It is being closed, and the core gets no more events for it.
    pub(super) closing: bool,
    /// A send of `send_buffer[sent..]`, or of its first `SEND_BYTES_MAX` bytes, is in flight.
    pub(super) sending: bool,
    /// Output taken from the core.
    pub(super) send_buffer: Vec<u8>,
    /// How much of it the kernel has accepted.
    pub(super) sent_bytes: usize,
    /// The TLS session, if any. With TLS, `send_buffer` is ciphertext.
    pub(super) tls: Option<Box<TlsSession>>,
}

impl ClientSocket {
    fn new(socket: OwnedFd, tls: Option<Box<TlsSession>>) -> Self {
        let receive_state = ReceiveState::Off;
        Self {
            socket,
            receive_state,
            paused: false,
            is_throttled: false,
            receive_buffer: None,
            has_eof: false,
            linger_bytes_left: None,
            closing: false,
            sending: false,
            send_buffer: Vec::new(),
            sent_bytes: 0,
            tls,
        }
    }

    /// The descriptor, for operations of the ring, the core's queue of asynchronous I/O.
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// The descriptor, the TLS session and the send buffer, for a write that bypasses the ring.
    pub(super) fn output_parts(
        &mut self,
    ) -> (BorrowedFd<'_>, Option<&mut TlsSession>, &mut Vec<u8>) {
        assert!(!self.sending && self.send_buffer.is_empty(), "earlier output goes first");
        (self.socket.as_fd(), self.tls.as_deref_mut(), &mut self.send_buffer)
    }

    /// The descriptor and the established TLS session, if a read may bypass the ring: input is
    /// wanted, and no receive is in flight that it could overtake.
    pub(super) fn tls_input_parts(&mut self) -> Option<(BorrowedFd<'_>, &mut TlsSession)> {
        let can_read = self.wants_input() && !self.is_handshaking();
        Some((self.socket.as_fd(), self.tls.as_deref_mut().filter(|_| can_read)?))
    }

    /// Switches to another socket, without TLS. No operation may be in flight.
    pub(super) fn replace_socket(&mut self, socket: OwnedFd) {
        assert!(
            self.receive_state == ReceiveState::Off && !self.sending,
            "the kernel uses the old socket"
        );
        (self.socket, self.tls, self.paused) = (socket, None, false);
    }

    /// The peer, while it is connected.
    pub(super) fn peer(&self) -> io::Result<PeerAddr> {
        peer_of(&self.socket)
    }

    /// Whether a receive should be armed.
    pub(super) fn wants_input(&self) -> bool {
        self.receive_state == ReceiveState::Off
            && !self.paused
            && !self.has_eof
            && !self.closing
            && self.tls.as_ref().is_none_or(|tls| tls.accepts_input())
    }

    /// Whether its TLS handshake is in progress.
    pub(crate) fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_handshaking())
    }

    /// Whether it can move to another thread: no operation is in flight, and no input or output is
    /// queued outside its TLS session.
    pub(super) fn can_detach(&self) -> bool {
        self.receive_state == ReceiveState::Off
            && !self.sending
            && self.send_buffer.is_empty()
            && !(self.closing || self.has_eof)
            && !self.is_handshaking()
    }

    /// Ends the throttling once input does not fill its buffer, but not at the end of a long
    /// request: a multishot receive would take most of the next one, which must then be copied.
    #[inline]
    pub(super) fn update_throttle(
        &mut self,
        received: Result<usize, i32>,
        is_in_long_request: impl FnOnce() -> bool,
    ) {
        if self.is_throttled && received.is_ok_and(|bytes| bytes < INPUT_BUFFER_BYTES) {
            self.is_throttled = is_in_long_request();
        }
    }

    /// The part of the output for the next send.
    pub(super) fn next_send_chunk(&self) -> &[u8] {
        let rest = &self.send_buffer[self.sent_bytes..];
        &rest[..rest.len().min(SEND_BYTES_MAX)]
    }

    /// Sends a TLS close_notify if no other output is pending, so that the client can tell this
    /// close from a truncation attack. Best effort, because the socket is about to be shut down.
    fn send_close_notify(&mut self) {
        let is_idle = !self.sending && self.sent_bytes == self.send_buffer.len();
        if let Some(tls) = self.tls.as_mut().filter(|_| is_idle) {
            let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
            // A client that cannot receive it is already gone.
            let _ = SockRef::from(&self.socket).send_with_flags(&tls.close_notify(), flags);
        }
    }

    /// Whether a close could lose replies of a lingering connection, because a reset would follow.
    pub(super) fn has_undelivered_replies(&self) -> bool {
        !self.closing && crate::os::tcp_liveness::has_undelivered_data(&self.socket)
    }

    /// Accounts for input during a lingering close. Returns whether the connection may stay open.
    pub(crate) fn keeps_lingering(&mut self, received: Result<usize, i32>) -> bool {
        let Some(left) = &mut self.linger_bytes_left else { return true };
        match received {
            Ok(0) => false,
            Ok(bytes) => {
                *left = left.saturating_sub(bytes as u64);
                *left > 0
            }
            Err(error) => {
                matches!(error, libc::ENOBUFS | libc::ECANCELED | libc::EINTR | libc::EAGAIN)
            }
        }
    }

    /// Whether the last completion has arrived, so that the kernel no longer references it.
    fn is_finished(&self) -> bool {
        self.closing && !self.sending && self.receive_state == ReceiveState::Off
    }
}

/// A socket on its way to another thread.
pub(super) struct DetachedSocket {
    socket: OwnedFd,
    tls: Option<Box<TlsSession>>,
}

impl DetachedSocket {
    pub(super) fn is_tls(&self) -> bool {
        self.tls.is_some()
    }
}

/// The peer of a socket.
///
/// # Errors
/// The peer has already disconnected.
pub(super) fn peer_of(socket: &OwnedFd) -> io::Result<PeerAddr> {
    let socket = SockRef::from(socket);
    let local = socket.local_addr()?;
    if let Some(local) = local.as_socket() {
        let remote = socket.peer_addr()?.as_socket().ok_or(io::ErrorKind::InvalidData)?;
        return Ok(PeerAddr::Tcp { remote, local });
    }
    let path = local.as_pathname().map(|path| path.to_string_lossy().into_owned());
    Ok(PeerAddr::Unix { path: path.unwrap_or_default() })
}

/// The connections of one core.
#[derive(Debug, Default)]
pub(super) struct ConnectionTable {
    slots: Vec<ConnectionSlot>,
    free_slots: Vec<u32>,
    /// Closed connections that the kernel is done with, but that the core does not know about yet.
    /// Their slots are freed only after that.
    closed: Vec<ConnId>,
    /// The sockets that the core may use directly during a turn.
    direct_sockets: DirectSockets,
}

#[derive(Debug, Default)]
struct ConnectionSlot {
    generation: u32,
    connection: Option<ClientSocket>,
}

impl ConnectionTable {
    /// Assigns a slot to a socket.
    pub(super) fn insert(&mut self, socket: OwnedFd, tls: Option<Box<TlsSession>>) -> ConnId {
        let conn = self.reserve_slot();
        self.attach(conn, DetachedSocket { socket, tls });
        conn
    }

    /// Sets an empty slot aside.
    pub(super) fn reserve_slot(&mut self) -> ConnId {
        let index = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(ConnectionSlot::default());
            u32::try_from(self.slots.len() - 1).expect("fewer descriptors than that")
        });
        ConnId { index, generation: self.slots[index as usize].generation }
    }

    /// Sets `count` slots aside, and leaves as many before them free. So the core's table stays
    /// short while it has few connections.
    pub(super) fn reserve_high_slots(&mut self, count: usize) -> Vec<ConnId> {
        let mut slots: Vec<ConnId> = (0..2 * count).map(|_| self.reserve_slot()).collect();
        self.free_slots.extend(slots.drain(..count).rev().map(|conn| conn.index));
        slots.reverse();
        slots
    }

    /// Puts a socket into a reserved slot.
    pub(super) fn attach(&mut self, conn: ConnId, DetachedSocket { socket, tls }: DetachedSocket) {
        let slot = &mut self.slots[conn.index as usize];
        debug_assert!(slot.connection.is_none() && slot.generation == conn.generation);
        slot.connection = Some(ClientSocket::new(socket, tls));
    }

    /// Takes out a connection that [can be detached](ClientSocket::can_detach), and frees its slot.
    pub(super) fn detach(&mut self, conn: ConnId) -> DetachedSocket {
        self.revoke_direct_io(conn);
        let connection = self.slots[conn.index as usize].connection.take();
        let ClientSocket { socket, tls, .. } = connection.expect("it can be detached");
        self.free_slot(conn);
        DetachedSocket { socket, tls }
    }

    fn free_slot(&mut self, conn: ConnId) {
        self.slots[conn.index as usize].generation = conn.generation.wrapping_add(1);
        self.free_slots.push(conn.index);
    }

    /// Lets the core use a connection's socket directly during a turn. The connection must not use
    /// TLS.
    pub(super) fn allow_direct_io(&mut self, conn: ConnId) {
        let sockets = self.direct_sockets.clone();
        if let Some(connection) = self.get(conn) {
            sockets.open(conn, connection.fd());
        }
    }

    /// Revokes the core's direct use of the socket.
    pub(super) fn revoke_direct_io(&mut self, conn: ConnId) {
        self.direct_sockets.close(conn);
    }

    /// The sockets that the core may use.
    pub(super) fn direct_sockets(&self) -> DirectSockets {
        self.direct_sockets.clone()
    }

    /// The connection with this ID. `None` if it is gone.
    pub(super) fn get(&mut self, conn: ConnId) -> Option<&mut ClientSocket> {
        let slot = self.slots.get_mut(conn.index as usize)?;
        if slot.generation == conn.generation { slot.connection.as_mut() } else { None }
    }

    /// The connection that an operation belongs to. It always exists, because its slot is not
    /// reused earlier.
    pub(super) fn by_tag(&mut self, tag: ConnTag) -> (ConnId, &mut ClientSocket) {
        let slot = &mut self.slots[tag.index as usize];
        let conn = ConnId { index: tag.index, generation: slot.generation };
        assert!(tag.matches(conn), "a completion came after the last one");
        (conn, slot.connection.as_mut().expect("it lives until its last completion"))
    }

    /// Starts a lingering close: shuts down the write side, and lets the client keep sending.
    pub(super) fn start_lingering(&mut self, conn: ConnId) {
        self.revoke_direct_io(conn);
        if let Some(connection) = self.get(conn).filter(|connection| !connection.closing) {
            connection.send_close_notify();
            // The peer may have shut it down already. The next receive then reports that.
            let _ = SockRef::from(&connection.socket).shutdown(Shutdown::Write);
            connection.linger_bytes_left = Some(LINGER_BYTES_MAX);
            // One buffer per turn is enough for discarded input.
            (connection.paused, connection.is_throttled) = (false, true);
        }
    }

    /// Starts closing a connection: shuts it down, so that its operations end.
    pub(super) fn close(&mut self, conn: ConnId) {
        self.revoke_direct_io(conn);
        let Some(connection) = self.get(conn) else {
            return;
        };
        if connection.closing {
            return;
        }
        connection.closing = true;
        if connection.linger_bytes_left.is_none() {
            connection.send_close_notify();
        }
        // The peer may have shut it down already, which is fine.
        let _ = SockRef::from(&connection.socket).shutdown(Shutdown::Both);
        self.release_if_finished(conn);
    }

    /// The same, but the client notices nothing until the returned socket is dropped.
    pub(super) fn close_later(&mut self, conn: ConnId) -> Option<OwnedFd> {
        self.revoke_direct_io(conn);
        let connection = self.get(conn).filter(|connection| !connection.closing)?;
        let socket = connection.socket.try_clone().ok()?;
        connection.closing = true;
        let _ = SockRef::from(&socket).shutdown(Shutdown::Read);
        self.release_if_finished(conn);
        Some(socket)
    }

    /// Called after a completion of a closing connection. If that was the last one, the connection
    /// is released.
    pub(super) fn release_if_finished(&mut self, conn: ConnId) {
        if self.get(conn).is_some_and(|connection| connection.is_finished()) {
            self.slots[conn.index as usize].connection = None;
            self.closed.push(conn);
        }
    }

    /// Takes a closed connection to report to the core, and frees its slot. Those that the core
    /// still needs stay.
    pub(crate) fn take_closed(&mut self, is_needed: impl Fn(ConnId) -> bool) -> Option<ConnId> {
        let at = self.closed.iter().rposition(|conn| !is_needed(*conn))?;
        let conn = self.closed.swap_remove(at);
        self.free_slot(conn);
        Some(conn)
    }

    /// Whether there are closed connections to report.
    pub(super) fn has_closed(&self) -> bool {
        !self.closed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_slot_is_reused_only_after_the_core_knows_of_the_close() {
        // Follows a connection that is closed with both operations in flight, and checks that its
        // old ID finds nothing.
        let mut connections = ConnectionTable::default();
        let (local, _peer) = UnixStream::pair().expect("a pair");
        let conn = connections.insert(local.into(), None);
        let connection = connections.get(conn).expect("just made");
        connection.receive_state = ReceiveState::On;
        connection.sending = true;
        connections.close(conn);
        assert!(!connections.has_closed(), "two operations are under way");
        connections.get(conn).expect("still there").sending = false;
        connections.release_if_finished(conn);
        assert!(!connections.has_closed(), "one is");
        let (_, connection) = connections.by_tag(ConnTag::from(conn));
        assert!(connection.closing && !connection.wants_input());
        connection.receive_state = ReceiveState::Off;
        connections.release_if_finished(conn);
        assert!(connections.has_closed() && connections.get(conn).is_none());
        let (next, _peer) = UnixStream::pair().expect("a pair");
        assert_ne!(connections.insert(next.into(), None).index, conn.index, "not reported yet");
        assert_eq!(connections.take_closed(|_| true), None, "the core needs it");
        assert_eq!(connections.take_closed(|_| false), Some(conn));
        let (next, _peer) = UnixStream::pair().expect("a pair");
        let reused = connections.insert(next.into(), None);
        assert_eq!(reused.index, conn.index);
        assert_ne!(reused.generation, conn.generation);
        assert!(connections.get(conn).is_none() && connections.get(reused).is_some());
    }

    #[test]
    fn closing_shuts_the_socket_down_before_its_descriptor_closes() {
        // The peer sees the end of the stream even though an operation still holds the socket.
        let mut connections = ConnectionTable::default();
        let (local, mut peer) = UnixStream::pair().expect("a pair");
        let conn = connections.insert(local.into(), None);
        connections.get(conn).expect("just made").receive_state = ReceiveState::On;
        connections.close(conn);
        connections.close(conn);
        assert_eq!(io::Read::read(&mut peer, &mut [0; 8]).expect("an end"), 0);
    }

    #[test]
    fn a_lingering_client_reads_its_last_reply_however_much_it_sends() {
        // The peer sees the end of the stream while it can still send. Its input is counted, and
        // its own close ends the connection.
        let mut connections = ConnectionTable::default();
        let (local, mut peer) = UnixStream::pair().expect("a pair");
        let conn = connections.insert(local.into(), None);
        connections.start_lingering(conn);
        assert_eq!(io::Read::read(&mut peer, &mut [0; 8]).expect("an end"), 0);
        io::Write::write_all(&mut peer, b"more").expect("it is still read");
        let connection = connections.get(conn).expect("still there");
        assert!(connection.wants_input() && connection.is_throttled);
        assert!(
            connection.keeps_lingering(Ok(1000)) && connection.keeps_lingering(Err(libc::ENOBUFS))
        );
        assert!(
            !connection.keeps_lingering(Ok(0))
                && !connection.keeps_lingering(Err(libc::ECONNRESET))
        );
        assert!(
            !connection.keeps_lingering(Ok(LINGER_BYTES_MAX as usize - 1000)),
            "that was all it may send"
        );
    }

    #[test]
    fn a_large_output_is_sent_in_slices() {
        // Checks the size of one send at the start and at the end of the output.
        let (local, _peer) = UnixStream::pair().expect("a pair");
        let mut connection = ClientSocket::new(local.into(), None);
        connection.send_buffer = vec![1; SEND_BYTES_MAX + 10];
        assert_eq!(connection.next_send_chunk().len(), SEND_BYTES_MAX);
        connection.sent_bytes = SEND_BYTES_MAX;
        assert_eq!(connection.next_send_chunk().len(), 10);
    }
}
