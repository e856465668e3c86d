//! Blocking file operations: the one way to look for a file, and to read, replace or remove a small
//! one.
//!
//! - Only "not found" means that a file is absent. `Path::exists` and its relatives take any error
//!   for that, so `.clippy.toml` forbids them.
//! - [`replace`] and [`remove`] are durable if they succeed, and change nothing if they fail. If
//!   even their rollback fails, the file is whole: the old one or the new.

use std::{
    fs::{self, File, Metadata},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    thread,
    time::Duration,
};

use eagle_pmem::sync_directory;

/// The pauses between the attempts of [`retry`].
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(100)];

/// Whether an error says that a path does not exist.
pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

/// Whether an error says that a directory cannot be written.
pub(crate) fn is_read_only(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem)
}

/// The result of an operation on a file that need not exist.
pub(crate) fn optional<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_absent(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// Repeats an operation after an error that may be transient, for a caller that cannot report it.
pub(crate) fn retry<T>(mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for delay in RETRY_DELAYS {
        match operation() {
            Err(error) if !is_absent(&error) && !is_read_only(&error) => thread::sleep(delay),
            result => return result,
        }
    }
    operation()
}

/// Adds the operation and its path to the message of an error.
pub(crate) fn with_path(error: &io::Error, doing: &str, path: &Path) -> io::Error {
    io::Error::new(error.kind(), format!("cannot {doing} {}: {error}", path.display()))
}

pub(crate) fn metadata(path: &Path) -> io::Result<Option<Metadata>> {
    optional(fs::metadata(path))
}

pub(crate) fn exists(path: &Path) -> io::Result<bool> {
    Ok(metadata(path)?.is_some())
}

pub(crate) fn is_file(path: &Path) -> io::Result<bool> {
    // With `metadata`, rustc tests the mode of a missing file too, which Valgrind reports.
    Ok(optional(fs::metadata(path).map(|found| found.is_file()))? == Some(true))
}

pub(crate) fn is_dir(path: &Path) -> io::Result<bool> {
    Ok(optional(fs::metadata(path).map(|found| found.is_dir()))? == Some(true))
}

pub(crate) fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    optional(fs::read(path))
}

/// Invalid UTF-8 is replaced, so that the caller's parser judges a damaged file.
pub(crate) fn read_text(path: &Path) -> io::Result<Option<String>> {
    Ok(read(path)?.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// The directory of a file. A bare name is in the working directory.
pub(crate) fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Makes the names in a directory durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    sync_directory(&File::open(dir)?)
}

/// The bytes that a file system has available.
pub(crate) fn free_bytes(stats: &rustix::fs::StatVfs) -> u64 {
    eagle_pmem::free_bytes_from_blocks(stats.f_bavail, stats.f_blocks, stats.f_frsize)
}

/// Gives a new file the permissions of another, unless its file system has no `chmod`.
pub(crate) fn copy_permissions(from: &Metadata, to: &File) -> io::Result<()> {
    let lacks_chmod = |code| code == libc::EPERM || eagle_pmem::is_unsupported(code);
    match to.set_permissions(from.permissions()) {
        Err(error) if error.raw_os_error().is_some_and(lacks_chmod) => Ok(()),
        result => result,
    }
}

/// Removes a file of any size, if it exists. That is not durable yet.
pub(crate) fn unlink(path: &Path) -> io::Result<()> {
    optional(fs::remove_file(path)).map(drop)
}

/// Atomically replaces or creates a small file. Each attempt writes a new file, so it never relies
/// on data that an earlier one has failed to sync.
pub(crate) fn replace(path: &Path, contents: &[u8]) -> io::Result<()> {
    change_durably(path, Some(contents))
}

/// The same, but it overwrites the file if the disk has no space for a second one.
pub(crate) fn replace_even_if_full(path: &Path, contents: &[u8]) -> io::Result<()> {
    replace(path, contents).or_else(|error| match error.kind() {
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => fs::write(path, contents),
        _ => Err(error),
    })
}

/// Removes a small file, if it exists.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    change_durably(path, None)
}

fn change_durably(path: &Path, contents: Option<&[u8]>) -> io::Result<()> {
    let change = |contents| match contents {
        Some(contents) => write_and_rename(path, contents),
        None => unlink(path),
    };
    // Only a rollback needs the old contents, so a file with a bad sector can be replaced.
    let before = read(path);
    let directory = File::open(directory_of(path))?;
    change(contents)?;
    let synced = sync_directory(&directory);
    if let (Err(_), Ok(before)) = (&synced, &before) {
        // The caller continues with the old contents, so the next start must see them too. If that
        // fails as well, the first error is more useful.
        drop(retry(|| change(before.as_deref())).and_then(|()| sync_directory(&directory)));
    }
    synced
}

/// Writes a temporary file next to `path`, and renames it to `path`.
fn write_and_rename(path: &Path, contents: &[u8]) -> io::Result<()> {
    const MODE: u32 = 0o644;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temp_path = path.with_file_name(format!("{name}.{}.tmp", std::process::id()));
    let write = || {
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(MODE).open(&temp_path)?;
        if let Some(old) = metadata(path)? {
            copy_permissions(&old, &file)?;
        }
        file.write_all(contents)?;
        file.sync_all()?;
        fs::rename(&temp_path, path)
    };
    // A partial file that stays only takes space.
    write().inspect_err(|_| drop(unlink(&temp_path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_or_not_at_all() {
        // The file mode is preserved. On failure, the old file is untouched and no temporary file
        // remains.
        use std::os::unix::fs::PermissionsExt as _;
        let dir = std::env::temp_dir().join(format!("eagle-rewrite-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let path = dir.join("eagle.conf");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        replace(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(replace(&dir.join("no/such/folder"), b"x").is_err());
        // A directory cannot be replaced by a file.
        let subdir = dir.join("folder");
        fs::create_dir(&subdir).unwrap();
        assert!(replace(&subdir, b"x").is_err());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 2);
        fs::remove_dir_all(&dir).unwrap();
    }
}
