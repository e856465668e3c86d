//! [`CommandPipeline`]: a pipelined connection from a thread to one core, which executes its
//! commands in order.
//!
//! ```text
//!   request ─▶ buffer ─▶ socket ─▶ core ─▶ reader thread: counts replies, keeps the first error
//! ```
//!
//! A pipeline without a reader thread saves a hand-off: its owner polls the socket and reads the
//! replies.
//!
//! Requests are kept until they have a reply, so that an error can name its command. A core keeps
//! reading while its replies wait for the disk, so the socket does not limit that memory.

mod replay;
mod search_commands;

use std::{
    collections::VecDeque,
    io::{self, Write},
    os::fd::{AsRawFd, RawFd},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{
    encode,
    value::{array_header, frame_len},
};
use eagle_shard::user_data::UserData;
use socket2::Socket;

use self::replay::ReplayState;
pub(crate) use self::replay::{BLESS_DROPPED, BLESS_REFUSED};
use super::{
    LoopbackListeners,
    connection::{STOP_POLL_INTERVAL, ServerConnection, is_timeout},
    request_parser::split_args,
};
use crate::{core::transaction::multi::stream_batch, os::poll::poll_sockets};

/// The bounds on the limit for requests that await replies. With `sync always`, the limit is about
/// what two syncs cover.
const AWAITING_BYTES_MIN: u64 = 512 << 10;
const AWAITING_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of empty buffers kept for reuse.
const SPARE_BUFFERS_MAX: usize = 4;
/// How often a waiting thread checks for a timeout.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why a pipeline has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PipelineError {
    #[error("cannot connect to shard {core}: {error}")]
    Connect { core: usize, error: io::Error },
    #[error("a shard has stopped reading: {0}")]
    Write(io::Error),
    /// A command got an error reply. `command` is its name and first argument, or the key of a
    /// `RESTORE`.
    #[error("{}{reply}", .command.as_ref().map(|it| format!("'{it}': ")).unwrap_or_default())]
    Rejected { command: Option<String>, reply: String },
    #[error("database {0} does not exist here: start this node with more 'databases'")]
    MissingDatabase(u64),
    #[error("the node ends")]
    Closed,
    #[error("it gives no answer")]
    Timeout,
}

/// The replies received from a core so far.
#[derive(Debug, Default)]
struct ReplyState {
    count: u64,
    /// The number of the first request that failed, and its error.
    first_error: Option<(u64, String)>,
    /// Numbers of requests that may fail, ascending, each with the start of a tolerated error.
    tolerated_errors: VecDeque<(u64, &'static str)>,
    /// The starts of the errors that any request may get.
    always_tolerated: &'static [&'static str],
    /// Numbers of the requests that wait for their `EXEC`.
    queued: Vec<u64>,
    is_closed: bool,
}

impl ReplyState {
    /// Processes the next reply. An error counts if it is a command's whole reply, also within a
    /// transaction. `BF.MADD` and others report the failure of one item inside a successful reply.
    fn process_reply(&mut self, reply: &[u8]) {
        self.count += 1;
        if reply == b"+QUEUED\r\n" {
            return self.queued.push(self.count);
        }
        let queued = std::mem::take(&mut self.queued);
        if !queued.is_empty()
            && let Ok(Some((_, mut at))) = array_header(reply)
        {
            for number in queued {
                let Ok(Some(len)) = frame_len(&reply[at..]) else { break };
                self.check_reply(number, &reply[at..at + len]);
                at += len;
            }
        }
        self.check_reply(self.count, reply);
        while self.tolerated_errors.front().is_some_and(|(number, _)| *number <= self.count) {
            self.tolerated_errors.pop_front();
        }
    }

