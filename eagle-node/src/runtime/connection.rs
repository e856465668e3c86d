//! The runtime's side of a client connection: a socket with at most one receive and one send in
//! flight.
//!
//! ```text
//!  receiving:   Off ──arm──▶ On ──pause or close──▶ Stopping ──last completion──▶ Off
//!                            └──────last completion (no buffers, end of stream, error, one piece only)──▶ Off
//!   sending:     idle ──take_output──▶ send buffer in flight ──completions──▶ idle
//!   lingering:   set once; nothing more is sent, and input counts down to the close
//!   closing:     set once; shuts the socket down, so that both operations end; then the slot is free
//! ```
//!
//! Invariants: `flying` neither changes nor moves while a send is in flight, nor does `filling`
//! during a receive. The descriptor is closed and the slot reused only after the last completion,
//! and with a new generation.

use std::{
    io,
    net::Shutdown,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
};

use socket2::SockRef;

use super::{core_loop::DISMISSED_BYTES, ring::Tag};
use crate::{
    origin::{ConnId, Peer},
    os::tls::Tls,
    runtime::socket_io::Sockets,
};

/// Maximum bytes passed to the kernel in one send, so that a reply of hundreds of megabytes does
/// not delay others.
pub(super) const SLICE: usize = 256 << 10;

/// The state of a connection's receive operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receiving {
    /// No receive is in flight.
    Off,
    /// A multishot receive is in flight.
    On,
    /// It was cancelled, and its last completion is outstanding.
    Stopping,
}

/// One client connection.
#[derive(Debug)]
pub(super) struct Connection {
    socket: OwnedFd,
    /// The state of its receive operation.
    pub(super) receiving: Receiving,
    /// The core wants no input for now.
    pub(super) paused: bool,
    /// The client sends faster than its requests are executed, so it gets one input buffer per turn
    /// until it has caught up. A multishot receive would drain megabytes from the socket, and take
    /// every buffer from other connections.
    pub(super) hasty: bool,
    /// The core's buffer, while the kernel receives the rest of a large request into it.
    pub(super) filling: Option<Vec<u8>>,
    /// The client has closed its side.
    pub(super) ended: bool,
    /// The core is done with it, but the client may still read its last reply. Holds the bytes that
    /// it may still send before it is closed.
    pub(super) dismissed: Option<u64>,
    /// It is being closed, and the core gets no more events for it.
    pub(super) closing: bool,
    /// A send of `flying[sent..]`, or of its first slice, is in flight.
    pub(super) sending: bool,
    /// Output taken from the core.
    pub(super) flying: Vec<u8>,
    /// How much of it the kernel has accepted.
    pub(super) sent: usize,
    /// The TLS session, if any. With TLS, `flying` is ciphertext.
    pub(super) tls: Option<Box<Tls>>,
}

impl Connection {
    fn new(socket: OwnedFd, tls: Option<Box<Tls>>) -> Self {
        let receiving = Receiving::Off;
        Self {
            socket,
            receiving,
            paused: false,
            hasty: false,
            filling: None,
            ended: false,
            dismissed: None,
            closing: false,
            sending: false,
            flying: Vec::new(),
            sent: 0,
            tls,
        }
    }

    /// The descriptor, for ring operations.
    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Switches to another socket, without TLS. No operation may be in flight.
    pub(super) fn go_on_with(&mut self, socket: OwnedFd) {
        assert!(
            self.receiving == Receiving::Off && !self.sending,
            "the kernel uses the old socket"
        );
        (self.socket, self.tls, self.paused) = (socket, None, false);
    }

    /// The peer, while it is connected.
    pub(super) fn peer(&self) -> io::Result<Peer> {
        peer_of(&self.socket)
    }

    /// Whether a receive should be armed.
    pub(super) fn wants_input(&self) -> bool {
        self.receiving == Receiving::Off && !self.paused && !self.ended && !self.closing
    }

    /// Whether its TLS handshake is in progress.
    pub(crate) fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_handshaking())
    }

    /// The part of the output for the next send.
    pub(super) fn slice(&self) -> &[u8] {
        let rest = &self.flying[self.sent..];
        &rest[..rest.len().min(SLICE)]
    }

    /// Sends a TLS close_notify if no other output is pending, so that the client can tell this
    /// close from a truncation attack. Best effort, because the socket is about to be shut down.
    fn say_farewell(&mut self) {
        let is_idle = !self.sending && self.sent == self.flying.len();
        if let Some(tls) = self.tls.as_mut().filter(|_| is_idle) {
            let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
            // A client that cannot receive it is already gone.
            let _ = SockRef::from(&self.socket).send_with_flags(&tls.farewell(), flags);
        }
    }

    /// Accounts for input during a lingering close. Returns whether the connection may stay open.
    pub(crate) fn goes_on(&mut self, received: Result<usize, i32>) -> bool {
        let Some(left) = &mut self.dismissed else { return true };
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
    fn is_over(&self) -> bool {
        self.closing && !self.sending && self.receiving == Receiving::Off
    }
}

