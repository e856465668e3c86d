//! The replica's link to its primary: connects, syncs, applies the command stream, and reconnects.
//!
//! ```text
//!   PING, AUTH, REPLCONF ─▶ PSYNC id offset ─┬─ +FULLRESYNC ─▶ full sync ─┬─▶ commands ─▶ reconnect
//!                                            └─ +CONTINUE ────────────────┘
//! ```
//!
//! A full sync costs the primary a snapshot, so the link backs off exponentially after a failed
//! full sync, and after a command that could not be applied.

use std::{
    io::{Read, Write},
    os::fd::AsRawFd,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use socket2::Socket;

use super::{
    apply::{Fault, PrimaryStream},
    failover::{self, Promotion},
    full_sync,
    relay::{Place, Relay, Relayed, ask},
    spool::Spool,
};
use crate::{
    client::{
        Doors, Secure,
        connection::{Broken, InfoReply, LOOK, Wire, is_silence},
        request_parser::Requests,
        sharded_loader::Feed,
    },
    config::{Config, PoolMode},
    import::files::unix_ms,
    shared::{Shared, replication::primary_link::PrimaryConnection},
};
use eagle_resp::encode;

/// The delay before reconnecting, and the interval between acknowledgements.
const BEAT: Duration = Duration::from_secs(1);

/// A cluster replica's initial delay before reconnecting: its new primary needs a moment to learn
/// of its promotion. The delay then doubles, up to [`LOOK`].
const AGAIN: Duration = Duration::from_millis(5);

/// The first and the longest back-off.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// The longest back-off in a cluster, whose failover depends on the replica.
const MEMBER_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long a link must work before the back-off is reset.
const STABLE_AFTER: Duration = Duration::from_secs(300);

/// A spool up to this size is applied without starting another one.
const NEAR: u64 = 1 << 20;

/// The version that the node reports, since it reads everything that Valkey 9.0 writes. Valkey only
/// sends expiring hash fields to replicas that report 9 or later.
const VERSION: &[u8] = b"9.0.0";

/// The socket of a link while it is open.
pub(super) type OpenSocket = Arc<Mutex<Option<Socket>>>;

/// A failure after which the link backs off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncFailure {
    /// A full sync has started and has not caught up with the stream.
    FullSync,
    /// A command of the stream could not be applied.
    Divergence,
}

/// The link to the primary.
pub(super) struct PrimaryLink {
    pub(super) of: String,
    pub(super) doors: Arc<Doors>,
    pub(super) shared: Arc<Shared>,
    secure: Secure,
    stops: Arc<AtomicBool>,
    relay: Relay,
    /// Lets another thread end the link at once.
    pub(super) open: OpenSocket,
    /// The replication stream that the local data belongs to. `None` if a full sync is needed.
    stream: Option<PrimaryStream>,
    promotion: Promotion,
    /// The kind of failure that the end of the current connection would count as.
    failure: Option<SyncFailure>,
    /// The next back-off.
    backoff: Duration,
}

impl PrimaryLink {
    pub(super) fn new(
        of: String,
        doors: Arc<Doors>,
        shared: Arc<Shared>,
        secure: Secure,
        stops: Arc<AtomicBool>,
        relay: Relay,
    ) -> Self {
        let open = OpenSocket::default();
        let is_failover = shared.following.failover.is_active();
        let promotion = if is_failover { Promotion::Pending } else { Promotion::NotNeeded };
        let (stream, failure, backoff) = (None, None, BACKOFF_MIN);
        Self { of, doors, shared, secure, stops, relay, open, stream, promotion, failure, backoff }
    }

    /// Whether the primary is that of this node's cluster group, and so waits for acknowledgements.
    fn is_member(&self) -> bool {
        self.shared.cluster.view().is_some()
    }

    fn is_over(&self) -> bool {
        self.stops.load(Ordering::Acquire) || self.doors.are_shut()
    }

