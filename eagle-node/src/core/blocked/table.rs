//! The table of commands and clients that wait on their own core, by the event that they wait for.
//!
//! Clients that wait for keys are not here: the shard of the keys queues them ([`super::keys`]).

use crate::{
    core::{
        Core,
        connection::{Halt, Session},
    },
    origin::{ConnId, Now},
};

/// The event at which a command or a client goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Until {
    /// The command has done a slice of its work, and the core serves other clients first.
    NextTurn,
    /// The pool has space again, or will have none.
    Space,
    /// Other commands may have released memory.
    Memory,
    /// A busy script is in the way.
    NextTick,
    /// A pause stops a blocked command. Each turn checks whether the pause or its timeout is over.
    EndOfTurn,
    /// A pause ends, or the node learns whether it serves the slot of a command.
    PauseEnds,
    /// Each turn checks whether the snapshot of the command has ended.
    SnapshotEnds,
    /// No snapshot is under way, so the last one can begin.
    LastSnapshot,
    /// The node ends, or its end is called off.
    NodeEnds,
}

/// An entry of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Parked {
    /// A command that has begun, by its fan-out.
    Command(u32),
    /// A client that halts for this reason before its next command.
    Client(ConnId, Halt),
}

/// The entries for each event, in the order in which they came.
#[derive(Debug, Default)]
pub(crate) struct ParkedTable([Vec<Parked>; Until::NodeEnds as usize + 1]);

impl ParkedTable {
    /// Lets a command wait.
    pub(crate) fn add_command(&mut self, until: Until, fan_out: u32) {
        self.0[until as usize].push(Parked::Command(fan_out));
    }

    /// Lets a session wait that has halted.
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

    /// The entries of an event wait for another from now on.
    pub(crate) fn pass_on(&mut self, from: Until, to: Until) {
        let entries = self.take(from);
        self.0[to as usize].extend(entries);
    }
}

impl Core {
    /// An event has come: its commands and clients go on. They may wait for it again.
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
