//! The primary side of replication. Replicas may be Redis, Valkey, EagleDB, or tools that speak the
//! same protocol. One thread serves them all, so that no core waits for a replica.
//!
//! ```text
//!   core 0 ─▶ effects ─┐                       ┌─▶ replica: full sync, then the stream
//!   core 1 ─▶ effects ─┼─▶ merge ─▶ backlog ───┼─▶ replica: partial resync
//!  core n ─▶ effects ─┘                       └─▶ ...
//!   snapshot thread ─▶ the RDB for a full sync, in an unnamed file
//! ```
//!
//! - A full sync makes the cores take a snapshot cut. From then on they propagate their writes,
//!   before any reply and before any message that follows from the write.
//! - Redis and Valkey encode expiring hash fields differently, and some servers do not support
//!   them. Those only get a full sync if there is no such field.
//! - A replica without a module gets no data that needs it (`compatibility`).
//! - A replica that does not read is closed at `client-output-buffer-limit`, which bounds memory.
//! - The core that accepted a replica keeps reading from it (`REPLCONF ACK`). This thread writes.
//! - The thread counts the replicas that have a client's writes (`WAIT`), and wakes the cores when
//!   there are enough ([`crate::shared::replication::acks`]).
//!
//! - While this node follows another server, the stream is that server's (`relayed_stream`).
//!
//! From: `replication.c` of Redis 7.2.

pub mod backlog;
mod compatibility;
mod full_sync;
mod group;
mod in_sync;
mod link;
pub mod merge;
pub mod probe;
mod relayed_stream;
mod retention;
mod saved_backlog;
mod wait_requests;

use std::{
    collections::HashMap,
    fs::File,
    io,
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::{Duration, Instant},
};

pub use self::saved_backlog::Rest;
use self::{
    backlog::Backlog,
    compatibility::CompatibilityCheck,
    full_sync::{Copying, FullSyncLimits},
    group::Members,
    link::{Phase, ReplicaLink},
    merge::Merge,
    probe::ReplicaFeatures,
    wait_requests::Questions,
};
use super::replica::relay::Relayed;
use crate::{
    client::Secure,
    config::{Config, OutputLimit},
    core::replication::{StreamEvent, StreamPart, session::Joining},
    import::files::unix_ms,
    shared::{
        Shared,
        replication::{
            acks::Acks,
            replicas::{Copies, QUEUED_MAX, Replica, Stream},
        },
    },
    topology::SlotSet,
};
use eagle_resp::encode;

/// How often limits and timeouts are checked.
const LOOK: Duration = Duration::from_millis(100);
/// How long the thread sleeps while a socket is full.
const NAP: Duration = Duration::from_millis(1);
/// How often a keepalive is sent to a replica that waits for its full sync.
const BEAT: Duration = Duration::from_secs(1);
/// How often a repeatedly rejected replica is logged.
const REFUSED_LOGGED: Duration = Duration::from_secs(600);

/// The prefix of a Pub/Sub message, which changes no data.
const MESSAGE: &[u8] = b"*3\r\n$7\r\npublish\r\n";

/// A message to the replication thread.
#[derive(Debug)]
pub enum Told {
    /// A batch of events from a core.
    StreamPart(StreamPart),
    /// Count the replicas that have all effects before this message.
    Acks(Arc<Acks>),
    /// A replica connects on this socket.
    Joins(Joining, OwnedFd),
    /// A message from the link to this node's primary.
    Relayed(Relayed),
    /// All cores have stopped. Responds with the backlog to save.
    Ends(Sender<Option<Rest>>),
    /// The RDB files of the snapshot with this number were written, or failed.
    Copied(u64, Option<Vec<Written>>),
}

/// An RDB file written for full syncs.
#[derive(Debug)]
pub struct Written {
    /// The kinds of full sync that it can serve.
    pub good_as: Copies,
    /// The unnamed file.
    pub file: File,
    /// Its length.
    pub len: u64,
    /// The features that a replica needs to load it.
    pub needs: ReplicaFeatures,
}

