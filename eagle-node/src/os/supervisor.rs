//! Notifications to the service manager that started the node: systemd or Upstart. The main thread
//! reports readiness, progress, shutdown, and that all cores are alive.
//!
//! ```text
//!   start ── STATUS=Loading: 12.5 % of 4096 MB ── READY=1 ── WATCHDOG=1, ... ── STOPPING=1 ── exit
//!                                                            only if each core has ticked since
//! ```
//!
//! Invariants:
//! - `READY=1` is sent when all pools are loaded, as in Redis, so units ordered after this one find
//!   the data. A loading node already replies with `-LOADING`, and its `STATUS=` shows the
//!   progress.
//! - A core that is stuck in one turn stops the pings ([`crate::shared::heartbeat`]), and systemd
//!   restarts the node after `WatchdogSec`.
//! - The watchdog does not run before `READY=1`. So a node that has restarted itself turns it off
//!   until it is ready again.
//! - `RELOADING=1` is never sent, because nothing is reloaded as a whole: `CONFIG SET` changes one
//!   value at a time.
//! - `READY=1` and `STOPPING=1` are resent until they arrive, because systemd's queue may be full
//!   or its socket recreated. Other lines may be lost, since the next one supersedes them.
//! - A supervisor that does not listen causes a log line, never an outage.
//!
//! From: `sd_notify(3)`, `sd_watchdog_enabled(3)`. The protocol is a single datagram of lines,
//! which the standard library can send, so no crate is needed.
//!
//! A *core* is a thread that serves one shard. It *ticks* at least once a second, and a
//! *turn* is one iteration of its event loop. A *pool* is a shard's log file.

use std::{
    collections::VecDeque,
    io,
    os::{
        linux::net::SocketAddrExt,
        unix::net::{SocketAddr, UnixDatagram},
    },
    time::{Duration, Instant},
};

use crate::{config::SupervisorMode, shared::heartbeat::CoreHeartbeats};

/// The number of pings per watchdog timeout, so that a late one does no harm.
const PINGS_PER_TIMEOUT: u32 = 3;
/// How much longer than `shutdown-timeout` a shutdown may take, to write the last changes and save
/// the shards' indexes.
const SHUTDOWN_MARGIN: Duration = Duration::from_secs(90);

/// The service manager, and the channel to it.
#[derive(Debug, Default)]
pub(crate) struct ServiceNotifier {
    kind: Option<ServiceManager>,
    socket: Option<(UnixDatagram, SocketAddr)>,
    ping_timer: Option<PingTimer>,
    /// Messages that must arrive and have not been sent yet, in order.
    unsent: VecDeque<String>,
    /// This process has reported readiness before it restarted itself.
    was_ready: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServiceManager {
    Systemd,
    Upstart,
}

/// Decides when to ping the watchdog.
#[derive(Debug)]
struct PingTimer {
    timeout: Duration,
    interval: Duration,
    next: Instant,
    last_counts: Vec<u64>,
    /// The node is shutting down: cores exit one by one, and shutdown has its own timeout.
    is_stopping: bool,
}

impl PingTimer {
    fn new(timeout: Duration, now: Instant) -> Self {
        let interval = timeout / PINGS_PER_TIMEOUT;
        Self { timeout, interval, next: now, last_counts: Vec::new(), is_stopping: false }
    }

    /// Whether it is time to ping and all cores are alive. `counts` are those of the
    /// [`CoreHeartbeats`].
    fn is_due(&mut self, counts: Vec<u64>, now: Instant) -> bool {
        if now < self.next {
            return false;
        }
        let are_alive = self.last_counts.len() != counts.len()
            || counts.iter().zip(&self.last_counts).all(|(new, old)| new != old);
        if !are_alive && !self.is_stopping {
            return false;
        }
        self.last_counts = counts;
        self.next = now + self.interval;
        true
    }
}

impl ServiceNotifier {
    /// Detects the configured supervisor from the environment. If there is none, this is logged as
    /// in Redis, and no notifications are sent.
    pub(crate) fn detect(mode: SupervisorMode) -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let (notify, upstart) = (variable("NOTIFY_SOCKET"), variable("UPSTART_JOB"));
        match (mode, notify, upstart) {
            (SupervisorMode::Auto | SupervisorMode::Systemd, Some(path), _) => {
                let timeout = watchdog_timeout(
                    variable("WATCHDOG_USEC").as_deref(),
                    variable("WATCHDOG_PID").as_deref(),
                );
                Self::systemd(&path, timeout)
            }
            (SupervisorMode::Auto | SupervisorMode::Upstart, _, Some(_)) => {
                tracing::info!("Readiness is reported to Upstart with SIGSTOP");
                Self { kind: Some(ServiceManager::Upstart), ..Self::default() }
            }
            (SupervisorMode::Systemd, None, _) => {
                tracing::warn!("systemd is not notified: NOTIFY_SOCKET is not set");
                Self::default()
            }
            (SupervisorMode::Upstart, _, None) => {
                tracing::warn!("Upstart is not notified: UPSTART_JOB is not set");
                Self::default()
            }
            _ => Self::default(),
        }
    }

