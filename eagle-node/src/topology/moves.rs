//! The replicated state of atomic slot migrations between groups (each a primary with its
//! replicas). The data itself is moved by the threads of `cluster::migration`.
//!
//! ```text
//!   start ─▶ attempt ─▶ the target gets the keys ──┬─▶ commit: the target owns the slots
//!               ▲                                  │
//!               └──── another attempt ◀────────────┴─▶ cancel: they stay
//! ```
//!
//! An attempt records the *election epochs* of both groups: the config epochs at which their
//! primaries were elected. Its commit is rejected if another attempt has started, if either group
//! has since elected a primary, or if a node has lost its data. So both sides know the outcome as
//! soon as they see a later entry.
//!
//! Invariants: a slot is in at most one migration. A group that may have leftover keys of a slot
//! that it does not own is recorded as such until it has deleted them. Until then it cannot get the
//! slot in any other way.

use std::collections::BTreeMap;

use eagle_shard::slot::SlotId;
use serde::{Deserialize, Serialize};

use super::{GroupId, MigrationId, NodeId, SlotSet, Topology, TopologyEntry, TopologyError};

/// A migration of slots to another group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMigration {
    /// Its ID.
    pub id: MigrationId,
    /// The slots.
    pub slots: SlotSet,
    /// Their owner.
    #[serde(rename = "from")]
    pub source: GroupId,
    /// The target group.
    #[serde(rename = "into")]
    pub target: GroupId,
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
    #[serde(rename = "since")]
    pub primary_epochs: [u64; 2],
}

/// Slots of which a group may have leftover keys, although it does not own them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct LeftoverSlots {
    /// The topology version at which slots were last added.
    #[serde(rename = "mark")]
    added_version: u64,
    slots: SlotSet,
    /// Those among them that were taken without their keys, which then exist nowhere else.
    #[serde(default, skip_serializing_if = "SlotSet::is_empty")]
    taken: SlotSet,
}

/// All migrations, and the slots of which groups may have leftover keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SlotMoves {
    #[serde(rename = "list")]
    active: Vec<SlotMigration>,
    #[serde(rename = "left")]
    leftovers: BTreeMap<GroupId, LeftoverSlots>,
    /// The slots without an owner that each group had last. It keeps their keys for their return.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    released: BTreeMap<GroupId, SlotSet>,
}

impl SlotMoves {
    pub(super) fn is_empty(&self) -> bool {
        self.active.is_empty() && self.leftovers.is_empty() && self.released.is_empty()
    }

    fn add_leftovers(&mut self, group: GroupId, slots: &SlotSet, added_version: u64) {
        let leftovers = self.leftovers.entry(group).or_default();
        (leftovers.added_version, leftovers.slots) = (added_version, leftovers.slots.with(slots));
    }

    fn remove_leftovers(&mut self, group: GroupId, slots: &SlotSet) {
        if let Some(leftovers) = self.leftovers.get_mut(&group) {
            leftovers.slots = leftovers.slots.without(slots);
            leftovers.taken = leftovers.taken.without(slots);
        }
    }
}

impl Topology {
    /// The atomic slot migrations in progress.
    pub fn migrations(&self) -> impl Iterator<Item = &SlotMigration> {
        self.slot_migrations.active.iter()
    }

    /// The slots of which a node may have leftover keys, and the topology version at which slots
    /// were last added.
    #[must_use]
    pub fn leftover_slots_of(&self, node: NodeId) -> Option<(&SlotSet, u64)> {
        if self.slot_migrations.leftovers.is_empty() {
            return None;
        }
        let leftovers = self.slot_migrations.leftovers.get(&self.group_of(node)?.id)?;
        Some((&leftovers.slots, leftovers.added_version))
    }

    /// Whether another node has taken a slot from this node's group without its keys.
    #[must_use]
    pub fn was_taken_from(&self, node: NodeId, slot: SlotId) -> bool {
        let leftovers =
            self.group_of(node).and_then(|it| self.slot_migrations.leftovers.get(&it.id));
        leftovers.is_some_and(|leftovers| leftovers.taken.contains(slot))
    }

