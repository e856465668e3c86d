//! Active expiry: removes expired keys that no client accesses.
//!
//! The index keeps lower bounds on expiry times per bucket and per *segment* (a group of buckets).
//! One whose bound has passed is *due*. A round visits the due segments, reads the records with an
//! expiry in their due buckets, removes the expired ones and recomputes the bounds. A round starts
//! every [`EXPIRY_ROUND_MS`], so on a mostly idle core an expired key is removed within twice that
//! time. Reads never return an expired key, swept or not ([`Shard::find`]).
//!
//! A shard that lacks memory starts a round early, before it evicts a key or refuses a write.
//!
//! Keys that are only on disk are left to [`crate::tiering::walker`].

use std::sync::Arc;

use eagle_pmem::PoolOffset;

use crate::{
    background::ENTRIES_PER_RECORD,
    call::{DbId, UnixMs},
    dash::{HashedKey, SegmentId},
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    slot::{SlotBits, SlotId},
    tiering::walker::Availability,
};

/// Interval between the starts of two rounds, in milliseconds.
pub const EXPIRY_ROUND_MS: u64 = 40;

/// An early round follows the last by a millisecond, and one more per this many bytes of the index,
/// because even a round that finds nothing visits all segments.
const INDEX_BYTES_PER_EARLY_MS: usize = 8 << 20;

/// When a damaged key, whose expiry is unknown, is read again, in milliseconds.
const DAMAGED_RETRY_MS: u64 = 60_000;

/// Prefetch distance, in records.
const PREFETCH_DISTANCE: usize = 16;

/// The position of the sweep.
#[derive(Default)]
pub(crate) struct ExpirySweeper {
    db: u16,
    segment: SegmentId,
    /// Whether a round is in progress.
    is_running: bool,
    next_round: UnixMs,
    /// Scratch buffer for the due records of the current segment.
    records: Vec<u64>,
}

impl Shard {
    /// Removes expired keys and fields because space is needed, with a budget of about `budget`
    /// records. Returns the budget used, and whether any was removed. `None` if nothing is due.
    pub(super) fn expire_for_space(&mut self, budget: usize) -> Option<(usize, bool)> {
        if !self.active_expire || self.eviction_exempt_keys.covers_all() {
            return None;
        }
        // As in background work.
        self.exec_options.is_replicated = false;
        let before = (self.stats.expired, self.data_record_bytes());
        let mut used = self.sweep_expired(self.now, budget);
        if !self.expiry_sweeper.is_running {
            let started_ms = self.expiry_sweeper.next_round.0.saturating_sub(EXPIRY_ROUND_MS);
            let pause_ms = (self.index_bytes() / INDEX_BYTES_PER_EARLY_MS) as u64;
            if self.idle_clock.0 > started_ms + pause_ms {
                self.expiry_sweeper.next_round = self.idle_clock;
                used += self.sweep_expired(self.now, budget);
            }
        }
        used += self.expire_fields(self.now, budget);
        (used > 0).then(|| (used, before != (self.stats.expired, self.data_record_bytes())))
    }

    /// Removes expired keys, with a budget of about `budget` records read or removed. Returns the
    /// budget used.
    pub(crate) fn sweep_expired(&mut self, now: UnixMs, budget: usize) -> usize {
        if !self.expiry_sweeper.is_running {
            // Unlike `now`, `idle_clock` never goes back.
            if self.idle_clock < self.expiry_sweeper.next_round {
                return 0;
            }
            let next_round = UnixMs(self.idle_clock.0 + EXPIRY_ROUND_MS);
            let records = std::mem::take(&mut self.expiry_sweeper.records);
            self.expiry_sweeper =
                ExpirySweeper { next_round, records, is_running: true, ..ExpirySweeper::default() };
        }
        let mut done = 0;
        while done < budget {
            let (db, segment) = (self.expiry_sweeper.db, self.expiry_sweeper.segment);
            let Some(database) = self.databases.get(usize::from(db)) else {
                self.expiry_sweeper.is_running = false;
                break;
            };
            let due = if database.expiring_keys == 0 {
                None
            } else {
                database.key_index.next_due_segment(segment, now.0)
            };
            let Some(due) = due else {
                (self.expiry_sweeper.db, self.expiry_sweeper.segment) = (db + 1, SegmentId::FIRST);
                continue;
            };
            let (used, is_done) = self.sweep_segment(DbId(db), due, now, budget - done);
            done += used;
            self.expiry_sweeper.segment = if is_done { due.next() } else { due };
        }
        done
    }

