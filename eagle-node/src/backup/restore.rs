//! Restores a backup as an AOF, which a server imports at its first start ([`crate::import`]).
//!
//! ```text
//!   DIR/appendonlydir/appendonly.aof.1.base.rdb   the last snapshot before the target
//!                     appendonly.aof.1.incr.aof   the writes up to the target
//!                     appendonly.aof.2.incr.aof   for a cluster: deletes the keys of other groups'
//!                                                 slots, and updates the index definitions
//! ```
//!
//! The folder gets its name once all objects are checked and all files are synced.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::Path,
};

use eagle_resp::{OwnedArgs, encode};
use eagle_shard::{
    rdb::{AUX_SEARCH, snapshot::RdbItem},
    search::IndexCatalog,
    slot::{SlotBits, SlotId},
};
use serde::de::DeserializeOwned;

use super::{
    catalog::{BackupCatalog, RestoreChain, RestoreTarget},
    cluster::{SlotAssignment, undo_definition},
    error::BackupError,
    name::ObjectName,
    reader::{BackupReader, RecordedWrite, WriteScanner},
    segment::{RecordKind, SegmentRecord, read_records},
    store::StoredObject,
};
use crate::topology::{GroupId, IndexDefinitions, SlotSet};

const BASE_FILE: &str = "appendonly.aof.1.base.rdb";
const WRITES_FILE: &str = "appendonly.aof.1.incr.aof";
const CLEANUP_FILE: &str = "appendonly.aof.2.incr.aof";
const BUFFER_BYTES: usize = 1 << 20;

/// The result of a restore.
#[derive(Debug, Default)]
pub(crate) struct RestoreSummary {
    pub(crate) snapshot_ms: u64,
    pub(crate) until_ms: u64,
    pub(crate) writes: u64,
    /// In a cluster, the slots of the group.
    pub(crate) slots: Option<SlotSet>,
    /// The damaged snapshots in whose place an older one was used.
    pub(crate) skipped: Vec<BackupError>,
}

/// Restores into an empty folder, which stays empty after a failure.
pub(crate) fn restore(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    (group, target): (Option<GroupId>, RestoreTarget),
    dir: &Path,
) -> Result<RestoreSummary, BackupError> {
    let chains = catalog.chains_for(group, target)?;
    let slots = group.map(|group| owned_slots(reader, catalog, group, target)).transpose()?;
    fs::create_dir_all(dir)?;
    // The root of a new volume has this folder.
    if fs::read_dir(dir)?.flatten().any(|entry| entry.file_name() != "lost+found") {
        return Err(io::Error::other(format!("'{}' is not empty", dir.display())).into());
    }
    let mut skipped = Vec::new();
    for chain in chains {
        let staging = tempfile::Builder::new().prefix("unfinished-restore-").tempdir_in(dir)?;
        match write_aof(reader, chain, target, slots.as_ref(), staging.path()) {
            Err(error @ BackupError::Damaged(name, _)) if name == chain.snapshot.name => {
                skipped.push(error);
            }
            result => {
                let summary = result?;
                fs::rename(staging.path(), dir.join("appendonlydir"))?;
                File::open(dir)?.sync_all()?;
                return Ok(RestoreSummary { slots, skipped, ..summary });
            }
        }
    }
    Err(skipped.swap_remove(0))
}

