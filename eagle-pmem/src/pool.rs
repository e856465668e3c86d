//! Creates, opens and extends the file of a pool.
//!
//! A *pool* holds a shard's log: two copies of the *superblock* (its metadata), then *extents*, the
//! log's units of allocation.
//!
//! A new file is written under a temporary name: zeros first, then the superblock, then a sync.
//! Only then is it renamed. So every file with the name of a pool is complete.
//!
//! The zeros are written, not only preallocated. The first write to preallocated space also changes
//! file system metadata, which makes each sync slower. On persistent memory, some file systems do
//! not make that change durable.
//!
//! All of this happens at startup, and blocks on the disk. While serving, the runtime does the
//! writing.

use crate::error::PoolError;
use crate::layout::{PAGE_BYTES, SUPERBLOCKS_BYTES};
use crate::superblock::Superblock;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The total size of the extents in a new file, or one extent if that is more. It grows with its
/// first record.
pub(crate) const UNUSED_FILE_BYTES: u64 = 1 << 20;
/// With less free disk space, a new file does not rely on growing later.
pub(crate) const AMPLE_FREE_BYTES: u64 = 256 << 20;
/// The minimum total size of its extents then.
const NEW_FILE_BYTES_MIN: u64 = 8 << 20;
/// The minimum number of its extents then: two open and two reserved.
const NEW_FILE_EXTENTS_MIN: u64 = 4;

/// The unit in which the system reports a file's allocated space.
const BLOCK_BYTES: u64 = 512;

/// A shard's pool file, open for reading and writing.
#[derive(Debug)]
pub struct PoolFile {
    file: Arc<File>,
    path: PathBuf,
    superblock: Superblock,
    is_new: bool,
    may_write: bool,
    needs_upgrade: bool,
    bytes: u64,
}

