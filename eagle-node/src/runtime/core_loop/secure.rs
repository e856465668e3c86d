//! TLS in the core loop: creates sessions, limits the time spent on handshakes, and decrypts input
//! and encrypts output.

use crate::origin;
use std::io;

use super::CoreLoop;
use crate::{
    core::event::Event,
    origin::{ConnId, Now, Peer},
    os::tls::Tls,
};

/// The approximate time per turn for handshakes, in microseconds. At least one makes progress.
const HANDSHAKES_US: u64 = 500;
/// The handshake timeout, in microseconds.
pub(super) const HANDSHAKE_MAX_US: u64 = 30_000_000;
/// The capacity retained for decrypted input.
const PLAIN_KEPT_MAX: usize = 64 << 10;

/// The minimum interval between log lines about rejected clients, in microseconds, so that garbage
/// cannot fill the disk.
const REFUSALS_EVERY_US: u64 = 1_000_000;

/// Rate-limits the log lines about clients that do not speak TLS correctly.
#[derive(Default)]
pub(super) struct Refusals {
    /// The earliest time for the next line.
    due_us: u64,
    /// Errors suppressed since the last line.
    untold: u64,
}

impl Refusals {
    fn tell(&mut self, error: &io::Error, peer: Option<&Peer>, now: Now) {
        if now.mono_us < self.due_us {
            self.untold += 1;
            return;
        }
        self.due_us = now.mono_us + REFUSALS_EVERY_US;
        let address =
            peer.map_or_else(String::new, |peer| format!(" (addr={})", origin::remote(peer)));
        let untold = match std::mem::take(&mut self.untold) {
            0 => String::new(),
            count => format!(", and {count} more since the last such line"),
        };
        tracing::warn!("Error accepting a client connection: {error}{address}{untold}");
    }
}

/// The connection is rejected.
pub(super) struct TurnedAway;

impl CoreLoop {
    /// Creates the TLS session of a new connection, if it needs one.
    ///
    /// # Errors
    /// The connection is rejected.
    pub(super) fn secure(&mut self, is_tls: bool) -> Result<Option<Box<Tls>>, TurnedAway> {
        if !is_tls {
            return Ok(None);
        }
        if self.core.is_full() {
            // An error reply would need a handshake first, which is not worth the work.
            self.core.turn_away();
            return Err(TurnedAway);
        }
        // `None` if the port was closed while the connection arrived.
        let acceptor = self.acceptor.clone().ok_or(TurnedAway)?;
        match Tls::new(acceptor) {
            Ok(tls) => Ok(Some(Box::new(tls))),
            Err(error) => {
                tracing::warn!(%error, "TLS handshake with a client failed");
                Err(TurnedAway)
            }
        }
    }

    /// Closes connections whose handshakes have timed out.
    pub(super) fn close_undecided(&mut self, now: Now) {
        while let Some(&(conn, until_us)) = self.deadlines.front()
            && until_us <= now.mono_us
        {
            self.deadlines.pop_front();
            if self.connections.get(conn).is_some_and(|connection| connection.is_handshaking()) {
                self.connections.close(conn);
            }
        }
    }

    /// Advances handshakes in order, for a short enough time that other clients do not notice.
    pub(super) fn shake_hands(&mut self, now: Now) -> bool {
        if self.handshakes.is_empty() {
            return false;
        }
        let until_us = self.handles.clock.mono_us() + HANDSHAKES_US;
        for _ in 0..self.handshakes.len() {
            let Some(conn) = self.handshakes.pop_front() else { break };
            if let Some(connection) = self.connections.get(conn)
                && !connection.closing
                && let Some(tls) = &mut connection.tls
            {
                tls.is_queued = false;
                let waiting = tls.take_waiting();
                let mut decrypted = tls.decrypt(&waiting, &mut self.plain);
                if let Ok(ended) = &mut decrypted {
                    *ended |= tls.has_ended;
                }
                self.decrypted(conn, decrypted, now);
                if self.handles.clock.mono_us() >= until_us {
                    break;
                }
            }
        }
        true
    }

    /// Passes decrypted input and any end of stream to the core, or closes the connection on a TLS
    /// error.
    pub(super) fn decrypted(&mut self, conn: ConnId, result: io::Result<bool>, now: Now) {
        if !self.plain.is_empty() {
            let bytes = &mut self.plain[..];
            self.core.step(Event::Received { conn, bytes }, now, &mut self.actions);
            self.plain.clear();
            self.plain.shrink_to(PLAIN_KEPT_MAX);
        }
        match result {
            Ok(false) => {}
            Ok(true) => {
                if let Some(connection) = self.connections.get(conn) {
                    connection.ended = true;
                }
                self.core.step(Event::EndOfStream { conn }, now, &mut self.actions);
            }
            // The client gets a TLS alert when the connection is closed.
            Err(error) => {
                let peer = self.connections.get(conn).and_then(|connection| connection.peer().ok());
                self.refusals.tell(&error, peer.as_ref(), now);
                self.connections.close(conn);
                return;
            }
        }
        // TLS may have its own records to send.
        self.landed.push(conn);
    }

    /// Fills a connection's send buffer with the core's released output and any TLS records.
    /// Returns false if there is nothing to send.
    pub(super) fn fill(&mut self, conn: ConnId) -> bool {
        let Some(connection) = self.connections.get(conn) else { return false };
        let Some(tls) = &mut connection.tls else {
            return self.core.take_output(conn, &mut connection.flying);
        };
        if tls.takes_output() {
            self.core.take_output(conn, tls.output());
        }
        let filled = tls.fill(&mut connection.flying);
        let is_filled = !connection.flying.is_empty();
        if let Err(error) = filled {
            tracing::warn!(%error, "TLS with a client failed");
            self.connections.close(conn);
            return false;
        }
        is_filled
    }
}
