//! The next version of a small file, which a transaction has changed. It must survive a crash only
//! with that transaction's writes.
//!
//! ```text
//!  lock ─▶ write FILE-pending-ID ─▶ other commands ─▶ commit, synced ─▶ rename to FILE ─▶ unlock
//! ```
//!
//! All space is taken before the commit, so a full disk cannot separate the two. A start renames a
//! pending file if the transaction with that ID has committed, and otherwise removes it.

use std::{
    fs, io,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use eagle_pmem::TransactionId;

use super::UnresolvedTransactions;
use crate::{
    config::Config,
    datadir::pools::{self, on_file, pool_error},
    file_ops,
    os::start_error::StartError,
    shared::{SharedState, shutdown::RestartReason},
};

/// Far longer than the main thread takes to restart the server.
const RESTART_WAIT: Duration = Duration::from_secs(10);

/// The pending version of a file. Without an ID, no start takes it.
pub(in crate::datadir) fn path_of(file: &Path, id: Option<TransactionId>) -> PathBuf {
    let mut path = file.as_os_str().to_owned();
    path.push("-pending");
    if let Some(TransactionId { epoch, coordinator, number }) = id {
        path.push(format!("-{epoch}-{coordinator}-{number}"));
    }
    path.into()
}

/// The pending versions of a file with their IDs, including those that were never completed.
fn find(file: &Path) -> io::Result<Vec<(PathBuf, Option<TransactionId>)>> {
    let prefix = path_of(file, None).file_name().unwrap_or_default().to_string_lossy().into_owned();
    let mut found = Vec::new();
    for entry in fs::read_dir(file_ops::directory_of(file))? {
        let entry = entry?;
        if let Some(rest) = entry.file_name().to_string_lossy().strip_prefix(&prefix) {
            found.push((entry.path(), parse_id(rest)));
        }
    }
    Ok(found)
}

fn parse_id(suffix: &str) -> Option<TransactionId> {
    let ["", epoch, coordinator, number] = suffix.split('-').collect::<Vec<_>>()[..] else {
        return None;
    };
    let (epoch, coordinator) = (epoch.parse().ok()?, coordinator.parse().ok()?);
    Some(TransactionId { epoch, coordinator, number: number.parse().ok()? })
}

/// Renames a file within its directory, durably.
pub(in crate::datadir) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    file_ops::retry(|| fs::rename(from, to))?;
    file_ops::retry(|| file_ops::sync_dir(file_ops::directory_of(to)))
}

/// Replaces a file with the version of a transaction that has committed, if there is one.
fn commit(file: &Path, id: TransactionId) -> io::Result<()> {
    let pending = path_of(file, Some(id));
    if file_ops::retry(|| file_ops::exists(&pending))? {
        rename(&pending, file)?;
    }
    Ok(())
}

/// The same on a running server. The pools soon forget that the transaction has committed, so after
/// a failure the server restarts before it releases the locks.
pub(in crate::datadir) fn commit_or_restart(
    shared: &SharedState,
    file: &Path,
    id: TransactionId,
) -> io::Result<()> {
    if let Err(error) = commit(file, id) {
        tracing::error!("'{}' cannot be replaced: {error}. The server restarts", file.display());
        shared.restart.get_or_init(|| RestartReason::Storage);
        thread::sleep(RESTART_WAIT);
        // A server that is stopping does not restart.
        crate::log::flush_at_exit();
        std::process::exit(1);
    }
    discard(file)
}

/// Removes all pending versions of a file, which has a later one.
pub(in crate::datadir) fn discard(file: &Path) -> io::Result<()> {
    find(file)?.iter().try_for_each(|(path, _)| file_ops::remove(path))
}

/// Decides on the versions that a crash has left pending. The pools must still have the marks of
/// their transactions, so this precedes resharding and recovery.
pub(in crate::datadir) fn recover(config: &Config, file: &Path) -> Result<(), StartError> {
    let mut ids = Vec::from_iter(on_file(file, find)?.into_iter().filter_map(|(_, id)| id));
    if !ids.is_empty() {
        let transactions = scan_pools(config)?;
        ids.retain(|id| transactions.has_committed(*id));
    }
    let last = ids.into_iter().max_by_key(|id| (id.epoch, id.number));
    on_file(file, |file| last.map_or(Ok(()), |id| commit(file, id)).and_then(|()| discard(file)))
}

fn scan_pools(config: &Config) -> Result<UnresolvedTransactions, StartError> {
    let pools = Vec::from_iter(pools::find(config)?.into_iter().map(|(_, path)| path));
    UnresolvedTransactions::scan(&pools).map_err(|error| pool_error(config.data_dir(), &error))
}
