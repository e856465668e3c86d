//! File system probes, mainly whether overwriting a file's pages can need new space.
//!
//! Some file systems write a page to a new location every time (btrfs, ZFS, bcachefs, NILFS), and
//! others when the page is shared with another file (XFS with reflinks). On a full disk such a
//! write fails, although the page was already allocated. The first kind is recognized by its magic
//! number, since it may not support block sharing. All others are probed for block sharing.

use std::{
    fs::File,
    io,
    mem::MaybeUninit,
    ops::Range,
    os::{fd::AsRawFd, unix::fs::FileExt},
};

/// The magic numbers of copy-on-write file systems (`statfs(2)`).
const COPY_ON_WRITE: [i64; 4] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e, 0x3434];
/// Those of the other local file systems: ext4, XFS, F2FS and tmpfs.
const OTHER_LOCAL: [i64; 4] = [0xef53, 0x5846_5342, 0xf2f5_2010, 0x0102_1994];
/// The size of the block sharing probe: a multiple of every file system's block size.
const PROBE_BYTES: usize = 64 << 10;

/// Whether overwriting this file never needs new space, whatever happens to the file meanwhile. The
/// file is empty before and after.
///
/// # Errors
/// On an I/O error.
pub fn overwrites_in_place(file: &File) -> io::Result<bool> {
    Ok(!COPY_ON_WRITE.contains(&file_system(file)?.f_type) && !shares_blocks(file)?)
}

/// The argument of `FS_IOC_FIEMAP`, which lists the allocated ranges of a file.
#[derive(Default)]
#[repr(C)]
struct AllocationQuery {
    start: u64,
    len: u64,
    flags: u32,
    found: u32,
    capacity: u32,
    reserved: u32,
    /// Each has its offset in the file, its offset on the device, its length, and flags.
    ranges: [[u64; 7]; 32],
}
const FS_IOC_FIEMAP: u32 = 0xc020_660b;

/// The parts of a range that have no disk space. Unlike `SEEK_HOLE`, this tells them from space
/// that is allocated and was never written. `None` if the file system cannot.
pub(crate) fn unallocated_parts(file: &File, mut range: Range<u64>) -> Option<Vec<Range<u64>>> {
    let mut parts = Vec::new();
    while !range.is_empty() {
        let (start, len) = (range.start, range.end - range.start);
        let mut query = AllocationQuery { start, len, ..AllocationQuery::default() };
        query.capacity = query.ranges.len() as u32;
        // SAFETY: an open descriptor, and a query with room for as many ranges as it says.
        if unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP.into(), &raw mut query) } != 0 {
            return None;
        }
        for &[start, _, len, ..] in query.ranges.get(..query.found as usize)? {
            parts.push(range.start..start.min(range.end));
            range.start = start + len;
        }
        if query.found < query.capacity {
            break;
        }
    }
    parts.push(range);
    parts.retain(|part| !part.is_empty());
    Some(parts)
}

/// Whether space from `fallocate` can be relied on without writing it, also after a restart on a
/// full disk.
#[must_use]
pub fn tracks_unwritten_space(file: &File) -> bool {
    file_system(file).is_ok_and(|stat| !COPY_ON_WRITE.contains(&stat.f_type))
        && unallocated_parts(file, 0..1).is_some()
}

/// The free bytes of the file's file system.
///
/// # Errors
/// If `fstatfs` fails.
pub fn free_bytes(file: &File) -> io::Result<u64> {
    let stat = file_system(file)?;
    let block_bytes = u64::try_from(stat.f_bsize).unwrap_or_default();
    Ok(free_bytes_from_blocks(stat.f_bavail, stat.f_blocks, block_bytes))
}

/// The same from the result of `statfs`. A file system that reports no size, such as ramfs, counts
/// as having ample space, so only a failed write shows that it is full.
#[must_use]
pub fn free_bytes_from_blocks(available: u64, total: u64, block_bytes: u64) -> u64 {
    const AMPLE_BYTES: u64 = 1 << 48;
    if total == 0 { AMPLE_BYTES } else { available.saturating_mul(block_bytes) }
}

/// Whether the file is on a local file system that has hardly any free space.
#[must_use]
pub fn is_full_local_disk(file: &File) -> bool {
    /// A copy-on-write file system may report this much that it cannot use.
    const UNUSABLE_BYTES: u64 = 256 << 20;
    let is_local = |kind| COPY_ON_WRITE.contains(&kind) || OTHER_LOCAL.contains(&kind);
    file_system(file).is_ok_and(|stat| is_local(stat.f_type))
        && free_bytes(file).is_ok_and(|bytes| bytes < UNUSABLE_BYTES)
}

/// Whether an error code says that a file system lacks an operation, which no retry changes.
#[must_use]
pub fn is_unsupported(code: i32) -> bool {
    matches!(code, libc::EINVAL | libc::EOPNOTSUPP | libc::ENOSYS)
}

