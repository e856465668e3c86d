//! TLS in the core loop: creates sessions, limits the time spent on handshakes, and decrypts input
//! and encrypts output.

use crate::origin;
use std::io;

use super::{super::socket_io::SocketReader, CoreLoop};
use crate::{
    audit::AuditActor,
    config::CertificateUserField,
    core::{
        Core,
        connection::client_eviction::set_tls_memory,
        event::{CoreActions, CoreEvent},
    },
    origin::{ConnId, PeerAddr, TurnTime},
    os::{
        poll::has_peer_closed,
        tls::{TlsSession, loaded, rejection},
    },
};

/// The approximate time per turn (event loop iteration) for handshakes, in microseconds. At least
/// one makes progress.
const HANDSHAKE_BUDGET_US: u64 = 500;
/// The handshake timeout, in microseconds.
pub(super) const HANDSHAKE_TIMEOUT_US: u64 = 30_000_000;
/// The capacity retained for decrypted input.
const PLAINTEXT_CAPACITY_MAX: usize = 64 << 10;
/// The most reads of one connection's socket in a turn, so that others only wait for microseconds.
const READS_PER_TURN: usize = 8;

/// The minimum interval between log lines about rejected clients, in microseconds, so that garbage
/// cannot fill the disk.
const ERROR_LOG_INTERVAL_US: u64 = 1_000_000;

/// Rate-limits the log lines about clients that do not speak TLS correctly.
#[derive(Default)]
pub(super) struct TlsErrorLog {
    /// The earliest time for the next line.
    due_us: u64,
    /// Errors suppressed since the last line.
    suppressed: u64,
}

impl TlsErrorLog {
    fn log(&mut self, error: &io::Error, peer: Option<&PeerAddr>, now: TurnTime) {
        if let Some(peer) = peer {
            rejection::audit_certificate(error, &AuditActor::of_peer(peer));
        }
        if now.mono_us < self.due_us {
            self.suppressed += 1;
            return;
        }
        self.due_us = now.mono_us + ERROR_LOG_INTERVAL_US;
        let address = peer
            .map_or_else(String::new, |peer| format!(" (addr={})", origin::remote_address(peer)));
        let suppressed = match std::mem::take(&mut self.suppressed) {
            0 => String::new(),
            count => format!(", and {count} more since the last such line"),
        };
        let error = rejection::describe(error);
        tracing::warn!("A new client connection has failed: {error}{address}{suppressed}");
    }
}

/// The connection is rejected.
pub(super) struct ConnectionRejected;

impl CoreLoop {
    /// Creates the TLS session of a new connection, if it needs one.
    ///
    /// # Errors
    /// The connection is rejected.
    pub(super) fn new_tls_session(
        &mut self,
        is_tls: bool,
    ) -> Result<Option<Box<TlsSession>>, ConnectionRejected> {
        if !is_tls {
            return Ok(None);
        }
        // `None` if the port was closed while the connection arrived.
        let tls_config = loaded::current().port.clone().ok_or(ConnectionRejected)?;
        match TlsSession::new(&tls_config) {
            Ok(tls) => Ok(Some(Box::new(tls))),
            Err(error) => {
                tracing::warn!(%error, "TLS handshake with a client failed");
                Err(ConnectionRejected)
            }
        }
    }

    /// Closes connections whose handshakes have timed out.
    pub(super) fn close_expired_handshakes(&mut self, now: TurnTime) {
        while let Some(&(conn, until_us)) = self.handshake_deadlines.front()
            && until_us <= now.mono_us
        {
            self.handshake_deadlines.pop_front();
            if self.connections.get(conn).is_some_and(|connection| connection.is_handshaking()) {
                self.connections.close(conn);
            }
        }
    }

    /// Advances handshakes, for a short enough time that other clients do not notice.
    pub(super) fn advance_handshakes(&mut self, now: TurnTime) -> bool {
        if self.handshakes.is_empty() {
            return false;
        }
        let until_us = self.handles.clock.mono_us() + HANDSHAKE_BUDGET_US;
        while let Some(conn) =
            self.handshakes.pop(now.mono_us, |conn| self.connections.get(conn).is_some())
        {
            self.advance_handshake(conn, now);
            if self.handles.clock.mono_us() >= until_us {
                break;
            }
        }
        true
    }

