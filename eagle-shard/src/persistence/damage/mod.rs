//! Damaged keys: which they are, and how a shard gets rid of their records.
//!
//! The log verifies records, and knows damage only by its offsets. Whenever that changes, a
//! *survey* of the indexes finds what refers to them:
//!
//! | reference | result |
//! | --- | --- |
//! | a key's entry | the key is damaged. Its name is recovered from the record, and confirmed by the index |
//! | an element, chunk or patch | the search for orphans, which reads all keys with such parts, names its key or drops it |
//! | none | the *extent* (the log's unit of allocation) is compacted, which ends the damage |
//!
//! `commands` has what clients see, and `missing` the keys that were damaged on another server.
//!
//! A survey is one step, although it visits every index entry. It reads no record and runs only
//! with damage, and a reference that it missed between slices would point into a freed extent.

mod commands;
mod missing;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use eagle_pmem::{CollectionId, ExtentId, ExtentWalk, PoolOffset, Record, RecordKind};

pub(crate) use self::commands::replaces_keys;
pub use self::missing::MissingKey;
use super::{
    compact::ReclaimUrgency,
    file_order::{ELEMENT_BYTES, in_read_order},
    replay::OrphanSearch,
};
use crate::{
    call::{DbId, UnixMs},
    dash::{Dash, IndexEntry},
    keyspace::{Database, offset_of, prefetch::PrefetchIter},
    shard::Shard,
    tiering::walker::Availability,
    user_data::UserData,
    value::{ValueType, elements::shared::is_primary, is_collection_head},
};

/// The bytes that a slice of background work verifies: about 50 us.
const VERIFIED_BYTES_PER_SLICE: u64 = 128 << 10;
/// The damaged keys that a shard lists. Further ones take the places of those that are removed.
const LISTED_KEYS_MAX: usize = 100;
/// Surveys are a millisecond apart per this many index entries, and so take about 5 % of the core.
const ENTRIES_PER_SURVEY_MS: u64 = 10_000;

/// A key that has a damaged record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedKey {
    /// Its database.
    pub db: DbId,
    /// `None` if the damage has destroyed it, and no command has asked for the key since.
    pub name: Option<Vec<u8>>,
    /// The record. `None` if that is on the server from which the data has come.
    pub record: Option<PoolOffset>,
}

impl DamagedKey {
    /// Its name as `redis-cli` reads it. The separators of `INFO` are escaped too.
    #[must_use]
    pub fn quoted_name(&self) -> Option<String> {
        let escaped = self.name.as_ref()?.escape_ascii().to_string();
        Some(format!("\"{}\"", escaped.replace(',', "\\x2c").replace('=', "\\x3d")))
    }

    /// Like its `Display`, but always with its name.
    #[must_use]
    pub fn full_description(&self) -> String {
        self.describe(self.quoted_name())
    }

    fn describe(&self, name: Option<String>) -> String {
        let key = name.map_or("a key of unknown name".to_owned(), |name| format!("the key {name}"));
        let place = match self.record {
            Some(record) => format!("at byte {:#x} of its pool", record.byte_offset()),
            None => "on the server from which the data has come".to_owned(),
        };
        format!("{key} in database {} is damaged {place}", self.db.0)
    }
}

impl fmt::Display for DamagedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.describe(self.quoted_name().map(|name| UserData(name).to_string())))
    }
}

impl std::error::Error for DamagedKey {}

/// What a shard knows about damage in its pool, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShardIntegrity {
    /// All records that belong in memory are verified.
    Sound,
    /// Some of them await their verification.
    Unverified,
    /// There is damage, but no key is known to need it.
    DamagedExtent,
    /// A key is damaged.
    DamagedKey,
}

/// What is known of a damaged key.
struct ListedKey {
    stored_db: u16,
    name: Option<Vec<u8>>,
    /// The id of its value, if the damaged record is not the key's own.
    value_id: Option<CollectionId>,
    is_reported: bool,
}

/// A shard's damaged keys, and the result of its last survey.
#[derive(Default)]
pub(crate) struct DamageState {
    /// By damaged record. Planners add to it.
    keys: RefCell<BTreeMap<PoolOffset, ListedKey>>,
    missing: missing::MissingKeyList,
    /// The log's generation of damage at the survey.
    generation: u64,
    next_survey: UnixMs,
    unreferenced_extents: Vec<ExtentId>,
    /// A damaged record may own others, which then only seem to be orphans.
    pub(crate) has_damaged_heads: bool,
    /// The number of keys that the recovery has dropped, because parts of them were damaged.
    pub(crate) keys_lost: u64,
}

