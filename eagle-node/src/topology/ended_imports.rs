//! The key-by-key imports that have ended without a change of owner, as by `SETSLOT STABLE`.
//!
//! As in Redis, the importer keeps what it has received, and serves it when the slot is opened to
//! it again. A restore must know of such keys, however long ago they were moved.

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

    /// The slots that groups are importing key by key.
    pub(super) fn open_imports(&self) -> BTreeSet<(GroupId, SlotId)> {
        let imports = self.key_migrations().filter_map(|(slot, migration)| {
            Some((self.group_of(migration.importing?.0)?.id, slot))
        });
        imports.collect()
    }

    /// Records which of the imports from before an entry it has ended. A record lasts until its
    /// group owns the slot, or is about to delete the keys.
    pub(super) fn update_ended_imports(&mut self, before: &BTreeSet<(GroupId, SlotId)>) {
        if !self.feature_version.allows_ended_imports() {
            return;
        }
        let may_keep_keys = |group, slot| {
            self.primary_of(group).is_some_and(|primary| {
                self.owner(slot) != Some(primary)
                    && !self.leftover_slots_of(primary).is_some_and(|it| it.0.contains(slot))
            })
        };
        let mut all = self.ended_imports.clone();
        for &(group, slot) in before.difference(&self.open_imports()) {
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
