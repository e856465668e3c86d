//! `WATCH`: a transaction fails if a watched key changes before it runs.
//!
//! Each shard records which of its keys are watched (`engine::watch`).
//!
//! `EXEC` also locks the watched keys, and each shard reports in its lock response whether one has
//! changed.

use std::collections::BTreeSet;

use eagle_shard::call::DbId;

use crate::{
    core::{Core, connection::Session},
    engine::request::RequestKind,
    origin::{ConnId, CoreId},
};

/// The overhead per watched key in bytes, besides its name, which is stored three times.
const WATCH_OVERHEAD_BYTES: usize = 160;

/// The keys that one client watches, on any core.
#[derive(Debug, Default)]
pub struct WatchSet {
    keys: BTreeSet<(DbId, Box<[u8]>)>,
    bytes: usize,
}

impl WatchSet {
    /// Adds a key, unless the client watches it already.
    pub(crate) fn add(&mut self, db: DbId, key: &[u8]) {
        if self.keys.insert((db, key.into())) {
            self.bytes += 3 * key.len() + WATCH_OVERHEAD_BYTES;
        }
    }

    /// Drops all watched keys of the client.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Whether there are none.
    pub(crate) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }

    /// The names of the keys.
    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|(_, key)| &**key)
    }

    /// Memory that all cores need for them, in bytes.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }
}

impl Core {
    /// Drops a client's watches on all cores.
    pub(crate) fn unwatch_all(&mut self, session: &mut Session) {
        if !session.watched_keys.is_empty() {
            self.send_unwatch(session);
            session.watched_keys.clear();
        }
    }

    /// Handles the notice from [`Self::send_unwatch`].
    pub(crate) fn serve_unwatch(&mut self, from: CoreId, conn: ConnId) {
        self.peers.links[from.index()].unlocks_served.count(conn);
        self.engine.unwatch_local((from, conn));
    }

    /// Notifies the cores of a client's watched keys that it no longer watches them.
    pub(crate) fn send_unwatch(&mut self, session: &Session) {
        for core in self.colocation.shards_of(session.watched_keys.names()) {
            self.peers.links[core.index()].unlocks_sent.count(session.conn);
            self.send_notice(core, session.conn, RequestKind::Unwatch, &[]);
        }
    }
}
