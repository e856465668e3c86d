//! A flush that drops the definitions of search indexes. The keys are in the pools and the
//! definitions in a file, and a crash must leave both or neither.
//!
//! ```text
//!  lock ─▶ flush in memory ─▶ write a marker ─▶ commit, synced ─▶ store, remove the marker ─▶ unlock
//! ```
//!
//! A start that finds the marker drops the definitions if the keys are gone
//! (`datadir::index_definitions`). That test needs the locks to keep other writes out, so within an
//! `EXEC` or a script the definitions are stored at once, as for `FT.DROPINDEX`.

use std::sync::atomic::Ordering;

use super::TransactionState;
use crate::{
    core::{
        Core,
        jobs::{BackgroundJob, JobTask},
        rpc::merge::encode_error,
        transaction::fan_out::FanOutFailure,
    },
    engine::{durability::commit_gate::DurabilityLevel, request::RequestMeta},
    origin::TurnTime,
};

/// How often the definitions are written. The flush cannot be undone if that fails.
const STORE_ATTEMPTS_MAX: u8 = 3;

/// What such a flush is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlushStep {
    Running,
    Marking,
    Committing,
    Storing { attempt: u8 },
}

impl Core {
    /// The first step of a command whose keys are locked, if it is such a flush.
    pub(super) fn begin_flush(&self, meta: &RequestMeta, is_nested: bool) -> Option<FlushStep> {
        self.flushes_stored_definitions(meta).then(|| {
            self.shared.has_uncommitted_flush.store(!is_nested, Ordering::SeqCst);
            FlushStep::Running
        })
    }

    /// Handles the end of a flush's background job.
    pub(crate) fn on_flush_job_done(
        &mut self,
        index: u32,
        result: Result<i64, String>,
        now: TurnTime,
    ) {
        let mut state = self.ongoing.fan_outs.take_transaction(index);
        let command = state.work.multi_step();
        if let (Some(FlushStep::Storing { attempt }), Err(line)) = (command.flush, result) {
            if attempt < STORE_ATTEMPTS_MAX {
                return self.store_definitions(index, state, attempt + 1);
            }
            command.reply = encode_error(line);
        }
        self.continue_flush(index, state, now);
    }

    /// Begins the next step.
    #[cold]
    pub(super) fn continue_flush(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        let (command, fan_out) =
            (state.work.multi_step(), &mut self.ongoing.fan_outs[index as usize]);
        let is_refused = command.reply.starts_with(b"-");
        match command.flush.take().expect("it is such a flush") {
            FlushStep::Running if state.is_nested => self.store_definitions(index, state, 1),
            FlushStep::Running if !is_refused => {
                command.flush = Some(FlushStep::Marking);
                self.start_flush_job(index, state, JobTask::MarkFlush);
            }
            FlushStep::Running | FlushStep::Marking => {
                command.flush = Some(FlushStep::Committing);
                // The file is synced, so a power failure must not bring the keys back either.
                fan_out.meta.durability = DurabilityLevel::Synced;
                self.commit_transaction(index, state, now);
            }
            // Otherwise the next start decides.
            FlushStep::Committing if fan_out.failure != Some(FanOutFailure::NotDurable) => {
                self.shared.has_uncommitted_flush.store(false, Ordering::SeqCst);
                self.store_definitions(index, state, 1);
            }
            FlushStep::Committing | FlushStep::Storing { .. } => {
                self.conclude_transaction(index, *state, now);
            }
        }
    }

    fn store_definitions(&mut self, index: u32, mut state: Box<TransactionState>, attempt: u8) {
        state.work.multi_step().flush = Some(FlushStep::Storing { attempt });
        self.start_flush_job(index, state, JobTask::StoreIndexDefinitions);
    }

    /// Jobs are submitted at the end of the turn, when the flushed definitions are published.
    fn start_flush_job(&mut self, index: u32, state: Box<TransactionState>, task: JobTask) {
        self.ongoing.jobs.push(BackgroundJob { fan_out: index, task });
        self.ongoing.fan_outs.store_transaction(index, state);
    }
}
