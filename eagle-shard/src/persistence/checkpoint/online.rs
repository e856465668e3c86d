//! Incremental checkpoints: the state at one instant, the *cut*, is written out while the shard
//! continues to serve.
//!
//! ```text
//!  requested ─▶ compaction walk ends, flushed tables are swept ─────────▶ cut ─▶ tables in slices ─▶ complete
//!                                                                       │      and each segment before it changes
//!                                                                       └ log state, markers
//! ```
//!
//! At the cut the log's accounting is written, which takes about 30 ns per extent and 10 ns per
//! large collection. Then each index segment is written as it was at the cut: by background work,
//! or early when a command is about to change it (see `dash::image`). Anything created after the
//! cut is excluded: new segments are flagged, and new collections have higher ids. Flushed tables
//! and deleted collections are written from the queue of data that waits to be freed.
//!
//! So the file is byte for byte what a clean shutdown at the cut would have left (except for block
//! order and access stamps), and is opened by the same rules. It may replace the previous
//! checkpoint only when the log is synced up to the cut ([`Shard::checkpoint_cut`]); otherwise the
//! index could point at records lost in a power failure.

use eagle_pmem::{CheckpointBlocks, CollectionId, Position};

use super::{DEAD, LOG, ORPHAN, SHARD, words_to_bytes};
use crate::{dash::Remains, persistence::compact::Urgency, shard::Shard, value::tree::Tree};

/// Budget cost, in records, of writing a segment: a copy and checksum of 16 KiB, about 4 us.
const RECORDS_A_SEGMENT: usize = 16;
/// Background work pauses while more than this many bytes wait to be taken.
const WAITING_BYTES_MAX: usize = 1 << 20;

/// Identifies the data that belongs to the checkpoint in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cut {
    /// The number of the checkpoint, above 0.
    pub(crate) number: u32,
    /// The highest id allocated at the cut.
    pub(crate) ids: u64,
}

/// A checkpoint, or the index of a snapshot, that is being written.
pub(crate) struct Taking {
    cut: Position,
    pub(crate) blocks: CheckpointBlocks,
    /// Collections that are still to be written.
    collections: Vec<CollectionId>,
    strings: Vec<CollectionId>,
    pub(crate) is_complete: bool,
}

/// The snapshot or checkpoint that is incomplete. There is at most one, because a segment belongs
/// to one image at a time.
pub(crate) fn under_way<'t>(
    snapshot: &'t mut Option<Box<Taking>>,
    checkpoint: &'t mut Option<Box<Taking>>,
) -> Option<&'t mut Taking> {
    [snapshot, checkpoint]
        .into_iter()
        .flatten()
        .map(|taking| &mut **taking)
        .find(|taking| !taking.is_complete)
}

impl Taking {
    /// Collects the blocks already written for a table that is otherwise freed.
    pub(crate) fn take_over(&mut self, remains: &mut Remains) {
        remains.image_slice(1, &mut self.blocks);
    }

    /// The same for an ordered index.
    pub(crate) fn take_over_order(&mut self, tree: &mut Tree) {
        tree.image_slice(1, &mut self.blocks);
    }
}

impl Shard {
    /// Requests a checkpoint. Background work starts it as soon as no operation is half done.
    pub fn want_checkpoint(&mut self) {
        self.wants_checkpoint = true;
    }

    /// Whether a checkpoint is requested or in progress.
    #[must_use]
    pub fn is_checkpoint_wanted(&self) -> bool {
        self.wants_checkpoint || self.taking.is_some()
    }

    /// The log position of the current checkpoint's cut, if there is one. The checkpoint may be
    /// used once the log is synced up to there.
    #[must_use]
    pub fn checkpoint_cut(&self) -> Option<Position> {
        self.taking.as_ref().map(|taking| taking.cut)
    }

    /// Bytes of the current checkpoint that wait to be taken.
    #[must_use]
    pub fn checkpoint_bytes_waiting(&self) -> usize {
        self.taking.as_ref().map_or(0, |taking| taking.blocks.len())
    }

    /// Takes the next bytes of the current checkpoint, to be appended to its file.
    pub fn take_checkpoint_bytes(&mut self) -> Vec<u8> {
        self.taking.as_mut().map_or_else(Vec::new, |taking| taking.blocks.take())
    }

    /// Whether the current checkpoint is complete, apart from bytes that wait to be taken.
    #[must_use]
    pub fn is_checkpoint_complete(&self) -> bool {
        self.taking.as_ref().is_some_and(|taking| taking.is_complete)
    }

    /// Drops the state of the current checkpoint after its file was written and installed.
    pub fn end_checkpoint(&mut self) {
        self.taking = None;
    }

