//! Receives input, either into the ring's shared buffers or directly into a buffer of the core.
//!
//! The latter is for the rest of a large request. It saves a copy, and most of the turns.

use std::mem;

use super::{
    super::{
        connection::Receiving,
        ring::{self, Input, Tag},
    },
    CoreLoop,
};
use crate::{
    core::event::Event,
    origin::{ConnId, Now},
};

impl CoreLoop {
    pub(super) fn received(
        &mut self,
        tag: Tag,
        result: Result<usize, i32>,
        input: Option<Input>,
        more: bool,
        now: Now,
    ) {
        let (conn, connection) = self.connections.of(tag);
        if !more {
            connection.receiving = Receiving::Off;
        }
        if let Some(buffer) = connection.filling.take() {
            return self.filled(conn, buffer, result, now);
        }
        assert!(input.is_some() || result.unwrap_or(0) == 0, "input comes in a buffer");
        if connection.dismissed.is_some() {
            return self.throw_away(conn, result, input, more);
        }
        let told = !connection.closing;
        connection.hasty &= !matches!(result, Ok(bytes) if bytes < ring::BUFFER_SIZE);
        match result {
            Ok(0) if told && connection.tls.as_mut().is_some_and(|tls| tls.ends_later()) => {
                connection.ended = true;
            }
            Ok(0) if told => {
                connection.ended = true;
                self.core.step(Event::EndOfStream { conn }, now, &mut self.actions);
            }
            Ok(_) => {
                if let Some(input) = input.as_ref().filter(|_| told) {
                    let bytes = self.ring.bytes(input);
                    match &mut connection.tls {
                        None => {
                            let is_full = bytes.len() == ring::BUFFER_SIZE;
                            self.core.step(Event::Received { conn, bytes }, now, &mut self.actions);
                            if is_full && more && self.core.wants_rest(conn) {
                                self.receive_in_turns(conn);
                            }
                        }
                        Some(tls) if tls.waits() => {
                            if !mem::replace(&mut tls.is_queued, true) {
                                self.handshakes.push_back(conn);
                            }
                            if !tls.wait(bytes) {
                                self.connections.close(conn);
                            }
                        }
                        Some(tls) => {
                            let decrypted = tls.decrypt(bytes, &mut self.plain);
                            self.decrypted(conn, decrypted, now);
                        }
                    }
                }
            }
            Err(libc::ENOBUFS) if told => return self.starved.push_back(conn),
            // Paused, or spurious. It is rearmed below unless it is still paused.
            Err(libc::ENOBUFS | libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {}
            Err(_) => self.connections.close(conn),
        }
        if let Some(input) = input {
            self.ring.give_back(input);
        }
        if !more {
            self.receive(conn);
            self.connections.settle(conn);
        }
    }

    /// Handles the completion of a receive into the core's buffer.
    fn filled(&mut self, conn: ConnId, mut buffer: Vec<u8>, result: Result<usize, i32>, now: Now) {
        let Some(connection) = self.connections.get(conn) else {
            return;
        };
        if connection.dismissed.is_some() {
            return self.throw_away(conn, result, None, false);
        }
        if connection.closing {
            return self.connections.settle(conn);
        }
        // The next request may be just as large.
        connection.hasty = true;
        connection.ended = result == Ok(0);
        let bytes = result.unwrap_or(0);
        // SAFETY: the kernel has written this many bytes after the existing ones.
        unsafe { buffer.set_len(buffer.len() + bytes) };
        self.core.step(Event::Filled { conn, buffer, bytes }, now, &mut self.actions);
        match result {
            Ok(0) => self.core.step(Event::EndOfStream { conn }, now, &mut self.actions),
            Ok(_) | Err(libc::ECANCELED | libc::EINTR | libc::EAGAIN) => {}
            Err(_) => self.connections.close(conn),
        }
        self.receive(conn);
        self.connections.settle(conn);
    }

    pub(super) fn pause(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.get(conn) {
            connection.paused = true;
        }
        self.receive_in_turns(conn);
    }

    /// Limits a connection to one input buffer per turn, instead of everything in its socket.
    fn receive_in_turns(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.get(conn) else {
            return;
        };
        connection.hasty = true;
        if connection.receiving == Receiving::On && connection.filling.is_none() {
            connection.receiving = Receiving::Stopping;
            self.ring.stop_receiving(conn);
        }
    }

    pub(super) fn resume(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.get(conn) {
            connection.paused = false;
        }
        self.receive(conn);
    }

    /// Arms a connection's receive, if it is off and should be on.
    pub(super) fn receive(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.get(conn)
            && connection.wants_input()
        {
            connection.receiving = Receiving::On;
            let is_plain = connection.tls.is_none() && connection.dismissed.is_none();
            if is_plain && let Some((mut buffer, bytes)) = self.core.lend_input(conn) {
                // SAFETY: the connection keeps the buffer untouched until the completion, and stays
                // in its place until then.
                unsafe {
                    self.ring.receive_behind(conn, connection.fd(), &mut buffer, bytes);
                }
                connection.filling = Some(buffer);
            } else if connection.hasty {
                self.ring.receive_once(conn, connection.fd());
            } else {
                self.ring.receive(conn, connection.fd());
            }
        }
    }

    /// Rearms connections that found no buffer, in order and no more than there are buffers. If
    /// thousands retried at once, most would keep finding none.
    pub(super) fn feed(&mut self) {
        for _ in 0..self.starved.len().min(ring::BUFFERS.into()) {
            if let Some(conn) = self.starved.pop_front() {
                self.receive(conn);
            }
        }
    }
}
