//! The part of a cluster's state that Raft replicates, and that is therefore missing from the
//! streams of its groups: the owners of the slots, and the search index definitions.
//!
//! Each group records the owners as it knows them, and groups learn of a change at different times.
//! The plan for a restore gives each slot to one group that had its keys.

mod closed_slots;
mod open_slots;

use std::{
    cmp::{Ordering, Reverse},
    collections::BTreeMap,
    ops::RangeInclusive,
};

use eagle_resp::OwnedArgs;
use eagle_shard::{command::args::is_keyword, compact_sort::CompactSort, slot::SlotId};
use serde::{Deserialize, Serialize};

pub(crate) use self::open_slots::KeptKeys;
use super::{
    catalog::{BackupCatalog, CONCURRENT_MS, RestoreChain, RestoreTarget},
    error::BackupError,
    name::format_time,
    reader::{BackupReader, ReplayEvent, WriteScanner},
    restore::{GroupRestore, replay},
    segment::{RecordKind, read_records},
    store::SegmentSpan,
};
use crate::{
    cluster::restored::RestoredSlots,
    shared::replication::backup::BackupPoint,
    topology::{EndedImports, GroupId, SlotSet, Topology},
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
    /// There is a stream with a receipt for each `MIGRATE`. That of 0.4.0 has none.
    #[serde(default)]
    has_receipts: bool,
    /// A restore changes it. It is 0 before 0.5.0.
    #[serde(default)]
    cluster_id: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    ended_imports: BTreeMap<GroupId, EndedImports>,
}

impl SlotAssignment {
    pub(super) fn new(topology: &Topology, cluster_id: u64, has_receipts: bool) -> Self {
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
            has_receipts,
            cluster_id,
            ended_imports: topology.ended_imports().clone(),
        }
    }

    /// The slots that may be migrating to a group.
    fn imports_of(&self, group: GroupId) -> SlotSet {
        let Self { migrating, importers, .. } = self;
        let is_importer = |slot| importers.as_ref().is_none_or(|it| it.get(&slot) == Some(&group));
        migrating.iter().filter(|slot| is_importer(slot.get())).collect()
    }

    /// The last version at which a group has stopped importing, if it may have keys of this slot.
    fn import_ended_at(&self, group: GroupId, slot: SlotId) -> Option<u64> {
        self.ended_imports.get(&group).filter(|it| it.slots.contains(slot)).map(|it| it.version)
    }

    /// Whether the other is a later state of the same cluster.
    fn precedes(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id && self.topology_version < other.topology_version
    }

    /// Whether a group owns or imports slots.
    fn has_member(&self, group: GroupId) -> bool {
        self.owners.contains_key(&group) || !self.imports_of(group).is_empty()
    }
}

