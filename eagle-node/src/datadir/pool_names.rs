//! Notices that a pool was deleted, moved or replaced while the server has it open: it is
//! *unlinked*. Writes to it still succeed, but the next start would not find them.
//!
//! The node then refuses writes, and takes a snapshot before it stops. It writes no checkpoint or
//! superblock by name, because that name may now belong to a restored pool.

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use eagle_pmem::PoolFile;

use crate::{
    file_ops,
    import::files::unix_ms,
    shared::{SharedState, status::events::EventKind},
};

/// An open pool, and the path at which the next start looks for it.
#[derive(Clone, Debug)]
pub(crate) struct PoolName {
    pub(crate) path: PathBuf,
    file: Arc<File>,
    /// The working directory at the start, which is the data folder.
    folder: Option<(u64, u64)>,
}

/// The device and inode of the working directory.
fn working_dir() -> Option<(u64, u64)> {
    std::fs::metadata(".").ok().map(|it| (it.dev(), it.ino()))
}

impl PoolName {
    pub(crate) fn of(pool: &PoolFile) -> Self {
        Self { path: pool.path().to_owned(), file: pool.shared_file(), folder: working_dir() }
    }

    /// Whether another open file is this pool.
    pub(super) fn is_same(&self, other: &PoolFile) -> bool {
        let id = |file: &File| file.metadata().ok().map(|it| (it.dev(), it.ino()));
        id(&self.file) == id(&other.shared_file())
    }

    pub(crate) fn is_unlinked(&self) -> io::Result<bool> {
        self.is_missing_at(&self.path)
    }

    /// The same, but the pool may have moved with all of `dir`, while nothing else has that name.
    fn has_left(&self, dir: &Path) -> io::Result<bool> {
        if !self.is_unlinked()? {
            return Ok(false);
        }
        match self.path.strip_prefix(dir) {
            // The working directory follows a rename, unless `CONFIG SET dir` has chosen another.
            Ok(relative) if !file_ops::exists(dir)? && working_dir() == self.folder => {
                self.is_missing_at(relative)
            }
            _ => Ok(true),
        }
    }

    fn is_missing_at(&self, path: &Path) -> io::Result<bool> {
        let Some(named) = file_ops::metadata(path)? else { return Ok(true) };
        let open = self.file.metadata()?;
        Ok((named.dev(), named.ino()) != (open.dev(), open.ino()))
    }
}

/// Publishes whether any pool is unlinked, and returns whether that has changed. An error changes
/// nothing. `dir` is the node's directory at its start, as in the paths of the pools.
pub(crate) fn check(pools: &[PoolName], dir: &Path, shared: &SharedState) -> bool {
    let mut has_error = false;
    let unlinked = pools
        .iter()
        .find(|pool| pool.has_left(dir).inspect_err(|_| has_error = true).unwrap_or(false));
    let flag = &shared.integrity.is_pool_unlinked;
    if unlinked.is_none() && !has_error && flag.load(Ordering::Acquire) {
        super::run_record::forget_rescue(dir);
    }
    if unlinked.is_none() && has_error
        || flag.swap(unlinked.is_some(), Ordering::AcqRel) == unlinked.is_some()
    {
        return false;
    }
    let Some(pool) = unlinked else {
        tracing::warn!("All pools are back in their places, so writes resume");
        return true;
    };
    let remedy = if shared.needs_rescue_snapshot() {
        "restart the server, which saves its data in a snapshot when it stops"
    } else {
        "restart the server. Run SAVE first if you need its copy of the data"
    };
    let warning = format!(
        "'{}' was deleted, moved or replaced. Writes get MISCONF. Move it back, or {remedy}",
        pool.path.display()
    );
    tracing::error!("{warning}");
    shared.status.events.record(EventKind::Warning, unix_ms(), &warning);
    true
}
