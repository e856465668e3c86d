//! The keyspace: databases of keys, each key an index entry that points at a log record.
//!
//! A value may have *dependent records* besides its key's: the *chunks* of a large string, the
//! *elements* of a large collection, or the *body* and the *patches* of another value. An entry's
//! *access stamp* is its LRU time or LFU count, taken from `access_clock`, a clock that never goes
//! back.
//!
//! This is the API of command handlers. [`Shard::find`] looks up a key and never returns an expired
//! one. The resulting [`FoundKey`] is valid only until the next call that modifies the shard. Value
//! types write a record with `Shard::put`, and [`Shard::remove`] removes it. Both update the index,
//! the expiry bounds and the log's accounting.
//!
//! Records do not store the database index that clients see, but a *stored database number*, so
//! that `SWAPDB` can swap two databases' numbers without touching a record. Until a swap, the two
//! are equal.

pub mod change;
pub mod change_counter;
pub(crate) mod copy;
pub(crate) mod databases;
pub(crate) mod digest;
pub(crate) mod expired;
pub(crate) mod export;
pub(crate) mod flush;
pub(crate) mod prefetch;
pub mod relations;
pub(crate) mod scan;
pub mod sizes;
mod slot_keys;

use eagle_pmem::{CollectionId, Log, PoolOffset, Record, RecordEdit, RecordKind, RecordParts};

use self::change::KeyEvent;
use crate::{
    call::{DbId, KeyRef, UnixMs},
    dash::{Dash, EntryPos, HashedKey, IndexEntry, KeyHash},
    error::Error,
    memory::access_time::{self, AccessInfo, AccessMetric},
    shard::Shard,
    spec::DataType,
    value::{ValueType, elements::shared::is_primary, large_collection_id},
};

/// The format version of the log's file that introduced the extended types, such as JSON documents
/// ([`ValueType::is_extended`]).
pub(crate) const EXTENDED_TYPES_VERSION: u32 = 7;

/// The keys of one database.
pub(crate) struct Database {
    pub(crate) key_index: Dash,
    /// The database number stored in its records.
    pub(crate) stored_db: u16,
    /// Keys with an expiry.
    pub(crate) expiring_keys: usize,
    /// The record of its last flush, with a persistent log.
    pub(crate) flush_record: Option<PoolOffset>,
    /// Memory of its index when [`crate::keyspace::databases`] last sampled it.
    pub(crate) sampled_index_bytes: usize,
}

impl Database {
    pub(crate) fn new(stored_db: u16) -> Self {
        Self {
            key_index: Dash::new(),
            stored_db,
            expiring_keys: 0,
            flush_record: None,
            sampled_index_bytes: 0,
        }
    }
}

/// A handle to an existing key. Valid until the next call that modifies the shard.
#[derive(Clone, Copy, Debug)]
pub struct FoundKey {
    pub(crate) pos: EntryPos,
    pub(crate) entry: IndexEntry,
    value_type: ValueType,
}

impl FoundKey {
    /// The handle for an index entry.
    #[inline]
    pub(crate) fn new(log: &Log, pos: EntryPos, entry: IndexEntry) -> Self {
        Self { pos, entry, value_type: ValueType::from_entry(log, entry) }
    }

    /// The log offset of its record.
    #[inline]
    pub(crate) fn offset(self) -> PoolOffset {
        offset_of(self.entry)
    }

    #[inline]
    pub(crate) fn value_type(self) -> ValueType {
        self.value_type
    }
}

/// The log offset of an entry's record.
#[inline]
pub(crate) fn offset_of(entry: IndexEntry) -> PoolOffset {
    PoolOffset::from_raw(entry.offset())
}

/// Compares two keys. Inlined for keys of 4 to 32 bytes, which most are.
#[inline(always)]
pub(crate) fn keys_equal(one: &[u8], other: &[u8]) -> bool {
    if one.len() != other.len() {
        return false;
    }
    match (one.last_chunk::<8>(), other.last_chunk::<8>()) {
        (Some(last), Some(other_last)) if one.len() <= 32 => {
            let words = one.as_chunks::<8>().0.iter().zip(other.as_chunks::<8>().0);
            last == other_last && words.into_iter().all(|(chunk, other)| chunk == other)
        }
        (None, None) if one.len() >= 4 => {
            one.last_chunk::<4>() == other.last_chunk() && one[..4] == other[..4]
        }
        (None, None) => one.iter().eq(other),
        _ => one == other,
    }
}

