//! The key-by-key imports that have ended without a change of owner, as by `SETSLOT STABLE`.
//!
//! As in Redis, the importer keeps what it has received, and serves it when the slot is opened to
//! it again. So does a source from which `redis-cli --cluster fix` takes the slot. A restore must
//! know of such keys, however long ago they were moved.
//!
//! No entry depends on this record, so it need not wait for the feature version.

use std::collections::{BTreeMap, BTreeSet};

use eagle_shard::slot::SlotId;
use serde::{Deserialize, Serialize};

use super::{GroupId, SlotSet, Topology};

/// The slots of which a group may still have keys from such an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedImports {
    /// A slot stays here when it is opened again.
    pub slots: SlotSet,
    /// The topology version at which the last of them has ended.
    pub version: u64,
}

impl Topology {
    /// See [`EndedImports`].
    #[must_use]
    pub fn ended_imports(&self) -> &BTreeMap<GroupId, EndedImports> {
        &self.ended_imports
    }

    /// The groups that share the keys of each open slot.
    pub(super) fn open_slot_groups(&self) -> BTreeSet<(GroupId, SlotId)> {
        let nodes = self.key_migrations().flat_map(|(slot, migration)| {
            let source = migration.migrating_to.and(self.owner(slot));
            migration.importing.map(|it| it.0).into_iter().chain(source).map(move |it| (it, slot))
        });
        nodes.filter_map(|(node, slot)| Some((self.group_of(node)?.id, slot))).collect()
    }

    /// Records which of those groups an entry has left with keys. A record lasts until its
    /// group owns the slot, or is about to delete the keys. It outlasts the group, because that may
    /// be removed just after it has sent them to the owner.
    pub(super) fn update_ended_imports(&mut self, before: &BTreeSet<(GroupId, SlotId)>) {
        let may_keep_keys = |group, slot| {
            self.primary_of(group).is_none_or(|primary| {
                self.owner(slot) != Some(primary)
                    && !self.leftover_slots_of(primary).is_some_and(|it| it.0.contains(slot))
            })
        };
        let mut all = self.ended_imports.clone();
        for &(group, slot) in before.difference(&self.open_slot_groups()) {
            if may_keep_keys(group, slot) {
                let ended = all.entry(group).or_default();
                ended.slots = ended.slots.with(&[slot].into_iter().collect());
                ended.version = self.version + 1;
            }
        }
        all.retain(|group, ended| {
            ended.slots = ended.slots.iter().filter(|slot| may_keep_keys(*group, *slot)).collect();
            !ended.slots.is_empty()
        });
        self.ended_imports = all;
    }
}
