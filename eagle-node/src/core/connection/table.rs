//! A core's session table, with the lists of sessions that need processing.

use std::collections::VecDeque;

use super::{CloseState, Session, client_eviction, idle::IdleTracker, recall::ReferringSessions};
use crate::{
    core::{
        connection::{fairness::FairScheduler, output_limit::ReplyLimit},
        dispatch::context::RequestBatch,
        moves::MoveState,
        order::state::CheckedReads,
    },
    origin::ConnId,
    spares::SparePool,
};

/// The maximum number of spare output buffers.
const SPARE_BUFFERS_MAX: usize = 64;
/// The maximum capacity of a spare buffer.
const SPARE_BYTES_MAX: usize = 64 << 10;

/// The first index of a proxy session. No connection has one so high.
const PROXY_INDEX_MIN: u32 = 1 << 31;

/// The ID of the proxy session with this index among the proxies.
pub(crate) fn proxy_conn(index: usize, generation: u32) -> ConnId {
    ConnId { index: PROXY_INDEX_MIN + index as u32, generation }
}

/// Whether the session with this ID is a proxy.
#[inline]
pub(crate) fn is_proxy(conn: ConnId) -> bool {
    conn.index >= PROXY_INDEX_MIN
}

/// The index of a session in its list.
#[inline]
fn list_index(conn: ConnId) -> usize {
    (conn.index % PROXY_INDEX_MIN) as usize
}

/// Stores sessions by their IDs. Every lookup also finds the suspended *proxy* sessions, which run
/// transactions for the clients of other cores.
#[derive(Default)]
pub(crate) struct SessionSlots {
    connections: Vec<Option<Box<Session>>>,
    proxies: Vec<Option<Box<Session>>>,
}

impl SessionSlots {
    /// The session with this ID, if it still exists.
    #[inline]
    pub(crate) fn get_mut(&mut self, conn: ConnId) -> Option<&mut Session> {
        let slot = self.list_mut(conn).get_mut(list_index(conn))?;
        slot.as_deref_mut().filter(|session| session.conn == conn)
    }

    /// The sessions that have a connection.
    pub(crate) fn connections(&self) -> impl Iterator<Item = &Session> {
        self.connections.iter().filter_map(Option::as_deref)
    }

    /// The same, mutably.
    pub(crate) fn connections_mut(&mut self) -> impl Iterator<Item = &mut Session> {
        self.connections.iter_mut().filter_map(Option::as_deref_mut)
    }

    /// Their slots, for a sweep that takes several turns.
    pub(super) fn connection_slots(&mut self) -> &mut [Option<Box<Session>>] {
        &mut self.connections
    }

    /// The suspended proxy sessions.
    pub(super) fn proxies_mut(&mut self) -> impl Iterator<Item = &mut Session> {
        self.proxies.iter_mut().filter_map(Option::as_deref_mut)
    }

    #[inline]
    fn list_mut(&mut self, conn: ConnId) -> &mut Vec<Option<Box<Session>>> {
        if is_proxy(conn) { &mut self.proxies } else { &mut self.connections }
    }
}

/// A core's sessions.
#[derive(Default)]
pub(crate) struct SessionTable {
    /// All but the one whose command is executing.
    pub all: SessionSlots,
    /// The number of open client connections.
    pub open_count: usize,
    /// How many of them are blocked.
    pub blocked_count: usize,
    /// The connections beyond `maxclients` that may yet prove to be nodes, sorted by deadline
    /// (monotonic microseconds).
    pub unidentified: VecDeque<(ConnId, u64)>,
    /// Sessions with activity in this event loop turn, to be flushed at its end.
    pub to_flush: Vec<ConnId>,
    /// Sessions whose replies are held back for later ones, sorted by deadline (monotonic
    /// microseconds).
    pub lingering: VecDeque<(ConnId, u64)>,
    /// Sessions with unexecuted requests, served round-robin.
    pub backlog: VecDeque<ConnId>,
    /// Sessions whose replies wait until their data is durable.
    pub awaiting_durability: Vec<ConnId>,
    /// Sessions whose replies may refer to stored values.
    pub referring: ReferringSessions,
    /// Decides each session's quota per turn.
    pub scheduler: FairScheduler,
    /// The output limit of a reply.
    pub output_limit: ReplyLimit,
    /// This core's contribution to total client memory.
    pub client_memory: client_eviction::CoreClientMemory,
    /// The index of the next session that the clients cron checks.
    pub sweep_cursor: usize,
    /// Counts the clients that were closed as idle.
    pub idle_tracker: IdleTracker,
    /// The largest buffers in the current and the previous pass of the clients cron.
    pub largest_buffers: [BufferSizes; 2],
    /// The sessions that leave for other cores, or arrive from them.
    pub moves: MoveState,
    /// Spare output buffers, shared by all connections.
    pub spare_buffers: Vec<Vec<u8>>,
    pub spare_reads: SparePool<CheckedReads>,
    pub spare_batches: SparePool<RequestBatch>,
}

