//! The file `eagle.pools`, in which a run records what the next start must know of it.
//!
//! ```text
//!   HASH-SEED SET-VERSION FACTS     the pools, and one word of JSON
//! ```
//!
//! Releases up to 0.4.0 skip the facts, and erase them at their start. A member's boot ID and files
//! stay in `eagle.boot` and `eagle.position`, because those releases must find them there.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use eagle_pmem::{PoolFile, Superblock};
use serde::{Deserialize, Serialize};

use super::{
    backlog_file, checkpoint_file,
    contents::StartupPlan,
    found_folder::{self, FoundFolder},
    pools::{LOCK_FILE, Pool, PoolSet, boot_id, on_file, pool_error},
    snapshot::preserve,
};
use crate::{
    config::Config,
    file_ops,
    import::{
        files::ImportPlan,
        known_files::{FileFingerprint, KnownFiles},
        source::{PoolUse, loadable_files, snapshot_paths},
    },
    last_run::{FileChange, FileStamp, PoolOrigin, RunEnd},
    os::{entropy::entropy, start_error::StartError},
    replication::{
        replica::resume_file::{PoolSession, ResumeFile},
        rewind::journal_file,
    },
    shared::SharedState,
};

pub(crate) const FILE_NAME: &str = "eagle.pools";

/// The path of `dump.rdb`, and the file that this run has found or written there.
static OWN_SNAPSHOT: Mutex<Option<(PathBuf, Option<FileStamp>)>> = Mutex::new(None);

/// The contents of the file.
#[derive(Clone, Debug, Default)]
pub(super) struct RunRecord {
    /// The hash seed of the pools, which resharding keeps, and their next set version. Both
    /// superblocks of each pool durably have the one before it, so an older pool is a copy.
    pub(super) pools: Option<(u64, u64)>,
    pub(super) facts: Option<RunFacts>,
}

/// What a run has recorded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RunFacts {
    /// Names the run in the marker of a flush.
    pub(super) id: u64,
    pub(super) boot_id: [u8; 16],
    /// The lock file, once it had this run's process ID.
    pub(super) lock: FileStamp,
    /// `load-snapshot`, and the file that it has named.
    pub(super) load_snapshot: (String, Option<FileFingerprint>),
    /// The incarnations of a member's resharded pools, by the ID of the first.
    pub(super) resharded: Vec<(u64, u64)>,
    pub(super) stop: Option<StopFacts>,
    /// The snapshot that has the data of deleted pools.
    pub(super) rescue: Option<PathBuf>,
}

/// The folder at a clean stop.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StopFacts {
    /// The files of the pools, if the node had no key, function or index.
    #[serde(default)]
    pub(super) empty_pools: Vec<FileStamp>,
    /// It was a replica whose clients had written. After a crash, that has no position to resume.
    pub(super) has_local_writes: bool,
    /// The name and the file of its snapshot, unless one was still being written.
    pub(super) snapshot: Option<(String, Option<FileStamp>)>,
}

impl RunRecord {
    pub(super) fn read(path: &Path) -> io::Result<Option<Self>> {
        Ok(file_ops::read_text(path)?.map(|text| {
            let mut words = text.split_whitespace();
            let mut number = || words.next()?.parse().ok();
            let pools = number().zip(number());
            Self { pools, facts: words.next().and_then(|json| serde_json::from_str(json).ok()) }
        }))
    }

    /// A full disk must stop neither a start nor a stop. The lock file then voids older facts.
    pub(super) fn write(&self, path: &Path) {
        let (seed, version) = self.pools.unwrap_or_default();
        let json = self.facts.as_ref().and_then(|facts| serde_json::to_string(facts).ok());
        let text =
            format!("{seed} {version} {}\n", json.unwrap_or_default().replace(' ', r"\u0020"));
        if let Err(error) =
            file_ops::retry(|| file_ops::replace_even_if_full(path, text.as_bytes()))
        {
            tracing::warn!("'{}' cannot be written: {error}", path.display());
        }
    }

    /// Whether a pool is of another set. A record that was lost and written again names none.
    pub(super) fn names_other_set(&self, pool: &Superblock) -> bool {
        self.pools.is_some_and(|(seed, _)| seed != 0 && seed != pool.hash_seed)
    }

    /// Whether a pool is an older copy of a recorded one.
    fn is_newer_than(&self, pool: &Superblock) -> bool {
        self.contradicts(pool) && !self.names_other_set(pool)
    }

    /// Whether a pool is of another set, or older.
    pub(super) fn contradicts(&self, pool: &Superblock) -> bool {
        self.pools
            .is_some_and(|(seed, version)| pool.hash_seed != seed || pool.set_version + 1 < version)
    }
}