/// What a group knew at the point to which it is restored.
#[derive(Debug)]
struct GroupView {
    group: GroupId,
    target: RestoreTarget,
    /// When the restored timeline began.
    timeline_ms: u64,
    /// When each timeline of the group began, in the order of their claims.
    timelines_ms: Vec<u64>,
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
        let (chain, mut found) = (catalog.chains_for(Some(group), target)?.remove(0), None);
        let unix_ms = if let RestoreTarget::Time(at) = target { at } else { chain.until_ms };
        let timeline_ms = chain.timeline.start_ms;
        read_assignments(reader, chain, target, &mut |last| {
            found = Some(last);
            false
        })?;
        let missing =
            || BackupError::NotCovered(format!("The backup lacks the slots of group {group}"));
        let timelines_ms = catalog.of_group(Some(group)).map(|it| it.id.start_ms).collect();
        let assignment = found.ok_or_else(missing)?;
        Ok(Self { group, target, timeline_ms, timelines_ms, unix_ms, assignment })
    }

    /// Those of these slots that it may have stopped importing since an assignment.
    fn closed_since(
        &self,
        reader: BackupReader<'_>,
        catalog: &BackupCatalog,
        slots: &SlotSet,
        &SlotAssignment { topology_version: version, cluster_id, .. }: &SlotAssignment,
    ) -> Result<SlotSet, BackupError> {
        // A restore has come between the two.
        let ids = [cluster_id, self.assignment.cluster_id];
        if ids[0] != ids[1] && !ids.contains(&0) {
            return Ok(slots.clone());
        }
        let mut closed = SlotSet::default();
        let mut is_later = self.assignment.topology_version > version;
        if is_later {
            let chain = catalog.chains_for(Some(self.group), self.target)?.pop().expect("a chain");
            read_assignments(reader, chain, self.target, &mut |assignment| {
                is_later = assignment.topology_version > version
                    && assignment.cluster_id == self.assignment.cluster_id;
                if is_later {
                    closed = closed.with(&slots.without(&assignment.imports_of(self.group)));
                }
                is_later && closed != *slots
            })?;
        }
        // Its timeline may not reach back to that version.
        Ok(if is_later { slots.clone() } else { closed })
    }

    /// The time that includes its last write to these slots before it learns that it owns them, in
    /// one of these topology versions. `None` if its target does. Another group has seen the last.
    fn import_end_ms(
        &self,
        reader: BackupReader<'_>,
        catalog: &BackupCatalog,
        gained: &SlotSet,
        versions: RangeInclusive<u64>,
    ) -> Result<Option<u64>, BackupError> {
        let RestoreTarget::Time(from_ms) = self.target else { return Ok(None) };
        let mut span = catalog.chains_for(Some(self.group), self.target)?.remove(0).segments;
        let (timeline, end) = (span.timeline, span.sequences.end);
        reader.store.narrow_span(&mut span, &(from_ms..=from_ms))?;
        let (mut end_ms, mut has_commit) = (None, false);
        // If a former owner was left with keys, only that record shows whether it still has some.
        let needs_commit =
            *versions.start() > 0 && !gained.without(&self.slots_of(self.group)).is_empty();
        for sequence in span.sequences.start..end {
            let segment = SegmentSpan { timeline, sequences: sequence..sequence + 1 };
            reader.read_segments(&[segment], |name, bytes| {
                reader.progress.expect(bytes.len() as u64);
                let mut scanner = WriteScanner::new(name);
                read_records(name, bytes, |record| {
                    if has_commit || record.unix_ms < from_ms {
                        return Ok(());
                    }
                    if record.kind == RecordKind::Slots {
                        let next: SlotAssignment = record.parse_json(name)?;
                        let owned = next.owners.get(&self.group);
                        has_commit = next.topology_version > *versions.end()
                            || versions.contains(&next.topology_version)
                                && owned.is_some_and(|owned| gained.without(owned).is_empty());
                        end_ms =
                            end_ms.max((has_commit && needs_commit).then_some(record.unix_ms + 1));
                    }
                    scanner.scan(record, |write| {
                        if write.keys().into_iter().any(|key| gained.contains(SlotId::of(key))) {
                            end_ms = Some(record.unix_ms + 1);
                        }
                        Ok(())
                    })
                })
            })?;
            if has_commit {
                return Ok(end_ms);
            }
        }
        Err(self.ends_before_import(gained))
    }

    fn ends_before_import(&self, gained: &SlotSet) -> BackupError {
        BackupError::NotCovered(format!(
            "The backup of group {} ends before it got the slots {gained}. Choose another time",
            self.group
        ))
    }

    /// Whether its restore includes a point, which another group has recorded at `recorded_ms`.
    fn includes(&self, point: BackupPoint, recorded_ms: u64) -> bool {
        let end_ms = if let RestoreTarget::Time(at) = self.target { at } else { self.unix_ms };
        if [0, self.timeline_ms].contains(&point.timeline_ms) {
            return point.unix_ms < end_ms;
        }
        let position = |start_ms| self.timelines_ms.iter().position(|it| *it == start_ms);
        match position(point.timeline_ms) {
            known @ Some(_) => known < position(self.timeline_ms),
            // It was never uploaded, or has expired. One clock may be wrong, so both must agree.
            None => point.timeline_ms < self.timeline_ms && recorded_ms < end_ms,
        }
    }

    /// The slots of which it has been left with keys, and that their owner has opened to it since.
    fn reopened_by(&self, owner: &Self, owned: &SlotSet) -> SlotSet {
        let (own, own_slots) = (&self.assignment, self.slots_of(self.group));
        let is_later = own.precedes(&owner.assignment);
        let exports = owner.exports(owned).into_iter().filter(|it| is_later && it.1 == self.group);
        let has_keys = |slot: &SlotId| {
            own.import_ended_at(self.group, *slot).is_some()
                || own_slots.contains(*slot)
                    && owner.assignment.import_ended_at(self.group, *slot).is_some()
        };
        exports.filter_map(|(slot, _)| SlotId::new(slot)).filter(has_keys).collect()
    }

    fn slots_of(&self, group: GroupId) -> SlotSet {
        self.assignment.owners.get(&group).cloned().unwrap_or_default()
    }

    fn assigned_slots(&self) -> SlotSet {
        self.assignment.owners.values().flat_map(SlotSet::iter).collect()
    }

    /// Those of these slots that migrate to other groups key by key.
    fn exports(&self, owned: &SlotSet) -> BTreeMap<u16, GroupId> {
        let mut importers = self.assignment.importers.clone().unwrap_or_default();
        importers.retain(|slot, importer| {
            *importer != self.group && SlotId::new(*slot).is_some_and(|slot| owned.contains(slot))
        });
        importers
    }

    /// It keeps the keys of the slots that it owns or imports.
    fn to_restore(&self, owned: SlotSet, imports: &SlotSet, assigned_count: usize) -> GroupRestore {
        let (group, imports) = (self.group, imports.without(&owned));
        let exports = self.exports(&owned).into_keys().filter_map(SlotId::new);
        let importing: SlotSet = imports.iter().chain(exports).collect();
        let slots = Some(RestoredSlots { group, owned, importing, assigned_count });
        GroupRestore::new(self.target, slots)
    }
}

