//! Point-in-time snapshots: a shard's keys at one instant, the *cut*, are read on another thread
//! while the shard continues to serve.
//!
//! A *checkpoint* is a saved copy of the index, and a *segment* is a group of its buckets. A
//! snapshot *pins* log space: it is not reused while the snapshot reads it.
//!
//! ```text
//!  shard    start_snapshot ─▶ SnapshotCut, with a view of the log ──▶ ┐
//!           slices of background work ─▶ the index, in blocks ──────▶ ├─▶ FrozenShard: read-only
//!                                                                     ┘        └─▶ write ─▶ RDB
//! ```
//!
//! Nothing is copied at the cut. The log leaves its records unchanged as long as its read-only view
//! exists ([`LogView`]). The index is written out as for a checkpoint: segment by
//! segment, and each segment before it changes. A shard built on both has the keys of the cut, so
//! the normal command code reads its values and no second reader of the formats is needed.
//!
//! Each record is verified before it is read. A damaged key fails the snapshot, unless
//! [`FrozenShard::omit_damaged_keys`] was called.
//!
//! The last reader releases the records that it has passed (`order`). If part of the log is only on
//! disk, it reads ahead instead ([`super::file_order`]), and pins disk space until it ends.
//!
//! This works with and without persistence. Without it, pinned values are not modified in place.

mod order;

use std::{
    io::{self, Write},
    sync::{Arc, OnceLock},
};

use eagle_pmem::{CheckpointBlocks, LogPosition, LogView, MappedCheckpoint, RecallSignal};

use crate::{
    DamagedKey,
    call::{DbId, UnixMs},
    dash::Dash,
    keyspace::{FoundKey, offset_of},
    offload::ShardView,
    persistence::file_order::{
        FileOrderCursor, KEY_BYTES, LocatedEntry, VALUE_BYTES, in_read_order,
    },
    rdb::{
        self,
        format::{AUX_DAMAGED, AUX_MISSING, AUX_PRODUCERS, RdbSink as _, RdbWriter, ShardCut},
    },
    search::IndexCatalog,
    shard::{Shard, ShardConfig},
    slot::SlotBits,
    spec::DataType,
    types::TYPES,
    value::{
        DOCUMENT, EXPIRING_HASH, HASH, STREAM, ValueType, large_collection_id, order::ElementOrder,
    },
};

/// Prefetch distance, in records.
const PREFETCH_DISTANCE: usize = 16;
/// How often the reader of a large database reports its progress. The shard then examines all
/// extents that wait for it.
const RELEASES_PER_DATABASE: usize = 256;
/// With tiering, the pages of the index are unmapped after this many entries: about 1 MiB.
const MAPPED_ENTRIES_MAX: usize = 1 << 16;

/// The data that the snapshot reader gets at the cut. The index follows later.
pub struct SnapshotCut {
    /// The snapshot's number.
    pub number: u64,
    config: ShardConfig,
    log: LogView,
    format_version: Option<u32>,
    missing_keys: Vec<DamagedKey>,
    /// The ID of the shard's log, and its position at the cut.
    pub log_position: ShardCut,
    /// The time of the cut, on the clock of the shard's commands.
    pub taken_at: UnixMs,
    /// Databases with their number of keys, and how many of these expire.
    pub db_sizes: Vec<(DbId, u64, u64)>,
    /// Memory usage of the data at the cut.
    pub memory_bytes: u64,
    /// The search index definitions. Later changes reach replicas through the replication stream.
    pub catalog: Arc<IndexCatalog>,
}

impl std::fmt::Debug for SnapshotCut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotCut")
            .field("cut", &self.log_position)
            .field("sizes", &self.db_sizes)
            .finish_non_exhaustive()
    }
}

