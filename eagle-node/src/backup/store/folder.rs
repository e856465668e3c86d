//! What a store in a folder does without `object_store` and tokio. The listings of the former skip
//! an entry that cannot be examined, and the latter panics if a thread cannot start.

use std::{
    fs::{self, DirEntry},
    io,
    path::Path,
    pin::pin,
    task::{Context, Poll, Waker},
    thread,
    time::UNIX_EPOCH,
};

use eagle_shard::compact_sort::CompactSort;

use super::{ListedFile, PARALLEL_PARTS};
use crate::{backup::error::BackupError, file_ops};

/// The sorted names of the folders in a folder.
pub(super) fn list_folders(dir: &Path) -> Result<Vec<String>, BackupError> {
    let mut names = Vec::new();
    for entry in entries(dir)? {
        let path = entry.path();
        if file_ops::is_dir(&path).map_err(|error| store_error(&path, &error))? {
            names.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    names.compact_sort();
    Ok(names)
}

/// The sorted files below a folder of the store whose names follow `after`.
pub(super) fn list_files(
    root: &Path,
    folder: &str,
    after: &str,
) -> Result<Vec<ListedFile>, BackupError> {
    let (mut files, mut dirs) = (Vec::new(), vec![root.join(folder)]);
    while let Some(dir) = dirs.pop() {
        for entry in entries(&dir)? {
            let path = entry.path();
            let failed = |error| store_error(&path, &error);
            let name = path.strip_prefix(root).unwrap_or(&path).to_string_lossy().into_owned();
            // An unfinished upload is named `NAME#NUMBER`.
            let is_listed = name.as_str() > after && !name.contains('#');
            if !is_listed && entry.file_type().is_ok_and(|kind| kind.is_file()) {
                continue;
            }
            // Retention may have deleted it meanwhile.
            let Some(found) = file_ops::metadata(&path).map_err(failed)? else { continue };
            if found.is_dir() {
                dirs.push(path);
            } else if is_listed {
                let since_epoch = found.modified().map_err(failed)?.duration_since(UNIX_EPOCH);
                let stored_ms = since_epoch.unwrap_or_default().as_millis() as u64;
                files.push(ListedFile { name, bytes: found.len(), stored_ms });
            }
        }
    }
    files.compact_sort();
    Ok(files)
}

fn entries(dir: &Path) -> Result<Vec<DirEntry>, BackupError> {
    let entries = file_ops::optional(fs::read_dir(dir).and_then(Iterator::collect));
    let mut entries: Vec<DirEntry> =
        entries.map_err(|error| store_error(dir, &error))?.unwrap_or_default();
    // The root of a volume has this folder, which only root may read.
    entries.retain(|entry| entry.file_name() != "lost+found");
    Ok(entries)
}

fn store_error(path: &Path, error: &io::Error) -> BackupError {
    BackupError::Store(format!("{}: {error}", path.display()))
}

/// Completes a request on this thread. Outside a runtime, `object_store` makes its system calls at
/// once, so the request waits for nothing else.
pub(super) fn block_on<T>(request: impl Future<Output = T>) -> T {
    let mut request = pin!(request);
    loop {
        if let Poll::Ready(response) =
            request.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        {
            return response;
        }
    }
}

/// Performs requests on a few threads, or on this one if none can start.
pub(super) fn in_parallel<R: Sync, T: Send>(
    requests: &[R],
    perform: &(dyn Fn(&R) -> T + Sync),
) -> Vec<T> {
    let perform_all = |chunk: &[R]| chunk.iter().map(perform).collect::<Vec<_>>();
    thread::scope(|scope| {
        let chunks = requests.chunks(requests.len().div_ceil(PARALLEL_PARTS).max(1));
        let spawn = |chunk| {
            thread::Builder::new()
                .spawn_scoped(scope, move || perform_all(chunk))
                .map_err(|_| chunk)
        };
        let threads: Vec<_> = chunks.map(spawn).collect();
        let responses = threads.into_iter().flat_map(|thread| match thread {
            Ok(thread) => thread.join().expect("a panic aborts"),
            Err(chunk) => perform_all(chunk),
        });
        responses.collect()
    })
}