impl PoolSet {
    /// Begins the run, once the start has accepted the folder and has stored what follows from the
    /// verdict. `new_pool_id` is that of any pools that it creates. Returns the ID of the run.
    pub(crate) fn begin_run(
        &mut self,
        config: &Config,
        plan: &StartupPlan,
        new_pool_id: u64,
    ) -> Result<u64, StartError> {
        let (dir, found) = (config.data_dir(), &self.found);
        let is_kept = plan.import.as_ref().is_none_or(ImportPlan::is_sync)
            && !found.last_run.pools.contradicts_record()
            && !(found.has_local_writes() && config.replica.primary.is_empty())
            && self.shutdown_counts.unsafe_shutdown().is_none();
        self.saved_backlog = backlog_file::read_and_remove(dir, &found.pools)
            .filter(|_| is_kept && matches!(found.last_run.end, RunEnd::Stopped | RunEnd::Unknown));
        self.may_resume = plan.pools != PoolUse::None && found.last_run.end != RunEnd::PowerLost;
        let mut resharded = Vec::from_iter(found.resharded);
        if let Some(pools) = self.at_startup {
            let next = pools.next_incarnation(dir, config.sync()).map_err(StartError::File)?;
            resharded.push((new_pool_id, next));
        }
        if let Err(error) = KnownFiles::read(config).update(&loadable_files(config), &[], true) {
            tracing::warn!("The record of loaded files cannot be written: {error}");
        }
        self.write_pid()?;
        self.facts = RunFacts {
            // The marker must stay valid until the flush is complete.
            id: found
                .facts
                .as_ref()
                .filter(|_| plan.unfinished_flush.is_some())
                .map_or(entropy(), |it| it.id),
            boot_id: boot_id(),
            lock: on_file(&dir.join(LOCK_FILE), FileStamp::read)?.unwrap_or_default(),
            load_snapshot: named_snapshot(config),
            resharded,
            ..RunFacts::default()
        };
        // Only 0.4.0 reads it, which must not take its note for a current one.
        on_file(&dir.join("eagle.anchor"), file_ops::unlink)?;
        // Older pools are raised above the record.
        let is_own = found.last_run.pools != PoolOrigin::Foreign;
        let recorded = found.recorded.pools.zip(found.first_pool).filter(|_| is_own);
        self.next_set_version = recorded.map_or(0, |((_, next), _)| next);
        found.first_pool.iter().for_each(|pool| self.record_pools(pool));
        note_own_snapshot(config);
        Ok(self.facts.id)
    }

    /// Writes the record of this run, which uses the pools of this superblock.
    pub(crate) fn record_pools(&self, pool: &Superblock) {
        let pools = Some((pool.hash_seed, self.next_set_version));
        RunRecord { pools, facts: Some(self.facts.clone()) }.write(&self.dir().join(FILE_NAME));
    }

    /// Records that all pools have synced this version, which no copy from before this run has.
    pub(crate) fn record_set_version(&mut self, synced: u64) {
        self.next_set_version = self.next_set_version.max(synced + 1);
        self.record_facts();
    }

    fn record_facts(&self) {
        if let Ok(pool) = PoolFile::open_read_only(&self.names[0].path) {
            self.record_pools(pool.superblock());
        }
    }

    /// Records a clean stop, when the pools cannot change any more.
    pub(crate) fn end_run(
        &mut self,
        shared: &SharedState,
        has_keys: bool,
    ) -> Result<(), StartError> {
        let config = shared.config().1;
        let is_empty = !has_keys
            && shared.libraries.load().iter().next().is_none()
            && shared.index_definitions.load().commands().is_empty();
        let has_local_writes =
            shared.primary_link.has_local_writes() && !config.replica.primary.is_empty();
        let path = self.dir().join(&config.dbfilename);
        let pools = Vec::from_iter((0..).zip(self.names.iter().map(|name| name.path.clone())));
        let snapshot =
            replaced_snapshot(&path).map_or_else(|| on_file(&path, FileStamp::read), Ok)?;
        let is_final = shared.snapshots.in_progress().is_none();
        let snapshot = is_final.then(|| (config.dbfilename.clone(), snapshot));
        let empty_pools = if is_empty { found_folder::stamps(&pools)? } else { Vec::new() };
        self.facts.stop = Some(StopFacts { empty_pools, has_local_writes, snapshot });
        self.record_facts();
        Ok(())
    }

    /// Opens `eagle.resume` and `eagle.journal`, once the configuration has the node's role.
    pub(crate) fn open_resume_files(
        &self,
        pools: &[Option<Pool>],
        shared: &SharedState,
    ) -> Option<ResumeFile> {
        let identify = |pool: &Pool| {
            let stamp = FileStamp::read(pool.file.path()).ok()??;
            Some((pool.file.superblock().pool_id, stamp.id.inode))
        };
        let pools = pools.iter().flatten().map(identify).collect::<Option<_>>()?;
        let session = PoolSession { boot_id: boot_id(), locked_at: self.facts.lock.ctime, pools };
        let previous = self.found.lock.filter(|_| self.may_resume);
        let previous =
            previous.map(|lock| PoolSession { locked_at: lock.ctime, ..session.clone() });
        journal_file::open(shared, self.dir(), &session, previous.as_ref());
        let previous = previous.filter(|_| !shared.config().1.replica.primary.is_empty());
        Some(ResumeFile::open(self.dir(), session, previous.as_ref()))
    }
}

