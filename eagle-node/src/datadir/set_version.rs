//! The steps of [`eagle_pmem::Superblock::set_version`] by which a start recognizes an older pool.
//!
//! ```text
//!   start: all pools get n durably ─▶ recovery syncs n + 1 to both copies ─▶ record
//!   run:   the cores raise it every ten minutes, without a record
//!   stop:  n + 1 ─▶ n + 2 to both copies ─▶ record
//! ```
//!
//! A version that is read from a pool may only be in the page cache. So the
//! [record](super::run_record) only gets a version that this process has synced.

use eagle_pmem::{PoolFile, Superblock};

use super::pools::{PoolSet, pool_error};
use crate::os::start_error::StartError;

/// More than a run takes in twenty years. Older pools that are accepted skip so many versions, so
/// that the pools which they replace are older from then on.
const UNRECORDED_STEPS_MAX: u64 = 1 << 21;

/// Describes a state of the pools that only a faulty copy can cause, and no crash. `next` is the
/// version in the record.
pub(super) fn find_bad_copy(files: &[PoolFile], next: u64) -> Option<String> {
    if let Some(file) = files.iter().find(|file| file.bytes() < file.superblock().file_bytes_min) {
        let (path, expected) = (file.path().display(), file.superblock().file_bytes_min);
        return Some(format!("'{path}' has only {} of its {expected} bytes", file.bytes()));
    }
    // A start may have ended while it raised older pools.
    let is_raised = |file: &PoolFile| version(file) == next + UNRECORDED_STEPS_MAX;
    let was_raising = files.iter().all(|file| is_raised(file) || version(file) + 1 < next);
    let others = files.iter().filter(|file| !(was_raising && is_raised(file)));
    let oldest = others.clone().min_by_key(|file| version(file))?;
    let newest = others.max_by_key(|file| version(file))?;
    (version(newest) - version(oldest) > 1).then(|| {
        format!("'{}' is an older copy than '{}'", oldest.path().display(), newest.path().display())
    })
}

impl PoolSet {
    /// Gives existing pools one durable version, which their recovery can raise.
    pub(super) fn sync_set_version(&self, files: &mut [PoolFile]) -> Result<(), StartError> {
        let highest = files.iter().map(version).max().unwrap_or(0);
        let is_older = highest + 1 < self.next_set_version;
        let wanted = if is_older { self.next_set_version + UNRECORDED_STEPS_MAX } else { highest };
        if find_bad_copy(files, self.next_set_version).is_some() {
            // Only `accept-damage` gets this far with such pools. From now on they are one set.
            write_superblocks(files, wanted, |_| 0)?;
        } else if wanted >= self.next_set_version.max(1)
            || files.iter().any(|it| version(it) < wanted)
        {
            // A sync alone could follow a failed one, which has left the page clean.
            write_superblocks(files, wanted, |file| file.superblock().file_bytes_min)?;
        }
        Ok(())
    }

    /// Raises the version by two, so that no earlier pool fits, and stores the lengths of the
    /// files. All pools must be synced and closed.
    pub(crate) fn record_clean_shutdown(&mut self) -> Result<(), StartError> {
        let mut files = self.open_all()?;
        let is_own = |file: &PoolFile| self.names.iter().any(|name| name.is_same(file));
        if files.len() != self.names.len() || !files.iter().all(is_own) {
            // Some were moved or replaced since the cores have checked them.
            return Ok(());
        }
        let lowest = files.iter().map(version).min().unwrap_or(0);
        write_superblocks(&mut files, lowest + 1, |file| file.superblock().file_bytes_min)?;
        // That has synced their lengths too.
        (0..2).try_for_each(|_| write_superblocks(&mut files, lowest + 2, PoolFile::bytes))?;
        self.next_set_version = lowest + 3;
        Ok(())
    }
}

fn version(file: &PoolFile) -> u64 {
    file.superblock().set_version
}

fn write_superblocks(
    files: &mut [PoolFile],
    set_version: u64,
    bytes_min: fn(&PoolFile) -> u64,
) -> Result<(), StartError> {
    files.iter_mut().try_for_each(|file| {
        let superblock =
            Superblock { set_version, file_bytes_min: bytes_min(file), ..*file.superblock() };
        file.write_superblock(&superblock).map_err(|error| pool_error(file.path(), &error))
    })
}
