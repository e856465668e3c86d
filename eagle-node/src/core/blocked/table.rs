//! The table of commands and clients that are parked on their own core, grouped by the event that
//! wakes them.
//!
//! Clients that are blocked on keys are not here: the keys' shard queues them ([`super::keys`]).
//!
//! A *turn* is one iteration of the event loop. A *tick* is its timer, about ten times a second.

use crate::{
    core::{
        Core,
        connection::{Session, StopReason},
    },
    origin::{ConnId, TurnTime},
};

/// The event that wakes a parked command or client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WakeOn {
    /// The command has finished a slice of its work, and yields to other clients.
    NextTurn,
    /// The shard's log has space again, or none can be freed.
    Space,
    /// A short timer: other threads may have released memory, a library or a frozen slot.
    Retry,
    /// The next tick: a script that has already run for seconds is blocking the command, or it
    /// waits for confirmed users.
    NextTick,
    /// A blocked command is paused. Each turn checks whether the pause has ended or the command has
    /// timed out.
    EndOfTurn,
    /// A pause ends, or the node learns whether it serves the command's slot.
    PauseEnds,
    /// No search keeps the client's write waiting any more.
    SearchEnds,
    /// Each turn checks whether the command's snapshot has ended.
    SnapshotEnds,
    /// Each turn checks whether the node shuts down, or `SHUTDOWN` has a reply.
    Shutdown,
}

/// An entry of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ParkedEntry {
    /// A command in progress, identified by the index of its fan-out (the state of a command that
    /// awaits other cores).
    Command(u32),
    /// A client that has stopped before its next command, for this reason.
    Client(ConnId, StopReason),
}

/// The entries for each event, in FIFO order.
#[derive(Debug, Default)]
pub(crate) struct ParkedTable([Vec<ParkedEntry>; WakeOn::Shutdown as usize + 1]);

impl ParkedTable {
    /// Parks a command.
    pub(crate) fn add_command(&mut self, event: WakeOn, fan_out: u32) {
        self.0[event as usize].push(ParkedEntry::Command(fan_out));
    }

    /// Stops a session, and parks it.
    pub(crate) fn add_client(&mut self, event: WakeOn, session: &mut Session, reason: StopReason) {
        session.stop_reason = reason;
        self.0[event as usize].push(ParkedEntry::Client(session.conn, reason));
    }

    /// Whether anything waits for an event.
    #[inline]
    pub(crate) fn has(&self, event: WakeOn) -> bool {
        !self.0[event as usize].is_empty()
    }

    /// Removes the entries of an event.
    pub(crate) fn take(&mut self, event: WakeOn) -> Vec<ParkedEntry> {
        std::mem::take(&mut self.0[event as usize])
    }

    /// Moves the entries of one event to another.
    pub(crate) fn move_entries(&mut self, from: WakeOn, to: WakeOn) {
        let entries = self.take(from);
        self.0[to as usize].extend(entries);
    }
}

impl Core {
    /// Wakes the commands and clients that wait for an event. They may park on it again.
    #[inline]
    pub(crate) fn wake_parked(&mut self, event: WakeOn, now: TurnTime) {
        if self.ongoing.parked.has(event) {
            for parked in self.ongoing.parked.take(event) {
                match parked {
                    ParkedEntry::Command(fan_out) => self.advance_fan_out(fan_out, now),
                    ParkedEntry::Client(conn, stop_reason) => {
                        self.sessions.resume_session(conn, stop_reason);
                    }
                }
            }
        }
    }
}
