//! Cluster-wide pub/sub: as in Redis, published messages reach the clients of all nodes.
//!
//! ```text
//!  PUBLISH ─▶ broadcast action, each turn ─▶ the cluster thread ─▶ each other node's cluster thread
//!                                                                                  │
//!               subscribers there ◀─ a core ◀─ PUBLISH, as from a client ◀─────────┘
//! ```
//!
//! - A client's messages stay in order, because they take a single path to each node.
//! - The reply counts the subscribers on this node.
//! - Publishers wait while the cluster thread is behind. A node that has missed messages closes its
//!   subscribers (`cluster::bus::message_link`).

use eagle_resp::encode_into;

use crate::{
    core::{Core, connection::Session, event::CoreActions},
    origin::TurnTime,
};

impl Core {
    /// Whether a message of this size must wait for the cluster thread. If so, stops the session.
    /// Messages from other nodes never wait, or two nodes could wait for each other.
    pub(crate) fn waits_for_cluster_bus(
        &mut self,
        session: &mut Session,
        bytes: usize,
        now: TurnTime,
    ) -> bool {
        let bytes = (self.ongoing.cluster_broadcast.len() + bytes) as u64;
        let waits = self.slot_view.is_some()
            && !session.is_internal()
            && !self.shared.cluster.traffic.has_space_for(bytes);
        if waits {
            self.ongoing.retry_session_soon(session, now);
        }
        waits
    }

    /// Forwards a client's message to the other cluster nodes. The cluster thread delivers the
    /// messages of other nodes through an internal session. Those are not forwarded again.
    pub(crate) fn broadcast_to_cluster(
        &mut self,
        session: &Session,
        channel: &[u8],
        message: &[u8],
    ) {
        let has_others = self.cluster().is_some_and(|(view, _)| view.topology.nodes().count() > 1);
        if !has_others || session.is_internal() {
            return;
        }
        let gate = self.message_gate(session, &[]);
        let gated = self.engine.publication_gates.broadcast_buffer(gate);
        let out = gated.unwrap_or(&mut self.ongoing.cluster_broadcast);
        encode_into(out, [b"PUBLISH", channel, message]);
    }

    /// Flushes the messages that clients have published in this event loop turn.
    pub(crate) fn flush_cluster_broadcast(&mut self, actions: &mut CoreActions) {
        if self.ongoing.cluster_broadcast.is_empty() {
            return;
        }
        let bytes = std::mem::take(&mut self.ongoing.cluster_broadcast);
        self.shared.cluster.traffic.queue(bytes.len() as u64);
        actions.cluster_broadcast.push(bytes);
    }
}
