//! A simple blocking client: one command, one reply. It is for setup and checks, and too slow
//! for measuring throughput.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use eagle_resp::encode_into;

/// How long a reply may take before the server counts as hung.
const REPLY_WAIT_MAX: Duration = Duration::from_secs(30);

/// A RESP2 reply.
#[derive(Debug, PartialEq)]
pub(crate) enum Reply {
    /// `+OK`
    Simple(String),
    /// `-ERR ...`
    Error(String),
    /// `:1`
    Integer(i64),
    /// `$3`, or null.
    Bulk(Option<Vec<u8>>),
    /// `*2`, or null.
    Array(Option<Vec<Reply>>),
}

impl Reply {
    /// The text of a simple or bulk reply.
    pub(crate) fn text(self) -> Result<String> {
        match self {
            Reply::Simple(text) => Ok(text),
            Reply::Bulk(Some(bytes)) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Reply::Error(line) => bail!("the server says: {line}"),
            other => bail!("expected text and got {other:?}"),
        }
    }

    /// The number of an integer reply.
    pub(crate) fn integer(self) -> Result<i64> {
        match self {
            Reply::Integer(number) => Ok(number),
            other => bail!("expected a number and got {other:?}"),
        }
    }

    /// All strings and integers of a reply, flattened. A null has none.
    pub(crate) fn texts(self) -> Result<Vec<String>> {
        match self {
            Reply::Array(Some(items)) => {
                let each: Vec<_> = items.into_iter().map(Reply::texts).collect::<Result<_>>()?;
                Ok(each.into_iter().flatten().collect())
            }
            Reply::Array(None) | Reply::Bulk(None) => Ok(Vec::new()),
            Reply::Integer(number) => Ok(vec![number.to_string()]),
            other => Ok(vec![other.text()?]),
        }
    }
}

/// A connection to a server.
pub(crate) struct BlockingClient {
    stream: BufReader<TcpStream>,
}

impl BlockingClient {
    /// Connects to a server.
    pub(crate) fn connect(address: SocketAddr) -> Result<Self> {
        let stream = connect(address)?;
        stream.set_read_timeout(Some(REPLY_WAIT_MAX))?;
        stream.set_write_timeout(Some(REPLY_WAIT_MAX))?;
        Ok(Self { stream: BufReader::new(stream) })
    }

    /// Sends a command and waits for its reply. An error reply is returned as a value.
    pub(crate) fn call(&mut self, arguments: &[&str]) -> Result<Reply> {
        let mut request = Vec::new();
        encode_into(&mut request, arguments.iter().map(|argument| argument.as_bytes()));
        self.stream.get_mut().write_all(&request)?;
        self.reply().with_context(|| format!("no reply to {}", arguments.join(" ")))
    }