/// Calls `visit` with the assignments before a target, the last one first, while it returns true.
fn read_assignments(
    reader: BackupReader<'_>,
    mut chain: RestoreChain,
    target: RestoreTarget,
    visit: &mut dyn FnMut(SlotAssignment) -> bool,
) -> Result<(), BackupError> {
    if let RestoreTarget::Time(at) = target {
        reader.store.narrow_span(&mut chain.segments, &(0..=at))?;
    }
    let segments = chain.spans().flat_map(|span| {
        span.sequences.clone().map(|at| SegmentSpan { sequences: at..at + 1, ..*span })
    });
    // Each segment has the slots, except a bridge.
    for (nth, mut segment) in segments.rev().enumerate() {
        reader.progress.expect(reader.store.narrow_span(&mut segment, &(0..=u64::MAX))?.0);
        let (mut found, until) =
            (Vec::new(), if nth == 0 { target } else { RestoreTarget::Latest });
        replay(reader, &[segment], until, &mut |event| {
            if let ReplayEvent::Slots(assignment) = event {
                found.push(assignment);
            }
            Ok(())
        })?;
        if !found.into_iter().rev().all(&mut *visit) {
            break;
        }
    }
    Ok(())
}

/// Plans the restore of one group with the slots that it knew as its own.
pub(crate) fn plan_group(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    group: GroupId,
    target: RestoreTarget,
) -> Result<GroupRestore, BackupError> {
    let view = GroupView::read(reader, catalog, group, target)?;
    let imports = view.assignment.imports_of(group);
    Ok(view.to_restore(view.slots_of(group), &imports, view.assigned_slots().len()))
}

