//! The checks with stalled clients that hold their connections: their memory cost, and their effect
//! on other clients.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::CheckResult;
use super::checks::{SLOWDOWN_MAX, format_slowdown, is_connection_closed, ping_baseline};
use crate::client::connect;
use crate::pinger::LatencyProbe;
use crate::server::BenchServer;

/// How long the other clients' latency is measured.
const DURATION: Duration = Duration::from_secs(4);

/// Each client starts a request with many arguments, and they take turns sending one more byte,
/// about 500 per second in total.
pub(super) fn slowloris(server: &BenchServer) -> Result<CheckResult> {
    const CLIENTS: usize = 2000;
    const BYTES_MAX: u64 = 4096;
    let mut pinger = LatencyProbe::connect(server.address)?;
    let baseline = ping_baseline(&mut pinger)?;
    let before = server.resident_bytes()?;
    let mut clients = Vec::with_capacity(CLIENTS);
    for _ in 0..CLIENTS {
        let mut stream = connect(server.address)?;
        stream.write_all(b"*1000\r\n$3\r\nSET\r\n$100000\r\n")?;
        clients.push(stream);
        pinger.poll()?;
    }
    pinger.take_latencies();
    let (mut turn, mut due, started) = (0, Instant::now(), Instant::now());
    while started.elapsed() < DURATION {
        if Instant::now() >= due {
            clients[turn % CLIENTS].write_all(b"x")?;
            turn += 1;
            due += Duration::from_millis(2);
        }
        pinger.poll()?;
    }
    let loaded = pinger.take_latencies();
    let per_client = server.resident_bytes()?.saturating_sub(before) / CLIENTS as u64;
    Ok(CheckResult::new(
        per_client <= BYTES_MAX && loaded.p99_ms() <= SLOWDOWN_MAX * baseline.p99_ms(),
        format!("{per_client} bytes a client; {loaded} ({})", format_slowdown(&loaded, &baseline)),
    ))
}

/// Clients declare what is allowed (a million arguments, a 512 MB argument, an unterminated line)
/// and what is not, the latter from 2000 new connections per second.
pub(super) fn declared(server: &BenchServer) -> Result<CheckResult> {
    const CLIENTS: usize = 1000;
    const BYTES_MAX: u64 = 8192;
    let endless = [b'x'; 60 << 10];
    let prefixes: [&[u8]; 3] =
        [b"*1048576\r\n$3\r\nDEL\r\n", b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$536870912\r\n", b"*2\r\n"];
    let invalid: [&[u8]; 4] = [
        b"*2147483648\r\n",
        b"*1\r\n$536870913\r\n",
        b"*1\r\n$-5\r\n",
        b"*99999999999999999999\r\n",
    ];
    let mut pinger = LatencyProbe::connect(server.address)?;
    let baseline = ping_baseline(&mut pinger)?;
    let before = server.resident_bytes()?;
    let mut waiting = Vec::new();
    for number in 0..CLIENTS {
        let mut stream = connect(server.address)?;
        stream.write_all(prefixes[number % prefixes.len()])?;
        waiting.push(stream);
        pinger.poll()?;
    }
    pinger.take_latencies();
    let (mut closed, mut tried, mut due, started) = (0, 0, Instant::now(), Instant::now());
    while started.elapsed() < DURATION {
        pinger.poll()?;
        if Instant::now() < due {
            continue;
        }
        due += Duration::from_micros(500);
        let mut stream = connect(server.address)?;
        // The server may close it before everything is sent.
        let _ = stream.write_all(invalid[tried % invalid.len()]);
        if tried % invalid.len() == 3 {
            let _ = stream.write_all(&endless);
        }
        closed += usize::from(is_closed(&mut stream, &mut pinger)?);
        tried += 1;
    }
    let loaded = pinger.take_latencies();
    let per_client = server.resident_bytes()?.saturating_sub(before) / CLIENTS as u64;
    Ok(CheckResult::new(
        per_client <= BYTES_MAX
            && closed == tried
            && loaded.p99_ms() <= SLOWDOWN_MAX * baseline.p99_ms(),
        format!(
            "{per_client} bytes for what was declared; {closed} of {tried} with what may not be were \
             closed; {loaded} ({})",
            format_slowdown(&loaded, &baseline)
        ),
    ))
}

/// Whether the server closes the connection after its error reply.
fn is_closed(stream: &mut TcpStream, pinger: &mut LatencyProbe) -> Result<bool> {
    const TIMEOUT: Duration = Duration::from_secs(2);
    stream.set_nonblocking(true)?;
    let (started, mut bytes) = (Instant::now(), [0; 256]);
    while started.elapsed() < TIMEOUT {
        match stream.read(&mut bytes) {
            Ok(0) => return Ok(true),
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) if is_connection_closed(&error) => return Ok(true),
            Err(error) => return Err(error.into()),
        }
        pinger.poll()?;
    }
    Ok(false)
}
