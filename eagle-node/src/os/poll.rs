//! Polls sockets outside of an event loop.

use std::{
    io,
    os::fd::{BorrowedFd, RawFd},
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Whether the peer has closed or reset the connection, even if input is unread. It does not wait.
pub(crate) fn has_peer_closed(socket: BorrowedFd<'_>) -> bool {
    poll(&mut [PollFd::new(&socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
}

/// Waits until a socket is readable or writable, as its two flags request. Returns which ones are
/// ready or have failed. None are after a timeout or a signal.
pub(crate) fn poll_sockets<const N: usize>(
    sockets: [(RawFd, bool, bool); N],
    timeout: Option<Duration>,
) -> io::Result<[bool; N]> {
    let mut polled = sockets.map(|(fd, reads, writes)| libc::pollfd {
        // poll ignores negative descriptors. Otherwise it would report a hang-up continuously.
        fd: if reads || writes { fd } else { -1 },
        events: if reads { libc::POLLIN } else { 0 } | if writes { libc::POLLOUT } else { 0 },
        revents: 0,
    });
    let timeout_ms = timeout.map_or(-1, |time| i32::try_from(time.as_millis()).unwrap_or(i32::MAX));
    // SAFETY: the array is alive during the call, and its length is given.
    let done = unsafe { libc::poll(polled.as_mut_ptr(), N as libc::nfds_t, timeout_ms) };
    let error = io::Error::last_os_error();
    if done < 0 && error.kind() != io::ErrorKind::Interrupted {
        return Err(error);
    }
    Ok(polled.map(|socket| socket.revents != 0))
}
