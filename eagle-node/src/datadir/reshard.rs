//! Resharding: rewrites the pools (the shards' log files) for another number of shards, before the
//! node serves.
//!
//! ```text
//!   write and sync shard-NN.pool.dealt ─▶ marker eagle.dealt ─▶ replace the pools ─▶ remove marker
//!   └─ the old pools are valid ────────┘  └─ the new pools are valid ────────────────────────────┘
//! ```
//!
//! After a crash at any point, the next start does one of two things. Without the marker it removes
//! the new pools and starts over. With the marker it continues renaming. So one complete set of
//! pools always exists.
//!
//! All of this runs on the main thread with blocking I/O, and no client is served until it is done.
//! It reads and writes all data once, and needs as much free space as the data takes.
//!
//! A *commit* closes a shard's latest log records as one batch, and names the ranges of the pool to
//! write. A *checkpoint* is a saved copy of a shard's key index, which shortens loading.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use eagle_pmem::{MapMode, MappedCheckpoint, PoolFile, Superblock, test_hooks::sizes};
use eagle_shard::{
    ExportCursor, ExportedValue,
    call::{DbId, UnixMs},
    shard::{Shard, ShardConfig},
};

use super::{
    contents::open_complete_set,
    pools::{checkpoint_path, file_error, on_file, pool_error},
    search_indexes::index_path,
    transactions::UnresolvedTransactions,
};
use crate::{
    engine::durability::recovery::log_losses, file_ops, log::pluralize,
    os::start_error::StartError, shared::colocation::KeyColocation,
};

/// The marker that exists once the new pools are complete.
const MARKER_FILE: &str = "eagle.dealt";
/// The extension of new pools until they are renamed.
const TEMP_EXTENSION: &str = "dealt";
/// Bytes written to a new pool between two syncs, so that the last one is short.
const BYTES_PER_SYNC: u64 = 64 << 20;
/// The same with tiering, where only synced records can leave memory.
const TIERED_BYTES_PER_SYNC: u64 = 4 << 20;
/// Records loaded between two reads of the clock.
const RECORDS_PER_LOAD_CALL: usize = 100_000;

/// A resharding job.
pub(super) struct ReshardJob<'a> {
    /// The directory of the marker.
    pub(super) dir: &'a Path,
    /// The existing pools, in shard order.
    pub(super) old_paths: Vec<PathBuf>,
    /// The paths of the new pools, in shard order.
    pub(super) new_paths: Vec<PathBuf>,
    /// The template for the new pools' superblocks, except for the shard fields.
    pub(super) superblock: Superblock,
    /// Maps a key to its shard.
    pub(super) colocation: KeyColocation,
    /// The shard configuration, except for what the pools determine.
    pub(super) config: ShardConfig,
    /// Whether corruption in the existing pools is accepted.
    pub(crate) accept_damage: bool,
    /// Whether the data may be larger than memory.
    pub(super) is_tiered: bool,
}

/// A new pool and its shard.
struct TargetPool {
    shard: Shard,
    file: File,
    unsynced_bytes: u64,
}

/// Recovers from an interrupted resharding: completes it if the new pools were finished, and
/// otherwise removes them.
///
/// # Errors
/// A file cannot be renamed or removed.
pub(super) fn recover_interrupted(dir: &Path, directories: &[PathBuf]) -> Result<(), StartError> {
    let Some(text) = read_marker(dir)? else {
        for directory in directories {
            for path in temp_pools_in(directory)? {
                fs::remove_file(&path).map_err(|error| file_error(&path, &error))?;
            }
        }
        return Ok(());
    };
    // The marker of a copy may name the pools of the original, which this process has not locked.
    for path in text.lines().filter_map(|line| line.get(1..)) {
        let directory = canonical_path(file_ops::directory_of(Path::new(path)))?;
        if directory.is_none_or(|directory| !directories.contains(&directory)) {
            return Err(StartError::Pools(format!(
                "An interrupted resharding names '{path}', which is not in this node's folders: \
                 correct 'pool-dirs', or the paths in '{}'.",
                dir.join(MARKER_FILE).display()
            )));
        }
    }
    tracing::warn!(
        "A change of the number of shards was interrupted. The new pools are complete and are used"
    );
    install_new_pools(dir, text.lines().map(PathBuf::from).collect())
}

