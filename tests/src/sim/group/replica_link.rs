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
        StreamBatch, StreamEvent,
        session::{ReplicaHandshake, SyncRequest},
    },
    origin::{ConnId, PeerAddr},
    replication::{
        primary::{ReplEvent, ReplicationSource},
        replica::{
            cluster_role::GroupRole,
            relay::{BacklogMessage, ReplPosition, StreamChunk},
        },
    },
    shared::{SharedState, replication::replication_id::ReplicationId},
};
use eagle_resp::{RespValue, value::frame_len};

use super::member::set_primary;
use crate::{
    raw_client::encode,
    sim::{SimNode, link::for_each_key},
};

/// The delay before reconnecting.
const RECONNECT_MS: u64 = 10;

/// Requests sent to all cores, on one connection per core.
struct CoreBroadcast {
    conns: Vec<(usize, ConnId)>,
    replies: usize,
}

impl CoreBroadcast {
    fn start(sim: &mut SimNode, requests: &[&[u8]]) -> Self {
        let conns = (0..sim.cores.len()).map(|core| {
            let at = sim.connect_as(core, PeerAddr::Internal { holds_locks: false });
            requests.iter().for_each(|word| sim.send(at, &encode(&[word])));
            at
        });
        Self { conns: conns.collect(), replies: requests.len() }
    }

    fn is_done(&self, sim: &mut SimNode) -> bool {
        let is_done = self.conns.iter().all(|at| {
            let mut bytes = &sim.connection(*at).received[..];
            let mut replies = 0;
            while let Ok(Some(len @ 1..)) = frame_len(bytes) {
                (bytes, replies) = (&bytes[len..], replies + 1);
            }
            replies == self.replies
        });
        if is_done {
            self.conns.iter().for_each(|at| sim.disconnect(*at));
        }
        is_done
    }
}

/// The progress of a role change.
#[derive(Default)]
enum RoleState {
    /// The node is a primary, or has no role yet.
    #[default]
    Idle,
    /// Everything received is being applied.
    Draining(GroupRole),
    /// Becoming a primary: the cores start to propagate their changes.
    Promoting(CoreBroadcast),
    /// Becoming a replica: commands that clients have started are finishing.
    Demoting(CoreBroadcast),
    Barrier(CoreBroadcast),
    /// Connecting to the primary, from this millisecond on.
    Connecting(u64),
    Connected,
}

/// The connection to the primary.
pub(super) struct SimPrimaryConn {
    pub(super) to: (usize, u64),
    socket: UnixStream,
    received: Vec<u8>,
    pub(super) client: u64,
    /// The replication ID and offset of the incoming full sync.
    full_sync: Option<(String, u64)>,
    is_streaming: bool,
    /// The primary crashed, and the bytes in flight are lost.
    is_broken: bool,
    /// The last offset acknowledged to the primary, and when.
    acked: Option<u64>,
    acked_at: Option<Instant>,
}

