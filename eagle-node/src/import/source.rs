//! Finds the snapshots and append-only files (AOF) in a node's directory, chooses the one to load,
//! and names those that are not loaded. The table "What a start loads" in `deploy/manual/backup.md`
//! states the rules.
//!
//! Only a file that does not exist counts as absent. Any other error may hide data.

use std::{
    fs, io,
    path::{Path, PathBuf},
    slice,
    time::SystemTime,
};

use eagle_shard::compact_sort::CompactSort;

use super::{
    aof,
    error::ImportError,
    known_files::{FileFingerprint, KnownFiles, is_empty_file, is_foreign, try_is_foreign},
};
use crate::{
    config::{Config, PoolMode},
    file_ops::{self, is_absent},
    shared::replication::data_set,
};

/// Where `eagle-node backup restore` writes its AOF, whatever the configuration names.
pub(crate) const RESTORED_DIR: &str = "appendonlydir";
pub(crate) const RESTORED_MANIFEST: &str = "appendonly.aof.manifest";
/// Marks such an AOF that the node has restored itself, and deletes after its import.
pub(crate) const AUTOMATIC_MARKER: &str = "automatic";

/// How a start uses existing pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PoolUse {
    /// There are none, or their data is replaced.
    None,
    /// They may lack data that the last process had, which its snapshots still have.
    Restored,
    /// They are those of the last process.
    Current,
}

/// The source of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ImportSource {
    Snapshot(PathBuf),
    /// The files of an AOF, and the path that identifies it.
    Aof(Vec<PathBuf>, PathBuf),
    /// The RDB of an interrupted rewind, which replaces only some keys.
    Rewind(PathBuf),
    /// The source of an interrupted import no longer exists.
    Missing(PathBuf),
}

impl ImportSource {
    /// Classifies a path, if it exists: a snapshot, an AOF manifest or a single AOF file.
    pub(super) fn at(path: PathBuf) -> Result<Option<Self>, ImportError> {
        match fs::symlink_metadata(&path) {
            Err(error) if is_absent(&error) => return Ok(None),
            Err(error) => return Err(ImportError::unreadable(&path, error)),
            Ok(_) => {}
        }
        Ok(Some(match path.extension().and_then(|extension| extension.to_str()) {
            Some("manifest") => Self::Aof(aof::manifest_files(&path)?, path),
            Some("aof") => Self::Aof(vec![path.clone()], path),
            Some("dfs") => return Err(ImportError::DragonflySnapshot { path }),
            _ => Self::Snapshot(path),
        }))
    }

    /// Chooses among the files in the node's directory.
    pub(super) fn choose(config: &Config) -> Result<Option<Self>, ImportError> {
        let [own, snapshot] = snapshot_paths(config).map(Self::at);
        let (own, snapshot) = (own?, snapshot?);
        let is_restored = restored_aof(config)?.is_some();
        let ignores_aof = config.appendonly == Some(false) && !is_restored;
        let aof = if ignores_aof { None } else { find_aof(config)? };
        let modified = |source: &Option<Self>| source.as_ref().map_or(Ok(None), Self::modified);
        // The files of a Redis stay in the directory long after their import.
        // With `snapshot-dir .`, the snapshot may be one of them, and Redis would load its AOF.
        let [own_path, redis_path] = snapshot_paths(config);
        let prefers_aof = own_path == redis_path
            && own.is_some()
            && aof.is_some()
            && try_is_foreign(&own_path)
                .map_err(|error| ImportError::unreadable(&own_path, error))?;
        let (aof, skipped) = match !prefers_aof && modified(&own)? >= modified(&aof)? {
            true => (None, aof),
            false => (aof, None),
        };
        let is_newest = aof.is_none() && modified(&own)? >= modified(&snapshot)?;
        if own.is_some() && may_share_dir(config) {
            return Ok(own);
        } else if is_newest {
            // A backup that was put back may have its old time.
            let known = KnownFiles::read(config);
            let is_placed = known.is_new(&redis_path)
                && FileFingerprint::of_data(&redis_path) != FileFingerprint::of_data(&own_path);
            // Without pools, a server does not record the files that it has only seen.
            let is_recorded = config.pool != PoolMode::None && !known.is_empty();
            let is_new = |aof: &Self| is_recorded && aof.files().iter().any(|it| known.is_new(it));
            let aof_path = skipped.filter(is_new).map(|aof| aof.path().to_owned());
            return match is_placed.then_some(redis_path).or(aof_path) {
                Some(placed) => Err(ImportError::AmbiguousSnapshot { placed, own: own_path }),
                None => Ok(own),
            };
        }
        match (aof, snapshot) {
            (Some(aof), _) if config.backup.restores_if_empty() && is_restored => Ok(Some(aof)),
            (Some(aof), Some(snapshot)) if config.appendonly.is_none() => {
                let [aof, snapshot] = [aof, snapshot].map(|source| source.path().to_owned());
                Err(ImportError::AmbiguousSource { aof, snapshot })
            }
            (aof, snapshot) => Ok(aof.or(snapshot)),
        }
    }

