//! Applies entries of the cluster's Raft log to the topology: the nodes, slots and roles on which
//! all nodes agree.
//!
//! A *group* is a primary with its replicas. Its *epoch* is Redis Cluster's config epoch, and
//! `self.slots` maps each slot to the number of its group. A *key migration* moves a slot key by
//! key (`CLUSTER SETSLOT`). Other migrations are atomic: they run in *attempts*, and may leave
//! *leftover* keys on a node that does not own them. The *definitions* are the commands that create
//! the search indexes of all nodes.

use eagle_shard::slot::SlotId;

use super::{
    GroupId, KeyMigration, NodeId, RECENT_RESULTS_MAX, ReplicaGroup, SlotNumber, SlotSet, Topology,
    TopologyEntry, TopologyError, TopologyNode, TopologyProposal, slots::UNASSIGNED,
};
use crate::release::FeatureVersion;

impl Topology {
    /// Applies a proposal's entry exactly once, however often it is retried.
    ///
    /// # Errors
    /// The reason why the entry was rejected. Nothing has changed.
    pub fn apply(&mut self, proposal: &TopologyProposal) -> Result<(), TopologyError> {
        if let Some((_, rejection)) =
            self.recent_results.iter().find(|(request, _)| *request == proposal.request_id)
        {
            return rejection.clone().map_or(Ok(()), Err);
        }
        let open = self.open_slot_groups();
        let result = self.apply_entry(&proposal.entry);
        // Drops atomic migrations whose slots have changed owner, or whose groups are gone.
        self.prune_migrations();
        self.update_ended_imports(&open);
        for (number, group) in self.groups.iter_mut().filter(|(_, group)| group.never_owned_slots) {
            group.never_owned_slots = !self.slots.has_any(*number);
        }
        if self.recent_results.len() == RECENT_RESULTS_MAX {
            self.recent_results.remove(0);
        }
        self.recent_results.push((proposal.request_id, result.clone().err()));
        self.version += u64::from(result.is_ok());
        result
    }

    fn apply_entry(&mut self, entry: &TopologyEntry) -> Result<(), TopologyError> {
        match entry {
            _ if self.is_outdated(entry) => Err(TopologyError::Outdated),
            TopologyEntry::NodeJoin { node, group, slots, feature_version_max, .. } => {
                self.add_node((node, *feature_version_max), *group, slots)
            }
            TopologyEntry::NodeAddress { node } => self.update_node(node),
            TopologyEntry::NodeForget { node } => self.forget_node(*node),
            TopologyEntry::SlotAssign { slots, from, to } => self.assign_slots(slots, *from, *to),
            TopologyEntry::SlotMigrating { slot, from, to } => {
                self.set_migrating(*slot, *from, *to)
            }
            TopologyEntry::SlotImporting { slot, importer, from } => {
                self.set_importing(*slot, *from, *importer)
            }
            TopologyEntry::SlotStable { slot, node } => {
                self.stop_key_migration(*slot, *node);
                Ok(())
            }
            TopologyEntry::GroupEpoch { node, epoch } => self.set_epoch(*node, *epoch),
            TopologyEntry::Replicate { node, primary } => self.replicate(*node, *primary),
            TopologyEntry::InSync {
                node,
                joined_version,
                incarnation,
                primary_epoch,
                is_in_sync,
            } => self.set_in_sync(
                (*node, *joined_version),
                (*incarnation, *primary_epoch),
                *is_in_sync,
            ),
            TopologyEntry::SetDefinitions { base_version, commands } => {
                let shared_bytes = self.shared_bytes();
                self.definitions.replace(*base_version, commands, shared_bytes)
            }
            TopologyEntry::SetUsers { base_version, users, is_configured } => {
                self.set_users(*base_version, users, *is_configured)
            }
            TopologyEntry::SetDirectives { values, defaults, configured } => {
                self.set_directives(values, defaults, configured)
            }
            TopologyEntry::SetSource { source } => self.set_source(source),
            TopologyEntry::LoadScript { source, list_id } => self.load_script(source, *list_id),
            TopologyEntry::FlushScripts { list_id } => {
                self.flush_scripts(*list_id);
                Ok(())
            }
            TopologyEntry::ElectPrimary { node, primary_epoch, is_forced, have_leases_ended } => {
                self.elect_primary(*node, *primary_epoch, (*is_forced, *have_leases_ended))
            }
            TopologyEntry::MigrationStart { migrations } => self.start_migrations(migrations),
            TopologyEntry::MigrationNewAttempt { id, attempt, source_primary } => {
                self.start_attempt(*id, *attempt, *source_primary)
            }
            TopologyEntry::MigrationCommit { id, attempt } => self.commit_migration(*id, *attempt),
            TopologyEntry::MigrationCancel { id } => self.cancel_migration(*id),
            TopologyEntry::LeftoversDeleted { group, leftovers_version, slots } => {
                self.mark_cleaned(*group, *leftovers_version, slots)
            }
            TopologyEntry::FinalizeUpgrade { feature_version, nodes } => {
                self.finalize_upgrade(*feature_version, nodes)
            }
            TopologyEntry::IfVersion { entry, .. } => self.apply_entry(entry),
            TopologyEntry::IfUsers { version, entry } => self.apply_if_users(*version, entry),
        }
    }