/// Plans the restore of all groups to a time or to their ends, in the order of their slots.
pub(crate) fn plan_cluster(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    target: RestoreTarget,
) -> Result<Vec<GroupRestore>, BackupError> {
    let read = |group| {
        let view =
            GroupView::read(reader, catalog, group, snapshot_before(catalog, group, target))?;
        match (view.target, target) {
            // It has a stream, which a crash has cut off at the snapshot.
            (RestoreTarget::Time(at), RestoreTarget::Time(wanted))
                if at != wanted && view.assignment.has_receipts =>
            {
                GroupView::read(reader, catalog, group, target)
            }
            _ => Ok(view),
        }
    };
    let (views, errors): (Vec<_>, Vec<_>) =
        catalog.groups().into_iter().flatten().map(read).partition(Result::is_ok);
    let mut views: Vec<_> = views.into_iter().flatten().collect();
    // A group that has left the cluster need not cover the target.
    let is_fatal =
        |error: &BackupError| views.is_empty() || !matches!(error, BackupError::NotCovered(_));
    errors.into_iter().filter_map(Result::err).find(is_fatal).map_or(Ok(()), Err)?;
    remove_abandoned_groups(catalog, &mut views);
    check_one_cluster(&views)?;
    backdate_replaced_groups(&mut views);
    let completed = complete_imports(reader, catalog, &mut views);
    let Some(newest) = views.first() else { return Ok(Vec::new()) };
    let SlotAssignment { owners, importers, .. } = &newest.assignment;
    let members: Vec<_> =
        owners.keys().chain(importers.iter().flat_map(BTreeMap::values)).collect();
    for group in members.iter().filter(|group| views.iter().all(|view| view.group != ***group)) {
        read(**group)?;
    }
    let ends = views.iter().filter(|view| members.contains(&&view.group)).map(|view| view.unix_ms);
    let plan = completed.and_then(|()| assign_slots(&views)).and_then(|mut plan| {
        open_slots::keep_migrated_keys(reader, catalog, &views, &mut plan).map(|()| plan)
    });
    let is_unsafe = |plan: &[GroupRestore]| plan.iter().any(|part| part.kept.may_lack_keys);
    match (&plan, target, ends.min()) {
        (Ok(plan), ..) if !is_unsafe(plan) => {}
        (Ok(_) | Err(BackupError::NotCovered(_)), RestoreTarget::Latest, Some(common_ms)) => {
            // By the clock of a source, a migration may have ended before its importer's backup.
            let times = [0, 1, 2, 4, 8, 16, 32].map(|s| common_ms.saturating_sub(1000 * s));
            let mut plans =
                times.into_iter().map(|at| plan_cluster(reader, catalog, RestoreTarget::Time(at)));
            return plans.find(|it| !matches!(it, Err(BackupError::NotCovered(_)))).unwrap_or(plan);
        }
        (Ok(_), ..) => {
            let reason = "The backups may lack keys that were migrating. Choose another time";
            return Err(BackupError::NotCovered(reason.to_owned()));
        }
        (Err(_), ..) => {}
    }
    plan
}

/// Says how a part of [`plan_cluster`] differs from what was requested.
pub(crate) fn plan_warnings(
    catalog: &BackupCatalog,
    part: &GroupRestore,
    requested: RestoreTarget,
) -> impl Iterator<Item = String> {
    let unchecked = Some(&part.kept.unchecked).filter(|slots| !slots.is_empty()).map(|slots| {
        format!(
            "The slots {slots} were migrating before the oldest usable snapshot of their source. \
             Keys that had moved by then are missing if the importer's restore ends earlier"
        )
    });
    changed_time_warning(catalog, part, requested).into_iter().chain(unchecked)
}

fn changed_time_warning(
    catalog: &BackupCatalog,
    part: &GroupRestore,
    requested: RestoreTarget,
) -> Option<String> {
    let group = part.group()?;
    let RestoreTarget::Time(planned_ms) = part.target else { return None };
    let requested_ms = match snapshot_before(catalog, group, requested) {
        RestoreTarget::Time(unix_ms) => unix_ms,
        target => catalog.chains_for(Some(group), target).ok()?[0].until_ms,
    };
    let effect = match planned_ms.cmp(&requested_ms) {
        Ordering::Equal => return None,
        Ordering::Less => "left out. 'backup restore --group' without a time includes them",
        Ordering::Greater => "included",
    };
    let [planned, requested] = [planned_ms, requested_ms].map(format_time);
    Some(format!(
        "Group {group} is restored until {planned} instead of {requested}, to keep the keys of a \
         slot migration. Its writes in between are {effect}"
    ))
}