/// Sends messages to the replication thread.
pub type Sink = Sender<Told>;

/// Wakes all cores.
type Bell = Box<dyn Fn() + Send>;

/// Starts the replication thread. It calls `bell` when clients have enough replicas. `rest` is the
/// backlog saved by the last process, if the data is unchanged since. `secure` is for
/// `tls-replication`.
///
/// # Errors
/// The thread cannot be spawned.
pub fn start(
    shared: Arc<Shared>,
    bell: Bell,
    rest: Option<Rest>,
    secure: Secure,
) -> io::Result<Sink> {
    let (sink, told) = mpsc::channel();
    let mut replicas = Replicas::new(shared, bell, rest, Instant::now());
    replicas.secure = Some(secure);
    thread::Builder::new().name("replicas".to_owned()).spawn(move || replicas.run(&told))?;
    Ok(sink)
}

/// The state machine of the replication thread. It writes to sockets and never blocks on them.
pub struct Replicas {
    /// The current time.
    now: Instant,
    shared: Arc<Shared>,
    bell: Bell,
    merge: Merge,
    stream: Backlog,
    /// The offset after the last command in the stream.
    written: u64,
    /// The offset after the last write. Only PINGs and Pub/Sub messages follow it.
    changed: u64,
    /// The database selected at the end of a relayed stream.
    db: u64,
    questions: Questions,
    /// The stream is active.
    is_on: bool,
    /// The stream is relayed from this node's primary, not propagated by the cores.
    is_relayed: bool,
    links: Vec<ReplicaLink>,
    copying: Copying,
    limits: FullSyncLimits,
    /// Starts TLS when probing replicas for their modules. `None` if there is no network.
    secure: Option<Secure>,
    /// When each rejected replica was last logged, by name.
    refused: HashMap<String, Instant>,
    looked: Instant,
    beat: Instant,
    pinged: Instant,
    /// When the last replica disconnected.
    left: Instant,
    /// A replica may reconnect for a partial resync.
    may_return: bool,
    buffer: Vec<u8>,
    /// The replicas of this node's group, in a cluster.
    members: Members,
    /// The slots of the next partial snapshot.
    wanted_slots: SlotSet,
}

impl std::fmt::Debug for Replicas {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let members = &self.members;
        out.debug_struct("Replicas").field("members", members).finish_non_exhaustive()
    }
}

impl Replicas {
    /// Starts without replicas. `bell` wakes all cores when clients have enough replicas. `rest` is
    /// the backlog saved by the last process, if the data is unchanged since.
    #[must_use]
    pub fn new(shared: Arc<Shared>, bell: Bell, rest: Option<Rest>, now: Instant) -> Self {
        let mut replicas = Self {
            now,
            shared,
            bell,
            merge: Merge::default(),
            stream: Backlog::default(),
            written: 0,
            changed: 0,
            db: 0,
            questions: Questions::default(),
            is_on: false,
            is_relayed: false,
            links: Vec::new(),
            copying: Copying::default(),
            limits: FullSyncLimits::at(now),
            secure: None,
            refused: HashMap::new(),
            looked: now,
            beat: now,
            pinged: now,
            left: now,
            may_return: false,
            buffer: Vec::new(),
            members: Members::at(now),
            wanted_slots: SlotSet::default(),
        };
        if let Some(rest) = rest {
            replicas.resume(rest);
        }
        replicas
    }

