//! `FLUSHDB`, `SWAPDB` and lazy freeing: a database, a large string or a collection is removed
//! immediately, and its records are counted as dead later.
//!
//! `FLUSHDB` moves the database's whole index to the lazy-free queue. Background work goes through
//! it segment by segment and marks the records as dead in the log. Until then they count as live,
//! and the compactor could not look them up, so it waits until the queue is empty. When all
//! databases are empty, the log is simply cleared.
//!
//! `SWAPDB` swaps two databases' indexes and the space numbers in their records (see
//! [`crate::keyspace`]).
//!
//! With a persistent log, a flush writes a record that kills all lower versions in its space, and a
//! swap writes one with the spaces of all databases. Replay needs only the last of each, which is
//! kept alive.

use eagle_pmem::{CheckpointBlocks, Kind, PoolOffset, RecordParts, layout::record_bytes_max};
use smallvec::SmallVec;

use super::change::Event;
use crate::{
    call::DbId,
    dash::{Remains, Word},
    error::Error,
    keyspace::offset_of,
    persistence::checkpoint::under_way,
    shard::Shard,
    value::{Form, tree::Tree},
};

/// Prefetch distance, in records.
const PREFETCHED: usize = 16;

/// Leaves of an ordered index that can be freed in the time that one record takes.
const LEAVES_A_RECORD: usize = 2;

/// Maximum size of a flush record.
const FLUSH_BYTES: usize = record_bytes_max(0, 0);

/// Removed data whose records still count as live.
pub(crate) enum Dead {
    /// The rest of a flushed database's index, or of a collection's table.
    Table(Remains),
    /// Offsets of chunks; 0 means none.
    Chunks(Vec<u64>),
    /// The ordered index of a collection. It holds only memory.
    Order(Box<Tree>),
}

/// The queue of data that waits to be freed.
#[derive(Default)]
pub(crate) struct Flushed {
    heap: Vec<Dead>,
    /// Total memory in bytes.
    bytes: usize,
}

impl Dead {
    fn bytes(&self) -> usize {
        match self {
            Self::Table(remains) => remains.bytes(),
            Self::Chunks(chunks) => chunks.capacity() * size_of::<u64>(),
            Self::Order(tree) => tree.bytes(),
        }
    }
}

impl Flushed {
    pub(crate) fn push(&mut self, dead: Dead) {
        self.bytes += dead.bytes();
        self.heap.push(dead);
    }

    /// Removes the last item, which has been freed completely.
    fn pop(&mut self) {
        let dead = self.heap.pop();
        self.bytes -= dead.map_or(0, |dead| dead.bytes());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.heap.is_empty()
    }

    /// Memory usage in bytes. O(1).
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Writes up to `segments` more segments of tables that were flushed since a checkpoint
    /// started. Returns how many it wrote; fewer than requested means that none are left.
    pub(crate) fn image_slice(&mut self, segments: usize, to: &mut CheckpointBlocks) -> usize {
        let mut done = 0;
        for dead in &mut self.heap {
            match dead {
                Dead::Table(remains) => done += remains.image_slice(segments - done, to),
                Dead::Order(tree) => done += tree.image_slice(segments - done, to),
                Dead::Chunks(_) => {}
            }
            if done == segments {
                break;
            }
        }
        done
    }

    /// Whether an image of a queued item is in progress.
    pub(crate) fn is_imaging(&self) -> bool {
        self.heap.iter().any(|dead| match dead {
            Dead::Table(remains) => remains.is_imaging(),
            Dead::Order(tree) => tree.is_imaging(),
            Dead::Chunks(_) => false,
        })
    }

    /// Aborts the images in progress.
    pub(crate) fn end_image(&mut self) {
        for dead in &mut self.heap {
            match dead {
                Dead::Table(remains) => remains.end_image(),
                Dead::Order(tree) => tree.end_image(),
                Dead::Chunks(_) => {}
            }
        }
    }

    /// All records that still count as alive.
    pub(crate) fn offsets(&self) -> impl Iterator<Item = PoolOffset> {
        self.heap.iter().flat_map(|dead| {
            let (table, chunks) = match dead {
                Dead::Table(remains) => (Some(remains), None),
                Dead::Chunks(chunks) => (None, Some(chunks)),
                Dead::Order(_) => (None, None),
            };
            let words = table.into_iter().flat_map(Remains::words).map(Word::offset);
            let chunks = chunks.into_iter().flatten().copied();
            words.chain(chunks).filter(|raw| *raw != 0).map(PoolOffset::from_raw)
        })
    }
}

impl Shard {
    /// Removes all keys of a database, at once.
    ///
    /// # Errors
    /// Out of memory: a persistent log has no space for the flush record.
    pub fn clear(&mut self, db: DbId) -> Result<(), Error> {
        if self.databases[usize::from(db.0)].dash.is_empty() {
            self.changed_all(db, Event::FLUSHED);
            return Ok(());
        }
        self.make_tombstone_room(FLUSH_BYTES)?;
        self.clear_in_room(db);
        self.changed_all(db, Event::FLUSHED);
        self.forget_all_if_empty();
        Ok(())
    }

