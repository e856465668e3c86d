//! Shard checkpoints: the index and related state, written out so that recovery replays only the
//! log after the checkpoint (nothing, after a clean shutdown).
//!
//! An *extent* is the log's unit of allocation. A *segment* is a group of buckets of a hash index
//! (`Dash`). A large string has *chunk* records, and a *patch* is a record of recent changes to a
//! chunk or a small collection. A database's *stored number* is the one in its records, which
//! differs from its index after `SWAPDB`.
//!
//! ```text
//!  BLOCK_LOG      the log's state: extents and their live bytes
//!  BLOCK_SHARD    seed, highest id, last swap; per database its stored number, last flush, key count
//!  BLOCK_SEGMENT  table id (a database, the patch table, or a collection), a segment of its index
//!  BLOCK_ORDERED_LEAF    a leaf of the ordered index of a collection (`value::tree::image`)
//!  BLOCK_LOOSE_COUNTS    a list or stream: id, number of unpacked items at each end
//!  BLOCK_ACCESS_CLOCK    the clock and the metric of the index's LRU or LFU stamps
//!  BLOCKS_STRING         a large string: id, offsets of its chunks, hash of each chunk
//!                 the same for each level of patches that any of its chunks has
//!  BLOCK_DEAD_RECORDS    offsets of dead records that are not yet counted as dead
//! ```
//!
//! A checkpoint is taken between two commands, covers the *committed* data (the batches of writes
//! that have ended), and is valid once that data is synced. It is then self-contained, and later
//! records are replayed over it as over an index rebuilt from records. Index entries that point
//! into extents freed since then are removed first; their records come after the checkpoint.
//!
//! Checksums are verified on opening. The tables are not copied but served from the mapped file,
//! each segment until it changes. Background work copies the rest within a few seconds.
//!
//! If an interrupted compaction left two copies of a record, recovery keeps one and frees the
//! other. So a checkpoint is valid only if every recovery since has started from it: one that was
//! skipped must be removed before anything is written.

mod online;

use std::collections::HashMap;

use eagle_pmem::{
    CheckpointWriter, CollectionId, LogState, MappedCheckpoint, PoolError, PoolOffset, StaleExtents,
};

use crate::{
    compact_sort::CompactSort,
    dash::{Dash, ImageLoader, IndexEntry, image::BLOCK_SEGMENT},
    keyspace::{flush::LazyFreeItem, offset_of},
    memory::evict::access_clock::SavedAccessClock,
    persistence::replay::ValueChanges,
    shard::Shard,
    value::{
        order::ElementOrder,
        patch::LEVELS,
        tree::{TreeEntry, TreeImageLoader},
    },
};

pub(crate) use online::{CheckpointCut, CheckpointJob, active_checkpoint_job};

const BLOCK_LOG: u8 = 1;
const BLOCK_SHARD: u8 = 2;
// 3 is `BLOCK_SEGMENT`, which `dash` writes.
/// By level: for a large string's chunks, and for their patches.
pub(crate) const BLOCKS_STRING: [u8; LEVELS] =
    [4, 7, 9, 10, 32, 33, 34, 35, 36, 37, 38, 39, 40, 41, 42, 43, 44, 45, 46, 47];
const BLOCK_DEAD_RECORDS: u8 = 5;
pub(crate) const BLOCK_ORDERED_LEAF: u8 = 6;
pub(crate) const BLOCK_LOOSE_COUNTS: u8 = 8;
/// Release 0.3.0 rejects a checkpoint with an unknown kind of block. It reads this one as the
/// counts of a list that does not exist.
const BLOCK_ACCESS_CLOCK: u8 = BLOCK_LOOSE_COUNTS;
/// Only in the index of a snapshot: the position of the log at its cut.
pub(super) const BLOCK_CUT: u8 = 11;

/// In the list of dead records, marks that some value may have no record with its key: a string is
/// only partly received, or the search for such values is unfinished. The next recovery drops them.
const HAS_ORPHANS: u64 = 0;

/// Table ids below this are database indexes, except the last, which is the patch table. The rest
/// are collection ids.
pub(crate) const FIRST_COLLECTION_TABLE_ID: u64 = 1 << 16;
pub(crate) const PATCH_TABLE_ID: u64 = FIRST_COLLECTION_TABLE_ID - 1;
/// The number of `u64`s in the [`BLOCK_SHARD`] block before the databases.
const SHARD_WORDS: usize = 4;
/// The number of `u64`s per database in that block.
const DATABASE_WORDS: usize = 4;