impl Shard {
    /// Starts the snapshot with this number from the current state. [`Shard::take_snapshot_cut`]
    /// returns its cut.
    ///
    /// # Panics
    /// If called within a command's atomic group.
    pub fn start_snapshot(&mut self, number: u64) {
        self.abort_snapshot();
        if self.checkpoint_job.as_ref().is_some_and(|job| !job.is_complete) {
            // A segment can be copied for only one checkpoint or snapshot at a time. The checkpoint
            // is restarted later.
            self.abort_checkpoint();
        }
        let db_sizes = (0..)
            .map(DbId)
            .zip(self.databases.iter())
            .filter(|(_, database)| !database.key_index.is_empty());
        let db_sizes = db_sizes
            .map(|(db, database)| {
                (db, database.key_index.len() as u64, database.expiring_keys as u64)
            })
            .collect();
        let memory_bytes = self.memory_bytes();
        let log_position =
            ShardCut { pool_id: self.config.pool_id, position: self.log.position().raw() };
        let log = self.log.read_only_view();
        let mut blocks = CheckpointBlocks::with_header(self.config.pool_id);
        blocks.add_block(super::checkpoint::BLOCK_CUT, &[&self.cut_block()]);
        let config = self.config.clone();
        let taken_at = self.now;
        // A flush in this event-loop turn has not reached the search index definitions yet.
        self.index_dirty_keys();
        let catalog = Arc::clone(self.catalog());
        let log_position = SnapshotCut {
            number,
            config,
            log,
            format_version: self.log.required_format_version(),
            missing_keys: self.missing_keys().collect(),
            log_position,
            taken_at,
            db_sizes,
            memory_bytes,
            catalog,
        };
        self.snapshot_cut = Some(Box::new(log_position));
        self.snapshot_number = number;
        self.snapshot_job = Some(Box::new(self.start_images(blocks)));
        self.changes.record_snapshot_point();
    }

    pub(super) fn cut_block(&self) -> Vec<u8> {
        [self.config.pool_id, self.log.position().raw()].map(u64::to_le_bytes).concat()
    }

    /// Takes the cut of the last snapshot.
    pub fn take_snapshot_cut(&mut self) -> Option<Box<SnapshotCut>> {
        self.snapshot_cut.take()
    }

    /// The number of the snapshot whose index is still being written.
    #[must_use]
    pub fn snapshot_in_progress(&self) -> Option<u64> {
        self.snapshot_job.is_some().then_some(self.snapshot_number)
    }

    /// The position of its cut, once all of its index can be taken.
    #[must_use]
    pub fn complete_snapshot_position(&self) -> Option<LogPosition> {
        self.snapshot_job.as_ref().filter(|job| job.is_complete).map(|job| job.cut_position)
    }

    /// Takes the next bytes of the index, if there are at least `min_bytes` or it is complete. Also
    /// returns whether they are the last.
    pub fn take_snapshot_bytes(&mut self, min_bytes: usize) -> Option<(Vec<u8>, bool)> {
        let snapshot = self.snapshot_job.as_mut()?;
        let is_complete = snapshot.is_complete;
        if !is_complete && snapshot.blocks.len() < min_bytes {
            return None;
        }
        let bytes = snapshot.blocks.take();
        if is_complete {
            self.snapshot_job = None;
        }
        Some((bytes, is_complete))
    }

    /// Aborts the snapshot in progress.
    pub fn abort_snapshot(&mut self) {
        self.snapshot_cut = None;
        if self.snapshot_job.take().is_some_and(|snapshot| !snapshot.is_complete) {
            self.abort_images();
        }
    }

    /// Bytes of the log that a snapshot or another reader pins.
    #[must_use]
    pub fn snapshot_pinned_bytes(&self) -> u64 {
        self.log.bytes_pinned()
    }
}

impl SnapshotCut {
    /// Whether the reader must keep little in memory, because the data may be larger than that.
    #[must_use]
    pub fn is_tiered(&self) -> bool {
        self.log.unmaps_read_pages()
    }

