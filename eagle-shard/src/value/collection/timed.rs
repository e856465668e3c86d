//! Hashes with expiring fields (`HEXPIRE`).
//!
//! Such a hash has its own value type. When packed in one record, each value is prefixed with its
//! field's expiry, and the entries are sorted by expiry. When large (a record per field), only the
//! expiring fields have the prefix and are in the *ordered index*, a B+tree by expiry. The other
//! fields have the records of a plain hash, so a large hash of any size is converted by rewriting
//! only its *head*, the record with its key.
//!
//! Commands see neither the prefixes nor expired fields ([`CollectionView`]). A write command
//! removes the expired fields that it names. Background work removes all of them: it schedules
//! hashes when they get an expiry, and finds the others, for example after a restart, in its pass
//! over all keys.
//!
//! For a command that a replica applies, no field has expired ([`Shard::field_expiry_time`]).

use std::ops::ControlFlow;

use eagle_pmem::{PoolOffset, RecordKind, layout::record_bytes_max};
use smallvec::SmallVec;

pub(crate) use self::schedule::FieldExpirySchedule;
use super::{CollectionView, EntryRef, RewriteBase, tombstones_bytes_max};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    dash::HashedKey,
    error::Error,
    keyspace::{FoundKey, NewValue, change::KeyEvent, offset_of},
    rdb::ExpiringField,
    shard::Shard,
    tiering::walker::Availability,
    value::{EXPIRING_HASH, HASH, ValueType, large_collection_id},
};

/// Length of the expiry prefix of a value.
pub(crate) const EXPIRY_PREFIX_BYTES: usize = 8;

/// Delay before background work retries fields that it could not remove, in milliseconds.
const RETRY_MS: u64 = 1000;

/// The hashes whose reads background work awaits at a time, and the fields of each.
const PENDING_HASHES_MAX: usize = 32;
const FETCHED_FIELDS_MAX: usize = 64;

/// The sort key of a value's expiry prefix. Fields that never expire sort last.
pub(in crate::value) fn expiry_key(value: &[u8]) -> u64 {
    value.first_chunk().map_or(u64::MAX, |time| u64::from_le_bytes(*time))
}

/// The expiry in a value's prefix, if its field expires.
pub(crate) fn parse_expiry(value: &[u8]) -> Option<UnixMs> {
    Some(UnixMs(expiry_key(value))).filter(|time| *time < UnixMs::MAX)
}

/// A value prefixed with its field's expiry.
pub(crate) fn with_expiry_prefix(value: &[u8], time: Option<UnixMs>) -> Vec<u8> {
    [&time.unwrap_or(UnixMs::MAX).0.to_le_bytes(), value].concat()
}

fn pairs(fields: &[(Vec<u8>, Vec<u8>)]) -> impl Iterator<Item = EntryRef<'_>> + Clone {
    fields.iter().map(|(field, value)| (&field[..], &value[..]))
}

impl Shard {
    /// Whether a key holds a hash whose fields may expire.
    #[inline]
    pub fn is_expiring_hash(found: FoundKey) -> bool {
        found.value_type() == EXPIRING_HASH.value_type
    }

    /// The time against which the current command checks field expiry. A replica may apply a
    /// command long after its primary did, so it keeps each field until the primary deletes it.
    #[inline]
    pub(crate) fn field_expiry_time(&self) -> UnixMs {
        if self.exec_options.is_replicated { UnixMs(0) } else { self.now }
    }