/// The index as read from a checkpoint.
pub(crate) struct CheckpointIndex {
    collection_id_max: u64,
    swap_record: Option<PoolOffset>,
    /// Indexed by the database number stored in records.
    databases: Vec<CheckpointDatabase>,
    collections: Vec<(CollectionId, Dash)>,
    /// For each ordered collection, its order and its ordered entries.
    ordered_indexes: Vec<(CollectionId, ElementOrder, Vec<TreeEntry>)>,
    /// By collection id. Older releases did not write them.
    loose_counts: HashMap<u64, [u32; 2]>,
    patches: Dash,
    strings: Vec<CheckpointString>,
    dead: Vec<u64>,
    access_clock: Option<SavedAccessClock>,
}

/// The offsets and hashes of a large string's chunks, or of their patches.
struct CheckpointString {
    id: CollectionId,
    level: usize,
    offsets: Vec<u64>,
    hashes: Vec<u64>,
}

impl CheckpointString {
    fn parse(kind: u8, payload: &[u8]) -> Option<Self> {
        let words = bytes_to_u64s(payload)?;
        let (id, words) = words.split_first()?;
        let (offsets, hashes) = words.split_at(words.len() / 2);
        (offsets.len() == hashes.len()).then_some(Self {
            id: parse_id(*id)?,
            level: BLOCKS_STRING.iter().position(|block| *block == kind)?,
            offsets: offsets.to_vec(),
            hashes: hashes.to_vec(),
        })
    }
}

struct CheckpointDatabase {
    stored_db: u16,
    flush_record: Option<PoolOffset>,
    len: usize,
    expiring_keys: usize,
    key_index: Dash,
}

impl Shard {
    /// Whether a checkpoint can be taken now: no operation is half done, and the format version is
    /// recorded in the log's file, so that older programs reject it.
    #[must_use]
    pub fn can_checkpoint(&self) -> bool {
        self.replay.is_none()
            && self.pending_imports.is_empty()
            && !self.compactor.is_compacting()
            && self.log.is_format_version_durable()
    }

    /// Prepares the last commit before shutdown: finishes pending work where possible and *seals*
    /// (closes) the open extents. Returns whether a checkpoint can be taken once that commit is
    /// synced.
    pub fn prepare_shutdown(&mut self) -> bool {
        if self.config.is_memory_only || self.replay.is_some() {
            return false;
        }
        self.finish_compaction();
        self.log.seal_all();
        self.can_checkpoint()
    }

    /// Whether the shard was recovered from the given checkpoint. If not, the checkpoint must be
    /// removed before anything is committed.
    #[must_use]
    pub fn was_restored_from_checkpoint(&self) -> bool {
        self.was_restored_from_checkpoint
    }

    /// Writes a checkpoint of the committed data, which must be synced before the checkpoint is
    /// finished.
    ///
    /// # Errors
    /// The write failed.
    ///
    /// # Panics
    /// If none can be taken now ([`Shard::can_checkpoint`]).
    pub fn write_checkpoint(&self, to: &mut CheckpointWriter) -> Result<(), PoolError> {
        assert!(self.can_checkpoint(), "a checkpoint needs a consistent state");
        to.add_block(BLOCK_LOG, &[&self.log.log_state().to_bytes()])?;
        to.add_block(BLOCK_SHARD, &[&self.shard_block()])?;
        for (table_id, database) in (0_u64..).zip(self.databases.iter()) {
            write_table(table_id, &database.key_index, to)?;
        }
        write_table(PATCH_TABLE_ID, self.patches.table(), to)?;
        for (id, key_index) in self.collections.tables() {
            write_table(FIRST_COLLECTION_TABLE_ID + id.raw(), key_index, to)?;
        }
        for (id, order, tree) in self.collections.ordered_indexes() {
            tree.write_images(id, order, |leaf| to.add_block(BLOCK_ORDERED_LEAF, &[leaf]))?;
        }
        for block in self.collections.loose_counts_blocks() {
            to.add_block(BLOCK_LOOSE_COUNTS, &[&block])?;
        }
        to.add_block(BLOCK_ACCESS_CLOCK, &[&u64s_to_bytes(&self.save_access_clock().to_words())])?;
        self.large_strings.write_blocks(|kind, payload| to.add_block(kind, payload))?;
        let orphan = self.may_have_orphans().then_some(HAS_ORPHANS);
        let dead: Vec<u64> = self.lazy_free.offsets().map(PoolOffset::raw).chain(orphan).collect();
        to.add_block(BLOCK_DEAD_RECORDS, &[&u64s_to_bytes(&dead)])
    }

