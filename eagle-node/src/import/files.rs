//! Import at startup: a node without data loads the configured snapshot, or an RDB or AOF in its
//! directory ([`super::source`]).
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
    fs, io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use super::{
    aof,
    error::ImportError,
    known_files::KnownFiles,
    rdb::{self, LoadOptions, LoadSummary},
    source::{ImportSource, PoolUse, exists, loadable_files, restored_aof, unloaded_warnings},
    sync_files::{REWIND_MARKER, SNAPSHOT_FILE, delete_rewound_data},
};
use crate::{
    client::{LoopbackListeners, connection::STOP_POLL_INTERVAL, sharded_loader::ShardedLoader},
    config::Config,
    file_ops,
    log::pluralize,
    shared::{SharedState, loading::LoadingProgress, replication::data_set},
};

const MARKER_FILE: &str = "eagle.importing";
/// Precedes the path in the marker of a placed file. To earlier releases it is the same path.
const PLACED_PREFIX: &str = "./";
/// Identifies the pools that the import of a file fills. No finished directory has this file, so
/// restoring one does not overwrite it.
pub(crate) const TARGET_FILE: &str = "eagle.importing.pools";

/// A pending import.
#[derive(Debug)]
pub(crate) struct ImportPlan {
    source: ImportSource,
    /// The pools hold part of an earlier attempt.
    is_retry: bool,
    /// The node has pools, so a crash may leave partial data.
    has_persistence: bool,
    /// It finishes a replica's full sync or rewind.
    is_sync: bool,
    /// The source of the earlier attempt, unless that was a sync.
    interrupted: Option<PathBuf>,
    /// The file replaces the data of an earlier run, whose own snapshots a retry must not load.
    is_placed: bool,
}

/// The contents of the marker in a directory, if it exists.
fn read_import_marker(dir: &Path) -> Result<Option<String>, ImportError> {
    let path = dir.join(MARKER_FILE);
    file_ops::optional(fs::read_to_string(&path))
        .map_err(|error| ImportError::unreadable(&path, error))
}

/// Durably marks the pools as incomplete until [`remove_import_marker`].
pub(crate) fn write_import_marker(dir: &Path, text: &str) -> Result<(), ImportError> {
    let path = dir.join(MARKER_FILE);
    // An empty marker would make the next start delete the data, and load nothing.
    file_ops::replace(&path, text.as_bytes())
        .map_err(|error| ImportError::MarkerNotWritten { path, error })
}

/// Whether the next start would repeat an import.
pub(crate) fn has_import_marker(dir: &Path) -> Result<bool, ImportError> {
    exists(&dir.join(MARKER_FILE))
}

/// Removes the marker, once the pools durably hold all data.
fn remove_import_marker(dir: &Path) -> Result<(), ImportError> {
    let path = dir.join(MARKER_FILE);
    file_ops::unlink(&dir.join(TARGET_FILE))
        .and_then(|()| file_ops::remove(&path))
        .map_err(|error| ImportError::MarkerNotRemoved { path, error })
}

/// The same on a running node, until it succeeds or the node shuts down. Clients may only write
/// after this, because a start that finds the marker deletes their writes too.
pub(crate) fn await_marker_removal(
    dir: &Path,
    listeners: &LoopbackListeners,
) -> Result<(), ImportError> {
    loop {
        match remove_import_marker(dir) {
            Err(reason) if !listeners.is_closed() => tracing::error!("{reason}"),
            result => return result,
        }
        std::thread::sleep(STOP_POLL_INTERVAL);
    }
}

