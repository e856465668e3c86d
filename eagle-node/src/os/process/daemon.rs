//! The system calls with which a server moves to the background, and looks up a group.

use std::{ffi::CString, fs::File, io, mem::MaybeUninit, os::fd::AsRawFd as _, ptr};

use rustix::process::{Pid, setsid};

/// Returns the child's ID, or `None` in the child. Call it before any thread starts.
pub(crate) fn fork() -> io::Result<Option<Pid>> {
    // SAFETY: the process has one thread, so the child may continue as usual.
    match unsafe { libc::fork() } {
        -1 => Err(io::Error::last_os_error()),
        id => Ok(Pid::from_raw(id)),
    }
}

/// Starts a new session, and redirects the standard streams.
pub(crate) fn leave_terminal(null_device: &File) {
    // It only fails for the leader of a process group, which a forked child is not.
    let _ = setsid();
    for stream in [libc::STDIN_FILENO, libc::STDOUT_FILENO, libc::STDERR_FILENO] {
        // SAFETY: both descriptors are open, and stay open.
        unsafe { libc::dup2(null_device.as_raw_fd(), stream) };
    }
}

/// The ID of the group with this name or number.
pub(crate) fn group_id(name: &str) -> io::Result<u32> {
    /// It receives the names of all members too.
    const BUFFER_BYTES: usize = 1 << 20;
    let (text, mut buffer) = (CString::new(name)?, vec![0; BUFFER_BYTES]);
    let (mut group, mut found) = (MaybeUninit::<libc::group>::uninit(), ptr::null_mut());
    // SAFETY: all pointers are valid. `found` stays null, or points to `group` once that is filled.
    let (code, id) = unsafe {
        let (group, buffer) = (group.as_mut_ptr(), buffer.as_mut_ptr());
        let code = libc::getgrnam_r(text.as_ptr(), group, buffer, BUFFER_BYTES, &raw mut found);
        (code, found.as_ref().map(|group| group.gr_gid))
    };
    id.or_else(|| name.parse().ok()).ok_or_else(|| match code {
        0 => io::Error::other("there is no such group"),
        code => io::Error::from_raw_os_error(code),
    })
}
