//! `FLUSHDB`, `SWAPDB` and lazy freeing: a database, a large string or a collection is removed
//! immediately, and its records are counted as dead later.
//!
//! A *segment* is a group of buckets of a hash index. A large string has *chunk* records. A large
//! collection has *element* records, and may have an *ordered index* (a B+tree). An *image* is the
//! copy of an index that is being written to a *checkpoint*, the file that makes a start fast.
//!
//! `FLUSHDB` moves the database's whole index to the lazy-free queue. Background work goes through
//! it segment by segment and marks the records as dead in the log. Until then they count as live,
//! and the compactor could not look them up, so it waits until the queue is empty. When all
//! databases are empty, the log is simply cleared. Records that are only on disk are set aside
//! ([`crate::tiering::walker::dead_records`]).
//!
//! `SWAPDB` swaps two databases' indexes, along with the database numbers that are stored in their
//! records (see [`crate::keyspace`]).
//!
//! With a persistent log, a flush writes a record that deletes all older records of its database,
//! and a swap writes one with the stored numbers of all databases. Replay needs only the last of
//! each, which is kept alive. The swap record also carries a replica's position
//! ([`crate::persistence::replica_mark`]).

use eagle_pmem::{
    CheckpointBlocks, PoolOffset, RecordKind, RecordParts, RecordSizes, layout::record_bytes_max,
};
use smallvec::SmallVec;

use super::change::KeyEvent;
use crate::{
    call::DbId,
    dash::{DetachedTable, IndexEntry},
    error::Error,
    keyspace::offset_of,
    persistence::checkpoint::active_checkpoint_job,
    search::ElementGraph,
    shard::Shard,
    tiering::walker::dead_records::ColdDeadRecords,
    value::{ValueType, tree::RankTree},
};

/// Prefetch distance, in records.
const PREFETCH_DISTANCE: usize = 16;

/// Leaves of an ordered index that can be freed in the time that one record takes.
const LEAVES_PER_RECORD: usize = 2;

/// Maximum size of a flush record.
const FLUSH_BYTES: usize = record_bytes_max(0, 0);

/// The budget cost of freeing a block of a graph's nodes.
const RECORDS_PER_GRAPH_BLOCK: usize = 16;

/// Removed data whose records still count as live.
pub(crate) enum LazyFreeItem {
    /// The rest of a flushed database's index, or of a collection's table.
    Table(DetachedTable),
    /// Offsets of chunks; 0 means none.
    RecordOffsets(Vec<u64>),
    /// The ordered index of a collection. It holds only memory.
    OrderedIndex(Box<RankTree>),
    /// The same for its graph.
    Graph(Box<ElementGraph>),
}

/// The queue of data that waits to be freed.
#[derive(Default)]
pub(crate) struct LazyFreeQueue {
    items: Vec<LazyFreeItem>,
    /// The records of former items that are only on disk. Nothing else has to wait for them.
    pub(crate) cold: ColdDeadRecords,
    /// Total memory in bytes.
    bytes: usize,
}

impl LazyFreeItem {
    fn bytes(&self) -> usize {
        match self {
            Self::Table(detached) => detached.bytes(),
            Self::RecordOffsets(chunks) => chunks.capacity() * size_of::<u64>(),
            Self::OrderedIndex(tree) => tree.bytes(),
            Self::Graph(graph) => graph.bytes(),
        }
    }
}

impl LazyFreeQueue {
    pub(crate) fn push(&mut self, item: LazyFreeItem) {
        self.bytes += item.bytes();
        self.items.push(item);
    }

    /// Removes the last item, which has been freed completely.
    fn pop(&mut self) {
        let item = self.items.pop();
        self.bytes -= item.map_or(0, |item| item.bytes());
    }

    /// Whether no item is left. Records that are only on disk may be.
    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Memory usage in bytes. O(1).
    pub(crate) fn bytes(&self) -> usize {
        self.bytes + self.cold.memory_bytes()
    }

    /// Writes up to `segments` more segments of tables that were flushed since a checkpoint
    /// started. Returns how many it wrote; fewer than requested means that none are left.
    pub(crate) fn write_image_slice(
        &mut self,
        segments: usize,
        to: &mut CheckpointBlocks,
    ) -> usize {
        let mut done = 0;
        for item in &mut self.items {
            match item {
                LazyFreeItem::Table(detached) => {
                    done += detached.write_image_slice(segments - done, to);
                }
                LazyFreeItem::OrderedIndex(tree) => {
                    done += tree.write_image_slice(segments - done, to);
                }
                LazyFreeItem::RecordOffsets(_) | LazyFreeItem::Graph(_) => {}
            }
            if done == segments {
                break;
            }
        }
        done
    }

