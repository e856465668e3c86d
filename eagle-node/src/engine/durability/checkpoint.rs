//! Online checkpoints: when a core takes one, and how it is written to its file. A checkpoint is a
//! copy of the shard's index at one log position (its *cut*), so that recovery only replays the log
//! from there.
//!
//! ```text
//!  enough appended ─▶ requested ─▶ the shard cuts ─▶ Begin, Write, ... ─▶ log synced up to the cut ─▶ Finish
//!                                                        └──────── error, shutdown ────────▶ Drop
//! ```
//!
//! A checkpoint is due when `checkpoint-bytes` have been appended since the last cut, including
//! records moved by compaction. The default is 48 MiB: half a million 100-byte records, which
//! recovery replays in about 0.1 s.
//!
//! However, no checkpoint is due until the appended bytes reach the size of the index, so
//! checkpoints never write more than the log does. With ten million keys that is 140 MB, or a
//! replay of about 0.3 s.
//!
//! A checkpoint never delays or fails a command. After an error, the core logs it, removes the
//! file, and retries later. The previous checkpoint stays valid. A core is `draining` while the
//! node shuts down. The `gate` knows how far the log is synced.

use eagle_pmem::{LogPosition, test_hooks::sizes};

use crate::{
    engine::{
        ShardEngine,
        durability::{
            CheckpointOp, StorageActions,
            commit_gate::{DurabilityLevel, DurablePosition},
            recovery::RecoveryPhase,
        },
    },
    origin::TurnTime,
};

/// The delay before a retry after a failure, in microseconds.
const RETRY_US: u64 = 10_000_000;

/// The state of the checkpoint in progress.
#[derive(Debug, Default)]
pub(crate) struct Checkpointer {
    stage: CheckpointStage,
    in_flight: bool,
    /// The file holds the search indexes (`index_saver`).
    has_indexes: bool,
    /// Where the last checkpoint was cut. `None` before the first, in which case the bytes read
    /// during recovery also count.
    last_cut: Option<LogPosition>,
    start_us: u64,
    bytes: u64,
    retry_at_us: u64,
    /// Whether a client has requested a checkpoint.
    is_requested: bool,
    /// Whether the one in progress began at such a request.
    serves_request: bool,
    /// Whether the next one is due before `checkpoint-bytes` have been appended.
    pub(super) is_early: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CheckpointStage {
    #[default]
    Idle,
    /// The shard was asked for a cut.
    Requested,
    /// The file exists and is being written.
    Writing,
    /// The file is replacing the previous checkpoint.
    Finishing,
    /// An operation has failed.
    Failed,
    /// A file is being removed.
    Removing,
}

impl Checkpointer {
    /// Whether no operation is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        !self.in_flight
    }

    /// Requests a checkpoint even if few bytes were appended.
    pub(crate) fn request(&mut self) {
        self.is_requested = true;
    }

    pub(super) fn submit(&mut self, action: CheckpointOp, actions: &mut StorageActions) {
        self.stage = match action {
            CheckpointOp::Begin | CheckpointOp::BeginIndexes { .. } => {
                (self.has_indexes, self.bytes) = (action != CheckpointOp::Begin, 0);
                CheckpointStage::Writing
            }
            CheckpointOp::Write(_) => CheckpointStage::Writing,
            CheckpointOp::Finish => CheckpointStage::Finishing,
            CheckpointOp::Drop | CheckpointOp::RemoveIndexes => CheckpointStage::Removing,
        };
        self.in_flight = true;
        actions.checkpoint.push(action);
    }
}

impl ShardEngine {
    /// Starts a checkpoint that is due, or advances the one in progress.
    pub(crate) fn poll_checkpoint(&mut self, now: TurnTime, actions: &mut StorageActions) {
        if self.checkpointer.in_flight || self.recovery != RecoveryPhase::Open {
            return;
        }
        match self.checkpointer.stage {
            CheckpointStage::Idle if self.storage.has_unlinked_pool => {}
            CheckpointStage::Idle => {
                let is_due = self.is_checkpoint_due(now);
                self.checkpointer.serves_request = is_due && self.checkpointer.is_requested;
                if is_due {
                    self.shard.request_checkpoint();
                    self.background_due = true;
                    self.checkpointer.stage = CheckpointStage::Requested;
                    (self.checkpointer.is_requested, self.checkpointer.is_early) = (false, false);
                } else {
                    self.start_index_save(now, actions);
                }
            }
            CheckpointStage::Requested
                if self.draining || !self.shard.is_checkpoint_requested() =>
            {
                self.shard.abort_checkpoint();
                self.checkpointer.stage = CheckpointStage::Idle;
            }
            CheckpointStage::Requested => {
                if self.shard.checkpoint_position().is_some() {
                    self.checkpointer.start_us = now.mono_us;
                    self.checkpointer.submit(CheckpointOp::Begin, actions);
                }
            }
            CheckpointStage::Writing | CheckpointStage::Failed => self.advance_file(now, actions),
            CheckpointStage::Finishing | CheckpointStage::Removing => {
                unreachable!("it is in flight")
            }
        }
    }

