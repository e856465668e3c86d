//! Simulates the threads that change a node's role and replicate from its primary
//! (`eagle_node::replication::replica`).
//!
//! ```text
//!  role ─▶ Draining ─┬─▶ Promoting ─▶ primary
//!                    └─▶ Demoting ─▶ Barrier ─▶ Connecting ◀─▶ Connected: full sync, stream
//! ```

use std::{
    collections::VecDeque,
    io::{ErrorKind, Read as _},
    os::unix::net::UnixStream,
    sync::mpsc,
    time::Instant,
};

use eagle_node::{
    core::replication::{
        StreamEvent, StreamPart,
        session::{Introduced, Joining},
    },
    origin::{ConnId, Peer},
    replication::{
        primary::{Replicas, Told},
        replica::{
            cluster_role::Role,
            relay::{Place, Relayed, StreamPiece},
        },
    },
    shared::{Shared, replication::replication_id::History},
};
use eagle_resp::{Value, value::skip};

use super::member::configure;
use crate::{
    sim::{Sim, link::for_each_key},
    wire::encode,
};

/// The delay before reconnecting.
const AGAIN_MS: u64 = 10;

/// Requests sent to all cores, on one connection per core.
struct Round {
    lanes: Vec<(usize, ConnId)>,
    replies: usize,
}

impl Round {
    fn begin(sim: &mut Sim, requests: &[&[u8]]) -> Self {
        let lanes = (0..sim.cores.len()).map(|core| {
            let at = sim.connect_as(core, Peer::Node { holds: false });
            requests.iter().for_each(|word| sim.send(at, &encode(&[word])));
            at
        });
        Self { lanes: lanes.collect(), replies: requests.len() }
    }

    fn is_over(&self, sim: &mut Sim) -> bool {
        let is_over = self.lanes.iter().all(|at| {
            let mut bytes = &sim.connection(*at).received[..];
            let mut replies = 0;
            while let Ok(Some(len @ 1..)) = skip(bytes) {
                (bytes, replies) = (&bytes[len..], replies + 1);
            }
            replies == self.replies
        });
        if is_over {
            self.lanes.iter().for_each(|at| sim.vanish(*at));
        }
        is_over
    }
}

/// The progress of a role change.
#[derive(Default)]
enum Stage {
    /// The node is a primary, or has no role yet.
    #[default]
    Rests,
    /// Everything received is being applied.
    Settles(Role),
    /// Becoming a primary: the cores start to propagate their changes.
    Tells(Round),
    /// Becoming a replica: commands that clients have started are finishing.
    Meets(Round),
    Passes(Round),
    /// Connecting to the primary, from this millisecond on.
    Seeks(u64),
    Linked,
}

/// The connection to the primary.
pub(super) struct Line {
    pub(super) to: (usize, u64),
    socket: UnixStream,
    received: Vec<u8>,
    pub(super) client: u64,
    /// The replication ID and offset of the incoming full sync.
    copies: Option<(String, u64)>,
    streams: bool,
    /// The primary crashed, and the bytes in flight are lost.
    is_broken: bool,
    /// The last offset acknowledged to the primary, and when.
    said: Option<u64>,
    said_at: Option<Instant>,
}

impl Line {
    /// Reads up to `most` bytes. Returns false if the primary has closed the connection.
    fn read(&mut self, most: usize) -> bool {
        let mut chunk = [0; 4096];
        let most = most.min(chunk.len());
        match self.socket.read(&mut chunk[..most]) {
            Ok(read) => {
                self.received.extend_from_slice(&chunk[..read]);
                read > 0
            }
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        }
    }
}

/// The simulated replica side of replication. See the [module](self).
#[derive(Default)]
pub(super) struct Follower {
    wishes: VecDeque<Role>,
    stage: Stage,
    line: Option<Line>,
    /// The position in the primary's stream. `None` if a full sync is needed.
    place: Option<Place>,
    /// An incomplete transaction.
    transaction: Vec<u8>,
    lane: Option<(usize, ConnId)>,
    requests: u64,
    answered: u64,
    /// Request counts, each with the stream offset after that request.
    marks: VecDeque<(u64, u64)>,
    done: u64,
    /// The stream position after the full sync that is being loaded.
    loads: Option<Place>,
    /// Connections closed on this side. The primary learns of it once the network allows.
    ended: Vec<Line>,
    lines: u64,
    ms: u64,
    of: String,
}

