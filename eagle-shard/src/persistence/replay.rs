//! Log replay: rebuilds the index from the records of a newly opened pool, in slices.
//!
//! The *pool* is the file that holds the log, and an *extent* is its unit of allocation. A record's
//! *version* is its number in the order of appends. A large collection has *element* records, and a
//! large string has *chunks*. A database's *stored number* is the one in its records, which differs
//! from its index after `SWAPDB`. A *checkpoint* is a saved index, which spares replaying the
//! records that it covers.
//!
//! The log yields its records ([`eagle_pmem::RecoveryScan`]), and the newest record of each key,
//! element and chunk wins. A tombstone is inserted as if it were the key's value, so that the
//! deleted record cannot come back in any scan order; such entries are removed at the end. Records
//! without an owner are then dead: keys older than the last flush of their database, elements and
//! chunks without the *head* record that links them to a key, and patches (deltas) without their
//! base record.
//!
//! The shard must not serve clients before the last slice. After it, the state is that of the last
//! complete *commit* (batch of writes).

mod changes;
mod classify;
mod damaged;
mod orphan_search;
mod orphans;
mod read_ahead;
mod stamps;

use std::{collections::BTreeMap, io};

use eagle_pmem::{
    CollectionId, Log, LogConfig, LogState, MappedCheckpoint, PoolError, PoolFile, PoolOffset,
    RecordKind, RecoveryReport, RecoveryScan, SimulatedPmem,
};

use super::{
    checkpoint::CheckpointIndex,
    file_order::{KEY_BYTES, in_read_order},
    recovery,
};
use crate::{
    call::UnixMs,
    dash::{Dash, HashedKey, IndexEntry, KeyHash, LookupHint},
    keyspace::offset_of,
    memory::access_time::AccessMetric,
    shard::{Shard, ShardConfig},
    value::{
        ValueType,
        elements::shared::field_at,
        large::ChunkId,
        patch::{self, LEVELS, LevelOffsets},
    },
};
pub(crate) use changes::ValueChanges;
use classify::classify;
pub(crate) use orphan_search::OrphanSearch;

/// Bits of the log's size hint that hold the key count. The higher bits hold the stored database
/// number.
const HINT_KEYS_BITS: u32 = 48;
const HINT_KEYS_MAX: u64 = (1 << HINT_KEYS_BITS) - 1;

/// Records that are looked up together.
const BATCH_RECORDS: usize = 32;
/// The same if the records that they replace are read from the disk.
const DISK_BATCH_RECORDS: usize = 1024;

/// The progress of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadProgress {
    /// Bytes of extents that were read.
    pub bytes_done: u64,
    /// Total bytes of extents to read.
    pub bytes_total: u64,
}

/// The state of a recovery in progress.
pub(crate) struct LogReplay {
    pub(crate) scan: RecoveryScan,
    /// The last flush of each database, by its stored number: the record and its version.
    last_flushes: BTreeMap<u16, (PoolOffset, u64)>,
    /// The last swap of databases: its record and version.
    last_swap: Option<(PoolOffset, u64)>,
    tombstones: Vec<TombstoneEntry>,
    /// Tombstones that each cover many expired or evicted keys, with their versions.
    shared_tombstones: Vec<(PoolOffset, u64)>,
    /// What has changed since the checkpoint; `None` without one.
    changes: Option<ValueChanges>,
    /// The values whose changes needed a damaged record, with that record.
    damaged_values: BTreeMap<CollectionId, PoolOffset>,
    /// Whether the head record of a collection or a string was found.
    has_heads: bool,
    /// The highest format version that a record needs.
    format_version: u32,
    /// Whether corrupt data is skipped instead of failing the recovery.
    accept_damage: bool,
}

/// An index entry that points at a tombstone.
struct TombstoneEntry {
    owner: RecordOwner,
    hashed: HashedKey,
    offset: PoolOffset,
}

/// The table or structure that a record belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RecordOwner {
    /// The database with this index.
    Database(usize),
    Collection(CollectionId),
    /// A chunk of a large string, or the patch of a chunk.
    LargeString(ChunkId),
    /// The body or a patch of the value with this id.
    Patches(CollectionId),
    Flush(u16),
    Swap,
    /// Expired or evicted keys.
    SharedTombstone,
}

