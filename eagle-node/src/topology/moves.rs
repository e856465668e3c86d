//! The replicated state of atomic slot migrations between groups. The data itself is moved by the
//! threads of `cluster::migration`.
//!
//! ```text
//!   start ─▶ attempt ─▶ the target gets the keys ──┬─▶ commit: the target owns the slots
//!               ▲                                  │
//!               └──── another attempt ◀────────────┴─▶ cancel: they stay
//! ```
//!
//! An attempt records the election epochs of both groups' primaries. Its commit is rejected if
//! another attempt has started, if either group has since elected a primary, or if a node has lost
//! its data. So both sides know the outcome as soon as they see a later entry.
//!
//! Invariants: a slot is in at most one migration. A group that may have leftover keys of a slot
//! that it does not own is recorded as such until it has deleted them. Until then it cannot get the
//! slot in any other way.

use std::collections::BTreeMap;

use eagle_shard::slot::SlotId;
use serde::{Deserialize, Serialize};

use super::{GroupId, MigrationId, NodeId, SlotSet, Topology, TopologyError};

/// A migration of slots to another group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMigration {
    /// Its ID.
    pub id: MigrationId,
    /// The slots.
    pub slots: SlotSet,
    /// Their owner.
    pub from: GroupId,
    /// The target group.
    pub into: GroupId,
    /// The current attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempt: Option<MigrationAttempt>,
}

/// One attempt at a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationAttempt {
    /// Its number.
    pub number: u64,
    /// The epochs at which the source's and the target's primaries were elected.
    pub since: [u64; 2],
}

/// Slots of which a group may have leftover keys, although it does not own them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LeftoverSlots {
    /// The topology version at which slots were last added.
    mark: u64,
    slots: SlotSet,
}

/// All migrations, and the slots of which groups may have leftover keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SlotMoves {
    list: Vec<SlotMigration>,
    left: BTreeMap<GroupId, LeftoverSlots>,
}

impl SlotMoves {
    pub(super) fn is_empty(&self) -> bool {
        self.list.is_empty() && self.left.is_empty()
    }

    fn add_leftovers(&mut self, group: GroupId, slots: &SlotSet, mark: u64) {
        let left = self.left.entry(group).or_default();
        *left = LeftoverSlots { mark, slots: left.slots.iter().chain(slots.iter()).collect() };
    }

    fn remove_leftovers(&mut self, group: GroupId, slots: &SlotSet) {
        if let Some(left) = self.left.get_mut(&group) {
            left.slots = left.slots.without(slots);
        }
    }
}

impl Topology {
    /// The atomic slot migrations in progress.
    pub fn migrations(&self) -> impl Iterator<Item = &SlotMigration> {
        self.moves.list.iter()
    }

    /// The slots of which a node may have leftover keys, and the topology version at which slots
    /// were last added.
    #[must_use]
    pub fn leftovers_of(&self, node: NodeId) -> Option<(&SlotSet, u64)> {
        if self.moves.left.is_empty() {
            return None;
        }
        let left = self.moves.left.get(&self.group_of(node)?.id)?;
        Some((&left.slots, left.mark))
    }

    /// The primary of the group with this ID.
    #[must_use]
    pub fn primary_of(&self, group: GroupId) -> Option<NodeId> {
        self.groups().find(|known| known.id == group).map(|known| known.primary)
    }

    /// Checks that these slots are not in an atomic migration, and that the receiving node has no
    /// leftover keys of them.
    pub(super) fn check_not_migrating(
        &self,
        slots: impl IntoIterator<Item = SlotId>,
        into: Option<NodeId>,
    ) -> Result<(), TopologyError> {
        if self.moves.is_empty() {
            return Ok(());
        }
        let left = into.and_then(|into| self.leftovers_of(into));
        let is_busy = |slot: &SlotId| {
            self.migrations().any(|other| other.slots.contains(*slot))
                || left.is_some_and(|(left, _)| left.contains(*slot))
        };
        match slots.into_iter().find(is_busy) {
            Some(slot) => Err(TopologyError::Busy(slot.get())),
            None => Ok(()),
        }
    }

    /// The election epochs of two groups' primaries.
    fn primary_epochs(&self, from: GroupId, into: GroupId) -> Option<[u64; 2]> {
        let since = |id| self.groups().find(|group| group.id == id).map(|group| group.since);
        Some([since(from)?, since(into)?])
    }

