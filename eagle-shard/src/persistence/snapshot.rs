//! A snapshot: all keys of a shard as of one moment, the *cut*, read on another thread while the
//! shard goes on.
//!
//! ```text
//!  shard    begin_snapshot ─▶ SnapshotCut, with a view of the log ──▶ ┐
//!           slices of background work ─▶ the index, in blocks ──────▶ ├─▶ Frozen: a shard that only reads
//!                                                                     ┘        └─▶ Frozen::write ─▶ RDB
//! ```
//!
//! Nothing is copied at the cut. The records lie in the log, which changes none of them as long as
//! the view lives ([`eagle_pmem::Kept`]). The index is written out as for a checkpoint: segment by
//! segment, and each segment before it changes. A shard over both has the keys of the cut. So the
//! commands' own code reads its values, and no second reader of the formats is needed.
//!
//! It works the same with a pool and without. Without a pool, values are not changed in place until
//! the snapshot has ended.
//!
//! From: structure.md, "Snapshots and replicas".

use std::{
    io::{self, Write},
    sync::Arc,
};

use eagle_pmem::{Checkpoint, CheckpointBlocks, Log, Recall};

use crate::{
    call::{DbId, UnixMs},
    dash::Dash,
    keyspace::Found,
    rdb::{
        self,
        format::{AUX_PRODUCERS, FileWriter, ShardCut},
    },
    search::Catalog,
    shard::{Shard, ShardConfig},
    slot::SlotBits,
    value::{BLOOM, DOCUMENT, HASH, LIST, STREAM, collection_of},
};

/// Records that are asked for ahead of the one at hand.
const PREFETCHED: usize = 16;
/// Keys that are written in the order of their records. In the order of the index, each record
/// would be a miss of the cache and of the page table. That took half of the time of a snapshot.
const SORTED: usize = 1 << 18;

/// What the reader of a snapshot gets at the cut. The index follows.
pub struct SnapshotCut {
    /// The snapshot's number.
    pub number: u64,
    config: ShardConfig,
    log: Log,
    /// Where the log was.
    pub cut: ShardCut,
    /// When it was, as the shard's commands see the time.
    pub taken: UnixMs,
    /// Databases with their number of keys, and how many of these expire.
    pub sizes: Vec<(DbId, u64, u64)>,
    /// Memory that the data took.
    pub memory_bytes: u64,
    /// The definitions of indexes. Later changes reach replicas by the replication stream.
    pub catalog: Arc<Catalog>,
}

impl std::fmt::Debug for SnapshotCut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotCut")
            .field("cut", &self.cut)
            .field("sizes", &self.sizes)
            .finish_non_exhaustive()
    }
}

impl Shard {
    /// Cuts: the snapshot of this number has what the shard holds now. [`Shard::take_snapshot_cut`]
    /// gives it out.
    ///
    /// # Panics
    /// Within a command's group.
    pub fn begin_snapshot(&mut self, number: u64) {
        self.give_up_snapshot();
        if self.taking.as_ref().is_some_and(|taking| !taking.is_complete) {
            // A segment is part of one image at a time. The checkpoint is begun again later.
            self.give_up_checkpoint();
        }
        let sizes = (0..)
            .map(DbId)
            .zip(self.databases.iter())
            .filter(|(_, database)| !database.dash.is_empty());
        let sizes = sizes
            .map(|(db, database)| (db, database.dash.len() as u64, database.expires as u64))
            .collect();
        let memory_bytes = self.memory();
        let cut = ShardCut { pool_id: self.config.pool_id, position: self.log.position().raw() };
        let log = self.log.view();
        let config = self.config.clone();
        let taken = self.now;
        // A flush in this turn has not reached the definitions yet.
        self.follow_touched();
        let catalog = Arc::clone(self.catalog());
        let cut = SnapshotCut { number, config, log, cut, taken, sizes, memory_bytes, catalog };
        self.snapshot_cut = Some(Box::new(cut));
        self.snapshot_number = number;
        let blocks = CheckpointBlocks::begin(self.config.pool_id);
        self.snapshot = Some(Box::new(self.begin_images(blocks)));
        self.changes.note_cut();
    }

    /// What was cut, once.
    pub fn take_snapshot_cut(&mut self) -> Option<Box<SnapshotCut>> {
        self.snapshot_cut.take()
    }

    /// The number of the snapshot whose index is still to be taken.
    #[must_use]
    pub fn snapshot_under_way(&self) -> Option<u64> {
        self.snapshot.is_some().then_some(self.snapshot_number)
    }

    /// The next bytes of the index, if there are `least` or it is complete, and whether they are
    /// the last.
    pub fn take_snapshot_bytes(&mut self, least: usize) -> Option<(Vec<u8>, bool)> {
        let snapshot = self.snapshot.as_mut()?;
        let is_complete = snapshot.is_complete;
        if !is_complete && snapshot.blocks.len() < least {
            return None;
        }
        let bytes = snapshot.blocks.take();
        if is_complete {
            self.snapshot = None;
        }
        Some((bytes, is_complete))
    }

    /// Gives up the index of a snapshot that nobody wants any more.
    pub fn give_up_snapshot(&mut self) {
        self.snapshot_cut = None;
        if self.snapshot.take().is_some_and(|snapshot| !snapshot.is_complete) {
            self.give_up_images();
        }
    }

