//! `WATCH`: a transaction fails if a watched key changes before it runs.
//!
//! Each core records which keys of its shard are watched. When the shard reports a change to one,
//! the watches on it are marked dirty ([`crate::core::notify::keyspace_events`]).
//!
//! `EXEC` also locks the watched keys, and each shard reports in its lock response whether one has
//! changed.

use std::collections::BTreeSet;

use ahash::AHashMap;
use eagle_shard::{
    call::DbId,
    call::UnixMs,
    keyspace::change::{KeyChange, KeyEvent},
    shard::Shard,
    slot::{SlotBits, SlotId},
};

use crate::{
    core::{
        Core,
        connection::Session,
        rpc::message::{RequestId, RequestKind},
    },
    origin::{ConnId, CoreId, TurnTime},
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

/// A client's watch on a key.
#[derive(Debug)]
struct KeyWatch {
    client: (CoreId, ConnId),
    db: DbId,
    existed: bool,
    /// When the key was to expire then.
    expiry: Option<UnixMs>,
    is_dirty: bool,
}

/// The watched keys of a shard.
#[derive(Debug, Default)]
pub(crate) struct WatchedKeys {
    by_key: AHashMap<Box<[u8]>, Vec<KeyWatch>>,
    by_client: AHashMap<(CoreId, ConnId), Vec<Box<[u8]>>>,
}

impl WatchedKeys {
    /// Whether no key is watched: the usual case.
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.by_client.is_empty()
    }

    /// How many keys of this shard are watched.
    pub(crate) fn key_count(&self) -> usize {
        self.by_key.len()
    }

    /// The clients that watch keys of this shard. They may also watch keys of other shards.
    pub(crate) fn clients(&self) -> impl Iterator<Item = (CoreId, ConnId)> {
        self.by_client.keys().copied()
    }

    /// Drops the watches of a client.
    pub(crate) fn remove_client(&mut self, client: (CoreId, ConnId)) {
        for key in self.by_client.remove(&client).unwrap_or_default() {
            if let Some(watches) = self.by_key.get_mut(&key) {
                watches.retain(|watch| watch.client != client);
                if watches.is_empty() {
                    self.by_key.remove(&key);
                }
            }
        }
    }

    /// Marks the watches in these cluster slots as dirty, because the node that now owns them may
    /// change the keys.
    pub(crate) fn touch_slots(&mut self, slots: &SlotBits) {
        let watched = self.by_key.iter_mut();
        let lost = watched.filter(|(key, _)| slots.contains(SlotId::of(key)));
        lost.flat_map(|(_, watches)| watches).for_each(|watch| watch.is_dirty = true);
    }

    /// Whether a key that a client watches has changed, expired or been evicted.
    pub(crate) fn has_dirty_watch(
        &self,
        shard: &Shard,
        client: (CoreId, ConnId),
        now: TurnTime,
    ) -> bool {
        let keys = self.by_client.get(&client).into_iter().flatten();
        keys.flat_map(|key| {
            let watches = self.by_key.get(key).map_or(&[][..], Vec::as_slice);
            watches.iter().filter(|watch| watch.client == client).map(move |watch| (key, watch))
        })
        .any(|(key, watch)| {
            // A key that is on the disk has not been written lately, but may have expired.
            let exists = match shard.is_key_in_memory(watch.db, shard.key(key).hashed) {
                true => shard.is_visible(watch.db, shard.key(key), now.unix),
                false => watch.existed && watch.expiry.is_none_or(|expiry| expiry > now.unix),
            };
            watch.is_dirty || watch.existed != exists
        })
    }

    /// Marks the watches on a changed key as dirty.
    pub(crate) fn touch_key(&mut self, shard: &Shard, change: KeyChange<'_>) {
        if self.is_empty() {
            return;
        }
        if change.event != KeyEvent::FLUSHED && change.event != KeyEvent::SWAPPED {
            let watches = self.by_key.get_mut(change.key).into_iter().flatten();
            // If a key had expired before the watch, its removal is no change.
            let is_change = |watch: &&mut KeyWatch| {
                watch.db == change.db && (watch.existed || change.event != KeyEvent::EXPIRED)
            };
            watches.filter(is_change).for_each(|watch| watch.is_dirty = true);
            return;
        }
        // When a whole database changes, only keys that existed before or exist now have changed.
        for (key, watches) in &mut self.by_key {
            for watch in watches.iter_mut().filter(|watch| watch.db == change.db && !watch.is_dirty)
            {
                let (db, key) = (watch.db, shard.key(key));
                watch.is_dirty = watch.existed
                    || !shard.is_key_in_memory(db, key.hashed)
                    || shard.contains_key(db, key);
            }
        }
    }
}

impl Core {
    /// Watches a key for a client, if this shard owns it.
    pub(crate) fn watch_key(
        &mut self,
        client: (CoreId, ConnId),
        db: DbId,
        key: &[u8],
        now: TurnTime,
    ) {
        if self.owning_core(&self.hash_key(key)) != self.id {
            return;
        }
        let watches = self.ongoing.watched_keys.by_key.get(key);
        if watches.is_some_and(|watches| {
            watches.iter().any(|watch| watch.client == client && watch.db == db)
        }) {
            return;
        }
        // An expired key counts as missing, even if it has not been removed yet.
        let existed = self.shard.is_visible(db, self.shard.key(key), now.unix);
        let expiry = self.shard.expiry_of(db, self.shard.key(key));
        let watched = &mut self.ongoing.watched_keys;
        watched.by_key.entry(key.into()).or_default().push(KeyWatch {
            client,
            db,
            existed,
            expiry,
            is_dirty: false,
        });
        // The change filter makes the shard report key changes only while a client needs them.
        watched.by_client.entry(client).or_default().push(key.into());
        self.update_change_filter();
    }

    /// Drops a client's watches on this shard.
    pub(crate) fn unwatch_local(&mut self, client: (CoreId, ConnId)) {
        self.ongoing.watched_keys.remove_client(client);
        if self.ongoing.watched_keys.is_empty() {
            self.update_change_filter();
        }
    }

    /// Drops a client's watches on all cores.
    pub(crate) fn unwatch_all(&mut self, session: &mut Session) {
        if !session.watched_keys.is_empty() {
            session.watched_keys.clear();
            self.broadcast_unwatch(session.conn);
        }
    }

    /// Notifies all cores that a connection no longer watches any keys.
    pub(crate) fn broadcast_unwatch(&mut self, conn: ConnId) {
        let none = eagle_resp::OwnedArgs::default();
        let spec = crate::table::spec_by_name("unwatch");
        let context = crate::core::transaction::fan_out::internal_request_context(
            spec,
            none.as_args(),
            DbId(0),
            eagle_resp::Protocol::Resp2,
        );
        for core in 0..self.cores {
            self.send_request(
                CoreId(core),
                RequestId::Reply { conn, request: 0 },
                conn,
                RequestKind::Unwatch,
                &context,
            );
        }
    }
}