    /// Processes a connection's queued input.
    fn advance_handshake(&mut self, conn: ConnId, now: TurnTime) {
        let Some(connection) = self.connections.get(conn).filter(|it| !it.closing) else { return };
        // The ring may not have reported the close yet.
        let is_new = connection.tls.as_ref().is_some_and(|tls| !tls.has_begun_handshake());
        if is_new && has_peer_closed(connection.fd()) {
            return self.connections.close(conn);
        }
        let Some(tls) = &mut connection.tls else { return };
        let (queued, was_handshaking) = (tls.take_queued(), tls.is_handshaking());
        let result = tls.decrypt(&queued, |record| self.plaintext.extend_from_slice(record));
        let result = result.map(|has_eof| has_eof || connection.has_eof);
        set_tls_memory(&mut self.core, conn, tls.memory());
        if was_handshaking
            && !tls.is_handshaking()
            && self.core.config().tls.user_field != CertificateUserField::Off
            && let Some(names) = &tls.peer_names()
        {
            self.core.step(CoreEvent::CertificateVerified { conn, names }, now, &mut self.actions);
        }
        self.on_decrypted(conn, result, now);
        self.arm_receive(conn);
    }

    /// Closes a connection whose input has ended during its handshake, unless the queued input may
    /// complete that, and contain requests.
    pub(super) fn on_handshake_eof(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.get(conn) else { return };
        connection.has_eof = true;
        if !connection.tls.as_ref().is_some_and(|tls| tls.is_queued() && tls.has_begun_handshake())
        {
            self.connections.close(conn);
        }
    }

    /// Lets rustls read the rest of a record from the socket, and further records while a long
    /// request is incomplete. That saves their copy out of the ring's buffers.
    pub(super) fn receive_records(&mut self, conn: ConnId, now: &mut TurnTime) {
        for _ in 0..READS_PER_TURN {
            let connection = self.connections.get(conn);
            let Some((fd, tls)) = connection.and_then(|it| it.tls_input_parts()) else { return };
            if !tls.receive(&mut SocketReader(fd)) {
                return;
            }
            // These bytes may have been sent after the turn began.
            *now = self.handles.clock.now();
            self.catch_up_before_input(now);
            let Some(tls) = self.connections.get(conn).and_then(|it| it.tls.as_mut()) else {
                return;
            };
            let sink =
                plaintext_sink(&mut self.core, &mut self.actions, &mut self.plaintext, conn, *now);
            let decrypted = tls.decrypt(&[], sink);
            self.on_decrypted(conn, decrypted, *now);
            if !self.core.wants_in_place_receive(conn) {
                return;
            }
        }
    }

    /// Passes decrypted input and any end of stream to the core, or closes the connection on a TLS
    /// error. `Ok(true)` is the end of the stream.
    pub(super) fn on_decrypted(&mut self, conn: ConnId, result: io::Result<bool>, now: TurnTime) {
        if !self.plaintext.is_empty() {
            let bytes = &mut self.plaintext[..];
            self.core.step(CoreEvent::Received { conn, bytes }, now, &mut self.actions);
            self.plaintext.clear();
            self.plaintext.shrink_to(PLAINTEXT_CAPACITY_MAX);
        }
        match result {
            Ok(false) => {}
            Ok(true) => {
                if let Some(connection) = self.connections.get(conn) {
                    connection.has_eof = true;
                }
                self.core.step(CoreEvent::EndOfStream { conn }, now, &mut self.actions);
            }
            // The client gets a TLS alert when the connection is closed.
            Err(error) => {
                let peer = self.connections.get(conn).and_then(|connection| connection.peer().ok());
                self.tls_errors.log(&error, peer.as_ref(), now);
                self.connections.close(conn);
                return;
            }
        }
        // TLS may have its own records to send.
        self.tls_ready_to_send.push(conn);
    }
}

/// Takes a connection's decrypted records. The rest of a long request goes directly into the
/// core's buffer. Anything else is collected in `plaintext`, to be executed as one batch.
pub(super) fn plaintext_sink(
    core: &mut Core,
    actions: &mut CoreActions,
    plaintext: &mut Vec<u8>,
    conn: ConnId,
    now: TurnTime,
) -> impl FnMut(&[u8]) {
    move |mut record| {
        while plaintext.is_empty()
            && !record.is_empty()
            && let Some((mut buffer, wanted)) = core.lend_receive_buffer(conn)
        {
            let bytes = wanted.min(record.len());
            buffer.extend_from_slice(&record[..bytes]);
            record = &record[bytes..];
            core.step(CoreEvent::BufferFilled { conn, buffer, bytes }, now, actions);
        }
        plaintext.extend_from_slice(record);
    }
}
