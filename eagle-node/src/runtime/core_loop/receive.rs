//! Receives input, either into the ring's shared buffers or directly into a buffer of the core.
//!
//! The latter is for the rest of a large request. It saves a copy, and most of the event loop
//! iterations.
//!
//! The *ring* is the core's queue of asynchronous I/O. A receive is *armed* in it, and a completion
//! with `more` leaves it armed. A connection with `linger_bytes_left` is closing, and only discards
//! input. A *turn* is one event loop iteration.

use super::{
    super::{
        connection::ReceiveState,
        ring::{self, ConnTag, InputChunk},
    },
    CoreLoop,
    tls_io::plaintext_sink,
};
use crate::{
    core::event::CoreEvent,
    origin::{ConnId, TurnTime},
};

impl CoreLoop {
    pub(super) fn on_receive_completion(
        &mut self,
        tag: ConnTag,
        result: Result<usize, i32>,
        input: Option<InputChunk>,
        more: bool,
        now: &mut TurnTime,
    ) {
        let (conn, connection) = self.connections.by_tag(tag);
        if !more {
            connection.receive_state = ReceiveState::Off;
        }
        if let Some(buffer) = connection.receive_buffer.take() {
            return self.on_direct_receive(conn, buffer, result, *now);
        }
        assert!(input.is_some() || result.unwrap_or(0) == 0, "input comes in a buffer");
        if connection.linger_bytes_left.is_some() {
            return self.discard_input(conn, result, input, more);
        }
        let is_open = !connection.closing;
        connection.update_throttle(result, || self.core.wants_in_place_receive(conn));
        match result {
            Ok(0) if is_open && connection.is_handshaking() => self.on_handshake_eof(conn),
            Ok(0) if is_open => {
                connection.has_eof = true;
                self.core.step(CoreEvent::EndOfStream { conn }, *now, &mut self.actions);
            }
            Ok(_) => {
                if let Some(input) = input.as_ref().filter(|_| is_open) {
                    self.on_input(conn, input, more, now);
                }
            }
            Err(libc::ENOBUFS) if is_open => return self.awaiting_buffer.push_back(conn),
            // Paused, or spurious. It is rearmed below unless it is still paused.
            Err(libc::ENOBUFS | libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {}
            Err(_) => self.connections.close(conn),
        }
        if let Some(input) = input {
            self.ring.return_buffer(input);
        }
        if !more {
            self.arm_receive(conn);
            self.connections.release_if_finished(conn);
        }
    }

    /// Handles input in one of the ring's buffers.
    #[inline]
    fn on_input(&mut self, conn: ConnId, input: &InputChunk, more: bool, now: &mut TurnTime) {
        let Some(connection) = self.connections.get(conn) else { return };
        let bytes = self.ring.input_bytes(input);
        let is_full = bytes.len() == ring::INPUT_BUFFER_BYTES;
        match &mut connection.tls {
            None => self.core.step(CoreEvent::Received { conn, bytes }, *now, &mut self.actions),
            Some(tls) if tls.is_handshaking() => {
                if !tls.is_queued() {
                    self.handshakes.push(conn, tls.has_begun_handshake(), now.mono_us);
                }
                tls.queue_input(bytes);
            }
            Some(tls) => {
                let sink = plaintext_sink(
                    &mut self.core,
                    &mut self.actions,
                    &mut self.plaintext,
                    conn,
                    *now,
                );
                let decrypted = tls.decrypt(bytes, sink);
                self.on_decrypted(conn, decrypted, *now);
                if is_full {
                    self.receive_records(conn, now);
                }
            }
        }
        if is_full && more && self.core.wants_in_place_receive(conn) {
            self.throttle_input(conn);
        }
    }

    /// Handles the completion of a receive into the core's buffer.
    fn on_direct_receive(
        &mut self,
        conn: ConnId,
        mut buffer: Vec<u8>,
        result: Result<usize, i32>,
        now: TurnTime,
    ) {
        let Some(connection) = self.connections.get(conn) else {
            return;
        };
        if connection.linger_bytes_left.is_some() {
            return self.discard_input(conn, result, None, false);
        }
        if connection.closing {
            return self.connections.release_if_finished(conn);
        }
        // The next request may be just as large.
        connection.is_throttled = true;
        connection.has_eof = result == Ok(0);
        let bytes = result.unwrap_or(0);
        // SAFETY: the kernel has written this many bytes after the existing ones.
        unsafe { buffer.set_len(buffer.len() + bytes) };
        self.core.step(CoreEvent::BufferFilled { conn, buffer, bytes }, now, &mut self.actions);
        match result {
            Ok(0) => self.core.step(CoreEvent::EndOfStream { conn }, now, &mut self.actions),
            Ok(_) | Err(libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {}
            Err(_) => self.connections.close(conn),
        }
        self.arm_receive(conn);
        self.connections.release_if_finished(conn);
    }

    pub(super) fn pause_input(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.get(conn) {
            connection.paused = true;
        }
        self.throttle_input(conn);
    }

    /// Limits a connection to one input buffer per turn, instead of everything in its socket.
    fn throttle_input(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.get(conn) else {
            return;
        };
        connection.is_throttled = true;
        if connection.receive_state == ReceiveState::On && connection.receive_buffer.is_none() {
            connection.receive_state = ReceiveState::Stopping;
            self.ring.stop_receiving(conn);
        }
    }

    pub(super) fn resume_input(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.get(conn) {
            connection.paused = false;
        }
        self.arm_receive(conn);
    }

    /// Arms a connection's receive, if it is off and should be on.
    pub(super) fn arm_receive(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.get(conn)
            && connection.wants_input()
        {
            connection.receive_state = ReceiveState::On;
            let is_plain = connection.tls.is_none() && connection.linger_bytes_left.is_none();
            if is_plain && let Some((mut buffer, bytes)) = self.core.lend_receive_buffer(conn) {
                // SAFETY: the connection keeps the buffer untouched until the completion, and stays
                // in its place until then.
                unsafe {
                    self.ring.receive_append(conn, connection.fd(), &mut buffer, bytes);
                }
                connection.receive_buffer = Some(buffer);
            } else if connection.is_throttled || connection.is_handshaking() {
                self.ring.receive_once(conn, connection.fd());
            } else {
                self.ring.receive(conn, connection.fd());
            }
        }
    }

    /// Rearms connections that found no buffer, in order and no more than there are buffers. If
    /// thousands retried at once, most would keep finding none.
    pub(super) fn rearm_awaiting_buffer(&mut self) {
        for _ in 0..self.awaiting_buffer.len().min(self.ring.input_buffer_count().into()) {
            if let Some(conn) = self.awaiting_buffer.pop_front() {
                self.arm_receive(conn);
            }
        }
    }
}
