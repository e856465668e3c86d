//! A blocking client that returns replies exactly as the server sent them.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

pub use eagle_resp::encode;
use eagle_resp::{RespValue, value};

use crate::wait::wait_for;

/// Errors of a server that is loading or changing its role. The command has not run.
const TRANSIENT_ERRORS: [&str; 4] = ["LOADING", "TRYAGAIN", "CLUSTERDOWN", "MASTERDOWN"];

/// The reply timeout, long enough for a busy machine.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// A blocking RESP connection.
#[derive(Debug)]
pub struct RawClient {
    stream: TcpStream,
    received: Vec<u8>,
    start: usize,
}

impl RawClient {
    /// Connects.
    ///
    /// # Panics
    /// If the connection fails.
    #[must_use]
    pub fn connect(address: SocketAddr) -> Self {
        Self::try_connect(address).expect("the server accepts")
    }

    /// Connects to a server that may be down.
    ///
    /// # Errors
    /// If the connection fails.
    pub fn try_connect(address: SocketAddr) -> io::Result<Self> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self { stream, received: Vec::new(), start: 0 })
    }

    /// Sends these bytes.
    ///
    /// # Errors
    /// If the connection is broken.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// The next reply. If the server closed the connection, an error of kind `UnexpectedEof`.
    ///
    /// # Errors
    /// If the connection is broken or closed, on timeout, or if the reply is malformed.
    pub fn reply(&mut self) -> io::Result<RespValue> {
        loop {
            let parsed =
                RespValue::parse(&self.received[self.start..]).map_err(io::Error::other)?;
            if let Some((value, len)) = parsed {
                self.consume(len);
                return Ok(value);
            }
            self.read_more()?;
        }
    }

    /// The bytes of the next reply.
    ///
    /// # Errors
    /// As [`Self::reply`].
    pub fn reply_bytes(&mut self) -> io::Result<Vec<u8>> {
        loop {
            let received = &self.received[self.start..];
            if let Some(len) = value::frame_len(received).map_err(io::Error::other)? {
                let bytes = received[..len].to_vec();
                self.consume(len);
                return Ok(bytes);
            }
            self.read_more()?;
        }
    }

    /// Consumes `len` bytes of the buffer.
    fn consume(&mut self, len: usize) {
        self.start += len;
        if self.start == self.received.len() {
            self.received.clear();
            self.start = 0;
        }
    }

    fn read_more(&mut self) -> io::Result<()> {
        let mut buffer = [0; 64 << 10];
        let count = match self.stream.read(&mut buffer) {
            // A read with a timeout is not restarted after this process was suspended.
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            result => result?,
        };
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.received.extend_from_slice(&buffer[..count]);
        Ok(())
    }

    /// Sends a command and returns its reply.
    ///
    /// # Panics
    /// If the connection breaks.
    pub fn command(&mut self, args: &[&[u8]]) -> RespValue {
        self.write(&encode(args)).expect("the server reads");
        self.reply().expect("the server replies")
    }

    /// Sends a command and returns the bytes of its reply.
    ///
    /// # Panics
    /// If the connection breaks.
    pub fn call_raw(&mut self, args: &[&[u8]]) -> Vec<u8> {
        self.write(&encode(args)).expect("the server reads");
        self.reply_bytes().expect("the server replies")
    }

    /// Like [`Self::command`], with string arguments.
    ///
    /// # Panics
    /// If the connection breaks.
    pub fn call(&mut self, args: &[&str]) -> RespValue {
        let args: Vec<&[u8]> = args.iter().map(|word| word.as_bytes()).collect();
        self.command(&args)
    }

    /// Like [`Self::call`], but repeats the command while the server is loading, or its cluster or
    /// its primary is down.
    ///
    /// # Panics
    /// If the connection breaks, or the server does not get ready.
    #[track_caller]
    pub fn call_when_ready(&mut self, args: &[&str]) -> RespValue {
        wait_for(|| match self.call(args) {
            RespValue::Error(line)
                if TRANSIENT_ERRORS.iter().any(|code| line.starts_with(code.as_bytes())) =>
            {
                Err(format!("{args:?}: {}", line.escape_ascii()))
            }
            reply => Ok(reply),
        })
    }

    /// Sends commands in one pipeline. Spaces separate their arguments.
    ///
    /// # Panics
    /// If the connection breaks, or a command fails.
    #[track_caller]
    pub fn run_pipeline(&mut self, commands: impl IntoIterator<Item = impl AsRef<str>>) {
        let request = |line: &str| encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        let requests: Vec<_> = commands.into_iter().map(|line| request(line.as_ref())).collect();
        self.write(&requests.concat()).expect("the server reads");
        for index in 0..requests.len() {
            if let RespValue::Error(line) = self.reply().expect("the server replies") {
                panic!("command {index}: {}", line.escape_ascii());
            }
        }
    }

    /// Sends a request and does not wait for its reply.
    ///
    /// # Panics
    /// If the connection is broken.
    pub fn send(&mut self, args: &[&[u8]]) {
        self.write(&encode(args)).expect("the server reads");
    }

    /// Whether no unread bytes have arrived.
    ///
    /// # Panics
    /// If the connection is broken.
    #[must_use]
    pub fn has_no_input(&self) -> bool {
        self.stream.set_nonblocking(true).expect("the socket mode can be set");
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false).expect("the socket mode can be set");
        self.start == self.received.len()
            && peeked.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
    }

    /// The socket.
    #[must_use]
    pub fn stream(&self) -> &TcpStream {
        &self.stream
    }
}
