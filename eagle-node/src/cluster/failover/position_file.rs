//! The file `eagle.position` of a cluster node: identifies its pools (the shards' log files), and
//! records how far each was written and synced. At startup the pools are compared with it, to
//! detect whether they may have lost writes. That determines their *incarnation*, an ID of the
//! data. A *successor* is a new incarnation of pools that lack at most unsynced writes, and stale
//! pools get a new *lineage* ([`crate::cluster::failover::incarnation`]).
//!
//! | a start finds | incarnation |
//! | --- | --- |
//! | the same files, at or after their positions | the same |
//! | a power loss without `sync always`; another number of shards | a successor |
//! | an unsafe shutdown of persistent memory, or a power loss that it need not survive | a successor |
//! | a copy of a cleanly closed directory; externally modified files | a successor |
//! | a copy of a directory that was in use, which may be of any age | stale |
//! | a pool that ends before its position, or is corrupt; new pools | stale |
//! | no `eagle.boot`, because a standalone server has used the pools | stale |
//!
//! A thread rewrites the file ten times a second while the pools grow, and syncs it once a second.
//! The file also holds the directory's *generation*, a counter that grows with the pools, and the
//! highest generation seen from each other node (its *watermark*). These detect an old copy of a
//! whole directory. The format is a CRC-32 followed by a line of JSON.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use eagle_pmem::{LogTail, PoolFile};
use eagle_shard::ShardIntegrity;
use serde::{Deserialize, Serialize};

use super::{boot_file::BootRecord, incarnation};
use crate::{
    cluster::{GenerationWatermark, PoolReport},
    config::SyncMode,
    file_ops,
    last_run::{FileChange, FileId, FileStamp, FileTime, LastRun, PoolOrigin, RunEnd, RunEvidence},
    os::{entropy::entropy, threads::spawn_named},
    replication::replica::position_mark::highest_offset,
    shared::{SharedState, cluster::pool_positions::PoolPosition},
    topology::NodeId,
};

pub(crate) const FILE_NAME: &str = "eagle.position";
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// Iterations of the thread between two syncs.
const ROUNDS_PER_SYNC: u64 = 10;
/// The bits of a generation that change without a sync. A power loss can only undo these.
const UNSYNCED_MASK: u64 = 0xff;

/// The pools as found at startup, before any is changed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PoolsAtStartup {
    pub(crate) last_run: LastRun,
    /// The ID of the first pool.
    pub(crate) pool_id: u64,
    /// The incarnation that a start has given them before it has resharded them.
    pub(crate) resharded: Option<u64>,
    /// Their persistent memory has had an unsafe shutdown since the last start.
    pub(crate) had_unsafe_shutdown: bool,
    /// They are on persistent memory that does not promise to survive a power loss.
    pub(crate) are_unprotected: bool,
}

impl PoolsAtStartup {
    /// The incarnation that pools with the same data will have, if this start reshards these.
    pub(crate) fn next_incarnation(&self, dir: &Path, sync: SyncMode) -> io::Result<u64> {
        Ok(find_incarnation(BootRecord::read(dir)?.as_ref(), self, (true, sync)))
    }

    fn has_lost_power(&self) -> bool {
        self.last_run.end == RunEnd::PowerLost || self.had_unsafe_shutdown
    }
}

/// The record of one pool. A position in its log is the sequence number of the last extent (unit of
/// allocation), and the version (number in the order of appends) of the last record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PoolRecord {
    file: FileId,
    written: (u64, u64),
    synced: (u64, u64),
}

/// The contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PositionRecord {
    generation: u64,
    pool_id: u64,
    /// The ctime of `eagle.boot`, which no copy can preserve. That file (`BootRecord`) stores the
    /// incarnation, the kernel's boot ID, and whether the shutdown was clean.
    boot_changed: FileTime,
    pools: Vec<PoolRecord>,
    watermarks: BTreeMap<NodeId, GenerationWatermark>,
}

impl PositionRecord {
    fn encode(&self) -> Vec<u8> {
        let json = serde_json::to_string(self).expect("plain data");
        format!("{:08x} {json}\n", crc32fast::hash(json.as_bytes())).into_bytes()
    }

