//! A client's TLS session: converts between the socket's ciphertext and the core's plaintext.
//! rustls does no I/O itself; the *core* (the thread that serves the client) sends and receives its
//! bytes like those of any other connection.
//!
//! ```text
//!   socket ─▶ received ─▶ (handshaking? wait for a turn) ─▶ decrypt ─▶ Core::step(Received)
//!   socket ◀─ send buffer ◀── encrypt, a slice at a time ◀── plaintext ◀── Core::next_output
//! ```
//!
//! A handshake costs as much as thousands of requests, so its bytes wait in a queue from which each
//! event loop iteration takes a few (`CoreLoop::advance_handshakes`). Invariants: none of the
//! core's output is encrypted before the handshake is done, and output is reported as sent only
//! when all of its ciphertext was.
//!
//! | module | contents |
//! | --- | --- |
//! | `certificates` | reads the files that the `tls-*` directives name |
//! | `loaded` | the configurations in use, and their reload |
//! | `endpoint` | makes the rustls configuration of each connection |
//! | `trust`, `name_constraints` | the rules for a peer's chain |
//! | `verifier` | applies them in a handshake |
//! | `resumption` | tickets, cached sessions, and when they end |
//! | `fields` | the parsed fields of a certificate |
//! | `provider` | the cryptography |
//! | `rejection` | why a certificate was refused, for the log |

pub(crate) mod certificates;
pub(crate) mod endpoint;
pub(crate) mod fields;
pub(crate) mod loaded;
mod name_constraints;
mod provider;
pub(crate) mod rejection;
mod resumption;
mod trust;
mod verifier;

use std::io::{self, BufRead, IoSlice, Read, Write};

use rustls::{HandshakeKind, ServerConnection};

use self::endpoint::AcceptorConfig;
use crate::{acl::login::CertificateNames, core::connection::replies::WriteProgress};

/// The most sends of one call of [`TlsSession::write_slices`], so that others get their turn.
const WRITES_PER_TURN: usize = 4;
/// Bytes of plaintext encrypted for one send.
const ENCRYPT_BYTES_MAX: usize = 64 << 10;
/// From this many queued bytes on, a connection receives nothing until its handshake has advanced.
const QUEUED_BYTES_MAX: usize = 16 << 10;
/// What rustls allocates for an idle connection: a receive buffer of 4 KiB, keys and queues.
const RUSTLS_HEAP_BYTES: usize = 7 << 10;

/// A stream that has no input yet. An empty slice would be the end of the stream.
struct NoInput;

impl Read for NoInput {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

/// One connection's TLS session.
#[derive(Debug)]
pub(crate) struct TlsSession {
    connection: ServerConnection,
    /// Bytes received during the handshake.
    queued: Vec<u8>,
    /// Output taken from the core.
    plain: Vec<u8>,
    /// How much of it is encrypted.
    encrypted_bytes: usize,
    /// How much of it is in the current send.
    in_flight_bytes: usize,
}

impl TlsSession {
    /// Creates the session for a new connection.
    ///
    /// # Errors
    /// rustls rejects the configuration.
    pub(crate) fn new(config: &AcceptorConfig) -> Result<Self, rustls::Error> {
        ServerConnection::new(config.for_connection()).map(Self::from_connection)
    }

    /// Creates the session for a connection that has no unread plaintext.
    pub(crate) fn from_connection(mut connection: ServerConnection) -> Self {
        // It gets one slice at a time, and is drained at once.
        connection.set_buffer_limit(None);
        let (queued, plain) = (Vec::new(), Vec::new());
        Self { connection, queued, plain, encrypted_bytes: 0, in_flight_bytes: 0 }
    }

    /// Whether the handshake is in progress.
    pub(crate) fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Whether the server has sent its key share, and so has done its expensive part of the
    /// handshake. A part of a ClientHello, or one that must be repeated, does not get that far.
    pub(crate) fn has_begun_handshake(&self) -> bool {
        match self.connection.handshake_kind() {
            Some(HandshakeKind::FullWithHelloRetryRequest) => {
                self.connection.negotiated_key_exchange_group().is_some()
            }
            kind => kind.is_some(),
        }
    }

    /// The names in the client's certificate, if it has presented one.
    pub(crate) fn peer_names(&self) -> Option<CertificateNames> {
        fields::peer_names(&self.connection)
    }

    /// Its approximate memory while it is idle, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let chain = self.connection.peer_certificates().unwrap_or_default();
        size_of::<Self>() + RUSTLS_HEAP_BYTES + chain.iter().map(|der| der.len()).sum::<usize>()
    }

    /// Queues bytes that were received during the handshake. They may include requests.
    pub(crate) fn queue_input(&mut self, bytes: &[u8]) {
        self.queued.extend_from_slice(bytes);
    }

    /// Whether it has such bytes, and is therefore in the handshake queue.
    pub(crate) fn is_queued(&self) -> bool {
        !self.queued.is_empty()
    }

