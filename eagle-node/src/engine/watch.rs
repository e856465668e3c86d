//! The keys of a shard that clients watch (`WATCH`). A change to one marks its watches as dirty.

use ahash::AHashMap;
use eagle_shard::{
    call::{DbId, UnixMs},
    keyspace::change::{KeyChange, KeyEvent},
    shard::Shard,
    slot::{SlotBits, SlotId},
};

use crate::{
    engine::ShardEngine,
    origin::{ConnId, CoreId, TurnTime},
};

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
                    || shard.contains_key(db, key) && !shard.is_expired(db, key);
            }
        }
    }
}

impl ShardEngine {
    /// Watches a key of this shard for a client.
    pub(crate) fn watch_key(
        &mut self,
        client: (CoreId, ConnId),
        db: DbId,
        key: &[u8],
        now: TurnTime,
    ) {
        let watches = self.watched_keys.by_key.get(key);
        if watches.is_some_and(|watches| {
            watches.iter().any(|watch| watch.client == client && watch.db == db)
        }) {
            return;
        }
        // An expired key counts as missing, even if it has not been removed yet.
        let existed = self.shard.is_visible(db, self.shard.key(key), now.unix);
        let expiry = self.shard.expiry_of(db, self.shard.key(key));
        let watched = &mut self.watched_keys;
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
        self.watched_keys.remove_client(client);
        if self.watched_keys.is_empty() {
            self.update_change_filter();
        }
    }
}
