//! Moves pools out of the way, so that a node starts without them. Each directory gets a folder
//! `damaged-pools`, which stays until the node has other data.
//!
//! The new pools count as stale. So if the node turns out to be the last one in sync, its group
//! stays down (`cluster::failover::pool_check`), and the folder stays for the operator.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::Duration,
};

use super::{functions, index_definitions, pools, run_record};
use crate::{
    config::{Config, PoolMode},
    file_ops,
    import::{FULL_SYNC_MARKER, files::write_import_marker},
    os::{start_error::StartError, threads::spawn_named},
    shared::{SharedState, status::missing_keys},
};

/// Is in the folder while files are moved, so that a start after a crash moves the rest.
const UNFINISHED_MARKER: &str = "unfinished";
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What takes the place of the pools.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PoolReplacement {
    /// They are damaged, and another node has the data.
    FullSync,
    /// They are empty, and the backup may have data.
    Restore,
}

impl PoolReplacement {
    fn folder_in(self, dir: &Path) -> PathBuf {
        dir.join(if self == Self::FullSync { "damaged-pools" } else { "empty-pools" })
    }

    fn marker_in(self, dir: &Path) -> PathBuf {
        self.folder_in(dir).join(UNFINISHED_MARKER)
    }
}

/// Sets the pools aside if that is `requested`, or an earlier start has begun to.
pub(crate) fn move_pools(
    config: &Config,
    requested: Option<PoolReplacement>,
) -> Result<(), StartError> {
    let home = config.data_dir();
    if config.pool == PoolMode::None {
        return Ok(());
    }
    let mut replacement = requested;
    for begun in [PoolReplacement::FullSync, PoolReplacement::Restore] {
        if pools::on_file(&begun.marker_in(home), file_ops::exists)? {
            replacement.get_or_insert(begun);
        }
    }
    let Some(replacement) = replacement else { return Ok(()) };
    let dirs = pools::all_dirs(config)?;
    let _locks = dirs.iter().map(|dir| pools::lock(dir)).collect::<Result<Vec<_>, _>>()?;
    move_files(home, &dirs, replacement)
        .map_err(|error| pools::file_error(&replacement.folder_in(home), &error))
}

/// Sets the pools and the cluster state file aside. A node that has lost its votes must not keep
/// its ID, and a new one must have no data of its own.
pub(crate) fn move_member(config: &Config) -> Result<(), StartError> {
    move_pools(config, Some(PoolReplacement::FullSync))?;
    let file = &config.cluster.file;
    fs::rename(file, format!("{file}.damaged"))
        .map_err(|error| pools::file_error(Path::new(file), &error))
}

fn move_files(home: &Path, dirs: &[PathBuf], replacement: PoolReplacement) -> io::Result<()> {
    let sync = |dir: &Path| {
        file_ops::sync_dir(&replacement.folder_in(dir))?;
        file_ops::sync_dir(dir)
    };
    dirs.iter().try_for_each(|dir| fs::create_dir_all(replacement.folder_in(dir)))?;
    File::create(replacement.marker_in(home))?;
    sync(home)?;
    for dir in dirs {
        for entry in fs::read_dir(dir)? {
            let name = entry?.file_name();
            if name.to_str().is_some_and(belongs_to_pools) {
                fs::rename(dir.join(&name), replacement.folder_in(dir).join(&name))?;
            }
        }
        sync(dir)?;
    }
    if replacement == PoolReplacement::Restore {
        dirs.iter().rev().try_for_each(|dir| fs::remove_dir_all(replacement.folder_in(dir)))?;
        return file_ops::sync_dir(home);
    }
    // Otherwise the start would import an old snapshot.
    write_import_marker(home, &format!("{FULL_SYNC_MARKER}the group")).map_err(io::Error::other)?;
    tracing::warn!(
        "This node takes the data from its group. Its pools stay in '{}' until then",
        replacement.folder_in(home).display()
    );
    fs::remove_file(replacement.marker_in(home))?;
    sync(home)
}

fn belongs_to_pools(name: &str) -> bool {
    let extension = name.strip_prefix("shard-").and_then(|rest| rest.split_once('.'));
    matches!(extension, Some((_, "pool" | "checkpoint" | "stage" | "search")))
        || [
            run_record::FILE_NAME,
            functions::FILE_NAME,
            index_definitions::FILE_NAME,
            missing_keys::FILE_NAME,
        ]
        .contains(&name)
}

/// Deletes damaged pools once the node has synced, or needs their space to sync with a healthy
/// primary.
pub(crate) fn delete_when_replaced(shared: &Arc<SharedState>) {
    let dirs = pools::all_dirs(&shared.config().1).unwrap_or_default();
    let folders = dirs.iter().map(|dir| PoolReplacement::FullSync.folder_in(dir));
    // After an error, the next start deletes them.
    let folders: Vec<PathBuf> =
        folders.filter(|folder| matches!(file_ops::exists(folder), Ok(true))).collect();
    if folders.is_empty() || shared.cluster.view().is_none() {
        return;
    }
    let shared = Arc::clone(shared);
    // Without a thread, the next start deletes them.
    let _ = spawn_named("set-aside", move || {
        let needs_space = folders.iter().any(|folder| lacks_space(folder).unwrap_or(false));
        while !(shared.primary_link.is_up() || needs_space && has_healthy_primary(&shared)) {
            thread::sleep(POLL_INTERVAL);
        }
        for folder in folders {
            match fs::remove_dir_all(&folder) {
                Ok(()) => tracing::info!("'{}' was deleted", folder.display()),
                Err(error) => tracing::warn!("'{}' cannot be deleted: {error}", folder.display()),
            }
        }
    });
}

/// Whether the disk could not take a snapshot and new pools of the size of those in this folder.
fn lacks_space(folder: &Path) -> io::Result<bool> {
    let files = fs::read_dir(folder)?.flatten().flat_map(|entry| entry.metadata());
    let bytes: u64 = files.map(|file| file.blocks() * 512).sum();
    Ok(eagle_pmem::free_bytes(&File::open(folder)?)? < 2 * bytes)
}

/// Whether the group has gone on without this node, and its primary is healthy.
fn has_healthy_primary(shared: &SharedState) -> bool {
    let Some(view) = shared.cluster.view() else { return false };
    view.topology.group_of(view.me).is_some_and(|group| {
        let link = view.links.get(&group.primary);
        !group.in_sync.contains(&view.me)
            && group.in_sync.contains(&group.primary)
            && link.is_some_and(|link| link.is_up && !link.is_unhealthy)
    })
}