    fn may_have_orphans(&self) -> bool {
        self.large_strings.has_partly_received() || self.orphan_search.is_some()
    }

    fn shard_block(&self) -> Vec<u8> {
        let offset = |offset: Option<PoolOffset>| offset.map_or(0, PoolOffset::raw);
        let mut words = vec![
            self.config.seed,
            self.collection_id_max,
            offset(self.swap_record),
            self.databases.len() as u64,
        ];
        for database in self.databases.iter() {
            words.extend([u64::from(database.stored_db), offset(database.flush_record)]);
            words.extend([database.key_index.len() as u64, database.expiring_keys as u64]);
        }
        u64s_to_bytes(&words)
    }

    /// Restores a checkpoint, without its stale entries. The databases are ordered by their stored
    /// number until the last swap is applied.
    pub(crate) fn restore_checkpoint(
        &mut self,
        loaded: CheckpointIndex,
        stale: &StaleExtents,
    ) -> ValueChanges {
        let mut changes = ValueChanges::new(loaded.collection_id_max, !loaded.dead.is_empty());
        self.was_restored_from_checkpoint = true;
        self.collection_id_max = loaded.collection_id_max;
        self.restore_access_clock(loaded.access_clock);
        let saves_stamps = !stale.is_empty() && loaded.access_clock.is_some_and(|it| it.is_used);
        let log = &self.log;
        let fresh =
            |offset: Option<PoolOffset>| offset.filter(|offset| !log.is_stale(stale, *offset));
        self.swap_record = fresh(loaded.swap_record);
        self.databases.ensure_allocated(loaded.databases.len());
        for (own, mut database) in self.databases.iter_mut().zip(loaded.databases) {
            if saves_stamps {
                let is_stale = |entry| log.is_stale(stale, offset_of(entry));
                changes.stale_stamps.push(database.key_index.save_stamps(is_stale));
            }
            let mut expires = database.expiring_keys;
            remove_stale(&mut database.key_index, log, stale, |entry| {
                expires = expires.saturating_sub(entry.has_expiry().into());
                changes.on_stale_key(entry);
            });
            (own.flush_record, own.expiring_keys) = (fresh(database.flush_record), expires);
            own.key_index = database.key_index;
        }
        for (id, mut key_index) in loaded.collections {
            remove_stale(&mut key_index, log, stale, drop);
            self.collections.restore(id, self.config.seed, key_index);
        }
        for (id, order, mut entries) in loaded.ordered_indexes {
            let (len, loose_counts) = (entries.len(), loaded.loose_counts.get(&id.raw()).copied());
            entries.retain(|entry| !log.is_stale(stale, entry.offset()));
            if order == ElementOrder::Position {
                changes.on_restored_sequence(id, loose_counts.is_some(), entries.len() < len);
            }
            let loose_counts = loose_counts.unwrap_or_default();
            self.collections.restore_ordered_index(id, order, &entries, loose_counts);
        }
        let mut patches = loaded.patches;
        remove_stale(&mut patches, log, stale, drop);
        self.patches.restore(patches);
        let keep = |raw: &u64| *raw == 0 || !log.is_stale(stale, PoolOffset::from_raw(*raw));
        for CheckpointString { id, level, mut offsets, mut hashes } in loaded.strings {
            for (raw, hash) in offsets.iter_mut().zip(&mut hashes).filter(|(raw, _)| !keep(raw)) {
                (*raw, *hash) = (0, 0);
                changes.on_stale_chunk();
            }
            self.large_strings.restore(id, level, offsets, hashes);
        }
        let dead: Vec<u64> = loaded.dead.into_iter().filter(keep).collect();
        if !dead.is_empty() {
            self.lazy_free.push(LazyFreeItem::RecordOffsets(dead));
        }
        changes
    }
}

