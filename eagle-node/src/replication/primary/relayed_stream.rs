//! Maintains the replication stream while this node is a replica, by relaying its primary's stream,
//! and switches the source of the stream when the role changes.
//!
//! ```text
//!   replica: chunks of the primary's stream ─▶ backlog, at the same offsets
//!      │  ▲
//!      │  └── demotion: the cores stop propagating
//!      ▼
//!   primary: the cores' writes ─▶ backlog, after the relayed stream
//! ```
//!
//! This lets the old primary's replicas partially resync from this node. If a replica of a replica
//! needs a full sync, the stream switches to the writes of this node's own cores, with a new
//! replication ID.
//!
//! These are methods of `ReplicationSource`, the thread that keeps the backlog and serves replicas.
//! `is_active` means that it has a stream, and `is_relayed` that the stream is its primary's. A
//! *cut* is the point in time of a full sync's snapshot.

use super::{Backlog, ReplicaLink, ReplicaState, ReplicationSource, StreamMerger};
use crate::{
    replication::replica::relay::{BacklogMessage, ReplPosition, StreamChunk},
    shared::replication::replication_id::ReplicationId,
};

impl ReplicationSource {
    /// Handles a message from the link to this node's primary.
    pub(super) fn handle_relay_message(&mut self, message: BacklogMessage) {
        match message {
            BacklogMessage::Chunk(chunk) => {
                let is_continued = self.is_active && chunk.start_offset == self.backlog.end();
                self.append_relayed(&chunk);
                if is_continued {
                    // The rest of `INFO` is refreshed periodically.
                    return self.publish_offset();
                }
            }
            // After a clean shutdown, the saved backlog is at least as recent.
            BacklogMessage::Recovered(position)
                if self.is_active
                    && (!self.is_relayed || position.id == self.shared.replication_id.get().id) => {
            }
            BacklogMessage::Recovered(position) => {
                if self.is_active {
                    // A replica with replicas has a stream of its own.
                    self.free_backlog("the primary does not know its stream");
                }
                let (start_offset, bytes) = (position.end, Vec::new());
                self.append_relayed(&StreamChunk { start_offset, bytes, position });
            }
            BacklogMessage::Invalidate if self.is_relayed => {
                self.free_backlog("the data no longer matches it");
            }
            BacklogMessage::Invalidate => {}
            // The receivers are only gone at shutdown.
            BacklogMessage::BecomeReplica(reply_to) => {
                let _ = reply_to.send(self.become_replica());
            }
            BacklogMessage::BecomePrimary(reply_to) => {
                self.refresh_group();
                let tail = self.tail_for_backup();
                self.become_primary();
                tail.into_iter().for_each(|tail| self.feed_promotion(tail));
                self.claim_for_former_primary();
                self.group_state.in_sync.become_primary(self.backlog.end());
                let _ = reply_to.send(());
            }
            BacklogMessage::EndOffset(reply_to) => {
                let _ = reply_to.send(self.backlog.end());
            }
            BacklogMessage::SyncedReplicas(reply_to) => {
                let _ = reply_to.send(self.synced_replicas());
            }
            BacklogMessage::RequestAcks => self.request_acks(),
            BacklogMessage::SnapshotFile(client, reply_to) => {
                let _ = reply_to.send(self.link_of(client).and_then(ReplicaLink::take_rdb_file));
            }
        }
        self.publish_offset();
        self.publish_info();
    }

    /// The addresses of the replicas that have acknowledged all writes, and could be promoted.
    fn synced_replicas(&self) -> Vec<(String, u16)> {
        // No transaction is half propagated, and no change was dropped from a full queue.
        let is_complete =
            self.merger.buffered_bytes() == 0 && !self.shared.replicas.has_overflowed();
        let is_synced = |link: &&ReplicaLink| {
            // `false`: applied is enough, it need not be synced to disk.
            is_complete && link.can_resync() && link.has_acked(self.last_command_offset, false)
        };
        let address =
            |link: &ReplicaLink| (link.sync_request.ip.clone(), link.sync_request.handshake.port);
        self.links.iter().filter(is_synced).map(address).filter(|(_, port)| *port > 0).collect()
    }

