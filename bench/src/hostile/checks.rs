//! The checks with active clients. Each drives its sockets from one thread in small steps, and
//! polls a pinger in between.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;

use super::CheckResult;
use crate::client::connect;
use crate::pinger::{LatencyProbe, PingLatencies};
use crate::replies::ExpectedReply;
use crate::report::median;
use crate::requests::{RequestList, shuffled};
use crate::server::BenchServer;

/// The factor by which other clients' p99 may exceed its baseline.
pub(super) const SLOWDOWN_MAX: f64 = 2.0;
/// How long a socket may make no progress before the server counts as hung.
const STALL_MAX: Duration = Duration::from_secs(60);
/// Bytes sent or read between two polls of the pinger.
const STEP_BYTES: usize = 16 << 10;

/// One after the other, clients that never read request four times the output limit. Each must be
/// disconnected.
pub(super) fn slow_reader(server: &BenchServer) -> Result<CheckResult> {
    const LIMIT_BYTES: usize = 32 << 20;
    const VALUE_BYTES: usize = 64 << 10;
    const DURATION: Duration = Duration::from_secs(4);
    let mut client = server.client()?;
    client.expect_ok(&[
        "CONFIG",
        "SET",
        "client-output-buffer-limit",
        &format!("normal {LIMIT_BYTES} 0 0"),
    ])?;
    client.expect_ok(&["SET", "value", &"x".repeat(VALUE_BYTES)])?;
    let mut request = Vec::new();
    for _ in 0..4 * LIMIT_BYTES / VALUE_BYTES {
        encode_into(&mut request, [b"GET".as_slice(), b"value"]);
    }

    let mut pinger = LatencyProbe::connect(server.address)?;
    let baseline = ping_baseline(&mut pinger)?;
    let before = server.resident_bytes()?;
    let (mut disconnected, mut readers) = (0, 0);
    let started = Instant::now();
    while started.elapsed() < DURATION {
        readers += 1;
        disconnected += usize::from(is_disconnected(server.address, &request, &mut pinger)?);
    }
    let loaded = pinger.take_latencies();
    let growth = server.peak_resident_bytes()?.saturating_sub(before);
    let bounded = growth < 4 * LIMIT_BYTES as u64;
    Ok(CheckResult::new(
        disconnected == readers && bounded && loaded.p99_ms() <= SLOWDOWN_MAX * baseline.p99_ms(),
        format!(
            "{disconnected} of {readers} cut at a limit of {} MB, server grew by {} MB; {loaded} ({})",
            LIMIT_BYTES >> 20,
            growth >> 20,
            format_slowdown(&loaded, &baseline)
        ),
    ))
}

/// Sends the requests, reads nothing for a while, and returns whether the server closed the
/// connection.
fn is_disconnected(address: SocketAddr, request: &[u8], pinger: &mut LatencyProbe) -> Result<bool> {
    const UNREAD: Duration = Duration::from_millis(300);
    const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
    let mut stream = connect(address)?;
    stream.set_nonblocking(true)?;
    let mut sent = 0;
    let started = Instant::now();
    while started.elapsed() < UNREAD {
        match stream.write(&request[sent..]) {
            Ok(count) => sent += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) if is_connection_closed(&error) => return Ok(true),
            Err(error) => return Err(error.into()),
        }
        pinger.poll()?;
    }
    // Data buffered by the kernel comes first, then either the end of the stream or, if the server
    // did not disconnect, more replies.
    let mut last = Instant::now();
    let mut bytes = [0; STEP_BYTES];
    while last.elapsed() < IDLE_TIMEOUT {
        match stream.read(&mut bytes) {
            Ok(0) => return Ok(true),
            Ok(_) => last = Instant::now(),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) if is_connection_closed(&error) => return Ok(true),
            Err(error) => return Err(error.into()),
        }
        pinger.poll()?;
    }
    Ok(false)
}

pub(super) fn is_connection_closed(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}

/// Measures baseline latency with a second of PINGs.
pub(super) fn ping_baseline(pinger: &mut LatencyProbe) -> Result<PingLatencies> {
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(1) {
        pinger.poll()?;
    }
    Ok(pinger.take_latencies())
}

/// Formats the p99 as a multiple of the baseline.
pub(super) fn format_slowdown(loaded: &PingLatencies, baseline: &PingLatencies) -> String {
    format!(
        "p99 {:.1} times the {:.3} ms alone",
        loaded.p99_ms() / baseline.p99_ms(),
        baseline.p99_ms()
    )
}

