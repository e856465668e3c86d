//! The part of a cluster's state that Raft replicates, and that is therefore missing from the
//! streams of its groups: the owners of the slots, and the search index definitions.
//!
//! Each group records the owners as it knows them, and groups learn of a change at different times.
//! The plan for a restore gives each slot to one group that had its keys.

use std::{cmp::Reverse, collections::BTreeMap};

use eagle_resp::OwnedArgs;
use eagle_shard::{command::args::is_keyword, compact_sort::CompactSort};
use serde::{Deserialize, Serialize};

use super::{
    catalog::{BackupCatalog, RestoreTarget},
    error::BackupError,
    reader::BackupReader,
    restore::{GroupRestore, ReplayEvent, replay},
    store::SegmentSpan,
};
use crate::{
    cluster::restored::RestoredSlots,
    topology::{GroupId, SlotSet, Topology},
};

/// The owners of all slots, as one group knows them.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SlotAssignment {
    pub(super) owners: BTreeMap<GroupId, SlotSet>,
    /// The slots that migrate key by key, so that two groups have some of their keys.
    pub(super) migrating: SlotSet,
    /// The group to which each of those migrates. 0.1.0 does not record this, nor the version.
    #[serde(default)]
    importers: Option<BTreeMap<u16, GroupId>>,
    #[serde(default)]
    topology_version: u64,
}

impl SlotAssignment {
    pub(super) fn new(topology: &Topology) -> Self {
        let owners = topology.groups().map(|group| (group.id, topology.slots_of(group.primary)));
        let importers = topology.key_migrations().filter_map(|(slot, migration)| {
            let node = migration.importing.map(|(node, _)| node).or(migration.migrating_to)?;
            Some((slot.get(), topology.group_of(node)?.id))
        });
        Self {
            importers: Some(importers.collect()),
            topology_version: topology.version(),
            owners: owners.filter(|(_, slots)| !slots.is_empty()).collect(),
            migrating: topology.key_migrations().map(|(slot, _)| slot).collect(),
        }
    }
}

/// What a group knew at the point to which it is restored.
#[derive(Debug)]
struct GroupView {
    group: GroupId,
    target: RestoreTarget,
    unix_ms: u64,
    assignment: SlotAssignment,
}

impl GroupView {
    fn read(
        reader: BackupReader<'_>,
        catalog: &BackupCatalog,
        group: GroupId,
        target: RestoreTarget,
    ) -> Result<Self, BackupError> {
        let (mut chain, mut found) = (catalog.chains_for(Some(group), target)?.remove(0), None);
        let mut unix_ms = chain.until_ms;
        if let RestoreTarget::Time(at) = target {
            reader.store.narrow_span(&mut chain.segments, &(0..=at))?;
            unix_ms = at;
        }
        let segments = chain.spans().flat_map(|span| {
            span.sequences.clone().map(|at| SegmentSpan { sequences: at..at + 1, ..*span })
        });
        // Each segment has the slots, except a bridge.
        for (nth, mut segment) in segments.rev().enumerate() {
            reader.progress.expect(reader.store.narrow_span(&mut segment, &(0..=u64::MAX))?.0);
            replay(
                reader,
                &[segment],
                if nth == 0 { target } else { RestoreTarget::Latest },
                &mut |event| {
                    if let ReplayEvent::Slots(assignment) = event {
                        found = Some(assignment);
                    }
                    Ok(())
                },
            )?;
            if let Some(assignment) = found {
                return Ok(Self { group, target, unix_ms, assignment });
            }
        }
        Err(BackupError::NotCovered(format!("The backup lacks the slots of group {group}")))
    }

    fn slots_of(&self, group: GroupId) -> SlotSet {
        self.assignment.owners.get(&group).cloned().unwrap_or_default()
    }

    fn assigned_slots(&self) -> SlotSet {
        self.assignment.owners.values().flat_map(SlotSet::iter).collect()
    }

    /// The slots that may be migrating to a group.
    fn imports_of(&self, group: GroupId) -> SlotSet {
        let SlotAssignment { migrating, importers, .. } = &self.assignment;
        let is_importer = |slot| importers.as_ref().is_none_or(|it| it.get(&slot) == Some(&group));
        migrating.iter().filter(|slot| is_importer(slot.get())).collect()
    }

    fn to_restore(&self, owned: SlotSet, assigned_count: usize) -> GroupRestore {
        let (group, importing) = (self.group, self.imports_of(self.group).without(&owned));
        let slots = Some(RestoredSlots { group, owned, importing, assigned_count });
        GroupRestore { target: self.target, slots }
    }
}

/// Plans the restore of one group with the slots that it knew as its own.
pub(crate) fn plan_group(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    group: GroupId,
    target: RestoreTarget,
) -> Result<GroupRestore, BackupError> {
    let view = GroupView::read(reader, catalog, group, target)?;
    Ok(view.to_restore(view.slots_of(group), view.assigned_slots().len()))
}

