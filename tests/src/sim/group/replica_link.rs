//! Simulates the threads that change a node's role and replicate from its primary
//! (`eagle_node::replication::replica`). The link itself is the server's state machine, of which
//! this module is a second driver.
//!
//! ```text
//!  role ─▶ Draining ─┬─▶ Promoting ─▶ primary
//!                    └─▶ Demoting ─▶ Barrier ─▶ Replicating: `LinkMachine`
//! ```

use std::{
    collections::{BTreeMap, VecDeque},
    io::{ErrorKind, Read as _},
    os::unix::net::UnixStream,
    sync::mpsc,
    time::Instant,
};

use eagle_node::{
    core::replication::{ReplicaHandshake, SyncRequest},
    engine::replication::{StreamBatch, StreamEvent},
    origin::{ConnId, PeerAddr},
    replication::{
        primary::{ReplEvent, ReplicationSource},
        replica::{
            cluster_role::GroupRole,
            fsync_ack::FsyncSchedule,
            link_machine::{
                ApplyMode, LinkAction, LinkEvent, LinkMachine, LinkOptions, PrimaryHandshake,
                ProtocolError,
            },
            position_mark::SavedPosition,
            relay::BacklogMessage,
        },
        rewind::{PAYLOAD_PREFIX, RewindRequest},
    },
    shared::{
        SharedState,
        colocation::KeyColocation,
        replication::{primary_link::SyncKind, replication_id::ReplicationId},
    },
};
use eagle_pmem::SlotMap;
use eagle_resp::{RespValue, value::frame_len};

use super::{
    member::set_primary,
    rewind::{LoadCounts, RewindPhase, transfer},
};
use crate::{
    raw_client::encode,
    sim::{SimNode, link::for_each_key},
};

/// The default of `repl-timeout`.
const TIMEOUT_MS: u64 = 60_000;
/// How often, per step, a pool becomes short of space or recovers: once in this many.
const MODE_CHANGE_STEPS: u32 = 2000;
/// The most requests of a rewind that are sent in one step.
const REWIND_REQUESTS_MAX: usize = 32;

/// Requests sent to all cores, on one connection per core.
struct CoreBroadcast {
    conns: Vec<(usize, ConnId)>,
    replies: usize,
}

