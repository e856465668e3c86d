//! The file below the database of [`super::store`]. It notes when a sync fails.
//!
//! After a failed sync the kernel may have dropped what it was to write. The next sync succeeds all
//! the same and proves nothing (Rebello et al., "Can Applications Recover from fsync Failures?",
//! ATC 2020). So a sync that fails is final, as for pools. A start reads what the disk really has.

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

/// See the [module](self).
#[derive(Debug)]
pub(super) struct Medium {
    file: FileBackend,
    has_failed: Arc<AtomicBool>,
}

type Result<T> = std::result::Result<T, BackendError>;

impl Medium {
    /// Opens a file, or makes it. `has_failed` is set when a sync fails.
    pub(super) fn open(path: &Path, has_failed: &Arc<AtomicBool>) -> io::Result<Self> {
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(path)?;
        forget(&file);
        Ok(Self { file: FileBackend::new(file), has_failed: Arc::clone(has_failed) })
    }
}

/// Drops what the kernel caches of a file and counts as written. Then reads show the disk.
fn forget(file: &File) {
    // SAFETY: no memory is passed. Advice may be refused.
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