/// A group that a restore has left out may keep uploading. It is abandoned once a group that it
/// knows belongs to another cluster, which has given its slots to others.
fn remove_abandoned_groups(catalog: &BackupCatalog, views: &mut Vec<GroupView>) {
    let is_abandoned = |view: &&GroupView| {
        let start_ms = catalog.of_group(Some(view.group)).map(|it| it.id.start_ms).min();
        views.iter().any(|other| {
            let SlotAssignment { cluster_id, .. } = other.assignment;
            // A backup that has ended before the two met has another ID too.
            cluster_id != 0
                && cluster_id != view.assignment.cluster_id
                && Some(other.unix_ms) > start_ms
                && view.assignment.has_member(other.group)
                && !other.assignment.has_member(view.group)
                && view.slots_of(view.group).without(&other.assigned_slots()).is_empty()
        })
    };
    let abandoned = Vec::from_iter(views.iter().filter(is_abandoned).map(|view| view.group));
    views.retain(|view| !abandoned.contains(&view.group));
}

/// Fails if groups of two clusters were uploading the same slots at about the same time. Only the
/// operator knows which of them counts.
fn check_one_cluster(views: &[GroupView]) -> Result<(), BackupError> {
    let is_rival = |(view, other): &(&GroupView, &GroupView)| {
        let (ids, slots) =
            ([view, other].map(|it| it.assignment.cluster_id), view.slots_of(view.group));
        (1..ids[1]).contains(&ids[0])
            && view.timeline_ms.max(other.timeline_ms) < view.unix_ms.min(other.unix_ms)
            && view.unix_ms.abs_diff(other.unix_ms) <= CONCURRENT_MS
            && !view.assignment.has_member(other.group)
            && !other.assignment.has_member(view.group)
            && slots.without(&other.slots_of(other.group)) != slots
    };
    let mut pairs = views.iter().flat_map(|view| views.iter().map(move |other| (view, other)));
    let Some((view, other)) = pairs.find(is_rival) else { return Ok(()) };
    Err(BackupError::NotCovered(format!(
        "The groups {} and {} belong to two clusters that both write to this backup. Stop the \
         wrong one, and move the folders of its groups out of the backup",
        view.group, other.group
    )))
}

/// A group that has lost its slots while it was unreachable may keep uploading. Its view is no
/// newer than that of a member that knows of the loss. Versions alone do not order the views,
/// because they begin anew in a restored cluster.
fn backdate_replaced_groups(views: &mut [GroupView]) {
    let known_ms = |view: &GroupView| {
        let SlotAssignment { owners, topology_version, .. } = &view.assignment;
        let informed = views.iter().filter(|other| {
            (1..other.assignment.topology_version).contains(topology_version)
                && owners.contains_key(&other.group)
                && !other.assignment.owners.contains_key(&view.group)
        });
        let informed_ms = informed.map(|other| other.unix_ms).max();
        informed_ms.filter(|_| owners.contains_key(&view.group)).unwrap_or(u64::MAX)
    };
    let limits: Vec<u64> = views.iter().map(known_ms).collect();
    for (view, limit_ms) in views.iter_mut().zip(limits) {
        view.unix_ms = view.unix_ms.min(limit_ms);
    }
}

