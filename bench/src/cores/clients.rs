//! The clients of a load: connections that each send a pipeline, and wait for its replies.
//!
//! Unlike [`crate::generator`], they read no clock, so they run in both real and virtual time, and
//! a pipeline may mix kinds of replies. Times are nanoseconds on the caller's clock.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::io::{Read, Write};
use std::iter;
use std::mem::MaybeUninit;
use std::net::TcpStream;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use eagle_resp::{encode_into, parse_i64};
use fastrand::Rng;
use memchr::{memchr, memchr2_iter};
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::io::retry_on_intr;

use super::loads::{LoadSpec, VALUE_BYTES};
use crate::client::connect;
use crate::server::BenchServer;

/// The digits of a number in a key, as in [`crate::requests::key`].
const DIGITS: usize = 10;
const READ_BYTES: usize = 64 << 10;
const EVENTS_MAX: usize = 256;
/// The first requests are spread over at least this time, so that clients do not run in lockstep.
const START_SPREAD_NS: u64 = 1_000_000;

/// The connections of one thread.
pub(super) struct ClientSet {
    load: &'static LoadSpec,
    templates: Vec<RequestTemplate>,
    /// The time between the pipelines of a connection, or 0 without a rate limit.
    interval_ns: u64,
    connections: Vec<ClientConnection>,
    /// When each connection without a pipeline in flight sends the next, and its index.
    schedule: BinaryHeap<Reverse<(u64, usize)>>,
    completed: u64,
    epoll: OwnedFd,
    incoming: Vec<u8>,
    outgoing: Vec<u8>,
    rng: Rng,
}

struct ClientConnection {
    stream: TcpStream,
    /// Its number among the senders of all sets. A subscriber has none.
    number: Option<usize>,
    sent_requests: usize,
    awaited_replies: usize,
    /// The earliest time of its next pipeline under the rate limit.
    next_allowed: u64,
    /// The start of an incomplete reply.
    carry: Vec<u8>,
}

impl ClientSet {
    /// Opens the connections for a server with `cpus` CPUs, as at most `threads` sets.
    pub(super) fn connect(
        server: &BenchServer,
        load: &'static LoadSpec,
        cpus: usize,
        threads: usize,
    ) -> Result<Vec<Self>> {
        let sha = match load.script {
            Some(script) => server.client()?.call(&["SCRIPT", "LOAD", script])?.text()?,
            None => String::new(),
        };
        let senders = load.connections(cpus);
        let threads = threads.min(senders);
        let sets = (0..threads).map(|seed| Self::new(load, &sha, senders, seed as u64));
        let mut sets = sets.collect::<Result<Vec<_>>>()?;
        for number in 0..senders {
            sets[number % threads].add(connect(server.address)?, Some(number))?;
        }
        if load.has_subscribers {
            for channel in 0..load.keys as usize {
                let mut client = server.client()?;
                client.call(&["SUBSCRIBE", &format!("ch:{channel:0DIGITS$}")])?.texts()?;
                sets[channel % threads].add(client.into_stream(), None)?;
            }
        }
        // Connections are accepted in order, so this keeps their setup out of the measurement.
        server.client()?.call(&["PING"])?.text()?;
        Ok(sets)
    }

    /// Schedules the first pipeline of each connection.
    pub(super) fn start(&mut self, now: u64) {
        for (index, connection) in self.connections.iter_mut().enumerate() {
            if connection.number.is_some() {
                connection.next_allowed =
                    now + self.rng.u64(..self.interval_ns.max(START_SPREAD_NS));
                self.schedule.push(Reverse((connection.next_allowed, index)));
            }
        }
    }

    /// The requests of all completed pipelines, or the messages that subscribers have received.
    pub(super) fn completed(&self) -> u64 {
        self.completed
    }

    /// The time of the next pipeline, or `u64::MAX` if all connections wait for replies.
    pub(super) fn next_due(&self) -> u64 {
        self.schedule.peek().map_or(u64::MAX, |Reverse((due, _))| *due)
    }