impl std::fmt::Debug for Follower {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let stage = match &self.stage {
            Stage::Rests => "idle",
            Stage::Settles(_) => "draining",
            Stage::Tells(_) => "promoting",
            Stage::Meets(_) => "demoting",
            Stage::Passes(_) => "barrier",
            Stage::Seeks(_) => "connecting",
            Stage::Linked => "connected",
        };
        let streams = self.line.as_ref().map(|line| line.streams);
        let (requests, answered) = (self.requests, self.answered);
        write!(out, "{stage}, streams {streams:?}, {answered}/{requests}, done {}", self.done)
    }
}

fn relay(replicas: &mut Replicas, relayed: Relayed, now: Instant) {
    replicas.hear(Told::Relayed(relayed), now);
}

impl Follower {
    pub(super) fn wish(&mut self, role: Role) {
        self.wishes.push_back(role);
    }

    pub(super) fn is_loading(&self) -> bool {
        self.loads.is_some()
    }

    pub(super) fn linked(&self) -> Option<(usize, u64)> {
        self.line.as_ref().map(|line| line.to)
    }

    /// Takes the closed connections.
    pub(super) fn take_ended(&mut self) -> Vec<Line> {
        std::mem::take(&mut self.ended)
    }

    /// Drops the bytes in flight from the primary.
    pub(super) fn lose_rest(&mut self) {
        if let Some(line) = &mut self.line {
            line.is_broken = true;
        }
    }

    /// Resets the connection. The primary notices when it next sends.
    pub(super) fn reset(&mut self) {
        self.transaction.clear();
        self.line = None;
    }

    /// Crashes the node, and returns its connections.
    pub(super) fn die(&mut self) -> Vec<Line> {
        let Self { ended, line, .. } = std::mem::take(self);
        ended.into_iter().chain(line).collect()
    }

    /// Advances the role change by one step.
    pub(super) fn step(
        &mut self,
        sim: &mut Sim,
        replicas: &mut Replicas,
        ms: u64,
        now: Instant,
    ) -> Result<(), String> {
        self.ms = ms;
        self.read_replies(sim)?;
        if let Some(place) = self.loads.take_if(|_| self.answered == self.requests) {
            self.done = place.end;
            self.go_on(replicas, place, now);
        }
        let shared = sim.cores[0].shared().clone();
        let is_free = matches!(self.stage, Stage::Rests | Stage::Seeks(_) | Stage::Linked);
        if is_free && let Some(role) = self.wishes.pop_front() {
            let follows = !matches!(self.stage, Stage::Rests);
            if shared.config().1.replica.of == role.of && follows != role.of.is_empty() {
                return Ok(());
            }
            // Apply everything received, except an incomplete transaction.
            self.take(sim, replicas, now)?;
            self.transaction.clear();
            self.ended.extend(self.line.take());
            self.place = None;
            self.of.clone_from(&role.of);
            self.stage = Stage::Settles(role);
        }
        self.stage = match std::mem::take(&mut self.stage) {
            Stage::Settles(role) if self.answered < self.requests => Stage::Settles(role),
            Stage::Settles(role) if role.of.is_empty() => {
                if !shared.config().1.replica.of.is_empty() {
                    let (answer, told) = mpsc::channel();
                    relay(replicas, Relayed::Lead(answer), now);
                    told.try_recv().map_err(|_| "promotion failed".to_owned())?;
                }
                // Each core picks up the configuration.
                let of = shared.config().1.replica.of.clone();
                configure(&shared, &of);
                Stage::Tells(Round::begin(sim, &[b"PING"]))
            }
            Stage::Settles(role) => {
                configure(&shared, &role.of);
                Stage::Meets(Round::begin(sim, &[b"PING"]))
            }
            Stage::Tells(round) if round.is_over(sim) => {
                configure(&shared, "");
                Stage::Rests
            }
            Stage::Meets(round) if round.is_over(sim) => {
                Stage::Passes(Round::begin(sim, &[b"MULTI", b"DBSIZE", b"EXEC"]))
            }
            Stage::Passes(round) if round.is_over(sim) => {
                let (answer, told) = mpsc::channel();
                relay(replicas, Relayed::Follow(answer), now);
                self.place = told.try_recv().ok().flatten();
                self.done = self.place.as_ref().map_or(0, |place| place.end);
                self.marks.clear();
                Stage::Seeks(ms)
            }
            Stage::Linked if self.line.is_none() => Stage::Seeks(ms + AGAIN_MS),
            stage => stage,
        };
        Ok(())
    }