    fn check_reply(&mut self, number: u64, reply: &[u8]) {
        let Some(line) = reply.strip_prefix(b"-") else { return };
        let line = String::from_utf8_lossy(line.trim_ascii_end());
        let first = self.tolerated_errors.partition_point(|(other, _)| *other < number);
        let mut own = self.tolerated_errors.range(first..).take_while(|(of, _)| *of == number);
        if !own.any(|(_, start)| line.starts_with(start))
            && !self.always_tolerated.iter().any(|start| line.starts_with(start))
        {
            self.first_error.get_or_insert((number, line.into_owned()));
        }
    }
}

#[derive(Debug, Default)]
struct SharedReplies {
    state: Mutex<ReplyState>,
    changed: Condvar,
}

impl SharedReplies {
    fn lock(&self) -> MutexGuard<'_, ReplyState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Requests for keys of one database.
#[derive(Debug, Default)]
pub(crate) struct CommandBatch {
    pub(crate) database: u64,
    pub(crate) bytes: Vec<u8>,
    pub(crate) count: u64,
}

/// A pipelined connection to one core.
#[derive(Debug)]
pub(crate) struct CommandPipeline {
    stream: Socket,
    out: Vec<u8>,
    /// The number of requests so far, including those in `out`.
    sent: u64,
    database: u64,
    /// Buffers that were sent and await replies, each with the number of its last request.
    awaiting_replies: VecDeque<(u64, Vec<u8>)>,
    /// The most bytes in them, besides the last.
    awaiting_bytes_max: u64,
    spare_buffers: Vec<Vec<u8>>,
    replies: Arc<SharedReplies>,
    /// The reading side, if no thread has it. The socket then does not block.
    reader: Option<ServerConnection>,
    /// How long the peer may be silent while replies are outstanding.
    timeout: Duration,
    /// State for replaying another server's commands, which the submodule `replay` implements.
    replay: ReplayState,
}

impl CommandPipeline {
    /// Opens a pipeline to a core of this node, over an in-process socket pair. With
    /// `skips_unknown`, [`Self::replay`] skips commands that the node does not know.
    pub(crate) fn open(
        listeners: &LoopbackListeners,
        core: usize,
        skips_unknown: bool,
    ) -> Result<Self, PipelineError> {
        let failed = |error| PipelineError::Connect { core, error };
        let connection = ServerConnection::loopback(listeners.connect(core).map_err(failed)?);
        Self::from_connection(connection, skips_unknown, Duration::MAX).map_err(failed)
    }

    /// Opens a pipeline to a core, whose owner calls [`Self::read_replies`] when [`Self::socket`]
    /// is readable.
    pub(crate) fn open_without_reader(
        listeners: &LoopbackListeners,
        core: usize,
    ) -> Result<Self, PipelineError> {
        let open = || {
            let connection = ServerConnection::loopback(listeners.connect(core)?);
            connection.stream.set_nonblocking(true)?;
            let mut pipeline = Self::new(connection.stream.try_clone()?, false, Duration::MAX);
            pipeline.reader = Some(connection);
            Ok(pipeline)
        };
        open().map_err(|error| PipelineError::Connect { core, error })
    }

    /// Creates a pipeline over a connection that has no outstanding replies.
    pub(crate) fn from_connection(
        connection: ServerConnection,
        skips_unknown: bool,
        timeout: Duration,
    ) -> io::Result<Self> {
        let pipeline = Self::new(connection.stream.try_clone()?, skips_unknown, timeout);
        let replies = pipeline.replies.clone();
        thread::Builder::new()
            .name("reply-reader".into())
            .spawn(move || read_replies(connection, &replies))?;
        Ok(pipeline)
    }

    fn new(stream: Socket, skips_unknown: bool, timeout: Duration) -> Self {
        Self {
            stream,
            out: Vec::with_capacity(2 * sizes::PIPELINE_BATCH_BYTES.get()),
            sent: 0,
            database: 0,
            awaiting_replies: VecDeque::new(),
            awaiting_bytes_max: AWAITING_BYTES_MAX,
            spare_buffers: Vec::new(),
            replies: Arc::default(),
            reader: None,
            timeout,
            replay: ReplayState::new(skips_unknown),
        }
    }

