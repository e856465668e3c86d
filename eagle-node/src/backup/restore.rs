//! Restores a backup as an AOF, which a server imports at its first start ([`crate::import`]).
//!
//! ```text
//!   DIR/appendonlydir/appendonly.aof.1.base.rdb   the last snapshot before the target
//!                     appendonly.aof.1.incr.aof   the writes up to the target
//!                     appendonly.aof.2.incr.aof   for a cluster: deletes the keys of other groups'
//!                                                 slots, and updates the index definitions
//!                     eagle.backup                the data set; marks the AOF as a restore
//!   DIR/eagle.restored                            slots and shared users, if there are any
//! ```
//!
//! The folder gets its name once all objects are checked and all files are synced.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::Path,
    slice,
};

use eagle_resp::{OwnedArgs, encode};
use eagle_shard::{
    rdb::{AUX_SEARCH, format::AUX_DAMAGED, snapshot::RdbItem},
    search::IndexCatalog,
    slot::{SlotBits, SlotId},
    user_data::UserData,
};

use super::{
    catalog::{BackupCatalog, RestoreChain, RestoreTarget},
    cluster::{KeptKeys, plan_cluster, undo_definition},
    error::BackupError,
    name::TimelineId,
    reader::{BackupReader, RecordedWrite, ReplayEvent, WriteScanner},
    segment::{RecordKind, read_records},
    store::{SegmentSpan, StoredObject},
};
use crate::{
    cluster::restored::{self, RestoredNode, RestoredSlots},
    file_ops,
    import::{
        files::unix_ms,
        source::{RESTORED_DIR, RESTORED_MANIFEST},
    },
    shared::replication::data_set::{self, DataSetRecord},
    topology::{GroupId, IndexDefinitions, SlotSet},
};

/// Begins the name of a folder that is being written.
pub(crate) const STAGING_PREFIX: &str = "unfinished-restore-";
const BASE_FILE: &str = "appendonly.aof.1.base.rdb";
const WRITES_FILE: &str = "appendonly.aof.1.incr.aof";
const CLEANUP_FILE: &str = "appendonly.aof.2.incr.aof";
const BUFFER_BYTES: usize = 1 << 20;

/// What is restored into one folder.
#[derive(Debug)]
pub(crate) struct GroupRestore {
    pub(crate) target: RestoreTarget,
    /// `None` outside a cluster.
    pub(crate) slots: Option<RestoredSlots>,
    pub(super) kept: KeptKeys,
}

impl GroupRestore {
    pub(crate) fn new(target: RestoreTarget, slots: Option<RestoredSlots>) -> Self {
        Self { target, slots, kept: KeptKeys::default() }
    }

    pub(crate) fn group(&self) -> Option<GroupId> {
        self.slots.as_ref().map(|slots| slots.group)
    }

    /// The time of its data. A plan for the latest data of a cluster may have an earlier target.
    pub(crate) fn until_ms(&self, catalog: &BackupCatalog) -> Result<u64, BackupError> {
        let end_ms = catalog.chains_for(self.group(), self.target)?[0].until_ms;
        Ok(if let RestoreTarget::Time(unix_ms) = self.target { unix_ms } else { end_ms })
    }
}

/// The result of a restore.
#[derive(Debug)]
pub(crate) struct RestoreSummary {
    pub(crate) timeline: TimelineId,
    pub(crate) snapshot_ms: u64,
    pub(crate) until_ms: u64,
    pub(crate) writes: u64,
    pub(crate) node: RestoredNode,
    /// The damaged snapshots in whose place an older one was used.
    pub(crate) skipped: Vec<BackupError>,
    /// A warning for each damaged key that its snapshot lacks.
    pub(crate) missing_keys: Vec<String>,
}

/// Plans the restore of a whole deployment to a time or to its end.
pub(crate) fn plan_deployment(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    target: RestoreTarget,
) -> Result<Vec<GroupRestore>, BackupError> {
    let has_cluster = catalog.groups().iter().any(Option::is_some);
    // A server may have become a cluster, or the reverse.
    let chains = catalog.chains_for(None, target);
    let is_cluster = match target {
        RestoreTarget::Latest => catalog.ends_with_cluster(),
        _ => has_cluster && chains.is_err(),
    };
    if is_cluster {
        return plan_cluster(reader, catalog, target);
    }
    chains.map(|_| vec![GroupRestore::new(target, None)])
}

