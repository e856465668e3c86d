//! [`Lane`]: a pipelined connection from a thread to one core, which executes its commands in
//! order.
//!
//! ```text
//!  request ─▶ out ─▶ socket ─▶ core
//!              ▲                │
//!               └── replies ◀────┘  a reader thread counts replies and keeps the first error
//! ```
//!
//! Requests are kept until they have a reply, so that an error can name its command.

mod replay;

use std::{
    collections::VecDeque,
    io::{Read, Write},
    os::fd::OwnedFd,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use eagle_resp::{
    encode,
    value::{array_header, skip},
};
use socket2::Socket;

use self::replay::ReplayState;
use super::{Doors, request_parser::words};

/// Bytes that are sent in one write.
pub(crate) const BATCH: usize = 64 << 10;
/// Maximum number of empty buffers kept for reuse.
const SPARE_MAX: usize = 4;
/// How often a waiting thread checks for a timeout.
const LOOK: Duration = Duration::from_secs(1);

/// The replies received from a core so far.
#[derive(Debug, Default)]
struct Answered {
    count: u64,
    /// The number of the first request that failed, and its error.
    refused: Option<(u64, String)>,
    /// Numbers of requests that may fail, ascending, each with its tolerated error.
    tolerated: VecDeque<(u64, &'static str)>,
    /// Numbers of the requests that wait for their `EXEC`.
    queued: Vec<u64>,
    is_over: bool,
}

impl Answered {
    /// Processes the next reply. An error counts if it is a command's whole reply, also within a
    /// transaction. `BF.MADD` and others report the failure of one item inside a successful reply.
    fn take_reply(&mut self, reply: &[u8]) {
        self.count += 1;
        if reply == b"+QUEUED\r\n" {
            return self.queued.push(self.count);
        }
        let queued = std::mem::take(&mut self.queued);
        if let Ok(Some((_, mut at))) = array_header(reply) {
            for number in queued {
                let Ok(Some(len)) = skip(&reply[at..]) else { break };
                self.check_reply(number, &reply[at..at + len]);
                at += len;
            }
        }
        self.check_reply(self.count, reply);
        while self.tolerated.front().is_some_and(|(number, _)| *number <= self.count) {
            self.tolerated.pop_front();
        }
    }

    fn check_reply(&mut self, number: u64, reply: &[u8]) {
        let Some(line) = reply.strip_prefix(b"-") else { return };
        let line = String::from_utf8_lossy(line.trim_ascii_end());
        let at = self.tolerated.binary_search_by_key(&number, |(number, _)| *number);
        if !at.is_ok_and(|at| self.tolerated[at].1 == line) {
            self.refused.get_or_insert((number, line.into_owned()));
        }
    }
}

#[derive(Debug, Default)]
struct Answers {
    answered: Mutex<Answered>,
    changed: Condvar,
}

impl Answers {
    fn lock(&self) -> MutexGuard<'_, Answered> {
        self.answered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Requests for keys of one database.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) database: u64,
    pub(crate) bytes: Vec<u8>,
    pub(crate) count: u64,
}

/// A pipelined connection to one core.
#[derive(Debug)]
pub(crate) struct Lane {
    stream: Socket,
    out: Vec<u8>,
    /// The number of requests so far, including those in `out`.
    sent: u64,
    database: u64,
    /// Buffers that were sent and await replies, each with the number of its last request.
    under_way: VecDeque<(u64, Vec<u8>)>,
    spare: Vec<Vec<u8>>,
    answers: Arc<Answers>,
    /// How long the peer may be silent while replies are outstanding.
    patience: Duration,
    replay: ReplayState,
}

impl Lane {
    /// Opens a pipeline to a core. With `skips_unknown`, [`Self::replay`] skips commands that the
    /// node does not know.
    pub(crate) fn open(doors: &Doors, core: usize, skips_unknown: bool) -> Result<Self, String> {
        let failed = |error: std::io::Error| format!("no way to core {core}: {error}");
        let stream = Socket::from(OwnedFd::from(doors.enter(core).map_err(failed)?));
        Self::over(stream, skips_unknown, Duration::MAX).map_err(failed)
    }

    /// Creates a pipeline over a connection.
    pub(crate) fn over(
        stream: Socket,
        skips_unknown: bool,
        patience: Duration,
    ) -> std::io::Result<Self> {
        let answers = Arc::new(Answers::default());
        let (reader, told) = (stream.try_clone()?, answers.clone());
        thread::Builder::new().name("intake".into()).spawn(move || read_answers(reader, &told))?;
        Ok(Self {
            stream,
            out: Vec::with_capacity(2 * BATCH),
            sent: 0,
            database: 0,
            under_way: VecDeque::new(),
            spare: Vec::new(),
            answers,
            patience,
            replay: ReplayState::new(skips_unknown),
        })
    }

    /// Sends an encoded request.
    pub(crate) fn send(&mut self, request: &[u8]) -> Result<(), String> {
        self.out.extend_from_slice(request);
        self.sent += 1;
        if self.out.len() >= BATCH { self.flush() } else { Ok(()) }
    }

    /// Sends a batch, and leaves it empty.
    pub(crate) fn send_batch(&mut self, batch: &mut Batch) -> Result<(), String> {
        if self.database != batch.database {
            self.database = batch.database;
            self.send(&encode(&[b"SELECT", batch.database.to_string().as_bytes()]))?;
        }
        if !self.out.is_empty() {
            self.flush()?;
        }
        std::mem::swap(&mut self.out, &mut batch.bytes);
        self.sent += std::mem::take(&mut batch.count);
        self.flush()
    }

    /// Sends the buffered requests. Blocks while the core is busy.
    pub(crate) fn flush(&mut self) -> Result<(), String> {
        let written = self.stream.write_all(&self.out);
        if !self.out.is_empty() {
            let next = self.spare.pop().unwrap_or_default();
            self.under_way.push_back((self.sent, std::mem::replace(&mut self.out, next)));
        }
        let count = self.check()?;
        while self.under_way.front().is_some_and(|(last, _)| *last <= count) {
            let (_, mut bytes) = self.under_way.pop_front().expect("just seen");
            if self.spare.len() < SPARE_MAX {
                bytes.clear();
                self.spare.push(bytes);
            }
        }
        written.map_err(|error| format!("a core reads no more: {error}"))
    }

    /// The number of requests that have been applied, or the first error.
    pub(crate) fn check(&self) -> Result<u64, String> {
        let answered = self.answers.lock();
        match &answered.refused {
            Some((number, line)) => Err(self.name(*number, line)),
            None if answered.is_over => Err("the node ends".to_owned()),
            None => Ok(answered.count),
        }
    }

    /// The number of requests sent.
    pub(crate) fn sent(&self) -> u64 {
        self.sent
    }

    /// Prefixes an error with the command or key of its request.
    fn name(&self, number: u64, line: &str) -> String {
        let label = self.request(number).map(|request| words(request)).unwrap_or_default();
        let label = match label.as_slice() {
            // This is how the keys of a snapshot are loaded.
            [b"RESTORE", key, ..] => key.to_vec(),
            [name, first, ..] => [name, &b" "[..], first].concat(),
            _ => return line.to_owned(),
        };
        format!("'{}': {line}", label.escape_ascii())
    }

    fn request(&self, number: u64) -> Option<&[u8]> {
        let (last, bytes) = self.under_way.iter().find(|(last, _)| number <= *last)?;
        let mut requests = Vec::new();
        let mut rest = &bytes[..];
        while let Ok(Some(len @ 1..)) = skip(rest) {
            requests.push(&rest[..len]);
            rest = &rest[len..];
        }
        let behind = usize::try_from(last - number).ok()?;
        requests.len().checked_sub(behind + 1).map(|at| requests[at])
    }

    /// Waits until everything that was sent has been applied.
    pub(crate) fn settle(&mut self) -> Result<(), String> {
        self.flush()?;
        let mut answered = self.answers.lock();
        let (mut last, mut heard) = (answered.count, Instant::now());
        while answered.count < self.sent && answered.refused.is_none() && !answered.is_over {
            let left = self.patience.saturating_sub(heard.elapsed());
            if left.is_zero() {
                return Err("it gives no answer".to_owned());
            }
            let woken = self.answers.changed.wait_timeout(answered, left.min(LOOK));
            (answered, _) = woken.unwrap_or_else(PoisonError::into_inner);
            if std::mem::replace(&mut last, answered.count) != answered.count {
                heard = Instant::now();
            }
        }
        drop(answered);
        self.check().map(drop)
    }

    /// The number of requests that have not been applied yet.
    pub(crate) fn awaited(&mut self) -> Result<u64, String> {
        if !self.out.is_empty() {
            self.flush()?;
        }
        Ok(self.sent - self.check()?)
    }
}

impl Drop for Lane {
    fn drop(&mut self) {
        // This also ends the reader thread.
        let _ = self.stream.shutdown(std::net::Shutdown::Both);
    }
}

fn read_answers(mut stream: Socket, answers: &Answers) {
    let (mut bytes, mut chunk) = (Vec::new(), vec![0; 64 << 10]);
    while let Ok(read @ 1..) = stream.read(&mut chunk) {
        bytes.extend_from_slice(&chunk[..read]);
        let mut done = 0;
        let mut answered = answers.lock();
        while let Ok(Some(len)) = skip(&bytes[done..]) {
            answered.take_reply(&bytes[done..done + len]);
            done += len;
        }
        drop(answered);
        answers.changed.notify_all();
        bytes.drain(..done);
    }
    answers.lock().is_over = true;
    answers.changed.notify_all();
}

#[cfg(test)]
mod tests {
    use eagle_resp::encode_into;

    use super::*;

    #[test]
    fn errors_are_found_in_replies() {
        // An error counts as a whole reply and inside a transaction's reply, but not for a single
        // item.
        let refused = |replies: &[&str]| {
            let mut answered = Answered::default();
            answered.tolerated.push_back((2, "ERR harmless"));
            replies.iter().for_each(|reply| answered.take_reply(reply.as_bytes()));
            answered.refused.map(|(number, _)| number)
        };
        let (ok, queued) = ("+OK\r\n", "+QUEUED\r\n");
        assert_eq!(refused(&["-ERR harmless\r\n"]), Some(1));
        assert_eq!(refused(&[ok, "-ERR harmless\r\n"]), None);
        assert_eq!(refused(&[ok, queued, queued, "*2\r\n-ERR harmless\r\n-ERR no\r\n"]), Some(3));
        assert_eq!(refused(&[ok, queued, "*1\r\n*2\r\n:1\r\n-ERR full\r\n"]), None);
        assert_eq!(refused(&["*2\r\n:1\r\n-ERR full\r\n", "$-1\r\n"]), None);
    }

    #[test]
    fn an_error_names_its_request() {
        // Whether it was sent alone or in a batch.
        let (doors, cores) = Doors::new(1, Box::new(|| ()));
        let mut lane = Lane::open(&doors, 0, false).expect("a pipeline");
        let (socket, _) = cores[0].recv().expect("a connection arrives");
        lane.send(&encode(&[b"SET", b"one", b"1"])).expect("sent");
        let mut batch = Batch { database: 3, ..Batch::default() };
        for key in [&b"two"[..], b"three", b"four"] {
            encode_into(&mut batch.bytes, [b"RESTORE", key, b"0", b"payload"]);
            batch.count += 1;
        }
        lane.send_batch(&mut batch).expect("sent");
        assert!(batch.bytes.is_empty() && batch.count == 0 && lane.sent() == 5);
        let label = |number| lane.name(number, "ERR no");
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
        assert_eq!(lane.settle(), Err("'three': ERR no".to_owned()));
    }
}
