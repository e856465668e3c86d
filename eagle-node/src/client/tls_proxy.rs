//! A TLS proxy thread for a connection whose local user wants plaintext: links to other servers,
//! and replicas.
//!
//! ```text
//!   the other server ◀── TLS ──▶ a thread ◀── plaintext socket pair ──▶ this node
//! ```
//!
//! Blocking and non-blocking threads can therefore use it like any socket. The proxy reads no more
//! from one side than the other accepts, and ends when either side does.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::{Shutdown, TcpStream},
    os::{fd::AsRawFd, unix::net::UnixStream},
    time::{Duration, Instant},
};

use rustls::{ClientConnection, Connection, pki_types::ServerName};

use super::ConnectionPurpose;
use crate::{
    config::Config,
    os::{
        poll::poll_sockets,
        tcp_liveness::{PROBE_INTERVAL, close_if_retransmitting},
        threads::spawn_named,
        tls::{certificates, loaded},
    },
};

/// The handshake timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes that are encrypted or decrypted at once.
const CHUNK_BYTES: usize = 64 << 10;

/// Starts TLS on a connection to the named server. Returns the plaintext end.
///
/// # Errors
/// The handshake fails, or a certificate is missing.
pub(crate) fn connect(
    config: &Config,
    purpose: ConnectionPurpose,
    mut socket: TcpStream,
    host: &str,
) -> io::Result<UnixStream> {
    let directive = match purpose {
        ConnectionPurpose::Replicate => certificates::TLS_REPLICATION_DIRECTIVE,
        ConnectionPurpose::Migrate => certificates::TLS_CLUSTER_DIRECTIVE,
        ConnectionPurpose::Tool => certificates::TLS_TOOL_OPTION,
    };
    let client_config = loaded::current()
        .outgoing
        .clone()
        .map_or_else(|| certificates::client_config(&config.tls, directive), Ok)
        .map_err(|error| io::Error::other(error.to_string()))?;
    let name = match ServerName::try_from(host.to_owned()) {
        Ok(name) => name,
        Err(_) => ServerName::from(socket.peer_addr()?.ip()),
    };
    let mut connection =
        ClientConnection::new(client_config.for_connection(), name).map_err(io::Error::other)?;
    connection.set_buffer_limit(None);
    socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
    socket.set_write_timeout(Some(HANDSHAKE_TIMEOUT))?;
    while connection.is_handshaking() {
        connection.complete_io(&mut socket)?;
    }
    spawn_proxy(connection.into(), socket)
}

/// Starts a proxy for a connection that has completed its handshake. Returns the plaintext end.
///
/// # Errors
/// A socket or a thread cannot be created.
pub(crate) fn spawn_proxy(tls: Connection, socket: TcpStream) -> io::Result<UnixStream> {
    let (proxy_end, caller_end) = UnixStream::pair()?;
    proxy_end.set_nonblocking(true)?;
    socket.set_nonblocking(true)?;
    let mut proxy =
        TlsProxy { tls, socket, plain: proxy_end, decrypted: Vec::new(), has_ended: false };
    spawn_named("tls", move || {
        // Both sides see the connection close, and know whether data is missing.
        let _ = proxy.run();
        let _ = proxy.plain.shutdown(Shutdown::Both);
        let _ = proxy.socket.shutdown(Shutdown::Both);
    })?;
    Ok(caller_end)
}

struct TlsProxy {
    tls: Connection,
    socket: TcpStream,
    plain: UnixStream,
    /// Bytes that the plaintext side has not accepted yet.
    decrypted: Vec<u8>,
    /// The plaintext side has closed its end.
    has_ended: bool,
}

/// The result of a non-blocking operation. `None` if it would block.
fn unless_would_block(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

impl TlsProxy {
    /// Forwards bytes until one side closes.
    fn run(&mut self) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut checked_at = Instant::now();
        loop {
            if self.decrypted.is_empty() && !self.decrypt()? {
                return Ok(());
            }
            if let Some(sent) = unless_would_block(self.plain.write(&self.decrypted))? {
                self.decrypted.drain(..sent);
            }
            if !self.tls.wants_write()
                && !self.has_ended
                && let Some(read) = unless_would_block(self.plain.read(&mut chunk))?
            {
                self.tls.writer().write_all(&chunk[..read])?;
                if read == 0 {
                    self.tls.send_close_notify();
                    self.has_ended = true;
                }
            }
            while self.tls.wants_write()
                && unless_would_block(self.tls.write_tls(&mut self.socket))?.is_some()
            {}
            let (reads, writes) = (self.decrypted.is_empty(), self.tls.wants_write());
            if self.has_ended && !writes {
                return Ok(());
            }
            let reads_plain = !writes && !self.has_ended;
            let sockets = [
                (self.socket.as_raw_fd(), reads, writes),
                (self.plain.as_raw_fd(), reads_plain, !reads),
            ];
            poll_sockets(sockets, Some(PROBE_INTERVAL))?;
            if checked_at.elapsed() >= PROBE_INTERVAL {
                checked_at = Instant::now();
                close_if_retransmitting(&self.socket);
            }
        }
    }

    /// Decrypts received data. Returns false at the end of the stream.
    fn decrypt(&mut self) -> io::Result<bool> {
        let read = unless_would_block(self.tls.read_tls(&mut self.socket))?;
        let state = self.tls.process_new_packets().map_err(io::Error::other)?;
        self.decrypted.resize(state.plaintext_bytes_to_read(), 0);
        self.tls.reader().read_exact(&mut self.decrypted)?;
        let is_closed = read == Some(0) || state.peer_has_closed();
        if is_closed {
            // Delivers the last bytes. A reader that does not take them in time is long gone.
            self.plain.set_nonblocking(false)?;
            self.plain.set_write_timeout(Some(HANDSHAKE_TIMEOUT))?;
            self.plain.write_all(&self.decrypted)?;
        }
        Ok(!is_closed)
    }
}
