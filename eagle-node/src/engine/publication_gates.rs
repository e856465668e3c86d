//! Holds keyspace events and the messages of transactions back until the reply to their write may
//! be sent. A subscriber then never hears of a write that a crash or a failover drops.
//!
//! ```text
//!  a write publishes ─▶ its gate ─▶ the transaction ends ─▶ its position is durable ─▶ settled
//! ```
//!
//! A publication travels to its receiving cores at once, which deliver it, and those after it, once
//! this core has told them that its gate is settled. Gates are settled in the order of their
//! numbers.

use std::collections::VecDeque;

use eagle_pmem::LogPosition;
use smallvec::SmallVec;

use super::{
    ShardEngine,
    durability::commit_gate::{DurabilityLevel, DurablePosition},
};
use crate::{
    origin::{ClientId, ConnId, CoreId},
    shared::moves::MovePin,
};

/// What must end before the position of a gate is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GateOwner {
    /// The turn, for a command by itself.
    Turn,
    /// This shard's part of a client's transaction.
    Part(ClientId),
    /// The transaction of a client of this core, whose messages the gate holds.
    Transaction(ConnId),
}

#[derive(Clone, Copy, Debug)]
enum GateState {
    /// Further publications may join it.
    Open,
    Ended,
    Waiting(DurablePosition),
    /// It has no write to wait for.
    Ready,
    /// Its write will never be acknowledged.
    Lost,
}

/// The publications of one owner.
#[derive(Debug)]
pub(crate) struct PublicationGate {
    /// They start at 1.
    pub(crate) number: u64,
    owner: GateOwner,
    state: GateState,
    /// `None` if it only waits for its owner.
    level: Option<DurabilityLevel>,
    /// The cores that have got its keyspace events.
    pub(crate) receivers: SmallVec<CoreId, 8>,
    /// The numbers of its messages. Those from `last_run` on were taken together.
    pub(crate) runs: Vec<MessageRun>,
    last_run: usize,
    /// Those cover each core that had a subscriber then.
    pub(crate) has_all_subscribers: bool,
    /// Keeps the subscribers on those cores.
    pub(crate) pin: Option<MovePin>,
}

/// The messages of a transaction that have the same number on a receiver.
#[derive(Debug)]
pub(crate) struct MessageRun {
    pub(crate) receiver: CoreId,
    pub(crate) number: u64,
    pub(crate) len: u64,
    /// The messages themselves, if they are for other nodes. Cores get theirs at once.
    pub(crate) commands: Vec<u8>,
}

/// Where a message stands among the publications of a receiver.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessagePlace {
    pub(crate) number: u64,
    /// It belongs to a [`MessageRun`], whose messages arrive in order.
    pub(crate) is_in_run: bool,
}

impl MessagePlace {
    pub(crate) fn single(number: u64) -> Self {
        Self { number, is_in_run: false }
    }

    pub(crate) fn encode(self) -> [u8; 8] {
        (self.number << 1 | u64::from(self.is_in_run)).to_le_bytes()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let bits = u64::from_le_bytes(bytes.as_chunks().0[0]);
        Self { number: bits >> 1, is_in_run: bits & 1 == 1 }
    }
}

impl PublicationGate {
    /// Gives the next messages these numbers.
    pub(crate) fn begin_runs(&mut self, receivers: &[CoreId], numbers: &[u64]) {
        self.last_run = self.runs.len();
        let run =
            |(&receiver, &number)| MessageRun { receiver, number, len: 0, commands: Vec::new() };
        self.runs.extend(receivers.iter().zip(numbers).map(run));
    }

    /// The run that the next message for a receiver would join.
    pub(crate) fn run_of(&mut self, receiver: CoreId) -> Option<&mut MessageRun> {
        self.runs[self.last_run..].iter_mut().find(|it| it.receiver == receiver)
    }

    pub(crate) fn add_receivers(&mut self, cores: &[CoreId]) {
        for core in cores {
            if !self.receivers.contains(core) {
                self.receivers.push(*core);
            }
        }
    }

    /// Records that its write will never be acknowledged.
    pub(crate) fn lose(&mut self) {
        self.state = GateState::Lost;
    }

    pub(crate) fn is_lost(&self) -> bool {
        matches!(self.state, GateState::Lost)
    }
}

/// The gates of a core that are not settled.
#[derive(Debug, Default)]
pub(crate) struct PublicationGates {
    queue: VecDeque<PublicationGate>,
    last_number: u64,
    /// The numbers of those whose owners have not ended.
    open: SmallVec<(GateOwner, u64), 4>,
}

impl PublicationGates {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// The open gate of an owner, which is created if there is none.
    pub(crate) fn open(
        &mut self,
        owner: GateOwner,
        level: Option<DurabilityLevel>,
    ) -> &mut PublicationGate {
        let known = self.open.iter().find(|it| it.0 == owner).map(|it| it.1);
        let number = known.unwrap_or_else(|| {
            self.last_number += 1;
            let (number, state) = (self.last_number, GateState::Open);
            self.queue.push_back(PublicationGate {
                number,
                owner,
                state,
                level,
                receivers: SmallVec::new(),
                runs: Vec::new(),
                last_run: 0,
                has_all_subscribers: false,
                pin: None,
            });
            self.open.push((owner, number));
            number
        });
        let gate = self.get(number);
        gate.level = gate.level.max(level);
        gate
    }

