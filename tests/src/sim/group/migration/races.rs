//! Races between a migration and commands that have started before one of its steps. They show only
//! if a slot makes particular moves and then stays, so these rounds request each move themselves.

use eagle_shard::slot::SlotId;

use super::{GroupClients, SimMigration, TAGS, faults::MigrationStep};
use crate::sim::group::faults::GroupFault;

/// How long the clients write before a move.
const FILL_MS: u64 = 300;
/// Longer than the rest of an undisturbed migration takes after its snapshot.
const MESSAGE_DELAY_MS: u64 = 700;

impl SimMigration {
    /// Moves a slot while the messages between the source's cores are delayed. A write that has
    /// passed the slot check on one core then reaches its shard after the freeze. The delay ends
    /// if the source is ready to commit, because the shard would redirect the write after that.
    ///
    /// # Errors
    /// If an invariant is violated, or on timeout.
    pub fn run_late_write_round(&mut self) -> Result<(), String> {
        let (slot, source) = self.move_until(MigrationStep::Snapshot)?;
        let until_ms = self.group.ms + MESSAGE_DELAY_MS;
        while self.group.ms < until_ms && !self.steps.contains(&(MigrationStep::Ready, source)) {
            self.deliver_core_messages_at(source, until_ms);
            self.run_for(1)?;
        }
        self.deliver_core_messages_at(source, self.group.ms);
        self.require("the slot moves", |sim| sim.owner(slot) != sim.sides[source])?;
        self.verify_data()
    }

    /// Suspends a source's cleanup between listing keys and deleting them, until its replica has
    /// taken over and the slot has come back. Both groups must have a replica.
    ///
    /// # Errors
    /// If an invariant is violated, or on timeout.
    pub fn run_late_cleanup_round(&mut self) -> Result<(), String> {
        let (slot, source) = self.move_until(MigrationStep::Delete)?;
        let (side, replica) = (self.sides[source], self.partner(source));
        // Clients would delete the listed markers themselves.
        (self.stalled_until_ms[source], self.clients.is_running) = (u64::MAX, false);
        self.group.inject(&mut GroupClients::none(), replica, GroupFault::Force)?;
        self.require("it fails over", |sim| sim.primary(side) == replica && sim.is_healthy())?;
        self.start_migration(1 - side, [slot].into_iter().collect())?;
        self.require("the slot returns", |sim| sim.owner(slot) == side && sim.is_healthy())?;
        self.stalled_until_ms[source] = 0;
        self.run_for(FILL_MS)?;
        self.verify_data()
    }

    /// Sets the arrival time of the messages that are in flight between a node's cores.
    fn deliver_core_messages_at(&mut self, node: usize, ms: u64) {
        self.group.members[node].sim.links.values_mut().flatten().for_each(|(due, _)| *due = ms);
    }

    /// Moves a random slot until its source reaches a step. Returns the slot and that node.
    fn move_until(&mut self, step: MigrationStep) -> Result<(SlotId, usize), String> {
        self.clients.is_running = true;
        self.run_for(FILL_MS)?;
        let slot = SlotId::of(TAGS[self.rng.usize(..TAGS.len())].as_bytes());
        let source = self.primary(self.owner(slot));
        self.start_migration(self.sides[source], [slot].into_iter().collect())?;
        self.require("the step is reached", |sim| sim.steps.contains(&(step, source)))?;
        Ok((slot, source))
    }
}
