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
    os::fd::{AsFd, AsRawFd as _, RawFd},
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
    if TcpStatus::of(socket.as_fd().as_raw_fd()).timeouts >= RETRANSMISSIONS_MAX {
        // The peer gets a reset when it next sends something.
        let _ = SockRef::from(socket).shutdown(Shutdown::Both);
    }
}

/// Whether the peer has yet to acknowledge data, on a socket whose write side is shut down.
pub(crate) fn has_undelivered_data(socket: &impl AsFd) -> bool {
    let mut queued: libc::c_int = 0;
    // SAFETY: the kernel writes one integer, or nothing if the call fails.
    unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut queued) };
    // The FIN counts as a byte.
    queued > 1
}

/// What the kernel knows of the peer of a TCP connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TcpStatus {
    /// How often in a row it has not acknowledged in time. Reading slowly does not count.
    pub(crate) timeouts: u8,
    /// If it has closed, even with its data still unread: at most how long after its last data.
    pub(crate) closed_after: Option<Duration>,
}

impl TcpStatus {
    /// Any other kind of socket counts as healthy and open.
    pub(crate) fn of(socket: RawFd) -> Self {
        const TCP_CLOSE: u8 = 7;
        const TCP_CLOSE_WAIT: u8 = 8;
        let mut len = size_of::<libc::tcp_info>() as libc::socklen_t;
        // SAFETY: the struct has only integers, and the kernel writes at most `len` bytes of it.
        let info = unsafe {
            let mut info: libc::tcp_info = std::mem::zeroed();
            let target = (&raw mut info).cast();
            libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, target, &raw mut len);
            info
        };
        let data_age_ms = info.tcpi_last_data_recv;
        let closed_after_ms = match info.tcpi_state {
            // A FIN carries an acknowledgement, whereas the time of a reset is not recorded.
            TCP_CLOSE_WAIT => Some(data_age_ms.saturating_sub(info.tcpi_last_ack_recv)),
            TCP_CLOSE => Some(data_age_ms),
            _ => None,
        };
        Self {
            // Without a route there are only probes. A live peer limits the rate of its answers.
            timeouts: info.tcpi_retransmits.max(info.tcpi_probes.saturating_sub(2)),
            closed_after: closed_after_ms.map(|ms| Duration::from_millis(ms.into())),
        }
    }
}