/// The current paths of the new pools, if they are complete and not all installed.
pub(super) fn finished_pools(dir: &Path) -> Result<Option<Vec<PathBuf>>, StartError> {
    read_marker(dir)?.map(|text| new_pools(&text)).transpose()
}

fn new_pools(marker: &str) -> Result<Vec<PathBuf>, StartError> {
    let paths = marker.lines().filter_map(|line| line.strip_prefix('+')).map(PathBuf::from);
    let locate = |path: PathBuf| {
        let temp = temp_path(&path);
        Ok(if on_file(&temp, file_ops::exists)? { temp } else { path })
    };
    paths.map(locate).collect()
}

/// Reads the marker. In a directory that was copied or moved, it has the paths of the original,
/// which are replaced.
fn read_marker(dir: &Path) -> Result<Option<String>, StartError> {
    let Some(text) = on_file(&dir.join(MARKER_FILE), file_ops::read_text)? else { return Ok(None) };
    let parent = |line: &str| Some(line.get(1..)?.rsplit_once('/')?.0.to_owned());
    let original = text.lines().next().and_then(parent);
    let is_one_directory = text.lines().all(|line| parent(line) == original);
    let relocate = |line: &str| {
        Some(format!("{}{}/{}\n", line.get(..1)?, dir.display(), line.rsplit_once('/')?.1))
    };
    let relocated: String = text.lines().filter_map(relocate).collect();
    let mut is_here = is_one_directory;
    for path in new_pools(&relocated)? {
        is_here &= on_file(&path, file_ops::exists)?;
    }
    Ok(Some(if is_here { relocated } else { text }))
}

