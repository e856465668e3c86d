//! Incremental checkpoints: the state at one instant, the *cut*, is written out while the shard
//! continues to serve.
//!
//! A *checkpoint* is a file with a saved copy of the index, which makes a start fast. A *segment*
//! is a group of buckets of a hash table, and an *extent* is the log's unit of allocation. A
//! compaction *walk* is one pass over an extent. The *patch* table indexes the recent changes of
//! small collections.
//!
//! ```text
//!  requested ─▶ compaction walk ends, flushed tables are swept ─────────▶ cut ─▶ tables in slices ─▶ complete
//!                                                                       │      and each segment before it changes
//!                                                                       └ log state, FLUSH and SWAP
//! ```
//!
//! At the cut the log's accounting is written, which takes about 30 ns per extent and 10 ns per
//! large collection. Then each table gets an *image*: a copy of its segments as they were at the
//! cut. A segment is copied by background work, or early when a command is about to change it (see
//! `dash::image`). Anything created after the cut is excluded: new segments are flagged, and new
//! collections have higher ids. Flushed tables and deleted collections are written from the queue
//! of data that waits to be freed.
//!
//! So the file is byte for byte what a clean shutdown at the cut would have left (except for block
//! order and access stamps), and is opened by the same rules. It may replace the previous
//! checkpoint only when the log is synced up to the cut ([`Shard::checkpoint_position`]); otherwise
//! the index could point at records lost in a power failure.

use eagle_pmem::{CheckpointBlocks, CollectionId, LogPosition, PoolOffset, test_hooks::sizes};

use super::{
    BLOCK_ACCESS_CLOCK, BLOCK_DEAD_RECORDS, BLOCK_LOG, BLOCK_SHARD, HAS_ORPHANS, u64s_to_bytes,
};
use crate::{
    dash::DetachedTable, persistence::compact::ReclaimUrgency, shard::Shard, value::tree::RankTree,
};

/// Budget cost, in records, of writing a segment: a copy and checksum of 16 KiB, about 4 us.
const RECORDS_PER_SEGMENT: usize = 16;
/// Background work pauses while too many bytes wait to be taken. The heap retains those buffers, so
/// the limit begins at the size of one write, and grows with the index up to this.
const BUFFERED_BYTES_MAX: usize = 1 << 20;
const INDEX_BYTES_DIVISOR: usize = 16;
/// The segments between two checks of that limit.
const SEGMENTS_PER_STEP_MAX: usize = 4;

/// Identifies the data that belongs to the checkpoint in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CheckpointCut {
    /// The number of the checkpoint, above 0.
    pub(crate) number: u32,
    /// The highest id allocated at the cut.
    pub(crate) collection_id_max: u64,
}

/// A checkpoint, or the index of a snapshot, that is being written.
pub(crate) struct CheckpointJob {
    pub(crate) cut_position: LogPosition,
    pub(crate) blocks: CheckpointBlocks,
    /// The size of the blocks that were taken last, and may still be being written.
    taken_bytes: usize,
    /// Collections that are still to be written.
    collections: Vec<CollectionId>,
    strings: Vec<CollectionId>,
    pub(crate) is_complete: bool,
}

/// The snapshot or checkpoint that is incomplete. There is at most one, because a segment belongs
/// to one image at a time.
pub(crate) fn active_checkpoint_job<'t>(
    snapshot: &'t mut Option<Box<CheckpointJob>>,
    checkpoint: &'t mut Option<Box<CheckpointJob>>,
) -> Option<&'t mut CheckpointJob> {
    [snapshot, checkpoint].into_iter().flatten().map(|job| &mut **job).find(|job| !job.is_complete)
}

impl CheckpointJob {
    /// Moves the pending checkpoint blocks of a table that has been freed into this job.
    pub(crate) fn take_blocks_of_table(&mut self, freed_table: &mut DetachedTable) {
        freed_table.write_image_slice(1, &mut self.blocks);
    }

    /// The same for an ordered index.
    pub(crate) fn take_blocks_of_tree(&mut self, tree: &mut RankTree) {
        tree.write_image_slice(1, &mut self.blocks);
    }
}

impl Shard {
    /// Requests a checkpoint. Background work starts it as soon as no operation is half done.
    pub fn request_checkpoint(&mut self) {
        self.checkpoint_requested = true;
    }

