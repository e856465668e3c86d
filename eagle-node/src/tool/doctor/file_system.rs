//! Tries the operations that a server needs from a file system, on a temporary file.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

use eagle_pmem::MappedCheckpoint;

use super::DoctorFinding;
use crate::file_ops;

const CHECK: &str = "file system";
const REMEDY: &str = "use a local file system (ext4, xfs)";

/// A finding for each operation that fails in a writable directory.
pub(super) fn probe(directory: &Path) -> Vec<DoctorFinding> {
    let shown = directory.display();
    match missing_features(directory) {
        Ok(missing) => missing
            .into_iter()
            .map(|text| DoctorFinding::advice(CHECK, format!("'{shown}' {text}"), REMEDY))
            .collect(),
        Err((operation, error)) => {
            let found = format!("'{shown}': cannot {operation}: {error}");
            vec![match error.kind() {
                // A server with pools starts on a full disk.
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                    DoctorFinding::advice(CHECK, found, "free some space")
                }
                _ => DoctorFinding::failure(CHECK, found, REMEDY),
            }]
        }
    }
}

/// What a server can do without, with the consequences. The error names an operation that it needs.
fn missing_features(directory: &Path) -> Result<Vec<&'static str>, (&'static str, io::Error)> {
    let failed = |operation: &'static str| move |error: io::Error| (operation, error);
    let folder = tempfile::TempDir::with_prefix_in("eagle.doctor.", directory)
        .map_err(failed("create a folder"))?;
    let [first, second] = ["first", "second"].map(|name| folder.path().join(name));
    let mut file = File::create_new(&first).map_err(failed("create a file"))?;
    file.write_all(b"probe").map_err(failed("write a file"))?;
    file.sync_data().map_err(failed("sync a file"))?;
    file.try_lock().map_err(io::Error::from).map_err(failed("lock a file"))?;
    MappedCheckpoint::from_file(&file, 0, false).map_err(failed("map a file"))?;
    fs::rename(&first, &second).map_err(failed("rename an open file"))?;
    file_ops::sync_dir(directory).map_err(failed("sync the folder"))?;
    let features = [
        (
            File::open(directory).and_then(|directory| directory.sync_all()).is_err(),
            "cannot sync folders: a power failure may lose new files",
        ),
        (
            eagle_pmem::refuses_shared_mappings(&file),
            "has no shared mappings: writes are slower, and a former primary needs a full sync",
        ),
        (
            file.metadata().and_then(|found| file.set_permissions(found.permissions())).is_err(),
            "has no chmod: the mount decides who can read the data",
        ),
        (
            fs::hard_link(&second, &first).is_err(),
            "has no hard links: the newest snapshot is stored twice",
        ),
    ];
    Ok(features.into_iter().filter_map(|(is_missing, text)| is_missing.then_some(text)).collect())
}