    /// Sends encoded requests. The caller must read their replies.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.stream.get_mut().write_all(bytes)?)
    }

    /// Whether the start of a reply has arrived.
    pub(crate) fn has_reply(&self) -> Result<bool> {
        if !self.stream.buffer().is_empty() {
            return Ok(true);
        }
        let stream = self.stream.get_ref();
        stream.set_nonblocking(true)?;
        let peeked = stream.peek(&mut [0]);
        stream.set_nonblocking(false)?;
        match peeked {
            Ok(0) => bail!("the server closed the connection"),
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends a command that must reply `+OK`.
    pub(crate) fn expect_ok(&mut self, arguments: &[&str]) -> Result<()> {
        match self.call(arguments)? {
            Reply::Simple(text) if text == "OK" => Ok(()),
            other => bail!("{} answered {other:?}", arguments.join(" ")),
        }
    }

    /// The underlying socket. All replies must have been read.
    pub(crate) fn into_stream(self) -> TcpStream {
        assert!(self.stream.buffer().is_empty(), "a reply has not been read");
        self.stream.into_inner()
    }

    /// Waits for one reply.
    pub(crate) fn reply(&mut self) -> Result<Reply> {
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        let Some(line) = line.strip_suffix("\r\n") else {
            bail!("the server closed the connection")
        };
        let (kind, rest) = line.split_at_checked(1).context("an empty line is no reply")?;
        Ok(match kind {
            "+" => Reply::Simple(rest.to_owned()),
            "-" => Reply::Error(rest.to_owned()),
            ":" => Reply::Integer(rest.parse()?),
            "$" => Reply::Bulk(self.bulk(rest.parse()?)?),
            "*" => {
                let count: i64 = rest.parse()?;
                let items = (0..count).map(|_| self.reply()).collect::<Result<_>>()?;
                Reply::Array((count >= 0).then_some(items))
            }
            _ => bail!("not a RESP2 reply: {line:?}"),
        })
    }

    /// Reads this many replies, and returns the number of their strings and integers. It keeps only
    /// the last of them, because building a large reply takes longer than the server did.
    ///
    /// # Errors
    /// A reply is an error, or has one.
    pub(crate) fn count_values(&mut self, replies: usize, last: &mut Vec<u8>) -> Result<usize> {
        let (mut unread, mut values, mut line) = (replies, 0, Vec::new());
        while unread > 0 {
            unread -= 1;
            line.clear();
            self.stream.read_until(b'\n', &mut line)?;
            let [kind, rest @ .., b'\r', b'\n'] = &line[..] else {
                bail!("the server closed the connection")
            };
            match (kind, rest) {
                (b'$' | b'*', b"-1") => {}
                (b'*', _) => unread += str::from_utf8(rest)?.parse::<usize>()?,
                (b'$', _) => {
                    last.resize(str::from_utf8(rest)?.parse()?, 0);
                    self.stream.read_exact(last)?;
                    self.stream.read_exact(&mut [0; 2])?;
                    values += 1;
                }
                (b'+' | b':', _) => {
                    rest.clone_into(last);
                    values += 1;
                }
                _ => bail!("the server says: {}", String::from_utf8_lossy(rest)),
            }
        }
        Ok(values)
    }

    fn bulk(&mut self, length: i64) -> Result<Option<Vec<u8>>> {
        let Ok(length) = usize::try_from(length) else {
            return Ok(None);
        };
        let mut bytes = vec![0; length + 2];
        self.stream.read_exact(&mut bytes)?;
        bytes.truncate(length);
        Ok(Some(bytes))
    }
}

/// Connects a socket with `TCP_NODELAY`.
pub(crate) fn connect(address: SocketAddr) -> Result<TcpStream> {
    let stream =
        TcpStream::connect(address).with_context(|| format!("cannot connect to {address}"))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// The value of a `name:value` line of INFO, if it has the line.
pub(crate) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim_end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_an_array_of_bulks() {
        let mut out = Vec::new();
        encode_into(&mut out, [b"GET".as_slice(), b"k\r\n"]);
        assert_eq!(out, b"*2\r\n$3\r\nGET\r\n$3\r\nk\r\n\r\n");
    }

    #[test]
    fn values_are_counted_and_an_error_within_a_reply_fails() {
        // A failing command of a transaction would otherwise look fast.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = BlockingClient::connect(listener.local_addr().unwrap()).unwrap();
        let replies = b"+OK\r\n*3\r\n:1\r\n$2\r\na\n\r\n$-1\r\n*2\r\n:1\r\n-ERR no\r\n";
        listener.accept().unwrap().0.write_all(replies).unwrap();
        let mut last = Vec::new();
        assert_eq!(client.count_values(2, &mut last).unwrap(), 3);
        assert_eq!(last, b"a\n");
        assert!(client.count_values(1, &mut last).unwrap_err().to_string().ends_with("ERR no"));
    }

    #[test]
    fn an_info_field_is_found_by_its_whole_name() {
        let info = "# Memory\r\nused_memory_peak:7\r\nused_memory:5\r\n";
        assert_eq!(info_field(info, "used_memory"), Some("5"));
        assert_eq!(info_field(info, "memory"), None);
    }
}
