//! [`ServerConnection`]: a blocking RESP connection to another server, or to a core of this node.
//!
//! Replies are read in one of two ways:
//!
//! - As values ([`ServerConnection::call`]), for ordinary commands. The socket's timeout applies.
//! - As lines and bytes ([`ServerConnection::call_for_line`]), for the replication protocol. This
//!   never reads past the line, so the caller may take over the socket. It also checks the stop
//!   flag while it waits.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream, ToSocketAddrs},
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::net::UnixStream,
    },
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use eagle_shard::rdb::{ListpackForm, RdbTarget};
use socket2::{Domain, Socket, Type};

use super::{ConnectionPurpose, TlsConnectFn};
use crate::{
    config::Config,
    origin::PeerAddr,
    os::{poll::poll_sockets, tcp_liveness::set_ack_timeout},
    shared::client_permits::{MAX_CLIENTS, NODE_GREETING},
};
use eagle_resp::{RespValue, encode, value::frame_len};

/// The connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the other host may leave packets unacknowledged.
pub(crate) const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the thread checks whether it should stop.
pub(crate) const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum size of a reply to `INFO`.
const INFO_BYTES_MAX: usize = 1 << 20;

/// Bytes that are read at once for replies.
const CHUNK_BYTES: usize = 64 << 10;

/// Why a connection to a server has failed. The texts call the server "it".
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The TLS handshake failed.
    #[error("no TLS (tls-replication): {}", crate::os::tls::rejection::describe(.0))]
    Tls(io::Error),
    #[error("it says '{reply}' to the password of masterauth")]
    AuthRejected { reply: String },
    #[error("it says '{reply}': set masterauth")]
    AuthRequired { reply: String },
    #[error("it says '{reply}'")]
    UnexpectedReply { reply: String },
    #[error("it says nothing")]
    Timeout,
    #[error("it closed the connection")]
    Closed,
    #[error("its reply is no line")]
    LineTooLong,
    #[error("its reply to INFO has {bytes} bytes")]
    InfoTooLong { bytes: usize },
    /// The stop flag was set.
    #[error("it was ended")]
    Stopped,
}

/// What is needed to start TLS on a new connection.
#[derive(Clone, Copy)]
pub(crate) struct TlsOptions<'a> {
    pub(crate) connect: TlsConnectFn,
    pub(crate) config: &'a Config,
    pub(crate) purpose: ConnectionPurpose,
    /// The name that the server's certificate must have.
    pub(crate) host: &'a str,
}

/// A blocking RESP connection. See the [module](self).
#[derive(Debug)]
pub(crate) struct ServerConnection {
    pub(crate) stream: Socket,
    /// The local and the remote address of the underlying connection, outside any TLS.
    pub(crate) peer: PeerAddr,
    stop_flag: Arc<AtomicBool>,
    /// Received bytes that have not been returned yet.
    received: Vec<u8>,
    /// The buffer for a read from the socket, allocated on first use.
    chunk: Vec<u8>,
    /// How long [`Self::read`] waits for bytes.
    pub(crate) timeout: Duration,
}

impl ServerConnection {
    fn new(stream: Socket, peer: PeerAddr) -> Self {
        let (received, chunk) = (Vec::new(), Vec::new());
        Self { stream, peer, stop_flag: Arc::default(), received, chunk, timeout: CONNECT_TIMEOUT }
    }

    /// Connects as a replica does, to a host and a port that are separated by a space. The
    /// connection ends when `stop_flag` is set.
    pub(crate) fn connect(
        server: &str,
        config: &Config,
        tls_connect: TlsConnectFn,
        stop_flag: Arc<AtomicBool>,
    ) -> Result<Self, ConnectionError> {
        Self::connect_with_ack_timeout(server, config, tls_connect, stop_flag, ACK_TIMEOUT)
    }

