//! Hashes of which fields expire.
//!
//! Such a hash has a form of its own. Packed, each value stands behind the time at which its field
//! expires, and the entries are in the order of those times. Large, this is so for the fields that
//! expire: they alone are in the ordered index. The records of the others are those of a plain
//! hash, so a large hash becomes one with times, whatever its size, by a new head.
//!
//! Commands see no times, and no field that has expired ([`Entries`]). A command that writes takes
//! out expired fields that it names. The background takes out all: it knows the hashes that were
//! given a time, and meets the others, as after a restart, in its pass over all keys.
//!
//! For a command that a replica applies, no field has expired ([`Shard::field_clock`]).

use std::{collections::BTreeSet, ops::ControlFlow};

use ahash::AHashMap;
use eagle_pmem::{Kind, PoolOffset, layout::record_bytes_max};
use smallvec::SmallVec;

use super::{Entries, Entry, tombstones_bytes_max};
use crate::{
    call::{DbId, Key, UnixMs},
    error::Error,
    keyspace::{Found, NewValue, change::Event},
    rdb::TimedField,
    shard::Shard,
    value::{HASH, TIMED_HASH, collection_of},
};

/// Bytes of the time before a value.
pub(in crate::value) const TIME_LEN: usize = 8;

/// Hashes that the background looks at, at most.
const DUE_MAX: usize = 1_000_000;

/// When the background tries again to take fields out for which there was no room, in milliseconds.
const RETRY_MS: u64 = 1000;

/// When the background looks at hashes of which fields expire.
#[derive(Debug, Default)]
pub(crate) struct FieldTimes {
    due: BTreeSet<(UnixMs, DbId, Box<[u8]>)>,
    /// The same by key: each is due once.
    times: AHashMap<(DbId, Box<[u8]>), UnixMs>,
}

impl FieldTimes {
    /// Lets a hash be looked at at a time, if it is not looked at before.
    fn look_at(&mut self, time: UnixMs, db: DbId, key: &[u8]) {
        let (key, is_full) = (Box::<[u8]>::from(key), self.times.len() >= DUE_MAX);
        let known = self.times.get(&(db, key.clone())).copied();
        if known.is_some_and(|known| known <= time) || (known.is_none() && is_full) {
            return;
        }
        if let Some(known) = known {
            self.due.remove(&(known, db, key.clone()));
        }
        self.times.insert((db, key.clone()), time);
        self.due.insert((time, db, key));
    }

    /// Whether it is known when to look at a hash.
    fn knows(&self, db: DbId, key: &[u8]) -> bool {
        self.times.contains_key(&(db, Box::from(key)))
    }

    /// Takes out a hash that is due.
    fn next(&mut self, now: UnixMs) -> Option<(DbId, Box<[u8]>)> {
        self.due.first().filter(|(time, ..)| *time <= now)?;
        let (_, db, key) = self.due.pop_first()?;
        let key = (db, key);
        self.times.remove(&key);
        Some(key)
    }
}

/// A number that sorts as the time before a value does. Fields that never expire are the last.
pub(in crate::value) fn time_key(value: &[u8]) -> u64 {
    value.first_chunk().map_or(u64::MAX, |time| u64::from_le_bytes(*time))
}

/// The time before a value, if its field expires.
pub(super) fn time_of(value: &[u8]) -> Option<UnixMs> {
    Some(UnixMs(time_key(value))).filter(|time| *time < UnixMs::MAX)
}

/// A value behind the time of its field.
pub(crate) fn with_time(value: &[u8], time: Option<UnixMs>) -> Vec<u8> {
    [&time.unwrap_or(UnixMs::MAX).0.to_le_bytes(), value].concat()
}

fn pairs(fields: &[(Vec<u8>, Vec<u8>)]) -> impl Iterator<Item = Entry<'_>> + Clone {
    fields.iter().map(|(field, value)| (&field[..], &value[..]))
}

impl Shard {
    /// Whether fields of what lies under a key may expire.
    #[inline]
    pub fn is_timed(found: Found) -> bool {
        found.form() == TIMED_HASH.form
    }

    /// The time by which the present command finds fields expired. A replica may apply a command
    /// long after its primary did, so it keeps each field until the primary deletes it.
    #[inline]
    pub(crate) fn field_clock(&self) -> UnixMs {
        if self.manner.replays { UnixMs(0) } else { self.now }
    }

