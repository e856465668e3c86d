//! The keyspace: databases of keys, each key an index entry that points at a log record.
//!
//! This is the API of command handlers. [`Shard::find`] looks up a key and never returns an expired
//! one. The resulting [`Found`] is valid only until the next call that modifies the shard. Value
//! types write a record with `Shard::put`, and [`Shard::remove`] removes it. Both update the index,
//! the expiry bounds and the log's accounting.
//!
//! Records store the number of a *space*, not of a database, so that `SWAPDB` can swap two
//! databases' spaces without touching a record. Until a swap, the two numbers are equal.

pub mod change;
pub(crate) mod copy;
pub(crate) mod databases;
pub(crate) mod digest;
pub(crate) mod export;
pub(crate) mod flush;
mod scan;
mod slot_keys;

use eagle_pmem::{CollectionId, Edit, Kind, Log, PoolOffset, Record, RecordParts};

use self::change::Event;
use crate::{
    call::{DbId, Key, UnixMs},
    dash::{Dash, Hashed, KeyHash, Place, Word},
    error::Error,
    memory::access_time::{self, Measure, Used},
    shard::Shard,
    value::{Form, collection_of},
};

/// The pool format version that introduced the extended types ([`Form::is_further`]).
pub(crate) const FURTHER_TYPES_VERSION: u32 = 7;

/// The keys of one database.
pub(crate) struct Database {
    pub(crate) dash: Dash,
    /// The database number stored in its records.
    pub(crate) space: u16,
    /// Keys with an expiry.
    pub(crate) expires: usize,
    /// The record of its last flush, with a persistent log.
    pub(crate) flush_mark: Option<PoolOffset>,
    /// Memory of its index when [`crate::keyspace::databases`] last sampled it.
    pub(crate) bytes_seen: usize,
}

impl Database {
    pub(crate) fn new(space: u16) -> Self {
        Self { dash: Dash::new(), space, expires: 0, flush_mark: None, bytes_seen: 0 }
    }
}

/// A handle to an existing key. Valid until the next call that modifies the shard.
#[derive(Clone, Copy, Debug)]
pub struct Found {
    pub(crate) place: Place,
    pub(crate) word: Word,
    form: Form,
}

impl Found {
    /// The handle for an index entry.
    #[inline]
    pub(crate) fn new(log: &Log, place: Place, word: Word) -> Self {
        Self { place, word, form: Form::of_entry(log, word) }
    }

    /// The log offset of its record.
    #[inline]
    pub(crate) fn offset(self) -> PoolOffset {
        offset_of(self.word)
    }

    #[inline]
    pub(crate) fn form(self) -> Form {
        self.form
    }
}

/// The log offset of an entry's record.
#[inline]
pub(crate) fn offset_of(word: Word) -> PoolOffset {
    PoolOffset::from_raw(word.offset())
}

/// Compares two keys. Inlined for keys of 8 to 32 bytes, which most are.
#[inline(always)]
fn is_same(one: &[u8], other: &[u8]) -> bool {
    if one.len() != other.len() {
        return false;
    }
    match (one.last_chunk::<8>(), other.last_chunk::<8>()) {
        (Some(last), Some(other_last)) if one.len() <= 32 => {
            let words = one.as_chunks::<8>().0.iter().zip(other.as_chunks::<8>().0);
            last == other_last && words.into_iter().all(|(word, other)| word == other)
        }
        _ => one == other,
    }
}

/// A value to be stored under a key, in record form.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewValue<'a> {
    pub(crate) form: Form,
    pub(crate) kind: Kind,
    /// The record's tag: encoding of the value.
    pub(crate) tag: u8,
    pub(crate) expiry: Option<UnixMs>,
    /// The id of the value that this record is the head of, or the patch base of.
    pub(crate) id: Option<CollectionId>,
    pub(crate) value: &'a [&'a [u8]],
}

