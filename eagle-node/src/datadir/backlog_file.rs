//! The file `eagle.place`: a clean shutdown saves the replication ID, offset and backlog in it, and
//! the next start removes it before changing any data. So it only exists while the data matches it.
//!
//! The file names its stop by the modification times of the pools (the shards' log files), so it is
//! void beside the pools of any other.

use std::{fs, path::Path};

use crate::{file_ops, last_run::FileStamp, replication::primary::SavedBacklog};

const FILE_NAME: &str = "eagle.place";

/// The file's first line.
fn name_of_stop(pools: &[FileStamp]) -> Vec<u8> {
    let time = |pool: &FileStamp| format!("{}{:09} ", pool.mtime.0, pool.mtime.1);
    (String::from_iter(pools.iter().map(time)) + "\n").into_bytes()
}

/// Reads and removes the state saved in this directory. Returns it if the pools are unchanged
/// since.
pub(super) fn read_and_remove(dir: &Path, pools: &[FileStamp]) -> Option<SavedBacklog> {
    let path = dir.join(FILE_NAME);
    let text = file_ops::read(&path).transpose()?;
    match fs::remove_file(&path).and_then(|()| file_ops::sync_dir(dir)).and(text) {
        Ok(text) => text.strip_prefix(&name_of_stop(pools)[..]).and_then(SavedBacklog::decode),
        Err(error) => {
            tracing::warn!("{}: {error}. Replicas need a full sync", path.display());
            None
        }
    }
}

/// Saves the replication state next to pools that will not change any more.
pub(super) fn save(dir: &Path, pools: &[FileStamp], saved: &SavedBacklog) {
    let path = dir.join(FILE_NAME);
    if let Err(error) = file_ops::replace(&path, &[name_of_stop(pools), saved.encode()].concat()) {
        tracing::warn!("{} cannot be written: {error}. Replicas need a full sync", path.display());
    }
}