    /// Removes at most `budget` expired keys from one segment. Returns the budget used, and whether
    /// none are left.
    fn sweep_segment(
        &mut self,
        db: DbId,
        segment: SegmentId,
        now: UnixMs,
        budget: usize,
    ) -> (usize, bool) {
        let key_index = &mut self.databases[usize::from(db.0)].key_index;
        let mut records = std::mem::take(&mut self.expiry_sweeper.records);
        records.clear();
        records.extend(key_index.due_entries(segment, now.0).map(|entry| entry.offset()));
        let (mut read, mut expired_count, mut is_done) = (0, 0, true);
        let keys = key_index.len();
        key_index.update_due_bounds(segment, now.0, |entry| {
            if let Some(ahead) = records.get(read + PREFETCH_DISTANCE) {
                self.log.prefetch(PoolOffset::from_raw(*ahead));
            }
            read += 1;
            let offset = PoolOffset::from_raw(entry.offset());
            if self.log.is_cold(offset) {
                return Some(self.walker.expiries.bound_for(&self.log, offset, keys, now));
            }
            let Some(record) = self.log.try_read(offset) else {
                return Some(now.0 + DAMAGED_RETRY_MS);
            };
            let expiry = record.expiry().expect("its index word has the expiry flag");
            // A key stays if a crash may still roll back its last write, or if its slot is
            // *foreign*: owned by another shard.
            let is_exempt_from_eviction = !self.eviction_exempt_keys.is_empty()
                && self.eviction_exempt_keys.has_key(self.config.seed, record.key());
            let is_foreign = |foreign: &Arc<SlotBits>| foreign.contains(SlotId::of(record.key()));
            let is_exempt_from_eviction =
                is_exempt_from_eviction || self.foreign_slots.as_ref().is_some_and(is_foreign);
            if expiry > now.0
                || is_exempt_from_eviction
                || Availability::fetch_with_patch(&self.log, &self.patches, offset)
                    != Availability::Ready
            {
                return Some(expiry);
            }
            if expired_count == budget {
                is_done = false;
                return Some(expiry);
            }
            records[expired_count] = entry.offset();
            expired_count += 1;
            None
        });
        records.truncate(expired_count);
        let removed = records.len();
        for (at, raw) in records.iter().enumerate() {
            if !self.expire_record(db, PoolOffset::from_raw(*raw)) {
                self.mark_due(db, &records[at..], now);
                is_done = false;
                break;
            }
        }
        // Writes the one tombstone that the removed keys share.
        self.flush_tombstones();
        self.expiry_sweeper.records = records;
        (1 + removed + read / ENTRIES_PER_RECORD * 4, is_done)
    }

    /// Removes the key of an expired record. Returns false if there is no space for its tombstone.
    fn expire_record(&mut self, db: DbId, offset: PoolOffset) -> bool {
        let (hashed, found) = self.find_record(db, offset);
        let is_removed = self.remove_deferring_tombstone(db, hashed, found, KeyEvent::EXPIRED);
        self.stats.expired += u64::from(is_removed);
        is_removed
    }

    /// Marks records that could not be removed as due again.
    fn mark_due(&mut self, db: DbId, records: &[u64], now: UnixMs) {
        for raw in records {
            let (_, found) = self.find_record(db, PoolOffset::from_raw(*raw));
            self.databases[usize::from(db.0)].key_index.record_expiry(found.pos, now.0);
        }
    }

    /// The entry of a record that is in the index.
    fn find_record(&self, db: DbId, offset: PoolOffset) -> (HashedKey, FoundKey) {
        let hashed = HashedKey::of_key(self.config.seed, self.log.read(offset).key());
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let pos = key_index
            .find(hashed, |entry| entry.offset() == offset.raw())
            .expect("its entry was just read");
        let entry = key_index.entry(pos);
        (hashed, FoundKey::new(&self.log, pos, entry))
    }
}
