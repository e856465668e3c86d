//! Key iteration for `SCAN`, `KEYS` and `RANDOMKEY`.
//!
//! Expired keys are skipped, and left for active expiry to remove. Keys in [foreign
//! slots](Shard::set_foreign_slots), which another shard owns, are skipped too.
//! A scan lists a damaged key if its name can be recovered, so that the others can be copied.

use std::ops::ControlFlow;

use eagle_pmem::Record;

use crate::{
    call::{DbId, UnixMs},
    dash::{DashCursor, IndexEntry},
    keyspace::{
        FoundKey, offset_of,
        prefetch::{scan_prefetched, visit_prefetched},
    },
    shard::Shard,
    slot::{SlotBits, SlotId},
    value::{
        ValueType,
        fetch::{ValueFetcher, is_bucket_in_memory},
        packed::is_same_item,
    },
};

/// Maximum number of index entries that [`Shard::average_ttl_ms`] examines.
const TTL_ENTRIES_MAX: usize = 4096;
/// Maximum number of keys with an expiry that it reads, since each may cost a cache miss.
const TTL_KEYS_MAX: usize = 32;

/// How often [`Shard::random_key`] retries when it picks an expired key.
const RANDOM_TRIES: usize = 100;

/// The type that a scan gives for a damaged key.
pub(crate) const UNKNOWN_TYPE: &str = "";