impl Shard {
    /// Finds a key that has not expired. An expired key is removed and counted, unless the
    /// [`Manner`](crate::shard::Manner) forbids that.
    #[inline]
    pub fn find(&mut self, db: DbId, key: Key<'_>, now: UnixMs) -> Option<Found> {
        let found = self.peek(db, key)?;
        if found.word.has_expiry() && !self.manner.replays && self.has_expired(found, now) {
            if self.manner.removes {
                self.expire(db, key.hashed, found);
            }
            return None;
        }
        Some(found)
    }

    /// Like [`Shard::find`], for a read command: counts a hit or a miss, and updates the access
    /// stamp.
    #[inline]
    pub fn find_read(&mut self, db: DbId, key: Key<'_>, now: UnixMs) -> Option<Found> {
        let Some(found) = self.find(db, key, now) else {
            self.missed(db, key);
            return None;
        };
        self.stats.hits += 1;
        Some(self.touch(db, found))
    }

    /// Counts a keyspace miss and emits its event.
    #[inline]
    pub(crate) fn missed(&mut self, db: DbId, key: Key<'_>) {
        if self.manner.misses {
            self.stats.misses += 1;
            self.changed(db, key, Event::MISS);
        }
    }

    /// Whether the key is there and has not expired.
    #[inline]
    pub fn exists(&mut self, db: DbId, key: Key<'_>, now: UnixMs) -> bool {
        self.find(db, key, now).is_some()
    }

    /// Whether the key is in the index, expired or not. Has no side effects.
    #[must_use]
    pub fn has(&self, db: DbId, key: Key<'_>) -> bool {
        self.peek(db, key).is_some()
    }

    /// Whether the key is visible to clients now. Unlike [`Shard::exists`], this has no side
    /// effects.
    #[must_use]
    pub fn shows(&self, db: DbId, key: Key<'_>, now: UnixMs) -> bool {
        self.shown(db, key, now).is_some()
    }

    /// The type of a visible key, as `TYPE` prints it. Has no side effects.
    #[must_use]
    pub fn type_of(&self, db: DbId, key: Key<'_>, now: UnixMs) -> Option<&'static str> {
        self.shown(db, key, now).map(|found| self.type_name(found))
    }

    /// The entry of a visible key. Has no side effects.
    pub(crate) fn shown(&self, db: DbId, key: Key<'_>, now: UnixMs) -> Option<Found> {
        self.peek(db, key).filter(|found| !self.has_expired(*found, now))
    }

    /// When a key in the index expires, or has expired.
    #[must_use]
    pub fn expiry_of(&self, db: DbId, key: Key<'_>) -> Option<UnixMs> {
        self.peek(db, key).and_then(|found| self.expiry(found))
    }

    /// Updates the key's access stamp.
    #[inline]
    pub fn touch(&mut self, db: DbId, found: Found) -> Found {
        if !self.manner.touches {
            return found;
        }
        let heat = self.evictor.measure().used(found.word.heat(), self.clock, &mut self.rng);
        if found.word.heat() == heat {
            return found;
        }
        let word = found.word.with_heat(heat);
        self.databases[usize::from(db.0)].dash.set_heat(found.place, word);
        Found { word, ..found }
    }

    /// Sets a key's idle time or LFU count as supplied by another server, if the current policy
    /// tracks it.
    pub fn note_use(&mut self, db: DbId, key: Key<'_>, used: Used) {
        if let Some(heat) = self.evictor.measure().said(used, self.clock) {
            let found = self.find_again(db, key);
            let word = found.word.with_heat(heat);
            self.databases[usize::from(db.0)].dash.set_heat(found.place, word);
        }
    }

    /// The log offset of the key's record, for `DEBUG OBJECT`.
    #[must_use]
    pub fn place(&self, found: Found) -> u64 {
        found.offset().raw()
    }

    /// The uncompressed RDB size of a string, for `DEBUG OBJECT`. For other types, their memory
    /// usage.
    #[must_use]
    pub fn serialized_bytes(&self, found: Found) -> usize {
        let Ok(string) = self.string(found) else {
            return self.memory_usage(found);
        };
        // A small integer is a width byte and its value; a string has a length prefix.
        match string.integer() {
            Some(-128..=127) => 2,
            Some(-32_768..=32_767) => 3,
            Some(-2_147_483_648..=2_147_483_647) => 5,
            _ => match string.len() {
                len @ ..64 => 1 + len,
                len @ ..16_384 => 2 + len,
                len => 5 + len,
            },
        }
    }

    /// The key's record.
    #[inline]
    #[must_use]
    pub fn record(&self, found: Found) -> Record<'_> {
        self.log.read(found.offset())
    }

