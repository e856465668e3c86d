//! A node's pools: one log file per shard, in the node's directory or in others
//! ([`super::pool_dirs`]). Each directory is locked by one process at a time.
//!
//! ```text
//!   DIR/eagle.lock       in each directory: locked (flock) by the serving process; holds its pid
//!   DIR/eagle.pools      the record of the last run
//!   DIR/shard-00.pool    the data of shard 0, and so on for each shard
//!   DIR/shard-00.checkpoint   a snapshot of its index, so the next start need not replay earlier
//!                        records; with the suffix '.new', an unfinished one
//!   DIR/shard-00.stage   commits that are not yet in the pool; a start writes them first
//!   DIR/shard-00.search  its saved search indexes
//!   DIR/eagle.functions  function libraries
//!   DIR/eagle.search     search index definitions
//!   DIR/eagle.flushing   exists while a flush drops them
//!   DIR/eagle.place      after a clean shutdown, the replication ID, offset and backlog
//!   DIR/eagle.resume     on a replica, the position from which it resumes after a crash
//!   DIR/eagle.damaged    the keys that were damaged on the server from which the data has come
//!   DIR/eagle.journal    on a primary with replicas, the keys that it has changed last
//!   DIR/eagle.position   in a cluster, how far each pool was written
//!   DIR/eagle.group      the group whose data a replica holds
//!   DIR/eagle.scrub      how far the scrub of each shard is
//!   DIR/eagle.shutdowns  on persistent memory, its unsafe shutdown counts
//!   DIR/eagle.dealt      exists while resharding to another number of shards
//!   DIR/eagle.creating   in the node's directory, while pools are first created: lists their
//!                        paths, NUL-terminated; those pools were never used
//! ```
//!
//! Each pool's superblock records the node's number of shards and the key hash seed. Before pools
//! are opened, [`super::contents`] verifies that they belong together.
//!
//! A *commit* closes a shard's latest log records as one batch. The *stage* is a shared-memory file
//! in which a commit survives a process crash until it is written to the pool. An *extent* is the
//! log's unit of allocation. A *group* is a primary with its replicas. A *core* is the thread of a
//! shard. *Colocation patterns* keep matching keys on one shard.

use std::{
    ffi::OsStr,
    fs::{self, File, TryLockError},
    io::{self, Read},
    os::unix::{ffi::OsStrExt, fs::FileExt as _},
    path::{Path, PathBuf},
    time::Instant,
};

use eagle_pmem::{
    CheckpointWriter, FORMAT_VERSION_BASE, MappedCheckpoint, PoolError, PoolFile, SlotMap, Stage,
    Superblock,
};
use eagle_shard::{
    compact_sort::CompactSort,
    shard::{Shard, ShardConfig},
};

use super::{
    backlog_file, checkpoint_file,
    found_folder::{self, FoundFolder},
    pool_dirs::{self, PoolDir},
    pool_names::PoolName,
    reshard::{self, ReshardJob},
    run_record::{self, RunFacts},
    shutdown_counts::ShutdownCounts,
};
use crate::{
    cluster::failover::position_file::PoolsAtStartup,
    config::{Config, PoolMode},
    file_ops,
    os::start_error::StartError,
    replication::primary::SavedBacklog,
    shared::colocation::KeyColocation,
};

pub(super) const LOCK_FILE: &str = "eagle.lock";
const CREATING_MARKER: &str = "eagle.creating";
/// Begins the marker's first entry, which is the hash seed of the new pools. Their paths follow.
const SEED_PREFIX: &str = "seed=";

