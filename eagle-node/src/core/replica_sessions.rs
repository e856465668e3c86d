//! The sessions of replicas, and what a core's role means for its replies.

use std::sync::Arc;

use crate::{
    acl::AclUser,
    core::{
        Core,
        connection::{Session, replies::MuteMode},
        replication::{ReplicaHandshake, SyncRequest},
    },
    origin::{ClientId, ConnId, PeerAddr, TurnTime},
    shared::replication::replicas::{CopyState, RefusalStage},
};

impl Session {
    /// The peer's replica handshake, which is created if needed.
    pub(crate) fn handshake(&mut self) -> &mut ReplicaHandshake {
        self.replica_handshake.get_or_insert_default()
    }

    /// The memory of the peer's request for a rewind, in bytes.
    pub(crate) fn rewind_request_bytes(&self) -> usize {
        let request = self.replica_handshake.as_ref().and_then(|of| of.rewind_request.as_ref());
        request.map_or(0, |request| request.len())
    }

    /// Whether the peer is an attached replica.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        self.replica_handshake.as_ref().is_some_and(|replica| replica.is_attached)
    }

    /// Whether it describes the link to this server's primary.
    #[must_use]
    pub fn is_primary_link(&self) -> bool {
        self.replica_handshake.as_ref().is_some_and(|other| other.is_primary_link)
    }
}

impl Core {
    /// Turns a session into a replica session, which sends no more replies.
    pub(crate) fn attach_replica(
        &mut self,
        session: &mut Session,
        psync_position: Option<(String, i64)>,
    ) {
        session.set_reply_mode(MuteMode::All);

        let peer_ip = match &session.peer {
            PeerAddr::Tcp { remote, .. } => remote.ip().to_canonical().to_string(),
            _ => String::new(),
        };
        let user = Some(session.user.clone());
        let info = session.handshake();
        (info.is_attached, info.peer_ip, info.user) = (true, peer_ip, user);
        let handshake = info.clone();
        info.rewind_request = None;
        let ip = if info.ip.is_empty() { info.peer_ip.clone() } else { info.ip.clone() };
        let (conn, client) = (session.conn, session.id);
        self.ongoing.sync_requests.push(SyncRequest {
            conn,
            client,
            ip,
            handshake,
            psync_position,
        });
    }

    /// A pseudo-session that describes the link to the primary, for `CLIENT LIST` and `CLIENT
    /// KILL`. A separate thread owns that link, so the first core reports it.
    pub(crate) fn describe_primary_link(&self, now: TurnTime) -> Option<Session> {
        let upstream = &self.shared.primary_link;
        let connection = upstream.connection().filter(|_| self.id.0 == 0)?;
        let conn = ConnId { index: u32::MAX, generation: 0 };
        let (acl, link) = (&self.config.acl, upstream.status());
        let mut session =
            Session::new(conn, connection.id, connection.peer, connection.fd, acl, now);
        let mono_us =
            |unix_ms| now.mono_us.saturating_sub(1000 * now.unix.0.saturating_sub(unix_ms));
        session.activity.created_us = mono_us(connection.created_unix_ms);
        session.activity.active_us = mono_us(link.last_io_unix_ms.max(connection.created_unix_ms));
        session.user = Arc::new(AclUser::unrestricted(b"(superuser)", u64::MAX));
        session.handshake().is_primary_link = true;
        Some(session)
    }

    /// Whether this cluster node has become a replica. Writes that its clients started while it was
    /// the primary are not acknowledged, because the new primary may lack them.
    pub(crate) fn is_demoted(&self) -> bool {
        self.slot_view.is_some() && !self.config.replica.primary.is_empty()
    }

    /// Refreshes whether replies wait for replicas, and which batch those have acknowledged. They
    /// only do in cluster mode (`slot_view`).
    #[inline]
    pub(crate) fn refresh_replica_gate(&mut self) {
        if self.slot_view.is_some() {
            let waits =
                self.config.replica.primary.is_empty() && self.config.cluster.waits_for_replicas;
            let generation = if waits { self.shared.replicas.generation() } else { 0 };
            self.engine.gate.replicas.set_generation(generation);
            let replicas = &self.shared.replicas;
            let (acked, synced) = (replicas.acked_batch(self.id), replicas.synced_batch(self.id));
            let state = if generation > 0 { replicas.copy_state() } else { CopyState::Normal };
            self.engine.copy_state = state;
            let refusal = if state == CopyState::Refusing { replicas.refusal() } else { 0 };
            if std::mem::replace(&mut self.engine.refusal, refusal) != refusal {
                self.engine.has_begun_refusing = refusal > 0;
                replicas.set_refusal_stage(self.id, refusal, RefusalStage::Refusing);
            }
            if generation > 0 {
                let is_single_copy = self.engine.copy_state == CopyState::Syncing;
                let released = self.engine.release_batches(acked, is_single_copy);
                self.engine.gate.replicas.set_acked(released, synced.min(released));
            }
        }
    }

    /// Closes the clients whose writes wait for a replica, once further writes are refused. They
    /// would otherwise wait until one is repaired, and never see the error.
    #[inline]
    pub(crate) fn close_unreplicated_writers(&mut self) {
        if self.engine.has_begun_refusing
            && self.shared.replicas.is_refusal_at(self.engine.refusal, RefusalStage::Refusing)
        {
            self.close_waiting_writers();
        }
    }

    #[cold]
    fn close_waiting_writers(&mut self) {
        let watermarks = self.engine.gate.watermarks();
        let waits = |session: &&Session| {
            !session.is_replica()
                && (session.is_in_transaction()
                    || session.transaction.is_some() && !session.is_queueing_multi()
                    || session.replies.awaits_durability(watermarks)
                    || session.replies.pending_write_count() > 0)
        };
        for conn in Vec::from_iter(self.sessions().filter(waits).map(|session| session.conn)) {
            self.kill_client(conn, false);
        }
        self.engine.lose_publication_gates();
        self.engine.has_begun_refusing = false;
        self.shared.replicas.set_refusal_stage(self.id, self.engine.refusal, RefusalStage::Closed);
    }

    /// Closes the sessions of a link to the group's source, unless the node follows that.
    pub(crate) fn close_source_sessions(&mut self) {
        let of_link = self.sessions.all.connections().filter(|it| it.peer == PeerAddr::SOURCE_LINK);
        let of_link = Vec::from_iter(of_link.map(|session| session.conn));
        if !of_link.is_empty() && !self.shared.config().1.follows_source() {
            of_link.into_iter().for_each(|conn| self.kill_client(conn, false));
        }
    }

    /// Runs internal writes, and logs and propagates them as part of a client's transaction.
    pub(crate) fn propagate_in_transaction(
        &mut self,
        transaction: Option<ClientId>,
        write: impl FnOnce(&mut Self),
    ) {
        self.engine.replication.enclosing_transaction = transaction;
        write(self);
        self.engine.replication.enclosing_transaction = None;
    }
}
