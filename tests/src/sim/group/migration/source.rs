//! Simulates a node's `migration` thread: a second driver of the server's `SourceMachine`.

use std::{
    collections::VecDeque,
    io::{ErrorKind, Read as _},
    os::unix::net::UnixStream,
    sync::{Arc, mpsc},
};

use eagle_node::{
    cluster::migration::{
        context::AttemptId,
        slot_filter::SlotFilter,
        source_machine::{
            ForwardingProgress, SourceAction, SourceEvent, SourceMachine, SourceReport,
            SyncSlotsRequest,
        },
    },
    core::replication::{ReplicaHandshake, SyncRequest},
    engine::replication::{StreamBatch, StreamEvent},
    origin::ConnId,
    replication::{primary::ReplEvent, replica::relay::BacklogMessage},
    topology::{SlotSet, TopologyEntry},
};
use eagle_shard::slot::SlotId;

use super::{ThreadScope, connections::ConnectionId, faults::MigrationStep};
use crate::sim::link::for_each_key;

/// The number of connections that carry keys.
const PIPELINES: usize = 2;
/// How long the target may be silent: before the snapshot is durable, and on the control connection
/// after that.
const TARGET_TIMEOUT_MS: u64 = 20_000;
const HANDOVER_TIMEOUT_MS: u64 = 2_000;

/// Receives the node's snapshot and replication stream, as the `slot-stream` thread does.
struct SimRecorder {
    slots: SlotSet,
    client: u64,
    socket: UnixStream,
    /// What has arrived before the stream.
    received: Vec<u8>,
    filter: Option<SlotFilter>,
    /// The recorded commands that have not been forwarded.
    unsent: VecDeque<Vec<u8>>,
}

impl SimRecorder {
    fn start(slots: &SlotSet, scope: &mut ThreadScope<'_>) -> Self {
        let (socket, other) = UnixStream::pair().expect("a pair of sockets");
        socket.set_nonblocking(true).expect("a socket");
        let mut handshake = ReplicaHandshake::default();
        (handshake.supports_psync2, handshake.slots) = (true, slots.clone());
        let (client, now) = (scope.group.world.rng.u64(..), scope.group.now());
        let (conn, ip) = (ConnId { index: 0, generation: 0 }, String::new());
        let psync_position = Some(("?".to_owned(), -1));
        let request = SyncRequest { conn, client, ip, handshake, psync_position };
        let event = ReplEvent::ReplicaConnected(request, other.into());
        scope.member().replicas().handle_event(event, now);
        let (received, unsent) = (Vec::new(), VecDeque::new());
        Self { slots: slots.clone(), client, socket, received, filter: None, unsent }
    }

    /// Sends an event about this connection to the replication thread.
    fn notify(&self, event: fn(u64) -> StreamEvent, scope: &mut ThreadScope<'_>) {
        let (events, now) = (vec![(event(self.client), 0)], scope.group.now());
        let batch = ReplEvent::Batch(StreamBatch { events, ..StreamBatch::default() });
        scope.member().replicas().handle_event(batch, now);
    }

    /// Reads up to `bytes_max` bytes, and records the commands among them.
    fn receive(&mut self, bytes_max: usize) -> Result<(), String> {
        let mut chunk = vec![0; bytes_max];
        match self.socket.read(&mut chunk) {
            Ok(len) if len > 0 || bytes_max == 0 => self.received.extend_from_slice(&chunk[..len]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            _ => return Err("the stream has ended".to_owned()),
        }
        let Some(filter) = &mut self.filter else { return Ok(()) };
        let bytes = std::mem::take(&mut self.received);
        filter.receive(&bytes, |request| self.unsent.push_back(request.to_vec()))
    }

    /// The snapshot, once it has arrived. It follows `+FULLRESYNC id offset` and its length.
    fn take_snapshot(&mut self) -> Option<Vec<u8>> {
        let mut lines = self.received.trim_ascii_start().splitn(3, |byte| *byte == b'\n');
        let mut number_after = |separator| {
            let line = String::from_utf8_lossy(lines.next()?);
            line.trim_end().rsplit_once(separator)?.1.parse::<usize>().ok()
        };
        let (offset, len) = (number_after(' ')?, number_after('$')?);
        let (snapshot, rest) = lines.next()?.split_at_checked(len)?;
        let snapshot = snapshot.to_vec();
        self.received = rest.to_vec();
        self.filter = Some(SlotFilter::new(&self.slots, offset as u64));
        Some(snapshot)
    }
}

/// The simulated thread. See the [module](self).
pub(super) struct SimSource {
    machine: SourceMachine,
    /// The next action, and when it was started.
    action: SourceAction,
    started_ms: Option<u64>,
    /// The ticket of the action's proposal.
    ticket: Option<u64>,
    target: usize,
    control: Vec<ConnectionId>,
    pipelines: Vec<ConnectionId>,
    cores: Vec<ConnectionId>,
    recorder: Option<SimRecorder>,
    last_failure: String,
}

impl SimSource {
    pub(super) fn new(seed: u64) -> Self {
        let mut machine = SourceMachine::new(seed);
        Self {
            action: machine.next_action(),
            machine,
            started_ms: None,
            ticket: None,
            target: 0,
            control: Vec::new(),
            pipelines: Vec::new(),
            cores: Vec::new(),
            recorder: None,
            last_failure: String::new(),
        }
    }

