//! The session state of a replica: its handshake, and whether it is attached to the replication
//! stream.
//!
//! ```text
//!  REPLCONF ... ─▶ ReplicaHandshake ─▶ PSYNC, SYNC ─▶ SyncRequest ─▶ the replication thread writes
//!                                                                    the session still reads REPLCONF ACK
//! ```

use std::sync::Arc;

use crate::{
    acl::User,
    core::{
        Core,
        connection::{Session, replies::Mute},
    },
    origin::{ConnId, Now, Peer},
    shared::replication::replicas::Copies,
    topology::{NodeId, SlotSet},
};

/// The information that a replica has sent in its handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Introduced {
    /// The port on which it listens.
    pub port: u16,
    /// It has sent a listening port, even if that is 0. All servers do.
    pub has_said_port: bool,
    /// The address of its connection.
    pub peer_ip: String,
    /// The user that it is authenticated as.
    pub user: Vec<u8>,
    /// It is an EagleDB (`capa eagledb`).
    pub is_eagledb: bool,
    /// The address that it announces. If empty, the address of its connection applies.
    pub ip: String,
    /// It supports changes of the replication ID (`capa psync2`).
    pub knows_names: bool,
    /// It wants only a snapshot, without the stream.
    pub wants_copy_only: bool,
    /// Its major version. Valkey 8 and later send it.
    pub version: Option<u64>,
    /// It is Redis 8 or later: only these send `capa rdb-channel-repl`.
    pub is_redis_8: bool,
    /// Set if it wants no keys (`rdb-filter-only`): whether it wants function libraries.
    pub functions: Option<bool>,
    /// Its node ID in this cluster.
    pub node: Option<NodeId>,
    /// The epoch at which the primary that it replicates was elected.
    pub since: u64,
    /// If not empty, it wants only the keys of these slots, and is not a replica.
    pub slots: SlotSet,
    /// It is a thread of this node, and reads the full sync file itself instead of receiving it.
    pub fetches_copy: bool,
    /// It is attached to the replication stream.
    pub(crate) has_joined: bool,
    /// The session only describes the link to this server's own primary.
    pub(crate) is_primary: bool,
}

impl Introduced {
    /// Whether it is a server that loads the data and may not support all types. Tools only store
    /// or parse the data.
    #[must_use]
    pub fn may_lack_modules(&self) -> bool {
        let is_server = self.knows_names && self.has_said_port && !self.wants_copy_only;
        let takes_all_keys = self.slots.is_empty() && self.functions.is_none();
        is_server && takes_all_keys && !self.is_eagledb && self.node.is_none()
    }
}

/// A session's request to attach to the replication stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joining {
    /// Its connection.
    pub conn: ConnId,
    /// Its client ID.
    pub client: u64,
    /// The replica's address.
    pub ip: String,
    /// Its handshake.
    pub introduced: Introduced,
    /// The replication ID and first offset that it requests (`PSYNC`). `None` for `SYNC`: such a
    /// replica never acknowledges.
    pub place: Option<(String, i64)>,
}

impl Joining {
    /// The snapshot format for its full sync. `trusts`: assume that a replica that sends no version
    /// supports field expiry.
    #[must_use]
    pub fn copy(&self, trusts: bool) -> Copies {
        let said = &self.introduced;
        // Redis has sent `capa psync2` since 4.0. Tools do not, and read any format version.
        let is_tool = !said.knows_names && (said.port > 0 || self.place.is_none());
        match said.version {
            _ if !said.slots.is_empty() => Copies::SLOTS,
            _ if said.functions == Some(true) => Copies::FUNCTIONS,
            _ if said.functions == Some(false) => Copies::NOTHING,
            Some(9..) => Copies::VALKEY,
            _ if said.wants_copy_only => Copies::REDIS,
            None if said.is_redis_8 || is_tool || trusts => Copies::REDIS,
            _ => Copies::PLAIN,
        }
    }
}

impl Session {
    /// The peer's replica handshake, which is created if needed.
    pub(crate) fn introduced(&mut self) -> &mut Introduced {
        self.replica.get_or_insert_default()
    }