/// Restores into a folder without data, which is unchanged after a failure. `marker` names an empty
/// file to add to the AOF.
pub(crate) fn restore(
    reader: BackupReader<'_>,
    catalog: &BackupCatalog,
    plan: &GroupRestore,
    dir: &Path,
    marker: Option<&str>,
) -> Result<RestoreSummary, BackupError> {
    if matches!(plan.target, RestoreTarget::Latest)
        && catalog.has_future_timeline(plan.group(), unix_ms())
    {
        let reason = "A timeline ends in the future, so a clock was wrong. Use --until";
        return Err(BackupError::NotCovered(reason.to_owned()));
    }
    let mut skipped = Vec::new();
    let chains = catalog.chains_for(plan.group(), plan.target)?;
    for mut chain in chains.into_iter().filter(|chain| plan.kept.are_in(chain)) {
        reader.progress.expect(chain.narrow(reader.store, plan.target)? + chain.snapshot.bytes);
        let staging = tempfile::Builder::new().prefix(STAGING_PREFIX).tempdir_in(dir)?;
        match write_aof(reader, &chain, plan, staging.path()) {
            Err(error @ BackupError::Damaged(name, _)) if name == chain.snapshot.name => {
                skipped.push(error);
            }
            result => {
                let summary = result?;
                if let Some(name) = marker {
                    File::create(staging.path().join(name))?;
                }
                let id = catalog.timeline(chain.timeline).and_then(|timeline| timeline.data_set);
                DataSetRecord::inherited(id.unwrap_or_default(), &reader.store.url.to_string())
                    .write(&staging.path().join(data_set::FILE_NAME))?;
                install(staging.path(), &summary.node, dir)?;
                return Ok(RestoreSummary { skipped, ..summary });
            }
        }
    }
    Err(skipped.swap_remove(0))
}

/// Gives a complete restore its names in `dir`, or none of them.
fn install(staging: &Path, node: &RestoredNode, dir: &Path) -> io::Result<()> {
    let (aof, node_file) = (dir.join(RESTORED_DIR), dir.join(restored::FILE_NAME));
    if *node != RestoredNode::default() {
        file_ops::replace(&node_file, &serde_json::to_vec(node)?)?;
    }
    let mut installed = fs::rename(staging, &aof);
    if installed.is_ok() {
        installed = file_ops::sync_dir(dir);
        if installed.is_err() {
            fs::rename(&aof, staging)?;
        }
    }
    // The first error is the one to report.
    installed.inspect_err(|_| drop(file_ops::unlink(&node_file)))
}

fn write_aof(
    reader: BackupReader<'_>,
    chain: &RestoreChain,
    plan: &GroupRestore,
    dir: &Path,
) -> Result<RestoreSummary, BackupError> {
    let (slots, mut node) = (plan.slots.as_ref(), RestoredNode::default());
    let mut cleanup = slots.map(|slots| ClusterCleanup::new(slots, dir)).transpose()?;
    let mut base = File::create(dir.join(BASE_FILE))?;
    let mut missing_keys = Vec::new();
    reader.read_snapshot(chain.snapshot, &mut base, |item| {
        missing_keys.extend(missing_key_warning(chain.snapshot, item));
        cleanup.as_mut().map_or(Ok(()), |cleanup| cleanup.add_snapshot_item(item))
    })?;
    base.sync_all()?;
    let (mut aof, mut writes) = (AofWriter::create(&dir.join(WRITES_FILE))?, 0);
    let mut visit = |event: ReplayEvent<'_>| match (event, &mut cleanup) {
        (ReplayEvent::Write(write), cleanup) => {
            writes += 1;
            cleanup.as_mut().map_or(Ok(()), |cleanup| cleanup.add_write(write))?;
            aof.append(write.db, &plan.kept.apply(write))
        }
        (ReplayEvent::Definitions(definitions), Some(cleanup)) => {
            cleanup.definitions = definitions;
            Ok(())
        }
        (ReplayEvent::Users(users), _) => {
            node.users = users;
            Ok(())
        }
        _ => Ok(()),
    };
    // The ancestors had other clocks, and precede the target whatever their times are.
    replay(reader, &chain.inherited, RestoreTarget::Latest, &mut visit)?;
    let stop_ms = replay(reader, slice::from_ref(&chain.segments), plan.target, &mut visit)?;
    aof.finish()?;
    let mut manifest = File::create(dir.join(RESTORED_MANIFEST))?;
    writeln!(manifest, "file {BASE_FILE} seq 1 type b\nfile {WRITES_FILE} seq 1 type i")?;
    if let Some(cleanup) = cleanup {
        let importing = cleanup.imported.iter().copied().collect();
        node.slots = slots.map(|slots| RestoredSlots { importing, ..slots.clone() });
        cleanup.finish()?;
        writeln!(manifest, "file {CLEANUP_FILE} seq 2 type i")?;
    }
    manifest.sync_all()?;
    file_ops::sync_dir(dir)?;
    let (snapshot_ms, until_ms) = (chain.snapshot.name.unix_ms, stop_ms.unwrap_or(chain.until_ms));
    Ok(RestoreSummary {
        timeline: chain.timeline,
        snapshot_ms,
        until_ms,
        writes,
        node,
        skipped: Vec::new(),
        missing_keys,
    })
}