    /// Leftovers of a longer record may follow the line.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let line = bytes.split(|byte| *byte == b'\n').next()?;
        let (checksum, json) = std::str::from_utf8(line).ok()?.split_once(' ')?;
        let is_intact = u32::from_str_radix(checksum, 16) == Ok(crc32fast::hash(json.as_bytes()));
        serde_json::from_str(json).ok().filter(|_| is_intact)
    }

    /// `Some(None)` if a power loss has torn the file.
    fn read(dir: &Path) -> io::Result<Option<Option<Self>>> {
        let path = dir.join(FILE_NAME);
        let bytes =
            file_ops::read(&path).map_err(|error| file_ops::with_path(&error, "read", &path));
        Ok(bytes?.map(|bytes| Self::decode(&bytes)))
    }
}

/// Adds what a member's last run has recorded of itself and of these pools. Returns the ID of the
/// pools that it has recorded.
pub(crate) fn add_evidence(
    dir: &Path,
    pool_id: u64,
    files: &[FileStamp],
    evidence: &mut RunEvidence,
) -> io::Result<Option<u64>> {
    let (boot, boot_changed) = (BootRecord::read(dir)?, BootRecord::changed_at(dir)?);
    evidence.was_stopped = boot.as_ref().map(|boot| boot.is_clean_shutdown);
    evidence.has_rebooted = boot.is_some_and(|boot| boot.has_rebooted());
    evidence.pools = FileChange::None;
    let record = PositionRecord::read(dir)?.flatten();
    if let Some(record) = record.as_ref().filter(|record| record.pool_id == pool_id) {
        let change = |(pool, file): (&PoolRecord, &FileStamp)| {
            file.change_since_use(pool.file, (record.boot_changed, boot_changed))
        };
        evidence.pools = record.pools.iter().zip(files).map(change).max().unwrap_or_default();
    }
    Ok(record.map(|record| record.pool_id))
}

/// Determines the incarnation of pools that existed at startup.
fn find_incarnation(
    boot: Option<&BootRecord>,
    found: &PoolsAtStartup,
    (is_resharded, sync): (bool, SyncMode),
) -> u64 {
    let Some(boot) = boot else {
        return incarnation::successor(found.pool_id, entropy());
    };
    let before = found.resharded.unwrap_or(found.pool_id ^ boot.salt);
    // The last process may have had another `sync`. An older release does not record it.
    let may_lack_syncs =
        boot.has_deferred_syncs || sync != SyncMode::Always || found.are_unprotected;
    match (found.last_run.pools, found.last_run.end) {
        (PoolOrigin::New | PoolOrigin::Missing | PoolOrigin::Foreign | PoolOrigin::Replaced, _)
        | (PoolOrigin::Copied, RunEnd::Unknown | RunEnd::Crashed | RunEnd::PowerLost) => {
            incarnation::new_lineage(before, entropy())
        }
        (PoolOrigin::Copied | PoolOrigin::Touched, _) => incarnation::successor(before, entropy()),
        (PoolOrigin::Same, end) => {
            let has_lost_unsynced =
                found.had_unsafe_shutdown || end == RunEnd::PowerLost && may_lack_syncs;
            match is_resharded || has_lost_unsynced {
                true => incarnation::successor(before, entropy()),
                false => before,
            }
        }
    }
}

/// The open file and its contents.
#[derive(Debug)]
struct PositionFile {
    dir: PathBuf,
    /// `None` if it could not be created.
    file: Option<File>,
    record: PositionRecord,
    /// The incarnation stored in `eagle.boot`.
    incarnation: u64,
    /// Whether the record was written since the pools were checked.
    is_checked: bool,
    /// Iterations since the first unsynced write.
    unsynced_rounds: u64,
    /// Whether replies may have preceded their sync since the last clean shutdown or reboot.
    has_deferred_syncs: bool,
    is_closed: bool,
}

impl PositionFile {
    /// Stores an incarnation durably, and then the record.
    fn store(&mut self, incarnation: u64, is_clean_shutdown: bool) -> io::Result<()> {
        // After a failure, the next iteration starts over instead of writing to a replaced file.
        self.file = None;
        let salt = self.record.pool_id ^ incarnation;
        BootRecord::write(&self.dir, salt, is_clean_shutdown, self.has_deferred_syncs)?;
        self.incarnation = incarnation;
        self.record.boot_changed = BootRecord::changed_at(&self.dir)?;
        let path = self.dir.join(FILE_NAME);
        file_ops::replace(&path, &self.record.encode())?;
        self.file = Some(OpenOptions::new().write(true).open(path)?);
        Ok(())
    }