impl PoolFile {
    /// Durably creates a zero-filled file with this superblock. An unfinished file from an earlier
    /// attempt is overwritten.
    ///
    /// # Errors
    /// On an I/O error, or if the file already exists.
    pub fn create(path: &Path, superblock: &Superblock) -> Result<Self, PoolError> {
        let to_error =
            |operation| move |source| PoolError::File { path: path.to_owned(), operation, source };
        if path.try_exists().map_err(to_error("create"))? {
            return Err(to_error("create")(io::ErrorKind::AlreadyExists.into()));
        }
        let temp_path = path.with_extension("pool.new");
        let extent = superblock.extent_bytes as u64;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true);
        let file = options.open(&temp_path).map_err(to_error("create"))?;
        let extents = if lacks_space(&file, AMPLE_FREE_BYTES) {
            NEW_FILE_EXTENTS_MIN.max(NEW_FILE_BYTES_MIN / extent)
        } else {
            UNUSED_FILE_BYTES.div_ceil(extent)
        };
        let bytes = SUPERBLOCKS_BYTES as u64 + extents * extent;
        // The file system places later blocks after these, so they must be aligned too.
        let is_dax = crate::mapping::probe_sync(&file).is_ok();
        let bytes = if is_dax { huge_page_end(&file, bytes) } else { bytes };
        allocate(&file, 0..bytes).map_err(to_error("allocate space for"))?;
        write_zeros(&file, 0..bytes).and_then(|()| file.sync_all()).map_err(to_error("fill"))?;
        drop_page_cache(&file, bytes);
        let mut pool = Self {
            file: Arc::new(file),
            path: path.to_owned(),
            superblock: *superblock,
            is_new: true,
            may_write: true,
            needs_upgrade: false,
            bytes,
        };
        // Both copies, so that the pool survives the loss of one.
        pool.write_superblock(superblock)?;
        pool.write_superblock(superblock)?;
        std::fs::rename(&temp_path, path).map_err(to_error("name"))?;
        sync_parent_dir(path).map_err(to_error("name"))?;
        Ok(pool)
    }

    /// Opens an existing pool file.
    ///
    /// # Errors
    /// If it cannot be opened, or is not a pool that this program supports.
    pub fn open(path: &Path) -> Result<Self, PoolError> {
        Self::open_with_access(path, true)
    }

    /// Opens a pool file read-only.
    ///
    /// # Errors
    /// As [`PoolFile::open`].
    pub fn open_read_only(path: &Path) -> Result<Self, PoolError> {
        Self::open_with_access(path, false)
    }

    fn open_with_access(path: &Path, may_write: bool) -> Result<Self, PoolError> {
        let to_error =
            |operation| move |source| PoolError::File { path: path.to_owned(), operation, source };
        let file =
            OpenOptions::new().read(true).write(may_write).open(path).map_err(to_error("open"))?;
        let bytes = file.metadata().map_err(to_error("look at"))?.len();
        let mut superblocks = [0; SUPERBLOCKS_BYTES];
        // An unreadable copy counts as an older one, which is written again.
        crate::filesystem::read_or_zero(&file, &mut superblocks, 0).map_err(to_error("read"))?;
        let superblock = Superblock::newest(&superblocks)
            .map_err(|source| PoolError::Superblock { path: path.to_owned(), source })?;
        let needs_upgrade = superblock.has_older_copy(&superblocks);
        Ok(Self {
            file: Arc::new(file),
            path: path.to_owned(),
            superblock,
            is_new: false,
            may_write,
            needs_upgrade,
            bytes,
        })
    }

    /// Writes the required format version to both copies of the superblock, after which older
    /// programs reject the pool. Call it before anything new is written.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn upgrade_format(&mut self) -> Result<(), PoolError> {
        if self.needs_upgrade && self.may_write {
            let superblock = self.superblock;
            self.write_superblock(&superblock)?;
            self.write_superblock(&superblock)?;
            self.needs_upgrade = false;
        }
        Ok(())
    }

    /// Writes the next generation of the superblock, and waits until it is durable.
    ///
    /// # Errors
    /// On an I/O error. The previous generation then stays valid.
    pub fn write_superblock(&mut self, superblock: &Superblock) -> Result<(), PoolError> {
        let next = Superblock { generation: self.superblock.generation + 1, ..*superblock };
        let written = self
            .file
            .write_all_at(&next.to_bytes(), next.copy_offset())
            .and_then(|()| self.file.sync_data());
        let to_error = |source| PoolError::File {
            path: self.path.clone(),
            operation: "write the superblock of",
            source,
        };
        written.map_err(to_error)?;
        self.superblock = next;
        Ok(())
    }

    /// Prepares the file for a DAX (persistent memory) mapping: afterwards each extent's header has
    /// space, all space has been written once, and all of it is durable. Returns the ranges without
    /// space, which include the part of the last extent that is beyond the end of the file.
    ///
    /// # Errors
    /// On an I/O error, such as lack of space.
    pub(crate) fn prepare_for_dax(&mut self) -> Result<Vec<Range<u64>>, PoolError> {
        let end = huge_page_end(&self.file, self.bytes.next_multiple_of(PAGE_BYTES));
        let fill = || {
            if end > self.bytes {
                allocate_zeroed(&self.file, self.bytes..end)?;
            }
            let mut left = Vec::new();
            for unwritten in holes(&self.file)? {
                self.fill_around_holes(unwritten, &mut left)?;
            }
            left.extend(Some(end..self.extent_boundary(end)).filter(|rest| !rest.is_empty()));
            self.file.sync_all().map(|()| left)
        };
        let left = fill().map_err(|source| self.fill_error(source))?;
        self.bytes = end;
        Ok(left)
    }

    /// Zeroes the allocated parts and the headers in an unwritten range. Adds the rest to `left`.
    fn fill_around_holes(&self, range: Range<u64>, left: &mut Vec<Range<u64>>) -> io::Result<()> {
        let unallocated = crate::filesystem::unallocated_parts(&self.file, range.clone());
        let mut done = range.start;
        for mut hole in unallocated.unwrap_or_else(|| vec![range.clone()]) {
            hole.start = hole.start.max(SUPERBLOCKS_BYTES as u64);
            while !hole.is_empty() {
                let header = self.extent_boundary(hole.start);
                if header > hole.start {
                    write_zeros(&self.file, done..hole.start)?;
                    done = header.min(hole.end);
                    left.push(hole.start..done);
                }
                hole.start = header + PAGE_BYTES;
            }
        }
        write_zeros(&self.file, done..range.end)
    }

    /// The first start of an extent at or after this offset.
    fn extent_boundary(&self, offset: u64) -> u64 {
        let first = SUPERBLOCKS_BYTES as u64;
        first + offset.saturating_sub(first).next_multiple_of(self.superblock.extent_bytes as u64)
    }

    pub(crate) fn fill_error(&self, source: io::Error) -> PoolError {
        PoolError::File { path: self.path.clone(), operation: "fill", source }
    }

    /// Durably fills these ranges of a file on persistent memory with zeros. It also allocates the
    /// page before each, which may be a header, and the rest of the file's last huge page.
    ///
    /// # Errors
    /// On an I/O error, such as lack of space.
    pub(crate) fn fill_for_dax(&self, ranges: &[Range<u64>]) -> io::Result<()> {
        let (Some(first), Some(last)) = (ranges.first(), ranges.last()) else { return Ok(()) };
        allocate(&self.file, first.start - PAGE_BYTES..huge_page_end(&self.file, last.end))?;
        ranges.iter().try_for_each(|range| write_zeros(&self.file, range.clone()))?;
        self.file.sync_data()
    }

    /// Durably extends the file with zeros in this range.
    ///
    /// # Errors
    /// On an I/O error, such as lack of space.
    pub(crate) fn extend(&self, range: Range<u64>) -> io::Result<()> {
        allocate_zeroed(&self.file, range)?;
        self.file.sync_data()
    }

    /// Extends the file with zeros in this small range, so that it can be written. They are not
    /// durable yet.
    ///
    /// # Errors
    /// On an I/O error, such as lack of space.
    pub(crate) fn allocate_zeroed(&self, range: Range<u64>) -> io::Result<()> {
        allocate_zeroed(&self.file, range)
    }

    /// The ranges that may have no disk space. Empty if the file is read-only.
    ///
    /// # Errors
    /// On an I/O error.
    pub(crate) fn holes(&self) -> Result<Vec<Range<u64>>, PoolError> {
        let found = if self.may_write { holes(&self.file) } else { Ok(Vec::new()) };
        let unallocated = |hole: Range<u64>| {
            crate::filesystem::unallocated_parts(&self.file, hole.clone()).unwrap_or(vec![hole])
        };
        found.map(|holes| holes.into_iter().flat_map(unallocated).collect()).map_err(|source| {
            PoolError::File { path: self.path.clone(), operation: "look for holes in", source }
        })
    }

    /// Starts read-ahead of all extent headers. Recovery reads them one by one, and would otherwise
    /// wait for the disk each time. The page cache may be empty, because the log's writes can
    /// bypass it.
    pub fn read_headers_ahead(&self) {
        let end = self.file.metadata().map_or(self.bytes, |metadata| metadata.len());
        for header in (SUPERBLOCKS_BYTES as u64..end).step_by(self.superblock.extent_bytes) {
            let (start, len) = (header as libc::off_t, PAGE_BYTES as libc::off_t);
            // SAFETY: no memory is passed. The advice may be ignored.
            let _ = unsafe {
                libc::posix_fadvise(self.file.as_raw_fd(), start, len, libc::POSIX_FADV_WILLNEED)
            };
        }
    }

    /// Whether the file may be unable to grow by `bytes`. False if that is unknown.
    pub(crate) fn lacks_space(&self, bytes: u64) -> bool {
        lacks_space(&self.file, bytes)
    }

    /// The file's allocated size in bytes, or 0 if that is unknown.
    pub fn allocated_bytes(&self) -> u64 {
        self.file.metadata().map_or(0, |metadata| metadata.blocks() * BLOCK_BYTES)
    }

    /// Records that the log has written a new superblock.
    pub(crate) fn set_superblock(&mut self, superblock: &Superblock) {
        self.superblock = *superblock;
    }

    /// The superblock.
    pub const fn superblock(&self) -> &Superblock {
        &self.superblock
    }

    /// Its path, as given.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether it was just created, and so is empty.
    pub const fn is_new(&self) -> bool {
        self.is_new
    }

    /// Whether it may be written to.
    pub const fn may_write(&self) -> bool {
        self.may_write
    }

    /// Its length in bytes when it was opened.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Its open file, without a new descriptor.
    pub fn shared_file(&self) -> Arc<File> {
        Arc::clone(&self.file)
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }
}

