//! A blocking connection for operators and audits. Servers come and go, so each call may fail.

use std::{
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{cluster::text, raw_client::RawClient, wait::TIMEOUT};

use crate::{
    RuleResult,
    operation::{CellOperation, CommandWords, encode_all, words},
    statistics,
};

/// The password of all users. A user without one accepts it too.
pub(crate) const PASSWORD: &str = "swarm-password";

pub(crate) fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Polls until `probe` gives a value. It may fail at once, or say what it is waiting for.
pub(crate) fn wait_for<T>(
    mut probe: impl FnMut() -> RuleResult<Result<T, String>>,
) -> RuleResult<T> {
    let start = Instant::now();
    loop {
        match probe()? {
            Ok(value) => return Ok(value),
            Err(state) if start.elapsed() > TIMEOUT => return Err(state),
            Err(_) => thread::sleep(Duration::from_millis(3) + start.elapsed() / 10),
        }
    }
}

/// Measures a time that the server has promised, while the test polls it. A slow poll shows that
/// the machine is busy, so it counts only in part.
pub(crate) struct PollTimer {
    last_poll: Instant,
    counted: Duration,
}

impl PollTimer {
    const POLL_MAX: Duration = Duration::from_millis(500);

    pub(crate) fn start() -> Self {
        Self { last_poll: Instant::now(), counted: Duration::ZERO }
    }

    /// The time that has counted so far.
    pub(crate) fn poll(&mut self) -> Duration {
        let before = std::mem::replace(&mut self.last_poll, Instant::now());
        self.counted += (self.last_poll - before).min(Self::POLL_MAX);
        self.counted
    }
}

pub(crate) struct NodeConnection {
    client: RawClient,
    /// The push messages that have arrived between replies.
    pub pushes: Vec<RespValue>,
}

impl NodeConnection {
    pub(crate) fn open(port: u16, protocol: u8) -> Option<Self> {
        let client = RawClient::try_connect(loopback(port)).ok()?;
        let mut connection = Self { client, pushes: Vec::new() };
        let reply = connection.call(&format!("HELLO {protocol} AUTH default {PASSWORD}"))?;
        (!matches!(reply, RespValue::Error(_))).then_some(connection)
    }

    pub(crate) fn set_timeout(&self, timeout: Duration) {
        self.client.stream().set_read_timeout(Some(timeout)).expect("a timeout above zero");
    }

    /// Sends a command whose words are separated by spaces.
    pub(crate) fn call(&mut self, line: &str) -> Option<RespValue> {
        self.call_words(words(line))
    }

    pub(crate) fn call_words(&mut self, args: CommandWords) -> Option<RespValue> {
        let requests = [args];
        let reply = self.exchange(&encode_all(&requests), 1)?.pop()?;
        statistics::count_success(&requests[0], &reply);
        Some(reply)
    }

    /// Returns the result of an operation.
    pub(crate) fn run(&mut self, operation: &CellOperation) -> Option<RespValue> {
        let requests = operation.requests();
        Some(operation.result(self.exchange(&encode_all(&requests), requests.len())?))
    }

    /// Sends requests, and reads so many replies.
    pub(crate) fn exchange(&mut self, bytes: &[u8], count: usize) -> Option<Vec<RespValue>> {
        self.client.write(bytes).ok()?;
        let mut replies = Vec::new();
        while replies.len() < count {
            match self.read()? {
                push @ RespValue::Push(_) => self.pushes.push(push),
                reply => replies.push(reply),
            }
        }
        Some(replies)
    }

    /// The next reply or push message.
    pub(crate) fn read(&mut self) -> Option<RespValue> {
        self.client.reply().ok()
    }

    /// A field of a section of `INFO`. The connection must use RESP2.
    pub(crate) fn info(&mut self, section: &str, field: &str) -> Option<String> {
        let info = text(&self.call(&format!("INFO {section}"))?);
        info.lines().find_map(|line| Some(line.strip_prefix(field)?.strip_prefix(':')?.to_owned()))
    }
}