/// A node's pool files, and the locks on their directories.
#[derive(Debug)]
pub(crate) struct PoolSet {
    dir: PathBuf,
    /// All directories that may contain pools.
    dirs: Vec<PathBuf>,
    /// The locks are held while these files are open.
    locks: Vec<File>,
    /// The directories for new pools.
    new_pool_dirs: Vec<PoolDir>,
    /// Whether they must be on persistent memory.
    wants_dax: bool,
    /// The existing pools, sorted by shard number.
    existing_pools: Vec<(u16, PathBuf)>,
    /// The pools that the cores have open.
    pub(crate) names: Vec<PoolName>,
    /// The replication state saved by the last process.
    pub(crate) saved_backlog: Option<SavedBacklog>,
    /// Whether the position and the key journal of the last process may still apply.
    pub(super) may_resume: bool,
    /// The folder as it was before this process changed any pool.
    pub(crate) found: FoundFolder,
    /// The same for the incarnation of a member.
    pub(crate) at_startup: Option<PoolsAtStartup>,
    pub(crate) shutdown_counts: ShutdownCounts,
    /// What this run has recorded.
    pub(super) facts: RunFacts,
    /// The [`Superblock::set_version`] in its record.
    pub(super) next_set_version: u64,
}

/// A shard's pool.
pub(crate) struct Pool {
    /// The pool's file.
    pub(crate) file: PoolFile,
    /// A second handle to the same file, for allocating space and punching holes.
    pub(crate) growth_file: File,
}

impl Pool {
    /// Opens a shard on the pool, with its checkpoint if that is valid. An invalid one is removed,
    /// because it would not match what is written from now on.
    ///
    /// # Errors
    /// The shard cannot be created, or the checkpoint can be neither used nor removed.
    pub(crate) fn into_shard(
        self,
        config: &ShardConfig,
        accept_damage: bool,
    ) -> Result<(Shard, File), PoolError> {
        let path = checkpoint_path(self.file.path());
        let checkpoint = MappedCheckpoint::open(&path, self.file.superblock().pool_id)?;
        let mut shard = Shard::with_pool(config, self.file, checkpoint.as_ref(), accept_damage)?;
        drop(checkpoint);
        // A commit that is durable at once, as on persistent memory, needs no stage.
        if let Some(pool) = shard.pool_file().filter(|_| !shard.commits_immediately()) {
            match Stage::create(pool, boot_id()) {
                Ok(stage) => shard.set_stage(stage),
                Err(error) => {
                    tracing::warn!("Replies wait for writes to the pool: {error}");
                }
            }
        }
        if !shard.was_restored_from_checkpoint() {
            checkpoint_file::reset(&path, accept_damage)?;
        }
        Ok((shard, self.growth_file))
    }
}

/// Writes a checkpoint of a shard that was shut down cleanly, with all data durable. Does nothing
/// without persistence, or while a crash could still roll back a cross-shard transaction (it is
/// *unstable*). A missing checkpoint only makes the next start slower.
pub(crate) fn write_checkpoint(shard: &Shard) {
    let Some(pool) =
        shard.pool_file().filter(|_| shard.can_checkpoint() && !shard.has_unstable_transactions())
    else {
        return;
    };
    let started = Instant::now();
    // The next start then finds the extent headers in the page cache, and does not wait for the
    // disk.
    pool.read_headers_ahead();
    let path = checkpoint_path(pool.path());
    let written =
        CheckpointWriter::create(&path, pool.superblock().pool_id).and_then(|mut writer| {
            shard.write_checkpoint(&mut writer)?;
            writer.finish()
        });
    match written {
        Ok(()) => {
            tracing::info!("Wrote {} in {} ms", path.display(), started.elapsed().as_millis());
        }
        Err(error) => {
            tracing::warn!(
                "The checkpoint could not be written, so the next start reads the whole pool: \
                 {error}"
            );
        }
    }
}

/// The path of a pool's checkpoint.
pub(crate) fn checkpoint_path(pool: &Path) -> PathBuf {
    pool.with_extension("checkpoint")
}

/// The parameters of new pools.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewPoolParams {
    /// The key hash seed.
    pub(crate) hash_seed: u64,
    /// The base of the pool IDs. Each pool gets its own.
    pub(crate) pool_id: u64,
    /// The size of an extent.
    pub(crate) extent_bytes: usize,
    /// The assignment of slots to shards.
    pub(crate) slot_map: SlotMap,
    /// The digest of the patterns that keep keys on one shard ([`KeyColocation::digest`]).
    pub(crate) colocation_digest: u64,
}