impl DamageState {
    fn list(
        &self,
        record: PoolOffset,
        stored_db: u16,
        name: Option<&[u8]>,
        value_id: Option<CollectionId>,
    ) {
        let mut keys = self.keys.borrow_mut();
        let is_new =
            |known: &ListedKey| (known.stored_db, known.name.as_deref()) != (stored_db, name);
        if keys.get(&record).map_or(keys.len() < LISTED_KEYS_MAX, is_new) {
            let name = name.map(<[u8]>::to_vec);
            keys.insert(record, ListedKey { stored_db, name, value_id, is_reported: false });
        }
    }

    /// Forgets the keys of a database that was flushed.
    pub(crate) fn flush(&mut self, stored_db: u16) {
        self.keys.get_mut().retain(|_, key| key.stored_db != stored_db);
    }
}

impl Shard {
    /// Whether a key is known to be damaged.
    #[must_use]
    pub fn has_damaged_keys(&self) -> bool {
        !self.damage.keys.borrow().is_empty() || self.has_missing_keys()
    }

    /// Whether this key is. Its own record and its patches are verified now, if they are in memory.
    #[must_use]
    pub fn is_key_damaged(&self, db: DbId, name: &[u8]) -> bool {
        let stored_db = self.databases.stored_db(db.0.into());
        let is_same =
            |key: &ListedKey| key.stored_db == stored_db && key.name.as_deref() == Some(name);
        let is_lost = Cell::new(false);
        self.fetch_key_by(db, self.key(name), |offset| {
            is_lost.set(is_lost.get() || self.is_record_lost(offset));
            self.log.try_read(offset)
        });
        is_lost.get()
            || self.is_key_missing(db, name)
            || self.damage.keys.borrow().values().any(is_same)
    }

    /// What is known about damage. If the shard `is_tiered`, its cold records stay unverified.
    #[inline]
    #[must_use]
    pub fn integrity(&self, is_tiered: bool) -> ShardIntegrity {
        if !self.has_cold_data() || is_tiered && !self.log.has_unverified_data() {
            ShardIntegrity::Sound
        } else if self.has_damaged_keys() {
            ShardIntegrity::DamagedKey
        } else if self.log.has_damage() {
            ShardIntegrity::DamagedExtent
        } else {
            ShardIntegrity::Unverified
        }
    }

    /// The first hundred damaged keys.
    #[must_use]
    pub fn damaged_keys(&self) -> Vec<DamagedKey> {
        let own = self.select_damaged_keys(|_| true).into_iter();
        own.chain(self.missing_keys()).take(LISTED_KEYS_MAX).collect()
    }

    /// Those that were found or named since the last call.
    pub fn take_new_damaged_keys(&mut self) -> Vec<DamagedKey> {
        self.select_damaged_keys(|key| !std::mem::replace(&mut key.is_reported, true))
    }

    fn select_damaged_keys(&self, selects: impl Fn(&mut ListedKey) -> bool) -> Vec<DamagedKey> {
        let describe = |(record, key): (&PoolOffset, &mut ListedKey)| {
            let db = DbId(self.database_index(key.stored_db)? as u16);
            selects(key).then(|| DamagedKey { db, name: key.name.clone(), record: Some(*record) })
        };
        self.damage.keys.borrow_mut().iter_mut().filter_map(describe).collect()
    }

    /// The size of the records in memory that background work has not verified yet.
    #[must_use]
    pub fn unverified_bytes(&self) -> u64 {
        self.log.unverified_bytes()
    }

    /// The number of extents with damage, whether or not a key is affected.
    #[must_use]
    pub fn damaged_extent_count(&self) -> usize {
        self.log.damaged_extent_count()
    }

    /// Whether all records that the indexes refer to are intact. This waits for the disk.
    #[must_use]
    pub fn verify_all(&self) -> bool {
        let keys = self.databases.iter().flat_map(|database| database.key_index.iter());
        let mut records = keys.map(|(_, entry)| offset_of(entry)).chain(self.dependent_records());
        !self.has_cold_data()
            || !self.has_missing_keys() && records.all(|offset| self.log.is_intact(offset))
    }

    /// Verifies all records of a key in `key_index`, for a reader that may wait for the disk.
    pub(crate) fn verify_key(
        &self,
        (db, key_index): (DbId, &Dash),
        entry: IndexEntry,
    ) -> Result<(), DamagedKey> {
        let record = offset_of(entry);
        if !self.log.is_intact(record) {
            return Err(DamagedKey {
                db,
                name: self.recover_name(key_index, record),
                record: Some(record),
            });
        }
        let head = self.log.read(record);
        if self.config.is_memory_only || head.id().is_none() || self.is_foreign_key(head.key()) {
            return Ok(());
        }
        match self.find_part(head, |offset| !self.log.is_intact(offset)) {
            record @ Some(_) => Err(DamagedKey { db, name: Some(head.key().to_vec()), record }),
            None => Ok(()),
        }
    }

