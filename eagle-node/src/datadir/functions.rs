//! Persists function libraries in `eagle.functions`, in the node's directory.
//!
//! The file holds the payload of `FUNCTION DUMP`, with its checksum. Each change rewrites it in a
//! background job, before any core (the thread of a shard) applies the change. A node without
//! persistence has no such file.
//!
//! A change among the commands of an `EXEC` stays [pending] until that commits.

use std::{io, path::Path, sync::Arc};

use eagle_pmem::TransactionId;

use super::{
    pools::{file_error, on_file},
    transactions::pending,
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

/// Why the libraries were not changed. The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LibraryChangeError {
    /// [`LibrarySet::apply_change`] rejected the change, with this message.
    #[error("ERR {0}")]
    Invalid(String),
    #[error("MISCONF The libraries of functions could not be written. See the log.")]
    NotStored,
}

/// Changes the files, if the node has them. `write` gets the path of the libraries.
fn store(
    shared: &SharedState,
    write: &dyn Fn(&Path) -> io::Result<()>,
) -> Result<(), LibraryChangeError> {
    let Some(path) = &shared.libraries_file else { return Ok(()) };
    write(path).map_err(|error| {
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
    store(shared, &|path| match enclosing {
        None => pending::discard(path).and_then(|()| file_ops::replace(path, &after.dump())),
        Some(_) => file_ops::replace(&pending::path_of(path, enclosing), &after.dump()),
    })?;
    let after = Arc::new(after);
    shared
        .libraries
        .update(|_| Ok::<_, std::convert::Infallible>(after.clone()))
        .unwrap_or_else(|never| match never {});
    Ok(())
}

/// Stores the libraries of a transaction that has committed, if it has changed them.
pub(crate) fn commit_change(
    shared: &SharedState,
    id: TransactionId,
) -> Result<(), LibraryChangeError> {
    store(shared, &|path| pending::commit_or_restart(shared, path, id))
}

/// Stores or drops the libraries that a crash has left pending.
///
/// # Errors
/// A file or a pool cannot be read or written.
pub(crate) fn recover_change(config: &Config) -> Result<(), StartError> {
    pending::recover(config, &config.data_dir().join(FILE_NAME))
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
