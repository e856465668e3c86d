//! A flush that drops the definitions of search indexes. The keys are in the pools and the
//! definitions in a file, and a crash must leave both or neither.
//!
//! ```text
//!  lock ─▶ flush in memory ─▶ write a marker ─▶ commit, synced ─▶ store, remove the marker ─▶ unlock
//! ```
//!
//! A start that finds the marker completes the flush if it has committed
//! (`datadir::index_definitions`). Within an `EXEC` or a script, the steps from the marker on are
//! those of the enclosing transaction, and a pending file takes the marker's place. That also has
//! the later changes of definitions.

use std::sync::atomic::Ordering;

use eagle_pmem::TransactionId;
use eagle_shard::spec::DatabaseAccess;

use super::{TransactionState, TransactionWork};
use crate::{
    core::{
        Core,
        jobs::{BackgroundJob, FlushKind, JobTask},
        rpc::merge::encode_error,
        transaction::fan_out::FanOutFailure,
    },
    engine::{
        durability::commit_gate::DurabilityLevel,
        request::{RequestMeta, RequestScope},
    },
    origin::{ConnId, TurnTime},
};

/// How often the definitions are written. The flush cannot be undone if that fails.
const STORE_ATTEMPTS_MAX: u8 = 3;

/// What such a flush is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlushStep {
    Running,
    /// This step and the later ones have the ID of the enclosing transaction, if there is one.
    Marking(Option<TransactionId>),
    Committing(Option<TransactionId>),
    Storing {
        attempt: u8,
        id: Option<TransactionId>,
    },
}

/// Commits an `EXEC` or a script that has run such a flush.
#[cold]
pub(in crate::core::transaction) fn commit_enclosing(
    home: &mut Core,
    index: u32,
    mut state: Box<TransactionState>,
    now: TurnTime,
) {
    home.ongoing.flushing_client = None;
    state.flush = Some(FlushStep::Running);
    home.continue_flush(index, state, now);
}

/// Handles the end of a transaction without a commit. Its writes so far remain.
pub(in crate::core::transaction) fn abandon(home: &mut Core, conn: ConnId) {
    if home.ongoing.flushing_client.take_if(|client| *client == conn).is_some() {
        home.shared.has_uncommitted_flush.store(false, Ordering::SeqCst);
        home.start_drop_job(&[], JobTask::StoreIndexDefinitions(None));
    }
}

impl Core {
    /// The first step of a command whose keys are locked, if it is such a flush.
    pub(super) fn begin_flush(
        &mut self,
        conn: ConnId,
        meta: &RequestMeta,
        is_nested: bool,
    ) -> Option<FlushStep> {
        self.flushes_stored_definitions(meta).then(|| {
            let is_enclosed = meta.scope == RequestScope::Transaction;
            self.ongoing.flushing_client = is_enclosed.then_some(conn);
            self.shared.has_uncommitted_flush.store(!is_nested || is_enclosed, Ordering::SeqCst);
            FlushStep::Running
        })
    }

    /// Stores the libraries that an `EXEC` has changed, once it has committed
    /// (`datadir::functions`).
    #[cold]
    pub(super) fn commit_libraries(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        let id = state.pending_libraries.take().expect("it has changed them");
        match self.ongoing.fan_outs[index as usize].failure {
            // The next start decides.
            Some(FanOutFailure::NotDurable) => self.conclude_transaction(index, *state, now),
            _ => self.start_flush_job(index, state, JobTask::CommitLibraries(id)),
        }
    }

    /// Handles the end of the background job of a flush, or of [`Self::commit_libraries`].
    pub(crate) fn on_flush_job_done(
        &mut self,
        index: u32,
        result: Result<i64, String>,
        now: TurnTime,
    ) {
        let mut state = self.ongoing.fan_outs.take_transaction(index);
        if state.flush.is_none() {
            if result.is_err() {
                self.kill_client(self.ongoing.fan_outs[index as usize].conn, false);
            }
            return self.conclude_transaction(index, *state, now);
        }
        if let (Some(FlushStep::Storing { attempt, id }), Err(line)) = (state.flush, result) {
            if attempt < STORE_ATTEMPTS_MAX {
                return self.store_definitions(index, state, (attempt + 1, id));
            }
            match &mut state.work {
                TransactionWork::MultiStep(command) => command.reply = encode_error(line),
                // Its replies are complete, and would promise that all is stored.
                _ => self.kill_client(self.ongoing.fan_outs[index as usize].conn, false),
            }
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
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let (is_refused, enclosing) = match &state.work {
            TransactionWork::MultiStep(command) => (command.reply.starts_with(b"-"), None),
            _ => (false, self.engine.transaction_id(fan_out.conn)),
        };
        match state.flush.take().expect("it is such a flush") {
            // Before a commit the job stores nothing, but later commands follow the publication.
            FlushStep::Running if state.is_nested => {
                self.store_definitions(index, state, (1, None));
            }
            FlushStep::Running if !is_refused => {
                let kind = match (enclosing, fan_out.meta.spec.databases) {
                    (Some(id), _) => FlushKind::Enclosed(id),
                    (None, DatabaseAccess::All) => FlushKind::AllDatabases,
                    (None, _) => FlushKind::OneDatabase,
                };
                state.flush = Some(FlushStep::Marking(enclosing));
                self.start_flush_job(index, state, JobTask::MarkFlush(kind));
            }
            step @ (FlushStep::Running | FlushStep::Marking(_)) => {
                let id = if let FlushStep::Marking(id) = step { id } else { None };
                state.flush = Some(FlushStep::Committing(id));
                eagle_pmem::reached!("index_flush_marked");
                // The file is synced, so a power failure must not bring the keys back either.
                fan_out.meta.durability = DurabilityLevel::Synced;
                self.commit_transaction(index, state, now);
            }
            // Otherwise the next start decides.
            FlushStep::Committing(id) if fan_out.failure != Some(FanOutFailure::NotDurable) => {
                eagle_pmem::reached!("index_flush_committed");
                self.shared.has_uncommitted_flush.store(false, Ordering::SeqCst);
                self.store_definitions(index, state, (1, id));
            }
            FlushStep::Committing(_) | FlushStep::Storing { .. } => {
                self.conclude_transaction(index, *state, now);
            }
        }
    }

    fn store_definitions(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        (attempt, id): (u8, Option<TransactionId>),
    ) {
        state.flush = Some(FlushStep::Storing { attempt, id });
        self.start_flush_job(index, state, JobTask::StoreIndexDefinitions(id));
    }

    /// Jobs are submitted at the end of the turn, when the flushed definitions are published.
    fn start_flush_job(&mut self, index: u32, state: Box<TransactionState>, task: JobTask) {
        self.ongoing.jobs.push(BackgroundJob { fan_out: index, task, author: None });
        self.ongoing.fan_outs.store_transaction(index, state);
    }
}
