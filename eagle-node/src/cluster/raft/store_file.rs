//! The storage backend of the database in [`super::store`]: a file that records failed syncs.
//!
//! After a failed sync the kernel may have dropped the dirty pages. The next sync still succeeds
//! and proves nothing (Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020).
//! So a failed sync is final, as for the shards' log files. A restart reads what is really on disk.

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
pub(super) struct StoreBackend {
    file: FileBackend,
    has_sync_failed: Arc<AtomicBool>,
}

type BackendResult<T> = std::result::Result<T, BackendError>;

impl StoreBackend {
    /// Opens or creates a file. `has_sync_failed` is set when a sync fails.
    pub(super) fn open(path: &Path, has_sync_failed: &Arc<AtomicBool>) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(path)?;
        drop_page_cache(&file);
        Ok(Self { file: FileBackend::new(file), has_sync_failed: Arc::clone(has_sync_failed) })
    }
}

/// Drops a file's clean pages from the page cache, so that reads come from the disk.
fn drop_page_cache(file: &File) {
    // SAFETY: no memory is passed. The advice may be ignored.
    let _ = unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

impl StorageBackend for StoreBackend {
    fn len(&self) -> BackendResult<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> BackendResult<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> BackendResult<()> {
        self.file.set_len(len)
    }

    fn sync_data(&self) -> BackendResult<()> {
        self.file.sync_data().inspect_err(|_| self.has_sync_failed.store(true, Ordering::Release))
    }

    fn write(&self, offset: u64, data: &[u8]) -> BackendResult<()> {
        self.file.write(offset, data)
    }

    fn close(&self) -> BackendResult<()> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<bool> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<bool> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<()> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<()> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<()> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<bool> {
        self.file.query_lock_range(start, end)
    }
}
