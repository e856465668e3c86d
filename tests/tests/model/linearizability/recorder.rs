//! Records the operations that clients send to a simulated node, and their replies.

use std::ops::Range;

use eagle_node::{config::Config, origin::ConnId};
use eagle_resp::RespValue;
use eagle_tests::{raw_client::encode, sim::SimNode};
use fastrand::Rng;

use super::{AtomicOp, CLIENTS, EntrySet, HistoryEntry, TextCommand, read_all_command, sorted};

/// The maximum number of turns per history.
const TURNS_MAX: u64 = 100_000;

/// A node with clients that each send one pipeline at a time.
pub(super) struct HistoryRecorder {
    pub(super) sim: SimNode,
    /// Replicas acknowledge the stream at this interval, in turns.
    pub(super) ack_interval: Option<u64>,
    pub(super) history: Vec<HistoryEntry>,
    /// The turns elapsed before the node's last start.
    turn_offset: u64,
    clients: Vec<(usize, ConnId)>,
    /// Each client's entries that await their replies.
    in_flight: [Range<usize>; CLIENTS],
}

pub(super) fn encode_all(operations: &[AtomicOp]) -> Vec<u8> {
    let request =
        |line: TextCommand| encode(&line.iter().map(String::as_bytes).collect::<Vec<_>>());
    operations.iter().flat_map(AtomicOp::requests).map(request).collect::<Vec<_>>().concat()
}

/// Takes the next `count` replies of a connection, if all have arrived.
pub(super) fn take_replies(
    sim: &mut SimNode,
    at: (usize, ConnId),
    count: usize,
) -> Option<Vec<RespValue>> {
    let (mut bytes, mut replies) = (&sim.connection(at).received[..], Vec::new());
    while replies.len() < count {
        let (reply, len) = RespValue::parse(bytes).expect("well-formed")?;
        replies.push(reply);
        bytes = &bytes[len..];
    }
    sim.set_received(at, bytes.to_vec());
    Some(replies)
}

impl HistoryRecorder {
    pub(super) fn new(sim: SimNode) -> Self {
        let (ack_interval, history, turn_offset, clients, in_flight) = Default::default();
        let mut recorder = Self { sim, ack_interval, history, turn_offset, clients, in_flight };
        recorder.connect();
        recorder
    }

    fn connect(&mut self) {
        let cores = self.sim.cores.len();
        self.clients = (0..CLIENTS).map(|client| self.sim.connect(client % cores)).collect();
    }

    fn now(&self) -> u64 {
        self.turn_offset + self.sim.turn
    }

    pub(super) fn is_idle(&self, client: usize) -> bool {
        self.in_flight[client].is_empty()
    }

    /// The number of operations that have ended.
    pub(super) fn completed(&self) -> usize {
        self.history.len() - self.in_flight.iter().map(Range::len).sum::<usize>()
    }

    /// Sends an idle client's pipeline, which arrives in fragments.
    pub(super) fn send(&mut self, client: usize, pipeline: &[AtomicOp]) {
        self.add_entries(client, pipeline);
        self.sim.send(self.clients[client], &encode_all(pipeline));
    }

    /// The same in one piece.
    pub(super) fn deliver(&mut self, client: usize, pipeline: &[AtomicOp]) {
        self.add_entries(client, pipeline);
        self.sim.deliver_to_idle_node(self.clients[client], &encode_all(pipeline));
    }

    fn add_entries(&mut self, client: usize, pipeline: &[AtomicOp]) {
        let (first, sent) = (self.history.len(), self.now());
        assert!(first + pipeline.len() <= EntrySet::BITS as usize && self.is_idle(client));
        for operation in pipeline.iter().cloned() {
            let after = (first..self.history.len()).map(|at| 1 << at).sum();
            let (ended, reply) = (u64::MAX, None);
            self.history.push(HistoryEntry { operation, after, sent, ended, reply });
        }
        self.in_flight[client] = first..self.history.len();
    }

    /// Runs one turn, and records the replies.
    pub(super) fn step(&mut self) {
        self.sim.step();
        let (now, seed) = (self.now(), self.sim.params.seed);
        assert!(self.sim.turn < TURNS_MAX, "EAGLE_SEED={seed}: all operations get a reply");
        if self.ack_interval.is_some_and(|interval| now.is_multiple_of(interval)) {
            self.sim.acknowledge_stream();
        }
        for (at, in_flight) in self.clients.iter().zip(&mut self.in_flight) {
            for entry in &mut self.history[in_flight.clone()] {
                let count = entry.operation.reply_count();
                let Some(mut replies) = take_replies(&mut self.sim, *at, count) else { break };
                (entry.ended, entry.reply) = (now, replies.pop().map(sorted));
                in_flight.start += 1;
            }
        }
    }

    /// Kills the node or cuts its power, restarts it, and reads all keys.
    pub(super) fn crash(&mut self, config: &Config, is_killed: bool, rng: &mut Rng) {
        for at in std::mem::take(&mut self.in_flight).into_iter().flatten() {
            self.history[at].ended = self.now();
        }
        self.turn_offset = self.now() + 1;
        self.sim.restart(config, is_killed, rng).expect("the pools open");
        self.connect();
        self.read_all();
    }

    /// Reads all keys while the other clients are idle.
    pub(super) fn read_all(&mut self) {
        self.send(0, &[AtomicOp::Single(read_all_command())]);
        while !self.is_idle(0) {
            self.step();
        }
    }
}
