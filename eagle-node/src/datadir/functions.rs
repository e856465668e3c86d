//! Persists function libraries in `eagle.functions`, in the node's directory.
//!
//! The file holds the payload of `FUNCTION DUMP`, with its checksum. Each change rewrites it in a
//! background job, before any core (the thread of a shard) applies the change. A node without
//! persistence has no such file.
//!
//! A change among the commands of an `EXEC` must survive a crash only with the others:
//!
//! ```text
//!  lock ─▶ write the pending file ─▶ other commands ─▶ commit, synced ─▶ store ─▶ unlock
//! ```
//!
//! A start that finds the pending file stores its libraries if their transaction has committed.

use std::{io, path::Path, sync::Arc};

use eagle_pmem::TransactionId;

use super::{
    pools::{self, file_error, on_file, pool_error},
    transactions::UnresolvedTransactions,
};
use crate::{
    config::Config,
    file_ops,
    os::start_error::StartError,
    script::library::{LibraryChange, LibraryOrigin, LibrarySet, RestorePolicy},
    shared::SharedState,
};

/// The file's name.
pub(super) const FILE_NAME: &str = "eagle.functions";
/// Has the ID of a transaction as a line of JSON, followed by the libraries after it.
pub(super) const PENDING_FILE: &str = "eagle.functions-pending";

/// Why the libraries were not changed. The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LibraryChangeError {
    /// [`LibrarySet::apply_change`] rejected the change, with this message.
    #[error("ERR {0}")]
    Invalid(String),
    #[error("MISCONF The libraries of functions could not be written. See the log.")]
    NotStored,
}

/// Changes the files, if the node has them. `write` gets their directory.
fn store(
    shared: &SharedState,
    write: &dyn Fn(&Path) -> io::Result<()>,
) -> Result<(), LibraryChangeError> {
    let Some(path) = &shared.libraries_file else { return Ok(()) };
    write(file_ops::directory_of(path)).map_err(|error| {
        let path = path.display();
        tracing::warn!("the libraries of functions could not be written to {path}: {error}");
        LibraryChangeError::NotStored
    })
}

/// Changes the libraries, stores them, and publishes them. With an enclosing transaction, they stay
/// pending until [`commit_change`].
pub(crate) fn change(
    shared: &SharedState,
    change: &LibraryChange,
    enclosing: Option<TransactionId>,
) -> Result<(), LibraryChangeError> {
    let before = shared.libraries.load().clone();
    let after = before.apply_change(change).map_err(LibraryChangeError::Invalid)?;
    store(shared, &|dir| match enclosing {
        None => replace(dir, &after.dump()),
        Some(TransactionId { epoch, coordinator, number }) => {
            let line = format!("[{epoch},{coordinator},{number}]\n").into_bytes();
            file_ops::replace(&dir.join(PENDING_FILE), &[line, after.dump()].concat())
        }
    })?;
    let after = Arc::new(after);
    shared
        .libraries
        .update(|_| Ok::<_, std::convert::Infallible>(after.clone()))
        .unwrap_or_else(|never| match never {});
    Ok(())
}

/// Stores the pending libraries, if there are any. Their transaction has committed.
pub(crate) fn commit_change(shared: &SharedState) -> Result<(), LibraryChangeError> {
    store(shared, &|dir| {
        let Some(pending) = file_ops::read(&dir.join(PENDING_FILE))? else { return Ok(()) };
        let (_, payload) = parse_pending(&pending).ok_or(io::ErrorKind::InvalidData)?;
        file_ops::retry(|| replace(dir, payload))
    })
}

/// Stores or drops the libraries that a crash has left pending. The pools must still have the marks
/// of their transaction, so this precedes resharding and recovery.
///
/// # Errors
/// A file or a pool cannot be read or written.
pub(crate) fn recover_change(config: &Config) -> Result<(), StartError> {
    let (dir, path) = (config.data_dir(), config.data_dir().join(PENDING_FILE));
    let Some(pending) = on_file(&path, file_ops::read)? else { return Ok(()) };
    let (id, payload) = parse_pending(&pending)
        .ok_or_else(|| file_error(&path, &io::ErrorKind::InvalidData.into()))?;
    let pools = Vec::from_iter(pools::find(config)?.into_iter().map(|(_, path)| path));
    let found = UnresolvedTransactions::scan(&pools).map_err(|error| pool_error(dir, &error))?;
    match found.has_committed(id) {
        true => on_file(&dir.join(FILE_NAME), |_| replace(dir, payload)),
        false => on_file(&path, file_ops::remove),
    }
}

fn replace(dir: &Path, payload: &[u8]) -> io::Result<()> {
    file_ops::replace(&dir.join(FILE_NAME), payload)?;
    let pending = dir.join(PENDING_FILE);
    if file_ops::exists(&pending)? { file_ops::remove(&pending) } else { Ok(()) }
}

fn parse_pending(bytes: &[u8]) -> Option<(TransactionId, &[u8])> {
    let (line, payload) = bytes.split_at(memchr::memchr(b'\n', bytes)? + 1);
    let (epoch, coordinator, number) = serde_json::from_slice(line).ok()?;
    Some((TransactionId { epoch, coordinator, number }, payload))
}

/// Loads the libraries from a directory, and stores them there from now on.
///
/// # Errors
/// The file cannot be read, or is corrupt.
pub(crate) fn open(shared: &mut SharedState, dir: &Path) -> Result<(), StartError> {
    if let Some(libraries) = read(dir)? {
        shared.libraries = crate::shared::published::RcuCell::new(Arc::new(libraries));
    }
    shared.libraries_file = Some(dir.join(FILE_NAME));
    Ok(())
}

/// The libraries in a directory, if it has the file.
pub(super) fn read(dir: &Path) -> Result<Option<LibrarySet>, StartError> {
    let path = dir.join(FILE_NAME);
    let restore = |payload: Vec<u8>| {
        LibrarySet::default().restore(&payload, RestorePolicy::Flush, LibraryOrigin::Stored)
    };
    let libraries = on_file(&path, file_ops::read)?.map(restore).transpose();
    libraries.map_err(|reason| file_error(&path, &io::Error::other(reason)))
}