/// A value to be stored under a key, as the fields of its record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewValue<'a> {
    pub(crate) value_type: ValueType,
    pub(crate) kind: RecordKind,
    /// The record's tag: encoding of the value.
    pub(crate) tag: u8,
    pub(crate) expiry: Option<UnixMs>,
    /// The ID that links this record to the value's other records: its elements, chunks or patch.
    pub(crate) id: Option<CollectionId>,
    pub(crate) value: &'a [&'a [u8]],
}

impl Shard {
    /// A command's lookup of a key. As in Redis, it counts as a use of the key for LRU and LFU,
    /// whatever the command does next. Storing a value does not count again.
    #[inline]
    pub fn find(&mut self, db: DbId, key: KeyRef<'_>, now: UnixMs) -> Option<FoundKey> {
        self.peek(db, key, now).map(|found| self.record_access(db, found))
    }

    /// The lookup that is no use of the key: for `TYPE`, `TTL` and similar commands, background
    /// work, and a command that has found the key before.
    ///
    /// Finds a key that has not expired. An expired key is removed or hidden (`expired`). For a
    /// replicated command, a key expires only when the other server deletes it.
    #[inline]
    pub fn peek(&mut self, db: DbId, key: KeyRef<'_>, now: UnixMs) -> Option<FoundKey> {
        let found = self.find_even_if_expired(db, key)?;
        if found.entry.has_expiry()
            && !self.exec_options.is_replicated
            && self.has_expired(found, now)
        {
            if self.removes_or_hides(db, key) {
                self.expire(db, key.hashed, found);
            }
            return None;
        }
        Some(found)
    }

    /// Like [`Shard::find`], for a read command: counts a hit or a miss.
    #[inline]
    pub fn find_for_read(&mut self, db: DbId, key: KeyRef<'_>, now: UnixMs) -> Option<FoundKey> {
        let Some(found) = self.peek(db, key, now) else {
            self.record_miss(db, key);
            return None;
        };
        self.record_hit();
        Some(self.record_access(db, found))
    }

    /// Counts a keyspace hit.
    #[inline]
    pub(crate) fn record_hit(&mut self) {
        self.stats.hits += u64::from(self.exec_options.counts_lookups);
    }

    /// Counts a keyspace miss and emits its event.
    #[inline]
    pub(crate) fn record_miss(&mut self, db: DbId, key: KeyRef<'_>) {
        if self.exec_options.counts_lookups {
            self.stats.misses += 1;
            self.notify(db, key, KeyEvent::MISS);
        }
    }

    /// Whether the key is there and has not expired. This is no use of it.
    #[inline]
    pub fn exists(&mut self, db: DbId, key: KeyRef<'_>, now: UnixMs) -> bool {
        self.peek(db, key, now).is_some()
    }

    /// Whether the key is in the index, even if expired or damaged. Has no side effects.
    #[must_use]
    pub fn contains_key(&self, db: DbId, key: KeyRef<'_>) -> bool {
        self.find_even_if_expired(db, key).is_some()
            || self.log.has_damage() && self.damaged_record_of(db, key).is_some()
    }

    /// Whether the key is visible to clients now. Unlike [`Shard::exists`], this has no side
    /// effects.
    #[must_use]
    pub fn is_visible(&self, db: DbId, key: KeyRef<'_>, now: UnixMs) -> bool {
        self.find_visible(db, key, now).is_some()
    }

