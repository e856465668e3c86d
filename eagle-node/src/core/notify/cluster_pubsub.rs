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
//! - Messages for a node that does not read are dropped, as for a client that does not read.

use eagle_resp::encode_into;

use crate::core::{Core, connection::Session, event::CoreActions};

impl Core {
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
        let out = &mut self.ongoing.cluster_broadcast;
        encode_into(out, [b"PUBLISH", channel, message]);
    }

    /// Flushes the messages that clients have published in this event loop turn.
    pub(crate) fn flush_cluster_broadcast(&mut self, actions: &mut CoreActions) {
        if self.ongoing.cluster_broadcast.is_empty() {
            return;
        }
        let bytes = std::mem::take(&mut self.ongoing.cluster_broadcast);
        // They are dropped if too many bytes already wait for the cluster thread.
        if self.shared.cluster.traffic.queue(bytes.len() as u64) {
            actions.cluster_broadcast.push(bytes);
        }
    }
}
