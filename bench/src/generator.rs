//! The load generator: one thread, many connections, each with one pipeline of requests in flight
//! at a time.
//!
//! It must cost much less than the server, or it becomes what is measured. So requests are encoded
//! in advance (see [`crate::requests`]), a batch is one write, sockets are registered with epoll
//! once (edge-triggered, both directions), and
//! [`ExpectedReply::scan`](crate::replies::ExpectedReply::scan) counts replies in the read buffer.
//! It sleeps when idle, as real clients do, so that the server pays for waking it.
//!
//! Invariants: a connection has at most one batch in flight, `awaiting` counts its outstanding
//! requests, and any reply of an unexpected kind fails the run.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use hdrhistogram::Histogram;
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};
use rustix::io::retry_on_intr;

use crate::client::connect;
use crate::requests::RequestList;

/// Bytes read at once from a connection.
const READ_BYTES: usize = 256 << 10;
/// How long all connections may stay silent before the run counts as hung.
const SILENCE_MAX: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };

/// When a run ends.
#[derive(Clone, Copy)]
pub(crate) enum StopCondition {
    /// When every request of the list has been sent once, in order, and has its reply.
    Once,
    /// After this time. Each batch starts at a random request of the list.
    For(Duration),
}

/// The totals of a run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RunTotals {
    /// The number of completed requests.
    pub(crate) requests: u64,
    /// From the first request to the last reply.
    pub(crate) seconds: f64,
}

impl RunTotals {
    /// Requests per second.
    pub(crate) fn rate(self) -> f64 {
        self.requests as f64 / self.seconds
    }
}

/// Open connections to one server.
pub(crate) struct LoadGenerator {
    epoll: OwnedFd,
    connections: Vec<LoadConnection>,
    incoming: Vec<u8>,
    /// Nanoseconds from a batch's first byte to its last reply.
    latencies: Histogram<u64>,
    /// The seed of a timed run's positions.
    seed: u64,
}

struct LoadConnection {
    stream: LoadStream,
    /// Bytes of the list that are not sent yet.
    unsent: Range<usize>,
    /// Requests without a reply.
    awaiting: usize,
    /// When its batch was started.
    batch_start: Instant,
    /// The start of an incomplete reply.
    carry: Vec<u8>,
    /// The remaining bytes of a large reply whose start was as expected.
    skipping: usize,
}

impl LoadGenerator {
    /// Opens this many connections to a port of this machine.
    pub(crate) fn connect(address: SocketAddr, connections: usize) -> Result<Self> {
        let streams = (0..connections)
            .map(|_| connect(address).map(LoadStream::Plain))
            .collect::<Result<_>>()?;
        Self::from_streams(streams)
    }

    /// Uses open connections, which may be plain or TLS.
    pub(crate) fn from_streams(streams: Vec<LoadStream>) -> Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let mut connections = Vec::with_capacity(streams.len());
        for (number, stream) in streams.into_iter().enumerate() {
            stream.socket().set_nonblocking(true)?;
            let flags = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::ET;
            epoll::add(&epoll, stream.socket(), epoll::EventData::new_u64(number as u64), flags)?;
            connections.push(LoadConnection {
                stream,
                unsent: 0..0,
                awaiting: 0,
                batch_start: Instant::now(),
                carry: Vec::new(),
                skipping: 0,
            });
        }
        Ok(Self {
            epoll,
            connections,
            incoming: vec![0; READ_BYTES],
            latencies: latency_histogram(),
            // The seed is fixed: every server gets the same kind of sequence.
            seed: 0x0ea9_1edb,
        })
    }

    /// Makes later timed runs send another sequence of requests.
    pub(crate) fn next_seed(&mut self) {
        self.seed += 1;
    }

    /// Takes the batch latencies in nanoseconds since the last call.
    pub(crate) fn take_latencies(&mut self) -> Histogram<u64> {
        std::mem::replace(&mut self.latencies, latency_histogram())
    }

    /// Sends requests from the list, `pipeline` at a time on each connection, and waits for every
    /// reply.
    ///
    /// # Errors
    /// An unexpected reply, a closed connection, or silence of all connections for 30 s.
    pub(crate) fn run(
        &mut self,
        list: &RequestList,
        pipeline: usize,
        stop: StopCondition,
    ) -> Result<RunTotals> {
        let started = Instant::now();
        let mut batches = BatchSource::new(list, pipeline, stop, self.seed);
        let mut busy = 0;
        for connection in &mut self.connections {
            busy += usize::from(connection.send_next_batch(&mut batches)?);
        }
        let mut events = Vec::with_capacity(self.connections.len().max(1));
        let mut requests = 0;
        while busy > 0 {
            // The wait is interrupted if the process was stopped for a while.
            let ready = retry_on_intr(|| {
                epoll::wait(&self.epoll, spare_capacity(&mut events), Some(&SILENCE_MAX))
            })?;
            ensure!(ready > 0, "the server has been silent for {} s", SILENCE_MAX.tv_sec);
            if let StopCondition::For(duration) = stop {
                batches.is_expired = started.elapsed() >= duration;
            }
            for event in events.drain(..) {
                let connection = &mut self.connections[event.data.u64() as usize];
                connection.flush(list)?;
                if connection.awaiting == 0 {
                    continue;
                }
                requests += connection.receive(list, &mut self.incoming)?;
                if connection.awaiting == 0 {
                    self.latencies
                        .saturating_record(connection.batch_start.elapsed().as_nanos() as u64);
                    busy -= usize::from(!connection.send_next_batch(&mut batches)?);
                }
            }
        }
        Ok(RunTotals { requests, seconds: started.elapsed().as_secs_f64() })
    }
}