    /// Whether a checkpoint is requested or in progress.
    #[must_use]
    pub fn is_checkpoint_requested(&self) -> bool {
        self.checkpoint_requested || self.checkpoint_job.is_some()
    }

    /// The log position of the current checkpoint's cut, if there is one. The checkpoint may be
    /// used once the log is synced up to there.
    #[must_use]
    pub fn checkpoint_position(&self) -> Option<LogPosition> {
        self.checkpoint_job.as_ref().map(|job| job.cut_position)
    }

    /// Bytes of the current checkpoint that wait to be taken.
    #[must_use]
    pub fn checkpoint_bytes_waiting(&self) -> usize {
        self.checkpoint_job.as_ref().map_or(0, |job| job.blocks.len())
    }

    /// Takes the next bytes of the current checkpoint, to be appended to its file.
    pub fn take_checkpoint_bytes(&mut self) -> Vec<u8> {
        let Some(job) = &mut self.checkpoint_job else { return Vec::new() };
        job.taken_bytes = job.blocks.len();
        job.blocks.take()
    }

    /// The memory that a checkpoint or snapshot takes for copies of the index. Writes to many keys
    /// make it copy nearly all segments before the disk has the first.
    pub(crate) fn index_copy_bytes(&self) -> usize {
        let jobs = || [&self.snapshot_job, &self.checkpoint_job].into_iter().flatten();
        if jobs().next().is_none() {
            return 0;
        }
        let in_tables = self.databases.iter().map(|database| database.key_index.image_bytes());
        in_tables.chain(jobs().map(|job| job.blocks.len() + job.taken_bytes)).sum()
    }

    /// Whether the current checkpoint is complete, apart from bytes that wait to be taken.
    #[must_use]
    pub fn is_checkpoint_complete(&self) -> bool {
        self.checkpoint_job.as_ref().is_some_and(|job| job.is_complete)
    }

    /// Drops the state of the current checkpoint after its file was written and installed.
    pub fn end_checkpoint(&mut self) {
        self.checkpoint_job = None;
    }

    /// Aborts the checkpoint that is requested or in progress.
    pub fn abort_checkpoint(&mut self) {
        self.checkpoint_requested = false;
        if self.checkpoint_job.take().is_some_and(|job| !job.is_complete) {
            self.abort_images();
        }
    }

    /// Ends the images of an aborted checkpoint or snapshot.
    pub(crate) fn abort_images(&mut self) {
        self.databases.iter_mut().for_each(|database| database.key_index.abort_image());
        self.patches.abort_image();
        self.collections.abort_image();
        self.lazy_free.abort_image();
        self.large_strings.end_image(&mut CheckpointBlocks::default());
    }

    /// Whether the next slice of background work has something to do for a checkpoint.
    pub(crate) fn checkpoint_has_more(&self) -> bool {
        // The work that a requested checkpoint waits for either uses up a slice's budget or is
        // blocked.
        let has_more = |job: &CheckpointJob, limit| !job.is_complete && job.blocks.len() < limit;
        self.snapshot_job.as_ref().is_some_and(|job| has_more(job, BUFFERED_BYTES_MAX))
            || self.checkpoint_job.as_ref().is_some_and(|job| {
                let limit = (self.index_bytes() + self.other_bytes()) / INDEX_BYTES_DIVISOR;
                has_more(
                    job,
                    limit.clamp(sizes::CHECKPOINT_WRITE_BYTES_MIN.get(), BUFFERED_BYTES_MAX),
                )
            })
    }

    /// Does a slice of the current checkpoint, or of the work that a requested one waits for.
    /// Returns the budget used.
    pub(crate) fn continue_checkpoint(&mut self, records: usize) -> usize {
        let mut done = 0;
        let is_idle = self.checkpoint_job.is_none()
            && active_checkpoint_job(&mut self.snapshot_job, &mut None).is_none();
        if is_idle && self.checkpoint_requested && self.can_start_checkpoint_soon() {
            while done < records && self.compactor.is_compacting() {
                if self.reclaim(records - done, ReclaimUrgency::Background).is_none() {
                    break;
                }
                done += RECORDS_PER_SEGMENT;
            }
            if self.can_checkpoint()
                && self.lazy_free.is_empty()
                && self.lazy_free.cold.fits_checkpoint()
            {
                self.start_checkpoint();
            }
        }
        while done < records && self.checkpoint_has_more() {
            let segments =
                (records - done).div_ceil(RECORDS_PER_SEGMENT).min(SEGMENTS_PER_STEP_MAX);
            done += RECORDS_PER_SEGMENT * self.write_next_image(segments).max(1);
        }
        done.min(records)
    }

