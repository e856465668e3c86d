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

use super::{Purpose, Secure};
use crate::{config::Config, origin::Peer};
use eagle_resp::encode;

/// The connect timeout.
const CONNECT_MAX: Duration = Duration::from_secs(5);
/// How often the thread checks whether it should stop.
pub(crate) const LOOK: Duration = Duration::from_millis(100);
/// Maximum size of a reply to `INFO`.
const INFO_MAX: usize = 1 << 20;

/// The reason why a link ends.
#[derive(Debug)]
pub(crate) enum Broken {
    /// The link broke. The node reconnects.
    Again(String),
    /// This node cannot apply something that the other server sent. Continuing would lose it.
    ForGood(String),
    /// The link was stopped.
    Stopped,
}

impl Broken {
    /// Why the link has ended, for the log.
    pub(crate) fn into_reason(self) -> String {
        match self {
            Self::Again(why) | Self::ForGood(why) => why,
            Self::Stopped => "it was ended".to_owned(),
        }
    }
}

impl From<io::Error> for Broken {
    fn from(error: io::Error) -> Self {
        Self::Again(error.to_string())
    }
}

/// A blocking connection that checks a stop flag between reads.
pub(crate) struct Wire {
    pub(crate) stream: Socket,
    /// The local and the remote address of the underlying connection, outside any TLS.
    pub(crate) peer: Peer,
    stops: Arc<AtomicBool>,
    /// Bytes that were read ahead, after a line.
    pub(crate) ahead: Vec<u8>,
    pub(crate) silence_max: Duration,
}

impl Wire {
    /// Connects to a host and port. The connection ends when `stops` is set.
    pub(crate) fn connect(
        of: &str,
        config: &Config,
        secure: Secure,
        stops: Arc<AtomicBool>,
    ) -> Result<Self, Broken> {
        let (host, port) = of.split_once(' ').unwrap_or((of, "6379"));
        let port = port.parse().unwrap_or(6379);
        let mut last = io::Error::from(io::ErrorKind::NotFound);
        for address in (host, port).to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, CONNECT_MAX) {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    let peer = Peer::Tcp { remote: address, local: stream.local_addr()? };
                    let stream = if config.replica.speaks_tls {
                        let secured = secure(config, Purpose::Follow, stream, host);
                        let why =
                            |error| Broken::Again(format!("no TLS (tls-replication): {error}"));
                        Socket::from(OwnedFd::from(secured.map_err(why)?))
                    } else {
                        Socket::from(stream)
                    };
                    stream.set_read_timeout(Some(LOOK))?;
                    let silence_max = Duration::from_secs(u64::from(config.replica.timeout_s));
                    stream.set_write_timeout(Some(silence_max))?;
                    return Ok(Self { stream, peer, stops, ahead: Vec::new(), silence_max });
                }
                Err(error) => last = error,
            }
        }
        Err(last.into())
    }

    /// Wraps a loopback connection to this node.
    pub(crate) fn own(stream: Socket, stops: Arc<AtomicBool>) -> io::Result<Self> {
        stream.set_read_timeout(Some(LOOK))?;
        let peer = Peer::Node { holds: false };
        Ok(Self { stream, peer, stops, ahead: Vec::new(), silence_max: CONNECT_MAX })
    }

    /// Authenticates as a replica does.
    pub(crate) fn log_in(&mut self, config: &Config) -> Result<(), Broken> {
        let [user, password] = config.node_login();
        if !password.is_empty() {
            let reply = if user.is_empty() {
                self.ask(&[b"AUTH", password])?
            } else {
                self.ask(&[b"AUTH", user, password])?
            };
            // A node that has no password yet rejects `requirepass`, but admits everyone.
            if !reply.starts_with('+') && !config.replica.password.is_empty() {
                return Err(Broken::Again(format!(
                    "it says '{reply}' to the password of masterauth"
                )));
            }
        }
        let reply = self.ask(&[b"PING"])?;
        if !reply.starts_with('+') {
            let hint = if reply.starts_with("-NOAUTH") { ": set masterauth" } else { "" };
            return Err(Broken::Again(format!("it says '{reply}'{hint}")));
        }
        Ok(())
    }

    /// Reads some bytes. Returns 0 at the end of the stream.
    pub(crate) fn read(&mut self, into: &mut [u8]) -> Result<usize, Broken> {
        if !self.ahead.is_empty() {
            let len = self.ahead.len().min(into.len());
            into[..len].copy_from_slice(&self.ahead[..len]);
            self.ahead.drain(..len);
            return Ok(len);
        }
        let begun = Instant::now();
        loop {
            if self.stops.load(Ordering::Acquire) {
                return Err(Broken::Stopped);
            }
            match self.stream.read(into) {
                Err(error) if is_silence(&error) && begun.elapsed() < self.silence_max => {}
                Err(error) if is_silence(&error) => {
                    return Err(Broken::Again("it says nothing".to_owned()));
                }
                read => return Ok(read?),
            }
        }
    }

    /// Reads the next non-empty line.
    pub(crate) fn line(&mut self) -> Result<String, Broken> {
        let mut line = Vec::new();
        loop {
            let mut byte = [0];
            if self.read(&mut byte)? == 0 {
                return Err(Broken::Again("it closed the connection".to_owned()));
            }
            match byte[0] {
                b'\n' if line.is_empty() => {}
                b'\n' => return Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned()),
                _ if line.len() > 4096 => {
                    return Err(Broken::Again("its reply is no line".to_owned()));
                }
                byte => line.push(byte),
            }
        }
    }

    /// Sends a request and returns the first line of the reply.
    pub(crate) fn ask(&mut self, words: &[&[u8]]) -> Result<String, Broken> {
        self.stream.write_all(&encode(words))?;
        self.line()
    }

    /// Requests a section of `INFO`. It is empty if the server refuses, as for a user without the
    /// permission.
    pub(crate) fn request_info(&mut self, section: &str) -> Result<InfoReply, Broken> {
        let head = self.ask(&[b"INFO", section.as_bytes()])?;
        let Some(len) = head.strip_prefix('$').and_then(|len| len.parse::<usize>().ok()) else {
            return Ok(InfoReply::default());
        };
        if len > INFO_MAX {
            return Err(Broken::Again(format!("its reply to INFO has {len} bytes")));
        }
        let (mut text, mut filled) = (vec![0; len + 2], 0);
        while filled < text.len() {
            match self.read(&mut text[filled..])? {
                0 => return Err(Broken::Again("it closed the connection".to_owned())),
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
pub(crate) fn is_silence(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
    )
}
