//! Sends a core's output: buffers through the ring, and pieces by writes that do not block.
//!
//! No operation in the ring refers to a piece, because a client that does not read would pin it for
//! ever. When the socket is full, a copy of the next few bytes goes through the ring instead. Its
//! completion says that the socket has room again, or why it never will.

use std::{
    io::{self, IoSlice, Write},
    mem,
    os::fd::BorrowedFd,
};

use socket2::SockRef;

use super::CoreLoop;
use crate::{
    core::{
        connection::{output::NextOutput, replies::WriteProgress},
        event::CoreEvent,
    },
    origin::{ConnId, TurnTime},
    runtime::ring::ConnTag,
};

/// The bytes that wait in the ring for a full socket.
const WAITING_BYTES_MAX: usize = 1 << 10;

/// A socket whose writes neither block nor fail: they take nothing instead.
struct NonBlockingSocket<'a>(BorrowedFd<'a>);

impl Write for NonBlockingSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
        let sent = SockRef::from(&self.0).send_vectored_with_flags(slices, flags);
        Ok(sent.unwrap_or_else(|error| match error.raw_os_error() {
            Some(errno) if drops_replies(errno) => slices.iter().map(|slice| slice.len()).sum(),
            _ => 0,
        }))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether the client has closed without reading. Its replies are dropped, but the requests up to
/// the end of its input still run.
fn drops_replies(errno: i32) -> bool {
    matches!(errno, libc::EPIPE | libc::ECONNRESET)
}

/// Writes what the socket takes, and copies the next few bytes to an empty buffer.
fn write_plain(
    slices: &[IoSlice<'_>],
    socket: &mut NonBlockingSocket<'_>,
    buffer: &mut Vec<u8>,
) -> io::Result<WriteProgress> {
    let sent = socket.write_vectored(slices)?;
    let mut skipped = sent;
    for slice in slices {
        let rest = &slice[skipped.min(slice.len())..];
        skipped = skipped.saturating_sub(slice.len());
        buffer.extend_from_slice(&rest[..rest.len().min(WAITING_BYTES_MAX - buffer.len())]);
    }
    Ok(WriteProgress { sent, buffered: buffer.len() })
}

impl CoreLoop {
    /// Sends the core's released output and any TLS records, unless a send is in flight. In that
    /// case the core asks again.
    pub(super) fn send(&mut self, conn: ConnId, now: TurnTime) {
        let Some(connection) = self.connections.get(conn) else {
            return;
        };
        if connection.closing || connection.sending || !connection.send_buffer.is_empty() {
            return;
        }
        connection.sent_bytes = 0;
        let next = match &mut connection.tls {
            None => self.core.next_output(conn, &mut connection.send_buffer),
            Some(tls) if tls.accepts_output() => self.core.next_output(conn, tls.output()),
            Some(_) => NextOutput::Nothing,
        };
        let filled = match &mut connection.tls {
            _ if next == NextOutput::Pieces => self.send_pieces(conn, now),
            Some(tls) => tls.fill_send_buffer(&mut connection.send_buffer),
            None => Ok(()),
        };
        match filled {
            Ok(()) => self.send_slice(conn),
            Err(error) => {
                tracing::warn!(%error, "TLS with a client failed");
                self.connections.close(conn);
            }
        }
    }

    /// Writes pieces to the socket, and fills the send buffer if that is full.
    #[inline(never)]
    fn send_pieces(&mut self, conn: ConnId, now: TurnTime) -> io::Result<()> {
        let connection = self.connections.get(conn).expect("the caller has found it");
        let (fd, mut tls, buffer) = connection.output_parts();
        let (socket, mut result) = (&mut NonBlockingSocket(fd), Ok(()));
        self.core.send_pieces(conn, &mut |slices| {
            let written = match &mut tls {
                None => write_plain(slices, socket, buffer),
                Some(tls) => tls.write_slices(slices, socket, buffer),
            };
            written.map_err(|error| result = Err(error)).unwrap_or_default()
        });
        if buffer.is_empty() {
            self.core.step(CoreEvent::Sent { conn, bytes: 0 }, now, &mut self.actions);
            self.has_sent_pieces = true;
        }
        result
    }

    /// Starts a send from the send buffer, if that has any bytes.
    pub(super) fn send_slice(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.get(conn) else {
            return;
        };
        if connection.closing || connection.send_buffer.is_empty() {
            return;
        }
        connection.sending = true;
        // SAFETY: `send_buffer` is not touched while `sending`, and the connection stays in its
        // slot until the completion.
        unsafe { self.ring.send(conn, connection.fd(), connection.next_send_chunk()) };
    }

    pub(super) fn on_send_completion(
        &mut self,
        tag: ConnTag,
        result: Result<usize, i32>,
        now: TurnTime,
    ) {
        let (conn, connection) = self.connections.by_tag(tag);
        connection.sending = false;
        if connection.closing {
            return self.connections.release_if_finished(conn);
        }
        let result = match result {
            Err(errno) if drops_replies(errno) => {
                Ok(connection.send_buffer.len() - connection.sent_bytes)
            }
            _ => result,
        };
        match result {
            Ok(bytes) if bytes > 0 => {
                connection.sent_bytes += bytes;
                let is_complete = connection.sent_bytes >= connection.send_buffer.len();
                let (bytes, buffer) = match &mut connection.tls {
                    None => (bytes, is_complete.then(|| mem::take(&mut connection.send_buffer))),
                    Some(tls) if is_complete => {
                        connection.send_buffer = Vec::new();
                        connection.sent_bytes = 0;
                        self.tls_ready_to_send.push(conn);
                        tls.on_sent()
                    }
                    Some(_) => (0, None),
                };
                if !is_complete {
                    self.partial_sends.push(conn);
                }
                if let Some(buffer) = buffer {
                    self.core.recycle_buffer(buffer);
                }
                if bytes > 0 {
                    self.core.step(CoreEvent::Sent { conn, bytes }, now, &mut self.actions);
                }
            }
            Err(libc::EINTR | libc::EAGAIN) => self.partial_sends.push(conn),
            _ => self.connections.close(conn),
        }
    }
}