    /// Whether an entry gives a node slots whose leftover keys it is about to delete.
    pub(crate) fn awaits_cleanup(&self, entry: &TopologyEntry) -> bool {
        let is_left =
            |node, slot| self.leftover_slots_of(node).is_some_and(|it| it.0.contains(slot));
        match entry {
            TopologyEntry::IfUsers { entry, .. } => self.awaits_cleanup(entry),
            TopologyEntry::SlotImporting { slot, importer, .. } => is_left(*importer, slot.0),
            TopologyEntry::SlotAssign { slots, to: Some(to), .. } => {
                slots.iter().any(|slot| is_left(*to, slot))
            }
            _ => false,
        }
    }

    /// Records that slots change their owner outside of a migration. The keys that their last owner
    /// still has become leftovers once another group has the slots.
    pub(super) fn record_new_owner(
        &mut self,
        slots: &SlotSet,
        from: Option<NodeId>,
        to: Option<NodeId>,
    ) {
        if !self.feature_version.allows_taken_slots() {
            return;
        }
        let [from, to] = [from, to].map(|node| Some(self.group_of(node?)?.id));
        let moves = &mut self.slot_migrations;
        if let Some(from) = from {
            let released = moves.released.entry(from).or_default();
            *released = released.with(slots);
        }
        let Some(to) = to else { return };
        for (group, released) in std::mem::take(&mut moves.released) {
            let rest = released.without(slots);
            let taken = released.without(&rest);
            if group != to && !taken.is_empty() {
                moves.add_leftovers(group, &taken, self.version + 1);
                let leftovers = moves.leftovers.get_mut(&group).expect("it was just added");
                leftovers.taken = leftovers.taken.with(&taken);
            }
            moves.released.extend((!rest.is_empty()).then_some((group, rest)));
        }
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
        if self.slot_migrations.is_empty() {
            return Ok(());
        }
        let leftovers = into.and_then(|into| self.leftover_slots_of(into));
        let is_busy = |slot: &SlotId| {
            self.migrations().any(|other| other.slots.contains(*slot))
                || leftovers.is_some_and(|(leftovers, _)| leftovers.contains(*slot))
        };
        match slots.into_iter().find(is_busy) {
            Some(slot) => Err(TopologyError::SlotBusy(slot.get())),
            None => Ok(()),
        }
    }

    /// The election epochs of two groups' primaries.
    fn primary_epochs(&self, from: GroupId, into: GroupId) -> Option<[u64; 2]> {
        let since =
            |id| self.groups().find(|group| group.id == id).map(|group| group.primary_epoch);
        Some([since(from)?, since(into)?])
    }

    /// Whether a migration has an attempt, and neither group has elected a primary since it began.
    #[must_use]
    pub fn may_commit(&self, migration: &SlotMigration) -> bool {
        let epochs = self.primary_epochs(migration.source, migration.target);
        migration.attempt.is_some_and(|attempt| Some(attempt.primary_epochs) == epochs)
    }

    pub(super) fn start_migrations(
        &mut self,
        moves: &[SlotMigration],
    ) -> Result<(), TopologyError> {
        for (at, new) in moves.iter().enumerate() {
            let primary = |group| self.primary_of(group).ok_or(TopologyError::Outdated);
            let (from, into) = (primary(new.source)?, primary(new.target)?);
            self.check_nodes(from, into)?;
            self.check_not_migrating(new.slots.iter(), None)?;
            for slot in new.slots.iter() {
                if self.owner(slot) != Some(from) {
                    return Err(TopologyError::NotOwner(slot.get()));
                }
                let is_twice = moves[..at].iter().any(|other| other.slots.contains(slot));
                if is_twice || self.key_migration(slot).is_some() {
                    return Err(TopologyError::SlotBusy(slot.get()));
                }
            }
        }
        self.slot_migrations
            .active
            .extend(moves.iter().cloned().map(|new| SlotMigration { attempt: None, ..new }));
        Ok(())
    }