impl Shard {
    /// Restores the index of a snapshot, whose log is a read-only view. Does not build the ordered
    /// indexes of collections.
    pub(crate) fn restore_snapshot_index(&mut self, image: &MappedCheckpoint) -> Option<()> {
        // The index of another cut would lead to records that are not pinned.
        image.blocks().next().filter(|first| *first == (BLOCK_CUT, &self.cut_block()[..]))?;
        let (_, loaded) =
            CheckpointIndex::read_tables(image, self.config.seed, self.config.databases)?;
        self.databases.ensure_allocated(loaded.databases.len());
        for (own, database) in self.databases.iter_mut().zip(loaded.databases) {
            (own.stored_db, own.expiring_keys, own.key_index) =
                (database.stored_db, database.expiring_keys, database.key_index);
        }
        for (id, key_index) in loaded.collections {
            self.collections.restore(id, self.config.seed, key_index);
        }
        self.patches.restore(loaded.patches);
        self.restore_access_clock(loaded.access_clock);
        for CheckpointString { id, level, offsets, hashes } in loaded.strings {
            self.large_strings.restore(id, level, offsets, hashes);
        }
        Some(())
    }
}

impl CheckpointIndex {
    /// Reads a checkpoint and its log state, for a shard with this hash seed and at most this many
    /// databases. `None` if it is invalid or does not match.
    pub(crate) fn read(
        checkpoint: &MappedCheckpoint,
        seed: u64,
        databases: u16,
    ) -> Option<(LogState, Self)> {
        let (log, mut loaded) = Self::read_tables(checkpoint, seed, databases)?;
        loaded.databases.compact_sort_by_key(|database| database.stored_db);
        let is_complete = (0..)
            .zip(&loaded.databases)
            .all(|(stored_db, database)| database.stored_db == stored_db);
        is_complete.then_some((log?, loaded))
    }

    /// Like `read`, but the log state is optional, and the databases are in the order that clients
    /// see.
    fn read_tables(
        checkpoint: &MappedCheckpoint,
        seed: u64,
        databases: u16,
    ) -> Option<(Option<LogState>, Self)> {
        let (mut log, mut loaded) = (None, None);
        let mut images: HashMap<u64, ImageLoader> = HashMap::new();
        let mut ordered_indexes: HashMap<u64, TreeImageLoader<'_>> = HashMap::new();
        for (kind, payload) in checkpoint.blocks() {
            match (kind, &mut loaded) {
                (BLOCK_LOG, None) => log = Some(LogState::parse(payload)?),
                (BLOCK_CUT, None) => {}
                (BLOCK_SHARD, None) => {
                    loaded =
                        Some(Self::from_shard_block(&bytes_to_u64s(payload)?, seed, databases)?);
                }
                (BLOCK_SEGMENT, Some(_)) => {
                    let (table_id, image) = payload.split_first_chunk::<8>()?;
                    if !images
                        .entry(u64::from_le_bytes(*table_id))
                        .or_default()
                        .add(image, checkpoint)
                    {
                        return None;
                    }
                }
                (_, Some(loaded)) if BLOCKS_STRING.contains(&kind) => {
                    loaded.strings.push(CheckpointString::parse(kind, payload)?);
                }
                // The snapshot reader builds the ordered indexes that it needs.
                (BLOCK_ORDERED_LEAF, Some(_)) if log.is_none() => {}
                (BLOCK_ORDERED_LEAF, Some(_)) => {
                    TreeImageLoader::add(&mut ordered_indexes, payload)?;
                }
                (BLOCK_LOOSE_COUNTS, Some(loaded)) => loaded.add_counts_or_clock(payload)?,
                (BLOCK_DEAD_RECORDS, Some(loaded)) => loaded.dead = bytes_to_u64s(payload)?,
                _ => return None,
            }
        }
        let mut loaded = loaded?;
        for (table_id, images) in images {
            let key_index = images.into_dash()?;
            match table_id.checked_sub(FIRST_COLLECTION_TABLE_ID) {
                None if table_id == PATCH_TABLE_ID => loaded.patches = key_index,
                None => {
                    loaded.databases.get_mut(usize::try_from(table_id).ok()?)?.key_index =
                        key_index;
                }
                Some(id) => loaded.collections.push((parse_id(id)?, key_index)),
            }
        }
        for (id, images) in ordered_indexes {
            let order = images.order;
            loaded.ordered_indexes.push((parse_id(id)?, order, images.into_entries()?));
        }
        if let Some(clock) = loaded.access_clock {
            loaded.databases.iter_mut().for_each(|it| clock.convert_stamps(&mut it.key_index));
        }
        // Their order affects background work, and a random test must repeat with its seed.
        loaded.collections.sort_unstable_by_key(|(id, _)| id.raw());
        loaded.ordered_indexes.sort_unstable_by_key(|(id, ..)| id.raw());
        let is_complete =
            loaded.databases.iter().all(|database| database.key_index.len() == database.len);
        is_complete.then_some((log, loaded))
    }

