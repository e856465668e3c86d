//! Ends connections between servers when the network stops delivering their packets.
//!
//! TCP doubles its pause after each retransmission, so a connection that outlives a partition stays
//! silent for up to as long again. One that only waits for a reply never learns that its peer has
//! dropped it. A new connection works at once, so the old one must fail early.
//!
//! The peer's kernel does the acknowledging, so a process that is slow to reply is not affected.

use std::{
    io,
    net::Shutdown,
    os::fd::{AsFd, AsRawFd as _},
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};

/// How often an idle connection is probed.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The fifth retransmission comes after about 6 seconds, and the next would wait as long again.
const RETRANSMISSIONS_MAX: u8 = 5;

/// Makes a connection fail once its peer has acknowledged neither data nor probes for this long.
/// The time for which the peer's receive buffer is full counts too.
pub(crate) fn set_ack_timeout(socket: &impl AsFd, timeout: Duration) -> io::Result<()> {
    let socket = SockRef::from(socket);
    let probes = TcpKeepalive::new().with_time(PROBE_INTERVAL).with_interval(PROBE_INTERVAL);
    socket.set_tcp_keepalive(&probes)?;
    socket.set_tcp_user_timeout(Some(timeout))
}

/// Shuts a TCP connection down if it keeps retransmitting. A sender calls this regularly in place
/// of [`set_ack_timeout`] if its peer may stop reading for long, as a Redis that loads an RDB does.
pub(crate) fn close_if_retransmitting(socket: &impl AsFd) {
    // The start of `tcp_info`: the state, the congestion state and the retransmissions in a row.
    let mut info = [0_u8; 3];
    let (fd, mut len) = (socket.as_fd().as_raw_fd(), info.len() as libc::socklen_t);
    let into = info.as_mut_ptr().cast();
    // SAFETY: the kernel writes at most `len` bytes into the array, which outlives the call.
    let result = unsafe { libc::getsockopt(fd, libc::SOL_TCP, libc::TCP_INFO, into, &raw mut len) };
    if result == 0 && info[2] >= RETRANSMISSIONS_MAX {
        // The peer gets a reset when it next sends something.
        let _ = SockRef::from(socket).shutdown(Shutdown::Both);
    }
}
