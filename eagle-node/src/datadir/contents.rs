//! Decides what a start does with the contents of a node's directory: open its pools (the shards'
//! log files), import a file, or refuse. The start and `eagle-node check` both call [`inspect`],
//! which changes nothing, so they agree.
//!
//! Invariants:
//! - A start that may serve other data than the operator has meant fails, and says what to do.
//! - Each other file with data that is not loaded yields a warning.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use eagle_pmem::{PoolFile, Superblock};

use super::{
    found_folder::FoundFolder,
    functions, index_definitions,
    pools::{self, on_file, pool_error, pool_file_name},
    run_record::{self, RunRecord},
    set_version::find_bad_copy,
    snapshot::{dated_snapshots, is_preserved, preserve},
};
use crate::{
    cluster::driver::has_in_sync_peer,
    config::{Config, PoolMode},
    core::jobs::FlushKind,
    file_ops,
    import::{
        error::ImportError,
        files::{ImportPlan, TARGET_FILE},
        known_files::{FileFingerprint, KnownFiles},
        source::{
            AUTOMATIC_MARKER, PoolUse, RESTORED_DIR, RESTORED_MANIFEST, loadable_aof,
            own_file_suffix, restored_aof, snapshot_paths,
        },
    },
    last_run::{PoolOrigin, RunEnd, SnapshotOrigin},
    os::start_error::StartError,
    release::{self, FeatureVersion},
    shared::{
        SharedState,
        replication::data_set::{self, DataSetRecord, DataSetState},
    },
};

/// What a start loads, besides the pools.
#[derive(Debug)]
pub(crate) struct StartupPlan {
    pub(crate) import: Option<ImportPlan>,
    pub(crate) pools: PoolUse,
    /// A crash has interrupted a flush that drops index definitions, and no import follows.
    pub(crate) unfinished_flush: Option<FlushKind>,
    /// That of the directory's data. `None` for a new deployment.
    pub(crate) feature_version: Option<FeatureVersion>,
    /// One sentence for each problem that does not prevent the start.
    pub(crate) warnings: Vec<String>,
}

/// The same as [`inspect`], for directories that this process has not locked.
pub(crate) fn preview(config: &Config) -> Result<StartupPlan, StartError> {
    inspect(config, &FoundFolder::read(config, &pools::find(config)?)?)
}

/// Examines the directories of a configuration, which has the node's role at startup.
///
/// # Errors
/// A server must not start there.
pub(crate) fn inspect(config: &Config, found: &FoundFolder) -> Result<StartupPlan, StartError> {
    let (dir, has_persistence) = (config.data_dir(), config.pool != PoolMode::None);
    let stored_version = on_file(&dir.join(release::state::FILE_NAME), release::state::read_file)?;
    if !has_persistence && found.last_run.pools != PoolOrigin::New {
        return Err(StartError::Pools(format!(
            "'{}' belongs to a server with pools, whose data 'pool none' would not load: choose \
             another 'dir', or run SHUTDOWN SAVE on that server and {MOVE_POOLS}.",
            dir.display()
        )));
    }
    let (files, mut warnings) = (open_complete_set(&pools::find(config)?)?, Vec::new());
    if let Some(problem) = find_bad_copy(&files, found.recorded.pools.map_or(0, |it| it.1)) {
        if !config.accept_damage {
            return Err(StartError::Pools(format!(
                "{problem}: restore all pools from one backup, or use them as they are with \
                 'accept-damage yes'."
            )));
        }
        warnings.push(problem);
    }
    if found.last_run.pools == PoolOrigin::Replaced {
        warnings.push("The pools are an older copy, and lack the writes since then".into());
    }
    if has_persistence {
        functions::read(dir)?;
        index_definitions::read(dir)?;
    }
    let (has_data, import) = (!files.is_empty(), choose_import(config, found)?);
    let imports_file = import.as_ref().is_some_and(|plan| !plan.is_sync());
    if let Some(first) = found.first_pool.filter(|_| imports_file)
        && on_file(&dir.join(TARGET_FILE), RunRecord::read)?
            .is_some_and(|it| it.contradicts(&first))
    {
        return Err(StartError::Pools(format!(
            "The pools in '{}' are not those of its unfinished import: remove 'eagle.importing' to \
             use them.",
            dir.display()
        )));
    }
    let is_emptied = import.as_ref().is_some_and(|plan| plan.path().is_none());
    let pools = match found.last_run.pools {
        _ if !has_data || imports_file || is_emptied => PoolUse::None,
        _ if config.accept_damage => PoolUse::Restored,
        origin if origin.contradicts_record() => PoolUse::Restored,
        _ => PoolUse::Current,
    };
    warnings.extend(ImportPlan::warnings(import.as_ref(), config, pools));
    // Without pools, the data of an earlier run is in its snapshot.
    let is_existing = has_data || !has_persistence && imports_file;
    let feature_version = stored_version.or(is_existing.then_some(FeatureVersion::FIRST));
    let run_id = found.facts.as_ref().map(|facts| facts.id);
    let unfinished_flush = match has_data && import.is_none() {
        true => index_definitions::unfinished_flush(dir, run_id)?,
        false => None,
    };
    Ok(StartupPlan { import, pools, unfinished_flush, feature_version, warnings })
}

