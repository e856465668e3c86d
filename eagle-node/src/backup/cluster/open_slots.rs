//! Keeps the keys of *open* slots, which migrate key by key.
//!
//! A `MIGRATE` is a write in the importer's stream, and then a `DEL` in the source's. The two
//! streams are restored to unrelated points. **The `DEL` applies only if the importer's restore
//! reaches the point in its [receipt](crate::cluster::migration::receipt).** Both are times of the
//! importer, so no two clocks are compared. The restored nodes repair keys that both have.

use std::{borrow::Cow, collections::BTreeMap, slice};

use ahash::AHashMap;
use eagle_resp::encode;
use eagle_shard::slot::SlotId;

use super::{GroupView, SlotAssignment};
use crate::{
    backup::{
        catalog::{BackupCatalog, RestoreChain, RestoreTarget},
        error::BackupError,
        name::StreamPosition,
        reader::{BackupReader, RecordedWrite, ReplayEvent},
        restore::{GroupRestore, replay},
        store::SegmentSpan,
    },
    client::request_parser::iter_args,
    cluster::restored::RestoredSlots,
    topology::{GroupId, SlotSet},
};

/// Backups of 0.4.0 have no receipts. The importer's clock is taken to be this much ahead at most.
const ASSUMED_SKEW_MS: u64 = 1000;

/// A database and a key.
type QualifiedKey = (u64, Vec<u8>);

/// The keys that a source has migrated, and that the restores of its importers lack.
#[derive(Debug, Default)]
pub(crate) struct KeptKeys {
    /// The positions of their deletions.
    deletions: AHashMap<QualifiedKey, StreamPosition>,
    /// The slots from which it may have moved such keys before its oldest snapshot.
    pub(super) unchecked: SlotSet,
}

impl KeptKeys {
    /// Whether a chain has all of those deletions, so that its snapshot precedes them.
    pub(in crate::backup) fn are_in(&self, chain: &RestoreChain) -> bool {
        self.deletions.values().all(|at| {
            chain
                .spans()
                .any(|it| it.timeline == at.timeline && it.sequences.contains(&at.sequence))
        })
    }

    /// The request of a write without those deletions. It may be empty.
    pub(in crate::backup) fn apply<'w>(&self, write: &RecordedWrite<'w>) -> Cow<'w, [u8]> {
        if self.deletions.is_empty() || !write.has_name("DEL") {
            return write.request.into();
        }
        let is_deleted =
            |key: &&[u8]| self.deletions.get(&(write.db, key.to_vec())) != Some(&write.position);
        let keys = iter_args(write.request).skip(1).filter(is_deleted);
        let argv = Vec::from_iter([&b"DEL"[..]].into_iter().chain(keys));
        if argv.len() > 1 { encode(&argv) } else { Vec::new() }.into()
    }
}

/// Finds the keys that each group of a plan must keep.
pub(super) fn keep_migrated_keys(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    views: &[GroupView],
    plan: &mut [GroupRestore],
) -> Result<(), BackupError> {
    for at in 0..plan.len() {
        let Some(share) = &plan[at].slots else { continue };
        let view = views.iter().find(|view| view.group == share.group).expect("it is planned");
        let (exports, mut ends_ms) = (view.exports(&share.owned), BTreeMap::new());
        for slot in share.importing.iter() {
            // An importer may have moved keys back to the owner.
            let is_receiver = |other: &RestoredSlots| match exports.get(&slot.get()) {
                Some(group) => other.group == *group && other.importing.contains(slot),
                None => other.owned.contains(slot),
            };
            let receiver = plan.iter().find(|part| part.slots.as_ref().is_some_and(is_receiver));
            if exports.contains_key(&slot.get()) || !share.owned.contains(slot) {
                ends_ms.insert(slot, receiver.map_or(Ok(0), |part| part.until_ms(catalog))?);
            }
        }
        if !ends_ms.is_empty() {
            let mut kept = MoveScanner::read(reader, catalog, view, &ends_ms)?;
            kept.unchecked = kept.unchecked.without(&share.importing.without(&share.owned));
            plan[at].kept = kept;
        }
    }
    Ok(())
}

/// Reads the stream of a source, up to the target of its restore.
struct MoveScanner<'a> {
    /// For each open slot, the first time that the other group's restore lacks. It is 0 if that
    /// has no keys of the slot.
    ends_ms: &'a BTreeMap<SlotId, u64>,
    /// The importer's time for each key that it is about to delete.
    receipts: AHashMap<QualifiedKey, u64>,
    /// Its own slots that are open, while the stream has no receipts.
    open_without_receipts: SlotSet,
    group: GroupId,
    kept: KeptKeys,
}