/// As redis-py does with a pipeline: everything is written before anything is read.
pub(super) fn write_first(server: &BenchServer) -> Result<CheckResult> {
    const REQUESTS: u32 = 1_000_000;
    const KEYS: u32 = 1000;
    let order: Vec<u32> = shuffled(0..REQUESTS, &mut Rng::with_seed(1))
        .into_iter()
        .map(|number| number % KEYS)
        .collect();
    let keys: Vec<u32> = (0..KEYS).collect();
    let fill = RequestList::set(&keys, |_| 64, None);
    let mut stream = connect(server.address)?;
    exchange(&mut stream, &fill)?;

    let started = Instant::now();
    exchange(&mut stream, &RequestList::get(&order, 64))?;
    let seconds = started.elapsed().as_secs_f64();
    let peak = server.peak_resident_bytes()? >> 20;
    Ok(CheckResult::new(
        true,
        format!("all answered in {seconds:.1} s, server's memory at most {peak} MB"),
    ))
}

/// Writes all requests, then reads all replies.
fn exchange(stream: &mut TcpStream, requests: &RequestList) -> Result<()> {
    stream.set_write_timeout(Some(STALL_MAX))?;
    stream.set_read_timeout(Some(STALL_MAX))?;
    stream.write_all(requests.bytes()).context("the server stopped reading requests")?;
    let mut replies = ReplyReader::new(&requests.expect);
    while replies.count < requests.len() {
        ensure!(
            replies.read(stream)?,
            "no reply for {} s after {} of them",
            STALL_MAX.as_secs(),
            replies.count
        );
    }
    Ok(())
}

/// Reads and counts replies of one kind.
struct ReplyReader<'a> {
    expect: &'a ExpectedReply,
    buffer: Vec<u8>,
    filled: usize,
    count: usize,
}

impl<'a> ReplyReader<'a> {
    fn new(expect: &'a ExpectedReply) -> Self {
        Self { expect, buffer: vec![0; STEP_BYTES], filled: 0, count: 0 }
    }

    /// Reads once. Returns false if nothing arrived within the socket's timeout.
    fn read(&mut self, stream: &mut TcpStream) -> Result<bool> {
        match stream.read(&mut self.buffer[self.filled..]) {
            Ok(0) => bail!("the server closed the connection after {} replies", self.count),
            Ok(count) => self.filled += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(error) => return Err(error.into()),
        }
        let found = self.expect.scan(&self.buffer[..self.filled])?;
        self.count += found.replies;
        self.buffer.copy_within(found.bytes..self.filled, 0);
        self.filled -= found.bytes;
        Ok(true)
    }
}

/// One connection sends 100 MB of SETs as fast as possible and reads its replies, while another
/// pings. That takes a second, so one stall of the machine can decide the p99. It is therefore
/// repeated, alternately with and without the pipeline, and medians are compared.
pub(super) fn pipeline(server: &BenchServer) -> Result<CheckResult> {
    const TOTAL_BYTES: usize = 100 << 20;
    const ROUNDS: usize = 7;
    let keys: Vec<u32> = shuffled(0..1_000_000, &mut Rng::with_seed(1));
    let requests = RequestList::set(&keys, |_| 64, None);
    ensure!(
        requests.bytes().len() >= TOTAL_BYTES,
        "the pipeline has only {} bytes",
        requests.bytes().len()
    );
    let mut pinger = LatencyProbe::connect(server.address)?;
    let (mut baseline, mut loaded, mut seconds) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        baseline.push(ping_baseline(&mut pinger)?.p99_ms());
        let started = Instant::now();
        flood(server.address, &requests, &mut pinger)?;
        seconds.push(started.elapsed().as_secs_f64());
        loaded.push(pinger.take_latencies().p99_ms());
    }
    let (baseline, loaded) = (median(baseline), median(loaded));
    Ok(CheckResult::new(
        loaded <= SLOWDOWN_MAX * baseline,
        format!(
            "{} MB in {:.2} s; medians of {ROUNDS} rounds: p99 {loaded:.3} ms, {:.1} times the \
             {baseline:.3} ms alone",
            requests.bytes().len() >> 20,
            median(seconds),
            loaded / baseline
        ),
    ))
}