    /// Serves until the cores are gone.
    fn run(mut self, told: &Receiver<Told>) {
        loop {
            let wait = if self.links.iter().any(|link| link.is_full) { NAP } else { LOOK };
            match told.recv_timeout(if self.is_idle() { BEAT } else { wait }) {
                Ok(told) => self.hear(told, Instant::now()),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            // Handles queued messages as well, so that their output is sent together.
            let now = Instant::now();
            for _ in 0..1024 {
                let Ok(told) = told.try_recv() else { break };
                self.hear(told, now);
            }
            self.turn(Instant::now());
        }
    }

    /// Releases replies whose writes the replicas have, and sends pending data.
    pub fn turn(&mut self, now: Instant) {
        self.now = now;
        if self.shared.replicas.take_overflow() || self.merge.kept() > QUEUED_MAX {
            self.stop("writes outpaced their propagation");
        }
        self.answer();
        self.tend_group();
        self.serve();
        if now - self.looked >= LOOK {
            self.looked = now;
            self.look();
        }
    }

    fn is_idle(&self) -> bool {
        self.links.is_empty()
            && !self.is_on
            && !self.copying.is_under_way
            && !self.members.in_sync.has_replicas()
    }

    /// Handles a message.
    pub fn hear(&mut self, told: Told, now: Instant) {
        self.now = now;
        match told {
            Told::StreamPart(stream) => self.take(&stream),
            Told::Acks(acks) => self.questions.add(acks, self.written),
            Told::Joins(joining, socket) => self.welcome(joining, socket),
            Told::Relayed(relayed) => self.hear_link(relayed),
            // The receiver is only gone if the shutdown has timed out.
            Told::Ends(answer) => drop(answer.send(self.rest())),
            Told::Copied(number, copy) => self.copied(number, copy),
        }
    }

    /// Adds a core's events to the stream.
    fn take(&mut self, stream: &StreamPart) {
        let (mut start, before) = (0, self.stream.end());
        let has_old_replica = self.links.iter().any(|link| link.wants == Copies::PLAIN);
        for (what, end) in &stream.list {
            // A cut starts the stream, and commands may follow it in the same part.
            let tells = self.is_on && !self.is_relayed;
            let bytes = &stream.bytes[start..*end];
            start = *end;
            let place = self.stream.end();
            match what {
                StreamEvent::Commands { db, count, transaction } if tells => {
                    self.merge.take((*db, *count), *transaction, bytes, &mut self.stream);
                }
                StreamEvent::End(transaction) if tells => {
                    if has_old_replica {
                        self.merge.note_old_replica(place);
                    }
                    self.merge.end(*transaction, &mut self.stream);
                }
                StreamEvent::Commands { .. } | StreamEvent::End(_) => continue,
                StreamEvent::Cut(number) => self.cut(*number),
                StreamEvent::ReplicaAck { client, done, synced } => {
                    let now = self.now;
                    if let Some(link) = self.link_of(*client) {
                        (link.heard, link.heard_ms) = (now, unix_ms());
                        link.hear(*done, *synced, now);
                        self.questions.are_due = true;
                    }
                }
                StreamEvent::ReplicaAlive(client) => {
                    let now = self.now;
                    if let Some(link) = self.link_of(*client) {
                        link.heard = now;
                    }
                }
                StreamEvent::ReplicaGone(client) => self.forget_link(*client),
                StreamEvent::ReplicaLeaves(client) => {
                    let link = self.link_of(*client);
                    if let Some(node) = link.and_then(|link| link.joining.introduced.node) {
                        self.members.in_sync.set_leaving(node, true);
                    }
                }
            }
            if tells && self.stream.end() > place && !bytes.starts_with(MESSAGE) {
                self.changed = self.stream.end();
            }
        }
        if !self.links.is_empty() {
            self.shared.replicas.set_behind(true);
        }
        if self.stream.end() > before {
            self.written = self.stream.end();
            self.tell_followers();
        }
        self.unqueue(stream.bytes.len());
        if let Some(mark) = stream.mark {
            self.mark(mark);
        }
    }

    fn forget_link(&mut self, client: u64) {
        self.links.retain(|link| link.joining.client != client);
    }

    fn link_of(&mut self, client: u64) -> Option<&mut ReplicaLink> {
        self.links.iter_mut().find(|link| link.joining.client == client)
    }

    /// Publishes the stream's offset to the cores, after consuming this many bytes of effects.
    fn unqueue(&self, bytes: usize) {
        self.shared.replicas.unqueue(bytes as u64, self.stream.end(), self.written);
    }

    /// Publishes how many replicas are caught up, for shutdown.
    fn tell_followers(&self) {
        let (mut count, mut in_step) = (0, 0);
        for link in self.links.iter().filter(|link| link.may_return()) {
            count += 1;
            in_step += usize::from(link.has(self.written, false));
        }
        self.shared.replicas.set_followers(count, in_step);
    }

    /// Counts replicas for waiting clients, and requests the replicas' offsets.
    fn answer(&mut self) {
        if !std::mem::take(&mut self.questions.are_due) {
            return;
        }
        self.tell_followers();
        if self.questions.count(&self.links) {
            // A transaction after the reply reads this.
            self.publish();
            self.shared.replicas.note_enough();
            (self.bell)();
        }
        if self.questions.take_new() {
            self.request_acks();
        }
    }

    /// Asks the replicas for their offsets.
    fn request_acks(&mut self) {
        if self.is_on && !self.is_relayed && !self.links.is_empty() {
            self.stream.append(&encode(&[b"REPLCONF", b"GETACK", b"*"]));
            self.unqueue(0);
        }
    }

    /// Called when a shard was cut for a full sync. The first cut fixes the snapshot's offset in
    /// the stream, because no shard is written until the last one is cut.
    fn cut(&mut self, number: u64) {
        if self.copying.number == number {
            return;
        }
        if !self.is_on || self.is_relayed {
            self.shared.history.begin();
            self.links.retain(|link| matches!(link.phase, Phase::Waits | Phase::Cut));
            (self.is_on, self.is_relayed, self.merge) = (true, false, Merge::default());
            // A replica that has applied nothing reports 0, so no snapshot may be at that offset.
            self.stream = Backlog::at(self.stream.end().max(1));
            self.changed = self.stream.end();
        }
        self.merge.forget_database();
        self.copying = Copying {
            is_under_way: true,
            number,
            place: Some(self.stream.end()),
            kinds: self.shared.replicas.wanted(),
            slots: self.wanted_slots.clone(),
            ..Copying::default()
        };
        self.supply();
    }

    /// Accepts a replica.
    fn welcome(&mut self, joining: Joining, socket: OwnedFd) {
        let (shared, history) = (self.shared.clone(), self.shared.history.get());
        let facts = &shared.replicas;
        let trusts = shared.config().1.replica.know_field_expiry;
        let wants = joining.copy(trusts);
        if let Some(node) = joining.introduced.node {
            // Acknowledgements on its old link no longer count.
            self.learn_group();
            self.links.retain(|link| !link.is_of(node));
            self.members.in_sync.set_leaving(node, false);
            if !self.members.in_sync.accepts(node, joining.introduced.since) {
                return;
            }
        }
        let mut link = ReplicaLink::new(socket, joining, wants, self.now);
        link.compatibility =
            self.secure.and_then(|secure| CompatibilityCheck::of(&link.joining, &shared, secure));
        let known = link.joining.place.as_ref().filter(|(_, first)| *first > 0);
        let place = known.map(|(id, first)| (id, first.unsigned_abs() - 1));
        let place = place.filter(|(id, place)| history.covers(id, *place)).map(|(_, place)| place);
        let place = place.filter(|at| wants != Copies::PLAIN || self.merge.suits_old_replica(*at));
        let name = link.name();
        // A rejected replica retries every second.
        let told = self.refused.get(&name);
        let is_refused = told.is_some_and(|told| self.now - *told < REFUSED_LOGGED);
        let is_quiet = is_refused || !link.is_replica();
        facts.is_refusing.store(is_refused, Ordering::Relaxed);
        if !is_quiet {
            tracing::info!("Replica {name} asks for synchronization");
        }
        // It would be disconnected at the same command again.
        let is_stuck = is_refused && link.compatibility.is_some();
        if let Some(place) =
            place.filter(|place| self.is_on && !is_stuck && self.stream.has(*place))
        {
            tracing::info!("Partial resynchronization request from {name} accepted");
            facts.resumptions.fetch_add(1, Ordering::Relaxed);
            let name = if link.joining.introduced.knows_names { &*history.id } else { "" };
            link.say(&format!("{}\r\n", format!("+CONTINUE {name}").trim_end()));
            link.go_on(place);
        } else {
            facts.refusals.fetch_add(u64::from(known.is_some()), Ordering::Relaxed);
            if !is_quiet {
                tracing::info!("Full resync requested by replica {name}");
            }
        }
        self.links.push(link);
        self.supply();
        self.publish();
    }

    /// Sends each replica as much as its socket accepts.
    fn serve(&mut self) {
        let (stream, buffer, refused) = (&self.stream, &mut self.buffer, &mut self.refused);
        let now = self.now;
        self.links.retain_mut(|link| match link.send(stream, buffer, now) {
            Ok(()) => true,
            Err(error) => {
                if !matches!(link.phase, Phase::Refused) || is_news(refused, link.name(), now) {
                    tracing::warn!("Connection with replica {} lost: {error}", link.joining.ip);
                }
                false
            }
        });
        let ends = |link: &ReplicaLink| {
            !matches!(link.phase, Phase::Streams) || link.place == self.stream.end()
        };
        self.shared.replicas.set_behind(!self.links.iter().all(ends));
    }

    /// Checks limits and timeouts.
    fn look(&mut self) {
        let (_, config) = self.shared.config();
        let now = self.now;
        if now - self.beat >= BEAT {
            self.beat = now;
            self.links.iter_mut().for_each(ReplicaLink::encourage);
        }
        let period = Duration::from_secs(u64::from(config.replica.ping_period_s));
        if self.is_on && !self.is_relayed && !self.links.is_empty() && now - self.pinged >= period {
            self.pinged = now;
            self.stream.append(&encode(&[b"PING"]));
            self.unqueue(0);
        }
        // A replica may have left.
        self.questions.are_due = true;
        self.close_the_slow(&config);
        if self.limits.has_deferred {
            self.supply();
        }
        if self.links.iter().any(|link| link.wants == Copies::PLAIN) {
            self.merge.note_old_replica(self.stream.end());
        }
        if !self.links.iter().any(|link| matches!(link.phase, Phase::Cut | Phase::Copies(..))) {
            // No replica needs the file any more.
            (self.copying.place, self.copying.copies) = (None, Vec::new());
        }
        let places = self.links.iter().map(|link| link.place).chain(self.copying.place);
        let needed = places.chain(self.first_unacknowledged(&config)).min().unwrap_or(u64::MAX);
        self.stream.trim(self.backlog_bytes(&config), needed);
        if !self.links.is_empty() {
            self.left = now;
        }
        let ttl_s = config.replica.backlog_ttl_s;
        let is_late = !self.may_return || ttl_s > 0 && (now - self.left).as_secs() >= ttl_s;
        let is_needed = self.is_relayed || !self.links.is_empty() || self.copying.is_under_way;
        if self.is_on && !is_needed && is_late {
            self.stop("no replica comes back");
        }
        self.publish();
    }

    /// Closes replicas that do not read or have timed out.
    fn close_the_slow(&mut self, config: &Config) {
        let backlog = self.backlog_bytes(config);
        let at_least = |bytes: u64| if bytes == 0 { 0 } else { bytes.max(backlog) };
        let limit = &config.client_output_buffer_limit.replica;
        // The limits are at least the backlog's size, which is retained anyway.
        let limit = OutputLimit {
            hard_bytes: at_least(limit.hard_bytes),
            soft_bytes: at_least(limit.soft_bytes),
            soft_seconds: limit.soft_seconds,
        };
        let (end, now) = (self.stream.end(), self.now);
        let timeout = Duration::from_secs(u64::from(config.replica.timeout_s));
        self.links.retain_mut(|link| {
            let unsent = end.saturating_sub(link.place);
            let is_silent = match link.phase {
                Phase::Waits | Phase::Cut | Phase::Refused => false,
                Phase::Copies(..) => now - link.moved.max(link.heard) > timeout,
                // A client that sent SYNC never acknowledges.
                Phase::Streams => link.joining.place.is_some() && now - link.heard > timeout,
            };
            let why = match (link.is_beyond(unsent, limit, now), is_silent) {
                (false, false) => return true,
                (true, _) => format!("it has not read {unsent} bytes (client-output-buffer-limit)"),
                (_, true) => "it says nothing (repl-timeout)".to_owned(),
            };
            tracing::warn!(
                "Closed replica {}:{}: {why}",
                link.joining.ip,
                link.joining.introduced.port
            );
            false
        });
    }

    /// Ends the stream. Replicas that reconnect need a full sync.
    fn stop(&mut self, why: &str) {
        if !self.shared.replicas.is_refusing.load(Ordering::Relaxed) {
            tracing::info!("The replication backlog is freed: {why}");
        }
        self.links.retain(|link| matches!(link.phase, Phase::Waits));
        if self.links.is_empty() && !self.copying.is_under_way {
            self.shared.replicas.turn(false);
        }
        self.shared.replicas.begin_at_once(false);
        self.shared.history.begin();
        (self.is_on, self.is_relayed, self.merge, self.stream) =
            (false, false, Merge::default(), Backlog::at(self.stream.end()));
        (self.copying.place, self.copying.copies, self.may_return) = (None, Vec::new(), false);
    }

    fn publish(&self) {
        let kept = self.stream.end() - self.stream.begin();
        let is_own = self.is_on && !self.is_relayed;
        let stream = Stream { offset: self.stream.end(), kept, is_on: self.is_on, is_own };
        let replica = |link: &ReplicaLink| Replica {
            client: link.joining.client,
            ip: link.joining.ip.clone(),
            port: link.joining.introduced.port,
            state: link.state(),
            offset: link.done,
            done: link.acked[0],
            synced: link.acked[1],
            heard_ms: link.heard_ms,
        };
        let lag_max = u64::from(self.shared.config().1.replica.lag_max_s);
        let is_good = |link: &&ReplicaLink| {
            matches!(link.phase, Phase::Streams)
                && link.is_replica()
                && (lag_max == 0 || (self.now - link.heard).as_secs() <= lag_max)
        };
        let in_sync = self.members.in_sync.count();
        let is_member = self.members.in_sync.has_replicas();
        let good = self.links.iter().filter(is_good).count();
        self.shared.replicas.set_good(if is_member { in_sync } else { good });
        self.shared.replicas.set_in_sync(in_sync);
        let replicas = self.links.iter().filter(|link| link.is_replica()).map(replica);
        self.shared.replicas.publish(stream, replicas.collect());
    }
}

/// Whether this replica's rejection has not been logged recently. Records it as logged.
fn is_news(refused: &mut HashMap<String, Instant>, name: String, now: Instant) -> bool {
    refused.retain(|_, told| now - *told < REFUSED_LOGGED);
    let is_news = !refused.contains_key(&name);
    refused.entry(name).or_insert(now);
    is_news
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_is_refused_again_and_again_is_logged_once() {
        // Other replicas are logged independently.
        let (mut refused, now) = (HashMap::new(), Instant::now());
        let told = ["a:1", "a:1", "a:2", "a:1", "a:2"]
            .map(|name| is_news(&mut refused, name.to_owned(), now));
        assert_eq!(told, [true, false, true, false, false]);
    }
}