    /// Removes all keys of all databases, atomically with respect to a crash.
    ///
    /// # Errors
    /// As [`Shard::clear`].
    pub fn clear_all(&mut self) -> Result<(), Error> {
        let used = self.databases.len() as u16;
        let databases = (0..used).map(DbId).filter(|db| self.len(*db) > 0);
        let databases: SmallVec<[DbId; 16]> = databases.collect();
        let bytes = databases.len() * FLUSH_BYTES;
        self.make_tombstone_room(bytes)?;
        self.log.begin_group(bytes);
        databases.into_iter().for_each(|db| self.clear_in_room(db));
        self.log.end_group();
        (0..used).for_each(|db| self.changed_all(DbId(db), Event::FLUSHED));
        self.forget_all_if_empty();
        Ok(())
    }

    /// Removes all keys of a database. Space for the flush record must be reserved.
    fn clear_in_room(&mut self, db: DbId) {
        self.mark_flush(db);
        let database = &mut self.databases[usize::from(db.0)];
        let gone = database.dash.clear();
        database.expires = 0;
        self.flushed.push(Dead::Table(gone.into_remains()));
        self.await_flushed();
    }

    /// Swaps the contents of two databases.
    ///
    /// # Errors
    /// Out of memory: a persistent log has no space for the swap record.
    pub fn swap(&mut self, first: DbId, second: DbId) -> Result<(), Error> {
        if first == second {
            return Ok(());
        }
        self.databases.exchange(usize::from(first.0), usize::from(second.0));
        if let Err(error) = self.mark_swap() {
            self.databases.exchange(usize::from(first.0), usize::from(second.0));
            return Err(error);
        }
        self.changed_all(first, Event::SWAPPED);
        self.changed_all(second, Event::SWAPPED);
        Ok(())
    }

    /// The index of the database whose records carry `space`.
    #[inline]
    pub(crate) fn database_index(&self, space: u16) -> Option<usize> {
        self.databases.of_space(space)
    }

    /// Clears a non-persistent log if no key is left and no import is pending.
    fn forget_all_if_empty(&mut self) {
        let is_more_to_come = !self.arrivals.is_empty() || self.large.are_arriving();
        if self.is_empty() && !is_more_to_come && self.config.in_place {
            self.log.clear();
            self.await_flushed();
            self.flushed = Flushed::default();
            self.large.clear();
            self.collections.clear();
        }
    }

    /// Appends the flush record of a database.
    fn mark_flush(&mut self, db: DbId) {
        if self.config.in_place {
            return;
        }
        let space = self.databases.space(usize::from(db.0));
        let parts = RecordParts { db: space, ..RecordParts::new(Kind::Flush, &[], &[]) };
        let mark = self.log.append(&parts);
        if let Some(before) = self.databases[usize::from(db.0)].flush_mark.replace(mark) {
            self.log.kill(before);
        }
    }

    /// Appends a swap record with the space of each database.
    fn mark_swap(&mut self) -> Result<(), Error> {
        if self.config.in_place {
            return Ok(());
        }
        let spaces: Vec<u8> =
            self.databases.iter().flat_map(|database| database.space.to_le_bytes()).collect();
        let value: &[&[u8]] = &[&spaces];
        let parts = RecordParts::new(Kind::Swap, &[], value);
        self.make_privileged_room(parts.bytes())?;
        let mark = self.log.append(&parts);
        if let Some(before) = self.swap_mark.replace(mark) {
            self.log.kill(before);
        }
        Ok(())
    }

    /// Marks about `units` queued records as dead, in whole segments. Returns how many it
    /// processed.
    pub(crate) fn sweep_flushed(&mut self, units: usize) -> usize {
        let mut done = 0;
        while done < units {
            match self.flushed.heap.last_mut() {
                None => break,
                Some(Dead::Chunks(chunks)) => {
                    let rest = chunks.len().saturating_sub(units - done);
                    done += chunks.len() - rest;
                    for raw in chunks.drain(rest..).filter(|raw| *raw != 0) {
                        self.log.kill(PoolOffset::from_raw(raw));
                    }
                    if chunks.is_empty() {
                        self.flushed.pop();
                    }
                }
                Some(Dead::Order(tree)) => {
                    let before = tree.bytes();
                    let freed =
                        tree.free((units - done).div_ceil(LEAVES_A_RECORD) * LEAVES_A_RECORD);
                    self.flushed.bytes = self.flushed.bytes + tree.bytes() - before;
                    if freed == 0 {
                        if let Some(taking) = under_way(&mut self.snapshot, &mut self.taking) {
                            taking.take_over_order(tree);
                        }
                        self.flushed.pop();
                    }
                    done += freed / LEAVES_A_RECORD + 1;
                }
                Some(Dead::Table(remains)) => match remains.pop() {
                    None => {
                        // Collect the last blocks that were written early for a checkpoint.
                        if let Some(taking) = under_way(&mut self.snapshot, &mut self.taking) {
                            taking.take_over(remains);
                        }
                        self.flushed.pop();
                    }
                    Some((words, bytes)) => {
                        self.flushed.bytes -= bytes;
                        self.kill_words(&words);
                        done += words.len() + 1;
                    }
                },
            }
        }
        done
    }

    /// Marks the records of these words as dead, with their dependent records.
    fn kill_words(&mut self, words: &[Word]) {
        for (at, word) in words.iter().enumerate() {
            if let Some(ahead) = words.get(at + PREFETCHED) {
                self.log.prefetch(offset_of(*ahead));
            }
            // The words of elements have the tag of a value without dependent records.
            self.disown(Form::of_entry(&self.log, *word), offset_of(*word));
            self.log.kill(offset_of(*word));
        }
    }
}