impl SimPrimaryConn {
    /// Reads up to `bytes_max` bytes. Returns false if the primary has closed the connection.
    fn read(&mut self, bytes_max: usize) -> bool {
        let mut chunk = [0; 4096];
        let bytes_max = bytes_max.min(chunk.len());
        match self.socket.read(&mut chunk[..bytes_max]) {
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
pub(super) struct SimReplicaLink {
    pending_roles: VecDeque<GroupRole>,
    state: RoleState,
    link: Option<SimPrimaryConn>,
    /// The position in the primary's stream. `None` if a full sync is needed.
    position: Option<ReplPosition>,
    /// An incomplete transaction.
    transaction: Vec<u8>,
    pipeline: Option<(usize, ConnId)>,
    requests: u64,
    replied: u64,
    /// Request counts, each with the stream offset after that request.
    offsets: VecDeque<(u64, u64)>,
    applied: u64,
    /// The stream position after the full sync that is being loaded.
    loading: Option<ReplPosition>,
    /// Connections closed on this side. The primary learns of it once the network allows.
    closed: Vec<SimPrimaryConn>,
    connects: u64,
    ms: u64,
    primary: String,
}

impl std::fmt::Debug for SimReplicaLink {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = match &self.state {
            RoleState::Idle => "idle",
            RoleState::Draining(_) => "draining",
            RoleState::Promoting(_) => "promoting",
            RoleState::Demoting(_) => "demoting",
            RoleState::Barrier(_) => "barrier",
            RoleState::Connecting(_) => "connecting",
            RoleState::Connected => "connected",
        };
        let is_streaming = self.link.as_ref().map(|link| link.is_streaming);
        let (requests, replied) = (self.requests, self.replied);
        write!(
            out,
            "{state}, streams {is_streaming:?}, {replied}/{requests}, done {}",
            self.applied
        )
    }
}

fn relay(replicas: &mut ReplicationSource, relayed: BacklogMessage, now: Instant) {
    replicas.handle_event(ReplEvent::Relayed(relayed), now);
}

impl SimReplicaLink {
    pub(super) fn request_role(&mut self, role: GroupRole) {
        self.pending_roles.push_back(role);
    }

    pub(super) fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    pub(super) fn connected_to(&self) -> Option<(usize, u64)> {
        self.link.as_ref().map(|link| link.to)
    }

    /// Takes the closed connections.
    pub(super) fn take_closed(&mut self) -> Vec<SimPrimaryConn> {
        std::mem::take(&mut self.closed)
    }

    /// Drops the bytes in flight from the primary.
    pub(super) fn drop_in_flight(&mut self) {
        if let Some(link) = &mut self.link {
            link.is_broken = true;
        }
    }

    /// Resets the connection. The primary notices when it next sends.
    pub(super) fn reset(&mut self) {
        self.transaction.clear();
        self.link = None;
    }

    /// Crashes the node, and returns its connections.
    pub(super) fn crash(&mut self) -> Vec<SimPrimaryConn> {
        let Self { closed, link, .. } = std::mem::take(self);
        closed.into_iter().chain(link).collect()
    }

    /// Advances the role change by one step.
    pub(super) fn step(
        &mut self,
        sim: &mut SimNode,
        replicas: &mut ReplicationSource,
        ms: u64,
        now: Instant,
    ) -> Result<(), String> {
        self.ms = ms;
        self.read_replies(sim)?;
        if let Some(position) = self.loading.take_if(|_| self.replied == self.requests) {
            self.applied = position.end;
            self.resume_at(replicas, position, now);
        }
        let shared = sim.cores[0].shared().clone();
        let is_free =
            matches!(self.state, RoleState::Idle | RoleState::Connecting(_) | RoleState::Connected);
        if is_free && let Some(role) = self.pending_roles.pop_front() {
            let is_replica = !matches!(self.state, RoleState::Idle);
            if shared.config().1.replica.primary == role.replica_of
                && is_replica != role.replica_of.is_empty()
            {
                return Ok(());
            }
            // Apply everything received, except an incomplete transaction.
            self.process_input(sim, replicas, now)?;
            self.transaction.clear();
            self.closed.extend(self.link.take());
            self.position = None;
            self.primary.clone_from(&role.replica_of);
            self.state = RoleState::Draining(role);
        }
        self.state = match std::mem::take(&mut self.state) {
            RoleState::Draining(role) if self.replied < self.requests => RoleState::Draining(role),
            RoleState::Draining(role) if role.replica_of.is_empty() => {
                if !shared.config().1.replica.primary.is_empty() {
                    let (sender, receiver) = mpsc::channel();
                    relay(replicas, BacklogMessage::BecomePrimary(sender), now);
                    receiver.try_recv().map_err(|_| "promotion failed".to_owned())?;
                }
                // Each core picks up the configuration.
                let of = shared.config().1.replica.primary.clone();
                set_primary(&shared, &of);
                RoleState::Promoting(CoreBroadcast::start(sim, &[b"PING"]))
            }
            RoleState::Draining(role) => {
                set_primary(&shared, &role.replica_of);
                RoleState::Demoting(CoreBroadcast::start(sim, &[b"PING"]))
            }
            RoleState::Promoting(broadcast) if broadcast.is_done(sim) => {
                set_primary(&shared, "");
                RoleState::Idle
            }
            RoleState::Demoting(broadcast) if broadcast.is_done(sim) => {
                RoleState::Barrier(CoreBroadcast::start(sim, &[b"MULTI", b"DBSIZE", b"EXEC"]))
            }
            RoleState::Barrier(broadcast) if broadcast.is_done(sim) => {
                let (sender, receiver) = mpsc::channel();
                relay(replicas, BacklogMessage::BecomeReplica(sender), now);
                self.position = receiver.try_recv().ok().flatten();
                self.applied = self.position.as_ref().map_or(0, |position| position.end);
                self.offsets.clear();
                RoleState::Connecting(ms)
            }
            RoleState::Connected if self.link.is_none() => RoleState::Connecting(ms + RECONNECT_MS),
            state => state,
        };
        Ok(())
    }

    /// The primary's host, if a connection attempt is due.
    pub(super) fn connect_target(&self) -> Option<&str> {
        let is_due = matches!(self.state, RoleState::Connecting(at) if at <= self.ms);
        self.primary.split(' ').next().filter(|_| is_due && self.loading.is_none())
    }

    /// Connects to the primary, which has this replication ID.
    pub(super) fn connect(
        &mut self,
        to: (usize, u64),
        replication_id: &ReplicationId,
        shared: &SharedState,
    ) -> ReplEvent {
        let (socket, other) = UnixStream::pair().expect("a pair of sockets");
        socket.set_nonblocking(true).expect("a socket");
        let view = shared.cluster.view().expect("a node of a cluster");
        let since = view.topology.group_of(view.me).map_or(0, |group| group.primary_epoch);
        let mut handshake = ReplicaHandshake::default();
        (handshake.port, handshake.supports_psync2, handshake.version) = (6379, true, Some(9));
        (handshake.node, handshake.primary_epoch) = (Some(view.me), since);
        let mut position = ("?".to_owned(), -1);
        if let Some(known) = &mut self.position {
            // As `PrimaryStream::resume_offset` does.
            let previous = replication_id.previous.as_ref().filter(|(id, _)| *id == known.id);
            if let Some((_, at)) = previous {
                known.end = (*at).clamp(known.last_write, known.end);
            }
            position = (known.id.to_string(), known.end as i64 + 1);
        }
        self.connects += 1;
        // No other connection to that node has this number.
        let client = u64::from_be_bytes(*view.me.bytes().first_chunk().expect("20 bytes"));
        let client = client.wrapping_add(self.connects);
        let conn = ConnId { index: 0, generation: 0 };
        let ip = "10.0.0.9".to_owned();
        let joining = SyncRequest { conn, client, ip, handshake, psync_position: Some(position) };
        self.link = Some(SimPrimaryConn {
            to,
            socket,
            received: Vec::new(),
            client,
            full_sync: None,
            is_streaming: false,
            is_broken: false,
            acked: None,
            acked_at: None,
        });
        self.state = RoleState::Connected;
        ReplEvent::ReplicaConnected(joining, other.into())
    }

    /// Reads up to `bytes_max` bytes from the primary, and acknowledges the applied offset.
    pub(super) fn receive(
        &mut self,
        sim: &mut SimNode,
        replicas: &mut ReplicationSource,
        bytes_max: usize,
        now: Instant,
    ) -> Result<Vec<ReplEvent>, String> {
        let Some(link) = &mut self.link else { return Ok(Vec::new()) };
        let is_closed = bytes_max > 0 && (link.is_broken || !link.read(bytes_max));
        self.process_input(sim, replicas, now)?;
        if is_closed {
            self.reset();
            return Ok(Vec::new());
        }
        let (applied, Some(link)) = (self.applied, &mut self.link) else { return Ok(Vec::new()) };
        let is_late = link.acked_at.is_none_or(|at| (now - at).as_secs() >= 1);
        if !link.is_streaming || self.loading.is_some() || link.acked == Some(applied) && !is_late {
            return Ok(Vec::new());
        }
        (link.acked, link.acked_at) = (Some(applied), Some(now));
        let ack = StreamEvent::ReplicaAck { client: link.client, applied, synced: None };
        Ok(vec![ReplEvent::Batch(StreamBatch { events: vec![(ack, 0)], ..StreamBatch::default() })])
    }

    /// Processes all complete input.
    fn process_input(
        &mut self,
        sim: &mut SimNode,
        replicas: &mut ReplicationSource,
        now: Instant,
    ) -> Result<(), String> {
        while let Some(link) = self.link.as_mut().filter(|link| !link.is_streaming) {
            // Empty lines are keepalives.
            let Some(end) = link.received.iter().position(|byte| *byte == b'\n') else {
                return Ok(());
            };
            let text = String::from_utf8_lossy(&link.received[..end]).trim().to_owned();
            let args: Vec<&str> = text.split(' ').collect();
            match args[..] {
                ["+CONTINUE", ref id @ ..] => {
                    link.received.drain(..=end);
                    link.is_streaming = true;
                    let Some(mut position) = self.position.take() else {
                        return Err("+CONTINUE without a stream position".to_owned());
                    };
                    position.id = id.first().map_or(position.id, |id| (*id).into());
                    self.resume_at(replicas, position, now);
                }
                ["+FULLRESYNC", id, position] => {
                    link.received.drain(..=end);
                    link.full_sync = Some((id.to_owned(), position.parse().expect("an offset")));
                }
                [""] => drop(link.received.drain(..=end)),
                [len] if len.starts_with('$') => {
                    let len: usize = len[1..].parse().expect("a length");
                    if link.received.len() < end + 1 + len {
                        return Ok(());
                    }
                    let bytes: Vec<u8> =
                        link.received.drain(..end + 1 + len).skip(end + 1).collect();
                    link.is_streaming = true;
                    let (id, end) = link.full_sync.take().ok_or("full sync without an ID")?;
                    relay(replicas, BacklogMessage::Invalidate, now);
                    self.position = None;
                    self.load_full_sync(sim, &bytes)?;
                    self.loading =
                        Some(ReplPosition { id: id.into(), last_write: end, end, db: 0 });
                }
                // The primary is not ready, and closes the link.
                ["-NOMASTERLINK", ..] => drop(link.received.drain(..=end)),
                _ => return Err(format!("unexpected line from the primary: '{text}'")),
            }
        }
        if self.loading.is_some() || self.position.is_none() {
            return Ok(());
        }
        self.apply_stream(sim, replicas, now)
    }

    /// Replaces the data with a full sync.
    fn load_full_sync(&mut self, sim: &mut SimNode, bytes: &[u8]) -> Result<(), String> {
        let at = self.pipeline(sim);
        let mut send = |args: &[&[u8]]| {
            sim.send(at, &encode(args));
            self.requests += 1;
        };
        send(&[b"FLUSHALL"]);
        send(&[b"FUNCTION", b"FLUSH"]);
        for_each_key(bytes, &mut send)?;
        send(&[b"SELECT", b"0"]);
        self.offsets.clear();
        Ok(())
    }

    /// Resumes from this position in the primary's stream.
    fn resume_at(
        &mut self,
        replicas: &mut ReplicationSource,
        position: ReplPosition,
        now: Instant,
    ) {
        self.applied = self.applied.min(position.end);
        self.offsets.iter_mut().for_each(|(_, at)| *at = position.end.min(*at));
        let chunk = StreamChunk {
            start_offset: position.end,
            bytes: Vec::new(),
            position: position.clone(),
        };
        relay(replicas, BacklogMessage::Chunk(chunk), now);
        self.position = Some(position);
    }

    /// Applies the stream. A transaction is applied once it has arrived completely.
    fn apply_stream(
        &mut self,
        sim: &mut SimNode,
        replicas: &mut ReplicationSource,
        now: Instant,
    ) -> Result<(), String> {
        let at = self.pipeline(sim);
        let (Some(link), Some(position)) = (&mut self.link, &mut self.position) else {
            return Ok(());
        };
        let (start, mut commands) = (position.end, Vec::new());
        while let Ok(Some(len @ 1..)) = frame_len(&link.received) {
            let request: Vec<u8> = link.received.drain(..len).collect();
            let Ok(Some((RespValue::Array(args), _))) = RespValue::parse(&request) else {
                return Err(format!("malformed stream: {:?}", request.escape_ascii().to_string()));
            };
            let Some(RespValue::Bulk(name)) = args.first() else { continue };
            let is = |other: &[u8]| name.eq_ignore_ascii_case(other);
            if is(b"MULTI") || !self.transaction.is_empty() {
                self.transaction.extend_from_slice(&request);
                if !is(b"EXEC") {
                    continue;
                }
            }
            let is_keepalive = is(b"PING") || is(b"REPLCONF");
            let unit = match std::mem::take(&mut self.transaction) {
                transaction if transaction.is_empty() => request,
                transaction => transaction,
            };
            position.end += unit.len() as u64;
            if !is_keepalive {
                position.last_write =
                    if is(b"SELECT") { position.last_write } else { position.end };
                let mut rest = &unit[..];
                while let Ok(Some(len @ 1..)) = frame_len(rest) {
                    (self.requests, rest) = (self.requests + 1, &rest[len..]);
                }
                sim.send(at, &unit);
            }
            commands.extend_from_slice(&unit);
        }
        if !commands.is_empty() {
            self.offsets.push_back((self.requests, position.end));
            let chunk =
                StreamChunk { start_offset: start, bytes: commands, position: position.clone() };
            relay(replicas, BacklogMessage::Chunk(chunk), now);
        }
        Ok(())
    }

    fn pipeline(&mut self, sim: &mut SimNode) -> (usize, ConnId) {
        *self
            .pipeline
            .get_or_insert_with(|| sim.connect_as(0, PeerAddr::Internal { holds_locks: false }))
    }

    /// Reads the cores' replies and advances the applied offset.
    fn read_replies(&mut self, sim: &mut SimNode) -> Result<(), String> {
        let Some(at) = self.pipeline else { return Ok(()) };
        let received = sim.connection(at).received.clone();
        let mut bytes = &received[..];
        while let Some((reply, len)) = RespValue::parse(bytes).expect("well-formed") {
            if crate::sim::link::has_error(&reply) {
                let text = String::from_utf8_lossy(bytes);
                return Err(format!("a replica failed to apply the stream: {text}"));
            }
            (bytes, self.replied) = (&bytes[len..], self.replied + 1);
        }
        if bytes.len() < received.len() {
            sim.set_received(at, bytes.to_vec());
        }
        while let Some((_, position)) =
            self.offsets.front().filter(|(last, _)| *last <= self.replied)
        {
            self.applied = *position;
            self.offsets.pop_front();
        }
        Ok(())
    }
}