/// The peer of a socket.
///
/// # Errors
/// The peer has already disconnected.
pub(super) fn peer_of(socket: &OwnedFd) -> io::Result<Peer> {
    let socket = SockRef::from(socket);
    let local = socket.local_addr()?;
    if let Some(local) = local.as_socket() {
        let remote = socket.peer_addr()?.as_socket().ok_or(io::ErrorKind::InvalidData)?;
        return Ok(Peer::Tcp { remote, local });
    }
    let path = local.as_pathname().map(|path| path.to_string_lossy().into_owned());
    Ok(Peer::Unix { path: path.unwrap_or_default() })
}

/// The connections of one core.
#[derive(Debug, Default)]
pub(super) struct Connections {
    places: Vec<ConnectionSlot>,
    free: Vec<u32>,
    /// Closed connections that the kernel is done with, but that the core does not know about yet.
    /// Their slots are freed only after that.
    over: Vec<ConnId>,
    /// The sockets that the core may use directly during a turn.
    sockets: Sockets,
}

#[derive(Debug, Default)]
struct ConnectionSlot {
    generation: u32,
    connection: Option<Connection>,
}

impl Connections {
    /// Assigns a slot to a socket.
    pub(super) fn insert(&mut self, socket: OwnedFd, tls: Option<Box<Tls>>) -> ConnId {
        let index = self.free.pop().unwrap_or_else(|| {
            self.places.push(ConnectionSlot::default());
            u32::try_from(self.places.len() - 1).expect("fewer descriptors than that")
        });
        let place = &mut self.places[index as usize];
        debug_assert!(place.connection.is_none());
        place.connection = Some(Connection::new(socket, tls));
        ConnId { index, generation: place.generation }
    }

    /// Lets the core use a connection's socket directly during a turn. The connection must not use
    /// TLS.
    pub(super) fn lend_socket(&mut self, conn: ConnId) {
        let sockets = self.sockets.clone();
        if let Some(connection) = self.get(conn) {
            sockets.open(conn, connection.fd());
        }
    }

    /// Revokes the core's direct use of the socket.
    pub(super) fn take_socket(&mut self, conn: ConnId) {
        self.sockets.close(conn);
    }

    /// The sockets that the core may use.
    pub(super) fn sockets(&self) -> Sockets {
        self.sockets.clone()
    }

    /// The connection with this ID. `None` if it is gone.
    pub(super) fn get(&mut self, conn: ConnId) -> Option<&mut Connection> {
        let place = self.places.get_mut(conn.index as usize)?;
        if place.generation == conn.generation { place.connection.as_mut() } else { None }
    }

    /// The connection that an operation belongs to. It always exists, because its slot is not
    /// reused earlier.
    pub(super) fn of(&mut self, tag: Tag) -> (ConnId, &mut Connection) {
        let place = &mut self.places[tag.index as usize];
        let conn = ConnId { index: tag.index, generation: place.generation };
        assert!(tag.is(conn), "a completion came after the last one");
        (conn, place.connection.as_mut().expect("it lives until its last completion"))
    }

    /// Starts a lingering close: shuts down the write side, and lets the client keep sending.
    pub(super) fn dismiss(&mut self, conn: ConnId) {
        self.take_socket(conn);
        if let Some(connection) = self.get(conn).filter(|connection| !connection.closing) {
            connection.say_farewell();
            // The peer may have shut it down already. The next receive then reports that.
            let _ = SockRef::from(&connection.socket).shutdown(Shutdown::Write);
            connection.dismissed = Some(DISMISSED_BYTES);
            // One buffer per turn is enough for discarded input.
            (connection.paused, connection.hasty) = (false, true);
        }
    }

    /// Starts closing a connection: shuts it down, so that its operations end.
    pub(super) fn close(&mut self, conn: ConnId) {
        self.take_socket(conn);
        let Some(connection) = self.get(conn) else {
            return;
        };
        if connection.closing {
            return;
        }
        connection.closing = true;
        if connection.dismissed.is_none() {
            connection.say_farewell();
        }
        // The peer may have shut it down already, which is fine.
        let _ = SockRef::from(&connection.socket).shutdown(Shutdown::Both);
        self.settle(conn);
    }

