//! Import at startup: a node without data loads the RDB or AOF files that Redis or Valkey left in
//! its directory, or the configured snapshot.
//!
//! ```text
//!   plan ─▶ eagle.importing ─▶ pools ─▶ FLUSHALL, if this is a retry ─▶ load ─▶ sync ─▶ marker removed
//! ```
//!
//! While the marker `DIR/eagle.importing` exists, the pools are incomplete, and the next start
//! repeats the import. The marker contains the source of the import.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::{Path, PathBuf},
    time::SystemTime,
};

use super::{
    aof,
    rdb::{self, LoadOptions, Loaded},
};
use crate::{
    client::{Doors, sharded_loader::Feed},
    config::Config,
    shared::Shared,
};

const MARK: &str = "eagle.importing";

/// The source of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    Snapshot(PathBuf),
    /// The files of an AOF, and the path that identifies it.
    Log(Vec<PathBuf>, PathBuf),
    /// The source of an interrupted import no longer exists.
    Gone(PathBuf),
}

/// A pending import.
#[derive(Debug)]
pub(crate) struct Plan {
    source: Source,
    /// The pools hold part of an earlier attempt.
    goes_again: bool,
    /// The node has pools, so a crash may leave partial data.
    keeps: bool,
    bytes: u64,
}

/// The contents of the marker in a directory, if it exists.
pub(super) fn mark_in(dir: &Path) -> Option<String> {
    fs::read_to_string(dir.join(MARK)).ok()
}

/// Durably marks the pools as incomplete until [`unmark`].
pub(crate) fn mark(dir: &Path, text: &str) -> Result<(), String> {
    let path = dir.join(MARK);
    let written = File::create(&path).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()
    });
    written
        .and_then(|()| sync(dir))
        .map_err(|error| format!("'{}' cannot be written: {error}", path.display()))
}

