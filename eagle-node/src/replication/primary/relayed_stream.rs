//! The stream while this node is a replica, and across role changes.
//!
//! ```text
//!   replica: chunks of the primary's stream ─▶ backlog, at the same offsets
//!     │  ▲
//!      │  └── demotion: the cores stop propagating
//!     ▼
//!   primary: the cores' writes ─▶ backlog, after the relayed stream
//! ```
//!
//! This lets the old primary's replicas partially resync from this node. If a replica of a replica
//! needs a full sync, the stream switches to the writes of this node's own cores, with a new
//! replication ID.

use super::{Backlog, Merge, Phase, ReplicaLink, Replicas};
use crate::{
    replication::replica::relay::{Place, Relayed, StreamPiece},
    shared::replication::replication_id::History,
};

impl Replicas {
    /// Handles a message from the link to this node's primary.
    pub(super) fn hear_link(&mut self, relayed: Relayed) {
        match relayed {
            Relayed::Piece(piece) => self.relay(&piece),
            Relayed::Forget if self.is_relayed => self.stop("the data no longer matches it"),
            Relayed::Forget => {}
            // The receivers are only gone at shutdown.
            Relayed::Follow(answer) => {
                let _ = answer.send(self.follow());
            }
            Relayed::Lead(answer) => {
                self.learn_group();
                self.lead();
                self.members.in_sync.begin(self.stream.end());
                let _ = answer.send(());
            }
            Relayed::End(answer) => {
                let _ = answer.send(self.stream.end());
            }
            Relayed::SyncedReplicas(answer) => {
                let _ = answer.send(self.synced_replicas());
            }
            Relayed::RequestAcks => self.request_acks(),
            Relayed::Copy(client, answer) => {
                let _ = answer.send(self.link_of(client).and_then(ReplicaLink::fetch_copy));
            }
        }
        self.unqueue(0);
        self.publish();
    }

    /// The addresses of the replicas that have acknowledged all writes, and could be promoted.
    fn synced_replicas(&self) -> Vec<(String, u16)> {
        let is_whole = self.merge.kept() == 0 && !self.shared.replicas.has_overflowed();
        let is_synced =
            |link: &&ReplicaLink| is_whole && link.may_return() && link.has(self.written, false);
        let address = |link: &ReplicaLink| (link.joining.ip.clone(), link.joining.introduced.port);
        self.links.iter().filter(is_synced).map(address).filter(|(_, port)| *port > 0).collect()
    }

    /// Appends a chunk of the primary's stream.
    fn relay(&mut self, piece: &StreamPiece) {
        if self.is_on && !self.is_relayed {
            // This node's replicas get the writes of its own cores.
            return;
        }
        let history = self.shared.history.get();
        if !self.is_on || !self.stream.has(piece.at) {
            self.links.retain(|link| matches!(link.phase, Phase::Waits | Phase::Cut));
            (self.is_on, self.is_relayed) = (true, true);
            self.stream = Backlog::at(piece.at);
            self.shared.history.set(&History { id: piece.place.id.clone(), before: None });
        } else if history.id != piece.place.id {
            // The primary has changed. Replicas learn the new replication ID when they reconnect.
            self.disconnect(|_| true);
            let before = Some((history.id, piece.at));
            self.shared.history.set(&History { id: piece.place.id.clone(), before });
        }
        if piece.at < self.stream.end() {
            self.disconnect(|link| link.place > piece.at);
            self.stream.cut(piece.at);
        }
        self.stream.append(&piece.bytes);
        self.written = piece.place.changed;
        (self.changed, self.db) = (piece.place.changed, piece.place.db);
    }

    fn disconnect(&mut self, which: impl Fn(&ReplicaLink) -> bool) {
        let waits = |link: &ReplicaLink| matches!(link.phase, Phase::Waits | Phase::Cut);
        self.links.retain(|link| waits(link) || !which(link));
    }

    /// Makes this node a replica. Returns the position of its data.
    fn follow(&mut self) -> Option<Place> {
        let is_whole = self.merge.kept() == 0 && !self.shared.replicas.take_overflow();
        if !self.is_on {
            return None;
        }
        if !is_whole {
            self.stop("this server has become a replica in the middle of a write");
            return None;
        }
        let place = self.place();
        if !self.is_relayed {
            self.db = place.db;
            self.is_relayed = true;
            self.shared.replicas.begin_at_once(false);
            self.shared.replicas.turn(false);
        }
        self.disconnect(|_| true);
        (self.copying.place, self.copying.copies) = (None, Vec::new());
        Some(place)
    }

    /// The data's replication ID and offset, according to the stream.
    pub(super) fn place(&self) -> Place {
        let id = self.shared.history.get().id;
        let db = if self.is_relayed { self.db } else { self.merge.selected() };
        Place { id, changed: self.changed, end: self.stream.end(), db }
    }

    /// Makes this node a primary: its cores propagate their writes.
    pub(super) fn lead(&mut self) {
        if !(self.is_on && self.is_relayed) {
            return;
        }
        self.shared.history.go_on(self.stream.end());
        self.disconnect(|_| true);
        (self.is_relayed, self.merge, self.written) = (false, Merge::default(), self.stream.end());
        self.changed = self.written;
        (self.may_return, self.left) = (true, self.now);
        self.shared.replicas.begin_at_once(true);
    }
}
