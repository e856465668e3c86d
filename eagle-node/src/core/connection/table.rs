//! A core's session table, with the lists of sessions that need processing.

use std::collections::{BTreeMap, VecDeque};

use super::{Ending, Session, client_eviction, idle::Idlers};
use crate::{
    core::connection::{cron::Buffers, fairness::Shares, output_limit::OutputLimit},
    origin::ConnId,
};

/// The maximum number of spare output buffers.
const SPARE_MAX: usize = 64;
/// The maximum capacity of a spare buffer.
const SPARE_BYTES_MAX: usize = 64 << 10;

/// A core's sessions.
pub(crate) struct Sessions {
    /// Indexed by connection index.
    pub all: Vec<Option<Box<Session>>>,
    /// The number of open client connections.
    pub open: usize,
    /// How many of them are blocked.
    pub blocked: usize,
    /// Sessions touched in this turn, to be processed at its end.
    pub listed: Vec<ConnId>,
    /// Sessions whose replies are held back for later ones, sorted by deadline (monotonic
    /// microseconds).
    pub lingering: VecDeque<(ConnId, u64)>,
    /// Sessions with unexecuted requests, served round-robin.
    pub backlog: VecDeque<ConnId>,
    /// Sessions whose replies wait at the commit gate.
    pub gated: Vec<ConnId>,
    /// Sessions that wait for socket buffer space, and since when (monotonic microseconds).
    pub await_socket: BTreeMap<ConnId, u64>,
    /// Decides each session's quota per turn.
    pub shares: Shares,
    /// The output limit of a reply.
    pub output_limit: OutputLimit,
    /// This core's contribution to total client memory.
    pub client_memory: client_eviction::ClientMemoryPart,
    /// The index of the next session that the clients cron checks.
    pub sweep_at: usize,
    /// Counts the clients that were closed as idle.
    pub idlers: Idlers,
    /// The largest buffers in the current and the previous pass of the clients cron.
    pub largest: [Buffers; 2],
    /// Spare output buffers, shared by all connections.
    pub spare: Vec<Vec<u8>>,
}

impl Sessions {
    /// An empty table.
    pub(crate) fn new(output_limit: OutputLimit) -> Self {
        Self {
            all: Vec::new(),
            open: 0,
            blocked: 0,
            listed: Vec::new(),
            lingering: VecDeque::new(),
            backlog: VecDeque::new(),
            gated: Vec::new(),
            await_socket: BTreeMap::new(),
            shares: Shares::default(),
            output_limit,
            client_memory: client_eviction::ClientMemoryPart::default(),
            sweep_at: 0,
            idlers: Idlers::default(),
            largest: Default::default(),
            spare: Vec::new(),
        }
    }

    /// The session of a connection, if it still exists.
    pub(crate) fn get_mut(&mut self, conn: ConnId) -> Option<&mut Session> {
        session_in(&mut self.all, conn)
    }

    /// As [`Self::get_mut`], read only.
    pub(crate) fn get(&self, conn: ConnId) -> Option<&Session> {
        let session = self.all.get(conn.index as usize)?.as_deref();
        session.filter(|session| session.conn == conn)
    }

    /// Whether a connection is open and not about to be closed.
    pub(crate) fn is_open(&self, conn: ConnId) -> bool {
        let session = self.all.get(conn.index as usize).and_then(Option::as_deref);
        session.is_some_and(|session| {
            session.conn == conn && !matches!(session.ending, Ending::Now | Ending::Closed)
        })
    }

    /// Marks a session for processing at the end of the turn.
    pub(crate) fn list(&mut self, conn: ConnId) {
        if let Some(session) = session_in(&mut self.all, conn)
            && !session.listed
        {
            session.listed = true;
            self.listed.push(conn);
        }
    }

    /// Takes a session out while its commands are executed.
    pub(crate) fn take(&mut self, conn: ConnId) -> Option<Box<Session>> {
        let place = self.all.get_mut(conn.index as usize)?;
        if place.as_ref()?.conn == conn { place.take() } else { None }
    }

    /// Puts a session back, and marks it for processing at the end of the turn.
    pub(crate) fn put_back(&mut self, mut session: Box<Session>) {
        if !session.listed {
            session.listed = true;
            self.listed.push(session.conn);
        }
        let index = session.conn.index as usize;
        self.all[index] = Some(session);
    }

    /// Retains an output buffer for reuse.
    pub(crate) fn keep(&mut self, buffer: Vec<u8>) {
        keep(&mut self.spare, buffer);
    }
}

/// The session of a connection, if it still exists.
pub(crate) fn session_in(
    sessions: &mut [Option<Box<Session>>],
    conn: ConnId,
) -> Option<&mut Session> {
    sessions.get_mut(conn.index as usize)?.as_deref_mut().filter(|session| session.conn == conn)
}

/// Retains an output buffer for reuse, unless there are enough spares or it is too large.
pub(crate) fn keep(spare: &mut Vec<Vec<u8>>, mut buffer: Vec<u8>) {
    if spare.len() < SPARE_MAX && (1..=SPARE_BYTES_MAX).contains(&buffer.capacity()) {
        buffer.clear();
        spare.push(buffer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_buffers_of_ordinary_size_are_kept() {
        // At most 64 buffers of at most 64 KiB are retained, and none without capacity.
        let mut spare = Vec::new();
        keep(&mut spare, Vec::new());
        keep(&mut spare, Vec::with_capacity(1 << 20));
        assert!(spare.is_empty());
        for len in 0..200 {
            keep(&mut spare, vec![0; len + 1]);
        }
        assert!(spare.len() == SPARE_MAX && spare.iter().all(Vec::is_empty));
    }
}
