//! Connections that write batches in turn and count rejected writes.
//!
//! A connection sends its next batch when its last one has been answered, so the server always has
//! requests from the others. All replies must be single lines: requests with bulk replies are not
//! supported.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use memchr::memchr_iter;

use crate::client::connect;

/// How long a reply may take before the server counts as hung.
const REPLY_WAIT_MAX: Duration = Duration::from_secs(15);

/// Counts of request results.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct WriteCounts {
    /// Requests answered, including rejected ones.
    pub(super) replies: u64,
    /// Requests rejected for lack of memory.
    pub(super) rejected: u64,
    /// Whether the deadline passed before all requests were sent.
    pub(super) timed_out: bool,
}

/// When to stop sending before all requests are sent.
#[derive(Clone, Copy)]
pub(super) struct StopRule {
    /// Stop at this time.
    pub(super) deadline: Instant,
    /// Whether to stop at the first rejection.
    pub(super) on_oom: bool,
}

/// The writing connections.
pub(super) struct WriterPool {
    writers: Vec<WriterConnection>,
    pipeline: u32,
}

struct WriterConnection {
    stream: TcpStream,
    awaiting: u64,
}

impl WriterPool {
    /// Opens the connections.
    pub(super) fn connect(address: SocketAddr, connections: u32, pipeline: u32) -> Result<Self> {
        let writer = |_| {
            let stream = connect(address)?;
            stream.set_read_timeout(Some(REPLY_WAIT_MAX))?;
            stream.set_write_timeout(Some(REPLY_WAIT_MAX))?;
            Ok(WriterConnection { stream, awaiting: 0 })
        };
        Ok(Self { writers: (0..connections).map(writer).collect::<Result<_>>()?, pipeline })
    }

    /// Sends the requests that `next` appends, one per call, until it appends none. Waits for all
    /// replies.
    ///
    /// # Errors
    /// An error reply other than out of memory, or a timeout.
    pub(super) fn run(
        &mut self,
        stop: StopRule,
        mut next: impl FnMut(&mut Vec<u8>),
    ) -> Result<WriteCounts> {
        let (mut counts, mut bytes) = (WriteCounts::default(), Vec::new());
        let mut is_done = false;
        while !is_done {
            for writer in &mut self.writers {
                writer.receive(&mut counts)?;
                counts.timed_out = Instant::now() >= stop.deadline;
                is_done = counts.timed_out || stop.on_oom && counts.rejected > 0;
                bytes.clear();
                while !is_done && writer.awaiting < u64::from(self.pipeline) {
                    let before = bytes.len();
                    next(&mut bytes);
                    is_done = bytes.len() == before;
                    writer.awaiting += u64::from(!is_done);
                }
                writer.stream.write_all(&bytes).context("the server reads no further")?;
                if is_done {
                    break;
                }
            }
        }
        self.writers.iter_mut().try_for_each(|writer| writer.receive(&mut counts))?;
        Ok(counts)
    }
}

impl WriterConnection {
    /// Waits for all replies to the last batch.
    fn receive(&mut self, counts: &mut WriteCounts) -> Result<()> {
        let (mut buffer, mut kept) = ([0; 16 << 10], 0);
        while self.awaiting > 0 {
            let read = self.stream.read(&mut buffer[kept..]).context("no reply to a request")?;
            ensure!(read > 0, "the server closed a connection");
            let filled = kept + read;
            let mut start = 0;
            for end in memchr_iter(b'\n', &buffer[..filled]) {
                counts.rejected += u64::from(is_oom(&buffer[start..end])?);
                counts.replies += 1;
                self.awaiting =
                    self.awaiting.checked_sub(1).context("more replies than requests")?;
                start = end + 1;
            }
            buffer.copy_within(start..filled, 0);
            kept = filled - start;
        }
        Ok(())
    }
}

/// Whether a reply line is an out-of-memory error.
fn is_oom(line: &[u8]) -> Result<bool> {
    match line.first() {
        Some(b'+' | b':') => Ok(false),
        Some(b'-') if line.starts_with(b"-OOM") => Ok(true),
        _ => bail!("a request got {}", String::from_utf8_lossy(line).trim_end()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn oom_replies_are_counted_and_can_stop_a_run() {
        // Replies arrive in pieces, and the third of every four requests is rejected.
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            let mut four = [0; 4];
            while stream.read_exact(&mut four).is_ok() {
                for piece in b"+OK\r\n:1\r\n-OOM full\r\n+OK\r\n".chunks(7) {
                    stream.write_all(piece).unwrap();
                }
            }
        });
        let mut writers = WriterPool::connect(address, 1, 4).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut requests = [b'x'; 12].into_iter();
        let counts = writers
            .run(StopRule { deadline, on_oom: false }, |bytes| bytes.extend(requests.next()));
        assert_eq!(counts.unwrap(), WriteCounts { replies: 12, rejected: 3, timed_out: false });
        let counts = writers.run(StopRule { deadline, on_oom: true }, |bytes| bytes.push(b'x'));
        assert_eq!(counts.unwrap(), WriteCounts { replies: 4, rejected: 1, timed_out: false });
    }

    #[test]
    fn other_errors_are_reported() {
        assert!(is_oom(b"-OOM full\r").unwrap());
        assert!(!is_oom(b":5\r").unwrap());
        assert_eq!(is_oom(b"-ERR no\r").unwrap_err().to_string(), "a request got -ERR no");
    }
}
