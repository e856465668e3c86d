//! Online checkpoints: when a core takes one, and how it is written to its file.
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
//! file, and retries later. The previous checkpoint stays valid.

use eagle_pmem::Position;

use super::{Durability, DurabilityContext};
use crate::core::{
    durability::{
        commit_gate::{DurablePosition, Level},
        recovery::Recovery,
    },
    event::{Actions, Checkpoint as Action},
};

/// The minimum size of a write, except for the last.
const WRITE_BYTES_MIN: usize = 256 << 10;
/// The delay before a retry after a failure, in microseconds.
const AGAIN_US: u64 = 10_000_000;

/// The state of the checkpoint in progress.
#[derive(Debug, Default)]
pub(crate) struct Checkpointing {
    stage: CheckpointStage,
    in_flight: bool,
    /// Where the last checkpoint was cut. `None` before the first, in which case the bytes read
    /// during recovery also count.
    cut: Option<Position>,
    begun_us: u64,
    bytes: u64,
    again_us: u64,
    /// Whether a client has requested a checkpoint.
    is_asked: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CheckpointStage {
    #[default]
    Idle,
    /// The shard was asked for a cut.
    Wanted,
    /// The file exists and is being written.
    Writing,
    /// The file is replacing the previous checkpoint.
    Finishing,
    /// The checkpoint was aborted, and its file is being removed.
    Dropping,
}

impl Checkpointing {
    /// Whether no operation is in flight.
    pub(crate) fn is_quiet(&self) -> bool {
        !self.in_flight
    }

    /// Requests a checkpoint even if few bytes were appended.
    pub(crate) fn request(&mut self) {
        self.is_asked = true;
    }

    fn begin(&mut self, action: Action, actions: &mut Actions) {
        self.in_flight = true;
        actions.checkpoint.push(action);
    }
}

impl Durability {
    /// Starts a checkpoint that is due, or advances the one in progress.
    pub(crate) fn tend_checkpoint(
        &mut self,
        parts: &mut DurabilityContext<'_>,
        actions: &mut Actions,
    ) {
        if self.checkpointing.in_flight || self.recovery != Recovery::Open {
            return;
        }
        match self.checkpointing.stage {
            CheckpointStage::Idle => {
                if self.is_checkpoint_due(parts) {
                    parts.shard.want_checkpoint();
                    *parts.background_due = true;
                    (self.checkpointing.stage, self.checkpointing.bytes) =
                        (CheckpointStage::Wanted, 0);
                    self.checkpointing.is_asked = false;
                }
            }
            CheckpointStage::Wanted if parts.draining || !parts.shard.is_checkpoint_wanted() => {
                parts.shard.give_up_checkpoint();
                self.checkpointing.stage = CheckpointStage::Idle;
            }
            CheckpointStage::Wanted => {
                if parts.shard.checkpoint_cut().is_some() {
                    (self.checkpointing.stage, self.checkpointing.begun_us) =
                        (CheckpointStage::Writing, parts.now.mono_us);
                    self.checkpointing.begin(Action::Begin, actions);
                }
            }
            CheckpointStage::Writing => self.write_checkpoint(parts, actions),
            CheckpointStage::Dropping => self.checkpointing.begin(Action::Drop, actions),
            CheckpointStage::Finishing => unreachable!("it is in flight"),
        }
    }

    fn is_checkpoint_due(&self, parts: &DurabilityContext<'_>) -> bool {
        let (state, least) = (&self.checkpointing, parts.config.checkpoint_bytes);
        let appended = parts.shard.position().raw() - state.cut.map_or(0, Position::raw);
        let read = if state.cut.is_none() { parts.shard.recovery().bytes } else { 0 };
        let appended = appended + read;
        let is_worth_it =
            least > 0 && appended >= least && appended >= parts.shard.usage().index_bytes as u64;
        (is_worth_it || state.is_asked && appended > 0)
            && !parts.draining
            && parts.now.mono_us >= state.again_us
    }

    fn write_checkpoint(&mut self, parts: &mut DurabilityContext<'_>, actions: &mut Actions) {
        let (state, waiting) = (&mut self.checkpointing, parts.shard.checkpoint_bytes_waiting());
        let Some(cut) = parts.shard.checkpoint_cut().filter(|_| !parts.draining) else {
            parts.shard.give_up_checkpoint();
            state.stage = CheckpointStage::Dropping;
            return state.begin(Action::Drop, actions);
        };
        let is_complete = parts.shard.is_checkpoint_complete();
        if waiting >= WRITE_BYTES_MIN || is_complete && waiting > 0 {
            let bytes = parts.shard.take_checkpoint_bytes();
            state.bytes += bytes.len() as u64;
            *parts.background_due = true;
            state.begin(Action::Write(bytes), actions);
        } else if is_complete && self.gate.synced_to() >= cut && parts.shard.is_stable(cut) {
            (state.stage, state.cut) = (CheckpointStage::Finishing, Some(cut));
            state.begin(Action::Finish, actions);
        } else if is_complete {
            let durable_position = DurablePosition::new(cut, Level::Synced);
            self.storage.wait_for(durable_position, self.gate.on_storage());
        }
    }

    /// Handles the completion of the last checkpoint operation.
    pub(crate) fn checkpointed(
        &mut self,
        parts: &mut DurabilityContext<'_>,
        result: Result<(), i32>,
    ) {
        let state = &mut self.checkpointing;
        state.in_flight = false;
        match (state.stage, result) {
            (CheckpointStage::Dropping, _) => state.stage = CheckpointStage::Idle,
            (CheckpointStage::Finishing, Ok(())) => {
                let (bytes, ms) =
                    (state.bytes, parts.now.mono_us.saturating_sub(state.begun_us) / 1000);
                tracing::info!(
                    "Core {} wrote a checkpoint of {bytes} bytes in {ms} ms",
                    parts.id.0
                );
                state.stage = CheckpointStage::Idle;
                parts.shard.end_checkpoint();
            }
            (_, Ok(())) => {}
            (_, Err(code)) => {
                let error = std::io::Error::from_raw_os_error(code);
                tracing::warn!(
                    "Core {} cannot write a checkpoint: {error}. It tries again in {} seconds. \
                     Without a new one, a start after a crash takes longer.",
                    parts.id.0,
                    AGAIN_US / 1_000_000
                );
                state.stage = CheckpointStage::Dropping;
                state.again_us = parts.now.mono_us + AGAIN_US;
                parts.shard.give_up_checkpoint();
            }
        }
    }
}