    /// Whether a queued item is still being written to a checkpoint.
    pub(crate) fn is_writing_image(&self) -> bool {
        self.items.iter().any(|item| match item {
            LazyFreeItem::Table(detached) => detached.is_writing_image(),
            LazyFreeItem::OrderedIndex(tree) => tree.is_writing_image(),
            LazyFreeItem::RecordOffsets(_) | LazyFreeItem::Graph(_) => false,
        })
    }

    /// Stops writing the queued items to a checkpoint.
    pub(crate) fn abort_image(&mut self) {
        for item in &mut self.items {
            match item {
                LazyFreeItem::Table(detached) => detached.abort_image(),
                LazyFreeItem::OrderedIndex(tree) => tree.abort_image(),
                LazyFreeItem::RecordOffsets(_) | LazyFreeItem::Graph(_) => {}
            }
        }
    }

    /// All records that still count as alive.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = PoolOffset> {
        let queued = self.items.iter().flat_map(|item| {
            let (table, chunks) = match item {
                LazyFreeItem::Table(detached) => (Some(detached), None),
                LazyFreeItem::RecordOffsets(chunks) => (None, Some(chunks)),
                LazyFreeItem::OrderedIndex(_) | LazyFreeItem::Graph(_) => (None, None),
            };
            let entries =
                table.into_iter().flat_map(DetachedTable::entries).map(IndexEntry::offset);
            let chunks = chunks.into_iter().flatten().copied();
            entries.chain(chunks).filter(|raw| *raw != 0).map(PoolOffset::from_raw)
        });
        queued.chain(self.cold.offsets())
    }
}

impl Shard {
    /// Removes all keys of a database, at once.
    ///
    /// # Errors
    /// Out of memory: a persistent log has no space for the flush record.
    pub fn flush_db(&mut self, db: DbId) -> Result<(), Error> {
        if self.databases[usize::from(db.0)].key_index.is_empty() {
            self.flush_missing_keys(Some(db));
            self.notify_database(db, KeyEvent::FLUSHED);
            return Ok(());
        }
        self.reserve_tombstones(RecordSizes::contiguous(FLUSH_BYTES))?;
        self.flush_db_reserved(db);
        self.flush_missing_keys(Some(db));
        self.notify_database(db, KeyEvent::FLUSHED);
        self.clear_log_if_empty();
        Ok(())
    }

    /// Removes all keys of all databases, atomically with respect to a crash.
    ///
    /// # Errors
    /// As [`Shard::flush_db`].
    pub fn flush_all(&mut self) -> Result<(), Error> {
        let used = self.databases.len() as u16;
        let databases = (0..used).map(DbId).filter(|db| self.len(*db) > 0);
        let databases: SmallVec<DbId, 16> = databases.collect();
        let bytes = databases.len() * FLUSH_BYTES;
        self.reserve_tombstones(RecordSizes::contiguous(bytes))?;
        self.log.begin_group(bytes);
        databases.into_iter().for_each(|db| self.flush_db_reserved(db));
        self.log.end_group();
        self.flush_missing_keys(None);
        (0..used).for_each(|db| self.notify_database(DbId(db), KeyEvent::FLUSHED));
        self.clear_log_if_empty();
        Ok(())
    }

    /// Removes all keys of a database. Space for the flush record must be reserved.
    fn flush_db_reserved(&mut self, db: DbId) {
        eagle_pmem::reached!("flush_while_pinned", self.log.bytes_pinned() > 0);
        self.append_flush_record(db);
        let database = &mut self.databases[usize::from(db.0)];
        let old_index = database.key_index.clear();
        database.expiring_keys = 0;
        self.field_expiries.flush(db);
        self.producer_expiries.flush(db);
        self.damage.flush(self.databases.stored_db(db.0.into()));
        self.relations.labels.flush(self.databases.stored_db(db.0.into()));
        self.lazy_free.push(LazyFreeItem::Table(old_index.detach(|_| true)));
        // Tells the `maxmemory` accounting that memory is about to be freed.
        self.record_flush();
    }

    /// Swaps the contents of two databases.
    ///
    /// # Errors
    /// Out of memory: a persistent log has no space for the swap record.
    pub fn swap_dbs(&mut self, first: DbId, second: DbId) -> Result<(), Error> {
        if first == second {
            return Ok(());
        }
        if self.has_missing_keys() {
            self.note_missing_change();
        }
        self.databases.swap_databases(usize::from(first.0), usize::from(second.0));
        if let Err(error) = self.append_swap_record() {
            self.databases.swap_databases(usize::from(first.0), usize::from(second.0));
            return Err(error);
        }
        self.field_expiries.swap(first, second);
        self.producer_expiries.swap(first, second);
        self.notify_database(first, KeyEvent::SWAPPED);
        self.notify_database(second, KeyEvent::SWAPPED);
        Ok(())
    }

    /// The index of the database whose records carry this stored number.
    #[inline]
    pub(crate) fn database_index(&self, stored_db: u16) -> Option<usize> {
        self.databases.index_of_stored_db(stored_db)
    }