/// The files that the operator has named or put into the directory since the last start, in the
/// order of their precedence.
fn placed_files(config: &Config, found: &FoundFolder) -> Vec<PathBuf> {
    let name = &config.import.snapshot;
    let named = config.data_dir().join(name);
    // The directive may stay in a configuration. Earlier releases have not recorded it.
    let is_other = |(last_name, last_file): &(String, _)| {
        last_name != name || *last_file != FileFingerprint::of_data(&named) && found.is_new(&named)
    };
    let is_named =
        !name.is_empty() && found.facts.iter().any(|facts| is_other(&facts.load_snapshot));
    let aof = loadable_aof(config).filter(|(files, _)| files.iter().any(|file| found.is_new(file)));
    let [_, snapshot] = snapshot_paths(config);
    let snapshot = (found.last_run.snapshot != SnapshotOrigin::Known).then_some(snapshot);
    let mut files = Vec::from_iter(is_named.then_some(named));
    files.extend(aof.map(|(_, path)| path).into_iter().chain(snapshot));
    files.dedup();
    files
}

/// The step that ends the use of pools.
const MOVE_POOLS: &str = "move 'eagle.pools' and the files 'shard-*' away, also from 'pool-dirs'";

/// Says how to go on without the pools. `plan` is that of a folder without their record.
fn missing_pools_error(
    dir: &Path,
    plan: &Result<Option<ImportPlan>, ImportError>,
    placed: Option<&PathBuf>,
    rescue: Option<&PathBuf>,
) -> StartError {
    let (outcome, option) = match (placed, plan.as_ref().map(|plan| plan.as_ref()?.path())) {
        (Some(path), _) => {
            (format!("load '{}'", path.display()), format!("--load-snapshot {}", path.display()))
        }
        (None, Ok(Some(path))) => (format!("load '{}'", path.display()), String::new()),
        (None, Ok(None)) => ("start empty".into(), String::new()),
        (None, Err(_)) => ("choose a file".into(), String::new()),
    };
    let saved = rescue.zip(placed).filter(|(rescue, it)| rescue != it).map(|(rescue, placed)| {
        let (rescue, placed) = (rescue.display(), placed.display());
        format!(
            " To load their data from '{rescue}', move '{placed}' away, and remove any \
             'load-snapshot'."
        )
    });
    StartError::Pools(format!(
        "The pools of the last start are missing: check 'pool-dirs' and their mounts.{} To \
         {outcome} instead, remove '{}'{}.",
        saved.unwrap_or_default(),
        dir.join(run_record::FILE_NAME).display(),
        if option.is_empty() { option } else { format!(", and start with '{option}'") }
    ))
}

/// Whether another member was in sync. Its data then replaces whatever this node loads.
fn has_peer(config: &Config) -> bool {
    config.cluster.has_control_plane()
        && has_in_sync_peer(&config.data_dir().join(&config.cluster.file))
}

/// Refuses to abandon an unfinished import whose file may be on an unmounted volume. Only the
/// operator removes a file from the data folder.
fn check_retry(
    config: &Config,
    plan: Option<ImportPlan>,
) -> Result<Option<ImportPlan>, StartError> {
    let is_meant = config.accept_damage
        || !config.import.snapshot.is_empty()
        || !config.replica.primary.is_empty();
    let own = [RESTORED_DIR, &config.import.aof_dir].map(|name| config.data_dir().join(name));
    // While a directory remains, it may be a mount point or a link to one.
    let is_removed = |dir: &Path| own.iter().any(|it| it == dir) && dir.symlink_metadata().is_err();
    let is_own =
        |path: &Path| path.parent().is_some_and(|dir| dir == config.data_dir() || is_removed(dir));
    match plan.as_ref().and_then(ImportPlan::abandoned_file) {
        Some(path) if !(is_meant || is_own(path) || has_peer(config)) => {
            Err(StartError::Pools(format!(
                "'{}' was being imported and is gone: put it back, name another file with \
                 'load-snapshot', or start without it by 'accept-damage yes'.",
                path.display()
            )))
        }
        _ => Ok(plan),
    }
}

