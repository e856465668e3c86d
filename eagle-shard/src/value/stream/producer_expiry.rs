//! Drops expired idempotent IDs in the background, so that an idle stream does not keep them.
//!
//! As in Redis, each node does that by its own clock, and replicates nothing. The schedule is only
//! in memory. After a start or a `RENAME`, the pass that ages access stamps finds the stream again.
//! With tiering, the IDs stay until `XADD` prunes them.

use eagle_pmem::PoolOffset;

use super::{StreamChanges, item};
use crate::{
    call::{DbId, UnixMs},
    dash::HashedKey,
    keyspace::{FoundKey, offset_of},
    shard::Shard,
};

/// The shortest time between two checks of a stream. It is also the shortest duration of an ID.
const CHECK_INTERVAL_MS: u64 = 1000;

impl Shard {
    /// Schedules a check of a stream, if these changes concern its producers.
    pub(super) fn note_producers(&mut self, db: DbId, key: HashedKey, changes: &StreamChanges) {
        if changes.iter().any(|(item, _)| item::is_producer_key(item)) && !self.log.is_tiered() {
            self.producer_expiries.schedule(UnixMs(self.now.0 + CHECK_INTERVAL_MS), db, key);
        }
    }

    /// Schedules a check of the stream with this record.
    pub(crate) fn note_stream(&mut self, db: DbId, offset: PoolOffset) {
        if !self.log.is_tiered()
            && let Some(record) = self.log.try_read(offset)
        {
            let key = self.key(record.key()).hashed;
            self.producer_expiries.schedule(self.now, db, key);
        }
    }

    /// Prunes the streams that are due. Returns the budget used.
    pub(crate) fn expire_producers(&mut self, budget: usize) -> usize {
        // Nothing changes during a pause. After a start, it waits until the records are verified.
        if !self.eviction_enabled || self.replay.is_some() || self.log.has_cold_data() {
            return 0;
        }
        let mut done = 0;
        while done < budget
            && let Some((db, hashed)) = self.producer_expiries.pop_due(self.now)
        {
            let (work, next) = self.prune_stream(db, hashed).unwrap_or((1, None));
            next.into_iter().for_each(|time| self.producer_expiries.schedule(time, db, hashed));
            done += work;
        }
        done
    }

    /// Returns the budget used, and the time of the next check. `None` if there is no such stream.
    fn prune_stream(&mut self, db: DbId, hashed: HashedKey) -> Option<(usize, Option<UnixMs>)> {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let has_hash = |entry| {
            let record = self.log.try_read(offset_of(entry));
            record.is_some_and(|record| self.key(record.key()).hashed == hashed)
        };
        let position = key_index.find(hashed, has_hash)?;
        let found = FoundKey::new(&self.log, position, key_index.entry(position));
        let (name, later) = (self.record(found).key().to_vec(), self.now.0 + CHECK_INTERVAL_MS);
        if self.is_exempt_from_eviction(&name) || self.log.has_damage() {
            return Some((1, Some(UnixMs(later))));
        }
        let mut stream = self.stream(Some(found)).ok()?;
        let (visited, next_ms) = stream.prune_expired_ids(self.now.0);
        let (changes, key) = (stream.into_changes(), self.key(&name));
        self.space.is_expiring = true;
        let has_failed =
            !changes.is_empty() && self.change_stream(db, key, Some(found), &changes).is_err();
        self.space.is_expiring = false;
        // The change has scheduled a check itself.
        self.producer_expiries.remove(db, hashed);
        let next_ms = match next_ms {
            _ if has_failed => Some(later),
            Some(ms) if ms > self.now.0 => Some(ms.max(later + visited as u64)),
            other => other,
        };
        Some((1 + visited + changes.len(), next_ms.map(UnixMs)))
    }
}