    /// The same for bulk data, which the server may leave unread for `ack_timeout`.
    pub(crate) fn connect_with_ack_timeout(
        server: &str,
        config: &Config,
        tls_connect: TlsConnectFn,
        stop_flag: Arc<AtomicBool>,
        ack_timeout: Duration,
    ) -> Result<Self, ConnectionError> {
        let (host, port) = server.split_once(' ').unwrap_or((server, "6379"));
        let port = port.parse().unwrap_or(6379);
        let purpose = ConnectionPurpose::Replicate;
        let tls = TlsOptions { connect: tls_connect, config, purpose, host };
        let mut last = io::Error::from(io::ErrorKind::NotFound);
        for address in (host, port).to_socket_addrs()? {
            match connect_unless_stopped(address, &stop_flag) {
                Ok(stream) => {
                    set_ack_timeout(&stream, ack_timeout)?;
                    let tls = config.replica.uses_tls.then_some(tls);
                    let mut connection = Self::from_tcp(stream, address, tls)?;
                    connection.set_stop_flag(stop_flag)?;
                    connection.timeout = Duration::from_secs(u64::from(config.replica.timeout_s));
                    connection.stream.set_write_timeout(Some(connection.timeout))?;
                    return Ok(connection);
                }
                Err(error) => last = error,
            }
        }
        Err(last.into())
    }

    /// Connects to the first address of a host. `timeout` applies to connecting, and to each read
    /// and write.
    pub(crate) fn connect_with_timeout(
        server: impl ToSocketAddrs,
        timeout: Duration,
        tls: Option<TlsOptions<'_>>,
    ) -> Result<Self, ConnectionError> {
        let address = server.to_socket_addrs()?.next();
        let address = address.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        let stream = TcpStream::connect_timeout(&address, timeout)?;
        let connection = Self::from_tcp(stream, address, tls)?;
        connection.stream.set_read_timeout(Some(timeout))?;
        connection.stream.set_write_timeout(Some(timeout))?;
        Ok(connection)
    }

    fn from_tcp(
        stream: TcpStream,
        remote: SocketAddr,
        tls: Option<TlsOptions<'_>>,
    ) -> Result<Self, ConnectionError> {
        stream.set_nodelay(true)?;
        let peer = PeerAddr::Tcp { remote, local: stream.local_addr()? };
        let Some(TlsOptions { connect, config, purpose, host }) = tls else {
            return Ok(Self::new(stream.into(), peer));
        };
        let plaintext = connect(config, purpose, stream, host).map_err(ConnectionError::Tls)?;
        Ok(Self::new(OwnedFd::from(plaintext).into(), peer))
    }

    /// Wraps a *loopback* connection: an in-process socket pair to a core of this node. It has no
    /// timeout.
    pub(crate) fn loopback(stream: UnixStream) -> Self {
        Self::new(OwnedFd::from(stream).into(), PeerAddr::INTERNAL)
    }

    /// Makes [`Self::read`] fail once this flag is set.
    pub(crate) fn set_stop_flag(&mut self, stop_flag: Arc<AtomicBool>) -> io::Result<()> {
        self.stop_flag = stop_flag;
        self.stream.set_read_timeout(Some(STOP_POLL_INTERVAL))
    }

    /// Sends `AUTH` with a password, or with a user and a password. The caller reads the reply.
    pub(crate) fn send_auth(&self, credentials: &[&[u8]]) -> io::Result<()> {
        self.send(&[&[&b"AUTH"[..]], credentials].concat())
    }

    /// Logs in with a password, or with a user and a password. Returns the reply.
    pub(crate) fn log_in(&mut self, credentials: &[&[u8]]) -> io::Result<RespValue> {
        self.send_auth(credentials)?;
        self.read_reply()
    }

    /// Identifies a new connection as a node's, so that it is admitted beyond `maxclients`. Returns
    /// whether the server has executed the request, which it may refuse before a login.
    pub(crate) fn announce_node(&mut self) -> Result<bool, ConnectionError> {
        self.stream.write_all(NODE_GREETING)?;
        match self.read_line()? {
            reply if reply.starts_with('$') => self.read_line().map(|_| true),
            // After these the server closes the connection.
            reply if reply.contains(MAX_CLIENTS) || reply.starts_with("-DENIED") => {
                Err(ConnectionError::UnexpectedReply { reply })
            }
            reply => Ok(reply.starts_with('+')),
        }
    }