/// The warning for an item that takes the place of a damaged key.
pub(crate) fn missing_key_warning(snapshot: StoredObject, item: &RdbItem) -> Option<String> {
    let RdbItem::Aux { name, text } = item else { return None };
    (name == AUX_DAMAGED).then(|| {
        format!(
            "{} lacks a key: on its server, {}",
            snapshot.name,
            UserData(String::from_utf8_lossy(text))
        )
    })
}

/// Calls `visit` with all that precedes the target. Returns the target's time, if it is reached.
pub(super) fn replay(
    reader: BackupReader<'_>,
    segments: &[SegmentSpan],
    target: RestoreTarget,
    visit: &mut dyn FnMut(ReplayEvent<'_>) -> io::Result<()>,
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
                RecordKind::Slots => visit(ReplayEvent::Slots(record.parse_json(name)?))?,
                RecordKind::Definitions => {
                    visit(ReplayEvent::Definitions(record.parse_json(name)?))?;
                }
                RecordKind::Commands => scanner.scan_events(record, |event| {
                    if let (RestoreTarget::Position(at), ReplayEvent::Write(write)) =
                        (target, &event)
                        && at == write.position
                    {
                        stop_ms = Some(record.unix_ms);
                    }
                    if stop_ms.is_some() { Ok(()) } else { visit(event) }
                })?,
                RecordKind::Users => visit(ReplayEvent::Users(record.parse_json(name)?))?,
                RecordKind::Offset | RecordKind::End => {}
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
    /// The slots that may be migrating key by key, and those that it owns or has keys in.
    importing: SlotSet,
    imported: BTreeSet<SlotId>,
    snapshot_db: u64,
    snapshot_definitions: Vec<OwnedArgs>,
    /// A flush may have dropped the snapshot's indexes.
    has_flushed: bool,
    /// The definitions at the target.
    definitions: IndexDefinitions,
}

impl ClusterCleanup {
    fn new(slots: &RestoredSlots, dir: &Path) -> io::Result<Self> {
        Ok(Self {
            aof: AofWriter::create(&dir.join(CLEANUP_FILE))?,
            slots: slots.owned.iter().collect(),
            importing: slots.importing.clone(),
            imported: slots.exports().collect(),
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
        let slot = SlotId::of(key);
        if self.importing.contains(slot) {
            self.imported.insert(slot);
            return Ok(());
        }
        if self.slots.contains(slot) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::{name::ObjectKind, store::StoreListing};

    #[test]
    fn a_plan_is_as_old_as_its_target() {
        // The chain continues after the target.
        let id = TimelineId { group: None, start_ms: 10, random: 1 };
        let mut listing = StoreListing::default();
        for name in [id.first_snapshot(), id.object(ObjectKind::Segment, 0, 90)] {
            listing.add_object(StoredObject { name, bytes: 1, stored_ms: name.unix_ms });
        }
        let catalog = BackupCatalog::new(listing, Vec::new());
        for (target, until_ms) in [(RestoreTarget::Time(20), 20), (RestoreTarget::Latest, 90)] {
            let plan = GroupRestore::new(target, None);
            assert_eq!(plan.until_ms(&catalog).unwrap(), until_ms);
        }
    }
}