    /// One iteration of the thread.
    fn update(&mut self, checked: CheckedPools, positions: &[PoolPosition]) -> io::Result<()> {
        let mut record = PositionRecord { watermarks: checked.watermarks, ..self.record.clone() };
        let is_new = checked.incarnation != self.incarnation;
        for (pool, position) in record.pools.iter_mut().zip(positions) {
            if is_new || position.was_truncated && !self.is_checked {
                (pool.written, pool.synced) = Default::default();
            }
            let pair = |tail: LogTail| (tail.sequence, tail.version);
            pool.written = position.written.map_or(pool.written, pair);
            pool.synced = position.synced.map_or(pool.synced, pair);
        }
        let has_grown = record.pools != self.record.pools || !self.is_checked;
        let is_synced = !self.is_checked || self.unsynced_rounds >= ROUNDS_PER_SYNC;
        if is_synced && (has_grown || record.generation & UNSYNCED_MASK > 0) {
            record.generation = (record.generation | UNSYNCED_MASK) + 1;
        } else if has_grown {
            record.generation += 1;
        }
        if is_new || self.file.is_none() {
            // The old positions are the evidence for the new incarnation, until that is stored.
            self.store(checked.incarnation, false)?;
            record.boot_changed = self.record.boot_changed;
        }
        let Some(file) = &self.file else { return Ok(()) };
        let has_changed = record != self.record;
        if has_changed {
            file.write_all_at(&record.encode(), 0)?;
        }
        if is_synced {
            file.sync_data()?;
            self.unsynced_rounds = 0;
        } else if has_changed || self.unsynced_rounds > 0 {
            self.unsynced_rounds += 1;
        }
        (self.record, self.is_checked) = (record, true);
        Ok(())
    }
}

/// The result of the check by the control plane (which runs Raft), after it has asked the other
/// nodes for their watermarks.
#[derive(Clone, Debug)]
struct CheckedPools {
    incarnation: u64,
    watermarks: BTreeMap<NodeId, GenerationWatermark>,
}

/// State shared between the control plane and the thread. It is never locked during disk I/O.
#[derive(Debug, Default)]
struct RecorderState {
    checked: Option<CheckedPools>,
    /// The generation in the file. `None` if a power loss has torn the file.
    generation: Option<u64>,
    /// Whether the pools lack records. `None` until they have been compared.
    are_rolled_back: Option<bool>,
    /// See [`PoolReport::recovered_offset`].
    recovered_offset: u64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps the file up to date.
#[derive(Debug)]
pub(crate) struct PositionRecorder {
    shared: Arc<SharedState>,
    /// The incarnation and the record at startup.
    incarnation: u64,
    initial_record: PositionRecord,
    is_restored: bool,
    are_pools_copied: bool,
    has_lost_power: bool,
    state: Mutex<RecorderState>,
    file: Mutex<PositionFile>,
}

impl PositionRecorder {
    /// Whether the files were replaced or overwritten since the node last ran.
    pub(crate) fn is_restored(&self) -> bool {
        self.is_restored
    }

    /// Whether this file was restored with the pools: it was created after they were last used.
    pub(crate) fn is_copied_file(&self, path: &Path) -> bool {
        let is_later = |file: FileStamp| file.is_created_after(self.initial_record.boot_changed);
        self.are_pools_copied && FileStamp::read(path).is_ok_and(|file| file.is_some_and(is_later))
    }

