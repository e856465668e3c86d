//! Shard checkpoints: the index and related state, written out so that recovery replays only the
//! log after the checkpoint (nothing, after a clean shutdown).
//!
//! ```text
//!  BLOCK_LOG      the log's state: extents and their live bytes
//!  BLOCK_SHARD    seed, highest id, last swap; per database its stored number, last flush, key count
//!  BLOCK_SEGMENT  table id (a database, the patch table, or a collection), a segment of its index
//!  BLOCK_ORDERED_LEAF    a leaf of the ordered index of a collection (`value::tree::image`)
//!  BLOCK_STRING          a large string: id, offsets of its chunks, hash of each chunk
//!  BLOCK_STRING_PATCHES  the same for the patches of its chunks, if any has one
//!  BLOCK_DEAD_RECORDS    offsets of dead records that are not yet counted as dead
//! ```
//!
//! A checkpoint is taken between two commands, covers the committed data, and is valid once that
//! data is synced. It is then self-contained, and later records are replayed over it as over an
//! index rebuilt from records. Index entries that point into extents freed since then are removed
//! first; their records come after the checkpoint.
//!
//! Checksums are verified on opening. The tables are not copied but served from the mapped file,
//! each segment until it changes. All change within a few seconds when access stamps are aged.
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
    dash::{Dash, ImageLoader, image::SEGMENT},
    keyspace::{flush::LazyFreeItem, offset_of},
    shard::Shard,
    value::{
        order::ElementOrder,
        tree::{TreeEntry, TreeImageLoader},
    },
};

pub(crate) use online::{CheckpointCut, CheckpointJob, active_job};

const LOG: u8 = 1;
const SHARD: u8 = 2;
// 3 is `SEGMENT`, which `dash` writes.
pub(crate) const STRING: u8 = 4;
const DEAD: u8 = 5;
pub(crate) const ORDER: u8 = 6;
pub(crate) const STRING_PATCHES: u8 = 7;

/// In the list of dead records, marks that some string is only partly received, and has chunks but
/// no head record with its key. If it never gets one, the next recovery must drop it.
const ORPHAN: u64 = 0;

/// Table ids below this are database indexes, except the last, which is the patch table. The rest
/// are collection ids.
pub(crate) const COLLECTIONS_FROM: u64 = 1 << 16;
pub(crate) const PATCHES: u64 = COLLECTIONS_FROM - 1;
/// The number of `u64`s in the [`SHARD`] block before the databases.
const SHARD_WORDS: usize = 4;
/// The number of `u64`s per database in that block.
const DATABASE_WORDS: usize = 4;

/// The index as read from a checkpoint.
pub(crate) struct CheckpointIndex {
    ids_used: u64,
    swap_mark: Option<PoolOffset>,
    /// Indexed by the database number stored in records.
    databases: Vec<CheckpointDatabase>,
    collections: Vec<(CollectionId, Dash)>,
    /// For each ordered collection, its order and its ordered entries.
    orders: Vec<(CollectionId, ElementOrder, Vec<TreeEntry>)>,
    patches: Dash,
    strings: Vec<CheckpointString>,
    dead: Vec<u64>,
}

/// The offsets and hashes of a large string's chunks, or of their patches.
struct CheckpointString {
    id: CollectionId,
    are_patches: bool,
    offsets: Vec<u64>,
    stamps: Vec<u64>,
}

struct CheckpointDatabase {
    space: u16,
    flush_mark: Option<PoolOffset>,
    len: usize,
    expires: usize,
    dash: Dash,
}

impl Shard {
    /// Whether a checkpoint can be taken now: no operation is half done, and the pool's format
    /// version is recorded, so that older programs reject it.
    #[must_use]
    pub fn can_checkpoint(&self) -> bool {
        self.replay.is_none()
            && self.imports.is_empty()
            && !self.compactor.is_walking()
            && self.log.is_version_durable()
    }

    /// Prepares the last commit before shutdown: finishes pending work where possible and seals the
    /// open extents. Returns whether a checkpoint can be taken once that commit is synced.
    pub fn prepare_shutdown(&mut self) -> bool {
        if self.config.in_place || self.replay.is_some() {
            return false;
        }
        self.finish_walk();
        self.log.seal_all();
        self.can_checkpoint()
    }