    /// Limits the memory of the requests that await replies.
    pub(crate) fn limit_awaiting_bytes(&mut self, bytes: u64) {
        self.awaiting_bytes_max = bytes.clamp(AWAITING_BYTES_MIN, AWAITING_BYTES_MAX);
    }

    /// The socket.
    pub(crate) fn socket(&self) -> RawFd {
        self.stream.as_raw_fd()
    }

    /// Reads the replies that have arrived, if there is no reader thread.
    pub(crate) fn read_replies(&mut self) {
        let Some(connection) = &mut self.reader else { return };
        let mut state = self.replies.lock();
        match connection.receive() {
            Ok(()) => connection.drain_replies(|reply| state.process_reply(reply)),
            Err(error) => state.is_closed |= !is_timeout(&error),
        }
    }

    /// Waits for the replies to all requests that were written, whatever they are. For a pipeline
    /// without a reader thread.
    pub(crate) fn discard_replies(&mut self, is_stopped: impl Fn() -> bool) {
        let written = self.awaiting_replies.back().map_or(0, |(last, _)| *last);
        let is_pending = |state: &ReplyState| state.count < written && !state.is_closed;
        while is_pending(&self.replies.lock())
            && !is_stopped()
            && poll_sockets([(self.socket(), true, false)], Some(STOP_POLL_INTERVAL)).is_ok()
        {
            self.read_replies();
        }
    }