    /// Whether it accepts more input.
    pub(crate) fn accepts_input(&self) -> bool {
        self.queued.len() < QUEUED_BYTES_MAX
    }

    /// Takes the queued bytes.
    pub(crate) fn take_queued(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.queued)
    }

    /// Decrypts received bytes, and passes on the plaintext of each record. Returns true if the
    /// client has sent close_notify.
    ///
    /// # Errors
    /// The input is not valid TLS. [`Self::fill_send_buffer`] then produces the alert.
    pub(crate) fn decrypt(
        &mut self,
        mut bytes: &[u8],
        mut on_record: impl FnMut(&[u8]),
    ) -> io::Result<bool> {
        loop {
            if !bytes.is_empty() {
                self.connection.read_tls(&mut bytes)?;
            }
            // rustls takes 4 KiB at a time, and moves its buffer each time that it is processed.
            while !bytes.is_empty() && matches!(self.connection.read_tls(&mut bytes), Ok(1..)) {}
            let state = self.connection.process_new_packets().map_err(io::Error::other)?;
            let mut reader = self.connection.reader();
            while let Ok(record @ [_, ..]) = reader.fill_buf() {
                on_record(record);
                let len = record.len();
                reader.consume(len);
            }
            if bytes.is_empty() || state.peer_has_closed() {
                // rustls shrinks its emptied input buffer only before a read.
                let _ = self.connection.read_tls(&mut NoInput);
                return Ok(state.peer_has_closed());
            }
        }
    }

    /// Reads up to one record from a socket. Returns whether any bytes came, which
    /// [`Self::decrypt`] must then process.
    pub(crate) fn receive(&mut self, socket: &mut dyn Read) -> bool {
        matches!(self.connection.read_tls(socket), Ok(1..))
    }

    /// Returns the rustls connection for use elsewhere. None of the core's output may be pending.
    pub(crate) fn into_connection(self) -> ServerConnection {
        self.connection
    }

    /// Whether it accepts more of the core's output.
    pub(crate) fn accepts_output(&self) -> bool {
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
    pub(crate) fn fill_send_buffer(&mut self, send_buffer: &mut Vec<u8>) -> io::Result<()> {
        if !self.connection.is_handshaking() && self.encrypted_bytes < self.plain.len() {
            let slice = &self.plain[self.encrypted_bytes..];
            let slice = &slice[..slice.len().min(ENCRYPT_BYTES_MAX)];
            self.connection.writer().write_all(slice)?;
            self.in_flight_bytes = slice.len();
            self.encrypted_bytes += slice.len();
        }
        while self.connection.wants_write() {
            self.connection.write_tls(send_buffer)?;
        }
        Ok(())
    }

    /// Encrypts the first bytes of `slices`, and writes them to a socket until that is full. The
    /// remaining ciphertext goes to an empty send buffer.
    ///
    /// # Errors
    /// rustls has failed to encrypt.
    pub(crate) fn write_slices(
        &mut self,
        slices: &[IoSlice<'_>],
        socket: &mut dyn Write,
        send_buffer: &mut Vec<u8>,
    ) -> io::Result<WriteProgress> {
        let (mut rest, mut sent) = (&mut slices.to_vec()[..], 0);
        for _ in 0..WRITES_PER_TURN {
            let mut left = ENCRYPT_BYTES_MAX;
            let first = Vec::from_iter(rest.iter().map_while(|slice| {
                let len = slice.len().min(left);
                left -= len;
                (len > 0).then(|| IoSlice::new(&slice[..len]))
            }));
            let len = self.connection.writer().write_vectored(&first)?;
            self.connection.write_tls(socket)?;
            if self.connection.wants_write() {
                self.fill_send_buffer(send_buffer)?;
                self.in_flight_bytes = len;
                return Ok(WriteProgress { sent, buffered: len });
            }
            sent += len;
            IoSlice::advance_slices(&mut rest, len);
            if rest.is_empty() {
                break;
            }
        }
        Ok(WriteProgress { sent, buffered: 0 })
    }

    /// Called when a send has completed. Returns how many bytes of the core's output it carried,
    /// and the buffer if they were the last.
    pub(crate) fn on_sent(&mut self) -> (usize, Option<Vec<u8>>) {
        let sent = std::mem::take(&mut self.in_flight_bytes);
        if sent == 0 || self.encrypted_bytes < self.plain.len() {
            return (sent, None);
        }
        self.encrypted_bytes = 0;
        (sent, Some(std::mem::take(&mut self.plain)))
    }

    /// Returns the close_notify record.
    pub(crate) fn close_notify(&mut self) -> Vec<u8> {
        let mut record = Vec::new();
        self.connection.send_close_notify();
        while self.connection.wants_write() {
            self.connection.write_tls(&mut record).expect("a vector takes all");
        }
        record
    }
}
