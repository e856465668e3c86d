//! Notices that a pool was deleted, moved or replaced while the server has it open: it is
//! *unlinked*. Writes to it still succeed, but the next start would not find them.
//!
//! The node then refuses writes, and takes a snapshot before it stops. It writes no checkpoint or
//! superblock by name, because that name may now belong to a restored pool.

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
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
}

impl PoolName {
    pub(crate) fn of(pool: &PoolFile) -> Self {
        Self { path: pool.path().to_owned(), file: pool.shared_file() }
    }

    pub(crate) fn is_unlinked(&self) -> io::Result<bool> {
        let Some(named) = file_ops::metadata(&self.path)? else { return Ok(true) };
        let open = self.file.metadata()?;
        Ok((named.dev(), named.ino()) != (open.dev(), open.ino()))
    }
}

/// Publishes whether any pool is unlinked, and returns whether that has changed. An error changes
/// nothing.
pub(crate) fn check(pools: &[PoolName], shared: &SharedState) -> bool {
    let mut has_error = false;
    let unlinked = pools
        .iter()
        .find(|pool| pool.is_unlinked().inspect_err(|_| has_error = true).unwrap_or(false));
    let flag = &shared.integrity.is_pool_unlinked;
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
