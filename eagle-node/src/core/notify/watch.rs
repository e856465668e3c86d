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
    keyspace::change::{Change, Event},
    slot::{SlotBits, SlotId},
};

use crate::{
    core::{
        Core,
        connection::Session,
        rpc::message::{RequestId, RequestKind},
    },
    origin::{ConnId, CoreId, Now},
};

/// The overhead per watched key in bytes, besides its name, which is stored three times.
const WATCH_BYTES: usize = 160;

/// The keys that one client watches, on any core.
#[derive(Debug, Default)]
pub struct Watching {
    keys: BTreeSet<(DbId, Box<[u8]>)>,
    bytes: usize,
}

impl Watching {
    /// Adds a key, unless the client watches it already.
    pub(crate) fn add(&mut self, db: DbId, key: &[u8]) {
        if self.keys.insert((db, key.into())) {
            self.bytes += 3 * key.len() + WATCH_BYTES;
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
struct Watch {
    by: (CoreId, ConnId),
    db: DbId,
    was_there: bool,
    has_changed: bool,
}

/// The watched keys of a shard.
#[derive(Debug, Default)]
pub(crate) struct WatchedKeys {
    by_key: AHashMap<Box<[u8]>, Vec<Watch>>,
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
    pub(crate) fn forget(&mut self, by: (CoreId, ConnId)) {
        for key in self.by_client.remove(&by).unwrap_or_default() {
            if let Some(watches) = self.by_key.get_mut(&key) {
                watches.retain(|watch| watch.by != by);
                if watches.is_empty() {
                    self.by_key.remove(&key);
                }
            }
        }
    }
}

impl Core {
    /// Watches a key for a client, if this shard owns it.
    pub(crate) fn watch_key(&mut self, by: (CoreId, ConnId), db: DbId, key: &[u8], now: Now) {
        if self.owner(&self.key(key)) != self.id {
            return;
        }
        let watches = self.ongoing.watched.by_key.get(key);
        if watches
            .is_some_and(|watches| watches.iter().any(|watch| watch.by == by && watch.db == db))
        {
            return;
        }
        // An expired key counts as missing, even if it has not been removed yet.
        let was_there = self.shard.shows(db, self.shard.key(key), now.unix);
        let watched = &mut self.ongoing.watched;
        watched.by_key.entry(key.into()).or_default().push(Watch {
            by,
            db,
            was_there,
            has_changed: false,
        });
        watched.by_client.entry(by).or_default().push(key.into());
        self.select_changes();
    }

    /// Marks the watches on a changed key as dirty.
    pub(crate) fn mark_watched(&mut self, change: Change<'_>) {
        if self.ongoing.watched.is_empty() {
            return;
        }
        if change.event != Event::FLUSHED && change.event != Event::SWAPPED {
            let watches = self.ongoing.watched.by_key.get_mut(change.key).into_iter().flatten();
            // If a key had expired before the watch, its removal is no change.
            let is_change = |watch: &&mut Watch| {
                watch.db == change.db && (watch.was_there || change.event != Event::EXPIRED)
            };
            watches.filter(is_change).for_each(|watch| watch.has_changed = true);
            return;
        }
        // When a whole database changes, only keys that existed before or exist now have changed.
        let mut by_key = std::mem::take(&mut self.ongoing.watched.by_key);
        for (key, watches) in &mut by_key {
            for watch in
                watches.iter_mut().filter(|watch| watch.db == change.db && !watch.has_changed)
            {
                watch.has_changed =
                    watch.was_there || self.shard.has(watch.db, self.shard.key(key));
            }
        }
        self.ongoing.watched.by_key = by_key;
    }

    /// Marks the watches in these slots as dirty, because their new owner may change the keys.
    pub(crate) fn lose_watched(&mut self, slots: &SlotBits) {
        let watched = self.ongoing.watched.by_key.iter_mut();
        let lost = watched.filter(|(key, _)| slots.has(SlotId::of(key)));
        lost.flat_map(|(_, watches)| watches).for_each(|watch| watch.has_changed = true);
    }

    /// Whether a key that a client watches has changed, expired or been evicted.
    pub(crate) fn has_changed(&self, by: (CoreId, ConnId), now: Now) -> bool {
        let keys = self.ongoing.watched.by_client.get(&by).into_iter().flatten();
        keys.flat_map(|key| {
            let watches = self.ongoing.watched.by_key.get(key).map_or(&[][..], Vec::as_slice);
            watches.iter().filter(|watch| watch.by == by).map(move |watch| (key, watch))
        })
        .any(|(key, watch)| {
            let is_there = self.shard.shows(watch.db, self.shard.key(key), now.unix);
            watch.has_changed || watch.was_there != is_there
        })
    }

    /// Drops a client's watches on this shard.
    pub(crate) fn forget_watches(&mut self, by: (CoreId, ConnId)) {
        self.ongoing.watched.forget(by);
        if self.ongoing.watched.is_empty() {
            self.select_changes();
        }
    }

    /// Drops a client's watches on all cores.
    pub(crate) fn forget_watched_keys(&mut self, session: &mut Session) {
        if !session.watched.is_empty() {
            session.watched.clear();
            self.tell_unwatched(session.conn);
        }
    }

    /// Notifies all cores that a connection no longer watches any keys.
    pub(crate) fn tell_unwatched(&mut self, conn: ConnId) {
        let none = eagle_resp::OwnedArgs::default();
        let spec = crate::table::named("unwatch");
        let context = crate::core::transaction::fan_out::node_context(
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