    /// Determines the incarnation of the node's pools, stores it, and starts the thread.
    ///
    /// # Errors
    /// A file cannot be read, or the thread cannot be spawned.
    pub(crate) fn start(
        shared: &Arc<SharedState>,
        dir: &Path,
        found: Option<&PoolsAtStartup>,
        pools: &[&PoolFile],
    ) -> io::Result<Arc<Self>> {
        let pool_id = pools[0].superblock().pool_id;
        let (boot, stored) = (BootRecord::read(dir)?, PositionRecord::read(dir)?);
        let is_torn = stored.as_ref().is_some_and(Option::is_none);
        let mut record = stored.flatten().unwrap_or_default();
        let origin = found.map_or(PoolOrigin::New, |found| found.last_run.pools);
        let are_pools_copied = origin == PoolOrigin::Copied || origin.contradicts_record();
        let is_restored = are_pools_copied || origin == PoolOrigin::Touched;
        let has_lost_power = found.is_some_and(PoolsAtStartup::has_lost_power);
        let has_rebooted = boot.as_ref().is_some_and(BootRecord::has_rebooted);
        let has_deferred_syncs = shared.config().1.sync() != SyncMode::Always
            || boot.as_ref().is_some_and(|boot| boot.has_deferred_syncs && !has_rebooted);
        let mut incarnation = found.map_or_else(entropy, |found| {
            let changes = (found.pool_id != pool_id, shared.config().1.sync());
            find_incarnation(boot.as_ref(), found, changes)
        });
        if are_pools_copied && boot.is_some_and(|boot| !boot.is_clean_shutdown) {
            tracing::warn!("The pools are a copy of pools that were in use, and may lack writes");
        }
        record.watermarks.values_mut().for_each(|it| it.is_before_reboot |= has_rebooted);
        if has_lost_power {
            record.generation |= UNSYNCED_MASK;
            record.pools.iter_mut().for_each(|pool| pool.written = pool.synced);
        }
        if is_torn {
            incarnation = incarnation::successor(incarnation, entropy());
        }
        let known = if record.pool_id == pool_id { &record.pools[..] } else { &[] };
        let describe = |(shard, pool): (usize, &&PoolFile)| {
            let (written, synced) =
                known.get(shard).map(|pool| (pool.written, pool.synced)).unwrap_or_default();
            Ok(PoolRecord { file: FileStamp::of(&fs::metadata(pool.path())?).id, written, synced })
        };
        record.pools = pools.iter().enumerate().map(describe).collect::<io::Result<_>>()?;
        record.pool_id = pool_id;
        let mut file = PositionFile {
            dir: dir.to_owned(),
            file: None,
            record: record.clone(),
            incarnation,
            is_checked: false,
            unsynced_rounds: 0,
            has_deferred_syncs,
            is_closed: false,
        };
        // Without `eagle.boot` the next start could not detect a power loss.
        if file_ops::retry(|| file.store(incarnation, false)).is_err() {
            incarnation = incarnation::successor(incarnation, entropy());
        }
        shared.pool_positions.set_requires_syncs(!has_deferred_syncs);
        let generation = (!is_torn).then_some(record.generation);
        let recorder = Arc::new(Self {
            shared: Arc::clone(shared),
            incarnation,
            initial_record: record,
            is_restored,
            are_pools_copied,
            has_lost_power,
            state: Mutex::new(RecorderState { generation, ..RecorderState::default() }),
            file: Mutex::new(file),
        });
        recorder.spawn_thread()?;
        Ok(recorder)
    }

    /// Starts the thread, which ends when the recorder is dropped.
    fn spawn_thread(self: &Arc<Self>) -> io::Result<()> {
        let weak = Arc::downgrade(self);
        spawn_named("position", move || {
            let mut has_failed = false;
            while let Some(result) = weak.upgrade().map(|recorder| recorder.record_positions()) {
                if let Some(error) = result.as_ref().err().filter(|_| !has_failed) {
                    tracing::warn!("'{FILE_NAME}' cannot be written: {error}");
                }
                has_failed = result.is_err();
                thread::sleep(WRITE_INTERVAL);
            }
        })?;
        Ok(())
    }

    /// The incarnation of the pools, unless they turn out to be stale when they are loaded.
    pub(crate) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// The generation of the directory. `None` if a power loss has torn the file.
    pub(crate) fn generation(&self) -> Option<u64> {
        lock(&self.state).generation
    }

    /// The watermarks stored by the last process.
    pub(crate) fn watermarks(&self) -> BTreeMap<NodeId, GenerationWatermark> {
        self.initial_record.watermarks.clone()
    }