    /// Sends one pipeline. Returns false if none is due.
    pub(super) fn send_next(&mut self, now: u64) -> Result<bool> {
        if self.next_due() > now {
            return Ok(false);
        }
        let Reverse((_, index)) = self.schedule.pop().expect("a connection is due");
        let connection = &mut self.connections[index];
        let number = connection.number.expect("subscribers are not scheduled");
        self.outgoing.clear();
        for _ in 0..self.load.pipeline {
            let template =
                &self.templates[(number + connection.sent_requests) % self.templates.len()];
            template.append(&mut self.outgoing, number as u32, || self.rng.u32(..self.load.keys));
            connection.sent_requests += 1;
            connection.awaited_replies += template.commands;
        }
        connection.next_allowed += self.interval_ns;
        // A pipeline has a few kilobytes, so it fits into the empty buffer of the socket.
        connection.stream.write_all(&self.outgoing).context("sending to the server")?;
        Ok(true)
    }

    /// Waits in real time until a reply arrives. epoll would round the timeout to milliseconds.
    pub(super) fn wait(&self, timeout: Duration) -> Result<()> {
        let timeout = Timespec::try_from(timeout)?;
        retry_on_intr(|| poll(&mut [PollFd::new(&self.epoll, PollFlags::IN)], Some(&timeout)))?;
        Ok(())
    }

    /// Reads the replies that have arrived. The next pipelines of their connections are spread
    /// over `arrivals`, because a server sends to one connection after the other.
    pub(super) fn receive(&mut self, arrivals: Range<u64>) -> Result<()> {
        let mut events = [MaybeUninit::uninit(); EVENTS_MAX];
        let (events, _) = epoll::wait(&self.epoll, &mut events, Some(&Timespec::default()))?;
        let ready = events.len() as u64;
        for (nth, event) in (1..).zip(events) {
            let index = event.data.u64() as usize;
            let connection = &mut self.connections[index];
            let replies = connection.read_replies(&mut self.incoming)?;
            if connection.number.is_none() {
                self.completed += replies as u64;
                continue;
            }
            ensure!(replies.max(1) <= connection.awaited_replies, "a reply has no request");
            connection.awaited_replies -= replies;
            if connection.awaited_replies == 0 {
                if !self.load.has_subscribers {
                    self.completed += self.load.pipeline as u64;
                }
                let arrival = arrivals.start + (arrivals.end - arrivals.start) * nth / ready;
                self.schedule.push(Reverse((arrival.max(connection.next_allowed), index)));
            }
        }
        Ok(())
    }

    fn new(load: &'static LoadSpec, sha: &str, senders: usize, seed: u64) -> Result<Self> {
        let requests = load.requests.iter().flat_map(|(text, count)| iter::repeat_n(text, *count));
        let in_flight = (senders * load.pipeline) as u64;
        Ok(Self {
            load,
            templates: requests.map(|text| RequestTemplate::parse(text, sha)).collect(),
            interval_ns: load.rate.map_or(0, |rate| in_flight * 1_000_000_000 / rate),
            connections: Vec::new(),
            schedule: BinaryHeap::new(),
            completed: 0,
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            incoming: vec![0; READ_BYTES],
            outgoing: Vec::new(),
            rng: Rng::with_seed(seed),
        })
    }

    fn add(&mut self, stream: TcpStream, number: Option<usize>) -> Result<()> {
        stream.set_nonblocking(true)?;
        let index = epoll::EventData::new_u64(self.connections.len() as u64);
        epoll::add(&self.epoll, &stream, index, epoll::EventFlags::IN)?;
        self.connections.push(ClientConnection {
            stream,
            number,
            sent_requests: 0,
            awaited_replies: 0,
            next_allowed: 0,
            carry: Vec::new(),
        });
        Ok(())
    }
}