    /// A hash as clients see it now, whatever command ran last.
    pub(crate) fn visible_hash(&self, found: Found) -> Result<Entries<'_>, Error> {
        let hash = self.entries(&HASH, found)?;
        Ok(if Self::is_timed(found) { hash.shown_at(self.now) } else { hash })
    }

    /// A hash of which fields expire, for a command that names `fields`; `None` if all of it has
    /// expired. Those of `fields` that have are taken out, so that what the command puts is new.
    pub fn without_expired<'f>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        found: Found,
        fields: impl Iterator<Item = &'f [u8]>,
    ) -> Option<Found> {
        let Ok(hash) = self.entries(&HASH, found) else { return Some(found) };
        let is_gone = hash.len() == 0;
        if !self.manner.removes || (!is_gone && hash.expired() == 0) {
            return (!is_gone).then_some(found);
        }
        if is_gone {
            self.stats.expired_fields += hash.expired() as u64;
            self.remove(db, key, found);
            self.changed_or_gone(db, key, Event::HEXPIRED);
            return None;
        }
        let has_expired = |field: &&[u8]| {
            let time = self
                .entries(&TIMED_HASH, found)
                .ok()
                .and_then(|hash| hash.shown_at(UnixMs(0)).time(field));
            time.flatten().is_some_and(|time| time <= self.now)
        };
        let expired: SmallVec<[&[u8]; 4]> = fields.filter(has_expired).collect();
        if expired.is_empty() {
            return Some(found);
        }
        // Without room to say so they stay, and are written over.
        if self.take_entries(&TIMED_HASH, db, key, found, expired.iter().copied()).is_ok() {
            self.changed_fields(db, key, expired.into_iter());
        }
        self.find(db, key, self.now)
    }

    /// Takes expired fields out of a hash, at most so many. Returns how many.
    fn take_expired(&mut self, db: DbId, key: Key<'_>, found: Found, most: usize) -> usize {
        let Ok(hash) = self.entries(&TIMED_HASH, found) else { return 0 };
        let mut expired = Vec::new();
        hash.by_time(|(field, value)| {
            if time_key(value) > self.now.0 || expired.len() == most {
                return ControlFlow::Break(());
            }
            expired.push(field.to_vec());
            ControlFlow::Continue(())
        });
        let fields = expired.iter().map(Vec::as_slice);
        let tombstones =
            tombstones_bytes_max(fields.clone()) + record_bytes_max(key.bytes.len(), 0);
        if expired.is_empty()
            || (!self.config.in_place && self.log.reserve_privileged(tombstones).is_err())
        {
            return 0;
        }
        let taken = self.take_entries(&TIMED_HASH, db, key, found, fields.clone()).unwrap_or(0);
        if taken > 0 {
            self.changed_fields(db, key, fields);
        }
        taken
    }

    /// When the first field of a hash expires, or has.
    fn next_time(&self, found: Found) -> Option<UnixMs> {
        let mut next = None;
        self.entries(&TIMED_HASH, found).ok()?.by_time(|(_, value)| {
            next = time_of(value);
            ControlFlow::Break(())
        });
        next
    }

    /// When a field expires. `None` without such a field, `Some(None)` if it never does.
    #[must_use]
    pub fn field_time(&self, found: Found, field: &[u8]) -> Option<Option<UnixMs>> {
        self.entries(&HASH, found).ok()?.time(field)
    }

    /// Puts fields with the times at which they expire into a hash, which begins where there is
    /// none. Returns how many are new.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn put_timed(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        fields: &[(&[u8], &[u8], Option<UnixMs>)],
    ) -> Result<usize, Error> {
        let changed =
            fields.iter().map(|(field, value, time)| (field.to_vec(), with_time(value, *time)));
        let plain = old.filter(|found| !Self::is_timed(*found));
        let id = plain.and_then(|found| collection_of(self.record(found)));
        let added = if let (Some(found), None) = (plain, id) {
            // A packed hash is written again in the other form.
            let mut all: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
            let hash = self.entries(&HASH, found)?;
            hash.for_each(|(field, value)| all.push((field.to_vec(), with_time(value, None))));
            let (before, expiry) = (all.len(), self.expiry(found));
            all.extend(changed);
            self.pack_in(&TIMED_HASH, (db, key), old, (None, expiry), pairs(&all))?
                .saturating_sub(before)
        } else {
            let changed: Vec<_> = changed.collect();
            let old = match plain {
                Some(found) => Some(self.begin_times(db, key, found)?),
                None => old,
            };
            self.put_entries(&TIMED_HASH, db, key, old, pairs(&changed))?
        };
        self.meet_times(db, key, fields.iter().filter_map(|(.., time)| *time));
        Ok(added)
    }

    /// Puts a hash of these fields with their times under a key, in place of `old`, whatever that
    /// is.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub fn replace_timed(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        fields: &[TimedField],
    ) -> Result<(), Error> {
        let all: Vec<_> = fields
            .iter()
            .map(|(field, value, time)| (field.clone(), with_time(value, *time)))
            .collect();
        self.pack_in(&TIMED_HASH, (db, key), old, (None, None), pairs(&all))?;
        self.meet_times(db, key, fields.iter().filter_map(|(.., time)| *time));
        Ok(())
    }

    /// Lets the background look at a hash when the first of these times comes.
    fn meet_times(&mut self, db: DbId, key: Key<'_>, times: impl Iterator<Item = UnixMs>) {
        if let Some(first) = times.min() {
            self.field_times.look_at(first, db, key.bytes);
        }
    }

    /// Lets a large hash be one of which fields may expire: its head says so, and its elements stay
    /// as they are.
    fn begin_times(&mut self, db: DbId, key: Key<'_>, found: Found) -> Result<Found, Error> {
        self.entries(&HASH, found)?;
        let moved = self.make_room(record_bytes_max(key.bytes.len(), 0))?;
        let found = if moved { self.find_again(db, key) } else { found };
        let (form, expiry, id) = (TIMED_HASH.form, self.expiry(found), self.record(found).id());
        let head =
            NewValue { form, kind: Kind::Head, tag: form.collection_tag(), expiry, id, value: &[] };
        let offset = self.log.append(&self.parts(db, key, head));
        self.log.kill(found.offset());
        self.repoint(db, found, found.word.with_tag(form.tag()).with_offset(offset.raw()), expiry);
        Ok(self.find_again(db, key))
    }

    /// Changes the value of a field, which keeps its time.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn change_field(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        field: &[u8],
        value: &[u8],
    ) -> Result<(), Error> {
        match old.filter(|found| Self::is_timed(*found)) {
            Some(found) => {
                let time = self.field_time(found, field).flatten();
                self.put_timed(db, key, old, &[(field, value, time)]).map(drop)
            }
            None => {
                self.put_entries(&HASH, db, key, old, std::iter::once((field, value))).map(drop)
            }
        }
    }

    /// Looks soon at hashes whose times are not known.
    pub(crate) fn meet_timed(
        &mut self,
        db: DbId,
        hashes: impl Iterator<Item = PoolOffset>,
        now: UnixMs,
    ) {
        for offset in hashes {
            let key = self.log.read(offset).key();
            if !self.field_times.knows(db, key) {
                self.field_times.look_at(now, db, key);
            }
        }
    }

    /// Takes expired fields out of hashes that are due, for about `units` fields or hashes. Returns
    /// how many that was.
    pub(crate) fn expire_fields(&mut self, now: UnixMs, units: usize) -> usize {
        let mut done = 0;
        while done < units
            && let Some((db, bytes)) = self.field_times.next(now)
        {
            if self.is_guarded(&bytes) {
                self.field_times.look_at(UnixMs(now.0 + RETRY_MS), db, &bytes);
                done += 1;
                continue;
            }
            let key = self.key(&bytes);
            let Some(found) = self.find(db, key, now).filter(|found| Self::is_timed(*found)) else {
                done += 1;
                continue;
            };
            let taken = self.take_expired(db, key, found, units - done);
            done += taken + 1;
            if let Some(next) = self.find(db, key, now).and_then(|found| self.next_time(found)) {
                let has_no_room = taken == 0 && next <= now;
                self.field_times.look_at(
                    if has_no_room { UnixMs(now.0 + RETRY_MS) } else { next },
                    db,
                    &bytes,
                );
            }
        }
        done
    }
}

mod count;
#[cfg(test)]
mod tests;