impl ReshardJob<'_> {
    /// Redistributes all keys.
    ///
    /// # Errors
    /// A pool cannot be read or written. The existing pools are then unchanged.
    pub(super) fn run(self) -> Result<(), StartError> {
        let started = Instant::now();
        let (from, to) = (self.old_paths.len(), self.new_paths.len());
        tracing::warn!(
            "Moving the keys of {} to {to}. Clients are served after that",
            pluralize(from, "shard")
        );
        let mut targets = (0..)
            .zip(&self.new_paths)
            .map(|(shard, path)| self.create_target(shard, path))
            .collect::<Result<Vec<_>, _>>()?;
        let mut transactions = UnresolvedTransactions::scan(&self.old_paths)
            .map_err(|error| pool_error(&self.old_paths[0], &error))?;
        let mut keys = 0;
        for path in &self.old_paths {
            keys += self.redistribute(path, &mut transactions, &mut targets)?;
            tracing::info!(
                "Moved {} so far, after reading {}",
                pluralize(keys, "key"),
                path.display()
            );
        }
        for (targets, path) in targets.iter_mut().zip(&self.new_paths) {
            targets.finish().map_err(|error| file_error(&temp_path(path), &error))?;
        }
        drop(targets);
        eagle_pmem::reached!("reshard_pools_written");
        let text: String =
            self.old_paths.iter().map(|path| format!("-{}\n", path.display())).collect();
        let text = text
            + &self
                .new_paths
                .iter()
                .map(|path| format!("+{}\n", path.display()))
                .collect::<String>();
        on_file(&self.dir.join(MARKER_FILE), |path| file_ops::replace(path, text.as_bytes()))?;
        install_new_pools(self.dir, text.lines().map(PathBuf::from).collect())?;
        tracing::warn!(
            "Moved {} to {} in {:.1} s",
            pluralize(keys, "key"),
            pluralize(to, "shard"),
            started.elapsed().as_secs_f64()
        );
        Ok(())
    }

    fn create_target(&self, shard: u16, path: &Path) -> Result<TargetPool, StartError> {
        let shards =
            u16::try_from(self.new_paths.len()).expect("fewer shards than that are configured");
        let pool_id = self.superblock.pool_id.wrapping_add(u64::from(shard));
        let superblock = Superblock { shard, shards, pool_id, generation: 0, ..self.superblock };
        let path = temp_path(path);
        let pool =
            PoolFile::create(&path, &superblock).map_err(|error| pool_error(&path, &error))?;
        let config = ShardConfig { index: shard, shard_count: shards, ..self.config.clone() };
        // No checkpoint. `true` accepts damage, which a new pool cannot have.
        let mut shard = Shard::with_pool(&config, pool, None, true)
            .map_err(|error| pool_error(&path, &error))?;
        shard.set_tiering(self.is_tiered);
        let file =
            File::options().write(true).open(&path).map_err(|error| file_error(&path, &error))?;
        let mut targets = TargetPool { shard, file, unsynced_bytes: 0 };
        targets.open().map_err(|error| file_error(&path, &error))?;
        Ok(targets)
    }

    /// Redistributes the keys of one pool. Returns their number.
    fn redistribute(
        &self,
        path: &Path,
        transactions: &mut UnresolvedTransactions,
        targets: &mut [TargetPool],
    ) -> Result<usize, StartError> {
        let pool = PoolFile::open(path).map_err(|error| pool_error(path, &error))?;
        let (checkpoint, number) = (checkpoint_path(path), pool.superblock().shard);
        let checkpoint = MappedCheckpoint::open(&checkpoint, pool.superblock().pool_id)
            .map_err(|error| pool_error(path, &error))?;
        let now = now();
        // With a private mapping, recovery leaves the old pool unchanged.
        let config = ShardConfig { map_mode: MapMode::File, ..self.config.clone() };
        let mut shard = Shard::with_pool(&config, pool, checkpoint.as_ref(), self.accept_damage)
            .map_err(|error| pool_error(path, &error))?;
        // Data on persistent memory may be larger than DRAM too.
        let is_dax = targets.iter().any(|target| target.shard.persistence_domain().is_dax());
        shard.set_tiering(self.is_tiered || is_dax);
        // Tells the shard which of its cross-shard transactions have committed.
        transactions.resolve(number, &mut shard);
        while shard.load_progress().is_some_and(|loading| loading.bytes_done < loading.bytes_total)
        {
            shard
                .continue_loading(now, RECORDS_PER_LOAD_CALL)
                .map_err(|error| pool_error(path, &error))?;
        }
        shard
            .continue_loading(now, RECORDS_PER_LOAD_CALL)
            .map_err(|error| pool_error(path, &error))?;
        log_losses(&shard, number);
        let (mut keys, mut uncommitted_bytes) = (0, 0);
        for db in (0..self.config.databases).map(DbId) {
            let damage_error = |key| pool_error(path, &key);
            shard.try_for_each_key(db, damage_error, |key, found| {
                let to = self.colocation.shard_of(key, shard.key(key).hashed.slot).index();
                // A large value is copied in several slices. `true` replaces an existing key.
                let mut next = Some(ExportCursor::START);
                while let Some(cursor) = next {
                    let exported = shard.export(found, cursor);
                    next = ExportedValue::next_slice(exported.as_bytes());
                    let target = &mut targets[to].shard;
                    let key = target.key(key);
                    target
                        .import(db, key, &exported, true, now)
                        .map_err(|_| out_of_space(&self.new_paths[to]))?;
                    uncommitted_bytes += key.bytes.len() + exported.as_bytes().len();
                    if uncommitted_bytes >= sizes::RESHARD_BYTES_PER_COMMIT.get() {
                        uncommitted_bytes = 0;
                        commit_all(targets, &self.new_paths)?;
                    }
                }
                keys += 1;
                Ok::<(), StartError>(())
            })?;
        }
        commit_all(targets, &self.new_paths)?;
        Ok(keys)
    }
}

fn out_of_space(path: &Path) -> StartError {
    StartError::Pools(format!(
        "'{}' has no room for all the keys that it is to get: free disk space.",
        path.display()
    ))
}

fn commit_all(pools: &mut [TargetPool], paths: &[PathBuf]) -> Result<(), StartError> {
    for (pools, path) in pools.iter_mut().zip(paths) {
        pools.commit().map_err(|error| file_error(&temp_path(path), &error))?;
    }
    Ok(())
}

impl TargetPool {
    /// Makes the shard ready as its thread would at startup: loads, commits and syncs it.
    fn open(&mut self) -> std::io::Result<()> {
        while self.shard.load_progress().is_some() {
            self.shard
                .continue_loading(now(), RECORDS_PER_LOAD_CALL)
                .expect("a pool just made is whole");
            self.commit()?;
            self.sync()?;
        }
        Ok(())
    }

    fn commit(&mut self) -> std::io::Result<()> {
        if self.shard.commits_immediately() {
            self.shard.commit();
            return Ok(());
        }
        while !self.write()? {
            self.sync()?;
        }
        Ok(())
    }