/// Chooses what to import, unless it is unclear which data the operator means.
fn choose_import(config: &Config, found: &FoundFolder) -> Result<Option<ImportPlan>, StartError> {
    let (last_run, dir) = (found.last_run, config.data_dir());
    let failed = |error: ImportError| StartError::Import(error.to_string());
    let import = |path: &Path| ImportPlan::for_placed_file(path.into()).map(Some).map_err(failed);
    let plan = ImportPlan::find(config, found.first_pool.is_some(), config.pool != PoolMode::None);
    let is_retry = matches!(&plan, Ok(Some(plan)) if plan.is_retry());
    if is_retry || last_run.pools == PoolOrigin::New || !config.replica.primary.is_empty() {
        return plan.map_err(failed).and_then(|plan| check_retry(config, plan));
    }
    let mut placed = placed_files(config, found);
    if last_run.pools == PoolOrigin::Missing {
        // Any file may be older than the pools. So they are only replaced by the snapshot that the
        // last run has named, unless the operator has offered another, or by a newer source.
        let (rescue, restored) = (on_file(dir, run_record::find_rescue)?, dir.join(RESTORED_DIR));
        // One that may have a part of a transaction is only offered.
        placed.extend(rescue.clone().filter(|path| is_preserved(path)));
        let is_restored = placed.contains(&restored.join(RESTORED_MANIFEST))
            && on_file(&restored.join(AUTOMATIC_MARKER), file_ops::exists)?;
        return match rescue.as_ref().filter(|_| placed.is_empty()) {
            Some(rescue) => import(rescue),
            None if is_restored || has_peer(config) => plan.map_err(failed),
            None => Err(missing_pools_error(dir, &plan, placed.first(), rescue.as_ref())),
        };
    }
    if last_run.pools.contradicts_record() && !config.accept_damage && !has_peer(config) {
        let is_older = last_run.pools == PoolOrigin::Replaced;
        return Err(StartError::Pools(format!(
            "The pools are {} those of the last start, which may be hidden by a mount: put those \
             back, or use these with 'accept-damage yes'.",
            if is_older { "an older copy of" } else { "not" }
        )));
    }
    let is_snapshot = placed == snapshot_paths(config)[1..];
    let may_fill_pools = found.has_empty_pools()
        && last_run.end == RunEnd::Stopped
        && !config.cluster.has_control_plane();
    // Redis would load its AOF, for which the pools stand.
    let ignores_snapshot = config.appendonly == Some(true) && config.import.snapshot.is_empty();
    match placed.first() {
        Some(path)
            if is_snapshot && last_run.snapshot == SnapshotOrigin::Placed && may_fill_pools =>
        {
            import(path)
        }
        Some(path) if !(config.launch.is_restart || is_snapshot && ignores_snapshot) => {
            Err(StartError::Pools(format!(
                "'{0}' was put here or named since the last start, but the pools have data of \
                 their own. To keep that, move the file away, and remove any 'load-snapshot'. To \
                 load the file instead, {MOVE_POOLS}, and start with '--load-snapshot {0}'.",
                path.display()
            )))
        }
        _ => plan.map_err(failed),
    }
}

/// The file that names the node's data set.
pub(crate) fn data_set_path(config: &Config) -> PathBuf {
    config.data_dir().join(data_set::FILE_NAME.to_owned() + &own_file_suffix(config))
}

/// The data set of what a start loads. Call this before pools are created.
pub(crate) fn open_data_set(
    config: &Config,
    plan: &StartupPlan,
) -> Result<DataSetState, StartError> {
    let (path, imported) = (data_set_path(config), plan.import.as_ref().and_then(ImportPlan::path));
    let is_stored = config.pool != PoolMode::None || !config.backup.url.is_empty();
    let read = |path: &Path| match on_file(path, DataSetRecord::read) {
        // This server keeps no such file. It may be that of another user.
        Err(_) if !is_stored => Ok(None),
        record => record,
    };
    let read_beside = |file: &Path| read(&file.with_file_name(data_set::FILE_NAME));
    let modified = |path: &Path| on_file(path, |path| fs::metadata(path)?.modified());
    let restored = || restored_aof(config).map_err(|error| StartError::Import(error.to_string()));
    let own = read(&path)?;
    let mut record = match imported {
        Some(file) if restored()?.as_deref() == Some(file) => {
            // An earlier start has loaded it, and has continued the backup since.
            let is_outdated = own.as_ref().is_some_and(|own| own.last_claim.is_some())
                && modified(&path)? > modified(file)?;
            read_beside(file)?.filter(|_| !is_outdated)
        }
        None if plan.pools == PoolUse::None => None,
        _ if own.is_some() => own.clone(),
        // In 0.1.0 the file has no suffix, and the node of a cluster has none at all.
        _ => read_beside(&path)?
            .filter(|shared| shared.last_claim.is_none())
            .or_else(|| config.cluster.is_enabled.then(DataSetRecord::default)),
    };
    // The backup may have later writes than a snapshot, which must not supersede them.
    if let Some((file, checksum)) = imported.zip(record.as_ref().and_then(|it| it.final_snapshot))
        && !plan.import.as_ref().is_some_and(ImportPlan::is_sync)
        && on_file(file, |file| file_ops::optional(FileFingerprint::of(file)))?
            .is_none_or(|file| file.tail_checksum != checksum)
    {
        record = None;
    }
    let file = is_stored.then(|| (path, own.unwrap_or_default()));
    Ok(DataSetState::new(file, record.unwrap_or_else(DataSetRecord::random)))
}