    pub(super) fn path(&self) -> &Path {
        match self {
            Self::Snapshot(path)
            | Self::Aof(_, path)
            | Self::Rewind(path)
            | Self::Missing(path) => path,
        }
    }

    pub(super) fn files(&self) -> &[PathBuf] {
        match self {
            Self::Snapshot(path) | Self::Rewind(path) => slice::from_ref(path),
            Self::Aof(files, _) => files,
            Self::Missing(_) => &[],
        }
    }

    fn modified(&self) -> Result<Option<SystemTime>, ImportError> {
        self.files().iter().try_fold(None, |latest, path| {
            let time = fs::metadata(path).and_then(|metadata| metadata.modified());
            Ok(latest.max(Some(time.map_err(|error| ImportError::unreadable(path, error))?)))
        })
    }

    fn fingerprints(&self) -> Vec<Option<FileFingerprint>> {
        let with_data = self.files().iter().filter(|file| !is_empty_file(file));
        with_data.map(|file| FileFingerprint::of(file).ok()).collect()
    }
}

/// The two names of the newest snapshot: in `snapshot-dir`, and where Redis has it.
pub(crate) fn snapshot_paths(config: &Config) -> [PathBuf; 2] {
    let dir = config.working_dir();
    [dir.join(&config.snapshot_dir).join(&config.dbfilename), dir.join(&config.dbfilename)]
}

/// The newest snapshot that lacks damaged keys. A start loads it only on request.
pub(crate) fn incomplete_snapshot_path(config: &Config) -> PathBuf {
    snapshot_paths(config)[0].with_extension("incomplete.rdb")
}

/// Whether other servers may use the same `dir`: this one does not lock it, and has its own
/// `snapshot-dir`.
pub(crate) fn may_share_dir(config: &Config) -> bool {
    config.pool == PoolMode::None && !["snapshots", "."].contains(&config.snapshot_dir.as_str())
}

/// Whether the node's directory has a file that a start without pools might load. The snapshot that
/// lost pools have left does not count, because a backup may have later writes.
pub(crate) fn has_loadable_files(config: &Config) -> Result<bool, ImportError> {
    // The AOF of another user's Redis, which this server was told to ignore.
    let is_ignored = |error: &ImportError| {
        config.appendonly == Some(false)
            && matches!(error, ImportError::Unreadable { path, error }
                if file_ops::is_read_only(error) && !snapshot_paths(config).contains(path))
    };
    let [own, alias] = snapshot_paths(config);
    let is_left_over = |source: &ImportSource| {
        let left_over = FileFingerprint::of(&own).ok();
        config.pool != PoolMode::None
            && own != alias
            && left_over.is_some()
            && source.fingerprints() == [left_over]
    };
    let mut sources = all_sources(config).filter(|source| match source {
        Ok(source) => !is_left_over(source),
        Err(error) => !is_ignored(error),
    });
    let first =
        sources.find(|source| source.as_ref().err().is_none_or(ImportError::may_be_transient));
    Ok(first.transpose()?.is_some())
}

/// Those files, as far as they can be found.
pub(crate) fn loadable_files(config: &Config) -> Vec<PathBuf> {
    all_sources(config).flatten().flat_map(|source| source.files().to_vec()).collect()
}

/// The files of the AOF that a start without pools would consider, and the path that identifies it.
pub(crate) fn loadable_aof(config: &Config) -> Option<(Vec<PathBuf>, PathBuf)> {
    let is_restored = restored_aof(config).is_ok_and(|aof| aof.is_some());
    let aof = find_aof(config).ok()?.filter(|_| config.appendonly != Some(false) || is_restored)?;
    Some((aof.files().to_vec(), aof.path().to_owned()))
}

/// Whether the directory still has files of a Redis that the node has imported. That Redis may
/// return to it.
pub(crate) fn has_imported_files(config: &Config) -> bool {
    let ([_, snapshot], known) = (snapshot_paths(config), KnownFiles::read(config));
    let mut files = redis_aof(config).into_iter().flat_map(|aof| aof.0).chain([snapshot]);
    let mut entries = fs::read_dir(config.working_dir()).into_iter().flatten().flatten();
    files.any(|file| known.contains(&file) && is_foreign(&file))
        || entries.any(|entry| entry.file_name().to_string_lossy().contains("Z-imported-"))
}

