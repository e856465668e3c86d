//! A client's TLS session: converts between the socket's ciphertext and the core's plaintext.
//! rustls does no I/O itself; the ring carries its bytes like those of any other connection.
//!
//! ```text
//!  socket ─▶ received ─▶ (handshaking? wait for a turn) ─▶ decrypt ─▶ Core::step(Received)
//!   socket ◀─ send buffer ◀── encrypt, a slice at a time ◀── plaintext ◀── Core::take_output
//! ```
//!
//! A handshake costs as much as thousands of requests, so its bytes wait in a queue from which each
//! turn takes a few (`CoreLoop::shake_hands`). Invariants: none of the core's output is encrypted
//! before the handshake is done, and output is reported as sent only when all of its ciphertext
//! was.

pub(crate) mod certificates;

use std::io::{self, Read, Write};

use rustls::{ServerConfig, ServerConnection};

/// Bytes of plaintext encrypted for one send.
const SLICE: usize = 64 << 10;
/// Maximum bytes queued during a handshake: more than any handshake needs.
const WAITING_MAX: usize = 64 << 10;

/// One connection's TLS session.
#[derive(Debug)]
pub(crate) struct Tls {
    connection: ServerConnection,
    /// Bytes received during the handshake.
    waiting: Vec<u8>,
    /// It is in the handshake queue.
    pub(crate) is_queued: bool,
    /// The client has closed its side. That is reported after the queued bytes.
    pub(crate) has_ended: bool,
    /// Output taken from the core.
    plain: Vec<u8>,
    /// How much of it is encrypted.
    encrypted: usize,
    /// How much of it is in the current send.
    flying: usize,
}

impl Tls {
    /// Creates the session for a new connection.
    ///
    /// # Errors
    /// rustls rejects the configuration.
    pub(crate) fn new(config: std::sync::Arc<ServerConfig>) -> Result<Self, rustls::Error> {
        let mut connection = ServerConnection::new(config)?;
        // It gets one slice at a time, and is drained at once.
        connection.set_buffer_limit(None);
        let (waiting, plain) = (Vec::new(), Vec::new());
        Ok(Self {
            connection,
            waiting,
            is_queued: false,
            has_ended: false,
            plain,
            encrypted: 0,
            flying: 0,
        })
    }

    /// Whether its input must go through the handshake queue.
    pub(crate) fn waits(&self) -> bool {
        self.is_queued || self.connection.is_handshaking()
    }

    /// Whether the handshake is in progress.
    pub(crate) fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Queues received bytes. Returns false if they exceed any valid handshake.
    #[must_use]
    pub(crate) fn wait(&mut self, bytes: &[u8]) -> bool {
        self.waiting.extend_from_slice(bytes);
        self.waiting.len() <= WAITING_MAX
    }

    /// Records the end of the stream. Returns true if it must be reported after the queued bytes.
    pub(crate) fn ends_later(&mut self) -> bool {
        self.has_ended = true;
        self.is_queued
    }

    /// Takes the queued bytes.
    pub(crate) fn take_waiting(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.waiting)
    }

    /// Decrypts received bytes and appends them to `plain`. Returns true if the client has sent
    /// close_notify.
    ///
    /// # Errors
    /// The input is not valid TLS. [`Self::fill`] then produces the alert.
    pub(crate) fn decrypt(&mut self, mut bytes: &[u8], plain: &mut Vec<u8>) -> io::Result<bool> {
        let mut has_ended = false;
        while !bytes.is_empty() && !has_ended {
            self.connection.read_tls(&mut bytes)?;
            let state = self.connection.process_new_packets().map_err(io::Error::other)?;
            let from = plain.len();
            plain.resize(from + state.plaintext_bytes_to_read(), 0);
            self.connection.reader().read_exact(&mut plain[from..])?;
            has_ended = state.peer_has_closed();
        }
        Ok(has_ended)
    }

    /// Returns the rustls connection for use elsewhere. None of the core's output may be pending.
    pub(crate) fn into_connection(self) -> ServerConnection {
        self.connection
    }

    /// Whether it accepts more of the core's output.
    pub(crate) fn takes_output(&self) -> bool {
        self.plain.is_empty() && !self.connection.is_handshaking()
    }

    /// The buffer for the core's output.
    pub(crate) fn output(&mut self) -> &mut Vec<u8> {
        &mut self.plain
    }

    /// Fills an empty send buffer with pending TLS records and the next slice of output.
    ///
    /// # Errors
    /// rustls has failed to encrypt.
    pub(crate) fn fill(&mut self, flight: &mut Vec<u8>) -> io::Result<()> {
        if !self.connection.is_handshaking() && self.encrypted < self.plain.len() {
            let slice = &self.plain[self.encrypted..];
            let slice = &slice[..slice.len().min(SLICE)];
            self.connection.writer().write_all(slice)?;
            self.flying = slice.len();
            self.encrypted += slice.len();
        }
        while self.connection.wants_write() {
            self.connection.write_tls(flight)?;
        }
        Ok(())
    }

    /// Called when a send has completed. Returns how many bytes of the core's output it carried,
    /// and the buffer if they were the last.
    pub(crate) fn flown(&mut self) -> (usize, Option<Vec<u8>>) {
        let sent = std::mem::take(&mut self.flying);
        if sent == 0 || self.encrypted < self.plain.len() {
            return (sent, None);
        }
        self.encrypted = 0;
        (sent, Some(std::mem::take(&mut self.plain)))
    }

    /// Returns the close_notify record.
    pub(crate) fn farewell(&mut self) -> Vec<u8> {
        let mut words = Vec::new();
        self.connection.send_close_notify();
        while self.connection.wants_write() {
            self.connection.write_tls(&mut words).expect("a vector takes all");
        }
        words
    }
}