    /// Bytes of the log that a snapshot keeps from being used again.
    #[must_use]
    pub fn snapshot_bytes_kept(&self) -> u64 {
        self.log.bytes_waiting()
    }
}

impl SnapshotCut {
    /// Tells whether the shard needs the room that the snapshot takes. Then all of this is to be
    /// dropped soon.
    ///
    /// # Panics
    /// Never: the log is a view.
    #[must_use]
    pub fn recall(&self) -> Recall {
        self.log.kept().expect("a view has a guard").recall()
    }
}

/// A shard as it was at the cut.
pub struct Frozen(Shard);

impl std::fmt::Debug for Frozen {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Frozen").finish_non_exhaustive()
    }
}

impl Frozen {
    /// The shard of a cut and its index. `None` if the index is not the one of the cut.
    #[must_use]
    pub fn open(cut: SnapshotCut, index: &Checkpoint) -> Option<Self> {
        let mut shard = Shard::over(cut.config, cut.log);
        shard.now = cut.taken;
        shard.take_index(index)?;
        Some(Self(shard))
    }

    /// From now on, keys and fields that look expired are written, too. A full sync needs them: the
    /// stream after it says which ones have expired. It may extend their time instead, if they come
    /// from another server that is ahead of this one, as on a replica or in a slot migration.
    pub fn keep_expired(&mut self) {
        self.0.now = UnixMs(0);
    }

    /// Whether some field was to expire. Each hash that may have one is looked at.
    #[must_use]
    pub fn has_field_times(&self) -> bool {
        let shard = &self.0;
        shard.databases.iter().flat_map(|database| database.dash.iter()).any(|(place, word)| {
            let found = Found::new(&shard.log, place, word);
            Shard::is_timed(found)
                && !(word.has_expiry() && shard.has_expired(found, shard.now))
                && shard.entries(&HASH, found).is_ok_and(|hash| hash.has_times())
        })
    }

    /// The module types that some key has.
    #[must_use]
    pub fn module_types(&self) -> Vec<rdb::ModuleType> {
        let mut types = Vec::new();
        for (place, word) in self.0.databases.iter().flat_map(|database| database.dash.iter()) {
            let module_type = match Found::new(&self.0.log, place, word).form() {
                form if form == DOCUMENT.form => rdb::ModuleType::Json,
                form if form == BLOOM.form => rdb::ModuleType::Bloom,
                _ => continue,
            };
            if !types.contains(&module_type) {
                types.push(module_type);
            }
        }
        types
    }

    /// From now on the keys of these slots are not written.
    pub fn leave_out(&mut self, slots: Option<Arc<SlotBits>>) {
        self.0.set_away(slots);
    }

    /// Writes all keys that had not expired at the cut. Calls `told` for each.
    ///
    /// # Errors
    /// Those of the file.
    pub fn write<W: Write>(
        &mut self,
        file: &mut FileWriter<W>,
        mut told: impl FnMut(),
    ) -> io::Result<()> {
        for db in (0..self.0.databases.len() as u16).map(DbId) {
            // The orders of collections are made and dropped meanwhile.
            let dash =
                std::mem::replace(&mut self.0.databases[usize::from(db.0)].dash, Dash::new());
            let written = self.write_database(db, &dash, file, &mut told);
            self.0.databases[usize::from(db.0)].dash = dash;
            written?;
        }
        Ok(())
    }

    fn write_database<W: Write>(
        &mut self,
        db: DbId,
        dash: &Dash,
        file: &mut FileWriter<W>,
        told: &mut impl FnMut(),
    ) -> io::Result<()> {
        let mut entries = dash.iter();
        let mut sorted: Vec<Found> = Vec::new();
        loop {
            sorted.clear();
            let found = |(place, word)| Found::new(&self.0.log, place, word);
            sorted.extend(entries.by_ref().take(SORTED).map(found));
            if sorted.is_empty() {
                return Ok(());
            }
            sorted.sort_unstable_by_key(|found| found.offset().raw());
            for (nth, found) in sorted.iter().enumerate() {
                if let Some(ahead) = sorted.get(nth + PREFETCHED) {
                    self.0.log.prefetch(ahead.offset());
                }
                let has_expired = found.word.has_expiry() && self.0.has_expired(*found, self.0.now);
                if !has_expired && !self.0.is_away(self.0.log.read(found.offset()).key()) {
                    self.write_key(db, *found, file)?;
                }
                told();
            }
        }
    }

    fn write_key<W: Write>(
        &mut self,
        db: DbId,
        found: Found,
        file: &mut FileWriter<W>,
    ) -> io::Result<()> {
        let shard = &mut self.0;
        let is_ordered = [LIST.form, STREAM.form, DOCUMENT.form].contains(&found.form());
        let id = if is_ordered { collection_of(shard.log.read(found.offset())) } else { None };
        if let Some(id) = id {
            shard.collections.make_order(&shard.log, id);
        }
        if found.form() == STREAM.form
            && let Some(producers) =
                shard.stream(Some(found)).ok().and_then(|stream| rdb::producers_of(&stream))
        {
            file.put_beside(db, AUX_PRODUCERS, &producers);
        }
        file.begin_key(db, shard.expiry(found));
        rdb::write_value(shard, found, file.format(), file);
        if let Some(id) = id {
            shard.collections.drop_order(id);
        }
        file.end_key()
    }
}

#[cfg(test)]
mod tests;
