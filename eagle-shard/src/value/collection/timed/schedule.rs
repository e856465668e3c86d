//! The schedule on which background work checks hashes with expiring fields.
//!
//! It identifies a key by its 64-bit hash, so an entry's size does not depend on the name. Of two
//! keys that collide, one waits for the next pass over all keys.
//!
//! Invariant: a key leaves the schedule when it is removed or gets another type.

use std::collections::BTreeMap;

use crate::{
    call::{DbId, UnixMs},
    dash::{HashedKey, KeyHash},
    slot::SlotId,
};

/// The memory of an entry in both trees, whose nodes are about two thirds full.
const ENTRY_BYTES: usize = 60;

/// The scheduled hashes of a shard.
#[derive(Debug, Default)]
pub(crate) struct FieldExpirySchedule {
    databases: BTreeMap<DbId, DatabaseSchedule>,
    len: usize,
    /// Those of flushed databases, which are freed in slices.
    flushed: Vec<DatabaseSchedule>,
}

#[derive(Debug, Default)]
struct DatabaseSchedule {
    by_time: BTreeMap<(UnixMs, u64), SlotId>,
    by_hash: BTreeMap<u64, UnixMs>,
}

impl FieldExpirySchedule {
    /// Schedules a hash for `time`, unless it is scheduled earlier.
    pub(crate) fn schedule(&mut self, time: UnixMs, db: DbId, key: HashedKey) {
        if self.time_of(db, key).is_some_and(|scheduled| scheduled <= time) {
            return;
        }
        let (database, hash) = (self.databases.entry(db).or_default(), key.hash.raw());
        match database.by_hash.insert(hash, time) {
            Some(later) => _ = database.by_time.remove(&(later, hash)),
            None => self.len += 1,
        }
        database.by_time.insert((time, hash), key.slot);
    }

    pub(super) fn time_of(&self, db: DbId, key: HashedKey) -> Option<UnixMs> {
        self.databases.get(&db)?.by_hash.get(&key.hash.raw()).copied()
    }

    pub(crate) fn remove(&mut self, db: DbId, key: HashedKey) {
        if let Some(database) = self.databases.get_mut(&db)
            && let Some(time) = database.by_hash.remove(&key.hash.raw())
        {
            database.by_time.remove(&(time, key.hash.raw()));
            self.len -= 1;
        }
    }

    /// Removes and returns the hash that has been due for the longest time.
    pub(crate) fn pop_due(&mut self, now: UnixMs) -> Option<(DbId, HashedKey)> {
        let firsts = self.databases.iter().filter_map(|(db, database)| {
            let (&(time, hash), &slot) = database.by_time.first_key_value()?;
            (time <= now).then_some((time, *db, HashedKey { slot, hash: KeyHash::from_raw(hash) }))
        });
        let (_, db, key) = firsts.min_by_key(|(time, ..)| *time)?;
        self.remove(db, key);
        Some((db, key))
    }

    /// Whether any hash is due by this time.
    pub(crate) fn has_due(&self, by: UnixMs) -> bool {
        let mut firsts = self.databases.values().filter_map(|db| db.by_time.first_key_value());
        firsts.any(|(&(time, _), _)| time <= by)
    }

    /// The hashes of each database, in an order that is random with respect to their times.
    pub(super) fn by_database(
        &self,
    ) -> impl Iterator<Item = (DbId, impl ExactSizeIterator<Item = HashedKey>)> {
        self.databases.iter().map(|(db, database)| {
            let keys = database.by_hash.iter().map(|(&hash, &time)| HashedKey {
                slot: database.by_time[&(time, hash)],
                hash: KeyHash::from_raw(hash),
            });
            (*db, keys)
        })
    }

    pub(crate) fn flush(&mut self, db: DbId) {
        if let Some(database) = self.databases.remove(&db) {
            self.len -= database.by_hash.len();
            self.flushed.push(database);
        }
    }

    /// Frees up to `budget` entries of flushed databases. Returns the budget used.
    pub(crate) fn free_flushed(&mut self, budget: usize) -> usize {
        for done in 0..budget {
            let Some(database) = self.flushed.last_mut() else { return done };
            database.by_time.pop_last();
            if database.by_hash.pop_last().is_none() {
                self.flushed.pop();
            }
        }
        budget
    }

    pub(crate) fn swap(&mut self, first: DbId, second: DbId) {
        let moved = [(first, second), (second, first)]
            .map(|(from, to)| Some((to, self.databases.remove(&from)?)));
        self.databases.extend(moved.into_iter().flatten());
    }

    /// Its approximate memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.len * ENTRY_BYTES
    }
}
