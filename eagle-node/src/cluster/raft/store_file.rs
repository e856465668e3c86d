//! The storage backend of the database in [`super::store`]: a file that records failed syncs.
//!
//! After a failed sync the kernel may have dropped the dirty pages. The next sync still succeeds
//! and proves nothing (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020).
//! So a failed sync is final, as for pools. A restart reads what is really on disk.

use std::{
    fs::{File, OpenOptions},
    io,
    ops::Bound,
    os::fd::AsRawFd as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use redb::{BackendError, StorageBackend, backends::FileBackend};

/// A file that records failed syncs. See the [module](self).
#[derive(Debug)]
pub(super) struct Medium {
    file: FileBackend,
    has_failed: Arc<AtomicBool>,
}

type Result<T> = std::result::Result<T, BackendError>;

impl Medium {
    /// Opens or creates a file. `has_failed` is set when a sync fails.
    pub(super) fn open(path: &Path, has_failed: &Arc<AtomicBool>) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(path)?;
        forget(&file);
        Ok(Self { file: FileBackend::new(file), has_failed: Arc::clone(has_failed) })
    }
}

/// Drops a file's clean pages from the page cache, so that reads come from the disk.
fn forget(file: &File) {
    // SAFETY: no memory is passed. The advice may be ignored.
    let _ = unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

impl StorageBackend for Medium {
    fn len(&self) -> Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> Result<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> Result<()> {
        self.file.sync_data().inspect_err(|_| self.has_failed.store(true, Ordering::Release))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.file.write(offset, data)
    }

    fn close(&self) -> Result<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<()> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<()> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<()> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool> {
        self.file.query_lock_range(start, end)
    }
}