/// The value of [`RunFacts::load_snapshot`].
fn named_snapshot(config: &Config) -> (String, Option<FileFingerprint>) {
    let name = &config.import.snapshot;
    let file = (!name.is_empty()).then(|| FileFingerprint::of_data(&config.data_dir().join(name)));
    (name.clone(), file.flatten())
}

/// Records that this snapshot has the data of pools that were deleted.
pub(super) fn record_rescue(config: &Config, snapshot: &Path) -> io::Result<()> {
    let (dir, path) = (config.data_dir(), config.data_dir().join(FILE_NAME));
    let mut record = file_ops::retry(|| RunRecord::read(&path))?.unwrap_or_default();
    // The record may have been deleted with them.
    let new = || RunFacts { load_snapshot: named_snapshot(config), ..RunFacts::default() };
    // A relative path stays valid in a copy of the directory.
    record.facts.get_or_insert_with(new).rescue =
        Some(snapshot.strip_prefix(dir).unwrap_or(snapshot).to_owned());
    record.write(&path);
    Ok(())
}

/// The recorded snapshot of deleted pools, if it still exists.
pub(crate) fn find_rescue(dir: &Path) -> io::Result<Option<PathBuf>> {
    let record = file_ops::retry(|| RunRecord::read(&dir.join(FILE_NAME)))?;
    let Some(path) = record.and_then(|record| Some(dir.join(record.facts?.rescue?))) else {
        return Ok(None);
    };
    Ok(file_ops::exists(&path)?.then_some(path))
}

/// Erases that, before pools that are back take further writes.
pub(super) fn forget_rescue(dir: &Path) {
    let path = dir.join(FILE_NAME);
    if let Ok(Some(mut record)) = file_ops::retry(|| RunRecord::read(&path))
        && record.facts.as_mut().and_then(|facts| facts.rescue.take()).is_some()
    {
        record.write(&path);
    }
}

/// Writes to the pools what the last run has left in their stages.
pub(super) fn recover_last_run(
    config: &Config,
    found: &FoundFolder,
    pools: &[(u16, PathBuf)],
) -> Result<(), StartError> {
    for ((_, path), pool) in pools.iter().zip(found_folder::superblocks(pools)?) {
        on_file(path, checkpoint_file::remove_if_left_over)?;
        let stage = eagle_pmem::stage::stage_path(path);
        if found.recorded.is_newer_than(&pool) && on_file(&stage, file_ops::is_file)? {
            // Its extents would overwrite those that the older pool still uses.
            on_file(&stage, |stage| preserve(stage).and_then(|()| file_ops::unlink(stage)))?;
        }
        let bytes = eagle_pmem::stage::recover(path, config.accept_damage)
            .map_err(|error| pool_error(path, &error))?;
        if bytes > 0 {
            eagle_pmem::reached!("stage_recovered");
            tracing::info!(
                "Wrote {bytes} bytes to {} that the last process had left in the stage",
                path.display()
            );
        }
    }
    // Recovery has touched them, and this start may still fail. A new record would hide a copy.
    if found.has_empty_pools() && found.last_run.pools != PoolOrigin::Copied {
        record_empty_pools(config.data_dir(), found_folder::stamps(pools)?);
    }
    Ok(())
}

/// Replaces the stamps of the pools that were empty at the last stop.
fn record_empty_pools(dir: &Path, pools: Vec<FileStamp>) {
    let path = dir.join(FILE_NAME);
    if let Ok(Some(mut record)) = file_ops::retry(|| RunRecord::read(&path))
        && let Some(stop) = record.facts.as_mut().and_then(|facts| facts.stop.as_mut())
        && stop.empty_pools != pools
    {
        stop.empty_pools = pools;
        record.write(&path);
    }
}

/// Notes the present `dump.rdb` as one that nobody has put there during this run.
pub(super) fn note_own_snapshot(config: &Config) {
    let [_, path] = snapshot_paths(config);
    let noted = FileStamp::read(&path).ok().map(|stamp| (path, stamp));
    *OWN_SNAPSHOT.lock().unwrap_or_else(PoisonError::into_inner) = noted;
}

/// The noted file, if somebody has replaced it at this path.
pub(crate) fn replaced_snapshot(path: &Path) -> Option<Option<FileStamp>> {
    let (noted_path, noted) =
        OWN_SNAPSHOT.lock().unwrap_or_else(PoisonError::into_inner).clone()?;
    let found = FileStamp::read(path).ok().flatten().filter(|_| noted_path == path)?;
    (found.change_since(noted) > FileChange::Attributes).then_some(noted)
}