/// Sorts the views, and advances each group to the end of the imports that another has seen
/// committed or closed. If a group's clock is ahead, it has recorded their keys with later times.
fn complete_imports(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    views: &mut [GroupView],
) -> Result<(), BackupError> {
    let mut has_changed = !views.is_empty();
    while std::mem::take(&mut has_changed) {
        views.compact_sort_by_key(|view| Reverse((view.unix_ms, view.assignment.topology_version)));
        let version = views[0].assignment.topology_version;
        // The caller reports a failed assignment.
        let plan = assign_slots(views).unwrap_or_default();
        for RestoredSlots { group, owned, .. } in plan.into_iter().filter_map(|part| part.slots) {
            let Some(at) = views.iter().position(|view| view.group == group) else { continue };
            let (returned, first) = closed_slots::returned_slots(views, &views[at], &owned);
            let view = &mut views[at];
            if !returned.is_empty() && !matches!(view.target, RestoreTarget::Time(_)) {
                return Err(view.ends_before_import(&returned));
            }
            let gained = owned.without(&view.slots_of(group)).with(&returned);
            let versions = first..=version.max(first);
            if !gained.is_empty()
                && let Some(end_ms) = view.import_end_ms(reader, catalog, &gained, versions)?
            {
                let later = GroupView::read(reader, catalog, group, RestoreTarget::Time(end_ms))?;
                (view.target, view.assignment) = (later.target, later.assignment);
                has_changed = true;
            }
        }
    }
    Ok(())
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

/// Gives each slot to its owner in the newest view, if [`complete_imports`] can advance that group.
/// Otherwise to the group with the newest view that knew it as its own. The views are sorted.
fn assign_slots(views: &[GroupView]) -> Result<Vec<GroupRestore>, BackupError> {
    let newest = &views[0];
    let agreed = |view: &GroupView| match view.target {
        RestoreTarget::Time(_) if view.unix_ms == newest.unix_ms => newest.slots_of(view.group),
        _ => SlotSet::default(),
    };
    let mut taken = views.iter().fold(SlotSet::default(), |all, view| all.with(&agreed(view)));
    let migrated =
        views.iter().fold(SlotSet::default(), |all, it| all.with(&migrated_since(it, views)));
    let mut shares = Vec::new();
    for view in views {
        let own = view.slots_of(view.group).without(&migrated_since(view, views));
        let mut owned = own.without(&taken).with(&agreed(view));
        // It has left the cluster, or had not met the others yet.
        if !newest.assignment.owners.contains_key(&view.group) {
            owned = owned.without(&newest.assigned_slots().without(&migrated));
        }
        taken = taken.iter().chain(owned.iter()).collect();
        shares.push(owned);
    }
    let count = taken.len() + newest.assigned_slots().without(&taken).len();
    // The owner may be restored to an open slot that the newest view shows as closed.
    let importers: BTreeMap<u16, GroupId> =
        views.iter().zip(&shares).flat_map(|(view, owned)| view.exports(owned)).collect();
    let mut plan = Vec::new();
    for (view, owned) in views.iter().zip(&shares) {
        // Their migration is committed, so the target has their keys before it learns of that.
        let gained = newest.slots_of(view.group).without(&taken);
        if !gained.is_empty() && view.unix_ms < newest.unix_ms {
            return Err(view.ends_before_import(&gained));
        }
        let owned: SlotSet = owned.iter().chain(gained.iter()).collect();
        if !owned.is_empty()
            || importers.values().any(|group| *group == view.group)
            || !newest.assignment.imports_of(view.group).is_empty()
        {
            let first_slot = owned.ranges().next().map_or(u16::MAX, |range| *range.start());
            let foreign = importers.iter().filter(|(_, group)| **group != view.group);
            let foreign = foreign.filter_map(|(slot, _)| SlotId::new(*slot)).collect();
            let reopened = views.iter().zip(&shares).map(|(it, share)| view.reopened_by(it, share));
            let imports = view.assignment.imports_of(view.group).without(&foreign);
            let imports = reopened.fold(imports, |all, slots| all.with(&slots));
            plan.push(((first_slot, view.group), view.to_restore(owned, &imports, count)));
        }
    }
    plan.compact_sort_by_key(|(order, _)| *order);
    let mut plan: Vec<GroupRestore> = plan.into_iter().map(|(_, group)| group).collect();
    mark_open_slots(&mut plan);
    Ok(plan)
}

/// The slots that a view has as open, and that another group owns in a later topology. That group
/// has all their keys, whatever the clocks say.
fn migrated_since(view: &GroupView, views: &[GroupView]) -> SlotSet {
    let SlotAssignment { migrating, topology_version, .. } = &view.assignment;
    // A stranger may be from before a restore of the cluster, which begins the versions anew.
    let is_member = |group| view.assignment.has_member(group);
    let later = views
        .iter()
        .filter(|it| it.assignment.topology_version > *topology_version && is_member(it.group));
    let unclaimed = later.fold(migrating.clone(), |open, it| open.without(&it.slots_of(it.group)));
    migrating.without(&unclaimed)
}

/// An owner may be restored to before a slot was opened, and its importer to after that. The owner
/// must know of each slot that is reopened, because it repairs the keys that both of them have.
fn mark_open_slots(plan: &mut [GroupRestore]) {
    let shares = plan.iter().filter_map(|part| part.slots.as_ref());
    let open: SlotSet = shares.flat_map(|slots| slots.importing.iter()).collect();
    for slots in plan.iter_mut().filter_map(|part| part.slots.as_mut()) {
        let exports = open.iter().filter(|slot| slots.owned.contains(*slot));
        let importing: SlotSet = slots.importing.iter().chain(exports).collect();
        slots.importing = importing;
    }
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
    use std::{fs, path::Path};

    use super::*;
    use crate::backup::{
        name::{ObjectKind, TimelineId},
        reader::ReadProgress,
        segment::{SegmentRecord, SegmentWriter},
        store::{BackupStore, StoreUrl},
    };

    struct NoProgress;

    impl ReadProgress for NoProgress {
        fn expect(&self, _: u64) {}
        fn advance(&self, _: u64) {}
    }

    /// Stores a timeline that covers the times from 10 to that of its last record.
    fn write_timeline(dir: &Path, group: GroupId, records: Vec<(RecordKind, u64, Vec<u8>)>) {
        let id = TimelineId { group: Some(group), start_ms: 10, random: 1 };
        let name = id.object(ObjectKind::Segment, 0, records.last().unwrap().1);
        let path = dir.join(name.to_string());
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(dir.join(id.first_snapshot().to_string()), "unread").unwrap();
        let mut writer = SegmentWriter::create(&path, 1).unwrap();
        for (kind, unix_ms, payload) in records {
            writer.append(SegmentRecord { kind, unix_ms, db: 0, payload: &payload }).unwrap();
        }
        writer.finish(name).unwrap();
    }

    #[test]
    fn a_group_whose_clock_is_ahead_keeps_the_keys_of_a_committed_migration() {
        // The source records the commit at 20. The target records the key at 40, the commit at 50,
        // and a client's write at 60.
        let ids = [0, 1].map(|number| GroupId::new([number; 20]));
        let slots = |unix_ms: u64, topology_version: u64| {
            let owned =
                if topology_version == 1 { ["3299-3300", "3301"] } else { ["3299", "3300-3301"] };
            let owners = ids.into_iter().zip(owned.map(|it| it.parse().unwrap())).collect();
            let empty = SlotAssignment::new(&Topology::default(), 0, true);
            let assignment = SlotAssignment { owners, topology_version, ..empty };
            (RecordKind::Slots, unix_ms, serde_json::to_vec(&assignment).unwrap())
        };
        let set = |unix_ms: u64| {
            (RecordKind::Commands, unix_ms, eagle_resp::encode(&[b"SET", b"b", b"1"]))
        };
        let dir = tempfile::tempdir().unwrap();
        write_timeline(dir.path(), ids[0], vec![slots(9, 1), slots(20, 2), slots(90, 2)]);
        write_timeline(dir.path(), ids[1], vec![slots(9, 1), set(40), slots(50, 2), set(60)]);
        let store = BackupStore::open(&StoreUrl::Folder(dir.path().into())).unwrap();
        let catalog = BackupCatalog::load(&store, None).unwrap();
        let reader = BackupReader { store: &store, progress: &NoProgress };
        for (unix_ms, expected) in [(15, [15, 15]), (30, [30, 41]), (45, [45, 45])] {
            let plan = plan_cluster(reader, &catalog, RestoreTarget::Time(unix_ms)).unwrap();
            let times: Vec<u64> = plan.iter().map(|it| it.until_ms(&catalog).unwrap()).collect();
            assert_eq!(times, expected);
            let warning = changed_time_warning(&catalog, &plan[1], RestoreTarget::Time(unix_ms));
            assert_eq!(warning.is_some(), unix_ms == 30);
        }
    }

    fn group_id(number: u8) -> GroupId {
        GroupId::new([number; 20])
    }

    /// The slots of groups 0, 1 and so on. Slot 3300, of the key `b`, may have an importer.
    fn assignment_of(
        topology_version: u64,
        owned: &[&str],
        importer: Option<u8>,
    ) -> SlotAssignment {
        let owners = (0..).map(group_id).zip(owned.iter().map(|it| it.parse().unwrap())).collect();
        let importers = Some(importer.into_iter().map(|it| (3300, group_id(it))).collect());
        let migrating = importer.into_iter().map(|_| SlotId::of(b"b")).collect();
        SlotAssignment {
            owners,
            migrating,
            importers,
            topology_version,
            has_receipts: true,
            cluster_id: 0,
            ended_imports: BTreeMap::new(),
        }
    }

    fn latest_view(number: u8, unix_ms: u64, assignment: SlotAssignment) -> GroupView {
        GroupView {
            group: group_id(number),
            target: RestoreTarget::Latest,
            timeline_ms: 0,
            timelines_ms: Vec::new(),
            unix_ms,
            assignment,
        }
    }

    #[test]
    fn a_group_that_imports_its_first_slot_is_restored() {
        // Only a group that takes no part in the migration has recorded its end.
        let open = || assignment_of(1, &["0", "3299-3300"], Some(2));
        let closed = assignment_of(2, &["0", "3299", "3300"], None);
        let views =
            [latest_view(0, 9, closed), latest_view(1, 5, open()), latest_view(2, 5, open())];
        let last = assign_slots(&views).unwrap().pop().unwrap().slots.unwrap();
        assert_eq!((last.group, last.importing.len()), (group_id(2), 1));
    }

    #[test]
    fn an_owner_knows_of_a_slot_that_only_its_importer_has_recorded_as_open() {
        // The owner's backup ends first, so both groups have the keys that have moved since.
        let views = [
            latest_view(1, 9, assignment_of(2, &["3299-3300", "3301"], Some(1))),
            latest_view(0, 5, assignment_of(1, &["3299-3300", "3301"], None)),
        ];
        let owner = assign_slots(&views).unwrap().remove(0).slots.unwrap();
        assert_eq!(owner.exports().map(SlotId::get).collect::<Vec<_>>(), [3300]);
    }

    #[test]
    fn a_removed_group_that_keeps_uploading_gets_no_slots() {
        // Group 0 has taken the slot of group 1, whose backup ends later.
        let mut views = [
            latest_view(0, 5, assignment_of(2, &["0-1"], None)),
            latest_view(1, 9, assignment_of(1, &["0", "1"], None)),
        ];
        backdate_replaced_groups(&mut views);
        assert_eq!(views.each_ref().map(|view| view.unix_ms), [5, 5]);
        assert_eq!(assign_slots(&views).unwrap().len(), 1);
    }

    #[test]
    fn a_migrating_slot_goes_to_one_group_that_has_its_keys() {
        // Slot 1 migrates from group 0 to group 1, and only the first view has the commit.
        let ids = [0, 1].map(|number| GroupId::new([number; 20]));
        let view = |group: usize, unix_ms, slots: [&str; 2]| {
            let owners = ids.into_iter().zip(slots.map(|it| it.parse().unwrap())).collect();
            let assignment =
                SlotAssignment { owners, ..SlotAssignment::new(&Topology::default(), 0, true) };
            latest_view(group as u8, unix_ms, assignment)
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
