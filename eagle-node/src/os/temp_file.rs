//! Unnamed temporary files, such as the snapshot of a full sync.

use std::{fs::File, io, path::Path};

use crate::file_ops::is_read_only;

/// Creates an unnamed file in `dir`. A server without persistence (`pool none`) may run in a
/// read-only directory, and then uses the system's directory for temporary files.
pub(crate) fn create_in(dir: impl AsRef<Path>) -> io::Result<File> {
    match tempfile::tempfile_in(dir) {
        Err(error) if is_read_only(&error) => tempfile::tempfile().map_err(|_| error),
        created => created,
    }
}
