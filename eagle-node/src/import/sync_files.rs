//! The files that a replica keeps until it has loaded them, so that a start after a crash can
//! repeat the load: the RDB of a full sync, and for a rewind also the list of the keys that the RDB
//! replaces ([`crate::replication::rewind`]).

use std::{fs, io, path::Path};

use eagle_resp::encode;

use super::error::ImportError;
use crate::{client::sharded_loader::ShardedLoader, shared::replication::key_list::decode_keys};

/// Their names in the node's directory.
pub(crate) const SNAPSHOT_FILE: &str = "eagle.sync";
pub(crate) const KEY_LIST_FILE: &str = "eagle.rewind";

/// The text in the file `eagle.importing` during a rewind. It starts with
/// [`super::FULL_SYNC_MARKER`], so a release without rewinds deletes the incomplete data.
pub(crate) const REWIND_MARKER: &str = "a copy of the keys in eagle.rewind";

/// Removes the files. Returns whether there was an RDB.
pub(crate) fn remove_sync_snapshot(dir: &Path) -> bool {
    let _ = fs::remove_file(dir.join(KEY_LIST_FILE));
    fs::remove_file(dir.join(SNAPSHOT_FILE)).is_ok()
}

/// Deletes what the RDB of a rewind replaces: the listed keys, and all function libraries.
pub(crate) fn delete_rewound_data(
    dir: &Path,
    databases: u16,
    loader: &mut ShardedLoader,
) -> Result<(), ImportError> {
    let path = dir.join(KEY_LIST_FILE);
    let list = fs::read(&path).map_err(|error| ImportError::unreadable(&path, error))?;
    let damaged = || ImportError::unreadable(&path, io::Error::other("it is damaged"));
    let mut batcher = loader.batcher();
    for (db, key) in decode_keys(&list).ok_or_else(damaged)?.filter(|(db, _)| db.0 < databases) {
        batcher.send_keyed(db.0.into(), key, &[b"UNLINK", key])?;
    }
    batcher.flush()?;
    loader.ordered_pipeline().send(&encode(&[b"FUNCTION", b"FLUSH"]))?;
    Ok(loader.wait_for_replies()?)
}