    /// Performs up to `count` actions.
    pub(super) fn step(&mut self, scope: &mut ThreadScope<'_>, count: usize) -> Result<(), String> {
        self.recorder.iter().for_each(|recorder| recorder.notify(StreamEvent::ReplicaAlive, scope));
        for _ in 0..count {
            let action = self.action.clone();
            if self.started_ms.is_none() {
                self.started_ms = Some(scope.group.ms);
                scope.steps.extend(step_of(&action).map(|step| (step, scope.node)));
                self.start(&action, scope);
            }
            let result = match &action {
                SourceAction::Propose(entry) => {
                    let result = scope.propose(entry, &mut self.ticket)?;
                    result.map(|result| result.map(|()| SourceEvent::Done))
                }
                _ => self.poll(&action, scope).transpose(),
            };
            let Some(result) = result else { break };
            self.machine.handle(result.unwrap_or_else(SourceEvent::Failed), &scope.context());
            (self.action, self.started_ms, self.ticket) = (self.machine.next_action(), None, None);
        }
        Ok(())
    }

    fn start(&mut self, action: &SourceAction, scope: &mut ThreadScope<'_>) {
        let shared = Arc::clone(scope.member().shared());
        match action {
            SourceAction::Connect(id) => {
                let mut nodes = 0..scope.group.members.len();
                self.target = nodes.find(|at| scope.group.world.id(*at) == *id).expect("a member");
                self.control = vec![scope.connect(self.target, 0)];
            }
            SourceAction::SyncSlots(request, attempt) => {
                scope.send(&self.control, &syncslots(request.name(), *attempt));
            }
            SourceAction::OpenPipelines(attempt) => {
                self.pipelines = (0..PIPELINES).map(|at| scope.connect(self.target, at)).collect();
                scope.send(&self.pipelines, &syncslots("FEED", *attempt));
            }
            SourceAction::SendSnapshot(slots) => {
                self.recorder = Some(SimRecorder::start(slots, scope));
            }
            // The simulated disk is not synced by time, so this is only a round trip.
            SourceAction::AwaitDurable => scope.send(&self.control, &["PING"]),
            SourceAction::PingTarget => scope.send(&self.pipelines, &["PING"]),
            SourceAction::Freeze(slots) => {
                shared.cluster.freeze_slots(Some(&Arc::new(slots.iter().collect())));
            }
            SourceAction::Unfreeze => shared.cluster.freeze_slots(None),
            SourceAction::StartBarrier | SourceAction::WakeCores => {
                if self.cores.is_empty() {
                    self.cores = scope.connect_to_cores();
                }
                match action {
                    SourceAction::StartBarrier => scope.send_barrier(&self.cores),
                    _ => scope.send(&self.cores, &["PING"]),
                }
            }
            SourceAction::Disconnect => {
                let all = [&mut self.control, &mut self.pipelines, &mut self.cores];
                all.into_iter().flat_map(std::mem::take).for_each(|id| scope.connections.close(id));
                if let Some(recorder) = self.recorder.take() {
                    recorder.notify(StreamEvent::ReplicaDisconnected, scope);
                }
            }
            SourceAction::Report(_, SourceReport::Failed(reason)) => {
                self.last_failure.clone_from(reason);
            }
            _ => {}
        }
    }