    fn add_counts_or_clock(&mut self, payload: &[u8]) -> Option<()> {
        let [id, first, last] = bytes_to_u64s(payload)?.try_into().ok()?;
        let counts = [first.try_into().ok()?, last.try_into().ok()?];
        if let Some(clock) = SavedAccessClock::from_words([id, first, last]) {
            self.access_clock = Some(clock);
        } else {
            self.loose_counts.insert(id, counts);
        }
        Some(())
    }

    fn from_shard_block(words: &[u64], seed: u64, databases: u16) -> Option<Self> {
        let (&[stored_seed, collection_id_max, swap_record, count], rows) =
            words.split_first_chunk::<SHARD_WORDS>()?;
        let (rows, rest) = rows.as_chunks::<DATABASE_WORDS>();
        if stored_seed != seed
            || count > u64::from(databases)
            || rows.len() as u64 != count
            || !rest.is_empty()
        {
            return None;
        }
        let database = |&[stored_db, flush_record, len, expires]: &[u64; DATABASE_WORDS]| {
            Some(CheckpointDatabase {
                stored_db: u16::try_from(stored_db).ok()?,
                flush_record: parse_offset(flush_record),
                len: usize::try_from(len).ok()?,
                expiring_keys: usize::try_from(expires).ok()?,
                key_index: Dash::new(),
            })
        };
        Some(Self {
            collection_id_max,
            swap_record: parse_offset(swap_record),
            databases: rows.iter().map(database).collect::<Option<_>>()?,
            collections: Vec::new(),
            ordered_indexes: Vec::new(),
            loose_counts: HashMap::new(),
            patches: Dash::new(),
            strings: Vec::new(),
            dead: Vec::new(),
            access_clock: None,
        })
    }
}

/// The number of databases in use in a checkpoint; `None` if it is invalid.
#[must_use]
pub fn checkpoint_database_count(checkpoint: &MappedCheckpoint) -> Option<u16> {
    let (_, payload) = checkpoint.blocks().find(|(kind, _)| *kind == BLOCK_SHARD)?;
    u16::try_from(*bytes_to_u64s(payload)?.get(SHARD_WORDS - 1)?).ok()
}

/// Removes the entries that point into stale extents, and passes each to `on_removed`.
fn remove_stale(
    key_index: &mut Dash,
    log: &eagle_pmem::Log,
    stale: &StaleExtents,
    mut on_removed: impl FnMut(IndexEntry),
) {
    if !stale.is_empty() {
        key_index.retain(|entry| {
            let is_stale = log.is_stale(stale, offset_of(entry));
            if is_stale {
                on_removed(entry);
            }
            !is_stale
        });
    }
}

fn write_table(
    table_id: u64,
    key_index: &Dash,
    to: &mut CheckpointWriter,
) -> Result<(), PoolError> {
    let table_id = table_id.to_le_bytes();
    key_index.write_images(|&[header, buckets, bounds]| {
        to.add_block(BLOCK_SEGMENT, &[&table_id, header, buckets, bounds])
    })
}

pub(crate) fn u64s_to_bytes(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn bytes_to_u64s(bytes: &[u8]) -> Option<Vec<u64>> {
    let (words, rest) = bytes.as_chunks::<8>();
    rest.is_empty().then(|| words.iter().map(|number| u64::from_le_bytes(*number)).collect())
}

fn parse_id(raw: u64) -> Option<CollectionId> {
    (raw >> CollectionId::BITS == 0).then(|| CollectionId::from_raw(raw))
}

fn parse_offset(raw: u64) -> Option<PoolOffset> {
    (raw != 0 && raw >> PoolOffset::BITS == 0).then(|| PoolOffset::from_raw(raw))
}