    /// Whether the shard was recovered from the given checkpoint. If not, the checkpoint must be
    /// removed before anything is committed.
    #[must_use]
    pub fn restored_checkpoint(&self) -> bool {
        self.restored_checkpoint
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
        to.add_block(LOG, &[&self.log.log_state().to_bytes()])?;
        to.add_block(SHARD, &[&self.shard_block()])?;
        for (owner, database) in (0_u64..).zip(self.databases.iter()) {
            write_table(owner, &database.dash, to)?;
        }
        write_table(PATCHES, self.patches.table(), to)?;
        for (id, dash) in self.collections.tables() {
            write_table(COLLECTIONS_FROM + id.raw(), dash, to)?;
        }
        for (id, order, tree) in self.collections.trees() {
            tree.write_images(id, order, |leaf| to.add_block(ORDER, &[leaf]))?;
        }
        self.large.write_blocks(|kind, payload| to.add_block(kind, payload))?;
        let orphan = self.large.has_incoming().then_some(ORPHAN);
        let dead: Vec<u64> = self.lazy_free.offsets().map(PoolOffset::raw).chain(orphan).collect();
        to.add_block(DEAD, &[&words_to_bytes(&dead)])
    }

    fn shard_block(&self) -> Vec<u8> {
        let mark = |mark: Option<PoolOffset>| mark.map_or(0, PoolOffset::raw);
        let mut words = vec![
            self.config.seed,
            self.ids_used,
            mark(self.swap_marker),
            self.databases.len() as u64,
        ];
        for database in self.databases.iter() {
            words.extend([u64::from(database.space), mark(database.flush_marker)]);
            words.extend([database.dash.len() as u64, database.expires as u64]);
        }
        words_to_bytes(&words)
    }

    /// Restores a checkpoint, without its stale entries. The databases are ordered by their stored
    /// number until the last swap is applied.
    pub(crate) fn restore_checkpoint(&mut self, loaded: CheckpointIndex, stale: &StaleExtents) {
        self.restored_checkpoint = true;
        self.ids_used = loaded.ids_used;
        let log = &self.log;
        let fresh = |mark: Option<PoolOffset>| mark.filter(|mark| !log.is_stale(stale, *mark));
        self.swap_marker = fresh(loaded.swap_mark);
        self.databases.ensure_allocated(loaded.databases.len());
        for (own, mut database) in self.databases.iter_mut().zip(loaded.databases) {
            let expires =
                database.expires.saturating_sub(remove_stale(&mut database.dash, log, stale));
            (own.flush_marker, own.expires) = (fresh(database.flush_mark), expires);
            own.dash = database.dash;
        }
        for (id, mut dash) in loaded.collections {
            remove_stale(&mut dash, log, stale);
            self.collections.restore(id, self.config.seed, dash);
        }
        for (id, order, mut entries) in loaded.orders {
            entries.retain(|entry| !log.is_stale(stale, entry.offset()));
            self.collections.restore_order(id, order, &entries);
        }
        let mut patches = loaded.patches;
        remove_stale(&mut patches, log, stale);
        self.patches.restore(patches);
        let keep = |raw: &u64| *raw == 0 || !log.is_stale(stale, PoolOffset::from_raw(*raw));
        for CheckpointString { id, are_patches, mut offsets, mut stamps } in loaded.strings {
            for (raw, stamp) in offsets.iter_mut().zip(&mut stamps).filter(|(raw, _)| !keep(raw)) {
                (*raw, *stamp) = (0, 0);
            }
            self.large.restore(id, are_patches, offsets, stamps);
        }
        let dead: Vec<u64> = loaded.dead.into_iter().filter(keep).collect();
        if !dead.is_empty() {
            self.lazy_free.push(LazyFreeItem::Chunks(dead));
        }
    }
}