impl AsFd for PoolFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// How far to allocate a file on persistent memory that must reach `end`. A file system provides
/// huge pages only if it allocates each in one piece. A nearly full one is not asked for that.
pub fn huge_page_end(file: &File, end: u64) -> u64 {
    let len = file.metadata().map_or(u64::MAX, |metadata| metadata.len());
    let aligned = end.next_multiple_of(crate::mapping::HUGE_PAGE_BYTES as u64);
    if end >= len && !lacks_space(file, aligned - len + NEW_FILE_BYTES_MIN) { aligned } else { end }
}

fn lacks_space(file: &File, bytes: u64) -> bool {
    crate::filesystem::free_bytes(file).is_ok_and(|left| left < bytes)
        || crate::filesystem::bytes_below_size_limit(file).is_ok_and(|left| left < bytes)
}

/// Preallocates space, if the file system supports that.
pub(crate) fn allocate(file: &File, range: Range<u64>) -> io::Result<()> {
    let (start, len) = (range.start as libc::off_t, (range.end - range.start) as libc::off_t);
    // SAFETY: the descriptor is open.
    let done = unsafe { libc::fallocate(file.as_raw_fd(), 0, start, len) };
    match io::Error::last_os_error() {
        error if done != 0 && error.raw_os_error() != Some(libc::EOPNOTSUPP) => Err(error),
        _ => Ok(()),
    }
}