    pub(super) fn start_attempt(
        &mut self,
        id: MigrationId,
        number: u64,
        source_primary: NodeId,
    ) -> Result<(), TopologyError> {
        let at = self.slot_migrations.active.iter().position(|known| known.id == id);
        let at = at.ok_or(TopologyError::Outdated)?;
        let SlotMigration { slots, source, target, .. } = self.slot_migrations.active[at].clone();
        let primary_epochs = self.primary_epochs(source, target).ok_or(TopologyError::Outdated)?;
        if self.primary_of(source) != Some(source_primary) {
            return Err(TopologyError::Outdated);
        }
        self.slot_migrations.active[at].attempt = Some(MigrationAttempt { number, primary_epochs });
        self.slot_migrations.add_leftovers(target, &slots, self.version + 1);
        Ok(())
    }

    pub(super) fn commit_migration(
        &mut self,
        id: MigrationId,
        number: u64,
    ) -> Result<(), TopologyError> {
        let is_current_attempt = |known: &SlotMigration| {
            known.id == id
                && known.attempt.is_some_and(|attempt| attempt.number == number)
                && self.may_commit(known)
        };
        let at = self
            .slot_migrations
            .active
            .iter()
            .position(is_current_attempt)
            .ok_or(TopologyError::Outdated)?;
        let SlotMigration { slots, source, target: into, .. } =
            self.slot_migrations.active.remove(at);
        let target = self.groups.iter().find(|(_, group)| group.id == into);
        let (target, primary) = target
            .map(|(number, group)| (*number, group.primary))
            .ok_or(TopologyError::Outdated)?;
        self.slots.assign(&slots, Some(target));
        self.slot_migrations.remove_leftovers(into, &slots);
        self.slot_migrations.add_leftovers(source, &slots, self.version + 1);
        // Gives the target a config epoch above all others.
        self.set_epoch(primary, None)
    }

    pub(super) fn cancel_migration(&mut self, id: MigrationId) -> Result<(), TopologyError> {
        let before = self.slot_migrations.active.len();
        self.slot_migrations.active.retain(|known| known.id != id);
        if self.slot_migrations.active.len() < before {
            Ok(())
        } else {
            Err(TopologyError::Outdated)
        }
    }

    /// Records that a group has deleted leftover keys, unless it has gained more since
    /// `added_version`.
    pub(super) fn mark_cleaned(
        &mut self,
        group: GroupId,
        added_version: u64,
        slots: &SlotSet,
    ) -> Result<(), TopologyError> {
        if self.slot_migrations.leftovers.get(&group).map(|leftovers| leftovers.added_version)
            != Some(added_version)
        {
            return Err(TopologyError::Outdated);
        }
        self.slot_migrations.remove_leftovers(group, slots);
        Ok(())
    }

    /// Invalidates attempts after a node has lost its data, because keys that its group received
    /// may be gone.
    pub(super) fn invalidate_attempts(&mut self, node: NodeId) {
        let Some(group) = self.group_of(node).map(|group| group.id) else { return };
        let touched = self
            .slot_migrations
            .active
            .iter_mut()
            .filter(|migration| migration.source == group || migration.target == group);
        touched.for_each(|touched| touched.attempt = None);
    }

    /// Drops migrations whose slots have changed owner, or whose groups are gone.
    pub(super) fn prune_migrations(&mut self) {
        if self.slot_migrations.is_empty() {
            return;
        }
        let mut moves = std::mem::take(&mut self.slot_migrations);
        moves.active.retain(|known| {
            let from = self.primary_of(known.source);
            let groups_exist = from.is_some() && self.primary_of(known.target).is_some();
            groups_exist && known.slots.iter().all(|slot| self.owner(slot) == from)
        });
        moves.leftovers.retain(|group, leftovers| {
            !leftovers.slots.is_empty() && self.primary_of(*group).is_some()
        });
        moves.released.retain(|group, _| self.primary_of(*group).is_some());
        self.slot_migrations = moves;
    }
}

#[cfg(test)]
mod tests;