    /// A handle that signals when the shard needs the space that the snapshot pins. The snapshot
    /// must then be dropped soon.
    #[must_use]
    pub fn abort_signal(&self) -> RecallSignal {
        self.log.recall_signal()
    }
}

/// A read-only shard with the state at the cut.
pub struct FrozenShard {
    shard: ShardView,
    /// The file from which its index is served.
    index: MappedCheckpoint,
    /// That of its pool, if it has one.
    format_version: Option<u32>,
    /// In the last pass, by extent index: the first step that no longer reads it.
    passed_at: Option<Vec<u64>>,
    missing_keys: Vec<DamagedKey>,
    /// Receives the first damaged key, if they are left out.
    first_omitted: Option<Arc<OnceLock<DamagedKey>>>,
}

impl std::fmt::Debug for FrozenShard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FrozenShard").finish_non_exhaustive()
    }
}

impl FrozenShard {
    /// Opens the shard from a cut and its index. `None` if the index does not match the cut.
    #[must_use]
    pub fn open(cut: SnapshotCut, index: &MappedCheckpoint) -> Option<Self> {
        let mut shard = ShardView::open(cut.config, cut.log, index)?;
        shard.set_filter(cut.taken_at, None);
        Some(Self {
            shard,
            index: index.clone(),
            format_version: cut.format_version,
            passed_at: None,
            missing_keys: cut.missing_keys,
            first_omitted: None,
        })
    }

    /// Also writes keys and fields that appear expired. A full sync needs them, because the
    /// replication stream then says which ones expired. The stream may extend their expiry instead
    /// if they come from a server that is ahead of this one, as on a replica or in a slot
    /// migration.
    pub fn include_expired(&mut self) {
        self.shard.set_filter(UnixMs(0), self.shard.foreign_slots.clone());
    }

    /// Makes [`Self::write`] name damaged keys in auxiliary fields, and store the first one here.
    pub fn omit_damaged_keys(&mut self, first: Arc<OnceLock<DamagedKey>>) {
        self.first_omitted = Some(first);
    }

    /// Whether any hash field has an expiry. Examines every hash that may have one.
    #[must_use]
    pub fn has_field_expiries(&self) -> bool {
        let shard = &self.shard;
        self.keys_with_tag_of(EXPIRING_HASH.value_type).any(|found| {
            Shard::is_expiring_hash(found)
                && !(found.entry.has_expiry() && shard.has_expired(found, shard.now))
                && shard.find_part(shard.record(found), |at| !shard.log.is_intact(at)).is_none()
                && shard.entries(&HASH, found).is_ok_and(|hash| hash.has_expiries())
        })
    }

    /// Whether its pool's format allows a type that raises the version of an RDB file.
    #[must_use]
    pub fn may_have_native_types(&self) -> bool {
        let mut native = TYPES.iter().filter(|data_type| data_type.native().is_some());
        self.format_version.is_none_or(|version| native.any(|it| it.format_version <= version))
    }