    /// Does a slice of the current snapshot, and no work that writes to the log.
    pub fn continue_snapshot(&mut self, records: usize) {
        if self.snapshot_job.as_ref().is_some_and(|job| !job.is_complete) {
            self.continue_checkpoint(records);
        }
    }

    /// Whether a checkpoint has to wait only for background work.
    fn can_start_checkpoint_soon(&self) -> bool {
        !self.config.is_memory_only
            && self.replay.is_none()
            && self.pending_imports.is_empty()
            && self.log.is_recovered()
    }

    /// Starts a checkpoint of the current state.
    fn start_checkpoint(&mut self) {
        self.checkpoint_requested = false;
        let mut blocks = CheckpointBlocks::with_header(self.config.pool_id);
        blocks.add_block(BLOCK_LOG, &[&self.log.log_state().to_bytes()]);
        let mut job = self.start_images(blocks);
        let orphan = self.may_have_orphans().then_some(HAS_ORPHANS);
        let dead: Vec<u64> = self.lazy_free.offsets().map(PoolOffset::raw).chain(orphan).collect();
        if !dead.is_empty() {
            job.blocks.add_block(BLOCK_DEAD_RECORDS, &[&u64s_to_bytes(&dead)]);
        }
        self.checkpoint_job = Some(Box::new(job));
    }

    /// Starts an image of all tables in their current state, appended to `blocks`.
    pub(crate) fn start_images(&mut self, mut blocks: CheckpointBlocks) -> CheckpointJob {
        // Tables that no checkpoint has written have the number 0.
        self.checkpoint_number = self.checkpoint_number.wrapping_add(1).max(1);
        let cut = CheckpointCut {
            number: self.checkpoint_number,
            collection_id_max: self.collection_id_max,
        };
        blocks.add_block(BLOCK_SHARD, &[&self.shard_block()]);
        for (table_id, database) in (0_u64..).zip(self.databases.iter_mut()) {
            database.key_index.start_image(cut.number, table_id);
        }
        self.patches.start_image(cut);
        let (collections, strings) =
            (self.collections.start_image(cut), self.large_strings.start_image(cut));
        CheckpointJob {
            cut_position: self.log.position(),
            blocks,
            taken_bytes: 0,
            collections,
            strings,
            is_complete: false,
        }
    }

    /// Writes up to `segments` segments of the next table, or a string. Returns the number of
    /// segments, or 1 for a string.
    fn write_next_image(&mut self, segments: usize) -> usize {
        let access_clock = self.save_access_clock();
        let Some(job) = active_checkpoint_job(&mut self.snapshot_job, &mut self.checkpoint_job)
        else {
            return 0;
        };
        let mut databases = self.databases.iter_mut();
        if let Some(database) = databases.find(|database| database.key_index.is_writing_image()) {
            database.key_index.write_image_slice(segments, &mut job.blocks)
        } else if self.patches.is_writing_image() {
            self.patches.write_image_slice(segments, &mut job.blocks)
        } else if let Some(id) = job.collections.last() {
            let done = self.collections.write_image_slice(*id, segments, &mut job.blocks);
            if done < segments {
                job.collections.pop();
            }
            done
        } else if let Some(id) = job.strings.pop() {
            self.large_strings.write_image(id, &mut job.blocks);
            1
        } else if self.lazy_free.is_writing_image() {
            self.lazy_free.write_image_slice(segments, &mut job.blocks)
        } else {
            self.collections.end_image();
            self.large_strings.end_image(&mut job.blocks);
            job.blocks.add_block(BLOCK_ACCESS_CLOCK, &[&u64s_to_bytes(&access_clock.to_words())]);
            job.blocks.add_end_block();
            job.is_complete = true;
            0
        }
    }
}