    /// Compares the pools with their recorded positions. `None` while some are still loading.
    pub(crate) fn report(&self) -> Option<PoolReport> {
        let mut state = lock(&self.state);
        if state.are_rolled_back.is_none() {
            let positions = self.shared.pool_positions.read()?;
            let lacks_records = |(pool, position): (&PoolRecord, &PoolPosition)| {
                let (sequence, version) = pool.written;
                position.was_damaged || position.recovered.is_before(LogTail { sequence, version })
            };
            let shard = self.initial_record.pools.iter().zip(&positions).position(lacks_records);
            if let Some(shard) = shard {
                tracing::warn!("The pool of shard {shard} lacks writes that it once had");
            }
            state.are_rolled_back = Some(shard.is_some());
            let marks = positions.iter().filter_map(|pool| pool.recovered_mark.as_ref());
            state.recovered_offset = highest_offset(marks.map(|mark| &mark[..]));
        }
        let (generation, are_rolled_back) = (state.generation, state.are_rolled_back?);
        let (integrity, config) = (&self.shared.integrity, self.shared.config().1);
        // Otherwise a replica may lack writes whose replies have promised a sync.
        let prefers_sound = self.has_lost_power && config.cluster.waits_for_replicas;
        let is_sound = integrity.count(ShardIntegrity::Sound) == config.shards;
        let are_damaged = prefers_sound && integrity.has_damage();
        Some(PoolReport {
            are_unverified: prefers_sound && !is_sound && !are_damaged,
            verification_steps: integrity.verification_steps(),
            are_damaged,
            generation,
            are_rolled_back,
            are_copied: self.are_pools_copied,
            recovered_offset: state.recovered_offset,
            ..PoolReport::default()
        })
    }

    /// Called when the control plane has checked the pools. From now on their positions are
    /// recorded.
    pub(crate) fn set_check_result(
        &self,
        incarnation: u64,
        watermarks: &BTreeMap<NodeId, GenerationWatermark>,
    ) {
        let watermarks = watermarks.clone();
        lock(&self.state).checked = Some(CheckedPools { incarnation, watermarks });
    }

    fn record_positions(&self) -> io::Result<()> {
        let mut file = lock(&self.file);
        let defers_syncs = self.shared.config().1.sync() != SyncMode::Always
            || self.shared.pool_positions.has_deferred_syncs();
        if defers_syncs && !file.has_deferred_syncs {
            file.has_deferred_syncs = true;
            // The next update then rewrites `eagle.boot`.
            file.file = None;
        }
        let checked = lock(&self.state).checked.clone().filter(|_| !file.is_closed);
        if let Some((checked, positions)) = checked.zip(self.shared.pool_positions.read()) {
            file.update(checked, &positions)?;
            lock(&self.state).generation = Some(file.record.generation);
            // Only now may replies precede their sync. A new configuration tells the cores.
            if file.has_deferred_syncs && self.shared.pool_positions.set_requires_syncs(false) {
                let Ok(()) = self.shared.change_config(|same| Ok::<_, Infallible>(same.clone()));
            }
        }
        Ok(())
    }

    /// Called at shutdown, when all pools are synced.
    pub(crate) fn close(&self) {
        let recorded = self.record_positions();
        let mut file = lock(&self.file);
        file.is_closed = true;
        let incarnation = if file.is_checked { file.incarnation } else { self.incarnation };
        if let Err(error) = recorded.and_then(|()| file.store(incarnation, true)) {
            tracing::warn!("'{FILE_NAME}' cannot be written: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::last_run::SnapshotOrigin;

    #[test]
    fn a_power_loss_is_judged_by_the_sync_mode_before_it() {
        // The new process has `sync always` in both cases.
        let dir = tempfile::tempdir().expect("a directory");
        let (end, pools) = (RunEnd::PowerLost, PoolOrigin::Same);
        let found = PoolsAtStartup {
            last_run: LastRun { end, pools, snapshot: SnapshotOrigin::Known },
            pool_id: 1,
            resharded: None,
            had_unsafe_shutdown: false,
            are_unprotected: false,
        };
        for has_deferred_syncs in [false, true] {
            BootRecord::write(dir.path(), 0, false, has_deferred_syncs).expect("written");
            let boot = BootRecord::read(dir.path()).expect("readable");
            let after = find_incarnation(boot.as_ref(), &found, (false, SyncMode::Always));
            assert_eq!(after != found.pool_id, has_deferred_syncs);
        }
    }
}
