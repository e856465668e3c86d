//! Keeps a restored pool from being opened with the checkpoint (the saved index) of a later state.
//!
//! An archive that is unpacked over a data folder replaces only the files that it has. So a pool
//! without a checkpoint has an empty file under that name, the *placeholder*.
//!
//! Nothing here looks at whether a checkpoint is ahead of its pool's contents, because that is also
//! the evidence that a disk has lost writes.

use std::{fs::File, io, path::Path};

use eagle_pmem::{MappedCheckpoint, PoolError};

use super::pools::checkpoint_path;
use crate::{file_ops, last_run::FileStamp};

/// Whether there is a checkpoint at this path, valid or not.
pub(crate) fn exists(path: &Path) -> io::Result<bool> {
    Ok(file_ops::metadata(path)?.is_some_and(|file| file.len() > 0))
}

/// Puts the placeholder in the place of a checkpoint that a start has not used.
pub(super) fn reset(path: &Path, accept_damage: bool) -> Result<(), PoolError> {
    if matches!(exists(path), Ok(true)) && !accept_damage {
        tracing::warn!(
            "{} is damaged, or does not fit the pool. It is removed, and this start reads the \
             whole pool",
            path.display()
        );
    }
    MappedCheckpoint::remove(path)?;
    // It needs no sync, because each start creates it. A full disk must not stop a start.
    if let Err(error) = file_ops::retry(|| File::create(path)) {
        tracing::warn!("{} cannot be created: {error}", path.display());
    }
    Ok(())
}

/// Removes the checkpoint if an earlier copy has replaced the pool's file since it was written.
/// Archives of releases up to 0.3 have no placeholder. Call this before the pool is changed.
pub(super) fn remove_if_left_over(pool: &Path) -> io::Result<()> {
    let path = checkpoint_path(pool);
    let Some((checkpoint, pool)) = FileStamp::read(&path)?.zip(FileStamp::read(pool)?) else {
        return Ok(());
    };
    if pool.is_restored_since(checkpoint) && exists(&path)? {
        tracing::warn!(
            "{} is left over from before its pool was restored. It is removed, and this start \
             reads the whole pool",
            path.display()
        );
        file_ops::unlink(&path)?;
    }
    Ok(())
}
