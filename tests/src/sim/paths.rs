//! Forces the path on which commands reach other shards, and counts how often each path is taken.

use std::collections::VecDeque;

use eagle_node::{
    core::{Core, rpc::message::PeerMessage},
    engine::request::RequestKind,
};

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

/// The uses of the paths for which the cores have no counter of their own.
#[derive(Debug, Default)]
pub(super) struct PathCounts {
    commands: u64,
    unlocks: u64,
    pub(super) lent_messages: u64,
}

impl PathCounts {
    /// Counts the requests of a message that its receiver's own thread serves.
    pub(super) fn count_requests(&mut self, message: &PeerMessage) {
        for request in &message.requests {
            match request.kind {
                RequestKind::Run | RequestKind::RunBlocking => self.commands += 1,
                RequestKind::Unlock(_) => self.unlocks += 1,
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
