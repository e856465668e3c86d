//! The coordinator drives a transaction through its stages, on its client's core.
//!
//! ```text
//!  lock the keys ─▶ do the work ─▶ prepare on all shards ─▶ unlock ─▶ reply
//!  (locks::acquire)                (commit, if it has written)
//! ```
//!
//! There are three kinds of work:
//!
//! | work | what runs | where |
//! | --- | --- | --- |
//! | a multi-step command | one command as an async function: `RENAME`, `SMOVE`, `FLUSHALL` | `multi_step` |
//! | parts | pipelined commands of which each shard does a part: `MSET`, `MGET` | `per_shard` |
//! | requests | a session's commands for an `EXEC` or a script | `multi` |
//!
//! The work holds the locks while it runs, and finally passes them to `Core::commit_transaction`.
//! No other client sees the keys meanwhile. After a crash, either all writes are present or none
//! ([`crate::core::transaction::commit`]). A session that has written on no other shard awaits no
//! response, so it unlocks immediately.
//!
//! Parts are not an async function because they take a single step. Their prepare travels in the
//! same message as the writes, and a function would cost each `MSET` an extra round trip.
//!
//! Between its steps, a transaction is stored in its *fan-out*, the entry at `index` in the core's
//! table of commands that await other cores.

pub(crate) mod all_shards;
mod blocking;
mod commands;
pub(crate) mod direct;
mod driver;
pub(super) mod flush;
pub(crate) mod linked;
pub(crate) mod multi_step;
mod offloaded;

use ahash::AHashSet;
use eagle_resp::OwnedArgs;
use eagle_shard::dash::HashedKey;

use self::{flush::FlushStep, multi_step::MultiStepCommand};
use crate::{
    core::{
        Core,
        locks::LockedKeys,
        transaction::{
            fan_out::{FanOut, FanOutFailure, FanOutKind, FanOutTable},
            inspection,
            per_shard::ShardedBatch,
        },
    },
    engine::request::RequestContext,
    origin::{CoreId, TurnTime},
};

/// A transaction that this core coordinates.
#[derive(Debug)]
pub(crate) struct TransactionState {
    pub(super) locks: LockedKeys,
    /// It is nested in an `EXEC` or a script, which locks, commits and unlocks for it.
    pub(crate) is_nested: bool,
    /// It may write on several shards, so its writes need two-phase commit.
    pub(super) is_two_phase: bool,
    pub(super) stage: TransactionStage,
    pub(super) work: TransactionWork,
    /// Set for a flush that has yet to persist the definitions of the search indexes.
    flush: Option<FlushStep>,
    /// Its ID if it has changed the function libraries, which are stored after its commit.
    pub(super) pending_libraries: Option<eagle_pmem::TransactionId>,
}

/// The stage of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TransactionStage {
    /// The keys are being locked.
    Locking,
    /// The shards describe the locked keys.
    Inspecting,
    /// The work awaits responses.
    Running,
    /// The keys are unlocked, and the client is blocked until one of them has data.
    Blocked,
    /// The shards perform the last writes and prepare.
    Preparing,
}

/// The work that a transaction does while its keys are locked.
#[derive(Debug)]
pub(super) enum TransactionWork {
    MultiStep(MultiStepCommand),
    ShardParts(ShardedBatch),
    /// The session holds the requests.
    SessionRequests,
}

impl TransactionState {
    /// A transaction that has locked nothing yet.
    pub(super) fn new(locks: LockedKeys, is_two_phase: bool, work: TransactionWork) -> Box<Self> {
        let stage = TransactionStage::Locking;
        Box::new(Self {
            locks,
            is_nested: false,
            is_two_phase,
            stage,
            work,
            flush: None,
            pending_libraries: None,
        })
    }

    /// Whether the next step is another bounded slice of work on one shard, which only starts at
    /// the end of the event loop turn.
    pub(crate) fn is_between_slices(&self) -> bool {
        matches!(&self.work, TransactionWork::MultiStep(function) if function.is_between_slices())
    }
}

impl FanOutTable {
    /// Stores a transaction in its fan-out until it resumes.
    pub(super) fn store_transaction(&mut self, index: u32, state: Box<TransactionState>) {
        self[index as usize].kind = FanOutKind::Coordinated(state);
    }

    fn take_transaction(&mut self, index: u32) -> Box<TransactionState> {
        let kind = &mut self[index as usize].kind;
        // `Reports` is only a placeholder until the transaction is stored again.
        match std::mem::replace(kind, FanOutKind::Reports) {
            FanOutKind::Coordinated(state) => state,
            other => unreachable!("it is a transaction: {other:?}"),
        }
    }
}