    /// Authenticates as a replica does. A member of a cluster has a `node_password` for the others.
    pub(crate) fn authenticate(
        &mut self,
        config: &Config,
        node_password: Option<String>,
    ) -> Result<(), ConnectionError> {
        if let Some(password) = node_password.or_else(|| config.cluster.node_password()) {
            self.send_auth(&[crate::acl::NODE_USER, password.as_bytes()])?;
            if self.read_line()?.starts_with('+') {
                return Ok(());
            }
        }
        // `masteruser` and `masterauth`. A cluster node may fall back to `requirepass`.
        let [user, password] = config.node_credentials();
        if self.announce_node()? && password.is_empty() {
            return Ok(());
        }
        if !password.is_empty() {
            self.send_auth(&[user, password][usize::from(user.is_empty())..])?;
            let reply = self.read_line()?;
            // A node that has no password yet rejects `requirepass`, but admits everyone.
            if !reply.starts_with('+') && !config.replica.password.is_empty() {
                // A server without `AUTH` repeats the arguments.
                let reply = reply.split(", with args").next().unwrap_or_default().to_owned();
                return Err(ConnectionError::AuthRejected { reply });
            }
        }
        match self.call_for_line(&[b"PING"])? {
            reply if reply.starts_with('+') => Ok(()),
            reply if reply.starts_with("-NOAUTH") => Err(ConnectionError::AuthRequired { reply }),
            reply => Err(ConnectionError::UnexpectedReply { reply }),
        }
    }

    /// Sends a request without waiting for its reply.
    pub(crate) fn send(&self, argv: &[&[u8]]) -> io::Result<()> {
        (&self.stream).write_all(&encode(argv))
    }

    /// Reads the next reply.
    pub(crate) fn read_reply(&mut self) -> io::Result<RespValue> {
        loop {
            if let Some((value, len)) =
                RespValue::parse(&self.received).map_err(io::Error::other)?
            {
                self.received.drain(..len);
                return Ok(value);
            }
            self.receive()?;
        }
    }

    /// Sends a request and returns its reply.
    pub(crate) fn call(&mut self, argv: &[&[u8]]) -> io::Result<RespValue> {
        self.send(argv)?;
        self.read_reply()
    }

    /// Pipelines encoded requests, and returns their replies.
    pub(crate) fn call_all(&mut self, requests: &[Vec<u8>]) -> io::Result<Vec<RespValue>> {
        self.stream.write_all(&requests.concat())?;
        requests.iter().map(|_| self.read_reply()).collect()
    }