    /// Writes the buffered requests. The core may stop reading until its replies are read.
    fn write_requests(&mut self) -> io::Result<()> {
        if self.reader.is_none() {
            return self.stream.write_all(&self.out);
        }
        let mut written = 0;
        while written < self.out.len() {
            match self.stream.write(&self.out[written..]) {
                Ok(bytes) => written += bytes,
                Err(error) if is_timeout(&error) => {
                    poll_sockets([(self.socket(), true, true)], None)?;
                    self.read_replies();
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sends an encoded request.
    pub(crate) fn send(&mut self, request: &[u8]) -> Result<(), PipelineError> {
        self.out.extend_from_slice(request);
        self.sent += 1;
        if self.out.len() >= sizes::PIPELINE_BATCH_BYTES.get() && !self.replay.is_in_batch {
            self.flush()
        } else {
            Ok(())
        }
    }

    /// Selects the database of the next batches.
    pub(crate) fn select(&mut self, database: u64) -> Result<(), PipelineError> {
        self.database = database;
        self.send(&encode(&[b"SELECT", database.to_string().as_bytes()]))
    }

    /// Sends a batch, and leaves it empty.
    pub(crate) fn send_batch(&mut self, batch: &mut CommandBatch) -> Result<(), PipelineError> {
        if self.database != batch.database {
            self.select(batch.database)?;
        }
        if !self.out.is_empty() {
            self.flush()?;
        }
        std::mem::swap(&mut self.out, &mut batch.bytes);
        self.sent += std::mem::take(&mut batch.count);
        self.flush()
    }

    /// Sends the buffered requests. Blocks while the core is busy, or too many replies are missing.
    pub(crate) fn flush(&mut self) -> Result<(), PipelineError> {
        let written = self.write_requests();
        if !self.out.is_empty() {
            let next = self.spare_buffers.pop().unwrap_or_default();
            self.awaiting_replies.push_back((self.sent, std::mem::replace(&mut self.out, next)));
        }
        // Without a reader thread, the owner limits what it sends.
        if written.is_ok() && self.reader.is_none() {
            let mut bytes = 0;
            let excess = self.awaiting_replies.iter().rev().skip(1).find(|(_, requests)| {
                bytes += requests.len() as u64;
                bytes > self.awaiting_bytes_max
            });
            excess.map_or(Ok(()), |(last, _)| self.wait_for_reply_to(*last))?;
        }
        let count = self.poll_completed()?;
        while self.awaiting_replies.front().is_some_and(|(last, _)| *last <= count) {
            let (_, mut bytes) = self.awaiting_replies.pop_front().expect("just seen");
            if self.spare_buffers.len() < SPARE_BUFFERS_MAX {
                bytes.clear();
                self.spare_buffers.push(bytes);
            }
        }
        written.map_err(PipelineError::Write)
    }

    /// Frees its large buffers. All requests must have succeeded.
    pub(crate) fn release_large_buffers(&mut self) {
        let is_small = |bytes: &Vec<u8>| bytes.capacity() <= 2 * sizes::PIPELINE_BATCH_BYTES.get();
        self.awaiting_replies.retain(|(_, bytes)| is_small(bytes));
        self.spare_buffers.retain(is_small);
        if !is_small(&self.out) {
            self.out.shrink_to_fit();
        }
    }

    /// The number of requests that have been applied, or the first error.
    pub(crate) fn poll_completed(&self) -> Result<u64, PipelineError> {
        let state = self.replies.lock();
        match &state.first_error {
            Some((number, line)) => Err(self.describe_error(*number, line)),
            None if state.is_closed => Err(PipelineError::Closed),
            None => Ok(state.count),
        }
    }

    /// The number of requests sent.
    pub(crate) fn sent(&self) -> u64 {
        self.sent
    }

    /// The error for a reply, with the command or key of its request.
    fn describe_error(&self, number: u64, line: &str) -> PipelineError {
        let argv = self.find_request(number).map(|request| split_args(request)).unwrap_or_default();
        let command = match argv.as_slice() {
            // This is how the keys of a snapshot are loaded.
            [b"RESTORE", key, ..] => Some(UserData(key.escape_ascii()).to_string()),
            [command, first, ..] => {
                Some(format!("{} {}", command.escape_ascii(), UserData(first.escape_ascii())))
            }
            _ => None,
        };
        PipelineError::Rejected { command, reply: replay::explain_error(&argv, line) }
    }

    fn find_request(&self, number: u64) -> Option<&[u8]> {
        let (last, bytes) = self.awaiting_replies.iter().find(|(last, _)| number <= *last)?;
        let mut requests = Vec::new();
        let mut rest = match split_args(bytes)[..] {
            [stream_batch::REQUEST_NAME, _, requests, ..] => requests,
            _ => &bytes[..],
        };
        while let Ok(Some(len @ 1..)) = frame_len(rest) {
            requests.push(&rest[..len]);
            rest = &rest[len..];
        }
        let from_end = usize::try_from(last - number).ok()?;
        requests.len().checked_sub(from_end + 1).map(|at| requests[at])
    }

    /// Waits until everything that was sent has been applied.
    pub(crate) fn wait_for_replies(&mut self) -> Result<(), PipelineError> {
        self.flush()?;
        self.wait_for_reply_to(self.sent)
    }

    /// Waits until the request with this number has been applied.
    fn wait_for_reply_to(&self, number: u64) -> Result<(), PipelineError> {
        let mut state = self.replies.lock();
        let (mut last, mut last_progress) = (state.count, Instant::now());
        while state.count < number && state.first_error.is_none() && !state.is_closed {
            let left = self.timeout.saturating_sub(last_progress.elapsed());
            if left.is_zero() {
                return Err(PipelineError::Timeout);
            }
            let woken = self.replies.changed.wait_timeout(state, left.min(POLL_INTERVAL));
            (state, _) = woken.unwrap_or_else(PoisonError::into_inner);
            if std::mem::replace(&mut last, state.count) != state.count {
                last_progress = Instant::now();
            }
        }
        drop(state);
        self.poll_completed().map(drop)
    }

    /// The number of requests that have not been applied yet.
    pub(crate) fn in_flight(&mut self) -> Result<u64, PipelineError> {
        if !self.out.is_empty() {
            self.flush()?;
        }
        Ok(self.sent - self.poll_completed()?)
    }
}

impl Drop for CommandPipeline {
    fn drop(&mut self) {
        // This also ends the reader thread.
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }
}

fn read_replies(mut connection: ServerConnection, replies: &SharedReplies) {
    while connection.receive().is_ok() {
        let mut state = replies.lock();
        connection.drain_replies(|reply| state.process_reply(reply));
        drop(state);
        replies.changed.notify_all();
    }
    replies.lock().is_closed = true;
    replies.changed.notify_all();
}

#[cfg(test)]
mod tests {
    use eagle_resp::encode_into;

    use super::*;

    #[test]
    fn errors_are_found_in_replies() {
        // An error counts as a whole reply and inside a transaction's reply, but not for a single
        // item.
        let first_error = |replies: &[&str]| {
            let mut state = ReplyState::default();
            state.tolerated_errors.push_back((2, "ERR harmless"));
            replies.iter().for_each(|reply| state.process_reply(reply.as_bytes()));
            state.first_error.map(|(number, _)| number)
        };
        let (ok, queued) = ("+OK\r\n", "+QUEUED\r\n");
        assert_eq!(first_error(&["-ERR harmless\r\n"]), Some(1));
        assert_eq!(first_error(&[ok, "-ERR harmless\r\n"]), None);
        assert_eq!(
            first_error(&[ok, queued, queued, "*2\r\n-ERR harmless\r\n-ERR no\r\n"]),
            Some(3)
        );
        assert_eq!(first_error(&[ok, queued, "*1\r\n*2\r\n:1\r\n-ERR full\r\n"]), None);
        assert_eq!(first_error(&["*2\r\n:1\r\n-ERR full\r\n", "$-1\r\n"]), None);
    }

    #[test]
    fn requests_without_replies_are_limited() {
        // The peer reads everything and replies nothing, as a core does while its disk stalls.
        let (own, mut peer) = std::os::unix::net::UnixStream::pair().expect("sockets");
        let reader = thread::spawn(move || io::copy(&mut peer, &mut io::sink()));
        let connection = ServerConnection::loopback(own);
        let mut pipeline = CommandPipeline::from_connection(connection, false, Duration::ZERO)
            .expect("a pipeline");
        pipeline.limit_awaiting_bytes(3 << 20);
        let request = encode(&[b"SET", b"key", &[b'v'; 4000]]);
        let sent = (0..10_000).try_for_each(|_| pipeline.send(&request));
        assert!(matches!(sent, Err(PipelineError::Timeout)), "{sent:?}");
        drop(pipeline);
        let bytes = reader.join().expect("no panic").expect("the peer reads");
        assert_eq!(bytes >> 20, 3);
    }

    #[test]
    fn an_error_names_its_request() {
        // Whether it was sent alone or in a batch.
        let (listeners, cores) = LoopbackListeners::new(1, Box::new(|| ()));
        let mut pipeline = CommandPipeline::open(&listeners, 0, false).expect("a pipeline");
        let socket = cores[0].recv().expect("a connection arrives").socket;
        pipeline.send(&encode(&[b"SET", b"one", b"1"])).expect("sent");
        let mut batch = CommandBatch { database: 3, ..CommandBatch::default() };
        for key in [&b"two"[..], b"three", b"four"] {
            encode_into(&mut batch.bytes, [b"RESTORE", key, b"0", b"payload"]);
            batch.count += 1;
        }
        pipeline.send_batch(&mut batch).expect("sent");
        assert!(batch.bytes.is_empty() && batch.count == 0 && pipeline.sent() == 5);
        let label = |number| pipeline.describe_error(number, "ERR no").to_string();
        assert_eq!(
            [1, 2, 3, 5, 6].map(label),
            [
                "'SET one': ERR no",
                "'SELECT 3': ERR no",
                "'two': ERR no",
                "'four': ERR no",
                "ERR no"
            ]
        );
        let mut stream = std::os::unix::net::UnixStream::from(socket);
        stream.write_all(b"+OK\r\n+OK\r\n+OK\r\n-ERR no\r\n").expect("the pipeline reads");
        let error = pipeline.wait_for_replies().expect_err("a command has failed");
        assert_eq!(error.to_string(), "'three': ERR no");
    }
}
