//! The stream while this node follows another server, and when its role changes.
//!
//! ```text
//!  follower: pieces of the other server's stream ─▶ backlog, at the same places
//!     │  ▲
//!     │  └── it follows: what cores tell ends here
//!     ▼
//!  primary: what cores tell ─▶ backlog, behind all that
//! ```
//!
//! So replicas of the other server can continue from this one. If a replica of a follower needs a
//! copy, the stream becomes what the follower's own cores tell, with a history of its own.

use super::{Backlog, Merge, Phase, ReplicaLink, Replicas};
use crate::{
    replication::replica::relay::{Place, Relayed, StreamPiece},
    shared::replication::replication_id::History,
};

impl Replicas {
    /// The link to the followed server tells something.
    pub(super) fn hear_link(&mut self, relayed: Relayed) {
        match relayed {
            Relayed::Piece(piece) => self.relay(&piece),
            Relayed::Forget if self.is_relayed => self.stop("the data is no longer what it says"),
            Relayed::Forget => {}
            // Nobody waits for an answer only when the node ends.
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

    /// Takes a piece of the other server's stream.
    fn relay(&mut self, piece: &StreamPiece) {
        if self.is_on && !self.is_relayed {
            // Replicas of this node get what its cores tell.
            return;
        }
        let history = self.shared.history.get();
        if !self.is_on || !self.stream.has(piece.at) {
            self.links.retain(|link| matches!(link.phase, Phase::Waits | Phase::Cut));
            (self.is_on, self.is_relayed) = (true, true);
            self.stream = Backlog::at(piece.at);
            self.shared.history.set(&History { id: piece.place.id.clone(), before: None });
        } else if history.id != piece.place.id {
            // The other server is a new primary. Replicas learn the new name when they come again.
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

    /// This node follows another server from now on. Returns where its data is.
    fn follow(&mut self) -> Option<Place> {
        let is_whole = self.merge.kept() == 0 && !self.shared.replicas.take_overflow();
        if !self.is_on {
            return None;
        }
        if !is_whole {
            self.stop("this server has become a replica in the midst of a change");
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

    /// Where the data is in its history, which the stream tells.
    pub(super) fn place(&self) -> Place {
        let id = self.shared.history.get().id;
        let db = if self.is_relayed { self.db } else { self.merge.selected() };
        Place { id, changed: self.changed, end: self.stream.end(), db }
    }

    /// This node is a primary from now on: its cores tell what they change.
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