impl ClientConnection {
    /// Reads once, and returns the number of complete replies.
    fn read_replies(&mut self, buffer: &mut [u8]) -> Result<usize> {
        let kept = self.carry.len();
        buffer[..kept].copy_from_slice(&self.carry);
        let count = self.stream.read(&mut buffer[kept..]).context("reading from the server")?;
        ensure!(count > 0, "the server closed a connection");
        let (mut rest, mut replies) = (&buffer[..kept + count], 0);
        while let Some(after) = skip_reply(rest)? {
            (rest, replies) = (after, replies + 1);
        }
        rest.clone_into(&mut self.carry);
        Ok(replies)
    }
}

/// Returns the bytes after the first reply, or `None` if it is incomplete. An error reply fails.
fn skip_reply(mut bytes: &[u8]) -> Result<Option<&[u8]>> {
    let mut values = 1;
    while values > 0 {
        let Some(end) = memchr(b'\n', bytes) else { return Ok(None) };
        let line = bytes[..end].trim_ascii_end();
        let length = || parse_i64(&line[1..]).context("a reply has an invalid length");
        let mut next = end + 1;
        match line.first() {
            Some(b'+' | b':') => {}
            Some(b'$') => next += usize::try_from(length()?).map_or(0, |length| length + 2),
            Some(b'*') => values += length()?.max(0),
            _ => bail!("unexpected reply: {}", String::from_utf8_lossy(line)),
        }
        let Some(rest) = bytes.get(next..) else { return Ok(None) };
        (bytes, values) = (rest, values - 1);
    }
    Ok(Some(bytes))
}

/// An encoded request of [`LoadSpec::requests`], whose numbers are filled in when it is sent.
struct RequestTemplate {
    bytes: Vec<u8>,
    /// The offsets of the numbers.
    placeholders: Vec<usize>,
    commands: usize,
}

impl RequestTemplate {
    fn parse(text: &str, sha: &str) -> Self {
        let text = text.replace("$sha", sha).replace("$value", &"x".repeat(VALUE_BYTES));
        let text = text.replace('#', &"#".repeat(DIGITS)).replace('@', &"@".repeat(DIGITS));
        let mut bytes = Vec::new();
        for command in text.split("; ") {
            encode_into(&mut bytes, command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        }
        let placeholders = memchr2_iter(b'#', b'@', &bytes).step_by(DIGITS).collect();
        Self { bytes, placeholders, commands: text.split("; ").count() }
    }

    fn append(&self, out: &mut Vec<u8>, connection: u32, mut random: impl FnMut() -> u32) {
        let start = out.len();
        out.extend_from_slice(&self.bytes);
        for offset in &self.placeholders {
            let digits = &mut out[start + offset..][..DIGITS];
            let mut number = if digits[0] == b'@' { connection } else { random() };
            for digit in digits.iter_mut().rev() {
                *digit = b'0' + (number % 10) as u8;
                number /= 10;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::requests::key;
    use eagle_resp::encode;

    #[test]
    fn a_template_gets_its_numbers() {
        // `key:#` must name the keys with which the server was filled.
        let template = RequestTemplate::parse("GET key:#; EVALSHA $sha {@}#", "ab");
        let (mut out, mut random) = (Vec::new(), 41..);
        template.append(&mut out, 7, || random.next().unwrap());
        let get = encode(&[b"GET", &key("key", 41)]);
        assert_eq!(out, [get, encode(&[b"EVALSHA", b"ab", b"{0000000007}0000000042"])].concat());
        assert_eq!(template.commands, 2);
    }

    #[test]
    fn only_a_whole_reply_without_errors_is_skipped() {
        // The reply is nested, and has nulls and a value that looks like an error.
        let reply = b"*4\r\n$-1\r\n*-1\r\n*2\r\n+OK\r\n:-1\r\n$3\r\n\n-x\r\n";
        assert!((0..reply.len()).all(|end| skip_reply(&reply[..end]).unwrap().is_none()));
        assert_eq!(skip_reply(&[reply, &b"+"[..]].concat()).unwrap(), Some(&b"+"[..]));
        let error = skip_reply(b"*2\r\n+OK\r\n-OOM full\r\n").unwrap_err();
        assert_eq!(error.to_string(), "unexpected reply: -OOM full");
    }
}
