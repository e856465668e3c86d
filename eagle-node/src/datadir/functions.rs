//! Persists function libraries in `eagle.functions`, in the node's directory.
//!
//! The file holds the payload of `FUNCTION DUMP`, with its checksum. Each change rewrites it in a
//! background job, before any core (the thread of a shard) applies the change. A node without
//! persistence has no such file.

use std::{io, path::Path, sync::Arc};

use super::pools::{file_error, on_file};
use crate::{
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

/// Changes the libraries, stores them, and publishes them.
pub(crate) fn change(
    shared: &SharedState,
    change: &LibraryChange,
) -> Result<(), LibraryChangeError> {
    let before = shared.libraries.load().clone();
    let after = before.apply_change(change).map_err(LibraryChangeError::Invalid)?;
    if let Some(path) = &shared.libraries_file {
        file_ops::replace(path, &after.dump()).map_err(|error| {
            tracing::warn!(
                "the libraries of functions could not be written to {}: {error}",
                path.display()
            );
            LibraryChangeError::NotStored
        })?;
    }
    let after = Arc::new(after);
    shared
        .libraries
        .update(|_| Ok::<_, std::convert::Infallible>(after.clone()))
        .unwrap_or_else(|never| match never {});
    Ok(())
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