impl PoolSet {
    /// Locks the configured directories for this process. Returns `None` if pools are disabled.
    ///
    /// # Errors
    /// Another process has locked one, one is unusable, or it does not support the requested mode.
    pub(crate) fn lock_dirs(config: &Config) -> Result<Option<Self>, StartError> {
        let dir = config.data_dir().to_owned();
        if config.pool == PoolMode::None {
            return Ok(None);
        }
        let dirs = all_dirs(config)?;
        let locks = dirs.iter().map(|dir| lock(dir)).collect::<Result<_, _>>()?;
        // The previous process may have exited between a rename and its sync.
        sync_dirs(&dirs)?;
        for path in unused_pools(&dir, &dirs)? {
            tracing::warn!("A first start was interrupted. {} is created again", path.display());
            fs::remove_file(&path).map_err(|error| file_error(&path, &error))?;
        }
        reshard::recover_interrupted(&dir, &dirs)?;
        let (new_pool_dirs, wants_dax) =
            (pool_dirs::configured(config), config.pool == PoolMode::Dax);
        let existing_pools = find_in_dirs(&dirs)?;
        // Done before any pool is changed.
        let found = FoundFolder::read(config, &existing_pools)?;
        let shutdown_counts = ShutdownCounts::read(&dir, &dirs)?;
        let had_unsafe_shutdown =
            shutdown_counts.unsafe_shutdown().inspect(|it| tracing::warn!("{it}")).is_some();
        let mut modes =
            dirs.iter().filter_map(|dir| pool_dirs::dax_mode(config.pool, dir).transpose());
        let first = found.first_pool.filter(|_| config.cluster.has_control_plane());
        let at_startup = first.map(|first| PoolsAtStartup {
            last_run: found.last_run,
            pool_id: first.pool_id,
            resharded: found.resharded.map(|(_, incarnation)| incarnation),
            had_unsafe_shutdown,
            // A directory that cannot be probed may be unprotected too.
            are_unprotected: modes.any(|mode| !mode.is_ok_and(|it| it.protection.is_durable())),
        });
        Ok(Some(Self {
            dir,
            dirs,
            locks,
            new_pool_dirs,
            wants_dax,
            existing_pools,
            names: Vec::new(),
            saved_backlog: None,
            may_resume: false,
            found,
            at_startup,
            shutdown_counts,
            facts: RunFacts::default(),
            next_set_version: 0,
        }))
    }

    /// Recovers the stages, once the start has accepted the pools. Beside other pools than their
    /// own, that would delete the newest writes.
    pub(crate) fn recover_stages(&self, config: &Config) -> Result<(), StartError> {
        run_record::recover_last_run(config, &self.found, &self.existing_pools)?;
        // A stage must not reappear once recovery has changed its pool.
        sync_dirs(&self.dirs)
    }

    /// Saves the replication state. All pools must be synced, and must not change any more.
    pub(crate) fn save_backlog(&self, saved_backlog: &SavedBacklog) {
        match find_in_dirs(&self.dirs).and_then(|found| found_folder::stamps(&found)) {
            Ok(found) => backlog_file::save(&self.dir, &found, saved_backlog),
            Err(error) => tracing::warn!("Replicas need a full sync: {error}"),
        }
    }

    /// Writes this process's ID into the lock files. A start that is refused leaves them as they
    /// are, so that the next one gets the same verdict.
    pub(super) fn write_pid(&self) -> Result<(), StartError> {
        let line = format!("{}\n", std::process::id());
        self.dirs.iter().zip(&self.locks).try_for_each(|(dir, file)| {
            let write =
                |_: &Path| file.set_len(0).and_then(|()| file.write_all_at(line.as_bytes(), 0));
            on_file(&dir.join(LOCK_FILE), write)
        })
    }

