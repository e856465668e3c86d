//! Cluster-wide pub/sub: as in Redis, published messages reach the clients of all nodes.
//!
//! ```text
//!  PUBLISH ─▶ broadcast action, each turn ─▶ the publisher thread ─▶ each other node's cluster thread
//!                                                                                  │
//!               subscribers there ◀─ a core ◀─ PUBLISH, as from a client ◀─────────┘
//! ```
//!
//! - The messages of a node keep their order: the publisher thread sends them by their numbers,
//!   over a single path to each node.
//! - The reply counts the subscribers on this node.
//! - Publishers wait while the publisher thread is behind. A node that has missed messages closes
//!   its subscribers (`cluster::bus::message_link`).

use crate::{
    core::{Core, connection::Session, event::CoreActions},
    origin::TurnTime,
};

impl Core {
    /// Whether a message of this size must wait for the publisher thread. If so, stops the session.
    /// Messages from other nodes never wait, or two nodes could wait for each other.
    pub(crate) fn waits_for_cluster_bus(
        &mut self,
        session: &mut Session,
        bytes: usize,
        now: TurnTime,
    ) -> bool {
        let bytes = self.ongoing.cluster_broadcast.bytes_len() + bytes as u64;
        let waits = self.slot_view.is_some()
            && !session.is_internal()
            && !self.shared.cluster.traffic.has_space_for(bytes, session.keys_are_locked());
        if waits {
            self.ongoing.retry_session_soon(session, now);
        }
        waits
    }

    /// Whether a session's messages go to other nodes. The cluster thread delivers the messages of
    /// other nodes through an internal session. Those are not forwarded again.
    pub(super) fn broadcasts_for(&mut self, session: &Session) -> bool {
        let has_others = self.cluster().is_some_and(|(view, _)| view.topology.nodes().count() > 1);
        has_others && !session.is_internal()
    }

    /// Flushes the messages that clients have published in this event loop turn.
    pub(crate) fn flush_cluster_broadcast(&mut self, actions: &mut CoreActions) {
        if self.ongoing.cluster_broadcast.is_empty() {
            return;
        }
        let batch = std::mem::take(&mut self.ongoing.cluster_broadcast);
        self.shared.cluster.traffic.queue(batch.bytes_len());
        actions.cluster_broadcast.push(batch);
    }
}
