//! Finds the moves into a slot's owner that its restore lacks, although their source has closed the
//! slot and so cannot keep the keys.
//!
//! That includes moves after the change of owner, as by `redis-cli --cluster fix`, and those that
//! undo a migration. They can only be missing if the source has a later topology than the owner.

use std::collections::BTreeMap;

use super::{GroupView, SlotEvent, read_backwards};
use crate::{
    backup::{catalog::BackupCatalog, error::BackupError, reader::BackupReader},
    cluster::restored::RestoredSlots,
    shared::replication::backup::BackupPoint,
    topology::{GroupId, SlotSet},
};

/// The last move that each owner lacks, with the time at which its source has recorded it.
pub(super) fn missing_moves(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    views: &[GroupView],
    shares: &[RestoredSlots],
) -> Result<BTreeMap<GroupId, (BackupPoint, u64)>, BackupError> {
    let mut missing = BTreeMap::new();
    for source in views {
        let exports = source.exports(&source.slots_of(source.group));
        let open = source.assignment.migrating.iter().filter(|it| exports.contains_key(&it.get()));
        let open = source.assignment.imports_of(source.group).with(&open.collect());
        let owners = Vec::from_iter(shares.iter().filter_map(|share| {
            let owner = views.iter().find(|view| view.group == share.group)?;
            let slots = share.owned.without(&open).without(&settled_slots(owner, source.group));
            (owner.assignment.precedes(&source.assignment) && !slots.is_empty())
                .then_some((owner, slots))
        }));
        if owners.is_empty() {
            continue;
        }
        let chain = catalog.chains_for(Some(source.group), source.target)?.remove(0);
        read_backwards(reader, chain, source.target, &mut |event| match event {
            // Once each owner has seen the slots closed, it has all earlier moves.
            SlotEvent::Assignment(earlier) => {
                !earlier.migrating.without(&open).is_empty()
                    || owners.iter().any(|(owner, _)| owner.assignment.precedes(&earlier))
            }
            SlotEvent::Move { slot, group, point, recorded_ms } => {
                let owner = owners.iter().find(|it| it.0.group == group && it.1.contains(slot));
                if owner.is_some_and(|(owner, _)| !owner.includes(point, recorded_ms)) {
                    missing.entry(group).or_insert((point, recorded_ms));
                }
                true
            }
        })?;
    }
    Ok(missing)
}

/// The slots of which an owner's restore has all keys, whatever a source has sent to it later.
fn settled_slots(owner: &GroupView, source: GroupId) -> SlotSet {
    let closed = owner.slots_of(owner.group).without(&owner.assignment.migrating);
    match owner.assignment.ended_imports.get(&source) {
        Some(ended) => closed.without(&ended.slots),
        None => closed,
    }
}