impl Shard {
    /// Restores the index of a snapshot, whose log is a read-only view. Does not build the ordered
    /// indexes of collections.
    pub(crate) fn restore_snapshot_index(&mut self, image: &MappedCheckpoint) -> Option<()> {
        let (_, loaded) =
            CheckpointIndex::read_tables(image, self.config.seed, self.config.databases)?;
        self.databases.ensure_allocated(loaded.databases.len());
        for (own, database) in self.databases.iter_mut().zip(loaded.databases) {
            (own.space, own.expires, own.dash) = (database.space, database.expires, database.dash);
        }
        for (id, dash) in loaded.collections {
            self.collections.restore(id, self.config.seed, dash);
        }
        self.patches.restore(loaded.patches);
        for CheckpointString { id, are_patches, offsets, stamps } in loaded.strings {
            self.large.restore(id, are_patches, offsets, stamps);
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
        loaded.databases.sort_by_key(|database| database.space);
        let by_space =
            (0..).zip(&loaded.databases).all(|(space, database)| database.space == space);
        by_space.then_some((log?, loaded))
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
        let mut orders: HashMap<u64, TreeImageLoader<'_>> = HashMap::new();
        for (kind, payload) in checkpoint.blocks() {
            match (kind, &mut loaded) {
                (LOG, None) => log = Some(LogState::parse(payload)?),
                (SHARD, None) => {
                    loaded =
                        Some(Self::from_shard_block(&bytes_to_words(payload)?, seed, databases)?);
                }
                (SEGMENT, Some(_)) => {
                    let (owner, image) = payload.split_first_chunk::<8>()?;
                    if !images.entry(u64::from_le_bytes(*owner)).or_default().add(image, checkpoint)
                    {
                        return None;
                    }
                }
                (STRING | STRING_PATCHES, Some(loaded)) => {
                    let words = bytes_to_words(payload)?;
                    let (id, words) = words.split_first()?;
                    let (offsets, stamps) = words.split_at(words.len() / 2);
                    if offsets.len() != stamps.len() {
                        return None;
                    }
                    loaded.strings.push(CheckpointString {
                        id: parse_id(*id)?,
                        are_patches: kind == STRING_PATCHES,
                        offsets: offsets.to_vec(),
                        stamps: stamps.to_vec(),
                    });
                }
                // The snapshot reader builds the ordered indexes that it needs.
                (ORDER, Some(_)) if log.is_none() => {}
                (ORDER, Some(_)) => TreeImageLoader::add(&mut orders, payload)?,
                (DEAD, Some(loaded)) => loaded.dead = bytes_to_words(payload)?,
                _ => return None,
            }
        }
        let mut loaded = loaded?;
        for (owner, images) in images {
            let dash = images.into_dash()?;
            match owner.checked_sub(COLLECTIONS_FROM) {
                None if owner == PATCHES => loaded.patches = dash,
                None => loaded.databases.get_mut(usize::try_from(owner).ok()?)?.dash = dash,
                Some(id) => loaded.collections.push((parse_id(id)?, dash)),
            }
        }
        for (id, images) in orders {
            let order = images.order;
            loaded.orders.push((parse_id(id)?, order, images.into_entries()?));
        }
        let is_complete =
            loaded.databases.iter().all(|database| database.dash.len() == database.len);
        is_complete.then_some((log, loaded))
    }

    fn from_shard_block(words: &[u64], seed: u64, databases: u16) -> Option<Self> {
        let (&[stored_seed, ids_used, swap_mark, count], rows) =
            words.split_first_chunk::<SHARD_WORDS>()?;
        let (rows, rest) = rows.as_chunks::<DATABASE_WORDS>();
        if stored_seed != seed
            || count > u64::from(databases)
            || rows.len() as u64 != count
            || !rest.is_empty()
        {
            return None;
        }
        let database = |&[space, flush_mark, len, expires]: &[u64; DATABASE_WORDS]| {
            Some(CheckpointDatabase {
                space: u16::try_from(space).ok()?,
                flush_mark: parse_marker(flush_mark),
                len: usize::try_from(len).ok()?,
                expires: usize::try_from(expires).ok()?,
                dash: Dash::new(),
            })
        };
        Some(Self {
            ids_used,
            swap_mark: parse_marker(swap_mark),
            databases: rows.iter().map(database).collect::<Option<_>>()?,
            collections: Vec::new(),
            orders: Vec::new(),
            patches: Dash::new(),
            strings: Vec::new(),
            dead: Vec::new(),
        })
    }
}

/// The number of databases in use in a checkpoint; `None` if it is invalid.
#[must_use]
pub fn checkpoint_database_count(checkpoint: &MappedCheckpoint) -> Option<u16> {
    let (_, payload) = checkpoint.blocks().find(|(kind, _)| *kind == SHARD)?;
    u16::try_from(*bytes_to_words(payload)?.get(SHARD_WORDS - 1)?).ok()
}

/// Removes entries that point into stale extents. Returns how many of them had an expiry.
fn remove_stale(dash: &mut Dash, log: &eagle_pmem::Log, stale: &StaleExtents) -> usize {
    let mut expires = 0;
    if !stale.is_empty() {
        dash.retain(|word| {
            let is_stale = log.is_stale(stale, offset_of(word));
            expires += usize::from(is_stale && word.has_expiry());
            !is_stale
        });
    }
    expires
}

fn write_table(owner: u64, dash: &Dash, to: &mut CheckpointWriter) -> Result<(), PoolError> {
    let owner = owner.to_le_bytes();
    dash.write_images(|&[header, buckets, bounds]| {
        to.add_block(SEGMENT, &[&owner, header, buckets, bounds])
    })
}

pub(crate) fn words_to_bytes(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn bytes_to_words(bytes: &[u8]) -> Option<Vec<u64>> {
    let (words, rest) = bytes.as_chunks::<8>();
    rest.is_empty().then(|| words.iter().map(|word| u64::from_le_bytes(*word)).collect())
}

fn parse_id(raw: u64) -> Option<CollectionId> {
    (raw >> CollectionId::BITS == 0).then(|| CollectionId::from_raw(raw))
}

fn parse_marker(raw: u64) -> Option<PoolOffset> {
    (raw != 0 && raw >> PoolOffset::BITS == 0).then(|| PoolOffset::from_raw(raw))
}