    /// The registered types of the keys that have not expired. It reads a record of each such key,
    /// which with tiering is a pass over the disk.
    #[must_use]
    pub fn registered_types(&self) -> Vec<&'static DataType> {
        let mut types = Vec::new();
        // All of them have the same tag.
        for found in self.keys_with_tag_of(DOCUMENT.value_type) {
            let new = DataType::of_value(found.value_type()).filter(|it| !types.contains(it));
            types.extend(new.filter(|_| !self.shard.has_expired(found, self.shard.now)));
        }
        types
    }

    /// The keys whose index entries have the tag of this type, except those whose record is
    /// damaged. Writing them will fail.
    fn keys_with_tag_of(&self, value_type: ValueType) -> impl Iterator<Item = FoundKey> {
        let (log, tag) = (&self.shard.log, value_type.tag());
        let entries = self.shard.databases.iter().flat_map(move |database| {
            let key_index = &database.key_index;
            let tagged =
                move || entries_of(key_index, &self.index).filter(move |(_, at)| at.tag() == tag);
            in_read_order(log, (key_index.len(), KEY_BYTES), tagged)
        });
        let intact = entries.filter(|(_, entry)| log.is_intact(offset_of(*entry)));
        intact.map(|(pos, entry)| FoundKey::new(log, pos, entry))
    }

    /// Excludes the keys of these slots from the output.
    pub fn exclude_slots(&mut self, slots: Option<Arc<SlotBits>>) {
        self.shard.set_filter(self.shard.now, slots);
    }

    /// As [`Self::write`], while the shard reuses the records that were passed.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub fn write_and_release<W: Write>(
        mut self,
        file: &mut RdbWriter<W>,
        on_key: impl FnMut(),
    ) -> io::Result<()> {
        if !self.shard.log.reads_from_disk() {
            self.passed_at = order::plan_reads(&self.shard);
        }
        self.write(file, on_key)
    }

    /// Writes all keys that had not expired at the cut. Calls `on_key` for each key visited.
    ///
    /// # Errors
    /// Writing the file failed, or a key is damaged.
    pub fn write<W: Write>(
        &mut self,
        file: &mut RdbWriter<W>,
        mut on_key: impl FnMut(),
    ) -> io::Result<()> {
        self.missing_keys.iter().try_for_each(|key| self.write_damaged(key.clone(), file))?;
        for db in (0..self.shard.databases.len() as u16).map(DbId) {
            // Take the index out, since the ordered indexes of collections are built and dropped
            // meanwhile.
            let key_index = self.shard.replace_key_index(db, Dash::new());
            let written = self.write_database(db, &key_index, file, &mut on_key);
            self.shard.replace_key_index(db, key_index);
            written?;
        }
        Ok(())
    }

    /// How slots are assigned to the node's shards.
    #[must_use]
    pub fn slot_map(&self) -> eagle_pmem::SlotMap {
        self.shard.config.slot_map
    }

    /// Writes a key, if the shard has it. It may have expired. Returns its registered type.
    ///
    /// # Errors
    /// Writing the file failed, or a key is damaged.
    pub fn write_named<W: Write>(
        &mut self,
        (db, key): (DbId, &[u8]),
        file: &mut RdbWriter<W>,
    ) -> io::Result<Option<&'static DataType>> {
        let may_be_same =
            |it: &&DamagedKey| it.db == db && it.name.as_ref().is_none_or(|name| name == key);
        if let Some(missing) = self.missing_keys.iter().find(may_be_same) {
            return Err(io::Error::other(missing.clone()));
        }
        let (key, key_index) =
            (self.shard.key(key), &self.shard.databases[usize::from(db.0)].key_index);
        let mut verified = Ok(());
        key_index.find(key.hashed, |entry| {
            verified = self.shard.verify_key((db, key_index), entry);
            verified.is_err()
        });
        verified.map_err(io::Error::other)?;
        let found = self.shard.find_even_if_expired(db, key);
        let Some(found) = found else { return Ok(None) };
        self.write_key(db, found, file).map(|()| DataType::of_value(found.value_type()))
    }

    fn write_database<W: Write>(
        &mut self,
        db: DbId,
        key_index: &Dash,
        file: &mut RdbWriter<W>,
        on_key: &mut impl FnMut(),
    ) -> io::Result<()> {
        let (mut sorted, index) = (Vec::new(), self.index.clone());
        if self.shard.log.reads_from_disk() {
            let entries = || entries_of(key_index, &index);
            let mut cursor = FileOrderCursor::new(key_index.len(), VALUE_BYTES, entries);
            while cursor.next_keys(&self.shard, &mut sorted) {
                self.write_keys((db, key_index), &sorted, file, on_key)?;
                index.unmap_pages();
            }
            return Ok(());
        }
        for extents in order::batch_ranges(&self.shard.log, key_index) {
            let is_within = |(_, entry): &LocatedEntry| {
                extents.contains(&self.shard.log.extent_index(offset_of(*entry)))
            };
            sorted.clear();
            key_index.iter().filter(is_within).for_each(|entry| sorted.push(entry));
            sorted.sort_unstable_by_key(|(_, entry)| entry.offset());
            for keys in sorted.chunks(key_index.len().div_ceil(RELEASES_PER_DATABASE)) {
                if let Some(passed_at) = &self.passed_at {
                    let step = order::step_of(&self.shard.log, db, keys[0].1);
                    let is_needed = |index| passed_at.get(index as usize) > Some(&step);
                    // SAFETY: the plan has all reads of this pass, which is the last.
                    unsafe { self.shard.retain_pins(is_needed) };
                }
                self.write_keys((db, key_index), keys, file, on_key)?;
            }
        }
        Ok(())
    }

    fn write_keys<W: Write>(
        &mut self,
        (db, key_index): (DbId, &Dash),
        keys: &[LocatedEntry],
        file: &mut RdbWriter<W>,
        on_key: &mut impl FnMut(),
    ) -> io::Result<()> {
        for (nth, &(pos, entry)) in keys.iter().enumerate() {
            let shard = &self.shard;
            if let Some((_, ahead)) = keys.get(nth + PREFETCH_DISTANCE) {
                shard.log.prefetch(offset_of(*ahead));
            }
            on_key();
            if let Err(key) = shard.verify_key((db, key_index), entry) {
                self.write_damaged(key, file)?;
                continue;
            }
            let found = FoundKey::new(&shard.log, pos, entry);
            let has_expired = entry.has_expiry() && shard.has_expired(found, shard.now);
            if !has_expired && !shard.is_foreign_key(shard.record(found).key()) {
                self.write_key(db, found, file)?;
            }
        }
        Ok(())
    }

    fn write_damaged<W: Write>(&self, key: DamagedKey, file: &mut RdbWriter<W>) -> io::Result<()> {
        if key.name.as_ref().is_none_or(|name| !self.shard.is_foreign_key(name)) {
            let Some(first) = &self.first_omitted else { return Err(io::Error::other(key)) };
            file.put_key_aux(key.db, AUX_DAMAGED, key.full_description().as_bytes());
            file.put_key_aux(key.db, AUX_MISSING, &key.encode());
            first.get_or_init(|| key);
        }
        Ok(())
    }

    fn write_key<W: Write>(
        &mut self,
        db: DbId,
        found: FoundKey,
        file: &mut RdbWriter<W>,
    ) -> io::Result<()> {
        let shard = &mut self.shard;
        let is_ordered = found.value_type().element_order() == ElementOrder::Position;
        let id =
            if is_ordered { large_collection_id(shard.log.read(found.offset())) } else { None };
        if let Some(id) = id {
            shard.set_ordered(id, true);
        }
        if found.value_type() == STREAM.value_type
            && !file.has_newest_streams()
            && let Some(producers) =
                shard.stream(Some(found)).ok().and_then(|stream| rdb::dump_producers(&stream))
        {
            // The state of its idempotent producers, in an auxiliary field before the key.
            file.put_key_aux(db, AUX_PRODUCERS, &producers);
        }
        file.begin_key(db, shard.expiry(found));
        if let Some(info) = shard.saved_access_info(found.entry.access_stamp()) {
            file.put_access_info(info);
        }
        rdb::write_value(shard, found, file.format(), file);
        if let Some(id) = id {
            shard.set_ordered(id, false);
        }
        file.end_key()
    }
}

/// The entries of a table that is served from `index`, whose pages are unmapped on the way.
fn entries_of<'a>(
    table: &'a Dash,
    index: &'a MappedCheckpoint,
) -> impl Iterator<Item = LocatedEntry> {
    table.iter().enumerate().map(|(nth, entry)| {
        if nth.is_multiple_of(MAPPED_ENTRIES_MAX) {
            index.unmap_pages();
        }
        entry
    })
}

#[cfg(test)]
mod tests;