    /// Whether a checkpoint that a client has requested is still to be completed.
    pub(crate) fn owes_checkpoint(&self) -> bool {
        let state = &self.checkpointer;
        let is_running = state.serves_request && state.stage != CheckpointStage::Idle;
        (is_running || state.is_requested && self.bytes_since_cut() > 0)
            && self.is_persistent()
            && !self.gate.has_failed()
            && !self.storage.has_unlinked_pool
    }

    /// The bytes that a recovery would replay.
    fn bytes_since_cut(&self) -> u64 {
        let position = self.shard.log_position().raw();
        match self.checkpointer.last_cut {
            Some(cut) => position - cut.raw(),
            None => position + self.shard.recovery_report().bytes,
        }
    }

    fn is_checkpoint_due(&self, now: TurnTime) -> bool {
        let (state, bytes_min) = (&self.checkpointer, self.config.checkpoint_bytes);
        let appended = self.bytes_since_cut();
        let has_enough_appended = bytes_min > 0
            && (appended >= bytes_min || state.is_early && appended > 0)
            && appended >= self.shard.usage().index_bytes as u64;
        (has_enough_appended || state.is_requested && appended > 0)
            && !self.draining
            && now.mono_us >= state.retry_at_us
    }

    /// Writes, finishes or drops the file of a checkpoint or of the search indexes.
    fn advance_file(&mut self, now: TurnTime, actions: &mut StorageActions) {
        let (state, shard) = (&mut self.checkpointer, &mut self.shard);
        let progress = match state.has_indexes {
            _ if self.draining || state.stage == CheckpointStage::Failed => None,
            _ if self.storage.has_unlinked_pool => None,
            true => shard.index_save_progress().filter(|_| !self.storage.lacks_disk_space()),
            false => shard.checkpoint_position().map(|cut| {
                (shard.checkpoint_bytes_waiting(), shard.is_checkpoint_complete().then_some(cut))
            }),
        };
        match progress {
            None => {
                eagle_pmem::reached!("checkpoint_dropped");
                if state.has_indexes {
                    shard.end_index_save(false);
                    self.index_saver.end_us = now.mono_us;
                } else {
                    shard.abort_checkpoint();
                }
                state.submit(CheckpointOp::Drop, actions);
            }
            Some((waiting, end))
                if waiting >= sizes::CHECKPOINT_WRITE_BYTES_MIN.get()
                    || end.is_some() && waiting > 0 =>
            {
                let bytes = match state.has_indexes {
                    true => shard.take_index_save_bytes(),
                    false => shard.take_checkpoint_bytes(),
                };
                (state.bytes, self.background_due) = (state.bytes + bytes.len() as u64, true);
                state.submit(CheckpointOp::Write(bytes), actions);
            }
            Some((_, None)) => {}
            // It may only replace the previous file once no crash can lose or roll back a record
            // that it covers.
            Some((_, Some(cut)))
                if self.gate.synced_to() >= cut && shard.is_safe_from_rollback(cut) =>
            {
                eagle_pmem::reached!("checkpoint_written");
                state.last_cut = if state.has_indexes { state.last_cut } else { Some(cut) };
                state.submit(CheckpointOp::Finish, actions);
            }
            Some((_, Some(cut))) => {
                let position = DurablePosition::new(cut, DurabilityLevel::Synced);
                self.storage.request_durability(position, self.gate.storage_watermarks());
                // With `sync no`, nothing else may start an epoch.
                if !shard.is_safe_from_rollback(cut) {
                    self.shared.epochs.request();
                }
            }
        }
    }

    /// Handles the completion of the last checkpoint operation.
    pub(crate) fn on_checkpoint_io(&mut self, now: TurnTime, result: Result<(), i32>) {
        self.checkpointer.in_flight = false;
        let state = &mut self.checkpointer;
        state.stage = match (state.stage, result) {
            (CheckpointStage::Removing, _) => return state.stage = CheckpointStage::Idle,
            (CheckpointStage::Finishing, Ok(())) => CheckpointStage::Idle,
            (_, Ok(())) => return,
            (_, Err(_)) => CheckpointStage::Failed,
        };
        match result.map(|()| state.bytes).map_err(std::io::Error::from_raw_os_error) {
            result if state.has_indexes => self.on_index_save_done(now, result),
            Ok(bytes) => {
                eagle_pmem::reached!("checkpoint_installed");
                let ms = now.mono_us.saturating_sub(state.start_us) / 1000;
                tracing::debug!(
                    "Shard {} wrote a checkpoint of {bytes} bytes in {ms} ms",
                    self.id.0
                );
                self.shard.end_checkpoint();
            }
            Err(error) => {
                tracing::warn!(
                    "Shard {} cannot write a checkpoint: {error}. It tries again in {} seconds. \
                     Without a new one, a start after a crash takes longer.",
                    self.id.0,
                    RETRY_US / 1_000_000
                );
                state.retry_at_us = now.mono_us + RETRY_US;
                self.shard.abort_checkpoint();
            }
        }
    }
}