    /// The primary's host, if a connection attempt is due.
    pub(super) fn seeks(&self) -> Option<&str> {
        let is_due = matches!(self.stage, Stage::Seeks(at) if at <= self.ms);
        self.of.split(' ').next().filter(|_| is_due && self.loads.is_none())
    }

    /// Connects to the primary, which has this replication ID.
    pub(super) fn connect(&mut self, to: (usize, u64), history: &History, shared: &Shared) -> Told {
        let (socket, other) = UnixStream::pair().expect("a pair of sockets");
        socket.set_nonblocking(true).expect("a socket");
        let view = shared.cluster.view().expect("a node of a cluster");
        let since = view.topology.group_of(view.me).map_or(0, |group| group.since);
        let mut introduced = Introduced::default();
        (introduced.port, introduced.knows_names, introduced.version) = (6379, true, Some(9));
        (introduced.node, introduced.since) = (Some(view.me), since);
        let mut place = ("?".to_owned(), -1);
        if let Some(known) = &mut self.place {
            // As `PrimaryStream::continues_at` does.
            let parted = history.before.as_ref().filter(|(id, _)| *id == known.id);
            if let Some((_, at)) = parted {
                known.end = (*at).clamp(known.changed, known.end);
            }
            place = (known.id.to_string(), known.end as i64 + 1);
        }
        self.lines += 1;
        // No other connection to that node has this number.
        let client = u64::from_be_bytes(*view.me.bytes().first_chunk().expect("20 bytes"));
        let client = client.wrapping_add(self.lines);
        let conn = ConnId { index: 0, generation: 0 };
        let ip = "10.0.0.9".to_owned();
        let joining = Joining { conn, client, ip, introduced, place: Some(place) };
        self.line = Some(Line {
            to,
            socket,
            received: Vec::new(),
            client,
            copies: None,
            streams: false,
            is_broken: false,
            said: None,
            said_at: None,
        });
        self.stage = Stage::Linked;
        Told::Joins(joining, other.into())
    }

    /// Reads up to `most` bytes from the primary, and acknowledges the applied offset.
    pub(super) fn hear(
        &mut self,
        sim: &mut Sim,
        replicas: &mut Replicas,
        most: usize,
        now: Instant,
    ) -> Result<Vec<Told>, String> {
        let Some(line) = &mut self.line else { return Ok(Vec::new()) };
        let is_over = most > 0 && (line.is_broken || !line.read(most));
        self.take(sim, replicas, now)?;
        if is_over {
            self.reset();
            return Ok(Vec::new());
        }
        let (done, Some(line)) = (self.done, &mut self.line) else { return Ok(Vec::new()) };
        let is_late = line.said_at.is_none_or(|at| (now - at).as_secs() >= 1);
        if !line.streams || self.loads.is_some() || line.said == Some(done) && !is_late {
            return Ok(Vec::new());
        }
        (line.said, line.said_at) = (Some(done), Some(now));
        let ack = StreamEvent::ReplicaAck { client: line.client, done, synced: None };
        Ok(vec![Told::StreamPart(StreamPart { list: vec![(ack, 0)], ..StreamPart::default() })])
    }

    /// Processes all complete input.
    fn take(&mut self, sim: &mut Sim, replicas: &mut Replicas, now: Instant) -> Result<(), String> {
        while let Some(line) = self.line.as_mut().filter(|line| !line.streams) {
            // Empty lines are keepalives.
            let Some(end) = line.received.iter().position(|byte| *byte == b'\n') else {
                return Ok(());
            };
            let text = String::from_utf8_lossy(&line.received[..end]).trim().to_owned();
            let words: Vec<&str> = text.split(' ').collect();
            match words[..] {
                ["+CONTINUE", ref id @ ..] => {
                    line.received.drain(..=end);
                    line.streams = true;
                    let Some(mut place) = self.place.take() else {
                        return Err("+CONTINUE without a stream position".to_owned());
                    };
                    place.id = id.first().map_or(place.id, |id| (*id).into());
                    self.go_on(replicas, place, now);
                }
                ["+FULLRESYNC", id, place] => {
                    line.received.drain(..=end);
                    line.copies = Some((id.to_owned(), place.parse().expect("an offset")));
                }
                [""] => drop(line.received.drain(..=end)),
                [len] if len.starts_with('$') => {
                    let len: usize = len[1..].parse().expect("a length");
                    if line.received.len() < end + 1 + len {
                        return Ok(());
                    }
                    let bytes: Vec<u8> =
                        line.received.drain(..end + 1 + len).skip(end + 1).collect();
                    line.streams = true;
                    let (id, end) = line.copies.take().ok_or("full sync without an ID")?;
                    relay(replicas, Relayed::Forget, now);
                    self.place = None;
                    self.load(sim, &bytes)?;
                    self.loads = Some(Place { id: id.into(), changed: end, end, db: 0 });
                }
                _ => return Err(format!("unexpected line from the primary: '{text}'")),
            }
        }
        if self.loads.is_some() || self.place.is_none() {
            return Ok(());
        }
        self.take_stream(sim, replicas, now)
    }