/// Plans the restore of all groups to a time or to their ends, in the order of their slots.
pub(crate) fn plan_cluster(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    target: RestoreTarget,
) -> Result<Vec<GroupRestore>, BackupError> {
    let read =
        |group| GroupView::read(reader, catalog, group, snapshot_before(catalog, group, target));
    let (views, errors): (Vec<_>, Vec<_>) =
        catalog.groups().into_iter().flatten().map(read).partition(Result::is_ok);
    let mut views: Vec<_> = views.into_iter().flatten().collect();
    views.compact_sort_by_key(|view| Reverse((view.unix_ms, view.assignment.topology_version)));
    // A group that has left the cluster need not cover the target.
    let is_fatal =
        |error: &BackupError| views.is_empty() || !matches!(error, BackupError::NotCovered(_));
    errors.into_iter().filter_map(Result::err).find(is_fatal).map_or(Ok(()), Err)?;
    let Some(newest) = views.first() else { return Ok(Vec::new()) };
    let SlotAssignment { owners, importers, .. } = &newest.assignment;
    let members: Vec<_> =
        owners.keys().chain(importers.iter().flat_map(BTreeMap::values)).collect();
    for group in members.iter().filter(|group| views.iter().all(|view| view.group != ***group)) {
        read(**group)?;
    }
    let ends = views.iter().filter(|view| members.contains(&&view.group)).map(|view| view.unix_ms);
    match (assign_slots(&views), target, ends.min()) {
        (Err(_), RestoreTarget::Latest, Some(common_ms)) => {
            plan_cluster(reader, catalog, RestoreTarget::Time(common_ms))
        }
        (plan, ..) => plan,
    }
}

/// The snapshots of groups without a stream have different times, so a time means the last one.
fn snapshot_before(
    catalog: &BackupCatalog,
    group: GroupId,
    target: RestoreTarget,
) -> RestoreTarget {
    let RestoreTarget::Time(unix_ms) = target else { return target };
    let ranges = catalog.of_group(Some(group)).flat_map(|timeline| catalog.ranges(timeline));
    let last = ranges.filter(|range| *range.start() <= unix_ms).max_by_key(|range| *range.end());
    last.filter(|it| it.start() == it.end()).map_or(target, |it| RestoreTarget::Time(*it.end()))
}

/// Gives each slot to the group with the newest view that knew it as its own. The views are sorted.
fn assign_slots(views: &[GroupView]) -> Result<Vec<GroupRestore>, BackupError> {
    let newest = &views[0];
    let (mut taken, mut shares) = (SlotSet::default(), Vec::new());
    for view in views {
        let mut owned = view.slots_of(view.group).without(&taken);
        // It has left the cluster, or had not met the others yet.
        if !newest.assignment.owners.contains_key(&view.group) {
            owned = owned.without(&newest.assigned_slots());
        }
        taken = taken.iter().chain(owned.iter()).collect();
        shares.push(owned);
    }
    let count = taken.len() + newest.assigned_slots().without(&taken).len();
    let mut plan = Vec::new();
    for (view, owned) in views.iter().zip(shares) {
        // Their migration is committed, so the target has their keys before it learns of that.
        let gained = newest.slots_of(view.group).without(&taken);
        if !gained.is_empty() && view.unix_ms < newest.unix_ms {
            return Err(BackupError::NotCovered(format!(
                "The backup of group {} ends before it got the slots {gained}. Choose another time",
                view.group
            )));
        }
        let owned: SlotSet = owned.iter().chain(gained.iter()).collect();
        if !owned.is_empty() || !newest.imports_of(view.group).is_empty() {
            let first_slot = owned.ranges().next().map_or(u16::MAX, |range| *range.start());
            plan.push(((first_slot, view.group), view.to_restore(owned, count)));
        }
    }
    plan.compact_sort_by_key(|(order, _)| *order);
    Ok(plan.into_iter().map(|(_, group)| group).collect())
}

/// The command that removes the index or dictionary that a definition creates. An index takes its
/// aliases and synonyms with it, and leaves its documents.
pub(super) fn undo_definition(command: &OwnedArgs) -> Option<Vec<&[u8]>> {
    let mut args = command.as_args().iter();
    match args.next()? {
        name if is_keyword(name, "FT._CREATEIFNX") => Some(vec![b"FT.DROPINDEX", args.next()?]),
        name if is_keyword(name, "FT.DICTADD") => {
            Some([&b"FT.DICTDEL"[..]].into_iter().chain(args).collect())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_migrating_slot_goes_to_one_group_that_has_its_keys() {
        // Slot 1 migrates from group 0 to group 1, and only the first view has the commit.
        let ids = [0, 1].map(|number| GroupId::new([number; 20]));
        let view = |group: usize, unix_ms, slots: [&str; 2]| {
            let owners = ids.into_iter().zip(slots.map(|it| it.parse().unwrap())).collect();
            let assignment = SlotAssignment { owners, ..SlotAssignment::new(&Topology::default()) };
            GroupView { group: ids[group], target: RestoreTarget::Latest, unix_ms, assignment }
        };
        for (first, other_ms, is_possible) in
            [(1, 9, true), (1, 5, true), (0, 9, true), (0, 5, false)]
        {
            let views = [view(first, 9, ["0", "1-2"]), view(1 - first, other_ms, ["0-1", "2"])];
            let plan = assign_slots(&views).into_iter().flatten();
            let owned: Vec<_> = plan.map(|it| it.slots.unwrap().owned.to_string()).collect();
            assert_eq!(owned.join(", "), if is_possible { "0, 1-2" } else { "" });
        }
    }
}
