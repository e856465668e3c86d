//! Expiry of the keys that clients write on a writable replica.
//!
//! A replica removes no expired key until its primary deletes it. The primary does not know these
//! keys, so the replica expires them itself, as a Redis replica does.

use std::collections::BTreeSet;

use eagle_shard::{
    call::{DbId, UnixMs},
    keyspace::change::EventClass,
};

use crate::engine::{ShardEngine, request::RequestContext};

/// The locally written keys, ordered by expiry (Unix milliseconds).
#[derive(Debug, Default)]
pub(crate) struct ReplicaLocalKeys(pub(crate) BTreeSet<(u64, DbId, Box<[u8]>)>);

impl ShardEngine {
    /// Whether this server is a replica on which clients may write.
    pub(crate) fn is_writable_replica(&self) -> bool {
        !self.config.replica.primary.is_empty() && !self.config.replica.is_read_only
    }

    /// Whether a write is that of such a client, which stays on this server.
    #[inline]
    pub(crate) fn is_local_write(&self, context: &RequestContext<'_>) -> bool {
        self.is_writable_replica() && !context.meta.source.is_replayed()
    }

    /// Records the keys with an expiry that a client's command has just changed.
    #[cold]
    pub(crate) fn record_replica_local_keys(&mut self) {
        self.shared.primary_link.set_local_writes(true);
        let changes = self.shard.changes().iter();
        for change in changes.filter(|change| change.event.class.contains(EventClass::CHANGE)) {
            let key = self.shard.key(change.key);
            if let Some(UnixMs(time)) = self.shard.expiry_of(change.db, key) {
                self.replica_local_keys.0.insert((time, change.db, change.key.into()));
            }
        }
    }
}