/// Allocates a range of a file and fills it with zeros.
fn allocate_zeroed(file: &File, range: Range<u64>) -> io::Result<()> {
    allocate(file, range.clone())?;
    write_zeros(file, range)
}

/// Waits for direct writes that a dead process left in flight. File systems wait for those before
/// they change a file's allocation. This call leaves the allocation unchanged.
pub(crate) fn wait_for_writes(file: &File) -> io::Result<()> {
    allocate(file, 0..SUPERBLOCKS_BYTES as u64)
}

/// Drops a synced file from the page cache. The zeros are never read. They are cached in large
/// folios, and a commit that writes a few pages of one would dirty the whole folio.
fn drop_page_cache(file: &File, bytes: u64) {
    // SAFETY: no memory is passed. The advice may be ignored.
    let _ = unsafe {
        libc::posix_fadvise(file.as_raw_fd(), 0, bytes as libc::off_t, libc::POSIX_FADV_DONTNEED)
    };
}

fn write_zeros(file: &File, range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; (range.end - range.start).min(1 << 20) as usize];
    let mut at = range.start;
    while at < range.end {
        let len = (range.end - at).min(zeros.len() as u64);
        file.write_all_at(&zeros[..len as usize], at)?;
        at += len;
    }
    Ok(())
}

/// The ranges of a file that are unallocated or were never written.
fn holes(file: &File) -> io::Result<Vec<Range<u64>>> {
    let end = file.metadata()?.len();
    let mut holes = Vec::new();
    let mut at = 0;
    while let Some(start) = seek(file, at, libc::SEEK_HOLE)?.filter(|start| *start < end) {
        at = seek(file, start, libc::SEEK_DATA)?.unwrap_or(end);
        holes.push(start..at);
    }
    Ok(holes)
}

/// The offset of the next hole or data at or after `from`, if any.
fn seek(file: &File, from: u64, whence: i32) -> io::Result<Option<u64>> {
    // SAFETY: the descriptor is open, and its file position is not used elsewhere.
    let found = unsafe { libc::lseek(file.as_raw_fd(), from as libc::off_t, whence) };
    match io::Error::last_os_error() {
        error if found < 0 && error.raw_os_error() != Some(libc::ENXIO) => Err(error),
        _ => Ok(u64::try_from(found).ok()),
    }
}

