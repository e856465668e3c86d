//! `WATCH`: a transaction fails if a watched key changes before it runs.
//!
//! Each shard records which of its keys are watched (`engine::watch`).
//!
//! `EXEC` also locks the watched keys, and each shard reports in its lock response whether one has
//! changed.

use crate::{
    core::{Core, connection::Session},
    engine::request::RequestKind,
    origin::{ConnId, CoreId},
};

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