    /// The type of a visible key, as `TYPE` prints it. Has no side effects.
    #[must_use]
    pub fn type_of(&self, db: DbId, key: KeyRef<'_>, now: UnixMs) -> Option<&'static str> {
        self.find_visible(db, key, now).map(|found| self.type_name(found))
    }

    /// The entry of a visible key. Has no side effects, so it may be used outside a command.
    #[must_use]
    pub fn find_visible(&self, db: DbId, key: KeyRef<'_>, now: UnixMs) -> Option<FoundKey> {
        self.find_even_if_expired(db, key).filter(|found| !self.has_expired(*found, now))
    }

    /// Whether a key in the index had expired at the time of the last command.
    #[must_use]
    pub fn is_expired(&self, db: DbId, key: KeyRef<'_>) -> bool {
        self.expiry_of(db, key).is_some_and(|at| at <= self.now)
    }

    /// When a key in the index expires, or has expired.
    #[must_use]
    pub fn expiry_of(&self, db: DbId, key: KeyRef<'_>) -> Option<UnixMs> {
        self.find_even_if_expired(db, key).and_then(|found| self.expiry(found))
    }

    /// Counts a use of a key that was not looked up with [`Shard::find`].
    #[inline]
    pub fn record_access(&mut self, db: DbId, found: FoundKey) -> FoundKey {
        if !self.exec_options.records_access {
            return found;
        }
        let stamp = self.evictor.metric().on_access(
            found.entry.access_stamp(),
            self.access_clock(),
            &mut self.rng,
        );
        if found.entry.access_stamp() == stamp {
            return found;
        }
        let entry = found.entry.with_access_stamp(stamp);
        self.databases[usize::from(db.0)].key_index.set_access_stamp(found.pos, entry);
        FoundKey { entry, ..found }
    }

    /// Resets the idle time of a key that has changed, for the LRM policies.
    pub(crate) fn record_modification(&mut self, db: DbId, key: KeyRef<'_>) {
        if let Some(found) = self.fetch_key_by(db, key, |offset| self.log.try_read(offset)) {
            let stamp = self.evictor.metric().initial_stamp(self.access_clock());
            let entry = found.entry.with_access_stamp(stamp);
            self.databases[usize::from(db.0)].key_index.set_access_stamp(found.pos, entry);
        }
    }

    /// Sets a key's idle time or LFU count as supplied by another server, if the current policy
    /// tracks it. Call it after the events of the change.
    pub fn set_access_info(&mut self, db: DbId, key: KeyRef<'_>, access: AccessInfo) {
        self.buffered_write.iter_mut().for_each(|write| write.access_info = Some(access));
        if let Some(stamp) = self.evictor.metric().import_stamp(access, self.access_clock()) {
            let found = self.find_after_reserve(db, key);
            let entry = found.entry.with_access_stamp(stamp);
            self.databases[usize::from(db.0)].key_index.set_access_stamp(found.pos, entry);
        }
    }

    /// The log offset of the key's record, for `DEBUG OBJECT`.
    #[must_use]
    pub fn record_offset(&self, found: FoundKey) -> u64 {
        found.offset().raw()
    }

    /// The uncompressed RDB size of a string, for `DEBUG OBJECT`. For other types, their memory
    /// usage.
    #[must_use]
    pub fn serialized_bytes(&self, found: FoundKey) -> usize {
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
    pub fn record(&self, found: FoundKey) -> Record<'_> {
        self.log.read(found.offset())
    }

    /// The key's type, as `TYPE` prints it.
    #[inline]
    #[must_use]
    pub fn type_name(&self, found: FoundKey) -> &'static str {
        found.value_type().type_name()
    }

    /// When the key expires.
    #[inline]
    #[must_use]
    pub fn expiry(&self, found: FoundKey) -> Option<UnixMs> {
        if found.entry.has_expiry() { self.record(found).expiry().map(UnixMs) } else { None }
    }

    /// The key's idle time in milliseconds: whole seconds for two minutes, then rounded to steps
    /// of 10 seconds to 2 days, up to [`crate::IDLE_SECONDS_MAX`]. `None` under an LFU policy.
    #[must_use]
    pub fn idle_ms(&self, found: FoundKey) -> Option<u64> {
        match self.evictor.metric() {
            AccessMetric::Lru => Some(
                access_time::reported_idle_seconds(found.entry.access_stamp(), self.access_clock())
                    * 1000,
            ),
            AccessMetric::Lfu { .. } => None,
        }
    }

    /// The key's LFU count on Redis' logarithmic scale; `None` unless the policy is LFU.
    #[must_use]
    pub fn frequency(&self, found: FoundKey) -> Option<u8> {
        match self.evictor.metric() {
            AccessMetric::Lru => None,
            AccessMetric::Lfu { decay_minutes, .. } => Some(access_time::decayed_count(
                found.entry.access_stamp(),
                self.access_clock(),
                decay_minutes,
            )),
        }
    }