/// A warning for each file whose data the node will lack. It starts from its pools, or else from
/// `loaded`, or else empty.
pub(super) fn unloaded_warnings(
    config: &Config,
    pools: PoolUse,
    loaded: Option<&ImportSource>,
) -> Vec<String> {
    let known = KnownFiles::read(config);
    let is_covered = |source: &ImportSource| {
        pools == PoolUse::Current && known.covers(source.files())
            || loaded.is_some_and(|loaded| loaded.fingerprints() == source.fingerprints())
    };
    let dir = config.working_dir();
    let named = Some(&config.import.snapshot).filter(|name| !name.is_empty());
    let mut paths: Vec<PathBuf> = named
        .map(|name| dir.join(name))
        .filter(|path| loaded.is_none_or(|it| it.path() != path))
        .into_iter()
        .collect();
    let is_dfs = |path: &PathBuf| path.extension().is_some_and(|end| end == "dfs");
    let dfs = list_files(dir).unwrap_or_default().into_iter().filter(is_dfs).max();
    let mut warnings =
        Vec::from_iter(dfs.map(|path| ImportError::DragonflySnapshot { path }.to_string()));
    for source in all_sources(config) {
        match source {
            Ok(source) if is_covered(&source) => {}
            Ok(source) => paths.push(source.path().to_owned()),
            Err(error) => warnings.push(format!("{error}. It is not loaded")),
        }
    }
    let reason = match loaded {
        _ if pools != PoolUse::None => "the data comes from the pools".to_owned(),
        Some(loaded) => format!("the data comes from '{}'", loaded.path().display()),
        None => {
            // Such as a backup that was put back under its dated name.
            let dirs = [dir.to_owned(), dir.join(&config.snapshot_dir)];
            let files = dirs.iter().flat_map(|dir| list_files(dir).unwrap_or_default());
            paths.extend(files.filter(|path| path.extension().is_some_and(|end| end == "rdb")));
            "the server starts empty".to_owned()
        }
    };
    paths.compact_sort();
    paths.dedup();
    for path in paths.iter().map(|path| path.display()) {
        let mut warning = format!("'{path}' is not loaded: {reason}");
        if pools != PoolUse::None {
            warning += &format!(
                ". To restore this file, run: eagle-node --dir EMPTY-FOLDER --load-snapshot '{path}'"
            );
        }
        warnings.push(warning);
    }
    warnings
}

fn all_sources(config: &Config) -> impl Iterator<Item = Result<ImportSource, ImportError>> {
    let snapshots = snapshot_paths(config).map(ImportSource::at);
    snapshots.into_iter().chain([find_aof(config)]).filter_map(Result::transpose)
}

/// The manifest of a restored backup, if the node's directory has one.
pub(crate) fn restored_aof(config: &Config) -> Result<Option<PathBuf>, ImportError> {
    let dir = config.working_dir().join(RESTORED_DIR);
    let path = dir.join(data_set::FILE_NAME);
    match file_ops::exists(&path) {
        // The folder of another user's Redis, which this server was told to ignore.
        Err(error) if file_ops::is_read_only(&error) && ignores_restored_dir(config) => Ok(None),
        Err(error) => Err(ImportError::unreadable(&path, error)),
        Ok(is_restored) => Ok(is_restored.then(|| dir.join(RESTORED_MANIFEST))),
    }
}

fn ignores_restored_dir(config: &Config) -> bool {
    config.appendonly == Some(false)
        || !config.import.snapshot.is_empty()
        || config.import.aof_dir != RESTORED_DIR
}

/// The files of the AOF that a Redis has left in the node's directory, and its manifest or its only
/// file.
pub(crate) fn redis_aof(config: &Config) -> Option<(Vec<PathBuf>, PathBuf)> {
    let find = || if restored_aof(config)?.is_some() { Ok(None) } else { find_aof(config) };
    // The start has warned of an error that persists.
    let aof = find().or_else(|_| find()).ok()??;
    Some((aof.files().to_vec(), aof.path().to_owned()))
}

fn find_aof(config: &Config) -> Result<Option<ImportSource>, ImportError> {
    if let Some(path) = restored_aof(config)? {
        return ImportSource::at(path.clone())?
            .ok_or(ImportError::MissingManifest { path })
            .map(Some);
    }
    let (dir, name) = (config.working_dir(), &config.import.aof_name);
    let aof_dir = dir.join(&config.import.aof_dir);
    let manifest = aof_dir.join(format!("{name}.manifest"));
    for path in [manifest.clone(), dir.join(name)] {
        if let Some(source) = ImportSource::at(path)? {
            return Ok(Some(source));
        }
    }
    // Redis writes temporary files there before it has a manifest.
    let is_temporary = |path: &PathBuf| {
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"temp-"))
    };
    match list_files(&aof_dir) {
        Ok(files) if files.iter().all(is_temporary) => Ok(None),
        Ok(_) => Err(ImportError::MissingManifest { path: manifest }),
        Err(error)
            if is_absent(&error)
                && file_ops::optional(fs::symlink_metadata(&aof_dir))
                    .is_ok_and(|found| found.is_none_or(|it| !it.is_symlink())) =>
        {
            Ok(None)
        }
        Err(error) => Err(ImportError::unreadable(&aof_dir, error)),
    }
}

fn list_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path()));
    // An entry that cannot be examined may be a file.
    let is_dir = |path: &PathBuf| matches!(file_ops::is_dir(path), Ok(true));
    paths.filter(|path| !path.as_ref().is_ok_and(is_dir)).collect()
}

pub(super) fn exists(path: &Path) -> Result<bool, ImportError> {
    file_ops::exists(path).map_err(|error| ImportError::unreadable(path, error))
}

/// What a server that may share its `dir` appends to the names of its own files there.
pub(crate) fn own_file_suffix(config: &Config) -> String {
    if may_share_dir(config) {
        format!("-{:08x}", crc32fast::hash(config.snapshot_dir.as_bytes()))
    } else {
        String::new()
    }
}