/// Waits until all cores have loaded their pools.
pub(crate) fn await_pools(
    listeners: &LoopbackListeners,
    shared: &SharedState,
) -> Result<(), ImportError> {
    while !shared.loading.are_pools_loaded() {
        if listeners.is_closed() {
            return Err(ImportError::ShuttingDown);
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    Ok(())
}

/// The current Unix time in milliseconds.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// The source that finishes a replica's full sync or rewind, if the marker is of one.
fn interrupted_sync(
    dir: &Path,
    marker: &str,
    has_data: bool,
) -> Result<Option<ImportSource>, ImportError> {
    let (file, names_file) = (dir.join(SNAPSHOT_FILE), Path::new(marker).ends_with(SNAPSHOT_FILE));
    Ok(if marker == REWIND_MARKER && has_data && exists(&file)? {
        Some(ImportSource::Rewind(file))
    } else if names_file && exists(&file)? {
        Some(ImportSource::Snapshot(file))
    } else {
        (names_file || marker.starts_with(super::FULL_SYNC_MARKER))
            .then(|| ImportSource::Missing(marker.into()))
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
        let dir = config.data_dir();
        let marker = if has_persistence { read_import_marker(dir)? } else { None };
        let is_retry = marker.is_some();
        let was_placed = marker
            .as_ref()
            .is_some_and(|text| text.trim_start_matches('/').starts_with(PLACED_PREFIX));
        let plan = |source: ImportSource, is_sync: bool| {
            let interrupted = marker.as_ref().filter(|_| !is_sync).map(|text| dir.join(text));
            let is_placed = was_placed && interrupted.as_deref() == Some(source.path());
            Self { source, is_retry, is_sync, interrupted, has_persistence, is_placed }
        };
        if let Some(text) = &marker
            && let Some(source) = interrupted_sync(dir, text, has_data)?
        {
            return Ok(Some(plan(source, true)));
        }
        if !is_retry && (has_data || !config.replica.primary.is_empty()) {
            return Ok(None);
        }
        // A restore precedes `load-snapshot`, unless an earlier start has loaded it.
        let is_restored = match (restored_aof(config)?, &marker) {
            (None, _) => false,
            (Some(aof), Some(text)) => dir.join(text) == aof,
            (Some(_), None) => {
                config.backup.restores_if_empty() || !exists(&dir.join(data_set::FILE_NAME))?
            }
        };
        let placed = marker.as_ref().filter(|_| was_placed).map(|text| dir.join(text));
        let source = if let Some(source) = placed.map(ImportSource::at).transpose()?.flatten() {
            Some(source)
        } else if !config.import.snapshot.is_empty() && !is_restored {
            let path = dir.join(&config.import.snapshot);
            Some(ImportSource::at(path.clone())?.ok_or(ImportError::MissingSnapshot { path })?)
        } else if let Some(path) = marker.as_ref().map(|text| dir.join(text)) {
            match ImportSource::at(path.clone())? {
                // Any other file has the data from before the pools were emptied.
                _ if was_placed => Some(ImportSource::Missing(path)),
                // `appendonly` may select another file than at the first attempt.
                Some(source)
                    if config.appendonly.is_none()
                        || !loadable_files(config).contains(&source.files()[0]) =>
                {
                    Some(source)
                }
                _ => ImportSource::choose(config)?.or(Some(ImportSource::Missing(path))),
            }
        } else {
            ImportSource::choose(config)?
        };
        Ok(source.map(|source| plan(source, false)))
    }

    /// The import of this file into pools that are empty or missing.
    pub(crate) fn for_placed_file(path: PathBuf) -> Result<Self, ImportError> {
        let source =
            ImportSource::at(path.clone())?.ok_or(ImportError::MissingSnapshot { path })?;
        let (is_retry, is_sync, interrupted) = (false, false, None);
        Ok(Self { source, is_retry, has_persistence: true, is_sync, interrupted, is_placed: true })
    }

    /// Whether an earlier start has begun it.
    pub(crate) fn is_retry(&self) -> bool {
        self.is_retry
    }

    /// The file of the earlier attempt, if this one does not load it.
    pub(crate) fn abandoned_file(&self) -> Option<&Path> {
        self.interrupted.as_deref().filter(|earlier| Some(*earlier) != self.path())
    }

    /// A warning for each file that a start with this plan, or without one, does not load.
    pub(crate) fn warnings(plan: Option<&Self>, config: &Config, pools: PoolUse) -> Vec<String> {
        let loaded = plan.filter(|plan| plan.path().is_some()).map(|plan| &plan.source);
        let mut warnings = unloaded_warnings(config, pools, loaded);
        let Some(plan) = plan else { return warnings };
        let path = plan.source.path();
        if loaded.is_none() {
            warnings.push(format!(
                "'{}' was being imported and is gone. The server starts without data",
                path.display()
            ));
        } else if let Some(earlier) = plan.abandoned_file() {
            let (earlier, path) = (earlier.display(), path.display());
            warnings.push(format!("The import of '{earlier}' is abandoned for '{path}'"));
        }
        warnings
    }

    /// Whether it finishes a replica's full sync or rewind.
    pub(crate) fn is_sync(&self) -> bool {
        self.is_sync
    }

    /// The file to import. `None` if the import only deletes incomplete data.
    pub(crate) fn path(&self) -> Option<&Path> {
        (!self.source.files().is_empty()).then(|| self.source.path())
    }

    /// Reads the source as [`Self::run`] does, but executes no command.
    ///
    /// # Errors
    /// The import would fail.
    pub(crate) fn verify(&self, config: &Config) -> Result<(), ImportError> {
        self.load(config, &LoadingProgress::default(), None).map(drop)
    }

    /// Durably records the start of the import. Call this before the pools are created.
    ///
    /// # Errors
    /// The directory is not writable.
    pub(crate) fn start(
        &self,
        config: &Config,
        loading: &LoadingProgress,
    ) -> Result<(), ImportError> {
        let len = |path: &PathBuf| fs::metadata(path).map_or(0, |metadata| metadata.len());
        loading.begin_file_import(self.source.files().iter().map(len).sum(), unix_ms());
        self.change_known_files(config, KnownFiles::disown);
        if self.has_persistence && !self.is_sync {
            // A relative path stays valid in a copy of the directory.
            let (dir, path) = (config.data_dir(), self.source.path());
            let text = path.strip_prefix(dir).unwrap_or(path).to_string_lossy();
            let (root, rest) = text.split_at(usize::from(text.starts_with('/')));
            let prefix = if self.is_placed { PLACED_PREFIX } else { "" };
            write_import_marker(dir, &format!("{root}{prefix}{rest}"))?;
        }
        Ok(())
    }

    /// Records which files the data comes from. A sync replaces the data of none.
    fn change_known_files(
        &self,
        config: &Config,
        change: impl Fn(&mut KnownFiles) -> io::Result<()>,
    ) {
        if (!self.is_sync || self.path().is_none())
            && let Err(error) = change(&mut KnownFiles::read(config))
        {
            tracing::warn!("The record of loaded files cannot be written: {error}");
        }
    }

    /// Returns the number of replayed commands, and the totals of the snapshots.
    fn load(
        &self,
        config: &Config,
        loading: &LoadingProgress,
        loader: Option<&mut ShardedLoader>,
    ) -> Result<(u64, LoadSummary), ImportError> {
        let options = LoadOptions {
            skips_unknown: config.import.skips_unknown,
            may_evict: config.maxmemory_policy.evicts(),
            ignores_checksums: !config.rdbchecksum,
            expires_before: unix_ms(),
            loading,
            base_offset: 0,
            buffer_bytes: u64::MAX,
        };
        match &self.source {
            ImportSource::Missing(_) => Ok((0, LoadSummary::default())),
            ImportSource::Snapshot(path) | ImportSource::Rewind(path) => {
                Ok((0, rdb::load_or_verify(path, loader, options)?))
            }
            ImportSource::Aof(files, _) => aof::load(files, loader, options, &config.import),
        }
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
        await_pools(listeners, shared)?;
        let mut loader = ShardedLoader::open(listeners, config.import.skips_unknown)?;
        if self.is_retry {
            tracing::warn!("An import was interrupted. It begins again");
            if let ImportSource::Rewind(_) = self.source {
                delete_rewound_data(config.data_dir(), config.databases, &mut loader)?;
            } else {
                loader.delete_all_data()?;
            }
        }
        let path = self.source.path().display();
        let (commands, loaded) = self.load(&config, &shared.loading, Some(&mut loader))?;
        if self.has_persistence {
            loader.wait_until_durable()?;
        }
        loaded.list_missing_keys(&mut loader, shared)?;
        let mut refused = loaded.refused;
        refused.add_counts(loader.skipped_counts());
        refused.log_skipped();
        if refused.is_empty() {
            let present = loadable_files(&config);
            self.change_known_files(&config, |it| it.update(&present, self.source.files(), false));
        }
        if self.has_persistence {
            remove_import_marker(config.data_dir())?;
        }
        let (keys, expired) = (loaded.keys, loaded.expired_keys);
        let rest = match self.source {
            ImportSource::Aof(..) => {
                format!(", then {} of its log", pluralize(commands, "command"))
            }
            _ => format!("; {expired} had expired and are left out"),
        };
        tracing::info!("Imported '{path}': {} in its snapshot{rest}", pluralize(keys, "key"));
        shared.loading.end_import(keys, unix_ms());
        Ok(())
    }
}