/// Lets a server without pools keep its data set, when it stops with all writes in its snapshot.
pub(crate) fn record_final_snapshot(shared: &SharedState) {
    let config = shared.config().1;
    if config.pool != PoolMode::None {
        return;
    }
    let recorded = FileFingerprint::of(&snapshot_paths(&config)[0]).and_then(|file| {
        shared.data_set.update(|record| record.final_snapshot = Some(file.tail_checksum))
    });
    if let Err(error) = recorded {
        tracing::warn!("The next start cannot continue the backup: {error}");
    }
}

/// Protects what is left of other data before a start changes the directory. Without a
/// `first_pool`, it is about to create pools with `new_seed`.
pub(crate) fn protect_unloaded(
    config: &Config,
    plan: &StartupPlan,
    first_pool: Option<Superblock>,
    new_seed: u64,
) -> io::Result<()> {
    let dir = config.data_dir();
    if config.pool != PoolMode::None && plan.pools != PoolUse::Current {
        match plan.import.as_ref().filter(|import| !import.is_sync()) {
            // This precedes the import's marker, so that a retry never empties other pools.
            Some(_) => {
                let pools = first_pool.map_or((new_seed, 0), |it| (it.hash_seed, it.set_version));
                RunRecord { pools: Some(pools), facts: None }.write(&dir.join(TARGET_FILE));
            }
            None => file_ops::unlink(&dir.join(TARGET_FILE))?,
        }
        // The snapshots of earlier pools may be all that is left of their data.
        KnownFiles::read(config).disown()?;
    }
    let files = match plan.import {
        Some(_) if config.pool != PoolMode::None && first_pool.is_none() => {
            definition_files(dir).to_vec()
        }
        None if plan.pools == PoolUse::None && config.replica.primary.is_empty() => {
            dated_snapshots(config)?
        }
        _ => Vec::new(),
    };
    files.iter().try_for_each(|file| if file_ops::is_file(file)? { preserve(file) } else { Ok(()) })
}

/// Removes the functions and index definitions of missing pools, because an import into new pools
/// yields only what its file has. [`protect_unloaded`] has kept them under other names.
pub(crate) fn remove_old_definitions(dir: &Path) -> io::Result<()> {
    for file in definition_files(dir) {
        if file_ops::is_file(&file)? {
            file_ops::unlink(&file)?;
            file_ops::sync_dir(dir)?;
        }
    }
    Ok(())
}

fn definition_files(dir: &Path) -> [PathBuf; 2] {
    [functions::FILE_NAME, index_definitions::FILE_NAME].map(|name| dir.join(name))
}

/// Opens pools read-only, if they were created together and each shard has one.
pub(super) fn open_complete_set(pools: &[(u16, PathBuf)]) -> Result<Vec<PoolFile>, StartError> {
    let mut files: Vec<PoolFile> = Vec::new();
    for (shard, path) in pools {
        let file = PoolFile::open_read_only(path).map_err(|error| pool_error(path, &error))?;
        let found = file.superblock();
        let both = [found, files.first().map_or(found, PoolFile::superblock)];
        let fields = [
            ("shard", [found.shard, *shard].map(|shard| shard.to_string())),
            ("a node with shards", both.map(|pool| pool.shards.to_string())),
            ("seed", both.map(|pool| format!("{:#x}", pool.hash_seed))),
            // Resharding keeps the seed, and numbers the new pools from a new base.
            ("set", both.map(|it| format!("{:#x}", it.pool_id.wrapping_sub(it.shard.into())))),
        ];
        if let Some((what, [found, wanted])) = fields.iter().find(|(_, both)| both[0] != both[1]) {
            return Err(StartError::Pools(format!(
                "'{}' is of {what} {found} and not {wanted}: it does not belong to the other pools \
                 of this folder.",
                path.display()
            )));
        }
        files.push(file);
    }
    let shards = files.first().map_or(0, |file| file.superblock().shards);
    match (0..shards).find(|shard| pools.iter().all(|(number, _)| number != shard)) {
        Some(shard) => Err(StartError::Pools(format!(
            "'{}' is missing, of the pools of {shards} shards: put it back, name its folder in \
             'pool-dirs', or move the others away.",
            files[0].path().with_file_name(pool_file_name(shard)).display()
        ))),
        None => Ok(files),
    }
}
