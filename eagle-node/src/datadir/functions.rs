//! The file of the libraries of functions: `eagle.functions` in the folder of the node.
//!
//! It has what `FUNCTION DUMP` replies, with its checksum. Each change writes it anew, by an
//! job, before any core follows. A node without pools has none: it keeps nothing.

use std::{fs, io, path::Path, sync::Arc};

use super::pools::file_error;
use crate::{
    config::rewrite,
    os::start_error::StartError,
    script::library::{Change, Libraries, Policy},
    shared::Shared,
};

/// Its name.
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

/// Reads the libraries of a folder, and says where they are stored from now on.
///
/// # Errors
/// The file cannot be read, or is damaged.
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
