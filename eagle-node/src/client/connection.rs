//! A blocking connection to another server, such as the primary, and its errors.

use std::{
    io::{self, Read, Write},
    net::{TcpStream, ToSocketAddrs},
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use socket2::Socket;

use super::{ConnectionPurpose, TlsConnectFn};
use crate::{config::Config, origin::PeerAddr};
use eagle_resp::encode;

/// The connect timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the thread checks whether it should stop.
pub(crate) const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum size of a reply to `INFO`.
const INFO_BYTES_MAX: usize = 1 << 20;

/// The reason why a link ends.
#[derive(Debug)]
pub(crate) enum LinkError {
    /// The link broke. The node reconnects.
    Transient(String),
    /// This node cannot apply something that the other server sent. Continuing would lose it.
    Permanent(String),
    /// The link was stopped.
    Stopped,
}

impl LinkError {
    /// Why the link has ended, for the log.
    pub(crate) fn into_reason(self) -> String {
        match self {
            Self::Transient(reason) | Self::Permanent(reason) => reason,
            Self::Stopped => "it was ended".to_owned(),
        }
    }
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> Self {
        Self::Transient(error.to_string())
    }
}

/// A blocking connection that checks a stop flag between reads.
pub(crate) struct ServerConnection {
    pub(crate) stream: Socket,
    /// The local and the remote address of the underlying connection, outside any TLS.
    pub(crate) peer: PeerAddr,
    stop_flag: Arc<AtomicBool>,
    /// Bytes that were read ahead, after a line.
    pub(crate) read_ahead: Vec<u8>,
    pub(crate) timeout: Duration,
}

impl ServerConnection {
    /// Connects to a host and port. The connection ends when `stop_flag` is set.
    pub(crate) fn connect(
        server: &str,
        config: &Config,
        tls_connect: TlsConnectFn,
        stop_flag: Arc<AtomicBool>,
    ) -> Result<Self, LinkError> {
        let (host, port) = server.split_once(' ').unwrap_or((server, "6379"));
        let port = port.parse().unwrap_or(6379);
        let mut last = io::Error::from(io::ErrorKind::NotFound);
        for address in (host, port).to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    let peer = PeerAddr::Tcp { remote: address, local: stream.local_addr()? };
                    let stream = if config.replica.uses_tls {
                        let secured =
                            tls_connect(config, ConnectionPurpose::Replicate, stream, host);
                        let tls_error = |error| {
                            LinkError::Transient(format!("no TLS (tls-replication): {error}"))
                        };
                        Socket::from(OwnedFd::from(secured.map_err(tls_error)?))
                    } else {
                        Socket::from(stream)
                    };
                    stream.set_read_timeout(Some(STOP_POLL_INTERVAL))?;
                    let timeout = Duration::from_secs(u64::from(config.replica.timeout_s));
                    stream.set_write_timeout(Some(timeout))?;
                    return Ok(Self { stream, peer, stop_flag, read_ahead: Vec::new(), timeout });
                }
                Err(error) => last = error,
            }
        }
        Err(last.into())
    }

    /// Wraps a loopback connection to this node.
    pub(crate) fn loopback(stream: Socket, stop_flag: Arc<AtomicBool>) -> io::Result<Self> {
        stream.set_read_timeout(Some(STOP_POLL_INTERVAL))?;
        let peer = PeerAddr::Node { holds_locks: false };
        Ok(Self { stream, peer, stop_flag, read_ahead: Vec::new(), timeout: CONNECT_TIMEOUT })
    }

    /// Authenticates as a replica does.
    pub(crate) fn authenticate(&mut self, config: &Config) -> Result<(), LinkError> {
        let [user, password] = config.node_login();
        if !password.is_empty() {
            let reply = if user.is_empty() {
                self.call(&[b"AUTH", password])?
            } else {
                self.call(&[b"AUTH", user, password])?
            };
            // A node that has no password yet rejects `requirepass`, but admits everyone.
            if !reply.starts_with('+') && !config.replica.password.is_empty() {
                return Err(LinkError::Transient(format!(
                    "it says '{reply}' to the password of masterauth"
                )));
            }
        }
        let reply = self.call(&[b"PING"])?;
        if !reply.starts_with('+') {
            let hint = if reply.starts_with("-NOAUTH") { ": set masterauth" } else { "" };
            return Err(LinkError::Transient(format!("it says '{reply}'{hint}")));
        }
        Ok(())
    }

    /// Reads some bytes. Returns 0 at the end of the stream.
    pub(crate) fn read(&mut self, into: &mut [u8]) -> Result<usize, LinkError> {
        if !self.read_ahead.is_empty() {
            let len = self.read_ahead.len().min(into.len());
            into[..len].copy_from_slice(&self.read_ahead[..len]);
            self.read_ahead.drain(..len);
            return Ok(len);
        }
        let started = Instant::now();
        loop {
            if self.stop_flag.load(Ordering::Acquire) {
                return Err(LinkError::Stopped);
            }
            match self.stream.read(into) {
                Err(error) if is_timeout(&error) && started.elapsed() < self.timeout => {}
                Err(error) if is_timeout(&error) => {
                    return Err(LinkError::Transient("it says nothing".to_owned()));
                }
                read => return Ok(read?),
            }
        }
    }

    /// Reads the next non-empty line.
    pub(crate) fn read_line(&mut self) -> Result<String, LinkError> {
        let mut line = Vec::new();
        loop {
            let mut byte = [0];
            if self.read(&mut byte)? == 0 {
                return Err(LinkError::Transient("it closed the connection".to_owned()));
            }
            match byte[0] {
                b'\n' if line.is_empty() => {}
                b'\n' => return Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned()),
                _ if line.len() > 4096 => {
                    return Err(LinkError::Transient("its reply is no line".to_owned()));
                }
                byte => line.push(byte),
            }
        }
    }

    /// Sends a request and returns the first line of the reply.
    pub(crate) fn call(&mut self, argv: &[&[u8]]) -> Result<String, LinkError> {
        self.stream.write_all(&encode(argv))?;
        self.read_line()
    }

    /// Requests a section of `INFO`. It is empty if the server refuses, as for a user without the
    /// permission.
    pub(crate) fn request_info(&mut self, section: &str) -> Result<InfoReply, LinkError> {
        let header = self.call(&[b"INFO", section.as_bytes()])?;
        let Some(len) = header.strip_prefix('$').and_then(|len| len.parse::<usize>().ok()) else {
            return Ok(InfoReply::default());
        };
        if len > INFO_BYTES_MAX {
            return Err(LinkError::Transient(format!("its reply to INFO has {len} bytes")));
        }
        let (mut text, mut filled) = (vec![0; len + 2], 0);
        while filled < text.len() {
            match self.read(&mut text[filled..])? {
                0 => return Err(LinkError::Transient("it closed the connection".to_owned())),
                read => filled += read,
            }
        }
        Ok(InfoReply(String::from_utf8_lossy(&text).into_owned()))
    }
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

    /// The same, if it is a number.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.value(name)?.parse().ok()
    }
}

/// Whether the error only means that there is nothing to read yet.
pub(crate) fn is_timeout(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
    )
}
