//! Keeps the keys of *open* slots, which migrate key by key.
//!
//! A `MIGRATE` is a write in the importer's stream, and then a `DEL` in the source's. The two
//! streams are restored to unrelated points. **The `DEL` applies only if the importer's restore
//! reaches the point in its [receipt](crate::cluster::migration::receipt).** Both are of the
//! importer, so no two clocks are compared. The restored nodes repair keys that both have.
//!
//! A slot that was closed and opened again counts as open all along, unless the importer's restore
//! has the [end of that import](crate::topology::EndedImports), and so all of its keys.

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
    cluster::migration::receipt::{ASSUMED_SKEW_MS, MigrationReceipt},
    shared::replication::backup::BackupPoint,
    topology::{GroupId, SlotSet},
};

/// A database and a key.
type QualifiedKey = (u64, Vec<u8>);

/// The keys that a source has migrated, and that the restores of its importers lack.
#[derive(Debug, Default)]
pub(crate) struct KeptKeys {
    /// The exact positions of their deletions, and whether the importer's restore has the move.
    deletions: AHashMap<QualifiedKey, (StreamPosition, bool)>,
    /// The slots from which it may have moved such keys before its oldest snapshot.
    pub(super) unchecked: SlotSet,
    /// There are some, although a receipt would show that the importer has those keys.
    pub(super) may_lack_keys: bool,
    /// A flush has followed such a deletion, so the key cannot be kept.
    is_flushed: bool,
}

impl KeptKeys {
    /// Whether a chain has all of those deletions, so that its snapshot precedes them.
    pub(in crate::backup) fn are_in(&self, chain: &RestoreChain) -> bool {
        self.deletions.values().all(|(at, _)| {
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
        let is_deleted = |key: &&[u8]| {
            self.deletions
                .get(&(write.db, key.to_vec()))
                .is_none_or(|(at, _)| *at != own_position(write))
        };
        let keys = iter_args(write.request).skip(1).filter(is_deleted);
        let argv = Vec::from_iter([&b"DEL"[..]].into_iter().chain(keys));
        if argv.len() > 1 { encode(&argv) } else { Vec::new() }.into()
    }
}

fn own_position(write: &RecordedWrite<'_>) -> StreamPosition {
    StreamPosition { index: write.index, ..write.position }
}

/// The restore of the other group of an open slot.
#[derive(Clone, Copy, Debug)]
struct ReceiverRestore<'a> {
    group: GroupId,
    view: Option<&'a GroupView>,
    /// Otherwise it has no keys of the slot.
    has_slot: bool,
    is_owner: bool,
}

impl ReceiverRestore<'_> {
    fn includes(&self, point: BackupPoint, recorded_ms: u64) -> bool {
        self.view.is_some_and(|view| view.includes(point, recorded_ms))
    }

    /// Whether it may lack keys of a slot that have moved before the source's assignment.
    fn may_lack_moves(&self, slot: SlotId, source: &SlotAssignment) -> bool {
        let known = self.view.map(|view| &view.assignment);
        let known = known.filter(|known| known.cluster_id == source.cluster_id);
        let version = known.map_or(0, |known| known.topology_version);
        source.migrating.contains(slot)
            || !self.is_owner && source.import_ended_at(self.group, slot) > Some(version)
    }
}

