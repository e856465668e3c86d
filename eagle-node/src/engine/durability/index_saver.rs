//! When a core saves the search indexes of its shard, and how they get to their file. It shares the
//! file operations of checkpoints, and takes turns with them.
//!
//! A save writes all indexes, so it waits until a quarter of them has changed. 1 % of an index is
//! enough once the log has grown by their size, as for a checkpoint, or at the end of a burst of
//! writes that has had a save.
//!
//! It then starts as soon as the indexes are idle, if it spares a restart more work than it takes.
//! Otherwise saves are spaced so that they take at most 5 % of the time.
//!
//! A save never delays or fails a command, and gives way to the pool on a full disk. After an error
//! the previous file stays valid.

use std::{io, mem::replace};

use eagle_pmem::test_hooks::sizes;

use crate::{
    engine::{
        ShardEngine,
        durability::{CheckpointOp, StorageActions},
    },
    origin::TurnTime,
};

/// The bytes that a save may write for each that has changed.
const BYTES_PER_CHANGED_BYTE: u64 = 4;
/// The interval at which the indexes are examined, in microseconds.
const POLL_US: u64 = 50_000;
/// The least pause between two saves, while the indexes are idle and while they change.
const IDLE_PAUSE_US: u64 = 1_000_000;
const BUSY_PAUSE_US: u64 = 10_000_000;
/// The pause is also at least this many times as long as the last save.
const PAUSE_FACTOR: u64 = 20;
/// A rough cost of a save: the bytes per microsecond, and the microseconds of its syncs.
const BYTES_PER_US: u64 = 250;
const SYNC_US: u64 = 2_000;
/// The delay before a retry after a failure, in microseconds.
const RETRY_US: u64 = 60_000_000;

/// The state of saving the search indexes.
#[derive(Debug, Default)]
pub(crate) struct IndexSaver {
    /// A client has requested a save.
    is_requested: bool,
    next_poll_us: u64,
    /// How often a key was indexed, at the last poll.
    indexed_keys: u64,
    /// The first indexes have been loaded or built.
    is_ready: bool,
    /// The start and end of the last save.
    start_us: u64,
    pub(super) end_us: u64,
    /// The log's position at its start, and whether it has left out the end of a burst of writes.
    start_position: u64,
    is_in_burst: bool,
    /// The last save failed, which is logged only once.
    has_failed: bool,
}

impl IndexSaver {
    /// Requests a save even if little has changed.
    pub(crate) fn request(&mut self) {
        (self.is_requested, self.next_poll_us) = (true, 0);
    }
}

impl ShardEngine {
    /// Starts a save that is due, or removes a file that is in the way.
    pub(super) fn start_index_save(&mut self, now: TurnTime, actions: &mut StorageActions) {
        let (state, now) = (&mut self.index_saver, now.mono_us);
        if now < state.next_poll_us || self.draining || self.shard.pool_file().is_none() {
            return;
        }
        state.next_poll_us = now + POLL_US;
        let unsaved = self.shard.unsaved_indexes().filter(|_| !self.storage.lacks_disk_space());
        let Some(unsaved) = unsaved else {
            state.is_requested = false;
            if self.shard.has_index_file() {
                self.shard.forget_index_file();
                self.checkpointer.submit(CheckpointOp::RemoveIndexes, actions);
            }
            return;
        };
        let keys = unsaved.indexed_keys;
        let is_idle = replace(&mut state.indexed_keys, keys) == keys && !unsaved.has_graph_work;
        if !unsaved.is_building && !replace(&mut state.is_ready, true) {
            let core = self.id.0;
            tracing::info!("Shard {core} has its search indexes ready, after reading {keys} keys");
        }
        let pause = match is_idle {
            true if unsaved.work_us > SYNC_US + unsaved.bytes / BYTES_PER_US => 0,
            true => IDLE_PAUSE_US.max(PAUSE_FACTOR * (state.end_us - state.start_us)),
            false => BUSY_PAUSE_US.max(PAUSE_FACTOR * (state.end_us - state.start_us)),
        };
        let position = self.shard.log_position().raw();
        let allowed_bytes = (BYTES_PER_CHANGED_BYTE * unsaved.changed_bytes)
            .max(position.saturating_sub(state.start_position));
        state.is_in_burst &= !is_idle || unsaved.work_us > 0;
        let is_due = self.config.checkpoint_bytes > 0
            && unsaved.documents >= sizes::SAVED_DOCUMENTS_MIN.get() as u64
            && unsaved.work_us > 0
            && (unsaved.bytes <= allowed_bytes || is_idle && state.is_in_burst || state.has_failed)
            && now >= state.end_us + if state.has_failed { RETRY_US } else { pause };
        if (is_due || state.is_requested) && !unsaved.is_building && self.shard.start_index_save() {
            (state.is_requested, state.start_us, self.background_due) = (false, now, true);
            (state.start_position, state.is_in_burst) = (position, !is_idle);
            self.checkpointer.submit(CheckpointOp::BeginIndexes { bytes: unsaved.bytes }, actions);
        }
    }

    /// Handles the end of a save: the size of its file, or an error.
    pub(super) fn on_index_save_done(&mut self, now: TurnTime, result: io::Result<u64>) {
        let (state, core) = (&mut self.index_saver, self.id.0);
        let had_failed = replace(&mut state.has_failed, result.is_err());
        match result {
            Ok(bytes) => {
                eagle_pmem::reached!("indexes_saved");
                state.end_us = now.mono_us;
                let ms = (state.end_us - state.start_us) / 1000;
                tracing::info!("Shard {core} saved its search indexes: {bytes} bytes in {ms} ms");
                self.shard.end_index_save(true);
                // Replaying the log could otherwise take longer than loading the indexes.
                self.checkpointer.is_early = true;
            }
            Err(_) if had_failed => {}
            Err(error) => tracing::warn!(
                "Shard {core} cannot save its search indexes: {error}. It tries again every \
                 minute. Until then, a start takes longer to build them."
            ),
        }
    }
}