    /// Whether the version that an entry depends on has changed.
    fn is_outdated(&self, entry: &TopologyEntry) -> bool {
        match entry {
            TopologyEntry::NodeJoin { admitted_by: Some((user, version)), .. } => {
                *version != self.shared_users().version_of(user)
            }
            TopologyEntry::IfVersion { version, .. } => *version != self.version,
            _ => false,
        }
    }

    fn apply_if_users(&mut self, version: u64, entry: &TopologyEntry) -> Result<(), TopologyError> {
        if self.users.version != version {
            return Err(TopologyError::Outdated);
        }
        self.apply_entry(entry)
    }

    /// An entry that applies `entry` only while the shared users have this version.
    ///
    /// Until an upgrade is finalized there is only `IfVersion`, which admits one of all concurrent
    /// proposals at a time. So it only guards the rare entries that can lose writes.
    pub(crate) fn if_users(&self, users_version: u64, entry: TopologyEntry) -> TopologyEntry {
        match entry {
            _ if self.feature_version.allows_user_conditions() => {
                TopologyEntry::IfUsers { version: users_version, entry: Box::new(entry) }
            }
            TopologyEntry::ElectPrimary { .. } | TopologyEntry::NodeForget { .. } => {
                // No topology reaches the highest version.
                let is_current = self.users.version == users_version;
                let version = if is_current { self.version } else { u64::MAX };
                TopologyEntry::IfVersion { version, entry: Box::new(entry) }
            }
            _ => entry,
        }
    }

    /// A value that has changed if the condition of [`Self::if_users`] has rejected an entry.
    pub(crate) fn users_condition(&self) -> (u64, Option<u64>) {
        let is_any_change = !self.feature_version.allows_user_conditions();
        (self.users.version, is_any_change.then_some(self.version))
    }

    fn finalize_upgrade(
        &mut self,
        version: FeatureVersion,
        upgraded: &[NodeId],
    ) -> Result<(), TopologyError> {
        if !self.nodes.keys().all(|node| upgraded.contains(node)) {
            return Err(TopologyError::Outdated);
        }
        self.feature_version = self.feature_version.max(version);
        Ok(())
    }

    /// Starts the owner's part in the key migration of a slot.
    fn set_migrating(
        &mut self,
        slot: SlotNumber,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), TopologyError> {
        self.check_nodes(from, to)?;
        if self.owner(slot.0) != Some(from) {
            return Err(TopologyError::NotOwner(slot.0.get()));
        }
        self.check_not_migrating([slot.0], None)?;
        self.key_migrations.entry(slot.0.get()).or_default().migrating_to = Some(to);
        Ok(())
    }

    /// Starts the importer's part.
    fn set_importing(
        &mut self,
        slot: SlotNumber,
        from: NodeId,
        importer: NodeId,
    ) -> Result<(), TopologyError> {
        self.check_nodes(from, importer)?;
        if self.owner(slot.0) == Some(importer) {
            return Err(TopologyError::SameNode);
        }
        self.check_not_migrating([slot.0], Some(importer))?;
        self.key_migrations.entry(slot.0.get()).or_default().importing = Some((importer, from));
        Ok(())
    }

    /// Ends a node's part in the key migration of a slot.
    fn stop_key_migration(&mut self, slot: SlotNumber, node: NodeId) {
        let is_owner = self.owner(slot.0) == Some(node);
        if let Some(migration) = self.key_migrations.get_mut(&slot.0.get()) {
            if is_owner {
                migration.migrating_to = None;
            }
            migration.importing = migration.importing.filter(|(importer, _)| *importer != node);
            if *migration == KeyMigration::default() {
                self.key_migrations.remove(&slot.0.get());
            }
        }
    }

    pub(super) fn check_nodes(&self, from: NodeId, to: NodeId) -> Result<(), TopologyError> {
        let unknown = [from, to].into_iter().find(|node| !self.nodes.contains_key(node));
        match unknown {
            Some(node) => Err(TopologyError::UnknownNode(node)),
            None if from == to => Err(TopologyError::SameNode),
            None => Ok(()),
        }
    }

    /// Updates a node's addresses or incarnation (the ID of its data).
    fn update_node(&mut self, node: &TopologyNode) -> Result<(), TopologyError> {
        let known = self.nodes.get(&node.id).ok_or(TopologyError::UnknownNode(node.id))?;
        let has_new_incarnation = known.incarnation != node.incarnation;
        self.insert_node(node);
        // The node may have lost acknowledged writes, and keys that were migrated to it.
        if has_new_incarnation {
            self.remove_from_in_sync(node.id);
            self.invalidate_attempts(node.id);
        }
        Ok(())
    }