/// Finds the keys that each group of a plan must keep. Fails if no restore would have a moved key,
/// or its importer's writes.
pub(super) fn keep_migrated_keys(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    views: &[GroupView],
    plan: &mut [GroupRestore],
) -> Result<(), BackupError> {
    let shares = Vec::from_iter(plan.iter().filter_map(|part| part.slots.clone()));
    let view_of = |group| views.iter().find(|view| view.group == group);
    for (part, share) in plan.iter_mut().zip(&shares) {
        let view = view_of(share.group).expect("it is planned");
        let (exports, imports) =
            (view.exports(&share.owned), share.importing.without(&share.owned));
        let receiver = |slot: SlotId| {
            // An importer may have moved keys back to the owner.
            let owner = shares.iter().find(|it| imports.contains(slot) && it.owned.contains(slot));
            let group = *exports.get(&slot.get()).or(owner.map(|it| &it.group))?;
            let has_slot = shares.iter().any(|it| it.group == group && it.importing.contains(slot));
            let (view, is_owner) = (view_of(group), owner.is_some());
            Some((slot, ReceiverRestore { group, view, has_slot, is_owner }))
        };
        let mut receivers = BTreeMap::from_iter(share.importing.iter().filter_map(receiver));
        if receivers.is_empty() {
            continue;
        }
        // An importer's restore may end in a later migration of the slot.
        for importer in views {
            let slots = exports.iter().filter(|(_, group)| **group == importer.group);
            let slots: SlotSet = slots.filter_map(|(slot, _)| SlotId::new(*slot)).collect();
            if !slots.is_empty() {
                let closed = importer.closed_since(reader, catalog, &slots, &view.assignment)?;
                receivers.iter_mut().for_each(|(slot, it)| it.has_slot &= !closed.contains(*slot));
            }
        }
        part.kept = MoveScanner::read(reader, catalog, view, &receivers)?;
        // A group that was left with keys may be sending them to their owner.
        let is_first = |slot: &SlotId| view.assignment.import_ended_at(view.group, *slot).is_none();
        part.kept.unchecked =
            part.kept.unchecked.without(&imports.iter().filter(is_first).collect());
        part.kept.may_lack_keys = view.assignment.has_receipts && !part.kept.unchecked.is_empty();
        if part.kept.is_flushed || part.kept.deletions.values().any(|(_, is_moved)| *is_moved) {
            return Err(BackupError::NotCovered(format!(
                "The backups disagree on the keys that group {} was migrating. Choose another time",
                view.group
            )));
        }
    }
    Ok(())
}