/// A plain or TLS connection.
pub(crate) enum LoadStream {
    /// The bare socket.
    Plain(TcpStream),
    /// TLS over a socket.
    Tls(Box<rustls::StreamOwned<rustls::ClientConnection, TcpStream>>),
}

impl LoadStream {
    fn socket(&self) -> &TcpStream {
        match self {
            LoadStream::Plain(stream) => stream,
            LoadStream::Tls(stream) => stream.get_ref(),
        }
    }
}

impl Read for LoadStream {
    fn read(&mut self, bytes: &mut [u8]) -> std::io::Result<usize> {
        match self {
            LoadStream::Plain(stream) => stream.read(bytes),
            LoadStream::Tls(stream) => stream.read(bytes),
        }
    }
}

impl Write for LoadStream {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        match self {
            LoadStream::Plain(stream) => stream.write(bytes),
            LoadStream::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> std::io::Result<()> {
        match self {
            LoadStream::Plain(stream) => stream.flush(),
            LoadStream::Tls(stream) => stream.flush(),
        }
    }
}

/// An empty latency histogram for up to a minute, with three significant digits.
pub(crate) fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("bounds that a histogram can have")
}

impl LoadConnection {
    /// Sends the next batch of the list. Returns false if there is none.
    fn send_next_batch(&mut self, batches: &mut BatchSource<'_>) -> Result<bool> {
        let Some((range, count)) = batches.next() else {
            return Ok(false);
        };
        self.unsent = range;
        self.awaiting = count;
        self.batch_start = Instant::now();
        self.flush(batches.list)?;
        Ok(true)
    }

    /// Sends as much as the socket takes.
    fn flush(&mut self, list: &RequestList) -> Result<()> {
        while !self.unsent.is_empty() {
            match self.stream.write(&list.bytes()[self.unsent.clone()]) {
                Ok(sent) => self.unsent.start += sent,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error).context("sending to the server"),
            }
        }
        match self.stream.flush() {
            Err(error) if error.kind() != ErrorKind::WouldBlock => {
                Err(error).context("sending to the server")
            }
            _ => Ok(()),
        }
    }

    /// Reads the available bytes, and returns the number of complete replies.
    fn receive(&mut self, list: &RequestList, incoming: &mut [u8]) -> Result<u64> {
        let before = self.awaiting;
        loop {
            let kept = self.carry.len();
            incoming[..kept].copy_from_slice(&self.carry);
            let count = match self.stream.read(&mut incoming[kept..]) {
                Ok(0) => {
                    bail!("the server closed a connection with {} replies to come", self.awaiting)
                }
                Ok(count) => count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error).context("reading from the server"),
            };
            let skipped = self.skip(&incoming[..kept + count])?;
            let bytes = &incoming[skipped..kept + count];
            let found = list.expect.scan(bytes)?;
            ensure!(found.replies <= self.awaiting, "more replies came than requests were sent");
            self.awaiting -= found.replies;
            let rest = &bytes[found.bytes..];
            self.skipping = self.skipping.max(list.expect.remaining_bytes(rest));
            self.carry.clear();
            if self.skipping == 0 {
                self.carry.extend_from_slice(rest);
            }
            // A short read has drained the socket, and later data triggers a new event. TLS returns
            // one record at a time.
            if kept + count < incoming.len() && matches!(self.stream, LoadStream::Plain(_)) {
                break;
            }
        }
        Ok((before - self.awaiting) as u64)
    }

    /// Skips the received part of a large reply, and returns its length.
    fn skip(&mut self, bytes: &[u8]) -> Result<usize> {
        let part = self.skipping.min(bytes.len());
        if part > 0 && part == self.skipping {
            ensure!(bytes[part - 1] == b'\n', "a large reply does not end where it should");
            self.awaiting -= 1;
        }
        self.skipping -= part;
        Ok(part)
    }
}