    fn get(&mut self, number: u64) -> &mut PublicationGate {
        let first = self.queue[0].number;
        &mut self.queue[(number - first) as usize]
    }

    /// Makes the gate of an owner wait for a sync, if it has one.
    pub(crate) fn require_sync(&mut self, owner: GateOwner) {
        if self.open.iter().any(|it| it.0 == owner) {
            self.open(owner, Some(DurabilityLevel::Synced));
        }
    }

    /// Records that an owner has ended.
    #[inline]
    pub(crate) fn end(&mut self, owner: GateOwner) {
        if let Some(at) = self.open.iter().position(|it| it.0 == owner) {
            let (_, number) = self.open.swap_remove(at);
            let gate = self.get(number);
            if !gate.is_lost() {
                gate.state = GateState::Ended;
            }
        }
    }

    /// Records that the transaction of a client of this core has ended.
    #[inline]
    pub(crate) fn end_transaction(&mut self, conn: ConnId) {
        self.end(GateOwner::Transaction(conn));
    }

    /// The gate of a client's transaction, if that has published.
    pub(crate) fn of_transaction(&mut self, conn: ConnId) -> Option<&mut PublicationGate> {
        let &(_, number) = self.open.iter().find(|it| it.0 == GateOwner::Transaction(conn))?;
        Some(self.get(number))
    }

    /// The owners that have not ended.
    pub(crate) fn open_owners(&self) -> SmallVec<GateOwner, 4> {
        self.open.iter().map(|it| it.0).collect()
    }
}

impl ShardEngine {
    /// Whether a write can be visible before its reply may be sent.
    pub(crate) fn gates_publications(&self) -> bool {
        // A failed shard refuses writes.
        (self.is_durable || self.gate.may_hold_replies()) && !self.gate.has_failed()
    }

    /// Gives each gate whose owner has ended the position that a read of all keys would wait for.
    /// `accepts_writes`: the replicas will acknowledge further batches.
    pub(crate) fn seal_publication_gates(&mut self, accepts_writes: bool) {
        let is_sealed = |gate: &PublicationGate| matches!(gate.state, GateState::Ended);
        for gate in self.publication_gates.queue.iter_mut().filter(|gate| is_sealed(gate)) {
            let Some(level) = gate.level else {
                gate.state = GateState::Ready;
                continue;
            };
            let replicas = &mut self.gate.replicas;
            let replica_batch = match gate.owner {
                // Its writes may all be on other shards.
                GateOwner::Transaction(_) if accepts_writes => replicas.require_batch(level),
                _ => replicas.batch_for_read(std::iter::empty(), true, level),
            };
            let is_replicated =
                self.gate.watermarks().covers(DurablePosition::replica_batch(replica_batch));
            if self.refusal > 0 && !is_replicated {
                // A transaction that had begun runs to its end, but is never acknowledged.
                gate.state = GateState::Lost;
                continue;
            }
            let dirty = self.gate.any_dirty_position(level, self.shard.log_position());
            let dirty = dirty.filter(|_| self.gate.commits_need_file_io());
            let position = DurablePosition::new(dirty.unwrap_or(LogPosition::from_raw(0)), level);
            // A transaction on held cores waits for their syncs by a round of this one.
            let sync_round = if level == DurabilityLevel::Synced { self.rounds.wanted } else { 0 };
            let position = DurablePosition { replica_batch, sync_round, ..position };
            gate.state = GateState::Waiting(position);
            if !self.gate.watermarks().covers(position) {
                self.gate.replicas.request(position);
                self.storage.request_durability(position, self.gate.watermarks());
                // The next turn starts what is missing.
                self.background_due = true;
            }
        }
    }

    /// Takes the next gate that is settled.
    pub(crate) fn take_settled_gate(&mut self) -> Option<PublicationGate> {
        let gates = &mut self.publication_gates;
        let first = gates.queue.front_mut()?;
        if let GateState::Waiting(position) = first.state
            && !self.gate.watermarks().covers(position)
        {
            first.state = self.gate.has_failed().then_some(GateState::Lost)?;
        }
        let is_open = gates.open.iter().any(|(_, number)| *number == first.number);
        let is_settled = !is_open && !matches!(first.state, GateState::Ended);
        gates.queue.pop_front_if(|_| is_settled)
    }

    /// Gives up the gates whose writes are not durable, when their replies are dropped.
    pub(crate) fn lose_publication_gates(&mut self) {
        let watermarks = self.gate.watermarks();
        for gate in &mut self.publication_gates.queue {
            let is_safe = gate.level.is_none()
                || matches!(gate.state, GateState::Waiting(at) if watermarks.covers(at));
            if !is_safe {
                gate.state = GateState::Lost;
            }
        }
    }
}
