//! What stands for the threads that give a node its role and follow its primary
//! (`eagle_node::replication::replica`).
//!
//! ```text
//!  Role ─▶ Settles ─┬─▶ Tells ─▶ the node leads
//!                   └─▶ Meets ─▶ Passes ─▶ Seeks ─▶ Linked: copy, stream ─▶ the link ends ─▶ Seeks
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

/// Milliseconds until it connects again.
const AGAIN_MS: u64 = 10;

/// Requests that were sent to all cores, each by a connection of its own.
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

/// How far the node is with its role.
#[derive(Default)]
enum Stage {
    /// It leads, or has no role yet.
    #[default]
    Rests,
    /// All that has come takes effect.
    Settles(Role),
    /// It leads, and its cores tell what they change.
    Tells(Round),
    /// It follows, and what clients have begun comes to its end.
    Meets(Round),
    Passes(Round),
    /// It looks for its primary from this millisecond on.
    Seeks(u64),
    Linked,
}

/// The connection to the primary.
pub(super) struct Line {
    pub(super) to: (usize, u64),
    socket: UnixStream,
    received: Vec<u8>,
    pub(super) client: u64,
    /// The name of the history whose copy comes, and its place.
    copies: Option<(String, u64)>,
    streams: bool,
    /// The primary has died, and the bytes that were on their way are lost.
    is_broken: bool,
    /// What the primary was told last, and when.
    said: Option<u64>,
    said_at: Option<Instant>,
}

impl Line {
    /// Receives so many bytes at most. False: the primary has closed the connection.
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

/// See the [module](self).
#[derive(Default)]
pub(super) struct Follower {
    wishes: VecDeque<Role>,
    stage: Stage,
    line: Option<Line>,
    /// What the data is a part of. `None`: a copy is needed.
    place: Option<Place>,
    /// A transaction without its end.
    transaction: Vec<u8>,
    lane: Option<(usize, ConnId)>,
    requests: u64,
    answered: u64,
    /// Numbers of requests, and the place behind each.
    marks: VecDeque<(u64, u64)>,
    done: u64,
    /// The place behind the copy that is being loaded.
    loads: Option<Place>,
    /// Connections that have ended here. The primary hears it when the link is whole.
    ended: Vec<Line>,
    lines: u64,
    ms: u64,
    of: String,
}

impl std::fmt::Debug for Follower {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let stage = match &self.stage {
            Stage::Rests => "rests",
            Stage::Settles(_) => "settles",
            Stage::Tells(_) => "tells",
            Stage::Meets(_) => "meets",
            Stage::Passes(_) => "passes",
            Stage::Seeks(_) => "seeks",
            Stage::Linked => "is linked",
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

    /// Connections that have ended.
    pub(super) fn take_ended(&mut self) -> Vec<Line> {
        std::mem::take(&mut self.ended)
    }

    /// The bytes that are on their way from the primary never arrive.
    pub(super) fn lose_rest(&mut self) {
        if let Some(line) = &mut self.line {
            line.is_broken = true;
        }
    }

    /// The connection ends. The primary finds that out when it sends something.
    pub(super) fn reset(&mut self) {
        self.transaction.clear();
        self.line = None;
    }

    /// The node dies, and its connection with it.
    pub(super) fn die(&mut self) -> Vec<Line> {
        let Self { ended, line, .. } = std::mem::take(self);
        ended.into_iter().chain(line).collect()
    }

    /// The next step of the role.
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
            // All that has come takes effect, except for a transaction without its end.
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
                    told.try_recv().map_err(|_| "a node cannot lead".to_owned())?;
                }
                // Each core takes over the configuration.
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

    /// The host of the primary, if it is to be looked for now.
    pub(super) fn seeks(&self) -> Option<&str> {
        let is_due = matches!(self.stage, Stage::Seeks(at) if at <= self.ms);
        self.of.split(' ').next().filter(|_| is_due && self.loads.is_none())
    }

    /// Connects to the primary, whose history this is.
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

    /// Hears so many bytes at most of the primary, and says what took effect.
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

    /// Takes what has come as far as it is whole.
    fn take(&mut self, sim: &mut Sim, replicas: &mut Replicas, now: Instant) -> Result<(), String> {
        while let Some(line) = self.line.as_mut().filter(|line| !line.streams) {
            // Empty lines say that the primary lives.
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
                        return Err("a node continues what it does not have".to_owned());
                    };
                    place.id = id.first().map_or(place.id, |id| (*id).into());
                    self.go_on(replicas, place, now);
                }
                ["+FULLRESYNC", id, place] => {
                    line.received.drain(..=end);
                    line.copies = Some((id.to_owned(), place.parse().expect("a place")));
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
                    let (id, end) = line.copies.take().ok_or("a copy without a name")?;
                    relay(replicas, Relayed::Forget, now);
                    self.place = None;
                    self.load(sim, &bytes)?;
                    self.loads = Some(Place { id: id.into(), changed: end, end, db: 0 });
                }
                _ => return Err(format!("a primary says '{text}'")),
            }
        }
        if self.loads.is_some() || self.place.is_none() {
            return Ok(());
        }
        self.take_stream(sim, replicas, now)
    }

    /// Loads a copy in place of the data.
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

    /// The data is at this place of the primary's stream.
    fn go_on(&mut self, replicas: &mut Replicas, place: Place, now: Instant) {
        self.done = self.done.min(place.end);
        self.marks.iter_mut().for_each(|(_, at)| *at = place.end.min(*at));
        let piece = StreamPiece { at: place.end, bytes: Vec::new(), place: place.clone() };
        relay(replicas, Relayed::Piece(piece), now);
        self.place = Some(place);
    }

    /// Does what the stream says. A transaction takes effect when all of it has come.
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
                return Err(format!("the stream says {:?}", request.escape_ascii().to_string()));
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

    /// Reads what the cores reply, and finds out how much took effect.
    fn read_replies(&mut self, sim: &mut Sim) -> Result<(), String> {
        let Some(at) = self.lane else { return Ok(()) };
        let received = sim.connection(at).received.clone();
        let mut bytes = &received[..];
        while let Some((reply, len)) = Value::parse(bytes).expect("well-formed") {
            if crate::sim::link::has_error(&reply) {
                let text = String::from_utf8_lossy(bytes);
                return Err(format!("a replica cannot do what the stream says: {text}"));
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
