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
pub(super) struct Counts {
    /// Requests answered, including rejected ones.
    pub(super) answered: u64,
    /// Requests rejected for lack of memory.
    pub(super) refused: u64,
    /// Whether the deadline passed before all requests were sent.
    pub(super) is_cut: bool,
}

/// When to stop sending before all requests are sent.
#[derive(Clone, Copy)]
pub(super) struct Until {
    /// Stop at this time.
    pub(super) deadline: Instant,
    /// Whether to stop at the first rejection.
    pub(super) refusal: bool,
}

/// The writing connections.
pub(super) struct Writers {
    writers: Vec<Writer>,
    pipeline: u32,
}

struct Writer {
    stream: TcpStream,
    awaiting: u64,
}

impl Writers {
    /// Opens the connections.
    pub(super) fn connect(address: SocketAddr, connections: u32, pipeline: u32) -> Result<Self> {
        let writer = |_| {
            let stream = connect(address)?;
            stream.set_read_timeout(Some(REPLY_WAIT_MAX))?;
            stream.set_write_timeout(Some(REPLY_WAIT_MAX))?;
            Ok(Writer { stream, awaiting: 0 })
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
        until: Until,
        mut next: impl FnMut(&mut Vec<u8>),
    ) -> Result<Counts> {
        let (mut counts, mut bytes) = (Counts::default(), Vec::new());
        let mut is_over = false;
        while !is_over {
            for writer in &mut self.writers {
                writer.receive(&mut counts)?;
                counts.is_cut = Instant::now() >= until.deadline;
                is_over = counts.is_cut || until.refusal && counts.refused > 0;
                bytes.clear();
                while !is_over && writer.awaiting < u64::from(self.pipeline) {
                    let before = bytes.len();
                    next(&mut bytes);
                    is_over = bytes.len() == before;
                    writer.awaiting += u64::from(!is_over);
                }
                writer.stream.write_all(&bytes).context("the server reads no further")?;
                if is_over {
                    break;
                }
            }
        }
        self.writers.iter_mut().try_for_each(|writer| writer.receive(&mut counts))?;
        Ok(counts)
    }
}

impl Writer {
    /// Waits for all replies to the last batch.
    fn receive(&mut self, counts: &mut Counts) -> Result<()> {
        let (mut buffer, mut kept) = ([0; 16 << 10], 0);
        while self.awaiting > 0 {
            let read = self.stream.read(&mut buffer[kept..]).context("no reply to a request")?;
            ensure!(read > 0, "the server closed a connection");
            let filled = kept + read;
            let mut start = 0;
            for end in memchr_iter(b'\n', &buffer[..filled]) {
                counts.refused += u64::from(is_refusal(&buffer[start..end])?);
                counts.answered += 1;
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
fn is_refusal(line: &[u8]) -> Result<bool> {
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
    fn refusals_are_counted_and_end_a_run_that_asks_for_it() {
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
        let mut writers = Writers::connect(address, 1, 4).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut requests = [b'x'; 12].into_iter();
        let counts =
            writers.run(Until { deadline, refusal: false }, |bytes| bytes.extend(requests.next()));
        assert_eq!(counts.unwrap(), Counts { answered: 12, refused: 3, is_cut: false });
        let counts = writers.run(Until { deadline, refusal: true }, |bytes| bytes.push(b'x'));
        assert_eq!(counts.unwrap(), Counts { answered: 4, refused: 1, is_cut: false });
    }

    #[test]
    fn an_error_of_another_kind_is_told() {
        assert!(is_refusal(b"-OOM full\r").unwrap());
        assert!(!is_refusal(b":5\r").unwrap());
        assert_eq!(is_refusal(b"-ERR no\r").unwrap_err().to_string(), "a request got -ERR no");
    }
}