    /// The result of an action that has started, once there is one.
    fn poll(
        &mut self,
        action: &SourceAction,
        scope: &mut ThreadScope<'_>,
    ) -> Result<Option<SourceEvent>, String> {
        let in_flight = match action {
            SourceAction::Sleep(duration) => {
                let slept_ms = scope.group.ms - self.started_ms.unwrap_or_default();
                u64::from(u128::from(1000 * slept_ms) < duration.as_micros())
            }
            SourceAction::SyncSlots(SyncSlotsRequest::Take, _) | SourceAction::AwaitDurable => {
                scope.in_flight(&self.control, TARGET_TIMEOUT_MS)?
            }
            SourceAction::SyncSlots(..) => scope.in_flight(&self.control, HANDOVER_TIMEOUT_MS)?,
            SourceAction::SendSnapshot(_) if !self.send_snapshot(scope)? => 1,
            SourceAction::OpenPipelines(_)
            | SourceAction::SendSnapshot(_)
            | SourceAction::PingTarget => scope.in_flight(&self.pipelines, TARGET_TIMEOUT_MS)?,
            SourceAction::ForwardWrites => return self.forward_writes(scope).map(Some),
            SourceAction::PollBarrier if scope.in_flight(&self.cores, u64::MAX)? > 0 => {
                return Ok(Some(SourceEvent::BarrierPending));
            }
            SourceAction::QueryEndOffset => {
                let ((sender, receiver), now) = (mpsc::channel(), scope.group.now());
                let query = ReplEvent::Relayed(BacklogMessage::EndOffset(sender));
                scope.member().replicas().handle_event(query, now);
                return Ok(Some(SourceEvent::EndOffset(receiver.try_recv().expect("a response"))));
            }
            SourceAction::WakeCores => scope.in_flight(&self.cores, u64::MAX)?,
            _ => 0,
        };
        Ok((in_flight == 0).then_some(SourceEvent::Done))
    }

    /// Sends the keys of the snapshot once it has arrived. Returns whether they are sent.
    fn send_snapshot(&mut self, scope: &mut ThreadScope<'_>) -> Result<bool, String> {
        let recorder = self.recorder.as_mut().expect("it has started");
        if recorder.filter.is_some() {
            return Ok(true);
        }
        recorder.receive(64 << 10)?;
        let Some(snapshot) = recorder.take_snapshot() else { return Ok(false) };
        scope.steps.push((MigrationStep::Snapshot, scope.node));
        // A simulated snapshot has all slots.
        let send = |args: &[&[u8]]| {
            let slot = SlotId::of(args[1]);
            if args[0] != b"SELECT" && recorder.slots.contains(slot) {
                scope.send(&[self.pipelines[slot.index() % PIPELINES]], args);
            }
        };
        for_each_key(&snapshot, send).expect("a valid snapshot");
        Ok(true)
    }

    /// Records a random part of the stream, and forwards a random part of what is recorded.
    fn forward_writes(&mut self, scope: &mut ThreadScope<'_>) -> Result<SourceEvent, String> {
        let recorder = self.recorder.as_mut().expect("it has started");
        let mut rng = scope.group.world.rng.fork();
        recorder.receive([0, 64, 64 << 10][rng.usize(..3)])?;
        let count = rng.usize(..=2 * recorder.unsent.len()).min(recorder.unsent.len());
        for request in recorder.unsent.drain(..count) {
            scope.connections.send(self.pipelines[0], request, scope.group.ms);
        }
        Ok(SourceEvent::Forwarded(ForwardingProgress {
            recorded_offset: recorder.filter.as_ref().map_or(0, SlotFilter::offset),
            unsent_bytes: recorder.unsent.iter().map(|request| request.len() as u64).sum(),
            in_flight: scope.in_flight(&self.pipelines, u64::MAX)?,
        }))
    }
}

fn syncslots(subcommand: &str, attempt: AttemptId) -> [String; 5] {
    let (id, number) = (attempt.migration.to_string(), attempt.number.to_string());
    ["CLUSTER", "SYNCSLOTS", subcommand, &id, &number].map(str::to_owned)
}

/// The step of a migration that an action begins.
fn step_of(action: &SourceAction) -> Option<MigrationStep> {
    Some(match action {
        SourceAction::SyncSlots(SyncSlotsRequest::Take, _) => MigrationStep::Take,
        SourceAction::Freeze(_) => MigrationStep::Freeze,
        SourceAction::QueryEndOffset => MigrationStep::Drain,
        SourceAction::SyncSlots(SyncSlotsRequest::Ready, _) => MigrationStep::Ready,
        SourceAction::Propose(TopologyEntry::MigrationCommit { .. }) => MigrationStep::Commit,
        SourceAction::SyncSlots(SyncSlotsRequest::Have, _) => MigrationStep::Have,
        _ => return None,
    })
}

impl std::fmt::Debug for SimSource {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { action, started_ms, last_failure, .. } = self;
        write!(out, "{action:?} since {started_ms:?}, last failure '{last_failure}'")
    }
}