    /// Whether the peer is an attached replica.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.has_joined)
    }

    /// Whether it describes the link to this server's primary.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.replica.as_ref().is_some_and(|other| other.is_primary)
    }

    /// Turns this into a replica session, which sends no more replies.
    pub(crate) fn join(&mut self, place: Option<(String, i64)>) -> Joining {
        self.mute(Mute::On);
        let peer_ip = match &self.peer {
            Peer::Tcp { remote, .. } => remote.ip().to_canonical().to_string(),
            _ => String::new(),
        };
        let user = self.user.name().to_vec();
        let said = self.introduced();
        (said.has_joined, said.peer_ip, said.user) = (true, peer_ip, user);
        let introduced = said.clone();
        let ip = if said.ip.is_empty() { said.peer_ip.clone() } else { said.ip.clone() };
        Joining { conn: self.conn, client: self.id, ip, introduced, place }
    }
}

impl Core {
    /// Attaches this connection's client as a replica, unless it has disconnected.
    pub(crate) fn join_as_replica(&mut self, conn: ConnId, place: Option<(String, i64)>) {
        if let Some(joining) = self.sessions.get_mut(conn).map(|session| session.join(place)) {
            self.let_join(joining);
        }
    }

    /// A pseudo-session that describes the link to the primary, for `CLIENT LIST` and `CLIENT
    /// KILL`. A separate thread owns that link, so the first core reports it.
    pub(crate) fn describe_primary_link(&self, now: Now) -> Option<Session> {
        let following = &self.shared.following;
        let connection = following.connection().filter(|_| self.id.0 == 0)?;
        let conn = ConnId { index: u32::MAX, generation: 0 };
        let (acl, link) = (&self.config.acl, following.link());
        let mut session =
            Session::new(conn, connection.id, connection.peer, connection.fd, acl, now);
        let mono_us =
            |unix_ms| now.mono_us.saturating_sub(1000 * now.unix.0.saturating_sub(unix_ms));
        session.created_us = mono_us(connection.created_unix_ms);
        session.active_us = mono_us(link.heard_unix_ms.max(connection.created_unix_ms));
        session.user = Arc::new(User::unrestricted(b"(superuser)", u64::MAX));
        session.introduced().is_primary = true;
        Some(session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_get_the_copy_that_they_read() {
        // The format depends on the handshake. Redis 7.0 and 7.4 send the same one, so only the
        // operator knows whether field expiry would make the replica lose its data.
        let redis = Introduced { port: 1, knows_names: true, ..Introduced::default() };
        let slots: SlotSet = "5-7".parse().expect("slots");
        let valkey = |version| Introduced { version: Some(version), ..redis.clone() };
        let (nothing, place) = (Introduced::default(), Some(("?".to_owned(), -1)));
        for (introduced, place, expected) in [
            (redis.clone(), &place, Copies::PLAIN),
            (Introduced { is_redis_8: true, ..redis.clone() }, &place, Copies::REDIS),
            (valkey(8), &place, Copies::PLAIN),
            (valkey(9), &place, Copies::VALKEY),
            (valkey(10), &place, Copies::VALKEY),
            (nothing.clone(), &place, Copies::PLAIN),
            (nothing.clone(), &None, Copies::REDIS),
            (Introduced { port: 1, ..nothing.clone() }, &place, Copies::REDIS),
            (Introduced { wants_copy_only: true, ..redis.clone() }, &None, Copies::REDIS),
            (Introduced { slots, ..redis.clone() }, &place, Copies::SLOTS),
            (Introduced { functions: Some(true), ..nothing }, &None, Copies::FUNCTIONS),
        ] {
            let conn = ConnId { index: 0, generation: 0 };
            let joining =
                Joining { conn, client: 1, ip: String::new(), introduced, place: place.clone() };
            assert_eq!(joining.copy(false), expected, "{joining:?}");
            let is_silent = expected == Copies::PLAIN && joining.introduced.version.is_none();
            let trusted = if is_silent { Copies::REDIS } else { expected };
            assert_eq!(joining.copy(true), trusted, "{joining:?}");
        }
    }
}