impl CoreBroadcast {
    fn start(sim: &mut SimNode, requests: &[&[u8]]) -> Self {
        let conns = (0..sim.cores.len()).map(|core| {
            let at = sim.connect_as(core, PeerAddr::INTERNAL);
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
    Replicating,
}

/// The connection to the primary.
pub(super) struct SimPrimaryConn {
    pub(super) to: (usize, u64),
    socket: UnixStream,
    received: Vec<u8>,
    pub(super) client: u64,
    /// `PSYNC` has its reply, and the snapshot has arrived if there is one.
    is_streaming: bool,
    /// The next line is the length of a snapshot.
    awaits_snapshot: bool,
    has_requested_rewind: bool,
    /// What the primary has sent before the stream.
    sync_kind: SyncKind,
    /// The primary crashed, and the bytes in flight are lost.
    is_broken: bool,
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

/// A connection to a core.
struct SimPipeline {
    conn: (usize, ConnId),
    requests: u64,
    replied: u64,
}

/// The simulated replica side of replication. See the [module](self).
#[derive(Default)]
pub(super) struct SimReplicaLink {
    pending_roles: VecDeque<GroupRole>,
    state: RoleState,
    machine: Option<LinkMachine>,
    link: Option<SimPrimaryConn>,
    /// The machine has asked for a connection, or believes that it has one.
    is_connecting: bool,
    is_connected: bool,
    pipelines: BTreeMap<usize, SimPipeline>,
    /// Each batch in flight: its core, and the number of its last request there.
    in_flight: VecDeque<(usize, u64)>,
    /// A full sync or a rewind is being loaded.
    is_loading: bool,
    /// If that is a rewind, its unsent requests.
    rewind_requests: Option<VecDeque<Vec<u8>>>,
    /// Counted over all starts.
    pub(super) counts: LoadCounts,
    /// The contents of `eagle.resume`, and whether they are from before the last start.
    saved: Option<SavedPosition>,
    is_inherited: bool,
    is_short_of_space: bool,
    /// The node hands over. A simulated shutdown saves no backlog, and needs the position instead.
    pub(super) is_handing_over: bool,
    /// Acknowledgements that have not been sent.
    acks: Vec<u64>,
    /// Its syncs, and the connection that waits for the one in flight.
    fsyncs: FsyncSchedule,
    fsync_conn: Option<(usize, ConnId)>,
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
            RoleState::Replicating => "replicating",
        };
        let is_streaming = self.link.as_ref().map(|link| link.is_streaming);
        let applied = self.machine.as_ref().map(LinkMachine::applied_offset);
        let batches = self.in_flight.len();
        write!(out, "{state}, streams {is_streaming:?}, {batches} in flight, done {applied:?}")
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
        self.is_loading
    }

    pub(super) fn is_loading_full_sync(&self) -> bool {
        self.is_loading && self.rewind_requests.is_none()
    }

    pub(super) fn rewind_phase(&self) -> Option<RewindPhase> {
        if self.rewind_requests.is_some() {
            return Some(RewindPhase::Loading);
        }
        let link = self.link.as_ref().filter(|link| link.has_requested_rewind)?;
        match link.sync_kind {
            SyncKind::Rewind => Some(RewindPhase::Loaded),
            _ => (!link.is_streaming).then_some(RewindPhase::Requested),
        }
    }

    pub(super) fn connected_to(&self) -> Option<(usize, u64)> {
        self.link.as_ref().map(|link| link.to)
    }

    /// The offset that the link has received, if it is up.
    pub(super) fn received_offset(&self) -> Option<u64> {
        let is_up = self.link.as_ref().is_some_and(|link| link.is_streaming);
        self.machine.as_ref().filter(|_| is_up).map(LinkMachine::received_offset)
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
        self.link = None;
    }

    /// Crashes the node, and returns its connections. The saved position survives.
    pub(super) fn crash(&mut self) -> Vec<SimPrimaryConn> {
        let Self { closed, link, saved, counts, .. } = std::mem::take(self);
        (self.saved, self.is_inherited, self.counts) = (saved, true, counts);
        closed.into_iter().chain(link).collect()
    }

    /// Forgets the saved position, as a start does that cannot trust it.
    pub(super) fn forget_position(&mut self) {
        self.saved = None;
    }

    /// After a crash, starts the backlog at the position of the recovered data.
    fn relay_recovered(&mut self, sim: &SimNode, replicas: &mut ReplicationSource, now: Instant) {
        if std::mem::take(&mut self.is_inherited)
            && let Some(saved) = &self.saved
        {
            let marks = sim.cores.iter().map(|core| core.shard().replica_mark());
            if let Some(position) = saved.advanced_by(marks) {
                relay(replicas, BacklogMessage::Recovered(position), now);
            }
        }
    }

    fn apply_mode(&self) -> ApplyMode {
        // A replica may also stop recording its position, as after `replica-read-only no`.
        let write_bytes_max = self.is_short_of_space.then_some(128 << 10);
        ApplyMode {
            records_position: !self.is_short_of_space,
            syncs_always: false,
            write_bytes_max,
        }
    }

    /// Advances the link and the role change by one step.
    pub(super) fn step(
        &mut self,
        sim: &mut SimNode,
        replicas: &mut ReplicationSource,
        ms: u64,
        now: Instant,
    ) -> Result<(), String> {
        self.ms = ms;
        let steps = MODE_CHANGE_STEPS / if self.is_short_of_space { 10 } else { 1 };
        self.is_short_of_space ^= sim.rng.u32(..steps) == 0;
        self.is_short_of_space &= !self.is_handing_over;
        self.load_rewind(sim)?;
        self.read_replies(sim)?;
        self.drive(sim, replicas, now)?;
        let shared = sim.cores[0].shared().clone();
        let is_free = matches!(self.state, RoleState::Idle | RoleState::Replicating);
        if is_free
            && !self.is_loading
            && let Some(role) = self.pending_roles.pop_front()
        {
            let is_replica = !matches!(self.state, RoleState::Idle);
            if shared.config().1.replica.primary == role.replica_of
                && is_replica != role.replica_of.is_empty()
            {
                return Ok(());
            }
            self.closed.extend(self.link.take());
            (self.is_connecting, self.is_connected) = (false, false);
            self.handle(LinkEvent::Stop)?;
            self.primary.clone_from(&role.replica_of);
            self.state = RoleState::Draining(role);
        }
        self.machine.take_if(|machine| machine.is_finished());
        self.state = self.next_role_state(sim, replicas, now)?;
        Ok(())
    }

    fn next_role_state(
        &mut self,
        sim: &mut SimNode,
        replicas: &mut ReplicationSource,
        now: Instant,
    ) -> Result<RoleState, String> {
        let shared = sim.cores[0].shared().clone();
        Ok(match std::mem::take(&mut self.state) {
            RoleState::Draining(role) if self.machine.is_some() => RoleState::Draining(role),
            RoleState::Draining(role) if role.replica_of.is_empty() => {
                if !shared.config().1.replica.primary.is_empty() {
                    self.relay_recovered(sim, replicas, now);
                    let (sender, receiver) = mpsc::channel();
                    relay(replicas, BacklogMessage::BecomePrimary(sender), now);
                    receiver.try_recv().map_err(|_| "promotion failed".to_owned())?;
                }
                self.saved = None;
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
                self.relay_recovered(sim, replicas, now);
                let (sender, receiver) = mpsc::channel();
                relay(replicas, BacklogMessage::BecomeReplica(sender), now);
                let colocation = KeyColocation::new(&[], SlotMap::Modulo, sim.cores.len() as u16);
                let options =
                    LinkOptions { is_group_member: true, colocation, seed: sim.rng.u64(..) };
                let position = receiver.try_recv().ok().flatten();
                self.close_pipelines(sim);
                self.machine = Some(LinkMachine::new(options, self.apply_mode(), position));
                RoleState::Replicating
            }
            state => state,
        })
    }

    /// Passes an event to the machine, and closes the connection if it asks for that.
    fn handle(&mut self, event: LinkEvent<'_>) -> Result<(), String> {
        let Some(machine) = &mut self.machine else { return Ok(()) };
        let result = machine.handle(event, self.ms);
        self.check(result)
    }

    fn check(&mut self, result: Result<(), ProtocolError>) -> Result<(), String> {
        match result {
            Ok(()) => return Ok(()),
            Err(ProtocolError::Timeout) => {}
            // The primary is not ready.
            Err(ProtocolError::SyncRejected(reply)) if reply.starts_with("-NOMASTERLINK") => {}
            Err(error) => return Err(format!("the link to the primary has failed: {error}")),
        }
        self.closed.extend(self.link.take());
        Ok(())
    }

    /// Performs the machine's actions.
    fn drive(
        &mut self,
        sim: &mut SimNode,
        replicas: &mut ReplicationSource,
        now: Instant,
    ) -> Result<(), String> {
        let shared = sim.cores[0].shared();
        if self.link.is_none() && shared.primary_link.is_up() {
            shared.primary_link.mark_down("", sim.now().unix.0);
        }
        if self.link.is_none() && !self.is_loading && std::mem::take(&mut self.is_connected) {
            self.handle(LinkEvent::Disconnected)?;
        }
        let mode = self.apply_mode();
        let Some(machine) = &mut self.machine else { return Ok(()) };
        machine.set_mode(mode);
        let polled = machine.poll(self.ms);
        self.check(polled)?;
        while let Some(action) = self.machine.as_mut().and_then(LinkMachine::next_action) {
            match action {
                LinkAction::Connect => self.is_connecting = true,
                LinkAction::RequestSync(..) => return Err("PSYNC without a connection".to_owned()),
                LinkAction::LoadFullSync(_) => {
                    self.link.iter_mut().for_each(|link| link.awaits_snapshot = true);
                }
                LinkAction::ReportUp { position, .. } => {
                    // A simulated full sync is not synced at its end.
                    self.fsyncs.resume_at(position.end, false);
                    self.link.iter_mut().for_each(|link| link.is_streaming = true);
                    let kind = self.link.as_ref().map_or(SyncKind::Full, |link| link.sync_kind);
                    sim.cores[0].shared().primary_link.mark_up(kind);
                }
                LinkAction::Apply(batch) => {
                    self.send(sim, batch.core, &batch.to_bytes());
                    let pipeline = self.pipelines.get_mut(&batch.core).expect("it was opened");
                    pipeline.requests += batch.requests().count() as u64 - 1;
                    self.in_flight.push_back((batch.core, pipeline.requests));
                }
                LinkAction::SavePosition(saved) => self.saved = saved,
                LinkAction::Relay(message) => relay(replicas, message, now),
                LinkAction::Acknowledge { applied } => self.acks.push(applied),
                LinkAction::ReportBackoff(..) => {}
            }
        }
        self.poll_fsync(sim);
        Ok(())
    }

    /// Starts the syncs that are due, and acknowledges those that have finished.
    fn poll_fsync(&mut self, sim: &mut SimNode) {
        let Some(machine) = self.machine.as_ref().filter(|link| link.is_streaming()) else {
            return;
        };
        let before = self.fsyncs.synced_offset();
        let is_done = |at: &mut _| sim.connection(*at).received.starts_with(b"*2\r\n:1");
        if let Some(conn) = self.fsync_conn.take_if(is_done) {
            sim.disconnect(conn);
            self.fsyncs.on_synced();
        }
        if self.fsyncs.poll(machine, sim.cores[0].shared().config().1.sync(), self.ms) {
            let conn = sim.connect_as(0, PeerAddr::INTERNAL);
            sim.send(conn, &encode(&[b"WAITAOF", b"1", b"0", b"0"]));
            self.fsync_conn = Some(conn);
        }
        self.acks.extend((self.fsyncs.synced_offset() > before).then(|| machine.applied_offset()));
    }

    /// The primary's host, if a connection attempt is due.
    pub(super) fn connect_target(&self) -> Option<&str> {
        self.primary.split(' ').next().filter(|_| self.is_connecting)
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
        handshake.syncs_on_request = true;
        let previous_id = replication_id.previous.clone();
        let branch = previous_id.as_ref().map(|(id, offset)| (&**id, *offset));
        let request = branch.and_then(|branch| RewindRequest::encode_own(shared, branch));
        let has_requested_rewind = request.is_some();
        handshake.rewind_request = request.map(Into::into);
        let primary =
            PrimaryHandshake { previous_id, promotion_offset: None, timeout_ms: TIMEOUT_MS };
        self.handle(LinkEvent::Connected(primary)).expect("it cannot fail");
        let Some(LinkAction::RequestSync(id, first)) =
            self.machine.as_mut().and_then(LinkMachine::next_action)
        else {
            panic!("a new connection sends PSYNC");
        };
        self.connects += 1;
        // No other connection to that node has this number.
        let client = u64::from_be_bytes(*view.me.bytes().first_chunk().expect("20 bytes"));
        let client = client.wrapping_add(self.connects);
        let conn = ConnId { index: 0, generation: 0 };
        let (ip, psync_position) = ("10.0.0.9".to_owned(), Some((id.to_string(), first)));
        let joining = SyncRequest { conn, client, ip, handshake, psync_position };
        self.link = Some(SimPrimaryConn {
            to,
            socket,
            received: Vec::new(),
            client,
            is_streaming: false,
            awaits_snapshot: false,
            has_requested_rewind,
            sync_kind: SyncKind::Partial,
            is_broken: false,
        });
        (self.is_connecting, self.is_connected, self.acks) = (false, true, Vec::new());
        ReplEvent::ReplicaConnected(joining, other.into())
    }

    /// Reads up to `bytes_max` bytes from the primary. Returns the acknowledgements for it.
    pub(super) fn receive(
        &mut self,
        sim: &mut SimNode,
        replicas: &mut ReplicationSource,
        bytes_max: usize,
        now: Instant,
    ) -> Result<Vec<ReplEvent>, String> {
        let wants_input = self.machine.as_ref().is_some_and(LinkMachine::wants_input);
        let Some(link) = &mut self.link else { return Ok(Vec::new()) };
        let reads = bytes_max > 0 && (wants_input || !link.is_streaming) && !self.is_loading;
        let is_closed = reads && (link.is_broken || !link.read(bytes_max));
        self.process_input(sim, replicas, now)?;
        if is_closed {
            self.reset();
        }
        let Some(SimPrimaryConn { client, .. }) = self.link else { return Ok(Vec::new()) };
        let synced = Some(self.fsyncs.synced_offset());
        let ack = |applied| {
            let events = vec![(StreamEvent::ReplicaAck { client, applied, synced }, 0)];
            ReplEvent::Batch(StreamBatch { events, ..StreamBatch::default() })
        };
        Ok(self.acks.drain(..).map(ack).collect())
    }

    /// Processes all complete input.
    fn process_input(
        &mut self,
        sim: &mut SimNode,
        replicas: &mut ReplicationSource,
        now: Instant,
    ) -> Result<(), String> {
        while let Some(link) = self.link.as_mut().filter(|_| !self.is_loading) {
            if link.is_streaming {
                let bytes = std::mem::take(&mut link.received);
                if !bytes.is_empty() {
                    self.handle(LinkEvent::Received(&bytes))?;
                }
                return self.drive(sim, replicas, now);
            }
            let Some(end) = link.received.iter().position(|byte| *byte == b'\n') else { break };
            let line = String::from_utf8_lossy(&link.received[..end]).trim().to_owned();
            let rewind_len =
                line.strip_prefix(PAYLOAD_PREFIX).filter(|_| link.has_requested_rewind);
            let len = rewind_len.or(line.strip_prefix('$')).filter(|_| link.awaits_snapshot);
            let len: Option<usize> = len.map(|len| len.parse().expect("a length"));
            if link.received.len() <= end + len.unwrap_or(0) {
                break;
            }
            let rest: Vec<u8> =
                link.received.drain(..=end + len.unwrap_or(0)).skip(end + 1).collect();
            if rewind_len.is_some() {
                link.sync_kind = SyncKind::Rewind;
                self.handle(LinkEvent::ReplacingData)?;
                sim.rewind_files.payload = Some(rest);
                self.load_rewind(sim)?;
            } else if len.is_some() {
                link.sync_kind = SyncKind::Full;
                self.handle(LinkEvent::ReplacingData)?;
                self.load_full_sync(sim, &rest)?;
            } else if !line.is_empty() {
                // Empty lines are keepalives.
                self.handle(LinkEvent::SyncReply(&line))?;
            }
            self.drive(sim, replicas, now)?;
        }
        Ok(())
    }

    /// Replaces the data with a full sync.
    fn load_full_sync(&mut self, sim: &mut SimNode, bytes: &[u8]) -> Result<(), String> {
        self.is_loading = true;
        self.close_pipelines(sim);
        let mut send = |args: &[&[u8]]| {
            self.send(sim, 0, &encode(args));
        };
        send(&[b"FLUSHALL"]);
        send(&[b"FUNCTION", b"FLUSH"]);
        for_each_key(bytes, &mut send)
    }

    /// Starts or continues to load the node's payload of a rewind, also one from before a crash.
    /// That takes many steps, so that a crash can leave any part of it.
    fn load_rewind(&mut self, sim: &mut SimNode) -> Result<(), String> {
        let Some(payload) = &sim.rewind_files.payload else { return Ok(()) };
        if !std::mem::replace(&mut self.is_loading, true) {
            self.rewind_requests = Some(transfer::load_requests(payload)?);
            self.close_pipelines(sim);
        }
        // The load ends when all requests have replies, so each step sends at least one.
        for _ in 0..sim.rng.usize(1..=REWIND_REQUESTS_MAX) {
            if let Some(request) = self.rewind_requests.as_mut().and_then(VecDeque::pop_front) {
                self.send(sim, 0, &request);
            }
        }
        Ok(())
    }

    /// Sends a request to a core, and returns its number there.
    fn send(&mut self, sim: &mut SimNode, core: usize, request: &[u8]) -> u64 {
        let pipeline = self.pipelines.entry(core).or_insert_with(|| SimPipeline {
            conn: sim.connect_as(core, PeerAddr::INTERNAL),
            requests: 0,
            replied: 0,
        });
        sim.send(pipeline.conn, request);
        pipeline.requests += 1;
        pipeline.requests
    }

    fn close_pipelines(&mut self, sim: &mut SimNode) {
        self.fsyncs = FsyncSchedule::default();
        self.fsync_conn.take().into_iter().for_each(|conn| sim.disconnect(conn));
        std::mem::take(&mut self.pipelines).values().for_each(|open| sim.disconnect(open.conn));
    }

    /// Reads the cores' replies, and reports what has been applied.
    fn read_replies(&mut self, sim: &mut SimNode) -> Result<(), String> {
        for pipeline in self.pipelines.values_mut() {
            let received = sim.connection(pipeline.conn).received.clone();
            let mut bytes = &received[..];
            while let Some((reply, len)) = RespValue::parse(bytes).expect("well-formed") {
                if crate::sim::link::has_error(&reply) {
                    let text = String::from_utf8_lossy(bytes);
                    return Err(format!("a replica failed to apply the stream: {text}"));
                }
                (bytes, pipeline.replied) = (&bytes[len..], pipeline.replied + 1);
            }
            if bytes.len() < received.len() {
                sim.set_received(pipeline.conn, bytes.to_vec());
            }
        }
        while self.in_flight.front().is_some_and(|(at, last)| *last <= self.pipelines[at].replied) {
            self.in_flight.pop_front();
            self.handle(LinkEvent::BatchApplied)?;
        }
        if self.is_loading && self.pipelines.values().all(|open| open.replied == open.requests) {
            self.is_loading = false;
            sim.rewind_files.payload = None;
            match (self.rewind_requests.take(), &self.machine) {
                (None, _) => self.counts.full_syncs += 1,
                (Some(_), Some(_)) => self.counts.rewinds += 1,
                (Some(_), None) => self.counts.repeated_rewinds += 1,
            }
            self.close_pipelines(sim);
            self.handle(LinkEvent::FullSyncLoaded)?;
            self.handle(LinkEvent::CaughtUp)?;
        }
        Ok(())
    }
}