    /// Whether there are no pools yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.existing_pools.is_empty()
    }

    /// The node's directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The node's number of shards: the requested one or, for 0, that of the pools. `None` if there
    /// are no pools.
    ///
    /// # Errors
    /// The pools cannot be read.
    pub(crate) fn shard_count(&self, requested: u16) -> Result<Option<u16>, StartError> {
        let Some((_, first)) = self.existing_pools.first() else {
            return Ok(None);
        };
        let shards = open(first)?.superblock().shards;
        Ok(Some(if requested == 0 { shards } else { requested }))
    }

    /// Reshards the pools if their number differs from the number of cores (`numa_nodes` has each
    /// core's NUMA node), if slots should be assigned in contiguous ranges and are not, or if the
    /// key colocation patterns have changed. `config` is that of one of the node's shards.
    ///
    /// # Errors
    /// Pools cannot be read or written. The existing pools are then unchanged.
    pub(crate) fn reshard_if_needed(
        &mut self,
        numa_nodes: &[Option<usize>],
        (params, patterns): (NewPoolParams, &[String]),
        config: &ShardConfig,
        node_config: &Config,
    ) -> Result<(), StartError> {
        let Some((_, first)) = self.existing_pools.first() else {
            return Ok(());
        };
        let superblock = *open(first)?.superblock();
        // Contiguous slot ranges also work if they were not requested.
        let slot_map =
            if params.slot_map == SlotMap::Blocks { SlotMap::Blocks } else { superblock.slot_map };
        let is_same = superblock.slot_map == slot_map
            && superblock.colocation_patterns_id == params.colocation_digest;
        if usize::from(superblock.shards) == numa_nodes.len() && is_same {
            return Ok(());
        }
        let new_paths = (0..).zip(pool_dirs::choose(numa_nodes, &self.new_pool_dirs));
        let new_paths = new_paths
            .map(|(shard, (directory, _))| {
                self.new_pool_dirs[directory].dir.join(pool_file_name(shard))
            })
            .collect();
        let old_paths = self.existing_pools.iter().map(|(_, path)| path.clone()).collect();
        let (version, boot_id) = (FORMAT_VERSION_BASE, boot_id());
        let superblock = Superblock {
            version,
            pool_id: params.pool_id,
            boot_id,
            file_bytes_min: 0,
            stable_epoch: 0,
            slot_map,
            colocation_patterns_id: params.colocation_digest,
            ..superblock
        };
        let colocation = KeyColocation::new(patterns, slot_map, numa_nodes.len() as u16);
        ReshardJob {
            dir: &self.dir,
            old_paths,
            new_paths,
            superblock,
            colocation,
            config: config.clone(),
            accept_damage: node_config.accept_damage,
            is_tiered: node_config.tiering,
        }
        .run()?;
        self.existing_pools = find_in_dirs(&self.dirs)?;
        assert_eq!(self.existing_pools.len(), numa_nodes.len(), "each shard has a new pool");
        Ok(())
    }

    /// Opens or creates the pools of the shards whose cores run on these NUMA nodes.
    ///
    /// # Errors
    /// They cannot be created or read.
    pub(crate) fn open(
        &self,
        numa_nodes: &[Option<usize>],
        params: NewPoolParams,
    ) -> Result<Vec<Pool>, StartError> {
        if self.existing_pools.is_empty() {
            return self.create(numa_nodes, params);
        }
        // It can only be that of other pools.
        on_file(&self.dir.join(CREATING_MARKER), file_ops::unlink)?;
        let files = self.existing_pools.iter().map(|(_, path)| open(path));
        let mut files = files.collect::<Result<Vec<_>, _>>()?;
        self.sync_set_version(&mut files)?;
        files.into_iter().map(|file| Ok(Pool { growth_file: reopen(file.path())?, file })).collect()
    }

    /// Opens the pools that the directories have now.
    pub(super) fn open_all(&self) -> Result<Vec<PoolFile>, StartError> {
        find_in_dirs(&self.dirs)?.iter().map(|(_, path)| open(path)).collect()
    }

    fn create(
        &self,
        numa_nodes: &[Option<usize>],
        params: NewPoolParams,
    ) -> Result<Vec<Pool>, StartError> {
        let shards = u16::try_from(numa_nodes.len()).unwrap_or(u16::MAX);
        let chosen = pool_dirs::choose(numa_nodes, &self.new_pool_dirs);
        let paths: Vec<PathBuf> = (0..shards)
            .zip(chosen)
            .map(|(shard, (directory, _))| {
                self.new_pool_dirs[directory].dir.join(pool_file_name(shard))
            })
            .collect();
        if self.wants_dax {
            paths.iter().try_for_each(|path| check_dax(path.parent().unwrap_or(Path::new("."))))?;
        }
        let creating = self.dir.join(CREATING_MARKER);
        let mut path_list = format!("{SEED_PREFIX}{}\0", params.hash_seed).into_bytes();
        path_list
            .extend(paths.iter().flat_map(|path| [path.as_os_str().as_bytes(), b"\0"].concat()));
        on_file(&creating, |path| file_ops::replace(path, &path_list))?;
        let boot_id = boot_id();
        let mut pools = Vec::new();
        for (shard, path) in (0..shards).zip(paths) {
            let superblock = Superblock {
                version: FORMAT_VERSION_BASE,
                generation: 0,
                pool_id: params.pool_id.wrapping_add(u64::from(shard)),
                shard,
                shards,
                slot_map: params.slot_map,
                extent_bytes: params.extent_bytes,
                hash_seed: params.hash_seed,
                boot_id,
                set_version: 0,
                file_bytes_min: 0,
                stable_epoch: 0,
                colocation_patterns_id: params.colocation_digest,
            };
            let file =
                PoolFile::create(&path, &superblock).map_err(|error| pool_error(&path, &error))?;
            pools.push(Pool { file, growth_file: reopen(&path)? });
        }
        on_file(&creating, file_ops::remove)?;
        Ok(pools)
    }
}