    fn systemd(path: &str, timeout: Option<Duration>) -> Self {
        match address(path).and_then(|address| Ok((socket()?, address))) {
            Ok(socket) => {
                tracing::info!(
                    "Readiness is reported to systemd. TimeoutStartSec must allow for loading the \
                     data, and TimeoutStopSec for saving it."
                );
                let ping_timer = timeout.map(|timeout| PingTimer::new(timeout, Instant::now()));
                Self {
                    kind: Some(ServiceManager::Systemd),
                    socket: Some(socket),
                    ping_timer,
                    ..Self::default()
                }
            }
            Err(error) => {
                tracing::warn!("systemd can't be notified at NOTIFY_SOCKET '{path}': {error}");
                Self::default()
            }
        }
    }

    /// Tells a supervisor that considers the node ready that it is starting again.
    pub(crate) fn notify_restarted(&mut self) {
        self.was_ready = true;
        if self.ping_timer.is_some() {
            self.send_reliably("WATCHDOG_USEC=0".to_owned());
        }
        self.notify_status("Restarting");
    }

    /// Its name, for `INFO`.
    pub(crate) fn name(&self) -> &'static str {
        match self.kind {
            Some(ServiceManager::Systemd) => "systemd",
            Some(ServiceManager::Upstart) => "upstart",
            None => "no",
        }
    }

    /// How long the main thread may block and still ping in time.
    pub(crate) fn ping_interval(&self) -> Duration {
        self.ping_timer.as_ref().map_or(Duration::MAX, |ping_timer| ping_timer.interval)
    }

    /// Reports that the node is ready.
    pub(crate) fn notify_ready(&mut self) {
        match self.kind {
            Some(ServiceManager::Systemd) => {
                if let Some(timer) = self.ping_timer.as_ref().filter(|_| self.was_ready) {
                    self.send_reliably(format!("WATCHDOG_USEC={}", timer.timeout.as_micros()));
                }
                self.send_reliably("READY=1\nSTATUS=Ready to accept connections".to_owned());
            }
            // Upstart continues a process only once.
            Some(ServiceManager::Upstart) if !self.was_ready => {
                // SAFETY: this only signals this process. Upstart waits for that (`expect stop`),
                // and then continues it.
                let raised = unsafe { libc::raise(libc::SIGSTOP) };
                assert_eq!(raised, 0, "a valid signal");
            }
            _ => {}
        }
    }

    /// Reports progress, for `systemctl status`.
    pub(crate) fn notify_status(&self, text: &str) {
        if self.socket.is_some() {
            self.send(&format!("STATUS={text}"));
        }
    }

    /// Reports that the node is stopping, within `timeout` plus the time for the last writes.
    pub(crate) fn notify_stopping(&mut self, timeout: Duration) {
        if let Some(ping_timer) = &mut self.ping_timer {
            ping_timer.is_stopping = true;
        }
        let timeout_us = (timeout + SHUTDOWN_MARGIN).as_micros();
        self.send_reliably(format!("STOPPING=1\nSTATUS=Ending\nEXTEND_TIMEOUT_USEC={timeout_us}"));
    }

    /// Reports that the shutdown was aborted.
    pub(crate) fn notify_resumed(&mut self) {
        if let Some(ping_timer) = &mut self.ping_timer {
            ping_timer.is_stopping = false;
        }
        self.send_reliably("READY=1\nSTATUS=Ready to accept connections".to_owned());
    }

    /// Pings if it is time and all cores are alive. Resends undelivered messages.
    pub(crate) fn ping(&mut self, heartbeat: &CoreHeartbeats) {
        self.send_unsent();
        if let Some(ping_timer) = &mut self.ping_timer
            && ping_timer.is_due(heartbeat.counts(), Instant::now())
        {
            self.send("WATCHDOG=1");
        }
    }

    /// Sends a message now, or else with one of the next pings, which are attempted at least once a
    /// second.
    fn send_reliably(&mut self, lines: String) {
        self.unsent.push_back(lines);
        self.send_unsent();
        if !self.unsent.is_empty() {
            tracing::warn!(
                "systemd does not listen at NOTIFY_SOCKET. The server tries again every second"
            );
        }
    }

    fn send_unsent(&mut self) {
        while let Some(lines) = self.unsent.front()
            && self.send(lines)
        {
            self.unsent.pop_front();
        }
    }

    /// Sends a message. Returns true if it was delivered, or if there is no supervisor.
    fn send(&self, lines: &str) -> bool {
        let Some((socket, address)) = &self.socket else { return true };
        let sent = socket.send_to_addr(lines.as_bytes(), address);
        if let Err(error) = &sent {
            tracing::debug!("systemd was not sent '{}': {error}", lines.replace('\n', ", "));
        }
        sent.is_ok()
    }
}

/// Parses a path or, after `@`, a name in the abstract namespace.
fn address(path: &str) -> io::Result<SocketAddr> {
    match path.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(path),
    }
}

