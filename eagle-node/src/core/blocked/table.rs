//! The table of commands and clients that are parked on their own core, grouped by the event that
//! wakes them.
//!
//! Clients that are blocked on keys are not here: the keys' shard queues them ([`super::keys`]).

use crate::{
    core::{
        Core,
        connection::{Halt, Session},
    },
    origin::{ConnId, Now},
};

/// The event that wakes a parked command or client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Until {
    /// The command has finished a slice of its work, and yields to other clients.
    NextTurn,
    /// The pool has space again, or none can be freed.
    Space,
    /// Other commands may have released memory.
    Memory,
    /// The next tick: a busy script is blocking the command.
    NextTick,
    /// A blocked command is paused. Each turn checks whether the pause has ended or the command has
    /// timed out.
    EndOfTurn,
    /// A pause ends, or the node learns whether it serves the command's slot.
    PauseEnds,
    /// Each turn checks whether the command's snapshot has ended.
    SnapshotEnds,
    /// No snapshot is in progress, so the final one can start.
    LastSnapshot,
    /// The node shuts down, or the shutdown is aborted.
    NodeEnds,
}

/// An entry of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Parked {
    /// A command in progress, identified by its fan-out.
    Command(u32),
    /// A client that has stopped before its next command, for this reason.
    Client(ConnId, Halt),
}

/// The entries for each event, in FIFO order.
#[derive(Debug, Default)]
pub(crate) struct ParkedTable([Vec<Parked>; Until::NodeEnds as usize + 1]);

impl ParkedTable {
    /// Parks a command.
    pub(crate) fn add_command(&mut self, until: Until, fan_out: u32) {
        self.0[until as usize].push(Parked::Command(fan_out));
    }

    /// Parks a stopped session.
    pub(crate) fn add_client(&mut self, until: Until, session: &Session) {
        self.0[until as usize].push(Parked::Client(session.conn, session.halt));
    }

    /// Whether anything waits for an event.
    #[inline]
    pub(crate) fn has(&self, until: Until) -> bool {
        !self.0[until as usize].is_empty()
    }

    /// Removes the entries of an event.
    pub(crate) fn take(&mut self, until: Until) -> Vec<Parked> {
        std::mem::take(&mut self.0[until as usize])
    }

    /// Moves the entries of one event to another.
    pub(crate) fn pass_on(&mut self, from: Until, to: Until) {
        let entries = self.take(from);
        self.0[to as usize].extend(entries);
    }
}

impl Core {
    /// Wakes the commands and clients that wait for an event. They may park on it again.
    #[inline]
    pub(crate) fn wake(&mut self, until: Until, now: Now) {
        if self.ongoing.parked.has(until) {
            for parked in self.ongoing.parked.take(until) {
                match parked {
                    Parked::Command(fan_out) => self.advance(fan_out, now),
                    Parked::Client(conn, halt) => self.resume(conn, halt),
                }
            }
        }
    }
}
