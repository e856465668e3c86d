//! Finds out whether a process has a file open for writing, also one in another container.
//!
//! From: "Leases" in `fcntl(2)`. The kernel refuses a read lease on such a file.

use std::{fs::File, io, os::fd::AsRawFd as _, path::Path};

/// The `libc` crate lacks it.
const F_SETSIG: libc::c_int = 10;
/// NFS, CIFS and SMB2 also refuse a lease for which their server has granted none (`statfs(2)`).
const NETWORK_FILE_SYSTEMS: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// Whether the file is certainly open for writing. The kernel tells only the file's owner and root.
pub(crate) fn has_writer(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    if rustix::fs::fstatfs(&file).is_ok_and(|it| NETWORK_FILE_SYSTEMS.contains(&(it.f_type as u32)))
    {
        return false;
    }
    // SAFETY: the descriptor is open, and both commands take an integer.
    let control =
        |command, value: libc::c_int| unsafe { libc::fcntl(file.as_raw_fd(), command, value) };
    // Closing the file ends the lease. Until then a writer causes a signal, and SIGIO is fatal.
    control(F_SETSIG, libc::SIGURG) == 0
        && control(libc::F_SETLEASE, libc::F_RDLCK) != 0
        && io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock
}