/// An unconnected, non-blocking socket, which reaches whatever listens at an address at the time.
fn socket() -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// systemd's watchdog timeout, if it applies to this process.
fn watchdog_timeout(usec: Option<&str>, pid: Option<&str>) -> Option<Duration> {
    let is_for_us = pid.is_none_or(|pid| pid.parse() == Ok(std::process::id()));
    let timeout = usec?.parse().ok().filter(|usec| *usec > 0).map(Duration::from_micros)?;
    is_for_us.then_some(timeout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stuck_core_stops_the_pings_until_it_resumes() {
        // Three cores, with a ping every second: the first at once, none early, and none while the
        // last core is stuck, except during shutdown.
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut ping_timer = PingTimer::new(Duration::from_secs(3), start);
        assert!(ping_timer.is_due(vec![0, 0, 0], at(0)));
        assert!(!ping_timer.is_due(vec![9, 9, 9], at(999)));
        assert!(ping_timer.is_due(vec![10, 10, 10], at(1000)));
        assert!(!ping_timer.is_due(vec![20, 20, 10], at(2000)));
        assert!(!ping_timer.is_due(vec![30, 30, 10], at(3000)));
        assert!(ping_timer.is_due(vec![31, 31, 11], at(3100)), "it goes on");
        assert!(!ping_timer.is_due(vec![40, 40, 11], at(4200)));
        ping_timer.is_stopping = true;
        assert!(
            ping_timer.is_due(vec![40, 40, 11], at(4200)),
            "a core that has ended ticks no more"
        );
    }

    #[test]
    fn the_watchdog_only_applies_to_its_process() {
        // It applies to the process that systemd started, not to one that inherited its variables.
        // 0 and invalid values mean none.
        let own = std::process::id().to_string();
        assert_eq!(watchdog_timeout(Some("3000000"), Some(&own)), Some(Duration::from_secs(3)));
        assert_eq!(watchdog_timeout(Some("3000000"), None), Some(Duration::from_secs(3)));
        assert_eq!(watchdog_timeout(Some("3000000"), Some("1")), None);
        assert_eq!(
            [Some("0"), Some("x"), None].map(|usec| watchdog_timeout(usec, None)),
            [None; 3]
        );
    }

    #[test]
    fn notifications_are_datagrams_of_lines() {
        // At a path and in the abstract namespace. If nothing listens, the node continues without.
        let dir = std::env::temp_dir().join(format!("eagle-supervisor-{}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let path = dir.join("notify");
        let name = format!("eagle-supervisor-{}", std::process::id());
        let abstract_name = SocketAddr::from_abstract_name(&name).unwrap();
        let sockets = [
            (path.display().to_string(), UnixDatagram::bind(&path).unwrap()),
            (format!("@{name}"), UnixDatagram::bind_addr(&abstract_name).unwrap()),
        ];
        for (path, socket) in sockets {
            let mut supervisor = ServiceNotifier::systemd(&path, Some(Duration::from_secs(3)));
            assert_eq!(supervisor.name(), "systemd");
            let received = || {
                let mut bytes = [0; 200];
                let len = socket.recv(&mut bytes).unwrap();
                String::from_utf8(bytes[..len].to_vec()).unwrap()
            };
            supervisor.notify_status("Loading");
            assert_eq!(received(), "STATUS=Loading");
            supervisor.notify_ready();
            assert_eq!(received(), "READY=1\nSTATUS=Ready to accept connections");
            supervisor.ping(&CoreHeartbeats::new(1));
            assert_eq!(received(), "WATCHDOG=1");
            supervisor.notify_stopping(Duration::from_secs(10));
            assert_eq!(received(), "STOPPING=1\nSTATUS=Ending\nEXTEND_TIMEOUT_USEC=100000000");
        }
        let mut gone = ServiceNotifier::systemd(&dir.join("nobody").display().to_string(), None);
        gone.notify_ready();
        assert_eq!(gone.unsent.len(), 1, "it is told when somebody listens");
        std::fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn readiness_arrives_although_the_queue_was_full() {
        // A busy systemd reads nothing for a while. It then gets READY once, followed by STOPPING.
        let dir =
            std::env::temp_dir().join(format!("eagle-busy-supervisor-{}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let path = dir.join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        systemd.set_nonblocking(true).unwrap();
        let mut supervisor = ServiceNotifier::systemd(path.to_str().unwrap(), None);
        while supervisor.send("STATUS=Loading") {}
        supervisor.notify_ready();
        supervisor.notify_stopping(Duration::from_secs(10));
        let mut received = Vec::new();
        let mut bytes = [0; 200];
        while !supervisor.unsent.is_empty() {
            let len = systemd.recv(&mut bytes).unwrap();
            received.push(bytes[..len].to_vec());
            supervisor.ping(&CoreHeartbeats::new(1));
        }
        while let Ok(len) = systemd.recv(&mut bytes) {
            received.push(bytes[..len].to_vec());
        }
        let received: Vec<_> =
            received.iter().filter(|received| !received.starts_with(b"STATUS=Loading")).collect();
        assert!(
            received.len() == 2
                && received[0].starts_with(b"READY=1")
                && received[1].starts_with(b"STOPPING=1"),
            "{received:?}"
        );
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