    /// Writes what may be written before a sync. Returns whether that was everything.
    fn write(&mut self) -> std::io::Result<bool> {
        let commit = self.shard.commit();
        let (position, ranges) = (commit.position, commit.ranges.to_vec());
        let is_all = position == self.shard.log_position();
        for range in ranges {
            let start = range.start;
            self.unsynced_bytes += range.end - start;
            self.file.write_all_at(self.shard.pool_bytes(range), start)?;
        }
        self.shard.on_written(position);
        let is_tiered = self.shard.is_tiered();
        if self.unsynced_bytes >= if is_tiered { TIERED_BYTES_PER_SYNC } else { BYTES_PER_SYNC } {
            self.sync()?;
        }
        Ok(is_all)
    }

    fn sync(&mut self) -> std::io::Result<()> {
        if self.shard.commits_immediately() {
            // Emulated persistent memory needs this before the old pools are removed.
            return self.file.sync_data();
        }
        let marker = self.shard.begin_sync();
        self.file.sync_data()?;
        self.shard.end_sync(marker);
        self.unsynced_bytes = 0;
        if self.shard.is_tiered() {
            self.shard.make_extents_cold(|_| true);
            // An import reads the keys whose hashes resemble its own.
            self.shard.release_cold_pages();
            self.shard.complete_reads();
        }
        Ok(())
    }

    fn finish(&mut self) -> std::io::Result<()> {
        self.shard.prepare_shutdown();
        self.commit()?;
        self.sync()
    }
}

/// Replaces the old pools with the new ones, given the marker's lines: `-` for old and `+` for new.
/// Idempotent.
fn install_new_pools(dir: &Path, lines: Vec<PathBuf>) -> Result<(), StartError> {
    let lines: Vec<String> =
        lines.into_iter().map(|line| line.to_string_lossy().into_owned()).collect();
    // No old pool is replaced or removed unless all new ones are there.
    open_complete_set(&(0..).zip(new_pools(&lines.join("\n"))?).collect::<Vec<_>>())?;
    for path in lines.iter().filter_map(|line| line.strip_prefix('+')).map(Path::new) {
        let from = temp_path(path);
        if on_file(&from, file_ops::exists)? {
            remove(&checkpoint_path(path))?;
            remove(&index_path(path))?;
            fs::rename(&from, path).map_err(|error| file_error(path, &error))?;
            sync_parent(path)?;
            eagle_pmem::reached!("reshard_pool_renamed");
        }
    }
    // The marker may name one file by two paths, as with a symbolic link in `pool-dirs`.
    let new = lines.iter().filter_map(|line| line.strip_prefix('+')).map(Path::new);
    let new = new.map(canonical_path).collect::<Result<Vec<_>, _>>()?;
    for path in lines.iter().filter_map(|line| line.strip_prefix('-')) {
        if new.contains(&canonical_path(Path::new(path))?) {
            continue;
        }
        remove(&checkpoint_path(Path::new(path)))?;
        remove(&index_path(Path::new(path)))?;
        remove(Path::new(path))?;
        sync_parent(Path::new(path))?;
    }
    remove(&dir.join(MARKER_FILE))?;
    sync_parent(&dir.join(MARKER_FILE))
}

/// `None` if the file does not exist.
fn canonical_path(path: &Path) -> Result<Option<PathBuf>, StartError> {
    on_file(path, |path| file_ops::optional(fs::canonicalize(path)))
}

fn remove(path: &Path) -> Result<(), StartError> {
    on_file(path, file_ops::unlink)
}

fn sync_parent(path: &Path) -> Result<(), StartError> {
    on_file(file_ops::directory_of(path), file_ops::sync_dir)
}

/// The temporary path of a new pool.
fn temp_path(path: &Path) -> PathBuf {
    path.with_extension(TEMP_EXTENSION)
}

fn temp_pools_in(directory: &Path) -> Result<Vec<PathBuf>, StartError> {
    let entries = fs::read_dir(directory).map_err(|error| file_error(directory, &error))?;
    let paths = entries.map(|entry| entry.map(|entry| entry.path())).collect::<Result<Vec<_>, _>>();
    let paths = paths.map_err(|error| file_error(directory, &error))?;
    let is_temp =
        |path: &PathBuf| path.extension().is_some_and(|extension| extension == TEMP_EXTENSION);
    let is_pool = |path: &PathBuf| {
        path.file_stem().is_some_and(|stem| stem.to_string_lossy().starts_with("shard-"))
    };
    Ok(paths.into_iter().filter(|path| is_temp(path) && is_pool(path)).collect())
}

fn now() -> UnixMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMs(since.as_millis() as u64)
}