    /// Clears a non-persistent log if no key is left and no value is partly received, from another
    /// shard or a client. A snapshot whose index is incomplete still needs the flushed tables.
    fn clear_log_if_empty(&mut self) {
        if active_checkpoint_job(&mut self.snapshot_job, &mut self.checkpoint_job).is_some() {
            return;
        }
        let has_pending_imports =
            !self.pending_imports.is_empty() || self.large_strings.has_partly_received();
        if self.is_empty()
            && !self.has_missing_keys()
            && !has_pending_imports
            && self.config.is_memory_only
        {
            self.log.clear();
            self.record_flush();
            self.lazy_free = LazyFreeQueue::default();
            self.large_strings.clear();
            self.collections.clear();
        }
    }

    /// Appends the flush record of a database.
    fn append_flush_record(&mut self, db: DbId) {
        if self.config.is_memory_only {
            return;
        }
        let stored_db = self.databases.stored_db(usize::from(db.0));
        let parts = RecordParts { db: stored_db, ..RecordParts::new(RecordKind::Flush, &[], &[]) };
        let offset = self.log.append(&parts);
        if let Some(before) = self.databases[usize::from(db.0)].flush_record.replace(offset) {
            self.mark_dead_lazily(before);
        }
    }

    /// Appends a swap record with the stored number of each database.
    fn append_swap_record(&mut self) -> Result<(), Error> {
        let stored_dbs: Vec<u8> =
            self.databases.iter().flat_map(|database| database.stored_db.to_le_bytes()).collect();
        let mark = self.replica_mark().to_vec();
        self.replace_swap_record(&mark, &stored_dbs)
    }

    /// Marks about `units` queued records as dead, in whole segments. Returns how many it
    /// processed.
    pub(crate) fn sweep_lazy_free(&mut self, units: usize) -> usize {
        let mut done = 0;
        while done < units {
            match self.lazy_free.items.last_mut() {
                None => break,
                Some(LazyFreeItem::RecordOffsets(chunks)) => {
                    let rest = chunks.len().saturating_sub(units - done);
                    done += chunks.len() - rest;
                    let last: SmallVec<u64, 64> = chunks.drain(rest..).collect();
                    for raw in last.into_iter().filter(|raw| *raw != 0) {
                        self.mark_dead_lazily(PoolOffset::from_raw(raw));
                    }
                    if rest == 0 {
                        self.lazy_free.pop();
                    }
                }
                Some(LazyFreeItem::Graph(graph)) => {
                    let (before, has_more) = (graph.bytes(), graph.free_block());
                    self.lazy_free.bytes -= before - graph.bytes();
                    if !has_more {
                        self.lazy_free.pop();
                    }
                    done += RECORDS_PER_GRAPH_BLOCK;
                }
                Some(LazyFreeItem::OrderedIndex(tree)) => {
                    let before = tree.bytes();
                    let freed =
                        tree.free((units - done).div_ceil(LEAVES_PER_RECORD) * LEAVES_PER_RECORD);
                    self.lazy_free.bytes = self.lazy_free.bytes + tree.bytes() - before;
                    if freed == 0 {
                        if let Some(job) =
                            active_checkpoint_job(&mut self.snapshot_job, &mut self.checkpoint_job)
                        {
                            job.take_blocks_of_tree(tree);
                        }
                        self.lazy_free.pop();
                    }
                    done += freed / LEAVES_PER_RECORD + 1;
                }
                Some(LazyFreeItem::Table(detached)) => match detached.free_next_segment() {
                    None => {
                        // Collect the last blocks that were written early for a checkpoint.
                        if let Some(job) =
                            active_checkpoint_job(&mut self.snapshot_job, &mut self.checkpoint_job)
                        {
                            job.take_blocks_of_table(detached);
                        }
                        self.lazy_free.pop();
                    }
                    Some((entries, bytes)) => {
                        self.lazy_free.bytes -= bytes;
                        self.mark_records_dead(&entries);
                        done += entries.len() + 1;
                    }
                },
            }
        }
        done
    }

    /// Marks the records of these entries as dead, with their dependent records.
    fn mark_records_dead(&mut self, entries: &[IndexEntry]) {
        for (at, entry) in entries.iter().enumerate() {
            if let Some(ahead) = entries.get(at + PREFETCH_DISTANCE) {
                self.log.prefetch(offset_of(*ahead));
            }
            // The entries of elements have the tag of a value without dependent records.
            let offset = offset_of(*entry);
            if entry.tag() == ValueType::String.tag() {
                self.mark_dead_lazily(offset);
            } else if !self.defer_cold_owner(offset) {
                self.drop_dependent_records(ValueType::from_entry(&self.log, *entry), offset);
                self.log.mark_dead(offset);
            }
        }
    }
}
