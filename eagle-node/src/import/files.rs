//! Import at startup: a node without data loads the RDB or AOF files that Redis or Valkey left in
//! its directory, or the configured snapshot.
//!
//! ```text
//!   plan ─▶ eagle.importing ─▶ pools ─▶ FLUSHALL, if this is a retry ─▶ load ─▶ sync ─▶ marker removed
//! ```
//!
//! While the marker file `DIR/eagle.importing` exists, the pools (the shards' log files) are
//! incomplete, and the next start repeats the import. The marker contains the source of the import.
//!
//! The data is sent as commands to the node's own shards, over internal client connections
//! (`LoopbackListeners`, `ShardedLoader`). A replica's full sync uses the same marker.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use super::{
    aof,
    error::ImportError,
    rdb::{self, LoadOptions, LoadSummary},
    sync_files::{REWIND_MARKER, SNAPSHOT_FILE, delete_rewound_data},
};
use crate::{
    client::{LoopbackListeners, sharded_loader::ShardedLoader},
    config::Config,
    shared::SharedState,
};

const MARKER_FILE: &str = "eagle.importing";

/// The source of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ImportSource {
    Snapshot(PathBuf),
    /// The files of an AOF, and the path that identifies it.
    Aof(Vec<PathBuf>, PathBuf),
    /// The RDB of an interrupted rewind, which replaces only some keys.
    Rewind(PathBuf),
    /// The source of an interrupted import no longer exists.
    Missing(PathBuf),
}

/// A pending import.
#[derive(Debug)]
pub(crate) struct ImportPlan {
    source: ImportSource,
    /// The pools hold part of an earlier attempt.
    is_retry: bool,
    /// The node has pools, so a crash may leave partial data.
    has_persistence: bool,
    bytes: u64,
}

/// The contents of the marker in a directory, if it exists.
pub(super) fn read_import_marker(dir: &Path) -> Option<String> {
    fs::read_to_string(dir.join(MARKER_FILE)).ok()
}

/// Durably marks the pools as incomplete until [`remove_import_marker`].
pub(crate) fn write_import_marker(dir: &Path, text: &str) -> Result<(), ImportError> {
    let path = dir.join(MARKER_FILE);
    // An empty marker would make the next start delete the data, and load nothing.
    crate::config::rewrite::replace_file(&path, text.as_bytes())
        .map_err(|error| ImportError::MarkerNotWritten { path, error })
}

/// Whether the next start would repeat an import.
pub(crate) fn has_import_marker(dir: &Path) -> bool {
    dir.join(MARKER_FILE).exists()
}

