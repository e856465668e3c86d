//! Key iteration for `SCAN`, `KEYS` and `RANDOMKEY`.
//!
//! Expired keys are skipped, and left for active expiry to remove. Keys in [foreign
//! slots](Shard::set_foreign_slots), which another shard owns, are skipped too.

use std::ops::ControlFlow;

use crate::{
    call::{DbId, UnixMs},
    dash::{DashCursor, IndexWord},
    keyspace::{FoundKey, offset_of},
    shard::Shard,
    slot::{SlotBits, SlotId},
    value::ValueForm,
};

/// Maximum number of index entries that [`Shard::average_ttl_ms`] examines.
const TTL_ENTRIES_MAX: usize = 4096;
/// Maximum number of keys with an expiry that it reads, since each may cost a cache miss.
const TTL_KEYS_MAX: usize = 32;

/// How often [`Shard::random_key`] retries when it picks an expired key.
const RANDOM_TRIES: usize = 100;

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
        let dash = &self.databases[usize::from(db.0)].dash;
        dash.scan(cursor, |word, _| self.emit_unexpired(word, now, &mut emit))
    }

    /// The same, with the memory usage of each key.
    pub fn scan_sizes(
        &self,
        db: DbId,
        cursor: DashCursor,
        now: UnixMs,
        mut emit: impl FnMut(&[u8], &'static str, usize),
    ) -> DashCursor {
        let dash = &self.databases[usize::from(db.0)].dash;
        dash.scan(cursor, |word, pos| {
            let bytes = || self.memory_usage(FoundKey::new(&self.log, pos, word));
            self.emit_unexpired(word, now, &mut |key: &[u8], kind| emit(key, kind, bytes()));
        })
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
        let dash = &self.databases[usize::from(db.0)].dash;
        dash.scan_slot(slot, cursor, |word, _| {
            if SlotId::of(self.log.read(offset_of(word)).key()) == slot {
                self.emit_unexpired(word, now, &mut emit);
            }
        })
    }

    /// Passes every key of the database, with its type, to `emit`, until that breaks.
    pub fn for_each_key(
        &self,
        db: DbId,
        now: UnixMs,
        mut emit: impl FnMut(&[u8], &'static str) -> ControlFlow<()>,
    ) {
        let mut flow = ControlFlow::Continue(());
        for (_, word) in self.databases[usize::from(db.0)].dash.iter() {
            self.emit_unexpired(word, now, &mut |key: &[u8], kind| flow = emit(key, kind));
            if flow.is_break() {
                return;
            }
        }
    }

    /// Estimates the average TTL of the database's volatile keys, in milliseconds; `None` if the
    /// sample has none. Keys are in hash order, so the first ones are a random sample.
    #[must_use]
    pub fn average_ttl_ms(&self, db: DbId, now: UnixMs) -> Option<u64> {
        let database = &self.databases[usize::from(db.0)];
        if database.expires == 0 {
            return None;
        }
        let expiring =
            database.dash.iter().take(TTL_ENTRIES_MAX).filter(|(_, word)| word.has_expiry());
        let ttls = expiring
            .filter_map(|(_, word)| self.log.read(offset_of(word)).expiry()?.checked_sub(now.0));
        let (sum, count) =
            ttls.take(TTL_KEYS_MAX).fold((0u64, 0), |(sum, count), ttl| (sum + ttl, count + 1));
        sum.checked_div(count)
    }

    /// A random key of the database, chosen about uniformly; `None` if it is empty.
    pub fn random_key(&mut self, db: DbId, now: UnixMs) -> Option<&[u8]> {
        let dash = &self.databases[usize::from(db.0)].dash;
        let (log, foreign) = (&self.log, self.foreign_slots.as_deref());
        let is_visible = |word: &IndexWord| {
            let is_alive = !word.has_expiry()
                || log.read(offset_of(*word)).expiry().is_none_or(|at| at > now.0);
            let is_local =
                |foreign: &SlotBits| !foreign.has(SlotId::of(log.read(offset_of(*word)).key()));
            is_alive && foreign.is_none_or(is_local)
        };
        let mut tries = 0;
        let found = loop {
            let word = dash.word(dash.random(&mut self.rng)?);
            tries += 1;
            if is_visible(&word) {
                break Some(word);
            }
            if tries == RANDOM_TRIES {
                break None;
            }
        };
        // Nearly all are expired: take the first that is not.
        let word = match found {
            Some(word) => word,
            None => dash.iter().map(|(_, word)| word).find(is_visible)?,
        };
        Some(log.read(offset_of(word)).key())
    }

    fn emit_unexpired(
        &self,
        word: IndexWord,
        now: UnixMs,
        emit: &mut impl FnMut(&[u8], &'static str),
    ) {
        let record = self.log.read(offset_of(word));
        if record.expiry().is_none_or(|at| at > now.0) && !self.is_foreign_key(record.key()) {
            emit(record.key(), ValueForm::from_entry(&self.log, word).type_name());
        }
    }
}