    /// The key's type, as `TYPE` prints it.
    #[inline]
    #[must_use]
    pub fn type_name(&self, found: Found) -> &'static str {
        found.form().type_name()
    }

    /// When the key expires.
    #[inline]
    #[must_use]
    pub fn expiry(&self, found: Found) -> Option<UnixMs> {
        if found.word.has_expiry() { self.record(found).expiry().map(UnixMs) } else { None }
    }

    /// The key's idle time in milliseconds: whole seconds for two minutes, then rounded to 10
    /// seconds, 100 seconds and 20 minutes, up to [`crate::IDLE_SECONDS_MAX`]. `None` under an LFU
    /// policy.
    #[must_use]
    pub fn idle_ms(&self, found: Found) -> Option<u64> {
        match self.evictor.measure() {
            Measure::Recency => {
                Some(access_time::shown_idle_seconds(found.word.heat(), self.clock) * 1000)
            }
            Measure::Frequency { .. } => None,
        }
    }

    /// The key's LFU count on Redis' logarithmic scale; `None` unless the policy is LFU.
    #[must_use]
    pub fn frequency(&self, found: Found) -> Option<u8> {
        match self.evictor.measure() {
            Measure::Recency => None,
            Measure::Frequency { decay_minutes, .. } => {
                Some(access_time::decayed(found.word.heat(), self.clock, decay_minutes))
            }
        }
    }

    /// The key's memory usage in bytes: its records and its share of the index. Estimated from a
    /// sample of elements for a large collection.
    #[must_use]
    pub fn memory_usage(&self, found: Found) -> usize {
        let entry = size_of::<Word>() + size_of::<u8>();
        let record = self.record(found);
        let beside = match (found.form(), collection_of(record)) {
            (Form::String, _) => 0,
            (Form::LargeString, _) => self.large.memory_usage(&self.log, record),
            (Form::Collection(_), Some(id)) => self.collections.get(id).memory_usage(&self.log),
            (Form::Collection(_), None) => self.patch_bytes(found),
        };
        entry + record.bytes_on_medium() + beside
    }

    /// How many keys the database has; expired ones count until they are removed.
    #[must_use]
    pub fn len(&self, db: DbId) -> usize {
        self.databases[usize::from(db.0)].dash.len()
    }

    /// How many keys of the database have an expiry.
    #[must_use]
    pub fn expires(&self, db: DbId) -> usize {
        self.databases[usize::from(db.0)].expires
    }

    /// The number of allocated databases: a fixed minimum, or up to the highest one ever written.
    #[must_use]
    pub fn databases_used(&self) -> u16 {
        self.databases.len() as u16
    }

    /// Whether no database has a key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.databases.iter().all(|database| database.dash.is_empty())
    }

    /// Removes the key.
    pub fn remove(&mut self, db: DbId, key: Key<'_>, found: Found) {
        self.unlink(db, key.hashed, found);
        self.delete_record(found);
    }

    /// Gives the key another expiry, or none.
    ///
    /// # Errors
    /// Out of memory: the record must be rewritten, and there is no space.
    ///
    /// # Panics
    /// If the expiry exceeds 48 bits.
    pub fn set_expiry(
        &mut self,
        db: DbId,
        key: Key<'_>,
        found: Found,
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        if expiry.is_none() && !found.word.has_expiry() {
            return Ok(());
        }
        if let Some(at) = expiry
            && self.log.set_expiry(found.offset(), at.0)
        {
            self.databases[usize::from(db.0)].dash.note_expiry(found.place, at.0);
            return Ok(());
        }
        if self.takes_patches(found) {
            return self.put_folded(found, (db, key), Some(found), expiry);
        }
        let record = self.record(found);
        let bytes = eagle_pmem::layout::record_bytes_max(record.key().len(), record.value().len());
        let found =
            if self.make_privileged_room(bytes)? { self.find_again(db, key) } else { found };
        let edit = Edit { expiry: Some(expiry.map(|at| at.0)), ..Edit::default() };
        let offset = self.log.append_copy(found.offset(), &edit);
        self.log.kill(found.offset());
        self.repoint(db, found, found.word.with_offset(offset.raw()), expiry);
        Ok(())
    }

    /// Points an entry at a copy of its record.
    #[inline]
    pub(crate) fn replace_offset(&mut self, db: DbId, found: Found, offset: PoolOffset) {
        self.databases[usize::from(db.0)]
            .dash
            .set(found.place, found.word.with_offset(offset.raw()));
    }

    /// The key's entry, expired or not.
    #[inline]
    pub(crate) fn peek(&self, db: DbId, key: Key<'_>) -> Option<Found> {
        let dash = &self.databases[usize::from(db.0)].dash;
        let place =
            dash.find(key.hashed, |word| is_same(self.log.read(offset_of(word)).key(), key.bytes))?;
        Some(Found::new(&self.log, place, dash.word(place)))
    }

    /// Looks up a key again after compaction may have moved it.
    #[cold]
    pub(crate) fn find_again(&self, db: DbId, key: Key<'_>) -> Found {
        self.peek(db, key).expect("reserving space removes no key")
    }

    /// Stores a value under a key. `old` must be the key's current entry, if it has one.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    #[inline]
    pub(crate) fn put(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        new: NewValue<'_>,
    ) -> Result<(), Error> {
        self.put_in_room(db, key, old, new, Self::make_room)
    }

    /// Like [`Shard::put`], for a value that is no larger than the old one. It may use the reserve.
    ///
    /// # Errors
    /// Out of memory, even with the reserve. Nothing was changed.
    pub(crate) fn put_privileged(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        new: NewValue<'_>,
    ) -> Result<(), Error> {
        self.put_in_room(db, key, old, new, Self::make_privileged_room)
    }

    #[inline]
    fn put_in_room(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        new: NewValue<'_>,
        make_room: impl FnOnce(&mut Self, usize) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let parts = self.parts(db, key, new);
        if let Some(found) = old
            && self.is_one_record(found)
            && self.log.overwrite(found.offset(), &parts)
        {
            self.repoint(db, found, found.word.with_tag(new.form.tag()), new.expiry);
            return Ok(());
        }
        let moved = make_room(self, parts.bytes())?;
        let old = if moved { old.map(|_| self.find_again(db, key)) } else { old };
        let offset = self.log.append(&parts);
        self.point(db, key, old, offset, new.form, new.expiry);
        Ok(())
    }

    /// The record of a value.
    #[inline]
    pub(crate) fn parts<'a>(&self, db: DbId, key: Key<'a>, new: NewValue<'a>) -> RecordParts<'a> {
        RecordParts {
            kind: new.kind,
            tag: new.tag,
            db: self.databases.space(usize::from(db.0)),
            expiry: new.expiry.map(|at| at.0),
            id: new.id,
            key: key.bytes,
            value: new.value,
        }
    }

    /// Points the key's entry at a newly appended record, and marks the record of `old` as dead.
    #[inline]
    pub(crate) fn point(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        offset: PoolOffset,
        form: Form,
        expiry: Option<UnixMs>,
    ) {
        let word = Word::new(offset.raw(), form.tag());
        if form.is_further() {
            self.log.need_version(FURTHER_TYPES_VERSION);
        }
        if let Some(found) = old {
            self.supersede(found);
            self.repoint(db, found, word, expiry);
            return;
        }
        let word =
            word.with_heat(self.evictor.measure().fresh(self.clock)).with_expiry(expiry.is_some());
        let (log, seed) = (&self.log, self.config.seed);
        let rehash = |word: Word| KeyHash::of(seed, log.read(offset_of(word)).key());
        let database = &mut self.databases[usize::from(db.0)];
        let place = database.dash.insert(key.hashed, word, rehash);
        if let Some(at) = expiry {
            database.expires += 1;
            database.dash.note_expiry(place, at.0);
        }
        self.changed(db, key, Event::NEW);
    }

    /// Replaces an entry's word and expiry, and updates its access stamp.
    #[inline]
    pub(crate) fn repoint(&mut self, db: DbId, found: Found, word: Word, expiry: Option<UnixMs>) {
        let measure = self.evictor.measure();
        let used = self.manner.touches;
        let heat = if used {
            measure.used(found.word.heat(), self.clock, &mut self.rng)
        } else {
            found.word.heat()
        };
        let word = word.with_heat(heat).with_expiry(expiry.is_some());
        if word == found.word && expiry.is_none() {
            return;
        }
        let database = &mut self.databases[usize::from(db.0)];
        database.dash.set(found.place, word);
        database.expires += usize::from(expiry.is_some());
        database.expires -= usize::from(found.word.has_expiry());
        if let Some(at) = expiry {
            database.dash.note_expiry(found.place, at.0);
        }
    }

    /// Removes the key's entry from the index.
    pub(crate) fn unlink(&mut self, db: DbId, hashed: Hashed, found: Found) {
        let database = &mut self.databases[usize::from(db.0)];
        let word = database.dash.remove(found.place, hashed);
        debug_assert_eq!(word.offset(), found.word.offset(), "a stale entry position was used");
        database.expires -= usize::from(found.word.has_expiry());
    }

    /// Deletes a record that has no replacement.
    pub(crate) fn delete_record(&mut self, found: Found) {
        self.disown(found.form(), found.offset());
        let room = self.log.reserve_privileged(self.log.delete_bytes(found.offset()));
        room.expect("tombstone space was reserved before the command began");
        self.log.delete(found.offset());
    }

    /// Marks a record as dead that a newer one has replaced.
    #[inline]
    fn supersede(&mut self, found: Found) {
        self.disown(found.form(), found.offset());
        self.log.kill(found.offset());
    }

    /// Frees a value's dependent records: chunks, elements or patch.
    #[inline]
    pub(crate) fn disown(&mut self, form: Form, record: PoolOffset) {
        match form {
            Form::String => {}
            Form::LargeString => self.drop_large(record),
            Form::Collection(_) => match collection_of(self.log.read(record)) {
                Some(id) => self.drop_elements(id),
                None => self.drop_patch(record),
            },
        }
    }

    /// Whether a value has no dependent records.
    #[inline]
    fn is_one_record(&self, found: Found) -> bool {
        match found.form() {
            Form::String => true,
            Form::LargeString => false,
            Form::Collection(_) => self.record(found).id().is_none(),
        }
    }

    #[inline]
    pub(crate) fn has_expired(&self, found: Found, now: UnixMs) -> bool {
        self.record(found).expiry().is_some_and(|at| at <= now.0)
    }

    /// Removes an expired key.
    #[cold]
    pub(crate) fn expire(&mut self, db: DbId, hashed: Hashed, found: Found) {
        self.stats.expired += 1;
        self.changed_found(db, found, Event::EXPIRED);
        self.unlink(db, hashed, found);
        self.delete_record(found);
    }
}