impl Core {
    /// Advances a transaction, once all the responses that it awaits have arrived.
    pub(super) fn advance_transaction(&mut self, index: u32, now: TurnTime) {
        let mut state = self.ongoing.fan_outs.take_transaction(index);
        match (state.stage, &state.work) {
            (TransactionStage::Locking, _) => {
                if !state.is_nested && !self.acquire_locks(index, &mut state.locks, now) {
                    self.ongoing.fan_outs.store_transaction(index, state);
                } else if linked::needs_new_locks(self, index, &mut state) {
                    linked::lock_all(self, index, state, now);
                } else if matches!(state.work, TransactionWork::SessionRequests)
                    && inspection::start(self, index, &state.locks, now)
                {
                    state.stage = TransactionStage::Inspecting;
                    self.ongoing.fan_outs.store_transaction(index, state);
                } else {
                    self.begin_work(index, state, now);
                }
            }
            (TransactionStage::Inspecting, _) => {
                if let Some(refusal) = inspection::verdict(self, index) {
                    state.locks.refuse(refusal);
                }
                self.begin_work(index, state, now);
            }
            (TransactionStage::Running, TransactionWork::MultiStep(_)) => {
                self.poll_multi_step(index, state, now);
            }
            (TransactionStage::Running, _) => self.on_batch_read(index, state, now),
            (TransactionStage::Blocked, _) => self.retry_blocked_command(index, state, now),
            (TransactionStage::Preparing, _) => self.conclude_transaction(index, *state, now),
        }
    }

    /// Starts the work once the keys are locked, or locking has returned an error.
    fn begin_work(&mut self, index: u32, mut state: Box<TransactionState>, now: TurnTime) {
        state.stage = TransactionStage::Running;
        if state.is_two_phase && !state.is_nested {
            self.engine.coordinate(self.ongoing.fan_outs[index as usize].conn);
        }
        match state.work {
            TransactionWork::MultiStep(_) => self.begin_multi_step(index, state, now),
            TransactionWork::ShardParts(_) => self.send_parts(index, state, now),
            TransactionWork::SessionRequests => {
                self.begin_session_requests(index, state.locks, now);
            }
        }
    }

    /// Prepares the shards that have written, once the work is done or its last requests are sent.
    pub(super) fn commit_transaction(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        if !state.is_nested {
            self.prepare_transaction(index);
        }
        if self.ongoing.fan_outs[index as usize].pending_responses == 0 {
            return self.conclude_transaction(index, *state, now);
        }
        state.stage = TransactionStage::Preparing;
        self.ongoing.fan_outs.store_transaction(index, state);
    }

    /// Unlocks the keys and replies, once all shards have prepared or some have failed.
    fn conclude_transaction(&mut self, index: u32, state: TransactionState, now: TurnTime) {
        if state.flush.is_some() {
            return self.continue_flush(index, Box::new(state), now);
        }
        if state.pending_libraries.is_some() {
            return self.commit_libraries(index, Box::new(state), now);
        }
        let fan_out = self.ongoing.fan_outs.remove(index as usize);
        let FanOut { conn, failure, .. } = fan_out;
        if !state.is_nested {
            if failure == Some(FanOutFailure::NotDurable) {
                self.abort_transaction(conn);
            }
            self.release_locks(&state.locks, conn);
        }
        match state.work {
            TransactionWork::MultiStep(function) => {
                self.reply_to_multi_step(fan_out, function, now);
            }
            TransactionWork::ShardParts(batch) => {
                self.reply_to_sharded_batch(&fan_out, &batch, now);
            }
            TransactionWork::SessionRequests => self.finish_session_requests(&fan_out, now),
        }
    }

    /// The core and the hash of each key of a command.
    #[inline]
    pub(super) fn locate_keys(
        &self,
        context: &RequestContext<'_>,
    ) -> impl Iterator<Item = (CoreId, HashedKey)> {
        let (mut first, args) = (context.meta.first_key, context.args);
        context.meta.spec.key_indices(args).map(move |index| {
            let hashed = first.take().unwrap_or_else(|| self.hash_key(&args[index]).hashed);
            (self.colocation.shard_of(&args[index], hashed.slot), hashed)
        })
    }

    /// Groups keys by shard, in ascending shard order and without duplicates.
    pub(crate) fn group_by_shard<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Vec<(CoreId, OwnedArgs)> {
        group_by_core(keys.map(|key| (self.colocation.shard_of_key(key), key)))
    }
}

/// The same for keys whose cores are known.
pub(super) fn group_by_core<'k>(
    keys: impl Iterator<Item = (CoreId, &'k [u8])>,
) -> Vec<(CoreId, OwnedArgs)> {
    let mut shards: Vec<(CoreId, OwnedArgs)> = Vec::new();
    let mut later: Option<AHashSet<&[u8]>> = None;
    for (owner, key) in keys {
        let index = shards.binary_search_by_key(&owner, |(core, _)| *core).unwrap_or_else(|at| {
            shards.insert(at, (owner, OwnedArgs::default()));
            at
        });
        // Most transactions have too few keys to repay a hash table.
        let known = shards[index].1.as_args();
        if !known.iter().take(4).any(|other| other == key)
            && (known.len() < 4 || later.get_or_insert_default().insert(key))
        {
            shards[index].1.push(key);
        }
    }
    shards
}