/// Syncs a file's directory, which makes its name durable.
pub(crate) fn sync_parent_dir(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    crate::filesystem::sync_directory(&File::open(dir)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SuperblockError, superblock::FORMAT_VERSION_BASE};

    #[test]
    fn a_created_file_is_reopened_unchanged() {
        // A new file is reopened with its superblock. Creating it again fails, and each superblock
        // write is a new generation.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard-00.pool");
        let created = PoolFile::create(&path, &Superblock::sample()).unwrap();
        assert!(created.is_new());
        assert!(matches!(
            PoolFile::create(&path, &Superblock::sample()),
            Err(PoolError::File { operation: "create", .. })
        ));
        let mut found = PoolFile::open(&path).unwrap();
        assert_eq!(found.superblock(), created.superblock());
        assert!(!found.is_new() && found.bytes() == 8192 + (1 << 20));
        found.write_superblock(&Superblock { boot_id: [8; 16], ..Superblock::sample() }).unwrap();
        let again = PoolFile::open(&path).unwrap();
        assert_eq!((again.superblock().generation, again.superblock().boot_id), (3, [8; 16]));
    }

    #[test]
    fn an_older_file_is_upgraded_in_both_copies() {
        // Otherwise an older program would continue with the copy that still has the old version.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard-00.pool");
        let created = PoolFile::create(&path, &Superblock::sample()).unwrap();
        for copy in [1, 0] {
            let mut old = Superblock { generation: 1 + copy, ..Superblock::sample() }.to_bytes();
            old[8] = 1;
            let checksum = crc32fast::hash(&old[..4092]);
            old[4092..].copy_from_slice(&checksum.to_le_bytes());
            created.file().write_all_at(&old, copy % 2 * 4096).unwrap();
        }
        let version = || std::fs::read(&path).map(|file| [file[8], file[4096 + 8]]).unwrap();
        PoolFile::open_read_only(&path).unwrap().upgrade_format().unwrap();
        assert_eq!(version(), [1, 1], "a read-only file is not upgraded");
        PoolFile::open(&path).unwrap().upgrade_format().unwrap();
        assert_eq!(version(), [FORMAT_VERSION_BASE as u8; 2]);
        assert_eq!(PoolFile::open(&path).unwrap().superblock().generation, 4);
    }

    #[test]
    fn a_dax_mapping_gets_whole_huge_pages_and_all_headers() {
        // Written data stays, and so do the holes between the headers.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard-00.pool");
        let created = PoolFile::create(&path, &Superblock::sample()).unwrap();
        let at = |extent: u64| created.bytes() + (extent << 16);
        created.file().write_all_at(&[7; 5000], at(2)).unwrap();
        let mut found = PoolFile::open(&path).unwrap();
        let expected = [at(0) + 4096..at(1), at(1) + 4096..at(2), 2 << 20..at(16)];
        assert_eq!(found.prepare_for_dax().unwrap(), expected);
        assert_eq!(holes(found.file()).unwrap(), expected[..2]);
        let bytes = std::fs::read(&path).unwrap();
        assert!(bytes.len() == 2 << 20 && bytes[at(2) as usize..][..5000] == [7; 5000]);
        found.fill_for_dax(&expected).unwrap();
        assert!(holes(found.file()).unwrap().iter().all(|hole| hole.start >= at(16)));
        assert_eq!(found.file().metadata().unwrap().len(), 4 << 20);
    }

    #[test]
    fn allocated_space_is_no_hole_although_it_is_unwritten() {
        // Otherwise a start on a full disk would not use the space that is reserved for deletes.
        const MB: u64 = 1 << 20;
        let dir = tempfile::tempdir().unwrap();
        let pool = PoolFile::create(&dir.path().join("pool"), &Superblock::sample()).unwrap();
        let part = |nth: u64| (64 + nth) * MB..(65 + nth) * MB;
        let is_tracked = crate::tracks_unwritten_space(pool.file());
        let grow = if is_tracked { allocate } else { allocate_zeroed };
        (0..=40).for_each(|nth| grow(pool.file(), part(2 * nth)).unwrap());
        let expected: Vec<_> = (0..40).map(|nth| part(2 * nth + 1)).collect();
        assert_eq!(pool.holes().unwrap()[1..], expected);
    }

    #[test]
    fn other_files_are_left_alone() {
        // A file that is not a pool is reported with its first bytes, and left unchanged.
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard-00.pool");
        std::fs::write(&path, vec![b'R'; 10_000]).unwrap();
        let error = PoolFile::open(&path).unwrap_err();
        assert!(
            matches!(error, PoolError::Superblock { source: SuperblockError::Magic(_), .. }),
            "{error}"
        );
        assert_eq!(std::fs::read(&path).unwrap(), vec![b'R'; 10_000]);
        assert!(matches!(
            PoolFile::open(&dir.path().join("none")),
            Err(PoolError::File { operation: "open", .. })
        ));
    }
}
