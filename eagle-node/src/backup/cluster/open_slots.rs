//! Keeps the keys of *open* slots, which migrate key by key.
//!
//! A `MIGRATE` is a write in the importer's stream, and then a `DEL` in the source's. The two
//! streams are restored to unrelated points, so the rule needs no clock: **the source's `DEL`
//! applies only if the importer's restore has received the key.** The restored nodes repair keys
//! that both of them have.

use std::{borrow::Cow, io, slice};

use ahash::AHashMap;
use eagle_resp::encode;
use eagle_shard::{command::effect::MIGRATED_DEL, rdb::snapshot::RdbItem, slot::SlotId};

use super::{GroupView, SlotAssignment};
use crate::{
    backup::{
        catalog::{BackupCatalog, RestoreChain, RestoreTarget},
        error::BackupError,
        name::StreamPosition,
        reader::{BackupReader, RecordedWrite},
        restore::{GroupRestore, ReplayEvent, replay},
        store::{SegmentSpan, StoredObject},
    },
    client::request_parser::iter_args,
    topology::{GroupId, SlotSet},
};

/// A database and a key.
type QualifiedKey = (u64, Vec<u8>);

/// The keys that a source has migrated, and that the restores of its importers lack.
#[derive(Debug, Default)]
pub(crate) struct KeptKeys {
    /// The positions of their deletions.
    deletions: AHashMap<QualifiedKey, StreamPosition>,
    /// The slots that were open before its oldest snapshot, so that earlier moves are unknown.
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
    let read = |view, slots: &SlotSet| SlotHistory::read(reader, catalog, view, slots);
    let view_of = |group| views.iter().find(|view| view.group == group).expect("it is planned");
    let shares = Vec::from_iter(plan.iter().filter_map(|part| part.slots.clone()));
    for (part, share) in plan.iter_mut().zip(&shares) {
        let exports = view_of(share.group).exports(&share.owned);
        let open: SlotSet = exports.keys().copied().filter_map(SlotId::new).collect();
        if open.is_empty() {
            continue;
        }
        let source = read(view_of(share.group), &open)?;
        let moved = source.keys.into_iter().filter_map(|(key, at)| Some((key, at?)));
        let mut deletions: AHashMap<_, _> = moved.collect();
        for importer in &shares {
            // Its restore has no keys of other slots.
            let is_import = |slot: &SlotId| exports.get(&slot.get()) == Some(&importer.group);
            let imports: SlotSet = importer.importing.iter().filter(is_import).collect();
            if deletions.keys().any(|(_, key)| imports.contains(SlotId::of(key))) {
                read(view_of(importer.group), &imports)?.remove_received(reader, &mut deletions)?;
            }
        }
        part.kept = KeptKeys { deletions, unchecked: source.open_at_start };
    }
    Ok(())
}

/// What a group has recorded about some slots, up to the target of its restore.
struct SlotHistory {
    group: GroupId,
    /// The snapshot that it follows, and those of the slots that were open then.
    snapshot: StoredObject,
    open_at_start: SlotSet,
    /// Those that are open now, and those that it owns or imports.
    open: SlotSet,
    held: SlotSet,
    marks_migrations: bool,
    /// The keys that it has written since it holds their slots. A key has a position if its last
    /// write was that of a `MIGRATE` from here.
    keys: AHashMap<QualifiedKey, Option<StreamPosition>>,
}

impl SlotHistory {
    /// Reads from the last snapshot at which the slots were closed, or else from the oldest.
    fn read(
        reader: BackupReader<'_>,
        catalog: &BackupCatalog,
        view: &GroupView,
        slots: &SlotSet,
    ) -> Result<Self, BackupError> {
        let chains = catalog.chains_for(Some(view.group), view.target)?;
        let read_whole = || {
            let mut chosen = &chains[0];
            for older in &chains[1..] {
                if open_at_start(reader, chosen, slots)?.is_empty() {
                    break;
                }
                chosen = older;
            }
            Self::read_chain(reader, chosen.clone(), view, slots)
        };
        match read_whole() {
            // The restore itself needs only the shortest chain.
            Err(BackupError::Damaged(..)) => {
                Self::read_chain(reader, chains[0].clone(), view, slots)
            }
            result => result,
        }
    }

    fn read_chain(
        reader: BackupReader<'_>,
        mut chain: RestoreChain,
        view: &GroupView,
        slots: &SlotSet,
    ) -> Result<Self, BackupError> {
        let mut history = Self {
            group: view.group,
            snapshot: chain.snapshot,
            open_at_start: open_at_start(reader, &chain, slots)?,
            open: SlotSet::default(),
            held: SlotSet::default(),
            marks_migrations: false,
            keys: AHashMap::new(),
        };
        reader.progress.expect(chain.narrow(reader.store, view.target)?);
        let mut visit = |event: ReplayEvent<'_>| {
            match event {
                ReplayEvent::Slots(assignment) => history.add_assignment(&assignment, slots),
                ReplayEvent::Write(write) => history.add_write(write),
                _ => {}
            }
            Ok(())
        };
        replay(reader, &chain.inherited, RestoreTarget::Latest, &mut visit)?;
        replay(reader, slice::from_ref(&chain.segments), view.target, &mut visit)?;
        Ok(history)
    }

    fn add_assignment(&mut self, assignment: &SlotAssignment, slots: &SlotSet) {
        let open = assignment.open_among(slots);
        let unowned = assignment.owners.get(&self.group).map(|owned| slots.without(owned));
        let held = slots.without(unowned.as_ref().unwrap_or(slots)).with(&open);
        if (&open, &held) != (&self.open, &self.held) {
            self.keys.retain(|(_, key), deletion| {
                deletion.take_if(|_| !open.contains(SlotId::of(key)));
                held.contains(SlotId::of(key))
            });
        }
        (self.open, self.held, self.marks_migrations) = (open, held, assignment.marks_migrations);
    }

    fn add_write(&mut self, write: &RecordedWrite<'_>) {
        let is_migration =
            write.is_spelled(if self.marks_migrations { MIGRATED_DEL } else { b"del" });
        for key in write.keys().into_iter().filter(|key| self.held.contains(SlotId::of(key))) {
            let has_moved = is_migration && self.open.contains(SlotId::of(key));
            self.keys.insert((write.db, key.to_vec()), has_moved.then_some(write.position));
        }
    }

    /// Removes the keys that this importer has received. Clients may have deleted them since.
    fn remove_received(
        &self,
        reader: BackupReader<'_>,
        deletions: &mut AHashMap<QualifiedKey, StreamPosition>,
    ) -> Result<(), BackupError> {
        deletions.retain(|key, _| !self.keys.contains_key(key));
        let is_unknown = |key: &[u8]| self.open_at_start.contains(SlotId::of(key));
        if !deletions.keys().any(|(_, key)| is_unknown(key)) {
            return Ok(());
        }
        // The backup of a new group begins only once it imports.
        reader.progress.expect(self.snapshot.bytes);
        let mut db = 0;
        reader.read_snapshot(self.snapshot, &mut io::sink(), |item| {
            match item {
                RdbItem::Database(number) => db = *number,
                RdbItem::Key(key) if is_unknown(&key.name) => {
                    deletions.remove(&(db, key.name.clone()));
                }
                _ => {}
            }
            Ok(())
        })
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
            open.get_or_insert_with(|| assignment.open_among(slots));
        }
        Ok(())
    })?;
    Ok(open.unwrap_or_else(|| slots.clone()))
}
