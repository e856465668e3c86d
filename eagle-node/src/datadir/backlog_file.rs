//! The file `eagle.place`: a clean shutdown saves the replication ID, offset and backlog in it, and
//! the next start removes it before changing any data. So it only exists while the data matches it.
//!
//! A release that does not know the file leaves it in place, so the file also records the
//! modification times of the pools (the shards' log files).

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use crate::{file_ops, replication::primary::SavedBacklog};

const FILE_NAME: &str = "eagle.place";

/// The modification times of these pools (shard number and path), as a line.
fn modification_times(pools: &[(u16, PathBuf)]) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    for (_, path) in pools {
        let changed = fs::metadata(path)?.modified()?;
        let since = changed.duration_since(UNIX_EPOCH).map_err(io::Error::other)?;
        line.extend_from_slice(format!("{} ", since.as_nanos()).as_bytes());
    }
    line.push(b'\n');
    Ok(line)
}

/// Reads and removes the state saved in this directory. Returns it if the pools are unchanged
/// since.
pub(super) fn read_and_remove(dir: &Path, pools: &[(u16, PathBuf)]) -> Option<SavedBacklog> {
    let path = dir.join(FILE_NAME);
    let text = file_ops::read(&path).transpose()?;
    let removed = fs::remove_file(&path)
        .and_then(|()| file_ops::sync_dir(dir))
        .and_then(|()| Ok((text?, modification_times(pools)?)));
    match removed {
        Ok((text, mtimes)) => text.strip_prefix(&mtimes[..]).and_then(SavedBacklog::decode),
        Err(error) => {
            tracing::warn!("{}: {error}. Replicas need a full sync", path.display());
            None
        }
    }
}

/// Saves the replication state next to pools that will not change any more.
pub(super) fn save(dir: &Path, pools: &[(u16, PathBuf)], saved: &SavedBacklog) {
    let path = dir.join(FILE_NAME);
    let written = modification_times(pools)
        .and_then(|mtimes| file_ops::replace(&path, &[mtimes, saved.encode()].concat()));
    if let Err(error) = written {
        tracing::warn!("{} cannot be written: {error}. Replicas need a full sync", path.display());
    }
}