    /// Waits for more bytes of replies. The end of the stream is an error.
    pub(super) fn receive(&mut self) -> io::Result<()> {
        self.chunk.resize(CHUNK_BYTES, 0);
        match self.stream.read(&mut self.chunk)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => self.received.extend_from_slice(&self.chunk[..read]),
        }
        Ok(())
    }

    /// Passes each complete reply that has been received to `on_reply`, without parsing it.
    pub(super) fn drain_replies(&mut self, mut on_reply: impl FnMut(&[u8])) {
        let mut done = 0;
        while let Ok(Some(len)) = frame_len(&self.received[done..]) {
            on_reply(&self.received[done..done + len]);
            done += len;
        }
        self.received.drain(..done);
    }

    /// Reads some bytes. Returns 0 at the end of the stream.
    pub(crate) fn read(&mut self, into: &mut [u8]) -> Result<usize, ConnectionError> {
        if !self.received.is_empty() {
            let len = self.received.len().min(into.len());
            into[..len].copy_from_slice(&self.received[..len]);
            self.received.drain(..len);
            return Ok(len);
        }
        let started = Instant::now();
        loop {
            if self.stop_flag.load(Ordering::Acquire) {
                return Err(ConnectionError::Stopped);
            }
            match self.stream.read(into) {
                Err(error) if is_timeout(&error) && started.elapsed() < self.timeout => {}
                Err(error) if is_timeout(&error) => return Err(ConnectionError::Timeout),
                read => return Ok(read?),
            }
        }
    }

    /// Reads the next non-empty line.
    pub(crate) fn read_line(&mut self) -> Result<String, ConnectionError> {
        let mut line = Vec::new();
        loop {
            let mut byte = [0];
            if self.read(&mut byte)? == 0 {
                return Err(ConnectionError::Closed);
            }
            match byte[0] {
                b'\n' if line.is_empty() => {}
                b'\n' => return Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned()),
                _ if line.len() > 4096 => return Err(ConnectionError::LineTooLong),
                byte => line.push(byte),
            }
        }
    }

    /// Sends a request and returns the first line of the reply.
    pub(crate) fn call_for_line(&mut self, argv: &[&[u8]]) -> Result<String, ConnectionError> {
        self.send(argv)?;
        self.read_line()
    }

    /// Requests a section of `INFO`. It is empty if the server refuses, as for a user without the
    /// permission.
    pub(crate) fn request_info(&mut self, section: &str) -> Result<InfoReply, ConnectionError> {
        let header = self.call_for_line(&[b"INFO", section.as_bytes()])?;
        let Some(len) = header.strip_prefix('$').and_then(|len| len.parse::<usize>().ok()) else {
            return Ok(InfoReply::default());
        };
        if len > INFO_BYTES_MAX {
            return Err(ConnectionError::InfoTooLong { bytes: len });
        }
        let (mut text, mut filled) = (vec![0; len + 2], 0);
        while filled < text.len() {
            match self.read(&mut text[filled..])? {
                0 => return Err(ConnectionError::Closed),
                read => filled += read,
            }
        }
        Ok(InfoReply(String::from_utf8_lossy(&text).into_owned()))
    }
}

/// Opens a TCP connection. The promotion of a replica waits until its link has stopped, which must
/// not take a connect timeout if the old primary is unreachable.
fn connect_unless_stopped(address: SocketAddr, stop_flag: &AtomicBool) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
    if let Err(error) = socket.connect(&address.into())
        && error.raw_os_error() != Some(libc::EINPROGRESS)
    {
        return Err(error);
    }
    let (started, sockets) = (Instant::now(), [(socket.as_raw_fd(), false, true)]);
    while poll_sockets(sockets, Some(STOP_POLL_INTERVAL / 10))? == [false] {
        if stop_flag.load(Ordering::Acquire) || started.elapsed() >= CONNECT_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
    socket.set_nonblocking(false)?;
    socket.take_error()?.map_or_else(|| Ok(socket.into()), Err)
}

/// The reply of another server to `INFO`.
#[derive(Debug, Default)]
pub(crate) struct InfoReply(String);

impl InfoReply {
    /// The values of all lines with this name.
    pub(crate) fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    /// The value of the line with this name.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.values(name).next()
    }

    /// The value of the line with this name, parsed as a number.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.value(name)?.parse().ok()
    }

    /// The form that the server reads, by its section `server`.
    pub(crate) fn listpack_form(&self) -> Option<ListpackForm> {
        if self.value("eagledb_version").is_some() {
            return Some(ListpackForm::New);
        }
        self.target().map(RdbTarget::listpack_form)
    }

    /// The server, if it is a Redis or a Valkey.
    pub(crate) fn target(&self) -> Option<RdbTarget> {
        let valkey = self.value("valkey_version");
        RdbTarget::new(valkey.is_some(), valkey.or(self.value("redis_version"))?)
            .filter(|_| self.value("eagledb_version").is_none())
    }
}

/// Whether the error only means that there is nothing to read yet. `TimedOut` means that the
/// kernel has given the connection up.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
}