    pub(super) fn run(&mut self) {
        let (mut said, mut again) = (String::new(), AGAIN);
        while self.shared.loading.is_on() && !self.is_over() {
            thread::sleep(LOOK);
        }
        if !self.is_over()
            && let Err(why) = self.find_place()
        {
            tracing::warn!("A full sync from {} is needed: {why}", self.of);
        }
        while !self.is_over() {
            let why = self.hold().err().unwrap_or(Broken::Stopped).into_reason();
            self.set_open(None);
            self.shared.following.set_connection(None);
            if self.promotion == Promotion::Pending {
                failover::fail(&self.shared.following.failover, &why);
                break;
            }
            if self.is_over() {
                break;
            }
            again = if self.shared.following.is_up() { AGAIN } else { (2 * again).min(LOOK) };
            self.shared.following.goes_down(&why, unix_ms());
            if let Some(failure) = self.failure.take() {
                self.back_off(failure, &why);
                continue;
            }
            if said != why {
                tracing::warn!(
                    "No link to {}: {why}. The server tries again every second",
                    self.of
                );
                said = why;
            }
            self.sleep(if self.is_member() { again } else { BEAT });
        }
        if let Some(Err(why)) = self.stream.as_mut().map(PrimaryStream::settle) {
            if !self.doors.are_shut() {
                tracing::error!("A change of {} could not be applied: {why}", self.of);
            }
            self.forget();
        }
        self.shared.following.set_primary_id(None);
        self.shared.following.goes_down("", unix_ms());
    }

    /// Counts a failure, and waits before the next full sync.
    fn back_off(&mut self, failure: SyncFailure, why: &str) {
        let (following, pause) = (&self.shared.following, self.backoff);
        let what = match failure {
            SyncFailure::FullSync => {
                following.count_failed_full_sync();
                "The full sync failed"
            }
            SyncFailure::Divergence => {
                following.count_divergence();
                "The data here has diverged"
            }
        };
        let (of, seconds) = (&self.of, pause.as_secs());
        tracing::error!("{what} from {of}: {why}. The server syncs again in {seconds} s");
        following.back_off_until(unix_ms() + 1000 * seconds);
        self.sleep(pause);
        following.back_off_until(0);
        let max = if self.is_member() { MEMBER_BACKOFF_MAX } else { BACKOFF_MAX };
        self.backoff = (2 * pause).min(max);
    }

    /// Sleeps, unless the link is stopped.
    fn sleep(&self, pause: Duration) {
        let until = Instant::now() + pause;
        while Instant::now() < until && !self.is_over() {
            thread::park_timeout(LOOK.min(pause));
        }
    }

    /// Determines the replication ID and offset of the local data, after client writes from before
    /// the demotion have finished.
    fn find_place(&mut self) -> Result<(), String> {
        let mut feed = Feed::open(&self.doors, false)?;
        feed.meet()?;
        feed.pass_all()?;
        if let Some(Some(place)) = ask(&self.relay, Relayed::Follow) {
            self.stream = Some(self.begin(place, 0)?);
            self.shared.following.keep_data();
        }
        Ok(())
    }

    /// Opens the stream at the local data's position. Everything before `synced` is synced to disk.
    fn begin(&self, place: Place, synced: u64) -> Result<PrimaryStream, String> {
        let config = self.shared.config().1;
        let synced = (config.pool != PoolMode::None).then_some(synced);
        let terms = (config.import.skips_unknown, synced);
        let mut stream = PrimaryStream::begin(place, &self.doors, terms, self.relay.clone())?;
        stream.settles = self.is_member();
        Ok(stream)
    }

    /// Detaches the local data from the stream. Errors of in-flight commands no longer matter.
    pub(super) fn forget(&mut self) {
        if let Some(mut stream) = self.stream.take() {
            let _ = stream.settle();
        }
        self.shared.following.set_primary_id(None);
        (self.relay)(Relayed::Forget);
    }

    /// The stream cannot be applied here. Only a full sync can repair the data.
    fn diverge(&mut self, why: String) -> Broken {
        self.forget();
        self.failure = Some(SyncFailure::Divergence);
        Broken::ForGood(why)
    }

    fn set_open(&self, socket: Option<Socket>) {
        *self.open.lock().unwrap_or_else(PoisonError::into_inner) = socket;
    }

    /// Connects, syncs and applies commands until the link breaks.
    fn hold(&mut self) -> Result<(), Broken> {
        let config = self.shared.config().1;
        let mut wire = Wire::connect(&self.of, &config, self.secure, self.stops.clone())?;
        self.set_open(Some(wire.stream.try_clone()?));
        self.introduce(&mut wire, &config)?;
        let created_unix_ms = unix_ms();
        let (reply, at) = self.request_sync(&mut wire)?;
        let (mut told, mut requests) = (reply.split(' '), Requests::default());
        match (told.next(), told.next(), told.next(), &mut self.stream) {
            (Some("+CONTINUE"), id, _, Some(stream)) => {
                stream.go_on(at, id);
                tracing::info!("Replication from {} continues where it was", self.of);
                self.report_link(&wire, created_unix_ms, false);
            }
            (Some("+FULLRESYNC"), Some(id), Some(offset), _) => {
                let offset =
                    offset.parse().map_err(|_| Broken::Again(format!("it says '{reply}'")))?;
                self.failure = Some(SyncFailure::FullSync);
                let spool = full_sync::copy(self, &mut wire, offset)?;
                // The snapshot is synced to disk.
                let place = Place { id: id.into(), changed: offset, end: offset, db: 0 };
                let mut stream = self.begin(place, offset).map_err(Broken::Again)?;
                stream.go_on(offset, None);
                self.stream = Some(stream);
                self.report_link(&wire, created_unix_ms, true);
                self.catch_up(&wire, spool, &mut requests)?;
                self.failure = None;
            }
            _ => return Err(Broken::Again(format!("it says '{reply}' to PSYNC"))),
        }
        let begun = Instant::now();
        let ended = self.listen(&wire, &mut requests);
        if begun.elapsed() >= STABLE_AFTER {
            self.backoff = BACKOFF_MIN;
        }
        ended
    }

