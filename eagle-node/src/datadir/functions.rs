//! Persists function libraries in `eagle.functions`, in the node's directory.
//!
//! The file holds the payload of `FUNCTION DUMP`, with its checksum. Each change rewrites it in a
//! job, before any core applies the change. A node without pools has no such file.

use std::{fs, io, path::Path, sync::Arc};

use super::pools::file_error;
use crate::{
    config::rewrite,
    os::start_error::StartError,
    script::library::{Change, Libraries, Policy},
    shared::Shared,
};

/// The file's name.
const NAME: &str = "eagle.functions";

/// Changes the libraries, stores them, and publishes them.
pub(crate) fn change(shared: &Shared, change: &Change) -> Result<(), String> {
    let before = shared.libraries.load().clone();
    let after = before.after(change).map_err(|line| format!("ERR {line}"))?;
    if let Some(path) = &shared.libraries_file {
        rewrite::replace(path, &after.dump()).map_err(|error| {
            tracing::warn!(
                "the libraries of functions could not be written to {}: {error}",
                path.display()
            );
            "MISCONF The libraries of functions could not be written. See the log.".to_owned()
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
pub(crate) fn open(shared: &mut Shared, dir: &Path) -> Result<(), StartError> {
    let path = dir.join(NAME);
    match fs::read(&path) {
        Ok(payload) => {
            let libraries =
                Libraries::default().restore(&payload, Policy::Flush).map_err(|why| {
                    file_error(&path, &io::Error::new(io::ErrorKind::InvalidData, why))
                })?;
            shared.libraries = crate::shared::published::Published::new(Arc::new(libraries));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(file_error(&path, &error)),
    }
    shared.libraries_file = Some(path);
    Ok(())
}