    pub(super) fn start_migrations(
        &mut self,
        moves: &[SlotMigration],
    ) -> Result<(), TopologyError> {
        for (at, new) in moves.iter().enumerate() {
            let primary = |group| self.primary_of(group).ok_or(TopologyError::Outdated);
            let (from, into) = (primary(new.from)?, primary(new.into)?);
            self.check_nodes(from, into)?;
            self.check_not_migrating(new.slots.iter(), None)?;
            for slot in new.slots.iter() {
                if self.owner(slot) != Some(from) {
                    return Err(TopologyError::Moved(slot.get()));
                }
                let is_twice = moves[..at].iter().any(|other| other.slots.contains(slot));
                if is_twice || self.migrating(slot).is_some() {
                    return Err(TopologyError::Busy(slot.get()));
                }
            }
        }
        self.moves
            .list
            .extend(moves.iter().cloned().map(|new| SlotMigration { attempt: None, ..new }));
        Ok(())
    }

    pub(super) fn start_attempt(
        &mut self,
        id: MigrationId,
        number: u64,
        by: NodeId,
    ) -> Result<(), TopologyError> {
        let at = self.moves.list.iter().position(|known| known.id == id);
        let at = at.ok_or(TopologyError::Outdated)?;
        let SlotMigration { slots, from, into, .. } = self.moves.list[at].clone();
        let since = self.primary_epochs(from, into).ok_or(TopologyError::Outdated)?;
        if self.primary_of(from) != Some(by) {
            return Err(TopologyError::Outdated);
        }
        self.moves.list[at].attempt = Some(MigrationAttempt { number, since });
        self.moves.add_leftovers(into, &slots, self.version + 1);
        Ok(())
    }

    pub(super) fn commit_migration(
        &mut self,
        id: MigrationId,
        number: u64,
    ) -> Result<(), TopologyError> {
        let is_current_attempt = |known: &SlotMigration| {
            let since = self.primary_epochs(known.from, known.into);
            known.id == id
                && known
                    .attempt
                    .is_some_and(|attempt| attempt.number == number && Some(attempt.since) == since)
        };
        let at =
            self.moves.list.iter().position(is_current_attempt).ok_or(TopologyError::Outdated)?;
        let SlotMigration { slots, from, into, .. } = self.moves.list.remove(at);
        let target = self.groups.iter().find(|(_, group)| group.id == into);
        let (target, primary) = target
            .map(|(number, group)| (*number, group.primary))
            .ok_or(TopologyError::Outdated)?;
        slots.iter().for_each(|slot| self.slots.set(slot, Some(target)));
        self.moves.remove_leftovers(into, &slots);
        self.moves.add_leftovers(from, &slots, self.version + 1);
        self.set_epoch(primary, None)
    }

    pub(super) fn cancel_migration(&mut self, id: MigrationId) -> Result<(), TopologyError> {
        let before = self.moves.list.len();
        self.moves.list.retain(|known| known.id != id);
        if self.moves.list.len() < before { Ok(()) } else { Err(TopologyError::Outdated) }
    }

    pub(super) fn mark_cleaned(
        &mut self,
        group: GroupId,
        mark: u64,
        slots: &SlotSet,
    ) -> Result<(), TopologyError> {
        if self.moves.left.get(&group).map(|left| left.mark) != Some(mark) {
            return Err(TopologyError::Outdated);
        }
        self.moves.remove_leftovers(group, slots);
        Ok(())
    }

    /// Invalidates attempts after a node has lost its data, because keys that its group received
    /// may be gone.
    pub(super) fn invalidate_attempts(&mut self, node: NodeId) {
        let Some(group) = self.group_of(node).map(|group| group.id) else { return };
        let touched = self
            .moves
            .list
            .iter_mut()
            .filter(|migration| migration.from == group || migration.into == group);
        touched.for_each(|touched| touched.attempt = None);
    }

    /// Drops migrations whose slots have changed owner, or whose groups are gone.
    pub(super) fn prune_migrations(&mut self) {
        if self.moves.is_empty() {
            return;
        }
        let mut moves = std::mem::take(&mut self.moves);
        moves.list.retain(|known| {
            let from = self.primary_of(known.from);
            let groups_exist = from.is_some() && self.primary_of(known.into).is_some();
            groups_exist && known.slots.iter().all(|slot| self.owner(slot) == from)
        });
        moves
            .left
            .retain(|group, left| !left.slots.is_empty() && self.primary_of(*group).is_some());
        self.moves = moves;
    }
}

#[cfg(test)]
mod tests;
