//! The session of a replica: what the replica has said of itself, and whether it has joined the
//! replication stream.
//!
//! ```text
//!  REPLCONF ... ─▶ Introduced ─▶ PSYNC, SYNC ─▶ Joining ─▶ the thread that serves replicas writes
//!                                                            the session reads on: REPLCONF ACK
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

/// What a replica has said of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Introduced {
    /// The port on which it listens.
    pub port: u16,
    /// It has said a port, even if that is 0. All servers do.
    pub has_said_port: bool,
    /// The address of its connection.
    pub peer_ip: String,
    /// The user as which it is logged in.
    pub user: Vec<u8>,
    /// It is an EagleDB (`capa eagledb`).
    pub is_eagledb: bool,
    /// The address that the node announces; empty: the address of its connection.
    pub ip: String,
    /// It knows that the replication ID may change (`capa psync2`).
    pub knows_names: bool,
    /// It wants a snapshot, and no stream after it.
    pub wants_copy_only: bool,
    /// The first number of its version. Valkey 8 and later say it.
    pub version: Option<u64>,
    /// It is a Redis 8 or later: only these say `capa rdb-channel-repl`.
    pub is_redis_8: bool,
    /// It wants no keys, and libraries of functions or not even these (`rdb-filter-only`).
    pub functions: Option<bool>,
    /// Its name in this node's cluster.
    pub node: Option<NodeId>,
    /// It follows the primary that was elected at this epoch.
    pub since: u64,
    /// It wants only the keys of these slots, and is no replica; none: it wants all.
    pub slots: SlotSet,
    /// It is a thread of this node. So it fetches the file of its copy, which is not sent.
    pub fetches_copy: bool,
    /// It has joined the replication stream.
    pub(crate) has_joined: bool,
    /// The session only describes the link to this server's own primary.
    pub(crate) is_primary: bool,
}

impl Introduced {
    /// Whether it is a server that loads the data, and is not known to have all types. Tools only
    /// store or parse it.
    #[must_use]
    pub fn may_lack_modules(&self) -> bool {
        let is_server = self.knows_names && self.has_said_port && !self.wants_copy_only;
        let takes_all_keys = self.slots.is_empty() && self.functions.is_none();
        is_server && takes_all_keys && !self.is_eagledb && self.node.is_none()
    }
}

/// A session that joins the replication stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Joining {
    /// Its connection.
    pub conn: ConnId,
    /// Its number as a client.
    pub client: u64,
    /// The address of the other end.
    pub ip: String,
    /// What it has said.
    pub introduced: Introduced,
    /// The replication ID that it knows, and the first offset that it wants (`PSYNC`). `None` for
    /// `SYNC`: such a replica never acknowledges.
    pub place: Option<(String, i64)>,
}

impl Joining {
    /// The format of the snapshot that it gets. `trusts`: a replica that says no version knows
    /// fields that expire.
    #[must_use]
    pub fn copy(&self, trusts: bool) -> Copies {
        let said = &self.introduced;
        // Redis says `capa psync2` since 4.0. Tools do not, and read any version of the format.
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
    /// What a replica at the other end has said of itself.
    pub(crate) fn introduced(&mut self) -> &mut Introduced {
        self.replica.get_or_insert_default()
    }

    /// Whether a replica at the other end has joined.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.has_joined)
    }

    /// Whether it describes the link to this server's primary.
    #[must_use]
    pub fn is_primary(&self) -> bool {
        self.replica.as_ref().is_some_and(|other| other.is_primary)
    }

    /// Becomes the session of a replica: from now on it replies to nothing.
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
    /// Lets the client of this connection join as a replica, unless it has gone.
    pub(crate) fn join_as_replica(&mut self, conn: ConnId, place: Option<(String, i64)>) {
        if let Some(joining) = self.sessions.get_mut(conn).map(|session| session.join(place)) {
            self.let_join(joining);
        }
    }

    /// A session that describes the link to the primary, for `CLIENT LIST` and `CLIENT KILL`. A
    /// thread holds that link, so the first core reports it.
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
        // By what they say of themselves. Redis 7.0 and 7.4 say the same: only the operator knows
        // whether fields that expire would let the replica lose its data.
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
