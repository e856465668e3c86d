//! Forces the path on which commands reach other shards, and counts how often each path is taken
//! and the work that it costs. Without ticks, a core only takes the turns that the runtime would
//! wake it for, so that a lost wake-up is a hang.

use std::collections::{BTreeSet, VecDeque};

use eagle_node::{
    core::{Core, hold, rpc::message::PeerMessage},
    engine::request::RequestKind,
};
use eagle_shard::slot::SlotId;

use super::{SimConnection, SimNode};

/// How a command or transaction reaches the shard of another core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExecutionPath {
    /// A request that locks nothing.
    Messages,
    /// The sender of a request runs the sleeping receiver.
    Lending,
    /// A direct transaction on held cores.
    Holds,
    /// Requests that lock keys, run steps and unlock the keys.
    Locks,
    /// A whole transaction as one request.
    Shipping,
}

impl ExecutionPath {
    /// All paths.
    pub const ALL: [Self; 5] =
        [Self::Messages, Self::Lending, Self::Holds, Self::Locks, Self::Shipping];
}

/// The work of a node so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeWork {
    /// Turns of all cores.
    pub turns: u64,
    /// Requests and responses between cores.
    pub messages: u64,
    /// Their bytes.
    pub message_bytes: u64,
    /// Reads of records.
    pub records: u64,
    /// How often a `BLMOVE` within the shard of another core has blocked again.
    pub repeated_moves: u64,
}

/// The uses of the paths for which the cores have no counter of their own.
#[derive(Debug, Default)]
pub(super) struct PathCounts {
    commands: u64,
    unlocks: u64,
    pub(super) lent_messages: u64,
    work: NodeWork,
    /// Without ticks: the cores that another thread has woken.
    woken: Option<BTreeSet<usize>>,
}

impl PathCounts {
    pub(super) fn has_ticks(&self) -> bool {
        self.woken.is_none()
    }

    pub(super) fn wake(&mut self, core: usize) {
        self.woken.iter_mut().for_each(|woken| _ = woken.insert(core));
    }

    pub(super) fn count_message(&mut self, message: &PeerMessage) {
        self.work.messages += (message.requests.len() + message.responses.len()) as u64;
        self.work.message_bytes += (message.bytes.len() + message.response_bytes.len()) as u64;
    }

    /// Counts the requests of a message that its receiver's own thread serves.
    pub(super) fn count_requests(&mut self, message: &PeerMessage) {
        for request in &message.requests {
            match request.kind {
                RequestKind::Run | RequestKind::RunBlocking => self.commands += 1,
                RequestKind::Unlock(_) => self.unlocks += 1,
                RequestKind::BlockOnKeys(_) if request.meta.spec.name == "blmove" => {
                    let args = message.args(request);
                    let is_within_shard = SlotId::of(&args[1]) == SlotId::of(&args[2]);
                    self.work.repeated_moves += u64::from(is_within_shard);
                }
                _ => {}
            }
        }
    }
}

impl SimNode {
    /// Makes the cores take a path whenever they can. What it cannot do falls back to messages and
    /// locks. Turns and scripts take no time from now on, because the cores choose by their load.
    pub fn force_path(&mut self, path: ExecutionPath) {
        self.lending.force(path == ExecutionPath::Lending);
        self.holding.force(path == ExecutionPath::Holds, path == ExecutionPath::Shipping);
        (self.has_long_turns, self.has_slow_scripts) = (false, false);
    }

    /// Turns the periodic tick, and all turns without a cause, off or on.
    pub fn set_ticks(&mut self, has_ticks: bool) {
        self.path_counts.woken = (!has_ticks).then(BTreeSet::new);
    }

    /// Whether a core takes a turn now. If so, counts it.
    pub(super) fn takes_turn(&mut self, core: usize) -> bool {
        let is_woken = self.path_counts.woken.as_mut().is_none_or(|woken| woken.remove(&core));
        let takes_turn = is_woken || self.has_event(core);
        self.path_counts.work.turns += u64::from(takes_turn);
        takes_turn
    }

    fn has_event(&self, index: usize) -> bool {
        let (core, turn) = (&self.cores[index], self.turn);
        let links = (0..self.cores.len()).filter_map(|from| self.links.get(&(from, index)));
        core.has_work()
            || core.next_deadline_us().is_some_and(|due_us| due_us <= self.now().mono_us)
            || !hold::wanted_cores(core).is_empty()
            || links.filter_map(VecDeque::front).any(|(due, _)| *due <= turn)
            || self.storage[index].iter().any(|io| io.due <= turn)
            || self.process.has_due_job(index, turn)
            || self.cold.has_due_read(index, turn)
            || self
                .connections
                .iter()
                .any(|(at, it)| !it.is_input_drained() && !it.paused && self.core_of(*at) == index)
    }

    /// The node's work so far.
    #[must_use]
    pub fn work(&self) -> NodeWork {
        NodeWork {
            records: self.cores.iter().map(|core| core.shard().read_count()).sum(),
            ..self.path_counts.work
        }
    }

    /// A counter that grows whenever a path is taken. `CONFIG RESETSTAT` may reset it.
    #[must_use]
    pub fn path_count(&self, path: ExecutionPath) -> u64 {
        let stats = self.cores.iter().map(Core::stats);
        match path {
            ExecutionPath::Messages => self.path_counts.commands,
            ExecutionPath::Lending => self.path_counts.lent_messages,
            ExecutionPath::Holds => stats.map(|stats| stats.direct_transactions).sum(),
            ExecutionPath::Locks => self.path_counts.unlocks,
            ExecutionPath::Shipping => stats.map(|stats| stats.shipped_transactions).sum(),
        }
    }

    /// Whether no core has work, and no input, message or disk operation is in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        !self.cores.iter().any(Core::has_work)
            && self.links.values().all(VecDeque::is_empty)
            && self.storage.iter().all(Vec::is_empty)
            && self.cold.is_idle()
            && self.connections.values().all(SimConnection::is_input_drained)
    }
}