/// Sends all requests and reads all replies, polling the pinger in between.
fn flood(address: SocketAddr, requests: &RequestList, pinger: &mut LatencyProbe) -> Result<()> {
    let mut stream = connect(address)?;
    stream.set_nonblocking(true)?;
    let mut replies = ReplyReader::new(&requests.expect);
    let (mut sent, mut last_progress) = (0, Instant::now());
    while replies.count < requests.len() {
        let step = &requests.bytes()[sent..requests.bytes().len().min(sent + STEP_BYTES)];
        match stream.write(step) {
            Ok(count) => sent += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
        pinger.poll()?;
        if replies.read(&mut stream)? {
            last_progress = Instant::now();
        }
        ensure!(
            last_progress.elapsed() < STALL_MAX,
            "no reply for {} s after {} of them",
            STALL_MAX.as_secs(),
            replies.count
        );
        pinger.poll()?;
    }
    Ok(())
}

/// Sends every byte in its own packet, for both RESP and inline requests.
pub(super) fn byte_wise(server: &BenchServer) -> Result<CheckResult> {
    let mut request = Vec::new();
    encode_into(&mut request, [b"SET".as_slice(), b"key", b"line\r\nbreak"]);
    encode_into(&mut request, [b"GET".as_slice(), b"key"]);
    encode_into(&mut request, [b"INCR".as_slice(), b"counter"]);
    request.extend_from_slice(b"SET other \"quoted \\x41\"\r\nGET other\r\nPING\r\n");
    let expected: &[u8] =
        b"+OK\r\n$11\r\nline\r\nbreak\r\n:1\r\n+OK\r\n$8\r\nquoted A\r\n+PONG\r\n";

    let mut stream = connect(server.address)?;
    stream.set_read_timeout(Some(STALL_MAX))?;
    let started = Instant::now();
    for byte in &request {
        stream.write_all(std::slice::from_ref(byte))?;
        std::thread::sleep(Duration::from_micros(100));
    }
    let mut reply = vec![0; expected.len()];
    stream.read_exact(&mut reply)?;
    let milliseconds = started.elapsed().as_millis();
    let details = if reply == expected {
        format!("{} bytes, all replies right, in {milliseconds} ms", request.len())
    } else {
        format!("replies differ: {}", reply.escape_ascii())
    };
    Ok(CheckResult::new(reply == expected, details))
}

/// SET and GET of the largest value that Redis allows.
pub(super) fn huge_value(server: &BenchServer) -> Result<CheckResult> {
    const BLOCK_BYTES: usize = 1 << 20;
    const BLOCKS: usize = 512;
    let mut rng = Rng::with_seed(1);
    let block: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(BLOCK_BYTES).collect();
    let mut stream = connect(server.address)?;
    stream.set_write_timeout(Some(STALL_MAX))?;
    stream.set_read_timeout(Some(STALL_MAX))?;

    let started = Instant::now();
    stream.write_all(
        format!("*3\r\n$3\r\nSET\r\n$4\r\nhuge\r\n${}\r\n", BLOCKS * BLOCK_BYTES).as_bytes(),
    )?;
    for _ in 0..BLOCKS {
        stream.write_all(&block)?;
    }
    stream.write_all(b"\r\n")?;
    expect_bytes(&mut stream, b"+OK\r\n")?;
    let set_seconds = started.elapsed().as_secs_f64();

    let started = Instant::now();
    stream.write_all(b"*2\r\n$3\r\nGET\r\n$4\r\nhuge\r\n")?;
    expect_bytes(&mut stream, format!("${}\r\n", BLOCKS * BLOCK_BYTES).as_bytes())?;
    for _ in 0..BLOCKS {
        expect_bytes(&mut stream, &block)?;
    }
    expect_bytes(&mut stream, b"\r\n")?;
    let get_seconds = started.elapsed().as_secs_f64();
    let peak = server.peak_resident_bytes()? >> 20;
    Ok(CheckResult::new(
        true,
        format!(
            "same bytes; SET {set_seconds:.2} s, GET {get_seconds:.2} s, server's memory at most {peak} MB"
        ),
    ))
}

fn expect_bytes(stream: &mut TcpStream, expected: &[u8]) -> Result<()> {
    let mut bytes = vec![0; expected.len()];
    // An error reply is shorter than a block: read its line before waiting for more.
    let first = stream.read(&mut bytes)?;
    ensure!(first > 0, "the server closed the connection");
    let preview = || bytes[..first.min(80)].escape_ascii().to_string();
    ensure!(
        bytes[..first] == expected[..first],
        "other bytes came than were expected: {}",
        preview()
    );
    stream.read_exact(&mut bytes[first..])?;
    ensure!(bytes == expected, "other bytes came than were sent");
    Ok(())
}