/// A record from the scan, with its classification.
#[derive(Clone, Copy)]
struct ReplayedRecord {
    offset: PoolOffset,
    version: u64,
    owner: RecordOwner,
    hashed: Option<HashedKey>,
    hint: Option<LookupHint>,
    /// The type of its value; `None` for a tombstone.
    value_type: Option<ValueType>,
    /// Whether it is a head record, which has dependent records.
    is_head: bool,
    /// The format version that it needs.
    format_version: u32,
    expiry: Option<u64>,
}

/// Why a pool cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    /// Durable data is corrupt, and accepting damage was not enabled.
    #[error(
        "{} damaged places, the first {}",
        .0.damage.len(),
        .0.damage.first().map(ToString::to_string).unwrap_or_default()
    )]
    Damaged(Box<RecoveryReport>),
    /// The pool has keys in a database that is not configured.
    #[error("it has keys in database {number}, and only {databases} are configured (databases)")]
    Database {
        /// Its number.
        number: u16,
        /// The number of configured databases.
        databases: u16,
    },
    /// A record has contents that no shard would write.
    #[error("the record at byte {byte:#x} has {reason}")]
    Record {
        /// Its byte offset in the pool.
        byte: u64,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// Damage was accepted, but the corrupt data cannot be copied to the quarantine file.
    #[error("the damaged data cannot be copied to a quarantine file: {0}")]
    Quarantine(#[source] io::Error),
    /// Damage was accepted, but the device refuses to replace an unreadable block.
    #[error("an unreadable block cannot be overwritten: {0}")]
    BadBlock(#[source] io::Error),
    /// The pool has an older format and cannot be upgraded.
    #[error("its format cannot be upgraded: {0}")]
    Upgrade(#[source] PoolError),
}

impl Shard {
    /// Opens a shard on a pool file, with its newest checkpoint if there is one. A new pool is
    /// empty; otherwise the shard is loading until [`Shard::load_progress`] is `None`. The hash
    /// seed and pool id come from the file.
    ///
    /// # Errors
    /// The log cannot be created: the capacity is invalid, or the address space cannot be reserved.
    pub fn with_pool(
        config: &ShardConfig,
        pool: PoolFile,
        checkpoint: Option<&MappedCheckpoint>,
        accept_damage: bool,
    ) -> Result<Self, PoolError> {
        let superblock = *pool.superblock();
        let config = ShardConfig {
            seed: superblock.hash_seed,
            pool_id: superblock.pool_id,
            extent_size: superblock.extent_bytes,
            is_memory_only: false,
            ..config.clone()
        };
        let (state, loaded) = read_checkpoint(checkpoint, &config, accept_damage);
        let (log, scan) = Log::from_file(pool, log_config(&config), state.as_ref())?;
        Ok(Self::start_recovery(config, log, scan, loaded, accept_damage))
    }

    /// Opens a shard on an in-memory image of a pool file. It starts out loading.
    ///
    /// # Errors
    /// As [`Shard::with_pool`].
    pub fn with_image(
        config: &ShardConfig,
        image: &[u8],
        checkpoint: Option<&MappedCheckpoint>,
        accept_damage: bool,
    ) -> Result<Self, PoolError> {
        let config = ShardConfig { is_memory_only: false, ..config.clone() };
        let (state, loaded) = read_checkpoint(checkpoint, &config, accept_damage);
        let (log, scan) = Log::from_image(image, log_config(&config), state.as_ref())?;
        Ok(Self::start_recovery(config, log, scan, loaded, accept_damage))
    }

    /// The same on simulated persistent memory.
    ///
    /// # Errors
    /// As [`Shard::with_pool`].
    pub fn with_simulated(
        config: &ShardConfig,
        image: &[u8],
        pmem: Box<dyn SimulatedPmem>,
        checkpoint: Option<&MappedCheckpoint>,
        accept_damage: bool,
    ) -> Result<Self, PoolError> {
        let config = ShardConfig { is_memory_only: false, ..config.clone() };
        let (state, loaded) = read_checkpoint(checkpoint, &config, accept_damage);
        let (log, scan) = Log::from_simulated(image, log_config(&config), state.as_ref(), pmem)?;
        Ok(Self::start_recovery(config, log, scan, loaded, accept_damage))
    }

    fn start_recovery(
        config: ShardConfig,
        log: Log,
        scan: RecoveryScan,
        loaded: Option<CheckpointIndex>,
        accept_damage: bool,
    ) -> Self {
        let mut shard = Self::with_log(config, log);
        let changes = loaded.map(|loaded| shard.restore_checkpoint(loaded, scan.stale_extents()));
        if changes.is_none() {
            shard.reserve_as_hinted(scan.index_size_hint());
        }
        let markers = shard
            .databases
            .iter()
            .filter_map(|database| Some((database.stored_db, (database.flush_record?, 0))));
        let (last_flushes, tombstones, shared_tombstones) =
            (markers.collect(), Vec::new(), Vec::new());
        let last_swap = shard.swap_record.map(|marker| (marker, 0));
        shard.replay = Some(Box::new(LogReplay {
            scan,
            last_flushes,
            last_swap,
            tombstones,
            shared_tombstones,
            changes,
            damaged_values: BTreeMap::new(),
            has_heads: false,
            format_version: 0,
            accept_damage,
        }));
        shard
    }

    /// Stores the key count of the largest database in the log, so that recovery can presize its
    /// index.
    #[inline]
    pub(crate) fn store_size_hint(&mut self) {
        if self.config.is_memory_only {
            return;
        }
        if let Some(largest) = self.databases.largest() {
            let keys = (largest.key_index.len() as u64).min(HINT_KEYS_MAX);
            self.log.set_index_size_hint(keys | u64::from(largest.stored_db) << HINT_KEYS_BITS);
        }
    }

    fn reserve_as_hinted(&mut self, size_hint: u64) {
        // Cap the hint: a record takes at least 16 bytes.
        let keys = (size_hint & HINT_KEYS_MAX).min(self.log.backing_bytes() / 16);
        if let Some(db) = self.databases.index_of_stored_db((size_hint >> HINT_KEYS_BITS) as u16)
            && keys > 0
        {
            self.databases[db].key_index.reserve(keys as usize);
        }
    }

    /// The progress of a recovery; `None` when it has finished and its writes are durable.
    #[must_use]
    pub fn load_progress(&self) -> Option<LoadProgress> {
        if let Some(replay) = &self.replay {
            let (bytes_done, bytes_total) = replay.scan.progress();
            return Some(LoadProgress { bytes_done, bytes_total });
        }
        let total = self.recovery_report.bytes;
        (!self.log.is_recovered()).then_some(LoadProgress { bytes_done: total, bytes_total: total })
    }

    /// The report of the last recovery.
    #[must_use]
    pub fn recovery_report(&self) -> &RecoveryReport {
        &self.recovery_report
    }

    /// The end of the log, as found by the recovery.
    #[must_use]
    pub fn recovered_tail(&self) -> eagle_pmem::RecoveredTail {
        self.log.recovered_tail()
    }

    /// The record that was appended last ([`eagle_pmem::Log::tail`]).
    #[inline]
    #[must_use]
    pub fn log_tail(&self) -> Option<eagle_pmem::LogTail> {
        self.log.tail()
    }

    /// Continues a recovery by about `records` records. After the last one, the caller must commit
    /// and sync until [`Shard::load_progress`] is `None`.
    ///
    /// # Errors
    /// The pool cannot be used. It was not modified.
    pub fn continue_loading(&mut self, now: UnixMs, records: usize) -> Result<(), ReplayError> {
        self.set_time(now);
        if !self.has_recovery_verdict() {
            let markers = self.transaction_markers();
            assert!(
                markers.iter().all(|marker| marker.step == eagle_pmem::TransactionStep::Damage)
                    || self.config.shard_count == 1,
                "transactions are decided for all shards of a node together"
            );
            self.apply_verdict(&recovery::decide_transactions(self.stable_epoch(), &[markers])[0]);
        }
        let Some(mut replay) = self.replay.take() else {
            return Ok(());
        };
        self.hold_access_clock(now);
        let batch_len =
            if self.log.has_random_reads() { DISK_BATCH_RECORDS } else { BATCH_RECORDS };
        let (mut left, mut batch) = (records, Vec::with_capacity(batch_len));
        loop {
            self.scan_batch(&mut replay.scan, &mut batch, batch_len)?;
            if self.log.has_random_reads() {
                self.read_replaced_records_ahead(&batch);
            }
            for part in batch.chunks_mut(BATCH_RECORDS) {
                self.apply_batch(part, &mut replay)?;
            }
            if batch.len() < batch_len {
                return self.end_replay(*replay);
            }
            left = left.saturating_sub(batch_len);
            if left == 0 {
                self.replay = Some(replay);
                return Ok(());
            }
        }
    }

    /// Replaces `batch` by the next `len` records. Fewer means that the scan has ended.
    fn scan_batch(
        &mut self,
        scan: &mut RecoveryScan,
        batch: &mut Vec<ReplayedRecord>,
        len: usize,
    ) -> Result<(), ReplayError> {
        batch.clear();
        while batch.len() < len {
            let Some(found) = self.log.scan_next(scan) else { break };
            let replayed = classify(&found, self.config.seed, self.config.databases)?;
            if let (RecordOwner::Database(db), Some(hashed)) = (replayed.owner, replayed.hashed) {
                self.databases[db].key_index.prefetch_segment(hashed);
            }
            batch.push(replayed);
        }
        Ok(())
    }

    fn apply_batch(
        &mut self,
        batch: &mut [ReplayedRecord],
        replay: &mut LogReplay,
    ) -> Result<(), ReplayError> {
        for replayed in batch.iter_mut() {
            if let (RecordOwner::Database(db), Some(hashed)) = (replayed.owner, replayed.hashed) {
                replayed.hint = Some(self.databases[db].key_index.locate(hashed));
            }
        }
        for replayed in &*batch {
            if let (RecordOwner::Database(db), Some(at)) = (replayed.owner, replayed.hint) {
                self.databases[db].key_index.prefetch_insert(at);
            }
        }
        for replayed in &*batch {
            if let (RecordOwner::Database(db), Some(at)) = (replayed.owner, replayed.hint)
                && let Some(entry) = self.databases[db].key_index.likely_match(at)
            {
                self.log.prefetch(offset_of(entry));
                self.log.prefetch_dead_bitmap(offset_of(entry));
            }
        }
        for replayed in &*batch {
            self.note_change(replayed, replay);
            self.apply_record(replayed, replay);
            if let Some(damaged) = self.log.take_damaged_read() {
                self.supersede_damaged(damaged, replayed, replay)?;
            }
        }
        Ok(())
    }

    fn apply_record(&mut self, replayed: &ReplayedRecord, replay: &mut LogReplay) {
        replay.format_version = replay.format_version.max(replayed.format_version);
        let clock = (self.evictor.metric(), self.access_clock());
        match replayed.owner {
            RecordOwner::Database(db) => {
                let database = &mut self.databases[db];
                replay.has_heads |= replayed.is_head;
                let target = ReplayTarget {
                    key_index: &mut database.key_index,
                    log: &mut self.log,
                    seed: self.config.seed,
                    clock,
                };
                let (before, after) = target.insert(replayed, replay);
                database.expiring_keys = database.expiring_keys + usize::from(after.has_expiry())
                    - usize::from(before.is_some_and(IndexEntry::has_expiry));
            }
            RecordOwner::Collection(id) => {
                let (log, seed) = (&mut self.log, self.config.seed);
                self.collections.change_or_add(id, seed, |elements| {
                    if replayed.value_type.is_some() {
                        elements.infer_order(log.read(replayed.offset));
                    }
                    elements.replay(log, replayed.offset, |elements, log, hashed| {
                        let (key_index, seed) = elements.table();
                        ReplayTarget { key_index, log, seed, clock }
                            .insert(&ReplayedRecord { hashed: Some(hashed), ..*replayed }, replay)
                    });
                });
            }
            RecordOwner::LargeString(pos) => self.apply_chunk(pos, replayed, replay),
            RecordOwner::Patches(id) => self.apply_patch(id, replayed, replay),
            RecordOwner::Flush(stored_db) => {
                let before = replay.last_flushes.get(&stored_db).copied();
                if keep_newer_record(&mut self.log, replayed, before) {
                    replay.last_flushes.insert(stored_db, (replayed.offset, replayed.version));
                }
            }
            RecordOwner::Swap => {
                if keep_newer_record(&mut self.log, replayed, replay.last_swap) {
                    replay.last_swap = Some((replayed.offset, replayed.version));
                }
            }
            RecordOwner::SharedTombstone => {
                self.log.mark_recovered_live(replayed.offset, replayed.version);
                replay.shared_tombstones.push((replayed.offset, replayed.version));
            }
        }
    }

    fn apply_chunk(&mut self, pos: ChunkId, replayed: &ReplayedRecord, replay: &mut LogReplay) {
        let old = self.large_strings.levels(pos.id, pos.index);
        if let Some(new) = self.apply_level(old, pos.level, replayed, replay) {
            self.large_strings.replay_record(pos, new, self.log.read(replayed.offset).value());
        }
    }

    fn apply_patch(&mut self, id: CollectionId, replayed: &ReplayedRecord, replay: &mut LogReplay) {
        let level = patch::level_of(self.log.read(replayed.offset));
        let old = self.patches.all_levels(&self.log, id);
        if let Some(new) = self.apply_level(old, level, replayed, replay) {
            self.patches.update(&self.log, id, &old, &new);
        }
    }

    /// Adds a base or a patch to the records found so far; `None` if it is dead. A record
    /// supersedes the older ones of its level and above.
    fn apply_level(
        &mut self,
        mut levels: LevelOffsets,
        level: usize,
        replayed: &ReplayedRecord,
        replay: &mut LogReplay,
    ) -> Option<LevelOffsets> {
        let mut is_newer = |log: &Log, old| log.is_newer(&mut replay.scan, replayed.version, old);
        if !(0..=level).filter_map(|lower| levels.get(lower)).all(|old| is_newer(&self.log, old)) {
            self.log.mark_recovered_dead(replayed.offset);
            return None;
        }
        for above in level..LEVELS {
            if let Some(old) = levels.get(above).filter(|old| is_newer(&self.log, *old)) {
                self.log.mark_recovered_superseded(old);
                levels.0[above] = 0;
            }
        }
        self.log.mark_recovered_live(replayed.offset, replayed.version);
        levels.0[level] = replayed.offset.raw();
        Some(levels)
    }

    fn end_replay(&mut self, mut replay: LogReplay) -> Result<(), ReplayError> {
        if !replay.accept_damage && !replay.scan.report().damage.is_empty() {
            return Err(ReplayError::Damaged(Box::new(replay.scan.report().clone())));
        }
        self.apply_flushes(&mut replay);
        self.apply_shared_tombstones(&std::mem::take(&mut replay.shared_tombstones), &mut replay);
        self.remove_tombstones(&replay.tombstones);
        self.drop_deleted_damaged_values(&replay)?;
        // Only the values that have changed since the checkpoint are read, and so verified.
        let changes = replay.changes.take();
        // List items and stream entries that were later packed into a shared record have no
        // tombstones.
        self.collections.drop_packed_loose_records(&mut self.log, |log, id, offset| {
            !log.is_checkpointed(&replay.scan, offset)
                || changes.as_ref().is_none_or(|changes| changes.may_be_loose(id, offset))
        });
        self.apply_swap(&replay)?;
        self.check_damaged_reads(&replay)?;
        // Without such values there is no need to scan all keys.
        let has_large =
            replay.has_heads || self.collections.len() > 0 || !self.large_strings.is_empty();
        let has_dependent_records = has_large || self.patches.len() > 0;
        let report = replay.scan.report();
        // Records that a checkpoint listed as dead may have left dependent records behind.
        let is_newer = report.records > 0
            || !replay.scan.stale_extents().is_empty()
            || !self.lazy_free.is_empty();
        if has_dependent_records && is_newer || !report.damage.is_empty() {
            self.drop_orphans(&mut replay, changes.as_ref())?;
        }
        self.collections.build_ordered_indexes(&self.log, |id| {
            changes.as_ref().is_none_or(|changes| changes.needs_loose_count(id))
        });
        self.check_damaged_reads(&replay)?;
        let damage = &replay.scan.report().damage;
        let quarantine = if damage.is_empty() {
            Ok(None)
        } else {
            self.collections.find_duplicate_members(&self.log);
            self.log.clear_unreadable_damage(damage).map_err(ReplayError::BadBlock)?;
            self.log.write_quarantine(damage, self.now.0 / 1000)
        };
        let quarantine = quarantine.map_err(ReplayError::Quarantine)?;
        // Any crash can leave such bytes, so a start does not depend on their copy.
        let copied = self.log.set_dropped_aside(&replay.scan.report().dropped, self.now.0 / 1000);
        let dropped_copy = copied.map_err(|error| error.to_string()).transpose();
        self.log.upgrade_format().map_err(ReplayError::Upgrade)?;
        let (report, id_max) = self.log.end_scan(replay.scan);
        // The crash may have happened before a superblock copy recorded the version.
        self.log.require_format_version(replay.format_version);
        self.collection_id_max = self.collection_id_max.max(id_max);
        self.recovery_report = RecoveryReport { dropped_copy, quarantine, ..report };
        self.read_tail_for_indexes(true);
        self.start_relation_scan();
        Ok(())
    }

    /// Removes keys that are older than the last flush of their database.
    fn apply_flushes(&mut self, replay: &mut LogReplay) {
        for (stored_db, (marker, version)) in std::mem::take(&mut replay.last_flushes) {
            let Some(db) = self.database_index(stored_db) else { continue };
            let (log, seed) = (&mut self.log, self.config.seed);
            let database = &mut self.databases[db];
            database.flush_record = Some(marker);
            if version == 0 || replay.scan.is_before_checkpoint(version) {
                // The checkpoint's index has none of the flushed keys, and compaction moves none.
                continue;
            }
            let (key_index, scan) = (&database.key_index, &mut replay.scan);
            let is_dead = |entry: &IndexEntry| {
                log.is_intact(offset_of(*entry)) && log.is_newer(scan, version, offset_of(*entry))
            };
            let entries = in_read_order(log, (key_index.len(), KEY_BYTES), || key_index.iter());
            let dead: Vec<IndexEntry> = entries.map(|(_, entry)| entry).filter(is_dead).collect();
            for (at, &entry) in dead.iter().enumerate() {
                log.read_ahead_at((&dead, at), |entry| offset_of(*entry), KEY_BYTES);
                let hashed = HashedKey::of_key(seed, log.read(offset_of(entry)).key());
                remove_if(&mut database.key_index, hashed, |other| {
                    other.offset() == entry.offset()
                });
                database.expiring_keys -= usize::from(entry.has_expiry());
                if !is_tombstone(log, entry) {
                    replay.supersede(log, offset_of(entry));
                }
            }
            if self.log.has_damage() {
                self.flush_damaged(db);
            }
        }
    }

    /// Removes the index entries that point at tombstones.
    fn remove_tombstones(&mut self, tombstones: &[TombstoneEntry]) {
        for TombstoneEntry { owner, hashed, offset } in tombstones {
            let is_match = |entry: IndexEntry| entry.offset() == offset.raw();
            match *owner {
                RecordOwner::Database(db) => {
                    remove_if(&mut self.databases[db].key_index, *hashed, is_match);
                }
                RecordOwner::Collection(id) => {
                    self.collections
                        .change(id, |elements| remove_if(elements.table().0, *hashed, is_match));
                }
                _ => unreachable!("chunks, patches and marks have no tombstones"),
            }
        }
    }

    /// Gives each database the stored number that the last swap assigned to it.
    fn apply_swap(&mut self, replay: &LogReplay) -> Result<(), ReplayError> {
        let Some((marker, _)) = replay.last_swap else {
            return Ok(());
        };
        self.swap_record = Some(marker);
        self.replica_mark = self.log.read(marker).key().to_vec();
        let stored_dbs: Vec<u16> = self
            .log
            .read(marker)
            .value()
            .as_chunks::<2>()
            .0
            .iter()
            .map(|bytes| u16::from_le_bytes(*bytes))
            .collect();
        self.databases.ensure_allocated(stored_dbs.len().min(self.config.databases.into()));
        for (db, stored_db) in stored_dbs.into_iter().enumerate() {
            match self.databases.index_of_stored_db(stored_db) {
                Some(at) if at == db => {}
                Some(at) if db < self.databases.len() => self.databases.swap_databases(db, at),
                _ if usize::from(stored_db) == db => {}
                _ => {
                    return Err(ReplayError::Database {
                        number: db as u16,
                        databases: self.config.databases,
                    });
                }
            }
        }
        Ok(())
    }
}

/// The index that a replayed record is inserted into, and its log.
struct ReplayTarget<'a> {
    key_index: &'a mut Dash,
    log: &'a mut Log,
    seed: u64,
    clock: (AccessMetric, UnixMs),
}

impl ReplayTarget<'_> {
    /// Points the key's entry at a record if it is the newest so far. Tombstones stay live until
    /// the compactor drops them. Returns the entry before and after.
    fn insert(
        self,
        replayed: &ReplayedRecord,
        replay: &mut LogReplay,
    ) -> (Option<IndexEntry>, IndexEntry) {
        let Self { key_index, log, seed, clock } = self;
        let hashed = replayed.hashed.expect("an indexed record has a hash");
        let key = log.read(replayed.offset).key();
        // A record is identified by its key, and not by the other members of a set that it holds.
        let is_element = matches!(replayed.owner, RecordOwner::Collection(_));
        let start = |entry: IndexEntry| if is_element { entry.access_stamp() } else { 0 };
        let is_same = |entry| start(entry) == 0 && log.read(offset_of(entry)).key() == key;
        let pos = match replayed.hint {
            Some(at) => key_index.find_at(at, is_same),
            None => key_index.find(hashed, is_same),
        };
        let old = pos.map(|pos| key_index.entry(pos));
        let is_newer =
            old.is_none_or(|old| log.is_newer(&mut replay.scan, replayed.version, offset_of(old)));
        if is_newer || replayed.value_type.is_none() {
            log.mark_recovered_live(replayed.offset, replayed.version);
        } else {
            log.mark_recovered_dead(replayed.offset);
        }
        if let Some(old) = old.filter(|_| !is_newer) {
            return (Some(old), old);
        }
        if let Some(old) = old.filter(|old| !is_tombstone(log, *old)) {
            replay.supersede(log, offset_of(old));
        }
        if replayed.value_type.is_none() {
            replay.tombstones.push(TombstoneEntry {
                owner: replayed.owner,
                hashed,
                offset: replayed.offset,
            });
        }
        // A tombstone's expiry is not that of a key.
        let expiry = replayed.expiry.filter(|_| replayed.value_type.is_some());
        let entry =
            IndexEntry::new(replayed.offset.raw(), replayed.value_type.map_or(0, ValueType::tag))
                .with_access_stamp(replay.access_stamp(replayed, old, clock))
                .with_expiry(expiry.is_some());
        let pos = match pos {
            Some(pos) => {
                key_index.set(pos, entry);
                pos
            }
            None => key_index.insert(hashed, entry, |entry| {
                KeyHash::of(seed, field_at(log.read(offset_of(entry)), start(entry)))
            }),
        };
        if let Some(at) = expiry {
            key_index.record_expiry(pos, at);
        }
        (old, entry)
    }
}

/// Whether an entry of the index under replay is a tombstone. All tag values are used by value
/// types, so the record must be read.
pub(crate) fn is_tombstone(log: &Log, entry: IndexEntry) -> bool {
    log.read(offset_of(entry)).kind() == RecordKind::Tombstone
}

/// Keeps the newer of two flush or swap records. Returns whether that is the one just found.
fn keep_newer_record(
    log: &mut Log,
    replayed: &ReplayedRecord,
    before: Option<(PoolOffset, u64)>,
) -> bool {
    if before.is_some_and(|(_, version)| replayed.version <= version) {
        log.mark_recovered_dead(replayed.offset);
        return false;
    }
    if let Some((old, _)) = before {
        log.mark_recovered_superseded(old);
    }
    log.mark_recovered_live(replayed.offset, replayed.version);
    true
}

fn remove_if(key_index: &mut Dash, hashed: HashedKey, is_match: impl FnMut(IndexEntry) -> bool) {
    if let Some(pos) = key_index.find(hashed, is_match) {
        key_index.remove(pos, hashed);
    }
}

/// What a recovery uses of a checkpoint. To remove all damage, it has to read every record.
fn read_checkpoint(
    checkpoint: Option<&MappedCheckpoint>,
    config: &ShardConfig,
    accept_damage: bool,
) -> (Option<LogState>, Option<CheckpointIndex>) {
    match checkpoint.and_then(|it| CheckpointIndex::read(it, config.seed, config.databases)) {
        Some((state, _)) if accept_damage => (Some(state.for_full_replay()), None),
        read => read.unzip(),
    }
}

/// The log configuration for a shard.
pub(crate) fn log_config(config: &ShardConfig) -> LogConfig {
    LogConfig {
        pool_id: config.pool_id,
        extent_bytes: config.extent_size,
        capacity_bytes: config.capacity_max,
        is_recoverable: !config.is_memory_only,
        huge_pages: config.huge_pages,
        growth_bytes_min: config.growth_bytes_min,
        map_mode: config.map_mode,
    }
}
