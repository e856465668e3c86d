//! Page faults that can fail. The kernel answers an access to an unreadable page of a mapped file
//! with SIGBUS, but a system call that accesses the same page returns an error.

use super::page_bytes;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The size of one read from persistent memory.
const READ_BYTES: usize = 64 << 10;

/// Whether mapped bytes can be read. Afterwards their pages are in memory.
pub(crate) fn try_fault_in(bytes: &[u8]) -> bool {
    match populate(bytes, libc::MADV_POPULATE_READ) {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EFAULT | libc::EHWPOISON)) => false,
        // Kernels before 5.14 lack that advice.
        Err(_) => pages_of(bytes).all(|page| access_word(page, libc::FUTEX_CMP_REQUEUE)),
        Ok(()) => true,
    }
}

/// Replaces the readable pages of a private file mapping by copies in anonymous memory, which the
/// kernel cannot drop. Other threads may read them meanwhile.
pub(crate) fn copy_on_write(bytes: &[u8]) {
    if populate(bytes, libc::MADV_POPULATE_WRITE).is_err() {
        pages_of(bytes).for_each(|page| _ = access_word(page, libc::FUTEX_WAKE_OP));
    }
}

/// Whether `len` bytes of a file can be read. Persistent memory needs this: a page fault reads
/// nothing there, so it misses a media error that the kernel does not know of yet.
pub(crate) fn try_read(file: &File, start: u64, len: usize) -> bool {
    let mut buffer = vec![0; len.min(READ_BYTES)];
    (0..len).step_by(READ_BYTES).all(|done| {
        let part = &mut buffer[..READ_BYTES.min(len - done)];
        let result = file.read_exact_at(part, start + done as u64);
        !result.is_err_and(|error| is_media_error(&error))
    })
}

/// Whether an error says that the device has lost the data.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::ENODATA | libc::EILSEQ | libc::EHWPOISON))
}

fn pages_of(bytes: &[u8]) -> impl ExactSizeIterator<Item = *const u8> {
    let (start, page) = (bytes.as_ptr(), page_bytes());
    let end = if bytes.is_empty() { 0 } else { start.addr() + bytes.len() };
    (start.addr() / page * page..end).step_by(page).map(move |address| start.with_addr(address))
}

fn populate(bytes: &[u8], advice: i32) -> io::Result<()> {
    let mut pages = pages_of(bytes);
    let (len, Some(first)) = (pages.len() * page_bytes(), pages.next()) else { return Ok(()) };
    // SAFETY: the pages are mapped, and this advice does not change their contents.
    let code = unsafe { libc::madvise(first.cast_mut().cast(), len, advice) };
    if code == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Has the kernel compare the first word of a page, or atomically add 0 to it, by a futex operation
/// that wakes no thread. Returns whether it could.
fn access_word(page: *const u8, operation: i32) -> bool {
    const ADD_ZERO: i32 = libc::FUTEX_OP_ADD << 28;
    let operation = operation | libc::FUTEX_PRIVATE_FLAG;
    // SAFETY: the word is mapped and aligned, and keeps its value.
    let code =
        unsafe { libc::syscall(libc::SYS_futex, page, operation, 0, 0_usize, page, ADD_ZERO) };
    code >= 0 || io::Error::last_os_error().raw_os_error() != Some(libc::EFAULT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_page_fault_is_reported_and_a_copied_page_leaves_the_file() {
        // The second page lies beyond the end of the file. Old kernels get the futex calls.
        let (file, page) = (tempfile::tempfile().unwrap(), page_bytes());
        file.write_all_at(&vec![7; page], 0).unwrap();
        // SAFETY: no other process knows the file.
        let map = || unsafe { memmap2::MmapOptions::new().len(2 * page).map_copy(&file) }.unwrap();
        let (new, old) = (map(), map());
        assert!(try_fault_in(&new[9..page]) && !try_fault_in(&new[9..=page]));
        for operation in [libc::FUTEX_CMP_REQUEUE, libc::FUTEX_WAKE_OP] {
            assert!(pages_of(&old).map(|page| access_word(page, operation)).eq([true, false]));
        }
        copy_on_write(&new);
        file.write_all_at(&[8], 0).unwrap();
        assert_eq!((new[0], old[0]), (7, 7));
    }
}