    /// Sends `PSYNC`. Returns the reply, and the offset at which a partial resync continues.
    fn request_sync(&mut self, wire: &mut Wire) -> Result<(String, u64), Broken> {
        let (mut id, mut at, mut next) = ("?".into(), 0, "-1".to_owned());
        let before = self.promotion;
        if let Some(stream) = &self.stream {
            let info = wire.request_info("replication")?;
            id = stream.id();
            // The target's history will branch at its current offset. It may lack the last PINGs.
            let target_offset = (before != Promotion::NotNeeded)
                .then(|| info.number("slave_repl_offset").unwrap_or(0));
            at = stream.continues_at(parted(&info, &id).or(target_offset));
            next = (at + 1).to_string();
        }
        if before == Promotion::NotNeeded {
            return Ok((wire.ask(&[b"PSYNC", id.as_bytes(), next.as_bytes()])?, at));
        }
        self.promotion = Promotion::Uncertain;
        let reply = wire.ask(&[b"PSYNC", id.as_bytes(), next.as_bytes(), b"FAILOVER"])?;
        let known = before.after_reply(&reply, &id);
        if known != Promotion::NotNeeded {
            self.promotion = known;
            return Err(Broken::Again(format!("it says '{reply}' to PSYNC FAILOVER")));
        }
        failover::complete(&self.shared.following.failover)?;
        self.promotion = known;
        Ok((reply, at))
    }

    /// Publishes the link's connection and state for clients.
    fn report_link(&self, wire: &Wire, created_unix_ms: u64, was_copied: bool) {
        let following = &self.shared.following;
        let (id, fd) = (self.shared.next_client_id(), wire.stream.as_raw_fd());
        let peer = wire.peer.clone();
        following.set_connection(Some(&PrimaryConnection { id, peer, fd, created_unix_ms }));
        following.set_primary_id(self.stream.as_ref().map(PrimaryStream::id).as_ref());
        following.goes_up(was_copied);
    }

    /// Applies the commands spooled during the full sync, and those that arrive meanwhile.
    fn catch_up(
        &mut self,
        wire: &Wire,
        mut spool: Spool,
        requests: &mut Requests,
    ) -> Result<(), Broken> {
        let mut chunk = vec![0; 256 << 10];
        loop {
            let (mut file, bytes) = spool.end()?;
            let done = self.done();
            let next = if bytes > NEAR {
                Some(Spool::begin(wire, &self.shared, (done, done))?)
            } else {
                None
            };
            while let read @ 1.. = file.read(&mut chunk)? {
                self.take(&chunk[..read], requests)?;
                if self.is_over() {
                    return Err(Broken::Stopped);
                }
            }
            match next {
                Some(next) => spool = next,
                None => return Ok(()),
            }
        }
    }