    /// The key's memory usage in bytes: its records and its share of the index. Estimated from a
    /// sample of elements for a large collection.
    #[must_use]
    pub fn memory_usage(&self, found: FoundKey) -> usize {
        let entry_bytes = size_of::<IndexEntry>() + size_of::<u8>();
        let record = self.record(found);
        let dependent_bytes = match (found.value_type(), large_collection_id(record)) {
            (ValueType::String, _) => 0,
            (ValueType::LargeString, _) => self.large_strings.memory_usage(&self.log, record),
            (ValueType::Collection(_), Some(id)) => {
                self.collections.get(id).memory_usage(&self.log)
            }
            (ValueType::SplitString | ValueType::Collection(_), _) => self.level_bytes(found),
        };
        entry_bytes + record.stored_bytes() + dependent_bytes
    }

    /// The same without side effects. 0 if the key is missing, or its own record is on the disk.
    #[must_use]
    pub fn estimated_usage(&self, db: DbId, key: &[u8]) -> usize {
        const COLD_SAMPLES: usize = 256;
        let found = self.fetch_key_by(db, self.key(key), |offset| self.log.try_read(offset));
        let Some(found) = found else { return 0 };
        // Elements on the disk count with the mean size of the records around them.
        let mut cold_bytes = 0;
        if let Some(id) =
            large_collection_id(self.record(found)).filter(|_| self.log.has_cold_extents())
            && let Some(elements) = self.collections.find(id)
        {
            let table = elements.field_index();
            let sample = table.iter().take(COLD_SAMPLES).filter(|(_, entry)| is_primary(*entry));
            let cold = sample.map(|(_, entry)| offset_of(entry)).filter(|at| self.log.is_cold(*at));
            let bytes: u64 = cold.map(|offset| self.log.mean_record_bytes(offset)).sum();
            cold_bytes = bytes as usize * table.len() / table.len().clamp(1, COLD_SAMPLES);
        }
        self.memory_usage(found).max(cold_bytes)
    }

    /// Whether a key is known to be missing, or to take at most about this much memory. Has no side
    /// effects, and never reads from the disk.
    #[must_use]
    pub fn is_key_within(&self, db: DbId, key: KeyRef<'_>, bytes: usize) -> bool {
        !self.has_cold_data()
            && self.find_even_if_expired(db, key).is_none_or(|found| match found.value_type() {
                // Its memory usage would visit every chunk.
                ValueType::LargeString => self.string_len(found).is_ok_and(|len| len <= bytes),
                _ => self.memory_usage(found) <= bytes,
            })
    }

    /// How many keys the database has; expired ones count until they are removed.
    #[must_use]
    pub fn len(&self, db: DbId) -> usize {
        self.databases[usize::from(db.0)].key_index.len()
    }

    /// How many keys of the database have an expiry.
    #[must_use]
    pub fn expiring_key_count(&self, db: DbId) -> usize {
        self.databases[usize::from(db.0)].expiring_keys
    }

    /// The number of allocated databases: a fixed minimum, or up to the highest one ever written.
    #[must_use]
    pub fn databases_used(&self) -> u16 {
        self.databases.len() as u16
    }