/// Removes the marker, once the pools durably hold all data.
pub(crate) fn unmark(dir: &Path) -> Result<(), String> {
    let removed = match fs::remove_file(dir.join(MARK)) {
        // An earlier attempt may have removed it without syncing the directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    };
    let failed = |error| format!("'{}' cannot be removed: {error}", dir.join(MARK).display());
    removed.and_then(|()| sync(dir)).map_err(failed)
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// The current Unix time in milliseconds.
pub(crate) fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

impl Source {
    /// Classifies a path: a snapshot, an AOF manifest or a single AOF file.
    fn at(path: PathBuf) -> Result<Self, String> {
        if !path.exists() {
            return Ok(Self::Gone(path));
        }
        if path.extension().is_some_and(|extension| extension == "manifest") {
            return Ok(Self::Log(aof::files_of(&path)?, path));
        }
        let is_log = path.extension().is_some_and(|extension| extension == "aof");
        Ok(if is_log { Self::Log(vec![path.clone()], path) } else { Self::Snapshot(path) })
    }

    fn path(&self) -> &Path {
        match self {
            Self::Snapshot(path) | Self::Log(_, path) | Self::Gone(path) => path,
        }
    }

    fn bytes(&self) -> u64 {
        let len = |path: &PathBuf| fs::metadata(path).map_or(0, |found| found.len());
        match self {
            Self::Snapshot(path) => len(path),
            Self::Log(files, _) => files.iter().map(len).sum(),
            Self::Gone(_) => 0,
        }
    }
}

impl Plan {
    /// Determines what to import. `has_data` means that pools exist already.
    ///
    /// # Errors
    /// The source is missing or ambiguous. The message explains what to do.
    pub(crate) fn find(
        config: &Config,
        has_data: bool,
        keeps: bool,
    ) -> Result<Option<Self>, String> {
        let dir = Path::new(&config.dir);
        let plan = |source: Source, goes_again| {
            let bytes = source.bytes();
            Some(Self { source, goes_again, keeps, bytes })
        };
        if keeps && let Some(text) = mark_in(dir) {
            let is_copy = text.starts_with(super::MARK);
            let path = PathBuf::from(text);
            return Ok(plan(if is_copy { Source::Gone(path) } else { Source::at(path)? }, true));
        }
        let wanted = &config.import.snapshot;
        if has_data || !config.replica.of.is_empty() {
            if !wanted.is_empty() {
                tracing::info!(
                    "'{wanted}' is not loaded: the directory has data already, or another server uses \
                     it"
                );
            }
            return Ok(None);
        }
        let absolute =
            |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
        if !wanted.is_empty() {
            let path = absolute(Path::new(wanted));
            return match Source::at(path)? {
                Source::Gone(path) => {
                    Err(format!("'{}' is not there: 'load-snapshot' names it", path.display()))
                }
                source => Ok(plan(source, false)),
            };
        }
        // Without pools, the last snapshot is all that the server has. Like Redis, it loads that if
        // automatic saving is on.
        let own = Path::new(&config.snapshot_dir).join(&config.dbfilename);
        let saves = !config.save.is_empty() || config.snapshot_interval_s > 0;
        if !keeps && saves && own.is_file() {
            return Ok(plan(Source::Snapshot(absolute(&own)), false));
        }
        let (name, folder) = (&config.import.log_name, &config.import.log_folder);
        let logs = [dir.join(folder).join(format!("{name}.manifest")), dir.join(name)];
        let log = logs.into_iter().find(|path| path.is_file());
        let snapshot = Some(dir.join(&config.dbfilename)).filter(|path| path.is_file());
        let chosen = match (log, snapshot, config.appendonly) {
            (Some(log), Some(snapshot), None) => {
                return Err(format!(
                    "A Redis has left a log ('{}') and a snapshot ('{}') here, and EagleDB begins \
                     with one of them: start it once with '--appendonly yes' if that Redis had \
                     'appendonly yes', else with '--load-snapshot {}'.",
                    log.display(),
                    snapshot.display(),
                    snapshot.display()
                ));
            }
            (Some(log), _, None | Some(true)) => Some(log),
            (_, snapshot, _) => snapshot,
        };
        let source = chosen.map(|path| Source::at(absolute(&path))).transpose()?;
        Ok(source.and_then(|source| plan(source, false)))
    }

    /// Durably records the start of the import. Call this before the pools are created.
    ///
    /// # Errors
    /// The directory is not writable.
    pub(crate) fn begin(
        &self,
        config: &Config,
        shared: &crate::shared::loading::Loading,
    ) -> Result<(), String> {
        shared.begin_feed(self.bytes, unix_ms());
        if self.keeps && !self.goes_again {
            mark(Path::new(&config.dir), &self.source.path().display().to_string())?;
        }
        Ok(())
    }

    /// Runs the import, and returns once the data is as durable as it can be.
    ///
    /// # Errors
    /// The message has the problem, its location and what to do.
    pub(crate) fn run(&self, doors: &Doors, shared: &Shared) -> Result<(), String> {
        let config = shared.config().1;
        while !shared.loading.has_pools() {
            if doors.are_shut() {
                return Err("the node ends".to_owned());
            }
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        let begun_ms = unix_ms();
        let mut feed = Feed::open(doors, config.import.skips_unknown)?;
        if self.goes_again {
            tracing::warn!("An import was interrupted. It begins again");
            feed.clear()?;
        }
        let path = self.source.path().display();
        let terms = LoadOptions {
            skips_unknown: config.import.skips_unknown,
            is_trusted: !config.rdbchecksum,
            expires_before: begun_ms,
            loading: &shared.loading,
            before: 0,
        };
        let loaded = match &self.source {
            Source::Gone(_) => {
                tracing::warn!(
                    "'{path}' was being imported and is gone. The server starts without data"
                );
                Loaded::default()
            }
            Source::Snapshot(path) => {
                let file = File::open(path)
                    .map_err(|error| format!("'{}' cannot be read: {error}", path.display()))?;
                rdb::load(&file, path, &mut feed, terms)?
            }
            Source::Log(files, _) => {
                let (commands, loaded) =
                    aof::load(files, &mut feed, terms, config.import.takes_truncated)?;
                tracing::info!("Loaded {commands} commands of the log '{path}'");
                loaded
            }
        };
        if self.keeps {
            feed.keep()?;
            unmark(Path::new(&config.dir))?;
        }
        let mut unknown = loaded.unknown;
        feed.skipped()
            .into_iter()
            .for_each(|(name, count)| *unknown.entry(name).or_insert(0) += count);
        for (name, count) in &unknown {
            tracing::warn!("Left out (skip-unknown): {count} of {name}");
        }
        let (keys, expired) = (loaded.keys, loaded.expired);
        tracing::info!(
            "Imported '{path}': {keys} keys in its snapshot; {expired} had expired and are left out"
        );
        shared.loading.end_feed(keys, unix_ms());
        Ok(())
    }
}