    /// The name of a key whose own record is damaged, if it can be recovered.
    #[inline]
    pub(crate) fn name_if_damaged(&self, key_index: &Dash, entry: IndexEntry) -> Option<Vec<u8>> {
        let record = offset_of(entry);
        (self.log.has_damage() && self.is_record_lost(record))
            .then(|| self.recover_name(key_index, record))?
    }

    fn recover_name(&self, key_index: &Dash, record: PoolOffset) -> Option<Vec<u8>> {
        self.log.recover_key(record, |name| {
            key_index.find(self.key(name).hashed, |entry| offset_of(entry) == record).is_some()
        })
    }

    /// The first element, chunk or possible patch of a key for which `selects` holds.
    pub(super) fn find_part(
        &self,
        head: Record<'_>,
        selects: impl Fn(PoolOffset) -> bool,
    ) -> Option<PoolOffset> {
        let (id, log, selects) = (head.id()?, &self.log, |offset: &PoolOffset| selects(*offset));
        if is_collection_head(head) {
            let table = self.collections.get(id).field_index();
            let entries = || table.iter().filter(|(_, entry)| is_primary(*entry));
            let entries = in_read_order(log, (table.len(), ELEMENT_BYTES), entries);
            PrefetchIter::new(log, entries.map(|(_, entry)| entry), offset_of)
                .map(offset_of)
                .find(selects)
        } else if head.kind() == RecordKind::Head {
            self.large_strings.records_of(id).find(selects)
        } else {
            let mut patches = Vec::new();
            self.patches.collect_candidates(id, &mut patches);
            patches.into_iter().find(selects)
        }
    }

    /// The elements, chunks and patches of all values.
    fn dependent_records(&self) -> impl Iterator<Item = PoolOffset> {
        let elements = self.collections.tables().flat_map(|(_, table)| table.iter());
        let elements = elements.map(|(_, entry)| offset_of(entry));
        elements.chain(self.large_strings.records()).chain(self.patches.offsets())
    }

    /// Lists a key under its current name, if a part of its value is damaged. Without `searches`,
    /// only if the value is listed already.
    pub(crate) fn list_if_part_is_damaged(&self, head: Record<'_>, searches: bool) {
        let Some(id) = head.id() else { return };
        let is_same = |(_, key): &(_, &ListedKey)| key.value_id == Some(id);
        let known = self.damage.keys.borrow().iter().find(is_same).map(|(record, _)| *record);
        let search = || searches.then(|| self.find_part(head, |at| self.log.is_damaged(at)))?;
        if let Some(record) = known.or_else(search) {
            self.damage.list(record, head.db(), Some(head.key()), Some(id));
        }
    }

    /// Forgets the damage of a value that is being removed.
    #[cold]
    pub(crate) fn unlist_value(&mut self, head: PoolOffset) {
        let Some(id) = self.log.read_prefix(head).id() else { return };
        let mut patches = Vec::new();
        self.patches.collect_candidates(id, &mut patches);
        if patches.into_iter().any(|patch| self.log.is_damaged(patch)) {
            self.request_orphan_search();
        }
        self.damage.keys.get_mut().retain(|_, key| key.value_id != Some(id));
    }

    /// Has the next survey start a search, because a record of unknown id has lost its key.
    pub(crate) fn request_orphan_search(&mut self) {
        self.orphan_search.get_or_insert_default();
        self.log.advance_damage_generation();
    }

    /// Whether the damage has not changed since the last survey.
    pub(crate) fn is_damage_surveyed(&self) -> bool {
        self.damage.generation == self.log.damage_generation()
    }

    /// Does a slice of verification and of the work on damage. Returns whether more is ready.
    pub(crate) fn verify_and_repair(&mut self, records: usize) -> bool {
        self.log.recheck_unreadable(self.idle_clock.0);
        let has_more = self.log.verify_slice(VERIFIED_BYTES_PER_SLICE);
        if !self.log.has_damage() && self.is_damage_surveyed() || !self.log.is_recovered() {
            return has_more;
        }
        let needs_scan = |id: &ExtentId| {
            self.log.has_unscanned_damage(*id) && !self.log.is_extent_unreadable(*id)
        };
        let unscanned = self.log.damaged_extents().into_iter().find(needs_scan);
        let has_scanned = unscanned.is_some_and(|id| self.load_extent(id) != Availability::Pending);
        for (offset, sequence, error) in self.log.take_found_gaps() {
            self.scrubber.record_damage(offset.byte_offset(), sequence, || error.to_string());
        }
        if !self.is_damage_surveyed()
            && unscanned.is_none()
            && self.idle_clock >= self.damage.next_survey
        {
            self.survey_damage();
        }
        self.is_damage_surveyed() && self.compact_damage(records) || has_scanned || has_more
    }