/// Hands out batches: from the list in order, or from random positions until the time is up.
struct BatchSource<'a> {
    list: &'a RequestList,
    pipeline: usize,
    stop: StopCondition,
    next: usize,
    is_expired: bool,
    rng: Rng,
}

impl<'a> BatchSource<'a> {
    fn new(list: &'a RequestList, pipeline: usize, stop: StopCondition, seed: u64) -> Self {
        Self { list, pipeline, stop, next: 0, is_expired: false, rng: Rng::with_seed(seed) }
    }

    /// The byte range of the next batch, and its number of requests.
    fn next(&mut self) -> Option<(Range<usize>, usize)> {
        let requests = self.list;
        let (first, count) = match self.stop {
            StopCondition::Once => {
                let first = self.next;
                let count = self.pipeline.min(requests.len() - first);
                self.next += count;
                (first, count)
            }
            StopCondition::For(_) if self.is_expired => return None,
            StopCondition::For(_) => {
                let count = self.pipeline.min(requests.len());
                (self.rng.usize(0..=requests.len() - count), count)
            }
        };
        (count > 0).then(|| (requests.range(first, count), count))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replies::ExpectedReply;
    use std::net::TcpListener;

    #[test]
    fn once_sends_each_request_once_at_any_pipeline_depth() {
        // Each request of a pass is sent exactly once, across all connections.
        let requests = RequestList::ping(10);
        let mut batches = BatchSource::new(&requests, 4, StopCondition::Once, 0);
        let counts: Vec<usize> =
            std::iter::from_fn(|| batches.next()).map(|(_, count)| count).collect();
        assert_eq!(counts, [4, 4, 2]);
    }

    #[test]
    fn replies_split_across_writes_are_counted() {
        // The server sends one +PONG per request, split across writes at arbitrary points.
        let address = serve(|request_count| "+PONG\r\n".repeat(request_count).into_bytes());
        let mut generator = LoadGenerator::connect(address, 3).unwrap();
        let requests = RequestList::ping(1000);
        let tally = generator.run(&requests, 7, StopCondition::Once).unwrap();
        assert_eq!(tally.requests, 1000);
    }

    #[test]
    fn replies_larger_than_a_read_are_counted() {
        // Values of 1 MB, of which a read gets a quarter at most.
        const VALUE: usize = 1 << 20;
        let address = serve(|count| {
            format!("${VALUE}\r\n{}\r\n", "x".repeat(VALUE)).repeat(count).into_bytes()
        });
        let mut generator = LoadGenerator::connect(address, 2).unwrap();
        let mut requests = RequestList::ping(6);
        requests.expect = ExpectedReply::bulk(VALUE);
        let tally = generator.run(&requests, 3, StopCondition::Once).unwrap();
        assert_eq!(tally.requests, 6);
    }

    #[test]
    fn an_error_reply_ends_the_run_with_its_text() {
        let address = serve(|_| b"-OOM out of memory\r\n".to_vec());
        let mut generator = LoadGenerator::connect(address, 1).unwrap();
        let error = generator.run(&RequestList::ping(1), 1, StopCondition::Once).unwrap_err();
        assert_eq!(error.to_string(), "unexpected reply: -OOM out of memory");
    }

    /// Starts a mock server that replies to PINGs with `response` of their count, in writes of ten
    /// bytes, or in a thousand writes.
    fn serve(response: fn(usize) -> Vec<u8>) -> SocketAddr {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                std::thread::spawn(move || {
                    let mut stream = stream.unwrap();
                    let (mut bytes, mut buffer) = (0, [0; 4096]);
                    let request_bytes = RequestList::ping(1).bytes().len();
                    while let Ok(count @ 1..) = stream.read(&mut buffer) {
                        bytes += count;
                        let response = response(bytes / request_bytes);
                        for piece in response.chunks(10.max(response.len() / 1000)) {
                            if stream.write_all(piece).is_err() {
                                return;
                            }
                        }
                        bytes %= request_bytes;
                    }
                });
            }
        });
        address
    }
}