    /// Called after a completion of a closing connection. If that was the last one, the connection
    /// is released.
    pub(super) fn settle(&mut self, conn: ConnId) {
        if self.get(conn).is_some_and(|connection| connection.is_over()) {
            self.places[conn.index as usize].connection = None;
            self.over.push(conn);
        }
    }

    /// Takes a closed connection to report to the core, and frees its slot. Those that the core
    /// still needs stay.
    pub(crate) fn take_over(&mut self, is_needed: impl Fn(ConnId) -> bool) -> Option<ConnId> {
        let at = self.over.iter().rposition(|conn| !is_needed(*conn))?;
        let conn = self.over.swap_remove(at);
        let place = &mut self.places[conn.index as usize];
        place.generation = place.generation.wrapping_add(1);
        self.free.push(conn.index);
        Some(conn)
    }

    /// Whether there are closed connections to report.
    pub(super) fn any_over(&self) -> bool {
        !self.over.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_place_is_given_out_again_only_after_the_last_completion_was_told() {
        // Follows a connection that is closed with both operations in flight, and checks that its
        // old ID finds nothing.
        let mut connections = Connections::default();
        let (ours, _theirs) = UnixStream::pair().expect("a pair");
        let conn = connections.insert(ours.into(), None);
        let connection = connections.get(conn).expect("just made");
        connection.receiving = Receiving::On;
        connection.sending = true;
        connections.close(conn);
        assert!(!connections.any_over(), "two operations are under way");
        connections.get(conn).expect("still there").sending = false;
        connections.settle(conn);
        assert!(!connections.any_over(), "one is");
        let (_, connection) = connections.of(Tag::from(conn));
        assert!(connection.closing && !connection.wants_input());
        connection.receiving = Receiving::Off;
        connections.settle(conn);
        assert!(connections.any_over() && connections.get(conn).is_none());
        let (next, _theirs) = UnixStream::pair().expect("a pair");
        assert_ne!(connections.insert(next.into(), None).index, conn.index, "not reported yet");
        assert_eq!(connections.take_over(|_| true), None, "the core needs it");
        assert_eq!(connections.take_over(|_| false), Some(conn));
        let (next, _theirs) = UnixStream::pair().expect("a pair");
        let again = connections.insert(next.into(), None);
        assert_eq!(again.index, conn.index);
        assert_ne!(again.generation, conn.generation);
        assert!(connections.get(conn).is_none() && connections.get(again).is_some());
    }

    #[test]
    fn closing_shuts_the_socket_down_before_its_descriptor_closes() {
        // The peer sees the end of the stream even though an operation still holds the socket.
        let mut connections = Connections::default();
        let (ours, mut theirs) = UnixStream::pair().expect("a pair");
        let conn = connections.insert(ours.into(), None);
        connections.get(conn).expect("just made").receiving = Receiving::On;
        connections.close(conn);
        connections.close(conn);
        assert_eq!(io::Read::read(&mut theirs, &mut [0; 8]).expect("an end"), 0);
    }

    #[test]
    fn a_dismissed_client_reads_its_last_reply_however_much_it_sends() {
        // The peer sees the end of the stream while it can still send. Its input is counted, and
        // its own close ends the connection.
        let mut connections = Connections::default();
        let (ours, mut theirs) = UnixStream::pair().expect("a pair");
        let conn = connections.insert(ours.into(), None);
        connections.dismiss(conn);
        assert_eq!(io::Read::read(&mut theirs, &mut [0; 8]).expect("an end"), 0);
        io::Write::write_all(&mut theirs, b"more").expect("it is still read");
        let connection = connections.get(conn).expect("still there");
        assert!(connection.wants_input() && connection.hasty);
        assert!(connection.goes_on(Ok(1000)) && connection.goes_on(Err(libc::ENOBUFS)));
        assert!(!connection.goes_on(Ok(0)) && !connection.goes_on(Err(libc::ECONNRESET)));
        assert!(
            !connection.goes_on(Ok(DISMISSED_BYTES as usize - 1000)),
            "that was all it may send"
        );
    }

    #[test]
    fn a_large_output_flies_in_slices() {
        // Checks the size of one send at the start and at the end of the output.
        let (ours, _theirs) = UnixStream::pair().expect("a pair");
        let mut connection = Connection::new(ours.into(), None);
        connection.flying = vec![1; SLICE + 10];
        assert_eq!(connection.slice().len(), SLICE);
        connection.sent = SLICE;
        assert_eq!(connection.slice().len(), 10);
    }
}