    /// For a known node this only updates its addresses. A node with slots that others own is
    /// rejected, because it may have keys in them.
    fn add_node(
        &mut self,
        (node, feature_version_max): (&TopologyNode, FeatureVersion),
        group: GroupId,
        slots: &SlotSet,
    ) -> Result<(), TopologyError> {
        if feature_version_max < self.feature_version {
            return Err(TopologyError::OlderRelease(self.feature_version));
        }
        if self.nodes.contains_key(&node.id) {
            return self.update_node(node);
        }
        if let Some(slot) = slots.iter().find(|slot| self.slots.of(*slot).is_some()) {
            return Err(TopologyError::SlotBusy(slot.get()));
        }
        // Each join takes a number, so those of removed groups are used again in the end.
        let mut numbers = (self.next_group_number..UNASSIGNED).chain(0..self.next_group_number);
        let number = numbers.find(|number| !self.groups.contains_key(number));
        let number = number.expect("a cluster has far fewer groups than numbers");
        self.next_group_number = number + 1;
        self.insert_node(node);
        self.epoch = self.epoch.saturating_add(1);
        self.groups.insert(number, ReplicaGroup::new(group, node.id, self.epoch));
        self.group_index.invalidate();
        self.record_new_owner(slots, None, Some(node.id));
        self.slots.assign(slots, Some(number));
        Ok(())
    }

    fn insert_node(&mut self, node: &TopologyNode) {
        let mut node = node.clone();
        node.addresses.limit_to(self.feature_version);
        let id = node.id;
        let is_new = self.nodes.insert(id, node).is_none();
        self.review_settings(id, is_new);
    }

    fn forget_node(&mut self, node: NodeId) -> Result<(), TopologyError> {
        if !self.nodes.contains_key(&node) {
            return Err(TopologyError::UnknownNode(node));
        }
        if !self.slots_of(node).is_empty() {
            return Err(TopologyError::OwnsSlots(node));
        }
        if self.nodes.len() == 1 {
            return Err(TopologyError::LastNode);
        }
        self.leave_group(node)?;
        let removed = self.nodes.remove(&node).expect("it is a member");
        self.remember_former_member(&removed);
        self.cancel_key_migrations(node);
        Ok(())
    }

    /// Cancels all key-by-key migrations from or to this node.
    pub(super) fn cancel_key_migrations(&mut self, node: NodeId) {
        for migration in self.key_migrations.values_mut() {
            migration.migrating_to = migration.migrating_to.filter(|to| *to != node);
            migration.importing =
                migration.importing.filter(|(into, from)| *into != node && *from != node);
        }
        self.key_migrations.retain(|_, migration| *migration != KeyMigration::default());
    }

    fn assign_slots(
        &mut self,
        slots: &SlotSet,
        from: Option<NodeId>,
        to: Option<NodeId>,
    ) -> Result<(), TopologyError> {
        let number = match to {
            None => None,
            Some(to) => {
                let group = self.groups.iter().find(|(_, group)| group.primary == to);
                Some(*group.ok_or(TopologyError::UnknownNode(to))?.0)
            }
        };
        if let Some(slot) = slots.iter().find(|slot| self.owner(*slot) != from) {
            let number = slot.get();
            return Err(match (from, self.owner(slot)) {
                (None, _) => TopologyError::SlotBusy(number),
                (Some(_), None) => TopologyError::SlotUnassigned(number),
                (Some(_), Some(_)) => TopologyError::NotOwner(number),
            });
        }
        self.check_not_migrating(slots.iter(), to)?;
        // `redis-cli --cluster fix` takes a half-moved slot without importing it, and then moves
        // the keys that its former owner still has.
        let keeps_keys = |slot: &SlotId| {
            let marks = self.key_migrations.get(&slot.get());
            marks.is_some_and(|it| {
                it.migrating_to.is_some() && (to.is_none() || it.importing.is_none())
            })
        };
        self.record_new_owner(&slots.iter().filter(|slot| !keeps_keys(slot)).collect(), from, to);
        self.slots.assign(slots, number);
        for slot in slots.iter() {
            self.key_migrations.remove(&slot.get());
        }
        if from.is_some()
            && let Some(to) = to
        {
            self.set_epoch(to, None)?;
        }
        Ok(())
    }

    /// Sets the epoch of a primary's group. `None`: one above all others.
    pub(super) fn set_epoch(
        &mut self,
        node: NodeId,
        epoch: Option<u64>,
    ) -> Result<(), TopologyError> {
        let epoch = epoch.unwrap_or(self.epoch.saturating_add(1));
        if self.groups.values().any(|group| group.epoch == epoch && group.primary != node) {
            return Err(TopologyError::EpochTaken(epoch));
        }
        let group = self.groups.values_mut().find(|group| group.primary == node);
        group.ok_or(TopologyError::UnknownNode(node))?.epoch = epoch;
        self.epoch = self.epoch.max(epoch);
        Ok(())
    }
}
