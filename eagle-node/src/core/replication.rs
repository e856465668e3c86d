//! The session state of a replica: its handshake, and whether it is attached to the replication
//! stream.
//!
//! ```text
//!  REPLCONF ... ─▶ ReplicaHandshake ─▶ PSYNC, SYNC ─▶ SyncRequest ─▶ the replication thread writes
//!                                                                    the session still reads REPLCONF ACK
//! ```

use std::sync::Arc;

use crate::{
    acl::AclUser,
    core::{
        Core,
        connection::{Session, replies::MuteMode},
    },
    origin::{ClientId, ConnId, PeerAddr, TurnTime},
    shared::replication::replicas::SyncFormats,
    topology::{NodeId, SlotSet},
};

/// The largest request for a rewind.
pub const REWIND_BYTES_MAX: usize = 16 << 20;

/// The information that a replica has sent in its handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaHandshake {
    /// The port on which it listens.
    pub port: u16,
    /// It has sent a listening port, even if that is 0. All servers do.
    pub has_sent_port: bool,
    /// The address of its connection.
    pub peer_ip: String,
    /// The user that it is authenticated as.
    pub user: Vec<u8>,
    /// It is an EagleDB (`capa eagledb`).
    pub is_eagledb: bool,
    /// It syncs its pools at once after `REPLCONF GETACK` (`capa eagle-fsync`).
    pub syncs_on_request: bool,
    /// The address that it announces. If empty, the address of its connection applies.
    pub ip: String,
    /// It supports changes of the replication ID (`capa psync2`).
    pub supports_psync2: bool,
    /// It wants only a snapshot, without the stream.
    pub wants_snapshot_only: bool,
    /// Its major version. Valkey 8 and later send it.
    pub version: Option<u64>,
    /// It is Redis 8 or later: only these send `capa rdb-channel-repl`.
    pub is_redis_8: bool,
    /// Set if it wants no keys (`rdb-filter-only`): whether it wants function libraries.
    pub functions_only_filter: Option<bool>,
    /// Its node ID in this cluster.
    pub node: Option<NodeId>,
    /// The epoch at which the primary that it replicates was elected.
    pub primary_epoch: u64,
    /// If not empty, it wants only the keys of these slots, and is not a replica.
    pub slots: SlotSet,
    /// It is a thread of this node, and reads the full sync file itself instead of receiving it.
    pub reads_snapshot_file: bool,
    /// It was the primary of this server, and says so.
    pub is_former_primary: bool,
    /// Its encoded request for a rewind, which it prefers to a full sync.
    pub rewind_request: Option<Arc<[u8]>>,
    /// It is attached to the replication stream.
    pub(crate) is_attached: bool,
    /// The session only describes the link to this server's own primary.
    pub(crate) is_primary_link: bool,
}

impl ReplicaHandshake {
    /// Stores the request of a former primary. One that is too large gets a full sync.
    pub(crate) fn request_rewind(&mut self, request: &[u8]) {
        self.is_former_primary = true;
        self.rewind_request = (request.len() <= REWIND_BYTES_MAX).then(|| request.into());
    }

    /// Whether it is a server that loads the data and may not support all types. Tools only store
    /// or parse the data.
    #[must_use]
    pub fn may_lack_modules(&self) -> bool {
        let is_server = self.supports_psync2 && self.has_sent_port && !self.wants_snapshot_only;
        let takes_all_keys = self.slots.is_empty() && self.functions_only_filter.is_none();
        is_server && takes_all_keys && !self.is_eagledb && self.node.is_none()
    }
}

/// A session's request to attach to the replication stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncRequest {
    /// Its connection.
    pub conn: ConnId,
    /// Its client ID.
    pub client: u64,
    /// The replica's address.
    pub ip: String,
    /// Its handshake.
    pub handshake: ReplicaHandshake,
    /// The replication ID and first offset that it requests (`PSYNC`). `None` for `SYNC`: such a
    /// replica never acknowledges.
    pub psync_position: Option<(String, i64)>,
}