    /// Aborts the checkpoint that is requested or in progress.
    pub fn give_up_checkpoint(&mut self) {
        self.wants_checkpoint = false;
        if self.taking.take().is_some_and(|taking| !taking.is_complete) {
            self.give_up_images();
        }
    }

    /// Ends the images of an aborted checkpoint or snapshot.
    pub(crate) fn give_up_images(&mut self) {
        self.databases.iter_mut().for_each(|database| database.dash.end_image());
        self.patches.end_image();
        self.collections.give_up_image();
        self.flushed.end_image();
        self.large.end_image(&mut CheckpointBlocks::default());
    }

    /// Whether the next slice of background work has something to do for a checkpoint.
    pub(crate) fn checkpoint_has_more(&self) -> bool {
        // The work that a requested checkpoint waits for either uses up a slice's budget or is
        // blocked.
        let mut begun = [&self.snapshot, &self.taking].into_iter().flatten();
        begun.any(|taking| !taking.is_complete && taking.blocks.len() < WAITING_BYTES_MAX)
    }

    /// Does a slice of the current checkpoint, or of the work that a requested one waits for.
    /// Returns the budget used.
    pub(crate) fn go_on_with_checkpoint(&mut self, records: usize) -> usize {
        let mut done = 0;
        let is_free = self.taking.is_none() && under_way(&mut self.snapshot, &mut None).is_none();
        if is_free && self.wants_checkpoint && self.can_cut_soon() {
            while done < records && self.compactor.is_under_way() {
                if self.reclaim(records - done, Urgency::Later).is_none() {
                    break;
                }
                done += RECORDS_A_SEGMENT;
            }
            if self.can_checkpoint() && self.flushed.is_empty() {
                self.cut();
            }
        }
        while done < records && self.checkpoint_has_more() {
            done += RECORDS_A_SEGMENT
                * self.image_next((records - done).div_ceil(RECORDS_A_SEGMENT)).max(1);
        }
        done.min(records)
    }

    /// Whether a checkpoint has to wait only for background work.
    fn can_cut_soon(&self) -> bool {
        !self.config.in_place
            && self.replay.is_none()
            && self.arrivals.is_empty()
            && self.log.is_settled()
    }

    /// Starts a checkpoint of the current state.
    fn cut(&mut self) {
        self.wants_checkpoint = false;
        let mut blocks = CheckpointBlocks::begin(self.config.pool_id);
        blocks.block(LOG, &[&self.log.log_state().to_bytes()]);
        let mut taking = self.begin_images(blocks);
        if self.large.are_arriving() {
            taking.blocks.block(DEAD, &[&words_to_bytes(&[ORPHAN])]);
        }
        self.taking = Some(Box::new(taking));
    }

    /// Starts an image of all tables in their current state, appended to `blocks`.
    pub(crate) fn begin_images(&mut self, mut blocks: CheckpointBlocks) -> Taking {
        self.checkpoints += 1;
        let cut = Cut { number: self.checkpoints, ids: self.ids_used };
        blocks.block(SHARD, &[&self.shard_block()]);
        for (owner, database) in (0_u64..).zip(self.databases.iter_mut()) {
            database.dash.begin_image(cut.number, owner);
        }
        self.patches.begin_image(cut);
        let (collections, strings) =
            (self.collections.begin_image(cut), self.large.begin_image(cut));
        Taking { cut: self.log.position(), blocks, collections, strings, is_complete: false }
    }

    /// Writes up to `segments` segments of the next table, or a string. Returns the number of
    /// segments, or 1 for a string.
    fn image_next(&mut self, segments: usize) -> usize {
        let Some(taking) = under_way(&mut self.snapshot, &mut self.taking) else {
            return 0;
        };
        let mut databases = self.databases.iter_mut();
        if let Some(database) = databases.find(|database| database.dash.is_imaging()) {
            database.dash.image_slice(segments, &mut taking.blocks)
        } else if self.patches.is_imaging() {
            self.patches.image_slice(segments, &mut taking.blocks)
        } else if let Some(id) = taking.collections.last() {
            let done = self.collections.image_slice(*id, segments, &mut taking.blocks);
            if done < segments {
                taking.collections.pop();
            }
            done
        } else if let Some(id) = taking.strings.pop() {
            self.large.image(id, &mut taking.blocks);
            1
        } else if self.flushed.is_imaging() {
            self.flushed.image_slice(segments, &mut taking.blocks)
        } else {
            self.collections.end_image();
            self.large.end_image(&mut taking.blocks);
            taking.blocks.end();
            taking.is_complete = true;
            0
        }
    }
}