    /// Applies the primary's commands until the link breaks.
    fn listen(&mut self, wire: &Wire, requests: &mut Requests) -> Result<(), Broken> {
        let (mut chunk, mut heard) = (vec![0; 256 << 10], Instant::now());
        let mut told = Instant::now() - BEAT;
        let mut said = self.done();
        if self.is_member() {
            // The primary may wait for it.
            self.acknowledge(wire, said)?;
        }
        loop {
            let is_over = self.is_over();
            if is_over {
                // Commands already received are still applied.
                wire.stream.set_nonblocking(true)?;
            }
            if !is_over && !self.shared.following.has_connection() {
                return Err(Broken::Again("a client killed the connection".to_owned()));
            }
            let mut is_asked = false;
            match (&wire.stream).read(&mut chunk) {
                Ok(0) if is_over => return Err(Broken::Stopped),
                // This node is closing the link.
                Ok(0) if self.is_over() => continue,
                Ok(0) => return Err(Broken::Again("it closed the connection".to_owned())),
                Ok(read) => {
                    heard = Instant::now();
                    is_asked = self.take(&chunk[..read], requests)?;
                }
                Err(_) if is_over => return Err(Broken::Stopped),
                Err(error) if is_silence(&error) && heard.elapsed() < wire.silence_max => {
                    // The last command may have failed after it was sent to the cores.
                    if self.done() < self.stream.as_ref().map_or(0, PrimaryStream::taken) {
                        self.take(&[], requests)?;
                    }
                }
                Err(error) if is_silence(&error) => {
                    return Err(Broken::Again("it says nothing".to_owned()));
                }
                Err(error) => return Err(error.into()),
            }
            let done = self.done();
            let is_news = self.is_member() && std::mem::replace(&mut said, done) != done;
            let is_due = is_asked || is_news || told.elapsed() >= BEAT;
            if self.look_at_log(done, is_asked)? || is_due {
                told = Instant::now();
                self.acknowledge(wire, done)?;
            }
            let taken = self.stream.as_ref().map_or(0, PrimaryStream::taken);
            let heard_ms = unix_ms().saturating_sub(heard.elapsed().as_millis() as u64);
            self.shared.following.hears(taken, done, heard_ms);
        }
    }

    /// Sends the commands in these bytes to the cores. Returns true if the primary requested an
    /// acknowledgement, in which case all of them have been applied.
    fn take(&mut self, bytes: &[u8], requests: &mut Requests) -> Result<bool, Broken> {
        let stream = self.stream.as_mut().expect("a synced link has a stream");
        stream.take(bytes, requests).map_err(|fault| match fault {
            Fault::Foreign(why) => Broken::Again(why.to_owned()),
            Fault::Refused(why) => self.diverge(why),
        })
    }

    /// Syncs the log as often as configured. Returns true if the synced offset has advanced.
    fn look_at_log(&mut self, done: u64, is_asked: bool) -> Result<bool, Broken> {
        let Some(log) = self.stream.as_mut().and_then(|stream| stream.log.as_mut()) else {
            return Ok(false);
        };
        log.look(done, is_asked, self.shared.config().1.sync()).map_err(|why| self.diverge(why))
    }

    /// Sends the applied and the synced offset to the primary.
    fn acknowledge(&self, wire: &Wire, done: u64) -> Result<(), Broken> {
        let done = done.to_string();
        let log = self.stream.as_ref().and_then(|stream| stream.log.as_ref());
        let synced = log.map(|log| log.synced().to_string());
        let mut words = vec![&b"REPLCONF"[..], b"ACK", done.as_bytes()];
        if let Some(synced) = &synced {
            words.extend([b"FACK", synced.as_bytes()]);
        }
        Ok((&wire.stream).write_all(&encode(&words))?)
    }

    /// The offset up to which everything has been applied.
    fn done(&mut self) -> u64 {
        self.stream.as_mut().map_or(0, PrimaryStream::done)
    }

    /// Authenticates and announces this replica's capabilities.
    fn introduce(&self, wire: &mut Wire, config: &Config) -> Result<(), Broken> {
        wire.log_in(config)?;
        let speaks_tls = config.replica.speaks_tls && config.tls.port != 0;
        let port = match config.replica.announced_port {
            0 if speaks_tls => config.tls.port,
            0 => config.port,
            announced => announced,
        };
        // Errors are ignored, because servers may not know these options.
        wire.ask(&[b"REPLCONF", b"listening-port", port.to_string().as_bytes()])?;
        if !config.replica.announced_ip.is_empty() {
            let ip = config.replica.announced_ip.as_bytes();
            let reply = wire.ask(&[b"REPLCONF", b"ip-address", ip])?;
            if !reply.starts_with('+') {
                tracing::warn!("{} replied '{reply}' to replica-announce-ip", self.of);
            }
        }
        wire.ask(&[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2", b"capa", b"eagledb"])?;
        wire.ask(&[b"REPLCONF", b"version", VERSION])?;
        if let Some(view) = self.shared.cluster.view()
            && let Some(group) = view.topology.group_of(view.me)
        {
            let member = format!("{} {}", view.me, group.since);
            wire.ask(&[b"REPLCONF", b"eagle-node", member.as_bytes()])?;
        }
        Ok(())
    }
}

/// The offset at which the primary's history branched from this replication ID, if it did.
fn parted(info: &InfoReply, id: &str) -> Option<u64> {
    let next =
        info.number("second_repl_offset").filter(|_| info.value("master_replid2") == Some(id));
    next?.checked_sub(1)
}