impl SyncRequest {
    /// The snapshot format for its full sync. `assumes_field_expiry`: assume that a replica that
    /// sends no version supports field expiry.
    #[must_use]
    pub fn snapshot_format(&self, assumes_field_expiry: bool) -> SyncFormats {
        let info = &self.handshake;
        // Redis has sent `capa psync2` since 4.0. Tools do not, and read any format version.
        let is_tool = !info.supports_psync2 && (info.port > 0 || self.psync_position.is_none());
        match info.version {
            _ if !info.slots.is_empty() => SyncFormats::SLOTS,
            _ if info.functions_only_filter == Some(true) => SyncFormats::FUNCTIONS,
            _ if info.functions_only_filter == Some(false) => SyncFormats::NOTHING,
            Some(9..) => SyncFormats::VALKEY,
            _ if info.wants_snapshot_only => SyncFormats::REDIS,
            None if info.is_redis_8 || is_tool || assumes_field_expiry => SyncFormats::REDIS,
            _ => SyncFormats::NO_FIELD_EXPIRY,
        }
    }
}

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

    /// Turns this into a replica session, which sends no more replies.
    pub(crate) fn attach_as_replica(
        &mut self,
        psync_position: Option<(String, i64)>,
    ) -> SyncRequest {
        self.set_reply_mode(MuteMode::All);
        let peer_ip = match &self.peer {
            PeerAddr::Tcp { remote, .. } => remote.ip().to_canonical().to_string(),
            _ => String::new(),
        };
        let user = self.user.name().to_vec();
        let info = self.handshake();
        (info.is_attached, info.peer_ip, info.user) = (true, peer_ip, user);
        let handshake = info.clone();
        info.rewind_request = None;
        let ip = if info.ip.is_empty() { info.peer_ip.clone() } else { info.ip.clone() };
        SyncRequest { conn: self.conn, client: self.id, ip, handshake, psync_position }
    }
}

impl Core {
    /// Attaches this connection's client as a replica, unless it has disconnected.
    pub(crate) fn attach_replica_session(
        &mut self,
        conn: ConnId,
        psync_position: Option<(String, i64)>,
    ) {
        if let Some(sync_request) =
            self.sessions.get_mut(conn).map(|session| session.attach_as_replica(psync_position))
        {
            self.queue_sync_request(sync_request);
        }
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
            let replica_gate = &mut self.engine.gate.replicas;
            replica_gate.set_generation(generation);
            if generation > 0 {
                let replicas = &self.shared.replicas;
                replica_gate
                    .set_acked(replicas.acked_batch(self.id), replicas.synced_batch(self.id));
            }
        }
    }

    /// Runs internal writes, and propagates them as part of a client's transaction.
    pub(crate) fn propagate_in_transaction(
        &mut self,
        transaction: Option<ClientId>,
        write: impl FnOnce(&mut Self),
    ) {
        self.engine.replication.enclosing_transaction = transaction;
        write(self);
        self.engine.replication.enclosing_transaction = None;
    }

    /// Queues a replica's sync request for the replication thread.
    pub(crate) fn queue_sync_request(&mut self, sync_request: SyncRequest) {
        self.ongoing.sync_requests.push(sync_request);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_get_a_snapshot_format_they_support() {
        // The format depends on the handshake. Redis 7.0 and 7.4 send the same one, so only the
        // operator knows whether field expiry would make the replica lose its data.
        let redis =
            ReplicaHandshake { port: 1, supports_psync2: true, ..ReplicaHandshake::default() };
        let slots: SlotSet = "5-7".parse().expect("slots");
        let valkey = |version| ReplicaHandshake { version: Some(version), ..redis.clone() };
        let (nothing, psync_position) = (ReplicaHandshake::default(), Some(("?".to_owned(), -1)));
        for (handshake, psync_position, expected) in [
            (redis.clone(), &psync_position, SyncFormats::NO_FIELD_EXPIRY),
            (
                ReplicaHandshake { is_redis_8: true, ..redis.clone() },
                &psync_position,
                SyncFormats::REDIS,
            ),
            (valkey(8), &psync_position, SyncFormats::NO_FIELD_EXPIRY),
            (valkey(9), &psync_position, SyncFormats::VALKEY),
            (valkey(10), &psync_position, SyncFormats::VALKEY),
            (nothing.clone(), &psync_position, SyncFormats::NO_FIELD_EXPIRY),
            (nothing.clone(), &None, SyncFormats::REDIS),
            (ReplicaHandshake { port: 1, ..nothing.clone() }, &psync_position, SyncFormats::REDIS),
            (
                ReplicaHandshake { wants_snapshot_only: true, ..redis.clone() },
                &None,
                SyncFormats::REDIS,
            ),
            (ReplicaHandshake { slots, ..redis.clone() }, &psync_position, SyncFormats::SLOTS),
            (
                ReplicaHandshake { functions_only_filter: Some(true), ..nothing },
                &None,
                SyncFormats::FUNCTIONS,
            ),
        ] {
            let conn = ConnId { index: 0, generation: 0 };
            let sync_request = SyncRequest {
                conn,
                client: 1,
                ip: String::new(),
                handshake,
                psync_position: psync_position.clone(),
            };
            assert_eq!(sync_request.snapshot_format(false), expected, "{sync_request:?}");
            let has_no_version = expected == SyncFormats::NO_FIELD_EXPIRY
                && sync_request.handshake.version.is_none();
            let trusted = if has_no_version { SyncFormats::REDIS } else { expected };
            assert_eq!(sync_request.snapshot_format(true), trusted, "{sync_request:?}");
        }
    }
}