fn write_aof(
    reader: BackupReader<'_>,
    chain: RestoreChain<'_>,
    target: RestoreTarget,
    slots: Option<&SlotSet>,
    dir: &Path,
) -> Result<RestoreSummary, BackupError> {
    reader.progress.expect(&[chain.snapshot]);
    reader.progress.expect(chain.segments);
    let mut cleanup = slots.map(|slots| ClusterCleanup::new(slots, dir)).transpose()?;
    let mut base = File::create(dir.join(BASE_FILE))?;
    reader.read_snapshot(chain.snapshot, &mut base, |item| {
        cleanup.as_mut().map_or(Ok(()), |cleanup| cleanup.add_snapshot_item(item))
    })?;
    base.sync_all()?;
    let (mut aof, mut writes) = (AofWriter::create(&dir.join(WRITES_FILE))?, 0);
    let stop_ms = replay(reader, chain.segments, target, |event| match (event, &mut cleanup) {
        (ReplayEvent::Write(write), cleanup) => {
            writes += 1;
            cleanup.as_mut().map_or(Ok(()), |cleanup| cleanup.add_write(write))?;
            aof.append(write.db, write.request)
        }
        (ReplayEvent::Definitions(definitions), Some(cleanup)) => {
            cleanup.definitions = definitions;
            Ok(())
        }
        _ => Ok(()),
    })?;
    aof.finish()?;
    let mut manifest = File::create(dir.join("appendonly.aof.manifest"))?;
    writeln!(manifest, "file {BASE_FILE} seq 1 type b\nfile {WRITES_FILE} seq 1 type i")?;
    if let Some(cleanup) = cleanup {
        cleanup.finish()?;
        writeln!(manifest, "file {CLEANUP_FILE} seq 2 type i")?;
    }
    manifest.sync_all()?;
    File::open(dir)?.sync_all()?;
    let (snapshot_ms, until_ms) =
        (chain.snapshot.name.unix_ms, stop_ms.unwrap_or(chain.until_ms()));
    Ok(RestoreSummary { snapshot_ms, until_ms, writes, ..RestoreSummary::default() })
}

enum ReplayEvent<'a> {
    Write(&'a RecordedWrite<'a>),
    Slots(SlotAssignment),
    Definitions(IndexDefinitions),
}

