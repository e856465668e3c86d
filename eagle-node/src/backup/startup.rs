//! `restore-if-empty`: a node without data restores the backup before it starts.
//!
//! | node | restores, once all nodes of `cluster-join` have responded |
//! | --- | --- |
//! | a standalone primary | always |
//! | in a failover group | if none of them has data, and it is the first that may hold data |
//! | the Nth of them in a cluster | the Nth group, if none of them knows an owner of its slots |
//!
//! The seeds may lose their data later. So a node that would found an empty failover group, and has
//! not asked the store, restarts to come here again (`cluster::formation`).
//!
//! Only a successful listing shows that the store is empty. After any other, the node waits.
//!
//! With `auto`, a node that would begin an empty deployment beside a backup refuses to start.

use std::{
    cell::Cell,
    fs, thread,
    time::{Duration, Instant},
};

use super::{
    BackupService,
    catalog::{BackupCatalog, RestoreTarget},
    cluster::plan_warnings,
    error::BackupError,
    name::format_time,
    reader::{BackupReader, ReadProgress},
    restore::{GroupRestore, STAGING_PREFIX, plan_deployment, restore},
    store::{BackupStore, RETRY_DELAY_MAX, RETRY_DELAY_MIN, StoreUrl},
};
use crate::{
    cluster::driver::seed_survey::{SeedState, SeedSurvey},
    config::Config,
    datadir::{
        pools::{self, on_file},
        run_record,
    },
    file_ops,
    import::{
        error::ImportError,
        files::has_import_marker,
        source::{AUTOMATIC_MARKER, RESTORED_DIR, has_loadable_files, restored_aof},
    },
    os::start_error::StartError,
};

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Returns when the node may start, and whether it has asked the store. The files of a node that
/// `is_founder` are known to have no data.
pub(crate) fn restore_if_empty(config: &Config, is_founder: bool) -> Result<bool, StartError> {
    let (dir, cluster) = (config.data_dir(), &config.cluster);
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(STAGING_PREFIX) {
            // It only takes space.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    let unreadable = |error: ImportError| StartError::Import(error.to_string());
    let has_data = !pools::find(config)?.is_empty()
        || has_import_marker(dir).map_err(unreadable)?
        // It has the writes that the backup may lack.
        || on_file(dir, run_record::find_rescue)?.is_some()
        || has_loadable_files(config).map_err(unreadable)?
        || cluster.has_control_plane() && on_file(&dir.join(&cluster.file), file_ops::exists)?;
    if has_data && !is_founder || cluster.is_witness || !config.replica.primary.is_empty() {
        return Ok(false);
    }
    let has_seeds = cluster.has_control_plane() && !cluster.seed_nodes.is_empty();
    if !config.backup.restores_if_empty() {
        // Without seeds, the node of a cluster has no slots until an operator gives it some.
        let may_serve = config.import.snapshot.is_empty() && (has_seeds || !cluster.is_enabled)
            // The start reports missing pools.
            && !on_file(&dir.join(run_record::FILE_NAME), file_ops::exists)?;
        return if may_serve { check_store_is_empty(config, has_seeds) } else { Ok(false) };
    }
    if restored_aof(config).map_err(unreadable)?.is_some() {
        // An operator has restored a time at which there were no keys.
        return Ok(true);
    }
    let survey = has_seeds.then(|| SeedSurvey::start(config)).transpose()?;
    let (sources, mut delay) = (BackupService::restore_sources(config)?, RETRY_DELAY_MIN);
    loop {
        let Some(seeds) = survey.as_ref().map_or(Some(vec![SeedState::ThisNode]), await_seeds)
        else {
            tracing::info!("Other nodes have the data, so this one restores nothing");
            return Ok(false);
        };
        match restore_share(config, &sources, &seeds) {
            Err(error @ (BackupError::Store(_) | BackupError::Unavailable(_))) => {
                tracing::warn!("restore-if-empty waits. {error}");
                delay = (2 * delay).min(RETRY_DELAY_MAX);
                thread::sleep(delay);
            }
            result => {
                return result
                    .map_err(|error| StartError::Backup("restore-if-empty", error.to_string()));
            }
        }
    }
}

/// Fails if the store may have a backup, unless a seed has the data.
fn check_store_is_empty(config: &Config, has_seeds: bool) -> Result<bool, StartError> {
    let url = &BackupService::restore_sources(config)?[0].0;
    // The first start creates it. A broken link is a store that cannot be listed.
    let is_absent = |path| matches!(file_ops::optional(fs::symlink_metadata(path)), Ok(None));
    if matches!(url, StoreUrl::Folder(path) if is_absent(path)) {
        return Ok(true);
    }
    let found = match BackupStore::open(url).and_then(|store| BackupCatalog::load(&store, None)) {
        Ok(catalog) if catalog.timelines.is_empty() => return Ok(true),
        Ok(_) => format!("{url} has a backup"),
        Err(error) => format!("{url} may have a backup ({error})"),
    };
    let survey = has_seeds.then(|| SeedSurvey::start(config)).transpose()?;
    let is_running = |seed: &SeedState| matches!(seed, SeedState::InCluster(_));
    if survey.is_some_and(|it| await_seeds(&it).is_none_or(|seeds| seeds.iter().any(is_running))) {
        return Ok(false);
    }
    let advice = "Set it to 'yes' to restore that, or to 'no' to start without it";
    Err(StartError::Backup(
        "restore-if-empty",
        format!("This node has no pools, but {found}. {advice}"),
    ))
}

/// Deletes an automatic restore after its import. A later start must not load that old data.
pub(crate) fn remove_imported_files(config: &Config) {
    let [aof, removed] = [RESTORED_DIR, STAGING_PREFIX].map(|name| config.data_dir().join(name));
    let remove = || {
        if file_ops::exists(&aof.join(AUTOMATIC_MARKER))? {
            fs::rename(&aof, &removed)?;
        }
        file_ops::optional(fs::remove_dir_all(&removed))
    };
    if let Err(error) = file_ops::retry(remove) {
        tracing::warn!("'{}' cannot be removed: {error}", aof.display());
    }
}

/// Waits for the states of all seeds. `None` as soon as one shows that the deployment is alive.
fn await_seeds(survey: &SeedSurvey) -> Option<Vec<SeedState>> {
    let log = RestoreLog::new();
    loop {
        let seeds = survey.poll();
        if seeds.iter().any(|seed| match seed {
            SeedState::InCluster(topology) => topology.has_full_coverage(),
            seed => *seed == SeedState::HasData,
        }) {
            return None;
        }
        let Some(silent) = seeds.iter().position(|seed| *seed == SeedState::Unknown) else {
            return Some(seeds);
        };
        if log.is_due() {
            let at = &survey.seeds[silent];
            tracing::warn!("restore-if-empty waits for the node with the cluster port {at}");
        }
        thread::sleep(2 * RETRY_DELAY_MIN);
    }
}

/// Restores this node's part of the first source that has a backup. Returns false if it leaves
/// the store to another node.
fn restore_share(
    config: &Config,
    sources: &[(StoreUrl, RestoreTarget)],
    seeds: &[SeedState],
) -> Result<bool, BackupError> {
    let mut candidates = seeds.iter().filter(|seed| **seed != SeedState::Passive);
    let rank = candidates.position(|seed| *seed == SeedState::ThisNode);
    let Some(rank) = rank.filter(|rank| *rank == 0 || config.cluster.is_enabled) else {
        return Ok(false);
    };
    for (url, target) in sources {
        let mut store = BackupStore::open(url)?;
        let catalog = BackupCatalog::load(&store, None)?;
        if catalog.timelines.is_empty() {
            continue;
        }
        store.retry_policy = Box::new(|error, _| {
            tracing::warn!("restore-if-empty waits. {error}");
            true
        });
        let reader = BackupReader { store: &store, progress: &RestoreLog::new() };
        let plan = plan_deployment(reader, &catalog, *target)?;
        if let Some(own) = select_share(config, &plan, rank, seeds)? {
            tracing::warn!("This node is empty, and restores {url}");
            plan_warnings(&catalog, own, *target).for_each(|line| tracing::warn!("{line}"));
            let dir = config.data_dir();
            let summary = restore(reader, &catalog, own, dir, Some(AUTOMATIC_MARKER))?;
            eagle_pmem::reached!("backup_restored");
            summary.skipped.iter().for_each(|error| tracing::warn!("{error}"));
            tracing::warn!("Restored until {}", format_time(summary.until_ms));
        }
        return Ok(true);
    }
    if !config.backup.restore_url.is_empty() {
        return Err(BackupError::NotCovered("There is no backup at restore-url".to_owned()));
    }
    tracing::info!("There is no backup yet, so nothing is restored");
    Ok(true)
}

fn select_share<'p>(
    config: &Config,
    plan: &'p [GroupRestore],
    rank: usize,
    seeds: &[SeedState],
) -> Result<Option<&'p GroupRestore>, BackupError> {
    let refuse = |reason: String| Err(BackupError::NotCovered(reason));
    if plan.iter().any(|group| group.slots.is_some() != config.cluster.is_enabled) {
        return refuse(
            "Only one of the backup and this node is of a cluster. Use 'backup restore --into'"
                .to_owned(),
        );
    }
    if plan.len() > seeds.len() {
        return refuse(format!("cluster-join must name a node for each of {} groups", plan.len()));
    }
    let is_served = |own: &GroupRestore, seed: &SeedState| match (seed, &own.slots) {
        (SeedState::InCluster(topology), Some(slots)) => {
            slots.owned.iter().any(|slot| topology.owner(slot).is_some())
        }
        _ => false,
    };
    Ok(plan.get(rank).filter(|own| !seeds.iter().any(|seed| is_served(own, seed))))
}

/// Logs the progress now and then.
struct RestoreLog {
    logged_at: Cell<Instant>,
    bytes_left: Cell<u64>,
}

impl RestoreLog {
    fn new() -> Self {
        Self { logged_at: Cell::new(Instant::now()), bytes_left: Cell::new(0) }
    }

    fn is_due(&self) -> bool {
        let is_due = self.logged_at.get().elapsed() >= LOG_INTERVAL;
        if is_due {
            self.logged_at.set(Instant::now());
        }
        is_due
    }
}

impl ReadProgress for RestoreLog {
    fn expect(&self, bytes: u64) {
        self.bytes_left.update(|left| left + bytes);
    }

    fn advance(&self, bytes: u64) {
        self.bytes_left.update(|left| left.saturating_sub(bytes));
        if self.is_due() {
            tracing::info!("Restoring: {} MB left", self.bytes_left.get() >> 20);
        }
    }
}