/// Removes the marker, once the pools durably hold all data.
pub(crate) fn remove_import_marker(dir: &Path) -> Result<(), ImportError> {
    let removed = match fs::remove_file(dir.join(MARKER_FILE)) {
        // An earlier attempt may have removed it without syncing the directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    let failed = |error| ImportError::MarkerNotRemoved { path: dir.join(MARKER_FILE), error };
    removed.and_then(|()| sync_directory(dir)).map_err(failed)
}

fn sync_directory(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// The current Unix time in milliseconds.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

impl ImportSource {
    /// Classifies a path: a snapshot, an AOF manifest or a single AOF file.
    fn from_path(path: PathBuf) -> Result<Self, ImportError> {
        if !path.exists() {
            return Ok(Self::Missing(path));
        }
        if path.extension().is_some_and(|extension| extension == "manifest") {
            return Ok(Self::Aof(aof::manifest_files(&path)?, path));
        }
        let is_aof = path.extension().is_some_and(|extension| extension == "aof");
        Ok(if is_aof { Self::Aof(vec![path.clone()], path) } else { Self::Snapshot(path) })
    }

    fn path(&self) -> &Path {
        match self {
            Self::Snapshot(path)
            | Self::Aof(_, path)
            | Self::Rewind(path)
            | Self::Missing(path) => path,
        }
    }

    fn bytes(&self) -> u64 {
        let len = |path: &PathBuf| fs::metadata(path).map_or(0, |metadata| metadata.len());
        match self {
            Self::Snapshot(path) | Self::Rewind(path) => len(path),
            Self::Aof(files, _) => files.iter().map(len).sum(),
            Self::Missing(_) => 0,
        }
    }
}

/// The AOF or the snapshot that Redis or Valkey has left in the directory, if there is one.
fn find_redis_file(config: &Config) -> Result<Option<PathBuf>, ImportError> {
    let dir = Path::new(&config.dir);
    let (name, directory) = (&config.import.aof_name, &config.import.aof_dir);
    let aof_paths = [dir.join(directory).join(format!("{name}.manifest")), dir.join(name)];
    let aof_path = aof_paths.into_iter().find(|path| path.is_file());
    let snapshot = Some(dir.join(&config.dbfilename)).filter(|path| path.is_file());
    Ok(match (aof_path, snapshot, config.appendonly) {
        (Some(aof_path), Some(snapshot), None) => {
            return Err(ImportError::AmbiguousSource { aof: aof_path, snapshot });
        }
        (Some(aof_path), _, None | Some(true)) => Some(aof_path),
        (_, snapshot, _) => snapshot,
    })
}

impl ImportPlan {
    /// Determines what to import. `has_data` means that pools exist already.
    ///
    /// # Errors
    /// The source is missing or ambiguous. The message explains what to do.
    pub(crate) fn find(
        config: &Config,
        has_data: bool,
        has_persistence: bool,
    ) -> Result<Option<Self>, ImportError> {
        let dir = Path::new(&config.dir);
        let plan = |source: ImportSource, is_retry| {
            let bytes = source.bytes();
            Some(Self { source, is_retry, has_persistence, bytes })
        };
        if has_persistence && let Some(text) = read_import_marker(dir) {
            if text == REWIND_MARKER && has_data && dir.join(SNAPSHOT_FILE).exists() {
                return Ok(plan(ImportSource::Rewind(dir.join(SNAPSHOT_FILE)), true));
            }
            let is_full_sync = text.starts_with(super::FULL_SYNC_MARKER);
            let path = PathBuf::from(text);
            return Ok(plan(
                if is_full_sync {
                    ImportSource::Missing(path)
                } else {
                    ImportSource::from_path(path)?
                },
                true,
            ));
        }
        let configured_path = &config.import.snapshot;
        if has_data || !config.replica.primary.is_empty() {
            if !configured_path.is_empty() {
                tracing::info!(
                    "'{configured_path}' is not loaded: the directory has data already, or another server uses \
                     it"
                );
            }
            return Ok(None);
        }
        let absolute =
            |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
        if !configured_path.is_empty() {
            let path = absolute(Path::new(configured_path));
            return match ImportSource::from_path(path)? {
                ImportSource::Missing(path) => Err(ImportError::MissingSnapshot { path }),
                source => Ok(plan(source, false)),
            };
        }
        // Without pools, the last snapshot is all that the server has. Like Redis, it loads that if
        // automatic saving is on.
        let own_snapshot = Path::new(&config.snapshot_dir).join(&config.dbfilename);
        let saves = !config.save.is_empty() || config.snapshot_interval_s > 0;
        if !has_persistence && saves && own_snapshot.is_file() {
            return Ok(plan(ImportSource::Snapshot(absolute(&own_snapshot)), false));
        }
        let chosen = find_redis_file(config)?;
        let source = chosen.map(|path| ImportSource::from_path(absolute(&path))).transpose()?;
        Ok(source.and_then(|source| plan(source, false)))
    }

    /// Durably records the start of the import. Call this before the pools are created.
    ///
    /// # Errors
    /// The directory is not writable.
    pub(crate) fn start(
        &self,
        config: &Config,
        shared: &crate::shared::loading::LoadingProgress,
    ) -> Result<(), ImportError> {
        shared.begin_file_import(self.bytes, unix_ms());
        if self.has_persistence && !self.is_retry {
            write_import_marker(Path::new(&config.dir), &self.source.path().display().to_string())?;
        }
        Ok(())
    }

    /// Runs the import, and returns once the data is as durable as it can be.
    ///
    /// # Errors
    /// The message has the problem, its location and what to do.
    pub(crate) fn run(
        &self,
        listeners: &LoopbackListeners,
        shared: &SharedState,
    ) -> Result<(), ImportError> {
        // The first of the pair is the configuration's version.
        let config = shared.config().1;
        while !shared.loading.are_pools_loaded() {
            if listeners.is_closed() {
                return Err(ImportError::ShuttingDown);
            }
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        let started_ms = unix_ms();
        let mut loader = ShardedLoader::open(listeners, config.import.skips_unknown)?;
        if self.is_retry {
            tracing::warn!("An import was interrupted. It begins again");
            if let ImportSource::Rewind(_) = self.source {
                delete_rewound_data(Path::new(&config.dir), config.databases, &mut loader)?;
            } else {
                loader.delete_all_data()?;
            }
        }
        let path = self.source.path().display();
        let options = LoadOptions {
            skips_unknown: config.import.skips_unknown,
            ignores_checksums: !config.rdbchecksum,
            expires_before: started_ms,
            loading: &shared.loading,
            base_offset: 0,
        };
        let loaded = match &self.source {
            ImportSource::Missing(_) => {
                tracing::warn!(
                    "'{path}' was being imported and is gone. The server starts without data"
                );
                LoadSummary::default()
            }
            ImportSource::Snapshot(path) | ImportSource::Rewind(path) => {
                let file =
                    File::open(path).map_err(|error| ImportError::unreadable(path, error))?;
                rdb::load(&file, path, &mut loader, options)?
            }
            ImportSource::Aof(files, _) => {
                let (commands, loaded) =
                    aof::load(files, &mut loader, options, config.import.allows_truncated)?;
                tracing::info!("Loaded {commands} commands of the log '{path}'");
                loaded
            }
        };
        if self.has_persistence {
            loader.wait_until_durable()?;
            remove_import_marker(Path::new(&config.dir))?;
        }
        let mut unknown = loaded.unknown_types;
        loader
            .skipped_counts()
            .into_iter()
            .for_each(|(name, count)| *unknown.entry(name).or_insert(0) += count);
        for (name, count) in &unknown {
            tracing::warn!("Left out (skip-unknown): {count} of {name}");
        }
        let (keys, expired) = (loaded.keys, loaded.expired_keys);
        tracing::info!(
            "Imported '{path}': {keys} keys in its snapshot; {expired} had expired and are left out"
        );
        shared.loading.end_import(keys, unix_ms());
        Ok(())
    }
}