/// Calls `visit` with all that precedes the target. Returns the target's time, if it is reached.
fn replay(
    reader: BackupReader<'_>,
    segments: &[StoredObject],
    target: RestoreTarget,
    mut visit: impl FnMut(ReplayEvent<'_>) -> io::Result<()>,
) -> Result<Option<u64>, BackupError> {
    let mut stop_ms = None;
    reader.read_segments(segments, |name, bytes| {
        let mut scanner = WriteScanner::new(name);
        read_records(name, bytes, |record| {
            if let RestoreTarget::Time(unix_ms) = target
                && record.unix_ms >= unix_ms
            {
                stop_ms = Some(unix_ms);
            }
            match record.kind {
                _ if stop_ms.is_some() => {}
                RecordKind::Slots => visit(ReplayEvent::Slots(parse_json(name, record)?))?,
                RecordKind::Definitions => {
                    visit(ReplayEvent::Definitions(parse_json(name, record)?))?;
                }
                RecordKind::Commands => scanner.scan(record, |write| {
                    if matches!(target, RestoreTarget::Position(at) if at == write.position) {
                        stop_ms = Some(record.unix_ms);
                    }
                    if stop_ms.is_some() { Ok(()) } else { visit(ReplayEvent::Write(write)) }
                })?,
                RecordKind::End => {}
            }
            Ok(())
        })
    })?;
    match target {
        RestoreTarget::Position(at) if stop_ms.is_none() => {
            Err(BackupError::NotCovered(format!("No transaction begins at {at}")))
        }
        _ => Ok(stop_ms),
    }
}

fn parse_json<T: DeserializeOwned>(
    name: ObjectName,
    record: SegmentRecord<'_>,
) -> Result<T, BackupError> {
    serde_json::from_slice(record.payload)
        .map_err(|error| BackupError::Damaged(name, error.to_string()))
}

/// The slots of a group at the target. At a time, all groups must agree on the owners, so that
/// their restores have each slot exactly once.
fn owned_slots(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    group: GroupId,
    target: RestoreTarget,
) -> Result<SlotSet, BackupError> {
    let refused =
        |reason: String| BackupError::NotCovered(format!("{reason}. Choose another time"));
    let assignment_of = |group| {
        let (chains, mut found) = (catalog.chains_for(Some(group), target)?, None);
        let last = chains.iter().find_map(|chain| chain.segments.last().copied());
        reader.progress.expect(last.as_slice());
        replay(reader, last.as_slice(), target, |event| {
            if let ReplayEvent::Slots(assignment) = event {
                found = Some(assignment);
            }
            Ok(())
        })?;
        found.ok_or_else(|| refused(format!("The backup lacks the slots of group {group}")))
    };
    let mut own = assignment_of(group)?;
    if !own.migrating.is_empty() {
        return Err(refused(format!("Slots were migrating key by key: {}", own.migrating)));
    }
    if let RestoreTarget::Time(_) = target {
        for other in own.owners.keys().filter(|other| **other != group) {
            if assignment_of(*other)? != own {
                return Err(refused(format!("Group {other} knew other owners of the slots")));
            }
        }
    }
    Ok(own.owners.remove(&group).unwrap_or_default())
}

/// Writes commands to a file, each in its database.
struct AofWriter {
    file: BufWriter<File>,
    db: u64,
}

impl AofWriter {
    fn create(path: &Path) -> io::Result<Self> {
        Ok(Self { file: BufWriter::with_capacity(BUFFER_BYTES, File::create(path)?), db: 0 })
    }

    fn append(&mut self, db: u64, request: &[u8]) -> io::Result<()> {
        if std::mem::replace(&mut self.db, db) != db {
            self.file.write_all(&encode(&[b"SELECT", db.to_string().as_bytes()]))?;
        }
        self.file.write_all(request)
    }

    fn finish(self) -> io::Result<()> {
        self.file.into_inner()?.sync_all()
    }
}

/// Writes the last file for a group of a cluster. During and after a migration a group has keys of
/// slots that it does not own, and an import would keep them.
struct ClusterCleanup {
    aof: AofWriter,
    slots: SlotBits,
    snapshot_db: u64,
    snapshot_definitions: Vec<OwnedArgs>,
    /// A flush may have dropped the snapshot's indexes.
    has_flushed: bool,
    /// The definitions at the target.
    definitions: IndexDefinitions,
}

impl ClusterCleanup {
    fn new(slots: &SlotSet, dir: &Path) -> io::Result<Self> {
        Ok(Self {
            aof: AofWriter::create(&dir.join(CLEANUP_FILE))?,
            slots: slots.iter().collect(),
            snapshot_db: 0,
            snapshot_definitions: Vec::new(),
            has_flushed: false,
            definitions: IndexDefinitions::default(),
        })
    }

    fn add_snapshot_item(&mut self, item: &RdbItem) -> io::Result<()> {
        match item {
            RdbItem::Aux { name, text } if name == AUX_SEARCH => {
                self.snapshot_definitions = IndexCatalog::stored_commands(text).unwrap_or_default();
            }
            RdbItem::Database(db) => self.snapshot_db = *db,
            RdbItem::Key(key) => self.add_key(self.snapshot_db, &key.name)?,
            _ => {}
        }
        Ok(())
    }

    fn add_write(&mut self, write: &RecordedWrite<'_>) -> io::Result<()> {
        self.has_flushed |= write.has_name("FLUSHALL") || write.has_name("FLUSHDB");
        write.keys().into_iter().try_for_each(|key| self.add_key(write.db, key))
    }

    fn add_key(&mut self, db: u64, key: &[u8]) -> io::Result<()> {
        if self.slots.contains(SlotId::of(key)) {
            return Ok(());
        }
        self.aof.append(db, &encode(&[b"DEL", key]))
    }

    fn finish(mut self) -> io::Result<()> {
        let (old, agreed) = (&self.snapshot_definitions, self.definitions.commands());
        let new = IndexCatalog::default().with_cluster_definitions(&agreed, 0).commands();
        let is_same = old.iter().map(OwnedArgs::as_args).eq(new.iter().map(OwnedArgs::as_args));
        if self.definitions.version() > 0 && (self.has_flushed || !is_same) {
            let new = new.iter().map(|command| command.as_args().iter().collect());
            for argv in old.iter().filter_map(undo_definition).chain(new) {
                self.aof.append(0, &encode(&argv))?;
            }
        }
        self.aof.finish()
    }
}
