//! When a core saves the search indexes of its shard, and how they get to their file. It shares the
//! file operations of checkpoints, and takes turns with them.
//!
//! A save is due once 1 % of an index is unsaved. It starts as soon as the indexes are idle, if it
//! spares a restart more work than it takes. Otherwise saves are spaced so that they take at most
//! 5 % of the time.
//!
//! A save never delays or fails a command, and gives way to the pool on a full disk. After an error
//! the previous file stays valid.

use std::mem::replace;

use crate::{
    engine::{
        ShardEngine,
        durability::{
            CheckpointOp, StorageActions,
            commit_gate::{DurabilityLevel, DurablePosition},
        },
    },
    origin::TurnTime,
};

/// Fewer documents are indexed again in milliseconds, and are saved only at shutdown or on request.
const DOCUMENTS_MIN: u64 = 500;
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
/// The minimum size of a write, except for the last.
const WRITE_BYTES_MIN: usize = 256 << 10;

/// The state of saving the search indexes.
#[derive(Debug, Default)]
pub(crate) struct IndexSaver {
    stage: SaveStage,
    /// A client has requested a save.
    is_requested: bool,
    next_poll_us: u64,
    /// How often a key was indexed, at the last poll.
    indexed_keys: u64,
    /// The first indexes have been loaded or built.
    is_ready: bool,
    /// The start and end of the last save.
    start_us: u64,
    end_us: u64,
    bytes: u64,
    /// The last save failed, which is logged only once.
    has_failed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SaveStage {
    #[default]
    Idle,
    Writing,
    /// The file is replacing the previous one.
    Finishing,
    /// The unfinished file must be removed.
    Aborting,
    /// A file is being removed.
    Removing,
}

impl IndexSaver {
    /// Whether it is using the file operations.
    pub(super) fn is_active(&self) -> bool {
        self.stage != SaveStage::Idle
    }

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
                state.stage = SaveStage::Removing;
                self.checkpointer.submit(CheckpointOp::RemoveIndexes, actions);
            }
            return;
        };
        let keys = unsaved.indexed_keys;
        let is_idle = replace(&mut state.indexed_keys, keys) == keys && !unsaved.has_graph_work;
        if !unsaved.is_building && !replace(&mut state.is_ready, true) {
            let core = self.id.0;
            tracing::info!("Core {core} has its search indexes ready, after reading {keys} keys");
        }
        let pause = match is_idle {
            true if unsaved.work_us > SYNC_US + unsaved.bytes / BYTES_PER_US => 0,
            true => IDLE_PAUSE_US.max(PAUSE_FACTOR * (state.end_us - state.start_us)),
            false => BUSY_PAUSE_US.max(PAUSE_FACTOR * (state.end_us - state.start_us)),
        };
        let is_due = self.config.checkpoint_bytes > 0
            && unsaved.documents >= DOCUMENTS_MIN
            && unsaved.work_us > 0
            && now >= state.end_us + if state.has_failed { RETRY_US } else { pause };
        if (is_due || state.is_requested) && !unsaved.is_building && self.shard.start_index_save() {
            (state.stage, state.is_requested) = (SaveStage::Writing, false);
            (state.start_us, state.bytes, self.background_due) = (now, 0, true);
            self.checkpointer.submit(CheckpointOp::BeginIndexes { bytes: unsaved.bytes }, actions);
        }
    }

    /// Advances the save in progress. No operation is in flight.
    pub(super) fn advance_index_save(&mut self, now: TurnTime, actions: &mut StorageActions) {
        let state = &mut self.index_saver;
        let goes_on =
            state.stage == SaveStage::Writing && !self.draining && !self.storage.lacks_disk_space();
        let Some((waiting, end)) = self.shard.index_save_progress().filter(|_| goes_on) else {
            self.shard.end_index_save(false);
            (state.stage, state.end_us) = (SaveStage::Removing, now.mono_us);
            return self.checkpointer.submit(CheckpointOp::Drop, actions);
        };
        if waiting >= WRITE_BYTES_MIN || end.is_some() && waiting > 0 {
            (state.bytes, self.background_due) = (state.bytes + waiting as u64, true);
            let bytes = self.shard.take_index_save_bytes();
            self.checkpointer.submit(CheckpointOp::Write(bytes), actions);
        } else if let Some(end) = end {
            if self.gate.synced_to() >= end && self.shard.is_safe_from_rollback(end) {
                state.stage = SaveStage::Finishing;
                return self.checkpointer.submit(CheckpointOp::Finish, actions);
            }
            let position = DurablePosition::new(end, DurabilityLevel::Synced);
            self.storage.request_durability(position, self.gate.storage_watermarks());
        }
    }

    /// Handles the completion of the last operation on the file.
    pub(super) fn on_index_file_io(&mut self, now: TurnTime, result: Result<(), i32>) {
        let (state, core) = (&mut self.index_saver, self.id.0);
        match (state.stage, result) {
            (SaveStage::Removing, _) => state.stage = SaveStage::Idle,
            (SaveStage::Finishing, Ok(())) => {
                (state.stage, state.has_failed) = (SaveStage::Idle, false);
                state.end_us = now.mono_us;
                let (bytes, ms) = (state.bytes, (state.end_us - state.start_us) / 1000);
                tracing::info!("Core {core} saved its search indexes: {bytes} bytes in {ms} ms");
                self.shard.end_index_save(true);
                // Replaying the log could otherwise take longer than loading the indexes.
                self.checkpointer.request_early();
            }
            (_, Ok(())) => {}
            (_, Err(code)) => {
                state.stage = SaveStage::Aborting;
                if !replace(&mut state.has_failed, true) {
                    tracing::warn!(
                        "Core {core} cannot save its search indexes: {}. It tries again every \
                         minute. Until then, a start takes longer to build them.",
                        std::io::Error::from_raw_os_error(code)
                    );
                }
            }
        }
    }
}
