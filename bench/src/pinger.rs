//! A latency probe: a client that sends periodic PINGs, and records how long each PONG takes.
//!
//! It never blocks: the code that loads the server from the same thread polls it between small
//! steps. A PONG counts as received at its kernel timestamp (`SO_TIMESTAMPNS`), so the latencies
//! are the server's and do not include those steps.

use std::fmt;
use std::io::{ErrorKind, IoSliceMut, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use eagle_resp::encode_into;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt};
use nix::sys::time::TimeSpec;

use crate::client::connect;
use crate::report::quantile;

/// The pause between a PONG and the next PING.
const PAUSE: Duration = Duration::from_micros(200);
const REPLY: &[u8] = b"+PONG\r\n";
/// Bytes that are received at once.
const RECEIVED_MAX: usize = 64;

/// The probe client.
pub(crate) struct LatencyProbe {
    stream: TcpStream,
    /// The PING and its PONG, or another request and its reply.
    request: Vec<u8>,
    reply: &'static [u8],
    /// When the outstanding PING was sent.
    sent: Option<SystemTime>,
    /// When the next PING is due.
    due: Instant,
    /// The part of the PONG received so far.
    received: Vec<u8>,
    milliseconds: Vec<f64>,
}

impl LatencyProbe {
    /// Connects a pinger to a server.
    pub(crate) fn connect(address: SocketAddr) -> Result<Self> {
        Self::with_request(address, &["PING"], REPLY)
    }

    /// A pinger that sends another request, which always has this reply.
    pub(crate) fn with_request(
        address: SocketAddr,
        args: &[&str],
        reply: &'static [u8],
    ) -> Result<Self> {
        let mut request = Vec::new();
        encode_into(&mut request, args.iter().map(|word| word.as_bytes()));
        let stream = connect(address)?;
        stream.set_nonblocking(true)?;
        setsockopt(&stream, sockopt::ReceiveTimestampns, &true)?;
        Ok(Self {
            stream,
            request,
            reply,
            sent: None,
            due: Instant::now(),
            received: Vec::new(),
            milliseconds: Vec::new(),
        })
    }

    /// Sends a PING if one is due, or reads a PONG if one has arrived.
    pub(crate) fn poll(&mut self) -> Result<()> {
        let Some(sent) = self.sent else {
            if Instant::now() >= self.due {
                self.sent = Some(SystemTime::now());
                self.stream.write_all(&self.request)?;
            }
            return Ok(());
        };
        let Some(arrived) = self.receive()? else { return Ok(()) };
        if self.received.len() >= self.reply.len() {
            ensure!(
                self.received == self.reply,
                "a PING got {}",
                String::from_utf8_lossy(&self.received)
            );
            self.received.clear();
            self.milliseconds.push(milliseconds(sent, arrived));
            self.sent = None;
            self.due = Instant::now() + PAUSE;
        }
        Ok(())
    }

    /// Reads the available part of a PONG, and returns its kernel timestamp.
    fn receive(&mut self) -> Result<Option<SystemTime>> {
        let mut bytes = [0; RECEIVED_MAX];
        let mut space = nix::cmsg_space!(TimeSpec);
        let mut into = [IoSliceMut::new(&mut bytes)];
        let got = match recvmsg::<()>(
            self.stream.as_raw_fd(),
            &mut into,
            Some(&mut space),
            MsgFlags::empty(),
        ) {
            Ok(got) => got,
            Err(error) if std::io::Error::from(error).kind() == ErrorKind::WouldBlock => {
                return Ok(None);
            }
            Err(error) => return Err(error.into()),
        };
        ensure!(got.bytes > 0, "the server closed the pinger's connection");
        let stamp = got.cmsgs()?.find_map(|message| match message {
            ControlMessageOwned::ScmTimestampns(time) => {
                Some(SystemTime::UNIX_EPOCH + Duration::from(time))
            }
            _ => None,
        });
        let count = got.bytes;
        self.received.extend_from_slice(&bytes[..count]);
        // The kernel starts timestamping shortly after the option is set, not at once.
        Ok(Some(stamp.unwrap_or_else(SystemTime::now)))
    }

    /// Takes the latencies so far. An outstanding PING counts with the time that it has waited.
    pub(crate) fn take_latencies(&mut self) -> PingLatencies {
        let mut sorted = std::mem::take(&mut self.milliseconds);
        sorted.extend(self.sent.map(|sent| milliseconds(sent, SystemTime::now())));
        sorted.sort_by(f64::total_cmp);
        PingLatencies { sorted }
    }
}

/// The milliseconds between two times, or 0 if the clock was set back.
fn milliseconds(from: SystemTime, to: SystemTime) -> f64 {
    to.duration_since(from).unwrap_or_default().as_secs_f64() * 1e3
}

/// PING latencies in milliseconds.
pub(crate) struct PingLatencies {
    sorted: Vec<f64>,
}

impl PingLatencies {
    /// The 99th percentile, or infinity without samples.
    pub(crate) fn p99_ms(&self) -> f64 {
        self.quantile_ms(0.99)
    }

    /// The latency at this quantile, or infinity without samples.
    pub(crate) fn quantile_ms(&self, fraction: f64) -> f64 {
        if self.sorted.is_empty() { f64::INFINITY } else { quantile(&self.sorted, fraction) }
    }

    /// The maximum latency, or infinity without samples.
    pub(crate) fn longest_ms(&self) -> f64 {
        self.sorted.last().copied().unwrap_or(f64::INFINITY)
    }

    /// The number of samples.
    pub(crate) fn len(&self) -> usize {
        self.sorted.len()
    }
}

impl fmt::Display for PingLatencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(longest) = self.sorted.last() else {
            return f.write_str("no ping");
        };
        let p50 = quantile(&self.sorted, 0.5);
        write!(
            f,
            "{} pings: p50 {p50:.3} ms, p99 {:.3} ms, longest {longest:.1} ms",
            self.sorted.len(),
            self.p99_ms()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::net::TcpListener;

    #[test]
    fn a_delayed_pong_shows_in_the_delays() {
        // A server that takes 5 ms per PONG is measured as such, and taking the samples clears
        // them.
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            let mut request = [0; b"*1\r\n$4\r\nPING\r\n".len()];
            while stream.read_exact(&mut request).is_ok() {
                std::thread::sleep(Duration::from_millis(5));
                stream.write_all(REPLY).unwrap();
            }
        });
        let mut pinger = LatencyProbe::connect(address).unwrap();
        while pinger.milliseconds.len() < 3 {
            pinger.poll().unwrap();
        }
        let latencies = pinger.take_latencies();
        assert!(latencies.sorted[0] >= 5.0, "{latencies}");
        assert!(pinger.milliseconds.is_empty());
    }
}