    /// Replaces the data with a full sync.
    fn load(&mut self, sim: &mut Sim, bytes: &[u8]) -> Result<(), String> {
        let at = self.lane(sim);
        let mut ask = |words: &[&[u8]]| {
            sim.send(at, &encode(words));
            self.requests += 1;
        };
        ask(&[b"FLUSHALL"]);
        ask(&[b"FUNCTION", b"FLUSH"]);
        for_each_key(bytes, &mut ask)?;
        ask(&[b"SELECT", b"0"]);
        self.marks.clear();
        Ok(())
    }

    /// Resumes from this position in the primary's stream.
    fn go_on(&mut self, replicas: &mut Replicas, place: Place, now: Instant) {
        self.done = self.done.min(place.end);
        self.marks.iter_mut().for_each(|(_, at)| *at = place.end.min(*at));
        let piece = StreamPiece { at: place.end, bytes: Vec::new(), place: place.clone() };
        relay(replicas, Relayed::Piece(piece), now);
        self.place = Some(place);
    }

    /// Applies the stream. A transaction is applied once it has arrived completely.
    fn take_stream(
        &mut self,
        sim: &mut Sim,
        replicas: &mut Replicas,
        now: Instant,
    ) -> Result<(), String> {
        let at = self.lane(sim);
        let (Some(line), Some(place)) = (&mut self.line, &mut self.place) else { return Ok(()) };
        let (begin, mut news) = (place.end, Vec::new());
        while let Ok(Some(len @ 1..)) = skip(&line.received) {
            let request: Vec<u8> = line.received.drain(..len).collect();
            let Ok(Some((Value::Array(words), _))) = Value::parse(&request) else {
                return Err(format!("malformed stream: {:?}", request.escape_ascii().to_string()));
            };
            let Some(Value::Bulk(name)) = words.first() else { continue };
            let is = |other: &[u8]| name.eq_ignore_ascii_case(other);
            if is(b"MULTI") || !self.transaction.is_empty() {
                self.transaction.extend_from_slice(&request);
                if !is(b"EXEC") {
                    continue;
                }
            }
            let is_sign = is(b"PING") || is(b"REPLCONF");
            let whole = match std::mem::take(&mut self.transaction) {
                transaction if transaction.is_empty() => request,
                transaction => transaction,
            };
            place.end += whole.len() as u64;
            if !is_sign {
                place.changed = if is(b"SELECT") { place.changed } else { place.end };
                let mut rest = &whole[..];
                while let Ok(Some(len @ 1..)) = skip(rest) {
                    (self.requests, rest) = (self.requests + 1, &rest[len..]);
                }
                sim.send(at, &whole);
            }
            news.extend_from_slice(&whole);
        }
        if !news.is_empty() {
            self.marks.push_back((self.requests, place.end));
            let piece = StreamPiece { at: begin, bytes: news, place: place.clone() };
            relay(replicas, Relayed::Piece(piece), now);
        }
        Ok(())
    }

    fn lane(&mut self, sim: &mut Sim) -> (usize, ConnId) {
        *self.lane.get_or_insert_with(|| sim.connect_as(0, Peer::Node { holds: false }))
    }

    /// Reads the cores' replies and advances the applied offset.
    fn read_replies(&mut self, sim: &mut Sim) -> Result<(), String> {
        let Some(at) = self.lane else { return Ok(()) };
        let received = sim.connection(at).received.clone();
        let mut bytes = &received[..];
        while let Some((reply, len)) = Value::parse(bytes).expect("well-formed") {
            if crate::sim::link::has_error(&reply) {
                let text = String::from_utf8_lossy(bytes);
                return Err(format!("a replica failed to apply the stream: {text}"));
            }
            (bytes, self.answered) = (&bytes[len..], self.answered + 1);
        }
        if bytes.len() < received.len() {
            sim.set_received(at, bytes.to_vec());
        }
        while let Some((_, place)) = self.marks.front().filter(|(last, _)| *last <= self.answered) {
            self.done = *place;
            self.marks.pop_front();
        }
        Ok(())
    }
}
