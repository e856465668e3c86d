//! How replies leave a core: in a buffer that the runtime takes, or from their pieces.
//!
//! ```text
//!  short replies ──▶ buffer ──▶ next_output ──▶ a send in the ring
//!  log ◀── reference ── pieces ──▶ send_pieces ──▶ a write that does not block
//! ```
//!
//! Both pass the same gates, after the turn's commit.

use std::io::IoSlice;

use super::{
    CloseState,
    replies::{PieceWriter, WriteProgress},
    table::recycle_buffer,
};
use crate::{core::Core, origin::ConnId};

/// What a connection has to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextOutput {
    /// Nothing yet, or an earlier send is still in flight.
    Nothing,
    /// The bytes that are now in the caller's buffer.
    Buffer,
    /// Bytes for [`Core::send_pieces`].
    Pieces,
}

impl Core {
    /// Moves a connection's sendable replies into an empty buffer, unless they are in pieces.
    pub(crate) fn next_output(&mut self, conn: ConnId, into: &mut Vec<u8>) -> NextOutput {
        self.engine.commit_before_output();
        assert!(self.engine.may_send_output(), "no reply leaves before its commit");
        let reached = self.engine.gate.watermarks();
        let Some(session) = self.sessions.all.get_mut(conn) else {
            return NextOutput::Nothing;
        };
        // A demotion opens the gates of the replies that it drops.
        let is_open = match session.close_state {
            CloseState::Immediate => session.client_replies().has_last_replies(),
            state => state != CloseState::Closed,
        };
        if is_open && session.client_replies().take_sendable(reached, into) {
            session.activity.bytes_out += into.len() as u64;
            self.metrics.stats.bytes_out += into.len() as u64;
            self.metrics.stats.writes += 1;
            return NextOutput::Buffer;
        }
        if let Some(buffer) = session.replies.reclaim_buffer() {
            recycle_buffer(&mut self.sessions.spare_buffers, buffer);
        }
        match is_open && session.client_replies().is_sendable(reached) {
            true => NextOutput::Pieces,
            false => NextOutput::Nothing,
        }
    }

    /// Passes the first sendable bytes to `write`, right after [`NextOutput::Pieces`]. Returns how
    /// many it has taken. A `Sent` event for the buffered ones must follow, even if there are none.
    pub(crate) fn send_pieces(&mut self, conn: ConnId, write: PieceWriter<'_>) -> usize {
        assert!(self.engine.may_send_output(), "no reply leaves before its commit");
        let session = self.sessions.all.get_mut(conn).expect("it has output");
        let bytes = session.client_replies().send_pieces(self.engine.gate.watermarks(), write);
        session.activity.bytes_out += bytes as u64;
        self.metrics.stats.bytes_out += bytes as u64;
        self.metrics.stats.writes += u64::from(bytes > 0);
        bytes
    }

    /// Puts all sendable replies into an empty buffer, for a caller without sockets. Returns false
    /// if there are none, or if an earlier send is still in flight.
    pub fn take_output(&mut self, conn: ConnId, into: &mut Vec<u8>) -> bool {
        let next = self.next_output(conn, into);
        let mut copy = |slices: &[IoSlice<'_>]| {
            let start = into.len();
            slices.iter().for_each(|slice| into.extend_from_slice(slice));
            WriteProgress { sent: 0, buffered: into.len() - start }
        };
        while next == NextOutput::Pieces && self.send_pieces(conn, &mut copy) > 0 {}
        next != NextOutput::Nothing
    }
}