fn sync_dirs(dirs: &[PathBuf]) -> Result<(), StartError> {
    dirs.iter().try_for_each(|dir| on_file(dir, file_ops::sync_dir))
}

/// The pools of an interrupted first start. They are matched by name, because the marker in a copy
/// of the directory has the paths of the original, and by seed, because that start may have missed
/// existing pools.
fn unused_pools(dir: &Path, dirs: &[PathBuf]) -> Result<Vec<PathBuf>, StartError> {
    // An interrupted resharding may leave two pools of a shard, which `find_in_dirs` refuses.
    let Some(list) = on_file(&dir.join(CREATING_MARKER), file_ops::read)? else {
        return Ok(Vec::new());
    };
    let is_listed = |path: &PathBuf| {
        let mut listed = list.split(|byte| *byte == 0).map(OsStr::from_bytes).map(Path::new);
        listed.any(|listed| listed.file_name() == path.file_name())
    };
    let seed = list.split(|byte| *byte == 0).find_map(|it| it.strip_prefix(SEED_PREFIX.as_bytes()));
    let mut unused = Vec::new();
    for path in find_in_dirs(dirs)?.into_iter().map(|(_, path)| path).filter(is_listed) {
        let is_new = match seed {
            Some(seed) => {
                let file =
                    PoolFile::open_read_only(&path).map_err(|error| pool_error(&path, &error))?;
                file.superblock().hash_seed.to_string().as_bytes() == seed
            }
            None => true,
        };
        unused.extend(is_new.then_some(path));
    }
    Ok(unused)
}

/// Performs a file operation whose failure prevents the start.
pub(crate) fn on_file<T>(
    path: &Path,
    operation: impl FnOnce(&Path) -> io::Result<T>,
) -> Result<T, StartError> {
    operation(path).map_err(|error| file_error(path, &error))
}

pub(crate) fn pool_file_name(shard: u16) -> String {
    format!("shard-{shard:02}.pool")
}