    /// Appends a chunk of the primary's stream.
    fn append_relayed(&mut self, chunk: &StreamChunk) {
        if self.is_active && !self.is_relayed {
            // This node's replicas get the writes of its own cores.
            return;
        }
        let repl_id = self.shared.replication_id.get();
        if !self.is_active || !self.backlog.contains(chunk.start_offset) {
            self.links.retain(ReplicaLink::awaits_snapshot);
            (self.is_active, self.is_relayed) = (true, true);
            self.backlog = Backlog::starting_at(chunk.start_offset);
            self.shared
                .replication_id
                .set(&ReplicationId { id: chunk.position.id.clone(), previous: None });
        } else if repl_id.id != chunk.position.id {
            // The primary has changed. Replicas learn the new replication ID when they reconnect.
            self.disconnect_replicas(|_| true);
            let previous = Some((repl_id.id, chunk.start_offset));
            self.shared
                .replication_id
                .set(&ReplicationId { id: chunk.position.id.clone(), previous });
        }
        if chunk.start_offset < self.backlog.end() {
            self.disconnect_replicas(|link| link.offset > chunk.start_offset);
            self.backlog.truncate(chunk.start_offset);
        }
        self.backlog.append(&chunk.bytes);
        self.last_command_offset = chunk.position.last_write;
        (self.last_write_offset, self.selected_db) = (chunk.position.last_write, chunk.position.db);
    }

    fn disconnect_replicas(&mut self, predicate: impl Fn(&ReplicaLink) -> bool) {
        self.links.retain(|link| link.awaits_snapshot() || !predicate(link));
    }

    /// Makes this node a replica. Returns the position of its data.
    fn become_replica(&mut self) -> Option<ReplPosition> {
        self.end_backup("this server has become a replica");
        let is_complete =
            self.merger.buffered_bytes() == 0 && !self.shared.replicas.take_overflow();
        // Only a primary migrates slots.
        self.links.retain(ReplicaLink::is_replica);
        if !self.is_active {
            return None;
        }
        if !is_complete {
            self.free_backlog("this server has become a replica in the middle of a write");
            return None;
        }
        let position = self.repl_position();
        if !self.is_relayed {
            self.selected_db = position.db;
            self.is_relayed = true;
            self.shared.replicas.set_streams_without_cut(false);
            // A replica that still waits for its cut needs the cores' writes after it.
            let awaits_cut =
                |link: &ReplicaLink| matches!(link.state, ReplicaState::WaitSnapshotStart);
            self.shared.replicas.set_streaming(self.links.iter().any(awaits_cut));
        }
        self.disconnect_replicas(|_| true);
        (self.full_sync.offset, self.full_sync.files) = (None, Vec::new());
        Some(position)
    }

    /// The data's replication ID and offset, according to the stream.
    pub(super) fn repl_position(&self) -> ReplPosition {
        let id = self.shared.replication_id.get().id;
        let db = if self.is_relayed { self.selected_db } else { self.merger.selected_db() };
        ReplPosition { id, last_write: self.last_write_offset, end: self.backlog.end(), db }
    }

    /// Makes this node a primary: its cores propagate their writes.
    pub(super) fn become_primary(&mut self) {
        if !(self.is_active && self.is_relayed) {
            return;
        }
        self.shared.replication_id.shift(self.backlog.end());
        self.disconnect_replicas(|_| true);
        (self.is_relayed, self.merger, self.last_command_offset) =
            (false, StreamMerger::default(), self.backlog.end());
        (self.last_write_offset, self.announced_users) = (self.last_command_offset, 0);
        (self.may_resync, self.last_replica_seen) = (true, self.now);
        self.shared.replicas.set_streams_without_cut(true);
    }
}