/// Reads the stream of a source, up to the target of its restore.
struct MoveScanner<'a> {
    receivers: &'a BTreeMap<SlotId, ReceiverRestore<'a>>,
    /// For each key that it moves: whether the importer's restore has that, and the transaction
    /// that has deleted it. That may delete the key several times, of which the last is the move.
    receipts: AHashMap<QualifiedKey, (bool, Option<StreamPosition>)>,
    /// Its own slots that are open, while the stream has no receipts, as in 0.4.0.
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
        receivers: &'a BTreeMap<SlotId, ReceiverRestore<'a>>,
    ) -> Result<KeptKeys, BackupError> {
        let mut chains = catalog.chains_for(Some(view.group), view.target)?.into_iter();
        let scan = |chain| Self::read_chain(reader, chain, view, receivers);
        let mut kept = scan(chains.next().expect("there is one"))?;
        if !kept.unchecked.is_empty() {
            let mut chosen = None;
            for chain in chains {
                let is_closed =
                    open_at_start(reader, &chain, receivers).is_ok_and(|it| it.is_empty());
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
        receivers: &'a BTreeMap<SlotId, ReceiverRestore<'a>>,
    ) -> Result<KeptKeys, BackupError> {
        let unchecked = open_at_start(reader, &chain, receivers)?;
        let mut scanner = Self {
            receivers,
            group,
            receipts: AHashMap::new(),
            open_without_receipts: SlotSet::default(),
            kept: KeptKeys { unchecked, ..KeptKeys::default() },
        };
        reader.progress.expect(chain.narrow(reader.store, target)?);
        let mut visit = |event: ReplayEvent<'_>| {
            match event {
                ReplayEvent::Slots(assignment) => scanner.add_assignment(assignment),
                ReplayEvent::Write(write) => scanner.add_write(write),
                ReplayEvent::Receipt(receipt, unix_ms) => scanner.add_receipt(&receipt, unix_ms),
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
        // During `redis-cli --cluster fix`, a slot that stays has no owner for a moment.
        let has_left = |slot| owners.iter().any(|(id, it)| *id != self.group && it.contains(slot));
        // Earlier moves matter to an owner until the slot leaves it, also after STABLE.
        let is_current = |slot: &SlotId| match self.receivers[slot].is_owner {
            true => migrating.contains(*slot),
            false => !has_left(*slot),
        };
        self.kept.unchecked = self.kept.unchecked.iter().filter(is_current).collect();
        // What an importer has received in an earlier migration may have been deleted there.
        if self.receivers.keys().any(|slot| !migrating.contains(*slot)) {
            self.kept.deletions.retain(|(_, key), (_, is_moved)| {
                let slot = SlotId::of(key);
                let receiver = self.receivers[&slot];
                // A slot that has left its restored owner returns later with all its keys.
                let returns = !receiver.is_owner && has_left(slot);
                migrating.contains(slot) || !*is_moved && !returns
            });
        }
        self.kept.is_flushed &= !self.kept.deletions.is_empty();
        let owned = owned.filter(|_| !has_receipts);
        self.open_without_receipts =
            owned.map(|owned| migrating.without(&migrating.without(owned))).unwrap_or_default();
    }

    fn add_receipt(
        &mut self,
        &MigrationReceipt { slot, group, point, db, ref keys }: &MigrationReceipt<'_>,
        recorded_ms: u64,
    ) {
        // That of another group belongs to an earlier migration.
        let Some(receiver) = self.receivers.get(&slot).filter(|it| it.group == group) else {
            return;
        };
        let is_moved = receiver.includes(point, recorded_ms);
        self.receipts.extend(keys.iter().map(|key| ((db, key.to_vec()), (is_moved, None))));
        // The importer then has the earlier keys too.
        if receiver.has_slot && is_moved && self.kept.unchecked.contains(slot) {
            self.kept.unchecked = self.kept.unchecked.without(&[slot].into_iter().collect());
        }
    }

    fn add_write(&mut self, write: &RecordedWrite<'_>) {
        let is_flush = write.has_name("FLUSHALL") || write.has_name("FLUSHDB");
        self.kept.is_flushed |= is_flush && !self.kept.deletions.is_empty();
        for name in write.keys() {
            let slot = SlotId::of(name);
            let Some(receiver) = self.receivers.get(&slot) else { continue };
            let key = (write.db, name.to_vec());
            self.kept.deletions.remove(&key);
            if !write.has_name("DEL") {
                continue;
            }
            let received = self.receipts.get_mut(&key).and_then(|(is_moved, transaction)| {
                (*transaction.get_or_insert(write.position) == write.position).then_some(*is_moved)
            });
            let assumed = self.open_without_receipts.contains(slot).then(|| {
                receiver.includes(BackupPoint::at(write.unix_ms + ASSUMED_SKEW_MS), write.unix_ms)
            });
            if let Some(is_moved) = received.or(assumed)
                && !(receiver.has_slot && is_moved)
            {
                self.kept.deletions.insert(key, (own_position(write), is_moved));
            }
        }
    }
}

/// The slots whose receivers may lack keys that have moved before the snapshot of a chain.
fn open_at_start(
    reader: BackupReader<'_>,
    chain: &RestoreChain,
    receivers: &BTreeMap<SlotId, ReceiverRestore<'_>>,
) -> Result<SlotSet, BackupError> {
    let (timeline, sequence) = (chain.snapshot.name.timeline, chain.snapshot.name.sequence);
    let mut first = SegmentSpan { timeline, sequences: sequence..sequence + 1 };
    reader.progress.expect(reader.store.narrow_span(&mut first, &(0..=u64::MAX))?.0);
    let mut open = None;
    replay(reader, &[first], RestoreTarget::Latest, &mut |event| {
        if let ReplayEvent::Slots(assignment) = event {
            let slots =
                receivers.iter().filter(|(slot, it)| it.may_lack_moves(**slot, &assignment));
            open.get_or_insert_with(|| slots.map(|(slot, _)| *slot).collect());
        }
        Ok(())
    })?;
    Ok(open.unwrap_or_else(|| receivers.keys().copied().collect()))
}
