//! Which objects retention deletes. There is no I/O here. Invariants:
//!
//! - Only the holder of the last claim deletes, and only objects of its own data set.
//! - An object is old only if both the server's clock and the store's say so.
//! - Each time within the window keeps its chain, and so does the latest restorable point.

use std::collections::BTreeMap;

use eagle_shard::compact_sort::CompactSort;

use super::{
    catalog::{BackupCatalog, RestoreChain, StoredTimeline},
    claim::{BackupClaim, ClaimKind},
    name::ObjectName,
    store::{SegmentSpan, StoredObject},
};

/// The oldest time that must stay restorable.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetentionWindow {
    pub(super) start_ms: u64,
    /// The same by the store's clock.
    pub(super) stored_start_ms: u64,
}

impl RetentionWindow {
    fn is_old(self, object: &StoredObject) -> bool {
        object.name.unix_ms < self.start_ms && object.stored_ms < self.stored_start_ms
    }
}

/// What has expired. If it is deleted in this order, an interruption leaves no snapshot without its
/// segments.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ExpiredObjects {
    /// They are sorted.
    pub(super) snapshots: Vec<ObjectName>,
    pub(super) segments: Vec<SegmentSpan>,
    pub(super) claims: Vec<String>,
}

pub(super) fn expired_objects(
    catalog: &BackupCatalog,
    own: &BackupClaim,
    window: RetentionWindow,
) -> ExpiredObjects {
    let mut expired = ExpiredObjects::default();
    let claims = || catalog.claims.iter().filter(|claim| claim.group == own.group);
    if claims().rfind(|it| it.kind != ClaimKind::Late).is_none_or(|head| head.nonce != own.nonce) {
        return expired;
    }
    let transfers = claims().filter(|claim| claim.kind == ClaimKind::Transfer);
    let transfer_ms = transfers.map(|claim| claim.order_ms).max().unwrap_or(0);
    let is_own = |of: &StoredTimeline| {
        of.data_set.map_or(of.order_ms > transfer_ms, |id| id == own.data_set)
    };
    let mut first_kept = BTreeMap::new();
    let (mut has_latest, mut has_old) = (false, false);
    for timeline in catalog.of_group(own.group).rev() {
        let chains = catalog.chains(timeline);
        let old = chains.iter().rfind(|chain| window.is_old(&chain.first));
        let base = old.or(chains.iter().rfind(|it| !it.inherited.is_empty())).or(chains.first());
        let is_recent = !timeline.known_objects().all(|object| window.is_old(object));
        // The last chain before the window stands in for a gap at its start.
        let is_needed = is_recent || !has_latest || old.is_some() && !has_old;
        (has_latest, has_old) = (has_latest || base.is_some(), has_old || old.is_some());
        for span in base.filter(|_| is_needed).into_iter().flat_map(RestoreChain::spans) {
            let first = first_kept.entry(span.timeline).or_insert(u64::MAX);
            *first = span.sequences.start.min(*first);
        }
        if !is_own(timeline) || is_needed && base.is_none() {
            first_kept.insert(timeline.id, 0);
        }
    }
    for StoredTimeline { id, snapshots, runs, .. } in catalog.of_group(own.group) {
        let kept = first_kept.get(id).copied().unwrap_or(u64::MAX);
        expired
            .snapshots
            .extend(snapshots.iter().map(|it| it.name).filter(|it| it.sequence < kept));
        // A segment that was uploaded after the listing has not been judged.
        if let (Some(first), Some(last)) = (runs.first(), runs.last())
            && first.sequences().start < kept
        {
            let sequences = first.sequences().start..last.sequences().end.min(kept);
            expired.segments.push(SegmentSpan { timeline: *id, sequences });
        }
    }
    expired.snapshots.compact_sort();
    let is_unused = |claim: &&BackupClaim| {
        claim.timeline.is_some_and(|id| !first_kept.contains_key(&id))
            && claim.number < own.number
            && claim.stored_ms < window.stored_start_ms
    };
    expired.claims = claims().filter(is_unused).map(BackupClaim::name).collect();
    expired
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backup::{
            catalog::RestoreTarget,
            claim::ParentLink,
            name::{ObjectKind, TimelineId},
            store::StoreListing,
        },
        shared::replication::data_set::DataSetId,
    };

    fn catalog_of(objects: &[StoredObject], claims: &[BackupClaim]) -> BackupCatalog {
        let mut listing = StoreListing::default();
        objects.iter().for_each(|object| listing.add_object(*object));
        BackupCatalog::new(listing, claims.to_vec())
    }

    /// Timelines that may overlap, continue an earlier one, or have no claim.
    fn random_backup(rng: &mut fastrand::Rng) -> (Vec<StoredObject>, Vec<BackupClaim>) {
        let (mut names, mut claims, mut links) = (Vec::new(), Vec::new(), Vec::new());
        for number in 0..rng.u64(2..6) {
            let id = TimelineId { group: None, start_ms: rng.u64(1..100), random: rng.u32(..) };
            let parent = rng.choice(&links).copied().filter(|_| rng.bool());
            let mut unix_ms = id.start_ms - 1;
            for sequence in 0..rng.u64(1..10) {
                if sequence == 0 && parent.is_none() || sequence > 0 && rng.u8(..3) == 0 {
                    names.push(id.object(ObjectKind::Snapshot, sequence, unix_ms + 1));
                }
                unix_ms += rng.u64(..10);
                names.push(id.object(ObjectKind::Segment, sequence, unix_ms));
                links.push(ParentLink { timeline: id, sequence, offset: 0 });
            }
            let (nonce, timeline, order_ms) = (number, Some(id), 100 + number);
            let claim =
                BackupClaim { number, nonce, timeline, parent, order_ms, ..Default::default() };
            claims.extend((number > 0).then_some(claim));
        }
        let objects =
            names.iter().map(|&name| StoredObject { name, bytes: 1, stored_ms: name.unix_ms });
        (objects.collect(), claims)
    }

    #[test]
    fn retention_changes_no_restore_within_its_window() {
        // Either clock may be ahead. Each time keeps its chain, and old objects do go.
        let (mut rng, mut deleted) = (fastrand::Rng::with_seed(1), 0);
        for _ in 0..300 {
            let (mut objects, mut claims) = random_backup(&mut rng);
            let before = catalog_of(&objects, &claims);
            let window =
                RetentionWindow { start_ms: rng.u64(..200), stored_start_ms: rng.u64(..200) };
            let expired = expired_objects(&before, claims.last().unwrap(), window);
            let is_expired = |StoredObject { name, .. }: &mut StoredObject| match name.kind {
                ObjectKind::Snapshot => expired.snapshots.contains(name),
                ObjectKind::Segment => expired.segments.iter().any(|span| {
                    span.timeline == name.timeline && span.sequences.contains(&name.sequence)
                }),
            };
            deleted += objects.extract_if(.., is_expired).count() + expired.claims.len();
            claims.retain(|claim| !expired.claims.contains(&claim.name()));
            let after = catalog_of(&objects, &claims);
            assert_eq!(after.missing_objects(), [""; 0]);
            let times = (window.start_ms.min(window.stored_start_ms)..200).map(RestoreTarget::Time);
            for target in times.chain([RestoreTarget::Latest]) {
                let [before, after] =
                    [&before, &after].map(|it| Some(it.chains_for(None, target).ok()?.remove(0)));
                assert_eq!(before, after, "{target:?}");
            }
        }
        assert!(deleted > 500, "{deleted}");
    }

    #[test]
    fn the_earliest_time_moves_on_when_snapshots_expire() {
        // One timeline has two snapshots, of which none, the first, or both have expired.
        let id = TimelineId { group: None, start_ms: 10, random: 1 };
        let names =
            [id.object(ObjectKind::Snapshot, 0, 10), id.object(ObjectKind::Snapshot, 1, 20)];
        let objects = names.map(|name| StoredObject { name, bytes: 1, stored_ms: name.unix_ms });
        let catalog = catalog_of(&objects, &[]);
        let earliest = |count: usize| catalog.earliest_ms(&BackupClaim::default(), &names[..count]);
        assert_eq!([0, 1, 2].map(earliest), [10, 20, 0]);
    }

    #[test]
    fn only_the_owner_deletes_and_only_its_data_set() {
        // Everything is old. After a transfer, the unclaimed timeline is another's too.
        let (objects, mut claims) = random_backup(&mut fastrand::Rng::with_seed(2));
        let data_set = DataSetId::random();
        let own =
            BackupClaim { number: 9, nonce: 9, data_set, order_ms: 200, ..Default::default() };
        claims.extend([BackupClaim { kind: ClaimKind::Transfer, ..own.clone() }, own]);
        let catalog = catalog_of(&objects, &claims);
        let window = RetentionWindow { start_ms: 1000, stored_start_ms: 1000 };
        for claim in &catalog.claims {
            assert_eq!(expired_objects(&catalog, claim, window), ExpiredObjects::default());
        }
    }
}
