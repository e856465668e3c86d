//! The sockets from which a core may receive a long string directly into its log, bypassing its
//! ring (the queue of asynchronous I/O).
//!
//! The core and the runtime share one thread, but each owns its own state. So both hold this table,
//! and its lock is never contended.
//!
//! Invariant: a descriptor is only here while its connection is open, does not use TLS, and is
//! written by no other thread.

use std::{
    io::{self, Read},
    os::fd::{AsRawFd, BorrowedFd, RawFd},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use crate::{core::event::SocketIo, origin::ConnId};

/// The sockets, by connection index.
#[derive(Clone, Debug, Default)]
pub(super) struct DirectSockets(Arc<Mutex<Vec<Option<SocketEntry>>>>);

#[derive(Clone, Copy, Debug)]
struct SocketEntry {
    generation: u32,
    fd: RawFd,
}

impl DirectSockets {
    /// Lets the core use this connection's socket.
    pub(super) fn open(&self, conn: ConnId, fd: BorrowedFd<'_>) {
        let (mut all, at) = (self.lock(), conn.index as usize);
        if all.len() <= at {
            all.resize(at + 1, None);
        }
        all[at] = Some(SocketEntry { generation: conn.generation, fd: fd.as_raw_fd() });
    }

    /// Revokes the core's use of it.
    pub(super) fn close(&self, conn: ConnId) {
        if let Some(socket) = self.lock().get_mut(conn.index as usize) {
            *socket = None;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Option<SocketEntry>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl DirectSockets {
    /// Calls a function with a connection's socket. Returns 0 if it is not in the table.
    fn with_socket(&self, conn: ConnId, operation: impl FnOnce(BorrowedFd<'_>) -> usize) -> usize {
        let all = self.lock();
        let socket = all.get(conn.index as usize).copied().flatten();
        match socket.filter(|socket| socket.generation == conn.generation) {
            // SAFETY: the descriptor is open as long as it is in the table, which is locked.
            Some(socket) => operation(unsafe { BorrowedFd::borrow_raw(socket.fd) }),
            None => 0,
        }
    }
}

impl SocketIo for DirectSockets {
    fn readable_bytes(&self, conn: ConnId) -> usize {
        self.with_socket(conn, |fd| {
            let mut bytes: libc::c_int = 0;
            // SAFETY: the request writes one integer, and the pointer is valid for that.
            let result = unsafe { libc::ioctl(fd.as_raw_fd(), libc::FIONREAD, &raw mut bytes) };
            if result == 0 { usize::try_from(bytes).unwrap_or(0) } else { 0 }
        })
    }

    fn receive(&self, conn: ConnId, into: &mut [u8]) -> usize {
        self.with_socket(conn, |fd| SocketReader(fd).read(into).unwrap_or(0))
    }
}

/// Reads what a socket has now. The end of the stream and errors count as "nothing yet", because
/// they also show up in the ring's next receive.
pub(super) struct SocketReader<'a>(pub(super) BorrowedFd<'a>);

impl Read for SocketReader<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let (start, len) = (into.as_mut_ptr().cast(), into.len());
        // SAFETY: the kernel writes at most `len` bytes at `start`, which is valid for that many.
        match unsafe { libc::recv(self.0.as_raw_fd(), start, len, libc::MSG_DONTWAIT) } {
            bytes @ 1.. => Ok(bytes.unsigned_abs()),
            _ => Err(io::ErrorKind::WouldBlock.into()),
        }
    }
}