impl<'a> MoveScanner<'a> {
    /// If it must, it goes back to the last snapshot at which the slots were closed, or the oldest.
    fn read(
        reader: BackupReader<'_>,
        catalog: &BackupCatalog,
        view: &GroupView,
        ends_ms: &'a BTreeMap<SlotId, u64>,
    ) -> Result<KeptKeys, BackupError> {
        let slots = ends_ms.keys().copied().collect();
        let mut chains = catalog.chains_for(Some(view.group), view.target)?.into_iter();
        let scan = |chain| Self::read_chain(reader, chain, view, ends_ms);
        let mut kept = scan(chains.next().expect("there is one"))?;
        if !kept.unchecked.is_empty() {
            let mut chosen = None;
            for chain in chains {
                let is_closed = open_at_start(reader, &chain, &slots).is_ok_and(|it| it.is_empty());
                chosen = Some(chain);
                if is_closed {
                    break;
                }
            }
            match chosen.map(scan) {
                // The restore itself needs only the shortest chain.
                None | Some(Err(BackupError::Damaged(..))) => {}
                Some(longer) => kept = longer?,
            }
        }
        Ok(kept)
    }

    fn read_chain(
        reader: BackupReader<'_>,
        mut chain: RestoreChain,
        &GroupView { group, target, .. }: &GroupView,
        ends_ms: &'a BTreeMap<SlotId, u64>,
    ) -> Result<KeptKeys, BackupError> {
        let unchecked = open_at_start(reader, &chain, &ends_ms.keys().copied().collect())?;
        let mut scanner = Self {
            ends_ms,
            group,
            receipts: AHashMap::new(),
            open_without_receipts: SlotSet::default(),
            kept: KeptKeys { deletions: AHashMap::new(), unchecked },
        };
        reader.progress.expect(chain.narrow(reader.store, target)?);
        let mut visit = |event: ReplayEvent<'_>| {
            match event {
                ReplayEvent::Slots(assignment) => scanner.add_assignment(assignment),
                ReplayEvent::Write(write) => scanner.add_write(write),
                ReplayEvent::Receipt(receipt) => {
                    let keys = receipt.keys.iter().map(|key| (receipt.db, key.to_vec()));
                    scanner.receipts.extend(keys.map(|key| (key, receipt.importer_ms)));
                }
                _ => {}
            }
            Ok(())
        };
        replay(reader, &chain.inherited, RestoreTarget::Latest, &mut visit)?;
        replay(reader, slice::from_ref(&chain.segments), target, &mut visit)?;
        Ok(scanner.kept)
    }

    fn add_assignment(&mut self, assignment: SlotAssignment) {
        let SlotAssignment { owners, migrating, has_receipts, .. } = assignment;
        let owned = owners.get(&self.group);
        // The keys of an earlier migration of a slot may have been deleted elsewhere.
        let is_over = |slot| !owned.is_some_and(|it| it.contains(slot)) && self.ends_ms[&slot] == 0;
        if self.ends_ms.keys().copied().any(is_over) {
            self.kept.deletions.retain(|(_, key), _| !is_over(SlotId::of(key)));
        }
        let owned = owned.filter(|_| !has_receipts);
        self.open_without_receipts =
            owned.map(|owned| migrating.without(&migrating.without(owned))).unwrap_or_default();
    }

    fn add_write(&mut self, write: &RecordedWrite<'_>) {
        for name in write.keys() {
            let slot = SlotId::of(name);
            let Some(&end_ms) = self.ends_ms.get(&slot) else { continue };
            let key = (write.db, name.to_vec());
            self.kept.deletions.remove(&key);
            if !write.has_name("DEL") {
                continue;
            }
            let assumed_ms =
                self.open_without_receipts.contains(slot).then(|| write.unix_ms + ASSUMED_SKEW_MS);
            match self.receipts.remove(&key).or(assumed_ms) {
                Some(importer_ms) if importer_ms >= end_ms => {
                    self.kept.deletions.insert(key, write.position);
                }
                // The importer then has the earlier keys too.
                Some(_) if self.kept.unchecked.contains(slot) => {
                    self.kept.unchecked =
                        self.kept.unchecked.without(&[slot].into_iter().collect());
                }
                _ => {}
            }
        }
    }
}

/// Those of these slots that were open at the snapshot of a chain.
fn open_at_start(
    reader: BackupReader<'_>,
    chain: &RestoreChain,
    slots: &SlotSet,
) -> Result<SlotSet, BackupError> {
    let (timeline, sequence) = (chain.snapshot.name.timeline, chain.snapshot.name.sequence);
    let mut first = SegmentSpan { timeline, sequences: sequence..sequence + 1 };
    reader.progress.expect(reader.store.narrow_span(&mut first, &(0..=u64::MAX))?.0);
    let mut open = None;
    replay(reader, &[first], RestoreTarget::Latest, &mut |event| {
        if let ReplayEvent::Slots(assignment) = event {
            open.get_or_insert_with(|| slots.without(&slots.without(&assignment.migrating)));
        }
        Ok(())
    })?;
    Ok(open.unwrap_or_else(|| slots.clone()))
}