    fn survey_damage(&mut self) {
        let (log, mut entries, mut has_damaged_heads) = (&self.log, 0, false);
        let parts = self.dependent_records().inspect(|_| entries += 1);
        let mut referenced: BTreeSet<_> = parts.filter(|offset| log.is_damaged(*offset)).collect();
        let has_damaged_parts = !referenced.is_empty();
        let is_current = |record, key: &ListedKey| {
            log.is_damaged(record) && (key.value_id.is_none() || referenced.contains(&record))
        };
        self.damage.keys.borrow_mut().retain(|record, key| is_current(*record, key));
        for database in self.databases.iter() {
            entries += database.key_index.len() as u64;
            let all = database.key_index.iter().map(|(_, entry)| entry);
            for entry in all.filter(|entry| log.is_damaged(offset_of(*entry))) {
                has_damaged_heads |= entry.tag() != ValueType::String.tag();
                referenced.insert(offset_of(entry));
                self.list_damaged_entry(database, offset_of(entry), None);
            }
        }
        let marks = self.databases.iter().filter_map(|database| database.flush_record);
        referenced.extend(marks.chain(self.swap_record).filter(|offset| log.is_damaged(*offset)));
        let referenced: BTreeSet<_> = referenced.into_iter().map(|at| log.extent_of(at)).collect();
        let damage = &mut self.damage;
        damage.unreferenced_extents = log.damaged_extents();
        damage.unreferenced_extents.retain(|id| !referenced.contains(id));
        (damage.generation, damage.has_damaged_heads) =
            (log.damage_generation(), has_damaged_heads);
        damage.next_survey = UnixMs(self.idle_clock.0 + entries / ENTRIES_PER_SURVEY_MS);
        self.retry_failed_splits();
        self.retry_unread_documents();
        // A search in progress may have skipped a record that can be read now.
        if has_damaged_parts || self.orphan_search.is_some() {
            self.orphan_search = Some(Box::new(OrphanSearch::new(self.collection_id_max)));
        }
    }

    /// Lists a key whose own record is damaged. `asked_for` is a name whose lookup has led to it.
    fn list_damaged_entry(
        &self,
        database: &Database,
        record: PoolOffset,
        asked_for: Option<&[u8]>,
    ) {
        let keys = self.damage.keys.borrow();
        if keys.get(&record).map_or(keys.len() < LISTED_KEYS_MAX, |key| key.name.is_none()) {
            drop(keys);
            let name = self.recover_name(&database.key_index, record);
            self.damage.list(record, database.stored_db, name.as_deref().or(asked_for), None);
        }
    }

    /// Compacts the damaged extents that no key needs. Returns whether it has made progress.
    fn compact_damage(&mut self, records: usize) -> bool {
        if self.damage.unreferenced_extents.is_empty() || self.is_compaction_paused() {
            return false;
        }
        if !self.compactor.is_compacting() {
            let flushes = self.databases.iter().filter_map(|database| database.flush_record);
            let immovable = flushes.filter(|offset| self.log.is_version_unknown(*offset));
            let kept = Vec::from_iter(immovable.map(|offset| self.log.extent_of(offset)));
            let mut extents =
                self.damage.unreferenced_extents.iter().filter(|id| !kept.contains(id));
            if let Some(victim) = extents.find_map(|id| self.log.release_damaged_extent(*id)) {
                self.start_walk(victim);
            }
        }
        self.compactor.is_compacting()
            && self.reclaim(records, ReclaimUrgency::Background).is_some()
    }

    /// Frees the extent of a finished walk, if only damaged records are left in it. Returns false
    /// if removed records, which may be in it too, must be counted first.
    pub(crate) fn free_if_damaged(&mut self, walk: &ExtentWalk) -> bool {
        let id = walk.extent();
        if self.log.is_extent_damaged(id) && self.log.extent(id).sequence() == walk.sequence() {
            if !self.lazy_free.is_empty() || self.lazy_free.cold.has_extent(id) {
                return false;
            }
            self.lazy_free.cold.unreadable.retain(|offset| self.log.extent_of(*offset) != id);
            self.log.free_damaged_extent(id);
        }
        true
    }
}