    /// A hash as clients see it now, whatever command ran last.
    pub(crate) fn visible_hash(&self, found: FoundKey) -> Result<CollectionView<'_>, Error> {
        let hash = self.entries(&HASH, found)?;
        Ok(if Self::is_expiring_hash(found) { hash.visible_at(self.now) } else { hash })
    }

    /// Returns such a hash, unless all of its fields have expired. Then it is removed.
    pub(crate) fn remove_if_all_expired(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
    ) -> Option<FoundKey> {
        let Some(hash) = self.entries(&HASH, found).ok().filter(|hash| hash.len() == 0) else {
            return Some(found);
        };
        let expired = hash.expired_count() as u64;
        if self.removes_or_hides(db, key) {
            self.stats.expired_fields += expired;
            self.remove(db, key, found);
            self.notify_removal(db, key, KeyEvent::HEXPIRED);
        }
        None
    }

    /// Prepares such a hash for a write that names `fields`: removes those that have expired, so
    /// that the command adds them as new. `None` if the whole hash has expired.
    ///
    /// # Errors
    /// There is no space. The command must not run, because a replica would use the old values.
    pub fn remove_expired_fields<'f>(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
        fields: impl Iterator<Item = &'f [u8]>,
    ) -> Result<Option<FoundKey>, Error> {
        if self.entries(&HASH, found)?.expired_count() == 0 {
            return Ok(Some(found));
        }
        let Some(found) = self.remove_if_all_expired(db, key, found) else { return Ok(None) };
        // A read, such as `HTTL`, leaves them to active expiry.
        if !self.exec_options.removes_expired {
            return Ok(Some(found));
        }
        let has_expired = |field: &&[u8]| {
            let time = self
                .entries(&EXPIRING_HASH, found)
                .ok()
                .and_then(|hash| hash.visible_at(UnixMs(0)).field_expiry(field));
            time.flatten().is_some_and(|time| time <= self.now)
        };
        let expired: SmallVec<&[u8], 4> = fields.filter(has_expired).collect();
        if expired.is_empty() {
            return Ok(Some(found));
        }
        self.remove_entries(&EXPIRING_HASH, db, key, found, expired.iter().copied())?;
        self.notify_fields_expired(db, key, expired.into_iter());
        Ok(self.peek(db, key, self.now))
    }

    /// Removes up to `limit` expired fields from a hash. Returns how many.
    fn remove_due_fields(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
        limit: usize,
    ) -> usize {
        let Ok(hash) = self.entries(&EXPIRING_HASH, found) else { return 0 };
        let mut expired = Vec::new();
        hash.for_each_by_expiry(|(field, value)| {
            if expiry_key(value) > self.now.0 || expired.len() == limit {
                return ControlFlow::Break(());
            }
            expired.push(field.to_vec());
            ControlFlow::Continue(())
        });
        let fields = expired.iter().map(Vec::as_slice);
        let tombstones =
            tombstones_bytes_max(fields.clone()) + record_bytes_max(key.bytes.len(), 0);
        if expired.is_empty()
            || (!self.config.is_memory_only && self.log.reserve_for_removal(tombstones).is_err())
        {
            return 0;
        }
        self.space.is_expiring = true;
        let removed =
            self.remove_entries(&EXPIRING_HASH, db, key, found, fields.clone()).unwrap_or(0);
        self.space.is_expiring = false;
        if removed > 0 {
            self.notify_fields_expired(db, key, fields);
        }
        removed
    }

    /// The earliest field expiry of a hash, which may be in the past.
    fn earliest_field_expiry(&self, found: FoundKey) -> Option<UnixMs> {
        let mut next = None;
        self.entries(&EXPIRING_HASH, found).ok()?.for_each_by_expiry(|(_, value)| {
            next = parse_expiry(value);
            ControlFlow::Break(())
        });
        next
    }

    /// When a field expires. `None` without such a field, `Some(None)` if it never does.
    #[must_use]
    pub fn field_expiry(&self, found: FoundKey, field: &[u8]) -> Option<Option<UnixMs>> {
        self.entries(&HASH, found).ok()?.field_expiry(field)
    }

    /// Adds fields with their expiries to a hash, creating it if needed. Returns how many are new.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn put_fields_with_expiry(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        fields: &[(&[u8], &[u8], Option<UnixMs>)],
    ) -> Result<usize, Error> {
        let mut values = Vec::with_capacity(
            fields.iter().map(|field| EXPIRY_PREFIX_BYTES + field.1.len()).sum(),
        );
        for (_, value, time) in fields {
            values.extend_from_slice(&time.unwrap_or(UnixMs::MAX).0.to_le_bytes());
            values.extend_from_slice(value);
        }
        let changed = fields.iter().scan(&values[..], |rest, (field, value, _)| {
            Some((*field, rest.split_off(..EXPIRY_PREFIX_BYTES + value.len())?))
        });
        let plain = old.filter(|found| !Self::is_expiring_hash(*found));
        let id = plain.and_then(|found| large_collection_id(self.record(found)));
        let added = if let (Some(found), None) = (plain, id) {
            // A packed hash is rewritten with expiry prefixes, and with the key's own expiry.
            let mut all: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
            let hash = self.entries(&HASH, found)?;
            hash.for_each(|(field, value)| {
                all.push((field.to_vec(), with_expiry_prefix(value, None)));
            });
            let (before, expiry) = (all.len(), self.expiry(found));
            let (base, all) = (RewriteBase::Encoding(found), pairs(&all).chain(changed));
            self.rewrite_with_entries(&EXPIRING_HASH, (db, key), old, (base, expiry), all)?
                .saturating_sub(before)
        } else {
            let old = match plain {
                Some(found) => Some(self.convert_to_expiring_hash(db, key, found)?),
                None => old,
            };
            self.put_entries(&EXPIRING_HASH, db, key, old, changed)?
        };
        self.schedule_field_expiry(db, key, fields.iter().filter_map(|(.., time)| *time));
        Ok(added)
    }

    /// Stores a hash of these fields and expiries under a key, replacing `old` of any type.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub fn replace_expiring_hash(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        fields: &[ExpiringField],
    ) -> Result<(), Error> {
        let all: Vec<_> = fields
            .iter()
            .map(|(field, value, time)| (field.clone(), with_expiry_prefix(value, *time)))
            .collect();
        self.replace_entries(&EXPIRING_HASH, db, key, old, pairs(&all))?;
        self.schedule_field_expiry(db, key, fields.iter().filter_map(|(.., time)| *time));
        Ok(())
    }

    /// Schedules a hash for the earliest of these times.
    fn schedule_field_expiry(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        times: impl Iterator<Item = UnixMs>,
    ) {
        if let Some(first) = times.inspect(|_| self.scheduler.field_expiries += 1).min() {
            self.field_expiries.schedule(first, db, key.hashed);
        }
    }

    /// Lets the fields of a large hash expire, by writing a new head record. Its elements are
    /// unchanged.
    fn convert_to_expiring_hash(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
    ) -> Result<FoundKey, Error> {
        self.entries(&HASH, found)?;
        // Reserving may run compaction, which moves records.
        let may_have_moved = self.reserve_space(record_bytes_max(key.bytes.len(), 0))?;
        let found = if may_have_moved { self.find_after_reserve(db, key) } else { found };
        let (value_type, expiry, id) =
            (EXPIRING_HASH.value_type, self.expiry(found), self.record(found).id());
        let head = NewValue {
            value_type,
            kind: RecordKind::Head,
            tag: value_type.collection_tag(),
            expiry,
            id,
            value: &[],
        };
        let offset = self.log.append(&self.record_parts(db, key, head));
        self.log.mark_dead(found.offset());
        self.update_entry(
            db,
            found,
            found.entry.with_tag(value_type.tag()).with_offset(offset.raw()),
            expiry,
        );
        Ok(self.find_after_reserve(db, key))
    }

    /// Changes the value of a field and keeps its expiry.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn set_field_keep_ttl(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        field: &[u8],
        value: &[u8],
    ) -> Result<(), Error> {
        match old.filter(|found| Self::is_expiring_hash(*found)) {
            Some(found) => {
                let time = self.field_expiry(found, field).flatten();
                self.put_fields_with_expiry(db, key, old, &[(field, value, time)]).map(drop)
            }
            None => {
                self.put_entries(&HASH, db, key, old, std::iter::once((field, value))).map(drop)
            }
        }
    }

    /// Schedules those of these hashes that are not scheduled yet for `now`.
    pub(crate) fn schedule_expiring_hashes(
        &mut self,
        db: DbId,
        hashes: impl Iterator<Item = PoolOffset>,
        now: UnixMs,
    ) {
        for offset in hashes {
            if self.log.is_cold(offset) {
                // A walk over its extent schedules it.
                self.walker.expiries.note(&self.log, offset);
                continue;
            }
            let Some(record) = self.log.try_read(offset) else { continue };
            let key = self.key(record.key()).hashed;
            if self.field_expiries.time_of(db, key).is_none() {
                self.field_expiries.schedule(now, db, key);
            }
        }
    }

    /// Schedules a key that has got the value of another, if its fields may expire. Finding out
    /// when is left to background work, because it may need the disk.
    pub(crate) fn schedule_moved_hash(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        value_type: ValueType,
    ) {
        if value_type == EXPIRING_HASH.value_type {
            self.field_expiries.schedule(self.now, db, key.hashed);
        }
    }

    /// Unschedules a hash that a record of another type has replaced.
    #[cold]
    pub(crate) fn unschedule_replaced_hash(&mut self, db: DbId, record: PoolOffset) {
        self.field_expiries.remove(db, self.key(self.log.read(record).key()).hashed);
    }

    /// The hash for an entry of the schedule, expired or not.
    fn find_scheduled(&self, db: DbId, hashed: HashedKey) -> Option<FoundKey> {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let is_match = |entry| self.key(self.log.read(offset_of(entry)).key()).hashed == hashed;
        let pos = key_index.find(hashed, is_match)?;
        let found = FoundKey::new(&self.log, pos, key_index.entry(pos));
        Self::is_expiring_hash(found).then_some(found)
    }

    /// Removes expired fields from due hashes, with a budget of about `budget` fields or hashes.
    /// Returns the budget used.
    pub(crate) fn expire_fields(&mut self, now: UnixMs, budget: usize) -> usize {
        let (mut done, mut pending) = (0, Vec::new());
        let fields_max = if self.log.has_cold_data() { FETCHED_FIELDS_MAX } else { usize::MAX };
        while done < budget
            && pending.len() < PENDING_HASHES_MAX
            && let Some((db, hashed)) = self.field_expiries.pop_due(now)
        {
            let limit = fields_max.min(budget - done);
            let availability = self.fetch_due_fields(db, hashed, limit);
            if availability == Availability::Pending {
                pending.push((db, hashed));
                continue;
            }
            done += 1;
            let retry_at = UnixMs(now.0 + RETRY_MS);
            if availability == Availability::Unreadable {
                self.field_expiries.schedule(retry_at, db, hashed);
                continue;
            }
            let Some(found) = self.find_scheduled(db, hashed) else { continue };
            let bytes = self.record(found).key().to_vec();
            // A crash may still roll back its last write, or another shard owns its slot.
            if self.is_exempt_from_eviction(&bytes) {
                self.field_expiries.schedule(retry_at, db, hashed);
                continue;
            }
            let key = self.key(&bytes);
            let Some(found) = self.peek(db, key, now) else { continue };
            let removed = self.remove_due_fields(db, key, found, limit);
            done += removed;
            if let Some(next) =
                self.peek(db, key, now).and_then(|found| self.earliest_field_expiry(found))
            {
                let is_blocked = removed == 0 && next <= now;
                self.field_expiries.schedule(if is_blocked { retry_at } else { next }, db, hashed);
            }
        }
        // They come first, while their records are still cached.
        pending.iter().for_each(|(db, key)| self.field_expiries.schedule(UnixMs(0), *db, *key));
        done
    }
}

mod cold;
mod count;
mod schedule;
#[cfg(test)]
mod tests;