    /// Whether no database has a key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.databases.iter().all(|database| database.key_index.is_empty())
    }

    /// Removes the key.
    pub fn remove(&mut self, db: DbId, key: KeyRef<'_>, found: FoundKey) {
        self.remove_from_index(db, key.hashed, found);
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
        key: KeyRef<'_>,
        found: FoundKey,
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        if expiry.is_none() && !found.entry.has_expiry() {
            return Ok(());
        }
        if let Some(at) = expiry
            && self.log.set_expiry(found.offset(), at.0)
        {
            self.databases[usize::from(db.0)].key_index.record_expiry(found.pos, at.0);
            self.scheduler.key_expiries += 1;
            return Ok(());
        }
        let record = self.record(found);
        let is_merged = self.needs_merge_to_move(found, key)
            || self.should_split_renewed((key, found), record.value().len(), expiry);
        let bytes = match is_merged {
            true => self.merged_bytes_max(found, key),
            false => eagle_pmem::layout::record_bytes_max(record.key().len(), record.value().len()),
        };
        let found =
            if self.reserve_space(bytes)? { self.find_after_reserve(db, key) } else { found };
        if is_merged {
            let (offset, value_type) = self.append_merged(found, (db, key), expiry);
            self.link_record(db, key, Some(found), offset, value_type, expiry);
            return Ok(());
        }
        let edit = RecordEdit { expiry: Some(expiry.map(|at| at.0)), ..RecordEdit::default() };
        let offset = self.log.append_copy(found.offset(), &edit);
        self.log.mark_dead(found.offset());
        self.update_entry(db, found, found.entry.with_offset(offset.raw()), expiry);
        Ok(())
    }

    /// Points an entry at a copy of its record.
    #[inline]
    pub(crate) fn replace_offset(&mut self, db: DbId, found: FoundKey, offset: PoolOffset) {
        self.databases[usize::from(db.0)]
            .key_index
            .set(found.pos, found.entry.with_offset(offset.raw()));
    }

    /// The key's entry, expired or not.
    #[inline(always)]
    pub(crate) fn find_even_if_expired(&self, db: DbId, key: KeyRef<'_>) -> Option<FoundKey> {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let pos = key_index.find(key.hashed, |entry| {
            let record = self.log.read_candidate(offset_of(entry));
            record.is_some_and(|record| keys_equal(record.key(), key.bytes))
        })?;
        Some(FoundKey::new(&self.log, pos, key_index.entry(pos)))
    }

    /// Looks up a key again after compaction may have moved it.
    #[cold]
    pub(crate) fn find_after_reserve(&self, db: DbId, key: KeyRef<'_>) -> FoundKey {
        self.find_even_if_expired(db, key).expect("reserving space removes no key")
    }

    /// Stores a value under a key. `old` must be the key's current entry, if it has one.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    #[inline]
    pub(crate) fn put(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        new: NewValue<'_>,
    ) -> Result<(), Error> {
        let parts = self.record_parts(db, key, new);
        if let Some(found) = old
            && self.is_single_record(found)
            && self.log.overwrite(found.offset(), &parts)
        {
            self.update_entry(db, found, found.entry.with_tag(new.value_type.tag()), new.expiry);
            return Ok(());
        }
        let may_have_moved = self.reserve_space(parts.bytes())?;
        let old = if may_have_moved { old.map(|_| self.find_after_reserve(db, key)) } else { old };
        if new.kind == RecordKind::Packed
            && let Some(found) = old
            && found.value_type() == new.value_type
            && !new.value_type.is_extended()
            && self.is_single_record(found)
        {
            // Each change rewrites the whole collection, so a pipeline would fill the log.
            let offset = self.log.append_or_replace(found.offset(), &parts);
            self.update_entry(db, found, found.entry.with_offset(offset.raw()), new.expiry);
            return Ok(());
        }
        let offset = self.log.append(&parts);
        self.link_record(db, key, old, offset, new.value_type, new.expiry);
        Ok(())
    }

    /// The record of a value.
    #[inline]
    pub(crate) fn record_parts<'a>(
        &self,
        db: DbId,
        key: KeyRef<'a>,
        new: NewValue<'a>,
    ) -> RecordParts<'a> {
        RecordParts {
            kind: new.kind,
            tag: new.tag,
            db: self.databases.stored_db(usize::from(db.0)),
            expiry: new.expiry.map(|at| at.0),
            id: new.id,
            key: key.bytes,
            value: new.value,
        }
    }

    /// Points the key's entry at a newly appended record, and marks the record of `old` as dead.
    #[inline]
    pub(crate) fn link_record(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        offset: PoolOffset,
        value_type: ValueType,
        expiry: Option<UnixMs>,
    ) {
        let entry = IndexEntry::new(offset.raw(), value_type.tag());
        if let Some(found) = old {
            self.unindex_relations(found);
            self.supersede(found);
            self.update_entry(db, found, entry, expiry);
        } else {
            self.insert_entry(db, key, entry, expiry);
        }
        if let Some(data_type) = DataType::of_value(value_type) {
            self.log.require_format_version(data_type.format_version);
            if data_type.relations.is_some() {
                self.index_relations(db, key);
            }
        }
    }

    /// Adds the entry of a new key.
    #[inline]
    fn insert_entry(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        entry: IndexEntry,
        expiry: Option<UnixMs>,
    ) {
        let entry = entry
            .with_access_stamp(self.evictor.metric().initial_stamp(self.access_clock()))
            .with_expiry(expiry.is_some());
        let (log, seed) = (&self.log, self.config.seed);
        let rehash = |entry| Some(KeyHash::of(seed, log.try_read(offset_of(entry))?.key()));
        let database = &mut self.databases[usize::from(db.0)];
        let pos = database.key_index.insert(key.hashed, entry, rehash);
        if let Some(at) = expiry {
            database.expiring_keys += 1;
            database.key_index.record_expiry(pos, at.0);
            self.scheduler.key_expiries += 1;
        }
        self.notify(db, key, KeyEvent::NEW);
    }

    /// Replaces an entry and its expiry, and keeps its access stamp.
    #[inline]
    pub(crate) fn update_entry(
        &mut self,
        db: DbId,
        found: FoundKey,
        entry: IndexEntry,
        expiry: Option<UnixMs>,
    ) {
        let entry =
            entry.with_access_stamp(found.entry.access_stamp()).with_expiry(expiry.is_some());
        if entry == found.entry && expiry.is_none() {
            return;
        }
        if entry.tag() != found.entry.tag() && Self::is_expiring_hash(found) {
            self.unschedule_replaced_hash(db, offset_of(entry));
        }
        let database = &mut self.databases[usize::from(db.0)];
        database.key_index.set(found.pos, entry);
        database.expiring_keys += usize::from(expiry.is_some());
        database.expiring_keys -= usize::from(found.entry.has_expiry());
        if let Some(at) = expiry {
            database.key_index.record_expiry(found.pos, at.0);
            self.scheduler.key_expiries += 1;
        }
    }

    /// Removes the key's entry from the index.
    pub(crate) fn remove_from_index(&mut self, db: DbId, hashed: HashedKey, found: FoundKey) {
        self.unindex_relations(found);
        if Self::is_expiring_hash(found) {
            self.field_expiries.remove(db, hashed);
        }
        let database = &mut self.databases[usize::from(db.0)];
        let entry = database.key_index.remove(found.pos, hashed);
        debug_assert_eq!(entry.offset(), found.entry.offset(), "a stale entry position was used");
        database.expiring_keys -= usize::from(found.entry.has_expiry());
    }

    /// Deletes a record that has no replacement.
    pub(crate) fn delete_record(&mut self, found: FoundKey) {
        self.drop_dependent_records(found.value_type(), found.offset());
        let reserved = self.log.reserve_for_removal(self.log.delete_bytes(found.offset()));
        reserved.expect("tombstone space was reserved before the command began");
        self.log.delete(found.offset());
    }

    /// Marks a record as dead that a newer one has replaced.
    #[inline]
    fn supersede(&mut self, found: FoundKey) {
        self.drop_dependent_records(found.value_type(), found.offset());
        self.log.mark_dead(found.offset());
    }

    /// Frees a value's dependent records: chunks, elements, body or patches.
    #[inline]
    pub(crate) fn drop_dependent_records(&mut self, value_type: ValueType, record: PoolOffset) {
        if value_type != ValueType::String && self.log.has_damage() {
            self.unlist_value(record);
        }
        match value_type {
            ValueType::String => {}
            ValueType::SplitString => self.drop_levels(record),
            ValueType::LargeString => self.drop_large_string(record),
            ValueType::Collection(_) => match large_collection_id(self.log.read_prefix(record)) {
                Some(id) => self.drop_elements(id),
                None => self.drop_levels(record),
            },
        }
    }

    /// Whether a value has no dependent records.
    #[inline]
    fn is_single_record(&self, found: FoundKey) -> bool {
        match found.value_type() {
            ValueType::String => true,
            ValueType::SplitString | ValueType::LargeString => false,
            ValueType::Collection(_) => self.record(found).id().is_none(),
        }
    }

    #[inline]
    pub(crate) fn has_expired(&self, found: FoundKey, now: UnixMs) -> bool {
        self.log.read_prefix(found.offset()).expiry().is_some_and(|at| at <= now.0)
    }

    /// Removes an expired key.
    #[cold]
    pub(crate) fn expire(&mut self, db: DbId, hashed: HashedKey, found: FoundKey) {
        self.stats.expired += 1;
        self.notify_found(db, hashed, found, KeyEvent::EXPIRED);
        self.remove_from_index(db, hashed, found);
        self.delete_record(found);
    }
}