/// Makes the names in an open directory durable, if its file system has that operation.
///
/// # Errors
/// On an I/O error.
pub fn sync_directory(directory: &File) -> io::Result<()> {
    match directory.sync_all() {
        Err(error) if error.raw_os_error().is_some_and(is_unsupported) => Ok(()),
        result => result,
    }
}

/// Whether the file system refuses shared mappings, as FUSE does with direct I/O.
#[must_use]
pub fn refuses_shared_mappings(file: &File) -> bool {
    let mapped = memmap2::MmapOptions::new().len(PROBE_BYTES).map_raw(file);
    let code = mapped.err().and_then(|error| error.raw_os_error());
    code.is_some_and(|code| code == libc::ENODEV || is_unsupported(code))
}

/// By how much the process's file size limit (`ulimit -f`) lets the file grow.
pub(crate) fn bytes_below_size_limit(file: &File) -> io::Result<u64> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the pointer is to a valid `rlimit`.
    if unsafe { libc::getrlimit(libc::RLIMIT_FSIZE, &raw mut limit) } != 0 {
        return Err(io::Error::last_os_error());
    }
    match limit.rlim_cur {
        libc::RLIM_INFINITY => Ok(u64::MAX),
        bytes => Ok(bytes.saturating_sub(file.metadata()?.len())),
    }
}

/// Whether the file is on tmpfs. There, reading a hole through a mapping allocates a page, and the
/// process is killed if the file system is full.
pub(crate) fn is_on_tmpfs(file: &File) -> bool {
    file_system(file).is_ok_and(|stat| stat.f_type == libc::TMPFS_MAGIC)
}

/// Whether the file is on persistent memory, and bypasses the page cache.
pub(crate) fn has_dax_attribute(file: &File) -> bool {
    let (fd, mut stat) = (file.as_raw_fd(), MaybeUninit::<libc::statx>::zeroed());
    // SAFETY: an open descriptor and a buffer of integers, which stays zeroed if the call fails.
    let stat = unsafe {
        libc::statx(fd, c"".as_ptr(), libc::AT_EMPTY_PATH, 0, stat.as_mut_ptr());
        stat.assume_init()
    };
    stat.stx_attributes & libc::STATX_ATTR_DAX as u64 != 0
}

/// Fills `buffer` from `start` on, with zeros for unreadable pages. Returns whether there was none.
///
/// # Errors
/// On any other I/O error, or if the file is too short.
pub(crate) fn read_or_zero(file: &File, buffer: &mut [u8], start: u64) -> io::Result<bool> {
    const PAGE: usize = crate::layout::PAGE_BYTES as usize;
    match file.read_exact_at(buffer, start) {
        Err(error) if crate::mapping::fault::is_media_error(&error) => {}
        result => return result.map(|()| true),
    }
    let mut is_complete = true;
    for (page, at) in buffer.chunks_mut(PAGE).zip((start..).step_by(PAGE)) {
        if file.read_exact_at(page, at).is_err() {
            page.fill(0);
            is_complete = false;
        }
    }
    Ok(is_complete)
}

/// The `statfs` of the file's file system.
fn file_system(file: &File) -> io::Result<libc::statfs> {
    let mut stat = MaybeUninit::<libc::statfs>::zeroed();
    // SAFETY: an open descriptor and a buffer for the result, whose fields are integers, so zeros
    // are valid.
    let (code, stat) =
        unsafe { (libc::fstatfs(file.as_raw_fd(), stat.as_mut_ptr()), stat.assume_init()) };
    if code == 0 { Ok(stat) } else { Err(io::Error::last_os_error()) }
}

/// Whether the file system supports block sharing, tested by cloning a range within this file.
fn shares_blocks(file: &File) -> io::Result<bool> {
    file.write_all_at(&[1; PROBE_BYTES], 0)?;
    let fd = file.as_raw_fd();
    let len = PROBE_BYTES as u64;
    let range = libc::file_clone_range {
        src_fd: fd.into(),
        src_offset: 0,
        src_length: len,
        dest_offset: len,
    };
    // SAFETY: open descriptors, and the argument that this request takes.
    let is_shared = unsafe { libc::ioctl(fd, libc::FICLONERANGE, &raw const range) } == 0;
    file.set_len(0)?;
    Ok(is_shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reflinkable_file_is_not_overwritten_in_place() {
        // The result agrees with an attempt to reflink the file, wherever the tests run. The file
        // is left unchanged.
        let dir = tempfile::tempdir().unwrap();
        let file = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .open(dir.path().join("file"))
            .unwrap();
        let is_in_place = overwrites_in_place(&file).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 0);
        file.write_all_at(&[1; PROBE_BYTES], 0).unwrap();
        let copy = File::create(dir.path().join("copy")).unwrap();
        // SAFETY: open descriptors.
        let is_cloned =
            unsafe { libc::ioctl(copy.as_raw_fd(), libc::FICLONE, file.as_raw_fd()) } == 0;
        assert!(
            !(is_cloned && is_in_place),
            "a file whose blocks can be shared may need new space"
        );
    }
}
