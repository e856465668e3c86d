//! What a store in a folder does without `object_store` and tokio. The listings of the former skip
//! an entry that cannot be examined, and the latter panics if a thread cannot start.

use std::{
    fs, io,
    path::Path,
    pin::pin,
    task::{Context, Poll, Waker},
    thread,
    time::UNIX_EPOCH,
};

use eagle_shard::compact_sort::CompactSort;

use super::{ListedFile, PARALLEL_PARTS, StoreListing, timeline_folder::TimelineFolder};
use crate::{
    backup::{error::BackupError, name::TimelineId},
    file_ops,
};

/// The sorted names of the folders in a folder.
pub(super) fn list_folders(dir: &Path) -> Result<Vec<String>, BackupError> {
    let mut names = Vec::new();
    visit_entries(dir, &mut |name| {
        names.extend(is_dir(&dir.join(name))?.then(|| name.to_owned()));
        Ok(())
    })?;
    names.compact_sort();
    Ok(names)
}

/// Lists everything below a folder of the store. As in a bucket, the claims come after their
/// timelines, so no timeline seems to lack one.
pub(super) fn list(root: &Path, folder: &str) -> Result<StoreListing, BackupError> {
    let (mut listing, mut folders) = (StoreListing::default(), vec![folder.to_owned()]);
    while let Some(folder) = folders.pop() {
        visit_entries(&root.join(&folder), &mut |name| {
            let name = Path::new(&folder).join(name).to_string_lossy().into_owned();
            if let Some(timeline) = TimelineId::of_folder(&name) {
                TimelineFolder { root, timeline }.add_to(&mut listing)?;
            } else if is_dir(&root.join(&name))? {
                folders.push(name);
            } else if let Some(file) = examine(root, name)? {
                listing.add_file(file);
            }
            Ok(())
        })?;
    }
    Ok(listing)
}

/// `None` if there is no such file.
pub(super) fn examine(root: &Path, name: String) -> Result<Option<ListedFile>, BackupError> {
    let path = root.join(&name);
    let failed = |error| store_error(&path, &error);
    let found = file_ops::metadata(&path).map_err(failed)?;
    let Some(found) = found.filter(|found| !found.is_dir()) else { return Ok(None) };
    let since_epoch = found.modified().map_err(failed)?.duration_since(UNIX_EPOCH);
    let stored_ms = since_epoch.unwrap_or_default().as_millis() as u64;
    Ok(Some(ListedFile { name, bytes: found.len(), stored_ms }))
}

/// Visits the names in a folder, if it exists.
pub(super) fn visit_entries(
    dir: &Path,
    visit: &mut dyn FnMut(&str) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let failed = |error| store_error(dir, &error);
    for entry in file_ops::optional(fs::read_dir(dir)).map_err(failed)?.into_iter().flatten() {
        match entry.map_err(failed)?.file_name().to_str() {
            Some(name) if !is_stray(dir, name) => visit(name)?,
            _ => {}
        }
    }
    Ok(())
}

fn is_dir(path: &Path) -> Result<bool, BackupError> {
    file_ops::is_dir(path).map_err(|error| store_error(path, &error))
}

fn store_error(path: &Path, error: &io::Error) -> BackupError {
    BackupError::Store(format!("{}: {error}", path.display()))
}

/// Whether an entry is inaccessible and has a name that no backup uses, as a volume's `lost+found`.
fn is_stray(dir: &Path, name: &str) -> bool {
    let mut stem = name.bytes().take_while(|byte| *byte != b'.');
    let is_own = name == "claims"
        || !name.starts_with('.') && stem.all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    let error = || fs::read_dir(dir.join(name)).err()?.raw_os_error();
    !is_own && matches!(error(), Some(libc::EACCES | libc::ELOOP))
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