/// The node's directory and its pool directories, without duplicates.
pub(crate) fn all_dirs(config: &Config) -> Result<Vec<PathBuf>, StartError> {
    let mut dirs: Vec<PathBuf> = Vec::new();
    for dir in std::iter::once(config.data_dir().to_owned())
        .chain(pool_dirs::configured(config).into_iter().map(|directory| directory.dir))
    {
        let dir = fs::canonicalize(&dir).map_err(|error| file_error(&dir, &error))?;
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    Ok(dirs)
}

/// A node's pools, sorted by shard number: those that remain once a start has recovered from an
/// interrupted creation or resharding.
///
/// # Errors
/// A directory cannot be read, or two contain a pool for the same shard.
pub(crate) fn find(config: &Config) -> Result<Vec<(u16, PathBuf)>, StartError> {
    let (dir, dirs) = (config.data_dir(), all_dirs(config)?);
    if let Some(paths) = reshard::finished_pools(dir)? {
        return Ok((0..).zip(paths).collect());
    }
    let unused = unused_pools(dir, &dirs)?;
    Ok(find_in_dirs(&dirs)?.into_iter().filter(|(_, path)| !unused.contains(path)).collect())
}

/// The pools in these directories, sorted by shard number.
///
/// # Errors
/// As [`find`].
fn find_in_dirs(dirs: &[PathBuf]) -> Result<Vec<(u16, PathBuf)>, StartError> {
    let mut found: Vec<(u16, PathBuf)> = Vec::new();
    for dir in dirs {
        for entry in fs::read_dir(dir).map_err(|error| file_error(dir, &error))? {
            let path = entry.map_err(|error| file_error(dir, &error))?.path();
            let file_name = path.file_name().unwrap_or_default().to_string_lossy();
            let number = file_name
                .strip_prefix("shard-")
                .and_then(|file_name| file_name.strip_suffix(".pool"));
            if let Some(Ok(number)) = number.map(str::parse) {
                found.push((number, path));
            }
        }
    }
    found.compact_sort();
    match found.windows(2).find(|two| two[0].0 == two[1].0) {
        Some(two) => Err(StartError::Pools(format!(
            "'{}' and '{}' are of the same shard: move away the one that does not belong there.",
            two[0].1.display(),
            two[1].1.display()
        ))),
        None => Ok(found),
    }
}

/// Checks that a directory supports pools on persistent memory.
fn check_dax(dir: &Path) -> Result<(), StartError> {
    match eagle_pmem::probe_dax(dir).map_err(|error| file_error(dir, &error))? {
        Some(_) => Ok(()),
        None => Err(StartError::Pools(format!(
            "'pool dax': the file system of '{}' does not map files as persistent memory \
             (MAP_SYNC): mount one with DAX there, or say 'pool file'.",
            dir.display()
        ))),
    }
}

/// Takes a shared lock that keeps servers out of a directory while the returned file is open,
/// without writing to it. Returns `None` if no server ever ran there.
pub(crate) fn lock_shared(dir: &Path) -> Result<Option<File>, StartError> {
    let path = dir.join(LOCK_FILE);
    let Some(file) = on_file(&path, |path| file_ops::optional(File::open(path)))? else {
        return Ok(None);
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(locked_error(dir, file)),
        Err(TryLockError::Error(error)) => Err(file_error(&path, &error)),
    }
}

/// The error for a directory that another process has locked. The lock file holds its pid.
fn locked_error(dir: &Path, mut lock: File) -> StartError {
    let mut text = String::new();
    // If it cannot be read, the pid is unknown.
    let _ = lock.read_to_string(&mut text);
    StartError::Locked { dir: dir.to_path_buf(), pid: text.trim().parse().ok() }
}

/// Locks a directory.
pub(super) fn lock(dir: &Path) -> Result<File, StartError> {
    let path = dir.join(LOCK_FILE);
    let failed = |error: &io::Error| file_error(&path, error);
    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(|error| failed(&error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(locked_error(dir, file)),
        Err(TryLockError::Error(error)) => Err(failed(&error)),
    }
}

fn open(path: &Path) -> Result<PoolFile, StartError> {
    PoolFile::open(path).map_err(|error| pool_error(path, &error))
}

fn reopen(path: &Path) -> Result<File, StartError> {
    File::options().write(true).open(path).map_err(|error| file_error(path, &error))
}

pub(crate) fn pool_error(path: &Path, error: &(dyn std::error::Error + 'static)) -> StartError {
    use eagle_pmem::SuperblockError::{Blank, Checksum, Magic};
    let message = format!("The pool '{}' cannot be used: {error}.", path.display());
    match error.downcast_ref() {
        Some(
            PoolError::Superblock { source: Blank | Magic(_) | Checksum { .. }, .. }
            | PoolError::Unreadable { .. },
        ) => StartError::Damaged(message),
        _ => StartError::Pools(message),
    }
}

pub(crate) fn file_error(path: &Path, error: &io::Error) -> StartError {
    StartError::Pools(format!("'{}' cannot be used: {error}.", path.display()))
}

/// The kernel's boot ID. Zeros if it cannot be read, so that every boot counts as a new one.
pub(crate) fn boot_id() -> [u8; 16] {
    let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let digits: String = text.chars().filter(char::is_ascii_hexdigit).collect();
    u128::from_str_radix(&digits, 16).map_or([0; 16], u128::to_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARAMS: NewPoolParams = NewPoolParams {
        hash_seed: 7,
        pool_id: 1,
        extent_bytes: 1 << 20,
        slot_map: SlotMap::Modulo,
        colocation_digest: 0,
    };

    fn config(dir: &Path, pool: PoolMode) -> Config {
        Config { working_dir: dir.to_string_lossy().into_owned(), pool, ..Config::default() }
    }

    /// A temporary directory that is removed on drop.
    struct TempDirectory(PathBuf);

    impl TempDirectory {
        fn new(name: &str) -> Self {
            let path =
                std::env::temp_dir().join(format!("eagle-pools-{}-{name}", std::process::id()));
            fs::create_dir(&path).unwrap();
            Self(path)
        }
    }

    impl Drop for TempDirectory {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    fn lock_pools(dir: &Path) -> PoolSet {
        PoolSet::lock_dirs(&config(dir, PoolMode::File)).unwrap().unwrap()
    }

    fn error_text<T>(result: Result<T, StartError>) -> String {
        result.err().unwrap().to_string()
    }

    #[test]
    fn one_process_locks_a_directory_and_is_named() {
        // The second process gets the pid of the first. Once the first has exited, the directory is
        // free.
        let dir = TempDirectory::new("lock");
        let first = lock_pools(&dir.0);
        first.write_pid().unwrap();
        let refused = error_text(PoolSet::lock_dirs(&config(&dir.0, PoolMode::Auto)));
        assert!(refused.contains(&format!("process {}", std::process::id())), "{refused}");
        assert!(
            PoolSet::lock_dirs(&config(&dir.0, PoolMode::None)).unwrap().is_none(),
            "a node without pools needs no lock"
        );
        drop(first);
        drop(lock_pools(&dir.0));
        if eagle_pmem::probe_dax(&dir.0).unwrap().is_none() {
            let dax = PoolSet::lock_dirs(&config(&dir.0, PoolMode::Dax)).unwrap().unwrap();
            assert!(error_text(dax.open(&[None], PARAMS)).contains("MAP_SYNC"));
        }
    }

    #[test]
    fn pools_are_found_again_and_only_together() {
        // Pools for two shards open for two or for any number, but not for three. They do not open
        // if one is missing, renamed, or from another node.
        let dir = TempDirectory::new("together");
        let directory = lock_pools(&dir.0);
        assert_eq!(directory.shard_count(0).unwrap(), None);
        assert!(directory.open(&[None; 2], PARAMS).unwrap().iter().all(|pool| pool.file.is_new()));
        drop(directory);
        let directory = lock_pools(&dir.0);
        assert_eq!(
            (directory.shard_count(0).unwrap(), directory.shard_count(2).unwrap()),
            (Some(2), Some(2))
        );
        assert_eq!(directory.shard_count(3).unwrap(), Some(3), "the pools are resharded for that");
        let pools = directory.open(&[None; 2], NewPoolParams { hash_seed: 8, ..PARAMS }).unwrap();
        assert!(
            pools.iter().all(|pool| !pool.file.is_new() && pool.file.superblock().hash_seed == 7)
        );
        let (first, second) = (dir.0.join(pool_file_name(0)), dir.0.join(pool_file_name(1)));
        let kept = fs::read(&second).unwrap();
        fs::remove_file(&second).unwrap();
        let inspect = || crate::datadir::contents::preview(&config(&dir.0, PoolMode::File));
        assert!(error_text(inspect()).contains("shard-01.pool' is missing"));
        fs::copy(&first, &second).unwrap();
        assert!(error_text(inspect()).contains("is of shard 0 and not 1"));
        let other = TempDirectory::new("other");
        lock_pools(&other.0).open(&[None; 2], NewPoolParams { hash_seed: 8, ..PARAMS }).unwrap();
        fs::copy(other.0.join("shard-01.pool"), &second).unwrap();
        assert!(error_text(inspect()).contains("is of seed 0x8 and not 0x7"));
        fs::write(&second, b"not a pool").unwrap();
        assert!(error_text(inspect()).contains("cannot be used"));
        fs::write(&second, kept).unwrap();
        inspect().unwrap();
    }

    #[test]
    fn unfinished_pools_are_created_again() {
        // The process exited after creating the first of two. Nothing was acknowledged yet, so the
        // next start creates both.
        let dir = TempDirectory::new("creating");
        lock_pools(&dir.0).open(&[None; 2], PARAMS).unwrap();
        fs::remove_file(dir.0.join("shard-01.pool")).unwrap();
        let names = format!(
            "{}\0{}\0",
            dir.0.join(pool_file_name(0)).display(),
            dir.0.join(pool_file_name(1)).display()
        );
        fs::write(dir.0.join(CREATING_MARKER), names).unwrap();
        let directory = lock_pools(&dir.0);
        assert_eq!(directory.shard_count(0).unwrap(), None);
        assert!(directory.open(&[None; 2], PARAMS).unwrap().iter().all(|pool| pool.file.is_new()));
        assert!(!dir.0.join(CREATING_MARKER).try_exists().unwrap());
    }

    #[test]
    fn pools_are_found_in_any_of_several_directories() {
        // Pools are spread round-robin, locked, and found again after one is moved and the
        // directories are reordered. Two pools for one shard are rejected.
        let (dir, one, two) =
            (TempDirectory::new("node"), TempDirectory::new("one"), TempDirectory::new("two"));
        let names = |dirs: [&TempDirectory; 2]| {
            dirs.map(|dir| dir.0.to_string_lossy().into_owned()).to_vec()
        };
        let config = |dirs| Config { pool_dirs: names(dirs), ..config(&dir.0, PoolMode::File) };
        let pools = PoolSet::lock_dirs(&config([&one, &two])).unwrap().unwrap();
        assert_eq!(pools.open(&[None; 2], PARAMS).unwrap().len(), 2);
        assert!(
            one.0.join(pool_file_name(0)).try_exists().unwrap()
                && two.0.join(pool_file_name(1)).try_exists().unwrap()
        );
        pools.write_pid().unwrap();
        let other = TempDirectory::new("another");
        let refused = Config { pool_dirs: names([&two, &two]), ..config([&one, &two]) };
        let refused = error_text(PoolSet::lock_dirs(&Config {
            working_dir: other.0.to_string_lossy().into_owned(),
            ..refused
        }));
        assert!(refused.contains("in use by process"), "{refused}");
        drop(pools);
        fs::rename(one.0.join(pool_file_name(0)), dir.0.join(pool_file_name(0))).unwrap();
        let pools = PoolSet::lock_dirs(&config([&two, &one])).unwrap().unwrap();
        assert_eq!(pools.shard_count(0).unwrap(), Some(2));
        assert!(pools.open(&[None; 2], PARAMS).unwrap().iter().all(|pool| !pool.file.is_new()));
        drop(pools);
        fs::copy(dir.0.join(pool_file_name(0)), one.0.join(pool_file_name(0))).unwrap();
        assert!(
            error_text(PoolSet::lock_dirs(&config([&two, &one]))).contains("are of the same shard")
        );
    }
}