impl SessionTable {
    /// An empty table.
    pub(crate) fn new(output_limit: ReplyLimit) -> Self {
        Self { output_limit, ..Self::default() }
    }

    /// The session of a connection, if it still exists.
    pub(crate) fn get_mut(&mut self, conn: ConnId) -> Option<&mut Session> {
        self.all.get_mut(conn)
    }

    /// As [`Self::get_mut`], read only.
    pub(crate) fn get(&self, conn: ConnId) -> Option<&Session> {
        let sessions = if is_proxy(conn) { &self.all.proxies } else { &self.all.connections };
        sessions.get(list_index(conn))?.as_deref().filter(|session| session.conn == conn)
    }

    /// Whether a connection is open and not about to be closed.
    pub(crate) fn is_open(&self, conn: ConnId) -> bool {
        self.get(conn).is_some_and(|session| {
            !matches!(session.close_state, CloseState::Immediate | CloseState::Closed)
        })
    }

    /// Whether the reply to a session's command will be read. A script outlives its connection.
    pub(crate) fn needs_reply(&self, conn: ConnId) -> bool {
        let script = self.get(conn).and_then(|session| session.script.as_ref());
        self.is_open(conn) || script.is_some_and(|script| script.stop_error.is_none())
    }

    /// Marks a session to be flushed at the end of the turn: its replies are sent, and its limits
    /// checked.
    pub(crate) fn mark_for_flush(&mut self, conn: ConnId) {
        if let Some(session) = self.all.get_mut(conn)
            && !session.lists.is_touched
            && !is_proxy(conn)
        {
            session.lists.is_touched = true;
            self.to_flush.push(conn);
        }
    }

    /// Takes a session out while its commands are executed.
    pub(crate) fn take(&mut self, conn: ConnId) -> Option<Box<Session>> {
        self.all.list_mut(conn).get_mut(list_index(conn))?.take_if(|session| session.conn == conn)
    }

    /// Adds a session or puts it back, and marks it to be flushed at the end of the turn.
    pub(crate) fn put_back(&mut self, session: Box<Session>) {
        let conn = session.conn;
        let (list, index) = (self.all.list_mut(conn), list_index(conn));
        if list.len() <= index {
            list.resize_with(index + 1, || None);
        }
        assert!(list[index].replace(session).is_none(), "each session has its own index");
        self.mark_for_flush(conn);
    }

    /// Retains an output buffer for reuse.
    pub(crate) fn recycle_buffer(&mut self, buffer: Vec<u8>) {
        recycle_buffer(&mut self.spare_buffers, buffer);
    }
}

/// Retains an output buffer for reuse, unless there are enough spares or it is too large.
pub(crate) fn recycle_buffer(spare: &mut Vec<Vec<u8>>, mut buffer: Vec<u8>) {
    if spare.len() < SPARE_BUFFERS_MAX && (1..=SPARE_BYTES_MAX).contains(&buffer.capacity()) {
        buffer.clear();
        spare.push(buffer);
    }
}

/// The buffer sizes of a connection, or the maximum over several, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BufferSizes {
    /// Unexecuted requests.
    pub query: u64,
    /// Unread replies.
    pub unsent: u64,
}

impl BufferSizes {
    /// Raises the sizes to those of a session.
    pub(super) fn record_max(&mut self, session: &Session) {
        self.query = self.query.max(session.query_bytes() as u64);
        self.unsent = self.unsent.max(session.unsent_bytes() as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_buffers_of_ordinary_size_are_kept() {
        // At most 64 buffers of at most 64 KiB are retained, and none without capacity.
        let mut spare = Vec::new();
        recycle_buffer(&mut spare, Vec::new());
        recycle_buffer(&mut spare, Vec::with_capacity(1 << 20));
        assert!(spare.is_empty());
        for len in 0..200 {
            recycle_buffer(&mut spare, vec![0; len + 1]);
        }
        assert!(spare.len() == SPARE_BUFFERS_MAX && spare.iter().all(Vec::is_empty));
    }
}