impl Shard {
    /// Continues a scan: passes the keys of one bucket, with their types, to `emit`, and returns
    /// the next cursor.
    pub fn scan(
        &self,
        db: DbId,
        cursor: DashCursor,
        now: UnixMs,
        mut emit: impl FnMut(&[u8], &'static str),
    ) -> DashCursor {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let emit = |entry| match self.name_if_damaged(key_index, entry) {
            Some(name) if self.is_foreign_key(&name) => {}
            Some(name) => emit(&name, UNKNOWN_TYPE),
            None => self.emit_unexpired(entry, now, &mut emit),
        };
        scan_prefetched(&self.log, key_index, cursor, emit)
    }

    /// Like [`Shard::scan`], for the build of a search index. It includes foreign slots, because
    /// nothing indexes the keys of an incoming migration when it ends. Searches hide them instead.
    /// It also includes expired keys, which the index must remember.
    pub(crate) fn scan_for_index(
        &self,
        db: DbId,
        cursor: DashCursor,
        mut emit: impl FnMut(&[u8], &'static str),
    ) -> DashCursor {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        scan_prefetched(&self.log, key_index, cursor, |entry| {
            if let Some(name) = self.name_if_damaged(key_index, entry) {
                return emit(&name, UNKNOWN_TYPE);
            }
            let record = self.log.read(offset_of(entry));
            emit(record.key(), ValueType::from_entry(&self.log, entry).type_name());
        })
    }

    /// Fetches what [`Shard::scan`] or [`Shard::scan_slot`] will read, and returns the next cursor.
    /// `emit` learns of each key whether it is visited; `None` if it is not in memory.
    pub(crate) fn fetch_bucket(
        &self,
        (db, slot): (DbId, Option<SlotId>),
        cursor: DashCursor,
        now: UnixMs,
        mut emit: impl FnMut(Option<bool>),
    ) -> DashCursor {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let is_visited = |record: Record<'_>| {
            self.is_listed(record, now) && slot.is_none_or(|slot| SlotId::of(record.key()) == slot)
        };
        let fetch = |entry, _| match self.name_if_damaged(key_index, entry) {
            Some(name) if slot.is_none() => emit(Some(!self.is_foreign_key(&name))),
            _ => emit(self.log.fetch(offset_of(entry)).map(is_visited)),
        };
        match slot {
            Some(slot) => {
                let cursor = Some(cursor).filter(|cursor| *cursor != DashCursor::START);
                key_index.scan_slot(slot, cursor, fetch).unwrap_or(DashCursor::START)
            }
            None => key_index.scan(cursor, fetch),
        }
    }

    /// Whether scanning a bucket needs no disk.
    pub(crate) fn is_bucket_in_memory(&self, db: DbId, cursor: DashCursor) -> bool {
        is_bucket_in_memory(&self.log, &self.databases[usize::from(db.0)].key_index, cursor)
    }

    /// Fetches the records of all keys of a database.
    pub(crate) fn fetch_all_keys(&self, db: DbId) {
        let entries = self.databases[usize::from(db.0)].key_index.iter();
        ValueFetcher::for_command(&self.log).records(entries.map(|(_, entry)| offset_of(entry)));
    }

    /// Like [`Shard::scan`], with the memory usage of each key, and whether it expires. It skips
    /// keys that are on disk. Also returns the number of keys visited, including skipped ones.
    pub fn scan_sizes(
        &self,
        db: DbId,
        cursor: DashCursor,
        now: UnixMs,
        mut emit: impl FnMut(&[u8], &'static str, usize, bool),
    ) -> (DashCursor, usize) {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let mut visited = 0;
        let next = key_index.scan(cursor, |entry, pos| {
            visited += 1;
            if !self.is_entry_in_memory(entry) {
                return;
            }
            let bytes = || self.memory_usage(FoundKey::new(&self.log, pos, entry));
            self.emit_unexpired(entry, now, &mut |key: &[u8], type_name| {
                emit(key, type_name, bytes(), entry.has_expiry());
            });
        });
        (next, visited)
    }

    /// Continues a scan of one slot: passes the keys of one bucket, with their types, to `emit`.
    /// Returns the next cursor, or `None` at the end.
    pub fn scan_slot(
        &self,
        db: DbId,
        slot: SlotId,
        cursor: Option<DashCursor>,
        now: UnixMs,
        mut emit: impl FnMut(&[u8], &'static str),
    ) -> Option<DashCursor> {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        key_index.scan_slot(slot, cursor, |entry, _| {
            if SlotId::of(self.log.read(offset_of(entry)).key()) == slot {
                self.emit_unexpired(entry, now, &mut emit);
            }
        })
    }

    /// Passes every key of the database that begins with `prefix` to `emit`, until that breaks.
    pub fn for_each_key(
        &self,
        (db, prefix): (DbId, &[u8]),
        now: UnixMs,
        mut emit: impl FnMut(&[u8]) -> ControlFlow<()>,
    ) {
        _ = visit_prefetched(&self.log, &self.databases[usize::from(db.0)].key_index, |entry| {
            let record = self.log.read(offset_of(entry));
            let head = record.key().get(..prefix.len());
            match head.is_some_and(|head| is_same_item(head, prefix)) && self.is_listed(record, now)
            {
                true => emit(record.key()),
                false => ControlFlow::Continue(()),
            }
        });
    }

    /// Estimates the average TTL of the database's volatile keys, in milliseconds; `None` if the
    /// sample has none. Keys are in hash order, so the first ones are a random sample. Those that
    /// are only on disk are read for the next call.
    #[must_use]
    pub fn average_ttl_ms(&self, db: DbId, now: UnixMs) -> Option<u64> {
        let database = &self.databases[usize::from(db.0)];
        if database.expiring_keys == 0 {
            return None;
        }
        let expiring =
            database.key_index.iter().take(TTL_ENTRIES_MAX).filter(|(_, entry)| entry.has_expiry());
        let mut missing = 0;
        let ttls = expiring.filter_map(|(_, entry)| {
            let offset = offset_of(entry);
            let is_wanted = missing < TTL_KEYS_MAX && self.log.can_fetch_ahead();
            let record =
                if is_wanted { self.log.fetch_ahead(offset) } else { self.log.try_read(offset) };
            missing += usize::from(record.is_none());
            record?.expiry()?.checked_sub(now.0)
        });
        let (sum, count) =
            ttls.take(TTL_KEYS_MAX).fold((0u64, 0), |(sum, count), ttl| (sum + ttl, count + 1));
        sum.checked_div(count)
    }

    /// A random key of the database, chosen about uniformly; `None` if it is empty.
    pub fn random_key(&mut self, db: DbId, now: UnixMs) -> Option<&[u8]> {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let (log, foreign) = (&self.log, self.foreign_slots.as_deref());
        let is_visible = |entry: &IndexEntry| {
            let is_alive = !entry.has_expiry()
                || log.read(offset_of(*entry)).expiry().is_none_or(|at| at > now.0);
            let is_local = |foreign: &SlotBits| {
                !foreign.contains(SlotId::of(log.read(offset_of(*entry)).key()))
            };
            is_alive && foreign.is_none_or(is_local)
        };
        let mut tries = 0;
        let found = loop {
            let entry = key_index.entry(key_index.random(&mut self.random_key_rng)?);
            tries += 1;
            if is_visible(&entry) {
                break Some(entry);
            }
            if tries == RANDOM_TRIES {
                break None;
            }
        };
        // Nearly all are expired: take the first that is not.
        let entry = match found {
            Some(entry) => entry,
            None => key_index.iter().map(|(_, entry)| entry).find(is_visible)?,
        };
        Some(log.read(offset_of(entry)).key())
    }

    /// Fetches what [`Shard::random_key`] will read.
    pub(crate) fn fetch_random_key(&self, db: DbId, now: UnixMs) {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let mut rng = self.random_key_rng.clone();
        let picks = (0..RANDOM_TRIES).map_while(|_| key_index.random(&mut rng));
        let all = key_index.iter().map(|(_, entry)| entry);
        let mut offsets = picks.map(|pos| key_index.entry(pos)).chain(all).map(offset_of);
        let mut skipped = 0;
        while let Some(offset) = offsets.next() {
            match self.log.fetch(offset) {
                Some(record) if self.is_listed(record, now) => return,
                Some(_) => skipped += 1,
                // Each round doubles the number of keys.
                None => return offsets.take(skipped).for_each(|next| _ = self.log.fetch(next)),
            }
        }
    }

    /// Whether the record of a key is in memory, with its patch if it may have one.
    pub(crate) fn is_entry_in_memory(&self, entry: IndexEntry) -> bool {
        let record = self.log.try_read(offset_of(entry));
        record.is_some_and(|record| self.patches.fetch_for(record, |at| self.log.try_read(at)))
    }

    /// Whether a key has not expired, and is not in a foreign slot.
    #[inline]
    pub(super) fn is_listed(&self, record: Record<'_>, now: UnixMs) -> bool {
        record.expiry().is_none_or(|at| at > now.0) && !self.is_foreign_key(record.key())
    }

    fn emit_unexpired(
        &self,
        entry: IndexEntry,
        now: UnixMs,
        emit: &mut impl FnMut(&[u8], &'static str),
    ) {
        let record = self.log.read(offset_of(entry));
        if self.is_listed(record, now) {
            emit(record.key(), ValueType::from_entry(&self.log, entry).type_name());
        }
    }
}
